"""Compares the Redis port with Redis and with the gRPC port: `python -m benchmarks.features.redis [SECONDS]`, a minute
and a half.

Redis is one process with `appendfsync always`. raftcache is three nodes with one shard, and the load goes to its
leader. Neither evicts. The load is `redis-benchmark`: 50 clients, values of 100 bytes, 100,000 keys that all exist. The
gRPC port gets 50 calls at a time from our load generator, over one connection. The three are sampled in alternation for
about SECONDS (default 1) each, and each figure is the median of three samples.
"""

import contextlib
import csv
import shutil
import socket
import statistics
import subprocess
import sys
import time
import timeit
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import hiredis
import redis

from benchmarks.load.loader import Requests
from benchmarks.measure import usage
from benchmarks.measure.systems import GET, PUT, Raftcache
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import KEYS, VALUE, Plan, fill, random_requests, unary
from raftcache.gateway.redis.protocol.parser import RespParser
from raftcache.gateway.redis.protocol.replies import encode
from raftcache.version import BUILD
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.ports import free_port

CLIENTS, DEPTH, SAMPLES = 50, 16, 3
THROUGHPUT_MIN = {"set": 0.67, "get": 0.5}
"""The target throughput as a share of Redis', without pipelining."""
CPU_MAX = {"set": 4.0, "get": 2.5}
"""The target CPU time per command as a multiple of Redis', with pipelining."""
CPU_OF_GRPC_MAX = 1.3


class Figures(NamedTuple):
    """The throughput and the CPU time of one sample."""

    per_second: float
    cpu_us: float
    """Microseconds of CPU time per command, in the process that receives the commands."""


class Load:
    """A callable that runs `redis-benchmark` against one server, sized by the previous throughput. An error reply makes
    it fail.
    """

    def __init__(self, port: int, pid: int, options: str, seconds: float) -> None:
        self._command = f"redis-benchmark --csv -p {port} -c {CLIENTS} -d {len(VALUE)} {options}".split()
        self._pid, self._seconds = pid, seconds
        self._per_second = 10_000.0

    def __call__(self) -> Figures:
        count = CLIENTS * DEPTH * (1 + int(self._per_second * self._seconds / (CLIENTS * DEPTH)))
        before = usage.cpu_seconds(self._pid)
        (row,) = csv.DictReader(subprocess.check_output([*self._command, "-n", str(count)], text=True).splitlines())
        self._per_second = float(row["rps"])
        return Figures(self._per_second, (usage.cpu_seconds(self._pid) - before) * 1e6 / count)


def by_grpc(system: Raftcache, path: str, requests: Requests, seconds: float) -> Figures:
    plan = Plan(1, seconds, 0.0, system.cluster.root, lambda _: None)
    measured = unary(system, plan, "", path, requests, CLIENTS, writes=path == PUT)
    assert not measured.problems, measured.problems
    cpu_seconds = measured.cpu_seconds[system.leader_name()]
    return Figures(measured.operations_per_second, cpu_seconds * 1e6 / measured.operations)


def sample_all(what: str, loads: dict[str, Callable[[], Figures]]) -> list[Figures]:
    """Samples the loads in alternation after one warm-up round, and prints and returns the median of each."""
    samples = [[load() for load in loads.values()] for _ in range(1 + SAMPLES)][1:]
    medians = [Figures(*map(statistics.median, zip(*side, strict=True))) for side in zip(*samples, strict=True)]
    for name, figures in zip(loads, medians, strict=True):
        say(f"{what:22} {name:10} {figures.per_second:9,.0f} /s {figures.cpu_us:7.1f} us of CPU time")
    return medians


def judge(what: str, ratio: float, *, least: float = 0.0, most: float = float("inf")) -> None:
    wanted = f"at least {least}" if least else f"at most {most}"
    say(f"  {what}: {ratio:.2f} ({wanted}: {'met' if least <= ratio <= most else 'MISSED'})")


def set_all(port: int, keys: list[bytes]) -> None:
    with redis.Redis("127.0.0.1", port) as client:
        for first in range(0, len(keys), 1000):
            client.mset(dict.fromkeys(keys[first : first + 1000], VALUE))


