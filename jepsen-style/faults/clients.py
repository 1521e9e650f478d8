"""Sequential clients that record every request and its response in the history.

Rules of this file:
- Nothing retries, neither this code nor gRPC: each attempt is an operation. A workload may send another attempt, with
  the same session stamp if it must not count twice.
- A client connects before it sends. An attempt at an unreachable node is not an operation, and is not recorded.
- The status follows docs/reference/errors.md: a definite error is `fail`, and any other error is `info`.
- After an `info`, a client takes a new number, because its last operation may still take effect.
"""

import asyncio
import contextlib
import itertools
import json
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

import grpc
import grpc.aio
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import OutOfMemoryError, RedisError, TryAgainError, WatchError

from faults.checkers.collections.queues import CONNECTION, OWN_NODE
from faults.history import Json, Op, Status
from faults.scenarios.exchange import Exchange
from faults.system.users import ADMIN, PASSWORD, metadata_of, redis_url
from raftcache.admin.v1 import admin_pb2_grpc
from raftcache.v1 import kv_pb2, kv_pb2_grpc, types_pb2
from tests.framework.network.grpc_errors import failure_from_call

CALL_SECONDS = (0.5, 1.0, 2.5)
"""The timeouts from which each call draws one. Short ones let a client see both sides of a partition before the old
leader steps down. Long ones outlast an election.
"""
CONNECT_SECONDS = 0.4
REDIS_SECONDS = 5.0
"""The timeout of a Redis command. It exceeds `redis.deadline_ms`, so that the gateway's own timeouts occur too.
"""
EXCHANGE_SECONDS = 15.0
"""The timeout of an `Exchange`. It outlasts an election on a slow machine, because a client that hangs up during a BRPOP
may lose an element.
"""
HOME_SHARE = 0.75
"""The share of a client's calls that go to its preferred gateway."""
RATE_SECONDS = 2.0
OPTIONS = [
    ("grpc.use_local_subchannel_pool", 1),  # a connection of its own for each client
    ("grpc.enable_retries", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
]

STALE = types_pb2.CONSISTENCY_STALE


class Recorder:
    """Collects the operations of all clients into the history, and assigns client numbers."""

    def __init__(self) -> None:
        self.ops: list[Op] = []
        self.statuses: Counter[str] = Counter()
        self.reasons: Counter[str] = Counter()
        self._numbers = itertools.count()
        self._recent: deque[int] = deque()

    def new_client(self) -> int:
        return next(self._numbers)

    def add(self, op: Op, reason: str) -> None:
        self.ops.append(op)
        self.statuses[op.status] += 1
        if reason:
            self.reasons[reason] += 1
        if op.ok:
            self._recent.append(time.monotonic_ns())

    def rate(self) -> float:
        """Returns the acknowledged operations per second over the last `RATE_SECONDS`."""
        since = time.monotonic_ns() - int(RATE_SECONDS * 1e9)
        while self._recent and self._recent[0] < since:
            self._recent.popleft()
        return len(self._recent) / RATE_SECONDS


@dataclass(frozen=True, slots=True)
class Gateway:
    """A node's addresses as clients dial them, which are those of its proxies."""

    name: str
    address: str
    """The address of the proxy for the node's gRPC port."""
    incarnation: int | None
    """How often the node has started. None if it may lack a replica, and so may forward stale reads."""
    redis_address: str
    """The address of the proxy for the node's Redis port."""
    process: int
    """How often the node has started, which tells its processes apart."""


@dataclass(slots=True)
class Invocation:
    """The request of an operation, as the history records it."""

    op: str
    key: str
    argument: Json = None
    extra: dict[str, Json] = field(default_factory=dict)


@dataclass(slots=True)
class Outcome:
    """The result of one attempt. `status` is None if no node was reached, and then nothing was recorded."""

    status: Status | None
    reason: str = ""
    response: Any = None
    result: Json = None

    @property
    def ok(self) -> bool:
        return self.status == "ok"


class Client:
    """A client that runs one operation at a time, without retries, and records each in the history."""

    def __init__(
        self, recorder: Recorder, random: Random, gateways: Callable[[], list[Gateway]], user: str = ""
    ) -> None:
        self.recorder = recorder
        self.random = random
        self.number = recorder.new_client()
        self.memory: dict[str, Any] = {}
        """For the workload: what this client knows from earlier answers."""
        self._gateways = gateways
        self._user = user
        self._metadata = metadata_of(user)
        self._home = random.randrange(1_000)
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._redis: dict[tuple[str, int], Redis] = {}
        self._streams: dict[tuple[str, int], tuple[asyncio.StreamReader, asyncio.StreamWriter]] = {}
        """The idle connections for exchanges, by node and process."""
        self._exchanging: asyncio.StreamWriter | None = None
        """The connection of the exchange in flight, if any."""
        self.has_hung_up = False

    async def attempt(
        self,
        invocation: Invocation,
        method: str,
        request: Any,
        result_of: Callable[[Any], Json],
        *,
        status_of: Callable[[Any], Status] = lambda response: "ok",
        user: str | None = None,
    ) -> Outcome:
        """Calls the gRPC `method` once through a gateway, and records the operation.

        `result_of` and `status_of` translate the response into the result and the status of the history. `user`
        replaces the client's own for this call.
        """
        reached = await self._reach()
        if reached is None:
            return Outcome(None, "nobody was reached")
        gateway, stub = reached
        metadata = self._metadata if user is None else metadata_of(user)
        start_ns = time.monotonic_ns()
        try:
            response = await getattr(stub, method)(request, timeout=self.random.choice(CALL_SECONDS), metadata=metadata)
        except grpc.aio.AioRpcError as error:
            failure = failure_from_call(gateway.name, error)
            status: Status = "fail" if failure.definite else "info"
            self._record(invocation, gateway, start_ns, status, reason=failure.reason)
            return Outcome(status, failure.reason)
        except asyncio.CancelledError:
            self._record(invocation, gateway, start_ns, "info", reason="CANCELLED")
            raise
        status, result = status_of(response), result_of(response)
        if isinstance(response, kv_pb2.DeleteResponse) and not response.deleted:
            # It changed nothing, has no revision of its own, and says what a read says: there was nothing.
            invocation = replace(invocation, op="read", extra=invocation.extra | {"asked": "delete"})
        self._record(invocation, gateway, start_ns, status, result=result, header=header_of(response))
        return Outcome(status, "", response, result)

    async def attempt_redis(
        self, invocation: Invocation, commands: Callable[[Redis], Awaitable[Json]], database: int = 0
    ) -> Outcome:
        """Runs `commands` once through redis-py in `database`, and records them as one operation."""
        reached = await self._reach()
        if reached is None:
            return Outcome(None, "nobody was reached")
        gateway = reached[0]
        if (gateway.name, database) not in self._redis:
            url = redis_url(self._user, address=gateway.redis_address, database=database)
            self._redis[gateway.name, database] = Redis.from_url(
                url, protocol=self.random.choice((2, 3)), retry=Retry(NoBackoff(), 0), socket_timeout=REDIS_SECONDS
            )
        start_ns = time.monotonic_ns()
        try:
            result = await commands(self._redis[gateway.name, database])
        except RedisError as error:
            status = status_of_redis_error(error)
            reason = "UNCERTAIN" if "UNCERTAIN" in str(error) else type(error).__name__
            self._record(invocation, gateway, start_ns, status, reason=reason)
            return Outcome(status, reason)
        self._record(invocation, gateway, start_ns, "ok", result=result)
        return Outcome("ok", "", result, result)

    async def attempt_exchange(self, exchange: Exchange, timeout_seconds: float | None = EXCHANGE_SECONDS) -> Outcome:
        """Runs `exchange` once through a Redis port, and records it, with the nodes that have died meanwhile."""
        reached = await self._reach()
        if reached is None:
            return Outcome(None, "nobody was reached")
        gateway, before = reached[0], self._processes()
        process = gateway.name, gateway.process
        idle = self._streams.pop(process, None)
        try:
            reader, writer = idle or await self._connect_redis(gateway)
        except OSError:
            return Outcome(None, "nobody was reached")
        if reader.at_eof() or writer.is_closing() or self.has_hung_up:
            writer.close()
            return Outcome(None, "the connection had ended")
        start_ns, self._exchanging = time.monotonic_ns(), writer
        with contextlib.suppress(OSError):  # A timeout is one too.
            async with asyncio.timeout(timeout_seconds):
                writer.write(exchange.begin())
                while exchange.status is None and (data := await reader.read(1 << 16)):
                    writer.write(exchange.receive(data))
        end_ns, after, self._exchanging = time.monotonic_ns(), self._processes(), None
        if exchange.status is None:
            exchange.end("info", CONNECTION if process in after else OWN_NODE)
        if died := sorted(name for name, _ in before - after):
            exchange.extra["died"] = died
        op = exchange.record(client=self.number, node=gateway.name, start_ns=start_ns, end_ns=end_ns)
        reason = str(op.extra.get("reason", ""))
        self._add(op, reason)
        if op.ok:
            self._streams[process] = reader, writer
        else:
            writer.close()
        return Outcome(op.status, reason, exchange if exchange.is_conclusive else None, op.result)

    def hang_up(self) -> None:
        """Ends the exchange in flight with an unknown outcome. The client sends no further one."""
        self.has_hung_up = True
        if self._exchanging is not None:
            self._exchanging.transport.abort()

    async def _connect_redis(self, gateway: Gateway) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Opens a connection to a Redis port, and signs in. Raises: `OSError`."""
        host, _, port = gateway.redis_address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, port)
        if not self._user:
            return reader, writer
        with contextlib.suppress(OSError, RuntimeError):  # uvloop raises the latter if the connection has ended.
            writer.write(f"AUTH {self._user} {PASSWORD}\r\n".encode())
            if await asyncio.wait_for(reader.readline(), REDIS_SECONDS) == b"+OK\r\n":
                return reader, writer
        writer.close()
        raise ConnectionError("AUTH has failed")

    async def listen(
        self, invocation: Invocation, method: str, request: Any, result_of: Callable[[Any], Json]
    ) -> Outcome:
        """Reads a read-only stream until it ends or times out, and records it as one operation whose result lists the
        responses.
        """
        reached = await self._reach()
        if reached is None:
            return Outcome(None, "nobody was reached")
        gateway, stub = reached
        start_ns, results = time.monotonic_ns(), []
        with contextlib.suppress(grpc.aio.AioRpcError):
            async for response in getattr(stub, method)(
                [request], timeout=self.random.choice(CALL_SECONDS), metadata=self._metadata
            ):
                if (result := result_of(response)) is not None:
                    results.append(result)  # noqa: PERF401 - what came before the error counts
        status: Status = "ok" if results else "fail"
        self._record(invocation, gateway, start_ns, status, result=results)
        return Outcome(status, "", results or None, results)

    def _record(
        self,
        invocation: Invocation,
        gateway: Gateway,
        start_ns: int,
        status: Status,
        *,
        reason: str = "",
        result: Json = None,
        header: types_pb2.ResponseHeader | None = None,
    ) -> None:
        end_ns = time.monotonic_ns()
        extra = dict(invocation.extra)
        if reason:
            extra["reason"] = reason
        if header is not None:
            extra["shard"] = header.shard
        if invocation.op == "stale_read" and gateway.incarnation is not None:
            # If the node restarted meanwhile, it is unknown which process responded. A node that has heard no leader
            # since its start forwards the read, and the response then has no age.
            passed_on = header is not None and bool(header.leader_address) and not header.age_ms
            if gateway.incarnation == self._incarnation(gateway.name) and not passed_on:
                extra["incarnation"] = gateway.incarnation
        op = Op(
            client=self.number,
            key=invocation.key,
            op=invocation.op,
            argument=invocation.argument,
            result=result,
            start_ns=start_ns,
            end_ns=end_ns,
            status=status,
            index=header.index if header is not None else None,
            node=gateway.name,
            revision=header.revision if header is not None else None,
            extra=extra,
        )
        self._add(op, reason)

    def _add(self, op: Op, reason: str) -> None:
        self.recorder.add(op, reason)
        if op.status == "info":
            self.number = self.recorder.new_client()

    async def call(self, method: str, request: Any) -> Any:
        """Makes a gRPC call that is not recorded, such as opening a session. Returns None if it fails."""
        reached = await self._reach()
        if reached is None:
            return None
        try:
            return await getattr(reached[1], method)(
                request, timeout=self.random.choice(CALL_SECONDS), metadata=self._metadata
            )
        except grpc.aio.AioRpcError:
            return None

    async def administer(self, method: str, request: Any) -> Outcome:
        """Calls a method of the admin service. The call is not recorded."""
        reached = await self._reach()
        if reached is None:
            return Outcome(None, "nobody was reached")
        stub = admin_pb2_grpc.AdminServiceStub(self._channels[reached[0].address])
        metadata = metadata_of(self._user and ADMIN)
        try:
            return Outcome(
                "ok", response=await getattr(stub, method)(request, timeout=max(CALL_SECONDS), metadata=metadata)
            )
        except grpc.aio.AioRpcError as error:
            return Outcome("info", failure_from_call(reached[0].name, error).reason)

    async def _reach(self) -> tuple[Gateway, Any] | None:
        """Returns a connected gateway and its stub, or None. It is usually the client's preferred gateway.

        If all clients chose at random, writes to an isolated node would block all of them, and none would observe both
        sides of a partition.
        """
        gateways = self._gateways()
        if not gateways:
            await asyncio.sleep(CONNECT_SECONDS)
            return None
        home = gateways[self._home % len(gateways)]
        gateway = home if self.random.random() < HOME_SHARE else self.random.choice(gateways)
        channel = self._channels.get(gateway.address)
        if channel is None:
            channel = self._channels[gateway.address] = grpc.aio.insecure_channel(gateway.address, OPTIONS)
        if channel.get_state(try_to_connect=True) is not grpc.ChannelConnectivity.READY:
            try:
                async with asyncio.timeout(CONNECT_SECONDS):
                    await channel.channel_ready()
            except TimeoutError:
                return None
        return gateway, kv_pb2_grpc.KvServiceStub(channel)

    def _incarnation(self, name: str) -> int | None:
        return next((each.incarnation for each in self._gateways() if each.name == name), None)

    def _processes(self) -> set[tuple[str, int]]:
        """Returns the name and the process number of each node that runs."""
        return {(each.name, each.process) for each in self._gateways()}

    async def close(self) -> None:
        for _, writer in self._streams.values():
            writer.close()
        for channel in self._channels.values():
            await channel.close()
        for redis in self._redis.values():
            await redis.aclose()

    # --- The operations that several workloads share ------------------------------------------------------------------

    async def read(self, key: str) -> Outcome:
        return await self.attempt(Invocation("read", key), "Get", kv_pb2.GetRequest(key=key.encode()), value_of_get)

    async def stale_read(self, key: str) -> Outcome:
        request = kv_pb2.GetRequest(key=key.encode(), consistency=STALE)
        return await self.attempt(Invocation("stale_read", key), "Get", request, value_of_get)

    async def write(self, key: str, value: Json, stamp: "Stamp | None" = None) -> Outcome:
        """Puts a value, or deletes the key if the value is None."""
        invocation = Invocation("write", key, value, dict(facts_of(stamp)))
        if value is None:
            delete = kv_pb2.DeleteRequest(key=key.encode(), stamp=message_of(stamp))
            return await self.attempt(invocation, "Delete", delete, lambda response: None)
        put = kv_pb2.PutRequest(key=key.encode(), value=encode(value), stamp=message_of(stamp))
        return await self.attempt(invocation, "Put", put, lambda response: None)

    async def cas(self, key: str, expected: Json, new: Json, stamp: "Stamp | None" = None) -> Outcome:
        request = kv_pb2.CompareAndSwapRequest(key=key.encode(), value=encode(new), stamp=message_of(stamp))
        if expected is not None:
            request.expected = encode(expected)
        invocation = Invocation("cas", key, [expected, new], dict(facts_of(stamp)))
        return await self.attempt(invocation, "CompareAndSwap", request, result_of_cas)

    async def increment(self, key: str, delta: int, stamp: "Stamp | None" = None) -> Outcome:
        request = kv_pb2.IncrementRequest(key=key.encode(), delta=delta, stamp=message_of(stamp))
        invocation = Invocation("increment", key, delta, dict(facts_of(stamp)))
        return await self.attempt(invocation, "Increment", request, lambda response: int(response.value))


def status_of_redis_error(error: RedisError) -> Status:
    """Returns `fail` if the error says that the command had no effect, and otherwise `info`."""
    # redis-py also raises `WatchError` for a connection that broke during EXEC.
    aborted = isinstance(error, WatchError) and "changed" in str(error)
    return "fail" if aborted or isinstance(error, (TryAgainError, OutOfMemoryError)) else "info"


# --- Values and stamps ------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Stamp:
    """The identity of one write in a session. A retry with the same stamp is the same write."""

    session: int
    seq: int
    shard: int
    """The shard of the session. Another shard may have a session with the same id."""


def message_of(stamp: Stamp | None) -> types_pb2.SessionStamp | None:
    # One write at a time: all before this one were answered, or given up together with their session.
    if stamp is None:
        return None
    return types_pb2.SessionStamp(session=stamp.session, sequence=stamp.seq, first_unacked=stamp.seq)


def facts_of(stamp: Stamp | None) -> Mapping[str, Json]:
    return {"session": f"{stamp.shard}/{stamp.session}", "seq": stamp.seq} if stamp else {}


def encode(value: Json) -> bytes:
    """Encodes a value as JSON for storing. The decimal digits of a counter are JSON too."""
    return json.dumps(value, separators=(",", ":")).encode()


def decode(value: bytes | str) -> Json:
    found: Json = json.loads(value)
    return found


def value_of_get(response: kv_pb2.GetResponse) -> Json:
    return decode(response.entry.value) if response.HasField("entry") else None


def result_of_cas(response: kv_pb2.CompareAndSwapResponse) -> Json:
    if response.succeeded:
        return {"swapped": True}
    return {"swapped": False, "value": decode(response.current.value) if response.HasField("current") else None}


def header_of(response: Any) -> types_pb2.ResponseHeader | None:
    """Returns the header of a response. For a scan, that is the header of its only shard, or None if it has several."""
    if isinstance(response, kv_pb2.ScanResponse):
        return response.headers[0] if len(response.headers) == 1 else None
    header: types_pb2.ResponseHeader = response.header
    return header
