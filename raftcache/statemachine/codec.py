"""The binary format of log entries, and of the operations that nodes forward to each other.

The payload of a log entry is a *batch*: a version, the shard time, the wall-clock time, the epoch of the list of
namespaces, and its commands in order. A command is:

    tag u8 | flags u8 | slot i16 | key bytes u32 | value bytes u32
    [session u64, sequence u64, first unacked u64, user u32]   with the flag STAMPED
    [predecessor u64]                                          with the flags STAMPED and FOLLOWS
    [idempotency token]                                        with the flag IDEMPOTENT
    key | value

Only a put without an option or a predecessor is stored as its key and value, because it is most of what a cache writes. Every other
command has the flag PACKED. Its value is the operation as nodes forward it: a `_SIMPLE_PUT`, or else the format that
follows from its fields. Its key is empty, or holds the later tokens of a `PutRun`.

Rules of this file:
- Decoding raises `MalformedBytes`, or `UnsupportedVersion` for a newer version, and never anything else.
- A new tag, flag or field needs a new version, so a release that knows a version knows all of it.
- Encoding a value that does not fit its field raises `ValueError`. `Operation.check` refuses such values earlier.

All integers are big-endian. The codec of results is in `model/result_codec.py`.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from struct import Struct
from struct import error as struct_error
from typing import Final

from raftcache.formats.dataclass_format import DataclassFormat
from raftcache.formats.struct_format import MalformedBytes, newer_version_error
from raftcache.statemachine.idempotency.records import TOKEN_BYTES, IdempotencyToken, pack_run_tokens, unpack_run_tokens
from raftcache.statemachine.model.limits import INTEGER_MAX
from raftcache.statemachine.model.slots import SHARD_WIDE, slots_in
from raftcache.statemachine.operations import (
    OPERATION_BY_TAG,
    TAG_BY_OPERATION,
    Command,
    Operation,
    Put,
    PutMany,
    SessionStamp,
    TtlKind,
)
from raftcache.statemachine.tables.namespaces import ANY_EPOCH

BATCH_VERSION = 7

COMMANDS_PER_BATCH_MAX = 1 << 20
"""The most commands that one log entry may hold."""

_BATCH: Final = Struct(">BQI")
"""The header of a batch: version, shard time of the proposal in milliseconds, and number of commands."""
_TIME_OF_DAY: Final = Struct(">QQ")
"""The lower and upper bound of the wall-clock time at a proposal, according to the voters' clocks."""
_EPOCH: Final = Struct(">Q")
_EPOCH_AT: Final = _BATCH.size + _TIME_OF_DAY.size
_COMMANDS_AT: Final = _EPOCH_AT + _EPOCH.size
_PUT: Final = TAG_BY_OPERATION[Put]

_STAMPED: Final = 0x80
_PACKED: Final = 0x40
_IDEMPOTENT: Final = 0x20
_FOLLOWS: Final = 0x10
_RUN: Final = 0x01
"""The flag of a `PutMany` that encodes a `PutRun`. Its stamp or token is that of the first put. In place of a key, it has
the later tokens (`pack_run_tokens`).
"""

_HEAD: Final = Struct(">BBhII")
_STAMP: Final = Struct(">QQQI")
_PREDECESSOR: Final = Struct(">Q")
_head, _head_from = _HEAD.pack, _HEAD.unpack_from
_stamp, _stamp_from = _STAMP.pack, _STAMP.unpack_from

_SIMPLE_PUT: Final = Struct(">xIQII")
"""The header of a put that passes `_is_simple`: a zero byte, the namespace, the TTL, the key's length and the value's
length. This layout halves the CPU time of the most frequent write.
"""
_SIMPLE_PUT_BYTES: Final = _SIMPLE_PUT.size
_OPERATION: Final[DataclassFormat[Operation]] = DataclassFormat("an operation", OPERATION_BY_TAG)


