"""Measures small differences by alternating between two sides: `python -m benchmarks.cpu.pairs --help`.

The speed of a shared machine varies within minutes, by more than most code changes do. So the two sides take short
samples in alternation. The result is the mean ratio of neighbouring samples, with its 95 % confidence interval. Both
sides must be the same kind of build, compiled or interpreted.

    --old TREE     compares this tree with another: CPU time and p99 of each load, event loop lag, failover, restart, new
                   keys. `make bench-pairs OLD=TREE` installs the job queues for it. It needs valkey-benchmark
    without it     compares variants of a load in this tree: with and without a session, a TTL, a quota
"""

import argparse
import contextlib
import itertools
import math
import signal
import statistics
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import TypeVar

from benchmarks.load.loader import Requests
from benchmarks.load.messages import framed
from benchmarks.measure import prometheus
from benchmarks.measure.measurement import Measurement
from benchmarks.measure.systems import BATCH, CALL_SECONDS, GET, PUT, SHARD, Raftcache, raftcache_cluster
from benchmarks.overview.job_queues import JobQueue
from benchmarks.overview.redis_port import CALLS_PER_SCRIPT, RedisLoad
from benchmarks.overview.workloads import BY_NAME, PINNED
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite import failures, footprint, lag
from benchmarks.suite.throughput import KEYS, SEED, VALUE, Plan, fill, keys_of, random_requests, unary
from raftcache.admin.v1 import admin_pb2
from raftcache.v1 import kv_pb2, types_pb2

SAMPLE_SECONDS = 0.5
WARM_UP_SAMPLES = 3
"""The samples of each side that are discarded, because the nodes are still writing the load's keys to their databases."""
LAG_SAMPLE_SECONDS = 3.0
BATCH_PUTS, BATCHES_OUTSTANDING, BATCHES_PER_SAMPLE = 100, 8, 400
"""The puts per batch, batches in flight and batches per sample. The puts in flight fit into `limits.session_window`."""
RESTART_KEYS = 300_000
NEW_KEYS = 1_000_000
GRPC_LOADS = {
    "grpc-get-1": ("get", 1, KEYS, VALUE),
    "grpc-get-64": ("get", 64, KEYS, VALUE),
    "grpc-get-256": ("get", 256, KEYS, VALUE),
    "grpc-get-1-lease": ("get", 1, KEYS, VALUE),
    "grpc-get-64-lease": ("get", 64, KEYS, VALUE),
    "grpc-put-1": ("put", 1, KEYS, VALUE),
    "grpc-put-64": ("put", 64, KEYS, VALUE),
    "grpc-put-16k": ("put", 64, 2_000, bytes(16 << 10)),
}
"""The operation, outstanding calls, number of keys and value of each load."""
REDIS_LOADS = {
    **{
        name: BY_NAME[name]
        for name in (
            "get-1",
            "get-50",
            "get-pipelined",
            "get-50-writes",
            "get-16k",
            "get-100k",
            "set-1",
            "set-50",
            "lua-spread",
        )
    },
    "hget-50": replace(BY_NAME["get-50"], operation="hget"),
    "hset-50": replace(BY_NAME["set-50"], operation="hset"),
    "hset-many": replace(BY_NAME["set-50"], operation="hset-many"),
    "zadd-50": replace(BY_NAME["set-50"], operation="zadd"),
    "mget-50": BY_NAME["read-mget"],
    "get-1-lease": BY_NAME["get-1"],
    "get-50-lease": BY_NAME["get-50"],
    "redis-call": replace(BY_NAME["set-50"], operation="calls", clients=4),
}
LEASE_LOADS = ("get-1-lease", "get-50-lease", "grpc-get-1-lease", "grpc-get-64-lease")
"""The loads for which both clusters have `read-leases on`, and their clients at the leader."""
JOBS_PER_SAMPLE = {"celery": 100, "rq": 20, "bullmq": 100}
LOADS = (*GRPC_LOADS, *REDIS_LOADS, *JOBS_PER_SAMPLE)
LIGHT_LOADS = ("set-1", *JOBS_PER_SAMPLE)
"""The loads that leave a leader the CPU time to move to their node. They run again with this tree's clients there."""

Sample = TypeVar("Sample")
Sampler = Callable[[], float]
"""A function that takes one sample and returns its value. Lower is better."""


class InvalidSample(Exception):
    """A sample is invalid, for example because the leader changed during it."""


def mean_ratio(pairs: Sequence[tuple[float, float]]) -> tuple[float, float, float]:
    """Returns the geometric mean of second / first over at least three pairs, and the bounds of its 95 % confidence
    interval.
    """
    logarithms = [math.log(second / first) for first, second in pairs]
    student = 1.96 + 2.4 / (len(pairs) - 2)  # Student's t, within 2 %
    mean, error = statistics.fmean(logarithms), student * statistics.stdev(logarithms) / math.sqrt(len(pairs))
    return math.exp(mean), math.exp(mean - error), math.exp(mean + error)


def compare(what: str, count: int, first: Sampler, second: Sampler) -> None:
    """Takes `count` samples of each side, alternating which goes first, and prints both medians and the ratio second /
    first.
    """
    _print_ratio(what, take_pairs(count, first, second))


