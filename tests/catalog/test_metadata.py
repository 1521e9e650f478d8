"""The metadata as a document, and which changes of it are allowed."""

import itertools
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.catalog.changes.membership import (
    failure_tolerance,
    tolerance_of,
    with_change_finished,
    with_replica_change,
)
from raftcache.catalog.metadata import (
    VOTERS_MAX,
    ClusterMetadata,
    NodeMetadata,
    divide_slots,
    initial_metadata,
    with_node,
    without_node,
)
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.errors import InvalidRequest, PreconditionFailed, UnsupportedVersion
from raftcache.formats.feature_level import NEWEST
from raftcache.model.ids import ClusterId, NodeId, ReplicaId, ShardId
from raftcache.raft.messages import Configuration
from raftcache.statemachine.model.slots import SLOT_COUNT

ONE = ShardId(1)


def node(number: int) -> NodeMetadata:
    address = f"10.0.0.{number}:7401"
    return NodeMetadata(NodeId(number), f"n{number}", address, address, address)


def metadata(nodes: int = 3, shards: int = 2, *, more: int = 2) -> ClusterMetadata:
    """A cluster of `nodes`, and `more` nodes that joined and hold nothing."""
    made = initial_metadata(ClusterId(9), [node(n) for n in range(1, nodes + 1)], shards)
    for number in range(nodes + 1, nodes + more + 1):
        made = with_node(made, node(number))
    return made


def changed(
    of: ClusterMetadata, action: str, at: int, target: int | None = None, shard: ShardId = ONE
) -> ClusterMetadata:
    to = NodeId(target) if target is not None else None
    return with_replica_change(of, shard, action=action, node=NodeId(at), target=to)


def finished(of: ClusterMetadata, *, voters: set[int], learners: set[int] | None = None) -> ClusterMetadata:
    ids = {r.node: r.replica for r in of.shards[ONE].replicas}
    change = of.shards[ONE].change
    assert isinstance(change, ReplicaChange)
    members = Configuration(
        voters=tuple(ids[NodeId(n)] for n in voters), learners=tuple(ids[NodeId(n)] for n in learners or set())
    )
    return with_change_finished(of, shard_id=ONE, change=change, members=members)


def test_initial_metadata_spreads_three_voters_of_each_shard_over_the_nodes() -> None:
    """The initial metadata spreads each shard's three voters, and the preferred leaders, over the nodes."""
    made = metadata(5, 10, more=0)
    assert all(3 == len(shard.voters()) for shard in made.shards.values())
    first = [shard.replicas[0].node for shard in made.shards.values()]
    assert all(a != b for a, b in itertools.pairwise(first))
    ids = [r.replica for shard in made.shards.values() for r in shard.replicas]
    assert list(range(1, len(ids) + 1)) == ids
    assert len(ids) + 1 == made.next_replica


@pytest.mark.parametrize("shards", [1, 2, 3, 64, 1000])
def test_slots_are_shared_out_completely_and_evenly(shards: int) -> None:
    """`divide_slots` covers all 16384 slots once, with ranges that differ in size by at most one."""
    ranges = divide_slots(shards)
    assert SLOT_COUNT == sum(hi - lo for lo, hi in ranges)
    assert {0} == {lo for lo, _ in ranges[:1]}
    assert all(a[1] == b[0] for a, b in itertools.pairwise(ranges))
    assert 1 >= max(hi - lo for lo, hi in ranges) - min(hi - lo for lo, hi in ranges)


@pytest.mark.parametrize("shards", [0, -1, 4097])
def test_impossible_numbers_of_shards_are_refused(shards: int) -> None:
    """A number of shards out of range is refused with the allowed range."""
    with pytest.raises(InvalidRequest, match="1 to 4096"):
        initial_metadata(ClusterId(9), [node(1)], shards)


