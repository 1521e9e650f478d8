"""The interfaces that a `StateStore` needs: a storage engine that writes a database, and a verifier that reads one.

The engine must copy on write: a commit puts changed pages in new places, and overwrites a page only when no retained
commit uses it. So a commit that is synced and retained survives a power cut, in whatever order later writes reach the
disk.

`storage/lmdb/state.py` implements the interfaces for production, and the simulator has a model of them.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, Protocol

from raftcache.errors import RaftCacheError, RecordDamaged
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.statemachine.verification import require_intact
from raftcache.storage.fs.background import BackgroundTask
from raftcache.storage.state.manifest import Checkpoint
from raftcache.storage.state.verification_pass import VerificationPass


class StateLost(RaftCacheError):
    """Raised when a replica's live state (its working database) has failed and may have lost applied writes.

    The cause is an LMDB error, or a full map or disk. The outcome of pending requests is unknown. The replica must stop
    serving, call `StateStore.close`, and start again from its checkpoint and log.
    """

    reason: ClassVar[str] = "STATE_LOST"


class PageDamaged(StateLost):
    """The lookup of a record has met a page that the engine cannot read. The live state is lost, but `damage` names the
    record, so the page may be repaired before the replica restarts.
    """

    @property
    def damage(self) -> RecordDamaged:
        return RecordDamaged(self.message, metadata=self.metadata)


@dataclass(slots=True)
class ExportPiece:
    """The next bytes of a `CommitExport`, which may be none."""

    data: bytes = b""
    read_bytes: int = 0
    """About how many bytes of the commit were read for this piece."""
    verified: Checkpoint | None = None
    """In the last piece of a database file, the state that the commit was found to hold."""
    is_last: bool = False


class CommitExport(Protocol):
    """Verifies a retained commit and turns it into a stream of bytes, in bounded memory and without disk space."""

    def read(self, timeout_ms: int) -> ExportPiece:
        """Returns what is ready after about `timeout_ms`. With 0 it never waits, so the event loop may call it.

        Raises: `Corruption`, before the last byte, if the commit is damaged; `OSError`.
        """
        ...

    def close(self) -> None:
        """Ends the export without waiting. Another thread may be in `read`."""


class RetainedCommit(Protocol):
    """One commit of a database, whose pages are not overwritten until it is released or the database is closed."""

    @property
    def root(self) -> bytes:
        """The opaque bytes by which the engine finds this commit, even after later ones. LMDB uses its meta page."""

    def retain(self) -> None:
        """Retains the commit until one more call of `release`. Raises: `StateLost`."""

    def release(self) -> None:
        """Drops the reference that `retain_commit` or `retain` has taken. It does nothing if the database is closed."""

    def copy_bytes(self) -> int:
        """Returns the exact size of a database file that holds only this commit."""
        ...

    def export(self, backup_offset: int | None, unflushed: bytes) -> CommitExport:
        """Exports `pack(commit, unflushed)` from `backup_offset` on or, if that is None, a database file."""
        ...


FileWrite = tuple[int, bytes]
"""An offset in a database's file, and the bytes to write there."""


@dataclass(slots=True)
class RecordPage:
    """One page of a commit that holds records, and the range `[lo, hi)` of the keys that belong into it."""

    number: int
    lo: bytes
    hi: bytes
    keys: list[bytes] | None
    """The keys that it holds, or None if its structure is damaged."""


class CommitEditor(Protocol):
    """Reads one commit despite damaged pages, and computes how to repair them. It writes nothing itself.

    Each method raises `Corruption` if it is stopped by damage, and `OSError`.
    """

    records: Records

    def pages(self, lo: bytes, hi: bytes) -> Iterator[RecordPage]:
        """Yields the pages that may have keys in `[lo, hi)`, in key order."""
        ...

    def rewrite(self, pages: list[RecordPage], added: dict[bytes, bytes], removed: set[bytes]) -> list[FileWrite]:
        """Returns the writes after which each of `pages` holds the `added` records in its range, and its present ones
        except for the `removed` keys. They use no other page than the commit does.
        """
        ...

    def close(self) -> None: ...


