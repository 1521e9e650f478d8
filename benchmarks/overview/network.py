"""Measures with delays between the servers: throughput and latency as in production, and the round trips of commands."""

import random
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import redis

from benchmarks.measure.delays import delayed
from benchmarks.measure.measurement import Measurement
from benchmarks.measure.systems import DEFAULT_SHARDS, Raftcache, raftcache_cluster
from benchmarks.measure.valkey import REPLY_SECONDS
from benchmarks.overview import grpc_port, redis_port
from benchmarks.overview.sampler import Contender, Sampler
from benchmarks.overview.workloads import AT_LEADER, BY_NAME, ETCD, PINNED, Workload

ROUND_TRIP_US, SYNC_US = 1_000, 2_000
"""About the round trip between two zones of a cloud, and the sync of its network disks."""
LONG_ROUND_TRIP_US = 150_000
"""A round trip beside which CPU time and syncs hardly count, so that a latency shows the number of round trips."""
PAUSE_SECONDS_MAX = 0.1
"""Clients pause for a random time, because they would otherwise fall in step and share every batch."""
SYNCS = "raftcache_wal_fsync_duration_seconds_count"


def measure_delayed(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Samples gRPC and Redis workloads, with the same delays for all systems."""
    grpc = [each for each in workloads if ETCD in BY_NAME[each.name].systems]
    with delayed(sampler.scratch, round_trip_us=ROUND_TRIP_US, sync_us=SYNC_US) as delays:
        grpc_port.measure(sampler, grpc, delays)
        if others := [each for each in workloads if each not in grpc]:
            redis_port.measure(sampler, others, delays)


def measure_round_trips(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Samples each workload at a follower and at the leader of a cluster with a long round trip."""
    with (
        delayed(sampler.scratch, round_trip_us=LONG_ROUND_TRIP_US) as delays,
        raftcache_cluster(sampler.scratch / "trips", shards=DEFAULT_SHARDS, redis=PINNED, delays=delays) as ours,
    ):
        for at_leader in (True, False):
            # The first write creates the database, and each node's opens its session.
            with ours.redis_endpoint(at_leader=at_leader).client() as client:
                client.hset("h0.0", "field", "value")
        for workload in workloads:
            samples = {name: partial(_sample, ours, workload, at_leader=name == AT_LEADER) for name in workload.systems}
            sampler.compare(workload, {name: Contender(ours.processes(), each) for name, each in samples.items()})


def _sample(system: Raftcache, workload: Workload, *, at_leader: bool) -> Measurement:
    """Returns a measurement with the median `round_trips` of a pipeline, and the leader's mean `syncs` for one."""
    leader, port = system.leader_node(), system.redis_endpoint(at_leader=at_leader).port
    syncs, began = leader.metric(SYNCS), time.monotonic()
    with ThreadPoolExecutor(workload.clients) as pool:
        clients = pool.map(partial(_latencies_us, port, workload), range(workload.clients))
        latencies = sorted(latency for client in clients for latency in client)
    found = Measurement(workload.name, "redis-py", "", workload.clients, 0, len(latencies), time.monotonic() - began)
    found.take_latencies(latencies)
    found.details["round_trips"] = round(found.p50_us / LONG_ROUND_TRIP_US, 3)
    found.details["syncs"] = round((leader.metric(SYNCS) - syncs) / len(latencies), 2)
    if system.leader_node() is not leader:
        found.problems.append("the leader has changed")
    return found


def _latencies_us(port: int, workload: Workload, client: int) -> list[int]:
    """Sends the workload's pipeline again and again, and returns its latencies. Raises: `redis.RedisError`."""
    connection, draw, latencies = redis.Connection("127.0.0.1", port, socket_timeout=REPLY_SECONDS), random.Random(), []
    with ExitStack() as stack:
        stack.callback(connection.disconnect)
        connection.connect()
        end = time.monotonic() + workload.seconds
        while time.monotonic() < end:
            units = [
                workload.operation.format(key=f"{client}.{n}", value=draw.random()) for n in range(workload.pipeline)
            ]
            commands = [command.split() for unit in units for command in unit.split(";")]
            packed = b"".join(connection.pack_commands(commands))
            time.sleep(draw.uniform(0, PAUSE_SECONDS_MAX))
            began_ns = time.monotonic_ns()
            connection.send_packed_command([packed])
            for _ in commands:
                connection.read_response()
            latencies.append((time.monotonic_ns() - began_ns) // 1000)
    return latencies
