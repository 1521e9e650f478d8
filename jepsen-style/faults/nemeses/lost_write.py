"""A leader's disk loses a write, so that some records are old but intact. Clients then increment the numbers in them.

The Merkle tree must reject these records, even right after a start ("Damaged data" in docs/reference/guarantees.md). Only
this nemesis' own records are put back, and it judges what the nodes hold after the repair: each must have the
acknowledged number, although a node or link has failed meanwhile. It has a database of its own, so it runs beside any
workload. It reverts individual records, not whole pages.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from functools import partial

from redis.exceptions import RedisError

from faults.clients import status_of_redis_error
from faults.context import NemesisContext
from faults.history import Status
from faults.incident import SCRUBBING, Incident
from faults.nemeses.disks import FREQUENT_CHECKPOINTS
from faults.nemeses.minority import FAULTS, minority_fault, until_served
from faults.nemeses.nemesis import nemesis
from faults.system.damage import Records

DATABASE = 3
FIELDS = 200
"""The size of the large hash, which keeps its number in a page. The small one keeps it in the record of its key."""
WRITE = f"""
if tonumber(redis.call('GET', 'written') or 0) >= tonumber(ARGV[2]) then return end
redis.call('SET', 'written', ARGV[2])
for i = 1, {FIELDS} do redis.call('HSETNX', 'large', i, 'some other field') end
redis.call('HSET', 'large', 'n', ARGV[1])
redis.call('HSET', 'small', 'n', ARGV[1])
redis.call('MSET', 'scripted', ARGV[1], 'plain', ARGV[1])
"""
"""A script that stores a number in four ways. Its second argument is the time, so that a late attempt does nothing."""
COUNTERS = {
    ("HGET", "large", "n"): ("HINCRBY", "large", "n", "1"),
    ("HGET", "small", "n"): ("HINCRBY", "small", "n", "1"),
    ("GET", "scripted"): ("EVAL", "redis.call('SET', KEYS[1], redis.call('GET', KEYS[1]) + 1)", "1", "scripted"),
    ("GET", "plain"): ("INCR", "plain"),
}
"""For each number that `WRITE` stores, the command that reads it and the one that increments it."""
INCREMENTS: dict[Status, tuple[int, ...]] = {"ok": (1,), "fail": (0,), "info": (0, 1)}
"""By how much a number may have grown after an increment with this status."""
LOG_FILLER = ("SET", "absent", bytes(70_000), "XX")
"""A command that only fills the log, so that the next checkpoint writes the records to their file."""
FILLERS_MAX = 50


@nemesis(
    "lost-write",
    hold=(0.1, 1.0),
    nodes_min=3,
    chaos=False,
    settings=SCRUBBING | FREQUENT_CHECKPOINTS,
    reaches=("lost disk writes",),
)
async def lost_write(context: NemesisContext) -> AsyncIterator[str]:
    """A leader's disk loses a write, once for each kind of record, and a node or link fails. No damage may spread."""
    counters = context.random.sample([*COUNTERS], len(COUNTERS))
    faults = context.random.sample(FAULTS, len(FAULTS))
    yield ", ".join([await _lose_write(context, *each) for each in zip(counters, faults, strict=True)])


async def _lose_write(context: NemesisContext, read: tuple[str, ...], fault: str) -> str:
    """Increments one of `COUNTERS` after a lost write. The first command that meets the damage may cause its repair."""
    cluster = context.cluster
    await until_served(context, context.nodes, DATABASE, *LOG_FILLER, what="before a lost write")
    _, victim, _ = await cluster.shard_of(DATABASE)
    incident = Incident(context, victim)
    old, new = context.random.sample(range(10**11, 9 * 10**11), 2)
    earlier = await _store(context, incident, old)
    await _store(context, incident, new)
    if not incident.lose_writes(earlier):
        return f"{victim.name} has lost nothing"
    status: Status = "ok"
    try:
        await cluster.call_redis(victim, DATABASE, *COUNTERS[read])
    except RedisError as error:
        status = status_of_redis_error(error)
    context.counts["lost disk writes"] += 1
    async with minority_fault(context, fault, context.random.choice(context.nodes)):
        await asyncio.sleep(context.between(0.2, 2.0))
    await incident.repaired()
    for node in context.nodes:
        for each in COUNTERS:
            found = await until_served(context, [node], DATABASE, *each, what="after a lost write")
            if problem := wrong_number(found, new, status if each == read else "fail"):
                raise RuntimeError(f"after {victim.name} lost a write, {' '.join(each)} at {node.name} {problem}")
    return f"{victim.name} ({read[1]}, {fault})"


def wrong_number(found: object, stored: int, increment: Status) -> str:
    """Returns why `found` cannot be the number `stored` after an increment with this status, or an empty string."""
    expected = [b"%d" % (stored + by) for by in INCREMENTS[increment]]
    return "" if found in expected else f"returns {found!r} instead of {' or '.join(map(repr, expected))}"


async def _store(context: NemesisContext, incident: Incident, number: int) -> Records:
    """Sets all `COUNTERS` to `number`, and returns their records once they are in the victim's file."""
    send = partial(until_served, context, context.nodes, DATABASE, what="before a lost write")
    await send("EVAL", WRITE, 0, number, time.monotonic_ns() // 10**6)
    for _ in range(FILLERS_MAX):
        await send(*LOG_FILLER)
        await asyncio.sleep(0.2)
        if len(records := incident.records_with(b"%d" % number)) >= len(COUNTERS):
            break
    return records
