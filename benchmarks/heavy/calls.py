"""The large calls. Each is a function of the sizes, and is named by its kind of size and then by its command."""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import astuple, dataclass
from random import Random

from benchmarks.heavy.connection import Command

KIB, MIB = 1 << 10, 1 << 20
PART = 500
"""The elements or keys of one command that fills or checks. Such a command must not be a large call itself."""


@dataclass(frozen=True)
class Sizes:
    """The sizes that must work with default settings."""

    value_bytes: int = 16 * MIB
    keys: int = 200_000
    arguments: int = 1_000_000
    changed_mib: int = 64
    stored_values: int = 256
    """The number of values of 1 MiB that are deleted, tested or expired."""
    scripts: int = 5_000

    def scaled(self, factor: float) -> "Sizes":
        return Sizes(*(max(1, round(size * factor)) for size in astuple(self)))


@dataclass(frozen=True)
class Call:
    """Commands that are timed together. Their replies, and those of the checks, must be the same as Valkey's."""

    commands: Sequence[Command]
    checks: Sequence[Command] = ()
    """Reads that show the effect of the call."""
    filling: Sequence[Command] = ()
    """The commands that create the data on which the call works."""
    channel: str = ""
    """If this is set, the call lasts until a subscriber of the channel has the message."""
    is_repeated: bool = False
    """Whether the commands are sent one after the other, and the median time counts."""


def _noise(size: int, seed: int = 0) -> bytes:
    return Random(seed).randbytes(size)


def _names(count: int, prefix: str = "key") -> list[str]:
    return [f"{prefix}:{number}" for number in range(count)]


def _flat(groups: Iterable[Command]) -> list[bytes | str | int]:
    return [word for group in groups for word in group]


def _in_parts(head: Command, items: Sequence[Command]) -> list[Command]:
    """Returns commands that begin with `head`, and have `PART` of the items each."""
    return [[*head, *_flat(items[start : start + PART])] for start in range(0, len(items), PART)]


def _multi(commands: Iterable[Command]) -> list[Command]:
    return [["MULTI"], *commands, ["EXEC"]]


def _reading(keys: Sequence[str]) -> list[Command]:
    return [["DBSIZE"], *_in_parts(["MGET"], [[key] for key in keys])]


def _ranges(command: str, key: str, count: int) -> list[Command]:
    return [[command, key, start, start + PART - 1] for start in range(0, count + 1, PART)]


def _having(key: str, members: Sequence[bytes | str]) -> list[Command]:
    return [["SCARD", key], *_in_parts(["SMISMEMBER", key], [[member] for member in members])]


# --- One large value --------------------------------------------------------------------------------------------------


def value_set(sizes: Sizes) -> Call:
    return Call([["SET", "key", _noise(sizes.value_bytes)]], [["GET", "key"]])


def value_get(sizes: Sizes) -> Call:
    return Call([["GET", "key"]], filling=value_set(sizes).commands)


def value_hset(sizes: Sizes) -> Call:
    return Call([["HSET", "key", "field", _noise(sizes.value_bytes)]], [["HGET", "key", "field"]])


def value_rpush(sizes: Sizes) -> Call:
    return Call([["RPUSH", "key", _noise(sizes.value_bytes)]], [["LRANGE", "key", 0, -1]])


def value_lpop(sizes: Sizes) -> Call:
    return Call([["LPOP", "key"]], [["LLEN", "key"]], value_rpush(sizes).commands)


def value_publish(sizes: Sizes) -> Call:
    return Call([["PUBLISH", "room", _noise(sizes.value_bytes)]], channel="room")


# --- Many keys. The counters show a call that took effect twice. -------------------------------------------------------


def keys_mset(sizes: Sizes) -> Call:
    keys = _names(sizes.keys)
    return Call([["MSET", *_flat((key, key) for key in keys)]], _reading(keys))


