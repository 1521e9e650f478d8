"""Carries out a rolling restart or upgrade: polls the cluster, prints the next step, runs the operator's command, and
records the progress in a job.

Rules of this file:
- `RollingPlan` makes the decisions.
- A step is taken only after the cluster has recorded it. So cancelling the job stops this command, and a second command
  is refused.
- Nodes that do not respond are waited for, because they are expected to restart.
"""

import contextlib
import re
import secrets
import shlex
import subprocess
import time
from dataclasses import replace

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.status_view import Cluster
from raftcache.cli.upgrade.plan import FinishRestart, RestartHost, RollingPlan, WaitForCluster
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import PreconditionFailed, RaftCacheError
from raftcache.formats.feature_level import BASE, FIRST_RELEASES, peer_level_min
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note
from raftcache.version import VERSION

POLL_SECONDS = 0.5
"""The time between two polls: shorter than a restart, and longer than nodes take to reconnect after one."""
CALL_SECONDS = 15.0
"""Timeout of one admin call across all endpoints. It allows for several elections."""
STANDARD_ERROR = 2
OLDEST_READABLE_RELEASE = "0.5.0"
"""The oldest release whose data directories this one opens."""


def fetch_cluster(target: Target) -> Cluster:
    """Returns the cluster's status before a rolling restart. It does not retry, because the address may be wrong.

    Raises: `CliError` if no node responds, or if the credentials are a node's `admin.token`, which is invalid once that
    node restarts.
    """
    if target.has_node_token:
        raise CliError(
            "admin.token is valid only on one node, and only until that node restarts",
            code=ExitCode.USAGE,
            hint="log in as a user with the role operator",
        )
    with AdminClient(replace(target, timeout=min(target.timeout, CALL_SECONDS))) as admin:
        return admin.cluster()


def choose_release(cluster: Cluster, wanted: str | None) -> str:
    """Returns the release to upgrade to: `wanted`, or else the newest that a node or this command runs. Raises:
    `CliError` if the cluster cannot move to it node by node.
    """
    for node in cluster.nodes:
        if node.version and is_older(node.version, than=OLDEST_READABLE_RELEASE):
            raise CliError(
                f"{node.name} runs {node.version}, and release {VERSION} cannot read its data directory: "
                "this cluster cannot be upgraded node by node",
                code=ExitCode.PRECONDITION,
                hint="save it with `raftcache backup save DIRECTORY`, and restore that into a new cluster; see "
                "`raftcache help upgrade`",
            )
    release = wanted or max([*(node.version for node in cluster.nodes), VERSION], key=_release_order)
    if not re.fullmatch(r"\d+\.\d+\.\d+[\w.+-]{0,32}", release):
        raise CliError(
            f"{release!r} is not a release number", code=ExitCode.USAGE, hint=f"specify a release, as in --to {VERSION}"
        )
    if cluster.feature_level < BASE:
        _check_level_1(cluster, release)
    oldest = FIRST_RELEASES.get(max(cluster.feature_level, BASE))
    if oldest is None:
        # Only a newer command knows which releases can start at that level.
        oldest = min((node.version for node in cluster.nodes if node.version), key=_release_order)
        if is_older(release, than=oldest):
            raise CliError(
                f"the cluster has feature level {cluster.feature_level}, which release {VERSION} does not support",
                code=ExitCode.PRECONDITION,
                hint=f"to roll back, use the `raftcache` command of release {oldest}",
            )
    if is_older(release, than=OLDEST_READABLE_RELEASE):
        raise CliError(
            f"release {release} cannot read the data directories of {OLDEST_READABLE_RELEASE} or later",
            code=ExitCode.PRECONDITION,
            hint=f"choose {oldest} or newer, or restore a backup of {release} into a new cluster of that release",
        )
    if is_older(release, than=oldest):
        raise CliError(
            f"release {release} cannot start at feature level {cluster.feature_level}, and the level cannot be lowered",
            code=ExitCode.PRECONDITION,
            hint=f"choose {oldest} or newer",
        )
    return release


