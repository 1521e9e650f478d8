"""Reads the pages of collections for the Redis commands of one leader call, and counts what they cost.

The leader's state may advance while commands run. A page is therefore returned only if its collection is still the
version that the commands began with, so that they never see a mix of two versions.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftcache.errors import CollectionChanged, NotCached
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.limits import WORK_UNIT_BYTES, CostMeter
from raftcache.statemachine.collections.pager import PageSource
from raftcache.statemachine.model.collection_records import PAGES, id_of_root, page_prefix, page_record_key
from raftcache.statemachine.operations import KeyEntry
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE

PRELOAD_BYTES_MAX: Final = 1 << 20
"""`preload` gives up when it has read this much, because it takes one step, and elements may be large."""


class CollectionPages(PageSource):
    """Reads the stored pages of one version of a collection, and counts their cost in a leader call's `CostMeter`."""

    def __init__(self, reader: ReplicaReader, call: LeaderCall, meter: CostMeter, stored: KeyEntry | None) -> None:
        """`stored` is the key's entry as `reader` has returned it, or None for a new collection."""
        self.stored = stored
        self._reader = reader
        self._call = call
        self._meter = meter
        self._prefix = b""
        self._is_preloading = False
        self._preloaded_bytes = 0

    def read_page(self, number: int) -> bytes:
        """Returns a stored page.

        Raises: `CollectionChanged`; another `RaftCacheError` if the call exceeds a limit or this node no longer leads.
        """
        stored = self.stored
        assert stored is not None, f"a new collection has no page {number}"
        page = self._reader.page(stored, self._call.namespace, self._key_of(stored, number))
        if page is None:
            raise CollectionChanged("another client has changed the collection that the command reads")
        if self._is_preloading:  # The limit on work must not depend on what is cached.
            self._preloaded_bytes += len(page)
        else:
            self._meter.count_page_read(len(page))
        return page

    def _key_of(self, stored: KeyEntry, number: int) -> bytes:
        self._prefix = self._prefix or page_prefix(self._call.slot, id_of_root(stored.root))
        return page_record_key(self._prefix, number)

    def read_ahead(self, numbers: list[int], first: int, last: int) -> None:
        reader, stored = self._reader, self.stored
        if stored is not None and reader.is_cold() and not reader.request(self._key_of(stored, numbers[first]), PAGES):
            for number in numbers[min(first, last) : max(first, last) + 1]:
                reader.request(self._key_of(stored, number), PAGES)

    def preload(self, look_up: Callable[[Any], object], items: list[Any], at: int) -> None:
        """Waits for the pages of `LOOKUPS_AT_ONCE` items together, at each multiple of that position."""
        if at % LOOKUPS_AT_ONCE or at + 1 == len(items) or self.stored is None or not self._reader.is_cold():
            return
        wait, missing = self._reader.wait_for_pages, items[at : at + LOOKUPS_AT_ONCE]
        self._preloaded_bytes = 0
        while missing := [item for item in missing if self._misses(look_up, item)]:
            if wait is None:
                raise NotCached("the command needs pages that are being read from the disk")
            wait()

    def _misses(self, look_up: Callable[[Any], object], item: Any) -> bool:
        """Returns whether `look_up(item)` has had to request a page."""
        self._is_preloading = True
        try:
            if self._preloaded_bytes < PRELOAD_BYTES_MAX:
                self._reader.call_without_waiting(partial(look_up, item))
        except NotCached:
            return True
        finally:
            self._is_preloading = False
        return False

    def count_kept_page(self, size: int, items: int) -> None:
        self._meter.count_kept_page(size, items)

    def pace(self) -> None:
        if not self._is_preloading:
            self._meter.pace(WORK_UNIT_BYTES // 2)

    def count_changed_page(self) -> None:
        self._meter.changed_pages += 1

    def count_added_bytes(self, size: int) -> None:
        self._meter.count_write(size, replaced=0)
