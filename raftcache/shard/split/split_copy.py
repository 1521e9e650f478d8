"""Copies a shard into its two children and closes it, within one term of its leader.

    all records in key order ──► changed records, until few are left ──► writes wait: the rest, checksums, `CloseShard`
                                              ▲                                     │
                                              └───── that took too long ────────────┘

The *pass* sends all records in key order. *Changed records* were written after they were sent, and are sent again. The
*last step* pauses writes to send the rest. A record's *cost* is its size plus a fixed overhead.

Rules of this file:
- one batch is in flight at a time, and the next is sent as soon as both children have responded. So the copy takes
  turns with the node's other work, and is as fast as that allows;
- if clients change records faster than they are copied, their writes are slowed to half the speed of the copy. So the
  copy always catches up. While the children do not respond, writes are not slowed;
- the children must have the parent's record count and hash before it closes. A lost change costs the split, never data;
- nothing here is durable. The next leader cannot know which records of the children are out of date, so it aborts the
  split, and the job begins again with new children.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftcache.catalog.shard_change import Split
from raftcache.clock import NS_PER_MS, NS_PER_SECOND, Clock
from raftcache.errors import InvalidRequest, NotCached, PreconditionFailed, RaftCacheError, RecordLost
from raftcache.model.ids import Index, ShardId
from raftcache.shard.client_cache.hub import ClientCacheHub
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.replica.write_gates import SplitGate
from raftcache.shard.request import CallbackSink, Request
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.shard.routing.router import Router
from raftcache.statemachine.indexes.split_copy_tracker import RECORD_COST_BYTES, SplitCopyTracker
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import CloseShard, ImportRecords, InternalResult, Operation, Result
from raftcache.statemachine.operations.internal.split import split_copy_checksum
from raftcache.statemachine.split import SplitCopyBatch

LAST_STEP_BATCHES: Final = 2
"""The last step begins once the changed records fit into this many batches (`EngineSettings.split_batch_bytes`)."""
SLOW_WRITES_BATCHES: Final = 1024
"""Writes are slowed at the latest at this many batches of changed records, whose keys take some 20 MB of memory."""
ABORT_BATCHES: Final = 8 * SLOW_WRITES_BATCHES
"""A split is aborted at this many batches of changed records, as can happen while a child does not respond."""
SLOWING_NS_MIN: Final = 100 * NS_PER_MS
SLOWING_NS_MAX: Final = 1_000 * NS_PER_MS
"""The longest time for which a split throttles writes while a child does not confirm a batch. The actual timeout is
twice the previous batch's duration, clamped to `[SLOWING_NS_MIN, SLOWING_NS_MAX]`. It may fire one tick late.
"""
PAUSE_NS: Final = 100 * NS_PER_MS
"""How long the last step may pause writes, plus up to a tick. Then they resume, and the step is postponed."""
SHORT_PAUSES: Final = 3
"""A split's last step pauses writes. This many attempts at it have the timeout `PAUSE_NS`. Each further attempt doubles
the timeout, to allow for slow disks and distant nodes.
"""
PAUSE_NS_MAX: Final = 32 * PAUSE_NS
PAUSE_AGAIN_NS: Final = 1_000 * NS_PER_MS
"""How long writes go on before a split pauses them again to retry its last step."""
STALL_NS: Final = 60_000 * NS_PER_MS
"""The split is aborted if its children have not started, or have taken no batch, for this long."""


@dataclass(slots=True, frozen=True)
class SplitContext:
    """The components of a node that the splits of its shards work with."""

    env: Env
    registry: ReplicaRegistry
    ready_queue: ReadyQueue
    lifecycle: ReplicaLifecycle
    router: Router
    proposals: InternalProposals
    caches: ClientCacheHub

    def send(self, child: ShardId, operation: Operation, done: Callable[[Result | RaftCacheError], None]) -> None:
        """Sends a write to the leader of the shard `child`, on whichever node. `done` gets its result or an error."""
        deadline_ns = self.env.clock.monotonic_ns() + self.env.settings.limits.leader_timeout_ns
        request = Request(None, operation, SHARD_WIDE, deadline_ns, shard=child)
        self.router.submit([request], CallbackSink(lambda reply: done(reply.result)))


@dataclass(slots=True, frozen=True)
class SplitFailure:
    """Why a split must be aborted, in words for operators, and whether an attempt with new shards may succeed."""

    why: str
    may_retry: bool = True


@dataclass(slots=True)
class _Imports:
    """The `ImportRecords` commands that carry one batch at a time to the children, and how the children respond."""

    numbers: dict[ShardId, int]
    """The sequence number of the last command that was sent to each child."""
    progress_ns: int
    """When the current batch was sent or, if there was none, when the copy last looked for records to send."""
    unconfirmed: dict[ShardId, ImportRecords] = field(default_factory=dict)
    """The commands of the current batch that their child has not confirmed yet."""
    to_resend: list[ShardId] = field(default_factory=list)
    """The children whose command has failed, and is sent again at the next tick."""
    last_error: str = ""
    last_batch_ns: int = 0
    """How long the children took to confirm the last batch."""

    def on_failed(self, child: ShardId, error: RaftCacheError) -> None:
        self.last_error = error.message
        self.to_resend.append(child)

    def on_confirmed(self, child: ShardId, clock: Clock) -> None:
        del self.unconfirmed[child]
        if not self.unconfirmed:
            self.last_batch_ns = clock.monotonic_ns() - self.progress_ns
        self.last_error = ""


@dataclass(slots=True)
class _PassPace:
    """Decides when the pass may send. It keeps to `jobs.bytes-per-second`, unless it must outrun the clients' writes."""

    bytes_per_second: int = 0
    """The rate limit from which `next_ns` was computed, or 0 for none."""
    next_ns: int = 0
    """The earliest time at which the rate limit lets the pass send again."""
    due_bytes: int = 0
    """The cost of the records that the pass must still send before changed records get their next turn. It starts at
    twice the cost of their last batch, and ignores the rate limit.
    """

    def set_rate(self, bytes_per_second: int) -> None:
        """Follows the setting. A wait that was computed from another rate ends."""
        if bytes_per_second != self.bytes_per_second:
            self.bytes_per_second, self.next_ns = bytes_per_second, 0

    def on_sent(self, *, records: int, size: int, since_ns: int) -> None:
        """Counts records of the pass. They may use what the rate limit has allowed from `since_ns` on."""
        if self.due_bytes:
            self.due_bytes = max(0, self.due_bytes - size - records * RECORD_COST_BYTES)
        elif self.bytes_per_second:
            self.next_ns = max(self.next_ns, since_ns) + size * NS_PER_SECOND // self.bytes_per_second


