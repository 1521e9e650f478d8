"""Compares four ways to find the keys of one slot in records that are sorted by key: `python -m
benchmarks.cpu.slot_keys`.

These are sketches over a real LMDB with one shard's keys. They are why records have no slot index. Times are CPU time.
"""

import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import TypeVar

from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords

T = TypeVar("T")

KEYS = 1_000_000
KEYS_PER_COMMIT = 20_000
BLOCK_KEYS = 32
LO, HI = b"user:", b"user;"


def main() -> None:
    """Prints the cost of each way to find a slot's keys, measured on a temporary LMDB."""
    with tempfile.TemporaryDirectory() as directory:
        records = LmdbRecords(Path(directory), LmdbConfig())
        try:
            compare(records)
        finally:
            records.close()


def compare(records: LmdbRecords) -> None:
    """Fills the records, times each way to find a slot's keys, and checks that all find the same keys."""
    random, slot = Random(1), 7
    keys = [b"user:%015x" % random.getrandbits(60) for _ in range(KEYS)]
    _, plain = timed(lambda: store(records, keys, bytes(100)))
    _, extra = timed(lambda: store(records, [slot_of(key).to_bytes(2) + key for key in keys], b""))
    print(f"index in the records: storing a new key takes {extra / plain:.0%} more")

    found, seconds = timed(lambda: [key for block in blocks(records, 4096) for key in block if slot_of(key) == slot])
    print(f"keys-only pass: {seconds:.2f} s for any set of slots, no memory")

    lists, seconds = timed(lambda: by_slot(records))
    assert found == lists[slot]
    size = sum(map(sys.getsizeof, [*lists, *keys])) / KEYS
    print(f"keys by slot in memory: built in {seconds:.2f} s, {size:.0f} bytes a key")

    marks = {block[0]: "".join([chr(slot_of(key)) for key in block]) for block in blocks(records, BLOCK_KEYS)}
    mark = chr(slot)
    marked = (records.keys(start, HI, len(slots)) for start, slots in marks.items() if mark in slots)
    again, seconds = timed(lambda: [key for block in marked for key in block if slot_of(key) == slot])
    assert found == again
    size = sum(map(sys.getsizeof, marks.values())) / KEYS
    print(f"slots of each block in memory: {seconds * 1000:.1f} ms a slot, {size:.1f} bytes a key")


def store(records: LmdbRecords, keys: list[bytes], value: bytes) -> None:
    """Stores the keys in sorted runs, as the flush of a memtable does."""
    for at in range(0, len(keys), KEYS_PER_COMMIT):
        for key in sorted(keys[at : at + KEYS_PER_COMMIT]):
            records.put(key, value)
        records.flush()


def blocks(records: LmdbRecords, size: int) -> Iterator[list[bytes]]:
    """All keys, `size` at a time."""
    lo = LO
    while block := records.keys(lo, HI, size):
        yield block
        lo = block[-1] + b"\0"


def by_slot(records: LmdbRecords) -> list[list[bytes]]:
    """The keys of each slot."""
    lists: list[list[bytes]] = [[] for _ in range(SLOT_COUNT)]
    for block in blocks(records, 4096):
        for key in block:
            lists[slot_of(key)].append(key)
    return lists


def timed(work: Callable[[], T]) -> tuple[T, float]:
    """Calls `work`, and returns its result and its CPU time in seconds."""
    begun = time.process_time()
    return work(), time.process_time() - begun


if __name__ == "__main__":
    main()
