"""What clients notice of a shard split, and what more nodes bring: `python -m benchmarks.operations.split`.

`pause` fills one of two shards and splits it, while puts arrive at a fixed rate for each of the two. A latency counts
from the moment at which its put was due, so the longest one is at least the pause of the writers.

`growth` loads a cluster of three nodes, joins three more, and leaves it alone until it has split and balanced. It
compares the CPU time of the busiest node for each operation of the whole cluster, at the same rate before and after.
"""

import argparse
import ctypes
import itertools
import multiprocessing
import random
import time
from collections.abc import Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from typing import Any

from benchmarks.load.loader import LoadResult, Requests, connected, measured
from benchmarks.load.messages import framed
from benchmarks.measure import perf, usage
from benchmarks.measure.statistics import percentile
from benchmarks.measure.systems import CALL_SECONDS, GET, PUT, SHARD, Raftcache
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.open_loop import OpenLoad
from benchmarks.suite.throughput import SEED, VALUE, fill, keys_of
from raftcache.admin.v1 import admin_pb2
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of
from raftcache.v1 import kv_pb2
from tests.framework.processes.cluster import Cluster, running

MB = 1_000_000
LOADED_KEYS = 50_000
"""The number of keys that the puts of one load overwrite."""
SECONDS_MAX = 1_800.0
POLL_SECONDS = 0.5
QUIET_SECONDS = 70.0
"""A cluster counts as balanced after this long without a job. The balancer waits for a minute before it acts."""
GROWTH_WINDOW_SECONDS = 5.0

_stop: Any = None
"""In a process of the load, the flag by which the main process ends the load."""


def _set_stop_flag(flag: Any) -> None:
    global _stop  # noqa: PLW0603 - shared memory reaches a worker process only when that starts
    _stop = flag


class StoppableLoad(OpenLoad):
    """An open loop that also ends when the main process raises the stop flag."""

    def _sent_all(self) -> bool:
        return super()._sent_all() or (_stop is not None and _stop.value)


def offer(
    addresses: Sequence[str], path: str, bodies: list[tuple[int, bytes]], rate: float, seconds: float
) -> LoadResult:
    """Sends `bodies`, each to the address with its index, in a cycle and at the mean `rate` a second."""
    requests: Requests = itertools.cycle(bodies)

    async def run() -> LoadResult:
        return await connected(StoppableLoad(requests, rate), addresses, path, seconds)

    return measured(run())


def to_leaders(
    cluster: Cluster, path: str, keys: list[bytes], value: bytes
) -> tuple[list[str], list[tuple[int, bytes]]]:
    """Returns the nodes' addresses, and a put or get of each key for the node that now leads its shard."""
    info = cluster.info()
    places = {node.node: place for place, node in enumerate(info.nodes)}
    leaders = [0] * SLOT_COUNT
    for shard in info.shards:
        for owned in shard.ranges:
            leaders[owned.lo : owned.hi] = [places.get(shard.leader_node, 0)] * (owned.hi - owned.lo)
    messages = [kv_pb2.PutRequest(key=key, value=value) if path == PUT else kv_pb2.GetRequest(key=key) for key in keys]
    bodies = [(leaders[slot_of(each.key)], framed(each.SerializeToString())) for each in messages]
    random.Random(SEED).shuffle(bodies)
    return [node.client_address for node in info.nodes], bodies


def latency_ms(result: LoadResult, quantile: float) -> float:
    """Returns a quantile of the latencies of a load, in milliseconds."""
    return percentile(sorted(result.latencies_ns), quantile) / 1e6


