"""Tunes Python's garbage collector, and runs its full collections.

Requests and connections leave no reference cycles, but replaced state machines and some libraries do. Python collects
such old objects only after the number of objects has grown a lot, which may never happen under a steady load.
"""

import gc
import sys
from collections.abc import Callable

from raftcache.clock import NS_PER_MS, NS_PER_SECOND, Clock
from raftcache.server.system.memory import MemoryMonitor, memory_reserve, trim_heap

THRESHOLDS = (10_000, 5, 1 << 30)
"""With the defaults (700, 10, 10) the collector takes up to a tenth of a busy node's CPU time, in pauses of 10 to 30 ms.
With these, a collection of the middle generation visits up to 10,000 * 5 objects, which takes 35 ms. Python starts no
full one, because it would do so just when a large call holds millions of objects.
"""
INTERVAL_NS_MIN = 10 * NS_PER_SECOND
INTERVAL_FACTOR = 1000
"""The least time between two full collections, as a multiple of what one takes."""
LONG_COLLECTION_NS = 25 * NS_PER_MS
"""Longer collections are rarer still, unless memory is short: one of 35 ms is repeated after 70 s, and one of 300 ms
after an hour. They block the event loop for about a microsecond per object.
"""
SURGE_BLOCKS = 200_000
SETTLED_BLOCKS_PER_SECOND = 2_000
"""A collection waits while the process has `SURGE_BLOCKS` more blocks of memory than usual, as during a large call. Blocks
that stay become usual at this rate.
"""
URGENT_INTERVAL_FACTOR = 4
"""Replaces `INTERVAL_FACTOR` when the node is about to reject writes. It leaves most of the time to serve requests, even
if memory runs out again and again.
"""
FULL_INTERVAL_FACTOR = 50
FULL_INTERVAL_NS_MIN = NS_PER_SECOND
"""These apply while the node rejects writes although it has collected, so that it notices new garbage within seconds."""


class GarbageCollector:
    """Runs full collections as often as their cost allows, and before the node rejects writes for lack of memory."""

    def __init__(self, memory: MemoryMonitor, clock: Clock, cpu_ns: Callable[[], int]) -> None:
        self._memory = memory
        self._clock = clock
        self._cpu_ns = cpu_ns
        self._collected_at_ns, self._cost_ns = clock.monotonic_ns(), 0
        self._usual_blocks, self._counted_at_ns = sys.maxsize, clock.monotonic_ns()
        self._is_full = False
        """Whether a collection has left too little memory for writes, and there has not been enough since."""

    def start(self, open_replicas: Callable[[], None]) -> None:
        """Exempts the present objects from all collections, but not the replicas, which may be replaced."""
        gc.collect()
        gc.freeze()
        open_replicas()
        gc.set_threshold(*THRESHOLDS)
        self._usual_blocks = sys.getallocatedblocks()

    def free_bytes(self) -> int:
        """Returns `MemoryMonitor.free_bytes`, after a collection if the node would reject writes with so little."""
        free, reserve = self._memory.free_bytes(), memory_reserve(self._memory.limit_bytes)
        # `SpaceGuard` accepts writes again only with a quarter more.
        needed = reserve + reserve // 4 if self._is_full else reserve
        if free >= needed:
            self._is_full = False
            return free
        interval_ns = URGENT_INTERVAL_FACTOR * self._cost_ns
        if self._is_full:
            interval_ns = max(FULL_INTERVAL_FACTOR * self._cost_ns, FULL_INTERVAL_NS_MIN)
        if self._clock.monotonic_ns() - self._collected_at_ns >= interval_ns:
            self._collect()
            free = self._memory.free_bytes()
            self._is_full = free < needed
        return free

    def maybe_collect(self) -> None:
        """Runs a full collection if one is due."""
        now_ns, factor = self._clock.monotonic_ns(), INTERVAL_FACTOR
        if now_ns - self._counted_at_ns < INTERVAL_NS_MIN:
            return
        blocks = sys.getallocatedblocks()
        settled = SETTLED_BLOCKS_PER_SECOND * (now_ns - self._counted_at_ns) // NS_PER_SECOND
        self._usual_blocks, self._counted_at_ns = min(blocks, self._usual_blocks + settled), now_ns
        if not self._memory.is_short():
            if blocks > self._usual_blocks + SURGE_BLOCKS:
                return
            factor *= 1 + self._cost_ns // LONG_COLLECTION_NS
        if now_ns - self._collected_at_ns >= factor * self._cost_ns:
            self._collect()

    def _collect(self) -> None:
        """Runs a full collection, and returns the free memory to the kernel."""
        self._collected_at_ns, began_ns = self._clock.monotonic_ns(), self._cpu_ns()
        gc.collect()
        trim_heap()
        self._cost_ns = self._cpu_ns() - began_ns
