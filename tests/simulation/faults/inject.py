"""Carries out the faults of a plan.

Rules of this file:
- a fault that finds nothing to act on (the node is down, nobody leads) does nothing, so any part of a script can be
  run;
- nothing is done to nodes that have been healed;
- **bits flip** only where the design says what must follow. A damaged checkpoint is not used, and the leader sends
  a snapshot. With one damaged copy of the hard state or of a manifest, the other is used. The log before its watermark
  is repaired. No wrong value is served, and only that one node is affected;
- all other **damage** stays within the plan's budget (`damage_budget`).
"""

from __future__ import annotations

import errno
import random
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from raftcache.catalog.changes.job_submit import cancel_job
from raftcache.catalog.jobs import JobState, SplitSpec
from raftcache.clock import NS_PER_MS
from raftcache.errors import PreconditionFailed, RaftCacheError
from raftcache.model.ids import NodeId, ShardId
from raftcache.node.engine import Engine
from raftcache.shard.replica.replica import Replica
from raftcache.storage.state.manifest import DATA_FILE
from raftcache.storage.wal.format import OFFSET_BITS, SEGMENT_HEADER_BYTES
from raftcache.storage.wal.hard_state import hard_state_paths
from tests.simulation.faults.damage_budget import state_files
from tests.simulation.faults.plan import Fault
from tests.simulation.workloads.clients import visit
from tests.simulation.world.constants import DATA
from tests.simulation.world.event_kinds import EventKind
from tests.simulation.world.handshakes import all_know_better
from tests.simulation.world.nodes import Crashed, SimulatedNode

if TYPE_CHECKING:
    from tests.simulation.world.world import World


RECOVERY_MS = 1_000
"""The pause between two outages, in plans where they come one at a time."""
DEGRADED_AFTER_MS = 1_000
"""When a disk that the plan makes permanently full fills up. Until then the cluster can form."""
FRESH_BYTES = 600
"""The size of the log's tail that counts as just written: a batch or two."""
VISIT_MS = 200
"""How often a client visits a leader that a fault has hit."""
HEIR_MS = 20
"""How soon another node campaigns after a leader was cut off."""


def inject(world: World) -> None:
    """Schedules all faults of the world's plan."""
    for node in world.nodes.values():
        world.after(DEGRADED_AFTER_MS * NS_PER_MS, node.free_disk, kind=EventKind.FAULT)
    armed: list[Fault] = []
    world.splits.on_step.append(partial(_on_split_step, armed))
    for fault in world.plan.faults:
        action = partial(armed.append, fault) if fault.step else partial(_do, world, fault)
        world.after(fault.at_ms * NS_PER_MS, action, kind=EventKind.FAULT)


def _on_split_step(armed: list[Fault], step: str, node: SimulatedNode) -> None:
    """Does the first of the `armed` faults that waits for this step of a split, which `node` has just reached."""
    if (fault := next((each for each in armed if each.step == step), None)) is not None:
        armed.remove(fault)
        node.world.checker.count(f"fault at split step: {step}")
        node.world.after(
            0, partial(_do, node.world, replace(fault, node=fault.node or node.node)), kind=EventKind.FAULT
        )


