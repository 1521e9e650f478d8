"""Transactions that write two keys, and watches of all of them. A client's next watch resumes its last, on any node."""

import time
from collections.abc import Sequence
from functools import partial

from faults.checkers import Verdict
from faults.checkers.linearizability.witness import check_index_order
from faults.checkers.watch import HALVES, check_watch
from faults.clients import Client, Invocation, Outcome
from faults.history import Json, Op
from faults.workloads.workload import Workload, pause_unless, until_answered
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.model.watch_position import WatchPosition
from raftcache.v1 import kv_pb2, watch_pb2

OBJECTS = [f"w{number}" for number in range(6)]
WATCH_SHARE = 0.02
"""The share of a client's steps that are watches. A watch lasts as long as a hundred writes."""
FROM_NOW_SHARE = 0.15


class Watching(Workload):
    """A workload of transactions that write two keys, and of watches on them. A client resumes its last watch on any
    node.
    """

    async def step(self, client: Client) -> None:
        if client.random.random() < WATCH_SHARE:
            if client.random.random() < FROM_NOW_SHARE:
                client.memory.pop("position", None)
            await pause_unless(await self.read(client, "{w"))
        else:
            await pause_unless(await self._write(client))

    async def _write(self, client: Client) -> Outcome:
        key, value, request = self.random.choice(OBJECTS), self.fresh(), kv_pb2.TransactionRequest()
        for half in HALVES:
            request.then.add(put=kv_pb2.PutRequest(key=f"{{{key}}}{half}".encode(), value=b"%d" % value))
        invocation = Invocation("write_pair", key, value)
        return await client.attempt(invocation, "Transaction", request, lambda response: None)

    async def read(self, client: Client, key: str) -> Outcome:
        def result_of(response: watch_pb2.WatchResponse) -> Json:
            if not response.position:
                return None
            client.memory["position"] = response.position
            if response.error.reason == "COMPACTED":
                return None
            events: list[Json] = [
                [*event.key.decode()[1:].split("}"), event.revision, int(event.entry.value)]
                for event in response.events
            ]
            return {"position": _revisions(response.position), "events": events, "at_ns": time.monotonic_ns()}

        position = client.memory.get("position", "")
        create = watch_pb2.WatchCreate(prefix=key.encode(), position=position, progress_ms=200)
        invocation = Invocation("watch", key, _revisions(position) if position else None)
        return await client.listen(invocation, "Watch", watch_pb2.WatchRequest(create=create), result_of)

    async def finish(self, client: Client) -> None:
        """Watches, writes and resumes once on the healed cluster, in case the faults let no watch resume."""
        watch = partial(self.read, client, "{w")
        for step in (watch, partial(self._write, client), watch):
            await until_answered(step)

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_watch(history), check_index_order(history)]


def _revisions(position: str) -> dict[str, int]:
    """Returns the revision that a watch position has reached for each object."""
    spans = WatchPosition.decode(position).spans
    return {key: revision for key in OBJECTS for lo, hi, revision in spans if lo <= slot_of(key.encode()) < hi}
