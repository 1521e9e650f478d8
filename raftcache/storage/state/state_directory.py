"""The files in one replica's directory: its numbered databases, and the manifest that says which of them counts."""

from collections.abc import Callable
from contextlib import closing, suppress

from msgspec import structs

from raftcache.errors import Corruption, RaftCacheError
from raftcache.storage.fs.background import BackgroundTask
from raftcache.storage.fs.disk import Disk, make_directory, parent_of, remove_tree
from raftcache.storage.state.file_check import FileCheck
from raftcache.storage.state.manifest import (
    DATA_FILE,
    GENERATION_PREFIX,
    Checkpoint,
    CheckpointManifest,
    ManifestWriter,
    manifest_paths,
    read_manifest,
    repair_manifest,
    sync_directory,
)
from raftcache.storage.state.tasks import OnDone, StateTasks

OnDamage = Callable[[str, str], None]
"""A callback that receives the path of a damaged file, and a description of the damage."""


class StateDirectory:
    """Loads and replaces a replica's manifest, and numbers and deletes its databases. It opens none of them.

    A database is numbered by its *generation*, which rises whenever a snapshot replaces it. Unless a method says
    otherwise, it blocks, and raises `OSError` or the fatal `SyncFailed`.
    """

    def __init__(self, path: str, disk: Disk, tasks: StateTasks) -> None:
        self.path = path
        self.manifest: CheckpointManifest | None = None
        """The newest manifest of which both copies are known to be durable, or None if the replica has no state."""
        self.writer = ManifestWriter(disk, path)
        self.on_damage: OnDamage = lambda path, found: None
        """Is called whenever a file of this state is found damaged."""
        self._disk = disk
        self._tasks = tasks
        self._is_swept = False

    # --- The manifest -------------------------------------------------------------------------------------------------

    def require_manifest(self) -> CheckpointManifest:
        """Returns the manifest. The replica must have a state."""
        assert self.manifest is not None, f"{self.path} has no checkpoint"
        return self.manifest

    @property
    def checkpoint(self) -> Checkpoint:
        """The commit that the manifest names. The replica must have a state."""
        return self.require_manifest().checkpoint

    def load_manifest(self, adopt_partial: Callable[[str], bool]) -> CheckpointManifest | None:
        """Reads the manifest, makes both of its copies equal and durable, and returns it, or None if there is none.

        The first call also deletes the snapshot files and half-written manifests that an earlier process has left behind,
        except for the names that `adopt_partial` accepts.

        It also raises `Corruption`, if both copies are damaged.
        """
        if self.writer.sync_failure is not None:
            raise self.writer.sync_failure
        make_directory(self._disk, parent_of(self.path))
        make_directory(self._disk, self.path)
        # A killed process may have left names that a power cut would still undo: this directory's, and a manifest's.
        sync_directory(self._disk, parent_of(self.path))
        sync_directory(self._disk, self.path)
        self.manifest, damaged = read_manifest(self._disk, self.path)
        for path in damaged:
            self.on_damage(path, "its checksum is wrong")
        if not self._is_swept:
            self._sweep(adopt_partial)
        if self.manifest is not None:
            self.writer.sequence = max(self.writer.sequence, self.manifest.sequence)
            repair_manifest(self._disk, self.path, self.manifest)
        elif damaged:
            raise Corruption(
                f"both copies of {damaged[0]} are damaged or missing. The replica fetches a snapshot from its leader"
            )
        return self.manifest

    def _sweep(self, adopt_partial: Callable[[str], bool]) -> None:
        for name in self._disk.listdir(self.path):
            path = f"{self.path}/{name}"
            is_state = name.startswith(GENERATION_PREFIX) or path in manifest_paths(self.path)
            if not is_state and not adopt_partial(name):
                remove_tree(self._disk, path)
        self._is_swept = True

    def publish(self, manifest: CheckpointManifest) -> None:
        """Durably replaces the manifest by one whose database is closed and durable."""
        self.writer.publish(manifest, sync_database=False)
        self.manifest = manifest

    def mark_refused(self, reason: str) -> None:
        """Durably marks a usable state as refused for `reason`. If that cannot be written, it erases the manifest."""
        if (manifest := self.manifest) is not None and not (manifest.refused or manifest.outdated):
            try:
                self.publish(self.writer.next_manifest(manifest.generation, manifest.checkpoint, refused=reason))
            except OSError:
                self.writer.erase()
                self.manifest = None

    def mark_outdated(self) -> None:
        """Durably marks the state as outdated, if there is one."""
        if (manifest := self.manifest) is not None:
            marked = self.writer.next_manifest(manifest.generation, manifest.checkpoint, refused=manifest.refused)
            self.publish(structs.replace(marked, outdated=True))

    def begin_manifest_repair(self, on_done: OnDone) -> None:
        """Rereads both copies of the manifest in the background, and rewrites and reports one that is damaged."""
        manifest, repaired = self.manifest, []

        def repair(task: BackgroundTask) -> None:
            if manifest is not None:
                repaired.extend(self.writer.repair(manifest))

        def done(error: RaftCacheError | None) -> None:
            for path in repaired:
                self.on_damage(path, "its content has changed on disk; it was rewritten from memory")
            on_done(error)

        self._tasks.run("manifest repair", repair, done)

    # --- The databases ------------------------------------------------------------------------------------------------

    @property
    def data_path(self) -> str:
        """The path of the file that holds the replica's records. The replica must have a state."""
        return self.require_manifest().data_path(self.path)

    def file_check(self) -> FileCheck:
        """Returns a new `FileCheck`, which compares the database's file on the disk with its pages in the page cache."""
        return FileCheck(self._disk, self.data_path)

    def database_path(self, generation: int) -> str:
        """Returns the path of the directory that holds the database with this `generation`."""
        return f"{self.path}/{GENERATION_PREFIX}{generation}"

    def next_generation(self) -> int:
        """Returns a generation above that of every database and of the manifest."""
        return max([self.manifest.generation if self.manifest else 0, *self._generations()]) + 1

    def file_bytes(self) -> int:
        """Returns the total size of all databases, as far as it can be found out. It never raises."""
        total = 0
        with suppress(OSError):
            for generation in self._generations():
                path = f"{self.database_path(generation)}/{DATA_FILE}"
                with suppress(FileNotFoundError), closing(self._disk.open(path)) as file:
                    total += file.size()
        return total

    def remove_databases(self, *, kept_generation: int | None = None) -> None:
        """Deletes all databases in the background, or all but the one with `kept_generation`."""
        for generation in self._generations():
            if generation != kept_generation:
                self._tasks.remove(self.database_path(generation))

    def _generations(self) -> list[int]:
        names = [name for name in self._disk.listdir(self.path) if name.startswith(GENERATION_PREFIX)]
        return [int(number) for name in names if (number := name.removeprefix(GENERATION_PREFIX)).isdecimal()]
