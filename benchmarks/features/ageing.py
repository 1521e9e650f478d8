"""Shows whether a node's memory and files stop growing under churn: `python -m benchmarks.features.ageing --minutes 240`.

A full cache gets values of mixed sizes and TTLs, and a job queue fills and drains. Connections are replaced all the
time, as in a pool. Unlike `make soak`, the load is paced, so it can run for hours beside other work. Each line has the
figures of the first node, in MiB.
"""

import argparse
import itertools
import time
from collections import deque
from pathlib import Path
from random import Random

import redis

from benchmarks.measure import usage
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import SEED
from raftcache.config.quantities import MIB
from tests.framework.processes.cluster import Node, running
from tests.framework.processes.ports import free_port

NOISE = Random(SEED).randbytes(200_000)
SETS_PER_ROUND = 100
ROUNDS_PER_FILL = 100
"""The job queue grows for this many rounds, and then shrinks for as many."""
CONNECTIONS = 500
KEYS_PER_MIB = 5000


def run_round(client: redis.Redis, draw: Random, number: int, keys: int) -> None:
    """Sends one pipeline. Its values have a median of 700 bytes, a mean of 2.7 KB, and at most 200 KB."""
    pipeline = client.pipeline(transaction=False)
    for _ in range(SETS_PER_ROUND):
        key, size = f"page:{int(keys * draw.random() ** 3)}", int(draw.lognormvariate(6.5, 1.7))
        pipeline.set(key, NOISE[:size], ex=draw.choice((20, 300, 3600, 3600)))
    pipeline.select(1)
    if number // ROUNDS_PER_FILL % 2:
        pipeline.rpop("jobs").zpopmin("due")
    else:
        pipeline.lpush("jobs", NOISE[: draw.randrange(3000)]).zadd("due", {str(number): number})
    pipeline.execute()


def figures(node: Node) -> str:
    """Returns the node's memory and disk space as a part of a line."""
    assert node.process is not None, f"{node.name} was not started"
    found = {
        "memory": usage.memory(node.process.pid).anonymous,
        "used pages": node.metric("raftcache_state_bytes"),
        "databases": usage.disk_bytes(node.data / "replicas"),
        "log": usage.disk_bytes(node.data / "log"),
    }
    return ", ".join(f"{name} {size / MIB:.1f}" for name, size in found.items())


def churn(node: Node, port: int, *, minutes: int, rate: int, quota_mib: int) -> None:
    """Loads the Redis `port` of `node` with up to `rate` SETs a second, and prints a line each minute."""
    draw, began, reported = Random(SEED), time.monotonic(), 0
    clients = deque([redis.Redis("127.0.0.1", port)])
    clients[0].config_set("maxmemory", quota_mib * MIB, "maxmemory-policy", "allkeys-lfu")
    for number in itertools.count():
        time.sleep(max(0, began + number * SETS_PER_ROUND / rate - time.monotonic()))
        clients.append(redis.Redis("127.0.0.1", port, socket_timeout=60))
        run_round(clients[-1], draw, number, quota_mib * KEYS_PER_MIB)
        if len(clients) > CONNECTIONS:
            clients.popleft().close()
        if (minute := int(time.monotonic() - began) // 60) > reported:
            reported = minute
            say(f"minute {minute}, {number * SETS_PER_ROUND:,} SETs: {figures(node)}")
        if minute >= minutes:
            return


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=int, default=60, help="duration (default 60)")
    parser.add_argument("--rate", type=int, default=1000, help="SETs a second (default 1,000)")
    parser.add_argument("--quota", type=int, default=64, help="the cache's quota in MiB (default 64)")
    parser.add_argument("--nodes", type=int, default=3, help="number of nodes (default 3)")
    parser.add_argument("--release", type=Path, metavar="TREE", help="a directory with another `raftcache` package")
    options = parser.parse_args()
    with (
        scratch_directory(TOP / "build") as scratch,
        running(scratch, nodes=options.nodes, shards=1, release=options.release) as cluster,
    ):
        node, port = cluster.nodes[0], free_port()
        node.settings["listen.redis"] = f"127.0.0.1:{port}"
        node.stop()
        node.start()
        cluster.wait_leaders()
        churn(node, port, minutes=options.minutes, rate=options.rate, quota_mib=options.quota)


if __name__ == "__main__":
    main()
