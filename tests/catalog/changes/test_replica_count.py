"""Shards follow the cluster's replica count: the pure functions, without running nodes."""

from collections import Counter
from dataclasses import replace

import pytest

from raftcache.catalog.changes.job_steps import WAITS_FOR_MOVE_SLOT, NodeConditions, advance_jobs
from raftcache.catalog.changes.job_submit import cancel_job, replica_count_job
from raftcache.catalog.changes.replica_count import next_step, planned_replicas
from raftcache.catalog.changes.split import with_split_finished
from raftcache.catalog.changes.steps import ReconfigureStep, WaitStep
from raftcache.catalog.jobs import DecommissionSpec, JobState, ReplicaChangeSpec, ReplicaCountSpec, SplitSpec
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata, with_node, with_setting
from raftcache.catalog.shard_change import ReplicaChange, ReplicaCountChange
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import CATALOG_SHARD, ClusterId, NodeId, ShardId, Slot
from raftcache.node.admin.failure_domains import replica_count_findings
from raftcache.raft.messages import Configuration
from tests.framework.nodes.metadata import ONE, A, D, E, cluster, submit
from tests.framework.raft.single_replica import TIMEOUT, Solo

THREE, FIVE = ReplicaCountSpec(3), ReplicaCountSpec(5)


def entry(number: int, zone: str = "", host: str = "") -> NodeMetadata:
    return NodeMetadata(NodeId(number), f"n{number}", "", "", "", zone=zone, host=host)


def zoned(zones: str, *, replicas: int = 3, shards: int = 2) -> ClusterMetadata:
    """Returns a new cluster with one node for each letter of `zones`."""
    entries = [entry(number, zone) for number, zone in enumerate(zones, 1)]
    return initial_metadata(ClusterId(1), entries, shards, replicas=replicas)


def step(metadata: ClusterMetadata, *dead: NodeId, gone: bool = False) -> ClusterMetadata:
    return advance_jobs(metadata, NodeConditions(2, set(metadata.nodes) - set(dead), set(dead if gone else ())))


def carried_out(metadata: ClusterMetadata) -> ClusterMetadata:
    """Returns the metadata after the shards' leaders have completed all changes in progress."""
    for shard in metadata.shards.values():
        if isinstance(shard.change, (ReplicaChange, ReplicaCountChange)):
            voters = tuple(replace(placed, membership="voter") for placed in planned_replicas(shard))
            metadata = metadata.with_shard(replace(shard, replicas=voters, change=None))
    return metadata


def settled(metadata: ClusterMetadata, *dead: NodeId, gone: bool = False) -> ClusterMetadata:
    """Returns the metadata once no job can advance any more."""
    while (after := carried_out(step(metadata, *dead, gone=gone))) != metadata:
        metadata = after
    return metadata


def sizes(metadata: ClusterMetadata) -> set[int]:
    return {len(shard.replicas) for shard in metadata.shards.values()}


def spreads(metadata: ClusterMetadata) -> set[tuple[int, ...]]:
    """Returns the different ways in which shards are spread, each as its numbers of replicas per zone."""
    zones = [Counter(metadata.nodes[each.node].zone for each in shard.replicas) for shard in metadata.shards.values()]
    return {tuple(sorted(counted.values())) for counted in zones}


def codes(metadata: ClusterMetadata) -> list[str]:
    return [finding.code for finding in replica_count_findings(metadata)]


@pytest.mark.parametrize("value", ["0", "2", "4", "9", "-3", "five", "", "3.0"])
def test_a_bad_count_is_refused_with_the_allowed_ones(value: str) -> None:
    """Only 1, 3, 5 and 7 are replica counts."""
    with pytest.raises(InvalidRequest, match="replicas must be 1, 3, 5 or 7"):
        with_setting(cluster(), "replicas", value)


@pytest.mark.parametrize(
    ("zones", "replicas", "voters", "notices"),
    [
        ("a", 1, 1, []),
        ("aa", 3, 2, ["too_few_hosts"]),
        ("aaaa", 5, 3, ["too_few_hosts"]),
        ("aaaaaa", 7, 5, ["too_few_hosts"]),
        ("aaabb", 5, 5, []),
        ("aaabc", 5, 3, ["too_few_zones"]),
        ("aaaabbc", 5, 5, []),
        ("aaaabbc", 7, 5, ["too_few_zones"]),
    ],
)
def test_a_new_cluster_gets_the_voters_that_its_nodes_allow(
    zones: str, replicas: int, voters: int, notices: list[str]
) -> None:
    """Every shard gets the largest odd count that fits the hosts and zones, and the status says what is lacking."""
    metadata = zoned(zones, replicas=replicas)
    assert ({voters}, voters, notices) == (sizes(metadata), metadata.voters_per_shard(), codes(metadata))
    assert metadata is step(metadata)


