"""Measures restart time, memory and speed with ten million small keys in 512 MiB.

- `restart`: The time to the first read and write after three nodes are stopped or killed together and started with an
  empty page cache, with all keys and with 100,000.
- `scan`: Evictions and peak memory on three nodes, and whether a full SCAN returns every key without killing a node.
- `warm`: The CPU time of GET and SET from 50 clients on 100,000 adjacent keys, relative to the old release.
- `scattered`: The same as `warm`, but on all keys.
- `cold`: GETs and SETs per second from 32 clients on all keys, with a disk read latency of 1 ms, relative to the old
  release.
- `peers`: The restart time, memory and disk space of one node, compared with single Valkey, Kvrocks and etcd servers.

A run fails on a wrong value, an out-of-memory kill or a missed mandatory target. Speed comparisons are only reported.
Keep the following in mind when you read the results:

- The log replay time is the difference between two restarts after `kill -9`, one with 100 writes since a checkpoint and
  one with 100,000. Further checkpoints may occur during those writes, so the result states how many were replayed.
- Release 0.5.0 cannot hold the keys in 512 MiB. It therefore gets ample memory in `warm`, and both releases do in
  `scattered`. In `cold`, it gets the same memtable and page cache as the new release, plus the memory for its indexes.
- Valkey and etcd also get ample memory, whereas Kvrocks gets 512 MiB. All three are killed while idle. Valkey restarts
  from an append-only file, and the keys in etcd have no TTL.
"""

import argparse
import contextlib
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import randrange
from statistics import median

import redis

from benchmarks.cold import small_keys
from benchmarks.cold.clients import Exchange, Failures, perform_all
from benchmarks.cold.comparison import READ_US
from benchmarks.cold.peers import PEERS, Peer, first_read, loaded_peer, redis_get
from benchmarks.cold.phases import Phase
from benchmarks.cold.program import Record, absolute, parser_of, run_program, version_of
from benchmarks.cold.servers import WAIT_SECONDS_MAX, Container, LimitedCluster, Setup
from benchmarks.cold.small_keys import KEY_BYTES, VALUE_BYTES, LoadedNodes, wait_idle
from benchmarks.cpu.pairs import mean_ratio, take_pairs
from benchmarks.load.valkey_benchmark import ValkeyBenchmark
from benchmarks.measure import machine, page_cache, usage
from benchmarks.measure.programs import VALKEY_BENCHMARK, version_in
from benchmarks.run import TOP, say
from tests.framework.processes.cluster import Node

PARTS = ("restart", "scan", "warm", "scattered", "cold", "peers")
FULL_KEYS = 10_000_000
"""The number of keys for which the samples have their full size. With fewer keys, they shrink in proportion."""
BASE_KEYS = 100_000
WARM_KEYS = 100_000
WRITES_BEFORE_KILL = 100_000
RESTART_RATIO_MAX = 2
AMPLE_BYTES_PER_KEY = 1000
"""Enough memory for any of the systems to hold a key, and to cache its files too."""
IDLE_SECONDS = 3.0
CLEAN, KILLED, KILLED_AFTER_WRITES = "a clean restart", "kill -9", "kill -9 after writes"


@dataclass(frozen=True)
class Load:
    """A load of valkey-benchmark, which draws its keys uniformly."""

    name: str
    command: str
    requests: int
    """The size of a sample. For scattered SETs it fills several memtables, so that their write-back is included."""
    clients: int
    keys_max: int = sys.maxsize
    wanted: str = ""


WARM_LOADS = (
    Load("warm GET", "GET", 200_000, 50, keys_max=WARM_KEYS, wanted="at most 1.05"),
    Load("warm SET", "SET", 200_000, 50, keys_max=WARM_KEYS, wanted="at most 1.05"),
)
SCATTERED_LOADS = (
    Load("scattered GET", "GET", 200_000, 50),
    Load("scattered SET", "SET", 400_000, 50, wanted="at most 1.3"),
)
COLD_LOADS = (Load("cold GET", "GET", 30_000, 32), Load("cold SET", "SET", 120_000, 32))


