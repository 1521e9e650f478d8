"""Ops: the one record in the directory for everything that changes the cluster.

    filed ──► queued ──► running ──► done | failed
                 │          └──► cancelling ──► cancelled, or done if it was too late
                 └──► cancelled

`job_submit` files and cancels them, `job_steps` decides their steps, and `JobRunner` takes those on the catalog's leader. An op that
changes replicas gives each shard a change (`shard_change`) with the op's id, which the shard's leader carries out.

Rules of this file:
- the goal says what is wanted. Progress, note and times are for people: no step depends on them;
- ids are never used again.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Any, Final

from raftcache.catalog.restore import RestoreSpec, decode_restore_spec
from raftcache.ids import NodeId, ShardId

HISTORY_MAX: Final = 100
"""Ended ops that are kept: so many of operators, and so many of others. A busy planner never pushes out what a person did."""
STALLED_MS: Final = 600_000
"""Operators are told of an op without progress for this long. A replica of many gigabytes is copied sooner."""

NameOf = Callable[[NodeId], str]


@dataclass(slots=True, frozen=True)
class ReplicaChangeSpec:
    """One replica of a shard comes, goes or moves."""

    shard: ShardId
    action: str
    """`add`, `remove`, `move`, `promote`; or `rebuild`: a new replica replaces the stopped voter on the same node."""
    node: NodeId
    target: NodeId | None = None
    """Of a move."""

    @property
    def receiver(self) -> NodeId | None:
        """The node that gets a voter."""
        return self.node if self.action in ("add", "promote", "rebuild") else self.target

    def describe(self, name_of: NameOf) -> str:
        if self.target is not None:
            return f"move shard {self.shard} from {name_of(self.node)} to {name_of(self.target)}"
        return f"{self.action} a replica of shard {self.shard} on {name_of(self.node)}"


@dataclass(slots=True, frozen=True)
class DrainSpec:
    """The nodes lead nothing and get no replicas, until an `UndrainSpec`."""

    nodes: tuple[NodeId, ...]

    def describe(self, name_of: NameOf) -> str:
        return f"drain {format_nodes(self.nodes, name_of)}"


@dataclass(slots=True, frozen=True)
class UndrainSpec:
    """Drained nodes are active again."""

    nodes: tuple[NodeId, ...]

    def describe(self, name_of: NameOf) -> str:
        return f"undrain {format_nodes(self.nodes, name_of)}"


@dataclass(slots=True, frozen=True)
class LabelSpec:
    """The nodes get labels. An empty value removes one."""

    nodes: tuple[NodeId, ...]
    labels: dict[str, str]

    def describe(self, name_of: NameOf) -> str:
        labels = " ".join(f"{name}={value}" for name, value in sorted(self.labels.items()))
        return f"label {format_nodes(self.nodes, name_of)}: {labels}"


@dataclass(slots=True, frozen=True)
class DecommissionSpec:
    """The nodes' replicas move to other nodes, then the nodes leave the cluster."""

    nodes: tuple[NodeId, ...]

    def describe(self, name_of: NameOf) -> str:
        return f"decommission {format_nodes(self.nodes, name_of)}"


@dataclass(slots=True, frozen=True)
class ReplaceSpec:
    """The node's replicas move to its successor, then the node leaves the cluster."""

    node: NodeId
    successor: NodeId

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """Those that leave."""
        return (self.node,)

    def describe(self, name_of: NameOf) -> str:
        return f"replace {name_of(self.node)} by {name_of(self.successor)}"


@dataclass(slots=True, frozen=True)
class RollingRestartSpec:
    """All nodes restart, host by host; see `rolling_restart`."""

    release: str
    """What they are to run; empty: any."""
    runner: int
    """Names the command that drives it."""
    done: tuple[NodeId, ...] = ()
    paused: bool = False
    """That command has stopped."""

    def describe(self, name_of: NameOf) -> str:
        return f"upgrade to {self.release}" if self.release else "restart all nodes"


JobSpec = (
    ReplicaChangeSpec
    | DrainSpec
    | UndrainSpec
    | LabelSpec
    | DecommissionSpec
    | ReplaceSpec
    | RestoreSpec
    | RollingRestartSpec
)

