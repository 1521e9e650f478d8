"""Keys with a TTL under all faults of the simulator, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.faults.plan import reading_at_followers, targeted
from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.workloads.features import plan_with


@pytest.mark.slow
def test_nothing_expires_early_and_nothing_comes_back() -> None:
    """Expiry keeps its invariants while clocks jump and drift, and leaders crash and pause."""
    assert_passes_with({"expired keys missed": 21}, lambda seed: plan_with(seed, "ttl"), seeds_min=4)


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        ("time_by_wall_clock", "expired early"),
        ("expired_by_estimate", "expired by the log"),
    ],
)
def test_broken_expiry_is_caught(bug: str, invariant: str) -> None:
    """Each deliberate bug in expiry violates the expected invariant."""
    assert_caught(bug, lambda seed: plan_with(seed, "ttl"), by=invariant, first_seed=13)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_renewal_that_is_not_logged_is_caught() -> None:
    """A build whose reads do not log the renewal of a sliding TTL lets a key expire early."""
    assert_caught("renewal_not_logged", reading_at_followers, by="expired early")


@pytest.mark.slow
def test_every_key_is_removed_although_the_expiry_index_is_damaged() -> None:
    """Each kind of damage occurs."""
    events = [f"{harm} expiry segments" for harm in ("flipped", "lost", "outdated")]
    assert_passes_with(events, lambda seed: targeted(seed, "expiry index"))


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "first_seed"),
    [
        ("renewed_entry_dropped", 1),
        ("expiry_segment_not_verified", 2),
        ("expiry_segments_not_counted", 3),
        ("scrub_ignores_expiry_index", 9),
    ],
)
def test_broken_expiry_index_is_caught(bug: str, first_seed: int) -> None:
    """Each of these builds leaves expired keys behind."""
    assert_caught(bug, lambda seed: targeted(seed, "expiry index"), by="convergence", first_seed=first_seed)


@pytest.mark.long
@pytest.mark.interpreted
def test_a_loaded_state_without_an_expiry_index_is_caught() -> None:
    """Even a follower must know its keys with a TTL, because it may become the leader."""
    assert_caught(
        "expiry_index_not_rebuilt", lambda seed: targeted(seed, "expiry index"), by="expiry index", first_seed=14
    )
