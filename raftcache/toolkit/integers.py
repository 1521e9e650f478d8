"""Parses the 64-bit integers that commands take, such as counters, versions and lease ids."""

import click

from raftcache.client.model.arguments import INT64_MAX, INT64_MIN, UINT64_MAX

DIGITS_MAX = 20
"""The number of digits of the largest 64-bit number, 18446744073709551615."""


def parse_int64(value: str | int) -> int:
    """Parses a signed 64-bit integer. Raises: `BadParameter`; `NoSuchOption` if the text looks like an option."""
    text = str(value)
    digits = text[1:] if text[:1] in ("-", "+") else text
    # Python refuses to read thousands of digits, which are out of range anyway.
    if digits.isascii() and digits.isdigit() and len(digits) < DIGITS_MAX and INT64_MIN <= int(text) <= INT64_MAX:
        return int(text)
    if text.startswith("-") and not digits.isdigit():
        raise click.NoSuchOption(text)
    raise click.BadParameter(f"{text!r} is not a 64-bit integer")


def parse_uint64(value: str | int) -> int:
    """Parses an unsigned 64-bit integer, such as a version or a revision. Raises: `BadParameter`."""
    text = str(value)
    if text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX and int(text) <= UINT64_MAX:
        return int(text)
    raise click.BadParameter(f"{text!r} is not a non-negative integer")
