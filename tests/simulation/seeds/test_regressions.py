"""What the simulator found, each as a test with a name.

Each test builds its situation step by step and asserts that it occurs, because any change of the product changes what a
seed does.
"""

import errno
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import permutations

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.model.ids import Index, NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import ConfigurationChange
from raftcache.shard.rpc.messages import MakeBackupCopyRequest
from raftcache.shard.settings import EngineSettings
from raftcache.storage.state.file_check import FileCheck
from tests.framework.settings import with_settings
from tests.simulation.checkers.convergence import run_until
from tests.simulation.checkers.liveness import BOUND_MS, TIMEOUT_NS, Probe, choose_core, heal_a_majority
from tests.simulation.faults.plan import HOUR_MS, Plan
from tests.simulation.workloads.clients import StaleReader
from tests.simulation.world.nodes import SimulatedNode, _Scheduler
from tests.simulation.world.world import World

SHARD = ShardId(1)


def calm_plan(settings: EngineSettings) -> Plan:
    """Returns a plan with three nodes, one shard and no faults."""
    return Plan(
        seed=1,
        nodes=3,
        spares=0,
        shards=1,
        loss=0.0,
        duplicate=0.0,
        delay_ms_max=1,
        reorder=False,
        sync_ms_max=2,
        turn_us_max=0,
        slow_node_ticks=0,
        operate_every_ms=0,
        cancels=0.0,
        degraded="",
        restless=False,
        clients=1,
        client_timeout_ms=1_000,
        faithful=False,
        counters=0,
        pipelines=0,
        pipeline_window=1,
        pause_ms_max=5,
        reads=0.2,
        value_bytes_max=1,
        extremes=False,
        left_out="none",
        one_at_a_time=False,
        flips_node=0,
        settings=settings,
        features=(),
    )


def advance_until(world: World, condition: Callable[[], object]) -> None:
    """Runs the world until `condition` holds, which it must within five simulated seconds and without a violation."""
    assert run_until(world, lambda: bool(condition()), bound_ms=5_000, step_ms=5) >= 0, world.problems


def write(world: World, count: int = 1) -> None:
    """Commits `count` writes to the first shard, each in an entry of its own."""
    for _ in range(count):
        probe = Probe(world, SHARD)
        probe.send()
        advance_until(world, partial(getattr, probe, "answered"))


def started(plan: Plan, *, writes: int = 1) -> World:
    """Returns a running world whose first shard has committed `writes` entries."""
    world = World(plan.seed, plan)
    world.start()
    write(world, writes)
    return world


def follower_of(world: World) -> SimulatedNode:
    """Returns a node with a follower of the first shard."""
    return next(
        node for node in world.nodes.values() if (replica := node.engine.local(SHARD)) and not replica.is_leader
    )


@pytest.mark.slow
def test_a_backlog_is_applied_without_waiting_for_ticks() -> None:
    """A replica that comes back applies page after page (`committed_bytes_max_per_ready`), and not one page per heartbeat."""
    world = started(calm_plan(with_settings(EngineSettings(), committed_bytes_max_per_ready=1)), writes=50)
    victim = follower_of(world)
    victim.end("a kill", "kill", 10)
    victim.restart()
    raft = victim.engine.local(SHARD).raft
    assert raft.applied < 10
    advance_until(world, lambda: raft.commit > 50)
    world.run_until(world.now_ns + world.settings.raft.tick_ns)
    assert raft.commit == raft.applied


def test_what_a_node_acknowledged_counts_after_its_log_was_damaged() -> None:
    """The checker counts an acknowledged entry as durable after its disk was damaged, so a leader may still commit with
    it.
    """
    world = started(calm_plan(EngineSettings()))
    world.run_until(world.now_ns + 500 * NS_PER_MS)
    victim = follower_of(world)
    raft = victim.engine.local(SHARD).raft
    victim.end("a power cut", "cut", 60_000)
    world.checker._left.pop(victim.node)
    assert not world.checker._survives(raft.id, raft.commit, raft.term), "nobody damaged anything: it is lost"
    victim.disk.damaged.add("a segment")
    assert world.checker._survives(raft.id, raft.commit, raft.term)
    assert not world.checker._survives(raft.id, Index(raft.last_index + 1), raft.term)


