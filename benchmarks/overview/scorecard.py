"""The performance targets, and whether the results of `make bench` meet them. It does no I/O.

Only a valid measurement by the published method can meet a target. A ratio of two systems is the median of the ratios
within each run, because the speed of a machine varies from minute to minute.

A *withdrawn* target is still measured, but nobody works toward it, because most of its cost comes from the replication
and disk syncs that the guarantees require. No single function accounts for more than a few percent of a profile.
Targets are missed for these reasons:

- More shards mean smaller batches, so fewer commands share a log entry, and fewer reads share a round of heartbeats.
- A linearizable read needs a round trip to another node, which a Valkey without replicas does not.
- Large values cause page faults, because the log and the database allocate new pages, and an overwrite reads the old
  value to verify it.
- Reads verify each record against the Merkle tree, and writes have to update that tree.
- A queue job consists of sequential writes, which can rarely be batched.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from benchmarks.measure.measurement import Measurement
from benchmarks.measure.statistics import median_of
from benchmarks.overview.results import Results, WorkloadResult
from benchmarks.overview.workloads import (
    AT_LEADER,
    BASE_MEGABYTES,
    BY_NAME,
    ETCD,
    FEW,
    FEW_PENDING,
    FEW_PENDING_ENTRIES,
    GROUP_QUEUE,
    LIST_QUEUE,
    MANY,
    MANY_PENDING,
    NO_DEADLINE,
    ON_ONE_ELEMENT,
    ONE_SHARD,
    PINNED,
    RAFTCACHE,
    REDIS_PY,
    REPLICATED,
    SHARDED,
    SURVIVOR,
    VALKEY,
)

MET, MISSED, NOT_MEASURED, INVALID, NOT_COMPARABLE = "met", "MISSED", "not measured", "invalid", "not comparable"
WITHDRAWN = "withdrawn"

Figure = Callable[[Measurement], float]
"""A function that returns one figure of a sample."""


def rate(sample: Measurement) -> float:
    """Returns the operations per second of a sample."""
    return sample.operations_per_second


def cpu_us(sample: Measurement) -> float:
    """Returns the microseconds of CPU time per operation of a sample."""
    return sample.cpu_us


def _leader_cpu_us(sample: Measurement) -> float:
    """Returns the microseconds of CPU time per operation of the node that leads, which a sample lists first."""
    return next(iter(sample.cpu_seconds.values())) * 1e6 / sample.operations


def busiest_cpu_us(sample: Measurement) -> float:
    """Returns the microseconds of CPU time per operation of the server that took most."""
    return max(sample.cpu_seconds.values()) * 1e6 / sample.operations


def p50_ms(sample: Measurement) -> float:
    """Returns the median latency of a sample in milliseconds."""
    return sample.p50_us / 1000


def p99_ms(sample: Measurement) -> float:
    """Returns the p99 latency of a sample in milliseconds."""
    return sample.p99_us / 1000


def written_per_byte(sample: Measurement) -> float:
    """Returns the bytes that the node passed to write calls for each byte of the values that a sample overwrote."""
    return sample.details["written_bytes"] / (sample.operations * BY_NAME["overwrite"].value_bytes)


def disk_per_byte(sample: Measurement) -> float:
    """Returns the peak size of the data directory during a sample of overwrites, over the bytes of all values."""
    return sample.details["disk_bytes"] / (sample.details["keys"] * BY_NAME["overwrite"].value_bytes)


def ratios(result: WorkloadResult, figure: Figure, ours: str, theirs: str) -> list[float]:
    """Returns, for each run, the figure of the system `ours` divided by that of `theirs`."""
    pairs = zip(result.of(ours), result.of(theirs), strict=True)
    # A smoke run's sample may be shorter than a tick of the CPU clock.
    return [figure(one) / figure(other) if figure(other) else math.inf for one, other in pairs]


def _times(theirs: str, figure: Figure = rate, ours: str = RAFTCACHE) -> Callable[[WorkloadResult], float]:
    return lambda result: median_of(ratios(result, figure, ours, theirs))


def median_detail(name: str, system: str) -> Callable[[WorkloadResult], float]:
    """Returns a function that gives the median of one of the `details` of a system's samples."""
    return lambda result: median_of(each.details[name] for each in result.of(system))


