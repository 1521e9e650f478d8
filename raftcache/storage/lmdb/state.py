"""The production parts of a `StateStore`: an LMDB environment, a thread that copies it, and a child process that
verifies copies.

    <directory>/live/data.mdb, lock.mdb     the environment in use
    <directory>/live-next/data.mdb          a verified copy of a checkpoint, about to replace it
    <directory>/live-old/                   the previous environment, being deleted

Rules of this file:
- A live environment is a copy of a checkpoint's file, because LMDB writes in place and a checkpoint must never change.
- These files are synced only in a clean shutdown. The log and the checkpoints are the source of truth.
- A file is mapped only after it has matched the digest in a checkpoint header or a clean-shutdown marker.
"""

import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from raftcache.errors import StorageFull, Unavailable
from raftcache.ids import Index, Term
from raftcache.statemachine.model.records import Records
from raftcache.storage.fs.background import BackgroundTask, Post, TaskCancelled, ThreadRunner
from raftcache.storage.fs.disk import Disk, OsDisk
from raftcache.storage.lmdb.records import DATA_FILE, LmdbConfig, LmdbRecords, PinnedCopy, page_bytes
from raftcache.storage.state.checkpoint_file import BlockDigest, lmdb_format
from raftcache.storage.state.checkpoints import checked_blocks
from raftcache.storage.state.engine import StateDamaged, VerifiedState
from raftcache.storage.state.store import StateConfig, StateStore

PIPE_BYTES = 1 << 20
"""LMDB writes copies in pieces of this size; a pipe as large saves the copying thread most of its wake-ups."""

POLL_SECONDS = 0.05
"""How often the parent checks for cancellation while the verifying child process runs, in seconds."""

_SIGNALS_OF_DAMAGE = (signal.SIGBUS, signal.SIGSEGV, signal.SIGABRT, signal.SIGFPE, signal.SIGILL, signal.SIGXCPU)
"""The signals that mean a damaged file if they kill the verifier: faults, and the CPU limit that only a cyclic B-tree
reaches.
"""


def lmdb_state_store(
    directory: str,
    *,
    post: Post,
    lmdb_config: LmdbConfig | None = None,
    config: StateConfig | None = None,
    disk: Disk | None = None,
) -> StateStore:
    """Returns the `StateStore` that manages a replica's LMDB database and its snapshots in `directory`.

    `post` must schedule a callback on the event loop from any thread; background work reports through it.

    Tests may pass a `disk`, which must use real paths.
    """
    disk = disk or OsDisk()
    return StateStore(
        directory,
        disk=disk,
        live=LmdbEngine(directory, lmdb_config or LmdbConfig(), disk),
        verifier=SubprocessVerifier(),
        background=ThreadRunner(post),
        post=post,
        config=config or StateConfig(),
    )


