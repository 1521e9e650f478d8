"""The states that this node retains while a backup reads them.

A *backup copy* is a retained commit of a replica's database. It shares its pages with the live state.

    requested ──the replica has applied `index_min`──► flushed ──► retained ──► read ──► released, or expired

Rules of this file:
- a state is retained at once, however late it is read, so the shards of a backup are close in time;
- the cluster comes first: `WritePacer` gives a copy up before writes fill the disk;
- on a disk that is too full for a flush, a copy is the last commit and a copy of the memtable;
- nothing is durable. After a restart, the backup command requests a new copy.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import Corruption, PreconditionFailed, RaftCacheError
from raftcache.model.ids import ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import is_disk_starved
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import (
    BackupCopyStatus,
    MakeBackupCopyRequest,
    ReadBackupCopyRequest,
    ReleaseBackupCopyRequest,
)
from raftcache.shard.state.flusher import Flusher
from raftcache.shard.state.write_pacer import WritePacer
from raftcache.statemachine.machine import StateMachine
from raftcache.storage.backup.stream import encode_unflushed
from raftcache.storage.state.commit_stream import BackupReader
from raftcache.storage.state.engine import StateLost

BACKUPS_MAX: Final = 2
"""The most backups that may hold copies on one node. Two allow for a running backup and an interrupted one. A third
replaces the one that has been idle longest.
"""
KEEP_NS: Final = 600_000 * NS_PER_MS
"""For how long copies are kept after a backup's last request, so that an operator can resume it."""
INTERRUPTED_NS: Final = 120_000 * NS_PER_MS
"""A backup counts as interrupted after this long without a request. That leaves time to upload a part to a slow store."""
CATCH_UP_NS: Final = 10_000 * NS_PER_MS
"""For how long a copy waits for its replica to apply the required index. After that it fails, and the backup uses
another replica.
"""
STUCK_NS: Final = 60_000 * NS_PER_MS
"""A copy fails if a read of it makes no progress for this long, and the backup uses another replica."""
FLUSH_NS_PER_BYTE: Final = 20_000
"""A flush may take `STUCK_NS`, and this long for each byte of the memtable. That allows 5 ms for a cold small record."""


@dataclass(slots=True, eq=False)
class HeldBackupCopy:
    """The copy of one shard's state for one backup, from the first request for it until it is released."""

    replica: Replica
    index_min: int
    """The lowest log index that the copy must include."""
    requested_ns: int
    taken_ns: int = 0
    """The monotonic time at which the state was captured. It also serves as the copy's id."""
    waiting_since_ns: int = 0
    """Since when reads have found no progress, or 0 if the last one has."""
    outcome: BackupReader | RaftCacheError | None = None
    """The retained state, the error with which it failed, or None while it is pending."""

    @property
    def is_retained(self) -> bool:
        """Whether the state was captured, and has not been given up since."""
        return isinstance(self.outcome, BackupReader) and self.outcome.is_open


