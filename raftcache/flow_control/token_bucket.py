"""A rate limit that allows bursts."""

from raftcache.clock import NS_PER_SECOND


class TokenBucket:
    """A rate limiter that holds up to `burst` tokens, and gains `per_second` tokens each second. It starts full. The
    caller spends tokens by subtracting from `tokens`.
    """

    def __init__(self, *, burst: int, per_second: int) -> None:
        self.tokens = float(burst)
        self._burst = float(burst)
        self._per_second = per_second
        self._refilled_ns = 0

    def refill(self, now_ns: int, extra: int = 0) -> None:
        """Adds the tokens for the time since the last call, and `extra` more."""
        earned = float(now_ns - self._refilled_ns) * self._per_second / NS_PER_SECOND + extra
        self.tokens = min(self.tokens + earned, self._burst)
        self._refilled_ns = now_ns
