"""Measures raftcache's standalone Redis port beside Valkey, with valkey-benchmark. Its clients connect to a follower."""

import contextlib
import os
import resource
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from benchmarks.load.valkey_benchmark import LoadFailed, ValkeyBenchmark, ValkeyBenchmarkReport
from benchmarks.measure.delays import NO_DELAYS, Delays
from benchmarks.measure.measurement import CpuMeter, Measurement
from benchmarks.measure.systems import DEFAULT_SHARDS, raftcache_cluster
from benchmarks.measure.valkey import RedisEndpoint, valkey_servers
from benchmarks.overview.sampler import Contender, Sampler
from benchmarks.overview.workloads import AT_LEADER, MGET_KEYS, RAFTCACHE, REPLICATED, VALKEY, WITH_LEASES, Workload

RATE_LIMITER = """
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end
return count
"""
"""The script of a rate limiter with a fixed window. Its argument is the window in seconds."""
CALLS_PER_SCRIPT = 100
MANY_CALLS = f"for field = 1, {CALLS_PER_SCRIPT} do redis.call('HSET', KEYS[1], field, ARGV[1]) end"
"""A script whose cost is almost all in its calls."""
SCRIPTS_PER_SAMPLE = 60
"""A sample of `MANY_CALLS` has a fixed count, because a fixed time would cut off a good part of so few scripts."""
WINDOW_SECONDS = 3600
"""The rate limiter's window. It outlasts the benchmark, so that the counters show how many scripts ran."""
COUNT_TOLERANCE = 0.2
"""The share by which the scripts that ran may differ from those that valkey-benchmark's rate implies."""
WRITERS = 50
"""The number of clients that send the SETs beside measured GETs. They are enough to reach the rate that is asked for."""
FILL_BYTES_MAX = 1 << 20
"""The most bytes of values in one MSET while the keys are written before a workload."""
FILL_KEYS_MAX = 500


def measure(sampler: Sampler, workloads: Sequence[Workload], delays: Delays = NO_DELAYS) -> None:
    """Starts the systems that the workloads need, and samples each workload on them."""
    systems = {system for workload in workloads for system in workload.systems}
    with contextlib.ExitStack() as stack:
        cluster = partial(raftcache_cluster, shards=DEFAULT_SHARDS, redis=sampler.database_kind, delays=delays)
        ours = stack.enter_context(cluster(sampler.scratch / "redis"))
        endpoints = {RAFTCACHE: ours.redis_endpoint(), AT_LEADER: ours.redis_endpoint(at_leader=True)}
        if WITH_LEASES in systems:
            with_leases = stack.enter_context(cluster(sampler.scratch / "leases"))
            with_leases.set("read-leases", "on")
            endpoints[WITH_LEASES] = with_leases.redis_endpoint(at_leader=True)
        for system, replicas in ((VALKEY, 0), (REPLICATED, 2)):
            if system in systems:
                servers = valkey_servers(sampler.scratch / f"valkey{replicas}", replicas=replicas, delays=delays)
                endpoints[system] = stack.enter_context(servers)
        for workload in workloads:
            loads = {
                system: RedisLoad(endpoints[system], workload, sampler.database_kind) for system in workload.systems
            }
            for load in loads.values():
                load.prepare()
            sampler.compare(
                workload,
                {system: Contender(endpoints[system].processes, load.sample) for system, load in loads.items()},
            )


@contextlib.contextmanager
def metering(endpoint: RedisEndpoint, measurement: Measurement) -> Iterator[None]:
    """Writes the CPU time that the servers, and the child processes that have ended, took in the block into `measurement`."""
    meter, before = CpuMeter(endpoint.processes, ""), children_cpu_seconds()
    meter.begin()
    yield
    measurement.generator_cpu_seconds = round(children_cpu_seconds() - before, 3)
    meter.end(measurement, processors=os.cpu_count() or 1)


