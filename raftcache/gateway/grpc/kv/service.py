"""`raftcache.v1.KvService`: lists of calls in, one list of requests to the node, lists of answers out.

    front ─ [Call] ─► _Attachment.submit ─ [Request] ─► node
    front ◄ [Answer] ─ _Attachment.deliver ◄ [Reply] ─┘

Rules of this file:
- the hot path is one pass over the list: parse, check, append. Refused calls are answered at once, in one list;
- a call reaches the node only if its cluster is this one, its deadline lies ahead, its caller is authorized, and
  `Operation.check` accepts it;
- a scan, a stream and a batch of mixed operations are each a `ReplySink` of their own; single operations and batches of plain
  puts share the attachment's.
"""

from collections.abc import Callable
from typing import Final

from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.kv.batch import Batch, BatchRunner
from raftcache.gateway.grpc.kv.convert import (
    SERVICE,
    TRANSLATIONS,
    Decoded,
    Translation,
    decode,
    encode_reply,
    failure_of,
    move,
)
from raftcache.gateway.grpc.kv.fast_decode import plain_key, plain_put, split_namespace
from raftcache.gateway.grpc.kv.pipeline import Pipeline
from raftcache.gateway.grpc.kv.put_batch import Part, put_batch
from raftcache.gateway.grpc.kv.ranges import RoundsCall, delete_range, random_key
from raftcache.gateway.grpc.kv.response_limit import reply_bytes_max, transaction_reply
from raftcache.gateway.grpc.kv.scan import ScanCall, client_shard
from raftcache.gateway.grpc.server.handlers import Answer, Call, CallSink, Refusal, StreamSink
from raftcache.gateway.grpc.server.parsing import parse, parse_batch
from raftcache.gateway.grpc.server.status import refusal_of
from raftcache.gateway.routes import RoutingTable
from raftcache.ids import NodeId, ShardId, Slot
from raftcache.shard.request import Consistency, Reply, Request
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.operations import (
    CloseSession,
    Get,
    LeaseOperation,
    OpenSession,
    Operation,
    Put,
    Transaction,
    value_bytes,
)
from raftcache.v1 import kv_pb2, shard_map_pb2

_SINGLES: Final = {
    translation.method: translation
    for translation in TRANSLATIONS
    if translation.field or issubclass(translation.operation, LeaseOperation)
}
"""The methods that are one operation each."""

PIPELINE = f"/{SERVICE}/Pipeline"


