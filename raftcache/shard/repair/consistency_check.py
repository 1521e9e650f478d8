"""Checks that the replicas of a shard have the same state after applying the same log.

Checksums find damage within one replica. They do not find an entry that was applied to a damaged state, or that a buggy
release applied differently: each replica is then consistent in itself, and yet they differ. So every few seconds the
leader names the last index of its log, and each replica responds with a summary of its state at exactly that index.

    more than half of the voters agree       a replica that differs discards its state, and gets a snapshot
    they differ, and there is no majority    each verifies its own state by taking a checkpoint
    a member does not respond                its state is unknown; "all agree" needs a response from every member

Rules of this file:
- the leader is checked like every other replica, and may be the one that differs;
- a replica that got a new state and differs again, without having agreed in between, stops. That is a bug in the
  release, and continuing would spread it;
- an error counts as no response.
"""

import struct
from collections import Counter
from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.ids import Index, NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import members_of
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import is_disk_starved
from raftcache.shard.repair.slot_diff import SlotDiff
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.answers import Respond
from raftcache.shard.rpc.kinds import KIND_COMPARE, KIND_DIFFERS
from raftcache.shard.settings import MS
from raftcache.shard.state.checkpoints import Checkpointer
from raftcache.statemachine.machine import StateMachine

COMPARE_EVERY_TICKS = 50
"""The ticks between two checks of a shard (5 s), if its log has grown. A check costs each replica half a millisecond of
CPU time and two small messages.
"""
COMPARE_TIMEOUT_NS: Final = 4_000 * MS
"""Less than the interval, so that rounds do not overlap."""

_QUESTION = struct.Struct("<QQQQ")
"""Shard, replica, index, and the last index at which this leader found the replica's state to be right."""
_STATE = struct.Struct("<QQQQQ16s")
"""Index, revision, clock, records, sessions, hash."""
_TABLES_BYTES: Final = 24
"""The size of `StateMachine.table_hashes`, which follow `_STATE` in an answer."""
_PARTS: Final = {
    "revision": (8, 16),
    "clock": (16, 24),
    "record_count": (24, 32),
    "session_count": (32, 40),
    "records": (40, 56),
    "sessions": (56, 64),
    "namespaces": (64, 72),
    "ownership": (72, 80),
}
"""Where each stands in an answer. Leases, locks and expiries are records."""
_VERDICT = struct.Struct("<QQQ?")
"""Shard, replica, index, and whether a majority disagrees with the replica (otherwise nobody knows who is right)."""


class ReplicaDiverged(Exception):
    """The reason for stopping a replica that keeps applying the log differently from the majority."""


