"""Runs commands whose keys lie in several slots, such as MGET, MSET and the commands of a transaction.

Each slot gets one request, which is atomic in that slot. The replies are then merged again. A pinned database has
one slot, so there all commands are one request.
"""

from collections.abc import Callable
from typing import Final

from raftcache.errors import DatabaseKindChanged, OutcomeUnknown, RaftCacheError
from raftcache.gateway.redis.dispatch.senders import LEADER_CALL_SENDER, LeaderCallSender, use_fast_path
from raftcache.gateway.redis.dispatch.slot_queues import IN_FLIGHT_MAX, SlotQueues
from raftcache.gateway.redis.dispatch.slot_request import SlotRequest
from raftcache.gateway.redis.state.access import Origin
from raftcache.gateway.redis.state.client_state import ClientState, PendingReply
from raftcache.model.ids import Slot
from raftcache.redis.commands.migration import EXPECT
from raftcache.redis.execution.running_call import END_OF_TRIAL
from raftcache.redis.protocol.replies import encode, is_error, refusal
from raftcache.redis.runtime.command_table import CommandCall, CommandTable, MultiSlotRule, RedisCommand
from raftcache.redis.runtime.limits import RedisReplyLimit, command_memory
from raftcache.redis.runtime.pacing import Steps, run_at_once
from raftcache.redis.runtime.pausing import AT_ONCE_MAX

SLOT_OVERHEAD_BYTES: Final = 512
"""The memory that is counted for each slot of a multi-slot request."""
PIECE_OVERHEAD_BYTES: Final = 128
"""What a client is charged for each command of a multi-slot request, or for each key of one such as MGET."""
AT_ONCE_BYTES_MAX: Final = 1 << 20
"""Replies up to this total are merged in one step, and larger ones within the time budget of the `Pacer`."""


class _SlotPart(SlotRequest):
    """One slot's share of a `MultiSlotRequest`."""

    def __init__(self, parent: "MultiSlotRequest", client: ClientState, queues: SlotQueues, slot: Slot) -> None:
        super().__init__(client, parent.origin, queues, slot, [], LEADER_CALL_SENDER, writes=False)
        self.parent = parent
        self.positions: list[int] = []
        """The position of each of this part's commands among the commands of all parts."""

    def pending_reply(self) -> PendingReply | None:
        return self.parent.pending

    def on_messages(self, messages: list[bytes], positions: list[int] | None) -> None:
        if self.parent.held_messages is None:
            super().on_messages(messages, positions)
        else:
            self.parent.held_messages += messages

    def succeed(self, replies: list[bytes]) -> None:
        self.parent.on_part_done(self, replies)

    def fail(self, error: RaftCacheError) -> None:
        self.parent.on_part_failed(self, error)


