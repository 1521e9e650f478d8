"""Converts protobuf requests to the state machine's operations, and their results to protobuf responses.

Rules of this file:
- Each operation is listed once, in `CONVERTERS`. Single calls, batches, pipelines and transactions all use that table.
- Only the form is converted. `Operation.check` checks limits, reserved fields and slots, for every protocol alike.
- An enum value that this release does not know is refused, never treated as the default.
- Results are written into an existing message, so that single calls and the items of a batch share the code.
- A result of the wrong type for its operation is a bug in the node, and fails an assertion.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.gateway.caller import Peer
from raftcache.gateway.gateway import Decoded, Gateway
from raftcache.gateway.grpc.kv.convert_leases import LEASE_CONVERSIONS
from raftcache.gateway.grpc.kv.fast_encode import fast_encode_response
from raftcache.gateway.grpc.server.parsing import unknown_enum_error
from raftcache.gateway.grpc.server.status import fill_detail
from raftcache.gateway.routes import LeaderHints
from raftcache.shard.request import Consistency, Reply, failure_of
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN
from raftcache.statemachine.model.ttl import bad_ttl_error
from raftcache.statemachine.operations import (
    DEFAULT_NAMESPACE,
    Append,
    AppendResult,
    CloseSession,
    CompareAndSwap,
    Comparison,
    Condition,
    ConditionKind,
    Delete,
    Failure,
    Get,
    GetResult,
    Increment,
    IncrementResult,
    KeyEntry,
    KeyOperation,
    LeaseOperation,
    OpenSession,
    Operation,
    OutOfBoundsResult,
    Put,
    Result,
    SessionResult,
    SessionStamp,
    TimeToLive,
    Touch,
    Transaction,
    TransactionResult,
    TtlKind,
    WriteResult,
)
from raftcache.v1 import kv_pb2, lease_pb2, types_pb2

SERVICE: Final = "raftcache.v1.KvService"

_BATCH_FIELDS = {
    field.message_type.name: field.name for field in kv_pb2.Operation.DESCRIPTOR.fields if field.message_type
}

_CONSISTENCIES = {
    types_pb2.CONSISTENCY_UNSPECIFIED: Consistency.LINEARIZABLE,
    types_pb2.CONSISTENCY_LINEARIZABLE: Consistency.LINEARIZABLE,
    types_pb2.CONSISTENCY_STALE: Consistency.STALE,
}

_COMPARISONS = {
    types_pb2.COMPARISON_UNSPECIFIED: Comparison.EQUAL,
    types_pb2.COMPARISON_EQUAL: Comparison.EQUAL,
    types_pb2.COMPARISON_NOT_EQUAL: Comparison.NOT_EQUAL,
    types_pb2.COMPARISON_GREATER: Comparison.GREATER,
    types_pb2.COMPARISON_LESS: Comparison.LESS,
}

_NUMERIC_CONDITIONS = {
    "version": ConditionKind.VERSION,
    "mod_revision": ConditionKind.MOD_REVISION,
    "create_revision": ConditionKind.CREATE_REVISION,
}

_TTL_KINDS: Final = {
    "ttl_ms": TtlKind.FIXED,
    "sliding_ttl_ms": TtlKind.SLIDING,
    "expire_at_ms": TtlKind.UNTIL,
    "keep_ttl": TtlKind.KEEP,
    "no_ttl": TtlKind.FOREVER,
}


class Converter:
    """Converts one type of operation from its protobuf request, and its result to the protobuf response. The gRPC
    method and messages are found by the operation's class name: `Get`, `GetRequest`, `GetResponse`.
    """

    def __init__(
        self, operation: type[Operation], decode: Callable[[Any], Operation], fill: Callable[[Any, Any, Result], None]
    ) -> None:
        name = operation.__name__
        self.operation = operation
        self.method = f"/{SERVICE}/{name}"
        messages = lease_pb2 if issubclass(operation, LeaseOperation) else kv_pb2
        self.request = getattr(messages, f"{name}Request")
        self.response = getattr(messages, f"{name}Response")
        self.field = _BATCH_FIELDS.get(f"{name}Request", "")
        """The name of this operation's field in the messages `Operation` and `OperationResult`. It is empty if the
        operation is not allowed in a batch.
        """
        self.has_namespace = "namespace" in self.request.DESCRIPTOR.fields_by_name
        self.decode = decode
        """The function that builds the operation from its protobuf request. It may raise `InvalidRequest`."""
        self.fill = fill
        """`fill(response, operation, result)` writes the result into the protobuf response."""


# --- Requests -------------------------------------------------------------------------------------------------------


def _get(message: kv_pb2.GetRequest) -> Get:
    return Get(message.key, max_age_ms=message.max_age_ms)


def _ttl(message: Any) -> tuple[int, TtlKind]:
    """Returns the milliseconds and the kind of a write's `expiry`. Raises: `InvalidRequest` for a TTL of 0."""
    name = message.WhichOneof("expiry")
    given = False if name is None else getattr(message, name)
    if isinstance(given, bool):
        return 0, _TTL_KINDS[name] if given else TtlKind.FIXED
    if not given:
        raise bad_ttl_error(0)
    return given, _TTL_KINDS[name]


