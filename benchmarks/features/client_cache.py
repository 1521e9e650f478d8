"""Reads from a client's own memory, and what writers pay: `python -m benchmarks.features.client_cache [CHART.svg]`.

It takes about five minutes, and needs `etcd` and `valkey-server`. In the mixed load, one Python thread reads 10,000
keys uniformly through one client, and writes through another. The read after each write is of the written key, which is
the likeliest to be stale. All systems sync every write; Valkey has no replicas.
"""

import contextlib
import itertools
import multiprocessing
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import patch

import grpc
import redis
from redis.cache import CacheConfig
from redis.connection import CacheProxyConnection

from benchmarks.cpu.pairs import compare
from benchmarks.load import messages
from benchmarks.load.loader import run_unary
from benchmarks.measure import usage
from benchmarks.measure.systems import Etcd, Raftcache, etcd_cluster, raftcache_cluster
from benchmarks.measure.valkey import valkey_servers
from benchmarks.report.drawing import Chart, Line, NamedTicksChart, write_svg
from benchmarks.run import TOP, say, scratch_directory
from raftcache import Cache, Client, ops
from tests.framework.processes.cluster import wait_until

KEYS = [f"hot:{number}" for number in range(10_000)]
VALUE = bytes(100)
READS_PER_WRITE = (9, 99, 999)
SECONDS = 5.0
TIMEOUT_SECONDS = 60.0


@dataclass(frozen=True)
class MixedLoadTarget:
    """One system under the mixed load, with a client that reads and another that writes."""

    name: str
    colour: str
    get: Callable[[str], bytes]
    put: Callable[[str, bytes], object]
    warm: Callable[[], object] | None = None
    """Fills the reading client's cache, if it has one."""


def run_mixed_load(target: MixedLoadTarget, reads_per_write: int, seconds: float) -> tuple[float, int]:
    """Returns the reads per second, and how many of them missed a write that had been acknowledged."""
    chance, written, reads, stale = random.Random(reads_per_write), dict[str, bytes](), 0, 0
    keys, began = itertools.cycle(chance.choices(KEYS, k=200_003)), time.perf_counter()
    while not reads or time.perf_counter() - began < seconds:
        batch = list(itertools.islice(keys, reads_per_write))
        written[batch[0]] = b"%0100d" % time.monotonic_ns()
        target.put(batch[0], written[batch[0]])
        for key in batch:
            value = target.get(key)
            stale += written.get(key, value) != value
        reads += reads_per_write
    return reads / (time.perf_counter() - began), stale


def fill_cache(client: Client, keys: list[str]) -> None:
    """Reads `keys` until the client has a copy of each."""

    def has_all() -> bool:
        misses = client.cache_stats().misses
        client.get_many(keys)
        return misses == client.cache_stats().misses

    wait_until(has_all, "copies of all keys", 2 * TIMEOUT_SECONDS)


def reads_per_cpu_second(get: Callable[[str], object], count: int) -> float:
    """Returns the median rate of five samples of `count` random reads, by the CPU time of this whole process."""
    keys, rates = random.Random(1).choices(KEYS, k=count), []
    for _ in range(5):
        began = time.process_time()
        for key in keys:
            get(key)
        rates.append(count / (time.process_time() - began))
    return statistics.median(rates)


def etcd_target(etcd: Etcd, channel: grpc.Channel) -> MixedLoadTarget:
    """Writes all keys to etcd, and returns it as a target whose calls go through `channel`."""
    get, put, txn = map(channel.unary_unary, (etcd.get_path, etcd.put_path, messages.ETCD_TXN))
    for at in range(0, len(KEYS), 100):
        txn(messages.etcd_txn_of_puts([(key.encode(), VALUE) for key in KEYS[at : at + 100]]))
    return MixedLoadTarget(
        "etcd",
        "#d1495b",
        lambda key: dict(messages.fields(dict(messages.fields(get(etcd.get_message(key.encode()))))[2]))[5],
        lambda key, value: put(etcd.put_message(key.encode(), value)),
    )


def measure_reads(ours: Raftcache, writer: Client, scratch: Path) -> Chart:
    """Prints the rates of hits and of the mixed loads, and returns the chart of the latter."""
    with (
        etcd_cluster(scratch / "etcd") as etcd,
        grpc.insecure_channel(etcd.leader()) as channel,
        valkey_servers(scratch / "valkey", replicas=0) as valkey,
        valkey.client() as plain,
        # redis-py would refuse its cache, because the server's name is not "redis".
        patch.object(CacheProxyConnection, "DEFAULT_SERVER_NAME", "valkey"),
        redis.Redis("127.0.0.1", valkey.port, protocol=3, cache_config=CacheConfig(2 * len(KEYS))) as tracking,
        Client(ours.cluster.endpoints, timeout=TIMEOUT_SECONDS) as uncached,
        Client(ours.cluster.endpoints, timeout=TIMEOUT_SECONDS, cache=Cache()) as cached,
    ):
        plain.mset(dict.fromkeys(KEYS, VALUE))
        theirs = reads_per_cpu_second(plain.get, 10_000)
        say(f"redis-py: {theirs:,.0f} reads per CPU second")
        for ttl in (3600, None):
            with Client(ours.cluster.endpoints, timeout=TIMEOUT_SECONDS, cache=Cache()) as client:
                writer.batch([ops.put(key, VALUE, ttl=ttl) for key in KEYS])
                fill_cache(client, KEYS)
                rate = reads_per_cpu_second(client.get, 1_000_000)
            say(f"hits with ttl={ttl}: {rate:,.0f} reads per CPU second, {rate / theirs:.0f} times redis-py's")
        targets = [
            MixedLoadTarget("raftcache", "#1f6fb4", lambda key: uncached.get(key).value, writer.put),
            etcd_target(etcd, channel),
            MixedLoadTarget("Valkey", "#3a7d44", plain.get, plain.set),
            MixedLoadTarget(
                "Valkey, redis-py's cache", "#3a7d44", tracking.get, plain.set, lambda: [*map(tracking.get, KEYS)]
            ),
            MixedLoadTarget(
                "raftcache, Cache",
                "#1f6fb4",
                lambda key: cached.get(key).value,
                writer.put,
                lambda: fill_cache(cached, KEYS),
            ),
        ]
        lines = [_line_of(target) for target in targets]
        say(str(cached.cache_stats()))
    lines.sort(key=lambda line: -line.points[-1][1])
    ticks = [(reads, f"{100 * reads / (reads + 1):g} %") for reads in READS_PER_WRITE]
    return NamedTicksChart("One Python thread, 10,000 keys", "share of reads", "reads per second", lines, x_ticks=ticks)


