"""The life cycle of a replica's state on disk: it is created, opened at its checkpoint, closed, replaced and deleted.

    <directory>/state-<generation>/     the database, written by the `StateEngine`
    <directory>/checkpoint.json         the manifest, which names the checkpoint; it has a mirror (`manifest.py`)
    <directory>/snapshot-<n>/           a temporary copy that is being received or compacted (`snapshot_file.py`)

The database commits without a sync, so only its *checkpoint* is known to survive a power cut (`checkpoints.py`). Every
start goes back to it. `open` makes both copies of the manifest equal and durable, has the commit that they name checked
(`verification.py`), opens the database at that commit, and retains it before any write (`database.py`).

Invariants
----------
- A damaged or refused database is kept until the manifest names its successor, because `raftcache debug recover` needs it if
  no other replica has a state. Only `discard` deletes it sooner.
- The store and its parts are called only on the event loop, so they need no lock. Slow work runs as a background task.

Caveat: a received snapshot is ahead of the log until the node has restarted the log after it. After a crash in between,
`open` returns a state beyond the log's last entry, and the node finishes the restart.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from raftcache.errors import Corruption
from raftcache.raft.messages import SnapshotMeta
from raftcache.statemachine.merkle.known_damage import KnownDamage
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.storage.fs.background import BackgroundRunner, Post
from raftcache.storage.fs.disk import Disk, make_directory
from raftcache.storage.state.checkpoints import Checkpoints
from raftcache.storage.state.commit_repair import CommitRepairs
from raftcache.storage.state.database import StateDatabase
from raftcache.storage.state.engine import StateEngine, StateLost, StateVerifier
from raftcache.storage.state.manifest import CheckpointManifest, sync_directory
from raftcache.storage.state.page_usage import PageUsage
from raftcache.storage.state.snapshot_file import SnapshotFile
from raftcache.storage.state.state_copies import StateConfig, StateCopies
from raftcache.storage.state.state_directory import StateDirectory
from raftcache.storage.state.tasks import StateTasks
from raftcache.storage.state.verification import StateVerification


class StateStore:
    """Opens, closes and replaces one replica's database. For all other work, callers use the parts that it builds.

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
        self._disk = disk
        self._live = live
        self._config = config
        self._tasks = tasks = StateTasks(directory, disk, background, post)
        self.files = files = StateDirectory(directory, disk, tasks)
        self.database = database = StateDatabase(live)
        self.known_damage = KnownDamage()
        self.state_copies = copies = StateCopies(
            files,
            database,
            disk=disk,
            live=live,
            verifier=verifier,
            tasks=tasks,
            config=config,
            new_indexes=partial(StateIndexes, is_wanted=self._may_index_copy),
        )
        self.pages = PageUsage(live, database, tasks, copies)
        self.checkpoints = Checkpoints(
            live=live, verifier=verifier, tasks=tasks, files=files, database=database, copies=copies, pages=self.pages
        )
        self.verification = StateVerification(
            live=live,
            verifier=verifier,
            tasks=tasks,
            files=files,
            database=database,
            known_damage=self.known_damage,
            suspects_damage=config.verifies_first,
        )
        self.repairs = CommitRepairs(
            live=live,
            verifier=verifier,
            tasks=tasks,
            files=files,
            database=database,
            has_spare_memory=config.has_spare_memory,
        )

    # --- Opening ------------------------------------------------------------------------------------------------------

    def open(self) -> Records | None:
        """Opens the replica's database at its checkpoint, and returns its records.

        It returns None if the replica never had a state, or `was_outdated`. It also does if the checkpoint is too large to
        be verified at once, or has a damaged record. Then `verification.is_needed` is set: call `verification.begin`,
        and `open` again.

        Raises:
            Corruption: the state is damaged or was refused. The store can still receive and install a snapshot.
            StateLost, Unavailable: the disk, the engine or the verifier failed. A later attempt may succeed.
            SyncFailed: the process must exit.
        """
        assert not self.database.is_open, f"{self.directory} is open already"
        self.verification.is_needed = False
        with self._as_state_lost():
            manifest = self.files.load_manifest(self.state_copies.adopt_partial)
            if manifest is None or manifest.outdated:
                return None
            if not (manifest.refused or self.verification.reach_verdict()):
                return None
            if reason := manifest.refused or self.verification.damage:
                raise Corruption(
                    f"{self.files.data_path} cannot be used: {reason}. The replica fetches a snapshot from its leader. If no "
                    "replica of the shard has a state, see `raftcache debug recover --help`"
                )
            return self._open_database(manifest)

    def _open_database(self, manifest: CheckpointManifest) -> Records:
        """Opens the database at the checkpoint that `manifest` names, and returns its records."""
        self.verification.on_opening()
        try:
            records = self.database.open(manifest.database_directory(self.directory), manifest.checkpoint.root)
        except StateLost:
            self.verification.suspect_damage()
            raise
        self.pages.on_checkpoint_begun()
        self.files.remove_databases(kept_generation=manifest.generation)
        return records

    def bootstrap(self, write: Callable[[Records], None]) -> Records:
        """Creates a new replica's first state by calling `write`, makes it the checkpoint, and returns its records.

        Call `open` first. After a crash, call both again.

        Raises: `StateLost` if the disk or the engine fails; `SyncFailed`, which is fatal.
        """
        assert not self.database.is_open, f"{self.directory} has a state already"
        with self._as_state_lost():
            generation = self.files.next_generation()
            directory = self.files.database_path(generation)
            make_directory(self._disk, directory)
            records = self.database.create(directory)
            sync_directory(self._disk, directory)
            write(records)
            self.checkpoints.take_now(generation)
            self.verification.forget_damage()
            self.files.remove_databases(kept_generation=generation)
        return records

    def checkpoint_now(self) -> None:
        """Commits the state and makes that commit the checkpoint, and blocks until it is durable.

        The state machine must have been flushed just now. It also raises the database's size limit if that is due.

        Raises: `StateLost`, with the database closed; `Corruption`; `SyncFailed`, which is fatal.
        """
        with self._as_state_lost():
            self.checkpoints.take_now(self.files.require_manifest().generation)
        if self._live.needs_to_grow():
            self._live.grow()

    # --- Closing ------------------------------------------------------------------------------------------------------

    def cancel_tasks(self) -> None:
        """Cancels all background work, even a checkpoint, so that a shutdown can take the last checkpoint."""
        self._tasks.cancel_all()
        self.checkpoints.on_tasks_cancelled()

    def close(self) -> None:
        """Cancels all background work and closes the database. Changes since the checkpoint are lost. It never raises."""
        self.state_copies.suspend_incoming()
        self.cancel_tasks()
        self.database.close()
        self.verification.on_closed()
        self.state_copies.close()

    def refuse(self, reason: str) -> None:
        """Closes the database and durably marks it as unusable for `reason`, so that no restart opens it again.

        Use it when the files are intact, but the state has diverged from the other replicas. If the disk is too full
        for the mark, the manifest is erased instead.

        Raises: `StateLost` if neither is possible; `SyncFailed`, which is fatal.
        """
        self.close()
        with self._as_state_lost():
            self.files.mark_refused(reason)

    def mark_outdated(self) -> None:
        """Closes the database for good, and durably sets `was_outdated`. Raises: `StateLost`, `SyncFailed`."""
        self.close()
        with self._as_state_lost():
            self.files.mark_outdated()

    @property
    def was_outdated(self) -> bool:
        """Whether the state was discarded as outdated, and no snapshot has replaced it yet."""
        return self.files.manifest is not None and self.files.manifest.outdated

    def discard(self) -> None:
        """Deletes a damaged or outdated database in the background. Raises: `StateLost`, `SyncFailed`."""
        self.refuse("it was discarded to make room for a snapshot")
        with self._as_state_lost():
            self.files.remove_databases()

    def destroy(self) -> None:
        """Closes the store, and deletes its directory in the background. It never raises. Repeat it after a crash."""
        self.close()
        self._tasks.remove(self.directory)

    @contextmanager
    def _as_state_lost(self) -> Iterator[None]:
        """Turns an `OSError` inside the `with` block into `StateLost`, and closes the database in that case."""
        try:
            yield
        except OSError as error:
            self.close()
            raise StateLost(f"{self.directory}: {error}; free space or check the disk") from error

    # --- Replacing the database by a snapshot -------------------------------------------------------------------------

    def install(self, meta: SnapshotMeta) -> Records | None:
        """Durably replaces the replica's database by the received snapshot `meta`, opens it, and returns its records.

        Earlier `Records` become invalid, and all background work is cancelled. It blocks for five small syncs. If
        memory was too short for the snapshot's indexes, it returns None, and the caller goes on with `open`.

        Raises: `StateLost`; `SyncFailed`, which is fatal.
        """
        self.replace_by(self.state_copies.take_received(meta))
        with self._as_state_lost():
            return self._open_database(self.files.require_manifest()) if self.verification.has_verdict else None

    def replace_by(self, snapshot: SnapshotFile) -> None:
        """Closes the database, and durably makes `snapshot` the replica's database and checkpoint, ready for `open`.

        Raises: `StateLost`, after which `open` finds the old or the new database; `SyncFailed`, which is fatal.
        """
        self.verification.on_replacing()
        self.close()
        with self._as_state_lost():
            try:
                manifest = self.files.writer.next_manifest(self.files.next_generation(), snapshot.checkpoint)
                self._disk.rename(snapshot.directory, manifest.database_directory(self.directory))
            except OSError:
                snapshot.discard()
                raise
            sync_directory(self._disk, self.directory)
            self.verification.forget_damage()
            self.known_damage.records.clear()
            self.files.publish(self.checkpoints.with_free_list_hash(manifest))
            self.verification.on_verified(snapshot.indexes)

    def _may_index_copy(self) -> bool:
        """Returns whether a snapshot's indexes may grow: they are the replica's only ones, or both fit into memory."""
        return not (self.database.is_open or self.verification.is_needed) or self._config.has_spare_memory()
