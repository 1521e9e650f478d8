"""A data directory's history of boot ids, and how it tells a stale copy from the original."""

from contextlib import suppress
from itertools import count
from random import Random

import pytest

from raftcache.errors import Corruption, IdentityMismatch, StorageFull
from raftcache.model.ids import ClusterId, NodeId
from raftcache.storage.boot_ids import BOOT_IDS, BootHistory
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.wal.wal import Wal, WalConfig
from tests.framework.fakes.disk import SimulatedDisk

NUMBERS = count(100)


def start(disk: SimulatedDisk) -> tuple[DataDirectory, Wal]:
    """Starts a node up to the point at which peers could learn its boot id."""
    data = DataDirectory.open(
        disk, "data", process_id=1, new_node_id=lambda: NodeId(1), draw_boot_id=lambda: next(NUMBERS)
    )
    data.set_cluster(ClusterId(5))
    return data, data.open_log(WalConfig(segment_bytes=64 << 10))


def test_directory_knows_every_boot_id_of_its_own() -> None:
    """A data directory recognises every boot id and log position that it ever reported, across any number of
    crashes.
    """
    disk, seen = SimulatedDisk(Random(1)), []
    for number in range(20):
        data, wal = start(disk)
        wal.mark_synced()
        seen.append((data.boot_ids.boot_id, *wal.durable()))
        assert all(map(data.boot_ids.has_reached, seen))
        disk.crash(Random(number), power_cut=number % 2 == 0)
    assert len({boot_id for boot_id, _, _ in seen}) == len(seen)


@pytest.mark.slow
def test_crash_loop_does_not_push_out_the_boot_id_that_others_remember(monkeypatch: pytest.MonkeyPatch) -> None:
    """A long crash loop does not push the boot id that peers remember out of the history, so the node is not taken for
    a copy.
    """
    monkeypatch.setattr("raftcache.storage.boot_ids.BOOT_IDS_MAX", 10)
    disk = SimulatedDisk(Random(1))
    data, wal = start(disk)
    for _ in range(100):
        wal._save_hard_state()
    seen = (data.boot_ids.boot_id, *wal.durable())
    for number in range(60):
        disk.crash(Random(number))
        # Enough for small files, and not for a segment.
        disk.capacity_bytes = disk.used_bytes() + (2 << 12) if number < 30 else None
        with suppress(StorageFull):
            start(disk)
    disk.crash(Random(1))
    assert start(disk)[0].boot_ids.has_reached(seen)


def test_copy_does_not_know_the_boots_after_it() -> None:
    """After a data directory is copied, original and copy each know only their own later boot ids."""
    original = SimulatedDisk(Random(1))
    start(original)
    original.crash(Random(1))
    copy = original.survivor()
    seen = []
    for disk in (original, copy):
        data, wal = start(disk)
        seen.append((data.boot_ids.boot_id, *wal.durable()))
        disk.crash(Random(1))
    assert [True, False] == list(map(start(original)[0].boot_ids.has_reached, seen))
    assert [False, True] == list(map(start(copy)[0].boot_ids.has_reached, seen))


def test_copy_of_a_running_disk_does_not_catch_up_by_starting() -> None:
    """A copy of a running disk does not reach the original's log position by restarting, although each start writes to
    the log.
    """
    original = SimulatedDisk(Random(1))
    data, wal = start(original)
    copy = original.survivor()
    for _ in range(3):
        wal._save_hard_state()
    seen = (data.boot_ids.boot_id, *wal.durable())
    for _ in range(9):
        assert not start(copy)[0].boot_ids.has_reached(seen)
        copy.crash(Random(1))
    original.crash(Random(1))
    assert start(original)[0].boot_ids.has_reached(seen)


def test_copy_that_was_found_out_does_not_start_again() -> None:
    """A directory that was found to be a copy refuses to start, with the reason, even while its original is down."""
    disk = SimulatedDisk(Random(1))
    data, _ = start(disk)
    data.boot_ids.mark_stale("a copy of node 1; start on an empty directory")
    disk.crash(Random(1), power_cut=True)
    with pytest.raises(IdentityMismatch, match="a copy of node 1; start on an empty directory"):
        start(disk)


def test_directory_cannot_leave_a_realm() -> None:
    """A data directory can enter a realm but never leave it, because its log would then overrule the original's."""
    disk = SimulatedDisk(Random(1))
    for realm in ("", "staging", "staging"):
        BootHistory(disk, ".", realm=realm).begin(1, 1)
    for realm in ("", "other"):
        with pytest.raises(IdentityMismatch, match="has run in the realm 'staging'"):
            BootHistory(disk, ".", realm=realm)


def test_damaged_boot_history_is_refused_with_words() -> None:
    """A start with both copies of the boot history damaged raises `Corruption`."""
    disk = SimulatedDisk(Random(1))
    start(disk)
    disk.crash(Random(1))
    disk.flip_bit(f"data/{BOOT_IDS}", 20, 1)
    disk.flip_bit(f"data/{BOOT_IDS}.mirror", 20, 1)
    with pytest.raises(Corruption, match="damaged"):
        start(disk)


def test_boot_history_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The boot history keeps only the newest `BOOT_IDS_MAX` boot ids."""
    monkeypatch.setattr("raftcache.storage.boot_ids.BOOT_IDS_MAX", 3)
    disk = SimulatedDisk(Random(1))
    for number in range(1, 7):
        history = BootHistory(disk, ".", lambda number=number: number)  # type: ignore[misc]
        history.begin(number, number)
    assert [3, 4, 5, 6] == [number for number in range(1, 7) if history.has_reached((number, 0, 0))]
