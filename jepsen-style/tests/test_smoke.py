"""Real nodes, killed, paused and cut off for a few seconds each, and what the clients saw. `make jepsen` is the long version."""

from pathlib import Path

import pytest

from faults import doctor
from faults.campaigns.results import READS
from faults.checkers.collections.queues import LOST
from faults.checkers.linearizability.models import expectation
from faults.history import read_history
from faults.nemeses.shortage import COLD_READS
from faults.runner import Plan, outcome, run
from faults.workloads.redis_lists import WAYS
from tests.framework.resources import NotTested, small_disk

SECONDS = 10.0
SEED = 20_261_123


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workload", "nemesis", "grpc_server"),
    [
        pytest.param("register", "kill-leader", "http2", marks=pytest.mark.long),
        ("append", "kill-all", "grpcio"),
        ("counter", "lost-replies", "http2"),
        ("sessions", "partition-leader", "grpcio"),
        pytest.param("client-cache", "pause-leader", "http2", marks=pytest.mark.long),
        pytest.param("set", "partition-in", "http2", marks=pytest.mark.long),
        pytest.param("stale", "pause-leader", "grpcio", marks=pytest.mark.long),
        pytest.param("bank", "failpoint", "http2", marks=pytest.mark.long),
    ],
)
def test_clients_see_nothing_that_must_not_be(tmp_path: Path, workload: str, nemesis: str, grpc_server: str) -> None:
    """The cluster comes back, every key is read, the replicas are equal, and every checker says ok."""
    plan = Plan(workload, nemesis, SEED, SECONDS, tmp_path / "run", grpc_server=grpc_server)
    facts = run(plan, lambda text: None)
    verdict = outcome(facts)
    assert "ok" == verdict.kind, f"{verdict.reason} (seed {SEED}; everything is in {plan.folder})"
    assert facts.counts["ok"] > 0, facts.counts
    assert facts.counts["faults"] > 0, facts.counts
    assert workload != "sessions" or facts.counts["reads served by followers"] > 0, facts.counts
    assert len(facts.history) == len(read_history(plan.folder / "history.jsonl"))
    assert all(expectation(op) for op in facts.history if op.op == "txn"), "or unknown transfers fit anywhere"


@pytest.mark.long
def test_preloaded_keys_are_read_from_every_node(tmp_path: Path) -> None:
    """They outlast the faults of a run, whose seed also turns access control on."""
    facts = run(Plan("register", "kill-all", SEED + 2, SECONDS, tmp_path / "run", keys=2_000), lambda text: None)
    assert ("ok", 3 * 2_000) == (outcome(facts).kind, facts.counts[READS]), outcome(facts).reason


@pytest.mark.slow
@pytest.mark.interpreted
def test_clients_see_it_when_retries_are_applied_twice(tmp_path: Path) -> None:
    """The suite reports a violation if the nodes do not deduplicate retries."""
    plan = Plan("counter", "lost-replies", SEED, SECONDS, tmp_path / "run", bug="no_dedup")
    facts = run(plan, lambda text: None)
    assert "violation" == outcome(facts).kind
    assert "counter" in [each.checker for each in facts.verdicts if each.kind == "violation"]
    assert "What must not happen, and did" in (plan.folder / "report.html").read_text()


@pytest.mark.long
@pytest.mark.parametrize(
    ("nemesis", "bug", "kind"),
    [
        ("kill-leader", "", "ok"),
        ("flaky-links", "", "ok"),
        pytest.param("flaky-links", "no_dedup", "violation", marks=pytest.mark.interpreted),
    ],
)
def test_redis_clients_see_each_write_once(tmp_path: Path, nemesis: str, bug: str, kind: str) -> None:
    """They never retry, so what the bug doubles are the retries of the Redis gateway."""
    facts = run(Plan("redis", nemesis, SEED, 2 * SECONDS, tmp_path / "run", bug=bug), lambda text: None)
    assert kind == outcome(facts).kind, outcome(facts).reason
    assert [kind] == [each.kind for each in facts.verdicts if each.checker == "list"]
    assert {*WAYS} <= {op.extra.get("way") for op in facts.history if op.ok}


