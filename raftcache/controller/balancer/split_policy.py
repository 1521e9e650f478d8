"""Decides which shard the cluster splits by itself, and where. The reasons, most urgent first:

    size    the shard holds more than the setting `split.size`
    load    the shard has long had much more than one node's share of the requests, and its leader is busy
    nodes   there are too few shards for each node to hold one

Rules of this file:
- the functions are pure. Failures and cancels are read from the job history, so the catalog's next leader respects them;
- shards are never merged, so a split must achieve something: each half gets at least `HALF_PERCENT_MIN` of the bytes or
  requests that are the reason for it. A shard that one slot dominates is reported instead;
- a split begins only while no job is open, and all nodes have been up and had disk space for `balance.after`.
"""

from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple

from raftcache.catalog.changes.disk_space import replica_bytes
from raftcache.catalog.changes.split import check_split
from raftcache.catalog.changes.split_placement import place_children
from raftcache.catalog.jobs import Job, JobState, SplitSpec
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.placement import shards_to_cover
from raftcache.config.quantities import MIB, format_size
from raftcache.controller.balancer.cluster_view import ClusterView, NodeHealth, ShardView
from raftcache.controller.balancer.convert import BY_PLANNER
from raftcache.controller.balancer.planner import BUSY_CPU_PERCENT, SMALL_BYTES, SMALL_LOAD, SPARE_BYTES
from raftcache.errors import PreconditionFailed
from raftcache.model.ids import NodeId, ShardId, Slot
from raftcache.shard.split.split_point import SplitPoint, SplitPoints
from raftcache.statemachine.model.slots import is_pinned, pinned_slot

HALF_PERCENT_MIN: Final = 20
"""Each child of an automatic split must get at least this percentage of the parent's size or load. Such a split point
always exists, unless a single slot holds over 60 %.
"""
HOT_SHARE: Final = 1.5
"""A shard is hot if its request rate is at least this many times the mean rate per node. Under even load no shard is
hot, so a cluster that is busy everywhere is not split.
"""
FOLLOWER_CPU_SHARE_MAX: Final = 0.25
"""A follower's node can relieve a hot leader only if it uses at most this share of the leader's CPU time, as under
reads. Under plain writes it uses over a third even with deferred apply, and would apply both halves in smaller batches.
"""
HOT_WAITS: Final = 3
"""A shard is split by load once it has been hot for this many times `balance.after`. The balancer needs that long to
move other leaderships off the hot leader's node, which may make the split unnecessary.
"""
CANCEL_WAITS: Final = 10
"""After an operator cancels a split, automatic splits pause for this many times `balance.after`."""
DOUBLINGS_MAX: Final = 10
"""The most times that the wait after a failed split doubles. With the default `balance.after`, it reaches 17 hours."""
RECORDS_MIN: Final = 1_000
"""A small shard with fewer records shows no better split point than its middle slot."""
LOAD_SHARDS_PER_NODE_MAX: Final = 8
"""Once the cluster has this many shards per node, hot shards are no longer split. A moving hot spot would otherwise add
shards without end, and each shard costs throughput permanently.
"""
LOOKAHEAD: Final = 4
"""How many candidate shards are asked for their split points at once, in case the first ones cannot be split."""


class SplitTrigger(Enum):
    """The kind of reason for an automatic split."""

    SIZE = "size"
    LOAD = "load"
    NODES = "nodes"


class _Candidate(NamedTuple):
    """A shard that there is a reason to split."""

    shard: ShardView
    trigger: SplitTrigger
    at: Slot | None = None
    """The slot at which to split it, or None until the shard is measured."""


@dataclass(slots=True)
class SplitObservations:
    """The state that automatic splits need from earlier balancing rounds. The catalog's leader keeps it."""

    all_healthy_ms: int = 0
    """For how long all nodes have been up and have had disk space."""
    hot_ms: dict[ShardId, int] = field(default_factory=dict)
    """How long each currently hot shard has been hot."""
    points: dict[ShardId, SplitPoints] = field(default_factory=dict)
    """The recent split points of the shards that `SplitPlan.to_measure` has named."""

    def record_round(self, metadata: ClusterMetadata, cluster: ClusterView, passed_ms: int) -> None:
        """Updates `all_healthy_ms` and `hot_ms`. `passed_ms` is the time since the previous round."""
        self.all_healthy_ms = 0 if _node_trouble(metadata, cluster) else self.all_healthy_ms + passed_ms
        self.hot_ms = {shard: self.hot_ms.get(shard, 0) + passed_ms for shard in _hot_shards(cluster)}


