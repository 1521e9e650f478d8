"""A replica's state on disk: its live state, its checkpoints, and the conversions between them.

    log ──apply──► live state ──begin_checkpoint──► checkpoint ──open_checkpoint_for_read──► other replica
                       ▲                                │                                         │
                       └───────── open, install ────────┘◄──────────── begin_incoming ────────────┘

    <directory>/live/, live-next/     the live state and its staged successor, managed by the `StateEngine`
    <directory>/checkpoints/          see `checkpoints.py`
    <directory>/clean                 the clean-shutdown marker

Rules of this file:
- **The log and the checkpoints are the source of truth.** The live state is derived from them, and may be discarded at
  any time. `open` discards it at every start, unless it matches a clean-shutdown marker byte for byte. The marker is
  deleted durably before the state changes.
- **A checkpoint exists from its rename on.** It gets its name only when it is complete, verified and synced. After a
  crash at any step, the store reopens as before or as after that step.
- A checkpoint is *verified* when its record checksums, hashes, counts, index and digest all match. Only verified
  checkpoints are installed or sent, or let the log be compacted.
- A received snapshot is verified only by its digest, as read back from disk, because the sender checked every record of
  these same bytes. A converted snapshot has other bytes, and is checked record by record.
- All methods are called on the event loop. Slow work runs as a background task.

Production uses LMDB, child processes and threads (`storage/lmdb/state.py`). The simulator uses the same `StateStore`
with deterministic in-memory parts, so it tests crashes at the real steps.

Caveats: a received checkpoint is ahead of the log until the node has restarted the log after it. After a crash in
between, `open` returns a state beyond the log's last entry, and the node finishes the restart. Damage to a checkpoint
after its verification is found by the scrub, when it is sent, or at the next start.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial

from raftcache.errors import Corruption, RaftCacheError, StorageFull, UnsupportedVersion
from raftcache.raft.configuration import decode_configuration
from raftcache.raft.messages import SnapshotMeta
from raftcache.statemachine.model.records import Records
from raftcache.storage.backup.state_copy import BackupCopy
from raftcache.storage.fs.background import (
    BackgroundRunner,
    BackgroundTask,
    BackgroundTasks,
    Continuation,
    Post,
    TaskCancelled,
    do_nothing,
)
from raftcache.storage.fs.disk import Disk, make_directory, parent_of, remove_tree
from raftcache.storage.state.checkpoint_check import CheckpointCheck
from raftcache.storage.state.checkpoint_file import LOGICAL_FORMAT, CheckpointHeader
from raftcache.storage.state.checkpoint_result import (
    CheckpointDamaged,
    CheckpointFailed,
    CheckpointResult,
    CheckpointVerified,
    OnCheckpoint,
    OnConverted,
    OutgoingCheckpoint,
    cancelled_result,
    failed_result,
)
from raftcache.storage.state.checkpoints import (
    SYNC_EVERY_BYTES,
    CheckpointDraft,
    CheckpointReader,
    CheckpointTable,
    OnDamage,
    SyncFailed,
    storage_error,
)
from raftcache.storage.state.clean_marker import MARKER_FILE, consume_marker, position_of, read_marker, write_marker
from raftcache.storage.state.engine import StateDamaged, StateEngine, StateLost, StateVerifier, VerifiedState
from raftcache.storage.state.incoming_snapshot import IncomingCheckpoint

__all__ = [
    "CheckpointDamaged",
    "CheckpointFailed",
    "CheckpointResult",
    "CheckpointVerified",
    "IncomingCheckpoint",
    "OutgoingCheckpoint",
    "StateConfig",
    "StateLost",
    "StateStore",
]

FOLLOW_SECONDS = 0.01
"""How often the read-back of an arriving snapshot checks for more synced data.

