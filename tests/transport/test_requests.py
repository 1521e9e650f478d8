"""Requests between nodes: each ends exactly once, and its error tells whether it may have arrived."""

import asyncio
from dataclasses import replace

import pytest

from raftcache.errors import (
    BatchTooLarge,
    DeadlineExpired,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftCacheError,
    ResponseDropped,
    Unavailable,
)
from raftcache.flow_control.time_budget import TURN_BUDGET_NS, SharedBudget
from raftcache.model.ids import NodeId, ShardId
from raftcache.transport import inbound, requests
from raftcache.transport.frames import FrameType
from raftcache.transport.inbound import SMALL_RESPONSE_BYTES
from raftcache.transport.local_node import Respond
from raftcache.transport.requests import (
    RPC_HEADER_BYTES,
    URGENT_RPCS,
    ResponseStatus,
    decode_error,
    decode_request,
    encode_goodbye,
    encode_response,
)
from tests.framework.fakes.clock import ManualClock
from tests.framework.network.peers import (
    ECHO_RPC,
    FAST,
    ManualPeer,
    append,
    heartbeat,
    listen_manually,
    manual_identity,
    rig,
    soon_ns,
    until_blocked,
)
from tests.framework.settings import with_settings

MIB = 1 << 20
TWO = NodeId(2)


async def test_each_request_gets_its_own_response() -> None:
    """Twenty concurrent requests each get their own response, although the responses come in reverse order."""
    async with rig() as net:
        one, two = await net.pair()
        two.responding = False
        responses: dict[int, bytes | RaftCacheError] = {}
        for number in range(20):

            def on_reply(result: bytes | RaftCacheError, number: int = number) -> None:
                responses[number] = result
                one.changed.set()

            one.network.request(TWO, ECHO_RPC, b"%d" % number, on_reply, soon_ns())
        assert responses == {}, "nobody is called back from inside request"
        await two.until(lambda: len(two.pending) == 20)
        for number in reversed(range(20)):
            two.pending[number](b"re %d" % number)
        await one.until(lambda: len(responses) == 20)
        assert responses == {number: b"re %d" % number for number in range(20)}


@pytest.mark.slow
async def test_urgent_request_and_its_response_overtake_large_ones() -> None:
    """On a slow link, a lease would otherwise end while a large value is sent."""
    async with rig() as net:
        one, two = await net.pair()
        two.responding = False
        sizes: list[int] = []

        def on_reply(result: bytes | RaftCacheError) -> None:
            sizes.append(len(result))
            one.changed.set()

        one.network.request(TWO, ECHO_RPC, bytes(16 * MIB), on_reply, soon_ns())
        one.network.request(TWO, min(URGENT_RPCS), b"lease", on_reply, soon_ns())
        await two.until(lambda: len(two.pending) == 2)
        two.pending[1](bytes(16 * MIB))
        two.pending[0](b"granted")
        await one.until(lambda: len(sizes) == 2)
        assert [len(b"granted"), 16 * MIB] == sizes


async def test_burst_of_requests_is_handled_over_several_turns() -> None:
    """Frames beyond the time budget of one event-loop iteration wait in order, and reading resumes afterwards."""
    async with rig() as net:
        one, two = await net.pair()
        loop, clock, turns = asyncio.get_running_loop(), ManualClock(), []
        for connection in two.network._listener.connections:
            connection._budget = SharedBudget(clock, loop.call_soon)
        handle = two.on_request

        def handle_slowly(from_node: NodeId, kind: int, payload: bytes, respond: Respond) -> None:
            clock.advance_ns(TURN_BUDGET_NS)
            loop.call_soon(lambda: turns.append(len(two.requests)))
            handle(from_node, kind, payload, respond)

        two.on_request = handle_slowly  # type: ignore[method-assign]
        for number in range(20):
            one.network.request(TWO, ECHO_RPC, b"%d" % number, lambda _: None, soon_ns())
        await two.until(lambda: len(two.requests) == 20)
        assert b"answer to last" == await one.ask(2, b"last")
        assert [b"%d" % number for number in range(20)] == [payload for _, _, payload in two.requests[:20]]
        assert turns[0] <= 2


