"""RPCs between two endpoints, over a network that the test steps by hand."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Struct, msgpack

from raftcache.clock import NS_PER_MS
from raftcache.errors import InvalidRequest, OutcomeUnknown, Overloaded, PreconditionFailed, RaftCacheError, Unavailable
from raftcache.model.ids import NodeId
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.rpc.endpoint import OnResponse, RpcEndpoint, ignore_response
from tests.framework.fakes.clock import ManualClock
from tests.framework.nodes.cluster import Recorder

CLIENT, SERVER, OTHER = NodeId(1), NodeId(2), NodeId(3)


class Division(Struct):
    """The request of `DIVIDE`."""

    dividend: int
    divisor: int


DIVIDE = Rpc(250, Division, int | None, timeout_ms=700, request_bytes_max=100_000)
ECHO = Rpc(251, bytes, bytes, timeout_ms=700, request_bytes_max=None)
SUM = Rpc(252, list[int], int, timeout_ms=700)
RANGE = Rpc(253, int, list[int], timeout_ms=700, request_bytes_max=9)


@dataclass
class SentRequest:
    """An encoded request that has not been delivered."""

    target: object
    rpc_number: int
    payload: bytes
    on_reply: OnResponse[bytes]
    deadline_ns: int


class Pair:
    """A calling and a serving endpoint, and the network between them."""

    def __init__(self) -> None:
        self.clock, self.events = ManualClock(), Recorder()
        self.client = RpcEndpoint(CLIENT, self, self.clock, self.events)
        self.server = RpcEndpoint(SERVER, self, self.clock, self.events)
        self.sent: list[SentRequest] = []
        self.outcomes: list[object] = []

    def request(self, target: object, number: int, payload: bytes, on_reply: OnResponse[bytes], deadline: int) -> None:
        self.sent.append(SentRequest(target, number, payload, on_reply, deadline))

    request_address = request

    def deliver(self) -> None:
        sent = self.sent.pop(0)
        self.server.on_request(CLIENT, sent.rpc_number, sent.payload, sent.on_reply)

    def divide(self, dividend: int, divisor: int) -> object:
        """Calls `DIVIDE`, and returns its one outcome."""
        self.client.call(SERVER, DIVIDE, Division(dividend, divisor), self.outcomes.append)
        self.deliver()
        (outcome,), self.outcomes = self.outcomes, []
        return outcome


def divide(request: Division) -> int | None:
    return request.dividend // request.divisor if request.divisor else None


def serve_both_ways(pair: Pair, handler: Callable[[Division], int | None], *, deferred: bool) -> None:
    if deferred:
        pair.server.serve_deferred(DIVIDE, lambda _, request, respond: respond(handler(request)))
    else:
        pair.server.serve(DIVIDE, handler)


both_ways = pytest.mark.parametrize("deferred", [False, True])


@both_ways
def test_request_and_response_arrive_with_their_types(deferred: bool) -> None:
    """The handler gets a `Division`, and the caller each member of the response's union."""
    pair = Pair()
    serve_both_ways(pair, divide, deferred=deferred)
    assert [3, None] == [pair.divide(7, 2), pair.divide(7, 0)]
    assert [] == pair.events.names()


def test_bytes_pass_without_a_copy() -> None:
    """Requests and responses of type `bytes` pass through the RPC layer without a copy."""
    pair, bulk = Pair(), bytes(2 << 20)
    pair.server.serve(ECHO, lambda payload: payload)
    pair.client.call(SERVER, ECHO, bulk, pair.outcomes.append)
    pair.deliver()
    assert pair.outcomes[0] is bulk


def test_declared_timeout_applies_unless_the_caller_gives_a_deadline() -> None:
    """A call by node id or by address uses the RPC's declared timeout, unless the caller gives a deadline."""
    pair = Pair()
    pair.client.call(SERVER, SUM, [], ignore_response)
    pair.client.call(SERVER, SUM, [], ignore_response, 0)
    pair.client.call_address(("host", 1), SUM, [], ignore_response)
    declared_ns = pair.clock.monotonic_ns() + 700 * NS_PER_MS
    expected = [(SERVER, declared_ns), (SERVER, 0), (("host", 1), declared_ns)]
    assert expected == [(sent.target, sent.deadline_ns) for sent in pair.sent]


