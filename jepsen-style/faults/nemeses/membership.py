"""Nemeses that add and remove nodes, or transfer leaderships, while clients write."""

import asyncio
from collections.abc import AsyncIterator, Coroutine

import grpc

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis
from faults.nemeses.nodes import start
from faults.system.failpoints import MEMBERSHIP_POINTS
from faults.system.processes import Node
from raftcache.admin.v1 import admin_pb2


@nemesis("grow-shrink", hold=(0.5, 3.0), chaos=False, splits=False, reaches=("membership changes",))
async def grow_shrink(context: NemesisContext) -> AsyncIterator[str]:
    """A node joins and gets a voter in every shard. Then a random node, perhaps a leader, is emptied and removed."""
    cluster = context.cluster
    added = await cluster.add_node()
    await added.start()
    new_id = await cluster.join(added)
    for shard in await cluster.serving_shards():
        await cluster.change(shard, "ADD", new_id)
        context.counts["membership changes"] += 1
    try:
        yield f"{added.name} joined"
    finally:
        leaving = context.random.choice(context.nodes)
        node_id = (await cluster.ids())[leaving.name]
        held = await cluster.shards_on(node_id)
        for shard in await cluster.serving_shards():
            # Each shard ends with as many replicas as it began with.
            await cluster.change(shard, "REMOVE", node_id if shard in held else new_id)
            context.counts["membership changes"] += 1
        await cluster.remove(node_id)
        await cluster.forget(leaving)


@nemesis("wipe-replace", hold=(0.5, 2.0), chaos=False, splits=False, reaches=("membership changes",))
async def wipe_replace(context: NemesisContext) -> AsyncIterator[str]:
    """A node dies and loses its disk. A new node takes over its replicas."""
    victim = context.random.choice(context.nodes)
    context.counts["kills"] += victim.kill()
    victim.wipe()
    context.counts["lost disks"] += 1
    try:
        yield victim.name
    finally:
        await replace(context, victim)


async def replace(context: NemesisContext, victim: Node) -> None:
    """Moves the replicas of a dead node to a new node, and removes the dead one, which must not come back."""
    cluster = context.cluster
    old_id = (await cluster.ids())[victim.name]
    replacement = await cluster.add_node()
    await replacement.start()
    new_id = await cluster.join(replacement)
    for shard in await cluster.shards_on(old_id):
        await cluster.change(shard, "MOVE", old_id, new_id)
        context.counts["membership changes"] += 1
    await cluster.remove(old_id)
    await cluster.forget(victim)


@nemesis("membership-kills", hold=(0.5, 2.0), chaos=False, splits=False, reaches=("membership changes", "kills"))
async def membership_kills(context: NemesisContext) -> AsyncIterator[str]:
    """A node joins and one leaves while nodes are killed, some of them as they apply a configuration change."""

    async def kill_on() -> None:
        while True:
            await asyncio.sleep(context.between(1.0, 4.0))
            victim = context.random.choice(context.nodes)
            if not victim.listening:
                continue
            if context.random.random() < 0.5:
                await victim.try_command("arm", point=context.random.choice(MEMBERSHIP_POINTS), passes=0)
                await asyncio.sleep(context.between(0.5, 2.0))
            context.counts["kills"] += victim.kill()
            await asyncio.sleep(context.between(0.2, 1.5))
            if victim in context.nodes:
                await start([victim])

    async for said in _meanwhile(context, kill_on()):
        yield said
    await start(context.nodes)


@nemesis(
    "membership-partitions", hold=(0.5, 2.0), chaos=False, splits=False, reaches=("membership changes", "partitions")
)
async def membership_partitions(context: NemesisContext) -> AsyncIterator[str]:
    """A node joins and one leaves while nodes are isolated in turn, half of the time a leader."""

    async def cut_on() -> None:
        while True:
            await asyncio.sleep(context.between(0.5, 3.0))
            name = (
                (await context.leader()).name if context.random.random() < 0.5 else context.random.choice(context.names)
            )
            context.network.separate([name], [other for other in context.names if other != name])
            context.counts["partitions"] += 1
            await asyncio.sleep(context.between(0.5, 3.0))
            await context.network.heal(context.network.between())

    async for said in _meanwhile(context, cut_on()):
        yield said
    await context.network.heal(context.network.between())


async def _meanwhile(context: NemesisContext, disturbance: Coroutine[None, None, None]) -> AsyncIterator[str]:
    """Runs the nemesis `grow_shrink` while `disturbance` runs in the background."""
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(disturbance, name="disturbance")
        try:
            async for said in grow_shrink(context):
                yield said
        finally:
            running.cancel()


@nemesis("transfer-storm", reaches=("transfers",))
async def transfer_storm(context: NemesisContext) -> AsyncIterator[str]:
    """Leaderships are transferred several times a second."""
    cluster = context.cluster

    async def storm() -> None:
        while True:
            node = context.random.choice(context.nodes)
            shard = context.random.choice(await cluster.serving_shards())
            if node.up:
                try:
                    request = admin_pb2.TransferLeaderRequest(shard=shard)
                    await cluster.call(node, "TransferLeader", request, 2.0)
                    context.counts["transfers"] += 1
                except grpc.RpcError:
                    pass
            await asyncio.sleep(context.between(0.02, 0.3))

    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(storm(), name="transfer storm")
        try:
            yield "all shards"
        finally:
            running.cancel()
