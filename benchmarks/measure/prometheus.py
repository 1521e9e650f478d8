"""A node's /metrics, as numbers."""

from collections.abc import Mapping

from tests.framework.processes.cluster import Node


def parse(text: str) -> dict[str, float]:
    """Parses Prometheus text into the value of each series, by its name with labels."""
    found: dict[str, float] = {}
    for line in text.splitlines():
        if line and not line.startswith("#"):
            name, _, value = line.rpartition(" ")
            found[name] = float(value)
    return found


def fetch(node: Node) -> dict[str, float]:
    """Scrapes a node's `/metrics` with its admin token, and returns the value of each series. Raises: `OSError`."""
    status, text = node.http("/metrics")
    if status != 200:
        raise OSError(f"{node.name} refuses a scrape with status {status}: {text}")
    return parse(text)


def mean_between(before: Mapping[str, float], after: Mapping[str, float], histogram: str) -> float:
    """The mean of what a histogram observed between two scrapes; 0 where it observed nothing."""
    count = after.get(f"{histogram}_count", 0.0) - before.get(f"{histogram}_count", 0.0)
    total = after.get(f"{histogram}_sum", 0.0) - before.get(f"{histogram}_sum", 0.0)
    return total / count if count else 0.0


def percentile_between(
    before: Mapping[str, float], after: Mapping[str, float], histogram: str, share: float
) -> tuple[float, float]:
    """Returns the bounds of the histogram bucket that holds the percentile `share` of the observations between two
    scrapes.

    The percentile is above the first bound and at most the second. Both are 0 if nothing was observed.
    """
    start, end = f'{histogram}_bucket{{le="', '"}'
    bounds = {float(name[len(start) : -len(end)]): name for name in after if name.startswith(start)}
    total = after.get(f"{histogram}_count", 0.0) - before.get(f"{histogram}_count", 0.0)
    lower = 0.0
    for bound, name in sorted(bounds.items()):
        if total and after[name] - before.get(name, 0.0) >= share * total:
            return lower, bound
        lower = bound
    return 0.0, 0.0
