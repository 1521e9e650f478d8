"""How long a key lives: what a write asks for (`TtlKind` and a number), and what its record says (`Lifetime`).

All times are milliseconds. A key is expired once an entry is applied whose shard time has reached its `expiry_ms`.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raftcache.errors import InvalidRequest
from raftcache.statemachine.model.results import KeyEntry

TTL_MS_MAX: Final = 100 * 365 * 86_400_000
"""A hundred years. More is a mistake, such as a negative number in an unsigned field."""
TIME_OF_DAY_MS_MIN: Final = 10**12
TIME_OF_DAY_MS_MAX: Final = 10**13
"""The years 2001 and 2286. Outside lie seconds or microseconds that were taken for milliseconds."""
RENEW_BELOW_PERCENT: Final = 90
"""A read renews a sliding TTL of which less is left. So a hot key costs ten log entries per TTL, not one per read."""


class TtlKind(IntEnum):
    """What the `ttl_ms` of a write means. Values are part of the command format."""

    FIXED = 0
    """A duration; 0: the write says nothing about it."""
    SLIDING = 1
    """A duration that reads begin anew."""
    UNTIL = 2
    """A time of day, since 1970."""
    KEEP = 3
    """No number: the key expires as it would have."""
    FOREVER = 4
    """No number: the key does not expire."""


@dataclass(slots=True)
class Lifetime:
    """What ends a key by itself; 0 = nothing. Nobody changes one."""

    expiry_ms: int = 0
    """In shard time."""
    sliding_ms: int = 0
    """The TTL that a read restores."""
    lease: int = 0


FOREVER: Final = Lifetime()


def lifetime_after_use(entry: KeyEntry, now_ms: int) -> Lifetime:
    """The lifetime of a key that is used now: a fixed TTL runs on, a sliding one begins anew."""
    return Lifetime(now_ms + entry.sliding_ms if entry.sliding_ms else entry.expiry_ms, entry.sliding_ms, entry.lease)


def needs_renewal(entry: KeyEntry) -> bool:
    """Whether the read that found this entry must restore its sliding TTL."""
    return entry.ttl_ms * 100 < entry.sliding_ms * RENEW_BELOW_PERCENT


def check_ttl(ttl_ms: int, kind: TtlKind) -> None:
    """Raises: `InvalidRequest`."""
    if kind is TtlKind.UNTIL:
        if not TIME_OF_DAY_MS_MIN <= ttl_ms <= TIME_OF_DAY_MS_MAX:
            raise InvalidRequest(
                f"the key is to expire at {ttl_ms}, which is not between the years 2001 and 2286: count milliseconds since 1970",
                metadata={"field": "expire_at_ms"},
            )
    elif kind is TtlKind.KEEP or kind is TtlKind.FOREVER:
        if ttl_ms:
            raise InvalidRequest(f"a TTL of the kind {kind.name} has no duration, and {ttl_ms} ms were given")
    elif not 0 <= ttl_ms <= TTL_MS_MAX or (kind is TtlKind.SLIDING and not ttl_ms):
        raise bad_ttl_error(ttl_ms)


def bad_ttl_error(ttl_ms: int) -> InvalidRequest:
    """The error for a duration that is out of range."""
    return InvalidRequest(
        f"the TTL is {ttl_ms} ms; it must lie between 1 ms and 100 years. Leave it out for a key that does not expire",
        metadata={"field": "ttl_ms"},
    )
