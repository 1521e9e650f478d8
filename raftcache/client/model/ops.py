"""Functions that build operations for `Client.batch` and `Client.txn`.

    from raftcache import ops

    rc.batch([ops.put("a", b"1"), ops.get("b"), ops.incr("hits")])

These functions do not send anything. Each returns an `Operation`, and its documentation describes what happens when
that operation runs. You can run the same operation any number of times. To run a single operation directly, call the
client or pipeline method with the same name.
"""

# `make proto` generates `methods.py` from the signatures and docstrings of these functions. A new operation needs its
# function, a function that parses its response, and an `OperationKind` with the function's name in capitals.

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Generic, NamedTuple, SupportsIndex, TypeVar, get_args, overload

from google.protobuf.message import Message

from raftcache.client.model.arguments import INT64_MAX, INT64_MIN, UINT64_MAX, check_integer, check_list
from raftcache.client.model.errors import ConditionFailed
from raftcache.client.model.expiry import Duration, Ttl, fill_expiry, to_milliseconds
from raftcache.client.model.keys import encode_key, encode_value
from raftcache.client.model.results import (
    CasResult,
    DeleteResult,
    Entry,
    EntryType,
    Guard,
    OperationValue,
    PutResult,
    TxnResult,
    Value,
)
from raftcache.client.model.when import Condition, fill_condition
from raftcache.errors import InvalidRequest, error_from_reason
from raftcache.statemachine.model.slots import slot_of
from raftcache.v1 import kv_pb2, shard_map_pb2, types_pb2

__all__ = [
    "append",
    "cas",
    "delete",
    "get",
    "get_and_delete",
    "get_and_set",
    "get_and_touch",
    "incr",
    "persist",
    "put",
    "touch",
    "ttl",
    "txn",
]

T_co = TypeVar("T_co", covariant=True)
Request = TypeVar("Request", bound=Message)
Response = TypeVar("Response", bound=Message)

SERVICE = "/raftcache.v1.KvService"
AGE_UNKNOWN_MS = 0xFFFF_FFFF
"""The value of `ResponseHeader.age_ms` by which a replica says that it does not know how stale its data is."""


class UnaryMethod(NamedTuple):
    """A gRPC method with one request and one response: its path, and the parser of its response."""

    path: str
    parse: Callable[[bytes], Any]
    """Parses the bytes of a response into its protobuf message."""


class StreamMethod(NamedTuple, Generic[Request, Response]):
    """A bidirectional streaming gRPC method: its path, and the parser of its responses."""

    path: str
    parse: Callable[[bytes], Response]


class OperationKind(NamedTuple):
    """One type of operation, such as get or put."""

    field: str
    """The name of this operation's field in the protobuf messages `Operation` and `OperationResult`."""
    method: UnaryMethod
    writes: bool
    parse_result: Callable[[Any, bytes], Any]
    """Converts the response message and the key to the caller's result. Raises: `ConditionFailed`."""


class Operation(Generic[T_co]):
    """A request, such as a get or a put, that has been built but not sent.

    Create operations with the functions in `raftcache.ops`, and pass them to `Client.batch` or `Client.txn`. The type
    parameter is the type of the operation's result.
    """

    __slots__ = ("keys", "kind", "message", "size", "slot")

    def __init__(self, kind: OperationKind, message: Any, keys: tuple[bytes, ...], size: int) -> None:
        self.kind = kind
        self.message = message
        self.keys = keys
        """All keys that the operation names. The first one decides its slot."""
        self.slot: int = slot_of(keys[0])
        self.size = size
        """The total bytes of the operation's keys and values."""

    def parse_result(self, response: Any) -> T_co:
        """Converts this operation's protobuf response to the caller's result. Raises: `ConditionFailed`."""
        result: T_co = self.kind.parse_result(response, self.keys[0])
        return result

    def __repr__(self) -> str:
        """Returns the operation's type and its first three keys. Values are never shown."""
        shown = ", ".join(repr(key) for key in self.keys[:3])
        return f"<{self.kind.field} {shown}{', ...' if len(self.keys) > 3 else ''}>"


