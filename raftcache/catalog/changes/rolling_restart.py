"""Records the progress of a rolling restart or upgrade in a job. A CLI command drives it, because no node can restart
another.

Rules of this file:
- the functions are pure, and run inside the catalog's compare-and-swap;
- at most one rolling restart is open, and one command drives it. Two would stop two hosts at once;
- a command that stops marks the job as paused. The next command continues the job, or cancels it if it wants another
  release.
"""

from dataclasses import replace

from msgspec import structs

from raftcache.catalog.changes.job_submit import REASON_CHARACTERS_MAX, cancel_job, submit_job
from raftcache.catalog.jobs import OPERATOR, Job, JobOrigin, JobState, RollingRestartSpec
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import PreconditionFailed


def record_rolling_restart(
    metadata: ClusterMetadata,
    restart: RollingRestartSpec,
    *,
    note: str,
    finished: bool,
    now_ms: int,
    origin: JobOrigin = OPERATOR,
) -> ClusterMetadata:
    """Returns the metadata with the progress of a rolling restart recorded in its job. A CLI command drives the
    restart, and `note` says what it waits for. Its first report creates the job, or takes over a paused one.

    Raises: `PreconditionFailed` if the command must stop, because its job was cancelled or another command drives a
    rolling restart.
    """
    if find_rolling_restart(metadata, restart.runner) is None:
        metadata = _with_runner(metadata, restart, origin, now_ms)
    job = find_rolling_restart(metadata, restart.runner)
    assert job is not None, f"runner {restart.runner} got no job"
    assert isinstance(job.spec, RollingRestartSpec), job
    if not job.is_open:
        if finished or job.state is JobState.DONE:
            return metadata
        raise PreconditionFailed(f"job {job.id} ({job.what}) was cancelled: do not stop any more hosts")
    # In an upgrade each node reports its release. In a plain restart only the job remembers which nodes are done.
    done = metadata.nodes.keys() & (restart.done if restart.release else restart.done + job.spec.done)
    job = replace(job, spec=structs.replace(restart, done=tuple(sorted(done))), total=len(metadata.nodes))
    note = note[:REASON_CHARACTERS_MAX]
    if finished:
        return metadata.with_job(job.with_end(JobState.DONE, now_ms, note))
    return metadata.with_job(job.with_progress(now_ms, left=job.total - len(done), waits_for=note))


def find_rolling_restart(metadata: ClusterMetadata, runner: int) -> Job | None:
    """Returns the rolling restart job, open or ended, of the CLI command that has the random id `runner`, or None."""
    for job in metadata.jobs.values():
        if isinstance(job.spec, RollingRestartSpec) and job.spec.runner == runner:
            return job
    return None


def _with_runner(
    metadata: ClusterMetadata, restart: RollingRestartSpec, origin: JobOrigin, now_ms: int
) -> ClusterMetadata:
    """Returns the metadata with a job assigned to `restart.runner`, the CLI command that drives the restart. That is a
    paused job for the same release, or else a new job.

    Raises: `PreconditionFailed` if another command is driving a rolling restart.
    """
    for job in metadata.open_jobs():
        spec = job.spec
        if not isinstance(spec, RollingRestartSpec):
            continue
        if not spec.paused:
            raise PreconditionFailed(
                f"another command is running job {job.id} ({job.what}). If it was killed, run `raftcache jobs cancel {job.id}` first"
            )
        if spec.release == restart.release:
            return metadata.with_job(replace(job, spec=structs.replace(spec, runner=restart.runner)))
        metadata = cancel_job(metadata, job.id, now_ms, "another restart or upgrade has begun")
    return submit_job(metadata, restart, origin, now_ms)
