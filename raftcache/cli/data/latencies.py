"""A latency histogram whose memory does not grow with the number of samples.

As in HdrHistogram, each power of two is split into 32 buckets, so a percentile is at most 1/32 too high.
"""

from collections import Counter

SUB_BUCKET_BITS = 5


class LatencyHistogram:
    """A histogram of latencies in nanoseconds, with their count and exact maximum."""

    def __init__(self) -> None:
        self._buckets: Counter[int] = Counter()
        self.count = 0
        self.max_ns = 0

    def add(self, latency_ns: int) -> None:
        self._buckets[_bucket_of(latency_ns)] += 1
        self.count += 1
        self.max_ns = max(self.max_ns, latency_ns)

    def merged(self, other: "LatencyHistogram") -> "LatencyHistogram":
        """Returns a new histogram with the samples of this one and of `other`."""
        both = LatencyHistogram()
        both._buckets = self._buckets + other._buckets
        both.count = self.count + other.count
        both.max_ns = max(self.max_ns, other.max_ns)
        return both

    def percentile_ns(self, percent: float) -> int:
        """Returns the latency that `percent` percent of the samples do not exceed, or 0 if there are none."""
        rank, seen = self.count * percent / 100, 0
        for bucket in sorted(self._buckets):
            seen += self._buckets[bucket]
            if seen >= rank:
                return min(_bucket_max_ns(bucket), self.max_ns)
        return self.max_ns


def _bucket_of(latency_ns: int) -> int:
    """Returns a latency's bucket: its binary exponent and leading bits, so that buckets sort by latency."""
    assert latency_ns >= 0, latency_ns
    shift = max(0, latency_ns.bit_length() - SUB_BUCKET_BITS - 1)
    return (shift << (SUB_BUCKET_BITS + 1)) | (latency_ns >> shift)


def _bucket_max_ns(bucket: int) -> int:
    shift, leading = bucket >> (SUB_BUCKET_BITS + 1), bucket & ((2 << SUB_BUCKET_BITS) - 1)
    return ((leading + 1) << shift) - 1
