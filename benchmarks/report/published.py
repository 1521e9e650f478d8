"""The tables and the chart of `make bench`, and their places in the documents.

`make bench-publish` runs this module. It copies the latest results to `REFERENCE`, and writes the documents from
it. A test fails while the documents differ from what `REFERENCE` gives.
"""

import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from benchmarks.measure.measurement import Measurement
from benchmarks.measure.programs import version_in
from benchmarks.measure.statistics import median_of
from benchmarks.overview import results
from benchmarks.overview.results import Results, WorkloadResult
from benchmarks.overview.scorecard import (
    COLLECTION_TARGETS,
    MISSED,
    TARGETS,
    Figure,
    Target,
    busiest_cpu_us,
    cpu_us,
    disk_per_byte,
    median_detail,
    p50_ms,
    p99_ms,
    rate,
    ratios,
    written_per_byte,
)
from benchmarks.overview.workloads import (
    AT_LEADER,
    BY_NAME,
    COLLECTIONS,
    DELAYED,
    ETCD,
    FEW,
    HOT_COMMANDS,
    MANY,
    ON_ONE_ELEMENT,
    ON_VALKEY,
    OVERVIEW,
    RAFTCACHE,
    READS,
    REDIS_PY,
    REPLICATED,
    ROUND_TRIPS,
    VALKEY,
    WITH_LEASES,
    WORKLOADS,
)
from benchmarks.report import many_keys, recovery
from benchmarks.report.drawing import Chart, Line, write_svg
from benchmarks.report.tables import markdown_table

TOP = Path(__file__).resolve().parents[2]
LATEST = TOP / "benchmarks/results/latest.json"
"""The result file that `make bench` writes."""
REFERENCE = TOP / "benchmarks/results/reference.json"
"""The committed result file, from which the documents follow."""
COLD = TOP / "benchmarks/results/cold.json"
"""The committed result file of `make bench-cold`."""
PAGES = (
    TOP / "README.md",
    TOP / "docs/reference/performance.md",
    TOP / "docs/reference/benchmark-conditions.md",
    TOP / "docs/how-to/operations/capacity.md",
)
CHART = TOP / "docs/images/cost-by-size.svg"
BLOCK = re.compile(r"(<!-- figures: (\w+) -->\n).*?(<!-- figures: end -->)", re.DOTALL)
"""A generated part of a page: the opening marker with the name of one of `BLOCKS`, the content, and the closing marker."""
NOTHING = "These figures have not been measured for this version.\n"
BUSY_SHARE_MAX = 0.15
"""The largest share of the machine that other processes, the kernel's among them, may take without a warning."""
HEADLINES = (
    ("gRPC put, 64 in flight", "grpc-put", ETCD),
    ("gRPC get, 64 in flight", "grpc-get", ETCD),
    ("Redis SET, 50 clients", "set-50", REPLICATED),
    ("Redis GET, 50 clients", "get-50", VALKEY),
    ("Redis GET, pipelines of 16", "get-pipelined", VALKEY),
)
"""The rows of the README's table: the title, the workload, and the system to compare with."""


