"""Measures the pages of a replica's open database: how many bytes are used, retained, reusable and not synced yet.

It decides nothing. The policies that act on these figures are in `shard/`.
"""

from raftcache.storage.state.database import StateDatabase
from raftcache.storage.state.engine import StateEngine
from raftcache.storage.state.state_copies import StateCopies
from raftcache.storage.state.tasks import StateTasks


class PageUsage:
    """The sizes of one replica's database, in bytes."""

    def __init__(self, live: StateEngine, database: StateDatabase, tasks: StateTasks, copies: StateCopies) -> None:
        self._live = live
        self._database = database
        self._tasks = tasks
        self._copies = copies
        self._allocated_at_checkpoint = 0
        """The value of `allocated_bytes` when the last checkpoint began."""
        self._written_at_sync = 0
        """The value of `written_bytes` when the last sync of the database began."""

    def on_checkpoint_begun(self) -> None:
        """Resets `grown_bytes` and `unsynced_bytes`, so that they count only later commits. Raises: `StateLost`."""
        self._written_at_sync = self.written_bytes()
        self._allocated_at_checkpoint = self.allocated_bytes()

    def on_sync_begun(self) -> None:
        """Counts `unsynced_bytes` from the last commit on. Raises: `StateLost`."""
        self._written_at_sync = self.written_bytes()

    def space(self) -> tuple[int, int]:
        """Returns the bytes that the records take, and their limit or 0 for none. Raises: `StateLost`."""
        return self._live.space() if self._database.is_open else (0, 0)

    def unused_bytes(self) -> int:
        """Returns the bytes of the pages that hold no records, retained or not. Raises: `StateLost`."""
        return self._live.unused_bytes() if self._database.is_open else 0

    def allocated_bytes(self) -> int:
        """Returns the bytes of all pages of the open database, used or not. Raises: `StateLost`."""
        return self.space()[0] + self.unused_bytes()

    def grown_bytes(self) -> int:
        """Returns the disk space that going back to the checkpoint would free at least. Raises: `StateLost`."""
        return self.allocated_bytes() - self._allocated_at_checkpoint

    def retained_bytes(self) -> int:
        """Returns the bytes of old pages that cannot be reused until the next checkpoint. Raises: `StateLost`."""
        return self._live.replaced_bytes() - self._database.replaced_at_checkpoint if self._database.is_open else 0

    def reusable_bytes(self, *, after_checkpoint: bool = False) -> int:
        """Returns about how many bytes the database can store in its free pages, without taking more disk space.

        With `after_checkpoint`, the pages that only the checkpoint retains count too. The result
        is 0 while the database is being verified, because the verifier may still need the free pages.

        Raises: `StateLost`.
        """
        if not self._database.is_open or self._tasks.readers:
            return 0
        by_checkpoint = 0 if after_checkpoint else self.retained_bytes()
        retained = max([by_checkpoint, *map(self._copies.retained_by, self._copies.streams)])
        return max(0, self._live.unused_bytes() - retained)

    def growth_bytes_max(self) -> int:
        """Returns by how much the open database's file may grow while a stream is open. Raises: `StateLost`."""
        return self._live.growth_bytes_max()

    def written_bytes(self) -> int:
        """Returns a counter of the bytes that commits have written: the pages in use, plus those that were replaced."""
        return self._live.space()[0] + self._live.replaced_bytes()

    def unsynced_bytes(self) -> int:
        """Returns about how many bytes were written to the database since its last sync began. Raises: `StateLost`."""
        return self.written_bytes() - self._written_at_sync if self._database.is_open else 0

    def needs_compaction(self) -> bool:
        """Returns whether the database's file has enough unused space to be worth replacing by a snapshot of itself."""
        return self._database.is_open and self._live.is_fragmented()