# --- Get ------------------------------------------------------------------------------------------------------------


def get(key: str | bytes, *, max_age: Duration | None = None) -> Operation[Entry | None]:
    """Reads a key and returns its `Entry`, or None if the key does not exist.

    If a slightly outdated value is acceptable, set `max_age` to a number of seconds or a `timedelta`. The nearest
    replica then serves the read. If that replica's data may be more than `max_age` out of date, the shard's leader
    serves the read instead.

    Raises: `WrongType` if the key holds a Redis collection, such as a hash or list.
    """
    data = encode_key(key, may_be_empty=True)
    message = kv_pb2.GetRequest(key=data)
    if max_age is not None:
        message.max_age_ms = min(to_milliseconds("max_age", max_age), AGE_UNKNOWN_MS - 1)
    return Operation(GET, message, (data,), len(data))


def _parse_get(response: kv_pb2.GetResponse, _: bytes) -> Entry | None:
    """Converts the protobuf response of a get to the key's `Entry`, or to None if the key does not exist."""
    if not response.HasField("entry"):
        return None
    age_ms = response.header.age_ms
    return parse_entry(response.entry, age_seconds(age_ms) if age_ms else 0.0)


GET = OperationKind("get", UnaryMethod(f"{SERVICE}/Get", kv_pb2.GetResponse.FromString), False, _parse_get)


# --- Put and delete -------------------------------------------------------------------------------------------------


def put(
    key: str | bytes,
    value: bytes,
    *,
    ttl: Ttl | None = None,
    sliding: bool = False,
    keep_ttl: bool = False,
    if_absent: bool = False,
    if_exists: bool = False,
    if_version: int | None = None,
    if_revision: int | None = None,
    return_previous: bool = False,
    lease: SupportsIndex | None = None,
    guard: Guard | None = None,
) -> Operation[PutResult]:
    """Stores a value under a key, replacing any existing value, and returns a `PutResult`.

    - `ttl`: when the key expires, as a number of seconds, a `timedelta` or a `datetime` with a time zone. `math.inf`
      means never. By default, the key loses its previous TTL and gets the namespace's default TTL, if there is one.
    - `sliding`: if True, reads keep the key alive. A `get` restarts the key's TTL, unless less than 10% of the TTL has
      elapsed. A sliding `ttl` must be a duration, not a `datetime`.
    - `keep_ttl`: if True, an existing key keeps its TTL and lease. You cannot combine this option with `ttl` or
      `sliding`.
    - `if_absent`, `if_exists`: write only if the key does not exist, or only if it exists.
    - `if_version`, `if_revision`: write only if the key's `Entry.version` or `Entry.revision` equals this number. Both
      are 0 for a key that does not exist.
    - `return_previous`: if True, `PutResult.previous` contains the entry that was replaced.
    - `lease`: a `Lease` or a lease id to attach the key to. The key is then deleted when the lease ends, and it does
      not get the namespace's default TTL. It must be in the same hash slot as the key for which the lease was created.
      Without `lease` or `keep_ttl`, the key is detached from its current lease.
    - `guard`: the `guard` of a lock that you hold. The write fails if the lock has passed to a new holder who has
      already sent a guarded request to the key's hash slot.

    Raises: `ConditionFailed`, which contains the current entry, if an `if_` condition is false; `LeaseExpired` if
    `lease` has ended; `Fenced` if the key's hash slot has seen a newer `guard` for the same lock; `AmbiguousResult` if
    the outcome of the write is unknown.
    """
    data, content = encode_key(key), encode_value(value)
    message = kv_pb2.PutRequest(key=data, value=content)
    if ttl is not None or sliding or keep_ttl:
        fill_expiry(message, ttl, sliding=sliding, keep_ttl=keep_ttl)
    if return_previous:
        message.return_previous = True
    if if_absent or if_exists or if_version is not None or if_revision is not None:
        _fill_key_conditions(message.conditions.add, if_absent, if_exists, if_version, if_revision)
    if lease is not None:
        message.lease = check_integer("lease", lease, lo=1)
    if guard is not None:
        _fill_guard(message.guard, guard)
    return Operation(PUT, message, (data,), len(data) + len(content))


