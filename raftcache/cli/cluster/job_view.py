"""Looks up jobs, formats them as tables and as JSON, and waits for them to end."""

import sys
import time
from collections.abc import Iterable, Sequence

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.terminal import table, terminal_size
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import Document, as_document, format_age, format_timestamp, note, printable

OPEN_STATES = ("queued", "running", "cancelling")
POLL_SECONDS = 0.25
BAR_WIDTH = 20
REPORT_NS = 30 * NS_PER_SECOND
"""How often a job's progress is printed without a terminal, if only its percentage or its time left has changed."""
_PROGRESS = ("DONE", "PROGRESS", "LEFT")


def find_job(admin: AdminClient, name: str, *, steps: bool = False) -> admin_pb2.GetJobResponse:
    """Returns a job by its number or idempotency key, with each shard's progress if `steps` is set.

    Raises: `CliError` if there is none.
    """
    found = admin.job(name, steps=steps)
    if not found.HasField("job"):
        hint = "`raftcache jobs list` and `raftcache jobs list --ended` show the open and recent jobs"
        raise CliError(f"the cluster has no job {name!r}", code=ExitCode.NOT_FOUND, hint=hint)
    return found


def jobs_text(jobs: Iterable[admin_pb2.Job]) -> str:
    rows = [
        (
            job.id,
            job.state,
            *_progress_cells(job),
            _format_time(job.submitted_ms),
            job.user or job.by,
            job.what,
            _note_cell(job),
        )
        for job in jobs
    ]
    return table(("JOB", "STATE", *_PROGRESS, "SUBMITTED", "BY", "WHAT", "NOTE"), rows, right=("JOB", *_PROGRESS))


def jobs_summary(jobs: Iterable[admin_pb2.Job]) -> str:
    """Returns the table of jobs in `raftcache status`, or "" if there are none."""
    rows = [(job.id, job.state, *_progress_cells(job), job.what, _note_cell(job)) for job in jobs]
    return table(("JOB", "STATE", *_PROGRESS, "WHAT", "NOTE"), rows, right=("JOB", *_PROGRESS), fit=True)


def job_text(job: admin_pb2.Job, steps: Sequence[str]) -> str:
    """Returns the details of a job, followed by `steps`, the lines on its shards' progress."""
    facts = {
        "state": f"{job.state}, {job.done} of {job.total} done",
        "progress": _estimate_text(job),
        "waits for" if _is_blocked(job) else "note": job.note,
        "submitted": f"{_format_time(job.submitted_ms)} by {f'user {job.user}' if job.user else f'the {job.by}'}",
        "reason": printable(job.reason.encode()),
        "job id": job.key,
        "ended": _format_time(job.ended_ms),
    }
    lines = [f"{name:<10} {fact}" for name, fact in facts.items() if fact]
    return "\n  ".join([f"job {job.id}: {job.what}", *lines, *steps])


def job_document(job: admin_pb2.Job) -> Document:
    return as_document(
        job,
        nullable=("user", "reason", "key", "note"),
        omit=("submitted_ms", "ended_ms"),
        submitted=_format_time(job.submitted_ms),
        ended=_format_time(job.ended_ms),
    )


def time_left_cell(work: admin_pb2.Job | admin_pb2.Snapshot | admin_pb2.NamespaceRestore) -> str:
    """Returns the estimated time that a job, snapshot or restore still needs, as in `12m`, or `-` if that is unknown."""
    return format_age(1000 * work.seconds_left) if work.HasField("seconds_left") else "-"


def _progress_cells(job: admin_pb2.Job) -> tuple[str, str, str]:
    return f"{job.done}/{job.total}", f"{job.percent}%" if job.HasField("percent") else "-", time_left_cell(job)


def _estimate_text(job: admin_pb2.Job) -> str:
    """Returns a phrase such as `42%, about 5m left`, or "" if the job has nothing to show yet."""
    if job.HasField("seconds_left"):
        return f"{job.percent}%, about {time_left_cell(job)} left"
    return f"{job.percent}%" if job.percent else ""


def _is_blocked(job: admin_pb2.Job) -> bool:
    """Returns whether a job is queued or running and has a note, which then says what it is waiting for."""
    return job.state in ("queued", "running") and bool(job.note)


def _note_cell(job: admin_pb2.Job) -> str:
    """Returns the NOTE column of a job: what it is waiting for, or else why it was submitted and its last note."""
    if _is_blocked(job):
        return f"waits for {job.note}"
    return "; ".join(filter(None, (printable(job.reason.encode()), job.note)))


def _format_time(wall_ms: int) -> str | None:
    """Formats milliseconds since 1970 in RFC 3339 and UTC, in whole seconds. Returns None for 0, which means unset."""
    return format_timestamp(wall_ms, "seconds") if wall_ms else None


# --- Waiting ------------------------------------------------------------------------------------------------------


def wait_for_job(target: Target, job_id: int, *, wanted: str = "done") -> admin_pb2.Job:
    """Shows a job's progress until it has ended, and returns the job.

    Raises: `CliError` on a timeout, or if the job ends in a state other than `wanted`.
    """
    try:
        job = _poll_job(target, job_id)
    finally:
        if sys.stderr.isatty():
            _redraw("")
    if job.state != wanted:
        raise CliError(f"job {job.id} ({job.what}) has ended as {job.state}: {job.note}")
    return job


def _poll_job(target: Target, job_id: int) -> admin_pb2.Job:
    """Polls a job and shows its progress until it has ended, and returns it. Raises: `CliError` on a timeout."""
    told, filled, clock, report_ns = "", 0, SystemClock(), 0
    with AdminClient(target) as admin:
        while admin.seconds_left:
            try:
                job = find_job(admin, str(job_id)).job
            except CliError as failure:
                if failure.code != ExitCode.UNAVAILABLE:
                    raise
                # The last call is cut short by the deadline, which says nothing about the job.
                shown = progress = failure.message if admin.seconds_left or not told else told
            else:
                if job.state not in OPEN_STATES:
                    return job
                parts, doing = f"{job.done}/{job.total}", _note_cell(job) if job.note else job.state
                shown = progress = f"{parts} {doing}"
                if estimate := _estimate_text(job):
                    shown = f"{parts} ({estimate}) {doing}"
                filled = BAR_WIDTH * (job.percent or 100 * job.done // max(1, job.total)) // 100
            if sys.stderr.isatty():
                _redraw(f"job {job_id} [{'#' * filled:-<{BAR_WIDTH}}] {shown}")
            elif progress != told or (shown != progress and clock.monotonic_ns() >= report_ns):
                note(f"job {job_id}: {shown}")
                report_ns = clock.monotonic_ns() + REPORT_NS
            told = progress
            time.sleep(POLL_SECONDS)
    raise CliError(
        f"job {job_id} has not finished after {target.timeout:g} s: {told}",
        code=ExitCode.UNAVAILABLE,
        hint=f"the job continues in the background: follow it with `raftcache jobs show {job_id} --wait`, or stop "
        f"it with `raftcache jobs cancel {job_id}`",
    )


def _redraw(line: str) -> None:
    """Overwrites the terminal's current line with `line`."""
    size = terminal_size()
    width = (size.columns if size else 80) - 1
    click.echo(f"\r{line[:width]:<{width}}\r", err=True, nl=False)
