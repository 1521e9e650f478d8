"""The admin calls that submit, list and cancel jobs, the recorded changes of the cluster."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from raftcache.catalog.changes.disk_space import DiskBudget, SpaceUsage, check_in_steps
from raftcache.catalog.changes.job_submit import cancel_job, find_job, submit_job
from raftcache.catalog.changes.rolling_restart import find_rolling_restart, record_rolling_restart
from raftcache.catalog.changes.split import PERCENT, check_split, slots_to_split
from raftcache.catalog.changes.split_placement import place_children
from raftcache.catalog.jobs import (
    OPERATOR,
    DecommissionSpec,
    DrainSpec,
    Job,
    JobOrigin,
    JobSpec,
    JobState,
    LabelSpec,
    ReplaceSpec,
    ReplicaChangeSpec,
    RollingRestartSpec,
    SplitSpec,
)
from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata
from raftcache.catalog.restore import RestoreSpec, RestoreStage
from raftcache.errors import OutcomeUnknown, PreconditionFailed, Unavailable
from raftcache.model.ids import ShardId, Slot
from raftcache.node.admin.model import ClusterInfo, SubmitResult
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import Node
from raftcache.node.topology.job_progress import SNAPSHOT_PROGRESS, JobProgress
from raftcache.shard.rpc.bootstrap import IDENTIFY_NODE
from raftcache.shard.settings import MIB
from raftcache.shard.split.split_point import SPLIT_POINTS, SplitPoint


class JobAdmin:
    """Serves the admin calls that submit, list and cancel jobs."""

    def __init__(self, node: Node, cluster: Callable[[], Awaitable[ClusterInfo]]) -> None:
        self._node = node
        self._peers = PeerClient(node)
        self._cluster = cluster

    async def list_jobs(self, *, ended: bool = False) -> list[Job]:
        """Returns the open jobs that this node knows, or with `ended` the ended ones, oldest first. It needs no quorum."""
        jobs = self._node.require_engine().metadata.jobs
        return [jobs[number] for number in sorted(jobs) if jobs[number].is_open is not ended]

    async def find(self, name: str) -> Job | None:
        """Returns the job with this id or idempotency key, from the catalog if need be, or None."""
        # A node that was removed can still report that its own decommission is done.
        engine = self._node.engine or self._node.require_engine()
        job = _find_by_name(engine.metadata, name)
        if job is None or (job.is_open and engine.registry.removed):
            job = _find_by_name(await self._peers.read_metadata(), name)
        return job

    async def progress(self, jobs: list[Job]) -> dict[int, JobProgress]:
        """Returns the progress of each of `jobs` by its id. It asks only the nodes that receive their snapshots."""
        # Like `find`, this also works on a node that was removed.
        engine = self._node.engine or self._node.require_engine()
        ids = {job.id for job in jobs if job.is_open}
        changing = [shard for shard in engine.metadata.shards.values() if shard.change and shard.change.id in ids]
        receivers = {node for shard in changing for node in shard.receiving_nodes()}
        reachable = [node for node in receivers if node == self._node.node or self._node.network.connected(node)]
        reports = await self._peers.call_all(reachable, SNAPSHOT_PROGRESS, None)
        return engine.topology.progress.of_jobs(jobs, [snapshot for report in reports.values() for snapshot in report])

    async def steps(self, job: Job) -> list[str]:
        """Describes the job's current step in each shard that it is changing: what the shard's leader waits for."""
        shards = (
            {shard.shard for shard in self._node.require_engine().metadata.shards_of_job(job)} if job.is_open else set()
        )
        if not shards:
            return []
        info = await self._cluster()
        return [f"shard {each.shard}: {each.change}" for each in info.shards if each.shard in shards and each.change]

    async def submit(self, spec: JobSpec, origin: JobOrigin = OPERATOR, *, dry_run: bool = False) -> SubmitResult:
        """Submits a job. Raises: `InvalidRequest` or `PreconditionFailed` if it is refused, as for lack of space."""
        if isinstance(spec, LabelSpec):
            await self._check_settings(spec)
        submit = partial(submit_job, spec=spec, origin=origin, now_ms=self._node.clock.wall_ms())
        return await self.submit_with(submit, spec, origin, dry_run=dry_run)

    async def submit_with(
        self, submit: Callable[[ClusterMetadata], ClusterMetadata], spec: JobSpec, origin: JobOrigin, *, dry_run: bool
    ) -> SubmitResult:
        """Checks the disk space, and updates the metadata with `submit`, which must at least add the job for `spec`."""
        before = await self._peers.read_metadata()
        if (
            isinstance(spec, (ReplicaChangeSpec, DrainSpec, DecommissionSpec, ReplaceSpec))
            and (planned := submit(before)) is not before
        ):
            for _ in check_in_steps(before=before, after=planned, space=space_of(await self._cluster())):
                await asyncio.sleep(0)

        def submitted(metadata: ClusterMetadata) -> Job | None:
            return next(
                (job for job in metadata.jobs.values() if job.id >= before.next_change and job.spec == spec), None
            )

        # A write whose response is lost is retried, and by then its job may have ended.
        after = (
            submit(before)
            if dry_run
            else await self._peers.update_metadata(lambda old: old if submitted(old) else submit(old))
        )
        if job := submitted(after) or find_job(after, spec, origin.key):
            return submit_result(job, before, dry_run=dry_run)
        return SubmitResult(f"{spec.describe(after.short_name)}: nothing to do")

    async def split(
        self, shard: ShardId, origin: JobOrigin, *, at: Slot | None = None, by_load: bool = False, dry_run: bool = False
    ) -> tuple[Slot, SubmitResult]:
        """Submits the job that splits a shard into two. Returns `(first slot of the second child, result)`.

        Without `at`, the split divides the shard's keys in half; with `by_load` it divides the recent requests instead.
        If the shard is being split already, or a job has the idempotency key of `origin`, the existing job is returned.

        Raises: `InvalidRequest` for a wrong shard or slot; `PreconditionFailed` if the shard cannot be split, or too
        few hosts have space for its copy; `Unavailable` if it has no leader.
        """
        metadata = await self._peers.read_metadata()
        for job in metadata.jobs.values():
            is_meant = job.origin.key == origin.key if origin.key else job.is_active
            if is_meant and isinstance(job.spec, SplitSpec) and job.spec.shard == shard and at in (None, job.spec.at):
                return job.spec.at, submit_result(job, metadata, dry_run=dry_run)
        lo, hi = slots_to_split(metadata, shard)
        if at is not None:
            check_split(metadata, SplitSpec(shard, at))
        info = await self._cluster()
        _check_room_for_split(metadata, metadata.shards[shard], space_of(info))
        shares = ""
        if at is None:
            point = await self._split_point(info, shard, by_load=by_load)
            at, unit = Slot(point.at), "requests" if by_load else "keys"
            shares = f", with {point.lower_percent}% and {100 - point.lower_percent}% of its {unit}"
            if 2 * point.top_slot_percent > 100:
                shares += f"\nslot {point.top_slot} alone has {point.top_slot_percent}% of them, and cannot be divided"
        submitted = await self.submit(SplitSpec(shard, at), origin, dry_run=dry_run)
        halves = f"the two new shards get the slots {lo}-{at - 1} and {at}-{hi - 1}{shares}"
        return at, SubmitResult(f"{submitted.description}\n{halves}", submitted.job)

    async def _split_point(self, info: ClusterInfo, shard: ShardId, *, by_load: bool) -> SplitPoint:
        """Asks the shard's leader for the slot that divides the shard's keys in half or, with `by_load`, its recent
        requests. `info` says which node leads.

        Raises: `Unavailable` if the shard has no leader; `PreconditionFailed` if it has had too few requests.
        """
        leader = next((each.leader_node for each in info.shards if each.shard == shard), None)
        points = await self._peers.call(leader, SPLIT_POINTS, shard) if leader else None
        if points is None:
            raise Unavailable(f"shard {shard} has no leader that could determine the split point; try again")
        point = points.by_load if by_load else points.by_keys
        if point is None:
            raise PreconditionFailed(
                f"shard {shard} has had too few requests to be split by load, which requires about 1,000 requests in "
                "30 s. Split it by its keys, or at a slot"
            )
        return point

    async def record_rolling_restart(
        self, restart: RollingRestartSpec, origin: JobOrigin = OPERATOR, *, note: str, finished: bool
    ) -> Job:
        """Records the progress of a rolling restart or upgrade, and returns its job.

        Raises: `PreconditionFailed` if the job was cancelled, or another command drives a rolling restart.
        """
        record = partial(
            record_rolling_restart,
            restart=restart,
            note=note,
            finished=finished,
            origin=origin,
            now_ms=self._node.clock.wall_ms(),
        )
        job = find_rolling_restart(await self._peers.update_metadata(record), restart.runner)
        assert job is not None, f"runner {restart.runner} has no job"
        return job

    async def record_restore_progress(self, backup: int, *, percent: int, namespace: str = "") -> None:
        """Records how much of `backup` its command has sent, to the temporary `namespace` or else to the whole cluster.
        It does nothing unless those keys are being restored.
        """
        now_ms, done = self._node.clock.wall_ms(), min(percent, PERCENT - 1)
        if namespace:
            self._node.require_engine().topology.progress.record_restore(namespace, done)
            return

        def record(metadata: ClusterMetadata) -> ClusterMetadata:
            job = metadata.restore_job
            if job is None or job.state is not JobState.RUNNING or not isinstance(job.spec, RestoreSpec):
                return metadata
            if (job.spec.backup, job.spec.stage) != (backup, RestoreStage.LOADING):
                return metadata
            # The percentage falls when an interrupted restore begins again.
            return metadata.with_job(replace(job, done=done, total=PERCENT, progressed_ms=now_ms))

        await self._peers.update_metadata(record)

    async def cancel(self, job_id: int, *, dry_run: bool = False) -> Job:
        """Cancels a job, and returns it in its new state. With `dry_run` nothing is written.

        Raises: `InvalidRequest` for an unknown job; `PreconditionFailed` if it is too late to cancel.
        """
        cancel = partial(cancel_job, job_id=job_id, now_ms=self._node.clock.wall_ms())
        after = cancel(await self._peers.read_metadata()) if dry_run else await self._peers.update_metadata(cancel)
        return after.jobs[job_id]

    async def _check_settings(self, spec: LabelSpec) -> None:
        """Raises `PreconditionFailed` for a label that a running node would change back to its own setting."""
        for node in sorted(self._node.require_engine().metadata.nodes.keys() & spec.nodes):
            try:
                entry = (await self._peers.call(node, IDENTIFY_NODE, None)).entry
            except (Unavailable, OutcomeUnknown):
                continue
            for name, value in entry.labels.items():
                if spec.labels.get(name, value) != value:
                    raise PreconditionFailed(
                        f"node {entry.name} has node.{name} = {value!r} in its settings: change it there, and restart the node"
                    )


def _check_room_for_split(metadata: ClusterMetadata, shard: ShardMetadata, space: SpaceUsage) -> None:
    """Raises `PreconditionFailed` unless enough hosts have an active node with disk space for the shard's children."""
    budget = DiskBudget(metadata, space)
    active = [node for node in metadata.nodes if metadata.is_active(node)]
    needs = f"the new shards need {len(shard.voters())} hosts with an active node"
    if place_children(metadata, shard, active) is None:
        raise PreconditionFailed(f"cannot split shard {shard.shard}: {needs}. Add or undrain a node first")
    if place_children(metadata, shard, [node for node in active if budget.fits(shard.shard, node)]) is None:
        size_mib = max(1, space.needed_bytes(shard.shard) // MIB)
        raise PreconditionFailed(
            f"cannot split shard {shard.shard}: {needs} that has {size_mib} MiB of disk space beyond "
            "storage.disk_free_bytes_min, and free memory. Free some space, or add a node"
        )


def space_of(info: ClusterInfo) -> SpaceUsage:
    """Returns the free space of the nodes that have answered, and the sizes of the shards."""
    return SpaceUsage(
        {node.node: node.free_bytes for node in info.nodes if node.free_bytes >= 0},
        {shard.shard: shard.state_bytes for shard in info.shards},
    )


def submit_result(job: Job, before: ClusterMetadata, *, dry_run: bool) -> SubmitResult:
    """Returns the answer to the operator who has submitted `job`. `before` is the cluster metadata before the
    submission. If the job existed then, the message says that it is not new.
    """
    if job.id < before.next_change:
        return SubmitResult(f"job {job.id}: {job.what} ({job.state.value} already)", job)
    what = job.what
    if isinstance(job.spec, (DecommissionSpec, ReplaceSpec)):
        what += f"; replicas to move: {job.total}"
    if dry_run:
        return SubmitResult(f"{what} (dry run: nothing was changed)")
    return SubmitResult(f"job {job.id}: {what}", job)


def _find_by_name(metadata: ClusterMetadata, name: str) -> Job | None:
    return next((job for job in metadata.jobs.values() if name in (str(job.id), job.origin.key)), None)
