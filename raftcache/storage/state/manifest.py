"""The manifest: the small file that says which commit of which database file is a replica's checkpoint.

    checkpoint.json, checkpoint.json.mirror     one line of JSON with a CRC32C, which an operator can read with `cat`

Rules of this file:
- Each copy is replaced atomically, one after the other. After a crash they may name two different checkpoints, so the
  older one must stay intact until both copies are durable.
- Of two intact copies, the one with the higher generation and sequence number counts.
- A failed sync raises `SyncFailed`, because it must end the process.
"""

import errno
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager

import msgspec

from raftcache.errors import Corruption, RaftCacheError
from raftcache.model.ids import Index, Term
from raftcache.raft.configuration import decode_configuration
from raftcache.raft.messages import SnapshotMeta
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.meta import AppliedState, StoredConfiguration
from raftcache.storage.fs.disk import Disk
from raftcache.storage.fs.mirrored import MIRROR, read_mirrors, seal
from raftcache.storage.fs.small_files import differs

MANIFEST_FILE = "checkpoint.json"
GENERATION_PREFIX = "state-"
"""The start of the name of a directory that holds a replica's database. The number of its generation follows."""
DATA_FILE = "data.mdb"
"""The name of the file that holds the pages of a database, inside the database's directory."""


class SyncFailed(RaftCacheError):
    """Raised when an fsync fails. The disk's content is then unknown, so the process must exit and never retry."""

    reason = "SYNC_FAILED"


class Checkpoint(msgspec.Struct, frozen=True, omit_defaults=True):
    """Describes a checkpoint: the database commit that has a shard's complete state up to the log entry `index`."""

    format: str
    """The name of the storage engine's file format. It is only compared for equality."""
    root: bytes
    """The data with which the storage engine finds this commit in its file. For LMDB it is the commit's meta page."""
    index: Index
    """The index of the last log entry that the state includes."""
    term: Term
    """The term of the last log entry that the state includes."""
    configuration: bytes
    """The encoded members of the Raft group as of `index`."""
    record_count: int
    """The number of keys in the state."""
    state_hash: str
    """The sum of the checksums of all keys, as 32 hexadecimal digits."""
    tree_root: str = ""
    """The root of the state's Merkle tree in hexadecimal, or "" if the tree is not stored."""

    @staticmethod
    def of(records: Records, *, format: str, root: bytes) -> "Checkpoint":
        """Describes the commit `root`. Raises: `Corruption` if its `records` are damaged or not wholly flushed."""
        state = AppliedState.load(records)
        return Checkpoint(
            format=format,
            root=root,
            index=state.applied_index,
            term=state.applied_term,
            configuration=StoredConfiguration.load(records).data,
            record_count=state.record_count,
            state_hash=f"{state.state_hash:032x}",
            tree_root=(state.tree_root or b"").hex(),
        )

    @property
    def meta(self) -> SnapshotMeta:
        """The index, term and group members of this state, in the form that the Raft core uses."""
        return SnapshotMeta(self.index, self.term, decode_configuration(self.configuration))

    def check_same_state(self, found: "Checkpoint") -> None:
        """Raises `Corruption` unless `found` has the same log position, key count and hashes as this checkpoint."""
        if msgspec.structs.replace(found, root=self.root) != self:
            raise Corruption(f"it holds {found._summary()}, instead of {self._summary()}")

    def _summary(self) -> str:
        """Returns the log position, key count and hash of this state, for an error message."""
        hashes = f"{self.state_hash}/{self.tree_root}".rstrip("/")
        return f"entry {self.index} of term {self.term} with {self.record_count} records and the hash {hashes}"


class CheckpointManifest(msgspec.Struct, frozen=True):
    """The content of `checkpoint.json`."""

    generation: int
    """The number of the database that holds the checkpoint. It rises whenever a snapshot replaces the database."""
    sequence: int
    """A number that rises with each manifest that is written."""
    checkpoint: Checkpoint
    refused: str = ""
    """Why the replica must not use this state although its files may be intact, or "" if it may."""
    outdated: bool = False
    """Whether the database was discarded to make room for a snapshot, after the group had gone on without it."""
    free_list_hash: str = ""
    """The hash of the checkpoint's list of free pages, which the Merkle tree does not cover. It is "" without a
    `Checkpoint.tree_root`, because such a state is verified as a whole before it is opened.
    """

    def database_directory(self, directory: str) -> str:
        """Returns the path of the directory that holds the checkpoint's database, given the replica's `directory`."""
        return f"{directory}/{GENERATION_PREFIX}{self.generation}"

    def data_path(self, directory: str) -> str:
        """Returns the path of the file that holds the checkpoint's pages, given the replica's `directory`."""
        return f"{self.database_directory(directory)}/{DATA_FILE}"


