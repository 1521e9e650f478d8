"""The commands on keys regardless of their values: DEL, EXISTS, EXPIRE, TTL, RENAME, COPY and their relatives.

Caveat: expiry is stored in shard time, so PEXPIRETIME may differ by some milliseconds from what PEXPIREAT was given.
"""

from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.gateway.redis.commands import native_ops
from raftcache.gateway.redis.commands.arguments import checked_expiry, unit_ms
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import (
    ALL_KEYS,
    ONE_KEY,
    TWO_KEYS,
    RedisCommand,
    SplitRule,
    Steps,
    in_steps,
    parse_integer,
)
from raftcache.gateway.redis.execution.slot_view import NO_EXPIRY, KeyExpiry, SlotView, ViewEntry, expiry_in
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword, refusal, text
from raftcache.statemachine.model.footprint import footprint
from raftcache.statemachine.model.results import ValueType

_ENCODINGS: Final[dict[ValueType, bytes]] = {
    ValueType.STRING: b"raw",
    ValueType.HASH: b"hashtable",
    ValueType.SET: b"hashtable",
    ValueType.LIST: b"quicklist",
    ValueType.ZSET: b"skiplist",
    ValueType.STREAM: b"stream",
}


def _delete(view: SlotView, arguments: list[bytes]) -> object:
    """Runs DEL or UNLINK on the slot's keys in `view`, and returns how many keys were deleted."""
    return sum([int(view.delete(key)) for key in arguments[1:]])


def _exists(view: SlotView, arguments: list[bytes]) -> object:
    """Runs EXISTS or TOUCH on the slot's keys in `view`, and returns how many of the named keys exist."""
    return len([key for key in arguments[1:] if view.look_up(key) is not None])


def _sum_replies(replies: list[bytes]) -> bytes:
    """Merges the encoded per-key replies of DEL, EXISTS or TOUCH, each 0 or 1, into their encoded sum."""
    return b":%d\r\n" % replies.count(b":1\r\n")


def _type(view: SlotView, arguments: list[bytes]) -> object:
    """Runs TYPE. Returns the name of the key's type, such as `string` or `hash`, or `none` if the key is absent."""
    item = view.look_up(arguments[1])
    return "none" if item is None else item.value_type.name.lower()


def _expire(view: SlotView, arguments: list[bytes]) -> object:
    """Runs EXPIRE, PEXPIRE, EXPIREAT or PEXPIREAT on `view`. Returns 1 if the expiry was set, and 0 if the key is
    absent or an option prevents it.
    """
    name, flags = keyword(arguments[0]), _expire_flags(arguments[3:])
    expiry = checked_expiry(
        name, parse_integer(arguments[2]) * unit_ms(name), absolute=name.endswith(b"AT"), now_ms=view.now_ms
    )
    item = view.get(arguments[1])
    if item is None:
        return 0
    left_ms = item.expiry.left_ms
    holds = {
        b"NX": left_ms == 0,
        b"XX": left_ms > 0,
        b"GT": 0 < left_ms < expiry.left_ms,
        b"LT": left_ms == 0 or expiry.left_ms < left_ms,
    }
    if not all(holds[flag] for flag in flags):
        return 0
    view.set_expiry(arguments[1], expiry)
    return 1


def _has_condition(arguments: list[bytes]) -> bool:
    """Returns whether EXPIRE or a similar command has an option such as GT, so that its reply reveals something of the
    key's TTL.
    """
    return len(arguments) > 3


def _expire_flags(words: list[bytes]) -> set[bytes]:
    """Parses the options NX, XX, GT and LT of EXPIRE. Raises: `CommandError` if one is unknown, or if they exclude each
    other.
    """
    for word in words:
        if keyword(word) not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"ERR Unsupported option {text(word)}")
    flags = {keyword(word) for word in words}
    if b"NX" in flags and len(flags) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if b"GT" in flags and b"LT" in flags:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return flags


