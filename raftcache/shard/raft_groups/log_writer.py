"""Group commit for a node: one write and one fdatasync make the entries and votes of all its replicas durable.

    Ready, Ready, ... ──add──► batch ──persist──► write, fdatasync ──► callback: votes and acknowledgements may leave

Rules of this file:
- at most one fdatasync is in flight. What arrives meanwhile gathers in the batch for the next one;
- a replica's `Ready`s are persisted in the order in which they were added;
- the sync runs on the event loop if the disk is fast (by a running mean) and no other request waits on this node,
  because the loop accepts no requests while it syncs. Otherwise it runs in a thread;
- it also runs in a thread while a checkpoint is written (some syncs then take fifty times the mean), and while
  `LogLatency` remembers that the disk hung, because a sync that hangs on the loop stops the whole node;
- the next segment is created in a thread as soon as the log has entered the last one. If it is not ready in time, the
  batch waits for it;
- work that needs the log to itself (opening or removing a replica, deleting segments) runs *between* two syncs. It gets
  its chance after every sync, because under load there is always a next batch;
- a full disk holds back only what needs space. Votes need none, and go on (`log_reserve`).

Invariant: a vote or an acknowledgement never leaves before the sync that covers it has returned.
"""

import contextlib
from collections.abc import Callable
from functools import partial

from raftcache.errors import StorageFull
from raftcache.model.ids import Index, ReplicaId
from raftcache.raft.ready import Ready, data_bytes_of
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.log_latency import LogLatency
from raftcache.shard.raft_groups.log_reserve import (
    ReplicaReady,
    allocate_reserve,
    backlogged_replicas,
    drop_superseded_acks,
    needs_space,
    partition_ready,
)
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.replica import Replica
from raftcache.storage.wal.wal import ReplicaWrite, Wal
from raftcache.telemetry.tracing import Span

READIES_HELD_MAX = 10_000
"""Once this many `Ready`s wait to be written, new ones that hold only messages are dropped, like lost packets. This
bounds memory while the log is full: each replica still produces about ten a second, of a few hundred bytes each.
"""