def keys_multi(sizes: Sizes) -> Call:
    keys = _names(sizes.keys)
    return Call(_multi(["INCR", key] for key in keys), _reading(keys))


def keys_script(sizes: Sizes) -> Call:
    keys, source = _names(sizes.keys), "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return #KEYS"
    return Call([["EVAL", source, len(keys), *keys]], _reading(keys))


def keys_del(sizes: Sizes) -> Call:
    keys = _names(sizes.keys)
    return Call([["DEL", *keys]], _reading(keys), _in_parts(["MSET"], [(key, key) for key in keys]))


def keys_scan_del(sizes: Sizes) -> Call:
    """The script is the usual way to delete by pattern. The last command has to skip the tombstones."""
    source = """local at = '0' repeat
        local found = redis.call('SCAN', at, 'MATCH', 'key:*', 'COUNT', 1000)
        if #found[2] > 0 then redis.call('DEL', unpack(found[2])) end
        at = found[1]
    until at == '0'"""
    return Call([["EVAL", source, 0], ["KEYS", "*"]], [["DBSIZE"]], keys_del(sizes).filling)


# --- Many arguments ---------------------------------------------------------------------------------------------------


def arguments_rpush(sizes: Sizes) -> Call:
    return Call([["RPUSH", "key", *_names(sizes.arguments)]], _ranges("LRANGE", "key", sizes.arguments))


def arguments_sadd(sizes: Sizes) -> Call:
    members = _names(sizes.arguments)
    return Call([["SADD", "key", *members]], _having("key", members))


