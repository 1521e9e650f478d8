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
    """Returns the LMDB-backed `StateStore` for the replica in `directory`.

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
    """The `StateEngine` of production, which keeps a replica's live state in an LMDB environment."""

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
        self.close(synced=False)
        _empty(self._live)
        self._records = LmdbRecords(self._live, self._config)
        return self._records

    def prepare(self, blocks: Iterator[bytes]) -> None:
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
        self.close(synced=False)
        if self._live.exists():
            # Unlinking costs 0.2 ms a MiB, renaming nothing; `sweep` unlinks beside the loop.
            self.sweep()
            self._live.rename(self._old)
        self._next.rename(self._live)
        self._records = LmdbRecords(self._live, self._config)
        return self._records

    def resume(self, proof: dict[str, str]) -> Records:
        path = os.fspath(self._live / DATA_FILE)
        for _ in checked_blocks(self._disk, path, size=int(proof["bytes"]), digest=bytes.fromhex(proof["digest"])):
            pass
        self._records = LmdbRecords(self._live, self._config)
        return self._records

    def flush(self) -> None:
        self._open().flush()

    def copy(self) -> "LmdbCopy":
        return LmdbCopy(self._open().pin())

    def close(self, *, synced: bool) -> dict[str, str]:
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
        # Free pages do not count. They are reused, so deleting keys frees space at once.
        return self._open().live_bytes(), self._config.map_bytes

    def is_fragmented(self) -> bool:
        records = self._open()
        live = records.live_bytes()
        waste = records.used_bytes() - live
        return waste >= self._config.waste_bytes_min and waste > live

    def sweep(self) -> None:
        shutil.rmtree(self._old, ignore_errors=True)

    def _open(self) -> LmdbRecords:
        assert self._records is not None, f"{self._live} is closed"
        return self._records


def _empty(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()


class LmdbCopy:
    """A `LiveCopy` of an LMDB environment.

    One thread lets LMDB write into a pipe, which the caller reads at its own pace.
    """

    def __init__(self, pinned: PinnedCopy) -> None:
        self._pinned = pinned

    def stream_to(self, write: Callable[[bytes], None]) -> None:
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
        self._pinned.release()


class SubprocessVerifier:
    """The `StateVerifier` of production, which runs `verify_checkpoint` in a child process."""

    def verify(self, path: str, task: BackgroundTask) -> VerifiedState:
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