class ConsistencyCheck:
    """Periodically compares the state hashes of the replicas of each shard that this node leads. A replica that differs
    from the majority is told to rebuild its state.
    """

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, checkpointer: Checkpointer
    ) -> None:
        self._env = env
        self._observer = env.observer
        self._registry = registry
        self._lifecycle = lifecycle
        self._checkpointer = checkpointer
        self._timers = env.timers
        self.slot_diff = SlotDiff(env, registry)
        self.undecided: dict[ShardId, list[ReplicaId]] = {}
        """For each shard led here whose replicas differ without a majority for any state, the replicas that
        responded.
        """
        self._all_agreed_at: dict[ShardId, Index] = {}
        """For each shard led here, the last log index at which all members had the same state."""
        self._matched_majority_at: dict[ReplicaId, Index] = {}
        """For each replica of a shard led here, the last log index at which it had the state of the majority."""
        self._rebuilt_at: dict[ReplicaId, Index] = {}
        """This node's replicas that were rebuilt because they differed from the majority, and have not agreed since,
        with the index of the difference.
        """
        self._verified_at: dict[ReplicaId, Index] = {}
        """This node's replicas that verified their own state after a difference without a majority, and have not agreed
        since, with the index of the difference.
        """

    # --- The leader's part --------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Begins a check for the shards led here that are due."""
        for replica in self._registry.round_robin(self._timers.now, COMPARE_EVERY_TICKS):
            if replica.is_leader:
                self._begin_round(replica)
            else:
                # The current leader runs its own checks.
                self.undecided.pop(replica.shard, None)

    def _begin_round(self, replica: Replica) -> None:
        """Requests every member's state summary at the last index of the leader's log, and compares them when all
        requests have ended. No member can be past that index before the request arrives.
        """
        shard, index = replica.shard, replica.raft.last_index
        members = members_of(replica.raft.configuration)
        if self._all_agreed_at.get(shard) == index or len(members) < 2:
            return
        states: dict[ReplicaId, bytes] = {}
        missing = set(members)
        size = _STATE.size + _TABLES_BYTES

        def answered(member: ReplicaId, answer: bytes | RaftCacheError) -> None:
            missing.discard(member)
            if isinstance(answer, bytes) and len(answer) == size and _STATE.unpack_from(answer)[0] == index:
                states[member] = answer
            if not missing and self._registry.replicas.get(replica.replica_id) is replica and replica.is_leader:
                self._compare(replica, index, states)

        deadline_ns = self._env.clock.monotonic_ns() + COMPARE_TIMEOUT_NS
        for member in members:
            node, on_reply = self._registry.node_of(member), partial(answered, member)
            question = _QUESTION.pack(shard, member, index, self._matched_majority_at.get(member, 0))
            if member == replica.replica_id:
                self.on_asked(self._registry.node, question, on_reply)
            elif node is None:
                on_reply(b"")
            else:
                self._env.network.request(node, KIND_COMPARE, question, on_reply, deadline_ns)

    def _compare(self, replica: Replica, index: Index, states: dict[ReplicaId, bytes]) -> None:
        """Compares the members' state summaries at `index`, emits the result as an event, and notifies the replicas
        that differ.
        """
        configuration = replica.raft.configuration
        right = state_of_majority(states, configuration.voters)
        if right is not None:
            self._matched_majority_at |= {member: index for member, state in states.items() if state == right}
        self.undecided.pop(replica.shard, None)
        if len(set(states.values())) < 2:
            if len(states) == len(members_of(configuration)):
                self._all_agreed_at[replica.shard] = index
                self._observer.event("replicas_agree", shard=replica.shard, index=index)
            return
        differing = sorted(member for member, state in states.items() if state != right)
        if right is None:
            self.undecided[replica.shard] = differing
        parts = [part for part, (lo, hi) in _PARTS.items() if len({state[lo:hi] for state in states.values()}) > 1]
        self._observer.event(
            "replicas_differ",
            shard=replica.shard,
            index=index,
            replicas=differing,
            certain=right is not None,
            parts=parts,
        )
        deadline_ns = self._env.clock.monotonic_ns() + COMPARE_TIMEOUT_NS
        if "records" in parts:
            self.slot_diff.report(replica.shard, index, sorted(states), deadline_ns)
        # This replica last: the verdict may end its leadership.
        for member in sorted(differing, key=lambda member: member == replica.replica_id):
            verdict = _VERDICT.pack(replica.shard, member, index, right is not None)
            node = self._registry.node_of(member)
            if member == replica.replica_id:
                self.on_differs(self._registry.node, verdict, lambda _: None)
            elif node is not None:
                self._env.network.request(node, KIND_DIFFERS, verdict, lambda _: None, deadline_ns)

    # --- Every replica's part -----------------------------------------------------------------------------------------

    def on_asked(self, from_node: NodeId, payload: bytes, respond: Respond) -> None:
        """Answers with the replica's state at the named index, as soon as that is applied."""
        del from_node
        shard, replica_id, index, right = _QUESTION.unpack(payload)
        replica = self._registry.replicas.get(replica_id)
        if replica is None or replica.shard != shard or replica.machine is None or replica.stopped:
            respond(b"")
            return
        for suspects in (self._rebuilt_at, self._verified_at):
            if right > suspects.get(replica_id, right):
                del suspects[replica_id]
        if replica.machine.applied_index < index:
            # Do not respond from within apply: the response may lead to this replica being stopped.
            call_soon = self._env.scheduler.call_soon
            replica.compare_at = index, lambda machine: call_soon(partial(respond, self._answer(machine)))
        elif replica.machine.mid_entry:
            respond(b"")  # It is past the index, and half an entry is the state at no index.
        else:
            respond(self._answer(replica.machine))

    def _answer(self, machine: StateMachine) -> bytes:
        self.slot_diff.save_hashes(machine)
        return _state(machine) + machine.table_hashes()

    def on_differs(self, from_node: NodeId, payload: bytes, respond: Respond) -> None:
        """The leader says that a replica of this node differs from others."""
        shard, replica_id, index, certain = _VERDICT.unpack(payload)
        respond(b"")
        replica = self._registry.replicas.get(replica_id)
        if replica is None or replica.machine is None or replica.stopped:
            return
        if self._registry.known_leader(shard) != from_node:
            return
        if not certain:
            # If no checkpoint can be taken now, the leader's next check repeats the verdict.
            busy = self._checkpointer.running or is_disk_starved(self._env)
            if replica_id not in self._verified_at and not busy:
                self._verified_at[replica_id] = index
                self._checkpointer.begin(replica)
        elif replica_id in self._rebuilt_at:
            self._lifecycle.stop(
                replica,
                ReplicaDiverged(
                    f"at index {index} its state differs again from that of the majority, though it was fetched from there: "
                    "this is a bug, not damage, or releases that do not work together; report it with the logs of all nodes"
                ),
            )
        else:
            self._rebuilt_at[replica_id] = index
            self._lifecycle.rebuild(replica, f"at index {index} it differs from that of the majority", from_peers=True)


def state_of_majority(states: dict[ReplicaId, bytes], voters: tuple[ReplicaId, ...]) -> bytes | None:
    """Returns the state that more than half of *all* voters have, counting those that did not respond, or None if there
    is no such state.
    """
    counts = Counter(states[voter] for voter in voters if voter in states)
    return next((state for state, count in counts.items() if 2 * count > len(voters)), None)


def _state(machine: StateMachine) -> bytes:
    return _STATE.pack(
        machine.applied_index,
        machine.revision,
        machine.clock_ms,
        machine.record_count,
        machine.session_count,
        machine.state_hash.to_bytes(16, "little"),
    )
