"""Checks that the rules that excuse another project's failed tests excuse nothing else."""

import pytest

from tests.redis_suites.verdicts import Result, judged


@pytest.mark.parametrize(
    ("message", "outcome"),
    [
        ("unknown command 'lolwut', with args beginning with: 'a'", "left out"),
        ("unknown command 'lpush', with args beginning with: 'a'", "failed"),
        ("unknown subcommand 'PAUSE'. Try CLIENT HELP.", "left out"),
        ("DUMP command doesn't exist in Redis commands", "left out"),
        ("unknown command 'SETEX', with args beginning with: 'a'", "failed"),
        ("unknown command 'HELLO', with args beginning with: '3'", "failed"),
        ("unknown subcommand 'LOAD'. Try SCRIPT HELP.", "failed"),
        ("assert None == b'1'", "failed"),
    ],
)
def test_only_a_command_that_is_absent_on_purpose_excuses_a_failure(message: str, outcome: str) -> None:
    """A failure is excused only by a command that is unsupported on purpose, not by a missing SETEX or a lost write."""
    assert outcome == judged(Result("test_x", "failed", message)).outcome
