"""The key-value service over a node in memory, without a gRPC server."""

from dataclasses import fields

import pytest
from google.protobuf.message import Message
from hypothesis import given
from hypothesis import strategies as st

from raftcache.admin.v1 import admin_pb2
from raftcache.clock import NS_PER_MS
from raftcache.errors import NotLeader, OutcomeUnknown
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.kv.convert import CONVERTERS, Converter
from raftcache.gateway.grpc.kv.service import READ_RESPONSES_PER_FLUSH, KvService
from raftcache.gateway.grpc.server.handlers import ErrorStatus, GrpcCall
from raftcache.gateway.grpc.server.health import HealthService
from raftcache.gateway.grpc.services import SERVICES, build_handlers
from raftcache.model.ids import ShardId
from raftcache.shard.request import Consistency
from raftcache.statemachine.model.slots import slot_of
from raftcache.v1 import kv_pb2, shard_map_pb2, types_pb2
from tests.framework.fakes.clock import ManualClock
from tests.framework.gateway.caller import REPLIES, Caller, get_item, put_item
from tests.framework.gateway.memory_node import (
    EPOCH,
    OTHER_ADDRESS,
    CollectingSink,
    MemoryAdministration,
    MemoryNode,
    call_of,
    slow_key,
)
from tests.framework.network.grpc_errors import details_of


@pytest.fixture
def caller() -> Caller:
    return Caller(MemoryNode())


def test_every_method_of_the_interface_has_a_handler() -> None:
    """The services' descriptors and the handlers name the same methods."""
    from raftcache.admin.v1 import admin_pb2, auth_pb2

    handlers = build_handlers(
        MemoryNode().gateway(),
        MemoryAdministration(),
        HealthService(SERVICES),
        MemoryNode.watches,
        MemoryNode.client_caches,
    )
    services = (
        kv_pb2.DESCRIPTOR.services_by_name["KvService"],
        admin_pb2.DESCRIPTOR.services_by_name["AdminService"],
        auth_pb2.DESCRIPTOR.services_by_name["AuthService"],
    )
    declared = {f"/{service.full_name}/{method.name}" for service in services for method in service.methods}
    served = {*handlers.unary, *handlers.awaited, *handlers.streams}
    assert declared == {method for method in served if method.startswith("/raftcache.")}
    assert tuple(service.full_name for service in services) == SERVICES


def test_every_operation_of_the_interface_is_translated() -> None:
    """The gateway translates every operation that the protocol allows in a batch."""
    declared = [field.name for field in kv_pb2.Operation.DESCRIPTOR.fields]
    assert sorted(declared) == sorted(translation.field for translation in CONVERTERS if translation.field)


def test_go_can_be_generated_from_the_interface_as_it_stands() -> None:
    """Each .proto file names a Go package, as the Go generator demands, and no two packages share a path."""
    files = (kv_pb2.DESCRIPTOR, types_pb2.DESCRIPTOR, shard_map_pb2.DESCRIPTOR, admin_pb2.DESCRIPTOR)
    places = {(file.package, file.GetOptions().go_package) for file in files}
    assert {
        ("raftcache.v1", "raftcache/v1;raftcachev1"),
        ("raftcache.admin.v1", "raftcache/admin/v1;raftcacheadminv1"),
    } == places


def test_a_value_is_read_back_with_its_history(caller: Caller) -> None:
    """Get returns what Put wrote, with version, revisions and a header."""
    assert not caller.get(b"k").HasField("entry")
    assert caller.put(b"k", b"1").succeeded
    second = caller.put(b"k", b"", return_previous=True)
    assert b"1" == second.previous.value
    found = caller.get(b"k")
    assert (b"k", b"", 2) == (found.entry.key, found.entry.value, found.entry.version)
    assert found.entry.mod_revision == found.header.revision == second.header.revision
    assert found.entry.create_revision < found.entry.mod_revision


