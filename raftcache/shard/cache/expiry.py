"""What a leader proposes for keys with a TTL: their removal, their renewal, and the time.

Rules of this file:
- a key is expired once an entry with that time is applied, never by the leader's estimate: the next leader may estimate less, and
  would bring the key back. So a linearizable read that meets a due key is held until such an entry is applied (`PendingReads.deferred`);
- removal only frees space, and can wait. It goes in small entries, one at a time for each shard, so that clients' writes pass in
  between. Its rate is `REMOVALS_PER_TICK`, plus the rate at which keys with a TTL are created, so it never falls behind;
- expired leases go first: somebody may wait for their locks;
- without room in the log nothing is proposed.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError, StorageFull, Unavailable
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import VISIT_QUIESCED_EVERY_TICKS, ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.replica import Replica
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.shard.settings import MS
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.operations import DEFAULT_NAMESPACE, Expire, Renew, Result
from raftcache.statemachine.tables.leases import LEASES

KEYS_PER_ENTRY: Final = 64
"""Removing so many takes each replica half a millisecond."""
BYTES_PER_ENTRY: Final = 1 << 20
"""Of their records, by the namespace's average: each is read and verified before it is removed."""
RENEWALS_PER_ENTRY: Final = 256
REMOVALS_PER_TICK: Final = 512
"""Of all shards that a node leads: a million keys that expire together are gone after 200 s."""
PROPOSE_TIME_EVERY_MS: Final = 10_000
"""In an idle shard with keys that expire. Restarted replicas learn the time from it, and the log a wall clock that was set.
A shard that sleeps tells it only for these two reasons, and when a voter's estimate has strayed (`clock_sync`)."""
TIME_OF_DAY_AHEAD_MS_MAX: Final = 1_000
"""So far the log's time of day may be ahead while a shard sleeps. After an outage keys expire that much later."""


@dataclass(slots=True)
class ExpiryProgress:
    """Of one shard that is led here."""

    added: int
    """`ExpiryIndex.added` at the last tick."""
    budget_keys: int = 0
    """Keys that may still be removed before the next tick."""
    entries: int = 0
    """Proposed so far. Namespaces take turns by it."""
    in_flight: bool = False


class KeyExpirer:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        space: SpaceGuard,
        requests: PendingRequests,
        proposals: InternalProposals,
    ) -> None:
        self._clock = env.clock
        self._registry = registry
        self._ready_queue = ready_queue
        self._space = space
        self._requests = requests
        self._proposals = proposals
        self._removals: dict[Replica, ExpiryProgress] = {}
        self._renewing: set[Replica] = set()
        self._due_soon: list[Replica] = []
        """Leaders with a key that may expire before they are tended again, should they sleep."""
        self._soon_ms = 2 * VISIT_QUIESCED_EVERY_TICKS * env.settings.tick_ns // MS

    # --- Removal ------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Deals out this tick's allowance, and begins to use it."""
        before, self._removals = self._removals, {}
        now_ns, shards_due = self._clock.monotonic_ns(), 0
        quiesced, self._due_soon = [replica for replica in self._due_soon if replica.is_quiesced], []
        for replica in dict.fromkeys(self._registry.to_visit() + quiesced):
            machine = replica.machine
            if machine is not None and machine.expiring and replica.is_clock_synced:
                added = machine.expiries.added
                removal = self._removals[replica] = before.get(replica) or ExpiryProgress(added)
                removal.budget_keys, removal.added = max(0, added - removal.added), added
                if machine.expiries.namespaces_due(replica.clock.now_ms(now_ns) + self._soon_ms):
                    self._due_soon.append(replica)
                    shards_due += bool(machine.expiries.namespaces_due(replica.clock.now_ms(now_ns)))
        for replica, removal in self._removals.items():
            removal.budget_keys += max(1, REMOVALS_PER_TICK // max(1, shards_due))
            self._remove_some(replica, removal)

    def _remove_some(self, replica: Replica, removal: ExpiryProgress) -> None:
        machine = replica.machine
        if machine is None or removal.in_flight or not removal.budget_keys or not replica.is_clock_synced:
            return
        if self._space.delete_refusal(replica):
            return
        now_ms = replica.clock.now_ms(self._clock.monotonic_ns())
        expire = Expire(replica.raft.term, [])
        if due := machine.expiries.namespaces_due(now_ms):
            expire.namespace = LEASES if LEASES in due else due[removal.entries % len(due)]
            # Entries grow with the allowance: under load only a few of them fit into a tick.
            most = min(removal.budget_keys, max(KEYS_PER_ENTRY, min(removal.budget_keys // 8, 16 * KEYS_PER_ENTRY)))
            used = machine.namespaces.usage(expire.namespace)
            most = min(most, used.keys_within(BYTES_PER_ENTRY))
            expire.keys = machine.expiries.of(expire.namespace).first(now_ms, most)
        elif now_ms - machine.clock_ms < PROPOSE_TIME_EVERY_MS or (
            replica.is_quiesced and self._log_time_of_day_is_current(replica, machine)
        ):
            return
        removal.budget_keys -= len(expire.keys)
        removal.entries += 1
        removal.in_flight = True
        self._proposals.propose(replica.shard, expire, partial(self._on_removed, replica, removal))

    def _log_time_of_day_is_current(self, replica: Replica, machine: StateMachine) -> bool:
        """Whether the time of day of the last entry, carried on, is still that of the wall clocks."""
        now_ns = self._clock.monotonic_ns()
        carried_ms = machine.time_of_day_ms + replica.clock.now_ms(now_ns) - machine.clock_ms
        earliest_ms, latest_ms = replica.clock.time_of_day(now_ns)
        # Behind them, it would make an outage look longer than it was, and keys would expire early.
        return earliest_ms <= carried_ms + 1 < latest_ms + TIME_OF_DAY_AHEAD_MS_MAX

    def _on_removed(self, replica: Replica, removal: ExpiryProgress, outcome: Result | RaftCacheError) -> None:
        removal.in_flight = False
        if not isinstance(outcome, RaftCacheError):
            self._remove_some(replica, removal)

    # --- Held reads ---------------------------------------------------------------------------------------------------

    def release_reads(self, replica: Replica) -> None:
        """Proposes the entry that the replica's held reads wait for: one at a time, for as many as fit."""
        held = replica.reads.deferred
        if not held or replica in self._renewing:
            return
        namespace = next((name[0] for name in held if name is not None), DEFAULT_NAMESPACE)
        names = [name for name in held if name is None or name[0] == namespace][:RENEWALS_PER_ENTRY]
        self._renewing.add(replica)
        if full := self._space.delete_refusal(replica):
            self._on_renewed(replica, names, StorageFull(full))
        else:
            renew = Renew(replica.raft.term, [name[1] for name in names if name is not None], namespace)
            self._proposals.propose(replica.shard, renew, partial(self._on_renewed, replica, names))

    def _on_renewed(
        self, replica: Replica, names: list[tuple[int, bytes] | None], outcome: Result | RaftCacheError
    ) -> None:
        self._renewing.discard(replica)
        # With those that came meanwhile: most need no entry of their own.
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
