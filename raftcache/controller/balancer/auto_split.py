"""Carries out `split_policy` in each round of the balancer: it asks leaders for split points, submits the job, and logs
what cannot be split.
"""

from functools import partial
from typing import Final

from raftcache.catalog.changes.job_submit import submit_job
from raftcache.catalog.jobs import JobOrigin
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.controller.balancer.cluster_stats import ClusterStats
from raftcache.controller.balancer.cluster_view import ClusterView
from raftcache.controller.balancer.convert import BY_PLANNER, is_outdated
from raftcache.controller.balancer.split_policy import SplitObservations, SplitPlan, plan_split
from raftcache.errors import RaftCacheError
from raftcache.model.ids import ShardId
from raftcache.shard.env import Env
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument
from raftcache.shard.rpc.endpoint import ignore_response
from raftcache.shard.split.split_point import SPLIT_POINTS, SplitPoints

REQUESTS_PER_ROUND_MAX: Final = 8
"""The most shards that are asked for their split points in one round of the balancer."""


def with_automatic_split(
    metadata: ClusterMetadata, plan: SplitPlan, *, seen: ClusterMetadata, now_ms: int
) -> ClusterMetadata:
    """Returns `metadata` with the planned split submitted, unless the plan's basis `seen` is out of date."""
    if plan.split is None or is_outdated(seen, current=metadata):
        return metadata
    return submit_job(metadata, plan.split, JobOrigin(BY_PLANNER, plan.reason), now_ms)


class AutoSplitter:
    """Submits the splits that the cluster makes by itself. It lives as long as the balancer that owns it."""

    def __init__(self, env: Env, metadata: ReplicatedDocument[ClusterMetadata], stats: ClusterStats) -> None:
        self.notices: list[str] = []
        """The last round's messages for `raftcache status` about shards that should be split and cannot be."""
        self._env = env
        self._metadata = metadata
        self._stats = stats
        self._seen = SplitObservations()
        self._age_ms: dict[ShardId, int] = {}
        """The age of each shard's split points. They are cached, because finding them takes milliseconds."""

    def run_round(self, metadata: ClusterMetadata, cluster: ClusterView, passed_ms: int) -> bool:
        """Submits the next split if one is due, and returns whether one is running or expected soon."""
        seen, now_ms = self._seen, self._env.clock.wall_ms()
        seen.record_round(metadata, cluster, passed_ms)
        plan = plan_split(metadata, cluster, seen, now_ms)
        for reason in plan.notices:
            if reason not in self.notices:
                self._env.observer.event("split_blocked", reason=reason)
        self.notices = plan.notices
        if plan.split is not None:
            self._metadata.update(
                partial(with_automatic_split, plan=plan, seen=metadata, now_ms=now_ms), ignore_response
            )
        seen.points = {shard: seen.points[shard] for shard in plan.to_measure if shard in seen.points}
        self._age_ms = {shard: self._age_ms[shard] + passed_ms for shard in seen.points}
        age_ms_max = metadata.settings.balance_after_ms
        due = [shard for shard in dict.fromkeys(plan.to_measure) if self._age_ms.get(shard, age_ms_max) >= age_ms_max]
        for shard in due[:REQUESTS_PER_ROUND_MAX]:
            if (measured := self._stats.shards.get(shard)) is not None:
                self._env.rpc.call(measured.report.live_voters[0], SPLIT_POINTS, shard, partial(self._on_points, shard))
        return plan.is_pending

    def _on_points(self, shard: ShardId, points: SplitPoints | RaftCacheError | None) -> None:
        """Stores a shard's split points. After an error or None, the next round asks again."""
        if isinstance(points, SplitPoints):
            self._seen.points[shard], self._age_ms[shard] = points, 0
