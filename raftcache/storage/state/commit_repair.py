"""Runs the functions of `record_repair` and `recompute` in the background, and writes the repairs that they plan."""

import struct
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Final

from raftcache.errors import Corruption, RaftCacheError, RecordDamaged, StorageFull, Unavailable
from raftcache.raft.messages import LogEntry
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.merkle.tree import LeafRange
from raftcache.statemachine.recompute import recompute
from raftcache.storage.fs.background import BackgroundTask
from raftcache.storage.state.commit_stream import CommitStream
from raftcache.storage.state.database import StateDatabase
from raftcache.storage.state.engine import RetainedCommit, StateEngine, StateVerifier
from raftcache.storage.state.record_repair import (
    Copies,
    MissingRecords,
    RepairPlan,
    find_copies,
    has_replaced_any,
    plan_repair,
)
from raftcache.storage.state.snapshot_file import storage_error
from raftcache.storage.state.state_directory import StateDirectory
from raftcache.storage.state.tasks import StateTasks

MEMORY_CHECK_BYTES: Final = 16 << 20
"""A recomputation checks that the node has spare memory each time it has grown by this much."""

OnPlan = Callable[[RepairPlan | RaftCacheError], None]
"""Receives a plan whose writes are durable. `Corruption` means that the commit cannot be repaired in place. After a
`SyncFailed` the process must exit, and any other error says nothing about the commit.
"""
OnCopies = Callable[[tuple[Copies, bool] | RaftCacheError], None]
"""Receives the records that were found, and whether the checkpoint has replaced any of the missing ones."""
OnRecomputed = Callable[[Memtable | RaftCacheError], None]
"""Receives the result of `recompute`. Unless the error is `Corruption`, another attempt may succeed."""


class CommitRepairs:
    """Repairs the commits of one replica's database, and gets records for other replicas.

    Each `repair_` method plans one repair with the given copies, and writes it. The caller repeats that until the plan
    has no writes.
    """

    def __init__(
        self,
        *,
        live: StateEngine,
        verifier: StateVerifier,
        tasks: StateTasks,
        files: StateDirectory,
        database: StateDatabase,
        has_spare_memory: Callable[[], bool],
    ) -> None:
        self._live = live
        self._verifier = verifier
        self._tasks = tasks
        self._files = files
        self._database = database
        self._has_spare_memory = has_spare_memory

    def repair_checkpoint(self, key: bytes, copies: Copies, on_done: OnPlan) -> None:
        """Repairs the checkpoint around `key`. Opening a closed database cancels its repair. Raises: `StateLost`."""
        if self._database.retained is not None:
            self._repair_retained(self._database.retained, key, copies, on_done)
        else:
            path = self._files.data_path
            plan = self._planner(path, self._files.checkpoint.root, key, copies)
            self._tasks.run("repair", plan, partial(self._write, path, on_done))

    def repair_stream(self, stream: CommitStream, key: bytes, copies: Copies, on_done: OnPlan) -> None:
        """Like `repair_checkpoint`, for the commit that `stream` reads."""
        if stream.is_open:
            self._repair_retained(stream.retained, key, copies, on_done)
        else:
            self._tasks.post(partial(on_done, Unavailable("the stream was closed")))

    def repair_live(self, leaf: LeafRange | RecordDamaged, key: bytes, copies: Copies, on_done: OnPlan) -> None:
        """Like `repair_checkpoint`, for the records as they are stored now. `leaf` is as for `plan_repair`."""
        path = self._files.data_path
        self._live.flush()
        try:
            commit = self._live.retain_commit()
        except OSError as error:
            self._tasks.post(partial(on_done, storage_error(error, action=f"the repair of {path}")))
            return
        plan = self._planner(path, commit.root, key, copies, leaf)
        self._tasks.run_reader("repair", commit, plan, partial(self._write, path, on_done))

    def _repair_retained(self, commit: RetainedCommit, key: bytes, copies: Copies, on_done: OnPlan) -> None:
        """Repairs a commit of the open database. Raises: `StateLost`."""
        path = self._files.data_path
        commit.retain()
        # The commit is released in the same callback that writes, so none of its pages can be reused in between.
        plan = self._planner(path, commit.root, key, copies)
        self._tasks.run_reader("repair", commit, plan, partial(self._write, path, on_done))

    def _planner(
        self, path: str, root: bytes, key: bytes, copies: Copies, leaf: LeafRange | RecordDamaged | None = None
    ) -> Callable[[BackgroundTask], RepairPlan]:
        """Returns the background work that plans the repair, with the `copies` that exist now."""
        copies = dict(copies)

        def plan(task: BackgroundTask) -> RepairPlan:
            with closing(self._verifier.open_editor(path, root)) as commit:
                return plan_repair(commit, key, copies, leaf)

        return plan

    def _write(self, path: str, on_done: OnPlan, plan: RepairPlan | RaftCacheError) -> None:
        if isinstance(plan, RaftCacheError) or not plan.writes:
            on_done(plan)
            return
        try:
            self._live.overwrite(path, plan.writes)
        except OSError as error:
            on_done(storage_error(error, action=f"the repair of {path}"))
            return
        self._tasks.run(
            "state sync", lambda _: self._files.writer.sync_database(path), lambda error: on_done(error or plan)
        )

    def find_copies(self, missing: MissingRecords, recent: list[tuple[bytes, bytes]], on_done: OnCopies) -> None:
        """Looks for another replica's `missing` records among the `recent` ones of the memtable, and then, in the
        background, in the checkpoint and the newest commit.

        It retains neither commit. Their pages may be damaged or overwritten, because each copy is proven anyway.
        """
        copies = {key: record for key, record in recent if missing.accepts(key, record)}
        if self._files.manifest is None:
            on_done((copies, False))
            return
        path, checkpoint_root = self._files.data_path, self._files.checkpoint.root

        def find(task: BackgroundTask) -> tuple[Copies, bool]:
            for root in (checkpoint_root, None):
                with suppress(Corruption), closing(self._verifier.open_editor(path, root)) as commit:
                    find_copies(commit, missing, copies)
            with suppress(Corruption), closing(self._verifier.open_editor(path, checkpoint_root)) as commit:
                return copies, not copies and has_replaced_any(commit, missing)
            return copies, False

        self._tasks.run("lookup of records", find, on_done)

    def begin_recomputation(self, entries: list[LogEntry], on_done: OnRecomputed) -> None:
        """Computes what the `entries` after the checkpoint write, in the background. The checkpoint may be damaged. Like
        `find_copies`, it does not retain the commit.
        """
        path, root = self._files.data_path, self._files.checkpoint.root

        def work(task: BackgroundTask) -> Memtable:
            checked_bytes = 0

            def on_step(memtable_bytes: int) -> None:
                nonlocal checked_bytes
                task.check()
                if memtable_bytes >= checked_bytes + MEMORY_CHECK_BYTES:
                    checked_bytes = memtable_bytes
                    if not self._has_spare_memory():
                        raise StorageFull("the node has too little memory to recompute records")

            with closing(self._verifier.open_editor(path, root)) as commit:
                try:
                    return recompute(commit.records, entries, on_step)
                except (AssertionError, LookupError, ValueError, struct.error) as error:
                    raise Corruption(f"an entry cannot be applied to the damaged records: {error!r}") from error

        self._tasks.run("recomputation of records", work, on_done)
