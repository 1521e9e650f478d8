"""The commands that treat a string as an array of bits: SETBIT, GETBIT, BITCOUNT, BITPOS, BITOP and BITFIELD.

Bit 0 is the highest bit of the first byte. Bits beyond the end of a value read as 0.
"""

import operator
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import reduce
from typing import Final

from raftcache.formats.feature_level import REDIS_8_WRITES
from raftcache.redis.commands.strings import StringParts
from raftcache.redis.commands.upgrades import needs_level
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import (
    INTEGER,
    KEY,
    KEYS,
    OPTIONS,
    ArgumentReader,
    one,
    parse_integer,
    parse_keyword,
    several,
)
from raftcache.statemachine.collections.bitmap import BITMAP_BYTES_MAX, CHUNK_BYTES_MAX

OFFSET_MAX: Final = 8 * BITMAP_BYTES_MAX - 1
PIECE_BYTES: Final = 4 * CHUNK_BYTES_MAX
"""The most bytes that are converted to one integer. They fit into the CPU's cache."""
FIELD_COST_BYTES: Final = 2048
"""The bytes of a value whose processing takes as long as one subcommand of BITFIELD."""

_BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_BAD_BIT: Final = "ERR bit is not an integer or out of range"
_BAD_TYPE: Final = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
_FIELD_TYPES: Final = {b"i%d" % width: (True, width) for width in range(1, 65)} | {
    b"u%d" % width: (False, width) for width in range(1, 64)
}
"""For each type of BITFIELD, whether it is signed, and its number of bits."""
_UNIT_BITS: Final = {b"BIT": 1, b"BYTE": 8}
_BINARY_OPERATORS: Final = {b"AND": operator.and_, b"OR": operator.or_, b"XOR": operator.xor}
_FIRST_AGAINST_REST: Final[dict[bytes, Callable[[int, int], int]]] = {
    b"DIFF": lambda first, rest: first & ~rest,
    b"DIFF1": lambda first, rest: rest & ~first,
    b"ANDOR": operator.and_,
}
"""The operations of BITOP that combine the first source with the union of the others."""
_NEWER_OPERATIONS: Final = (*_FIRST_AGAINST_REST, b"ONE")


def _read_bits(string: StringParts, offset: int, width: int) -> int:
    """Returns the `width` bits of `string` from bit `offset` on, as an unsigned number."""
    lo, hi = offset // 8, (offset + width + 7) // 8
    number = int.from_bytes(string.read(lo, hi).ljust(hi - lo, b"\0"))
    return number >> (8 * hi - offset - width) & ((1 << width) - 1) if (offset | width) & 7 else number


def _flip_bits(string: StringParts, offset: int, width: int, mask: int) -> None:
    """Inverts those of the `width` bits from bit `offset` on that are set in `mask`."""
    lo, hi = offset // 8, (offset + width + 7) // 8
    flipped = _read_bits(string, 8 * lo, 8 * (hi - lo)) ^ mask << (8 * hi - offset - width)
    string.write(lo, flipped.to_bytes(hi - lo))


def _parse_offset(argument: bytes, unit_bits: int = 1) -> int:
    """Parses an offset in units of `unit_bits`, and returns it in bits. Raises: `CommandError` unless that is an
    integer in `[0, OFFSET_MAX]`.
    """
    offset = parse_integer(argument, _BAD_OFFSET) * unit_bits
    if not 0 <= offset <= OFFSET_MAX:
        raise CommandError(_BAD_OFFSET)
    return offset


# --- Single bits ------------------------------------------------------------------------------------------------------


def _getbit(view: SlotView, key: bytes, offset: int) -> object:
    return _read_bits(StringParts(view, view.look_up(key)), offset, 1)


def _setbit(view: SlotView, key: bytes, offset: int, bit: int) -> object:
    """Runs SETBIT, which sets or clears one bit and returns what it was. It pads the value with zeros if necessary."""
    return _run_fields(view, key, [_Field(b"SET", False, 1, offset, bit, b"WRAP")])[0]


# --- Ranges -----------------------------------------------------------------------------------------------------------


def _read_unit(options: ArgumentReader) -> int:
    """Reads the optional unit of the positions of BITCOUNT or BITPOS, and returns it in bits."""
    return parse_keyword(options.take(), _UNIT_BITS) if options.left() else 8


def _bit_range(string: StringParts, first: int, last: int, unit_bits: int) -> tuple[int, int]:
    """Converts an inclusive range in units of `unit_bits` to the bit offsets `[lo, hi)`, within `string`. Negative
    positions count from the end. An empty range has `lo == hi`.
    """
    size = 8 * string.length() // unit_bits
    first, last = (max(0, size + at) if at < 0 else at for at in (first, last))
    lo = min(first, size)
    return lo * unit_bits, max(lo, min(last + 1, size)) * unit_bits


