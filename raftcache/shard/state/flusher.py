"""The live states of a node: recent writes reach LMDB in slices, misses get their fingerprints, and space is watched.

    apply ──► memtable ──too much memory, or a checkpoint is due──► frozen ──slices, with I/O in between──► LMDB

Rules of this file:
- a slice takes about half a millisecond, and one state is stored at a time;
- for each byte that an apply adds, two are stored. So memory stays below `memtable_bytes`, whatever clients send;
- a range of removed keys is stored soon, because scans pass over each of them: a client that takes the first key again and again
  would hold the event loop for a second. Scattered removals, as by expiry and eviction, wait like puts: they cost a scan little,
  and stored a thousand at a time each would cost a page of its own;
- without room on the disk nothing is stored: a commit would fail and cost the state, and with it the vote. Little waits in memory,
  because the log takes no clients' data then.
"""

from collections.abc import Callable

from raftcache.ids import ReplicaId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import is_disk_starved
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import STORE_RECORDS, StateMachine

CHECK_SPACE_EVERY_TICKS = 10
"""Each state that was stored is checked as well."""
RECOUNT_EVERY_TICKS = 50
"""While replicas sleep, the running total of the memtables is corrected so often: states are replaced, and leave."""
FINGERPRINTS_PER_TICK = 2
"""Steps of `StateMachine.extend_fingerprints`, of about a millisecond each: a million keys take 13 s after their state is loaded."""
EXPIRIES_PER_TICK = 4
"""The same of `ExpiryIndex.extend`: a million keys take 50 s."""
STATE_FULL_PERCENT = 90
STATE_RESUME_PERCENT = 85
"""Of `storage.map_bytes`: writes stop at 90 % and resume at 85 % (hysteresis). The rest is for accepted writes (`config.rules`
compares the two), for deletes, which write too, and for pages that a checkpoint pins."""
PAGES_PER_RECORD = 2
"""LMDB's pages are half full at worst, and a large record may take twice its size."""
FREE_SPACE_DIVISOR = 8
"""A memtable holds at most this part of the room that its state has left."""
DEBT_BYTES = 64 << 10
DEBT_RECORDS = 192
"""A debt of several slices holds the event loop anyway, so they share a commit. Their pages take less than a megabyte."""
REMOVED_KEYS_MAX = 1024
"""Of one memtable. A scan passes over so many in half a millisecond."""
REMOVED_TOGETHER_MAX = 256
"""Below it removals count as scattered: a scan passes over 16 at most for each key that it finds."""


