"""Nemeses that split shards while clients write. They split the shard with the most slots, so every shard is split once
before any is split twice.
"""

import asyncio
from collections.abc import AsyncIterator
from functools import partial

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis
from faults.nemeses.nodes import start
from faults.nemeses.operations import crash, random_fault
from faults.system.failpoints import SPLIT_POINTS
from faults.system.processes import became_true
from raftcache.admin.v1 import admin_pb2

SHARDS_MAX = 16
"""No shard is split once the cluster has this many, which is as much as three nodes on two cores carry."""
CANCEL_SHARE = 0.25
CANCEL_SECONDS = (0.0, 1.0)
"""The range of the time from submitting a split to cancelling it. It includes the moment at which the shard closes."""
FAILPOINT_SECONDS = 4.0
"""How long to wait for a split to reach an armed failpoint."""

under_faults = partial(nemesis, hold=(0.1, 0.5), nodes_min=3, chaos=False)


@nemesis("split", hold=(0.1, 0.5), reaches=("splits",))
async def split(context: NemesisContext) -> AsyncIterator[str]:
    """A shard is split, and now and then the split is cancelled at a random moment."""
    shard, job = await _begin(context)
    if job:
        await _finish(context, job)
    yield f"shard {shard}" if job else "no shard"


@under_faults("split-power-cut", needs=("power-cut",), volume="loop", reaches=("splits", "power cuts"))
@under_faults("split-faults", reaches=("splits",))
async def split_faults(context: NemesisContext) -> AsyncIterator[str]:
    """A shard is split while its leader dies at a step of the split, or while nodes crash or are isolated."""
    point = context.random.choice(SPLIT_POINTS) if context.random.random() < 0.6 else ""
    for node in context.nodes if point else ():
        await node.try_command("arm", point=point, passes=0)
    shard, job = await _begin(context)
    if job and point:
        await became_true(lambda: not all(node.running for node in context.nodes), FAILPOINT_SECONDS)
    for node in context.nodes if point else ():
        await node.try_command("disarm")
    if dead := [node for node in context.nodes if not node.running]:
        context.counts["failpoints"] += len(dead)
        for node in context.nodes if context.random.random() < 0.2 else dead:
            crash(context, node)
        await asyncio.sleep(context.between(0.2, 2.0))
        await start(context.nodes)
    elif job:
        await random_fault(context, context.nodes, seconds_max=1.0)
    if job:
        await _finish(context, job)
    yield f"shard {shard}, {point or 'a random fault'}" if job else "no shard"


async def _begin(context: NemesisContext) -> tuple[int, int]:
    """Submits the split of the shard with the most slots, at a random slot near its middle or where its keys halve.
    Returns the shard and the id of the job, which is 0 if none was submitted.
    """
    cluster, draw = context.cluster, context.random
    info = await cluster.call_admin("GetCluster", admin_pb2.GetClusterRequest(), "the question for the shards")
    slots = {each.shard: (each.ranges[0].lo, each.ranges[0].hi) for each in info.shards if each.ranges}
    if not 0 < len(slots) < SHARDS_MAX:
        return 0, 0
    shard = max(slots, key=lambda each: slots[each][1] - slots[each][0])
    lo, hi = slots[shard]
    at = draw.randint(lo + 2 * (hi - lo) // 5, lo + 3 * (hi - lo) // 5) if draw.random() < 0.7 else None
    return shard, await cluster.begin_split(shard, f"split-{draw.getrandbits(48):x}", at)


async def _finish(context: NemesisContext, job_id: int) -> None:
    """Now and then cancels a split, and waits for its end. A wrong copy is a problem, unless a node was damaged."""
    cluster = context.cluster
    if context.random.random() < CANCEL_SHARE:
        await asyncio.sleep(context.between(*CANCEL_SECONDS))
        await cluster.call_admin("CancelJob", admin_pb2.CancelJobRequest(id=job_id), "the cancel", may_refuse=True)
    job = await cluster.end_of_job(job_id)
    context.counts["splits" if job.state == "done" else f"splits {job.state}"] += 1
    if "differs from the original" in job.note and not context.damaged:
        context.problems.append(f"job {job.id} ({job.what}) has failed: {job.note}")
