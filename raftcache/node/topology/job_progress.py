"""Tells operators how far the running jobs, snapshots and restores have got, and how long they will take.

A job counts whole parts, such as replicas or nodes, and the move of one large replica would stay at "0 of 1" for an hour.
So a part that is being copied counts with the share of its snapshot that has arrived. The time left comes from the pace
at which parts have been finished, or from the rate of the snapshots if that is unknown or only they remain. It assumes
that all parts are equally large.

Each node observes the jobs in its own copy of the cluster metadata, so estimates cost no writes to the catalog. Only the
restore of a cluster writes its percentage there, because its command does the work. The restore of a namespace is not a
job. Its command reports to one node, which keeps the figures in memory.
"""

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

from raftcache.catalog.changes.split import PERCENT
from raftcache.catalog.jobs import Job, JobState, RollingRestartSpec
from raftcache.catalog.restore import RestoreSpec
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.model.ids import NodeId, ReplicaId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.state.snapshots import IncomingSnapshot, SnapshotTransfers
from raftcache.telemetry.time_left import WorkHistory

LATE_FACTOR: Final = 3
LATE_NS: Final = 10 * NS_PER_SECOND
"""A job's pace is unknown once it has not advanced for `LATE_FACTOR` times its usual interval, plus this time."""
SILENT_RESTORE_NS: Final = 60 * NS_PER_SECOND
"""The restore of a namespace counts as interrupted once its command's next report is this late."""
SECONDS_LEFT_MAX: Final = 30 * 86_400
"""Work that would take longer than this has practically stopped, and gets no estimate."""


class SnapshotProgress(Struct):
    """How much of a snapshot of `shard` has arrived at `node`."""

    shard: ShardId
    node: NodeId
    received_bytes: int
    total_bytes: int
    seconds_left: int | None
    """The estimated time until the last byte has arrived, or None if none has arrived recently."""

    @property
    def share_left(self) -> float:
        return 1 - self.received_bytes / max(1, self.total_bytes)


class RestoreProgress(Struct):
    """How much of its records a restore or a conversion has sent to the temporary `namespace`."""

    namespace: str
    percent: int
    seconds_left: int | None


SNAPSHOT_PROGRESS: Final = Rpc(181, None, list[SnapshotProgress], timeout_ms=500)
"""The RPC that returns `ProgressTracker.snapshots` of the receiver."""


@dataclass(slots=True, frozen=True)
class JobProgress:
    """How far a running job has got. A figure that is unknown is None."""

    percent: int | None = None
    seconds_left: int | None = None


