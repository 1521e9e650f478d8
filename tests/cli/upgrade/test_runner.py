"""Rolling restarts and upgrades: when a host may stop, and what the commands make of that."""

from collections.abc import Callable
from pathlib import Path

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.catalog.jobs import RollingRestartSpec
from raftcache.cli.cluster.status_view import Cluster
from raftcache.cli.upgrade import runner
from raftcache.cli.upgrade.plan import FinishRestart, RestartHost, RollingPlan, WaitForCluster
from raftcache.errors import PreconditionFailed
from raftcache.toolkit.exits import ExitCode
from raftcache.version import VERSION
from tests.framework.cli.fake_admin import FakeAdmin, small_cluster
from tests.framework.cli.shell import Run
from tests.framework.processes.releases import NEXT, NEXT_LEVEL


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "POLL_SECONDS", 0)


def upgraded(count: int) -> Cluster:
    """So many of the three nodes run this release."""
    cluster = small_cluster()
    for node in cluster.nodes[:count]:
        node.version = VERSION
    return cluster


def changes_of_level(admin: FakeAdmin) -> list[object]:
    return [change for change in admin.changes if not isinstance(change, admin_pb2.RecordRollingRestartRequest)]


def test_next_host_waits_for_a_second_poll_of_the_last() -> None:
    """A node that responds once may be in a crash loop, or not connected to its leaders."""
    plan = RollingPlan(upgraded(0), VERSION)
    for count, host in enumerate(("n1", "n2", "n3")):
        assert RestartHost(host) == plan.next_step(upgraded(count))
        assert WaitForCluster(f"{host} is catching up") == plan.next_step(upgraded(count + 1))
    assert FinishRestart() == plan.next_step(upgraded(3))


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda c: setattr(c.nodes[2], "alive", False), "n3 does not respond"),
        (lambda c: setattr(c.shards[1], "leader", 0), "shard 1 has no leader"),
        (lambda c: setattr(c.shards[1].replicas[2], "match_index", 8), "n3 is catching up"),
        (lambda c: setattr(c.shards[1].replicas[2], "role", "pre-candidate"), "n3 is catching up"),
        (lambda c: setattr(c.shards[1].replicas[2], "role", "unknown"), "on n3 is not running"),
        (lambda c: c.findings.add(code="replica_verifying", text="it is verifying", node=1), "it is verifying"),
        (lambda c: c.findings.add(code="state_lost", text="it has lost its state", node=3), "it has lost its state"),
        (lambda c: setattr(c, "epoch", 2), "stale cluster metadata"),
        (lambda c: c.problems.append("a full disk"), "a full disk (--force"),
        (lambda c: setattr(c.shards[1], "failure_tolerance", 0), "no majority without n2 (--force"),
        (lambda c: setattr(c.nodes[2], "host", "n2"), "no majority without n2 (--force"),
    ],
)
def test_no_host_stops_while_the_others_cannot_do_without_it(spoil: Callable[[Cluster], None], reason: str) -> None:
    """No host stops while the others need it, and `--force` overrides only the blockers that allow it."""
    cluster = upgraded(1)
    spoil(cluster)
    step = RollingPlan(upgraded(1), VERSION).next_step(cluster)
    assert isinstance(step, WaitForCluster)
    assert reason in step.reason
    assert (RestartHost("n2") if "--force" in reason else step) == RollingPlan(
        upgraded(1), VERSION, force=True
    ).next_step(cluster)


def test_no_host_stops_during_the_maintenance_of_another() -> None:
    """A planned problem blocks the next host like any other, and the message does not suggest `--force`."""
    cluster = upgraded(1)
    cluster.maintenance = True
    cluster.findings.add(code="node_stopping", text="node n3 is shutting down", planned=True)
    cluster.problems.append("node n3 is shutting down")
    assert WaitForCluster("node n3 is shutting down") == RollingPlan(upgraded(1), VERSION).next_step(cluster)


def test_restart_that_changes_the_election_timeout_goes_on() -> None:
    """After the first host the nodes differ, and only the next restarts fix that."""
    cluster = upgraded(1)
    cluster.findings.add(code="uneven_timeouts", text="nodes differ")
    cluster.problems.append("nodes differ")
    assert RestartHost("n2") == RollingPlan(upgraded(1), VERSION).next_step(cluster)


def test_replica_that_keeps_up_with_a_load_has_caught_up() -> None:
    """A replica that trails a steady load counts as caught up, although it never reaches the leader's last index."""
    cluster = upgraded(1)
    cluster.shards[1].commit_index = 5_000
    assert RestartHost("n2") == RollingPlan(upgraded(1), VERSION).next_step(cluster)


