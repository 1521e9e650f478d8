"""Measures how many bytes three nodes send each other to recover from small faults in a large Redis database: a flipped
bit, an absent node, an interrupted snapshot, and damaged values on all replicas at once.

- `flip`: A bit of a value is flipped on an idle follower, and a client reads the key there. This is then repeated on
  the leader. Counted: all traffic between the nodes, including heartbeats, until the cluster is healthy.
- `absence`: A follower is down for two minutes while clients overwrite scattered keys at 5 MB/s. Counted: all traffic
  until the follower has caught up, relative to the size of the log that it missed.
- `snapshot`: A follower's disk is wiped. When 90% of its snapshot has been sent, the connection is closed or, in a
  second round, the follower is killed. Counted: all traffic on later snapshot connections, including the 10% that had
  not been sent yet.
- `damage`: Ten different values are corrupted on each replica. For 20 s, clients read these keys on all nodes and write
  other keys. Counted: failed requests.

In addition to the failure conditions of `make bench-cold`, a run fails if `flip` or `absence` causes a snapshot, or if
`damage` leaves a value corrupted or a request fails. Exceeding a traffic target is only reported.
"""

import argparse
import contextlib
import os
import random
import re
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.cold import dataset
from benchmarks.cold.clients import Clients, Exchange, load, perform_all
from benchmarks.cold.dataset import Overwrites
from benchmarks.cold.program import Record, parser_of, run_program
from benchmarks.cold.relays import Interruption, RelayedCluster
from benchmarks.cold.servers import Setup
from tests.framework.processes.cluster import Node

PARTS = ("flip", "absence", "snapshot", "damage")
"""`damage` comes last, because a cluster that fails it may not recover."""
ABSENT_BYTES_PER_SECOND = 5_000_000
WRITES_PER_PIPELINE = 50
BREAK_AT = 0.9
DAMAGED_PER_REPLICA = 10
CANDIDATES = 200
"""The number of keys among which those to damage are chosen."""
CLIENTS, PAUSE_SECONDS = 6, 0.02
"""The writers, and the readers, beside a snapshot or damage. Each group sends up to 300 requests a second."""
READ_BYTES = 1 << 20
"""A multiple of the page size, so that no record lies in two pieces of a file."""
KEY = re.compile(rb"key:(\d{9})")


@dataclass(frozen=True)
class StoredValue:
    """The place of a key's first value in a node's database file."""

    number: int
    path: Path
    offset: int

    def flip_bit(self) -> None:
        with self.path.open("r+b") as file:
            os.pwrite(file.fileno(), self._flipped()[:1], self.offset)

    def is_damaged(self) -> bool:
        with contextlib.suppress(FileNotFoundError), self.path.open("rb") as file:
            return os.pread(file.fileno(), dataset.VALUE_BYTES, self.offset) == self._flipped()
        return False  # A snapshot has replaced the file.

    def is_unrepaired(self) -> bool:
        """Returns whether the file has no intact copy. If a write has moved the page, its old place stays damaged."""
        return self.is_damaged() and not _offsets_of(self.path, {self.number})[self.number]

    def _flipped(self) -> bytes:
        value = dataset.value_of(self.number)
        return bytes([value[0] ^ 1]) + value[1:]


def find_values(path: Path, numbers: set[int]) -> list[StoredValue]:
    """Returns the values of these keys that occur exactly once in a file. Of several copies, some are in free pages."""
    return [
        StoredValue(number, path, *found) for number, found in _offsets_of(path, numbers).items() if len(found) == 1
    ]


def _offsets_of(path: Path, numbers: set[int]) -> dict[int, set[int]]:
    offsets: dict[int, set[int]] = {number: set() for number in numbers}
    with path.open("rb") as file:
        while piece := file.read(READ_BYTES):
            for number in numbers.intersection(map(int, KEY.findall(piece))):
                for match in re.finditer(re.escape(dataset.value_of(number)), piece):
                    offsets[number].add(file.tell() - len(piece) + match.start())
    return offsets


