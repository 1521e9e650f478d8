"""Damaged logs in a cluster: repaired from a checkpoint, a leader or each other; and a shard that stops rather than guess."""

import errno
import itertools
from collections.abc import Iterable

import pytest

from raftcache.statemachine.operations import GetResult, WriteResult
from raftcache.storage.wal.inspection import inspect_wal
from tests.framework.nodes.cluster import DATA, SHARD, InProcessCluster, InProcessNode, ProcessEnded
from tests.framework.nodes.metadata import cluster_info
from tests.simulation.zoo import broken

LOG = f"{DATA}/log"


def value(number: int) -> bytes:
    return b"<value %d>" % number + b"." * 100


def put(nodes: InProcessCluster, numbers: Iterable[int]) -> None:
    for number in numbers:
        assert isinstance(nodes.put(nodes.lead(), b"%d" % number, value(number)).result, WriteResult)


def damage(node: InProcessNode, number: int, *, cut: bool = False) -> None:
    """Flips a bit in the entry with this value, or cuts the file there."""
    for name in node.disk.listdir(LOG):
        file = node.disk.open(f"{LOG}/{name}")
        at = file.pread(file.size(), 0).find(value(number))
        if at >= 0 and cut:
            file.truncate(at)
            file.fdatasync()
        elif at >= 0:
            node.disk.flip_bit(f"{LOG}/{name}", at, 0)
        file.close()


def checkpoint(nodes: InProcessCluster, node: InProcessNode) -> None:
    nodes.until(nodes.caught_up, "all to apply")
    node.engine.storage.checkpointer.begin(node.replica())
    nodes.until(lambda: not node.engine.storage.checkpointer.running, "the checkpoint")


def scrub(node: InProcessNode) -> None:
    for check in node.engine.log.wal.segment_checks():
        while not check.done:
            check.step(1 << 20)
        node.engine.repair.log_repair.on_segment_checked(check)


def problems(nodes: InProcessCluster) -> list[str]:
    responses = {node.node: node.server.status() for node in nodes if node.server is not None}
    return cluster_info(nodes[min(responses)].engine.metadata, responses).problems


def assert_heals(nodes: InProcessCluster, count: int) -> None:
    """The cluster becomes healthy, has all values, and no damage on its disks."""
    nodes.tick()
    nodes.until(lambda: not problems(nodes) and nodes.caught_up(), "the repair")
    for number in range(count):
        found = nodes.get(nodes.lead(), b"%d" % number).result
        assert isinstance(found, GetResult)
        assert found.entry is not None
        assert value(number) == found.entry.value
    nodes.tick(15)
    for node in nodes:
        left = inspect_wal(node.disk, LOG, cluster=node.engine.metadata.cluster, node=node.node)
        assert ([], {}) == (left.damage, left.floors)


def restart_damaged(nodes: InProcessCluster, places: dict[int, list[int]]) -> None:
    """A power cut of all nodes; each comes back with these values damaged."""
    for node in nodes:
        node.crash()
        for number in places.get(node.node, []):
            damage(node, number)
    for node in nodes:
        node.start()


@pytest.mark.slow
@pytest.mark.parametrize("cut", [False, True])
def test_the_leader_of_an_idle_shard_refills_a_damaged_follower_without_an_election(cut: bool) -> None:
    """The leader of an idle shard refills a follower's damaged or truncated log without an election."""
    nodes = InProcessCluster()
    leader = nodes.make_leader(nodes[1]).replica().raft
    put(nodes, range(9))
    term = leader.term
    nodes[2].crash()
    damage(nodes[2], 4, cut=cut)
    nodes[2].start()
    assert nodes[2].replica().raft.log_incomplete
    nodes.until(lambda: nodes[2].replica().raft.vote_floor is None, "the refill")
    assert term == leader.term
    assert_heals(nodes, 9)
    assert {"log_damaged", "log_incomplete", "log_refilled", "log_repaired"} <= set(nodes[2].observer.names())


