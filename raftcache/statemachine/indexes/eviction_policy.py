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
        """Starts to track a key that was stored before this policy was created, and last written `age` revisions
        (writes of the shard) before that.

        Such keys are evicted before all keys seen in use, the oldest first.
        """
        self._backfill(key, max(0, AGES - 1 - int(AGES_PER_DOUBLING * log2(1 + age))))

    def score(self, key: bytes) -> int:
        """Returns one byte with a tracked key's frequency data, for copying the order to another replica.

        For LRU it is 0.
        """
        return 0

    def add_copied(self, key: bytes, score: int) -> None:
        """Starts to track the next key of an eviction order that another replica has sent, so that a new policy need
        not start cold.

        `score` is the byte of frequency data that came with the key; LRU ignores it.
        """
        self._backfill(key, COPIED)

    def _backfill(self, key: bytes, queue: int) -> None:
        """Adds a key that is older than this policy to the eviction queue number `queue`, and counts it in
        `backfilled`.

        It does nothing if the policy tracks the key already.
        """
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
        """Sizes the admission window, the main queues and the frequency sketch for a namespace that has space for
        `capacity` keys and now holds `held`.

        Keys that cannot be evicted, because they have a lease, reduce the capacity.
        """
        leased = max(0, held - self.queues.count) if self.complete else 0
        capacity = max(1, min(capacity - leased, CAPACITY_MAX))
        self._window_max = max(1, capacity * WINDOW_PERCENT // 100)
        self._main_max = max(0, capacity - self._window_max)
        self._frequencies.resize(min(capacity, SKETCH_AHEAD * max(128, held)))

    def on_write(self, key: bytes) -> None:
        """Counts a use of `key`.

        A new key enters the admission window, where it must prove frequent enough to stay in the cache.
        """
        if not self.on_read(key):
            self._frequencies.record_use(key)
            self.queues.add(key, WINDOW)
            self._balance()

    def on_read(self, key: bytes) -> bool:
        """Counts a use of `key` if the policy tracks it, and returns whether it does.

        The key becomes the newest of the protected queue, or of the admission window if it is still there.
        """
        queues = self.queues
        handle = queues.handle_of(key)
        if handle != NO_HANDLE:
            self._frequencies.record_use(key)
            queues.move(handle, max(PROTECTED, queues.queue_of(handle)))
            self._balance()
        return handle != NO_HANDLE

    def discard(self, key: bytes) -> None:
        """Stops tracking a key that was removed or must not be evicted, which may let a key from the admission window
        take its place.
        """
        self.queues.discard(key)
        self._balance()

    def _balance(self) -> None:
        """Keeps W-TinyLFU's admission window and protected queue within their sizes, by moving at most one key from
        each to the probation queue (`USED`).

        A key that is more frequent than an eviction victim leaves the window only once that victim is removed.
        """
        queues = self.queues
        waiting = queues.lengths[WINDOW]
        if waiting > self._window_max and queues.count - waiting < self._main_max:
            queues.move(queues.oldest(WINDOW), USED)
        if queues.lengths[PROTECTED] * 100 > self._main_max * PROTECTED_PERCENT:
            queues.move(queues.oldest(PROTECTED), USED)

    def victims(self, most: int) -> list[bytes]:
        """Returns the next `most` keys to evict, in order, without removing them.

        Each key that overflows the admission window is compared with the next key of the main queues, and the less
        frequently used one is chosen.
        """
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
        """Returns one byte with the estimated use count of a tracked key and whether it is in the protected queue, for
        copying the eviction order to another replica.
        """
        protected = self.queues.queue_of(self.queues.handle_of(key)) == PROTECTED
        return self._frequencies.estimate(key) | (_IS_PROTECTED if protected else 0)

    def add_copied(self, key: bytes, score: int) -> None:
        """Starts to track the next key of an eviction order that another replica has sent.

        It takes the key's use count, and whether it is protected, from the byte `score`.
        """
        self._frequencies.add(key, max(0, (score & COUNT_MAX) - self._frequencies.estimate(key)))
        self._backfill(key, PROTECTED if score & _IS_PROTECTED else COPIED)
