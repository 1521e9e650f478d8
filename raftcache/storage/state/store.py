"""A replica's state on disk: one database, in which a synced and retained commit is the checkpoint.

    <directory>/state-<generation>/     the database, written by the `StateEngine`
    <directory>/checkpoint.json         the manifest, which names the checkpoint; it has a mirror (`manifest.py`)
    <directory>/snapshot-<n>/           a temporary copy that is being received or compacted (`snapshot_file.py`)

The problem
-----------
The log makes writes durable, so the database commits without a sync, and a write waits for only one sync on each replica.
After a power cut, however, any of the pages of those commits may be missing. A replica therefore needs a *checkpoint*: a
state that is known to be intact and to include the log up to a certain entry. It replays the log from there, and can drop
the entries before it. A busy replica takes a checkpoint every few seconds, so that must be cheap even if the shard is large.

The design
----------
LMDB copies on write. A commit puts the changed pages in new places, and an old page is reused only when no read transaction
can see it. So a commit that has been synced, and is *retained* by a read transaction, survives whatever a power cut does to
later writes. We use such a commit as the checkpoint. Taking one copies nothing, and has four steps:

1. Commit the flushed state and retain that commit, in one turn of the event loop. Only this commit is the state at one log
   entry, because the memtable is written back in slices, and a later commit mixes older and newer records.
2. Sync the database's file, in a thread.
3. Write both copies of the manifest. It holds the commit's meta page, which later commits overwrite in the database's file.
4. Release the previous checkpoint. Only now may its pages be reused, and the log be compacted.

Every start goes back to the checkpoint. It makes both copies of the manifest equal and durable, checks the commit that they
name, opens the database at that commit, and retains it before any write. How much it checks first depends on the state:

    the Merkle tree is stored   Only the metadata and the free list. The tree verifies each key when it is read, and the
                                whole checkpoint is verified later, while the replica serves.
    it is not stored            Everything, because the tree has to be built from intact records.
    the state is small          Everything, because that takes only milliseconds.
    damage is suspected         Everything. LMDB trusts its pages, so a damaged one could stop the replica again and again.

The price of this design is disk space, because a page that was replaced since the checkpoint cannot be reused before the
next one. The store reports these bytes, and `Checkpointer` decides when a checkpoint is due.

Rejected alternatives
---------------------
- *Sync every commit.* The log has made those writes durable already, and the database's syncs would delay those of the log.
  Nor would it be enough, because most commits are not the state at any log entry.
- *Copy the database for each checkpoint.* An earlier version did that. The node then had a second, verified copy, but the
  cost of a write grew with the data: a shard of 3 GB wrote 119 bytes for each byte that it stored. Now a node holds one copy,
  and repairs damage from another replica.
- *Verify all keys at every start.* That takes seconds per gigabyte, during which the replica cannot serve.
- *Skip the verification after a clean shutdown.* An earlier version left a marker with a digest of the file, but that digest
  also vouched for any damage that the file already had.

An example
----------
The manifest names commit 7, which is the state at entry 100. The replica has applied up to entry 180, and calls
`begin_checkpoint`. That makes commit 12 and retains it, so 7 and 12 are both retained. While a thread syncs the file, the
replica goes on and makes commits 13 and 14. The thread replaces the first copy of the manifest, and then the power fails.

At the next start, one copy names commit 12 and the other commit 7. Both commits are intact: 12 was synced before any copy
named it, and 7 had not been released. `open` chooses the newer copy, and rewrites the other one before the pages of commit 7
can be reused. After the check it opens the database at commit 12, which discards 13 and 14, and the replica applies its log
from entry 181. Had the power failed a moment earlier, it would have gone back to commit 7 and entry 101.

Invariants
----------
- **No page of a checkpoint is written while a manifest that names it could survive a power cut**, because the next start
  may go back to it. The one exception is a repair, which restores what a damaged page held (`record_repair.py`).
- **Nothing is written to a database before its free list is checked.** The Merkle tree does not cover that list, and one
  flipped bit there would let LMDB overwrite a page that is in use.
- A damaged or refused database is kept until the manifest names its successor, because `raftcache debug recover` needs it if
  no other replica has a state. Only `discard` deletes it sooner.
- All methods are called on the event loop, so the store needs no lock. Slow work runs as a background task.

Caveat: a received snapshot is ahead of the log until the node has restarted the log after it. After a crash in between,
`open` returns a state beyond the log's last entry, and the node finishes the restart.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from msgspec import structs

from raftcache.errors import Corruption, RaftCacheError, RecordDamaged
from raftcache.model.ids import Index
from raftcache.raft.messages import LogEntry, SnapshotMeta
from raftcache.statemachine.merkle.known_damage import KnownDamage
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.storage.fs.background import BackgroundRunner, BackgroundTask, Post
from raftcache.storage.fs.disk import Disk, make_directory
from raftcache.storage.state.commit_repair import CommitRepairs, OnCopies, OnPlan, OnRecomputed
from raftcache.storage.state.commit_stream import SnapshotReader
from raftcache.storage.state.engine import RetainedCommit, StateEngine, StateLost, StateVerifier
from raftcache.storage.state.file_check import FileCheck
from raftcache.storage.state.incoming_snapshot import OnSnapshot
from raftcache.storage.state.manifest import Checkpoint, CheckpointManifest, sync_directory
from raftcache.storage.state.record_repair import Copies, MissingRecords
from raftcache.storage.state.snapshot_file import SnapshotFile, storage_error
from raftcache.storage.state.state_copies import StateConfig, StateCopies
from raftcache.storage.state.state_directory import OnDamage, StateDirectory
from raftcache.storage.state.tasks import OnDone, StateTasks
from raftcache.storage.state.verification_pass import CheckpointReplaced, VerificationPass

__all__ = ["OnDone", "StateConfig", "StateLost", "StateStore"]


@dataclass(slots=True)
class _Verdict:
    """What is known about the checkpoint of the closed database, and so decides what the next `open` does."""

    suspects_damage: bool
    """Whether the keys must be verified before the checkpoint is opened, even if it has a stored Merkle tree."""
    is_verified: bool = False
    """Whether the checkpoint may be opened, and its file has not been opened for writing since it was checked."""
    indexes: StateIndexes | None = None
    """The complete indexes of the verified checkpoint, until they are taken."""
    damage: str = ""
    """The damage that verification has found in the checkpoint, or "". It stays until a snapshot is installed."""

    @property
    def is_final(self) -> bool:
        """Whether `open` needs no further verification, because it can either load the state or must refuse it."""
        return bool(self.indexes or self.damage)

    def on_passed(self, indexes: StateIndexes | None) -> None:
        """Notes that the checkpoint has passed its check, which has built `indexes` unless memory was too short."""
        self.is_verified = True
        self.indexes = indexes


class StateStore:
    """Verifies and opens one replica's database, takes checkpoints, and installs snapshots.

    A directory must have only one store.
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
        self.needs_verification = False
        """Whether `open` has found a checkpoint that must pass `begin_verification` before it can be opened."""
        self.verification: VerificationPass | None = None
        """The verification of the whole checkpoint that is running, or that `continue_verification` has yet to finish."""
        self._verdict = _Verdict(suspects_damage=config.verifies_first)
        self._disk = disk
        self._live = live
        self._verifier = verifier
        self._config = config
        self._tasks = StateTasks(directory, disk, background, post)
        self._files = StateDirectory(directory, disk, self._tasks)
        self.state_copies = StateCopies(
            directory,
            disk=disk,
            live=live,
            verifier=verifier,
            tasks=self._tasks,
            config=config,
            new_indexes=partial(StateIndexes, is_wanted=self._may_index_copy),
        )
        self.known_damage = KnownDamage()
        self.repairs = CommitRepairs(live, verifier, self._tasks, self._files.writer)
        self._records: Records | None = None
        """The records of the database, or None while it is closed."""
        self._retained: RetainedCommit | None = None
        """The retained commit that the manifest names, or None while the database is closed."""
        self._replaced_at_checkpoint = 0
        """The database's `replaced_bytes()` counter when the checkpoint was committed."""
        self._allocated_at_checkpoint = 0
        """The value of `allocated_bytes` when the last checkpoint began."""
        self._written_at_sync = 0
        """The value of `written_bytes` when the last sync of the database began."""
        self._checkpointing = False

    def report_damage_to(self, on_damage: OnDamage) -> None:
        """Sets the callback that receives the path and a description whenever a file of this state is found damaged."""
        self._files.on_damage = on_damage

    @property
    def data_path(self) -> str:
        """The path of the file that holds the replica's records. The replica must have a state."""
        return self._require_manifest().data_path(self.directory)

    @property
    def is_open(self) -> bool:
        """Whether the replica's database is open for reads and writes."""
        return self._records is not None

    @property
    def is_verified(self) -> bool:
        """Whether the closed database has passed the check that it needs before it is opened. If it `opens_unverified`,
        that has left out its keys. It may still need a verification for its indexes.
        """
        return self._verdict.is_verified

    @property
    def verification_progress(self) -> str:
        """How far the verification of the closed database has got, as a phrase for operators."""
        progress = self.verification
        if progress is None:
            return "queued" if self._verdict.indexes is None else "100 % done"
        if progress.preloaded_percent and not progress.record_count:
            return f"{progress.preloaded_percent} % of its file preloaded"
        total = max(1, progress.record_count, self.checkpoint_record_count)
        return f"{100 * progress.record_count // total} % done"

    @property
    def checkpoint_record_count(self) -> int:
        """The number of keys and pages of collections in the checkpoint."""
        return self._require_manifest().checkpoint.record_count

    @property
    def checkpoint_index(self) -> Index:
        """The last log entry that the checkpoint includes, or 0 if there is none."""
        return Index(0) if self._files.manifest is None else self._files.manifest.checkpoint.index

    @property
    def is_small(self) -> bool:
        """Whether the checkpoint is so small that a start verifies all of it without a delay."""
        return self._verifier.is_quick(self._require_manifest().checkpoint.root)

    @property
    def opens_unverified(self) -> bool:
        """Whether the checkpoint may be opened before its keys are verified."""
        return bool(self._require_manifest().free_list_hash) and not self._verdict.suspects_damage

    def suspect_damage(self) -> None:
        """Has the whole checkpoint verified before it is opened the next time."""
        self._verdict.suspects_damage = True

    def take_indexes(self) -> StateIndexes | None:
        """Hands over the indexes of the records that `open` or `install` has just returned."""
        indexes, self._verdict.indexes = self._verdict.indexes, None
        return indexes

    @property
    def was_outdated(self) -> bool:
        """Whether the state was discarded as outdated, and no snapshot has replaced it yet."""
        return self._files.manifest is not None and self._files.manifest.outdated

    def newest(self) -> SnapshotMeta | None:
        """Returns the log position of the checkpoint, or None if there is none. Call `open` first.

        If the database is open, the log may be compacted up to that position.
        """
        return self._files.manifest.checkpoint.meta if self._files.manifest is not None else None

    # --- Opening and closing --------------------------------------------------------------------------------------

    def open(self) -> Records | None:
        """Opens the replica's database at its checkpoint, and returns its records.

        It returns None if the replica never had a state, or `was_outdated`. It also does, and sets `needs_verification`,
        if the checkpoint is too large to be verified at once or has a damaged record: call `begin_verification`, and
        then `open` again.

        Raises:
            Corruption: the state is damaged or was refused. The store can still receive and install a snapshot.
            StateLost, Unavailable: the disk, the engine or the verifier failed. A later attempt may succeed.
            SyncFailed: the process must exit.
        """
        assert self._records is None, f"{self.directory} is open already"
        self.needs_verification = False
        with self._as_state_lost():
            manifest = self._files.load_manifest(self.state_copies.adopt_partial)
            if manifest is None or manifest.outdated:
                return None
            if not (self._verdict.is_final or manifest.refused):
                if self.is_small and not self.known_damage.records:
                    self._verify_now(manifest.checkpoint)
                if not self._verdict.is_final:
                    self.needs_verification = True
                    return None
            if reason := manifest.refused or self._verdict.damage:
                raise Corruption(
                    f"{self.data_path} cannot be used: {reason}. The replica fetches a snapshot from its leader. If no "
                    "replica of the shard has a state, see `raftcache debug recover --help`"
                )
            return self._open_database(manifest)

    def _verify_now(self, checkpoint: Checkpoint) -> None:
        """Verifies a small checkpoint in the calling thread. Damage that can be repaired is left to `begin_verification`."""
        try:
            indexes = StateIndexes()
            self._verify(self.data_path, checkpoint, BackgroundTask(), VerificationPass(indexes))
            self._on_verified(indexes)
        except Corruption as damage:
            if self.note_damage(damage):
                self.suspect_damage()
            else:
                self._on_verified(damage)

    def _open_database(self, manifest: CheckpointManifest) -> Records:
        """Opens the database at the checkpoint that `manifest` names, retains it, and returns its records."""
        self._verdict.is_verified = False
        try:
            records = self._live.open(manifest.database_directory(self.directory), manifest.checkpoint.root)
        except StateLost:
            self.suspect_damage()
            raise
        self._records, self._retained = records, self._live.retain_commit()
        self._replaced_at_checkpoint = self._live.replaced_bytes()
        self._allocated_at_checkpoint = self.allocated_bytes()
        self._written_at_sync = self.written_bytes()
        self._files.remove_databases(kept_generation=manifest.generation)
        return records

    def bootstrap(self, write: Callable[[Records], None]) -> Records:
        """Creates a new replica's first state by calling `write`, makes it the checkpoint, and returns its records.

        Call `open` first. After a crash, call both again.

        Raises: `StateLost` if the disk or the engine fails; `SyncFailed`, which is fatal.
        """
        assert self._records is None, f"{self.directory} has a state already"
        with self._as_state_lost():
            generation = self._files.next_generation()
            directory = self._files.database_path(generation)
            make_directory(self._disk, directory)
            self._records = records = self._live.open(directory, None)
            sync_directory(self._disk, directory)
            write(records)
            self._checkpoint_now(generation)
            self._verdict.damage = ""
            self._files.remove_databases(kept_generation=generation)
        return records

    def close(self) -> None:
        """Cancels all background work and closes the database. Changes since the checkpoint are lost. It never raises."""
        self.state_copies.suspend_incoming()
        self._tasks.cancel_all()
        self._live.close()
        if not self._verdict.is_verified:
            self._verdict.indexes = None
        self._records = self._retained = None
        if self.verification is not None and self.verification.precedes_open:
            self.verification = None
        self._checkpointing = False
        self.state_copies.close()

    def refuse(self, reason: str) -> None:
        """Closes the database and durably marks it as unusable for `reason`, so that no restart opens it again.

        Use it when the files are intact, but the state has diverged from the other replicas. If the disk is too full
        for the mark, the manifest is erased instead.

        Raises: `StateLost` if neither is possible; `SyncFailed`, which is fatal.
        """
        self.close()
        with self._as_state_lost():
            self._files.mark_refused(reason)

    def mark_outdated(self) -> None:
        """Closes the database for good, and durably sets `was_outdated`. Raises: `StateLost`, `SyncFailed`."""
        self.close()
        with self._as_state_lost():
            self._files.mark_outdated()

    def discard(self) -> None:
        """Deletes a damaged or outdated database in the background. Raises: `StateLost`, `SyncFailed`."""
        self.refuse("it was discarded to make room for a snapshot")
        with self._as_state_lost():
            self._files.remove_databases()

    def destroy(self) -> None:
        """Closes the store, and deletes its directory in the background. It never raises. Repeat it after a crash."""
        self.close()
        self._tasks.remove(self.directory)

    # --- The database ---------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Commits the writes to the replica's database, without a sync. Raises: `StateLost`."""
        self._live.flush()

    def repack(self, lo: bytes, hi: bytes, *, records_max: int, bytes_max: int) -> bytes:
        """Does `StateEngine.repack` on the open database."""
        return self._live.repack(lo, hi, records_max=records_max, bytes_max=bytes_max)

    def space(self) -> tuple[int, int]:
        """Returns the bytes that the records take, and their limit or 0 for none. Raises: `StateLost`."""
        return self._live.space() if self._records is not None else (0, 0)

    def file_bytes(self) -> int:
        """Returns the disk space that `discard` would free."""
        return self._files.file_bytes()

    def unused_bytes(self) -> int:
        """Returns the bytes of the pages that hold no records, retained or not. Raises: `StateLost`."""
        return self._live.unused_bytes() if self._records is not None else 0

    def allocated_bytes(self) -> int:
        """Returns the bytes of all pages of the open database, used or not. Raises: `StateLost`."""
        return self.space()[0] + self.unused_bytes()

    def grown_bytes(self) -> int:
        """Returns the disk space that going back to the checkpoint would free at least. Raises: `StateLost`."""
        return self.allocated_bytes() - self._allocated_at_checkpoint

    def retained_bytes(self) -> int:
        """Returns the bytes of old pages that cannot be reused until the next checkpoint. Raises: `StateLost`."""
        return self._live.replaced_bytes() - self._replaced_at_checkpoint if self._records is not None else 0

    def reusable_bytes(self, *, after_checkpoint: bool = False) -> int:
        """Returns about how many bytes the database can store in its free pages, without taking more disk space.

        With `after_checkpoint`, the pages that only the checkpoint retains count too. The result
        is 0 while the database is being verified, because the verifier may still need the free pages.

        Raises: `StateLost`.
        """
        if self._records is None or self._tasks.readers:
            return 0
        by_checkpoint = 0 if after_checkpoint else self.retained_bytes()
        retained = max([by_checkpoint, *map(self.state_copies.retained_by, self.state_copies.streams)])
        return max(0, self._live.unused_bytes() - retained)

    def growth_bytes_max(self) -> int:
        """Returns by how much the open database's file may grow while a stream is open. Raises: `StateLost`."""
        return self._live.growth_bytes_max()

    def unsynced_bytes(self) -> int:
        """Returns about how many bytes were written to the database since its last sync began. Raises: `StateLost`."""
        return self.written_bytes() - self._written_at_sync if self._records is not None else 0

    def wants_checkpoint(self) -> bool:
        """Returns whether the database is idle, and needs a checkpoint before it can be closed."""
        return self._may_close() and self._live.wants_to_close()

    def needs_to_grow(self) -> bool:
        """Returns whether the database nears a size limit that only `checkpoint_now` can raise."""
        return self._may_close() and self._live.needs_to_grow()

    def _may_close(self) -> bool:
        """Returns whether the database is open, and no task or stream is reading a retained commit of it."""
        return self._records is not None and not self._tasks.readers and not self.state_copies.streams

    def needs_compaction(self) -> bool:
        """Returns whether the database's file has enough unused space to be worth replacing by a snapshot of itself."""
        return self._records is not None and self._live.is_fragmented()

    def written_bytes(self) -> int:
        """Returns a counter of the bytes that commits have written: the pages in use, plus those that were replaced."""
        return self._live.space()[0] + self._live.replaced_bytes()

    # --- Checkpoints ----------------------------------------------------------------------------------------------

    def begin_checkpoint(self, on_done: OnDone) -> None:
        """Commits the state, and makes that commit the checkpoint in the background. Then it calls `on_done`.

        The state machine must have been flushed just now, and only one checkpoint may run at a time. After a failure
        the previous checkpoint stays valid. `Corruption` means that the database's free list is damaged.

        Raises: `StateLost` or `Corruption` if the state cannot be committed or described.
        """
        assert not self._checkpointing, f"{self.directory}: a checkpoint is in progress"
        try:
            manifest, retained, replaced_bytes = self._commit(self._require_manifest().generation)
        except OSError as error:
            self._tasks.post(partial(on_done, storage_error(error, action=f"a checkpoint of {self.directory}")))
            return
        self._checkpointing = True

        def done(result: CheckpointManifest | RaftCacheError) -> None:
            self._checkpointing = False
            if isinstance(result, CheckpointManifest):
                self._on_checkpoint_durable(result, retained, replaced_bytes)
                on_done(None)
            else:
                # One copy of the manifest may name the new commit. Retaining the older one protects that too.
                retained.release()
                on_done(result)

        self._tasks.run("checkpoint", lambda _: self._publish_checkpoint(manifest), done)

    def checkpoint_now(self) -> None:
        """Commits the state and makes that commit the checkpoint, and blocks until it is durable.

        The state machine must have been flushed just now. It also raises the database's size limit if that is due.

        Raises: `StateLost`, with the database closed; `Corruption`; `SyncFailed`, which is fatal.
        """
        assert not self._checkpointing, f"{self.directory}: a checkpoint is in progress"
        with self._as_state_lost():
            self._checkpoint_now(self._require_manifest().generation)
        if self._live.needs_to_grow():
            self._live.grow()

    def cancel_tasks(self) -> None:
        """Cancels all background work, even a checkpoint, so that a shutdown can take the last checkpoint."""
        self._tasks.cancel_all()
        self._checkpointing = False

    def begin_sync(self, on_done: OnDone) -> None:
        """Syncs the database's file in the background, so that the next checkpoint has little left to write.

        One large sync would delay the syncs of the log. Raises: `StateLost`.
        """
        self._written_at_sync = self.written_bytes()
        path = self.data_path
        self._tasks.run("state sync", lambda _: self._files.writer.sync_database(path), on_done)

    def _commit(self, generation: int) -> tuple[CheckpointManifest, RetainedCommit, int]:
        """Commits the flushed state for a checkpoint. Returns its manifest, retained commit and `replaced_bytes()`."""
        assert self._records is not None, f"{self.directory} has no open state"
        self._live.flush()
        self._written_at_sync, replaced_bytes = self.written_bytes(), self._live.replaced_bytes()
        self._allocated_at_checkpoint = self.allocated_bytes()
        retained = self._live.retain_commit()
        checkpoint = Checkpoint.of(self._records, format=self._live.format, root=retained.root)
        return self._files.writer.next_manifest(generation, checkpoint), retained, replaced_bytes

    def _checkpoint_now(self, generation: int) -> None:
        """Takes all steps of a checkpoint of the database with this `generation` in the calling thread."""
        manifest, retained, replaced_bytes = self._commit(generation)
        self._on_checkpoint_durable(self._publish_checkpoint(manifest), retained, replaced_bytes)

    def _publish_checkpoint(self, manifest: CheckpointManifest) -> CheckpointManifest:
        """Syncs the database, and durably writes `manifest` with the hash of the free list. Returns what it has written."""
        manifest = self._with_free_list_hash(manifest)
        self._files.writer.publish(manifest, sync_database=True)
        return manifest

    def _with_free_list_hash(self, manifest: CheckpointManifest) -> CheckpointManifest:
        """Adds the hash of the free list if the state has a stored Merkle tree. Raises: `Corruption`, `OSError`."""
        if not manifest.checkpoint.tree_root:
            return manifest
        free_list_hash = self._verifier.hash_free_list(manifest.data_path(self.directory), manifest.checkpoint.root)
        return structs.replace(manifest, free_list_hash=free_list_hash)

    def _on_checkpoint_durable(
        self, manifest: CheckpointManifest, retained: RetainedCommit, replaced_bytes: int
    ) -> None:
        """Adopts `retained` as the new checkpoint, now that its `manifest` is durable, and releases the old one."""
        previous, self._retained = self._retained, retained
        self._files.manifest = manifest
        self._replaced_at_checkpoint = replaced_bytes
        if previous is not None:
            previous.release()

    # --- Verification ---------------------------------------------------------------------------------------------

    def begin_verification(self, on_done: OnDone, cache_bytes: int = 0) -> None:
        """Checks the checkpoint of the closed database in the background, builds its indexes, and calls `on_done`.

        `Corruption` means that the checkpoint is damaged; any other error says nothing about it. The next `open` acts on
        the outcome. If the state `opens_unverified`, the keys are left to `continue_verification`. The pass over
        the keys may fill `cache_bytes` of the page cache in advance.

        If `note_damage` accepts the error, there is no outcome yet. Call it again once `verification_awaits_repair`
        returns False.
        """
        assert self._records is None, f"{self.directory} is open"
        manifest, indexes, skips_keys = self._require_manifest(), StateIndexes(), self.opens_unverified
        progress = self.verification
        if skips_keys:
            check, progress = partial(self._verify_without_keys, manifest, indexes), None
        else:
            if progress is not None and progress.precedes_open:
                indexes.abandon()  # The pass continues after a repair, so the quick check will build them.
            else:
                progress = self.verification = VerificationPass(indexes, cache_bytes=cache_bytes)
            check = partial(self._verify, self.data_path, manifest.checkpoint, progress=progress)

        def done(error: RaftCacheError | None) -> None:
            if error is not None:
                indexes.abandon()
            if progress is not None and self._pause_for_repair(progress, error):
                on_done(error)
                return
            if progress is self.verification:
                self.verification = None
            if error is None and skips_keys:
                self._verdict.on_passed(indexes)
                self.verification = self.verification or VerificationPass(cache_bytes=cache_bytes, follows_start=True)
            elif error is None or isinstance(error, Corruption):
                self._on_verified(error or indexes)
            on_done(error)

        self._tasks.run("verification", check, done)

    def request_verification(self) -> None:
        """Makes a verification of the whole checkpoint due, unless one is unfinished."""
        self.verification = self.verification or VerificationPass()

    def continue_verification(self, on_done: OnDone, *, retains: bool = False) -> None:
        """Continues the `verification` of the open database in the background, and passes the outcome to `on_done`.

        `Corruption` means that the checkpoint is damaged, and ends the verification unless `note_damage` accepts it.
        After any other error the verification is unfinished, and a later call continues it. That includes
        `CheckpointReplaced`, which is routine under load. If the call `retains`, the checkpoint is not overwritten
        before the next part has been verified.
        """
        progress, retained = self.verification, self._retained
        assert progress is not None, f"{self.directory} has no verification to continue"
        assert retained is not None, f"{self.directory} is closed"
        part_count = progress.part_count

        def done(error: RaftCacheError | None) -> None:
            was_retained = retained is self._retained or (retains and part_count == progress.part_count)
            if isinstance(error, Corruption) and not was_retained:
                error = CheckpointReplaced("the checkpoint was overwritten while it was being verified")
            is_damaged = isinstance(error, Corruption) and not self._pause_for_repair(progress, error)
            if is_damaged:
                self.suspect_damage()
            if progress is self.verification and (error is None or is_damaged):
                self.verification = None
            on_done(error)

        verify = partial(self._verify, self.data_path, self._require_manifest().checkpoint, progress=progress)
        if not retains:
            self._tasks.run("verification", verify, done)
            return
        try:
            retained.retain()
        except StateLost as error:
            self._tasks.post(partial(on_done, error))
            return
        progress.on_next_part = self._tasks.run_reader("verification", retained, verify, done)

    def begin_live_verification(self, on_done: OnDone) -> None:
        """Commits the state, checks every page and record of that commit in the background, and calls `on_done`.

        The state machine must have been flushed just now. The commit stays retained until the check ends, and does not
        become the checkpoint. An outcome of `Corruption` means that it is damaged; any other error says nothing.

        Raises: `StateLost` or `Corruption` if the state cannot be committed or described.
        """
        assert self._records is not None, f"{self.directory} has no open state"
        try:
            self._live.flush()
            retained = self._live.retain_commit()
        except OSError as error:
            self._tasks.post(partial(on_done, storage_error(error, action=f"the verification of {self.directory}")))
            return
        state = Checkpoint.of(self._records, format=self._live.format, root=retained.root)
        self._tasks.run_reader("verification", retained, partial(self._verify, self.data_path, state), on_done)

    def cancel_retaining_verifications(self) -> None:
        """Ends each verification that retains a commit with `Unavailable`, so that its pages can be reused."""
        for task in list(self._tasks.readers):
            self._tasks.abort(task)

    def file_check(self) -> FileCheck:
        """Returns a new `FileCheck`, which compares the database's file on the disk with its pages in the page cache."""
        return FileCheck(self._disk, self.data_path)

    def begin_manifest_repair(self, on_done: OnDone) -> None:
        """Rereads both copies of the manifest in the background, and rewrites and reports one that is damaged."""
        self._files.begin_manifest_repair(on_done)

    def _verify(
        self, path: str, state: Checkpoint, task: BackgroundTask, progress: VerificationPass | None = None
    ) -> None:
        """Raises `Corruption` unless the file at `path` holds the commit `state`. It blocks."""
        state.check_same_state(self._verifier.verify(path, state.root, task, progress))

    def _verify_without_keys(self, manifest: CheckpointManifest, indexes: StateIndexes, task: BackgroundTask) -> None:
        """Raises `Corruption` unless the checkpoint's free list and metadata are those that `manifest` names. It blocks."""
        path, state = manifest.data_path(self.directory), manifest.checkpoint
        if self._verifier.hash_free_list(path, state.root) != manifest.free_list_hash:
            raise Corruption("its list of free pages is damaged or outdated")
        state.check_same_state(self._verifier.verify_without_keys(path, state.root, task, indexes))

    def _on_verified(self, outcome: StateIndexes | Corruption) -> None:
        """Records the outcome of verifying the closed database, for the next `open`. Damage is also reported."""
        self.verification = None
        if isinstance(outcome, Corruption):
            self._verdict.is_verified, self._verdict.damage = False, outcome.message
            self._files.on_damage(self.data_path, outcome.message)
        else:
            self._verdict.on_passed(None if outcome.abandoned else outcome)
            self._verdict.suspects_damage = False

    # --- Repair of records ----------------------------------------------------------------------------------------

    @property
    def may_have_damage(self) -> bool:
        """Whether records are known to be damaged, or a verification that would find them is unfinished.

        A leader then checks the keys whose removal it proposes. If an entry needed a record without an intact copy, the
        whole shard would stop.
        """
        return bool(self.known_damage.records) or self.verification is not None

    def note_damage(self, error: Exception | None) -> bool:
        """Adds `error` to `known_damage` and returns True, if it is damage that a repair in place may undo."""
        manifest = self._files.manifest
        if not isinstance(error, RecordDamaged) or manifest is None or not manifest.checkpoint.tree_root:
            return False
        return self.known_damage.add(error)

    def _pause_for_repair(self, progress: VerificationPass, error: RaftCacheError | None) -> bool:
        """Returns whether the pass has ended with an `error` whose repair it should wait for."""
        if not (isinstance(error, RecordDamaged) and self.note_damage(error)):
            return False
        progress.damaged_key, progress.indexes = error.record_key, None
        return True

    def verification_awaits_repair(self) -> bool:
        """Returns whether the `verification` has stopped at a damaged record, and may not continue yet."""
        return self.verification is not None and not self.verification.may_continue(self.known_damage)

    def mark_damaged(self, reason: str) -> None:
        """Makes each further `open` of this process raise `Corruption`, until a snapshot is installed."""
        self._on_verified(Corruption(reason))

    def repair_checkpoint(self, key: bytes, copies: Copies, on_done: OnPlan) -> None:
        """Does one step of `CommitRepairs` on the checkpoint. Raises: `StateLost`."""
        if self._retained is not None:
            self.repairs.repair_retained(self.data_path, self._retained, key, copies, on_done)
        else:
            self.repairs.repair_closed(self.data_path, self._require_manifest().checkpoint.root, key, copies, on_done)

    def find_copies(self, missing: MissingRecords, recent: list[tuple[bytes, bytes]], on_done: OnCopies) -> None:
        """Looks for another replica's `missing` records among the `recent` ones of the memtable, and in the file."""
        copies = {key: record for key, record in recent if missing.accepts(key, record)}
        if self._files.manifest is None:
            on_done((copies, False))
        else:
            self.repairs.find_copies(self.data_path, self._files.manifest.checkpoint.root, missing, copies, on_done)

    def begin_recomputation(self, entries: list[LogEntry], on_done: OnRecomputed) -> None:
        """Computes what the `entries` after the checkpoint write, in the background. The checkpoint may be damaged."""
        root = self._require_manifest().checkpoint.root
        self.repairs.recompute(self.data_path, root, entries, self._config.has_spare_memory, on_done)

    # --- Snapshots ------------------------------------------------------------------------------------------------

    def open_snapshot(self) -> SnapshotReader:
        """Returns a stream of the checkpoint, which stays retained until that is closed. Raises: `StateLost`."""
        assert self._retained is not None, f"{self.directory} has no open state to read"
        checkpoint = self._require_manifest().checkpoint
        return self.state_copies.open_snapshot(checkpoint, self._retained, self._replaced_at_checkpoint)

    def begin_compact_copy(self, on_done: OnSnapshot) -> None:
        """Copies the checkpoint to a temporary file for `replace_by`, and verifies the copy, in the background.

        `on_done` receives an error or the copy, which it must use or discard. `Corruption` means that the checkpoint is
        probably damaged. Because it will free space, the copy may take three quarters of
        `StateConfig.free_bytes_min`, or half of the free space if that is more.

        Raises: `StateLost`.
        """
        self.state_copies.begin_compact_copy(self._require_manifest().checkpoint, self.open_snapshot(), on_done)

    def _may_index_copy(self) -> bool:
        """Returns whether a snapshot's indexes may grow: they are the replica's only ones, or both fit into memory."""
        return not (self.is_open or self.needs_verification) or self._config.has_spare_memory()

    def install(self, meta: SnapshotMeta) -> Records | None:
        """Durably replaces the replica's database by the received snapshot `meta`, opens it, and returns its records.

        Earlier `Records` become invalid, and all background work is cancelled. It blocks for five small syncs. If
        memory was too short for the snapshot's indexes, it returns None, and the caller goes on with `open`.

        Raises: `StateLost`; `SyncFailed`, which is fatal.
        """
        self.replace_by(self.state_copies.take_received(meta))
        with self._as_state_lost():
            return self._open_database(self._require_manifest()) if self._verdict.indexes else None

    def replace_by(self, snapshot: SnapshotFile) -> None:
        """Closes the database, and durably makes `snapshot` the replica's database and checkpoint, ready for `open`.

        Raises: `StateLost`, after which `open` finds the old or the new database; `SyncFailed`, which is fatal.
        """
        self._verdict.is_verified, self.needs_verification = False, False
        self.close()
        with self._as_state_lost():
            try:
                manifest = self._files.writer.next_manifest(self._files.next_generation(), snapshot.checkpoint)
                self._disk.rename(snapshot.directory, manifest.database_directory(self.directory))
            except OSError:
                snapshot.discard()
                raise
            sync_directory(self._disk, self.directory)
            self._verdict.damage = ""
            self.known_damage.records.clear()
            self._files.publish(self._with_free_list_hash(manifest))
            self._on_verified(snapshot.indexes)

    # --- Internals ------------------------------------------------------------------------------------------------

    def _require_manifest(self) -> CheckpointManifest:
        assert self._files.manifest is not None, f"{self.directory} has no checkpoint"
        return self._files.manifest

    @contextmanager
    def _as_state_lost(self) -> Iterator[None]:
        """Turns an `OSError` inside the `with` block into `StateLost`, and closes the database in that case."""
        try:
            yield
        except OSError as error:
            self.close()
            raise StateLost(f"{self.directory}: {error}; free space or check the disk") from error
