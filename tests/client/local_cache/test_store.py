"""The client's copies and its end of the protocol, against a scripted node."""

import subprocess
import sys
import tracemalloc

import pytest

from raftcache.client.local_cache.protocol import CacheProtocol
from raftcache.client.local_cache.store import CopyStore
from raftcache.v1.cache_pb2 import CacheResponse


class Scene:
    """A store with a manual clock, and its stream to one node, which leads shard 1."""

    def __init__(self, bytes_max: int = 1 << 20) -> None:
        self.now = 100.0
        self.store = CopyStore(bytes_max, lambda: self.now)
        self.protocol = CacheProtocol(self.store, "")

    def respond(self, delegation: int = 1, **notice: object) -> None:
        self.protocol.on_response(CacheResponse(delegation=delegation, **notice))

    def grant(self, delegation: int = 1) -> None:
        self.respond(delegation, grant={"extend_at": self.now, "valid_ms": 1600})

    def hold(self, key: bytes, value: bytes = b"v", valid_ms: int = 0) -> "Scene":
        self.protocol.fetch(key, 1)
        self.protocol.take_requests()
        self.grant()
        entry = {"key": key, "value": value, "ttl_ms": 2 * valid_ms, "mod_revision": 1 << 40, "create_revision": 999}
        self.respond(copy={"key": key, "entry": entry, "valid_ms": valid_ms})
        return self

    def dropped(self) -> list[bytes]:
        return [key for request in self.protocol.take_requests() for key in request.dropped]


def test_time_counts_from_the_request_and_not_from_the_response() -> None:
    """That holds for a delegation and for the copy of a key with a TTL."""
    scene = Scene()
    for key in (b"k", b"ttl"):
        scene.protocol.fetch(key, 1)
    asked_at = scene.protocol.take_requests()[0].extend_at
    scene.now += 1.5
    scene.respond(copy={"key": b"k"})
    scene.respond(copy={"key": b"ttl", "entry": {"ttl_ms": 2000}, "valid_ms": 1500})
    assert scene.store.lookup(b"k") is False
    scene.respond(grant={"extend_at": asked_at, "valid_ms": 1600})
    assert (None, False) == (scene.store.lookup("k"), scene.store.lookup("ttl"))
    scene.now += 0.11
    assert scene.store.lookup(b"k") is False


def test_late_responses_do_not_revive_a_delegation_that_has_ended() -> None:
    """Neither its grant nor its copy counts for the next delegation of the shard."""
    scene = Scene().hold(b"k")
    scene.protocol.fetch(b"late", 1)
    scene.protocol.end_all("cold")
    scene.protocol.fetch(b"late", 1)
    scene.grant(1)
    scene.grant(2)
    scene.respond(1, copy={"key": b"late"})
    assert (False, False) == (scene.store.lookup("k"), scene.store.lookup("late"))


def test_a_hello_drops_all_copies_and_names_the_last_stream_that_got_a_response() -> None:
    """The node may never have seen a later stream, whose token would then free nothing."""
    scene = Scene()
    scene.protocol.hello(b"answered")
    scene.hold(b"k").protocol.hello(b"lost")
    assert scene.store.lookup(b"k") is False
    assert b"answered" == scene.protocol.hello(b"next").hello.previous_token


def test_a_copy_from_another_shard_replaces_the_old_one_and_outlives_its_delegation() -> None:
    """After a split, a client can fetch a key again before it learns that the old shard is gone."""
    scene = Scene().hold(b"k")
    scene.protocol.fetch(b"k", 2)
    scene.grant(2)
    scene.respond(2, copy={"key": b"k"})
    assert [b"k"] == scene.dropped()
    scene.respond(1, ended={"reason": "unavailable"})
    assert scene.store.lookup(b"k") is None


def test_a_key_is_fetched_at_its_second_miss_and_not_while_it_cools_down() -> None:
    """Two misses that lie far apart do not count, and each miss has its reason."""
    scene = Scene()
    assert not scene.store.on_miss(b"k")
    scene.now += 11
    assert [False, True] == [scene.store.on_miss(b"k") for _ in range(2)]
    scene.hold(b"k").respond(recall={"number": 1, "keys": [b"k"]})
    assert (False, False) == (scene.store.lookup("k"), scene.store.on_miss(b"k"))
    scene.now += 1
    assert scene.store.on_miss(b"k")
    assert {"cold": 3, "written": 2} == scene.store.stats().misses_by_reason


def test_an_expired_copy_is_reported_as_dropped_before_it_is_fetched_again() -> None:
    """In the other order, the leader would forget the new copy."""
    scene = Scene().hold(b"k", valid_ms=10)
    scene.now += 0.02
    scene.protocol.fetch(b"k", 1)
    assert [([b"k"], []), ([], [b"k"])] == [(each.dropped, each.fetch) for each in scene.protocol.take_requests()]


def test_eviction_spares_what_was_read_and_tells_the_leader() -> None:
    """A value that is larger than the whole cache evicts nothing."""
    scene = Scene(30_000).hold(b"read", bytes(10_000)).hold(b"unread\xff", bytes(10_000))
    scene.store.lookup(b"read")
    assert [b"unread\xff"] == scene.hold(b"new", bytes(10_000)).dropped()
    assert [b"huge"] == scene.hold(b"huge", bytes(30_000)).dropped()
    assert (2, 1) == (scene.store.stats().copies, scene.store.stats().evictions)


def test_unread_copies_and_then_unread_shards_are_given_back() -> None:
    """An idle client ends up without copies, and delays no writer."""
    scene = Scene().hold(b"read").hold(b"unread")
    scene.store.lookup(b"read")
    scene.now += 61
    assert [b"unread"] == scene.dropped()
    scene.now += 31
    assert ([True], 0) == ([each.release for each in scene.protocol.take_requests()], scene.store.stats().bytes)


@pytest.mark.slow
def test_the_real_memory_stays_within_the_limit() -> None:
    """Small keys with a TTL have the most overhead, and tracemalloc measures it."""
    scene = Scene(500_000)
    tracemalloc.start()
    try:
        for number in range(2500):
            scene.now += 0.01
            scene.store.on_miss(b"key:%d" % number)
            scene.hold(b"key:%d" % number, b"value", 10**6).store.lookup(b"key:%d" % number)
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 250_000 < used <= 500_000


FORK_IN_C = """
import ctypes, os
from raftcache.client.local_cache.store import CopyStore, HeldDelegation
store, delegation = CopyStore(1 << 20, lambda: 0), HeldDelegation(1, 1, 0)
delegation.until = delegation.fetching[b"k"] = 1
store.add(b"k", None, delegation, 0)
if ctypes.PyDLL(None).fork():
    os.wait()
print(store.lookup(b"k"))
"""


@pytest.mark.slow
def test_a_fork_that_python_does_not_notice_disables_the_copies_in_the_child() -> None:
    """uWSGI forks like this, without running the hooks of `os.register_at_fork`."""
    assert "False\nNone\n" == subprocess.check_output([sys.executable, "-c", FORK_IN_C], text=True)
