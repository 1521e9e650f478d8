"""The options that set the TTL of a key: `--ttl`, `--sliding` and `--keep-ttl`."""

import contextlib
import functools
import math
from collections.abc import Callable
from datetime import datetime
from typing import Any

import click

from raftcache.toolkit.options import Decorated, parse_seconds


def parse_ttl(text: str) -> float | datetime:
    """Parses a TTL: a duration such as `30s` (returned in seconds), `never` (infinity), or an ISO 8601 time, which is
    local unless it names a zone. Raises: `BadParameter`.
    """
    if seconds := math.inf if text.lower() == "never" else parse_seconds(text):
        return seconds
    if "-" in text:
        with contextlib.suppress(ValueError, OverflowError):
            return datetime.fromisoformat(text).astimezone()
    raise click.BadParameter(f"{text!r} is not a TTL; write 500ms, 30s, 10m, 2h, 7d, 2030-01-01T12:00Z or never")


sliding_option = click.option("--sliding", is_flag=True, help="Count the TTL from the last read.")


def ttl_options(*, replaces: bool) -> Callable[[Decorated], Decorated]:
    """Returns a decorator that adds `--ttl` and `--sliding` to a command, which gets them as the dict `expiry`.

    Set `replaces` if the command overwrites the TTL of an existing key; it then also gets `--keep-ttl`.
    """

    def decorate(function: Decorated) -> Decorated:
        @functools.wraps(function)
        def run(*args: Any, **options: Any) -> Any:
            expiry = {name: options.pop(name) for name in ("ttl", "sliding", "keep_ttl") if name in options}
            return function(*args, expiry=expiry, **options)

        decorated: Any = run
        if replaces:
            decorated = click.option("--keep-ttl", is_flag=True, help="Keep the key's current TTL.")(decorated)
        about = f"{'The' if replaces else 'A new'} key expires after this duration (30s, 7d) or at this time (2030-01-01T12:00Z)."
        result: Decorated = click.option("--ttl", type=parse_ttl, metavar="TTL", help=about)(sliding_option(decorated))
        return result

    return decorate