def number(value: float) -> str:
    """Returns a figure with three significant digits, or with two if it is below 1."""
    rounded = float(f"{value:.{3 if value >= 1 else 2}g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{rounded:g}"


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table, or `NOTHING` if there are no rows."""
    body = list(rows)
    return markdown_table(head, body) if body else NOTHING


def _valid(found: Results, *names: str) -> list[tuple[str, WorkloadResult]]:
    """Returns the name and the result of each of these workloads that was measured without problems."""
    return [(name, found[name]) for name in names if name in found and not found[name].problems]


def _median(result: WorkloadResult, system: str, figure: Figure) -> str:
    return number(median_of(map(figure, result.of(system))))


def _rate_and_cpu(result: WorkloadResult, system: str) -> str:
    return f"{_median(result, system, rate)} ({_median(result, system, cpu_us)} µs)" if result.of(system) else ""


def _ratio(result: WorkloadResult, ours: str, theirs: str, figure: Figure = rate) -> str:
    """Returns the median ratio of a figure of two systems with its range, or "" if one of them was not measured."""
    if not (result.of(ours) and result.of(theirs)):
        return ""
    found = ratios(result, figure, ours, theirs)
    return f"**{number(median_of(found))}** ({number(min(found))} to {number(max(found))})"


def targets_table(found: Results) -> str:
    """Returns the table of all targets, each with the earlier figure, the measured one and the verdict."""
    rows = [(target.what, target.before, *_judged(target, found)) for target in TARGETS]
    return _table(("figure", "before", "now", "target", "verdict"), rows)


def collection_targets_table(found: Results) -> str:
    """Returns the table of the targets for collections and job queues, or `NOTHING` if none of those was measured."""
    is_measured = any(each.name in found for each in COLLECTIONS)
    rows = [(target.what, *_judged(target, found)) for target in COLLECTION_TARGETS if is_measured]
    return _table(("figure", "now", "target", "verdict"), rows)


def recovery_table(found: Results) -> str:
    """Returns the table of how long a failover takes."""
    statistics: dict[str, Callable[[Iterable[float]], float]] = {"Median": median_of, "Maximum": max}
    rows = [
        (title, f"{number(statistic(each.seconds for each in result.measurements))} s")
        for _, result in _valid(found, "kill-leader")
        for title, statistic in statistics.items()
    ]
    return _table(("Time from `kill -9` of the leader to the next write", "Result"), rows)


def _judged(target: Target, found: Results) -> tuple[str, str, str]:
    """Returns the cells of a target's measured figure, its limit and its verdict."""
    figure, verdict = target.judge(found)
    return "" if figure is None else number(figure), target.wanted, "**missed**" if verdict == MISSED else verdict


def _database_kind(result: WorkloadResult) -> str:
    """Returns the kind of raftcache's database in a Redis workload, `pinned` or `sharded`."""
    return "pinned" if result.of(RAFTCACHE)[0].details.get("pinned") else "sharded"


def redis_table(found: Results) -> str:
    """Returns the table of the Redis workloads: commands per second, CPU time per command, and the ratios."""
    rows = []
    for name, result in _valid(found, *(each.name for each in WORKLOADS if each.part.startswith("redis"))):
        cells = [_rate_and_cpu(result, system) for system in (RAFTCACHE, VALKEY, REPLICATED)]
        for at, system in enumerate((RAFTCACHE, VALKEY)):
            if BY_NAME[name].write_share:
                share = median_of(each.details["write_share"] for each in result.of(system))
                cells[at] += f", {100 * share:.0f}% writes"
        ratios_shown = [_ratio(result, RAFTCACHE, each) for each in (VALKEY, REPLICATED)]
        rows.append((BY_NAME[name].title, _database_kind(result), *cells, *ratios_shown))
    systems = (RAFTCACHE, "One Valkey", "Replicated Valkey")
    head = ("Commands per second", "Database", *systems, "Ratio to one Valkey", "Ratio to replicated Valkey")
    return _table(head, rows)


def reads_table(found: Results) -> str:
    """Returns the table of Redis reads by default and with leases, beside Valkey."""
    rows = [
        (
            BY_NAME[name].title,
            *(_rate_and_cpu(result, system) for system in (RAFTCACHE, WITH_LEASES, VALKEY)),
            *(_ratio(result, system, VALKEY) for system in (RAFTCACHE, WITH_LEASES)),
        )
        for name, result in _valid(found, *(each.name for each in READS))
    ]
    head = ("Commands per second", "Default", "With leases", "One Valkey", "Default / Valkey", "With leases / Valkey")
    return _table(head, rows)


def hot_key_table(found: Results) -> str:
    """Returns the table of writes to one collection: their rate and CPU time, and both as ratios to SET's."""
    rows = [
        (
            each,
            _rate_and_cpu(result, each),
            *(_ratio(result, each, "SET", figure) if each != "SET" else "" for figure in (rate, cpu_us)),
        )
        for _, result in _valid(found, "hot-writes")
        for each in ("SET", *HOT_COMMANDS)
    ]
    return _table(("Command", "Commands per second", "Throughput relative to SET", "CPU time relative to SET"), rows)


def elements_table(found: Results) -> str:
    """Returns the table of the CPU time of each command on one element, in a small and in a large collection."""
    rows = [
        (
            BY_NAME[name].title,
            *(f"{_median(result, each, cpu_us)} µs" for each in (FEW, MANY)),
            _ratio(result, MANY, FEW, cpu_us),
        )
        for name, result in _valid(found, *(each.name for each in ON_ONE_ELEMENT))
    ]
    return _table(("CPU time per command", FEW, MANY, "Ratio"), rows)


def groups_table(found: Results) -> str:
    """Returns the table of the rate and CPU time of jobs in consumer groups and in a list, beside Valkey."""
    rows = [
        (queue, _rate_and_cpu(result, queue), _rate_and_cpu(result, queue + ON_VALKEY))
        for name, result in _valid(found, "group-jobs", "group-pending")
        for queue in BY_NAME[name].systems
        if not queue.endswith(ON_VALKEY)
    ]
    return _table(("Jobs per second, 50 workers", RAFTCACHE, "Replicated Valkey"), rows)


def whole_collections_table(found: Results) -> str:
    """Returns the table of the commands that read or delete a whole large collection."""
    rows = [
        (
            "HGETALL",
            f"{_median(result, RAFTCACHE, lambda each: 1000 * each.seconds)} ms",
            number(sum(each.details["elections"] for each in result.measurements)),
            f"at most {number(max(each.details['lag_ms_max'] for each in result.measurements))} ms",
        )
        for _, result in _valid(found, "hgetall")
    ]
    rows += [
        (f"DEL of a {each.system.replace('map', 'geospatial index')}", f"{number(1000 * each.seconds)} ms", "", "")
        for _, result in _valid(found, "delete")
        for each in result.measurements
    ]
    return _table((f"Command on {MANY}", "Latency", "Elections", "Longest event loop lag"), rows)


def _comparison_table(found: Results, part: str, head: Sequence[str]) -> str:
    """Returns the table of a part whose workloads compare two systems: both rates and CPU times, and the ratio."""
    rows = [
        (
            BY_NAME[name].title,
            *(_rate_and_cpu(result, each) for each in BY_NAME[name].systems),
            _ratio(result, BY_NAME[name].systems[0], BY_NAME[name].systems[1]),
        )
        for name, result in _valid(found, *(each.name for each in COLLECTIONS if each.part == part))
    ]
    return _table(head, rows)


def pinning_table(found: Results) -> str:
    """Returns the table of GET and SET in a pinned database, and in a sharded one with one shard."""
    return _comparison_table(found, "pinning", ("Commands per second", "Pinned", "Sharded, one shard", "Ratio"))


def jobs_table(found: Results) -> str:
    """Returns the table of the jobs per second of Celery and RQ."""
    return _comparison_table(found, "jobs", ("Jobs per second", RAFTCACHE, "Replicated Valkey", "Ratio"))


def kills_table(found: Results) -> str:
    """Returns the table of what became of the acknowledged jobs while leaders or primaries were killed."""
    counts = ("kills", "acknowledged", "lost", "stuck", "repeated", "restarts")
    rows = [
        (BY_NAME[name].title, each.system, *(f"{each.details[count]:,.0f}" for count in counts))
        for name, result in _valid(found, "celery-kills", "rq-kills")
        for each in result.measurements
    ]
    return _table(("Library", "System", *map(str.capitalize, counts)), rows)


def grpc_table(found: Results) -> str:
    """Returns the table of the gRPC workloads: calls per second, CPU time per call, the ratio, and p99 latencies."""
    valid = _valid(found, *(each.name for each in WORKLOADS if each.part == "grpc" and ETCD in each.systems))
    variants = sorted({each.system for _, result in valid for each in result.measurements} - {RAFTCACHE, ETCD})
    rows = [
        (
            BY_NAME[name].title,
            *(_rate_and_cpu(result, system) for system in (RAFTCACHE, *variants, ETCD)),
            _ratio(result, RAFTCACHE, ETCD),
            *(f"{_median(result, system, p99_ms)} ms" for system in (RAFTCACHE, ETCD)),
        )
        for name, result in valid
    ]
    head = ("Calls per second", RAFTCACHE, *variants, ETCD, "Ratio to etcd", "p99 of raftcache", "p99 of etcd")
    return _table(head, rows)


def delayed_table(found: Results) -> str:
    """Returns the table of the workloads with the delays of production, with a row for each system."""
    rows = [
        (
            BY_NAME[name].title if system == RAFTCACHE else "",
            system,
            _median(result, system, rate),
            *(f"{_median(result, system, figure)} ms" for figure in (p50_ms, p99_ms)),
            *(f"{_median(result, system, figure)} µs" for figure in (cpu_us, busiest_cpu_us)),
        )
        for name, result in _valid(found, *(each.name for each in DELAYED))
        for system in BY_NAME[name].systems
    ]
    head = ("Workload", "System", "Requests per second", "p50", "p99", "CPU time, all servers", "CPU time, busiest")
    return _table(head, rows)


def round_trips_table(found: Results) -> str:
    """Returns the table of the round trips between nodes that a client waits for."""
    rows = [
        (BY_NAME[name].title, *(number(median_detail("round_trips", each)(result)) for each in (AT_LEADER, RAFTCACHE)))
        for name, result in _valid(found, *(each.name for each in ROUND_TRIPS))
    ]
    return _table(("Round trips between nodes", "Client at the leader", "Client at a follower"), rows)


def python_table(found: Results) -> str:
    """Returns the table of the Python clients: calls per second of one thread, and its CPU time per call."""
    rows = [
        (BY_NAME[name].title, _rate_and_cpu(result, RAFTCACHE), _rate_and_cpu(result, REDIS_PY))
        for name, result in _valid(found, "python-get")
    ]
    return _table(("Calls per second", "`Client` with raftcache", "redis-py with one Valkey"), rows)


def _sizes(found: Results) -> list[Measurement]:
    return [sample for _, result in _valid(found, "overwrite") for sample in result.measurements]


def size_table(found: Results) -> str:
    """Returns the table of what overwrites cost at each size of the shard."""
    rows = [
        (
            f"{each.details['megabytes']:,.0f} MB",
            number(rate(each)),
            f"{number(each.cpu_us)} µs",
            number(written_per_byte(each)),
            f"{number(each.details['disk_bytes'] / 1e6)} MB",
            f"{number(each.details['anonymous_bytes'] / 1e6)} MB",
        )
        for each in _sizes(found)
    ]
    head = ("Size of all values", "Puts per second", "CPU time per put", "Write amplification", "Disk space", "Memory")
    return _table(head, rows)


def headline_table(found: Results) -> str:
    """Returns the README's table: the throughput of the most common calls beside that of other systems."""
    rows = [
        (
            f"{title}, sharded"
            if BY_NAME[name].part.startswith("redis") and _database_kind(result) == "sharded"
            else title,
            _median(result, RAFTCACHE, rate),
            f"{theirs}: {_median(result, theirs, rate)}",
            number(median_of(ratios(result, rate, RAFTCACHE, theirs))),
        )
        for title, name, theirs in HEADLINES
        for _, result in _valid(found, name)
    ]
    return _table(("Requests per second", RAFTCACHE, "Compared with", "Ratio"), rows)


def cold_table(_: Results) -> str:
    """Returns the table of `make bench-cold`, which has a result file of its own."""
    found = {(each["load"], each["system"]): each for each in json.loads(COLD.read_text())["workloads"]}
    loads = ("GET", "SET", "pipelined SET", "HGET", "HSET")
    figures = {load: (found[load, RAFTCACHE], found[load, "Kvrocks"]) for load in loads}
    rows = [
        (
            load,
            *(f"{number(each['keys/s'])} ({number(each['CPU us/key'])} µs)" for each in both),
            f"**{number(both[0]['keys/s'] / both[1]['keys/s'])}**",
            *(f"{number(each['hot key, ms'])} ms" for each in both),
        )
        for load, both in figures.items()
    ]
    head = (
        "Keys per second",
        RAFTCACHE,
        "Kvrocks",
        "Ratio",
        "Hot key latency, raftcache",
        "Hot key latency, Kvrocks",
    )
    return _table(head, rows)


def origin(found: Results) -> str:
    """Returns a table with a row for each day, machine and commit, which lists the parts that were measured there."""
    parts: dict[tuple[str, ...], set[str]] = {}
    for name, result in found.items():
        machine = result.machine
        run = (
            str(machine["date"])[:10],
            f"`{machine['commit']}`",
            f"{machine['processors']} cores, {machine['model']}",
            str(machine["file_system"]),
            str(machine["python"]),
            *(version_in(str(machine[program])) or "not used" for program in ("etcd", "valkey")),
        )
        parts.setdefault(run, set()).add(f"`{BY_NAME[name].part}`")
    rows = [(*run, ", ".join(sorted(parts[run]))) for run in sorted(parts)]
    return _table(("Date", "Commit", "CPU", "File system", "Python", "etcd", "Valkey", "Parts"), rows)


def charts(found: Results) -> list[Chart]:
    """Returns the panels of the chart of cost against the size of the shard, or none if that was not measured."""
    panels = (
        ("Bytes written per stored byte", written_per_byte),
        ("CPU time of a put, in microseconds", cpu_us),
        ("Disk space per stored byte", disk_per_byte),
    )
    sizes = _sizes(found)
    return [
        Chart(
            title,
            "MB of values in the shard",
            "",
            [Line(RAFTCACHE, [(each.details["megabytes"], float(f"{figure(each):.3g}")) for each in sizes], "#1f6fb4")],
            log_y=False,
            labelled=True,
        )
        for title, figure in (panels if sizes else ())
    ]


def draw(found: Results, path: Path) -> Path | None:
    """Draws the chart into an SVG file, and returns its path. Without the measurements it removes the file and returns
    None. Raises: `ImportError` without matplotlib.
    """
    path.unlink(missing_ok=True)
    if not (panels := charts(found)):
        return None
    write_svg(panels, path)
    return path


OTHER_BLOCKS: dict[str, Callable[[Results], str]] = {
    "many_keys_restart": lambda _: many_keys.restart_table(),
    "many_keys_peers": lambda _: many_keys.peers_table(),
    "many_keys_memory": lambda _: many_keys.memory_table(),
    "many_keys_speed": lambda _: many_keys.speed_table(),
    "recovery_steps": lambda _: recovery.steps_table(),
    "tested_sizes": lambda _: recovery.tested_sizes_table(),
}
"""The parts that come from the result files of `make bench-many-keys` and `make bench-recovery`."""
BLOCKS: dict[str, Callable[[Results], str]] = {
    "size": size_table,
    "recovery": recovery_table,
    "redis": redis_table,
    "reads": reads_table,
    "grpc": grpc_table,
    "delayed": delayed_table,
    "round_trips": round_trips_table,
    "python": python_table,
    "hot_key": hot_key_table,
    "elements": elements_table,
    "whole_collections": whole_collections_table,
    "pinning": pinning_table,
    "groups": groups_table,
    "jobs": jobs_table,
    "kills": kills_table,
    "cold": cold_table,
    "headlines": headline_table,
    "origin": origin,
    **OTHER_BLOCKS,
}
"""The function that writes each generated part of a page, by the name in its marker. The name `chart` is the image."""


def objections(found: Results) -> list[str]:
    """Returns the reasons why results may not be published: invalid samples, and departures from the method."""
    lines = [f"{name}: {problem}" for name, result in found.items() for problem in result.problems]
    return lines + sorted({f"not comparable: {caveat}" for result in found.values() for caveat in result.caveats})


def report(found: Results) -> str:
    """Returns all tables, the objections and the warnings of a run, for the terminal."""
    only_collections = found and not any(each.name in found for each in OVERVIEW)
    left_out = ("cold", "headlines", "origin", "recovery", *OTHER_BLOCKS)
    tables = [table(found) for name, table in BLOCKS.items() if name not in left_out]
    tables += [NOTHING if only_collections else targets_table(found), collection_targets_table(found)]
    shares = {name: median_of(each.others_cpu_share for each in result.measurements) for name, result in found.items()}
    notes = objections(found) + [
        f"{name}: other processes took {share:.0%} of the machine; repeat it with --only {name}"
        for name, share in shares.items()
        if share > BUSY_SHARE_MAX
    ]
    return "\n".join([*(table.replace("**", "  ") for table in tables if table != NOTHING), *notes])


def filled(page: Path, found: Results) -> str:
    """Returns the text of a page, with its generated parts written from these results."""

    def block(match: re.Match[str]) -> str:
        image = f"![The cost of a put against the size of the shard]({os.path.relpath(CHART, page.parent)})\n"
        content = (image if charts(found) else "") if match[2] == "chart" else BLOCKS[match[2]](found)
        return f"{match[1]}{content}{match[3]}"

    return BLOCK.sub(block, page.read_text())


def pages() -> dict[Path, str]:
    """Returns the text that each page with figures should have, by its path."""
    found = results.load(REFERENCE)
    return {page: filled(page, found) for page in PAGES}


def publish(path: Path) -> None:
    """Makes a result file the reference, and writes the pages and the chart from it. It exits with a message, and
    changes nothing, if the file has no results or there are objections to them. If it has no result of `make bench`, or
    none of `make bench-collections`, the published ones of that command stay.
    """
    found = results.load(path)
    if reasons := objections(found) if found else [f"{path} has no results; run `make bench`"]:
        sys.exit("\n".join(["Nothing was published:", *reasons]))
    earlier = results.load(REFERENCE)
    for workloads in (OVERVIEW, COLLECTIONS):
        if not any(each.name in found for each in workloads):
            found |= {each.name: earlier[each.name] for each in workloads if each.name in earlier}
    results.save(found, REFERENCE)
    draw(found, CHART)
    for page, text in pages().items():
        page.write_text(text)
    print(f"{targets_table(found)}\n{collection_targets_table(found)}")
    print(f"Commit {REFERENCE.relative_to(TOP)}, {CHART.relative_to(TOP)} and the pages.")


if __name__ == "__main__":
    publish(Path(sys.argv[1]) if sys.argv[1:] else LATEST)
