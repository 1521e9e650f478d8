"""The commands on the pending entries of a consumer group: XACK, XACKDEL, XPENDING, XCLAIM and XAUTOCLAIM."""

from typing import Final

from raftcache.formats.feature_level import REDIS_8_WRITES
from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.commands.collections.streams.arguments import (
    maybe_parse_id,
    parse_id,
    parse_interval,
    parse_start,
    read_deletion,
)
from raftcache.redis.commands.collections.streams.lookup import (
    NO_KEY_OR_GROUP,
    GroupMember,
    entry_reply,
    require_group,
    stream_at,
)
from raftcache.redis.commands.collections.streams.references import DELETED, NOT_FOUND, delete_entries
from raftcache.redis.commands.upgrades import needs_level
from raftcache.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError, text
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.limits import ELEMENT_WORK_BYTES
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, OPTIONS, STRING, STRINGS, ArgumentReader, parse_integer
from raftcache.statemachine.collections.consumer_groups import ConsumerGroup, PendingEntry, find_group
from raftcache.statemachine.collections.stream import STREAM_ID_BYTES, ZERO_ID, EntryStream, StreamEntry, format_id
from raftcache.statemachine.model.limits import INTEGER_MAX

SCANNED_PER_CLAIM: Final = 10
"""XAUTOCLAIM looks at no more pending entries than this times its COUNT, as in Redis."""


def _xack(view: SlotView, key: bytes, name: bytes, given_ids: list[bytes]) -> object:
    """Runs XACK. Returns how many of the entries were pending."""
    stream = stream_at(view, key, counted=True)
    group = find_group(stream.collection, name)
    return 0 if group is None else len(_acknowledge(view, key, stream, group, given_ids))


def _acknowledge(
    view: SlotView, key: bytes, stream: EntryStream, group: ConsumerGroup, given_ids: list[bytes]
) -> dict[int, bytes]:
    """Removes entries from the pending list of `group`. Returns the ids that were pending, by their place in `given_ids`."""
    ids = [parse_id(given) for given in paced(given_ids)]
    acknowledged: dict[int, bytes] = {}
    for at, entry_id in enumerate(ids):
        stream.collection.pager.source.preload(group.pending, ids, at)
        if group.remove_pending(entry_id):
            acknowledged[at] = entry_id
    if acknowledged:
        view.save(key, stream.collection, b"")
    return acknowledged


def _xackdel(view: SlotView, key: bytes, name: bytes, options: ArgumentReader) -> object:
    """Runs XACKDEL, which acknowledges entries, and deletes those that were pending. The reply is like that of XDELEX, but
    a pending entry that the stream has lost counts as deleted.
    """
    stream = stream_at(view, key, counted=True)
    policy, given_ids = read_deletion(options)
    replies = [NOT_FOUND] * len(given_ids)
    if (group := find_group(stream.collection, name)) is not None:
        acknowledged = _acknowledge(view, key, stream, group, given_ids)
        outcomes = delete_entries(view, key, stream, list(acknowledged.values()), policy)
        for at, outcome in zip(acknowledged, outcomes, strict=True):
            view.meter.pace(ELEMENT_WORK_BYTES)
            replies[at] = DELETED if outcome == NOT_FOUND else outcome
    return replies


def _xpending(view: SlotView, key: bytes, name: bytes, options: ArgumentReader) -> object:
    """Runs XPENDING. Returns the pending entries in a range of ids, or without a range their summary."""
    if not options.left():
        return _summary(view, require_group(stream_at(view, key, counted=True), key, name, NO_KEY_OR_GROUP))
    if not 3 <= options.left() <= 6:
        raise CommandError(SYNTAX_ERROR)
    idle_ms_min = options.integer() if options.accept(b"IDLE") else 0
    start, end, given_count = options.take_many(3)
    count, (first, last) = parse_integer(given_count), parse_interval(start, end)
    group = require_group(stream_at(view, key, counted=True), key, name, NO_KEY_OR_GROUP)
    consumer = None
    if count <= 0 or (options.left() and (consumer := group.consumer(options.take())) is None):
        return []
    reply, now_ms = ReplyBuilder(view), view.now_ms
    for entry in group.pending_entries(consumer, first, last):
        if _is_idle(entry, idle_ms_min, now_ms):
            idle_ms = min(max(0, now_ms - entry.delivered_ms), INTEGER_MAX)
            reply.add([[format_id(entry.id), group.consumer_name(entry), idle_ms, entry.delivery_count]])
            if reply.count == count:
                break
    return reply.finish()


def _summary(view: SlotView, group: ConsumerGroup) -> list[object]:
    """Returns the number of pending entries, their lowest and highest id, and how many each consumer has."""
    total = group.pending_count()
    if not total:
        return [0, None, None, NULL_ARRAY]
    counts = ReplyBuilder(view)
    for consumer in group.consumers():
        if count := group.pending_count(consumer):
            counts.add([[consumer.name, b"%d" % count]])
    first, last = group.pending_bounds()
    return [total, format_id(first), format_id(last), counts.finish()]


def _is_idle(entry: PendingEntry, idle_ms_min: int, now_ms: int) -> bool:
    return idle_ms_min <= 0 or now_ms - entry.delivered_ms >= idle_ms_min