@dataclass(slots=True)
class PutRun:
    """Adjacent unconditional puts in a log entry that have consecutive sequence numbers of one client session, or
    that each have an idempotency key. They are separate commands, but applying them together takes half the CPU time.

    A run is encoded as one `PutMany`. If it has neither a stamp nor tokens, it is also decoded as that.
    """

    keys: list[bytes]
    values: list[bytes]
    stamp: SessionStamp | None
    """The session stamp of the first put, or None. Each later put has the next sequence number, and follows the put
    before it on its slot.
    """
    ttl_ms: int = 0
    namespace: int = 0
    tokens: list[IdempotencyToken] = field(default_factory=list)
    """The token of each put. They pass `can_share_run`."""

    def commands(self) -> list[Command]:
        """Returns the puts as separate commands, each with its own slot, and its sequence number or token."""
        stamp, slots = self.stamp, slots_in(self.namespace, self.keys)
        return [
            Command(
                Put(key, value, ttl_ms=self.ttl_ms, namespace=self.namespace),
                slot,
                SessionStamp(stamp.session, stamp.sequence + position, stamp.first_unacked, stamp.user)
                if stamp and position
                else stamp,
                self.tokens[position] if self.tokens else None,
            )
            for position, (key, value, slot) in enumerate(zip(self.keys, self.values, slots, strict=True))
        ]


def put_run_of(puts: PutMany, first: SessionStamp | None) -> PutRun:
    return PutRun(puts.keys, puts.values, first, puts.ttl_ms, puts.namespace)


def encode_batch(
    commands: Sequence[Command | PutRun],
    *,
    proposed_ms: int,
    time_of_day: tuple[int, int] = (0, 0),
    namespaces_epoch: int = ANY_EPOCH,
) -> bytes:
    """Serializes commands into the payload of one Raft log entry. It takes about 1 microsecond for each plain put.

    `proposed_ms` is the shard's clock at the proposal. `time_of_day` is the earliest and the latest that the wall-clock
    time can be at that moment, in milliseconds since 1970; `(0, 0)` means unknown. `namespaces_epoch` is the epoch of
    the list in which the commands' namespaces were looked up.

    Raises: `ValueError` if a number does not fit its field.
    """
    count = len(commands)
    try:
        parts = [b""]
        for command in commands:
            if isinstance(command, PutRun):
                puts = PutMany(command.keys, command.values, command.ttl_ms, command.namespace)
                whole = Command(puts, SHARD_WIDE, command.stamp, command.tokens[0] if command.tokens else None)
                flags = _PACKED | _RUN if command.tokens or command.stamp is not None else _PACKED
                _encode_packed(parts, whole, flags, pack_run_tokens(command.tokens))
                continue
            operation = command.operation
            stamp = command.stamp
            if stamp is not None and stamp.after:
                _encode_packed(parts, command, _PACKED)
            elif type(operation) is Put and _is_simple(operation) and not (operation.ttl_ms or operation.namespace):
                key = operation.key
                value = operation.value
                if command.idempotency is not None:
                    parts.append(_head(_PUT, _IDEMPOTENT, command.slot, len(key), len(value)))
                    parts.append(command.idempotency)
                elif stamp is None:
                    parts.append(_head(_PUT, 0, command.slot, len(key), len(value)))
                else:
                    parts.append(_head(_PUT, _STAMPED, command.slot, len(key), len(value)))
                    parts.append(_stamp(stamp.session, stamp.sequence, stamp.first_unacked, stamp.user))
                parts.append(key)
                parts.append(value)
            else:
                _encode_packed(parts, command, _PACKED)
        assert count <= COMMANDS_PER_BATCH_MAX, f"{count} commands, at most {COMMANDS_PER_BATCH_MAX}"
        parts[0] = (
            _BATCH.pack(BATCH_VERSION, proposed_ms, count)
            + _TIME_OF_DAY.pack(*time_of_day)
            + _EPOCH.pack(namespaces_epoch)
        )
        return b"".join(parts)
    except struct_error as error:
        raise ValueError(f"a batch of {len(commands)} commands cannot be encoded: {error}") from error


