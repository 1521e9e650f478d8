"""A leader proposes victims for each namespace that is beyond its share: expired keys first, then those of the policy.

    writes ──apply──► excess ──► Evict, at the head of the next entry that clients' writes need anyway; else at the next tick

Rules of this file:
- one `Evict` is in flight for each namespace of a shard;
- clients cannot outrun it. When a namespace has grown by more than the `SLACK`, the shard proposes nothing else until it is back.
  So the overshoot is at most the slack and the entries in flight;
- a share that was lowered holds up nobody: growth counts from the least that was held since, and the rest goes in small entries;
- without room in the log nothing is proposed.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.ids import Term
from raftcache.shard.cache.eviction_warmup import EvictionWarmup
from raftcache.shard.cache.read_gossip import ReadGossip
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.replica import Replica
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.statemachine.operations import Evict, Result
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.namespaces import UNLIMITED, Eviction

SLACK_KEYS: Final = 4096
SLACK_BYTES: Final = 4 << 20
"""More than arrives during one round of eviction, unless clients fill whole entries."""
VICTIMS_MAX: Final = 2048
"""Of one entry. With the longest keys that is less than a megabyte."""
VICTIMS_BYTES_MAX: Final = 4 << 20
"""Each victim's record is read and verified."""
VICTIMS_MIN: Final = 32
"""Fewer wait for the tick, unless they are a hundredth of the share: a command costs as much as several victims."""
BACKLOG_VICTIMS: Final = 128
"""Of one entry, beyond those that make up for growth: a millisecond for each replica."""
LEARNED_PER_VICTIM: Final = 4
"""A ranking that is not complete gives up the worst one of so many keys that it has learned. Writes wait for that until the
next tick only: the replica that it copies from may be slow or gone."""


@dataclass(slots=True)
class EvictionProgress:
    """Of one namespace of a shard, during one term of its leader."""

    term: Term
    base_keys: int = UNLIMITED
    base_bytes: int = UNLIMITED
    """Growth counts from here: the share, or the least that was held while it was exceeded."""
    in_flight: bool = False
    failed: bool = False
    """The next `Evict` waits for the tick: tried at once, it might be refused in a busy loop."""
    evict_again: bool = False
    """The next `Evict` waits for no write and no tick: the last one could not take all, or no writes are coming."""
    lacked_victims: bool = False
    """The last one had too few victims."""


