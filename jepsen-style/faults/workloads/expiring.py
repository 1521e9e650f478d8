"""Keys with a fixed or sliding TTL, each written once and read until several clients have missed it."""

from collections.abc import Sequence
from random import Random

from faults.checkers import Verdict
from faults.checkers.expiry import check_expiry
from faults.checkers.linearizability.witness import check_index_order
from faults.clients import Client, Invocation, Outcome
from faults.history import Op
from faults.workloads.workload import Workload, pause_unless
from raftcache.v1 import kv_pb2

TTLS_MS = (100, 400, 1_500, 5_000)
"""The TTLs that keys get. Some are shorter than an election, and some longer."""
MISSES = 6
SLIDING_READS = 60
"""How often a key with a sliding TTL is read. If it were read for ever, it would never expire."""


class Expiring(Workload):
    """A workload of keys with a fixed or sliding TTL. Each is written once, and read until several reads have missed
    it.
    """

    keys_at_once = 12

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self._reads_left: dict[str, float] = {}

    async def step(self, client: Client) -> None:
        if len(self._reads_left) < self.keys_at_once:
            await self._write(client)
            return
        key = self.random.choice(list(self._reads_left))
        self._reads_left[key] -= 1
        if self._reads_left[key] <= 0:
            del self._reads_left[key]
        outcome = await self.read(client, key)
        if outcome.ok and outcome.result is None and key in self._reads_left:
            self._reads_left[key] = min(self._reads_left[key], MISSES)
        await pause_unless(outcome)

    async def _write(self, client: Client) -> None:
        key, ttl_ms, sliding = self.name(self.fresh()), self.random.choice(TTLS_MS), self.random.random() < 0.3
        request = kv_pb2.PutRequest(key=key.encode(), value=b"1")
        setattr(request, "sliding_ttl_ms" if sliding else "ttl_ms", ttl_ms)
        invocation = Invocation("write_ttl", key, {"ttl_ms": ttl_ms, "sliding": sliding})
        outcome = await client.attempt(invocation, "Put", request, lambda response: None)
        if outcome.ok:
            self.keys.append(key)
            self._reads_left[key] = SLIDING_READS if sliding else float("inf")
        await pause_unless(outcome)

    async def read(self, client: Client, key: str) -> Outcome:
        return await client.read(key)

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_expiry(history), check_index_order(history)]
