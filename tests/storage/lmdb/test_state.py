"""A replica's state over LMDB: large states, maps, page sizes, idle environments, dying verifiers and kill -9."""

import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import groupby
from pathlib import Path

import pytest

from raftcache.errors import Corruption, RaftCacheError, StorageFull, Unavailable
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.statemachine.verification import PART_BYTES
from raftcache.storage.backup.stream import pack
from raftcache.storage.fs.child_process import CHANNEL_VARIABLE
from raftcache.storage.fs.disk import OsDisk
from raftcache.storage.fs.page_cache import REQUEST_BYTES
from raftcache.storage.lmdb import verify_checkpoint
from raftcache.storage.lmdb.open_envs import OpenEnvironments
from raftcache.storage.lmdb.pages import SMALL_BYTES_MAX, CommitReader, MetaPage, read_root
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords, LmdbRetainedCommit
from raftcache.storage.lmdb.state import LmdbEngine
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.state_copies import StateConfig
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.python_hook import path_with_hook
from tests.framework.storage.state_driver import FIRST, LMDB, Home, Replica, blank, write_first_state


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    home = Home.lmdb(tmp_path)
    yield home
    home.close()


def closed_large_state(home: Home) -> Replica:
    """Returns a closed replica whose checkpoint is too large to be verified on the event loop."""
    replica = Replica(home).bootstrap()
    replica.put_many({b"key": b"precious value", b"large 1": bytes(SMALL_BYTES_MAX // 2)})
    replica.put(b"large 2", bytes(SMALL_BYTES_MAX // 2))
    replica.checkpoint()
    replica.store.close()
    return replica


def rewrite(replica: Replica, commits: int) -> None:
    """Commits new values for the same 20 keys so many times, so that released pages are reused."""
    for number in range(commits):
        replica.put_many({b"key%d" % key: b"%03d" % number * 300 for key in range(20)})
        replica.commit()


def file_bytes(replica: Replica) -> int:
    return os.stat(replica.store.files.data_path).st_size


def records_of(replica: Replica) -> LmdbRecords:
    assert isinstance(replica.records, LmdbRecords)
    return replica.records


def fake_python(path: Path, script: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the verifying child process run the shell `script`."""
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(path))


@pytest.mark.slow
def test_large_state_is_opened_only_after_a_child_has_verified_it(home: Home) -> None:
    """A large state stays closed and unchanged until its verification ends, and for good if that finds damage."""
    replica = closed_large_state(home)
    assert (None, True) == (replica.store.open(), replica.store.verification.is_needed)
    assert 3 == replica.reopen()
    replica.store.close()
    path = Path(replica.store.files.data_path)
    damaged = path.read_bytes().replace(b"precious", b"Precious")
    path.write_bytes(damaged)

    with pytest.raises(Corruption, match="checksum"):
        replica.reopen()
    assert damaged == path.read_bytes()


@pytest.mark.parametrize(
    "script",
    [
        "kill -KILL $$",
        "echo broken >&2; exit 3",
        "exit 0",
        "echo damaged: page 2",
        f"echo hello >/dev/fd/${CHANNEL_VARIABLE}",
    ],
)
def test_verifier_that_dies_proves_nothing(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    """After a verifier has ended without a verdict, the state counts neither as intact nor as damaged."""
    store = closed_large_state(home).store
    fake_python(tmp_path / "python", script, monkeypatch)

    assert isinstance(home.loop.result_of(store.verification.begin), Unavailable)
    assert (None, True) == (store.open(), store.verification.is_needed)


@pytest.mark.slow
@pytest.mark.parametrize("child", ["verifier", "backup"])
def test_output_of_a_python_hook_changes_no_result(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, child: str
) -> None:
    """A hook prints to both streams of a child, more than a pipe holds and no valid text."""
    store, ran = closed_large_state(home).store, tmp_path / "ran"
    hook = f"import os; os.mkdir('{ran}'); print('monitoring is on', flush=True); os.write(2, bytes([255]) * 200_000)"
    monkeypatch.setenv("PYTHONPATH", path_with_hook(tmp_path, hook))
    if child == "verifier":
        assert home.loop.result_of(store.verification.begin) is None
    else:
        store = Replica(home, 2).bootstrap().store
        with (
            closing(CommitReader(store.files.data_path, None)) as reader,
            closing(store.state_copies.open_backup()) as copy,
        ):
            expected, stream = b"".join(pack(reader)), bytearray()
            wait_until(lambda: stream.extend(copy.read(len(stream))) or len(stream) >= len(expected), "the stream")
        assert expected == stream
    assert ran.exists()


@pytest.mark.slow
@pytest.mark.parametrize("filler", [b"\0", b"\xff"])
def test_start_gives_lmdb_no_damaged_page(home: Home, filler: bytes) -> None:
    """A page that has crashed LMDB cannot do so again: a start refuses the file unopened, or does not use that page."""
    replica = Replica(home).bootstrap()
    replica.put_many({b"key%d" % key: bytes(900) for key in range(6)})
    replica.checkpoint()
    replica.put(b"later", b"value")
    replica.commit()
    path, page_bytes, outcomes = Path(replica.store.files.data_path), os.sysconf("SC_PAGE_SIZE"), set()
    intact = path.read_bytes()
    for at in range(0, len(intact), page_bytes):
        replica.store.close()
        damaged = intact[:at] + filler * page_bytes + intact[at + page_bytes :]
        path.write_bytes(damaged)
        path.with_name("lock.mdb").write_bytes(filler * 8192)
        try:
            replica.reopen()
        except Corruption:
            assert (False, True) == (replica.store.database.is_open, damaged == path.read_bytes())
            outcomes.add("refused")
        else:
            replica.commit()
            replica.verify()
            outcomes.add(replica.get(b"later"))
    assert {"refused", b"value"} == outcomes


@pytest.mark.slow
def test_child_process_supplies_the_indexes_in_steps(home: Home) -> None:
    """They equal those that are read from the records, and the progress rises meanwhile."""
    replica = Replica(home).bootstrap()
    for step in range(4):
        replica.put_many({b"\n\xff%d %d" % (step, key): bytes(30_000) for key in range(PART_BYTES // 31_000 + 1)})
    replica.checkpoint()
    store, outcomes = replica.store, list[RaftCacheError | None]()
    store.close()
    shown = [store.verification.describe_progress()]
    store.verification.begin(outcomes.append, cache_bytes=1 << 30)

    def has_ended() -> bool:
        shown.append(store.verification.describe_progress())
        return bool(outcomes)

    home.loop.run_until(has_ended)
    steps = [text for text, _ in groupby(shown)]
    assert ([None], ["queued", "0 % done"]) == (outcomes, steps[:2])
    assert {"% of its file preloaded"} == {text.split(" ", 1)[1] for text in steps[2:-4]}
    assert ["25 % done", "50 % done", "75 % done", "100 % done"] == steps[-4:]
    records, found = store.open(), store.verification.take_indexes()
    assert records is not None
    assert found is not None
    expected = StateIndexes.read(records)
    assert expected.leaf_starts == found.leaf_starts
    assert [leaf.entries for leaf in expected.leaves] == [leaf.entries for leaf in found.leaves]


def test_verifier_that_hangs_is_ended_with_its_replica(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing the state does not wait for a verifier: it kills it, and the check is reported as cancelled."""
    store, fifo = closed_large_state(home).store, tmp_path / "started"
    os.mkfifo(fifo)
    fake_python(tmp_path / "python", f"echo x > {fifo}\nexec cat {fifo}", monkeypatch)
    results: list[RaftCacheError | None] = []
    store.verification.begin(results.append)
    assert fifo.read_text() == "x\n"
    store.close()
    home.loop.drain()

    assert isinstance(results[0], Unavailable)


def test_verifier_ends_when_its_node_is_killed(tmp_path: Path) -> None:
    """A verifier that is still busy exits as soon as nobody reads its channel, so that restarts pile none up."""
    os.mkfifo(tmp_path / "never written")
    command = [
        sys.executable,
        "-m",
        "raftcache.storage.lmdb.verify_checkpoint",
        str(tmp_path / "never written"),
        "00",
        "",
        "0",
        "0",
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {CHANNEL_VARIABLE: "1"}) as child:
        assert child.stdout is not None
        child.stdout.close()
        try:
            assert 1 == child.wait(30)
        finally:
            child.kill()


def test_verifier_first_requests_the_whole_file_in_order(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a cold page cache, the disk gets few large requests instead of one for each page."""
    replica = Replica(home).bootstrap()
    for number in range(10):
        replica.put(b"large %d" % number, bytes(100_000))
    replica.checkpoint()
    path, requests = replica.store.files.data_path, list[tuple[int, int, int]]()
    with closing(CommitReader(path, None)) as reader:
        meta = reader.meta
    monkeypatch.setattr(os, "posix_fadvise", lambda _, *request: requests.append(request))
    verify_checkpoint.verdict_on(
        path, meta.root, lambda _: None, start=b"", cache_bytes=meta.file_bytes, builds_indexes=False
    )
    step = REQUEST_BYTES
    expected = [(at, step, os.POSIX_FADV_WILLNEED) for at in range(0, meta.page_count * meta.page_bytes, step)]
    assert len(expected) > 5
    assert expected == [each for each in requests if each[2] == os.POSIX_FADV_WILLNEED][: len(expected)]


@pytest.mark.slow
def test_map_grows_with_the_state(home: Home) -> None:
    """A state grows to many times its first map, and its checkpoint stays retained each time that it is reopened."""
    replica = Replica(home, lmdb=LmdbConfig(map_bytes_min=1 << 20)).bootstrap()
    growths = 0
    for number in range(60):
        replica.put(b"large %d" % number, bytes(100_000))
        replica.commit()
        if replica.store.checkpoints.is_needed_for_growth():
            replica.store.checkpoint_now()
            assert not replica.store.checkpoints.is_needed_for_growth()
            growths += 1
    assert (True, True) == (growths >= 3, file_bytes(replica) > 6 << 20)
    assert replica.verify_checkpoint() is None


def test_full_map_loses_the_state_and_a_restart_enlarges_it(home: Home) -> None:
    """A state whose map fills up before it could grow goes back to its checkpoint, and then has space for its log."""
    replica = Replica(home, lmdb=LmdbConfig(map_bytes_min=1 << 20)).bootstrap()
    with pytest.raises(StateLost, match="MDB_MAP_FULL"):
        for number in range(100):
            replica.put(b"large %d" % number, bytes(100_000))
            replica.commit()

    assert FIRST.index == replica.reopen()
    replica.commit()
    replica.verify()


@pytest.mark.slow
def test_deleted_records_make_space_at_once(home: Home) -> None:
    """The space that a state reports shrinks as soon as its records are deleted."""
    replica = Replica(home, lmdb=replace(LMDB, shard_bytes_max=16 << 20))
    assert (0, 0) == replica.store.pages.space(), "not open"
    empty, limit = replica.bootstrap().store.pages.space()
    assert 16 << 20 == limit
    keys = [b"key%d" % number for number in range(500)]
    replica.put_many(dict.fromkeys(keys, bytes(4_000)))
    replica.machine.flush()
    assert replica.store.pages.space()[0] > empty + 500 * 4_000
    replica.delete_many(keys)
    replica.machine.flush()
    assert replica.store.pages.space()[0] < empty + 100_000


def test_state_rewritten_during_its_copy_is_not_lost(home: Home) -> None:
    """A copy that retains so many pages that the map would fill up is abandoned, and the state survives."""
    replica = Replica(home, lmdb=LmdbConfig(map_bytes_min=4 << 20)).bootstrap()
    while replica.store.pages.growth_bytes_max():
        replica.put(b"key", bytes(50_000))
        replica.commit()
    assert "was abandoned" in str(home.loop.result_of(replica.store.state_copies.begin_compact_copy))
    for _ in range(10):
        replica.checkpoint()
        replica.put(b"key", bytes(50_000))


def test_snapshot_with_another_page_size_is_installed_and_written_to(home: Home) -> None:
    """A snapshot from a machine with pages of 16 KiB is installed, takes writes and checkpoints, and is sent on."""
    page_bytes, no_root = 16 << 10, 2**64 - 1
    trees = struct.pack("=IHHQQQQQ", page_bytes, 8, *[0] * 5, no_root) + struct.pack("=IHHQQQQQ", *[0] * 7, no_root)
    meta = struct.pack("=IIQQ", 0xBEEFC0DE, 1, 0, 1 << 20) + trees + struct.pack("=QQ", 1, 0)
    empty = b"".join((struct.pack("=QHHHH", number, 0, 8, 0, 0) + meta).ljust(page_bytes, b"\0") for number in (0, 1))
    sender, create = blank(home, 1), LmdbEngine.open

    def create_with_large_pages(engine: LmdbEngine, directory: str, root: bytes | None) -> object:
        Path(directory, "data.mdb").write_bytes(empty)
        return create(engine, directory, root)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LmdbEngine, "open", create_with_large_pages)
        sender.adopt(sender.store.bootstrap(write_first_state))
    sender.put_many({b"small": b"1", b"large": bytes(40_000)})
    sender.checkpoint()
    receiver = Replica(home, 2).bootstrap()
    receiver.install(sender.snapshot())
    rewrite(receiver, 3)
    receiver.checkpoint()
    rewrite(receiver, 5)

    assert (5, b"1", bytes(40_000)) == (receiver.reopen(), receiver.get(b"small"), receiver.get(b"large"))
    assert page_bytes == MetaPage(receiver.compact_copy().checkpoint.root).page_bytes


def test_idle_environment_is_closed_only_at_its_checkpoint(home: Home) -> None:
    """An idle state with commits after its checkpoint stays open and asks for a checkpoint, and is closed after it."""
    replica = Replica(home).bootstrap()
    rewrite(replica, 1)
    assert [False, False] == [records_of(replica).suspend_if_idle() for _ in range(2)]
    assert replica.store.checkpoints.is_wanted_for_closing()
    replica.checkpoint()
    assert not replica.store.checkpoints.is_wanted_for_closing()
    assert [False, True] == [records_of(replica).suspend_if_idle() for _ in range(2)]


@pytest.mark.parametrize(
    "retains_again", [True, pytest.param(False, marks=pytest.mark.interpreted)], ids=["sound", "canary"]
)
def test_checkpoint_survives_the_closing_of_its_idle_environment(
    home: Home, monkeypatch: pytest.MonkeyPatch, retains_again: bool
) -> None:
    """Commits after an idle environment was reopened spare its checkpoint; unless it is retained again,
    they ruin it.
    """
    replica = Replica(home, lmdb=replace(LMDB, open_states=OpenEnvironments(1))).bootstrap()
    rewrite(replica, 2)
    replica.checkpoint()
    assert [False, True] == [records_of(replica).suspend_if_idle() for _ in range(2)]
    if not retains_again:
        monkeypatch.setattr(LmdbRetainedCommit, "attach", lambda retained, environment: None)
    rewrite(replica, 5)

    assert retains_again == (replica.verify_checkpoint() is None)


def test_damaged_free_list_is_found_while_the_database_is_open(home: Home) -> None:
    """The checks of a running replica find a flipped page number in LMDB's free list, which no read would touch."""
    replica = Replica(home).bootstrap()
    rewrite(replica, 3)
    replica.checkpoint()
    checks = (replica.verify_checkpoint, lambda: home.loop.result_of(replica.store.verification.begin_live))
    assert [None, None] == [check() for check in checks]
    with open(replica.store.files.data_path, "r+b") as file:
        meta = MetaPage(read_root(file.fileno()))
        # A leaf is filled from its end, so it ends with the lowest page number of its first record.
        file.seek((meta.free_list.root_page + 1) * meta.page_bytes - 8)
        (number,) = struct.unpack("=Q", file.read(8))
        file.seek(-8, os.SEEK_CUR)
        file.write(struct.pack("=Q", number ^ 64))

    assert [Corruption, Corruption] == [type(check()) for check in checks]
    assert replica.get(b"key0") is not None


@pytest.mark.slow
def test_backup_that_has_ended_retains_nothing(home: Home) -> None:
    """After a backup, checkpoints release their pages and the file does not grow."""
    replica = Replica(home).bootstrap()
    replica.store.state_copies.open_backup().close()
    sizes = []
    for _ in range(20):
        rewrite(replica, 2)
        replica.checkpoint()
        sizes.append(file_bytes(replica))

    assert sizes[-1] <= 1.2 * sizes[3]


def test_little_free_space_refuses_a_snapshot_before_it_comes(home: Home) -> None:
    """A snapshot that would fill the disk is refused when it is announced, and not when the log needs the space."""
    store = home.store(1, config=StateConfig(free_bytes_min=1 << 60))
    assert store.open() is None

    with pytest.raises(StorageFull, match="needs"):
        store.state_copies.begin_incoming(FIRST, size=1000)


def test_snapshot_without_space_is_not_begun(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot that would fill the disk fails with `StorageFull` before any file is made, and succeeds later."""
    replica = Replica(home).bootstrap()
    with monkeypatch.context() as patch:
        patch.setattr(OsDisk, "free_bytes", lambda self, path: 5_000)
        patch.setattr(OsDisk, "mkdir", lambda self, path: pytest.fail("it was begun"))
        assert isinstance(home.loop.result_of(replica.store.state_copies.begin_compact_copy), StorageFull)
    assert FIRST == replica.compact_copy().meta


@pytest.mark.slow
def test_file_that_is_mostly_free_is_replaced_by_a_compact_copy(home: Home) -> None:
    """After most data is gone the state asks for compaction, and a snapshot of itself makes its file small again."""
    replica = Replica(home, lmdb=replace(LMDB, waste_bytes_min=1 << 20)).bootstrap()
    keys = [b"key%d" % number for number in range(300)]
    replica.put_many(dict.fromkeys(keys, bytes(10_000)))
    replica.checkpoint()
    assert not replica.store.pages.needs_compaction()
    replica.put_many(dict.fromkeys(keys, b""))
    replica.checkpoint()
    assert replica.store.pages.needs_compaction()
    before = file_bytes(replica)
    replica.store.replace_by(replica.compact_copy())

    assert 3 == replica.reopen()
    assert (False, True) == (replica.store.pages.needs_compaction(), file_bytes(replica) < before // 10)


def test_pages_count_as_reusable_only_while_nothing_retains_them(home: Home) -> None:
    """The pages of overwritten values are reusable after a checkpoint, except while a verification holds a commit."""
    replica = Replica(home).bootstrap()
    replica.put(b"key", bytes(500_000))
    replica.checkpoint()
    replica.put(b"key", b"")
    replica.commit()
    assert replica.store.pages.reusable_bytes() < 100_000
    replica.checkpoint()
    results: list[RaftCacheError | None] = []
    replica.store.verification.begin_live(results.append)
    assert 0 == replica.store.pages.reusable_bytes()
    replica.store.cancel_tasks()
    home.loop.drain()
    assert replica.store.pages.reusable_bytes() > 500_000


def test_paced_copy_is_the_same_copy(home: Home) -> None:
    """A rate-limited snapshot is complete and passes verification."""
    replica = Replica(home)
    replica.store = home.store(1, config=StateConfig(copy_bytes_per_second=1 << 30, free_bytes_min=0))
    replica.bootstrap().put_many({b"key%d" % number: bytes(5000) for number in range(100)})
    replica.checkpoint()

    assert replica.compact_copy().size > 500_000


@pytest.mark.slow
@pytest.mark.parametrize("promises", [1, 4, 9])
def test_kill_in_the_middle_of_a_busy_run_keeps_every_promise(tmp_path: Path, promises: int) -> None:
    """A process that is killed during commits, checkpoints and installs reopens at or above its last durable index."""
    command = [sys.executable, "-m", "tests.framework.storage.state_process", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        promised = [int(process.stdout.readline().split()[1]) for _ in range(promises)]
        process.kill()
        promised += [int(line.split()[1]) for line in process.stdout if line.endswith("\n")]

    replica = Replica(Home.lmdb(tmp_path / "data"))
    assert replica.reopen() >= promised[-1]
    replica.verify()
    replica.store.close()


def test_snapshot_reopens_an_idle_environment(home: Home) -> None:
    """The checkpoint of a state that was closed for being idle can be copied for a follower."""
    replica = Replica(home).bootstrap()
    assert [False, True] == [records_of(replica).suspend_if_idle() for _ in range(2)]

    assert FIRST == replica.compact_copy().meta


ON_A_FULL_DISK = """
import contextlib, os, sys
from raftcache.storage.lmdb.state import lmdb_state_store
from raftcache.storage.state.engine import StateLost
from tests.framework.storage.state_driver import Loop, write_first_state

def create():
    with contextlib.closing(lmdb_state_store(sys.argv[1] + "/replica", post=Loop().post)) as store:
        store.open()
        try:
            store.bootstrap(write_first_state)
        except StateLost:
            return "refused"
        return "created"

with open(sys.argv[1] + "/ballast", "wb", buffering=0) as ballast:
    ballast.write(bytes(8 << 20))
print(create())
os.remove(ballast.name)
print(create())
"""


@pytest.mark.slow
def test_state_is_refused_on_a_full_disk_and_created_later(tmp_path: Path) -> None:
    """LMDB writes its lock file through a memory map, which must not end the process with SIGBUS on a full disk."""
    mount = 'mount -t tmpfs -o size=4m tmpfs "$0" && exec "$@"'
    on_small_disk = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, str(tmp_path)]
    if subprocess.run([*on_small_disk, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot mount a small file system, so a full disk is NOT tested")
    program = [sys.executable, "-c", ON_A_FULL_DISK, str(tmp_path)]
    done = subprocess.run([*on_small_disk, *program], capture_output=True, text=True, check=False, timeout=60)
    assert (0, ["refused", "created"]) == (done.returncode, done.stdout.split()), done.stderr
