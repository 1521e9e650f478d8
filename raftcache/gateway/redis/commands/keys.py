"""The commands on keys as such: existence, expiry, names.

Caveat: expiry is stored in shard time, so PEXPIRETIME may differ by some milliseconds from what PEXPIREAT was given.
"""

from typing import Final

from raftcache.gateway.redis.commands import native_ops
from raftcache.gateway.redis.commands.arguments import expiry_of, unit_ms
from raftcache.gateway.redis.execution.command_table import ALL_KEYS, ONE_KEY, TWO_KEYS, Command, Split, integer
from raftcache.gateway.redis.execution.slot_view import NEVER, Item, View, expiry_in
from raftcache.gateway.redis.protocol.replies import SYNTAX, CommandError, keyword, refusal, text
from raftcache.statemachine.model.limits import KvLimits


def _delete(view: View, arguments: list[bytes]) -> object:
    return sum([int(view.delete(key)) for key in arguments[1:]])


def _exists(view: View, arguments: list[bytes]) -> object:
    return len([key for key in arguments[1:] if view.look_up(key) is not None])


def _total(replies: list[bytes]) -> bytes:
    return b":%d\r\n" % replies.count(b":1\r\n")


def _type(view: View, arguments: list[bytes]) -> object:
    return "none" if view.look_up(arguments[1]) is None else "string"


def _expire(view: View, arguments: list[bytes]) -> object:
    name, flags = keyword(arguments[0]), _expire_flags(arguments[3:])
    expiry = expiry_of(name, integer(arguments[2]) * unit_ms(name), absolute=name.endswith(b"AT"), now_ms=view.now_ms)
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
    view.retime(arguments[1], expiry)
    return 1


def _expire_flags(words: list[bytes]) -> set[bytes]:
    for word in words:
        if keyword(word) not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"ERR Unsupported option {text(word)}")
    flags = {keyword(word) for word in words}
    if b"NX" in flags and len(flags) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if b"GT" in flags and b"LT" in flags:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return flags


def _ttl(view: View, arguments: list[bytes]) -> object:
    name, item = keyword(arguments[0]), view.look_up(arguments[1])
    if item is None:
        return -2
    if not item.expiry.left_ms:
        return -1
    time_ms = item.expiry.left_ms + (view.now_ms if name.endswith(b"TIME") else 0)
    return (time_ms + unit_ms(name) // 2) // unit_ms(name)


def _persist(view: View, arguments: list[bytes]) -> object:
    item = view.get(arguments[1])
    if item is None or not item.expiry.left_ms:
        return 0
    view.retime(arguments[1], NEVER)
    return 1


def _rename(view: View, arguments: list[bytes]) -> object:
    item = view.get(arguments[1])
    if item is None:
        raise CommandError("ERR no such key")
    if arguments[1] != arguments[2]:
        _put_copy(view, arguments[2], item)
        view.delete(arguments[1])
    return "OK"


def _renamenx(view: View, arguments: list[bytes]) -> object:
    if view.get(arguments[1]) is not None and view.get(arguments[2]) is not None:
        return 0
    _rename(view, arguments)
    return 1


def _check_copy(arguments: list[bytes], limits: KvLimits) -> None:
    for at in range(3, len(arguments) - 1):
        if keyword(arguments[at]) == b"DB":
            integer(arguments[at + 1])
            raise refusal("ERR Copying to another database is not supported")


def _copy(view: View, arguments: list[bytes]) -> object:
    options = {keyword(word) for word in arguments[3:]}
    if options - {b"REPLACE"}:
        raise CommandError(SYNTAX)
    if arguments[1] == arguments[2]:
        raise CommandError("ERR source and destination objects are the same")
    item = view.look_up(arguments[1])
    if item is None or (not options and view.get(arguments[2]) is not None):
        return 0
    _put_copy(view, arguments[2], item)
    return 1


def _put_copy(view: View, key: bytes, item: Item) -> None:
    view.put(key, item.value, expiry_in(item.expiry.left_ms) if item.expiry.left_ms else NEVER)


def _memory_usage(view: View, arguments: list[bytes]) -> object:
    for at in range(3, len(arguments), 2):
        if keyword(arguments[at]) != b"SAMPLES" or at + 1 == len(arguments) or integer(arguments[at + 1]) < 0:
            raise CommandError(SYNTAX)
    value = view.value(arguments[2])
    return None if value is None else len(arguments[2]) + len(value)


def _encoding(view: View, arguments: list[bytes]) -> object:
    return None if view.look_up(arguments[2]) is None else b"raw"


COMMANDS: Final[list[Command]] = [
    Command("del", -2, "write", ALL_KEYS, _delete, shortcut=native_ops.DEL, split=Split(b"DEL", _total)),
    Command("unlink", -2, "write fast", ALL_KEYS, _delete, shortcut=native_ops.DEL, split=Split(b"DEL", _total)),
    Command(
        "exists", -2, "readonly fast", ALL_KEYS, _exists, shortcut=native_ops.EXISTS, split=Split(b"EXISTS", _total)
    ),
    Command("touch", -2, "readonly fast", ALL_KEYS, _exists, shortcut=native_ops.TOUCH, split=Split(b"TOUCH", _total)),
    Command("type", 2, "readonly fast", ONE_KEY, _type),
    Command("expire", -3, "write fast", ONE_KEY, _expire, shortcut=native_ops.EXPIRE),
    Command("pexpire", -3, "write fast", ONE_KEY, _expire, shortcut=native_ops.EXPIRE),
    Command("expireat", -3, "write fast", ONE_KEY, _expire),
    Command("pexpireat", -3, "write fast", ONE_KEY, _expire),
    Command("ttl", 2, "readonly fast", ONE_KEY, _ttl, shortcut=native_ops.TTL),
    Command("pttl", 2, "readonly fast", ONE_KEY, _ttl, shortcut=native_ops.PTTL),
    Command("expiretime", 2, "readonly fast", ONE_KEY, _ttl),
    Command("pexpiretime", 2, "readonly fast", ONE_KEY, _ttl),
    Command("persist", 2, "write fast", ONE_KEY, _persist),
    Command("rename", 3, "write", TWO_KEYS, _rename),
    Command("renamenx", 3, "write fast", TWO_KEYS, _renamenx),
    Command("copy", -3, "write denyoom", TWO_KEYS, _copy, check=_check_copy),
    Command("memory|usage", -3, "readonly", (2, 2, 1), _memory_usage),
    Command("object|encoding", 3, "readonly", (2, 2, 1), _encoding),
]