class Repairs:
    """The parts of a run on one cluster."""

    def __init__(self, cluster: RelayedCluster, writes: Overwrites, record: Record) -> None:
        self._cluster, self._writes, self._record = cluster, writes, record
        # The overwrites would reach these keys last.
        last = range(writes.keys - CANDIDATES, writes.keys)
        self._candidates = {count * dataset.STRIDE % writes.keys for count in last}

    def _require_none(self, name: str, count: int) -> None:
        self._record.figure(name, count, "none, firm")
        if count:
            self._record.problems.append(f"{name}: {count}")

    def _wait_caught_up(self) -> None:
        self._cluster.wait_for(self._cluster.caught_up, "all replicas to catch up")
        self._cluster.wait_healthy()

    def _choose_values(self, node: Node, count: int) -> list[StoredValue]:
        """Returns values of a node that no client has overwritten, and that were not chosen before."""
        path = max(node.data.rglob("data.mdb"), key=lambda each: each.stat().st_size)
        chosen = random.sample(find_values(path, self._candidates - self._writes.sent), count)
        self._candidates -= {value.number for value in chosen}
        return chosen

    def fill(self) -> None:
        cluster = self._cluster
        with self._record.phase(cluster, "fill") as phase:
            perform_all(cluster.port_of(cluster.leader()), phase, dataset.filling_strings(self._writes.keys))
            self._wait_caught_up()
        self._record.figure("database file, bytes", cluster.containers[cluster.leader().name].database_bytes())

    def flip(self, node: Node, name: str) -> None:
        """Damages one value of an idle node, and reads it there."""
        cluster, record = self._cluster, self._record
        (value,) = self._choose_values(node, 1)
        with record.phase(cluster, name) as phase:
            sent_bytes, snapshots = cluster.sent_bytes(), len(cluster.snapshots())
            value.flip_bit()
            assert value.is_damaged(), f"{value} has moved"
            began = time.monotonic()
            perform_all(cluster.port_of(node), phase, iter([self._writes.read([value.number])]), clients=1)
            record.figure(f"{name}: the read, ms", round((time.monotonic() - began) * 1000))
            cluster.wait_for(lambda: not value.is_damaged(), "the repair")
            self._wait_caught_up()
            record.figure(f"{name}: bytes sent", cluster.sent_bytes() - sent_bytes, "at most 1,048,576")
        self._require_none(f"{name}: snapshots", len(cluster.snapshots()) - snapshots)

    def _paced_writes(self, count: int) -> Iterator[Exchange]:
        """Yields pipelines with `count` overwrites in all, at `ABSENT_BYTES_PER_SECOND`."""
        began, per_second = time.monotonic(), dataset.keys_in(ABSENT_BYTES_PER_SECOND)
        for done in range(0, count, WRITES_PER_PIPELINE):
            time.sleep(max(0.0, began + done / per_second - time.monotonic()))
            yield _pipeline([self._writes.write() for _ in range(min(WRITES_PER_PIPELINE, count - done))])

    def absence(self, seconds: float) -> None:
        """Kills a follower, overwrites scattered keys, and starts the follower again when the writes have ended."""
        cluster, record = self._cluster, self._record
        leader, node, snapshots = cluster.leader(), cluster.follower(), len(cluster.snapshots())
        data_bytes = round(seconds * ABSENT_BYTES_PER_SECOND)
        logged = leader.metric("raftcache_wal_write_bytes_total")
        # The node may lead the catalog, so its end may cause an election.
        with record.phase(cluster, "absence", has_outage=True) as away:
            cluster.take_down(node, Node.kill)
            perform_all(cluster.port_of(leader), away, self._paced_writes(dataset.keys_in(data_bytes)))
        missed_bytes = round(leader.metric("raftcache_wal_write_bytes_total") - logged)
        with record.phase(cluster, "return"):
            before = cluster.sent_bytes()
            cluster.bring_up(node)
            self._wait_caught_up()
            sent_bytes = cluster.sent_bytes() - before
        record.figure("absence: MB of keys and values per second", round(data_bytes / away.seconds / 1e6, 2), "5")
        record.figure("absence: log bytes missed", missed_bytes)
        record.figure("absence: bytes sent", sent_bytes)
        record.figure("absence: bytes sent over log bytes missed", round(sent_bytes / missed_bytes, 2), "at most 1.2")
        record.figure("absence: bytes sent over keys and values missed", round(sent_bytes / data_bytes, 2))
        self._require_none("absence: snapshots", len(cluster.snapshots()) - snapshots)
        if sent_bytes < data_bytes:
            record.problems.append("absence: the relays have seen fewer bytes than the node has missed")
        with record.phase(cluster, "check after the return") as phase:
            perform_all(cluster.port_of(node), phase, self._writes.read_overwritten())

    def snapshot(self, name: str, *, kills: bool) -> None:
        """Replaces a follower's disk while clients write, and interrupts the snapshot that the follower gets."""
        cluster, record = self._cluster, self._record
        node = cluster.follower()
        relay, former = cluster.relays[node.name], cluster.node_id(node)
        order = Interruption(BREAK_AT, partial(cluster.take_down, node, Node.kill) if kills else lambda: None)

        def is_replaced() -> bool:
            return all(replica.node != former for shard in cluster.info().shards for replica in shard.replicas)

        with record.phase(cluster, name, has_outage=True) as phase:
            cluster.take_down(node, Node.kill)
            with load(cluster.ready_ports(), phase, Clients(CLIENTS, self._writes.write, PAUSE_SECONDS)):
                cluster.containers[node.name].wipe()
                relay.interruption = order
                cluster.bring_up(node)
                cluster.wait_for(lambda: order.broken is not None, "the snapshot to break")
                if kills:
                    cluster.bring_up(node)
                cluster.wait_for(is_replaced, f"{node.name} to be replaced")
            self._wait_caught_up()
        assert order.broken is not None, "it was awaited"
        size = order.broken.snapshot_bytes
        position = next(at for at, stream in enumerate(relay.streams) if stream is order.broken)
        later_bytes = sum(stream.sent_bytes for stream in relay.streams[position + 1 :] if stream.snapshot_bytes)
        record.figure(f"{name}: size of the snapshot, bytes", size)
        record.figure(f"{name}: sent before the break, %", round(100 * order.broken.sent_bytes / size, 1))
        record.figure(f"{name}: sent after the break, %", round(100 * later_bytes / size, 1), "at most 20")
        with record.phase(cluster, f"check after the {name}") as phase:
            perform_all(cluster.port_of(node), phase, self._writes.read_overwritten())

    def damage(self, seconds: float) -> None:
        """Damages other values on each replica. Clients read them all at each node, and write other keys."""
        cluster, record, writes = self._cluster, self._record, self._writes
        values = [value for node in cluster.nodes for value in self._choose_values(node, DAMAGED_PER_REPLICA)]
        readers = Clients(CLIENTS, lambda: writes.read([random.choice(values).number]), PAUSE_SECONDS)
        writers, snapshots = Clients(CLIENTS, writes.write, PAUSE_SECONDS), len(cluster.snapshots())
        with record.phase(cluster, "damage") as phase:
            for value in values:
                value.flip_bit()
            damaged = sum(value.is_damaged() for value in values)
            with load(cluster.ready_ports(), phase, readers, writers) as (reads_ns, writes_ns):
                time.sleep(seconds)
        record.figure("damage: values damaged", damaged)
        record.figure("damage: successful reads", len(reads_ns))
        record.figure("damage: successful writes", len(writes_ns))
        record.figure("damage: slowest successful request, ms", max(reads_ns + writes_ns, default=0) // 10**6)
        record.figure("damage: snapshots", len(cluster.snapshots()) - snapshots)
        self._require_none("damage: failed requests", phase.errors.total())
        # On a slow machine, the random reads miss some values, and a node repairs only the damage that it has found.
        with record.phase(cluster, "check after the damage") as phase:
            for port in cluster.ready_ports():
                perform_all(port, phase, (writes.read([value.number]) for value in values), clients=1)
            with contextlib.suppress(TimeoutError):
                cluster.wait_for(lambda: not any(value.is_unrepaired() for value in values), "the repairs")
        self._require_none("damage: values still damaged", sum(value.is_unrepaired() for value in values))


def _pipeline(writes: list[Exchange]) -> Exchange:
    """Joins exchanges of one command each."""
    return Exchange(
        [write.commands[0] for write in writes],
        lambda replies: [key for write, reply in zip(writes, replies, strict=True) for key in write.check([reply])],
    )


def run(options: argparse.Namespace, scratch: Path, record: Record) -> None:
    with contextlib.ExitStack() as stack:
        cluster = RelayedCluster(stack, scratch / "three", Setup(options.memory_mib << 20, tree=options.tree))
        repairs = Repairs(cluster, Overwrites(dataset.keys_in(options.megabytes * 10**6)), record)
        repairs.fill()
        if "flip" in options.only:
            repairs.flip(cluster.follower(), "flip at a follower")
            repairs.flip(cluster.leader(), "flip at the leader")
        if "absence" in options.only:
            repairs.absence(options.absent_seconds)
        if "snapshot" in options.only:
            repairs.snapshot("broken connection", kills=False)
            repairs.snapshot("killed receiver", kills=True)
        if "damage" in options.only:
            repairs.damage(options.seconds)
    record.figure("wrong or lost values", sum(len(each.wrong_keys) for each in record.phases), "none, firm")


def main() -> int:
    parser = parser_of(__doc__, memory_mib=4096, megabytes=1000, seconds=20)
    parser.add_argument("--absent-seconds", type=float, default=120, help="how long a node is away")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="the parts to run")
    return run_program(parser.parse_args(), run)


if __name__ == "__main__":
    sys.exit(main())
