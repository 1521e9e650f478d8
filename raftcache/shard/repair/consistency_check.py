"""Replicas compare their states: those that have applied the same log must have the same state.

Checksums find damage within one replica. They do not find an entry that was applied to a damaged state, or that a release with a
bug applied differently: each replica is consistent then, and they differ. So every few seconds the leader names the last index of
its log, and each replica answers with a summary of its state at exactly that index.

    more than half of the voters agree       a replica that differs discards its state and fetches the leader's
    they differ, and there is no majority    each verifies its own state with a checkpoint, which finds damage
    a member does not answer                 its state is unknown; "all agree" needs an answer from every member

Rules of this file:
- the leader is judged like every other replica, and may be the one that differs;
- a replica that fetched a new state and differs again, without having agreed in between, stops: this is a defect of the release,
  and going on would spread it;
- an error in place of an answer counts as no answer.
"""

import struct
from collections import Counter
from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.ids import Index, NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import members_of
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.lifecycle import Lifecycle
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.raft_groups.space_guard import starved
from raftcache.shard.repair.slot_diff import DifferingSlots
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.answers import Respond
from raftcache.shard.rpc.kinds import KIND_COMPARE, KIND_DIFFERS
from raftcache.shard.settings import MS
from raftcache.shard.state.checkpoints import Checkpointing
from raftcache.statemachine.machine import Machine

COMPARE_EVERY_TICKS = 50
"""Every 5 s, if the log has grown: half a millisecond of CPU time per replica, and two small messages."""
COMPARE_TIMEOUT_NS: Final = 4_000 * MS
"""Less than the interval, so that rounds do not overlap."""

_QUESTION = struct.Struct("<QQQQ")
"""Shard, replica, index, and the last index at which this leader found the replica's state to be right."""
_STATE = struct.Struct("<QQQQQ16s")
"""Index, revision, clock, records, sessions, hash."""
_TABLES_BYTES: Final = 24
"""The size of `Machine.table_hashes`, which follow `_STATE` in an answer."""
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


class Defect(Exception):
    """This replica applies the log differently from the others."""


