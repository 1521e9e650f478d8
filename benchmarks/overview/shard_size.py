"""Measures what a put costs as one shard on one node grows, and what a start after `kill -9` costs at the largest size.

The shard is filled in key order up to each size, and then its keys are overwritten at random. A measurement runs from
the end of one checkpoint to the end of a later one, so it holds whole checkpoint cycles. CPU time and written bytes
include the node's child processes. The node has its default settings, except that it logs its checkpoints. The
shard's file is kept in the page cache while it is overwritten, and `major_faults` says how well that worked.

To measure a restart, the node is killed halfway between two checkpoints. It counts as able to vote and forward requests
when its ports are open, and as serving when it returns the last write. Locking the file into the page cache requires
root or a large `ulimit -l`.
"""

import contextlib
import itertools
import json
import os
import random
import shutil
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import grpc

from benchmarks.load.loader import Requests, run_unary
from benchmarks.load.messages import field, framed
from benchmarks.measure import page_cache, usage
from benchmarks.measure.measurement import Measurement
from benchmarks.measure.systems import CALL_SECONDS, PUT, SHARD, Raftcache
from benchmarks.overview.sampler import Sampler, show
from benchmarks.overview.workloads import BY_NAME, RAFTCACHE, SHARD_MEGABYTES, Workload
from benchmarks.run import say
from benchmarks.suite.throughput import SEED, fill, keys_of
from raftcache.admin.v1 import admin_pb2
from raftcache.v1 import kv_pb2, kv_pb2_grpc
from tests.framework.processes.cluster import running, wait_until

MB = 1_000_000
OVERWRITE, RESTART = BY_NAME["overwrite"], BY_NAME["restart"]
VALUE = random.Random(SEED).randbytes(OVERWRITE.value_bytes)
SMOKE_MEGABYTES = (2, 12)
CACHE = admin_pb2.NamespaceSettings(bytes_max=1 << 40, eviction=admin_pb2.EVICTION_S3FIFO)
"""The settings of the shard's namespace. It has an eviction policy, as a cache has, because the policy's index is most
of a key's memory. The limit is never reached.
"""
FILL_OPERATIONS = 500
CYCLES_MIN = 2
PUTS_MIN = 120_000
"""The fewest puts in a measurement. The log is written ahead in segments of 32 MiB, and one segment more or less then
changes the bytes written per byte by 0.3.
"""
PUTS_PER_CHECK = 64
"""The number of puts between two looks at the node's log."""
PUTS_PER_PEAK = 8_192
"""The number of puts between two readings of disk space and memory."""
OVERWRITE_SECONDS_MAX = 600.0
RESTART_SECONDS_MAX = 600.0
LAST_KEY = b"benchmark/last"
"""The key of the last write before the kill."""


