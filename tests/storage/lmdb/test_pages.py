"""The page reader against LMDB itself: it accepts every intact file, and LMDB can use every file that it accepts."""

import os
import struct
import subprocess
import sys
import tracemalloc
from collections import Counter
from contextlib import closing
from mmap import PAGESIZE
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from raftcache.errors import Corruption
from raftcache.storage.lmdb.compact_copy import CompactCopy
from raftcache.storage.lmdb.pages import BATCH_BYTES, BATCH_READS, CommitReader, MetaPage, restore_root
from raftcache.storage.lmdb.records import LmdbRecords, LmdbRetainedCommit
from raftcache.storage.state.manifest import DATA_FILE
from tests.framework.storage.lmdb_files import ALWAYS_CHUNKS, CONFIG, Contents, read_all, write_at_random, write_sample


def run_workload(directory: Path, seed: int, commits: int) -> set[str]:
    """Checks every commit of a random workload with checkpoints, copies and restarts, and returns the rare cases it
    met.
    """
    config = ALWAYS_CHUNKS if seed % 4 == 3 else CONFIG
    draw, path, records = Random(seed), directory / DATA_FILE, LmdbRecords(directory, config)
    model: Contents = {b"first": b""}
    records.put(b"first", b"")
    records.flush()
    retained, content, met = records.retain_commit(), dict(model), set()
    for _ in range(commits):
        for _ in range(draw.choice([1, 1, 3])):
            write_at_random(records, model, draw)
        records.flush()
        lo, hi = sorted(draw.choice([*model, b"a", b"b\xff"]) for _ in range(2))
        with closing(CommitReader(str(path), None)) as reader:
            assert sorted(model.items()) == list(reader.scan(b"", None))
            assert list(records.scan(lo, hi)) == list(reader.scan(lo, hi))
            assert records.get(lo) == reader.get(lo)
            met |= rare_cases(reader.meta, path)
        if draw.random() < 0.4:
            assert content == read_all(path, retained.root)
            if draw.random() < 0.3:
                assert content == copied(path, retained, directory / "copy")
                records.close()
                with path.open("r+b") as file:
                    restore_root(file.fileno(), retained.root)
                records, model = LmdbRecords(directory, CONFIG), dict(content)
            previous, retained, content = retained, records.retain_commit(), dict(model)
            previous.release()
    records.close()
    return met


def rare_cases(meta: MetaPage, path: Path) -> set[str]:
    cases = {
        "short file": path.stat().st_size < meta.page_count * meta.page_bytes,
        "no records": meta.records.depth == 0,
        "three levels": meta.records.depth >= 3,
        "large record of the free list": meta.free_list.overflow_pages > 0,
    }
    return {name for name, found in cases.items() if found}


def copied(source: Path, retained: LmdbRetainedCommit, directory: Path) -> Contents:
    """Returns the records of a compact copy, which must have the announced size and be a file that LMDB can write to."""
    directory.mkdir(exist_ok=True)
    path, pieces = directory / "data.mdb", []
    with closing(CommitReader(str(source), retained.root)) as reader:
        copy = CompactCopy(reader.meta, pieces.append)
        reader.on_page = copy.add
        list(reader.scan(b"", None))
        copy.flush()
    assert retained.copy_bytes() == path.write_bytes(b"".join(pieces))
    content = read_all(path)
    with closing(LmdbRecords(directory, CONFIG)) as records:
        assert content == {key: records.get(key) for key in content}
        records.put(b"added", b"")
        records.flush()
    assert content | {b"added": b""} == read_all(path)
    return content


@pytest.mark.parametrize(
    "seeds", [pytest.param(range(3), marks=pytest.mark.slow), pytest.param(range(3, 20), marks=pytest.mark.long)]
)
def test_no_intact_file_is_rejected(tmp_path_factory: pytest.TempPathFactory, seeds: range) -> None:
    """Every commit, retained commit and copy of random workloads is accepted, and reads as it does through LMDB."""
    met = set().union(*(run_workload(tmp_path_factory.mktemp(f"seed{seed}-"), seed, 40) for seed in seeds))

    assert {"short file", "no records", "three levels", "large record of the free list"} == met


