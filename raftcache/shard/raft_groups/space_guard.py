"""Watches this node's free disk space and memory, and decides what is refused while either is low.

    free disk     < storage.disk_free_bytes_min   writes are refused and leaderships move away; reads and votes go on
                  < an eighth of that             the log accepts no client data, and memtables are flushed only while they fit
    the log       is full                         as below the minimum; once its reserve is low, deletes are refused too
    free memory   < its reserve                   as below the minimum, until a quarter more is free (hysteresis)
                  < a quarter of that             the log accepts no client data, so that followers stop growing too

The last eighth is kept for checkpoints, which are the only way to free space.

Deleting keys frees pages inside the databases, and seldom disk space. So writes continue as long as the free pages make
up for what the disk lacks. A shard can only use the pages of its own database, so each has its own *room*:

    room = free disk space + free pages of its database - storage.disk_free_bytes_min

A replica on a full disk applies entries more slowly than it can log them, and cannot reject them once they are committed.
So the space that its unapplied entries will take does not count as free.
"""

from contextlib import suppress
from typing import Final

from raftcache.model.ids import ReplicaId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.settings import MIB
from raftcache.statemachine.idempotency.budget import IdempotencyBudget
from raftcache.statemachine.tables.namespaces import UNLIMITED
from raftcache.statemachine.write_back import STORE_RECORDS
from raftcache.storage.state.engine import StateLost

PAGE_BYTES_PER_BYTE: Final = 2
"""New data takes up to twice its size, because its pages may be half empty."""
RECORD_PAGE_BYTES: Final = 12 << 10
"""Writing even a small record to a large database can take two new pages, and a third for its leaf of the Merkle tree."""
RECORD_COMMIT_BYTES: Final = 1 << 10
"""A record's share of the branch pages and the free list, which each commit of about 24 records writes again."""
STARVED_DIVISOR: Final = 8
"""This fraction of `storage.disk_free_bytes_min` is kept for checkpoints."""
AMPLE_BYTES: Final = 8 << 30
"""With this much usable disk space any command fits, so the free pages of the databases need not be counted."""


def is_disk_starved(env: Env) -> bool:
    """Returns whether the free disk space is down to the part that is kept for checkpoints."""
    return env.disk_free() < env.settings.storage.disk_free_bytes_min // STARVED_DIVISOR


def margin_bytes(env: Env) -> int:
    """Returns the disk space that large deletes and snapshots leave free. They may use the rest of the reserve, because
    they free space afterwards. Below this margin, the next log segment could make `is_disk_starved` true.
    """
    return env.settings.storage.disk_free_bytes_min // 4


def start_bytes(env: Env) -> int:
    """Returns the disk space that even a checkpoint leaves free, because a start may need a small log segment."""
    return env.settings.storage.disk_free_bytes_min // 48


def usable_bytes(env: Env) -> int:
    """Returns the free disk space in bytes beyond `storage.disk_free_bytes_min`, or 0 if there is none."""
    return max(0, env.disk_free() - env.settings.storage.disk_free_bytes_min)


def copied_page_bytes(replica: Replica, records: int) -> int:
    """Returns the most bytes of existing pages that the replica's database copies in order to change so many records."""
    return min(RECORD_PAGE_BYTES * records, replica.space.state_bytes) + RECORD_COMMIT_BYTES * records


def flush_bytes_max(replica: Replica) -> int:
    """Returns the most bytes of pages that it takes to write the replica's memtable."""
    if replica.machine is None:
        return 0
    write_back = replica.machine.write_back
    return PAGE_BYTES_PER_BYTE * write_back.unstored_bytes + copied_page_bytes(replica, write_back.unstored_records)


def flush_fits(env: Env, replica: Replica) -> bool:
    """Returns whether the replica's whole memtable can be written, and the node could still start afterwards."""
    return _pages_fit(env, replica, flush_bytes_max(replica))


def has_room_to_flush(env: Env, replica: Replica) -> bool:
    """Returns whether the next slice of the replica's memtable may be written. A failed write would lose its state.

    The rest of the memtable need not be sure to fit, because adjacent records take far less than `flush_bytes_max`.
    """
    if not is_disk_starved(env) or replica.machine is None:
        return True
    write_back = replica.machine.write_back
    copied_bytes = copied_page_bytes(replica, min(write_back.unstored_records, STORE_RECORDS))
    return _pages_fit(env, replica, copied_bytes + write_back.unstored_bytes)  # One record may have all these bytes.


