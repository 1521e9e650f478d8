"""The temporary copies of a replica's database: snapshots that it sends or receives, and the copy for a backup.

A slow peer or backup client reads such a copy, so it does not keep the database from reusing its pages.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from raftcache.config.settings import StorageSection
from raftcache.errors import RaftCacheError, StorageFull, Unavailable
from raftcache.raft.messages import SnapshotMeta
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.storage.backup.state_copy import COPY_BYTES_PER_SECOND_MIN, BackupCopy
from raftcache.storage.fs.background import (
    BackgroundTask,
)
from raftcache.storage.fs.disk import Disk
from raftcache.storage.state.engine import RetainedCommit, StateEngine, StateLost, StateVerifier
from raftcache.storage.state.incoming_snapshot import IncomingSnapshotFile, OnSnapshot
from raftcache.storage.state.manifest import (
    Checkpoint,
)
from raftcache.storage.state.snapshot_file import SYNC_EVERY_BYTES, SnapshotDraft, SnapshotFile, storage_error
from raftcache.storage.state.tasks import StateTasks


@dataclass(slots=True, frozen=True)
class StateConfig:
    """The settings of a `StateStore`: the rate of copying a state, and the disk space to leave free."""

    copy_bytes_per_second: int = 128 << 20
    """The rate limit of copies for snapshots and backups, which leaves disk bandwidth for the WAL; 0 means unlimited.

    A low limit is costly, because the database cannot reuse its pages while a copy runs.
    """
    free_bytes_min: int = StorageSection().disk_free_bytes_min
    """The disk space that a copy or a received snapshot must leave free, so that the WAL can go on."""
    has_memory: Callable[[], bool] = lambda: True
    """Returns whether indexes may take more memory without endangering the process."""
    has_spare_memory: Callable[[], bool] = lambda: True
    """Returns whether the indexes of a snapshot may take more memory, beside those of the state that it will replace."""


class StateCopies:
    """Writes copies of a database into the replica's directory, at a bounded rate and leaving disk space free."""

    def __init__(
        self,
        directory: str,
        *,
        disk: Disk,
        live: StateEngine,
        verifier: StateVerifier,
        tasks: StateTasks,
        config: StateConfig,
        new_indexes: Callable[[], StateIndexes],
    ) -> None:
        self._directory = directory
        self._disk = disk
        self._live = live
        self._verifier = verifier
        self._tasks = tasks
        self._config = config
        self._new_indexes = new_indexes
        self._copying = False
        self._drafts = 0
        """Counts the snapshot files created so far, to give each a unique name."""
        self._incoming: IncomingSnapshotFile | None = None
        """The most recent incoming snapshot, whether it is finished or not."""
        self._received: list[SnapshotFile] = []
        """The snapshots that have arrived completely, and are neither installed nor discarded yet."""

    def begin_snapshot(
        self, checkpoint: Checkpoint, retained: RetainedCommit, on_done: OnSnapshot, *, uses_reserve: bool
    ) -> None:
        """Starts to make a snapshot, by copying and verifying the checkpoint's commit `retained`. With `uses_reserve`
        it may use most of the disk's reserved space. See `StateStore.begin_snapshot`.
        """
        reserve = self._config.free_bytes_min // (4 if uses_reserve else 1)
        try:
            if self._copying:
                raise Unavailable("another snapshot of this replica is being made")
            draft = self._new_draft(self._live.space()[0], reserve)
        except (StorageFull, Unavailable) as error:
            self._tasks.post(partial(on_done, error))
            return
        retained.retain()
        self._copying = True

        def write(block: bytes) -> None:
            draft.append(block)
            if draft.unsynced >= SYNC_EVERY_BYTES:
                draft.unsynced = 0
                draft.sync()

        def copy(task: BackgroundTask) -> None:
            self._stream(retained, write, reserve, task)
            draft.seal()

        def copied(error: RaftCacheError | None) -> None:
            self._copying = False
            if error is None:
                self._complete(draft, lambda _: checkpoint, on_done)
            else:
                self._discard(draft)
                on_done(error)

        self._tasks.run_reader("snapshot", retained, copy, copied)

    def begin_backup_copy(self, on_done: Callable[[BackupCopy | str], None], bytes_per_second: int = 0) -> None:
        """Copies the replica's database to a temporary file for a backup, in the background.

        The state machine must have been flushed just now. `on_done` receives the copy, or an error message. The copy
        has the same rate limit as a snapshot. A nonzero `bytes_per_second` lowers that limit, but not below
        `COPY_BYTES_PER_SECOND_MIN`.
        """
        try:
            self._live.flush()
            target = BackupCopy(self._directory)
            try:
                retained = self._live.retain_commit()
            except BaseException:
                target.close()
                raise
        except (StateLost, OSError) as error:
            # After a `StateLost`, the replica meets the same error at its next step.
            self._tasks.post(partial(on_done, str(error)))
            return

        def copied(error: RaftCacheError | None) -> None:
            if error is not None:
                target.close()
            on_done(target if error is None else error.message)

        rate_max = max(bytes_per_second, COPY_BYTES_PER_SECOND_MIN) if bytes_per_second else 0
        copy = partial(self._stream, retained, target.append, self._config.free_bytes_min, rate_max=rate_max)
        self._tasks.run_reader("backup copy", retained, copy, copied)

    def _stream(
        self,
        retained: RetainedCommit,
        write: Callable[[bytes], None],
        reserve: int,
        task: BackgroundTask,
        *,
        rate_max: int = 0,
    ) -> None:
        """Passes a copy of the commit `retained` to `write` at the configured rate, in a background task. Unless it is
        0, `rate_max` lowers that rate to so many bytes per second.

        Raises: `StorageFull` as soon as less than `reserve` bytes would be free; the errors of
        `RetainedCommit.stream_to`.
        """
        rate = self._config.copy_bytes_per_second
        rate = min(rate, rate_max or rate)

        def paced(block: bytes) -> None:
            self._require_space(len(block) + reserve)
            write(block)
            task.pause(len(block) / rate if rate else 0)

        retained.stream_to(paced)

    def begin_incoming(self, meta: SnapshotMeta, *, size: int, digest: bytes) -> IncomingSnapshotFile:
        """Starts to receive a snapshot of `size` bytes, and returns the object that takes its chunks.

        It abandons any earlier one. A finished snapshot must be passed to `take_received` or `discard_received`.

        Raises: `StorageFull` if the disk lacks space for it; `Unavailable` if the disk fails.
        """
        self.abandon_incoming()
        draft = self._new_draft(size, self._config.free_bytes_min // 4)

        def complete(seal: Callable[[BackgroundTask], Checkpoint], on_done: OnSnapshot) -> None:
            def done(result: SnapshotFile | RaftCacheError) -> None:
                if isinstance(result, SnapshotFile):
                    self._received.append(result)
                on_done(result)

            self._complete(draft, seal, done)

        self._incoming = IncomingSnapshotFile(
            draft,
            meta,
            size=size,
            digest=digest,
            format=self._live.format,
            tasks=self._tasks,
            complete=complete,
            discard=partial(self._discard, draft),
        )
        return self._incoming

    def discard_received(self, snapshot: SnapshotFile) -> None:
        """Deletes a received snapshot that the replica turns out not to need."""
        if snapshot in self._received:
            self._received.remove(snapshot)
            snapshot.discard()

    def take_received(self, meta: SnapshotMeta) -> SnapshotFile:
        """Hands the received snapshot `meta` over to the caller. Raises: `StateLost` if it was discarded."""
        snapshot = next((each for each in self._received if each.meta == meta), None)
        if snapshot is None:
            raise StateLost(f"{self._directory}: the snapshot at index {meta.index} is gone")
        self._received.remove(snapshot)
        return snapshot

    def abandon_incoming(self) -> None:
        """Deletes the snapshot that is still arriving, if there is one."""
        if self._incoming is not None:
            self._incoming.abandon()
            self._incoming = None

    def close(self) -> None:
        """Deletes the received snapshots. The background tasks must have been cancelled."""
        self._copying = False
        for snapshot in list(self._received):
            self.discard_received(snapshot)

    def _require_space(self, needed: int) -> None:
        """Raises `StorageFull` unless the disk has `needed` bytes free."""
        free = self._disk.free_bytes(self._directory)
        if free < needed:
            raise StorageFull(f"a copy of the state needs {needed} bytes of free disk space, and there are {free}")

    def _new_draft(self, size: int, reserve: int) -> SnapshotDraft:
        """Creates the temporary file for a snapshot of about `size` bytes, which must leave `reserve` bytes free.

        Raises: `StorageFull`, `Unavailable`.
        """
        self._drafts += 1
        try:
            self._require_space(size + reserve)
            return SnapshotDraft(self._disk, f"{self._directory}/snapshot-{self._drafts}")
        except OSError as error:
            raise storage_error(error, action=f"a snapshot in {self._directory}") from error

    def _complete(
        self, draft: SnapshotDraft, seal: Callable[[BackgroundTask], Checkpoint], on_done: OnSnapshot
    ) -> None:
        """Verifies and indexes `draft` in the background, after `seal` has returned the state that it must hold.

        It passes the finished snapshot to `on_done`. After a failure it deletes the draft and passes the error.
        """
        indexes = self._new_indexes()

        def check(task: BackgroundTask) -> Checkpoint:
            expected = seal(task)
            found = self._verifier.verify(draft.path, None, task, indexes)
            expected.check_same_state(found)
            return found

        def done(result: Checkpoint | RaftCacheError) -> None:
            if isinstance(result, Checkpoint):
                on_done(SnapshotFile(self._disk, draft, result, indexes, self._tasks.remove))
            else:
                indexes.abandon()
                self._discard(draft)
                on_done(result)

        self._tasks.run("snapshot check", check, done)

    def _discard(self, draft: SnapshotDraft) -> None:
        """Closes an unfinished snapshot, and deletes it in the background."""
        draft.close()
        self._tasks.remove(draft.directory)
