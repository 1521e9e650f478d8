"""Lists keys in slot order within a memory budget, for the SCAN of release 0.5.0. It is unused from feature level 2 on.

In *slot order*, a key's *cursor* is its slot followed by a hash of the key. The slot is the key's hash slot also in a
pinned namespace, whose one shard therefore has all cursors. Records are stored in key order, so finding the keys after
a cursor takes a pass over the whole namespace. A *window* keeps as many of those keys as its share of the budget allows,
and a scan that reaches the end of its window needs another pass for the next one.

Reads build a window in slices, and `KeyTable` keeps it up to date. A scan for which the budget has no room gets empty
pages until another window can be dropped. A window is never dropped while it is being built for a client that keeps
calling, because concurrent scans could then prevent each other from ever finishing a pass. So that a slow client holds up no
other, the node finishes all windows in the background once a scan has found no room.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.indexes.scored_keys import ScoredKeySet
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, data_prefix
from raftcache.statemachine.model.long_keys import FOLDED_KEY_BYTES
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of

HASH_BITS: Final = 39
"""The number of bits of the key's hash in a cursor. With the slot's 14 bits, a cursor has 53."""
CURSOR_END: Final[int] = SLOT_COUNT << HASH_BITS
"""A number above the cursor of every key."""
EXTEND_KEYS: Final = 1024
"""How many keys one `CursorWindow.extend` reads, which takes a few milliseconds."""
KEY_OVERHEAD_BYTES: Final = 12
"""The memory that a key takes in a window, beyond its own bytes."""
WINDOW_BYTES_MAX: Final = 16 << 20
"""The largest window. It holds 320,000 keys of 40 bytes."""
WINDOW_SPARE_BYTES: Final = 64 << 10
"""The room that a window has for keys that are created later."""
NODE_BYTES_MAX: Final = 32 << 20
"""The memory of all windows of a node."""
IDLE_TICKS_MAX: Final = 600
"""The ticks without use after which a window is dropped. With the default tick this is one minute."""
CONTENDED_IDLE_TICKS_MAX: Final = 10
"""Replaces `IDLE_TICKS_MAX` for a window that was read, when another scan needs its memory."""
CONTENDED_TICKS_MAX: Final = 100
"""When another scan needs its memory, a window is dropped this long after its first page, or after its last use."""


def cursor_of(key: bytes) -> int:
    """Returns a stored key's cursor, which other keys may share. It is never 0, which ends a scan."""
    return (slot_of(key) << HASH_BITS | xxh3_64_intdigest(key) >> (64 - HASH_BITS)) or 1


class CursorWindow:
    """The stored keys of one namespace whose cursors are in `[lo, hi)`. `hi` falls when they exceed `bytes_max`."""

    def __init__(self, namespace: int, lo: int, bytes_max: int) -> None:
        self.namespace = namespace
        self.lo = lo
        self.hi = CURSOR_END
        self.bytes_max = bytes_max
        self.keys = ScoredKeySet()
        """The keys, each scored by its `cursor_of`. Those that score `hi` or more are out of date."""
        self.idle_ticks = 0
        self.was_read = False
        """Whether any scan has read keys from this window."""
        self.read_ticks = 0
        """The number of ticks since a scan first read from this window."""
        self._bytes = 0
        self._next = data_prefix(namespace)
        self._end = data_prefix(namespace + 1)

    def is_complete(self) -> bool:
        return self._next == self._end

    def is_expendable(self) -> bool:
        """Returns whether the window may be dropped to make room for another."""
        if self.was_read and self.idle_ticks >= CONTENDED_IDLE_TICKS_MAX:
            return True
        return max(self.idle_ticks, self.read_ticks) >= CONTENDED_TICKS_MAX

    def extend(self, records: Memtable) -> None:
        """Reads up to `EXTEND_KEYS` more keys, unless the window is complete. Raises: `Corruption`."""
        if self.is_complete():
            return
        found = records.keys(self._next, self._end, EXTEND_KEYS)
        for record_key in found:
            self.update(record_key[DATA_PREFIX_BYTES:], exists=True)
        if len(found) == EXTEND_KEYS:
            self._next = found[-1] + b"\0"
        else:
            self._next, self.bytes_max = self._end, min(self.bytes_max, self._bytes + WINDOW_SPARE_BYTES)

    def update(self, key: bytes, *, exists: bool) -> None:
        """Adds the stored key `key` if it `exists` and belongs in the window, and otherwise removes it."""
        cursor = cursor_of(key)
        if not self.lo <= cursor < self.hi or exists == self.keys.has(cursor, key):
            return
        if not exists:
            self.keys.discard(cursor, key)
            self._bytes -= KEY_OVERHEAD_BYTES + len(key)
            return
        self.keys.add(cursor, key)
        self._bytes += KEY_OVERHEAD_BYTES + len(key)
        while self._bytes > self.bytes_max and (dropped := self.keys.pop_last_block(above=self.lo)):
            self.hi = min(self.hi, dropped[0][0])
            self._bytes -= sum([KEY_OVERHEAD_BYTES + len(each[1]) for each in dropped])


class WindowBudget:
    """Shares `NODE_BYTES_MAX` among the windows of all replicas of a node. Each replica has a list of its own windows."""

    def __init__(self) -> None:
        self._lists: dict[CursorWindow, list[CursorWindow]] = {}
        """Every window, with the list of its replica."""
        self.is_contended = False
        """Whether a scan has found no room since all windows were last complete."""

    def window_at(self, own: list[CursorWindow], namespace: int, cursor: int, key_count: int) -> CursorWindow | None:
        """Returns the window of `own` that covers `cursor`, adding one if necessary, or None if there is no room.
        `key_count` is the replica's number of keys in the namespace.
        """
        for window in own:
            if window.namespace == namespace and window.lo <= cursor < window.hi:
                window.idle_ticks = 0
                return window
        size = min(WINDOW_BYTES_MAX, WINDOW_SPARE_BYTES + key_count * (KEY_OVERHEAD_BYTES + FOLDED_KEY_BYTES))
        free = NODE_BYTES_MAX - sum([each.bytes_max for each in self._lists])
        passed = [each for each in own if each.namespace == namespace and each.hi == cursor and each.is_complete()]
        for window in passed + [each for each in self._lists if each.is_expendable() and each not in passed]:
            if free < size:
                free += window.bytes_max
                self._drop(window)
        if free < size:
            self.is_contended = True
            return None
        own.append(CursorWindow(namespace, cursor, size))
        self._lists[own[-1]] = own
        return own[-1]

    def tick(self) -> None:
        """Ages the windows, and drops the idle ones."""
        for window in list(self._lists):
            window.idle_ticks += 1
            window.read_ticks += int(window.was_read)
            if window.idle_ticks > IDLE_TICKS_MAX:
                self._drop(window)
        self.is_contended = self.is_contended and not all(each.is_complete() for each in self._lists)

    def _drop(self, window: CursorWindow) -> None:
        self._lists.pop(window).remove(window)
