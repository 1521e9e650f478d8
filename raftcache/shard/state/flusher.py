"""Writes the memtables of a node's replicas to LMDB in short slices, and watches their free space.

    apply ──► memtable ──too much memory, or a checkpoint is due──► frozen ──slices, with I/O in between──► LMDB

Rules of this file:
- a slice takes about half a millisecond, and one state is written at a time;
- for each byte that an apply adds, two are written. If the disk is too slow for that, applying waits. So memory stays
  near `memtable_bytes`, whatever clients send;
- a range of removed keys is written soon, because scans pass over each of them: a client that takes the first key again
  and again would block the event loop for a second. Scattered removals, as by expiry and eviction, wait like puts. They
  cost a scan little, and written a thousand at a time each would cost a page of its own;
- a memtable that consists mostly of writes to cold pages is written early, while the pages that these writes have
  loaded are still cached. A full memtable of small records needs more pages than a small node can cache, so each would
  be read twice. A memtable of hot keys stays, because writing it often would cost more than the reads that it saves;
- segments of idempotency keys are written early and alone, or they would push often written keys out of memory;
- on a nearly full disk, writing stops before a slice that might not fit, because a failed commit would destroy the
  state. `checkpoint_space` keeps memtables so small that this rarely happens.
"""

from collections.abc import Callable
from functools import partial

from raftcache.flow_control.time_budget import TimeBudget
from raftcache.model.ids import ReplicaId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import has_room_to_flush, is_disk_starved
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.write_back import STORE_RECORDS

CHECK_SPACE_EVERY_TICKS = 10
"""How often each active replica's LMDB map is checked for free space, besides after each written memtable."""
RECOUNT_EVERY_TICKS = 50
"""The ticks between two recounts of the total size of all memtables; other ticks skip quiesced replicas. A recount
corrects the running total, which drifts when a replica's state is replaced or removed.
"""
STATE_FULL_PERCENT = 90
"""Writes stop when a state takes this percentage of `storage.shard_bytes_max`. The rest is for accepted writes
(`config.rules` checks that it suffices), for deletes, which also write pages, and for pages that a checkpoint retains.
"""
STATE_RESUME_PERCENT = 85
"""A replica that has stopped writes for lack of space resumes them once its state is below this percentage of
`storage.shard_bytes_max` (hysteresis).
"""
PAGES_PER_RECORD = 2
"""How much a record may grow in LMDB: pages are half full at worst, and a large record may take twice its size."""
FREE_SPACE_DIVISOR = 8
"""A memtable is written once its size reaches `1 / FREE_SPACE_DIVISOR` of the free space in the replica's LMDB map."""
BACKLOG_BYTES = 64 << 10
"""When the flusher lags behind applied writes by more than this many bytes, its slices grow to `BACKLOG_RECORDS`."""
BACKLOG_RECORDS = 192
"""The records per slice while the flusher has a backlog. One large slice takes the place of several small ones that
would run back to back, and needs only one LMDB commit. Its pages take less than a megabyte.
"""
BEHIND_DIVISOR = 4
"""No entry is applied while the flusher lags by more than `storage.memtable_bytes / BEHIND_DIVISOR`."""
REMOVED_KEYS_MAX = 1024
"""A memtable with this many tombstones is flushed early, because a scan takes half a millisecond to skip them. That
does not apply if the tombstones are scattered among live keys.
"""
NEW_SEGMENTS_MAX = 32
"""How many segments of idempotency keys are written together. Their 128 KB take one or two slices."""
COLD_MEMORY_DIVISOR = 16
"""Writes to cold pages are written back once the node has read `1 / COLD_MEMORY_DIVISOR` of its memory since the first.
The page cache has about half of the memory, and each write passes about four pages through it: the leaf, its parent,
and LMDB's copies of both. The remaining margin is for the time that the write-back takes. Writing earlier would copy
more branch pages.
"""
RECORDS_PER_COLD_READ_MAX = 2
"""A memtable is written early only if it has at most this many records for each disk read that its writes needed."""


def _has_emptied_range(machine: StateMachine) -> bool:
    """Returns whether the memtable of `machine` has so many adjacent removed keys that it should be written early."""
    return machine.write_back.unstored_removals >= REMOVED_KEYS_MAX and machine.write_back.has_emptied_range


