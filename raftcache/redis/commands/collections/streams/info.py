"""XINFO, which describes a stream, its consumer groups and their consumers."""

from itertools import islice
from typing import Final

from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.commands.collections.streams.entries import BLOCK_ENTRIES_MAX
from raftcache.redis.commands.collections.streams.lookup import (
    NO_GROUP,
    NO_SUCH_KEY,
    entries_reply,
    entry_reply,
    require_group,
    stream_at,
)
from raftcache.redis.protocol.replies import EncodedReply
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, OPTIONS, STRING, ArgumentReader
from raftcache.statemachine.collections.consumer_groups import UNKNOWN, Consumer, ConsumerGroup, group_count, groups_of
from raftcache.statemachine.collections.stream import EntryStream, format_id
from raftcache.statemachine.model.limits import INTEGER_MAX


def _xinfo_stream(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs XINFO STREAM. There is no radix tree here, so its reported size assumes one node per 100 entries."""
    stream, full = stream_at(view, key, counted=True, if_absent=NO_SUCH_KEY), options.accept(b"FULL")
    count = options.integer() if full and options.left() == 2 and options.accept(b"COUNT") else -1
    if options.left():
        raise options.usage_error()
    length, count = stream.length(), 10 if count < 0 else count or INTEGER_MAX
    blocks = (length + BLOCK_ENTRIES_MAX - 1) // BLOCK_ENTRIES_MAX
    info: dict[bytes, object] = {
        b"length": length,
        b"radix-tree-keys": blocks,
        b"radix-tree-nodes": blocks + 1,
        b"last-generated-id": format_id(stream.last_id),
        b"max-deleted-entry-id": format_id(stream.max_deleted_id),
        b"entries-added": stream.entries_added,
        b"recorded-first-entry-id": format_id(stream.first_id()),
    }
    if full:
        info[b"entries"], groups = entries_reply(view, stream, 0, min(length, count)), ReplyBuilder(view)
        for group in groups_of(stream.collection):
            groups.add([_full_group(view, stream, group, count)])
        info[b"groups"] = groups.finish()
    else:
        info[b"groups"] = group_count(stream.collection)
        info[b"first-entry"] = entry_reply(view, stream.entry_at(0)) if length else None
        info[b"last-entry"] = entry_reply(view, stream.entry_at(length - 1)) if length else None
    return info


def _full_group(view: SlotView, stream: EntryStream, group: ConsumerGroup, count: int) -> dict[bytes, object]:
    """Describes `group` and its consumers, each with its first `count` pending entries."""
    consumers = ReplyBuilder(view)
    for consumer in group.consumers():
        times = {b"name": consumer.name, b"seen-time": consumer.seen_ms, b"active-time": consumer.active_ms}
        consumers.add([times | _pending_list(view, group, consumer, count)])
    info: dict[bytes, object] = {b"name": group.name}
    return (
        info | _progress(stream, group) | _pending_list(view, group, None, count) | {b"consumers": consumers.finish()}
    )


def _pending_list(view: SlotView, group: ConsumerGroup, consumer: Consumer | None, count: int) -> dict[bytes, object]:
    reply = ReplyBuilder(view)
    for entry in islice(group.pending_entries(consumer), count):
        name = [group.consumer_name(entry)] if consumer is None else []
        reply.add([[format_id(entry.id), *name, entry.delivered_ms, entry.delivery_count]])
    return {b"pel-count": group.pending_count(consumer), b"pending": reply.finish()}


def _progress(stream: EntryStream, group: ConsumerGroup) -> dict[bytes, object]:
    """Returns how far `group` has read, and its lag: the number of later entries, if the counters tell it."""
    read, length = group.entries_read, stream.length()
    if not length or max(group.last_id, stream.max_deleted_id) < stream.first_id():
        read = stream.entries_added - length
    elif read == UNKNOWN or stream.has_gap_from(group.last_id):
        read = stream.added_up_to(group.last_id)
    return {
        b"last-delivered-id": format_id(group.last_id),
        b"entries-read": None if group.entries_read == UNKNOWN else group.entries_read,
        b"lag": None if read == UNKNOWN else stream.entries_added - read,
    }


def _xinfo_groups(view: SlotView, key: bytes) -> EncodedReply:
    stream, reply = stream_at(view, key, counted=True, if_absent=NO_SUCH_KEY), ReplyBuilder(view)
    for group in groups_of(stream.collection):
        counts = {b"name": group.name, b"consumers": group.consumer_count(), b"pending": group.pending_count()}
        reply.add([counts | _progress(stream, group)])
    return reply.finish()


def _xinfo_consumers(view: SlotView, key: bytes, name: bytes) -> EncodedReply:
    group = require_group(stream_at(view, key, counted=True, if_absent=NO_SUCH_KEY), key, name, NO_GROUP)
    reply, now_ms = ReplyBuilder(view), view.now_ms
    for consumer in group.consumers():
        info = {
            b"name": consumer.name,
            b"pending": group.pending_count(consumer),
            b"idle": max(0, now_ms - consumer.seen_ms),
            b"inactive": UNKNOWN if consumer.active_ms == UNKNOWN else max(0, now_ms - consumer.active_ms),
        }
        reply.add([info])
    return reply.finish()


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("xinfo|stream", "readonly", KEY + OPTIONS, _xinfo_stream),
    RedisCommand("xinfo|groups", "readonly", KEY, _xinfo_groups),
    RedisCommand("xinfo|consumers", "readonly", KEY + STRING, _xinfo_consumers),
]
