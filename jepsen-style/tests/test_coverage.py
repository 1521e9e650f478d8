"""A default run reaches the faults that matter most, and a run that has done too little does not pass."""

import json
from collections import Counter
from itertools import islice
from pathlib import Path

import pytest

from faults import doctor, matrix
from faults.history import Op, Status
from faults.matrix import OPENING, Request, schedule
from faults.nemeses import NEMESES
from faults.report.facts import NemesisEvent, RunFacts
from faults.runner import CHAOS, NONE, OPERATIONS_MIN, Plan, check_coverage

ALL = [NONE, *NEMESES, CHAOS]
FAULT = NemesisEvent(100, 200, "kill-one", "n1")


def reads(count: int, *, start_ns: int = 150, status: Status = "ok") -> list[Op]:
    return [Op(1, "x", "read", None, None, start_ns, start_ns + 1, status)] * count


@pytest.mark.parametrize("seed", range(5))
def test_default_runs_begin_alike_and_leave_no_nemesis_out(seed: int) -> None:
    """The first run must kill, pause and partition, and every nemesis gets a workload with which it can run."""
    runs = list(islice(schedule(Request(1, [], [], seed, 3, Path()), ALL), 2 * len(ALL)))
    names = [nemesis for _, nemesis, _ in runs]
    assert {"kills", "pauses", "partitions"} == {*NEMESES[names[0]].reaches}
    assert {name for _, name, _ in OPENING} <= {*names[: 2 * len(OPENING)]}
    assert sorted(ALL) == sorted(names[: len(ALL)]) == sorted(names[len(ALL) :])
    assert all(NEMESES[name].workload in ("", workload) for workload, name, _ in runs if name in NEMESES)


def test_only_what_was_chosen_is_run() -> None:
    """The opening adds no workload, nemesis or split to a command that repeats a run."""
    request = Request(1, ["bank"], ["lost-write"], 1, 3, Path())
    assert {("bank", "lost-write", False)} == set(islice(schedule(request, request.nemeses), 5))


def test_a_run_needs_enough_successful_operations_under_faults() -> None:
    """Operations that failed, or came before the first fault, do not count."""
    too_few = reads(OPERATIONS_MIN - 1) + reads(1, start_ns=50) + reads(1, status="fail") + reads(1, status="info")
    assert "unknown" == check_coverage("kill-one", too_few, [FAULT], Counter(kills=1)).kind
    assert "ok" == check_coverage("kill-one", too_few + reads(1), [FAULT], Counter(kills=1)).kind


def test_a_run_needs_its_faults() -> None:
    """Only the nemesis `none` passes without one."""
    history, counts = reads(OPERATIONS_MIN), Counter(pauses=1, partitions=1)
    assert "ok" == check_coverage(NONE, history, [], counts).kind
    assert "unknown" == check_coverage(CHAOS, history, [], counts).kind
    assert "the run had no kills" == check_coverage("kill-pause-partition", history, [FAULT], counts).reason


def test_no_nemesis_passes_without_proof_of_its_fault() -> None:
    """It is not enough that the nemesis was entered and left."""
    history = reads(OPERATIONS_MIN)
    assert [] == [name for name in NEMESES if check_coverage(name, history, [FAULT], Counter(faults=1)).ok]


@pytest.mark.parametrize(
    ("lacking", "idle", "uncovered"),
    [
        ({}, "", {}),
        ({"thin-disk": "needs root"}, "", {"disk-eio": "skipped: needs root"}),
        ({}, "failpoint", {"failpoint": "unknown: coverage: the run had no failpoints"}),
    ],
)
def test_every_nemesis_is_covered_or_the_command_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacking: dict[str, str], idle: str, uncovered: dict[str, str]
) -> None:
    """Each runs although the time is over. One that cannot run, or injects nothing, is reported with the reason."""

    def run(plan: Plan, _: object) -> RunFacts:
        counts = Counter(["operations", "faults"])
        if plan.nemesis in NEMESES and plan.nemesis != idle:
            assert plan.nodes == max(3, NEMESES[plan.nemesis].nodes_min)
            counts.update(NEMESES[plan.nemesis].reaches)
        assert (plan.nodes == 3) == ("partition-ring" in plan.skipped)
        verdicts = [check_coverage(plan.nemesis, reads(OPERATIONS_MIN), [FAULT], counts)]
        return RunFacts(
            workload=plan.workload,
            nemesis=plan.nemesis,
            seed=1,
            config={},
            history=[],
            nemesis_events=[],
            verdicts=verdicts,
            counts=counts,
        )

    monkeypatch.setattr(doctor, "missing", lambda: lacking)
    monkeypatch.setattr(matrix, "run", run)
    monkeypatch.setattr(matrix, "write_overview", lambda *_, **__: None)
    assert (2 if uncovered else 0) == matrix.run_matrix(Request(0, [], [], 1, 3, tmp_path, every=True))
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (uncovered, {*NEMESES, CHAOS} - {*uncovered}) == (summary["not_covered"], {*summary["covered"]})
