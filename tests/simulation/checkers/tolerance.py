"""The tolerance phase: in a settled cluster whose status reports a failure tolerance of one, any one node can be killed.

    converged ──► a fault that lasts ──► writes ──► the cluster settles ──► status ──► a node dies ──► every shard commits

All nodes run and report their status, so the fault shows only in what the voters have and whom they reach.
"""

from __future__ import annotations

import errno
import random
from functools import partial
from typing import TYPE_CHECKING

from raftcache.model.ids import CATALOG_SHARD, ShardId
from raftcache.shard.replica.replica import Replica
from tests.framework.nodes.metadata import cluster_info
from tests.simulation.checkers.convergence import run_until
from tests.simulation.checkers.liveness import BOUND_MS, start_probes
from tests.simulation.world.event_kinds import EventKind

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

SETTLE_TIMEOUTS = 12
"""The election timeouts after which the status must be true. A lag shows after seven, and a stuck disk after 5 s."""
POLL_MS = 1_000
"""For how long the status is polled. One report of a tolerance is enough for the kill."""


def check_tolerance(world: World) -> None:
    """Does the plan's lasting fault to a converged cluster, and kills a node if the status then allows that."""
    draw, fault = random.Random(f"tolerance {world.seed}"), world.plan.lasting_fault
    members = _members(world)
    if len(members) < 3:
        return
    afflicted, other, victim = draw.sample(members, 3)
    world.note(afflicted.node, f"* from now on: {fault}")
    _inject(world, afflicted, other)
    _write(world)
    _pass_timeouts(world, SETTLE_TIMEOUTS)
    if run_until(world, lambda: _claims_tolerance(world), bound_ms=POLL_MS) < 0:
        world.checker.count(f"no tolerance claimed: {fault}")
        return
    world.checker.count(f"tolerance tested: {fault}")
    _kill(victim)
    if (stuck := _write(world)) and not world.problems:
        world.fail(
            "failure tolerance",
            f"the status tolerates a failure ({fault}: n{afflicted.node}), but shards {stuck} stop without n{victim.node}",
        )


def _inject(world: World, node: SimulatedNode, other: SimulatedNode) -> None:
    match world.plan.lasting_fault:
        case "none":
            pass
        case "cannot send snapshots":
            _deny_snapshots(world, node, full=[each for each in _members(world) if each is not node])
        case "cannot receive snapshots":
            _deny_snapshots(world, node, full=[node])
        case "cut":
            world.cut([(node.node, other.node), (other.node, node.node)], 0)
        case "cut one way":
            world.cut([(node.node, other.node)], 0)
        case "hanging disk":
            node.degraded = "hanging disk"
        case "full disk":
            node.reported_free_bytes = 0
        case unknown:
            raise AssertionError(f"there is no lasting fault {unknown!r}")


def _deny_snapshots(world: World, node: SimulatedNode, *, full: list[SimulatedNode]) -> None:
    """Keeps `node` down until the others have compacted entries that it lacks. The nodes in `full` can neither send
    nor receive a snapshot from then on.
    """
    _kill(node)
    _pass_timeouts(world, 3)
    _write(world)
    for shard in world.splits.owners():
        for each in _members(world):
            world.after(0, partial(_checkpoint, each, shard), kind=EventKind.FAULT, node=each)
        _pass_timeouts(world, 1)
    node.heal()
    for each in full:
        each.disk.inject("create", errno.ENOSPC, path_part="/snapshot-", times=1 << 30)
        each.disk.inject("export", errno.EMFILE, times=1 << 30)


def _checkpoint(node: SimulatedNode, shard: ShardId) -> None:
    replica = node.engine.local(shard)
    if replica is not None and replica.machine is not None and not node.engine.storage.checkpointer.running:
        node.engine.storage.checkpointer.begin(replica)


def _claims_tolerance(world: World) -> bool:
    """Returns whether no job is changing the cluster, and its status reports that a node may fail."""
    members = _members(world)
    metadata = max((node.engine.metadata for node in members), key=lambda each: each.epoch)
    info = cluster_info(metadata, {node.node: node.server.status() for node in members})
    return info.failure_tolerance >= 1 and not info.jobs


def _members(world: World) -> list[SimulatedNode]:
    return [node for node in world.reachable() if not node.server.not_member_reason()]


def _kill(node: SimulatedNode) -> None:
    node.held_down = True
    node.end("kill -9", "kill", 1)


def _write(world: World) -> list[int]:
    """Writes to every shard, and returns those that have not committed within the liveness bound."""
    for node, replica in world.leaders_of(CATALOG_SHARD):
        world.after(0, partial(_propose_blank, node, replica), kind=EventKind.CLIENT, node=node)
    waiting = start_probes(world)
    run_until(world, lambda: not waiting(), bound_ms=BOUND_MS)
    return waiting()


def _propose_blank(node: SimulatedNode, replica: Replica) -> None:
    """Writes to the catalog, which no probe does. Only a write reveals that a disk hangs."""
    replica.raft.propose_blank()
    node.engine.ready_queue.add(replica)


def _pass_timeouts(world: World, count: int) -> None:
    """Runs the world for `count` election timeouts of its slowest node."""
    tick_ns = max(node.tick_ns for node in world.nodes.values())
    world.run_until(world.now_ns + count * world.settings.raft.election_timeout_ticks * tick_ns)