def test_nodes_of_one_host_count_once() -> None:
    """Six nodes on three hosts allow three voters."""
    entries = [entry(number, host=f"h{number % 3}") for number in range(1, 7)]
    assert 3 == initial_metadata(ClusterId(1), entries, 1, replicas=5).voters_per_shard()


def test_shards_go_up_and_down_in_one_change_and_stay_spread_and_even() -> None:
    """Each shard gains both voters in one change and loses both in one, and survives the loss of any zone throughout."""
    begun = step(submit(zoned("abcabc", shards=11), FIVE))
    assert {3, 5} == sizes(begun)
    assert begun == ClusterMetadata.decode(begun.encode(), 1)
    grown = settled(begun)
    assert {(1, 2, 2)} == spreads(grown)
    shrunk = settled(submit(grown, THREE))
    assert {(1, 1, 1)} == spreads(shrunk)
    for metadata in (grown, shrunk):
        held = [len(metadata.shards_on((node,))) for node in metadata.nodes]
        assert max(held) - min(held) <= 2, held
    assert [(JobState.DONE, 12)] * 2 == [(job.state, job.done) for job in shrunk.jobs.values()]


def test_the_catalog_grows_first_and_shrinks_last_within_the_limit_of_moves() -> None:
    """With one move at a time, one shard changes at a time; with none, the job waits."""
    metadata = with_setting(cluster(), "jobs.moves-max", "1")
    for spec, first in ((FIVE, CATALOG_SHARD), (THREE, ShardId(2))):
        metadata = submit(metadata, spec)
        paused = step(with_setting(metadata, "jobs.moves-max", "0"))
        assert [WAITS_FOR_MOVE_SLOT] == [job.note for job in paused.open_jobs()]
        assert [first] == [shard.shard for shard in step(step(metadata)).shards.values() if shard.change]
        metadata = settled(metadata)


def test_shards_grow_by_themselves_once_enough_hosts_have_joined() -> None:
    """A fourth host changes nothing, and the fifth starts a job, unless healing is off."""
    metadata = submit(cluster(empty=1), FIVE)
    assert (5, {}, ["too_few_hosts"]) == (metadata.settings.replicas, step(metadata).jobs, codes(metadata))
    metadata = with_node(metadata, entry(5))
    unhealed = with_setting(metadata, "heal", "off")
    assert ({3}, ["under_replicated"]) == (sizes(settled(unhealed)), codes(unhealed))
    assert {5} == sizes(settled(submit(unhealed, FIVE)))
    assert metadata is step(metadata, E), "no job is submitted that could only wait"
    assert ({5}, []) == (sizes(settled(metadata)), codes(step(metadata)))


def test_a_shard_does_not_grow_into_one_zone_while_the_other_nodes_are_down() -> None:
    """The job waits for the node in the second zone, although two nodes are free in the first."""
    metadata = zoned("abc")
    for number, zone in enumerate("aab", 4):
        metadata = with_node(metadata, entry(number, zone))
    waiting = settled(submit(metadata, FIVE), NodeId(6))
    assert ({3}, 1) == (sizes(waiting), len(waiting.open_jobs()))
    assert {(1, 2, 2)} == spreads(settled(waiting))


def test_a_replica_added_by_hand_stays_until_the_count_is_set() -> None:
    """The cluster never removes a replica by itself."""
    metadata = carried_out(step(submit(cluster(), ReplicaChangeSpec(ONE, "add", D))))
    metadata = replace(metadata, jobs={})
    assert {3, 4} == sizes(settled(metadata))
    assert {3} == sizes(settled(submit(metadata, THREE)))


def test_a_job_that_adds_missing_voters_removes_none() -> None:
    """The cluster's own job lets one shard grow, and leaves another the replica that was added by hand."""
    metadata = carried_out(step(submit(cluster(), ReplicaChangeSpec(ONE, "add", D))))
    short = metadata.shards[ShardId(2)]
    metadata = replace(metadata, jobs={}).with_shard(replace(short, replicas=short.replicas[:1]))
    assert [3, 4, 3] == [len(shard.replicas) for shard in settled(metadata).shards.values()]


def test_dead_voters_are_removed_first() -> None:
    """Shards with two of five voters down keep the three live ones."""
    metadata = settled(submit(zoned("aaaaa", replicas=5), THREE), A, D)
    assert [] == metadata.shards_on((A, D))


