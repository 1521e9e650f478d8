"""Nodes that die at a named step (`failpoints.py`): before or after a write, a sync, a vote, an apply, a rename."""

import asyncio
from collections.abc import AsyncIterator, Sequence

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis
from faults.nemeses.nodes import start
from faults.system.failpoints import ORDINARY_POINTS, SNAPSHOT_POINTS, START_POINTS
from faults.system.processes import Node, became_true

PASSES_MAX = 30
START_PASSES_MAX = 3
DEATH_SECONDS = 5.0
"""How long a node has to reach its armed failpoint. If it does not, it keeps running."""
SHORT_LOGS = {"storage.log_bytes_per_checkpoint": "64KiB", "storage.trailing_log_bytes": "0"}
"""Settings that compact the log early, so that a node that was down needs a snapshot."""
AWAY_SECONDS = (3.0, 6.0)
"""How long a follower is gone before it needs a snapshot."""


async def _until_dead(victims: Sequence[Node], seconds: float) -> int:
    """Waits for deaths; returns how many there were."""
    await became_true(lambda: not any(node.running for node in victims), seconds)
    return sum(not node.running for node in victims)


async def _revive(context: NemesisContext, victims: Sequence[Node]) -> None:
    for node in victims:
        await node.try_command("disarm")
        if not node.running and context.random.random() < 0.4:
            # It dies once more on its way up.
            point = context.random.choice(START_POINTS)
            await node.start(arm={point: context.random.randint(0, START_PASSES_MAX)})
            context.counts["failpoints"] += await _until_dead([node], 1.0)
            await node.try_command("disarm")
    await start(victims)


@nemesis("failpoint", hold=(0.1, 1.5), reaches=("failpoints",))
async def failpoint(context: NemesisContext) -> AsyncIterator[str]:
    """Some nodes die at a step of the write path, each at its own, and perhaps again while they start."""
    victims = context.some(context.random.choice([1, 1, 2, len(context.nodes)]))
    points = {node: context.random.choice(ORDINARY_POINTS) for node in victims}
    for node, point in points.items():
        await node.try_command("arm", point=point, passes=context.random.randint(0, PASSES_MAX))
    deaths = await _until_dead(victims, DEATH_SECONDS)
    if not deaths and not context.counts["failpoints"]:
        # Most points are rare under some settings, especially those that remain in the compiled build. Every write syncs.
        points = {node: context.random.choice(["before-fdatasync", "after-fdatasync"]) for node in victims}
        for node, point in points.items():
            await node.try_command("arm", point=point, passes=0)
        deaths = await _until_dead(victims, DEATH_SECONDS)
    context.counts["failpoints"] += deaths
    try:
        yield ", ".join(f"{node.name} {point}" for node, point in points.items())
    finally:
        await _revive(context, victims)


@nemesis("failpoint-snapshot", hold=(0.1, 1.0), settings=SHORT_LOGS, reaches=("failpoints",))
async def failpoint_snapshot(context: NemesisContext) -> AsyncIterator[str]:
    """A node that was away too long is filled by a snapshot, and somebody dies while it is sent, received or installed."""
    victim = context.random.choice(context.nodes)
    context.counts["kills"] += victim.kill()
    await asyncio.sleep(context.between(*AWAY_SECONDS))
    point = context.random.choice(SNAPSHOT_POINTS)
    # A single snapshot passes most points only once, and the run needs at least one death.
    passes = context.random.randint(0, 2) if context.counts["failpoints"] else 0
    if "send" in point:
        victims = [node for node in context.nodes if node is not victim]
        for node in victims:
            await node.try_command("arm", point=point, passes=passes)
        await victim.start()
    else:
        victims = [victim]
        await victim.start(arm={point: passes})
    context.counts["failpoints"] += await _until_dead(victims, DEATH_SECONDS)
    try:
        yield f"{victim.name} away, then {point}"
    finally:
        await _revive(context, context.nodes)
