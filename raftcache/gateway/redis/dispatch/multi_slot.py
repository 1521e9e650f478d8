"""Commands on the keys of several slots: one work for each slot, atomic there, and the replies put together again."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftcache.errors import BatchTooLarge, OutcomeUnknown, RaftCacheError
from raftcache.gateway.redis.dispatch.slot_request import Work, bytes_of
from raftcache.gateway.redis.execution.command_table import Command
from raftcache.gateway.redis.execution.leader_call import JOB_HEAD_BYTES, command_bytes
from raftcache.gateway.redis.execution.limits import ReplyRoom, check_job
from raftcache.gateway.redis.execution.pacing import AT_ONCE_MAX, Steps, run_at_once
from raftcache.gateway.redis.protocol.replies import encode, is_error
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import KvLimits
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations.conditions import CONDITION_OVERHEAD_BYTES
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES

if TYPE_CHECKING:
    from raftcache.gateway.redis.dispatch.client import Client

SHARE_BYTES: Final = 512
PIECE_BYTES: Final = 128
"""Memory for each slot, and for each key or command."""
AT_ONCE_BYTES_MAX: Final = 1 << 20
"""Larger replies are put together within the time budget of the `Pacer`."""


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
    """Estimates, for each slot, how many bytes of `limits.transaction_bytes_max` a list of commands will use.

    The estimate covers the request to the leader and the resulting log entry, and errs on the high side. It is made
    from the arguments, so it leaves out stored values that the commands return or extend.
    """

    def __init__(self) -> None:
        self._bytes: dict[Slot, int] = {}
        self._keyless_bytes = JOB_HEAD_BYTES
        """The bytes that count for every slot: the fixed overhead, and scripts without keys, which may run in any
        slot."""
        self._key_bytes: dict[bytes, int] = {}
        """The bytes that were counted for each key's place in the commit, where a key appears only once."""
        self._keys: dict[Slot, int] = {}
        """The number of distinct keys in each slot."""
        self._arguments: dict[Slot, int] = {}
        self._keyless_arguments = 0

    def add(self, call: Call) -> Steps:
        """Adds the keys and arguments of one command to the estimates of their slots. It yields after each key."""
        command, arguments = call.command, call.arguments
        if not call.keys:
            self._keyless_bytes += command_bytes(arguments)
            self._keyless_arguments += len(arguments)
        overhead, step = CONDITION_OVERHEAD_BYTES + command.writes * REQUEST_OVERHEAD_BYTES, command.positions[2]
        for place, key in enumerate(call.keys):
            slot = slot_of(key)
            if key not in self._key_bytes:
                self._keys[slot] = self._keys.get(slot, 0) + 1
            size = max(0, overhead + len(key) - self._key_bytes.get(key, 0))
            if size:
                self._key_bytes[key] = overhead + len(key)
            if command.split is not None or place == 0:
                piece = arguments
                if command.split is not None:
                    piece = [command.split.each, *arguments[1 + place * step : 1 + (place + 1) * step]]
                size += command_bytes(piece)
                self._arguments[slot] = self._arguments.get(slot, 0) + len(piece)
            self._bytes[slot] = self._bytes.get(slot, 0) + size
            yield
        return None

    def slots(self) -> set[Slot]:
        """Returns the slots in which the commands have keys."""
        return set(self._bytes)

    def check(self, limits: KvLimits) -> None:
        """Raises `BatchTooLarge` if the commands of any slot may exceed the limit on bytes, keys or arguments."""
        size, bytes_max = self._keyless_bytes + max(self._bytes.values(), default=0), limits.transaction_bytes_max
        if size > bytes_max:
            raise BatchTooLarge(
                f"the commands on one slot take about {size} bytes; limits.transaction_bytes_max allows {bytes_max}"
            )
        arguments = self._keyless_arguments + max(self._arguments.values(), default=0)
        check_job(keys=max(self._keys.values(), default=0), arguments=arguments)


def check_split(call: Call, limits: KvLimits) -> Steps:
    """Checks a write to several slots, such as an MSET, before any slot is written. It yields after each key that it
    counts.

    Raises: `BatchTooLarge` if the part for one of the slots is too large.
    """
    overhead = REQUEST_OVERHEAD_BYTES * (len(call.keys) + 2)
    if len(call.keys) > AT_ONCE_MAX or 2 * bytes_of(call.arguments) + overhead > limits.transaction_bytes_max:
        sizes = SlotSizes()
        yield from sizes.add(call)
        if len(sizes.slots()) > 1:
            sizes.check(limits)
    return None


