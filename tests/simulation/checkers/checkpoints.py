"""Checks the rules of checkpoints on one node's disk, at the moment at which each could be broken.

    retained pages      no page is written while a manifest that may survive a power cut names a commit that uses it
    checkpoint          a manifest names a whole, synced state, and no state is damaged unless a fault has done that
    log compaction      the log is compacted only up to a checkpoint that both durable copies of the manifest name
    unverified state    a damaged commit is opened only if its Merkle tree is stored, and so protects its readers
    refused state       a refused database is never opened again
    retained bytes      only the checkpoint and background work retain commits, and an overdue checkpoint is taken
    checkpoint space    on a small disk, no commit runs out of space, and checkpoints continue while it is full

`liveness` checks that a shard recovers from the loss of a state.

The simulated storage engine reads records from memory. Apart from lost writes and flipped records, it therefore notices
corruption in a running replica only when the file is verified or copied. Real LMDB is covered by `tests/storage/`.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.errors import Corruption
from raftcache.model.ids import ReplicaId
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.headroom import RETAINED_DIVISOR
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import is_sealed
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.meta import STATE_KEY, AppliedState, EntryProgress
from raftcache.statemachine.verification import require_intact
from raftcache.storage.fs.background import BackgroundTask
from raftcache.storage.fs.disk import parent_of
from raftcache.storage.fs.mirrored import unseal
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.manifest import DATA_FILE, MANIFEST_FILE, CheckpointManifest, manifest_paths, read_manifest
from tests.framework.fakes.state import PagedEngine, PagedRetainedCommit, PagedVerifier, pages_of, read_commit

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode

CHECKPOINT_MS = 15_000
"""Three times the interval at which replicas take checkpoints on a full disk."""
LARGE_STATES_VERIFIED = 0.03
"""The share of the checkpoints that are verified where clients fill the disks. They take hundreds, of megabytes each."""


class CheckpointChecker:
    """Watches the manifests, pages and retained commits of one node's replicas, across the node's restarts."""

    def __init__(self, node: SimulatedNode) -> None:
        self.refused: set[str] = set()
        """The paths of the database files that their replicas have refused."""
        self.refusals_in_doubt: set[str] = set()
        """Those whose refusal the disk has failed to sync, so that a restart may find it or not."""
        self.mid_entry_commits: set[tuple[str, bytes]] = set()
        """The replica's directory and the root of each retained commit that includes a part of an entry."""
        self._node = node
        self._database = node.world.plan.engine_profile().database
        self._manifests: dict[bytes, CheckpointManifest | None] = {}
        """Each content that a manifest file has had, decoded, or None if it is damaged."""
        self._pages: dict[tuple[str, bytes], frozenset[int]] = {}
        """The pages of each commit that a manifest has named, by the path of its file and its root."""
        self._log_starts: dict[ReplicaId, int] = {}
        """The index after which each replica's log began when it was last checked."""

    def fail(self, kind: str, text: str) -> None:
        """Records a violation on this node, unless it is an impostor, whose disk is a copy of any quality."""
        if not self._node.impostor:
            self._node.world.fail(kind, f"node {self._node.node}: {text}")

    def before_disk_operation(self, operation: str, path: str) -> None:
        """Checks that a manifest that is about to be renamed into place names a whole state in durable storage."""
        if operation == "unlink":
            self._node.world.discards.before_unlink(self._node, path)
        elif operation == "rename":
            # A replica without a manifest may give a snapshot the name of a database that it has deleted.
            self.refused.discard(f"{path}/{DATA_FILE}")
            self.refusals_in_doubt.discard(f"{path}/{DATA_FILE}")
        if operation != "rename" or not path.endswith(f"/{MANIFEST_FILE}"):
            return
        disk, directory = self._node.disk, parent_of(path)
        manifest = self._decode(disk.content(f"{path}.tmp"))
        if manifest is None or manifest.refused or self._was_damaged(directory):
            return
        if (directory, manifest.checkpoint.root) in self.mid_entry_commits:
            self._node.world.checker.count("checkpoints inside an entry")
            self._node.world.reach_step("mid-entry checkpoint", self._node)
        if self._node.world.plan.disk_bytes and self._node.world.random.random() > LARGE_STATES_VERIFIED:
            return
        self._node.world.checker.count("manifests checked")
        checkpoint, verifier = manifest.checkpoint, PagedVerifier(disk.survivor(), database=self._database)
        try:
            checkpoint.check_same_state(
                verifier.verify(manifest.data_path(directory), checkpoint.root, BackgroundTask())
            )
        except Corruption as damage:
            self.fail("checkpoint", f"{path} names a state that a power cut would not leave: {damage}")

    def is_refused(self, path: str) -> bool:
        """Returns whether a fault has made a replica refuse the database file at `path`, and the disk has kept that."""
        manifests = self._surviving_manifests(parent_of(parent_of(path)))
        return path in self.refused or (path in self.refusals_in_doubt and any(each.refused for each in manifests))

    def on_damage_found(self, path: str, reason: str) -> None:
        """Checks that a fault has damaged the database file at `path`, which the node has found damaged."""
        if reason.endswith(os.strerror(errno.EIO)):
            return  # A simulated disk fails a read only if a fault tells it to.
        if path in self._node.disk.failed_syncs and reason.startswith("the disk does not hold what was written"):
            return  # The pages that the sync has lost stay in the cache when the process restarts.
        if path.endswith(f"/{DATA_FILE}") and not self._was_damaged(parent_of(parent_of(path))):
            self.fail("checkpoint", f"no fault has damaged {path}, and yet {reason}")

    def look(self, replica: Replica) -> None:
        """Checks that both durable copies of the manifest cover all that the replica's log has newly dropped."""
        start, directory = replica.log.start_index, replica.state.directory
        if self._log_starts.setdefault(replica.replica_id, start) >= start:
            return
        self._log_starts[replica.replica_id] = start
        # Damage may cost a log its beginning, too.
        for manifest in () if self._node.disk.damaged else self._surviving_manifests(directory):
            if manifest.checkpoint.index < start and not (manifest.refused or manifest.outdated):
                self.fail(
                    "log compaction",
                    f"the log begins after {start}, and a power cut may leave {directory} at {manifest.checkpoint.index}",
                )

    def protected_pages(self, path: str) -> set[int]:
        """Returns the pages of the file at `path` that belong to a checkpoint whose manifest may survive a crash."""
        directory, pages = parent_of(parent_of(path)), set[int]()
        if self._node.disk.damaged.isdisjoint(manifest_paths(directory)):
            for manifest in self._surviving_manifests(directory):
                if manifest.data_path(directory) == path:
                    pages |= self._pages_of(path, manifest.checkpoint.root)
        return pages

    def overdue(self) -> list[str]:
        """Returns a message for each replica whose retained commits hold more bytes than make a checkpoint due. A
        backup copy does not count, because an abandoned one is kept for longer than a run lasts.
        """
        engine, found = self._node.engine, []
        for replica in engine.replicas.values() if engine is not None else ():
            live = replica.state._live
            if engine is not None and replica.state.database.is_open and isinstance(live, PagedEngine):
                limit = max(engine.core.env.settings.retained_bytes_min, live.space()[0] // RETAINED_DIVISOR)
                has_copy = any(
                    each.replica is replica and each.is_retained for each in engine.storage.backups._held.values()
                )
                if (retained := replica.state.pages.retained_bytes() if has_copy else live.retained_bytes()) > limit:
                    found.append(f"replica {replica.replica_id} retains {retained} bytes, at most {limit}")
        return found

    def is_intact(self, directory: str) -> bool:
        """Returns whether the manifests, the checkpoint and the last commit of the running replica in `directory` are
        all intact.
        """
        engine, disk = self._node.engine, self._node.disk.copy()
        stores = (
            [each.state for each in engine.replicas.values() if each.state.directory == directory] if engine else []
        )
        if not disk.exists(directory):
            return True
        manifest, damaged = read_manifest(disk, directory)
        if not stores or stores[0].database._records is None or manifest is None or damaged:
            return False
        live = stores[0]._live
        assert isinstance(live, PagedEngine), "the simulator has no other engine"
        try:
            for root in (manifest.checkpoint.root, live.root()):
                records = read_commit(disk, manifest.data_path(directory), root, self._database)[1]
                if root is manifest.checkpoint.root:
                    require_intact(records)
                elif not all(is_sealed(*each) for each in records.scan(b"", None)):
                    return False
        except Corruption:
            return False
        return True

    def _was_damaged(self, directory: str) -> bool:
        return any(path.startswith(f"{directory}/") for path in self._node.disk.damaged)

    def _surviving_manifests(self, directory: str) -> Iterator[CheckpointManifest]:
        for path in manifest_paths(directory):
            yield from filter(None, map(self._decode, self._node.disk.versions(path)))

    def _decode(self, content: bytes) -> CheckpointManifest | None:
        if content not in self._manifests:
            self._manifests[content] = None
            with suppress(ValueError):
                self._manifests[content] = unseal(content, CheckpointManifest)
        return self._manifests[content]

    def _pages_of(self, path: str, root: bytes) -> frozenset[int]:
        """Returns the pages of a commit, or none if it is damaged. It reads a copy, which no injected error hits."""
        if (path, root) not in self._pages:
            self._pages[path, root] = frozenset()
            with suppress(Corruption, FileNotFoundError), closing(self._node.disk.survivor().open(path)) as file:
                self._pages[path, root] = frozenset(
                    page for each in self._database.extents_of(file, root) for page in pages_of(each)
                )
        return self._pages[path, root]


class DiskSpaceChecker:
    """Checks that one node always has space for a checkpoint. It applies to small disks, which no fault fills."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node
        self._awaited: dict[StateMachine, tuple[int, int]] = {}
        """For each state, an index that it had applied while the disk was full, and when."""

    def on_commit_without_space(self) -> None:
        """Is called when a commit of a database has failed with ENOSPC."""
        if self._node.world.plan.disk_bytes:
            self._fail("a commit has run out of space")

    def on_tick(self) -> None:
        """Checks that no replica has waited too long for a checkpoint."""
        node, world = self._node, self._node.world
        before, self._awaited = self._awaited, {}
        if not world.plan.disk_bytes or node.free_bytes() >= world.settings.storage.disk_free_bytes_min:
            return
        for replica in node.engine.replicas.values():
            if (machine := replica.machine) is None or (checkpoint := replica.state.checkpoints.newest()) is None:
                continue
            index, since_ns = before.get(machine, (machine.applied_index, world.now_ns))
            if checkpoint.index < index:
                self._awaited[machine] = index, since_ns
                if world.now_ns - since_ns > CHECKPOINT_MS * NS_PER_MS:
                    self._fail(f"shard {replica.shard} has had no checkpoint of entry {index} for {CHECKPOINT_MS} ms")

    def _fail(self, text: str) -> None:
        self._node.checkpoints.fail("checkpoint space", f"{text}; {self._node.free_bytes()} bytes are free")


def _is_mid_entry(records: Records) -> bool:
    """Returns whether the records are a flushed state that includes a part of an entry."""
    record = records.get(STATE_KEY)
    return record is not None and isinstance(AppliedState.decode(record).entry_progress, EntryProgress)


class CheckedEngine(PagedEngine):
    """A simulated storage engine that reports to its node's `CheckpointChecker` what it opens and writes."""

    def __init__(self, node: SimulatedNode) -> None:
        super().__init__(node.disk, node.world.plan.engine_profile())
        self._node = node
        self._checker = node.checkpoints
        self._protected: set[int] | None = None
        """The pages that the running commit must not write, or None if they have not been looked up yet."""

    def open(self, directory: str, root: bytes | None) -> Records:
        self._protected = None
        if f"{directory}/{DATA_FILE}" in self._checker.refused:
            self._checker.fail("refused state", f"{directory} is opened again")
        try:
            records = super().open(directory, root)
        except StateLost as error:
            self._checker.fail("unverified state", error.message)
            raise
        self._check_opened(f"{directory}/{DATA_FILE}", root, records)
        if _is_mid_entry(records):
            is_own = (parent_of(directory), root) in self._checker.mid_entry_commits
            self._node.world.checker.count(f"{'restarts' if is_own else 'snapshots'} inside an entry")
        return records

    def _check_opened(self, path: str, root: bytes | None, records: Records) -> None:
        if root is None or path not in self._node.disk.damaged:
            return
        try:
            read_commit(self._node.disk.copy(), path, root, self.profile.database)
        except Corruption as damage:
            with suppress(Corruption):
                if AppliedState.load(records).tree_root:
                    self._node.world.checker.count("damaged states opened before their verification")
                    return
            self._checker.fail("unverified state", f"{path} was opened, although {damage.message}")

    def retain_commit(self) -> PagedRetainedCommit:
        database = self._require_open()
        if _is_mid_entry(database.records):
            self._checker.mid_entry_commits.add((parent_of(parent_of(database.path)), database.root))
        return super().retain_commit()

    def flush(self) -> None:
        self._protected = None
        try:
            super().flush()
        except StateLost as error:
            if isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.ENOSPC:
                self._node.disk_space.on_commit_without_space()
            raise
        engine = self._node.engine
        # A shutdown cancels the tasks, and ends before their callbacks release the commits.
        for replica in engine.replicas.values() if engine is not None and not engine._closed else ():
            tasks = len(replica.state._tasks._running) + len(replica.state.state_copies.streams)
            if replica.state._live is self and self.reference_count() > 1 + tasks:
                self._checker.fail(
                    "retained bytes",
                    f"{replica.state.directory} has {self.reference_count()} references and {tasks} tasks and streams",
                )

    def before_write(self, path: str, pages: range) -> None:
        if self._node.world.plan.disk_bytes:
            return  # Listing the pages of each large checkpoint would take longer than the rest of the run.
        if self._protected is None:
            self._protected = self._checker.protected_pages(path)
        if not self._protected.isdisjoint(pages):
            self._checker.fail("retained pages", f"{pages} of {path} is written, and a manifest still names it")
        for replica in self._node.engine.replicas.values() if self._node.engine is not None else ():
            for stream in replica.state.state_copies.streams if replica.state._live is self else ():
                if not self._checker._pages_of(path, stream.retained.root).isdisjoint(pages):
                    self._checker.fail("streamed pages", f"{pages} of {path} is written, and a stream still reads it")
