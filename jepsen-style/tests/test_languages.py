"""Short runs of the scenario of `make languages` with plain stubs, and canaries for its verdicts."""

from dataclasses import replace
from pathlib import Path

import pytest
import uvloop

from faults.checkers import Verdict, combine
from faults.checkers.watch import check_watch
from faults.history import Op
from faults.languages.load import COUNTER, WATCHED, with_events
from faults.languages.programs import GRPCIO_PROGRAMS, PROGRAMS, Program
from faults.languages.runner import LanguagesPlan, run_languages
from faults.languages.verdicts import check_errors, judge

OTHER_FAULTS = ("partition-leader", "stop-leader", "clients-cut", "split-before-responses")


def outcome(plan: LanguagesPlan) -> Verdict:
    return combine(uvloop.run(run_languages(plan, print)).verdicts)


@pytest.mark.parametrize(
    ("grpc_server", "more_faults"),
    [
        pytest.param("http2", (), marks=pytest.mark.slow),
        pytest.param("http2", OTHER_FAULTS, marks=pytest.mark.long),
        pytest.param("grpcio", OTHER_FAULTS, marks=pytest.mark.long),
    ],
)
def test_plain_stubs_survive_a_failed_node(tmp_path: Path, grpc_server: str, more_faults: tuple[str, ...]) -> None:
    """No call fails with keys, no read fails without them, and only the control counts twice."""
    faults = ("kill-before-responses", "pause-leader", *more_faults)
    verdict = outcome(LanguagesPlan(GRPCIO_PROGRAMS, 1, tmp_path, grpc_server, 600 * len(faults), faults))
    assert verdict.ok, f"{verdict.reason} (everything is in {tmp_path})"


@pytest.mark.parametrize("name", ["nodejs", "go", "ruby"])
def test_a_missing_toolchain_does_not_pass(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """The run names the client that it could not test."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("tests.framework.golang.GO", None)
    verdict = outcome(LanguagesPlan([PROGRAMS["python"], PROGRAMS[name]], 1, tmp_path))
    assert "unknown" == verdict.kind
    assert f"NOT TESTED: {name}" in verdict.reason


@pytest.mark.long
def test_a_driver_that_exits_does_not_pass(tmp_path: Path) -> None:
    """The run ends, and points to the driver's log."""
    verdict = outcome(LanguagesPlan([Program("broken", "stub", lambda _: ["true"])], 1, tmp_path))
    assert "unknown" == verdict.kind
    assert "broken.log" in verdict.reason


@pytest.mark.parametrize(
    ("name", "total", "sent", "kind"),
    [
        ("ruby", 1, 1, "ok"),
        ("ruby", 2, 1, "violation"),
        ("ruby", 1, 2, "violation"),
        ("ruby-control", 2, 1, "ok"),
        ("ruby-control", 1, 1, "unknown"),
    ],
)
def test_only_the_control_may_and_must_count_twice(name: str, total: int, sent: int, kind: str) -> None:
    """A control that counts correctly shows that the faults made no client repeat a write."""
    history = [
        Op(1, COUNTER + name, "increment", 1, total, 1, 2, "ok", node=name),
        Op(2, COUNTER + name, "read", None, total, 3, 4, "ok", node=name),
    ]
    assert [kind] == [each.kind for each in judge(history, [PROGRAMS[name]], sent) if "counter" in each.checker]


def test_only_a_stale_token_excuses_an_error() -> None:
    """The other checkers accept any failed call."""
    extra = {"reason": "FENCED", "error": ""}
    fenced = Op(1, "k", "guarded_write", {"stale": True}, None, 1, 2, "fail", node="python", extra=extra)
    ops = fenced, replace(fenced, argument={"stale": False}), replace(fenced, extra=extra | {"reason": None})
    assert ["ok", "violation", "violation"] == [check_errors([op], PROGRAMS["python"]).kind for op in ops]


@pytest.mark.parametrize("seen", ["123", "23", "13", "1223", "12123", "132"])
def test_a_watch_that_skips_or_repeats_is_caught(seen: str) -> None:
    """The responses that the harness makes of a client's events hide nothing from the checker."""
    writes = [Op(each, WATCHED, "write_pair", each, None, each, each, "ok", revision=each) for each in (1, 2, 3)]
    events = [(WATCHED + half, int(each), each) for each in seen for half in "ab"]
    watch = with_events(Op(0, WATCHED, "watch", None, None, 0, 0, "ok"), events)
    assert ("ok" if seen == "123" else "violation") == check_watch([*writes, watch]).kind
