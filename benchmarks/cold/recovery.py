"""Takes three nodes with a Redis database far larger than their memory through load, `kill -9`, a lost disk and a
backup, while clients write. Then it checks that no acknowledged write is lost, in the cluster or in the backup.
"""

import argparse
import contextlib
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import randrange

from benchmarks.cold import dataset
from benchmarks.cold.clients import Clients, Failures, load, perform_all
from benchmarks.cold.dataset import Overwrites
from benchmarks.cold.program import Record, parser_of, run_program
from benchmarks.cold.servers import LimitedCluster, Setup
from benchmarks.run import scratch_directory
from tests.framework.processes.cluster import Node

CLIENTS = 12
"""The number of writers, and that of readers."""
PAUSE_SECONDS = 0.02
"""The clients' pause beside a failure or a backup. It allows 600 writes and 600 reads a second."""
DOWN_SECONDS = 10.0


class Recovery:
    """The steps of a run on one cluster."""

    def __init__(self, cluster: LimitedCluster, writes: Overwrites, record: Record) -> None:
        self._cluster, self._writes, self._record = cluster, writes, record

    @contextlib.contextmanager
    def _under_load(self, name: str, *, has_outage: bool = False, pause: float = PAUSE_SECONDS) -> Iterator[None]:
        """Records the block as a phase, with writers and readers at all nodes that are ready."""
        cluster, writes, record = self._cluster, self._writes, self._record
        writers = Clients(CLIENTS, writes.write, pause)
        readers = Clients(CLIENTS, lambda: writes.read([randrange(writes.keys)]), pause)
        with (
            record.phase(cluster, name, has_outage=has_outage) as phase,
            load(cluster.ready_ports(), phase, writers, readers) as (writes_ns, reads_ns),
        ):
            yield
        slowest = round(max(writes_ns + reads_ns, default=0) / 1e9, 2)
        record.workloads.append(
            {"phase": name, "writes": len(writes_ns), "reads": len(reads_ns), "slowest, s": slowest}
        )
        if not writes_ns:
            record.problems.append(f"{name}: no write was acknowledged")

    def fill_and_load(self, seconds: float) -> None:
        with self._record.phase(self._cluster, "fill") as phase:
            filling = dataset.filling_strings(self._writes.keys, value_bytes=self._writes.value_bytes)
            perform_all(self._cluster.ready_ports()[0], phase, filling)
        with self._under_load("full load", pause=0.0):
            time.sleep(seconds)

    def _kill(self, *nodes: Node) -> None:
        """Kills nodes once the clients of the phase have writes in flight."""
        enough = len(self._writes.acknowledged) + 10 * CLIENTS
        self._cluster.wait_for(lambda: len(self._writes.acknowledged) > enough, "writes")
        for node in nodes:
            self._cluster.take_down(node, Node.kill)

    def _kill_leader(self, name: str) -> Node:
        leader = self._cluster.leader()
        with self._under_load(name, has_outage=True):
            self._kill(leader)
            time.sleep(DOWN_SECONDS)
        return leader

    def crash_leader(self) -> None:
        node = self._kill_leader("kill -9 of the leader")
        with self._under_load("its restart"):
            self._cluster.bring_up(node)
            self._cluster.wait_healthy()

    def crash_all(self) -> None:
        with self._under_load("kill -9 and restart of all", has_outage=True):
            self._kill(*self._cluster.nodes)
            for node in self._cluster.nodes:
                self._cluster.bring_up(node)
            self._cluster.wait_healthy()

    def lose_disk(self) -> Node:
        """Returns the node that was rebuilt."""
        node = self._kill_leader("loss of the leader's disk")
        with self._under_load("its rebuild"):
            self._cluster.rebuild(node)
        return node

    def save(self, location: Path) -> Overwrites:
        """Saves a backup, and returns the writes that it must have and may have."""
        required = set(self._writes.acknowledged)
        with self._under_load("backup"):
            self._cluster.command("backup", "save", location)
        return replace(self._writes, acknowledged=required)

    def check(self, rebuilt: Node) -> None:
        """Reads every key at the rebuilt node, and the overwritten ones at the others."""
        cluster, writes = self._cluster, self._writes
        with self._record.phase(cluster, "check of the cluster") as phase:
            for node in cluster.nodes:
                reads = writes.read_all() if node is rebuilt else writes.read_overwritten()
                perform_all(cluster.port_of(node), phase, reads)

    def check_the_checker(self) -> None:
        """Undoes an acknowledged write, which the check must then report."""
        port, number, failures = self._cluster.ready_ports()[0], min(self._writes.acknowledged), Failures()
        perform_all(port, failures, iter([dataset.setting([number], value_bytes=self._writes.value_bytes)]))
        perform_all(port, failures, self._writes.read_overwritten())
        found = failures.wrong_keys.count(dataset.key_of(number).decode())
        self._record.figure("writes undone on purpose, and found", found, "1, firm")
        if not found:
            self._record.problems.append("the check has missed a write that was undone on purpose")


def run(options: argparse.Namespace, scratch: Path, record: Record, *, location: Path) -> None:
    setup = Setup(options.memory_mib << 20, tree=options.tree)
    keys = dataset.keys_in(options.megabytes * 10**6, value_bytes=options.value_bytes)
    writes = Overwrites(keys, value_bytes=options.value_bytes)
    with contextlib.ExitStack() as stack:
        recovery = Recovery(LimitedCluster(stack, scratch / "three", setup, nodes=3), writes, record)
        recovery.fill_and_load(options.seconds)
        recovery.crash_leader()
        recovery.crash_all()
        rebuilt = recovery.lose_disk()
        saved = recovery.save(location)
        recovery.check(rebuilt)
        recovery.check_the_checker()
    # The first cluster is deleted by now, so the restore needs no further disk space.
    with contextlib.ExitStack() as stack:
        cluster = LimitedCluster(stack, scratch / "restored", setup, nodes=1)
        cluster.ready.clear()  # A cluster refuses clients during a restore.
        with record.phase(cluster, "restore on one node"):
            cluster.command("backup", "restore", location)
            cluster.wait_healthy()
        with record.phase(cluster, "check of the backup") as phase:
            perform_all(cluster.ready_ports()[0], phase, saved.read_all())
    record.figure("keys", writes.keys)
    record.figure("acknowledged writes after the filling", len(writes.acknowledged))
    record.figure("wrong or lost values", sum(len(each.wrong_keys) for each in record.phases), "none, firm")


def main() -> int:
    parser = parser_of(__doc__, memory_mib=512, megabytes=4000, seconds=60)
    parser.add_argument("--value-bytes", type=int, default=dataset.VALUE_BYTES, help="size of each value")
    parser.add_argument("--to", type=Path, help="where to save the backup, if not beside the data")
    options = parser.parse_args()
    with scratch_directory(options.to or options.directory) as location:
        return run_program(options, partial(run, location=location.resolve()))


if __name__ == "__main__":
    sys.exit(main())
