"""Measures raftcache beside Kvrocks, with data of four times the memory and disks that read in 1 ms.

- `strings`: GET and SET from 32 clients, and 16 pipelines of 100 SETs, on one node. Another client reads a hot key.
- `hashes`: HGET and HSET from 32 clients, on an additional 256 MiB of hashes with 100 fields each.
- `scan`: The time until SCAN returns its first key, and its speed after that.
- `kvrocks`: The same loads on Kvrocks.
- `verification`: The number of bytes that a node reads when it starts with an empty page cache.
- `space`: The extra disk space that an idle node needs to send a backup or a snapshot. The run fails if this exceeds 5%
  of the database file.
- `stability`: The loads of `strings` on three nodes, followed by the restart of a follower under a light load.

Reduce `--megabytes` only to check that the benchmark works, because a smaller data set stays in memory and may fail the
part `space`.
"""

import argparse
import contextlib
import sys
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from random import randrange

from benchmarks.cold import dataset
from benchmarks.cold.clients import Clients, Exchange, Failures, load, perform_all
from benchmarks.cold.dataset import FIELD_BYTES, FIELDS_PER_HASH, KEYS_PER_EXCHANGE
from benchmarks.cold.phases import Phase
from benchmarks.cold.program import Record, parser_of, run_program
from benchmarks.cold.servers import Container, LimitedCluster, Setup, kvrocks
from benchmarks.measure import usage
from benchmarks.measure.programs import KVROCKS
from benchmarks.measure.statistics import median_of
from benchmarks.run import say
from tests.framework.processes.cluster import Node, wait_until
from tests.framework.resources import drop_pages, loop_faults

LOAD_PARTS = ("strings", "hashes", "scan")
PARTS = (*LOAD_PARTS, "verification", "kvrocks", "space", "stability")
READ_US = 1000
CLIENTS = 32
PIPELINES = 16
EXTRA_SPACE_MAX = 0.05
FIRST_SCAN_SECONDS_MAX = 300.0
PIPELINED_SET = "pipelined SET"
RATE, FAULTS, HOT = "keys/s", "loop faults/key", "hot key, ms"


class Workloads:
    """The loads. Each draws its keys uniformly, and a SET stores the value that the key already has."""

    def __init__(self, data_bytes: int) -> None:
        self.keys = dataset.keys_in(data_bytes)
        self.hashes = data_bytes // 4 // (FIELDS_PER_HASH * FIELD_BYTES)
        self.scanned_keys = 0
        self._cursor = b"0"
        read = dataset.Overwrites(self.keys).read
        self.hot = Clients(1, lambda: read([0]), pause_seconds=0.02)
        self.of_strings = {
            "GET": Clients(CLIENTS, lambda: read(self._draw(1))),
            "SET": Clients(CLIENTS, lambda: dataset.setting(self._draw(1))),
            PIPELINED_SET: Clients(PIPELINES, lambda: dataset.setting(self._draw(KEYS_PER_EXCHANGE))),
        }
        self.of_hashes = {"HGET": Clients(CLIENTS, self._hget), "HSET": Clients(CLIENTS, self._hset)}

    def _draw(self, count: int) -> list[int]:
        return [randrange(self.keys) for _ in range(count)]

    def _draw_field(self) -> tuple[bytes, int, bytes]:
        number, name = randrange(self.hashes), randrange(FIELDS_PER_HASH)
        return dataset.hash_of(number), name, dataset.field_value_of(number, name)

    def _hget(self) -> Exchange:
        key, name, value = self._draw_field()
        return Exchange([("HGET", key, name)], lambda replies: [] if replies == [value] else [key])

    def _hset(self) -> Exchange:
        key, name, _ = self._draw_field()
        # A server may skip an HSET that changes nothing.
        value = dataset.field_value_of(randrange(1 << 60), name)
        return Exchange([("HSET", key, name, value)], lambda replies: [] if replies == [0] else [key])

    def scan(self) -> Exchange:
        def advance(replies: list[object]) -> list[bytes]:
            self._cursor, keys = replies[0]
            self.scanned_keys += len(keys)
            return []

        return Exchange([("SCAN", self._cursor, "COUNT", KEYS_PER_EXCHANGE)], advance)

    def begin_scan(self, port: int, failures: Failures) -> str:
        """Scans until a key is returned. Returns the seconds, as text."""
        began = time.monotonic()
        with load([port], failures, Clients(1, self.scan)), contextlib.suppress(TimeoutError):
            wait_until(lambda: self.scanned_keys > 0, "a key", FIRST_SCAN_SECONDS_MAX)
        return f"{'' if self.scanned_keys else 'over '}{time.monotonic() - began:.1f}"


