"""Receives the chunks of a snapshot into a checkpoint draft.

Rules of this file:
- The event loop only writes to the page cache. It waits for a sync only when a snapshot is abandoned.
- The data is synced in pieces in the background, and the sender waits if the disk is slower than the network. So the
  WAL's fdatasync never queues behind hundreds of megabytes.
"""

from collections.abc import Callable
from functools import partial

from raftcache.errors import Corruption, RaftCacheError
from raftcache.raft.messages import SnapshotMeta
from raftcache.storage.fs.background import BackgroundTask, BackgroundTasks, Continuation, do_nothing
from raftcache.storage.state.checkpoint_file import CheckpointHeader
from raftcache.storage.state.checkpoint_result import OnCheckpoint, failed_result
from raftcache.storage.state.checkpoints import (
    SYNC_EVERY_BYTES,
    CheckpointDraft,
    CheckpointStreamParser,
    SyncFailed,
    storage_error,
)

UNSYNCED_BYTES_MAX = 2 * SYNC_EVERY_BYTES
"""The most bytes of a snapshot that may be written while the previous piece is still being synced."""

OnHeader = Callable[[CheckpointDraft, CheckpointHeader], None]
"""A callback that receives the draft of an incoming snapshot as soon as its header has arrived."""
OnReceived = Callable[[CheckpointDraft, SnapshotMeta, CheckpointHeader, Callable[[], None], OnCheckpoint], None]
"""A callback that takes over the draft of a completely received snapshot.

Before it touches the draft, it must call the given function. That waits for the last sync, and raises `SyncFailed` if
any sync has failed.
"""


class IncomingCheckpoint:
    """A snapshot that is being received from another replica, and written to disk chunk by chunk.

    It can be installed only when `finish` reports `CheckpointVerified`.
    """

    def __init__(
        self,
        draft: CheckpointDraft,
        meta: SnapshotMeta,
        *,
        size: int,
        digest: bytes,
        tasks: BackgroundTasks,
        follow: OnHeader,
        receive: OnReceived,
    ) -> None:
        self._follow = follow
        self._draft = draft
        self._meta = meta
        self._digest = digest
        self._tasks = tasks
        self._receive = receive
        self._parser = CheckpointStreamParser(size)
        self._open = True
        self._syncing: BackgroundTask | None = None
        self._resume: Continuation = do_nothing
        self._sync_failures: list[SyncFailed] = []
        """The failed syncs, appended by the background task.

        They must be remembered, because the next sync would succeed without the data.
        """

    def add(self, chunk: bytes) -> None:
        """Writes the next chunk of the snapshot.

        Raises: `StorageFull`, or `Corruption` if the data is not what was announced. The caller must then call
        `abandon`.
        """
        if not self._open:
            raise Corruption("the snapshot is not wanted any more: the replica's state was closed or another one begun")
        begins = self._parser.header is None
        state = self._parser.feed(chunk)
        if begins and (header := self._parser.header) is not None and header.meta == self._meta:
            self._follow(self._draft, header)
        try:
            if state:
                self._draft.append(state)
        except OSError as error:
            raise storage_error(error, action=self._draft.state_path) from error
        self._maybe_sync()

    def is_behind(self, resume: Callable[[], None]) -> bool:
        """Returns whether the sender should pause because too many bytes are not synced yet.

        If so, `resume` is called when it may go on.
        """
        if self._draft.unsynced < UNSYNCED_BYTES_MAX:
            return False
        self._resume = resume
        return True

    def _maybe_sync(self) -> None:
        """Starts a background sync of the arriving snapshot if `SYNC_EVERY_BYTES` are unsynced and none is running.

        Syncing in pieces keeps the WAL's own syncs from queueing behind the whole snapshot.
        """
        if self._open and self._draft.unsynced >= SYNC_EVERY_BYTES and self._syncing is None:
            self._draft.unsynced = 0
            self._syncing = self._tasks.start("incoming sync", self._sync, do_nothing)

    def _sync(self, task: BackgroundTask) -> Continuation:
        """Syncs the snapshot's bytes received so far, as a background task, and remembers a failure for later.

        Returns the callback to run on the event loop afterwards.
        """
        try:
            self._draft.sync()
        except SyncFailed as error:
            self._sync_failures.append(error)
        return self._on_synced

    def _on_synced(self) -> None:
        """Handles the end of a background sync of the arriving snapshot: it starts the next one if that is due, and
        lets a paused sender continue.
        """
        self._syncing = None
        self._maybe_sync()
        resume, self._resume = self._resume, do_nothing
        resume()

    def _await_syncs(self) -> None:
        """Blocks until the running sync of the received snapshot's file has ended.

        Raises: `SyncFailed` if any of its syncs has failed.
        """
        if (syncing := self._syncing) is not None:
            syncing.wait()
        if self._sync_failures:
            raise self._sync_failures[0]

    def finish(self, on_done: OnCheckpoint) -> None:
        """Verifies the completely received snapshot in the background, and stores it durably under its final name,
        ready for `StateStore.install`.

        `on_done` receives the outcome.
        """
        try:
            if not self._open:
                raise Corruption("the snapshot is not wanted any more")
            header = self._parser.complete()
            if header.meta != self._meta or header.digest != self._digest:
                raise Corruption(
                    f"the snapshot at index {header.meta.index} is not the one that was announced for index {self._meta.index}"
                )
        except RaftCacheError as error:
            self.abandon()
            self._tasks.post(partial(on_done, failed_result(self._meta, next(iter(self._sync_failures), error))))
            return
        self._open = False
        self._receive(self._draft, self._meta, header, self._await_syncs, on_done)

    def abandon(self) -> None:
        """Deletes what was received so far. It does nothing after `finish`, or if it was called before."""
        if self._open:
            self._open = False
            if self._syncing is not None:
                self._tasks.cancel(self._syncing)
            self._draft.discard()
            self._on_synced()
