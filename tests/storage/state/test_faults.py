"""Disk errors on the way to a checkpoint: some are survived, some fatal, and a failed sync is never forgotten."""

import errno
from random import Random

import pytest

from raftcache.errors import StorageFull, Unavailable
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.manifest import SyncFailed, manifest_paths
from raftcache.storage.state.snapshot_file import SYNC_EVERY_BYTES
from tests.framework.fakes.disk import SimulatedDisk, SimulatedFile
from tests.framework.storage.state_driver import FIRST, Home, Replica, blank, chunks_of


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(Random(0))


@pytest.fixture
def home(disk: SimulatedDisk) -> Home:
    return Home.memory(disk)


@pytest.fixture
def replica(home: Home) -> Replica:
    """A replica that has applied one entry since its first checkpoint."""
    replica = Replica(home).bootstrap()
    replica.put(b"a", b"1")
    return replica


def large_sender(home: Home, size: int) -> Replica:
    """Returns a replica whose checkpoint has a little more than `size` bytes."""
    sender = Replica(home, 3).bootstrap()
    sender.put_many({b"key%d" % number: bytes(1 << 20) for number in range(size // (1 << 20) + 2)})
    sender.checkpoint()
    return sender


@pytest.mark.slow
@pytest.mark.parametrize("copy", ["checkpoint.json.tmp", "mirror"])
@pytest.mark.parametrize(
    ("operation", "number", "error"),
    [("pwrite", errno.ENOSPC, StorageFull), ("create", errno.ENOSPC, StorageFull), ("create", errno.EIO, Unavailable)],
)
def test_manifest_that_cannot_be_written_fails_the_checkpoint_and_nothing_else(
    disk: SimulatedDisk, replica: Replica, copy: str, operation: str, number: int, error: type[Exception]
) -> None:
    """After either copy of a manifest has failed, later commits spare every checkpoint that a copy names."""
    disk.inject(operation, number, path_part=copy)
    assert isinstance(replica.try_checkpoint(), error)
    assert FIRST == replica.store.checkpoints.newest()
    for value in range(5):
        replica.put(b"a", b"%d" % value)
        replica.commit()
    disk.crash(Random(0))

    assert (2 if copy == "mirror" else 1) == replica.reopen()
    replica.checkpoint()


@pytest.mark.parametrize(
    ("operation", "part"), [("fdatasync", "data.mdb"), ("fdatasync", "checkpoint.json"), ("fsync_directory", "")]
)
def test_failed_sync_of_a_checkpoint_is_fatal(disk: SimulatedDisk, replica: Replica, operation: str, part: str) -> None:
    """A failed sync of a checkpoint is fatal and never retried, because the disk's contents are then unknown."""
    disk.inject(operation, errno.EIO, path_part=part)

    assert isinstance(replica.try_checkpoint(), SyncFailed)
    assert isinstance(replica.try_checkpoint(), SyncFailed)
    replica.store.close()
    with pytest.raises(SyncFailed):
        replica.store.open()


def test_failed_sync_between_checkpoints_fails_the_next_one(disk: SimulatedDisk, replica: Replica) -> None:
    """Pages that an earlier sync has lost never become part of a checkpoint, although its own sync would succeed."""
    replica.commit()
    disk.inject("fdatasync", errno.EIO)

    assert isinstance(replica.home.loop.result_of(replica.store.checkpoints.begin_sync), SyncFailed)
    assert isinstance(replica.try_checkpoint(), SyncFailed)


def test_failed_sync_at_a_start_is_fatal(disk: SimulatedDisk, replica: Replica) -> None:
    """A start that cannot make the manifest's name durable raises `SyncFailed`, and not an error that is retried."""
    disk.inject("fsync_directory", errno.EIO, path_part="replicas/1")

    with pytest.raises(SyncFailed):
        replica.reopen()


def test_failed_sync_of_a_first_state_is_raised(disk: SimulatedDisk, home: Home) -> None:
    """Bootstrapping a replica raises `SyncFailed` if its first state cannot be synced."""
    disk.inject("fdatasync", errno.EIO, path_part="data.mdb")

    with pytest.raises(SyncFailed):
        Replica(home).bootstrap()


def test_full_disk_at_a_commit_goes_back_to_the_checkpoint(disk: SimulatedDisk, replica: Replica) -> None:
    """A commit that finds no space loses the live state, and the checkpoint opens while the disk is still full."""
    replica.put(b"large", bytes(50_000))
    disk.capacity_bytes = disk.used_bytes()
    with pytest.raises(StateLost):
        replica.commit()

    assert FIRST.index == replica.reopen()


@pytest.mark.slow
def test_failed_sync_in_the_middle_of_a_receipt_is_fatal_at_its_end(disk: SimulatedDisk, home: Home) -> None:
    """One failed sync while a snapshot is received makes the result fatal, even if later syncs succeed."""
    snapshot, receiver = large_sender(home, SYNC_EVERY_BYTES).snapshot(), blank(home)
    disk.inject("fdatasync", errno.EIO, path_part="replicas/2")

    assert isinstance(receiver.receive(snapshot), SyncFailed)


def test_full_disk_during_a_receipt_is_told_to_the_sender(disk: SimulatedDisk, home: Home, replica: Replica) -> None:
    """A snapshot chunk that finds no space raises `StorageFull`, and abandoning the snapshot removes its file."""
    snapshot = replica.snapshot()
    stream = b"".join(chunks_of(snapshot))
    incoming = blank(home).store.state_copies.begin_incoming(FIRST, size=len(stream))
    disk.inject("pwrite", errno.ENOSPC, path_part="replicas/2")

    with pytest.raises(StorageFull):
        incoming.add(stream)
    incoming.abandon()
    assert [] == home.names(2)


@pytest.mark.slow
def test_receipt_is_synced_every_stretch_and_not_every_chunk(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """An incoming snapshot is synced once per `SYNC_EVERY_BYTES`, so that the log is not kept waiting."""
    snapshot = large_sender(home, 2 * SYNC_EVERY_BYTES).snapshot()
    chunks = chunks_of(snapshot)
    incoming = blank(home).store.state_copies.begin_incoming(snapshot.meta, size=sum(map(len, chunks)))
    syncs: list[str] = []
    monkeypatch.setattr(SimulatedFile, "fdatasync", lambda file: syncs.append(file.path))
    for chunk in chunks:
        incoming.add(chunk)
        home.loop.drain()
    assert ["data.mdb", "partial.json"] * 2 == [path.rpartition("/")[2] for path in syncs]
    assert len(chunks) > 6


def test_snapshot_that_cannot_be_written_leaves_nothing(disk: SimulatedDisk, home: Home, replica: Replica) -> None:
    """A copy of the checkpoint that finds no space is deleted, and the next one succeeds."""
    before = home.names(1)
    disk.inject("pwrite", errno.ENOSPC, path_part="snapshot")

    assert isinstance(home.loop.result_of(replica.store.state_copies.begin_compact_copy), StorageFull)
    assert before == home.names(1)
    assert FIRST == replica.compact_copy().meta


def test_error_that_says_nothing_about_the_file_is_no_damage(disk: SimulatedDisk, replica: Replica) -> None:
    """A start that runs out of file descriptors raises `Unavailable`, and the same store opens at the next attempt."""
    replica.store.close()
    disk.inject("open", errno.EMFILE, path_part="data.mdb")

    with pytest.raises(Unavailable):
        replica.store.open()
    assert replica.store.open() is not None


def test_failed_snapshot_and_checkpoint_retain_nothing(disk: SimulatedDisk, home: Home, replica: Replica) -> None:
    """After both have failed, later checkpoints still let the file reuse its pages."""
    disk.inject("pwrite", errno.ENOSPC, path_part="snapshot")
    assert isinstance(home.loop.result_of(replica.store.state_copies.begin_compact_copy), StorageFull)
    disk.inject("pwrite", errno.ENOSPC, path_part="checkpoint.json.tmp")
    assert isinstance(replica.try_checkpoint(), StorageFull)
    sizes = []
    for number in range(12):
        replica.put(b"a", b"%02d" % number)
        replica.checkpoint()
        sizes.append(disk.size_of(replica.store.files.data_path))

    assert sizes[-1] <= 1.2 * sizes[3]


def test_repair_of_the_manifest_does_not_undo_a_running_checkpoint(home: Home, replica: Replica) -> None:
    """A manifest that is on the disk before the event loop has heard of it is not taken for damage and rewritten."""
    results = replica.begin_checkpoint()
    assert home.loop.result_of(replica.store.files.begin_manifest_repair) is None

    assert ([None], 2) == (results, replica.reopen())


def test_repair_on_a_full_disk_never_deletes_both_manifests(disk: SimulatedDisk, home: Home, replica: Replica) -> None:
    """Without any manifest, the next start would take the replica for one that never had a state."""
    paths = manifest_paths(home.directory(1))
    for path in paths:
        disk.flip_bit(path, 20, 0)
    disk.inject("pwrite", errno.ENOSPC, times=2)

    assert isinstance(home.loop.result_of(replica.store.files.begin_manifest_repair), StorageFull)
    assert all(map(disk.exists, paths))
