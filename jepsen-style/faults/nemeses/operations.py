"""Nemeses that crash and isolate nodes at random moments while the cluster heals, decommissions a node or is upgraded.

The harness acts as the operator in the documentation: it runs the commands, and starts and stops processes. It moves no
replica itself.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine
from functools import partial

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis
from faults.system.cluster import LAG_UNDER_LOAD, is_needed
from faults.system.disks import Loop
from faults.system.failpoints import MEMBERSHIP_POINTS, ORDINARY_POINTS, SNAPSHOT_POINTS
from faults.system.processes import Node, became_true
from raftcache.admin.v1 import admin_pb2
from raftcache.version import VERSION
from tests.framework.processes.releases import NEXT, NEXT_LEVEL, ORDER

MOVE_POINTS = (*MEMBERSHIP_POINTS, *SNAPSHOT_POINTS)
FAILPOINT_SECONDS = 8.0
"""How long to wait for a move to reach an armed failpoint. After that, the node is killed anyway."""

operating = partial(nemesis, hold=(0.1, 1.0), nodes_min=3, chaos=False)
with_power_cuts = partial(operating, needs=("power-cut",), volume="loop")


@with_power_cuts("heal-power-cut", reaches=("healed nodes", "decommissions", "power cuts"))
@operating("heal", reaches=("healed nodes", "decommissions"))
async def heal(context: NemesisContext) -> AsyncIterator[str]:
    """A node joins, one dies, the balancer rebuilds its replicas, one is decommissioned; amid crashes and
    partitions.
    """
    cluster = context.cluster
    await cluster.speed_up_balancer()
    ids = await cluster.ids()
    holders = {each.name for each in (await cluster.info()).nodes if each.replicas or each.catalog_voter}
    victim = context.random.choice([node for node in context.nodes if node.name in holders])
    others = [node for node in context.nodes if node is not victim]
    added = await cluster.add_node()
    await added.start()
    ids[added.name] = await cluster.join(added)
    await random_fault(context, context.nodes)

    crash(context, victim)
    emptied = cluster.until(partial(_holds_nothing, ids[victim.name]), f"the replicas of {victim.name} to be rebuilt")
    await _amid_faults(context, emptied, [*others, added])
    context.counts["healed nodes"] += 1
    yield f"{added.name} joined, {victim.name} died"

    leaving = victim
    if context.random.random() < 0.6:
        # On its old directory, with replicas that their groups have long done without.
        await victim.start()
        leaving = context.random.choice(context.nodes)
    running = [node for node in context.nodes if node.running]
    await _amid_faults(context, cluster.decommission(ids[leaving.name]), running)
    await cluster.forget(leaving)
    context.counts["decommissions"] += 1
    await cluster.until(_is_whole, "every shard to have three voters")


def _holds_nothing(node: int, info: admin_pb2.GetClusterResponse) -> bool:
    """Returns whether no needed shard has a replica on the node. A shard that a split has closed is not healed."""
    return all(replica.node != node for shard in filter(is_needed, info.shards) for replica in shard.replicas)


def _is_whole(info: admin_pb2.GetClusterResponse) -> bool:
    return info.healthy and info.failure_tolerance >= 1


@with_power_cuts("upgrade-power-cut", reaches=("rolling restarts", "power cuts"))
@operating("upgrade", reaches=("rolling restarts",))
async def upgrade(context: NemesisContext) -> AsyncIterator[str]:
    """A rolling upgrade to a made-up next release, at times with a rollback, then a restart; amid crashes and
    partitions.
    """
    cluster = context.cluster
    if not any(node.upgraded for node in context.nodes):
        if context.random.random() < 0.5:
            await _rolling_restart(context, "cluster", "upgrade", "--to", NEXT, "--keep-level")
            await _rolling_restart(context, "cluster", "upgrade", "--to", VERSION, upgraded=False)
        await _rolling_restart(context, "cluster", "upgrade", "--to", NEXT)
        await cluster.until(lambda info: info.feature_level == NEXT_LEVEL, "the new feature level")
        await cluster.speed_up_balancer()
    await _rolling_restart(context, "cluster", "restart")
    yield f"all nodes run {NEXT}"


async def _rolling_restart(context: NemesisContext, *words: str, upgraded: bool = True) -> None:
    """Runs `raftcache cluster upgrade` or `raftcache cluster restart`, and restarts each node when the command asks for it, with random
    faults.
    """
    await context.cluster.wait_serving(lag_max=LAG_UNDER_LOAD)
    restarted = set()
    async with contextlib.aclosing(context.cluster.command(*words)) as lines:
        async for line in lines:
            if not (instruction := ORDER.search(line)) or instruction[1] in restarted:
                continue
            node = context.cluster.node(instruction[1])
            restarted.add(node.name)
            if context.random.random() < 0.6:
                await node.stop()
            crash(context, node)
            node.upgraded = upgraded
            await node.start()
            if context.random.random() < 0.4:
                await random_fault(context, context.nodes, ORDINARY_POINTS)
    context.counts["rolling restarts"] += 1


async def _amid_faults(context: NemesisContext, work: Coroutine[None, None, object], nodes: list[Node]) -> None:
    """Runs `work` while random faults hit `nodes`. There are at most three, so that the work can finish."""
    try:
        async with asyncio.TaskGroup() as tasks:
            working = tasks.create_task(work, name="operation")
            for _ in range(3):
                if not working.done():
                    await random_fault(context, nodes)
    except ExceptionGroup as group:
        raise group.exceptions[0] from None


async def random_fault(
    context: NemesisContext, nodes: list[Node], points: tuple[str, ...] = MOVE_POINTS, *, seconds_max: float = 5.0
) -> None:
    """Isolates or crashes one of the nodes, perhaps at one of the failpoints, and heals it. Half of the time it is the
    catalog's leader. Without a failpoint, the fault comes within `seconds_max`.
    """
    leader = await context.cluster.leader(0)
    victim = leader if leader in nodes and context.random.random() < 0.5 else context.random.choice(nodes)
    assert victim is not None
    how = context.random.choice(("partition", "crash", "failpoint"))
    seconds = context.between(0.0, seconds_max)
    if how == "failpoint":
        seconds = FAILPOINT_SECONDS
        # Several, because sender, receiver and other members pass different ones.
        for point in context.random.sample(points, 4):
            await victim.try_command("arm", point=point, passes=0)
    context.counts["failpoints"] += await became_true(lambda: not victim.running, seconds)
    if how == "partition":
        context.network.separate([victim.name], [name for name in context.names if name != victim.name])
        context.counts["partitions"] += 1
    else:
        crash(context, victim)
    await asyncio.sleep(context.between(0.2, 3.0))
    await context.network.heal()
    await victim.start()


def crash(context: NemesisContext, node: Node) -> None:
    """Kills a node with SIGKILL, and also cuts the power if it has a disk of its own."""
    if isinstance(node.volume, Loop):
        node.volume.shut_down()
        node.kill()
        node.volume.remount()
        context.counts["power cuts"] += 1
    else:
        context.counts["kills"] += node.kill()
