"""The reads at one replica that wait for the disk, or for a log entry.

A parked read keeps its read index: any later state is fresh enough too. Other reads pass it, except for `pipelined`
ones on its slot, which could otherwise see an older state than a read that their client sent before them. For the
same reason, a pipelined read that goes to the leader takes the earlier reads of its slot along.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.shard.request import Consistency, Request
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.storage.fs.prefetch import Prefetcher

_STALE_OFFSET: Final = 2 * SLOT_COUNT


class ParkedReads:
    """Keeps reads until they can be served, and keeps pipelined reads behind them."""

    def __init__(self, prefetcher: Prefetcher, retry: Callable[[Request], None]) -> None:
        """`retry` must have a read tried again. It stays here until `remove`."""
        self.by_slot: dict[int, OrderedDict[Request, bool]] = {}
        """The queues of each slot, by `_queue_of`. A read maps to True if it waits only for the reads before it."""
        self._prefetcher = prefetcher
        self._retry = retry

    def __contains__(self, request: Request) -> bool:
        return request in self.by_slot.get(_queue_of(request), ())

    def is_behind(self, request: Request) -> bool:
        """Returns whether `request` must wait for an earlier read."""
        reads = self.by_slot.get(_queue_of(request)) if request.pipelined else None
        return reads is not None and next(iter(reads)) is not request

    def add(self, request: Request, *, is_cached: bool) -> None:
        """Parks a read until the requested pages are loaded or, if its pages are cached, until it is first in line."""
        self.by_slot.setdefault(_queue_of(request), OrderedDict())[request] = is_cached
        if not is_cached:
            self._prefetcher.wait(partial(self._on_loaded, request), request.deadline_ns)

    def keep_place(self, request: Request) -> None:
        """Keeps the place of a read that the caller will try again itself."""
        self.by_slot.setdefault(_queue_of(request), OrderedDict())[request] = False

    def remove_and_wake_next(self, request: Request) -> None:
        """Forgets a read that will not be served here, and retries the one that was only waiting for it."""
        if (following := self.remove(request)) is not None:
            self._retry(following)

    def remove(self, request: Request) -> Request | None:
        """Forgets a read, if it is parked. Returns the read that was only waiting for that, or None."""
        # A stale read has become linearizable if it was redirected.
        queue = _queue_of(request) if request in self else request.slot + _STALE_OFFSET
        reads = self.by_slot.get(queue)
        if reads is None or reads.pop(request, None) is None:
            return None
        if not reads:
            del self.by_slot[queue]
            return None
        first = next(iter(reads))
        was_behind, reads[first] = reads[first], False
        return first if was_behind else None

    def _on_loaded(self, request: Request) -> None:
        if request in self:
            self._retry(request)


def _queue_of(read: Request) -> int:
    """Returns the number of the read's queue. A slot has a second one for stale reads, which need no quorum."""
    return read.slot + _STALE_OFFSET if read.consistency is Consistency.STALE else read.slot
