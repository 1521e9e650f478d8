"""Large records are stored in chunks while the free pages are scattered, and no reader can tell."""

import os
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from mmap import PAGESIZE
from pathlib import Path
from random import Random

import pytest

from raftcache.storage.lmdb.pages import CommitReader
from raftcache.storage.lmdb.records import LmdbRecords
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.manifest import DATA_FILE
from tests.framework.storage.lmdb_files import ALWAYS_CHUNKS, CONFIG, Contents, read_all, write_at_random

SEARCH_PAGES = 256
ONE_PAGE, LARGE = bytes(PAGESIZE * 3 // 4), Random(1).randbytes(24 * PAGESIZE)


@pytest.fixture
def records(tmp_path: Path) -> Iterator[LmdbRecords]:
    with closing(LmdbRecords(tmp_path, replace(CONFIG, search_pages_max=SEARCH_PAGES))) as opened:
        yield opened


def write(records: LmdbRecords, numbers: range, value: bytes | None, *, per_commit: int = 24) -> None:
    """Writes `value` under each of the numbers, or deletes them."""
    for count, number in enumerate(numbers, 1):
        if value is None:
            records.delete(b"%06d" % number)
        else:
            records.put(b"%06d" % number, value)
        if count % per_commit == 0:
            records.flush()
    records.flush()


def chunk_count(records: LmdbRecords) -> int:
    with closing(CommitReader(str(records.directory / DATA_FILE), None)) as reader:
        return reader.meta.records.entries - len(records.keys(b"", b"\xff\xff", 1 << 30))


@pytest.mark.slow
@pytest.mark.parametrize("count", [2_000, pytest.param(20_000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("then", ["nothing", "end of a backup", "restart"])
def test_large_puts_after_mass_deletes_fill_the_free_pages(records: LmdbRecords, count: int, then: str) -> None:
    """From the first put on, the file does not grow and a commit rewrites few pages, however long the free list is."""
    write(records, range(count), ONE_PAGE)
    backup = records.retain_commit()
    if then != "end of a backup":
        backup.release()
    write(records, range(0, count, 2), None)
    if then == "end of a backup":
        write(records, range(1), LARGE)
        assert 0 == chunk_count(records), "retained pages are not searched"
        backup.release()
    if then == "restart":
        records.close()
        records = LmdbRecords(records.directory, replace(CONFIG, search_pages_max=SEARCH_PAGES))
    with closing(records):
        records.retain_commit()
        used, replaced = records.used_bytes(), records.replaced_bytes()
        write(records, range(count, count + 10), LARGE, per_commit=1)
        assert used == records.used_bytes()
        assert records.replaced_bytes() - replaced <= 10 * 12 * PAGESIZE
        assert LARGE == records.get(b"%06d" % count)


def test_records_stay_whole_while_the_free_pages_have_runs(records: LmdbRecords) -> None:
    """Neither a growing file nor the reuse of other large records' pages makes chunks."""
    write(records, range(100), LARGE, per_commit=3)
    write(records, range(0, 100, 2), None)
    assert records.used_bytes() - records.live_bytes() > 2 * SEARCH_PAGES * PAGESIZE
    write(records, range(100, 130), LARGE, per_commit=3)
    assert 0 == chunk_count(records)


@pytest.mark.slow
def test_file_stops_growing_under_churn_of_mixed_sizes(records: LmdbRecords) -> None:
    """Small records break up the runs that large ones leave, and yet the free pages stay bounded."""
    draw = Random(1)
    for _ in range(1500):
        for _ in range(10):
            records.put(b"%d" % draw.randrange(1000), bytes(min(400_000, int(draw.lognormvariate(6.5, 1.7)))))
        records.flush()
    assert records.used_bytes() - records.live_bytes() <= 3 * SEARCH_PAGES * PAGESIZE


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
def test_readers_see_whole_records_and_no_chunk_is_left_behind(tmp_path: Path, seed: int) -> None:
    """That holds across restarts, for keys that are prefixes of each other, and for values of the size of a stub."""
    draw, model = Random(seed), Contents()
    for step in range(12 if seed else 3):
        with closing(LmdbRecords(tmp_path, CONFIG if step % 3 == 2 else ALWAYS_CHUNKS)) as records:
            if seed:
                write_at_random(records, model, draw)
            for key in (b"k", b"k\0", b"k\xff", b"k" * 496, b"k" * 497, b"k" * 511) * 2:
                size = draw.choice([0, PAGESIZE - 24, PAGESIZE - 23, 2 * PAGESIZE - 56, 30_000])
                model[key] = draw.randbytes(size) + draw.choice([b"\0", b"\xff"]) * 8
                records.put(key, model[key])
            records.flush()
            assert step or chunk_count(records)
            assert model == {key: records.get(key) for key in records.keys(b"", b"\xff\xff", 1 << 30)}
            assert model == dict(records.scan(b"", None)) == read_all(tmp_path / DATA_FILE)
    with closing(LmdbRecords(tmp_path, CONFIG)) as records:
        assert all(records.delete(key) for key in model)
        assert 2 * PAGESIZE == records.live_bytes()


def test_hundreds_of_chunks_are_joined_in_order(tmp_path: Path) -> None:
    """A value of 1 MiB already has more chunks than one byte can number."""
    value = Random(1).randbytes(260 * PAGESIZE)
    with closing(LmdbRecords(tmp_path, ALWAYS_CHUNKS)) as records:
        records.put(b"key", value)
        records.flush()
        assert chunk_count(records) > 256
        assert value == records.get(b"key") == read_all(tmp_path / DATA_FILE)[b"key"]


def test_damaged_free_list_fails_a_large_put(records: LmdbRecords) -> None:
    """The state is lost, as after any other error of LMDB."""
    write(records, range(100), ONE_PAGE)
    path = records.directory / DATA_FILE
    with closing(CommitReader(str(path), None)) as reader, path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(8), reader.meta.free_list.root_page * PAGESIZE)
    with pytest.raises(StateLost, match="free list"):
        records.put(b"key", LARGE)


def test_runs_that_small_records_may_have_used_up_are_not_relied_on(records: LmdbRecords) -> None:
    """Each mistake would cost a search of the whole free list, and then grow the file."""
    write(records, range(2_000), ONE_PAGE, per_commit=2_000)
    write(records, range(2_000, 2_001), bytes(40 * PAGESIZE))
    checkpoint = records.retain_commit()
    write(records, range(2_000, 2_001), None)
    write(records, range(0, 2_000, 2), None, per_commit=100)
    checkpoint.release()
    records.retain_commit()
    used = records.used_bytes()
    for number, value in enumerate([bytes(9 * PAGESIZE), *[ONE_PAGE] * 30, bytes(9 * PAGESIZE)]):
        records.put(b"new %d" % number, value)
    records.flush()
    assert used == records.used_bytes()


def test_deletes_of_large_records_need_no_run_for_the_free_list(records: LmdbRecords) -> None:
    """LMDB stores the numbers of the pages that one commit frees as one value, which must fit into a page."""
    write(records, range(100), LARGE)
    records.retain_commit()
    write(records, range(100), None, per_commit=100)
    with closing(CommitReader(str(records.directory / DATA_FILE), None)) as reader:
        assert 0 == reader.meta.free_list.overflow_pages
