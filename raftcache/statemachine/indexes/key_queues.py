"""The queues of an eviction policy: circular doubly linked lists in arrays, at about 150 bytes plus the key for each
key.

An `OrderedDict` could do the same, but it rebuilds its table repeatedly while keys come and go. With a million keys
each rebuild would block the event loop for tens of milliseconds.
"""

from array import array
from collections.abc import Iterator
from typing import Final

TABLES: Final = 64
"""The number of dicts that map keys to handles. Each is resized on its own, which keeps pauses short."""
NO_HANDLE: Final = 0
"""The handle that stands for a key that is in no queue."""


class KeyQueues:
    """A fixed number of queues of keys, ordered from oldest to newest.

    Each key is in one queue, and moves in constant time.

    A key is addressed by its *handle*, an array index that stays the same until the key is discarded. The first handles
    are the sentinel nodes of the queues.
    """

    def __init__(self, queues: int) -> None:
        self.count = 0
        self.lengths = [0] * queues
        self._handles: list[dict[bytes, int]] = [{} for _ in range(TABLES)]
        self._keys = [b""] * queues
        self._queues = list(range(queues))
        self._older = array("I", range(queues))
        self._newer = array("I", range(queues))
        self._free: list[int] = []

    def handle_of(self, key: bytes) -> int:
        """Returns the handle (array index) of `key`, or `NO_HANDLE` if the key is in no queue."""
        return self._handles[hash(key) % TABLES].get(key, NO_HANDLE)

    def queue_of(self, handle: int) -> int:
        """Returns the number of the queue that holds the key with this handle."""
        return self._queues[handle]

    def oldest(self, queue: int) -> int:
        """Returns the handle of the oldest key in `queue`, which must not be empty."""
        return self._newer[queue]

    def add(self, key: bytes, queue: int) -> None:
        """Adds `key` as the newest key of `queue`. The key must not be in any queue yet."""
        if self._free:
            handle = self._free.pop()
            self._keys[handle] = key
        else:
            handle = len(self._keys)
            self._keys.append(key)
            self._queues.append(queue)
            self._older.append(0)
            self._newer.append(0)
        self._handles[hash(key) % TABLES][key] = handle
        self.count += 1
        self._link(handle, queue)

    def move(self, handle: int, queue: int) -> None:
        """Moves the key with this handle to the newest end of `queue`."""
        self._unlink(handle)
        self._link(handle, queue)

    def discard(self, key: bytes) -> None:
        """Removes `key` from its queue, if it is in one."""
        handle = self._handles[hash(key) % TABLES].pop(key, NO_HANDLE)
        if handle != NO_HANDLE:
            self._unlink(handle)
            self._keys[handle] = b""
            self._free.append(handle)
            self.count -= 1

    def first(self, most: int, *, lo: int, hi: int) -> list[bytes]:
        """Returns up to `most` keys of the queues `[lo, hi)`, queue by queue and oldest first within each."""
        keys: list[bytes] = []
        for queue in range(lo, hi):
            if self.lengths[queue]:
                handle = queue
                for _ in range(min(self.lengths[queue], most - len(keys))):
                    handle = self._newer[handle]
                    keys.append(self._keys[handle])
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
                if self._keys[handle]:
                    yield self._keys[handle]
                handle = newer[handle]

    def _link(self, handle: int, queue: int) -> None:
        """Inserts the key with this handle (array index) at the newest end of the linked list of `queue`."""
        newest = self._older[queue]
        self._older[handle] = newest
        self._newer[handle] = self._queues[handle] = queue
        self._newer[newest] = self._older[queue] = handle
        self.lengths[queue] += 1

    def _unlink(self, handle: int) -> None:
        """Takes the key with this handle (array index) out of its queue's linked list. The handle stays allocated."""
        older, newer = self._older[handle], self._newer[handle]
        self._newer[older] = newer
        self._older[newer] = older
        self.lengths[self._queues[handle]] -= 1
