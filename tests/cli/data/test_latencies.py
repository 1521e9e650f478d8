"""Percentiles from a fixed amount of memory."""

from hypothesis import given
from hypothesis import strategies as st

from raftcache.cli.data.latencies import LatencyHistogram

LATENCIES = st.lists(st.integers(0, 10**12), min_size=1, max_size=60)


def counted(values: list[int]) -> LatencyHistogram:
    latencies = LatencyHistogram()
    for value in values:
        latencies.add(value)
    return latencies


@given(LATENCIES, st.sampled_from([1.0, 50.0, 99.0, 99.9, 100.0]))
def test_a_percentile_is_never_too_low_and_at_most_a_32nd_too_high(values: list[int], percent: float) -> None:
    """Each percentile is at least the exact one, found by sorting, and at most 1/32 above it."""
    rank = max(1, -(-len(values) * percent // 100))
    exact = sorted(values)[int(rank) - 1]
    found = counted(values).percentile_ns(percent)
    assert exact <= found <= exact + exact / 32 + 1


@given(LATENCIES, LATENCIES)
def test_merged_counts_equal_the_count_of_both(one: list[int], other: list[int]) -> None:
    """Merging the latencies of reads and writes gives the same as counting them together."""
    both, together = counted(one).merged(counted(other)), counted(one + other)
    assert (together.count, together.max_ns) == (both.count, both.max_ns)
    assert together.percentile_ns(99) == both.percentile_ns(99)


def test_every_percentile_of_no_samples_is_zero() -> None:
    """Without samples every percentile is zero, so a run without writes still has a report."""
    assert 0 == LatencyHistogram().percentile_ns(99)
