"""Redis queues, consumer groups and hashes under all faults of the simulator, and the broken builds that their checkers must catch."""

import os
import re
import subprocess
import sys

import pytest

from faults.scenarios.consumer_groups import WAKE_UPS
from faults.scenarios.queues import HANDOFFS
from tests.simulation.faults.plan import targeted
from tests.simulation.run import run
from tests.simulation.search import assert_passes_with
from tests.simulation.workloads.database_pipelines import CHECKED
from tests.simulation.workloads.features import REDIS_FEATURES, plan_with
from tests.simulation.zoo import BUGS, broken

SHORT_SEED = 5
EVENTS = {
    "queue": {"Redis move: ok", HANDOFFS},
    "pop": {"Redis pop: ok"},
    "groups": {"Redis ack: ok", WAKE_UPS},
    "hash": {"Redis hincrby: ok"},
    "field": {"Redis hpersist: ok"},
    "reads": {"Redis reads: ok"},
}
"""For each workload, what must happen in its runs."""


@pytest.mark.slow
@pytest.mark.parametrize("feature", ["queue", "pop", "groups", "hash"])
def test_collections_keep_their_promises_in_a_short_seed(feature: str) -> None:
    """Redis clients are served amid faults, and their history passes its checkers."""
    tally = assert_passes_with(EVENTS[feature], lambda seed: plan_with(seed, feature), first_seed=SHORT_SEED)
    assert "Redis histories that could not be judged" not in tally


@pytest.mark.long
@pytest.mark.parametrize("feature", REDIS_FEATURES)
def test_collections_keep_their_promises(feature: str) -> None:
    """No element is lost or doubled, no field goes back, and no page is orphaned, whatever fails."""
    assert_passes_with(EVENTS[feature], lambda seed: plan_with(seed, feature), seeds_min=12)


@pytest.mark.slow
def test_pipelines_over_two_databases_keep_their_order() -> None:
    """Amid faults, each write takes effect once, and in the database that was selected for it."""
    assert_passes_with({CHECKED}, lambda seed: plan_with(seed, "databases"), first_seed=SHORT_SEED)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_build_that_mixes_up_databases_is_caught() -> None:
    """It merges the writes of both databases into a request for one of them."""
    with broken("databases_share_a_queue"):
        verdicts = (run(seed, plan_with(seed, "databases")) for seed in range(SHORT_SEED, SHORT_SEED + 10))
        found = next((verdict.problems for verdict in verdicts if verdict.problems), [])
    assert "databases" in {problem.kind for problem in found}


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
        ("cut_pipeline_repeated", {"replies", "queue"}),
        ("commit_ignores_versions", {"hash", "replies", "pages"}),
        ("page_write_lost", {"hash"}),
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


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "reason"),
    [
        ("delivery_not_pending", "nobody has acknowledged it"),
        ("entry_delivered_twice", "from waiting twice"),
        ("ack_not_stored", "from working twice|in working after it had left"),
        ("doubt_reported_as_refusal", "was refused, and has taken effect"),
        ("one_group_woken", "missed its wake-up"),
        ("waiters_not_registered_again", "missed its wake-up"),
    ],
)
def test_each_check_of_consumer_groups_catches_its_bug(bug: str, reason: str) -> None:
    """Each promise of consumer groups has a broken build, for which the checker names that promise."""
    with broken(bug):
        problems = (each for seed in range(3, 30) for each in run(seed, targeted(seed, "groups")).problems)
        assert any(re.search(reason, problem.text) for problem in problems)


@pytest.mark.long
@pytest.mark.interpreted
def test_combined_write_that_applies_twice_is_caught() -> None:
    """So the seeds reach calls in doubt that hold the pushes of several clients."""
    with broken("combined_write_applied_twice"):
        problems = (each for seed in range(1, 100) for each in run(seed, targeted(seed, "pop")).problems)
        assert any(problem.kind == "queue" for problem in problems)
