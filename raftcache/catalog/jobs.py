"""Ops: the one record in the directory for everything that changes the cluster.

    filed ──► queued ──► running ──► done | failed
                 │          └──► cancelling ──► cancelled, or done if it was too late
                 └──► cancelled

`job_submit` files and cancels them, `job_steps` decides their steps, and `OpQueue` takes those on the catalog's leader. An op that
changes replicas gives each shard a change (`shard_change`) with the op's id, which the shard's leader carries out.

Rules of this file:
- the goal says what is wanted. Progress, note and times are for people: no step depends on them;
- ids are never used again.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Any, Final

from raftcache.catalog.restore import Restoration, decode_restoration
from raftcache.ids import NodeId, ShardId

HISTORY_MAX: Final = 100
"""Ended ops that are kept: so many of operators, and so many of others. A busy planner never pushes out what a person did."""
STALLED_MS: Final = 600_000
"""Operators are told of an op without progress for this long. A replica of many gigabytes is copied sooner."""

NameOf = Callable[[NodeId], str]


@dataclass(slots=True, frozen=True)
class Replicas:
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
class Drain:
    """The nodes lead nothing and get no replicas, until an `Undrain`."""

    nodes: tuple[NodeId, ...]

    def describe(self, name_of: NameOf) -> str:
        return f"drain {names(self.nodes, name_of)}"


@dataclass(slots=True, frozen=True)
class Undrain:
    """Drained nodes are active again."""

    nodes: tuple[NodeId, ...]

    def describe(self, name_of: NameOf) -> str:
        return f"undrain {names(self.nodes, name_of)}"


@dataclass(slots=True, frozen=True)
class Label:
    """The nodes get labels. An empty value removes one."""

    nodes: tuple[NodeId, ...]
    labels: dict[str, str]

    def describe(self, name_of: NameOf) -> str:
        labels = " ".join(f"{name}={value}" for name, value in sorted(self.labels.items()))
        return f"label {names(self.nodes, name_of)}: {labels}"


@dataclass(slots=True, frozen=True)
class Decommission:
    """The nodes' replicas move to other nodes, then the nodes leave the cluster."""

    nodes: tuple[NodeId, ...]

    def describe(self, name_of: NameOf) -> str:
        return f"decommission {names(self.nodes, name_of)}"


@dataclass(slots=True, frozen=True)
class Replace:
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
class Roll:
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


Goal = Replicas | Drain | Undrain | Label | Decommission | Replace | Restoration | Roll

GOALS: Final[dict[str, type]] = {
    "replicas": Replicas,
    "drain": Drain,
    "undrain": Undrain,
    "label": Label,
    "decommission": Decommission,
    "replace": Replace,
    "roll": Roll,
    "restore": Restoration,
}
"""By the names that stand in the directory."""


class OpState(StrEnum):
    """Values are part of the directory's format."""

    QUEUED = "queued"
    RUNNING = "running"
    CANCELLING = "cancelling"
    DONE = "done"
    CANCELLED = "cancelled"
    FAILED = "failed"


@dataclass(slots=True, frozen=True)
class Origin:
    """Who wants an op, and why."""

    by: str = "operator"
    """`operator`, `planner` or `cluster`."""
    reason: str = ""
    key: str = ""
    """The caller's own id for it. While the history has this key, it files nothing again."""


OPERATOR: Final = Origin()


@dataclass(slots=True, frozen=True)
class Op:
    """See the module. Times are by the wall clock of the node that wrote them."""

    id: int
    goal: Goal
    what: str
    """The goal in words. It is kept because nodes leave the directory, and their names with them."""
    origin: Origin
    state: OpState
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
        return next(name for name, kind in GOALS.items() if type(self.goal) is kind)

    @property
    def open(self) -> bool:
        return self.state in (OpState.QUEUED, OpState.RUNNING, OpState.CANCELLING)

    def stalled(self, now_ms: int) -> bool:
        return self.open and now_ms - (self.progressed_ms or self.filed_ms) >= STALLED_MS

    def running(self, now_ms: int, *, left: int, waits_for: str) -> "Op":
        """With so many parts left to do."""
        total = max(self.total, left)
        progressed = self.state is OpState.QUEUED or total - left > self.done
        since_ms = now_ms if progressed else self.progressed_ms
        return replace(
            self, state=OpState.RUNNING, progressed_ms=since_ms, done=total - left, total=total, note=waits_for
        )

    def ended(self, state: OpState, now_ms: int, why: str = "") -> "Op":
        return replace(
            self, state=state, ended_ms=now_ms, done=self.total if state is OpState.DONE else self.done, note=why
        )


def names(nodes: tuple[NodeId, ...], name_of: NameOf) -> str:
    """`a, b, c, d and 60 more`: a host may have a node per core."""
    named = sorted(name_of(node) for node in nodes)
    return ", ".join(named[:4]) + (f" and {len(named) - 4} more" if len(named) > 4 else "")


def with_ended(ops: dict[int, Op], ended: Op) -> dict[int, Op]:
    """Puts an op into the history, which forgets its oldest. A restore stays for ever: it says whether the cluster is open."""
    alike = sorted(
        (op.ended_ms, op.id)
        for op in ops.values()
        if not op.open
        and (op.origin.by == OPERATOR.by) == (ended.origin.by == OPERATOR.by)
        and not isinstance(op.goal, Restoration)
    )
    forgotten = {number for _, number in alike[: 1 - HISTORY_MAX]}
    return {number: op for number, op in ops.items() if number not in forgotten} | {ended.id: ended}


def encode_op(op: Op) -> dict[str, Any]:
    """As the directory keeps it."""
    return asdict(op) | {"kind": op.kind}


def decode_op(document: dict[str, Any]) -> Op:
    """The inverse of `encode_op`. Raises: `KeyError`, `TypeError`, `ValueError` for what is none."""
    fields = dict(document)
    kind = GOALS[fields.pop("kind")]
    goal: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in fields["goal"].items()
    }
    fields["goal"] = decode_restoration(goal) if kind is Restoration else kind(**goal)
    fields["origin"] = Origin(**fields["origin"])
    fields["state"] = OpState(fields["state"])
    return Op(**fields)
