"""The transport of `Client`: its pool of connections, its threads, and programs that use gevent."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftcache.client.transport import blocking_connection, blocking_transport, reconnect
from raftcache.client.transport.blocking_pool import CHECKED_OUT_MAX, CONNECTIONS_MAX, IDLE_SECONDS_MAX
from raftcache.client.transport.blocking_transport import BlockingTransport
from raftcache.net.http2.connection import Http2Limits
from raftcache.net.http2.stream import DataReceived, HeadersReceived, Http2Stream
from tests.framework.client.transport_calls import (
    NO_EFFECT,
    OPTIONS,
    TIMEOUT_SECONDS,
    WHO_KNOWS,
    call,
    outcome,
    pool_with_idle_connection,
)
from tests.framework.network.raw_http2_node import (
    OK_BODY,
    On,
    Peer,
    WireNode,
    answering,
    until,
    when_complete,
    wire_node,
)
from tests.framework.processes.cluster import Cluster

TOP = Path(__file__).parents[3]


@asynccontextmanager
async def both(on_event: On = answering, **options: Any) -> AsyncIterator[tuple[WireNode, BlockingTransport]]:
    """A node on this loop, and a transport to be used from other threads."""
    async with wire_node(on_event, **options) as node:
        transport = BlockingTransport(OPTIONS)
        yield node, transport
        transport.close()


def background_threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == "raftcache-client"}


async def test_calls_of_one_thread_use_one_connection_and_no_other_thread() -> None:
    """After the first call, the caller reads the socket itself."""
    before, seen = background_threads(), set[threading.Thread]()
    async with both() as (node, transport):
        assert OK_BODY == await asyncio.to_thread(transport.call, call(node.endpoint))
        await until(lambda: background_threads() <= before)
        node.on_event = when_complete(lambda peer, stream: (seen.update(background_threads()), peer.answer(stream)))
        for _ in range(5):
            assert OK_BODY == await asyncio.to_thread(transport.call, call(node.endpoint))
        assert (1, set()) == (len(node.peers), seen - before)


async def test_the_pool_is_bounded_and_no_call_waits_behind_slow_ones() -> None:
    """Fifty threads wait for responses, as for a lock, on a few connections; one more call completes meanwhile."""
    held: list[tuple[Peer, Http2Stream]] = []
    async with both(when_complete(lambda peer, stream: held.append((peer, stream)))) as (node, transport):
        with ThreadPoolExecutor(50) as threads:
            slow = []
            for number in range(1, 51):
                slow.append(threads.submit(transport.call, call(node.endpoint)))
                await until(lambda: len(held) == number)  # noqa: B023 - awaited at once
            node.on_event = answering
            assert OK_BODY == await asyncio.to_thread(transport.call, call(node.endpoint))
            for peer, stream in held:
                peer.answer(stream)
                peer.flush()
            await until(lambda: all(one.done() for one in slow))
        assert [OK_BODY] * 50 == [one.result() for one in slow]
        assert 1 < len(node.peers) <= CHECKED_OUT_MAX + 2


@pytest.mark.slow
async def test_each_thread_gets_its_own_responses_when_the_node_allows_few_calls() -> None:
    """Calls that find no free stream on any connection wait for one."""

    def echo(peer: Peer, event: HeadersReceived | DataReceived) -> None:
        if event.ended:
            peer.answer(event.stream, event.data[-8:])

    def work(thread: int) -> bool:
        keys = [b"%04d%04d" % (thread, number) for number in range(30)]
        return keys == [transport.call(call(node.endpoint, key=key)) for key in keys]

    async with both(echo, limits=Http2Limits(streams_max=1)) as (node, transport):
        with ThreadPoolExecutor(20) as threads:
            assert [True] * 20 == await asyncio.to_thread(lambda: list(threads.map(work, range(20))))
        assert len(node.peers) <= CONNECTIONS_MAX


async def test_an_idle_connection_that_the_node_has_closed_is_not_used() -> None:
    """The pool discards a connection that the node has closed, where a write would have an unknown outcome."""
    async with both() as (node, transport):
        pool = await pool_with_idle_connection(transport, node.endpoint)
        node.peers[0].hang_up()
        await until(lambda: blocking_connection.poll_sockets([pool._idle[0].socket], (), 0))
        assert OK_BODY == await asyncio.to_thread(transport.call, call(node.endpoint))
        assert 2 == len(node.peers)


@pytest.mark.parametrize("read_only", [False, True])
async def test_only_a_read_trusts_a_connection_that_was_used_a_moment_ago(read_only: bool) -> None:
    """A read may meet the closed connection, and can be retried. A write gets a new one, however recent the old is."""
    async with both() as (node, transport):
        pool = await pool_with_idle_connection(transport, node.endpoint)
        node.peers[0].hang_up()
        await until(lambda: blocking_connection.poll_sockets([pool._idle[0].socket], (), 0))
        # However slowly this test runs, the last response has just arrived.
        pool._idle[0].last_received_ns += 3600 * 10**9
        result = await asyncio.to_thread(transport.call, replace(call(node.endpoint), read_only=read_only))
        assert (WHO_KNOWS == outcome(result)) if read_only else (OK_BODY == result)


async def test_a_connection_that_was_idle_for_long_is_not_used() -> None:
    """The node is about to close it, so a write that was sent to it could have an unknown outcome."""
    async with both() as (node, transport):
        pool = await pool_with_idle_connection(transport, node.endpoint)
        pool._idle[0].last_received_ns -= int(IDLE_SECONDS_MAX * 1e9)
        pool._context.silence_ns = pool._idle[0].last_received_ns
        assert OK_BODY == await asyncio.to_thread(transport.call, call(node.endpoint))
        assert 2 == len(node.peers)


def test_a_resolver_that_hangs_does_not_hold_up_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    """The call fails without effect while the lookup is still under way."""
    answered = threading.Event()

    def getaddrinfo(*_: object, **__: object) -> list[object]:
        answered.wait(2 * TIMEOUT_SECONDS)
        raise OSError("no such name")

    monkeypatch.setattr(reconnect, "CONNECT_SECONDS", 0.01)
    monkeypatch.setattr(blocking_connection.socket, "getaddrinfo", getaddrinfo)
    failure = BlockingTransport(OPTIONS).call(call("dead.test:7400"))
    answered.set()
    assert (NO_EFFECT, False) == (outcome(failure), failure.timed_out)


@pytest.mark.slow
async def test_a_transport_that_nobody_refers_to_ends_its_connections_and_threads() -> None:
    """Programs forget clients without closing them, even with a stream open."""
    before = background_threads()
    async with wire_node() as node:
        transport = BlockingTransport(OPTIONS)
        transport.open_stream(node.endpoint, "/stream", "")
        await until(lambda: node.heads)
        del transport
        gc.collect()
        await until(lambda: background_threads() <= before and node.peers[0].transport.is_closing())


async def test_a_caller_that_is_interrupted_leaves_the_pool_usable(monkeypatch: pytest.MonkeyPatch) -> None:
    """After Ctrl-C or a gevent timeout, the borrowed connection is closed and the next call opens another."""

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    def work() -> None:
        with pytest.raises(KeyboardInterrupt):
            transport.call(call(node.endpoint))

    async with both() as (node, transport):
        assert OK_BODY == await asyncio.to_thread(transport.call, call(node.endpoint))
        with monkeypatch.context() as patched:
            patched.setattr(blocking_transport, "poll_sockets", interrupted)
            await asyncio.to_thread(work)
        assert set() == transport._pools[node.endpoint]._checked_out
        assert OK_BODY == await asyncio.to_thread(transport.call, call(node.endpoint))
        assert 2 == len(node.peers)


def test_a_signal_handler_may_use_the_transport_during_a_call() -> None:
    """The interrupted call has borrowed the only connection, so the handler's call must get another."""
    responses: list[Any] = []
    held: list[tuple[Peer, Http2Stream]] = []

    def on_complete(peer: Peer, stream: Http2Stream) -> None:
        held.append((peer, stream))
        if len(held) == 2:
            os.kill(os.getpid(), signal.SIGUSR1)
            return
        for each, its in held[-2:]:
            each.answer(its)
            each.flush()

    loop = asyncio.new_event_loop()
    serving = threading.Thread(target=loop.run_forever)
    serving.start()
    context = wire_node(when_complete(on_complete))
    node = asyncio.run_coroutine_threadsafe(context.__aenter__(), loop).result()
    transport = BlockingTransport(OPTIONS)
    before = signal.signal(signal.SIGUSR1, lambda *_: responses.append(transport.call(call(node.endpoint))))
    try:
        responses.append(transport.call(call(node.endpoint)))
        responses.append(transport.call(call(node.endpoint)))
    finally:
        signal.signal(signal.SIGUSR1, before)
        transport.close()
        asyncio.run_coroutine_threadsafe(context.__aexit__(None, None, None), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        serving.join()
        loop.close()
    assert [OK_BODY] * 3 == responses


async def test_a_stream_ends_with_its_connection() -> None:
    """Its reader learns that at once, and not whether the node has got its messages."""

    def hang_up(peer: Peer, event: HeadersReceived | DataReceived) -> None:
        if event.data:
            peer.hang_up()

    async with both(hang_up) as (node, transport):
        stream = transport.open_stream(node.endpoint, "/stream", "")
        stream.write(b"message")
        assert await asyncio.to_thread(stream.read, TIMEOUT_SECONDS) is None
        assert not stream.failure.definite


async def test_a_stream_of_a_closed_client_leaves_nobody_waiting() -> None:
    """Nothing reaches the node, and the stream fails."""
    async with both() as (node, transport):
        transport.close()
        stream = transport.open_stream(node.endpoint, "/stream", "")
        assert (None, True, []) == (stream.read(TIMEOUT_SECONDS), stream.failure.definite, node.peers)


@pytest.mark.slow
def test_clients_work_in_a_program_that_gevent_has_patched(cluster: Cluster) -> None:
    """Under gevent, clients work with many greenlets, a watch, a pipeline, a lock, a timeout, a real thread and a fork."""
    program = [sys.executable, "-m", "tests.framework.client.gevent_main", cluster.endpoints, uuid.uuid4().hex]
    run = subprocess.run(program, cwd=TOP, capture_output=True, text=True, check=False, timeout=2 * TIMEOUT_SECONDS)
    assert (0, "ok\n", "") == (run.returncode, run.stdout, run.stderr)