async def test_request_to_an_unreachable_node_is_definite() -> None:
    """A request to an unreachable node fails definitely, so it can be sent elsewhere."""
    async with rig() as net:
        one = await net.node(1)
        net.book[TWO] = ("127.0.0.1", 1)
        with pytest.raises(Unavailable) as refused:
            await one.ask(2, b"x")
        assert refused.value.definite
        with pytest.raises(Unavailable, match="node 2 is not reachable"):
            await one.ask(2, b"x")


async def test_request_that_left_before_a_cut_is_indefinite() -> None:
    """When the connection is cut, a request that was sent has an unknown outcome, and an unsent one fails
    definitely.
    """
    got_request = asyncio.Event()

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2)
        await peer.read_kind(FrameType.REQUEST)
        got_request.set()
        await asyncio.Event().wait()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1)
        net.book[TWO] = address
        results: list[bytes | RaftCacheError] = []
        one.network.request(TWO, ECHO_RPC, b"left", results.append, soon_ns())
        async with asyncio.timeout(60):
            await got_request.wait()
        # Fill the socket, so that the next request cannot leave.
        for index in range(1, 9):
            one.network.send(TWO, ShardId(1), append(index, 4 * MIB))
        one.network.flush()
        await until_blocked(one)
        one.network.request(TWO, ECHO_RPC, b"waits", results.append, soon_ns())
        one.network.flush()
        one.network._links[TWO].close("the test has ended the link")
        one.network._links[TWO].abort("the test has ended the link")
        await one.until(lambda: len(results) == 2)
        by_definite = {result.definite: type(result) for result in results if isinstance(result, RaftCacheError)}
        assert by_definite == {False: OutcomeUnknown, True: Unavailable}


async def test_request_without_response_ends_at_its_deadline() -> None:
    """A sent request without a response raises `OutcomeUnknown` at its deadline, and a late response is dropped."""
    async with rig() as net:
        one, two = await net.pair()
        two.responding = False
        with pytest.raises(OutcomeUnknown, match="within the deadline"):
            await one.ask(2, b"x", seconds=0.05)
        await two.until(lambda: len(two.pending) == 1)
        two.pending[0](b"late")
        two.responding = True
        assert await one.ask(2, b"y") == b"answer to y"


@pytest.mark.slow
async def test_request_that_could_not_leave_before_its_deadline_is_definite() -> None:
    """A request that is still queued at its deadline fails definitely with `DeadlineExpired`."""

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2)
        await asyncio.Event().wait()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1)
        net.book[TWO] = address
        one.network.send(TWO, ShardId(1), heartbeat())
        one.network.flush()
        await one.until(lambda: one.network.connected(TWO))
        for index in range(1, 9):
            one.network.send(TWO, ShardId(1), append(index, 4 * MIB))
        one.network.flush()
        await until_blocked(one)
        with pytest.raises(DeadlineExpired):
            await one.ask(2, b"x", seconds=0.05)


async def test_too_many_requests_in_flight_are_refused() -> None:
    """A request beyond `requests_in_flight_max` is refused at once with `Overloaded`."""
    async with rig() as net:
        one, two = await net.pair(replace(FAST, requests_in_flight_max=2))
        two.responding = False
        results: list[bytes | RaftCacheError] = []
        for _ in range(2):
            one.network.request(TWO, ECHO_RPC, b"x", results.append, soon_ns())
        with pytest.raises(Overloaded, match="2 requests to node 2 are in flight"):
            await one.ask(2, b"y")
        assert results == []


async def test_acceptor_bounds_what_it_takes() -> None:
    """The acceptor responds OVERLOADED to requests beyond its own limit in flight."""
    async with rig() as net:
        one = await net.node(1, replace(FAST, requests_in_flight_max=2))
        one.responding = False
        peer = await net.dial(one, manual_identity(2))
        await peer.read_kind(FrameType.HELLO_REPLY)
        for number in (1, 2, 3):
            peer.write(FrameType.REQUEST, bytes([number, 0, 0, 0, 0, 0, 0, 0, ECHO_RPC]))
        response = await peer.read_kind(FrameType.RESPONSE)
        assert (response[0], response[8]) == (3, ResponseStatus.OVERLOADED)


