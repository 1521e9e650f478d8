"""Reads the pages of collections for the Redis commands of one leader call, and counts what they cost.

The leader's state may advance while commands run. A page is therefore returned only if its collection is still the
version that the commands began with, so that they never see a mix of two versions.
"""

from raftcache.errors import CollectionChanged
from raftcache.gateway.redis.execution.leader_call import LeaderCall
from raftcache.gateway.redis.execution.limits import CostMeter
from raftcache.node.leader_reader import LeaderReader
from raftcache.statemachine.collections.pager import PageSource
from raftcache.statemachine.model.collection_records import PAGES, id_of_root, page_prefix, page_record_key
from raftcache.statemachine.operations import KeyEntry


class CollectionPages(PageSource):
    """Reads the stored pages of one version of a collection, and counts their cost in a leader call's `CostMeter`."""

    def __init__(self, reader: LeaderReader, call: LeaderCall, meter: CostMeter, stored: KeyEntry | None) -> None:
        """`stored` is the key's entry as `reader` has returned it, or None for a new collection."""
        self.stored = stored
        self._reader = reader
        self._call = call
        self._meter = meter
        self._prefix = b""

    def read_page(self, number: int) -> bytes:
        """Returns a stored page.

        Raises: `CollectionChanged`; another `RaftCacheError` if the call exceeds a limit or this node no longer leads.
        """
        stored = self.stored
        assert stored is not None, f"a new collection has no page {number}"
        self._prefix = self._prefix or page_prefix(self._call.slot, id_of_root(stored.root))
        page = self._reader.page(stored, self._call.namespace, page_record_key(self._prefix, number))
        if page is None:
            raise CollectionChanged("another client has changed the collection that the command reads")
        self._meter.count_page_read(len(page))
        return page

    def read_ahead(self, numbers: list[int]) -> None:
        if self._reader.is_cold():
            for number in numbers:
                self._reader.request(page_record_key(self._prefix, number), PAGES)

    def count_kept_page(self, size: int, items: int) -> None:
        """Counts a page of about `size` bytes that stays in memory. Raises: `BatchTooLarge`, `Overloaded`."""
        self._meter.count_kept_page(size, items)

    def count_changed_page(self) -> None:
        """Counts a page that will have to be written. Raises: `BatchTooLarge`."""
        self._meter.count_changed_page()

    def count_added_bytes(self, size: int) -> None:
        """Counts `size` bytes that the change adds to the log. Raises: `BatchTooLarge`, `Overloaded`."""
        self._meter.count_write(size, replaced=0)
