"""Estimates whether the namespaces that a restore or a conversion writes fit on the disks of a cluster.

Deleted and flushed keys leave free pages in their shard's file, and only new keys of the same shard can use them. So a
node's room depends on the shards to which the restored keys go.
"""

import time
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from raftcache.admin.v1 import admin_pb2
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.tables.namespaces import Namespace
from raftcache.storage.backup.manifest import BackupManifest
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import format_bytes
from raftcache.toolkit.reporter import Reporter

POLL_SECONDS = 1.0
OUTDATED_POLLS = 3
"""For so many polls, the nodes' figures may still be from before a flush."""
STALLED_POLLS_MAX = 30
"""A restore stops waiting for flushed keys if none were removed during so many polls."""


class RestoreDestination(NamedTuple):
    """Where the keys of one saved namespace go."""

    size_bytes: int
    pinned: bool
    slot: int | None
    """The slot of a pinned namespace, or None if the cluster chooses it."""

    def bytes_in(self, shard: admin_pb2.Shard, *, is_chosen: bool) -> int:
        """Returns the bytes that `shard` gets. `is_chosen` says whether the cluster would choose a slot in it."""
        if not self.pinned:
            return self.size_bytes * sum(span.hi - span.lo for span in shard.ranges) // SLOT_COUNT
        is_here = is_chosen if self.slot is None else any(span.lo <= self.slot < span.hi for span in shard.ranges)
        return self.size_bytes if is_here else 0


def saved_bytes(manifest: BackupManifest, namespace: Namespace) -> int:
    """Returns the size of a saved namespace. A backup of release 0.3 or 0.4 has only the sizes of its shards, so all
    records in the namespace's shards count.
    """
    if manifest.key_counts() is not None:
        return manifest.used_bytes(namespace)
    return sum(part.plain_bytes for shard in manifest.shards_of(namespace) for part in shard.parts)


def require_room(
    admin: AdminClient,
    cluster: admin_pb2.GetClusterResponse,
    destinations: list[RestoreDestination],
    reporter: Reporter,
) -> None:
    """Raises `CliError` if the keys would fill a disk, because clients would get errors and caches would be evicted."""
    wait_for_room(destinations, cluster, lambda: admin.call_with_retries(admin_pb2.GetLoadRequest()), reporter)


def wait_for_room(
    destinations: list[RestoreDestination],
    cluster: admin_pb2.GetClusterResponse,
    read_load: Callable[[], admin_pb2.GetLoadResponse],
    reporter: Reporter,
) -> None:
    """Repeats a failing `check_room` while flushed keys are being removed, because a restore usually follows a flush."""
    polls_by_backlog = Counter[int]()
    while True:
        load = read_load()
        flushed = sum(each.flushed_bytes for each in load.replica_rooms)
        try:
            return check_room(destinations, cluster, load)
        except CliError:
            if polls_by_backlog[flushed] >= (STALLED_POLLS_MAX if flushed else OUTDATED_POLLS):
                raise
        if flushed and not any(polls_by_backlog):
            reporter.note("waiting for the nodes to free the space of flushed keys")
        polls_by_backlog[flushed] += 1
        time.sleep(POLL_SECONDS)


def check_room(
    destinations: list[RestoreDestination], cluster: admin_pb2.GetClusterResponse, load: admin_pb2.GetLoadResponse
) -> None:
    """Raises `CliError` if a node that has reported its load may lack room, whichever shard the cluster chooses."""
    rooms = {each.node: each.disk_room_bytes for each in load.nodes}
    for node in (each for each in cluster.nodes if each.node in rooms):
        own = [
            shard for shard in cluster.shards if shard.ranges and node.node in (each.node for each in shard.replicas)
        ]
        in_files = {each.shard: each.room_bytes for each in load.replica_rooms if each.node == node.node}
        chosen = min((shard.shard for shard in own), key=lambda shard: in_files.get(shard, 0), default=None)
        needed, room = 0, rooms[node.node]
        for shard in own:
            size = sum(each.bytes_in(shard, is_chosen=shard.shard == chosen) for each in destinations)
            left_in_file = max(0, in_files.get(shard.shard, 0) - size)
            needed, room = needed + size, max(0, room - left_in_file)
        if needed > room:
            raise CliError(
                f"the keys need about {format_bytes(needed)} on {node.name}, which has room for "
                f"{format_bytes(room)}; nothing was changed",
                code=ExitCode.PRECONDITION,
                hint="add disk space, or drop namespaces that you do not need; --force tries anyway, "
                "and may evict keys",
            )
