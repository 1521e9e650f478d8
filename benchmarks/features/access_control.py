"""Measures what access control costs: `python -m benchmarks.features.access_control [PAIRS]`. It needs valkey-benchmark.

- The CPU time of all nodes per get and put, on both protocols, by the method of `benchmarks.cpu.pairs`. One cluster is
  switched off and on between the samples. Off, clients give no credentials. On, they sign in by password as a user who
  may use only some prefixes, which is the costlier kind of user.
- The time until 1,000 connections of ten users, opened at once, have each read a key, and the longest lag of the node's
  event loop meanwhile. The first round meets a node that has hashed none of the passwords yet.
"""

import asyncio
import resource
import sys
import time
from base64 import b64encode
from collections.abc import Awaitable, Callable
from functools import partial

import grpc

from benchmarks.cpu.pairs import InvalidSample, compare
from benchmarks.load.http2 import Connection
from benchmarks.load.loader import Requests, run_unary
from benchmarks.load.messages import framed
from benchmarks.load.valkey_benchmark import ValkeyBenchmark
from benchmarks.measure import prometheus, usage
from benchmarks.measure.systems import CALL_SECONDS, GET, PUT, Raftcache, raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.lag import LAG
from benchmarks.suite.throughput import fill, keys_of, random_requests
from raftcache.admin.v1 import auth_pb2, auth_pb2_grpc
from raftcache.v1 import kv_pb2
from raftcache.version import BUILD

KEYS = 10_000
OUTSTANDING = 64
"""The number of gRPC calls in flight, and of Redis clients."""
SAMPLE_SECONDS = 1.0
REDIS_COMMANDS = 20_000
"""The number of Redis commands in one sample."""
CONNECTIONS, USERS = 1_000, 10
PREFIXES = (b"benchmark/", b"cache:", b"session:")
"""The key prefixes that the measured users may read and write."""
PASSWORD = "the password of the benchmark"


def basic(user: str) -> str:
    """Returns the `authorization` header with which `user` signs in."""
    return "Basic " + b64encode(f"{user}:{PASSWORD}".encode()).decode()


class SwitchedCluster:
    """A running cluster with an administrator and a role for the benchmark's users, whose access control can be switched."""

    def __init__(self, system: Raftcache, channel: grpc.Channel) -> None:
        self.system = system
        self.leader = system.leader_node()
        self.redis_address = str(self.leader.settings["listen.redis"])
        self._stub = auth_pb2_grpc.AuthServiceStub(channel)
        self._options = {"timeout": CALL_SECONDS, "metadata": [("authorization", basic("root"))]}
        grants = [
            auth_pb2.KeyGrant(access=access, namespace=namespace, prefix=prefix)
            for access in ("read", "write")
            for namespace in ("default", "redis-0")
            for prefix in PREFIXES
        ]
        self._stub.CreateRole(auth_pb2.CreateRoleRequest(name="app", rights={"keys": grants}), **self._options)
        self.add_user("root", "admin")
        self.add_user("app")

    def add_user(self, name: str, role: str = "app") -> None:
        """Adds a user with `PASSWORD` and one role."""
        self._stub.AddUser(
            auth_pb2.AddUserRequest(name=name, roles=[role], password=PASSWORD.encode()), **self._options
        )

    def switch(self, *, enabled: bool) -> None:
        """Switches access control on or off, and returns when all nodes know."""
        if enabled:
            self._stub.EnableAuth(auth_pb2.EnableAuthRequest(), **self._options)
        else:
            self._stub.DisableAuth(auth_pb2.DisableAuthRequest(), **self._options)

    def cpu_us(self, load: Callable[[bool], int], *, enabled: bool) -> float:
        """Switches access control, runs `load` with or without credentials, and returns the CPU time of all nodes for
        each of the operations that it reports, in microseconds.
        """
        self.switch(enabled=enabled)
        processes = self.system.processes().values()
        before = sum(map(usage.cpu_seconds, processes))
        operations = load(enabled)
        return (sum(map(usage.cpu_seconds, processes)) - before) * 1e6 / operations

    def grpc_load(self, path: str, requests: Requests, signed_in: bool) -> int:
        """Calls the gRPC method `path` for a while, and returns the number of calls. Raises: `InvalidSample`."""
        header = basic("app") if signed_in else ""
        result = run_unary(
            [self.leader.address], path, requests, outstanding=OUTSTANDING, seconds=SAMPLE_SECONDS, authorization=header
        )
        if result.failed:
            raise InvalidSample(result.statuses)
        return result.succeeded

    def redis_load(self, command: list[str], signed_in: bool) -> int:
        """Sends a Redis command on random keys many times, and returns how often. Raises: `LoadFailed`."""
        options = ["-n", REDIS_COMMANDS, "-c", OUTSTANDING, "-r", KEYS, "-d", 100]
        credentials = ["--user", "app", "-a", PASSWORD] if signed_in else []
        with ValkeyBenchmark(int(self.redis_address.rpartition(":")[2]), [*options, *credentials], command) as running:
            running.report()
        return REDIS_COMMANDS


