"""`raftcache jobs`, and the options of every command that submits a job."""

from dataclasses import dataclass
from functools import wraps
from typing import Any

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.job_view import find_job, job_document, job_text, jobs_text, wait_for_job
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, target_options, with_default_timeout
from raftcache.toolkit.output import JSON, Document, output_option, show

WAIT_SECONDS = 3600.0
"""The default timeout with `--wait`, which is enough to copy a few hundred gigabytes."""

_wait_option = click.option("--wait", is_flag=True, help="Wait for the job to finish, by default for up to 1h.")
_dry_run_option = click.option("--dry-run", is_flag=True, help="Check the change without making it.")


@dataclass(frozen=True, slots=True)
class JobOptions:
    """The options of a command that submits a job. `key` is the idempotency key, from `--job-id`."""

    target: Target
    output: str
    dry_run: bool
    wait: bool
    key: str
    reason: str

    @property
    def should_wait(self) -> bool:
        """Whether the command must wait for its jobs to end."""
        return self.wait and not self.dry_run

    def show_outcome(self, schema: str, document: Document, description: str, job_ids: list[int]) -> None:
        """Prints `description` of the jobs that were submitted, and with `--wait` waits for them to end. `schema` and
        `document` are for JSON output.

        Raises: `CliError` if a job fails or the wait times out.
        """
        if self.output != JSON:
            click.echo(description)
        submitted = [job_id for job_id in job_ids if job_id]
        if self.should_wait:
            for job_id in submitted:
                wait_for_job(with_wait_timeout(self.target), job_id)
        outcome = {"dry_run": self.dry_run, "done": self.should_wait, "description": description}
        text = "done" if self.should_wait else None
        show(self.output, schema, document | outcome | {"jobs": [str(job_id) for job_id in submitted]}, text)


def job_options(function: Any) -> Any:
    """Adds the options of a command that submits a job. The command gets them as one `JobOptions`."""

    @_dry_run_option
    @_wait_option
    @click.option(
        "--job-id",
        "key",
        default="",
        help="Your own id for the job. Repeating the command with the same id does not submit a second job.",
    )
    @click.option("--reason", default="", help="A reason to record in the job history.")
    @target_options
    @output_option
    @wraps(function)
    def command(
        *, target: Target, output: str, dry_run: bool, wait: bool, key: str, reason: str, **others: Any
    ) -> None:
        function(options=JobOptions(target, output, dry_run, wait, key, reason), **others)

    return command


def with_wait_timeout(target: Target) -> Target:
    """Returns `target` with the long default timeout of `--wait`, unless the user gave `--timeout`."""
    return with_default_timeout(click.get_current_context(), target, WAIT_SECONDS)


@click.group()
def jobs() -> None:
    """List, follow and cancel changes to the cluster.

    Every replica move, split, replica count change, drain, decommission, replacement, restore and upgrade runs as a
    job, whether an operator or the cluster started it. JOB is the job's number, or the id that you gave with --job-id.

    \b
    raftcache jobs list
    raftcache jobs show 12 --wait
    raftcache jobs cancel 12
    raftcache cluster set jobs.moves-max 0      start no new moves
    """


@jobs.command("list")
@click.option("--ended", is_flag=True, help="List the jobs that have ended instead.")
@target_options
@output_option
def list_(ended: bool, target: Target, output: str) -> None:
    """List the open jobs, and what each is waiting for.

    The history (--ended) contains the last 100 jobs that operators submitted and the last 100 other jobs.

    \b
    raftcache jobs list
    raftcache jobs list --ended -o json | jq '.jobs[] | select(.by == "planner") | .reason'
    """
    with translate_errors(writes=False), AdminClient(target) as admin:
        listed = admin.jobs(ended=ended)
    show(output, "jobs", {"jobs": [job_document(job) for job in listed]}, jobs_text(listed))


@jobs.command("show")
@click.argument("name", metavar="JOB")
@_wait_option
@target_options
@output_option
def show_(name: str, wait: bool, target: Target, output: str) -> None:
    """Show one job, and what each of its shards is waiting for.

    With --wait, the exit code is 0 only if the job succeeds.

    \b
    raftcache jobs show 12
    raftcache jobs show 12 --wait --timeout 10m
    """
    with translate_errors(writes=False), AdminClient(target) as admin:
        found = find_job(admin, name, steps=not wait)
    job = wait_for_job(with_wait_timeout(target), found.job.id) if wait else found.job
    show(output, "job", job_document(job) | {"steps": list(found.steps)}, job_text(job, found.steps))


@jobs.command()
@click.argument("name", metavar="JOB")
@_dry_run_option
@_wait_option
@target_options
@output_option
def cancel(name: str, dry_run: bool, wait: bool, target: Target, output: str) -> None:
    """Cancel a job.

    The job's nodes become active again, but replicas that have already moved are not moved back. Cancelling a split
    leaves the shard unchanged, and pauses automatic splits for ten minutes.

    If the new replica of a move is already a voter, the move is completed instead, and --wait exits with code 1. A job
    that has ended or is in its last step cannot be cancelled (exit code 6).

    \b
    raftcache jobs cancel 12 --wait
    """
    with translate_errors(writes=not dry_run), AdminClient(target) as admin:
        job = admin.send(admin_pb2.CancelJobRequest(id=find_job(admin, name).job.id, dry_run=dry_run)).job
    if wait and not dry_run:
        job = wait_for_job(with_wait_timeout(target), job.id, wanted="cancelled")
    outcome = "can be cancelled (dry run: nothing was changed)" if dry_run else f"is {job.state}"
    show(output, "job-cancel", job_document(job) | {"dry_run": dry_run}, f"job {job.id} ({job.what}) {outcome}")
