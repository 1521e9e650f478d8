"""The temporary copies of replica states that this node holds while a backup reads them.

    requested ──the replica has applied `index_min`──► flushed ──► copied ──► read ──► released, or expired

Rules of this file:
- one state is copied at a time, because a copy retains old pages of the live state while it is
  made. It is made at once, however slowly it is read, so the shards of a backup are close in time;
- the cluster comes first: when the disk gets full, all copies are dropped;
- nothing is durable. After a restart, the backup command requests a new copy.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import PreconditionFailed, RaftCacheError
from raftcache.ids import ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import (
    BackupCopyStatus,
    MakeBackupCopyRequest,
    ReadBackupCopyRequest,
    ReleaseBackupCopyRequest,
)
from raftcache.shard.state.flusher import Flusher
from raftcache.storage.backup.state_copy import BackupCopy

BACKUPS_MAX: Final = 2
"""The most backups that may hold copies on one node. Two allow for a running backup and an interrupted one. A third
replaces the one that has been idle longest.
"""
KEEP_NS: Final = 600_000 * NS_PER_MS
"""For how long copies are kept after a backup's last request, so that an operator can resume it."""
CATCH_UP_NS: Final = 10_000 * NS_PER_MS
"""For how long a copy waits for its replica to apply the required index. After that it fails, and the backup uses
another replica.
"""
BACKUP_COPY_NS: Final = 60_000 * NS_PER_MS
"""The base timeout for making a copy. After the timeout the copy fails, and the backup uses another replica."""
BACKUP_COPY_NS_PER_BYTE: Final = 1_000
"""The time that each byte of state adds to the timeout `BACKUP_COPY_NS`. It allows for copying at 1 MB/s, a sixteenth
of the usual rate.
"""


@dataclass(slots=True, eq=False)
class HeldBackupCopy:
    """The copy of one shard's state for one backup, from the first request for it until it is released."""

    replica: Replica
    index_min: int
    """The lowest log index that the copy must include."""
    requested_ns: int
    bytes_per_second: int = 0
    """How fast the backup wants the state to be copied; 0 means as fast as for a snapshot."""
    taken_ns: int = 0
    """The monotonic time at which the state was captured. It also serves as the copy's id."""
    outcome: BackupCopy | RaftCacheError | None = None
    """The finished copy, the error with which it failed, or None while it is pending."""


