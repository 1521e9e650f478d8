"""Charts of the open-loop, size and soak benchmarks. `charts` chooses what to draw, and `write_svg` draws it with matplotlib."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.measure.measurement import PEER, Measurement, Summary
from benchmarks.suite.growth import KEY_VALUE_BYTES, VALUE_KEYS

COLOURS = {"raftcache": "#1f6fb4", PEER: "#d1495b"}
OTHER_COLOURS = ("#1f6fb4", "#d1495b", "#3a7d44", "#8a5fbf")
DASHES = {"p50": "dotted", "p99": "solid", "p99.9": "dashed", "put": "solid", "get": "dashed"}
LATENCIES_MS: dict[str, Callable[[Summary], float]] = {
    "p50": lambda each: each.p50_us / 1000,
    "p99": lambda each: each.p99_us / 1000,
    "p99.9": lambda each: each.p999_us / 1000,
}
MIB = 1 << 20

Point = tuple[float, float]


@dataclass(frozen=True)
class Line:
    """One line of a chart, with its points from left to right."""

    name: str
    points: Sequence[Point]
    colour: str
    dash: str = "solid"


@dataclass(frozen=True)
class Chart:
    """A line chart. If `log` is true, both axes are logarithmic."""

    title: str
    x_label: str
    y_label: str
    lines: Sequence[Line]
    log: bool = True


def write_svg(chart: Chart, path: Path) -> None:
    """Draws a chart into an SVG file.

    Raises: `ImportError` without matplotlib, which `make bench` installs and `make setup` does not.
    """
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4.6), layout="constrained")
    axes = figure.subplots()
    scale = "log" if chart.log else "linear"
    axes.set(title=chart.title, xlabel=chart.x_label, ylabel=chart.y_label, xscale=scale, yscale=scale)
    for line in chart.lines:
        if line.points:
            across, up = zip(*line.points, strict=True)
            axes.plot(across, up, marker=".", label=line.name, color=line.colour, linestyle=line.dash)
    if not chart.log:
        axes.set_ylim(bottom=0)
    axes.grid(alpha=0.3)
    figure.legend(loc="outside right upper")
    figure.savefig(path, format="svg")


def charts(summaries: Sequence[Summary], measurements: Sequence[Measurement]) -> dict[str, Chart]:
    """Returns the charts of the parts that were measured, by name."""
    return {**_open_loop(summaries), **_sizes(summaries), **_soak(measurements)}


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


def _sizes(summaries: Sequence[Summary]) -> dict[str, Chart]:
    sized = [each for each in summaries if "value_bytes" in each.details]
    by_keys = [each for each in sized if each.details["value_bytes"] == KEY_VALUE_BYTES]
    by_values = [each for each in sized if each.details["value_bytes"] != KEY_VALUE_BYTES]
    found = {}
    for name, some, across, label in (
        ("keys", by_keys, "keys", f"keys, of {KEY_VALUE_BYTES} bytes each"),
        ("values", by_values, "value_bytes", f"bytes of a value, {VALUE_KEYS:,} keys"),
    ):
        for what, figure, unit in (
            ("throughput", lambda each: each.operations_per_second, "calls a second"),
            ("p99", LATENCIES_MS["p99"], "ms"),
        ):
            if some:
                lines = _by_system(some, across, figure)
                found[f"sizes-{name}-{what}"] = Chart(f"{what} as the data grows, 64 outstanding", label, unit, lines)
    return found


def _by_system(summaries: Sequence[Summary], across: str, figure: Callable[[Summary], float]) -> list[Line]:
    return [
        Line(
            f"{system} {operation}",
            [
                (each.details[across], figure(each))
                for each in summaries
                if each.system == system and each.load.startswith(operation)
            ],
            COLOURS[system],
            DASHES[operation],
        )
        for system in COLOURS
        for operation in ("put", "get")
    ]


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
        "soak-p99": Chart("soak: p99 of each minute", "minutes", "ms", latency, log=False),
        "soak-memory": Chart("soak: anonymous memory of each node", "minutes", "MiB", memory, log=False),
    }


def _over_time(windows: Sequence[Measurement], operation: str, figure: Callable[[Measurement], float]) -> list[Point]:
    points, passed = [], 0.0
    for each in windows:
        if each.load.startswith(operation):
            passed += each.seconds / 60
            points.append((passed, figure(each)))
    return points
