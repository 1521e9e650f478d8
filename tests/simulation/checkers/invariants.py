"""Checks Raft's safety after every event, with a view of all nodes at once: their memory and their disks.

    look        after each event, at the replicas that it changed
    promised    at each vote, request for votes and acknowledgement, before it is sent
    after_end   after a crash: is everything that was promised on the disk? Do all logs match?
    compare     every `COMPARE_EVENTS` events: all logs entry by entry, all memory limits, and one node's disk in turn

A *promise* is a vote or an acknowledgement. The checker keeps its own record of everything that was ever committed: per
shard and index, the entry's term and the term of the leader that committed it. A node's *durable storage* is what a
power cut at this moment would leave of its disk (`SimulatedDisk.survivor`).

Caveat: `look` compares only the terms of entries. Equal terms with different bytes are found by `compare` and by the
state hashes.

The invariants:

- Each term has one leader, leaders only append, and terms and commit indexes never decrease.
- Committed entries are the same everywhere, and a new leader has all of them.
- Only entries of the current term are committed by counting replicas.
- Consecutive configurations have overlapping majorities.
- The active configuration is in the log or in the preceding checkpoint.
- A committed entry is durable on a majority.
- Promises are durable before they are sent.
- A replica votes once per term, even across restarts.
- No promise is forgotten. After corruption, a vote floor may replace lost entries.
- Corruption is detected and repaired.
- Logs match.
- Replicas at the same index have the same state.
- Memory is bounded.
- Reads and writes are linearizable.
- A follower's read index is recent and confirmed.
- A retried write is applied once.
- A stale read reports its age correctly.
- Subscribers receive every change to a key.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, pairwise
from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.model.ids import Index, ReplicaId, ShardId, Term
from raftcache.raft.configuration import decode_configuration
from raftcache.raft.core import Raft
from raftcache.raft.messages import AppendEntriesReply, Configuration, EntryKind, Message, RequestVote, VoteReply
from raftcache.raft.quorum import majority_of
from raftcache.raft.ready import HardState, RaftRole
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.tables.changes import Change, ChangeKind, ChangeList
from raftcache.storage.wal.wal import ReplicaLog, Wal
from tests.simulation.checkers.change_feed import ChangeFeedCopy
from tests.simulation.checkers.durability import entry_survives, hard_state_left, log_left
from tests.simulation.checkers.limits import over_limits

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

COMPARE_EVENTS = 2_000
TERMS_REMEMBERED = 4
"""The number of terms for which a replica's acknowledgements are kept. Older ones were repeated in newer terms, or are
void.
"""


@dataclass(slots=True)
class _Seen:
    """A replica as it was after the last event that changed it."""

    raft: Raft
    shard: ShardId
    term: int = 0
    role: RaftRole = RaftRole.FOLLOWER
    commit: int = 0
    last_index: int = 0
    last_term: int = 0
    applied: int = -1


@dataclass(slots=True)
class _Promises:
    """The votes and acknowledgements that a replica has sent, and so must never forget."""

    term: int = 0
    vote: int = 0
    """The candidate that the replica voted for in `term`."""
    acknowledged: dict[int, int] = field(default_factory=dict)
    """For each term, the index up to which the replica has acknowledged the log of that term's leader."""


@dataclass(slots=True)
class _CommittedLog:
    """The checker's record of everything that was ever committed in one shard."""

    terms: dict[int, tuple[int, int]] = field(default_factory=dict)
    """For each index, the entry's term and the term in which it was committed."""
    top: int = 0
    acknowledged: int = 0
    """The highest index that was acknowledged to a client."""
    read: int = 0
    """The highest index at which a linearizable read was served to a client."""
    acknowledgements: list[tuple[int, int]] = field(default_factory=list)
    """The simulated time and the index of each acknowledgement that raised `acknowledged`, in ascending order."""
    leaders: dict[int, int] = field(default_factory=dict)
    states: dict[int, tuple[int, ...]] = field(default_factory=dict)
    """For each applied index, the hash, revision, time, session count and hash of idempotency keys of the state there."""