class _Claim:
    """One XCLAIM or XAUTOCLAIM: its options, and the entries that it has claimed."""

    def __init__(self, view: SlotView, given_idle_ms: bytes, name: str) -> None:
        self.idle_ms_min: int = parse_integer(given_idle_ms, f"ERR Invalid min-idle-time argument for {name}")
        self.returns_ids = False
        """The option JUSTID, with which a claim does not count as a delivery either."""
        self.delivered_ms: int = view.now_ms
        self.delivery_count = -1
        """The option RETRYCOUNT, or a negative number without it."""
        self.claimed = ReplyBuilder(view)
        self._view = view

    def maybe_take(self, member: GroupMember, pending: PendingEntry, entry: StreamEntry | None) -> None:
        """Gives `pending` to the consumer if it is idle or has no consumer. If the stream no longer has its `entry`, it
        removes `pending` instead.
        """
        if entry is None:
            member.has_changed_group |= member.group.remove_pending(pending.id)
        elif not pending.consumer or _is_idle(pending, self.idle_ms_min, member.now_ms):
            count = self.delivery_count
            if count < 0:
                count = min(pending.delivery_count + int(not self.returns_ids), INTEGER_MAX)
            member.group.set_pending(PendingEntry(pending.id, member.consumer.number, self.delivered_ms, count))
            member.has_changed_group, member.consumer.active_ms = True, member.now_ms
            self.claimed.add([format_id(pending.id) if self.returns_ids else entry_reply(self._view, entry)])


def _xclaim(view: SlotView, key: bytes, name: bytes, consumer: bytes, idle: bytes, options: ArgumentReader) -> object:
    """Runs XCLAIM. Returns those of the given entries that it has passed to `consumer`."""
    stream = stream_at(view, key, counted=True)
    group = require_group(stream, key, name, NO_KEY_OR_GROUP)
    claim, ids = _Claim(view, idle, "XCLAIM"), []
    while entry_id := maybe_parse_id(options.peek()):
        options.take()
        ids.append(entry_id)
    is_forced, last_id = _read_xclaim_options(options, claim, view.now_ms)
    member = GroupMember(view, key, stream, group, consumer)
    if last_id > group.last_id:
        group.last_id, member.has_changed_group = last_id, True
    for at, entry_id in enumerate(ids):
        stream.collection.pager.source.preload(lambda each: (group.pending(each), stream.entry(each)), ids, at)
        pending = group.pending(entry_id)
        if pending is not None or is_forced:
            claim.maybe_take(member, pending or PendingEntry(entry_id, b"", 0, 1), stream.entry(entry_id))
    member.finish()
    return claim.claimed.finish()


def _read_xclaim_options(options: ArgumentReader, claim: _Claim, now_ms: int) -> tuple[bool, bytes]:
    """Reads the options into `claim`. Returns whether FORCE is given, and the id of LASTID. Raises: `CommandError`."""
    is_forced, last_id = False, ZERO_ID
    while options.left():
        if options.accept(b"FORCE"):
            is_forced = True
        elif options.accept(b"JUSTID"):
            claim.returns_ids = True
        elif options.accept(b"LASTID", 1):
            last_id = parse_id(options.take())
        elif option := options.accept_any((b"IDLE", b"TIME", b"RETRYCOUNT"), 1):
            number = parse_integer(options.take(), f"ERR Invalid {option.decode()} option argument for XCLAIM")
            if option == b"RETRYCOUNT":
                claim.delivery_count = number
            else:
                time_ms = number if option == b"TIME" else now_ms - number
                claim.delivered_ms = time_ms if 0 <= time_ms <= now_ms else now_ms
        else:
            raise CommandError(f"ERR Unrecognized XCLAIM option '{text(options.take())}'")
    return is_forced, last_id


def _xautoclaim(view: SlotView, key: bytes, name: bytes, consumer: bytes, options: ArgumentReader) -> object:
    """Runs XAUTOCLAIM. Returns the next id, the claimed entries, and the pending ids whose entries were gone."""
    claim, first, count = _Claim(view, options.take(), "XAUTOCLAIM"), parse_start(options.take()), 100
    while options.left():
        if options.accept(b"JUSTID"):
            claim.returns_ids = True
        elif not options.accept(b"COUNT", 1):
            raise CommandError(SYNTAX_ERROR)
        elif (
            not 0 < (count := parse_integer(options.take(), "ERR COUNT must be > 0")) <= INTEGER_MAX // STREAM_ID_BYTES
        ):
            raise CommandError("ERR COUNT must be > 0")
    stream = stream_at(view, key, counted=True)
    member = GroupMember(view, key, stream, require_group(stream, key, name, NO_KEY_OR_GROUP), consumer)
    deleted, cursor = ReplyBuilder(view), ZERO_ID
    for scanned, pending in enumerate(member.group.pending_entries(None, first)):
        entry = stream.entry(pending.id)
        has_room = claim.claimed.has_room([] if entry is None or claim.returns_ids else entry[1])
        if claim.claimed.count + deleted.count == count or scanned == SCANNED_PER_CLAIM * count or not has_room:
            cursor = pending.id
            break
        claim.maybe_take(member, pending, entry)
        if entry is None:
            deleted.add([format_id(pending.id)])
    member.finish()
    return [format_id(cursor), claim.claimed.finish(), deleted.finish()]


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("xack", "write fast", KEY + STRING + STRINGS, _xack),
    RedisCommand(
        "xackdel",
        "write fast",
        KEY + STRING + OPTIONS.at_least(3),
        _xackdel,
        handler=needs_level(REDIS_8_WRITES, "XACKDEL"),
    ),
    RedisCommand("xpending", "readonly", KEY + STRING + OPTIONS, _xpending),
    RedisCommand("xclaim", "write fast", KEY + STRING + STRING + STRING + OPTIONS.at_least(1), _xclaim),
    RedisCommand("xautoclaim", "write fast", KEY + STRING + STRING + OPTIONS.at_least(2), _xautoclaim),
]
