"""Passes the events and timings of a node to its metrics, log and journal."""

from collections.abc import Callable, Mapping, Sequence

from raftcache.telemetry.logging import EventLogger
from raftcache.telemetry.metrics import NS_PER_SECOND, Metrics
from raftcache.telemetry.names import EVENTS


class TelemetryObserver:
    """The `Observer` of a real node, which records metrics and logs events."""

    def __init__(
        self, metrics: Metrics, log: EventLogger, recorders: Sequence[Callable[[str, Mapping[str, object]], None]] = ()
    ) -> None:
        self._recorders = recorders
        self._metrics = metrics
        self._log = log
        # Events that are the outcome of something.
        self._outcomes = {
            "checkpoint_taken": metrics.checkpoints["ok"],
            "checkpoint_failed": metrics.checkpoints["failed"],
            "snapshot_installed": metrics.snapshots_received["ok"],
            "snapshot_refused": metrics.snapshots_received["refused"],
            "snapshot_unreadable": metrics.snapshots_sent["failed"],
            "split_opened": metrics.splits["ok"],
            "split_aborted": metrics.splits["aborted"],
        }

    def event(self, name: str, **fields: object) -> None:
        """Counts and logs an event of `names.EVENTS`, and passes it to the recorders that keep a history."""
        # Counted whether or not it is written: rate limits and levels are the log's business.
        self._metrics.event(name if name in EVENTS else "unknown_event")
        counted = self._outcomes.get(name)
        if counted is not None:
            counted.inc()
        elif name == "snapshot_sent":
            self._metrics.snapshots_sent["ok" if fields.get("ok") else "failed"].inc()
        if name == "split_opened" and isinstance(paused_ms := fields.get("paused_ms"), int):
            self._metrics.split_pause_seconds.observe(paused_ms / 1_000)
        self._log.event(name, **fields)
        for record in self._recorders:
            record(name, fields)

    def synced(self, took_ns: int) -> None:
        """Records the duration of one fdatasync of the write-ahead log."""
        self._metrics.wal_fsync_seconds.observe(took_ns / NS_PER_SECOND)

    def wrote(self, *, entries: int, commands: int, written_bytes: int) -> None:
        """Records how many entries, commands and bytes one sync of the write-ahead log made durable."""
        self._metrics.wal_fsync_entries.observe(entries)
        self._metrics.wal_fsync_commands.observe(commands)
        self._metrics.wal_write_bytes += written_bytes

    def applied(self, took_ns: int, commands: int) -> None:
        """Records the time to apply a batch. It ignores `commands`: a metrics scrape gets that count from the replicas."""
        del commands
        self._metrics.apply_seconds.observe(took_ns / NS_PER_SECOND)

    def flushed(self, took_ns: int) -> None:
        """Records the duration of one flush of a replica's state to LMDB."""
        self._metrics.lmdb_commit_seconds.observe(took_ns / NS_PER_SECOND)

    def replicated(self, took_ns: int) -> None:
        """Records the time from proposing a log entry on this node until it was committed."""
        self._metrics.raft_commit_seconds.observe(took_ns / NS_PER_SECOND)

    def confirmed(self, took_ns: int) -> None:
        """Records how long a batch of linearizable reads waited for its read index."""
        self._metrics.read_index_seconds.observe(took_ns / NS_PER_SECOND)

    def awaited_caches(self, took_ns: int, *, grace: bool) -> None:
        """Records how long a write waited for a recall or, with `grace`, for an earlier leader's delegations to end."""
        histogram = self._metrics.cache_grace_seconds if grace else self._metrics.cache_recall_seconds
        histogram.observe(took_ns / NS_PER_SECOND)