@dataclass(slots=True)
class SplitPlan:
    """What one balancing round has decided about automatic splits."""

    split: SplitSpec | None = None
    """The split to submit now, or None."""
    reason: str = ""
    """Why `split` is made, in words for operators."""
    is_pending: bool = False
    """Whether a split is running or expected soon (`ClusterView.is_splitting`)."""
    to_measure: list[ShardId] = field(default_factory=list)
    """The shards whose split points must be measured for later rounds."""
    notices: list[str] = field(default_factory=list)
    """Why large or hot shards are not split. The same problem has the same text in every round."""


def plan_split(metadata: ClusterMetadata, cluster: ClusterView, seen: SplitObservations, now_ms: int) -> SplitPlan:
    """Returns the next split if one is due at the wall-clock time `now_ms`, and notices about those that wait."""
    plan, settings = SplitPlan(), metadata.settings
    if not settings.split or metadata.restoring:
        return plan
    open_jobs = metadata.open_jobs()
    splits = [job.state for job in open_jobs if isinstance(job.spec, SplitSpec)]
    plan.is_pending = JobState.RUNNING in splits
    idle = _idle_nodes(metadata, cluster)
    candidate = _choose(metadata, _candidates(cluster, seen, idle), seen, plan, now_ms)
    if candidate is None or splits or not settings.jobs_moves_max:
        return plan
    if obstacle := _obstacle(metadata, cluster, candidate, idle):
        _add_notice(plan, metadata, candidate, f"and is not split: {obstacle}")
        return plan
    plan.is_pending = True
    shard, trigger, at = candidate
    is_whole = not shard.busy and len(shard.live_voters) == len(shard.voters)
    is_quiet = not open_jobs and not cluster.operator_active and seen.all_healthy_ms >= settings.balance_after_ms
    if at is not None and is_whole and is_quiet:
        plan.split, plan.reason = SplitSpec(shard.shard, at), _describe_reason(cluster, shard, trigger, idle)
    return plan


# --- Which shard ----------------------------------------------------------------------------------------------------------


def _choose(
    metadata: ClusterMetadata, candidates: list[_Candidate], seen: SplitObservations, plan: SplitPlan, now_ms: int
) -> _Candidate | None:
    """Returns the most urgent candidate that is divisible, and need not wait after a failed or cancelled split. It adds
    notices about the others to `plan`.
    """
    is_paused, backed_off = _pauses(metadata, now_ms)
    divisible = _divisible(metadata, [each for each in candidates if each.shard.shard not in backed_off], seen, plan)
    waiting = [each for each in candidates if each.shard.shard in backed_off]
    if is_paused:
        waiting += divisible
    why = "but automatic splits are paused because a split failed or was cancelled; `raftcache shard split` still works"
    for candidate in waiting:
        _add_notice(plan, metadata, candidate, why)
    return divisible[0] if divisible and not is_paused else None


def _hot_shards(cluster: ClusterView) -> list[ShardId]:
    """Returns the shards with `HOT_SHARE` of the requests whose leader is busy, while another node has time."""
    shards = cluster.data_shards()
    able = {node: view.cpu_percent for node, view in cluster.nodes.items() if view.can_receive}
    load_min = max(1.0, HOT_SHARE * sum(shard.load for shard in shards) / max(1, len(able)))
    return [
        shard.shard
        for shard in shards
        if shard.load >= load_min
        and (busy := cluster.nodes[shard.voters[0]].cpu_percent) >= BUSY_CPU_PERCENT
        and any(used <= busy * (FOLLOWER_CPU_SHARE_MAX if node in shard.voters else 0.5) for node, used in able.items())
    ]


def _receivers(cluster: ClusterView) -> list[NodeId]:
    """Returns the usable nodes that have enough disk space for the children of even the largest shard."""
    needed = replica_bytes(max([shard.state_bytes for shard in cluster.shards], default=0)) + SPARE_BYTES
    return [
        node
        for node, view in cluster.nodes.items()
        if view.can_receive and not view.suspect and view.spare_bytes >= needed
    ]


def _idle_nodes(metadata: ClusterMetadata, cluster: ClusterView) -> list[NodeId]:
    """Returns the `_receivers` that hold no data shard, unless there are enough shards for the balancer to move one."""
    shards, settings = cluster.data_shards(), cluster.settings
    receivers = _receivers(cluster)
    needed = shards_to_cover(nodes=len(receivers), voters=metadata.voters_per_shard())
    if not (settings.balance and settings.balance_leaders) or len(shards) >= needed:
        return []
    return sorted(set(receivers).difference(*[shard.voters for shard in shards]))


