"""Rewrites the keys of a snapshot and the commands of a replication stream as short commands in a few standard forms.

Most commands stay as they are, because Redis has already made them deterministic: SPOP arrives as SREM, a script as its
writes, and every TTL as a Unix time in milliseconds. Commands with many elements are divided, because a call to the cluster is
limited. All that sets or deletes a deadline takes one of these forms:

    SET key value [PXAT time | KEEPTTL]
    DEL key
    PEXPIREAT key time
    HPEXPIREAT key time [condition] FIELDS count field...
    HSETEX key [PXAT time | KEEPTTL] FIELDS count field value...

Conditions such as NX or GT are dropped, because Redis sends only commands that have taken effect. The exception is an
HPEXPIREAT of several fields, whose condition may have held for only some of them.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, pairwise

from raftcache.config.settings import VALUE_BYTES_CEILING
from raftcache.migration.follow.inbound.batches import rejection_error
from raftcache.migration.keys.collection_commands import creation_commands
from raftcache.migration.keys.namespace_commands import Command
from raftcache.migration.loader import string_as_bitmap
from raftcache.rdb.encoding import RdbError, open_payload
from raftcache.rdb.parts import PART_BYTES_MAX, PART_ELEMENTS_MAX, CollectionPart, batch_elements
from raftcache.rdb.values import read_value

_DIVISIBLE = {
    **dict.fromkeys([b"LPUSH", b"RPUSH", b"LPUSHX", b"RPUSHX", b"SADD", b"SREM", b"ZREM", b"HDEL"], (2, 1)),
    **dict.fromkeys([b"PFADD", b"XDEL"], (2, 1)),
    **dict.fromkeys([b"HSET", b"HMSET", b"ZADD"], (2, 2)),
    b"XACK": (3, 1),
}
"""For each command that may be divided: the number of words before its elements, and the number in each element."""
_ZADD_OPTIONS = frozenset({b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"})


def normalize(command: Command) -> Iterable[Command]:
    """Returns the commands that replace `command`, whose name is in upper case. Raises: `CliError`, also lazily."""
    if rewrite := _REWRITES.get(command[0]):
        return rewrite(command)
    if command[0] in _DIVISIBLE and (len(command) > PART_ELEMENTS_MAX or sum(map(len, command)) > PART_BYTES_MAX):
        return _divided(command)
    return (command,)


def key_commands(key: bytes, content: bytes | Iterable[CollectionPart], at_ms: int | None) -> Iterator[Command]:
    """Yields the commands that create a key which does not exist yet, with the deadline `at_ms`."""
    if isinstance(content, bytes) and len(content) <= VALUE_BYTES_CEILING:
        yield [b"SET", key, content] if at_ms is None else [b"SET", key, content, b"PXAT", b"%d" % at_ms]
        return
    yield from creation_commands(string_as_bitmap(key, content) if isinstance(content, bytes) else content)
    if at_ms is not None:
        yield [b"PEXPIREAT", key, b"%d" % at_ms]


def _groups(words: list[bytes], size: int) -> Iterator[list[bytes]]:
    return (words[at : at + size] for at in range(0, len(words), size))


def _divided(command: Command) -> Iterator[Command]:
    start, width = _DIVISIBLE[command[0]]
    while command[0] == b"ZADD" and command[start].upper() in _ZADD_OPTIONS:
        start += 1
    for elements in batch_elements(_groups(command[start:], width)):
        yield [*command[:start], *chain.from_iterable(elements)]


def _ttl_option(command: Command, options: list[bytes]) -> list[bytes]:
    """Returns PXAT and its time, KEEPTTL or nothing, given the `options` of SET or a similar command."""
    ttl, remaining = [], iter(options)
    for option in map(bytes.upper, remaining):
        if option == b"PXAT":
            ttl = [option, next(remaining)]
        elif option == b"KEEPTTL":
            ttl = [option]
        elif option.startswith(b"IF"):
            next(remaining)
        elif option not in (b"NX", b"XX", b"FNX", b"FXX", b"GET"):
            raise rejection_error(command, f"its option {option.decode(errors='replace')!r} is unknown")
    return ttl


def _sets(command: Command, start: int, end: int) -> Iterator[Command]:
    """Yields a SET for each key and value in `command[start:end]`. The words behind those are options."""
    ttl = _ttl_option(command, command[end:])
    return ([b"SET", *pair, *ttl] for pair in _groups(command[start:end], 2))


def _restore(command: Command) -> Iterator[Command]:
    """Decodes the payload, because it may hold deadlines of fields, or exceed the limit of a call."""
    _, key, at_ms, payload, *_ = command
    yield [b"DEL", key]
    try:
        reader = open_payload(payload)
        yield from key_commands(key, read_value(reader, reader.byte(), key), int(at_ms) or None)
    except RdbError as error:
        raise rejection_error(command, error) from error


def _on_fields(command: Command) -> Iterator[Command]:
    """Rewrites HPEXPIREAT, HPERSIST or HSETEX. Since Redis 8.4, their options may also follow the fields."""
    width = 2 if command[0] == b"HSETEX" else 1
    at = next(at for at in range(2, len(command)) if command[at].upper() == b"FIELDS")
    count = int(command[at + 1])
    end = at + 2 + width * count
    options = command[2:at] + command[end:]
    if command[0] == b"HSETEX":
        options = _ttl_option(command, options)
    elif count == 1:
        options = options[:1]
    for fields in batch_elements(_groups(command[at + 2 : end], width)):
        yield [*command[:2], *options, b"FIELDS", b"%d" % len(fields), *chain.from_iterable(fields)]


def _trimming(command: Command) -> Iterator[Command]:
    """Rewrites XADD or XTRIM. Redis makes `~` exact but keeps its LIMIT, which is valid like that only for a replica."""
    head, at = command[:2], 2
    while at < len(command) and (option := command[at].upper()).isalpha():
        size = 2 if option == b"LIMIT" else 1
        if option in (b"MAXLEN", b"MINID"):
            size = 3 if command[at + 1] in (b"=", b"~") else 2
        if option not in (b"LIMIT", b"KEEPREF"):  # KEEPREF spells out the default, since Redis 8.2.
            head += command[at : at + size]
        at += size
    yield head + command[at:]


def _sort(command: Command) -> Iterator[Command]:
    """Rejects the one form of SORT that is not deterministic."""
    options = [word.upper() for word in command[2:]]
    if b"ALPHA" in options and any(name == b"BY" and b"*" in pattern for name, pattern in pairwise(options)):
        raise rejection_error(command, "with BY and ALPHA, Redis stores elements of equal weight in an arbitrary order")
    yield command


_REWRITES: dict[bytes, Callable[[Command], Iterable[Command]]] = {
    b"SET": lambda command: _sets(command, 1, 3),
    **dict.fromkeys([b"MSET", b"MSETNX"], lambda command: _sets(command, 1, len(command))),
    b"MSETEX": lambda command: _sets(command, 2, 2 + 2 * int(command[1])),
    **dict.fromkeys([b"DEL", b"UNLINK"], lambda command: ([b"DEL", key] for key in command[1:])),
    **dict.fromkeys([b"DELEX", b"DELIFEQ"], lambda command: [[b"DEL", command[1]]]),
    b"PEXPIREAT": lambda command: [command[:3]],
    b"SORT": _sort,
    b"RENAMENX": lambda command: [[b"RENAME", *command[1:]]],
    **dict.fromkeys([b"RESTORE", b"RESTORE-ASKING"], _restore),
    **dict.fromkeys([b"HPEXPIREAT", b"HPERSIST", b"HSETEX"], _on_fields),
    **dict.fromkeys([b"XADD", b"XTRIM"], _trimming),
}
