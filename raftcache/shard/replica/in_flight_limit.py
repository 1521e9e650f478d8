"""Decides how many batches, which are log entries or read-index rounds, a replica may have in flight.

A low limit makes batches large, which saves CPU time. But a request that finds it reached waits for up to one more
round trip. So the limit grows with the *shortest* recent round trip, as the window of TCP BBR does. The mean would also
grow with the load, and make batches smaller just when CPU time is scarce.
"""

from typing import Final

from raftcache.clock import NS_PER_MS

BATCHES_MAX: Final = 32
"""The limit grows no further. It is half the number of entries by which a follower that serves reads may lag."""
PERIOD_NS: Final = 500_000_000
"""The limit rises at most this often. A busy replica measures hundreds of round trips meanwhile."""


class InFlightLimit:
    """Allows `batches_per_ms` batches for each whole millisecond of the round trip, and at least `batches_min`. A shorter
    round trip is mostly CPU time.
    """

    def __init__(self, *, batches_min: int, batches_per_ms: int) -> None:
        self.batches = self._batches_min = batches_min
        self._batches_per_ms = batches_per_ms
        self._period_ends_ns = 0
        self._lowest = batches_min
        """The limit for the shortest round trip of the current period."""

    def on_round_trip(self, *, began_ns: int, now_ns: int) -> None:
        """Lowers the limit at once, or raises it at the end of a period."""
        round_trip_ms = (now_ns - began_ns) // NS_PER_MS
        batches = max(self._batches_min, min(self._batches_per_ms * round_trip_ms, BATCHES_MAX))
        if now_ns >= self._period_ends_ns:
            self.batches, self._lowest, self._period_ends_ns = self._lowest, batches, now_ns + PERIOD_NS
        self.batches, self._lowest = min(self.batches, batches), min(self._lowest, batches)