def _ttl(view: SlotView, arguments: list[bytes]) -> object:
    """Runs TTL, PTTL, EXPIRETIME or PEXPIRETIME on `view`. Returns -2 for an absent key, and -1 for a key without
    TTL.
    """
    name, item = keyword(arguments[0]), view.look_up(arguments[1])
    if item is None:
        return -2
    if not item.expiry.left_ms:
        return -1
    time_ms = item.expiry.left_ms + (view.now_ms if name.endswith(b"TIME") else 0)
    return (time_ms + unit_ms(name) // 2) // unit_ms(name)


def _persist(view: SlotView, arguments: list[bytes]) -> object:
    """Runs PERSIST, which removes a key's TTL. Returns 1, or 0 if the key is absent or has no TTL."""
    item = view.get(arguments[1])
    if item is None or not item.expiry.left_ms:
        return 0
    view.set_expiry(arguments[1], NO_EXPIRY)
    return 1


def _rename(view: SlotView, arguments: list[bytes]) -> object:
    """Runs RENAME, which moves a key's value and TTL to another key of the same slot. Raises: `CommandError` if the key
    is absent.
    """
    item = view.get(arguments[1])
    if item is None:
        raise CommandError("ERR no such key")
    if arguments[1] != arguments[2]:
        if item.collection is None:
            view.put(arguments[2], item.value, _remaining_expiry(item))
        else:
            view.save(arguments[2], item.collection, b"rename_to", _remaining_expiry(item))
        view.delete(arguments[1])
    return "OK"


def _renamenx(view: SlotView, arguments: list[bytes]) -> object:
    """Runs RENAMENX, which renames a key and returns 1, or returns 0 if the new name exists. Raises: `CommandError` if
    the key is absent.
    """
    if view.get(arguments[1]) is not None and view.get(arguments[2]) is not None:
        return 0
    _rename(view, arguments)
    return 1


def _check_copy(arguments: list[bytes], limits: LimitsSection) -> None:
    """Raises `InvalidRequest` if COPY has the option DB, which raftcache does not support."""
    for at in range(3, len(arguments) - 1):
        if keyword(arguments[at]) == b"DB":
            parse_integer(arguments[at + 1])
            raise refusal("ERR Copying to another database is not supported")


def _copy(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs COPY, which copies a key's value and TTL to another key of the same slot. Returns 1, or 0 if the source is
    absent or the destination exists without REPLACE.
    """
    options = {keyword(word) for word in arguments[3:]}
    if options - {b"REPLACE"}:
        raise CommandError(SYNTAX_ERROR)
    if arguments[1] == arguments[2]:
        raise CommandError("ERR source and destination objects are the same")
    item = view.look_up(arguments[1])
    if item is None or (not options and view.get(arguments[2]) is not None):
        return 0
    if item.collection is None:
        view.put(arguments[2], item.value, _remaining_expiry(item))
        return 1
    copy = view.new_collection(item.value_type)
    yield from item.collection.copy_to(copy)
    view.save(arguments[2], copy, b"copy_to", _remaining_expiry(item))
    return 1


def _remaining_expiry(item: ViewEntry) -> KeyExpiry:
    """Returns the expiry with which the destination of a RENAME or COPY lives as long as its source `item` would."""
    return expiry_in(item.expiry.left_ms) if item.expiry.left_ms else NO_EXPIRY


def _memory_usage(view: SlotView, arguments: list[bytes]) -> object:
    """Runs MEMORY USAGE. Returns the bytes that the key counts for in its database's quota, which estimate its space on
    disk, or nil if the key is absent. For a collection, changes that are not committed yet are left out.
    """
    for at in range(3, len(arguments), 2):
        if keyword(arguments[at]) != b"SAMPLES" or at + 1 == len(arguments) or parse_integer(arguments[at + 1]) < 0:
            raise CommandError(SYNTAX_ERROR)
    item = view.get(arguments[2])
    if item is None:
        return None
    pages_bytes = 0 if item.collection is None else item.collection.stored_footprint
    return footprint(len(arguments[2]), len(item.value)) + pages_bytes


def _object_encoding(view: SlotView, arguments: list[bytes]) -> object:
    """Runs OBJECT ENCODING. Returns the name of Redis' general encoding for the key's type, or nil if the key is
    absent.
    """
    item = view.look_up(arguments[2])
    return None if item is None else _ENCODINGS[item.value_type]


COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand(
        "del",
        -2,
        "write",
        ALL_KEYS,
        _delete,
        native_op=native_ops.DEL,
        split=SplitRule(b"DEL", _sum_replies),
        access="w",
    ),
    RedisCommand(
        "unlink",
        -2,
        "write fast",
        ALL_KEYS,
        _delete,
        native_op=native_ops.DEL,
        split=SplitRule(b"DEL", _sum_replies),
        access="w",
    ),
    RedisCommand(
        "exists",
        -2,
        "readonly fast",
        ALL_KEYS,
        _exists,
        native_op=native_ops.EXISTS,
        split=SplitRule(b"EXISTS", _sum_replies),
    ),
    RedisCommand(
        "touch",
        -2,
        "readonly fast",
        ALL_KEYS,
        _exists,
        native_op=native_ops.TOUCH,
        split=SplitRule(b"TOUCH", _sum_replies),
    ),
    RedisCommand("type", 2, "readonly fast", ONE_KEY, _type),
    RedisCommand(
        "expire", -3, "write fast", ONE_KEY, _expire, native_op=native_ops.EXPIRE, access="w", reads_if=_has_condition
    ),
    RedisCommand(
        "pexpire", -3, "write fast", ONE_KEY, _expire, native_op=native_ops.EXPIRE, access="w", reads_if=_has_condition
    ),
    RedisCommand("expireat", -3, "write fast", ONE_KEY, _expire, access="w", reads_if=_has_condition),
    RedisCommand("pexpireat", -3, "write fast", ONE_KEY, _expire, access="w", reads_if=_has_condition),
    RedisCommand("ttl", 2, "readonly fast", ONE_KEY, _ttl, native_op=native_ops.TTL),
    RedisCommand("pttl", 2, "readonly fast", ONE_KEY, _ttl, native_op=native_ops.PTTL),
    RedisCommand("expiretime", 2, "readonly fast", ONE_KEY, _ttl),
    RedisCommand("pexpiretime", 2, "readonly fast", ONE_KEY, _ttl),
    RedisCommand("persist", 2, "write fast", ONE_KEY, _persist),
    RedisCommand("rename", 3, "write", TWO_KEYS, _rename, access="rw w"),
    RedisCommand("renamenx", 3, "write fast", TWO_KEYS, _renamenx),
    RedisCommand("copy", -3, "write denyoom", TWO_KEYS, in_steps(_copy), check=_check_copy, access="r rw"),
    RedisCommand("memory|usage", -3, "readonly", (2, 2, 1), _memory_usage),
    RedisCommand("object|encoding", 3, "readonly", (2, 2, 1), _object_encoding),
]
