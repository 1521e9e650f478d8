"""The estimate of whether a restore fits."""

from itertools import chain, repeat

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.backup import restore_space
from raftcache.backup.restore_space import RestoreDestination, check_room
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.reporter import Reporter


@pytest.mark.parametrize(
    ("pinned", "slots", "size_max"),
    [(True, [0], 100), (True, [9000], 20), (True, [None], 20), (True, [0, 1], 50), (False, [None], 40)],
)
def test_free_pages_count_only_for_their_shard(pinned: bool, slots: list[int | None], size_max: int) -> None:
    """The node has room for 100 bytes, of which 80 are in the file of the first of its two shards."""
    shards = [
        {"shard": at + 1, "ranges": [{"lo": at * 8192, "hi": (at + 1) * 8192}], "replicas": [{}]} for at in (0, 1)
    ]
    cluster = admin_pb2.GetClusterResponse(nodes=[{}], shards=shards)
    load = admin_pb2.GetLoadResponse(nodes=[{"disk_room_bytes": 100}], replica_rooms=[{"shard": 1, "room_bytes": 80}])
    check_room([RestoreDestination(size_max, pinned, slot) for slot in slots], cluster, load)
    with pytest.raises(CliError, match="has room for"):
        check_room([RestoreDestination(size_max + 2, pinned, slot) for slot in slots], cluster, load)


def test_a_restore_waits_while_flushed_keys_are_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is rejected if the room is still too small afterwards, or if the removal has stalled."""
    monkeypatch.setattr(restore_space, "POLL_SECONDS", 0)
    shard = {"shard": 1, "ranges": [{"lo": 0, "hi": 16384}], "replicas": [{"node": 1}]}
    cluster = admin_pb2.GetClusterResponse(nodes=[{"node": 1}], shards=[shard])

    def restore(size: int, *, left: int) -> None:
        loads = (
            admin_pb2.GetLoadResponse(
                nodes=[{"node": 1, "disk_room_bytes": 100 - flushed}], replica_rooms=[{"flushed_bytes": flushed}]
            )
            for flushed in chain(range(100, left, -1), repeat(left))
        )
        restore_space.wait_for_room([RestoreDestination(size, True, 0)], cluster, lambda: next(loads), Reporter())

    restore(100, left=0)
    outdated = admin_pb2.GetLoadResponse(nodes=[{"node": 1}])
    loads = iter([outdated, outdated, admin_pb2.GetLoadResponse(nodes=[{"node": 1, "disk_room_bytes": 100}])])
    restore_space.wait_for_room([RestoreDestination(100, True, 0)], cluster, lambda: next(loads), Reporter())
    for size, left in ((101, 0), (100, 50)):
        with pytest.raises(CliError, match="has room for"):
            restore(size, left=left)
