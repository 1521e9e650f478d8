"""What the console costs: `python -m benchmarks.operations.console [SHARDS]`, about a minute.

sampling   CPU time per request of the search for hot keys, which always runs; in this process
viewing    time and size of each JSON document, from three idle nodes
"""

import statistics
import sys
import time
from random import Random
from types import SimpleNamespace

from benchmarks.run import TOP, say, scratch_directory
from raftcache.clock import NS_PER_SECOND
from raftcache.server.http.console.load import WINDOW_SECONDS
from raftcache.server.http.console.routes import CACHE_NS
from raftcache.shard.request import Request
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.statemachine.operations import Get
from tests.framework.processes.cluster import running

ROUNDS = 5


def sampling_ns(per_second: int, at_once: int) -> float:
    """Returns the CPU time per request of hot-key sampling over one window, with requests submitted `at_once` at a
    time.
    """
    sampler = KeySampler(SimpleNamespace(submit=lambda *_: None), Random(1))
    requests = [Request(None, Get(b"key%d" % number), 0, 0) for number in range(at_once)]
    began = time.process_time_ns()
    for _ in range(per_second * WINDOW_SECONDS // at_once):
        sampler.submit(requests, None)
    operations, _ = sampler.end_window()
    return (time.process_time_ns() - began) / operations


def main(shards: int) -> None:
    for per_second, at_once in ((3_000, 1), (50_000, 64)):
        say(f"sampling at {per_second:,} requests a second: {sampling_ns(per_second, at_once):.0f} ns each")
    with scratch_directory(TOP / "build") as scratch, running(scratch / "nodes", shards=shards) as cluster:
        for name in ("cluster", "load", "namespaces", "clients", "jobs", "events"):
            took = []
            for _ in range(ROUNDS):
                time.sleep(CACHE_NS / NS_PER_SECOND)
                began = time.perf_counter()
                status, body = cluster.nodes[0].http(f"/api/v1/{name}")
                took.append(time.perf_counter() - began)
                assert status == 200, body
            say(f"{name}, {shards:,} shards: {1000 * statistics.median(took):.1f} ms, {len(body):,} bytes")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 1000)
