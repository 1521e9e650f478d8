"""The figures that the documents show, from one committed run: a chart, and the table in `docs/proof/performance.md`. Pure.

To publish a new run, commit its JSON to `benchmarks/results/`, name it in `RUN`, and call `make docs`.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from html import escape
from pathlib import Path

from benchmarks.measure.measurement import PEER, PLAIN, Measurement
from benchmarks.measure.statistics import median_of
from benchmarks.report.plots import COLOURS, MIB

WIDTH = 800
TOP = Path(__file__).resolve().parents[2]
RUN = TOP / "benchmarks/results/reference-2026-12-26-etcd-3.5.json"
PAGE = TOP / "docs/proof/performance.md"
CHART = TOP / "docs/images/throughput.svg"
BEGIN, END = "<!-- figures: begin -->\n", "<!-- figures: end -->"
"""The markers around the generated part of the page."""


@dataclass(frozen=True)
class Figure:
    """The definition of one row of the published table: which measurement it shows, and how."""

    workload: str
    load: str
    """The value of `Measurement.load` that the row shows."""
    outstanding: int
    of: Callable[[Measurement], float]
    form: str
    """The format string for the row's values."""


def _rate(measurement: Measurement) -> float:
    return measurement.operations_per_second


def _p99_ms(measurement: Measurement) -> float:
    return measurement.p99_us / 1000


PUT, GET = "put, 100,000 keys", "get, 100,000 keys"
RATES = [
    Figure(f"{name}, {outstanding} outstanding", load, outstanding, _rate, "{:,.0f}/s")
    for name, load in (("put", PUT), ("get", GET))
    for outstanding in (1, 64, 256)
]
FIGURES = [
    *RATES,
    *(
        Figure(
            f"get by lease, {outstanding} outstanding", "get by lease, 100,000 keys", outstanding, _rate, "{:,.0f}/s"
        )
        for outstanding in (1, 64)
    ),
    Figure("batches of 10 puts, 64 outstanding", "batches of 10 puts", 64, _rate, "{:,.0f} puts/s"),
    Figure("batches of 100 puts, 16 outstanding", "batches of 100 puts", 16, _rate, "{:,.0f} puts/s"),
    Figure("p99 latency of a put, 64 outstanding", PUT, 64, _p99_ms, "{:.1f} ms"),
    Figure("p99 latency of a get, 64 outstanding", GET, 64, _p99_ms, "{:.1f} ms"),
    Figure("CPU time of a put, all nodes, 256 outstanding", PUT, 256, lambda each: each.cpu_us, "{:.0f} us"),
    Figure(
        "memory of a node after 400,000 puts",
        "400,000 puts on 100,000 keys",
        16,
        lambda each: each.anonymous_bytes_max / MIB,
        "{:.0f} MiB",
    ),
]
CHARTED = [figure for figure in RATES if figure.outstanding > 1]


@dataclass(frozen=True)
class Compared:
    """A figure of both systems: medians of all runs, and the ratio of each run."""

    figure: Figure
    ours: float
    theirs: float
    ratios: list[float]


def pages() -> dict[Path, str]:
    """Returns the generated files by path: the chart, and the performance page with its table regenerated."""
    run = json.loads(RUN.read_text())
    measurements = [
        Measurement(**{name: value for name, value in each.items() if name != "operations_per_second"})
        for each in run["measurements"]
    ]
    before, _, rest = PAGE.read_text().partition(BEGIN)
    after = rest.partition(END)[2]
    made = table([compare(each, measurements) for each in FIGURES]) + "\n" + origin(run)
    return {
        CHART: chart([compare(each, measurements) for each in CHARTED]),
        PAGE: f"{before}{BEGIN}{made}{END}{after}",
    }


def compare(figure: Figure, measurements: list[Measurement]) -> Compared:
    """Returns one figure for raftcache and etcd. Ratios are taken within each run, because the machine's speed
    varies.
    """
    values: dict[str, dict[int, float]] = {PLAIN: {}, PEER: {}}
    for each in measurements:
        if (each.load, each.outstanding, each.generator) == (figure.load, figure.outstanding, "loader"):
            values[each.system][each.run] = figure.of(each)
    ours, theirs = values[PLAIN], values[PEER]
    return Compared(
        figure, median_of(ours.values()), median_of(theirs.values()), [ours[run] / theirs[run] for run in sorted(ours)]
    )


def table(rows: list[Compared]) -> str:
    """Returns the rows as a Markdown table."""
    lines = ["| workload | raftcache | etcd | ratio | spread of the ratio |", "|---|---|---|---|---|"]
    for row in rows:
        form = row.figure.form
        lines.append(
            f"| {row.figure.workload} | {form.format(row.ours)} | {form.format(row.theirs)} "
            f"| **{_times(median_of(row.ratios))}** | {_times(min(row.ratios))} to {_times(max(row.ratios))} |"
        )
    return "\n".join(lines) + "\n"


def _times(ratio: float) -> str:
    return f"{ratio:.{1 if ratio >= 1 else 2}f}"


def origin(run: dict[str, dict[str, object]]) -> str:
    """Returns Markdown that names the machine, the versions and the command of a run."""
    machine, options = run["machine"], run["options"]
    assert machine["compiled"], "the documents show the compiled build, which is what people install"
    parts = options["parts"]
    assert isinstance(parts, list)
    command = f"--runs {options['runs']} --seconds {options['seconds']:g} --only {' '.join(parts)}"
    return (
        f"{str(machine['date'])[:10]}, {machine['processors']} cores ({machine['model']}), {machine['file_system']}, "
        f"Python {machine['python']}, {str(machine['etcd']).replace(' Version:', '')}, compiled build, commit `{machine['commit']}`:\n\n"
        f'```\nmake bench BENCH_ARGS="{command}"\n```\n'
    )


# --- The chart --------------------------------------------------------------------------------------------------------

LEFT, RIGHT, TOP_MARGIN, BAR, GAP = 160, 180, 56, 20, 16


def chart(rows: list[Compared]) -> str:
    """Returns an SVG bar chart with a pair of bars, raftcache and etcd, for each row."""
    longest = max(row.ours for row in rows)
    height = TOP_MARGIN + len(rows) * (2 * BAR + GAP)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" '
        'font-family="sans-serif" font-size="13" fill="#222">',
        f'<rect width="{WIDTH}" height="{height}" fill="#fff"/>',
        f'<text x="{LEFT}" y="22" font-size="15" font-weight="bold">Operations per second</text>',
        f'<text x="{LEFT}" y="42" fill="#666">three nodes and the load generator on one machine with two cores</text>',
    ]
    for number, row in enumerate(rows):
        at = TOP_MARGIN + number * (2 * BAR + GAP)
        parts.append(f'<text x="{LEFT - 12}" y="{at + BAR + 4}" text-anchor="end">{escape(row.figure.workload)}</text>')
        for system, value in ((PLAIN, row.ours), (PEER, row.theirs)):
            width = round((WIDTH - LEFT - RIGHT) * value / longest)
            parts.append(f'<rect x="{LEFT}" y="{at}" width="{width}" height="{BAR - 2}" fill="{COLOURS[system]}"/>')
            parts.append(f'<text x="{LEFT + width + 6}" y="{at + BAR - 6}">{system} {value:,.0f}</text>')
            at += BAR
    return "\n".join((*parts, "</svg>")) + "\n"
