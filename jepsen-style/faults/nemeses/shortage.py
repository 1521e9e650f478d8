"""Nodes that are short of disk space, disk speed or memory. These faults also check the reaction, so they run alone."""

import asyncio
from collections.abc import AsyncIterator

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis
from faults.system.disks import Loop
from faults.system.processes import Node, became_true

REACTION_SECONDS = 20.0
"""How long a node may take to react. It needs about a second, but a busy machine must not fail the run."""
POLL_SECONDS = 0.2
MEMORY_MIB = 512


async def _leader(context: NemesisContext) -> Node:
    return await context.cluster.leader() or context.random.choice(context.nodes)


async def _await_leader_transfer(context: NemesisContext, victim: Node, why: str) -> None:
    """Waits until another node leads the shard of slot 0, and records a problem if the victim keeps its leadership."""
    for _ in range(round(REACTION_SECONDS / POLL_SECONDS)):
        if await context.cluster.leader() not in (victim, None):
            context.counts["leader transfers"] += 1
            return
        await asyncio.sleep(POLL_SECONDS)
    context.problems.append(f"{victim.name} kept its leadership with {why}")


async def _recovers(context: NemesisContext, victim: Node, what: str) -> None:
    def recovered() -> bool:
        return [each["event"] for each in victim.events(f"{what}_low", f"{what}_recovered")[-1:]] != [f"{what}_low"]

    if not await became_true(recovered, REACTION_SECONDS) or not victim.running:
        context.problems.append(f"{victim.name} did not recover from its full {what}: {victim.tail(3)}")


@nemesis("disk-full-in-turn", needs=("power-cut",), volume="loop", nodes_min=3, chaos=False, hold=(2.0, 4.0))
async def disk_full_in_turn(context: NemesisContext) -> AsyncIterator[str]:
    """The leader's disk fills up, then its successor's. Space is freed in the same order."""
    full: list[tuple[Node, Loop]] = []
    try:
        for _ in range(2):
            victim = await _leader(context)
            assert isinstance(victim.volume, Loop), f"{victim.name} has no disk of its own"
            full.append((victim, victim.volume))
            victim.volume.fill()
            context.counts["full disks"] += 1
            if len(full) == 1:
                await _await_leader_transfer(context, victim, "a full disk")
        yield ", then ".join(node.name for node, _ in full)
    finally:
        for node, disk in full:
            disk.free()
            await _recovers(context, node, "disk")


@nemesis("slow-disk-leader", nodes_min=3, chaos=False)
async def slow_disk_leader(context: NemesisContext) -> AsyncIterator[str]:
    """The leader's disk is very slow, or hangs for seconds. The node must transfer its leadership."""
    victim, delay_ms = await _leader(context), context.random.choice([80, 300, 3000])
    await victim.try_command("disk", delay_ms=delay_ms)
    context.counts["slow disks"] += 1
    try:
        await _await_leader_transfer(context, victim, f"syncs of {delay_ms} ms")
        yield f"{victim.name}: {delay_ms} ms"
    finally:
        await victim.try_command("disk", delay_ms=0)


@nemesis("memory-full", nodes_min=3, chaos=False, settings={"limits.memory_bytes_max": f"{MEMORY_MIB}MiB"})
async def memory_full(context: NemesisContext) -> AsyncIterator[str]:
    """The leader's process uses most or all of its memory. It must transfer its leadership, and recover afterwards."""
    victim, mib = await _leader(context), context.random.choice([MEMORY_MIB * 3 // 4, MEMORY_MIB])
    await victim.try_command("ballast", mib=mib)
    context.counts["full memories"] += 1
    try:
        await _await_leader_transfer(context, victim, "full memory")
        yield f"{victim.name}: {mib} MiB"
    finally:
        await victim.try_command("ballast", mib=0)
        await _recovers(context, victim, "memory")
