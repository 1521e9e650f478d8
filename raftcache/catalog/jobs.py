"""The jobs in the cluster metadata.

    submitted ──► queued ──► running ──► done | failed
                     │          └──► cancelling ──► cancelled, or done if it was too late
                     └──► cancelled

`changes.job_submit` submits and cancels jobs, `changes.job_steps` decides their steps, and `JobRunner` takes those
steps on the catalog's leader. A job that moves replicas gives each affected shard a change (`shard_change`) with the
job's id, which the shard's leader carries out.

Rules of this file:
- a job's spec says what is wanted. Its progress, note and times are for people, and no step depends on them;
- ids are never used again.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from msgspec import Struct

from raftcache.catalog.restore import RestoreSpec
from raftcache.model.ids import NodeId, ShardId, Slot

HISTORY_MAX: Final = 100
"""The number of ended jobs that the cluster metadata keeps. It applies to operators' jobs and to automatic jobs
separately, so a busy balancer never pushes out what a person did.
"""
STALLED_MS: Final = 600_000
"""How long a job may make no progress before `raftcache status` reports it. Even a replica of many gigabytes is copied
sooner.
"""

NameOf = Callable[[NodeId], str]
"""A function that returns the name of a node, for messages."""


class ReplicaChangeSpec(Struct, frozen=True, tag="replicas"):
    """The spec of a job that adds, removes, moves, promotes or rebuilds one replica of one shard."""

    shard: ShardId
    action: str
    """`add`, `remove`, `move`, `promote`, or `rebuild`, which replaces a stopped voter on its own node."""
    node: NodeId
    """The node that holds the replica, or that gets it if the action is `add`."""
    target: NodeId | None = None
    """The node to which the replica moves. It is None for every action but `move`."""

    @property
    def receiver(self) -> NodeId | None:
        """The node that gets a new voter by this job, or None if the job only removes a replica."""
        return self.node if self.action in ("add", "promote", "rebuild") else self.target

    def describe(self, name_of: NameOf) -> str:
        if self.target is not None:
            return f"move shard {self.shard} from {name_of(self.node)} to {name_of(self.target)}"
        return f"{self.action} a replica of shard {self.shard} on {name_of(self.node)}"


class SplitSpec(Struct, frozen=True, tag="split"):
    """The spec of a job that splits a shard into two new ones while it serves."""

    shard: ShardId
    at: Slot
    """The first slot of the second new shard. The first new shard gets the slots below it."""

    def describe(self, name_of: NameOf) -> str:
        return f"split shard {self.shard} at slot {self.at}"


class ReplicaCountSpec(Struct, frozen=True, tag="replica-count"):
    """The spec of a job that brings every shard, the catalog included, to the cluster's replica count.

    A job that the cluster submits by itself only adds voters. An operator's job also removes them.
    """

    replicas: int

    def describe(self, name_of: NameOf) -> str:
        return f"bring every shard to {self.replicas} replica{'s' if self.replicas > 1 else ''}"


class DrainSpec(Struct, frozen=True, tag="drain"):
    """The spec of a job that drains nodes: they give up their leaderships and get no new replicas."""

    nodes: tuple[NodeId, ...]

    def describe(self, name_of: NameOf) -> str:
        return f"drain {format_nodes(self.nodes, name_of)}"


class UndrainSpec(Struct, frozen=True, tag="undrain"):
    """The spec of a job that makes drained nodes active again, so that they may lead shards and get replicas."""

    nodes: tuple[NodeId, ...]

    def describe(self, name_of: NameOf) -> str:
        return f"undrain {format_nodes(self.nodes, name_of)}"


class LabelSpec(Struct, frozen=True, tag="label"):
    """The spec of a job that sets the zone, rack or host labels of nodes. An empty value removes a label."""

    nodes: tuple[NodeId, ...]
    labels: dict[str, str]

    def describe(self, name_of: NameOf) -> str:
        labels = " ".join(f"{name}={value}" for name, value in sorted(self.labels.items()))
        return f"label {format_nodes(self.nodes, name_of)}: {labels}"


class DecommissionSpec(Struct, frozen=True, tag="decommission"):
    """The spec of a job that moves all replicas off the nodes, and then removes the nodes from the cluster."""

    nodes: tuple[NodeId, ...]

    def describe(self, name_of: NameOf) -> str:
        return f"decommission {format_nodes(self.nodes, name_of)}"


class ReplaceSpec(Struct, frozen=True, tag="replace"):
    """The spec of a job that moves all replicas of `node` to `successor`, and then removes `node` from the cluster."""

    node: NodeId
    successor: NodeId

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """The node that leaves the cluster, as a tuple like `DecommissionSpec.nodes`."""
        return (self.node,)

    def describe(self, name_of: NameOf) -> str:
        return f"replace {name_of(self.node)} by {name_of(self.successor)}"


class RollingRestartSpec(Struct, frozen=True, tag="rolling-restart"):
    """The spec and progress of a job in which a CLI command restarts or upgrades all nodes, one host at a time."""

    release: str
    """The version that all nodes are to run afterwards. It is empty for a plain restart."""
    runner: int
    """A random number that identifies the run of the CLI command that drives the job."""
    done: tuple[NodeId, ...] = ()
    """The nodes that need no restart any more."""
    paused: bool = False
    """Whether the CLI command that ran the job has stopped. A new command may then take the job over."""

    def describe(self, name_of: NameOf) -> str:
        return f"upgrade to {self.release}" if self.release else "restart all nodes"


JobSpec = (
    ReplicaChangeSpec
    | SplitSpec
    | ReplicaCountSpec
    | DrainSpec
    | UndrainSpec
    | LabelSpec
    | DecommissionSpec
    | ReplaceSpec
    | RestoreSpec
    | RollingRestartSpec
)
"""What a job is to achieve. A spec's tag names the kind of job, and its `describe` returns the text for operators."""


