"""Measures a client's latency on idle nodes, and while index building, repacking, the scrub and the warm-up of eviction
all run without a pause.

    python -m benchmarks.features.background_work [--nodes 1]

The client alternates GET and SET at a fixed rate. A latency counts from the time at which the request was due.
"""

import argparse
import contextlib
import tempfile
import time
from pathlib import Path

import redis

from benchmarks.measure.statistics import percentile
from benchmarks.measure.usage import cpu_seconds
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.ports import free_port
from tests.framework.processes.redis_ports import port_of

PASS_EVENTS = {
    "index": "expiry_index_damaged",
    "repacking": "state_repacked",
    "scrub": "scrub_finished",
    "warm-up": "eviction_sampling_ended",
}
"""The event by which the passes of each kind of work are counted."""
SETTLE_SECONDS = 10


def fill(client: redis.Redis, keys: int) -> None:
    """Writes keys with TTLs into an evicting database."""
    client.config_set("maxmemory-policy", "allkeys-lru")
    pipeline = client.pipeline(transaction=False)
    for number in range(keys):
        pipeline.set(f"key:{number:09}", bytes(100), ex=3600 + number % 3600)
        if len(pipeline) == 1000:
            pipeline.execute()
    pipeline.execute()


def latencies_ns(client: redis.Redis, *, rate: int, seconds: int) -> list[int]:
    """Returns the sorted latencies of `rate` requests a second."""
    found, began_ns = [], time.monotonic_ns()
    for number in range(rate * seconds):
        due_ns = began_ns + number * NS_PER_SECOND // rate
        time.sleep(max(0, due_ns - time.monotonic_ns()) / NS_PER_SECOND)
        client.execute_command(*(("GET", "probe") if number % 2 else ("SET", "probe", number)))
        found.append(time.monotonic_ns() - due_ns)
    return sorted(found)


def measure(name: str, cluster: Cluster, client: redis.Redis, options: argparse.Namespace) -> None:
    """Prints the latencies, and the first node's CPU time and passes."""
    node = cluster.nodes[0]
    assert node.process is not None
    latencies_ns(client, rate=options.rate, seconds=SETTLE_SECONDS)
    before = {kind: node.metric("raftcache_events_total", event=event) for kind, event in PASS_EVENTS.items()}
    used = cpu_seconds(node.process.pid)
    found = latencies_ns(client, rate=options.rate, seconds=options.seconds)
    share = (cpu_seconds(node.process.pid) - used) / options.seconds
    times = ", ".join(f"p{100 * each:g} {percentile(found, each) / NS_PER_MS:.1f}" for each in (0.5, 0.99, 0.999))
    after = {kind: node.metric("raftcache_events_total", event=event) for kind, event in PASS_EVENTS.items()}
    passes = ", ".join(f"{kind} {after[kind] - before[kind]:.0f}" for kind in PASS_EVENTS)
    print(f"{name}: {times} ms; {share:.0%} of a core; passes: {passes}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--rate", type=int, default=100, help="requests a second")
    parser.add_argument("--seconds", type=int, default=60)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        with contextlib.closing(Cluster(Path(directory), nodes=options.nodes, shards=1)) as cluster:
            cluster.nodes[0].settings["listen.redis"] = f"127.0.0.1:{free_port()}"
            cluster.start()
            with redis.Redis(port=port_of(cluster), socket_timeout=60) as client:
                fill(client, options.keys)
                measure("idle", cluster, client, options)
                for node in cluster.nodes:
                    node.stop()
                    node.module = "benchmarks.features.busy_node"
                    node.settings["storage.scrub_bytes_per_second"] = "1GiB"
                    node.start()
                wait_until(lambda: client.set("probe", ""), "a leader")
                measure("busy", cluster, client, options)


if __name__ == "__main__":
    main()