def test_metadata_of_a_newer_release_is_refused() -> None:
    """Metadata with a newer feature level raises `UnsupportedVersion`, which advises to upgrade."""
    data = replace(metadata(), feature_level=NEWEST + 1).encode()
    with pytest.raises(UnsupportedVersion, match="upgrade"):
        ClusterMetadata.decode(data, 1)


@pytest.mark.parametrize(
    ("action", "at", "target", "why"),
    [
        ("add", 9, None, "not in the cluster"),
        ("move", 1, 9, "not in the cluster"),
        ("move", 1, None, "needs a target"),
        ("move", 1, 1, "needs a target"),
        ("shuffle", 1, None, "unknown action"),
    ],
)
def test_invalid_changes_are_refused(action: str, at: int, target: int | None, why: str) -> None:
    """An invalid replica change raises `InvalidRequest` with its reason."""
    with pytest.raises(InvalidRequest, match=why):
        changed(metadata(), action, at, target)


def test_unsafe_changes_are_refused() -> None:
    """An unsafe replica change, such as removing the last voter, raises `PreconditionFailed` with advice."""
    made = metadata()
    with pytest.raises(PreconditionFailed, match="add one"):
        changed(made, "promote", 4)
    with pytest.raises(PreconditionFailed, match="no replica"):
        changed(made, "move", 4, 5)
    with pytest.raises(PreconditionFailed, match="move to a node without one"):
        changed(made, "move", 1, 2)
    alone = initial_metadata(ClusterId(9), [node(1)], 1)
    with pytest.raises(PreconditionFailed, match="only voter"):
        changed(alone, "remove", 1)
    full = metadata(more=6)
    for number in (4, 5, 6, 7):
        full = finished(changed(full, "add", number), voters=set(range(1, number + 1)))
    assert VOTERS_MAX == len(full.shards[ONE].voters())
    with pytest.raises(PreconditionFailed, match=str(VOTERS_MAX)):
        changed(full, "add", 8)


@pytest.mark.parametrize(("action", "at", "target"), [("add", 1, None), ("promote", 1, None), ("remove", 4, None)])
def test_what_is_so_already_changes_nothing(action: str, at: int, target: int | None) -> None:
    """A change that is already in effect returns the same metadata object."""
    made = metadata()
    assert made is changed(made, action, at, target)


@pytest.mark.parametrize(("action", "at", "target"), [("add", 4, None), ("move", 1, 4), ("remove", 1, None)])
def test_change_that_is_asked_for_again_is_the_same_change(action: str, at: int, target: int | None) -> None:
    """Repeating a change, while it runs or after it is done, allocates no second replica."""
    once = changed(metadata(), action, at, target)
    assert once is changed(once, action, at, target)
    voters = {"add": {1, 2, 3, 4}, "move": {2, 3, 4}, "remove": {2, 3}}[action]
    done = finished(once, voters=voters)
    assert done is changed(done, action, at, target)


def test_one_change_at_a_time() -> None:
    """A second change of one shard is refused with advice on how to cancel the first, and other shards are
    unaffected.
    """
    once = changed(metadata(), "add", 4)
    for action, at, target in (("add", 5, None), ("move", 1, 5), ("remove", 1, None)):
        with pytest.raises(PreconditionFailed, match=r"in progress.*cancel it"):
            changed(once, action, at, target)
    assert changed(once, "add", 5, shard=ShardId(2)).shards[ShardId(2)].change is not None


def test_removing_the_replica_that_comes_cancels_its_change() -> None:
    """Removing the incoming replica cancels its change, idempotently, and only the replica's id stays used."""
    once = changed(metadata(), "move", 1, 4)
    cancelled = changed(once, "remove", 4)
    change = cancelled.shards[ONE].change
    assert isinstance(change, ReplicaChange)
    assert "cancel" == change.action
    assert "no longer to be added" in change.describe()
    assert cancelled is changed(cancelled, "remove", 4)
    with pytest.raises(PreconditionFailed):
        changed(cancelled, "move", 1, 4)
    done = finished(cancelled, voters={1, 2, 3})
    assert {1, 2, 3} == {r.node for r in done.shards[ONE].replicas}
    assert done.next_replica == once.next_replica == metadata().next_replica + 1


