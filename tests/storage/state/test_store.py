"""The life cycle of a replica's state, the same over LMDB and in the simulator."""

import errno
import threading
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec
import pytest

from raftcache.errors import Corruption, RaftCacheError, Unavailable
from raftcache.storage.fs.disk import Disk, OsDisk, read_file, remove_tree, write_file_atomically
from raftcache.storage.lmdb.pages import CommitReader
from raftcache.storage.state.manifest import manifest_paths
from raftcache.storage.state.snapshot_file import SnapshotFile
from tests.framework.storage.state_driver import FIRST, Home, Replica, blank, finished

MANIFESTS = ["checkpoint.json", "checkpoint.json.mirror"]
VALUE = b"precious value"


@pytest.fixture(params=["lmdb", "simulated"])
def home(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Home]:
    home = Home.lmdb(tmp_path) if request.param == "lmdb" else Home.memory()
    yield home
    home.close()


@pytest.fixture
def replica(home: Home) -> Replica:
    """Replica 1, whose checkpoint at index 2 has `VALUE` under the key `a`."""
    replica = Replica(home).bootstrap()
    replica.put(b"a", VALUE)
    replica.checkpoint()
    return replica


def flip(home: Home, path: str, needle: bytes) -> None:
    """Flips one bit in place, where the file at `path` has `needle`."""
    file = home.disk.open(path)
    file.pwrite(bytes([needle[0] ^ 1]), read_file(home.disk, path).index(needle))
    file.close()


def rewrite(replica: Replica, commits: int) -> None:
    """Commits so many new values of one key, so that released pages are reused."""
    for number in range(commits):
        replica.put(b"a", b"%d" % number)
        replica.commit()


def test_replica_without_a_state_opens_as_nothing(home: Home) -> None:
    """A replica that joins a group has neither records nor a checkpoint."""
    store = home.store(1)

    assert (None, None, False) == (store.open(), store.checkpoints.newest(), store.verification.is_needed)


def test_first_state_is_durable_as_a_checkpoint(home: Home) -> None:
    """After bootstrap the state comes back although nothing else was done."""
    replica = Replica(home).bootstrap()

    assert (FIRST.index, FIRST) == (replica.reopen(), replica.store.checkpoints.newest())
    replica.verify()


def test_first_state_begins_without_what_an_interrupted_one_left(home: Home) -> None:
    """Creating a state again discards the records of a first attempt whose manifest was never written."""
    first = Replica(home).bootstrap()
    first.put(b"a", b"1")
    first.commit()
    first.store.close()
    for path in manifest_paths(home.directory(1)):
        home.disk.unlink(path)

    assert Replica(home).bootstrap().get(b"a") is None
    home.loop.run_until(lambda: [*MANIFESTS, "state-2"] == home.names(1))


def test_start_goes_back_to_the_checkpoint(replica: Replica) -> None:
    """What was committed after the checkpoint is discarded at every start, and the log brings it back."""
    rewrite(replica, 5)
    for _ in range(2):
        assert (2, b"4") == (replica.reopen(), replica.get(b"a"))
        replica.verify()
        replica.commit()


def test_half_stored_state_becomes_no_checkpoint(replica: Replica) -> None:
    """Records that are between two flushes are not a consistent state, so no manifest names them."""
    replica.put(b"b", b"1")
    replica.machine.write_back.begin_storing()
    while replica.machine.write_back.storing:
        replica.machine.write_back.store_some()

    with pytest.raises(Corruption):
        replica.store.checkpoint_now()
    assert 2 == replica.reopen()


def test_checkpoint_holds_exactly_the_flush_it_was_begun_at(home: Home, replica: Replica) -> None:
    """A checkpoint contains none of the commits that happen while it is synced."""
    replica.put(b"b", b"1")
    results = replica.begin_checkpoint()
    rewrite(replica, 20)
    home.loop.run_until(lambda: bool(results))
    rewrite(replica, 5)
    replica.log.clear()

    assert ([None], 3, VALUE) == (results, replica.reopen(), replica.get(b"a"))