def take_pairs(count: int, first: Callable[[], Sample], second: Callable[[], Sample]) -> list[tuple[Sample, Sample]]:
    """Takes `count` samples of each side, alternating which goes first. A pair with an invalid sample is left out."""
    pairs = []
    for number in range(count):
        try:
            pairs.append((first(), second()) if number % 2 else (second(), first())[::-1])
        except InvalidSample as problems:
            say(f"  a pair is left out: {problems}")
    return pairs


def _print_ratio(what: str, pairs: Sequence[tuple[float, float]]) -> None:
    ratio, lo, hi = mean_ratio(pairs)
    medians = [statistics.median(side) for side in zip(*pairs, strict=True)]
    say(f"{what:52} {medians[0]:8.2f} {medians[1]:8.2f}   {ratio:.3f} ({lo:.3f} to {hi:.3f}), {len(pairs)} pairs")


def cpu_us(
    system: Raftcache,
    path: str,
    requests: Requests,
    outstanding: int,
    seconds: float = SAMPLE_SECONDS,
    operations: int = 1,
) -> float:
    """Runs a load, and returns the CPU time of all nodes per operation, in microseconds. Raises: `InvalidSample`."""
    plan = Plan(1, seconds, 0.0, system.cluster.root, lambda _: None)
    measured = unary(system, plan, "", path, requests, outstanding, operations=operations, writes=path != GET)
    if measured.problems:
        raise InvalidSample(measured.problems)
    return measured.cpu_us


# --- Two trees ------------------------------------------------------------------------------------------------------


def compare_load(name: str, old: Raftcache, new: Raftcache, count: int, *, at_leader: bool = False) -> None:
    """Compares the CPU time and the p99 of one of `LOADS`. With `at_leader`, Redis clients of `new` are at its leader."""
    by_lease = name in LEASE_LOADS
    for system in (old, new):
        system.set("read-leases", "on" if by_lease else "off")
    with (
        _prepared(name, old, at_leader=by_lease) as first,
        _prepared(name, new, at_leader=at_leader or by_lease) as second,
    ):
        take_pairs(WARM_UP_SAMPLES, first, second)
        pairs = take_pairs(count, partial(_checked, old, first), partial(_checked, new, second))
    what = f"{name}, the leader has moved" if at_leader else name
    calls = CALLS_PER_SCRIPT if name == "redis-call" else 1
    _print_ratio(f"{what}, CPU us", [(one.cpu_us / calls, other.cpu_us / calls) for one, other in pairs])
    if name not in JOBS_PER_SAMPLE:
        _print_ratio(f"{what}, p99 ms", [(one.p99_us / 1000, other.p99_us / 1000) for one, other in pairs])


@contextlib.contextmanager
def _prepared(name: str, system: Raftcache, *, at_leader: bool) -> Iterator[Callable[[], Measurement]]:
    """Yields a function that takes one sample of a load."""
    endpoint = system.redis_endpoint(at_leader=at_leader)
    if name in GRPC_LOADS:
        operation, outstanding, keys, value = GRPC_LOADS[name]
        path, requests = PUT if operation == "put" else GET, random_requests(system, operation, keys_of(keys), value)[1]
        plan = Plan(1, SAMPLE_SECONDS, 0.0, system.cluster.root, lambda _: None)
        yield partial(unary, system, plan, "", path, requests, outstanding, writes=path == PUT)
    elif name in REDIS_LOADS:
        load = RedisLoad(
            endpoint, replace(REDIS_LOADS[name], keys=min(10_000, REDIS_LOADS[name].keys), seconds=1), PINNED
        )
        load.prepare()
        yield load.sample
    else:
        with endpoint.client() as client:
            client.flushall()  # An earlier load has left jobs with the same ids.
        directory = Path(tempfile.mkdtemp(dir=system.cluster.root), name)
        with contextlib.closing(JobQueue(name, directory, {"REDIS_PORT": str(endpoint.port)})) as queue:
            sample = partial(queue.sample, JOBS_PER_SAMPLE[name], endpoint.processes)
            sample()  # The workers have started once this returns.
            yield sample


def _checked(system: Raftcache, sample: Callable[[], Measurement]) -> Measurement:
    leader, measured = system.leader_node(), sample()
    if measured.problems or system.leader_node() is not leader:
        raise InvalidSample(measured.problems or "the leader has changed")
    return measured


def trees(old: Raftcache, new: Raftcache, loads: Sequence[str], count: int, *, slow_count: int) -> None:
    """Compares two clusters under `loads`, and, if `slow_count` is not 0, on event loop lag and failover time."""
    for name in loads:
        compare_load(name, old, new, count)
        if name in LIGHT_LOADS:
            compare_load(name, old, new, count, at_leader=True)
    if slow_count:
        puts = random_requests(new, "put", keys_of(KEYS))[1]
        for what, sample in (
            ("mean lag of the event loops, puts at 256, ms", partial(_lag_ms, puts=puts)),
            ("kill -9 of the leader to the next write, s", _failover_seconds),
        ):
            compare(what, slow_count, partial(sample, old), partial(sample, new))


