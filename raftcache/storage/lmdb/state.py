"""The production parts of a `StateStore`: an LMDB environment as its engine, and a child process as its verifier.

LMDB overwrites only its two meta pages and pages that no read transaction uses. So a read transaction retains a commit,
and that commit's meta page is all that is needed to return to it.
"""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from raftcache.errors import Corruption, Unavailable, UnsupportedVersion
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.statemachine.verification import require_intact, verify_without_keys
from raftcache.storage.fs.background import POLL_MS, BackgroundTask, Post, ThreadRunner
from raftcache.storage.fs.child_process import CHANNEL_BYTES, ChildProcess
from raftcache.storage.fs.disk import Disk, OsDisk
from raftcache.storage.lmdb import verify_checkpoint
from raftcache.storage.lmdb.editor import LmdbEditor
from raftcache.storage.lmdb.pages import FORMAT, CommitReader, MetaPage, decode_damage, restore_root
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords, LmdbRetainedCommit
from raftcache.storage.state.engine import FileWrite
from raftcache.storage.state.manifest import DATA_FILE, Checkpoint
from raftcache.storage.state.state_copies import StateConfig
from raftcache.storage.state.store import StateStore
from raftcache.storage.state.verification_pass import VerificationPass


def lmdb_state_store(
    directory: str,
    *,
    post: Post,
    lmdb_config: LmdbConfig | None = None,
    config: StateConfig | None = None,
    disk: Disk | None = None,
) -> StateStore:
    """Returns the `StateStore` of the replica in `directory`. Tests may pass a `disk`, which must use real paths."""
    return StateStore(
        directory,
        disk=disk or OsDisk(),
        live=LmdbEngine(lmdb_config or LmdbConfig()),
        verifier=SubprocessVerifier(),
        background=ThreadRunner(post),
        post=post,
        config=config or StateConfig(),
    )


class LmdbEngine:
    """The `StateEngine` of production, on an LMDB environment."""

    def __init__(self, config: LmdbConfig) -> None:
        self.format = FORMAT
        self._config = config
        self._records: LmdbRecords | None = None

    def open(self, directory: str, root: bytes | None) -> Records:
        self.close()
        if root is not None:
            descriptor = os.open(f"{directory}/{DATA_FILE}", os.O_WRONLY | os.O_CLOEXEC)
            try:
                restore_root(descriptor, root)
            finally:
                os.close(descriptor)
        self._records = LmdbRecords(Path(directory), self._config)
        return self._records

    def flush(self) -> None:
        self._require_open().flush()

    def retain_commit(self) -> LmdbRetainedCommit:
        return self._require_open().retain_commit()

    def overwrite(self, path: str, writes: list[FileWrite]) -> None:
        # LMDB's memory map shows the page cache, so it sees these writes at once.
        with closing(OsDisk().open(path)) as file:
            for offset, data in writes:
                file.pwrite(data, offset)

    def close(self) -> None:
        records, self._records = self._records, None
        if records is not None:
            records.close()

    def space(self) -> tuple[int, int]:
        # Free pages do not count. They are reused, so deleting keys frees space at once.
        return self._require_open().live_bytes(), self._config.shard_bytes_max

    def replaced_bytes(self) -> int:
        return self._require_open().replaced_bytes()

    def unused_bytes(self) -> int:
        records = self._require_open()
        return records.used_bytes() - records.live_bytes()

    def repack(self, lo: bytes, hi: bytes, *, records_max: int, bytes_max: int) -> bytes:
        return self._require_open().repack(lo, hi, records_max=records_max, bytes_max=bytes_max)

    def is_fragmented(self) -> bool:
        """Returns whether the file wastes too much space: unused bytes >= 2 * live bytes + `waste_bytes_min`. The pages
        that checkpoints retain are far too few to cause that.
        """
        return self.unused_bytes() >= self._config.waste_bytes_min + 2 * self._require_open().live_bytes()

    def wants_to_close(self) -> bool:
        return self._require_open().wants_to_close

    def growth_bytes_max(self) -> int:
        return self._require_open().growth_bytes_max()

    def needs_to_grow(self) -> bool:
        """Returns whether the LMDB file fills more than half of its memory map."""
        return self._require_open().needs_larger_map()

    def grow(self) -> None:
        """Reopens the environment to enlarge its memory map, unless an older commit is still retained."""
        self._require_open().suspend()

    def _require_open(self) -> LmdbRecords:
        assert self._records is not None, "the database is closed"
        return self._records


