"""The metadata `idempotency-key`, from a generated stub through both gRPC servers."""

from collections.abc import AsyncIterator, Awaitable
from typing import Any

import grpc
import hpack
import pytest

from raftcache.admin.v1 import admin_pb2, admin_pb2_grpc
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import DeadlineExpired, NotLeader, OutcomeUnknown, QuotaExceeded, RaftCacheError
from raftcache.net.http2.frames import DATA, END_HEADERS, END_STREAM, HEADERS, frame
from raftcache.statemachine.model.slots import slot_of
from raftcache.v1 import kv_pb2, lease_pb2
from tests.framework.auth import AuthBench, prefix_role
from tests.framework.gateway.caller import Caller, get_item, put_item
from tests.framework.gateway.grpc_server import ServerHarness, serving, until
from tests.framework.gateway.memory_node import MemoryNode, call_of
from tests.framework.network.grpc_errors import details_of

KEY = [("idempotency-key", "0b7e-4c")]
INCREMENT = kv_pb2.IncrementRequest(key=b"n")
APPENDS = kv_pb2.BatchRequest(operations=[{"append": {"key": b"log", "value": each}} for each in (b"a", b"b", b"c")])
WRITES = {
    "Put": kv_pb2.PutRequest(key=b"n", value=b"5", return_previous=True),
    "Delete": kv_pb2.DeleteRequest(key=b"n"),
    "CompareAndSwap": kv_pb2.CompareAndSwapRequest(key=b"n", value=b"7"),
    "Increment": INCREMENT,
    "Append": kv_pb2.AppendRequest(key=b"n", value=b"0"),
    "Touch": kv_pb2.TouchRequest(key=b"n", ttl_ms=5000, return_previous=True),
    "Transaction": kv_pb2.TransactionRequest(then=[{"increment": INCREMENT}, get_item(b"n")]),
    "GrantLease": lease_pb2.GrantLeaseRequest(key=b"n", ttl_ms=5000),
    "Lock": lease_pb2.LockRequest(name=b"n", ttl_ms=5000),
}


@pytest.fixture(params=["grpcio", "http2"])
async def bench(request: pytest.FixtureRequest) -> AsyncIterator[ServerHarness]:
    """Each gRPC server in turn."""
    bench = await serving(request.param)
    yield bench
    await bench.stop()
    assert [] == bench.bugs


async def refusal(call: Awaitable[Any]) -> tuple[str, str]:
    """Returns the reason of a call's error and whether it is definite. Trailers and details must agree."""
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    trailers = raised.value.trailing_metadata()
    info = details_of(trailers["grpc-status-details-bin"])[1]["ErrorInfo"]
    facts = (
        info.reason,
        info.metadata["definite"],
        str(info.reason not in ("INVALID_REQUEST", "IDEMPOTENCY_KEY_REUSED", "QUOTA_EXCEEDED")).lower(),
    )
    assert facts == tuple(trailers[f"raftcache-{name}"] for name in ("reason", "definite", "transient"))
    return facts[:2]


async def value(bench: ServerHarness, key: bytes) -> bytes:
    return (await bench.kv.Get(kv_pb2.GetRequest(key=key), metadata=KEY)).entry.value


@pytest.mark.slow
async def test_every_unary_write_gets_its_first_response_again(bench: ServerHarness) -> None:
    """Only the log index in the header differs. A call without the key is a new write."""

    async def twice(method: str, request: Any) -> Any:
        first, second = [await getattr(bench.kv, method)(request, metadata=[("idempotency-key", method)]) for _ in "12"]
        second.header.index = first.header.index
        assert first == second
        return first

    lock = [await twice(*each) for each in WRITES.items()][-1]
    await twice("KeepAlive", lease_pb2.KeepAliveRequest(lease=lock.lease))
    assert (await twice("RevokeLease", lease_pb2.RevokeLeaseRequest(lease=lock.lease))).found
    calls = [[], KEY, [], KEY, [], [("idempotency_key", KEY[0][1])]]
    assert [82, 83, 84, 83, 85, 83] == [(await bench.kv.Increment(INCREMENT, metadata=each)).value for each in calls]


async def test_a_key_with_another_request_is_refused(bench: ServerHarness) -> None:
    """That holds for other fields, and for the same bytes at another method."""
    await bench.kv.Increment(INCREMENT, metadata=KEY)
    other = kv_pb2.IncrementRequest(key=b"n", delta=2)
    assert ("IDEMPOTENCY_KEY_REUSED", "true") == await refusal(bench.kv.Increment(other, metadata=KEY))
    assert ("IDEMPOTENCY_KEY_REUSED", "true") == await refusal(bench.kv.Delete(WRITES["Delete"], metadata=KEY))
    assert b"1" == await value(bench, b"n")