def test_a_condition_that_does_not_hold_is_a_response(caller: Caller) -> None:
    """For each kind of condition, a failure is a response with `succeeded: false` and the stored entry."""
    absent = types_pb2.Condition(exists=False)
    assert caller.put(b"k", b"1", conditions=[absent]).succeeded
    refused = caller.put(b"k", b"2", conditions=[absent])
    assert (False, b"1") == (refused.succeeded, refused.current.value)
    number = caller.put(b"other{k}", b"").header.revision
    condition = types_pb2.Condition
    for asked, holds in (
        (condition(exists=True), True),
        (condition(key=b"k", version=7), False),
        (condition(version=0, comparison=types_pb2.COMPARISON_GREATER), True),
        (condition(mod_revision=number, comparison=types_pb2.COMPARISON_EQUAL), False),
        (condition(mod_revision=number, comparison=types_pb2.COMPARISON_NOT_EQUAL), True),
        (condition(create_revision=number, comparison=types_pb2.COMPARISON_LESS), False),
        (condition(value=b"1"), True),
        (condition(value=b""), False),
    ):
        reply = caller.reply("Delete", kv_pb2.DeleteRequest(key=b"k", conditions=[asked], return_previous=True))
        assert isinstance(reply, kv_pb2.DeleteResponse)
        assert (holds, holds) == (reply.succeeded, reply.deleted), asked
        assert b"1" == (reply.previous if holds else reply.current).value
        caller.put(b"k", b"1")


def test_compare_and_swap_tells_absent_from_empty(caller: Caller) -> None:
    """An unset `expected` means absent, a set and empty one the empty value."""

    def swap(**fields: bytes) -> kv_pb2.CompareAndSwapResponse:
        reply = caller.reply("CompareAndSwap", kv_pb2.CompareAndSwapRequest(key=b"k", **fields))  # type: ignore[arg-type]
        assert isinstance(reply, kv_pb2.CompareAndSwapResponse)
        return reply

    assert not swap(expected=b"", value=b"x").HasField("current")
    assert swap(value=b"").succeeded
    assert not swap(value=b"x").succeeded
    assert swap(expected=b"", value=b"x").succeeded
    assert b"x" == swap(expected=b"y", value=b"z").current.value


def test_increment_adds_one_unless_told(caller: Caller) -> None:
    """An unset delta is 1, a set 0 is 0, and `initial` counts where the key is absent."""

    def increment(**fields: int) -> int:
        reply = caller.reply("Increment", kv_pb2.IncrementRequest(key=b"n", **fields))  # type: ignore[arg-type]
        assert isinstance(reply, kv_pb2.IncrementResponse)
        return reply.value

    assert [11, 12, 12, -3] == [increment(initial=10), increment(), increment(delta=0), increment(delta=-15)]


def test_a_transaction_runs_one_branch(caller: Caller) -> None:
    """A transaction's response has one result per operation of the branch that ran."""
    request = kv_pb2.TransactionRequest(
        conditions=[types_pb2.Condition(key=b"{t}a", exists=False)],
        then=[
            put_item(b"{t}a", b"1"),
            get_item(b"{t}b"),
            kv_pb2.Operation(increment=kv_pb2.IncrementRequest(key=b"{t}n")),
        ],
        otherwise=[get_item(b"{t}a")],
    )
    first, second = caller.reply("Transaction", request), caller.reply("Transaction", request)
    assert isinstance(first, kv_pb2.TransactionResponse)
    assert isinstance(second, kv_pb2.TransactionResponse)
    assert first.succeeded
    assert ["put", "get", "increment"] == [result.WhichOneof("result") for result in first.results]
    assert (True, False, 1) == (
        first.results[0].put.succeeded,
        first.results[1].get.HasField("entry"),
        first.results[2].increment.value,
    )
    assert not second.succeeded
    assert [b"1"] == [result.get.entry.value for result in second.results]