class BackupCopies:
    """Holds the backup copies of this node's replicas, and serves their bytes."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, flusher: Flusher, pacer: WritePacer
    ) -> None:
        self.sent_bytes = 0
        self._env = env
        self._clock = env.clock
        self._registry = registry
        self._lifecycle = lifecycle
        self._flusher = flusher
        self._pacer = pacer
        self._held: dict[tuple[int, ShardId], HeldBackupCopy] = {}
        """The pending, finished and failed copies, by backup id and shard."""
        self._last_request_ns: dict[int, int] = {}
        """The time of each backup's last request, by backup id."""
        self._copying: HeldBackupCopy | None = None
        self._copy_due_ns = 0

    def tick(self) -> None:
        """Frees the copies of idle backups, fails copies if the disk is stuck, and starts the next copy."""
        for backup, heard_ns in list(self._last_request_ns.items()):
            if self._clock.monotonic_ns() - heard_ns > KEEP_NS:
                self._release(backup)
        if self._copying is not None and self._clock.monotonic_ns() > self._copy_due_ns:
            for held in self._held.values():
                if held.outcome is None:
                    self._fail(held, "the disk is stuck, or too slow")
        self._begin_next_backup_copy()

    def close(self) -> None:
        """Frees the copies of all backups."""
        for backup in list(self._last_request_ns):
            self._release(backup)

    def notices(self) -> list[str]:
        """Returns a notice for `raftcache status` if an interrupted backup holds copies on this node."""
        now_ns = self._clock.monotonic_ns()
        idle = {backup for backup, heard_ns in self._last_request_ns.items() if now_ns - heard_ns > INTERRUPTED_NS}
        if not any(held.is_retained for (backup, _), held in self._held.items() if backup in idle):
            return []
        return ["an interrupted backup uses disk space until it is resumed, for at most ten minutes"]

    # --- Requests -----------------------------------------------------------------------------------------------------

    def on_make(self, request: MakeBackupCopyRequest) -> BackupCopyStatus:
        """Serves `MAKE_BACKUP_COPY`: starts a copy of the shard unless the backup has one, and returns the copy's
        status.

        Raises: `PreconditionFailed` if this node cannot make the copy; the backup should try another node.
        """
        backup, shard, now_ns = request.backup, request.shard, self._clock.monotonic_ns()
        held = self._held.get((backup, shard))
        if held is None or (isinstance(held.outcome, BackupReader) and not held.outcome.is_open):
            replica = self._registry.local(shard)
            if replica is None:
                raise PreconditionFailed(f"shard {shard} has no replica on this node")
            held = self._held[backup, shard] = HeldBackupCopy(replica, request.index_min, now_ns)
        self._last_request_ns[backup], held.waiting_since_ns = now_ns, 0
        if len(self._last_request_ns) > BACKUPS_MAX:
            self._release(min(self._last_request_ns, key=lambda each: self._last_request_ns[each]))
        self._begin_next_backup_copy()
        if isinstance(held.outcome, RaftCacheError):
            self._release(backup, shard)
            raise held.outcome
        if held.outcome is None:
            return BackupCopyStatus(copy=0, age_ms=0)
        # Not `now_ns`: this call may have taken the copy since then.
        age_ns = self._clock.monotonic_ns() - held.taken_ns
        return BackupCopyStatus(copy=held.taken_ns, age_ms=age_ns // NS_PER_MS)

    def on_read(self, request: ReadBackupCopyRequest) -> tuple[bytes, bool]:
        """Serves `READ_BACKUP_COPY`.

        Raises: `PreconditionFailed` if the copy is gone or damaged.
        """
        held = self._held.get((request.backup, request.shard))
        if held is None or held.outcome is None or held.taken_ns != request.copy:
            raise PreconditionFailed(f"this node no longer holds the copy of shard {request.shard}")
        self._last_request_ns[request.backup] = now_ns = self._clock.monotonic_ns()
        if isinstance(reader := held.outcome, RaftCacheError):
            raise reader
        read_bytes = reader.read_bytes
        try:
            data = reader.read(request.offset)
        except RaftCacheError as error:
            if isinstance(error, Corruption) and self._registry.has_state(held.replica):
                self._lifecycle.on_read_error(held.replica, error)
            if reader.damaged_key not in held.replica.state.known_damage.records:
                raise self._fail(held, error.message) from error
            data = b""  # The client asks again, and gets the next bytes after the repair.
        held.waiting_since_ns = 0 if data or reader.read_bytes > read_bytes else held.waiting_since_ns or now_ns
        if 0 < held.waiting_since_ns < now_ns - STUCK_NS:
            raise self._fail(held, "the disk is stuck, or too slow")
        self.sent_bytes += len(data)
        return data, self._pacer.is_short(request.backup)

    def on_release(self, request: ReleaseBackupCopyRequest) -> None:
        """Frees a backup's copy of a shard, if there is one. It serves the RPC `RELEASE_BACKUP_COPY`."""
        self._release(request.backup, request.shard)

    def _release(self, backup: int, shard: ShardId | None = None) -> None:
        """Frees the backup's copy of `shard`, or all its copies if `shard` is None."""
        for key in [key for key in self._held if key[0] == backup and shard in (None, key[1])]:
            outcome = self._held.pop(key).outcome
            if isinstance(outcome, BackupReader):
                outcome.close()
        if all(other != backup for other, _ in self._held):
            self._last_request_ns.pop(backup, None)
            self._pacer.remove(backup)

    # --- Copying ------------------------------------------------------------------------------------------------------

    def _begin_next_backup_copy(self) -> None:
        """Begins the first pending copy whose replica has caught up, unless one is being made. A copy fails if its
        replica has stopped or lags for too long.
        """
        for (backup, _), held in self._held.items():
            if held.outcome is not None or (self._copying is not None and not is_disk_starved(self._env)):
                continue
            replica = held.replica
            if replica.machine is None or not self._registry.has_state(replica):
                self._fail(held, "its replica here is not running")
            elif replica.raft.applied < held.index_min:
                if self._clock.monotonic_ns() - held.requested_ns > CATCH_UP_NS:
                    self._fail(held, "its replica here lags behind the leader")
            elif self._copying is None and not is_disk_starved(self._env):
                self._copying = held
                flush_ns = STUCK_NS + FLUSH_NS_PER_BYTE * replica.machine.write_back.unstored_bytes
                self._copy_due_ns = self._clock.monotonic_ns() + flush_ns
                self._flusher.flush(replica, partial(self._on_flushed, backup, held))
            elif not replica.machine.mid_entry:
                self._retain(backup, held, replica.machine.applied_index, unflushed=replica.machine)

    def _on_flushed(self, backup: int, held: HeldBackupCopy) -> None:
        """Retains the replica's flushed state, if that includes the log up to `held.index_min`."""
        self._copying, machine = None, held.replica.machine
        flushed = machine.write_back.flushed if machine is not None and self._registry.has_state(held.replica) else None
        if flushed is None or flushed.index < held.index_min or flushed.mid_entry:
            # The flush has failed, or it belonged to a checkpoint and began too early or inside an entry. The next
            # tick tries again.
            return
        if held.outcome is None and held in self._held.values():
            self._retain(backup, held, flushed.index)
        # Not at once: a checkpoint may share this flush, and needs the state as it is now.
        self._env.scheduler.call_soon(self._begin_next_backup_copy)

    def _retain(self, backup: int, held: HeldBackupCopy, index: int, unflushed: StateMachine | None = None) -> None:
        """Captures the state at `index`, with the memtable of `unflushed` if that is given."""
        try:
            recent = b"" if unflushed is None else encode_unflushed(*unflushed.prepare_flush())
            held.outcome = held.replica.state.state_copies.open_backup(recent)
            self._pacer.add_backup(backup, held.replica, held.outcome)
        except (StateLost, Corruption, OSError) as error:
            # The replica meets any damage again at its next flush.
            self._fail(held, str(error))
        else:
            held.taken_ns = self._clock.monotonic_ns()
            self._env.observer.event("backup_copy_taken", shard=held.replica.shard, index=index)

    def _fail(self, held: HeldBackupCopy, reason: str) -> RaftCacheError:
        """Marks a copy as failed, and releases its state. Returns the error that requests for it will get."""
        if isinstance(held.outcome, RaftCacheError):
            return held.outcome
        if held.outcome is not None:
            held.outcome.close()
        self._env.observer.event("backup_copy_failed", shard=held.replica.shard, reason=reason)
        held.outcome = refusal = PreconditionFailed(f"shard {held.replica.shard} cannot be copied: {reason}")
        return refusal