class InvariantChecker:
    """Watches all nodes of a world, and calls `World.fail` when a safety property of Raft or of the storage is
    violated.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._logs: dict[ShardId, _CommittedLog] = {}
        self._seen: dict[ReplicaId, _Seen] = {}
        self._keys: dict[ReplicaId, tuple[object, ...]] = {}
        """A tuple of each replica's observed fields, so that one comparison after every event shows whether it
        changed.
        """
        self._promises: dict[ReplicaId, _Promises] = {}
        self._votes: dict[tuple[ReplicaId, int], int] = {}
        """The candidate of every vote that was ever sent, by voter and term."""
        self._wals: dict[int, Wal] = {}
        """The log of each node's present or last process."""
        self._left: dict[int, Wal] = {}
        """The logs of the nodes that are down, as recovered from their disks."""
        self.changes: dict[tuple[ShardId, int], list[Change]] = {}
        """What each revision of each shard changed in the default namespace."""
        self._followed: dict[ReplicaId, StateMachine] = {}
        self._mirrors: dict[ReplicaId, ChangeFeedCopy] = {}
        self._looks = 0
        self._turn = 0
        """The node whose disk the next `compare` recovers while the node runs."""
        self.clocks_ms: dict[ShardId, int] = {}
        """The latest shard time that any replica has applied."""
        self.on_applied: list[Callable[[StateMachine], None]] = []
        """Called after each event in which a replica has applied entries."""
        self.on_configured: list[Callable[[SimulatedNode, Replica], None]] = []
        """Called after each event in which a leader has appended a configuration."""
        self.tally: dict[str, int] = {}
        """How often each engine event, fault and check has occurred."""

    def log(self, shard: ShardId) -> _CommittedLog:
        return self._logs.setdefault(shard, _CommittedLog())

    def wal_of(self, node: SimulatedNode) -> Wal | None:
        """Returns the node's log: the open one if the node runs, and otherwise the one on its disk."""
        engine = node.engine
        return engine.log.wal if engine is not None else self._left.get(node.node)

    def configurations(self, replica: ReplicaId) -> list[Configuration]:
        """Returns the configurations that the replica knew when it last ran."""
        seen = self._seen.get(replica)
        return [each for _, each in seen.raft._configurations] if seen is not None else []

    def last_known_logs(self, shard: ShardId) -> dict[ReplicaId, tuple[tuple[int, int], Configuration]]:
        """Returns, for each replica of the shard, the term and index of its last entry and its configuration, as of
        when it last ran.
        """
        return {
            replica: ((seen.last_term, seen.last_index), seen.raft.configuration)
            for replica, seen in self._seen.items()
            if seen.shard == shard
        }

    def is_stateless(self, replica: ReplicaId) -> bool:
        """Returns whether the replica had lost its state and was waiting for a snapshot when it last ran."""
        return self._seen[replica].raft.snapshot_wanted

    # --- What clients see ---------------------------------------------------------------------------------------------

    def written(self, node: SimulatedNode, shard: ShardId, index: Index) -> None:
        """Records that a write at `index` was acknowledged to a client, and checks that it is committed."""
        committed = self.log(shard)
        if index > committed.top:
            # Perhaps it was committed by this node, and in this very event.
            self.look(node)
        if index > committed.top:
            self._world.fail(
                "acknowledged too early", f"shard {shard}: {index} is acknowledged, committed is {committed.top}"
            )
        self.acknowledge(shard, index)

    def acknowledge(self, shard: ShardId, index: Index) -> None:
        """Records that every linearizable read of the shard that begins from now on must see the entry `index`."""
        committed = self.log(shard)
        if index > committed.acknowledged:
            committed.acknowledged = index
            committed.acknowledgements.append((self._world.now_ns, index))

    def newest(self, shard: ShardId) -> int:
        """Returns the lowest index that a linearizable read must see if it begins now."""
        return max(self.log(shard).acknowledged, self.log(shard).read)

    def read(self, shard: ShardId, index: Index, newest: int) -> None:
        """Checks that a read served at `index` has seen `newest`, the last index that was acknowledged or read before
        it began.
        """
        if index < newest:
            self._world.fail("stale read", f"shard {shard}: read at {index}, {newest} had been acknowledged or read")
        self.log(shard).read = max(self.log(shard).read, index)

    def read_stale(self, shard: ShardId, index: Index, as_of_ns: int) -> None:
        """Checks that a stale read served at `index` has seen all writes acknowledged before `as_of_ns`, as its age
        claims.

        It allows for what the age does not cover (see `staleness`): the delay of the leader's message, and the time
        that a replaced leader may take to notice.
        """
        plan = self._world.plan
        slow_ms = max((fault.number for fault in plan.faults if fault.kind == "slow link"), default=0)
        slack_ns = 2 * plan.settings.raft.election_timeout_ns + (plan.delay_ms_max + slow_ms) * NS_PER_MS
        acknowledged = self.log(shard).acknowledgements
        before = bisect_left(acknowledged, (as_of_ns - slack_ns, 0))
        newest = acknowledged[before - 1][1] if before else 0
        if index < newest:
            self._world.fail(
                "age of a stale read",
                f"shard {shard}: answered at {index} as of {as_of_ns / 1e9:.3f} s; {newest} had been acknowledged before",
            )

    def count(self, what: str) -> None:
        self.tally[what] = self.tally.get(what, 0) + 1

    # --- After every event --------------------------------------------------------------------------------------------

    def look(self, node: SimulatedNode) -> None:
        """Checks those replicas of the node that have changed since the last call."""
        server = node.server
        if server is None or server.engine is None or node.impostor:
            return
        keys = self._keys
        for replica_id, replica in server.engine.replicas.items():
            node.checkpoints.look(replica)
            if (machine := replica.machine) is not None:
                # Also in the middle of an entry: that entry is committed, and reads already go by its time.
                self.clocks_ms[replica.shard] = max(self.clocks_ms.get(replica.shard, 0), machine.clock_ms)
            raft = replica.raft
            log = raft.log
            key = (log.commit, log.last_index, log.last_term, log.applied, raft, raft.term, raft.role, replica.stopped)
            if keys.get(replica_id) != key:
                keys[replica_id] = key
                self._changed(node, replica, self._seen.get(replica_id))
        if self._world.plan.split_every_ms:
            self._world.splits.look(node)
        if self._world.plan.caching_clients:
            self._world.caches.look(node)
        self._looks += 1
        if self._looks % COMPARE_EVENTS == 0:
            self.compare()

    def _changed(self, node: SimulatedNode, replica: Replica, seen: _Seen | None) -> None:
        raft, log, committed = replica.raft, replica.raft.log, self.log(replica.shard)
        if replica.stopped and not replica.rebuilding:
            self._fail("assertion", replica, f"stopped: {replica.stopped}")
            return
        if seen is None or seen.raft is not raft:
            seen = _Seen(raft, replica.shard, raft.term, RaftRole.FOLLOWER, 0, log.last_index, log.last_term)
            self._seen[replica.replica_id] = seen
            engine = node.engine
            assert engine is not None, "it has replicas"
            self._wals[node.node] = engine.log.wal
        if replica.machine is not None:
            self._follow_changes(replica, replica.machine)
        if raft.term < seen.term or log.commit < seen.commit:
            self._fail("going back", replica, f"term {seen.term} -> {raft.term}, commit {seen.commit} -> {log.commit}")
        if raft.role is not seen.role or raft.term != seen.term:
            self._on_role(replica, committed)
        elif raft.role is RaftRole.LEADER and log.last_index < seen.last_index:
            # Raft §5.3, Leader Append-Only.
            self._fail("leader append-only", replica, f"the log shrinks from {seen.last_index} to {log.last_index}")
        if log.last_index != seen.last_index or log.last_term != seen.last_term:
            self._on_log(replica, committed, seen)
            if raft.role is RaftRole.LEADER and raft.configuration_index > seen.last_index:
                for check in self.on_configured:
                    check(node, replica)
        if log.commit > seen.commit:
            self._on_commit(replica, committed, seen.commit)
        machine = replica.machine
        between_entries = machine is not None and not machine.mid_entry and machine.applied_index == log.applied
        if machine is not None and between_entries and log.applied != seen.applied:
            # Raft §5.4.3, State Machine Safety: at an equal index equal states.
            for check in self.on_applied:
                check(machine)
            state = (machine.state_hash, machine.revision, machine.clock_ms, machine.session_count)
            state += (machine.table.idempotency.index.hash,)
            if committed.states.setdefault(log.applied, state) != state:
                self._fail(
                    "state hashes",
                    replica,
                    f"at index {log.applied}: {state}, elsewhere {committed.states[log.applied]}",
                )
        seen.term, seen.role, seen.commit = raft.term, raft.role, log.commit
        seen.last_index, seen.last_term, seen.applied = log.last_index, log.last_term, log.applied

    def _follow_changes(self, replica: Replica, machine: StateMachine) -> None:
        """Subscribes to the changes of a state machine that is new. Its mirror begins once no split fills it, because
        copied records are not reported as changes.
        """
        if self._followed.get(replica.replica_id) is not machine:
            self._followed[replica.replica_id] = machine
            self._mirrors.pop(replica.replica_id, None)
            machine.subscribe(partial(self._on_changes, replica.shard))
        if replica.replica_id not in self._mirrors and not machine.table.is_filling:
            if not self._world.budget.has_damaged_keys(machine):
                with suppress(Corruption):  # A state is opened before it is verified. Its replica finds the damage.
                    self._mirrors[replica.replica_id] = ChangeFeedCopy(machine)

    def _on_changes(self, shard: ShardId, index: Index, changes: ChangeList) -> None:
        found: dict[tuple[ShardId, int], list[Change]] = {}
        for change in changes:
            if change.kind not in (ChangeKind.TTL_CHANGED, ChangeKind.TOUCHED) and not change.namespace:
                found.setdefault((shard, change.revision), []).append(change)
        self.changes |= found

    def _on_role(self, replica: Replica, committed: _CommittedLog) -> None:
        raft = replica.raft
        if raft.role is not RaftRole.LEADER:
            return
        self.count("elections won")
        # Raft §5.2, Election Safety: at most one leader per term.
        first = committed.leaders.setdefault(raft.term, replica.replica_id)
        if first != replica.replica_id:
            self._fail("election safety", replica, f"leads term {raft.term}, as {first} did")
        # Raft §5.4, Leader Completeness: what was committed in an earlier term is in its log.
        for index in range(committed.top, max(0, committed.top - 100), -1):
            term, committed_in = committed.terms.get(index, (0, raft.term))
            mine = raft.log.term(Index(index))
            if committed_in < raft.term and mine != term and (mine is not None or index > raft.last_index):
                self._fail(
                    "leader completeness",
                    replica,
                    f"leads term {raft.term} without entry {index} of term {term}, committed in term {committed_in}; "
                    f"its own there is of term {mine}",
                )
                return

    def _on_log(self, replica: Replica, committed: _CommittedLog, seen: _Seen) -> None:
        raft = replica.raft
        if raft.last_index < seen.last_index or raft.log.term(Index(seen.last_index)) not in (seen.last_term, None):
            self.count("truncations")
            floor = self._floor(replica.replica_id, committed)
            kept, wanted = raft.log.term(Index(floor)), committed.terms.get(floor, (None, 0))[0]
            lacks = raft.last_index < floor or (kept is not None and wanted is not None and kept != wanted)
            if lacks and not _covers(raft.vote_floor, committed, floor):
                self._fail(
                    "acknowledged entries",
                    replica,
                    f"{floor} of term {wanted} was acknowledged; there is {kept} now, and the log ends at {raft.last_index}",
                )
            self._configurations_in_log(replica)
        # Thesis §4.1: a change of more than one voter at a time needs a joint configuration.
        configurations = raft._configurations
        for (_, one), (_, other) in pairwise(configurations):
            if not _overlap(one, other):
                self._fail("configurations", replica, f"{one} and {other} have majorities that do not overlap")

    def _configurations_in_log(self, replica: Replica) -> None:
        """Thesis §4.1: the latest configuration *in the log* is in force, so one that was truncated is not."""
        log = replica.raft.log
        for index, configuration in replica.raft._configurations:
            if index < log.first_index():
                continue  # it came with a checkpoint, or its entry was compacted
            found = log.entries(index, Index(index + 1), 1) if index <= log.last_index else []
            if (
                not found
                or found[0].kind != EntryKind.CONFIGURATION
                or decode_configuration(found[0].data) != configuration
            ):
                self._fail("configurations", replica, f"{configuration} of index {index} is not in the log any more")

    def _on_commit(self, replica: Replica, committed: _CommittedLog, before: int) -> None:
        raft, commit, news = replica.raft, replica.raft.commit, False
        for index in range(max(before, raft.log.first_index() - 1) + 1, commit + 1):
            term = raft.log.term(Index(index))
            if term is None:
                continue
            known = committed.terms.setdefault(index, (term, raft.term))
            if known[0] != term:
                self._fail(
                    "committed entries", replica, f"entry {index} of term {term} is committed, as one of {known[0]} was"
                )
                return
            news = news or index > committed.top
        if not news:
            return
        committed.top = commit
        if raft.role is not RaftRole.LEADER:
            return
        # Raft §5.4.2: only entries of the own term are committed by counting.
        if raft.log.term(commit) != raft.term:
            self._fail(
                "commit of an old term", replica, f"{commit} of term {raft.log.term(commit)} in term {raft.term}"
            )
        if self._world.splits.is_gone(replica.shard):
            return  # The other nodes may have deleted their replicas since they acknowledged the entry.
        self._world.discards.on_commit(replica)
        # Promise 1: what is committed, and hence what may be acknowledged, survives a power cut on a quorum.
        for half in (raft.configuration.voters, raft.configuration.voters_outgoing):
            # Proving that a voter lacks the entry may take a recovery of its log, so the likely holders come first.
            voters = sorted(half, key=lambda voter: voter not in raft.progress or raft.progress[voter].match < commit)
            holders = (voter for voter in voters if self._survives(voter, commit, raft.term))
            durable = list(islice(holders, majority_of(len(half)))) if half else []
            if half and len(durable) < majority_of(len(half)):
                self._fail(
                    "durable on a quorum",
                    replica,
                    f"entry {commit} is committed in term {raft.term}; of the voters {half} only {durable} have it in "
                    "durable storage",
                )

    # --- Promises -----------------------------------------------------------------------------------------------------

    def promised(self, node: SimulatedNode, message: Message) -> None:
        """Records a vote or acknowledgement that is about to be sent, and checks that it is durable."""
        if node.impostor:
            return  # An impostor sends in another node's name, and no node admits it.
        if isinstance(message, AppendEntriesReply):
            if not message.rejected:
                self._acknowledged(node, message)
        elif isinstance(message, VoteReply):
            if message.granted and not message.pre:
                self._voted(node, message.from_, message.term, message.to)
        elif isinstance(message, RequestVote) and not message.pre:
            self._voted(node, message.from_, message.term, message.from_)

    def _acknowledged(self, node: SimulatedNode, message: AppendEntriesReply) -> None:
        promises = self._promises.setdefault(message.from_, _Promises())
        acknowledged = promises.acknowledged
        acknowledged[message.term] = max(acknowledged.get(message.term, 0), message.index)
        if len(acknowledged) > TERMS_REMEMBERED:
            del acknowledged[min(acknowledged)]
        engine = node.engine
        assert engine is not None, "nobody else sends"
        if not entry_survives(node.disk, engine.log.wal, message.from_, message.index):
            self._world.fail(
                "promise before fsync",
                f"replica {message.from_} on node {node.node} acknowledges {message.index}, which is not durable",
            )

    def _voted(self, node: SimulatedNode, voter: ReplicaId, term: Term, candidate: ReplicaId) -> None:
        self.count("votes")
        # Raft §5.2: one vote per term, across restarts.
        first = self._votes.setdefault((voter, term), candidate)
        if first != candidate:
            self._world.fail("two votes in a term", f"{voter} votes for {candidate} in term {term}, and for {first}")
        promises = self._promises.setdefault(voter, _Promises())
        if term >= promises.term:
            promises.term, promises.vote = term, candidate
        try:
            kept = hard_state_left(node, self._world.cluster).get(voter, HardState())
        except (Corruption, UnsupportedVersion):
            if not self._world.plan.may_refuse():
                raise
            return  # It would not start again.
        if kept.term < term or (kept.term == term and kept.vote != candidate):
            self._world.fail("promise before fsync", f"{voter} votes for {candidate} in term {term}; durable is {kept}")

    def _floor(self, replica: ReplicaId, committed: _CommittedLog) -> int:
        """Returns the last committed index that the replica must have, because it acknowledged it."""
        floor = 0
        for term, acknowledged in self._promises.get(replica, _Promises()).acknowledged.items():
            index = min(acknowledged, committed.top)
            # What was committed in a later term need not be what this replica had when it acknowledged.
            while index > floor and committed.terms.get(index, (0, 0))[1] > term:
                index -= 1
            floor = max(floor, index)
        return floor

    def _survives(self, replica: ReplicaId, index: Index, term: int) -> bool:
        """Returns whether the replica has the entry of this term in durable storage, or had it before its disk was
        damaged.

        After such damage, the replica votes for no candidate that lacks what it acknowledged (see `_check_kept`), or
        its node does not start again.
        """
        acknowledged = self._promises.get(replica, _Promises()).acknowledged.get(term, 0) >= index
        for node in self._world.nodes.values():
            engine, wal = node.engine, self.wal_of(node)
            if wal is not None and replica in wal.replicas():
                log = wal.log(replica)
                if index <= log.start_index or (acknowledged and node.disk.damaged):
                    return True
                return log.term(index) == term and (engine is None or entry_survives(node.disk, wal, replica, index))
        return acknowledged and any(
            node.disk.damaged and self.wal_of(node) is None for node in self._world.nodes.values()
        )

    # --- Ends and starts ----------------------------------------------------------------------------------------------

    def after_end(self, node: SimulatedNode) -> None:
        """Checks that the disk of a node that has just crashed holds everything that the node promised."""
        self.count("ends")
        self._left.pop(node.node, None)
        if node.node not in self._wals:
            return
        try:
            left = log_left(node, self._world.cluster)
        except (Corruption, UnsupportedVersion) as damage:
            if not self._world.plan.may_refuse():
                self._world.fail("corruption", f"after the end of node {node.node}: {damage}")
            return
        self._left[node.node] = left
        self._check_kept(node, left)
        self.compare()

    def after_start(self, node: SimulatedNode) -> None:
        """Checks that a node that has just started remembers everything that it promised before."""
        self._left.pop(node.node, None)
        if node.engine is not None and node.node in self._wals:
            if node.flipped_segment in node.engine.log.wal._files.segments and not node.engine.log.wal.evacuating:
                self._world.fail(
                    "unnoticed damage",
                    f"node {node.node} goes on with segment {node.flipped_segment}, where a bit flipped",
                )
            self._check_kept(node, node.engine.log.wal)
            self._wals[node.node] = node.engine.log.wal
            self.look(node)
            self.compare()

    def _check_kept(self, node: SimulatedNode, wal: Wal) -> None:
        for replica in self._wals[node.node].replicas():
            promises = self._promises.get(replica)
            if promises is None or replica in wal.removed():
                continue
            if replica not in wal.replicas():
                self._world.fail("forgotten", f"node {node.node} knows nothing of its replica {replica} any more")
                return
            kept = wal.hard_state(replica)
            if kept.term < promises.term or (kept.term == promises.term and kept.vote != promises.vote):
                self._world.fail(
                    "forgotten", f"{replica} voted for {promises.vote} in term {promises.term}, and knows of {kept}"
                )
            log = wal.log(replica)
            floor = self._floor(replica, self.log(log.shard))
            if log.last_index() < floor and not _covers(wal.floor(replica), self.log(log.shard), floor):
                self._world.fail(
                    "forgotten",
                    f"{replica} acknowledged {floor}; its log ends at {log.last_index()}, its floor is {wal.floor(replica)}",
                )
            if wal.floor(replica) is not None and not node.disk.damaged:
                self._world.fail("corruption", f"{replica} has a vote floor, and nobody has damaged node {node.node}")

    # --- Periodic checks ----------------------------------------------------------------------------------------------

    def compare(self) -> None:
        """Checks that all logs match, including those of nodes that are down, and that no node exceeds a memory
        limit.
        """
        self.count("log comparisons")
        self._turn = self._turn % len(self._world.nodes) + 1
        shards: dict[ShardId, list[ReplicaLog]] = {}
        for node in self._world.nodes.values():
            engine, wal = node.engine, self.wal_of(node)
            wals = [wal] if wal is not None else []
            if engine is not None and node.node in self._wals and node.node == self._turn:
                wals += self._recover_durable_log(node)
            for each in wals:
                for replica in each.replicas():
                    log = each.log(replica)
                    shards.setdefault(log.shard, []).append(log)
            if engine is not None:
                for excess in over_limits(engine):
                    self._world.fail("bounded memory", f"node {node.node}: {excess}")
                for replica in engine.replicas.values():
                    self._compare_mirror(replica)
        for shard, logs in shards.items():
            for place, one in enumerate(logs):
                for other in logs[place + 1 :]:
                    if not _match(one, other):
                        self._world.fail(
                            "log matching",
                            f"the logs of {one.replica} and {other.replica} of shard {shard} part and meet",
                        )

    def _compare_mirror(self, replica: Replica) -> None:
        mirror = self._mirrors.get(replica.replica_id)
        if mirror is not None and mirror.machine is replica.machine and not replica.stopped:
            problem = "" if self._world.budget.has_damaged_keys(mirror.machine) else mirror.problem()
            if problem:
                self._fail("changes", replica, problem)

    def _recover_durable_log(self, node: SimulatedNode) -> list[Wal]:
        """Recovers the log that a power cut would leave on the node now, and checks that it holds what was promised.
        Returns it in a list, which is empty if it is unreadable.
        """
        try:
            left = log_left(node, self._world.cluster)
        except (Corruption, UnsupportedVersion) as damage:
            if not self._world.plan.may_refuse():
                self._world.fail("corruption", f"a power cut of node {node.node} now: {damage}")
            return []
        self._check_kept(node, left)
        return [left]

    def _fail(self, kind: str, replica: Replica, text: str) -> None:
        self._world.fail(kind, f"shard {replica.shard}, replica {replica.replica_id}: {text}")


