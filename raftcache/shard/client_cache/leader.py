"""Grants the delegations and the copies of one shard, during one term of its leader.

    extend ──► earlier recalls acknowledged ──► a majority confirms the leader ──► grant
    fetch ───► noted in the copy table ──► slot recorded, and the log of that moment applied ──► copy

Rules of this file:
- a write that was in the log when a fetch arrived is in the copy, and any later write finds the fetch in the copy
  table. So a fetch needs no read index: its copy is served only under a delegation, which had one;
- a delegation runs out one duration after its last granted request *arrived*. The client counts `CLIENT_PERCENT` of
  that from when it *asked*, so it stops first;
- the extensions of all clients share one linearizable read per tick.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, RecordDamaged
from raftcache.flow_control.time_budget import WorkBudget
from raftcache.model.ids import NO_REPLICA, Index, Slot
from raftcache.shard.client_cache.cached_keys import CachedKeyTable
from raftcache.shard.client_cache.cached_slots import CachedSlots
from raftcache.shard.client_cache.delegations import CacheTotals, CopyNotice, Delegation, GrantNotice
from raftcache.shard.client_cache.recall_gate import RecallGate
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.replica import Replica
from raftcache.shard.replica.shard_clock import TRUSTED_PERCENT
from raftcache.shard.request import CallbackSink, Reply, Request
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import SYSTEM_NAMESPACE
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX
from raftcache.statemachine.model.slots import is_pinned, slot_of
from raftcache.statemachine.model.ttl import RENEW_BELOW_PERCENT
from raftcache.statemachine.operations import CheckUnchanged, Get, GetResult, KeyEntry
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE
from raftcache.statemachine.tables.keys import record_keys_of

CLIENT_PERCENT: Final[int] = TRUSTED_PERCENT
"""The share of a delegation's duration for which the client may serve copies. At 80 %, its clock and the leader's may
drift by 11 % each, because 0.8 <= (1 - 0.11) / (1 + 0.11).
"""
VALUE_BYTES_MAX: Final = 1 << 20
"""The largest value that clients may cache. Larger ones would delay the recalls that are sent after them."""
TTL_MS_MIN: Final = 1_000
"""Clients may not begin to cache a key whose remaining TTL is shorter than this."""
FETCH_WORK_BYTES: Final = 4096
"""What one request for a copy costs in the work budget of a turn, besides the size of the value."""
SHRINK_EVERY_NS: Final[int] = 60_000 * NS_PER_MS
"""How often a leader removes the slots that have no copies from the replicated list of cached slots."""
CACHING_PAUSE_NS: Final[int] = 2_000 * NS_PER_MS
"""How long client caching of a shard stays off after a split or a leader transfer has recalled all copies."""
TRANSFER_WAIT_NS: Final[int] = 200 * NS_PER_MS
"""How long a leader transfer waits for clients to drop their copies, and then again for the log to record that."""


@dataclass(slots=True, frozen=True)
class CacheContext:
    """The components of a node that its leaders need in order to serve caching clients."""

    env: Env
    registry: ReplicaRegistry
    ready_queue: ReadyQueue
    pending: PendingRequests
    proposals: InternalProposals
    space: SpaceGuard
    totals: CacheTotals


@dataclass(slots=True)
class _Extension:
    """A client's pending request to extend its delegation."""

    delegation: Delegation
    extend_at: float
    """The time of the request on the client's clock."""
    arrived_ns: int
    recalls_sent: int
    """The number of the last recall that the client must acknowledge before the extension is granted."""


@dataclass(slots=True)
class _QueuedFetch:
    """A client's request for a copy of one key, which waits until the log is applied up to `barrier`."""

    delegation: Delegation
    key: bytes
    slot: Slot
    number: int
    barrier: Index


