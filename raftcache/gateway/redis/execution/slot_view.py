"""The keys of one slot as Redis commands see them: the values read from the shard, overlaid with the commands'
uncommitted writes.

Rules of this file:
- nothing waits. A key that has not been read raises `KeyNotLoaded`; the executor reads it, and runs all commands again on a new view;
- only a key whose stored state a command has looked at becomes a condition of the commit;
- every write is charged to the job's `CostMeter`, which raises a `RaftCacheError` beyond a limit;
- time stands still, as in a Redis script.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.gateway.redis.execution.command_table import CommandTable
from raftcache.gateway.redis.execution.limits import CostMeter, check_call_size
from raftcache.gateway.redis.protocol.replies import CommandError, refusal, text
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import KvLimits, check_value
from raftcache.statemachine.model.slots import slot_of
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
    """A command needs the keys in `SlotView.missing_keys`."""


@dataclass(slots=True)
class KeyExpiry:
    """When a key ends. `kind` and `ttl_ms` are as a write states them."""

    kind: TtlKind
    ttl_ms: int = 0
    left_ms: int = 0
    """0: it never ends; negative: it has ended."""


DEFAULT_EXPIRY: Final = KeyExpiry(TtlKind.FIXED)
"""No TTL, unless the namespace has a default."""
NO_EXPIRY: Final = KeyExpiry(TtlKind.FOREVER)


def expiry_in(left_ms: int) -> KeyExpiry:
    """After a duration, which is cut to the longest TTL."""
    left_ms = min(left_ms, TTL_MS_MAX)
    return KeyExpiry(TtlKind.FIXED, left_ms, left_ms or -1)


def expiry_at(time_ms: int, *, now_ms: int) -> KeyExpiry:
    """At a time of day."""
    if time_ms > now_ms and TIME_OF_DAY_MS_MIN <= time_ms <= TIME_OF_DAY_MS_MAX:
        return KeyExpiry(TtlKind.UNTIL, time_ms, time_ms - now_ms)
    return expiry_in(time_ms - now_ms)


@dataclass(slots=True)
class ViewEntry:
    """A key that exists. Nobody changes one."""

    value: bytes
    expiry: KeyExpiry


class SlotView:
    """See the module."""

    def __init__(
        self,
        table: CommandTable,
        limits: KvLimits,
        meter: CostMeter,
        slot: Slot,
        read: dict[bytes, KeyEntry | None],
        *,
        now_ms: int,
        protocol: int,
    ) -> None:
        self.table = table
        self.limits = limits
        self.meter = meter
        self.slot = slot
        self.now_ms = now_ms
        """The time of day, by the wall clocks of a majority of the shard's voters."""
        self.protocol = protocol
        """Of the client."""
        self.revision = 0
        """Of the shard, at the first read."""
        self.missing_keys: list[bytes] = []
        """Once there is one, this run is void, even if somebody has caught the exception."""
        self.deadline_ns = 0
        """Of the job."""
        self.sender = 0
        """A number that identifies the client's connection. The scripts of different connections take turns."""
        self.messages: list[bytes] = []
        """To be published after the commit; see `Channels.publish`."""
        self.hits = 0
        """Calls of `look_up` that found their key; `misses` are the others."""
        self.misses = 0
        self._loaded = read
        self._read_set: dict[bytes, KeyEntry | None] = {}
        self._changed: dict[bytes, ViewEntry | None] = {}
        self._written: dict[bytes, int] = {}
        """The changed keys that got more than another TTL, with the bytes of their values."""

    def call(self, arguments: list[bytes]) -> object:
        """Runs a command and returns its reply. An error that Redis would give too is returned as a `CommandError`.

        Raises: `KeyNotLoaded` if a key must be fetched from the shard first; `InvalidRequest` for a refusal that Redis does
        not have, after which the view must not be committed.
        """
        try:
            command = self.table.find(arguments)
            if command.run is None:
                raise refusal(f"ERR raftcache does not allow '{command.name}' in a script")
            for key in command.checked_keys(arguments, self.limits):
                if slot_of(key) != self.slot:
                    raise refusal(f"CROSSSLOT The script uses '{text(key)}', which is not in the slot of its KEYS")
            return command.run(self, arguments)
        except CommandError as error:
            return error

    def require_loaded(self, keys: list[bytes]) -> None:
        """Raises: `KeyNotLoaded` unless all the keys have been read."""
        self.missing_keys += [key for key in keys if key not in self._loaded]
        if self.missing_keys:
            raise KeyNotLoaded

    def stored(self, key: bytes) -> KeyEntry | None:
        """The key as the shard has it. Raises: `KeyNotLoaded`."""
        self.require_loaded([key])
        entry = self._read_set[key] = self._loaded[key]
        return entry

    def get(self, key: bytes) -> ViewEntry | None:
        """The key as the commands so far have left it. Raises: `KeyNotLoaded`."""
        if key in self._changed:
            return self._changed[key]
        entry = self.stored(key)
        return None if entry is None else ViewEntry(entry.value, KeyExpiry(TtlKind.KEEP, 0, entry.ttl_ms))

    def look_up(self, key: bytes) -> ViewEntry | None:
        """Returns the key's item, or None if the key is absent, and counts a keyspace hit or miss.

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
        """Writes the key; without `expiry` it keeps its TTL. Raises: `ValueTooLarge`, `KeyNotLoaded`."""
        check_value(value, self.limits)
        if expiry is None:
            item = self.get(key)
            expiry = DEFAULT_EXPIRY if item is None else item.expiry
        self.meter.count_write(len(value), replaced=self._written.get(key, 0))
        self._written[key] = len(value)
        self._changed[key] = None if expiry.left_ms < 0 else ViewEntry(value, expiry)
        check_call_size(keys=len(self._changed))

    def set_expiry(self, key: bytes, expiry: KeyExpiry) -> None:
        """Gives the key another TTL, if it exists. Raises: `KeyNotLoaded`."""
        item = self.get(key)
        if item is not None:
            self._changed[key] = None if expiry.left_ms < 0 else ViewEntry(item.value, expiry)

    def delete(self, key: bytes) -> bool:
        """Removes the key; whether it existed. Raises: `KeyNotLoaded`."""
        if self.get(key) is None:
            return False
        self.meter.count_write(0, replaced=self._written.pop(key, 0))
        self._changed[key] = None
        return True

    def publish(self, message: bytes) -> None:
        """Keeps a pub/sub message in `messages` for later delivery. Raises: `BatchTooLarge` or `Overloaded` if it
        exceeds a limit on written bytes.
        """
        self.meter.count_write(len(message) + REQUEST_OVERHEAD_BYTES, replaced=0)
        self.messages.append(message)

    def build_commit(self, namespace: int) -> OptimisticCommit:
        """All changes, on the condition that what the commands saw is still so."""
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
