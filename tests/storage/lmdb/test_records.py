"""Records in LMDB: a dict with an order, and nothing of LMDB but `StateLost` ever comes out."""

import resource
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import lmdb
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.config.settings import LimitsSection
from raftcache.errors import Corruption
from raftcache.model.ids import Index, ShardId, Slot, Term
from raftcache.recovery.unsafe_recovery import SCRATCH
from raftcache.statemachine.codec import encode_batch
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SHARD_WIDE, SLOT_COUNT
from raftcache.statemachine.operations import Command, PutMany
from raftcache.statemachine.verification import verify
from raftcache.statemachine.write_back import STORE_BYTES, STORE_RECORDS
from raftcache.storage.lmdb.chunks import CHUNK_PREFIX
from raftcache.storage.lmdb.pages import CommitReader
from raftcache.storage.lmdb.records import KEY_BYTES_MAX, LmdbConfig, LmdbRecords
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.manifest import DATA_FILE
from tests.framework.fakes.records import empty_memtable

SMALL = LmdbConfig(map_bytes_min=1 << 20)
LARGE = LmdbConfig(map_bytes_min=1 << 30)


@pytest.fixture
def records(tmp_path: Path) -> Iterator[LmdbRecords]:
    opened = LmdbRecords(tmp_path, LARGE)
    yield opened
    opened.close()


KEYS = st.one_of(st.sampled_from([b"a", b"ab", b"b", b"c"]), st.binary(min_size=1, max_size=KEY_BYTES_MAX))
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), KEYS.filter(lambda key: key < CHUNK_PREFIX), st.binary(max_size=9000)),
        st.tuples(st.just("delete"), KEYS, st.none()),
        st.tuples(st.just("get"), KEYS, st.none()),
        st.tuples(st.just("scan"), st.one_of(st.just(b""), KEYS), st.one_of(st.none(), KEYS)),
        st.tuples(st.just("flush"), st.none(), st.none()),
    ),
    max_size=40,
)


@pytest.mark.slow
@given(steps=STEPS)
def test_records_behave_as_an_ordered_dict(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[str, bytes, bytes | None]]
) -> None:
    """Own writes are visible at once, committed or not; ranges are half-open and ascending."""
    records = LmdbRecords(tmp_path_factory.mktemp("env"), LARGE)
    model: dict[bytes, bytes] = {}
    for action, key, value in steps:
        if action == "put":
            records.put(key, value or b"")
            model[key] = value or b""
        elif action == "delete":
            assert records.delete(key) == (model.pop(key, None) is not None)
        elif action == "get":
            assert records.get(key) == model.get(key)
        elif action == "flush":
            records.flush()
        else:
            expected = [(k, model[k]) for k in sorted(model) if k >= key and (value is None or k < value)]
            assert list(records.scan(key, value)) == expected
    records.close()


def test_scan_is_lazy_and_may_be_dropped(records: LmdbRecords) -> None:
    """A caller bounds a scan by stopping; a dropped scan holds nothing up."""
    for number in range(1000):
        records.put(b"%04d" % number, b"x")

    scan = records.scan(b"0005", None)
    assert next(scan) == (b"0005", b"x")
    del scan
    records.flush()
    assert records.get(b"0005") == b"x"


def test_scan_across_a_flush_is_caught(records: LmdbRecords) -> None:
    """Continuing a scan after a flush fails an assertion, because its cursor belongs to the old transaction."""
    records.put(b"a", b"1")
    records.put(b"b", b"2")
    scan = records.scan(b"", None)
    next(scan)
    records.flush()

    with pytest.raises(AssertionError, match="continued"):
        next(scan)


@pytest.mark.parametrize("key", [b"", bytes(KEY_BYTES_MAX + 1)])
def test_key_that_lmdb_does_not_take_is_a_bug_of_the_caller(records: LmdbRecords, key: bytes) -> None:
    """An empty or overlong key fails an assertion before it reaches LMDB."""
    for call in (lambda: records.get(key), lambda: records.put(key, b""), lambda: records.delete(key)):
        with pytest.raises(AssertionError, match="LMDB takes"):
            call()
    records.put(b"k" * KEY_BYTES_MAX, b"")


