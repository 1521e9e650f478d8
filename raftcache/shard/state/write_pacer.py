"""Slows writes down if they would fill this node's disk before a snapshot, a backup or a compaction is complete.

While a *transfer* reads a commit, every write to its shard takes new pages. A snapshot also keeps the log of the whole
node from being deleted. For each of the two, a transfer has an *allowance*: the bytes that writes may still take. It
starts at an eighth of the room, and each percent that is read adds half a percent of the room that is left. So writes
are slowed evenly, and at any load they take about half of the room at most.

Rules of this file:
- the shard's leader enforces the limit, and may be another node. A limit ends unless it is renewed;
- a transfer that has stalled or was interrupted limits nothing, and neither does a node that is too full to store any write;
- a transfer is given up before the disk fills, and much earlier if it has stalled;
- the catalog's writes are never limited.
"""

from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from raftcache.model.ids import CATALOG_SHARD, NodeId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import flush_bytes_max, is_disk_starved, margin_bytes, usable_bytes
from raftcache.shard.replica.replica import Replica
from raftcache.shard.replica.write_gates import PaceGate
from raftcache.shard.rpc.messages import LIMIT_WRITES
from raftcache.storage.state.commit_stream import BackupReader, CommitStream, SnapshotReader
from raftcache.storage.state.engine import StateLost
from raftcache.storage.wal.wal import Wal

CATCH_UP_LOG_FACTOR: Final = 8
"""While followers still need its entries, the log may grow to this multiple of `log_bytes_max`, or 8 GiB by default."""
STALL_TICKS: Final = 30
PROGRESS_BYTES: Final = 1 << 20
"""A transfer has stalled if it has not read this much in `STALL_TICKS` (3 s), which is less than a request's timeout."""
STALLED_BYTES_MAX: Final = 1 << 30
"""The most pages that writes may replace during one stall, however large the disk is. A file seldom shrinks again."""
ALLOWANCE_DIVISOR: Final = 32
"""The requests of one tick may have this fraction of an allowance: small ones take so many times their size in pages."""
GROWTH_DIVISOR: Final = 16
"""Once the disk is down to its margin, a database may grow by this fraction of the free space during a transfer."""
UNLIMITED_BYTES: Final = 16 << 20
"""No shard writes this much in a tick, so such a limit is not sent."""

_DISK_FULL: Final = "the disk is nearly full"


