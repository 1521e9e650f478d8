"""Nemeses that run an administrator's commands on the database of the workload `database`.

What each nemesis requires
--------------------------
- `flush`, `drop`: FLUSHDB runs, or the namespace is dropped and recreated. No old key reappears, and no later write is
  lost.
- `convert`: `raftcache namespace convert` runs while writers wait and readers continue. Every key remains linearizable,
  even on the node that missed the conversion.
- `backup`: A backup is killed after its first shard, resumed after a conversion, and restored under another name. Each
  restored key has a value that it had during the backup.
- `revoke`: A user is granted read permission on the database, and then loses it. The user never reads another
  namespace. After 2 s, nodes that confirmed the revocation deny all of the user's reads.

No run restores an entire cluster.
"""

import asyncio
from collections.abc import AsyncIterator
from functools import partial

from faults.context import DATABASE, NAMESPACE, NemesisContext
from faults.nemeses import database_commands
from faults.nemeses.minority import BROKEN_LINK, FAULTS, minority_fault, until_served
from faults.nemeses.nemesis import nemesis
from faults.system.cluster import LAG_UNDER_LOAD
from faults.system.processes import Node, wait_until
from raftcache.admin.v1 import admin_pb2

COMMANDS: dict[str, database_commands.Command] = {
    "flush": database_commands.flush,
    "drop": database_commands.drop,
    "conversion": database_commands.convert,
    "revocation": database_commands.revoke,
    "backup": database_commands.back_up,
    "backup across a flush": partial(database_commands.back_up, across=database_commands.flush),
    "backup across a conversion": partial(database_commands.back_up, across=database_commands.convert),
}
CLIENT_SECONDS = 3.0
"""How long a fault outlasts a command. Clients overwrite keys meanwhile, and send requests to the faulty node."""
PROBE_KEYS = [f"probe{number}" for number in range(32)]
"""Keys that nobody writes. In a sharded database, they are spread over the shards."""
SUCCESSES = ("flushes", "drops", "conversions", "restores", "revocations")
"""The counts that `COMMANDS` increment when they succeed."""

amid_faults = partial(nemesis, hold=(0.1, 1.0), nodes_min=3, chaos=False, workload="database")


@nemesis("database-commands", hold=(0.1, 1.0), workload="database", reaches=("database commands",))
async def any_command(context: NemesisContext) -> AsyncIterator[str]:
    """A flush, drop, conversion, backup or revocation at a random moment. It runs beside other nemeses."""
    name = context.random.choice(
        [name for name in COMMANDS if name != "revocation" or context.cluster.has_access_control]
    )
    await wait_until(lambda: any(node.listening for node in context.nodes), "a node to listen")
    before = sum(context.counts[each] for each in SUCCESSES)
    await COMMANDS[name](context, sorted(context.some(len(context.nodes)), key=lambda node: not node.listening))
    context.counts["database commands"] += sum(context.counts[each] for each in SUCCESSES) - before
    yield name


@amid_faults("flush", reaches=("flushes",))
async def flush(context: NemesisContext) -> AsyncIterator[str]:
    """FLUSHDB, once each while a node is dead, paused or isolated, and while one link is broken."""
    yield await _amid_faults(context, ["flush"] * len(FAULTS))


@amid_faults("drop", reaches=("drops",))
async def drop(context: NemesisContext) -> AsyncIterator[str]:
    """A database is dropped and created again, amid the same faults as in `flush`."""
    yield await _amid_faults(context, ["drop"] * len(FAULTS))


@amid_faults("convert", reaches=("conversions",))
async def convert(context: NemesisContext) -> AsyncIterator[str]:
    """A database is converted between pinned and sharded, amid the same faults as in `flush`."""
    yield await _amid_faults(context, ["conversion"] * len(FAULTS))


@amid_faults("backup", reaches=("interrupted backups", "restores"))
async def backup(context: NemesisContext) -> AsyncIterator[str]:
    """A database is saved and restored, also with a conversion during the save, amid faults as in `flush`."""
    yield await _amid_faults(context, ["backup across a conversion", "backup across a conversion", "backup"])


@amid_faults("revoke", reaches=("revocations",), access_control=True)
async def revoke(context: NemesisContext) -> AsyncIterator[str]:
    """Users lose the right to read a database, amid the same faults as in `flush`."""
    yield await _amid_faults(context, ["revocation"] * len(FAULTS))


async def _amid_faults(context: NemesisContext, names: list[str]) -> str:
    """Runs each of these `COMMANDS` amid another fault. The database must serve again before that fault is healed."""
    cluster, done = context.cluster, []
    await cluster.set("balance.leaders", "off")  # A leader transfer could end an outage by chance.
    if cluster.has_access_control and not context.database.guests:
        await database_commands.revoke(context, context.nodes)
    for name, fault in zip(names, context.random.sample(FAULTS, len(names)), strict=True):
        await cluster.wait_serving(lag_max=LAG_UNDER_LOAD)
        victim = await _separate_leaders(context) if fault == BROKEN_LINK else context.random.choice(context.nodes)
        done.append(f"{name} amid a {fault} of {victim.name}")
        async with minority_fault(context, fault, victim) as others:
            await until_served(context, others, DATABASE, "DEL", *PROBE_KEYS, what=f"before a {done[-1]}")
            await COMMANDS[name](context, others)
            await until_served(context, others, DATABASE, "DEL", *PROBE_KEYS, what=f"after a {done[-1]}")
            await asyncio.sleep(CLIENT_SECONDS)
    return ", ".join(done)


async def _separate_leaders(context: NemesisContext) -> Node:
    """Makes one node lead the catalog and another one the data shards, and returns the latter.

    A leadership soon returns to the shard's first replica, which would end an outage. So those are chosen if possible.
    """
    cluster = context.cluster
    slot = await cluster.pinned_slot(NAMESPACE) or 0
    info = await cluster.call_admin("GetCluster", admin_pb2.GetClusterRequest(), "the status")
    of_catalog = info.shards[0].replicas[0].node
    request = admin_pb2.TransferLeaderRequest(shard=0, target_node=of_catalog)
    await cluster.call_admin("TransferLeader", request, "the leader transfer of the catalog")
    shard = max(info.shards, key=lambda each: any(owned.lo <= slot < owned.hi for owned in each.ranges))
    chosen = next(each.node for each in shard.replicas if each.node != of_catalog)
    node = cluster.node(next(each.name for each in info.nodes if each.node == chosen))
    await cluster.transfer_leaderships(node)
    return node
