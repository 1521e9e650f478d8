"""KEYS, SCAN, RANDOMKEY and DBSIZE as a part of a script or transaction in a pinned database, and FLUSHDB in a script.
They run at the leader, and are atomic with the other commands. On their own, they run in `scan` and `databases`.

Rules of this file:
- A command first lists stored keys, and then looks at each match through the `SlotView`. So it sees the writes of the
  earlier commands, and each match becomes a condition of the commit. `SlotView.list_keys` adds the condition that no
  other key is created.
- Only the call's `CostMeter` limits a command, which pauses there.
- Replies and cursors depend only on the keys that the user may read.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.auth.permissions import PrefixSet
from raftcache.config.settings import KEY_BYTES_CEILING
from raftcache.gateway.redis.commands.arguments import NOVALUES_ERROR
from raftcache.gateway.redis.execution.key_rights import UNCHECKED, decode_key_rights
from raftcache.gateway.redis.execution.pausing import paced
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.execution.syntax import ArgumentReader
from raftcache.gateway.redis.protocol.patterns import GlobPattern
from raftcache.gateway.redis.protocol.replies import SHARDED_HINT, SYNTAX_ERROR, CommandError, refusal
from raftcache.key_range import prefix_end
from raftcache.statemachine.indexes.scored_keys import ScoredKeySet
from raftcache.statemachine.indexes.slot_index import HASH_BITS, cursor_of
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.results import TYPE_NAMES, ListKeysResult, ValueType
from raftcache.statemachine.model.slots import SLOT_COUNT, is_pinned
from raftcache.statemachine.operations import ListKeys, Scan, ScanResult
from raftcache.statemachine.operations.ranges.keyspace import PAGE_KEY_BYTES_MAX, PAGE_KEYS_MAX

CURSOR_END: Final = SLOT_COUNT << HASH_BITS
"""A number above the cursor of every key."""
SCAN_PAGES_MAX: Final = 32
"""The most pages in the order of cursors that one SCAN reads, whatever its COUNT, even if it has found no key."""
RANDOM_PAGE_KEYS: Final = 16
"""The keys that RANDOMKEY lists at once. It needs more than one only if keys are expired or deleted."""
MATCH_WORK_BYTES: Final = 256
"""The work of matching a key against a plain pattern, beyond the key's own bytes."""


@dataclass(slots=True)
class ScanOptions:
    """The arguments of one SCAN."""

    cursor: int
    pattern: GlobPattern
    count: int
    type_name: bytes | None
    """The value of the option TYPE in lower case, or None if keys of all types are wanted."""
    slots: int = -1
    """The slots of a sharded database that the scan covers, as a bit mask. By default those are all."""

    def wants(self, value_type: ValueType) -> bool:
        """Returns whether keys that hold `value_type` belong in the reply."""
        return self.type_name is None or self.type_name == TYPE_NAMES[value_type]


def parse_scan(cursor: int, options: ArgumentReader) -> ScanOptions:
    """Reads the options MATCH, COUNT and TYPE of SCAN. Raises: `CommandError` if they are invalid."""
    glob, count, type_name = b"*", 10, None
    while options.left():
        if options.accept(b"MATCH"):
            glob = options.take()
        elif options.accept(b"NOVALUES"):
            raise CommandError(NOVALUES_ERROR)
        elif options.accept(b"TYPE"):
            type_name = options.take().lower()
        elif not options.accept(b"COUNT") or (count := options.integer()) < 1:
            raise CommandError(SYNTAX_ERROR)
    return ScanOptions(cursor, GlobPattern(glob), count, type_name)


class _Listing:
    """Finds the keys that match `pattern`, and that the user may read. A key that it returns may have been deleted.

    It keeps no reference to the view, because the cycle would delay the release of the call's memory.
    """

    def __init__(self, view: SlotView, name: str, pattern: GlobPattern) -> None:
        """`name` is the command's name, for error messages. Raises: `InvalidRequest` if the database is sharded."""
        if not is_pinned(view.call.namespace):
            raise refusal(f"ERR raftcache does not allow '{name}' in a script here. {SHARDED_HINT}")
        rights, prefix = view.call.rights, key_prefix(pattern)
        self.pattern = pattern
        self.readable = PrefixSet([b""]) if rights == UNCHECKED else decode_key_rights(rights).readable
        self.ranges = self.readable.intersect(prefix, prefix_end(prefix))[::-1]
        """The readable ranges under the pattern's literal prefix that `next_stored` has yet to finish, in reverse."""
        self._start = b""
        self._created_count = 0

    def next_stored(self, view: SlotView) -> list[bytes]:
        """Returns the matches in the next page of `ranges`."""
        lo, hi = self.ranges[-1]
        page = view.list_keys(
            Scan(lo, hi, PAGE_KEYS_MAX, PAGE_KEY_BYTES_MAX, True, False, view.call.namespace, self._start)
        )
        assert isinstance(page, ScanResult), type(page)
        self._start = page.next_key if page.more else b""
        if not page.more:
            self.ranges.pop()
        return self.matches(view, [entry.key for entry in page.entries])

    def newly_created(self, view: SlotView) -> list[bytes]:
        """Returns the matches among the keys that the batch has created since the last call of this method."""
        keys = view.created_keys(self._created_count)
        self._created_count += len(keys)
        return self.matches(view, keys)

    def matches(self, view: SlotView, keys: list[bytes]) -> list[bytes]:
        found = []
        for key in keys:
            view.meter.count_scan((MATCH_WORK_BYTES + len(key)) * self.pattern.match_cost)
            if self.pattern.matches(key) and self.readable.contains(key):
                found.append(key)
        return found

    def existing(self, view: SlotView) -> list[bytes]:
        """Returns all matches that exist."""
        found: dict[bytes, None] = {}
        while True:
            is_last = not self.ranges
            for key in paced(self.newly_created(view) if is_last else self.next_stored(view)):
                if view.find(key) is not None:
                    found[key] = None
            if is_last:
                return list(found)


