"""Measures raftcache's gRPC port beside etcd, with our load generator. Each call goes to the leader of its key."""

import contextlib
from collections.abc import Sequence
from functools import partial

from benchmarks.measure.delays import NO_DELAYS, Delays
from benchmarks.measure.measurement import Measurement
from benchmarks.measure.systems import DEFAULT_SHARDS, System, etcd_cluster, raftcache_cluster
from benchmarks.overview.sampler import Contender, Sampler
from benchmarks.overview.workloads import ETCD, NO_DEADLINE, ONE_SHARD, RAFTCACHE, THREE_SHARDS, Workload
from benchmarks.suite.throughput import Plan, fill, keys_of, random_requests, unary

WARM_UP_SECONDS = 0.3
FILL_BYTES_MAX = 1 << 19
"""The most bytes of values in one batch while the keys are written before a workload. etcd takes 1.5 MiB."""
FILL_KEYS_MAX = 100


def measure(sampler: Sampler, workloads: Sequence[Workload], delays: Delays = NO_DELAYS) -> None:
    """Starts the systems that the workloads need, and samples each workload on them."""
    clusters = {
        RAFTCACHE: raftcache_cluster(sampler.scratch / "default", shards=DEFAULT_SHARDS, delays=delays),
        THREE_SHARDS: raftcache_cluster(sampler.scratch / "three", shards=3, delays=delays),
        ETCD: etcd_cluster(sampler.scratch / "etcd", delays),
    }
    systems: dict[str, System] = {}
    filled: set[tuple[str, int, int]] = set()
    with contextlib.ExitStack() as stack:
        for workload in workloads:
            contenders = {}
            for name in workload.systems:
                cluster = RAFTCACHE if name in (ONE_SHARD, NO_DEADLINE) else name
                if cluster not in systems:
                    systems[cluster] = stack.enter_context(clusters[cluster])
                keys, value = keys_of(workload.keys), b"v" * workload.value_bytes
                if (cluster, workload.keys, workload.value_bytes) not in filled:
                    operations = min(FILL_KEYS_MAX, FILL_BYTES_MAX // workload.value_bytes)
                    fill(systems[cluster], keys, operations=operations, value=value)
                    filled.add((cluster, workload.keys, workload.value_bytes))
                contenders[name] = _contender(
                    sampler, systems[cluster], workload, keys, value, deadlines=name != NO_DEADLINE
                )
            sampler.compare(workload, contenders)


def _contender(
    sampler: Sampler, system: System, workload: Workload, keys: list[bytes], value: bytes, *, deadlines: bool
) -> Contender:
    """Encodes the workload's requests for a system, and warms the system up with them."""
    writes = workload.operation == "put"
    addresses, requests = random_requests(system, workload.operation, keys, value)
    plan = Plan(1, workload.seconds, 0.0, sampler.scratch, lambda _: None)
    path = system.put_path if writes else system.get_path
    load: partial[Measurement] = partial(
        unary,
        system,
        plan,
        "",
        path,
        requests,
        workload.clients,
        writes=writes,
        addresses=addresses,
        deadlines=deadlines,
    )
    load(seconds=WARM_UP_SECONDS)
    return Contender(system.processes(), load)