async def test_request_larger_than_a_frame_is_refused() -> None:
    """A request larger than a frame raises `BatchTooLarge`, which names the limit."""
    async with rig() as net:
        one, _ = await net.pair(with_settings(FAST, frame_bytes_max=MIB))
        with pytest.raises(BatchTooLarge, match="larger than a frame of 1048576 bytes"):
            await one.ask(2, bytes(MIB))


async def test_lesser_frame_size_of_the_two_counts() -> None:
    """After the handshake, the smaller frame size limit of the two peers applies."""

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2, frame_bytes_max=200_000)
        await peer.read_to_the_end()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1)
        net.book[TWO] = address
        with pytest.raises(BatchTooLarge, match="larger than a frame of 200000 bytes"):
            await one.ask(2, bytes(300_000))
        one.network.send(TWO, ShardId(1), append(1, 300_000))
        one.network.flush()
        assert one.heard("dropped", 2) == 1
        await one.until(lambda: ("peer_message_too_large", {"peer": TWO, "frame_bytes_max": 200_000}) in one.reports)


@pytest.mark.slow
@pytest.mark.parametrize("more", [-RPC_HEADER_BYTES, 0, 1, 4 * MIB])
async def test_response_larger_than_a_frame_comes_in_parts(more: int) -> None:
    """Responses larger than a frame arrive in parts, interleaved with other responses."""
    responses = [bytes([1]) * (MIB + more), b"small", bytes([3]) * (MIB + more)]
    async with rig() as net:
        one, two = await net.pair(with_settings(FAST, frame_bytes_max=MIB))
        two.responding = False
        asked = [asyncio.ensure_future(one.ask(2, b"x")) for _ in responses]
        await two.until(lambda: len(two.pending) == len(responses))
        for respond, response in zip(two.pending, responses, strict=True):
            respond(response)
        assert responses == await asyncio.gather(*asked)


@pytest.mark.interpreted
async def test_response_larger_than_any_is_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    """A response above `RESPONSE_BYTES_MAX` is dropped, and the caller gets `OutcomeUnknown`."""
    monkeypatch.setattr(inbound, "RESPONSE_BYTES_MAX", 2 * MIB)
    async with rig() as net:
        one, two = await net.pair(with_settings(FAST, frame_bytes_max=MIB))
        two.responding = False
        asked = asyncio.ensure_future(one.ask(2, b"x"))
        await two.until(lambda: len(two.pending) == 1)
        two.pending[0](bytes(2 * MIB + 1))
        with pytest.raises(OutcomeUnknown, match="served the request") as caught:
            await asked
        assert isinstance(caught.value, ResponseDropped)


