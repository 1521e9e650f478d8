"""Nemeses that kill, pause or cleanly restart processes."""

import asyncio
from collections.abc import AsyncIterator, Sequence

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis
from faults.system.cluster import LAG_UNDER_LOAD
from faults.system.processes import Node


async def _dead(context: NemesisContext, victims: Sequence[Node]) -> AsyncIterator[str]:
    killed = [node.name for node in victims if node.kill()]
    context.counts["kills"] += len(killed)
    try:
        yield ", ".join(killed)
    finally:
        await start(victims)


async def start(nodes: Sequence[Node]) -> None:
    """Starts those that are down, all at once, and waits until they listen."""
    for node in nodes:
        await node.start(wait=False)
    for node in nodes:
        await node.wait_ready()


@nemesis("kill-one", reaches=("kills",))
async def kill_one(context: NemesisContext) -> AsyncIterator[str]:
    """kill -9 of a node at random."""
    async for said in _dead(context, context.some(1)):
        yield said


@nemesis("kill-leader", reaches=("kills",))
async def kill_leader(context: NemesisContext) -> AsyncIterator[str]:
    """kill -9 of the node that leads a shard."""
    async for said in _dead(context, [await context.leader()]):
        yield said


@nemesis("kill-minority", reaches=("kills",))
async def kill_minority(context: NemesisContext) -> AsyncIterator[str]:
    """kill -9 of the largest minority of the nodes."""
    async for said in _dead(context, context.some(max(1, context.minority))):
        yield said


@nemesis("kill-majority", hold=(0.5, 3.0), reaches=("kills",))
async def kill_majority(context: NemesisContext) -> AsyncIterator[str]:
    """kill -9 of a majority of the nodes."""
    async for said in _dead(context, context.some(context.minority + 1)):
        yield said


@nemesis("kill-all", hold=(0.1, 1.0), reaches=("kills",))
async def kill_all(context: NemesisContext) -> AsyncIterator[str]:
    """kill -9 of every node at once."""
    async for said in _dead(context, context.nodes):
        yield said


@nemesis("restart-all", hold=(0.1, 0.5), reaches=("kills",))
async def restart_all(context: NemesisContext) -> AsyncIterator[str]:
    """kill -9 of every node, several times, each time before they have recovered."""
    rounds = context.random.randint(2, 4)
    for _ in range(rounds - 1):
        for node in context.nodes:
            context.counts["kills"] += node.kill()
        for node in context.nodes:
            await node.start(wait=False)
        await asyncio.sleep(context.between(0.3, 3.0))
    async for said in _dead(context, context.nodes):
        yield f"{rounds} times {said}"


async def _paused(context: NemesisContext, victims: Sequence[Node]) -> AsyncIterator[str]:
    paused = [node.name for node in victims if node.pause()]
    context.counts["pauses"] += len(paused)
    try:
        yield ", ".join(paused)
    finally:
        for node in victims:
            node.resume()


@nemesis("pause-one", hold=(0.5, 6.0), reaches=("pauses",))
async def pause_one(context: NemesisContext) -> AsyncIterator[str]:
    """SIGSTOP of a node at random."""
    async for said in _paused(context, context.some(1)):
        yield said


@nemesis("pause-leader", hold=(0.5, 6.0), reaches=("pauses",))
async def pause_leader(context: NemesisContext) -> AsyncIterator[str]:
    """SIGSTOP of the node that leads a shard: afterwards it believes that it still does."""
    async for said in _paused(context, [await context.leader()]):
        yield said


@nemesis("pause-majority", hold=(0.5, 4.0), reaches=("pauses",))
async def pause_majority(context: NemesisContext) -> AsyncIterator[str]:
    """SIGSTOP of a majority of the nodes."""
    async for said in _paused(context, context.some(context.minority + 1)):
        yield said


@nemesis("rolling-restart", hold=(0.1, 1.0), chaos=False, reaches=("clean restarts",))
async def rolling_restart(context: NemesisContext) -> AsyncIterator[str]:
    """SIGTERM and start, one node after the other, as an upgrade does it."""
    for node in [*context.nodes]:
        status = await node.stop()
        context.counts["clean restarts"] += 1
        if status != 0:
            context.problems.append(f"{node.name} ended with {status} after SIGTERM: {node.tail(3)}")
        await node.start()
        await context.cluster.wait_serving(lag_max=LAG_UNDER_LOAD)
    yield ", ".join(context.names)