class StateVerifier(Protocol):
    """Checks a commit in a database file, and never writes to it. Even a badly damaged file cannot crash the node."""

    def verify(
        self, path: str, root: bytes | None, task: BackgroundTask, progress: VerificationPass | None = None
    ) -> Checkpoint:
        """Checks every page, record, count and hash of the commit `root` in the file at `path`, and describes it.

        A `root` of None means the newest commit in the file. The call blocks until it ends or `task` is cancelled. It
        continues where `progress` has got to, and advances it on the event loop before the task's continuation runs.

        Raises: `Corruption` if the commit is damaged or missing; another `RaftCacheError` if the check could not run;
        `TaskCancelled`.
        """
        ...

    def verify_without_keys(self, path: str, root: bytes, task: BackgroundTask, indexes: StateIndexes) -> Checkpoint:
        """Like `verify`, but checks only the records that a state machine with a stored Merkle tree loads, and fills
        `indexes` from them. Its time does not depend on the number of keys.
        """
        ...

    def hash_free_list(self, path: str, root: bytes) -> str:
        """Returns a hash of the list of free pages in the commit `root`. It blocks. Raises: `Corruption`, `OSError`."""
        ...

    def open_editor(self, path: str, root: bytes | None) -> CommitEditor:
        """Opens the commit `root`, or the newest one for None. It blocks. Raises: `Corruption`, `OSError`."""
        ...

    def is_quick(self, root: bytes) -> bool:
        """Returns whether the commit `root` is so small that `verify` may be called on the event loop."""
        ...


class StateEngine(Protocol):
    """The storage engine that holds one replica's live state, which is the database that the replica serves from.

    It has more than six methods because it covers the database's whole life cycle.
    """

    format: str
    """The name of the engine's file format. Nodes can exchange snapshots if their formats have the same name."""

    def open(self, directory: str, root: bytes | None) -> Records:
        """Opens the database in `directory` at its commit `root`, and returns its records.

        All later commits are discarded. With a `root` of None it creates an empty database in that empty directory.

        Raises: `StateLost`, `OSError`.
        """
        ...

    def flush(self) -> None:
        """Commits the writes so far, without a sync. Raises: `StateLost`."""

    def retain_commit(self) -> RetainedCommit:
        """Retains the last commit, so that later commits do not overwrite its pages. Raises: `StateLost`, `OSError`."""
        ...

    def overwrite(self, path: str, writes: list[FileWrite]) -> None:
        """Writes a repair to the database's file at `path`, without a sync. If the database is open, it reads the new
        bytes from now on. Raises: `OSError`.
        """

    def close(self) -> None:
        """Closes the database, if it is open, without a commit or a sync. That releases all retained commits."""

    def space(self) -> tuple[int, int]:
        """Returns the bytes of the pages with records, and their limit or 0 for none. Raises: `StateLost`."""
        ...

    def replaced_bytes(self) -> int:
        """Returns the total bytes of the pages that commits have replaced or deleted since `open`.

        The pages that were replaced since the oldest retained commit cannot be reused. Raises: `StateLost`.
        """
        ...

    def unused_bytes(self) -> int:
        """Returns the bytes of the file's pages without records, retained or not. Raises: `StateLost`."""
        ...

    def repack(self, lo: bytes, hi: bytes, *, records_max: int, bytes_max: int) -> bytes:
        """Rewrites the first records in `[lo, hi)` unchanged if they then take fewer pages, and commits.

        It reads `records_max` records, or up to the one that reaches `bytes_max`. It returns the key at which to
        continue, which is `hi` at the end. Raises: `StateLost`.
        """
        ...

    def is_fragmented(self) -> bool:
        """Returns whether so much of the database's file is unused that it is worth replacing with a compact copy."""
        ...

    def wants_to_close(self) -> bool:
        """Returns whether the caller should take a new checkpoint, so that the engine can close the idle database to
        save file descriptors. The database must stay open while the checkpoint is older than the last commit, because
        closing it would let the checkpoint's pages be reused.
        """
        ...

    def growth_bytes_max(self) -> int:
        """Returns by how much the file may safely grow without `grow`. Any thread may ask. Raises: `StateLost`."""
        ...

    def needs_to_grow(self) -> bool:
        """Returns whether the database will soon reach a size limit that only `grow` can raise."""
        ...

    def grow(self) -> None:
        """Raises the database's size limit. It does nothing while a commit before the last one is retained."""


def verify_records(records: Records, *, format: str, root: bytes) -> Checkpoint:
    """Checks the checksums and totals of the commit `root`, and describes it. Raises: `Corruption`."""
    require_intact(records)
    return Checkpoint.of(records, format=format, root=root)
