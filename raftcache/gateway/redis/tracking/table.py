"""The table of the keys that the tracking clients of a node have read.

Caveat: as in Redis, a reader that has gone stays in the table until its key changes, expires or is evicted from the table.
"""

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.model.ids import NO_USER, UserId

KEY_BYTES: Final = 704
"""The overhead in bytes that a user is charged for each tracked key. It covers a tuple, a set, a dict, an object and
table entries. The key's own bytes and its readers are charged separately.
"""
READER_BYTES: Final = 96
"""The bytes charged for each client that tracks a key: one set entry and one dict entry."""
USERS_PER_EVICTION: Final = 16
"""A full tracking table evicts keys of the user who holds the most memory. The search for that user is reused for
several evictions, so that on average at most this many users are compared per evicted key.
"""
EXPIRY_PERIOD_NS: Final = 100 * NS_PER_MS
"""The resolution of expiry times. It equals one Raft tick, which is also how often leaders remove expired keys."""

DatabaseKey = tuple[str, bytes]
"""The name of a Redis database's namespace, and a key in it."""


@dataclass(slots=True)
class _TrackedKey:
    """A key that clients may have cached. `readers` maps each such client's number to its user. `expiry_period` is the
    key's expiry time in units of `EXPIRY_PERIOD_NS`, or 0 for none.
    """

    readers: dict[int, UserId]
    expiry_period: int = 0


@dataclass(slots=True)
class _UserKeys:
    """The keys that one user's clients have read, least recent first, each with the numbers of its readers."""

    readers: OrderedDict[DatabaseKey, set[int]]
    held_bytes: int = 0


class TrackingTable:
    """Maps each key to its readers. A *reader* is the number of a client that may have cached the key."""

    def __init__(self) -> None:
        self.held_bytes = 0
        self.item_count = 0
        """The number of pairs of a key and a client that may have cached it."""
        self._keys: dict[DatabaseKey, _TrackedKey] = {}
        """The clients that may have cached each key, and the key's expiry. Invariant: each key has a client."""
        self._users: dict[UserId, _UserKeys] = {}
        """The tracked keys of each user, with the clients that have read them. Invariant: each user has a key."""
        self._largest_user: UserId = NO_USER
        """The user whose keys are being evicted, because it held the most memory when the users were last compared.
        They are compared again after `_evictions_left` evictions.
        """
        self._evictions_left = 0
        self._expiring: dict[int, dict[DatabaseKey, None]] = {}
        """The keys with a TTL, by `_TrackedKey.expiry_period`. Invariant: no period is empty."""
        self._next_period = 0
        """The expiry time at which `expired` continues, in units of `EXPIRY_PERIOD_NS`."""

    def __len__(self) -> int:
        return len(self._keys)

    def readers(self, key: DatabaseKey) -> list[int]:
        """Returns a new list of the numbers of the clients that may have cached `key`."""
        entry = self._keys.get(key)
        return [] if entry is None else list(entry.readers)

    def has_reader(self, key: DatabaseKey, reader: int) -> bool:
        return key in self._keys and reader in self._keys[key].readers

    def add(self, key: DatabaseKey, reader: int, user: UserId) -> None:
        """Records that `reader`, a client of `user`, reads `key`, which becomes that user's most recently read key."""
        if key not in self._keys:
            self._keys[key] = _TrackedKey({})
        # If the reader has read the key as another user, it stays counted for that one.
        user = self._keys[key].readers.setdefault(reader, user)
        if user not in self._users:
            self._users[user] = _UserKeys(OrderedDict())
        own = self._users[user]
        if key not in own.readers:
            own.readers[key] = set()
            self._charge(own, KEY_BYTES + len(key[1]))
        own.readers.move_to_end(key)
        if reader not in own.readers[key]:
            own.readers[key].add(reader)
            self._charge(own, READER_BYTES)
            self.item_count += 1

    def remove(self, key: DatabaseKey, reader: int) -> bool:
        """Forgets that the client with the number `reader` has read `key`, and returns whether that was recorded."""
        entry = self._keys.get(key)
        if entry is None or reader not in entry.readers:
            return False
        user = entry.readers.pop(reader)
        own = self._users[user]
        own.readers[key].discard(reader)
        self._charge(own, -READER_BYTES)
        self.item_count -= 1
        if not own.readers[key]:
            del own.readers[key]
            self._charge(own, -KEY_BYTES - len(key[1]))
        if not own.readers:
            del self._users[user]
        if not entry.readers:
            self._clear_expiry(key, entry)
            del self._keys[key]
        return True

    def evict(self) -> tuple[DatabaseKey, int]:
        """Picks the user who holds the most memory, and removes one reader from that user's least recently read key.
        Returns `(key, reader)`. The table must not be empty.
        """
        if not self._evictions_left or self._largest_user not in self._users:
            self._largest_user = max(self._users, key=lambda user: self._users[user].held_bytes)
            self._evictions_left = 1 + len(self._users) // USERS_PER_EVICTION
        self._evictions_left -= 1
        key, readers = next(iter(self._users[self._largest_user].readers.items()))
        reader = readers.pop()
        self.remove(key, reader)
        return key, reader

    def _charge(self, own: _UserKeys, size: int) -> None:
        """Adds `size` bytes, which may be negative, to the memory of one user's keys and of the table."""
        own.held_bytes += size
        self.held_bytes += size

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
        if entry.expiry_period:
            del self._expiring[entry.expiry_period][key]
            if not self._expiring[entry.expiry_period]:
                del self._expiring[entry.expiry_period]
            entry.expiry_period = 0