def _do(world: World, fault: Fault) -> None:  # noqa: C901 - one case for each kind of fault
    if world.healed:
        return
    if fault.kind == "caching client":
        world.note(0, f"* caching client {fault.number}: {fault.how}")
        world.checker.count(f"fault: caching client: {fault.how}")
        world.inject_cache_fault(fault)
        return
    if fault.kind.endswith(" leader"):
        leader = _leader(world, fault.number)
        if leader is None:
            return
        fault = replace(fault, kind=fault.kind.removesuffix(" leader"), node=leader)
    else:
        leader = None
    if world.plan.one_at_a_time and fault.for_ms:
        # A fault may hit a leader while another node is briefly out, because faults of leaders cause the elections.
        if world.now_ns < (world.outage_until_ns if leader is None else world.leader_back_ns):
            return
        world.outage_until_ns = world.now_ns + (fault.for_ms + RECOVERY_MS) * NS_PER_MS
        if leader is not None:
            world.leader_back_ns = world.outage_until_ns
    if leader is not None:
        for later_ms in range(0, fault.for_ms + 1_500, VISIT_MS):
            world.after(later_ms * NS_PER_MS, partial(_visit, world, leader), kind=EventKind.CLIENT)
        if fault.kind == "isolate":
            # Another node campaigns at once. It must not win while the old leader's lease may still hold.
            heir = world.nodes[
                [other for other in world.nodes if other != leader][fault.number % (len(world.nodes) - 1)]
            ]
            world.after(HEIR_MS * NS_PER_MS, partial(_campaign, heir), kind=EventKind.FAULT, node=heir)
    node = world.nodes.get(NodeId(fault.node))
    world.note(fault.node, f"* {fault.kind}{f' n{fault.to}' if fault.to else ''} {fault.how}".rstrip())
    world.checker.tally[f"fault: {fault.kind}"] = world.checker.tally.get(f"fault: {fault.kind}", 0) + 1
    match fault.kind:
        case "cut":
            world.cut([_link(fault), _link(fault)[::-1]], fault.for_ms)
        case "cut one way":
            world.cut([_link(fault)], fault.for_ms)
        case "isolate":
            world.isolate(NodeId(fault.node), fault.for_ms)
        case "isolate on change":
            world.isolates_on_change_ms = fault.for_ms
        case "alone with learner":
            world.alone_with_learner_ms = fault.for_ms
        case "slow link":
            world.slow[_link(fault)] = fault.number * NS_PER_MS

            def restore_speed() -> None:
                world.slow.pop(_link(fault), None)

            world.after(fault.for_ms * NS_PER_MS, restore_speed, kind=EventKind.FAULT)
        case "silence catalog":
            world.catalog_silent_until_ns = max(world.catalog_silent_until_ns, world.now_ns + fault.for_ms * NS_PER_MS)
        case "cancel splits":
            _cancel_splits(world)
        case "crash all":
            for each in world.nodes.values():
                if each.server is not None:
                    each.end("the power fails everywhere", fault.how, fault.for_ms)
        case "shut down all":
            for each in world.reachable():
                _do_to(each, replace(fault, kind="shut down"))
        case "refuse other state":
            # It hits the same node each time, so that a majority keeps its states.
            if (victim := world.nodes[NodeId(world.plan.flips_node)]) is not node and victim.server is not None:
                _do_to(victim, replace(fault, kind="refuse state"))
        case "lose" if node is not None:
            node.held_down, node.lost_ns = True, max(1, world.now_ns)
            if node.server is not None:
                node.end("it is lost", "torn", 1)
        case "copy" if node is not None:
            node.copy = node.disk.survivor()
        case "clone" if node is not None:
            _clone(node, fault)
        case "lost state write" if node is not None:
            world.budget.lose_state_write(node, random.Random(fault.number))
        case "flipped record" if node is not None:
            world.budget.flip_record(node, random.Random(fault.number))
        case _ if node is not None and fault.kind.startswith("damage "):
            target = fault.kind.removeprefix("damage ")
            world.budget.damage(node, target=target, kind=fault.how, draw=random.Random(fault.number))
        case _ if node is not None and fault.kind == "flip":
            _flip(node, fault)
        case _ if node is not None and node.server is not None:
            _do_to(node, fault)