def test_host_keeps_its_turn() -> None:
    """The chosen host stays next, because its operator may be stopping it right now."""
    plan = RollingPlan(upgraded(1), VERSION)
    steps = [plan.next_step(upgraded(count)) for count in (1, 0, 0)]
    assert RestartHost("n2") == steps[0] == steps[2]


def test_voter_that_is_leaving_still_counts() -> None:
    """Its shard needs it until the change has committed."""
    cluster = upgraded(1)
    cluster.shards[1].replicas[1].membership, cluster.shards[1].failure_tolerance = "leaving", 0
    step = RollingPlan(upgraded(1), VERSION).next_step(cluster)
    assert isinstance(step, WaitForCluster)
    assert "no majority without n2" in step.reason


def test_node_that_runs_the_old_release_again_gets_another_turn() -> None:
    """A node that is back on the old release is restarted again before the upgrade ends."""
    plan = RollingPlan(upgraded(3), VERSION)
    assert [WaitForCluster("n3 is catching up"), RestartHost("n3")] == [plan.next_step(upgraded(2)) for _ in range(2)]


def test_host_has_restarted_when_all_its_nodes_have() -> None:
    """A host counts as restarted when all its nodes report a new start time; silence alone is not a restart."""

    def started(*times: int) -> Cluster:
        cluster = small_cluster()
        cluster.nodes.add(node=4, name="n4")
        for node, host, started_ms in zip(cluster.nodes, "abca", times, strict=True):
            node.host, node.started_ms, node.alive = host, started_ms, bool(started_ms)
        return cluster

    plan = RollingPlan(started(1, 1, 1, 1), "")
    looks = [(1, 1, 1, 1), (0, 1, 1, 0), (2, 1, 1, 1), (2, 1, 1, 1), (2, 1, 1, 2), (2, 1, 1, 2)]
    steps = [plan.next_step(started(*times)) for times in looks]
    assert ["a", "a", "b"] == [step.host for step in steps if isinstance(step, RestartHost)]


def test_command_runs_once_for_each_host_and_then_the_level_is_raised(
    run: Run, admin: FakeAdmin, tmp_path: Path
) -> None:
    """The restart command runs once per host, even if it returns early, and then the feature level is raised."""
    admin.clusters = [upgraded(count) for count in range(4) for _ in range(3)]
    result = run("cluster", "upgrade", "--run", f"echo {{host}} >> {tmp_path}/ran", "--endpoint", admin.address)
    assert ExitCode.OK == result.exit_code
    assert "n1\nn2\nn3\n" == (tmp_path / "ran").read_text()
    assert [admin_pb2.RaiseFeatureLevelRequest()] == changes_of_level(admin)


@pytest.mark.parametrize(
    ("unfinished", "words", "goes_on"),
    [
        ("0.6.0", [], False),
        ("0.6.0", ["--dry-run"], False),
        ("0.6.0", ["--to", VERSION], True),
        (VERSION, [], True),
        ("", [], True),
    ],
)
def test_an_unfinished_rollback_is_abandoned_only_on_purpose(
    run: Run, admin: FakeAdmin, unfinished: str, words: list[str], goes_on: bool
) -> None:
    """An operator who resumes a rollback and forgets `--to` would otherwise raise the feature level for good."""
    cluster = upgraded(3)
    cluster.jobs.add(id=7, what=RollingRestartSpec(unfinished, runner=1, paused=True).describe(str))
    admin.clusters = [cluster]
    result = run("cluster", "upgrade", *words, "--endpoint", admin.address)
    if goes_on:
        assert [admin_pb2.RaiseFeatureLevelRequest()] == changes_of_level(admin)
    else:
        assert (ExitCode.PRECONDITION, [], True) == (result.exit_code, admin.changes, "--to 0.6.0" in result.stderr)


def test_dry_run_lists_what_is_left(run: Run, admin: FakeAdmin) -> None:
    """A dry run lists the remaining hosts and runs nothing."""
    admin.clusters = [upgraded(2)]
    result = run("cluster", "upgrade", "--dry-run", "--run", "false {host}", "--endpoint", admin.address)
    assert [f"stop n3, install {VERSION}, start it", "raise the feature level"] == result.stdout.splitlines()[:2]
    assert [] == admin.changes


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (["--to", "latest"], ExitCode.USAGE, "is not a release number"),
        (["--to", "0.1.1"], ExitCode.PRECONDITION, "choose 0.6.0 or newer"),
        (["--to", "0.5.0"], ExitCode.PRECONDITION, "0.5.0 cannot start at feature level 2"),
        (["--to", "0.4.0"], ExitCode.PRECONDITION, "0.4.0 cannot read the data directories"),
        (["--run", "true"], ExitCode.USAGE, "must contain {host}"),
        (["--run", "false {host}"], ExitCode.FAILURE, "`false n1` exited with status 1"),
    ],
)
def test_upgrade_ends_with_the_reason(run: Run, admin: FakeAdmin, words: list[str], code: ExitCode, said: str) -> None:
    """A failed upgrade reports the reason and leaves the feature level unchanged."""
    result = run("cluster", "upgrade", *words, "--endpoint", admin.address)
    assert (code, []) == (result.exit_code, changes_of_level(admin))
    assert said in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("words", [[], ["--dry-run"], ["--force"]])
