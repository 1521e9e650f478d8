"""The entries that a leader proposes for keys with a TTL: to remove them, to renew them, and to advance the shard time.

Rules of this file:
- a key is expired once an entry with its expiry time is applied, never by the leader's own clock: the next leader's
  clock may be behind, and would bring the key back. So a linearizable read that finds a due key is deferred until such
  an entry is applied (`PendingReads.deferred`);
- removal only frees space, and can wait. It uses small entries, one at a time per shard, so that client writes pass in
  between. Its rate is `REMOVALS_PER_TICK` plus the rate at which keys get a TTL, so it never falls behind. The limit
  protects watchers, which get an event for each key. It does not apply while the space is needed, because a node is
  short of it (`removal_pacer`) or the namespace is close to its quota;
- expired leases are removed first, because a client may wait for their locks;
- nothing is proposed while the log has no free space.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, StorageFull, Unavailable
from raftcache.shard.cache.removal_pacer import RemovalPacer
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import VISIT_QUIESCED_EVERY_TICKS, ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.replica import Replica
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.shard.state.flusher import Flusher
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.lease_records import LEASES
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.operations import DEFAULT_NAMESPACE, Expire, Renew, Result

KEYS_PER_ENTRY: Final = 64
"""The usual number of keys that one log entry removes. A replica needs half a millisecond to remove them."""
BACKLOG_KEYS_IN_FLIGHT: Final = 256
"""The keys that a node's leaders together have in flight when no rate limits them. Applying these takes a few
milliseconds, which leaves most of a turn's time budget to the clients' writes.
"""
BYTES_PER_ENTRY: Final = 1 << 20
"""The most record bytes that one log entry removes, estimated from the namespace's average. Each record is read and
verified before it is removed.
"""
RENEWALS_PER_ENTRY: Final = 256
REMOVALS_PER_TICK: Final = 512
"""The keys removed per tick in all shards that a node leads. A million that expire together take 200 s."""
PROPOSE_TIME_EVERY_MS: Final = 10_000
"""The interval at which an idle shard with expiring keys proposes an entry that only carries the time. The entry tells
restarted replicas the shard time, and records any adjustment of the wall clock. A quiesced shard proposes it only after
such a restart or adjustment, or when a voter's clock has drifted (`clock_sync`).
"""
TIME_OF_DAY_AHEAD_MS_MAX: Final = 1_000
"""How far the wall-clock time that a quiesced shard's log implies may be ahead of the real one, before a new entry
corrects it. The length of an outage is measured from that time, so keys may expire this much late after one.
"""


def backlog_keys_per_entry(*, shards: int) -> int:
    """Returns how many keys one entry removes, while this many shards remove keys as fast as they can."""
    return max(KEYS_PER_ENTRY // 4, BACKLOG_KEYS_IN_FLIGHT // shards)


@dataclass(slots=True)
class ExpiryProgress:
    """The progress of removing expired keys in one shard that this node leads."""

    added: int
    """The total of keys that had got a TTL by the last tick (`ExpiryIndex.added`). Each further one raises the next
    tick's budget by one, so that removal keeps up with writes.
    """
    budget_keys: int = 0
    """The number of keys that may still be removed before the next tick."""
    entries: int = 0
    """The number of entries proposed so far. It selects the next namespace, round-robin."""
    in_flight: bool = False


class KeyExpirer:
    """Proposes the removal of expired keys, and the entries for deferred reads, in the shards that this node leads.

    A deferred read waits until an entry makes its key's expiry final, or renews its key's sliding TTL.
    """

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        space: SpaceGuard,
        requests: PendingRequests,
        proposals: InternalProposals,
        pacer: RemovalPacer,
        lifecycle: ReplicaLifecycle,
        flusher: Flusher,
    ) -> None:
        self._lifecycle = lifecycle
        self._flusher = flusher
        self._prefetcher = env.prefetcher
        self._pacer = pacer
        self._field_expirers = env.field_expirers
        self._clock = env.clock
        self._registry = registry
        self._ready_queue = ready_queue
        self._space = space
        self._requests = requests
        self._proposals = proposals
        self._removals: dict[Replica, ExpiryProgress] = {}
        self._renewing: set[Replica] = set()
        self._due_soon: list[Replica] = []
        """The leader replicas that have a key about to expire. They are checked at every tick, even if quiesced."""
        self._soon_ms = 2 * VISIT_QUIESCED_EVERY_TICKS * env.settings.raft.tick_ns // NS_PER_MS

    # --- Removal ------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Divides this tick's budget of removals among the shards led here, and proposes the first ones."""
        before, self._removals = self._removals, {}
        now_ns, shards_due = self._clock.monotonic_ns(), 0
        quiesced, self._due_soon = [replica for replica in self._due_soon if replica.is_quiesced], []
        for replica in dict.fromkeys(self._registry.to_visit() + quiesced):
            machine = replica.machine
            if machine is None or not (machine.has_ttls or _has_expired_results(machine, replica.clock.now_ms(now_ns))):
                continue
            if machine.is_open and replica.is_clock_synced:
                added = machine.expiries.added
                removal = self._removals[replica] = before.get(replica) or ExpiryProgress(added)
                removal.budget_keys, removal.added = max(0, added - removal.added), added
                expiries, now_ms = machine.expiries, replica.clock.now_ms(now_ns)
                soon_ms = now_ms + self._soon_ms
                if expiries.namespaces_due(soon_ms) or expiries.namespaces_with_fields_due(soon_ms):
                    self._due_soon.append(replica)
                    shards_due += bool(expiries.namespaces_due(now_ms))
                    self._maybe_expire_fields(replica, machine, now_ms)
        for replica, removal in self._removals.items():
            removal.budget_keys += max(1, REMOVALS_PER_TICK // max(1, shards_due))
            self._remove_some(replica, removal)

    def _maybe_expire_fields(self, replica: Replica, machine: StateMachine, now_ms: int) -> None:
        """Has the Redis server remove the expired fields of hashes. During a restore their pages may be missing."""
        if machine.expiries.namespaces_with_fields_due(now_ms) and not (
            self._registry.restoring or self._space.delete_refusal(replica)
        ):
            for on_due in self._field_expirers:
                on_due(replica.shard, now_ms)

    def _remove_some(self, replica: Replica, removal: ExpiryProgress) -> None:
        """Proposes an `Expire` within this tick's budget. An idle shard gets empty ones, to advance its time."""
        machine = replica.machine
        if machine is None or removal.in_flight or not replica.is_clock_synced:
            return
        if self._space.delete_refusal(replica) or not self._registry.is_running(replica):
            return
        now_ms = replica.clock.now_ms(self._clock.monotonic_ns())
        expire = Expire(replica.raft.term, [])
        due = machine.expiries.namespaces_due(now_ms)
        urgent = [namespace for namespace in due if self._has_urgent_backlog(replica, machine, namespace, now_ms)]
        if not (removal.budget_keys or urgent):
            return
        if due:
            due = due if removal.budget_keys else urgent
            expire.namespace = LEASES if LEASES in due else due[removal.entries % len(due)]
            # Entries grow with the budget, because under load only a few of them fit into a tick.
            most = min(removal.budget_keys, max(KEYS_PER_ENTRY, min(removal.budget_keys // 8, 16 * KEYS_PER_ENTRY)))
            if expire.namespace in urgent:
                most = max(most, backlog_keys_per_entry(shards=max(1, len(self._due_soon))))
                self._pacer.begin(replica, self)
            most = min(most, machine.namespaces.keys_within(expire.namespace, BYTES_PER_ENTRY))
            expire.keys = self._find_expired(replica, machine, expire.namespace, now_ms, most)
        elif _has_expired_results(machine, now_ms):
            removal.budget_keys = 0
        elif now_ms - machine.clock_ms < PROPOSE_TIME_EVERY_MS or (
            replica.is_quiesced and self._log_time_of_day_is_current(replica, machine)
        ):
            return
        removal.budget_keys = max(0, removal.budget_keys - len(expire.keys))
        removal.entries += 1
        removal.in_flight = True
        if due and not expire.keys:
            # The entries were stale, or their pages are being read.
            self._prefetcher.wait_in_background(partial(self._on_removed, replica, removal, None))
        else:
            self._proposals.propose(replica.shard, expire, partial(self._on_removed, replica, removal))

    def _find_expired(
        self, replica: Replica, machine: StateMachine, namespace: int, now_ms: int, most: int
    ) -> list[bytes]:
        """Returns up to `most` expired keys. An error affects only this replica."""
        before_bytes = machine.write_back.unstored_bytes
        try:
            keys = machine.expiries.expired(namespace, now_ms, most)
            self._flusher.on_memtable_changed(replica, before_bytes)
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(replica, error)
            return []
        return keys

    def _has_urgent_backlog(self, replica: Replica, machine: StateMachine, namespace: int, now_ms: int) -> bool:
        """Returns whether the namespace has enough expired keys to fill an entry, and their space is needed."""
        share, used = machine.namespaces.shares.get(namespace), machine.namespaces.usage(namespace)
        if share is None:
            return False
        is_near_quota = used.record_bytes > share.bytes_max // 8 * 7 or used.keys > share.keys_max // 8 * 7
        if not (is_near_quota or self._pacer.is_urgent(replica)):
            return False
        return machine.expiries.has_backlog(namespace, now_ms, KEYS_PER_ENTRY)

    def _log_time_of_day_is_current(self, replica: Replica, machine: StateMachine) -> bool:
        """Returns whether the wall-clock time in the log is still right: the last entry's time, plus the time elapsed
        since, must agree with the voters' wall clocks. If not, an idle leader must log the time again, because the
        length of an outage is measured from the last logged time.
        """
        now_ns = self._clock.monotonic_ns()
        carried_ms = machine.table.clock.latest_time_of_day_ms + replica.clock.now_ms(now_ns) - machine.clock_ms
        earliest_ms, latest_ms = replica.clock.time_of_day(now_ns)
        # If the log were behind the wall clocks, an outage would look longer than it was, and keys would expire early.
        return earliest_ms <= carried_ms + 1 < latest_ms + TIME_OF_DAY_AHEAD_MS_MAX

    def _on_removed(self, replica: Replica, removal: ExpiryProgress, outcome: Result | RaftCacheError | None) -> None:
        removal.in_flight = False
        self._pacer.end(replica, self)
        if not isinstance(outcome, RaftCacheError):
            self._remove_some(replica, removal)

    # --- Deferred reads -----------------------------------------------------------------------------------------------

    def release_reads(self, replica: Replica) -> None:
        """Proposes a `Renew` of up to `RENEWALS_PER_ENTRY` keys for the deferred reads, unless one is in flight."""
        deferred = replica.reads.deferred
        if not deferred or replica in self._renewing:
            return
        namespace = next((name[0] for name in deferred if name is not None), DEFAULT_NAMESPACE)
        names = [name for name in deferred if name is None or name[0] == namespace][:RENEWALS_PER_ENTRY]
        self._renewing.add(replica)
        if full := self._space.delete_refusal(replica):
            self._on_renewed(replica, names, StorageFull(full))
        else:
            renew = Renew(replica.raft.term, [stored_key(name[1]) for name in names if name is not None], namespace)
            self._proposals.propose(replica.shard, renew, partial(self._on_renewed, replica, names))

    def _on_renewed(
        self, replica: Replica, names: list[tuple[int, bytes] | None], outcome: Result | RaftCacheError
    ) -> None:
        """Resumes the reads that waited for a `Renew`, or refuses them if it failed, and proposes the next `Renew`.

        `names` are the renewed `(namespace, key)` pairs. None among them stands for the reads that only waited for a
        log entry to advance the shard time.
        """
        self._renewing.discard(replica)
        # This includes reads of the same keys that arrived meanwhile: most need no entry of their own.
        reads = [read for name in names for read in replica.reads.deferred.pop(name, [])]
        if isinstance(outcome, RaftCacheError):
            refusal = (
                outcome
                if outcome.definite
                else Unavailable("the read needs a log entry, which was not committed in time")
            )
            for read in reads:
                self._requests.refuse(read, refusal, replica.shard)
        else:
            replica.reads.resume(reads)
            self._ready_queue.add(replica)
        self._ready_queue.schedule_turn()
        self.release_reads(replica)


def _has_expired_results(machine: StateMachine, now_ms: int) -> bool:
    """Returns whether idempotency keys have expired a while ago. Only an idle shard keeps them this long."""
    return machine.table.idempotency.index.expiry_ms + PROPOSE_TIME_EVERY_MS <= now_ms