def test_call_to_the_own_node_skips_the_network() -> None:
    """A call to the node itself runs the handler without using the network."""
    pair = Pair()
    pair.client.serve(SUM, sum)
    pair.client.call(CLIENT, SUM, [1, 2], pair.outcomes.append)
    assert ([3], []) == (pair.outcomes, pair.sent)


def test_call_all_reports_once_when_every_node_has_an_outcome() -> None:
    """An unreachable node contributes its error, and a node that is named twice is called once."""
    pair, down = Pair(), Unavailable("it is down")
    pair.client.serve(SUM, len)
    pair.server.serve(SUM, sum)
    pair.client.call_all([OTHER, SERVER, CLIENT, SERVER], SUM, [4, 5], pair.outcomes.append)
    pair.deliver()
    assert [] == pair.outcomes
    pair.sent.pop().on_reply(down)
    assert ([{CLIENT: 2, SERVER: 9, OTHER: down}], []) == (pair.outcomes, pair.sent)


def test_call_all_without_nodes_reports_at_once() -> None:
    """`call_all` with no nodes reports an empty result at once."""
    pair = Pair()
    pair.client.call_all([], SUM, [], pair.outcomes.append)
    assert [{}] == pair.outcomes


def test_deferred_handler_responds_later_and_only_once() -> None:
    """A deferred handler can respond later, and its second response is ignored."""
    pair, waiting = Pair(), list[tuple[NodeId, OnResponse[int]]]()
    pair.server.serve_deferred(SUM, lambda from_node, _, respond: waiting.append((from_node, respond)))
    pair.client.call(SERVER, SUM, [], pair.outcomes.append)
    pair.deliver()
    [(from_node, respond)] = waiting
    assert (CLIENT, []) == (from_node, pair.outcomes)
    respond(1)
    respond(2)
    assert [1] == pair.outcomes


@both_ways
def test_error_of_a_handler_goes_to_the_caller(deferred: bool) -> None:
    """A handler's `RaftCacheError` reaches the caller, and causes no event."""
    pair, refusal = Pair(), PreconditionFailed("not now")

    def refuse(request: Division) -> int:
        raise refusal

    serve_both_ways(pair, refuse, deferred=deferred)
    assert (refusal, []) == (pair.divide(1, 1), pair.events.names())


@both_ways
def test_handler_that_fails_on_a_request_leaves_the_outcome_unknown(deferred: bool) -> None:
    """An unexpected exception in a handler gives the caller `OutcomeUnknown`, and causes an event."""
    pair = Pair()
    serve_both_ways(pair, lambda request: [1][request.divisor], deferred=deferred)
    assert isinstance(pair.divide(1, 5), OutcomeUnknown)
    assert ["bad_request_from_node"] == pair.events.names()


def test_error_after_a_deferred_response_is_reported() -> None:
    """The caller keeps its response, so only the event shows that the handler failed."""
    pair = Pair()

    def respond_and_raise(from_node: NodeId, request: Division, respond: OnResponse[int | None]) -> None:
        respond(divide(request))
        raise PreconditionFailed("too late")

    pair.server.serve_deferred(DIVIDE, respond_and_raise)
    assert (3, ["bad_request_from_node"]) == (pair.divide(6, 2), pair.events.names())


@both_ways
def test_response_that_cannot_be_encoded_leaves_the_outcome_unknown(deferred: bool) -> None:
    """The caller gets an error at once, and does not wait for its timeout."""
    pair = Pair()
    serve_both_ways(pair, lambda _: 2**64, deferred=deferred)
    assert isinstance(pair.divide(1, 1), OutcomeUnknown)


def test_limit_of_the_request_does_not_apply_to_the_response() -> None:
    """A small request may ask for the whole cluster metadata."""
    large = list(range(100))
    assert large == RANGE.response.decode(RANGE.response.encode(large))


