"""XREAD and XREADGROUP, which read the entries that follow an id, and may wait for them.

XREADGROUP returns fewer entries than were asked for if its reply gets too large, or its database or the disk is full.
A refusal would stop the group for good.
"""

from itertools import chain
from typing import Final

from raftcache.redis.commands.collections.replies import ARRAY, MAP, ReplyBuilder
from raftcache.redis.commands.collections.streams.arguments import ReadOptions, parse_id, shifted_id
from raftcache.redis.commands.collections.streams.lookup import (
    NO_KEY_OR_GROUP,
    GroupMember,
    entries_reply,
    entry_reply,
    require_group,
    stream_at,
)
from raftcache.redis.protocol.replies import NULL_ARRAY, CommandError, EncodedReply
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight, Wait
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import OPTIONS, ArgumentReader, fixed
from raftcache.statemachine.collections.collection import UNCOUNTED_GROUP_BYTES_MAX
from raftcache.statemachine.collections.consumer_groups import UNKNOWN, PendingEntry
from raftcache.statemachine.collections.stream import MAX_ID, ZERO_ID, EntryStream, format_id
from raftcache.statemachine.model.limits import INTEGER_MAX
from raftcache.statemachine.model.results import ValueType

PENDING_ENTRY_BYTES: Final = 200
"""The quota that a pending entry takes, rounded up."""
CONSUMERS_WITHOUT_SPACE: Final = 16
"""In a full database, one XREADGROUP takes so few entries that this many consumers fit into the space beyond the quota."""
_NO_GROUP: Final = NO_KEY_OR_GROUP + " in XREADGROUP with GROUP option"
_MEANINGLESS_ID: Final = (
    "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by "
    "specifying a proper ID, or use the > ID to get new messages. The {0} ID would just return an empty result set."
)


class _StreamsReply(ReplyBuilder):
    """The reply of both commands: the key and the entries of each stream that has some."""

    def __init__(self, view: SlotView) -> None:
        super().__init__(view, MAP if view.protocol == 3 else ARRAY)
        self._is_map: bool = view.protocol == 3

    def add_stream(self, key: bytes, entries: EncodedReply) -> None:
        self.add([key, entries] if self._is_map else [[key, entries]])

    def finish_or_nil(self) -> object:
        return self.finish() if self.count else NULL_ARRAY


def _read(view: SlotView, reader: ArgumentReader, in_group: bool) -> object:
    """Runs XREAD or XREADGROUP once, without waiting."""
    return (_xreadgroup if in_group else _xread)(view, ReadOptions(reader, in_group=in_group))


def _xread(view: SlotView, options: ReadOptions) -> object:
    after = [_id_to_read_after(view, key, options.ids[at]) for at, key in enumerate(paced(options.keys))]
    reply = _StreamsReply(view)
    for at, key in enumerate(paced(options.keys)):
        stream = stream_at(view, key, counted=True)
        lo, hi = stream.count_up_to(after[at]), stream.length()
        if lo < hi:
            reply.add_stream(key, _entries_read(view, stream, lo, min(hi, lo + options.count), options))
    if options.block_ms >= 0 and not reply.count:
        # Repeated with `$`, the command would never find an entry.
        view.wait_for_writes([format_id(after[at]) if each == b"$" else each for at, each in enumerate(options.ids)])
    return reply.finish_or_nil()


def _entries_read(view: SlotView, stream: EntryStream, lo: int, hi: int, options: ReadOptions) -> EncodedReply:
    """Returns the entries at the positions `[lo, hi)`. A client that blocks comes back, so it may get only the first."""
    if options.block_ms < 0:
        return entries_reply(view, stream, lo, hi)
    reply = ReplyBuilder(view)
    for entry in chain.from_iterable(stream.chunks(lo, hi)):
        if not reply.has_room(entry[1], len(options.keys)):
            break
        reply.add([entry_reply(view, entry)])
    return reply.finish()


def _id_to_read_after(view: SlotView, key: bytes, given: bytes) -> bytes:
    """Returns the id for which an argument of XREAD stands. Raises: `CommandError`, also if `key` holds no stream."""
    stream = stream_at(view, key)
    if given == b">":
        raise CommandError(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
        )
    if given == b"+":
        return shifted_id(stream.id_at(stream.length() - 1), -1) if stream.length() else ZERO_ID
    return stream.last_id if given == b"$" else parse_id(given)


