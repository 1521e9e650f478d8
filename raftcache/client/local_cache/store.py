"""The copies in a client's memory.

Rules of this file:
- any thread may call `lookup` and `on_miss`, without a lock. All other methods need the cache's lock;
- `lookup` reads the clock every time. A flag that a thread sets would stop with a paused process;
- a copy points to its delegation, and a delegation that has ended never becomes valid again. So a reader that is
  interrupted in `lookup` cannot combine an old copy with new time;
- times are seconds on the clock that the store was given.
"""

import math
import mmap
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Literal

from raftcache.client.model.results import CacheStats, Entry

COPY_OVERHEAD_BYTES: Final = 800
"""The memory that one cached key takes beyond the bytes of its key and value."""
NOTE_BYTES: Final = 208
"""The memory that it takes to remember why one key is not cached, and when it may be fetched."""
NOTES_PERCENT: Final = 20
"""The share of a cache's memory that is set aside for remembering why keys are not cached."""
NOTES_MAX: Final = 1 << 17
SECOND_MISS_SECONDS: Final = 10.0
"""A key is cached after two misses within this time. A rarely read one would gain little, and delay its writers."""
UNREAD_SECONDS_MAX: Final = 60.0
"""A cached key is dropped if it was not read for this long, so that it stops counting against the node's limits."""
MADV_WIPEONFORK: Final = 18
"""The madvise(2) flag that zeroes memory in a forked child (Linux 4.14 and later). Python has no constant for it."""
SECOND_CHANCES_MAX: Final = 16
"""The limit on how many recently read copies one eviction skips in its search for an unread one."""


class HeldDelegation:
    """This client's delegation for one shard, with the keys to fetch and the dropped and read keys to report."""

    def __init__(self, number: int, shard: int, now: float) -> None:
        self.id = number
        self.shard = shard
        self.until = -math.inf
        """When the delegation expires, in seconds on the cache's clock. Until then, the shard's copies may answer
        reads.
        """
        self.keys: set[bytes] = set()
        self.fetching: dict[bytes, float] = {}
        """The keys that were requested and have no response yet, each with the time at which it was queued."""
        self.to_fetch: list[bytes] = []
        self.dropped: list[bytes] = []
        self.read: deque[bytes] = deque()
        """The keys that were read from the cache since `take_read` last returned them. Reading threads append to it."""
        self.reports_reads = False
        self.used_at = self.extend_at = now
        self.extend_every = 0.25


class _Copy:
    """The cached entry of one key, or the cached fact that the key does not exist."""

    __slots__ = ("delegation", "entry", "expires_at", "is_read", "key", "read_at", "until")

    def __init__(self, key: bytes, entry: Entry | None, delegation: HeldDelegation, asked_at: float) -> None:
        self.key = key
        self.entry = entry
        self.delegation = delegation
        self.until: float | None = None
        """For a key with a TTL, the time from which this cached entry may no longer be used."""
        self.expires_at = math.inf if entry is None else asked_at + entry.ttl
        self.is_read = False
        """Whether the copy was read since `read_at`."""
        self.read_at = asked_at

    def size(self) -> int:
        """Returns the bytes of memory that this cached key occupies."""
        return COPY_OVERHEAD_BYTES + 3 * len(self.key) + (0 if self.entry is None else len(self.entry.value))


class _EntryDraft:
    """A mutable twin of the frozen `Entry`. Filling one and changing its class is faster than the constructor."""

    __slots__ = Entry.__slots__


def _with_ttl(entry: Entry, ttl: float) -> Entry:
    """Returns `entry` with another `ttl`. The constructor of a frozen dataclass would take four times as long."""
    draft: Any = _EntryDraft()
    draft.key, draft.value, draft.version = entry.key, entry.value, entry.version
    draft.revision, draft.create_revision, draft.age = entry.revision, entry.create_revision, entry.age
    draft.ttl, draft.lease, draft.type = ttl, entry.lease, entry.type
    draft.__class__ = Entry
    return draft  # type: ignore[no-any-return] # a cast would cost a call


def _flag_cleared_by_fork() -> mmap.mmap | bytearray:
    """Returns one byte of memory with the value 1, which Linux sets to 0 in the child of a fork.

    That also works where C code forks without running Python's hooks, as uWSGI does, and reading it is ten times as
    fast as `getpid`. Other systems get ordinary memory.
    """
    if sys.platform == "linux":
        with suppress(OSError):
            flag = mmap.mmap(-1, 1, flags=mmap.MAP_PRIVATE)
            flag.madvise(MADV_WIPEONFORK)
            flag[0] = 1
            return flag
    return bytearray([1])


