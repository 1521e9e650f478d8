"""Nemeses that partition the nodes. Clients still reach every node, so a node in a minority gets requests too."""

import asyncio
from collections.abc import AsyncIterator

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis

SWIZZLE_SECONDS = (0.1, 1.5)
"""The range of the pause between isolating or healing one node and the next."""


async def _cut(context: NemesisContext, said: str) -> AsyncIterator[str]:
    context.counts["partitions"] += 1
    try:
        yield said
    finally:
        await context.network.heal(context.network.between())


def _isolate(context: NemesisContext, name: str) -> None:
    context.network.separate([name], [other for other in context.names if other != name])


@nemesis("partition-leader", reaches=("partitions",))
async def partition_leader(context: NemesisContext) -> AsyncIterator[str]:
    """The node that leads a shard is isolated."""
    name = (await context.leader()).name
    _isolate(context, name)
    async for said in _cut(context, f"{name} alone"):
        yield said


@nemesis("partition-one", reaches=("partitions",))
async def partition_one(context: NemesisContext) -> AsyncIterator[str]:
    """A random node is isolated."""
    name = context.random.choice(context.names)
    _isolate(context, name)
    async for said in _cut(context, f"{name} alone"):
        yield said


@nemesis("partition-halves", reaches=("partitions",))
async def partition_halves(context: NemesisContext) -> AsyncIterator[str]:
    """The nodes are split into two halves."""
    names = context.random.sample(context.names, len(context.nodes))
    one, other = names[: len(names) // 2], names[len(names) // 2 :]
    context.network.separate(one, other)
    async for said in _cut(context, f"{'+'.join(one)} | {'+'.join(other)}"):
        yield said


@nemesis("partition-in", reaches=("partitions",))
async def partition_in(context: NemesisContext) -> AsyncIterator[str]:
    """One-way partition: a node can send, but receives nothing."""
    name = context.random.choice(context.names)
    for other in context.names:
        context.network.block(other, name)
    async for said in _cut(context, f"{name} is deaf"):
        yield said


@nemesis("partition-out", reaches=("partitions",))
async def partition_out(context: NemesisContext) -> AsyncIterator[str]:
    """One-way partition: a leader receives, but cannot send."""
    name = (await context.leader()).name
    for other in context.names:
        context.network.block(name, other)
    async for said in _cut(context, f"{name} is mute"):
        yield said


@nemesis("partition-everyone", hold=(1.0, 4.0), reaches=("partitions",))
async def partition_everyone(context: NemesisContext) -> AsyncIterator[str]:
    """Every node is isolated from all others."""
    for name in context.names:
        _isolate(context, name)
    async for said in _cut(context, "all alone"):
        yield said


@nemesis("partition-pair", reaches=("partitions",))
async def partition_pair(context: NemesisContext) -> AsyncIterator[str]:
    """Two nodes do not see each other, and all others see both: with three nodes, a bridge."""
    one, other = context.random.sample(context.names, 2)
    context.network.separate([one], [other])
    async for said in _cut(context, f"{one} and {other} apart"):
        yield said


@nemesis("partition-swizzle", hold=(0.5, 3.0), reaches=("partitions",))
async def partition_swizzle(context: NemesisContext) -> AsyncIterator[str]:
    """One node after the other is cut off, and in another order they come back."""
    cut: list[str] = []
    for name in context.random.sample(context.names, context.random.randint(context.minority + 1, len(context.nodes))):
        _isolate(context, name)
        cut.append(name)
        await asyncio.sleep(context.between(*SWIZZLE_SECONDS))
    context.counts["partitions"] += 1
    try:
        yield ", ".join(cut)
    finally:
        for name in context.random.sample(cut, len(cut)):
            cut.remove(name)
            alone = {link.name for other in cut for link in context.network.touching(other)}
            await context.network.heal(link for link in context.network.touching(name) if link.name not in alone)
            await asyncio.sleep(context.between(*SWIZZLE_SECONDS))


@nemesis("partition-ring", nodes_min=5, reaches=("partitions",))
async def partition_ring(context: NemesisContext) -> AsyncIterator[str]:
    """Majorities ring: every node sees a majority, and no two see the same."""
    names = context.random.sample(context.names, len(context.nodes))
    reach = len(names) // 4 or 1
    for place, name in enumerate(names):
        for step in range(reach + 1, len(names) - reach):
            context.network.separate([name], [names[(place + step) % len(names)]])
    async for said in _cut(context, "-".join(names)):
        yield said


@nemesis("partition-bridge", nodes_min=5, reaches=("partitions",))
async def partition_bridge(context: NemesisContext) -> AsyncIterator[str]:
    """The nodes are split into two halves, and one node reaches both."""
    bridge, *rest = context.random.sample(context.names, len(context.nodes))
    one, other = rest[: len(rest) // 2], rest[len(rest) // 2 :]
    context.network.separate(one, other)
    async for said in _cut(context, f"{'+'.join(one)} - {bridge} - {'+'.join(other)}"):
        yield said
