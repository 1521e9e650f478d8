"""What the engine tells about itself: named events, and the few durations that only it can measure.

Counters and gauges are not pushed through here: a collector reads them from the engine when it is scraped, so the hot
path pays nothing.
"""

from typing import Protocol


class Observer(Protocol):
    """Receives the engine's events. Names are constant snake_case and stand in `telemetry.names`."""

    def event(self, name: str, **fields: object) -> None: ...

    def synced(self, took_ns: int) -> None:
        """One fdatasync of the log took this long."""
        ...

    def wrote(self, *, entries: int, commands: int, written_bytes: int) -> None:
        """One write to the log. `commands`: of entries that were proposed here."""
        ...

    def applied(self, took_ns: int, commands: int) -> None:
        """The state machine applied committed entries."""
        ...

    def flushed(self, took_ns: int) -> None:
        """One flush of a live state took this long."""
        ...

    def replicated(self, took_ns: int) -> None:
        """The time from proposal to commit of one entry: a sample, one entry per shard at a time."""
        ...

    def confirmed(self, took_ns: int) -> None:
        """The time until a round of reads got its index: a sample, one round per shard at a time."""
        ...