def _parse_put(response: kv_pb2.PutResponse, key: bytes) -> PutResult:
    """Parses the response of a put. Raises: `ConditionFailed`."""
    if not response.succeeded:
        raise _condition_failed(response, key)
    header = response.header
    previous = parse_entry(response.previous) if response.HasField("previous") else None
    return PutResult(header.revision, header.shard, previous)


PUT = OperationKind("put", UnaryMethod(f"{SERVICE}/Put", kv_pb2.PutResponse.FromString), True, _parse_put)


def delete(
    key: str | bytes,
    *,
    if_absent: bool = False,
    if_exists: bool = False,
    if_version: int | None = None,
    if_revision: int | None = None,
    return_previous: bool = False,
    guard: Guard | None = None,
) -> Operation[DeleteResult]:
    """Deletes a key and returns a `DeleteResult`, which is true if the key existed. A missing key is not an error.

    - `if_absent`, `if_exists`: require that the key does not exist, or that it exists.
    - `if_version`, `if_revision`: delete only if the key's `Entry.version` or `Entry.revision` equals this number.
    - `return_previous`: if True, `DeleteResult.previous` contains the entry that was deleted.
    - `guard`: the `guard` of a lock that you hold. The write fails if the lock has passed to a new holder who has
      already sent a guarded request to the key's hash slot.

    Raises: `ConditionFailed`, which contains the current entry, if an `if_` condition is false; `Fenced` if the key's
    hash slot has seen a newer `guard` for the same lock; `AmbiguousResult` if the outcome of the write is unknown.
    """
    data = encode_key(key, may_be_empty=True)
    message = kv_pb2.DeleteRequest(key=data)
    if return_previous:
        message.return_previous = True
    if if_absent or if_exists or if_version is not None or if_revision is not None:
        _fill_key_conditions(message.conditions.add, if_absent, if_exists, if_version, if_revision)
    if guard is not None:
        _fill_guard(message.guard, guard)
    return Operation(DELETE, message, (data,), len(data))


def _parse_delete(response: kv_pb2.DeleteResponse, key: bytes) -> DeleteResult:
    """Parses the response of a delete. Raises: `ConditionFailed`."""
    if not response.succeeded:
        raise _condition_failed(response, key)
    header = response.header
    previous = parse_entry(response.previous) if response.HasField("previous") else None
    return DeleteResult(response.deleted, header.revision, header.shard, previous)


DELETE = OperationKind(
    "delete", UnaryMethod(f"{SERVICE}/Delete", kv_pb2.DeleteResponse.FromString), True, _parse_delete
)


def _fill_guard(message: types_pb2.Guard, guard: Guard) -> None:
    """Writes `guard` into a request. Raises: `TypeError` if it is no `Guard`."""
    if not isinstance(guard, Guard):
        raise TypeError(f"guard must be `lock.guard` or `Guard(name, token)`, not {guard!r}")
    message.lock, message.token = encode_key(guard.lock), check_integer("token", guard.token, lo=1)


def _fill_key_conditions(
    add: Callable[[], types_pb2.Condition],
    if_absent: bool,
    if_exists: bool,
    if_version: int | None,
    if_revision: int | None,
) -> None:
    """Turns the `if_...` arguments of a put or delete into conditions. `add` appends an empty condition to the request,
    and returns it.
    """
    if if_absent or if_exists:
        if if_absent and if_exists:
            raise InvalidRequest("if_absent and if_exists cannot be combined")
        add().exists = if_exists
    if if_version is not None:
        add().version = check_integer("if_version", if_version, hi=UINT64_MAX)
    if if_revision is not None:
        add().mod_revision = check_integer("if_revision", if_revision, hi=UINT64_MAX)


