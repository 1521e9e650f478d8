"""The client's HTTP/2 transport against nodes that respond, stay silent or break off.

Above all, the tests check that a request is reported as having had no effect only if that is true.
"""

import asyncio
import contextlib
import gzip
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import raftcache
from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.steps import ClientCall
from raftcache.client.model.ops import SERVICE, StreamMethod
from raftcache.client.model.options import ClientOptions
from raftcache.client.transport import connection_state, deadlines, exchange, reconnect
from raftcache.client.transport.async_transport import AsyncMessageStream, AsyncTransport, TaskCall
from raftcache.client.transport.asyncio_channel import CONNECTIONS_MAX
from raftcache.client.transport.blocking_transport import BlockingTransport
from raftcache.errors import BatchTooLarge, OutcomeUnknown, PermissionDenied, Unavailable
from raftcache.net import addresses, dial
from raftcache.net.dial import dial as connected_socket
from raftcache.net.http2 import frames
from raftcache.net.http2.client import STREAM_ID_MAX
from raftcache.net.http2.connection import Http2Limits
from raftcache.net.http2.errors import CANCEL, REFUSED_STREAM
from raftcache.net.http2.grpc_wire import OK_TRAILERS, RESPONSE_HEAD, ErrorStatus, frame_message, trailers_of
from raftcache.net.http2.hpack import Fields
from raftcache.net.http2.stream import DataReceived, HeadersReceived, Http2Stream
from raftcache.v1 import kv_pb2
from tests.framework.client.transport_calls import (
    METHOD,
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
    silent,
    until,
    when_complete,
    wire_node,
)
from tests.framework.network.unreachable import silent_port

TOP = Path(__file__).parents[3]
LOOKUPS = 33
"""One more than the threads of a loop (`concurrent.futures`: at most 32)."""

PIPELINE = StreamMethod(f"{SERVICE}/Pipeline", kv_pb2.PipelineResponse.FromString)


class InThreads:
    """A `BlockingTransport` with the methods of an `AsyncTransport`, so that one test covers both."""

    def __init__(self, options: ClientOptions, loop: asyncio.AbstractEventLoop) -> None:
        self.blocking = BlockingTransport(options)

    async def call(self, call: ClientCall) -> Any:
        return await asyncio.to_thread(self.blocking.call, call)

    async def call_all(self, calls: list[ClientCall]) -> list[Any]:
        return await asyncio.to_thread(self.blocking.call_all, calls)

    async def close(self) -> None:
        self.blocking.close()


each_transport = pytest.mark.parametrize("kind", [AsyncTransport, InThreads])


@asynccontextmanager
async def transport(made: Any = AsyncTransport) -> AsyncIterator[AsyncTransport]:
    """A transport of this loop."""
    found = made(OPTIONS, asyncio.get_running_loop())
    try:
        yield found
    finally:
        await found.close()


class Both(NamedTuple):
    """A node and a transport."""

    node: WireNode
    transport: AsyncTransport

    async def ask(self, **options: Any) -> Any:
        return await self.transport.call(call(self.node.endpoint, **options))

    async def connect(self) -> None:
        """Makes one call and waits until its connection is idle, so that the next calls all use that connection.

        A blocking transport that finds no idle connection opens a spare one, and may spread its calls over both.
        """
        if isinstance(self.transport, InThreads):
            await pool_with_idle_connection(self.transport.blocking, self.node.endpoint)
        else:
            assert OK_BODY == await self.ask()

    async def ask_many(self, count: int, **options: Any) -> list[Any]:
        return await self.transport.call_all([call(self.node.endpoint, **options) for _ in range(count)])


@asynccontextmanager
async def both(on_event: On = answering, *, kind: Any = AsyncTransport, **options: Any) -> AsyncIterator[Both]:
    """Both."""
    async with wire_node(on_event, **options) as node, transport(kind) as found:
        yield Both(node, found)


INTERNAL_ERROR = 2
"""Of HTTP/2."""


async def test_every_request_says_which_cluster_it_means() -> None:
    """Unary calls and streams carry the cluster id and the credentials."""
    async with wire_node() as node, transport() as found:
        for cluster, secret in (("", ""), ("7", "Bearer a"), ("7", "Bearer b")):
            request = kv_pb2.GetRequest()
            await found.call(ClientCall(node.endpoint, METHOD, request, TIMEOUT_SECONDS, cluster, authorization=secret))
        stream = await found.open_stream(node.endpoint, PIPELINE, "7", "Bearer c")
        await until(lambda: len(node.heads) == 4)
        stream.cancel("the test is over")
    assert [None, b"7", b"7", b"7"] == [dict(head).get(b"raftcache-cluster") for head in node.heads]
    assert [None, b"Bearer a", b"Bearer b", b"Bearer c"] == [dict(head).get(b"authorization") for head in node.heads]


