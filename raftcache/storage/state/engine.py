"""The interfaces that a `StateStore` needs: a storage engine for the live state, and a verifier for closed state files.

`storage/lmdb/state.py` implements them for production, and the simulator in memory.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import ClassVar, Protocol

from raftcache.errors import RaftCacheError
from raftcache.ids import Index, Term
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.meta import AppliedState, StoredConfiguration
from raftcache.statemachine.verification import verify
from raftcache.storage.fs.background import BackgroundTask

PROBLEMS_SHOWN = 3
"""How many problems a verification error lists.

The first few show the kind of damage, and the replica is rebuilt anyway.
"""


class StateLost(RaftCacheError):
    """Raised when a replica's live state (its working database) has failed and may have lost applied writes.

    The cause is an LMDB error, or a full map or disk. The outcome of pending requests is unknown. The replica must stop
    serving, call `StateStore.discard_live`, and rebuild from its checkpoint and log.
    """

    reason: ClassVar[str] = "STATE_LOST"


class StateDamaged(Exception):
    """Raised when the content of a state file is inconsistent, such as a wrong record checksum or state hash."""


@dataclass(slots=True, frozen=True)
class VerifiedState:
    """The log position, configuration, record count and hashes of a state file that has passed verification."""

    index: Index
    term: Term
    configuration: bytes
    record_count: int
    state_hash: int
    digest: bytes
    """The digest of the state file's bytes."""

    @staticmethod
    def of(records: Records, digest: bytes) -> "VerifiedState":
        """Verifies all `records`, and returns their summary with the file's `digest`.

        Raises: `StateDamaged` if they are inconsistent, and any error of the storage engine.
        """
        found = verify(records)
        if found.problems:
            rest = len(found.problems) - PROBLEMS_SHOWN
            raise StateDamaged("; ".join(found.problems[:PROBLEMS_SHOWN]) + (f"; and {rest} more" if rest > 0 else ""))
        state = AppliedState.load(records)
        configuration = StoredConfiguration.load(records).data
        return VerifiedState(
            state.applied_index, state.applied_term, configuration, found.record_count, found.state_hash, digest
        )


class StateVerifier(Protocol):
    """Verifies and converts the data files of snapshots. Its methods block, and are called from background tasks."""

    def verify(self, path: str, task: BackgroundTask) -> VerifiedState:
        """Checks every record, count and hash of the state file at `path`, and returns its summary.

        Raises: `StateDamaged` if it is inconsistent, `RaftCacheError` if the check could not run, `TaskCancelled`.
        """
        ...

    def convert(self, source: str, target: str, *, to_logical: bool, task: BackgroundTask) -> None:
        """Converts the snapshot's data file `source` into the empty file `target`: to a logical dump (a byte stream
        that any node can load) if `to_logical`, else to the engine's format.

        Raises: `StateDamaged` if the source is inconsistent, `RaftCacheError` if the conversion could not run,
        `TaskCancelled`.
        """
        ...


class LiveCopy(Protocol):
    """A read-only view of a replica's database as of one commit, which can be copied while writes continue."""

    def stream_to(self, write: Callable[[bytes], None]) -> None:
        """Passes the whole state to `write`, piece by piece, in the engine's file format.

        It blocks, so run it in a background task.

        Raises: `StateDamaged`, `OSError`, and whatever `write` raises.
        """
        ...

    def release(self) -> None:
        """Ends this read-only view of the replica's database, so that the engine can reuse its pages.

        Call it once, before the database is closed.
        """
        ...


class StateEngine(Protocol):
    """The storage engine that holds one replica's live state, which is the database that the replica serves from.

    It has more than six methods because it covers the engine's whole life cycle.
    """

    format: str
    """The name of the engine's file format, as stored in `CheckpointHeader.format`."""

    def create(self) -> Records:
        """Replaces the live state (the database that the replica serves from) by an empty one, and returns its records.

        Raises: `StateLost`, `OSError`.
        """
        ...

    def prepare(self, blocks: Iterator[bytes]) -> None:
        """Copies the `blocks` of a snapshot's data file to a staging area, from which a later `load` makes it the
        replica's database.

        It may run in a background task.

        Raises: `OSError`, and whatever `blocks` raises, which may be only at its end. Nothing is staged then.
        """
        ...

    def load(self) -> Records:
        """Replaces the live state (the database that the replica serves from) by the snapshot that `prepare` staged,
        and returns its records.

        Raises: `StateLost`, `OSError`.
        """
        ...

    def resume(self, proof: dict[str, str]) -> Records:
        """Reopens the live state (the database that the replica serves from) after a clean shutdown, and returns its
        records.

        `proof` is the description of its files, such as size and digest, that `close` returned then.

        Raises: `Corruption` if the files do not match `proof`; `StateLost`.
        """
        ...

    def flush(self) -> None:
        """Commits the writes so far without syncing them, so that `copy` sees them. Raises: `StateLost`."""
        ...

    def copy(self) -> LiveCopy:
        """Returns a read-only view of the state as of the last `flush`. Raises: `StateLost`."""
        ...

    def close(self, *, synced: bool) -> dict[str, str]:
        """Closes the live state (the database that the replica serves from), if it is open.

        With `synced` it first makes everything durable, and returns a description of its files, which `resume` checks
        at the next start. Only then can it raise `StateLost` or `OSError`.
        """
        ...

    def space(self) -> tuple[int, int]:
        """Returns the bytes that the records take, and the most that they may take; 0 if the engine cannot tell.

        It is cheap.

        Raises: `StateLost`.
        """
        ...

    def is_fragmented(self) -> bool:
        """Returns whether more than half of the engine's file is free pages, and they are enough to be worth a
        rebuild.
        """
        ...

    def sweep(self) -> None:
        """Deletes the files of the replica's previous database, which `load` replaced.

        It may run in a background task.
        """
        ...
