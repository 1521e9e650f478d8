"""The keys of one slot as Redis commands see them: the values read from the shard, overlaid with the commands'
uncommitted writes.

Rules of this file:
- Nothing waits. Access to a key that is not loaded raises `KeyNotLoaded`; the executor then reads the key, and runs all
  commands again on a new view.
- A key becomes a condition of the commit only if a command has looked at its stored state.
- Every write is counted by the `CostMeter`, which raises a `RaftCacheError` beyond a limit.
- Time stands still, as in a Redis script.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.gateway.redis.execution.limits import CostMeter, check_call_size
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import KvLimits, check_value
from raftcache.statemachine.model.ttl import TIME_OF_DAY_MS_MAX, TIME_OF_DAY_MS_MIN, TTL_MS_MAX, TtlKind
from raftcache.statemachine.operations import (
    Delete,
    DeleteOnlyCommit,
    KeyEntry,
    KeyOperation,
    OptimisticCommit,
    Put,
    Touch,
)
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES
from raftcache.statemachine.operations.optimistic_commit import version_tag_of


class KeyNotLoaded(Exception):
    """Raised when a command needs keys that have not been read from the shard yet. They are listed in
    `SlotView.missing_keys`.
    """


@dataclass(slots=True)
class KeyExpiry:
    """When a key expires, as a Redis command sets or sees it. `kind` says how to read `ttl_ms` (as a duration, a Unix
    time, no TTL or the key's old TTL), in the form that the state machine's writes take.
    """

    kind: TtlKind
    ttl_ms: int = 0
    left_ms: int = 0
    """The time until the key expires. It is 0 if the key never expires, and negative if it has expired."""


DEFAULT_EXPIRY: Final = KeyExpiry(TtlKind.FIXED)
"""The expiry of a write that states none: the namespace's default TTL if it has one, and otherwise no TTL."""
NO_EXPIRY: Final = KeyExpiry(TtlKind.FOREVER)


def expiry_in(left_ms: int) -> KeyExpiry:
    """Returns the expiry `left_ms` milliseconds from now, capped at the longest TTL. A duration of 0 or less means
    already expired.
    """
    left_ms = min(left_ms, TTL_MS_MAX)
    return KeyExpiry(TtlKind.FIXED, left_ms, left_ms or -1)


def expiry_at(time_ms: int, *, now_ms: int) -> KeyExpiry:
    """Returns the expiry at the Unix time `time_ms`, in milliseconds. A time in the past or outside the storable range
    is converted to a duration from `now_ms`.
    """
    if time_ms > now_ms and TIME_OF_DAY_MS_MIN <= time_ms <= TIME_OF_DAY_MS_MAX:
        return KeyExpiry(TtlKind.UNTIL, time_ms, time_ms - now_ms)
    return expiry_in(time_ms - now_ms)


@dataclass(slots=True)
class ViewEntry:
    """The value and expiry of an existing key, as Redis commands see it. It is never modified."""

    value: bytes
    expiry: KeyExpiry


class SlotView:
    """The keys of one slot as a list of Redis commands sees them: the values read from the shard, overlaid with the
    commands' own writes.

    The writes stay in memory. `build_commit` turns them into one conditional operation for the Raft log.
    """

    def __init__(
        self,
        limits: KvLimits,
        meter: CostMeter,
        slot: Slot,
        read: dict[bytes, KeyEntry | None],
        *,
        now_ms: int,
        protocol: int,
    ) -> None:
        self.limits = limits
        self.meter = meter
        self.slot = slot
        self.now_ms = now_ms
        """The Unix time in milliseconds, by the wall clocks of a majority of the shard's voters. It does not advance
        while the commands run.
        """
        self.protocol = protocol
        """The client's RESP version, 2 or 3."""
        self.revision = 0
        """The shard's revision at the first read of these commands."""
        self.missing_keys: list[bytes] = []
        """The keys that commands needed and that are not loaded. Once there is one, this run of the commands is void,
        even if `KeyNotLoaded` was caught.
        """
        self.deadline_ns = 0
        """The monotonic time by which the commands must have finished."""
        self.sender = 0
        """A number that identifies the client's connection. The scripts of different connections take turns."""
        self.messages: list[bytes] = []
        """The pub/sub messages to publish after the commit, in the format of `PubSub.publish`."""
        self.hits = 0
        """The number of calls of `look_up` that found their key. `misses` counts the others."""
        self.misses = 0
        self._loaded = read
        """The keys that have been read from the shard; None stands for an absent key."""
        self._read_set: dict[bytes, KeyEntry | None] = {}
        """The keys whose stored state a command has looked at. The commit succeeds only if they are unchanged."""
        self._changed: dict[bytes, ViewEntry | None] = {}
        """The new state of each key that the commands have changed; None stands for a deleted key."""
        self._written: dict[bytes, int] = {}
        """The changed keys that got a new value and not just a new TTL, each with the size of that value."""

    def require_loaded(self, keys: list[bytes]) -> None:
        """Makes sure that `keys` have been read from the shard before a command uses them. It raises `KeyNotLoaded` if
        one has not, or if an earlier command has missed a key; the caller then reads them and runs the commands again.
        """
        self.missing_keys += [key for key in keys if key not in self._loaded]
        if self.missing_keys:
            raise KeyNotLoaded

    def stored(self, key: bytes) -> KeyEntry | None:
        """Returns the key as the shard stores it, ignoring the commands' writes, or None if it is absent. The commit
        then requires the key to be unchanged.

        Raises: `KeyNotLoaded` if the key must be fetched from the shard first.
        """
        self.require_loaded([key])
        entry = self._read_set[key] = self._loaded[key]
        return entry

    def get(self, key: bytes) -> ViewEntry | None:
        """Returns the key's value and expiry after the commands so far, or None if the key is absent.

        Raises: `KeyNotLoaded` if the key must be fetched from the shard first.
        """
        if key in self._changed:
            return self._changed[key]
        entry = self.stored(key)
        return None if entry is None else ViewEntry(entry.value, KeyExpiry(TtlKind.KEEP, 0, entry.ttl_ms))

    def look_up(self, key: bytes) -> ViewEntry | None:
        """Returns the key's value and expiry, or None if the key is absent, and counts a keyspace hit or miss for INFO.

        Raises: `KeyNotLoaded` if the key must be fetched from the shard first.
        """
        item = self.get(key)
        if item is None:
            self.misses += 1
        else:
            self.hits += 1
        return item

    def value(self, key: bytes, *, counted: bool = False) -> bytes | None:
        """Returns the value of `key`, or None if the key is absent. With `counted`, the lookup counts as a keyspace hit
        or miss in INFO.

        Raises: `KeyNotLoaded` if the key must be fetched from the shard first.
        """
        item = self.look_up(key) if counted else self.get(key)
        return None if item is None else item.value

    def put(self, key: bytes, value: bytes, expiry: KeyExpiry | None = None) -> None:
        """Sets the key's value in this view. Without `expiry`, the key keeps its TTL.

        Raises: `ValueTooLarge`; `KeyNotLoaded` if the old TTL must be fetched first; `BatchTooLarge` or `Overloaded`
        beyond a limit.
        """
        check_value(value, self.limits)
        if expiry is None:
            item = self.get(key)
            expiry = DEFAULT_EXPIRY if item is None else item.expiry
        self.meter.count_write(len(value), replaced=self._written.get(key, 0))
        self._written[key] = len(value)
        self._changed[key] = None if expiry.left_ms < 0 else ViewEntry(value, expiry)
        check_call_size(keys=len(self._changed))

    def set_expiry(self, key: bytes, expiry: KeyExpiry) -> None:
        """Changes the key's expiry in this view, if the key exists. An expiry in the past deletes the key.

        Raises: `KeyNotLoaded` if the key must be fetched from the shard first.
        """
        item = self.get(key)
        if item is not None:
            self._changed[key] = None if expiry.left_ms < 0 else ViewEntry(item.value, expiry)

    def delete(self, key: bytes) -> bool:
        """Deletes the key in this view, and returns whether it existed.

        Raises: `KeyNotLoaded` if the key must be fetched from the shard first.
        """
        if self.get(key) is None:
            return False
        self.meter.count_write(0, replaced=self._written.pop(key, 0))
        self._changed[key] = None
        return True

    def publish(self, message: bytes) -> None:
        """Keeps a pub/sub message of a script in `messages`, to be published once the script has committed. Raises:
        `BatchTooLarge` or `Overloaded` if it exceeds a limit on written bytes.
        """
        self.meter.count_write(len(message) + REQUEST_OVERHEAD_BYTES, replaced=0)
        self.messages.append(message)

    def build_commit(self, namespace: int) -> OptimisticCommit:
        """Returns one operation that applies all changes of this view, on the condition that the keys which the
        commands have read are unchanged.

        If no change adds data, it is a `DeleteOnlyCommit`, which is accepted even when a disk is full.
        """
        changes: list[KeyOperation] = []
        for key, item in self._changed.items():
            if item is None:
                changes.append(Delete(key, namespace=namespace))
            elif key in self._written:
                expiry = item.expiry
                changes.append(Put(key, item.value, ttl_ms=expiry.ttl_ms, ttl_kind=expiry.kind, namespace=namespace))
            else:
                changes.append(Touch(key, item.expiry.ttl_ms, item.expiry.kind, namespace=namespace))
        seen = [(key, version_tag_of(entry)) for key, entry in self._read_set.items()]
        if any(change.grows() for change in changes):
            return OptimisticCommit(self.slot, seen, changes, b"", namespace)
        return DeleteOnlyCommit(self.slot, seen, changes, b"", namespace)