@pytest.mark.slow
@each_transport
async def test_a_call_that_can_fail_over_does_not_wait_for_a_silent_address(
    monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    """A call with other endpoints waits briefly and once for a silent address; without any, it waits the connect timeout."""
    monkeypatch.setattr(reconnect, "FAILOVER_DELAY_SECONDS", 0.01)
    monkeypatch.setattr(reconnect, "CONNECT_SECONDS", 1.0)
    with contextlib.ExitStack() as held:
        endpoint = f"127.0.0.1:{silent_port(held)}"
        async with transport(kind) as found:
            failover, patient = (
                ClientCall(endpoint, METHOD, kv_pb2.GetRequest(), TIMEOUT_SECONDS, can_fail_over=failover)
                for failover in (True, False)
            )
            order: list[str] = []

            async def ask(name: str, one: ClientCall) -> None:
                assert NO_EFFECT == outcome(await found.call(one))
                order.append(name)

            async with asyncio.TaskGroup() as group:
                group.create_task(ask("patient", patient))
                group.create_task(ask("failover", failover))
            assert ["failover", "patient"] == order


@pytest.mark.slow
@each_transport
async def test_a_name_is_reached_by_whichever_of_its_addresses_responds(
    monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    """The third address of a name is tried although the first is silent and the second refuses (RFC 8305)."""
    with contextlib.ExitStack() as held:
        dead = silent_port(held)
        async with both(kind=kind) as pair:
            port = int(pair.node.endpoint.rpartition(":")[2])
            found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", each)) for each in (dead, 1, port)]
            resolve(monkeypatch, lambda _: found)
            assert OK_BODY == await pair.transport.call(call("several.test:7400"))
            found[:] = [found[1], (*found[1][:4], ("127.0.0.1", 2))]
            with pytest.raises(OSError, match=r"127\.0\.0\.1', 1\).*127\.0\.0\.1', 2\)"):
                await connected_socket(asyncio.get_running_loop(), "several.test", 7400)


@pytest.mark.slow
@each_transport
async def test_a_name_is_reached_though_one_of_its_addresses_takes_connections_and_says_nothing(
    monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    """If an address accepts connections and stays silent, like a hung node, the next attempt starts at the next address."""
    monkeypatch.setattr(reconnect, "CONNECT_SECONDS", 0.5)
    monkeypatch.setattr(reconnect, "RECONNECT_SECONDS_MAX", 0)
    with socket.create_server(("127.0.0.1", 0)) as mute:
        async with both(kind=kind) as pair:
            found = (mute.getsockname(), ("127.0.0.1", int(pair.node.endpoint.rpartition(":")[2])))
            resolve(monkeypatch, lambda _: [(socket.AF_INET, socket.SOCK_STREAM, 6, "", each) for each in found])
            async with asyncio.timeout(TIMEOUT_SECONDS):
                while OK_BODY != await pair.transport.call(call("several.test:7400")):
                    pass


async def test_a_name_whose_resolver_hangs_holds_up_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other names resolve while one name, whose lookups take half a minute each, is requested again and again."""
    answered = threading.Event()

    def found(host: str) -> list[Any]:
        if host == "dead.test":
            answered.wait()
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", listening.getsockname())]

    resolve(monkeypatch, found)
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        dead = [loop.create_task(connected_socket(loop, "dead.test", 1)) for _ in range(LOOKUPS)]
        await asyncio.sleep(0)  # They ask first.
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                (await connected_socket(loop, "sound.test", 1)).close()
        finally:
            answered.set()
            for task in dead:
                (await task).close()


def resolve(monkeypatch: pytest.MonkeyPatch, found: Callable[[str], list[Any]]) -> None:
    """From now on names have the addresses that `found` says."""

    def getaddrinfo(
        host: str | bytes, port: int, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> list[Any]:
        if flags & socket.AI_NUMERICHOST:
            raise socket.gaierror(f"{host}:{port} is a name")
        return found(host.decode() if isinstance(host, bytes) else host)

    monkeypatch.setattr(dial.socket, "getaddrinfo", getaddrinfo)


def test_address_families_are_interleaved() -> None:
    """IPv6 and IPv4 addresses are tried alternately, in case one family is unreachable (RFC 8305 §4)."""
    six, four = (socket.AF_INET6, 1, 6, "", "::1"), (socket.AF_INET, 1, 6, "", "127.0.0.1")
    assert [six, four, six, six] == addresses.interleave_families([six, six, six, four])
    assert [four] == addresses.interleave_families([four])


# --- Calls ------------------------------------------------------------------------------------------------------------


@pytest.mark.interpreted
async def test_calls_of_one_turn_leave_in_one_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls of one event-loop iteration leave in one write, or in a few if they are many, so the node can start early."""
    writes: list[int] = []

    async with both() as pair:
        await pair.ask()
        assert pair.transport._channels is not None
        (connection,) = pair.transport._channels._channels[pair.node.endpoint]._connections
        written = connection.http2.sender.data_to_send

        def data_to_send() -> bytes:
            count = len(connection.http2.sender.out)
            data = written()
            if data:
                writes.append(count)
            return data

        monkeypatch.setattr(connection.http2.sender, "data_to_send", data_to_send)
        for count, expected in ((1, [1]), (32, [32]), (70, [32, 32, 6])):
            writes.clear()
            assert [OK_BODY] * count == await pair.ask_many(count)
            assert expected == writes


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 16_380, 100_000, 3_000_000])
@each_transport
async def test_requests_and_responses_of_any_size_arrive(size: int, kind: Any) -> None:
    """Many concurrent requests and responses arrive although they are larger than the windows."""
    sizes: list[int] = []

    def on_event(peer: Peer, event: HeadersReceived | DataReceived) -> None:
        peer.http2.open_window(event.stream, 64 << 10)
        event.stream.call = (event.stream.call or 0) + len(event.data)
        if event.ended:
            sizes.append(event.stream.call)
            peer.answer(event.stream, bytes(size))

    async with both(on_event, kind=kind) as pair:
        assert [bytes(size)] * 5 == await pair.ask_many(5, key=bytes(size))
    assert [5 + len(kv_pb2.GetRequest(key=bytes(size)).SerializeToString())] * 5 == sizes


async def test_more_calls_than_the_node_allows_wait_for_their_turn() -> None:
    """The client uses a few connections and never exceeds the node's limit of concurrent streams."""
    held: list[tuple[Peer, Http2Stream]] = []

    def is_done() -> bool:
        for peer, stream in held:
            peer.answer(stream)
            peer.flush()
        held.clear()
        return asking.done()

    on_event = when_complete(lambda peer, stream: held.append((peer, stream)))
    async with both(on_event, limits=Http2Limits(streams_max=2)) as pair, asyncio.TaskGroup() as group:
        asking = group.create_task(pair.ask_many(101), name="calls")
        await until(is_done)
        assert [OK_BODY] * 101 == await asking
        assert 1 < len(pair.node.peers) <= CONNECTIONS_MAX
        assert 2 == max(peer.open_max for peer in pair.node.peers)


@each_transport
async def test_the_deadline_is_sent_and_enforced_locally(kind: Any) -> None:
    """At the deadline a call to a silent node is cancelled there and ends with an unknown outcome."""
    async with both(silent, kind=kind) as pair:
        for _ in range(100):  # On a busy machine, the deadline may pass before the call is sent.
            if not (failure := await pair.ask(seconds=0.05)).definite:
                break
        assert (WHO_KNOWS, True) == (outcome(failure), failure.timed_out)
        await until(lambda: any(peer.resets for peer in pair.node.peers))
        assert [51_000_000] == pair.node.timeouts_ns
        assert [CANCEL] == [reset for peer in pair.node.peers for reset in peer.resets]


async def test_a_cancelled_call_is_cancelled_at_the_node() -> None:
    """A cancelled call resets its stream, and other calls go on."""
    held: list[Http2Stream] = []
    async with both(when_complete(lambda peer, stream: held.append(stream))) as pair, asyncio.TaskGroup() as group:
        one, other = (group.create_task(pair.ask(), name=f"call-{number}") for number in range(2))
        await until(lambda: len(held) == 2)
        one.cancel()
        await until(lambda: pair.node.peers[0].resets)
        (peer,) = pair.node.peers
        (left,) = peer.http2.streams.values()
        peer.answer(left)
        peer.flush()
        assert OK_BODY == await other
        assert ([CANCEL], True) == (peer.resets, one.cancelled())


# --- What is certain ----------------------------------------------------------------------------------------------------


@each_transport
async def test_a_call_to_a_node_that_is_down_is_never_sent(kind: Any) -> None:
    """After a refused connection, calls fail at once for the same reason and the node is not dialled for a moment."""
    async with transport(kind) as found:
        for _ in range(3):
            failure = await found.call(call("127.0.0.1:1"))
            assert (NO_EFFECT, True) == (outcome(failure), failure.unreachable)
            assert "nothing is listening" in failure.error.message
            assert isinstance(failure.error, Unavailable)


@pytest.mark.parametrize("endpoint", ["127.0.0.1:x", "127.0.0.1:70000", "nonsense", "\u00e4" * 70 + ":1"])
@each_transport
async def test_a_call_to_an_unusable_address_is_never_sent(endpoint: str, kind: Any) -> None:
    """A call to an unusable advertised address fails at once, not at its deadline."""
    async with transport(kind) as found:
        failure = await found.call(call(endpoint))
        assert (NO_EFFECT, False) == (outcome(failure), failure.timed_out)


@each_transport
async def test_a_node_that_came_back_is_found(kind: Any) -> None:
    """A restarted node is dialled again once the reconnect backoff has passed."""
    async with wire_node() as node:
        endpoint = node.endpoint
    async with transport(kind) as found:
        assert NO_EFFECT == outcome(await found.call(call(endpoint)))
        port = int(endpoint.rpartition(":")[2])
        back = WireNode(answering, Http2Limits(), None)
        async with await asyncio.get_running_loop().create_server(lambda: Peer(back), "127.0.0.1", port):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                while await found.call(call(endpoint)) != OK_BODY:  # noqa: ASYNC110 # a call is what is repeated
                    await asyncio.sleep(0.01)
            assert 1 == len(back.peers)
            for peer in back.peers:
                peer.hang_up()


@pytest.mark.slow
@pytest.mark.parametrize("hello", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\x15\x03\x03\x00\x02\x02\x46", b"\0" * 40])
@each_transport
async def test_a_call_to_a_server_of_another_protocol_is_never_sent(hello: bytes, kind: Any) -> None:
    """Calls wait for the HTTP/2 preface, so none is written to a server that speaks HTTP/1, TLS or nonsense."""
    async with both(hello=hello, kind=kind) as pair:
        failure = await pair.ask()
        assert NO_EFFECT == outcome(failure)
        assert isinstance(failure, CallFailure)
        assert "is that the client port, and do the TLS settings match?" in failure.error.message
        assert hello.startswith(b"HTTP") == ("it speaks HTTP/1" in failure.error.message)


async def test_calls_that_waited_in_vain_are_not_kept() -> None:
    """Calls that time out while a node admits no stream are freed, so only waiting calls use memory."""
    async with both(limits=Http2Limits(streams_max=0)) as pair:
        for _ in range(5):
            failure = await pair.ask(seconds=0.02)
            assert (NO_EFFECT, True) == (outcome(failure), failure.timed_out)
        assert pair.transport._channels is not None
        assert 1 == len(pair.transport._channels._channels[pair.node.endpoint]._waiting)


@each_transport
async def test_a_call_to_a_server_that_stays_silent_is_never_sent(kind: Any) -> None:
    """A call is not sent to a server that stays silent, also if its deadline comes before the connect timeout."""
    async with both(hello=b"", kind=kind) as pair:
        failure = await pair.ask(seconds=0.05)
        assert (NO_EFFECT, True) == (outcome(failure), failure.timed_out)


async def test_a_call_that_was_not_written_when_its_connection_broke_had_no_effect() -> None:
    """When a connection breaks, a call that was still buffered had no effect, and one that was written is indefinite."""
    async with both(silent) as pair, asyncio.TaskGroup() as group:
        written = group.create_task(pair.ask(), name="written")
        await until(lambda: pair.node.heads)
        assert pair.transport._channels is not None
        (connection,) = pair.transport._channels._channels[pair.node.endpoint]._connections
        started = TaskCall(call(pair.node.endpoint), asyncio.get_running_loop().create_future())
        pair.transport._channels.start(started)
        connection.abort()
        assert NO_EFFECT == outcome(await started.future)
        assert WHO_KNOWS == outcome(await written)
        assert 1 == len(pair.node.heads)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["the client is closed", "the node breaks HTTP/2", "the node resets the stream"])
async def test_a_call_that_leaves_after_its_end_may_have_had_an_effect(how: str) -> None:
    """A call that is settled while it is buffered is still written, so its outcome is unknown."""
    async with both(silent) as pair:
        await pair.ask(seconds=0.5)
        assert pair.transport._channels is not None
        (connection,) = pair.transport._channels._channels[pair.node.endpoint]._connections
        seen = len(pair.node.heads)
        started = TaskCall(call(pair.node.endpoint), asyncio.get_running_loop().create_future())
        pair.transport._channels.start(started)
        assert started.stream is not None
        match how:
            case "the client is closed":
                connection.close()
            case "the node breaks HTTP/2":
                connection.data_received(frames.frame(frames.DATA, 0, 0, b"x"))
            case _:
                code = INTERNAL_ERROR.to_bytes(4, "big")
                connection.data_received(frames.frame(frames.RST_STREAM, 0, started.stream.id, code))
        assert WHO_KNOWS == outcome(await started.future)
        await until(lambda: len(pair.node.heads) == seen + 1)


@each_transport
async def test_a_call_whose_connection_breaks_may_have_had_an_effect(kind: Any) -> None:
    """A call is indefinite if the node read it and then closed the connection."""
    async with both(when_complete(lambda peer, stream: peer.hang_up()), kind=kind) as pair:
        failure = await pair.ask()
        assert (WHO_KNOWS, OutcomeUnknown, True) == (outcome(failure), type(failure.error), failure.unreachable)


@pytest.mark.slow
async def test_a_call_given_up_before_it_is_written_may_have_an_effect() -> None:
    """A call that is abandoned while buffered is indefinite, because its frames leave ahead of the reset."""
    async with both(silent) as pair:
        await pair.ask(seconds=0.5)
        assert pair.transport._channels is not None
        started = TaskCall(call(pair.node.endpoint), asyncio.get_running_loop().create_future())
        pair.transport._channels.start(started)
        deadlines._expire(started)
        assert WHO_KNOWS == outcome(await started.future)


@pytest.mark.parametrize(
    ("code", "expected"), [(REFUSED_STREAM, NO_EFFECT), (CANCEL, WHO_KNOWS), (INTERNAL_ERROR, WHO_KNOWS)]
)
@each_transport
async def test_a_reset_is_no_effect_only_if_the_node_says_so(code: int, expected: tuple[bool, bool], kind: Any) -> None:
    """Only a reset with REFUSED_STREAM means that the call had no effect (RFC 9113 §8.7)."""
    async with both(when_complete(lambda peer, stream: peer.http2.reset(stream, code)), kind=kind) as pair:
        assert expected == outcome(await pair.ask())


@each_transport
async def test_a_refusal_after_half_a_response_is_not_believed(kind: Any) -> None:
    """REFUSED_STREAM after a part of the response is contradictory, so the outcome stays unknown."""

    def contradict(peer: Peer, stream: Http2Stream) -> None:
        peer.http2.sender.send_headers(stream, RESPONSE_HEAD)
        peer.http2.reset(stream, REFUSED_STREAM)

    async with both(when_complete(contradict), kind=kind) as pair:
        assert WHO_KNOWS == outcome(await pair.ask())


@each_transport
async def test_goaway_refuses_later_streams_and_lets_the_others_finish(kind: Any) -> None:
    """The calls above the last id had no effect; the next call goes over a new connection."""

    def on_complete(peer: Peer, stream: Http2Stream) -> None:
        if stream.id == 1:
            peer.answer(stream)
        elif stream.id == 7:
            peer.raw(frames.goaway(3, 0))
            peer.answer(peer.http2.streams[3])

    async with both(when_complete(on_complete), kind=kind) as pair:
        await pair.connect()
        response, *refused = await pair.ask_many(3)
        assert (OK_BODY, [NO_EFFECT, NO_EFFECT]) == (response, [outcome(failure) for failure in refused])
        assert OK_BODY == await pair.ask()
        assert 2 == len(pair.node.peers)


@each_transport
async def test_a_connection_that_got_goaway_is_closed_with_its_last_call(kind: Any) -> None:
    """After a GOAWAY the client closes the connection when its last call ends, if the server does not."""
    held: list[tuple[Peer, Http2Stream]] = []

    def on_complete(peer: Peer, stream: Http2Stream) -> None:
        peer.http2.send_final_goaway()
        held.append((peer, stream))

    async with both(when_complete(on_complete), kind=kind) as pair, asyncio.TaskGroup() as group:
        asking = group.create_task(pair.ask(), name="call")
        await until(lambda: held)
        ((peer, stream),) = held
        peer.answer(stream)
        peer.flush()
        assert OK_BODY == await asking
        assert peer.transport is not None
        await until(peer.transport.is_closing)


async def test_a_connection_whose_stream_ids_are_used_up_makes_way_for_another() -> None:
    """When the stream ids reach 2**31-1, later calls use a new connection, as often as needed."""
    async with both() as pair:
        for number in range(CONNECTIONS_MAX + 2):
            assert OK_BODY == await pair.ask()
            assert number + 1 == len(pair.node.peers)
            assert pair.transport._channels is not None
            (connection,) = pair.transport._channels._channels[pair.node.endpoint]._connections
            connection.http2._last_stream_id = STREAM_ID_MAX - 2
            assert OK_BODY == await pair.ask()
            assert connection not in connection.channel._connections
            await until(connection.disconnected.done)


@each_transport
async def test_a_call_to_a_server_that_sends_goaway_at_once_is_never_sent(kind: Any) -> None:
    """Calls do not wait for a connection that will never take them."""
    hello = frames.settings({}) + frames.goaway(0, 0)
    async with both(hello=hello, kind=kind) as pair:
        assert NO_EFFECT == outcome(await pair.ask())


async def test_closing_twice_at_once_is_fine() -> None:
    """Two tasks may close the transport at the same time."""
    async with both() as pair, asyncio.TaskGroup() as group:
        await pair.ask()
        for number in range(2):
            group.create_task(pair.transport.close(), name=f"close-{number}")


@each_transport
async def test_a_node_that_breaks_the_protocol_loses_its_calls(kind: Any) -> None:
    """Calls on a connection whose node violates the protocol fail with an unknown outcome."""
    async with both(when_complete(lambda peer, stream: peer.raw(frames.window_update(0, 0))), kind=kind) as pair:
        failure = await pair.ask()
        assert WHO_KNOWS == outcome(failure)
        assert "violated HTTP/2" in failure.error.message


@pytest.mark.slow
@each_transport
async def test_a_silent_connection_is_detected_by_pings(monkeypatch: pytest.MonkeyPatch, kind: Any) -> None:
    """A connection that acknowledges no ping is closed, even if its call has no deadline in sight."""
    monkeypatch.setattr(connection_state, "PING_TIMEOUT_SECONDS", 0.02)
    monkeypatch.setattr(exchange, "UNREPEATABLE_GRACE_SECONDS", 0.02)

    def stop_reading(peer: Peer, stream: Http2Stream) -> None:
        assert peer.transport is not None
        peer.transport.pause_reading()

    async with both(when_complete(stop_reading), kind=kind) as pair:
        failure = await pair.ask()
        assert WHO_KNOWS == outcome(failure)
        assert "does not respond to PING" in failure.error.message


@pytest.mark.slow
@each_transport
async def test_a_quiet_connection_that_acknowledges_pings_is_kept(kind: Any) -> None:
    """A connection that acknowledges pings stays open, however long its calls take."""
    held: list[tuple[Peer, Http2Stream]] = []

    def on_complete(peer: Peer, stream: Http2Stream) -> None:
        pong = peer.http2._handlers[frames.PING]

        def on_ping(flags: int, stream_id: int, payload: bytes) -> None:
            pong(flags, stream_id, payload)
            held.append((peer, stream))

        handlers = list(peer.http2._handlers)
        handlers[frames.PING] = on_ping
        peer.http2._handlers = tuple(handlers)

    async with both(when_complete(on_complete), kind=kind) as pair, asyncio.TaskGroup() as group:
        asking = group.create_task(pair.ask(), name="call")
        await until(lambda: held)
        ((peer, stream),) = held
        peer.answer(stream)
        peer.flush()
        assert OK_BODY == await asking
        assert 1 == len(pair.node.peers)


@each_transport
async def test_closing_tells_what_was_sent_from_what_was_not(kind: Any) -> None:
    """At a close, a call that was sent is indefinite, while waiting and later calls had no effect."""
    async with both(silent, kind=kind) as pair, wire_node(hello=b"") as mute, asyncio.TaskGroup() as group:
        sent = group.create_task(pair.ask(), name="sent")
        waiting = group.create_task(pair.transport.call(call(mute.endpoint)), name="waiting")
        await until(lambda: bool(pair.node.heads and mute.peers))
        await pair.transport.close()
        assert WHO_KNOWS == outcome(await sent)
        assert (True, False) == outcome(await waiting)
        assert (True, False) == outcome(await pair.ask())


# --- A node's responses --------------------------------------------------------------------------------------------------


def replies(head: Fields, body: bytes = b"", trailers: Fields | None = None, *, cut: bool = False) -> On:
    """Responds with any status, in one piece or in three."""

    def on_complete(peer: Peer, stream: Http2Stream) -> None:
        sender = peer.http2.sender
        sender.send_headers(stream, head, end=not body and trailers is None)
        if cut:
            peer.flush()
        if body:
            sender.send_data(stream, [body])
        if body or trailers is not None:
            sender.end(stream, trailers or ())

    return when_complete(on_complete)


HEAD = ((b":status", b"200"), (b"content-type", b"application/grpc"))


@pytest.mark.slow
@pytest.mark.parametrize("cut", [False, True])
@pytest.mark.parametrize(
    ("reply", "expected", "says"),
    [
        ((HEAD + trailers_of(ErrorStatus(7, "no")),), PermissionDenied, "no"),
        ((HEAD, b"", trailers_of(ErrorStatus(7, "öhm %"))), PermissionDenied, "öhm %"),
        ((HEAD, b"", trailers_of(ErrorStatus(8, "too large"))), BatchTooLarge, "too large"),
        (
            (HEAD, b"", trailers_of(ErrorStatus(14, "failed to connect to all addresses"))),
            OutcomeUnknown,
            "UNAVAILABLE",
        ),
        ((HEAD, frame_message(b"x"), trailers_of(ErrorStatus(13, "x"))), OutcomeUnknown, "INTERNAL"),
        ((HEAD, frame_message(b"x"), ((b"grpc-status", b"99"),)), OutcomeUnknown, "status is"),
        ((HEAD, frame_message(b"x"), ((b"x", b"y"),)), OutcomeUnknown, "without a gRPC status"),
        ((HEAD, frame_message(b"x"), ()), OutcomeUnknown, "without"),
        ((HEAD, b"", OK_TRAILERS), OutcomeUnknown, "exactly one message"),
        ((HEAD, frame_message(b"x") * 2, OK_TRAILERS), OutcomeUnknown, "exactly one message"),
        ((HEAD, frame_message(b"x")[:-1], OK_TRAILERS), OutcomeUnknown, "exactly one message"),
        ((HEAD, b"\1\0\0\0\1x", OK_TRAILERS), OutcomeUnknown, "compressed"),
        ((HEAD, b"\0\xff\xff\xff\xff", OK_TRAILERS), OutcomeUnknown, "4294967295 bytes"),
        ((((b":status", b"503"), (b"content-type", b"text/html")), b"busy", ()), OutcomeUnknown, "HTTP status 503"),
        ((((b":status", b"403"),),), PermissionDenied, "HTTP status 403"),
        ((((b":status", b"200"), (b"content-type", b"text/html")), b"hello", ()), OutcomeUnknown, "text/html"),
        ((((b":status", b"200"),), frame_message(b"x"), OK_TRAILERS), OutcomeUnknown, "not gRPC"),
        (((*HEAD, (b"grpc-encoding", b"br")), frame_message(b"x"), OK_TRAILERS), OutcomeUnknown, "br"),
    ],
)
async def test_every_response_has_a_meaning(
    reply: tuple[Any, ...], expected: type[Exception], says: str, cut: bool
) -> None:
    """Every status, proxy page or malformed response maps to an outcome, which is definite only if it denies admission."""
    async with both(replies(*reply, cut=cut)) as pair:
        failure = await pair.ask()
        assert isinstance(failure, CallFailure)
        assert (expected, expected is not OutcomeUnknown) == (type(failure.error), failure.definite)
        assert says in failure.error.message


async def test_a_cached_trailers_only_block_is_still_read_as_headers() -> None:
    """A header block that is cached by its bytes is still read as headers when it is the whole response."""
    async with both(replies(HEAD + OK_TRAILERS)) as pair:
        for _ in range(4):
            failure = await pair.ask()
            assert WHO_KNOWS == outcome(failure)
            assert "exactly one message" in failure.error.message
        assert 1 == len(pair.node.peers)


@each_transport
async def test_good_trailers_do_not_excuse_bad_headers(kind: Any) -> None:
    """Bad headers fail a call even if its trailers have ended a good response before."""
    heads = [HEAD, HEAD, HEAD, ((b":status", b"500"),)]

    def on_complete(peer: Peer, event: HeadersReceived | DataReceived) -> None:
        replies(heads.pop(0), frame_message(OK_BODY), OK_TRAILERS)(peer, event)

    async with both(on_complete, kind=kind) as pair:
        for _ in range(3):
            assert OK_BODY == await pair.ask()
        failure = await pair.ask()
        assert WHO_KNOWS == outcome(failure)
        assert "HTTP status 500" in failure.error.message


@each_transport
async def test_responses_may_be_compressed(kind: Any) -> None:
    """Compressed responses are read, because some proxies compress without being asked."""
    packed = gzip.compress(b"answer" * 100)
    body = b"\1" + len(packed).to_bytes(4, "big") + packed
    async with both(replies((*HEAD, (b"grpc-encoding", b"gzip")), body, OK_TRAILERS), kind=kind) as pair:
        assert b"answer" * 100 == await pair.ask()


# --- Streams ----------------------------------------------------------------------------------------------------------------


class Held(NamedTuple):
    """A stream whose request waits for a window that the node does not open."""

    stream: AsyncMessageStream[kv_pb2.PipelineRequest, kv_pb2.PipelineResponse]
    peer: Peer
    theirs: Http2Stream
    """The stream at the node."""


@asynccontextmanager
async def held() -> AsyncIterator[Held]:
    """Such a stream."""
    opened: list[Http2Stream] = []

    def on_event(peer: Peer, event: HeadersReceived | DataReceived) -> None:
        if isinstance(event, HeadersReceived):
            opened.append(event.stream)

    async with both(on_event) as pair:
        stream = await pair.transport.open_stream(pair.node.endpoint, PIPELINE, "")
        request = kv_pb2.PipelineRequest()
        request.operations.add().put.value = bytes(100_000)
        stream.write(request)
        await until(lambda: bool(opened) and opened[0].receive_window <= 0)
        (peer,) = pair.node.peers
        yield Held(stream, peer, opened[0])


async def test_a_stream_waits_for_a_node_that_does_not_read() -> None:
    """The rest of a message leaves only when the node opens its window."""
    async with held() as found:
        stream, peer = found.stream, found.peer
        assert 0 == found.theirs.receive_window
        peer.http2.open_window(found.theirs, 1 << 20)
        peer.flush()
        opened = found.theirs.receive_window
        await until(lambda: found.theirs.receive_window < opened)
        peer.http2.sender.send_headers(found.theirs, HEAD + OK_TRAILERS, end=True)
        peer.flush()
        assert (None, None) == (await stream.read(), stream.failure)


async def test_a_malformed_response_ends_the_stream() -> None:
    """The outcome of its request is then unknown."""
    async with held() as found:
        found.peer.http2.sender.send_headers(found.theirs, HEAD)
        found.peer.http2.sender.send_data(found.theirs, [frame_message(b"\xff")])
        found.peer.flush()
        assert await found.stream.read() is None
        assert WHO_KNOWS == outcome(found.stream.failure)


async def test_a_reader_that_does_not_read_holds_the_node_up() -> None:
    """Unread responses are bounded, and the node's window stays closed until the program reads them."""
    message = kv_pb2.PipelineResponse(request_id=1)
    message.results.add().get.entry.value = bytes(100_000)
    count = 150
    opened: list[Http2Stream] = []

    def on_event(peer: Peer, event: HeadersReceived | DataReceived) -> None:
        if isinstance(event, HeadersReceived):
            opened.append(event.stream)
            peer.http2.sender.send_headers(event.stream, HEAD)
            peer.http2.sender.send_data(event.stream, [frame_message(message.SerializeToString())] * count)
            peer.http2.sender.end(event.stream, OK_TRAILERS)

    async with both(on_event) as pair:
        stream = await pair.transport.open_stream(pair.node.endpoint, PIPELINE, "")
        await until(lambda: bool(opened) and opened[0].send_window <= 0)
        assert pair.node.peers[0].http2.sender.unsent > 5_000_000
        responses = 0
        while await stream.read() is not None:
            responses += 1
        assert (count, None) == (responses, stream.failure)


# --- The end of a program -------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_program_ends_without_closing_anything() -> None:
    """A program that closes neither client exits without hanging, without output on stderr and without importing grpcio."""
    program = """
import asyncio, sys, raftcache
from raftcache.errors import RaftCacheError
def attempt(do):
    try:
        do()
    except RaftCacheError as error:
        print(error.reason)
rc = raftcache.Client(sys.argv[1], timeout=0.2)
attempt(rc.ping)
async_rc = raftcache.AsyncClient(sys.argv[1], timeout=0.2)
attempt(lambda: asyncio.run(async_rc.ping()))
print("grpc" in sys.modules)
"""
    async with wire_node(silent) as node:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-X",
            "dev",
            "-c",
            program,
            node.endpoint,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=TOP,
        )
        said, complained = await asyncio.wait_for(process.communicate(), TIMEOUT_SECONDS)
    assert ("DEADLINE_EXCEEDED\nDEADLINE_EXCEEDED\nFalse\n", "", 0) == (
        said.decode(),
        complained.decode(),
        process.returncode,
    )


async def test_an_async_client_that_nobody_closes_is_closed_by_its_loop() -> None:
    """The node sees the connection close when `asyncio.run` returns."""
    async with wire_node() as node:

        def program() -> None:
            async def use() -> None:
                rc = raftcache.AsyncClient(node.endpoint, timeout=0.2)
                with contextlib.suppress(raftcache.RaftCacheError):
                    await rc.ping()
                kept.append(rc)

            kept: list[raftcache.AsyncClient] = []
            asyncio.run(use())

        await asyncio.to_thread(program)
        (peer,) = node.peers
        assert peer.transport is not None
        await until(peer.transport.is_closing)
