"""Checks that the benchmark of large calls gives a time only to a call that did what Valkey did."""

import pytest
from hiredis import ReplyError

from benchmarks.heavy.large_calls import CallResult, Run, judge


@pytest.mark.parametrize(
    ("reply", "data", "outcome"),
    [
        (b"OK", "after", "ok"),
        (b"other", "after", "WRONG"),
        (b"OK", "before", "WRONG"),
        (ReplyError("ERR too large"), "before", "refused"),
        ([ReplyError("ERR too large")], "after", "WRONG"),
        (ReplyError("UNCERTAIN no response"), "after", "no result"),
        (ConnectionResetError("closed"), "before", "no result"),
        (ConnectionResetError("closed"), "half", "WRONG"),
    ],
)
def test_call_is_judged_by_its_replies_and_its_effect(reply: object, data: str, outcome: str) -> None:
    """A refusal must have no effect, and a call without a result must have all of its effect or none."""
    result = CallResult(valkey_seconds=1)
    judge(result, run=Run(2, [reply], [data]), expected=Run(1, [b"OK"], ["after"]), checked_before=["before"])
    assert (outcome, 2 if outcome == "ok" else None) == (result.outcome, result.seconds)
