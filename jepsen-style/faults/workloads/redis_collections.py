"""Workloads on Redis collections. `faults.scenarios` says what the clients do, and this module sends it to real nodes."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import ClassVar

from faults.checkers import Verdict
from faults.clients import Client, Outcome
from faults.history import Op
from faults.scenarios.consumer_groups import ConsumerGroups
from faults.scenarios.hashes import Hashes
from faults.scenarios.point_reads import PointReads
from faults.scenarios.queues import PoppedQueues, ReliableQueues
from faults.scenarios.scenario import SCRIPT_PAUSE_MS, ClientScript, Scenario
from faults.workloads.redis_lists import create_sharded_database
from faults.workloads.workload import FINAL_SECONDS, Workload, pause_unless, until_answered


class ScenarioWorkload(Workload):
    """The base class of the workloads that run a `Scenario` through the Redis port."""

    scenario_type: ClassVar[type[Scenario]]
    has_collections = True

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self._scenario = self.scenario_type(random)
        self._scripted: dict[Client, asyncio.Task[None]] = {}
        """The clients that follow the scenario's scripts, each with its task."""

    @asynccontextmanager
    async def outlasting(self, new_client: Callable[[str], Client]) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as tasks:
            for number, script in enumerate(self._scenario.scripts()):
                client = new_client(f"script {number}")
                self._scripted[client] = tasks.create_task(_follow(client, script), name=f"script {number}")
            yield
            self._hang_up()

    def _hang_up(self) -> None:
        for client in self._scripted:
            client.hang_up()

    async def step(self, client: Client) -> None:
        await pause_unless(await client.attempt_exchange(self._scenario.draw(client.number)))

    async def read(self, client: Client, key: str) -> Outcome:
        return await client.attempt_exchange(self._scenario.read(key))

    async def finish(self, client: Client) -> None:
        self._scenario.have_faults_ended = True
        if tasks := [*self._scripted.values()]:
            await asyncio.wait_for(asyncio.shield(tasks[0]), FINAL_SECONDS)
            self._hang_up()
        for key in self._scenario.keys:
            await until_answered(partial(self.read, client, key))

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return self._scenario.check(history)

    def count(self, history: Sequence[Op]) -> Mapping[str, int]:
        return self._scenario.count(history)


async def _follow(client: Client, script: ClientScript) -> None:
    for exchange in script:
        if client.has_hung_up:
            return
        if exchange is None or not (await client.attempt_exchange(exchange, timeout_seconds=None)).ok:
            await asyncio.sleep(SCRIPT_PAUSE_MS / 1000)


class RedisQueues(ScenarioWorkload):
    """A workload of job queues whose consumers use BLMOVE, and so must lose nothing."""

    scenario_type = ReliableQueues


class RedisPops(ScenarioWorkload):
    """A workload of job queues whose consumers use BRPOP. It counts the elements that they lose, by cause."""

    scenario_type = PoppedQueues


class _LongerConsumerGroups(ConsumerGroups):
    """The scenario with more reads after the faults. On a busy machine, the leader's sweep may serve the first few before
    the idle client is registered, which would hide a missed wake-up.
    """

    last_reads = 20


class RedisConsumerGroups(ScenarioWorkload):
    """A workload of streams with two consumer groups, which must lose no entry and miss no wake-up."""

    scenario_type = _LongerConsumerGroups


class RedisHashes(ScenarioWorkload):
    """A workload of hashes of many pages."""

    scenario_type = Hashes


class RedisPointReads(ScenarioWorkload):
    """A workload of registers that are read on the direct path."""

    scenario_type = PointReads


class ShardedRedisPointReads(RedisPointReads):
    """The workload `RedisPointReads` in a sharded database."""

    async def prepare(self, client: Client) -> None:
        await create_sharded_database(client, 0)
