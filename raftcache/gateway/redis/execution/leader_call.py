"""Defines and encodes leader calls and their results. A leader call is a list of Redis commands on one slot, which the
slot's leader runs atomically.

Nodes of different releases exchange these bytes, and sessions store the results. So a new format needs a new RPC.
"""

import struct
from dataclasses import dataclass
from itertools import chain
from typing import Final

from raftcache.errors import BatchTooLarge
from raftcache.gateway.redis.execution.limits import check_call_size
from raftcache.gateway.redis.protocol.packing import pack, unpack
from raftcache.ids import REDIS_SERVER, ShardId, Slot
from raftcache.statemachine.operations import SessionStamp

CALL_HEAD_BYTES: Final = 512
"""An upper bound on the bytes that an encoded leader call, or its commit, takes without any command."""

_HEAD: Final = struct.Struct("<IHIQBQ?QQQQI")
_RESULT_HEAD: Final = struct.Struct("<IIII")


@dataclass(slots=True)
class LeaderCall:
    """A list of Redis commands on one slot, which the client's node sends to the slot's leader to be run atomically."""

    shard: ShardId
    slot: Slot
    namespace: int
    namespaces_epoch: int
    """The epoch of the list of namespaces in which the sender has looked up `namespace`."""
    protocol: int
    """The RESP version in which the replies are to be encoded."""
    deadline_ns: int
    is_retry: bool
    """Whether an earlier attempt with the same `stamp` may have committed, or may still do so."""
    stamp: SessionStamp | None
    """The session and sequence number that deduplicate retries, or None if no command writes."""
    watch_versions: list[bytes]
    """The version tags that WATCH has noted. The first commands are then one WATCH per key, which must return these
    tags. The call stops at the first tag that differs.
    """
    commands: list[list[bytes]]
    sender: int
    """A number that identifies the client's connection. The leader runs the scripts of different connections in
    turn.
    """
    user: int = 0
    """The id of the client's user. The scripts of different users run in different processes."""
    rights: bytes = b""
    """The encoded `KeyRights` against which the commands of scripts are checked. Without them, scripts can use no key."""


@dataclass(slots=True)
class LeaderResult:
    """The result of running the commands of one slot at its leader: their replies, or the reason why all were
    refused.
    """

    replies: list[bytes]
    """The encoded replies of the commands that ran."""
    messages: list[bytes]
    """The pub/sub messages of the call's scripts. The node that sent the call publishes them."""
    refusal: str = ""
    """If not empty, the text of an error reply for the whole call. No attempt of the call has had an effect, and none
    will.
    """
    hits: int = 0
    """The number of keys that reading commands found. `misses` counts those that they did not find."""
    misses: int = 0
    forbidden: str = ""
    """The missing right, in words, if a command of a script was refused, and otherwise "". The client's node writes it
    to the audit log.
    """
    wait_hint: list[bytes] | None = None
    """What the client's node needs to repeat a blocking read such as XREAD that has found nothing: the shard's revision
    in decimal, followed by replacements for the command's last arguments. It is None for other commands.
    """
    ttl_ms: int = 0
    """The shortest TTL of the keys that the commands have read, or 0 if none has one. Encoding caps it at 49 days."""


def encode_leader_result(result: LeaderResult) -> bytes:
    """Serializes the replies of Redis commands that ran at a slot's leader, for the node that sent the commands."""
    head = _RESULT_HEAD.pack(len(result.replies), result.hits, result.misses, min(result.ttl_ms, 0xFFFF_FFFF))
    head += result.refusal.encode("utf-8", "surrogateescape")
    wait_hint = pack(result.wait_hint) if result.wait_hint else b""
    return pack([head, result.forbidden.encode(), wait_hint, *result.replies, *result.messages])


def decode_leader_result(data: bytes) -> LeaderResult:
    """Parses a leader's response to a list of Redis commands, as `encode_leader_result` has made it. Raises:
    `ValueError` or `struct.error` if it is malformed.
    """
    head, forbidden, wait_hint, *parts = unpack(data)
    count, hits, misses, ttl_ms = _RESULT_HEAD.unpack_from(head)
    refusal = head[_RESULT_HEAD.size :].decode("utf-8", "surrogateescape")
    return LeaderResult(
        parts[:count],
        parts[count:],
        refusal,
        hits,
        misses,
        forbidden.decode(),
        unpack(wait_hint) if wait_hint else None,
        ttl_ms,
    )


def encode_leader_call(call: LeaderCall, now_ns: int, bytes_max: int) -> bytes:
    """Serializes a leader call (the commands of one slot) for the slot's leader. The deadline is sent as the time that
    is left after `now_ns`.

    Raises: `BatchTooLarge` if the call has too many arguments, or more than `bytes_max` bytes. Nothing is copied then.
    """
    counts = list(map(len, call.commands))
    check_call_size(arguments=sum(counts))
    arguments = list(chain.from_iterable(call.commands))
    size = (
        CALL_HEAD_BYTES
        + sum(map(len, call.watch_versions))
        + 4 * (len(counts) + len(arguments))
        + sum(map(len, arguments))
    )
    if size > bytes_max:
        raise BatchTooLarge(
            f"the commands on one slot have {size} bytes; limits.transaction_bytes_max allows {bytes_max}"
        )
    stamp = call.stamp or SessionStamp(0, 0, 0)
    numbers = (stamp.session, stamp.sequence, stamp.first_unacked, call.sender, call.user)
    left_ns = max(0, call.deadline_ns - now_ns)
    head = _HEAD.pack(
        call.shard, call.slot, call.namespace, call.namespaces_epoch, call.protocol, left_ns, call.is_retry, *numbers
    )
    return pack([head, call.rights, pack(call.watch_versions), struct.pack(f"<{len(counts)}I", *counts), *arguments])


def encoded_command_bytes(arguments: list[bytes]) -> int:
    """Returns the number of bytes that a command with these arguments adds to the result of `encode_leader_call`."""
    return 4 + 4 * len(arguments) + sum(map(len, arguments))


def decode_leader_call(data: bytes, now_ns: int) -> LeaderCall:
    """Parses a list of Redis commands that a node has sent to a slot's leader, as `encode_leader_call` has made it. The
    deadline is `now_ns` plus the time that the sender had left.

    Raises: `ValueError` or `struct.error` if it is malformed.
    """
    parts = unpack(data)
    head, rights, expected, counts = parts[:4]
    shard, slot, namespace, epoch, protocol, left_ns, repeated, session, sequence, first_unacked, sender, user = (
        _HEAD.unpack(head)
    )
    stamp = SessionStamp(session, sequence, first_unacked, REDIS_SERVER) if session else None
    commands, at = [], 4
    for count in struct.unpack(f"<{len(counts) // 4}I", counts):
        commands.append(parts[at : at + count])
        at += count
    return LeaderCall(
        shard,
        slot,
        namespace,
        epoch,
        protocol,
        now_ns + left_ns,
        repeated,
        stamp,
        unpack(expected),
        commands,
        sender,
        user,
        rights,
    )
