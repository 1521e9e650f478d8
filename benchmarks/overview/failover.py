"""Measures the time from `kill -9` of a shard's leader until a write through another node is acknowledged."""

from collections.abc import Sequence

from benchmarks.measure.measurement import Measurement
from benchmarks.measure.systems import raftcache_cluster
from benchmarks.overview.sampler import Sampler
from benchmarks.overview.workloads import ONE_SHARD, Workload
from benchmarks.run import say
from benchmarks.suite import failures

KILLS_PER_RUN = 2


def measure(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Kills the leader of a fresh cluster again and again, and records each failover as a measurement."""
    (workload,) = workloads
    with raftcache_cluster(sampler.scratch / "failover") as ours:
        times = failures.new_leader(ours, KILLS_PER_RUN * sampler.runs, say)
    sampler.record(
        workload,
        [Measurement(workload.name, "grpcio", ONE_SHARD, 1, run, 1, seconds) for run, seconds in enumerate(times, 1)],
    )
