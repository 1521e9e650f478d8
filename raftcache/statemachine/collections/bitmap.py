"""A long string in one tree, so that reading or changing a part of it costs no more than that part.

The string is cut into *chunks* of equal size. Each is an item whose key is its number, and is alone in its page. An
absent chunk consists of zeros. `Collection.state` holds the length of the string and the size of its chunks.
"""

from collections.abc import Callable
from struct import Struct
from typing import Final

from raftcache.statemachine.collections.collection import Collection, decode_collection
from raftcache.statemachine.collections.pager import ReadOnlyPages

CHUNK_BYTES_MAX: Final = 16_200
"""The size of a chunk whose record fills four pages of LMDB."""

BITMAP_BYTES_MAX: Final = 512 << 20
"""The longest bitmap has 2**32 bits, as in Redis."""

_CHUNK_BYTES_MIN: Final = 1 << 10
"""Less than `chunk_bytes_for` gives with the smallest pages."""
_PRELOADED_CHUNKS: Final = 64
_STATE: Final = Struct(">II")


def chunk_bytes_for(page_bytes: int) -> int:
    """Returns the size of a new bitmap's chunks. It is less than `CHUNK_BYTES_MAX` only with unusually small pages."""
    return min(CHUNK_BYTES_MAX, 18 * page_bytes)


class Bitmap:
    """The bytes of a long string. Every method may raise what the collection's `PageSource` raises."""

    def __init__(self, collection: Collection) -> None:
        self.collection = collection
        self._tree = collection.trees[0]
        state = (
            _STATE.unpack(collection.state) if collection.state else (0, chunk_bytes_for(collection.pager.page_bytes))
        )
        self.length: int = state[0]
        self._chunk_bytes: int = state[1]

    def read(self, lo: int, hi: int) -> bytes:
        """Returns the bytes `[lo, hi)`, which must lie within the string."""
        size, tree = self._chunk_bytes, self._tree
        first = lo // size
        if hi <= (first + 1) * size:
            chunk = tree.get(_key_of(first))
            return bytes(hi - lo) if chunk is None else chunk[lo % size : hi - first * size]
        parts = [bytes(size)] * ((hi - 1) // size + 1 - first)
        ahead = first + -first % _PRELOADED_CHUNKS
        if ahead < first + len(parts):
            # A scan in short pieces would otherwise wait for the disk once for each piece.
            later = [_key_of(number) for number in range(ahead, ahead + _PRELOADED_CHUNKS)]
            self.collection.pager.source.preload(tree.get, later, 0)
        for keys, chunks in tree.chunks(tree.rank(_key_of(first)), tree.rank(_key_of(first + len(parts)))):
            for at, key in enumerate(keys):
                parts[int.from_bytes(key, "big") - first] = chunks[at]
        parts[0], parts[-1] = parts[0][lo % size :], parts[-1][: (hi - 1) % size + 1]
        return b"".join(parts)

    def skip_gap(self, offset: int) -> int:
        """Returns the first position from `offset` on that lies in a stored chunk, or else the string's length."""
        rank = self._tree.rank(_key_of(offset // self._chunk_bytes))
        if rank == self._tree.count:
            return self.length
        return max(offset, int.from_bytes(self._tree.item_at(rank)[0], "big") * self._chunk_bytes)

    def write(self, offset: int, data: bytes) -> None:
        """Replaces the bytes from `offset` on. A shorter string is first padded with zeros, even if `data` is empty."""
        size, end = self._chunk_bytes, offset + len(data)
        self.length = max(self.length, end)
        self.collection.state = _STATE.pack(self.length, size)
        zeros, lo = bytes(size), offset
        while lo < end:
            key, at = _key_of(lo // size), lo % size
            part = data[lo - offset : lo - offset + size - at]
            old = self._tree.get(key) or zeros
            new = b"".join([old[:at], part, old[at + len(part) :]])
            if new != old:
                self._tree.put(key, new)
            lo += len(part)


def is_valid_state(state: bytes, chunks: int) -> bool:
    """Returns whether a bitmap with so many stored `chunks` can have this `Collection.state`."""
    if len(state) != _STATE.size:
        return False
    length: int = _STATE.unpack(state)[0]
    size: int = _STATE.unpack(state)[1]
    return length <= BITMAP_BYTES_MAX and _CHUNK_BYTES_MIN <= size <= CHUNK_BYTES_MAX and chunks <= length // size + 1


def value_of_root(root: bytes, read_page: Callable[[int], bytes]) -> bytes:
    """Returns the whole string of the bitmap with this encoded root. `read_page` returns its pages by number."""
    bitmap = Bitmap(decode_collection(root, ReadOnlyPages(read_page), 0))
    return bitmap.read(0, bitmap.length)


def _key_of(number: int) -> bytes:
    return number.to_bytes(4, "big")
