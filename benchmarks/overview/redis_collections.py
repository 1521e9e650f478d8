"""Measures hashes, lists, sets, sorted sets and streams, and what pinning a database costs.

raftcache is compared with itself here. The cluster has one shard, and all clients connect to a node that does not lead it.
"""

import contextlib
import itertools
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import redis

from benchmarks.load.valkey_benchmark import LoadFailed, ValkeyBenchmark
from benchmarks.measure import prometheus
from benchmarks.measure.measurement import CpuMeter, Measurement
from benchmarks.measure.systems import Raftcache, raftcache_cluster
from benchmarks.measure.valkey import RedisEndpoint
from benchmarks.overview.redis_port import RedisLoad, metering
from benchmarks.overview.sampler import Contender, Sampler, show
from benchmarks.overview.workloads import FEW, FEW_ELEMENTS, MANY, PINNED, RAFTCACHE, SHARDED, Workload
from benchmarks.suite import lag

Command = Sequence[object]

ELEMENTS_PER_COMMAND = 1000
"""The number of elements that one command or transaction adds while a collection is filled."""
COMMANDS_PER_SAMPLE = 5000
"""The most commands in one sample of a command on one element. Fewer would take too few ticks of the CPU clock."""
HOT_LIST_ELEMENTS = 200_000
"""The least length of the hot list before a sample. No sample pops as many."""
ELECTIONS = "raftcache_raft_elections_total{"


@dataclass(frozen=True)
class CollectionType:
    """How to fill and count one type of collection. Elements are numbered, and their names have eight digits."""

    length_command: str
    add: Callable[[str, Sequence[str]], list[Command]]
    """A function that returns the commands that add the elements with these names to a key."""


TYPES = {
    "hash": CollectionType("HLEN", lambda key, names: [("HSET", key, *_twice(names))]),
    "hash with TTLs": CollectionType(
        "HLEN", lambda key, names: [("HSETEX", key, "EX", 86_400, "FIELDS", len(names), *_twice(names))]
    ),
    "set": CollectionType("SCARD", lambda key, names: [("SADD", key, *names)]),
    "list": CollectionType("LLEN", lambda key, names: [("RPUSH", key, *names)]),
    "sorted set": CollectionType("ZCARD", lambda key, names: [("ZADD", key, *_twice(names))]),
    "map": CollectionType(
        "ZCARD", lambda key, names: [("GEOADD", key, *(word for name in names for word in (*_place(name), name)))]
    ),
    "stream": CollectionType("XLEN", lambda key, names: [("XADD", key, "*", "field", name) for name in names]),
}


@dataclass(frozen=True)
class ElementCommand:
    """A command on one element, whose reply is neither nil, 0 nor empty if it has found or changed an element."""

    type_name: str
    arguments: Callable[[str], Command]
    """A function that returns the arguments after the key, given the name of a random element that exists."""
    undo: Callable[[str, Sequence[str], int], list[Command]] | None = None
    """A function that returns the commands that restore the collection, given its key, the names that a sample used, and
    its former size.
    """


def _add_again(type_name: str, *, lowest: bool = False) -> Callable[[str, Sequence[str], int], list[Command]]:
    """Returns the `undo` of a command that removes the named elements or, with `lowest`, as many of the first ones."""
    add = TYPES[type_name].add
    return lambda key, names, size: [
        command
        for part in parts(len(names))
        for command in add(key, _names(part) if lowest else names[part.start : part.stop])
    ]


def _remove_new(command: str) -> Callable[[str, Sequence[str], int], list[Command]]:
    """Returns the `undo` of a command that adds an element beside each name. `command` removes elements."""
    return lambda key, names, size: [(command, key, *(f"{names[at]}+" for at in part)) for part in parts(len(names))]


