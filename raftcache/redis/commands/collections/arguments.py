"""Declares and parses the arguments that the commands of several types of collections share."""

import math
from collections.abc import Iterator
from typing import Final

from raftcache.redis.commands.arguments import parse_at_least, parse_decimal
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import ArgumentReader, counted_keys, one, parse_integer, several
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.sorted_set import SortedSet
from raftcache.statemachine.model.limits import INTEGER_MAX


def rank_range(start: int, stop: int, length: int) -> tuple[int, int]:
    """Returns the positions `[lo, hi)` that the inclusive indexes `start` and `stop` of LRANGE or ZRANGE select among
    `length` elements. A negative index counts from the end. An empty range is returned as `(0, 0)`.
    """
    lo = max(0, start + length) if start < 0 else start
    hi = min(length, stop + length + 1 if stop < 0 else stop + 1)
    return (lo, hi) if lo < hi else (0, 0)


def parse_timeout_seconds(argument: bytes) -> int:
    """Parses a timeout in fractional seconds, and returns it in milliseconds, rounded up. 0 means no timeout.

    Raises: `CommandError` if it is not a number, is negative or is too large.
    """
    timeout_ms = parse_decimal(argument, "ERR timeout is not a float or out of range") * 1000
    if timeout_ms > INTEGER_MAX:
        raise CommandError("ERR timeout is out of range")
    if timeout_ms <= -1:
        raise CommandError("ERR timeout is negative")
    return math.ceil(timeout_ms)


def parse_negatable(argument: bytes) -> int:
    """Parses a 64-bit integer other than -2**63, such as the count of SRANDMEMBER. Raises: `CommandError`."""
    number = parse_integer(argument)
    if number < -INTEGER_MAX:
        raise CommandError(f"ERR value is out of range, value must between {-INTEGER_MAX} and {INTEGER_MAX}")
    return number


def parse_pop_count(argument: bytes) -> int:
    """Parses the count of LPOP, SPOP or ZPOPMIN. Raises: `CommandError`."""
    return parse_at_least(argument, 0, "ERR value is out of range, must be positive")


def read_keys(reader: ArgumentReader, too_few: str = SYNTAX_ERROR) -> list[bytes]:
    """Reads a count and that many keys. Raises: `CommandError`, with the text `too_few` if keys are missing."""
    return reader.take_many(parse_at_least(reader.take(), 1, "ERR numkeys should be greater than 0"), too_few)


def read_count_option(options: ArgumentReader) -> int:
    """Reads the option COUNT of LMPOP, ZMPOP, ZMOVE or a blocking form. Raises: `CommandError`."""
    count = parse_at_least(options.take(), 1, "ERR count should be greater than 0") if options.accept(b"COUNT") else 1
    options.finish()
    return count


TIMEOUT: Final = one(parse_timeout_seconds)
MPOP_KEYS: Final = counted_keys(read_keys)
MPOP_COUNT: Final = several(0, read_count_option, more=True)


def first_existing(view: SlotView, keys: list[bytes]) -> bytes | None:
    """Returns the first of `keys` that exists, whatever its type is, or None if none does."""
    for key in paced(keys):
        if view.find(key) is not None:
            return key
    return None


def preloaded(elements: FieldMap | SortedSet, names: list[bytes]) -> Iterator[bytes]:
    """Yields `names` for a loop that looks each up in `elements`. It pauses between them, and requests their pages ahead."""
    for at, name in enumerate(paced(names)):
        elements.preload(names, at)
        yield name
