"""Encodes jobs and their outcomes. A job is a list of Redis commands on one slot, which the slot's leader runs
atomically.

Nodes of several releases exchange these bytes, and sessions keep answers: another format needs another topic.
"""

import struct
from dataclasses import dataclass
from itertools import chain
from typing import Final

from raftcache.errors import BatchTooLarge
from raftcache.gateway.redis.execution.limits import check_job
from raftcache.ids import ShardId, Slot
from raftcache.statemachine.operations import SessionStamp

TOPIC: Final = b"redis.job"
CONTENDED: Final = {"job": "contended"}
"""Metadata of the refusal of a job whose keys others kept changing."""

JOB_HEAD_BYTES: Final = 512
"""An upper bound on the bytes that an encoded job, or its commit, takes without any command."""

_HEAD: Final = struct.Struct("<IHIBQ?QQQQ")
_OUTCOME_HEAD: Final = struct.Struct("<III")


@dataclass(slots=True)
class Job:
    """See the module."""

    shard: ShardId
    slot: Slot
    namespace: int
    protocol: int
    deadline_ns: int
    repeated: bool
    """An earlier attempt under `stamp` may have committed, or may still."""
    stamp: SessionStamp | None
    """None if no command writes."""
    expected: list[bytes]
    """The marks that the first commands, WATCH of one key each, must give. The job ends with the first that differs."""
    commands: list[list[bytes]]
    sender: int
    """A number that stands for the client's connection. The scripts of different senders take turns."""


@dataclass(slots=True)
class Outcome:
    """The result of running the commands of one slot at its leader: their replies, or the reason why all were
    refused.
    """

    replies: list[bytes]
    """The encoded replies of the commands that ran."""
    messages: list[bytes]
    """What scripts have published. The job's sender delivers it; see `Channels.publish`."""
    refusal: str = ""
    """If not empty, the text of an error reply: no attempt of the job has had an effect, and none will."""
    hits: int = 0
    """The number of keys that reading commands found. `misses` counts those that they did not find."""
    misses: int = 0


def encode_outcome(outcome: Outcome) -> bytes:
    """Serializes an `Outcome` for the node that sent the commands."""
    head = _OUTCOME_HEAD.pack(len(outcome.replies), outcome.hits, outcome.misses)
    head += outcome.refusal.encode("utf-8", "surrogateescape")
    return pack([head, *outcome.replies, *outcome.messages])


def decode_outcome(data: bytes) -> Outcome:
    """Parses the bytes that `encode_outcome` has made. Raises: `ValueError` or `struct.error` if they are malformed."""
    head, *parts = unpack(data)
    count, hits, misses = _OUTCOME_HEAD.unpack_from(head)
    refusal = head[_OUTCOME_HEAD.size :].decode("utf-8", "surrogateescape")
    return Outcome(parts[:count], parts[count:], refusal, hits, misses)


def encode_job(job: Job, now_ns: int, bytes_max: int) -> bytes:
    """Serializes a job (the commands of one slot) for the slot's leader. The deadline is sent as the time that is left
    after `now_ns`.

    Raises: `BatchTooLarge` if the job has too many arguments, or more than `bytes_max` bytes. Nothing is copied then.
    """
    counts = list(map(len, job.commands))
    check_job(arguments=sum(counts))
    arguments = list(chain.from_iterable(job.commands))
    size = JOB_HEAD_BYTES + sum(map(len, job.expected)) + 4 * (len(counts) + len(arguments)) + sum(map(len, arguments))
    if size > bytes_max:
        raise BatchTooLarge(
            f"the commands on one slot have {size} bytes; limits.transaction_bytes_max allows {bytes_max}"
        )
    stamp = job.stamp or SessionStamp(0, 0, 0)
    numbers = (stamp.session, stamp.sequence, stamp.first_unacked, job.sender)
    left_ns = max(0, job.deadline_ns - now_ns)
    head = _HEAD.pack(job.shard, job.slot, job.namespace, job.protocol, left_ns, job.repeated, *numbers)
    return pack([head, pack(job.expected), struct.pack(f"<{len(counts)}I", *counts), *arguments])


def command_bytes(arguments: list[bytes]) -> int:
    """Returns the number of bytes that a command with these arguments adds to the result of `encode_job`."""
    return 4 + 4 * len(arguments) + sum(map(len, arguments))


def decode_job(data: bytes, now_ns: int) -> Job:
    """Raises: `ValueError`, `struct.error`."""
    parts = unpack(data)
    head, expected, counts = parts[:3]
    shard, slot, namespace, protocol, left_ns, repeated, session, sequence, first_unacked, sender = _HEAD.unpack(head)
    stamp = SessionStamp(session, sequence, first_unacked) if session else None
    commands, at = [], 3
    for count in struct.unpack(f"<{len(counts) // 4}I", counts):
        commands.append(parts[at : at + count])
        at += count
    return Job(shard, slot, namespace, protocol, now_ns + left_ns, repeated, stamp, unpack(expected), commands, sender)


def pack(parts: list[bytes]) -> bytes:
    """Their count, their lengths, their bytes."""
    return b"".join([struct.pack(f"<I{len(parts)}I", len(parts), *map(len, parts)), *parts])


def unpack(data: bytes) -> list[bytes]:
    """The inverse of `pack`. Raises: `ValueError`, `struct.error`."""
    count = int.from_bytes(data[:4], "little")
    at = 4 + 4 * count
    parts = []
    for size in struct.unpack_from(f"<{count}I", data, 4):
        parts.append(data[at : at + size])
        at += size
    if at != len(data):
        raise ValueError(f"a list of {at} bytes came in {len(data)}")
    return parts
