"""The table of the keys that the tracking clients of a node have read.

Caveat: as in Redis, a reader that has gone stays in the table until its key changes, expires or is evicted from the table.
"""

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftcache.clock import NS_PER_MS

KEY_BYTES: Final = 512
"""The memory of an entry without its key and its readers: a tuple, a set, an object and places in two tables."""
READER_BYTES: Final = 64
"""The memory of one reader in an entry. A set has up to four slots of 16 bytes for each member."""
EXPIRY_PERIOD_NS: Final = 100 * NS_PER_MS
"""The resolution of expiry times. It is one Raft tick, at which leaders remove expired keys too."""

DatabaseKey = tuple[str, bytes]
"""The name of a Redis database's namespace, and a key in it."""


@dataclass(slots=True)
class _TrackedKey:
    """The readers of one key, and the number of the period of `EXPIRY_PERIOD_NS` by which it has expired, or 0."""

    readers: set[int]
    expiry_period: int = 0


class TrackingTable:
    """Maps each key to its readers, which are numbers that stand for the clients that may have cached it."""

    def __init__(self) -> None:
        self.held_bytes = 0
        self.item_count = 0
        """The number of pairs of a key and a reader."""
        self._keys: OrderedDict[DatabaseKey, _TrackedKey] = OrderedDict()
        """The entries, least recently read first. Invariant: each has a reader."""
        self._expiring: dict[int, dict[DatabaseKey, None]] = {}
        """The keys with a TTL, by `_TrackedKey.expiry_period`. Invariant: no period is empty."""
        self._next_period = 0
        """The first period whose keys `expired` has not yielded yet."""

    def __len__(self) -> int:
        return len(self._keys)

    def readers(self, key: DatabaseKey) -> list[int]:
        """Returns a new list of the readers of `key`."""
        entry = self._keys.get(key)
        return [] if entry is None else list(entry.readers)

    def add(self, key: DatabaseKey, reader: int) -> None:
        """Records that `reader` reads `key`, which becomes the most recently read key."""
        entry = self._keys.get(key)
        if entry is None:
            entry = self._keys[key] = _TrackedKey(set())
            self.held_bytes += KEY_BYTES + len(key[1])
        self._keys.move_to_end(key)
        if reader not in entry.readers:
            entry.readers.add(reader)
            self.held_bytes += READER_BYTES
            self.item_count += 1

    def remove(self, key: DatabaseKey, reader: int) -> bool:
        """Removes one reader of `key`, and returns whether it was in the table."""
        entry = self._keys.get(key)
        if entry is None or reader not in entry.readers:
            return False
        entry.readers.remove(reader)
        self._on_reader_removed(key, entry)
        return True

    def pop_oldest(self) -> tuple[DatabaseKey, int]:
        """Removes one reader of the least recently read key, and returns both. The table must not be empty."""
        key, entry = next(iter(self._keys.items()))
        reader = entry.readers.pop()
        self._on_reader_removed(key, entry)
        return key, reader

    def _on_reader_removed(self, key: DatabaseKey, entry: _TrackedKey) -> None:
        """Stops counting a reader that was taken from `entry`, and removes the entry if that was its last."""
        self.held_bytes -= READER_BYTES
        self.item_count -= 1
        if not entry.readers:
            self._clear_expiry(key, entry)
            del self._keys[key]
            self.held_bytes -= KEY_BYTES + len(key[1])

    def set_expiry(self, key: DatabaseKey, *, ttl_ms: int, now_ns: int) -> None:
        """Records that `key` expires in `ttl_ms`, unless it is not in the table or has an earlier expiry there."""
        entry, period = self._keys.get(key), (now_ns + ttl_ms * NS_PER_MS) // EXPIRY_PERIOD_NS + 1
        if entry is None or 0 < entry.expiry_period <= period:
            return
        self._clear_expiry(key, entry)
        if not self._expiring:
            self._next_period = now_ns // EXPIRY_PERIOD_NS
        entry.expiry_period = period
        self._expiring.setdefault(period, {})[key] = None

    def expired(self, now_ns: int) -> Iterator[DatabaseKey]:
        """Yields each key that has expired by the monotonic time `now_ns`, once. The table may change in between."""
        while self._expiring and self._next_period <= now_ns // EXPIRY_PERIOD_NS:
            period = self._next_period
            self._next_period += 1
            for key in list(self._expiring.get(period, ())):
                if key in self._expiring.get(period, ()):
                    self._clear_expiry(key, self._keys[key])
                    yield key

    def _clear_expiry(self, key: DatabaseKey, entry: _TrackedKey) -> None:
        """Forgets when the key of `entry` expires."""
        if entry.expiry_period:
            del self._expiring[entry.expiry_period][key]
            if not self._expiring[entry.expiry_period]:
                del self._expiring[entry.expiry_period]
            entry.expiry_period = 0
