"""Measures the CPU time that one blocking `get` costs its caller: raftcache's `Client` beside redis-py with hiredis."""

import random
import time
from collections.abc import Callable, Sequence
from functools import partial

from benchmarks.measure.measurement import Measurement
from benchmarks.measure.systems import DEFAULT_SHARDS, raftcache_cluster
from benchmarks.measure.valkey import valkey_servers
from benchmarks.overview.sampler import Contender, Sampler
from benchmarks.overview.workloads import RAFTCACHE, REDIS_PY, Workload
from benchmarks.suite.throughput import SEED, VALUE, fill, keys_of
from raftcache import Client

CALLER = "caller"
"""The name of this process in a measurement's CPU times. The servers' CPU time is not counted."""


def measure(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Starts raftcache and one Valkey, and samples the gets of their Python clients."""
    (workload,) = workloads
    keys = random.Random(SEED).sample(keys_of(workload.keys), workload.keys)
    with (
        raftcache_cluster(sampler.scratch / "python", shards=DEFAULT_SHARDS) as ours,
        valkey_servers(sampler.scratch / "valkey", replicas=0) as valkey,
        Client(ours.cluster.endpoints) as our_client,
        valkey.client() as their_client,
    ):
        fill(ours, keys)
        their_client.mset(dict.fromkeys(keys, VALUE))
        gets: dict[str, Callable[[bytes], object]] = {RAFTCACHE: our_client.get, REDIS_PY: their_client.get}
        for get in gets.values():
            _sample(get, keys, 0.0)
        contenders = {name: Contender({}, partial(_sample, get, keys, workload.seconds)) for name, get in gets.items()}
        sampler.compare(workload, contenders)


def _sample(get: Callable[[bytes], object], keys: Sequence[bytes], seconds: float) -> Measurement:
    """Gets all keys, one at a time and again and again, until `seconds` have passed."""
    measurement = Measurement("", "python", "", 1, 0)
    began, cpu = time.perf_counter(), time.process_time()
    while not measurement.operations or time.perf_counter() - began < seconds:
        measurement.errors += sum(get(key) is None for key in keys)
        measurement.operations += len(keys)
    measurement.seconds = time.perf_counter() - began
    measurement.cpu_seconds = {CALLER: time.process_time() - cpu}
    if measurement.errors:
        measurement.problems.append(f"{measurement.errors} gets found no value")
    return measurement
