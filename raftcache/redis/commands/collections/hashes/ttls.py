"""The commands on the TTLs of a hash's fields: HEXPIRE, HTTL, HPERSIST and their relatives, which follow Redis 7.4, and
HGETEX, HSETEX and HGETDEL, which follow Valkey 9.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.redis.commands.arguments import (
    MILLISECONDS,
    SECONDS,
    TIME_UNITS,
    UNIX_MILLISECONDS,
    UNIX_SECONDS,
    TimeUnit,
    parse_at_least,
)
from raftcache.redis.commands.collections.arguments import preloaded
from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, OPTIONS, ArgumentReader, fixed, parse_integer
from raftcache.statemachine.collections.hash import LEFT_MS_MAX, Hash
from raftcache.statemachine.model.limits import INTEGER_MAX, check_value
from raftcache.statemachine.model.ttl import FIELD_EXPIRY_MS_MAX

_NO_FIELD: Final = -2
_NO_TTL: Final = -1
_DELETED: Final = 2
"""The reply of HEXPIRE for a field that it has deleted, because the time has passed."""

_NO_FIELDS_WORD: Final = "ERR Mandatory argument FIELDS is missing or not at the right position"
_NOT_POSITIVE: Final = "ERR Number of fields must be a positive integer"
_WRONG_COUNT: Final = "ERR numfields should be greater than 0 and match the provided number of fields"

_TIMINGS: Final = (b"EX", b"PX", b"EXAT", b"PXAT")
_HGETEX_OPTIONS: Final[list[tuple[bytes, ...]]] = [(*_TIMINGS, b"PERSIST")]
_HSETEX_OPTIONS: Final[list[tuple[bytes, ...]]] = [(*_TIMINGS, b"KEEPTTL"), (b"NX", b"XX"), (b"FNX", b"FXX")]
"""The groups of options of a command. The options of one group exclude each other."""


@dataclass(slots=True)
class _FieldExpiry:
    """The expiry that a command asks for."""

    left_ms: int
    """It is 0 or less if the time has passed."""
    unix_ms: int


def _expiry_of(view: SlotView, time: int, unit: TimeUnit, name: str, unix_ms_max: int) -> _FieldExpiry:
    """Returns the expiry for a `time` in `unit`. Raises: `CommandError` if it is negative or too late."""
    unix_ms = time * unit.ms + (0 if unit.absolute else view.now_ms)
    if time < 0 or unix_ms > unix_ms_max:
        raise CommandError(f"ERR invalid expire time in '{name}' command")
    return _FieldExpiry(unix_ms - view.now_ms, unix_ms)


def _set_expiry(fields: Hash, name: bytes, expiry: _FieldExpiry) -> None:
    """Gives an existing field this expiry, or removes the field if that has passed."""
    if expiry.left_ms > 0:
        fields.expire(name, left_ms=expiry.left_ms, unix_ms=expiry.unix_ms)
    else:
        fields.remove(name)


# --- The commands of Redis 7.4 ----------------------------------------------------------------------------------------


def _named_fields(options: ArgumentReader, bad_count: str) -> list[bytes]:
    """Parses `FIELDS count field ...`. `bad_count` is the error for a count that is no positive integer."""
    if not options.accept(b"FIELDS"):
        raise CommandError(_NO_FIELDS_WORD)
    if parse_at_least(options.take(), 1, bad_count) != options.left():
        raise CommandError("ERR The `numfields` parameter must match the number of arguments")
    return options.rest()


def _hexpire(view: SlotView, key: bytes, options: ArgumentReader, unit: TimeUnit) -> object:
    """Runs HEXPIRE or a variant. Returns for each field 1, `_DELETED`, `_NO_FIELD`, or 0 if the condition fails."""
    fields, time = view.hash(key), options.integer()
    if time < 0:
        raise CommandError("ERR invalid expire time, must be >= 0")
    expiry = _expiry_of(view, time, unit, options.name, FIELD_EXPIRY_MS_MAX)
    condition = options.accept_any((b"NX", b"XX", b"GT", b"LT"))
    replies: list[int] = []
    for name in preloaded(fields, _named_fields(options, "ERR Parameter `numFields` should be greater than 0")):
        if fields.get(name) is None:
            replies.append(_NO_FIELD)
        elif condition and not _allows(condition, fields.ttl(name, view.day_offset_ms()), expiry, unit):
            replies.append(0)
        else:
            _set_expiry(fields, name, expiry)
            replies.append(1 if expiry.left_ms > 0 else _DELETED)
    if max(replies) > 0:
        view.save(key, fields.collection, b"hexpire" if expiry.left_ms > 0 else b"hdel")
    return replies


def _allows(condition: bytes, ttl: tuple[int, int] | None, expiry: _FieldExpiry, unit: TimeUnit) -> bool:
    """Returns whether NX, XX, GT or LT lets a field with this `Hash.ttl` get `expiry`."""
    if ttl is None:
        return condition in (b"NX", b"LT")
    later_ms = expiry.unix_ms - ttl[1] if unit.absolute else expiry.left_ms - ttl[0]
    return condition == b"XX" or (condition == b"GT" and later_ms > 0) or (condition == b"LT" and later_ms < 0)


def _httl(view: SlotView, key: bytes, options: ArgumentReader, unit: TimeUnit) -> object:
    """Runs HTTL, HEXPIRETIME or a variant. Returns for each field its time rounded up, `_NO_TTL` or `_NO_FIELD`."""
    fields = view.hash(key, counted=True)
    replies: list[int] = []
    for name in preloaded(fields, _named_fields(options, _NOT_POSITIVE)):
        if fields.get(name) is None:
            replies.append(_NO_FIELD)
        elif (ttl := fields.ttl(name, view.day_offset_ms() if unit.absolute else None)) is None:
            replies.append(_NO_TTL)
        else:
            time_ms = ttl[1] if unit.absolute else ttl[1] - view.now_ms if ttl[1] >= LEFT_MS_MAX else ttl[0]
            replies.append((time_ms + unit.ms - 1) // unit.ms)
    return replies


def _hpersist(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs HPERSIST. Returns for each field 1 if it has lost its TTL, `_NO_TTL` or `_NO_FIELD`."""
    fields = view.hash(key)
    replies = [
        _NO_FIELD if fields.get(name) is None else 1 if fields.persist(name) else _NO_TTL
        for name in preloaded(fields, _named_fields(options, _NOT_POSITIVE))
    ]
    if 1 in replies:
        view.save(key, fields.collection, b"hpersist")
    return replies


