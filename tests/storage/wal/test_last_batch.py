"""The newest batch of the log, whose sync nothing has recorded yet: damage is told from a write that a crash has torn."""

from itertools import product

import pytest

from raftcache.model.ids import Index, Term
from raftcache.raft.log_repair import OPEN_END
from raftcache.storage.wal.format import SECTOR_BYTES, WalBatchBuilder, WalPosition, is_damaged_batch, read_batch
from tests.framework.storage.damaged_logs import (
    BUSY,
    IDLE,
    append,
    damaged_files,
    evacuate,
    logged,
    place,
    shape,
    used_bytes,
)
from tests.framework.storage.log_model import disk_of, entries, entry, write

VALUES = {
    "small": b"value",
    "text": b"text" * 300,
    "zeros": bytes(1100),
    "mixed": b"text" + bytes(1100) + b"text" * 150,
}
OFFSETS = [64, *range(SECTOR_BYTES - 48, SECTOR_BYTES + 8, 8)]
"""Places of a batch, such that the border of a sector falls into each part of its header."""


def segment_with(value: bytes, offset: int) -> tuple[bytes, int]:
    """The content of a segment with one batch at `offset`, and the end of that batch."""
    builder = WalBatchBuilder()
    builder.entries(BUSY, [entry(1, data=value)], previous_term=Term(0))
    framed, _ = builder.frame(seed=0, offset=offset, previous_crc=1, sequence=2, synced_upto=WalPosition(0))
    return (bytes(offset) + framed).ljust(6 * SECTOR_BYTES, b"\0"), offset + len(framed)


def flipped(content: bytes, at: int, bit: int) -> bytes:
    return content[:at] + bytes([content[at] ^ 1 << bit]) + content[at + 1 :]


@pytest.mark.slow
@pytest.mark.parametrize("value", VALUES)
def test_every_flipped_bit_of_a_batch_is_damage(value: str) -> None:
    """Every flipped bit of a batch counts as damage, also in its length, its padding, or beside whole sectors of
    zeros.
    """
    for offset in (64, SECTOR_BYTES - 8):
        content, end = segment_with(VALUES[value], offset)
        missed = [
            (at, bit)
            for at, bit in product(range(offset, end), range(8))
            if not is_damaged_batch(flipped(content, at, bit), offset)
        ]
        assert [] == missed


@pytest.mark.parametrize("value", VALUES)
def test_no_choice_of_written_sectors_is_damage(value: str) -> None:
    """Whichever sectors of a batch reach the disk before a power cut, the batch is valid or torn."""
    for offset in OFFSETS:
        content, _ = segment_with(VALUES[value], offset)
        sectors = [content[at : at + SECTOR_BYTES] for at in range(0, len(content), SECTOR_BYTES)]
        for choice in product(*[(sector, bytes(SECTOR_BYTES)) for sector in sectors]):
            left = b"".join(choice)
            assert read_batch(left, offset, 0) is not None or not is_damaged_batch(left, offset)


def test_a_flipped_bit_behind_the_log_is_not_a_damaged_batch() -> None:
    """A flipped bit in the zeros behind the last batch does not count as a damaged batch."""
    content, end = segment_with(b"value", 64)
    assert not any(
        is_damaged_batch(flipped(content, at, bit), end) for at, bit in product(range(end, end + 64), range(8))
    )


def test_a_damaged_last_batch_leaves_open_floors_until_the_log_is_refilled() -> None:
    """A damaged last batch gives every replica an open vote floor, which survives a power cut."""
    machine, wal = logged()
    path, at = place(machine, 9)
    machine.flip(path, at)
    assert {path} == damaged_files(machine)
    for _ in range(2):
        wal = machine.open()
        assert ([[1, 2, 3, 4, 5, 6, 7, 8]], (3, OPEN_END)) == shape(wal)
        assert (3, OPEN_END) == wal.floor(IDLE)
        disk_of(machine).crash(disk_of(machine).random, power_cut=True)
    wal = machine.open()
    append(wal, 9, 10)
    for replica in (BUSY, IDLE):
        wal.set_floor(replica, None)
    wal.sync()
    evacuate(wal)
    assert ([[1, 2, 3, 4, 5, 6, 7, 8, 9]], None) == shape(machine.open())
    assert set() == damaged_files(machine)


@pytest.mark.slow
def test_power_cuts_with_torn_and_reordered_sectors_leave_no_floor() -> None:
    """Whichever sectors of three unsynced batches survive a power cut, the log opens with all synced entries and no
    vote floor.
    """
    for seed in range(40):
        machine, wal = logged(2)
        disk, path = disk_of(machine), machine.segment_paths()[-1]
        disk.random.seed(seed)
        synced = used_bytes(machine, path)
        for each in entries(3, 6, size=disk.random.randrange(1200)):
            wal.write([write(BUSY, [each])])
        content = bytearray(machine.read(path))
        for at in range(0, len(content), SECTOR_BYTES):
            if at + SECTOR_BYTES > synced and disk.random.random() < 0.3:
                content[max(at, synced) : at + SECTOR_BYTES] = bytes(at + SECTOR_BYTES - max(at, synced))
        disk.damage(path, bytes(content))
        wal = machine.open()
        assert (None, None, []) == (wal.floor(BUSY), wal.floor(IDLE), wal.damage), f"seed {seed}"
        assert Term(1) == wal.log(BUSY).term(Index(2))