class KvService:
    """The service; one for all fronts of a node. Is a `UnaryService` and, for `Pipeline`, a `StreamService`."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    @property
    def unary_methods(self) -> tuple[str, ...]:
        """The full names of all unary methods."""
        return (*_SINGLES, *_OTHERS)

    def attach(self, sink: CallSink) -> Callable[[list[Call]], None]:
        """Connects a front."""
        return _Attachment(self._gateway, sink).submit

    def open(self, call: Call, sink: StreamSink) -> Pipeline:
        """Begins a `Pipeline`."""
        return Pipeline(self._gateway, call, sink)


_Token = tuple[Call, Operation]


LARGE_RESULTS_BYTES: Final = 8 << 20
"""Reading so many bytes of values takes 10 ms or more, and serialising them as long again."""
READS_AT_ONCE: Final = 32
"""Answers to reads leave in pieces of this many, so that clients send their next reads while the rest is encoded. Throughput of gets
rises by a quarter at 64 outstanding, by a third at 256. Writes are answered together: they share an fdatasync anyway."""


class _Attachment:
    """The service as one front uses it. Is the `ReplySink` of single operations and of batches of plain puts."""

    def __init__(self, gateway: Gateway, sink: CallSink) -> None:
        self._gateway = gateway
        self._sink = sink
        self._requests: list[Request] = []
        """Requests made of the current list of calls."""
        self._answers: list[Answer] = []
        """Answers to calls that need no request. Both are empty between calls of `submit`."""
        self._table: RoutingTable | None = None
        self._shard_map_bytes = b""
        """The table as last sent: after a change of leaders all clients ask for it at once."""

    def submit(self, calls: list[Call]) -> None:
        """Takes calls; each is answered through the sink, at once or later."""
        gateway = self._gateway
        now_ns = gateway.clock.monotonic_ns()
        cluster = gateway.routes.cluster()
        for call in calls:
            try:
                if call.peer.cluster != cluster:
                    gateway.check_cluster(call.peer.cluster)
                deadline_ns = gateway.deadline_of(call.deadline_ns, now_ns)
                gateway.check_bytes(call.method, call.message)
                single = _SINGLES.get(call.method)
                if single is not None:
                    self._single(call, single, deadline_ns)
                else:
                    _OTHERS[call.method](self, call, deadline_ns)
            except RaftCacheError as error:
                self._answers.append((call, refusal_of(error)))
        requests, self._requests = self._requests, []
        answers, self._answers = self._answers, []
        if requests:
            gateway.node.submit(requests, self)
        if answers:
            self._sink.deliver(answers)

    def deliver(self, replies: list[Reply]) -> None:
        """Takes the node's replies."""
        answers: list[Answer] = []
        again: list[Request] = []
        hints = self._gateway.routes.hint
        for reply in replies:
            part = reply.token
            if type(part) is Part:
                again += part.batch.take(part.positions, reply)
                results = part.batch.answer()
                if results is not None:
                    answers.append((part.batch.call, results))
                continue
            call, operation = _token_of(reply)
            if len(answers) >= READS_AT_ONCE and not operation.writes():
                self._sink.deliver(answers)
                answers = []
            failure = failure_of(reply)
            if failure is not None:
                answers.append((call, refusal_of(failure, reply.shard)))
            elif type(operation) is Transaction:
                if not self._answers_later(call, operation, reply):
                    answers.append((call, self._transaction_reply(call, operation, reply)))
            else:
                # A single value passes whatever its size: whoever stores such values has clients that receive them.
                answers.append((call, encode_reply(operation, reply, hints)))
        if again:
            self._gateway.node.submit(again, self)
        if answers:
            self._sink.deliver(answers)

    def _answers_later(self, call: Call, transaction: Transaction, reply: Reply) -> bool:
        """Schedules the response to a transaction with large results for a later event loop iteration, and returns
        whether it did. If it returns False, the caller must respond now.

        The waiting results count against `limits.in_flight_bytes_max`. Results that do not fit are not postponed.
        """
        gateway = self._gateway
        size = 0 if isinstance(reply.result, RaftCacheError) else value_bytes(reply.result)
        if size <= LARGE_RESULTS_BYTES or gateway.unfinished.bytes + size > gateway.settings.unfinished_bytes_max:
            return False

        def answer() -> None:
            gateway.unfinished.bytes -= size
            self._answer(call, self._transaction_reply(call, transaction, reply))

        gateway.unfinished.bytes += size
        gateway.budget.defer(answer)
        return True

    def _transaction_reply(self, call: Call, transaction: Transaction, reply: Reply) -> bytes:
        hints, values_max = self._gateway.routes.hint, self._gateway.settings.batch_reply_bytes_max
        return transaction_reply(transaction, reply, hints, call.peer, values_max=values_max)

    def _single(self, call: Call, single: Translation, deadline_ns: int) -> None:
        gateway = self._gateway
        decoded = _plain(single, call.message) or self._decoded(single, call.message)
        request = gateway.request(call.peer, single.method, decoded, deadline_ns)
        token: _Token = (call, request.operation)
        request.token = token
        self._requests.append(request)

    def _decoded(self, single: Translation, message: bytes) -> Decoded:
        routes = self._gateway.routes
        rest, name = split_namespace(message)
        decoded = _plain(single, rest) if name else None
        if decoded is None:
            return decode(single, parse(single.request.FromString, message), routes)
        move(decoded[0], routes.namespace(name))
        return decoded

    def _scan(self, call: Call, deadline_ns: int) -> None:
        ScanCall(self._gateway, call, self._answer).begin(deadline_ns)

    def _delete_range(self, call: Call, deadline_ns: int) -> None:
        RoundsCall(self._gateway, call, delete_range(self._gateway, call), deadline_ns, self._answer).begin()

    def _random_key(self, call: Call, deadline_ns: int) -> None:
        RoundsCall(self._gateway, call, random_key(self._gateway, call), deadline_ns, self._answer).begin()

    def _batch(self, call: Call, deadline_ns: int) -> None:
        gateway = self._gateway
        puts = put_batch(gateway, call, deadline_ns)
        if puts is not None:
            self._requests += puts.requests()
            return
        operations_max = gateway.settings.batch_operations_max
        request, operations = parse_batch(kv_pb2.BatchRequest.FromString, call.message, operations_max)
        gateway.check_count(len(operations))
        batch = Batch(kv_pb2.BatchResponse(), len(operations), len(call.message), reply_bytes_max(call.peer))

        def on_complete(_: list[Batch]) -> None:
            self._answer(call, batch.encoded())

        runner = BatchRunner(gateway, call.peer, on_complete)
        runner.add(batch, operations, request.namespace, deadline_ns)
        if batch.remaining:
            runner.flush()
        else:
            self._answers.append((call, batch.encoded()))

    def _open_session(self, call: Call, deadline_ns: int) -> None:
        request = parse(kv_pb2.OpenSessionRequest.FromString, call.message)
        target = request.WhichOneof("target")
        shard: ShardId | None = None
        slot = SHARD_WIDE
        if target == "key":
            slot = slot_of(request.key)
        elif target == "shard":
            shard = client_shard(self._gateway, request.shard)
        else:
            raise InvalidRequest("name the shard of the session, or a key in it", metadata={"field": "target"})
        self._ask(call, OpenSession(), deadline_ns, slot=slot, shard=shard)

    def _close_session(self, call: Call, deadline_ns: int) -> None:
        request = parse(kv_pb2.CloseSessionRequest.FromString, call.message)
        shard = client_shard(self._gateway, request.shard)
        self._ask(call, CloseSession(request.session), deadline_ns, slot=SHARD_WIDE, shard=shard)

    def _ask(self, call: Call, operation: Operation, deadline_ns: int, *, slot: Slot, shard: ShardId | None) -> None:
        """Asks a shard that the call names."""
        operation.check(self._gateway.kv_limits)
        self._gateway.authorize(call.peer, call.method, operation)
        token: _Token = (call, operation)
        traceparent = self._gateway.traceparent(call.peer)
        self._requests.append(Request(token, operation, slot, deadline_ns, shard=shard, traceparent=traceparent))

    def _shard_map(self, call: Call, deadline_ns: int) -> None:
        gateway = self._gateway
        parse(shard_map_pb2.ShardMapRequest.FromString, call.message)
        gateway.authorizer.authorize(call.peer, call.method, ())
        table = gateway.routes.table()
        if table is not self._table:
            self._table, self._shard_map_bytes = table, _encoded(table)
        self._answers.append((call, self._shard_map_bytes))

    def _answer(self, call: Call, answer: bytes | Refusal) -> None:
        self._sink.deliver([(call, answer)])