class _Share(Work):
    """What one slot gets."""

    def __init__(self, spread: Spread, client: Client, slot: Slot) -> None:
        super().__init__(client, slot, [], None, writes=False)
        self.spread = spread
        self.places: list[int] = []
        """Of its commands among all pieces."""

    def succeed(self, replies: list[bytes]) -> None:
        self.spread.take(self, replies)

    def fail(self, error: RaftCacheError) -> None:
        self.spread.failure = error
        self.spread.take(self, [encode(error, self.client.protocol)] * len(self.places))


class Spread:
    """See the module. `done` is called when all slots have answered."""

    def __init__(self, client: Client, calls: list[Call], done: Callable[[Spread], None]) -> None:
        self.failure: RaftCacheError | None = None
        """Of one of the slots."""
        self.replies: list[bytes] = []
        """The encoded reply of each command. The list is complete when `done` is called."""
        self._room = ReplyRoom(client.front.gateway.settings.batch_reply_bytes_max)
        self._client = client
        self._calls = calls
        self._done = done
        self._pieces: list[bytes] = []
        """The reply of each call; of one that is split, of each key."""
        self._held_bytes = 0
        self._awaited = 0

    def start(self, expected: list[bytes] | None = None) -> Steps:
        """Groups the commands by slot and sends each group to its leader, yielding between steps.

        `expected` is passed on as `Job.expected`, and may be given only if all commands use one slot.
        """
        shares: dict[Slot, _Share] = {}
        # A script without keys goes where the first key goes.
        anywhere = next((call.keys[0] for call in self._calls if call.keys), b"")
        for call in self._calls:
            split, step = call.command.split, call.command.positions[2]
            if split is None:
                self._add(shares, call.keys[0] if call.keys else anywhere, call.command, call.arguments)
                yield
                continue
            each = self._client.table.commands[split.each]
            for at in range(1, len(call.arguments), step):
                self._add(shares, call.arguments[at], each, [split.each, *call.arguments[at : at + step]])
                yield
        self._awaited = len(shares)
        for share in shares.values():
            share.expected, share.alone = expected, bool(expected)
            self._client.lanes.admit(share)
            yield
        return None

    def _hold(self, size: int) -> None:
        self._held_bytes += size
        self._client.hold(size)

    def _add(self, shares: dict[Slot, _Share], key: bytes, command: Command, arguments: list[bytes]) -> None:
        slot = slot_of(key)
        share = shares.get(slot)
        if share is None:
            share = shares[slot] = _Share(self, self._client, slot)
            self._hold(SHARE_BYTES)
        self._hold(PIECE_BYTES)
        share.shortcut = None if share.commands else command.shortcut
        share.writes = share.writes or command.writes
        share.commands.append(arguments)
        share.places.append(len(self._pieces))
        self._pieces.append(b"")

    def take(self, share: _Share, replies: list[bytes]) -> None:
        """Notes the replies of one slot. Those for a client that is gone are dropped: no limit counts them."""
        if not self._client.connection.lost:
            size = 0
            for place, reply in zip(share.places, replies, strict=False):
                piece = self._pieces[place] = self._room.fit(reply, wrote=share.writes)
                size += len(piece)
            self._hold(size)
        self._awaited -= 1
        if self._awaited:
            return
        if len(self._pieces) <= AT_ONCE_MAX and self._held_bytes <= AT_ONCE_BYTES_MAX:
            run_at_once(self._finish())
        else:
            self._client.front.pacer.start(self._finish())

    def _finish(self) -> Steps:
        at = 0
        for call in self._calls:
            count = 1 if call.command.split is None else len(call.keys)
            pieces, errors = self._pieces[at : at + count], []
            at += count
            for piece in pieces:
                if is_error(piece):
                    errors.append(piece)
                yield
            self.replies.append(_merge(call.command, pieces, errors))
        self._pieces = []
        self._hold(-self._held_bytes)
        self._done(self)
        return None


def _merge(command: Command, pieces: list[bytes], errors: list[bytes]) -> bytes:
    if command.split is None:
        return pieces[0]
    if not errors:
        return command.split.merge(pieces)
    if command.writes and len(errors) < len(pieces):
        first = errors[0][1:-2].decode("utf-8", "replace")
        return encode(
            OutcomeUnknown(f"it is done for all but {len(errors)} of {len(pieces)} keys, which got: {first}"), 2
        )
    return next((error for error in dict.fromkeys(errors) if error.startswith(b"-UNCERTAIN")), errors[0])
