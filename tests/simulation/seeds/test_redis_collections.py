"""Redis queues and hashes under all faults of the simulator, and the broken builds that their checkers must catch."""

import os
import subprocess
import sys

import pytest

from tests.simulation.run import run
from tests.simulation.search import assert_passes_with
from tests.simulation.workloads.features import REDIS_FEATURES, plan_with
from tests.simulation.zoo import BUGS, broken

SHORT_SEED = 5
OPERATIONS = {"queue": "move", "pop": "pop", "hash": "hincrby", "field": "hpersist"}
"""For each workload, an operation that must succeed."""


@pytest.mark.slow
@pytest.mark.parametrize("feature", ["queue", "pop", "hash"])
def test_collections_keep_their_promises_in_a_short_seed(feature: str) -> None:
    """Redis clients are served amid faults, and their history passes its checkers."""
    tally = assert_passes_with(
        {f"Redis {OPERATIONS[feature]}: ok"}, lambda seed: plan_with(seed, feature), first_seed=SHORT_SEED
    )
    assert "Redis histories that could not be judged" not in tally


@pytest.mark.long
@pytest.mark.parametrize("feature", REDIS_FEATURES)
def test_collections_keep_their_promises(feature: str) -> None:
    """No element is lost or doubled, no field goes back, and no page is orphaned, whatever fails."""
    assert_passes_with({f"Redis {OPERATIONS[feature]}: ok"}, lambda seed: plan_with(seed, feature), seeds_min=12)


@pytest.mark.long
def test_redis_clients_see_one_history_whatever_the_hash_seed() -> None:
    """A seed with each Redis workload gives the same trace hash in interpreters with different hash seeds."""
    program = (
        "from tests.simulation.run import run; from tests.simulation.workloads.features import plan_with\n"
        f"print([run(3, plan_with(3, feature)).trace_hash for feature in {[*REDIS_FEATURES]}])"
    )
    printed = {
        subprocess.check_output([sys.executable, "-c", program], env=os.environ | {"PYTHONHASHSEED": hash_seed})
        for hash_seed in ("1", "2")
    }
    assert 1 == len(printed), printed


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "checkers"),
    [
        ("move_in_two_commits", {"queue"}),
        ("retried_pop_applied_twice", {"queue"}),
        ("commit_ignores_versions", {"hash", "replies", "pages"}),
        ("page_write_lost", {"hash", "replies", "pages"}),
        ("pages_of_two_versions", {"hash", "replies"}),
        ("field_expires_without_a_commit", {"field"}),
        ("pages_orphaned", {"pages"}),
    ],
)
def test_broken_collections_are_caught(bug: str, checkers: set[str]) -> None:
    """Each deliberate bug in collections is found by a checker of its workload."""
    with broken(bug):
        verdicts = (run(seed, plan_with(seed, BUGS[bug].habitat)) for seed in range(1, 30))
        found = next((verdict.problems for verdict in verdicts if verdict.problems), [])
    assert checkers & {problem.kind for problem in found}, found
