"""Encodes leader calls and their results, and limits the size of a call."""

from typing import Final

from raftcache.dataclass_format import DataclassFormat
from raftcache.errors import BatchTooLarge
from raftcache.gateway.redis.execution.leader_call import LeaderCall, LeaderResult
from raftcache.gateway.redis.execution.limits import check_call_size
from raftcache.ids import REDIS_SERVER

CALL_HEAD_BYTES: Final = 512
"""An upper bound on the fixed overhead, in bytes, of an encoded leader call or of the log entry that it causes."""

_CALL: Final[DataclassFormat[LeaderCall]] = DataclassFormat("a leader call", {1: LeaderCall})
LEADER_RESULT: Final[DataclassFormat[LeaderResult]] = DataclassFormat("the result of a leader call", {1: LeaderResult})


def check_leader_call(call: LeaderCall, bytes_max: int) -> None:
    """Raises `BatchTooLarge` if the call has too many arguments or more than `bytes_max` bytes."""
    check_call_size(arguments=sum(len(arguments) for arguments in call.commands))
    size = CALL_HEAD_BYTES + sum(len(version) for version in call.watch_versions)
    size += sum(encoded_command_bytes(arguments) for arguments in call.commands)
    if size > bytes_max:
        raise BatchTooLarge(
            f"the commands on one slot have {size} bytes; limits.transaction_bytes_max allows {bytes_max}"
        )


def encode_leader_call(call: LeaderCall, now_ns: int) -> bytes:
    """Sets the call's `timeout_ns` to the time from `now_ns` to its deadline, and returns the encoded call."""
    call.timeout_ns = max(0, call.deadline_ns - now_ns)
    return _CALL.encode(call)


def encoded_command_bytes(arguments: list[bytes]) -> int:
    """Estimates the encoded bytes of a command in a leader call. It counts 4 bytes for each length prefix, although an
    argument of 64 KiB or more needs 5.
    """
    return 4 + 4 * len(arguments) + sum(len(argument) for argument in arguments)


def decode_leader_call(data: bytes, now_ns: int) -> LeaderCall:
    """Returns the call in `data`, with its timeout counted from `now_ns`. Raises: `MalformedBytes`."""
    call = _CALL.decode(data)
    call.deadline_ns = now_ns + call.timeout_ns
    if call.stamp is not None:
        call.stamp.user = REDIS_SERVER
    return call