class RedisLoad:
    """One workload on one system that speaks Redis' protocol."""

    def __init__(self, endpoint: RedisEndpoint, workload: Workload, database_kind: str) -> None:
        self._endpoint = endpoint
        self._database_kind = database_kind
        self._workload = workload
        # Workloads with other values or another number of keys have keys of their own.
        self._prefix = f"{'count' if workload.operation == 'script' else workload.value_bytes}:{workload.keys}:"
        key = f"{self._prefix}__rand_int__"
        self._set = ["SET", key, "__data__"]
        commands = {
            "set": self._set,
            "mget": ["MGET", *[key] * MGET_KEYS],
            "hget": ["HGET", "hash", key],
            "hset": ["HSET", "hash", key, "__data__"],
            "hset-many": ["HSET", f"hash:{key}", "field", "__rand_int__"],
            "zadd": ["ZADD", "ranks", "__rand_int__", key],
        }
        self._command = commands.get(workload.operation, ["GET", key])
        self._gets_per_second = 0.0
        """The rate of the last sample, from which the rate of the SETs beside the next one follows."""

    def prepare(self) -> None:
        """Loads the script, or writes all keys unless an earlier workload has done so."""
        workload = self._workload
        with self._endpoint.client() as client:
            if workload.operation == "script":
                digest = client.script_load(RATE_LIMITER)
                self._command = ["EVALSHA", digest, "1", self._command[1], str(WINDOW_SECONDS)]
                # The first script starts raftcache's Lua process.
                client.evalsha(digest, 1, self._key(0), WINDOW_SECONDS)
            elif workload.operation in ("hget", "hset"):
                self._fill(lambda values: client.hset("hash", mapping=values))
            elif workload.operation == "zadd":
                self._fill(lambda values: client.zadd("ranks", dict.fromkeys(values, 0)))
            elif workload.operation == "calls":
                self._command = ["EVALSHA", client.script_load(MANY_CALLS), "1", "calls", "__rand_int__"]
                client.execute_command(*self._command)
            elif not client.exists(self._key(workload.keys - 1)):
                self._fill(client.mset)
        if workload.write_share:
            # One sample without SETs, and one with too many, find the rate of GETs that the first real sample needs.
            self.sample()
            self.sample()

    def _fill(self, write: Callable[[dict[str, bytes]], object]) -> None:
        workload = self._workload
        step = min(FILL_KEYS_MAX, FILL_BYTES_MAX // workload.value_bytes)
        for first in range(0, workload.keys, step):
            keys = map(self._key, range(first, min(first + step, workload.keys)))
            write(dict.fromkeys(keys, b"v" * workload.value_bytes))

    def sample(self) -> Measurement:
        """Runs the workload once. An error reply, or data that is not as it should be, makes the measurement invalid."""
        workload, endpoint = self._workload, self._endpoint
        measurement = Measurement(workload.name, "valkey-benchmark", "", workload.clients, 0, seconds=workload.seconds)
        measurement.details["pinned"] = int(self._database_kind == "pinned")
        count = self._scripts_counted()
        try:
            with metering(endpoint, measurement):
                report, sets_per_second = self._run()
        except LoadFailed as error:
            measurement.problems.append(str(error))
            return measurement
        if workload.operation == "calls":
            measurement.seconds = SCRIPTS_PER_SAMPLE / report.per_second
        measurement.operations = round(report.per_second * measurement.seconds)
        measurement.p50_us, measurement.p99_us = report.p50_us, report.p99_us
        if workload.write_share:
            self._gets_per_second = report.per_second
            measurement.details["write_share"] = round(sets_per_second / (sets_per_second + report.per_second), 3)
        measurement.problems += self._problems(measurement.operations, self._scripts_counted() - count)
        return measurement

    def _run(self) -> tuple[ValkeyBenchmarkReport, float]:
        """Runs valkey-benchmark. Returns its report of the measured command, and the SETs per second beside it."""
        workload, port = self._workload, self._endpoint.port
        length = ["-n", SCRIPTS_PER_SAMPLE] if workload.operation == "calls" else ["--duration", workload.seconds]
        shared = [*length, "-r", workload.keys, "-d", workload.value_bytes]
        shared += ["--dbnum", self._endpoint.database]
        options = [*shared, "-c", workload.clients, "-P", workload.pipeline]
        sets_per_second = round(self._gets_per_second * workload.write_share / (1 - workload.write_share))
        waits = self._endpoint.replicas > 0 and workload.operation not in ("get", "mget", "hget")
        with ValkeyBenchmark(
            port, options, self._command, waits=waits, times_wait=workload.part == "delayed"
        ) as measured:
            if not sets_per_second:
                return measured.report(workload.seconds), 0.0
            # One process could mix the commands only by sending them as a pipeline.
            with ValkeyBenchmark(port, [*shared, "-c", WRITERS, "--rps", sets_per_second], self._set) as writers:
                return measured.report(workload.seconds), writers.report(workload.seconds).per_second

    def _problems(self, operations: int, scripts_counted: int) -> list[str]:
        """Returns what is wrong with the system's data or replicas after a sample of so many operations."""
        workload, found = self._workload, []
        if not self._endpoint.has_its_replicas():
            found.append("a replica has lost its connection")
        if workload.operation == "calls":
            with self._endpoint.client() as client:
                if (fields := client.hlen("calls")) != CALLS_PER_SCRIPT:
                    found.append(f"the scripts have written {fields} fields")
        elif workload.operation == "zadd":
            with self._endpoint.client() as client:
                if not client.zcount("ranks", 1, "+inf"):
                    found.append("no score has changed")
        elif workload.operation == "hset-many":
            with self._endpoint.client() as client:
                if not client.exists(*[f"hash:{self._key(number)}" for number in range(workload.keys)]):
                    found.append("no hash was written")
        elif workload.operation != "script":
            with self._endpoint.client() as client:
                read = partial(client.hget, "hash") if workload.operation in ("hget", "hset") else client.get
                sizes = {len(read(self._key(number)) or b"") for number in (0, workload.keys - 1)}
            if sizes != {workload.value_bytes}:
                found.append(f"a client reads values of {sorted(sizes)} bytes")
        elif workload.keys == 1 and abs(scripts_counted - operations) > COUNT_TOLERANCE * operations + workload.clients:
            found.append(f"{operations} scripts were reported, and the counter went up by {scripts_counted}")
        return found

    def _scripts_counted(self) -> int:
        """Returns the rate limiter's counter of the first key, or 0 if the workload runs no script."""
        if self._workload.operation != "script":
            return 0
        with self._endpoint.client() as client:
            return int(client.get(self._key(0)) or 0)

    def _key(self, number: int) -> str:
        """Returns a key as valkey-benchmark spells it."""
        return f"{self._prefix}{number:012d}"


def children_cpu_seconds() -> float:
    """Returns the CPU time of the child processes that this process has waited for."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
