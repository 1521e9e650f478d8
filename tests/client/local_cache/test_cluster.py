"""Both Python clients with a `Cache`, against a real cluster."""

import asyncio
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import FrozenInstanceError

import pytest

import raftcache
from raftcache import AsyncClient, Cache, Client, ClientClosed, ConfigError, Entry, ops
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster, wait_until


@pytest.fixture
def key() -> str:
    return uuid.uuid4().hex


@pytest.fixture
def writer(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found


@pytest.fixture
def reader(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS, cache=Cache()) as found:
        yield found


def first_hit(client: Client, key: str) -> Entry | None:
    """Reads `key` until the cache answers, and returns that answer."""
    hits, found = client.cache_stats().hits, []
    wait_until(lambda: found.append(client.get(key)) or client.cache_stats().hits > hits, "a hit")
    return found[-1]


def test_a_read_after_an_acknowledged_write_has_its_value(reader: Client, writer: Client, key: str) -> None:
    """That holds for present and absent keys, and for the reader's own writes."""
    writer.put(key, b"old")
    assert (writer.get(key), None) == (first_hit(reader, key), first_hit(reader, key + "absent"))
    writer.put(key, b"new")
    reader.put(key + "absent", b"mine")
    assert [b"new", b"mine"] == [entry.value for entry in reader.get_many([key, key + "absent"])]


def test_each_hit_has_the_remaining_ttl(reader: Client, writer: Client, key: str) -> None:
    """The entry is as immutable as one from the cluster, although it is not made by the constructor."""
    writer.put(key, b"v", ttl=3600)
    first, second = first_hit(reader, key), first_hit(reader, key)
    assert (Entry, writer.get(key)) == (type(first), first)
    assert 3000 < second.ttl < first.ttl <= 3600
    with pytest.raises(FrozenInstanceError):
        first.value = b""


async def test_the_async_client_gives_copies_back_while_its_loop_is_blocked(
    cluster: Cluster, writer: Client, key: str
) -> None:
    """The blocking put stops the loop, so only the cache's own thread can drop the copy."""
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS, cache=Cache()) as reader:
        for _ in range(100_000):
            await reader.get(key)
            if reader.cache_stats().hits:
                break
        assert 1 == reader.cache_stats().hits
        writer.put(key, b"new")
        wait_until(lambda: not reader.cache_stats().copies, "the copy to be dropped")
        assert b"new" == (await reader.get(key)).value


def test_an_async_client_gives_the_copies_of_an_earlier_event_loop_back(cluster: Cluster) -> None:
    """Otherwise a program with a loop for each request would pile up threads, and clients at the nodes."""
    client, caches = AsyncClient(cluster.endpoints, cache=Cache()), []

    async def use() -> None:
        caches.append(client._current_driver().core.cache)

    asyncio.run(use())
    asyncio.run(use())
    assert [True, False] == [cache._is_closed for cache in caches]
    asyncio.run(client.close())
    assert caches[1]._is_closed


@pytest.mark.slow
def test_a_cached_function_is_served_from_memory_until_it_is_invalidated(
    reader: Client, writer: Client, key: str
) -> None:
    """The result and its tag both come from the cache, and another client invalidates the tag."""
    runs = []

    @raftcache.cached(reader, ttl=3600, key=key, tags=[key])
    def count() -> int:
        runs.append(1)
        return len(runs)

    def is_served_from_memory() -> bool:
        misses = reader.cache_stats().misses
        assert 1 == count()
        return misses == reader.cache_stats().misses

    wait_until(is_served_from_memory, "a call without a miss")
    writer.invalidate_tag(key)
    assert 2 == count()