def _condition_failed(
    response: kv_pb2.PutResponse | kv_pb2.DeleteResponse | kv_pb2.IncrementResponse,
    key: bytes,
    what: str = "a condition",
) -> ConditionFailed:
    """Returns the error of a refused write, with the stored entry. `what` names the failed check."""
    current = parse_entry(response.current) if response.HasField("current") else None
    stored = (
        f"the key has version {current.version}, revision {current.revision}" if current else "the key does not exist"
    )
    error = ConditionFailed(f"{what} on {key!r} does not hold: {stored}; nothing was changed", current=current)
    error.shard = response.header.shard
    return error


# --- Compare and swap -----------------------------------------------------------------------------------------------


def cas(
    key: str | bytes,
    expected: bytes | None,
    value: bytes,
    *,
    ttl: Ttl | None = None,
    sliding: bool = False,
    keep_ttl: bool = False,
    lease: SupportsIndex | None = None,
) -> Operation[CasResult]:
    """Atomically sets a key to `value` if its current value equals `expected` (compare-and-swap).

    Pass None as `expected` to write only if the key does not exist. A mismatch is not an error: the returned
    `CasResult` is then false and contains the current entry.

    - `ttl`: when the key expires, as a number of seconds, a `timedelta` or a `datetime` with a time zone. `math.inf`
      means never. By default, the key loses its previous TTL and gets the namespace's default TTL, if there is one.
    - `sliding`: if True, reads keep the key alive. A `get` restarts the key's TTL, unless less than 10% of the TTL has
      elapsed. A sliding `ttl` must be a duration, not a `datetime`.
    - `keep_ttl`: if True, an existing key keeps its TTL and lease. You cannot combine this option with `ttl` or
      `sliding`.
    - `lease`: a `Lease` or a lease id to attach the key to. The key is then deleted when the lease ends, and it does
      not get the namespace's default TTL. It must be in the same hash slot as the key for which the lease was created.
      Without `lease` or `keep_ttl`, the key is detached from its current lease.

    Raises: `WrongType` if the key holds a Redis collection; `LeaseExpired` if `lease` has ended; `AmbiguousResult` if
    the outcome of the write is unknown.
    """
    data, content = encode_key(key), encode_value(value)
    message = kv_pb2.CompareAndSwapRequest(key=data, value=content)
    fill_expiry(message, ttl, sliding=sliding, keep_ttl=keep_ttl)
    size = len(data) + len(content)
    if expected is not None:
        message.expected = encode_value(expected)
        size += len(message.expected)
    if lease is not None:
        message.lease = check_integer("lease", lease, lo=1)
    return Operation(CAS, message, (data,), size)


def _parse_cas(response: kv_pb2.CompareAndSwapResponse, _: bytes) -> CasResult:
    current = parse_entry(response.current) if response.HasField("current") else None
    return CasResult(response.succeeded, current, response.header.revision, response.header.shard)


CAS = OperationKind(
    "compare_and_swap",
    UnaryMethod(f"{SERVICE}/CompareAndSwap", kv_pb2.CompareAndSwapResponse.FromString),
    True,
    _parse_cas,
)


# --- Increment ------------------------------------------------------------------------------------------------------


