"""The client-side caches of redis-py and node-redis, against real nodes."""

import subprocess
from collections.abc import Iterator
from contextlib import closing

import pytest
import redis
from redis.cache import CacheConfig

from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.nodejs import ROOT, needs_node
from tests.framework.processes.ports import free_port

NODE_PROGRAM = """
import { createClient } from "redis";
const [url, other] = process.argv.slice(1);
const reader = await createClient({ url, RESP: 3, clientSideCache: {} }).connect();
const writer = await createClient({ url: other }).connect();
const hits = () => reader.clientSideCache.stats().hitCount;

// Reads the key until the cache itself returns the expected value.
async function untilCached(expected) {
  for (;;) {
    const before = hits();
    if ((await reader.get("n")) === expected && hits() > before) return console.log(expected);
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
}

await writer.set("n", "1"); await untilCached("1");
await writer.set("n", "2"); await untilCached("2");
await writer.pExpire("n", 50); await untilCached(null);
await reader.set("n", "3"); console.log(await reader.get("n")); await untilCached("3");
await writer.flushDb(); await untilCached(null);
reader.destroy(); writer.destroy();
"""


@pytest.fixture(scope="module")
def urls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    """The addresses of two nodes of one cluster."""
    root = tmp_path_factory.mktemp("cluster")
    with closing(Cluster(root, nodes=2, shards=1, settings={"redis.deadline_ms": 120_000})) as cluster:
        for node in cluster.nodes:
            node.settings |= {"listen.redis": f"127.0.0.1:{free_port()}"}
        cluster.start()
        yield [f"redis://{node.settings['listen.redis']}" for node in cluster.nodes]


@pytest.mark.slow
def test_the_cache_of_redis_py_follows_the_writes_of_another_node(urls: list[str]) -> None:
    """The node's count of hits shows that a value came from the client's memory."""
    with (
        redis.from_url(urls[0], protocol=3, cache_config=CacheConfig(), socket_timeout=None) as reader,
        redis.from_url(urls[1], socket_timeout=None) as writer,
    ):

        def cached_value() -> bytes | None:
            before, value = reader.info("stats")["keyspace_hits"], reader.get("k")
            return value if before == reader.info("stats")["keyspace_hits"] else None

        writer.set("k", 1)
        wait_until(lambda: cached_value() == b"1", "a cache hit")
        writer.set("k", 2)
        wait_until(lambda: cached_value() == b"2", "a cache hit with the new value")
        reader.set("k", 3)
        assert b"3" == reader.get("k")
        wait_until(lambda: cached_value() == b"3", "a cache hit with the own value")
        writer.flushdb()
        wait_until(lambda: reader.get("k") is None, "the invalidation of all keys")


@pytest.mark.long
@needs_node
def test_the_cache_of_node_redis_follows_the_writes_of_another_node(urls: list[str]) -> None:
    """The program uses the packages of the Express example, which `make test-long` installs."""
    command = ["node", "--input-type=module", "--eval", NODE_PROGRAM, *urls]
    printed = subprocess.check_output(command, cwd=ROOT / "examples" / "redis" / "express", text=True, timeout=300)
    assert ["1", "2", "null", "3", "3", "null"] == printed.split()
