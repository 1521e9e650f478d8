"""`make bench`: how it samples, what it concludes from the samples, and that the documents follow from them."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.load.valkey_benchmark import LoadFailed, parse_report
from benchmarks.measure import machine, programs
from benchmarks.measure.measurement import Measurement
from benchmarks.overview import __main__ as overview
from benchmarks.overview import results
from benchmarks.overview.job_queues import job_outcomes
from benchmarks.overview.results import Results, WorkloadResult
from benchmarks.overview.sampler import Contender, Sampler
from benchmarks.overview.scorecard import (
    COLLECTION_TARGETS,
    INVALID,
    MET,
    MISSED,
    NOT_COMPARABLE,
    NOT_MEASURED,
    TARGETS,
    WITHDRAWN,
)
from benchmarks.overview.shard_size import CheckpointLog
from benchmarks.overview.workloads import BY_NAME, RAFTCACHE, SHARD_MEGABYTES, VALKEY, WORKLOADS
from benchmarks.report import drawing, published

MACHINE: dict[str, object] = {
    "date": "2027-01-02T03:04:05",
    "commit": "abc1234",
    "processors": 2,
    "model": "a processor",
    "file_system": "ext4",
    "python": "3.11.2",
    "compiled": True,
    "etcd": "etcd Version: 3.5.16",
    "valkey": "Valkey server v=9.1.0 sha=30d80890:0 malloc=jemalloc-5.3.0",
}


def sample(system: str, operations: int, run: int = 1, **details: float) -> Measurement:
    """Returns a sample of one second, in which the servers took one second of CPU time."""
    return Measurement("", "", system, 1, run, operations, 1.0, p99_us=1000, cpu_seconds={"n1": 1.0}, details=details)


def overwrites(megabytes: int, operations: int, written_per_byte: float) -> Measurement:
    """Returns a sample of a shard that takes twice its values on disk, and 100 bytes of memory for each key."""
    keys = megabytes * 1000
    return sample(
        RAFTCACHE,
        operations,
        megabytes=megabytes,
        keys=keys,
        written_bytes=written_per_byte * 1024 * operations,
        disk_bytes=2 * 1024 * keys,
        anonymous_bytes=90e6 + 100 * keys,
    )


def whole_run() -> Results:
    """Returns results for all workloads, in which raftcache's first system is half as fast as every other system."""
    found = {
        each.name: [
            sample(name, 2000 if at else 1000, write_share=0.1, round_trips=2 - at, syncs=3)
            for at, name in enumerate(each.systems)
        ]
        for each in WORKLOADS
    }
    found["overwrite"] = list(map(overwrites, SHARD_MEGABYTES, (9000, 6000, 5000, 4500, 4000), (5, 8, 13, 9, 9)))
    found["hgetall"] = [sample(RAFTCACHE, 1, elections=0, lag_ms_max=50)]
    for name in ("celery-kills", "rq-kills"):
        counts = {"kills": 10, "acknowledged": 5000, "stuck": 0, "repeated": 0, "restarts": 0}
        found[name] = [sample(system, 5000, lost=at, **counts) for at, system in enumerate(BY_NAME[name].systems)]
    found["restart"] = [sample(RAFTCACHE, 1, megabytes=3000, listening_cpu_seconds=3.0, serving_cpu_seconds=27.0)]
    return {name: WorkloadResult(MACHINE, samples) for name, samples in found.items()}


def verdicts(found: Results, workload: str) -> list[tuple[float | None, str]]:
    """Returns the figure and the verdict of each target of a workload."""
    return [target.judge(found) for target in (*TARGETS, *COLLECTION_TARGETS) if target.workload == workload]


def test_the_figures_of_a_growing_shard_are_those_that_the_targets_name() -> None:
    """Written bytes are judged at the worst size, and CPU time and memory by their growth from 125 MB to 3 GB."""
    assert [(13, MISSED), (pytest.approx(1.5), MET), (2, MET), (100, MET)] == verdicts(whole_run(), "overwrite")
    assert [(3, MET), (9, MISSED)] == verdicts(whole_run(), "restart")


def test_round_trips_are_judged_where_the_target_says() -> None:
    """SET counts at the leader, and HGET at a follower."""
    assert [[(1, MET)], [(2, MISSED)]] == [verdicts(whole_run(), name) for name in ("trips-set", "trips-hget")]


def test_the_table_with_delays_has_both_latencies_and_the_busiest_server() -> None:
    """The busiest server need not be the first."""
    result = whole_run()["delayed-grpc-put-1"]
    result.measurements[0] = replace(result.measurements[0], p50_us=500, cpu_seconds={"n1": 0.1, "n2": 0.3})
    row = published.delayed_table({"delayed-grpc-put-1": result}).splitlines()[2]
    assert ["1,000", "0.5 ms", "1 ms", "400 µs", "300 µs"] == [cell.strip() for cell in row.split("|")[3:-1]]