class _FetchQueue:
    """The fetches that a leader has accepted and not yet served. They wait for the log, for pages or for their slot."""

    def __init__(self, env: Env, wake: Callable[[], None]) -> None:
        """`wake` is called when a fetch that had to wait can be served."""
        self.queued: deque[_QueuedFetch] = deque()
        self.unrecorded: list[_QueuedFetch] = []
        """The fetches that wait until their slot is in the replicated list of cached slots."""
        self._env = env
        self._wake = wake
        self._count = 0
        self._awaits_pages = False

    def add(self, delegation: Delegation, key: bytes, slot: Slot, barrier: Index) -> int:
        """Queues a fetch, and returns its number, which is positive and tells it apart from earlier fetches of `key`."""
        self._count += 1
        self.queued.append(_QueuedFetch(delegation, key, slot, self._count, barrier))
        return self._count

    def has_pages(self, records: Memtable) -> bool:
        """Returns whether the next fetch's pages are cached. If not, it requests them and those of later fetches."""
        if self._awaits_pages:
            return False
        if not records.is_cold():
            return True
        for position, fetch in enumerate(islice(self.queued, LOOKUPS_AT_ONCE)):
            if records.request(record_keys_of([fetch.key], fetch.delegation.namespace)[0]) and not position:
                return True
        self._awaits_pages = True
        self._env.prefetcher.wait(self._on_pages_loaded)
        return False

    def _on_pages_loaded(self) -> None:
        self._awaits_pages = False
        self._wake()

    def retry_unrecorded(self) -> None:
        """Requeues the fetches that waited for their slot to be recorded."""
        self.queued.extendleft(reversed(self.unrecorded))
        self.unrecorded = []
        self._wake()


