"""Faults that leave every shard a connected majority. Other nemeses hold one for as long as their own work takes, so the
two overlap however slow the machine is.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

from redis.exceptions import RedisError

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis
from faults.system.processes import Node

KILL, PAUSE, PARTITION, BROKEN_LINK = "kill", "pause", "partition", "broken link"
FAULTS = (KILL, PAUSE, PARTITION, BROKEN_LINK)
SERVING_SECONDS = 40.0
"""How long a majority may take to serve. It needs about two seconds, but a busy machine must not fail the run."""


@nemesis("kill-pause-partition", hold=(0.1, 0.5), chaos=False, reaches=("kills", "pauses", "partitions"))
async def kill_pause_partition(context: NemesisContext) -> AsyncIterator[str]:
    """A leader is killed, one is paused and one is isolated, in random order."""
    done = []
    for fault in context.random.sample([KILL, PAUSE, PARTITION], 3):
        victim = await context.leader()
        async with minority_fault(context, fault, victim):
            await asyncio.sleep(context.between(2.0, 3.0))
        done.append(f"{fault} of {victim.name}")
        await asyncio.sleep(context.between(0.5, 1.5))
    yield ", ".join(done)


@contextlib.asynccontextmanager
async def minority_fault(context: NemesisContext, fault: str, victim: Node) -> AsyncIterator[list[Node]]:
    """Injects one of `FAULTS` into `victim` during the block, and yields the nodes that it does not touch.

    The link that breaks is the one to the catalog's leader, over which the victim learns of changes. If the victim
    leads the catalog itself, it is a random one.
    """
    others = [node for node in context.some(len(context.nodes)) if node is not victim]
    if fault == KILL:
        context.counts["kills"] += victim.kill()
    elif fault == PAUSE:
        context.counts["pauses"] += victim.pause()
    elif fault == PARTITION:
        context.network.separate([victim.name], [node.name for node in others])
        context.counts["partitions"] += 1
    else:
        leader = await context.cluster.leader(0)
        peer = next((node for node in others if node is leader), others[0])
        others.remove(peer)
        context.network.separate([victim.name], [peer.name])
        context.counts["broken links"] += 1
    try:
        yield others
    finally:
        victim.resume()
        await context.network.heal(context.network.between())
        await victim.start()


async def until_served(
    context: NemesisContext, nodes: Sequence[Node], database: int, *command: str | bytes | int, what: str
) -> object:
    """Repeats a Redis command at `nodes` until it succeeds, and returns its reply.

    Raises: `TimeoutError`, whose message begins with `what`.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + SERVING_SECONDS
    while True:
        try:
            return await context.cluster.call_redis(context.random.choice(nodes), database, *command)
        except RedisError as error:
            if loop.time() > deadline:
                raise TimeoutError(f"{what}, {command[0]!s} fails for {SERVING_SECONDS:.0f} s: {error}") from error
        await asyncio.sleep(0.2)
