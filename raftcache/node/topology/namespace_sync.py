"""Brings the list of namespaces from the cluster metadata to the shards, and finds out when they have it.

    catalog ──► any node ──► the leader's node ──`SetNamespaces`──► the shard's log ──► any replica confirms it

Rules of this file:
- a leader proposes the list that its own node knows, from whichever node that came. So no single link is needed;
- what one replica has applied is committed. So its word is enough, and no change waits for a silent node;
- the catalog's leader ends a suspension that has lasted too long, because the node that began it may have died. It
  drops an abandoned refill of a Redis database, and a seal that is no longer renewed, for the same reason.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceList
from raftcache.catalog.seals import SEAL_SECONDS, Seal
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.controller.quota_shares import scaled_share
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.model.ids import CATALOG_SHARD, NodeId, ShardId, is_refill
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument
from raftcache.shard.replica.replica import Replica
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.shard.rpc.endpoint import ignore_response
from raftcache.shard.rpc.messages import ADOPT_NAMESPACES, AdoptingShards, SuspendedPart
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import is_pinned, pinned_slot
from raftcache.statemachine.operations import InternalResult, SetNamespaces
from raftcache.statemachine.tables.leases import locked_for_ms
from raftcache.statemachine.tables.namespaces import Namespace, QuotaAllocation, QuotaShare

ADOPTION_TIMEOUT_NS: Final = 4_000 * NS_PER_MS
"""How long an admin call waits for the shards to apply a new list of namespaces. It outlasts an election, or a
delegation of the client cache.
"""
SUSPENSION_NS_MAX: Final = ADOPTION_TIMEOUT_NS + 1_000 * NS_PER_MS
REFILL_NS_MAX: Final = 600_000 * NS_PER_MS
"""How long a refill may exist. The scripts of the transaction that fills it may take three minutes."""
ALLOCATOR_TIMEOUT_NS: Final = 2_000 * NS_PER_MS
"""How long a shard's leader waits for its share of a namespace's changed limit from the `QuotaAllocator`, before it
computes the share itself. Waiting causes fewer evictions, because the allocator divides the limit by usage.
"""
PROPOSALS_MAX: Final = 128
"""The most proposals of a list of namespaces that this node has in flight, which bounds the work of one turn."""
REPEATED_WAITS_MAX: Final = 8
"""If several changes wait for the same shards, at most this many poll the nodes at each tick, oldest first. Otherwise the
changes that pile up while a shard has no leader would use up the RPCs between the nodes.
"""

OnAdopted = Callable[[list[SuspendedPart] | RaftCacheError], None]


@dataclass(slots=True, eq=False)
class _AdoptionWait:
    """One call of `NamespaceSync.await_adoption`, which waits for shards to apply the list of namespaces of `epoch`."""

    epoch: int
    numbers: list[int]
    deadline_ns: int
    done: OnAdopted
    awaited_nodes: set[NodeId]
    """The nodes that have yet to confirm that they have the list. A node that fails to respond is removed."""
    by_leaders: bool
    in_flight: set[NodeId] = field(default_factory=set)
    confirmed: AdoptingShards = field(default_factory=dict)


class NamespaceSync:
    """Proposes this node's list of namespaces, and lets callers wait until shards have *adopted* (applied) it."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        space: SpaceGuard,
        proposals: InternalProposals,
        metadata: ReplicatedDocument[ClusterMetadata],
    ) -> None:
        self._env = env
        self._registry = registry
        self._space = space
        self._proposals = proposals
        self._metadata = metadata
        self._epoch = 0
        """The epoch of the list of namespaces when this node last checked all its replicas for an outdated list."""
        self._behind_since_ns: dict[Replica, int] = {}
        """The leaders on this node whose shard has an outdated list, each with the time at which that was noticed."""
        self._proposing: set[Replica] = set()
        self._unanswered: list[tuple[int, bool, Callable[[AdoptingShards | None], None]]] = []
        self._waits: list[_AdoptionWait] = []
        self._suspended_since_ns: dict[tuple[int, int], int] = {}
        self._refills_since_ns: dict[str, int] = {}
        self._seal_ticks: dict[Seal, int] = {}

    def tick(self) -> None:
        """Proposes the list to the shards that still lack it. It also answers and resends `ADOPT_NAMESPACES` requests,
        ends waits that have timed out, and resumes namespaces that have been suspended for too long.
        """
        if self._registry.metadata.namespaces.epoch:
            self._update_leaders(self._registry.to_visit())
            self._end_overdue_suspensions()
            self._drop_overdue_refills()
        if self._registry.metadata.seals or self._seal_ticks:
            self._end_lapsed_seals()
        self._respond()
        asked = Counter[tuple[frozenset[ShardId], bool]]()
        for wait in list(self._waits):
            obstacle = frozenset(self._shards_for(wait) - wait.confirmed.keys()), wait.by_leaders
            asked[obstacle] += 1
            if asked[obstacle] <= REPEATED_WAITS_MAX:
                self._ask_nodes(wait)
            else:
                self._maybe_finish(wait)

    # --- At the leaders -----------------------------------------------------------------------------------------------

    def on_metadata(self) -> None:
        """Proposes a changed list of namespaces to all shards that this node leads, after the current turn."""
        if self._epoch != self._registry.metadata.namespaces.epoch:
            self._env.scheduler.call_soon(partial(self._update_leaders, []))

    def _update_leaders(self, replicas: list[Replica]) -> None:
        """Proposes this node's list of namespaces to the shards that it leads, if theirs is older. It checks all
        replicas after a change of the list, and otherwise only `replicas` and those already known to be outdated.
        """
        listed, now_ns = self._registry.metadata.namespaces, self._env.clock.monotonic_ns()
        if self._epoch != listed.epoch:
            self._epoch, replicas = listed.epoch, list(self._registry.replicas.values())
        for replica in [*self._behind_since_ns, *replicas]:
            machine = self._serving_state(replica) if replica.is_leader else None
            if machine is None or machine.namespaces.allocation.epoch >= listed.epoch:
                self._behind_since_ns.pop(replica, None)
                continue
            waited_ns = now_ns - self._behind_since_ns.setdefault(replica, now_ns)
            if (
                replica in self._proposing
                or len(self._proposing) >= PROPOSALS_MAX
                or self._space.delete_refusal(replica)
            ):
                continue
            if waited_ns >= ALLOCATOR_TIMEOUT_NS or not _changes_divided_limit(listed, machine):
                self._proposing.add(replica)
                operation = SetNamespaces(_next_allocation(listed, machine))
                self._proposals.propose(replica.shard, operation, partial(self._on_proposed, replica))
        if not self._behind_since_ns and all(epoch <= listed.epoch for epoch, _, _ in self._unanswered):
            self._respond()

    def _on_proposed(self, replica: Replica, outcome: object) -> None:
        """Continues with the other shards when the last proposal succeeds. After an error, the next tick does."""
        self._proposing.discard(replica)
        if isinstance(outcome, InternalResult) and not self._proposing:
            self._update_leaders([])

    def on_request(
        self, sender: NodeId, request: tuple[int, bool], respond: Callable[[AdoptingShards | None], None]
    ) -> None:
        """Serves `ADOPT_NAMESPACES`. It responds once all shards led here have the list, or else at the next tick."""
        epoch, by_leaders = request
        self._unanswered.append((epoch, by_leaders, respond))
        if self._registry.metadata.namespaces.epoch < epoch:
            self._metadata.pull_from(sender)
        else:
            self._update_leaders([])

    def _respond(self) -> None:
        """Answers each waiting `ADOPT_NAMESPACES` request with the shards whose local replicas have applied its list."""
        unanswered, self._unanswered = self._unanswered, []
        listed = self._registry.metadata.namespaces
        for epoch, by_leaders, respond in unanswered:
            replicas = [each for each in self._registry.replicas.values() if each.is_leader or not by_leaders]
            suspended = sorted([number for number, _ in listed.suspensions()])
            shards = {
                machine.shard: _suspended_parts(machine, suspended)
                for machine in map(self._serving_state, replicas)
                if machine is not None and machine.namespaces.allocation.epoch >= epoch
            }
            respond(shards if listed.epoch >= epoch else None)

    def _serving_state(self, replica: Replica) -> StateMachine | None:
        machine = replica.machine if self._registry.is_running(replica) else None
        return machine if machine is not None and machine.ranges and machine.is_open else None

    def _end_overdue_suspensions(self) -> None:
        """Resumes the namespaces that have been suspended for `SUSPENSION_NS_MAX`, if this node leads the catalog."""
        now_ns, suspensions = self._env.clock.monotonic_ns(), self._registry.metadata.namespaces.suspensions()
        self._suspended_since_ns = {each: self._suspended_since_ns.get(each, now_ns) for each in suspensions}
        overdue = {each for each, at_ns in self._suspended_since_ns.items() if now_ns - at_ns >= SUSPENSION_NS_MAX}
        if overdue and self._registry.known_leader(CATALOG_SHARD) == self._registry.node:
            self._suspended_since_ns |= dict.fromkeys(overdue, now_ns)
            self._metadata.update(
                lambda metadata: metadata.with_namespaces(metadata.namespaces.with_resumed(overdue)), ignore_response
            )

    def _drop_overdue_refills(self) -> None:
        """Drops the refills that have existed for `REFILL_NS_MAX`, if this node leads the catalog."""
        now_ns, names = self._env.clock.monotonic_ns(), filter(is_refill, self._registry.metadata.namespaces.by_name)
        self._refills_since_ns = {name: self._refills_since_ns.get(name, now_ns) for name in names}
        for name, since_ns in self._refills_since_ns.items():
            if now_ns - since_ns >= REFILL_NS_MAX and self._registry.known_leader(CATALOG_SHARD) == self._registry.node:
                self._refills_since_ns[name] = now_ns
                self._metadata.update(partial(_without_namespace, name), ignore_response)

    def _end_lapsed_seals(self) -> None:
        """Removes the seals that were not renewed while this node has led the catalog for `SEAL_SECONDS`. So an outage of
        the cluster, in which nobody can renew a seal, ends none. It counts ticks, because a paused process has none.
        """
        is_leader = self._registry.known_leader(CATALOG_SHARD) == self._registry.node
        seals = self._registry.metadata.seals.values() if is_leader else ()
        self._seal_ticks = {seal: self._seal_ticks.get(seal, 0) + 1 for seal in seals}
        for seal, ticks in self._seal_ticks.items():
            if ticks * self._env.settings.raft.tick_ns >= SEAL_SECONDS * NS_PER_SECOND:
                self._seal_ticks[seal] = 0
                self._metadata.update(partial(_without_seal, seal), ignore_response)

    # --- At the node that has changed the list ------------------------------------------------------------------------

    def shards_of(self, number: int) -> set[ShardId]:
        """Returns the shards that may hold keys of the namespace with this number."""
        return {self._registry.owner(pinned_slot(number))} if is_pinned(number) else set(self._registry.owners)

    def await_adoption(
        self,
        epoch: int,
        numbers: list[int],
        deadline_ns: int,
        done: OnAdopted,
        *,
        by_nodes: bool = False,
        by_leaders: bool = False,
    ) -> None:
        """Calls `done` once the shards of the namespaces `numbers` have adopted the list of `epoch`, or a later list.

        With `by_nodes`, every node that responds must have the list too. With `by_leaders`, only the word of a shard's
        leader counts, which may apply an entry later than its followers. `done` gets the state of the suspended
        namespaces in those shards, or `Unavailable` at the deadline.
        """
        nodes = set(self._registry.metadata.nodes if by_nodes else ())
        wait = _AdoptionWait(epoch, numbers, deadline_ns, done, nodes, by_leaders)
        self._waits.append(wait)
        self._ask_nodes(wait)

    def _shards_for(self, wait: _AdoptionWait) -> set[ShardId]:
        return {shard for number in wait.numbers for shard in self.shards_of(number)}

    def _ask_nodes(self, wait: _AdoptionWait) -> None:
        """Asks every node which shards have applied the list that `wait` is waiting for."""
        for node in sorted(self._registry.metadata.nodes.keys() - wait.in_flight):
            wait.in_flight.add(node)
            self._env.rpc.call(
                node, ADOPT_NAMESPACES, (wait.epoch, wait.by_leaders), partial(self._on_response, wait, node)
            )
        self._maybe_finish(wait)

    def _on_response(self, wait: _AdoptionWait, node: NodeId, response: AdoptingShards | RaftCacheError | None) -> None:
        """Notes the shards that `node` reports to have applied the list, and ends `wait` if it is complete."""
        wait.in_flight.discard(node)
        if response is not None:
            wait.awaited_nodes.discard(node)
        if isinstance(response, dict):
            wait.confirmed |= response
        self._maybe_finish(wait)

    def _maybe_finish(self, wait: _AdoptionWait) -> None:
        """Ends the wait when all have confirmed, or at its deadline. A parent does not confirm for its children."""
        if wait not in self._waits:
            return
        shards = self._shards_for(wait)
        missing = shards - wait.confirmed.keys()
        if (missing or wait.awaited_nodes) and self._env.clock.monotonic_ns() < wait.deadline_ns:
            return
        self._waits.remove(wait)
        if missing:
            wait.done(Unavailable(f"shard {min(missing)} does not respond (see `raftcache status`)"))
        else:
            wait.done([part for shard in sorted(shards) for part in wait.confirmed[shard]])