def _line_of(target: MixedLoadTarget) -> Line:
    points, stale = [], 0
    for reads_per_write in READS_PER_WRITE:
        if target.warm is not None:
            target.warm()
        rate, its_stale = run_mixed_load(target, reads_per_write, SECONDS)
        say(f"{target.name}, {reads_per_write} reads per write: {rate:,.0f} reads/s, {its_stale} stale")
        points.append((reads_per_write, round(rate)))
        stale += its_stale
    return Line(f"{target.name}\n{stale:,} stale reads", points, target.colour, "solid" if target.warm else "dashed")


def _hold(endpoints: str, keys: list[str], parent: Connection) -> None:
    with Client(endpoints, timeout=TIMEOUT_SECONDS, cache=Cache()) as client:
        fill_cache(client, keys)
        parent.send(None)
        parent.recv()
        parent.send(client.cache_stats().recalls)


@contextlib.contextmanager
def idle_holder(ours: Raftcache, keys: list[str], *, recalls: int = 0) -> Iterator[None]:
    """Runs another process that has copies of `keys` and reads nothing. It must get exactly `recalls` recalls."""
    here, there = multiprocessing.Pipe()
    context = multiprocessing.get_context("spawn")
    process = context.Process(target=_hold, args=(ours.cluster.endpoints, keys, there), daemon=True)
    process.start()
    there.close()
    here.recv()
    yield
    here.send(None)
    assert recalls == here.recv(), "the holder did not keep its copies"
    process.join()


def seconds_of_put(writer: Client, key: str) -> float:
    """Returns how long one put of `key` takes, with its retries."""
    began = time.perf_counter()
    writer.put(key, VALUE)
    return time.perf_counter() - began


def measure_writes(ours: Raftcache, writer: Client) -> None:
    """Prints what a write of a held key takes, and what the copies cost the writes of other keys."""
    held = [f"held:{number}" for number in range(1000)]
    with idle_holder(ours, held, recalls=len(held)):
        pairs = [(seconds_of_put(writer, f"not {key}"), seconds_of_put(writer, key)) for key in held]
    plain, recalled = (1000 * statistics.median(each) for each in zip(*pairs, strict=True))
    say(f"put p50: plain {plain:.2f} ms, of a held key {recalled:.2f} ms: {recalled / plain:.2f} times")
    bodies = [(0, messages.framed(ours.put_message(b"other:%d" % number, VALUE))) for number in range(10_000)]

    def cpu_us_per_put(keys: list[str]) -> float:
        with idle_holder(ours, keys):
            revision, cpu = ours.read(b"k")[1], sum(map(usage.cpu_seconds, ours.processes().values()))
            run_unary([ours.leader()], ours.put_path, itertools.cycle(bodies), outstanding=64, seconds=SECONDS / 2)
            cpu = sum(map(usage.cpu_seconds, ours.processes().values())) - cpu
            return 1e6 * cpu / (ours.read(b"k")[1] - revision)

    what = "CPU us of all nodes per put of other keys: no copies; 10,000 copies"
    compare(what, 10, lambda: cpu_us_per_put([]), lambda: cpu_us_per_put(KEYS))


def measure_failover(ours: Raftcache, writer: Client) -> None:
    """Kills the leader, and prints how long a write to a slot with copies waits, and one to another slot."""
    with idle_holder(ours, ["cached"]), ThreadPoolExecutor(2) as pool:
        ours.leader_node().kill()
        other, cached = pool.map(lambda key: seconds_of_put(writer, key), ["other", "cached"])
    say(f"after the leader's death: {other:.2f} s, to a cached slot {cached:.2f} s: {cached - other:.2f} s longer")


def main(chart_path: Path) -> None:
    with (
        scratch_directory(TOP / "build") as scratch,
        raftcache_cluster(scratch / "ours") as ours,
        Client(ours.cluster.endpoints, timeout=TIMEOUT_SECONDS) as writer,
    ):
        write_svg([measure_reads(ours, writer, scratch)], chart_path)
        measure_writes(ours, writer)
        measure_failover(ours, writer)


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else TOP / "build" / "client-cache.svg")