@dataclass(frozen=True)
class Sample:
    """What one run of a load took for each request."""

    cpu_us: float
    seconds: float
    disk_reads: float


class Side:
    """A running cluster of one node, in a comparison of two releases."""

    def __init__(self, cluster: LimitedCluster, keys: int) -> None:
        self.cluster = cluster
        (self.container,) = cluster.containers.values()
        self.pid = cluster.nodes[0].process.pid
        self._keys = keys

    def sample(self, load: Load) -> Sample:
        """Runs a load. Its CPU time includes the work that the node does afterwards, until it is idle.

        Raises: `LoadFailed`, or `RuntimeError` if the load has missed the node's keys or the node has evicted some.
        """
        requests = max(2_000, load.requests * min(self._keys, FULL_KEYS) // FULL_KEYS)
        options = ["-n", requests, "-c", load.clients, "-r", min(load.keys_max, self._keys), "-d", VALUE_BYTES]
        command = [load.command, small_keys.RANDOM_KEY, *(["__data__"] if load.command == "SET" else [])]
        cpu_seconds, read_bytes = usage.cpu_seconds(self.pid), usage.read_bytes(self.pid)
        with ValkeyBenchmark(self.container.port, options, command) as running:
            per_second = running.report(WAIT_SECONDS_MAX).per_second
        wait_idle(self.pid, seconds=0.5)
        cpu_seconds, read_bytes = usage.cpu_seconds(self.pid) - cpu_seconds, usage.read_bytes(self.pid) - read_bytes
        if (count := _count_keys(self.container.port)) != self._keys:
            raise RuntimeError(f"{load.name}: the node has {count:,} keys instead of {self._keys:,}")
        return Sample(cpu_seconds * 1e6 / requests, 1 / per_second, read_bytes / 4096 / requests)


class ManyKeys:
    """One run."""

    def __init__(self, options: argparse.Namespace, scratch: Path, record: Record) -> None:
        self._options, self._scratch, self._record = options, scratch, record
        self._keys = options.keys
        self._limited = Setup(options.memory_mib << 20, tree=options.tree)
        self._ample = replace(self._limited, memory_bytes=(2 << 30) + AMPLE_BYTES_PER_KEY * self._keys)

    def run(self) -> None:
        parts = self._options.only
        if self._options.old:
            self._record.figure("the old release", version_of(self._options.old))
        if "restart" in parts:
            self._restart()
        if "scan" in parts:
            self._scan()
        if "warm" in parts and self._can_compare():
            self._compare_cpu(WARM_LOADS, self._limited)
        if "scattered" in parts and self._can_compare():
            self._compare_cpu(SCATTERED_LOADS, self._ample)
        if "cold" in parts and self._can_compare():
            self._cold()
        if "peers" in parts:
            self._peers()

    def _new(self, *, nodes: int, keys: int = 0) -> LoadedNodes:
        keys = keys or self._keys
        name = f"raftcache-{nodes}x{self._options.memory_mib}MiB-{keys}"
        return LoadedNodes(self._options.keep / name, keys, nodes, self._limited)

    def _old(self) -> LoadedNodes:
        setup = replace(self._ample, tree=self._options.old)
        return LoadedNodes(self._options.keep / f"old-{self._keys}", self._keys, 1, setup)

    def _firm(self, name: str, measured: float, *, most: float) -> None:
        self._record.figure(name, measured, f"at most {most}, firm" if most else "none, firm")
        if measured > most:
            self._record.problems.append(f"{name}: {measured}")

    # --- Three nodes --------------------------------------------------------------------------------------------------

    def _restart(self) -> None:
        base_keys = min(BASE_KEYS, self._keys // 10)
        few, many = (self._restart_seconds(self._new(nodes=3, keys=keys)) for keys in (base_keys, self._keys))
        for how in (CLEAN, KILLED):
            name = f"time to the first read after {how}, over that with {base_keys:,} keys"
            self._firm(name, round(many[how] / few[how], 2), most=RESTART_RATIO_MAX)

    def _restart_seconds(self, loaded: LoadedNodes) -> dict[str, float]:
        """Restarts all nodes in each way, and returns the median seconds until the first read."""
        record, keys = self._record, loaded.keys
        writes = {CLEAN: 0, KILLED: 100, KILLED_AFTER_WRITES: max(1_000, WRITES_BEFORE_KILL * self._keys // FULL_KEYS)}
        samples: dict[str, list[tuple[float, float, float]]] = {how: [] for how in writes}
        with (
            loaded.running(self._scratch, record) as cluster,
            record.phase(cluster, f"restarts with {keys:,} keys", has_outage=True) as phase,
        ):
            for _ in range(self._options.runs):
                # A clean stop takes a checkpoint, so the kill after it leaves only 100 writes to replay.
                for how, count in writes.items():
                    groups = ([randrange(keys) for _ in range(100)] for _ in range(count // 100))
                    perform_all(cluster.ready_ports()[0], phase, map(small_keys.setting, groups))
                    samples[how].append(_restart_all(cluster, Node.stop if how == CLEAN else Node.kill, keys, phase))
        seconds = {}
        for how, taken in samples.items():
            seconds[how], write_seconds, replayed = map(median, zip(*taken, strict=True))
            lo, hi = min(taken)[0], max(taken)[0]
            record.figure(
                f"seconds to the first read after {how}, {keys:,} keys", f"{seconds[how]:.2f} ({lo:.2f} to {hi:.2f})"
            )
            record.figure("the same to the first write", round(write_seconds, 2))
        replay = seconds[KILLED_AFTER_WRITES] - seconds[KILLED]
        record.figure(f"seconds of log replay, {keys:,} keys", f"{replay:.2f} for {replayed:,.0f} commands")
        return seconds

    def _scan(self) -> None:
        record, nodes = self._record, self._new(nodes=3)
        loaded, seen = nodes.load(self._scratch, record), bytearray(self._keys)
        with nodes.running(self._scratch, record) as cluster:
            port = cluster.ready_ports()[0]
            # A node that is killed ends the scan by a timeout.
            with record.phase(cluster, "full SCAN") as phase, contextlib.suppress(TimeoutError):
                perform_all(port, phase, _scanning(seen), clients=1)
            alive = [node for node in cluster.nodes if node.running]
            evictions = loaded.evictions + sum(node.metric("raftcache_namespace_evictions_total") for node in alive)
        self._firm("evictions, from the loading on", int(evictions), most=0)
        self._firm("nodes killed by a full SCAN", len(cluster.nodes) - len(alive), most=0)
        self._firm("keys that the SCAN has not returned", seen.count(0), most=0)
        record.figure("keys a second of the SCAN", round(seen.count(1) / phase.seconds))
        for what, peak in (("loading", loaded.peak_memory_bytes), ("SCAN", phase.peak_memory_bytes)):
            record.figure(f"peak memory of a node during the {what}, without the page cache, MiB", peak >> 20)

    # --- One node beside one of an older release ----------------------------------------------------------------------

    def _can_compare(self) -> bool:
        problem = VALKEY_BENCHMARK.problem() if self._options.old else "warm, scattered and cold need --old"
        if problem and problem not in self._record.skipped:
            self._record.skipped.append(problem)
        return not problem

    @contextlib.contextmanager
    def _sides(self, *, old: Setup, new: Setup) -> Iterator[tuple[Side, Side]]:
        """Yields the old and the new node, once both have finished the work that follows a start."""
        both = {self._old(): old, self._new(nodes=1): new}
        with contextlib.ExitStack() as stack:
            for loaded in both:
                loaded.load(self._scratch, self._record)
            sides = []
            for loaded, setup in both.items():
                say(f"starting {loaded.directory.name} ...")
                sides.append(Side(stack.enter_context(loaded.running(self._scratch, self._record, setup)), self._keys))
                wait_idle(sides[-1].pid, seconds=IDLE_SECONDS)
            yield sides[0], sides[1]

    def _compare_cpu(self, loads: tuple[Load, ...], new: Setup) -> None:
        """The old node has ample memory. The files of each node that has are locked into the page cache."""
        with self._sides(old=self._old().setup, new=new) as sides:
            with_ample_memory = sides if new is self._ample else sides[:1]
            files = [path for side in with_ample_memory for path in side.container.data.rglob("data.mdb")]
            with page_cache.resident(files):
                for load in loads:
                    cpu, _ = self._compare(load, *sides)
                    self._record.figure(f"CPU time of a {load.name}, over the old release's", cpu, load.wanted)

    def _cold(self) -> None:
        """Both nodes get the same memtable and page cache. The old one has the memory of its indexes on top."""
        disk_bytes = 10 * self._keys * (KEY_BYTES + VALUE_BYTES) + (4 << 30)
        limited = replace(self._limited, slow_disk_bytes=disk_bytes)
        unaware = replace(self._old().setup, slow_disk_bytes=disk_bytes, hidden_limit_for=limited.memory_bytes)
        with self._sides(old=unaware, new=limited) as (old, new):

            def share_alike() -> None:
                cache_bytes = limited.memory_bytes - new.container.memory.used_bytes()
                old.container.memory.resize(old.container.memory.used_bytes() + cache_bytes)

            old.container.disk.read_us = new.container.disk.read_us = READ_US
            for load in COLD_LOADS:
                _, rate = self._compare(load, old, new, prepare=share_alike)
                self._record.figure(f"{load.name}s a second, over the old release's", rate, "at least 1")

    def _compare(self, load: Load, old: Side, new: Side, prepare: Callable[[], None] = lambda: None) -> tuple[str, str]:
        """Takes pairs of samples after one to warm up, and returns the ratios of the CPU times and of the rates."""

        def sample(side: Side) -> Sample:
            prepare()
            return side.sample(load)

        say(f"{load.name} ...")
        pairs = take_pairs(1 + self._options.pairs, partial(sample, old), partial(sample, new))[1:]
        for name, side, samples in zip(("old", "new"), (old, new), zip(*pairs, strict=True), strict=True):
            self._record.workloads.append(
                {
                    "load": load.name,
                    "release": name,
                    "keys/s": round(1 / median(each.seconds for each in samples)),
                    "CPU us/key": round(median(each.cpu_us for each in samples), 1),
                    "disk reads/key": round(median(each.disk_reads for each in samples), 2),
                    "memory, MiB": side.container.memory.used_bytes() >> 20,
                }
            )
        cpu = mean_ratio([(first.cpu_us, second.cpu_us) for first, second in pairs])
        rate = mean_ratio([(second.seconds, first.seconds) for first, second in pairs])
        return "{:.2f} ({:.2f} to {:.2f})".format(*cpu), "{:.2f} ({:.2f} to {:.2f})".format(*rate)

    # --- One node beside other systems --------------------------------------------------------------------------------

    def _peers(self) -> None:
        with self._new(nodes=1).running(self._scratch, self._record) as cluster:
            (node,), (container,) = cluster.nodes, cluster.containers.values()

            def restart(*, cleanly: bool) -> float:
                return _restart_all(cluster, Node.stop if cleanly else Node.kill, self._keys, phase)[0]

            phase = Phase(name="raftcache", has_outage=True)
            self._measure_peer(phase, container, restart, lambda: node.process.pid)
        for peer in PEERS:
            if problem := peer.program.problem():
                self._record.skipped.append(problem)
            else:
                self._peer(peer)

    def _peer(self, peer: Peer) -> None:
        setup, kept = self._ample if peer.needs_ample_memory else self._limited, f"{peer.name.lower()}-{self._keys}"
        phase = Phase(name=peer.name)
        self._record.figure(
            f"{peer.name}: version", version_in(machine.first_line([peer.program.command, "--version"]))
        )
        with loaded_peer(peer, self._keys, setup, kept=self._options.keep / kept, scratch=self._scratch) as server:

            def start() -> float:
                server.container.drop_cache()
                began = time.monotonic()
                server.start()
                first_read(server.get, randrange(self._keys), phase)
                return time.monotonic() - began

            def restart(*, cleanly: bool) -> float:
                server.end(cleanly=cleanly)
                return start()

            start()
            self._measure_peer(phase, server.container, restart, lambda: server.process.pid)

    def _measure_peer(
        self, phase: Phase, container: Container, restart: Callable[..., float], pid: Callable[[], int]
    ) -> None:
        say(f"restarts of one {phase.name} ...")
        record, runs = self._record, range(self._options.runs)
        for how in (CLEAN, KILLED):
            seconds = median(restart(cleanly=how == CLEAN) for _ in runs)
            record.figure(f"{phase.name}, one server: seconds to the first read after {how}", round(seconds, 2))
        began = time.monotonic()
        wait_idle(pid(), seconds=IDLE_SECONDS)
        record.figure(f"{phase.name}: further seconds until it is idle", round(time.monotonic() - began - IDLE_SECONDS))
        record.figure(f"{phase.name}: memory then, without the page cache, MiB", container.memory.used_bytes() >> 20)
        record.figure(f"{phase.name}: disk space, MiB", container.disk_bytes() >> 20)
        record.problems += phase.problems()


def _restart_all(
    cluster: LimitedCluster, end: Callable[[Node], object], keys: int, failures: Failures
) -> tuple[float, float, float]:
    """Ends all nodes, and starts them with an empty page cache. Returns the seconds until the first read and until the
    first write, and the number of commands that were replayed.
    """
    cluster.take_all_down(end)
    for container in cluster.containers.values():
        container.drop_cache()
    began, node = time.monotonic(), cluster.nodes[0]
    for each in cluster.nodes:
        each.start(wait=False)
    first_read(partial(redis_get, cluster.port_of(node)), randrange(keys), failures)
    read_seconds = time.monotonic() - began
    perform_all(cluster.port_of(node), failures, iter([small_keys.setting([randrange(keys)])]), clients=1)
    write_seconds = time.monotonic() - began
    cluster.live.update(cluster.containers)
    cluster.wait_healthy()
    return read_seconds, write_seconds, node.metric("raftcache_raft_proposals_applied_total", shard="1")


def _scanning(seen: bytearray) -> Iterator[Exchange]:
    """Yields the calls of a full SCAN, for one client, and sets `seen` to 1 at the number of each key."""
    cursors = [b"0"]

    def advance(replies: list[object]) -> list[bytes]:
        cursor, keys = replies[0]
        cursors.extend([cursor] if cursor != b"0" else [])
        for key in keys:
            seen[int(key.partition(b":")[2])] = 1
        return []

    while cursors:
        yield Exchange([("SCAN", cursors.pop(), "COUNT", 1000)], advance)


def _count_keys(port: int) -> int:
    with redis.Redis("127.0.0.1", port) as client:
        return client.dbsize()


def main() -> int:
    parser = parser_of(__doc__, memory_mib=512)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="the parts to run")
    parser.add_argument("--keys", type=int, default=FULL_KEYS, help="number of keys")
    parser.add_argument(
        "--old", type=absolute, help="the tree of the release to compare with, in the same kind of build"
    )
    parser.add_argument("--keep", type=absolute, default=TOP / "build/many-keys", help="where loaded data is kept")
    parser.add_argument("--runs", type=int, default=5, help="restarts of each kind")
    parser.add_argument("--pairs", type=int, default=8, help="pairs of samples of each load; at least 3")
    options = parser.parse_args()
    if options.pairs < 3:
        parser.error("a confidence interval needs at least 3 pairs")
    return run_program(options, lambda *arguments: ManyKeys(*arguments).run())


if __name__ == "__main__":
    sys.exit(main())