def test_a_session_makes_writes_exactly_once(caller: Caller) -> None:
    """A write that is repeated with its stamp gets the cached response, and a closed session is refused."""
    opened = caller.reply("OpenSession", kv_pb2.OpenSessionRequest(key=b"n"))
    assert isinstance(opened, kv_pb2.OpenSessionResponse)
    stamp = types_pb2.SessionStamp(session=opened.session, sequence=1, first_unacked=1)
    request = kv_pb2.IncrementRequest(key=b"n", stamp=stamp)
    replies = [caller.reply("Increment", request) for _ in range(3)]
    assert [1, 1, 1] == [reply.value for reply in replies if isinstance(reply, kv_pb2.IncrementResponse)]
    caller.reply("CloseSession", kv_pb2.CloseSessionRequest(shard=opened.header.shard, session=opened.session))
    assert "SESSION_EXPIRED" == caller.refused("Increment", request)


def test_a_session_is_opened_where_it_is_asked_for(caller: Caller) -> None:
    """OpenSession takes a shard or a key; neither, or the catalog, is refused."""
    by_shard = caller.reply("OpenSession", kv_pb2.OpenSessionRequest(shard=2))
    assert isinstance(by_shard, kv_pb2.OpenSessionResponse)
    assert 2 == by_shard.header.shard
    assert "INVALID_REQUEST" == caller.refused("OpenSession", kv_pb2.OpenSessionRequest())
    assert "INVALID_REQUEST" == caller.refused("OpenSession", kv_pb2.OpenSessionRequest(shard=0))
    assert "WRONG_SHARD" == caller.refused("OpenSession", kv_pb2.OpenSessionRequest(shard=99))


def test_each_operation_of_a_batch_has_its_own_result(caller: Caller) -> None:
    """Operations in any shards succeed or fail each for itself, in the order of the request."""
    results = caller.batch(
        put_item(b"a", b"1"),
        put_item(b"", b"1"),
        get_item(b"a"),
        kv_pb2.Operation(),
        kv_pb2.Operation(delete=kv_pb2.DeleteRequest(key=b"nothing")),
        put_item(b"foo", b"2"),
    )
    assert ["put", "error", "get", "error", "delete", "put"] == [result.WhichOneof("result") for result in results]
    assert b"1" == results[2].get.entry.value
    assert "INVALID_REQUEST" == results[1].error.reason
    assert results[1].error.definite
    assert not results[4].delete.deleted


def test_operations_on_one_key_of_a_batch_act_in_their_order(caller: Caller) -> None:
    """A read inside a batch sees the writes before it and not those after it."""
    results = caller.batch(
        get_item(b"k"), put_item(b"k", b"1"), get_item(b"k"), put_item(b"k", b"2"), put_item(b"k", b"3"), get_item(b"k")
    )
    assert [b"", b"1", b"3"] == [results[position].get.entry.value for position in (0, 2, 5)]


def test_a_batch_is_submitted_in_one_list(caller: Caller) -> None:
    """Operations on different keys reach the node together, in one list."""
    caller.batch(*[put_item(b"k%d" % number, b"v") for number in range(99)], get_item(b"other"))
    assert 100 == sum(len(requests) for requests in caller.node.submitted[:1])


def test_the_response_to_a_batch_is_bounded() -> None:
    """Beyond the response limit a read gets a retryable error, and an applied write reports an unknown outcome."""
    node = MemoryNode()
    caller = Caller(node, node.gateway(batch_reply_bytes_max=2_500))
    caller.put(b"k", bytes(1_000))
    swap = kv_pb2.PutRequest(key=b"k", value=b"new", return_previous=True)
    results = caller.batch(*[get_item(b"k")] * 3, kv_pb2.Operation(put=swap), get_item(b"k"))
    assert ["", "", "OVERLOADED", "OUTCOME_UNKNOWN", ""] == [result.error.reason for result in results]
    assert [True, False] == [results[2].error.definite, results[3].error.definite]
    assert "limits.batch_reply_bytes_max, 2500 bytes" in results[2].error.message
    assert b"new" == results[4].get.entry.value, "a later small result still fits"


