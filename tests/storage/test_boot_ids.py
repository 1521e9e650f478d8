"""What a data directory knows of its own past, and how a copy of it is told from it."""

from contextlib import suppress
from itertools import count
from random import Random

import pytest

from raftcache.errors import Corruption, IdentityMismatch, StorageFull
from raftcache.ids import ClusterId, NodeId
from raftcache.storage.boot_ids import BOOT_IDS, BootHistory
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.wal.wal import Wal, WalConfig
from tests.framework.fakes.disk import SimulatedDisk

NUMBERS = count(100)


def start(disk: SimulatedDisk) -> tuple[DataDirectory, Wal]:
    """A start of the node, up to where others may hear of it."""
    data = DataDirectory.open(
        disk, "data", process_id=1, new_node_id=lambda: NodeId(1), draw_boot_id=lambda: next(NUMBERS)
    )
    data.set_cluster(ClusterId(5))
    return data, data.open_log(WalConfig(segment_bytes=64 << 10))


def test_directory_knows_every_boot_id_of_its_own() -> None:
    """A peer may have slept through any number of restarts, however they ended."""
    disk, seen = SimulatedDisk(Random(1)), []
    for number in range(20):
        data, wal = start(disk)
        wal.mark_synced()
        seen.append((data.boot_ids.boot_id, *wal.durable()))
        assert all(map(data.boot_ids.has_reached, seen))
        disk.crash(Random(number), power_cut=number % 2 == 0)
    assert len({boot_id for boot_id, _, _ in seen}) == len(seen)


def test_crash_loop_does_not_push_out_the_boot_id_that_others_remember(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that cannot start on a full disk for days, or ends right after its start, is not a copy when it is repaired."""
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


def test_copy_has_not_lived_what_came_after_it() -> None:
    """Original and copy each know only their own boot ids after the copy was made."""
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
    """Each start writes to the log; where the last run ended counts as the first one after it found it."""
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
    """Or it would come in when its original is away for a moment. The reason is what the operator reads."""
    disk = SimulatedDisk(Random(1))
    data, _ = start(disk)
    data.boot_ids.mark_stale("a copy of node 1; start on an empty directory")
    disk.crash(Random(1), power_cut=True)
    with pytest.raises(IdentityMismatch, match="a copy of node 1; start on an empty directory"):
        start(disk)


def test_what_was_staging_does_not_come_back() -> None:
    """Any directory may enter a realm. Out of it, its log would overrule the original's, and its word would end healthy nodes."""
    disk = SimulatedDisk(Random(1))
    for realm in ("", "staging", "staging"):
        BootHistory(disk, ".", realm=realm).begin(1, 1)
    for realm in ("", "other"):
        with pytest.raises(IdentityMismatch, match="has run in the realm 'staging'"):
            BootHistory(disk, ".", realm=realm)


def test_damaged_boot_history_is_refused_with_words() -> None:
    """Without them other nodes would take it for a copy; so nothing is guessed."""
    disk = SimulatedDisk(Random(1))
    start(disk)
    disk.crash(Random(1))
    disk.flip_bit(f"data/{BOOT_IDS}", 20, 1)
    disk.flip_bit(f"data/{BOOT_IDS}.mirror", 20, 1)
    with pytest.raises(Corruption, match="damaged"):
        start(disk)


def test_boot_history_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest go first."""
    monkeypatch.setattr("raftcache.storage.boot_ids.BOOT_IDS_MAX", 3)
    disk = SimulatedDisk(Random(1))
    for number in range(1, 7):
        history = BootHistory(disk, ".", lambda number=number: number)  # type: ignore[misc]
        history.begin(number, number)
    assert [3, 4, 5, 6] == [number for number in range(1, 7) if history.has_reached((number, 0, 0))]