def test_shrinking_waits_for_the_only_voter_of_a_zone_until_it_is_gone() -> None:
    """A short outage does not cost a shard its third zone, and a long one does not block the job."""
    metadata = settled(submit(zoned("aabbc", replicas=5), THREE), E)
    assert ({5}, True) == (sizes(metadata), "on n5 to respond" in metadata.open_jobs()[0].note)
    assert {(1, 1, 1)} == spreads(settled(metadata))
    assert {(1, 2)} == spreads(settled(metadata, E, gone=True))


def test_other_voters_are_chosen_if_one_that_was_to_stay_fails() -> None:
    """The change is cancelled when the shard's leader reports a staying voter as failing, and that voter goes instead."""
    metadata = step(submit(zoned("aaaaa", replicas=5), THREE))
    failing = planned_replicas(metadata.shards[ONE])[1].node
    conditions = NodeConditions(2, set(metadata.nodes), failing_voters={ONE: {failing}})
    metadata = carried_out(advance_jobs(metadata, conditions))
    assert 5 == len(metadata.shards[ONE].replicas)
    assert carried_out(advance_jobs(metadata, conditions)).shards[ONE].on_node(failing) is None


def test_a_receiver_that_is_gone_is_replaced() -> None:
    """Shards that were to get a replica on a lost node grow on the other nodes."""
    metadata = step(submit(cluster(empty=3), FIVE))
    assert metadata.shards_on((D,))
    metadata = settled(metadata, D, gone=True)
    assert ({5}, []) == (sizes(metadata), metadata.shards_on((D,)))


def test_a_change_is_reversed_by_the_setting_and_not_by_a_cancel() -> None:
    """Setting the old count cancels the job, and undoes what it has finished and what it has begun."""
    metadata = with_setting(cluster(), "jobs.moves-max", "2")
    metadata = step(carried_out(step(submit(metadata, FIVE))))
    job = replica_count_job(metadata)
    assert job is not None
    assert metadata is submit(metadata, FIVE)
    with pytest.raises(PreconditionFailed, match="cluster set replicas"):
        cancel_job(metadata, job.id, 3)
    metadata = settled(submit(metadata, THREE))
    assert ({3}, [JobState.CANCELLED, JobState.DONE]) == (sizes(metadata), [j.state for j in metadata.jobs.values()])


def test_a_split_in_progress_is_waited_for() -> None:
    """The job leaves a splitting shard and its children alone, and gives the children the new count afterwards."""
    metadata = step(submit(step(submit(cluster(shards=1), SplitSpec(ONE, Slot(100)))), FIVE))
    assert [5, 3, 3, 3] == [len(shard.replicas) for shard in metadata.shards.values()]
    for child in list(metadata.shards.values())[2:]:
        voters = tuple(replace(placed, membership="voter") for placed in child.replicas)
        metadata = metadata.with_shard(replace(child, replicas=voters))
    metadata = settled(with_split_finished(metadata, parent=ONE, first_child=ShardId(2), now_ms=3))
    assert ([5, 3, 5, 5], []) == ([len(shard.replicas) for shard in metadata.shards.values()], metadata.open_jobs())


def test_a_decommission_counts_the_voters_that_are_being_added() -> None:
    """With five hosts, none may leave once a shard is growing to five voters; with six, both jobs finish."""
    with pytest.raises(PreconditionFailed, match="lower the count"):
        submit(step(submit(cluster(), FIVE)), DecommissionSpec((A,)))
    metadata = settled(submit(step(submit(cluster(empty=3), FIVE)), DecommissionSpec((D,))))
    assert ({5}, [], False) == (sizes(metadata), metadata.open_jobs(), D in metadata.nodes)


@pytest.mark.parametrize(
    ("members", "change", "silent"),
    [
        (Configuration(voters=(1, 2, 3), learners=(4, 5)), ReplicaCountChange(incoming=(4, 5), id=1), 5),
        (Configuration(voters=(1, 2, 3, 4, 5)), ReplicaCountChange(outgoing=(4, 5), id=1), 3),
    ],
    ids=["more", "fewer"],
)
def test_the_leader_waits_for_each_future_voter(
    members: Configuration, change: ReplicaCountChange, silent: int
) -> None:
    """The voters do not change while one replica of the new configuration is silent, although a majority responds."""
    leader = Solo(configuration=members)
    leader.lead()
    for _ in range(2 * TIMEOUT):
        leader.tick()
        leader.acknowledge(*{2, 3, 4, 5} - {silent})
    assert isinstance(next_step(change, ONE, leader.raft, lag_entries_max=10), WaitStep)
    leader.acknowledge(silent)
    assert isinstance(next_step(change, ONE, leader.raft, lag_entries_max=10), ReconfigureStep)