def measure(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Grows a shard through `SHARD_MEGABYTES`, measures overwrites at each size if `workloads` has them, and then kills
    and restarts the node if `workloads` has that.
    """
    names = {workload.name for workload in workloads}
    directory = sampler.scratch / "size"
    try:
        with running(directory, nodes=1, shards=1, settings={"log.level": "debug"}) as cluster:
            change = admin_pb2.ChangeNamespaceRequest(name="default", settings=CACHE)
            cluster.admin(cluster.nodes[0]).ChangeNamespace(change, CALL_SECONDS)
            shard = GrowingShard(Raftcache(cluster), smoke=sampler.smoke)
            measurements = []
            for megabytes in SMOKE_MEGABYTES if sampler.smoke else SHARD_MEGABYTES:
                shard.grow_to(megabytes)
                if OVERWRITE.name in names:
                    with sampler.profiled(f"{OVERWRITE.name}-{megabytes}", [shard.pid]):
                        measurements.append(shard.overwrite())
                    show(measurements[-1])
            if measurements:
                sampler.record(OVERWRITE, measurements)
            if RESTART.name in names:
                restart = shard.restart(sampler)
                say(f"  {RESTART.name}: {restart.details}")
                sampler.record(RESTART, [restart])
    finally:
        shutil.rmtree(directory, ignore_errors=True)


class CheckpointLog:
    """Follows a node's log for the checkpoints of the first data shard, beginning at the log's present end."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = path.read_bytes().rfind(b"\n") + 1

    def has_new_checkpoint(self) -> bool:
        """Returns whether the node has logged the end of a checkpoint since the last call."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            lines, newline, _ = file.read().rpartition(b"\n")
        self._offset += len(lines) + len(newline)
        events = (json.loads(line) for line in lines.splitlines() if b'"checkpoint_taken"' in line)
        return any(event["shard"] == SHARD for event in events)


@dataclass(frozen=True)
class Reading:
    """The counters of a node and of the machine at one moment."""

    puts: int
    """The number of puts that had been sent."""
    seconds: float
    node_cpu_seconds: float
    own_cpu_seconds: float
    machine_cpu_seconds: float
    written_bytes: int
    major_faults: int


class GrowingShard:
    """The only shard of a cluster of one node, which is filled, overwritten and restarted."""

    def __init__(self, system: Raftcache, *, smoke: bool) -> None:
        self._system = system
        (self._node,) = system.cluster.nodes
        self._cycles_min, self._puts_min = (1, 0) if smoke else (CYCLES_MIN, PUTS_MIN)
        self._random = random.Random(SEED)
        self._megabytes = self._keys = 0
        self._puts_per_cycle = 0
        """The puts between two checkpoints in the last measurement, or 0 before the first one."""

    @property
    def pid(self) -> int:
        """The id of the node's process."""
        return self._system.processes()[self._node.name]

    def grow_to(self, megabytes: int) -> None:
        """Adds keys until the values have this many millions of bytes. Raises: `RuntimeError` if a key is missing."""
        keys = megabytes * MB // len(VALUE)
        result = fill(self._system, keys_of(keys - self._keys, self._keys), operations=FILL_OPERATIONS, value=VALUE)
        stored = self._node.metric("raftcache_state_records", shard=str(SHARD))
        if stored != keys:
            raise RuntimeError(f"{keys:,} keys were written, and the shard has {stored:,.0f}")
        self._megabytes, self._keys = megabytes, keys
        say(f"  grown to {megabytes:,} MB in {result.seconds:.1f} s")

    def overwrite(self) -> Measurement:
        """Overwrites random keys for whole checkpoint cycles. The details of the result have the size of the shard, the
        bytes passed to write calls, and the peaks of disk space and anonymous memory.

        Raises: `TimeoutError` if too few checkpoints are taken.
        """
        readings: list[Reading] = []
        peaks = {"disk_bytes": 0, "anonymous_bytes": 0}
        checkpoints = CheckpointLog(self._node.log)

        def requests() -> Iterator[tuple[int, bytes]]:
            for puts, request in enumerate(self._random_puts()):
                if puts % PUTS_PER_CHECK == 0 and checkpoints.has_new_checkpoint():
                    readings.append(self._read(puts))
                    self._raise_peaks(peaks)
                    if self._is_enough(readings):
                        return
                if puts % PUTS_PER_PEAK == 0 and readings:
                    self._raise_peaks(peaks)
                yield request

        with page_cache.resident(list(self._node.data.rglob("data.mdb"))) as locked:
            if not locked:
                say("  the shard could not be locked into the page cache: raise `ulimit -l`")
            problems = self._send(requests())
        if not self._is_enough(readings):
            raise TimeoutError(f"only {len(readings)} checkpoints were taken in {OVERWRITE_SECONDS_MAX:g} s")
        first, last, cycles = readings[0], readings[-1], len(readings) - 1
        puts, seconds = last.puts - first.puts, last.seconds - first.seconds
        self._puts_per_cycle = puts // cycles
        measurement = Measurement(OVERWRITE.name, "loader", RAFTCACHE, OVERWRITE.clients, 1, puts, seconds)
        node, own = last.node_cpu_seconds - first.node_cpu_seconds, last.own_cpu_seconds - first.own_cpu_seconds
        others = last.machine_cpu_seconds - first.machine_cpu_seconds - node - own
        measurement.cpu_seconds, measurement.generator_cpu_seconds = {self._node.name: node}, own
        measurement.others_cpu_share = round(max(0.0, others / seconds / (os.cpu_count() or 1)), 3)
        written = last.written_bytes - first.written_bytes
        measurement.details = {**self._size(), "cycles": cycles, "written_bytes": written, **peaks}
        measurement.details["major_faults"] = last.major_faults - first.major_faults
        measurement.problems = problems
        return measurement

    def restart(self, sampler: Sampler) -> Measurement:
        """Kills the node half a checkpoint cycle after a checkpoint, and starts it again. The details of the result
        have the CPU seconds until it listens and responds, and until the shard returns the last write.
        """
        node, cluster = self._node, self._system.cluster
        problems = [] if self._puts_per_cycle else self.overwrite().problems
        problems += self._send(itertools.islice(self._random_puts(), self._puts_per_cycle // 2))
        cluster.kv(node).Put(kv_pb2.PutRequest(key=LAST_KEY, value=VALUE), timeout=RESTART_SECONDS_MAX)
        node.kill()
        began = time.monotonic()
        node.start(wait=False)
        with sampler.profiled(RESTART.name, [self.pid]):
            wait_until(lambda: not node.running or node.ready_file.exists(), "the node to listen", RESTART_SECONDS_MAX)
            node.wait_ready()
            # A new channel, because the old one waits for its next attempt to reconnect.
            with grpc.insecure_channel(node.address, [("grpc.use_local_subchannel_pool", 1)]) as channel:
                grpc.channel_ready_future(channel).result(RESTART_SECONDS_MAX)
                listening = usage.cpu_seconds(self.pid)
                value = _first_value(channel, LAST_KEY)
            serving, seconds = usage.cpu_seconds(self.pid), time.monotonic() - began
        if value != VALUE:
            problems.append("the last write before the kill is lost")
        measurement = Measurement(RESTART.name, "grpcio", RAFTCACHE, 1, 1, 1, seconds, problems=problems)
        measurement.details = {**self._size(), "listening_cpu_seconds": listening, "serving_cpu_seconds": serving}
        return measurement

    def _size(self) -> dict[str, float]:
        return {"megabytes": self._megabytes, "keys": self._keys}

    def _is_enough(self, readings: Sequence[Reading]) -> bool:
        """Returns whether readings at the ends of consecutive checkpoints span enough cycles and puts."""
        return len(readings) > self._cycles_min and readings[-1].puts - readings[0].puts >= self._puts_min

    def _random_puts(self) -> Requests:
        """Returns endless puts of random keys that exist. They are encoded one by one, so that none repeats by design."""
        value = field(2, VALUE)
        while True:
            (key,) = keys_of(1, self._random.randrange(self._keys))
            yield 0, framed(field(1, key) + value)

    def _send(self, requests: Requests) -> list[str]:
        """Sends puts until they run out. Returns a problem if one has failed, or the revision did not grow by as many."""
        _, before, _ = self._system.read(LAST_KEY)
        result = run_unary(
            [self._node.address], PUT, requests, outstanding=OVERWRITE.clients, seconds=OVERWRITE_SECONDS_MAX
        )
        _, after, _ = self._system.read(LAST_KEY)
        if result.failed or after - before != result.succeeded:
            return [f"puts by gRPC status: {dict(result.statuses)}; the revision went up by {after - before}"]
        return []

    def _read(self, puts: int) -> Reading:
        pid = self.pid
        cpu, written = usage.cpu_seconds(pid), usage.written_bytes(pid)
        return Reading(
            puts, time.monotonic(), cpu, time.process_time(), usage.busy_seconds(), written, usage.major_faults(pid)
        )

    def _raise_peaks(self, peaks: dict[str, int]) -> None:
        peaks["disk_bytes"] = max(peaks["disk_bytes"], usage.disk_bytes(self._node.data))
        peaks["anonymous_bytes"] = max(peaks["anonymous_bytes"], usage.memory(self.pid).anonymous)


def _first_value(channel: grpc.Channel, key: bytes) -> bytes:
    """Repeats a linearizable get until it succeeds, and returns the value. Raises: `TimeoutError`."""
    stub, responses = kv_pb2_grpc.KvServiceStub(channel), []

    def has_responded() -> bool:
        with contextlib.suppress(grpc.RpcError):
            responses.append(stub.Get(kv_pb2.GetRequest(key=key), timeout=RESTART_SECONDS_MAX))
        return bool(responses)

    wait_until(has_responded, "the shard to serve", RESTART_SECONDS_MAX, poll_seconds=0.05)
    return bytes(responses[0].entry.value)
