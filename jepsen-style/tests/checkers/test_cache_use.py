"""The checkers, on histories with reads from the caches of clients."""

import pytest

from faults.checkers import combine, judge
from faults.checkers.client_cache import HITS_MIN, RECALLS_MIN
from faults.history import Op


@pytest.mark.parametrize(
    ("last_value", "hits", "recalls", "kind"),
    [
        (2, HITS_MIN, RECALLS_MIN, "ok"),
        (1, HITS_MIN, RECALLS_MIN, "violation"),
        (2, HITS_MIN - 1, RECALLS_MIN, "unknown"),
        (2, HITS_MIN, RECALLS_MIN - 1, "unknown"),
    ],
)
def test_hits_must_be_current_and_numerous(last_value: int, hits: int, recalls: int, kind: str) -> None:
    """One stale hit is a violation, and a history with too few hits or recalls does not pass."""
    history = [Op(0, "k", "write", n, None, 10 * n, 10 * n + 5, "ok", index=n, revision=n) for n in (1, 2)]
    history.append(Op(1, "k", "read", None, 2, 30, 35, "ok", extra={"cache": "miss", "recalls": recalls}))
    for n, value in enumerate([2] * (hits - 1) + [last_value], 4):
        history.append(Op(n, "k", "read", None, value, 10 * n, 10 * n + 5, "ok", extra={"cache": "hit"}))
    assert kind == combine(judge(history)).kind