def test_rpc_without_a_handler_is_refused_definitely() -> None:
    """An RPC without a handler fails definitely with `Unavailable`."""
    assert isinstance(Pair().divide(1, 1), Unavailable)


@both_ways
@pytest.mark.parametrize(
    "payload",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"\xc1", id="no MessagePack"),
        pytest.param(msgpack.encode({"dividend": 1}), id="missing field"),
        pytest.param(msgpack.encode({"dividend": 1, "divisor": "1"}), id="wrong type"),
        pytest.param(msgpack.encode(Division(1, 1)) + b"\0", id="trailing byte"),
        pytest.param(b"\x81\xa1x" + b"\x91" * 90_000, id="endless nesting"),
        pytest.param(msgpack.encode({"dividend": 1, "divisor": 1, "x": bytes(100_000)}), id="too large"),
    ],
)
def test_bad_request_is_refused_before_the_handler(payload: bytes, deferred: bool) -> None:
    """An undecodable request fails with `InvalidRequest` and causes an event, and the handler does not run."""
    pair = Pair()
    serve_both_ways(pair, lambda _: pytest.fail("the handler ran"), deferred=deferred)
    pair.server.on_request(CLIENT, DIVIDE.number, payload, pair.outcomes.append)
    assert [InvalidRequest] == [type(outcome) for outcome in pair.outcomes]
    assert ["bad_request_from_node"] == pair.events.names()


def test_list_that_announces_billions_of_items_is_refused() -> None:
    """A five-byte request that announces a list of four billion items is refused."""
    pair = Pair()
    pair.server.serve(SUM, sum)
    pair.server.on_request(CLIENT, SUM.number, b"\xdd\xff\xff\xff\xff", pair.outcomes.append)
    assert [InvalidRequest] == [type(outcome) for outcome in pair.outcomes]


@given(st.binary(max_size=40))
def test_any_bytes_get_exactly_one_outcome(payload: bytes) -> None:
    """Arbitrary bytes, as a request or as a response, give exactly one outcome and raise nothing."""
    pair = Pair()
    pair.server.serve(DIVIDE, divide)
    pair.server.on_request(CLIENT, DIVIDE.number, payload, pair.outcomes.append)
    pair.client.call(SERVER, SUM, [], pair.outcomes.append)
    pair.sent.pop().on_reply(payload)
    served, received = pair.outcomes
    assert isinstance(served, bytes | RaftCacheError)
    assert isinstance(received, int | OutcomeUnknown)


def test_unknown_field_of_a_later_release_is_ignored() -> None:
    """A request with a field from a later release decodes without that field."""
    assert Division(6, 3) == DIVIDE.request.decode(msgpack.encode({"dividend": 6, "divisor": 3, "round": True}))


@pytest.mark.parametrize("number", [DIVIDE.number, 0, 256])
def test_number_that_is_taken_or_no_byte_is_refused(number: int) -> None:
    """Declaring an RPC with a number that is taken or does not fit a byte raises `ValueError`."""
    with pytest.raises(ValueError, match=str(number)):
        Rpc(number, int, int, timeout_ms=1)


def test_direct_handler_serves_its_own_node_and_others_alike() -> None:
    """Both get the response, or the error that the handler raises."""

    def echo(from_node: NodeId, request: bytes, respond: OnResponse[bytes]) -> None:
        if not request:
            raise Overloaded("later")
        respond(request)

    pair = Pair()
    pair.server.serve_direct(ECHO, echo)
    for request in (b"x", b""):
        pair.server.call(SERVER, ECHO, request, pair.outcomes.append)
        pair.server.on_request(CLIENT, ECHO.number, request, pair.outcomes.append)
    assert [bytes, bytes, Overloaded, Overloaded] == [type(outcome) for outcome in pair.outcomes]


def test_second_handler_is_refused() -> None:
    """Registering a second handler for an RPC raises `ValueError`."""
    pair = Pair()
    pair.server.serve(SUM, sum)
    with pytest.raises(ValueError, match="already has a handler"):
        pair.server.serve(SUM, len)
