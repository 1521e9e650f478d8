"""Bytes of log entries, commands and operations: what stands in the log, and what nodes forward to each other.

A batch is one log entry: a version, the shard's time, the time of day, and its commands one after the other. `fields.py` says how a
command or an operation stands in it.

Rules of this file:
- decoding is strict and canonical: what decodes encodes back to the same bytes. Anything else raises `MalformedBytes`,
  and a version above ours `UnsupportedVersion`; nothing else is ever raised, whatever the bytes;
- a new tag, flag or field needs a new version: a release that knows the version knows all of it;
- encoding values that do not fit their fields raises `ValueError`; `Operation.check` has refused them before.

All integers are big-endian. Results are encoded in `result_codec.py`, and re-exported here.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from struct import Struct
from struct import error as struct_error
from typing import Final

from raftcache.ids import Slot
from raftcache.statemachine.model.layout import MalformedBytes, newer_version_error
from raftcache.statemachine.model.limits import INTEGER_MAX
from raftcache.statemachine.model.result_codec import decode_outcome, decode_result, encode_outcome, encode_result
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.operations import Command, Operation, Put, PutMany, SessionStamp, TtlKind
from raftcache.statemachine.operations.fields import HEAD, STAMP, STAMPED, FieldReader, FieldWriter
from raftcache.statemachine.operations.keys.put import NUMBERED
from raftcache.statemachine.operations.operation import (
    OPERATION_BY_TAG,
    TAG_BY_OPERATION,
    read_operation,
    write_operation,
)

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

BATCH_VERSION = 2
OPERATION_VERSION = 1

COMMANDS_PER_BATCH_MAX = 1 << 20
"""A session's id is its log index and its position in the batch, of which this many fit (see `sessions.py`)."""

_BATCH: Final = Struct(">BQI")
"""Version, proposed_ms, count of commands."""
_TIME_OF_DAY: Final = Struct(">QQ")
"""The earliest and the latest time of day that it can be, by the wall clocks of the voters."""
_COMMANDS_AT: Final = _BATCH.size + _TIME_OF_DAY.size
_PUT: Final = TAG_BY_OPERATION[Put]
_PUT_MANY: Final = TAG_BY_OPERATION[PutMany]

_NO_STAMP: Final = (-1, 0, 0)
"""Unlike every stamp that can be decoded."""

_head, _head_from = HEAD.pack, HEAD.unpack_from
_stamp, _stamp_from = STAMP.pack, STAMP.unpack_from


@dataclass(slots=True)
class PutRun:
    """Plain puts that are neighbours in the log and have consecutive sequence numbers of one session. They are separate
    commands; applied together they take half the CPU time."""

    keys: list[bytes]
    values: list[bytes]
    slots: list[Slot]
    """As the log claims them; empty where it does not."""
    stamp: SessionStamp
    """Of the first."""
    by_column: bool = False
    """Whether the log stores these puts as one list of keys and one of values under a single stamp, instead of as
    separate commands."""
    ttl_ms: int = 0
    namespace: int = 0
    """Both of each; by column only."""

    def commands(self) -> list[Command]:
        """One by one."""
        stamp, slots = self.stamp, self.slots or list(map(slot_of, self.keys))
        return [
            Command(
                Put(key, value, ttl_ms=self.ttl_ms, namespace=self.namespace),
                slot,
                SessionStamp(stamp.session, stamp.sequence + place, stamp.first_unacked),
            )
            for place, (key, value, slot) in enumerate(zip(self.keys, self.values, slots, strict=True))
        ]


def put_run_of(puts: PutMany, first: SessionStamp) -> PutRun:
    """The puts under consecutive numbers of a session."""
    return PutRun(puts.keys, puts.values, [], first, True, puts.ttl_ms, puts.namespace)