def _is_simple(put: Put) -> bool:
    """Returns whether `put` has no option but a namespace and a fixed TTL."""
    return not (put.conditions or put.return_previous or put.lease) and put.ttl_kind is TtlKind.FIXED


def _encode_packed(parts: list[bytes], command: Command, flags: int, later_tokens: bytes = b"") -> None:
    """Appends `command` to `parts` in the general encoding, which serves all commands but plain puts."""
    body, value = _operation_parts(command.operation)
    stamp = command.stamp
    tag = TAG_BY_OPERATION[type(command.operation)]
    identity = b""
    if command.idempotency is not None:
        flags, identity = flags | _IDEMPOTENT, command.idempotency
    elif stamp is not None:
        flags, identity = flags | _STAMPED, _stamp(stamp.session, stamp.sequence, stamp.first_unacked, stamp.user)
        if stamp.after:
            flags, identity = flags | _FOLLOWS, identity + _PREDECESSOR.pack(stamp.after)
    parts += (
        _head(tag, flags, command.slot, len(later_tokens), len(body) + len(value)),
        identity,
        later_tokens,
        body,
        value,
    )


def decode_batch(data: bytes) -> tuple[int, list[Command | PutRun]]:
    """Returns an entry's shard time in ms, and its commands. Raises: `MalformedBytes`, `UnsupportedVersion`."""
    try:
        if data[0] > BATCH_VERSION:
            raise newer_version_error("the batch", found=data[0], known=BATCH_VERSION)
        if data[0] != BATCH_VERSION:
            raise MalformedBytes(f"the batch has version {data[0]}")
        _, proposed_ms, count = _BATCH.unpack_from(data)
        if count > COMMANDS_PER_BATCH_MAX:
            raise MalformedBytes(f"the batch claims {count} commands, at most {COMMANDS_PER_BATCH_MAX}")
        if proposed_ms > INTEGER_MAX:
            raise MalformedBytes(f"its time, {proposed_ms} ms, is too late to add a TTL to")
        at = _COMMANDS_AT
        commands: list[Command | PutRun] = []
        for _ in range(count):
            tag, flags, slot, key_bytes, value_bytes = _head_from(data, at)
            at += 12
            token: IdempotencyToken | None = None
            stamp: SessionStamp | None = None
            if flags & _STAMPED:
                stamp, flags, at = SessionStamp(*_stamp_from(data, at)), flags ^ _STAMPED, at + 28
                if flags & _FOLLOWS:
                    stamp.after, flags, at = _PREDECESSOR.unpack_from(data, at)[0], flags ^ _FOLLOWS, at + 8
            elif flags & _IDEMPOTENT:
                token, flags, at = data[at : at + TOKEN_BYTES], flags ^ _IDEMPOTENT, at + TOKEN_BYTES
            if tag == _PUT and not flags:
                value_at = at + key_bytes
                end = value_at + value_bytes
                commands.append(Command(Put(data[at:value_at], data[value_at:end]), slot, stamp, token))
                at = end
            else:
                later_tokens = data[at : at + key_bytes] if flags & _RUN else b""
                at += len(later_tokens)
                operation = _decode_between(data, lo=at, hi=at + value_bytes)
                if key_bytes != len(later_tokens) or tag != TAG_BY_OPERATION[type(operation)] or not operation.writes():
                    raise MalformedBytes(
                        f"the {type(operation).__name__} at {at} is a read, or does not match its head"
                    )
                commands.append(_as_flagged(Command(operation, slot, stamp, token), flags, later_tokens))
                at += value_bytes
    except (struct_error, IndexError) as error:
        raise MalformedBytes(f"the batch of {len(data)} bytes is cut short: {error}") from error
    if at != len(data):
        raise MalformedBytes(f"the batch has {len(data)} bytes, its commands end at {at}")
    return proposed_ms, commands


