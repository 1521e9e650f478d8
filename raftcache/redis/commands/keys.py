"""The commands on keys regardless of their values: DEL, EXISTS, EXPIRE, TTL, RENAME, COPY and their relatives.

COPY is defined in the gateway's `commands.databases`, because its option DB is checked against the client's database.

Caveat: a TTL that was given as a duration is stored only in shard time, so its PEXPIRETIME shifts when a leader corrects
the time of day.
"""

from typing import Final

from raftcache.redis.commands import fast_paths
from raftcache.redis.commands.arguments import (
    MILLISECONDS,
    SECONDS,
    UNIX_MILLISECONDS,
    UNIX_SECONDS,
    TimeUnit,
    checked_database,
    namespace_of_database,
    parse_int32,
)
from raftcache.redis.commands.collections.unordered import are_integers, encoding_of
from raftcache.redis.protocol.replies import OTHER_DATABASE_HINT, SYNTAX_ERROR, CommandError, refusal, text
from raftcache.redis.runtime.command_table import CommandAccess, MultiSlotRule, RedisCommand
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.read_write_set import NO_EXPIRY, KeyExpiry, ViewEntry, expiry_around
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, KEYS, OPTIONS, STRING, ArgumentReader, fixed, parse_integer
from raftcache.statemachine.collections.element_list import ElementList
from raftcache.statemachine.collections.field_map import SMALL_LENGTH_MAX, FieldMap
from raftcache.statemachine.model.footprint import footprint
from raftcache.statemachine.model.results import TYPE_NAMES, ValueType
from raftcache.statemachine.model.ttl import TtlKind

_EMBEDDED_BYTES_MAX: Final = 44
_LISTPACK_BYTES_MAX: Final = 8192
"""The longest string that Redis calls `embstr`, and the most bytes of a list that it calls `listpack`."""


def _delete(view: SlotView, keys: list[bytes]) -> object:
    """Runs DEL or UNLINK, and returns how many keys were deleted."""
    return sum([int(view.delete(key)) for key in paced(keys)])


def _exists(view: SlotView, keys: list[bytes]) -> object:
    """Runs EXISTS or TOUCH, and returns how many of the keys exist."""
    return len([key for key in paced(keys) if view.find(key, counted=True) is not None])


def _sum_replies(replies: list[bytes]) -> bytes:
    """Merges the encoded per-key replies of DEL, EXISTS or TOUCH, each 0 or 1, into their encoded sum."""
    return b":%d\r\n" % replies.count(b":1\r\n")


def _type(view: SlotView, key: bytes) -> object:
    """Runs TYPE. Returns the name of the key's type, such as `string` or `hash`, or `none` if the key is absent."""
    item = view.find(key, counted=True)
    return "none" if item is None else TYPE_NAMES[item.value_type].decode()


def _expire(view: SlotView, key: bytes, time: bytes, options: ArgumentReader, unit: TimeUnit) -> object:
    """Runs EXPIRE or one of its variants. Returns 1, or 0 if the key is absent or an option prevents the change."""
    flags = _expire_flags(options)
    expiry = unit.expiry(parse_integer(time), view.now_ms, options.name, positive=False)
    item = view.find(key)
    if item is None:
        return 0
    left_ms = item.expiry.left_ms
    are_exact = expiry.unix_ms and item.expiry.unix_ms
    later_ms = expiry.unix_ms - item.expiry.unix_ms if are_exact else expiry.left_ms - left_ms
    holds = {
        b"NX": left_ms == 0,
        b"XX": left_ms > 0,
        b"GT": left_ms > 0 and later_ms > 0,
        b"LT": left_ms == 0 or later_ms < 0,
    }
    if not all(holds[flag] for flag in flags):
        return 0
    view.set_expiry(key, expiry)
    return 1


def _has_condition(key: bytes, time: bytes, options: ArgumentReader, unit: TimeUnit) -> bool:
    """Returns whether an EXPIRE has a condition such as GT. Its reply then reveals something about the key's TTL."""
    return options.left() > 0


