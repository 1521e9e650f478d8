"""Checks that the replicas of a shard have the same state after applying the same log.

Checksums find damage within one replica. They do not find an entry that was applied to a damaged state, or that a buggy
release applied differently: each replica is then consistent in itself, and yet they differ. So every few seconds the
leader names the last index of its log, and each replica responds with a summary of its state at exactly that index.

    more than half of the voters agree       a replica that differs discards its state, and gets a snapshot
    they differ, and there is no majority    each verifies its own state, and repairs it if it is damaged
    a member does not respond                its state is unknown; "all agree" needs a response from every member

Rules of this file:
- the leader is checked like every other replica, and may be the one that differs;
- a replica that got a new state and differs again, without having agreed in between, stops. That is a bug in the
  release, and continuing would spread it;
- an error counts as no response.
"""

from collections import Counter
from functools import partial
from typing import TypeVar

from raftcache.errors import Corruption, RaftCacheError
from raftcache.model.ids import Index, NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import members_of
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import is_disk_starved
from raftcache.shard.repair.slot_diff import SlotDiff
from raftcache.shard.repair.state_repair import StateRepair
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.endpoint import OnResponse, ignore_response
from raftcache.shard.rpc.messages import (
    REPORT_DIVERGENCE,
    STATE_SUMMARY,
    DivergenceVerdict,
    StateSummary,
    StateSummaryRequest,
)
from raftcache.statemachine.machine import StateMachine

COMPARE_EVERY_TICKS = 50
"""The ticks between two checks of a shard (5 s), if its log has grown. A check costs each replica half a millisecond of
CPU time and two small messages.
"""

_State = TypeVar("_State")


class ReplicaDiverged(Exception):
    """The reason for stopping a replica that keeps applying the log differently from the majority."""