def _put(message: kv_pb2.PutRequest) -> Put:
    """Decodes a put. Its fencing token, if it has one, becomes the first condition."""
    key, (ttl_ms, ttl_kind) = message.key, _ttl(message)
    return Put(
        key,
        message.value,
        _guard(message, key) + _conditions(message.conditions, key),
        message.return_previous,
        ttl_ms,
        message.lease,
        ttl_kind=ttl_kind,
    )


def _delete(message: kv_pb2.DeleteRequest) -> Delete:
    """Decodes a delete. Its fencing token, if it has one, becomes the first condition."""
    key = message.key
    return Delete(key, _guard(message, key) + _conditions(message.conditions, key), message.return_previous)


def _compare_and_swap(message: kv_pb2.CompareAndSwapRequest) -> CompareAndSwap:
    """Decodes a compare-and-swap. If `expected` is unset, the key must be absent."""
    expected = message.expected if message.HasField("expected") else None
    ttl_ms, ttl_kind = _ttl(message)
    return CompareAndSwap(message.key, expected, message.value, ttl_ms, message.lease, ttl_kind=ttl_kind)


def _increment(message: kv_pb2.IncrementRequest) -> Increment:
    """Decodes an increment. The delta defaults to 1, and the bounds to those of a signed 64-bit integer."""
    delta = message.delta if message.HasField("delta") else 1
    minimum = message.minimum if message.HasField("minimum") else INTEGER_MIN
    maximum = message.maximum if message.HasField("maximum") else INTEGER_MAX
    ttl_ms, ttl_kind = _ttl(message)
    return Increment(message.key, delta, message.initial, DEFAULT_NAMESPACE, ttl_ms, ttl_kind, minimum, maximum)


def _append(message: kv_pb2.AppendRequest) -> Append:
    ttl_ms, ttl_kind = _ttl(message)
    return Append(message.key, message.value, ttl_ms, ttl_kind)


def _touch(message: kv_pb2.TouchRequest) -> Touch:
    ttl_ms, ttl_kind = _ttl(message)
    return Touch(message.key, ttl_ms, ttl_kind, message.return_previous)


def _transaction(message: kv_pb2.TransactionRequest) -> Transaction:
    """Decodes a `TransactionRequest`. Its fencing token, if it has one, becomes the first condition."""
    transaction = Transaction(
        _conditions(message.conditions, b""),
        tuple([_transaction_operation(item, "then") for item in message.then]),
        tuple([_transaction_operation(item, "otherwise") for item in message.otherwise]),
    )
    if message.HasField("guard") and (accesses := transaction.accesses()):
        transaction.conditions = _guard(message, accesses[0].lo) + transaction.conditions
    return transaction


