"""LCS, which finds a longest common subsequence of two strings.

It computes the usual table of the lengths for all pairs of prefixes, but a whole row at a time, as the bits of one
integer (Crochemore, Iliopoulos, Pinzon and Reid, 2001).
"""

from collections.abc import Iterator
from typing import Final

from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.limits import WORK_UNIT_BYTES, CostMeter
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, OPTIONS, ArgumentReader

CELLS_MAX: Final = 1 << 27
"""The largest table, as in Redis with its default settings. So the shorter string has at most 11,584 bytes."""


class _PrefixLengths:
    """The length of the longest common subsequence for each pair of prefixes of two strings.

    There is a row for each prefix of the longer string. Its bit n is 0 if byte n of the shorter one adds to the length.
    """

    def __init__(self, meter: CostMeter, first: bytes, second: bytes) -> None:
        self._is_first_longer = len(first) > len(second)
        longer, shorter = (first, second) if self._is_first_longer else (second, first)
        self._row_bytes = (len(shorter) + 7) // 8
        self.row_work_bytes = WORK_UNIT_BYTES // 4 + 2 * self._row_bytes
        self.held_bytes = self._row_bytes * (len(longer) + 256)
        meter.count_read(self.held_bytes)
        occurrences = [0] * 256
        for at, byte in enumerate(shorter):
            meter.count_scan(self.row_work_bytes)
            occurrences[byte] |= 1 << at
        row = all_ones = (1 << len(shorter)) - 1
        self._rows = bytearray(row.to_bytes(self._row_bytes))
        for byte in longer if shorter else b"":
            meter.count_scan(self.row_work_bytes)
            matches = row & occurrences[byte]
            row = ((row + matches) | (row - matches)) & all_ones
            self._rows += row.to_bytes(self._row_bytes)

    def of(self, first_end: int, second_end: int) -> int:
        """Returns the length for the prefixes that end before these offsets."""
        number, end = (first_end, second_end) if self._is_first_longer else (second_end, first_end)
        row = int.from_bytes(self._rows[number * self._row_bytes : (number + 1) * self._row_bytes])
        return end - (row & ((1 << end) - 1)).bit_count()


def _runs(meter: CostMeter, lengths: _PrefixLengths, first: bytes, second: bytes) -> Iterator[tuple[int, int, int]]:
    """Yields `(offset in first, offset in second, length)` of each unbroken part of the subsequence, from the last."""
    first_end, second_end = len(first), len(second)
    while first_end and second_end:
        meter.count_scan(3 * lengths.row_work_bytes)
        count = 0
        while count < min(first_end, second_end) and first[first_end - count - 1] == second[second_end - count - 1]:
            meter.count_scan(lengths.row_work_bytes)
            count += 1
        if count:
            first_end, second_end = first_end - count, second_end - count
            yield first_end, second_end, count
        elif lengths.of(first_end - 1, second_end) > lengths.of(first_end, second_end - 1):
            first_end -= 1
        else:
            second_end -= 1


def _string_at(view: SlotView, key: bytes) -> bytes:
    item = view.look_up(key)
    value = b"" if item is None else view.string_of(item)
    if value is None:
        raise CommandError("ERR The specified keys must contain string values")
    return value


def _lcs(view: SlotView, first_key: bytes, second_key: bytes, options: ArgumentReader) -> object:
    """Runs LCS. Returns the subsequence, its length with LEN, or the offsets of its parts with IDX."""
    first, second = _string_at(view, first_key), _string_at(view, second_key)
    flags, run_min = set[bytes](), 0
    while options.left():
        if options.accept(b"MINMATCHLEN", 1):
            run_min = options.integer()
        elif flag := options.accept_any((b"LEN", b"IDX", b"WITHMATCHLEN")):
            flags.add(flag)
        else:
            raise CommandError(SYNTAX_ERROR)
    if {b"LEN", b"IDX"} <= flags:
        raise CommandError("ERR If you want both the length and indexes, please just use IDX.")
    if (len(first) + 1) * (len(second) + 1) > CELLS_MAX:
        raise CommandError("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len")
    lengths = _PrefixLengths(view.meter, first, second)
    runs = [] if b"LEN" in flags else list(_runs(view.meter, lengths, first, second))
    view.meter.release_read(lengths.held_bytes)
    length = lengths.of(len(first), len(second))
    if b"IDX" not in flags:
        return length if b"LEN" in flags else b"".join([first[at : at + count] for at, _, count in reversed(runs)])
    matches = ReplyBuilder(view)
    for at, other, count in runs:
        if count >= run_min:
            view.meter.pace(WORK_UNIT_BYTES)
            matches.add([[[at, at + count - 1], [other, other + count - 1], *[count] * (b"WITHMATCHLEN" in flags)]])
    return {b"matches": matches.finish(), b"len": length}


COMMANDS: Final[list[RedisCommand]] = [RedisCommand("lcs", "readonly", KEY + KEY + OPTIONS, _lcs)]