async def test_a_malformed_key_is_refused_before_anything_is_proposed(bench: ServerHarness) -> None:
    """It may not be empty, huge or repeated."""
    for keys in ([""], ["k" * 129], ["k" * 5000], ["a b"], ["a", "a"], ["a", ""]):
        call = bench.kv.Increment(INCREMENT, metadata=[("idempotency-key", key) for key in keys])
        assert ("INVALID_REQUEST", "true") == await refusal(call)
    assert [] == bench.node.requests
    assert 1 == (await bench.kv.Increment(INCREMENT, metadata=[("idempotency-key", "k" * 128)])).value


async def test_a_write_that_cannot_have_a_key_is_refused(bench: ServerHarness) -> None:
    """The key is never ignored."""
    stamped = kv_pb2.PutRequest(key=b"k", stamp={"session": 1, "sequence": 1, "first_unacked": 1})
    admin = admin_pb2_grpc.AdminServiceStub(bench.channel)
    for call in (
        bench.kv.Put(stamped, metadata=KEY),
        bench.kv.DeleteRange(kv_pb2.DeleteRangeRequest(lo=b"a"), metadata=KEY),
        bench.kv.OpenSession(kv_pb2.OpenSessionRequest(shard=1), metadata=KEY),
        bench.kv.CloseSession(kv_pb2.CloseSessionRequest(shard=1, session=1), metadata=KEY),
        bench.kv.Pipeline(metadata=KEY).read(),
        admin.CreateNamespace(admin_pb2.CreateNamespaceRequest(name="new"), metadata=KEY),
    ):
        assert ("INVALID_REQUEST", "true") == await refusal(call)
    assert [] == bench.node.requests


@pytest.mark.slow
async def test_the_error_of_a_retry_is_not_definite(bench: ServerHarness) -> None:
    """The gRPC library hides the first attempt, whose outcome is unknown. It does not repeat a full quota."""
    # With a very short backoff, grpcio may never send the retry.
    policy = '"maxAttempts":2,"initialBackoff":"0.5s","maxBackoff":"0.5s","backoffMultiplier":1'
    config = f'{{"methodConfig":[{{"name":[{{}}],"retryPolicy":{{{policy},"retryableStatusCodes":["UNKNOWN","RESOURCE_EXHAUSTED"]}}}}]}}'
    errors = [QuotaExceeded("full"), OutcomeUnknown("lost"), NotLeader("no leader"), OutcomeUnknown("lost")]
    bench.node.fail = lambda _: errors.pop(0) if errors else None
    async with grpc.aio.insecure_channel(f"127.0.0.1:{bench.port}", [("grpc.service_config", config)]) as channel:
        stub = type(bench.kv)(channel)
        assert ("QUOTA_EXCEEDED", "true") == await refusal(stub.Increment(INCREMENT, metadata=KEY, timeout=60))
        assert ("NOT_LEADER", "false") == await refusal(stub.Increment(INCREMENT, metadata=KEY, timeout=60))
        batch = await stub.Batch(kv_pb2.BatchRequest(operations=[put_item(b"k", b""), {}]), metadata=KEY, timeout=60)
        assert ("INVALID_REQUEST", False) == (batch.results[1].error.reason, batch.results[1].error.definite)


async def test_a_batch_of_puts_is_applied_once_in_all_shards(bench: ServerHarness) -> None:
    """It does not take the fast path, which knows no keys."""
    batch = kv_pb2.BatchRequest(operations=[put_item(key, b"v") for key in (b"a", b"b", b"c", b"a")])
    for _ in range(2):
        assert all(each.put.succeeded for each in (await bench.kv.Batch(batch, metadata=KEY)).results)
    assert [1, 1, 2] == sorted(machine.revision for machine in bench.node.machines.values())


@pytest.mark.slow
@pytest.mark.parametrize(
    "error", [NotLeader(""), OutcomeUnknown(""), DeadlineExpired("")], ids=lambda each: each.reason
)
async def test_a_batch_keeps_its_order_over_two_attempts(bench: ServerHarness, error: RaftCacheError) -> None:
    """A transient error fails the whole call, and the later writes of its slot wait for the retry."""
    bench.node.fail = lambda request: error if request.operation.value == b"b" else None
    assert (error.reason, "false") == await refusal(bench.kv.Batch(APPENDS, metadata=KEY))
    bench.node.fail = lambda _: None
    assert [1, 2, 3] == [each.append.length for each in (await bench.kv.Batch(APPENDS, metadata=KEY)).results]
    assert b"abc" == await value(bench, b"log")


async def test_the_writes_of_a_batch_use_up_no_other_key(bench: ServerHarness) -> None:
    """A client may number its keys."""
    await bench.kv.Batch(APPENDS, metadata=[("idempotency-key", "1")])
    results = (await bench.kv.Batch(APPENDS, metadata=[("idempotency-key", "11")])).results
    assert [4, 5, 6] == [each.append.length for each in results]


