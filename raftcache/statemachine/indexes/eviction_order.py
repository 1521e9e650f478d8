"""The eviction orders, which rank every evictable key of a namespace: `LruOrder` and `S3FifoOrder`.

    LRU:      victims ◄── found in the records ◄── copied from a replica ◄── MAIN ◄── every use

    S3-FIFO:  victims ◄── found in the records ◄── CHOSEN ◄─┬── SMALL ◄── new keys
                                                            │     ▼ used
                                                            └── MAIN ◄── used, or back soon after its eviction

Rules of this file:
- A key leaves the order only when the log removes it, and asking twice for victims gives the same keys.
- A follower takes the leader's steps when it applies an eviction, so its order tracks the leader's.
- Keys that existed before the order was created are *backfilled* later. Those that are found in the records are ranked
  by their credit in the `UseSketch`, or by their age if they have none.
"""

from math import log2
from typing import Final

from raftcache.statemachine.indexes.ghost_queue import GhostQueue
from raftcache.statemachine.indexes.key_queues import NO_HANDLE, KeyQueues
from raftcache.statemachine.indexes.use_sketch import NEW_CREDIT, USE_CREDIT

AGES_PER_DOUBLING: Final = 4
AGES: Final = 32 * AGES_PER_DOUBLING
"""The number of queues for backfilled keys, by the age of their last write. Ages in one differ by up to 20 %."""
FROM_PEER: Final = AGES + USE_CREDIT
"""The index of LRU's queue for the keys that are copied from another replica's order. Between the queues by age and this
one there is a queue for each credit.
"""
CHOSEN: Final = FROM_PEER + 1
"""The index of S3-FIFO's queue for the keys that are chosen as victims but not evicted yet."""
SMALL: Final = FROM_PEER + 2
"""The index of S3-FIFO's queue for new keys."""
MAIN: Final = FROM_PEER + 3
"""The queue of the keys that were used since the order was created (LRU), or were used again (S3-FIFO)."""

SMALL_PERCENT: Final = 10
"""The size of S3-FIFO's small queue as a percentage of all keys, as in the paper."""
USES_MAX: Final = 3
"""The most uses of a key that S3-FIFO counts, as in the paper."""
MOVES_PER_VICTIM: Final = 16
"""How many recently used keys S3-FIFO may requeue, on average, while it looks for one key to evict. Without a limit,
that search could take three passes over all keys.
"""
MOVES_SAVED_MAX: Final = 4096
"""The most moves (see `MOVES_PER_VICTIM`) that S3-FIFO may save up while keys to evict are easy to find. That many
moves take about 2 ms.
"""
_QUEUE_SHIFT: Final = 2


class LruOrder:
    """The order in which LRU evicts the keys of one namespace. As the base of `S3FifoOrder`, it is the type of both."""

    def __init__(self) -> None:
        self.queues = KeyQueues(MAIN + 1)
        self.is_complete = False
        """Whether the backfill has finished, so that the order has every key that may be evicted."""

    def on_write(self, key: bytes) -> None:
        """Records a use of `key`, and starts to track the key if it is new."""
        if not self.on_read(key):
            self.queues.add(key, MAIN)

    def on_read(self, key: bytes) -> bool:
        """Records a use of `key` if the order tracks it, and returns whether it does."""
        handle = self.queues.handle_of(key)
        if handle != NO_HANDLE:
            self.queues.move(handle, MAIN)
        return handle != NO_HANDLE

    def on_evicted(self, key: bytes) -> None:
        """Stops tracking a key whose eviction was applied from the log."""
        self.queues.discard(key)

    def discard(self, key: bytes) -> None:
        """Stops tracking a key that was deleted or has expired, or that must not be evicted."""
        self.queues.discard(key)

    def victims(self, most: int) -> list[bytes]:
        """Returns the next `most` keys to evict, in order, or all keys if there are fewer. It does not remove them."""
        return self.queues.first(most, end=MAIN + 1)

    # --- Backfill -----------------------------------------------------------------------------------------------------

    def add_stored(self, key: bytes, *, credit: int, age: int) -> None:
        """Backfills a key with this credit that was last written `age` revisions before this order was created."""
        by_age = max(0, AGES - 1 - int(AGES_PER_DOUBLING * log2(1 + age)))
        self._backfill(key, AGES - 1 + min(credit, USE_CREDIT) if credit else by_age)

    def score(self, key: bytes) -> int:
        """Returns a tracked key's eviction state as a number, which another replica passes to `add_from_peer`."""
        return 0

    def add_from_peer(self, key: bytes, score: int) -> None:
        """Backfills the next key of another replica's eviction order, so that a new order need not start cold."""
        self._backfill(key, FROM_PEER)

    def _backfill(self, key: bytes, queue: int) -> None:
        """Puts a key that is older than this order into `queue`, unless it is already ranked by its use."""
        if self.queues.handle_of(key) == NO_HANDLE:
            self.queues.add(key, queue)


