"""TTLs: what a write asks for (a `TtlKind` and a number), and what the key's record stores (a `Lifetime`).

All times are milliseconds. A key is expired once an entry is applied whose shard time has reached its `expiry_ms`.
"""

from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import TYPE_CHECKING, Final

from raftcache.errors import InvalidRequest

if TYPE_CHECKING:
    # `raftcache import` checks TTLs, and must run without the server's packages.
    from raftcache.statemachine.model.results import KeyEntry

TTL_MS_MAX: Final = 100 * 365 * 86_400_000
"""The longest TTL that is given as a duration: 100 years. A longer one is a mistake, such as a negative number in an
unsigned field. Redis clients use longer ones for "never", which become `TtlKind.EXACT`.
"""
EXPIRY_MS_MAX: Final = (1 << 63) - 1
"""The latest expiry of a key, in Unix time as in Redis, and in shard time."""
TIME_OF_DAY_MS_MIN: Final = 10**12
TIME_OF_DAY_MS_MAX: Final = 10**13
"""The latest absolute expiry, in the year 2286; the earliest is in 2001.

A value outside this range was mistakenly given in seconds or microseconds.
"""
RENEW_BELOW_PERCENT: Final = 90
"""A read renews a sliding TTL only if less than this percentage of it is left. So even a hot key costs only ten log
entries in the span of one TTL.
"""


class TtlKind(IntEnum):
    """How the `ttl_ms` of a write is interpreted. The numeric values are part of the log format."""

    FIXED = 0
    """`ttl_ms` is a duration from now. With 0 the key gets its namespace's default TTL."""
    SLIDING = 1
    """`ttl_ms` is a duration that restarts when the key is read."""
    UNTIL = 2
    """`ttl_ms` is an absolute wall-clock time, in milliseconds since 1970."""
    KEEP = 3
    """The key keeps its current expiry, like Redis' KEEPTTL. `ttl_ms` must be 0."""
    FOREVER = 4
    """The key never expires, even if its namespace has a default TTL. `ttl_ms` must be 0."""
    EXACT = 5
    """Like `UNTIL`, for any time up to `EXPIRY_MS_MAX`, which the record keeps for Redis' EXPIRETIME. It needs feature
    level 3, and only the commits of Redis commands use it.
    """


@dataclass(slots=True)
class Lifetime:
    """When a key expires: at a time, with a lease, or both. A field of 0 does not apply. Treat it as immutable."""

    expiry_ms: int = 0
    """The shard time in milliseconds at which the key expires, or 0 if it has no TTL."""
    sliding_ms: int = 0
    """The duration to which a read resets a sliding TTL, or 0 if the TTL is fixed."""
    lease: int = 0
    unix_ms: int = 0
    """The Unix time that a write of the kind `TtlKind.EXACT` gave. Only `expiry_ms` decides when the key expires."""


FOREVER: Final = Lifetime()


@dataclass(slots=True)
class FieldTimes:
    """What the root of a hash says of the TTLs of its fields. Treat it as immutable.

    Its times and those of the fields are in *hash time*, which is the shard time minus `offset_ms`. So a restore moves
    the hash to another shard's clock without changing a page.
    """

    offset_ms: int
    horizon_ms: int
    """The fields that expire by this time have expired for good (see `collections/hash.py`)."""
    first_ms: int
    """The earliest expiry of a stored field."""
    last_ms: int
    """The latest expiry, with which the key expires too. It is 0 if some field has no TTL."""
    count: int
    """The number of stored fields with a TTL."""

    def encode(self) -> bytes:
        """Returns the `FIELD_TIMES_BYTES` that stand for these times in a root."""
        return _FIELD_TIMES.pack(
            _FIELD_TIMES_MARK, self.offset_ms, self.horizon_ms, self.first_ms, self.last_ms, self.count
        )

    def shard_time_of(self, time_ms: int) -> int:
        """Converts a hash time to shard time. In both, 0 means never."""
        return max(1, time_ms + self.offset_ms) if time_ms else 0


FIELD_EXPIRY_MS_MAX: Final = (1 << 46) - 1
"""The latest Unix time that Redis' HPEXPIREAT accepts, in the year 4199."""
_FIELD_TIMES: Final = Struct(">BqqqqQ")
FIELD_TIMES_BYTES: Final[int] = _FIELD_TIMES.size
_FIELD_TIMES_MARK: Final = 0xC1
"""The only byte with which no MessagePack value begins, as the rest of a root does."""


def field_times_at(data: bytes, at: int) -> FieldTimes | None:
    """Decodes the `FieldTimes` at offset `at` of `data`, or returns None if there are none."""
    if len(data) < at + FIELD_TIMES_BYTES or data[at] != _FIELD_TIMES_MARK:
        return None
    _, offset_ms, horizon_ms, first_ms, last_ms, count = _FIELD_TIMES.unpack_from(data, at)
    return FieldTimes(offset_ms, horizon_ms, first_ms, last_ms, count)


def lifetime_after_use(entry: "KeyEntry", now_ms: int) -> Lifetime:
    """Returns the lifetime of `entry` after a use at `now_ms`, which restarts a sliding TTL."""
    expiry_ms = now_ms + entry.sliding_ms if entry.sliding_ms else entry.expiry_ms
    return Lifetime(expiry_ms, entry.sliding_ms, entry.lease, entry.unix_ms)


def needs_renewal(entry: "KeyEntry") -> bool:
    """Returns whether so little of the entry's sliding TTL is left that the read which found it must renew it."""
    return entry.ttl_ms * 100 < entry.sliding_ms * RENEW_BELOW_PERCENT


def check_ttl(ttl_ms: int, kind: TtlKind) -> None:
    """Raises `InvalidRequest` if `ttl_ms` is out of range for this kind of TTL."""
    if kind is TtlKind.UNTIL:
        if not TIME_OF_DAY_MS_MIN <= ttl_ms <= TIME_OF_DAY_MS_MAX:
            raise InvalidRequest(
                f"the key is to expire at {ttl_ms}, which is not between the years 2001 and 2286: count milliseconds since 1970",
                metadata={"field": "expire_at_ms"},
            )
    elif kind is TtlKind.EXACT:
        if not 0 < ttl_ms <= EXPIRY_MS_MAX:
            raise InvalidRequest(f"the key is to expire at {ttl_ms}, which is not a time in milliseconds since 1970")
    elif kind is TtlKind.KEEP or kind is TtlKind.FOREVER:
        if ttl_ms:
            raise InvalidRequest(f"a TTL of the kind {kind.name} has no duration, and {ttl_ms} ms were given")
    elif not 0 <= ttl_ms <= TTL_MS_MAX or (kind is TtlKind.SLIDING and not ttl_ms):
        raise bad_ttl_error(ttl_ms)


def bad_ttl_error(ttl_ms: int) -> InvalidRequest:
    return InvalidRequest(
        f"the TTL is {ttl_ms} ms; it must lie between 1 ms and 100 years. Leave it out for a key that does not expire",
        metadata={"field": "ttl_ms"},
    )
