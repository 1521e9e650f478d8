"""A replica's database while it is open: its records, and the commit of it that is retained as the checkpoint.

Invariant: **nothing is written to a database that has a checkpoint unless that commit is retained.** `open` retains it
before it returns the records, and `adopt_checkpoint` releases it only for its durable successor.
"""

from raftcache.statemachine.model.records import Records
from raftcache.storage.state.engine import RetainedCommit, StateEngine
from raftcache.storage.state.manifest import Checkpoint


class StateDatabase:
    """The database that a replica serves from. Only its `StateStore` opens and closes it."""

    def __init__(self, live: StateEngine) -> None:
        self.retained: RetainedCommit | None = None
        """The retained commit that the manifest names, or None while the database is closed."""
        self.replaced_at_checkpoint = 0
        """The engine's `replaced_bytes()` counter when that commit was made."""
        self._live = live
        self._records: Records | None = None

    @property
    def is_open(self) -> bool:
        """Whether the database is open for reads and writes."""
        return self._records is not None

    def create(self, directory: str) -> Records:
        """Opens a new database in the empty `directory`, and returns its records. Raises: `StateLost`, `OSError`."""
        self._records = records = self._live.open(directory, None)
        return records

    def open(self, directory: str, root: bytes) -> Records:
        """Opens the database at the checkpoint `root`, retains that commit, and returns its records.

        Raises: `StateLost`, `OSError`.
        """
        records = self._live.open(directory, root)
        self._records, self.retained = records, self._live.retain_commit()
        self.replaced_at_checkpoint = self._live.replaced_bytes()
        return records

    def close(self) -> None:
        """Closes the database if it is open, without a commit or a sync. That releases all retained commits."""
        self._live.close()
        self._records = self.retained = None

    def flush(self) -> None:
        """Commits the writes to the replica's database, without a sync. Raises: `StateLost`."""
        self._live.flush()

    def repack(self, lo: bytes, hi: bytes, *, records_max: int, bytes_max: int) -> bytes:
        """Does `StateEngine.repack` on the open database."""
        return self._live.repack(lo, hi, records_max=records_max, bytes_max=bytes_max)

    def describe(self, commit: RetainedCommit) -> Checkpoint:
        """Returns the log position, totals and hashes of `commit`, which was made just now. Raises: `Corruption`."""
        assert self._records is not None, "the database is closed"
        return Checkpoint.of(self._records, format=self._live.format, root=commit.root)

    def adopt_checkpoint(self, commit: RetainedCommit, replaced_bytes: int) -> None:
        """Keeps `commit` as the checkpoint, and releases the previous one. Both copies of the manifest must name it
        durably. `replaced_bytes` is the engine's counter when it was made.
        """
        previous, self.retained = self.retained, commit
        self.replaced_at_checkpoint = replaced_bytes
        if previous is not None:
            previous.release()
