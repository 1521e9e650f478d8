"""Stores a large record in *chunks* of one page each, while LMDB's free pages are too scattered to hold it whole.

LMDB puts a large value into a *run* of adjacent pages. It merges its free list from the front until it finds one, which
takes quadratic time, and the commit rewrites all that was merged. If there is no run, the file grows, however many
pages are free. A chunk fits into any free page.

    key                                           -> the *stub*: the record's last 8 bytes, which are its checksum
    0xff, key size u16, key, stub, number u32     -> a part of the record, with a checksum of its own

The stub and the checksum in each chunk let `damaged_file.py` join a record without the tree. No `Records` shows chunks.

Chunks are the exception, because each may take a disk request of its own.
"""

from collections.abc import Iterator
from typing import Final

from raftcache.statemachine.model.layout import HASH_BYTES, RECORD_KEY_BYTES_MAX, seal

CHUNK_PREFIX: Final = b"\xff"
"""The first byte of the keys of chunks. All keys of records sort before it."""
STUB_BYTES: Final = 8
"""The size of a stub. A value of this size that has no chunks is an ordinary record."""
CHUNKED_KEY_BYTES_MAX: Final[int] = RECORD_KEY_BYTES_MAX - 15
"""The longest key that fits into the key of a chunk. The state machine's keys are shorter."""
SPARE_RUNS: Final = 2
"""How many more fitting runs than needed must be free, because LMDB may choose other runs than predicted."""


def chunk_range(key: bytes) -> tuple[bytes, bytes]:
    """Returns the range `[lo, hi)` that holds the keys of the chunks of `key`, and no others."""
    prefix = CHUNK_PREFIX + len(key).to_bytes(2, "big") + key
    return prefix, prefix + b"\xff" * (STUB_BYTES + 1)


def key_of_chunk(key: bytes, stub: bytes, number: int) -> bytes:
    """Returns the key of a record's chunk. The first has the number 0."""
    return chunk_range(key)[0] + stub + number.to_bytes(4, "big")


def record_key_of(key: bytes) -> bytes:
    """Returns the key of the record to which a chunk's `key` belongs. Any other key is returned as it is."""
    return key[3 : 3 + int.from_bytes(key[1:3], "big")] if key.startswith(CHUNK_PREFIX) else key


def split_record(key: bytes, record: bytes, chunk_bytes: int) -> Iterator[tuple[bytes, bytes]]:
    """Yields the keys and values of the stub and the chunks of a record. No value is longer than `chunk_bytes`."""
    stub, step = record[-STUB_BYTES:], chunk_bytes - HASH_BYTES
    yield key, stub
    for start in range(0, len(record), step):
        chunk_key = key_of_chunk(key, stub, start // step)
        yield chunk_key, seal(chunk_key, record[start : start + step])


def join_chunks(stub: bytes, chunks: list[bytes]) -> bytes:
    """Returns the record that `stub` stands for. If a chunk is missing or damaged, the record fails its checksum."""
    return b"".join([chunk[:-HASH_BYTES] for chunk in chunks]) or stub


class FreeRuns:
    """Predicts whether LMDB finds a run within the first `pages_max` reusable pages. A mistake costs only time and space.

    Single pages are taken from the front, so only the runs in the second half are sure to stay. Replace this object
    once a quarter of `pages_max` has been written.
    """

    def __init__(self, lengths: list[int], pages_max: int) -> None:
        """`lengths` are those of the runs in these pages, in the order in which LMDB takes them."""
        self._first_half: list[int] = []
        self._second_half: list[int] = []
        total = 0
        for length in lengths:
            total += length
            if length > 1:
                (self._second_half if 2 * total > pages_max else self._first_half).append(length)
        self._is_list_short = total < pages_max

    def take(self, pages: int) -> bool:
        """Returns whether a run of `pages` is cheap to allocate, and if so counts it as taken."""
        if self._is_list_short:
            return True
        fitting = 0
        for length in self._second_half:
            fitting += length // pages
            if fitting > SPARE_RUNS:
                return _take_first(self._first_half, pages) or _take_first(self._second_half, pages)
        return False


def _take_first(lengths: list[int], pages: int) -> bool:
    """Shortens the first run that has `pages`, and returns whether there was one."""
    for at, length in enumerate(lengths):
        if length >= pages:
            lengths[at] -= pages
            return True
    return False
