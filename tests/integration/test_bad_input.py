"""What can never succeed is refused by a running node with a reason for programs and a sentence for people.

One small node with low limits serves all tests; none of them leaves anything behind that another one would see.
"""

from collections.abc import Iterator

import grpc
import pytest
from google.protobuf.message import Message

from raftcache.admin.v1 import admin_pb2
from raftcache.flow_control.shares import allowance
from raftcache.statemachine.model.slots import slot_of
from raftcache.v1 import kv_pb2, kv_pb2_grpc, types_pb2
from tests.framework.network.grpc_errors import refused
from tests.framework.processes.cluster import Cluster, Node, running, wait_until

CONNECTIONS_MAX = 5
IN_FLIGHT_MAX = 300
MIB = 1 << 20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node, two shards, few connections, few requests in flight."""
    settings = {"limits.connections_max": CONNECTIONS_MAX, "limits.in_flight_requests_max": IN_FLIGHT_MAX}
    settings |= {"limits.value_bytes_max": "1MiB"} | {
        f"limits.{what}_bytes_max": "4MiB" for what in ("batch", "transaction")
    }
    with running(tmp_path_factory.mktemp("input"), nodes=1, shards=2, settings=settings) as cluster:
        yield cluster


@pytest.fixture
def node(cluster: Cluster) -> Node:
    return cluster.nodes[0]


@pytest.fixture
def kv(cluster: Cluster) -> kv_pb2_grpc.KvServiceStub:
    return cluster.kv(cluster.nodes[0])


def get(key: bytes) -> kv_pb2.Operation:
    return kv_pb2.Operation(get=kv_pb2.GetRequest(key=key))


def put(key: bytes, value: bytes = b"v") -> kv_pb2.Operation:
    return kv_pb2.Operation(put=kv_pb2.PutRequest(key=key, value=value))


BAD = {
    "key too long": (
        "Put",
        kv_pb2.PutRequest(key=b"k" * 65_537),
        "KEY_TOO_LONG",
        ("65537 bytes", "the server allows 65536", "shorten"),
    ),
    "key of a read too long": ("Get", kv_pb2.GetRequest(key=bytes(MIB + 1)), "KEY_TOO_LONG", ("cannot exist",)),
    "empty key": ("Put", kv_pb2.PutRequest(value=b"v"), "INVALID_REQUEST", ("the key is empty", "at least one byte")),
    "value too large": (
        "Put",
        kv_pb2.PutRequest(key=b"k", value=bytes(MIB + 1)),
        "VALUE_TOO_LARGE",
        (f"{MIB + 1} bytes", f"limits.value_bytes_max allows {MIB}", "split"),
    ),
    "unknown consistency": (
        "Get",
        kv_pb2.GetRequest(key=b"k", consistency=9),  # type: ignore[arg-type]
        "INVALID_REQUEST",
        ("consistency", "9"),
    ),
    "unknown comparison": (
        "Put",
        kv_pb2.PutRequest(key=b"k", conditions=[types_pb2.Condition(version=1, comparison=77)]),  # type: ignore[arg-type]
        "INVALID_REQUEST",
        ("comparison", "77"),
    ),
    "TTL of 0": ("Put", kv_pb2.PutRequest(key=b"k", ttl_ms=0), "INVALID_REQUEST", ("TTL is 0", "Leave it out")),
    "too many operations": (
        "Batch",
        kv_pb2.BatchRequest(operations=[get(b"k")] * 1001),
        "BATCH_TOO_LARGE",
        ("1001", "allows 1000"),
    ),
    "too many bytes": (
        "Batch",
        kv_pb2.BatchRequest(operations=[put(b"k", bytes(MIB))] * 4),
        "BATCH_TOO_LARGE",
        (f"allows {4 * MIB}",),
    ),
    "keys of two slots": (
        "Transaction",
        kv_pb2.TransactionRequest(then=[put(b"alice"), put(b"bob")]),
        "CROSS_SLOT",
        (
            f"b'alice' (slot {slot_of(b'alice')})",
            f"b'bob' (slot {slot_of(b'bob')})",
            "common part in braces",
            "{user1}name",
        ),
    ),
    "transaction without a key": ("Transaction", kv_pb2.TransactionRequest(), "INVALID_REQUEST", ("names no key",)),
    "page token of nobody": ("Scan", kv_pb2.ScanRequest(page_token=b"x"), "INVALID_REQUEST", ("page token",)),
}


@pytest.mark.parametrize("name", BAD)
def test_bad_request_is_refused_with_reason_and_words(kv: kv_pb2_grpc.KvServiceStub, name: str) -> None:
    """A bad request gets a definite, non-retryable INVALID_ARGUMENT with a message that names the limit or field."""
    method, request, reason, words = BAD[name]
    refusal = refused(lambda: getattr(kv, method)(request, timeout=60))
    assert (grpc.StatusCode.INVALID_ARGUMENT, reason) == (refusal.code, refusal.reason), refusal
    assert ("true", "false") == (refusal.facts["definite"], refusal.facts["retryable"])
    assert refusal.retry_after_ms is None
    for word in words:
        assert word in refusal.message, refusal.message


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("OpenSession", kv_pb2.OpenSessionRequest(shard=99)),
        ("CloseSession", kv_pb2.CloseSessionRequest(shard=99, session=1)),
        ("Scan", kv_pb2.ScanRequest(shard=99)),
    ],
    ids=["open", "close", "scan"],
)
def test_shard_that_is_not_there_is_not_waited_for(
    kv: kv_pb2_grpc.KvServiceStub, method: str, request_: Message
) -> None:
    """A request for an unknown shard gets a definite WRONG_SHARD at once, with a hint at where to look."""
    refusal = refused(lambda: getattr(kv, method)(request_, timeout=60))
    assert (grpc.StatusCode.ABORTED, "WRONG_SHARD") == (refusal.code, refusal.reason), refusal
    assert "99" == refusal.facts["shard"]
    assert "no shard 99" in refusal.message
    assert "ShardMap" in refusal.message


@pytest.mark.parametrize("name", ["key too long", "value too large", "too many operations"])
def test_limit_travels_as_facts_for_programs(kv: kv_pb2_grpc.KvServiceStub, name: str) -> None:
    """Setting, limit and actual number are metadata, so that a program need not read the sentence."""
    method, request, _, _ = BAD[name]
    facts = refused(lambda: getattr(kv, method)(request, timeout=60)).facts
    assert facts["setting"].startswith("limits."), facts
    assert int(facts["actual"]) == int(facts["limit"]) + 1, facts


def test_largest_key_and_value_are_taken(kv: kv_pb2_grpc.KvServiceStub) -> None:
    """A key and a value exactly at the limit are accepted, and so is an empty value."""
    key, value = b"k" * 65_536, bytes(MIB)
    assert kv.Put(kv_pb2.PutRequest(key=key, value=value), timeout=60).succeeded
    assert value == kv.Get(kv_pb2.GetRequest(key=key), timeout=60).entry.value
    assert kv.Put(kv_pb2.PutRequest(key=b"empty"), timeout=60).succeeded
    response = kv.Get(kv_pb2.GetRequest(key=b"empty"), timeout=60)
    assert response.HasField("entry")
    assert b"" == response.entry.value


def test_message_far_beyond_the_limit_is_refused_unread(kv: kv_pb2_grpc.KvServiceStub) -> None:
    """A message far beyond the limit is refused unread, and the error names the limit of a value."""
    request = kv_pb2.PutRequest(key=b"k", value=bytes(8 * MIB))
    refusal = refused(lambda: kv.Put(request, timeout=60))
    assert (grpc.StatusCode.INVALID_ARGUMENT, "VALUE_TOO_LARGE") == (refusal.code, refusal.reason)
    assert str(MIB) == refusal.facts["limit"]


def test_malformed_message_is_refused(cluster: Cluster, node: Node) -> None:
    """Bytes that do not parse get INVALID_REQUEST, and the node goes on."""
    call = cluster.channel(node.address).unary_unary("/raftcache.v1.KvService/Put")
    refusal = refused(lambda: call(b"\xff\xff\xff", timeout=60))
    assert (grpc.StatusCode.INVALID_ARGUMENT, "INVALID_REQUEST") == (refusal.code, refusal.reason)


def test_unknown_field_of_a_newer_client_is_ignored(kv: kv_pb2_grpc.KvServiceStub) -> None:
    """A field that this release does not know is ignored, as protobuf prescribes."""
    request = kv_pb2.GetRequest.FromString(kv_pb2.GetRequest(key=b"k").SerializeToString() + b"\xc2\x3e\x01x")
    assert kv.Get(request, timeout=60).header.index > 0


@pytest.mark.parametrize(
    ("method", "request_", "words"),
    [
        (
            "ChangeReplicas",
            admin_pb2.ChangeReplicasRequest(shard=1, action=77, node=1),  # type: ignore[arg-type]
            ("action",),
        ),
        (
            "ChangeReplicas",
            admin_pb2.ChangeReplicasRequest(shard=99, action="REPLICA_ACTION_ADD", node=1),
            ("shard 99",),
        ),
        ("TransferLeader", admin_pb2.TransferLeaderRequest(shard=99), ("no shard 99",)),
        ("JoinNode", admin_pb2.JoinNodeRequest(peer_address="nowhere"), ("'nowhere'", "host:port")),
    ],
    ids=["unknown action", "change in no shard", "leader of no shard", "address that is none"],
)
def test_bad_admin_request_is_refused_with_a_message(
    cluster: Cluster, node: Node, method: str, request_: Message, words: tuple[str, ...]
) -> None:
    """A bad admin request gets INVALID_REQUEST and a message that says what to correct."""
    refusal = refused(lambda: getattr(cluster.admin(node), method)(request_, timeout=60))
    assert (grpc.StatusCode.INVALID_ARGUMENT, "INVALID_REQUEST") == (refusal.code, refusal.reason), refusal
    for word in words:
        assert word in refusal.message, refusal.message


def test_bad_operation_in_a_batch_fails_alone(kv: kv_pb2_grpc.KvServiceStub) -> None:
    """A bad operation gets the same error as a single call would, and the rest of its batch succeeds."""
    request = kv_pb2.BatchRequest(
        operations=[put(b"batch/1"), put(b""), put(b"batch/3", bytes(MIB + 1)), get(b"batch/1")]
    )
    one, empty, large, read = kv.Batch(request, timeout=60).results
    assert one.put.succeeded
    assert "INVALID_REQUEST" == empty.error.reason
    assert ("VALUE_TOO_LARGE", "limits.value_bytes_max") == (large.error.reason, large.error.metadata["setting"])
    assert large.error.definite
    assert not large.error.retryable
    assert b"v" == read.get.entry.value


def test_bad_batch_on_a_stream_fails_alone(kv: kv_pb2_grpc.KvServiceStub) -> None:
    """A refused batch gets an error under its id, and the stream goes on."""
    requests = [
        kv_pb2.PipelineRequest(request_id=1, operations=[put(b"stream")]),
        kv_pb2.PipelineRequest(request_id=2, operations=[get(b"stream")] * 1001),
        kv_pb2.PipelineRequest(request_id=3, operations=[put(b"stream/4"), put(b"x" * 65_537)]),
    ]
    responses = {response.request_id: response for response in kv.Pipeline(iter(requests), timeout=60)}
    assert responses[1].results[0].put.succeeded
    assert "BATCH_TOO_LARGE" == responses[2].error.reason
    assert ["put", "error"] == [result.WhichOneof("result") for result in responses[3].results]
    assert "KEY_TOO_LONG" == responses[3].results[1].error.reason


def test_number_is_expected_where_something_else_is_stored(kv: kv_pb2_grpc.KvServiceStub) -> None:
    """An increment of a text is refused at apply, definite, and changes nothing."""
    kv.Put(kv_pb2.PutRequest(key=b"text", value=b"seven"), timeout=60)
    refusal = refused(lambda: kv.Increment(kv_pb2.IncrementRequest(key=b"text"), timeout=60))
    assert ("INVALID_REQUEST", "true") == (refusal.reason, refusal.facts["definite"])
    assert b"seven" == kv.Get(kv_pb2.GetRequest(key=b"text"), timeout=60).entry.value


@pytest.mark.slow
def test_unknown_session_is_refused(kv: kv_pb2_grpc.KvServiceStub) -> None:
    """A write with the stamp of an unknown session gets SESSION_EXPIRED and is not applied."""
    stamp = types_pb2.SessionStamp(session=987654321, sequence=1, first_unacked=1)
    refusal = refused(lambda: kv.Put(kv_pb2.PutRequest(key=b"stamped", value=b"v", stamp=stamp), timeout=60))
    assert (grpc.StatusCode.FAILED_PRECONDITION, "SESSION_EXPIRED") == (refusal.code, refusal.reason)
    assert not kv.Get(kv_pb2.GetRequest(key=b"stamped"), timeout=60).HasField("entry")


@pytest.mark.slow
def test_requests_beyond_the_limit_in_flight_are_told_to_come_later(kv: kv_pb2_grpc.KvServiceStub, node: Node) -> None:
    """Requests beyond the in-flight limit get a definite OVERLOADED that names the setting and its value."""
    operations = [put(b"flood/%d" % number) for number in range(3 * IN_FLIGHT_MAX)]
    for operation in operations:
        # Plain puts are one request for all of them.
        operation.put.return_previous = True
    results = kv.Batch(kv_pb2.BatchRequest(operations=operations), timeout=60).results
    served = [result for result in results if result.WhichOneof("result") == "put"]
    refused_ = [result.error for result in results if result.WhichOneof("result") == "error"]
    # A batch is submitted over several turns of the event loop, so its first responses may free capacity for later puts.
    share = allowance(IN_FLIGHT_MAX, held_by_others=0, owner=1)
    assert {"put"} == {result.WhichOneof("result") for result in results[:share]}
    assert 0 < len(refused_) == len(operations) - len(served)
    assert {"OVERLOADED"} == {error.reason for error in refused_}
    assert all(error.definite and error.retryable for error in refused_)
    assert f"the limit is {IN_FLIGHT_MAX}" in refused_[0].message
    assert len(refused_) == node.metric("raftcache_rpc_overloaded_total")
    assert 0 == node.metric("raftcache_rpc_inflight"), "what was refused holds nothing"


@pytest.mark.slow
def test_connections_beyond_the_limit_are_refused_and_the_others_served(
    kv: kv_pb2_grpc.KvServiceStub, node: Node
) -> None:
    """A full node names its limit to further clients, keeps those it has, and takes another as soon as one has left."""
    request = kv_pb2.GetRequest(key=b"k")
    kv.Get(request, timeout=60)  # this test's own connection is one of them
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_reconnect_backoff_ms", 100)]
    channels = [grpc.insecure_channel(node.address, options) for _ in range(CONNECTIONS_MAX + 1)]
    try:
        stubs = [kv_pb2_grpc.KvServiceStub(channel) for channel in channels]
        for stub in stubs[: CONNECTIONS_MAX - 1]:
            stub.Get(request, timeout=60)
        turned_away = refused(lambda: stubs[CONNECTIONS_MAX - 1].Get(request, timeout=60))
        assert (grpc.StatusCode.UNAVAILABLE, "UNAVAILABLE") == (turned_away.code, turned_away.reason), turned_away
        assert f"limits.connections_max: {CONNECTIONS_MAX}" in turned_away.message
        for stub in [kv, *stubs[: CONNECTIONS_MAX - 1]]:
            stub.Get(request, timeout=60)
        # The one that was turned away keeps dialling, and would take the place that becomes free.
        channels[CONNECTIONS_MAX - 1].close()
        channels[0].close()

        def taken() -> bool:
            try:
                stubs[CONNECTIONS_MAX].Get(request, timeout=1)
            except grpc.RpcError:
                return False
            return True

        wait_until(taken, "another client to be taken")
    finally:
        for channel in channels:
            channel.close()
