"""The targets of `make bench-details`, and whether a run meets them. It does no I/O.

Each gRPC server has its own targets, because a call costs more in grpcio than in all the rest of the node.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from benchmarks.cpu.request_costs import RequestCost
from benchmarks.measure.measurement import OURS, PLAIN, STUBS, Summary
from benchmarks.suite.footprint import PUTS_LOAD, PUTS_OUTSTANDING
from benchmarks.suite.lag import NodeLag
from tests.framework.costs.measuring import MEMORY_BYTES

MIB = 1 << 20


@dataclass(frozen=True)
class Verdict:
    """Whether one target was met. Some targets also have an aim beyond the required value."""

    what: str
    wanted: str
    measured: str
    met: bool
    aim: str = ""
    aim_met: bool | None = None
    """Whether the aim was reached. None if there is no aim."""


FIGURES: dict[str, tuple[str, Callable[[Summary], float | None]]] = {
    "ops": ("times etcd's", lambda each: each.ratio),
    "p99": ("p99, times etcd's", lambda each: each.p99_ratio),
    "cpu": ("CPU time of all nodes per operation, times etcd's", lambda each: each.cpu_ratio),
    "memory": ("anonymous memory of a node, times etcd's", lambda each: each.memory_ratio),
}
"""The figures that are compared with etcd's, each with its label. Higher is better for throughput, and lower for the
others.
"""


@dataclass(frozen=True)
class RatioWanted:
    """The target for one load, as a ratio to etcd: the required value (`floor`), and an optional aim."""

    load: str
    outstanding: int
    floor: float
    aim: float | None = None
    figure: str = "ops"

    def verdict(self, what: str, measured: float) -> Verdict:
        """Returns whether a measured ratio meets the target and the aim."""
        more = self.figure == "ops"
        sign = ">=" if more else "<="
        return Verdict(
            what,
            f"{sign} {self.floor:g}",
            f"{measured:.2f}",
            measured >= self.floor if more else measured <= self.floor,
            "" if self.aim is None else f"{sign} {self.aim:g}",
            None if self.aim is None else measured >= self.aim if more else measured <= self.aim,
        )


Threshold = tuple[int, float, float | None]
"""Outstanding requests, floor, and aim where there is one."""


def _unary(operation: str, *thresholds: Threshold, figure: str = "ops") -> tuple[RatioWanted, ...]:
    return tuple(
        RatioWanted(f"{operation}, one key", outstanding, floor, aim, figure) for outstanding, floor, aim in thresholds
    )


RATIOS_WANTED = {
    "grpcio": (
        *_unary("put", (64, 0.2, None)),
        *_unary("get", (64, 0.3, None)),
        RatioWanted("batches of 100 puts", 16, 2.0),
    ),
    "http2": (
        *_unary("put", (1, 1.2, 1.5), (64, 2.5, 4.0), (256, 2.5, 4.0)),
        RatioWanted("get, one key", 1, 1.5, 2.0),
        RatioWanted("get, one key", 64, 3.3, 7.0),
        RatioWanted("get, one key", 256, 4.8, 9.0),
        RatioWanted("get by lease, one key", 1, 3.5, 5.0),
        RatioWanted("get by lease, 100,000 keys", 1, 3.5, 5.0),
        RatioWanted("get by lease, one key", 64, 4.0, 7.0),
        RatioWanted("get by lease, 100,000 keys", 64, 6.0, 8.0),
        RatioWanted("batches of 10 puts", 64, 3.5, 5.0),
        RatioWanted("batches of 100 puts", 16, 2.5, 4.0),
        RatioWanted("transactions", 64, 2.0),
        *_unary("put", (64, 0.5, 0.25), (256, 0.5, 0.25), figure="p99"),
        *_unary("put", (256, 0.5, 0.3), figure="cpu"),
        RatioWanted(PUTS_LOAD, PUTS_OUTSTANDING, 0.7, 0.5, figure="memory"),
    ),
}
"""The target ratios, by the gRPC server of our nodes."""
CLIENT_RATIO_MIN = 2.0
"""The Python client at 64 outstanding, times the ordinary grpcio client with the generated stubs; with either gRPC server."""
CLIENT_OUTSTANDING = 64
COMMANDS_PER_FSYNC_MIN = 20.0
"""The fewest commands per fsync on a loaded leader, which shows that group commit works."""
SHARDS_RATIOS_MIN = {16: 0.9, 64: 0.85}
"""The least throughput by number of shards, as a share of that of one shard. Shards share a log, its syncs and
frames.
"""
HOP_RATIO_MIN = 0.6
"""The least throughput through a node that forwards, as a share of that of the leader itself."""
LAG_SECONDS_MAX = 0.005
"""p99.9 of the event loop's lag under load, while checkpoints are taken."""
LAG_PROBES_MIN = 1_000
"""The fewest probes from which a p99.9 can be taken."""
SOAK_P99_GROWTH_MAX = 1.5
"""The highest p99 in the last third of a soak, as a multiple of that in the first. A quiet machine varies by less."""
SOAK_MEMORY_GROWTH_MAX = 1.1
STALL_SECONDS_MAX = 0.1
"""The most CPU time in one event-loop iteration, under any request. It is one Raft tick."""
ANONYMOUS_BYTES_MAX = 300 * MIB
"""The most anonymous memory of a node with 1,000,000 keys of 100 bytes."""
RESTART_SECONDS_MAX = 30.0
IDLE_CORES_MAX = 0.05
"""The largest share of a core that a node with 64 idle shards may use."""


