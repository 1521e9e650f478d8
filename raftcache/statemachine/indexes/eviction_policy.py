"""The eviction policies, which order a namespace's keys: `EvictionPolicy` is LRU, and `TinyLfuPolicy` is W-TinyLFU.

A policy lives in memory on every replica. It tells the leader which keys to propose for eviction and decides no state,
so replicas may differ in it.

    victims ◄── found in the records, by age ◄── copied from a replica ◄── USED ◄── PROTECTED
                                                                            ▲
                                                               new keys ► WINDOW     (the last two: W-TinyLFU only)

Rules of this file:
- Asking for victims changes nothing. A key leaves the policy when the log removes it. So a follower's order tracks the
  leader's, and a lost proposal leaves no trace.
- Keys that existed before the policy was created are *backfilled* later. They are evicted before all keys that the
  policy has seen in use.
"""

from math import log2
from typing import Final

from raftcache.statemachine.indexes.key_queues import NO_HANDLE, KeyQueues
from raftcache.statemachine.indexes.sketch import COUNT_MAX, CountMinSketch

AGES_PER_DOUBLING: Final = 4
AGES: Final = 32 * AGES_PER_DOUBLING
"""The number of queues for backfilled keys of which only the last write is known.

The ages within one queue differ by a fifth.
"""
COPIED: Final = AGES
USED: Final = AGES + 1
PROTECTED: Final = AGES + 2
WINDOW: Final = AGES + 3

WINDOW_PERCENT: Final = 1
"""The size of W-TinyLFU's admission window as a percentage of the capacity, as in the paper."""
PROTECTED_PERCENT: Final = 80
"""The size of W-TinyLFU's protected queue as a percentage of the capacity outside the window, as in the paper."""
SKETCH_AHEAD: Final = 8
"""The sketch is sized for at most this many times the current number of keys, so a generous quota costs no memory."""
CAPACITY_MAX: Final = 1 << 32
"""The most keys that a policy can track, because `KeyQueues` has 32-bit handles."""
_IS_PROTECTED: Final = COUNT_MAX + 1


class EvictionPolicy:
    """The order in which to evict the keys of one namespace.

    This base class evicts the least recently used key first (LRU).
    """

    def __init__(self) -> None:
        self.queues = KeyQueues(WINDOW + 1)
        self.complete = False
        """Whether the backfill has finished, so that the policy tracks every key that may be evicted."""
        self.backfilled = 0
        """How many older keys were backfilled.

        Until the policy is complete, the leader lowers it by the victims that it chooses.
        """

    def resize(self, capacity: int, *, held: int) -> None:
        """Tells the policy that `capacity` keys fit into the namespace, and that it now holds `held` keys.

        LRU ignores this.
        """

    def on_write(self, key: bytes) -> None:
        """Records a use of `key`, and starts to track the key if it is new."""
        if not self.on_read(key):
            self.queues.add(key, USED)

    def on_read(self, key: bytes) -> bool:
        """Records a use of `key` if the policy tracks it, and returns whether it does."""
        handle = self.queues.handle_of(key)
        if handle != NO_HANDLE:
            self.queues.move(handle, USED)
        return handle != NO_HANDLE

    def discard(self, key: bytes) -> None:
        """Stops tracking a key that was removed, or that must not be evicted."""
        self.queues.discard(key)

    def victims(self, most: int) -> list[bytes]:
        """Returns the next `most` keys to evict, in order, or all keys if there are fewer. It does not remove them."""
        return self.queues.first(most, lo=0, hi=WINDOW)

    # --- Backfill -----------------------------------------------------------------------------------------------------

    def add_found(self, key: bytes, age: int) -> None:
        """Backfills a stored key that was last written `age` revisions before this policy was created.

        Older keys are evicted first.
        """
        self._backfill(key, max(0, AGES - 1 - int(AGES_PER_DOUBLING * log2(1 + age))))

    def score(self, key: bytes) -> int:
        """Returns one byte with a tracked key's frequency data, for copying the order to another replica.

        For LRU it is 0.
        """
        return 0

    def add_copied(self, key: bytes, score: int) -> None:
        """Backfills the next key of another replica's eviction order, with the one-byte score that this replica sent
        for it.
        """
        self._backfill(key, COPIED)

    def _backfill(self, key: bytes, queue: int) -> None:
        """Adds `key` to `queue` as a backfilled key, unless the policy tracks it already."""
        if self.queues.handle_of(key) == NO_HANDLE:
            self.queues.add(key, queue)
            self.backfilled += 1


class TinyLfuPolicy(EvictionPolicy):
    """The W-TinyLFU eviction policy, which keeps the most frequently used keys (Einziger et al. 2017, section 4).

    New keys pass through a small window. To stay, a key must be more frequent than the one that would be evicted
    instead. Keys that are used again after that are protected.
    """

    def __init__(self) -> None:
        super().__init__()
        self._frequencies = CountMinSketch()
        self._window_max = 1
        self._main_max = 0
        """The most keys in all queues together, without the window."""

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
        handle = queues.handle_of(key)
        if handle != NO_HANDLE:
            self._frequencies.record_use(key)
            queues.move(handle, max(PROTECTED, queues.queue_of(handle)))
            self._balance()
        return handle != NO_HANDLE

    def discard(self, key: bytes) -> None:
        self.queues.discard(key)
        self._balance()

    def _balance(self) -> None:
        """Moves at most one key out of the window and one out of the protected queue, if they are too long.

        A key that won against a victim leaves the window once that victim is removed.
        """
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