class Evictor:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        space: SpaceGuard,
        lifecycle: ReplicaLifecycle,
        proposals: InternalProposals,
    ) -> None:
        self.warmup = EvictionWarmup(env, registry, lifecycle, learned=ready_queue.add)
        self.read_gossip = ReadGossip(env, registry)
        self.stalls = 0
        """How often the writes of a shard had to wait. A metric."""
        self._registry = registry
        self._ready_queue = ready_queue
        self._space = space
        self._lifecycle = lifecycle
        self._proposals = proposals
        self._progress: dict[tuple[Replica, int], EvictionProgress] = {}

    def tick(self) -> None:
        """Evicts what no write has taken along."""
        self.warmup.tick()
        self.read_gossip.tick()
        self._progress = {name: each for name, each in self._progress.items() if self._is_evicting(*name)}
        for replica in self._registry.to_visit():
            machine = replica.machine
            if (
                machine is not None
                and not replica.stopped
                and (machine.namespaces.evicting or machine.table.eviction_policies)
            ):
                try:
                    self.warmup.sync_policies(replica, machine.table)
                    self.propose(replica, at_once=True)
                except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                    self._lifecycle.on_error(replica, error)

    def _is_evicting(self, replica: Replica, namespace: int) -> bool:
        here = replica.is_leader and self._registry.replicas.get(replica.replica_id) is replica
        return here and replica.machine is not None and namespace in replica.machine.namespaces.evicting

    def on_reads_served(self, replica: Replica) -> None:
        """The replica has served reads."""
        if replica.machine is not None and replica.machine.table.hits:
            self.read_gossip.collect(replica, replica.machine)

    def propose(self, replica: Replica, *, at_once: bool = False) -> None:
        """Before the replica proposes its writes: puts what is to be evicted in front of them, and says whether they must wait."""
        machine, behind = replica.machine, False
        if machine is not None and machine.namespaces.evicting and replica.is_clock_synced:
            for namespace in machine.namespaces.evicting:
                progress = self._progress.get((replica, namespace))
                if progress is None or progress.term != replica.raft.term:
                    progress = self._progress[replica, namespace] = EvictionProgress(replica.raft.term)
                behind |= self._maybe_evict(replica, machine.table, namespace, progress, at_once=at_once)
        if replica.writes.evictions_only != behind:
            replica.writes.evictions_only = behind
            self.stalls += behind
            self._ready_queue.add(replica)

    def _maybe_evict(
        self, replica: Replica, table: KeyTable, namespace: int, progress: EvictionProgress, *, at_once: bool
    ) -> bool:
        """Proposes an `Evict` if one is due. Returns whether other writes must wait."""
        namespaces = table.namespaces
        share, used = namespaces.shares[namespace], namespaces.usage(namespace)
        exhausted = namespaces.stats[namespace].exhausted
        progress.base_keys = max(share.keys_max, min(progress.base_keys, used.keys))
        progress.base_bytes = max(share.bytes_max, min(progress.base_bytes, used.record_bytes))
        if not (exhausted or namespaces.is_over_share(namespace)) or self._space.delete_refusal(replica):
            progress.evict_again = progress.lacked_victims = False
            return False
        grown_keys, grown_bytes = used.keys - progress.base_keys, used.record_bytes - progress.base_bytes
        behind = not exhausted and (grown_keys > SLACK_KEYS or grown_bytes > SLACK_BYTES or progress.lacked_victims)
        capacity = namespaces.capacity(namespace)
        excess = max(0, used.keys - capacity)
        rides = replica.writes.has_queued and excess >= min(VICTIMS_MIN, capacity // 100)
        due = at_once or (not progress.failed and (behind or progress.evict_again or rides))
        if progress.in_flight or not due:
            return behind

        mean_bytes = 1 + used.record_bytes // max(1, used.keys)
        grown = max(0, grown_keys, grown_bytes // mean_bytes)
        # More than the excess, because victims may be smaller than the mean. Those that are not needed stay.
        wanted = min(excess + excess // 8, grown + BACKLOG_VICTIMS, VICTIMS_MAX, 1 + VICTIMS_BYTES_MAX // mean_bytes)
        keys, knows_all = _choose_victims(table, namespace, wanted, urgent=behind and at_once)
        progress.evict_again = (len(keys) < excess or not replica.writes.has_queued) and not exhausted
        progress.lacked_victims = knows_all and len(keys) < min(wanted, excess)
        if keys or (knows_all and exhausted != (excess > 0)):
            progress.in_flight = True
            evict = Evict(progress.term, keys, namespace, table.revision)
            self._proposals.propose(replica.shard, evict, partial(self._on_evicted, replica, progress))
        elif behind and not table.expiries.complete:
            self._ready_queue.next_turn[replica.replica_id] = replica
        return behind

    def _on_evicted(self, replica: Replica, progress: EvictionProgress, outcome: Result | RaftCacheError) -> None:
        progress.in_flight, progress.failed = False, isinstance(outcome, RaftCacheError)
        if progress.evict_again or replica.writes.evictions_only:
            self._ready_queue.add(replica)


def _choose_victims(table: KeyTable, namespace: int, most: int, *, urgent: bool) -> tuple[list[bytes], bool]:
    """The next `most` victims at most, and whether they were chosen from all keys. Raises: `Corruption`, `StateLost`."""
    if not table.expiries.complete:
        # Faster than by the ticks alone: writes may be waiting.
        table.expiries.extend()
    if table.namespaces.evicting[namespace] is Eviction.TTL:
        return table.expiries.evictable(namespace, UNLIMITED, most), table.expiries.complete
    keys = table.expiries.evictable(namespace, table.clock_ms, most)
    ranking = table.eviction_policies.get(namespace)
    if ranking is None:
        return keys, False
    most -= len(keys)
    if not (ranking.complete or urgent):
        most = min(most, ranking.backfilled // LEARNED_PER_VICTIM)
        ranking.backfilled -= most * LEARNED_PER_VICTIM
    return keys + ranking.victims(most), ranking.complete
