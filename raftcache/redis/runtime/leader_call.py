"""Defines leader calls and their results.

Nodes of different releases exchange them (`leader_codec.py`), and sessions store the results. So a new field needs
a new RPC, or a class around the old one that waits for a feature level, such as `CallForPositions`.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from raftcache.formats.struct_format import U8, U32, Local
from raftcache.model.ids import ShardId, Slot
from raftcache.statemachine.operations import SessionStamp

SEVERAL_SENDERS: Final = 1 << 32
"""The `LeaderCall.sender` of a *combined* call, whose commands are the short writes of different connections."""
USED_KEYS_MAX: Final = 2048
USED_KEYS_BYTES_MAX: Final = 128 << 10
"""These limit `UsedKeys`, which the client's node handles without a pause, and a session keeps for a retry."""


@dataclass(slots=True)
class CallingNode:
    """What a leader knows about the node that has sent it a call."""

    id: int
    wants_positions: bool
    """Whether the node has asked for `LeaderResult.message_positions`, which older releases cannot decode."""


@dataclass(slots=True)
class LeaderCall:
    """A list of Redis commands on one slot, which the client's node sends to the slot's leader to be run atomically.

    Despite the name, a call that only reads may also run at a follower on the client's node.
    """

    shard: ShardId
    slot: Slot
    namespace: U32
    namespaces_epoch: int
    """The epoch of the list of namespaces in which the sender has looked up `namespace`."""
    protocol: U8
    """The RESP version in which the replies are to be encoded."""
    is_retry: bool
    """Whether an earlier attempt with the same `stamp` may have committed, or may still do so."""
    stamp: SessionStamp | None
    """The session and sequence number that deduplicate retries, or None if no command writes."""
    watch_versions: list[bytes]
    """The version tags that WATCH has noted. To check them, the call's commands begin with one WATCH per key, which
    returns the key's current tag. The call stops at the first tag that differs.
    """
    commands: list[list[bytes]]
    sender: int
    """Identifies the client's connection, so that connections can take turns at running scripts. It has 32 bits, or is
    `SEVERAL_SENDERS`.
    """
    user: U32 = 0
    """The id of the client's user. Each user has its own share of memory, and its own process for scripts."""
    rights: bytes = b""
    """The user's encoded `KeyRights`, which limit what the call's scripts may do. If empty, scripts can use no key."""
    timeout_ns: int = 0
    """The time that was left when the call was sent. It travels in place of `deadline_ns`, because clocks differ."""
    size: int = 0
    """The memory of the commands in bytes."""
    transfer: int = 0
    """The number under which the leader may fetch the commands (`call_transfer`), or 0 if they are complete."""
    waiter: int = 0
    """The `KeyWaiter.id` of the blocked client whose attempt this is, or 0."""
    part_starts: list[int] | None = None
    """The positions in `commands` at which the later commands or transactions of a pipeline begin. The leader may end the
    call at any of them, and the sender then sends the rest again.
    """
    deadline_ns: Local[int] = 0
    """When the call has waited too long. It moves on as the call makes progress."""
    caller: Local[CallingNode | None] = None
    """The node that has sent the call, or None if the call has come by no RPC."""
    wants_keys: Local[bool] = False
    """Whether the sender needs `LeaderResult.used_keys`."""

    @property
    def from_node(self) -> int:
        """The id of `caller`, or 0."""
        return 0 if self.caller is None else self.caller.id

    def owner(self) -> int:
        """Returns the id of the user, or without access control a negative number that stands for the namespace."""
        return self.user or -1 - self.namespace


@dataclass(slots=True)
class AbsenceTag:
    """The version tag of a key that was absent at a revision. Unlike other tags, it travels as a simple string of RESP."""

    revision: int
    namespace: int
    namespaces_epoch: int

    def text(self) -> str:
        return f"{self.revision} {self.namespace} {self.namespaces_epoch}"

    @staticmethod
    def matches(encoded: bytes) -> bool:
        return encoded.startswith(b"+")

    @staticmethod
    def parse(encoded: bytes) -> "AbsenceTag":
        revision, namespace, epoch = encoded[1:].split()
        return AbsenceTag(int(revision), int(namespace), int(epoch))


@dataclass(slots=True)
class UsedKeys:
    """The keys that a call has used, including those that its scripts have not declared."""

    read: list[bytes]
    """The keys that it has not changed."""
    changed: list[bytes]
    is_complete: bool
    """False if the keys were too many to report, so that both lists are empty."""

    @staticmethod
    def of(seen: Collection[bytes], changed: Collection[bytes]) -> "UsedKeys":
        """Returns the report for the keys that a call has `seen` and `changed`, which may overlap."""
        is_few = len(seen) + len(changed) <= USED_KEYS_MAX
        if not is_few or sum([len(key) for key in [*seen, *changed]]) > USED_KEYS_BYTES_MAX:
            return UsedKeys([], [], False)
        return UsedKeys([key for key in seen if key not in changed], list(changed), True)


@dataclass(slots=True)
class LeaderResult:
    """The replies to the commands of a leader call, or the reason why all were refused."""

    replies: list[bytes]
    """The encoded replies of the commands that ran."""
    messages: list[bytes]
    """The pub/sub messages of the call's scripts. The node that sent the call publishes them."""
    refusal: bytes = b""
    """The error text if the whole call was refused, or empty. No attempt of a refused call ever takes effect."""
    hits: int = 0
    """The number of keys that reading commands found. `misses` counts those that they did not find."""
    misses: int = 0
    forbidden: str = ""
    """The right that a script's denied command has lacked, for the audit log of the client's node."""
    wait_hint: list[bytes] | None = None
    """Tells the client's node how to repeat a blocking read, such as XREAD, that has found nothing. It is empty or None
    for other commands.

    The first item is the shard's revision in decimal. The other items replace the command's last arguments: for
    example, a stream id replaces XREAD's `$`.
    """
    ttl_ms: U32 = 0
    """The shortest TTL of the keys that the commands have read, or 0 if none has one. It is capped at 49 days."""
    lacks_replies: bool = False
    """Whether the call has taken effect in an earlier attempt, whose replies were too large for the log."""
    flushed_ms: int = 0
    """The Unix time at which a script of the call has run FLUSHDB, or 0. The client's node reports that."""
    message_positions: Local[list[int] | None] = None
    """For each of `messages`, the position of the command that has published it, so that the sender can put its client's
    other messages between them. It is None if there are no messages, or the call has not asked.
    """
    used_keys: Local[UsedKeys | None] = None
    """The keys for CLIENT TRACKING, or None if the call has not asked."""


@dataclass(slots=True)
class CallForPositions:
    """A call that asks for `LeaderResult.message_positions`."""

    call: LeaderCall


@dataclass(slots=True)
class ResultWithPositions:
    """The form in which a result with `message_positions` travels."""

    result: LeaderResult
    positions: list[int]


@dataclass(slots=True)
class CallForKeys:
    """A call that asks for `LeaderResult.used_keys`. It needs the feature level `USED_KEYS`."""

    call: LeaderCall
    wants_positions: bool


@dataclass(slots=True)
class ResultWithKeys:
    """The form in which a result with `used_keys` travels."""

    result: LeaderResult
    positions: list[int] | None
    keys: UsedKeys