def _guard(message: Any, key: bytes) -> tuple[Condition, ...]:
    """Returns a condition on `key` that checks the request's fencing token, or `()` if the request has no token."""
    if not message.HasField("guard"):
        return ()
    return (Condition(key, ConditionKind.GUARD, number=message.guard.token, value=message.guard.lock),)


def _transaction_operation(message: kv_pb2.Operation, branch: str) -> KeyOperation:
    """Decodes one operation in the `then` or `otherwise` branch of a transaction. Raises: `InvalidRequest` if it is not
    allowed there, or has its own namespace, session stamp or consistency.
    """
    converter, item = converter_of(message)
    operation = converter.decode(item)
    field = f"{branch}.{converter.field}"
    if not isinstance(operation, KeyOperation):
        raise InvalidRequest(f"a {converter.field} is not allowed inside a transaction", metadata={"field": field})
    if item.namespace:
        raise InvalidRequest(
            "an operation inside a transaction cannot have its own namespace: set the namespace on the transaction",
            metadata={"field": f"{field}.namespace"},
        )
    if operation.writes():
        if item.HasField("stamp"):
            raise InvalidRequest(
                "an operation inside a transaction cannot have its own stamp: set the stamp on the transaction",
                metadata={"field": f"{field}.stamp"},
            )
    elif item.consistency:
        raise InvalidRequest(
            "a read inside a transaction always reads at the transaction's revision: leave `consistency` unset",
            metadata={"field": f"{field}.consistency"},
        )
    return operation


def _conditions(messages: Sequence[types_pb2.Condition], own_key: bytes) -> tuple[Condition, ...]:
    return tuple([_condition(message, own_key) for message in messages]) if messages else ()


def _condition(message: types_pb2.Condition, own_key: bytes) -> Condition:
    """Decodes a protobuf condition. It applies to `own_key` unless it names a key. Raises: `InvalidRequest`."""
    key = message.key or own_key
    comparison = _COMPARISONS.get(message.comparison)
    if comparison is None:
        raise unknown_enum_error("conditions.comparison", message.comparison)
    name = message.WhichOneof("target")
    if name is None:
        raise InvalidRequest(
            "a condition is empty, or of a kind that this release does not know: set one of exists, version, "
            "mod_revision, create_revision, value",
            metadata={"field": "conditions.target"},
        )
    if name == "exists":
        return Condition(key, ConditionKind.EXISTS if message.exists else ConditionKind.ABSENT)
    if name == "value":
        return Condition(key, ConditionKind.VALUE, comparison, value=message.value)
    return Condition(key, _NUMERIC_CONDITIONS[name], comparison, number=getattr(message, name))


def consistency_of(number: types_pb2.Consistency.ValueType) -> Consistency:
    """Converts the protobuf enum value of a read's consistency. Raises: `InvalidRequest` if the value is unknown."""
    found = _CONSISTENCIES.get(number)
    if found is None:
        raise unknown_enum_error("consistency", number)
    return found


# --- Results --------------------------------------------------------------------------------------------------------


_VALUE_TYPES: Final = types_pb2.ValueType.values()
"""The protobuf enum value of each `ValueType`, at the index of its number."""


def fill_entry(message: types_pb2.KeyEntry, entry: KeyEntry) -> None:
    """Copies a stored key, with its value or type, revisions, lease and expiry, into the protobuf `message`."""
    message.key = entry.key
    if entry.value:
        message.value = entry.value
    elif entry.value_type:
        message.type = _VALUE_TYPES[entry.value_type]
    message.version = entry.version
    message.create_revision = entry.create_revision
    message.mod_revision = entry.mod_revision
    if entry.lease:
        message.lease = entry.lease
    if entry.expiry_ms:
        message.expiry_ms, message.ttl_ms, message.sliding_ttl_ms = entry.expiry_ms, entry.ttl_ms, entry.sliding_ms


def _fill_get(message: kv_pb2.GetResponse | kv_pb2.TimeToLiveResponse, _: Operation, result: Result) -> None:
    """Writes the key's entry into the response, or leaves `entry` unset if the key is absent."""
    assert isinstance(result, GetResult), f"a Get has the result {result}"
    if result.entry is not None:
        fill_entry(message.entry, result.entry)


