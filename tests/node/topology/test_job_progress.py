"""The progress and the time left of snapshots and jobs."""

from raftcache.auth.table import AuthTable
from raftcache.catalog.jobs import DecommissionSpec, JobSpec, ReplicaChangeSpec, RollingRestartSpec
from raftcache.clock import NS_PER_SECOND
from raftcache.gateway.grpc.admin.cluster import cluster_message
from raftcache.model.ids import NodeId
from raftcache.node.topology.job_progress import SILENT_RESTORE_NS, JobProgress, RestoreProgress
from raftcache.server.http.console.cluster import fetch_cluster, fetch_jobs
from raftcache.shard.state.snapshots import IncomingSnapshot
from raftcache.shard.timers import HOUSEKEEPING_TICKS
from raftcache.telemetry.time_left import RATE_SAMPLES
from tests.framework.nodes.cluster import SHARD, InProcessCluster, administer
from tests.framework.nodes.job_cluster import ASKED, SPARE, cluster, submit

MOVE = ReplicaChangeSpec(SHARD, "move", NodeId(3), SPARE)


def copying(spec: JobSpec, *, missing_bytes: int) -> tuple[InProcessCluster, IncomingSnapshot]:
    """Returns a cluster whose job copies one shard at a time, and the first snapshot. It has 1,000 bytes, and arrives
    only as the test lowers its `missing_bytes`.
    """
    nodes = cluster()
    administer(nodes, nodes[ASKED].administration.change_setting("jobs.moves-max", "1"))
    begun: list[IncomingSnapshot] = []

    def begin(node, shard, message, *_) -> None:
        begun.append(nodes[node].engine.storage.snapshots.receive(NodeId(1), shard, message, size=1000))
        begun[0].missing_bytes = missing_bytes

    nodes[1].network.send_snapshot = begin
    submit(nodes, spec)
    nodes.until(
        lambda: bool(begun and nodes[SPARE].engine.topology.progress.snapshots()), "the first sample of the snapshot"
    )
    return nodes, begun[0]


def receive(nodes: InProcessCluster, snapshot: IncomingSnapshot, *, bytes_per_second: int, seconds: int) -> None:
    for _ in range(seconds):
        snapshot.missing_bytes -= bytes_per_second
        nodes.tick(HOUSEKEEPING_TICKS)


def progress(nodes: InProcessCluster, at: int = ASKED) -> JobProgress:
    """Returns the progress of the only open job, and checks that the status and the list of jobs agree on it."""
    admin = nodes[at].administration
    (job,) = administer(nodes, admin.jobs.list_jobs())
    found = administer(nodes, admin.jobs.progress([job]))
    assert found == administer(nodes, admin.cluster()).job_progress
    return found[job.id]


def test_move_advances_with_its_snapshot() -> None:
    """The status and the console get the same figures, although the job itself stays at 0 of 1."""
    nodes, snapshot = copying(MOVE, missing_bytes=1000)
    assert JobProgress(0, None) == progress(nodes)
    receive(nodes, snapshot, bytes_per_second=50, seconds=5)
    assert JobProgress(25, 15) == progress(nodes)
    message = cluster_message(administer(nodes, nodes[ASKED].administration.cluster()))
    assert [(0, 25, 15)] == [(job.done, job.percent, job.seconds_left) for job in message.jobs]
    assert [(SHARD, SPARE, 250, 15)] == [(s.shard, s.node, s.received_bytes, s.seconds_left) for s in message.snapshots]
    shown = {"shard": 1, "node": "4", "received_bytes": 250, "total_bytes": 1000, "seconds_left": 15}
    assert [shown] == administer(nodes, fetch_cluster(nodes[ASKED].server))["snapshots"]
    job = administer(nodes, fetch_jobs(nodes[ASKED].server))["jobs"][0]
    assert (25, 15) == (job["percent"], job["seconds_left"])


def test_snapshot_that_begins_near_its_end_has_the_observed_rate() -> None:
    """The bytes that were there at the start do not count as received in no time."""
    nodes, snapshot = copying(MOVE, missing_bytes=100)
    assert JobProgress(90, None) == progress(nodes)
    receive(nodes, snapshot, bytes_per_second=5, seconds=4)
    assert JobProgress(92, 16) == progress(nodes)


def test_stalled_snapshot_has_no_estimate() -> None:
    """An old rate would promise an end that does not come."""
    nodes, snapshot = copying(MOVE, missing_bytes=1000)
    receive(nodes, snapshot, bytes_per_second=100, seconds=5)
    receive(nodes, snapshot, bytes_per_second=0, seconds=RATE_SAMPLES)
    assert JobProgress(50, None) == progress(nodes)