def _lag_ms(system: Raftcache, puts: Requests) -> float:
    before = lag.scrape(system)
    cpu_us(system, PUT, puts, lag.OUTSTANDING, LAG_SAMPLE_SECONDS)
    after = lag.scrape(system)
    return 1000 * statistics.fmean(prometheus.mean_between(before[name], after[name], lag.LAG) for name in after)


def _failover_seconds(system: Raftcache) -> float:
    (seconds,) = failures.new_leader(system, 1, lambda _: None)
    failures.healed(system)
    return seconds


# --- Variants of a load ---------------------------------------------------------------------------------------------


def variants(system: Raftcache, count: int) -> None:
    """Prints the extra CPU time that a session, a TTL and a namespace quota add to a put."""
    plain, stamped = partial(_batches_us, system, stamped=False), partial(_batches_us, system, stamped=True)
    compare("put of a batch; under a session, CPU us", count, plain, stamped)
    puts = [partial(cpu_us, system, PUT, _puts(first, ttl_ms), 64) for first, ttl_ms in ((0, None), (KEYS, 3_600_000))]
    compare("put at 64; with a TTL, CPU us", count, *puts)
    create = admin_pb2.CreateNamespaceRequest(name="limited", settings=admin_pb2.NamespaceSettings(bytes_max=1 << 40))
    system.cluster.admin(system.leader_node()).CreateNamespace(create, timeout=CALL_SECONDS)
    named = partial(cpu_us, system, PUT, _puts(0, None, create.name), 64)
    compare("put at 64; in a namespace with a quota, CPU us", count, puts[0], named)


def _puts(first: int, ttl_ms: int | None, namespace: str = "") -> Requests:
    keys = Random(SEED).sample(keys_of(KEYS // 5, first), KEYS // 5)
    puts = [kv_pb2.PutRequest(key=key, value=VALUE, ttl_ms=ttl_ms, namespace=namespace) for key in keys]
    return itertools.cycle([(0, framed(put.SerializeToString())) for put in puts])


def _batches_us(system: Raftcache, *, stamped: bool) -> float:
    stub = system.cluster.kv(system.leader_node())
    session = stub.OpenSession(kv_pb2.OpenSessionRequest(shard=SHARD), timeout=CALL_SECONDS).session
    random, keys, bodies = Random(SEED), keys_of(KEYS), []
    for first in range(1, BATCHES_PER_SAMPLE * BATCH_PUTS, BATCH_PUTS):
        batch = kv_pb2.BatchRequest()
        unacked = max(1, first - BATCHES_OUTSTANDING * BATCH_PUTS)
        for sequence, key in enumerate(random.sample(keys, BATCH_PUTS), first):
            stamp = types_pb2.SessionStamp(session=session, sequence=sequence, first_unacked=unacked)
            batch.operations.add(put=kv_pb2.PutRequest(key=key, value=VALUE, stamp=stamp if stamped else None))
        bodies.append((0, framed(batch.SerializeToString())))
    return cpu_us(system, BATCH, iter(bodies), BATCHES_OUTSTANDING, CALL_SECONDS, BATCH_PUTS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--old", type=Path, metavar="TREE", help="a directory with another `raftcache` package in it")
    parser.add_argument(
        "--pairs", type=int, default=20, help="pairs of samples for each short measurement (default 20)"
    )
    parser.add_argument(
        "--slow-pairs", type=int, default=6, help="pairs of samples for each long measurement (default 6; 0: none)"
    )
    parser.add_argument("--only", nargs="+", choices=LOADS, default=LOADS, help="the loads for --old (default: all)")
    options = parser.parse_args()
    numbers = itertools.count()
    with scratch_directory(TOP / "build") as scratch:

        @contextlib.contextmanager
        def filled(tree: Path | None, keys: int) -> Iterator[Raftcache]:
            with raftcache_cluster(scratch / str(next(numbers)), release=tree, redis=PINNED) as system:
                if keys:
                    fill(system, keys_of(keys))
                yield system

        if options.old is None:
            with filled(None, KEYS) as system:
                variants(system, options.pairs)
            return
        with filled(options.old.resolve(), KEYS) as old, filled(None, KEYS) as new:
            trees(old, new, options.only, options.pairs, slow_count=options.slow_pairs)
        if not options.slow_pairs:
            return
        with filled(options.old.resolve(), RESTART_KEYS) as old, filled(None, RESTART_KEYS) as new:
            samples = [partial(footprint.restart_all, each, keys_of(RESTART_KEYS)[-1]) for each in (old, new)]
            compare(f"kill -9 of all to serving, {RESTART_KEYS:,} keys, s", options.slow_pairs, *samples)

        def new_keys_seconds(tree: Path | None) -> float:
            with filled(tree, 0) as system:
                return fill(system, Random(SEED).sample(keys_of(NEW_KEYS), NEW_KEYS)).seconds

        samples = [partial(new_keys_seconds, tree) for tree in (options.old.resolve(), None)]
        compare(f"{NEW_KEYS:,} new keys in random order, s", options.slow_pairs, *samples)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()