def _fill_write(
    message: kv_pb2.PutResponse | kv_pb2.DeleteResponse | kv_pb2.CompareAndSwapResponse, _: Operation, result: Result
) -> None:
    assert isinstance(result, WriteResult), f"a write has the result {result}"
    message.succeeded = result.succeeded
    if result.current is not None:
        fill_entry(message.current, result.current)
    if isinstance(message, kv_pb2.CompareAndSwapResponse):
        return
    if result.previous is not None:
        fill_entry(message.previous, result.previous)
    if isinstance(message, kv_pb2.DeleteResponse):
        message.deleted = result.deleted


def _fill_increment(message: kv_pb2.IncrementResponse, _: Increment, result: Result) -> None:
    """Writes the new number or, if that would have been out of bounds, the key's current entry."""
    if isinstance(result, IncrementResult):
        message.value = result.value
        return
    assert isinstance(result, OutOfBoundsResult), f"an Increment has the result {result}"
    message.out_of_bounds = True
    if result.current is not None:
        fill_entry(message.current, result.current)


def _fill_append(message: kv_pb2.AppendResponse, _: Append, result: Result) -> None:
    assert isinstance(result, AppendResult), f"an Append has the result {result}"
    message.length = result.length


def _fill_touch(message: kv_pb2.TouchResponse, _: Touch, result: Result) -> None:
    assert isinstance(result, WriteResult), f"a Touch has the result {result}"
    message.found = result.succeeded
    if result.previous is not None:
        fill_entry(message.previous, result.previous)


def _fill_transaction(message: kv_pb2.TransactionResponse, operation: Transaction, result: Result) -> None:
    """Writes whether the conditions held, and the results of the branch that ran."""
    assert isinstance(result, TransactionResult), f"a Transaction has the result {result}"
    message.succeeded = result.succeeded
    branch = operation.then if result.succeeded else operation.otherwise
    for inner, inner_result in zip(branch, result.results, strict=True):
        add_result(message, inner, inner_result)


def add_result(message: kv_pb2.TransactionResponse, operation: Operation, result: Result) -> None:
    """Appends the result of one of a transaction's operations to the transaction's response."""
    converter = _BY_TYPE[type(operation)]
    response = getattr(message.results.add(), converter.field)
    response.SetInParent()  # An empty result must still show which type it is.
    converter.fill(response, operation, result)


def _fill_open_session(message: kv_pb2.OpenSessionResponse, _: OpenSession, result: Result) -> None:
    assert isinstance(result, SessionResult), f"an OpenSession has the result {result}"
    message.session = result.session


def _fill_close_session(message: kv_pb2.CloseSessionResponse, _: CloseSession, result: Result) -> None:
    """Writes nothing, because a `CloseSessionResponse` has only its header."""


# --- The table ------------------------------------------------------------------------------------------------------

PUT: Final = Converter(Put, _put, _fill_write)
CONVERTERS: Final[tuple[Converter, ...]] = (
    Converter(Get, _get, _fill_get),
    PUT,
    Converter(Delete, _delete, _fill_write),
    Converter(CompareAndSwap, _compare_and_swap, _fill_write),
    Converter(Increment, _increment, _fill_increment),
    Converter(Append, _append, _fill_append),
    Converter(Touch, _touch, _fill_touch),
    Converter(TimeToLive, lambda message: TimeToLive(message.key), _fill_get),
    Converter(Transaction, _transaction, _fill_transaction),
    *[Converter(*row) for row in LEASE_CONVERSIONS],
    Converter(OpenSession, lambda _: OpenSession(), _fill_open_session),
    Converter(CloseSession, lambda message: CloseSession(message.session), _fill_close_session),
)
"""The converter of every operation that a client can send, except for scans, which `scan` merges from all shards."""