class MultiSlotRequest:
    """Runs commands whose keys may lie in several slots, and calls `done` when all slots have replied or failed."""

    def __init__(
        self,
        client: ClientState,
        queues: SlotQueues,
        table: CommandTable,
        calls: list[CommandCall],
        done: Callable[["MultiSlotRequest"], None],
    ) -> None:
        self.failure: RaftCacheError | None = None
        """The error of the last slot that has failed as a whole, or None."""
        self.replies: list[bytes] = []
        """The encoded reply of each command. The list is complete when `done` is called."""
        self.pending: PendingReply | None = None
        """See `SlotRequest.pending_reply`."""
        self.origin: Origin = client.origin()
        self.held_messages: list[bytes] | None = None
        """If it is a list, it collects the pub/sub messages of the commands, which are then not published. Such a request
        is merged with no other.
        """
        self._reply_limit = RedisReplyLimit(client.env.limits.batch_reply_bytes_max)
        self._client = client
        self._queues = queues
        self._table = table
        self._calls = calls
        self._done = done
        self._pieces: list[bytes] = []
        """The encoded reply of each command. A divided command, such as MGET, has one for each key."""
        self._held_bytes = 0
        self._awaited = 0
        """The number of slots that have not replied yet."""
        self._is_divisible = False
        """Whether the request is one read such as MGET, which a sharded database may serve key by key."""

    def start(self, watch_versions: list[bytes] | None = None, *, is_alone: bool = False) -> Steps:
        """Groups the commands by slot, and sends each group to its leader.

        `watch_versions` are the version tags that WATCH has noted (see `LeaderCall`). With them, all commands must use
        one slot. `is_alone` says that the request is a single command outside a transaction.
        """
        parts: dict[Slot, _SlotPart] = {}
        # A script without keys goes where the first key goes.
        anywhere = next((call.keys[0] for call in self._calls if call.keys), b"")
        is_guarded = False
        for call in self._calls:
            is_guarded = is_guarded or call.command.name == EXPECT
            rule, step = _rule_of(call), call.command.parser.key_positions[2]
            if rule is None:
                if len(call.keys) <= AT_ONCE_MAX:
                    self._client.before_send(call, len(call.keys))
                else:
                    for at in range(0, len(call.keys), AT_ONCE_MAX):
                        some = CommandCall(call.command, call.arguments, call.keys[at : at + AT_ONCE_MAX])
                        self._client.before_send(some, len(call.keys))
                        yield
                slot = call.slot_of(call.keys[0] if call.keys else anywhere)
                self._add(parts, slot, call.command, call.arguments, call.size)
                yield
                continue
            each = self._table.commands[rule.per_key_command]
            for at in range(1, len(call.arguments), step):
                piece = [rule.per_key_command, *call.arguments[at : at + step]]
                self._client.before_send(CommandCall(each, piece, [piece[1]]), len(call.keys))
                self._add(parts, call.slot_of(piece[1]), each, piece, 0)
                yield
        self._awaited = len(parts)
        for part in parts.values():
            if is_alone and self._calls[0].command.multi_slot is None:
                part.keys = self._calls[0].keys
            elif is_alone:
                self._is_divisible = not part.writes and _rule_of(self._calls[0]) is not None
            if watch_versions:
                part.sender, part.merged_max, part.needs_leader = LeaderCallSender(watch_versions), 1, True
            elif self.held_messages is not None:
                part.merged_max = 1
            if is_guarded and len(parts) > 1:
                self.on_part_failed(part, refusal("CROSSSLOT MIGRATION EXPECT cannot guard the keys of other slots"))
            else:
                self._queues.add(part)
            yield
        return None

    def _charge(self, size: int) -> None:
        """Counts `size` more bytes of memory, or fewer if it is negative, for this request and its client."""
        self._held_bytes += size
        self._client.charge(size)

    def _add(
        self, parts: dict[Slot, _SlotPart], slot: Slot, command: RedisCommand, arguments: list[bytes], size: int
    ) -> None:
        """Appends a command to the part for `slot`, and reserves the position of its reply. `size` is its memory, or 0."""
        part = parts.get(slot)
        if part is None:
            part = parts[slot] = _SlotPart(self, self._client, self._queues, slot)
            self._charge(SLOT_OVERHEAD_BYTES)
        self._charge(PIECE_OVERHEAD_BYTES)
        is_one_key = not part.commands and (command.multi_slot is None or len(arguments) == 2)
        use_fast_path(part, command.fast_path if is_one_key else None)
        part.command_bytes += size or command_memory(arguments)
        part.writes = part.writes or command.writes or arguments is END_OF_TRIAL
        part.commands.append(arguments)
        part.positions.append(len(self._pieces))
        self._pieces.append(b"")

    def on_part_done(self, part: _SlotPart, replies: list[bytes]) -> None:
        """Stores one slot's replies, unless the client has disconnected, because no limit would then cover them."""
        (run_at_once if len(replies) <= AT_ONCE_MAX else self._client.env.pacer.start)(self._store(part, replies))

    def _store(self, part: _SlotPart, replies: list[bytes]) -> Steps:
        for at, reply in enumerate(replies):
            if self._client.connection.lost:
                break
            piece = self._pieces[part.positions[at]] = self._reply_limit.fit(reply, wrote=part.writes)
            self._charge(len(piece))
            yield
        self._count_part()
        return None

    def on_part_failed(self, part: _SlotPart, error: RaftCacheError) -> None:
        """Stores `error` as the reply of each command of one slot. They share its memory."""
        if self._is_divisible and isinstance(error, DatabaseKindChanged) and len(part.commands) <= IN_FLIGHT_MAX:
            self._repeat_by_key(part)
            return
        self.failure = error
        if not self._client.connection.lost:
            reply = self._reply_limit.fit(encode(error, self._client.protocol), wrote=part.writes)
            for position in part.positions:
                self._pieces[position] = reply
            self._charge(len(reply))
        self._count_part()

    def _repeat_by_key(self, refused: _SlotPart) -> None:
        """Retries the `refused` read as one request per key. Its database has changed between pinned and sharded, so
        its keys may no longer share a slot.
        """
        parts: list[SlotRequest] = []
        for position, arguments in enumerate(refused.commands):
            part = _SlotPart(self, self._client, self._queues, refused.slot)
            part.commands, part.positions, part.keys = [arguments], [refused.positions[position]], [arguments[1]]
            part.deadline_ns = refused.deadline_ns
            parts.append(part)
        self._awaited += len(parts) - 1
        self._queues.requeue(parts, 1)

    def _count_part(self) -> None:
        """Notes that one more slot has replied or failed, and begins to build the replies if it was the last."""
        self._awaited -= 1
        if self._awaited:
            return
        if len(self._pieces) <= AT_ONCE_MAX and self._held_bytes <= AT_ONCE_BYTES_MAX:
            run_at_once(self._finish())
        else:
            self._client.env.pacer.start(self._finish())

    def _finish(self) -> Steps:
        """Builds one reply per command from the slots' replies, yielding between steps, and then calls `done`."""
        at = 0
        for call in self._calls:
            count = 1 if _rule_of(call) is None else len(call.keys)
            pieces, errors = self._pieces[at : at + count], []
            at += count
            for piece in pieces:
                if is_error(piece):
                    errors.append(piece)
                yield
            self.replies.append(_merge_replies(call, pieces, errors))
        self._pieces = []
        self._charge(-self._held_bytes)
        self._done(self)
        return None


def _rule_of(call: CommandCall) -> MultiSlotRule | None:
    """Returns how to divide a command by key, or None if it stays whole, as a long one does in a pinned database.
    So does an MSET that lacks a value, which then fails.
    """
    rule = None if call.pinned and len(call.keys) > IN_FLIGHT_MAX else call.command.multi_slot
    return None if rule is None or (len(call.arguments) - 1) % call.command.parser.key_positions[2] else rule


def _merge_replies(call: CommandCall, pieces: list[bytes], errors: list[bytes]) -> bytes:
    """Merges `pieces`, the replies for each key of a command, into one reply. `errors` has the pieces that are errors.
    A write that succeeded only for some keys gets the error UNCERTAIN.
    """
    rule = _rule_of(call)
    if rule is None:
        return pieces[0]
    if not errors:
        return rule.merge(pieces)
    if call.command.writes and len(errors) < len(pieces):
        first = errors[0][1:-2].decode("utf-8", "replace")
        return encode(
            OutcomeUnknown(
                f"it succeeded for all but {len(errors)} of {len(pieces)} keys; the first error was: {first}"
            ),
            2,
        )
    return next((error for error in dict.fromkeys(errors) if error.startswith(b"-UNCERTAIN")), errors[0])
