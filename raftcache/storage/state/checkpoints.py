"""Takes the checkpoints of a replica's database, each of which is a synced and retained commit.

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

Every start goes back to the checkpoint (`store.py`).

The price of this design is disk space, because a page that was replaced since the checkpoint cannot be reused before the
next one. `PageUsage` reports these bytes, and `Checkpointer` decides when a checkpoint is due.

Rejected alternatives
---------------------
- *Sync every commit.* The log has made those writes durable already, and the database's syncs would delay those of the log.
  Nor would it be enough, because most commits are not the state at any log entry.
- *Copy the database for each checkpoint.* The node would have a second, verified copy, but the cost of a write would grow
  with the data: a shard of 3 GB would write 119 bytes for each byte that it stores. So a node holds one copy, and repairs
  damage from another replica.

An example
----------
The manifest names commit 7, which is the state at entry 100. The replica has applied up to entry 180, and calls
`Checkpoints.begin`. That makes commit 12 and retains it, so 7 and 12 are both retained. While a thread syncs the file, the
replica goes on and makes commits 13 and 14. The thread replaces the first copy of the manifest, and then the power fails.

At the next start, one copy names commit 12 and the other commit 7. Both commits are intact: 12 was synced before any copy
named it, and 7 had not been released. `StateStore.open` chooses the newer copy, and rewrites the other one before the pages
of commit 7 can be reused. After the check it opens the database at commit 12, which discards 13 and 14, and the replica
applies its log from entry 181. Had the power failed a moment earlier, it would have gone back to commit 7 and entry 101.

Invariant: **no page of a checkpoint is written while a manifest that names it could survive a power cut**, because the
next start may go back to it. The one exception is a repair, which restores what a damaged page held (`record_repair.py`).
"""

from functools import partial

from msgspec import structs

from raftcache.errors import RaftCacheError
from raftcache.model.ids import Index
from raftcache.raft.messages import SnapshotMeta
from raftcache.storage.state.database import StateDatabase
from raftcache.storage.state.engine import RetainedCommit, StateEngine, StateVerifier
from raftcache.storage.state.manifest import CheckpointManifest
from raftcache.storage.state.page_usage import PageUsage
from raftcache.storage.state.snapshot_file import storage_error
from raftcache.storage.state.state_copies import StateCopies
from raftcache.storage.state.state_directory import StateDirectory
from raftcache.storage.state.tasks import OnDone, StateTasks