def _candidates(cluster: ClusterView, seen: SplitObservations, idle: list[NodeId]) -> list[_Candidate]:
    """Returns the candidates for a split, the most urgent first."""
    shards, settings = cluster.data_shards(), cluster.settings
    large = [shard for shard in shards if shard.state_bytes > settings.split_size_bytes]
    hot = [shard for shard in shards if seen.hot_ms.get(shard.shard, 0) >= HOT_WAITS * settings.balance_after_ms]
    shareable = [shard for shard in shards if not shard.operator_placed] if idle else []
    return [
        *[_Candidate(shard, SplitTrigger.SIZE) for shard in sorted(large, key=lambda shard: -shard.state_bytes)],
        *[_Candidate(shard, SplitTrigger.LOAD) for shard in sorted(hot, key=lambda shard: -shard.load)],
        *[_Candidate(shard, SplitTrigger.NODES) for shard in sorted(shareable, key=_weight, reverse=True)],
    ]


def _weight(shard: ShardView) -> tuple[int, int, int]:
    """Returns the sort key for the shard to share with an empty node. A small rate or size counts as 0."""
    load = shard.load if shard.load >= SMALL_LOAD else 0
    return load, shard.state_bytes if shard.state_bytes >= SMALL_BYTES else 0, shard.slots


# --- Where ----------------------------------------------------------------------------------------------------------------


def _divisible(
    metadata: ClusterMetadata, candidates: list[_Candidate], seen: SplitObservations, plan: SplitPlan
) -> list[_Candidate]:
    """Returns up to `LOOKAHEAD` candidates that may split evenly enough, each with its slot if that is known.
    `plan.to_measure` gets the shards to measure.

    A shard with most of its data or load in one slot is left out, and may be reported in `plan.notices`.
    """
    divisible: list[_Candidate] = []
    for candidate in candidates:
        shard, trigger, _ = candidate
        points = seen.points.get(shard.shard)
        point = None if points is None else _point_for(shard, trigger, points)
        if points is None or (point and HALF_PERCENT_MIN <= point.lower_percent <= 100 - HALF_PERCENT_MIN):
            if len(divisible) == LOOKAHEAD:
                continue
            divisible.append(_Candidate(shard, trigger, point.at if point else None))
        elif point is not None:
            what = "data" if trigger is SplitTrigger.SIZE else "requests"
            why = f"{_describe_slot(metadata, point.top_slot)} has most of its {what}, and a slot is never divided"
            _add_notice(plan, metadata, candidate, f"but a split would not help: {why}")
        plan.to_measure.append(shard.shard)
    return divisible