class Comparison:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self, surroundings: Surroundings, places: Places, lifecycle: Lifecycle, checkpointing: Checkpointing
    ) -> None:
        self._surroundings = surroundings
        self._observer = surroundings.observer
        self._places = places
        self._lifecycle = lifecycle
        self._checkpointing = checkpointing
        self._ticks = 0
        self.slots = DifferingSlots(surroundings, places)
        self.undecided: dict[ShardId, list[ReplicaId]] = {}
        """By shard led here: members whose states differ, while no majority says which is right."""
        self._compared: dict[ShardId, Index] = {}
        """By shard led here: the last index at which all members agreed."""
        self._right: dict[ReplicaId, Index] = {}
        """The last index at which a replica of such a shard had the state of the majority."""
        self._replaced: dict[ReplicaId, Index] = {}
        """Replicas of this node that differed from a majority at this index, and have not agreed since."""
        self._recounted: dict[ReplicaId, Index] = {}
        """Replicas of this node that verified their own state at this index, and have not agreed since."""

    # --- The leader's part --------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Begins a round for the shards whose turn it is."""
        self._ticks += 1
        for replica in self._places.in_turn(self._ticks, COMPARE_EVERY_TICKS):
            if replica.leads:
                self._ask(replica)
            else:
                # The present leader finds out for itself.
                self.undecided.pop(replica.shard, None)

    def _ask(self, replica: Replica) -> None:
        """Names the last index of the log: no member can have applied more before the question arrives."""
        shard, index = replica.shard, replica.raft.last_index
        members = members_of(replica.raft.configuration)
        if self._compared.get(shard) == index or len(members) < 2:
            return
        states: dict[ReplicaId, bytes] = {}
        missing = set(members)
        size = _STATE.size + _TABLES_BYTES

        def answered(member: ReplicaId, answer: bytes | RaftCacheError) -> None:
            missing.discard(member)
            if isinstance(answer, bytes) and len(answer) == size and _STATE.unpack_from(answer)[0] == index:
                states[member] = answer
            if not missing and self._places.replicas.get(replica.replica_id) is replica and replica.leads:
                self._judge(replica, index, states)

        deadline_ns = self._surroundings.clock.monotonic_ns() + COMPARE_TIMEOUT_NS
        for member in members:
            node, on_reply = self._places.node_of(member), partial(answered, member)
            question = _QUESTION.pack(shard, member, index, self._right.get(member, 0))
            if member == replica.replica_id:
                self.on_asked(self._places.node, question, on_reply)
            elif node is None:
                on_reply(b"")
            else:
                self._surroundings.network.request(node, KIND_COMPARE, question, on_reply, deadline_ns)

    def _judge(self, replica: Replica, index: Index, states: dict[ReplicaId, bytes]) -> None:
        configuration = replica.raft.configuration
        right = state_of_majority(states, configuration.voters)
        if right is not None:
            self._right |= {member: index for member, state in states.items() if state == right}
        self.undecided.pop(replica.shard, None)
        if len(set(states.values())) < 2:
            if len(states) == len(members_of(configuration)):
                self._compared[replica.shard] = index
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
        deadline_ns = self._surroundings.clock.monotonic_ns() + COMPARE_TIMEOUT_NS
        if "records" in parts:
            self.slots.report(replica.shard, index, sorted(states), deadline_ns)
        # This replica last: the verdict may end its leadership.
        for member in sorted(differing, key=lambda member: member == replica.replica_id):
            verdict = _VERDICT.pack(replica.shard, member, index, right is not None)
            node = self._places.node_of(member)
            if member == replica.replica_id:
                self.on_differs(self._places.node, verdict, lambda _: None)
            elif node is not None:
                self._surroundings.network.request(node, KIND_DIFFERS, verdict, lambda _: None, deadline_ns)

    # --- Everybody's part ---------------------------------------------------------------------------------------------

    def on_asked(self, from_node: NodeId, payload: bytes, respond: Respond) -> None:
        """Answers with the replica's state at the named index, as soon as that is applied."""
        del from_node
        shard, replica_id, index, right = _QUESTION.unpack(payload)
        replica = self._places.replicas.get(replica_id)
        if replica is None or replica.shard != shard or replica.machine is None or replica.stopped:
            respond(b"")
            return
        for suspects in (self._replaced, self._recounted):
            if right > suspects.get(replica_id, right):
                del suspects[replica_id]
        if replica.machine.applied_index < index:
            # Not from within apply: the answer may end this replica.
            call_soon = self._surroundings.scheduler.call_soon
            replica.compare_at = index, lambda machine: call_soon(partial(respond, self._answer(machine)))
        elif replica.machine.mid_entry:
            respond(b"")  # It is past the index, and half an entry is the state at no index.
        else:
            respond(self._answer(replica.machine))

    def _answer(self, machine: Machine) -> bytes:
        self.slots.keep(machine)
        return _state(machine) + machine.table_hashes()

    def on_differs(self, from_node: NodeId, payload: bytes, respond: Respond) -> None:
        """The leader says that a replica of this node differs from others."""
        shard, replica_id, index, certain = _VERDICT.unpack(payload)
        respond(b"")
        replica = self._places.replicas.get(replica_id)
        if replica is None or replica.machine is None or replica.stopped:
            return
        if self._places.known_leader(shard) != from_node:
            return
        if not certain:
            # If there is no room for a checkpoint now, the leader will ask again.
            busy = self._checkpointing.running or starved(self._surroundings)
            if replica_id not in self._recounted and not busy:
                self._recounted[replica_id] = index
                self._checkpointing.begin(replica)
        elif replica_id in self._replaced:
            self._lifecycle.stop(
                replica,
                Defect(
                    f"at index {index} its state differs again from that of the majority, though it was fetched from there: "
                    "this is a bug, not damage, or releases that do not work together; report it with the logs of all nodes"
                ),
            )
        else:
            self._replaced[replica_id] = index
            self._lifecycle.rebuild(replica, f"at index {index} it differs from that of the majority", from_peers=True)


def state_of_majority(states: dict[ReplicaId, bytes], voters: tuple[ReplicaId, ...]) -> bytes | None:
    """The state that more than half of *all* voters have, counting those that did not answer; None if there is none."""
    counts = Counter(states[voter] for voter in voters if voter in states)
    return next((state for state, count in counts.items() if 2 * count > len(voters)), None)


def _state(machine: Machine) -> bytes:
    return _STATE.pack(
        machine.applied_index,
        machine.revision,
        machine.clock_ms,
        machine.record_count,
        machine.session_count,
        machine.state_hash.to_bytes(16, "little"),
    )