_BY_TYPE: Final = {converter.operation: converter for converter in CONVERTERS}
_BY_FIELD: Final = {converter.field: converter for converter in CONVERTERS if converter.field}


def converter_of(message: kv_pb2.Operation) -> tuple[Converter, Any]:
    """Returns the converter for one item of a batch or transaction, and the request message inside it. Raises:
    `InvalidRequest` if the item is empty or unknown.
    """
    field = message.WhichOneof("operation")
    if field is None:
        raise InvalidRequest(
            "the operation is empty, or of a kind that this release does not know", metadata={"field": "operation"}
        )
    return _BY_FIELD[field], getattr(message, field)


def decode(gateway: Gateway, peer: Peer, converter: Converter, message: Any, namespace: str = "") -> Decoded:
    """Decodes a request of `peer` into (operation, session stamp or None, consistency). A request that names no
    namespace uses `namespace`, which comes from the enclosing batch.

    Raises: `InvalidRequest`; `NamespaceNotFound`; `PermissionDenied` if the client has no right in the namespace.
    """
    operation = converter.decode(message)
    if converter.has_namespace:
        set_namespace(operation, gateway.namespace_for(peer, converter.method, message.namespace or namespace))
    if type(operation) is Get and operation.max_age_ms:
        if message.consistency == types_pb2.CONSISTENCY_LINEARIZABLE:
            raise InvalidRequest(
                "a linearizable read cannot have `max_age_ms`: unset either that or `consistency`",
                metadata={"field": "max_age_ms"},
            )
        return operation, None, Consistency.STALE
    if not operation.writes():
        return operation, None, consistency_of(getattr(message, "consistency", types_pb2.CONSISTENCY_UNSPECIFIED))
    if not message.HasField("stamp"):
        return operation, None, Consistency.LINEARIZABLE
    sent = message.stamp
    stamp = SessionStamp(sent.session, sent.sequence, sent.first_unacked, after=sent.after)
    stamp.check()
    return operation, stamp, Consistency.LINEARIZABLE


def set_namespace(operation: Any, namespace: int) -> None:
    """Sets the namespace id of a freshly decoded operation and, for a transaction, of all operations in it."""
    operation.namespace = namespace
    if type(operation) is Transaction:
        for inner in operation.then + operation.otherwise:
            set_namespace(inner, namespace)


def fill_header(header: types_pb2.ResponseHeader, reply: Reply, revision: int, hints: LeaderHints) -> None:
    """Fills a response's header. It names the shard's leader only if that is another node."""
    header.shard = reply.shard
    header.index = reply.index
    header.revision = revision
    if reply.age_ms:
        header.age_ms = reply.age_ms
    hint = hints(reply.shard)
    if hint is not None:
        header.leader_address, header.epoch = hint


def fill_result(message: kv_pb2.OperationResult, operation: Operation, reply: Reply, hints: LeaderHints) -> None:
    """Writes the reply to one operation of a batch into `message`: either its result with a header, or its error."""
    failure = failure_of(reply)
    if failure is not None:
        fill_detail(message.error, failure, reply.shard)
    else:
        converter = _BY_TYPE[type(operation)]
        _fill(converter, getattr(message, converter.field), operation, reply, hints)


def encode_response(operation: Operation, reply: Reply, hints: LeaderHints) -> bytes:
    """Returns the serialised protobuf response of a unary call. `reply` must not be a failure."""
    plain = fast_encode_response(operation, reply, hints)
    if plain is not None:
        return plain
    converter = _BY_TYPE[type(operation)]
    message = converter.response()
    _fill(converter, message, operation, reply, hints)
    data: bytes = message.SerializeToString()
    return data


def _fill(converter: Converter, message: Any, operation: Operation, reply: Reply, hints: LeaderHints) -> None:
    """Writes the header and the result of a successful reply into the operation's protobuf response."""
    result = reply.result
    assert not isinstance(result, (RaftCacheError, Failure)), f"{result} is a failure: ask failure_of first"
    fill_header(message.header, reply, result.revision, hints)
    converter.fill(message, operation, result)
