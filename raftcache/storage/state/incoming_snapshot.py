"""Writes the chunks of an arriving snapshot to a temporary file.

Rules of this file:
- The event loop only writes to the page cache. It waits for a sync only when a snapshot is abandoned.
- The data is synced in pieces in the background, and the sender waits if the disk is slower than the network. So the
  WAL's fdatasync never queues behind hundreds of megabytes.
"""

from collections.abc import Callable
from functools import partial

from raftcache.errors import Corruption, RaftCacheError, Unavailable, UnsupportedVersion
from raftcache.raft.messages import SnapshotMeta
from raftcache.storage.fs.background import BackgroundTask, BackgroundTasks, Continuation, do_nothing
from raftcache.storage.state.manifest import Checkpoint, SyncFailed
from raftcache.storage.state.snapshot_file import (
    SYNC_EVERY_BYTES,
    SnapshotDraft,
    SnapshotFile,
    SnapshotStreamParser,
    storage_error,
)

UNSYNCED_BYTES_MAX = 2 * SYNC_EVERY_BYTES
"""The most bytes of a snapshot that may be written while the previous piece is still being synced."""

OnSnapshot = Callable[[SnapshotFile | RaftCacheError], None]
"""The callback that receives a finished snapshot file, or the error that prevented it. It is called exactly once, on
the event loop. After a `SyncFailed` the process must exit.
"""
CompleteSnapshot = Callable[[Callable[[BackgroundTask], Checkpoint], OnSnapshot], None]
"""The function `complete(seal, on_done)` that finishes a received snapshot. In the background it runs `seal`, which
returns the state that the file must hold, and verifies the file. `on_done` receives the file or an error.
"""


class IncomingSnapshotFile:
    """A snapshot that is being received from another replica, and written to disk chunk by chunk."""

    def __init__(
        self,
        draft: SnapshotDraft,
        meta: SnapshotMeta,
        *,
        size: int,
        format: str,
        tasks: BackgroundTasks,
        complete: CompleteSnapshot,
        discard: Continuation,
    ) -> None:
        """`meta` and `size` are what the sender has announced. `format` is the file format that the snapshot
        must have. The transfer ends with a call of either `complete` or `discard`.
        """
        self._draft = draft
        self._meta = meta
        self._format = format
        self._tasks = tasks
        self._complete = complete
        self._discard = discard
        self._parser = SnapshotStreamParser(size)
        self._open = True
        self._syncing: BackgroundTask | None = None
        self._resume: Continuation = do_nothing
        self._sync_failures: list[SyncFailed] = []
        """The errors of failed syncs. They are kept because a later fsync would report success although data was lost.
        """

    def add(self, chunk: bytes) -> None:
        """Writes the next chunk of the snapshot.

        Raises: `Corruption` if the data is not what was announced, or another `RaftCacheError` if it cannot be written.
        The caller must then call `abandon`.
        """
        self._check_open()
        try:
            if data := self._parser.feed(chunk):
                self._draft.append(data)
        except OSError as error:
            raise storage_error(error, action=self._draft.path) from error
        self._maybe_sync()

    def is_behind(self, resume: Callable[[], None]) -> bool:
        """Returns whether the sender should pause for the disk. If so, `resume` is called when it may go on."""
        if self._draft.unsynced < UNSYNCED_BYTES_MAX:
            return False
        self._resume = resume
        return True

    def finish(self, on_done: OnSnapshot) -> None:
        """Syncs and verifies the fully received snapshot in the background, and passes it to `on_done`."""
        try:
            self._check_open()
            header = self._parser.complete()
            if header.format != self._format:
                raise UnsupportedVersion(f"the snapshot has the format '{header.format}', and not '{self._format}'")
            if header.meta != self._meta:
                raise Corruption(f"the snapshot at index {self._meta.index} is not the one that was announced")
        except RaftCacheError as error:
            self.abandon()
            self._tasks.post(partial(on_done, next(iter(self._sync_failures), error)))
            return
        self._open = False
        syncing = self._syncing

        def seal(task: BackgroundTask) -> Checkpoint:
            if syncing is not None:
                syncing.wait()
            if self._sync_failures:
                raise self._sync_failures[0]
            self._draft.seal()
            return header

        self._complete(seal, on_done)

    def abandon(self) -> None:
        """Deletes what was received so far. It does nothing after `finish`, or if it was called before."""
        if self._open:
            self._open = False
            if self._syncing is not None:
                self._tasks.cancel(self._syncing)
            self._discard()
            self._on_synced()

    def _check_open(self) -> None:
        """Raises `Unavailable` if this snapshot has been abandoned or finished."""
        if not self._open:
            raise Unavailable(
                "the snapshot is not wanted any more: the replica's state was closed or another one begun"
            )

    def _maybe_sync(self) -> None:
        if self._open and self._draft.unsynced >= SYNC_EVERY_BYTES and self._syncing is None:
            self._draft.unsynced = 0
            self._syncing = self._tasks.start("incoming sync", self._sync, do_nothing)

    def _sync(self, task: BackgroundTask) -> Continuation:
        """Syncs the bytes received so far in the background, and remembers a failure."""
        try:
            self._draft.sync()
        except SyncFailed as error:
            self._sync_failures.append(error)
        return self._on_synced

    def _on_synced(self) -> None:
        """Starts the next sync if it is due, and lets a paused sender continue."""
        self._syncing = None
        self._maybe_sync()
        resume, self._resume = self._resume, do_nothing
        resume()
