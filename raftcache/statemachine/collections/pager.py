"""Gives the trees of one collection their pages: it reads stored ones, numbers new ones and lists freed ones."""

from collections.abc import Callable
from typing import Any


class PageSource:
    """Reads the stored pages of one version of a collection, and limits the cost of changing it.

    Each method may raise a `RaftCacheError`. The collection may then be half changed, and must be discarded. It is a
    base class and not a `Protocol`, because compiled code calls the methods of a class directly.
    """

    def read_page(self, number: int) -> bytes:
        """Returns the stored page with this number."""
        raise NotImplementedError

    def read_ahead(self, numbers: list[int], first: int, last: int) -> None:
        """Hints that the pages from `numbers[first]` up or down to `numbers[last]` will be read next."""

    def preload(self, look_up: Callable[[Any], object], items: list[Any], at: int) -> None:
        """Hints that a loop has reached `items[at]`, and needs for each item the pages that `look_up(item)` reads.
        That function must change nothing.
        """

    def pace(self) -> None:
        """Notes the work of one search or removal in a tree. A long command may pause here."""

    def count_kept_page(self, size: int, items: int) -> None:
        """Charges for a page of about `size` bytes and `items` items that stays in memory, such as a branch."""
        raise NotImplementedError

    def count_changed_page(self) -> None:
        """Counts a page that will have to be written."""
        raise NotImplementedError

    def count_added_bytes(self, size: int) -> None:
        """Counts `size` bytes that the change holds until it is logged, or fewer if it is negative."""
        raise NotImplementedError


class ReadOnlyPages(PageSource):
    """A `PageSource` without cost limits, for a collection that is never changed."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self.read_bytes = 0
        """The total size of the pages that were read so far."""
        self._read = read

    def read_page(self, number: int) -> bytes:
        page = self._read(number)
        self.read_bytes += len(page)
        return page

    def count_kept_page(self, size: int, items: int) -> None:
        """Does nothing, because there is no limit on the pages that a read-only collection keeps in memory."""


class Pager:
    """The state that the trees of one collection share while commands read and change it."""

    def __init__(self, source: PageSource, page_bytes: int, last_number: int, freed: list[int]) -> None:
        self.source = source
        self.page_bytes = page_bytes
        """The approximate size in bytes beyond which a node of a tree is split."""
        self.last_number = last_number
        """The highest page number that the collection has ever used, or 0 if it never had a page."""
        self.freed = freed
        """The numbers of the stored pages that the trees no longer use."""
        self.owner = object()
        """A unique token that marks the tree nodes which this pager has copied or created, and may change in place."""

    def fork(self, source: PageSource) -> "Pager":
        """Returns the pager for a copy-on-write fork of the collection, which owns no tree node yet."""
        return Pager(source, self.page_bytes, self.last_number, self.freed.copy())

    def new_number(self) -> int:
        """Returns a page number that the collection has never used."""
        self.last_number += 1
        return self.last_number

    def free(self, number: int) -> None:
        """Marks page `number` as unused. It ignores 0, the page number of a tree node that was never stored."""
        if number:
            self.source.count_added_bytes(8)
            self.freed.append(number)

    def free_all(self, numbers: list[int]) -> None:
        """Notes that the stored pages with these numbers are no longer used."""
        self.source.count_added_bytes(8 * len(numbers))
        self.freed += numbers
