"""The copies of states that this node holds for backups.

    asked for ──the replica has applied `index_min`──► flushed ──► copied ──► read ──► released, or forgotten

Rules of this file:
- one state is copied at a time, at the pace of checkpoints: a copy pins old pages of the live state while it is made. It is made at
  once, however slowly it is read, so the shards of a backup are close in time;
- the cluster comes first: when the disk gets full, all copies go;
- nothing is durable. After a restart whoever saves asks for a new copy.
"""

import json
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftcache.errors import PreconditionFailed, RaftCacheError
from raftcache.ids import ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.answers import wrap_error
from raftcache.shard.settings import MS
from raftcache.shard.state.flusher import Flusher
from raftcache.storage.backup.state_copy import BackupCopy

BACKUPS_MAX: Final = 2
"""One that runs, and one that was interrupted. A third takes the place of the one that was silent for longest."""
KEEP_NS: Final = 600_000 * MS
"""After a backup's last request: time for a person to resume it."""
CATCH_UP_NS: Final = 10_000 * MS
"""A replica that lags by more leaves the backup to another one."""
COPY_NS: Final = 60_000 * MS
COPY_NS_PER_BYTE: Final = 1_000
"""So does a disk that needs longer for a copy: a minute, and a second a megabyte. That is a hundredth of the pace of checkpoints."""
DATA: Final = b"\0"
"""Begins a good answer to `KIND_READ_COPY`. A refusal is JSON."""


@dataclass(slots=True, eq=False)
class HeldCopy:
    """One copy, from the first request for it."""

    replica: Replica
    index_min: int
    requested_ns: int
    taken_ns: int = 0
    """When its state was fixed. Also the copy's id."""
    outcome: BackupCopy | RaftCacheError | None = None


