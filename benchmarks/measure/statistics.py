"""Statistics of a run: percentiles, medians, ratios. Pure."""

from collections.abc import Iterable, Sequence
from statistics import median


def percentile(ordered: Sequence[int], share: float) -> int:
    """Returns the percentile `share` (0 to 1) of sorted values by nearest rank, or 0 if there are none."""
    assert 0 < share <= 1, f"{share} is no share"
    if not ordered:
        return 0
    rank = -(-len(ordered) * share // 1)
    return ordered[min(len(ordered), max(1, int(rank))) - 1]


def median_of(values: Iterable[float]) -> float:
    """Returns the median, or 0 if there are no values."""
    found = list(values)
    return median(found) if found else 0.0


def ratio(ours: float, theirs: float) -> float | None:
    """Returns `ours / theirs`, or None if `theirs` is 0."""
    return ours / theirs if theirs else None


def spread(values: Iterable[float]) -> float:
    """Returns the difference between the largest and the smallest value, as a share of the median."""
    found = list(values)
    middle = median_of(found)
    return (max(found) - min(found)) / middle if middle else 0.0