@dataclass(slots=True)
class _Allowance:
    """The bytes of pages, or of log, that writes may still take. They are negative if writes have taken more."""

    left: int = 0
    is_short: bool = False
    """Whether writes have outrun the transfer at any time."""
    _taken: int | None = None

    def update(self, *, taken: int, room: int, progress: float, stalled: bool) -> None:
        """Subtracts what the counter `taken` has risen by, and adds the share of `room` for this tick's `progress`."""
        self.left += room // 8 if self._taken is None else self._taken - taken
        self.left = min(self.left + int(room * progress / 2), room // 2)
        self._taken = taken
        self.is_short |= self.left < room // 32
        if stalled:
            # Making up for the writes of a stall would stop all writes for long.
            self.left = max(self.left, 0)


@dataclass(slots=True)
class _PacedStream:
    """One commit that a transfer reads or has yet to read, and the allowance for its replica's pages."""

    replica: Replica
    stream: CommitStream
    written_before: int
    """The state's `written_bytes` when the transfer began."""
    allocated_before: int
    """The state's `allocated_bytes` when the transfer began."""
    pages: _Allowance = field(default_factory=_Allowance)
    retained_before_stall: int = 0


def _paced(replica: Replica, stream: CommitStream) -> _PacedStream:
    return _PacedStream(replica, stream, replica.state.pages.written_bytes(), replica.state.pages.allocated_bytes())


@dataclass(slots=True)
class _Transfer:
    """One snapshot, or all shards of one backup on this node, which are read one after another."""

    began_tick: int
    progress_tick: int
    """The last tick at which another `PROGRESS_BYTES` had been read."""
    log: _Allowance | None
    """None for a backup, which keeps no log."""
    streams: list[_PacedStream] = field(default_factory=list)
    read_bytes: int = 0
    is_stalled: bool = False

    @property
    def is_short(self) -> bool:
        """Whether writes have outrun the transfer at any time."""
        return (self.log is not None and self.log.is_short) or any(each.pages.is_short for each in self.streams)

    def advance(self, now: int) -> tuple[float, bool]:
        """Returns the fraction of the transfer that was done in the tick `now`, and whether it has stalled."""
        before, self.read_bytes = self.read_bytes, sum(each.stream.read_bytes for each in self.streams)
        if self.read_bytes // PROGRESS_BYTES != before // PROGRESS_BYTES:
            self.progress_tick = now
        first = self.streams[0].stream
        if isinstance(first, SnapshotReader) and first.is_suspended:
            return 0, True
        if self.log is not None and first.is_complete:
            # The receiver verifies the snapshot now, which takes about as long as sending it did.
            ticks = self.progress_tick - self.began_tick + STALL_TICKS
            return 1 / ticks, now - self.progress_tick > 2 * ticks
        size = sum(each.stream.state_bytes for each in self.streams)
        # A resumed snapshot may be read from its beginning again.
        return max(0, self.read_bytes - before) / size, now - self.progress_tick > STALL_TICKS


class WritePacer:
    """Computes the limits that this node's transfers need, and enforces those for the shards that it leads."""

    def __init__(self, env: Env, registry: ReplicaRegistry, ready_queue: ReadyQueue, wal: Wal) -> None:
        self._env = env
        self._registry = registry
        self._ready_queue = ready_queue
        self._wal = wal
        self._transfers: dict[SnapshotReader | int, _Transfer] = {}
        """The transfers, by their snapshot or their backup's id."""
        self._gates: dict[tuple[NodeId, Replica], PaceGate] = {}
        """The limits in force, by the node that has set them and the leader here."""
        self._compaction_limits: list[tuple[Replica, int]] = []

    def set_compaction_limits(self, limits: list[tuple[Replica, int]]) -> None:
        """Limits these replicas to so many bytes of requests in each tick, until the next call."""
        self._compaction_limits = limits

    def add_snapshot(self, replica: Replica, reader: SnapshotReader) -> None:
        """Paces writes for a snapshot until `remove`. The pacer may close `reader`.

        Raises: `StateLost`.
        """
        now = self._env.timers.now
        self._transfers[reader] = _Transfer(now, now, _Allowance(), [_paced(replica, reader)])

    def add_backup(self, backup: int, replica: Replica, reader: BackupReader) -> None:
        """Paces writes for one more shard of a backup until `remove`. The pacer may close `reader`.

        Raises: `StateLost`.
        """
        now = self._env.timers.now
        self._transfers.setdefault(backup, _Transfer(now, now, None)).streams.append(_paced(replica, reader))

    def maybe_give_up(self, replica: Replica) -> None:
        """Closes the replica's streams if they make its file grow into the space that the log needs. The file would keep
        that size. Limits cannot prevent this, because one small request can replace many pages.

        Raises: `StateLost`.
        """
        if not replica.state.state_copies.streams or (free := self._env.disk_free()) >= margin_bytes(self._env):
            return
        allocated = replica.state.pages.allocated_bytes()
        for paced in [each for transfer in self._transfers.values() for each in transfer.streams]:
            if paced.replica is replica and allocated - paced.allocated_before > free // GROWTH_DIVISOR:
                paced.stream.close(_DISK_FULL)

    def remove(self, transfer: SnapshotReader | int) -> None:
        """Forgets a snapshot or a backup that has ended."""
        self._transfers.pop(transfer, None)

    def is_short(self, transfer: SnapshotReader | int) -> bool:
        """Returns whether writes have had to be slowed for this snapshot or backup."""
        return transfer in self._transfers and self._transfers[transfer].is_short

    def notices(self) -> list[str]:
        """Returns a notice for `raftcache status` if this node slows writes."""
        short = any(transfer.is_short and not transfer.is_stalled for transfer in self._transfers.values())
        return ["it is slowing writes to avoid filling its disk while it sends a snapshot or backup"] if short else []

    def tick(self) -> None:
        """Updates the allowances, and sends each shard's limit for the next tick to its leader."""
        self._gates = {key: gate for key, gate in self._gates.items() if gate.is_in_force()}
        if not self._transfers and not self._compaction_limits:
            return
        # A full node must still be able to send its data away.
        disk_room = max(usable_bytes(self._env), self._env.disk_free() // 8)
        streams = [each for transfer in self._transfers.values() for each in transfer.streams]
        sharers = len({each.replica for each in streams if each.stream.is_open and not each.replica.is_quiesced})
        limits: dict[NodeId, dict[ShardId, int]] = {}
        needed = [self._limits_for(transfer, disk_room, max(1, sharers)) for transfer in self._transfers.values()]
        for replica, limit in chain(self._compaction_limits, *needed):
            shard, leader = replica.shard, self._registry.known_leader(replica.shard)
            if limit < UNLIMITED_BYTES and shard != CATALOG_SHARD and leader and not replica.is_quiesced:
                by_shard = limits.setdefault(leader, {})
                by_shard[shard] = min(limit, by_shard.get(shard, limit))
        for leader, by_shard in limits.items():
            self._env.rpc.call(leader, LIMIT_WRITES, (self._registry.node, by_shard), lambda _: None)

    def _limits_for(self, transfer: _Transfer, disk_room: int, sharers: int) -> list[tuple[Replica, int]]:
        """Updates the allowances of `transfer`, and returns the bytes of requests that they allow in the next tick."""
        progress, stalled = transfer.advance(self._env.timers.now)
        transfer.is_stalled = stalled
        limits = []
        for paced in transfer.streams:
            if transfer.log is not None and paced.stream.is_complete:
                paced.stream.close()
            if paced.stream.is_open:
                try:
                    self._update_pages(paced, disk_room, sharers, progress=progress, stalled=stalled)
                    limits.append((paced.replica, paced.pages.left // ALLOWANCE_DIVISOR))
                except StateLost as error:  # The replica meets the same error at its next step.
                    paced.stream.close(error.message)
        if transfer.log is not None:
            bytes_max, active = self._env.settings.storage.log_bytes_max, self._registry.active.values()
            room = min(disk_room // 2, max(bytes_max, CATCH_UP_LOG_FACTOR * bytes_max - self._wal.log_bytes))
            transfer.log.update(taken=self._wal.stats.bytes, room=room, progress=progress, stalled=stalled)
            limits += [(replica, transfer.log.left // len(active)) for replica in active]
        return [] if stalled or is_disk_starved(self._env) else limits

    def _update_pages(
        self, paced: _PacedStream, disk_room: int, sharers: int, *, progress: float, stalled: bool
    ) -> None:
        """Updates the allowance for the pages of one replica, and closes its stream if the room is nearly used up."""
        state, stream = paced.replica.state, paced.stream
        written, unflushed = state.pages.written_bytes() - paced.written_before, flush_bytes_max(paced.replica)
        # Pages that were deleted, or replaced before the transfer began, have taken none of its room.
        retained = min(written, state.state_copies.retained_by(stream))
        growth = min(disk_room, state.pages.growth_bytes_max())
        # Large values may not fit into scattered free pages, so these count only while the file could grow instead.
        reusable = min(state.pages.reusable_bytes(), 2 * growth)
        room = min(growth, disk_room // sharers) + reusable
        paced.pages.update(
            taken=written + unflushed, room=max(room // 4, room - unflushed), progress=progress, stalled=stalled
        )
        if not stalled:
            paced.retained_before_stall = retained
        if retained - paced.retained_before_stall > min(room // 2, STALLED_BYTES_MAX):
            stream.close("it was not read for a while, and kept too much disk space from being reused")
        elif retained > 4 * (growth + reusable):
            stream.close(_DISK_FULL)

    def on_limit(self, request: tuple[NodeId, dict[ShardId, int]]) -> None:
        """Serves `LIMIT_WRITES`."""
        sender, limits = request
        for shard, limit in limits.items():
            replica = self._registry.local(shard)
            if replica is not None and replica.is_leader:
                gate = self._gates.setdefault((sender, replica), PaceGate(replica.raft, self._env.timers))
                gate.allow(limit)
                replica.writes.gates.add(gate)
                if replica.writes.has_queued:
                    self._ready_queue.add(replica)