def incr(
    key: str | bytes,
    delta: int = 1,
    *,
    initial: int = 0,
    minimum: int | None = None,
    maximum: int | None = None,
    ttl: Ttl | None = None,
    sliding: bool = False,
) -> Operation[int]:
    """Atomically adds `delta` to a counter and returns the new value.

    A counter is a signed 64-bit integer that is stored as decimal text, such as `b"42"`. `delta` may be negative.

    You can use a counter as a rate limit. For example, `incr(key, maximum=100, ttl=60)` succeeds 100 times and then
    raises `ConditionFailed` until the key expires, one minute after the first call.

    - `initial`: the value to which `delta` is added if the key does not exist.
    - `minimum`, `maximum`: a decrement fails if the result would be below `minimum`, and an increment fails if it would
      be above `maximum`. These limits are not supported in a transaction.
    - `ttl`: when the key expires, as a number of seconds, a `timedelta` or a `datetime` with a time zone. `ttl` and
      `sliding` apply only if this operation creates the key. Without `ttl`, a new key gets the namespace's default TTL,
      if there is one.
    - `sliding`: if True, reads keep the key alive. A `get` restarts the key's TTL, unless less than 10% of the TTL has
      elapsed. A sliding `ttl` must be a duration, not a `datetime`.

    Raises: `ConditionFailed`, which contains the current entry and its TTL, if the operation would violate `minimum` or
    `maximum`; `InvalidRequest` if the stored value is not an integer or the sum would overflow; `AmbiguousResult` if
    the outcome of the write is unknown.
    """
    data = encode_key(key)
    message = kv_pb2.IncrementRequest(
        key=data,
        delta=check_integer("delta", delta, INT64_MIN, INT64_MAX),
        initial=check_integer("initial", initial, INT64_MIN, INT64_MAX),
    )
    if minimum is not None:
        message.minimum = check_integer("minimum", minimum, INT64_MIN, INT64_MAX)
    if maximum is not None:
        message.maximum = check_integer("maximum", maximum, INT64_MIN, INT64_MAX)
    fill_expiry(message, ttl, sliding=sliding)
    return Operation(INCR, message, (data,), len(data) + 16)


def _parse_incr(response: kv_pb2.IncrementResponse, key: bytes) -> int:
    """Returns the counter's new value. Raises: `ConditionFailed` if it would have passed a bound."""
    if response.out_of_bounds:
        raise _condition_failed(response, key, "the bound")
    return response.value


INCR = OperationKind(
    "increment", UnaryMethod(f"{SERVICE}/Increment", kv_pb2.IncrementResponse.FromString), True, _parse_incr
)


# --- Append ---------------------------------------------------------------------------------------------------------


def append(key: str | bytes, value: bytes, *, ttl: Ttl | None = None, sliding: bool = False) -> Operation[int]:
    """Appends bytes to a key's value and returns the value's new length in bytes.

    If the key does not exist, it is created. `ttl` and `sliding` apply only in that case. `ttl` is a number of seconds,
    a `timedelta` or a `datetime` with a time zone.

    With `sliding=True`, reads keep the key alive. A `get` restarts the TTL, unless less than 10% of the TTL has
    elapsed. A sliding `ttl` must be a duration, not a `datetime`.

    Raises: `ValueTooLarge` if the new value would exceed the size limit; `AmbiguousResult` if the outcome of the write
    is unknown.
    """
    data, content = encode_key(key), encode_value(value)
    message = kv_pb2.AppendRequest(key=data, value=content)
    fill_expiry(message, ttl, sliding=sliding)
    return Operation(APPEND, message, (data,), len(data) + len(content))


APPEND = OperationKind(
    "append",
    UnaryMethod(f"{SERVICE}/Append", kv_pb2.AppendResponse.FromString),
    True,
    lambda response, _: response.length,
)


# --- TTL ------------------------------------------------------------------------------------------------------------


def touch(key: str | bytes, ttl: Ttl, *, sliding: bool = False) -> Operation[bool]:
    """Sets a new time to live (TTL) on a key. Returns True if the key exists, and False otherwise.

    `ttl` is a number of seconds, a `timedelta` or a `datetime` with a time zone. Setting the TTL does not change the
    key's value, version or revision.

    With `sliding=True`, reads keep the key alive. A `get` restarts the TTL, unless less than 10% of the TTL has
    elapsed. A sliding `ttl` must be a duration, not a `datetime`.

    Raises: `AmbiguousResult` if the outcome of the write is unknown.
    """
    data = encode_key(key, may_be_empty=True)
    message = kv_pb2.TouchRequest(key=data)
    fill_expiry(message, ttl, sliding=sliding)
    return Operation(TOUCH, message, (data,), len(data))