def arguments_hset(sizes: Sizes) -> Call:
    fields = _names(sizes.arguments // 2)
    checks = [["HLEN", "key"], *_in_parts(["HMGET", "key"], [[field] for field in fields])]
    return Call([["HSET", "key", *_flat((field, field) for field in fields)]], checks)


def arguments_zadd(sizes: Sizes) -> Call:
    members = _names(sizes.arguments // 2)
    return Call([["ZADD", "key", *_flat(enumerate(members))]], _ranges("ZRANGE", "key", len(members)))


def arguments_script(sizes: Sizes) -> Call:
    source = "for i = 1, #ARGV, 5000 do redis.call('RPUSH', KEYS[1], unpack(ARGV, i, math.min(i + 4999, #ARGV))) end"
    return Call([["EVAL", source, 1, "key", *_names(sizes.arguments)]], _ranges("LRANGE", "key", sizes.arguments))


# --- Many changed bytes -----------------------------------------------------------------------------------------------


def _large_values(count: int) -> dict[str, bytes]:
    return {key: _noise(MIB, seed) for seed, key in enumerate(_names(count))}


def _large_elements(sizes: Sizes) -> list[bytes]:
    return [_noise(KIB, seed) for seed in range(sizes.changed_mib * KIB)]


def bytes_mset(sizes: Sizes) -> Call:
    values = _large_values(sizes.changed_mib)
    return Call([["MSET", *_flat(values.items())]], [["GET", key] for key in values])


def bytes_multi(sizes: Sizes) -> Call:
    values = _large_values(sizes.changed_mib)
    return Call(_multi(["APPEND", *each] for each in values.items()), [["GET", key] for key in values])


def bytes_script(sizes: Sizes) -> Call:
    keys, source = _names(sizes.changed_mib), "for _, key in ipairs(KEYS) do redis.call('APPEND', key, ARGV[1]) end"
    return Call([["EVAL", source, len(keys), *keys, _noise(MIB)]], [["GET", key] for key in keys])


def bytes_rpush(sizes: Sizes) -> Call:
    elements = _large_elements(sizes)
    return Call([["RPUSH", "key", *elements]], _ranges("LRANGE", "key", len(elements)))


# --- STORE commands ---------------------------------------------------------------------------------------------------


def _union(members: Sequence[bytes | str]) -> Call:
    items = [[member] for member in members]
    filling = [*_in_parts(["SADD", "even"], items[::2]), *_in_parts(["SADD", "odd"], items[1::2])]
    return Call([["SUNIONSTORE", "key", "even", "odd"]], _having("key", members), filling)


def store_sunion(sizes: Sizes) -> Call:
    return _union(_names(sizes.keys))


def store_sunion_bytes(sizes: Sizes) -> Call:
    return _union(_large_elements(sizes))


def _sorted_union(members: Sequence[bytes | str]) -> Call:
    items = list(enumerate(members))
    filling = [*_in_parts(["ZADD", "even"], items[::2]), *_in_parts(["ZADD", "odd"], items[1::2])]
    return Call([["ZUNIONSTORE", "key", 2, "even", "odd"]], _ranges("ZRANGE", "key", len(items)), filling)


def store_zunion(sizes: Sizes) -> Call:
    return _sorted_union(_names(sizes.keys))


def store_zunion_bytes(sizes: Sizes) -> Call:
    return _sorted_union(_large_elements(sizes))


def store_zrange(sizes: Sizes) -> Call:
    filling = _in_parts(["ZADD", "all"], list(enumerate(_names(sizes.keys))))
    return Call([["ZRANGESTORE", "key", "all", 0, -1]], _ranges("ZRANGE", "key", sizes.keys), filling)


# --- Large values that a call need not read ---------------------------------------------------------------------------


def _on_stored_values(sizes: Sizes, commands: Callable[[list[str]], list[Command]]) -> Call:
    values = _large_values(sizes.stored_values)
    checks: list[Command] = [["EXPIRETIME", key] for key in values]
    return Call(commands([*values]), checks, [["SET", *each] for each in values.items()])


def unread_del(sizes: Sizes) -> Call:
    return _on_stored_values(sizes, lambda keys: [["DEL", *keys]])


def unread_exists(sizes: Sizes) -> Call:
    return _on_stored_values(sizes, lambda keys: [["EXISTS", *keys]])


def unread_expire(sizes: Sizes) -> Call:
    year_2100 = 4_102_444_800
    return _on_stored_values(sizes, lambda keys: _multi(["EXPIREAT", key, year_2100] for key in keys))


# --- Scripts and bitmaps ----------------------------------------------------------------------------------------------


def evalsha_multi(sizes: Sizes) -> Call:
    """The script is as long as the one with which BullMQ adds a job of a flow."""
    source = f"-- {'x' * 26_000}\nreturn redis.call('INCR', KEYS[1])"
    digest, keys = hashlib.sha1(source.encode()).hexdigest(), _names(sizes.scripts)
    return Call(_multi(["EVALSHA", digest, 1, key] for key in keys), _reading(keys), [["SCRIPT", "LOAD", source]])


def _setting_bits(size: int) -> Call:
    commands: list[Command] = [["SETBIT", "key", offset, 1] for offset in Random(0).sample(range(8 * size), 100)]
    return Call(commands, [["GET", "key"]], [["SET", "key", _noise(size)]], is_repeated=True)


def setbit_small(_: Sizes) -> Call:
    return _setting_bits(KIB)


def setbit_large(sizes: Sizes) -> Call:
    return _setting_bits(sizes.value_bytes)


CALLS: dict[str, Callable[[Sizes], Call]] = {
    call.__name__.replace("_", "-"): call
    for call in (
        *(value_set, value_get, value_hset, value_rpush, value_lpop, value_publish),
        *(keys_mset, keys_multi, keys_script, keys_del, keys_scan_del),
        *(arguments_rpush, arguments_sadd, arguments_hset, arguments_zadd, arguments_script),
        *(bytes_mset, bytes_multi, bytes_script, bytes_rpush),
        *(store_sunion, store_sunion_bytes, store_zunion, store_zunion_bytes, store_zrange),
        *(unread_del, unread_exists, unread_expire),
        *(evalsha_multi, setbit_small, setbit_large),
    )
}