class ProgressTracker:
    """Measures the snapshots that this node receives, the namespace restores that report to it, and the pace of the
    cluster's jobs. Call `sample` once a second.
    """

    def __init__(self, env: Env, registry: ReplicaRegistry, transfers: SnapshotTransfers) -> None:
        self._clock = env.clock
        self._registry = registry
        self._transfers = transfers
        self._snapshots: dict[ReplicaId, tuple[IncomingSnapshot, WorkHistory]] = {}
        """The last snapshot of each replica that is receiving one, or that a job is still adding."""
        self._jobs: dict[int, WorkHistory] = {}
        """The remaining parts of each running job, with a sample for each change."""
        self._restores: dict[str, WorkHistory] = {}
        """The remaining percentage of each namespace whose restore reports to this node."""

    def sample(self) -> None:
        self._sample_snapshots()
        self._restores = {name: each for name, each in self._restores.items() if self._is_restoring(name, each)}
        before, self._jobs = self._jobs, {}
        for job in filter(_is_measurable, self._registry.metadata.open_jobs()):
            history = self._jobs[job.id] = before.get(job.id) or self._begin_history(job)
            if history.latest is None or history.latest[1] != job.total - job.done:
                history.add(self._monotonic_ns(job.progressed_ms), job.total - job.done)

    def _sample_snapshots(self) -> None:
        # A job's progress must not fall back while its new replica is verified and catches up.
        before = self._snapshots
        self._snapshots = {replica: known for replica, known in before.items() if self._is_being_added(replica)}
        for replica, snapshot in self._transfers.incoming().items():
            known = before.get(replica)
            history = known[1] if known is not None and known[0] is snapshot else WorkHistory()
            history.add(self._clock.monotonic_ns(), snapshot.missing_bytes)
            self._snapshots[replica] = snapshot, history

    def _is_being_added(self, replica_id: ReplicaId) -> bool:
        replica = self._registry.replicas.get(replica_id)
        listed = None if replica is None else self._registry.metadata.shards.get(replica.shard)
        return listed is not None and self._registry.node in listed.receiving_nodes()

    def _begin_history(self, job: Job) -> WorkHistory:
        history = WorkHistory()
        if isinstance(job.spec, RollingRestartSpec):
            # Each node loses its samples when this job restarts it. The job is never queued, so the time at which it
            # was submitted can serve as the first sample.
            history.add(self._monotonic_ns(job.submitted_ms), job.total)
        return history

    def _monotonic_ns(self, wall_ms: int) -> int:
        return self._clock.monotonic_ns() - (self._clock.wall_ms() - wall_ms) * NS_PER_MS

    def snapshots(self) -> list[SnapshotProgress]:
        """Returns the progress of the snapshots that this node is receiving, or has received for a running job."""
        found, incoming = [], self._transfers.incoming()
        for replica_id, (snapshot, history) in self._snapshots.items():
            if (replica := self._registry.replicas.get(replica_id)) is not None:
                missing, size = snapshot.missing_bytes, snapshot.whole_size
                is_arriving = incoming.get(replica_id) is snapshot
                left = history.seconds_left(self._clock.monotonic_ns(), missing) if is_arriving else None
                found.append(
                    SnapshotProgress(replica.shard, self._registry.node, size - missing, size, _credible(left))
                )
        return found

    def record_restore(self, namespace: str, percent: int) -> None:
        history = self._restores.setdefault(namespace, WorkHistory())
        history.add(self._clock.monotonic_ns(), PERCENT - percent)

    def restores(self) -> list[RestoreProgress]:
        """Returns the progress of the namespace restores and conversions that report to this node."""
        return [
            RestoreProgress(name, PERCENT - history.latest[1], _credible(self._seconds_at_pace(history)))
            for name, history in self._restores.items()
            if history.latest is not None and self._is_restoring(name, history)
        ]

    def _is_restoring(self, namespace: str, history: WorkHistory) -> bool:
        if history.latest is None or namespace not in self._registry.metadata.namespaces.by_name:
            return False
        return self._clock.monotonic_ns() - history.latest[0] < LATE_FACTOR * history.interval_ns + SILENT_RESTORE_NS

    def of_jobs(self, jobs: Iterable[Job], snapshots: Iterable[SnapshotProgress]) -> dict[int, JobProgress]:
        """Returns the progress of each of `jobs` by its id. `snapshots` are those that the cluster's nodes report."""
        # A shard's part of a job is finished when its slowest copy is.
        copies: defaultdict[int, dict[ShardId, SnapshotProgress]] = defaultdict(dict)
        for snapshot in sorted(snapshots, key=lambda each: each.share_left):
            listed = self._registry.metadata.shards.get(snapshot.shard)
            if listed is not None and listed.change is not None and snapshot.node in listed.receiving_nodes():
                copies[listed.change.id][snapshot.shard] = snapshot
        return {job.id: self._of_job(job, list(copies[job.id].values())) for job in jobs}

    def _of_job(self, job: Job, copies: list[SnapshotProgress]) -> JobProgress:
        if not _is_measurable(job):
            return JobProgress()
        waiting = max(0, job.total - job.done - len(copies))
        parts_left = waiting + sum(each.share_left for each in copies)
        percent = max(0, min(99, math.floor(100 - 100 * parts_left / max(1, job.total))))
        moving = [(each.share_left, each.seconds_left) for each in copies if each.seconds_left]
        by_copies = max((seconds for _, seconds in moving), default=None)
        if moving and waiting:
            parts_per_second = sum(share / seconds for share, seconds in moving)
            by_copies = max(by_copies or 0, math.ceil(parts_left / parts_per_second))
        by_pace = self._seconds_at_pace(self._jobs.get(job.id)) if waiting else None
        return JobProgress(percent, _credible(max(by_pace or 0, by_copies or 0)))

    def _seconds_at_pace(self, history: WorkHistory | None) -> int | None:
        """Returns the time that the remaining parts take at the pace of the last ones, or None if that is unknown."""
        if history is None or history.latest is None or (seconds := history.seconds_left(*history.latest)) is None:
            return None
        passed_ns = self._clock.monotonic_ns() - history.latest[0]
        if passed_ns > LATE_FACTOR * history.interval_ns + LATE_NS:
            return None
        # Count down until the next advance is due, but no further.
        return seconds - min(passed_ns, history.interval_ns) // NS_PER_SECOND


def _credible(seconds: int | None) -> int | None:
    return seconds if seconds is not None and 0 < seconds <= SECONDS_LEFT_MAX else None


def _is_measurable(job: Job) -> bool:
    """Returns whether the job is running, and its parts say how much work is left."""
    if isinstance(job.spec, RestoreSpec) and job.total != PERCENT:
        return False  # It counts stages until its command reports a percentage.
    return job.state is JobState.RUNNING and not (isinstance(job.spec, RollingRestartSpec) and job.spec.paused)
