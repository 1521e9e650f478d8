"""The copies of a replica's database: the streams that it sends, and the temporary files that will replace it."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from raftcache.config.settings import StorageSection
from raftcache.errors import RaftCacheError, StorageFull, Unavailable
from raftcache.raft.messages import SnapshotMeta
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.storage.fs.background import BackgroundTask
from raftcache.storage.fs.disk import Disk
from raftcache.storage.state.commit_stream import BackupReader, CommitStream, SnapshotReader
from raftcache.storage.state.database import StateDatabase
from raftcache.storage.state.engine import StateEngine, StateLost, StateVerifier
from raftcache.storage.state.incoming_snapshot import IncomingSnapshotFile, OnSnapshot, SnapshotOffer
from raftcache.storage.state.manifest import Checkpoint
from raftcache.storage.state.snapshot_file import (
    SYNC_EVERY_BYTES,
    PartialSnapshot,
    SnapshotDraft,
    SnapshotFile,
    storage_error,
)
from raftcache.storage.state.state_directory import StateDirectory
from raftcache.storage.state.tasks import StateTasks
from raftcache.storage.state.verification_pass import VerificationPass

DRAFT_PREFIX = "snapshot-"


@dataclass(slots=True, frozen=True)
class StateConfig:
    """The settings of a `StateStore`: the rate of copying a state, the space to leave free, and what to verify."""

    copy_bytes_per_second: int = 128 << 20
    """The rate limit of the copy for a compaction, which leaves disk bandwidth for the WAL; 0 means unlimited.

    A low limit is costly, because the database cannot reuse its pages while a copy runs.
    """
    free_bytes_min: int = StorageSection().disk_free_bytes_min
    """The disk space that a copy or a received snapshot must leave free, so that the WAL can go on."""
    sync_every_bytes: int = SYNC_EVERY_BYTES
    """The bytes of an arriving snapshot between two syncs. Twice as many may arrive while one is running."""
    has_spare_memory: Callable[[], bool] = lambda: True
    """Returns whether the indexes of a snapshot may take more memory, beside those of the state that it will replace."""
    verifies_first: bool = False
    """Whether the checkpoint must be verified as a whole before it is first opened, because the process has crashed."""


class StateCopies:
    """Opens streams of a database, and writes copies into the replica's directory while leaving disk space free."""

    def __init__(
        self,
        files: StateDirectory,
        database: StateDatabase,
        *,
        disk: Disk,
        live: StateEngine,
        verifier: StateVerifier,
        tasks: StateTasks,
        config: StateConfig,
        new_indexes: Callable[[], StateIndexes],
    ) -> None:
        self._files = files
        self._database = database
        self._disk = disk
        self._live = live
        self._verifier = verifier
        self._tasks = tasks
        self._config = config
        self._new_indexes = new_indexes
        self._streams: dict[CommitStream, int] = {}
        """The streams that may be open, each with the database's `replaced_bytes()` counter at its commit."""
        self._drafts = 0
        """Counts the snapshot files created so far, to give each a unique name."""
        self._last_draft: SnapshotDraft | None = None
        self._incoming: IncomingSnapshotFile | None = None
        """The most recent incoming snapshot, whether it is finished or not."""
        self.partial: PartialSnapshot | None = None
        """The beginning of a snapshot whose transfer was interrupted, or None."""
        self._partial_directory = ""
        self._received: list[SnapshotFile] = []
        """The snapshots that have arrived completely, and are neither installed nor discarded yet."""

    @property
    def streams(self) -> list[CommitStream]:
        """The open streams, each of which retains a commit."""
        self._streams = {stream: replaced for stream, replaced in self._streams.items() if stream.is_open}
        return list(self._streams)

    def draft_bytes(self) -> int:
        """Returns the size of the snapshot or compact copy that is neither installed nor deleted yet, or 0."""
        if self._last_draft is not None and not self._disk.exists(self._last_draft.path):
            self._last_draft = None
        partial_bytes = 0 if self.partial is None else self.partial.received_bytes
        return partial_bytes + (0 if self._last_draft is None else self._last_draft.size)

    def retained_by(self, stream: CommitStream) -> int:
        """Returns the bytes of old pages that cannot be reused while `stream` is open. Raises: `StateLost`."""
        return self._live.replaced_bytes() - self._streams[stream]

    def open_snapshot(self) -> SnapshotReader:
        """Returns a stream of the checkpoint, which stays retained until that is closed. Raises: `StateLost`."""
        retained = self._database.retained
        assert retained is not None, f"{self._files.path} has no open state to read"
        retained.retain()
        reader = SnapshotReader(retained, self._files.checkpoint)
        self._streams[reader] = self._database.replaced_at_checkpoint
        return reader

    def open_backup(self, unflushed: bytes = b"") -> BackupReader:
        """Commits the state, which must have been flushed just now, and retains it until the result is closed.
        With the result of `encode_unflushed`, it retains the last commit instead, and writes nothing.

        Raises: `StateLost`, `OSError`.
        """
        if not unflushed:
            self._live.flush()
        replaced_bytes = self._live.replaced_bytes()
        reader = BackupReader(self._live.retain_commit(), unflushed)
        self._streams[reader] = replaced_bytes
        return reader

    def begin_compact_copy(self, on_done: OnSnapshot) -> None:
        """Copies the checkpoint to a temporary file for `StateStore.replace_by`, and verifies the copy, in the background.

        `on_done` receives an error or the copy, which it must use or discard. `Corruption` means that the checkpoint is
        probably damaged. Because it will free space, the copy may take three quarters of
        `StateConfig.free_bytes_min`, or half of the free space if that is more.

        Raises: `StateLost`.
        """
        checkpoint, reader = self._files.checkpoint, self.open_snapshot()
        rate = self._config.copy_bytes_per_second
        reserve = min(self._config.free_bytes_min // 4, self._disk.free_bytes(self._files.path) // 2)
        try:
            draft = self._new_draft(reader.state_bytes, reserve)
        except (StorageFull, Unavailable) as error:
            reader.close()
            self._tasks.post(partial(on_done, error))
            return

        def copy(task: BackgroundTask) -> None:
            while block := reader.read_file(task.check):
                self._require_space(len(block) + reserve)
                if not self._live.growth_bytes_max():
                    raise StorageFull("the copy was abandoned, because the state is rewritten faster than it is copied")
                draft.append(block)
                if draft.unsynced >= SYNC_EVERY_BYTES:
                    draft.unsynced = 0
                    draft.sync()
                task.pause(len(block) / rate if rate else 0)
            draft.seal()

        def copied(error: RaftCacheError | None) -> None:
            reader.close()
            if error is None:
                self._complete(draft, lambda _: checkpoint, on_done)
            else:
                self._discard(draft)
                on_done(error)

        self._tasks.run("compact copy", copy, copied)

    def begin_incoming(self, meta: SnapshotMeta, *, size: int) -> IncomingSnapshotFile:
        """Starts to receive a snapshot of `size` bytes, and returns the object that takes its chunks.

        It continues `partial` if the transfer `resumes` that, and otherwise deletes it. A finished snapshot must be passed
        to `take_received` or `discard_received`.

        Raises: `StorageFull` if the disk lacks space for it; `Unavailable` if the disk fails.
        """
        self.suspend_incoming()
        if not self.resumes(meta, size=size):
            self.discard_partial()
        offer = SnapshotOffer(meta, size, self.partial)
        offset = 0 if offer.resumed is None else offer.resumed.whole_size - size
        draft = self._new_draft(size, self._config.free_bytes_min // 4, resume_at=offset)
        self.partial = None

        def stop(partial: PartialSnapshot | None) -> None:
            if partial is None:
                self._discard(draft)
            else:
                draft.close()
                self.partial, self._partial_directory, self._last_draft = partial, draft.directory, None

        def complete(seal: Callable[[BackgroundTask], Checkpoint], on_done: OnSnapshot) -> None:
            def done(result: SnapshotFile | RaftCacheError) -> None:
                if isinstance(result, SnapshotFile):
                    self._received.append(result)
                on_done(result)

            self._complete(draft, seal, done)

        self._incoming = IncomingSnapshotFile(
            draft,
            offer,
            format=self._live.format,
            sync_every_bytes=self._config.sync_every_bytes,
            tasks=self._tasks,
            complete=complete,
            stop=stop,
        )
        return self._incoming

    def resumes(self, meta: SnapshotMeta, *, size: int) -> bool:
        """Returns whether a transfer of `size` bytes can be the rest of the `partial` snapshot."""
        partial = self.partial
        if partial is None or partial.checkpoint.meta != meta:
            return False
        return 0 < partial.whole_size - size <= partial.received_bytes

    def adopt_partial(self, name: str) -> bool:
        """Makes the directory `name`, which an earlier process has left, the `partial` snapshot if it holds one and there
        is no other. Returns whether it did.
        """
        number = name.removeprefix(DRAFT_PREFIX)
        if self.partial is not None or not number.isdecimal():
            return False
        self._partial_directory = f"{self._files.path}/{name}"
        self.partial = PartialSnapshot.read(self._disk, self._partial_directory)
        self._drafts = max(self._drafts, int(number))
        return self.partial is not None

    def discard_partial(self) -> None:
        """Deletes the `partial` snapshot in the background, if there is one."""
        if self.partial is not None:
            self.partial = None
            self._tasks.remove(self._partial_directory)

    def discard_received(self, snapshot: SnapshotFile) -> None:
        """Deletes a received snapshot that the replica turns out not to need."""
        if snapshot in self._received:
            self._received.remove(snapshot)
            snapshot.discard()

    def take_received(self, meta: SnapshotMeta) -> SnapshotFile:
        """Hands the received snapshot `meta` over to the caller. Raises: `StateLost` if it was discarded."""
        snapshot = next((each for each in self._received if each.meta == meta), None)
        if snapshot is None:
            raise StateLost(f"{self._files.path}: the snapshot at index {meta.index} is gone")
        self._received.remove(snapshot)
        return snapshot

    def suspend_incoming(self) -> None:
        """Ends the transfer of a snapshot that is still arriving, and keeps its beginning as `partial`."""
        if self._incoming is not None:
            self._incoming.suspend()
            self._incoming = None

    def close(self) -> None:
        """Closes the streams and deletes the received snapshots. The background tasks must have been cancelled."""
        for stream in self.streams:
            stream.close()
        for snapshot in list(self._received):
            self.discard_received(snapshot)

    def _require_space(self, needed: int) -> None:
        """Raises `StorageFull` unless the disk has `needed` bytes free."""
        free = self._disk.free_bytes(self._files.path)
        if free < needed:
            raise StorageFull(f"a copy of the state needs {needed} bytes of free disk space, and there are {free}")

    def _new_draft(self, size: int, reserve: int, *, resume_at: int = 0) -> SnapshotDraft:
        """Creates the temporary file for about `size` bytes of a snapshot, which must leave `reserve` bytes free. With
        `resume_at`, it continues the `partial` snapshot at that offset.

        Raises: `StorageFull`, `Unavailable`.
        """
        self._drafts += 1
        directory = self._partial_directory if resume_at else f"{self._files.path}/{DRAFT_PREFIX}{self._drafts}"
        try:
            self._require_space(size + reserve)
            self._last_draft = draft = SnapshotDraft(self._disk, directory, offset=resume_at)
        except OSError as error:
            if resume_at:
                self.discard_partial()
            raise storage_error(error, action=f"a snapshot in {self._files.path}") from error
        return draft

    def _complete(
        self, draft: SnapshotDraft, seal: Callable[[BackgroundTask], Checkpoint], on_done: OnSnapshot
    ) -> None:
        """Verifies and indexes `draft` in the background, after `seal` has returned the state that it must hold.

        It passes the finished snapshot to `on_done`. After a failure it deletes the draft and passes the error.
        """
        indexes = self._new_indexes()

        def check(task: BackgroundTask) -> Checkpoint:
            expected = seal(task)
            found = self._verifier.verify(draft.path, None, task, VerificationPass(indexes))
            expected.check_same_state(found)
            draft.remove_description()
            return found

        def done(result: Checkpoint | RaftCacheError) -> None:
            if isinstance(result, Checkpoint):
                on_done(SnapshotFile(draft, result, indexes, self._tasks.remove))
            else:
                indexes.abandon()
                self._discard(draft)
                on_done(result)

        self._tasks.run("snapshot check", check, done)

    def _discard(self, draft: SnapshotDraft) -> None:
        """Closes an unfinished snapshot, and deletes it in the background."""
        draft.close()
        self._tasks.remove(draft.directory)