def _check_level_1(cluster: Cluster, release: str) -> None:
    """Raises `CliError` if moving a cluster at level 1 to `release` involves a release that this one refuses there."""
    first = FIRST_RELEASES[peer_level_min(cluster.feature_level)]
    refusal = f"at feature level {cluster.feature_level}, nodes of {first} or later cannot work beside older ones"
    for node in cluster.nodes:
        if node.version and is_older(node.version, than=first):
            raise CliError(
                f"{node.name} runs {node.version}, and {refusal}; nothing was changed",
                code=ExitCode.PRECONDITION,
                hint=f"upgrade to {FIRST_RELEASES[BASE]} first, and raise the level with the `raftcache cluster upgrade` of "
                f"that release; or stop all nodes, start {first} or later on them, and run this command again; see "
                "`raftcache help upgrade`",
            )
    if is_older(release, than=first):
        raise CliError(
            f"the cluster cannot go back to {release} node by node: {refusal}",
            code=ExitCode.PRECONDITION,
            hint=f"choose {first} or newer, or restore a backup of {release} into a new cluster of that release",
        )


def check_no_rollback(cluster: Cluster, release: str) -> None:
    """Raises `CliError` if an unfinished job moves the cluster to an older release than `release`.

    An upgrade would cancel that job and raise the feature level, after which the rollback cannot be repeated.
    """
    for job in cluster.jobs:
        wanted = job.what.removeprefix("upgrade to ")
        if wanted != job.what and is_older(wanted, than=release):
            raise CliError(
                f"job {job.id} ({job.what}) has not finished; nothing was changed",
                code=ExitCode.PRECONDITION,
                hint=f"add `--to {wanted}` to continue that job, or `--to {release}` to cancel it and upgrade instead",
            )


def is_older(release: str, *, than: str) -> bool:
    """Returns whether `release` is older than `than`, by their major, minor and patch numbers."""
    return _version_numbers(release) < _version_numbers(than)


def _release_order(release: str) -> tuple[list[int], bool, str]:
    """Returns a sort key that orders releases from old to new, each after its development builds."""
    return _version_numbers(release), re.fullmatch(r"[\d.]+", release) is not None, release


def _version_numbers(release: str) -> list[int]:
    """Returns the major, minor and patch numbers of a release, as in `[0, 4, 0]`."""
    return [int(number) for number in re.findall(r"\d+", release)[:3]]