def persist(key: str | bytes) -> Operation[bool]:
    """Removes a key's time to live (TTL). Returns True if the key exists, and False otherwise.

    Raises: `AmbiguousResult` if the outcome of the write is unknown.
    """
    return touch(key, math.inf)


TOUCH = PERSIST = OperationKind(
    "touch", UnaryMethod(f"{SERVICE}/Touch", kv_pb2.TouchResponse.FromString), True, lambda response, _: response.found
)


def ttl(key: str | bytes) -> Operation[float | None]:
    """Returns a key's remaining time to live (TTL) in seconds.

    The result is `math.inf` if the key has no TTL, and None if the key does not exist. Checking a sliding TTL does not
    restart it.
    """
    data = encode_key(key, may_be_empty=True)
    return Operation(TTL, kv_pb2.TimeToLiveRequest(key=data), (data,), len(data))


def _parse_ttl(response: kv_pb2.TimeToLiveResponse, _: bytes) -> float | None:
    """Returns the key's remaining seconds: `math.inf` if it has no TTL, and None if it does not exist."""
    return parse_entry(response.entry).ttl if response.HasField("entry") else None


TTL = OperationKind(
    "time_to_live", UnaryMethod(f"{SERVICE}/TimeToLive", kv_pb2.TimeToLiveResponse.FromString), False, _parse_ttl
)


# --- Writes that return the previous entry ----------------------------------------------------------------------------


def get_and_set(
    key: str | bytes, value: bytes, *, ttl: Ttl | None = None, sliding: bool = False, keep_ttl: bool = False
) -> Operation[Entry | None]:
    """Atomically stores a value under a key and returns the previous `Entry`, or None if the key did not exist.

    - `ttl`: when the key expires, as a number of seconds, a `timedelta` or a `datetime` with a time zone. `math.inf`
      means never. By default, the key loses its previous TTL and gets the namespace's default TTL, if there is one.
    - `sliding`: if True, reads keep the key alive. A `get` restarts the key's TTL, unless less than 10% of the TTL has
      elapsed. A sliding `ttl` must be a duration, not a `datetime`.
    - `keep_ttl`: if True, an existing key keeps its TTL and lease. You cannot combine this option with `ttl` or
      `sliding`.

    Raises: `WrongType` if the key holds a Redis collection, such as a hash or list; `AmbiguousResult` if the outcome of
    the write is unknown.
    """
    return _return_previous(GET_AND_SET, put(key, value, ttl=ttl, sliding=sliding, keep_ttl=keep_ttl))


def get_and_delete(key: str | bytes) -> Operation[Entry | None]:
    """Atomically deletes a key and returns its last `Entry`, or None if the key did not exist.

    If several clients call this method for the same key at the same time, only one of them receives the entry.

    Raises: `WrongType` if the key holds a Redis collection, such as a hash or list; `AmbiguousResult` if the outcome of
    the write is unknown.
    """
    return _return_previous(GET_AND_DELETE, delete(key))


def get_and_touch(key: str | bytes, ttl: Ttl, *, sliding: bool = False) -> Operation[Entry | None]:
    """Atomically reads a key and sets a new time to live (TTL). Returns the `Entry`, or None if the key does not exist.

    `ttl` is a number of seconds, a `timedelta` or a `datetime` with a time zone. The returned entry shows the TTL that
    the key had before the change.

    With `sliding=True`, reads keep the key alive. A `get` restarts the TTL, unless less than 10% of the TTL has
    elapsed. A sliding `ttl` must be a duration, not a `datetime`.

    Raises: `WrongType` if the key holds a Redis collection, such as a hash or list; `AmbiguousResult` if the outcome of
    the write is unknown.
    """
    return _return_previous(GET_AND_TOUCH, touch(key, ttl, sliding=sliding))