def test_upgrade_from_a_release_with_other_formats_is_refused(run: Run, admin: FakeAdmin, words: list[str]) -> None:
    """The first node would be stopped and could not start again, so the command names backup and restore instead."""
    cluster = small_cluster()
    cluster.feature_level = 3
    for node, version in zip(cluster.nodes, ("", "0.4.0", "0.4.0"), strict=True):
        node.version = version
    admin.clusters = [cluster]
    result = run("cluster", "upgrade", *words, "--run", "false {host}", "--endpoint", admin.address)
    assert (ExitCode.PRECONDITION, []) == (result.exit_code, admin.changes)
    assert "n2 runs 0.4.0" in result.stderr
    assert "raftcache backup save" in result.stderr


@pytest.mark.parametrize(
    ("versions", "words", "said"),
    [
        (["0.5.0"] * 3, [], "stop all nodes"),
        (["0.6.0"] * 3, ["--force"], "stop all nodes"),
        ([VERSION, "", "0.6.0"], ["--dry-run"], "n3 runs 0.6.0"),
        ([VERSION] * 3, ["--to", "0.6.0"], "cannot go back to 0.6.0"),
        ([VERSION] * 3, ["--to", "0.5.0"], "cannot go back to 0.5.0"),
        ([VERSION] * 3, [], ""),
    ],
)
def test_cluster_at_level_1_never_mixes_releases(
    run: Run, admin: FakeAdmin, versions: list[str], words: list[str], said: str
) -> None:
    """The nodes would refuse each other. Once all of them run this release, the level is raised."""
    cluster = small_cluster()
    cluster.feature_level = 1
    for node, version in zip(cluster.nodes, versions, strict=True):
        node.version = version
    admin.clusters = [cluster]
    result = run("cluster", "upgrade", *words, "--run", "false {host}", "--endpoint", admin.address)
    if said:
        assert (ExitCode.PRECONDITION, [], True) == (result.exit_code, admin.changes, said in result.stderr)
    else:
        assert [admin_pb2.RaiseFeatureLevelRequest()] == changes_of_level(admin)


def test_older_command_does_not_go_back_below_a_level_that_it_does_not_know(run: Run, admin: FakeAdmin) -> None:
    """It would have a node stopped that cannot start again with this release."""
    cluster = small_cluster()
    cluster.feature_level = NEXT_LEVEL
    for node in cluster.nodes:
        node.version = NEXT
    admin.clusters = [cluster]
    result = run("cluster", "upgrade", "--to", VERSION, "--run", "false {host}", "--endpoint", admin.address)
    assert (ExitCode.PRECONDITION, []) == (result.exit_code, admin.changes)
    assert f"the `raftcache` command of release {NEXT}" in result.stderr


def test_release_is_newer_than_its_development_builds(monkeypatch: pytest.MonkeyPatch) -> None:
    """The upgrade goes to the release, whether the command or a node runs it."""
    cluster = small_cluster()
    for command, node in (("0.9.0", "0.9.0.dev0"), ("0.9.0.dev0", "0.9.0")):
        monkeypatch.setattr(runner, "VERSION", command)
        cluster.nodes[0].version = node
        assert "0.9.0" == runner.choose_release(cluster, None)


def test_no_host_restarts_unless_the_cluster_has_recorded_it(run: Run, admin: FakeAdmin) -> None:
    """Each restart is recorded first, so a cancel or another operator can stop it; a failed command leaves the job paused."""
    assert ExitCode.FAILURE == run("cluster", "restart", "--run", "false {host}", "--endpoint", admin.address).exit_code
    assert admin_pb2.ROLLING_RESTART_STATE_PAUSED == admin.changes[-1].state
    admin.error = PreconditionFailed("operation 7 was cancelled")
    assert (
        ExitCode.PRECONDITION
        == run("cluster", "restart", "--run", "false {host}", "--endpoint", admin.address).exit_code
    )
