"""Keys in a few queues, each key in one: doubly linked rings in arrays. About 150 bytes and the key for each.

An `OrderedDict` does the same, but rebuilds its table again and again while keys come and go. With a million keys that would hold
the event loop for tens of milliseconds each time.
"""

from array import array
from collections.abc import Iterator
from typing import Final

TABLES: Final = 64
"""The index is divided into so many dicts, which are rebuilt one at a time."""
NO_HANDLE: Final = 0
"""The place of no key."""


class KeyQueues:
    """A key keeps its *place* while it is here. The first places hold no key: each joins the two ends of its queue."""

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
        """`NO_HANDLE` if the key is in no queue."""
        return self._handles[hash(key) % TABLES].get(key, NO_HANDLE)

    def queue_of(self, handle: int) -> int:
        return self._queues[handle]

    def oldest(self, queue: int) -> int:
        """The place of its oldest key. The queue must not be empty."""
        return self._newer[queue]

    def add(self, key: bytes, queue: int) -> None:
        """Makes a key that is not here yet the newest of `queue`."""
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
        """Makes the key at `handle` the newest of `queue`."""
        self._unlink(handle)
        self._link(handle, queue)

    def discard(self, key: bytes) -> None:
        """Does nothing if it is not here."""
        handle = self._handles[hash(key) % TABLES].pop(key, NO_HANDLE)
        if handle != NO_HANDLE:
            self._unlink(handle)
            self._keys[handle] = b""
            self._free.append(handle)
            self.count -= 1

    def first(self, most: int, *, lo: int, hi: int) -> list[bytes]:
        """The first `most` keys of the queues `[lo, hi)`: queue by queue, each from its oldest key on."""
        keys: list[bytes] = []
        for queue in range(lo, hi):
            if self.lengths[queue]:
                handle = queue
                for _ in range(min(self.lengths[queue], most - len(keys))):
                    handle = self._newer[handle]
                    keys.append(self._keys[handle])
        return keys

    def walk(self) -> Iterator[bytes]:
        """All keys in the same order. The queues may change meanwhile: a key that has left is missed, or a newer one stands in."""
        newer = self._newer[:]
        for queue in range(len(self.lengths)):
            handle = newer[queue]
            while handle != queue:
                if self._keys[handle]:
                    yield self._keys[handle]
                handle = newer[handle]

    def _link(self, handle: int, queue: int) -> None:
        newest = self._older[queue]
        self._older[handle] = newest
        self._newer[handle] = self._queues[handle] = queue
        self._newer[newest] = self._older[queue] = handle
        self.lengths[queue] += 1

    def _unlink(self, handle: int) -> None:
        older, newer = self._older[handle], self._newer[handle]
        self._newer[older] = newer
        self._older[newer] = older
        self.lengths[self._queues[handle]] -= 1