# --- The commands of Valkey 9 -----------------------------------------------------------------------------------------


def _options_and_fields(
    options: ArgumentReader, groups: list[tuple[bytes, ...]], arguments_per_field: int
) -> tuple[dict[bytes, bytes], list[bytes]]:
    """Parses `option ... FIELDS count argument ...`. Returns each option with its operand, and the arguments."""
    chosen: dict[bytes, bytes] = {}
    is_valid = True
    while not options.accept(b"FIELDS", 1):
        if not options.left():
            raise CommandError(_WRONG_COUNT)
        word = options.peek()
        options.take()
        rivals = [each for group in groups if word in group for each in group]
        if (
            not rivals
            or any(each in chosen for each in rivals if each != word)
            or (word in TIME_UNITS and options.peek() in (b"", b"FIELDS"))
        ):
            is_valid = False
        else:
            chosen[word] = options.take() if word in TIME_UNITS else b""
    if not is_valid:
        raise CommandError(SYNTAX_ERROR)
    return chosen, _counted_arguments(options, arguments_per_field)


def _counted_arguments(options: ArgumentReader, arguments_per_field: int) -> list[bytes]:
    """Parses the number of fields, and returns the arguments behind it."""
    count = options.integer()
    if count < 1 or count * arguments_per_field != options.left():
        raise CommandError(_WRONG_COUNT)
    return options.rest()


def _chosen_expiry(view: SlotView, chosen: dict[bytes, bytes], name: str) -> _FieldExpiry | None:
    """Returns the expiry that an option such as EX among `chosen` asks for, or None."""
    for word, operand in chosen.items():
        if word in TIME_UNITS:
            return _expiry_of(view, parse_integer(operand), TIME_UNITS[word], name, INTEGER_MAX)
    return None