def _bitcount(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs BITCOUNT, which returns the number of set bits in a value, or in a range of its bytes or bits."""
    if options.left() not in (0, 2, 3):
        raise CommandError(SYNTAX_ERROR)
    first, last = (options.integer(), options.integer()) if options.left() else (0, -1)
    unit_bits, string = _read_unit(options), StringParts(view, view.look_up(key))
    if last < first < 0:
        return 0
    lo, hi = _bit_range(string, first, last, unit_bits)
    return sum(bits.bit_count() for _, _, bits in _pieces(string, lo, hi))


def _pieces(string: StringParts, lo: int, hi: int) -> Iterator[tuple[int, int, int]]:
    """Reads the bits `[lo, hi)` in pieces of `PIECE_BYTES`, and yields the offset, the width and the bits of each. After
    a piece of zeros it skips the chunks that are not stored.
    """
    while lo < hi:
        width = min(8 * PIECE_BYTES, hi - lo)
        bits = _read_bits(string, lo, width)
        yield lo, width, bits
        lo += width
        if not bits and lo < hi:
            lo = max(lo, 8 * string.skip_gap(lo // 8))


def _bitpos(view: SlotView, key: bytes, bit: int, options: ArgumentReader) -> object:
    """Runs BITPOS. If no end of the range is given, the first bit after the value counts as clear."""
    if bit not in (0, 1):
        raise CommandError("ERR The bit argument must be 1 or 0.")
    if options.left() > 3:
        raise CommandError(SYNTAX_ERROR)
    first = options.integer() if options.left() else 0
    has_end = options.left() > 0
    last, unit_bits = options.take() if has_end else b"-1", _read_unit(options)
    end, string = parse_integer(last), StringParts(view, view.look_up(key))
    if not string.exists:
        return -bit
    lo, hi = _bit_range(string, first, end, unit_bits)
    for at, width, bits in _pieces(string, lo, hi):
        if found := bits ^ (0 if bit else (1 << width) - 1):
            return at + width - found.bit_length()
    return -1 if bit or has_end or lo == hi else hi


def _bitop(view: SlotView, operation: bytes, target: bytes, sources: list[bytes]) -> object:
    """Runs BITOP. Shorter values are padded with zeros, and an empty result deletes the key."""
    if operation not in (b"NOT", *_BINARY_OPERATORS, *_NEWER_OPERATIONS):
        raise CommandError(SYNTAX_ERROR)
    if operation == b"NOT" and len(sources) > 1:
        raise CommandError("ERR BITOP NOT must be called with a single source key.")
    if operation in _FIRST_AGAINST_REST and len(sources) < 2:
        raise CommandError(f"ERR BITOP {operation.decode()} must be called with at least two source keys.")
    strings = {key: StringParts(view, view.look_up(key)) for key in sources}
    lengths = {key: strings[key].length() for key in paced(sources)}
    size = max(lengths.values())
    if not size:
        view.delete(target)
        return 0
    # Each string is used only up to its end, and after the shorter ones, so that the time is linear in the bytes read.
    first = sources[:1] if operation in _FIRST_AGAINST_REST else []
    operands = sorted(_distinct_operands(operation, sources[len(first) :]), key=lengths.__getitem__)
    result = StringParts(view, None)
    result.write(size, b"")
    lo = 0
    while lo < size:
        operands = [key for key in operands if lengths[key] > lo]
        if operation == b"AND" and len(operands) < len(strings):
            break
        length = min(PIECE_BYTES, size - lo)
        number = _combine(operation, (strings[key].read(lo, lo + length) for key in paced(first + operands)), length)
        result.write(lo, number.to_bytes(length, "little"))
        lo += length
        if not number and operation != b"NOT":
            lo = min((strings[key].skip_gap(lo) for key in paced(first + operands) if lengths[key] > lo), default=size)
    result.save(target, b"set")
    return size


def _distinct_operands(operation: bytes, sources: list[bytes]) -> list[bytes]:
    """Returns `sources` without the repetitions that make no difference to a BITOP `operation`."""
    counts = Counter(sources)
    if operation == b"ONE":
        return [*counts, *(key for key, count in counts.items() if count > 1)]
    return [key for key, count in counts.items() if operation != b"XOR" or count % 2]


def _combine(operation: bytes, pieces: Iterator[bytes], length: int) -> int:
    """Applies a BITOP `operation` to `pieces` of up to `length` bytes, and returns the result as a little-endian number."""
    numbers = (int.from_bytes(piece, "little") for piece in pieces)
    if operation == b"NOT":
        return next(numbers) ^ ((1 << 8 * length) - 1)
    if operation in _FIRST_AGAINST_REST:
        return _FIRST_AGAINST_REST[operation](next(numbers), reduce(operator.or_, numbers, 0))
    if operation == b"ONE":
        anywhere = repeatedly = 0
        for number in numbers:
            anywhere, repeatedly = anywhere | number, repeatedly | anywhere & number
        return anywhere ^ repeatedly
    return reduce(_BINARY_OPERATORS[operation], numbers, next(numbers, 0))


def _newer_operation(operation: bytes, target: bytes, sources: list[bytes]) -> str:
    return f"BITOP {operation.decode()}" if operation in _NEWER_OPERATIONS else ""


# --- Fields -----------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Field:
    """One GET, SET or INCRBY of a BITFIELD command, on an integer of `width` bits at the bit `offset`."""

    action: bytes
    signed: bool
    width: int
    offset: int
    operand: int
    overflow: bytes
    """What happens to a result that does not fit: `WRAP`, `SAT` or `FAIL`."""

    def run(self, string: StringParts) -> tuple[int | None, int]:
        """Returns the reply, and a mask of the field's bits that must be inverted. The reply is the old integer for GET
        and SET, the new one for INCRBY, and None if an overflow prevents the change.
        """
        old = self._wrapped(_read_bits(string, self.offset, self.width))
        if self.action == b"GET":
            return old, 0
        # Redis reads the operand of an unsigned SET as 64 unsigned bits, so a negative one is too large.
        new = old + self.operand if self.action == b"INCRBY" else self.operand if self.signed else self.operand % 2**64
        wrapped = self._wrapped(new)
        if wrapped != new and self.overflow == b"FAIL":
            return None, 0
        lowest = self._lowest()
        new = min(max(new, lowest), lowest + (1 << self.width) - 1) if self.overflow == b"SAT" else wrapped
        return new if self.action == b"INCRBY" else old, (old ^ new) % (1 << self.width)

    def _lowest(self) -> int:
        """Returns the lowest integer that fits into this field."""
        return -(1 << self.width - 1) if self.signed else 0

    def _wrapped(self, number: int) -> int:
        """Returns the integer that fits into this field and has the same lowest bits as `number`."""
        lowest = self._lowest()
        return (number - lowest) % (1 << self.width) + lowest


def _read_fields(options: ArgumentReader) -> list[_Field]:
    """Parses the subcommands of a BITFIELD or BITFIELD_RO. Raises: `CommandError` for an invalid one."""
    fields, overflow = [], b"WRAP"
    while options.left():
        if options.accept(b"OVERFLOW", 1):
            if not (overflow := options.accept_any((b"WRAP", b"SAT", b"FAIL"))):
                raise CommandError("ERR Invalid OVERFLOW type specified")
        elif action := options.accept_any((b"GET",), 2) or options.accept_any((b"SET", b"INCRBY"), 3):
            field_type, offset_text = options.take_many(2)
            if field_type not in _FIELD_TYPES:
                raise CommandError(_BAD_TYPE)
            signed, width = _FIELD_TYPES[field_type]
            offset = (
                _parse_offset(offset_text[1:], width) if offset_text.startswith(b"#") else _parse_offset(offset_text)
            )
            fields.append(_Field(action, signed, width, offset, 0 if action == b"GET" else options.integer(), overflow))
        else:
            raise CommandError(SYNTAX_ERROR)
    return fields


def _written_bits(fields: list[_Field]) -> int:
    """Returns the number of bits that a value needs for the SETs and INCRBYs among `fields`, or 0 if there are none."""
    return max([each.offset + each.width for each in fields if each.action != b"GET"], default=0)


def _run_fields(view: SlotView, key: bytes, fields: list[_Field]) -> list[int | None]:
    """Runs `fields` in order on the value of `key`, and returns their results. As in Redis, the value grows to hold
    every field that is to be written, even if an overflow prevents the write.
    """
    size = (_written_bits(fields) + 7) // 8
    string = StringParts(view, view.get(key) if size else view.look_up(key))
    is_changed = size > string.length()
    if is_changed:
        string.write(size, b"")
    results = []
    for each in fields:
        view.meter.count_scan(FIELD_COST_BYTES)
        result, mask = each.run(string)
        results.append(result)
        if mask:
            _flip_bits(string, each.offset, each.width, mask)
            is_changed = True
    if is_changed:
        string.save(key, b"setbit")
    return results


def _bitfield_ro(view: SlotView, key: bytes, fields: list[_Field]) -> object:
    if _written_bits(fields):
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    return _run_fields(view, key, fields)


_OFFSET: Final = one(_parse_offset)
_BIT: Final = one(lambda argument: parse_keyword(argument, {b"0": 0, b"1": 1}, _BAD_BIT))
_FIELDS: Final = several(0, _read_fields, more=True)

COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("getbit", "readonly fast", KEY + _OFFSET, _getbit),
    RedisCommand("setbit", "write denyoom", KEY + _OFFSET + _BIT, _setbit),
    RedisCommand("bitcount", "readonly", KEY + OPTIONS, _bitcount),
    RedisCommand("bitpos", "readonly", KEY + INTEGER + OPTIONS, _bitpos),
    RedisCommand(
        "bitop",
        "write denyoom",
        one(keyword) + KEY + KEYS,
        _bitop,
        handler=needs_level(REDIS_8_WRITES, _newer_operation),
        access="w r",
    ),
    RedisCommand("bitfield", "write denyoom", KEY + _FIELDS, _run_fields),
    RedisCommand("bitfield_ro", "readonly fast", KEY + _FIELDS, _bitfield_ro),
]