def encode_batch(
    commands: Sequence[Command | PutRun], *, proposed_ms: int, time_of_day: tuple[int, int] = (0, 0)
) -> bytes:
    """Serializes commands into the payload of one Raft log entry. It takes about 1 microsecond for each plain put.

    `proposed_ms` is the shard's clock at the proposal. `time_of_day` is the earliest and the latest that the wall-clock
    time can be at that moment, in milliseconds since 1970; `(0, 0)` means unknown.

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
                    parts.append(_stamp(stamp.session, stamp.sequence, stamp.first_unacked))
                parts.append(key)
                parts.append(value)
            else:
                write_operation(FieldWriter(parts, command.slot, stamp), operation)
        assert count <= COMMANDS_PER_BATCH_MAX, f"{count} commands, at most {COMMANDS_PER_BATCH_MAX}"
        parts[0] = _BATCH.pack(BATCH_VERSION, proposed_ms, count) + _TIME_OF_DAY.pack(*time_of_day)
        return b"".join(parts)
    except struct_error as error:
        raise ValueError(f"a batch of {len(commands)} commands cannot be encoded: {error}") from error


def _encode_run(parts: list[bytes], run: PutRun) -> None:
    session, sequence, first_unacked = run.stamp.session, run.stamp.sequence, run.stamp.first_unacked
    for key, value, slot in zip(run.keys, run.values, run.slots, strict=True):
        head = _head(_PUT, STAMPED, slot, len(key), len(value))
        parts += (head, _stamp(session, sequence, first_unacked), key, value)
        sequence += 1


def decode_batch(data: bytes) -> tuple[int, list[Command | PutRun]]:
    """The time of a log entry and its commands, in order, with plain puts of one session put together.

    Raises: `MalformedBytes`, or `UnsupportedVersion` for a newer release's batch.
    """
    try:
        if data[0] != BATCH_VERSION:
            raise _version_error("the batch", found=data[0], known=BATCH_VERSION)
        _, proposed_ms, count = _BATCH.unpack_from(data)
        if count > COMMANDS_PER_BATCH_MAX:
            raise MalformedBytes(f"the batch claims {count} commands, at most {COMMANDS_PER_BATCH_MAX}")
        if proposed_ms > INTEGER_MAX:
            raise MalformedBytes(f"its time, {proposed_ms} ms, leaves no room for a TTL")
        at = _COMMANDS_AT
        commands: list[Command | PutRun] = []
        run: PutRun | None = None
        before: Command | None = None
        # The last command's. A run goes on with the next number.
        last = _NO_STAMP
        for _ in range(count):
            tag, flags, slot, key_bytes, value_bytes = _head_from(data, at)
            if tag == _PUT and not flags & ~STAMPED:
                at += 10
                value_at = at + key_bytes
                if not flags:
                    end = value_at + value_bytes
                    commands.append(Command(Put(data[at:value_at], data[value_at:end]), slot))
                    last = _NO_STAMP
                    at = end
                    continue
                stamp = _stamp_from(data, at)
                at += 24
                value_at += 24
                end = value_at + value_bytes
                key, value = data[at:value_at], data[value_at:end]
                at = end
                if stamp[0] != last[0] or stamp[1] != last[1] + 1 or stamp[2] != last[2]:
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
    put, stamp = first.operation, first.stamp
    assert isinstance(put, Put), type(put)
    assert stamp is not None, "a run begins without a stamp"
    return PutRun([put.key, key], [put.value, value], [first.slot, slot], stamp)


def adds_data(data: bytes) -> bool:
    """Whether a command of an entry may add to the state. Mostly its first byte tells: a full disk asks again and again."""
    if len(data) > _COMMANDS_AT and OPERATION_BY_TAG[data[_COMMANDS_AT]].grows():
        return True
    return any(isinstance(command, PutRun) or command.operation.grows() for command in decode_batch(data)[1])


def shard_time_of(data: bytes) -> int:
    """The shard time at which an entry was proposed. Reads no commands, and never raises."""
    return int.from_bytes(data[1:9])


def time_of_day_of(data: bytes) -> tuple[int, int]:
    """The earliest and the latest time of day at which a well-formed entry was proposed; zeros where it does not say."""
    return _TIME_OF_DAY.unpack_from(data, _BATCH.size)


def encode_operation(operation: Operation) -> bytes:
    """One operation by itself, reads included: what a gateway forwards. Raises: `ValueError` as `encode_batch`."""
    parts = [bytes([OPERATION_VERSION])]
    try:
        write_operation(FieldWriter(parts), operation)
    except struct_error as error:
        raise ValueError(f"the operation {type(operation).__name__} cannot be encoded: {error}") from error
    return b"".join(parts)


def decode_operation(data: bytes) -> Operation:
    """The inverse of `encode_operation`. Raises: `MalformedBytes`, `UnsupportedVersion`."""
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
    return (
        newer_version_error(what, found=found, known=known)
        if found > known
        else MalformedBytes(f"{what} has version {found}")
    )
