"""`watch` of both clients against a real cluster."""

import asyncio
import uuid
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Any

import pytest

from raftcache import AsyncClient, Client, ClientClosed, InvalidRequest, ops
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster, wait_until


@pytest.fixture
def name() -> str:
    """A prefix of this test's own: the cluster is shared."""
    return uuid.uuid4().hex[:12]


def test_events_tell_what_happened(client: Client, name: str) -> None:
    """Events report puts, deletes and expiries, with the value before and after."""
    with client.watch(name, previous=True) as watch:
        assert watch.get(timeout=0.001) is None
        client.put(name, b"1")
        client.delete(name)
        client.put(name, b"2", ttl=0.001)
        told = [(event.kind, event.value, event.previous and event.previous.value) for event in islice(watch, 4)]
    assert [("put", b"1", None), ("delete", None, b"1"), ("put", b"2", None), ("expired", None, b"2")] == told


def test_progress_marks_do_not_queue_before_events(client: Client, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Progress marks do not pile up before events when a program polls less often than they arrive."""
    monkeypatch.setattr("raftcache.client.watch.PROGRESS_MS", 1)
    with client.watch(name) as watch:
        position = watch.position
        assert watch.get(timeout=0) is None
        client.put(f"{{{name}}}other", b"")
        wait_until(lambda: watch.get(timeout=0) is None and watch.position != position, "a progress mark")
        client.put(name, b"1")
        stream: Any = watch._stream._stream._stream
        wait_until(lambda: any(name.encode() in message for message in list(stream._messages)), "the event")
        assert b"1" == watch.get(timeout=0).value


async def test_a_wait_that_is_cancelled_loses_nothing(cluster: Cluster, name: str) -> None:
    """Cancelling a wait for the next event, as a timeout does, loses no event."""
    keys = {f"{name}{number}".encode() for number in range(10)}
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        async with rc.watch(prefix=name) as watch, asyncio.TaskGroup() as tasks:
            for key in keys:
                tasks.create_task(rc.put(key, b""))
            while keys:
                if event := await watch.get(timeout=0.001):
                    keys.remove(event.key)
        assert [] == [event async for event in watch]


def test_the_position_is_exact_after_each_revision(client: Client, name: str) -> None:
    """The resume position is exact in the middle of a response, and a half-read transaction is delivered again."""
    a, b, c, d = (f"{{{name}}}{letter}" for letter in "abcd")
    with client.watch(prefix=f"{{{name}}}") as watch:
        position = watch.position
    client.put(a, b"")
    client.txn([], then=[ops.put(b, b""), ops.put(c, b"")])
    client.put(d, b"")
    for expected in ([a], [b], [b, c], [d]):
        with client.watch(prefix=f"{{{name}}}", position=position) as watch:
            assert expected == [event.key.decode() for event in islice(watch, len(expected))]
        position = watch.position


@pytest.mark.slow
def test_fragments_are_put_together(client: Client, name: str) -> None:
    """A revision that is larger than one response is reassembled from its fragments."""
    with client.watch(prefix=f"{{{name}}}") as watch:
        client.txn([], then=[ops.put(f"{{{name}}}{number}", bytes(600_000), ttl=1) for number in range(3)])
        assert [600_000] * 3 == [len(event.value or b"") for event in islice(watch, 3)]


@pytest.mark.slow
def test_another_thread_ends_the_loop(cluster: Cluster, client: Client, name: str) -> None:
    """Closing a watch from another thread ends its loop, and the node drops the watcher."""
    with ThreadPoolExecutor() as threads, client.watch(name) as watch:
        position = watch._after
        loop = threads.submit(list, watch)
        wait_until(lambda: watch._after is not position, "the thread to pass a progress mark")
    assert [] == loop.result()
    wait_until(lambda: not any(node.metric("raftcache_watchers_open") for node in cluster.nodes), "no watchers")


def test_mistakes_are_named(client: Client) -> None:
    """A bad watch request raises at once and is never retried."""
    with pytest.raises(InvalidRequest, match="position is damaged"), client.watch(position="x"):
        pass
    with pytest.raises(InvalidRequest, match="kinds"):
        client.watch(kinds="put")
    with pytest.raises(TypeError, match="either"):
        client.watch("a", prefix="b")
    with pytest.raises(ClientClosed, match="with"):
        next(client.watch("a"))


@pytest.mark.slow
def test_a_watch_outlives_its_node(cluster: Cluster, name: str) -> None:
    """After kill -9 of its node a watch resumes on another, and delivers each write made meanwhile once."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc, rc.watch(name) as watch:
        rc.incr(name)
        assert b"1" == next(watch).value
        node = next(node for node in cluster.nodes if node.address == watch._stream._endpoint)
        node.kill()
        try:
            expected = [b"%d" % rc.incr(name) for _ in range(3)]
            assert expected == [event.value for event in islice(watch, 3)]
        finally:
            cluster.restart(node)


def test_an_open_watch_is_not_entered_again(client: Client, name: str) -> None:
    """A second block would discard the events that the first one has not taken yet."""
    with client.watch(prefix=f"{{{name}}}") as watch:
        client.txn(then=[ops.put(f"{{{name}}}1", b"1"), ops.put(f"{{{name}}}2", b"2")])
        assert b"1" == next(watch).value
        with pytest.raises(RuntimeError, match="only once"):
            watch.__enter__()
        assert b"2" == next(watch).value
