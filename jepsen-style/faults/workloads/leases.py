"""Leases with two keys each, and a counter under a lock. Each client has a lease of its own, and sometimes lets it expire."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from faults.checkers import Verdict
from faults.checkers.leases import check_leases, check_locks
from faults.checkers.linearizability.witness import check_index_order
from faults.clients import Client, Outcome, Wanted, encode, value_of_get
from faults.history import Op
from faults.workloads.workload import Workload, pause_unless
from raftcache.v1 import kv_pb2, lease_pb2, types_pb2

TTLS_MS = (300, 1_000, 2_500)
"""The TTLs that leases get. Some are shorter than an election, and some longer."""
MISSES = 3


@dataclass(slots=True)
class Tenure:
    """What a client remembers of its lease."""

    key: str
    ttl_ms: int
    lease: int = 0
    renewals: int = 0
    misses: int = 0

    def wanted(self, op: str) -> Wanted:
        return Wanted(op, self.key, {"lease": self.lease, "ttl_ms": self.ttl_ms})

    async def keep_alive(self, client: Client) -> Outcome:
        request = lease_pb2.KeepAliveRequest(lease=self.lease)
        return await client.attempt(self.wanted("keep_alive"), "KeepAlive", request, lambda _: None)

    async def revoke(self, client: Client) -> Outcome:
        request = lease_pb2.RevokeLeaseRequest(lease=self.lease)
        return await client.attempt(self.wanted("revoke"), "RevokeLease", request, lambda _: None)


class Leases(Workload):
    """A workload in which each client grants a lease, attaches two keys, renews it a few times, and reads until the
    keys are gone.
    """

    async def step(self, client: Client) -> None:
        tenure, chance = client.memory.get("tenure"), client.dice.random()
        if tenure is None or tenure.misses >= MISSES:
            outcome = await self._grant(client)
        elif chance < 0.01:
            outcome = await tenure.revoke(client)
        elif chance < 0.2 and (tenure.renewals or tenure.misses):
            tenure.renewals -= 1
            outcome = await tenure.keep_alive(client)
        else:
            outcome = await self.read(client, tenure.key)
            tenure.misses += outcome.result in ([False], [False, False])
        await pause_unless(outcome)

    async def _grant(self, client: Client) -> Outcome:
        tenure = Tenure(self.name(self.fresh()), client.dice.choice(TTLS_MS), renewals=client.dice.randrange(8))
        request = lease_pb2.GrantLeaseRequest(key=tenure.key.encode(), ttl_ms=tenure.ttl_ms)
        outcome = await client.attempt(tenure.wanted("grant"), "GrantLease", request, lambda answer: answer.lease)
        if outcome.ok:
            tenure.lease = outcome.response.lease
            puts = [kv_pb2.Operation(put=kv_pb2.PutRequest(key=key, lease=tenure.lease)) for key in _pair(tenure.key)]
            outcome = await client.attempt(
                tenure.wanted("attach"), "Transaction", kv_pb2.TransactionRequest(then=puts), lambda _: None
            )
        if outcome.ok:
            client.memory["tenure"] = tenure
            self.keys.append(tenure.key)
        return outcome

    async def read(self, client: Client, key: str) -> Outcome:
        """Reads one of a lease's two keys, or both atomically. The result says for each whether it exists."""
        gets, wanted = [kv_pb2.GetRequest(key=each) for each in _pair(key)], Wanted("read", key)
        if client.dice.random() < 0.7:
            return await client.attempt(
                wanted, "Get", client.dice.choice(gets), lambda answer: [answer.HasField("entry")]
            )
        both = kv_pb2.TransactionRequest(then=[kv_pb2.Operation(get=get) for get in gets])
        return await client.attempt(
            wanted, "Transaction", both, lambda answer: [each.get.HasField("entry") for each in answer.results]
        )

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_leases(history), check_index_order(history)]


def _pair(key: str) -> list[bytes]:
    return [f"{{{key}}}{number}".encode() for number in range(2)]


class Locks(Workload):
    """A workload of counters under locks. A holder reads the counter, may pause beyond its TTL, writes it back plus 1,
    and releases.
    """

    keys_at_once = 3

    async def step(self, client: Client) -> None:
        tenure: Tenure | None = client.memory.pop("tenure", None)
        if tenure is None:
            tenure = Tenure(self.key(), client.dice.choice(TTLS_MS))
            claim = lease_pb2.LockRequest(name=tenure.key.encode(), ttl_ms=tenure.ttl_ms)
            outcome = await client.attempt(tenure.wanted("lock"), "Lock", claim, _standing)
        else:
            await tenure.keep_alive(client)
            wait = lease_pb2.ObserveLockRequest(
                name=tenure.key.encode(), lease=tenure.lease, wait_ms=tenure.ttl_ms // 3
            )
            outcome = await client.attempt(tenure.wanted("read"), "ObserveLock", wait, _standing)
        if outcome.ok:
            tenure.lease = outcome.response.lease
        if outcome.ok and outcome.response.token:
            await self._count(client, tenure, outcome.response.token)
            await tenure.revoke(client)
        elif tenure.lease:
            client.memory["tenure"] = tenure
        await pause_unless(outcome)

    async def _count(self, client: Client, tenure: Tenure, token: int) -> None:
        key, guard = f"{tenure.key}.count", types_pb2.Guard(lock=tenure.key.encode(), token=token)
        read = kv_pb2.TransactionRequest(then=[kv_pb2.Operation(get=kv_pb2.GetRequest(key=key.encode()))], guard=guard)
        wanted = Wanted("guarded_read", key, {"token": token})
        found = await client.attempt(
            wanted, "Transaction", read, lambda answer: value_of_get(answer.results[0].get) or 0
        )
        if isinstance(found.result, int):
            if tenure.ttl_ms == TTLS_MS[0] and client.dice.random() < 0.2:
                await asyncio.sleep(2 * tenure.ttl_ms / 1000)
            put = kv_pb2.PutRequest(key=key.encode(), value=encode(found.result + 1), guard=guard)
            await client.attempt(
                Wanted("guarded_write", key, {"token": token, "count": found.result + 1}), "Put", put, lambda _: None
            )

    async def read(self, client: Client, key: str) -> Outcome:
        return await client.read(f"{key}.count")

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_locks(history), check_index_order(history)]


def _standing(answer: Any) -> dict[str, int]:
    return {"lease": answer.lease, "holder": answer.holder.lease}