def _clone(node: SimulatedNode, fault: Fault) -> None:
    """Starts an impostor on the copy of the node's data directory. If the fault has `for_ms`, the real node is down for
    that long.
    """
    world = node.world
    if node.copy is None or not all_know_better(node.copy, node):
        return  # A peer that has seen no later state may accept the copy: docs/how-to/troubleshooting/corruption.md.
    world.checker.count("copies started")
    impostor = SimulatedNode(world, node.node)
    impostor.impostor, impostor.disk = True, node.copy.survivor()
    impostor.disk.crash_error = Crashed
    world.impostors.append(impostor)
    if fault.for_ms and node.server is not None:
        node.end("a copy takes its place", "kill", fault.for_ms)
    impostor.restart()


def _cancel_splits(world: World) -> None:
    """Cancels the running splits through the catalog's leader, so that the cancel takes effect as soon as it can."""
    leader = _leader(world, 0)
    if leader is None:
        return
    node = world.nodes[leader]
    for job in node.engine.metadata.open_jobs():
        if isinstance(job.spec, SplitSpec) and job.state is JobState.RUNNING:
            cancel = partial(cancel_job, job_id=job.id, now_ms=node.clock.wall_ms())
            world.after(0, partial(node.engine.topology.replicated_metadata.update, cancel, lambda _: None), node=node)


def _visit(world: World, node: NodeId) -> None:
    if not world.healed:
        visit(world, world.nodes[node])


def _campaign(node: SimulatedNode) -> None:
    """Makes all running replicas of the node start an election."""
    if node.engine is not None:
        for replica in node.engine.replicas.values():
            if not replica.stopped:
                replica.raft.campaign(node.clock.monotonic_ns())
                node.engine.ready_queue.add(replica)


def _leader(world: World, number: int) -> NodeId | None:
    """Returns the node of the newest leader of the shard that `number` selects. That is seldom the catalog, which no
    client reads.
    """
    shards = world.splits.needed()
    shard = shards[number % len(shards)] if number % 8 else 0
    leading = [(replica.raft.term, node.node) for node, replica in world.leaders_of(ShardId(shard))]
    return max(leading)[1] if leading else None


def _link(fault: Fault) -> tuple[NodeId, NodeId]:
    return NodeId(fault.node), NodeId(fault.to)


def _do_to(node: SimulatedNode, fault: Fault) -> None:
    """Does a fault to a node whose process is running."""
    world, engine = node.world, node.engine
    match fault.kind:
        case "crash":
            node.end("the power fails" if fault.how != "kill" else "kill -9", fault.how, fault.for_ms)
        case "shut down":
            world.after(0, partial(node.shut_down, fault.how, fault.for_ms), kind=EventKind.FAULT, node=node)
        case "crash at write":
            node.ends_how, node.ends_for_ms = fault.how, fault.for_ms
            node.disk.crash_at = node.disk.operations + fault.number
        case "failed sync":
            # The process ends itself, at its next sync.
            node.disk.inject("fdatasync", errno.EIO)
        case "failed manifest sync":
            # The process ends itself between the rename of a manifest and the sync of its directory.
            node.disk.inject("fsync_directory", errno.EIO, path_part="/replicas/", skip=fault.number)
        case "failed call":
            node.disk.inject(fault.how, errno.EIO)
        case "full disk":
            node.disk.capacity_bytes = node.disk.used_bytes() + fault.number
            world.after(fault.for_ms * NS_PER_MS, node.free_disk, kind=EventKind.FAULT)
        case "slow disk":
            until = world.now_ns + fault.for_ms * NS_PER_MS
            node.disk_slow_until = max(node.disk_slow_until, until)
            if world.settings.storage.sync_inline_below_us >= 0:
                # The node syncs on its event loop, so a slow disk pauses the loop.
                node.paused_until = max(node.paused_until, until)
        case "pause":
            node.paused_until = max(node.paused_until, world.now_ns + fault.for_ms * NS_PER_MS)
            if fault.how == "cut":
                world.isolate(node.node, fault.for_ms + 1_500)
        case "clock":
            node.clock.jump_wall_ms(fault.number)
        case _ if fault.kind.startswith("crash on "):
            node.ends_how, node.ends_for_ms = fault.how, fault.for_ms
            node.armed, node.armed_skip = fault.kind.removeprefix("crash on "), fault.number
        case _ if engine is not None:
            # On the node's own loop, like everything else that calls the engine.
            world.after(0, lambda: _do_legal(node, engine, fault), kind=EventKind.FAULT, node=node)
        case _:
            pass  # it belongs to no cluster yet


