"""Estimates how much disk space a node should keep free, and how much it has left for new keys."""

from contextlib import suppress
from typing import Final

from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import usable_bytes
from raftcache.statemachine.model.slots import is_pinned
from raftcache.storage.state.engine import StateLost

RESERVES: Final = 3
"""An automatic split leaves about this many times `storage.disk_free_bytes_min` free."""
EARLY_FACTOR: Final = 1.5
"""The headroom is this many times the largest copy, so that the warning comes while that copy still fits."""
COMPACTED_SHARE: Final = 1 / 3
"""A database is compacted when its records take at most this share of its file."""
RETAINED_DIVISOR: Final = 8
"""A new checkpoint is due when the pages retained for the current one reach an eighth of the state's size."""
SLOT_SHARE_MAX: Final = 0.8
"""A shard is never split automatically if one slot has more than this share of its data."""


def lacking_headroom(env: Env, registry: ReplicaRegistry) -> tuple[int, str]:
    """Returns how many more bytes should be free on this node's disk, or 0, and the split or compaction that needs them.

    Data that may be evicted counts as free space, because it gives way when the disk runs short. So do the free pages
    of its database. This is the rule behind the notice `disk_short` and the alert RaftcacheDiskShort.
    """
    metadata = registry.metadata
    free, copy_bytes, work = float(env.disk_free()), 0.0, "store more data"
    has_cache = False
    for replica in registry.replicas.values():
        if replica.machine is None or not replica.is_open:
            continue
        table, size = replica.machine.namespaces, replica.space.state_bytes
        used = {each.number: table.usage(each.number).record_bytes for each in metadata.namespaces.by_name.values()}
        total, cached = sum(used.values()), sum([table.evictable(number).record_bytes for number in used])
        share = cached / total if total else float(bool(table.evicting))
        evictable, has_cache = size * share, has_cache or share > 0
        with suppress(StateLost):  # The replica meets the same error at its next step.
            free += evictable + replica.state.pages.unused_bytes() * share
        if not total:
            continue
        pinned = max((used[number] for number in used if is_pinned(number)), default=0)
        splits = metadata.settings.split and pinned <= SLOT_SHARE_MAX * total
        if (needed := (size - evictable) * (1 if splits else COMPACTED_SHARE)) > copy_bytes:
            copy_bytes, work = needed, f"{'split' if splits else 'compact'} shard {replica.shard}"
    # Caches alone need no split, and on a small disk the log takes the third reserve.
    reserves = RESERVES - 1 if has_cache and not copy_bytes else RESERVES
    wanted = reserves * env.settings.storage.disk_free_bytes_min + EARLY_FACTOR * copy_bytes
    return max(0, int(wanted - free)), work


def log_room_bytes(env: Env, space_bytes: int) -> int:
    """Returns the bytes to reserve for the log, if it shares `space_bytes` with the databases."""
    storage = env.settings.storage
    return min(storage.log_bytes_max, max(space_bytes // 4, 4 * storage.segment_bytes))


def record_room_bytes(file_bytes: int) -> int:
    """Returns the bytes of records that fit into databases of `file_bytes`, beside the pages that checkpoints retain."""
    return file_bytes * (RETAINED_DIVISOR - 1) // RETAINED_DIVISOR


def key_room_bytes(env: Env, registry: ReplicaRegistry, *, log_bytes: int) -> int:
    """Returns about how many bytes of new keys fit on this node's disk, also in free pages of its databases.
    Flushed keys take their space until they are removed.

    The nodes of a host get equal parts of its free space, because new keys spread over all of them.
    """
    sharers = 1 + len(registry.metadata.nodes_beside(registry.node))
    space, live = usable_bytes(env) // sharers + log_bytes, 0
    for replica in registry.replicas.values():
        if replica.machine is not None and registry.is_running(replica):
            live += replica.machine.namespaces.stored_bytes()
            with suppress(StateLost):
                space += replica.state.pages.allocated_bytes()
    return max(0, record_room_bytes(space - log_room_bytes(env, space)) - live)


def room_in_files(registry: ReplicaRegistry) -> list[tuple[int, int, int]]:
    """Returns `(shard, room, bytes of flushed keys)` for each replica. The room is the part of `key_room_bytes` that
    lies in the replica's file, where no other shard can use it.
    """
    rooms: list[tuple[int, int, int]] = []
    for replica in registry.replicas.values():
        if replica.machine is not None and registry.is_running(replica):
            namespaces = replica.machine.namespaces
            with suppress(StateLost):
                room = record_room_bytes(replica.state.pages.allocated_bytes()) - namespaces.stored_bytes()
                rooms.append((replica.shard, max(0, room), namespaces.dropped_bytes()))
    return rooms
