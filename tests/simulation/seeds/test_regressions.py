"""What the simulator found, each as a test with a name. How it was found: docs/proof/simulator.md."""

from dataclasses import replace

import pytest

from raftcache.ids import Index, NodeId
from raftcache.shard.settings import MS, EngineSettings
from tests.simulation.faults.plan import Plan, draw_plan, targeted
from tests.simulation.run import run
from tests.simulation.workloads.clients import Client
from tests.simulation.world.nodes import _Scheduler
from tests.simulation.world.world import World
from tests.simulation.zoo import broken


def calm_plan(settings: EngineSettings) -> Plan:
    """Returns a plan with three nodes, one shard and no faults."""
    return replace(
        draw_plan(1),
        faults=(),
        nodes=3,
        degraded="",
        spares=0,
        shards=1,
        loss=0.0,
        duplicate=0.0,
        delay_ms_max=1,
        reorder=False,
        operate_every_ms=0,
        turn_us_max=0,
        slow_node_ticks=0,
        flips_node=0,
        pause_ms_max=5,
        settings=settings,
    )


@pytest.mark.slow
def test_a_backlog_is_applied_without_waiting_for_ticks() -> None:
    """A replica that comes back applies page after page (`committed_bytes_per_ready`), and not one page per heartbeat."""
    world = World(1, calm_plan(EngineSettings(committed_bytes_per_ready=1)))
    world.start()
    clients = [Client(world, number) for number in range(4)]
    for client in clients:
        client.start()
    world.run_until(4_000 * MS)
    victim = world.nodes[NodeId(2)]
    victim.end("a kill", "kill", 10)
    for client in clients:
        client.stopped = True
    world.run_until(5_500 * MS)
    assert victim.engine is not None
    for replica in victim.engine.replicas.values():
        assert replica.raft.applied == replica.raft.commit, f"shard {replica.shard}"
    assert max(replica.raft.commit for replica in victim.engine.replicas.values()) > 100


def test_what_a_node_acknowledged_counts_after_its_log_was_damaged() -> None:
    """The checker counts an acknowledged entry as durable after its disk was damaged, so a leader may still commit with
    it.
    """
    world = World(1, calm_plan(EngineSettings()))
    world.start()
    client = Client(world, 0)
    client.start()
    world.run_until(3_000 * MS)
    client.stopped = True
    world.run_until(4_000 * MS)
    victim = next(
        node
        for node in world.nodes.values()
        if node.engine is not None and not any(replica.is_leader for replica in node.engine.replicas.values())
    )
    assert victim.engine is not None
    raft = next(replica.raft for replica in victim.engine.replicas.values() if replica.raft.commit > 10)
    victim.end("a power cut", "cut", 60_000)
    world.checker._left.pop(victim.node)
    assert not world.checker._survives(raft.id, raft.commit, raft.term), "nobody damaged anything: it is lost"
    victim.disk.damaged.add("a segment")
    assert world.checker._survives(raft.id, raft.commit, raft.term)
    assert not world.checker._survives(raft.id, Index(raft.last_index + 1), raft.term)


@pytest.mark.slow
def test_a_disk_that_hangs_for_good_stops_no_shard() -> None:
    """All shards commit again although a leader's disk hangs while its node still responds to heartbeats."""
    plan = calm_plan(EngineSettings(sync_inline_below_ns=-1))
    verdict = run(1, replace(plan, shards=3, degraded="hanging disk", left_out="none", safety_ms=2_000))
    assert [] == verdict.problems


@pytest.mark.slow
def test_a_shard_that_answers_slowly_is_alive() -> None:
    """The liveness check passes for a shard in which every write takes longer than the probe's first timeout."""
    plan = draw_plan(1798237781).only([18, 19, 20])
    calm = replace(plan, delay_ms_max=1, sync_ms_max=2, slow_node_ticks=0, restless=False, counters=0)
    assert [] == run(plan.seed, calm).problems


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
    world.run_until(200 * MS)
    assert order == ["before", "after"]


def test_a_livelock_is_reported() -> None:
    """A callback that keeps scheduling itself for the same instant fails the seed, and does not hang the simulator."""
    world = World(1, calm_plan(EngineSettings()))

    def again() -> None:
        world.after(0, again)

    again()
    world.run_until(MS)
    assert [problem.kind for problem in world.problems] == ["livelock"]


@pytest.mark.slow
@pytest.mark.interpreted
def test_the_age_of_a_forwarded_read_may_come_from_a_slower_clock() -> None:
    """While a shard is stuck, a node with a fast clock forwards stale reads to one with a slow clock, whose ages pass."""
    plan = targeted(1799252151, "stateless voter")
    with broken("log_not_offered"):
        assert ["liveness"] == [problem.kind for problem in run(plan.seed, plan).problems]
