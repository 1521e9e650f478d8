"""The queues of an eviction order: circular doubly linked lists and a hash table, all in arrays.

They take about 35 bytes plus the key for each key. An `OrderedDict` could do the same with four times the memory, and
it rebuilds its table repeatedly while keys come and go. With a million keys each rebuild would block the event loop for
tens of milliseconds. The table here grows by one bucket at a time (linear hashing: Litwin 1980).

Caveat: keys are told apart by 60 bits of Python's `hash`, which clients cannot predict. Among 100 million keys, two
share them with a chance of 1 in 200. Only one of the two is then tracked, and the other is not evicted before its next
use. No state depends on it.
"""

from array import array
from collections.abc import Iterator
from typing import Final

from raftcache.statemachine.indexes.packed_keys import SEPARATOR, escape, unescape, untracked

NO_HANDLE: Final = 0
"""The handle that stands for a key that is in no queue."""
PAGE_KEYS: Final = 8
"""The number of keys, with adjacent handles, that are packed into one `bytes` object."""
HANDLE_BYTES: Final = 50
"""The memory of a key beyond its length, with the spare capacity of the arrays and of the heap."""

_EMPTY_PAGE: Final = SEPARATOR * (PAGE_KEYS - 1)
_HASH_MASK: Final = (1 << 60) - 1
"""A mask that keeps a hash small enough for compiled code to compute with it in machine words."""


