"""The record of one load (throughput, latency, cost, and problems that make it invalid), and summaries over several
runs.
"""

import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from typing import Any

from benchmarks.measure import usage
from benchmarks.measure.statistics import median_of, percentile, ratio, spread

PEER = "etcd"
"""The name of the system that raftcache is compared with."""
PLAIN = "raftcache"
"""The name of raftcache with one shard and requests sent to its leader. Variants have longer names, and are compared
with it.
"""

STUBS = "stubs"
"""The name of the baseline for the Python client: grpcio with the generated stubs."""
OURS = "raftcache"
"""The name of raftcache's Python client with its default transport."""


@dataclass
class Measurement:
    """The result of one load on one system in one run. Latencies are in microseconds, and memory in bytes."""

    load: str
    """The name of the load, such as `put, one key`."""
    generator: str
    """The load generator: `h2load`, `loader`, `open`, or one of `clients.KINDS`."""
    system: str
    outstanding: int
    run: int
    operations: int = 0
    """The number of operations that succeeded. A batch of 100 counts as 100."""
    seconds: float = 0.0
    p50_us: float = 0.0
    p99_us: float = 0.0
    p999_us: float = 0.0
    """The p99.9 latency. Like p50 and p99, it is that of whole requests, such as a batch."""
    errors: int = 0
    cpu_seconds: dict[str, float] = field(default_factory=dict)
    """The CPU time of each node by name, the leader of shard 1 first."""
    anonymous_bytes: dict[str, int] = field(default_factory=dict)
    file_bytes: dict[str, int] = field(default_factory=dict)
    generator_cpu_seconds: float = 0.0
    others_cpu_share: float = 0.0
    """Share of the machine that went to processes which have nothing to do with the benchmark."""
    details: dict[str, float] = field(default_factory=dict)
    """Further figures by name, such as the commands per fsync."""
    problems: list[str] = field(default_factory=list)
    """The reasons why this measurement is invalid. Empty if it is valid."""

    @property
    def operations_per_second(self) -> float:
        return self.operations / self.seconds if self.seconds else 0.0

    @property
    def cpu_us(self) -> float:
        """CPU time of all nodes together, per operation."""
        return sum(self.cpu_seconds.values()) * 1e6 / self.operations if self.operations else 0.0

    @property
    def anonymous_bytes_max(self) -> int:
        """The anonymous memory of the node that uses most."""
        return max(self.anonymous_bytes.values(), default=0)

    def take_latencies(self, ordered_us: "Iterable[int]") -> None:
        """Sets the latency percentiles from sorted latencies in microseconds."""
        ordered = list(ordered_us)
        self.p50_us, self.p99_us = percentile(ordered, 0.5), percentile(ordered, 0.99)
        self.p999_us = percentile(ordered, 0.999)

    def take_memory(self, processes: dict[str, int]) -> None:
        """Records the current memory of the nodes. `processes` maps their names to process ids."""
        for name, pid in processes.items():
            memory = usage.memory(pid)
            self.anonymous_bytes[name] = memory.anonymous
            self.file_bytes[name] = memory.file

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "operations_per_second": round(self.operations_per_second, 1)}


class CpuMeter:
    """Measures the CPU time of the nodes and of the whole machine between `begin` and `end`."""

    def __init__(self, processes: dict[str, int], leader: str) -> None:
        first = [leader] if leader in processes else []
        self._processes = {name: processes[name] for name in [*first, *sorted(processes.keys() - {leader})]}
        self._cpu: dict[str, float] = {}
        self._busy = 0.0
        self._began = 0.0

    def begin(self) -> None:
        self._began = time.monotonic()
        self._busy = usage.busy_seconds()
        self._cpu = {name: usage.cpu_seconds(pid) for name, pid in self._processes.items()}

    def end(self, measurement: Measurement, *, processors: int) -> None:
        """Writes CPU time and memory into `measurement`, whose `generator_cpu_seconds` must already be set."""
        cpu = {name: usage.cpu_seconds(pid) - self._cpu[name] for name, pid in self._processes.items()}
        busy = usage.busy_seconds() - self._busy
        measurement.cpu_seconds = {name: round(spent, 3) for name, spent in cpu.items()}
        others = busy - sum(cpu.values()) - measurement.generator_cpu_seconds
        # Not the load's own seconds: connecting and parting belong to what was watched.
        watched = time.monotonic() - self._began
        measurement.others_cpu_share = round(max(0.0, others / watched / processors), 3)
        measurement.take_memory(self._processes)


