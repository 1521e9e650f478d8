"""KEYS, SCAN and DBSIZE as a part of a script or transaction in a pinned database. They run at the leader, and are
atomic with the other commands. On their own, these commands run in `scan` and `databases`.

Rules of this file:
- A command first lists stored keys, and then looks at each match through the `SlotView`. So it sees the writes of the
  earlier commands, and each match becomes a condition of the commit. `SlotView.list_keys` adds the condition that no
  other key is created.
- A command passes over a bounded number of keys, because it cannot pause in a script.
- Replies and cursors depend only on the keys that the user may read.
"""

from collections.abc import Generator
from dataclasses import dataclass
from typing import Final

from raftcache.auth.permissions import PrefixSet
from raftcache.config.settings import KEY_BYTES_CEILING
from raftcache.errors import BatchTooLarge
from raftcache.gateway.redis.execution.command_table import Steps
from raftcache.gateway.redis.execution.key_rights import UNCHECKED, decode_key_rights
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.execution.syntax import ArgumentReader
from raftcache.gateway.redis.protocol.patterns import GlobPattern
from raftcache.gateway.redis.protocol.replies import SHARDED_HINT, SYNTAX_ERROR, CommandError, refusal
from raftcache.key_range import prefix_end
from raftcache.statemachine.indexes.slot_index import HASH_BITS, cursor_of
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.results import TYPE_NAMES, ListKeysResult, ValueType
from raftcache.statemachine.model.slots import SLOT_COUNT, is_pinned
from raftcache.statemachine.operations import ListKeys, Scan, ScanResult
from raftcache.statemachine.operations.ranges.keyspace import PAGE_KEY_BYTES_MAX, PAGE_KEYS_MAX

CURSOR_END: Final = SLOT_COUNT << HASH_BITS
"""A number above the cursor of every key."""
SCAN_WINDOW_SLOTS: Final = 256
"""The most slots that one SCAN covers for a user who may read only some keys. This bounds the work on forbidden keys to
a 64th of them. The cursor advances by whole windows, so it reveals nothing about those keys.
"""
EXAMINED_KEYS_MAX: Final = 20_000
"""The most keys that one command examines, in about 50 ms. Long keys and costly patterns count several times."""
EXAMINED_BYTES_MAX: Final = 64 << 20
"""The most bytes of records that one command reads. Verifying them takes about a millisecond per MiB."""

_COUNTED_KEY_BYTES: Final = 256
"""A key counts as `1 + len(key) // _COUNTED_KEY_BYTES` keys against `EXAMINED_KEYS_MAX`."""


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
        elif options.accept(b"TYPE"):
            type_name = options.take().lower()
        elif not options.accept(b"COUNT") or (count := options.integer()) < 1:
            raise CommandError(SYNTAX_ERROR)
    return ScanOptions(cursor, GlobPattern(glob), count, type_name)