def _as_flagged(command: Command, flags: int, later_tokens: bytes) -> Command | PutRun:
    """Returns `command`, as a `PutRun` if it has the flag `_RUN`. Raises: `MalformedBytes` for invalid `flags`."""
    operation, stamp, token = command.operation, command.stamp, command.idempotency
    if flags == _PACKED:
        return command
    if flags == _PACKED | _RUN and type(operation) is PutMany and command.slot == SHARD_WIDE:
        if stamp and not later_tokens:
            return put_run_of(operation, stamp)
        run = put_run_of(operation, None)
        run.tokens = unpack_run_tokens(token, later_tokens) if token else []
        if 0 < len(run.tokens) == len(run.keys):
            return run
    raise MalformedBytes(f"a {type(operation).__name__} for slot {command.slot} cannot have the flags {flags:#x}")


def namespaces_epoch_of(data: bytes) -> int:
    """Returns the epoch of the namespace list in which the log entry's namespaces were looked up. `decode_batch` must
    have accepted the entry.
    """
    epoch: int = _EPOCH.unpack_from(data, _EPOCH_AT)[0]
    return epoch


def adds_data(data: bytes) -> bool:
    """Returns whether a log entry may add data. A full node asks often, so the first tag is tried before decoding."""
    if len(data) > _COMMANDS_AT and OPERATION_BY_TAG[data[_COMMANDS_AT]].grows():
        return True
    return any(isinstance(command, PutRun) or command.operation.grows() for command in decode_batch(data)[1])


def shard_time_of(data: bytes) -> int:
    """Returns the shard time at which the log entry `data` was proposed. It never raises."""
    return int.from_bytes(data[1:9])


def time_of_day_of(data: bytes) -> tuple[int, int]:
    """Returns the lower and upper bound of the wall-clock time at which the log entry `data` was proposed.

    Both are milliseconds since 1970, or 0 if unknown. The entry must be well-formed.
    """
    return _TIME_OF_DAY.unpack_from(data, _BATCH.size)


def encode_operation(operation: Operation) -> bytes:
    """Serializes a read or write for another node. Raises: `ValueError` if a number does not fit its field."""
    body, value = _operation_parts(operation)
    return body + value if value else body


def _operation_parts(operation: Operation) -> tuple[bytes, bytes]:
    """Returns the bytes of `encode_operation` in two parts, so that the value of a simple put is not copied."""
    if type(operation) is Put and _is_simple(operation):
        try:
            head = _SIMPLE_PUT.pack(operation.namespace, operation.ttl_ms, len(operation.key), len(operation.value))
        except struct_error as error:
            raise ValueError(f"Put cannot be encoded: {error}") from error
        return head + operation.key, operation.value
    return _OPERATION.encode(operation), b""


def decode_operation(data: bytes) -> Operation:
    """Decodes one forwarded operation that `encode_operation` wrote. Raises: `MalformedBytes`."""
    return _decode_between(data, lo=0, hi=len(data))


def _decode_between(data: bytes, *, lo: int, hi: int) -> Operation:
    """Decodes the operation in `data[lo:hi]`, and copies its values only once."""
    key_at: int = lo + _SIMPLE_PUT_BYTES
    if hi < key_at or data[lo]:
        return _OPERATION.decode(memoryview(data)[lo:hi] if lo else data)
    namespace, ttl_ms, key_bytes, value_bytes = _SIMPLE_PUT.unpack_from(data, lo)
    value_at: int = key_at + key_bytes
    if value_at + value_bytes != hi:
        raise MalformedBytes(f"a put has {hi - lo} bytes, and ends at {value_at + value_bytes - lo}")
    return Put(data[key_at:value_at], data[value_at:hi], ttl_ms=ttl_ms, namespace=namespace)
