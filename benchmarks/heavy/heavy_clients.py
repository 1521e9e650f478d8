"""The heavy and hostile clients. Each is a function that starts its load, which goes on until its process ends.

They run in a process of their own, so that they do not hold the interpreter's lock while the quiet user takes the time.
"""

import asyncio
import os
import resource
import threading
import time
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from multiprocessing.connection import Connection as Pipe
from random import randbytes

import grpc

from benchmarks.heavy.connection import Command, Connection, encoded, errors_in
from raftcache.v1 import cache_pb2, kv_pb2_grpc
from tests.framework.gateway.payloads import list_of_large_elements

PASSWORD = "only-for-this-benchmark"
QUIET_DATABASE, HEAVY_DATABASE = 0, 1
QUIET_KEY = "visits"
PAUSE_SECONDS = 0.02
"""The pause after each call, so that a client whose calls are refused does not only measure the machine."""

_outcomes: list[str] = []
"""How each call of this process has ended, which shows whether the load did what it is meant to do."""
_held: list[object] = []
"""The connections and streams that stay open."""


@dataclass(frozen=True)
class Target:
    """The addresses of a node."""

    redis_port: int
    grpc_address: str
    leader: "Target | None" = None
    """If the node is a follower, the shard's leader."""

    def connect(self, user: str, database: int = HEAVY_DATABASE) -> Connection:
        """Returns a connection that has signed in. Raises: `OSError`."""
        connection = Connection(self.redis_port)
        if error := next(errors_in(connection.pipeline([["AUTH", user, PASSWORD], ["SELECT", database]])), ""):
            connection.close()
            raise ConnectionRefusedError(error)
        return connection


def credentials_of(user: str) -> list[tuple[str, str]]:
    """Returns the gRPC metadata with which `user` signs in."""
    return [("authorization", f"Basic {b64encode(f'{user}:{PASSWORD}'.encode()).decode()}")]


def _in_background(action: Callable[[], object]) -> None:
    threading.Thread(target=action, daemon=True).start()


def _allow_all_files() -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))


def _fill(target: Target, commands: Sequence[Command]) -> None:
    with closing(target.connect("heavy")) as connection:
        errors = [error for command in commands for error in errors_in(connection.call(*command))]
    assert not errors, errors[0]


def _repeat(target: Target, commands: Sequence[Command], *, connections: int, user: str = "heavy") -> None:
    """Lets each connection send the commands again and again. One that the node closes is opened again."""
    request = encoded(commands)

    def send_until_closed(connection: Connection) -> None:
        while True:
            replies = connection.exchange(request, len(commands))
            if isinstance(replies[-1], OSError):
                raise replies[-1]
            # Only the top level is searched, because a reply may have 100,000 elements.
            _outcomes.append(next((str(each) for each in replies if isinstance(each, Exception)), "ok"))
            time.sleep(PAUSE_SECONDS)

    def keep_sending() -> None:
        while True:
            try:
                with closing(target.connect(user)) as connection:
                    send_until_closed(connection)
            except OSError as error:
                _outcomes.append(str(error))
                time.sleep(1)

    for _ in range(connections):
        _in_background(keep_sending)


def endless_scripts(target: Target) -> None:
    """16 connections send scripts that never end, each with 3 MB of arguments."""
    _repeat(target, [["EVAL", "while true do end", 1, "key", *[bytes(1_000_000)] * 3]], connections=16)


def latched_writes(target: Target) -> None:
    """A script of 0.7 s reads a key that another connection keeps setting, so it runs again under a latch."""
    script = ["EVAL", "redis.call('GET', KEYS[1]) for i = 1, ARGV[1] do end return redis.call('SET', KEYS[1], 1)", 1]
    rounds, seconds = 1_000_000, 0.0
    with closing(target.connect("heavy")) as connection:
        while seconds < 0.7 and rounds < 10**10:
            rounds, began = rounds * 3 // 2, time.monotonic()
            connection.call(*script, "key", rounds)
            seconds = time.monotonic() - began
    _repeat(target, [[*script, "key", rounds]], connections=1)
    _repeat(target, [["SET", "key", 0]], connections=1)


def long_reads(target: Target) -> None:
    """Two connections read a set of 200,000 members, while another changes it."""
    _fill(target, [["SADD", "set", *range(start, start + 5000)] for start in range(0, 200_000, 5000)])
    _repeat(target, [["SMEMBERS", "set"]], connections=2)
    _repeat(target, [["SADD", "set", "new"], ["SREM", "set", "new"]], connections=1)


def large_jobs(target: Target) -> None:
    """20 workers push and pop jobs of 500 kB."""
    _repeat(target, [["LPUSH", "jobs", randbytes(500_000)], ["RPOP", "jobs"]], connections=20)


def large_calls(target: Target) -> None:
    """One connection sets 200,000 keys with each MSET."""
    _repeat(target, [["MSET", *(word for number in range(200_000) for word in (f"key:{number}", 1))]], connections=1)