def _expire_flags(options: ArgumentReader) -> set[bytes]:
    """Parses the options NX, XX, GT and LT. Raises: `CommandError` for unknown or conflicting options."""
    flags: set[bytes] = set()
    while flag := options.accept_any((b"NX", b"XX", b"GT", b"LT")):
        flags.add(flag)
    if options.left():
        raise CommandError(f"ERR Unsupported option {text(options.take())}")
    if b"NX" in flags and len(flags) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if b"GT" in flags and b"LT" in flags:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return flags


def _ttl(view: SlotView, key: bytes, unit: TimeUnit) -> object:
    """Runs TTL, PTTL, EXPIRETIME or PEXPIRETIME. Returns -2 for an absent key, and -1 for a key without TTL."""
    item = view.find(key, counted=True)
    if item is None:
        return -2
    if not item.expiry.left_ms:
        return -1
    time_ms = (item.expiry.unix_ms or view.now_ms + item.expiry.left_ms) if unit.absolute else item.expiry.left_ms
    return (time_ms + unit.ms // 2) // unit.ms


def _persist(view: SlotView, key: bytes) -> object:
    """Runs PERSIST, which removes a key's TTL. Returns 1, or 0 if the key is absent or has no TTL."""
    item = view.find(key)
    if item is None or not item.expiry.left_ms:
        return 0
    view.set_expiry(key, NO_EXPIRY)
    return 1


def _rename(view: SlotView, key: bytes, destination: bytes) -> object:
    """Runs RENAME, which moves a key's value and TTL. Raises: `CommandError` if the key is absent."""
    item = view.get(key)
    if item is None:
        raise CommandError("ERR no such key")
    if key != destination:
        view.delete(key, b"rename_from")
        if item.collection is None:
            view.put(destination, item.value, _same_expiry(view, item), b"rename_to")
        else:
            view.save(destination, item.collection, b"rename_to", _same_expiry(view, item))
    return "OK"


def _renamenx(view: SlotView, key: bytes, destination: bytes) -> object:
    """Runs RENAMENX. Returns 1, or 0 if `destination` exists. Raises: `CommandError` if `key` is absent."""
    if view.find(key) is not None and view.find(destination) is not None:
        return 0
    _rename(view, key, destination)
    return 1


def read_copy_options(options: ArgumentReader, namespace: str) -> bool:
    """Returns whether a COPY has REPLACE. Raises: `CommandError`; `InvalidRequest` unless DB names `namespace`."""
    replaces, target = False, namespace
    while options.left():
        if options.accept(b"DB", 1):
            target = namespace_of_database(checked_database(parse_int32(options.take())))
        elif options.accept(b"REPLACE"):
            replaces = True
        else:
            raise CommandError(SYNTAX_ERROR)
    if namespace and target != namespace:  # A call on a flushed database is sent again.
        raise refusal(f"ERR COPY cannot write to another database: {OTHER_DATABASE_HINT}")
    return replaces


def run_copy(view: SlotView, key: bytes, destination: bytes, options: ArgumentReader) -> object:
    """Runs COPY, which also copies the TTL. Returns 0 if `key` is absent or `destination` exists without REPLACE."""
    replaces = read_copy_options(options, view.namespace_name())
    if key == destination:
        raise CommandError("ERR source and destination objects are the same")
    item = view.look_up(key)
    if item is None or (not replaces and view.find(destination) is not None):
        return 0
    if item.collection is None:
        view.put(destination, item.value, _same_expiry(view, item), b"copy_to")
        return 1
    copy = view.new_collection(item.value_type)
    item.collection.copy_to(copy)
    view.save(destination, copy, b"copy_to", _same_expiry(view, item))
    return 1


def _same_expiry(view: SlotView, item: ViewEntry) -> KeyExpiry:
    """Returns the expiry with which the destination of a RENAME or COPY lives as long as its source `item` would."""
    left_ms, unix_ms = item.expiry.left_ms, item.expiry.unix_ms
    if unix_ms:
        return KeyExpiry(TtlKind.EXACT, unix_ms, left_ms, unix_ms)
    return expiry_around(view.now_ms + left_ms, now_ms=view.now_ms) if left_ms else NO_EXPIRY


def _memory_usage(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs MEMORY USAGE. Returns the bytes that the key counts for in its database's quota, which estimate its space on
    disk, or nil if the key is absent. For a collection, changes that are not committed yet are left out.
    """
    while options.left():
        if not options.accept(b"SAMPLES") or options.integer() < 0:
            raise CommandError(SYNTAX_ERROR)
    item = view.get(key)
    if item is None:
        return None
    pages_bytes = 0 if item.collection is None else item.collection.stored_footprint
    return footprint(len(key), len(item.value)) + pages_bytes


def _object_encoding(view: SlotView, key: bytes) -> object:
    """Runs OBJECT ENCODING. Returns the encoding that Redis would give a new key with this content, or nil."""
    item = view.look_up(key)
    if item is None:
        return None
    if item.collection is None:
        return b"int" if are_integers([item.value]) else b"embstr" if len(item.value) <= _EMBEDDED_BYTES_MAX else b"raw"
    if item.value_type is ValueType.LIST:
        size = 0
        for elements in ElementList(item.collection).chunks(0, item.collection.length()):
            size += 2 * len(elements) + sum(map(len, elements))
            if size > _LISTPACK_BYTES_MAX:
                return b"quicklist"
        return b"listpack"
    if item.value_type in SMALL_LENGTH_MAX:
        return encoding_of(FieldMap(item.collection))
    return b"stream" if item.value_type is ValueType.STREAM else b"raw"


def _object_refcount(view: SlotView, key: bytes) -> object:
    """Runs OBJECT REFCOUNT. Returns 1, because keys share no values, or nil if the key is absent."""
    return None if view.find(key, counted=True) is None else 1


def _expire_command(name: str, unit: TimeUnit) -> RedisCommand:
    syntax, fast_path = KEY + STRING + OPTIONS + fixed(unit=unit), None if unit.absolute else fast_paths.EXPIRE
    return RedisCommand(
        name, "write fast", syntax, _expire, fast_path=fast_path, access=CommandAccess("w", reads_if=_has_condition)
    )


_MULTI_SLOT_DEL: Final = MultiSlotRule(b"DEL", _sum_replies)

COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("del", "write", KEYS, _delete, fast_path=fast_paths.DEL, multi_slot=_MULTI_SLOT_DEL, access="w"),
    RedisCommand(
        "unlink",
        "write fast",
        KEYS,
        _delete,
        fast_path=fast_paths.DEL,
        multi_slot=_MULTI_SLOT_DEL,
        access="w",
    ),
    RedisCommand(
        "exists",
        "readonly fast",
        KEYS,
        _exists,
        fast_path=fast_paths.EXISTS,
        multi_slot=MultiSlotRule(b"EXISTS", _sum_replies),
    ),
    RedisCommand(
        "touch",
        "readonly fast",
        KEYS,
        _exists,
        fast_path=fast_paths.TOUCH,
        multi_slot=MultiSlotRule(b"TOUCH", _sum_replies),
    ),
    RedisCommand("type", "readonly fast", KEY, _type),
    _expire_command("expire", SECONDS),
    _expire_command("pexpire", MILLISECONDS),
    _expire_command("expireat", UNIX_SECONDS),
    _expire_command("pexpireat", UNIX_MILLISECONDS),
    RedisCommand("ttl", "readonly fast", KEY + fixed(unit=SECONDS), _ttl, fast_path=fast_paths.TTL),
    RedisCommand("pttl", "readonly fast", KEY + fixed(unit=MILLISECONDS), _ttl, fast_path=fast_paths.PTTL),
    RedisCommand("expiretime", "readonly fast", KEY + fixed(unit=UNIX_SECONDS), _ttl),
    RedisCommand("pexpiretime", "readonly fast", KEY + fixed(unit=UNIX_MILLISECONDS), _ttl),
    RedisCommand("persist", "write fast", KEY, _persist),
    RedisCommand("rename", "write", KEY + KEY, _rename, access="rw w"),
    RedisCommand("renamenx", "write fast", KEY + KEY, _renamenx),
    RedisCommand("memory|usage", "readonly", KEY + OPTIONS, _memory_usage),
    RedisCommand("object|encoding", "readonly", KEY, _object_encoding),
    RedisCommand("object|refcount", "readonly", KEY, _object_refcount),
]
