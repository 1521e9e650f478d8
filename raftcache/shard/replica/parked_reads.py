"""The reads at one replica that wait for the disk.

A parked read keeps its read index: any later state is fresh enough too. Other reads pass it, except for `pipelined`
ones on its slot. If those passed it, their gateway would have to repeat them.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from raftcache.shard.request import Request
from raftcache.storage.fs.prefetch import Prefetcher


class ParkedReads:
    """Keeps reads until their pages are loaded, and keeps pipelined reads behind them."""

    def __init__(self, prefetcher: Prefetcher, retry: Callable[[Request], None]) -> None:
        """`retry` must have a read tried again. It stays here until `remove`."""
        self.by_slot: dict[int, OrderedDict[Request, bool]] = {}
        """The reads of each slot in order of arrival, each with whether it waits only for those before it."""
        self._prefetcher = prefetcher
        self._retry = retry

    def __contains__(self, request: Request) -> bool:
        return request in self.by_slot.get(request.slot, ())

    def is_behind(self, request: Request) -> bool:
        """Returns whether `request` must wait for an earlier read."""
        reads = self.by_slot.get(request.slot) if request.pipelined else None
        return reads is not None and next(iter(reads)) is not request

    def add(self, request: Request, *, is_cached: bool) -> None:
        """Parks a read until the requested pages are loaded or, if its pages are cached, until it is first in line."""
        self.by_slot.setdefault(request.slot, OrderedDict())[request] = is_cached
        if not is_cached:
            self._prefetcher.wait(partial(self._on_loaded, request), request.deadline_ns)

    def remove(self, request: Request) -> Request | None:
        """Forgets a read, if it is parked. Returns the read that was only waiting for that, or None."""
        reads = self.by_slot.get(request.slot)
        if reads is None or reads.pop(request, None) is None:
            return None
        if not reads:
            del self.by_slot[request.slot]
            return None
        first = next(iter(reads))
        was_behind, reads[first] = reads[first], False
        return first if was_behind else None

    def _on_loaded(self, request: Request) -> None:
        if request in self:
            self._retry(request)
