"""Arguments that a command's definition and its shortcut read alike. Everything here raises `CommandError` in Redis' words."""

from typing import Final

from raftcache.gateway.redis.execution.command_table import parse_integer
from raftcache.gateway.redis.execution.slot_view import DEFAULT_EXPIRY, NO_EXPIRY, KeyExpiry, expiry_at, expiry_in
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword, text
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN

UNITS_MS: Final = {b"EX": 1000, b"PX": 1, b"EXAT": 1000, b"PXAT": 1}
SET_FLAGS: Final = (b"NX", b"XX", b"GET", b"KEEPTTL")
GETEX_FLAGS: Final = (b"PERSIST",)


class SetOptions:
    """Of SET and GETEX."""

    def __init__(self, words: list[bytes], allowed: tuple[bytes, ...]) -> None:
        self.condition = b""
        """NX, XX or nothing."""
        self.get = False
        self.timing = b""
        """One of `UNITS_MS`, with `time`; KEEPTTL, PERSIST or nothing."""
        self.time = b""
        at = 0
        while at < len(words):
            word = keyword(words[at])
            at += 1
            if word in UNITS_MS and at < len(words):
                self.time = words[at]
                at += 1
            elif word not in allowed:
                raise CommandError(SYNTAX_ERROR)
            if word == b"GET":
                self.get = True
            elif word in (b"NX", b"XX"):
                self.condition = _exclusive_option(word, before=self.condition)
            else:
                self.timing = _exclusive_option(word, before=self.timing)

    def expiry(self, name: bytes, now_ms: int) -> KeyExpiry | None:
        """What the command `name` asks for; None: to keep the TTL."""
        if self.timing not in UNITS_MS:
            return {b"": DEFAULT_EXPIRY, b"PERSIST": NO_EXPIRY}.get(self.timing)
        number = parse_integer(self.time)
        if number <= 0:
            raise _invalid_time(name)
        return checked_expiry(name, number * UNITS_MS[self.timing], absolute=self.timing.endswith(b"AT"), now_ms=now_ms)


def parse_set(arguments: list[bytes]) -> tuple[bytes, SetOptions]:
    """Value and options of SET, or of one of its older forms."""
    name = keyword(arguments[0])
    if name == b"SET":
        return arguments[2], SetOptions(arguments[3:], SET_FLAGS)
    if name.endswith(b"SETEX"):
        return arguments[3], SetOptions([b"EX" if name == b"SETEX" else b"PX", arguments[2]], SET_FLAGS)
    return arguments[2], SetOptions([b"NX" if name == b"SETNX" else b"GET"], SET_FLAGS)


def checked_expiry(name: bytes, time_ms: int, *, absolute: bool, now_ms: int) -> KeyExpiry:
    """A time of day or a duration, as given to the command `name`."""
    if not INTEGER_MIN <= time_ms <= INTEGER_MAX - (0 if absolute else now_ms):
        raise _invalid_time(name)
    return expiry_at(time_ms, now_ms=now_ms) if absolute else expiry_in(time_ms)


def unit_ms(name: bytes) -> int:
    """The unit of EXPIRE, TTL and their relatives."""
    return 1 if name[:1] in b"pP" else 1000


def increment_delta(arguments: list[bytes]) -> int:
    """What INCR, DECR, INCRBY or DECRBY adds."""
    delta = parse_integer(arguments[2]) if len(arguments) > 2 else 1
    if arguments[0][:1] in b"iI":
        return delta
    if delta == INTEGER_MIN:
        raise CommandError("ERR decrement would overflow")
    return -delta


def _exclusive_option(word: bytes, *, before: bytes) -> bytes:
    if before and before != word:
        raise CommandError(SYNTAX_ERROR)
    return word


def _invalid_time(name: bytes) -> CommandError:
    return CommandError(f"ERR invalid expire time in '{text(name).lower()}' command")
