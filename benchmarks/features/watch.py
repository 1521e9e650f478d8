"""What watchers wait for, and what they cost: `python -m benchmarks.features.watch [SECONDS]`, about two minutes.

Lag: from sending a put to its event at a follower, while another process keeps 64 puts of other keys outstanding; ours and etcd's.
Cost: CPU time of the leader and of the watchers' node per put, with one put at a time, each waited for by all its watchers.
"""

import contextlib
import itertools
import multiprocessing
import statistics
import sys
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import grpc

from benchmarks.cpu.pairs import compare
from benchmarks.load.loader import run_unary
from benchmarks.load.messages import field, framed
from benchmarks.measure import usage
from benchmarks.measure.systems import Etcd, Raftcache, etcd_cluster, etcd_installed, raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import VALUE, keys_of
from raftcache.v1.watch_pb2 import WatchCreate, WatchRequest

HOT = b"watched"
OUTSTANDING = 64
CONNECTIONS = 100
PAIRS = 6
DEADLINE_SECONDS = 120


def channel_to(address: str) -> Any:
    """Returns a gRPC channel with a TCP connection of its own."""
    return grpc.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)])


@contextlib.contextmanager
def watching(system: Raftcache | Etcd, keys: list[bytes]) -> Iterator[Iterator[bytes]]:
    """Opens one watch stream at a follower with a watcher for each key, and yields its responses once all are
    confirmed.
    """
    if isinstance(system, Etcd):
        path, requests = "/etcdserverpb.Watch/Watch", [field(1, field(1, key)) for key in keys]
    else:
        creates = [WatchRequest(watch_id=number, create=WatchCreate(key=key)) for number, key in enumerate(keys)]
        path, requests = "/raftcache.v1.KvService/Watch", [create.SerializeToString() for create in creates]
    with channel_to(system.follower()) as channel:
        stream = channel.stream_stream(path)(iter(requests), timeout=DEADLINE_SECONDS)
        for _ in keys:
            next(stream)
        yield stream


def lags_ms(system: Raftcache | Etcd, streams: list[Iterator[bytes]], seconds: float) -> list[float]:
    """Puts the watched key repeatedly, and returns the time from each put until its last watcher had the event.

    `streams` lists a stream once for each of its watchers of that key.
    """
    lags: list[float] = []
    with channel_to(system.leader()) as channel:
        put, ends = channel.unary_unary(system.put_path), time.monotonic() + seconds
        while (sent := time.monotonic()) < ends:
            value = b"%0100d" % len(lags)
            pending = put.future(system.put_message(HOT, value), timeout=DEADLINE_SECONDS)
            for stream in streams:
                response = next(stream)
                assert value in response, f"not the event that is due: {response!r}"
            lags.append(1000 * (time.monotonic() - sent))
            pending.result()
    return lags


def load(address: str, path: str, bodies: list[tuple[int, bytes]]) -> None:
    run_unary([address], path, itertools.cycle(bodies), outstanding=OUTSTANDING, seconds=DEADLINE_SECONDS)


def lag_p99_ms(system: Raftcache | Etcd, seconds: float) -> float:
    bodies = [(0, framed(system.put_message(key, VALUE))) for key in keys_of(10_000)]
    loader = multiprocessing.get_context("spawn").Process(target=load, args=(system.leader(), system.put_path, bodies))
    idle = system.read(HOT)[1]
    loader.start()
    try:
        while (first := system.read(HOT)[1]) < idle + 1_000 and loader.is_alive():
            time.sleep(0.1)
        with watching(system, [HOT]) as stream:
            lags = lags_ms(system, [stream], seconds)
        assert loader.is_alive(), "the load ended early"
        rate = (system.read(HOT)[1] - first) / seconds
    finally:
        loader.kill()
        loader.join()
    p50, p99 = statistics.median(lags), statistics.quantiles(lags, n=100, method="inclusive")[-1]
    say(f"{system.name}: lag p50 {p50:.1f} ms, p99 {p99:.1f} ms of {len(lags)} events, at {rate:,.0f} puts/s")
    return p99


def cost(system: Raftcache, what: str, keys: list[bytes], seconds: float) -> None:
    pids = {node.address: system.processes()[node.name] for node in system.cluster.nodes}
    both = pids[system.leader()], pids[system.follower()]
    with contextlib.ExitStack() as stack:
        streams = []
        for share in filter(None, (keys[at::CONNECTIONS] for at in range(CONNECTIONS))):
            streams += [stack.enter_context(watching(system, share))] * share.count(HOT)
        before = {pid: usage.cpu_seconds(pid) for pid in both}
        puts = len(lags_ms(system, streams, seconds))
        leader, follower = (1e6 * (usage.cpu_seconds(pid) - before[pid]) / puts for pid in both)
    say(f"{what:34} CPU us per put: leader {leader:6.0f}, the watchers' node {follower:6.0f} ({puts} puts)")


def main(seconds: float) -> None:
    with scratch_directory(TOP / "build") as scratch, raftcache_cluster(scratch / "ours") as ours:
        cost(ours, "no watcher", [], seconds)
        cost(ours, "1 watcher", [HOT], seconds)
        cost(ours, "10,000 watchers of a key each", [HOT, *keys_of(9_999)], seconds)
        cost(ours, "1,000 watchers of one key", [HOT] * 1_000, seconds)
        if not etcd_installed():
            lag_p99_ms(ours, seconds)
            say("etcd is not installed: no comparison")
            return
        with etcd_cluster(scratch / "etcd") as etcd:
            samples = [partial(lag_p99_ms, system, seconds) for system in (etcd, ours)]
            compare("lag p99 of etcd; ours, ms", PAIRS, *samples)


if __name__ == "__main__":
    main(float(sys.argv[1]) if sys.argv[1:] else 5.0)
