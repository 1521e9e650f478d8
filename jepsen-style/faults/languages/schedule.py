"""The faults of the scenario. Each leaves a majority, so clients must go on before it is healed."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from faults.context import NemesisContext
from faults.nemeses import NEMESES
from faults.system.processes import Node

LOSS_SECONDS = 0.5
"""How long responses are lost before a kill or a split. Clients must not give up on the node meanwhile."""


@contextlib.asynccontextmanager
async def _responses_lost(context: NemesisContext, node: Node) -> AsyncIterator[None]:
    """Drops a node's responses to clients, so that they retry writes that were applied. A kill alone seldom does that."""
    links = [*context.network.of_clients(node.name)]
    for link in links:
        link.backward.discard = True
    await asyncio.sleep(LOSS_SECONDS)
    yield
    await context.network.heal(links)


@contextlib.asynccontextmanager
async def _kill_before_responses(context: NemesisContext) -> AsyncIterator[str]:
    node = await context.leader()
    async with _responses_lost(context, node):
        context.counts["kills"] += node.kill()
    yield node.name
    await node.start()


@contextlib.asynccontextmanager
async def _split_before_responses(context: NemesisContext) -> AsyncIterator[str]:
    """Splits the only shard, which holds every client's keys."""
    cluster = context.cluster
    [shard] = filter(None, await cluster.serving_shards())
    async with _responses_lost(context, await context.leader()):
        job = await cluster.end_of_job(await cluster.begin_split(shard, "split"))
    if job.state != "done":
        raise RuntimeError(f"the split is {job.state}: {job.note}")
    context.counts["splits"] += 1
    yield f"shard {shard}"


@contextlib.asynccontextmanager
async def _stop_leader(context: NemesisContext) -> AsyncIterator[str]:
    node = await context.leader()
    if status := await node.stop():
        raise RuntimeError(f"{node.name} ended with {status} after SIGTERM")
    context.counts["clean restarts"] += 1
    yield node.name
    await node.start()


FAULTS = {name: each.inject for name, each in NEMESES.items()} | {
    "kill-before-responses": _kill_before_responses,
    "split-before-responses": _split_before_responses,
    "stop-leader": _stop_leader,
}
_KILLS = ("kill-leader", "kill-before-responses")
SCHEDULE = (
    *(*_KILLS, "partition-leader"),
    *(*_KILLS, "pause-leader", "split-before-responses"),
    *(*_KILLS, "clients-cut"),
    *(*_KILLS, "stop-leader"),
    *(*_KILLS, "partition-leader"),
)
