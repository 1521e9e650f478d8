"""Both clients, when connections or nodes fall silent, and when a leader is merely slow."""

import asyncio
import inspect
import socket
import threading
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import pytest

from raftcache import AsyncClient, Client, RaftCacheError, ops
from raftcache.client import async_driver
from raftcache.client.flows import leader_check
from raftcache.client.transport import blocking_transport
from raftcache.net.http2.stream import DataReceived, HeadersReceived, Http2Stream
from raftcache.v1 import kv_pb2
from tests.framework.client.scripted_driver import header, put_response, table
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.network.raw_http2_node import Peer, until, wire_node
from tests.framework.processes.cluster import Cluster

KINDS = (Client, AsyncClient)
SHORT_SECONDS = 0.5
FAILURES_MAX = 6
"""Calls with the short timeout that may fail in a row: three seconds of them."""


async def do(method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Calls a method of either client, without blocking the loop."""
    if inspect.iscoroutinefunction(method):
        return await method(*arguments, **options)
    return await asyncio.to_thread(method, *arguments, **options)


@asynccontextmanager
async def entered(context: Any) -> AsyncIterator[Any]:
    """Enters a context manager of either client."""
    if hasattr(context, "__aenter__"):
        async with context as found:
            yield found
        return
    found = await asyncio.to_thread(context.__enter__)
    try:
        yield found
    finally:
        await asyncio.to_thread(context.__exit__, None, None, None)


async def with_each_client(scenario: Callable[[Callable[..., Any]], Awaitable[None]]) -> None:
    """Runs a scenario with both clients side by side, because each spends seconds waiting."""
    async with asyncio.TaskGroup() as group:
        for kind in KINDS:
            make = partial(kind, timeout=TIMEOUT_SECONDS)
            group.create_task(scenario(make), name=kind.__name__)  # type: ignore[arg-type]


async def failures_before_success(attempt: Callable[[], Awaitable[object]]) -> int:
    """How often `attempt` fails before it succeeds; at most one more than `FAILURES_MAX`."""
    for failures in range(FAILURES_MAX + 1):
        with suppress(RaftCacheError):
            await attempt()
            return failures
    return FAILURES_MAX + 1


class Firewall:
    """Three proxies in front of one node, which can forget their connections without telling either end."""

    def __init__(self, address: str) -> None:
        self._target = ("127.0.0.1", int(address.rpartition(":")[2]))
        self._servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
        self.endpoints = [f"127.0.0.1:{server.getsockname()[1]}" for server in self._servers]
        self._sockets: list[socket.socket] = []
        self._forgotten: set[socket.socket] = set()
        self.tried: set[socket.socket] = set()
        """The forgotten connections to which the client has sent a request with the key `b"after"`."""
        for server in self._servers:
            threading.Thread(target=self._accept, args=(server,), daemon=True).start()

    def forget(self) -> None:
        self._forgotten.update(self._sockets)

    def __enter__(self) -> "Firewall":
        return self

    def __exit__(self, *_: object) -> None:
        for each in (*self._servers, *self._sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self, server: socket.socket) -> None:
        with suppress(OSError):
            while True:
                self._sockets.append(near := server.accept()[0])
                self._sockets.append(far := socket.create_connection(self._target))
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=self._pump, args=ends, daemon=True).start()

    def _pump(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                if source not in self._forgotten:
                    sink.sendall(data)
                elif b"after" in data:
                    self.tried.add(source)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [SHORT_SECONDS, TIMEOUT_SECONDS])
async def test_one_silent_connection_discards_all_that_a_firewall_dropped(cluster: Cluster, seconds: float) -> None:
    """The client has a connection to each endpoint, and tries only one of them before it connects anew."""

    async def scenario(make: Callable[..., Any]) -> None:
        with Firewall(cluster.nodes[0].address) as firewall:
            async with entered(make(firewall.endpoints, routing="gateway")) as rc:
                await do(rc.put, "after", b"v")
                firewall.forget()
                assert await failures_before_success(lambda: do(rc.put, "after", b"v", timeout=seconds)) <= FAILURES_MAX
                assert 1 == len(firewall.tried)

    await with_each_client(scenario)


@pytest.mark.slow
async def test_streams_and_leases_outlive_a_firewall_that_dropped_their_connections(cluster: Cluster) -> None:
    """The watch resumes, the lease is renewed, and the pipeline retries instead of waiting for its timeout of an hour."""

    async def scenario(make: Callable[..., Any]) -> None:
        key = uuid.uuid4().hex
        with Firewall(cluster.nodes[0].address) as firewall:
            async with (
                entered(make(firewall.endpoints, routing="gateway")) as rc,
                entered(rc.lease(key, ttl=9)) as lease,
                entered(rc.watch(key)) as watch,
                entered(rc.pipeline(timeout=3600)) as pipeline,
            ):
                renewed_at = lease._renewed_at
                firewall.forget()
                future = await do(pipeline.get, f"{key}-absent")
                await asyncio.to_thread(writer.put, key, b"v")
                assert b"v" == (await do(watch.get, 15)).value
                await until(lambda: lease._renewed_at > renewed_at or lease.lost.is_set())
                assert not lease.lost.is_set()
                await until(future.done)
                assert future.result() is None

    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as writer:
        await with_each_client(scenario)


@pytest.mark.slow
async def test_clients_with_a_short_timeout_leave_a_leader_that_has_vanished(cluster: Cluster) -> None:
    """The leader is paused, so no connection is reset. The clients begin after the election."""
    key = uuid.uuid4().hex
    ready, elected = asyncio.Barrier(len(KINDS) + 1), asyncio.Event()

    async def scenario(make: Callable[..., Any]) -> None:
        async with entered(make(cluster.endpoints)) as rc:
            for _ in range(2):
                await do(rc.put, key, b"v")
            await ready.wait()
            await elected.wait()
            assert await failures_before_success(lambda: do(rc.put, key, b"v", timeout=SHORT_SECONDS)) <= FAILURES_MAX

    async with asyncio.TaskGroup() as group, AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        scenarios = group.create_task(with_each_client(scenario), name="clients")
        await ready.wait()
        leader = cluster.leader_of((await rc.shard_map()).shard_of(key).shard)
        leader.pause()
        try:
            await rc.put(key, b"the others serve")
            elected.set()
            await asyncio.wait([scenarios])
        finally:
            leader.resume()


class SlowLeader:
    """A node that responds to everything but writes, and says that `leader` leads."""

    def __init__(self) -> None:
        self.leader = ""
        self.maps = 0
        """How often it was asked for the shard map."""
        self.writes: list[tuple[Peer, Http2Stream, str]] = []

    def on_event(self, peer: Peer, event: HeadersReceived | DataReceived) -> None:
        if isinstance(event, HeadersReceived):
            event.stream.call = dict(event.headers.fields)[b":path"].decode().rpartition("/")[2]
        if not event.ended:
            return
        if event.stream.call in ("Put", "Batch"):
            self.writes.append((peer, event.stream, event.stream.call))
        elif event.stream.call.endswith("ShardMap"):
            self.maps += 1
            peer.answer(event.stream, table(leaders=(self.leader,)).SerializeToString())
        else:
            peer.answer(event.stream, kv_pb2.OpenSessionResponse(header=header(), session=1).SerializeToString())

    def answer_last_write(self) -> None:
        peer, stream, method = self.writes[-1]
        response: Any = put_response()
        if method == "Batch":
            response = kv_pb2.BatchResponse(results=[kv_pb2.OperationResult(put=response)])
        peer.answer(stream, response.SerializeToString())
        peer.flush()


@pytest.fixture
def _quick_rechecks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcache.client.flows.retry.ATTEMPT_SECONDS_MAX", 0.3)
    monkeypatch.setattr(leader_check, "RECHECK_EVERY_SECONDS", 0.0)
    for module in (async_driver, blocking_transport):
        monkeypatch.setattr(module, "RECHECK_AFTER_SECONDS", 0.1)
        monkeypatch.setattr(module, "RECHECK_EVERY_SECONDS", 0.1)


@pytest.mark.slow
@pytest.mark.usefixtures("_quick_rechecks")
@pytest.mark.parametrize("batch", [False, True])
async def test_a_slow_write_is_sent_again_only_when_its_leader_has_changed(batch: bool) -> None:
    """A slow write stays in flight through five checks of the leader, longer than an attempt of a read may take."""

    async def scenario(make: Callable[..., Any]) -> None:
        slow = SlowLeader()
        async with wire_node(slow.on_event) as node, entered(make(node.endpoint, routing="gateway")) as rc:
            slow.leader = "a:1"
            async with asyncio.TaskGroup() as group:
                write = do(rc.batch, [ops.put("k", b"v")]) if batch else do(rc.put, "k", b"v")
                writing = group.create_task(write, name="write")
                await until(lambda: slow.maps > 5 or len(slow.writes) > 1)
                assert 1 == len(slow.writes)
                slow.leader = "b:1"
                await until(lambda: len(slow.writes) == 2)
                slow.answer_last_write()
            assert 5 == (writing.result()[0] if batch else writing.result()).revision

    await with_each_client(scenario)
