"""The checker of TTLs, on histories that are wrong in one way each."""

import pytest

from faults.checkers.expiry import check_expiry
from faults.history import Op
from raftcache.clock import NS_PER_MS


@pytest.mark.parametrize(
    ("sliding", "reads", "reason"),
    [
        (False, {900: 1, 1_000: None}, "none early"),
        (True, {900: 1, 1_800: None}, "none early"),
        (False, {900: 1}, "no key was read both"),
        (False, {980: None}, "expired early"),
        (False, {1_000: None, 1_010: 1}, "came back"),
        (True, {900: 1, 1_700: None}, "early after a read"),
        (False, {40_000: 1}, "outlived"),
    ],
)
def test_each_broken_promise_is_named(sliding: bool, reads: dict[int, int | None], reason: str) -> None:
    """A key with a TTL of one second, and what reads found at which millisecond."""
    history = [Op(0, "k", "write_ttl", {"ttl_ms": 1_000, "sliding": sliding}, None, 0, 5 * NS_PER_MS, "ok")]
    history += [
        Op(0, "k", "read", None, found, at * NS_PER_MS, (at + 5) * NS_PER_MS, "ok") for at, found in reads.items()
    ]
    verdict = check_expiry(history)
    assert (True, reason == "none early") == (reason in verdict.reason, verdict.ok)
