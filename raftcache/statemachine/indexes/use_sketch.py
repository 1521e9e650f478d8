"""Estimates how much each key of a namespace has been used lately, in a memory size that the caller chooses.

It is a count-min sketch with conservative updates. A key's hash selects one chunk and two cells in it, and the key's
*credit* is the lower of the two. A use raises the credit, and all cells decay by one in turn as new keys arrive. So
the key with the least credit is the one to evict.

- For LRU, every use sets the same credit, which therefore says how recent the last use was.
- For S3-FIFO, a new key gets little credit, and each further use adds more. An evicted key keeps its credit, so a key
  that comes back soon counts as used again, as with S3-FIFO's ghost queue.

The decay visits a fixed number of cells for each new key. A sketch that is small for its keys therefore forgets sooner
instead of filling up, and eviction approaches the order of the last writes.

The sketch grows and shrinks by one chunk at a time (linear hashing), and keeps its credits while it does. Its hash is
the same on all nodes, so a replica can merge the sketch of another, even one of a different size.

Caveat: clients can predict the hash, and so make an unused key of their namespace look used. No state depends on it.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

CHUNK_BITS: Final = 10
CHUNK_BYTES: Final = 1 << CHUNK_BITS
BYTES_PER_KEY: Final = 4
"""The size of a sketch that has all the memory it needs. Half of it costs one point of the hit ratio."""
CREDIT_PER_TURNOVER: Final = 16
"""How far such a sketch decays while as many keys are created as the namespace holds."""
NEW_CREDIT: Final = CREDIT_PER_TURNOVER
USE_CREDIT: Final = 2 * CREDIT_PER_TURNOVER
CREDIT_MAX: Final = 3 * USE_CREDIT
"""S3-FIFO also counts up to three uses."""
CELLS_PER_NEW_KEY: Final = BYTES_PER_KEY * CREDIT_PER_TURNOVER
CELLS_PER_USE: Final = 2
"""The cells that decay for a use of an existing key, so that a namespace without new keys also forgets old uses."""

_digest: Final = xxh3_64_intdigest
_HASH_MASK: Final = (1 << 60) - 1
"""A mask that keeps a hash small enough for compiled code to compute with it in machine words."""
_CELL_MASK: Final = CHUNK_BYTES - 1
_DECAYED: Final = bytes([0, *range(255)])
_UNUSED: Final = bytearray(CHUNK_BYTES)
"""A placeholder for each chunk that was never written, so a large sketch is created without allocating its memory."""


class UseSketch:
    """The credits of the keys of one namespace. With `counts_uses` they imitate S3-FIFO, and otherwise LRU."""

    def __init__(self, size: int, *, counts_uses: bool) -> None:
        """`size` is the number of chunks, at least 1."""
        self._chunks = [_UNUSED] * size
        self._mask = (1 << size.bit_length()) - 1
        """The bits of a position that choose its chunk. If that chunk does not exist, the top bit is ignored."""
        self._counts_uses = counts_uses
        self._cells_to_decay = 0
        self._next_to_decay = 0

    @property
    def size(self) -> int:
        """The number of chunks."""
        return len(self._chunks)

    def credit(self, key: bytes) -> int:
        """Returns the key's credit. It may be too high, because keys share cells."""
        bits: int = _digest(key) & _HASH_MASK
        chunk = self._chunks[self._index_of(bits >> 2 * CHUNK_BITS)]
        first: int = chunk[bits & _CELL_MASK]
        second: int = chunk[bits >> CHUNK_BITS & _CELL_MASK]
        return min(first, second)

    def add_use(self, key: bytes, is_new: bool) -> None:
        """Raises the key's credit for one use. `is_new` says that the use has created the key."""
        bits: int = _digest(key) & _HASH_MASK
        index = self._index_of(bits >> 2 * CHUNK_BITS)
        chunk = self._chunks[index]
        if chunk is _UNUSED:
            chunk = self._chunks[index] = bytearray(CHUNK_BYTES)
        first_at, second_at = bits & _CELL_MASK, bits >> CHUNK_BITS & _CELL_MASK
        first: int = chunk[first_at]
        second: int = chunk[second_at]
        credit = USE_CREDIT
        if self._counts_uses:
            old = min(first, second)
            credit = NEW_CREDIT if is_new and not old else min(CREDIT_MAX, old + USE_CREDIT)
        if first < credit:
            chunk[first_at] = credit
        if second < credit:
            chunk[second_at] = credit
        self._cells_to_decay += CELLS_PER_NEW_KEY if is_new else CELLS_PER_USE
        if self._cells_to_decay >= CHUNK_BYTES:
            self._decay_next_chunk()

    def _decay_next_chunk(self) -> None:
        index = self._next_to_decay if self._next_to_decay < len(self._chunks) else 0
        if self._chunks[index] is not _UNUSED:
            self._chunks[index] = self._chunks[index].translate(_DECAYED)
        self._next_to_decay = index + 1
        self._cells_to_decay -= CHUNK_BYTES

    def _index_of(self, position: int) -> int:
        index = position & self._mask
        return index if index < len(self._chunks) else index & (self._mask >> 1)

    # --- Resizing and copying -----------------------------------------------------------------------------------------

    def grow(self) -> None:
        """Adds a chunk, which takes over half of the keys of another."""
        chunk = self._chunks[self._index_of(len(self._chunks))]
        self._chunks.append(chunk if chunk is _UNUSED else bytearray(chunk))
        self._mask = (1 << len(self._chunks).bit_length()) - 1

    def shrink(self) -> None:
        """Merges the last chunk into another. There must be at least two."""
        cells = self.export(len(self._chunks) - 1)
        self._chunks.pop()
        self._mask = (1 << len(self._chunks).bit_length()) - 1
        self.merge(len(self._chunks), cells)

    def export(self, position: int) -> bytes:
        """Returns the cells at `position` for `merge`, or nothing if they are unused. A copy of a whole sketch consists
        of all positions below the `size` of the larger of the two.
        """
        chunk = self._chunks[self._index_of(position)]
        return b"" if chunk is _UNUSED else bytes(chunk)

    def merge(self, position: int, cells: bytes) -> None:
        """Raises the credits at `position` to those in `cells`. It takes about 50 us."""
        if len(cells) == CHUNK_BYTES:
            index = self._index_of(position)
            chunk = self._chunks[index]
            self._chunks[index] = bytearray(cells) if chunk is _UNUSED else bytearray(map(max, chunk, cells))
