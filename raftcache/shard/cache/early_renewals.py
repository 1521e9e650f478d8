"""Keeps leases and TTLs renewable while a leader is *stalled*: it needs more than a tick to apply one log entry.

A large call can take tens of seconds to apply, and the shard's other writes wait in the leader's queue meanwhile. A
renewal that waited there would enter the log after its lease has expired. And even if the lease survived, its holder
would give it up for lack of a response. So a stalled leader does two things:

1. At each tick, it proposes the waiting renewals ahead of the queue. An entry carries the time of its proposal, so it
   renews what was alive then, however late it is applied. Renewals are keep-alives, new TTLs for keys, and reads of
   sliding keys.
2. It responds to a keep-alive when that is committed, if `LeaseForecast` proves that applying it will succeed.

Neither changes what an entry does, so the lease of a dead holder expires on time. Stopping the shard time during a
stall would be simpler, but would let one client extend the TTLs of all others, and would not reassure the holder.

Renewals that have passed the queue stay in memory until the stall ends, so their number is limited. An early response
lets the sender send the next keep-alive, and one client could reach any limit that way. Therefore a lease passes the
queue only as often as it needs to, and users and namespaces have shares of the limits (`raftcache.flow_control.shares`).

Caveats: the renewal of a key gets its response only when it is applied, because the large call may change that key. A
script or a transaction cannot run during a stall, so it renews nothing before the end.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice, zip_longest
from typing import Final

from raftcache.errors import NotCached
from raftcache.flow_control.shares import Resource, Share
from raftcache.flow_control.time_budget import TURN_BUDGET_NS, TimeBudget
from raftcache.model.ids import NO_USER, Index, Term
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.replica import Replica
from raftcache.shard.replica.write_gates import is_renewal
from raftcache.shard.request import NO_NAMESPACE, CallbackSink, Request
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.results import LeaseResult
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import (
    CloseSession,
    CommitPart,
    Get,
    GetLease,
    GetResult,
    GrantLease,
    KeepAlive,
    LeaseScope,
    Lock,
    MaintenanceOperation,
    OpenSession,
    Renew,
    RevokeLease,
    SetCachedSlots,
    SetNamespaces,
    SetWriteLimit,
    TimeToLive,
    Touch,
)
from raftcache.statemachine.tables.lease_terms import LEASE_TERMS

KEEP_ALIVES_MAX: Final = 32_768
"""No keep-alive passes the queue of a shard with this many unapplied ones, which take about 20 MiB of memory."""
KEY_RENEWALS_MAX: Final = 16_384
"""The same limit for the renewals of keys. It is separate, so that neither kind can keep the other waiting."""
KEEP_ALIVES_PER_TTL_MAX: Final = 4
"""How often a lease may pass the queue within its TTL. Clients send three keep-alives in that time."""
EXPIRES_SOON_MS: Final = 60_000
"""The renewal of a key with more time left waits like any other write."""
_ENDS_NO_LIVE_LEASE: Final = (
    GrantLease,
    Lock,
    MaintenanceOperation,
    CommitPart,
    OpenSession,
    CloseSession,
    SetCachedSlots,
    SetWriteLimit,
)
"""The writes that `LeaseForecast` can ignore, besides those of keys. Any unknown operation ends the forecast."""


class LeaseForecast:
    """Predicts which unapplied keep-alives will succeed. It must be shown all unapplied writes, in the log's order."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._expiries_ms: dict[int, int] = {}
        """The earliest expiry of each lease that the writes so far have renewed, or 0 if one may have revoked it."""
        self._due_ms: dict[int, int] = {}
        """The shard time from which each of the renewed leases needs another keep-alive."""
        self._stable = {number: share.namespace for number, share in machine.namespaces.shares.items()}
        """The namespaces whose leases can be predicted, because none of the writes so far changes or drops them."""

    def advance(self, write: Request) -> LeaseResult | None:
        """Returns the result of `write` if it is a keep-alive that will succeed. Raises: `NotCached`, `Corruption`."""
        operation = write.operation
        if isinstance(operation, KeepAlive):
            # With a session or an idempotency key, it might be a retry that is not executed.
            return self._renew(write, operation) if write.stamp is None and write.idempotency is None else None
        if isinstance(operation, RevokeLease):
            self._expiries_ms[operation.lease] = 0
        elif isinstance(operation, SetNamespaces):
            listed = [share.namespace for share in operation.allocation.shares]
            self._stable = {each.number: each for each in listed if self._stable.get(each.number) == each}
        elif write.written_namespace == NO_NAMESPACE and not isinstance(operation, _ENDS_NO_LIVE_LEASE):
            self._stable = {}
        return None

    def is_due(self, lease: int, now_ms: int) -> bool:
        """Returns whether `lease` needs a keep-alive at this shard time, because none is known to have just renewed it."""
        return self._due_ms.get(lease, 0) <= now_ms

    def _renew(self, write: Request, operation: KeepAlive) -> LeaseResult | None:
        machine, lease = self._machine, operation.lease
        found = machine.read(GetLease(lease, operation.requester), write.slot, nonblocking=True)
        if not isinstance(found, LeaseResult) or not found.lease:
            return None
        terms = LEASE_TERMS.decode(found.terms)
        if (
            self._expiries_ms.get(lease, machine.clock_ms + found.left_ms) <= write.shard_time_ms
            or terms.namespace not in self._stable
            or machine.namespaces.has_lost_name(terms.namespace, terms.namespaces_epoch)
            # An earlier keep-alive of another user may take over a lease without an owner.
            or (terms.owner == NO_USER and operation.requester.scope is not LeaseScope.ALL)
        ):
            return None
        self._expiries_ms[lease] = write.shard_time_ms + terms.ttl_ms
        self._due_ms[lease] = write.shard_time_ms + terms.ttl_ms // KEEP_ALIVES_PER_TTL_MAX
        return LeaseResult(found.revision, lease, terms.ttl_ms, terms.ttl_ms, [])


