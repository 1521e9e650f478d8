"""Finds streams, groups and consumers for the commands, with Redis' errors, and builds the replies with entries."""

from typing import Any, Final

from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.protocol.replies import CommandError, EncodedReply, text
from raftcache.redis.runtime.pausing import AT_ONCE_MAX
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.statemachine.collections.consumer_groups import Consumer, ConsumerGroup, find_group
from raftcache.statemachine.collections.stream import EntryStream, StreamEntry, format_id
from raftcache.statemachine.model.results import ValueType

SEEN_PRECISION_MS: Final = 100
"""A consumer that gets no entry is not noted as seen again within this time, which spares most polls a log entry."""

NO_SUCH_KEY: Final = "ERR no such key"
NO_KEY_OR_GROUP: Final = "NOGROUP No such key '{key}' or consumer group '{group}'"
NO_GROUP: Final = "NOGROUP No such consumer group '{group}' for key name '{key}'"


def stream_at(view: SlotView, key: bytes, *, counted: bool = False, if_absent: str = "") -> EntryStream:
    """Returns the stream under `key`. With `counted`, it counts a keyspace hit or miss. An absent key gives a new stream,
    or a `CommandError` if `if_absent` has its text.
    """
    stream = EntryStream(view.collection(key, ValueType.STREAM, counted=counted))
    if if_absent and view.find(key) is None:
        raise CommandError(if_absent)
    return stream


def require_group(stream: EntryStream, key: bytes, name: bytes, error: str) -> ConsumerGroup:
    """Returns the group `name` of the `stream` under `key`. Raises: `CommandError`, with both names put into `error`."""
    group = find_group(stream.collection, name)
    if group is None:
        raise CommandError(error.format(key=text(key), group=text(name)))
    return group


class GroupMember:
    """The consumer for which a command reads or claims entries of the `stream` under `key`. It is created if necessary."""

    def __init__(self, view: SlotView, key: bytes, stream: EntryStream, group: ConsumerGroup, name: bytes) -> None:
        self.stream = stream
        self.group = group
        self.now_ms: int = view.now_ms
        consumer = group.consumer(name)
        if consumer is None:
            consumer = group.add_consumer(name, self.now_ms)
            view.save(key, stream.collection, b"xgroup-createconsumer")
        self.consumer: Consumer = consumer
        self.has_changed_group = False
        """Whether the command has changed the group or a pending entry."""
        self._view = view
        self._key = key

    def finish(self) -> None:
        """Notes that the consumer was seen, and saves the command's changes. They have no keyspace event."""
        if self.has_changed_group or abs(self.now_ms - self.consumer.seen_ms) >= SEEN_PRECISION_MS:
            self.consumer.seen_ms = self.now_ms
            self.group.save_consumer(self.consumer)
            self.group.save()
            self._view.save(self._key, self.stream.collection, b"")


def entry_reply(view: SlotView, entry: StreamEntry) -> list[object]:
    fields: list[Any] = entry[1]
    shown = fields if len(fields) <= AT_ONCE_MAX else view.meter.encode_array(fields, view.protocol)
    return [format_id(entry[0]), shown]


def entries_reply(view: SlotView, stream: EntryStream, lo: int, hi: int, *, reverse: bool = False) -> EncodedReply:
    """Returns the entries at the positions `[lo, hi)` of `stream`, newest first if `reverse`."""
    reply = ReplyBuilder(view)
    for entries in stream.chunks(lo, hi, reverse=reverse):
        reply.add([entry_reply(view, entry) for entry in entries])
    return reply.finish()