class BackupCopies:
    """Makes point-in-time copies of this node's replicas for backups, and serves their bytes. A copy is freed when its
    backup releases it or goes idle, or when the disk is nearly full.
    """

    def __init__(self, env: Env, registry: ReplicaRegistry, flusher: Flusher) -> None:
        self.sent_bytes = 0
        self._env = env
        self._clock = env.clock
        self._registry = registry
        self._flusher = flusher
        self._held: dict[tuple[int, ShardId], HeldBackupCopy] = {}
        """The pending, finished and failed copies, by backup id and shard."""
        self._last_request_ns: dict[int, int] = {}
        """The time of each backup's last request, by backup id."""
        self._copying: HeldBackupCopy | None = None
        self._copy_due_ns = 0

    def tick(self) -> None:
        """Frees the copies of idle backups, fails copies if the disk is full or stuck, and starts the next copy."""
        for backup, heard_ns in list(self._last_request_ns.items()):
            if self._clock.monotonic_ns() - heard_ns > KEEP_NS:
                self._release(backup)
        if self._held and self._spare_disk_bytes() < 0:
            for held in self._held.values():
                self._fail(held, "the disk is nearly full")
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
        """Returns a notice for `raftcache status` if an unfinished backup holds copies on this node."""
        shards = ", ".join([str(shard) for shard in sorted({shard for _, shard in self._held})])
        return [f"an unfinished backup holds copies of the shards {shards} on its disk"] if shards else []

    # --- Requests -----------------------------------------------------------------------------------------------------

    def on_make(self, request: MakeBackupCopyRequest) -> BackupCopyStatus:
        """Serves `MAKE_BACKUP_COPY`: starts a copy of the shard unless the backup has one, and returns the copy's
        status.

        Raises: `PreconditionFailed` if this node cannot make the copy; the backup should try another node.
        """
        backup, shard, now_ns = request.backup, request.shard, self._clock.monotonic_ns()
        held = self._held.get((backup, shard))
        if held is None:
            replica = self._registry.local(shard)
            if replica is None:
                raise PreconditionFailed(f"shard {shard} has no replica on this node")
            held = self._held[backup, shard] = HeldBackupCopy(
                replica, request.index_min, now_ns, request.bytes_per_second
            )
        self._last_request_ns[backup] = now_ns
        if len(self._last_request_ns) > BACKUPS_MAX:
            self._release(min(self._last_request_ns, key=lambda each: self._last_request_ns[each]))
        self._begin_next_backup_copy()
        if isinstance(held.outcome, RaftCacheError):
            self._release(backup, shard)
            raise held.outcome
        if held.outcome is None:
            return BackupCopyStatus(copy=0, age_ms=0)
        return BackupCopyStatus(copy=held.taken_ns, age_ms=(now_ns - held.taken_ns) // NS_PER_MS)

    def on_read(self, request: ReadBackupCopyRequest) -> bytes:
        """Returns the bytes of a finished copy at the requested offset. It serves the RPC `READ_BACKUP_COPY`.

        Raises: `PreconditionFailed` if the copy is gone or damaged.
        """
        held = self._held.get((request.backup, request.shard))
        if held is None or held.outcome is None or held.taken_ns != request.copy:
            raise PreconditionFailed(f"this node no longer holds the copy of shard {request.shard}")
        self._last_request_ns[request.backup] = self._clock.monotonic_ns()
        if isinstance(held.outcome, RaftCacheError):
            raise held.outcome
        try:
            data = held.outcome.read(request.offset)
        except RaftCacheError as error:
            raise self._fail(held, error.message) from error
        self.sent_bytes += len(data)
        return data

    def on_release(self, request: ReleaseBackupCopyRequest) -> None:
        """Frees a backup's copy of a shard, if there is one. It serves the RPC `RELEASE_BACKUP_COPY`."""
        self._release(request.backup, request.shard)

    def _release(self, backup: int, shard: ShardId | None = None) -> None:
        """Frees the backup's copy of `shard`, or all its copies if `shard` is None."""
        for key in [key for key in self._held if key[0] == backup and shard in (None, key[1])]:
            outcome = self._held.pop(key).outcome
            if isinstance(outcome, BackupCopy):
                outcome.close()
        if all(other != backup for other, _ in self._held):
            self._last_request_ns.pop(backup, None)

    # --- Copying ------------------------------------------------------------------------------------------------------

    def _begin_next_backup_copy(self) -> None:
        """Begins the first pending copy whose replica has caught up, unless one is being made. A copy fails if the disk
        lacks space for it, or its replica has stopped or lags for too long.
        """
        for held in self._held.values():
            if self._copying is not None or held.outcome is not None:
                continue
            replica = held.replica
            if not self._registry.has_state(replica):
                self._fail(held, "its replica here is not running")
            elif self._spare_disk_bytes() < replica.space.state_bytes:
                self._fail(
                    held,
                    f"it needs {replica.space.state_bytes} free bytes, in addition to twice storage.disk_free_bytes_min",
                )
            elif replica.raft.applied >= held.index_min:
                self._copying = held
                self._copy_due_ns = (
                    self._clock.monotonic_ns() + BACKUP_COPY_NS + replica.space.state_bytes * BACKUP_COPY_NS_PER_BYTE
                )
                self._flusher.flush(replica, partial(self._on_flushed, held))
            elif self._clock.monotonic_ns() - held.requested_ns > CATCH_UP_NS:
                self._fail(held, "its replica here lags behind the leader")

    def _on_flushed(self, held: HeldBackupCopy) -> None:
        """Starts to copy the replica's flushed state, if that includes the log up to `held.index_min`."""
        machine = held.replica.machine
        flushed = machine.write_back.flushed if machine is not None and self._registry.has_state(held.replica) else None
        if flushed is None or flushed.index < held.index_min:
            # The flush has failed, or it belonged to a checkpoint and began too early. The next tick tries again.
            self._copying = None
            return
        held.taken_ns = self._clock.monotonic_ns()
        held.replica.state.state_copies.begin_backup_copy(
            partial(self._on_copied, held, flushed.index), held.bytes_per_second
        )

    def _on_copied(self, held: HeldBackupCopy, index: int, outcome: BackupCopy | str) -> None:
        """Keeps a finished copy if it is still wanted, and begins the next. A string `outcome` says why it failed."""
        self._copying = None
        if isinstance(outcome, str):
            self._fail(held, outcome)
        elif held.outcome is None and held in self._held.values():
            held.outcome = outcome
            self._env.observer.event("backup_copy_taken", shard=held.replica.shard, index=index)
        else:
            outcome.close()
        self._begin_next_backup_copy()

    def _fail(self, held: HeldBackupCopy, reason: str) -> RaftCacheError:
        """Marks a copy as failed, and frees its file. Returns the error that requests for it will get."""
        if isinstance(held.outcome, RaftCacheError):
            return held.outcome
        if held.outcome is not None:
            held.outcome.close()
        self._env.observer.event("backup_copy_failed", shard=held.replica.shard, reason=reason)
        held.outcome = refusal = PreconditionFailed(f"shard {held.replica.shard} cannot be copied: {reason}")
        return refusal

    def _spare_disk_bytes(self) -> int:
        """Returns the disk space that is left for copies. A negative result means that copies must be dropped.

        Twice `disk_free_bytes_min` is kept free, so that copies are dropped well before the node refuses writes.
        """
        return self._env.disk_free() - 2 * self._env.settings.storage.disk_free_bytes_min
