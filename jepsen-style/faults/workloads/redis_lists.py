"""Lists in Redis strings, through redis-py. The client never retries; the Redis gateway does, and must count each append once.

An append takes one of the Redis gateway's ways: a fast path, a pipeline that is merged, MULTI, WATCH, or a script.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from redis.asyncio import Redis

from faults.checkers import Verdict
from faults.checkers.linearizability.objects import check_list
from faults.clients import Client, Invocation, Outcome
from faults.history import Json, Op
from faults.workloads.workload import Workload, pause_unless, until_answered
from raftcache.admin.v1 import admin_pb2

SCRIPT = "local list = (redis.call('GET', KEYS[1]) or '') .. ARGV[1] redis.call('SET', KEYS[1], list) return list"


class RedisLists(Workload):
    """A workload that appends to Redis strings through redis-py: alone, in a pipeline, in MULTI, under WATCH, or by a
    script.
    """

    keys_at_once = 3
    ops_per_key = 150
    database = 0
    """The number of the Redis database. Database 0 is created at its first use, and so is pinned."""

    async def step(self, client: Client) -> None:
        key, element = self.key(), self.fresh()
        if client.random.random() < 0.3:
            await pause_unless(await self.read(client, key))
            return
        way = client.random.choice([*WAYS])
        invocation = Invocation("append", key, element, {"way": way})
        await pause_unless(
            await client.attempt_redis(invocation, partial(WAYS[way], key, b"%d " % element), self.database)
        )

    async def read(self, client: Client, key: str) -> Outcome:
        return await client.attempt_redis(Invocation("list", key), partial(_read, key), self.database)

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_list(history)]


class ShardedRedisLists(RedisLists):
    """The workload `RedisLists` in a sharded database."""

    database = 1

    async def prepare(self, client: Client) -> None:
        await create_sharded_database(client, self.database)


async def create_sharded_database(client: Client, database: int) -> None:
    settings = admin_pb2.NamespaceSettings(kind=admin_pb2.NAMESPACE_KIND_SHARDED)
    request = admin_pb2.CreateNamespaceRequest(name=f"redis-{database}", settings=settings)
    await until_answered(partial(client.administer, "CreateNamespace", request))


async def _read(key: str, redis: Redis) -> Json:
    return _list_of(await redis.get(key))


async def _alone(key: str, element: bytes, redis: Redis) -> Json:
    await redis.append(key, element)
    return None


async def _piped(key: str, element: bytes, redis: Redis) -> Json:
    """Appends and reads in one pipeline. The GET must see the APPEND, and only the APPEND's error decides the
    outcome.
    """
    pipeline = redis.pipeline(transaction=False)
    for command in (("EXISTS", key), ("APPEND", key, element), ("GET", key)):
        pipeline.execute_command(*command)
    _, length, value = await pipeline.execute(raise_on_error=False)
    if isinstance(length, Exception):
        raise length
    return None if isinstance(value, Exception) else _list_of((value or b"")[:length])


async def _multi(key: str, element: bytes, redis: Redis) -> Json:
    pipeline = redis.pipeline()
    for command in (("APPEND", key, element), ("GET", key)):
        pipeline.execute_command(*command)
    return _list_of((await pipeline.execute())[1])


async def _watched(key: str, element: bytes, redis: Redis) -> Json:
    async with redis.pipeline() as opened:
        pipeline: Any = opened  # Its commands are awaited before MULTI, and not after it.
        await pipeline.watch(key)
        value = (await pipeline.get(key) or b"") + element
        pipeline.multi()
        await pipeline.set(key, value).execute()
    return _list_of(value)


async def _scripted(key: str, element: bytes, redis: Redis) -> Json:
    return _list_of(await redis.eval(SCRIPT, 1, key, element))


def _list_of(value: bytes | str | None) -> Json:
    return [int(word) for word in (value or b"").split()]


WAYS: dict[str, Callable[[str, bytes, Redis], Awaitable[Json]]] = {
    "alone": _alone,
    "pipeline": _piped,
    "multi": _multi,
    "watch": _watched,
    "script": _scripted,
}