def test_a_ratio_is_the_median_of_the_ratios_within_each_run() -> None:
    """A slow run affects both systems alike, so the ratio of the two medians is not what counts."""
    pairs = enumerate([(50, 100), (500, 1000), (60, 600)])
    samples = [
        sample(name, rate, run) for run, pair in pairs for name, rate in zip((RAFTCACHE, VALKEY), pair, strict=True)
    ]
    assert [(0.5, MET)] == verdicts({"get-50": WorkloadResult(MACHINE, samples)}, "get-50")


def test_only_a_valid_measurement_by_the_published_method_meets_a_target() -> None:
    """A figure that is good enough is not called met if it is missing, has an invalid sample, or is from a smoke run."""
    good = whole_run()["get-50"]
    broken = [good.measurements[0], replace(good.measurements[1], problems=["an error reply"])]
    assert [(0.5, MET)] == verdicts({"get-50": good}, "get-50")
    assert {(None, NOT_MEASURED)} == {target.judge({}) for target in TARGETS}
    assert [(None, INVALID)] == verdicts({"get-50": replace(good, measurements=broken)}, "get-50")
    assert [(0.5, NOT_COMPARABLE)] == verdicts({"get-50": replace(good, caveats=["a smoke run"])}, "get-50")


@pytest.mark.parametrize(
    ("arguments", "here", "count"),
    [([], {}, 0), (["--smoke"], {}, 2), (["--runs", "3"], {}, 1), ([], {"compiled": False, "file_system": "tmpfs"}, 2)],
)
def test_a_departure_from_the_method_is_noted(arguments: list[str], here: dict[str, object], count: int) -> None:
    """A smoke run, fewer runs, the interpreted build and a disk in memory each add a caveat."""
    assert count == len(overview.caveats_of(overview.parse_options(arguments), MACHINE | here))


