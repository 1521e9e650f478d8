"""Keys in a few queues, each key in one: doubly linked rings in arrays. About 150 bytes and the key for each.

An `OrderedDict` does the same, but rebuilds its table again and again while keys come and go. With a million keys that would hold
the event loop for tens of milliseconds each time.
"""

from array import array
from collections.abc import Iterator
from typing import Final

TABLES: Final = 64
"""The index is divided into so many dicts, which are rebuilt one at a time."""
NOWHERE: Final = 0
"""The place of no key."""


class KeyQueues:
    """A key keeps its *place* while it is here. The first places hold no key: each joins the two ends of its queue."""

    def __init__(self, queues: int) -> None:
        self.count = 0
        self.lengths = [0] * queues
        self._places: list[dict[bytes, int]] = [{} for _ in range(TABLES)]
        self._keys = [b""] * queues
        self._queues = list(range(queues))
        self._older = array("I", range(queues))
        self._newer = array("I", range(queues))
        self._free: list[int] = []

    def place_of(self, key: bytes) -> int:
        """`NOWHERE` if the key is in no queue."""
        return self._places[hash(key) % TABLES].get(key, NOWHERE)

    def queue_of(self, place: int) -> int:
        return self._queues[place]

    def oldest(self, queue: int) -> int:
        """The place of its oldest key. The queue must not be empty."""
        return self._newer[queue]

    def add(self, key: bytes, queue: int) -> None:
        """Makes a key that is not here yet the newest of `queue`."""
        if self._free:
            place = self._free.pop()
            self._keys[place] = key
        else:
            place = len(self._keys)
            self._keys.append(key)
            self._queues.append(queue)
            self._older.append(0)
            self._newer.append(0)
        self._places[hash(key) % TABLES][key] = place
        self.count += 1
        self._link(place, queue)

    def move(self, place: int, queue: int) -> None:
        """Makes the key at `place` the newest of `queue`."""
        self._unlink(place)
        self._link(place, queue)

    def discard(self, key: bytes) -> None:
        """Does nothing if it is not here."""
        place = self._places[hash(key) % TABLES].pop(key, NOWHERE)
        if place != NOWHERE:
            self._unlink(place)
            self._keys[place] = b""
            self._free.append(place)
            self.count -= 1

    def first(self, most: int, *, lo: int, hi: int) -> list[bytes]:
        """The first `most` keys of the queues `[lo, hi)`: queue by queue, each from its oldest key on."""
        keys: list[bytes] = []
        for queue in range(lo, hi):
            if self.lengths[queue]:
                place = queue
                for _ in range(min(self.lengths[queue], most - len(keys))):
                    place = self._newer[place]
                    keys.append(self._keys[place])
        return keys

    def walk(self) -> Iterator[bytes]:
        """All keys in the same order. The queues may change meanwhile: a key that has left is missed, or a newer one stands in."""
        newer = self._newer[:]
        for queue in range(len(self.lengths)):
            place = newer[queue]
            while place != queue:
                if self._keys[place]:
                    yield self._keys[place]
                place = newer[place]

    def _link(self, place: int, queue: int) -> None:
        newest = self._older[queue]
        self._older[place] = newest
        self._newer[place] = self._queues[place] = queue
        self._newer[newest] = self._older[queue] = place
        self.lengths[queue] += 1

    def _unlink(self, place: int) -> None:
        older, newer = self._older[place], self._newer[place]
        self._newer[older] = newer
        self._older[newer] = older
        self.lengths[self._queues[place]] -= 1
