"""The node's log: one write and one fdatasync for everything that a turn wants durable, of all replicas.

    Ready, Ready, ... ──add──► group ──persist──► write, fdatasync ──► `persisted`: only now may promises leave

Rules of this file:
- at most one fdatasync is in flight. What comes meanwhile gathers in the group and goes with the next one;
- the `Ready`s of a replica are persisted in the order in which they were taken;
- the sync runs on the event loop if the disk is fast (running mean) and no other request waits at this node, because the loop
  takes in no requests while it syncs. Otherwise it runs in a thread;
- it also runs in a thread while a checkpoint is written (some syncs then take fifty times the mean), and for as long as
  `LogDelay` remembers that the disk hung: a hanging sync on the loop would stop the whole node;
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
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.log_latency import LogDelay
from raftcache.shard.raft_groups.log_reserve import (
    Taken,
    backlogged,
    divided,
    entitled,
    needs_room,
    without_old_promises,
)
from raftcache.shard.raft_groups.ready_queue import Agenda
from raftcache.shard.replica.pending_requests import Requests
from raftcache.shard.replica.replica import Replica
from raftcache.storage.wal.wal import ReplicaWrite, Wal
from raftcache.telemetry.names import SPAN_FSYNC
from raftcache.telemetry.tracing import NO_SPAN, Span

READIES_HELD_MAX = 10_000
"""While the log is full, each replica still yields some ten `Ready`s a second, of a few hundred bytes each. Beyond this many,
promises are dropped, as if the network had lost them."""


class NodeLog:
    """See the module. Everything is called on the loop."""

    def __init__(
        self,
        surroundings: Surroundings,
        wal: Wal,
        agenda: Agenda,
        requests: Requests,
        *,
        persisted: Callable[[list[Taken]], None],
    ) -> None:
        """`persisted` is called with what has become durable."""
        settings = surroundings.settings
        self.full = ""
        """Why the log refuses entries now; empty while it takes them."""
        self.starved = ""
        """Why the log should behave as if it were full, though it is not; set by `DiskRoom`."""
        self.syncing = False
        """A thread is writing or syncing the log: nobody else may touch it."""
        self.delay = LogDelay(
            surroundings.clock,
            hang_ns=settings.election_timeout_ticks * settings.tick_ns // 2,
            cpu_ns=surroundings.cpu_ns,
        )
        self.beside_checkpoint = False
        """A checkpoint is being written; set by `Checkpointing`."""
        self.backlogged: set[ReplicaId] = set()
        """Followers that take no further entries, because too many wait for the disk. Their leaders send them again later."""
        self.wal = wal
        self._settings = settings
        self._scheduler = surroundings.scheduler
        self._clock = surroundings.clock
        self._observer = surroundings.observer
        self._tracer = surroundings.tracer
        self._network = surroundings.network
        self._agenda = agenda
        self._requests = requests
        self._persisted = persisted
        self._group: list[Taken] = []
        self._side_writes: dict[ReplicaId, ReplicaWrite] = {}
        """Compactions that go with the next write; only the newest of each replica."""
        self._between: dict[str, Callable[[], None]] = {}
        """What runs between two syncs, by name: only the newest action of a name."""
        self._sync_mean_ns = 0
        self._making_spare = self._closed = False
        self._was_full = False
        """The log was full at the last attempt, and that has been reported."""

    # --- What is to become durable ------------------------------------------------------------------------------------

    def add(self, replica: Replica, ready: Ready) -> None:
        """Takes a `Ready` whose messages left; `persisted` is called with it."""
        if not ready.must_sync and not ready.messages_after_persist:
            return
        if len(self._group) >= READIES_HELD_MAX and not ready.must_sync:
            return
        self._group.append((replica, ready))

    def drop(self, replica: Replica) -> None:
        """Forgets what the replica wanted persisted and was not written yet: it has stopped, or is gone."""
        self._group = [(other, ready) for other, ready in self._group if other is not replica]

    def write_later(self, write: ReplicaWrite) -> None:
        """Writes a compaction with the next sync. No promise waits for it, and a later one of the replica replaces it."""
        self._side_writes[write.replica] = write

    def cut_at_damage(self, replica_id: ReplicaId) -> None:
        """See `Wal.cut_at_damage`; between two syncs. A compaction that waits may name entries that go."""
        self._side_writes.pop(replica_id, None)
        self.wal.cut_at_damage(replica_id)

    def between_syncs(self, name: str, action: Callable[[], None]) -> None:
        """Runs `action` at the end of a turn, when nothing else uses the log. A later action of the same `name` replaces it."""
        if not self._closed:
            self._between[name] = action
            self._agenda.wake()

    def alone(self, name: str, work: Callable[[], None], done: Callable[[], None]) -> None:
        """The same for `work` that waits for the disk: it runs in a thread, then `done` on the loop."""
        self.between_syncs(name, partial(self._off_loop, work, done, others=True))

    def close(self) -> None:
        """Stops writing. A sync that has ended in its thread may still report on the loop; that does nothing."""
        self._group.clear()
        self._between.clear()
        self._closed = True

    # --- The turn -----------------------------------------------------------------------------------------------------

    def persist(self) -> None:
        """Begins to make the group durable. While a sync is in flight, the group waits for the next one."""
        if self.syncing or not (self._group or self._side_writes):
            return
        if self.wal.needs_spare:
            self._off_loop(self._preallocate, _nothing, others=True)
            return
        group, self._group = self._group, []
        began_ns, wrote = self._clock.monotonic_ns(), False
        self.full = self.full or self.starved
        if not self.full:
            side, self._side_writes = self._side_writes, {}
            try:
                wrote = self._write([*side.values()], group)
                self._was_full = self._was_full and not wrote
            except StorageFull as full:
                if not self._was_full:
                    self._observer.event("disk_low", reason=full.message)
                self.full, self._was_full = full.message, True
                self._side_writes = side | self._side_writes
        if self.full:
            group, wrote = self._write_what_fits(group)
        if not wrote:
            self._persisted(group)
            return
        span = self._fsync_span(group) if self._tracer.active else NO_SPAN
        took_ns = 0

        def sync() -> None:
            # Timed in the thread: the way back to a busy loop would make a fast disk look slow for ever.
            nonlocal took_ns
            started_ns = self._clock.monotonic_ns()
            self.wal.sync()
            took_ns = self._clock.monotonic_ns() - started_ns

        proposed = sum(len(batch) for replica, ready in group for batch in replica.writes.proposed_in(ready.entries))
        others = len(self._requests) > proposed
        self._off_loop(sync, lambda: self._synced(group, took_ns, span), began_ns=began_ns, synced=True, others=others)

    def finish_turn(self) -> None:
        """Persists what the last round left, and runs what waits for the moment between two syncs."""
        self.persist()
        self._run_between()

    def tick(self) -> None:
        """Prepares the next segment, and tries a full log again."""
        self.backlogged = backlogged(self._group, self._settings.backlog_bytes_max)
        if self.full and not self.syncing:
            self._retry()
        if self.wal.wants_spare and not self._making_spare:
            self._making_spare = True
            self._scheduler.run_blocking(self._preallocate, self._on_spare)

    def _retry(self) -> None:
        """Writes the compactions first: they are small and free the room."""
        side, self._side_writes = self._side_writes, {}
        try:
            self.wal.write([*side.values()], last_room=True)
        except StorageFull:
            self._side_writes = side | self._side_writes
        self.full = ""
        self._agenda.wake()

    def _on_spare(self) -> None:
        self._making_spare = False

    def keep_house(self) -> None:
        """Once a second: deletes segments that nobody needs, and marks the last batch as synced.

        After a slow sync the mark is written even if nothing changed: an idle node would never learn that its disk has recovered.
        """
        self.between_syncs("collect", lambda: self._off_loop(self.wal.collect, self._loosen))
        slow = self.delay.slow()
        mark = partial(self.wal.mark_synced, anyway=slow)
        self.between_syncs("mark", lambda: self._off_loop(mark, _nothing, synced=slow))

    # --- Inside -------------------------------------------------------------------------------------------------------

    def _write(self, side: list[ReplicaWrite], group: list[Taken]) -> bool:
        """Writes the group; False if there was nothing to write. Raises: `StorageFull`, with nothing written."""
        writes = list(side)
        for replica, ready in group:
            snapshot = None if ready.snapshot_keeps_log else ready.snapshot
            if ready.entries or ready.hard_state is not None or snapshot is not None:
                writes.append(ReplicaWrite(replica.replica_id, ready.entries, ready.hard_state, snapshot=snapshot))
        if not writes:
            return False
        # The leader sends while it writes; it counts itself only when durable (thesis §10.2.1).
        self._network.flush()
        self.wal.write(writes, last_room=bool(self.full))
        self._observe(group)
        return True

    def _write_what_fits(self, group: list[Taken]) -> tuple[list[Taken], bool]:
        """Writes what still fits into a full log. Returns the part of the group that passed, and whether anything was written."""
        passing = self._hold_back(group, self.wal.room_bytes)
        try:
            return passing, self._write([], passing)
        except StorageFull:
            # The last room is in two pieces, and an entry fits into neither.
            passing = self._hold_back(passing, 0)
            return passing, self._write([], passing)

    def _hold_back(self, group: list[Taken], room_bytes: int) -> list[Taken]:
        """Keeps for later the entries that find no room, and the promises that speak of them; returns the rest."""
        entitled_to = entitled(group, room_bytes)
        passing: list[Taken] = []
        held: list[Taken] = []
        behind: set[ReplicaId] = set()
        for replica, ready in group:
            key = replica.replica_id
            if ready.number > entitled_to.get(key, 0) and (key in behind or needs_room(ready)):
                behind.add(key)
                now, later = divided(ready)
                held.append((replica, later))
                if now is not None:
                    passing.append((replica, now))
            else:
                passing.append((replica, ready))
        self._group = without_old_promises(held) + self._group
        return passing

    def _off_loop(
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
        delay = self.delay
        delay.began(began_ns if began_ns >= 0 else self._clock.monotonic_ns())
        fast = self._sync_mean_ns <= self._settings.sync_inline_below_ns and not self.beside_checkpoint
        if fast and not others and not delay.hung_lately():
            work()
            delay.ended(synced=synced)
            done()
            return

        def timed() -> None:
            work()
            delay.ended(synced=synced)

        def finished() -> None:
            self.syncing = False
            done()
            # Before the next group is written: under load there is always one.
            self._run_between()
            self._agenda.wake()

        self.syncing = True
        self._scheduler.run_blocking(timed, finished)

    def _synced(self, group: list[Taken], took_ns: int, span: Span) -> None:
        span.end()
        self._sync_mean_ns += (took_ns - self._sync_mean_ns) // 16
        self._observer.synced(took_ns)
        self._persisted(group)
        # Flush now: a leader waits for these promises, and nobody waits for what this turn applies next.
        self._network.flush()

    def _run_between(self) -> None:
        while self._between and not self.syncing:
            self._between.pop(next(iter(self._between)))()

    def _loosen(self) -> None:
        if not self._closed:
            self.wal.loosen()

    def _preallocate(self) -> None:
        # The next write reports that there is no room.
        with contextlib.suppress(StorageFull):
            self.wal.preallocate()

    def _observe(self, group: list[Taken]) -> None:
        entries = commands = size = 0
        for replica, ready in group:
            entries += len(ready.entries)
            for batch in replica.writes.proposed_in(ready.entries):
                commands += sum(request.operation.write_count() for request in batch)
            size += data_bytes_of(ready.entries)
        self._observer.wrote(entries=entries, commands=commands, written_bytes=size)

    def _fsync_span(self, group: list[Taken]) -> Span:
        links = [
            span
            for replica, ready in group
            if replica.traces is not None
            for span in replica.traces.recorded(ready.entries)
        ]
        return self._tracer.start(SPAN_FSYNC, links=links) if links else NO_SPAN


def _nothing() -> None:
    """Nobody waits for it."""
