"""A clock for tests that moves only when it is told to."""

from raftcache.clock import NS_PER_MS


class ManualClock:
    """A monotonic clock and a wall clock that a test advances by hand, together or separately."""

    __slots__ = ("_monotonic_ns", "_wall_ns")

    def __init__(self, *, monotonic_ns: int = 0, wall_ms: int = 1_700_000_000_000) -> None:
        assert monotonic_ns >= 0, monotonic_ns
        self._monotonic_ns = monotonic_ns
        # Kept in nanoseconds, so that a thousand advances of 1 us add up to 1 ms.
        self._wall_ns = wall_ms * NS_PER_MS

    def monotonic_ns(self) -> int:
        return self._monotonic_ns

    def wall_us(self) -> int:
        return self.wall_ms() * 1000

    def wall_ms(self) -> int:
        return self._wall_ns // NS_PER_MS

    def advance_ns(self, duration_ns: int) -> None:
        """Advances both the monotonic and the wall clock."""
        assert duration_ns >= 0, f"monotonic time does not go back: {duration_ns}"
        self._monotonic_ns += duration_ns
        self._wall_ns += duration_ns

    def advance_ms(self, duration_ms: int) -> None:
        """Advances both the monotonic and the wall clock."""
        self.advance_ns(duration_ms * NS_PER_MS)

    def jump_wall_ms(self, difference_ms: int) -> None:
        """Sets only the wall clock forward or back."""
        self._wall_ns += difference_ms * NS_PER_MS