@pytest.mark.long
@pytest.mark.parametrize("workload", ["queue", "pop", "groups", "hash"])
def test_collections_lose_nothing_when_leaders_die(tmp_path: Path, workload: str) -> None:
    """Every checker says ok, that of the pages too. BRPOP loses no element of a client whose own node lives."""
    facts = run(Plan(workload, "kill-leader", SEED, 2 * SECONDS, tmp_path / "run"), lambda text: None)
    assert "ok" == outcome(facts).kind, outcome(facts).reason
    assert "pages" in [each.checker for each in facts.verdicts]
    assert workload != "pop" or 0 == facts.counts[f"{LOST}: own node lived"]


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("workload", "nemesis", "bug", "checker"),
    [
        ("queue", "kill-leader", "move_in_two_commits", "queue"),
        ("pop", "flaky-links", "retried_pop_applied_twice", "queue"),
        ("queue", "none", "cut_pipeline_repeated", "replies"),
        ("groups", "kill-leader", "delivery_not_pending", "groups"),
        ("groups", "none", "one_group_woken", "groups"),
        ("hash", "kill-leader", "page_write_lost", "hash"),
        ("hash", "none", "pages_orphaned", "pages"),
    ],
)
def test_broken_collections_are_caught(tmp_path: Path, workload: str, nemesis: str, bug: str, checker: str) -> None:
    """The suite reports a violation for each deliberate bug in collections."""
    facts = run(Plan(workload, nemesis, SEED, 3 * SECONDS, tmp_path / "run", bug=bug), lambda text: None)
    assert checker in [each.checker for each in facts.verdicts if each.kind == "violation"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("nemesis", "seed", "leases", "bug"),
    [
        ("pause-leader", SEED, "on", ""),
        ("pause-leader", SEED + 2, "off", ""),
        pytest.param("flaky-links", SEED + 2, "off", "direct_read_keeps_index", marks=pytest.mark.interpreted),
    ],
)
def test_point_reads_see_the_last_write(tmp_path: Path, nemesis: str, seed: int, leases: str, bug: str) -> None:
    """Their connections do nothing else, so they take the direct path. The seed decides whether leases are on."""
    facts = run(Plan("reads", nemesis, seed, 2 * SECONDS, tmp_path / "run", bug=bug), lambda text: None)
    assert ("violation" if bug else "ok") == outcome(facts).kind, outcome(facts).reason
    assert leases == facts.config["read-leases"]


@pytest.mark.long
@pytest.mark.parametrize(("nemesis", "done"), [("heal", "decommissions"), ("upgrade", "rolling restarts")])
def test_jobs_finish_amid_faults(tmp_path: Path, nemesis: str, done: str) -> None:
    """Healing and upgrades finish despite crashes and partitions, and the history is correct."""
    facts = run(Plan("sessions", nemesis, SEED, SECONDS, tmp_path / "run"), lambda text: None)
    assert "ok" == outcome(facts).kind, outcome(facts).reason
    assert facts.counts[done] > 0


@pytest.mark.long
@pytest.mark.parametrize("nemesis", ["flush", "convert", "backup", "revoke", "lost-write"])
def test_commands_on_a_database_lose_nothing_amid_faults(tmp_path: Path, nemesis: str) -> None:
    """Every checker says ok, including the one that requires the nemesis to have reached its situation."""
    facts = run(Plan("database", nemesis, SEED, SECONDS, tmp_path / "run"), lambda text: None)
    assert "ok" == outcome(facts).kind, outcome(facts).reason


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize("bug", ["recall_not_awaited", "disconnect_frees_copies"])
def test_stale_cache_hits_are_caught(tmp_path: Path, bug: str) -> None:
    """If writes do not wait for caching clients, the counterexample has a read from a cache."""
    facts = run(Plan("client-cache", "none", SEED, 4 * SECONDS, tmp_path / "run", bug=bug), lambda text: None)
    (verdict,) = [each for each in facts.verdicts if each.checker == "register"]
    assert "hit" in [op.extra.get("cache") for op in verdict.counterexample], verdict.reason


@pytest.mark.long
def test_dropped_pages_are_read_again(tmp_path: Path) -> None:
    """The nemesis makes the keys of the clients cold, and they stay linearizable."""
    if why := doctor.CAPABILITIES["page-out"]():
        raise NotTested(why)
    with small_disk(tmp_path / "disk", 1 << 30) as disk:  # The temporary directory may be a tmpfs.
        facts = run(Plan("register", "cold-pages", SEED, SECONDS, disk / "run"), lambda text: None)
    assert "ok" == outcome(facts).kind, outcome(facts).reason
    assert facts.counts[COLD_READS] > 0
