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
from raftcache.gateway.redis.execution.command_table import ONE_KEY, RedisCommand, parse_integer
from raftcache.gateway.redis.execution.slot_view import DEFAULT_EXPIRY, SlotView
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword, refusal

OFFSET_MAX: Final = (1 << 32) - 1
"""The highest bit offset that Redis accepts, which is the last bit of 512 MiB."""
PIECE_BITS: Final = 8 << 16
"""The most bits that BITCOUNT and BITPOS convert to one integer."""
OPERAND_BYTES_MAX: Final = 16 << 20
"""The most bytes of operands that one BITOP combines, which takes about 50 ms. The limit is higher if two values of the
maximum size need more.
"""

_BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_BAD_BIT: Final = "ERR bit is not an integer or out of range"
_BAD_TYPE: Final = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
_FIELD_TYPES: Final = {b"i%d" % width: (True, width) for width in range(1, 65)} | {
    b"u%d" % width: (False, width) for width in range(1, 64)
}
"""For each type of BITFIELD, whether it is signed, and its number of bits."""
_OPERAND_COUNTS: Final = {b"GET": 2, b"SET": 3, b"INCRBY": 3, b"OVERFLOW": 1}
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
    """Parses an offset into a bitmap that counts units of `unit_bits` bits each, and returns it in bits.

    Raises: `CommandError` if it is no integer, or the result is outside `[0, OFFSET_MAX]`.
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


def _getbit(view: SlotView, arguments: list[bytes]) -> object:
    """Runs GETBIT, which returns the bit at an offset."""
    offset = _parse_offset(arguments[2])
    return _read_bits(view.value(arguments[1], counted=True) or b"", offset, 1)


def _parse_setbit(arguments: list[bytes]) -> tuple[int, int]:
    """Returns the offset and the bit of a SETBIT. Raises: `CommandError` if one is invalid."""
    offset = _parse_offset(arguments[2])
    if arguments[3] not in (b"0", b"1"):
        raise CommandError(_BAD_BIT)
    return offset, int(arguments[3])


def _check_setbit(arguments: list[bytes], limits: LimitsSection) -> None:
    """Raises `InvalidRequest` if SETBIT would make the value longer than the limit."""
    try:
        offset, _ = _parse_setbit(arguments)
    except CommandError:
        return  # Redis reports this when the command runs.
    _check_size(offset + 1, limits)


def _setbit(view: SlotView, arguments: list[bytes]) -> object:
    """Runs SETBIT, which sets or clears one bit and returns what it was. It pads the value with zeros if necessary."""
    offset, bit = _parse_setbit(arguments)
    return _run_fields(view, arguments[1], [_Field(b"SET", False, 1, offset, bit, b"WRAP")])[0]


# --- Ranges -----------------------------------------------------------------------------------------------------------


def _parse_unit(words: list[bytes]) -> int:
    """Returns the unit of the positions of BITCOUNT or BITPOS in bits: 1 for BIT, and 8 for BYTE or by default. `words`
    holds that optional last argument.
    """
    unit = keyword(words[0]) if words else b"BYTE"
    if unit not in (b"BIT", b"BYTE"):
        raise CommandError(SYNTAX_ERROR)
    return 1 if unit == b"BIT" else 8


def _bit_range(value: bytes, first: int, last: int, unit_bits: int) -> tuple[int, int]:
    """Converts the inclusive range from `first` to `last` of a BITCOUNT or BITPOS to the bit offsets `[lo, hi)` in
    `value`. The two positions count bytes if `unit_bits` is 8, and bits if it is 1; negative ones count from the end.

    A position before the start counts as 0, and the range is cut off at the end of `value`. An empty range has
    `lo == hi`.
    """
    size = 8 * len(value) // unit_bits
    first, last = (max(0, size + at) if at < 0 else at for at in (first, last))
    lo = min(first, size)
    return lo * unit_bits, max(lo, min(last + 1, size)) * unit_bits


def _bitcount(view: SlotView, arguments: list[bytes]) -> object:
    """Runs BITCOUNT, which returns the number of set bits in a value, or in a range of its bytes or bits."""
    value = view.value(arguments[1], counted=True)
    if value is None:
        return 0
    if len(arguments) not in (2, 4, 5):
        raise CommandError(SYNTAX_ERROR)
    first, last = [parse_integer(each) for each in arguments[2:4]] or (0, -1)
    if last < first < 0:
        return 0
    lo, hi = _bit_range(value, first, last, _parse_unit(arguments[4:]))
    view.meter.count_scan((hi - lo) // 8)
    return sum([_read_bits(value, at, width).bit_count() for at, width in _pieces(lo, hi)])


def _pieces(lo: int, hi: int) -> list[tuple[int, int]]:
    """Cuts the bits `[lo, hi)` into pieces that fit into the CPU's cache, and returns the offset and width of each."""
    return [(at, min(PIECE_BITS, hi - at)) for at in range(lo, hi, PIECE_BITS)]


