"""After a probe has said "cached", LMDB reads without a major page fault."""

import ctypes
import errno
import os
import random
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path

import pytest

from raftcache.statemachine.model.records import RecordAccess
from raftcache.storage.fs import page_cache
from raftcache.storage.fs.page_cache import CachedFile, major_faults
from raftcache.storage.fs.prefetch import PROBES_PER_MISS, READS_IN_FLIGHT_MAX, Prefetcher
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords
from raftcache.storage.state.engine import StateLost
from tests.framework.fakes.clock import ManualClock
from tests.framework.nodes.cluster import Scheduler
from tests.framework.resources import NotTested
from tests.framework.storage.lmdb_files import ALWAYS_CHUNKS

pytestmark = pytest.mark.slow

KEYS = [b"%0200d" % number for number in range(1500)]
"""They are long, so that the tree has four levels."""


class ColdDatabase:
    """An LMDB file with small and large values, and its prefetcher."""

    def __init__(self, directory: Path, config: LmdbConfig) -> None:
        self.path, self.scheduler, self.clock = directory / "data.mdb", Scheduler(), ManualClock()
        self.prefetcher = Prefetcher(self.clock, self.scheduler.call_soon, self.scheduler.run_blocking, major_faults)
        self.records = LmdbRecords(directory, replace(config, prefetcher=self.prefetcher))
        self.records.request(KEYS[0], RecordAccess.GET)  # The file outgrows this first probe's mapping.
        for number, key in enumerate(KEYS):
            self.records.put(key, bytes(300_000 if number % 100 == 7 else 5_000 if number % 10 == 3 else 900))
        self.records.flush()

    def drop_pages(self) -> None:
        self.records.suspend()  # Mapped pages cannot be dropped.
        with self.path.open("rb") as file:
            os.fsync(file)
            self.records.flush()
            os.posix_fadvise(file.fileno(), 8192, 0, os.POSIX_FADV_DONTNEED)
        if CachedFile(str(self.path), 2 << 20).is_cached(1 << 20, 1 << 20):
            raise NotTested("this file system keeps its pages in memory")
        self.clock.advance_ns(10**9)
        self.prefetcher.tick()

    def load(self, request: Callable[[], bool]) -> int:
        """Repeats `request` until it succeeds, and returns how often it had to wait."""
        for waits in range(20):
            if request():
                return waits
            while self.scheduler.step():
                pass
        raise AssertionError("the pages do not arrive")


@pytest.fixture
def database(tmp_path: Path) -> Iterator[ColdDatabase]:
    made = ColdDatabase(tmp_path, LmdbConfig())
    try:
        made.drop_pages()
        yield made
    finally:
        made.records.close()


def faults_of(work: Callable[[], object]) -> int:
    before = major_faults()
    work()
    return major_faults() - before


def test_lookups_are_probed_only_after_faults(database: ColdDatabase) -> None:
    """The probing ends when all of many probes have found their pages."""
    records = database.records
    assert faults_of(partial(records.get, KEYS[1000])) > 0
    assert records.is_cold()
    for _ in range(40 * PROBES_PER_MISS):
        if not (records.request(KEYS[1000], RecordAccess.GET) and records.is_cold()):
            break
    assert not records.is_cold()