@pytest.mark.parametrize(
    ("options", "reason"),
    [({"cache": Cache(max_bytes=0)}, "disabled"), ({"cache": Cache(), "routing": "gateway"}, "gateway")],
)
def test_a_client_that_can_get_no_copies_reads_as_usual_and_says_why(
    cluster: Cluster, key: str, options: dict, reason: str
) -> None:
    """A cache of zero bytes and routing through a gateway open no connection for copies."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS, **options) as client:
        client.put(key, b"v")
        assert [b"v"] * 5 == [client.get(key).value for _ in range(5)]
        assert raftcache.CacheStats(misses=5, misses_by_reason={reason: 5}) == client.cache_stats()
        assert {} == client._driver.core.cache._connections


def test_a_client_that_cannot_reach_the_leader_reads_as_usual_and_says_why(
    reader: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing listens at the address from which copies would come."""
    monkeypatch.setattr(reader._driver.core.routes, "leader_endpoint", lambda _: "127.0.0.1:1")
    wait_until(lambda: reader.get(key) is None and "unreachable" in reader.cache_stats().misses_by_reason, "the reason")
    assert 0 == reader.cache_stats().hits


def test_a_hit_hides_no_mistake_of_the_caller(reader: Client, key: str) -> None:
    """Bad arguments, a closed client and bad settings raise what they would without a copy."""
    first_hit(reader, key)
    with pytest.raises(ConfigError, match="consistency"):
        reader.get(key, consistency="eventual")
    with pytest.raises(TypeError, match="a key must be"):
        reader.get([key])
    reader.close()
    with pytest.raises(ClientClosed):
        reader.get(key)
    for wrong in (-1, "64MB", 1e6, True):
        with pytest.raises(ConfigError, match="max_bytes"):
            Cache(max_bytes=wrong)
    with pytest.raises(ConfigError, match="cache must be"):
        Client("localhost", cache=True)


@pytest.mark.slow
def test_no_thread_reads_less_than_was_acknowledged(reader: Client, writer: Client, key: str) -> None:
    """Three threads read cached keys while another client writes each of them once."""
    keys, written, done = [f"{key}{number}" for number in range(20)], set(), threading.Event()
    for each in keys:
        first_hit(reader, each)

    def read() -> None:
        while not done.wait(0.0001):
            for each in keys:
                was_written = each in written
                assert reader.get(each) is not None or not was_written

    with ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(read) for _ in range(3)]
        try:
            for each in keys:
                writer.put(each, b"v")
                written.add(each)
        finally:
            done.set()
    assert [None] * 3 == [each.exception() for each in readers]


HOLDER = """
import ctypes, os, sys, time, raftcache
key = sys.argv[2]
client = raftcache.Client(sys.argv[1], timeout=60, cache=raftcache.Cache())
while not client.cache_stats().hits:
    client.get(key)
"""


@contextmanager
def holder(cluster: Cluster, key: str, then: str, first: str = "") -> Iterator[subprocess.Popen[str]]:
    """Runs a program that executes `first`, gets a copy of `key`, and executes `then`."""
    endpoints = ",".join(node.address for node in cluster.nodes)
    command = [sys.executable, "-W", "ignore", "-c", first + HOLDER + then, endpoints, key]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


FORK = """
written, tell = os.pipe()
if not {}():
    os.read(written, 1)
    print(client.get(key).value, client.cache_stats().hits, flush=True)
    os._exit(0)
client.put(key, b"new")
os.write(tell, b"x")
os.wait()
print(client.get(key).value)
"""


@pytest.mark.slow
@pytest.mark.parametrize("first", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"])
def test_a_forked_child_does_not_use_the_copies_of_its_parent(cluster: Cluster, key: str, first: str) -> None:
    """The child reads after a write whose recall only the parent has heard."""
    with holder(cluster, key, FORK.format("os.fork"), first) as process:
        assert "b'new' 0\nb'new'\n" == process.communicate(timeout=TIMEOUT_SECONDS)[0]


@pytest.mark.slow
def test_a_stopped_client_delays_a_write_and_misses_when_it_continues(
    cluster: Cluster, writer: Client, key: str
) -> None:
    """The write is part of a batch, all of whose puts succeed."""
    with holder(cluster, key, "print(flush=True); input(); print(client.get(key).value)") as process:
        process.stdout.readline()
        process.send_signal(signal.SIGSTOP)
        results = writer.batch([ops.put(f"{key}{suffix}", b"new") for suffix in ("", *range(20))])
        assert {raftcache.PutResult} == set(map(type, results))
        process.stdin.write("\n")
        process.stdin.flush()
        process.send_signal(signal.SIGCONT)
        assert "b'new'\n" == process.stdout.readline()
