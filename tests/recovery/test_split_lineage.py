"""Which shard supplies a slot when a recovery finds a split shard and its children."""

from contextlib import ExitStack, nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata
from raftcache.catalog.shard_change import ClosedShard
from raftcache.recovery import unsafe_recovery
from raftcache.recovery.split_lineage import SlotClaims, infer_ownership
from raftcache.recovery.unsafe_recovery import RecoveredShard, UnsafeRecovery
from raftcache.statemachine.tables.meta import ShardPhase, SlotOwnership
from tests.framework.statemachine.shard import Shard

LOW, HIGH, ALL = ((0, 100),), ((100, 16_384),), ((0, 16_384),)
BEFORE = ClusterMetadata(1, 1, shards={1: ShardMetadata(1, ALL, ())}, next_shard=2)
AFTER = ClusterMetadata(1, 9, shards={1: ShardMetadata(1, (), (), ClosedShard(ALL[0], 2, 1))}, next_shard=4)
CLOSED, LAGGING = SlotOwnership(1, ALL, ShardPhase.CLOSED, split=2, split_at=100), SlotOwnership(1, ALL)
OPEN_CHILD, FILLING_CHILD = SlotOwnership(3, HIGH), SlotOwnership(2, (), ShardPhase.FILLING)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("metadata", "children", "parent", "supplied", "outdated"),
    [
        (BEFORE, [], LAGGING, ALL, ()),
        (AFTER, [], LAGGING, ALL, ALL),
        (BEFORE, [], CLOSED, ALL, ALL),
        (BEFORE, [(OPEN_CHILD, True)], LAGGING, LOW, LOW),
        (BEFORE, [(OPEN_CHILD, True), (FILLING_CHILD, False)], CLOSED, LOW, LOW),
        (BEFORE, [(OPEN_CHILD, True), (FILLING_CHILD, True)], CLOSED, LOW, ()),
        (BEFORE, [(OPEN_CHILD, False), (SlotOwnership(2, LOW), False)], CLOSED, (), ()),
    ],
)
def test_parent_supplies_only_what_no_open_child_has(
    metadata: ClusterMetadata,
    children: list[tuple[SlotOwnership, bool]],
    parent: SlotOwnership,
    supplied: object,
    outdated: object,
) -> None:
    """Writes may be missing in the slots of a split parent, unless their child is proven never to have opened."""
    claims = SlotClaims(metadata)
    for child, is_complete in children:
        assert child.ranges == claims.claim(child, is_complete=is_complete)
    slots = claims.claim(parent, is_complete=True)
    assert (supplied, outdated, ()) == (slots, claims.outdated(parent, slots), claims.unclaimed())


@pytest.mark.parametrize(
    ("missing", "knows_phase", "warns"), [("", True, False), ("its last entries", True, True), ("", False, True)]
)
def test_child_that_only_seems_to_be_filling_is_reported_as_lost(
    missing: str, knows_phase: bool, warns: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A survivor that lags or is damaged does not prove that the child never opened. The parent supplies its slots only."""
    rebuilt = {}
    for ownership, finding in [
        (CLOSED, RecoveredShard(1, {}, "")),
        (FILLING_CHILD, RecoveredShard(2, {}, missing, knows_phase=knows_phase)),
        (OPEN_CHILD, RecoveredShard(3, {}, "")),
    ]:
        ownership.store(records := Shard().records)
        rebuilt[finding.shard] = nullcontext((finding, records))
    survivor = Mock(notes=[], metadata=BEFORE, replicas=lambda _: [Mock(shard=shard) for shard in rebuilt])
    monkeypatch.setattr(unsafe_recovery, "StoppedNode", lambda *_: survivor)
    monkeypatch.setattr(unsafe_recovery, "_rebuild_shard", lambda shard, *_: rebuilt[shard])
    monkeypatch.setattr(UnsafeRecovery, "_read_catalog", lambda _: [])
    recovery = UnsafeRecovery([str(tmp_path)], ExitStack())
    findings = recovery.assess_shards()
    assert warns == ("writes to the slots 0-99" in findings[0].missing)
    assert [LOW, HIGH] == [SlotOwnership.load(records).ranges for records in recovery.rebuild_states(findings)]


def test_state_that_has_lost_its_slots_hides_no_other_shard() -> None:
    """A removed shard may be the child of an aborted split, and supplies nothing. Without any cluster metadata, a shard
    gets only the slots between its records.
    """
    assert () == infer_ownership(2, AFTER, [], [5, 9], is_first=False).ranges
    assert ((5, 10),) == infer_ownership(2, ClusterMetadata(1, 0), [], [5, 9], is_first=False).ranges
    assert ALL == infer_ownership(1, AFTER, [], [5, 9], is_first=False).ranges