def test_checkpoint_of_an_unchanged_state_keeps_it_retained(replica: Replica) -> None:
    """A second checkpoint of the same commit does not release that commit together with the first."""
    replica.store.checkpoint_now()
    rewrite(replica, 5)

    assert 2 == replica.reopen()


def test_checkpoints_let_the_file_reuse_its_pages(home: Home, replica: Replica) -> None:
    """Each checkpoint releases the pages that the one before it retained, so the file stops growing."""
    sizes = []
    for _ in range(12):
        rewrite(replica, 3)
        assert replica.store.pages.retained_bytes() > 0
        replica.checkpoint()
        assert (0, 0) == (replica.store.pages.retained_bytes(), replica.store.pages.unsynced_bytes())
        sizes.append(len(read_file(home.disk, replica.store.files.data_path)))
    assert sizes[-1] <= 1.2 * sizes[3]


def test_snapshot_is_received_verified_and_installed(home: Home, replica: Replica) -> None:
    """A replica without a state, or with an older one, installs a snapshot, deletes its old database, and goes on."""
    snapshot, old = replica.snapshot(), Replica(home, 3).bootstrap()
    old.put(b"stale", b"x")

    for receiver in (blank(home), old):
        receiver.install(snapshot)
        assert (VALUE, None) == (receiver.get(b"a"), receiver.get(b"stale"))
        rewrite(receiver, 5)
        assert 2 == receiver.reopen()
        receiver.checkpoint()
        assert 7 == receiver.reopen()
    home.loop.run_until(lambda: [*MANIFESTS, "state-2"] == home.names(3))


def test_snapshot_that_was_not_installed_is_deleted_at_the_start(home: Home, replica: Replica) -> None:
    """A crash before a received snapshot is installed leaves the old state, and the next start deletes the file."""
    receiver = Replica(home, 2).bootstrap()
    finished(receiver.receive(replica.snapshot()))
    receiver.store._live.close()
    restarted = Replica(home, 2)

    assert (FIRST.index, [*MANIFESTS, "state-1"]) == (restarted.reopen(), home.names(2))


def test_own_checkpoint_does_not_undo_an_installed_snapshot(home: Home, replica: Replica) -> None:
    """A checkpoint that is still running when a snapshot is installed is cancelled, and the snapshot stays."""
    receiver = Replica(home, 2).bootstrap()
    received = finished(receiver.receive(replica.snapshot()))
    results = receiver.begin_checkpoint()
    receiver.adopt(receiver.store.install(received.meta))
    home.loop.run_until(lambda: bool(results))

    assert isinstance(results[0], Unavailable)
    assert (replica.meta, 2) == (receiver.store.checkpoints.newest(), receiver.reopen())


@pytest.mark.slow
def test_snapshot_takes_no_disk_space_and_retains_its_pages_until_it_is_closed(home: Home, replica: Replica) -> None:
    """A snapshot that is read after many writes and checkpoints is unchanged, and afterwards the file stops growing."""
    names, content = home.names(1), read_file(home.disk, replica.store.files.data_path)
    expected, reader, sizes = replica.snapshot(), replica.store.state_copies.open_snapshot(), []
    assert (names, content) == (home.names(1), read_file(home.disk, replica.store.files.data_path))
    for number in range(16):
        rewrite(replica, 3)
        replica.checkpoint()
        sizes.append(len(read_file(home.disk, replica.store.files.data_path)))
        if number == 5:
            assert expected.data == b"".join(iter(reader.chunk, b""))
            reusable, retained = replica.store.pages.reusable_bytes(), replica.store.state_copies.retained_by(reader)
            reader.close()
            assert reusable < reusable + retained == replica.store.pages.reusable_bytes()

    assert sizes[-1] <= 1.1 * sizes[5]


def test_snapshot_keeps_its_checkpoint_while_it_is_copied(home: Home, replica: Replica) -> None:
    """A snapshot holds the checkpoint at which it was begun, although newer ones replace that during the copy."""
    results: list[SnapshotFile | RaftCacheError] = []
    replica.store.state_copies.begin_compact_copy(results.append)
    for _ in range(3):
        rewrite(replica, 3)
        replica.store.checkpoint_now()
    home.loop.run_until(lambda: bool(results))

    assert 2 == finished(results[0]).meta.index


