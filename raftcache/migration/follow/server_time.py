"""The clocks of the two sides. They decide when keys expire, so the follower does not use its own time of day."""

from collections.abc import Callable
from dataclasses import dataclass

from raftcache.clock import NS_PER_MS, SystemClock
from raftcache.toolkit.exits import CliError

CLOCK_DIFFERENCE_MS_MAX = 1000
"""Deadlines are times of day, so a TTL is wrong by as much as the clocks of the two sides differ."""

_now_ns = SystemClock().monotonic_ns


@dataclass(frozen=True, slots=True)
class ServerTime:
    """A Unix time that a server has read from its clock, at some moment between two local monotonic times."""

    time_ms: int
    asked_ns: int
    answered_ns: int

    def latest_ms(self) -> int:
        """Returns the latest time that the server's clock may show now."""
        return self.time_ms + (_now_ns() - self.asked_ns) // NS_PER_MS

    def distance_ms(self, other: "ServerTime") -> int:
        """Returns by how much the two clocks differ at least, or 0 if they may agree."""
        ahead_ms = self.time_ms - other.time_ms + (other.asked_ns - self.answered_ns) // NS_PER_MS
        behind_ms = other.time_ms - self.time_ms + (self.asked_ns - other.answered_ns) // NS_PER_MS
        return max(0, ahead_ms, behind_ms)

    def updated(self, later: "ServerTime") -> "ServerTime":
        """Returns `later`, unless it agrees with this reading but is less exact, as after a call that waited for an election."""
        is_less_exact = later.answered_ns - later.asked_ns > self.answered_ns - self.asked_ns
        return self if is_less_exact and not self.distance_ms(later) else later


def read_clock(info: Callable[[], dict[str, str]]) -> ServerTime | None:
    """Returns the time of the server whose INFO the function `info` fetches, or None if that does not tell it."""
    asked_ns, fields = _now_ns(), info()
    return (
        ServerTime(int(fields["server_time_usec"]) // 1000, asked_ns, _now_ns())
        if "server_time_usec" in fields
        else None
    )


def check_clocks(one: ServerTime | None, other: ServerTime | None) -> None:
    """Raises `CliError` if the clocks of the two sides are known to differ too much."""
    if one and other and (distance_ms := one.distance_ms(other)) > CLOCK_DIFFERENCE_MS_MAX:
        raise CliError(
            f"the clocks of Redis and of the cluster differ by {distance_ms / 1000:.1f} s, and so would all TTLs",
            hint="synchronize the clocks, for example with NTP, and start again",
        )
