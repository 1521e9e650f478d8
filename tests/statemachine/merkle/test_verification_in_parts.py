"""A verification that is continued at a key checks no totals, so the Merkle tree alone must reveal the damage."""

from contextlib import suppress

import pytest

from raftcache.errors import Corruption
from raftcache.statemachine import verification
from raftcache.statemachine.merkle.tree import LEAF_RECORDS_MAX
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.operations import Put, PutMany
from raftcache.statemachine.tables.state_indexes import VerifiedPart
from raftcache.statemachine.verification import require_intact
from raftcache.storage.state.verification_pass import CheckpointReplaced
from tests.framework.fakes.records import MemoryRecords
from tests.framework.statemachine.shard import Shard

pytestmark = pytest.mark.interpreted

KEYS = [b"{tag}%03d" % number for number in range(LEAF_RECORDS_MAX + 10)]


@pytest.fixture
def shard(monkeypatch: pytest.MonkeyPatch) -> Shard:
    """A shard whose stored tree has two leaves, and whose verification has a part for each record."""
    monkeypatch.setattr(verification, "PART_BYTES", 1)
    shard = Shard()
    shard.one(PutMany(KEYS, KEYS))
    shard.machine.flush()
    shard.machine.table.records.tree.convert_some()
    shard.one(Put(KEYS[0], b"v"))
    return shard


def verify_in_parts(records: MemoryRecords) -> int:
    """Verifies `records` as if the checkpoint were replaced after each part. Returns the number of verified keys."""
    parts: list[VerifiedPart] = []

    def interrupt(part: VerifiedPart) -> None:
        parts.append(part)
        raise CheckpointReplaced("the checkpoint was overwritten")

    while not parts or parts[-1].next_key:
        with suppress(CheckpointReplaced):
            require_intact(records, interrupt, start=parts[-1].next_key if parts else b"")
    return sum(part.record_count for part in parts)


def test_intact_state_may_be_continued_at_any_record(shard: Shard) -> None:
    """Each key is counted once."""
    assert len(KEYS) == verify_in_parts(shard.records)


def test_outdated_record_is_found(shard: Shard) -> None:
    """Its own checksum is right."""
    older = shard.records.get(DEFAULT_PREFIX + KEYS[5]) or b""
    shard.one(Put(KEYS[5], b"newer"))
    shard.records.put(DEFAULT_PREFIX + KEYS[5], older)
    with pytest.raises(Corruption, match="not the version that the Merkle tree lists"):
        verify_in_parts(shard.records)


@pytest.mark.parametrize("lost", [KEYS[5], KEYS[-1]], ids=["first leaf", "last leaf"])
def test_missing_record_is_found(shard: Shard, lost: bytes) -> None:
    """Its leaf is checked although the next part begins in another leaf, or behind all keys."""
    shard.records.delete(DEFAULT_PREFIX + lost)
    with pytest.raises(Corruption, match="where the Merkle tree lists"):
        verify_in_parts(shard.records)
