"""How the position of a watch is divided among the shards."""

from itertools import combinations

import pytest

from raftcache.errors import InvalidRequest
from raftcache.statemachine.model.watch_position import WatchPosition

POSITION = WatchPosition(1, [(1, 3, 10), (3, 4, 20), (4, 7, 30), (8, 10, 40)])


def test_each_slot_keeps_its_revision_in_any_range() -> None:
    """Any range of slots gets the revision of each of its slots, and one with a slot that no span has is refused."""
    revisions = {slot: revision for lo, hi, revision in POSITION.spans for slot in range(lo, hi)}
    for first, end in combinations(range(12), 2):
        if revisions.keys() >= set(range(first, end)):
            found = [
                (slot, revision) for lo, hi, revision in POSITION.within(((first, end),)) for slot in range(lo, hi)
            ]
            assert [(slot, revisions[slot]) for slot in range(first, end)] == found
        else:
            with pytest.raises(InvalidRequest, match="other keys"):
                POSITION.within(((first, end),))