class KeyQueues:
    """A fixed number of queues of non-empty keys, ordered from oldest to newest.

    Each key is in one queue, and moves in constant time.

    A key is addressed by its *handle*, an array index that stays the same until the key is discarded. The first handles
    are the sentinel nodes of the queues.
    """

    def __init__(self, queues: int) -> None:
        self.count = 0
        """The number of keys in all queues."""
        self.lengths = [0] * queues
        """The number of keys in each queue."""
        self.marks = array("B", bytes(queues))
        """One byte for each handle, which the eviction policy uses as it likes. It is 0 for a new key."""
        self._queues = array("B", range(queues))
        self._older = array("I", range(queues))
        self._newer = array("I", range(queues))
        self._pages: list[bytes] = untracked([_EMPTY_PAGE] * (queues // PAGE_KEYS + 1))
        """The keys by handle, `PAGE_KEYS` to each `bytes` object. An unused handle has the empty key."""
        self._hashes = array("Q", [0] * queues)
        self._buckets = array("I", [NO_HANDLE])
        """The first handle in each bucket of the hash table."""
        self._bucket_mask = 1
        """The bits of a hash that choose its bucket. If that bucket does not exist yet, the top bit is ignored."""
        self._next = array("I", [NO_HANDLE] * queues)
        """Links each used handle to the next handle in its bucket, and each free handle to the next free handle."""
        self._free = NO_HANDLE
        """The first of the handles that were discarded and can be used again."""

    @property
    def peak_count(self) -> int:
        """The most keys that it has held at once, which decides its memory."""
        return len(self._hashes) - len(self.lengths)

    def free_some(self, most: int) -> int:
        """Frees the memory of about `most` keys. Returns `most`, or a lower number if that has freed all keys.

        No other method may be called afterwards. Freeing millions of keys at once would block the event loop.
        """
        freed = min(most, PAGE_KEYS * len(self._pages))
        del self._pages[-(freed // PAGE_KEYS) - 1 :]
        return freed

    def handle_of(self, key: bytes) -> int:
        """Returns the handle of `key`, or `NO_HANDLE` if the key is in no queue."""
        wanted = hash(key) & _HASH_MASK
        handle = self._buckets[self._bucket_of(wanted)]
        while handle != NO_HANDLE and self._hashes[handle] != wanted:
            handle = self._next[handle]
        return handle

    def key_of(self, handle: int) -> bytes:
        """Returns the key with this handle, or the empty key if the handle is not in use."""
        return unescape(self._pages[handle // PAGE_KEYS].split(SEPARATOR)[handle % PAGE_KEYS])

    def queue_of(self, handle: int) -> int:
        return self._queues[handle]

    def oldest(self, queue: int) -> int:
        """Returns the handle of the oldest key in `queue`, which must not be empty."""
        return self._newer[queue]

    def add(self, key: bytes, queue: int) -> int:
        """Adds `key` as the newest key of `queue`, and returns its handle. The key must not be in any queue yet."""
        if self._free == NO_HANDLE:
            self._grow()
        handle = self._free
        self._free = self._next[handle]
        self._hashes[handle] = hash(key) & _HASH_MASK
        self.marks[handle] = 0
        self._set_key(handle, escape(key))
        self._add_to_bucket(handle)
        self._link(handle, queue)
        self.count += 1
        return handle

    def move(self, handle: int, queue: int) -> None:
        """Moves the key with this handle to the newest end of `queue`."""
        self._unlink(handle)
        self._link(handle, queue)

    def discard(self, key: bytes) -> None:
        wanted = hash(key) & _HASH_MASK
        bucket = self._bucket_of(wanted)
        previous, handle = NO_HANDLE, self._buckets[bucket]
        while handle != NO_HANDLE and self._hashes[handle] != wanted:
            previous, handle = handle, self._next[handle]
        if handle == NO_HANDLE:
            return
        if previous == NO_HANDLE:
            self._buckets[bucket] = self._next[handle]
        else:
            self._next[previous] = self._next[handle]
        self._next[handle] = self._free
        self._free = handle
        self._set_key(handle, b"")
        self._unlink(handle)
        self.count -= 1

    def first(self, most: int, *, end: int) -> list[bytes]:
        """Returns up to `most` keys of the queues `[0, end)`, queue by queue and oldest first within each."""
        keys: list[bytes] = []
        for queue in range(end):
            if self.lengths[queue]:
                handle = queue
                for _ in range(min(self.lengths[queue], most - len(keys))):
                    handle = self._newer[handle]
                    keys.append(self.key_of(handle))
        return keys

    def walk(self) -> Iterator[bytes]:
        """Yields all keys, queue by queue and oldest first within each.

        The queues may change during the iteration. A key that was removed meanwhile is skipped, or a newer key appears
        in its position.
        """
        newer = self._newer[:]
        for queue in range(len(self.lengths)):
            handle = newer[queue]
            while handle != queue:
                if key := self.key_of(handle):
                    yield key
                handle = newer[handle]

    def _set_key(self, handle: int, escaped: bytes) -> None:
        """Stores a key, with any `SEPARATOR` in it already escaped, under `handle`. An unused handle gets `b""`."""
        keys = self._pages[handle // PAGE_KEYS].split(SEPARATOR)
        keys[handle % PAGE_KEYS] = escaped
        self._pages[handle // PAGE_KEYS] = SEPARATOR.join(keys)

    def _link(self, handle: int, queue: int) -> None:
        newest = self._older[queue]
        self._older[handle] = newest
        self._newer[handle] = self._queues[handle] = queue
        self._newer[newest] = self._older[queue] = handle
        self.lengths[queue] += 1

    def _unlink(self, handle: int) -> None:
        """Takes `handle` out of its queue. It stays allocated."""
        older, newer = self._older[handle], self._newer[handle]
        self._newer[older] = newer
        self._older[newer] = older
        self.lengths[self._queues[handle]] -= 1

    # --- The hash table -----------------------------------------------------------------------------------------------

    def _bucket_of(self, key_hash: int) -> int:
        bucket = key_hash & self._bucket_mask
        return bucket if bucket < len(self._buckets) else bucket & (self._bucket_mask >> 1)

    def _add_to_bucket(self, handle: int) -> None:
        bucket = self._bucket_of(self._hashes[handle])
        self._next[handle] = self._buckets[bucket]
        self._buckets[bucket] = handle

    def _grow(self) -> None:
        """Adds a free handle, and splits one bucket of the hash table. All handles must be in use."""
        self._free = len(self._hashes)
        for column in (self.marks, self._queues, self._older, self._newer, self._hashes, self._next):
            column.append(0)
        if self._free // PAGE_KEYS == len(self._pages):
            self._pages.append(_EMPTY_PAGE)
        if len(self._buckets) > self._bucket_mask:
            self._bucket_mask = 2 * self._bucket_mask + 1
        bucket = len(self._buckets) & (self._bucket_mask >> 1)
        self._buckets.append(NO_HANDLE)
        handle = self._buckets[bucket]
        self._buckets[bucket] = NO_HANDLE
        while handle != NO_HANDLE:
            following = self._next[handle]
            self._add_to_bucket(handle)
            handle = following