class _RenewalShares:
    """Counts a shard's unapplied renewals: keep-alives for each user, and the renewals of keys for each namespace."""

    def __init__(self, unapplied: list[list[Request]]) -> None:
        self._keep_alives = Resource()
        self._key_renewals = Resource()
        for write in filter(is_renewal, chain.from_iterable(unapplied)):
            self._share_of(write).add(1)

    def admit(self, renewals: list[Request]) -> Iterator[Request]:
        """Yields the `renewals` that fit into their shares. The owners take turns, because an entry may not hold all."""
        by_share: dict[Share, list[Request]] = {}
        for write in renewals:
            by_share.setdefault(self._share_of(write), []).append(write)
        for write in filter(None, chain.from_iterable(zip_longest(*by_share.values()))):
            share = self._share_of(write)
            if share.allows(1, KEEP_ALIVES_MAX if share.resource is self._keep_alives else KEY_RENEWALS_MAX):
                share.add(1)
                yield write

    def _share_of(self, write: Request) -> Share:
        operation = write.operation
        if isinstance(operation, KeepAlive):
            return self._keep_alives.share_of(operation.requester.user)
        assert isinstance(operation, (Touch, Renew)), f"{type(operation).__name__} is not a renewal"
        # The default namespace has the number of `NO_OWNER`, who may take everything.
        return self._key_renewals.share_of(operation.namespace + 1)