def _hgetex(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs HGETEX, which is HMGET that also sets or removes the TTLs of the fields."""
    chosen, names = _options_and_fields(options, _HGETEX_OPTIONS, 1)
    fields, reply, event = view.hash(key, counted=True), ReplyBuilder(view), b""
    expiry = _chosen_expiry(view, chosen, options.name)
    for name in preloaded(fields, names):
        value = fields.get(name)
        reply.add([value])
        if value is not None and expiry is not None:
            _set_expiry(fields, name, expiry)
            event = b"hexpire" if expiry.left_ms > 0 else b"hexpired"
        elif value is not None and chosen and fields.persist(name):
            event = b"hpersist"
    if event:
        view.save(key, fields.collection, event)
    return reply.finish()


def _hsetex(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs HSETEX, which sets fields with a TTL. Returns 1, or 0 if a condition fails and it has set none."""
    chosen, pairs = _options_and_fields(options, _HSETEX_OPTIONS, 2)
    fields, names = view.hash(key), pairs[::2]
    if (b"NX" if fields.length() else b"XX") in chosen:
        return 0
    expiry = _chosen_expiry(view, chosen, options.name)
    if b"FNX" in chosen or b"FXX" in chosen:
        for name in preloaded(fields, names):
            if (b"FXX" if fields.get(name) is None else b"FNX") in chosen:
                return 0
    for at, name in enumerate(preloaded(fields, names)):
        if expiry is not None or b"KEEPTTL" in chosen:
            fields.put_keeping_ttl(name, pairs[2 * at + 1])
        else:
            fields.put(name, pairs[2 * at + 1])
    view.save(key, fields.collection, b"hset")
    if expiry is not None:
        fields = view.hash(key)
        if expiry.left_ms <= 0:
            view.save(key, fields.collection, b"hexpire")
        for name in preloaded(fields, names):
            _set_expiry(fields, name, expiry)
        view.save(key, fields.collection, b"hexpire" if expiry.left_ms > 0 else b"hexpired")
    return 1


def _hgetdel(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs HGETDEL, which is HMGET that also removes the fields."""
    if not options.accept(b"FIELDS"):
        raise CommandError(_NO_FIELDS_WORD)
    names = _counted_arguments(options, 1)
    fields, reply = view.hash(key, counted=True), ReplyBuilder(view)
    before = fields.stored_length()
    for name in preloaded(fields, names):
        reply.add([fields.remove(name)])
    if fields.stored_length() < before:
        view.save(key, fields.collection, b"hdel")
    return reply.finish()


_ADDS: Final = "write denyoom fast"

COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("hexpire", _ADDS, KEY + OPTIONS.at_least(4) + fixed(unit=SECONDS), _hexpire),
    RedisCommand("hpexpire", _ADDS, KEY + OPTIONS.at_least(4) + fixed(unit=MILLISECONDS), _hexpire),
    RedisCommand("hexpireat", _ADDS, KEY + OPTIONS.at_least(4) + fixed(unit=UNIX_SECONDS), _hexpire),
    RedisCommand("hpexpireat", _ADDS, KEY + OPTIONS.at_least(4) + fixed(unit=UNIX_MILLISECONDS), _hexpire),
    RedisCommand("httl", "readonly fast", KEY + OPTIONS.at_least(3) + fixed(unit=SECONDS), _httl),
    RedisCommand("hpttl", "readonly fast", KEY + OPTIONS.at_least(3) + fixed(unit=MILLISECONDS), _httl),
    RedisCommand("hexpiretime", "readonly fast", KEY + OPTIONS.at_least(3) + fixed(unit=UNIX_SECONDS), _httl),
    RedisCommand("hpexpiretime", "readonly fast", KEY + OPTIONS.at_least(3) + fixed(unit=UNIX_MILLISECONDS), _httl),
    RedisCommand("hpersist", "write fast", KEY + OPTIONS.at_least(3), _hpersist),
    RedisCommand("hgetex", "write fast", KEY + OPTIONS.at_least(3), _hgetex),
    RedisCommand("hsetex", _ADDS, KEY + OPTIONS.at_least(4).checked(check_value), _hsetex),
    RedisCommand("hgetdel", "write fast", KEY + OPTIONS.at_least(3), _hgetdel),
]