class ConsistencyCheck:
    """Periodically compares the state hashes of the replicas of each shard that this node leads."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, state_repair: StateRepair
    ) -> None:
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._state_repair = state_repair
        self.slot_diff = SlotDiff(env, registry)
        self.undecided: dict[ShardId, list[ReplicaId]] = {}
        """The shards led by this node in which no state hash has a majority, each with the replicas that responded."""
        self._all_agreed_at: dict[ShardId, Index] = {}
        """For each shard led here, the last log index at which all members had the same state."""
        self._matched_majority_at: dict[ReplicaId, Index] = {}
        """For each replica of a shard led here, the last log index at which it had the state of the majority."""
        self._rebuilt_at: dict[ReplicaId, Index] = {}
        """The index at which each rebuilt local replica differed from the majority, until it agrees again."""
        self._verified_at: dict[ReplicaId, Index] = {}
        """The local replicas that have checked their own state for damage, each with the log index at which the state
        hashes differed. A replica does so when no hash has a majority. It is removed here once it agrees again.
        """
        self._verifying = False
        """Whether a replica here is verifying its own state. Only one does at a time, because that takes a core."""

    def forget_removed(self) -> None:
        """Drops the results of earlier checks for shards and replicas that are no longer on this node or in the cluster."""
        registry = self._registry
        self.slot_diff.forget_removed()
        self.undecided = {shard: each for shard, each in self.undecided.items() if registry.local(shard)}
        self._all_agreed_at = {shard: each for shard, each in self._all_agreed_at.items() if registry.local(shard)}
        for indexes in (self._matched_majority_at, self._rebuilt_at, self._verified_at):
            gone = [each for each in indexes if each not in registry.replicas and not registry.node_of(each)]
            for replica_id in gone:
                del indexes[replica_id]

    # --- The leader's part --------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Begins to compare the state hashes of all replicas, for each shard led here whose periodic check is due."""
        for replica in self._registry.round_robin(self._env.timers.now, COMPARE_EVERY_TICKS):
            if replica.is_leader:
                self._begin_round(replica)
            else:
                # The current leader runs its own checks.
                self.undecided.pop(replica.shard, None)

    def _begin_round(self, replica: Replica) -> None:
        """Requests every member's `StateSummary` at the leader's last index, and compares them when all requests have
        ended. No member can be past that index before the request arrives.
        """
        shard, index = replica.shard, replica.raft.last_index
        members = members_of(replica.raft.configuration)
        if self._all_agreed_at.get(shard) == index or len(members) < 2:
            return
        states: dict[ReplicaId, StateSummary] = {}
        missing = set(members)

        def on_response(member: ReplicaId, summary: StateSummary | RaftCacheError | None) -> None:
            missing.discard(member)
            if isinstance(summary, StateSummary) and summary.index == index:
                states[member] = summary
            if not missing and self._registry.is_running(replica) and replica.is_leader:
                self._compare(replica, index, states)

        for member in members:
            node = self._node_of(replica, member)
            if node is None:
                on_response(member, None)
            else:
                request = StateSummaryRequest(shard, member, index, self._matched_majority_at.get(member, Index(0)))
                self._env.rpc.call(node, STATE_SUMMARY, request, partial(on_response, member))

    def _node_of(self, leader: Replica, member: ReplicaId) -> NodeId | None:
        return self._registry.node if member == leader.replica_id else self._registry.node_of(member)

    def _compare(self, replica: Replica, index: Index, states: dict[ReplicaId, StateSummary]) -> None:
        """Compares the summaries at `index`, emits the result as an event, and notifies the replicas that differ."""
        configuration = replica.raft.configuration
        right = state_of_majority(states, configuration.voters)
        if right is not None:
            self._matched_majority_at |= {member: index for member, state in states.items() if state == right}
        self.undecided.pop(replica.shard, None)
        if len(set(states.values())) < 2:
            if len(states) == len(members_of(configuration)):
                self._all_agreed_at[replica.shard] = index
                self._env.observer.event("replicas_agree", shard=replica.shard, index=index)
            return
        differing = sorted(member for member, state in states.items() if state != right)
        if right is None:
            self.undecided[replica.shard] = differing
        parts = [
            part
            for part in StateSummary.__struct_fields__
            if len({getattr(each, part) for each in states.values()}) > 1
        ]
        self._env.observer.event(
            "replicas_differ",
            shard=replica.shard,
            index=index,
            replicas=differing,
            certain=right is not None,
            parts=parts,
        )
        if "records" in parts:
            self.slot_diff.report(replica.shard, index, sorted(states))
        # This replica last: the verdict may end its leadership.
        for member in sorted(differing, key=lambda member: member == replica.replica_id):
            if (node := self._node_of(replica, member)) is not None:
                verdict = DivergenceVerdict(replica.shard, member, index, certain=right is not None)
                self._env.rpc.call(node, REPORT_DIVERGENCE, verdict, ignore_response)

    # --- Every replica's part -----------------------------------------------------------------------------------------

    def on_summary_request(
        self, from_node: NodeId, request: StateSummaryRequest, respond: OnResponse[StateSummary | None]
    ) -> None:
        """Serves `STATE_SUMMARY`: responds with the summary of a replica's state once it has applied the requested
        index, or with None if it has no such state.
        """
        replica = self._registry.replicas.get(request.replica)
        if replica is None or replica.shard != request.shard or replica.machine is None or replica.stopped:
            respond(None)
            return
        for suspects in (self._rebuilt_at, self._verified_at):
            if request.matched_at > suspects.get(request.replica, request.matched_at):
                del suspects[request.replica]
        if replica.machine.applied_index < request.index:
            # Do not respond from within apply: the response may lead to this replica being stopped.
            call_soon = self._env.scheduler.call_soon
            replica.call_when_applied(
                request.index, lambda machine: call_soon(partial(respond, self._summarize(machine)))
            )
        elif replica.machine.mid_entry:
            respond(None)  # It is past the index, and a half-applied entry is not the state at any index.
        else:
            respond(self._summarize(replica.machine))

    def _summarize(self, machine: StateMachine) -> StateSummary:
        """Returns the summary of a state. It also saves the hash of each slot, to locate a difference later."""
        self.slot_diff.save_hashes(machine)
        tables = machine.table_hashes()
        return StateSummary(
            index=machine.applied_index,
            revision=machine.revision,
            clock=machine.clock_ms,
            record_count=machine.record_count,
            session_count=machine.session_count,
            records=machine.state_hash.to_bytes(16, "little"),
            sessions=tables[:8],
            namespaces=tables[8:16],
            ownership=tables[16:],
        )

    def on_verdict(self, from_node: NodeId, verdict: DivergenceVerdict, respond: OnResponse[None]) -> None:
        """Serves `REPORT_DIVERGENCE`, by which the leader reports that a local replica's state differs from the
        others'.

        If a majority disagrees with the replica, the replica is rebuilt from a snapshot, or stopped if it was already
        rebuilt. If no state has a majority, the replica checks its own state for damage, once for each difference.
        """
        replica_id, index = verdict.replica, verdict.index
        respond(None)
        replica = self._registry.replicas.get(replica_id)
        if replica is None or replica.machine is None or replica.stopped:
            return
        if self._registry.known_leader(verdict.shard) != from_node:
            return
        if not verdict.certain:
            # If the state cannot be verified now, the leader's next check repeats the verdict.
            if replica_id not in self._verified_at and not self._verifying and not is_disk_starved(self._env):
                self._verifying = True
                self._state_repair.verify(replica, partial(self._on_verified, verdict))
        elif replica_id in self._rebuilt_at:
            self._lifecycle.stop(
                replica,
                ReplicaDiverged(
                    f"at index {index} its database differs again from that of the majority, although it was just "
                    "copied from the majority. The cause is a bug or incompatible releases rather than disk "
                    "corruption: report it with the logs of all nodes"
                ),
            )
        else:
            self._rebuilt_at[replica_id] = index
            self._lifecycle.rebuild(replica, f"at index {index} it differs from that of the majority", from_peers=True)

    def _on_verified(self, verdict: DivergenceVerdict, error: RaftCacheError | None) -> None:
        """Records that a replica has verified its own state after `verdict`, unless `error` says that it could not."""
        self._verifying = False
        if error is None or isinstance(error, Corruption):
            self._verified_at[verdict.replica] = verdict.index


def state_of_majority(states: dict[ReplicaId, _State], voters: tuple[ReplicaId, ...]) -> _State | None:
    """Returns the state that a majority of all `voters` has, or None. A voter missing from `states` counts as
    disagreeing.
    """
    counts = Counter(states[voter] for voter in voters if voter in states)
    return next((state for state, count in counts.items() if 2 * count > len(voters)), None)