def test_free_list_with_several_levels_is_accepted_and_counted(tmp_path: Path) -> None:
    """While a commit is retained, every page of the file is either in use or counted by `replaced_bytes`, however long
    the list.
    """
    records = LmdbRecords(tmp_path, CONFIG)
    records.put(b"0", b"")
    records.flush()
    records.retain_commit()
    for number in range(300):
        records.put(b"%d" % (number % 50), bytes(number * 37 % 9_000))
        records.flush()
        if number % 7 == 0:
            records.replaced_bytes()
    with closing(CommitReader(str(tmp_path / DATA_FILE), None)) as reader:
        assert (50, 2) == (len(list(reader.scan(b"", None))), reader.meta.free_list.depth)
        assert records.used_bytes() - 2 * PAGESIZE - reader.meta.used_bytes == records.replaced_bytes()
    records.close()


def test_replaced_bytes_counts_each_commit_once_while_pages_are_reused(tmp_path: Path) -> None:
    """Replacing a value of ten pages adds those, its leaf and the free list's leaf, as the retained commit moves on."""
    records = LmdbRecords(tmp_path, CONFIG)
    retained, totals = records.retain_commit(), []
    for _ in range(12):
        records.put(b"key", bytes(10 * PAGESIZE - 100))
        records.flush()
        totals.append(records.replaced_bytes() // PAGESIZE)
        previous, retained = retained, records.retain_commit()
        previous.release()

    assert [0, *range(11, 140, 12)] == totals
    assert records.used_bytes() < 70 * PAGESIZE
    records.close()


@pytest.mark.parametrize("damage", ["a used page", "a page twice", "a page beyond the end", "a page too few"])
def test_damaged_free_list_is_found(tmp_path: Path, damage: str) -> None:
    """Damage to the free list, which leaves all records intact until LMDB reuses a page, is reported."""
    write_sample(tmp_path)
    path = tmp_path / DATA_FILE
    with closing(CommitReader(str(path), None)) as reader:
        meta = reader.meta
    content, page = bytearray(path.read_bytes()), meta.free_list.root_page * PAGESIZE
    # The last record of the list: a node's header, its key, the count, and the page numbers in descending order.
    at = page + struct.unpack_from("=H", content, page + 16 + 2 * (meta.free_list.entries - 1))[0] + 16
    count, _, second = struct.unpack_from("=QQQ", content, at)
    first = {"a used page": meta.page_count - 1, "a page twice": second, "a page beyond the end": meta.page_count}
    if damage in first:
        struct.pack_into("=Q", content, at + 8, first[damage])
    else:
        struct.pack_into("=Q", content, at, count - 1)
    path.write_bytes(content)

    with pytest.raises(Corruption, match="free"):
        read_all(path)


@pytest.mark.parametrize("stride", [pytest.param(37, marks=pytest.mark.slow), pytest.param(5, marks=pytest.mark.long)])
def test_lmdb_can_use_whatever_is_accepted_after_a_bit_flip(tmp_path: Path, stride: int) -> None:
    """A flipped bit in a file's structure is refused, or LMDB reads the same records and can rewrite all of them."""
    command = [sys.executable, "-m", "tests.framework.storage.lmdb_files", str(tmp_path), str(stride)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    lines = ended.stdout.splitlines()

    assert (0, []) == (ended.returncode, [line for line in lines if "HARMFUL" in line]), (lines[-1:], ended.stderr)
    assert {"refused", "harmless"} == set(Counter(line.split()[2] for line in lines))


def test_separator_that_hides_only_the_last_key_of_a_leaf_is_found(tmp_path: Path) -> None:
    """A key in a branch page that equals the last key of the leaf before it sends that key's lookup to the next leaf."""
    path = tmp_path / DATA_FILE
    with closing(LmdbRecords(tmp_path, CONFIG)) as records:
        for number in range(20):
            records.put(b"key%03d" % number, bytes(PAGESIZE // 8))
        records.flush()
    with closing(CommitReader(str(path), None)) as reader:
        branch = reader.meta.records.root_page * PAGESIZE
    content = bytearray(path.read_bytes())
    # The digits of the second node's key follow the node's header and "key".
    at = branch + struct.unpack_from("=H", content, branch + 18)[0] + 8 + 3
    content[at : at + 3] = b"%03d" % (int(content[at : at + 3]) - 1)
    path.write_bytes(content)

    with pytest.raises(Corruption, match="in the next page"):
        read_all(path)


class ColdDisk:
    """Counts the waits of a reader with an empty page cache. One wait completes all requests that are in flight."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.waits = self.ahead_max = 0
        self.unread: set[int] = set()
        """The pages that were requested and not read yet."""
        self._cached: set[int] = set()
        self._pread = os.pread
        monkeypatch.setattr(os, "pread", self._read)
        monkeypatch.setattr(os, "posix_fadvise", self._request)

    def _request(self, descriptor: int, offset: int, size: int, advice: int) -> None:
        self.unread.update(range(offset // PAGESIZE, (offset + size) // PAGESIZE))
        self.ahead_max = max(self.ahead_max, len(self.unread))

    def _read(self, descriptor: int, size: int, offset: int) -> bytes:
        pages = set(range(offset // PAGESIZE, (offset + size - 1) // PAGESIZE + 1))
        if not pages <= self._cached:
            self.waits += 1
            self._cached |= pages | self.unread
        self.unread -= pages
        return self._pread(descriptor, size, offset)


@pytest.mark.slow
@pytest.mark.parametrize("lo", [b"", b"0"], ids=["whole", "range"])
@pytest.mark.parametrize("sizes", [[1500], [8200], [1500, 1500, 8200]], ids=["small", "large", "mixed"])
def test_scan_keeps_many_reads_in_flight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sizes: list[int], lo: bytes
) -> None:
    """A scan waits once for dozens of leaves or large values, and requests only the pages that it needs next."""
    content = [(b"%04d" % number, bytes(sizes[number % len(sizes)])) for number in range(600)]
    with closing(LmdbRecords(tmp_path, CONFIG)) as records:
        for key, value in Random(1).sample(content, len(content)):
            records.put(key, value)
        records.flush()
    with closing(CommitReader(str(tmp_path / DATA_FILE), None)) as reader:
        disk = ColdDisk(monkeypatch)
        assert content == list(reader.scan(lo, None))
    assert disk.waits <= len(content) // BATCH_READS
    assert disk.ahead_max <= 2 * (BATCH_READS + BATCH_BYTES // PAGESIZE)
    assert set() == disk.unread


@pytest.mark.parametrize("count", [3, pytest.param(600, marks=pytest.mark.slow)])
def test_chunks_are_read_once_and_copied_as_they_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    """A scan requests those of several records together. A copy that left them to its end would seem stuck until then."""
    content = {
        b"%04d" % number: Random(number).randbytes([30_000, 3_000, 8_200][number % 3]) for number in range(count)
    }
    path, pieces = tmp_path / DATA_FILE, []
    with closing(LmdbRecords(tmp_path, ALWAYS_CHUNKS)) as records:
        for key, value in content.items():
            records.put(key, value)
        records.flush()
        assert content == copied(path, records.retain_commit(), tmp_path / "copy")
    with closing(CommitReader(str(path), None)) as reader:
        disk, reader.on_page = ColdDisk(monkeypatch), CompactCopy(reader.meta, pieces.append).add
        scan = reader.scan(b"", None)
        assert content == dict(next(scan) for _ in content)
        assert sum(map(len, pieces)) >= sum(map(len, content.values())) - (1 << 19)
        assert disk.waits <= 4 + count // 4
        with patch("os.pread", wraps=os.pread) as read:
            assert [] == list(scan)
        assert read.call_count <= reader.meta.records.leaf_pages


def test_a_copy_takes_no_memory_for_each_page_of_its_file(tmp_path: Path) -> None:
    """The meta page claims 40 GB."""
    with closing(LmdbRecords(tmp_path, CONFIG)) as records:
        records.put(b"key", b"value")
        records.flush()
        meta = MetaPage(records.retain_commit().root)
    meta.page_count = 10_000_000
    tracemalloc.start()
    try:
        CompactCopy(meta, lambda _: None)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_chunks_without_a_record_are_damage(tmp_path: Path) -> None:
    """A flipped bit in the key of a stub leaves them behind."""
    with closing(LmdbRecords(tmp_path, ALWAYS_CHUNKS)) as records:
        records.put(b"the key", bytes(20_000))
        records.flush()
    path = tmp_path / DATA_FILE
    path.write_bytes(path.read_bytes().replace(b"\0the key", b"\0the kex"))
    with pytest.raises(Corruption, match="overflow pages"):
        read_all(path)