def measure_pause(cluster: Cluster, options: argparse.Namespace) -> None:
    """Fills the first of two shards, splits it under load, and prints what the clients of both shards have seen."""
    system, admin = Raftcache(cluster), cluster.admin(cluster.nodes[0])
    system.set("split", "off")
    system.settle()
    value, count = random.Random(SEED).randbytes(options.value_bytes), options.megabytes * MB // options.value_bytes
    candidates = keys_of(max(4 * LOADED_KEYS, count * 21 // 10))
    own = [key for key in candidates if slot_of(key) < SLOT_COUNT // 2][:count]
    others = [key for key in candidates[: 2 * LOADED_KEYS] if slot_of(key) >= SLOT_COUNT // 2]
    fill(system, own + others, operations=min(500, 1 + MB // len(value)), value=value)
    loads = [
        to_leaders(cluster, PUT, keys, value)
        for keys in (random.Random(SEED).sample(own, min(len(own), LOADED_KEYS)), others)
    ]

    context = multiprocessing.get_context("spawn")
    stop = context.RawValue(ctypes.c_bool, False)
    with ProcessPoolExecutor(2, context, _set_stop_flag, (stop,)) as pool:

        def begin(seconds: float) -> list[Future[LoadResult]]:
            return [pool.submit(offer, addresses, PUT, bodies, options.rate, seconds) for addresses, bodies in loads]

        # The first round lets the fill's checkpoints end. The second is long, because the p99 depends on the flushes of
        # the memtable, and at the default rate those are half a minute apart.
        for seconds in (options.seconds / 2, 4 * options.seconds):
            before = [each.result() for each in begin(seconds)]
        disk_before = [usage.disk_bytes(node.data) for node in cluster.nodes]
        running_loads = begin(SECONDS_MAX)
        time.sleep(2.0)
        try:
            job_id = admin.SplitShard(admin_pb2.SplitShardRequest(shard=SHARD), CALL_SECONDS).job
            while not (job := admin.GetJob(admin_pb2.GetJobRequest(name=str(job_id)), CALL_SECONDS).job).ended_ms:
                time.sleep(POLL_SECONDS)
            time.sleep(2.0)
        finally:
            stop.value = True
        during = [each.result() for each in running_loads]
    seconds = (job.ended_ms - job.submitted_ms) / 1000
    extra = max(usage.disk_bytes(node.data) - size for node, size in zip(cluster.nodes, disk_before, strict=True))
    say(
        f"job {job.state} after {seconds:.1f} s: {len(own):,} keys of {len(value):,} bytes, {len(own) / seconds:,.0f} keys/s"
    )
    say(f"disk space of a node: {max(disk_before) / MB:,.0f} MB before, and {extra / MB:,.0f} MB more afterwards")
    paused = [event["paused_ms"] for node in cluster.nodes for event in node.events("split_opened")]
    say(f"writes were held back for {paused} ms, until both new shards were open")
    for name, old, new in zip(("the split shard", "the other shard"), before, during, strict=True):
        p99s = latency_ms(old, 0.99), latency_ms(new, 0.99)
        say(
            f"{name}: {new.failed} of {new.failed + len(new.latencies_ns):,} puts failed; p99 {p99s[0]:.1f} ms before, "
            f"{p99s[1]:.1f} ms during ({p99s[1] / p99s[0]:.1f} times); longest {latency_ms(old, 1):.0f} ms before, "
            f"{latency_ms(new, 1):.0f} ms during"
        )


def busiest_cpu_us(cluster: Cluster, path: str, options: argparse.Namespace) -> float:
    """Returns the CPU time of the busiest node, in microseconds for each operation that the cluster has served."""
    addresses, bodies = to_leaders(cluster, path, keys_of(LOADED_KEYS), VALUE)
    pids = list(Raftcache(cluster).processes().values())
    before = [usage.cpu_seconds(pid) for pid in pids]
    result = offer(addresses, path, bodies, 4 * options.rate, options.seconds)
    spent = [usage.cpu_seconds(pid) - seconds for pid, seconds in zip(pids, before, strict=True)]
    if options.profile:
        recorded = cluster.nodes[0].data.with_name("perf.data")
        with perf.recording([pids[spent.index(max(spent))]], recorded):
            offer(addresses, path, bodies, 4 * options.rate, GROWTH_WINDOW_SECONDS)
        profile = perf.read(recorded)
        shares = [(perf.KINDS[kind], share) for kind, share in profile.kinds.items()] + profile.hottest(6)
        say(f"{path}, CPU seconds of each node: {' '.join(f'{each:.1f}' for each in spent)}")
        say("  the busiest: " + ", ".join(f"{name} {share:.1f} %" for name, share in shares))
    return 1e6 * max(spent) / len(result.latencies_ns)


def measure_growth(cluster: Cluster, options: argparse.Namespace) -> None:
    """Grows a loaded cluster from three nodes to six, and prints the busiest node's CPU time before and after."""
    system = Raftcache(cluster)
    system.settle()
    fill(system, keys_of(LOADED_KEYS))
    before = {path: busiest_cpu_us(cluster, path, options) for path in (PUT, GET)}
    for node in [cluster.add_node() for _ in range(3)]:
        cluster.restart(node)
        cluster.admin(cluster.nodes[0]).JoinNode(
            admin_pb2.JoinNodeRequest(peer_address=node.peer_address), CALL_SECONDS
        )
    began = changed = time.monotonic()
    epoch = failed = sent = 0
    while time.monotonic() - changed < QUIET_SECONDS and time.monotonic() - began < SECONDS_MAX:
        addresses, bodies = to_leaders(cluster, PUT, keys_of(LOADED_KEYS // 10), VALUE)
        result = offer(addresses, PUT, bodies, options.rate, GROWTH_WINDOW_SECONDS)
        failed, sent = failed + result.failed, sent + result.failed + len(result.latencies_ns)
        if (info := cluster.info()).epoch != epoch or info.jobs:
            epoch, changed = info.epoch, time.monotonic()
    shards = [shard for shard in cluster.info().shards if shard.ranges]
    leaders = len({shard.leader_node for shard in shards})
    say(
        f"{len(shards)} shards, led by {leaders} nodes, {changed - began:.0f} s after the join; {failed} of {sent:,} puts failed"
    )
    groups = {frozenset(replica.node for replica in shard.replicas) for shard in shards}
    say(f"the shards lie on {len(groups)} different sets of nodes")
    for name, path in (("put", PUT), ("get", GET)):
        after = busiest_cpu_us(cluster, path, options)
        say(
            f"busiest node, per {name}: {before[path]:.1f} us with 3 nodes, {after:.1f} us with 6: {after / before[path]:.2f}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=["pause", "growth"], help="the part to run (default: both)")
    parser.add_argument("--megabytes", type=int, default=1000, help="size of the split shard's values (default 1,000)")
    parser.add_argument("--value-bytes", type=int, default=1000, help="size of each of its values (default 1,000)")
    parser.add_argument("--rate", type=int, default=500, help="puts a second for each shard (default 500)")
    parser.add_argument("--seconds", type=float, default=30.0, help="duration of a sample (default 30)")
    parser.add_argument("--profile", action="store_true", help="profile the busiest node of `growth` with perf")
    options = parser.parse_args()
    for part, measure, shards in (("pause", measure_pause, 2), ("growth", measure_growth, 0)):
        if options.only in (None, part):
            with scratch_directory(TOP / "build") as scratch, running(scratch, shards=shards) as cluster:
                measure(cluster, options)


if __name__ == "__main__":
    main()
