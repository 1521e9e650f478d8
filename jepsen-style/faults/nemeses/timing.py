"""Nemeses that slow a node's syncs, stall its event loop or shift its wall clock. A restart of the node ends the
fault.
"""

import asyncio
from collections.abc import AsyncIterator

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis

MINUTE_MS = 60_000


@nemesis("slow-disk", reaches=("slow disks",))
async def slow_disk(context: NemesisContext) -> AsyncIterator[str]:
    """Every fdatasync takes long, on some nodes."""
    victims, delay_ms = context.some(context.random.randint(1, len(context.nodes))), context.between(5, 400)
    for node in victims:
        context.counts["slow disks"] += await node.try_command("disk", delay_ms=delay_ms)
    try:
        yield f"{', '.join(node.name for node in victims)}: {delay_ms:.0f} ms"
    finally:
        for node in victims:
            await node.try_command("disk", delay_ms=0)


@nemesis("loop-stall", hold=(0.5, 4.0), reaches=("stalls",))
async def loop_stall(context: NemesisContext) -> AsyncIterator[str]:
    """The event loop of some nodes stalls for up to four seconds, while their kernel still acknowledges packets."""
    victims, stall_ms = context.some(context.random.randint(1, len(context.nodes))), context.between(300, 4000)
    for node in victims:
        context.counts["stalls"] += await node.try_command("stall", ms=stall_ms)
    yield f"{', '.join(node.name for node in victims)}: {stall_ms:.0f} ms"


@nemesis("clock-jump", reaches=("clock jumps",))
async def clock_jump(context: NemesisContext) -> AsyncIterator[str]:
    """Wall clocks are set, by minutes, either way, each node's differently."""
    offsets = {node: round(context.between(-10, 10) * MINUTE_MS) for node in context.some(len(context.nodes))}
    for node, offset_ms in offsets.items():
        context.counts["clock jumps"] += await node.try_command("clock", offset_ms=offset_ms)
    try:
        yield ", ".join(f"{node.name} {offset_ms / MINUTE_MS:+.1f} min" for node, offset_ms in offsets.items())
    finally:
        for node in offsets:
            await node.try_command("clock", offset_ms=0)


@nemesis("clock-strobe", hold=(2.0, 5.0), reaches=("clock jumps",))
async def clock_strobe(context: NemesisContext) -> AsyncIterator[str]:
    """A wall clock is set forth and back, many times a second."""
    victim = context.random.choice(context.nodes)
    swing_ms = round(context.between(1, 5) * MINUTE_MS)

    async def strobe() -> None:
        while True:
            for offset_ms in (swing_ms, -swing_ms):
                context.counts["clock jumps"] += await victim.try_command("clock", offset_ms=offset_ms)
                await asyncio.sleep(context.between(0.01, 0.2))

    try:
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(strobe(), name="clock strobe")
            try:
                yield f"{victim.name} +-{swing_ms / MINUTE_MS:.1f} min"
            finally:
                running.cancel()
    finally:
        await victim.try_command("clock", offset_ms=0)