def _without_namespace(name: str, metadata: ClusterMetadata) -> ClusterMetadata:
    return metadata.with_namespaces(metadata.namespaces.without_named(name))


def _without_seal(seal: Seal, metadata: ClusterMetadata) -> ClusterMetadata:
    return metadata.with_seal(seal.id, None) if metadata.seals.get(seal.id) == seal else metadata


def _suspended_parts(machine: StateMachine, numbers: list[int]) -> list[SuspendedPart]:
    """Returns the state, in this shard, of each suspended namespace in `numbers`. It skips those that the shard lacks."""
    table, parts = machine.table, []
    for each in numbers:
        if (stats := table.namespaces.stats.get(each)) is not None:
            retryable_for_ms = max(0, stats.retryable_until_ms - table.clock.time_ms)
            parts.append(
                SuspendedPart(each, stats.changes, locked_for_ms(table, each), retryable_for_ms, table.revision)
            )
    return parts


def _changes_divided_limit(listed: NamespaceList, machine: StateMachine) -> bool:
    shares = machine.namespaces.shares
    return any(
        each.limits() != shares[each.number].namespace.limits()
        for each in listed.by_name.values()
        if each.number in shares and not is_pinned(each.number)
    )


def _next_allocation(listed: NamespaceList, machine: StateMachine) -> QuotaAllocation:
    """Returns a quota allocation that updates the shard's namespaces to `listed`, without moving quota between shards."""

    def share_of(namespace: Namespace) -> QuotaShare:
        if is_pinned(namespace.number):
            return QuotaShare(namespace, *namespace.limits())
        old, ranges = machine.namespaces.shares.get(namespace.number, QuotaShare(Namespace())), machine.ranges
        return QuotaShare(
            namespace,
            scaled_share(namespace.bytes_max, ranges, old_limit=old.namespace.bytes_max, old_share=old.bytes_max),
            scaled_share(namespace.keys_max, ranges, old_limit=old.namespace.keys_max, old_share=old.keys_max),
        )

    term, sequence = machine.namespaces.allocation.stamp
    return listed.allocation((term, sequence + 1), tuple(map(share_of, listed.by_name.values())))