A piece takes 30 ms at the default rate.
"""


@dataclass(slots=True, frozen=True)
class StateConfig:
    """The settings of a `StateStore`: the rate of writing snapshots, and the disk space to leave free."""

    copy_bytes_per_second: int = 128 << 20
    """The rate limit of checkpoint writes, which leaves disk bandwidth for the WAL; 0 means unlimited.

    A slower disk sets its own pace, because the copy waits for its syncs. A low limit is costly, because the copy pins
    old pages while it runs.
    """
    free_bytes_min: int = 256 << 20
    """The disk space that a received snapshot must leave free, so that the WAL can go on."""
    follow_bytes_min: int = 2 * SYNC_EVERY_BYTES
    """The size from which a snapshot is verified while it is still arriving.

    Use 0 (never) if background tasks run inline.
    """


class StateStore:
    """Manages one replica's state on disk: the live state (its working database) and its checkpoints (snapshots of that
    database).

    It opens and rebuilds the live state, takes checkpoints, and sends, receives and installs snapshots. Use one
    instance per replica directory, and only on the event loop.
    """

    def __init__(
        self,
        directory: str,
        *,
        disk: Disk,
        live: StateEngine,
        verifier: StateVerifier,
        background: BackgroundRunner,
        post: Post,
        config: StateConfig,
    ) -> None:
        self.directory = directory
        self.resumed = False
        """Whether `open` reused the live state of a clean shutdown, rather than rebuilding it from a checkpoint."""
        self._disk = disk
        self._live = live
        self._verifier = verifier
        self._tasks = BackgroundTasks(background, post)
        self._config = config
        self._checkpoints = CheckpointTable(disk, f"{directory}/checkpoints")
        self._records: Records | None = None
        """The records of the live state, or None while it is closed."""
        self._prepared: SnapshotMeta | None = None
        """The checkpoint that `StateEngine.prepare` has staged, or None.

        Tasks set it under `_preparing`; the event loop reads it while none runs.
        """
        self._preparing = threading.Lock()
        """The lock for the engine's single staging area.

        A local checkpoint and a received snapshot may finish at the same time.
        """
        self._incoming: IncomingCheckpoint | None = None
        """The most recent incoming snapshot, whether it is finished or not."""
        self._checkpointing = False

    @property
    def format(self) -> str:
        """The name of the snapshot file format that this store can install directly.

        A sender with another format must first convert its snapshot with `begin_conversion`.
        """
        return self._live.format

    def report_damage_to(self, on_damage: OnDamage) -> None:
        """Sets the callback that receives the path and a description whenever a snapshot on disk, the clean-shutdown
        marker or the replica's database is found damaged.
        """
        self._checkpoints.on_damage = on_damage

    # --- Opening and closing --------------------------------------------------------------------------------------

    def open(self, *, keep_marker: bool = False) -> Records | None:
        """Opens the replica's state and returns its records, or None if the replica never had a state.

        It reuses the live state (the database that the replica serves from) if that matches the clean-shutdown marker,
        and otherwise loads the newest intact checkpoint (snapshot on disk). The caller must check that its log reaches
        the state's applied index. The call blocks while it digests and copies files.

        With `keep_marker`, a reused state survives another crash; call `drop_marker` before changing it.

        Raises:
            Corruption: there are checkpoints, but none is intact. The store can still receive and install a snapshot.
            StateLost: the disk or LMDB failed.
            UnsupportedVersion: a newer release wrote the files.
        """
        assert self._records is None, f"{self.directory} is open already"
        with self._losing_state():
            make_directory(self._disk, parent_of(self.directory))
            make_directory(self._disk, self.directory)
            marked = self._disk.exists(marker := f"{self.directory}/{MARKER_FILE}")
            proof = read_marker(self._disk, self.directory) if marked else None
            self._checkpoints.sweep()
        self._records = self._resume(proof) if proof is not None else None
        self.resumed = self._records is not None
        if not (keep_marker and self.resumed):
            self.drop_marker()
        if marked and not self.resumed:
            path = marker if proof is None else f"{self.directory}/live"
            self._checkpoints.on_damage(path, f"{marker} does not match the live state, which is therefore rebuilt")
        while (newest := self._checkpoints.newest()) is not None:
            try:
                if newest.format != self.format:
                    raise Corruption(f"{newest.format} is not the form of this node's engine, {self.format}")
                if self._records is None:
                    self._load(newest)
                else:
                    for _ in self._checkpoints.blocks(newest):
                        pass
                return self._records
            except Corruption as error:
                self._checkpoints.refuse(newest, error.message)
        if self._records is None and self._checkpoints.refused:
            raise Corruption(
                f"{self.directory}: no checkpoint is intact ({'; '.join(self._checkpoints.refused.values())}). Log and vote are "
                "not affected: the replica fetches a snapshot from its leader. If no replica of the shard has a state, "
                "restore from a backup"
            )
        return self._records

    def drop_marker(self) -> None:
        """Durably deletes the clean-shutdown marker, so that the replica's database is rebuilt from snapshot and log
        after a crash.

        Raises: `StateLost`, with the state closed.
        """
        with self._losing_state():
            try:
                consume_marker(self._disk, self.directory)
            except OSError:
                self.discard_live()
                raise

    def begin_open(self, on_ready: Continuation, *, afresh: bool = False) -> None:
        """Prepares the rebuild of the replica's database after `discard_live`: it copies the newest checkpoint
        (snapshot on disk) in the background, so that the next `open` is fast.

        Otherwise `open` copies it on the event loop, at 4 ms per MiB. `on_ready` is always called, and `open` reports
        any error.

        With `afresh` it deletes all checkpoints instead. That is for a replica whose checkpoints pass verification but
        have diverged.
        """
        if afresh:
            self._checkpoints = CheckpointTable(self._disk, self._checkpoints.directory, self._checkpoints.on_damage)

            def remove(task: BackgroundTask) -> Continuation:
                # If the removal fails, the remaining checkpoint is found to have diverged again later.
                with suppress(OSError):
                    remove_tree(self._disk, self._checkpoints.directory)
                return on_ready

            self._tasks.start("rebuild", remove, on_ready)
            return
        newest = self._checkpoints.newest()
        if newest is None or newest.meta == self._prepared:
            self._tasks.post(on_ready)
            return

        def work(task: BackgroundTask) -> Continuation:
            self._prepare(newest, task)
            return on_ready

        self._tasks.start("rebuild", work, on_ready)

    def _resume(self, proof: dict[str, str]) -> Records | None:
        """Reopens the replica's database and returns its records, if it matches `proof`: the size, digest and log
        position that the last clean shutdown recorded.

        Otherwise it returns None.
        """
        try:
            records = self._live.resume(proof)
            position = position_of(records)
        except (RaftCacheError, OSError):
            position = None
        if position is None or not position.items() <= proof.items():
            self._live.close(synced=False)
            return None
        return records

    def _load(self, header: CheckpointHeader) -> Records:
        """Replaces the live state (the database that the replica serves from) by a copy of the snapshot that `header`
        describes, and returns its records.

        Raises: `Corruption`, `StateLost`.
        """
        with self._losing_state():
            prepared, self._prepared = self._prepared, None
            if prepared != header.meta:
                self._live.prepare(self._checkpoints.blocks(header))
            self._records = None
            self._records = self._live.load()

        def sweep(task: BackgroundTask) -> Continuation:
            self._live.sweep()
            return do_nothing

        self._tasks.start("sweep", sweep, do_nothing)
        return self._records

    def bootstrap(self, meta: SnapshotMeta, write: Callable[[Records], None]) -> Records:
        """Creates a new replica's first state by calling `write`, makes a durable checkpoint (snapshot on disk) of it
        at the log position `meta`, and returns its records.

        After a crash, call it again. The state has only a few records, so it is verified in this process.

        Raises: `StateLost` if the disk or LMDB fails; `SyncFailed`, which is fatal.
        """
        assert self._records is None, f"{self.directory} has a state already"
        with self._losing_state():
            records = self._live.create()
            write(records)
            self._checkpoint_now(meta, lambda draft: VerifiedState.of(records, draft.digest.digest()))
        self._records = records
        return records

    def checkpoint_resumed(self, meta: SnapshotMeta) -> bool:
        """Makes a checkpoint (snapshot on disk) of the database that `open` has just reused from a clean shutdown, and
        blocks until it is durable.

        Returns False if the state fails verification.

        Raises: `SyncFailed`, which is fatal; `StateLost`. A clean-shutdown marker that was kept stays valid for a later
        attempt.
        """
        try:
            self._checkpoint_now(meta, lambda draft: self._verifier.verify(draft.state_path, BackgroundTask()))
        except StateDamaged:
            return False
        except SyncFailed:
            raise
        except (RaftCacheError, OSError) as error:
            raise StateLost(f"{self.directory}: {error}; free space or check the disk") from error
        self._prune()
        return True

    def _checkpoint_now(self, meta: SnapshotMeta, verify: Callable[[CheckpointDraft], VerifiedState]) -> None:
        """Takes a snapshot of the replica's database at the log position `meta`, all in the calling thread.

        It copies the database to a temporary directory, checks the copy with `verify`, and durably renames it.
        """
        self._live.flush()
        draft = self._checkpoints.draft()
        try:
            copy = self._live.copy()
            try:
                copy.stream_to(draft.append)
            finally:
                copy.release()
            draft.seal()
            header = self._build_header(verify(draft), draft, meta)
            draft.publish(header)
        except (StateDamaged, RaftCacheError, OSError):
            draft.discard()
            raise
        self._checkpoints.add(header)

    def flush(self) -> None:
        """Commits the writes to the replica's database, without a sync. Raises: `StateLost`."""
        self._live.flush()

    def close_clean(self) -> None:
        """Syncs and closes the live state (the database that the replica serves from), and writes the clean-shutdown
        marker that lets the next `open` reuse it.

        It blocks for the sync.

        The state machine must have been flushed. Running tasks are cancelled. It never raises: after a failure there is
        no marker, and the next `open` rebuilds the state.
        """
        self._cancel_all()
        if self._records is None:
            return
        try:
            position = position_of(self._records)
            if position is not None:
                proof = self._live.close(synced=True)
                write_marker(self._disk, self.directory, position | proof)
        except (RaftCacheError, OSError):
            pass
        self._live.close(synced=False)
        self._records = None

    def discard_live(self) -> None:
        """Cancels all running tasks and closes the replica's database without a sync, so the next `open` rebuilds it
        from the newest snapshot.

        It never raises.
        """
        self._cancel_all()
        self._live.close(synced=False)
        self._records = None

    def destroy(self) -> None:
        """Closes the store and deletes the replica's directory in the background, after the replica has left its group.

        It never raises. After a crash, call it again.
        """
        self.discard_live()

        def work(task: BackgroundTask) -> Continuation:
            try:
                if self._disk.exists(self.directory):
                    remove_tree(self._disk, self.directory)
            except OSError:
                pass
            return do_nothing

        self._tasks.start("removal", work, do_nothing)

    @contextmanager
    def _losing_state(self) -> Iterator[None]:
        """Turns an `OSError` inside the `with` block into `StateLost`, which makes the replica rebuild its database."""
        try:
            yield
        except OSError as error:
            raise StateLost(f"{self.directory}: {error}; free space or check the disk") from error

    # --- Checkpoints ----------------------------------------------------------------------------------------------

    def newest(self) -> SnapshotMeta | None:
        """Returns the log position of the newest verified checkpoint (a snapshot of the replica's state on disk), or
        None.

        The log may be compacted up to it. Call `open` first.
        """
        header = self._checkpoints.newest()
        return header.meta if header else None

    def check_newest(self) -> CheckpointCheck | None:
        """Returns a new incremental check that rereads the newest snapshot on disk to find silent damage, or None if
        there is no snapshot.
        """
        header = self._checkpoints.newest()
        return None if header is None else self._checkpoints.check(header)

    def refuse_damaged(self, check: CheckpointCheck) -> bool:
        """Stops using the newest checkpoint (a snapshot of the replica's state on disk) if `check`, which has reread
        its files, found it damaged, and returns whether it did.

        It ignores a finding about an older checkpoint, which may just have been pruned.
        """
        if not check.damage or self._checkpoints.newest() is not check.header:
            return False
        self._checkpoints.refuse(check.header, check.damage)
        return True

    def begin_checkpoint(self, meta: SnapshotMeta, on_done: OnCheckpoint) -> None:
        """Starts a checkpoint (a verified snapshot on disk) of the live state (the replica's database) in the
        background.

        `on_done` receives the outcome.

        The state machine must have been flushed at the position `meta`. Only one checkpoint may run at a time.
        Verifying the copy also checks the live state. If an intact checkpoint of this position exists, only that check
        is done.

        Raises: `StateLost` if the live state cannot be committed.
        """
        assert self._records is not None, f"{self.directory} has no state to copy"
        assert not self._checkpointing, f"{self.directory}: a checkpoint is in progress"
        self._live.flush()
        grown = self._live.is_fragmented()
        try:
            # Check the space first, or the WAL would be the one to hit a full disk. `free_bytes_min` does not apply,
            # because a checkpoint lets the log shrink.
            taken, _ = self._live.space()
            if grown:
                taken *= 2  # the checkpoint is also staged as a new live state
            free = self._disk.free_bytes(self.directory)
            if free < taken:
                raise StorageFull(f"a checkpoint needs {taken} bytes, {free} are free; the old one stays")
            draft = self._checkpoints.draft()
        except (OSError, StorageFull) as error:
            self._tasks.post(partial(on_done, failed_result(meta, error)))
            return
        copy = self._live.copy()
        self._checkpointing = True

        def make(task: BackgroundTask) -> CheckpointHeader:
            def write(block: bytes) -> None:
                draft.append(block)
                if self._config.copy_bytes_per_second:
                    task.pause(len(block) / self._config.copy_bytes_per_second)

            try:
                copy.stream_to(write)
            finally:
                copy.release()
            draft.seal()
            return self._build_header(self._verifier.verify(draft.state_path, task), draft, meta)

        def done(result: CheckpointResult) -> None:
            self._checkpointing = False
            on_done(result)

        self._start_publication("checkpoint", draft, meta, make, done, prepare=grown)

    def _build_header(self, found: VerifiedState, draft: CheckpointDraft, meta: SnapshotMeta) -> CheckpointHeader:
        """Returns the header for the newly written snapshot `draft`, after checking that what the verifier `found` in
        its file matches the written bytes and the log position `meta`.

        Raises: `Corruption` if the disk returned other bytes than were written; `StateDamaged` if position or
        configuration differ.
        """
        digest = draft.digest.digest()
        if found.digest != digest:
            raise Corruption(
                f"{draft.state_path}: written with digest {digest.hex()}, read back with {found.digest.hex()}"
            )
        if (found.index, found.term) != (meta.index, meta.term):
            raise StateDamaged(
                f"it holds index {found.index} of term {found.term}, not {meta.index} of term {meta.term}"
            )
        configuration = decode_configuration(found.configuration)
        if configuration != meta.configuration:
            raise StateDamaged(f"it holds the configuration {configuration}, not {meta.configuration}")
        return CheckpointHeader(
            format=self.format,
            meta=meta,
            record_count=found.record_count,
            state_hash=found.state_hash,
            state_bytes=draft.digest.size,
            digest=digest,
        )

    def _start_publication(
        self,
        name: str,
        draft: CheckpointDraft,
        meta: SnapshotMeta,
        make: Callable[[BackgroundTask], CheckpointHeader],
        on_done: OnCheckpoint,
        *,
        prepare: bool = False,
    ) -> None:
        """Starts a background task that calls `make` to fill and verify the unfinished snapshot `draft`, and then
        durably gives it its final name.

        `on_done` receives the outcome. With `prepare`, the snapshot is also copied to the staging area, so that
        `install` is fast.
        """
        known = self._checkpoints.find(meta) is not None

        def work(task: BackgroundTask) -> Continuation:
            try:
                header = make(task)
                task.check()
                if known:
                    draft.discard()
                else:
                    draft.publish(header)
            except StateDamaged as error:
                draft.discard()
                return partial(on_done, CheckpointDamaged(meta, str(error)))
            except (RaftCacheError, OSError) as error:
                draft.discard()
                return partial(on_done, failed_result(meta, error))
            except TaskCancelled:
                draft.discard()
                raise
            if prepare:
                self._prepare(header, task)
            return partial(self._published, header, on_done, known=known)

        self._tasks.start(name, work, partial(on_done, cancelled_result(meta)))

    def _prepare(self, header: CheckpointHeader, task: BackgroundTask) -> None:
        """Copies the snapshot that `header` describes to the staging area for the replica's next database, so that
        `install` is fast.

        It ignores errors, because `install` stages it itself if necessary.
        """
        with self._preparing, suppress(RaftCacheError, OSError):
            self._prepare_from(self._checkpoints.blocks(header), header.meta, task)

    def _prepare_from(self, blocks: Iterator[bytes], meta: SnapshotMeta, task: BackgroundTask) -> None:
        """Writes the `blocks` of the snapshot `meta` to the staging area, from which it can become the replica's
        database.

        The caller must hold the lock `_preparing`.
        """
        self._prepared = None
        self._live.prepare(_cancellable(blocks, task))
        self._prepared = meta

    def _published(self, header: CheckpointHeader, on_done: OnCheckpoint, *, known: bool) -> None:
        """Registers a snapshot that has just become durable, removes older ones, and passes the outcome to `on_done`.

        It runs on the event loop.

        `known` says that an equal snapshot existed already, so the new copy was discarded.
        """
        if self._checkpoints.find(header.meta) is None:
            if known:
                # The draft was discarded for an equal checkpoint, which has been refused or pruned since.
                on_done(cancelled_result(header.meta))
                return
            self._checkpoints.add(header)
        self._prune()
        on_done(CheckpointVerified(header.meta, header.state_bytes, header.record_count))

    def _prune(self) -> None:
        """Renames the checkpoints (snapshots on disk) that the newest one supersedes, and deletes them in the
        background.
        """
        try:
            directories = self._checkpoints.retire_superseded()
        except OSError:
            return  # Swept at the next start, or tried again after the next checkpoint.

        def work(task: BackgroundTask) -> Continuation:
            for directory in directories:
                task.check()
                try:
                    remove_tree(self._disk, directory)
                except OSError:
                    pass
            return do_nothing

        if directories:
            self._tasks.start("prune", work, do_nothing)

    # --- Sending --------------------------------------------------------------------------------------------------

    def open_checkpoint_for_read(self, meta: SnapshotMeta) -> OutgoingCheckpoint:
        """Opens the stored snapshot `meta` for sending to another replica, in this store's own format.

        Raises: `Corruption` if it no longer exists or cannot be read.
        """
        header = self._checkpoints.find(meta)
        if header is None:
            raise Corruption(f"{self.directory}: no checkpoint at index {meta.index}, term {meta.term}")
        return self._checkpoints.reader(header, on_closed=self._prune_if_open)

    def begin_conversion(self, meta: SnapshotMeta, on_done: OnConverted) -> None:
        """Converts the stored snapshot `meta` to a logical dump (a byte stream that any node can load) in the
        background, for a receiver with another file format.

        `on_done` receives the snapshot to send, or a failure.

        Raises: `Corruption` if the snapshot no longer exists.
        """
        source = self._checkpoints.find(meta)
        if source is None:
            raise Corruption(f"{self.directory}: no checkpoint at index {meta.index}, term {meta.term}")
        if self.format == LOGICAL_FORMAT:
            self._tasks.post(partial(on_done, self.open_checkpoint_for_read(meta)))
            return
        try:
            draft = self._checkpoints.draft()
        except OSError as error:
            self._tasks.post(partial(on_done, failed_result(meta, error)))
            return

        def work(task: BackgroundTask) -> Continuation:
            try:
                self._verifier.convert(
                    self._checkpoints.state_path(source), draft.state_path, to_logical=True, task=task
                )
                draft.digest_existing_file()
            except StateDamaged as error:
                draft.discard()
                return partial(on_done, failed_result(meta, Corruption(str(error))))
            except (RaftCacheError, OSError) as error:
                draft.discard()
                return partial(on_done, failed_result(meta, error))
            except TaskCancelled:
                draft.discard()
                raise
            header = replace(source, format=LOGICAL_FORMAT, state_bytes=draft.digest.size, digest=draft.digest.digest())
            return lambda: on_done(CheckpointReader(draft.file, draft.state_path, header, draft.discard))

        self._tasks.start("conversion", work, partial(on_done, cancelled_result(meta)))

    def begin_backup_copy(self, on_done: Callable[[BackupCopy | str], None]) -> None:
        """Copies the replica's database to a temporary file for a backup, in the background.

        The state machine must have been flushed.

        `on_done` receives the copy, or an error message.
        """
        try:
            target = BackupCopy(self.directory)
        except OSError as error:
            self._tasks.post(partial(on_done, str(error)))
            return

        def give_up(reason: str) -> None:
            target.close()
            on_done(reason)

        try:
            self._live.flush()
            copy = self._live.copy()
        except StateLost as error:
            # The replica meets the same error at its next step.
            self._tasks.post(partial(give_up, error.message))
            return

        def work(task: BackgroundTask) -> Continuation:
            def write(block: bytes) -> None:
                target.append(block)
                pace = self._config.copy_bytes_per_second
                task.pause(len(block) / pace if pace else 0)

            try:
                copy.stream_to(write)
            except (StateDamaged, RaftCacheError, OSError) as error:
                return partial(give_up, str(error))
            finally:
                copy.release()
            return partial(on_done, target)

        self._tasks.start("backup copy", work, partial(give_up, "its replica's state was closed or replaced"))

    # --- Receiving ------------------------------------------------------------------------------------------------

    def begin_incoming(self, meta: SnapshotMeta, *, size: int, digest: bytes) -> IncomingCheckpoint:
        """Starts to receive a snapshot of `size` bytes, and returns the object that takes its chunks.

        It abandons any earlier one.

        Raises: `StorageFull` if the disk lacks space for it; `Corruption` if the disk fails.
        """
        if self._incoming is not None:
            self._incoming.abandon()
        # Twice: the checkpoint, and the live state that is made of it while the old one is still there.
        needed = 2 * size + self._config.free_bytes_min
        try:
            free = self._disk.free_bytes(self.directory)
            if free < needed:
                raise StorageFull(f"a snapshot of {size} bytes needs {needed} bytes free, there are {free}")
            draft = self._checkpoints.draft(sync_inline=False)
        except OSError as error:
            raise storage_error(error, action=f"{self.directory}: begin to receive a snapshot") from error
        self._incoming = IncomingCheckpoint(
            draft,
            meta,
            size=size,
            digest=digest,
            tasks=self._tasks,
            follow=self._verify_while_receiving,
            receive=self._receive,
        )
        return self._incoming

    def _verify_while_receiving(self, draft: CheckpointDraft, header: CheckpointHeader) -> None:
        """Starts a background task that verifies a large snapshot and copies it for `install` while it is still
        arriving, to save time afterwards.

        If that fails, `_receive` retries and reports why.
        """

        def work(task: BackgroundTask) -> Continuation:
            with suppress(RaftCacheError, OSError):
                self._verify_and_prepare(draft, header, task)
            return do_nothing

        if header.format == self.format and 0 < self._config.follow_bytes_min <= header.state_bytes:
            self._tasks.start("incoming copy", work, do_nothing)

    def _verify_and_prepare(self, draft: CheckpointDraft, header: CheckpointHeader, task: BackgroundTask) -> None:
        """Reads the received snapshot `draft` back from disk, and in the same pass checks its digest and copies it to
        the staging area for the replica's next database.

        Raises: `Corruption`, `OSError`.
        """
        with self._preparing:
            if not draft.verified:
                self._prepare_from(draft.read_back(header, partial(task.pause, FOLLOW_SECONDS)), header.meta, task)
                draft.verified = True

    def _receive(
        self,
        draft: CheckpointDraft,
        meta: SnapshotMeta,
        header: CheckpointHeader,
        await_syncs: Callable[[], None],
        on_done: OnCheckpoint,
    ) -> None:
        """Verifies a completely received snapshot in the background, stores it durably, and prepares it for `install`.

        `await_syncs` blocks until the running sync of `draft` has ended, and `on_done` receives the outcome.
        """

        def seal() -> None:
            await_syncs()
            draft.seal()
            if draft.digest.digest() != header.digest:
                raise Corruption(f"the snapshot at index {meta.index} was damaged on its way: its digest differs")

        def take(task: BackgroundTask) -> CheckpointHeader:
            seal()
            if header.format != self.format:
                raise UnsupportedVersion(f"a snapshot came as '{header.format}'; this node takes '{self.format}'")
            self._verify_and_prepare(draft, header, task)
            return header

        if header.format == LOGICAL_FORMAT != self.format:
            self._convert(draft, header, seal, on_done)
        else:
            self._start_publication("incoming checkpoint", draft, meta, take, on_done)

    def _convert(
        self, draft: CheckpointDraft, header: CheckpointHeader, seal: Callable[[], None], on_done: OnCheckpoint
    ) -> None:
        """Converts a snapshot that arrived as a portable dump to this engine's file format in the background, verifies
        every record, and stores it durably.

        `seal` syncs the received file and checks its digest, and `on_done` receives the outcome.
        """
        meta = header.meta
        try:
            native = self._checkpoints.draft()
        except OSError as error:
            refusal = error

            def refuse(task: BackgroundTask) -> CheckpointHeader:
                seal()
                raise refusal

            self._start_publication("incoming checkpoint", draft, meta, refuse, on_done)
            return

        def make(task: BackgroundTask) -> CheckpointHeader:
            try:
                seal()
                self._verifier.convert(draft.state_path, native.state_path, to_logical=False, task=task)
                native.digest_existing_file()
                native.seal()
            finally:
                draft.discard()
            found = self._build_header(self._verifier.verify(native.state_path, task), native, meta)
            if (found.record_count, found.state_hash) != (header.record_count, header.state_hash):
                raise StateDamaged(
                    f"it holds {found.record_count} records, hash {found.state_hash:032x}; the header differs"
                )
            return found

        self._start_publication("incoming checkpoint", native, meta, make, on_done, prepare=True)

    def install(self, meta: SnapshotMeta) -> Records:
        """Replaces the live state (the database that the replica serves from) by the verified snapshot `meta` on disk,
        and returns its records.

        Earlier `Records` become invalid.

        It is fast for a snapshot that was just received, and cancels all running tasks.

        Raises: `Corruption` if the checkpoint is missing or damaged; `StateLost`.
        """
        self._cancel_all()
        header = self._checkpoints.find(meta)
        if header is None:
            raise Corruption(f"{self.directory}: no checkpoint at index {meta.index}, term {meta.term} to install")
        try:
            return self._load(header)
        except Corruption as error:
            self._checkpoints.refuse(header, error.message)
            raise

    def space(self) -> tuple[int, int]:
        """Returns the bytes that the replica's database takes, and the most that it may take; 0 if unknown.

        It is cheap.

        Raises: `StateLost`.
        """
        return self._live.space() if self._records is not None else (0, 0)

    def needs_compaction(self) -> bool:
        """Returns whether the file of the replica's database has grown to more than twice its records, by enough to be
        worth a rebuild.

        To compact it, take a checkpoint (snapshot on disk), `install` it, and apply the log from there. Such a
        checkpoint is copied ahead of time, so its `install` is fast. This is not urgent, so a leader transfers its
        leadership first.
        """
        return self._records is not None and self._live.is_fragmented()

    def _cancel_all(self) -> None:
        """Abandons any incoming snapshot, and cancels all background tasks.

        When it returns, none of them touches a file any more.
        """
        if self._incoming is not None:
            self._incoming.abandon()
            self._incoming = None
        self._tasks.cancel_all()

    def _prune_if_open(self) -> None:
        """Removes the snapshots on disk that a newer one supersedes, unless the store is closed.

        It runs when the sending of a snapshot has ended.
        """
        if self._records is not None:
            self._prune()


def _cancellable(blocks: Iterator[bytes], task: BackgroundTask) -> Iterator[bytes]:
    """Yields `blocks` unchanged, but raises `TaskCancelled` before the next one once `task` is cancelled."""
    for block in blocks:
        task.check()
        yield block