async def read_by_grpc(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, user: str) -> None:
    """Makes one gRPC `Get` as `user` on a new connection. Raises: `InvalidSample` if it fails."""
    connection = Connection("benchmark", GET, deadlines=False, authorization=basic(user))
    connection.open(framed(kv_pb2.GetRequest(key=b"cache:1").SerializeToString()))
    statuses: list[int] = []
    while not statuses:
        writer.write(connection.take_outgoing())
        data = await reader.read(1 << 16)
        statuses = [status for _, message, status in connection.receive(data) if message is None] if data else [-1]
    if statuses != [0]:
        raise InvalidSample(statuses)


async def read_by_redis(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, user: str) -> None:
    """Sends AUTH as `user` and then one GET on a new connection. Raises: `InvalidSample` if either fails."""
    for command, expected in ((f'AUTH {user} "{PASSWORD}"', b"+OK\r\n"), ("GET cache:1", b"$-1\r\n")):
        writer.write(f"{command}\r\n".encode())
        if (reply := await reader.readline()) != expected:
            raise InvalidSample(reply)


Read = Callable[[asyncio.StreamReader, asyncio.StreamWriter, str], Awaitable[None]]


async def connect_all(address: str, read: Read, users: list[str]) -> float:
    """Opens `CONNECTIONS` connections at once, and returns the seconds until each has run `read` as one of `users`."""
    host, _, port = address.rpartition(":")
    writers: list[asyncio.StreamWriter] = []

    async def connect(user: str) -> None:
        reader, writer = await asyncio.open_connection(host, int(port))
        writers.append(writer)
        await read(reader, writer, user)

    began = time.monotonic()
    try:
        async with asyncio.timeout(CALL_SECONDS), asyncio.TaskGroup() as tasks:
            for number in range(CONNECTIONS):
                tasks.create_task(connect(users[number % len(users)]))
        return time.monotonic() - began
    finally:
        for writer in writers:
            writer.close()


def measure_requests(cluster: SwitchedCluster, pairs: int) -> None:
    """Prints the CPU time per get and put of each protocol with access control off and on, and their ratio."""
    keys, key = keys_of(KEYS), "benchmark/__rand_int__"
    fill(cluster.system, keys)
    loads = {
        "gRPC put": partial(cluster.grpc_load, PUT, random_requests(cluster.system, "put", keys)[1]),
        "gRPC get": partial(cluster.grpc_load, GET, random_requests(cluster.system, "get", keys)[1]),
        "Redis SET": partial(cluster.redis_load, ["SET", key, "__data__"]),
        "Redis GET": partial(cluster.redis_load, ["GET", key]),
    }
    for name, load in loads.items():
        off, on = (partial(cluster.cpu_us, load, enabled=enabled) for enabled in (False, True))
        on()  # The first sign-in hashes the password.
        compare(f"{name}, off and on, CPU us", pairs, off, on)


def measure_sign_ins(cluster: SwitchedCluster) -> None:
    """Prints how long many connections take to sign in at once, and the longest lag of the event loop meanwhile."""
    cluster.switch(enabled=True)
    for protocol, address, read in (
        ("gRPC", cluster.leader.address, read_by_grpc),
        ("Redis", cluster.redis_address, read_by_redis),
    ):
        users = [f"{protocol}{number}" for number in range(USERS)]
        for user in users:
            cluster.add_user(user)
        for round_name in ("first time", "again"):
            before = prometheus.fetch(cluster.leader)
            seconds = asyncio.run(connect_all(address, read, users))
            _, lag = prometheus.percentile_between(before, prometheus.fetch(cluster.leader), LAG, 1.0)
            say(
                f"{CONNECTIONS:,} {protocol} connections, {round_name}: {seconds:.2f} s, lag at most {1000 * lag:.0f} ms"
            )


def main(pairs: int) -> None:
    """Starts three nodes, and prints all figures."""
    say(f"the {BUILD} build")
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with scratch_directory(TOP / "build") as scratch, raftcache_cluster(scratch / "cluster", redis="sharded") as system:
        with grpc.insecure_channel(system.leader()) as channel:
            cluster = SwitchedCluster(system, channel)
            measure_requests(cluster, pairs)
            measure_sign_ins(cluster)


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 20)
