"""Tells the user how far a follower lags, and whether the cluster keeps up."""

import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.migration.follow.inbound.replication import ReplicationLink, SourcePosition
from raftcache.migration.report import PROGRESS_EVERY_NS
from raftcache.toolkit.output import format_bytes, note_if_possible, plural

IN_SYNC_NS = NS_PER_SECOND
"""The lag below which the follower is in sync."""
TOO_SLOW_NS = 60 * NS_PER_SECOND
"""If the lag has grown over this time, the follower says that the cluster cannot keep up."""

_now_ns = SystemClock().monotonic_ns


@dataclass(frozen=True, slots=True)
class _Sample:
    """The counters of `FollowProgress` at one moment."""

    time_ns: int
    source_offset: int
    applied_offset: int
    writes: int


class FollowProgress:
    """Prints a line every two seconds: how far the snapshot is loaded, and later the lag and both rates."""

    def __init__(self, link: ReplicationLink) -> None:
        self.keys = self.writes = 0
        """The number of keys in the snapshot and of commands in the stream that have been handled."""
        self.loaded_share: Callable[[], float] = float
        """Returns the share of the snapshot that has been read."""
        self.applied: SourcePosition | None = None
        """The latest position that the cluster has committed, or None while the snapshot is loaded."""
        self._link = link
        self._lock = threading.Lock()
        self._shown_ns = _now_ns()
        self._samples = deque[_Sample]()
        """The samples of the last `TOO_SLOW_NS`, since the follower was last in sync."""

    def maybe_show(self) -> None:
        """Prints a line if one is due. Any thread may call it."""
        with self._lock:
            self._show_if_due()

    def _show_if_due(self) -> None:
        now_ns, link, applied = _now_ns(), self._link, self.applied
        if now_ns - self._shown_ns < PROGRESS_EVERY_NS and (self._samples or applied is None):
            return
        self._shown_ns = now_ns
        if applied is None:
            note_if_possible(f"copied {plural(self.keys, 'key')}, {self.loaded_share():.0%} of the snapshot")
            return
        sample, lag_ns = (
            _Sample(now_ns, link.source_offset, applied.offset, self.writes),
            now_ns - applied.clock.asked_ns,
        )
        is_in_sync = link.is_connected and lag_ns < IN_SYNC_NS
        state = "in sync" if is_in_sync else "catching up" if link.is_connected else "waiting for Redis"
        lag = f"{lag_ns / NS_PER_SECOND:.1f} s and {format_bytes(max(0, sample.source_offset - applied.offset))}"
        note_if_possible(f"{state}: {lag} behind" + (f"; {_rates(self._samples[-1], sample)}" if self._samples else ""))
        if is_in_sync or not link.is_connected:
            self._samples.clear()
        elif self._samples and now_ns - self._samples[0].time_ns >= TOO_SLOW_NS:
            self._warn_if_too_slow(self._samples.popleft(), sample)
        self._samples.append(sample)

    def _warn_if_too_slow(self, old: _Sample, new: _Sample) -> None:
        if new.source_offset - new.applied_offset > old.source_offset - old.applied_offset:
            note_if_possible(
                f"raftcache is too slow for this load, because the lag has grown for a minute: {_rates(old, new)}"
            )
            note_if_possible("the import continues while there is free disk space, and catches up if the load drops")
            self._samples.clear()


def _rates(old: _Sample, new: _Sample) -> str:
    def per_second(amount: int) -> int:
        return max(0, amount) * NS_PER_SECOND // (new.time_ns - old.time_ns)

    written = format_bytes(per_second(new.source_offset - old.source_offset))
    applied = format_bytes(per_second(new.applied_offset - old.applied_offset))
    return f"Redis writes {written}/s, raftcache applies {applied}/s ({per_second(new.writes - old.writes):,} writes/s)"