COMMANDS = {
    "HGET": ElementCommand("hash", lambda name: [name]),
    "HSET": ElementCommand("hash", lambda name: [f"{name}+", name], _remove_new("HDEL")),
    "HDEL": ElementCommand("hash", lambda name: [name], _add_again("hash")),
    "HEXPIRE": ElementCommand("hash with TTLs", lambda name: [90_000, "FIELDS", 1, name]),
    "SADD": ElementCommand("set", lambda name: [f"{name}+"], _remove_new("SREM")),
    "SISMEMBER": ElementCommand("set", lambda name: [name]),
    "LPUSH": ElementCommand("list", lambda name: [name], lambda key, names, size: [("LPOP", key, len(names))]),
    "RPOP": ElementCommand("list", lambda name: [], _add_again("list")),
    "LINDEX": ElementCommand("list", lambda name: [int(name)]),
    "ZADD": ElementCommand("sorted set", lambda name: [name, f"{name}+"], _remove_new("ZREM")),
    "ZSCORE": ElementCommand("sorted set", lambda name: [name]),
    "ZRANK": ElementCommand("sorted set", lambda name: [name]),
    "ZPOPMIN": ElementCommand("sorted set", lambda name: [], _add_again("sorted set", lowest=True)),
    "GEOSEARCH": ElementCommand("map", lambda name: ["FROMLONLAT", *_place(name), "BYRADIUS", 200, "m", "ASC"]),
    "XADD": ElementCommand(
        "stream", lambda name: ["*", "field", name], lambda key, names, size: [("XTRIM", key, "MAXLEN", size)]
    ),
}


def parts(count: int) -> list[range]:
    """Returns the numbers below `count` in parts of `ELEMENTS_PER_COMMAND`."""
    return [range(first, min(first + ELEMENTS_PER_COMMAND, count)) for first in range(0, count, ELEMENTS_PER_COMMAND)]


def _names(numbers: Sequence[int]) -> list[str]:
    return [f"{number:08d}" for number in numbers]


def _place(name: str) -> tuple[float, float]:
    """Returns an element's position in rows of 100 that are 111 m apart, so a larger map is no denser."""
    row, column = divmod(int(name), 100)
    return column / 1000, row / 1000


def _twice(names: Sequence[str]) -> Iterator[str]:
    return itertools.chain.from_iterable(zip(names, names, strict=True))


@contextlib.contextmanager
def _cluster(sampler: Sampler) -> Iterator[tuple[Raftcache, RedisEndpoint]]:
    """Runs a fresh cluster with one shard and pinned databases. Yields it, and the Redis port of a follower."""
    with raftcache_cluster(sampler.scratch / "collections", redis=PINNED) as ours:
        yield ours, ours.redis_endpoint()


def run_atomically(endpoint: RedisEndpoint, commands: Sequence[Command]) -> list[object]:
    """Runs the commands as one transaction, and returns their replies."""
    with endpoint.client() as client, client.pipeline() as transaction:
        for command in commands:
            transaction.execute_command(*command)
        return transaction.execute()


# --- Pinned and sharded -------------------------------------------------------------------------------------------------


