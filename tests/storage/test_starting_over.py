"""A data directory repairs its small files, and starts over as a new node if it has forgotten votes or writes."""

import errno
from itertools import combinations, count
from pathlib import Path
from random import Random

import pytest

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata
from raftcache.errors import ConfigError, Corruption, PreconditionFailed
from raftcache.model.ids import ClusterId, NodeId
from raftcache.server.node_files import DiskNodeFiles
from raftcache.server.quarantine_gc import QuarantineGc
from raftcache.storage.boot_ids import BOOT_IDS
from raftcache.storage.data_directory import ADDRESSES, IDENTITY, NO_CLUSTER, DataDirectory, read_identity
from raftcache.storage.fs.disk import OsDisk, read_file, write_file_atomically
from raftcache.storage.fs.mirrored import MIRROR, seal, unseal
from raftcache.storage.quarantine import discard, list_quarantined, quarantine
from tests.framework.fakes.disk import SimulatedCrash, SimulatedDisk
from tests.framework.storage.log_model import SMALL, fatal

OLD, NEW, CLUSTER = NodeId(1), NodeId(2), ClusterId(5)
QUARANTINED = "data/quarantine/1"


def start(disk: SimulatedDisk, node: NodeId = NEW) -> DataDirectory:
    return DataDirectory.open(disk, "data", process_id=1, new_node_id=lambda: node, start_over=True)


def live(disk: SimulatedDisk, *, stale: bool = False) -> DataDirectory:
    """Runs a member once, from its start to its shutdown."""
    data = start(disk, OLD)
    data.set_cluster(CLUSTER)
    data.open_log(SMALL, fatal=fatal).close()
    if stale:
        data.boot_ids.mark_stale("an old copy")
    data.close()
    return data


@pytest.fixture
def disk() -> SimulatedDisk:
    """An empty simulated disk."""
    return SimulatedDisk(Random(1))


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["flipped", "empty", "gone", "old"])
@pytest.mark.parametrize("name", [IDENTITY, IDENTITY + MIRROR, BOOT_IDS, BOOT_IDS + MIRROR])
def test_one_damaged_copy_of_a_small_file_costs_nothing(disk: SimulatedDisk, name: str, damage: str) -> None:
    """With one copy of a small file damaged, the node keeps its identity and last boot id, and restores the copy."""
    path = f"data/{name}"
    live(disk)
    old = read_file(disk, path)
    last = live(disk).boot_ids.boot_id
    if damage == "flipped":
        disk.flip_bit(path, 20, 1)
    elif damage == "gone":
        disk.unlink(path)
    else:
        write_file_atomically(disk, path, old if damage == "old" else b"")
    data = live(disk)
    assert (3, True) == (data.identity.incarnation, data.boot_ids.has_reached((last, 0, 0)))
    assert ([path] if damage in ("flipped", "empty") else []) == data.damaged
    first = path.removesuffix(MIRROR)
    assert read_file(disk, first) == read_file(disk, first + MIRROR)


def test_damaged_address_book_accuses_nobody(disk: SimulatedDisk) -> None:
    """An address book with any flipped bit is ignored, so that no healthy peer is taken for a copy."""
    data, path, progress = start(disk), f"data/{ADDRESSES}", {OLD: (123, 456, 789)}
    data.save_addresses({}, {}, progress)
    assert progress == data.peer_progress()
    for offset in range(len(read_file(disk, path))):
        disk.flip_bit(path, offset, 0)
        assert {} == data.peer_progress()
        disk.flip_bit(path, offset, 0)
    assert progress == data.peer_progress()


@pytest.mark.parametrize("name", [IDENTITY, BOOT_IDS])
def test_directory_starts_over_if_both_copies_are_damaged(disk: SimulatedDisk, name: str) -> None:
    """If both copies of a small file are damaged, the data is quarantined and the node starts with a new identity."""
    live(disk)
    for copy in (name, name + MIRROR):
        disk.flip_bit(f"data/{copy}", 20, 1)
    data = start(disk)
    assert (NEW, [QUARANTINED]) == (data.identity.node, list_quarantined(disk, "data"))
    assert name in data.quarantine_reason


def test_starting_over_survives_a_power_cut_at_every_step(disk: SimulatedDisk) -> None:
    """The old identity never runs again, all its files stay together, and an operator's own files stay where they are."""
    live(disk, stale=True)
    names = [name for name in disk.listdir("data") if name != "lock"]
    write_file_atomically(disk, "data/notes.txt", b"mine")
    for steps in count():
        copy = disk.survivor()
        copy.crash_at = copy.operations + steps
        try:
            start(copy)
            break
        except SimulatedCrash:
            copy.crash(Random(steps), power_cut=True)
        identity = start(copy).identity
        assert (NEW, NO_CLUSTER, [QUARANTINED]) == (identity.node, identity.cluster, list_quarantined(copy, "data"))
        assert (OLD, names) == (read_identity(copy, QUARANTINED).node, copy.listdir(QUARANTINED))
    assert steps > len(names)


