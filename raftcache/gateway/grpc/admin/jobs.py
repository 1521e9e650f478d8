"""The gRPC admin methods that submit, list and cancel jobs."""

from raftcache.admin.v1 import admin_pb2
from raftcache.auth.roles import Privilege
from raftcache.catalog.jobs import (
    DecommissionSpec,
    DrainSpec,
    Job,
    JobSpec,
    LabelSpec,
    RollingRestartSpec,
    UndrainSpec,
)
from raftcache.catalog.restore import RestoreSpec
from raftcache.errors import InvalidRequest
from raftcache.gateway.grpc.admin.messages import to_message
from raftcache.gateway.grpc.server.parsing import unknown_enum_error
from raftcache.model.ids import NodeId, ShardId, Slot
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.admin.model import SubmitResult
from raftcache.node.topology.job_progress import JobProgress
from raftcache.telemetry.events import redact_keys

RELEASE_CHARACTERS_MAX = 64


class JobService:
    """The gRPC handlers that submit, list and cancel jobs through `JobAdmin`."""

    def __init__(self, admin: ClusterAdmin) -> None:
        self._admin = admin

    async def list_jobs(self, request: admin_pb2.ListJobsRequest) -> admin_pb2.ListJobsResponse:
        """Returns the jobs that are in progress or, with `ended`, those that are over."""
        jobs = await self._admin.jobs.list_jobs(ended=request.ended)
        progress = await self._admin.jobs.progress(jobs)
        return admin_pb2.ListJobsResponse(jobs=[job_message(job, progress[job.id]) for job in jobs])

    async def get_job(self, request: admin_pb2.GetJobRequest) -> admin_pb2.GetJobResponse:
        """Returns a job by its id or idempotency key, or an empty response. `steps` adds what its shards wait for."""
        job = await self._admin.jobs.find(request.name) if request.name else None
        if job is None:
            return admin_pb2.GetJobResponse()
        steps = await self._admin.jobs.steps(job) if request.steps else []
        progress = await self._admin.jobs.progress([job])
        return admin_pb2.GetJobResponse(job=job_message(job, progress[job.id]), steps=map(redact_keys, steps))

    async def split_shard(
        self, request: admin_pb2.SplitShardRequest, caller: AdminCaller
    ) -> admin_pb2.SplitShardResponse:
        """Starts a job that splits a shard. Raises: `InvalidRequest` if the request has both `at` and `by_load`."""
        at = Slot(request.at) if request.HasField("at") else None
        if at is not None and request.by_load:
            raise InvalidRequest("specify a slot or request a split by load, but not both", metadata={"field": "at"})
        origin = caller.job_origin(reason=request.reason, key=request.key)
        at, submitted = await self._admin.jobs.split(
            ShardId(request.shard), origin, at=at, by_load=request.by_load, dry_run=request.dry_run
        )
        return admin_pb2.SplitShardResponse(description=submitted.description, job=job_id_of(submitted), at=at)

    async def cancel_job(self, request: admin_pb2.CancelJobRequest, caller: AdminCaller) -> admin_pb2.CancelJobResponse:
        """Cancels a job, unless it has ended or is in its last step.

        Only an administrator may cancel a restore, because that can let clients in before the users are restored.
        """
        if not caller.has(Privilege.ADMIN):
            found = await self._admin.jobs.cancel(request.id, dry_run=True)
            if isinstance(found.spec, RestoreSpec):
                caller.require(Privilege.ADMIN)
        job = await self._admin.jobs.cancel(request.id, dry_run=request.dry_run)
        return admin_pb2.CancelJobResponse(job=job_message(job))

    async def record_rolling_restart(
        self, request: admin_pb2.RecordRollingRestartRequest, caller: AdminCaller
    ) -> admin_pb2.RecordRollingRestartResponse:
        """Stores the progress of a rolling restart or upgrade, which the command line drives.

        Raises: `InvalidRequest` if the runner or the state is missing, or the name of the release is too long.
        """
        if not (request.runner and request.state) or len(request.release) > RELEASE_CHARACTERS_MAX:
            raise InvalidRequest(
                f"a runner and a state are required, and the release may have at most {RELEASE_CHARACTERS_MAX} "
                "characters"
            )
        done = tuple(NodeId(node) for node in request.done_nodes)
        restart = RollingRestartSpec(
            request.release, request.runner, done, paused=request.state == admin_pb2.ROLLING_RESTART_STATE_PAUSED
        )
        finished = request.state == admin_pb2.ROLLING_RESTART_STATE_FINISHED
        job = await self._admin.jobs.record_rolling_restart(
            restart, caller.job_origin(), note=request.note, finished=finished
        )
        assert isinstance(job.spec, RollingRestartSpec), job
        return admin_pb2.RecordRollingRestartResponse(job=job.id, done_nodes=job.spec.done)

    async def report_restore_progress(
        self, request: admin_pb2.ReportRestoreProgressRequest
    ) -> admin_pb2.ReportRestoreProgressResponse:
        """Records how much of a backup its command has sent, for `raftcache status` and the console."""
        await self._admin.jobs.record_restore_progress(
            request.backup, percent=request.percent, namespace=request.namespace
        )
        return admin_pb2.ReportRestoreProgressResponse()

    async def change_nodes(
        self, request: admin_pb2.ChangeNodesRequest, caller: AdminCaller
    ) -> admin_pb2.ChangeNodesResponse:
        """Starts a job that drains, undrains, labels or decommissions nodes."""
        origin = caller.job_origin(reason=request.reason, key=request.key)
        submitted = await self._admin.jobs.submit(_spec_of(request), origin, dry_run=request.dry_run)
        return admin_pb2.ChangeNodesResponse(description=submitted.description, job=job_id_of(submitted))


def _spec_of(request: admin_pb2.ChangeNodesRequest) -> JobSpec:
    """Returns the job that the request asks for. Raises: `InvalidRequest` for an unknown action."""
    nodes = tuple(NodeId(node) for node in sorted(set(request.nodes)))
    if request.action == admin_pb2.NODE_ACTION_DRAIN:
        return DrainSpec(nodes)
    if request.action == admin_pb2.NODE_ACTION_UNDRAIN:
        return UndrainSpec(nodes)
    if request.action == admin_pb2.NODE_ACTION_DECOMMISSION:
        return DecommissionSpec(nodes)
    if request.action == admin_pb2.NODE_ACTION_LABEL:
        return LabelSpec(nodes, dict(request.labels))
    raise unknown_enum_error("action", request.action)


def job_id_of(submitted: SubmitResult) -> int:
    """Returns the id of the submitted job, or 0 if there is none, as in a dry run."""
    return submitted.job.id if submitted.job is not None else 0


def job_message(job: Job, progress: JobProgress | None = None) -> admin_pb2.Job:
    """Converts a job, including the fields of `job.origin` and its `progress`, into one protobuf message."""
    internal = ("spec", "origin", "progressed_ms", "retries", "cancelled_by_operator")
    return to_message(
        admin_pb2.Job, job, job.origin, progress or JobProgress(), omit=internal, note=redact_keys(job.note)
    )
