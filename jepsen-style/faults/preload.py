"""Keys that are written before the first fault and checked after the last, so that a run has a large state: `KEYS=`.

They are spread over all shards, in a namespace that no workload uses. A value follows from its key.
"""

import asyncio
import hashlib
from collections import Counter
from collections.abc import Iterator

from faults.campaigns.results import READS, WRONG_ABSENCE, WRONG_VALUE
from faults.system.cluster import Cluster
from faults.system.users import ADMIN, PASSWORD
from raftcache import AsyncClient, RaftCacheError, ops
from raftcache.admin.v1 import admin_pb2

NAMESPACE = "preloaded"
VALUE_BYTES = 16
KEYS_PER_BATCH = 500
BATCHES_IN_FLIGHT = 4
TIMEOUT_SECONDS = 120.0


def key_of(number: int) -> bytes:
    return b"key%09d" % number


def value_of(key: bytes) -> bytes:
    return hashlib.shake_128(key).digest(VALUE_BYTES)


def _client(cluster: Cluster) -> AsyncClient:
    user = cluster.user(ADMIN)
    addresses = [node.address for node in cluster.nodes]
    return AsyncClient(
        addresses, namespace=NAMESPACE, timeout=TIMEOUT_SECONDS, user=user or None, password=PASSWORD if user else None
    )


async def preload(cluster: Cluster) -> None:
    """Writes the cluster's `preloaded_keys`, if it has any. Raises: `TimeoutError`, `RuntimeError`."""
    if not (keys := cluster.preloaded_keys):
        return
    await cluster.call_admin("CreateNamespace", admin_pb2.CreateNamespaceRequest(name=NAMESPACE), "the namespace")

    async def write(client: AsyncClient, firsts: Iterator[int]) -> None:
        for first in firsts:
            batch = map(key_of, range(first, min(keys, first + KEYS_PER_BATCH)))
            await client.batch([ops.put(key, value_of(key)) for key in batch])

    firsts = iter(range(0, keys, KEYS_PER_BATCH))
    try:
        async with _client(cluster) as client, asyncio.TaskGroup() as tasks:
            for _ in range(BATCHES_IN_FLIGHT):
                tasks.create_task(write(client, firsts), name="preload")
    except* RaftCacheError as errors:
        raise RuntimeError(f"the keys could not be preloaded: {errors.exceptions[0]}") from errors
    await cluster.wait_serving()


async def check_preloaded(cluster: Cluster, counts: Counter[str]) -> list[str]:
    """Lets each node in turn lead its shards and serve all keys. Returns the problems, and adds the reads and the wrong
    answers to `counts`.
    """
    keys, problems = cluster.preloaded_keys, []
    for node in cluster.nodes if keys else ():
        intact, wrong = bytearray(keys), 0
        try:
            await cluster.transfer_leaderships(node)
            async with _client(cluster) as client:
                async for entry in client.scan():
                    number = int(entry.key[3:]) if entry.key[3:].isdigit() else keys
                    if number < keys and entry.value == value_of(entry.key):
                        intact[number] = 1
                    else:
                        wrong += 1
        except (RaftCacheError, TimeoutError) as error:
            problems.append(f"{node.name} does not serve the preloaded keys: {error}")
            continue
        absent = max(0, intact.count(0) - wrong)
        counts.update({READS: keys, WRONG_VALUE: wrong, WRONG_ABSENCE: absent})
        if wrong or absent:
            problems.append(f"{node.name} has {wrong:,} wrong and {absent:,} missing of {keys:,} preloaded keys")
    return problems
