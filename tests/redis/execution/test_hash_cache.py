"""The branches of a large hash stay decoded while it is unchanged, and take a bounded amount of memory."""

from dataclasses import replace

import pytest

from raftcache.redis.execution.hash_cache import CACHE_BYTES_MAX, HashCache
from raftcache.statemachine.tables.keys import RECORD_WORK_BYTES
from tests.framework.gateway.redis_servers import LIMITS, RedisServers, Wire
from tests.framework.nodes.replica_state import machine_of


class Scene:
    """A client of a follower, and hashes that are several levels deep."""

    def __init__(self) -> None:
        self.servers = RedisServers(kind="pinned", limits=replace(LIMITS, collection_page_bytes=128))
        self.node = next(node for node in self.servers.nodes if not node.leads())
        self.wire: Wire = self.servers.connect(self.node)
        self.cache: HashCache = self.servers.by_node[self.node].dispatcher.local_reads.readers._hashes

    def fill(self, key: str, value: str) -> None:
        self.wire.call(["HSET", key, *(word for number in range(600) for word in (f"f{number}", value))])

    def cost_of(self, command: str) -> int:
        """Returns the work of the follower's lookups for `command`."""
        self.servers.tick()
        table = machine_of(self.node).table
        before = table.work_bytes
        assert self.wire.call(command) is not None
        return table.work_bytes - before


def test_a_later_read_of_an_unchanged_hash_reads_no_branch() -> None:
    """A write of another key does not matter, and a write of the hash does."""
    scene = Scene()
    scene.fill("h", "old")
    first = scene.cost_of("HGET h f7")
    scene.wire.call("SET other 1")
    assert scene.cost_of("HGET h f7") < first - RECORD_WORK_BYTES
    scene.wire.call("HSET h f7 new")
    assert (first, b"new") == (scene.cost_of("HGET h f7"), scene.wire.call("HGET h f7"))


@pytest.mark.slow
@pytest.mark.parametrize("change", ["RENAME other h", "COPY other h REPLACE", "SWAPDB 0 1"])
def test_a_hash_that_replaces_another_is_read_anew(change: str) -> None:
    """Both have the same fields."""
    scene = Scene()
    scene.wire.call("SELECT 1")
    scene.fill("h", "new")
    scene.wire.call("SELECT 0")
    scene.fill("h", "old")
    scene.fill("other", "new")
    assert [b"old", b"new", b"old"] == scene.wire.pipeline("HGET h f7", "HGET other f8", "HGET h f9")
    scene.wire.call(change)
    assert [b"new", b"new"] == scene.wire.call("HMGET h f7 f9")


@pytest.mark.slow
def test_a_new_term_decodes_the_hash_again() -> None:
    """The shard might have been recovered from an older state, which gives the same revision other content."""
    scene = Scene()
    scene.fill("h", "old")
    first = scene.cost_of("HGET h f7")
    scene.servers.nodes.make_leader(scene.node)
    assert first == scene.cost_of("HGET h f7")


def test_a_full_cache_is_emptied_and_small_hashes_stay_out() -> None:
    """The pages that are read count towards the limit."""
    scene = Scene()
    scene.fill("h", "1")
    scene.fill("next", "2")
    scene.wire.pipeline("HSET small f 3")
    assert [b"1", b"3"] == scene.wire.pipeline("HGET h f0", "HGET small f")
    scene.cache._added_bytes = CACHE_BYTES_MAX
    assert [b"h"] == [key for _, _, key in scene.cache._hashes]
    assert [b"1"] * 50 == scene.wire.call(["HMGET", "h", *(f"f{number}" for number in range(50))])
    assert b"2" == scene.wire.call("HGET next f0")
    assert [b"next"] == [key for _, _, key in scene.cache._hashes]


@pytest.mark.slow
def test_the_estimate_covers_a_large_leaf_that_replaces_a_small_one() -> None:
    """A tree keeps the last leaf that it has read, but counts only the first."""
    servers = RedisServers(1, kind="pinned")
    node = servers.nodes[1]
    wire, cache = servers.connect(node), servers.by_node[node].dispatcher.local_reads.readers._hashes
    large = bytes(3 * LIMITS.collection_page_bytes)
    wire.call([b"HSET", b"h", b"a", b"1", b"b", large, b"c", large])
    assert [b"1", large] == wire.call("HMGET h a b")
    assert cache._added_bytes > 2 * len(large)