class _Stall:
    """What has been done for one leader since it last finished an entry."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = machine
        self.forecast = LeaseForecast(machine)
        self.forecast_writes: set[Request] = set()
        """The writes that `forecast` has been shown."""
        self.examined: set[Request] = set()
        """The waiting reads and touches whose keys have been looked up."""
        self.urgent_touches: set[Request] = set()
        """Those of the `examined` touches whose keys expire soon."""


class EarlyRenewals:
    """Proposes and acknowledges renewals in the stalled shards that this node leads."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        lifecycle: ReplicaLifecycle,
        space: SpaceGuard,
        pending: PendingRequests,
    ) -> None:
        self._env = env
        self._registry = registry
        self._ready_queue = ready_queue
        self._lifecycle = lifecycle
        self._space = space
        self._pending = pending
        self._applying: dict[tuple[Replica, Term, Index], _Stall | None] = {}
        """The leaders that had committed entries left to apply at the last tick, with their term and applied index."""

    def tick(self) -> None:
        """Finds the leaders that have finished no entry since the last tick, and serves their renewals."""
        before, self._applying = self._applying, {}
        stalls: dict[Replica, _Stall] = {}
        for replica in self._registry.active.values():
            raft = replica.raft
            # A leader with a synced clock has applied all entries of earlier terms, so it knows every unapplied write.
            if raft.applied < raft.commit and replica.is_clock_synced and replica.machine is not None:
                position = replica, raft.term, raft.applied
                if position in before:
                    stalls[replica] = before[position] or _Stall(replica.machine)
                self._applying[position] = stalls.get(replica)
        if not stalls:
            return
        waiting, budget = self._pending.by_replica(), TimeBudget(self._env.clock, TURN_BUDGET_NS // len(stalls))
        for replica, stall in stalls.items():
            budget.restart()
            try:
                with suppress(NotCached):
                    self._acknowledge(replica, stall, budget)
                self._propose(replica, stall, waiting.get(replica.replica_id, []), budget)
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)

    def on_step(self, replica: Replica) -> None:
        """Acknowledges a stalled leader's newly committed keep-alives before the next tick. Raises: `Corruption`."""
        stall = self._applying.get((replica, replica.raft.term, replica.raft.applied))
        if stall is not None and replica.is_leader:
            with suppress(NotCached):
                self._acknowledge(replica, stall, TimeBudget(self._env.clock, TURN_BUDGET_NS // len(self._applying)))

    def _acknowledge(self, replica: Replica, stall: _Stall, budget: TimeBudget) -> None:
        """Responds to the committed keep-alives that will succeed. Raises: `NotCached`, `Corruption`."""
        for index, batch in replica.writes.unapplied_batches():
            if index > replica.raft.commit:
                return
            if batch and batch[-1] in stall.forecast_writes:
                continue
            for write in batch:
                if write not in stall.forecast_writes:
                    if (result := stall.forecast.advance(write)) is not None:
                        self._pending.reply(write, result, replica.shard, index)
                    stall.forecast_writes.add(write)
                    if isinstance(write.operation, KeepAlive) and budget.spent():
                        return

    def _propose(self, replica: Replica, stall: _Stall, waiting: list[Request], budget: TimeBudget) -> None:
        """Proposes one entry with the renewals among the `waiting` requests."""
        batches = [batch for _, batch in replica.writes.unapplied_batches()]
        # If renewals themselves are slow to apply, more of them would keep all other writes out of the log.
        if not batches or all(map(is_renewal, batches[0])) or self._space.delete_refusal(replica):
            return
        waiting = [each for each in waiting if _may_overtake(each)]
        now_ns = self._env.clock.monotonic_ns()
        wanted = _due_keep_alives(waiting, stall.forecast, replica.clock.now_ms(now_ns))
        wanted += self._key_renewals(replica, stall, waiting, budget)
        if not wanted:
            return
        admitted = _RenewalShares(batches).admit(wanted)
        if renewals := set(islice(admitted, self._env.settings.raft.entry_commands_max)):
            replica.writes.propose_ahead(renewals, stall.machine, now_ns)
            self._ready_queue.add(replica)

    def _key_renewals(
        self, replica: Replica, stall: _Stall, waiting: list[Request], budget: TimeBudget
    ) -> list[Request]:
        """Returns the queued writes that renew keys which expire soon. It queues a `Renew` for reads of sliding keys."""
        soon_ms = replica.clock.now_ms(self._env.clock.monotonic_ns()) + EXPIRES_SOON_MS
        stall.urgent_touches &= set(waiting)
        renewals = [each for each in waiting if isinstance(each.operation, Renew) or each in stall.urgent_touches]
        sliding: dict[tuple[int, bytes], Request] = {}
        stall.examined &= set(waiting)
        for request in waiting:
            operation = request.operation
            if not isinstance(operation, (Get, Touch)) or request in stall.examined:
                continue
            if budget.spent():
                break
            with suppress(NotCached):
                read = TimeToLive(operation.key, operation.namespace)
                found = stall.machine.read(read, request.slot, 0, request.namespaces_epoch, nonblocking=True)
                if isinstance(found, GetResult) and found.entry is not None and 0 < found.entry.expiry_ms <= soon_ms:
                    if isinstance(operation, Touch):
                        renewals.append(request)
                        stall.urgent_touches.add(request)
                    elif found.entry.sliding_ms and not request.repeated:
                        sliding[operation.namespace, stored_key(operation.key)] = request
                stall.examined.add(request)
        for (namespace, key), request in sliding.items():
            renew = Renew(replica.raft.term, [key], namespace)
            write = Request(None, renew, SHARD_WIDE, request.deadline_ns, replica.shard, local_only=True)
            self._pending.add(write, CallbackSink(lambda _: None))
            replica.enqueue([write])
            renewals.append(write)
        return renewals


def _due_keep_alives(waiting: list[Request], forecast: LeaseForecast, now_ms: int) -> list[Request]:
    """Returns the first waiting keep-alive of each user for each lease that needs one."""
    first: dict[tuple[int, int], Request] = {}
    for request in waiting:
        operation = request.operation
        if isinstance(operation, KeepAlive) and forecast.is_due(operation.lease, now_ms):
            # The keep-alive of a user who may not renew the lease must not replace that of the holder.
            first.setdefault((operation.lease, operation.requester.user), request)
    return list(first.values())


def _may_overtake(request: Request) -> bool:
    """Returns whether `request` has not started, and need not follow an earlier request of its client."""
    return not (request.started or request.ordered or (request.stamp is not None and request.stamp.after))
