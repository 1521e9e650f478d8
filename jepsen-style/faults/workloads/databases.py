"""Registers in a Redis database that the nemeses of `faults.nemeses.databases` flush, drop, convert and back up."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from redis.asyncio import Redis
from redis.exceptions import RedisError

from faults.checkers import Verdict
from faults.checkers.databases import check_database
from faults.clients import Client, Invocation, Outcome, decode, encode, value_of_get
from faults.context import DATABASE, NAMESPACE, NemesisContext
from faults.history import Json, Op
from faults.workloads.workload import Workload, pause_unless, until_answered
from raftcache.admin.v1 import admin_pb2
from raftcache.v1 import kv_pb2

GUEST_SHARE = 0.1
GUEST_NAMESPACES = (NAMESPACE, NAMESPACE, "default")
"""What guests try to read, besides the copy of a conversion, which is for administrators alone."""


class Database(Workload):
    """A workload that reads and writes the same registers over gRPC and over Redis' protocol."""

    keys_at_once = 8
    shards_min = 2

    async def prepare(self, client: Client) -> None:
        kind = self.random.choice([admin_pb2.NAMESPACE_KIND_PINNED, admin_pb2.NAMESPACE_KIND_SHARDED])
        request = admin_pb2.CreateNamespaceRequest(name=NAMESPACE, settings=admin_pb2.NamespaceSettings(kind=kind))
        await until_answered(partial(client.administer, "CreateNamespace", request))

    @asynccontextmanager
    async def background(self, context: NemesisContext) -> AsyncIterator[None]:
        self._context = context
        yield

    async def step(self, client: Client) -> None:
        use = self._context.database
        if self._context.cluster.has_access_control and client.random.random() < GUEST_SHARE:
            await self._read_as(client, client.random.choice(["", *use.guests[-2:]]))
        elif use.is_read_only or client.random.random() < 0.6:
            await pause_unless(await self.read(client, self.key()))
        else:
            use.writes_in_flight += 1
            outcome = await self._write(client, self.key())
            use.writes_in_flight -= 1
            await pause_unless(outcome)

    async def read(self, client: Client, key: str) -> Outcome:
        if client.random.random() < 0.3:
            redis_get = partial(_get, key, is_alone=client.random.random() < 0.5)
            return await client.attempt_redis(Invocation("read", key), redis_get, DATABASE)
        get = kv_pb2.GetRequest(key=key.encode(), namespace=NAMESPACE)
        return await client.attempt(Invocation("read", key), "Get", get, value_of_get)

    async def _write(self, client: Client, key: str) -> Outcome:
        value = self.fresh()
        if client.random.random() < 0.3:
            return await client.attempt_redis(Invocation("write", key, value), partial(_set, key, value), DATABASE)
        put = kv_pb2.PutRequest(key=key.encode(), value=encode(value), namespace=NAMESPACE)
        return await client.attempt(Invocation("write", key, value), "Put", put, lambda response: None)

    async def _read_as(self, client: Client, guest: str) -> None:
        namespace = client.random.choice([*GUEST_NAMESPACES, self._context.database.copy])
        get = kv_pb2.GetRequest(key=self.key().encode(), namespace=namespace)
        await client.attempt(Invocation("guest_read", get.namespace, guest), "Get", get, value_of_get, user=guest)

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_database(history)]


async def _get(key: str, redis: Redis, *, is_alone: bool) -> Json:
    """Reads a register. A GET that is alone takes the server's direct path, and one in a pipeline the ordinary path."""
    value = await (redis.get(key) if is_alone else _run_beside_other_database(redis, "GET", key))
    return None if value is None else decode(value)


async def _set(key: str, value: int, redis: Redis) -> Json:
    await _run_beside_other_database(redis, "SET", key, encode(value))
    return None


async def _run_beside_other_database(redis: Redis, name: str, key: str, *arguments: bytes) -> Any:
    """Runs a command in a pipeline that goes on to use its key in another database, and returns the command's reply."""
    pipeline = redis.pipeline(transaction=False)
    for command in ((name, key, *arguments), ("SELECT", 0), ("EXISTS", key), ("SELECT", DATABASE)):
        pipeline.execute_command(*command)
    reply, *_, selected = await pipeline.execute(raise_on_error=False)
    if isinstance(selected, RedisError):
        await redis.connection_pool.disconnect()  # The next command would run in the wrong database.
    if isinstance(reply, RedisError):
        raise reply
    return reply
