"""The commands that treat a string as an array of bits: SETBIT, GETBIT, BITCOUNT, BITPOS, BITOP and BITFIELD.

Bit 0 is the highest bit of the first byte. Bits beyond the end of a value read as 0.

Caveat: a bitmap is an ordinary value. So `limits.value_bytes_max` bounds it, and a change of one bit writes all of it.
"""

import operator
from collections import Counter
from dataclasses import dataclass
from functools import reduce
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import RedisCommand
from raftcache.gateway.redis.execution.slot_view import DEFAULT_EXPIRY, SlotView
from raftcache.gateway.redis.execution.syntax import (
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
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword, refusal

OFFSET_MAX: Final = (1 << 32) - 1
"""The highest bit offset that Redis accepts, which is the last bit of 512 MiB."""
PIECE_BITS: Final = 8 << 16
"""The most bits that BITCOUNT and BITPOS convert to one integer."""
OPERAND_BYTES_MAX: Final = 16 << 20
"""The most bytes of operands that one BITOP combines, which takes about 50 ms. If twice `limits.value_bytes_max` is
more, that is the limit instead.
"""

_BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_BAD_BIT: Final = "ERR bit is not an integer or out of range"
_BAD_TYPE: Final = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
_FIELD_TYPES: Final = {b"i%d" % width: (True, width) for width in range(1, 65)} | {
    b"u%d" % width: (False, width) for width in range(1, 64)
}
"""For each type of BITFIELD, whether it is signed, and its number of bits."""
_UNIT_BITS: Final = {b"BIT": 1, b"BYTE": 8}
_BINARY_OPERATORS: Final = {b"AND": operator.and_, b"OR": operator.or_, b"XOR": operator.xor}


def _read_bits(value: bytes | bytearray, offset: int, width: int) -> int:
    """Returns the `width` bits of `value` from bit `offset` on, as an unsigned number."""
    lo, hi = offset // 8, (offset + width + 7) // 8
    return int.from_bytes(value[lo:hi].ljust(hi - lo, b"\0")) >> (8 * hi - offset - width) & ((1 << width) - 1)


def _write_bits(value: bytearray, offset: int, width: int, number: int) -> None:
    """Stores the lowest `width` bits of `number` in `value`, which must be long enough, from bit `offset` on."""
    lo, hi = offset // 8, (offset + width + 7) // 8
    shift, mask = 8 * hi - offset - width, (1 << width) - 1
    value[lo:hi] = (int.from_bytes(value[lo:hi]) & ~(mask << shift) | (number & mask) << shift).to_bytes(hi - lo)


def _parse_offset(argument: bytes, unit_bits: int = 1) -> int:
    """Parses an offset in units of `unit_bits`, and returns it in bits. Raises: `CommandError` unless that is an
    integer in `[0, OFFSET_MAX]`.
    """
    offset = parse_integer(argument, _BAD_OFFSET) * unit_bits
    if not 0 <= offset <= OFFSET_MAX:
        raise CommandError(_BAD_OFFSET)
    return offset


def _check_size(bits: int, limits: LimitsSection) -> None:
    """Raises `InvalidRequest` if a bitmap of `bits` bits exceeds `limits.value_bytes_max`."""
    if bits > 8 * limits.value_bytes_max:
        raise refusal(
            f"ERR bit offset is out of range: limits.value_bytes_max allows offsets below {8 * limits.value_bytes_max}"
        )


# --- Single bits ------------------------------------------------------------------------------------------------------


def _getbit(view: SlotView, key: bytes, offset: int) -> object:
    """Runs GETBIT, which returns the bit at an offset."""
    return _read_bits(view.value(key, counted=True) or b"", offset, 1)


def _check_setbit(limits: LimitsSection, key: bytes, offset: int, bit: int) -> None:
    """Raises `InvalidRequest` if SETBIT would make the value longer than the limit."""
    _check_size(offset + 1, limits)


def _setbit(view: SlotView, key: bytes, offset: int, bit: int) -> object:
    """Runs SETBIT, which sets or clears one bit and returns what it was. It pads the value with zeros if necessary."""
    return _run_fields(view, key, [_Field(b"SET", False, 1, offset, bit, b"WRAP")])[0]


# --- Ranges -----------------------------------------------------------------------------------------------------------


def _read_unit(options: ArgumentReader) -> int:
    """Reads the optional unit of the positions of BITCOUNT or BITPOS, and returns it in bits."""
    return parse_keyword(options.take(), _UNIT_BITS) if options.left() else 8


def _bit_range(value: bytes, first: int, last: int, unit_bits: int) -> tuple[int, int]:
    """Converts an inclusive range in units of `unit_bits` to the bit offsets `[lo, hi)`, clamped to `value`. Negative
    positions count from the end. An empty range has `lo == hi`.
    """
    size = 8 * len(value) // unit_bits
    first, last = (max(0, size + at) if at < 0 else at for at in (first, last))
    lo = min(first, size)
    return lo * unit_bits, max(lo, min(last + 1, size)) * unit_bits


def _bitcount(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs BITCOUNT, which returns the number of set bits in a value, or in a range of its bytes or bits."""
    value = view.value(key, counted=True)
    if value is None:
        return 0
    if options.left() not in (0, 2, 3):
        raise CommandError(SYNTAX_ERROR)
    first, last = (options.integer(), options.integer()) if options.left() else (0, -1)
    if last < first < 0:
        return 0
    lo, hi = _bit_range(value, first, last, _read_unit(options))
    view.meter.count_scan((hi - lo) // 8)
    return sum([_read_bits(value, at, width).bit_count() for at, width in _pieces(lo, hi)])


def _pieces(lo: int, hi: int) -> list[tuple[int, int]]:
    """Cuts the bits `[lo, hi)` into pieces that fit into the CPU's cache, and returns the offset and width of each."""
    return [(at, min(PIECE_BITS, hi - at)) for at in range(lo, hi, PIECE_BITS)]


def _bitpos(view: SlotView, key: bytes, bit: int, options: ArgumentReader) -> object:
    """Runs BITPOS, which returns the offset of the first set or clear bit in a range, or -1. If no end of the range is
    given, the first bit after the value counts as clear.
    """
    if bit not in (0, 1):
        raise CommandError("ERR The bit argument must be 1 or 0.")
    value = view.value(key, counted=True)
    if value is None:
        return -bit
    if options.left() > 3:
        raise CommandError(SYNTAX_ERROR)
    first = options.integer() if options.left() else 0
    has_end = options.left() > 0
    last, unit_bits = options.take() if has_end else b"-1", _read_unit(options)
    lo, hi = _bit_range(value, first, parse_integer(last), unit_bits)
    for at, width in _pieces(lo, hi):
        view.meter.count_scan(width // 8)
        if found := _read_bits(value, at, width) ^ (0 if bit else (1 << width) - 1):
            return at + width - found.bit_length()
    return -1 if bit or has_end or lo == hi else hi


def _bitop(view: SlotView, operation: bytes, target: bytes, sources: list[bytes]) -> object:
    """Runs BITOP, which stores the AND, OR, XOR or NOT of values in a key, and returns its length. Shorter values are
    padded with zeros. An empty result deletes the key.
    """
    if operation != b"NOT" and operation not in _BINARY_OPERATORS:
        raise CommandError(SYNTAX_ERROR)
    if operation == b"NOT" and len(sources) > 1:
        raise CommandError("ERR BITOP NOT must be called with a single source key.")
    values = {key: view.value(key, counted=True) or b"" for key in sources}
    size = max(map(len, values.values()))
    if not size:
        view.delete(target)
        return 0
    # Each value is used once, and the short ones first, so that the time is linear in the bytes that were read.
    operands = sorted(
        [values[key] for key, count in Counter(sources).items() if operation != b"XOR" or count % 2], key=len
    )
    total_bytes = sum(map(len, operands))
    if total_bytes > (bytes_max := max(OPERAND_BYTES_MAX, 2 * view.limits.value_bytes_max)):
        raise refusal(f"ERR BITOP may combine at most {bytes_max} bytes: use fewer keys at a time")
    view.meter.count_scan(total_bytes)
    numbers = (int.from_bytes(each, "little") for each in operands or [b""])
    result = (
        next(numbers) ^ ((1 << 8 * size) - 1) if operation == b"NOT" else reduce(_BINARY_OPERATORS[operation], numbers)
    )
    view.put(target, result.to_bytes(size, "little"), DEFAULT_EXPIRY)
    return size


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

    def read(self, value: bytes | bytearray) -> int:
        """Returns the integer that this field of `value` holds."""
        return self._wrapped(_read_bits(value, self.offset, self.width))

    def write(self, value: bytearray) -> int | None:
        """Runs this SET or INCRBY on `value`. Returns the old integer for SET and the new one for INCRBY, or None if
        an overflow has prevented the change.
        """
        old = self.read(value)
        # Redis reads the operand of an unsigned SET as 64 unsigned bits, so a negative one is too large.
        new = old + self.operand if self.action == b"INCRBY" else self.operand if self.signed else self.operand % 2**64
        wrapped = self._wrapped(new)
        if wrapped != new and self.overflow == b"FAIL":
            return None
        lowest = self._lowest()
        new = min(max(new, lowest), lowest + (1 << self.width) - 1) if self.overflow == b"SAT" else wrapped
        _write_bits(value, self.offset, self.width, new)
        return new if self.action == b"INCRBY" else old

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
    old = view.value(key, counted=not size) or b""
    if not size:
        return [each.read(old) for each in fields]
    view.meter.count_scan(len(old))
    value = bytearray(old.ljust(size, b"\0"))
    results = [each.read(value) if each.action == b"GET" else each.write(value) for each in fields]
    if value != old:
        view.put(key, bytes(value))
    return results


def _check_bitfield(limits: LimitsSection, key: bytes, fields: list[_Field]) -> None:
    """Raises `InvalidRequest` if BITFIELD would make the value longer than the limit."""
    _check_size(_written_bits(fields), limits)


def _bitfield_ro(view: SlotView, key: bytes, fields: list[_Field]) -> object:
    """Runs BITFIELD_RO, which is BITFIELD with only the subcommand GET."""
    if _written_bits(fields):
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    return _run_fields(view, key, fields)


_OFFSET: Final = one(_parse_offset)
_BIT: Final = one(lambda argument: parse_keyword(argument, {b"0": 0, b"1": 1}, _BAD_BIT))
_FIELDS: Final = several(0, _read_fields, more=True)

COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("getbit", "readonly fast", KEY + _OFFSET, _getbit),
    RedisCommand("setbit", "write denyoom", KEY + _OFFSET + _BIT, _setbit, check=_check_setbit),
    RedisCommand("bitcount", "readonly", KEY + OPTIONS, _bitcount),
    RedisCommand("bitpos", "readonly", KEY + INTEGER + OPTIONS, _bitpos),
    RedisCommand("bitop", "write denyoom", one(keyword) + KEY + KEYS, _bitop, access="w r"),
    RedisCommand("bitfield", "write denyoom", KEY + _FIELDS, _run_fields, check=_check_bitfield),
    RedisCommand("bitfield_ro", "readonly fast", KEY + _FIELDS, _bitfield_ro),
]
