"""Idempotency keys under the faults of the simulator, and the broken builds that its invariants must catch."""

import pytest

from tests.simulation.search import assert_caught, assert_passes_with
from tests.simulation.zoo import BUGS
from tests.simulation.zoo_run import SPECIAL_PLANS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "event"), [("keyed splits", "repeats after a split"), ("keyed failovers", "refused by a full table")]
)
def test_a_write_with_a_key_is_applied_once(plan: str, event: str) -> None:
    """Repeated writes get their first result while shards are split, leaders change, and tables are full."""
    assert_passes_with({f"idempotency: {event}": 5, "idempotency: repeats": 5}, SPECIAL_PLANS[plan])


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    "bug", ["idempotency_key_not_looked_up", "full_table_forgets_keys", "idempotency_keys_not_copied"]
)
def test_broken_idempotency_keys_are_caught(bug: str) -> None:
    """Each deliberate bug in idempotency keys applies a write twice."""
    assert_caught(bug, SPECIAL_PLANS[BUGS[bug].habitat], by="idempotency: applied twice")