class CacheLeader:
    """Grants the delegations and the copies of one shard, for as long as this node's replica leads it in one term.

    A *fetch* is a client's request for a copy, and an *extension* a request to prolong its delegation. A slot is
    *recorded* once it is among the cached slots.
    """

    def __init__(
        self, context: CacheContext, replica: Replica, elected_ns: int, wake: Callable[[CacheLeader], None]
    ) -> None:
        """Installs a `RecallGate`, which holds back the writes of `replica` until the copies of their keys are
        recalled.

        The replica must have applied an entry of its term, and must have been the leader at `elected_ns`. `wake` must
        schedule a call of `advance`.
        """
        assert replica.machine is not None, f"replica {replica.replica_id} leads without a state"
        self.replica = replica
        self._machine: StateMachine = replica.machine
        self._term = replica.raft.term
        self._context = context
        self._wake: Callable[[], None] = partial(wake, self)
        self.copies = CachedKeyTable(context.totals, self._wake)
        self.slots = CachedSlots(self._machine.ownership, context.proposals, elected_ns)
        self.gate = RecallGate(context.env, context.pending, self._machine, self.copies, self.slots, self._wake)
        self._duration_ms = context.registry.metadata.settings.client_cache_delegation_ms
        self._extensions: dict[Delegation, _Extension] = {}
        self._is_confirming = False
        self._fetches = _FetchQueue(context.env, self._wake)
        self._record_at_ns = 0
        """The earliest time to propose the next log entry that adds cached slots. There is at most one per tick."""
        self._shrink_at_ns = elected_ns + SHRINK_EVERY_NS
        self._paused_until_ns = 0
        self._start_transfer: Callable[[], None] | None = None
        self._transfer_asked_ns = 0
        replica.writes.set_key_gate(self.gate)

    @property
    def is_current(self) -> bool:
        """Whether the replica still runs, and leads in the term for which this object was made."""
        replica = self.replica
        return replica.is_leader and replica.raft.term == self._term and self._context.registry.is_running(replica)

    @property
    def is_unused(self) -> bool:
        """Whether no client caches keys of the shard and nothing waits here, so that this object can be closed."""
        if self.copies.delegations or self.slots.inherited or self._has_waiting_work() or self.gate.expects_retries():
            return False
        is_paused = self._context.env.clock.monotonic_ns() < self._paused_until_ns
        return not self._machine.is_open or (self.slots.is_exactly(()) and not is_paused)

    def _has_waiting_work(self) -> bool:
        """Returns whether writes, requests for copies or a leader transfer wait for further calls of `advance`."""
        return self.gate.has_waiting() or bool(self._fetches.queued) or self._start_transfer is not None

    def close(self, now_ns: int) -> None:
        """Ends all delegations and removes the `RecallGate`. Call it only if `is_unused`, or no longer `is_current`."""
        self.copies.close(now_ns)
        for fetch in [*self._fetches.queued, *self._fetches.unrecorded]:
            fetch.delegation.client.count(fetches=-1)
        if self.gate.has_waiting():
            self._context.ready_queue.add(self.replica)
        self.replica.writes.set_key_gate(None)

    # --- Delegations --------------------------------------------------------------------------------------------------

    def admit(self, delegation: Delegation, now_ns: int) -> str:
        """Registers `delegation`, which is valid from its first extension on. Returns "", or why it is refused."""
        reason = "limit" if delegation.client in self.copies.delegations else self._refusal_reason(delegation, now_ns)
        if not reason:
            delegation.expires_ns = now_ns + self._duration_ms * NS_PER_MS
            self.copies.delegations[delegation.client] = delegation.client.delegations[delegation.id] = delegation
        return reason

    def _refusal_reason(self, delegation: Delegation, now_ns: int) -> str:
        """Returns why the client of `delegation` may cache no key of the shard at the moment, or "" if it may."""
        registry, share = self._context.registry, self._machine.namespaces.shares.get(delegation.namespace)
        if not registry.metadata.settings.client_cache:
            return "disabled"
        if is_pinned(delegation.namespace):
            return "uncacheable"
        if now_ns < delegation.client.penalty_until_ns:
            return "slow"
        if share is None or share.namespace.name != delegation.namespace_name:
            return "unavailable"
        if share.namespace.suspended_epoch or not self._machine.is_open:
            return "unavailable"
        if now_ns < self._paused_until_ns or self.replica.raft.lead_transferee != NO_REPLICA or registry.restoring:
            return "unavailable"
        # A new duration takes effect when this object has become unused, and the next client makes another.
        if self._duration_ms != registry.metadata.settings.client_cache_delegation_ms:
            return "unavailable"
        return "written" if self.gate.expects_end_of(delegation, now_ns) else ""

    def extend(self, delegation: Delegation, extend_at: float, now_ns: int, *, is_first: bool) -> None:
        """Queues a request to extend `delegation`, or ends the delegation if its client may no longer cache.

        `extend_at` is the time on the client's clock, which the grant echoes. The first extension is handled at once;
        later ones usually wait for the next tick.
        """
        if reason := self._refusal_reason(delegation, now_ns):
            self.copies.end(delegation, reason, now_ns)
            return
        self._extensions[delegation] = _Extension(delegation, extend_at, now_ns, delegation.recalls_sent)
        if is_first or 4 * self._context.env.settings.raft.tick_ns > self._duration_ms * NS_PER_MS:
            self._confirm_leadership(now_ns)

    def _confirm_leadership(self, now_ns: int) -> None:
        """Starts a linearizable read to confirm the leadership for the queued extensions, unless one is running."""
        if self._is_confirming:
            return
        due = []
        for delegation, extension in list(self._extensions.items()):
            # A client that got time without acknowledging could hold up a write for ever.
            if not delegation.recalls or delegation.recalls[0].number > extension.recalls_sent:
                due.append(self._extensions.pop(delegation))
        if due:
            self._is_confirming = True
            slot, deadline_ns = Slot(self._machine.ranges[0][0]), now_ns + self._duration_ms * NS_PER_MS
            read = Request(
                None, CheckUnchanged([], SYSTEM_NAMESPACE), slot, deadline_ns, self.replica.shard, local_only=True
            )
            read.replica = self.replica.replica_id
            self._context.pending.add(read, CallbackSink(partial(self._on_confirmed, due)))
            self.replica.reads.rounds.enqueue(read)
            self._context.ready_queue.add(self.replica)

    def _on_confirmed(self, extensions: list[_Extension], reply: Reply) -> None:
        """Grants `extensions` if `reply` proves that this replica was still the leader."""
        self._is_confirming = False
        if isinstance(reply.result, RaftCacheError) or not self.is_current:
            return
        valid_ms, policies = self._duration_ms * CLIENT_PERCENT // 100, self._machine.table.indexes.eviction_policies
        for extension in extensions:
            delegation = extension.delegation
            if not delegation.is_ending:
                delegation.expires_ns = extension.arrived_ns + self._duration_ms * NS_PER_MS
                grant = GrantNotice(extension.extend_at, valid_ms, delegation.namespace in policies)
                delegation.client.notify(delegation.id, grant)

    def count_reads(self, delegation: Delegation, keys: list[bytes]) -> None:
        """Tells the eviction policy that the client of `delegation` has read `keys` from its cache."""
        table = self._machine.table
        policy = table.indexes.eviction_policies.get(delegation.namespace)
        if policy is not None:
            used = [key for key in keys if key in delegation.keys and policy.on_reported_read(key)]
            table.indexes.hits.setdefault(delegation.namespace, []).extend(used)

    # --- Copies -------------------------------------------------------------------------------------------------------

    def fetch(self, delegation: Delegation, key: bytes, now_ns: int) -> None:
        """Queues or refuses a request for a copy of `key`. A write of the key cancels a queued fetch. A repeat of a
        queued fetch is ignored, and so is any fetch of a delegation that is ending.
        """
        if delegation.is_ending or delegation.keys.get(key):
            return
        client, namespace, slot = delegation.client, delegation.namespace, slot_of(key)
        copies_max = self._context.registry.metadata.settings.client_cache_copies_max
        cooldown_ms = self.copies.cooldown_ms(namespace, key, now_ns)
        # An eviction names a longer key by its digest, which the gate would not recognize.
        if not 0 < len(key) <= PLAIN_KEY_BYTES_MAX:
            client.refuse(delegation.id, key, "uncacheable")
        elif key in delegation.keys or not self._machine.table.owned[slot]:
            client.refuse(delegation.id, key, "unavailable")
        elif cooldown_ms or self.gate.expects_write_to(slot):
            client.refuse(delegation.id, key, "written", cooldown_ms)
        elif not client.may_fetch(copies_max) or self.copies.is_full(namespace, key):
            client.refuse(delegation.id, key, "limit")
        else:
            client.count(fetches=1)
            self.copies.add(delegation, key, self._fetches.add(delegation, key, slot, self.replica.raft.last_index))
            self._wake()

    def _serve_fetches(self, now_ns: int, budget: WorkBudget) -> None:
        """Serves the queued fetches whose `barrier` index has been applied, until `budget` is spent.

        Raises: `Corruption` or `StateLost` if the replica's state is damaged or gone.
        """
        machine, fetches = self._machine, self._fetches.queued
        while fetches and fetches[0].barrier <= machine.applied_index and not machine.mid_command:
            if budget.spent():
                self._wake()
                return
            if not self._fetches.has_pages(machine.table.records):
                return
            fetch, before_bytes = fetches.popleft(), machine.table.work_bytes
            delegation = fetch.delegation
            delegation.client.count(fetches=-1)
            if delegation.keys.get(fetch.key) == fetch.number and not delegation.is_ending:
                reason = self._refusal_reason(delegation, now_ns) or self._send_copy(fetch, now_ns)
                if reason:
                    self.copies.drop(delegation, fetch.key)
                    delegation.client.refuse(delegation.id, fetch.key, reason)
            budget.charge(FETCH_WORK_BYTES + machine.table.work_bytes - before_bytes)

    def _send_copy(self, fetch: _QueuedFetch, now_ns: int) -> str:
        """Sends the copy, or postpones `fetch` until its slot is recorded. Returns "", or the reason to refuse it.

        Raises: `Corruption` or `StateLost` if the replica's state is damaged or gone.
        """
        delegation, machine = fetch.delegation, self._machine
        if not delegation.client.accepts_values():
            return "unavailable"
        get, now_ms = Get(fetch.key, delegation.namespace), self.replica.clock.now_ms(now_ns)
        try:
            result = machine.read(get, fetch.slot, now_ms)
        except RecordDamaged as damage:
            machine.table.records.request_repair(damage)
            return "unavailable"  # The client sends an ordinary read instead, which waits for the repair.
        if not isinstance(result, GetResult):
            return "uncacheable"
        entry, valid_ms = result.entry, 0
        if machine.read_hid_expired_key:
            return "expired"  # Its expiry is not in the log yet, so the next leader could bring it back.
        if entry is not None and (entry.lease or len(entry.value) > VALUE_BYTES_MAX):
            return "uncacheable"
        if entry is not None and entry.expiry_ms:
            valid_ms = copy_lifetime_ms(entry, machine.clock_ms)
            if valid_ms <= 0 or entry.ttl_ms < TTL_MS_MIN:
                return "expired"
        if fetch.slot in self.slots.recorded:
            delegation.keys[fetch.key] = 0
            self._context.env.activity.count_lookup(delegation.namespace, hit=entry is not None)
            delegation.client.notify(delegation.id, CopyNotice(fetch.key, entry, valid_ms))
        elif self._context.space.delete_refusal(self.replica):
            return "limit"
        else:
            delegation.client.count(fetches=1)
            self._fetches.unrecorded.append(fetch)
        return ""

    def _record_slots(self, slots: set[Slot]) -> None:
        """Proposes `slots` as the cached slots, if that is a change and a proposal is possible now."""
        if not (self.slots.is_proposing or self.slots.has_failed or self.slots.is_exactly(slots)):
            if self._machine.is_open and not self._context.space.delete_refusal(self.replica):
                self.slots.propose(slots, self._duration_ms, self._fetches.retry_unrecorded)

    # --- Progress -----------------------------------------------------------------------------------------------------

    def advance(self, now_ns: int, budget: WorkBudget) -> bool:
        """Continues the waiting writes, fetches and leader transfer. Returns whether any still wait, and so need
        another call in the next turn.

        Raises: `Corruption` or `StateLost` if the replica's state is damaged or gone.
        """
        self.copies.free_some(budget)
        if ready := self.gate.take_ready(now_ns):
            self.replica.writes.resume(ready)
            self._context.ready_queue.add(self.replica)
        self._serve_fetches(now_ns, budget)
        if self._start_transfer is not None:
            self._advance_transfer(self._start_transfer, now_ns)
        elif self._fetches.unrecorded and now_ns >= self._record_at_ns:
            self._record_at_ns = now_ns + self._context.env.settings.raft.tick_ns
            self._record_slots(self.slots.recorded.union([fetch.slot for fetch in self._fetches.unrecorded]))
            if not self.slots.is_proposing:
                self._fetches.retry_unrecorded()
        return self._has_waiting_work()

    def tick(self, now_ns: int) -> None:
        """Revokes expired delegations, and confirms the leadership so that queued extensions can be granted. Now and
        then it removes the slots that have no copies from the cached slots.
        """
        copies = self.copies
        for delegation in list(copies.delegations.values()):
            if now_ns >= delegation.expires_ns:
                self._context.totals.revocations += bool(delegation.keys or delegation.recalls)
                copies.end(delegation, "lapsed", now_ns)
                copies.remove(delegation, now_ns)
        copies.forget_cooldowns(now_ns)
        self.slots.tick(now_ns)
        self.gate.tick(now_ns)
        self._confirm_leadership(now_ns)
        if not self.slots.inherited and (now_ns >= self._shrink_at_ns or not copies.delegations):
            self._shrink_at_ns = now_ns + SHRINK_EVERY_NS
            self._record_slots(set(copies.slots))
        if self._fetches.unrecorded:
            self._wake()

    def pause_caching(self, now_ns: int) -> bool:
        """Ends all delegations, and grants none for `CACHING_PAUSE_NS`. Returns True once no client can serve a copy
        any more, including the clients of earlier leaders.
        """
        self._paused_until_ns = now_ns + CACHING_PAUSE_NS
        for delegation in list(self.copies.delegations.values()):
            self.copies.end(delegation, "unavailable", now_ns)
        return not (self.copies.delegations or self.slots.inherited)

    def prepare_transfer(self, start: Callable[[], None], now_ns: int) -> None:
        """Recalls all copies, logs that they are gone, and then calls `start`, which should transfer the leadership.

        The next leader then delays writes only in slots where an unresponsive client may still have copies. A second
        call replaces `start`.
        """
        if self._start_transfer is None:
            self._transfer_asked_ns = now_ns
        self._start_transfer = start
        self.pause_caching(now_ns)
        self._wake()

    def _advance_transfer(self, start: Callable[[], None], now_ns: int) -> None:
        """Calls `start` to begin the leader transfer, once clients have dropped their copies and the new list of cached
        slots is logged. If either fails or takes too long, the transfer begins anyway.
        """
        waited_ns = now_ns - self._transfer_asked_ns
        if (self.copies.delegations or self.copies.unfreed) and waited_ns < TRANSFER_WAIT_NS:
            return
        self._record_slots(set(self.copies.slots))
        if not self.slots.is_proposing or waited_ns >= 2 * TRANSFER_WAIT_NS:
            self._start_transfer = None
            start()


def copy_lifetime_ms(entry: KeyEntry, logged_ms: int) -> int:
    """Returns for how many milliseconds a client may cache `entry`, which has a TTL and was just read. The result may
    be negative. `logged_ms` is the shard's time in the last applied log entry.

    The copy ends before any leader can expire the key, and before a read would have to renew its sliding TTL.
    """
    # The next leader counts from the last entry on its own clock, so the margin for drift must cover all of that time.
    margin_ms = -(-(entry.expiry_ms - logged_ms) * (100 - CLIENT_PERCENT) // 100)
    until_renewal_ms = entry.ttl_ms - entry.sliding_ms * RENEW_BELOW_PERCENT // 100
    return min(entry.ttl_ms - margin_ms, until_renewal_ms * CLIENT_PERCENT // 100)
