"""Writes the chunks of an arriving snapshot to a temporary file.

Rules of this file:
- The event loop only writes to the page cache. It waits for a sync only when a transfer ends early.
- The data is synced in pieces in the background, and the sender waits if the disk is slower than the network. So the
  WAL's fdatasync never queues behind hundreds of megabytes.
- Each sync is recorded beside the file, so that the transfer can be resumed from there even after a power cut.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from raftcache.errors import Corruption, RaftCacheError, Unavailable, UnsupportedVersion
from raftcache.raft.messages import SnapshotMeta
from raftcache.storage.fs.background import BackgroundTask, BackgroundTasks, Continuation, do_nothing
from raftcache.storage.state.manifest import Checkpoint, SyncFailed
from raftcache.storage.state.snapshot_file import (
    PartialSnapshot,
    SnapshotDraft,
    SnapshotFile,
    SnapshotStreamParser,
    storage_error,
)

OnSnapshot = Callable[[SnapshotFile | RaftCacheError], None]
"""The callback that receives a finished snapshot file, or the error that prevented it. It is called exactly once, on
the event loop. After a `SyncFailed` the process must exit.
"""
CompleteSnapshot = Callable[[Callable[[BackgroundTask], Checkpoint], OnSnapshot], None]
"""The function `complete(seal, on_done)` that finishes a received snapshot. In the background it runs `seal`, which
returns the state that the file must hold, and verifies the file. `on_done` receives the file or an error.
"""


@dataclass(slots=True, frozen=True)
class SnapshotOffer:
    """What a sender has announced, and what has arrived of the same snapshot before."""

    meta: SnapshotMeta
    size: int
    """The bytes of this transfer."""
    resumed: PartialSnapshot | None


class IncomingSnapshotFile:
    """A snapshot that is being received from another replica, and written to disk chunk by chunk."""

    def __init__(
        self,
        draft: SnapshotDraft,
        offer: SnapshotOffer,
        *,
        format: str,
        sync_every_bytes: int,
        tasks: BackgroundTasks,
        complete: CompleteSnapshot,
        stop: Callable[[PartialSnapshot | None], None],
    ) -> None:
        """`format` is the file format that the snapshot must have. The transfer ends with a call of either `complete`
        or `stop`. `stop` is passed what has arrived if a later transfer can resume it, and otherwise None.
        """
        self.whole_size = offer.size if offer.resumed is None else offer.resumed.whole_size
        """The bytes of the whole stream, including those that an earlier transfer has delivered."""
        self._draft = draft
        self._offer = offer
        self._format = format
        self._sync_every_bytes = sync_every_bytes
        self._tasks = tasks
        self._complete = complete
        self._stop = stop
        self._parser = SnapshotStreamParser(offer.size)
        self._open = True
        self._syncing: BackgroundTask | None = None
        self._resume: Continuation = do_nothing
        self._sync_failures: list[SyncFailed] = []
        """The errors of failed syncs. They are kept because a later fsync would report success although data was lost.
        """

    def add(self, chunk: bytes) -> None:
        """Writes the next chunk of the snapshot.

        Raises: `Corruption` if the data is not what was announced, or another `RaftCacheError` if it cannot be written.
        The snapshot is then abandoned.
        """
        self._check_open()
        try:
            data, resumed = self._parser.feed(chunk), self._offer.resumed
            if resumed is not None and self._parser.header not in (None, resumed.checkpoint):
                raise Unavailable("it has the beginning of another snapshot at the same index, and has deleted that")
            if data:
                self._draft.append(data)
        except RaftCacheError:
            self.abandon()
            raise
        except OSError as error:
            self.abandon()
            raise storage_error(error, action=self._draft.path) from error
        self._maybe_sync()

    def is_behind(self, resume: Callable[[], None]) -> bool:
        """Returns whether the sender should pause for the disk. If so, `resume` is called when it may go on."""
        if self._draft.unsynced < 2 * self._sync_every_bytes:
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
            if header.meta != self._offer.meta:
                raise Corruption(f"the snapshot at index {self._offer.meta.index} is not the one that was announced")
        except RaftCacheError as error:
            self.abandon()
            self._tasks.post(partial(on_done, next(iter(self._sync_failures), error)))
            return
        self._open = False
        syncing, received = self._syncing, self._received()

        def seal(task: BackgroundTask) -> Checkpoint:
            if syncing is not None:
                syncing.wait()
            if self._sync_failures:
                raise self._sync_failures[0]
            self._draft.seal()
            if received is not None and received.received_bytes > self._sync_every_bytes:
                self._draft.describe(received)  # Verifying a large file takes long enough to be interrupted.
            return header

        self._complete(seal, on_done)

    def abandon(self) -> None:
        """Deletes what was received so far. It does nothing if the transfer has already ended."""
        self._end(keeps=False)

    def suspend(self) -> None:
        """Keeps what was received so far for a later transfer. It does nothing if this one has already ended."""
        self._end(keeps=True)

    def _received(self) -> PartialSnapshot | None:
        resumed = self._offer.resumed
        checkpoint = self._parser.header if resumed is None else resumed.checkpoint
        if checkpoint is None or not self._draft.size:
            return None
        return PartialSnapshot(checkpoint, self.whole_size, self._draft.size)

    def _end(self, *, keeps: bool) -> None:
        if self._open:
            self._open = False
            if self._syncing is not None:
                self._tasks.cancel(self._syncing)
            self._stop(self._received() if keeps and not self._sync_failures else None)
            self._on_synced()

    def _check_open(self) -> None:
        """Raises `Unavailable` if this snapshot has been abandoned, suspended or finished."""
        if not self._open:
            raise Unavailable(
                "the snapshot is not wanted any more: the replica's state was closed or another one begun"
            )

    def _maybe_sync(self) -> None:
        if self._open and self._draft.unsynced >= self._sync_every_bytes and self._syncing is None:
            self._draft.unsynced = 0
            self._syncing = self._tasks.start("incoming sync", partial(self._sync, self._received()), do_nothing)

    def _sync(self, received: PartialSnapshot | None, task: BackgroundTask) -> Continuation:
        """Syncs the bytes received so far in the background, and remembers a failure."""
        try:
            self._draft.sync()
            if received is not None and not self._sync_failures:
                self._draft.describe(received)
        except SyncFailed as error:
            self._sync_failures.append(error)
        return self._on_synced

    def _on_synced(self) -> None:
        """Starts the next sync if it is due, and lets a paused sender continue."""
        self._syncing = None
        self._maybe_sync()
        resume, self._resume = self._resume, do_nothing
        resume()