def _bitpos(view: SlotView, arguments: list[bytes]) -> object:
    """Runs BITPOS, which returns the offset of the first set or clear bit in a range, or -1. Without the end of a
    range, the first bit behind the value counts as clear.
    """
    bit = parse_integer(arguments[2])
    if bit not in (0, 1):
        raise CommandError("ERR The bit argument must be 1 or 0.")
    value = view.value(arguments[1], counted=True)
    if value is None:
        return -bit
    if len(arguments) > 6:
        raise CommandError(SYNTAX_ERROR)
    first = parse_integer(arguments[3]) if len(arguments) > 3 else 0
    unit_bits, has_end = _parse_unit(arguments[5:]), len(arguments) > 4
    lo, hi = _bit_range(value, first, parse_integer(arguments[4]) if has_end else -1, unit_bits)
    for at, width in _pieces(lo, hi):
        view.meter.count_scan(width // 8)
        if found := _read_bits(value, at, width) ^ (0 if bit else (1 << width) - 1):
            return at + width - found.bit_length()
    return -1 if bit or has_end or lo == hi else hi


def _bitop(view: SlotView, arguments: list[bytes]) -> object:
    """Runs BITOP, which stores the AND, OR, XOR or NOT of values in a key, and returns its length. Shorter values are
    padded with zeros. An empty result deletes the key.
    """
    name, target, sources = keyword(arguments[1]), arguments[2], arguments[3:]
    if name != b"NOT" and name not in _BINARY_OPERATORS:
        raise CommandError(SYNTAX_ERROR)
    if name == b"NOT" and len(sources) > 1:
        raise CommandError("ERR BITOP NOT must be called with a single source key.")
    values = {key: view.value(key, counted=True) or b"" for key in sources}
    size = max(map(len, values.values()))
    if not size:
        view.delete(target)
        return 0
    # Each value is used once, and the short ones first, so that the time is linear in the bytes that were read.
    operands = sorted([values[key] for key, count in Counter(sources).items() if name != b"XOR" or count % 2], key=len)
    total_bytes = sum(map(len, operands))
    if total_bytes > (bytes_max := max(OPERAND_BYTES_MAX, 2 * view.limits.value_bytes_max)):
        raise refusal(f"ERR BITOP may combine at most {bytes_max} bytes: use fewer keys at a time")
    view.meter.count_scan(total_bytes)
    numbers = (int.from_bytes(each, "little") for each in operands or [b""])
    result = next(numbers) ^ ((1 << 8 * size) - 1) if name == b"NOT" else reduce(_BINARY_OPERATORS[name], numbers)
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


def _parse_fields(arguments: list[bytes]) -> list[_Field]:
    """Parses the subcommands of a BITFIELD or BITFIELD_RO. Raises: `CommandError` for an invalid one."""
    fields, overflow, at = [], b"WRAP", 2
    while at < len(arguments):
        action = keyword(arguments[at])
        operands = arguments[at + 1 : at + 1 + _OPERAND_COUNTS.get(action, 0)]
        if len(operands) != _OPERAND_COUNTS.get(action):
            raise CommandError(SYNTAX_ERROR)
        at += 1 + len(operands)
        if action == b"OVERFLOW":
            overflow = keyword(operands[0])
            if overflow not in (b"WRAP", b"SAT", b"FAIL"):
                raise CommandError("ERR Invalid OVERFLOW type specified")
            continue
        if operands[0] not in _FIELD_TYPES:
            raise CommandError(_BAD_TYPE)
        (signed, width), place = _FIELD_TYPES[operands[0]], operands[1]
        offset = _parse_offset(place[1:], width) if place.startswith(b"#") else _parse_offset(place)
        fields.append(
            _Field(action, signed, width, offset, parse_integer(operands[2]) if operands[2:] else 0, overflow)
        )
    return fields


def _written_bits(fields: list[_Field]) -> int:
    """Returns the number of bits that a value needs for the SETs and INCRBYs among `fields`, or 0 if there are none."""
    return max([each.offset + each.width for each in fields if each.action != b"GET"], default=0)


def _run_fields(view: SlotView, key: bytes, fields: list[_Field]) -> list[int | None]:
    """Runs `fields`, the GETs, SETs and INCRBYs of a BITFIELD, in order on the value of `key`. Returns the result of
    each, which is None if an overflow has prevented its change. As in Redis, the value grows to hold every field that
    is to be written, even then.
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


def _check_bitfield(arguments: list[bytes], limits: LimitsSection) -> None:
    """Raises `InvalidRequest` if BITFIELD would make the value longer than the limit."""
    try:
        fields = _parse_fields(arguments)
    except CommandError:
        return  # Redis reports this when the command runs.
    _check_size(_written_bits(fields), limits)


def _bitfield(view: SlotView, arguments: list[bytes]) -> object:
    """Runs BITFIELD, which reads, sets and increments integers of any width within a value, and returns
    their results.
    """
    return _run_fields(view, arguments[1], _parse_fields(arguments))


def _bitfield_ro(view: SlotView, arguments: list[bytes]) -> object:
    """Runs BITFIELD_RO, which is BITFIELD with only the subcommand GET."""
    fields = _parse_fields(arguments)
    if _written_bits(fields):
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    return _run_fields(view, arguments[1], fields)


COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("getbit", 3, "readonly fast", ONE_KEY, _getbit),
    RedisCommand("setbit", 4, "write denyoom", ONE_KEY, _setbit, check=_check_setbit),
    RedisCommand("bitcount", -2, "readonly", ONE_KEY, _bitcount),
    RedisCommand("bitpos", -3, "readonly", ONE_KEY, _bitpos),
    RedisCommand("bitop", -4, "write denyoom", (2, -1, 1), _bitop, access="w r"),
    RedisCommand("bitfield", -2, "write denyoom", ONE_KEY, _bitfield, check=_check_bitfield),
    RedisCommand("bitfield_ro", -2, "readonly fast", ONE_KEY, _bitfield_ro),
]
