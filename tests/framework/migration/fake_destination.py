"""A follower's destination that only records what it is told, with a clock that the test sets."""

from types import SimpleNamespace
from typing import Any

from raftcache.migration.databases import DatabaseMapping
from raftcache.migration.follow.inbound.deadlines import DeadlineIndex
from raftcache.migration.markers import HELD_DEADLINE_MS

HELD = b"%d" % HELD_DEADLINE_MS


class FakeDestination:
    """Records commands as text, behind the number of their database. Close its `index` at the end."""

    def __init__(self, only: int | None = None) -> None:
        self.now_ms = 0
        self.clock = SimpleNamespace(latest_ms=lambda: self.now_ms)
        self.mapping = DatabaseMapping(only, "")
        self.writers: dict[int, Any] = {}
        self.replies: list[Any] = []
        """What `read` returns."""
        self.index = DeadlineIndex(self)
        self._queued: list[str] = []
        self._committed: list[str] = []

    def writer(self, database: int) -> Any:
        def write(command: list[bytes], on_reply: object = None, *, may_fail: bool = False) -> None:
            self._queued.append(f"{database} {b' '.join(command).replace(HELD, b'held').decode()}")

        return self.writers.setdefault(database, SimpleNamespace(write=write))

    def read(self, *_: object) -> list[Any]:
        return self.replies

    def empty_database(self, database: int) -> None:
        self._queued.append(f"{database} emptied")

    def end_transaction(self) -> None:
        self._queued.append("end")

    def flush(self) -> None:
        self._committed += self._queued
        self._queued.clear()
        self.index.raise_if_missed()

    def take(self) -> list[str]:
        """Returns the commands that were committed since the last call."""
        taken, self._committed = self._committed, []
        return taken

    def hold_at(self, now_ms: int) -> list[str]:
        self.now_ms = now_ms
        self.index.hold_near()
        return self.take()
