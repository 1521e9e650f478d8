"""Verifies a replica's state, before it is opened and while it serves, and keeps the verdict on its checkpoint.

How much a start checks before it opens the checkpoint depends on the state:

    the Merkle tree is stored   Only the metadata and the free list. The tree verifies each key when it is read, and the
                                whole checkpoint is verified later, while the replica serves.
    it is not stored            Everything, because the tree has to be built from intact records.
    the state is small          Everything, because that takes only milliseconds.
    damage is suspected         Everything. LMDB trusts its pages, so a damaged one could stop the replica again and again.

Invariant: **nothing is written to a database before its free list is checked.** The Merkle tree does not cover that list,
and one flipped bit there would let LMDB overwrite a page that is in use.

Rejected alternatives
---------------------
- *Verify all keys at every start.* That takes seconds per gigabyte, during which the replica cannot serve.
- *Skip the verification after a clean shutdown.* A marker with a digest of the file would also vouch for any damage that
  the file already has.
"""

from functools import partial

from raftcache.errors import Corruption, RaftCacheError, RecordDamaged
from raftcache.statemachine.merkle.known_damage import KnownDamage
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.storage.fs.background import BackgroundTask
from raftcache.storage.state.database import StateDatabase
from raftcache.storage.state.engine import StateEngine, StateLost, StateVerifier
from raftcache.storage.state.manifest import Checkpoint, CheckpointManifest
from raftcache.storage.state.snapshot_file import storage_error
from raftcache.storage.state.state_directory import StateDirectory
from raftcache.storage.state.tasks import OnDone, StateTasks
from raftcache.storage.state.verification_pass import CheckpointReplaced, VerificationPass


