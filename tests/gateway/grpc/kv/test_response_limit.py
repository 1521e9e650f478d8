"""Every response fits a gRPC client with default limits, and a write that took effect is never reported as refused."""

from dataclasses import replace

import pytest
from google.protobuf.message import Message

from raftcache.flow_control.time_budget import SharedBudget
from raftcache.gateway.caller import NO_DEADLINE
from raftcache.gateway.grpc.kv.response_limit import RESPONSE_BYTES_DEFAULT, response_bytes_max
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.gateway.grpc.server.handlers import GrpcCall
from raftcache.v1 import kv_pb2
from tests.framework.gateway.caller import get_item, put_item
from tests.framework.gateway.memory_node import CollectingSink, MemoryNode, NobodyPeer

KEYS = [b"{t}%d" % number for number in range(5)]
VALUE = bytes(1_000_000)
"""Five of them are more than a client receives by default."""
TAKES_MORE = {"raftcache-reply-bytes-max": str(8 << 20)}


class Caller:
    """A client with metadata, and a node that has five large values."""

    def __init__(self, metadata: dict[str, str | bytes]) -> None:
        self.peer = NobodyPeer()
        self.peer.metadata = metadata
        self.sink = CollectingSink()
        self.node = MemoryNode(shards=1)
        self.service = KvService(self.node.gateway())
        self.submit = self.service.attach(self.sink)
        for key in KEYS:
            self.ask("Put", kv_pb2.PutRequest(key=key, value=VALUE))

    def ask(self, method: str, request: Message) -> bytes:
        token = len(self.sink.answers)
        call = GrpcCall(f"/raftcache.v1.KvService/{method}", request.SerializeToString(), NO_DEADLINE, self.peer, token)
        self.submit([call])
        response = self.sink.answers[token]
        assert isinstance(response, bytes), response
        return response


@pytest.mark.parametrize("metadata", [{}, TAKES_MORE])
def test_a_transaction_gets_a_response_whatever_it_returns(metadata: dict[str, str | bytes]) -> None:
    """An applied transaction is reported as applied, and each value that does not fit is marked as omitted."""
    caller = Caller(metadata)
    items = [*map(get_item, KEYS), put_item(b"{t}written", b"1")]
    data = caller.ask("Transaction", kv_pb2.TransactionRequest(then=items))
    response = kv_pb2.TransactionResponse.FromString(data)
    assert (True, 6) == (response.succeeded, len(response.results))
    assert response.results[5].put.succeeded
    left_out = [result.error for result in response.results if result.HasField("error")]
    if metadata:
        assert [] == left_out
    else:
        assert len(data) <= RESPONSE_BYTES_DEFAULT
        assert [("OUTCOME_UNKNOWN", False)] == [(error.reason, error.definite) for error in left_out]
        assert VALUE == response.results[0].get.entry.value


@pytest.mark.parametrize("has_space", [True, False])
def test_large_results_of_a_transaction_are_serialised_in_a_later_turn(has_space: bool) -> None:
    """Large results count as buffered while they wait, and are serialised at once if that buffer is full."""
    caller, later = Caller(dict.fromkeys(TAKES_MORE, str(32 << 20))), []
    gateway = caller.node.gateway(in_flight_bytes_max=(64 if has_space else 4) << 20)
    gateway = replace(gateway, budget=SharedBudget(gateway.clock, later.append))
    request = kv_pb2.TransactionRequest(then=[*map(get_item, KEYS * 2)]).SerializeToString()
    submit = KvService(gateway).attach(caller.sink)
    submit([GrpcCall("/raftcache.v1.KvService/Transaction", request, NO_DEADLINE, caller.peer, 99)])
    assert (has_space, has_space) == (99 not in caller.sink.answers, gateway.in_flight.total > 0)
    while later:
        later.pop(0)()
    response = kv_pb2.TransactionResponse.FromString(caller.sink.answers[99])
    assert ([VALUE] * 10, 0) == ([result.get.entry.value for result in response.results], gateway.in_flight.total)


def test_a_batch_response_fits_the_callers_limit() -> None:
    """The size of a batch response counts keys, headers and revisions as well as values."""
    caller = Caller({})
    swap = kv_pb2.PutRequest(key=KEYS[4], value=b"new", return_previous=True)
    data = caller.ask("Batch", kv_pb2.BatchRequest(operations=[*map(get_item, KEYS[:4]), kv_pb2.Operation(put=swap)]))
    assert len(data) <= RESPONSE_BYTES_DEFAULT
    found = [result.error.reason for result in kv_pb2.BatchResponse.FromString(data).results]
    assert ["", "", "", "", "OUTCOME_UNKNOWN"] == found
    exact = RESPONSE_BYTES_DEFAULT // 4
    for key in KEYS:
        caller.ask("Put", kv_pb2.PutRequest(key=key, value=bytes(exact)))
    data = caller.ask("Batch", kv_pb2.BatchRequest(operations=list(map(get_item, KEYS[:4]))))
    assert exact * 3 < len(data) <= RESPONSE_BYTES_DEFAULT
    found = [result.error.reason for result in kv_pb2.BatchResponse.FromString(data).results]
    assert ["", "", "", "OVERLOADED"] == found


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2_000])
def test_every_page_of_a_scan_fits(size: int) -> None:
    """A page fits the response limit, counting all fields of its entries and not only keys and values."""
    caller = Caller({})
    count = 4_000
    for lo in range(0, count, 500):
        puts = [put_item(b"s%05d" % number, bytes(size)) for number in range(lo, lo + 500)]
        caller.ask("Batch", kv_pb2.BatchRequest(operations=puts))
    token, shown = b"", 0
    while not shown or token:
        data = caller.ask("Scan", kv_pb2.ScanRequest(lo=b"s", hi=b"t", page_token=token))
        assert len(data) <= RESPONSE_BYTES_DEFAULT
        page = kv_pb2.ScanResponse.FromString(data)
        shown, token = shown + len(page.entries), page.next_page_token
    assert count == shown


def test_the_response_limit_is_never_below_the_grpc_default() -> None:
    """A caller's limit that is below gRPC's default, or is not a number, is ignored."""
    for asked in ("", "many", "-1", "5", "9" * 5000):
        peer = NobodyPeer()
        peer.metadata = {"raftcache-reply-bytes-max": asked}
        assert RESPONSE_BYTES_DEFAULT == response_bytes_max(peer)
