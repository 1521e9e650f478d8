"""The checkers of leases and locks: a good history each, and a canary for each rule."""

import pytest

from faults.checkers.leases import check_leases, check_locks
from faults.history import Json, Op


def at(ms: int, op: str, result: Json = None, **argument: int) -> Op:
    key = "count" if op.startswith("guarded") else "k"
    return Op(ms, key, op, {"ttl_ms": 100, **argument}, result, ms * 10**6, (ms + 1) * 10**6, "ok", index=ms)


LEASE = [at(0, "grant", 7), at(50, "keep_alive"), at(60, "read", [True, True])]
LOCK = [
    at(0, "lock", {"lease": 1, "holder": 1}),
    at(10, "lock", {"lease": 2, "holder": 1}),
    at(20, "guarded_write", token=1, count=1),
    at(50, "revoke", lease=1),
    at(60, "read", {"lease": 2, "holder": 2}),
    at(70, "guarded_write", token=2, count=2),
]


def test_good_histories_pass_and_empty_ones_do_not() -> None:
    """A revoked lease may end at once."""
    assert check_leases([*LEASE, at(150, "read", [False])]).ok
    assert check_leases([*LEASE, at(70, "revoke"), at(80, "read", [False])]).ok
    assert check_locks(LOCK).ok
    assert "unknown" == check_leases(LEASE).kind == check_locks(LOCK[:3]).kind


@pytest.mark.parametrize(
    ("history", "words"),
    [
        ([*LEASE, at(140, "read", [False])], "ended early"),
        ([*LEASE, at(160, "read", [False, True])], "one of its keys"),
        ([*LEASE, at(160, "read", [False]), at(170, "keep_alive")], "came back"),
        ([*LEASE, at(60_000, "read", [True])], "outlived"),
        ([*LOCK, at(40, "read", {"lease": 2, "holder": 2})], "still lived"),
        ([*LOCK, at(80, "read", {"lease": 0, "holder": 1})], "went back"),
        ([*LOCK, at(80, "guarded_write", token=1, count=3)], "passed the fence"),
        ([*LOCK, at(80, "guarded_write", token=3, count=2)], "was lost"),
    ],
)
def test_a_broken_history_is_caught(history: list[Op], words: str) -> None:
    """Each wrong lease or lock history is reported with the rule that it breaks."""
    verdict = (check_leases if history[0].op == "grant" else check_locks)(history)
    assert "violation" == verdict.kind
    assert words in verdict.reason
