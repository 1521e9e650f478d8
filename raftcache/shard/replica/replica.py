"""One replica of a shard: a Raft core, its log, its state machine, and the requests that wait on them.

A replica is a synchronous object that the engine steps. It has no task, no lock and no timer of its own. In one turn of
the engine (one iteration of the event loop) it goes through:

    enqueue() ─► propose(), reads.rounds.start() ─► [engine: log, network] ─► on_ready(), apply(), serve_reads()

`writes` and `reads` hold the waiting requests, and their modules explain them.

Other modules read a replica's fields, and never assign them. They call a method, or write to their own record (see
`bookkeeping`).

Invariant: `machine.applied_index == raft.applied`, except inside `apply`.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import islice

from raftcache.errors import RaftCacheError
from raftcache.flow_control.time_budget import WorkBudget
from raftcache.model.ids import CATALOG_SHARD, NO_REPLICA, Index, NodeId, Term
from raftcache.raft.core import Raft
from raftcache.raft.log import APPLY_ENTRIES_MAX
from raftcache.raft.messages import AppendEntries, EntryKind, Heartbeat, LogEntry, Message
from raftcache.raft.ready import RaftRole, Ready, data_bytes_of
from raftcache.shard.env import Env
from raftcache.shard.replica.bookkeeping import ElectionHistory, ReplicaSpace, TransferAttempts
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.reads import PendingReads
from raftcache.shard.replica.shard_clock import ShardClock
from raftcache.shard.replica.slot_sampler import SlotSampler
from raftcache.shard.replica.staleness import Staleness
from raftcache.shard.replica.tracing import EntryTraces
from raftcache.shard.replica.writes import PendingWrites
from raftcache.shard.request import Request
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import CheckUnchanged, PutManyResult, Result
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE
from raftcache.statemachine.tables.keys import RECORD_WORK_BYTES
from raftcache.storage.state.store import StateStore
from raftcache.storage.wal.wal import ReplicaLog

UNAPPLIED_ENTRIES_MAX = 1024
"""A replica with more committed entries than this left to apply counts as replaying, and is given no leadership. It is
four times what a leader has in flight to a follower, and about 0.1 s of work. Until it has first caught up, a replica
may have only one batch left, because a node that has just started replays all its logs at once.
"""
STEPS_PER_TURN = 8
"""The apply budget of one event-loop iteration is spent in this many steps, and the clock is read between them."""
LOOKAHEAD_BYTES = 128 << 10
"""The most bytes of entries that are decoded ahead of their turn, in order to request their pages."""
WORK_PER_LOG_BYTE = 128
"""Makes entries that are small but costly to apply bring the next checkpoint closer. An entry counts as `max(size, work
/ WORK_PER_LOG_BYTE)` bytes of log, where `work` is its cost in a `WorkBudget`. So the default of
`storage.log_bytes_per_checkpoint` allows 8 GiB of work, which takes some seconds to replay.
"""
READER_NS = 2_000_000_000
"""For this long after `note_reader`, a follower defers no entry. It exceeds the longest tick and wait for a lock."""


class Replica:
    """This node's member of one shard's Raft group. It does no I/O by itself; the engine steps it."""

    def __init__(
        self,
        env: Env,
        pending: PendingRequests,
        wake: Callable[["Replica"], None],
        *,
        raft: Raft,
        log: ReplicaLog,
        state: StateStore,
        machine: StateMachine | None,
    ) -> None:
        """`wake` queues a replica for the engine's next turn."""
        settings, tracer = env.settings, env.tracer
        self.shard = log.shard
        self.replica_id = log.replica
        self.raft = raft
        self.log = log
        self.state = state
        self.machine = machine
        """The state machine. It is None while the checkpoint is being verified, and until a snapshot is installed if
        the replica has just joined its group or has lost its state.
        """
        self._pending = pending

        self.stopped = ""
        """Why the replica has stopped, or "" while it runs. It never runs again: a rebuild makes a new `Replica`."""
        self.rebuilding = False
        """Whether the replica was stopped in order to rebuild its state, rather than by a bug."""
        self.rebuilds_from_peers = False
        """Whether the pending rebuild discards the checkpoint too, and gets a snapshot from the leader."""

        self.space = ReplicaSpace()
        self.election = ElectionHistory()
        self.transfer = TransferAttempts()

        self.was_opened_as_voter = raft.id in raft.configuration.voters
        self.staleness = Staleness(raft, settings.raft.election_timeout_ns)
        self.clock = ShardClock(0 if machine is None else machine.clock_ms, env.clock.monotonic_ns())
        self.traces = EntryTraces(tracer, self.shard) if tracer.active else None
        self.writes = PendingWrites(env, pending, raft, self.shard, self.clock, self.traces)
        committed = log.committed or log.last_index()
        self.reads = PendingReads(
            env, pending, raft, self.shard, self.staleness, self.clock, committed, partial(wake, self)
        )

        self.unapplied: deque[LogEntry] = deque()
        """The committed entries that Raft has handed out. The first one may be applied in part."""
        self.unapplied_bytes = 0
        """The total data bytes of the entries in `unapplied`."""
        checkpoint = log.snapshot()
        self.checkpoint_log_bytes = log.bytes_between(
            Index(0) if checkpoint is None else checkpoint.index, raft.applied
        )
        """The bytes of log entries that were applied since the newest checkpoint; see `WORK_PER_LOG_BYTE`."""
        self._step_bytes = max(1, settings.apply_bytes_per_turn // STEPS_PER_TURN)
        self._entry_work_bytes = 0
        """The cost so far of applying the first entry of `unapplied`, in the bytes that a `WorkBudget` counts."""
        self._pauses_between_entries = self._has_applied_in_tick = False
        self._has_reader_until_ns = 0
        self._when_applied: tuple[Index, Callable[[StateMachine], None]] = (Index(0), lambda machine: None)
        """A log index, and the function to call after its entry is applied and before the next one is."""

        self.idle_ticks = 0
        """For how many ticks in a row the replica has been active and had nothing to do."""
        self._on_unquiesce: Callable[[], None] | None = None
        """The callback that makes the quiesced replica active again, or None while it is active."""

        self._activity = env.activity
        self.commands_applied = 0
        self.requests_received = 0
        """The number of reads and writes that were queued here. The balancer measures the replica's load by it."""
        self.requests_by_sender: dict[NodeId, int] = {}
        """How many requests of clients each node has sent to this replica as their leader."""
        self.slot_sampler = SlotSampler(self.replica_id)
        self._reported_log_regressions = 0

    def inherit_counters(self, earlier: "Replica") -> None:
        """Takes over the counters of the object that this one replaces in a rebuild, so that metrics never go down."""
        self.election = ElectionHistory(
            leader_changes=earlier.election.leader_changes, campaigns=earlier.election.campaigns
        )
        self.commands_applied, self.writes.failed = earlier.commands_applied, earlier.writes.failed
        self.clock.last_leader_time, self.requests_received = earlier.clock.last_leader_time, earlier.requests_received

    @property
    def is_replaying(self) -> bool:
        """Whether the state is so far behind the commit index that, as the leader, it would keep clients waiting."""
        entries_max = APPLY_ENTRIES_MAX if self.staleness.caught_up_ns is None else UNAPPLIED_ENTRIES_MAX
        return self.raft.commit - self.raft.applied > entries_max

    @property
    def is_in_long_entry(self) -> bool:
        """Whether the replica is in the middle of an entry that takes several turns, such as that of a large call."""
        mid_command = self.machine is not None and self.machine.mid_command
        return mid_command or self._entry_work_bytes > STEPS_PER_TURN * self._step_bytes

    @property
    def is_verifying(self) -> bool:
        """Whether the checkpoint is being verified. The replica votes and acknowledges, but has no state machine."""
        return self.machine is None and self.state.verification.is_needed

    @property
    def has_lost_state(self) -> bool:
        """Whether the replica's checkpoint is damaged, missing, wrong or discarded, so that it waits for a snapshot.
        It votes meanwhile, and acknowledges entries unless its state `was_outdated`.
        """
        return self.raft.snapshot_wanted and not self.is_verifying and not self.stopped

    @property
    def is_leader(self) -> bool:
        """Whether this replica is its group's leader and has not been stopped."""
        return self.raft.role is RaftRole.LEADER and not self.stopped

    @property
    def is_open(self) -> bool:
        """Whether the replica has a state machine, and is neither a filling child nor a closed parent of a split. While
        this is False, the leader must not change keys on its own.
        """
        return self.machine is not None and self.machine.is_open

    @property
    def is_clock_synced(self) -> bool:
        """Whether this replica leads and has set the shard time in this term. It proposes no writes before that."""
        return self.is_leader and self.clock.synced_term == self.raft.term

    def tick(self, now_ns: int, *, log_hangs: bool) -> None:
        """Advances the replica's timers by one tick. `log_hangs` means that writes to the log are stalled. The replica
        then does not campaign, and fails its proposed writes unless it still leads.
        """
        self.raft.log.write_stalled = log_hangs
        self.writes.check_stalls(now_ns, has_applied=self._has_applied_in_tick)
        self.raft.log.defers_apply = self._has_applied_in_tick = False
        if log_hangs and not self.is_leader:
            # Its entries may be committed elsewhere, but cannot be applied here until the disk responds. Fail the
            # writes now, so that their clients turn to the next leader.
            self.writes.fail_proposals(self.raft.last_index, "the disk of its leader hung")
        elif self.raft.leader == NO_REPLICA:
            self.writes.fail_idempotent_proposals()
        self.raft.tick(now_ns)
        self.staleness.tick(now_ns)
        self.reads.rounds.tick(now_ns)

    def set_push_commits(self, push: bool) -> None:
        """Sets whether this replica, as leader, tells its followers of each commit at once; see `RaftConfig`."""
        self.raft.config = replace(self.raft.config, push_commits=push)

    def has_new_log_regressions(self) -> bool:
        """Returns whether, since the last call, Raft has found that a replica lost entries it had acknowledged."""
        before, self._reported_log_regressions = self._reported_log_regressions, self.raft.log_regressions
        return self.raft.log_regressions > before

    # --- Stopping -----------------------------------------------------------------------------------------------------

    def stop(self, reason: str) -> None:
        """Marks the replica as stopped, so that the engine no longer steps it. A later call updates the reason."""
        self.stopped = reason

    def stop_for_rebuild(self, reason: str, *, from_peers: bool) -> None:
        """Marks the replica as stopped until its damaged state machine is rebuilt. The rebuild uses a snapshot from the
        leader if `from_peers` is set, and otherwise the replica's own checkpoint and log.
        """
        self.stopped, self.rebuilding, self.rebuilds_from_peers = reason, True, from_peers

    # --- Quiescing ----------------------------------------------------------------------------------------------------

    @property
    def is_quiesced(self) -> bool:
        return self._on_unquiesce is not None

    def count_idle_tick(self) -> None:
        self.idle_ticks += 1

    def quiesce(self, on_unquiesce: Callable[[], None]) -> None:
        """Marks the replica as quiesced. The next `unquiesce` calls `on_unquiesce`, which must resume its ticks."""
        self._on_unquiesce = on_unquiesce

    def unquiesce(self) -> None:
        """Makes the replica active if it is quiesced, and restarts its count of idle ticks."""
        self.idle_ticks = 0
        on_unquiesce = self._on_unquiesce
        if on_unquiesce is not None:
            self._on_unquiesce = None
            on_unquiesce()

    def is_idle(self) -> bool:
        """Returns whether the replica could quiesce: no request waits, and no background work needs every tick."""
        machine = self.machine
        if machine is None or self.stopped or not self.raft.is_idle() or self.writes or self.reads:
            return False
        if (
            self.staleness.unsure_after_pause
            or self.space.local_refusal
            or self.log.unreadable
            or self.log.snapshot() is None
            or self.unapplied
        ):
            return False
        has_space = self.space.free_bytes > 0
        return has_space and not machine.namespaces.dropped_with_keys()

    # --- Requests -----------------------------------------------------------------------------------------------------

    def serves_follower_reads(self, now_ns: int) -> bool:
        """Returns whether this is a running follower of an open shard that can serve a linearizable read soon."""
        return self.is_open and not self.stopped and self.reads.rounds.accepts_as_follower(now_ns)

    def can_read_by_lease(self, now_ns: int) -> bool:
        """Returns whether this replica's state has every write that was acknowledged before the monotonic time `now_ns`,
        because it has applied all committed entries and no other leader can exist yet (thesis §6.4.1).
        """
        raft = self.raft
        return self.is_clock_synced and self.is_open and raft.applied >= raft.commit and now_ns < raft.lease_ends_ns()

    def count_lease_reads(self, reads: CheckUnchanged) -> None:
        """Counts the keys in `reads.next_keys` as load. This node's clients read them under the lease, so they never
        pass `enqueue`. It also keeps the replica from quiescing, because only heartbeats renew the lease.
        """
        self.unquiesce()
        self.requests_received += reads.operation_count()
        self.reads.from_own_clients += reads.operation_count()
        self.slot_sampler.observe_operation(reads, SHARD_WIDE)

    def enqueue(self, requests: list[Request]) -> None:
        """Queues linearizable reads for `reads.rounds.start` and, at a leader, writes for `propose`."""
        self.slot_sampler.observe(requests)
        for request in requests:
            request.replica = self.replica_id
            if request.operation.writes():
                self.requests_received += 1
                self.writes.enqueue(request)
            else:
                self.requests_received += request.operation.operation_count()
                self.reads.rounds.enqueue(request)

    def count_sent(self, sender: NodeId, requests: int) -> None:
        self.requests_by_sender[sender] = self.requests_by_sender.get(sender, 0) + requests

    def enqueue_stale(self, reads: list[Request]) -> None:
        """Queues stale reads, which the next `serve_reads` serves from the state as it is."""
        self.slot_sampler.observe(reads)
        for request in reads:
            request.replica = self.replica_id
            self.requests_received += request.operation.operation_count()
            self.reads.enqueue_stale(request)

    def propose(self, now_ns: int) -> None:
        """Proposes the queued writes to Raft, batched into as few log entries as possible."""
        assert self.machine is not None, f"replica {self.replica_id} leads without a state"
        self.writes.propose(self.machine, now_ns)

    def serve_reads(self, now_ns: int, budget: WorkBudget, share_bytes: int) -> None:
        """Serves the reads that are ready, until the turn's `budget` is spent or this replica has read `share_bytes`.

        Raises: `Corruption` or `StateLost` if the replica's state is damaged or gone.
        """
        if self.machine is not None:
            self.reads.serve(self.machine, now_ns, budget, share_bytes)

    def can_make_progress(self) -> bool:
        """Returns whether the replica could now propose queued writes or start a read-index round for queued reads."""
        return self.writes.can_propose() or self.reads.rounds.can_start()

    @property
    def needs_reroute(self) -> bool:
        """Whether Raft has refused the queued requests, for lack of a leader or during a transfer."""
        return self.writes.needs_reroute or self.reads.rounds.needs_reroute

    def take_queued(self) -> list[Request]:
        """Removes and returns the requests that are queued and not yet started, so that they can go to another leader.
        Reads stay, because a follower can serve them, unless `needs_reroute` is True.
        """
        refused = self.needs_reroute
        if not (self.writes.has_queued or self.writes.has_set_aside or refused):
            # The fast path: the engine calls this whenever it steps a follower.
            return []
        released = self.writes.take_queued() + (self.reads.rounds.take_queued() if refused else [])
        for request in released:
            request.replica = NO_REPLICA
        return released

    def drop_replied(self) -> None:
        """Forgets requests that have timed out, because the queues would grow while the group is stuck."""
        self.writes.drop_replied()
        self.reads.drop_replied()

    def fail_requests(self, refusal: RaftCacheError) -> None:
        """Fails all requests that wait at this replica with `refusal`, because its state is gone or being replaced.
        Writes that were proposed already get an error with an unknown outcome.
        """
        self.unquiesce()
        for request in self._pending.at_replica(self.replica_id):
            if request.started and self.stopped and not self.rebuilding:
                # A bug stopped this replica, and this request may have caused it. A retry elsewhere could stop every
                # replica.
                self._pending.fail(request, RaftCacheError(refusal.message), self.shard)
            else:
                self._pending.fail(request, refusal, self.shard)
        self.writes.clear()
        self.reads.clear()

    # --- Applying committed entries -----------------------------------------------------------------------------------

    def note_reader(self, now_ns: int) -> None:
        """Notes that a request or a watcher waits for this replica's state."""
        self._has_reader_until_ns = now_ns + READER_NS

    def maybe_defer_apply(self, now_ns: int, *, is_changing: bool) -> None:
        """Lets a follower without readers apply its entries in batches, which takes less CPU time. It defers them only
        while more arrive, until the next tick at most, and never during a split or membership change (`is_changing`).
        """
        if self.reads or self.writes:
            self.note_reader(now_ns)
        self.raft.log.defers_apply = (
            self.raft.role is RaftRole.FOLLOWER
            and self._has_applied_in_tick
            and self.raft.log.has_unwritten()
            and now_ns >= self._has_reader_until_ns
            and self.is_open
            and not (is_changing or self.shard == CATALOG_SHARD)
        )

    def on_ready(self, ready: Ready, now_ns: int) -> None:
        """Queues the committed entries of `ready` for `apply`, and passes its read indexes to the waiting reads."""
        if ready.committed:
            self.writes.on_committed(ready.committed[-1].index, now_ns)
            self.unapplied.extend(ready.committed)
            self.unapplied_bytes += data_bytes_of(ready.committed)
        if ready.reads_dropped:
            self.reads.rounds.on_dropped(ready.reads_dropped)
        if ready.read_states:
            self.reads.rounds.on_confirmed(ready.read_states, now_ns)
            self._on_applied()

    def apply(self, now_ns: int, budget: WorkBudget) -> None:
        """Applies queued entries until `budget` is spent, pages must be loaded or a requested flush point is reached.
        It always does at least one step, which is an entry or a part of one.

        Raises: `Corruption` if an entry or a record is damaged; `StateLost` if the replica's state is gone.
        """
        machine = self.machine
        assert machine is not None, f"replica {self.replica_id} was handed entries before it had a state"
        while True:
            self._apply_step(machine, budget)
            if machine.waits_for_pages:
                self._request_later_entries(machine)
                break
            if not self.unapplied or budget.spent() or machine.is_at_flush_point:
                break
        self._has_applied_in_tick = True
        self.clock.on_applied(machine.clock_ms, now_ns)
        if machine.applied_index > self.raft.applied:
            self.log.committed = machine.applied_index
            self.raft.applied_to(machine.applied_index)
            self._on_applied()

    def _request_later_entries(self, machine: StateMachine) -> None:
        """Requests the pages of the next entries too, so that a backlog of small ones does not wait once for each."""
        records_left, bytes_left = LOOKUPS_AT_ONCE, LOOKAHEAD_BYTES - len(self.unapplied[0].data)
        for entry in islice(self.unapplied, 1, LOOKUPS_AT_ONCE):
            bytes_left -= len(entry.data)
            if records_left <= 0 or bytes_left < 0:
                return
            if entry.kind is EntryKind.COMMANDS:
                records_left -= machine.request_entry(entry.data, records_left)

    def _apply_step(self, machine: StateMachine, budget: WorkBudget) -> None:
        """Applies the next entry, or a part of it if it is costly, and replies to the writes that this completes."""
        entry, before_bytes = self.unapplied[0], machine.table.work_bytes
        probed_before_bytes = machine.probe_work_bytes
        spans = self.traces.start_apply(entry) if self.traces is not None else None
        results = self._step_machine(machine, entry, budget)
        work_bytes = RECORD_WORK_BYTES + machine.table.work_bytes - before_bytes
        budget.charge(work_bytes)
        self._entry_work_bytes += work_bytes
        if self._entry_work_bytes > STEPS_PER_TURN * self._step_bytes:
            self.staleness.on_long_entry()
        self.commands_applied += sum([result.count if type(result) is PutManyResult else 1 for result in results])
        if machine.namespaces.evicted or machine.namespaces.expired:
            self._count_removals(machine, entry)
        complete = not machine.mid_entry
        if complete:
            self.unapplied.popleft()
            self.unapplied_bytes -= len(entry.data)
            self.checkpoint_log_bytes += max(len(entry.data), self._entry_work_bytes // WORK_PER_LOG_BYTE)
            self._entry_work_bytes = 0
            if entry.index == self._when_applied[0]:
                self._when_applied[1](machine)
            if self._pauses_between_entries:
                budget.exhaust()
        # Probes run ahead, for commands that only later steps complete.
        probed_bytes = machine.probe_work_bytes - probed_before_bytes
        self.writes.on_applied(entry, results, complete=complete, work_bytes=work_bytes - probed_bytes)
        if spans and self.traces is not None:
            for span in spans:
                span.end()
            if complete:
                self.traces.finish(entry.index)

    def _step_machine(self, machine: StateMachine, entry: LogEntry, budget: WorkBudget) -> list[Result]:
        """Lets the state machine begin or resume `entry`, and returns the results of the commands that it completes."""
        results: list[Result] = []
        if machine.is_paused:
            held_reads = machine.mid_command and self.reads.can_serve()
            results = machine.resume(self._step_bytes)
            if held_reads and not machine.mid_command:
                budget.exhaust()  # The next command might hold them up again.
        elif entry.kind is EntryKind.COMMANDS:
            results = machine.apply(entry.index, entry.term, entry.data, self._step_bytes)
        elif entry.kind is EntryKind.CONFIGURATION:
            machine.apply_configuration(entry.index, entry.term, entry.data)
        else:
            machine.apply_empty(entry.index, entry.term)
        return results

    def _count_removals(self, machine: StateMachine, entry: LogEntry) -> None:
        """Counts evicted and expired keys, but only at the proposer of `entry`, so that each counts once."""
        namespaces = machine.namespaces
        if entry.term == self.clock.synced_term:
            for namespace, count in namespaces.evicted.items():
                self._activity.of(namespace).evictions += count
            for namespace, count in namespaces.expired.items():
                self._activity.of(namespace).expirations += count
        namespaces.evicted.clear()
        namespaces.expired.clear()

    def pause_between_entries(self, pause: bool) -> None:
        """Sets whether `apply` returns after each entry, so that a flush can begin."""
        self._pauses_between_entries = pause

    def call_when_applied(self, index: Index, function: Callable[[StateMachine], None]) -> None:
        """Has `apply` call `function` right after the entry at `index`, in place of any pending callback."""
        self._when_applied = index, function

    def on_checkpoint(self, index: Index) -> None:
        """Handles a new checkpoint at `index`: `checkpoint_log_bytes` now counts only the entries after it."""
        self.checkpoint_log_bytes = self.log.bytes_between(index, self.raft.applied)

    def replace_machine(self, machine: StateMachine) -> None:
        """Switches to a state machine restored from a snapshot. Drops the unapplied entries: the snapshot covers them."""
        if self.machine is not None:
            self.machine.table.free_indexes()
        self.machine = machine
        self.unapplied.clear()
        self.unapplied_bytes = self._entry_work_bytes = self.checkpoint_log_bytes = 0

    def _on_applied(self) -> None:
        self.reads.rounds.on_applied(self.raft.applied)
        self._update_staleness()

    def step(self, message: Message, now_ns: int) -> None:
        """Passes a message to Raft, and notes the commit index in it if that tells how far behind this replica is."""
        self.raft.step(message, now_ns)
        if (type(message) is AppendEntries and message.commit) or (type(message) is Heartbeat and message.caught_up):
            if self.raft.leader == message.from_:
                self.on_leader_commit(message.commit, message.term, now_ns)

    def on_leader_commit(self, commit: Index, term: Term, now_ns: int) -> None:
        """Records the leader's commit index. Once that is applied, the replica counts as caught up as of `now_ns`."""
        self.staleness.on_leader_commit(commit, term, now_ns)
        self._update_staleness()

    def _update_staleness(self) -> None:
        if self.machine is not None:
            self.staleness.on_applied(self.machine.applied_index, self.machine.applied_term)
