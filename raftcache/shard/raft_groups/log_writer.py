"""The node's log: one write and one fdatasync for everything that a turn wants durable, of all replicas.

    Ready, Ready, ... ──add──► group ──persist──► write, fdatasync ──► `persisted`: only now may promises leave

Rules of this file:
- at most one fdatasync is in flight. What comes meanwhile gathers in the group and goes with the next one;
- the `Ready`s of a replica are persisted in the order in which they were taken;
- the sync runs on the event loop if the disk is fast (running mean) and no other request waits at this node, because the loop
  takes in no requests while it syncs. Otherwise it runs in a thread;
- it also runs in a thread while a checkpoint is written (some syncs then take fifty times the mean), and for as long as
  `LogLatency` remembers that the disk hung: a hanging sync on the loop would stop the whole node;
- segments are filled with zeros in a thread. If the next one is not ready, the group waits for it;
- work that needs the log to itself (opening or removing a replica, deleting segments) runs *between* two syncs, after every
  single one: under load there is always a next group;
- a full disk holds back only what needs room. Votes need none and go on (`log_reserve`).

Invariant: a promise (vote, acknowledgement) never leaves before the sync that covers it returned.
"""

import contextlib
from collections.abc import Callable
from functools import partial

from raftcache.errors import StorageFull
from raftcache.ids import ReplicaId
from raftcache.raft.messages import Ready, data_bytes_of
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.log_latency import LogLatency
from raftcache.shard.raft_groups.log_reserve import (
    ReplicaReady,
    allot_reserve,
    backlogged_replicas,
    drop_superseded_acks,
    needs_space,
    split_ready,
)
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.replica import Replica
from raftcache.storage.wal.wal import ReplicaWrite, Wal
from raftcache.telemetry.names import SPAN_FSYNC
from raftcache.telemetry.tracing import NO_SPAN, Span

READIES_HELD_MAX = 10_000
"""While the log is full, each replica still yields some ten `Ready`s a second, of a few hundred bytes each. Beyond this many,
promises are dropped, as if the network had lost them."""