def _return_previous(kind: OperationKind, write: Operation[Any]) -> Operation[Entry | None]:
    """Changes the operation `write` in place so that its result is the key's previous entry, and returns it."""
    write.kind, write.message.return_previous = kind, True
    return write


def _parse_previous(response: Any, _: bytes) -> Entry | None:
    """Returns the entry that the key had before a write, or None if it did not exist."""
    return parse_entry(response.previous) if response.HasField("previous") else None


GET_AND_SET, GET_AND_DELETE, GET_AND_TOUCH = (
    kind._replace(parse_result=_parse_previous) for kind in (PUT, DELETE, TOUCH)
)


# --- Transaction ----------------------------------------------------------------------------------------------------


@overload
def txn(
    conditions: Sequence[Condition] = (),
    then: Sequence[Operation[Value]] = (),
    otherwise: Sequence[Operation[Value]] = (),
    *,
    guard: Guard | None = None,
) -> Operation[TxnResult[Value]]:
    """Atomically runs the operations in `then` if all `conditions` hold, and those in `otherwise` if not.

    All keys must be in the same hash slot. The returned `TxnResult` is true if the conditions held.

    This overload is for operations that all have the same type of result.
    """


@overload
def txn(
    conditions: Sequence[Condition] = (),
    then: Sequence[Operation[Any]] = (),
    otherwise: Sequence[Operation[Any]] = (),
    *,
    guard: Guard | None = None,
) -> Operation[TxnResult]:
    """Atomically runs the operations in `then` if all `conditions` hold, and those in `otherwise` if not.

    All keys must be in the same hash slot. The returned `TxnResult` is true if the conditions held.

    This overload is for operations with different types of results.
    """


def txn(
    conditions: Sequence[Condition] = (),
    then: Sequence[Operation[Any]] = (),
    otherwise: Sequence[Operation[Any]] = (),
    *,
    guard: Guard | None = None,
) -> Operation[TxnResult[Any]]:
    """Runs an atomic transaction and returns a `TxnResult`, which is true if all conditions held.

    If all `conditions` hold, the operations in `then` run. If any condition is false, the operations in `otherwise` run
    instead. Build conditions with `raftcache.when` and operations with `raftcache.ops`.

    All keys in a transaction must be in the same hash slot. Give them a common hash tag (the part in braces), as in
    `{cart:7}.items` and `{cart:7}.owner`, or use a pinned namespace, which keeps all of its keys in one slot.

    To protect the transaction with a lock that you hold, pass `guard=lock.guard`. If the lock has passed to a new
    holder who has already sent a guarded request to the transaction's hash slot, the transaction fails with `Fenced`,
    and neither `then` nor `otherwise` runs.

    Raises: `CrossSlot` if the keys are in different slots; `Fenced` if the slot has seen a newer `guard` for the same
    lock; `AmbiguousResult` if the outcome is unknown; `InvalidRequest` if the transaction is empty, contains another
    transaction or writes a key twice in one branch. An operation in the transaction also causes `InvalidRequest` if it
    has its own `if_` condition, `guard`, `minimum` or `maximum`.
    """
    message = kv_pb2.TransactionRequest()
    keys: dict[bytes, None] = {}
    kinds: dict[str, list[OperationKind]] = {"then": [], "otherwise": []}
    size = 0
    for condition in check_list("conditions", conditions, Condition, "raftcache.when, as in [when.exists(key)],"):
        fill_condition(message.conditions.add(), condition)
        keys[condition.key] = None
        size += len(condition.key) + (len(condition.operand) if isinstance(condition.operand, bytes) else 8)
    for name, branch, operations in (("then", message.then, then), ("otherwise", message.otherwise, otherwise)):
        for operation in check_list(name, operations, Operation, "raftcache.ops, as in [ops.get(key)],"):
            if operation.kind.field == TXN.field:
                raise InvalidRequest("a transaction cannot contain another transaction")
            fill_operation(branch.add(), operation)
            kinds[name].append(operation.kind)
            keys.update(dict.fromkeys(operation.keys))
            size += operation.size
    if not keys:
        raise InvalidRequest("the transaction has neither conditions nor operations")
    if guard is not None:
        _fill_guard(message.guard, guard)
    return Operation(TXN._replace(parse_result=partial(_parse_txn, kinds)), message, tuple(keys), size)