def test_a_failed_sync_explains_only_that_the_disk_differs_from_the_cache() -> None:
    """The scrub rightly finds the pages that a failed sync has lost. Any other damage after it is still a violation."""
    world = started(calm_plan(EngineSettings()))
    victim = follower_of(world)
    path = victim.engine.local(SHARD).state.files.data_path
    file = victim.disk.open(path)
    file.pwrite(b"x" * (64 << 10), file.size())
    victim.disk.inject("fdatasync", errno.EIO, path_part=path)
    with pytest.raises(OSError, match="Input/output error"):
        file.fdatasync()
    check = FileCheck(victim.disk, path)
    check.step(1 << 20)
    victim.checkpoints.on_damage_found(path, check.damage)
    assert [] == world.problems
    victim.checkpoints.on_damage_found(path, "the file is missing")
    assert 1 == len(world.problems)


@pytest.mark.slow
def test_a_read_error_in_the_log_is_a_reason_for_a_vote_floor() -> None:
    """The checker takes a read error for damage, and so accepts the vote floor that it causes."""
    world = started(calm_plan(EngineSettings()), writes=5)
    victim = follower_of(world)
    victim.end("a kill", "kill", 10)
    victim.disk.inject("pread", errno.EIO, path_part=".wal", times=1_000)
    victim.restart()
    assert victim.engine.local(SHARD).raft.vote_floor is not None
    assert [] == world.problems


def test_a_disk_that_hangs_for_good_stops_no_shard() -> None:
    """A shard commits again although its leader's disk hangs while that node still sends heartbeats."""
    world = started(calm_plan(with_settings(EngineSettings(), sync_inline_below_us=-1)))
    [(node, replica)] = world.leaders_of(SHARD)
    node.degraded = "hanging disk"
    world.heal(frozenset(world.nodes))
    write(world, 3)
    assert node.engine.log.latency.is_hanging()
    assert not replica.is_leader


