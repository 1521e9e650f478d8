"""Reads of a whole namespace in one shard: `CountKeys`, `ListKeys` in slot order, and `PickKey` for a random key."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.errors import NotCached
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.indexes.cursor_windows import CURSOR_END, CursorWindow
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, DEFAULT_NAMESPACE, data_prefix
from raftcache.statemachine.model.limits import check_namespace
from raftcache.statemachine.model.long_keys import stored_range
from raftcache.statemachine.model.records import require_cached
from raftcache.statemachine.model.results import TYPE_NAMES, KeyCountResult, ListKeysResult, PickKeyResult, Result
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyAccess, ReadOperation
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.namespaces import NamespaceStats

PAGE_KEYS_MAX: Final = 1000
PAGE_BYTES_MAX: Final = 4 << 20
"""The bytes of values that one page reads and verifies. They take a few milliseconds, as `PAGE_KEYS_MAX` keys do."""
PAGE_KEY_BYTES_MAX: Final = 128 << 10
"""A page ends at this many bytes of keys, because the caller matches them all against a pattern in one step."""


class KeyspaceRead(ReadOperation):
    """The base class of reads that count, list or sample the keys of one namespace in one shard."""

    __slots__ = ()

    namespace: U32

    def read(self, table: KeyTable) -> Result:
        """Executes the read on the shard's keys, and returns its result. Raises: `Corruption`."""
        raise NotImplementedError

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_namespace(self.namespace, internal=internal)
        return SHARD_WIDE


@dataclass(slots=True)
class CountKeys(KeyspaceRead):
    """A read that counts the keys of one namespace in one shard. Result: a `KeyCountResult`."""

    namespace: U32

    def read(self, table: KeyTable) -> KeyCountResult:
        used = table.namespaces.usage(self.namespace)
        stats = table.namespaces.stats.get(self.namespace) or NamespaceStats()
        return KeyCountResult(
            table.revision, used.keys, used.expiring, used.record_bytes, stats.expirations, stats.evictions
        )


@dataclass(slots=True)
class ListKeys(KeyspaceRead):
    """Lists about `limit` keys with cursors in `[lo, hi)`, for the SCAN of release 0.5.0. Keys with one cursor
    stay on one page.
    """

    lo: int
    hi: int
    limit: int
    namespace: U32
    type_name: bytes | None = None
    """If set, keys of other types are left out, although they count toward `limit`."""

    def read(self, table: KeyTable) -> ListKeysResult:
        """Until a `CursorWindow` at `lo` is complete, each call extends it and returns an empty page."""
        page = ListKeysResult(table.revision, [], self.lo)
        key_count = table.namespaces.usage(self.namespace).keys
        if not key_count or self.lo >= min(self.hi, CURSOR_END):
            page.next_cursor = self.hi
            return page
        window = table.indexes.window_budget.window_at(table.indexes.cursor_windows, self.namespace, self.lo, key_count)
        if window is not None:
            window.extend(table.records)
            if window.is_complete() and self.lo < window.hi:
                page.next_cursor = self._fill(page, window, table)
                window.was_read = True
        return page

    def _fill(self, page: ListKeysResult, window: CursorWindow, table: KeyTable) -> int:
        """Adds the live keys from the cursor `lo` on to `page` until a limit is reached. Returns the next cursor."""
        visited = alive = size = key_bytes = last = 0
        is_cached, end = True, self.hi if window.hi == CURSOR_END else min(self.hi, window.hi)
        for cursor, key in window.keys.since(self.lo):
            if cursor >= end:
                break
            if cursor != last and (
                alive >= self.limit
                or visited >= PAGE_KEYS_MAX
                or size >= PAGE_BYTES_MAX
                or key_bytes >= PAGE_KEY_BYTES_MAX
            ):
                require_cached(is_cached)
                return cursor
            visited, last = visited + 1, cursor
            try:
                entry = table.get_by_stored_key(key, self.namespace)
            except NotCached:
                most = min(PAGE_KEYS_MAX - visited, table.namespaces.keys_within(self.namespace, PAGE_BYTES_MAX))
                for _, later in islice(window.keys.since(cursor), max(0, min(most, max(self.limit, visited) - alive))):
                    table.records.request(data_prefix(self.namespace) + later)
                raise
            assert entry is not None, f"{key[:80]!r} has a cursor, and no record"
            size, key_bytes = size + len(entry.value), key_bytes + len(entry.key)
            try:
                is_alive = table.if_alive(entry) is not None
            except NotCached:
                is_alive, is_cached = True, False  # Go on, to request the other leases too.
            if is_alive:
                alive += 1
                if self.type_name is None or self.type_name == TYPE_NAMES[entry.value_type]:
                    page.keys.append(entry.key)
        require_cached(is_cached)
        return end


@dataclass(slots=True)
class PickKey(KeyspaceRead):
    """Picks a stored key in `[lo, hi)` by the 64 random bits in `draw`. A `hi` of None means no upper bound."""

    draw: int
    namespace: U32 = DEFAULT_NAMESPACE
    lo: bytes = b""
    hi: bytes | None = None

    def read(self, table: KeyTable) -> PickKeyResult:
        """Picks the random key from `table`. Raises: `Corruption`."""
        used = table.usage.get(self.namespace)
        prefix = data_prefix(self.namespace)
        lo, hi = stored_range(self.lo, self.hi)
        begin, end = prefix + lo, data_prefix(self.namespace + 1) if hi is None else prefix + hi
        key = table.records.pick_random(begin, end, self.draw)
        if used is None or key is None:
            return PickKeyResult(table.revision, b"", 0)
        return PickKeyResult(table.revision, key[DATA_PREFIX_BYTES:], used.keys)

    def accesses(self) -> Sequence[KeyAccess]:
        return (KeyAccess(self.lo, self.hi, reads=True, writes=False, namespace=self.namespace),)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.lo) + len(self.hi or b"")