def _parse_txn(kinds: dict[str, list[OperationKind]], response: kv_pb2.TransactionResponse, _: bytes) -> TxnResult:
    """Parses the response of a transaction. `kinds` maps "then" and "otherwise" to the types of their operations."""
    results: list[OperationValue] = []
    for kind, item in zip(kinds["then" if response.succeeded else "otherwise"], response.results, strict=False):
        name = item.WhichOneof("result")
        if name == "error" or name is None:
            raise error_from_reason(item.error.reason, item.error.message, dict(item.error.metadata))
        # Results inside a transaction have no headers: they share the transaction's.
        inner = getattr(item, name)
        inner.header.CopyFrom(response.header)
        results.append(kind.parse_result(inner, b""))
    header = response.header
    return TxnResult(response.succeeded, tuple(results), header.revision, header.shard)


TXN = OperationKind(
    "transaction",
    UnaryMethod(f"{SERVICE}/Transaction", kv_pb2.TransactionResponse.FromString),
    True,
    partial(_parse_txn, {}),
)
"""The `OperationKind` of transactions. Each transaction uses a copy whose result parser knows its operations."""


# --- Shared conversions -----------------------------------------------------------------------------------------------


def fill_operation(message: kv_pb2.Operation, operation: Operation[Any]) -> Any:
    """Copies an operation into an element of a batch, pipeline or transaction, and returns the copied request."""
    copy = getattr(message, operation.kind.field)
    copy.CopyFrom(operation.message)
    return copy


_ENTRY_TYPES: Final[dict[int, EntryType]] = dict(enumerate(get_args(EntryType)))
"""The name of each protobuf `ValueType`, by its number."""


def parse_entry(message: types_pb2.KeyEntry, age: float = 0.0) -> Entry:
    """Converts a protobuf `KeyEntry` to an `Entry`. `age` is the staleness of the read in seconds."""
    left = message.ttl_ms / 1000 or math.inf
    return Entry(
        message.key,
        message.value,
        message.version,
        message.mod_revision,
        message.create_revision,
        age,
        left,
        message.lease,
        _ENTRY_TYPES.get(message.type, "unknown"),
    )


def age_seconds(age_ms: int) -> float:
    """Converts the staleness in a response header to seconds, or to infinity if it is unknown."""
    return math.inf if age_ms >= AGE_UNKNOWN_MS else age_ms / 1000


# --- Other methods of the service -----------------------------------------------------------------------------------

SCAN = UnaryMethod(f"{SERVICE}/Scan", kv_pb2.ScanResponse.FromString)
DELETE_RANGE = UnaryMethod(f"{SERVICE}/DeleteRange", kv_pb2.DeleteRangeResponse.FromString)
RANDOM_KEY = UnaryMethod(f"{SERVICE}/RandomKey", kv_pb2.RandomKeyResponse.FromString)
BATCH = UnaryMethod(f"{SERVICE}/Batch", kv_pb2.BatchResponse.FromString)
OPEN_SESSION = UnaryMethod(f"{SERVICE}/OpenSession", kv_pb2.OpenSessionResponse.FromString)
CLOSE_SESSION = UnaryMethod(f"{SERVICE}/CloseSession", kv_pb2.CloseSessionResponse.FromString)
SHARD_MAP = UnaryMethod(f"{SERVICE}/ShardMap", shard_map_pb2.ShardMapResponse.FromString)