JOB_KINDS: Final[dict[str, type]] = {
    "replicas": ReplicaChangeSpec,
    "drain": DrainSpec,
    "undrain": UndrainSpec,
    "label": LabelSpec,
    "decommission": DecommissionSpec,
    "replace": ReplaceSpec,
    "roll": RollingRestartSpec,
    "restore": RestoreSpec,
}
"""By the names that stand in the directory."""


class JobState(StrEnum):
    """Values are part of the directory's format."""

    QUEUED = "queued"
    RUNNING = "running"
    CANCELLING = "cancelling"
    DONE = "done"
    CANCELLED = "cancelled"
    FAILED = "failed"


@dataclass(slots=True, frozen=True)
class JobOrigin:
    """Who wants an op, and why."""

    by: str = "operator"
    """`operator`, `planner` or `cluster`."""
    reason: str = ""
    key: str = ""
    """The caller's own id for it. While the history has this key, it files nothing again."""


OPERATOR: Final = JobOrigin()


@dataclass(slots=True, frozen=True)
class Job:
    """See the module. Times are by the wall clock of the node that wrote them."""

    id: int
    goal: JobSpec
    what: str
    """The goal in words. It is kept because nodes leave the directory, and their names with them."""
    origin: JobOrigin
    state: JobState
    filed_ms: int
    progressed_ms: int = 0
    """When it last made progress; 0: not yet."""
    ended_ms: int = 0
    done: int = 0
    total: int = 1
    note: str = ""
    """What it waits for; or why it is cancelled, or has failed."""

    @property
    def kind(self) -> str:
        return next(name for name, kind in JOB_KINDS.items() if type(self.goal) is kind)

    @property
    def is_open(self) -> bool:
        return self.state in (JobState.QUEUED, JobState.RUNNING, JobState.CANCELLING)

    def is_stalled(self, now_ms: int) -> bool:
        return self.is_open and now_ms - (self.progressed_ms or self.filed_ms) >= STALLED_MS

    def with_progress(self, now_ms: int, *, left: int, waits_for: str) -> "Job":
        """With so many parts left to do."""
        total = max(self.total, left)
        progressed = self.state is JobState.QUEUED or total - left > self.done
        since_ms = now_ms if progressed else self.progressed_ms
        return replace(
            self, state=JobState.RUNNING, progressed_ms=since_ms, done=total - left, total=total, note=waits_for
        )

    def with_end(self, state: JobState, now_ms: int, why: str = "") -> "Job":
        return replace(
            self, state=state, ended_ms=now_ms, done=self.total if state is JobState.DONE else self.done, note=why
        )


def format_nodes(nodes: tuple[NodeId, ...], name_of: NameOf) -> str:
    """`a, b, c, d and 60 more`: a host may have a node per core."""
    named = sorted(name_of(node) for node in nodes)
    return ", ".join(named[:4]) + (f" and {len(named) - 4} more" if len(named) > 4 else "")


def with_ended_job(jobs: dict[int, Job], ended: Job) -> dict[int, Job]:
    """Puts an op into the history, which forgets its oldest. A restore stays for ever: it says whether the cluster is open."""
    alike = sorted(
        (job.ended_ms, job.id)
        for job in jobs.values()
        if not job.is_open
        and (job.origin.by == OPERATOR.by) == (ended.origin.by == OPERATOR.by)
        and not isinstance(job.goal, RestoreSpec)
    )
    forgotten = {number for _, number in alike[: 1 - HISTORY_MAX]}
    return {number: job for number, job in jobs.items() if number not in forgotten} | {ended.id: ended}


def encode_job(job: Job) -> dict[str, Any]:
    """As the directory keeps it."""
    return asdict(job) | {"kind": job.kind}


def decode_job(document: dict[str, Any]) -> Job:
    """The inverse of `encode_job`. Raises: `KeyError`, `TypeError`, `ValueError` for what is none."""
    fields = dict(document)
    kind = JOB_KINDS[fields.pop("kind")]
    goal: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in fields["goal"].items()
    }
    fields["goal"] = decode_restore_spec(goal) if kind is RestoreSpec else kind(**goal)
    fields["origin"] = JobOrigin(**fields["origin"])
    fields["state"] = JobState(fields["state"])
    return Job(**fields)
