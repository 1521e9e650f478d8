"""Parses sizes, durations and switches as people write them, such as `1GiB`, `1h30m` and `on`, and formats the first two.

Settings, options and the client all use these parsers. Only CONFIG SET has its own, because Redis' units differ.

Rules of this file:
- `KiB MiB GiB TiB` are powers of 1024, and `kB MB GB TB` are powers of 1000, as in IEC 80000-13. Case does not matter,
  so `b` means bytes, too;
- `Gi` as in Kubernetes, and `G` as in Docker and systemd, mean `GiB`, and likewise for the other prefixes;
- a size other than 0 needs its unit, because a limit of `4` bytes that was meant as `4GiB` evicts every key;
- a fraction of a size, such as `0.3GiB`, is rounded to whole bytes;
- a duration may have several parts, largest unit first. Case does not matter, but a lone `6M` could mean months;
- a duration other than 0 needs its unit, unless the caller names one, as a setting whose name ends in `_ms` does;
- `parse_*` reads the output of `format_*` back as the same number.
"""

import re
from collections.abc import Mapping
from fractions import Fraction

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB
TIB = 1024 * GIB

_SIZES: Mapping[str, int] = {"b": 1, "byte": 1, "bytes": 1} | {
    prefix + ending: base**power
    for power, prefix in enumerate("kmgt", 1)
    for ending, base in (("ib", 1024), ("i", 1024), ("", 1024), ("b", 1000))
}
_DURATIONS_US: Mapping[str, int] = {
    name: scale_us
    for names, scale_us in (
        ("us µs μs usec", 1),
        ("ms msec millisecond milliseconds", 1000),
        ("s sec secs second seconds", 1_000_000),
        ("m min mins minute minutes", 60_000_000),
        ("h hr hrs hour hours", 3_600_000_000),
        ("d day days", 86_400_000_000),
        ("w week weeks", 7 * 86_400_000_000),
    )
    for name in names.split()
}
DURATION_US_MAX = 10**9 * _DURATIONS_US["d"]
"""The longest duration. In milliseconds, it can be added to the current time without exceeding 64 bits."""
_SWITCHES = dict.fromkeys(("true", "1", "yes", "on"), True) | dict.fromkeys(("false", "0", "no", "off"), False)
# ASCII digits only: `\d` would also take digits of other scripts.
_NUMBER = r"[0-9]{1,18}(?:\.[0-9]{1,18})?|\.[0-9]{1,18}"
_QUANTITY = re.compile(rf"({_NUMBER})\s*([A-Za-zµμ]*)")
_PARTS = re.compile(rf"(?:(?:{_NUMBER})\s*[A-Za-zµμ]+\s*)+")

SIZE_EXAMPLES = '"512KiB", "64MiB", "1GiB"'
DURATION_EXAMPLES = '"150ms", "2s", "300us"'


class UnclearUnit(ValueError):
    """A quantity is well-formed, but its unit is missing or ambiguous. The message says what to write instead."""


def parse_size(text: str) -> int:
    """Parses a size into bytes. Raises: `ValueError` if it is malformed, lacks a unit, or has a fraction of a byte."""
    match = _QUANTITY.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"is not a number with a unit; write {SIZE_EXAMPLES}")
    number, suffix = match.groups()
    if not suffix and float(number):
        raise UnclearUnit(f"needs a unit: write {number}B for bytes, or use KiB, MiB, GiB or TiB")
    scale = _scale(suffix or "b", _SIZES, SIZE_EXAMPLES)
    size = Fraction(number) * scale
    # A size must not be rounded to 0, which often means no limit.
    if size.denominator != 1 and (scale == 1 or size < 1):
        raise ValueError("is not a whole number of bytes")
    return round(size)


def parse_duration(text: str, *, unit: str, needs_unit: bool = False) -> int:
    """Parses a duration into `unit` (`ms` or `us`), in which a bare number counts too, unless `needs_unit` is set.

    Raises: `ValueError` if it is malformed, or no whole number of that unit.
    """
    duration = _parse_microseconds(text, bare="" if needs_unit else unit) / _DURATIONS_US[unit]
    if duration.denominator != 1:
        raise ValueError(f"is not a whole number of {unit}")
    return int(duration)


def parse_seconds(text: str, *, needs_unit: bool) -> float:
    """Parses a duration into seconds, in which a bare number counts too, unless `needs_unit` is set.

    Raises: `ValueError`.
    """
    return float(_parse_microseconds(text, bare="" if needs_unit else "s") / _DURATIONS_US["s"])


def _parse_microseconds(text: str, *, bare: str) -> Fraction:
    """Parses a duration exactly, so that 0.1s is 100 ms and not 99. `bare` is the unit of a bare number, if it has one."""
    text = text.strip()
    if re.fullmatch(_NUMBER, text):
        if not bare and float(text):
            raise UnclearUnit(f"needs a unit: write {text}s for seconds, or use ms, m, h or d")
        text += bare or "s"
    if not _PARTS.fullmatch(text):
        raise ValueError(f"is not a number with a unit; write {DURATION_EXAMPLES}")
    numbers, suffixes = zip(*_QUANTITY.findall(text), strict=True)
    if suffixes == ("M",):
        raise UnclearUnit(f"could mean minutes or months: write {numbers[0]}m for minutes, or use d for days")
    scales = [_scale(suffix, _DURATIONS_US, DURATION_EXAMPLES) for suffix in suffixes]
    if scales != sorted(set(scales), reverse=True):
        raise ValueError('must have each unit once, the largest first, as in "1h30m"')
    total_us = sum((Fraction(number) * scale for number, scale in zip(numbers, scales, strict=True)), Fraction())
    if total_us > DURATION_US_MAX:
        raise ValueError("is out of range")
    return total_us


def _scale(suffix: str, units: Mapping[str, int], examples: str) -> int:
    """Returns the factor of the unit `suffix`. Raises: `ValueError` if it is not in `units`."""
    if suffix.lower() not in units:
        raise ValueError(f"has the unknown unit {suffix!r}; write {examples}")
    return units[suffix.lower()]


def parse_switch(text: str) -> bool:
    """Parses a word such as `true`, `ON` or `0`. Raises: `ValueError`."""
    if (value := _SWITCHES.get(text.strip().lower())) is None:
        raise ValueError("is not true or false")
    return value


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