class ManifestWriter:
    """Writes the manifest and syncs the database of one replica, for one thread at a time.

    Its methods block, and raise `OSError` or `SyncFailed`. After one failed sync, all of them fail.
    """

    def __init__(self, disk: Disk, directory: str) -> None:
        self.sequence = 0
        """The sequence number of the last manifest that was read, or created by `next_manifest`."""
        self.sync_failure: SyncFailed | None = None
        """The first failure, which all later calls raise again, because a retry could succeed without the data."""
        self._disk = disk
        self._directory = directory
        self._lock = threading.Lock()

    def next_manifest(self, generation: int, checkpoint: Checkpoint, *, refused: str = "") -> CheckpointManifest:
        """Returns a manifest with these fields that is newer than every manifest written or begun so far."""
        self.sequence += 1
        return CheckpointManifest(generation, self.sequence, checkpoint, refused)

    def publish(self, manifest: CheckpointManifest, *, sync_database: bool) -> None:
        """Durably writes both copies of `manifest`. With `sync_database`, it first syncs the database file."""
        with self._syncing():
            if sync_database:
                self._sync_file(manifest.data_path(self._directory))
            write_manifest(self._disk, self._directory, manifest)

    def erase(self) -> None:
        """Durably empties both copies of the manifest, which needs no disk space."""
        with self._syncing():
            for path in filter(self._disk.exists, manifest_paths(self._directory)):
                with closing(self._disk.open(path)) as file:
                    file.truncate(0)
                    with fatal_on_error(path):
                        file.fdatasync()

    def repair(self, manifest: CheckpointManifest) -> list[str]:
        """Rewrites each of the two manifest files that differs from `manifest`, and returns their paths."""
        with self._syncing():
            # The copies may differ from `manifest` without damage once a newer one has been begun.
            return repair_manifest(self._disk, self._directory, manifest) if manifest.sequence == self.sequence else []

    def sync_database(self, path: str) -> None:
        with self._syncing():
            self._sync_file(path)

    def _sync_file(self, path: str) -> None:
        with closing(self._disk.open(path)) as file, fatal_on_error(path):
            file.fdatasync()

    @contextmanager
    def _syncing(self) -> Iterator[None]:
        """Runs the `with` block while no other thread syncs this state.

        Raises: `SyncFailed` at once if an earlier sync has failed.
        """
        with self._lock:
            if self.sync_failure is not None:
                raise self.sync_failure
            try:
                yield
            except SyncFailed as error:
                self.sync_failure = error
                raise


def manifest_paths(directory: str) -> tuple[str, str]:
    return f"{directory}/{MANIFEST_FILE}", f"{directory}/{MANIFEST_FILE}{MIRROR}"


def read_manifest(disk: Disk, directory: str) -> tuple[CheckpointManifest | None, list[str]]:
    """Returns the newest intact manifest or None, and the paths of the damaged copies. Raises: `OSError`."""
    intact, damaged = read_mirrors(disk, f"{directory}/{MANIFEST_FILE}", CheckpointManifest)
    return max(intact, key=lambda each: (each.generation, each.sequence), default=None), damaged


def write_manifest(disk: Disk, directory: str, manifest: CheckpointManifest) -> None:
    """Durably replaces both copies. Raises: `OSError`, after which each is the old or the new one; `SyncFailed`."""
    for path in manifest_paths(directory):
        _replace(disk, directory, path, seal(manifest))


def repair_manifest(disk: Disk, directory: str, manifest: CheckpointManifest) -> list[str]:
    """Durably rewrites each copy of the manifest in `directory` that differs from `manifest`, and returns their paths.

    If the disk is full and the other copy is right, the wrong copy is deleted instead. It might name an old checkpoint,
    whose pages will be reused.

    Raises: `OSError`, `SyncFailed`.
    """
    content = seal(manifest)
    wrong = [path for path in manifest_paths(directory) if differs(disk, path, content)]
    for path in wrong:
        try:
            _replace(disk, directory, path, content)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) or len(wrong) > 1:
                raise
            if disk.exists(path):
                disk.unlink(path)
            sync_directory(disk, directory)
    return wrong


def sync_directory(disk: Disk, path: str) -> None:
    """Makes the names in the directory `path` durable. Raises: `SyncFailed`, after which the process must exit."""
    with fatal_on_error(path):
        disk.fsync_directory(path)


@contextmanager
def fatal_on_error(path: str) -> Iterator[None]:
    """Turns an `OSError` of the sync of `path` inside the `with` block into `SyncFailed`, which ends the process."""
    try:
        yield
    except OSError as error:
        raise SyncFailed(f"{path} could not be synced: {error}") from error


def _replace(disk: Disk, directory: str, path: str, content: bytes) -> None:
    """Like `write_file_atomically`, but a failed sync raises `SyncFailed` instead of `OSError`."""
    with closing(disk.open(f"{path}.tmp", create=True)) as file:
        file.truncate(0)
        file.pwrite(content, 0)
        with fatal_on_error(path):
            file.fdatasync()
    disk.rename(f"{path}.tmp", path)
    sync_directory(disk, directory)