async def test_responses_beyond_what_may_wait_are_dropped_and_the_link_goes_on() -> None:
    """Large responses beyond the queue's limit are dropped, while small ones pass and the link stays up."""
    responses = [bytes(MIB + MIB // 2)] * 5 + [bytes(SMALL_RESPONSE_BYTES)] * 2
    async with rig() as net:
        one, two = await net.pair(with_settings(FAST, frame_bytes_max=MIB, rpc_bytes_max=MIB))
        two.responding = False
        asked = [asyncio.ensure_future(one.ask(2, b"x")) for _ in responses]
        await two.until(lambda: len(two.pending) == len(responses))
        for respond, response in zip(two.pending, responses, strict=True):
            respond(response)
        assert not any(connection.reading_paused for connection in two.network._listener.connections)
        results = await asyncio.gather(*asked, return_exceptions=True)
        assert responses[:2] == results[:2]
        assert [ResponseDropped] * 3 == [type(result) for result in results[2:5]]
        assert responses[5:] == results[5:]
        assert not one.heard("disconnected", 2)


@pytest.mark.interpreted
async def test_peer_whose_response_has_no_end_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer whose response parts exceed `RESPONSE_BYTES_MAX` is disconnected."""
    monkeypatch.setattr(requests, "RESPONSE_BYTES_MAX", 1_000)

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2)
        request_id, _, _ = decode_request(await peer.read_kind(FrameType.REQUEST))
        for _ in range(3):
            call = encode_response(request_id, ResponseStatus.PART, bytes(400))
            peer.write(call.frame_type, b"".join(call.buffers))
        await peer.read_to_the_end()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1)
        net.book[TWO] = address
        with pytest.raises(OutcomeUnknown):
            await one.ask(2, b"x")
        assert one.heard("disconnected", 2) == 1


async def test_peer_that_leaves_tells_what_it_did_not_take() -> None:
    """Requests after the one named in a peer's goodbye fail definitely, and earlier ones still get their responses."""

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2)
        ids = [decode_request(await peer.read_kind(FrameType.REQUEST))[0] for _ in range(3)]
        peer.write(FrameType.GOODBYE, encode_goodbye(ids[1]))
        for request_id in ids[:2]:
            call = encode_response(request_id, ResponseStatus.OK, b"fine")
            peer.write(call.frame_type, b"".join(call.buffers))
        assert [kind for kind in await peer.read_to_the_end() if kind is not FrameType.PING] == []

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1)
        net.book[TWO] = address
        results: list[bytes | RaftCacheError] = []
        for _ in range(3):
            one.network.request(TWO, ECHO_RPC, b"x", results.append, soon_ns())
        await one.until(lambda: one.heard("disconnected", 2) == 1)
        assert [type(result) for result in results] == [Unavailable, bytes, bytes]


async def test_node_that_closes_responds_to_what_it_accepted() -> None:
    """A node that is closing still responds to the requests that it has received."""
    async with rig() as net:
        one, two = await net.pair()
        two.responding = False
        results: list[bytes | RaftCacheError] = []
        one.network.request(TWO, ECHO_RPC, b"x", results.append, soon_ns())
        await two.until(lambda: len(two.pending) == 1)
        closing = asyncio.ensure_future(two.network.aclose(timeout_ms=10_000))
        await asyncio.sleep(0)
        two.pending[0](b"still answered")
        await closing
        await one.until(lambda: one.heard("disconnected", 2) == 1)
        assert results == [b"still answered"]


@pytest.mark.slow
async def test_peer_that_does_not_read_its_responses_is_no_longer_read() -> None:
    """A peer that does not read its responses has no more requests accepted, and is finally disconnected."""
    async with rig() as net:
        settings = replace(FAST, rpc_bytes_max=MIB, idle_timeout_ms=300, requests_in_flight_max=1000)
        one = await net.node(1, settings)
        one.responding = False
        peer = await net.dial(one, manual_identity(2))
        await peer.read_kind(FrameType.HELLO_REPLY)
        for number in range(1, 200):
            peer.write(FrameType.REQUEST, number.to_bytes(8, "little") + bytes([ECHO_RPC]))
        await one.until(lambda: len(one.pending) == 199)
        for respond in one.pending:
            respond(bytes(MIB // 4))
        traffic = one.network._local.traffic_of(TWO)
        # It never reads; what waits is bounded, and then the connection is gone.
        async with asyncio.timeout(60):
            for connection in one.network._listener.connections:
                await connection.closed.wait()
        assert traffic.bytes_sent < 60 * MIB


async def test_error_of_a_handler_arrives_with_its_class_message_and_metadata() -> None:
    """A handler's error reaches the caller with its class, message and metadata, and the link stays up."""
    async with rig() as net:
        one, two = await net.pair()
        two.responding = False
        asking = asyncio.ensure_future(one.ask(2, b"x"))
        await two.until(lambda: bool(two.pending))
        two.pending[0](NotLeader("ask node 3", metadata={"leader_node": "3"}))
        with pytest.raises(NotLeader, match="ask node 3") as raised:
            await asking
        assert {"leader_node": "3"} == raised.value.metadata
        assert one.network.connected(TWO)


@pytest.mark.parametrize("body", [b"", b"\xff" * 20, b"\1" * 20])
def test_error_that_cannot_be_read_leaves_the_outcome_unknown(body: bytes) -> None:
    """An error response that cannot be decoded becomes `OutcomeUnknown`."""
    assert isinstance(decode_error(body), OutcomeUnknown)