def test_full_map_is_lost_state(tmp_path: Path) -> None:
    """Once the map is full, every operation raises `StateLost`, because the open transaction's writes are gone."""
    records = LmdbRecords(tmp_path, SMALL)
    with pytest.raises(StateLost, match="MDB_MAP_FULL"):
        for number in range(100_000):
            records.put(b"%d" % number, bytes(1000))

    for call in (
        lambda: records.get(b"1"),
        lambda: records.put(b"1", b""),
        lambda: records.delete(b"1"),
        lambda: list(records.scan(b"", None)),
        records.flush,
        records.live_bytes,
    ):
        with pytest.raises(StateLost):
            call()
    records.close()


def test_second_environment_on_the_same_path_is_refused(tmp_path: Path, records: LmdbRecords) -> None:
    """LMDB allows one environment per path and process; a second one is an error here and not undefined behaviour."""
    with pytest.raises(StateLost, match="open failed"):
        LmdbRecords(tmp_path, LARGE)


def test_file_that_is_no_environment_is_lost_state(tmp_path: Path) -> None:
    """Opening a data file that holds garbage raises `StateLost`."""
    (tmp_path / DATA_FILE).write_bytes(b"garbage" * 10_000)

    with pytest.raises(StateLost):
        LmdbRecords(tmp_path, LARGE)


def test_retained_copy_is_the_last_flush_whatever_the_writer_does(tmp_path: Path) -> None:
    """A commit that is read late holds what was committed when it was retained, and nothing else."""
    (tmp_path / "live").mkdir()
    records = LmdbRecords(tmp_path / "live", LARGE)
    expected = {b"%05d" % number: b"old" for number in range(5000)}
    for key, value in expected.items():
        records.put(key, value)
    records.flush()
    records.put(b"uncommitted", b"x")
    copy = records.retain_commit()
    for round_ in range(3):
        for key in expected:
            records.put(key, b"new%d" % round_)
        records.delete(b"00000")
        records.flush()
    records.close()

    with closing(CommitReader(str(tmp_path / "live/data.mdb"), copy.root)) as closed:
        assert dict(closed.scan(b"", None)) == expected


def test_released_copy_lets_pages_be_reused(tmp_path: Path) -> None:
    """Without a reader the same keys rewritten again and again stay within a few times their size."""
    records = LmdbRecords(tmp_path, LARGE)
    copy = records.retain_commit()
    copy.release()
    for _ in range(50):
        for number in range(500):
            records.put(b"%d" % number, bytes(500))
        records.flush()

    assert records.used_bytes() < 8 * records.live_bytes()
    records.close()