def _base_and_largest(result: WorkloadResult) -> tuple[Measurement, Measurement]:
    """Returns the overwrites at `BASE_MEGABYTES`, or in a smoke run at the first size, and those at the largest size."""
    sizes = result.measurements
    return next((each for each in sizes if each.details["megabytes"] == BASE_MEGABYTES), sizes[0]), sizes[-1]


def _cpu_growth(result: WorkloadResult) -> float:
    base, largest = _base_and_largest(result)
    return largest.cpu_us / base.cpu_us


def _memory_per_key(result: WorkloadResult) -> float:
    """Returns the growth of the node's anonymous memory in bytes for each key that was added to the base size."""
    base, largest = (each.details for each in _base_and_largest(result))
    return (largest["anonymous_bytes"] - base["anonymous_bytes"]) / (largest["keys"] - base["keys"])


def _serving_seconds_per_gigabyte(result: WorkloadResult) -> float:
    details = result.measurements[0].details
    return details["serving_cpu_seconds"] / (details["megabytes"] / 1000)


@dataclass(frozen=True)
class Target:
    """A figure that raftcache should reach."""

    what: str
    workload: str
    """The name of the workload from whose result the figure follows."""
    of: Callable[[WorkloadResult], float]
    """A function that returns the figure from a valid result."""
    before: str
    """The figure when the target was set, as it is shown. It is empty if there was none."""
    limit: float
    is_maximum: bool
    """Whether the figure must be at most `limit`. Otherwise it must be at least that."""
    is_withdrawn: bool = False
    """Whether the target was given up. Its figure is still measured."""

    @property
    def wanted(self) -> str:
        """The target in words, such as "at most 12"."""
        return f"at {'most' if self.is_maximum else 'least'} {self.limit:g}"

    def judge(self, results: Results) -> tuple[float | None, str]:
        """Returns the measured figure, or None if there is no valid one, and the verdict."""
        result = results.get(self.workload)
        if result is None:
            return None, NOT_MEASURED
        if result.problems:
            return None, INVALID
        figure = self.of(result)
        if result.caveats:
            return figure, NOT_COMPARABLE
        if self.is_withdrawn:
            return figure, WITHDRAWN
        return figure, MET if (figure <= self.limit if self.is_maximum else figure >= self.limit) else MISSED


_at_most, _at_least = partial(Target, is_maximum=True), partial(Target, is_maximum=False)
_withdrawn = partial(_at_least, is_withdrawn=True)