def _covers(vote_floor: tuple[Term, Index] | None, committed: _CommittedLog, index: int) -> bool:
    """Returns whether a replica with this vote floor votes only for logs that have the committed entry at `index`."""
    return vote_floor is not None and vote_floor >= (committed.terms.get(index, (0, 0))[0], index)


def _match(one: ReplicaLog, other: ReplicaLog) -> bool:
    """Returns whether two logs obey Log Matching (Raft §5.3): if they have the same term at an index, they agree on all
    entries up to it.
    """
    lo = int(max(one.start_index, other.start_index))
    hi = int(min(one.last_index(), other.last_index()))
    mine, others = one._terms, other._terms
    while hi > lo and mine[hi - one.start_index - 1] != others[hi - other.start_index - 1]:
        hi -= 1
    if hi <= lo:
        return True
    first, second = (slice(lo - log.start_index, hi - log.start_index) for log in (one, other))
    return mine[first] == others[second] and one._crcs[first] == other._crcs[second]


def _overlap(one: Configuration, other: Configuration) -> bool:
    """Returns whether every quorum of one configuration intersects every quorum of the other. One pair of their halves
    that guarantees it is enough.
    """
    if not one.voters or not other.voters:
        return True

    def meet(a: tuple[ReplicaId, ...], b: tuple[ReplicaId, ...]) -> bool:
        return majority_of(len(a)) + majority_of(len(b)) > len({*a, *b})

    halves = [[half for half in (each.voters, each.voters_outgoing) if half] for each in (one, other)]
    return any(meet(a, b) for a in halves[0] for b in halves[1])