@contextlib.contextmanager
def redis_server(directory: Path, keys: list[bytes]) -> Iterator[tuple[int, int]]:
    """Runs a Redis server that holds `keys`, and yields its port and process id."""
    port = free_port()
    command = f"redis-server --bind 127.0.0.1 --port {port} --appendonly yes --appendfsync always".split()
    with subprocess.Popen([*command, "--save", ""], stdout=subprocess.DEVNULL, cwd=directory) as server:
        try:
            with socket.socket() as probe:
                wait_until(lambda: probe.connect_ex(("127.0.0.1", port)) == 0, "Redis to listen")
            set_all(port, keys)
            yield port, server.pid
        finally:
            server.kill()


def side_by_side(scratch: Path, keys: list[bytes], seconds: float) -> None:
    with redis_server(scratch, keys) as other, contextlib.closing(Cluster(scratch / "nodes", shards=1)) as cluster:
        ports = {node.name: free_port() for node in cluster.nodes}
        for node in cluster.nodes:
            node.settings["listen.redis"] = f"127.0.0.1:{ports[node.name]}"
            node.settings["redis.database_bytes_max"] = 0
        cluster.start()
        system = Raftcache(cluster)
        system.settle()
        fill(system, keys)
        leader, terms = system.leader_name(), cluster.terms()
        set_all(ports[leader], keys)
        servers = {"Redis": other, "raftcache": (ports[leader], system.processes()[leader])}

        def loads(options: str) -> dict[str, Callable[[], Figures]]:
            return {name: Load(*server, f"-r {len(keys)} {options}", seconds) for name, server in servers.items()}

        for command, operation, path in (("get", "get", GET), ("set", "put", PUT)):
            native = partial(by_grpc, system, path, random_requests(system, operation, keys)[1], seconds)
            theirs, ours, grpc = sample_all(command.upper(), loads(f"-t {command}") | {"gRPC port": native})
            judge("throughput, of Redis'", ours.per_second / theirs.per_second, least=THROUGHPUT_MIN[command])
            judge("CPU time, of the gRPC port's", ours.cpu_us / grpc.cpu_us, most=CPU_OF_GRPC_MAX)
            theirs, ours = sample_all(f"{command.upper()}, pipelines of {DEPTH}", loads(f"-t {command} -P {DEPTH}"))
            judge("CPU time, of Redis'", ours.cpu_us / theirs.cpu_us, most=CPU_MAX[command])
        assert terms == cluster.terms(), "a leader changed: the figures are void"


def cost_us(function: Callable[[], object]) -> float:
    """Returns the CPU time of one call in microseconds, including the overhead of calling from interpreted code."""
    return min(timeit.repeat(function, timer=time.process_time, number=500, repeat=5)) * 1e6 / 500


def parse(parser: RespParser, data: bytes) -> None:
    parser.feed(data)
    while parser.next():
        pass


def main(seconds: float) -> None:
    if not (shutil.which("redis-server") and shutil.which("redis-benchmark")):
        sys.exit("this needs redis-server and redis-benchmark. Debian/Ubuntu: apt install redis-server")
    keys = [b"key:%012d" % number for number in range(KEYS)]  # as redis-benchmark names them
    say(f"the {BUILD} build")
    for command, reply in (((b"GET", keys[0]), VALUE), ((b"SET", keys[0], VALUE), "OK")):
        data = hiredis.pack_command(command)
        alone, piped = (cost_us(partial(parse, RespParser(), data * depth)) / depth for depth in (1, DEPTH))
        reply_us = cost_us(partial(encode, reply, 2))
        say(f"{command[0].decode()}: parser {alone:.2f} us, in a pipeline {piped:.2f} us; reply {reply_us:.2f} us")
    with scratch_directory(TOP / "build") as scratch:
        side_by_side(scratch, keys, seconds)


if __name__ == "__main__":
    main(float(sys.argv[1]) if sys.argv[1:] else 1.0)
