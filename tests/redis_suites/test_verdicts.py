"""Checks that the rules that excuse another project's failed tests excuse nothing else."""

from pathlib import Path

import pytest

from tests.redis_suites.suites import SUITES, files_for_commands
from tests.redis_suites.verdicts import Result, excluded, judged


@pytest.mark.parametrize(
    ("message", "outcome"),
    [
        ("unknown command 'bgsave', with args beginning with: 'a'", "left out"),
        ("unknown command 'lpush', with args beginning with: 'a'", "failed"),
        ("unknown subcommand 'PAUSE'. Try CLIENT HELP.", "left out"),
        ("LASTSAVE command doesn't exist in Redis commands", "left out"),
        ("unknown command 'SETEX', with args beginning with: 'a'", "failed"),
        ("unknown command 'HELLO', with args beginning with: '3'", "failed"),
        ("unknown subcommand 'LOAD'. Try SCRIPT HELP.", "failed"),
        ("assert None == b'1'", "failed"),
    ],
)
def test_only_a_command_that_is_absent_on_purpose_excuses_a_failure(message: str, outcome: str) -> None:
    """A failure is excused only by a command that is unsupported on purpose, not by a missing SETEX or a lost write."""
    assert outcome == judged("redis-py", Result("test_x", "failed", message)).outcome


@pytest.mark.parametrize(
    ("suite", "outcome", "verdict"),
    [
        ("redis-py", "failed", "left out"),
        ("redis-py", "passed", "failed"),
        ("redis-py", "skipped", "skipped"),
        ("rq", "failed", "failed"),
        ("rq", "passed", "passed"),
    ],
)
def test_an_excluded_test_must_fail(suite: str, outcome: str, verdict: str) -> None:
    """A rule that is no longer needed fails the run, and a rule holds only for its own suites."""
    assert verdict == judged(suite, Result("a.py::test_zrangestore_empty_destination[0]", outcome)).outcome


def test_a_rule_with_a_file_holds_only_there() -> None:
    """Two files may have tests of the same name."""
    results = [
        Result(f"tests/{name}.py::Test::test_config_set", "failed") for name in ("test_commands", "test_cluster")
    ]
    assert ["left out", "failed"] == [judged("redis-py-cluster", each).outcome for each in results]


def test_a_file_of_redis_py_is_collected_unless_it_is_listed(tmp_path: Path) -> None:
    """A file that a later release adds is not overlooked."""
    for name in ("conftest", "test_hash", "test_new", "test_retry", "test_search_result"):
        (tmp_path / f"{name}.py").touch()
    assert ["./test_hash.py", "./test_new.py"] == files_for_commands(tmp_path, ".")


def test_only_unreliable_tests_are_not_started() -> None:
    """Otherwise nobody would learn that an excluded test has begun to pass."""
    reasons = [reason for suite in SUITES for reason in excluded(suite, unreliable=True).values()]
    assert {"depends on speed", "fails against Redis too"} == {reason[:23].partition(":")[0] for reason in reasons}
