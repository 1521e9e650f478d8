"""XGROUP, which creates, moves and removes the consumer groups of a stream, and creates and removes their consumers."""

from typing import Final

from raftcache.redis.commands.collections.streams.arguments import parse_id, parse_id_or_extreme
from raftcache.redis.commands.collections.streams.lookup import NO_GROUP, require_group, stream_at
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, OPTIONS, STRING, ArgumentReader
from raftcache.statemachine.collections.consumer_groups import UNKNOWN, add_group, find_group, remove_group

_NEEDS_KEY: Final = (
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option "
    "to create an empty stream automatically."
)


def _read_options(options: ArgumentReader, *, creates: bool) -> tuple[bool, int]:
    """Returns whether MKSTREAM is given, and the value of ENTRIESREAD. Raises: `CommandError`."""
    makes_stream, entries_read = False, UNKNOWN
    while options.left():
        if creates and options.accept(b"MKSTREAM"):
            makes_stream = True
        elif not options.accept(b"ENTRIESREAD", 1):
            raise options.usage_error()
        elif (entries_read := options.integer()) < UNKNOWN:
            raise CommandError("ERR value for ENTRIESREAD must be positive or -1")
    return makes_stream, entries_read


def _create(view: SlotView, key: bytes, name: bytes, given_id: bytes, options: ArgumentReader) -> object:
    """Runs XGROUP CREATE. The group will deliver the entries above `given_id`."""
    has_too_many = options.left() > 3
    makes_stream, entries_read = _read_options(options, creates=True)
    stream = stream_at(view, key, if_absent="" if makes_stream else _NEEDS_KEY)
    if has_too_many:
        raise options.usage_error()
    last_id = stream.last_id if given_id == b"$" else parse_id(given_id)
    if find_group(stream.collection, name) is not None:
        raise CommandError("BUSYGROUP Consumer Group name already exists")
    add_group(stream.collection, name, last_id, entries_read)
    view.save(key, stream.collection, b"xgroup-create")
    return "OK"


def _setid(view: SlotView, key: bytes, name: bytes, given_id: bytes, options: ArgumentReader) -> object:
    """Runs XGROUP SETID. The group will deliver the entries above `given_id`, and keeps its pending ones."""
    has_too_many = options.left() > 2
    entries_read = _read_options(options, creates=False)[1]
    stream = stream_at(view, key, if_absent=_NEEDS_KEY)
    group = require_group(stream, key, name, NO_GROUP)
    if has_too_many:
        raise options.usage_error()
    group.last_id = stream.last_id if given_id == b"$" else parse_id_or_extreme(given_id)
    group.entries_read = entries_read
    group.save()
    view.save(key, stream.collection, b"xgroup-setid")
    return "OK"


def _destroy(view: SlotView, key: bytes, name: bytes) -> object:
    """Runs XGROUP DESTROY. Returns 1 if the group existed, and otherwise 0."""
    stream = stream_at(view, key, if_absent=_NEEDS_KEY).collection
    group = find_group(stream, name)
    if group is None:
        return 0
    remove_group(stream, group)
    view.save(key, stream, b"xgroup-destroy")
    return 1


def _createconsumer(view: SlotView, key: bytes, group_name: bytes, name: bytes) -> object:
    """Runs XGROUP CREATECONSUMER. Returns 1 if the consumer is new, and otherwise 0."""
    stream = stream_at(view, key, if_absent=_NEEDS_KEY)
    group = require_group(stream, key, group_name, NO_GROUP)
    if group.consumer(name) is not None:
        return 0
    group.add_consumer(name, view.now_ms)
    view.save(key, stream.collection, b"xgroup-createconsumer")
    return 1


def _delconsumer(view: SlotView, key: bytes, group_name: bytes, name: bytes) -> object:
    """Runs XGROUP DELCONSUMER. Returns the number of the consumer's pending entries, which the group forgets."""
    stream = stream_at(view, key, if_absent=_NEEDS_KEY)
    group = require_group(stream, key, group_name, NO_GROUP)
    consumer = group.consumer(name)
    if consumer is None:
        return 0
    count = group.pending_count(consumer)
    group.remove_consumer(consumer)
    view.save(key, stream.collection, b"xgroup-delconsumer")
    return count


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("xgroup|create", "write denyoom", KEY + STRING + STRING + OPTIONS, _create),
    RedisCommand("xgroup|setid", "write", KEY + STRING + STRING + OPTIONS, _setid),
    RedisCommand("xgroup|destroy", "write", KEY + STRING, _destroy),
    RedisCommand("xgroup|createconsumer", "write denyoom", KEY + STRING + STRING, _createconsumer),
    RedisCommand("xgroup|delconsumer", "write", KEY + STRING + STRING, _delconsumer),
]
