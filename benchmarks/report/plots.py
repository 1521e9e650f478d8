"""Chooses what the charts of the open-loop and soak benchmarks show."""

from collections.abc import Callable, Sequence

from benchmarks.measure.measurement import PEER, Measurement, Summary
from benchmarks.report.drawing import Chart, Line, Point

COLOURS = {"raftcache": "#1f6fb4", PEER: "#d1495b"}
OTHER_COLOURS = ("#1f6fb4", "#d1495b", "#3a7d44", "#8a5fbf")
DASHES = {"p50": "dotted", "p99": "solid", "p99.9": "dashed"}
LATENCIES_MS: dict[str, Callable[[Summary], float]] = {
    "p50": lambda each: each.p50_us / 1000,
    "p99": lambda each: each.p99_us / 1000,
    "p99.9": lambda each: each.p999_us / 1000,
}
MIB = 1 << 20


def charts(summaries: Sequence[Summary], measurements: Sequence[Measurement]) -> dict[str, Chart]:
    """Returns the charts of the parts that were measured, by name."""
    return {**_open_loop(summaries), **_soak(measurements)}


def _open_loop(summaries: Sequence[Summary]) -> dict[str, Chart]:
    found = {}
    for operation in ("put", "get"):
        mine = [each for each in summaries if each.generator == "open" and each.load.startswith(operation)]
        lines = [
            Line(
                f"{system} {name}",
                [(each.details["offered"], figure(each)) for each in mine if each.system == system],
                COLOURS[system],
                DASHES[name],
            )
            for system in COLOURS
            for name, figure in LATENCIES_MS.items()
        ]
        if mine:
            found[f"openloop-{operation}"] = Chart(
                f"{operation}: latency from the time a call was due, against offered load",
                "calls offered a second",
                "ms",
                lines,
            )
    return found


def _soak(measurements: Sequence[Measurement]) -> dict[str, Chart]:
    windows = [each for each in measurements if each.load.endswith(", soak")]
    if not windows:
        return {}
    latency = [
        Line(operation, _over_time(windows, operation, lambda each: each.p99_us / 1000), colour)
        for operation, colour in zip(("put", "get"), OTHER_COLOURS, strict=False)
    ]
    nodes = sorted(windows[0].anonymous_bytes)
    memory = [
        Line(node, _over_time(windows, "put", lambda each, node=node: each.anonymous_bytes[node] / MIB), colour)  # type: ignore[misc]
        for node, colour in zip(nodes, OTHER_COLOURS, strict=False)
    ]
    return {
        "soak-p99": Chart("soak: p99 of each minute", "minutes", "ms", latency, log_x=False, log_y=False),
        "soak-memory": Chart("soak: anonymous memory of each node", "minutes", "MiB", memory, log_x=False, log_y=False),
    }


def _over_time(windows: Sequence[Measurement], operation: str, figure: Callable[[Measurement], float]) -> list[Point]:
    points, passed = [], 0.0
    for each in windows:
        if each.load.startswith(operation):
            passed += each.seconds / 60
            points.append((passed, figure(each)))
    return points