def test_old_data_is_kept_until_its_cluster_has_replaced_it(disk: SimulatedDisk) -> None:
    """Quarantined data is discarded only when its own cluster no longer lists the old node, and `init` does not hide
    it.
    """
    live(disk, stale=True)
    home = DiskNodeFiles(disk, start(disk), SMALL, fatal)
    with pytest.raises(PreconditionFailed, match="raftcache debug recover"):
        home.save_plan(ClusterMetadata(ClusterId(6), 1))
    old_data = QuarantineGc(disk, "data")
    for cluster, members in ((CLUSTER, [OLD, NEW]), (ClusterId(6), [NEW]), (CLUSTER, []), (CLUSTER, [NEW])):
        assert QUARANTINED in old_data.notices()[0]
        listed = {node: NodeMetadata(node, "", "", "", "") for node in members}
        old_data.discard_replaced(ClusterMetadata(cluster, 9, listed), NEW)
    assert ([], []) == (old_data.notices(), disk.listdir("data/quarantine"))


def test_directory_without_mirrors_is_never_quarantined(disk: SimulatedDisk) -> None:
    """A directory without mirror files is never quarantined, because it belongs to another program or an older
    release.
    """
    disk.mkdir("data")
    for name in (IDENTITY, "log"):
        write_file_atomically(disk, f"data/{name}", b"{}")
    with pytest.raises(Corruption):
        start(disk)
    assert [IDENTITY, "lock", "log"] == disk.listdir("data")


def test_identity_of_another_node_overwrites_nothing(disk: SimulatedDisk) -> None:
    """An identity copy from another node is never taken for the newer copy, which could get the log deleted."""
    live(disk)
    facts = unseal(read_file(disk, f"data/{IDENTITY}"), dict)
    write_file_atomically(disk, f"data/{IDENTITY}", seal(facts | {"node": 7, "cluster": 0, "incarnation": 9}))
    assert NEW == start(disk).identity.node
    assert facts == unseal(read_file(disk, f"{QUARANTINED}/{IDENTITY}{MIRROR}"), dict)


def test_discarding_follows_no_link_to_another_volume(tmp_path: Path) -> None:
    """Discarding quarantined data does not follow symbolic links, because the new node's log may be behind them."""
    data, segment = tmp_path / "data", tmp_path / "volume/1.wal"
    (data / "replicas").mkdir(parents=True)
    segment.parent.mkdir()
    segment.touch()
    (data / "log").symlink_to(segment.parent)
    quarantine(OsDisk(), str(data))
    discard(OsDisk(), str(tmp_path / QUARANTINED))
    assert (True, []) == (segment.exists(), list(data.glob("quarantine/*")))


def test_second_start_over_keeps_the_first_data(disk: SimulatedDisk) -> None:
    """A second quarantine gets its own directory and keeps the first one."""
    for _ in range(2):
        live(disk, stale=True)
    start(disk)
    assert [QUARANTINED, "data/quarantine/2"] == list_quarantined(disk, "data")


def test_lost_write_of_the_identity_takes_nothing_back(disk: SimulatedDisk, next_level: int) -> None:
    """If one copy of the identity misses a write, the cluster id and feature level are still read from the newer
    copy.
    """
    data = start(disk)
    before = read_file(disk, f"data/{IDENTITY}")
    data.set_cluster(CLUSTER)
    data.require_level(next_level)
    write_file_atomically(disk, f"data/{IDENTITY}", before)
    assert data.identity == read_identity(disk, "data")


def test_start_finishes_an_interrupted_discard(disk: SimulatedDisk) -> None:
    """A start removes the remains of a discard that was interrupted."""
    live(disk, stale=True)
    start(disk).close()
    disk.rename(QUARANTINED, "data/quarantine/leaving")
    start(disk)
    assert [] == disk.listdir("data/quarantine")


@pytest.mark.parametrize("name", ["log", "replicas"])
def test_mount_point_leaves_the_directory_whole(disk: SimulatedDisk, name: str) -> None:
    """If a mount point prevents the quarantine, the start fails and moves no file."""
    live(disk, stale=True)
    before = disk.paths()
    disk.inject("rename", errno.EBUSY, path_part=f"/{name}")
    with pytest.raises(ConfigError, match=f"mount point prevents moving {name}"):
        start(disk)
    assert before == disk.paths()
    assert NEW == start(disk).identity.node


@pytest.mark.parametrize("names", list(combinations([IDENTITY, BOOT_IDS + MIRROR, ADDRESSES], 2)))
def test_swapped_small_files_count_as_damaged(disk: SimulatedDisk, names: tuple[str, str]) -> None:
    """Two small files whose contents are swapped count as damaged, although their checksums are right."""
    live(disk).save_addresses({})
    paths = [f"data/{name}" for name in names]
    for path, content in zip(paths, [read_file(disk, path) for path in reversed(paths)], strict=True):
        write_file_atomically(disk, path, content)
    data = start(disk)
    assert (OLD, {}, paths) == (data.identity.node, data.peer_progress(), data.damaged)
