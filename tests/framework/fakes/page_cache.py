"""A model of one node's page cache, and records that are read through it.

Each key has a leaf page of its own, and every other key also has a page for its value, which can only be found through
the leaf. The `Prefetcher` is production code.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from zlib import crc32

from raftcache.clock import Clock
from raftcache.shard.env import Scheduler
from raftcache.statemachine.model.layout import TABLE_DATA, TABLE_EXPIRY, TABLE_IDEMPOTENCY
from raftcache.statemachine.model.records import RecordAccess
from raftcache.storage.fs.prefetch import Prefetcher
from tests.framework.fakes.records import MemoryRecords

PAGE_BYTES = 4096


class SimulatedPageCache:
    """Holds all pages until `drop` is called, and from then on the most recently used. It is a `PrefetchedFile`."""

    path = "simulated"

    def __init__(self, clock: Clock, scheduler: Scheduler) -> None:
        self.faults = 0
        """How often the event loop would have waited for a page."""
        self.prefetcher = Prefetcher(clock, scheduler.call_soon, self._await_reads, lambda: self.faults)
        self.waits = 0
        """How often the prefetcher has waited for the disk, for however many reads."""
        self.loads: Counter[int] = Counter()
        """How often each page was read from the disk."""
        self._scheduler = scheduler
        self._held: list[tuple[Callable[[], None], Callable[[], None]]] | None = None
        self.pages_max = 0
        """How many pages fit, or 0 if all are cached."""
        self._pages: OrderedDict[int, None] = OrderedDict()

    def drop(self, pages_max: int = 1 << 30) -> None:
        """Evicts all pages."""
        self._pages.clear()
        self.pages_max = pages_max

    @contextmanager
    def hanging(self) -> Iterator[None]:
        """Loads no page until the block ends. The disk still writes."""
        self._held = held = []
        yield
        self._held = None
        for work, done in held:
            self._scheduler.run_blocking(work, done)

    def _await_reads(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        self.waits += 1
        if self._held is None:
            self._scheduler.run_blocking(work, done)
        else:
            self._held.append((work, done))

    def start_read(self, offset: int, size: int) -> None:
        """Does nothing: a page arrives when the scheduler runs the work that waits for it."""

    def finish_read(self, offset: int, size: int) -> None:
        self.loads[offset] += offset not in self._pages
        self._pages[offset] = None
        self._pages.move_to_end(offset)
        if len(self._pages) > self.pages_max:
            self._pages.popitem(last=False)

    def touch(self, key: bytes, *, with_value: bool) -> None:
        """Reads the pages of `key` as a memory map does."""
        for page in self._pages_of(key, with_value):
            self.faults += page not in self._pages
            self.finish_read(page, PAGE_BYTES)

    def request(self, key: bytes, *, with_value: bool) -> bool:
        """Requests the first missing page of `key`, and returns whether there is none."""
        pages = self._pages_of(key, with_value)
        return all(page in self._pages or not self.prefetcher.request(self, page, PAGE_BYTES) for page in pages)

    def _pages_of(self, key: bytes, with_value: bool) -> list[int]:
        if not self.pages_max or not key.startswith((TABLE_DATA, TABLE_EXPIRY, TABLE_IDEMPOTENCY)):
            return []
        leaf = crc32(key)
        return [leaf, -leaf] if with_value and leaf % 2 else [leaf]


class CachedRecords(MemoryRecords):
    """Records whose pages may be missing from a `SimulatedPageCache`. Without a `cache`, none is."""

    cache: SimulatedPageCache | None = None

    def get(self, key: bytes) -> bytes | None:
        self._touch(key, with_value=key in self._data)
        return self._data.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        self._touch(key, with_value=False)
        super().put(key, value)

    def delete(self, key: bytes) -> bool:
        self._touch(key, with_value=False)
        return super().delete(key)

    def scan(self, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        for key, value in super().scan(lo, hi):
            self._touch(key, with_value=True)
            yield key, value

    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        found = super().keys(lo, hi, most)
        if self.cache is not None and self.cache.pages_max:
            for key in found:
                self._touch(key, with_value=False)
        return found

    def is_cold(self) -> bool:
        return self.cache is not None and self.cache.prefetcher.probes.is_probing()

    def request(self, key: bytes, access: RecordAccess) -> bool:
        if self.cache is None:
            return True
        is_cached = self.cache.request(key, with_value=access is RecordAccess.GET and key in self._data)
        self.cache.prefetcher.probes.count_probe(int(not is_cached))
        return is_cached

    def request_range(self, lo: bytes, hi: bytes | None, most: int, bytes_max: int) -> bool:
        is_cached, size = True, 0
        if self.cache is not None and self.cache.pages_max:
            for key, value in islice(super().scan(lo, hi), most):
                is_cached &= self.cache.request(key, with_value=bytes_max > 0)
                size += len(value)
                if 0 < bytes_max <= size:
                    break
        return is_cached

    def _touch(self, key: bytes, *, with_value: bool) -> None:
        if self.cache is not None and self.cache.pages_max:
            self.cache.touch(key, with_value=with_value)
