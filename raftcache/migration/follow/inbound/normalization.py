"""Rewrites the keys of a snapshot and the commands of a replication stream as short commands in a few standard forms.

Most commands stay as they are, because Redis has already made them deterministic: SPOP arrives as SREM, a script as its
writes, and every TTL as a Unix time in milliseconds. Commands with many elements are divided, so that batches stay short.
All that sets a deadline, or deletes a key or a field with its deadline, takes one of these forms:

    SET key value [PXAT time | KEEPTTL]
    DEL key
    HDEL key field...
    PEXPIREAT key time
    HPEXPIREAT key time [condition...] FIELDS count field...
    HSETEX key [PXAT time | KEEPTTL] FIELDS count field value...

Conditions such as NX or GT are dropped, because Redis sends only commands that have taken effect. The exception is an
HPEXPIREAT of several fields, whose conditions may have held for only some of them.

The commands that concern more than one database get these forms:

    SELECT database             FLUSHDB             COPY key new_key [database]
    SWAPDB database database    FLUSHALL            MOVE key database

Only the commands in `_REWRITES` are accepted. The cluster knows others, such as EXPIRE, but they would set a deadline that
the follower cannot hold. A rewrite gets its words from an `ArgumentReader`, which raises `CommandError` if one is missing or
invalid. So the follower can rely on the forms above, and on the key of every other command. The cluster checks the rest.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, pairwise

from raftcache.config.settings import VALUE_BYTES_CEILING
from raftcache.migration.follow.inbound.batches import rejection_error
from raftcache.migration.keys.collection_commands import creation_commands
from raftcache.migration.keys.namespace_commands import Command
from raftcache.migration.loader import string_as_bitmap
from raftcache.rdb.encoding import RdbError, open_payload
from raftcache.rdb.parts import PART_BYTES_MAX, PART_ELEMENTS_MAX, CollectionPart, batch_elements
from raftcache.rdb.values import read_value
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword
from raftcache.redis.runtime.syntax import ArgumentReader, parse_integer

_Rewrite = Callable[[ArgumentReader], Iterable[Command]]

_ADD_OPTIONS = (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR")
_EXPIRE_CONDITIONS = (b"NX", b"XX", b"GT", b"LT")
_SET_CONDITIONS = (b"NX", b"XX", b"FNX", b"FXX", b"MNX", b"MXX", b"GET")
_BY_REFERENCES = frozenset({b"DELREF", b"ACKED"})
_STREAM_OPTIONS = {
    **dict.fromkeys([b"NOMKSTREAM", b"KEEPREF", b"DELREF", b"ACKED"], 0),
    **dict.fromkeys([b"MAXLEN", b"MINID", b"LIMIT", b"IDMPAUTO"], 1),
    b"IDMP": 2,
}
"""The options of XADD and XTRIM, with the number of their operands."""
_NO_MEMBER_TTLS = "raftcache has no TTLs for the members of a set"
_REASONS = {
    name: reason
    for reason, names in {
        _NO_MEMBER_TTLS: b"SPEXPIREAT SPERSIST",
        "raftcache has no arrays": b"ARSET ARMSET ARINSERT ARRING ARSEEK ARDEL ARDELRANGE",
        "raftcache has no path hashes": b"PHSET PHMSET PHDEL PHPATHDEL",
        "raftcache has no pending entries without a consumer": b"XNACK",
        "raftcache has no protection of single keys from eviction": b"BLESS",
    }.items()
    for name in names.split()
}
"""Why raftcache cannot hold the effect of some commands."""
_UNKNOWN = "this command is unknown; it may belong to a module or a newer release, or have been renamed in Redis"


def normalize(command: Command) -> Iterator[Command]:
    """Returns the commands that replace `command`, whose name is in upper case. Raises: `CliError`, also lazily."""
    if command[0] not in _REWRITES:
        raise rejection_error(command, _REASONS.get(command[0], _UNKNOWN))
    return _rewritten(command)


def standard_form(command: Command) -> Command:
    """Does `normalize` for FUNCTION, or a command that concerns more than one database. One command replaces these."""
    (rewritten,) = normalize(command)
    return rewritten


def _rewritten(command: Command) -> Iterator[Command]:
    try:
        yield from _REWRITES[command[0]](_reader(command))
    except CommandError as error:
        raise rejection_error(command, "its arguments have an unknown form") from error


def may_be_renamed_flush(command: Command) -> bool:
    """Returns whether `command` is unknown and has the arguments of FLUSHALL, so that it may concern any database."""
    return command[0] not in _REWRITES and all(keyword(word) in (b"SYNC", b"ASYNC") for word in command[1:])


def is_idempotent_add(command: Command) -> bool:
    """Returns whether `command`, which `normalize` has accepted, is an XADD with IDMP or IDMPAUTO."""
    return command[0] == b"XADD" and _has_producer(_stream_options(_reader(command, 2)))


def deletes_by_references(command: Command) -> bool:
    """Returns whether `command`, which `normalize` has accepted, deletes entries of a stream with DELREF or ACKED."""
    if command[0] in (b"XADD", b"XTRIM"):
        return not _BY_REFERENCES.isdisjoint(_stream_options(_reader(command, 2)))
    return command[0] in (b"XDELEX", b"XACKDEL") and not _BY_REFERENCES.isdisjoint(map(keyword, command[2:]))


def key_commands(key: bytes, content: bytes | Iterable[CollectionPart], at_ms: int | None) -> Iterator[Command]:
    """Yields the commands that create a key which does not exist yet, with the deadline `at_ms`."""
    if isinstance(content, bytes) and len(content) <= VALUE_BYTES_CEILING:
        yield [b"SET", key, content] if at_ms is None else [b"SET", key, content, b"PXAT", b"%d" % at_ms]
        return
    yield from creation_commands(string_as_bitmap(key, content) if isinstance(content, bytes) else content)
    if at_ms is not None:
        yield [b"PEXPIREAT", key, b"%d" % at_ms]


# --- Reading words ----------------------------------------------------------------------------------------------------


def _reader(words: list[bytes], start: int = 1) -> ArgumentReader:
    return ArgumentReader("", words, start, 0)


def _take_number(words: ArgumentReader) -> bytes:
    """Takes a time or the number of a database."""
    if parse_integer(word := words.take()) < 0:
        raise CommandError(SYNTAX_ERROR)
    return word


def _take_flags(words: ArgumentReader, flags: tuple[bytes, ...]) -> list[bytes]:
    return list(iter(partial(words.accept_any, flags), b""))


def _take_groups(words: ArgumentReader, size: int, count: int | None = None) -> Iterator[list[bytes]]:
    """Takes `count` groups of `size` words, or all that are left. There must be at least one."""
    taken = words.rest() if count is None else words.take_many(size * count)
    if not taken or len(taken) % size:
        raise CommandError(SYNTAX_ERROR)
    return (taken[at : at + size] for at in range(0, len(taken), size))


def _take_list(words: ArgumentReader, label: bytes, size: int) -> tuple[ArgumentReader, Iterator[list[bytes]]]:
    """Takes all words, among which is a list such as `FIELDS 2 a b`, with elements of `size` words. Returns a reader of the
    options before and behind it, and its elements.
    """
    options, elements = [], None
    while words.left():
        if words.accept(label):
            elements = _take_groups(words, size, words.integer())
        else:
            options.append(words.take())
    if elements is None:
        raise CommandError(SYNTAX_ERROR)
    return _reader(options, 0), elements


def _take_ttl(command: Command, options: ArgumentReader) -> list[bytes]:
    """Takes all `options` of SET or a similar `command`. Returns PXAT and its time, KEEPTTL or nothing."""
    ttl = []
    while options.left():
        option = keyword(options.take())
        if option == b"PXAT":
            ttl = [option, _take_number(options)]
        elif option == b"KEEPTTL":
            ttl = [option]
        elif option.startswith(b"IF"):
            options.take()
        elif option not in _SET_CONDITIONS:
            raise rejection_error(command, f"its option {option.decode(errors='replace')!r} is unknown")
    return ttl


# --- Long commands ----------------------------------------------------------------------------------------------------


def _is_short(command: Command) -> bool:
    return len(command) <= PART_ELEMENTS_MAX and sum(map(len, command)) <= PART_BYTES_MAX


def _pieces(head: Command, elements: Iterable[list[bytes]], label: bytes = b"") -> Iterator[Command]:
    """Divides `elements` among short commands that each begin with `head`. With a `label` such as FIELDS, each command
    continues with the label and the number of its elements.
    """
    for part in batch_elements(elements):
        yield [*head, *([label, b"%d" % len(part)] if label else []), *chain.from_iterable(part)]


def _unchanged(words: ArgumentReader) -> Iterable[Command]:
    words.take()
    return [words.arguments]


def _with_elements(
    words: ArgumentReader, *, before: int = 1, flags: tuple[bytes, ...] = (), size: int = 1
) -> Iterable[Command]:
    """Divides a command whose elements of `size` words follow `before` arguments and any `flags`."""
    head = [words.arguments[0], *words.take_many(before), *_take_flags(words, flags)]
    elements = _take_groups(words, size)
    return [words.arguments] if _is_short(words.arguments) else _pieces(head, elements)


def _with_list(words: ArgumentReader, *, before: int, label: bytes) -> Iterable[Command]:
    """Divides a command whose options and list follow `before` arguments."""
    head = [words.arguments[0], *words.take_many(before)]
    options, elements = _take_list(words, label, 1)
    return _pieces(head + options.rest(), elements, label)


def _pfadd(words: ArgumentReader) -> Iterable[Command]:
    """Without an element, PFADD creates its key."""
    return _with_elements(words) if words.left() > 1 else _unchanged(words)


def _bitfield(words: ArgumentReader) -> Iterable[Command]:
    head = [b"BITFIELD", words.take()]
    return [words.arguments] if _is_short(words.arguments) else _pieces(head, _bitfield_writes(words))


def _bitfield_writes(words: ArgumentReader) -> Iterator[list[bytes]]:
    """Yields each SET and INCRBY of a BITFIELD, behind the OVERFLOW that applies to it."""
    overflow = b"WRAP"
    while words.left():
        if words.accept(b"OVERFLOW"):
            overflow = words.take()
        elif words.accept(b"GET"):
            words.take_many(2)
        else:
            yield [b"OVERFLOW", overflow, *words.take_many(4)]


# --- Deadlines --------------------------------------------------------------------------------------------------------


def _sets(words: ArgumentReader, count: int | None = None) -> Iterable[Command]:
    """Returns a SET for each of `count` keys and values, or for all. The words behind those are options."""
    pairs = _take_groups(words, 2, count)
    ttl = _take_ttl(words.arguments, words)
    return ([b"SET", *pair, *ttl] for pair in pairs)


def _restore(words: ArgumentReader) -> Iterator[Command]:
    """Decodes the payload, because it may hold deadlines of fields, or exceed the limit of a call."""
    key, at_ms, payload = words.take(), int(_take_number(words)), words.take()
    if at_ms and b"ABSTTL" not in map(keyword, words.rest()):
        raise rejection_error(words.arguments, "its TTL is a duration, which would begin late")
    yield [b"DEL", key]
    try:
        reader = open_payload(payload)
        yield from key_commands(key, read_value(reader, reader.byte(), key), at_ms or None)
    except RdbError as error:
        raise rejection_error(words.arguments, error) from error


def _hpexpireat(words: ArgumentReader) -> Iterable[Command]:
    head = [b"HPEXPIREAT", words.take(), _take_number(words)]
    options, elements = _take_list(words, b"FIELDS", 1)
    conditions, fields = _take_flags(options, _EXPIRE_CONDITIONS), list(elements)
    options.finish()
    return _pieces(head + conditions if len(fields) > 1 else head, fields, b"FIELDS")


def _hsetex(words: ArgumentReader) -> Iterable[Command]:
    key = words.take()
    options, fields = _take_list(words, b"FIELDS", 2)
    return _pieces([b"HSETEX", key, *_take_ttl(words.arguments, options)], fields, b"FIELDS")


def _hgetdel(words: ArgumentReader) -> Iterable[Command]:
    return _pieces([b"HDEL", words.take()], _take_list(words, b"FIELDS", 1)[1])


def _saddex(words: ArgumentReader) -> Iterable[Command]:
    """Without a time, SADDEX is SADD, because no member has a TTL to keep or to lose."""
    key = words.take()
    options, members = _take_list(words, b"MEMBERS", 1)
    if b"PXAT" in _take_ttl(words.arguments, options):
        raise rejection_error(words.arguments, _NO_MEMBER_TTLS)
    return _pieces([b"SADD", key], members)


# --- Streams ----------------------------------------------------------------------------------------------------------


def _stream_options(words: ArgumentReader) -> dict[bytes, list[bytes]]:
    """Takes the options of XADD or XTRIM, and returns their operands."""
    options = {}
    while option := words.accept_any(_STREAM_OPTIONS):
        if option in (b"MAXLEN", b"MINID"):
            words.accept(b"=")
            if words.accept(b"~"):
                raise rejection_error(words.arguments, "what `~` trims depends on how Redis has stored the entries")
        options[option] = words.take_many(_STREAM_OPTIONS[option])
    return options


def _has_producer(options: dict[bytes, list[bytes]]) -> bool:
    return b"IDMP" in options or b"IDMPAUTO" in options


def _trimming(words: ArgumentReader) -> Iterator[Command]:
    """Rewrites XADD or XTRIM. Redis makes `~` exact but keeps its LIMIT, which is valid like that only for a replica. It has
    also decided on IDMP: a new entry comes with its id, and a repeated one, which has added nothing, with `*`.
    """
    head, options = [words.arguments[0], words.take()], _stream_options(words)
    for option, operands in options.items():
        if option not in (b"LIMIT", b"KEEPREF", b"IDMP", b"IDMPAUTO"):
            head += [option, *operands]
    if words.peek() != b"*":
        yield head + words.rest()
    elif not _has_producer(options):
        raise rejection_error(words.arguments, "the id of its entry is not given")


# --- Commands whose result may be arbitrary ---------------------------------------------------------------------------


def _sort(words: ArgumentReader) -> Iterable[Command]:
    words.take()
    options = [word.upper() for word in words.rest()]
    if b"ALPHA" in options and any(name == b"BY" and b"*" in pattern for name, pattern in pairwise(options)):
        reason = "with BY and ALPHA, Redis stores elements of equal weight in an arbitrary order"
        raise rejection_error(words.arguments, reason)
    return [words.arguments]


def _geosearchstore(words: ArgumentReader) -> Iterable[Command]:
    words.take_many(2)
    if {b"BYPOLYGON", b"ANY"} <= set(map(keyword, words.rest())):
        raise rejection_error(words.arguments, "with BYPOLYGON and ANY, Valkey stores arbitrary members")
    return [words.arguments]


# --- Several databases ------------------------------------------------------------------------------------------------


def _copy(words: ArgumentReader) -> Iterable[Command]:
    keys, database = words.take_many(2), []
    while words.left():
        if words.accept(b"DB"):
            database = [_take_number(words)]
        elif not words.accept(b"REPLACE"):
            raise CommandError(SYNTAX_ERROR)
    return [[b"COPY", *keys, *database]]


def _function(words: ArgumentReader) -> Iterable[Command]:
    """Makes LOAD and RESTORE safe to repeat. They have succeeded in Redis, so REPLACE changes nothing else."""
    if words.accept(b"LOAD"):
        words.accept(b"REPLACE", 1)
        return [[b"FUNCTION", b"LOAD", b"REPLACE", words.take()]]
    if words.accept(b"RESTORE"):
        return [[b"FUNCTION", b"RESTORE", words.take(), words.accept_any((b"FLUSH",)) or b"REPLACE"]]
    return _unchanged(words)


_REWRITES_BY_NAMES: dict[bytes, _Rewrite] = {
    b"APPEND SETRANGE SETNX INCR INCRBY DECR DECRBY SETBIT BITOP PFMERGE PERSIST": _unchanged,
    b"LPOP RPOP LMOVE LMOVEM RPOPLPUSH LSET LINSERT LTRIM LREM HSETNX HINCRBY": _unchanged,
    b"SMOVE SINTERSTORE SUNIONSTORE SDIFFSTORE ZINTERSTORE ZUNIONSTORE ZDIFFSTORE ZRANGESTORE": _unchanged,
    b"ZINCRBY ZPOPMIN ZPOPMAX ZMOVE ZREMRANGEBYRANK ZREMRANGEBYSCORE ZREMRANGEBYLEX": _unchanged,
    b"GEORADIUS GEORADIUSBYMEMBER XGROUP XCLAIM XSETID": _unchanged,
    b"LPUSH RPUSH LPUSHX RPUSHX SADD SREM ZREM HDEL XDEL": _with_elements,
    b"HSET HMSET": partial(_with_elements, size=2),
    b"ZADD": partial(_with_elements, flags=_ADD_OPTIONS, size=2),
    b"GEOADD": partial(_with_elements, flags=_ADD_OPTIONS, size=3),
    b"XACK": partial(_with_elements, before=2),
    b"HPERSIST": partial(_with_list, before=1, label=b"FIELDS"),
    b"XDELEX": partial(_with_list, before=1, label=b"IDS"),
    b"XACKDEL": partial(_with_list, before=2, label=b"IDS"),
    b"ZMOVEMEMBER": partial(_with_list, before=2, label=b"MEMBERS"),
    b"PFADD": _pfadd,
    b"BITFIELD": _bitfield,
    # Redis may compress a bitmap, which then has a type of its own. In the cluster it is a string.
    b"BITCONVERT": lambda words: [[b"APPEND", words.take(), b""]],
    b"BITROAROP": lambda words: [[b"BITOP", words.take(), *words.rest()]],
    b"SET": partial(_sets, count=1),
    b"MSET MSETNX": _sets,
    b"MSETEX": lambda words: _sets(words, words.integer()),
    b"DEL UNLINK": lambda words: ([b"DEL", *key] for key in _take_groups(words, 1)),
    b"DELEX DELIFEQ": lambda words: [[b"DEL", words.take()]],
    b"PEXPIREAT": lambda words: [[b"PEXPIREAT", words.take(), _take_number(words)]],
    b"RENAME RENAMENX": lambda words: [[b"RENAME", *words.take_many(2)]],
    b"RESTORE RESTORE-ASKING": _restore,
    b"HPEXPIREAT": _hpexpireat,
    b"HSETEX": _hsetex,
    b"HGETDEL": _hgetdel,
    b"SADDEX": _saddex,
    b"XADD XTRIM": _trimming,
    b"XCFGSET XIDMPRECORD": lambda _: [],  # They concern only the option IDMP.
    b"SORT": _sort,
    b"GEOSEARCHSTORE": _geosearchstore,
    b"SELECT": lambda words: [[b"SELECT", _take_number(words)]],
    b"SWAPDB": lambda words: [[b"SWAPDB", _take_number(words), _take_number(words)]],
    b"FLUSHDB FLUSHALL": lambda words: [words.arguments[:1]],
    b"MOVE": lambda words: [[b"MOVE", words.take(), _take_number(words)]],
    b"COPY": _copy,
    b"FUNCTION": _function,
}
_REWRITES = {name: rewrite for names, rewrite in _REWRITES_BY_NAMES.items() for name in names.split()}
