"""Parses and formats sizes and durations as people write them: `1GiB`, `150ms`.

Rules of this file:
- `KiB MiB GiB TiB` are powers of 1024, and `kB MB GB TB` are powers of 1000, as in IEC 80000-13. Case does not matter,
  so `b` means bytes, too;
- `Gi` as in Kubernetes, and `G` as in Docker and systemd, mean `GiB`, and likewise for the other prefixes;
- a size other than 0 needs its unit, because a limit of `4` bytes that was meant as `4GiB` evicts every key;
- a duration without a unit counts in the unit of the setting's name (`_ms`, `_us`);
- `parse_*` reads the output of `format_*` back as the same number.
"""

import re
from collections.abc import Mapping
from fractions import Fraction

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB
TIB = 1024 * GIB

_SIZES: Mapping[str, int] = {"b": 1} | {
    prefix + ending: base**power
    for power, prefix in enumerate("kmgt", 1)
    for ending, base in (("ib", 1024), ("i", 1024), ("", 1024), ("b", 1000))
}
_DURATIONS_US: Mapping[str, int] = {
    "us": 1,
    "ms": 1000,
    "s": 1_000_000,
    "m": 60_000_000,
    "h": 3_600_000_000,
    "d": 86_400_000_000,
}
# ASCII digits only: `\d` would also take digits of other scripts.
_QUANTITY = re.compile(r"([0-9]{1,18}(?:\.[0-9]{1,6})?)\s*([A-Za-z]*)")

SIZE_EXAMPLES = '"512KiB", "64MiB", "1GiB"'
DURATION_EXAMPLES = '"150ms", "2s", "300us"'


def parse_size(text: str) -> int:
    """Parses a size into bytes. Raises: `ValueError` if it lacks a unit, or is no whole number of bytes."""
    if (match := _QUANTITY.fullmatch(text.strip())) and not match[2] and float(match[1]):
        raise ValueError(f"needs a unit: write {match[1]}B for bytes, or use KiB, MiB, GiB or TiB")
    return _parse(text, _SIZES, bare="b", unit="bytes", examples=SIZE_EXAMPLES)


def parse_duration(text: str, *, unit: str) -> int:
    """Parses a duration into `unit` (`ms` or `us`). Raises: `ValueError` if it is no whole number of that unit."""
    scale_us = _DURATIONS_US[unit]
    units = {name: Fraction(us, scale_us) for name, us in _DURATIONS_US.items()}
    return _parse(text, units, bare=unit, unit=unit, examples=DURATION_EXAMPLES)


def _parse(text: str, units: Mapping[str, int | Fraction], *, bare: str, unit: str, examples: str) -> int:
    """Parses a number with a suffix from `units`, by default `bare`. Raises: `ValueError`."""
    match = _QUANTITY.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"is not a number with a unit; write {examples}")
    number, suffix = match.groups()
    scale = units.get(suffix.lower() or bare)
    if scale is None:
        raise ValueError(f"has the unknown unit {suffix!r}; write {examples}")
    # Exact arithmetic: 0.1 of a second is 100 ms, and not 99.
    value = Fraction(number) * scale
    if value.denominator != 1:
        raise ValueError(f"is not a whole number of {unit}")
    return int(value)


def format_size(size: int) -> str:
    """Formats a number of bytes in the largest binary unit that divides it, such as `64MiB`."""
    for name, scale in (("TiB", TIB), ("GiB", GIB), ("MiB", MIB), ("KiB", KIB)):
        if size >= scale and size % scale == 0:
            return f"{size // scale}{name}"
    return f"{size}B"


def format_duration(duration: int, *, unit: str) -> str:
    """Formats a duration that is counted in `unit` (`ms` or `us`) in the largest unit that divides it, such as `2s`."""
    duration_us = duration * _DURATIONS_US[unit]
    for name in ("h", "m", "s", "ms"):
        scale = _DURATIONS_US[name]
        if duration_us >= scale and duration_us % scale == 0:
            return f"{duration_us // scale}{name}"
    return f"{duration_us}us"
