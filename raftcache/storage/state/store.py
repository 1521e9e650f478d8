"""A replica's state on disk: live records, checkpoints, and every way from one to the other.

    log ──apply──► live records ──begin_checkpoint──► checkpoint ──open_checkpoint_for_read──► other replica
                        ▲                                 │                                         │
                        └───────── open, install ─────────┘◄──────────── begin_incoming ────────────┘

    <directory>/live/, live-next/     the live records and their successor being prepared; the `StateEngine`'s business
    <directory>/checkpoints/          see `checkpoints.py`
    <directory>/clean                 the marker of a clean shutdown

Rules of this file:
- **The log and the checkpoints are the truth; the live records are what they produce**, and may be thrown away at
  any time. `open` throws them away at every start, unless a clean-shutdown marker vouches for them, byte by byte.
  The marker is consumed durably *before* they are opened: it vouches once.
- **A checkpoint exists from its rename on.** Nothing is ever there under a checkpoint's name before it is
  complete, verified and synced; a crash at any step reopens as before the step or as after it.
- A checkpoint is *verified* when its record checksums, its recomputed hashes, its counts and its index are what it
  says they are, and its bytes have their digest. Only verified ones are installed, sent, or let the log be compacted.
- A received checkpoint is verified by its digest alone, as read back from the disk: the node that made it checked every record of
  these very bytes. A converted one has other bytes, and is checked record by record.
- Everything is called on the node's loop. What takes long runs as a `background` job, and its continuation on the loop.

There is one `StateStore` and two sets of parts: LMDB, child processes and threads (`state.py`), and memory, inline
and deterministic, for the simulator, which so crashes the transitions that production takes.

Caveats: a received checkpoint is newer than the log until the node has reset the log to start after it. After a crash
in between, `open` returns a state beyond the log's last entry: the node then finishes the reset. A checkpoint that was
damaged after its verification is found by the scrub, when it is sent, or at the next start.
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
"""Between two looks at an arriving snapshot: a piece takes 30 ms at the default pace."""


@dataclass(slots=True, frozen=True)
class StateConfig:
    """Settings of a `StateStore`."""

    copy_bytes_per_second: int = 128 << 20
    """Pace of checkpoint writes, so that the log's share of the disk is never small; a slower disk sets its own pace,
    because the copy waits for its syncs. Not lower, because the copy pins old pages while it lasts. 0 = unpaced."""
    free_bytes_min: int = 256 << 20
    """Left free on the disk by checkpoints, own and received, so that the log can go on."""
    follow_bytes_min: int = 2 * SYNC_EVERY_BYTES
    """A snapshot of this size is read back while it arrives. 0: never, for jobs that have no thread of their own."""


class StateStore:
    """The state of one replica; one instance per replica directory. See the module for the rules."""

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
        """Whether `open` found the live state vouched for; False where it rebuilt it."""
        self._disk = disk
        self._live = live
        self._verifier = verifier
        self._tasks = BackgroundTasks(background, post)
        self._config = config
        self._checkpoints = CheckpointTable(disk, f"{directory}/checkpoints")
        self._records: Records | None = None
        """The live records while they are open."""
        self._prepared: SnapshotMeta | None = None
        """The checkpoint that `StateEngine.prepare` has made ready. Jobs set it, holding `_preparing`; the loop reads it while
        none runs."""
        self._preparing = threading.Lock()
        """There is one place to make a checkpoint ready in, and an own one and a received one may end at once."""
        self._incoming: IncomingCheckpoint | None = None
        """The newest one, finished or not."""
        self._checkpointing = False

    @property
    def format(self) -> str:
        """The form in which this store takes a checkpoint as it is. Others need `begin_conversion` at the sender."""
        return self._live.format

    def report_damage_to(self, on_damage: OnDamage) -> None:
        """It hears of each checkpoint, marker and closed live state that is refused."""
        self._checkpoints.on_damage = on_damage

    # --- Opening and closing --------------------------------------------------------------------------------------

    def open(self, *, keep_marker: bool = False) -> Records | None:
        """The state to go on from; None for a replica that never had one. The records say which index they are at.

        That is the live state if the marker vouches for it, else the newest intact checkpoint: the caller checks that
        its log reaches it. Blocks for the digest and the copy of a checkpoint.
        With `keep_marker` a resumed state survives a crash; call `drop_marker` before it changes.
        Raises: `Corruption` where there are checkpoints but none is intact; the store can still take an incoming
        checkpoint and `install` it. `StateLost` where the disk or LMDB refuses. `UnsupportedVersion` where a newer
        release was here.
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
            self._checkpoints.on_damage(path, f"{marker} does not vouch for the live state, which is rebuilt")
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
        """After this, a crash costs the live state. Raises: `StateLost`, with the state closed."""
        with self._losing_state():
            try:
                consume_marker(self._disk, self.directory)
            except OSError:
                self.discard_live()
                raise

    def begin_open(self, on_ready: Continuation, *, afresh: bool = False) -> None:
        """After `discard_live`: makes the newest checkpoint ready beside the loop, so that `open` need not copy it, which holds the
        loop up for 4 ms a MiB. Calls back in any case; `open` finds out what went wrong.

        With `afresh` the checkpoints go instead: what they hold adds up, and is wrong all the same.
        """
        if afresh:
            self._checkpoints = CheckpointTable(self._disk, self._checkpoints.directory, self._checkpoints.on_damage)

            def remove(task: BackgroundTask) -> Continuation:
                # What a failing disk keeps is found to be wrong once more.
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
        """The live state, if all that the marker says about it is true."""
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
        """The checkpoint as live records. Raises: `Corruption`, `StateLost`."""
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
        """Creates the first state with `write`, and its checkpoint; durable on return. After a crash, call it again.

        The state is a handful of records just written, so it is verified here and not in a child process.
        Raises: `StateLost` where the disk or LMDB refuses, `SyncFailed` (fatal).
        """
        assert self._records is None, f"{self.directory} has a state already"
        with self._losing_state():
            records = self._live.create()
            write(records)
            self._checkpoint_now(meta, lambda draft: VerifiedState.of(records, draft.digest.digest()))
        self._records = records
        return records

    def checkpoint_resumed(self, meta: SnapshotMeta) -> bool:
        """Makes a checkpoint of the state that `open` has just resumed, and blocks for that. False if it does not add up.

        Raises: `SyncFailed` (fatal), `StateLost`. A marker that was kept still holds, for a later attempt.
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
        """Hands what was applied to LMDB's files, without a sync. Raises: `StateLost`."""
        self._live.flush()

    def close_clean(self) -> None:
        """Flushes, syncs and closes the live records and leaves the marker that vouches for them. Blocks for the sync.

        The state machine must have been flushed. Never raises: where anything fails there is no marker, and the next
        `open` rebuilds. Cancels what is in progress.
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
        """Closes the live records; the next `open` rebuilds. Cancels what is in progress. Never raises."""
        self._cancel_all()
        self._live.close(synced=False)
        self._records = None

    def destroy(self) -> None:
        """Closes everything and removes it beside the loop (unlinking costs 0.2 ms a MiB), after the replica left its group.
        Never raises; repeat it after a crash."""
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
        """An `OSError` on the way to live records means that there are none."""
        try:
            yield
        except OSError as error:
            raise StateLost(f"{self.directory}: {error}; free space or check the disk") from error

    # --- Checkpoints ----------------------------------------------------------------------------------------------

    def newest(self) -> SnapshotMeta | None:
        """The newest verified checkpoint, known after `open`: may be sent, and the log may be compacted up to it."""
        header = self._checkpoints.newest()
        return header.meta if header else None

    def check_newest(self) -> CheckpointCheck | None:
        """For the scrub; None without a checkpoint."""
        header = self._checkpoints.newest()
        return None if header is None else self._checkpoints.check(header)

    def refuse_damaged(self, check: CheckpointCheck) -> bool:
        """Gives up the checkpoint if the check has found damage, and it was not just pruned. Returns whether it did."""
        if not check.damage or self._checkpoints.newest() is not check.header:
            return False
        self._checkpoints.refuse(check.header, check.damage)
        return True

    def begin_checkpoint(self, meta: SnapshotMeta, on_done: OnCheckpoint) -> None:
        """Flushes, then makes a checkpoint of exactly that state, which `meta` must describe. One at a time per store.

        The state machine must have been flushed. The checkpoint is also the scrub of the live state. Of a state that
        has an intact checkpoint already only the scrub is done. Raises: `StateLost` from the flush.
        """
        assert self._records is not None, f"{self.directory} has no state to copy"
        assert not self._checkpointing, f"{self.directory}: a checkpoint is in progress"
        self._live.flush()
        grown = self._live.is_fragmented()
        try:
            # Found out by writing, it would be the log that meets a full disk. The floor does not count: a checkpoint lets go of log.
            taken, _ = self._live.space()
            if grown:
                taken *= 2  # the live state is made anew of it, beside the old one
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
        """The header of a sealed draft in which `found` was found.

        Raises: `StateDamaged`, `Corruption` (the disk's doing).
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
        """A job that makes a verified draft and publishes it; with `prepare` it also makes `install` of it fast."""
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
        """Makes the checkpoint ready for `install`, which does this itself where it was not done."""
        with self._preparing, suppress(RaftCacheError, OSError):
            self._prepare_from(self._checkpoints.blocks(header), header.meta, task)

    def _prepare_from(self, blocks: Iterator[bytes], meta: SnapshotMeta, task: BackgroundTask) -> None:
        """The caller holds `_preparing`."""
        self._prepared = None
        self._live.prepare(_cancellable(blocks, task))
        self._prepared = meta

    def _published(self, header: CheckpointHeader, on_done: OnCheckpoint, *, known: bool) -> None:
        if self._checkpoints.find(header.meta) is None:
            if known:
                # The draft was discarded for an equal checkpoint, which has been refused or pruned since.
                on_done(cancelled_result(header.meta))
                return
            self._checkpoints.add(header)
        self._prune()
        on_done(CheckpointVerified(header.meta, header.state_bytes, header.record_count))

    def _prune(self) -> None:
        """Remove what the newest checkpoint supersedes: renamed away here, unlinked beside the loop."""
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
        """The checkpoint as chunks, in `format`. Raises: `Corruption` if it is not there any more or cannot be read."""
        header = self._checkpoints.find(meta)
        if header is None:
            raise Corruption(f"{self.directory}: no checkpoint at index {meta.index}, term {meta.term}")
        return self._checkpoints.reader(header, on_closed=self._prune_if_open)

    def begin_conversion(self, meta: SnapshotMeta, on_done: OnConverted) -> None:
        """The same as a logical record stream, for a receiver of another `format`; every store takes those.

        Raises: `Corruption` if it is not there any more.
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
        """Copies the live state, whose machine must have been flushed. `on_done` gets the copy, or why there is none."""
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

        self._tasks.start("backup copy", work, partial(give_up, "its replica moved on"))

    # --- Receiving ------------------------------------------------------------------------------------------------

    def begin_incoming(self, meta: SnapshotMeta, *, size: int, digest: bytes) -> IncomingCheckpoint:
        """Receive a checkpoint of `size` bytes. An earlier incoming one is abandoned.

        Raises: `StorageFull`, `Corruption`.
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
        """Proves a large snapshot while it arrives. Where that fails, `_receive` tries again and reports why."""

        def work(task: BackgroundTask) -> Continuation:
            with suppress(RaftCacheError, OSError):
                self._verify_and_prepare(draft, header, task)
            return do_nothing

        if header.format == self.format and 0 < self._config.follow_bytes_min <= header.state_bytes:
            self._tasks.start("incoming copy", work, do_nothing)

    def _verify_and_prepare(self, draft: CheckpointDraft, header: CheckpointHeader, task: BackgroundTask) -> None:
        """One pass proves what the disk holds, and copies it for the live state. Raises: `Corruption`, `OSError`."""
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
        """All bytes are there: verifies and publishes them, and makes them ready for `install`."""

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
        """Makes a checkpoint of a received logical stream, and verifies it like an own one."""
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
        """Replaces the live records by the verified checkpoint `meta`; earlier `Records` are dead. Fast after `finish`.

        Cancels a checkpoint in progress. Raises: `Corruption` if it is not there or damaged, `StateLost`.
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
        """Bytes that the live records take, and the most that they can take; 0 where there is no such figure. Cheap.

        Raises: `StateLost`.
        """
        return self._live.space() if self._records is not None else (0, 0)

    def needs_compaction(self) -> bool:
        """Whether the live file has grown past twice its records, by enough to matter.

        Then: take a checkpoint, `install` it, apply the log from there. A checkpoint that was begun in this state makes
        its `install` fast. Not urgent: a replica that leads hands leadership off first.
        """
        return self._records is not None and self._live.is_fragmented()

    def _cancel_all(self) -> None:
        """End what is in progress and wait for that: nothing touches the live records or drafts any more."""
        if self._incoming is not None:
            self._incoming.abandon()
            self._incoming = None
        self._tasks.cancel_all()

    def _prune_if_open(self) -> None:
        if self._records is not None:
            self._prune()


def _cancellable(blocks: Iterator[bytes], task: BackgroundTask) -> Iterator[bytes]:
    for block in blocks:
        task.check()
        yield block
