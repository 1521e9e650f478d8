"""A stream in one tree: a sequence of entries, each a list of fields and values, in the order of their ids.

    key of an item     the entry's id: its milliseconds and its sequence number, 8 bytes each, big-endian
    value of an item   the MessagePack array [field, value, field, value, ...]
    `Collection.state` the last id, the highest id that XDEL has deleted (16 bytes each), and the number of entries that
                       were ever added (8 bytes, big-endian)

The state has a fixed size, so removing entries never needs quota. Backups contain these bytes.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final

from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.collections.nodes import decode_fields, encode_fields
from raftcache.statemachine.model.limits import INTEGER_MAX

STREAM_ID_BYTES: Final = 16
ID_PARTS: Final = Struct(">QQ")
"""The two parts of the id of a stream's entry: a Unix time in milliseconds, and a sequence number."""
ZERO_ID: Final = bytes(16)
"""The id 0-0, which is below that of every entry. Ids are compared as byte strings."""
MAX_ID: Final = b"\xff" * 16

StreamEntry = tuple[bytes, list[bytes]]
"""One entry of a stream: `(id, [field, value, field, value, ...])`."""


class EntryStream:
    """A collection that is used as a stream of entries with ascending ids. An id is 16 bytes.

    Every method may raise what the collection's `PageSource` raises, after which the collection must be discarded.
    """

    def __init__(self, collection: Collection) -> None:
        self.collection = collection
        self._tree = collection.trees[0]
        state = collection.state or bytes(2 * STREAM_ID_BYTES + 8)
        self.last_id = state[:STREAM_ID_BYTES]
        """The id above which the next entry's must be. Removing entries does not change it."""
        self.max_deleted_id = state[STREAM_ID_BYTES : 2 * STREAM_ID_BYTES]
        """The highest id that `remove` has removed, or `ZERO_ID`."""
        self.entries_added = int.from_bytes(state[2 * STREAM_ID_BYTES :], "big")
        """The number of entries that were ever appended. It stops rising at `INTEGER_MAX`."""
        self._first_id = b""
        """A cache for `first_id`, or b""."""

    def length(self) -> int:
        return self._tree.count

    def append(self, entry_id: bytes, fields: list[bytes]) -> None:
        """Adds an entry with these fields and values at the end. `entry_id` must be above `last_id`."""
        assert entry_id > self.last_id, (entry_id, self.last_id)
        self._tree.insert_at(self._tree.count, entry_id, encode_fields(fields))
        self.set_state(entry_id, self.max_deleted_id, min(self.entries_added + 1, INTEGER_MAX))

    def remove(self, entry_id: bytes) -> bool:
        """Removes the entry with this id, and returns whether there was one."""
        self._first_id = b""
        if self._tree.remove(entry_id) is None:
            return False
        self.set_state(self.last_id, max(entry_id, self.max_deleted_id), self.entries_added)
        return True

    def trim(self, lo: int, hi: int) -> None:
        """Removes the entries at the positions `[lo, hi)`, without reading most of them. `max_deleted_id` stays."""
        self._first_id = b""
        self._tree.remove_range(lo, hi)

    def set_state(self, last_id: bytes, max_deleted_id: bytes, entries_added: int) -> None:
        """Sets the stream's state, and stores it in the collection. No entry's id may be above `last_id`."""
        self.last_id, self.max_deleted_id, self.entries_added = last_id, max_deleted_id, entries_added
        self.collection.state = last_id + max_deleted_id + entries_added.to_bytes(8, "big")

    def count_below(self, entry_id: bytes) -> int:
        """Returns the number of entries whose ids are less than `entry_id`."""
        return 0 if entry_id == ZERO_ID else self._tree.rank(entry_id)

    def count_up_to(self, entry_id: bytes) -> int:
        """Returns the number of entries whose ids are at most `entry_id`."""
        return self._tree.count if entry_id >= self.last_id else self._tree.rank(entry_id + b"\0")

    def rank(self, entry_id: bytes) -> int | None:
        """Returns the position of the entry with this id, or None if there is none."""
        return None if self._tree.get(entry_id) is None else self._tree.rank(entry_id)

    def id_at(self, rank: int) -> bytes:
        """Returns the id of the entry at position `rank`, which must be in `[0, length)`."""
        return self._tree.item_at(rank)[0]

    def first_id(self) -> bytes:
        """Returns the id of the oldest entry, or `ZERO_ID` if there is none."""
        if not self._first_id and self._tree.count:
            self._first_id = self.id_at(0)
        return self._first_id or ZERO_ID

    def has_gap_from(self, entry_id: bytes) -> bool:
        """Returns whether `remove` has removed an entry with this id or a higher one."""
        return self.max_deleted_id != ZERO_ID and self.max_deleted_id >= entry_id

    def added_up_to(self, entry_id: bytes) -> int:
        """Returns how many entries with ids up to `entry_id` were ever appended, or -1 if the counters do not tell. The
        stream must have an entry.
        """
        if entry_id == self.last_id:
            return self.entries_added
        first_id = self.first_id()
        if entry_id > first_id or self.has_gap_from(first_id):
            return -1
        return self.entries_added - self._tree.count + int(entry_id == first_id)

    def entry(self, entry_id: bytes) -> StreamEntry | None:
        packed = self._tree.get(entry_id)
        return None if packed is None else (entry_id, decode_fields(packed))

    def entry_at(self, rank: int) -> StreamEntry:
        """Returns the entry at position `rank`, which must be in `[0, length)`."""
        entry_id, packed = self._tree.item_at(rank)
        return entry_id, decode_fields(packed)

    def chunks(self, lo: int, hi: int, *, reverse: bool = False) -> Iterator[list[StreamEntry]]:
        """Like `CountedTree.chunks`, but yields entries."""
        for ids, values in self._tree.chunks(lo, hi, reverse=reverse):
            yield [(entry_id, decode_fields(values[at])) for at, entry_id in enumerate(ids)]


def format_id(entry_id: bytes) -> bytes:
    """Returns the 16-byte id of a stream entry as text, such as `5-1`."""
    return b"%d-%d" % (int.from_bytes(entry_id[:8], "big"), int.from_bytes(entry_id[8:], "big"))
