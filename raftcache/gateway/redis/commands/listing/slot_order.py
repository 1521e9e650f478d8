"""SCAN with the cursors of release 0.5.0, which a client may take to a node of that release. It is used until the
feature level is raised.

Such a cursor is the position of the next key in slot order (`cursor_windows`). It is valid at every node, and for ever.
It contains the hash of a key, so the replies to a user who may read only some keys, cursors included, depend on none of
the other keys.
"""

from typing import Final

from raftcache.gateway.fanout import Rounds, result_as, shards_of_namespace
from raftcache.gateway.redis.commands.listing.pages import (
    SCAN_PAGES_MAX,
    FoundKeys,
    ScanOptions,
    keys_per_page,
    namespace_of,
    read_in_key_order,
    readable_keys,
    readable_parts,
)
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.rpcs import ScanPosition
from raftcache.model.ids import ShardId
from raftcache.redis.commands.listing import KeyMatcher, key_prefix
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.statemachine.indexes.cursor_windows import CURSOR_END, HASH_BITS, cursor_of
from raftcache.statemachine.indexes.scored_keys import ScoredKeySet
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.slots import is_pinned
from raftcache.statemachine.operations import KeyEntry, ListKeys, ListKeysResult, ScanResult
from raftcache.statemachine.operations.ranges.keyspace import PAGE_KEY_BYTES_MAX, PAGE_KEYS_MAX

FILTERED_SLOTS_MAX: Final = 256
"""The most slots that one SCAN covers for a user who may read only some keys. This bounds the work on forbidden keys to
a 64th of them. The cursor advances by that many slots, so it reveals nothing about those keys.
"""

Page = tuple[int, list[bytes]]
"""The next cursor, which is 0 at the end, and the keys of one SCAN."""


def scan_rounds(client: RedisClient, position: ScanPosition, options: ScanOptions) -> Rounds[Page]:
    """Runs one SCAN of the slots of `position`, from its `cursor_min` on."""
    rounds = _unfiltered_scan_rounds if readable_keys(client).everything else _filtered_scan_rounds
    return rounds(client, position, options)


def _unfiltered_scan_rounds(client: RedisClient, position: ScanPosition, options: ScanOptions) -> Rounds[Page]:
    """Reads about COUNT keys from the cursor on, one page per round."""
    pattern, count = options.pattern, options.count
    namespace, ranges, found = namespace_of(client), _remaining_ranges(client, position), FoundKeys(client)
    try:
        for _ in range(SCAN_PAGES_MAX):
            if not ranges or count <= 0:
                break
            lo, hi, shard = ranges.pop()
            limit = min(count, keys_per_page(pattern))
            replies = yield [(shard, ListKeys(lo, hi, limit, namespace, options.type_name))]
            page = result_as(ListKeysResult, replies[0])
            found.add([key for key in page.keys if pattern.matches(key)])
            # Keys of other types count too, and a page that ends midway has passed `limit` keys.
            count -= limit if options.type_name is not None and lo < page.next_cursor < hi else len(page.keys)
            if page.next_cursor < hi:
                ranges.append((page.next_cursor, hi, shard))
    finally:
        found.release()
    return ranges[-1][0] if ranges else 0, found.keys


def _filtered_scan_rounds(client: RedisClient, position: ScanPosition, options: ScanOptions) -> Rounds[Page]:
    """Runs SCAN for a user who may read only some keys. If the readable keys with the pattern's prefix
    fit in one page, a scan from cursor 0 returns them all at once.
    """
    pattern = options.pattern
    if position.cursor_min == 0:
        entries: list[KeyEntry] = []

        def add(page: ScanResult) -> bool:
            entries.extend(page.entries)
            return (
                len(entries) <= keys_per_page(pattern)
                and sum([len(each.key) for each in entries]) <= PAGE_KEY_BYTES_MAX
            )

        parts = readable_parts(client, key_prefix(pattern))
        if (yield from read_in_key_order(client, parts, keys_per_page(pattern), add)):
            return 0, [each.key for each in entries if options.wants(each.value_type) and pattern.matches(each.key)]
    return (yield from _scan_slots_rounds(client, position, options))