class LmdbEngine:
    """The `StateEngine` of production, which keeps the live state (the database that the replica serves from) in an
    LMDB environment.
    """

    def __init__(self, directory: str, config: LmdbConfig, disk: Disk) -> None:
        self.format = lmdb_format(page_bytes())
        self._config = config
        self._disk = disk
        self._directory = Path(directory)
        self._live = self._directory / "live"
        self._next = self._directory / "live-next"
        self._old = self._directory / "live-old"
        self._records: LmdbRecords | None = None

    def create(self) -> Records:
        """Replaces the replica's LMDB database by an empty one, and returns it open.

        Raises: `StateLost`, `OSError`.
        """
        self.close(synced=False)
        _empty(self._live)
        self._records = LmdbRecords(self._live, self._config)
        return self._records

    def prepare(self, blocks: Iterator[bytes]) -> None:
        """Writes the `blocks` of a snapshot's LMDB file to the staging directory `live-next`, from which `load` makes
        it the replica's database.

        After any error nothing is staged.
        """
        _empty(self._next)
        try:
            with (self._next / DATA_FILE).open("wb", buffering=0) as file:
                for block in blocks:
                    rest = memoryview(block)
                    while rest:
                        rest = rest[file.write(rest) :]
        except BaseException:
            shutil.rmtree(self._next)
            raise

    def load(self) -> Records:
        """Replaces the replica's LMDB database by the one that `prepare` has staged, and returns it open.

        The old one is only renamed, for `sweep` to delete.
        """
        self.close(synced=False)
        if self._live.exists():
            # Unlinking costs 0.2 ms a MiB, renaming nothing; `sweep` unlinks beside the loop.
            self.sweep()
            self._live.rename(self._old)
        self._next.rename(self._live)
        self._records = LmdbRecords(self._live, self._config)
        return self._records

    def resume(self, proof: dict[str, str]) -> Records:
        """Reopens and returns the replica's LMDB database after a clean shutdown.

        Raises: `Corruption` unless its file has the size and digest in `proof`, which `close` returned then.
        """
        path = os.fspath(self._live / DATA_FILE)
        for _ in checked_blocks(self._disk, path, size=int(proof["bytes"]), digest=bytes.fromhex(proof["digest"])):
            pass
        self._records = LmdbRecords(self._live, self._config)
        return self._records

    def flush(self) -> None:
        """Commits the writes to the replica's LMDB database without a sync, so that `copy` sees them.

        Raises: `StateLost`.
        """
        self._open().flush()

    def copy(self) -> "LmdbCopy":
        """Returns a read-only view of the replica's database as of the last `flush`, which a thread can copy while
        writes continue.
        """
        return LmdbCopy(self._open().pin())

    def close(self, *, synced: bool) -> dict[str, str]:
        """Closes the replica's LMDB database, if it is open.

        With `synced` it first makes it durable, and returns its file's size and digest, which `resume` checks at the
        next start. Otherwise it returns an empty dict.
        """
        records, self._records = self._records, None
        if records is None:
            return {}
        records.close(synced=synced)
        if not synced:
            return {}
        # Sync the directories too, or the marker could describe a file that a power cut has removed.
        self._disk.fsync_directory(os.fspath(self._live))
        self._disk.fsync_directory(os.fspath(self._directory))
        digest = BlockDigest()
        with (self._live / DATA_FILE).open("rb", buffering=0) as file:
            while block := file.read(PIPE_BYTES):
                digest.update(block)
        return {"bytes": str(digest.size), "digest": digest.digest().hex()}

    def space(self) -> tuple[int, int]:
        """Returns the bytes of the LMDB pages that hold records, and the configured limit for them."""
        # Free pages do not count. They are reused, so deleting keys frees space at once.
        return self._open().live_bytes(), self._config.map_bytes

    def is_fragmented(self) -> bool:
        """Returns whether free pages make up more than half of the LMDB file and at least `waste_bytes_min`, so that
        rebuilding it pays.
        """
        records = self._open()
        live = records.live_bytes()
        waste = records.used_bytes() - live
        return waste >= self._config.waste_bytes_min and waste > live

    def sweep(self) -> None:
        """Deletes the files of the previous database, which `load` has replaced.

        It ignores errors, and may run in a thread.
        """
        shutil.rmtree(self._old, ignore_errors=True)

    def _open(self) -> LmdbRecords:
        """Returns the replica's LMDB database, and asserts that it is open. It opens nothing."""
        assert self._records is not None, f"{self._live} is closed"
        return self._records


