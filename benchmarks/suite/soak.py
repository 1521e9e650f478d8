"""A mixed load for a long time, minute by minute: do latencies and memory stay as they were?"""

from collections.abc import Sequence

from benchmarks.load.loader import ConcurrentLoad, run_concurrently
from benchmarks.measure.measurement import Measurement
from benchmarks.measure.statistics import median_of, ratio
from benchmarks.measure.systems import Raftcache
from benchmarks.suite.throughput import KEYS, RESPONSES_KEPT, CheckedLoad, Plan, fill, keys_of, random_requests, take

OUTSTANDING = 32
"""The number of outstanding puts, and also that of outstanding gets."""
LOADS = ("put, soak", "get, soak")
WINDOWS_MIN = 6
"""The fewest windows from which growth is computed, so that each third has two."""


def minutes(system: Raftcache, plan: Plan, count: int) -> None:
    """Runs `count` windows of concurrent puts and gets on 100,000 keys, and records each window as a run.

    The CPU time in each row is that of both loads. A short pause between two windows reads the figures.
    """
    keys = keys_of(KEYS)
    fill(system, keys)
    (leader,), puts = random_requests(system, "put", keys)
    _, gets = random_requests(system, "get", keys)
    shares = [
        ConcurrentLoad(leader, system.put_path, puts, OUTSTANDING),
        ConcurrentLoad(leader, system.get_path, gets, OUTSTANDING),
    ]
    for window in range(1, count + 1):
        pair = [Measurement(load, "loader", system.name, OUTSTANDING, window) for load in LOADS]
        with CheckedLoad(system, pair[0]) as writing, CheckedLoad(system, pair[1]):
            results = run_concurrently(shares, seconds=plan.seconds, keep_responses=RESPONSES_KEPT)
            for measurement, result in zip(pair, results, strict=True):
                take(measurement, result)
            writing.writes = results[0].succeeded
        for measurement in pair:
            plan.record(measurement)


def growth(measurements: Sequence[Measurement]) -> dict[str, float]:
    """Returns the median p99 and memory in the last third of the windows, divided by those in the first. Empty if there
    are too few.
    """
    found: dict[str, float] = {}
    for load in LOADS:
        windows = [each for each in measurements if each.load == load]
        if len(windows) < WINDOWS_MIN:
            return {}
        third = len(windows) // 3
        found["windows"] = len(windows)
        found["seconds"] = sum(each.seconds for each in windows)
        for name, figure in (
            (f"p99 of {load.split(',')[0]}s", [each.p99_us for each in windows]),
            ("anonymous memory", [float(each.anonymous_bytes_max) for each in windows]),
        ):
            grown = ratio(median_of(figure[-third:]), median_of(figure[:third]))
            if grown is not None:
                found[name] = grown
    return found