class RollingRunner:
    """Runs one rolling restart or upgrade from start to end, following a `RollingPlan`."""

    def __init__(self, target: Target, plan: RollingPlan, *, command: str | None, raises_level: bool) -> None:
        """`target.timeout` applies to each host. `command` is the shell command that restarts a host, or None if the
        operator does it by hand. `raises_level` says whether to raise the feature level at the end.
        """
        # The given endpoints will restart too, so use the addresses of all nodes.
        others = target.usable_addresses(node.client_address for node in plan.cluster.nodes)
        endpoints = dict.fromkeys((*target.endpoints, *others))
        anywhere = replace(target, endpoints=tuple(endpoints), timeout=CALL_SECONDS)
        self._admin = AdminClient(anywhere, plan.cluster.cluster)
        self._plan = plan
        self._command = command
        self._raises_level = raises_level
        self._timeout_seconds = target.timeout
        self._runner_id = secrets.randbits(62) + 1
        self._job_id = 0
        """The id of the job that records the progress; 0 until it exists."""
        self._last_commanded_host = ""
        """The host for which the restart command ran last."""
        self._last_message = ""

    def preview(self) -> str:
        """Returns the steps that `run` would take, as text, without changing anything."""
        with self._admin:
            step = self._poll()
            if isinstance(step, FinishRestart):
                return self._conclude(dry_run=True)
        steps = [self._instruction(host) for host in self._plan.pending_hosts()]
        steps += ["raise the feature level"] if self._raises_level else []
        waits = [self._describe_step(step)] if isinstance(step, WaitForCluster) else []
        return "\n".join([*waits, *steps, "(dry run: nothing was changed)"])

    def run(self) -> str:
        """Restarts all hosts one by one, and returns a sentence about the outcome. If it is interrupted, it marks the
        job as paused. Raises: `CliError`, `RaftCacheError`.
        """
        with self._admin:
            try:
                return self._restart_hosts()
            except BaseException:
                if self._job_id:
                    with contextlib.suppress(CliError, RaftCacheError):
                        self._record(
                            "its command, which has stopped: run it again", admin_pb2.ROLLING_RESTART_STATE_PAUSED
                        )
                raise

    def _restart_hosts(self) -> str:
        """Follows the plan until all hosts have restarted. Raises: `CliError` if no node restarts within the timeout."""
        plan, clock = self._plan, SystemClock()
        done, since_ns = len(plan.done), clock.monotonic_ns()
        while True:
            try:
                step = self._poll_and_record()
                if isinstance(step, FinishRestart):
                    return self._finish()
            except CliError as silence:
                step = WaitForCluster(silence.message)
            self._print_progress(self._describe_step(step))
            if isinstance(step, RestartHost) and self._command and step.host != self._last_commanded_host:
                self._run_command(self._command, step.host)
                since_ns = clock.monotonic_ns()
            elif len(plan.done) > done:
                done, since_ns = len(plan.done), clock.monotonic_ns()
            elif clock.monotonic_ns() - since_ns > self._timeout_seconds * NS_PER_SECOND:
                raise CliError(
                    f"no progress in {self._timeout_seconds:g} s at: {self._describe_step(step)}",
                    code=ExitCode.PRECONDITION,
                    hint="`raftcache status` shows what is wrong; run the same command again to continue",
                )

    def _poll(self) -> WaitForCluster | RestartHost | FinishRestart:
        time.sleep(POLL_SECONDS)
        return self._plan.next_step(self._admin.with_retries(self._admin.cluster))

    def _poll_and_record(self) -> WaitForCluster | RestartHost | FinishRestart:
        """Polls for the next step, and returns it after recording it in the job."""
        if not self._job_id:
            # First, because the record knows which nodes an earlier run has restarted.
            self._record("its first step")
        step = self._poll()
        if isinstance(step, WaitForCluster):
            self._record(f"the cluster: {step.reason}")
        else:
            self._record(f"the restart of {step.host}" if isinstance(step, RestartHost) else "its last step")
        return step

    def _finish(self) -> str:
        """Concludes the restart, marks its job as finished, and returns the outcome as a sentence."""
        try:
            outcome = self._conclude(dry_run=False)
        except PreconditionFailed as refusal:
            # A node has stopped since the last look.
            raise CliError(refusal.message) from refusal
        self._record(outcome, admin_pb2.ROLLING_RESTART_STATE_FINISHED)
        return outcome

    def _conclude(self, *, dry_run: bool) -> str:
        """Raises the feature level if that was requested, and returns the outcome as a sentence."""
        release = self._plan.release
        if not release:
            return "all nodes have restarted"
        if not self._raises_level:
            return f"all nodes run {release}; the feature level is unchanged"
        request = admin_pb2.RaiseFeatureLevelRequest(dry_run=dry_run)
        raised = self._admin.call_with_retries(request)
        return f"all nodes run {release}; {raised.description}"

    def _record(
        self, words: str, state: "admin_pb2.RollingRestartState.ValueType" = admin_pb2.ROLLING_RESTART_STATE_RUNNING
    ) -> None:
        """Saves the progress in the cluster's job for this restart, with `words` as its note. The response says which
        nodes an earlier run has restarted already.
        """
        plan = self._plan
        request = admin_pb2.RecordRollingRestartRequest(
            runner=self._runner_id,
            release=plan.release,
            done_nodes=plan.done,
            note=words,
            state=state,
        )
        recorded = self._admin.call_with_retries(request)
        self._job_id = recorded.job
        if not plan.release:
            plan.done.update(recorded.done_nodes)

    def _run_command(self, command: str, host: str) -> None:
        """Runs the operator's shell command with `{host}` replaced. Raises: `CliError` if it exits with an error."""
        line = command.replace("{host}", shlex.quote(host))
        if status := subprocess.call(line, shell=True, stdout=STANDARD_ERROR):
            raise CliError(
                f"`{line}` exited with status {status}",
                hint=f"make sure that {host} is running, then run the same command again to continue",
            )
        self._last_commanded_host = host

    def _describe_step(self, step: WaitForCluster | RestartHost) -> str:
        """Returns the progress line for a step."""
        if isinstance(step, WaitForCluster):
            return f"wait: {step.reason}"
        if step.host == self._last_commanded_host:
            lacking = f"does not run {self._plan.release}" if self._plan.release else "has not restarted"
            return f"wait: the command has ended, but {step.host} {lacking} yet"
        return f"now: {self._instruction(step.host)}"

    def _instruction(self, host: str) -> str:
        """Returns what must be done to `host`, as an instruction for the operator."""
        release = self._plan.release
        return f"stop {host}, install {release}, start it" if release else f"restart {host}"

    def _print_progress(self, words: str) -> None:
        """Prints `words` after the count of finished hosts, as in `[1/3]`, unless they repeat the last message."""
        if words != self._last_message:
            self._last_message, hosts = words, len(self._plan.hosts())
            note(f"[{hosts - len(self._plan.pending_hosts())}/{hosts}] {words}")