class StateVerification:
    """Runs the verifications of one replica's state. What they have found decides what `StateStore.open` does."""

    def __init__(
        self,
        *,
        live: StateEngine,
        verifier: StateVerifier,
        tasks: StateTasks,
        files: StateDirectory,
        database: StateDatabase,
        known_damage: KnownDamage,
        suspects_damage: bool,
    ) -> None:
        self.is_needed = False
        """Whether `StateStore.open` has found a checkpoint that must pass `begin` before it can be opened."""
        self.has_passed = False
        """Whether the closed database has passed the check that it needs, and has not been opened for writing since. If
        it `opens_unverified`, that check has left out its keys. It may still need a verification for its indexes.
        """
        self.damage = ""
        """The damage that was found in the checkpoint, or "". It stays until another database replaces this one."""
        self.progress: VerificationPass | None = None
        """The verification of the whole checkpoint that is running, or that `resume` has yet to finish."""
        self._suspects_damage = suspects_damage
        """Whether the keys must be verified before the checkpoint is opened, even if it has a stored Merkle tree."""
        self._indexes: StateIndexes | None = None
        """The complete indexes of the verified checkpoint, until they are taken."""
        self._live = live
        self._verifier = verifier
        self._tasks = tasks
        self._files = files
        self._database = database
        self._known_damage = known_damage

    # --- Before the database is opened --------------------------------------------------------------------------------

    @property
    def is_state_small(self) -> bool:
        """Whether the checkpoint is so small that a start verifies all of it without a delay."""
        return self._verifier.is_quick(self._files.checkpoint.root)

    @property
    def opens_unverified(self) -> bool:
        """Whether the checkpoint may be opened before its keys are verified."""
        return bool(self._files.require_manifest().free_list_hash) and not self._suspects_damage

    @property
    def has_verdict(self) -> bool:
        """Whether a start needs no further verification, because it can either load the state or must refuse it."""
        return bool(self._indexes or self.damage)

    def describe_progress(self) -> str:
        """Returns how far the verification of the closed database has got, as a phrase for operators."""
        progress = self.progress
        if progress is None:
            return "queued" if self._indexes is None else "100 % done"
        if progress.preloaded_percent and not progress.record_count:
            return f"{progress.preloaded_percent} % of its file preloaded"
        total = max(1, progress.record_count, self._files.checkpoint.record_count)
        return f"{100 * progress.record_count // total} % done"

    def suspect_damage(self) -> None:
        """Has the whole checkpoint verified before it is opened the next time."""
        self._suspects_damage = True

    def mark_damaged(self, reason: str) -> None:
        """Makes each further `StateStore.open` of this process raise `Corruption`, until a snapshot is installed."""
        self.on_verified(Corruption(reason))

    def take_indexes(self) -> StateIndexes | None:
        """Hands over the indexes of the records that `StateStore.open` or `install` has just returned."""
        indexes, self._indexes = self._indexes, None
        return indexes

    def reach_verdict(self) -> bool:
        """Returns whether there is a verdict, and sets `is_needed` if not. It first verifies a small checkpoint in the
        calling thread.
        """
        if not self.has_verdict and self.is_state_small and not self._known_damage.records:
            self._verify_now(self._files.checkpoint)
        self.is_needed = not self.has_verdict
        return self.has_verdict

    def _verify_now(self, checkpoint: Checkpoint) -> None:
        """Verifies a small checkpoint in the calling thread. Damage that can be repaired is left to `begin`."""
        try:
            indexes = StateIndexes()
            self._verify(self._files.data_path, checkpoint, BackgroundTask(), VerificationPass(indexes))
            self.on_verified(indexes)
        except Corruption as damage:
            if self.note_damage(damage):
                self.suspect_damage()
            else:
                self.on_verified(damage)

    def begin(self, on_done: OnDone, cache_bytes: int = 0) -> None:
        """Checks the checkpoint of the closed database in the background, builds its indexes, and calls `on_done`.

        `Corruption` means that the checkpoint is damaged; any other error says nothing about it. The next start acts on
        the outcome. If the state `opens_unverified`, the keys are left to `resume`. The pass over
        the keys may fill `cache_bytes` of the page cache in advance.

        If `note_damage` accepts the error, there is no outcome yet. Call it again once `awaits_repair`
        returns False.
        """
        assert not self._database.is_open, f"{self._files.path} is open"
        manifest, indexes, skips_keys = self._files.require_manifest(), StateIndexes(), self.opens_unverified
        progress = self.progress
        if skips_keys:
            check, progress = partial(self._verify_without_keys, manifest, indexes), None
        else:
            if progress is not None and progress.precedes_open:
                indexes.abandon()  # The pass continues after a repair, so the quick check will build them.
            else:
                progress = self.progress = VerificationPass(indexes, cache_bytes=cache_bytes)
            check = partial(self._verify, self._files.data_path, manifest.checkpoint, progress=progress)

        def done(error: RaftCacheError | None) -> None:
            if error is not None:
                indexes.abandon()
            if progress is not None and self._pause_for_repair(progress, error):
                on_done(error)
                return
            if progress is self.progress:
                self.progress = None
            if error is None and skips_keys:
                self._on_passed(indexes)
                self.progress = self.progress or VerificationPass(cache_bytes=cache_bytes, follows_start=True)
            elif error is None or isinstance(error, Corruption):
                self.on_verified(error or indexes)
            on_done(error)

        self._tasks.run("verification", check, done)

    def _verify_without_keys(self, manifest: CheckpointManifest, indexes: StateIndexes, task: BackgroundTask) -> None:
        """Raises `Corruption` unless the checkpoint's free list and metadata are those that `manifest` names. It blocks."""
        path, state = manifest.data_path(self._files.path), manifest.checkpoint
        if self._verifier.hash_free_list(path, state.root) != manifest.free_list_hash:
            raise Corruption("its list of free pages is damaged or outdated")
        state.check_same_state(self._verifier.verify_without_keys(path, state.root, task, indexes))

    def on_verified(self, outcome: StateIndexes | Corruption) -> None:
        """Records the outcome of verifying the closed database, for the next start. Damage is also reported."""
        self.progress = None
        if isinstance(outcome, Corruption):
            self.has_passed, self.damage = False, outcome.message
            self._files.on_damage(self._files.data_path, outcome.message)
        else:
            self._on_passed(None if outcome.abandoned else outcome)
            self._suspects_damage = False

    def _on_passed(self, indexes: StateIndexes | None) -> None:
        """Notes that the checkpoint has passed its check, which has built `indexes` unless memory was too short."""
        self.has_passed, self._indexes = True, indexes

    # --- When the store opens, closes or replaces the database --------------------------------------------------------

    def on_opening(self) -> None:
        """Ends the validity of the last check, because the file is about to be written."""
        self.has_passed = False

    def on_closed(self) -> None:
        """Drops the indexes of a database that has been open, and a pass that was to precede its opening."""
        if not self.has_passed:
            self._indexes = None
        if self.progress is not None and self.progress.precedes_open:
            self.progress = None

    def on_replacing(self) -> None:
        """Forgets that the database has passed or awaits a check, because a snapshot is about to replace it."""
        self.has_passed = self.is_needed = False

    def forget_damage(self) -> None:
        """Forgets the `damage` of a database that another has replaced."""
        self.damage = ""

    # --- While the database is open -----------------------------------------------------------------------------------

    def request(self) -> None:
        """Makes a verification of the whole checkpoint due, unless one is unfinished."""
        self.progress = self.progress or VerificationPass()

    def resume(self, on_done: OnDone, *, retains: bool = False) -> None:
        """Continues the verification of the open database in the background, and passes the outcome to `on_done`.

        `Corruption` means that the checkpoint is damaged, and ends the verification unless `note_damage` accepts it.
        After any other error the verification is unfinished, and a later call continues it. That includes
        `CheckpointReplaced`, which is routine under load. If the call `retains`, the checkpoint is not overwritten
        before the next part has been verified.
        """
        progress, retained = self.progress, self._database.retained
        assert progress is not None, f"{self._files.path} has no verification to continue"
        assert retained is not None, f"{self._files.path} is closed"
        part_count = progress.part_count

        def done(error: RaftCacheError | None) -> None:
            was_retained = retained is self._database.retained or (retains and part_count == progress.part_count)
            if isinstance(error, Corruption) and not was_retained:
                error = CheckpointReplaced("the checkpoint was overwritten while it was being verified")
            is_damaged = isinstance(error, Corruption) and not self._pause_for_repair(progress, error)
            if is_damaged:
                self.suspect_damage()
            if progress is self.progress and (error is None or is_damaged):
                self.progress = None
            on_done(error)

        verify = partial(self._verify, self._files.data_path, self._files.checkpoint, progress=progress)
        if not retains:
            self._tasks.run("verification", verify, done)
            return
        try:
            retained.retain()
        except StateLost as error:
            self._tasks.post(partial(on_done, error))
            return
        progress.on_next_part = self._tasks.run_reader("verification", retained, verify, done)

    def begin_live(self, on_done: OnDone) -> None:
        """Commits the state, checks every page and record of that commit in the background, and calls `on_done`.

        The state machine must have been flushed just now. The commit stays retained until the check ends, and does not
        become the checkpoint. An outcome of `Corruption` means that it is damaged; any other error says nothing.

        Raises: `StateLost` or `Corruption` if the state cannot be committed or described.
        """
        assert self._database.is_open, f"{self._files.path} has no open state"
        try:
            self._live.flush()
            retained = self._live.retain_commit()
        except OSError as error:
            self._tasks.post(partial(on_done, storage_error(error, action=f"the verification of {self._files.path}")))
            return
        state = self._database.describe(retained)
        self._tasks.run_reader("verification", retained, partial(self._verify, self._files.data_path, state), on_done)

    def cancel_retaining(self) -> None:
        """Ends each verification that retains a commit with `Unavailable`, so that its pages can be reused."""
        for task in list(self._tasks.readers):
            self._tasks.abort(task)

    def _verify(
        self, path: str, state: Checkpoint, task: BackgroundTask, progress: VerificationPass | None = None
    ) -> None:
        """Raises `Corruption` unless the file at `path` holds the commit `state`. It blocks."""
        state.check_same_state(self._verifier.verify(path, state.root, task, progress))

    # --- Damage that can be repaired in place -------------------------------------------------------------------------

    @property
    def may_have_damage(self) -> bool:
        """Whether records are known to be damaged, or a verification that would find them is unfinished.

        A leader then checks the keys whose removal it proposes. If an entry needed a record without an intact copy, the
        whole shard would stop.
        """
        return bool(self._known_damage.records) or self.progress is not None

    def note_damage(self, error: Exception | None) -> bool:
        """Adds `error` to the known damage and returns True, if it is damage that a repair in place may undo."""
        manifest = self._files.manifest
        if not isinstance(error, RecordDamaged) or manifest is None or not manifest.checkpoint.tree_root:
            return False
        return self._known_damage.add(error)

    def _pause_for_repair(self, progress: VerificationPass, error: RaftCacheError | None) -> bool:
        """Returns whether the pass has ended with an `error` whose repair it should wait for."""
        if not (isinstance(error, RecordDamaged) and self.note_damage(error)):
            return False
        progress.damaged_key, progress.indexes = error.record_key, None
        return True

    def awaits_repair(self) -> bool:
        """Returns whether the verification has stopped at a damaged record, and may not continue yet."""
        return self.progress is not None and not self.progress.may_continue(self._known_damage)
