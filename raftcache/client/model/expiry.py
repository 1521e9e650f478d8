"""Checks the TTLs that callers pass, and writes them into requests."""

import math
from datetime import datetime, timedelta
from numbers import Real
from typing import Any, Final, TypeAlias

from raftcache.errors import InvalidRequest

Duration: TypeAlias = float | timedelta
"""A length of time: a number of seconds or a `timedelta`."""
Ttl: TypeAlias = float | timedelta | datetime
"""When a key expires: after a number of seconds or a `timedelta`, or at a `datetime`. `math.inf` means never."""

TTL_SECONDS_MAX: Final = 100 * 365 * 86_400
"""The longest TTL: 100 years, which is the server's limit, too."""


def to_milliseconds(name: str, duration: Duration) -> int:
    """Converts `duration` to whole milliseconds, rounded up. `name` is the argument's name in errors.

    Raises: `InvalidRequest` unless `duration` is above 0 and at most 100 years.
    """
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if isinstance(seconds, Real) and not isinstance(seconds, bool) and 0 < seconds <= TTL_SECONDS_MAX:
        return max(1, math.ceil(round(float(seconds) * 1000, 3)))
    raise InvalidRequest(
        f"{name} must be a timedelta or a number of seconds, above 0 and at most 100 years, not {duration!r}",
        metadata={"field": name},
    )


def fill_expiry(message: Any, ttl: Ttl | None, *, sliding: bool, keep_ttl: bool = False) -> None:
    """Sets the expiry fields of a request. Raises: `InvalidRequest` for invalid or contradictory arguments."""
    if keep_ttl and (sliding or ttl is not None):
        raise InvalidRequest("keep_ttl cannot be combined with ttl or sliding", metadata={"field": "keep_ttl"})
    if sliding:
        if ttl is None or isinstance(ttl, datetime):
            raise InvalidRequest("sliding requires ttl to be a duration", metadata={"field": "sliding"})
        message.sliding_ttl_ms = to_milliseconds("ttl", ttl)
    elif keep_ttl:
        message.keep_ttl = True
    elif isinstance(ttl, datetime):
        if ttl.utcoffset() is None:
            raise InvalidRequest(f"ttl {ttl} has no time zone: add one, as in tzinfo=UTC", metadata={"field": "ttl"})
        message.expire_at_ms = max(1, math.ceil(ttl.timestamp() * 1000))
    elif ttl == math.inf:
        message.no_ttl = True
    elif ttl is not None:
        message.ttl_ms = to_milliseconds("ttl", ttl)