@dataclass
class Absolute:
    """The results that are not compared with etcd. An empty field was not measured."""

    transfer_requests: int = 0
    transfer_failures: dict[str, int] = field(default_factory=dict)
    transfer_longest_gap_seconds: float = 0.0
    transfer_stop_seconds: float = 0.0
    footprint: dict[str, float] = field(default_factory=dict)
    """Of 1,000,000 keys: `keys`, `anonymous_bytes`, `file_bytes`, `restart_one_seconds`, `restart_all_seconds`."""
    idle_cores: list[float] = field(default_factory=list)
    """The share of a core that each node uses with `idle_shards` idle shards."""
    idle_shards: int = 0
    loop_lag: dict[str, NodeLag] = field(default_factory=dict)
    """The event loop lag under load, by node name."""
    idle_loop: dict[str, float] = field(default_factory=dict)
    """The lag of an idle event loop on the same machine, measured at the same time."""
    request_costs: dict[str, RequestCost] = field(default_factory=dict)
    """The cost of each of the costliest loads, by name."""
    soak: dict[str, float] = field(default_factory=dict)
    """The growth of p99 and memory during the soak, from `soak.growth`."""


def verdicts(summaries: Sequence[Summary], absolute: Absolute, *, grpc_server: str) -> list[Verdict]:
    """Returns a verdict for each target of this gRPC server that the run has measured."""
    return [
        *_ratios(summaries, grpc_server),
        *_within(summaries),
        *_clients(summaries),
        *_fsyncs(summaries),
        *_absolute(absolute),
    ]


def _ratios(summaries: Sequence[Summary], grpc_server: str) -> list[Verdict]:
    found = []
    for wanted in RATIOS_WANTED[grpc_server]:
        words, figure = FIGURES[wanted.figure]
        for each in summaries:
            if (each.load, each.outstanding, each.system) == (wanted.load, wanted.outstanding, PLAIN):
                measured = figure(each)
                if measured is not None:
                    what = f"{each.load} at {each.outstanding} ({each.generator}), {words}"
                    found.append(wanted.verdict(what, measured))
    return found


def _within(summaries: Sequence[Summary]) -> list[Verdict]:
    """Returns the verdicts that compare raftcache with itself: many shards with one, and a forwarding node with the
    leader.
    """
    wanted = {f"{PLAIN}, {shards} shards": (ratio, "those of one") for shards, ratio in SHARDS_RATIOS_MIN.items()}
    wanted[f"{PLAIN}, one hop"] = (HOP_RATIO_MIN, "the leader's")
    found = []
    for each in summaries:
        if each.system in wanted and each.plain_ratio is not None:
            floor, other = wanted[each.system]
            what = f"{each.load} at {each.outstanding}: {each.system}, times {other}"
            found.append(Verdict(what, f">= {floor:g}", f"{each.plain_ratio:.2f}", each.plain_ratio >= floor))
    return found


def _clients(summaries: Sequence[Summary]) -> list[Verdict]:
    found = []
    stubs = {each.load: each for each in summaries if (each.generator, each.outstanding) == (STUBS, CLIENT_OUTSTANDING)}
    for each in summaries:
        other = stubs.get(each.load)
        if (each.generator, each.outstanding) == (OURS, CLIENT_OUTSTANDING) and other is not None:
            share = each.operations_per_second / other.operations_per_second if other.operations_per_second else 0.0
            what = f"{each.load} at {each.outstanding}: the Python client, times gRPC's stubs"
            found.append(Verdict(what, f">= {CLIENT_RATIO_MIN}", f"{share:.2f}", share >= CLIENT_RATIO_MIN))
    return found


