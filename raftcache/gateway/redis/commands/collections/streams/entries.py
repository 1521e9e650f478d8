"""The commands on streams, which are sequences of entries with ascending ids: XADD, XRANGE, XREAD and their relatives.

Caveat: there are no consumer groups.
"""

from typing import Any, Final

from raftcache.gateway.redis.commands.collections.replies import ARRAY, MAP, ReplyBuilder
from raftcache.gateway.redis.commands.collections.stream_arguments import (
    ID_PARTS,
    AddOptions,
    ReadOptions,
    check_entry,
    keys_of_xread,
    parse_id,
    parse_interval,
    shifted_id,
)
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import RedisCommand, RequiredRight, Wait
from raftcache.gateway.redis.execution.pausing import AT_ONCE_MAX, paced
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.execution.syntax import (
    KEY,
    OPTIONS,
    STRING,
    STRINGS,
    ArgumentReader,
    fixed,
    one,
    wrong_arity,
)
from raftcache.gateway.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError, EncodedReply
from raftcache.statemachine.collections.stream import MAX_ID, ZERO_ID, EntryStream, StreamEntry, format_id
from raftcache.statemachine.model.results import ValueType

BLOCK_ENTRIES_MAX: Final = 100
"""Approximate trimming (`~`) removes whole blocks of at most this many entries, as in Redis. So most XADDs only append,
and trim nothing.
"""

BLOCK_BYTES_MAX: Final = 8192
"""The maximum size of a block for approximate trimming (`~`), in bytes as quotas count them. So a block of large
entries has fewer than `BLOCK_ENTRIES_MAX` entries.
"""


def _stream_to_read(view: SlotView, key: bytes) -> EntryStream:
    """Returns the stream under `key`, which is empty if the key is absent, and counts a keyspace hit or miss."""
    return EntryStream(view.collection(key, ValueType.STREAM, counted=True))


def _stream_to_write(view: SlotView, key: bytes) -> EntryStream:
    """Returns the stream under `key`, or a new one if the key is absent."""
    return EntryStream(view.collection(key, ValueType.STREAM))


def _existing_stream(view: SlotView, key: bytes) -> EntryStream:
    """Returns the stream under `key`. Raises: `CommandError` if the key is absent."""
    if view.find(key) is None:
        raise CommandError("ERR no such key")
    return _stream_to_write(view, key)


def _xadd(view: SlotView, key: bytes, reader: ArgumentReader) -> object:
    """Runs XADD. Returns the new entry's id, or nil if the key is absent and NOMKSTREAM is given."""
    options = AddOptions(reader, adds=True)
    fields = reader.rest()
    if not fields or len(fields) % 2:
        raise wrong_arity("xadd")
    if options.has_sequence and options.new_id == ZERO_ID:
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    if not options.creates and view.find(key) is None:
        return None
    stream = _stream_to_write(view, key)
    entry_id = _next_id(stream.last_id, options, view.now_ms)
    stream.append(entry_id, fields)
    view.save(key, stream.collection, b"xadd")
    _trim(view, key, stream, options)
    return format_id(entry_id)


def _next_id(last_id: bytes, options: AddOptions, now_ms: int) -> bytes:
    """Returns the id for an XADD at the Unix time `now_ms`. Raises: `CommandError` unless it is above `last_id`."""
    if last_id == MAX_ID:
        raise CommandError("ERR The stream has exhausted the last possible ID, unable to add more items")
    wanted = options.new_id or ID_PARTS.pack(now_ms, 0)
    if wanted > last_id:
        return wanted
    following = shifted_id(last_id, 1)
    if options.has_sequence or (options.new_id and following[:8] != wanted[:8]):
        raise CommandError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    return following


