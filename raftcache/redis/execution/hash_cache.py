"""Keeps the branches of large hashes decoded between reads.

A lookup in a hash of 100,000 fields reads and decodes three nodes of its tree, and the two branches cost most of that time.
They are the same for many fields, and stay valid until the key is written. The bytes of the root do not show whether it
was, because a page can change under the same root. So a hash is kept for one `mod_revision` of its key.
"""

from typing import Final

from raftcache.model.ids import ShardId
from raftcache.node.replica_reader import ReplicaReader
from raftcache.statemachine.collections.collection import Collection, decode_collection
from raftcache.statemachine.collections.nodes import CHILD_OVERHEAD_BYTES
from raftcache.statemachine.collections.pager import PageSource
from raftcache.statemachine.model.results import KeyEntry

CACHE_BYTES_MAX: Final = 8 << 20
"""The cache is emptied whenever it has taken in this much, which is about the branches of two million short fields."""
_ITEM_BYTES: Final = 160
"""The memory of one decoded child of a branch: its separator key, three numbers, and their places in the lists."""
_LEAF_PAGES: Final = 8
"""The most memory of the one leaf that a tree keeps, in pages. The tree itself counts only the first leaf that it reads."""
_NO_PAGES: Final = PageSource()


class HashCache(PageSource):
    """The decoded hashes of all replicas of a node. It is also their source of pages, which it gets from the reader of
    the last `get`. So only the result of that call may be used.
    """

    def __init__(self, page_bytes: int) -> None:
        self._page_bytes = page_bytes
        self._hashes: dict[tuple[ShardId, int, bytes], tuple[int, int, Collection]] = {}
        """The term, the `mod_revision` and the collection, by shard, namespace and key. A shard that is recovered from an
        older state may use a revision a second time, but only in a later term.
        """
        self._added_bytes = 0
        self._pages = _NO_PAGES

    def get(self, reader: ReplicaReader, shard: ShardId, namespace: int, entry: KeyEntry) -> Collection:
        """Returns the hash under a key, whose `entry` has come from `reader`. The caller must not change it."""
        if self._added_bytes > CACHE_BYTES_MAX:
            self._hashes.clear()
            self._added_bytes = 0
        name = shard, namespace, entry.key
        kept = self._hashes.get(name)
        if kept is not None and kept[0] == reader.term and kept[1] == entry.mod_revision:
            collection = kept[2]
        else:
            collection = decode_collection(entry.root, self, self._page_bytes)
            if not collection.pager.last_number:
                return collection  # It has no pages. Such hashes are many, and cheap to decode.
            self._hashes[name] = reader.term, entry.mod_revision, collection
            self.count_kept_page(len(entry.key) + len(entry.root), len(entry.root) // CHILD_OVERHEAD_BYTES)
            self._added_bytes += _LEAF_PAGES * self._page_bytes
        self._pages = reader.pages_of(entry, namespace)
        return collection

    def release_reader(self) -> None:
        """Forgets the last reader, which would keep the state of a removed replica in memory."""
        self._pages = _NO_PAGES

    def read_page(self, number: int) -> bytes:
        return self._pages.read_page(number)

    def count_kept_page(self, size: int, items: int) -> None:
        self._added_bytes += 2 * size + _ITEM_BYTES * items