class SubprocessVerifier:
    """The `StateVerifier` of production. It verifies a large LMDB file in a child process, to spare the event loop."""

    def is_quick(self, root: bytes) -> bool:
        return MetaPage(root).is_small

    def verify(
        self, path: str, root: bytes | None, task: BackgroundTask, progress: VerificationPass | None = None
    ) -> Checkpoint:
        """Verifies the commit `root` of the file at `path`. Cancelling `task` kills the child process.

        Raises: `Corruption`; `Unavailable` if the check could not run.
        """
        progress = progress or VerificationPass()
        with _open_commit(path, root) as reader:
            # A large commit may be overwritten before its verification ends.
            state = Checkpoint.of(reader, format=FORMAT, root=reader.meta.root)
            if self.is_quick(state.root):
                require_intact(
                    reader,
                    lambda part: task.call_on_loop(partial(progress.add, part)),
                    start=progress.next_key,
                    builds_indexes=progress.indexes is not None,
                )
            else:
                _verify_in_child(path, state.root, task, progress)
            return state

    def verify_without_keys(self, path: str, root: bytes, task: BackgroundTask, indexes: StateIndexes) -> Checkpoint:
        """Runs in the calling thread, because it usually ends sooner than a child process would start."""
        with _open_commit(path, root) as reader:
            verify_without_keys(reader, lambda part: task.call_on_loop(partial(indexes.add, part)))
            return Checkpoint.of(reader, format=FORMAT, root=root)

    def open_editor(self, path: str, root: bytes | None) -> LmdbEditor:
        return LmdbEditor(path, root)

    def hash_free_list(self, path: str, root: bytes) -> str:
        with closing(CommitReader(path, root)) as reader:
            return reader.hash_free_list()


@contextmanager
def _open_commit(path: str, root: bytes | None) -> Iterator[CommitReader]:
    """Opens a commit for a verification. Raises: `Corruption`; `Unavailable` if the file cannot be read."""
    try:
        with closing(CommitReader(path, root)) as reader:
            yield reader
    except UnsupportedVersion as error:
        raise Corruption(error.message) from error
    except OSError as error:
        raise Unavailable(f"{path} could not be verified: {error}") from error


def _verify_in_child(path: str, root: bytes, task: BackgroundTask, progress: VerificationPass) -> None:
    """Verifies the commit `root` of the LMDB file at `path` in a child process, and waits for the verdict.

    Raises: `Corruption` if the commit is damaged; `OSError` if the child gives no verdict; `TaskCancelled`.
    """
    cache_bytes = 0 if progress.next_key else progress.cache_bytes
    options = progress.next_key.hex(), str(cache_bytes), str(int(progress.indexes is not None))
    with closing(ChildProcess(verify_checkpoint.__name__, os.path.abspath(path), root.hex(), *options)) as child:
        lines = _lines_of(child, task)
        while not (line := next(lines))[:1].isalpha():
            step = verify_checkpoint.STEP.decode(line)
            task.call_on_loop(
                partial(progress.on_preloaded, step) if isinstance(step, int) else partial(progress.add, step)
            )
    verdict = line + b"\n"
    if verdict.startswith(verify_checkpoint.DAMAGED):
        raise decode_damage(line.removeprefix(verify_checkpoint.DAMAGED))
    if verdict != verify_checkpoint.INTACT:
        raise ChildProcessError(f"the child process sent {verdict[:100]!r} instead of a verdict")


def _lines_of(child: ChildProcess, task: BackgroundTask) -> Iterator[bytes]:
    """Yields the lines on the channel of `child`. Raises: `OSError` when it has ended; `TaskCancelled`."""
    rest = b""
    while True:
        task.check()
        *lines, rest = (rest + child.read(CHANNEL_BYTES, timeout_ms=POLL_MS)).split(b"\n")
        yield from lines
