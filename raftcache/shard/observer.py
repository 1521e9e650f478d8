"""How the engine reports on itself: named events, and the few durations that only it can measure.

Counters and gauges do not pass through here. A collector reads them from the engine when metrics are scraped, so they
cost the hot path nothing.
"""

from typing import Protocol


class Observer(Protocol):
    """Receives the engine's events and timings, for the log and the metrics."""

    def event(self, name: str, **fields: object) -> None:
        """Reports an event. `name` is a constant in snake_case that is listed in `telemetry.names`."""

    def synced(self, took_ns: int) -> None:
        """Reports how long one fdatasync of the write-ahead log took."""
        ...

    def wrote(self, *, entries: int, commands: int, written_bytes: int) -> None:
        """Reports one write to the log. `commands` counts only those that this node has proposed."""
        ...

    def applied(self, took_ns: int, commands: int) -> None:
        """Reports how long a state machine took to apply some committed entries, and how many commands they had."""
        ...

    def flushed(self, took_ns: int) -> None:
        """Reports how long it took to flush one slice of a memtable to LMDB."""
        ...

    def replicated(self, took_ns: int) -> None:
        """Reports the time from an entry's proposal to its commit. Each shard times one entry at a time."""
        ...

    def confirmed(self, took_ns: int) -> None:
        """Reports how long a round of reads waited for its read index. Each shard times one round at a time."""
        ...

    def awaited_caches(self, took_ns: int, *, grace: bool) -> None:
        """Reports how long a write and its retries waited for recalls or, with `grace`, for the grace period."""
        ...