def _do_legal(node: SimulatedNode, engine: Engine, fault: Fault) -> None:
    """Makes a call that is legal at any moment but rare in production, such as a campaign or a checkpoint."""
    if fault.kind == "disconnect":
        others = [other for other in node.world.nodes if other != node.node]
        engine.on_disconnected(others[fault.number % len(others)])
        return
    replica = _replica(engine, fault.number)
    if replica is None:
        return
    match fault.kind:
        case "campaign":
            replica.raft.campaign(node.clock.monotonic_ns())
            engine.ready_queue.add(replica)
        case "checkpoint":
            if replica.machine is not None and not engine.storage.checkpointer.running:
                engine.storage.checkpointer.begin(replica)
        case "lose state":
            engine.lifecycle.rebuild(replica, "simulated")
        case "refuse state":
            if replica.machine is not None:
                path = replica.state.files.data_path
                engine.lifecycle.rebuild(replica, "simulated", from_peers=True)
                if replica.state.files.writer.sync_failure is None:
                    node.world.checker.count("states refused")
                    node.checkpoints.refused.add(path)
                else:
                    node.checkpoints.refusals_in_doubt.add(path)
        case "transfer":
            if replica.is_leader:
                try:
                    engine.core.leader_transfers.transfer(replica)
                except (PreconditionFailed, RaftCacheError):
                    pass
        case _:
            raise AssertionError(f"there is no fault {fault.kind!r}")


def _replica(engine: Engine, number: int) -> Replica | None:
    running = [replica for _, replica in sorted(engine.replicas.items()) if not replica.stopped]
    return running[number % len(running)] if running else None


def _flip(node: SimulatedNode, fault: Fault) -> None:
    """Flips one random bit in the kind of file that `fault.how` names."""
    disk = node.disk
    if fault.how == "log":
        _flip_in_log(node, fault.number)
        return
    if fault.how == "hard state":
        paths = [hard_state_paths(f"{DATA}/log")[fault.number & 1]]
        # A save that is under way writes the other copy as well.
        if not all(disk.exists(path) for path in hard_state_paths(f"{DATA}/log")) or node.flipped_copy not in (
            "",
            paths[0],
        ):
            return
        node.flipped_copy = paths[0]
    else:
        paths = [path for path in state_files(node) if fault.how != "database" or path.endswith(DATA_FILE)]
    sizes = [(path, disk.size_of(path)) for path in paths]
    sizes = [(path, size) for path, size in sizes if size]
    if not sizes:
        return
    path, size = sizes[fault.number % len(sizes)]
    place = fault.number % (size * 8) if fault.how != "hard state" else fault.number % (100 * 8)
    disk.flip_bit(path, place // 8, place % 8)
    node.world.note(node.node, f"bit {place} of {path}")


def _flip_in_log(node: SimulatedNode, number: int) -> None:
    engine = node.engine
    if engine is None:
        return
    proven = engine.log.wal._tail.durable_watermark
    segment = engine.log.wal._files.segments.get(proven >> OFFSET_BITS)
    offset = proven & ((1 << OFFSET_BITS) - 1)
    if segment is None or offset <= SEGMENT_HEADER_BYTES:
        return
    # Half of the flips hit the newest synced bytes, for which only the following batch proves the sync.
    first = max(0, offset - FRESH_BYTES) if number & 1 else 0
    place = first * 8 + number % ((offset - first) * 8)
    node.disk.flip_bit(segment.path, place // 8, place % 8)
    node.flipped_segment = segment.number
    node.world.note(node.node, f"bit {place} of {segment.path}")