def test_a_page_is_asked_for_once_in_a_tick(database: ColdDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeated probe makes no system call. After a tick it asks again, because the pages may have been evicted."""
    request, asked = partial(database.records.request, KEYS[1000], RecordAccess.GET), []
    database.load(request)
    with monkeypatch.context() as patch:
        patch.setattr(page_cache._libc, "mincore", lambda *arguments: asked.append(arguments))
        assert (True, []) == (request(), asked)
        database.prefetcher.tick()
        assert request()
        assert 4 <= len(asked)


@pytest.mark.parametrize("access", list(RecordAccess))
def test_a_probed_access_causes_no_fault(
    database: ColdDatabase, access: RecordAccess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That holds for small, large and absent values, across commits, and on a file system without `RWF_NOWAIT`."""
    monkeypatch.delattr(os, "preadv")
    records, waits = database.records, 0
    act = [records.get, lambda key: records.put(key, b"new"), records.delete][access]
    for key in [*KEYS[500:512], KEYS[907], KEYS[1203], KEYS[-1], b"9", KEYS[333] + b"absent"]:
        waits += database.load(partial(records.request, key, access))
        assert 0 == faults_of(partial(act, key)), key[-9:]
        records.flush()
    assert waits > 10


@pytest.mark.parametrize("answer", ["error", "cached", "missing", "random"])
def test_a_mincore_that_fails_or_lies_costs_only_time(
    database: ColdDatabase, answer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every access goes ahead after a few waits, and at once unless its pages are reported as missing."""
    records, draw, waits = database.records, random.Random(1), 0

    def mincore(address: int, size: int, resident: ctypes.Array[ctypes.c_char]) -> int:
        resident.raw = bytes(draw.randrange(2) if answer == "random" else answer == "cached" for _ in resident.raw)
        return -1 if answer == "error" else 0

    monkeypatch.setattr(page_cache._libc, "mincore", mincore)
    for key, size in ((KEYS[500], 900), (KEYS[907], 300_000)):
        waits += sum(database.load(partial(records.request, key, access)) for access in RecordAccess)
        waits += database.load(partial(records.request_range, key, None, 5, 1 << 20))
        assert bytes(size) == records.get(key)
    assert (answer in ("missing", "random")) == (waits > 0)


def test_reads_go_ahead_if_the_file_cannot_be_mapped_for_probes(
    database: ColdDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No page was requested, so they would wait for ever."""
    monkeypatch.setattr(page_cache._libc, "mmap", lambda *arguments: -1)
    assert database.records.request(KEYS[500], RecordAccess.GET)


def test_a_probed_range_causes_no_fault(database: ColdDatabase) -> None:
    """A range of any length takes a few waits, and little more is read than it needs."""
    records, draw = database.records, random.Random(1)
    for _ in range(12):
        first, most = draw.randrange(1200), draw.choice([1, 5, 200])
        lo, hi = KEYS[first] + draw.choice([b"", b"\0"]), KEYS[first + draw.choice([0, 3, 299])]
        database.drop_pages()
        reads = database.prefetcher.reads
        assert database.load(partial(records.request_range, lo, hi, most, 0)) <= 8
        assert 0 == faults_of(partial(records.keys, lo, hi, most))
        database.load(partial(records.request_range, lo, hi, most, 1 << 30))
        assert 0 == faults_of(partial(list, islice(records.scan(lo, hi), most)))
        assert database.prefetcher.reads - reads <= 10 + most


def test_probes_cover_the_chunks_of_a_record(tmp_path: Path) -> None:
    """Reads cause no fault. A write that deletes 74 chunks may miss the leaves that LMDB merges theirs with."""
    database = ColdDatabase(tmp_path, ALWAYS_CHUNKS)
    with closing(database.records) as records:
        database.drop_pages()
        assert database.load(partial(records.request, KEYS[907], RecordAccess.GET)) <= 8
        assert 0 == faults_of(partial(records.get, KEYS[907]))
        database.load(partial(records.request_range, KEYS[100], None, 150, 1 << 30))
        assert 0 == faults_of(partial(list, islice(records.scan(KEYS[100], None), 150)))
        for key, faults_max in ((KEYS[555], 0), (KEYS[1207], 3)):
            database.load(partial(records.request, key, RecordAccess.PUT))
            assert faults_of(partial(records.put, key, b"new")) <= faults_max


def test_the_disk_gets_a_limited_number_of_reads_at_once(
    database: ColdDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others start as these end, and a waiter is woken after the last."""
    started, woken, file = [], [], CachedFile(str(database.path), 4 << 20)
    monkeypatch.setattr(file, "start_read", lambda offset, size: started.append(offset))
    for number in [*range(200), 5]:
        database.prefetcher.request(file, number << 12, 4096)
    database.prefetcher.wait(lambda: woken.append(database.prefetcher.reads))
    assert READS_IN_FLIGHT_MAX == len(started)
    database.load(lambda: bool(woken))
    assert ([200], 200) == (woken, len(started))


def test_a_page_that_the_disk_cannot_read_loses_the_state_and_not_the_process(
    database: ColdDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LMDB's page fault would be a SIGBUS."""

    def fail(*arguments: object) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    database.load(partial(database.records.request, KEYS[906], RecordAccess.GET))
    monkeypatch.setattr(os, "posix_fadvise", lambda *arguments: None)
    assert not database.records.request(KEYS[907], RecordAccess.GET)
    monkeypatch.setattr(os, "pread", fail)
    while database.scheduler.step():
        pass
    with pytest.raises(StateLost, match="Input/output error"):
        database.records.request(KEYS[907], RecordAccess.GET)


def test_damaged_pages_end_a_probe(database: ColdDatabase) -> None:
    """It neither raises nor goes on for ever, whatever the pages hold."""
    draw = random.Random(1)
    with database.path.open("r+b") as file:
        for page in draw.sample(range(2, database.path.stat().st_size >> 12), 900):
            for offset in (draw.randrange(24), *draw.sample(range(4090), 40)):
                os.pwrite(file.fileno(), draw.randbytes(2), (page << 12) + offset)
    database.drop_pages()
    waits = sum(database.load(partial(database.records.request, key, RecordAccess.DELETE)) for key in KEYS[::7])
    waits += sum(database.load(partial(database.records.request_range, key, None, 50, 1 << 20)) for key in KEYS[::50])
    assert waits > 0
