"""Takes the status at its word: if it says that a failure is tolerated, a leader is killed, and its shard must serve.

A follower needs a snapshot, but no disk has space for it until later. The nemesis needs root. It has a database of its
own, so it runs beside any workload.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial

from faults.context import NemesisContext
from faults.nemeses.minority import KILL, minority_fault, until_served
from faults.nemeses.nemesis import nemesis
from faults.nemeses.points import SHORT_LOGS
from faults.system.cluster import ClusterUnavailable
from faults.system.disks import Loop

DATABASE = 4
VALUES, VALUE_BYTES = 80, 500_000
FREE_BYTES = 32 << 20
"""The space that is left on each disk. It is twice the runner's `storage.disk_free_bytes_min`, so no node reports a full
disk. A snapshot of the values does not fit, unless the follower has older ones to discard.
"""
COMPACTION_SECONDS = 3.0
"""How long the nodes get to delete their old log segments, which would otherwise free space later."""
POLLS, POLL_SECONDS = 30, 0.3
"""How often the status is read. The polls span several attempts at a snapshot, and the pauses between them."""


@nemesis(
    "stuck-follower",
    hold=(0.1, 1.0),
    needs=("power-cut",),
    volume="loop",
    nodes_min=3,
    chaos=False,
    splits=False,
    settings=SHORT_LOGS,
    reaches=("stuck followers",),
)
async def stuck_follower(context: NemesisContext) -> AsyncIterator[str]:
    """A follower needs a snapshot for which no disk has space. The failure tolerance in the status must be true."""
    cluster = context.cluster
    send = partial(until_served, context, what="while a follower falls behind")
    await send(context.nodes, DATABASE, "SET", "probe", 0)
    _, _, followers = await cluster.shard_of(DATABASE)
    follower = context.random.choice(followers)
    with contextlib.ExitStack() as disks:
        async with minority_fault(context, KILL, follower) as others:
            for number in range(VALUES):
                await send(others, DATABASE, "SET", number, bytes(VALUE_BYTES))
            written, _, _ = await cluster.shard_of(DATABASE)
            await asyncio.sleep(COMPACTION_SECONDS)
            for node in context.nodes:
                assert isinstance(node.volume, Loop), f"{node.name} has no disk of its own"
                node.volume.fill(leaving=FREE_BYTES)
                disks.callback(node.volume.free)
        if await _claims_tolerance(context):
            await _kill_leader(context)
        shard, _, _ = await cluster.shard_of(DATABASE)
        context.counts["stuck followers"] += any(each.match_index < written.commit_index for each in shard.replicas)
        yield follower.name
    await cluster.until(lambda info: info.failure_tolerance >= 1, f"{follower.name} to catch up")
    await _kill_leader(context)


async def _claims_tolerance(context: NemesisContext) -> bool:
    """Polls the status, and returns True as soon as it says that a node may fail."""
    for _ in range(POLLS):
        with contextlib.suppress(ClusterUnavailable):
            if (await context.cluster.info()).failure_tolerance >= 1:
                return True
        await asyncio.sleep(POLL_SECONDS)
    return False


async def _kill_leader(context: NemesisContext) -> None:
    """Kills the database's leader until the others have committed a delete, which even a full disk allows."""
    _, leader, _ = await context.cluster.shard_of(DATABASE)
    async with minority_fault(context, KILL, leader) as others:
        what = f"the status said that a node may fail, but without {leader.name}"
        await until_served(context, others, DATABASE, "DEL", "probe", what=what)
    context.counts["tolerated failures"] += 1