@dataclass
class Summary:
    """The median of all runs of one measurement on one system."""

    load: str
    generator: str
    outstanding: int
    system: str
    operations_per_second: float
    spread: float
    """The difference between the fastest and the slowest run, as a share of the median. Smaller differences are
    noise.
    """
    p50_us: float
    p99_us: float
    p999_us: float
    errors: int
    ratio: float | None
    """Throughput divided by etcd's. Like the other ratios, it is the median of the ratios within each run."""
    p99_ratio: float | None
    cpu_ratio: float | None
    """CPU time of all nodes per operation, divided by etcd's."""
    memory_ratio: float | None
    """Anonymous memory of the largest node, divided by that of etcd's largest."""
    plain_ratio: float | None
    """For a variant such as many shards: its throughput divided by that of `PLAIN`."""
    cores: list[float]
    """The CPU cores that each node used, the leader first."""
    cpu_us: float
    """CPU time of all nodes per operation."""
    anonymous_bytes: int
    """The anonymous memory of the node that uses most."""
    file_bytes: int
    """The file-backed memory of the node that uses most."""
    others_cpu_share: float
    details: dict[str, float]


def summarise(measurements: list[Measurement]) -> list[Summary]:
    """Returns a summary of each load on each system, in the order of the first measurements. Ratios compare within one
    run only.
    """
    bases = {
        (m.load, m.generator, m.outstanding, m.run, m.system): m for m in measurements if m.system in (PEER, PLAIN)
    }
    groups: dict[tuple[str, str, int], dict[str, list[Measurement]]] = {}
    for measurement in measurements:
        key = (measurement.load, measurement.generator, measurement.outstanding)
        groups.setdefault(key, {}).setdefault(measurement.system, []).append(measurement)
    return [
        _summary((*key, system), runs, bases)
        for key, systems in groups.items()
        for system, runs in sorted(systems.items(), key=lambda item: (item[0] == PEER, item[0]))
    ]


def _summary(
    key: tuple[str, str, int, str], runs: list[Measurement], bases: dict[tuple[str, str, int, int, str], Measurement]
) -> Summary:
    load, generator, outstanding, system = key

    def beside(base: str) -> list[tuple[Measurement, Measurement]]:
        found = ((run, bases.get((load, generator, outstanding, run.run, base))) for run in runs if system != base)
        return [(run, other) for run, other in found if other is not None]

    pairs = beside(PEER)
    plain = beside(PLAIN) if system != PEER else []
    cores = [[spent / run.seconds for spent in run.cpu_seconds.values()] for run in runs if run.seconds]
    names = {name for run in runs for name in run.details}
    return Summary(
        load=load,
        generator=generator,
        outstanding=outstanding,
        system=system,
        operations_per_second=median_of(run.operations_per_second for run in runs),
        spread=spread(run.operations_per_second for run in runs),
        p50_us=median_of(run.p50_us for run in runs),
        p99_us=median_of(run.p99_us for run in runs),
        p999_us=median_of(run.p999_us for run in runs),
        errors=sum(run.errors for run in runs),
        ratio=_median_ratio((run.operations_per_second, peer.operations_per_second) for run, peer in pairs),
        p99_ratio=_median_ratio((run.p99_us, peer.p99_us) for run, peer in pairs),
        cpu_ratio=_median_ratio((run.cpu_us, peer.cpu_us) for run, peer in pairs),
        memory_ratio=_median_ratio((run.anonymous_bytes_max, peer.anonymous_bytes_max) for run, peer in pairs),
        plain_ratio=_median_ratio((run.operations_per_second, other.operations_per_second) for run, other in plain),
        cores=[median_of(column) for column in zip(*cores, strict=False)],
        cpu_us=median_of(run.cpu_us for run in runs),
        anonymous_bytes=int(median_of(run.anonymous_bytes_max for run in runs)),
        file_bytes=int(median_of(max(run.file_bytes.values(), default=0) for run in runs)),
        others_cpu_share=median_of(run.others_cpu_share for run in runs),
        details={name: median_of(run.details[name] for run in runs if name in run.details) for name in sorted(names)},
    )


def _median_ratio(pairs: Iterable[tuple[float, float]]) -> float | None:
    """Returns the median of first / second over the pairs, or None if no pair has a ratio."""
    found = [each for each in (ratio(ours, theirs) for ours, theirs in pairs) if each is not None]
    return median_of(found) if found else None