def test_progress_does_not_fall_back_when_the_snapshot_is_complete() -> None:
    """The job stays at 99 % while the new replica is verified, and the snapshot is no longer listed."""
    nodes, snapshot = copying(MOVE, missing_bytes=1000)
    receive(nodes, snapshot, bytes_per_second=500, seconds=2)
    snapshot.abort()
    nodes.tick(2 * HOUSEKEEPING_TICKS)
    assert JobProgress(99, None) == progress(nodes)
    assert [] == administer(nodes, nodes[ASKED].administration.cluster()).snapshots


def test_replicas_that_wait_for_their_turn_count_towards_the_time_left() -> None:
    """The first of two replicas is half copied after 10 s, so the job needs 30 s more."""
    nodes, snapshot = copying(DecommissionSpec((NodeId(3),)), missing_bytes=1000)
    receive(nodes, snapshot, bytes_per_second=50, seconds=10)
    assert JobProgress(25, 30) == progress(nodes)


def test_rolling_restart_is_estimated_by_a_node_that_it_has_restarted() -> None:
    """The estimate counts down between two hosts, and is withdrawn if a host takes far too long or the command stops."""
    nodes = InProcessCluster(3)
    nodes.lead()

    def record(*done: int, paused: bool = False) -> None:
        spec = RollingRestartSpec("", 7, tuple(map(NodeId, done)), paused)
        administer(nodes, nodes[2].administration.jobs.record_rolling_restart(spec, note="a host", finished=False))

    def wait(seconds: int) -> None:
        nodes.tick(seconds * NS_PER_SECOND // nodes.settings.raft.tick_ns)

    record()
    assert JobProgress(0, None) == progress(nodes, at=2)
    wait(10)
    record(1)
    nodes[1].stop()
    nodes[1].start()
    wait(4)
    assert JobProgress(33, 16) == progress(nodes, at=1) == progress(nodes, at=2)
    wait(40)
    assert JobProgress(33, None) == progress(nodes, at=1)
    record(1, paused=True)
    assert JobProgress() == progress(nodes, at=2)


def test_restore_is_estimated_from_the_reports_of_its_command() -> None:
    """The time before the first report does not count, and neither does a report of another backup or a late one."""
    nodes = cluster(empty=True)
    admin = nodes[ASKED].administration
    administer(nodes, admin.backups.begin_restore(7, revision=1, saved_ms=1, auth=AuthTable()))
    nodes.tick(5 * HOUSEKEEPING_TICKS)
    assert JobProgress() == progress(nodes)
    for backup, percent in ((7, 0), (7, 10), (8, 90)):
        administer(nodes, admin.jobs.record_restore_progress(backup, percent=percent))
        nodes.tick(2 * HOUSEKEEPING_TICKS)
    assert JobProgress(10, 16) == progress(nodes)
    administer(nodes, admin.backups.finish_restore(7))
    administer(nodes, admin.jobs.record_restore_progress(7, percent=50))
    job = nodes[ASKED].engine.metadata.restore_job
    assert ("done", 100, 100) == (job.state, job.done, job.total)


def test_restore_of_a_namespace_is_estimated_until_its_command_falls_silent() -> None:
    """A report for a namespace that does not exist is ignored."""
    nodes = cluster()
    admin = nodes[ASKED].administration
    for namespace, percent in (("default", 0), ("default", 10), ("dropped", 90)):
        administer(nodes, admin.jobs.record_restore_progress(7, percent=percent, namespace=namespace))
        nodes.tick(2 * HOUSEKEEPING_TICKS)
    assert [RestoreProgress("default", 10, 16)] == administer(nodes, admin.cluster()).restores
    nodes.tick((SILENT_RESTORE_NS // NS_PER_SECOND + 3) * HOUSEKEEPING_TICKS)
    assert [] == administer(nodes, admin.cluster()).restores


def test_restore_that_has_changed_to_another_node_is_shown_once_with_its_newer_report() -> None:
    """The nodes that it has left still have older ones."""
    nodes = cluster()
    for number, percent in ((1, 10), (3, 20), (2, 30)):
        nodes[number].engine.topology.progress.record_restore("default", percent)
    assert [RestoreProgress("default", 30, None)] == administer(nodes, nodes[ASKED].administration.cluster()).restores


def test_slow_restore_stays_visible_between_its_reports() -> None:
    """Its command reports only whole percentages, and each takes longer here than `SILENT_RESTORE_NS`."""
    node = cluster()[ASKED]
    for percent in (1, 2):
        node.engine.topology.progress.record_restore("default", percent)
        node.clock.advance_ns(2 * SILENT_RESTORE_NS)
    assert [2] == [each.percent for each in node.engine.topology.progress.restores()]
