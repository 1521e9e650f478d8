"""Encodes leader calls and their results."""

from typing import Final

from raftcache.formats.dataclass_format import DataclassFormat
from raftcache.formats.struct_format import Format
from raftcache.model.ids import REDIS_SERVER
from raftcache.redis.runtime.leader_call import LeaderCall, LeaderResult

_CALL: Final[DataclassFormat[LeaderCall]] = DataclassFormat("a leader call", {1: LeaderCall})
LEADER_RESULT: Final[DataclassFormat[LeaderResult]] = DataclassFormat("the result of a leader call", {1: LeaderResult})
KEY_RIGHTS: Final = Format("the rights of a script", tuple[str, str, list[bytes], list[bytes], list[bytes], bool])
"""The format of the `KeyRights` in a leader call: `(user, namespace, readable prefixes, writable prefixes, publishable
prefixes, flush granted)`.
"""


def encode_leader_call(call: LeaderCall, now_ns: int) -> bytes:
    """Sets the call's `timeout_ns` to the time from `now_ns` to its deadline, and returns the encoded call."""
    call.timeout_ns = max(0, call.deadline_ns - now_ns)
    return _CALL.encode(call)


def decode_leader_call(data: bytes, now_ns: int) -> LeaderCall:
    """Returns the call in `data`, with its timeout counted from `now_ns`. Raises: `MalformedBytes`."""
    call = _CALL.decode(data)
    call.deadline_ns = now_ns + call.timeout_ns
    if call.stamp is not None:
        call.stamp.user = REDIS_SERVER
    return call