def _may_begin_flush(replica: Replica, machine: StateMachine) -> bool:
    """Returns whether a flush may begin now. Inside an entry, it may only if the replica is paused for a checkpoint."""
    return not machine.is_paused or replica.space.awaits_checkpoint


class Flusher:
    """Bounds the total memory of this node's memtables, and marks a replica as full when its LMDB map nearly is."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, ready_queue: ReadyQueue
    ) -> None:
        self._env = env
        self._registry = registry
        self._replicas = registry.replicas
        self._lifecycle = lifecycle
        self._ready_queue = ready_queue
        self._unstored_bytes = 0
        """The total size of all memtables on this node."""
        self._backlog_bytes = 0
        """The bytes that the next slices must write to keep up with new writes. It grows by two for each byte added to
        a memtable, so that flushing outpaces the writes.
        """
        self._storing: dict[ReplicaId, Replica] = {}
        """The replicas with frozen memtables, in the order in which they are written."""
        self._flush_callbacks: dict[ReplicaId, list[Callable[[], None]]] = {}
        """For each replica with a requested `flush`, the callbacks to call when it ends."""
        self._scheduled = False
        self._backlog_bytes_max = env.settings.storage.memtable_bytes // BEHIND_DIVISOR
        self._cold_bytes_max = env.settings.limits.memory_bytes_max // COLD_MEMORY_DIVISOR

    @property
    def is_behind(self) -> bool:
        """Whether entries must wait to be applied until more of the memtables is written. They never wait for a
        flusher that has stopped, because it may be waiting for them.
        """
        return self._scheduled and self._backlog_bytes > self._backlog_bytes_max

    @property
    def is_out_of_space(self) -> bool:
        """Whether all flushes wait, because the next slice might not fit on the disk."""
        first = next(iter(self._storing.values()), None)
        return first is not None and self._registry.has_state(first) and not has_room_to_flush(self._env, first)

    def tick(self) -> None:
        """Checks the free space of each replica's state, and continues writing memtables."""
        unstored_bytes = 0
        replicas = self._replicas if self._env.timers.is_due(RECOUNT_EVERY_TICKS) else self._registry.active
        whole = len(replicas) == len(self._replicas)
        for replica in list(replicas.values()):
            machine = replica.machine
            if replica.stopped or machine is None:
                continue
            unstored_bytes += machine.write_back.unstored_bytes
            try:
                if self._env.timers.is_due(CHECK_SPACE_EVERY_TICKS) and not replica.is_quiesced:
                    self._check_space(replica)
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
        if whole:
            self._unstored_bytes = unstored_bytes
        self._schedule_slice()

    def on_applied(self, replica: Replica, before_bytes: int, *, cold_reads: int) -> None:
        """Accounts for entries that the replica has just applied, and starts writing a memtable if memory or space
        calls for it. `before_bytes` is the size of its memtable before the apply, and `cold_reads` the number of disk
        reads that the apply has requested.

        Raises: `StateLost` if its state cannot be read.
        """
        machine = replica.machine
        assert machine is not None, f"replica {replica.replica_id} applied without a state"
        if not replica.space.free_bytes:
            self._check_space(replica)
        unstored_bytes = machine.write_back.unstored_bytes
        grown = unstored_bytes - before_bytes
        self._unstored_bytes += grown
        if self._storing:
            self._backlog_bytes += max(0, 2 * grown)
            # A slice is usually scheduled already. But the slices stop while they wait for an entry or for disk space, and
            # on a full disk this call also keeps the backlog from growing.
            self._schedule_slice()
        elif self._unstored_bytes >= self._env.settings.storage.memtable_bytes:
            self._store(self._with_largest_memtable())
        if cold_reads:
            self._on_cold_writes(replica, machine, cold_reads)
        if unstored_bytes * FREE_SPACE_DIVISOR >= replica.space.free_bytes or _has_emptied_range(machine):
            self._store(replica)
        elif machine.table.idempotency.new_segments >= NEW_SEGMENTS_MAX and not self._storing:
            self._begin(replica, partial(machine.write_back.begin_storing, only_segments=True))

    def on_memtable_changed(self, replica: Replica, before_bytes: int) -> None:
        """Like `on_applied`, but after background work that may have written to the replica's memtable."""
        if replica.machine is not None and replica.machine.write_back.unstored_bytes != before_bytes:
            self.on_applied(replica, before_bytes, cold_reads=0)

    def _on_cold_writes(self, replica: Replica, machine: StateMachine, reads: int) -> None:
        """Counts the disk reads of a replica's writes, and writes its memtable before their pages leave the cache."""
        write_back, read_bytes = machine.write_back, self._env.prefetcher.read_bytes
        if not write_back.cold_reads:
            replica.space.cold_since_bytes = read_bytes
        write_back.cold_reads += reads
        is_due = 0 < self._cold_bytes_max <= read_bytes - replica.space.cold_since_bytes
        if is_due and 0 < write_back.unstored_records <= RECORDS_PER_COLD_READ_MAX * write_back.cold_reads:
            self._store(replica)

    def flush(self, replica: Replica, then: Callable[[], None]) -> None:
        """Starts writing the replica's whole state to LMDB. Entries that it applies in the meantime may be included. A
        second caller joins the flush in progress.

        `then` is called when the flush ends, even if it failed. The replica's `machine.write_back.flushed` then names
        the last entry included, or is None after a failure.
        """
        assert replica.machine is not None, f"replica {replica.replica_id} has no state to flush"
        self._flush_callbacks.setdefault(replica.replica_id, []).append(then)
        machine = replica.machine
        if not machine.write_back.storing:
            may_begin = _may_begin_flush(replica, machine)
            self._begin(replica, machine.begin_flush if may_begin else machine.write_back.begin_storing)

    def close(self) -> None:
        """Stops writing slices, and forgets the callbacks. The caller then flushes each state machine in one piece."""
        self._storing.clear()
        self._flush_callbacks.clear()

    # --- Slices -------------------------------------------------------------------------------------------------------

    def _with_largest_memtable(self) -> Replica:
        """Returns the running replica whose memtable takes the most memory."""
        states = [each for each in self._replicas.values() if each.machine is not None and not each.stopped]
        return max(states, key=lambda each: each.machine.write_back.unstored_bytes if each.machine is not None else 0)

    def _store(self, replica: Replica) -> None:
        """Freezes the replica's memtable and queues it to be written, unless it is queued already."""
        if replica.replica_id not in self._storing and replica.machine is not None:
            self._begin(replica, replica.machine.write_back.begin_storing)

    def _begin(self, replica: Replica, begin: Callable[[], None]) -> None:
        """Queues the replica, and calls `begin` to freeze its memtable. An error affects only that replica."""
        self._storing[replica.replica_id] = replica
        try:
            begin()
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(replica, error)
        self._schedule_slice()

    def _schedule_slice(self) -> None:
        """Schedules the next slice, unless one is scheduled already, nothing is queued, or it might not fit."""
        if not self._storing or self.is_out_of_space:
            # Forget the backlog: writing it later, all at once, would block the event loop.
            self._backlog_bytes = 0
        elif not self._scheduled:
            self._scheduled = True
            self._env.scheduler.call_soon(self._store_slice)

    def _store_slice(self) -> None:
        """Writes one slice of the first queued memtable to LMDB, or more if needed to keep up with new writes."""
        self._scheduled = False
        if not self._storing or self.is_out_of_space:
            return
        replica = next(iter(self._storing.values()))
        machine = replica.machine
        if machine is None or not self._registry.is_running(replica):
            self._end(replica)
        else:
            try:
                if not self._write_back(replica, machine):
                    self._scheduled = True
                    self._env.prefetcher.wait_to_flush(self._store_slice)
                if not machine.write_back.storing:
                    self._check_space(replica)
                    if replica.replica_id in self._flush_callbacks and machine.write_back.flushed is None:
                        self._flush_or_requeue(replica, machine)
                    else:
                        self._end(replica)
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
        if not self._storing or not all(self._waits_for_entry(each) for each in self._storing.values()):
            self._schedule_slice()

    def _write_back(self, replica: Replica, machine: StateMachine) -> bool:
        """Writes slices until the backlog or the turn's time is gone. Returns False if it must wait for pages."""
        budget = TimeBudget(self._env.clock)
        if self._backlog_bytes and is_disk_starved(self._env):
            self._backlog_bytes = 0  # Only one small slice is known to fit.
        while machine.write_back.storing:
            started_ns = self._env.clock.monotonic_ns()
            wanted = BACKLOG_RECORDS if self._backlog_bytes > BACKLOG_BYTES else STORE_RECORDS
            if not (count := machine.write_back.request_pages(wanted)):
                return False
            stored_bytes = machine.write_back.store_some(count)
            replica.state.database.flush()
            self._env.observer.flushed(self._env.clock.monotonic_ns() - started_ns)
            self._unstored_bytes -= stored_bytes
            self._backlog_bytes = max(0, self._backlog_bytes - stored_bytes)
            if not self._backlog_bytes or budget.spent():
                break
        return True

    def _waits_for_entry(self, replica: Replica) -> bool:
        """Returns whether a queued replica has nothing to write, and is parked in the middle of an entry."""
        machine = replica.machine
        is_waiting = machine is not None and machine.is_paused and not machine.write_back.storing
        return is_waiting and replica.replica_id in self._ready_queue.parked and self._registry.is_running(replica)

    def _flush_or_requeue(self, replica: Replica, machine: StateMachine) -> None:
        """Begins to flush the replica's memtable to LMDB. A replica that has to finish an entry first
        goes to the end of the queue instead.

        While it waits, records may still be written back: from its own memtable if that has many adjacent tombstones,
        or else from the largest memtable if all together exceed the node's limit.
        """
        may_begin = _may_begin_flush(replica, machine)
        replica.pause_between_entries(not may_begin)
        if may_begin:
            machine.begin_flush()
            return
        self._storing[replica.replica_id] = self._storing.pop(replica.replica_id)
        if not any(each.machine is not None and each.machine.write_back.storing for each in self._storing.values()):
            # Nothing is being written, so nothing is behind. The debt of a long entry would be paid in one turn.
            self._backlog_bytes = 0
        if _has_emptied_range(machine):
            machine.write_back.begin_storing()
        elif self._unstored_bytes >= self._env.settings.storage.memtable_bytes:
            # While the queue is not empty, `on_applied` leaves it to the slices to bound the memory.
            largest = self._with_largest_memtable()
            if largest.machine is None or not largest.machine.write_back.unstored_bytes:
                self._unstored_bytes = 0  # The total has drifted.
            elif largest is replica:
                machine.write_back.begin_storing()
            else:
                self._store(largest)

    def _end(self, replica: Replica) -> None:
        """Removes the replica from the queue, and calls the callbacks that wait for its flush."""
        replica.pause_between_entries(False)
        self._storing.pop(replica.replica_id, None)
        for then in self._flush_callbacks.pop(replica.replica_id, []):
            then()

    # --- Space --------------------------------------------------------------------------------------------------------

    def _check_space(self, replica: Replica) -> None:
        """Measures how much of its LMDB map the replica's state takes, and marks it as full or not. A full leader
        refuses writes that add data. It keeps its leadership, because the other replicas hold the same records.

        Raises: `StateLost` if its state cannot be read.
        """
        machine, observer = replica.machine, self._env.observer
        assert machine is not None, f"replica {replica.replica_id} has no state to measure"
        stored, limit = replica.state.pages.space()
        taken = stored + PAGES_PER_RECORD * machine.write_back.unstored_bytes
        replica.space.state_bytes = stored
        replica.space.free_bytes = max(1, limit - taken) if limit else 1 << 62
        full_percent = STATE_RESUME_PERCENT if replica.space.local_refusal else STATE_FULL_PERCENT
        full = limit != 0 and taken * 100 >= limit * full_percent
        if full and machine.write_back.unstored_bytes:
            # Once written, the records may take less than this estimate.
            self._store(replica)
        if full and not replica.space.local_refusal:
            replica.space.local_refusal = (
                f"the database of shard {replica.shard} uses {taken} bytes, which is close to storage.shard_bytes_max "
                f"({limit}): delete keys, raise that setting, or enable eviction for a namespace: `raftcache "
                "namespace set default --evict s3fifo`"
            )
            observer.event("state_full", shard=replica.shard, reason=replica.space.local_refusal)
        elif replica.space.local_refusal and not full:
            replica.space.local_refusal = ""
            observer.event("state_space_recovered", shard=replica.shard)
