"""Reads one page of a range scan over a shard's keys.

Every record is verified, even if only keys or their count are requested, and the Merkle tree confirms that no key is
missing. A page has at least one entry, or has skipped keys, so paging always makes progress. It skips expired keys, and
long keys that lie outside the range although they begin like one of its bounds.
"""

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest, NotCached
from raftcache.statemachine.collections.bitmap import Bitmap, value_of_root
from raftcache.statemachine.collections.collection import decode_collection
from raftcache.statemachine.collections.pager import PageSource
from raftcache.statemachine.model.collection_records import (
    PAGES,
    id_of_root,
    last_page_number_of,
    page_prefix,
    page_record_key,
)
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, data_prefix, decode_record
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX, stored_range
from raftcache.statemachine.model.records import require_cached
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.operations import KeyEntry, Scan, ScanResult
from raftcache.statemachine.tables.keys import RECORD_WORK_BYTES, KeyTable, record_keys_of

SKIPPED_KEYS_MAX = 2048
"""A page of a scan ends after skipping this many keys, which takes a few milliseconds.

Without this limit, one page might have to skip a million expired keys that await removal.
"""
ASSEMBLED_BYTES_MAX = 4 << 20
"""The longest bitmap that a read returns as a plain value. It reads some 260 pages for that in one step."""
ASSEMBLED_PAGES_MAX = 8192
"""More pages than a bitmap of that length has, even with the smallest pages."""
SKIPPED_BYTES_MAX = 8 << 20
"""The most bytes that one page verifies without returning them, as for expired keys or `keys_only`."""


def scan(keys: KeyTable, operation: Scan, limits: LimitsSection) -> ScanResult:
    """Returns one page within the operation's and the node's limits. Raises: `Corruption`, `UnsupportedVersion`."""
    prefix = data_prefix(operation.namespace)
    stored_lo, stored_hi = stored_range(operation.lo, operation.hi)
    begin = prefix + max(stored_lo, operation.start)
    # The end of the namespace is the next one's prefix.
    end = data_prefix(operation.namespace + 1) if stored_hi is None else prefix + stored_hi
    entries_max = max(1, min(operation.limit, limits.scan_entries_max))
    bytes_max = min(operation.bytes_max, limits.scan_bytes_max)
    omits_values = operation.keys_only or operation.count_only
    expected_bytes = SKIPPED_BYTES_MAX if omits_values else 2 * bytes_max + 1
    entries: list[KeyEntry] = []
    count = size = skipped = skipped_bytes = 0
    is_cached = True
    for visited, (record_key, record) in enumerate(keys.records.scan(begin, end, entries_max + 1, expected_bytes)):
        key = record_key[DATA_PREFIX_BYTES:]
        if count >= entries_max:
            break
        stored = decode_record(record_key, record)
        try:
            entry = keys.if_alive(stored) if _is_in_range(stored.key, operation) else None
        except NotCached:
            entry, is_cached = stored, False  # Go on, to request the other leases too.
        keys.work_bytes += RECORD_WORK_BYTES + len(record)
        if entry is None or omits_values:
            skipped_bytes += len(record)
        if entry is None:
            skipped += 1
        else:
            size += _returned_bytes(entry, operation)
        skipped_enough = skipped > SKIPPED_KEYS_MAX or (visited > 0 and skipped_bytes > SKIPPED_BYTES_MAX)
        if (count and size > bytes_max) or skipped_enough:
            break
        if entry is not None:
            count += 1
            _add_entry(entries, entry, keys, operation)
    else:
        require_cached(is_cached)
        return ScanResult(keys.revision, entries, count)
    require_cached(is_cached)
    return ScanResult(keys.revision, entries, count, True, key)


def _is_in_range(key: bytes, operation: Scan) -> bool:
    """Returns whether a whole key lies in the scan's range, given that its stored key lies in the `stored_range`."""
    lo, hi = operation.lo, operation.hi
    has_long_bound = max(len(lo), 0 if hi is None else len(hi)) > PLAIN_KEY_BYTES_MAX
    return not has_long_bound or (lo <= key and (hi is None or key < hi))


def _returned_bytes(entry: KeyEntry, operation: Scan) -> int:
    """Returns the bytes that an entry adds to the page."""
    if operation.count_only:
        return 0
    return len(entry.key) if operation.keys_only else len(entry.key) + string_bytes(entry)


def _add_entry(entries: list[KeyEntry], entry: KeyEntry, keys: KeyTable, operation: Scan) -> None:
    """Appends `entry` in the form that the scan asks for, unless the scan only counts."""
    if not operation.count_only:
        if operation.keys_only:
            entry.value = b""
        if entry.value_type is ValueType.BITMAP:
            make_plain(keys, entry, operation.namespace, with_value=not operation.keys_only)
        entries.append(entry)


def string_bytes(entry: KeyEntry) -> int:
    """Returns the length of the plain value or bitmap that `entry` holds."""
    if entry.value_type is ValueType.BITMAP:
        return Bitmap(decode_collection(entry.root, PageSource(), 0)).length
    return len(entry.value)


def make_plain(keys: KeyTable, entry: KeyEntry, namespace: int, *, with_value: bool) -> None:
    """Turns a bitmap's `entry` into a plain value unless it is too long or its pages are unusable. It raises as
    `scan` does.
    """
    if with_value and string_bytes(entry) > ASSEMBLED_BYTES_MAX:
        return
    if with_value:
        prefix = page_prefix(slot_in(namespace, entry.key), id_of_root(entry.root))
        if keys.records.is_cold():
            numbers = range(1, min(last_page_number_of(entry.root), ASSEMBLED_PAGES_MAX) + 1)
            keys.records.require(record_keys_of([page_record_key(prefix, number) for number in numbers], PAGES))

        work_bytes_max = keys.work_bytes + 2 * (ASSEMBLED_BYTES_MAX + ASSEMBLED_PAGES_MAX * RECORD_WORK_BYTES)

        def read_page(number: int) -> bytes:
            page = keys.stored(page_record_key(prefix, number), PAGES)
            if page is None or keys.work_bytes > work_bytes_max:
                raise InvalidRequest("a page of the bitmap is missing, or its pages are larger than its length allows")
            return page.value

        try:
            entry.value = value_of_root(entry.root, read_page)
        except (InvalidRequest, IndexError, OverflowError, TypeError):
            # The pages are missing or do not fit together, as in a forged backup. That must not stop the replica.
            # Compiled code raises `OverflowError` instead of `IndexError` for an index beyond 64 bits.
            return
        keys.work_bytes += len(entry.value)
    entry.value_type, entry.root = ValueType.STRING, b""
