"""The keys of a namespace in the order in which to evict them: `EvictionPolicy` is LRU, `TinyLfuPolicy` is W-TinyLFU.

A ranking lives in memory, on every replica. It tells the leader what to propose and decides no state, so replicas may differ in it.

    victims ◄── found in the records, by age ◄── copied from a replica ◄── USED ◄── PROTECTED
                                                                            ▲
                                                               new keys ► WINDOW           (the last two: W-TinyLFU only)

Rules of this file:
- asking for victims changes nothing. A key leaves when the log removes it, so a follower's ranking goes the same way as the
  leader's, and a proposal that is lost leaves no trace;
- keys that are older than the ranking are added later, and stand before all that it has seen in use.
"""

from math import log2
from typing import Final

from raftcache.statemachine.indexes.key_queues import NO_HANDLE, KeyQueues
from raftcache.statemachine.indexes.sketch import COUNT_MAX, CountMinSketch

AGES_PER_DOUBLING: Final = 4
AGES: Final = 32 * AGES_PER_DOUBLING
"""Queues for keys of which only the last write is known. The ages in one queue differ by a fifth."""
COPIED: Final = AGES
USED: Final = AGES + 1
PROTECTED: Final = AGES + 2
WINDOW: Final = AGES + 3

WINDOW_PERCENT: Final = 1
PROTECTED_PERCENT: Final = 80
"""Of the capacity, and of the rest of it; from the paper."""
SKETCH_AHEAD: Final = 8
"""The sketch is made for at most so many times the keys that there are: a generous limit costs no memory."""
CAPACITY_MAX: Final = 1 << 32
"""`KeyQueues` has no more places."""
_IS_PROTECTED: Final = COUNT_MAX + 1


class EvictionPolicy:
    """Least recently used first."""

    def __init__(self) -> None:
        self.queues = KeyQueues(WINDOW + 1)
        self.complete = False
        """Whether it has every key that may be evicted."""
        self.backfilled = 0
        """Older keys that were added. Until it is complete, the leader uses them up by choosing victims."""

    def resize(self, capacity: int, *, held: int) -> None:
        """So many keys fit into the namespace, and so many are there."""

    def on_write(self, key: bytes) -> None:
        """The key is used, and may be new."""
        if not self.on_read(key):
            self.queues.add(key, USED)

    def on_read(self, key: bytes) -> bool:
        """The key is used. Returns False, and does nothing, if it is not ranked."""
        place = self.queues.handle_of(key)
        if place != NO_HANDLE:
            self.queues.move(place, USED)
        return place != NO_HANDLE

    def discard(self, key: bytes) -> None:
        """The key is gone, or must not be evicted."""
        self.queues.discard(key)

    def victims(self, most: int) -> list[bytes]:
        """The next keys to evict, in order; fewer than `most` only if there are no others."""
        return self.queues.first(most, lo=0, hi=WINDOW)

    # --- Keys that are older than the ranking -------------------------------------------------------------------------

    def add_found(self, key: bytes, age: int) -> None:
        """Adds a key that was last written `age` revisions before the ranking began."""
        self._backfill(key, max(0, AGES - 1 - int(AGES_PER_DOUBLING * log2(1 + age))))

    def score(self, key: bytes) -> int:
        """What is known of a ranked key beside its position, in one byte."""
        return 0

    def add_copied(self, key: bytes, score: int) -> None:
        """Adds the next key of another replica's ranking."""
        self._backfill(key, COPIED)

    def _backfill(self, key: bytes, queue: int) -> None:
        if self.queues.handle_of(key) == NO_HANDLE:
            self.queues.add(key, queue)
            self.backfilled += 1


class TinyLfuPolicy(EvictionPolicy):
    """W-TinyLFU (see `sketch.py`, section 4 of the paper). New keys pass through a small window. To stay, a key must be more
    frequent than the one that would go in its place. Keys that are used again after that are protected."""

    def __init__(self) -> None:
        super().__init__()
        self._frequencies = CountMinSketch()
        self._window_max = 1
        self._main_max = 0
        """Of all queues but the window."""

    def resize(self, capacity: int, *, held: int) -> None:
        leased = max(0, held - self.queues.count) if self.complete else 0
        capacity = max(1, min(capacity - leased, CAPACITY_MAX))
        self._window_max = max(1, capacity * WINDOW_PERCENT // 100)
        self._main_max = max(0, capacity - self._window_max)
        self._frequencies.resize(min(capacity, SKETCH_AHEAD * max(128, held)))

    def on_write(self, key: bytes) -> None:
        if not self.on_read(key):
            self._frequencies.record_use(key)
            self.queues.add(key, WINDOW)
            self._balance()

    def on_read(self, key: bytes) -> bool:
        queues = self.queues
        place = queues.handle_of(key)
        if place != NO_HANDLE:
            self._frequencies.record_use(key)
            queues.move(place, max(PROTECTED, queues.queue_of(place)))
            self._balance()
        return place != NO_HANDLE

    def discard(self, key: bytes) -> None:
        self.queues.discard(key)
        self._balance()

    def _balance(self) -> None:
        """One step towards the queues' proper lengths. A key that has won against a victim leaves the window when that is gone."""
        queues = self.queues
        waiting = queues.lengths[WINDOW]
        if waiting > self._window_max and queues.count - waiting < self._main_max:
            queues.move(queues.oldest(WINDOW), USED)
        if queues.lengths[PROTECTED] * 100 > self._main_max * PROTECTED_PERCENT:
            queues.move(queues.oldest(PROTECTED), USED)

    def victims(self, most: int) -> list[bytes]:
        queues, frequencies = self.queues, self._frequencies
        residents = queues.first(most, lo=0, hi=WINDOW)
        window = queues.first(most, lo=WINDOW, hi=WINDOW + 1)
        candidates = max(0, queues.lengths[WINDOW] - self._window_max)
        losers: list[bytes] = []
        winners: list[bytes] = []
        to_beat = -1
        for candidate in window[:candidates]:
            if to_beat < 0:
                to_beat = frequencies.estimate(residents[len(winners)]) if len(winners) < len(residents) else COUNT_MAX
            if frequencies.estimate(candidate) > to_beat:
                losers.append(residents[len(winners)])
                winners.append(candidate)
                to_beat = -1
            else:
                losers.append(candidate)
        return (losers + residents[len(winners) :] + winners + window[candidates:])[:most]

    def score(self, key: bytes) -> int:
        protected = self.queues.queue_of(self.queues.handle_of(key)) == PROTECTED
        return self._frequencies.estimate(key) | (_IS_PROTECTED if protected else 0)

    def add_copied(self, key: bytes, score: int) -> None:
        self._frequencies.add(key, max(0, (score & COUNT_MAX) - self._frequencies.estimate(key)))
        self._backfill(key, PROTECTED if score & _IS_PROTECTED else COPIED)