def test_systems_alternate_and_their_samples_are_saved_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The order of the systems reverses from run to run, and the file keeps the results of other workloads."""
    monkeypatch.setattr("os.sync", lambda: None)
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    path = tmp_path / "results.json"
    results.save(whole_run(), path)
    contenders = dict.fromkeys((RAFTCACHE, VALKEY), Contender({}, lambda: sample("", 7)))
    Sampler(tmp_path, path, runs=3).compare(BY_NAME["get-1"], contenders)
    found = results.load(path)
    order = [(1, RAFTCACHE), (1, VALKEY), (2, VALKEY), (2, RAFTCACHE), (3, RAFTCACHE), (3, VALKEY)]
    assert order == [(each.run, each.system) for each in found["get-1"].measurements]
    assert whole_run() == found | {"get-1": whole_run()["get-1"]}


def test_a_skipped_part_loses_its_earlier_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Without etcd, the part that needs it says how to install it, and its targets show as not measured."""
    path = tmp_path / "results.json"
    results.save({name: whole_run()[name] for name in ("get-1", "grpc-put")}, path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(machine, "describe", lambda scratch: MACHINE)
    assert 3 == overview.main(["--only", "grpc", "--output", str(path), "--directory", str(tmp_path)])
    assert ["get-1"] == list(results.load(path))
    printed = capsys.readouterr().out.splitlines()
    assert any("etcd 3.5 is needed, and the path has none. On Debian" in line for line in printed)
    assert [True, True] == [NOT_MEASURED in line for line in printed if "gRPC puts" in line]


@pytest.mark.parametrize(("version", "is_right"), [("3.5.16", True), ("3.4.23", False), ("3.50.1", False)])
def test_a_program_of_another_release_is_refused(monkeypatch: pytest.MonkeyPatch, version: str, is_right: bool) -> None:
    """Only etcd 3.5 is compared with, because 3.4 reads more slowly and would flatter raftcache."""
    monkeypatch.setattr(programs, "first_line", lambda command: f"etcd Version: {version}")
    assert is_right == (not programs.ETCD.problem())


def test_a_wait_is_not_counted_as_a_command() -> None:
    """valkey-benchmark counts SET and WAIT as two requests, which would double the rate of replicated Valkey."""
    text = '"test","rps","p50_latency_ms","p99_latency_ms"\n"SET k v ; WAIT 1 0","5000.00","0.250","2.000"\n'
    report = parse_report(text, waits=True)
    assert (2500, 250, 2000) == (report.per_second, report.p50_us, report.p99_us)
    assert 5000 == parse_report(text, waits=False).per_second
    with pytest.raises(LoadFailed):
        parse_report(text.splitlines()[0], waits=False)


def test_a_cycle_ends_only_with_a_new_checkpoint_of_the_data_shard(tmp_path: Path) -> None:
    """Earlier checkpoints, those of the catalog, and lines that are not yet complete do not count."""
    path = tmp_path / "log"
    catalog, data = (json.dumps({"event": "checkpoint_taken", "shard": shard}) + "\n" for shard in (0, 1))
    path.write_text(data)
    log, seen = CheckpointLog(path), []
    for text in ("", catalog, data[:-5], data[-5:], ""):
        with path.open("a") as file:
            file.write(text)
        seen.append(log.has_new_checkpoint())
    assert [False, False, False, True, False] == seen


def test_every_block_of_the_pages_is_written_from_the_results() -> None:
    """With a whole run, the pages show every workload's figures and the chart, and nothing is left as not measured."""
    readme, performance, conditions, *others = (published.filled(page, whole_run()) for page in published.PAGES)
    text = "".join((readme, performance, conditions, *others))
    assert {*published.BLOCKS, "chart"} == {each[1] for each in published.BLOCK.findall(text)}
    assert published.NOTHING not in text
    assert NOT_MEASURED not in text
    assert "target" not in performance
    cells = [[cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines()]
    assert ["Redis SET, 50 clients, sharded", "1,000", "replicated Valkey: 2,000", "0.5"] in cells
    assert ["GET, 1 client", "sharded", "1,000 (1,000 µs)", "2,000 (500 µs)", "", "**0.5** (0.5 to 0.5)", ""] in cells
    assert "(../images/cost-by-size.svg)" in performance
    assert "`abc1234`" in conditions


def test_the_report_of_a_run_judges_every_target() -> None:
    """The verdicts are shown in the terminal, and on no page."""
    text = published.report(whole_run())
    cells = [[cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines()]
    assert ["SET, 50 clients, over replicated Valkey", "0.66", "0.5", "at least 1", "withdrawn"] in cells
    assert [] == [target.what for target in (*TARGETS, *COLLECTION_TARGETS) if target.what not in text]
    assert NOT_MEASURED not in text


def test_the_published_chart_shows_the_published_run() -> None:
    """The chart was drawn from the committed results, which are fit to be published. Another test checks the pages."""
    found = results.load(published.REFERENCE)
    charts = published.charts(found)
    assert [] == published.objections(found)
    assert drawing.shows(published.CHART, charts) if charts else not published.CHART.exists(), (
        "run `make bench-publish`"
    )


def test_a_smoke_run_is_not_published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Results with a caveat are refused before any file is written."""
    monkeypatch.setattr(published, "REFERENCE", tmp_path / "reference.json")
    monkeypatch.setattr(published, "CHART", tmp_path / "chart.svg")
    monkeypatch.setattr(published, "PAGES", ())
    results.save({"get-1": replace(whole_run()["get-1"], caveats=["a smoke run"])}, tmp_path / "smoke.json")
    with pytest.raises(SystemExit, match="a smoke run"):
        published.publish(tmp_path / "smoke.json")
    assert not published.REFERENCE.exists()


def test_the_targets_for_collections_divide_the_right_figures() -> None:
    """Hot keys are judged by their rate over SET's, sizes by CPU time, and losses where the client's node survives."""
    assert [(0.5, MET), (1, MET), (1, MET), (1, WITHDRAWN)] == verdicts(whole_run(), "hot-writes")
    assert [(2, MET)] == verdicts(whole_run(), "zrank")
    assert [(0.5, MET)] == verdicts(whole_run(), "group-jobs")
    assert [(2, MET)] == verdicts(whole_run(), "group-pending")
    assert [(0.5, MISSED)] == verdicts(whole_run(), "pinned-get")
    assert [(0, MET)] == verdicts(whole_run(), "celery-kills")


def test_a_job_is_lost_only_if_it_was_acknowledged_never_ran_and_is_gone() -> None:
    """A job that the server still holds is stuck, and one that ran without an acknowledgement makes up for no loss."""
    expected = {"acknowledged": 5, "lost": 2, "stuck": 1, "repeated": 1}
    assert expected == job_outcomes({1, 2, 3, 4, 5}, finished=[1, 2, 2, 6], stored={1, 3, 7})


def test_publishing_collections_keeps_the_other_figures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The results of one command replace all its earlier ones, and none of the other command's."""
    monkeypatch.setattr(published, "TOP", tmp_path)
    monkeypatch.setattr(published, "REFERENCE", tmp_path / "reference.json")
    monkeypatch.setattr(published, "CHART", tmp_path / "chart.svg")
    monkeypatch.setattr(published, "PAGES", ())
    results.save({name: whole_run()[name] for name in ("get-1", "hget")}, published.REFERENCE)
    results.save({"rq": whole_run()["rq"]}, tmp_path / "latest.json")
    published.publish(tmp_path / "latest.json")
    assert {"get-1", "rq"} == results.load(published.REFERENCE).keys()
