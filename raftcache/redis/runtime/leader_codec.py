"""Encodes leader calls and their results."""

from typing import Final

from raftcache.formats.dataclass_format import DataclassFormat
from raftcache.formats.struct_format import Format
from raftcache.model.ids import REDIS_SERVER
from raftcache.redis.runtime.leader_call import (
    CallForKeys,
    CallForPositions,
    CallingNode,
    LeaderCall,
    LeaderResult,
    ResultWithKeys,
    ResultWithPositions,
)

_CALL: Final[DataclassFormat[LeaderCall | CallForPositions | CallForKeys]] = DataclassFormat(
    "a leader call", {1: LeaderCall, 2: CallForPositions, 3: CallForKeys}
)
_RESULT: Final[DataclassFormat[LeaderResult | ResultWithPositions | ResultWithKeys]] = DataclassFormat(
    "the result of a leader call", {1: LeaderResult, 2: ResultWithPositions, 3: ResultWithKeys}
)
KEY_RIGHTS: Final = Format("the rights of a script", tuple[str, str, list[bytes], list[bytes], list[bytes], bool])
"""The format of the `KeyRights` in a leader call: `(user, namespace, readable prefixes, writable prefixes, publishable
prefixes, flush granted)`.
"""


def encode_leader_call(call: LeaderCall, now_ns: int, *, wants_positions: bool = False) -> bytes:
    """Sets the call's `timeout_ns` to the time from `now_ns` to its deadline, and returns the encoded call."""
    call.timeout_ns = max(0, call.deadline_ns - now_ns)
    if call.wants_keys:
        return _CALL.encode(CallForKeys(call, wants_positions))
    return _CALL.encode(CallForPositions(call) if wants_positions else call)


def decode_leader_call(data: bytes, now_ns: int, from_node: int = 0) -> LeaderCall:
    """Returns the call in `data`, with its timeout counted from `now_ns`. Raises: `MalformedBytes`."""
    decoded = _CALL.decode(data)
    call = decoded if isinstance(decoded, LeaderCall) else decoded.call
    if isinstance(decoded, CallForKeys):
        call.caller, call.wants_keys = CallingNode(from_node, decoded.wants_positions), True
    else:
        call.caller = CallingNode(from_node, isinstance(decoded, CallForPositions))
    call.deadline_ns = now_ns + call.timeout_ns
    if call.stamp is not None:
        call.stamp.user = REDIS_SERVER
    return call


def encode_leader_result(result: LeaderResult) -> bytes:
    positions = result.message_positions
    if result.used_keys is not None:
        return _RESULT.encode(ResultWithKeys(result, positions, result.used_keys))
    return _RESULT.encode(result if positions is None else ResultWithPositions(result, positions))


def decode_leader_result(data: bytes) -> LeaderResult:
    """Returns the result in `data`. Raises: `MalformedBytes`."""
    decoded = _RESULT.decode(data)
    if isinstance(decoded, LeaderResult):
        return decoded
    decoded.result.message_positions = decoded.positions
    if isinstance(decoded, ResultWithKeys):
        decoded.result.used_keys = decoded.keys
    return decoded.result