def test_damage_below_the_checkpoint_needs_no_other_replica() -> None:
    """Damage to log entries that a checkpoint covers is repaired without another replica."""
    nodes = InProcessCluster(1, trailing_log_bytes=1 << 20)
    put(nodes, range(5))
    checkpoint(nodes, nodes[1])
    put(nodes, range(5, 9))
    restart_damaged(nodes, {1: [2]})
    assert not nodes[1].replica().raft.log_incomplete
    assert_heals(nodes, 9)


@pytest.mark.slow
def test_all_voters_damaged_at_different_places_lose_nothing() -> None:
    """When the logs of all voters are damaged at different entries, they repair each other and lose nothing."""
    nodes = InProcessCluster()
    for first, node in zip((0, 3, 6), nodes, strict=True):
        nodes.make_leader(node)
        put(nodes, range(first, first + 3))
    restart_damaged(nodes, {1: [1, 3, 5], 2: [2, 3, 6], 3: [1, 2, 4]})
    assert all(node.replica().raft.log_incomplete for node in nodes)
    assert_heals(nodes, 9)


@pytest.mark.slow
def test_a_sound_replica_that_is_behind_does_not_win_over_a_damaged_one() -> None:
    """An intact but lagging replica is not elected over a damaged one, and the shard waits for the third replica."""
    nodes = InProcessCluster()
    nodes.make_leader(nodes[1])
    nodes[3].crash()
    put(nodes, range(9))
    restart_damaged(nodes, {1: [2], 2: [5]})
    nodes[2].crash()
    nodes.until(lambda: "log_repaired" in nodes[1].observer.names(), "the damaged file to go")
    nodes[1].crash()
    nodes[1].start()
    nodes.tick(60)
    assert not any(node.leads() for node in nodes)
    assert any("Bring replica" in problem for problem in problems(nodes))
    nodes[2].start()
    assert_heals(nodes, 9)


@pytest.mark.slow
def test_a_replica_that_is_behind_leads_if_only_its_checkpoint_covers_the_gap() -> None:
    """A lagging replica whose checkpoint alone covers the damage fetches the others' later entries, leads, and repairs
    them.
    """
    nodes = InProcessCluster(trailing_log_bytes=0)
    nodes.make_leader(nodes[1])
    put(nodes, range(4))
    checkpoint(nodes, nodes[3])
    nodes.tick()
    assert 0 == nodes[3].replica().log.data_bytes
    nodes[3].crash()
    put(nodes, range(4, 9))
    restart_damaged(nodes, {1: [2], 2: [2]})
    assert_heals(nodes, 9)


@pytest.mark.slow
def test_a_shard_whose_entry_is_damaged_everywhere_stops_and_says_what_would_be_lost() -> None:
    """A shard whose entry is damaged on every replica elects no leader, and `status` says which writes would be
    lost.
    """
    nodes = InProcessCluster()
    put(nodes, range(4))
    sound = nodes.lead().replica().raft.last_index
    put(nodes, range(4, 9))
    restart_damaged(nodes, {1: [4], 2: [4], 3: [4]})
    nodes.tick(80)
    assert not any(node.leads() for node in nodes)
    assert all(f"shard {SHARD} " in problem for problem in problems(nodes))
    assert 3 == sum(f"writes after entry {sound} would be lost" in problem for problem in problems(nodes))


@pytest.mark.slow
@pytest.mark.parametrize("clean", [True, False])
def test_lost_tails_on_a_majority_are_repaired_only_after_a_clean_stop(clean: bool) -> None:
    """Truncated logs on a majority are repaired after a clean stop, but not after a crash, which leaves their length
    unknown.
    """
    nodes = InProcessCluster()
    nodes.make_leader(nodes[1])
    put(nodes, range(9))
    for node in (nodes[1], nodes[2]):
        (node.stop if clean else node.crash)()
        damage(node, 4, cut=True)
        node.start()
    if clean:
        assert_heals(nodes, 9)
    else:
        nodes.tick(80)
        assert not any(node.leads() for node in nodes)
        assert any("an unknown index" in problem for problem in problems(nodes))