class LogWriter:
    """See the module. Everything is called on the loop."""

    def __init__(
        self,
        env: Env,
        wal: Wal,
        ready_queue: ReadyQueue,
        requests: PendingRequests,
        *,
        persisted: Callable[[list[ReplicaReady]], None],
    ) -> None:
        """`persisted` is called with what has become durable."""
        settings = env.settings
        self.full_reason = ""
        """Why the log refuses entries now; empty while it takes them."""
        self.starved_reason = ""
        """Why the log should behave as if it were full, though it is not; set by `SpaceGuard`."""
        self.syncing = False
        """A thread is writing or syncing the log: nobody else may touch it."""
        self.latency = LogLatency(
            env.clock,
            hang_ns=settings.election_timeout_ticks * settings.tick_ns // 2,
            cpu_ns=env.cpu_ns,
        )
        self.checkpoint_running = False
        """A checkpoint is being written; set by `Checkpointer`."""
        self.backlogged: set[ReplicaId] = set()
        """Followers that take no further entries, because too many wait for the disk. Their leaders send them again later."""
        self.wal = wal
        self._settings = settings
        self._scheduler = env.scheduler
        self._clock = env.clock
        self._observer = env.observer
        self._tracer = env.tracer
        self._network = env.network
        self._ready_queue = ready_queue
        self._pending = requests
        self._on_persisted = persisted
        self._batch: list[ReplicaReady] = []
        self._compactions: dict[ReplicaId, ReplicaWrite] = {}
        """Compactions that go with the next write; only the newest of each replica."""
        self._between_syncs: dict[str, Callable[[], None]] = {}
        """What runs between two syncs, by name: only the newest action of a name."""
        self._sync_mean_ns = 0
        self._preallocating = self._closed = False
        self._was_full = False
        """The log was full at the last attempt, and that has been reported."""

    # --- What is to become durable ------------------------------------------------------------------------------------

    def add(self, replica: Replica, ready: Ready) -> None:
        """Takes a `Ready` whose messages left; `persisted` is called with it."""
        if not ready.must_sync and not ready.messages_after_persist:
            return
        if len(self._batch) >= READIES_HELD_MAX and not ready.must_sync:
            return
        self._batch.append((replica, ready))

    def drop(self, replica: Replica) -> None:
        """Forgets what the replica wanted persisted and was not written yet: it has stopped, or is gone."""
        self._batch = [(other, ready) for other, ready in self._batch if other is not replica]

    def write_later(self, write: ReplicaWrite) -> None:
        """Writes a compaction with the next sync. No promise waits for it, and a later one of the replica replaces it."""
        self._compactions[write.replica] = write

    def cut_at_damage(self, replica_id: ReplicaId) -> None:
        """See `Wal.cut_at_damage`; between two syncs. A compaction that waits may name entries that go."""
        self._compactions.pop(replica_id, None)
        self.wal.cut_at_damage(replica_id)

    def between_syncs(self, name: str, action: Callable[[], None]) -> None:
        """Runs `action` at the end of a turn, when nothing else uses the log. A later action of the same `name` replaces it."""
        if not self._closed:
            self._between_syncs[name] = action
            self._ready_queue.schedule_turn()

    def between_syncs_in_thread(self, name: str, work: Callable[[], None], done: Callable[[], None]) -> None:
        """The same for `work` that waits for the disk: it runs in a thread, then `done` on the loop."""
        self.between_syncs(name, partial(self._run_disk_work, work, done, others=True))

    def close(self) -> None:
        """Stops writing. A sync that has ended in its thread may still report on the loop; that does nothing."""
        self._batch.clear()
        self._between_syncs.clear()
        self._closed = True

    # --- The turn -----------------------------------------------------------------------------------------------------

    def persist(self) -> None:
        """Begins to make the group durable. While a sync is in flight, the group waits for the next one."""
        if self.syncing or not (self._batch or self._compactions):
            return
        if self.wal.needs_spare:
            self._run_disk_work(self._preallocate, _do_nothing, others=True)
            return
        group, self._batch = self._batch, []
        began_ns, wrote = self._clock.monotonic_ns(), False
        self.full_reason = self.full_reason or self.starved_reason
        if not self.full_reason:
            side, self._compactions = self._compactions, {}
            try:
                wrote = self._write([*side.values()], group)
                self._was_full = self._was_full and not wrote
            except StorageFull as full:
                if not self._was_full:
                    self._observer.event("disk_low", reason=full.message)
                self.full_reason, self._was_full = full.message, True
                self._compactions = side | self._compactions
        if self.full_reason:
            group, wrote = self._write_what_fits(group)
        if not wrote:
            self._on_persisted(group)
            return
        span = self._fsync_span(group) if self._tracer.active else NO_SPAN
        took_ns = 0

        def sync() -> None:
            # Timed in the thread: the way back to a busy loop would make a fast disk look slow for ever.
            nonlocal took_ns
            started_ns = self._clock.monotonic_ns()
            self.wal.sync()
            took_ns = self._clock.monotonic_ns() - started_ns

        proposed = sum(len(batch) for replica, ready in group for batch in replica.writes.batches_in(ready.entries))
        others = len(self._pending) > proposed
        self._run_disk_work(
            sync, lambda: self._on_synced(group, took_ns, span), began_ns=began_ns, synced=True, others=others
        )

    def finish_turn(self) -> None:
        """Persists what the last round left, and runs what waits for the moment between two syncs."""
        self.persist()
        self._run_between_syncs()

    def tick(self) -> None:
        """Prepares the next segment, and tries a full log again."""
        self.backlogged = backlogged_replicas(self._batch, self._settings.backlog_bytes_max)
        if self.full_reason and not self.syncing:
            self._retry_full_log()
        if self.wal.wants_spare and not self._preallocating:
            self._preallocating = True
            self._scheduler.run_blocking(self._preallocate, self._on_preallocated)

    def _retry_full_log(self) -> None:
        """Writes the compactions first: they are small and free the room."""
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
        """Once a second: deletes segments that nobody needs, and marks the last batch as synced.

        After a slow sync the mark is written even if nothing changed: an idle node would never learn that its disk has recovered.
        """
        self.between_syncs("collect", lambda: self._run_disk_work(self.wal.delete_unneeded_segments, self._loosen))
        slow = self.latency.is_slow()
        mark = partial(self.wal.mark_synced, anyway=slow)
        self.between_syncs("mark", lambda: self._run_disk_work(mark, _do_nothing, synced=slow))

    # --- Inside -------------------------------------------------------------------------------------------------------

    def _write(self, side: list[ReplicaWrite], batch: list[ReplicaReady]) -> bool:
        """Writes the group; False if there was nothing to write. Raises: `StorageFull`, with nothing written."""
        writes = list(side)
        for replica, ready in batch:
            snapshot = None if ready.snapshot_keeps_log else ready.snapshot
            if ready.entries or ready.hard_state is not None or snapshot is not None:
                writes.append(ReplicaWrite(replica.replica_id, ready.entries, ready.hard_state, snapshot=snapshot))
        if not writes:
            return False
        # The leader sends while it writes; it counts itself only when durable (thesis §10.2.1).
        self._network.flush()
        self.wal.write(writes, use_reserve=bool(self.full_reason))
        self._report_write(batch)
        return True

    def _write_what_fits(self, batch: list[ReplicaReady]) -> tuple[list[ReplicaReady], bool]:
        """Writes what still fits into a full log. Returns the part of the group that passed, and whether anything was written."""
        passing = self._hold_back(batch, self.wal.free_bytes)
        try:
            return passing, self._write([], passing)
        except StorageFull:
            # The last room is in two pieces, and an entry fits into neither.
            passing = self._hold_back(passing, 0)
            return passing, self._write([], passing)

    def _hold_back(self, batch: list[ReplicaReady], room_bytes: int) -> list[ReplicaReady]:
        """Keeps for later the entries that find no room, and the promises that speak of them; returns the rest."""
        entitled_to = allot_reserve(batch, room_bytes)
        passing: list[ReplicaReady] = []
        held: list[ReplicaReady] = []
        behind: set[ReplicaId] = set()
        for replica, ready in batch:
            key = replica.replica_id
            if ready.number > entitled_to.get(key, 0) and (key in behind or needs_space(ready)):
                behind.add(key)
                now, later = split_ready(ready)
                held.append((replica, later))
                if now is not None:
                    passing.append((replica, now))
            else:
                passing.append((replica, ready))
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
        """Runs `work` in a thread, then `done` on the loop; or both at once if the disk is fast and idle.

        `began_ns`: when the writes began that it syncs. `synced`: its duration says how fast the disk is. `others`: other
        requests wait at this node, so the loop must not block.
        """
        latency = self.latency
        latency.on_started(began_ns if began_ns >= 0 else self._clock.monotonic_ns())
        fast = self._sync_mean_ns <= self._settings.sync_inline_below_ns and not self.checkpoint_running
        if fast and not others and not latency.hung_recently():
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
            # Before the next group is written: under load there is always one.
            self._run_between_syncs()
            self._ready_queue.schedule_turn()

        self.syncing = True
        self._scheduler.run_blocking(timed, finished)

    def _on_synced(self, batch: list[ReplicaReady], took_ns: int, span: Span) -> None:
        span.end()
        self._sync_mean_ns += (took_ns - self._sync_mean_ns) // 16
        self._observer.synced(took_ns)
        self._on_persisted(batch)
        # Flush now: a leader waits for these promises, and nobody waits for what this turn applies next.
        self._network.flush()

    def _run_between_syncs(self) -> None:
        while self._between_syncs and not self.syncing:
            self._between_syncs.pop(next(iter(self._between_syncs)))()

    def _loosen(self) -> None:
        if not self._closed:
            self.wal.relocate_oldest()

    def _preallocate(self) -> None:
        # The next write reports that there is no room.
        with contextlib.suppress(StorageFull):
            self.wal.preallocate()

    def _report_write(self, group: list[ReplicaReady]) -> None:
        entries = commands = size = 0
        for replica, ready in group:
            entries += len(ready.entries)
            for batch in replica.writes.batches_in(ready.entries):
                commands += sum(request.operation.write_count() for request in batch)
            size += data_bytes_of(ready.entries)
        self._observer.wrote(entries=entries, commands=commands, written_bytes=size)

    def _fsync_span(self, batch: list[ReplicaReady]) -> Span:
        links = [
            span
            for replica, ready in batch
            if replica.traces is not None
            for span in replica.traces.propose_spans(ready.entries)
        ]
        return self._tracer.start(SPAN_FSYNC, links=links) if links else NO_SPAN


def _do_nothing() -> None:
    """Nobody waits for it."""