def test_large_results_of_a_batch_keep_their_order_and_are_dropped_from_the_end() -> None:
    """Results beyond 2 MiB are serialised separately, and the response stays in order and within the default 4 MiB."""
    caller = Caller(MemoryNode())
    values = [bytes([number]) * ((1 << 20) - 10) for number in range(4)]
    for number, value in enumerate(values):
        caller.put(b"k%d" % number, value)
    reads = [get_item(b"k%d" % number) for number in range(4)]
    results = caller.batch(*reads[:3], put_item(b"", b""), put_item(b"k0", b"small"), reads[3], reads[0])
    assert ["", "", "", "INVALID_REQUEST", "", "OVERLOADED", ""] == [result.error.reason for result in results]
    assert [*values[:3], b"small"] == [results[at].get.entry.value for at in (0, 1, 2, 6)]


def test_results_buffered_for_unfinished_batches_are_bounded() -> None:
    """When too many results are buffered behind waiting operations, further reads get a retryable error."""
    node = MemoryNode()
    gateway = node.gateway(in_flight_bytes_max=2_500)
    caller = Caller(node, gateway)
    caller.put(b"k", bytes(1_000))
    message = kv_pb2.BatchRequest(operations=[get_item(b"k"), get_item(b"k"), get_item(b"slow")]).SerializeToString()
    with slow_key(node, b"slow"):
        caller.submit([call_of("Batch", message, "first")])
        assert 2_000 == gateway.in_flight.total
        caller.submit([call_of("Batch", message, "second")])
    assert 0 == gateway.in_flight.total
    found = []
    for token in ("first", "second"):
        response = caller.sink.answers[token]
        assert isinstance(response, bytes)
        found.append([result.error.reason for result in kv_pb2.BatchResponse.FromString(response).results])
    assert [["", "", ""], ["OVERLOADED", "OVERLOADED", ""]] == found


def twelve_records(*, unfinished_bytes_max: int) -> tuple[MemoryNode, Gateway, Caller]:
    """Writes twelve records of 1,000 bytes over three shards, which from then on respond only when told to."""
    node = MemoryNode(shards=3)
    gateway = node.gateway(in_flight_bytes_max=unfinished_bytes_max)
    caller = Caller(node, gateway)
    for number in range(12):
        caller.put(b"k%d" % number, bytes(1_000))
    node.hold = True
    return node, gateway, caller


def test_pages_buffered_for_unfinished_scans_are_bounded() -> None:
    """When too many pages wait for a slow shard, they are dropped and their scans get a retryable error."""
    node, gateway, caller = twelve_records(unfinished_bytes_max=25_000)
    scan = kv_pb2.ScanRequest().SerializeToString()
    tokens = ["first", "second", "third", "fourth"]
    for token in tokens:
        caller.submit([call_of("Scan", scan, token)])
    slow = [(request, sink) for request, sink in node.held if request.shard == 3]
    node.held = [pair for pair in node.held if pair not in slow]
    node.release()
    assert 20_000 < gateway.in_flight.total <= 25_000
    assert not caller.sink.answers.keys() & set(tokens)
    node.held = slow
    node.release()
    assert 0 == gateway.in_flight.total
    responses = [caller.sink.answers[token] for token in tokens]
    pages = [kv_pb2.ScanResponse.FromString(response) for response in responses if isinstance(response, bytes)]
    refused = [
        details_of(response.details)[1]["ErrorInfo"].reason
        for response in responses
        if isinstance(response, ErrorStatus)
    ]  # type: ignore[attr-defined]
    assert {12} == {len(page.entries) for page in pages}
    assert {"OVERLOADED"} == set(refused)


def test_a_scan_alone_may_hold_more_than_the_bound() -> None:
    """A lone scan may exceed the buffer limit, since each shard returns at least one record and a retry could not help."""
    node, gateway, caller = twelve_records(unfinished_bytes_max=1_500)
    caller.submit([call_of("Scan", kv_pb2.ScanRequest().SerializeToString(), "alone")])
    for _ in range(3):
        node.release(1)
    response = caller.sink.answers["alone"]
    assert isinstance(response, bytes)
    assert 12 == len(kv_pb2.ScanResponse.FromString(response).entries)
    assert 0 == gateway.in_flight.total