def _trimmed_count(stream: EntryStream, options: AddOptions) -> int:
    """Returns how many of the oldest entries to trim. Approximate trimming (`~`) rounds the count down to whole blocks,
    unless it removes all entries.
    """
    length = stream.length()
    if options.id_min:
        count = stream.count_below(options.id_min)
    else:
        count = length - options.length_max if 0 <= options.length_max < length else 0
    if options.removed_max > 0:
        count = min(count, options.removed_max)
    if options.approximate and 0 < count < length:
        entry_bytes = 1 + stream.collection.stored_footprint // length
        count -= count % max(1, min(BLOCK_ENTRIES_MAX, BLOCK_BYTES_MAX // entry_bytes))
    return count


def _trim(view: SlotView, key: bytes, stream: EntryStream, options: AddOptions) -> int:
    """Removes the oldest entries of the `stream` under `key` as `options` say, and returns their number."""
    if count := _trimmed_count(stream, options):
        stream.remove_oldest(count)
        view.save(key, stream.collection, b"xtrim")
    return count


def _xtrim(view: SlotView, key: bytes, reader: ArgumentReader) -> object:
    """Runs XTRIM, which removes the oldest entries. Returns their number."""
    options, stream = AddOptions(reader, adds=False), _stream_to_write(view, key)
    return _trim(view, key, stream, options)


def _xdel(view: SlotView, key: bytes, given_ids: list[bytes]) -> object:
    """Runs XDEL, which removes entries by their ids. Returns the number of entries that it has removed."""
    if view.find(key) is None:
        return 0
    stream = _stream_to_write(view, key)
    before = stream.length()
    for entry_id in [parse_id(given) for given in paced(given_ids)]:
        stream.remove(entry_id)
    if stream.length() < before:
        view.save(key, stream.collection, b"xdel")
    return before - stream.length()


def _xsetid(view: SlotView, key: bytes, last_id: bytes, options: ArgumentReader) -> object:
    """Runs XSETID, which sets a stream's last id, and optionally its count of added entries and highest deleted id."""
    added, deleted_id = -1, ZERO_ID
    while options.left():
        if options.accept(b"ENTRIESADDED"):
            if (added := options.integer()) < 0:
                raise CommandError("ERR entries_added must be positive")
        elif not options.accept(b"MAXDELETEDID"):
            raise CommandError(SYNTAX_ERROR)
        elif (deleted_id := parse_id(options.take())) > last_id:
            raise CommandError("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id")
    stream = _existing_stream(view, key)
    if stream.count_up_to(last_id) < stream.length():
        raise CommandError("ERR The ID specified in XSETID is smaller than the target stream top item")
    if 0 <= added < stream.length():
        raise CommandError("ERR The entries_added specified in XSETID is smaller than the target stream length")
    deleted_id = stream.max_deleted_id if deleted_id == ZERO_ID else deleted_id
    stream.set_state(last_id, deleted_id, stream.entries_added if added < 0 else added)
    view.save(key, stream.collection, b"xsetid")
    return "OK"


def _xlen(view: SlotView, key: bytes) -> object:
    """Runs XLEN. Returns the number of entries, which is 0 for an absent key."""
    return _stream_to_read(view, key).length()


def _shown(view: SlotView, entry: StreamEntry) -> list[object]:
    """Returns a stream entry in the form of a reply: its id as text, and the array of its fields and values."""
    fields: list[Any] = entry[1]
    shown = fields if len(fields) <= AT_ONCE_MAX else view.meter.encode_array(fields, view.protocol)
    return [format_id(entry[0]), shown]


def _entries(view: SlotView, stream: EntryStream, lo: int, hi: int, *, reverse: bool = False) -> EncodedReply:
    """Returns the reply with the entries at the positions `[lo, hi)` of `stream`, newest first if `reverse`."""
    reply = ReplyBuilder(view)
    for entries in stream.chunks(lo, hi, reverse=reverse):
        reply.add([_shown(view, entry) for entry in entries])
    return reply.finish()


def _xrange(view: SlotView, key: bytes, start: bytes, end: bytes, options: ArgumentReader, reverse: bool) -> object:
    """Runs XRANGE or XREVRANGE, which return the entries between two ids, from the oldest or from the newest."""
    first, last = parse_interval(end, start) if reverse else parse_interval(start, end)
    count = -1
    while options.accept(b"COUNT"):
        count = max(0, options.integer())
    options.finish()
    stream = _stream_to_read(view, key)
    if not count and view.find(key) is not None:
        return NULL_ARRAY
    lo, hi = stream.count_below(first), stream.count_up_to(last)
    if 0 <= count < hi - lo:
        lo, hi = (hi - count, hi) if reverse else (lo, lo + count)
    return _entries(view, stream, lo, hi, reverse=reverse)


def _with_last_ids(view: SlotView, options: ReadOptions) -> list[bytes]:
    """Returns the ids of an XREAD with each `$` replaced by the last id that its stream has now, or by 0-0 if
    the key is absent. An XREAD that waits must be repeated with these, or it would never find an entry.

    Raises: `CommandError` if an id is invalid, or a key holds no stream.
    """
    resolved = options.ids.copy()
    for at, key in enumerate(paced(options.keys)):
        stream = _stream_to_write(view, key)
        if resolved[at] == b"$":
            resolved[at] = format_id(stream.last_id)
        elif resolved[at] == b">":
            raise CommandError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        else:
            parse_id(resolved[at])
    return resolved


def _xread(view: SlotView, reader: ArgumentReader) -> object:
    """Runs XREAD once, without waiting. Returns each stream's entries above its given id, or nil if there are none."""
    options = ReadOptions(reader)
    resolved = _with_last_ids(view, options)
    reply = ReplyBuilder(view, MAP if view.protocol == 3 else ARRAY)
    for at, key in enumerate(paced(options.keys)):
        stream = _stream_to_read(view, key)
        lo, hi = stream.count_up_to(parse_id(resolved[at])), stream.length()
        if lo < hi:
            entries = _entries(view, stream, lo, min(hi, lo + (options.count or hi)))
            reply.add([key, entries] if view.protocol == 3 else [[key, entries]])
    if options.block_ms >= 0 and not reply.count:
        view.wait_for_writes(resolved)
    return reply.finish() if reply.count else NULL_ARRAY


def _xread_waits(options: ArgumentReader) -> Wait | None:
    """Returns how long an XREAD waits for a write to one of its streams, or None if it has no BLOCK option."""
    block_ms = ReadOptions(options).block_ms
    return None if block_ms < 0 else Wait(ValueType.STREAM, block_ms, count=0)


def _xinfo_stream(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs XINFO STREAM. There is no radix tree here, so its reported size assumes one node per 100 entries."""
    stream, full = _existing_stream(view, key), options.accept(b"FULL")
    count = options.integer() if full and options.left() == 2 and options.accept(b"COUNT") else -1
    if options.left():
        raise options.usage_error()
    length = stream.length()
    blocks = (length + BLOCK_ENTRIES_MAX - 1) // BLOCK_ENTRIES_MAX
    info: dict[bytes, object] = {
        b"length": length,
        b"radix-tree-keys": blocks,
        b"radix-tree-nodes": blocks + 1,
        b"last-generated-id": format_id(stream.last_id),
        b"max-deleted-entry-id": format_id(stream.max_deleted_id),
        b"entries-added": stream.entries_added,
        b"recorded-first-entry-id": format_id(stream.entry_at(0)[0] if length else ZERO_ID),
    }
    if full:
        entries = _entries(view, stream, 0, min(length, 10 if count < 0 else count or length))
        info[b"entries"], info[b"groups"] = entries, []
    else:
        info[b"groups"] = 0
        info[b"first-entry"] = _shown(view, stream.entry_at(0)) if length else None
        info[b"last-entry"] = _shown(view, stream.entry_at(length - 1)) if length else None
    return info


def _xinfo_groups(view: SlotView, key: bytes) -> object:
    """Runs XINFO GROUPS. Returns an empty array for every stream, because there are no consumer groups."""
    _existing_stream(view, key)
    return []


COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("xadd", "write denyoom fast", KEY + OPTIONS.at_least(3), _xadd, check=check_entry, access="w"),
    RedisCommand("xtrim", "write", KEY + OPTIONS.at_least(2), _xtrim),
    RedisCommand("xdel", "write fast", KEY + STRINGS, _xdel),
    RedisCommand("xsetid", "write denyoom fast", KEY + one(parse_id) + OPTIONS, _xsetid),
    RedisCommand("xlen", "readonly fast", KEY, _xlen),
    RedisCommand("xrange", "readonly", KEY + STRING + STRING + OPTIONS + fixed(reverse=False), _xrange),
    RedisCommand("xrevrange", "readonly", KEY + STRING + STRING + OPTIONS + fixed(reverse=True), _xrange),
    RedisCommand(
        "xread",
        "readonly blocking movablekeys",
        OPTIONS.at_least(3),
        _xread,
        find_keys=keys_of_xread,
        waits=_xread_waits,
        needs=RequiredRight.KEYS,
    ),
    RedisCommand("xinfo|stream", "readonly", KEY + OPTIONS, _xinfo_stream),
    RedisCommand("xinfo|groups", "readonly", KEY, _xinfo_groups),
]
