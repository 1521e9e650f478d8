"""Random workloads on LMDB, and bit flips in the structure of its pages, to test the page reader against LMDB itself.

    python -m tests.framework.storage.lmdb_files DIRECTORY STRIDE

As a program it tries every STRIDE-th flip, and prints what came of each. That needs a process of its own, because LMDB
may crash on a file that the reader has wrongly accepted.
"""

import os
import struct
import sys
from collections.abc import Iterator
from contextlib import closing
from mmap import PAGESIZE
from pathlib import Path
from random import Random

from raftcache.errors import Corruption
from raftcache.storage.lmdb.pages import CommitReader
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.manifest import DATA_FILE

Contents = dict[bytes, bytes]
CONFIG = LmdbConfig(map_bytes_min=1 << 30)
ALWAYS_CHUNKS = LmdbConfig(map_bytes_min=1 << 30, search_pages_max=0)


def read_all(path: Path, root: bytes | None = None) -> Contents:
    """Returns the records of a commit as the page reader finds them. Raises: `Corruption` if it rejects the commit."""
    with closing(CommitReader(str(path), root)) as reader:
        return dict(reader.scan(b"", None))


def write_at_random(records: LmdbRecords, model: Contents, draw: Random) -> None:  # noqa: C901 - one branch for each kind of random write
    """Makes one transaction's worth of random changes of a random kind to both `records` and `model`."""

    def put(key: bytes, size: int) -> None:
        model[key] = draw.randbytes(1) * size
        records.put(key, model[key])

    def new_key() -> bytes:
        return min(draw.randbytes(2), b"\xfe\xff").rjust(draw.choice([2, 3, 40, 301, 511]), draw.choice([b"a", b"b"]))

    keys, count = sorted(model), draw.choice([1, 5, 60, 300])
    match draw.choice(["add", "add", "append", "change", "delete", "delete a range", "shrink", "add and delete"]):
        case "add":
            for _ in range(count):
                put(new_key(), draw.choice([0, 1, 100, 1_500, 2_030, 4_080, 4_081, 20_000]))
        case "append":
            for _ in range(count):
                put(b"z%09d" % len(model), 301)
        case "change":
            for key in draw.sample(keys, min(count, len(keys))):
                put(key, draw.choice([0, len(model[key]), 3_000]))
        case "delete":
            for key in draw.sample(keys, min(count, len(keys))):
                records.delete(key)
                del model[key]
        case "delete a range":
            for key in keys[draw.choice([0, len(keys) // 3]) :]:
                records.delete(key)
                del model[key]
        case "shrink":
            # LMDB keeps the pages of a value that shrinks within the transaction that wrote it.
            key = new_key()
            put(key, 50_000)
            put(key, draw.choice([0, 10, 5_000]))
        case _:
            # Pages that are freed before they were written may leave the file shorter than its last page.
            passing = [b"passing %d" % number for number in range(count)]
            for key in passing:
                records.put(key, bytes(draw.choice([900, 30_000])))
            for key in passing:
                records.delete(key)


def write_sample(directory: Path) -> Contents:
    """Writes a small file with three levels of pages, large values and a free list, and returns its records."""
    records, draw = LmdbRecords(directory, CONFIG), Random(1)
    model: Contents = {}
    for _ in range(4):
        for _ in range(22):
            key = draw.randbytes(2).ljust(draw.choice([401, 510]), b"k")
            model[key] = b"v" * draw.choice([0, 7, 300, 300, 5_000])
            records.put(key, model[key])
        records.flush()
    records.close()
    return model


def structure_of(path: Path) -> Iterator[int]:
    """Yields the offsets of the bytes in the used pages of a file that no record's checksum covers.

    Of each key in a branch page it yields only the first bytes.
    """
    content = path.read_bytes()
    for page in range(2 * PAGESIZE, len(content), PAGESIZE):
        _flip(path, page, 0)
        used = _read_or_none(path) is None
        _flip(path, page, 0)
        if not used:
            continue
        flags, lower = struct.unpack_from("=HH", content, page + 10)
        nodes = struct.unpack_from(f"={(lower - 16) // 2}H", content, page + 16) if flags != 4 else ()
        yield from range(page, page + 16 + 2 * len(nodes))
        for node in (page + offset for offset in nodes):
            size, large, key_bytes = struct.unpack_from("=IHH", content, node)
            yield from range(node, node + 8 + (min(3, key_bytes) if flags == 1 else 0))
            if flags == 2 and key_bytes == 8:
                yield from range(node + 8, node + 16 + size)
            elif flags == 2 and large:
                yield from range(node + 8 + key_bytes, node + 16 + key_bytes)


def is_usable(directory: Path, model: Contents) -> bool:
    """Returns whether LMDB finds exactly `model` in the file, and keeps the file intact while it deletes all of it."""
    left, records = dict(model), LmdbRecords(directory, CONFIG)
    try:
        if dict(records.scan(b"", None)) != left or any(records.get(key) != value for key, value in left.items()):
            return False
        for part in (list(model)[::3], list(model)[1::3], list(model)[2::3]):
            for key in part:
                records.delete(key)
                records.put(key[:-1], left.pop(key))
                left[key[:-1]] = model[key]
            records.flush()
            if _read_or_none(directory / DATA_FILE) != left:
                return False
        while left:
            for key in sorted(left)[len(left) // 3 :][:9]:
                records.delete(key)
                del left[key]
            records.flush()
            if _read_or_none(directory / DATA_FILE) != left:
                return False
        return True
    except StateLost:
        return False
    finally:
        records.close()


def _read_or_none(path: Path) -> Contents | None:
    try:
        return read_all(path)
    except Corruption:
        return None


def _flip(path: Path, offset: int, bit: int) -> None:
    with path.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1 << bit]), offset)


def main(directory: Path, stride: int) -> None:
    model, path = write_sample(directory), directory / DATA_FILE
    sound = path.read_bytes()
    for offset, bit in [(offset, bit) for offset in structure_of(path) for bit in range(8)][::stride]:
        sys.stdout.write(f"{offset} {bit} ")
        sys.stdout.flush()
        _flip(path, offset, bit)
        # Changed records are refused too, by their checksums and the state hash.
        if _read_or_none(path) != model:
            sys.stdout.write("refused\n")
            _flip(path, offset, bit)
        else:
            sys.stdout.write("harmless\n" if is_usable(directory, model) else "HARMFUL\n")
            path.write_bytes(sound)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