@pytest.mark.slow
def test_a_leader_that_reads_damage_for_a_follower_serves_on() -> None:
    """A leader that finds its own log damaged while catching up a follower keeps serving, and sends a checkpoint
    instead.
    """
    nodes = InProcessCluster()
    leader = nodes.make_leader(nodes[1]).replica()
    nodes[3].crash()
    put(nodes, range(9))
    leader.log.forget_through(leader.raft.last_index)
    damage(nodes[1], 4)
    nodes[3].start()
    for number in range(9, 19):
        nodes.tick()
        put(nodes, [number])
    assert_heals(nodes, 19)
    assert leader is nodes[1].replica()
    assert "log_damaged" in nodes[1].observer.names()


@pytest.mark.slow
def test_a_replica_that_meets_damage_while_it_rebuilds_its_state_refills_its_log() -> None:
    """A replica that finds log damage during a rebuild refills its log, and the process keeps running."""
    nodes = InProcessCluster()
    put(nodes, range(9))
    replica = nodes[2].replica()
    replica.log.forget_through(replica.raft.last_index)
    damage(nodes[2], 4)
    nodes[2].engine.lifecycle.rebuild(replica, "a test")
    assert_heals(nodes, 9)
    assert "log_refilled" in nodes[2].observer.names()


@pytest.mark.slow
def test_running_nodes_survive_the_deletion_of_all_their_log_files() -> None:
    """Running nodes rewrite their logs after all log files are deleted, and a later power cut loses nothing."""
    nodes = InProcessCluster()
    put(nodes, range(9))
    for node in nodes:
        for name in node.disk.listdir(LOG):
            node.disk.unlink(f"{LOG}/{name}")
        node.engine.log.wal.repair_hard_state()
    # The second pass finds the spare, in which the log has gone on.
    for _ in range(2):
        for node in nodes:
            scrub(node)
        nodes.tick(25)
    restart_damaged(nodes, {})
    assert_heals(nodes, 9)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "disk_full"), [(1, False), (1, True), (3, False)])
def test_state_of_a_clean_shutdown_replaces_damaged_entries(count: int, disk_full: bool) -> None:
    """After a clean shutdown, the live state replaces log entries that are damaged on every node."""
    nodes = InProcessCluster(count)
    put(nodes, range(10))
    nodes.until(nodes.caught_up, "all to apply")
    for node in nodes:
        node.stop()
        damage(node, 4)
        if disk_full:
            node.disk.inject("pwrite", errno.ENOSPC, path_part="checkpoint.json")
    for node in nodes:
        node.start()
    assert_heals(nodes, 10)
    for node in nodes:
        node.crash()
        node.start()
    assert_heals(nodes, 10)


@pytest.mark.slow
def test_clean_state_survives_a_power_cut_during_the_start() -> None:
    """A clean state that is the last copy of damaged entries survives a power cut until its checkpoint is durable."""
    nodes = InProcessCluster(1)
    node = nodes[1]
    put(nodes, range(6))
    node.stop()
    stopped = node.disk
    for steps in itertools.count(0, 2):
        node.disk = stopped.survivor()
        damage(node, 2)
        node.disk.crash_at, node.disk.crash_error = node.disk.operations + steps, ProcessEnded
        try:
            node.start()
            break
        except ProcessEnded:
            node.crash()
        node.start()
        assert not node.replica().raft.log_incomplete, steps
    assert steps > 20


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_restart_completes_the_log_after_a_passing_read_error(count: int) -> None:
    """Logs that were incomplete because of a temporary read error are complete again after a restart."""
    nodes = InProcessCluster(count)
    put(nodes, range(6))
    restart_damaged(nodes, {})
    for node in nodes:
        node.crash()
        node.disk.inject("pread", errno.EIO, path_part="01.wal", times=1000)
        node.start()
    nodes.tick(40)
    for node in nodes:
        assert node.replica().raft.log_incomplete
        node.disk.clear_faults()
    restart_damaged(nodes, {})
    assert_heals(nodes, 6)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_needless_vote_floor_is_caught() -> None:
    """A broken build that sets a vote floor for damage below its checkpoint is caught."""
    with broken("checkpoint_bridges_no_gap"), pytest.raises(AssertionError, match="log_incomplete"):
        test_damage_below_the_checkpoint_needs_no_other_replica()
