"""A default run reaches the faults that matter most, and a run that has done too little does not pass."""

from collections import Counter
from itertools import islice
from pathlib import Path

import pytest

from faults.history import Op, Status
from faults.matrix import OPENING, Request, schedule
from faults.nemeses import NEMESES
from faults.report.facts import NemesisEvent
from faults.runner import CHAOS, NONE, OPERATIONS_MIN, check_coverage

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
    assert {name for name, each in NEMESES.items() if each.reaches} <= {*names[: 2 * len(OPENING)]}
    assert sorted(ALL) == sorted(names[: len(ALL)]) == sorted(names[len(ALL) :])
    assert all(NEMESES[name].workload in ("", workload) for workload, name, _ in runs if name in NEMESES)


def test_only_what_was_chosen_is_run() -> None:
    """The opening adds no workload, nemesis or split to a command that repeats a run."""
    request = Request(1, ["bank"], ["lost-write"], 1, 3, Path())
    assert {("bank", "lost-write", False)} == set(islice(schedule(request, request.nemeses), 5))


def test_a_run_needs_enough_successful_operations_under_faults() -> None:
    """Operations that failed, or came before the first fault, do not count."""
    too_few = reads(OPERATIONS_MIN - 1) + reads(1, start_ns=50) + reads(1, status="fail") + reads(1, status="info")
    assert "unknown" == check_coverage("kill-one", too_few, [FAULT], Counter()).kind
    assert "ok" == check_coverage("kill-one", too_few + reads(1), [FAULT], Counter()).kind


def test_a_run_needs_its_faults() -> None:
    """Only the nemesis `none` passes without one."""
    history, counts = reads(OPERATIONS_MIN), Counter(pauses=1, partitions=1)
    assert "ok" == check_coverage(NONE, history, [], counts).kind
    assert "unknown" == check_coverage(CHAOS, history, [], counts).kind
    assert "the run had no kills" == check_coverage("kill-pause-partition", history, [FAULT], counts).reason
