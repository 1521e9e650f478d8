"""Estimates how long unfinished work will take, from how fast its remainder has recently been shrinking."""

from collections import deque
from typing import Final

RATE_SAMPLES: Final = 30
"""The number of samples from which a rate is computed. At one per second, they cover half a minute."""


class WorkHistory:
    """The recent samples of how much of some work remains, in any unit.

    Only the change between samples counts. So work that was already done at the first sample, such as the first 90 % of
    a resumed snapshot, does not inflate the rate.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] = deque(maxlen=RATE_SAMPLES)
        """The monotonic time and the remaining work, oldest first."""

    @property
    def latest(self) -> tuple[int, int] | None:
        """The time and the remaining work of the newest sample, or None if there is none."""
        return self._samples[-1] if self._samples else None

    @property
    def interval_ns(self) -> int:
        """The mean time between two samples, or 0 if there is only one."""
        return (self._samples[-1][0] - self._samples[0][0]) // max(1, len(self._samples) - 1)

    def add(self, now_ns: int, remaining: int) -> None:
        if self._samples and remaining > self._samples[-1][1]:
            self._samples.clear()  # Work that was added says nothing about the rate.
        self._samples.append((now_ns, remaining))

    def seconds_left(self, now_ns: int, remaining: int) -> int | None:
        """Returns the time that the `remaining` work takes at the rate since the oldest sample, rounded up. Returns
        None if there has been no progress since then.
        """
        if not self._samples:
            return None
        since_ns, earlier = self._samples[0]
        if earlier <= remaining:
            return None
        return -(-remaining * (now_ns - since_ns) // ((earlier - remaining) * 10**9))
