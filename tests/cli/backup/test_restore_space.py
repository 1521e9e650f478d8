"""The estimate of whether a restore fits."""

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.backup.restore_space import RestoreDestination, check_room
from raftcache.cli.toolkit.exits import CliError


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
