"""What nodes do for a rolling restart or upgrade: its record, and their readiness."""

import pytest
from msgspec import structs

from raftcache.catalog.changes.job_submit import cancel_job
from raftcache.catalog.changes.rolling_restart import record_rolling_restart
from raftcache.catalog.jobs import JobState, RollingRestartSpec
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.errors import PreconditionFailed
from raftcache.model.ids import ClusterId, NodeId
from raftcache.raft import Ready
from raftcache.raft.log import APPLY_ENTRIES_MAX
from raftcache.server.http.readiness import readiness_checks
from tests.framework.nodes.cluster import InProcessCluster
from tests.framework.nodes.metadata import cluster_info

FIRST, SECOND = RollingRestartSpec("", runner=1, done=(NodeId(1),)), RollingRestartSpec("", runner=2)


def record(metadata: ClusterMetadata, spec: RollingRestartSpec, *, finished: bool = False) -> ClusterMetadata:
    return record_rolling_restart(metadata, spec, note="the restart of n2", finished=finished, now_ms=1)


@pytest.fixture
def begun() -> ClusterMetadata:
    """One node of three has restarted."""
    nodes = [NodeMetadata(NodeId(n), f"n{n}", f"n{n}:1", f"n{n}:2", f"n{n}:3") for n in (1, 2, 3)]
    return record(initial_metadata(ClusterId(1), nodes, 1), FIRST)


def test_repeated_report_writes_nothing(begun: ClusterMetadata) -> None:
    """Reporting the same progress of a rolling restart again leaves the metadata unchanged."""
    assert record(begun, FIRST) is begun
    done = record(begun, FIRST, finished=True)
    assert [JobState.DONE] == [job.state for job in done.jobs.values()]
    assert record(done, FIRST, finished=True) is done


def test_second_command_is_refused_until_the_first_has_paused(begun: ClusterMetadata) -> None:
    """A second command is refused until the first has paused, and then continues the same job."""
    with pytest.raises(PreconditionFailed, match="another command is running"):
        record(begun, SECOND)
    [job] = record(record(begun, structs.replace(FIRST, paused=True)), SECOND).jobs.values()
    assert (structs.replace(SECOND, done=FIRST.done), 1, 3) == (job.spec, job.done, job.total)


def test_another_release_supersedes_a_paused_rolling_restart(begun: ClusterMetadata) -> None:
    """An upgrade to a given release replaces a paused rolling restart, which is how half an upgrade is rolled back."""
    after = record(record(begun, structs.replace(FIRST, paused=True)), RollingRestartSpec("0.3.1", runner=2))
    assert [("upgrade to 0.3.1", 0)] == [(job.what, job.done) for job in after.open_jobs()]


def test_upgrade_forgets_a_node_that_runs_the_old_release_again(begun: ClusterMetadata) -> None:
    """A node that runs the old release again no longer counts as upgraded."""
    upgrade = RollingRestartSpec("0.3.1", runner=2, done=(NodeId(1), NodeId(2)))
    metadata = record(record(begun, FIRST, finished=True), upgrade)
    [job] = record(metadata, structs.replace(upgrade, done=(NodeId(2),))).open_jobs()
    assert (NodeId(2),) == job.spec.done


def test_cancel_stops_the_command(begun: ClusterMetadata) -> None:
    """A cancelled rolling restart refuses further progress reports, except for the final one."""
    cancelled = cancel_job(begun, min(begun.jobs), 2)
    with pytest.raises(PreconditionFailed, match="was cancelled"):
        record(cancelled, FIRST)
    assert record(cancelled, FIRST, finished=True) is cancelled


def test_restarted_node_is_not_ready_before_it_has_caught_up() -> None:
    """A restarted node that already knows its leaders is not ready until it has caught up."""
    nodes = InProcessCluster(3, sync_inline_below_us=-1)
    late = nodes[3]
    nodes.lead()
    nodes.away(late)
    asked = nodes.put(nodes.lead(), b"missed")
    nodes.until(lambda: bool(asked.replies), "the write")
    late.start()
    late.scheduler.hold = True

    def unmet() -> list[str]:
        return [check.name for check in readiness_checks(late.server, draining=False) if not check.ok]

    nodes.until(lambda: "leaders" not in unmet(), "its leaders to be known")
    assert ["caught_up"] == unmet()
    late.scheduler.hold = False
    nodes.until(lambda: not unmet(), "readiness")


@pytest.mark.slow
@pytest.mark.interpreted
def test_long_log_is_applied_in_pages_by_a_replica_that_declines_to_lead(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restarted replica applies a long log in pages and declines to lead meanwhile, and `status` delays the next
    restart.
    """
    nodes = InProcessCluster(3)
    leader, late = nodes.make_leader(nodes[1]), nodes[3]
    for _ in range(3 * APPLY_ENTRIES_MAX):
        nodes.put(leader, b"k")
        nodes.run()
    late.kill()
    late.start()
    replica, engine, pages = late.replica(), late.engine, []
    take = replica.on_ready

    def watched(ready: Ready, now_ns: int) -> None:
        health = engine.core.leader_transfers.on_health_request(replica.replica_id)
        info = cluster_info(engine.metadata, {NodeId(3): late.server.status()})
        if ready.committed:
            pages.append((len(ready.committed), health.accepts_leadership, "applying its log" in str(info.problems)))
        take(ready, now_ns)

    monkeypatch.setattr(replica, "on_ready", watched)
    nodes.until(lambda: replica.raft.applied == leader.replica().raft.commit, "the replay")
    assert (APPLY_ENTRIES_MAX, False, True) == pages[0]
    assert (True, False) == pages[-1][1:]