def is_out_of_room(env: Env, room_bytes: int) -> bool:
    """Returns whether a shard with this room must reject writes, even if its node still accepts those of other shards."""
    return room_bytes < -(env.settings.storage.disk_free_bytes_min // 2)


def _pages_fit(env: Env, replica: Replica, size_bytes: int) -> bool:
    spare = env.disk_free() - start_bytes(env)
    return spare > 0 and size_bytes <= spare + _reusable_bytes(replica)


def _reusable_bytes(replica: Replica, *, after_checkpoint: bool = False) -> int:
    with suppress(StateLost):  # The replica meets the same error at its next step.
        return replica.state.pages.reusable_bytes(after_checkpoint=after_checkpoint)
    return 0


class SpaceGuard:
    """Says whether this node must refuse writes and deletes. There is one per node, used only on the event loop."""

    def __init__(self, env: Env, registry: ReplicaRegistry, log: LogWriter) -> None:
        self.write_refusal = ""
        """Why this node refuses writes (its disk or memory is full), or "" while it accepts them."""
        self.disk_low = self.memory_low = ""
        """The error messages for a full disk and for full memory. Each is "" while there is enough space."""
        self.refuses_deletes = False
        """Whether this node refuses even deletes, because the log has used up the space that it reserves for them."""
        self._env = env
        self._idempotency_budget = IdempotencyBudget()
        self._registry = registry
        self._replicas = registry.replicas
        self._log = log
        self._disk_starved = ""
        self._unapplied_bytes = 0
        """The disk space that the committed but unapplied entries may take, beyond the free pages of their databases."""
        self.reusable_bytes: dict[ShardId, int] = {}
        """The bytes of free pages in each shard's database after its next checkpoint. It is empty above `AMPLE_BYTES`."""
        self._shard_refusals: dict[ShardId, str] = {}

    def growth_refusal(self, replica: Replica) -> str:
        """Returns why the shard that `replica` leads refuses writes that add data, or "" if it accepts them."""
        refusal = self.write_refusal or replica.space.local_refusal or replica.space.quorum_refusal
        return refusal or self._shard_refusals.get(replica.shard, "")

    def spare_bytes(self) -> int:
        """Returns the free disk space minus `storage.disk_free_bytes_min`, which is negative on a full disk."""
        return self._env.disk_free() - self._unapplied_bytes - self._env.settings.storage.disk_free_bytes_min

    def room_bytes(self, shard: ShardId) -> int:
        """Returns the room of a shard on this node."""
        return self.spare_bytes() + self.reusable_bytes.get(shard, 0)

    def blocked_replicas(self) -> dict[ReplicaId, int]:
        """Returns the replicas whose next entries the full disk does not accept. Each maps to the size of the largest
        snapshot that could replace its database and leave the disk's reserve free.
        """
        blocked = self._log.held_back & self._replicas.keys() if self.disk_low else set()
        spare = self.spare_bytes() + self._unapplied_bytes  # The snapshot replaces those entries.
        return {key: spare + self._replicas[key].state.files.file_bytes() for key in sorted(blocked)}

    def snapshot_rooms(self) -> dict[ShardId, int]:
        """Returns the shards whose replicas here have no state. Each maps to the size of the largest snapshot that
        would leave the disk's reserve free, in place of the files that the replica has now.
        """
        return {
            each.shard: self.spare_bytes() + each.state.files.file_bytes() + each.state.state_copies.draft_bytes()
            for each in self._replicas.values()
            if each.has_lost_state
        }

    def delete_refusal(self, replica: Replica) -> str:
        """Returns why the leader `replica` must refuse even deletes, or "" if it may propose them."""
        return (
            (self.write_refusal or replica.space.quorum_refusal)
            if self.refuses_deletes or replica.space.refuses_deletes
            else ""
        )

    def free_bytes(self) -> int:
        """Returns how many more bytes this node can store before it refuses writes, or 0 if it refuses them now."""
        return 0 if self.write_refusal else usable_bytes(self._env)

    def tick(self) -> None:
        """Makes the node refuse writes as soon as its memory or disk space runs low. The periodic `check_disk` would
        come too late, because a fast client can use up the remaining space in a second.
        """
        self._count_unapplied()
        if self.spare_bytes() < 0 and not self._disk_starved:
            self.check_disk()
        else:
            self.check_memory()

    def check_disk(self) -> None:
        """Measures the free disk space and memory, and starts or stops refusing writes. It is called once a second."""
        env, log = self._env, self._log
        self._count_unapplied()
        free, floor = max(0, env.disk_free() - self._unapplied_bytes), env.settings.storage.disk_free_bytes_min
        self._disk_starved = f"{free} bytes are free" if free < floor // STARVED_DIVISOR else ""
        # A log that refuses entries only for lack of memory says nothing about the disk.
        low = ("" if log.full_reason == log.starved_reason else log.full_reason) or (
            "the log has no free space" if log.wal.full else ""
        )
        log.saves_space = not self._disk_starved and free < 2 * floor
        self._count_free_pages(free - floor)
        if not low and free < floor and not self._can_reuse_pages(free):
            low = f"{free // MIB} MiB are free, less than storage.disk_free_bytes_min ({floor / MIB:.0f} MiB)"
        self.refuses_deletes = bool(low) and log.wal.is_low_on_space
        if low and not self.disk_low:
            self.disk_low = f"the disk of this node is full: {low}; writes are rejected until space is freed"
            env.observer.event("disk_low", reason=self.disk_low)
        elif not low and self.disk_low:
            self.disk_low = ""
            env.observer.event("disk_recovered")
        self._limit_idempotency_keys()
        self.check_memory()

    def _count_unapplied(self) -> None:
        logged = unwritten = 0
        for replica in self._registry.active.values():
            applied, commit = replica.raft.applied, replica.raft.commit
            if replica.machine is not None and applied < commit:
                size = PAGE_BYTES_PER_BYTE * replica.log.bytes_between(applied, commit)
                logged += max(0, size - self.reusable_bytes.get(replica.shard, 0))
                unwritten += PAGE_BYTES_PER_BYTE * self._log.unwritten_bytes(replica, upto=commit)
        # Entries that wait for the log must not keep it closed once the whole reserve is free, or they would wait for ever.
        floor = self._env.settings.storage.disk_free_bytes_min
        self._unapplied_bytes = logged + min(unwritten, floor - floor // STARVED_DIVISOR)

    def _limit_idempotency_keys(self) -> None:
        """Gives the idempotency keys of all shards together an eighth of the room for databases, and at most a third of
        the memory's size, for their index. No quota counts them, so they could otherwise displace the keys of caches.
        """
        env, replicas = self._env, self._replicas.values()
        indexes = {each: each.machine.table.idempotency.index for each in replicas if each.machine and each.is_open}
        room = (usable_bytes(env) + sum([each.space.state_bytes for each in indexes])) // 8
        self._idempotency_budget.bytes_max = min(
            max(room, env.settings.storage.memtable_bytes), env.settings.limits.memory_bytes_max // 3 or UNLIMITED
        )
        self._idempotency_budget.track(set(indexes.values()))
        for replica in indexes:
            replica.writes.idempotency_budget = self._idempotency_budget

    def _count_free_pages(self, spare_bytes: int) -> None:
        """Renews `reusable_bytes`, and finds the shards that are out of room."""
        replicas = self._replicas.values() if spare_bytes < AMPLE_BYTES else ()
        self.reusable_bytes = {each.shard: _reusable_bytes(each, after_checkpoint=True) for each in replicas}
        self._shard_refusals = {
            shard: f"the disk of this node is full, and shard {shard} has no free pages: delete some of its keys"
            for shard, reusable in self.reusable_bytes.items()
            if is_out_of_room(self._env, spare_bytes + reusable)
        }

    def _can_reuse_pages(self, free: int) -> bool:
        """Returns whether the databases have enough free pages for writes to go on with only `free` bytes of disk."""
        floor = self._env.settings.storage.disk_free_bytes_min
        # The margin is for the few pages that even an idle database releases at each checkpoint.
        return not self._disk_starved and free + sum(self.reusable_bytes.values()) >= floor + floor // 64

    def check_memory(self) -> None:
        """Measures the free memory, and starts or stops refusing writes."""
        env = self._env
        free, reserve = env.memory_free(), env.settings.memory_reserve_bytes
        if free < reserve and not self.memory_low:
            self.memory_low = (
                f"the memory of this node is full: less than {reserve // MIB} MiB are left; writes are rejected until "
                "memory is freed: raise limits.memory_bytes_max or the container's limit, or move shards or clients "
                "to other nodes"
            )
            env.observer.event("memory_low", reason=self.memory_low)
        elif self.memory_low and free >= reserve + reserve // 4:
            self.memory_low = ""
            env.observer.event("memory_recovered")
        self.write_refusal = self.disk_low or self.memory_low
        self._log.starved_reason = self._disk_starved or (self.memory_low if free < reserve // 4 else "")
