"""A workload on a cache that holds a fifth of its keys."""

import asyncio
import time
from collections.abc import Sequence
from functools import partial

from faults.checkers import Verdict
from faults.checkers.eviction import check_eviction
from faults.checkers.linearizability.witness import check_index_order
from faults.clients import Client, Invocation, Outcome, encode, value_of_get
from faults.history import Op
from faults.workloads.workload import PAUSE_SECONDS, Workload, pause_unless, until_answered
from raftcache.admin.v1 import admin_pb2
from raftcache.v1 import kv_pb2

NAMESPACE = "cache"
"""The namespace of the cache. In the default one, evictions of the runner's ballast would count too."""
KEYS = 300
KEYS_MAX = 60
TTL_MS = 3_600_000
"""The TTL of every key, which outlasts a run. The policy `ttl` evicts only keys that have one."""
POLLS_MAX = 200
"""How often the namespace's usage is polled at the end, until it is within the limit. That is half a minute."""


class Evicting(Workload):
    """A workload on a namespace that holds a fifth of its keys. Clients write the keys that they miss, and sometimes
    overwrite one.
    """

    async def prepare(self, client: Client) -> None:
        self.keys = [self.name(number) for number in range(KEYS)]
        policy = self.random.choice([admin_pb2.EVICTION_LRU, admin_pb2.EVICTION_S3FIFO, admin_pb2.EVICTION_TTL])
        settings = admin_pb2.NamespaceSettings(keys_max=KEYS_MAX, eviction=policy, default_ttl_ms=TTL_MS)
        request = admin_pb2.CreateNamespaceRequest(name=NAMESPACE, settings=settings)
        await until_answered(partial(client.administer, "CreateNamespace", request))

    async def step(self, client: Client) -> None:
        key = self.keys[int(KEYS * client.random.random() ** 3)]
        outcome = await self.read(client, key)
        if outcome.ok and (outcome.result is None or client.random.random() < 0.2):
            value = self.fresh()
            put = kv_pb2.PutRequest(key=key.encode(), value=encode(value), return_previous=True, namespace=NAMESPACE)
            invocation = Invocation("write_cached", key, value)
            outcome = await client.attempt(invocation, "Put", put, lambda response: not response.HasField("previous"))
        await pause_unless(outcome)

    async def read(self, client: Client, key: str) -> Outcome:
        get = kv_pb2.GetRequest(key=key.encode(), namespace=NAMESPACE)
        return await client.attempt(Invocation("read", key), "Get", get, value_of_get)

    async def finish(self, client: Client) -> None:
        await super().finish(client)
        start_ns, request = time.monotonic_ns(), admin_pb2.ListNamespacesRequest(name=NAMESPACE)
        for _ in range(POLLS_MAX):
            (found,) = (await until_answered(partial(client.administer, "ListNamespaces", request))).response.namespaces
            if found.keys <= KEYS_MAX and not found.silent_shards:
                break
            await asyncio.sleep(PAUSE_SECONDS)
        usage = {"keys": found.keys, "keys_max": KEYS_MAX, "evictions": found.evictions}
        client.recorder.add(Op(client.number, NAMESPACE, "usage", None, usage, start_ns, time.monotonic_ns(), "ok"), "")

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_eviction(history), check_index_order(history)]