class Checkpoints:
    """Takes one replica's checkpoints, one at a time."""

    def __init__(
        self,
        *,
        live: StateEngine,
        verifier: StateVerifier,
        tasks: StateTasks,
        files: StateDirectory,
        database: StateDatabase,
        copies: StateCopies,
        pages: PageUsage,
    ) -> None:
        self._live = live
        self._verifier = verifier
        self._tasks = tasks
        self._files = files
        self._database = database
        self._copies = copies
        self._pages = pages
        self._is_running = False

    @property
    def index(self) -> Index:
        """The last log entry that the checkpoint includes, or 0 if there is none."""
        return Index(0) if self._files.manifest is None else self._files.manifest.checkpoint.index

    def newest(self) -> SnapshotMeta | None:
        """Returns the log position of the checkpoint, or None if there is none. Call `StateStore.open` first.

        If the database is open, the log may be compacted up to that position.
        """
        return self._files.manifest.checkpoint.meta if self._files.manifest is not None else None

    def is_wanted_for_closing(self) -> bool:
        """Returns whether the database is idle, and needs a checkpoint before it can be closed."""
        return self._may_close() and self._live.wants_to_close()

    def is_needed_for_growth(self) -> bool:
        """Returns whether the database nears a size limit that only `StateStore.checkpoint_now` can raise."""
        return self._may_close() and self._live.needs_to_grow()

    def _may_close(self) -> bool:
        """Returns whether the database is open, and no task or stream is reading a retained commit of it."""
        return self._database.is_open and not self._tasks.readers and not self._copies.streams

    def begin(self, on_done: OnDone) -> None:
        """Commits the state, and makes that commit the checkpoint in the background. Then it calls `on_done`.

        The state machine must have been flushed just now, and only one checkpoint may run at a time. After a failure
        the previous checkpoint stays valid. `Corruption` means that the database's free list is damaged.

        Raises: `StateLost` or `Corruption` if the state cannot be committed or described.
        """
        assert not self._is_running, f"{self._files.path}: a checkpoint is in progress"
        try:
            manifest, retained, replaced_bytes = self._commit(self._files.require_manifest().generation)
        except OSError as error:
            self._tasks.post(partial(on_done, storage_error(error, action=f"a checkpoint of {self._files.path}")))
            return
        self._is_running = True

        def done(result: CheckpointManifest | RaftCacheError) -> None:
            self._is_running = False
            if isinstance(result, CheckpointManifest):
                self._on_durable(result, retained, replaced_bytes)
                on_done(None)
            else:
                # One copy of the manifest may name the new commit. Retaining the older one protects that too.
                retained.release()
                on_done(result)

        self._tasks.run("checkpoint", lambda _: self._publish(manifest), done)

    def take_now(self, generation: int) -> None:
        """Takes all steps of a checkpoint of the database with this `generation` in the calling thread.

        Raises: `OSError`, after which the store must be closed; `StateLost`; `Corruption`; `SyncFailed`, which is fatal.
        """
        assert not self._is_running, f"{self._files.path}: a checkpoint is in progress"
        manifest, retained, replaced_bytes = self._commit(generation)
        self._on_durable(self._publish(manifest), retained, replaced_bytes)

    def on_tasks_cancelled(self) -> None:
        """Lets the next checkpoint begin at once, because a running one has been cancelled."""
        self._is_running = False

    def begin_sync(self, on_done: OnDone) -> None:
        """Syncs the database's file in the background, so that the next checkpoint has little left to write.

        One large sync would delay the syncs of the log. Raises: `StateLost`.
        """
        self._pages.on_sync_begun()
        path = self._files.data_path
        self._tasks.run("state sync", lambda _: self._files.writer.sync_database(path), on_done)

    def _commit(self, generation: int) -> tuple[CheckpointManifest, RetainedCommit, int]:
        """Commits the flushed state for a checkpoint. Returns its manifest, retained commit and `replaced_bytes()`."""
        assert self._database.is_open, f"{self._files.path} has no open state"
        self._live.flush()
        self._pages.on_checkpoint_begun()
        replaced_bytes = self._live.replaced_bytes()
        retained = self._live.retain_commit()
        return self._files.writer.next_manifest(generation, self._database.describe(retained)), retained, replaced_bytes

    def _publish(self, manifest: CheckpointManifest) -> CheckpointManifest:
        """Syncs the database, and durably writes `manifest` with the hash of the free list. Returns what it has written."""
        manifest = self.with_free_list_hash(manifest)
        self._files.writer.publish(manifest, sync_database=True)
        return manifest

    def with_free_list_hash(self, manifest: CheckpointManifest) -> CheckpointManifest:
        """Adds the hash of the free list if the state has a stored Merkle tree. Raises: `Corruption`, `OSError`."""
        if not manifest.checkpoint.tree_root:
            return manifest
        free_list_hash = self._verifier.hash_free_list(manifest.data_path(self._files.path), manifest.checkpoint.root)
        return structs.replace(manifest, free_list_hash=free_list_hash)

    def _on_durable(self, manifest: CheckpointManifest, retained: RetainedCommit, replaced_bytes: int) -> None:
        """Adopts `retained` as the new checkpoint, now that its `manifest` is durable, and releases the old one."""
        self._files.manifest = manifest
        self._database.adopt_checkpoint(retained, replaced_bytes)