def test_stream_of_a_closed_state_fails_without_reporting_damage(replica: Replica) -> None:
    """Closing the store ends its streams, whose pages are no longer retained."""
    snapshot, backup = replica.store.state_copies.open_snapshot(), replica.store.state_copies.open_backup()
    replica.reopen()
    for read in (snapshot.read_file, partial(backup.read, 0), partial(backup.read, 5)):
        with pytest.raises(Unavailable, match="closed or replaced"):
            read()


def test_damaged_checkpoint_is_not_sent(home: Home, replica: Replica) -> None:
    """Damage to a running replica's checkpoint is reported before a follower gets it."""
    flip(home, replica.store.files.data_path, VALUE)

    assert isinstance(home.loop.result_of(replica.store.state_copies.begin_compact_copy), Corruption)
    assert isinstance(replica.verify_checkpoint(), Corruption)
    with pytest.raises(Corruption):
        replica.snapshot()


def test_state_is_refused_even_on_a_full_disk(home: Home, replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    """A refused state does not return at the next start although there was no space to write down why."""

    def full(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr("raftcache.storage.state.manifest.write_manifest", full)
    replica.store.refuse("it differs")
    with pytest.raises(Corruption, match="fetches a snapshot from its leader"):
        replica.reopen()
    assert "state-1" in home.names(1)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["flipped", "cut", "missing", "both manifests", "refused"])
def test_damaged_state_is_reported_and_kept_until_a_snapshot_replaces_it(
    home: Home, replica: Replica, damage: str
) -> None:
    """No start serves a damaged or refused state or deletes it, and the store still takes a snapshot."""
    snapshot, victim = replica.snapshot(), blank(home)
    victim.install(snapshot)
    victim.store.close()
    path = victim.store.files.data_path
    if damage == "flipped":
        flip(home, path, VALUE)
    elif damage == "cut":
        write_file_atomically(home.disk, path, read_file(home.disk, path)[:-1])
    elif damage == "missing":
        home.disk.unlink(path)
    elif damage == "refused":
        victim.store.refuse("it differs")
    else:
        for copy in manifest_paths(home.directory(2)):
            flip(home, copy, b"generation")

    for _ in range(2):
        with pytest.raises(Corruption, match="fetches a snapshot from its leader"):
            victim.reopen()
    assert [*MANIFESTS, "state-1"] == home.names(2)
    victim.install(snapshot)
    assert (2, VALUE) == (victim.reopen(), victim.get(b"a"))
    home.loop.run_until(lambda: [*MANIFESTS, "state-2"] == home.names(2))


def test_discarded_state_is_not_taken_for_a_lost_file_after_a_restart(replica: Replica) -> None:
    """The manifest says why the database is gone."""
    replica.store.discard()
    with pytest.raises(Corruption, match="discarded to make room"):
        replica.reopen()


def test_damage_before_a_clean_shutdown_is_found_at_the_start(home: Home, replica: Replica) -> None:
    """The last checkpoint of a clean shutdown does not vouch for a page that was damaged before it."""
    flip(home, replica.store.files.data_path, VALUE)
    replica.store.checkpoint_now()

    with pytest.raises(Corruption, match="cannot be used"):
        replica.reopen()


@pytest.mark.slow
@pytest.mark.parametrize("copy", [0, 1])
@pytest.mark.parametrize("damage", ["flipped", "missing", "stale"])
def test_one_intact_manifest_is_enough(home: Home, replica: Replica, copy: int, damage: str) -> None:
    """A start uses the newest intact copy of the manifest, and rewrites the other."""
    paths = manifest_paths(home.directory(1))
    stale = read_file(home.disk, paths[copy])
    rewrite(replica, 1)
    replica.checkpoint()
    if damage == "flipped":
        flip(home, paths[copy], b"generation")
    elif damage == "missing":
        home.disk.unlink(paths[copy])
    else:
        write_file_atomically(home.disk, paths[copy], stale)

    assert 3 == replica.reopen()
    assert read_file(home.disk, paths[0]) == read_file(home.disk, paths[1])


def test_interrupted_work_is_reported_and_leaves_nothing_behind(home: Home, replica: Replica) -> None:
    """A caller that waits for a checkpoint hears of it exactly once, also if the state was closed meanwhile."""
    replica.put(b"b", b"1")
    results = replica.begin_checkpoint()
    incoming = replica.store.state_copies.begin_incoming(replica.meta, size=10)
    replica.store.close()
    home.loop.drain()

    assert 1 == len(results)
    with pytest.raises(Unavailable):
        incoming.add(b"x")
    assert [*MANIFESTS, "state-1"] == home.names(1)
    replica.reopen()
    assert b"1" == replica.get(b"b")


def test_old_database_is_removed_beside_the_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A replaced database is deleted off the event loop, because unlinking gigabytes takes seconds."""
    home = Home.lmdb(tmp_path, OsDisk())
    replica = Replica(home).bootstrap()
    threads = set()

    def removed(disk: Disk, path: str) -> None:
        threads.add(threading.current_thread())
        remove_tree(disk, path)

    monkeypatch.setattr("raftcache.storage.state.tasks.remove_tree", removed)
    replica.install(replica.snapshot())
    home.loop.run_until(lambda: "state-1" not in home.names(1))
    home.close()
    assert threads
    assert threading.main_thread() not in threads


def test_destroyed_replica_leaves_no_files(home: Home, replica: Replica) -> None:
    """Nothing of a removed replica stays on the disk, whatever was in progress."""
    replica.begin_checkpoint()
    replica.store.state_copies.begin_incoming(FIRST, size=10)
    replica.store.destroy()
    home.loop.run_until(lambda: home.disk.listdir(f"{home.root}/replicas") == [])
    replica.store.destroy()
    home.loop.drain()


def test_store_verifies_again_after_its_database_was_in_use(home: Home, replica: Replica) -> None:
    """An earlier verification does not vouch for a file that was open since, when the same store opens it again."""
    replica.install(replica.snapshot())
    replica.store.close()
    flip(home, replica.store.files.data_path, VALUE)

    with pytest.raises(Corruption, match="cannot be used"):
        replica.store.open()


def test_manifest_after_a_restart_is_newer_than_those_before_it(home: Home, replica: Replica) -> None:
    """A copy of the manifest that an earlier process has written loses against the first one of its successor."""
    path = manifest_paths(home.directory(1))[0]
    stale = read_file(home.disk, path)
    replica.reopen()
    rewrite(replica, 1)
    replica.checkpoint()
    write_file_atomically(home.disk, path, stale)

    assert 3 == replica.reopen()


def test_intact_copy_of_another_state_is_not_sent(home: Home, replica: Replica) -> None:
    """Valid checksums are not enough: a snapshot must hold the state that its checkpoint describes."""
    store = replica.store
    other = msgspec.structs.replace(store.files.checkpoint, state_hash="0" * 32)
    store.files.manifest = msgspec.structs.replace(store.files.require_manifest(), checkpoint=other)
    reader = store.state_copies.open_snapshot()

    with pytest.raises(Corruption, match="instead of"):
        list(iter(reader.chunk, b""))


def test_the_named_one_of_two_received_snapshots_is_installed(home: Home, replica: Replica) -> None:
    """With the older one, the replica would lack entries that Raft counts as applied."""
    follower = blank(home)
    finished(follower.receive(replica.snapshot()))
    replica.put(b"a", b"newer")
    replica.checkpoint()
    follower.install(replica.snapshot())

    assert (replica.meta, b"newer") == (follower.meta, follower.get(b"a"))


@pytest.mark.parametrize("home", ["lmdb"], indirect=True)
def test_copy_for_a_backup_has_the_records_that_were_not_committed_yet(home: Home, replica: Replica) -> None:
    """A flush of the state machine leaves its records in an open transaction of the database."""
    replica.put(b"b", b"the latest write")
    replica.machine.flush()
    with (
        closing(replica.store.state_copies.open_backup()) as copy,
        closing(CommitReader(replica.store.files.data_path, copy.retained.root)) as reader,
    ):
        assert any(b"the latest write" in record for _, record in reader.scan(b"", None))