def _point_for(shard: ShardView, trigger: SplitTrigger, points: SplitPoints) -> SplitPoint | None:
    """Returns where to split the shard, or None if it has too few records, requests or slots to choose a point."""
    if trigger is SplitTrigger.SIZE:
        return points.by_size if points.records else None
    if trigger is SplitTrigger.LOAD or (shard.load >= SMALL_LOAD and points.by_load is not None):
        return points.by_load
    if points.records >= RECORDS_MIN or shard.state_bytes >= SMALL_BYTES:
        return points.by_size
    middle = Slot((points.lo + points.hi) // 2)
    return SplitPoint(middle, 50, middle, 0) if middle > points.lo else None


# --- When -----------------------------------------------------------------------------------------------------------------


def _obstacle(metadata: ClusterMetadata, cluster: ClusterView, candidate: _Candidate, idle: list[NodeId]) -> str:
    """Returns why the candidate cannot be split, in words for operators, or "" if no reason is known so far."""
    shard, trigger, at = candidate
    if shard.stopped:
        return "one of its replicas has stopped"
    if trigger is SplitTrigger.LOAD and len(cluster.data_shards()) >= LOAD_SHARDS_PER_NODE_MAX * len(cluster.nodes):
        return f"there are already {LOAD_SHARDS_PER_NODE_MAX} shards per node; `raftcache shard split --by load` still works"
    if (trouble := _node_trouble(metadata, cluster)) or at is None:
        return trouble
    try:
        check_split(metadata, SplitSpec(shard.shard, at))
    except PreconditionFailed as refusal:
        return refusal.message
    eligible = [node for node in _receivers(cluster) if node not in shard.blocked]
    placement = place_children(metadata, metadata.shards[shard.shard], eligible)
    if placement is None:
        return "too few hosts are active and have disk space for a copy of it"
    if trigger is SplitTrigger.NODES and set(idle).isdisjoint(placement[0] + placement[1]):
        return "no idle node would get one of the new shards"
    return ""


def _node_trouble(metadata: ClusterMetadata, cluster: ClusterView) -> str:
    """Returns which node is down or short of disk space, in words for operators, or "" if none is. A dead node whose
    replicas have been rebuilt elsewhere does not count.
    """
    holders = cluster.voter_nodes()
    for node, view in sorted(cluster.nodes.items()):
        if view.health is NodeHealth.DEAD and node not in holders:
            continue
        if not view.responsive:
            return f"node {view.name} does not respond"
        if view.spare_bytes < 0 or (metadata.is_active(node) and not view.accepts_replicas):
            return f"node {view.name} is short of space or accepts no writes"
    return ""


def _pauses(metadata: ClusterMetadata, now_ms: int) -> tuple[bool, set[ShardId]]:
    """Returns the backoff after failed or cancelled splits, as `(all automatic splits are paused, paused shards)`.

    Each failure doubles both the cluster's backoff and that of the failed shard. A success resets only the cluster's.
    So a shard whose splits always fail does not block the splits of other shards.
    """
    settings = metadata.settings

    def is_recent(job: Job, duration_ms: int) -> bool:
        return abs(now_ms - job.ended_ms) < duration_ms

    def wait_ms(failures: int) -> int:
        return settings.balance_after_ms << min(failures, DOUBLINGS_MAX)

    is_paused, backed_off, failures_in_a_row = False, set(), 0
    failures: dict[ShardId, int] = {}
    for _, job in sorted(metadata.jobs.items()):
        if not isinstance(job.spec, SplitSpec) or job.is_open:
            continue
        shard = job.spec.shard
        if job.state is JobState.CANCELLED or job.cancelled_by_operator:
            is_paused |= is_recent(job, CANCEL_WAITS * settings.balance_after_ms)
            if is_recent(job, settings.balance_pin_ms):
                backed_off.add(shard)
        elif job.state is JobState.DONE:
            failures_in_a_row = 0
        elif job.origin.by == BY_PLANNER:
            failures_in_a_row, failures[shard] = failures_in_a_row + 1, failures.get(shard, 0) + 1
            is_paused |= is_recent(job, wait_ms(failures_in_a_row))
            if is_recent(job, 2 * wait_ms(failures[shard])):
                backed_off.add(shard)
    return is_paused, backed_off


# --- Messages -------------------------------------------------------------------------------------------------------------


def _describe_reason(cluster: ClusterView, shard: ShardView, trigger: SplitTrigger, idle: list[NodeId]) -> str:
    """Returns the reason that is recorded in the job of an automatic split."""
    if trigger is SplitTrigger.SIZE:
        limit = format_size(cluster.settings.split_size_bytes)
        return f"it holds {shard.state_bytes // MIB} MiB, and split.size is {limit}"
    if trigger is SplitTrigger.LOAD:
        leader, total = cluster.nodes[shard.voters[0]], sum(each.load for each in cluster.data_shards())
        return (
            f"it gets {shard.load} of {total} requests/s, and node {leader.name} uses {leader.cpu_percent}% of a core"
        )
    return f"node {cluster.nodes[idle[0]].name} holds no shard"


def _add_notice(plan: SplitPlan, metadata: ClusterMetadata, candidate: _Candidate, why_not: str) -> None:
    """Adds a notice that the shard is too large or too hot, which ends with the clause `why_not`. A shard that would
    only be split to fill an idle node gets no notice.
    """
    if candidate.trigger is SplitTrigger.SIZE:
        limit = format_size(metadata.settings.split_size_bytes)
        plan.notices.append(f"shard {candidate.shard.shard} is larger than split.size ({limit}), {why_not}")
    elif candidate.trigger is SplitTrigger.LOAD:
        plan.notices.append(f"shard {candidate.shard.shard} keeps its leader busy, {why_not}")


def _describe_slot(metadata: ClusterMetadata, slot: Slot) -> str:
    """Returns a phrase such as `slot 12`, with the name of the pinned namespace that lies there, if any."""
    for name, namespace in metadata.namespaces.by_name.items():
        if is_pinned(namespace.number) and pinned_slot(namespace.number) == slot:
            return f"slot {slot} (the pinned namespace {name})"
    return f"slot {slot}"
