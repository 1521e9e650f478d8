"""Puts a replica's state, on real LMDB or on the simulated engine, on a disk that can be copied at every step.

LMDB writes its file itself. So it works on a real copy of the simulated file, and each page that it has changed is then
written to the simulated disk, where a crash can lose, tear and reorder it.
"""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from raftcache.errors import Corruption
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.storage.fs.background import BackgroundRunner, BackgroundTask, Post
from raftcache.storage.lmdb.records import LmdbConfig
from raftcache.storage.lmdb.state import LmdbEngine, SubprocessVerifier
from raftcache.storage.state.manifest import DATA_FILE, Checkpoint
from raftcache.storage.state.state_copies import StateConfig
from raftcache.storage.state.store import StateStore
from raftcache.storage.state.verification_pass import VerificationPass
from tests.framework.fakes.disk import PAGE_BYTES, SimulatedDisk

StoreFactory = Callable[[str, SimulatedDisk, Post, BackgroundRunner], StateStore]
"""A function that creates the store for a replica's directory on a simulated disk."""


def lmdb_on_simulated_disk(scratch: Path) -> StoreFactory:
    """Returns a function that creates stores on real LMDB, which keeps its working copies below `scratch`."""

    def create(directory: str, disk: SimulatedDisk, post: Post, background: BackgroundRunner) -> StateStore:
        return StateStore(
            directory,
            disk=disk,
            live=_MirroredEngine(disk, scratch),
            verifier=_MirroredVerifier(disk, scratch),
            background=background,
            post=post,
            config=StateConfig(copy_bytes_per_second=0, free_bytes_min=0),
        )

    return create


class _MirroredEngine(LmdbEngine):
    """The production engine, whose changes to its file are repeated on a simulated disk."""

    def __init__(self, disk: SimulatedDisk, scratch: Path) -> None:
        super().__init__(LmdbConfig(map_bytes_min=1 << 30))
        self._disk = disk
        self._scratch = scratch
        self._path = self._copy = ""

    def open(self, directory: str, root: bytes | None) -> Records:
        self.close()
        self._path, copy = f"{directory}/{DATA_FILE}", tempfile.mkdtemp(dir=self._scratch)
        self._disk.open(self._path, create=root is None).close()
        Path(copy, DATA_FILE).write_bytes(self._disk.content(self._path))
        records = super().open(copy, root)
        self._copy = copy
        self._mirror()
        return records

    def flush(self) -> None:
        super().flush()
        self._mirror()

    def close(self) -> None:
        super().close()
        if self._copy:
            shutil.rmtree(self._copy)
            self._copy = ""

    def _mirror(self) -> None:
        """Writes each page that differs in the real file to the simulated one, and gives that the same size."""
        real, simulated = Path(self._copy, DATA_FILE).read_bytes(), self._disk.content(self._path)
        with closing(self._disk.open(self._path)) as file:
            for at in range(0, len(real), PAGE_BYTES):
                if real[at : at + PAGE_BYTES] != simulated[at : at + PAGE_BYTES]:
                    file.pwrite(real[at : at + PAGE_BYTES], at)
            if file.size() != len(real):
                file.truncate(len(real))


class _MirroredVerifier(SubprocessVerifier):
    """The production verifier, which reads a real copy of a simulated file."""

    def __init__(self, disk: SimulatedDisk, scratch: Path) -> None:
        self._disk = disk
        self._scratch = scratch

    def verify(
        self, path: str, root: bytes | None, task: BackgroundTask, progress: VerificationPass | None = None
    ) -> Checkpoint:
        with self._real_copy(path) as copy:
            return super().verify(copy, root, task, progress)

    def verify_without_keys(self, path: str, root: bytes, task: BackgroundTask, indexes: StateIndexes) -> Checkpoint:
        with self._real_copy(path) as copy:
            return super().verify_without_keys(copy, root, task, indexes)

    def hash_free_list(self, path: str, root: bytes) -> str:
        with self._real_copy(path) as copy:
            return super().hash_free_list(copy, root)

    @contextmanager
    def _real_copy(self, path: str) -> Iterator[str]:
        if not self._disk.exists(path):
            raise Corruption("the file is missing")
        with tempfile.NamedTemporaryFile(dir=self._scratch) as copy:
            os.write(copy.fileno(), self._disk.content(path))
            yield copy.name
