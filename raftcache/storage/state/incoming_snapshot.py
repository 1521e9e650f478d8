"""A checkpoint being received: chunks in, and in the end a draft that is held against its digest.

Rules of this file:
- on the loop bytes are only written to the page cache. The loop waits for no sync, unless the snapshot is abandoned;
- what is written is synced in pieces beside the loop, and the sender waits for a disk that is slower than the network. So the
  log's fdatasync never queues behind hundreds of megabytes.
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
"""Written while the piece before is being synced."""

OnHeader = Callable[[CheckpointDraft, CheckpointHeader], None]
"""Is shown a draft whose header has come."""
OnReceived = Callable[[CheckpointDraft, SnapshotMeta, CheckpointHeader, Callable[[], None], OnCheckpoint], None]
"""Takes over a draft whose bytes are all there. Before it touches the draft it calls the function, which waits for the last piece's
sync and raises `SyncFailed` if any has failed."""


class IncomingCheckpoint:
    """See the module. Nothing is visible until `finish` reported `CheckpointVerified`."""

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
        """Appended to by the job itself: a failed sync must not be forgotten, the next one succeeds (see `disk`)."""

    def add(self, chunk: bytes) -> None:
        """Write the next bytes. Raises: `StorageFull`, `Corruption` (not what was announced); abandon it then."""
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
        """Whether the sender should wait for the disk. If so, `resume` is called when it may go on."""
        if self._draft.unsynced < UNSYNCED_BYTES_MAX:
            return False
        self._resume = resume
        return True

    def _maybe_sync(self) -> None:
        if self._open and self._draft.unsynced >= SYNC_EVERY_BYTES and self._syncing is None:
            self._draft.unsynced = 0
            self._syncing = self._tasks.start("incoming sync", self._sync, do_nothing)

    def _sync(self, task: BackgroundTask) -> Continuation:
        try:
            self._draft.sync()
        except SyncFailed as error:
            self._sync_failures.append(error)
        return self._on_synced

    def _on_synced(self) -> None:
        self._syncing = None
        self._maybe_sync()
        resume, self._resume = self._resume, do_nothing
        resume()

    def _await_syncs(self) -> None:
        """One file, one sync at a time, and its outcome counts. Raises: `SyncFailed`."""
        if (syncing := self._syncing) is not None:
            syncing.wait()
        if self._sync_failures:
            raise self._sync_failures[0]

    def finish(self, on_done: OnCheckpoint) -> None:
        """All is there: verify, make durable, rename, and make ready for `install`."""
        try:
            if not self._open:
                raise Corruption("the snapshot is not wanted any more")
            header = self._parser.complete()
            if header.meta != self._meta or header.digest != self._digest:
                raise Corruption(
                    f"announced was a snapshot at {self._meta.index}, {header.meta.index} came, or other bytes"
                )
        except RaftCacheError as error:
            self.abandon()
            self._tasks.post(partial(on_done, failed_result(self._meta, next(iter(self._sync_failures), error))))
            return
        self._open = False
        self._receive(self._draft, self._meta, header, self._await_syncs, on_done)

    def abandon(self) -> None:
        """Drop what was received. Idempotent; does nothing after `finish`."""
        if self._open:
            self._open = False
            if self._syncing is not None:
                self._tasks.cancel(self._syncing)
            self._draft.discard()
            self._on_synced()