class CopyStore:
    """The keys that one client has cached, within a limit on memory. It also records why other keys were not cached."""

    def __init__(self, bytes_max: int, now: Callable[[], float]) -> None:
        """`now` must return the seconds of a monotonic clock that keeps running while the machine is suspended."""
        self.now = now
        self._is_enabled = _flag_cleared_by_fork()
        self.copy_bytes_max = bytes_max * (100 - NOTES_PERCENT) // 100
        self.misses: Counter[str] = Counter()
        self.recalls = 0
        self._hits = self._evictions = self._bytes = 0
        self._copies: OrderedDict[bytes, _Copy] = OrderedDict()
        """The copies, the least recently read first."""
        self._by_text: dict[str, _Copy] = {}
        """The copies, indexed by their key as a `str`. That saves a quarter of the time of a cache hit."""
        self._notes: dict[int, tuple[str, float]] = {}
        """Maps the hash of a key to (why it has no copy, the earliest time to fetch one)."""
        self._older_notes: dict[int, tuple[str, float]] = {}
        self._notes_max = min(NOTES_MAX, (bytes_max - self.copy_bytes_max) // NOTE_BYTES // 2 + 1)

    def lookup(self, key: str | bytes) -> Entry | Literal[False] | None:
        """Returns the cached entry of `key`, None if the key is known to be absent, or False for a miss."""
        copy = self._by_text.get(key) if type(key) is str else self._copies.get(key) if type(key) is bytes else None
        if copy is None or not self._is_enabled[0]:
            return False
        now = self.now()
        if now >= copy.delegation.until:
            return False
        entry = copy.entry
        if copy.until is not None and entry is not None:
            if now >= copy.until:
                return False
            entry = _with_ttl(entry, copy.expires_at - now)
        if not copy.is_read:
            copy.is_read = True
            copy.delegation.read.append(copy.key)
        self._hits += 1
        return entry

    def disable(self) -> None:
        """Makes every further `lookup` a miss. It needs no lock."""
        self._is_enabled[0] = 0

    def on_miss(self, key: bytes) -> bool:
        """Counts a cache miss of `key` in the statistics, and returns whether this read should fetch a copy to cache."""
        now, copy = self.now(), self._copies.get(key)
        if copy is not None:
            is_lapsed = -math.inf < copy.delegation.until <= now
            self.misses["expired" if self.is_expired(key) else "lapsed" if is_lapsed else "cold"] += 1
            return True
        reason, fetch_from = self._notes.get(hash(key)) or self._older_notes.get(hash(key)) or ("", -math.inf)
        if now > fetch_from + SECOND_MISS_SECONDS:
            self.note(key, "cold")
            self.misses["cold"] += 1
            return False
        self.misses[reason] += 1
        return now >= fetch_from

    def note(self, key: bytes, reason: str, wait_seconds: float = 0.0) -> None:
        """Records the `reason` why `key` is not cached. After `wait_seconds`, a read may try to cache it again."""
        if len(self._notes) >= self._notes_max:
            self._older_notes, self._notes = self._notes, {}
        self._notes[hash(key)] = (reason, self.now() + wait_seconds)

    def is_expired(self, key: bytes) -> bool:
        """Returns whether `key` has a copy that may no longer be used because of the key's TTL."""
        copy = self._copies.get(key)
        return copy is not None and copy.until is not None and self.now() >= copy.until

    def add(self, key: bytes, entry: Entry | None, delegation: HeldDelegation, valid_ms: int) -> None:
        """Caches `entry`, which was requested under `delegation`, and evicts other keys to make space. None means that
        `key` does not exist. An entry too large for the cache is dropped. Unless `valid_ms` is 0, the entry may be used
        only for that long after it was requested.
        """
        asked_at = delegation.fetching.pop(key)
        copy = _Copy(key, entry, delegation, asked_at)
        if valid_ms:
            copy.until = asked_at + valid_ms / 1000
        if copy.size() > self.copy_bytes_max:
            delegation.dropped.append(key)
            self.note(key, "uncacheable", SECOND_MISS_SECONDS)
            return
        self.drop(key)
        while self._bytes + copy.size() > self.copy_bytes_max:
            self._evict_one()
        self._bytes += copy.size()
        delegation.keys.add(key)
        self._copies[key] = copy
        with suppress(UnicodeDecodeError):
            self._by_text[key.decode()] = copy

    def _evict_one(self) -> None:
        """Evicts one key, in approximate LRU order. That key is cached again only after two cache misses."""
        for _ in range(SECOND_CHANCES_MAX):
            oldest = next(iter(self._copies.values()))
            if not oldest.is_read:
                break
            self._copies.move_to_end(oldest.key)
        self.drop(oldest.key)
        self.note(oldest.key, "cold", -math.inf)
        self._evictions += 1

    def drop(self, key: bytes) -> None:
        """Removes `key` from the cache if it is there, and queues the message that tells the leader of its shard."""
        copy = self._copies.get(key)
        if copy is not None:
            self.remove(key, copy.delegation)
            copy.delegation.dropped.append(key)

    def remove(self, key: bytes, delegation: HeldDelegation) -> None:
        """Removes `key` from the cache if it was fetched under `delegation`, without telling its shard's leader."""
        if key in delegation.keys:
            delegation.keys.remove(key)
            self._bytes -= self._copies.pop(key).size()
            with suppress(UnicodeDecodeError):
                del self._by_text[key.decode()]

    def take_read(self, delegation: HeldDelegation, count: int) -> list[bytes]:
        """Takes up to `count` keys from the delegation's hits, and marks their copies as most recently used."""
        now, keys = self.now(), [delegation.read.popleft() for _ in range(min(count, len(delegation.read)))]
        for key in keys:
            if key in delegation.keys:
                copy = self._copies[key]
                copy.is_read, copy.read_at = False, now
                self._copies.move_to_end(key)
        return keys

    def drop_unread(self) -> None:
        read_before = self.now() - UNREAD_SECONDS_MAX
        while self._copies:
            oldest = next(iter(self._copies.values()))
            if oldest.is_read or oldest.read_at > read_before:
                return
            self.drop(oldest.key)

    def stats(self) -> CacheStats:
        """Returns the counts of hits and misses, and the current size of the cache. It needs no lock."""
        misses = dict(self.misses)
        return CacheStats(
            self._hits, sum(misses.values()), misses, len(self._copies), self._bytes, self.recalls, self._evictions
        )