def _empty(directory: Path) -> None:
    """Deletes `directory` with all its content if it exists, and creates it anew."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()


class LmdbCopy:
    """A consistent view of a replica's LMDB database that can be streamed out, for a snapshot or a backup, while writes
    continue.

    One thread lets LMDB write into a pipe, which the caller reads at its own pace.
    """

    def __init__(self, pinned: PinnedCopy) -> None:
        self._pinned = pinned

    def stream_to(self, write: Callable[[bytes], None]) -> None:
        """Passes a compacted copy of the LMDB database to `write`, piece by piece. It blocks until the end.

        Raises: `StorageFull` if concurrent writes have nearly filled LMDB's memory map; `StateDamaged`; `OSError`; and
        whatever `write` raises.
        """
        reading, writing = os.pipe()
        failures: list[Exception] = []

        def copy() -> None:
            try:
                self._pinned.write_to(writing)
            except (StateDamaged, OSError) as error:
                failures.append(error)
            finally:
                os.close(writing)

        try:
            fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        except OSError:
            pass  # A user's pipe memory is limited; the default of 64 KiB works as well, with more wake-ups.
        thread = threading.Thread(target=copy, name="lmdb copy", daemon=True)
        thread.start()
        try:
            while block := os.read(reading, PIPE_BYTES):
                write(block)
                if self._pinned.is_map_nearly_full():
                    raise StorageFull(
                        "the checkpoint was abandoned: the state is rewritten faster than it is copied, and its map is nearly full"
                    )
        finally:
            # Closed early, it ends the copy with EPIPE: `failures` then says nothing new.
            os.close(reading)
            thread.join()
        if failures:
            raise failures[0]

    def release(self) -> None:
        """Ends the read transaction behind this copy, so that LMDB may reuse its pages."""
        self._pinned.release()


class SubprocessVerifier:
    """Verifies and converts the LMDB files of snapshots in a child process, so that neither the work nor a damaged file
    can harm the node.

    It is the `StateVerifier` of production.
    """

    def verify(self, path: str, task: BackgroundTask) -> VerifiedState:
        """Checks every record of the LMDB file at `path` in a child process, and returns its log position, record count
        and hashes.

        Cancelling `task` kills the child.

        Raises: `StateDamaged`, `Unavailable`, `TaskCancelled`.
        """
        found = self._run(["verify", path], task)
        return VerifiedState(
            index=Index(int(found["index"])),
            term=Term(int(found["term"])),
            configuration=bytes.fromhex(found["configuration"]),
            record_count=int(found["record_count"]),
            state_hash=int(found["state_hash"], 16),
            digest=bytes.fromhex(found["digest"]),
        )

    def convert(self, source: str, target: str, *, to_logical: bool, task: BackgroundTask) -> None:
        """Converts the snapshot file `source` into `target` in a child process: from LMDB to a portable dump if
        `to_logical`, and back otherwise.

        Cancelling `task` kills the child.

        Raises: `StateDamaged`, `Unavailable`, `TaskCancelled`.
        """
        self._run(["dump" if to_logical else "load", source, target], task)

    def _run(self, arguments: list[str], task: BackgroundTask) -> dict[str, str]:
        """Runs `verify_checkpoint` with `arguments` until it exits, and returns its JSON output.

        Raises: `StateDamaged` if the file is damaged, `Unavailable` if the child failed otherwise, `TaskCancelled`.
        """
        # -P: the directory in which the node was started must not decide which code verifies.
        command = [sys.executable, "-P", "-m", "raftcache.storage.lmdb.verify_checkpoint", *arguments]
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        ) as child:
            while True:
                try:
                    output, errors = child.communicate(timeout=POLL_SECONDS)
                    break
                except subprocess.TimeoutExpired:
                    try:
                        task.check()
                    except TaskCancelled:
                        child.kill()
                        raise
        if -child.returncode in _SIGNALS_OF_DAMAGE:
            raise StateDamaged(
                f"{arguments[1]}: the verifier died of {signal.Signals(-child.returncode).name} while it read it"
            )
        if child.returncode != 0:
            raise Unavailable(f"verifying {arguments[1]} ended with status {child.returncode}: {errors[-500:]}")
        report: dict[str, str] = json.loads(output)
        if "damaged" in report:
            raise StateDamaged(report["damaged"])
        return report
