"""The charts show what was measured."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.measure.measurement import Measurement, summarise
from benchmarks.report.drawing import Chart, Line, shows, write_svg
from benchmarks.report.plots import charts


def point(load: str, system: str, generator: str = "loader", run: int = 1, **details: float) -> Measurement:
    return Measurement(
        load,
        generator,
        system,
        64,
        run,
        operations=100,
        seconds=60.0,
        p50_us=1.0,
        p99_us=2.0,
        p999_us=3.0,
        anonymous_bytes={"n1": 10, "n2": 20, "n3": 30},
        details=details,
    )


def test_each_part_has_its_charts() -> None:
    """Every measurement is a point, and a part that was not run has no chart."""
    measurements = [
        *(
            point(f"put, {rate} offered", name, "open", offered=rate)
            for rate in (1, 2)
            for name in ("raftcache", "etcd")
        ),
        *(point(load, "raftcache", run=run) for run in (1, 2, 3) for load in ("put, soak", "get, soak")),
    ]
    found = charts(summarise(measurements), measurements)
    points = {name: sum(len(line.points) for line in chart.lines) for name, chart in found.items()}
    assert {
        "openloop-put": 2 * 2 * 3,
        "soak-p99": 2 * 3,
        "soak-memory": 3 * 3,
    } == points
    assert {} == charts(summarise([point("put, one key", "raftcache")]), [])


@pytest.mark.long
@pytest.mark.parametrize("log", [True, False])
def test_a_chart_is_drawn_with_the_lines_that_have_points(tmp_path: Path, log: bool) -> None:
    """A system that was not measured has no entry in the legend, and the file tells from which data it was drawn."""
    lines = [Line("measured", [(1, 10), (10, 1000)], "#1f6fb4"), Line("absent", [], "#d1495b")]
    chart, path = Chart("title", "x", "y", lines, log_x=log, log_y=log), tmp_path / "chart.svg"
    write_svg([chart], path)
    # matplotlib puts a comment before each text that it draws.
    assert "<!-- measured -->" in path.read_text()
    assert "<!-- absent -->" not in path.read_text()
    assert shows(path, [chart])
    assert not shows(path, [replace(chart, lines=lines[:1])])