_OTHERS: Final[dict[str, Callable[[_Attachment, Call, int], None]]] = {
    f"/{SERVICE}/Scan": _Attachment._scan,
    f"/{SERVICE}/DeleteRange": _Attachment._delete_range,
    f"/{SERVICE}/RandomKey": _Attachment._random_key,
    f"/{SERVICE}/Batch": _Attachment._batch,
    f"/{SERVICE}/OpenSession": _Attachment._open_session,
    f"/{SERVICE}/CloseSession": _Attachment._close_session,
    f"/{SERVICE}/ShardMap": _Attachment._shard_map,
}
"""The unary methods that are no single operation."""


def _plain(single: Translation, message: bytes) -> Decoded | None:
    """What the two most frequent requests ask for; None where it is anything else."""
    if single.operation is Put:
        put = plain_put(message)
        if put is not None:
            key, value, ttl_ms, stamp = put
            if stamp is not None:
                stamp.check()
            return Put(key, value, ttl_ms=ttl_ms), stamp, Consistency.LINEARIZABLE
    elif single.operation is Get:
        key_alone = plain_key(message)
        if key_alone is not None:
            return Get(key_alone), None, Consistency.LINEARIZABLE
    return None


def _encoded(table: RoutingTable) -> bytes:
    addresses: dict[NodeId, str] = {node.node: node.client_address for node in table.nodes}
    response = shard_map_pb2.ShardMapResponse(epoch=table.epoch, cluster=table.cluster, answered_by=table.this_node)
    for shard in table.shards:
        route = response.shards.add(
            shard=shard.shard,
            leader_node=shard.leader_node,
            leader_address=addresses.get(shard.leader_node, ""),
            replica_nodes=shard.replica_nodes,
        )
        for lo, hi in shard.ranges:
            route.ranges.add(lo=lo, hi=hi)
    for node in table.nodes:
        response.nodes.add(node=node.node, client_address=node.client_address, name=node.name)
    data: bytes = response.SerializeToString()
    return data


def _token_of(reply: Reply) -> _Token:
    token = reply.token
    assert isinstance(token, tuple), f"the token of a call came back as {token!r}"
    return token