class BackupCopies:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, env: Env, registry: ReplicaRegistry, flusher: Flusher) -> None:
        self.sent_bytes = 0
        self._env = env
        self._clock = env.clock
        self._registry = registry
        self._flusher = flusher
        self._held: dict[tuple[int, ShardId], HeldCopy] = {}
        """By backup and shard."""
        self._last_request_ns: dict[int, int] = {}
        """When each backup asked last."""
        self._copying: HeldCopy | None = None
        self._copy_due_ns = 0

    def tick(self) -> None:
        """Forgets what nobody reads, and begins the next copy."""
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
        self._begin_next_copy()

    def close(self) -> None:
        """Frees all copies."""
        for backup in list(self._last_request_ns):
            self._release(backup)

    def notices(self) -> list[str]:
        """For `raftcache status`."""
        shards = ", ".join([str(shard) for shard in sorted({shard for _, shard in self._held})])
        return [f"an unfinished backup holds copies of the shards {shards} on its disk"] if shards else []

    # --- Requests -----------------------------------------------------------------------------------------------------

    def on_copy(self, payload: bytes) -> dict[str, Any]:
        """The answer to `KIND_COPY`; `copy` is 0 until it is made. Raises: `PreconditionFailed`: ask another node."""
        asked, now_ns = json.loads(payload), self._clock.monotonic_ns()
        backup, shard = asked["backup"], asked["shard"]
        held = self._held.get((backup, shard))
        if held is None:
            replica = self._registry.local(shard)
            if replica is None:
                raise PreconditionFailed(f"shard {shard} has no replica on this node")
            held = self._held[backup, shard] = HeldCopy(replica, asked["index_min"], now_ns)
        self._last_request_ns[backup] = now_ns
        if len(self._last_request_ns) > BACKUPS_MAX:
            self._release(min(self._last_request_ns, key=lambda each: self._last_request_ns[each]))
        self._begin_next_copy()
        if isinstance(held.outcome, RaftCacheError):
            self._release(backup, shard)
            raise held.outcome
        if held.outcome is None:
            return {"copy": 0, "age_ms": 0}
        return {"copy": held.taken_ns, "age_ms": (now_ns - held.taken_ns) // MS}

    def on_read(self, payload: bytes) -> bytes:
        """The answer to `KIND_READ_COPY`."""
        asked = json.loads(payload)
        backup, shard = asked["backup"], asked["shard"]
        held = self._held.get((backup, shard))
        if held is None or held.outcome is None or held.taken_ns != asked["copy"]:
            return wrap_error(PreconditionFailed(f"this node holds the copy of shard {shard} no longer"))
        self._last_request_ns[backup] = self._clock.monotonic_ns()
        if isinstance(held.outcome, RaftCacheError):
            return wrap_error(held.outcome)
        try:
            data = held.outcome.read(asked["offset"])
        except RaftCacheError as error:
            return wrap_error(self._fail(held, error.message))
        self.sent_bytes += len(data)
        return DATA + data

    def on_release(self, payload: bytes) -> dict[str, Any]:
        """The answer to `KIND_RELEASE_COPY`."""
        asked = json.loads(payload)
        self._release(asked["backup"], asked["shard"])
        return {}

    def _release(self, backup: int, shard: ShardId | None = None) -> None:
        """Frees one copy of a backup, or all."""
        for key in [key for key in self._held if key[0] == backup and shard in (None, key[1])]:
            outcome = self._held.pop(key).outcome
            if isinstance(outcome, BackupCopy):
                outcome.close()
        if all(other != backup for other, _ in self._held):
            self._last_request_ns.pop(backup, None)

    # --- Copying ------------------------------------------------------------------------------------------------------

    def _begin_next_copy(self) -> None:
        for held in self._held.values():
            if self._copying is not None or held.outcome is not None:
                continue
            replica = held.replica
            if not self._is_running(replica):
                self._fail(held, "its replica here is not running")
            elif self._spare_disk_bytes() < replica.state_bytes:
                self._fail(held, f"it needs {replica.state_bytes} bytes, beyond twice storage.disk_free_bytes_min")
            elif replica.raft.applied >= held.index_min:
                self._copying = held
                self._copy_due_ns = self._clock.monotonic_ns() + COPY_NS + replica.state_bytes * COPY_NS_PER_BYTE
                self._flusher.flush(replica, partial(self._on_flushed, held))
            elif self._clock.monotonic_ns() - held.requested_ns > CATCH_UP_NS:
                self._fail(held, "its replica here lags behind the leader")

    def _on_flushed(self, held: HeldCopy) -> None:
        machine = held.replica.machine
        flushed = machine.flushed if machine is not None and self._is_running(held.replica) else None
        if flushed is None or flushed.index < held.index_min:
            # The flush has failed, or was a checkpoint's that began too early. The next tick looks again.
            self._copying = None
            return
        held.taken_ns = self._clock.monotonic_ns()
        held.replica.state.begin_backup_copy(partial(self._on_copied, held, flushed.index))

    def _on_copied(self, held: HeldCopy, index: int, outcome: BackupCopy | str) -> None:
        self._copying = None
        if isinstance(outcome, str):
            self._fail(held, outcome)
        elif held.outcome is None and held in self._held.values():
            held.outcome = outcome
            self._env.observer.event("backup_copy_taken", shard=held.replica.shard, index=index)
        else:
            outcome.close()
        self._begin_next_copy()

    def _fail(self, held: HeldCopy, reason: str) -> RaftCacheError:
        """Gives a copy up. Returns what its reader is told."""
        if isinstance(held.outcome, RaftCacheError):
            return held.outcome
        if held.outcome is not None:
            held.outcome.close()
        self._env.observer.event("backup_copy_failed", shard=held.replica.shard, reason=reason)
        held.outcome = refusal = PreconditionFailed(f"shard {held.replica.shard} cannot be copied: {reason}")
        return refusal

    def _is_running(self, replica: Replica) -> bool:
        return replica.machine is not None and not replica.stopped and self._registry.local(replica.shard) is replica

    def _spare_disk_bytes(self) -> int:
        """What copies may still take. They give way well before the node refuses writes."""
        return self._env.disk_free() - 2 * self._env.settings.disk_free_bytes_min
