"""Every operation passes the authorization hook, with the right method, keys and access."""

from collections.abc import Sequence
from dataclasses import replace

import pytest
from google.protobuf.message import Message

from raftcache.errors import PermissionDenied
from raftcache.gateway.caller import Peer
from raftcache.gateway.grpc.kv.convert import CONVERTERS
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.statemachine.operations import KeyAccess
from raftcache.v1 import kv_pb2, shard_map_pb2, types_pb2
from tests.framework.gateway.caller import Caller, get_item, put_item
from tests.framework.gateway.memory_node import MemoryNode
from tests.framework.gateway.pipeline_client import Client

EXISTS = types_pb2.Condition(exists=True)


class ReadsOnly:
    """Allows whatever writes no key, and remembers what it was asked."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, str]] = []

    def authorize(self, peer: Peer, method: str, accesses: Sequence[KeyAccess]) -> None:
        assert "nowhere" == peer.address
        self.asked.append((method.rpartition("/")[2], " ".join(map(described, accesses))))
        if any(access.writes for access in accesses):
            raise PermissionDenied("reads only")


def described(access: KeyAccess) -> str:
    """`rw:k` for a key that is read and written, `r:a-c` for a range, `r:a-` for one without end."""
    kind = "r" * access.reads + "w" * access.writes
    if access.hi == access.lo + b"\0":
        return f"{kind}:{access.lo.decode()}"
    return f"{kind}:{access.lo.decode()}-{(access.hi or b'').decode()}"


@pytest.fixture
def hook() -> ReadsOnly:
    return ReadsOnly()


@pytest.fixture
def caller(hook: ReadsOnly) -> Caller:
    node = MemoryNode()
    return Caller(node, replace(node.gateway(), authorizer=hook))


def transaction(*, then: Sequence[kv_pb2.Operation] = (), otherwise: Sequence[kv_pb2.Operation] = ()) -> Message:
    condition = types_pb2.Condition(key=b"{t}c", exists=True)
    return kv_pb2.TransactionRequest(conditions=[condition], then=then, otherwise=otherwise)


READS: list[tuple[str, Message, str]] = [
    ("Get", kv_pb2.GetRequest(key=b"k"), "r:k"),
    ("Scan", kv_pb2.ScanRequest(lo=b"a", hi=b"c"), "r:a-c"),
    ("Scan", kv_pb2.ScanRequest(lo=b"a"), "r:a-"),
    ("Transaction", transaction(then=[get_item(b"{t}1")]), "r:{t}c r:{t}1"),
    ("OpenSession", kv_pb2.OpenSessionRequest(key=b"k"), ""),
    ("ShardMap", shard_map_pb2.ShardMapRequest(), ""),
]
WRITES: list[tuple[str, Message, str]] = [
    ("Put", kv_pb2.PutRequest(key=b"k"), "w:k"),
    ("Put", kv_pb2.PutRequest(key=b"k", return_previous=True), "rw:k"),
    ("Put", kv_pb2.PutRequest(key=b"k", conditions=[EXISTS]), "rw:k"),
    ("Delete", kv_pb2.DeleteRequest(key=b"k"), "w:k"),
    ("Delete", kv_pb2.DeleteRequest(key=b"k", return_previous=True), "rw:k"),
    ("Delete", kv_pb2.DeleteRequest(key=b"k", conditions=[EXISTS]), "rw:k"),
    ("CompareAndSwap", kv_pb2.CompareAndSwapRequest(key=b"k"), "rw:k"),
    ("Increment", kv_pb2.IncrementRequest(key=b"k"), "rw:k"),
    ("Transaction", transaction(then=[put_item(b"{t}1", b"")]), "r:{t}c w:{t}1"),
    ("Transaction", transaction(otherwise=[get_item(b"{t}1"), put_item(b"{t}2", b"")]), "r:{t}c r:{t}1 w:{t}2"),
]


@pytest.mark.parametrize(("method", "request_", "accesses"), READS)
def test_a_read_is_authorized_as_a_read(
    caller: Caller, hook: ReadsOnly, method: str, request_: Message, accesses: str
) -> None:
    """A caller with read access may run every operation that only reads."""
    assert not isinstance(caller.answer(method, request_), ErrorStatus)
    assert [(method, accesses)] == hook.asked


@pytest.mark.parametrize(("method", "request_", "accesses"), WRITES)
def test_a_write_is_authorized_as_a_write(
    caller: Caller, hook: ReadsOnly, method: str, request_: Message, accesses: str
) -> None:
    """A forbidden write is refused before it reaches the node, and the data that it would return counts as a read."""
    assert "PERMISSION_DENIED" == caller.refused(method, request_)
    assert [(method, accesses)] == hook.asked
    assert [] == caller.node.submitted


FIELDS = {translation.operation.__name__: translation.field for translation in CONVERTERS if translation.field}
BATCHED = [row for row in READS + WRITES if row[0] in FIELDS]
ITEMS = [kv_pb2.Operation(**{FIELDS[method]: request}) for method, request, _ in BATCHED]  # type: ignore[arg-type]
REASONS = ["PERMISSION_DENIED" if "w:" in accesses else "" for _, _, accesses in BATCHED]


def test_each_operation_of_a_batch_is_authorized(caller: Caller, hook: ReadsOnly) -> None:
    """Each operation of a batch is authorized under the method that it would have as a single call."""
    assert REASONS == [result.error.reason for result in caller.batch(*ITEMS)]
    assert [(method, accesses) for method, _, accesses in BATCHED] == hook.asked


def test_each_operation_of_a_pipeline_is_authorized(hook: ReadsOnly) -> None:
    """Each operation of a pipeline is authorized as in a batch."""
    node = MemoryNode()
    client = Client(node, gateway=replace(node.gateway(), authorizer=hook))
    client.request(1, *ITEMS)
    assert REASONS == [result.error.reason for result in client.received[0].results]
    assert [(method, accesses) for method, _, accesses in BATCHED] == hook.asked


@pytest.mark.parametrize("stamped", [False, True])
def test_plain_puts_are_authorized_before_they_are_merged(caller: Caller, hook: ReadsOnly, stamped: bool) -> None:
    """The fast path for batches of puts does not bypass authorization."""
    puts = [put_item(b"k%d" % number, b"v") for number in range(3)]
    if stamped:
        for number, item in enumerate(puts, 1):
            item.put.stamp.CopyFrom(types_pb2.SessionStamp(session=5, sequence=number, first_unacked=1))
    assert ["PERMISSION_DENIED"] * 3 == [result.error.reason for result in caller.batch(*puts)]
    assert ("Put", "w:k0 w:k1 w:k2") == hook.asked[0]
    assert [] == caller.node.submitted