class Flusher:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle) -> None:
        self._env = env
        self._replicas = registry.replicas
        self._active = registry.active
        self._lifecycle = lifecycle
        self._ticks = 0
        self._unstored_bytes = 0
        """Of all memtables."""
        self._owed_bytes = 0
        """To be stored in the next slices, because an apply brought half as much."""
        self._storing: dict[ReplicaId, Replica] = {}
        """Replicas with frozen records, in the order in which they are stored."""
        self._flush_callbacks: dict[ReplicaId, list[Callable[[], None]]] = {}
        """Whom to tell when a state is stored whole."""
        self._scheduled = False

    def tick(self) -> None:
        """Does what is due, for a few milliseconds at most: there may be many shards."""
        self._ticks += 1
        fingerprints_left, expiries_left = FINGERPRINTS_PER_TICK, EXPIRIES_PER_TICK
        unstored_bytes = 0
        replicas = self._active if self._ticks % RECOUNT_EVERY_TICKS else self._replicas
        whole = len(replicas) == len(self._replicas)
        for replica in list(replicas.values()):
            machine = replica.machine
            if replica.stopped or machine is None:
                continue
            unstored_bytes += machine.unstored_bytes
            try:
                if self._ticks % CHECK_SPACE_EVERY_TICKS == 0 and not replica.is_quiesced:
                    self._check_space(replica)
                if fingerprints_left and not machine.checks_all_misses:
                    fingerprints_left -= 1
                    machine.extend_fingerprints()
                while expiries_left and not machine.expiries.complete:
                    expiries_left -= 1
                    machine.expiries.extend()
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
        if whole:
            self._unstored_bytes = unstored_bytes
        self._schedule_slice()

    def on_applied(self, replica: Replica, before_bytes: int) -> None:
        """After an apply, which found `before_bytes` in the memtable. Raises: `StateLost`."""
        machine = replica.machine
        assert machine is not None, f"replica {replica.replica_id} applied without a state"
        if not replica.room_bytes:
            self._check_space(replica)
        unstored_bytes = machine.unstored_bytes
        grown = unstored_bytes - before_bytes
        self._unstored_bytes += grown
        if self._storing:
            self._owed_bytes += max(0, 2 * grown)
        elif self._unstored_bytes >= self._env.settings.memtable_bytes:
            self._store(self._with_largest_memtable())
        emptied = machine.unstored_removals >= REMOVED_KEYS_MAX and machine.removed_together >= REMOVED_TOGETHER_MAX
        if unstored_bytes * FREE_SPACE_DIVISOR >= replica.room_bytes or emptied:
            self._store(replica)

    def flush(self, replica: Replica, then: Callable[[], None]) -> None:
        """Stores the whole state as it will be at some moment; calls `then` when it is done, and in any case. The replica's
        `machine.flushed` says which state that is; it is None where this failed. A second caller joins the flush in progress."""
        assert replica.machine is not None, f"replica {replica.replica_id} has no state to flush"
        self._flush_callbacks.setdefault(replica.replica_id, []).append(then)
        machine = replica.machine
        if not machine.storing:
            self._begin(replica, machine.begin_storing if machine.mid_entry else machine.begin_flush)

    def close(self) -> None:
        """Ends the slices. The owner stores each state whole."""
        self._storing.clear()
        self._flush_callbacks.clear()

    # --- Slices -------------------------------------------------------------------------------------------------------

    def _with_largest_memtable(self) -> Replica:
        states = [each for each in self._replicas.values() if each.machine is not None and not each.stopped]
        return max(states, key=lambda each: each.machine.unstored_bytes if each.machine is not None else 0)

    def _store(self, replica: Replica) -> None:
        """Begins to store the recent records of a state."""
        if replica.replica_id not in self._storing and replica.machine is not None:
            self._begin(replica, replica.machine.begin_storing)

    def _begin(self, replica: Replica, begin: Callable[[], None]) -> None:
        """Puts a state in the queue. An error is that state's own, whoever wanted it to be stored."""
        self._storing[replica.replica_id] = replica
        try:
            begin()
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(replica, error)
        self._schedule_slice()

    def _schedule_slice(self) -> None:
        if not self._storing or is_disk_starved(self._env):
            # Paid later, all at once, the debt would hold up the event loop.
            self._owed_bytes = 0
        elif not self._scheduled:
            self._scheduled = True
            self._env.scheduler.call_soon(self._store_slice)

    def _store_slice(self) -> None:
        """One slice; more only where applies bring more than one slice stores."""
        self._scheduled = False
        if not self._storing or is_disk_starved(self._env):
            return
        replica = next(iter(self._storing.values()))
        machine = replica.machine
        if machine is None or replica.stopped or self._replicas.get(replica.replica_id) is not replica:
            self._end(replica)
        else:
            try:
                while machine.storing:
                    started_ns = self._env.clock.monotonic_ns()
                    stored_bytes = machine.store_some(DEBT_RECORDS if self._owed_bytes > DEBT_BYTES else STORE_RECORDS)
                    replica.state.flush()
                    self._env.observer.flushed(self._env.clock.monotonic_ns() - started_ns)
                    self._unstored_bytes -= stored_bytes
                    self._owed_bytes -= stored_bytes
                    if self._owed_bytes <= 0:
                        self._owed_bytes = 0
                        break
                if not machine.storing:
                    self._check_space(replica)
                    if replica.replica_id in self._flush_callbacks and machine.flushed is None:
                        self._flush_between_entries(replica, machine)
                    else:
                        self._end(replica)
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
        self._schedule_slice()

    def _flush_between_entries(self, replica: Replica, machine: StateMachine) -> None:
        """Begins to flush the replica's memtable, unless it is in the middle of an entry.

        In that case the replica goes to the end of the queue. If the memtables are over their limit, the largest one
        starts to be stored meanwhile.
        """
        replica.flush_waits = machine.mid_entry
        if not machine.mid_entry:
            machine.begin_flush()
            return
        self._storing[replica.replica_id] = self._storing.pop(replica.replica_id)
        if self._unstored_bytes >= self._env.settings.memtable_bytes:
            # While the queue is not empty, `on_applied` leaves it to the slices to bound the memory.
            largest = self._with_largest_memtable()
            if largest is replica:
                machine.begin_storing()
            else:
                self._store(largest)

    def _end(self, replica: Replica) -> None:
        replica.flush_waits = False
        self._storing.pop(replica.replica_id, None)
        for then in self._flush_callbacks.pop(replica.replica_id, []):
            then()

    # --- Space --------------------------------------------------------------------------------------------------------

    def _check_space(self, replica: Replica) -> None:
        """Near the limit of its map, the leader refuses what adds to the state. It keeps the leadership, because the other
        replicas hold the same records. Raises: `StateLost`."""
        machine, observer = replica.machine, self._env.observer
        assert machine is not None, f"replica {replica.replica_id} has no state to measure"
        stored, limit = replica.state.space()
        taken = stored + PAGES_PER_RECORD * machine.unstored_bytes
        replica.state_bytes = stored
        replica.room_bytes = max(1, limit - taken) if limit else 1 << 62
        full = taken * 100 >= limit * (STATE_RESUME_PERCENT if replica.full else STATE_FULL_PERCENT) if limit else False
        if full and machine.unstored_bytes:
            # Stored, the records may take less than this estimate.
            self._store(replica)
        if full and not replica.full:
            replica.full = (
                f"the state of shard {replica.shard} takes {taken} bytes, near storage.map_bytes ({limit}): delete keys, "
                "start the nodes with more, or let a namespace evict: `raftcache namespace set default --max-bytes SIZE --evict lru`"
            )
            observer.event("state_full", shard=replica.shard, reason=replica.full)
        elif replica.full and not full:
            replica.full = ""
            observer.event("state_has_room", shard=replica.shard)