TARGETS = (
    _at_most(
        "bytes written per stored byte, worst shard from 12 MB to 3 GB",
        "overwrite",
        lambda result: max(map(written_per_byte, result.measurements)),
        "119",
        12,
    ),
    _at_most("CPU time of a put at 3 GB, over that at 125 MB", "overwrite", _cpu_growth, "31", 2),
    _at_most(
        "CPU seconds from a start after `kill -9` until the node votes and forwards, at 3 GB",
        "restart",
        lambda result: result.measurements[0].details["listening_cpu_seconds"],
        "12.7",
        3,
    ),
    _at_most("CPU seconds per GB until the shard serves again", "restart", _serving_seconds_per_gigabyte, "4.2", 8),
    _at_most(
        "disk space over stored bytes, at 3 GB",
        "overwrite",
        lambda result: disk_per_byte(result.measurements[-1]),
        "4.2",
        2.5,
    ),
    _at_most("bytes of anonymous memory per key, with eviction", "overwrite", _memory_per_key, "190", 130),
    _withdrawn("GET, 1 client, over one Valkey", "get-1", _times(VALKEY), "0.06", 0.15),
    _at_least("GET, 50 clients, over one Valkey", "get-50", _times(VALKEY), "0.24", 0.4),
    _withdrawn("SET, 50 clients, over replicated Valkey", "set-50", _times(REPLICATED), "0.66", 1),
    _withdrawn("Lua rate limiter on many keys, over replicated Valkey", "lua-spread", _times(REPLICATED), "0.15", 0.35),
    _withdrawn("Lua rate limiter on one key, over replicated Valkey", "lua-one-key", _times(REPLICATED), "0.04", 0.35),
    _at_most("caller's CPU time of `Client.get`, over redis-py's", "python-get", _times(REDIS_PY, cpu_us), "3.9", 2),
    _at_most("p99 of puts of 16 KiB, over etcd's", "grpc-put-16k", _times(ETCD, p99_ms), "3 to 5", 1),
    _at_least("gRPC puts, 64 outstanding, over etcd", "grpc-put", _times(ETCD), "1.35", 3),
    _at_least("gRPC gets, 64 outstanding, over etcd", "grpc-get", _times(ETCD), "1.6", 2.5),
    _at_least("a lone gRPC put, over etcd", "grpc-put-1", _times(ETCD), "0.74", 1.1),
    _at_least("gRPC puts of 16 KiB, over etcd", "grpc-put-16k", _times(ETCD), "0.61", 1.1),
    *(
        _at_most(
            f"round trips of {BY_NAME[name].title}, at the leader",
            name,
            median_detail("round_trips", AT_LEADER),
            before,
            limit,
        )
        for name, before, limit in (
            ("trips-set", "1.4", 1.25),
            ("trips-get", "1.5", 1.25),
            ("trips-hset", "1.8", 1.25),
            ("trips-pipeline", "9", 2),
        )
    ),
    _at_most("round trips of HGET at a follower", "trips-hget", median_detail("round_trips", RAFTCACHE), "2.2", 1.2),
    _at_most("syncs for 40 pipelined MULTIs", "trips-multi", median_detail("syncs", AT_LEADER), "42", 3),
    _at_most(
        "leader's CPU time of a get with a deadline that differs in every call, over none",
        "grpc-deadline",
        _times(NO_DEADLINE, _leader_cpu_us, ONE_SHARD),
        "1.75",
        1.1,
    ),
    _at_most(
        "seconds from `kill -9` of a leader to the next write, median",
        "kill-leader",
        lambda result: median_of(each.seconds for each in result.measurements),
        "1.2",
        2,
    ),
    _at_most(
        "the same, at worst", "kill-leader", lambda result: max(each.seconds for each in result.measurements), "1.9", 4
    ),
)


def _total(detail: str, system: str) -> Callable[[WorkloadResult], float]:
    return lambda result: sum(each.details[detail] for each in result.of(system))


COLLECTION_TARGETS = (
    *(
        _at_least(f"{command} on one key, over SET", "hot-writes", _times("SET", ours=command), "", limit)
        for command, limit in (("LPUSH", 0.5), ("RPOP", 0.5), ("HSET", 0.5))
    ),
    _withdrawn("ZADD on one key, over SET", "hot-writes", _times("SET", ours="ZADD"), "", 0.4),
    *(
        _at_most(f"CPU time of {each.title}, {MANY} over {FEW}", each.name, _times(FEW, cpu_us, MANY), "", 4)
        for each in ON_ONE_ELEMENT
    ),
    _at_most(f"elections during HGETALL of {MANY}", "hgetall", _total("elections", RAFTCACHE), "", 0),
    _at_least(f"{GROUP_QUEUE}, over {LIST_QUEUE}", "group-jobs", _times(LIST_QUEUE, ours=GROUP_QUEUE), "", 0.5),
    _at_most(
        f"CPU time of {GROUP_QUEUE}, {MANY_PENDING} over {FEW_PENDING_ENTRIES:,}",
        "group-pending",
        _times(FEW_PENDING, cpu_us, MANY_PENDING),
        "",
        2,
    ),
    _at_least("GET, pinned over sharded", "pinned-get", _times(SHARDED, ours=PINNED), "", 0.9),
    _at_least("SET, pinned over sharded", "pinned-set", _times(SHARDED, ours=PINNED), "", 0.9),
    _at_most(
        "Celery jobs lost when leaders die, and not the client's node", "celery-kills", _total("lost", SURVIVOR), "", 0
    ),
    _at_most("RQ jobs lost when leaders die, and not the client's node", "rq-kills", _total("lost", SURVIVOR), "", 0),
)
"""The targets of `make bench-collections`."""