class S3FifoOrder(LruOrder):
    """The S3-FIFO eviction policy (Yang et al., "FIFO Queues are All You Need for Cache Eviction", SOSP 2023).

    New keys pass through a small queue, and most are evicted at its end. Keys that were used meanwhile, or that come
    back soon after their eviction, go to the main queue. There each use earns a key one more pass through the queue. A
    use only raises a counter, and moves nothing.

    One use promotes a key to the main queue, whereas the paper's pseudocode requires two. On public traces, the hit
    rate is the same or higher.
    """

    def __init__(self) -> None:
        super().__init__()
        self._ghosts = GhostQueue()
        """The keys that were lately evicted from the small queue, as many as the main queue holds when it is full."""
        self._moves_left = MOVES_SAVED_MAX

    def on_write(self, key: bytes) -> None:
        """Counts a use of `key`. A new key enters the small queue, or the main queue if it was evicted lately."""
        if not self.on_read(key):
            self.queues.add(key, MAIN if self._ghosts.take(key) else SMALL)

    def on_read(self, key: bytes) -> bool:
        """Counts a use of a tracked key. A key that was about to be evicted goes to the main queue instead."""
        queues = self.queues
        handle = queues.handle_of(key)
        if handle == NO_HANDLE:
            return False
        uses = queues.marks[handle]
        if uses < USES_MAX:
            if queues.queue_of(handle) < SMALL:
                queues.move(handle, MAIN)
            else:
                queues.marks[handle] = uses + 1
        return True

    def on_evicted(self, key: bytes) -> None:
        """Stops tracking a key whose eviction was applied from the log.

        If another replica chose the key, this replica chooses a victim too, to keep its queues in step. Both choose the
        same key if they have seen the same uses. If they differ, this replica's choice stays in `CHOSEN`, and is
        evicted first should this replica become leader.
        """
        queues = self.queues
        handle = queues.handle_of(key)
        if queues.queue_of(handle) >= SMALL:
            self._choose_victim()
            if queues.queue_of(handle) == SMALL:
                self._remember(key)
        queues.discard(key)

    def victims(self, most: int) -> list[bytes]:
        """Returns up to `most` keys to evict. Later calls return a key again until it is accessed or removed."""
        queues = self.queues
        chosen = queues.count - queues.lengths[SMALL] - queues.lengths[MAIN]
        for _ in range(min(most, queues.count) - chosen):
            self._choose_victim()
        return queues.first(most, end=SMALL)

    def _choose_victim(self) -> None:
        """Moves the oldest unused key of the small or the main queue to `CHOSEN`. Used keys that it skips go to the end
        of the main queue. The two queues must not both be empty.

        Each skip spends one of `_moves_left`. When none are left, the oldest key is chosen even if it was used, from
        the small queue if possible.
        """
        queues, lengths = self.queues, self.queues.lengths
        small_max = max(1, (lengths[SMALL] + lengths[MAIN]) * SMALL_PERCENT // 100)
        self._moves_left = min(self._moves_left + MOVES_PER_VICTIM, MOVES_SAVED_MAX)
        while True:
            from_small = lengths[SMALL] > (small_max if self._moves_left else 1) or not lengths[MAIN]
            handle = queues.oldest(SMALL if from_small else MAIN)
            uses = queues.marks[handle]
            if not uses or not self._moves_left:
                break
            queues.marks[handle] = 0 if from_small else uses - 1
            queues.move(handle, MAIN)
            self._moves_left -= 1
        queues.marks[handle] = 0
        queues.move(handle, CHOSEN)
        if from_small:
            self._remember(queues.key_of(handle))

    def _remember(self, key: bytes) -> None:
        lengths = self.queues.lengths
        self._ghosts.add(key, (lengths[SMALL] + lengths[MAIN]) * (100 - SMALL_PERCENT) // 100)

    def add_stored(self, key: bytes, *, credit: int, age: int) -> None:
        """A key with more credit than a new one was used again, so it enters the main queue."""
        if credit > NEW_CREDIT:
            self.add_from_peer(key, (MAIN - CHOSEN) << _QUEUE_SHIFT | min(USES_MAX, credit // USE_CREDIT))
        else:
            super().add_stored(key, credit=credit, age=age)

    def score(self, key: bytes) -> int:
        """Returns the queue and the use count of a tracked key as one small number."""
        handle = self.queues.handle_of(key)
        return max(0, self.queues.queue_of(handle) - CHOSEN) << _QUEUE_SHIFT | self.queues.marks[handle]

    def add_from_peer(self, key: bytes, score: int) -> None:
        """Adds a key with the queue and use count that another replica's `score` encodes. A key that is tracked already
        gets the higher of the two counts, and the queue that is evicted later.
        """
        queues, queue = self.queues, min(MAIN, CHOSEN + (max(0, score) >> _QUEUE_SHIFT))
        self._backfill(key, queue)
        handle = queues.handle_of(key)
        if queues.queue_of(handle) < queue:
            queues.move(handle, queue)
        if queue >= SMALL:
            queues.marks[handle] = max(queues.marks[handle], score & USES_MAX)