class Comparison:
    """One run. Only one system is alive at a time."""

    def __init__(self, options: argparse.Namespace, scratch: Path, record: Record) -> None:
        self._parts, self._seconds = set(options.only), options.seconds
        self._scratch, self._record = scratch, record
        self._data_bytes = options.megabytes * 10**6
        # The disk has space for the log and for a second copy, so that a tree which makes one can be measured.
        self._setup = Setup(options.memory_mib << 20, 4 * self._data_bytes + (1 << 30), options.tree)

    def run(self) -> None:
        if self._parts & {*LOAD_PARTS, "verification"}:
            self._one_node()
        if "kvrocks" in self._parts:
            self._kvrocks()
        self._compare()
        if self._parts & {"space", "stability"}:
            self._three_nodes()

    # --- One server ---------------------------------------------------------------------------------------------------

    def _one_node(self) -> None:
        with contextlib.ExitStack() as stack:
            cluster = LimitedCluster(stack, self._scratch / "alone", self._setup, nodes=1)
            (node,), (container,) = cluster.nodes, cluster.containers.values()
            self._measure_server(
                "raftcache", container, node.process.pid, lambda name: self._record.phase(cluster, f"1 node: {name}")
            )
            if "verification" in self._parts:
                self._verification(cluster, node, container)

    def _kvrocks(self) -> None:
        if problem := KVROCKS.problem():
            self._record.skipped.append(problem)
            return
        say("Kvrocks ...")
        phase = Phase(name="Kvrocks")
        with kvrocks(self._scratch / "kvrocks", self._setup) as (container, pid):
            self._measure_server("Kvrocks", container, pid, lambda _: contextlib.nullcontext(phase))
        self._record.problems += phase.problems()

    def _measure_server(
        self, system: str, container: Container, pid: int, phase: Callable[[str], contextlib.AbstractContextManager]
    ) -> None:
        workloads, chosen, rows = Workloads(self._data_bytes), {}, {}
        with phase("fill") as failures:
            if "hashes" in self._parts:
                perform_all(container.port, failures, dataset.filling_hashes(workloads.hashes))
                chosen |= workloads.of_hashes
            perform_all(container.port, failures, dataset.filling_strings(workloads.keys))
            _slow_down_when_idle(container)
        if "strings" in self._parts:
            chosen |= workloads.of_strings
        # Reads come first, so that they meet no compaction or checkpoint.
        for name in sorted(chosen, key=lambda name: "SET" in name):
            with phase(name) as failures:
                rows[name] = self._sample(container, pid, failures, workloads, chosen[name])
        if "scan" in self._parts:
            self._cool_small_data(container, pid)
            with phase("SCAN") as failures:
                self._record.figure(
                    f"seconds until SCAN returns a key, {system}", workloads.begin_scan(container.port, failures)
                )
                if workloads.scanned_keys:
                    rows["SCAN"] = self._sample(container, pid, failures, workloads, Clients(1, workloads.scan))
        no_event_loop = {FAULTS: "-"} if system == "Kvrocks" else {}
        self._record.workloads += [{"load": name, "system": system} | row | no_event_loop for name, row in rows.items()]

    def _sample(
        self, container: Container, pid: int, failures: Failures, workloads: Workloads, clients: Clients
    ) -> dict[str, object]:
        """Runs a load after a warm-up, and returns its figures."""

        def counters() -> tuple[float, ...]:
            return (
                time.monotonic(),
                workloads.scanned_keys,
                container.disk.reads,
                loop_faults(pid),
                usage.cpu_seconds(pid),
            )

        with load([container.port], failures, clients):
            time.sleep(self._seconds / 3)
        self._cool_small_data(container, pid)
        before = counters()
        with load([container.port], failures, clients, workloads.hot) as (cold_ns, hot_ns):
            time.sleep(self._seconds)
        seconds, scanned, reads, faults, cpu = (now - then for now, then in zip(counters(), before, strict=True))
        keys = scanned or len(cold_ns) * len(clients.next_exchange().commands)
        return {
            RATE: round(keys / seconds),
            "median, ms": round(median_of(cold_ns) / 1e6, 1),
            HOT: round(median_of(hot_ns) / 1e6, 1),
            "disk reads/key": round(reads / max(1, keys), 2),
            FAULTS: round(faults / max(1, keys), 3),
            "CPU us/key": round(cpu * 1e6 / max(1, keys)),
        }

    def _cool_small_data(self, container: Container, pid: int) -> None:
        """Lets a trial with data that fits into memory at least begin cold."""
        if self._data_bytes < self._setup.memory_bytes:
            drop_pages(pid)
            container.drop_cache()

    def _verification(self, cluster: LimitedCluster, node: Node, container: Container) -> None:
        cluster.take_down(node, Node.stop)
        size, before = container.database_bytes(), container.disk.read_bytes
        with self._record.phase(cluster, "1 node: start"):
            cluster.bring_up(node)
            cluster.wait_for(lambda: bool(node.events("state_verified")), "the verification")
            verified = _read_by_children(node.process.pid)
            cluster.wait_healthy()
        self._record.figure("bytes read by a verification, over the file's size", round(verified / size, 2), "1.2")
        started = container.disk.read_bytes - before
        self._record.figure("the same for the whole start, with the log", round(started / size, 2))

    def _compare(self) -> None:
        record = self._record
        rows = {(row["load"], row["system"]): row for row in record.workloads}
        record.workloads.sort(key=lambda row: row["load"])
        for (name, system), row in rows.items():
            if system == "Kvrocks" and (name, "raftcache") in rows:
                ratio = round(rows[name, "raftcache"][RATE] / max(1, row[RATE]), 2)
                record.figure(f"throughput of cold {name}, over Kvrocks'", ratio, "0.5" if name == "GET" else "")
            elif name in ("GET", "SET"):
                record.figure(f"major faults on the event loop for each cold {name}", row[FAULTS], "0.1")
        if row := rows.get(("GET", "raftcache")):
            record.figure("median latency of a hot key beside cold GETs, ms", row[HOT], "10")

    # --- Three nodes --------------------------------------------------------------------------------------------------

    def _three_nodes(self) -> None:
        with contextlib.ExitStack() as stack:
            cluster = LimitedCluster(stack, self._scratch / "three", self._setup, nodes=3)
            workloads = Workloads(self._data_bytes)
            with self._record.phase(cluster, "3 nodes: fill") as phase:
                perform_all(cluster.ready_ports()[0], phase, dataset.filling_strings(workloads.keys))
                _slow_down_when_idle(*cluster.containers.values())
            if "space" in self._parts:
                self._space(cluster)
            if "stability" in self._parts:
                self._stability(cluster, workloads)

    def _space(self, cluster: LimitedCluster) -> None:
        record, receiver = self._record, cluster.follower()
        size = cluster.containers[receiver.name].database_bytes()
        with record.phase(cluster, "3 nodes: idle backup") as backup:
            cluster.command("backup", "save", self._scratch / "backups", "--rate", "0")
        cluster.take_down(receiver, Node.stop)
        with record.phase(cluster, "3 nodes: idle snapshot") as snapshot:
            cluster.rebuild(receiver)
        del snapshot.disk_growth_bytes[receiver.name]
        for what, phase in (("backup", backup), ("snapshot", snapshot)):
            name, extra = f"extra disk space at the sender of a {what}", max(phase.disk_growth_bytes.values()) / size
            record.figure(name, f"{extra:.1%}", f"{EXTRA_SPACE_MAX:.0%}, firm")
            if extra > EXTRA_SPACE_MAX:
                record.problems.append(f"{name}: {extra:.1%}")

    def _stability(self, cluster: LimitedCluster, workloads: Workloads) -> None:
        record, loads = self._record, workloads.of_strings
        first = len(record.phases)
        for name in ("GET", "SET", PIPELINED_SET):
            for node in cluster.nodes:
                self._cool_small_data(cluster.containers[node.name], node.process.pid)
            with record.phase(cluster, f"3 nodes: {name}") as phase, load(cluster.ready_ports(), phase, loads[name]):
                time.sleep(self._seconds)
        # The pauses leave the restarted node the capacity to catch up.
        mixed = [Clients(4, loads[name].next_exchange, pause_seconds=0.02) for name in ("GET", "SET")]
        node = cluster.follower()
        others = [cluster.port_of(each) for each in cluster.nodes if each is not node]
        with record.phase(cluster, "3 nodes: restart") as phase, load(others, phase, *mixed):
            cluster.take_down(node, Node.stop)
            cluster.bring_up(node)
            cluster.wait_healthy()
        with record.phase(cluster, "3 nodes: after it") as phase, load(cluster.ready_ports(), phase, *mixed):
            time.sleep(2 * self._seconds)
        counts = [(each.elections, len(each.failed_probes), each.errors.total()) for each in record.phases[first:]]
        record.figure(
            "elections, failed probes and errors, under cold load and after a restart",
            ", ".join(str(sum(column)) for column in zip(*counts, strict=True)),
            "none, firm",
        )


def _slow_down_when_idle(*containers: Container) -> None:
    """Waits until the servers have ended the compactions and checkpoints of the filling, and then delays their reads."""
    written: deque[int] = deque(maxlen=4)

    def is_idle() -> bool:
        written.append(sum(each.disk.written_bytes for each in containers))
        return len(written) == written.maxlen and written[-1] - written[0] < 1 << 20

    wait_until(is_idle, "the disks to be idle", poll_seconds=1.0)
    for each in containers:
        each.disk.read_us = READ_US


def _read_by_children(pid: int) -> int:
    """Returns the bytes that the children of a process, running or ended, have read from disks."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    own = sum(usage.parse_read_bytes((thread / "io").read_text()) for thread in threads)
    return usage.read_bytes(pid) - own


def main() -> int:
    parser = parser_of(__doc__, memory_mib=256, megabytes=1074, seconds=10)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="the parts to run")
    options = parser.parse_args()
    if "kvrocks" in options.only and not {*LOAD_PARTS} & {*options.only}:
        parser.error(f"the part kvrocks needs one of {', '.join(LOAD_PARTS)}")
    return run_program(options, lambda *arguments: Comparison(*arguments).run())


if __name__ == "__main__":
    sys.exit(main())
