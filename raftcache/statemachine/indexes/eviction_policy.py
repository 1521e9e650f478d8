"""What one replica knows about the use of one namespace's keys, from which a leader chooses the keys to evict.

A policy lives in memory on every replica. It decides no state, so replicas may differ in it. It has two sources of
victims:

- An *order* ranks every key exactly, but needs memory for each (`eviction_order.py`). It exists only while it fits
  into the node's budget, and names victims only when it is complete.
- Otherwise the leader samples the stored keys, and takes those with the least credit in the `UseSketch`.

The sketch sees every use even while there is an order. So the order can be dropped at any moment, and the hot keys are
still known.

A victim leaves the policy only when it is used or removed, so asking twice gives the same keys, and a lost proposal
does no harm.
"""

from itertools import islice

from raftcache.statemachine.indexes.eviction_order import LruOrder, S3FifoOrder
from raftcache.statemachine.indexes.use_sketch import UseSketch


class EvictionPolicy:
    """The LRU or S3-FIFO policy of one namespace at one replica. It starts without an order."""

    def __init__(self, sketch_size: int = 1, *, is_s3fifo: bool, is_volatile: bool = False) -> None:
        self.is_s3fifo = is_s3fifo
        self.is_volatile = is_volatile
        """Whether the policy tracks only keys with a TTL."""
        self.sketch = UseSketch(sketch_size, counts_uses=is_s3fifo)
        self.is_sketch_complete = False
        """Whether the sketch has what other replicas could tell about the time before this policy was created."""
        self.awaits_peers = True
        """Whether another replica may still report keys as used, by sending its sketch or its first order."""
        self.order: LruOrder | None = None
        self.candidates: dict[bytes, tuple[int, int]] = {}
        """The evictable keys of the sample in progress, each with its credit and the revision of its last write."""
        self.sampled_victims: dict[bytes, None] = {}
        """The keys that finished samples have chosen, in the order in which to evict them."""

    @property
    def has_complete_order(self) -> bool:
        return self.order is not None and self.order.is_complete

    def begin_order(self) -> LruOrder:
        """Gives the policy an empty order, and returns it."""
        order = self.order = S3FifoOrder() if self.is_s3fifo else LruOrder()
        return order

    def tracks(self, *, expiry_ms: int, lease: int) -> bool:
        """Returns whether a key with this expiry and lease may be evicted, where 0 means none."""
        return not lease and (expiry_ms != 0 or not self.is_volatile)

    def on_use(self, key: bytes, is_new: bool = False) -> None:
        """Records a read or a write of a key that the policy `tracks`. `is_new` says that the write has created it."""
        self.sketch.add_use(key, is_new)
        self._spare(key)
        if self.order is not None:
            self.order.on_write(key)

    def on_reported_read(self, key: bytes) -> bool:
        """Records a read elsewhere, of a key that may be gone. Returns False if the key is known not to be tracked."""
        order = self.order
        if order is not None and not order.on_read(key) and order.is_complete:
            return False
        self.sketch.add_use(key, False)
        self._spare(key)
        return True

    def on_evicted(self, key: bytes) -> None:
        """Stops tracking a key whose eviction was applied from the log."""
        self._spare(key)
        if self.order is not None:
            self.order.on_evicted(key)

    def discard(self, key: bytes) -> None:
        """Stops tracking a key that was deleted or has expired, or that must not be evicted."""
        self._spare(key)
        if self.order is not None:
            self.order.discard(key)

    def victims(self, most: int) -> list[bytes]:
        """Returns up to `most` keys to evict, in order. Without a complete order, these are only the sampled ones."""
        order = self.order
        if order is not None and order.is_complete:
            return order.victims(most)
        return list(islice(self.sampled_victims, most))

    def _spare(self, key: bytes) -> None:
        """Withdraws a key from the samples, because what they have found out about it is no longer true."""
        if self.candidates:
            self.candidates.pop(key, None)
        if self.sampled_victims:
            self.sampled_victims.pop(key, None)