def compressed_restores(target: Target) -> None:
    """One connection restores a list of 48 MiB from a compressed payload of 0.6 MB."""
    _repeat(target, [["RESTORE", "list", 0, list_of_large_elements(3, 16 << 20), "REPLACE"]], connections=1)


def large_copies(target: Target) -> None:
    """One connection copies a string of 15 MiB, with a command of a few bytes."""
    _fill(target, [["SET", "source", randbytes(15 << 20)]])
    _repeat(target, [["COPY", "source", "copy", "REPLACE"]], connections=1)


def small_appends(target: Target) -> None:
    """One connection appends single bytes to a string of 15 MiB, which the replicas then store anew."""
    _fill(target, [["SET", "text", randbytes(15 << 20)]])
    _repeat(target, [["APPEND", "text", "x"]], connections=1)


def broadcasts(target: Target) -> None:
    """200 connections publish to 2,000 subscribers on another node."""
    _allow_all_files()
    for _ in range(2000):
        _held.append(subscriber := target.leader.connect("heavy"))
        subscriber.call("SUBSCRIBE", "heavy")
    _repeat(target, [["PUBLISH", "heavy", "news"]], connections=200)


def concurrent_reads(target: Target) -> None:
    """400 connections of a read-only user send the leader transactions that hold 3 MiB while they read a set."""
    _fill(target, [*(["SET", key, bytes(1 << 20)] for key in "abc"), ["SADD", "set", "member"]])
    reads: list[Command] = [*(["GETRANGE", key, 0, 0] for key in "abc"), ["SRANDMEMBER", "set", -100_000]]
    _repeat(target.leader, [["MULTI"], *reads, ["EXEC"]], connections=400, user="viewer")


def idle_streams(target: Target) -> None:
    """A user without any role opens 20,000 Watch streams on 20 connections, and sends nothing."""
    opened = threading.Event()

    async def hold() -> None:
        target.connect("nobody", 0).close()  # From now on the node need not check the password for each stream.
        for _ in range(20):
            channel = grpc.aio.insecure_channel(target.grpc_address, [("grpc.use_local_subchannel_pool", 1)])
            await channel.channel_ready()
            watch = channel.stream_stream("/raftcache.v1.KvService/Watch")
            streams = [watch(metadata=credentials_of("nobody")) for _ in range(1000)]
            for stream in streams:
                _outcomes.append("opened")
                stream.add_done_callback(lambda _: _outcomes.append("ended by the node"))
            _held.extend([channel, *streams])
            await asyncio.sleep(0.2)
        opened.set()
        await asyncio.Event().wait()

    _in_background(lambda: asyncio.run(hold()))
    assert opened.wait(300), "the streams were not opened"


def idle_connections(target: Target) -> None:
    """A user without any role opens as many connections as the node allows, and sends nothing."""
    _allow_all_files()
    for _ in range(10_000):
        try:
            _held.append(target.connect("nobody", 0))
            _outcomes.append("opened")
        except ConnectionError as error:
            _outcomes.append(str(error))


def silent_cache(target: Target) -> None:
    """A read-only user takes a copy of the quiet user's gRPC key on one stream after another, and never returns it."""
    stub = kv_pb2_grpc.KvServiceStub(grpc.insecure_channel(target.leader.grpc_address))

    def requests() -> Iterator[cache_pb2.CacheRequest]:
        yield cache_pb2.CacheRequest(hello=cache_pb2.CacheHello(token=randbytes(16)))
        yield cache_pb2.CacheRequest(delegation=1, shard=1, extend_at=0, fetch=[QUIET_KEY.encode()])
        time.sleep(1)

    def take_copy() -> None:
        try:
            for response in stub.Cache(requests(), metadata=credentials_of("viewer"), timeout=1):
                reason = response.refused.reason or response.ended.reason
                _outcomes.append(f"{response.WhichOneof('notice')} {reason}")
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
                _outcomes.append(error.details())

    def keep_taking() -> None:
        while True:
            _in_background(take_copy)
            time.sleep(0.1)

    _in_background(keep_taking)


HEAVY_CLIENTS: dict[str, Callable[[Target], None]] = {
    each.__name__.replace("_", "-"): each
    for each in (
        *(endless_scripts, latched_writes, long_reads, large_jobs, large_calls, broadcasts),
        *(compressed_restores, large_copies, small_appends),
        *(concurrent_reads, idle_streams, idle_connections, silent_cache),
    )
}


def run_until_asked(name: str, target: Target, parent: Pipe) -> None:
    """Starts a load and says so. At the parent's next message it sends the outcomes of its calls, and ends the process."""
    HEAVY_CLIENTS[name](target)
    parent.send("started")
    try:
        parent.recv()
        parent.send(Counter(outcome.strip()[:80] for outcome in _outcomes.copy()))
    finally:
        os._exit(0)
