"""Checks the state that a cluster must reach after all faults have ended: replicas are equal, they are where the
cluster metadata lists them, and no write is lost.

Caveat: a node that refuses to start because its log is damaged is left out, and its replicas are not waited for.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.shard_change import ClosedShard
from raftcache.model.ids import NodeId, ReplicaId, ShardId
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Get, GetResult
from tests.simulation.workloads.counters import Counter

if TYPE_CHECKING:
    from tests.simulation.world.world import World

RETENTION_AWAITED_MS = 5_000
"""The longest `split.retention` with which the shards that were split must be gone at the end."""


def not_converged(world: World) -> list[str]:
    """Returns a message for each replica, shard or node that has not reached its final state yet."""
    problems = [f"a copy of node {each.node} still runs" for each in world.impostors if not each.condemned]
    problems += world.budget.unrepaired()
    states: dict[ShardId, set[tuple[int, int]]] = {}
    by_epoch: dict[int, ClusterMetadata] = {}
    for node in world.nodes.values():
        engine = node.engine
        if node.condemned:
            continue
        if node.server is None:
            problems.append(f"node {node.node} is not up at the end")
        if engine is None:
            continue  # It has not joined yet.
        by_epoch[engine.metadata.epoch] = engine.metadata
        problems += node.checkpoints.overdue()
        for replica_id, absent in engine.lifecycle.absent.items():
            problems.append(f"replica {replica_id} is absent at the end: {absent.reason}")
        for replica in engine.replicas.values():
            if replica.replica_id in replica.raft.configuration.voters and not replica.raft.promotable():
                problems.append(f"replica {replica.replica_id} is a voter and can never lead")
            if replica.raft.vote_floor is not None:
                problems.append(f"replica {replica.replica_id} still has the floor {replica.raft.vote_floor}")
            if replica.machine is None:
                problems.append(f"replica {replica.replica_id} has no state at the end")
            else:
                states.setdefault(replica.shard, set()).add((replica.machine.applied_index, replica.machine.state_hash))
    problems += [
        f"shard {shard} has unequal replicas at the end: {found}" for shard, found in states.items() if len(found) > 1
    ]
    if len(by_epoch) > 1:
        problems.append(f"the nodes know different epochs at the end: {sorted(by_epoch)}")
    if not by_epoch:
        return [*problems, "no node belongs to the cluster at the end"]
    return problems + _misplaced(world, by_epoch[max(by_epoch)])


def _misplaced(world: World, metadata: ClusterMetadata) -> list[str]:
    """Returns a message for each difference between the cluster metadata, the groups' own configurations and the
    replicas on the nodes.
    """
    problems = [
        f"node {node.node} still has a replica of shard {replica.shard}, which is gone"
        for node in world.nodes.values()
        if node.engine is not None
        for replica in node.engine.replicas.values()
        if replica.shard not in metadata.shards
    ]
    keeps_closed = metadata.settings.split_retention_ms > RETENTION_AWAITED_MS
    for shard in metadata.shards.values():
        if shard.change is not None and not (keeps_closed and isinstance(shard.change, ClosedShard)):
            problems.append(f"shard {shard.shard}: {shard.change.describe()} has not come to its end")
        listed = {placed.replica: placed.node for placed in shard.replicas}
        here: dict[ReplicaId, NodeId] = {}
        led = False
        for node in world.nodes.values():
            if node.condemned:
                here |= {replica: at for replica, at in listed.items() if at == node.node}
                continue
            replica = node.engine.local(shard.shard) if node.engine is not None else None
            if replica is not None:
                here[replica.replica_id] = node.node
                members = {*replica.raft.configuration.voters, *replica.raft.configuration.learners}
                led = led or replica.is_leader
                placed = shard.replica(replica.replica_id)
                if placed is not None and placed.membership == "voter" and not replica.raft.promotable():
                    problems.append(f"replica {replica.replica_id} of shard {shard.shard} votes and cannot lead")
                if replica.is_leader and members != set(listed):
                    problems.append(f"shard {shard.shard} has the members {members}, listed are {set(listed)}")
        if here != listed:
            problems.append(f"shard {shard.shard} is at {here}, listed at {listed}")
        if not led:
            problems.append(f"nobody leads shard {shard.shard}")
    return problems


def miscounted(world: World, counters: list[Counter]) -> list[str]:
    """Returns a message for each counter whose value differs from the number of its acknowledged increments."""
    problems = []
    for counter in counters:
        for node in world.nodes.values():
            engine = node.engine
            replica = engine.local(world.shard_of(counter.key)) if engine is not None else None
            if replica is not None and replica.is_leader and replica.is_open:
                result = replica.machine.read(Get(counter.key), slot_of(counter.key))
                assert isinstance(result, GetResult), result
                value = int(result.entry.value) if result.entry is not None else 0
                problems += counter.problems(value)
    return problems


def run_until(world: World, done: Callable[[], bool], *, bound_ms: int, step_ms: int = 50) -> int:
    """Runs the world until `done()` is true, and returns the simulated milliseconds that took. Returns -1 after
    `bound_ms` or a violation.
    """
    started_ns = world.now_ns
    while not world.problems:
        if done():
            return (world.now_ns - started_ns) // 1_000_000
        if world.now_ns - started_ns >= bound_ms * 1_000_000:
            return -1
        world.run_until(world.now_ns + step_ms * 1_000_000)
    return -1
