"""The commands on the entries of a stream: XADD, XRANGE, XTRIM and their relatives."""

from functools import partial
from typing import Final

from raftcache.errors import KeyClaimed
from raftcache.formats.feature_level import REDIS_8_WRITES
from raftcache.redis.commands.collections.streams.arguments import (
    AddOptions,
    check_entry,
    parse_id,
    parse_interval,
    read_deletion,
    shifted_id,
)
from raftcache.redis.commands.collections.streams.lookup import NO_SUCH_KEY, entries_reply, stream_at
from raftcache.redis.commands.collections.streams.references import (
    NOT_FOUND,
    delete_entries,
    trim_acknowledged,
    trim_with_references,
)
from raftcache.redis.commands.upgrades import needs_level
from raftcache.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, OPTIONS, STRING, STRINGS, ArgumentReader, fixed, one, wrong_arity
from raftcache.statemachine.collections.stream import ID_PARTS, MAX_ID, ZERO_ID, EntryStream, format_id

BLOCK_ENTRIES_MAX: Final = 100
"""Trimming with `~` removes whole blocks of up to this many entries, as in Redis. So most XADDs only append."""

BLOCK_BYTES_MAX: Final = 8192
"""The maximum size of a block for approximate trimming (`~`), in bytes as quotas count them. So a block of large
entries has fewer than `BLOCK_ENTRIES_MAX` entries.
"""

CHECKED_ENTRIES_MAX: Final = 10_000
"""The default LIMIT of `~` with DELREF or ACKED, whose work grows with the entries. It is that of Redis."""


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
    stream = stream_at(view, key)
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
    """Returns how many entries to trim at most. With KEEPREF, `~` rounds down to whole blocks, unless all entries go."""
    length = stream.length()
    if options.id_min:
        count = stream.count_below(options.id_min)
    else:
        count = length - options.length_max if 0 <= options.length_max < length else 0
    if options.removed_max > 0:
        count = min(count, options.removed_max)
    if options.approximate and options.policy in (b"DELREF", b"ACKED"):
        return min(count, CHECKED_ENTRIES_MAX) if options.removed_max < 0 else count
    if options.approximate and 0 < count < length:
        entry_bytes = 1 + stream.collection.stored_footprint // length
        count -= count % max(1, min(BLOCK_ENTRIES_MAX, BLOCK_BYTES_MAX // entry_bytes))
    return count


def _trim(view: SlotView, key: bytes, stream: EntryStream, options: AddOptions) -> int:
    """Removes the oldest entries of the `stream` under `key` as `options` say, and returns their number."""
    before, count = stream.length(), _trimmed_count(stream, options)
    if not count:
        return 0
    if options.policy == b"ACKED":
        trim_acknowledged(view, stream, stream.count_below(options.id_min) if options.id_min else before, count)
    elif options.policy == b"DELREF":
        trim_with_references(view, stream, count)
    else:
        stream.trim(0, count)
    if stream.length() < before:
        if key in view.claimed_keys:
            raise KeyClaimed("the command may trim an entry for which a blocked client has been woken")
        view.save(key, stream.collection, b"xtrim")
    return before - stream.length()


def _given_policy(adds: bool, key: bytes, reader: ArgumentReader) -> str:
    """Returns the option KEEPREF, DELREF or ACKED of a valid XADD or XTRIM, or ""."""
    try:
        return AddOptions(reader, adds=adds).policy.decode()
    except CommandError:
        return ""


def _xtrim(view: SlotView, key: bytes, reader: ArgumentReader) -> object:
    options, stream = AddOptions(reader, adds=False), stream_at(view, key)
    return _trim(view, key, stream, options)


def _xdel(view: SlotView, key: bytes, given_ids: list[bytes]) -> object:
    if view.find(key) is None:
        return 0
    stream = stream_at(view, key)
    before = stream.length()
    delete_entries(view, key, stream, [parse_id(given) for given in paced(given_ids)], b"KEEPREF")
    return before - stream.length()


def _xdelex(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs XDELEX. Returns for each id whether its entry was deleted, is missing, or is still needed by a group."""
    stream = stream_at(view, key)
    policy, given_ids = read_deletion(options)
    if view.find(key) is None:
        return [NOT_FOUND] * len(given_ids)
    return delete_entries(view, key, stream, [parse_id(given) for given in paced(given_ids)], policy)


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
    stream = stream_at(view, key, if_absent=NO_SUCH_KEY)
    if last_id < stream.max_deleted_id:
        raise CommandError("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id")
    if stream.count_up_to(last_id) < stream.length():
        raise CommandError("ERR The ID specified in XSETID is smaller than the target stream top item")
    if 0 <= added < stream.length():
        raise CommandError("ERR The entries_added specified in XSETID is smaller than the target stream length")
    deleted_id = stream.max_deleted_id if deleted_id == ZERO_ID else deleted_id
    stream.set_state(last_id, deleted_id, stream.entries_added if added < 0 else added)
    view.save(key, stream.collection, b"xsetid")
    return "OK"


def _xlen(view: SlotView, key: bytes) -> object:
    return stream_at(view, key, counted=True).length()


def _xrange(view: SlotView, key: bytes, start: bytes, end: bytes, options: ArgumentReader, reverse: bool) -> object:
    """Runs XRANGE or XREVRANGE, which return the entries between two ids, from the oldest or from the newest."""
    first, last = parse_interval(end, start) if reverse else parse_interval(start, end)
    count = -1
    while options.accept(b"COUNT"):
        count = max(0, options.integer())
    options.finish()
    stream = stream_at(view, key, counted=True)
    if not count and view.find(key) is not None:
        return NULL_ARRAY
    lo, hi = stream.count_below(first), stream.count_up_to(last)
    if 0 <= count < hi - lo:
        lo, hi = (hi - count, hi) if reverse else (lo, lo + count)
    return entries_reply(view, stream, lo, hi, reverse=reverse)


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand(
        "xadd",
        "write denyoom fast",
        (KEY + OPTIONS.at_least(3)).with_check(check_entry),
        _xadd,
        handler=needs_level(REDIS_8_WRITES, partial(_given_policy, True)),
        access="w",
        only_pushes=True,
    ),
    RedisCommand(
        "xtrim",
        "write",
        KEY + OPTIONS.at_least(2),
        _xtrim,
        handler=needs_level(REDIS_8_WRITES, partial(_given_policy, False)),
    ),
    RedisCommand("xdel", "write fast", KEY + STRINGS, _xdel),
    RedisCommand(
        "xdelex", "write fast", KEY + OPTIONS.at_least(3), _xdelex, handler=needs_level(REDIS_8_WRITES, "XDELEX")
    ),
    RedisCommand("xsetid", "write denyoom fast", KEY + one(parse_id) + OPTIONS, _xsetid),
    RedisCommand("xlen", "readonly fast", KEY, _xlen),
    RedisCommand("xrange", "readonly", KEY + STRING + STRING + OPTIONS + fixed(reverse=False), _xrange),
    RedisCommand("xrevrange", "readonly", KEY + STRING + STRING + OPTIONS + fixed(reverse=True), _xrange),
]
