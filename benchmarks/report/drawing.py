"""Draws line charts into SVG files with matplotlib."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from xml.etree import ElementTree

Point = tuple[float, float]

LABEL_BOX = {"facecolor": "white", "edgecolor": "none", "pad": 0.5}
"""The background of a point's value, which keeps it readable where the line crosses it."""


@dataclass(frozen=True)
class Line:
    """One line of a chart, with its points from left to right."""

    name: str
    points: Sequence[Point]
    colour: str
    dash: str = "solid"


@dataclass(frozen=True)
class Chart:
    """A line chart. A vertical axis that is not logarithmic begins at 0."""

    title: str
    x_label: str
    y_label: str
    lines: Sequence[Line]
    log_x: bool = True
    log_y: bool = True
    labelled: bool = False
    """Whether each point shows its value and has a tick of its own. Such a chart has one line, and no legend."""


@dataclass(frozen=True)
class NamedTicksChart(Chart):
    """A line chart whose horizontal axis shows texts in place of numbers."""

    x_ticks: Sequence[tuple[float, str]] = ()
    """The position and the text of each tick."""


def write_svg(charts: Sequence[Chart], path: Path) -> None:
    """Draws charts side by side into an SVG file, whose description holds their data.

    Raises: `ImportError` without matplotlib, which `make bench` installs and `make setup` does not.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4.6) if len(charts) == 1 else (3.5 * len(charts), 3.2), layout="constrained")
    for chart, axes in zip(charts, figure.subplots(1, len(charts), squeeze=False)[0], strict=True):
        axes.set(xlabel=chart.x_label, ylabel=chart.y_label)
        axes.set(xscale="log" if chart.log_x else "linear", yscale="log" if chart.log_y else "linear")
        axes.set_title(chart.title, fontsize=11)
        axes.grid(alpha=0.3)
        for line in (line for line in chart.lines if line.points):
            across, up = zip(*line.points, strict=True)
            axes.plot(across, up, marker="o", markersize=4, label=line.name, color=line.colour, linestyle=line.dash)
            if chart.labelled:
                axes.set_xticks(across, [f"{x:g}" for x in across], fontsize=9)
                axes.minorticks_off()
                axes.margins(x=0.1)
                for x, y in line.points:
                    axes.annotate(
                        f"{y:g}", (x, y), xytext=(0, 7), textcoords="offset points", ha="center", bbox=LABEL_BOX
                    )
        if isinstance(chart, NamedTicksChart):
            axes.set_xticks(*zip(*chart.x_ticks, strict=True))
            axes.set_xticks([], minor=True)
            axes.yaxis.set_major_formatter("{x:,.0f}")
        if not chart.log_y:
            axes.set_ylim(0, 1.2 * max((y for line in chart.lines for _, y in line.points), default=1))
        if not chart.labelled:
            axes.legend(loc="upper left", bbox_to_anchor=(1, 1))
    # Without a date and random ids, the same data gives the same file.
    with rc_context({"svg.hashsalt": "raftcache"}):
        figure.savefig(path, format="svg", metadata={"Date": None, "Description": _description(charts)})


def shows(path: Path, charts: Sequence[Chart]) -> bool:
    """Returns whether `write_svg` drew an SVG file from exactly these charts. It does not need matplotlib."""
    return ElementTree.parse(path).findtext(".//{http://purl.org/dc/elements/1.1/}description") == _description(charts)


def _description(charts: Sequence[Chart]) -> str:
    return json.dumps([asdict(chart) for chart in charts])