def test_an_empty_batch_gets_an_empty_response(caller: Caller) -> None:
    """A batch without operations gets no results, and nothing reaches the node."""
    assert [] == caller.batch()
    assert [] == caller.node.submitted


def test_calls_of_one_turn_reach_the_node_in_one_list(caller: Caller) -> None:
    """Calls of one event-loop iteration reach the node as one list of requests, without the refused ones."""
    caller.submit(
        [
            call_of("Put", kv_pb2.PutRequest(key=b"a", value=b"1").SerializeToString(), "a"),
            call_of("Put", kv_pb2.PutRequest().SerializeToString(), "b"),
            call_of("Get", kv_pb2.GetRequest(key=b"a").SerializeToString(), "c"),
        ]
    )
    assert [2] == [len(requests) for requests in caller.node.submitted]
    assert {"a", "b", "c"} == set(caller.sink.answers)


def test_read_responses_leave_in_chunks_and_write_responses_together(caller: Caller) -> None:
    """Read responses leave early so that readers can continue; write responses leave together so that writers share a sync."""
    get, put = kv_pb2.GetRequest(key=b"a").SerializeToString(), kv_pb2.PutRequest(key=b"a").SerializeToString()
    caller.submit([call_of("Get", get, number) for number in range(2 * READ_RESPONSES_PER_FLUSH + 1)])
    assert [READ_RESPONSES_PER_FLUSH, READ_RESPONSES_PER_FLUSH, 1] == caller.sink.pieces
    caller.sink.pieces.clear()
    caller.submit([call_of("Put", put, -number) for number in range(1, 3 * READ_RESPONSES_PER_FLUSH)])
    assert [3 * READ_RESPONSES_PER_FLUSH - 1] == caller.sink.pieces


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "request_", "reason"),
    [
        ("Put", kv_pb2.PutRequest(key=b"k" * 65_537), "KEY_TOO_LONG"),
        ("Put", kv_pb2.PutRequest(key=b"k", value=bytes((1 << 20) + 1)), "VALUE_TOO_LARGE"),
        ("Put", kv_pb2.PutRequest(key=b"k", ttl_ms=0), "INVALID_REQUEST"),
        ("Put", kv_pb2.PutRequest(key=b"k", lease=1), "CROSS_SLOT"),
        ("Get", kv_pb2.GetRequest(key=b"k", namespace="nowhere"), "NAMESPACE_NOT_FOUND"),
        ("Get", kv_pb2.GetRequest(key=b"k", consistency=9), "INVALID_REQUEST"),  # type: ignore[arg-type]
        ("Scan", kv_pb2.ScanRequest(consistency=9), "INVALID_REQUEST"),  # type: ignore[arg-type]
        ("Scan", kv_pb2.ScanRequest(namespace="nowhere"), "NAMESPACE_NOT_FOUND"),
        ("Scan", kv_pb2.ScanRequest(shard=0), "INVALID_REQUEST"),
        ("Scan", kv_pb2.ScanRequest(lo=bytes(65_538)), "KEY_TOO_LONG"),
        ("Put", kv_pb2.PutRequest(key=b"k", conditions=[types_pb2.Condition()]), "INVALID_REQUEST"),
        (
            "Put",
            kv_pb2.PutRequest(key=b"k", conditions=[types_pb2.Condition(version=1, comparison=77)]),  # type: ignore[arg-type]
            "INVALID_REQUEST",
        ),
        (
            "Put",
            kv_pb2.PutRequest(key=b"k", conditions=[types_pb2.Condition(key=b"j", exists=True)]),
            "INVALID_REQUEST",
        ),
        ("Put", kv_pb2.PutRequest(key=b"k", stamp=types_pb2.SessionStamp(session=1)), "INVALID_REQUEST"),
        ("Transaction", kv_pb2.TransactionRequest(), "INVALID_REQUEST"),
        ("Transaction", kv_pb2.TransactionRequest(then=[get_item(b"a"), get_item(b"b")]), "CROSS_SLOT"),
        (
            "Transaction",
            kv_pb2.TransactionRequest(then=[kv_pb2.Operation(transaction=kv_pb2.TransactionRequest())]),
            "INVALID_REQUEST",
        ),
        (
            "Transaction",
            kv_pb2.TransactionRequest(
                then=[kv_pb2.Operation(put=kv_pb2.PutRequest(key=b"a", stamp=types_pb2.SessionStamp(session=1)))]
            ),
            "INVALID_REQUEST",
        ),
        (
            "Transaction",
            kv_pb2.TransactionRequest(
                then=[kv_pb2.Operation(get=kv_pb2.GetRequest(key=b"a", consistency=types_pb2.CONSISTENCY_STALE))]
            ),
            "INVALID_REQUEST",
        ),
        ("CloseSession", kv_pb2.CloseSessionRequest(shard=1), "INVALID_REQUEST"),
        ("Batch", kv_pb2.BatchRequest(operations=[get_item(b"k")] * 1001), "BATCH_TOO_LARGE"),
        ("Batch", kv_pb2.BatchRequest(operations=[put_item(b"k", bytes(1 << 20))] * 4), "BATCH_TOO_LARGE"),
        ("Get", b"\xff\xff", "INVALID_REQUEST"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_requests_are_refused_before_the_node(
    caller: Caller, method: str, request_: Message | bytes, reason: str
) -> None:
    """A request that can never succeed is refused with its reason and does not reach the node."""
    assert reason == caller.refused(method, request_)
    assert [] == caller.node.submitted


def test_the_cross_slot_message_explains_tags(caller: Caller) -> None:
    """The refusal of a transaction over two slots names the keys and says what to do."""
    response = caller.answer("Transaction", kv_pb2.TransactionRequest(then=[get_item(b"a"), get_item(b"b")]))
    assert isinstance(response, ErrorStatus)
    for part in ("b'a'", "b'b'", "braces"):
        assert part in response.message


def test_an_expired_call_is_not_submitted() -> None:
    """A deadline that has passed is refused as DEADLINE_EXPIRED, definite, and the node never sees the call."""
    clock = ManualClock(monotonic_ns=5_000)
    caller = Caller(MemoryNode(clock=clock))
    for method in REPLIES:
        assert "DEADLINE_EXPIRED" == caller.refused(method, b"", deadline_ns=5_000)
    assert [] == caller.node.submitted


def test_deadlines_have_a_default_and_a_maximum() -> None:
    """A call without a deadline gets the default one; one that is too late is cut to the maximum."""
    clock = ManualClock(monotonic_ns=0)
    node = MemoryNode(clock=clock)
    caller = Caller(node, node.gateway(GatewaySettings(deadline_default_ms=70, deadline_max_ms=90)))
    request = kv_pb2.GetRequest(key=b"k")
    caller.answer("Get", request)
    caller.answer("Get", request, deadline_ns=80 * NS_PER_MS)
    caller.answer("Get", request, deadline_ns=1_000 * NS_PER_MS)
    assert [70, 80, 90] == [request.deadline_ns // NS_PER_MS for request in node.requests]


def test_errors_of_the_node_become_statuses(caller: Caller) -> None:
    """An error in a reply ends the call with its reason, shard and facts; in a batch it stands in the operation's place."""
    caller.node.fail = lambda _: NotLeader("elsewhere", metadata={"leader_address": OTHER_ADDRESS})
    response = caller.answer("Put", kv_pb2.PutRequest(key=b"foo"))
    assert isinstance(response, ErrorStatus)
    info = details_of(response.details)[1]["ErrorInfo"]
    assert ("NOT_LEADER", OTHER_ADDRESS, "3") == (
        info.reason,  # type: ignore[attr-defined]
        info.metadata["leader_address"],  # type: ignore[attr-defined]
        info.metadata["shard"],  # type: ignore[attr-defined]
    )
    caller.node.fail = lambda request: OutcomeUnknown("who knows") if request.slot == slot_of(b"foo") else None
    results = caller.batch(put_item(b"bar", b"1"), put_item(b"foo", b"1"), get_item(b"other"))[:2]
    assert ["put", "error"] == [result.WhichOneof("result") for result in results]
    assert ("OUTCOME_UNKNOWN", False, "3") == (
        results[1].error.reason,
        results[1].error.definite,
        results[1].error.metadata["shard"],
    )


def test_stale_reads_say_how_old_they_are(caller: Caller) -> None:
    """The requested consistency reaches the node, and the reply's age comes back in the header."""
    reply = caller.reply("Get", kv_pb2.GetRequest(key=b"k", consistency=types_pb2.CONSISTENCY_STALE))
    assert isinstance(reply, kv_pb2.GetResponse)
    assert 40 == reply.header.age_ms
    assert [Consistency.STALE] == [request.consistency for request in caller.node.requests]


def test_replies_from_elsewhere_carry_a_hint(caller: Caller) -> None:
    """Where another node leads the shard, header and shard map say which; else the header has no hint."""
    shard = caller.put(b"k", b"v").header.shard
    assert "" == caller.get(b"k").header.leader_address
    caller.node.led_elsewhere.add(ShardId(shard))
    header = caller.get(b"k").header
    assert (OTHER_ADDRESS, EPOCH) == (header.leader_address, header.epoch)
    table = caller.reply("ShardMap", shard_map_pb2.ShardMapRequest())
    assert isinstance(table, shard_map_pb2.ShardMapResponse)
    assert OTHER_ADDRESS == {route.shard: route.leader_address for route in table.shards}[shard]


def test_the_shard_map_covers_all_slots(caller: Caller) -> None:
    """Every slot has one owner, and every named node an address."""
    table = caller.reply("ShardMap", shard_map_pb2.ShardMapRequest())
    assert isinstance(table, shard_map_pb2.ShardMapResponse)
    owned = sorted(slot for route in table.shards for pair in route.ranges for slot in range(pair.lo, pair.hi))
    assert list(range(16384)) == owned
    addresses = {node.node: node.client_address for node in table.nodes}
    assert all(node in addresses for route in table.shards for node in route.replica_nodes)
    assert (EPOCH, table.answered_by in addresses) == (table.epoch, True)


def test_each_server_gets_the_responses_to_its_own_calls(caller: Caller) -> None:
    """Two gRPC servers over one service do not see each other's responses, also when replies come late."""
    other = CollectingSink()
    service = KvService(caller.node.gateway())
    first, second = service.attach(caller.sink), service.attach(other)
    caller.node.hold = True
    message = kv_pb2.GetRequest(key=b"k").SerializeToString()
    first([call_of("Get", message, 1)])
    second(
        [call_of("Get", message, 2), GrpcCall("/raftcache.v1.KvService/Scan", b"", 1 << 62, call_of("", b"").peer, 3)]
    )
    caller.node.release()
    assert ([1], [2, 3]) == (sorted(caller.sink.answers, key=str), sorted(other.answers, key=str))


@given(st.sampled_from(sorted(REPLIES)), st.binary(max_size=60))
def test_no_bytes_break_the_service(method: str, data: bytes) -> None:
    """Whatever bytes are sent as a request, each call gets exactly one response or refusal."""
    caller = Caller(MemoryNode(shards=1))
    caller.answer(method, data)
    assert 1 == len(caller.sink.answers)


@pytest.mark.parametrize("translation", CONVERTERS, ids=lambda translation: translation.operation.__name__)
def test_every_field_of_a_request_reaches_its_operation(translation: Converter) -> None:
    """Translation keeps every field but the namespace, which is looked up later for all operations alike."""
    message = translation.request()
    for field in message.DESCRIPTOR.fields:
        if field.message_type is None and field.enum_type is None and field.name != "namespace":
            setattr(message, field.name, b"x" if field.type == field.TYPE_BYTES else 1)
    operation = translation.decode(message)
    said = [field.name for field in fields(operation) if field.name in message.DESCRIPTOR.fields_by_name]
    for name in said:
        if message.DESCRIPTOR.fields_by_name[name].message_type is None and name != "namespace":
            assert getattr(message, name) == getattr(operation, name), name
