"""Leases with two keys each, and a counter under a lock. Each client has a lease of its own, and sometimes lets it expire."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from faults.checkers import Verdict
from faults.checkers.leases import check_leases, check_locks
from faults.checkers.linearizability.witness import check_index_order
from faults.clients import Client, Invocation, Outcome, encode, value_of_get
from faults.history import Op
from faults.workloads.workload import Workload, pause_unless
from raftcache.v1 import kv_pb2, lease_pb2, types_pb2

TTLS_MS = (300, 1_000, 2_500)
"""The TTLs that leases get. Some are shorter than an election, and some longer."""
MISSES = 3


@dataclass(slots=True)
class ClientLease:
    """What a client remembers of its lease."""

    key: str
    ttl_ms: int
    lease: int = 0
    renewals: int = 0
    misses: int = 0

    def invocation(self, op: str) -> Invocation:
        return Invocation(op, self.key, {"lease": self.lease, "ttl_ms": self.ttl_ms})

    async def keep_alive(self, client: Client) -> Outcome:
        request = lease_pb2.KeepAliveRequest(lease=self.lease)
        return await client.attempt(self.invocation("keep_alive"), "KeepAlive", request, lambda _: None)

    async def revoke(self, client: Client) -> Outcome:
        request = lease_pb2.RevokeLeaseRequest(lease=self.lease)
        return await client.attempt(self.invocation("revoke"), "RevokeLease", request, lambda _: None)


class Leases(Workload):
    """A workload in which each client grants a lease, attaches two keys, renews it a few times, and reads until the
    keys are gone.
    """

    async def step(self, client: Client) -> None:
        held, chance = client.memory.get("lease"), client.random.random()
        if held is None or held.misses >= MISSES:
            outcome = await self._grant(client)
        elif chance < 0.01:
            outcome = await held.revoke(client)
        elif chance < 0.2 and (held.renewals or held.misses):
            held.renewals -= 1
            outcome = await held.keep_alive(client)
        else:
            outcome = await self.read(client, held.key)
            held.misses += outcome.result in ([False], [False, False])
        await pause_unless(outcome)

    async def _grant(self, client: Client) -> Outcome:
        held = ClientLease(self.name(self.fresh()), client.random.choice(TTLS_MS), renewals=client.random.randrange(8))
        request = lease_pb2.GrantLeaseRequest(key=held.key.encode(), ttl_ms=held.ttl_ms)
        outcome = await client.attempt(held.invocation("grant"), "GrantLease", request, lambda response: response.lease)
        if outcome.ok:
            held.lease = outcome.response.lease
            puts = [kv_pb2.Operation(put=kv_pb2.PutRequest(key=key, lease=held.lease)) for key in _pair(held.key)]
            outcome = await client.attempt(
                held.invocation("attach"), "Transaction", kv_pb2.TransactionRequest(then=puts), lambda _: None
            )
        if outcome.ok:
            client.memory["lease"] = held
            self.keys.append(held.key)
        return outcome

    async def read(self, client: Client, key: str) -> Outcome:
        """Reads one of a lease's two keys, or both atomically. The result says for each whether it exists."""
        gets, invocation = [kv_pb2.GetRequest(key=each) for each in _pair(key)], Invocation("read", key)
        if client.random.random() < 0.7:
            return await client.attempt(
                invocation, "Get", client.random.choice(gets), lambda response: [response.HasField("entry")]
            )
        both = kv_pb2.TransactionRequest(then=[kv_pb2.Operation(get=get) for get in gets])
        return await client.attempt(
            invocation, "Transaction", both, lambda response: [each.get.HasField("entry") for each in response.results]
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
        held: ClientLease | None = client.memory.pop("lease", None)
        if held is None:
            held = ClientLease(self.key(), client.random.choice(TTLS_MS))
            claim = lease_pb2.LockRequest(name=held.key.encode(), ttl_ms=held.ttl_ms)
            outcome = await client.attempt(held.invocation("lock"), "Lock", claim, _lock_state)
        else:
            await held.keep_alive(client)
            wait = lease_pb2.ObserveLockRequest(name=held.key.encode(), lease=held.lease, wait_ms=held.ttl_ms // 3)
            outcome = await client.attempt(held.invocation("read"), "ObserveLock", wait, _lock_state)
        if outcome.ok:
            held.lease = outcome.response.lease
        if outcome.ok and outcome.response.token:
            await self._count(client, held, outcome.response.token)
            await held.revoke(client)
        elif held.lease:
            client.memory["lease"] = held
        await pause_unless(outcome)

    async def _count(self, client: Client, held: ClientLease, token: int) -> None:
        key, guard = f"{held.key}.count", types_pb2.Guard(lock=held.key.encode(), token=token)
        read = kv_pb2.TransactionRequest(then=[kv_pb2.Operation(get=kv_pb2.GetRequest(key=key.encode()))], guard=guard)
        invocation = Invocation("guarded_read", key, {"token": token})
        found = await client.attempt(
            invocation, "Transaction", read, lambda response: value_of_get(response.results[0].get) or 0
        )
        if isinstance(found.result, int):
            if held.ttl_ms == TTLS_MS[0] and client.random.random() < 0.2:
                await asyncio.sleep(2 * held.ttl_ms / 1000)
            put = kv_pb2.PutRequest(key=key.encode(), value=encode(found.result + 1), guard=guard)
            await client.attempt(
                Invocation("guarded_write", key, {"token": token, "count": found.result + 1}),
                "Put",
                put,
                lambda _: None,
            )

    async def read(self, client: Client, key: str) -> Outcome:
        return await client.read(f"{key}.count")

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_locks(history), check_index_order(history)]


def _lock_state(response: Any) -> dict[str, int]:
    return {"lease": response.lease, "holder": response.holder.lease}