@dataclass(slots=True)
class _LastStep:
    """The attempts at the last step. One is in progress while the `SplitGate` blocks all writes."""

    attempts: int = 0
    began_ns: int = 0
    """When the latest attempt paused the writes."""
    next_ns: int = 0
    """The earliest time for the next attempt."""
    compared: Index | None = None
    """The parent's applied index when it sent its checksums, or None if the latest batch had none."""
    is_closing: bool = False
    """Whether `CloseShard` is proposed, and its outcome is not known yet."""

    def begin(self, now_ns: int) -> None:
        self.attempts += 1
        self.began_ns = now_ns

    def is_overdue(self, now_ns: int) -> bool:
        """Returns whether the attempt has paused the writes for longer than it may."""
        return now_ns - self.began_ns > min(PAUSE_NS_MAX, PAUSE_NS << min(16, max(0, self.attempts - SHORT_PAUSES)))

    def postpone(self, now_ns: int) -> None:
        """Gives the attempt up, and allows the next one after `PAUSE_AGAIN_NS`."""
        self.compared = None
        self.next_ns = now_ns + PAUSE_AGAIN_NS


class SplitCopy:
    """One leader's attempt to copy its shard into the two children, and then to close it."""

    def __init__(self, context: SplitContext, replica: Replica, machine: StateMachine, split: Split) -> None:
        """Prepares the copy. Nothing is sent before `start`."""
        self.split = split
        self.replica = replica
        self.failure: SplitFailure | None = None
        """Why the split must be aborted, or None while the copy goes on."""
        self.is_started = False
        self.copied_records = 0
        """The number of records that the pass in key order has sent."""
        self._context = context
        self._clock = context.env.clock
        self._machine = machine
        self._batch_bytes = context.env.settings.split_batch_bytes
        self._term = replica.raft.term
        self._tracker = SplitCopyTracker()
        self._gate = SplitGate(replica.raft, self._tracker)
        self._imports = _Imports(dict.fromkeys(split.children, 0), self._clock.monotonic_ns())
        self._pace = _PassPace()
        self._last_step = _LastStep()
        self._awaits_pages = False
        self._changed_bytes_max = SLOW_WRITES_BATCHES * self._batch_bytes
        """Writes wait once the changed records reach this cost, unless a child is unresponsive."""

    @property
    def is_current(self) -> bool:
        """Whether the replica still leads in the term in which the copy began, with the same state machine."""
        replica = self.replica
        leads = replica.is_leader and replica.raft.term == self._term
        return leads and replica.machine is self._machine and self._context.registry.is_running(replica)

    @property
    def percent(self) -> int:
        """The percentage of the records that have been copied. It stays below 100."""
        return min(99, 100 * self.copied_records // max(1, self._machine.record_count))

    @property
    def paused_ms(self) -> int:
        """The time since the shard's writes were last paused for the final step of the copy."""
        return (self._clock.monotonic_ns() - self._last_step.began_ns) // NS_PER_MS

    def waits_for(self) -> str:
        """Returns what the copy is waiting for, in words for operators."""
        if not self.is_started:
            return "the two new shards to start"
        if self._imports.last_error:
            return f"the new shards to take records ({self._imports.last_error})"
        if not self._tracker.has_passed_all:
            return f"the records to be copied ({self.percent} %)"
        return f"{len(self._tracker.changed)} changed records to be copied again"

    def start(self) -> None:
        """Begins to track the shard's changes and to send its records. Both children must have all their voters."""
        self.is_started = True
        self._machine.table.split_copy_tracker = self._tracker
        self.replica.writes.gates.add(self._gate)
        self.advance()

    def stop(self) -> None:
        """Ends the copy: changes are no longer tracked, and writes no longer wait. Later responses are ignored."""
        if not self._gate.is_removed:
            self._gate.is_removed = True
            self._machine.table.split_copy_tracker = None
            self._context.ready_queue.add(self.replica)

    def fail(self, failure: SplitFailure) -> None:
        """Ends the copy because of `failure`, unless it has failed before. The split must then be aborted."""
        self.failure = self.failure or failure
        self.stop()

    def tick(self) -> None:
        """Enforces the time limits of the copy, and repeats the commands that have failed."""
        waited_ns = self._clock.monotonic_ns() - self._imports.progress_ns
        is_waiting = bool(self._imports.unconfirmed) or not self.is_started
        if self._tracker.changed_bytes > ABORT_BATCHES * self._batch_bytes or (is_waiting and waited_ns > STALL_NS):
            self.fail(SplitFailure(f"it waited in vain for {self.waits_for()}"))
            return
        if waited_ns > min(SLOWING_NS_MAX, max(SLOWING_NS_MIN, 2 * self._imports.last_batch_ns)):
            self._gate.changed_bytes_max = 0
        again, self._imports.to_resend = self._imports.to_resend, []
        for child in again:
            self._send(child)
        self.advance()

    def advance(self) -> None:
        """Continues the copy, unless a batch or `CloseShard` is in flight. If the last step has paused writes for too
        long, it resumes them.

        Errors, such as a damaged record, are passed to `lifecycle.on_error`, not raised.
        """
        if not self.is_started or self._gate.is_removed or self._last_step.is_closing or not self.is_current:
            return
        now_ns = self._clock.monotonic_ns()
        is_compared = not self._imports.unconfirmed and self._last_step.compared == self.replica.raft.last_index
        if self._gate.blocks_all and not is_compared and self._last_step.is_overdue(now_ns):
            self._resume_writes()
        if self._imports.unconfirmed or self._awaits_pages:
            return
        try:
            if not self._gate.blocks_all:
                self._copy_or_pause(now_ns)
            if self._gate.blocks_all:
                self._take_last_step()
        except RecordLost:
            self.fail(SplitFailure("a damaged record has no intact copy; see `raftcache status`", may_retry=False))
        except NotCached:
            self._awaits_pages = True
            self._context.env.prefetcher.wait_in_background(self._on_pages_loaded)
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._context.lifecycle.on_error(self.replica, error)

    def _on_pages_loaded(self) -> None:
        self._awaits_pages = False
        self.advance()

    # --- While writes go on -------------------------------------------------------------------------------------------

    def _copy_or_pause(self, now_ns: int) -> None:
        """Sends the next batch or, if few changed records are left, pauses the writes for the last step."""
        tracker, last_step_bytes = self._tracker, LAST_STEP_BATCHES * self._batch_bytes
        batch = self._new_batch()
        self._pace.set_rate(self._context.registry.metadata.settings.jobs_bytes_per_second)
        may_pause = now_ns >= self._last_step.next_ns
        if not tracker.has_passed_all:
            # Changed records are best left for the end, because they may change again.
            if not self._pace.due_bytes and 2 * tracker.changed_bytes > SLOW_WRITES_BATCHES * self._batch_bytes:
                self._pace.due_bytes = 2 * batch.add_changed(self._batch_bytes)
            elif self._pace.due_bytes or now_ns >= self._pace.next_ns:
                count, size = batch.add_next(self._batch_bytes)
                self.copied_records += count
                # A paced copy is resumed only at a tick, so it may make up for one.
                self._pace.on_sent(records=count, size=size, since_ns=now_ns - self._context.env.settings.raft.tick_ns)
        elif min(tracker.changed_bytes, self._changed_bytes_max) <= last_step_bytes and may_pause:
            # One log entry may exceed the limit on changed records, so it is enough that the limit has fallen.
            # Clients drop their cached copies first, or the paused writes would wait for them too.
            if self._context.caches.pause_caching(self.replica):
                self._last_step.begin(now_ns)
                self._gate.blocks_all = True
                return
            if tracker.changed_bytes > last_step_bytes:
                batch.add_changed(self._batch_bytes)
        elif tracker.changed_bytes > last_step_bytes:
            # The limit starts at a safe distance, and falls by half of what is copied.
            limit = min(self._changed_bytes_max, tracker.changed_bytes + 4 * last_step_bytes)
            self._changed_bytes_max = max(last_step_bytes, limit - batch.add_changed(self._batch_bytes) // 2)
        self._send_batch(batch, compare=False)

    # --- The last step ------------------------------------------------------------------------------------------------

    def _take_last_step(self) -> None:
        """Continues the last step, once the shard has applied its whole log. First it sends the remaining changed
        records and the checksums. When both children have confirmed them, a later call proposes to close the shard.
        """
        applied = self._machine.applied_index
        if applied < self.replica.raft.last_index:
            return
        if self._last_step.compared == applied:
            self._last_step.is_closing = True
            close = CloseShard(self.split.first_child, self.split.at, applied)
            self._context.proposals.propose(self.replica.shard, close, self._on_close_ended)
            return
        batch = self._new_batch()
        batch.add_changed(2 * LAST_STEP_BATCHES * self._batch_bytes)
        self._send_batch(batch, compare=not self._tracker.changed)

    def _on_close_ended(self, outcome: Result | RaftCacheError) -> None:
        """Handles the outcome of proposing `CloseShard`: if the shard is still open, the paused writes resume.

        This is safe even if the proposal commits later. It then precedes the resumed writes in the log, so the closed
        shard refuses them.
        """
        self._last_step.is_closing = False
        if self._machine.is_open:
            self._resume_writes()

    def _resume_writes(self) -> None:
        """Resumes the paused writes, and postpones the last step by `PAUSE_AGAIN_NS`."""
        self._gate.blocks_all = False
        self._changed_bytes_max = SLOW_WRITES_BATCHES * self._batch_bytes
        self._last_step.postpone(self._clock.monotonic_ns())
        self._context.ready_queue.add(self.replica)

    # --- Sending ------------------------------------------------------------------------------------------------------

    def _new_batch(self) -> SplitCopyBatch:
        """Returns an empty batch with a hard limit on its cost. A frame between nodes has room for that much plus the
        largest record.
        """
        raft = self._context.env.settings.raft
        bytes_max = max(raft.entry_bytes_max, raft.append_bytes_max)
        return SplitCopyBatch(self._machine.table, self._tracker, self.split.at, bytes_max)

    def _send_batch(self, batch: SplitCopyBatch, *, compare: bool) -> None:
        """Sends each child its part of `batch`, and with `compare` the checksum that its records must then have."""
        machine, table = self._machine, self._machine.table
        imports, idempotency = self._imports, table.idempotency.index
        ((lo, hi),) = machine.ranges
        halves = (lo, self.split.at), (self.split.at, hi)
        for child, part, slots in zip(self.split.children, batch.parts, halves, strict=True):
            if part.records or compare:
                imports.numbers[child] += 1
                checksum = split_copy_checksum(*table.hashes.of_range(*slots), idempotency.hash) if compare else None
                imports.unconfirmed[child] = ImportRecords(
                    self._term, imports.numbers[child], machine.revision, part.record_keys, part.records, checksum
                )
        self._last_step.compared = machine.applied_index if compare else None
        imports.progress_ns = self._clock.monotonic_ns()
        self._gate.changed_bytes_max = self._changed_bytes_max if imports.unconfirmed else 0
        if self.replica.writes.has_queued:
            self._context.ready_queue.add(self.replica)
        for child in list(imports.unconfirmed):
            self._send(child)

    def _send(self, child: ShardId) -> None:
        """Sends the child the command that it has not confirmed yet."""
        self._context.send(child, self._imports.unconfirmed[child], partial(self._on_imported, child))

    def _on_imported(self, child: ShardId, outcome: Result | RaftCacheError) -> None:
        """Handles a child's response. A refused batch or a wrong checksum fails the copy; other errors cause a retry."""
        if self._gate.is_removed:
            return
        if isinstance(outcome, PreconditionFailed):
            self.fail(SplitFailure(f"shard {self.replica.shard} got another leader during the copy"))
        elif isinstance(outcome, InvalidRequest):
            self.fail(SplitFailure(f"shard {child} refused the copy: {outcome.message}"))
        elif isinstance(outcome, RaftCacheError):
            self._imports.on_failed(child, outcome)
        elif isinstance(outcome, InternalResult) and outcome.succeeded:
            self._imports.on_confirmed(child, self._clock)
            self.advance()
        else:
            differs = f"the copy in shard {child} differs from the original, so a state is damaged or there is a bug"
            self.fail(SplitFailure(differs, may_retry=False))