def test_key_hidden_by_a_damaged_separator_is_found_missing(tmp_path: Path) -> None:
    """A damaged key in a branch page, which hides records from lookups but not from LMDB's scans, is reported."""
    path = tmp_path / "file"
    environment = lmdb.open(str(path), subdir=False, lock=False, map_size=1 << 26, lib_version=0)
    with environment.begin(write=True) as transaction:
        for number in range(3000):
            transaction.put(b"key%06d" % number, b"v" * 20)
    environment.close()
    data = bytearray(path.read_bytes())
    with closing(CommitReader(str(path), None)) as closed:
        assert 3000 == len(list(closed.scan(b"", None)))
    # The separators of the one branch page: its flag is 1, at offset 10 of a page.
    branch = next(page for page in range(2, len(data) // 4096) if data[page * 4096 + 10] == 0x01)
    at = data.index(b"key0015", branch * 4096, (branch + 1) * 4096)
    data[at + 3] = ord("9")
    path.write_bytes(data)

    with closing(CommitReader(str(path), None)) as closed, pytest.raises(Corruption, match="out of order"):
        list(closed.scan(b"", None))


def test_a_copy_that_cannot_be_begun_is_a_lost_state(records: LmdbRecords) -> None:
    """Retaining more copies than LMDB has reader slots raises `StateLost`, not an LMDB error."""
    retained = []
    try:
        with pytest.raises(StateLost, match="retain failed"):
            for _ in range(1000):
                retained.append(records.retain_commit())  # noqa: PERF401 - it ends with the error
    finally:
        for copy in retained:
            copy.release()


def test_file_that_is_none_of_lmdb_is_damage(tmp_path: Path) -> None:
    """Opening a file that is not an LMDB file for verification raises `Corruption`."""
    path = tmp_path / "file"
    path.write_bytes(b"no database" * 1000)
    with pytest.raises(Corruption, match="not one of LMDB"):
        CommitReader(str(path), None)


def store(machine: StateMachine) -> None:
    """Stores the recent records, without what a checkpoint needs beside them."""
    machine.write_back.begin_storing()
    while machine.write_back.storing:
        machine.write_back.store_some()


@pytest.mark.parametrize(("value_bytes", "per_page"), [(900, 4), (1024, 3), (1500, 2)])
def test_ascending_keys_with_large_values_fill_their_pages(
    records: LmdbRecords, value_bytes: int, per_page: int
) -> None:
    """Records of which few fit into a page of 4 KiB take at most a fifth more than full pages would."""
    memtable = empty_memtable(records)
    for number in range(2400):
        memtable.put(b"user:%09d" % number, bytes(value_bytes))
    memtable.freeze()
    while memtable.frozen:
        memtable.write_back(STORE_RECORDS, STORE_BYTES)
    assert 2400 == len(records.keys(b"u", b"v", 9999))
    assert records.live_bytes() <= 1.2 * 4096 * 2400 / per_page


@pytest.mark.slow
def test_ascending_keys_fill_their_pages_after_a_checkpoint_too(tmp_path: Path) -> None:
    """Ascending keys take no more pages after a checkpoint than before it."""
    records = LmdbRecords(tmp_path, LARGE)
    StateMachine.create(
        records,
        shard=ShardId(1),
        ranges=((Slot(0), Slot(SLOT_COUNT)),),
        index=Index(0),
        term=Term(1),
        configuration=b"",
    )
    machine = StateMachine(records, LimitsSection())
    grown = []
    for whole in (True, False):
        before = records.live_bytes()
        for _ in range(10):
            first = machine.record_count
            keys = [b"user:%09d" % number for number in range(first, first + 500)]
            batch = encode_batch([Command(PutMany(keys, [bytes(100)] * 500), SHARD_WIDE)], proposed_ms=1)
            machine.apply(Index(machine.applied_index + 1), Term(1), batch)
            store(machine)
            records.flush()
        grown.append(records.live_bytes() - before)
        if whole:
            machine.flush()
        records.flush()
    assert grown[1] <= grown[0], f"{grown} bytes for as many records"
    machine.flush()
    assert [] == verify(records).problems
    records.close()


@contextmanager
def address_space_left(free_bytes: int) -> Iterator[None]:
    """Lets this process map only `free_bytes` more inside the `with` block, as on a host with a small address space."""
    before = resource.getrlimit(resource.RLIMIT_AS)
    used_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used_bytes + free_bytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, before)


@pytest.mark.parametrize(("config", "count"), [(LmdbConfig(), 100), (SCRATCH, 1)], ids=["node", "recover"])
def test_environments_fit_a_small_address_space(tmp_path: Path, config: LmdbConfig, count: int) -> None:
    """A node's replicas, and the database of `recover`, open and take writes on an ARM host with 39-bit addresses."""
    with address_space_left(400 << 30), ExitStack() as stack:
        for number in range(count):
            records = stack.enter_context(closing(LmdbRecords(tmp_path / str(number), config)))
            records.put(b"key", b"value")
            records.flush()
            assert b"value" == records.get(b"key")


@pytest.mark.parametrize("sizes", [(60,), (900,), (1400,), (40, 700, 200, 40, 90, 5000, 300)], ids=str)
def test_repacking_frees_the_pages_of_scattered_deletes(records: LmdbRecords, sizes: tuple[int, ...]) -> None:
    """The records stay as they are, and a range that is tight already is not written again."""

    def leaves_after_repacking() -> int:
        lo = b"a"
        while lo < b"z":
            lo = records.repack(lo, b"z", records_max=400, bytes_max=1 << 20)
        return records._transaction.stat()["leaf_pages"]

    contents = {b"key %05d" % number: bytes(sizes[number % len(sizes)]) for number in range(3000)}
    for key, value in contents.items():
        records.put(key, value)
    assert records._transaction.stat()["leaf_pages"] >= (full := leaves_after_repacking())
    for key in list(contents)[::2]:
        records.delete(key)
        del contents[key]
    assert records._transaction.stat()["leaf_pages"] > 0.85 * full
    assert leaves_after_repacking() < 0.8 * full
    assert contents == dict(records.scan(b"", None))