class _Listing:
    """The keys that a KEYS, SCAN or DBSIZE in a script or transaction has found so far: those that the user may read,
    and that match the pattern of `options`.
    """

    def __init__(self, view: SlotView, name: str, options: ScanOptions) -> None:
        """`name` is the command's name, for error messages. Raises: `InvalidRequest` if the database is sharded."""
        if not is_pinned(view.call.namespace):
            raise refusal(f"ERR raftcache does not allow '{name}' in a script here. {SHARDED_HINT}")
        rights = view.call.rights
        self.readable = PrefixSet([b""]) if rights == UNCHECKED else decode_key_rights(rights).readable
        self._view = view
        self._options = options
        self._candidates: dict[bytes, None] = {}
        self._passed_keys = 0
        self._passed_bytes = 0

    def add_by_prefix(self, most: int) -> Generator[None, None, bool]:
        """Adds the matching keys among those that begin with the pattern's literal prefix, and returns True. If more
        than `most` keys have that prefix, it adds nothing and returns False.
        """
        prefix, keys = key_prefix(self._options.pattern), []
        page_keys = keys_per_page(self._options.pattern)
        for lo, hi in self.readable.intersect(prefix, prefix_end(prefix)):
            start, more = b"", True
            while more:
                page = self._read(
                    Scan(lo, hi, page_keys, PAGE_KEY_BYTES_MAX, True, False, self._view.call.namespace, start)
                )
                assert isinstance(page, ScanResult), type(page)
                keys += [entry.key for entry in page.entries]
                if len(keys) > most:
                    return False
                start, more = page.next_key, page.more
                yield
        yield from self._add(keys + [key for key in self._view.changed_keys() if key.startswith(prefix)])
        return True

    def add_by_cursor(self) -> Generator[None, None, int]:
        """Adds one page of keys from the SCAN cursor on, and returns the next cursor, or 0 at the end. If the user may
        read only some keys, the page covers the next `SCAN_WINDOW_SLOTS` slots, regardless of COUNT.
        """
        options, keys = self._options, []
        lo = reached = min(max(1, options.cursor), CURSOR_END)
        hi, page_keys = CURSOR_END, min(options.count, keys_per_page(options.pattern))
        if not self.readable.everything:
            hi, page_keys = (
                min(hi, ((lo >> HASH_BITS) + SCAN_WINDOW_SLOTS) << HASH_BITS),
                keys_per_page(options.pattern),
            )
        while reached < hi:
            page = self._read(ListKeys(reached, hi, page_keys, self._view.call.namespace))
            assert isinstance(page, ListKeysResult), type(page)
            if page.next_cursor == reached:
                # The leader is building its index of cursors, a part with each call.
                return lo
            keys += page.keys
            reached = page.next_cursor
            yield
            if self.readable.everything:
                break
        yield from self._add(
            keys + [key for key in self._view.changed_keys() if lo <= cursor_of(stored_key(key)) < reached]
        )
        return reached % CURSOR_END

    def selected(self) -> Generator[None, None, list[bytes]]:
        """Returns the found keys that have the wanted type, except those that the script or transaction has deleted."""
        keys = []
        for position, key in enumerate(self._candidates):
            item = self._view.get(key)
            if item is not None and self._options.wants(item.value_type):
                keys.append(key)
            if position % 16 == 15:
                yield
        return keys

    def _add(self, keys: list[bytes]) -> Generator[None, None, None]:
        """Adds those of `keys` that the user may read and that match the pattern."""
        for position, key in enumerate(keys):
            if self.readable.contains(key):
                self._count_examined(1 + len(key) // _COUNTED_KEY_BYTES, 0)
                if self._options.pattern.matches(key):
                    self._candidates[key] = None
            if position % 16 == 15:
                yield

    def _read(self, operation: Scan | ListKeys) -> ScanResult | ListKeysResult:
        """Reads one page of stored keys. Raises: `BatchTooLarge` if the command has examined too many keys or bytes."""
        page, work_bytes = self._view.list_keys(operation)
        self._count_examined(0, work_bytes)
        return page

    def _count_examined(self, keys: int, work_bytes: int) -> None:
        """Counts keys matched and bytes read. Raises: `BatchTooLarge` past `EXAMINED_KEYS_MAX` or
        `EXAMINED_BYTES_MAX`.
        """
        self._passed_keys += keys * self._options.pattern.match_cost
        self._passed_bytes += work_bytes
        if self._passed_keys > EXAMINED_KEYS_MAX or self._passed_bytes > EXAMINED_BYTES_MAX:
            raise _too_many_keys()


def _too_many_keys() -> BatchTooLarge:
    return BatchTooLarge(
        f"in a script or transaction, one command may pass over at most {EXAMINED_KEYS_MAX} keys or "
        f"{EXAMINED_BYTES_MAX} bytes: begin the pattern with a longer literal prefix, or SCAN with a small COUNT"
    )


def _all_matches(listing: _Listing) -> Generator[None, None, list[bytes]]:
    """Returns all keys that `listing` selects. Raises: `BatchTooLarge` if it would have to examine too many."""
    if not (yield from listing.add_by_prefix(EXAMINED_KEYS_MAX)):
        raise _too_many_keys()
    return (yield from listing.selected())


def run_keys(view: SlotView, glob: bytes) -> Steps:
    """Runs KEYS on `view`, and returns the keys that match the pattern."""
    return (yield from _all_matches(_Listing(view, "keys", ScanOptions(0, GlobPattern(glob), 0, None))))


def run_scan(view: SlotView, start: int, reader: ArgumentReader) -> Steps:
    """Runs SCAN on `view`, and returns the next cursor and the keys found. If at most one page of keys begins with the
    pattern's literal prefix, a new scan returns all matches at once, without examining the rest of the database.
    """
    options = parse_scan(start, reader)
    listing, cursor = _Listing(view, "scan", options), 0
    if options.cursor or not (yield from listing.add_by_prefix(PAGE_KEYS_MAX // options.pattern.match_cost)):
        cursor = yield from listing.add_by_cursor()
    return [b"%d" % cursor, (yield from listing.selected())]


def run_dbsize(view: SlotView) -> Steps:
    """Runs DBSIZE on `view`, and returns the number of keys that the user may read."""
    listing = _Listing(view, "dbsize", ScanOptions(0, GlobPattern(b"*"), 0, None))
    return view.key_count() if listing.readable.everything else len((yield from _all_matches(listing)))


def keys_per_page(pattern: GlobPattern) -> int:
    """Returns how many keys can be matched against `pattern` in one event-loop iteration."""
    return max(1, PAGE_KEYS_MAX // pattern.match_cost)


def key_prefix(pattern: GlobPattern) -> bytes:
    """Returns the literal prefix of `pattern`, such as `user:` for `user:*`, cut to the maximum key length."""
    return pattern.prefix[:KEY_BYTES_CEILING]