def _xreadgroup(view: SlotView, options: ReadOptions) -> object:
    after: list[bytes] = []
    for at, key in enumerate(paced(options.keys)):
        require_group(stream_at(view, key), key, options.group, _NO_GROUP)
        given = options.ids[at]
        if given in (b"$", b"+"):
            raise CommandError(_MEANINGLESS_ID.format(given.decode()))
        after.append(MAX_ID if given == b">" else parse_id(given))
    reply = _StreamsReply(view)
    for at, key in enumerate(paced(options.keys)):
        stream = stream_at(view, key, counted=True)
        group = require_group(stream, key, options.group, _NO_GROUP)
        lo = stream.count_up_to(group.last_id) if after[at] == MAX_ID else stream.length()
        count = min(options.count, stream.length() - lo)
        if not view.has_space((count + 1) * PENDING_ENTRY_BYTES):
            uncounted_bytes = min(stream.collection.stored_footprint, UNCOUNTED_GROUP_BYTES_MAX)
            count = min(count, 1 + uncounted_bytes // (CONSUMERS_WITHOUT_SPACE * PENDING_ENTRY_BYTES))
            if not count and group.consumer(options.consumer) is None:
                # A consumer that gets nothing is not created, so that it can still drain its other streams.
                if after[at] != MAX_ID:
                    reply.add_stream(key, ReplyBuilder(view).finish())
                continue
        member = GroupMember(view, key, stream, group, options.consumer)
        if after[at] != MAX_ID:
            reply.add_stream(key, _deliver_again(view, member, shifted_id(after[at], 1), options))
        elif count:
            reply.add_stream(key, _deliver(view, member, lo, lo + count, options))
        member.finish()
    return reply.finish_or_nil()


def _deliver(view: SlotView, member: GroupMember, lo: int, hi: int, options: ReadOptions) -> EncodedReply:
    """Returns the first entries at the positions `[lo, hi)`, which are new to the group, and makes them pending."""
    reply, stream, group = ReplyBuilder(view), member.stream, member.group
    for entry_id, fields in chain.from_iterable(stream.chunks(lo, hi)):
        if not reply.has_room(fields, len(options.keys)):
            break
        reply.add([entry_reply(view, (entry_id, fields))])
        group.entries_read = _count_read(stream, group.entries_read, group.last_id, entry_id)
        group.last_id = entry_id
        if options.needs_ack:
            group.set_pending(PendingEntry(entry_id, member.consumer.number, member.now_ms, 1))
    member.has_changed_group = True
    if options.needs_ack:
        member.consumer.active_ms = member.now_ms
    return reply.finish()


def _count_read(stream: EntryStream, entries_read: int, last_id: bytes, next_id: bytes) -> int:
    """Returns a group's count of entries read after it has moved on from `last_id` to the entry `next_id`."""
    if entries_read != UNKNOWN and last_id >= stream.first_id() and not stream.has_gap_from(last_id):
        return min(entries_read + 1, INTEGER_MAX)
    return stream.added_up_to(next_id)


def _deliver_again(view: SlotView, member: GroupMember, first: bytes, options: ReadOptions) -> EncodedReply:
    """Returns up to COUNT of the consumer's pending entries from the id `first` on, a deleted one without fields."""
    reply = ReplyBuilder(view)
    for pending in member.group.pending_entries(member.consumer, first):
        entry = member.stream.entry(pending.id)
        if not reply.has_room([] if entry is None else entry[1], len(options.keys)):
            break
        reply.add([[format_id(pending.id), NULL_ARRAY] if entry is None else entry_reply(view, entry)])
        if entry is not None:
            pending.delivered_ms, pending.delivery_count = member.now_ms, min(pending.delivery_count + 1, INTEGER_MAX)
            member.group.set_pending(pending)
            member.has_changed_group = True
        if reply.count == options.count:
            break
    return reply.finish()


def _keys(reader: ArgumentReader, in_group: bool) -> list[bytes]:
    """Returns the command's keys, or none if its options are invalid. As in Redis, it then fails only when it runs."""
    try:
        return ReadOptions(reader, in_group=in_group).keys
    except CommandError:
        return []


def _waits(reader: ArgumentReader, in_group: bool) -> Wait | None:
    options = ReadOptions(reader, in_group=in_group)
    if options.block_ms < 0:
        return None
    return Wait(ValueType.STREAM, options.block_ms, options.count if in_group else 0, group=options.group)


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand(
        name,
        flags + " blocking movablekeys",
        (OPTIONS.at_least(count) + fixed(in_group=in_group)).with_keys(_keys),
        _read,
        waits=_waits,
        needs=RequiredRight.KEYS,
    )
    for name, flags, count, in_group in [("xread", "readonly", 3, False), ("xreadgroup", "write", 6, True)]
]