@pytest.mark.slow
def test_a_shard_that_answers_slowly_is_alive() -> None:
    """The liveness probe succeeds in a shard in which every write takes longer than its first timeout."""
    world = started(calm_plan(with_settings(EngineSettings(), election_timeout_ticks=20)))
    world.slow = dict.fromkeys(permutations(world.nodes, 2), TIMEOUT_NS * 3 // 4)
    began_ns = world.now_ns
    write(world)
    assert world.now_ns - began_ns > 2 * TIMEOUT_NS


@pytest.mark.slow
def test_logs_that_refill_one_entry_in_each_tick_are_alive() -> None:
    """The liveness check waits beyond its bound while all replicas of a shard fetch their entries one by one."""
    world = started(calm_plan(with_settings(EngineSettings(), committed_bytes_max_per_ready=1)), writes=150)
    world.run_until(world.now_ns + 2_000 * NS_PER_MS)
    for node in world.nodes.values():
        log, index = node.engine.local(SHARD).log, Index(5 * node.node)
        segment, offset = log._find_segment(log.segment_of(index)), log._offsets[index - log.start_index - 1]
        node.end("a kill", "kill", 10)
        node.disk.flip_bit(segment.path, offset, 0)
    assert heal_a_majority(world) > BOUND_MS
    assert [] == world.problems


@pytest.mark.slow
def test_a_follower_that_gets_one_entry_in_each_round_trip_is_alive() -> None:
    """The liveness check waits beyond its bound while the follower that the majority needs is catching up."""
    settings = with_settings(EngineSettings(), append_bytes_max=1, inflight_messages_max=1, sync_inline_below_us=-1)
    world = started(replace(calm_plan(settings), left_out="down"))
    victim = world.nodes[min(choose_core(world))]
    victim.end("a kill", "kill", HOUR_MS)
    write(world, 450)
    victim.degraded = "slow disk"
    assert heal_a_majority(world) > BOUND_MS
    assert [] == world.problems


@pytest.mark.slow
@pytest.mark.parametrize(("after_ms", "problems"), [(500, []), (3_000, ["liveness"])])
def test_a_leader_may_promote_an_absent_learner_only_until_it_can_notice(
    after_ms: int, problems: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A voter and the learner are left out, so the promotion stops the shard. The probe comes after it."""
    world = started(replace(calm_plan(EngineSettings()), nodes=5, left_out="cut"))
    [(_, leader)] = world.leaders_of(SHARD)
    spare = next(node for node in world.nodes.values() if node.engine.local(SHARD) is None)
    core, send, replicas_of = (
        frozenset(world.nodes) - {follower_of(world).node, spare.node},
        Probe.send,
        world.replicas_of,
    )
    learner = ReplicaId(1_000)
    monkeypatch.setattr(world, "replicas_of", lambda node: replicas_of(node) + [learner] * (node is spare))
    monkeypatch.setattr("tests.simulation.checkers.liveness.choose_core", lambda _: core)
    monkeypatch.setattr(Probe, "send", lambda probe: world.after((after_ms + 100) * NS_PER_MS, partial(send, probe)))
    promotion = ConfigurationChange(add_voters=(learner,))
    world.after(after_ms * NS_PER_MS, partial(leader.raft.propose_configuration, promotion))
    assert -1 == heal_a_majority(world)
    assert problems == [problem.kind for problem in world.problems]


def test_callbacks_keep_their_order_when_a_node_is_healed() -> None:
    """A callback that a busy node scheduled before it was healed still runs before those that it schedules afterwards.
    Otherwise one that polls for the other's result would run for ever.
    """
    world = World(1, replace(calm_plan(EngineSettings()), turn_us_max=100_000))
    world.start()
    order: list[str] = []
    scheduler = _Scheduler(world.nodes[NodeId(1)])
    scheduler.call_soon(lambda: order.append("before"))
    world.heal(frozenset(world.nodes))
    scheduler.call_soon(lambda: order.append("after"))
    world.run_until(200 * NS_PER_MS)
    assert order == ["before", "after"]


def test_a_livelock_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """A callback that keeps scheduling itself for the same instant fails the seed, and does not hang the simulator."""
    monkeypatch.setattr("tests.simulation.world.world.EVENTS_PER_INSTANT_MAX", 100)
    world = World(1, calm_plan(EngineSettings()))

    def again() -> None:
        world.after(0, again)

    again()
    world.run_until(NS_PER_MS)
    assert [problem.kind for problem in world.problems] == ["livelock"]


@pytest.mark.slow
def test_the_age_of_a_forwarded_read_may_come_from_a_slower_clock() -> None:
    """A node with a fast clock forwards stale reads to a cut-off replica with a slow clock, whose ages pass."""
    settings = with_settings(EngineSettings(), election_timeout_ticks=5, heartbeat_ticks=1)
    plan = replace(calm_plan(settings), nodes=4, clock_drift_percent=20)
    gateway = next(node.node for node in started(plan).nodes.values() if node.engine.local(SHARD) is None)
    world = started(replace(plan, fast_clock_node=gateway))
    behind = follower_of(world).node
    island = {gateway, behind}
    world.run_until(world.now_ns + 500 * NS_PER_MS)
    world.cut([(a, b) for a, b in permutations(world.nodes, 2) if (a in island) != (b in island)], 0)
    write(world)
    world.run_until(world.now_ns + 10_000 * NS_PER_MS)
    world.reachable = lambda: [world.nodes[gateway]]
    StaleReader(world).start()
    advance_until(world, lambda: "stale reads" in world.checker.tally)
    assert [] == world.problems


def test_a_wall_clock_that_is_set_back_stays_after_1970() -> None:
    """Linux has no earlier time, and a node cannot encode one in its status."""
    for node in World(1, calm_plan(EngineSettings())).nodes.values():
        node.clock.jump_wall_ms(-24 * HOUR_MS)
        assert node.clock.wall_ms() > 0


@pytest.mark.slow
def test_a_backup_copy_is_overdue_only_if_its_node_forgot_it() -> None:
    """A backup copy may retain more than a checkpoint. The checker reports one that its node has lost track of."""
    world = started(calm_plan(with_settings(EngineSettings(), retained_bytes_min=1)))
    node = follower_of(world)
    backups, replica = node.engine.storage.backups, node.engine.local(SHARD)
    advance_until(world, lambda: backups.on_make(MakeBackupCopyRequest(1, SHARD, index_min=1)).copy)
    write(world, 20)
    world.run_until(world.now_ns + 5_000 * NS_PER_MS)
    assert [] == node.checkpoints.overdue()
    backups._held.clear()
    (problem,) = node.checkpoints.overdue()
    assert problem.startswith(f"replica {replica.replica_id} retains")
