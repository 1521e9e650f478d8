"""The commands on HyperLogLogs, which estimate the number of distinct elements: PFADD, PFCOUNT and PFMERGE.

A HyperLogLog is a string in Redis' format, so it can be copied from and to Redis: a header of 16 bytes, and 16,384
registers. The dense encoding packs them in 6 bits each, lowest bits first. Here they are held as one integer of that
layout. The estimator is that of Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017).

Caveat: Redis' sparse encoding is read, but never written, so even a small HyperLogLog takes 12 KiB.
"""

import math
import struct
from typing import Final

from raftcache.rdb.hyperloglog import DENSE_BYTES, INDEX_BITS, REGISTERS, decode_sparse
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.limits import CostMeter
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, KEYS, STRINGS
from raftcache.statemachine.model.limits import INTEGER_MAX

_RANK_MAX: Final = 64 - INDEX_BITS + 1
"""The highest value of a register. It is the number of hash bits that remain after the register's index, plus one."""
_HEADER: Final = b"HYLL" + bytes(11) + b"\x80"
"""The header of the dense encoding. Its last bit marks the count that Redis caches there as out of date."""
_EVEN: Final = int.from_bytes(b"\x3f\xf0\x03" * (REGISTERS // 4), "little")
"""The bit mask that selects the even-numbered registers of a HyperLogLog that is packed into one integer."""
_GUARDS: Final = int.from_bytes(b"\x40\x00\x04" * (REGISTERS // 4), "little")
"""The bit just above each even-numbered register. With these bits set, one subtraction compares all those registers."""
_LOW_SIX_BITS: Final = bytes(range(64)) * 4
_WORD: Final = (1 << 64) - 1
_MULTIPLIER: Final = 0xC6A4A7935BD1E995
_SEED: Final = 0xADC83B19
_SLOWDOWN: Final = 64
"""Hashing or decoding a byte in Python takes about this many times as long as scanning it in C."""
_HASHED_WORDS: Final = 512
"""How many words of an element are hashed without a pause."""


def _hash(element: bytes, meter: CostMeter) -> int:
    """Returns the MurmurHash64A of `element`, with the seed that Redis uses."""
    words = len(element) // 8
    state = _SEED ^ (len(element) * _MULTIPLIER & _WORD)
    for at in range(0, words + 1, _HASHED_WORDS):
        count = min(_HASHED_WORDS, words - at)
        meter.count_scan(_SLOWDOWN * (32 + 8 * count))
        for word in struct.unpack_from(f"<{count}Q", element, 8 * at):
            mixed = word * _MULTIPLIER & _WORD
            state = (state ^ (mixed ^ mixed >> 47) * _MULTIPLIER) * _MULTIPLIER & _WORD
    if tail := element[8 * words :]:
        state = (state ^ int.from_bytes(tail, "little")) * _MULTIPLIER & _WORD
    state = (state ^ state >> 47) * _MULTIPLIER & _WORD
    return state ^ state >> 47


def _is_sparse(value: bytes) -> bool:
    """Returns whether a HyperLogLog has the sparse encoding. Raises: `CommandError` if `value` is no HyperLogLog."""
    is_dense = value.startswith(b"HYLL\0") and len(value) == len(_HEADER) + DENSE_BYTES
    if not is_dense and not (value.startswith(b"HYLL\1") and len(value) >= len(_HEADER)):
        raise CommandError("WRONGTYPE Key is not a valid HyperLogLog string value.")
    return not is_dense


def _raise_register(dense: bytearray, index: int, rank: int) -> None:
    """Sets register `index` of `dense` to `rank`, unless it is already higher."""
    at, shift = divmod(6 * index, 8)
    pair = dense[at] | (dense[at + 1] << 8 if shift > 2 else 0)
    if (rise := rank - (pair >> shift & 63)) > 0:
        pair += rise << shift
        dense[at] = pair & 255
        if shift > 2:
            dense[at + 1] = pair >> 8


def _union(view: SlotView, keys: list[bytes], *, counted: bool) -> bytes:
    """Returns the packed registers of the union of the HyperLogLogs under `keys`. With `counted`, the lookups count as
    keyspace hits or misses.

    Raises: `CommandError` if a value is no HyperLogLog.
    """
    even = odd = 0
    for key in paced(keys):
        value = view.value(key, counted=counted)
        if value is None:
            continue
        # A valid sparse encoding has at most two bytes for each register, so a longer one fails on this part of it.
        body, is_sparse = value[len(_HEADER) : len(_HEADER) + 2 * REGISTERS + 2], _is_sparse(value)
        view.meter.count_scan(4 * DENSE_BYTES + (_SLOWDOWN * len(body) if is_sparse else 0))
        registers = decode_sparse(body) if is_sparse else int.from_bytes(body, "little")
        if registers is None:
            raise CommandError("INVALIDOBJ Corrupted HLL object detected")
        even, odd = _maxima(even, registers & _EVEN), _maxima(odd, registers >> 6 & _EVEN)
    return (even | odd << 6).to_bytes(DENSE_BYTES, "little")


def _maxima(first: int, second: int) -> int:
    """Returns the register-by-register maximum of two packed HyperLogLogs. In both, every second register must be
    zeroed with the mask `_EVEN`, which leaves room for guard bits.
    """
    # A guard bit survives the subtraction exactly where the register of `first` is not lower.
    guards = ((first | _GUARDS) - second) & _GUARDS
    return second ^ (first ^ second) & (guards - (guards >> 6))


def _estimate(dense: bytes) -> int:
    """Returns the estimated number of distinct elements for the packed registers `dense`."""
    registers = int.from_bytes(dense, "little")
    # Every three bytes hold four registers. Each shift moves one of the four to the start of those bytes.
    groups = [(registers >> shift).to_bytes(DENSE_BYTES, "little")[::3] for shift in (0, 6, 12, 18)]
    ranks = b"".join(groups).translate(_LOW_SIX_BITS)
    total = REGISTERS * _tau(1 - ranks.count(_RANK_MAX) / REGISTERS)
    for rank in range(_RANK_MAX - 1, 0, -1):
        total = (total + ranks.count(rank)) / 2
    total += REGISTERS * _sigma(ranks.count(0) / REGISTERS)
    # Only a forged value has all registers at their maximum.
    return min(int(0.5 / math.log(2) * REGISTERS * REGISTERS / total + 0.5), INTEGER_MAX) if total else INTEGER_MAX


def _sigma(share: float) -> float:
    """Returns Ertl's sigma, the correction for the fraction `share` of registers that are still 0."""
    if share == 1:
        return math.inf
    total, before, weight = share, -1.0, 1.0
    while total != before:
        share *= share
        before, total, weight = total, total + share * weight, 2 * weight
    return total


def _tau(share: float) -> float:
    """Returns tau of Ertl's estimator, the correction for registers at their maximum. `share` is the fraction of
    registers below the maximum.
    """
    if share in (0, 1):
        return 0.0
    total, before, weight = 1 - share, -1.0, 1.0
    while total != before:
        share, weight = math.sqrt(share), weight / 2
        before, total = total, total - (1 - share) ** 2 * weight
    return total / 3


def _pfadd(view: SlotView, key: bytes, elements: list[bytes]) -> object:
    """Runs PFADD. Returns 1 if it has created or changed the HyperLogLog, and otherwise 0."""
    old = _union(view, [key], counted=False)
    dense = bytearray(old)
    for element in elements:
        rest, index = divmod(_hash(element, view.meter), REGISTERS)
        # The rank is the position of the lowest set bit, counted from 1.
        _raise_register(dense, index, (rest & -rest).bit_length() or _RANK_MAX)
    if dense == old and view.find(key) is not None:
        return 0
    view.put(key, _HEADER + dense, event=b"pfadd")
    return 1


def _pfcount(view: SlotView, keys: list[bytes]) -> object:
    """Runs PFCOUNT, which returns the estimated number of distinct elements in the union of HyperLogLogs."""
    dense = _union(view, keys, counted=True)
    view.meter.count_scan(32 * DENSE_BYTES)
    return _estimate(dense)


def _pfmerge(view: SlotView, keys: list[bytes]) -> object:
    """Runs PFMERGE, which stores the union of all its HyperLogLogs in the first."""
    view.put(keys[0], _HEADER + _union(view, keys, counted=True), event=b"pfadd")
    return "OK"


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("pfadd", "write denyoom fast", KEY + STRINGS.at_least(0), _pfadd),
    RedisCommand("pfcount", "readonly", KEYS, _pfcount),
    RedisCommand("pfmerge", "write denyoom", KEYS, _pfmerge, access="rw r"),
]