def measure_pinning(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Samples GET and SET in a pinned and a sharded database of one cluster, whose only shard holds both."""
    with _cluster(sampler) as (ours, endpoint):
        create = ["namespace", "create", "redis-1", "--sharded", "--endpoints", ours.cluster.endpoints]
        subprocess.run([sys.executable, "-m", "raftcache.cli", *create], check=True, stdout=subprocess.DEVNULL)
        endpoints = {PINNED: endpoint, SHARDED: replace(endpoint, database=1)}
        for workload in workloads:
            loads = {kind: RedisLoad(each, workload, kind) for kind, each in endpoints.items()}
            for load in loads.values():
                load.prepare()
            sampler.compare(
                workload, {kind: Contender(endpoint.processes, each.sample) for kind, each in loads.items()}
            )


# --- One hot key --------------------------------------------------------------------------------------------------------


def measure_hot_key(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Samples writes of all clients to one collection, in alternation with SETs of as many keys as it has elements."""
    (workload,) = workloads
    # A random part makes every HSET change its field. With it, the value is as long as that of the SETs.
    changing_value = "__rand_int__".ljust(workload.value_bytes, "v")
    commands = {
        "LPUSH": ["LPUSH", "list", "__data__"],
        "RPOP": ["RPOP", "list"],
        "HSET": ["HSET", "hash", "__rand_int__", changing_value],
        "ZADD": ["ZADD", "sorted set", "__rand_int__", "__rand_int__"],
    }
    with _cluster(sampler) as (_, endpoint):
        sets = RedisLoad(endpoint, workload, PINNED)
        sets.prepare()
        for part in parts(workload.keys):
            names = [f"{number:012d}" for number in part]
            fields = (word for name in names for word in (name, "v" * workload.value_bytes))
            run_atomically(endpoint, [("HSET", "hash", *fields), ("ZADD", "sorted set", *_twice(names))])
        refill = partial(_refill_list, endpoint, workload, HOT_LIST_ELEMENTS // (10 if sampler.smoke else 1))
        contenders = {
            name: Contender(endpoint.processes, partial(_sample_hot_key, endpoint, workload, command), refill)
            for name, command in commands.items()
        }
        sampler.compare(workload, contenders | {"SET": Contender(endpoint.processes, sets.sample, refill)})


def _refill_list(endpoint: RedisEndpoint, workload: Workload, length: int) -> None:
    """Pushes elements until the hot list has `length`, so that RPOP always finds one."""
    with endpoint.client() as client:
        for _ in range(client.llen("list"), length, ELEMENTS_PER_COMMAND):
            client.lpush("list", *["v" * workload.value_bytes] * ELEMENTS_PER_COMMAND)


def _sample_hot_key(endpoint: RedisEndpoint, workload: Workload, command: Sequence[str]) -> Measurement:
    """Runs valkey-benchmark with one command. An error reply, or a key that is gone, makes the sample invalid."""
    measurement = Measurement(workload.name, "valkey-benchmark", "", workload.clients, 0, seconds=workload.seconds)
    options = ["--duration", workload.seconds, "-r", workload.keys, "-d", workload.value_bytes, "-c", workload.clients]
    try:
        with metering(endpoint, measurement), ValkeyBenchmark(endpoint.port, options, command) as load:
            report = load.report(workload.seconds)
    except LoadFailed as error:
        measurement.problems.append(str(error))
        return measurement
    measurement.operations = round(report.per_second * workload.seconds)
    measurement.p50_us, measurement.p99_us = report.p50_us, report.p99_us
    if run_atomically(endpoint, [("EXISTS", command[1])]) != [1]:
        measurement.problems.append("the collection ran empty")
    return measurement


# --- Large collections --------------------------------------------------------------------------------------------------


class FilledCollection:
    """A collection of `size` numbered elements in a running cluster. Creating the object creates the key."""

    def __init__(self, endpoint: RedisEndpoint, type_name: str, size: int) -> None:
        self.key, self.size = f"{type_name} of {size}", size
        self._endpoint, self._type = endpoint, TYPES[type_name]
        self._undo: list[Command] = []
        """The commands that take back the changes of the last sample."""
        for part in parts(size):
            run_atomically(endpoint, self._type.add(self.key, _names(part)))

    def restore(self) -> None:
        """Takes back the changes of the last sample. Raises: `RuntimeError` if the size is then not as it was."""
        while self._undo:
            run_atomically(self._endpoint, [self._undo.pop()])
        (length,) = run_atomically(self._endpoint, [(self._type.length_command, self.key)])
        if length != self.size:
            raise RuntimeError(f"the {self.key} has {length} elements")

    def sample(self, workload: Workload, count: int) -> Measurement:
        """Sends the workload's command for `count` different random elements. The clients send in rounds, so that the
        batches are alike at every size of the collection.
        """
        # The first element is left out, because its rank and its score are 0.
        command, names = COMMANDS[workload.operation], _names(random.sample(range(1, self.size), count))
        measurement, replies = Measurement(workload.name, "redis-py", "", workload.clients, 0, count), []
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(self._endpoint.client()) for _ in range(workload.clients)]
            connections = [client.connection_pool.get_connection() for client in clients]
            with measuring(self._endpoint, measurement):
                for first in range(0, count, workload.clients):
                    sending = list(zip(connections, names[first:], strict=False))
                    for connection, name in sending:
                        connection.send_command(workload.operation, self.key, *command.arguments(name))
                    replies += [connection.read_response() for connection, _ in sending]
        self._undo = command.undo(self.key, names, self.size) if command.undo else []
        if not all(replies):
            measurement.problems.append("a command found or changed no element")
        return measurement


@contextlib.contextmanager
def measuring(endpoint: RedisEndpoint, measurement: Measurement) -> Iterator[None]:
    """Writes the duration of the block, and the CPU time of the nodes and of this process, into `measurement`."""
    meter = CpuMeter(endpoint.processes, "")
    meter.begin()
    began, cpu_before = time.perf_counter(), time.process_time()
    yield
    measurement.seconds = round(time.perf_counter() - began, 6)
    measurement.generator_cpu_seconds = round(time.process_time() - cpu_before, 3)
    meter.end(measurement, processors=os.cpu_count() or 1)


def measure_large(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Samples commands on one element at two sizes, and then those that read or delete a whole large collection."""
    with _cluster(sampler) as (ours, endpoint):
        collections: dict[tuple[str, int], FilledCollection] = {}

        def filled(type_name: str, size: int) -> FilledCollection:
            if (type_name, size) not in collections:
                collections[type_name, size] = FilledCollection(endpoint, type_name, size)
            collections[type_name, size].restore()
            return collections[type_name, size]

        for workload in workloads:
            if workload.operation == "HGETALL":
                sample = partial(_read_all, ours, endpoint, filled("hash", workload.keys))
                sampler.compare(workload, {RAFTCACHE: Contender(endpoint.processes, sample)})
            elif workload.operation == "DEL":
                large = {type_name: filled(type_name, workload.keys) for type_name in TYPES}
                sampler.record(workload, [_delete(endpoint, type_name, each) for type_name, each in large.items()])
            else:
                sizes = {FEW: min(FEW_ELEMENTS, workload.keys // 2), MANY: workload.keys}
                count, contenders = min(COMMANDS_PER_SAMPLE, sizes[FEW] // 2), {}
                for system, size in sizes.items():
                    each = filled(COMMANDS[workload.operation].type_name, size)
                    contenders[system] = Contender(
                        endpoint.processes, partial(each.sample, workload, count), each.restore
                    )
                sampler.compare(workload, contenders)


def _read_all(ours: Raftcache, endpoint: RedisEndpoint, fields: FilledCollection) -> Measurement:
    """Reads a whole hash with HGETALL, and notes the elections and the longest event loop lag of all nodes."""
    measurement, before = Measurement("", "redis-py", "", 1, 0, 1), lag.scrape(ours)
    try:
        with endpoint.client() as client, measuring(endpoint, measurement):
            found = len(client.hgetall(fields.key))
        if found != fields.size:
            measurement.problems.append(f"HGETALL returned {found} fields")
    except redis.RedisError as error:
        measurement.problems.append(f"HGETALL failed: {error}")
    after = lag.scrape(ours)
    measurement.details["elections"] = sum(
        value - before[node].get(name, 0)
        for node, metrics in after.items()
        for name, value in metrics.items()
        if name.startswith(ELECTIONS)
    )
    lags = [prometheus.percentile_between(before[node], after[node], lag.LAG, 1.0)[1] for node in after]
    measurement.details["lag_ms_max"] = 1000 * max(lags)
    return measurement


def _delete(endpoint: RedisEndpoint, type_name: str, collection: FilledCollection) -> Measurement:
    """Deletes a collection, and returns the time until the reply."""
    measurement = Measurement("delete", "redis-py", type_name, 1, 1, 1)
    with endpoint.client() as client:
        client.ping()
        with measuring(endpoint, measurement):
            if not client.delete(collection.key):
                measurement.problems.append("DEL found no key")
    show(measurement)
    return measurement