async def test_a_batch_keeps_its_key_through_a_split(bench: ServerHarness) -> None:
    """The retry meets the closed shard, and goes on to a child."""
    await bench.kv.Batch(APPENDS, metadata=KEY)
    bench.node.split(bench.node.shard_of(slot_of(b"log")), slot_of(b"log"), map_lags=True)
    assert [1, 2, 3] == [each.append.length for each in (await bench.kv.Batch(APPENDS, metadata=KEY)).results]


@pytest.mark.slow
async def test_a_longer_batch_under_a_used_key_is_refused(bench: ServerHarness) -> None:
    """Its additional writes to the slot are not applied either."""
    await bench.kv.Batch(kv_pb2.BatchRequest(operations=APPENDS.operations[:1]), metadata=KEY)
    assert "IDEMPOTENCY_KEY_REUSED" == (await refusal(bench.kv.Batch(APPENDS, metadata=KEY)))[0]
    assert b"a" == await value(bench, b"log")


async def test_a_dropped_result_does_not_fail_its_batch(bench: ServerHarness) -> None:
    """No retry would bring it back. A transaction that only reads stores no result at all."""
    await bench.kv.Put(kv_pb2.PutRequest(key=b"{k}large", value=bytes(150_000)))
    reads = [get_item(b"{k}large")] * 2
    batch = kv_pb2.BatchRequest(
        operations=[{"transaction": {"then": each}} for each in ([*reads, put_item(b"k", b"")], reads)]
    )
    attempts = [(await bench.kv.Batch(batch, metadata=KEY)).results for _ in range(2)]
    assert ["", "", "RESULT_DROPPED", ""] == [each.error.reason for results in attempts for each in results]


async def test_a_batch_may_not_write_a_key_that_it_has_read(bench: ServerHarness) -> None:
    """It may read a key that it has written."""
    operations = [put_item(b"k", b"1"), get_item(b"k"), put_item(b"k", b"2"), put_item(b"{k}other", b"")]
    results = (await bench.kv.Batch(kv_pb2.BatchRequest(operations=operations), metadata=KEY)).results
    assert ["", "", "INVALID_REQUEST", ""] == [each.error.reason for each in results]
    assert b"1" == results[1].get.entry.value == await value(bench, b"k")


def test_two_users_have_separate_keys_and_a_retry_needs_its_rights() -> None:
    """A user who has lost the right to read does not get the stored result."""
    node, auth = MemoryNode(), AuthBench()
    caller = Caller(node, node.gateway(auth=auth))
    logins = {name: auth.add_user(name, prefix_role(b"n")) for name in ("ada", "bob")}

    def increment(user: str) -> Any:
        call = call_of("Increment", INCREMENT.SerializeToString(), len(caller.sink.answers), login=logins[user])
        call.idempotency_key = b"same"
        caller.submit([call])
        return caller.sink.answers[call.token]

    assert [1, 2, 1, 2] == [kv_pb2.IncrementResponse.FromString(increment(user)).value for user in [*logins, *logins]]
    auth.set_roles("ada", prefix_role(b"other"))
    assert grpc.StatusCode.PERMISSION_DENIED.value[0] == increment("ada").code


def increment_frames() -> bytes:
    """Returns the HTTP/2 frames of a connection's second call: an increment with a key and without a timeout."""
    fields = [(":method", "POST"), (":scheme", "http"), (":path", "/raftcache.v1.KvService/Increment")]
    block = hpack.Encoder().encode([*fields, ("content-type", "application/grpc"), *KEY])
    body = INCREMENT.ByteSize().to_bytes(5) + INCREMENT.SerializeToString()
    return frame(HEADERS, END_HEADERS, 3, block) + frame(DATA, END_STREAM, 3, body)


async def test_a_node_that_was_paused_for_minutes_drops_what_waits_in_its_sockets() -> None:
    """The client has repeated such a write elsewhere, and its key may have expired."""
    bench = await serving(node=MemoryNode())
    try:
        await bench.kv.Increment(INCREMENT)
        (connection,) = bench.connections
        bench.node.clock.advance_ns(121 * NS_PER_SECOND)
        connection.data_received(increment_frames())
        await until(lambda: connection not in bench.connections)
        assert 1 == len(bench.node.requests)
    finally:
        await bench.stop()


async def test_a_pause_after_parsing_does_not_extend_the_deadline() -> None:
    """A call without a timeout is dropped if its node pauses before it submits the write."""
    bench = await serving(node=MemoryNode())
    try:
        await bench.kv.Increment(INCREMENT)
        bench.connections[0].data_received(increment_frames())
        bench.node.clock.advance_ns(121 * NS_PER_SECOND)
        await until(lambda: len(bench.ended) == 2)
        assert 1 == len(bench.node.requests)
    finally:
        await bench.stop()
