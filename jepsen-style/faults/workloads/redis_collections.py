"""Workloads on Redis collections. `faults.scenarios` says what the clients do, and this module sends it to real nodes."""

from collections.abc import Mapping, Sequence
from functools import partial
from random import Random
from typing import ClassVar

from faults.checkers import Verdict
from faults.clients import Client, Outcome
from faults.history import Op
from faults.scenarios.hashes import Hashes
from faults.scenarios.queues import PoppedQueues, ReliableQueues
from faults.scenarios.scenario import Scenario
from faults.workloads.workload import Workload, pause_unless, until_answered


class ScenarioWorkload(Workload):
    """The base class of the workloads that run a `Scenario` through the Redis port."""

    scenario_type: ClassVar[type[Scenario]]
    has_collections = True

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self._scenario = self.scenario_type(random)

    async def step(self, client: Client) -> None:
        await pause_unless(await client.attempt_exchange(self._scenario.draw(client.number)))

    async def read(self, client: Client, key: str) -> Outcome:
        return await client.attempt_exchange(self._scenario.read(key))

    async def finish(self, client: Client) -> None:
        for key in self._scenario.keys:
            await until_answered(partial(self.read, client, key))

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return self._scenario.check(history)

    def count(self, history: Sequence[Op]) -> Mapping[str, int]:
        return self._scenario.count(history)


class RedisQueues(ScenarioWorkload):
    """A workload of job queues whose consumers use BLMOVE, and so must lose nothing."""

    scenario_type = ReliableQueues


class RedisPops(ScenarioWorkload):
    """A workload of job queues whose consumers use BRPOP. It counts the elements that they lose, by cause."""

    scenario_type = PoppedQueues


class RedisHashes(ScenarioWorkload):
    """A workload of hashes of many pages."""

    scenario_type = Hashes
