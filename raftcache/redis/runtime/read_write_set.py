"""The state of keys as Redis commands see it, and `ReadWriteSet`, which records what they have read and changed."""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raftcache.formats.feature_level import EXACT_EXPIRIES
from raftcache.redis.protocol.replies import refusal
from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.ttl import (
    EXPIRY_MS_MAX,
    TIME_OF_DAY_MS_MAX,
    TIME_OF_DAY_MS_MIN,
    TtlKind,
    needs_renewal,
)
from raftcache.statemachine.operations import KeyEntry


@dataclass(slots=True)
class KeyExpiry:
    """When a key expires. `kind` and `ttl_ms` have the form that the state machine's writes take."""

    kind: TtlKind
    ttl_ms: int = 0
    left_ms: int = 0
    """The time until the key expires. It is 0 if the key never expires, and negative if it has expired."""
    unix_ms: int = 0
    """The Unix time that was given as the expiry, or 0 if it is not kept."""


DEFAULT_EXPIRY: Final = KeyExpiry(TtlKind.FIXED)
"""The expiry of a write that states none: the namespace's default TTL if it has one, and otherwise no TTL."""
NO_EXPIRY: Final = KeyExpiry(TtlKind.FOREVER)


def expiry_in(left_ms: int) -> KeyExpiry:
    """Returns the expiry `left_ms` from now. 0 or less means already expired."""
    return KeyExpiry(TtlKind.FIXED, left_ms, left_ms or -1)


def expiry_at(time_ms: int, *, now_ms: int) -> KeyExpiry:
    """Returns the expiry at a Unix time, which may have passed."""
    left_ms = time_ms - now_ms
    return KeyExpiry(TtlKind.EXACT, time_ms, left_ms, time_ms) if left_ms > 0 else expiry_in(left_ms)


def expiry_around(time_ms: int, *, now_ms: int) -> KeyExpiry:
    """Like `expiry_at`, but the key's record does not keep `time_ms`."""
    if time_ms > now_ms and TIME_OF_DAY_MS_MIN <= time_ms <= TIME_OF_DAY_MS_MAX:
        return KeyExpiry(TtlKind.UNTIL, time_ms, time_ms - now_ms)
    return expiry_in(time_ms - now_ms)


def loggable(expiry: KeyExpiry, *, now_ms: int, feature_level: int) -> KeyExpiry:
    """Returns `expiry`, which is in the future, in a form that the log can hold at `feature_level`.

    Raises: `InvalidRequest` if the time is too far away for that level.
    """
    time_ms = expiry.unix_ms or now_ms + expiry.left_ms
    if time_ms > EXPIRY_MS_MAX:
        raise refusal("ERR invalid expire time")
    if feature_level >= EXACT_EXPIRIES:
        return KeyExpiry(TtlKind.EXACT, time_ms, expiry.left_ms, time_ms)
    if time_ms > TIME_OF_DAY_MS_MAX:
        raise refusal(
            f"ERR an expire time after the year 2286 needs feature level {EXACT_EXPIRIES}: run `raftcache cluster upgrade`"
        )
    return expiry_around(time_ms, now_ms=now_ms)


@dataclass(slots=True)
class ViewEntry:
    """The value and expiry of an existing key, as Redis commands see it. Its fields are never assigned again."""

    value: bytes
    """The key's plain value (a string, in Redis' words). It is empty if the key holds a collection."""
    expiry: KeyExpiry
    value_type: ValueType = ValueType.STRING
    collection: Collection | None = None
    """The hash, list or other collection that the key holds. `SlotView.peek` may leave it out."""
    lacks_content: bool = False
    """Whether the value and the collection are left out, because only `SlotView.find` has looked at the key."""


class QuotaRule(IntEnum):
    """How a command may exceed the quota of its database. It may do so wherever a full Redis would accept it."""

    DRAINS = 0
    """The command lacks the flag `denyoom`, as SMOVE does. It may use the whole overdraft."""
    CONTINUES = 1
    """The command adds data for a script that has `allow-oom`, or that has no flags and has written already. It may use
    half of the overdraft, so that such scripts cannot keep a database from being drained.
    """
    ADDS = 2
    """The command must fit into the quota."""


class ReadWriteSet:
    """What one call, or a whole batch, has read and changed. The reads become the conditions of the commit, and the
    changes its writes.
    """

    def __init__(self) -> None:
        self.stored: dict[bytes, KeyEntry | None] = {}
        """The keys whose stored state a command has looked at; None stands for an absent key. An entry whose content
        was left out has an empty `key`.
        """
        self.ttl_ms = 0
        """The shortest TTL of the keys and fields that the commands have looked at, or 0 if none has one."""
        self.changed: dict[bytes, ViewEntry | None] = {}
        """The new state of each key that a command has changed; None stands for a deleted key."""
        self.written: dict[bytes, int] = {}
        """The changed keys that got a new value, and not just a new TTL, each with the bytes counted for it."""
        self.events: dict[bytes, bytearray] = {}
        """The encoded keyspace events of the changed keys."""
        self.event_count = 0
        self.grows = False
        """Whether the changes may add data, even if only by overwriting an element. Otherwise they can be committed on
        a full disk. `CommitBuilder` may still set it.
        """
        self.quota_rule = QuotaRule.DRAINS
        """The strictest rule of the commands that have stored something."""

    def note_ttl(self, ttl_ms: int) -> None:
        """Records that a command has seen something that expires in `ttl_ms`. 0 or less stands for no TTL."""
        if ttl_ms > 0:
            self.ttl_ms = min(self.ttl_ms or ttl_ms, ttl_ms)

    def add(self, later: "ReadWriteSet") -> None:
        """Adds the reads and changes of a call that has run on top of this set. `later` must not be changed afterwards."""
        self.grows = self.grows or later.grows
        self.quota_rule = max(self.quota_rule, later.quota_rule)
        self.note_ttl(later.ttl_ms)
        self.event_count += later.event_count
        if self.events:
            for key, events in later.events.items():
                if self.events.setdefault(key, events) is not events:
                    self.events[key].extend(events)
        else:
            self.events = later.events
        if self.stored or self.changed:
            self.stored.update(later.stored)
            self.changed.update(later.changed)
            self.written.update(later.written)
        else:  # Copying 200,000 keys would take 100 ms.
            self.stored, self.changed, self.written = later.stored, later.changed, later.written

    def keys_to_renew(self) -> Iterator[bytes]:
        """Yields the keys that were only read, and whose sliding TTL that renews."""
        for key, entry in self.stored.items():
            if entry is not None and entry.sliding_ms and needs_renewal(entry) and key not in self.changed:
                yield key