def _fsyncs(summaries: Sequence[Summary]) -> list[Verdict]:
    return [
        Verdict(
            f"{each.load}: commands per fsync of the leader",
            f">= {COMMANDS_PER_FSYNC_MIN:.0f}",
            f"{each.details['commands_per_fsync']:.0f}",
            each.details["commands_per_fsync"] >= COMMANDS_PER_FSYNC_MIN,
        )
        for each in summaries
        if each.load.startswith("stream") and "commands_per_fsync" in each.details
    ]


def _request_costs(costs: dict[str, RequestCost]) -> list[Verdict]:
    slowest = max(costs, key=lambda name: costs[name].stall_seconds)
    largest = max(costs, key=lambda name: costs[name].memory_bytes)
    stall, size = costs[slowest].stall_seconds, costs[largest].memory_bytes
    return [
        Verdict(
            f"longest stall of {len(costs)} loads, ms of CPU time ({slowest})",
            f"<= {STALL_SECONDS_MAX * 1000:.0f}",
            f"{stall * 1000:.0f}",
            stall <= STALL_SECONDS_MAX,
        ),
        Verdict(
            f"peak memory, MiB ({largest})", f"<= {MEMORY_BYTES // MIB}", f"{size / MIB:.0f}", size <= MEMORY_BYTES
        ),
    ]


def _absolute(absolute: Absolute) -> list[Verdict]:
    found = []
    if absolute.transfer_requests:
        failed = sum(absolute.transfer_failures.values())
        what = (
            f"failed requests of {absolute.transfer_requests:,} of the Python client across clean stops of the leader"
        )
        found.append(Verdict(what, "0", f"{failed} {absolute.transfer_failures or ''}".strip(), failed == 0))
    if absolute.footprint:
        size, keys = absolute.footprint["anonymous_bytes"], absolute.footprint["keys"]
        what = f"anonymous memory of a node with {keys:,.0f} keys, MiB"
        found.append(Verdict(what, f"< {ANONYMOUS_BYTES_MAX // MIB}", f"{size / MIB:.0f}", size < ANONYMOUS_BYTES_MAX))
        for name, label in (("restart_one_seconds", "one node"), ("restart_all_seconds", "all nodes")):
            if name in absolute.footprint:
                found.append(
                    _below(f"kill -9 of {label} to serving again", absolute.footprint[name], RESTART_SECONDS_MAX)
                )
    if absolute.request_costs:
        found += _request_costs(absolute.request_costs)
    if absolute.idle_cores:
        busiest = max(absolute.idle_cores)
        what = f"CPU time of the busiest node with {absolute.idle_shards} idle shards, share of a core"
        found.append(Verdict(what, f"< {IDLE_CORES_MAX:.0%}", f"{busiest:.1%}", busiest < IDLE_CORES_MAX))
    return [*found, *_lag(absolute.loop_lag, absolute.idle_loop), *_soak(absolute.soak)]


def _lag(nodes: Mapping[str, NodeLag], idle: Mapping[str, float]) -> list[Verdict]:
    """Returns the verdict on the event loop lag of the worst node. Without enough probes and checkpoints, it is not
    met.
    """
    if not nodes:
        return []
    worst = max(nodes.values(), key=lambda node: node.below)
    probes = min(node.probes for node in nodes.values())
    checkpoints = min(node.checkpoints for node in nodes.values())
    lacking = ""
    if not checkpoints:
        lacking = ": not shown, not every node took a checkpoint meanwhile"
    elif probes < LAG_PROBES_MIN:
        lacking = ": not shown, the probes are too few"
    found = f"{worst.above * 1000:g} to {worst.below * 1000:g}"
    beside = f"; an idle loop beside them {idle['p99_9_seconds'] * 1000:.1f}" if idle else ""
    measured = f"{found} ({probes:,} probes, {checkpoints} checkpoints a node{beside}){lacking}"
    what = "put at 256: lag of the worst node's event loop while checkpoints are taken, p99.9, ms"
    met = not lacking and worst.below <= LAG_SECONDS_MAX
    return [Verdict(what, f"<= {LAG_SECONDS_MAX * 1000:g}", measured, met)]


def _soak(growth: Mapping[str, float]) -> list[Verdict]:
    found = []
    for name, grown in growth.items():
        if name not in ("windows", "seconds"):
            limit = SOAK_MEMORY_GROWTH_MAX if "memory" in name else SOAK_P99_GROWTH_MAX
            what = f"soak of {growth['seconds'] / 60:.0f} minutes: {name}, last third times first"
            found.append(Verdict(what, f"<= {limit:g}", f"{grown:.2f}", grown <= limit))
    return found


def _below(what: str, seconds: float, limit: float) -> Verdict:
    return Verdict(what + ", s", f"< {limit:g}", f"{seconds:.2f}", seconds < limit)