def test_a_replica_that_moves_keeps_its_place() -> None:
    """A moved replica keeps its position in the shard's list, and so its role as preferred leader."""
    made = metadata()
    first, *others = (int(replica.node) for replica in made.shards[ONE].replicas)
    done = finished(changed(made, "move", first, 4), voters={4, *others})
    assert [4, *others] == [replica.node for replica in done.shards[ONE].replicas]


def test_ids_of_replicas_are_never_used_twice() -> None:
    """Replica ids are never reused, not even those of cancelled changes."""
    made = metadata()
    seen = {r.replica for shard in made.shards.values() for r in shard.replicas}
    for _ in range(5):
        made = changed(made, "add", 4)
        incoming = made.shards[ONE].replicas[-1].replica
        assert incoming not in seen
        seen.add(incoming)
        made = finished(changed(made, "remove", 4), voters={1, 2, 3})


def test_node_with_replicas_is_not_forgotten() -> None:
    """Removing a node with replicas is refused with a list of all its shards, and removing an empty or unknown one
    succeeds.
    """
    with pytest.raises(PreconditionFailed, match=r"shards 0-1024;.*\n  raftcache shard replicas move 0 n1 TARGET"):
        without_node(metadata(shards=1024), NodeId(1))
    made = metadata()
    with pytest.raises(PreconditionFailed):
        without_node(changed(made, "add", 4), NodeId(4))
    assert NodeId(4) not in without_node(made, NodeId(4)).nodes
    assert made is without_node(made, NodeId(77))


@given(
    voters=st.sets(st.integers(1, 7), min_size=1),
    live=st.sets(st.integers(1, 7)),
    extra=st.sets(st.integers(1, 7), max_size=7),
)
def test_failure_tolerance_is_how_many_more_may_fail(voters: set[int], live: set[int], extra: set[int]) -> None:
    """The failure tolerance is the largest number of live voters that may fail while a majority remains."""
    mine = {ReplicaId(v) for v in voters}
    up = {ReplicaId(v) for v in live}
    most = max((k for k in range(len(mine) + 1) if 2 * (len(mine & up) - k) > len(mine)), default=None)
    tolerance = failure_tolerance(mine, up)
    assert tolerance == most if most is not None else tolerance < 0
    # More nodes up never make it less.
    assert failure_tolerance(mine, up | {ReplicaId(v) for v in extra}) >= tolerance


def test_tolerance_of_a_replacement_of_a_dead_voter_does_not_fall() -> None:
    """Moving a dead voter's replica raises the failure tolerance from 0 to 1."""
    made = changed(metadata(), "move", 3, 4)
    change = made.shards[ONE].change
    assert isinstance(change, ReplicaChange)
    ids = {r.node: r.replica for r in made.shards[ONE].replicas}
    voters = tuple(ids[NodeId(n)] for n in (1, 2, 3))
    tolerance = tolerance_of(Configuration(voters=voters), change, {ids[NodeId(1)], ids[NodeId(2)]})
    assert (0, 1) == (tolerance.before, tolerance.after)


def test_names_of_nodes_are_unique() -> None:
    """Node names are unique: a node that returns under a taken name keeps its old name and gets its new addresses."""
    made = with_node(with_node(ClusterMetadata(ClusterId(1), 1), node(1)), node(2))
    with pytest.raises(PreconditionFailed, match="already has a node named n1: start this node with another --name"):
        with_node(made, replace(node(3), name="n1"))
    moved = replace(node(2), name="n1", peer_address="10.9.9.9:1")
    assert replace(moved, name="n2") == with_node(made, moved).nodes[NodeId(2)]
    assert with_node(made, moved) is not made
    assert with_node(made, replace(node(2), name="n1")) is made, "nothing to write"
