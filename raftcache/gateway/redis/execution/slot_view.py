"""The keys of one slot as Redis commands see them: the values read from the shard, overlaid with the commands'
uncommitted writes.

Rules of this file:
- nothing waits. A key that has not been read raises `Unread`; the executor reads it, and runs all commands again on a new view;
- only a key whose stored state a command has looked at becomes a condition of the commit;
- every write is charged to the job's `Meter`, which raises a `RaftCacheError` beyond a limit;
- time stands still, as in a Redis script.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.gateway.redis.execution.command_table import Table
from raftcache.gateway.redis.execution.limits import Meter, check_job
from raftcache.gateway.redis.protocol.replies import CommandError, refusal, text
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import KvLimits, check_value
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.model.ttl import TIME_OF_DAY_MS_MAX, TIME_OF_DAY_MS_MIN, TTL_MS_MAX, TtlKind
from raftcache.statemachine.operations import Commit, Delete, KeyEntry, KeyOperation, Put, Removal, Touch
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES
from raftcache.statemachine.operations.optimistic_commit import mark_of


class Unread(Exception):
    """A command needs the keys in `View.unread`."""


@dataclass(slots=True)
class Expiry:
    """When a key ends. `kind` and `ttl_ms` are as a write states them."""

    kind: TtlKind
    ttl_ms: int = 0
    left_ms: int = 0
    """0: it never ends; negative: it has ended."""


UNSTATED: Final = Expiry(TtlKind.FIXED)
"""No TTL, unless the namespace has a default."""
NEVER: Final = Expiry(TtlKind.FOREVER)


def expiry_in(left_ms: int) -> Expiry:
    """After a duration, which is cut to the longest TTL."""
    left_ms = min(left_ms, TTL_MS_MAX)
    return Expiry(TtlKind.FIXED, left_ms, left_ms or -1)


def expiry_at(time_ms: int, *, now_ms: int) -> Expiry:
    """At a time of day."""
    if time_ms > now_ms and TIME_OF_DAY_MS_MIN <= time_ms <= TIME_OF_DAY_MS_MAX:
        return Expiry(TtlKind.UNTIL, time_ms, time_ms - now_ms)
    return expiry_in(time_ms - now_ms)


@dataclass(slots=True)
class Item:
    """A key that exists. Nobody changes one."""

    value: bytes
    expiry: Expiry


class View:
    """See the module."""

    def __init__(
        self,
        table: Table,
        limits: KvLimits,
        meter: Meter,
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
        self.unread: list[bytes] = []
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
        self._read = read
        self._seen: dict[bytes, KeyEntry | None] = {}
        self._changed: dict[bytes, Item | None] = {}
        self._written: dict[bytes, int] = {}
        """The changed keys that got more than another TTL, with the bytes of their values."""

    def call(self, arguments: list[bytes]) -> object:
        """Runs a command and returns its reply. An error that Redis would give too is returned as a `CommandError`.

        Raises: `Unread` if a key must be fetched from the shard first; `InvalidRequest` for a refusal that Redis does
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

    def need(self, keys: list[bytes]) -> None:
        """Raises: `Unread` unless all the keys have been read."""
        self.unread += [key for key in keys if key not in self._read]
        if self.unread:
            raise Unread

    def stored(self, key: bytes) -> KeyEntry | None:
        """The key as the shard has it. Raises: `Unread`."""
        self.need([key])
        entry = self._seen[key] = self._read[key]
        return entry

    def get(self, key: bytes) -> Item | None:
        """The key as the commands so far have left it. Raises: `Unread`."""
        if key in self._changed:
            return self._changed[key]
        entry = self.stored(key)
        return None if entry is None else Item(entry.value, Expiry(TtlKind.KEEP, 0, entry.ttl_ms))

    def look_up(self, key: bytes) -> Item | None:
        """Returns the key's item, or None if the key is absent, and counts a keyspace hit or miss.

        Raises: `Unread` if the key must be fetched from the shard first.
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

        Raises: `Unread` if the key must be fetched from the shard first.
        """
        item = self.look_up(key) if counted else self.get(key)
        return None if item is None else item.value

    def put(self, key: bytes, value: bytes, expiry: Expiry | None = None) -> None:
        """Writes the key; without `expiry` it keeps its TTL. Raises: `ValueTooLarge`, `Unread`."""
        check_value(value, self.limits)
        if expiry is None:
            item = self.get(key)
            expiry = UNSTATED if item is None else item.expiry
        self.meter.write(len(value), replaced=self._written.get(key, 0))
        self._written[key] = len(value)
        self._changed[key] = None if expiry.left_ms < 0 else Item(value, expiry)
        check_job(keys=len(self._changed))

    def retime(self, key: bytes, expiry: Expiry) -> None:
        """Gives the key another TTL, if it exists. Raises: `Unread`."""
        item = self.get(key)
        if item is not None:
            self._changed[key] = None if expiry.left_ms < 0 else Item(item.value, expiry)

    def delete(self, key: bytes) -> bool:
        """Removes the key; whether it existed. Raises: `Unread`."""
        if self.get(key) is None:
            return False
        self.meter.write(0, replaced=self._written.pop(key, 0))
        self._changed[key] = None
        return True

    def publish(self, message: bytes) -> None:
        """Keeps a pub/sub message in `messages` for later delivery. Raises: `BatchTooLarge` or `Overloaded` if it
        exceeds a limit on written bytes.
        """
        self.meter.write(len(message) + REQUEST_OVERHEAD_BYTES, replaced=0)
        self.messages.append(message)

    def commit(self, namespace: int) -> Commit:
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
        seen = [(key, mark_of(entry)) for key, entry in self._seen.items()]
        if any(change.grows() for change in changes):
            return Commit(self.slot, seen, changes, b"", namespace)
        return Removal(self.slot, seen, changes, b"", namespace)