class _ScanProgress:
    """The matches that consecutive SCANs of a call with one pattern have found, in the order of their cursors.

    A cursor is the hash of a key, so the keys behind it can be found in two ways: by reading the whole database in
    that order, or by reading all keys under the pattern's prefix. Either may be far cheaper, so a scan takes turns.
    """

    def __init__(self, listing: _Listing) -> None:
        self.listing = listing
        self.size = 0
        """The bytes that the matches count for in the call's meter."""
        self._matches = ScoredKeySet()

    def page(self, view: SlotView, lo: int) -> tuple[int, list[bytes]]:
        """Returns the next cursor, and about `PAGE_KEYS_MAX` matches from the cursor `lo` on."""
        self._add(view, self.listing.newly_created(view))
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
        listing, hi, found, pages = self.listing, lo, 0, 0
        while listing.ranges:
            # A cursor at which the search gives up may be that of a forbidden key.
            if hi == CURSOR_END or found > PAGE_KEYS_MAX or (pages == SCAN_PAGES_MAX and listing.readable.everything):
                return hi
            self._add(view, listing.next_stored(view))
            if listing.ranges:
                page = view.list_keys(ListKeys(hi, CURSOR_END, PAGE_KEYS_MAX, view.call.namespace))
                assert isinstance(page, ListKeysResult), type(page)
                keys = listing.matches(view, page.keys)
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


def run_keys(view: SlotView, glob: bytes) -> object:
    return _Listing(view, "keys", GlobPattern(glob)).existing(view)


def run_scan(view: SlotView, start: int, reader: ArgumentReader) -> object:
    """Runs SCAN. It ignores COUNT, because a script's calls cost far more than in Redis."""
    options, scan = parse_scan(start, reader), view.last_scan
    if not isinstance(scan, _ScanProgress) or scan.listing.pattern.glob != options.pattern.glob:
        view.meter.release_read(scan.size if isinstance(scan, _ScanProgress) else 0)
        scan = _ScanProgress(_Listing(view, "scan", options.pattern))
        view.last_scan = scan
    cursor, matches = scan.page(view, min(max(1, start), CURSOR_END))
    keys: list[object] = [
        key for key in paced(matches) if (item := view.find(key)) is not None and options.wants(item.value_type)
    ]
    return [b"%d" % (cursor % CURSOR_END), view.meter.encode_array(keys, view.protocol)]


def run_dbsize(view: SlotView) -> object:
    """Runs DBSIZE on `view`, and returns the number of keys that the user may read."""
    listing = _Listing(view, "dbsize", GlobPattern(b"*"))
    return view.key_count() if listing.readable.everything else len(listing.existing(view))


def run_random_key(view: SlotView) -> object:
    """Runs RANDOMKEY on `view`. It returns a key that the commands have created only if there is no other."""
    listing = _Listing(view, "randomkey", GlobPattern(b"*"))
    for lo, hi in view.random.sample(listing.ranges, len(listing.ranges)):
        for start in (view.random_start(lo, hi), b""):
            scan, more = (
                Scan(lo, hi, RANDOM_PAGE_KEYS, keys_only=True, namespace=view.call.namespace, start=start),
                True,
            )
            while more:
                page = view.list_keys(scan)
                assert isinstance(page, ScanResult), type(page)
                for entry in page.entries:
                    if view.find(entry.key) is not None:
                        return entry.key
                more, scan.start = page.more, page.next_key
    created = [key for key in paced(listing.newly_created(view)) if view.find(key) is not None]
    return view.random.choice(created) if created else None


def delete_all_keys(view: SlotView) -> None:
    """Deletes each key of the database, also those that the user may not read."""
    listing = _Listing(view, "flushdb", GlobPattern(b"*"))
    listing.readable, listing.ranges = PrefixSet([b""]), [(b"", None)]
    for key in paced(listing.existing(view)):
        view.delete(key)


def key_prefix(pattern: GlobPattern) -> bytes:
    """Returns the literal prefix of `pattern`, such as `user:` for `user:*`, cut to the maximum key length."""
    return pattern.prefix[:KEY_BYTES_CEILING]
