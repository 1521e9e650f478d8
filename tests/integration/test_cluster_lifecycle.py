"""All that an operator does to a cluster, by the commands of the documents, while 64 workers must notice nothing.

`pytest -s` prints how long each stage took, and its slowest request.
"""

import asyncio
import itertools
import random
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from faults.checkers import combine
from faults.checkers.counter import check_counter
from faults.checkers.linearizability.objects import check_register
from faults.history import Json, Op, write_history
from raftcache.admin.v1 import admin_pb2
from raftcache.client import AsyncClient
from raftcache.errors import RaftCacheError
from tests.framework.processes import releases
from tests.framework.processes.cluster import Cluster, running, wait_until
from tests.framework.processes.operator import operate

WORKERS = 64
THINK_SECONDS_MAX = 0.3
"""About 400 requests a second in all: five interpreted nodes share the machine, and every request is checked."""
KEYS_AT_ONCE = 16
OPS_PER_KEY = 100


class Workers:
    """Each has a client of its own with default settings, and writes down what it is told."""

    def __init__(self, endpoints: str) -> None:
        self.history: list[Op] = []
        self.errors: list[str] = []
        self.running = True
        self._endpoints = endpoints
        self._numbers = itertools.count(1)

    async def work(self, worker: int) -> None:
        rng = random.Random(worker)
        async with AsyncClient(self._endpoints) as client:
            while self.running:
                kind, write = rng.choice([("register", "write"), ("counter", "increment")])
                key = f"{kind}:{len(self.history) // (2 * OPS_PER_KEY) + rng.randrange(KEYS_AT_ONCE)}"
                await self._request(client, worker, rng.choice(["read", write]), key)
                await asyncio.sleep(rng.uniform(0, THINK_SECONDS_MAX))

    async def read_everything(self, endpoints: str) -> None:
        async with AsyncClient(endpoints) as client:
            for key in {op.key for op in self.history}:
                await self._request(client, WORKERS, "read", key)

    async def _request(self, client: AsyncClient, worker: int, op: str, key: str) -> None:
        argument: Json = None
        result: Json = None
        start_ns = time.monotonic_ns()
        try:
            if op == "write":
                argument = next(self._numbers)
                await client.put(key, b"%1000d" % argument)
            elif op == "increment":
                argument, result = 1, await client.incr(key)
            elif entry := await client.get(key):
                result = int(entry.value)
        except RaftCacheError as error:
            self.errors.append(f"{time.strftime('%T')} {op}: {error!r}")
        else:
            self.history.append(Op(worker, key, op, argument, result, start_ns, time.monotonic_ns(), "ok"))


def stages(cluster: Cluster) -> Iterator[str]:
    """Yields the name of each when it is over."""

    def until(what: str, is_so: Callable[[dict[str, int]], bool]) -> None:
        def settled() -> bool:
            info = cluster.admin(cluster.nodes[2]).GetCluster(admin_pb2.GetClusterRequest(), timeout=60)
            replicas = {node.name: node.replicas + node.catalog_voter for node in info.nodes}
            return is_so(replicas) and info.failure_tolerance == 1 and not any(shard.change for shard in info.shards)

        wait_until(settled, what, poll_seconds=0.5)

    operate(cluster, "cluster", "upgrade", install=lambda node: setattr(node, "release", None))
    yield "upgraded from the last release"

    operate(cluster, "cluster", "set", "balance.after", "2s")
    for node in (cluster.add_node(), cluster.add_node()):
        node.start()
        operate(cluster, "node", "join", node.peer_address)
    until("five nodes with a share each", lambda replicas: len(replicas) == 5 and min(replicas.values()) >= 4)
    yield "grown to five"

    operate(cluster, "cluster", "set", "heal.after", "10s")
    lost = cluster.nodes[0]
    lost.kill()
    shutil.rmtree(lost.data)
    until("the lost replicas to be rebuilt", lambda replicas: replicas[lost.name] == 0)
    yield "healed"

    lost.start()
    until("the empty node to get a share", lambda replicas: len(replicas) == 5 and replicas.get(lost.name, 0) >= 4)
    yield "five again"

    operate(cluster, "node", "decommission", "n2", "n4", "--wait")
    assert [0, 0] == [node.stop() for node in cluster.nodes[1::2]]
    yield "shrunk to three"

    operate(
        cluster,
        "cluster",
        "upgrade",
        "--to",
        releases.NEXT,
        install=lambda node: setattr(node, "module", releases.__name__),
    )
    yield "upgraded to the next release"


def go_through(cluster: Cluster, workers: Workers) -> None:
    began, first = time.monotonic(), 0
    for stage in stages(cluster):
        ops = workers.history[first:]
        slowest = max(op.end - op.start_ns for op in ops) / 1e9
        print(f"{stage}: {time.monotonic() - began:.0f} s, {len(ops):,} requests, the slowest {slowest:.2f} s")
        began, first = time.monotonic(), first + len(ops)


@pytest.mark.long
async def test_workers_see_no_error_while_a_cluster_grows_heals_shrinks_and_is_upgraded(tmp_path: Path) -> None:
    """At the default timeout no request fails or has an unknown outcome, reads are linearizable, and increments count once."""
    with running(tmp_path, shards=8) as cluster:
        workers = Workers(cluster.endpoints)
        async with asyncio.TaskGroup() as tasks:
            for worker in range(WORKERS):
                tasks.create_task(workers.work(worker), name=f"worker {worker}")
            await asyncio.to_thread(go_through, cluster, workers)
            workers.running = False
        await workers.read_everything(cluster.endpoints)
        info, history = cluster.info(), operate(cluster, "jobs", "list", "--ended")
    write_history(tmp_path / "history.jsonl", workers.history)
    assert [] == workers.errors
    assert dict.fromkeys(("n1", "n3", "n5"), releases.NEXT) == {node.name: node.version for node in info.nodes}
    assert (releases.NEXT_LEVEL, 1) == (info.feature_level, info.failure_tolerance)
    assert f"upgrade to {releases.NEXT}" in history
    ops = sorted(workers.history, key=lambda op: op.start_ns)
    checks = {"register": check_register, "counter": check_counter}
    verdict = combine([check([op for op in ops if op.key.startswith(kind)]) for kind, check in checks.items()])
    assert verdict.ok, verdict.reason
