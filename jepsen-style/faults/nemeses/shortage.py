"""Nodes that are short of disk space, disk speed or memory. The faults that also check the reaction run alone."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis
from faults.system.disks import Loop
from faults.system.processes import CommandFailed, Node, became_true
from tests.framework.resources import drop_pages

REACTION_SECONDS = 20.0
"""How long a node may take to react. It needs about a second, but a busy machine must not fail the run."""
POLL_SECONDS = 0.2
MEMORY_MIB = 512
COLD_READS = "disk reads for parked work"
DROP_PAUSE_SECONDS = 0.05
"""The pause between two drops of a node's pages. A workload has so few that it soon has them all back."""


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


@nemesis(
    "disk-full-in-turn",
    needs=("power-cut",),
    volume="loop",
    nodes_min=3,
    chaos=False,
    hold=(2.0, 4.0),
    reaches=("full disks",),
)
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


@nemesis("slow-disk-leader", nodes_min=3, chaos=False, reaches=("slow disks",))
async def slow_disk_leader(context: NemesisContext) -> AsyncIterator[str]:
    """The leader's disk is very slow, or hangs for seconds. The node must transfer its leadership."""
    victim, delay_ms = await _leader(context), context.random.choice([80, 300, 3000])
    context.counts["slow disks"] += await victim.try_command("disk", delay_ms=delay_ms)
    try:
        await _await_leader_transfer(context, victim, f"syncs of {delay_ms} ms")
        yield f"{victim.name}: {delay_ms} ms"
    finally:
        await victim.try_command("disk", delay_ms=0)


@nemesis(
    "memory-full",
    nodes_min=3,
    chaos=False,
    settings={"limits.memory_bytes_max": f"{MEMORY_MIB}MiB"},
    reaches=("full memories",),
)
async def memory_full(context: NemesisContext) -> AsyncIterator[str]:
    """The leader's process uses most or all of its memory. It must transfer its leadership, and recover afterwards."""
    victim, mib = await _leader(context), context.random.choice([MEMORY_MIB * 3 // 4, MEMORY_MIB])
    context.counts["full memories"] += await victim.try_command("ballast", mib=mib)
    try:
        await _await_leader_transfer(context, victim, "full memory")
        yield f"{victim.name}: {mib} MiB"
    finally:
        await victim.try_command("ballast", mib=0)
        await _recovers(context, victim, "memory")


# The scrub is off, because its reads would count too.
@nemesis("cold-pages", needs=("page-out",), settings={"storage.scrub_bytes_per_second": 0}, reaches=(COLD_READS,))
async def cold_pages(context: NemesisContext) -> AsyncIterator[str]:
    """Again and again, nodes write their memtables to LMDB, and lose its pages from the page cache."""
    victims, healed = context.some(context.random.randint(1, len(context.nodes))), asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        for node in victims:
            tasks.create_task(_keep_cold(context, node, healed), name=f"drop the pages of {node.name}")
        try:
            yield ", ".join(node.name for node in victims)
        finally:
            healed.set()


async def _keep_cold(context: NemesisContext, node: Node, healed: asyncio.Event) -> None:
    with contextlib.suppress(CommandFailed, FileNotFoundError, ProcessLookupError):  # The node may be removed.
        while not healed.is_set() and node.process is not None and node.up:
            # The keys of a workload are written so often that they would always be read from the memtable.
            await node.send_command("write memtables")
            await asyncio.to_thread(drop_pages, node.process.pid)
            before = await node.send_command("disk reads")
            await asyncio.sleep(DROP_PAUSE_SECONDS)
            after = await node.send_command("disk reads")
            context.counts.update({"page drops": 1, COLD_READS: after["count"] - before["count"]})
