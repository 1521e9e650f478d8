"""Commands on the keys of several slots: one work for each slot, atomic there, and the replies put together again."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftcache.errors import BatchTooLarge, OutcomeUnknown, RaftCacheError
from raftcache.gateway.redis.jobs import JOB_HEAD_BYTES, command_bytes
from raftcache.gateway.redis.replies import encode, is_error
from raftcache.gateway.redis.table import Command
from raftcache.gateway.redis.work import Work, bytes_of
from raftcache.ids import Slot
from raftcache.kv.limits import KvLimits
from raftcache.kv.operations.conditions import CONDITION_OVERHEAD_BYTES
from raftcache.kv.operations.operation import REQUEST_OVERHEAD_BYTES
from raftcache.kv.slots import slot_of

if TYPE_CHECKING:
    from raftcache.gateway.redis.client import Client

SHARE_BYTES: Final = 512
PIECE_BYTES: Final = 128
"""Memory for each slot, and for each key or command."""


@dataclass(slots=True)
class Call:
    """A command with its checked arguments."""

    command: Command
    arguments: list[bytes]
    keys: list[bytes]


def slots_of(calls: list[Call]) -> set[Slot]:
    """Where their keys lie."""
    return {slot_of(key) for call in calls for key in call.keys}


class SlotSizes:
    """An estimate of what commands will take of `limits.transaction_bytes_max` in each slot.

    It covers the job and its commit as far as the arguments decide them, and errs on the high side. Stored values that the commands
    return or extend are not known yet.
    """

    def __init__(self) -> None:
        self._bytes: dict[Slot, int] = {}
        self._keyless_bytes = JOB_HEAD_BYTES
        """Scripts without keys may join any slot."""
        self._key_bytes: dict[bytes, int] = {}
        """What each key has added for its place in the commit, where it appears only once."""

    def add(self, call: Call) -> None:
        """Counts a command on keys."""
        command, arguments = call.command, call.arguments
        if not call.keys:
            self._keyless_bytes += command_bytes(arguments)
        overhead, step = CONDITION_OVERHEAD_BYTES + command.writes * REQUEST_OVERHEAD_BYTES, command.positions[2]
        for place, key in enumerate(call.keys):
            size = max(0, overhead + len(key) - self._key_bytes.get(key, 0))
            if size:
                self._key_bytes[key] = overhead + len(key)
            if command.split is not None:
                size += command_bytes([command.split.each, *arguments[1 + place * step : 1 + (place + 1) * step]])
            elif place == 0:
                size += command_bytes(arguments)
            slot = slot_of(key)
            self._bytes[slot] = self._bytes.get(slot, 0) + size

    def slot_count(self) -> int:
        """Returns the number of slots in which the commands have keys."""
        return len(self._bytes)

    def check(self, limits: KvLimits) -> None:
        """Raises: `BatchTooLarge` if the commands of one slot may not fit."""
        size, bytes_max = self._keyless_bytes + max(self._bytes.values(), default=0), limits.transaction_bytes_max
        if size > bytes_max:
            raise BatchTooLarge(
                f"the commands on one slot take about {size} bytes; limits.transaction_bytes_max allows {bytes_max}"
            )


def check_split(call: Call, limits: KvLimits) -> None:
    """Raises: `BatchTooLarge` if a write to several slots, such as an MSET, is too large for one of them."""
    if 2 * bytes_of(call.arguments) + REQUEST_OVERHEAD_BYTES * (len(call.keys) + 2) > limits.transaction_bytes_max:
        sizes = SlotSizes()
        sizes.add(call)
        if sizes.slot_count() > 1:
            sizes.check(limits)


class _Share(Work):
    """What one slot gets."""

    def __init__(self, spread: Spread, client: Client, slot: Slot) -> None:
        super().__init__(client, slot, [], None, writes=False)
        self.spread = spread
        self.places: list[int] = []
        """Of its commands among all pieces."""

    def succeed(self, replies: list[bytes]) -> None:
        self.spread.take(self.places, replies)

    def fail(self, error: RaftCacheError) -> None:
        self.spread.failure = error
        self.spread.take(self.places, [encode(error, self.client.protocol)] * len(self.places))


class Spread:
    """See the module. `done` is called when all slots have answered."""

    def __init__(self, client: Client, calls: list[Call], done: Callable[[Spread], None]) -> None:
        self.failure: RaftCacheError | None = None
        """Of one of the slots."""
        self._client = client
        self._calls = calls
        self._done = done
        self._pieces: list[bytes] = []
        """The reply of each call; of one that is split, of each key."""
        self._held_bytes = 0
        self._awaited = 0

    def start(self, expected: list[bytes] | None = None) -> None:
        """`expected`: see `Job.expected`; only for calls of one slot."""
        shares: dict[Slot, _Share] = {}
        # A script without keys goes where the first key goes.
        anywhere = next((call.keys[0] for call in self._calls if call.keys), b"")
        for call in self._calls:
            split, step = call.command.split, call.command.positions[2]
            if split is None:
                self._add(shares, call.keys[0] if call.keys else anywhere, call.command, call.arguments)
                continue
            each = self._client.table.commands[split.each]
            for at in range(1, len(call.arguments), step):
                self._add(shares, call.arguments[at], each, [split.each, *call.arguments[at : at + step]])
        self._awaited = len(shares)
        self._held_bytes = SHARE_BYTES * len(shares) + PIECE_BYTES * len(self._pieces)
        self._client.hold(self._held_bytes)
        for share in shares.values():
            share.expected, share.alone = expected, bool(expected)
            self._client.lanes.admit(share)

    def _add(self, shares: dict[Slot, _Share], key: bytes, command: Command, arguments: list[bytes]) -> None:
        slot = slot_of(key)
        share = shares.get(slot)
        if share is None:
            share = shares[slot] = _Share(self, self._client, slot)
        share.shortcut = None if share.commands else command.shortcut
        share.writes = share.writes or command.writes
        share.commands.append(arguments)
        share.places.append(len(self._pieces))
        self._pieces.append(b"")

    def take(self, places: list[int], replies: list[bytes]) -> None:
        """Notes the replies of one slot. Those for a client that is gone are dropped: no limit counts them."""
        if not self._client.connection.lost:
            for place, reply in zip(places, replies, strict=False):
                self._pieces[place] = reply
            size = sum(map(len, replies))
            self._held_bytes += size
            self._client.hold(size)
        self._awaited -= 1
        if not self._awaited:
            self._client.hold(-self._held_bytes)
            self._done(self)

    def replies(self) -> list[bytes]:
        """One for each call."""
        replies = []
        at = 0
        for call in self._calls:
            count = 1 if call.command.split is None else len(call.keys)
            replies.append(_merge(call.command, self._pieces[at : at + count]))
            at += count
        return replies


def _merge(command: Command, pieces: list[bytes]) -> bytes:
    if command.split is None:
        return pieces[0]
    errors = [piece for piece in pieces if is_error(piece)]
    if not errors:
        return command.split.merge(pieces)
    if command.writes and len(errors) < len(pieces):
        first = errors[0][1:-2].decode("utf-8", "replace")
        return encode(
            OutcomeUnknown(f"it is done for all but {len(errors)} of {len(pieces)} keys, which got: {first}"), 2
        )
    return next((error for error in errors if error.startswith(b"-UNCERTAIN")), errors[0])
