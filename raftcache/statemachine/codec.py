"""The binary format of log entries, and of the operations that nodes forward to each other.

The payload of a log entry is a *batch*: a version, the shard time, the wall-clock time, the epoch of the list of
namespaces, and its commands in order. `operations/fields.py` has the layout of one command.

Rules of this file:
- Decoding is strict and canonical: whatever decodes encodes back to the same bytes. Other input raises
  `MalformedBytes`, or `UnsupportedVersion` for a newer version, and never anything else.
- A new tag, flag or field needs a new version, so a release that knows a version knows all of it.
- Encoding a value that does not fit its field raises `ValueError`. `Operation.check` refuses such values earlier.

All integers are big-endian. The codec of results is in `model/result_codec.py`, and is re-exported here.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from struct import Struct
from struct import error as struct_error
from typing import Final

from raftcache.formats import MalformedBytes, newer_version_error
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import INTEGER_MAX
from raftcache.statemachine.model.result_codec import decode_outcome, decode_result, encode_outcome, encode_result
from raftcache.statemachine.model.slots import SHARD_WIDE, slots_in
from raftcache.statemachine.operations import Command, Operation, Put, PutMany, SessionStamp, TtlKind
from raftcache.statemachine.operations.fields import HEAD, STAMP, STAMPED, FieldReader, FieldWriter
from raftcache.statemachine.operations.keys.put import NUMBERED
from raftcache.statemachine.operations.operation import (
    OPERATION_BY_TAG,
    TAG_BY_OPERATION,
    read_operation,
    write_operation,
)
from raftcache.statemachine.tables.namespaces import ANY_EPOCH

__all__ = [
    "MalformedBytes",
    "decode_batch",
    "decode_operation",
    "decode_outcome",
    "decode_result",
    "encode_batch",
    "encode_operation",
    "encode_outcome",
    "encode_result",
]

BATCH_VERSION = 4
OPERATION_VERSION = 1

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
_PUT_MANY: Final = TAG_BY_OPERATION[PutMany]

_NO_STAMP: Final = (-1, 0, 0, 0)
"""A placeholder session stamp that differs from every stamp that can be decoded."""

_head, _head_from = HEAD.pack, HEAD.unpack_from
_stamp, _stamp_from = STAMP.pack, STAMP.unpack_from


@dataclass(slots=True)
class PutRun:
    """Adjacent unconditional puts in a log entry that have consecutive sequence numbers of one client session.

    They are separate commands, but applying them together takes half the CPU time.
    """

    keys: list[bytes]
    values: list[bytes]
    slots: list[Slot]
    """The slot of each key as the log entry states it. The list is empty if the entry states no slots."""
    stamp: SessionStamp
    """The session stamp of the first put. Each later put has the next sequence number."""
    by_column: bool = False
    """Whether the log stores these puts as one list of keys and one of values under a single stamp, instead of as
    separate commands.
    """
    ttl_ms: int = 0
    namespace: int = 0
    """The namespace of all puts. It and `ttl_ms` can be nonzero only if `by_column` is set."""

    def commands(self) -> list[Command]:
        """Returns the puts as separate commands, each with its own slot and sequence number."""
        stamp, slots = self.stamp, self.slots or slots_in(self.namespace, self.keys)
        return [
            Command(
                Put(key, value, ttl_ms=self.ttl_ms, namespace=self.namespace),
                slot,
                SessionStamp(stamp.session, stamp.sequence + position, stamp.first_unacked, stamp.user),
            )
            for position, (key, value, slot) in enumerate(zip(self.keys, self.values, slots, strict=True))
        ]


def put_run_of(puts: PutMany, first: SessionStamp) -> PutRun:
    """Returns the batch `puts` as a `PutRun`, in which each put has its own sequence number in the client's session.

    `first` is the session id and sequence number of the first put, and the others follow consecutively.
    """
    return PutRun(puts.keys, puts.values, [], first, True, puts.ttl_ms, puts.namespace)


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
                if command.by_column:
                    writer = FieldWriter(parts, SHARD_WIDE, command.stamp)
                    writer.tag = _PUT_MANY
                    PutMany(command.keys, command.values, command.ttl_ms, command.namespace).encode_with(
                        writer, NUMBERED
                    )
                else:
                    count += len(command.keys) - 1
                    _encode_run(parts, command)
                continue
            operation = command.operation
            stamp = command.stamp
            # The plain put first: it is most of what a cache writes.
            if (
                type(operation) is Put
                and not operation.conditions
                and not operation.return_previous
                and not (operation.ttl_ms or operation.lease or operation.namespace)
                and operation.ttl_kind is TtlKind.FIXED
            ):
                key = operation.key
                value = operation.value
                if stamp is None:
                    parts.append(_head(_PUT, 0, command.slot, len(key), len(value)))
                else:
                    parts.append(_head(_PUT, STAMPED, command.slot, len(key), len(value)))
                    parts.append(_stamp(stamp.session, stamp.sequence, stamp.first_unacked, stamp.user))
                parts.append(key)
                parts.append(value)
            else:
                write_operation(FieldWriter(parts, command.slot, stamp), operation)
        assert count <= COMMANDS_PER_BATCH_MAX, f"{count} commands, at most {COMMANDS_PER_BATCH_MAX}"
        parts[0] = (
            _BATCH.pack(BATCH_VERSION, proposed_ms, count)
            + _TIME_OF_DAY.pack(*time_of_day)
            + _EPOCH.pack(namespaces_epoch)
        )
        return b"".join(parts)
    except struct_error as error:
        raise ValueError(f"a batch of {len(commands)} commands cannot be encoded: {error}") from error


def _encode_run(parts: list[bytes], run: PutRun) -> None:
    """Appends each put of `run` to `parts` as a separately encoded command, with its slot and its own session sequence
    number.
    """
    session, sequence, first_unacked = run.stamp.session, run.stamp.sequence, run.stamp.first_unacked
    user = run.stamp.user
    for key, value, slot in zip(run.keys, run.values, run.slots, strict=True):
        head = _head(_PUT, STAMPED, slot, len(key), len(value))
        parts += (head, _stamp(session, sequence, first_unacked, user), key, value)
        sequence += 1


def decode_batch(data: bytes) -> tuple[int, list[Command | PutRun]]:
    """Decodes the payload of a log entry, and returns its shard time in milliseconds and its commands in order.

    Consecutive unconditional puts of one session are merged into a `PutRun`.

    Raises: `MalformedBytes`, or `UnsupportedVersion` if a newer release wrote the entry.
    """
    try:
        if data[0] != BATCH_VERSION:
            raise _version_error("the batch", found=data[0], known=BATCH_VERSION)
        _, proposed_ms, count = _BATCH.unpack_from(data)
        if count > COMMANDS_PER_BATCH_MAX:
            raise MalformedBytes(f"the batch claims {count} commands, at most {COMMANDS_PER_BATCH_MAX}")
        if proposed_ms > INTEGER_MAX:
            raise MalformedBytes(f"its time, {proposed_ms} ms, is too late to add a TTL to")
        at = _COMMANDS_AT
        commands: list[Command | PutRun] = []
        run: PutRun | None = None
        before: Command | None = None
        # The stamp of the previous command. A put with the next sequence number continues its run.
        last = _NO_STAMP
        for _ in range(count):
            tag, flags, slot, key_bytes, value_bytes = _head_from(data, at)
            if tag == _PUT and not flags & ~STAMPED:
                at += 12
                value_at = at + key_bytes
                if not flags:
                    end = value_at + value_bytes
                    commands.append(Command(Put(data[at:value_at], data[value_at:end]), slot))
                    last = _NO_STAMP
                    at = end
                    continue
                stamp = _stamp_from(data, at)
                at += 28
                value_at += 28
                end = value_at + value_bytes
                key, value = data[at:value_at], data[value_at:end]
                at = end
                if stamp[0] != last[0] or stamp[1] != last[1] + 1 or stamp[2] != last[2] or stamp[3] != last[3]:
                    run = None
                    before = Command(Put(key, value), slot, SessionStamp(*stamp))
                    commands.append(before)
                elif run is not None:
                    run.keys.append(key)
                    run.values.append(value)
                    run.slots.append(slot)
                else:
                    assert before is not None, f"a run goes on at {at}, and nothing is before it"
                    run = _start_run(before, key, value, slot)
                    commands[-1] = run
                last = stamp
            else:
                reader = FieldReader(data, at)
                operation = read_operation(reader)
                if not operation.writes():
                    raise MalformedBytes(f"a read (tag {tag}) stands in the batch")
                stamp_of_first = reader.stamp
                if type(operation) is PutMany and reader.present & NUMBERED and stamp_of_first is not None:
                    if reader.slot != SHARD_WIDE:
                        raise MalformedBytes(f"the puts before {reader.at} claim slot {reader.slot}")
                    commands.append(put_run_of(operation, stamp_of_first))
                else:
                    commands.append(Command(operation, reader.slot, stamp_of_first))
                at = reader.at
                last = _NO_STAMP
    except (struct_error, IndexError) as error:
        raise MalformedBytes(f"the batch of {len(data)} bytes is cut short: {error}") from error
    if at != len(data):
        raise MalformedBytes(f"the batch has {len(data)} bytes, its commands end at {at}")
    return proposed_ms, commands


def _start_run(first: Command, key: bytes, value: bytes, slot: Slot) -> PutRun:
    """Starts a `PutRun` (adjacent puts of one session, which are applied in bulk) from the decoded put command `first`
    and the next put, of `key`.
    """
    put, stamp = first.operation, first.stamp
    assert isinstance(put, Put), type(put)
    assert stamp is not None, "a run begins without a stamp"
    return PutRun([put.key, key], [put.value, value], [first.slot, slot], stamp)


def namespaces_epoch_of(data: bytes) -> int:
    """Returns the `namespaces_epoch` of a log entry that `decode_batch` has accepted."""
    epoch: int = _EPOCH.unpack_from(data, _EPOCH_AT)[0]
    return epoch


def adds_data(data: bytes) -> bool:
    """Returns whether any command in the log entry `data` may make the state larger.

    A node with a full disk asks this often, so the first command's tag is checked before the whole entry is decoded.
    """
    if len(data) > _COMMANDS_AT and OPERATION_BY_TAG[data[_COMMANDS_AT]].grows():
        return True
    return any(isinstance(command, PutRun) or command.operation.grows() for command in decode_batch(data)[1])


def shard_time_of(data: bytes) -> int:
    """Returns the shard time (the clock that the shard's log carries) at which the log entry `data` was proposed, in
    milliseconds.

    It never raises.
    """
    return int.from_bytes(data[1:9])


def time_of_day_of(data: bytes) -> tuple[int, int]:
    """Returns the lower and upper bound of the wall-clock time at which the log entry `data` was proposed.

    Both are milliseconds since 1970, or 0 if unknown. The entry must be well-formed.
    """
    return _TIME_OF_DAY.unpack_from(data, _BATCH.size)


def encode_operation(operation: Operation) -> bytes:
    """Serializes one read or write, for forwarding to another node.

    Raises: `ValueError` if a number does not fit its field.
    """
    parts = [bytes([OPERATION_VERSION])]
    try:
        write_operation(FieldWriter(parts), operation)
    except struct_error as error:
        raise ValueError(f"the operation {type(operation).__name__} cannot be encoded: {error}") from error
    return b"".join(parts)


def decode_operation(data: bytes) -> Operation:
    """Decodes one forwarded operation that `encode_operation` wrote. Raises: `MalformedBytes`, `UnsupportedVersion`."""
    try:
        if data[0] != OPERATION_VERSION:
            raise _version_error("the operation", found=data[0], known=OPERATION_VERSION)
        reader = FieldReader(data, 1)
        operation = read_operation(reader)
    except (struct_error, IndexError) as error:
        raise MalformedBytes(f"the operation of {len(data)} bytes is cut short: {error}") from error
    if reader.at != len(data) or reader.slot != SHARD_WIDE or reader.stamp is not None:
        raise MalformedBytes(
            f"the operation of {len(data)} bytes ends at {reader.at}, slot {reader.slot}, stamp {reader.stamp}"
        )
    return operation


def _version_error(what: str, *, found: int, known: int) -> Exception:
    """Returns the error for data whose format version `found` is not the `known` one: `UnsupportedVersion` if it is
    newer, and `MalformedBytes` otherwise.

    `what` names the data in the message.
    """
    return (
        newer_version_error(what, found=found, known=known)
        if found > known
        else MalformedBytes(f"{what} has version {found}")
    )