class JobState(StrEnum):
    """The state of a job, as the cluster metadata stores it. A queued, running or cancelling job is open."""

    QUEUED = "queued"
    RUNNING = "running"
    CANCELLING = "cancelling"
    DONE = "done"
    CANCELLED = "cancelled"
    FAILED = "failed"


@dataclass(slots=True, frozen=True)
class JobOrigin:
    """Who submitted a job, why, and under which idempotency key."""

    by: str = "operator"
    """The submitter: `operator`, `planner` (the balancer) or `cluster` (an automatic repair or replacement)."""
    reason: str = ""
    key: str = ""
    """The caller's idempotency key, or empty. While its job is remembered, the same key creates no other."""
    user: str = ""
    """The user who submitted the job, or empty if the cluster itself did or access control was off."""


OPERATOR: Final = JobOrigin()
"""The origin of a job that an operator submitted without a reason or an idempotency key."""


@dataclass(slots=True, frozen=True)
class Job:
    """The record of one change of the cluster: what it is to achieve, who submitted it, and its progress.

    Times are in milliseconds since 1970, by the wall clock of the node that wrote them.
    """

    id: int
    spec: JobSpec
    what: str
    """A description for people. It is stored, because the names of nodes are forgotten when they leave."""
    origin: JobOrigin
    state: JobState
    submitted_ms: int
    progressed_ms: int = 0
    """When the job last made progress, or 0 if it has made none yet."""
    ended_ms: int = 0
    done: int = 0
    """How many of the `total` parts are done: replicas, shards, leaderships, nodes or stages."""
    total: int = 1
    note: str = ""
    """What an open job is waiting for, or why a job was cancelled or has failed."""
    retries: int = 0
    """How often the job has had to begin again. Only a split does that, with new shards each time."""
    cancelled_by_operator: bool = False
    """Whether an operator has asked to cancel the job, even if too late to stop it. The balancer then waits before it
    repeats the job.
    """

    @property
    def kind(self) -> str:
        """The name of the job's kind, such as `drain` or `decommission`."""
        return str(self.spec.__struct_config__.tag)

    @property
    def is_open(self) -> bool:
        """Whether the job has not ended yet."""
        return self.state in (JobState.QUEUED, JobState.RUNNING, JobState.CANCELLING)

    @property
    def is_active(self) -> bool:
        """Whether the job is open, and is not being cancelled."""
        return self.state in (JobState.QUEUED, JobState.RUNNING)

    def is_stalled(self, now_ms: int) -> bool:
        return self.is_open and now_ms - (self.progressed_ms or self.submitted_ms) >= STALLED_MS

    def with_progress(self, now_ms: int, *, left: int, waits_for: str) -> "Job":
        """Returns the job as running, with `left` parts remaining and with `waits_for` as its note."""
        total = max(self.total, left)
        progressed = self.state is JobState.QUEUED or total - left > self.done
        since_ms = now_ms if progressed else self.progressed_ms
        return replace(
            self, state=JobState.RUNNING, progressed_ms=since_ms, done=total - left, total=total, note=waits_for
        )

    def with_end(self, state: JobState, now_ms: int, why: str = "") -> "Job":
        """Returns the job as ended in `state`, with `why` as its note."""
        return replace(
            self, state=state, ended_ms=now_ms, done=self.total if state is JobState.DONE else self.done, note=why
        )


def format_nodes(nodes: tuple[NodeId, ...], name_of: NameOf) -> str:
    """Formats up to four node names, as in `a, b, c, d and 60 more`. The list is cut because even one host may have
    many nodes, one per core.
    """
    named = sorted(name_of(node) for node in nodes)
    return ", ".join(named[:4]) + (f" and {len(named) - 4} more" if len(named) > 4 else "")


def with_ended_job(jobs: dict[int, Job], ended: Job) -> dict[int, Job]:
    """Returns `jobs` with `ended` added, and without the oldest ended jobs beyond `HISTORY_MAX`. A restore is never
    dropped, because it determines whether the cluster accepts clients.
    """
    alike = sorted(
        (job.ended_ms, job.id)
        for job in jobs.values()
        if not job.is_open
        and (job.origin.by == OPERATOR.by) == (ended.origin.by == OPERATOR.by)
        and not isinstance(job.spec, RestoreSpec)
    )
    forgotten = {number for _, number in alike[: 1 - HISTORY_MAX]}
    return {number: job for number, job in jobs.items() if number not in forgotten} | {ended.id: ended}