class LogWriter:
    """Writes the entries and votes of all replicas on this node in batches. It is used only on the event loop."""

    def __init__(
        self,
        env: Env,
        wal: Wal,
        ready_queue: ReadyQueue,
        pending: PendingRequests,
        *,
        persisted: Callable[[list[ReplicaReady]], None],
    ) -> None:
        """`persisted` is called with each batch once it is durable."""
        self.full_reason = ""
        """Why the log refuses entries now, or "" while it accepts them."""
        self.saves_space = False
        """Whether the disk is so full that even a short log moves its entries out of mostly unneeded segments."""
        self.starved_reason = ""
        """Why `SpaceGuard` has the log behave as if it were full, for lack of disk space or memory, or ""."""
        self.syncing = False
        """Whether a thread is writing or syncing the log. Nothing else may touch the log meanwhile."""
        self.latency = LogLatency(
            env.clock,
            hang_ns=env.settings.raft.election_timeout_ns // 2,
            cpu_ns=env.cpu_ns,
            read_pending_ns=env.prefetcher.pending_ns,
        )
        self.backlogged: set[ReplicaId] = set()
        """The followers on this node that refuse new entries, because too many are still waiting to be written to disk.
        Their leaders resend the refused entries later.
        """
        self.held_back: set[ReplicaId] = set()
        """The replicas whose entries had to wait at the last write, because the log was full."""
        self.wal = wal
        self._env = env
        self._ready_queue = ready_queue
        self._pending = pending
        self._on_persisted = persisted
        self._batch: list[ReplicaReady] = []
        self._compactions: dict[ReplicaId, ReplicaWrite] = {}
        """The newest log compaction of each replica that waits to be written with the next batch."""
        self._between_syncs: dict[str, Callable[[], None]] = {}
        """The actions that wait to run between two syncs, by name."""
        self._preallocating = self._closed = False
        self._was_full = False
        """Whether the log was full at the last attempt to write. It keeps the `disk_low` event from repeating."""

    def is_impaired(self) -> bool:
        """Returns whether new entries would wait long to become durable, because the log is full or slow."""
        return bool(self.full_reason or self.starved_reason) or self.latency.is_slow()

    def unwritten_bytes(self, replica: Replica, *, upto: Index) -> int:
        """Returns the payload bytes of the replica's entries up to `upto` that wait to be written, as on a full disk."""
        if upto <= replica.log.last_index():
            return 0
        waiting = [entry for each, ready in self._batch if each is replica for entry in ready.entries]
        return data_bytes_of([entry for entry in waiting if entry.index <= upto])

    # --- Collecting the batch -----------------------------------------------------------------------------------------

    def add(self, replica: Replica, ready: Ready) -> None:
        """Adds `ready` to the next batch, if it has anything to persist or a message that must wait for a sync."""
        if not ready.must_sync and not ready.messages_after_persist:
            return
        if len(self._batch) >= READIES_HELD_MAX and not ready.must_sync:
            return
        self._batch.append((replica, ready))

    def drop(self, replica: Replica) -> None:
        """Discards the replica's `Ready`s that are not written yet, because it has stopped or was destroyed."""
        self._batch = [(other, ready) for other, ready in self._batch if other is not replica]

    def write_later(self, write: ReplicaWrite) -> None:
        """Queues a log compaction in place of the replica's previous one. No Raft message waits for it."""
        self._compactions[write.replica] = write

    def cut_at_damage(self, replica_id: ReplicaId) -> None:
        """Truncates the replica's log at its first unreadable entry (`Wal.cut_at_damage`), and drops its queued
        compaction, which may name entries that are cut. Call it only between two syncs.
        """
        self._compactions.pop(replica_id, None)
        self.wal.cut_at_damage(replica_id)

    def between_syncs(self, name: str, action: Callable[[], None]) -> None:
        """Runs `action` on the event loop once the log is idle, unless a later one of that `name` replaces it."""
        if not self._closed:
            self._between_syncs[name] = action
            self._ready_queue.schedule_turn()

    def between_syncs_in_thread(self, name: str, work: Callable[[], None], done: Callable[[], None]) -> None:
        """Like `between_syncs`, but runs the blocking `work` in a thread, and then `done` on the event loop."""
        self.between_syncs(name, partial(self._run_disk_work, work, done, others=True))

    def close(self) -> None:
        """Discards the unwritten batch and the waiting actions. The callback of a last sync then does nothing."""
        self._batch.clear()
        self._between_syncs.clear()
        self._closed = True

    # --- Writing and syncing ------------------------------------------------------------------------------------------

    def persist(self) -> None:
        """Writes the batch and starts its fdatasync. If a sync is in flight, the batch waits for the next call."""
        if self.syncing or not (self._batch or self._compactions):
            return
        if self.wal.needs_spare:
            self._run_disk_work(self._preallocate, _do_nothing, others=True)
            return
        group, self._batch = self._batch, []
        self.held_back.clear()
        began_ns, wrote = self._env.clock.monotonic_ns(), False
        self.full_reason = self.full_reason or self.starved_reason
        if not self.full_reason:
            side, self._compactions = self._compactions, {}
            try:
                wrote = self._write([*side.values()], group)
                self._was_full = self._was_full and not wrote
            except StorageFull as full:
                if not self._was_full:
                    self._env.observer.event("disk_low", reason=full.message)
                self.full_reason, self._was_full = full.message, True
                self._compactions = side | self._compactions
        if self.full_reason:
            group, wrote = self._write_what_fits(group)
        if not wrote:
            self._on_persisted(group)
            return
        spans = self._start_fsync_spans(group) if self._env.tracer.active else []
        took_ns = 0

        def sync() -> None:
            # Timed in the thread: the wait for a busy event loop would make a fast disk look slow for ever.
            nonlocal took_ns
            started_ns = self._env.clock.monotonic_ns()
            self.wal.sync()
            took_ns = self._env.clock.monotonic_ns() - started_ns

        proposed = sum(len(batch) for replica, ready in group for batch in replica.writes.batches_in(ready.entries))
        others = len(self._pending) > proposed and not self._pending.is_lone_forwarded_write()
        self._run_disk_work(
            sync, lambda: self._on_synced(group, took_ns, spans), began_ns=began_ns, synced=True, others=others
        )

    def finish_turn(self) -> None:
        """Persists the batch, and runs the actions that wait for a moment between two syncs."""
        self.persist()
        self._run_between_syncs()

    def tick(self) -> None:
        """Updates `backlogged`, retries writing if the log was full, and preallocates the next segment if it is due."""
        self.backlogged = backlogged_replicas(self._batch, self._env.settings.backlog_bytes_max)
        if self.full_reason and not self.syncing:
            self._retry_full_log()
        self._maybe_preallocate()

    def _maybe_preallocate(self) -> None:
        if self.wal.wants_spare and not self._preallocating:
            self._preallocating = True
            self._env.scheduler.run_blocking(self._preallocate, self._on_preallocated)

    def _retry_full_log(self) -> None:
        """Writes the queued compactions, which release space, and lets the next batch try the log again."""
        side, self._compactions = self._compactions, {}
        try:
            self.wal.write([*side.values()], use_reserve=True)
        except StorageFull:
            self._compactions = side | self._compactions
        self.full_reason = ""
        self._ready_queue.schedule_turn()

    def _on_preallocated(self) -> None:
        self._preallocating = False

    def housekeep(self) -> None:
        """Deletes the log segments that no replica needs, and saves the WAL's synced position. It is called once
        a second.

        While the disk is slow, the position is saved even if unchanged, to measure the disk's latency again. Otherwise
        an idle node would never learn that its disk has recovered.
        """
        self.between_syncs(
            "collect", lambda: self._run_disk_work(self.wal.delete_unneeded_segments, self._relocate_oldest)
        )
        slow = self.latency.is_slow()
        mark = partial(self.wal.mark_synced, anyway=slow)
        self.between_syncs("mark", lambda: self._run_disk_work(mark, _do_nothing, synced=slow))

    # --- Internals ----------------------------------------------------------------------------------------------------

    def _write(self, side: list[ReplicaWrite], batch: list[ReplicaReady]) -> bool:
        """Writes the compactions `side` and the `Ready`s of `batch` to the log, without a sync. Returns False if there
        was nothing to write.

        Raises: `StorageFull`, in which case nothing was written.
        """
        writes = list(side)
        for replica, ready in batch:
            snapshot = None if ready.snapshot_keeps_log else ready.snapshot
            if ready.entries or ready.hard_state is not None or snapshot is not None:
                writes.append(ReplicaWrite(replica.replica_id, ready.entries, ready.hard_state, snapshot=snapshot))
        if not writes:
            return False
        # Thesis §10.2.1: a leader replicates while it writes, and counts its own copy only once that is durable.
        self._env.network.flush()
        self.wal.write(writes, use_reserve=bool(self.full_reason))
        self._report_write(batch)
        return True

    def _write_what_fits(self, batch: list[ReplicaReady]) -> tuple[list[ReplicaReady], bool]:
        """Returns the part of `batch` that a full log has accepted, and whether anything was written."""
        passing = self._hold_back(batch, self.wal.free_bytes)
        try:
            return passing, self._write([], passing)
        except StorageFull:
            # The reserve is split over two segments, and an entry fits into neither part.
            passing = self._hold_back(passing, 0)
            return passing, self._write([], passing)

    def _hold_back(self, batch: list[ReplicaReady], free_bytes: int) -> list[ReplicaReady]:
        """Returns the part of `batch` that may use the last `free_bytes`, and puts the rest into the next batch."""
        entitled_to = allocate_reserve(batch, free_bytes)
        passing: list[ReplicaReady] = []
        held: list[ReplicaReady] = []
        behind: set[ReplicaId] = set()
        for replica, ready in batch:
            key = replica.replica_id
            if ready.number > entitled_to.get(key, 0) and (key in behind or needs_space(ready)):
                behind.add(key)
                now, later = partition_ready(ready)
                held.append((replica, later))
                if now is not None:
                    passing.append((replica, now))
            else:
                passing.append((replica, ready))
        self.held_back |= behind
        self._batch = drop_superseded_acks(held) + self._batch
        return passing

    def _run_disk_work(
        self,
        work: Callable[[], None],
        done: Callable[[], None],
        *,
        began_ns: int = -1,
        synced: bool = False,
        others: bool = False,
    ) -> None:
        """Runs the blocking `work` in a thread, and then `done` on the event loop. If the disk is fast and no other
        requests wait, both run inline instead.

        `began_ns` is the start time of the writes that `work` syncs. `synced` says that `work` includes a sync, so its
        duration measures the disk's latency. `others` says that other requests wait on this node, so the loop must not
        block.
        """
        latency = self.latency
        is_inline = not others and latency.expects_sync_within(self._env.settings.storage.sync_inline_below_us * 1000)
        latency.on_started(began_ns if began_ns >= 0 else self._env.clock.monotonic_ns(), is_inline=is_inline)
        if is_inline:
            work()
            latency.on_finished(synced=synced)
            done()
            return

        def timed() -> None:
            work()
            latency.on_finished(synced=synced)

        def finished() -> None:
            self.syncing = False
            done()
            # Run them before the next batch is written: under load there is always one.
            self._run_between_syncs()
            self._ready_queue.schedule_turn()

        self.syncing = True
        self._env.scheduler.run_blocking(timed, finished)

    def _on_synced(self, batch: list[ReplicaReady], took_ns: int, spans: list[Span]) -> None:
        """Reports a synced batch as durable, and sends the messages that waited for it."""
        for span in spans:
            span.end()
        self.latency.on_batch_synced(took_ns)
        self._env.observer.synced(took_ns)
        self._on_persisted(batch)
        # Flush now: a leader waits for these acknowledgements, and nobody waits for what this turn applies next.
        self._env.network.flush()
        if not (self._closed or self.wal.full):
            # Large writes can use up a segment before the next tick. A full disk is tried again only at ticks.
            self._maybe_preallocate()

    def _run_between_syncs(self) -> None:
        while self._between_syncs and not self.syncing:
            self._between_syncs.pop(next(iter(self._between_syncs)))()

    def _relocate_oldest(self) -> None:
        if not self._closed:
            self.wal.relocate_oldest(eagerly=self.saves_space)

    def _preallocate(self) -> None:
        # The next write reports that the disk is full.
        with contextlib.suppress(StorageFull):
            self.wal.preallocate()

    def _report_write(self, group: list[ReplicaReady]) -> None:
        entries = commands = size = 0
        for replica, ready in group:
            entries += len(ready.entries)
            for batch in replica.writes.batches_in(ready.entries):
                commands += sum(request.operation.operation_count() for request in batch)
            size += data_bytes_of(ready.entries)
        self._env.observer.wrote(entries=entries, commands=commands, written_bytes=size)

    def _start_fsync_spans(self, batch: list[ReplicaReady]) -> list[Span]:
        """Starts and returns a tracing span for each sampled write that the sync of `batch` makes durable."""
        return [
            span
            for replica, ready in batch
            if replica.traces is not None
            for span in replica.traces.start_fsync(ready.entries)
        ]


def _do_nothing() -> None:
    """Stands for the `done` callback of disk work that nobody waits for."""