def _scan_slots_rounds(client: RedisClient, position: ScanPosition, options: ScanOptions) -> Rounds[Page]:
    """Runs one SCAN for a user who may read only some keys.

    It starts at the cursor, and stops after COUNT readable keys or `FILTERED_SLOTS_MAX` slots. The reply has the
    readable keys that match `options`. The new cursor is just after a readable key or at the start of a slot, so it
    reveals nothing of other keys.
    """
    pattern, count = options.pattern, min(options.count, SCAN_PAGES_MAX * PAGE_KEYS_MAX)
    namespace, ranges, found = namespace_of(client), _remaining_ranges(client, position), FoundKeys(client)
    if not ranges:
        return 0, []
    readable, (lo, end, shard) = readable_keys(client), ranges.pop()
    hi = min(end, ((lo >> HASH_BITS) + FILTERED_SLOTS_MAX) << HASH_BITS)
    reached, page_keys, waits = lo, count + 1, 0
    try:
        while lo < hi:
            replies = yield [
                (shard, ListKeys(lo, hi, min(page_keys, keys_per_page(pattern)), namespace, options.type_name))
            ]
            page, keys = result_as(ListKeysResult, replies[0]), []
            for key in [each for each in page.keys if readable.contains(each)]:
                # Keys with the same cursor belong in one reply.
                if count > 0 or cursor_of(stored_key(key)) < reached:
                    count, reached = count - 1, cursor_of(stored_key(key)) + 1
                    keys.append(key)
            found.add([key for key in keys if pattern.matches(key)])
            # A replica makes no progress while it builds a window.
            waits += page.next_cursor == lo
            if count <= 0 or waits == SCAN_PAGES_MAX:
                return reached, found.keys
            lo, page_keys = page.next_cursor, min(2 * page_keys, PAGE_KEYS_MAX)
    finally:
        found.release()
    return hi if hi < end else ranges[-1][0] if ranges else 0, found.keys


def _remaining_ranges(client: RedisClient, position: ScanPosition) -> list[tuple[int, int, ShardId]]:
    """Returns the cursor ranges `[lo, hi)` that a SCAN has still to read, as `(lo, hi, shard)` in descending order."""
    namespace, cursor = namespace_of(client), position.cursor_min
    shards = set(shards_of_namespace(client.env.gateway, namespace))
    if is_pinned(namespace):
        # A cursor begins with the key's hash slot also here, so the only shard of the database has all cursors.
        return [(max(1, cursor), CURSOR_END, shard) for shard in shards if cursor < CURSOR_END]
    ranges = [
        (max(1, cursor, lo << HASH_BITS), hi << HASH_BITS, route.shard)
        for route in client.env.gateway.routes.table().shards
        for lo, hi in route.ranges
        if route.shard in shards
        and any(first <= lo < end for first, end in position.slots)
        and cursor < hi << HASH_BITS
    ]
    return sorted(ranges, reverse=True)


# --- In a script or transaction ---------------------------------------------------------------------------------------


def page_in_script(view: SlotView, matcher: KeyMatcher, cursor: int) -> Page:
    """Runs one SCAN on `view`. Some of the keys may have been deleted."""
    scan = view.last_scan
    if not isinstance(scan, _ScanProgress) or scan.matcher.pattern.glob != matcher.pattern.glob:
        view.meter.release_read(scan.size if isinstance(scan, _ScanProgress) else 0)
        scan = view.last_scan = _ScanProgress(matcher)
    cursor, matches = scan.page(view, min(max(1, cursor), CURSOR_END))
    return cursor % CURSOR_END, matches


class _ScanProgress:
    """The matches that consecutive SCANs of a call with one pattern have found, in the order of their cursors.

    A cursor is the hash of a key, so the keys behind it can be found in two ways: by reading the whole database in
    that order, or by reading all keys under the pattern's prefix. Either may be far cheaper, so a scan takes turns.
    """

    def __init__(self, matcher: KeyMatcher) -> None:
        self.matcher = matcher
        self.size = 0
        """The bytes that the matches count for in the call's meter."""
        self._matches = ScoredKeySet()

    def page(self, view: SlotView, lo: int) -> Page:
        """Returns the next cursor, and about `PAGE_KEYS_MAX` matches from the cursor `lo` on."""
        self._add(view, self.matcher.newly_created(view))
        hi, last = self._search(view, lo), 0
        keys: list[bytes] = []
        for cursor, key in self._matches.since(lo):
            # Keys with the same cursor belong in one reply.
            if cursor >= hi or (len(keys) >= PAGE_KEYS_MAX and cursor != last):
                return min(cursor, hi), keys
            view.meter.pace(len(key))
            keys.append(key)
            last = cursor
        return hi, keys

    def _search(self, view: SlotView, lo: int) -> int:
        """Looks for more than a page of matches from `lo` on, and returns the cursor up to which all are known."""
        matcher, hi, found, pages = self.matcher, lo, 0, 0
        while matcher.ranges:
            # A cursor at which the search gives up may be that of a forbidden key.
            if hi == CURSOR_END or found > PAGE_KEYS_MAX or (pages == SCAN_PAGES_MAX and matcher.readable.everything):
                return hi
            self._add(view, matcher.next_stored(view))
            if matcher.ranges:
                page = view.list_keys(ListKeys(hi, CURSOR_END, PAGE_KEYS_MAX, view.call.namespace))
                assert isinstance(page, ListKeysResult), type(page)
                keys = matcher.matches(view, page.keys)
                self._add(view, keys)
                hi, found, pages = page.next_cursor, found + len(keys), pages + 1
        return CURSOR_END

    def _add(self, view: SlotView, keys: list[bytes]) -> None:
        for key in paced(keys):
            cursor = cursor_of(stored_key(key))
            if not self._matches.has(cursor, key):
                view.meter.count_read(16 + len(key))
                self.size += 16 + len(key)
                self._matches.add(cursor, key)
