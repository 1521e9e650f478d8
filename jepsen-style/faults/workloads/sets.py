"""Sets: every element a key of its own, all of one slot, read by a scan."""

from collections.abc import Sequence
from random import Random

from faults.checkers import Verdict
from faults.clients import Client, Invocation, Outcome
from faults.history import Json, Op
from faults.workloads import judging
from faults.workloads.workload import Workload, pause_unless
from raftcache.v1 import kv_pb2

PAGE = 2_000
"""The limit of a scan. No set is this large, so one page reads a whole set atomically."""


class Sets(Workload):
    """A workload of sets. Each element is a key, all keys of a set share a slot, and a scan reads the set."""

    keys_at_once = 2
    ops_per_key = 500

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self._shards: dict[str, int] = {}

    async def step(self, client: Client) -> None:
        key = self.key()
        if client.random.random() < 0.15:
            await pause_unless(await self.read(client, key))
            return
        element = self.fresh()
        request = kv_pb2.PutRequest(key=_key(key, element), value=b"1")
        outcome = await client.attempt(Invocation("add", key, element), "Put", request, lambda response: None)
        if outcome.ok:
            self._shards[key] = outcome.response.header.shard
        await pause_unless(outcome)

    async def read(self, client: Client, key: str) -> Outcome:
        prefix = f"{{{key}}}/".encode()
        # The shard is known once something was added; without it all shards are asked.
        request = kv_pb2.ScanRequest(
            lo=prefix, hi=prefix[:-1] + b"0", limit=PAGE, keys_only=True, shard=self._shards.get(key)
        )

        def elements(response: kv_pb2.ScanResponse) -> Json:
            assert not response.next_page_token, "a set does not fit on a page"
            return [int(entry.key[len(prefix) :]) for entry in response.entries]

        outcome = await client.attempt(Invocation("read", key), "Scan", request, elements)
        if outcome.reason == "WRONG_SHARD":
            self._shards.pop(key, None)
        return outcome

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return judging.sets(history)


def _key(name: str, element: int) -> bytes:
    return f"{{{name}}}/{element:06d}".encode()  # the braces: one slot, one shard
