"""Decides the next step of every open job. It is a pure function of the cluster metadata and the current conditions of
the nodes.

Rules of this file:
- nothing is remembered between two steps, so the catalog's next leader continues where the last one stopped;
- at most `jobs.moves-max` replicas are copied at once. A change that waits for a dead, full or stuck node, or for a
  broken link, does not count, because it would block healing;
- one replica may always move off a dead node, unless the limit is 0. The other moves may be stuck for a reason that is
  not visible here;
- jobs for single replicas go first, because healing consists of them. Then come jobs for nodes that are down, then the
  others, oldest first;
- a change begins only if its shard has a live majority and its receiving node is live. Voters on a leaving node are
  moved, never just removed, so no shard has fewer live voters afterwards;
- a receiving node must be reachable from the shard's leader, which sends it the snapshot, and not only from the
  catalog's leader.
"""

from collections import defaultdict
from dataclasses import dataclass, field, replace
from typing import Final

from raftcache.catalog.changes.disk_space import DiskBudget, SpaceUsage
from raftcache.catalog.changes.job_submit import begin_replica_change, cancel_job, receiver_refusal, still_drained
from raftcache.catalog.changes.membership import with_change_cancelled
from raftcache.catalog.changes.split import (
    PERCENT,
    check_split,
    with_split_begun,
    with_split_cancelled,
    without_closed_shards,
)
from raftcache.catalog.changes.split_placement import place_children
from raftcache.catalog.jobs import (
    OPERATOR,
    DecommissionSpec,
    DrainSpec,
    Job,
    JobOrigin,
    JobState,
    ReplaceSpec,
    ReplicaChangeSpec,
    SplitSpec,
    format_nodes,
)
from raftcache.catalog.metadata import (
    ClusterMetadata,
    NodeMetadata,
    NodeState,
    ShardMetadata,
    format_shards,
    without_node,
)
from raftcache.catalog.placement import choose_node
from raftcache.catalog.shard_change import ClosedShard, NewShard, ReplicaChange, Split
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.ids import NodeId, ShardId

WAITS_FOR_MOVE_SLOT: Final = "its turn (jobs.moves-max)"
"""The note of a job that waits because the maximum number of replica moves is running."""


@dataclass(slots=True, frozen=True)
class NodeConditions:
    """Which nodes are up, out of space or unreachable at this moment. The cluster metadata does not hold this, and it
    is needed to decide the next step of jobs such as replica moves.
    """

    now_ms: int
    live: set[NodeId]
    """The nodes that the catalog's leader is connected to, and its own node."""
    gone: set[NodeId] = field(default_factory=set)
    """The nodes that have been unreachable, full or stuck for so long that moves to them are given up."""
    leading: dict[tuple[int, NodeId], int] = field(default_factory=dict)
    """The number of shards that a draining node still leads, by `(job id, node)`. It is counted only after the node has
    learned of that drain job.
    """
    full: set[NodeId] = field(default_factory=set)
    """The nodes that refuse writes for lack of disk space or memory."""
    stuck: set[NodeId] = field(default_factory=set)
    """The nodes that respond to other nodes while writes to their disks hang."""
    last_resorts: set[NodeId] = field(default_factory=set)
    """The nodes that are nearly full, or on which a replica failed recently. They get a replica only if no other node
    can take it."""
    space: SpaceUsage = field(default_factory=SpaceUsage)
    """The free disk space of nodes and the sizes of shards. A job never chooses a node on which the replica would not
    fit.
    """
    blocked: dict[ShardId, dict[NodeId, str]] = field(default_factory=dict)
    """For each shard, the nodes to which its leader cannot copy a replica, each with the reason in words."""
    blocked_for_long: set[tuple[ShardId, NodeId]] = field(default_factory=set)
    """`(shard, receiving node)` of each move that the shard's leader has been unable to copy for so long that it is
    given up.
    """

    retention_over: set[ShardId] = field(default_factory=set)
    """The shards that a split has closed, and that have been kept for long enough."""

    def give_up_reason(self, shard: ShardId, receiver: NodeMetadata) -> str:
        """Returns the reason to give up copying a replica of `shard` to `receiver`, or "" if the copy should go on."""
        if receiver.node in self.gone:
            return f"node {receiver.name} is down, full or stuck"
        if (shard, receiver.node) in self.blocked_for_long:
            return f"it timed out waiting for {self.blocked[shard][receiver.node]}"
        return ""


def advance_jobs(metadata: ClusterMetadata, conditions: NodeConditions) -> ClusterMetadata:
    """Advances every unfinished job (a recorded change of the cluster, such as a replica move or a decommission) by one
    step, given which nodes are up.

    Returns the new cluster metadata, or `metadata` itself if all jobs must wait.
    """
    metadata = without_closed_shards(metadata, conditions.retention_over)
    for shard in metadata.shards.values():
        if isinstance(shard.change, ReplicaChange) and shard.change.action != "cancel":
            metadata = _with_job_for_change(metadata, shard, shard.change, conditions.now_ms)
            metadata = _cancel_if_hopeless(metadata, shard, shard.change, conditions)
    steps = JobStepper(metadata, conditions)
    for job in sorted(metadata.open_jobs(), key=lambda job: _priority(job, conditions)):
        steps.advance(job)
    return steps.metadata


def _priority(job: Job, conditions: NodeConditions) -> int:
    """Returns the sort key that decides which job may begin a replica move first, since only so many moves run at once.

    Jobs for a single replica get 0, the removal of nodes that are down 1, and the removal of live nodes 2. Nodes that
    are down are urgent, because the balancer leaves the rebuilding of their replicas to the job that removes them.
    """
    if isinstance(job.spec, (DecommissionSpec, ReplaceSpec)):
        return 2 if conditions.live.issuperset(job.spec.nodes) else 1
    return 0


def _with_job_for_change(
    metadata: ClusterMetadata, shard: ShardMetadata, change: ReplicaChange, now_ms: int
) -> ClusterMetadata:
    """Returns the cluster metadata with a job record added for the shard's running membership `change`, so that
    operators can see and cancel it.

    A change has no job at first if the shard's leader began it by itself, to replace a missing replica. Nothing changes
    if the change has a job already, has no id, or names no listed replica.
    """
    ends = [placed.node for placed in (shard.replica(change.outgoing), shard.replica(change.incoming)) if placed]
    if not change.id or change.id in metadata.jobs or not ends:
        return metadata
    spec = ReplicaChangeSpec(shard.shard, change.action, ends[0], ends[1] if len(ends) > 1 else None)
    origin = JobOrigin("cluster", "found in progress")
    return metadata.with_job(Job(change.id, spec, spec.describe(metadata.short_name), origin, JobState.RUNNING, now_ms))


def _cancel_if_hopeless(
    metadata: ClusterMetadata, shard: ShardMetadata, change: ReplicaChange, conditions: NodeConditions
) -> ClusterMetadata:
    """Returns the cluster metadata with the shard's membership `change` cancelled if it cannot finish, because it would
    block the shard for ever.

    That is so if the node that should get the new replica is leaving the cluster, or has long been down, full or
    unreachable. A job that empties a whole node then chooses another target.
    """
    coming = shard.replica(change.incoming)
    if coming is None or change.action == "rebuild":
        return metadata
    receiver = metadata.nodes[coming.node]
    leaves = receiver.state is NodeState.LEAVING
    why = f"node {receiver.name} is leaving" if leaves else conditions.give_up_reason(shard.shard, receiver)
    job = metadata.jobs.get(change.id)
    # Keep a repair waiting: nothing else records that the shard lacks a voter.
    repairs = change.action != "move" and (job is None or job.origin.by != OPERATOR.by)
    if not why or (repairs and not leaves):
        return metadata
    if job is None or not isinstance(job.spec, ReplicaChangeSpec):
        return with_change_cancelled(metadata, shard)
    return cancel_job(metadata, job.id, conditions.now_ms, why)


def has_majority(shard: ShardMetadata, live: set[NodeId], *, without: NodeId | None = None) -> bool:
    """Returns whether a majority of the shard's voters is on `live` nodes, as if the voter on the node `without` were
    removed.
    """
    voters = {voter.node for voter in shard.voters() if voter.node != without}
    return 2 * len(voters & live) > len(voters)


class JobStepper:
    """Advances unfinished jobs, such as replica moves, drains and decommissions, by one step each, and collects the
    result in a new version of the cluster metadata.

    The jobs share the limit on concurrent replica moves and the free disk space.
    """

    def __init__(self, metadata: ClusterMetadata, conditions: NodeConditions) -> None:
        self.metadata = metadata
        """The cluster metadata with the steps taken so far."""
        self._conditions = conditions
        self._moves_left = metadata.settings.jobs_moves_max
        self._healing_slot_free = self._moves_left > 0
        """Whether one more replica may move off a dead node even if the limit on concurrent moves is reached."""
        self._localities = {node.node: node.locality for node in metadata.nodes.values()}
        self._eligible_nodes = [
            node for node in conditions.live - conditions.full - conditions.stuck if metadata.is_active(node)
        ]
        """The nodes that may get replicas: they are live and active, and neither full nor stuck."""
        self._eligible_hosts = {metadata.nodes[node].host_key for node in self._eligible_nodes}
        self._budget = DiskBudget(metadata, conditions.space)
        self._emptiest_node = self._budget.emptiest(self._eligible_nodes)
        """The eligible node with the most disk space left, or None if no node is eligible."""
        self._shards_by_node: defaultdict[NodeId, list[ShardId]] = defaultdict(list)
        """The shards with a replica on each node. It is computed once for all jobs, because replacing a host makes one
        job per node.
        """
        for shard in metadata.shards.values():
            for placed in shard.replicas:
                self._shards_by_node[placed.node].append(shard.shard)
            change, receiver = shard.change, shard.receiving_node()
            if isinstance(change, ReplicaChange) and receiver is not None and not self._obstacle(shard, receiver):
                outgoing = shard.replica(change.outgoing)
                self._count_move(receiver if outgoing is None else outgoing.node)

    def advance(self, job: Job) -> None:
        """Takes the next step of a job, such as beginning one of its replica moves, and stores the updated job in
        `self.metadata`.
        """
        stepped = self._step(job)
        self.metadata = self.metadata.with_job(stepped)

    def _step(self, job: Job) -> Job:
        """Takes the next step of a job according to its kind (replica change, drain, decommission or replacement), and
        returns the job with its new state and progress. Jobs of other kinds are returned unchanged.
        """
        match spec := job.spec:
            case ReplicaChangeSpec():
                return (
                    self._begin_replica_change(job, spec)
                    if job.state is JobState.QUEUED
                    else self._follow_replica_change(job, spec)
                )
            case SplitSpec():
                return self._begin_split(job, spec) if job.state is JobState.QUEUED else self._follow_split(job, spec)
            case DrainSpec():
                return self._drain(job, spec)
            case DecommissionSpec():
                return self._evacuate(job, spec.nodes, None)
            case ReplaceSpec():
                return self._evacuate(job, spec.nodes, spec.successor)
            case _:
                # A CLI command drives a restore or a rolling restart.
                return job

    def _has_move_slot(self, source: NodeId) -> bool:
        """Returns whether the limit on concurrent replica moves allows one more move off the node `source`."""
        return self._moves_left > 0 or (self._healing_slot_free and source not in self._conditions.live)

    def _count_move(self, source: NodeId) -> None:
        """Counts one move off the node `source` against the limit on concurrent replica moves."""
        self._moves_left -= 1
        if source not in self._conditions.live:
            self._healing_slot_free = False

    def _add_replica(self, shard: ShardId, node: NodeId) -> None:
        """Accounts for a new replica of the shard on `node`: in the node's number of replicas, and in its disk
        space.
        """
        self._shards_by_node[node].append(shard)
        self._budget.reserve(shard, node)
        self._emptiest_node = self._budget.emptiest(self._eligible_nodes)

    def _obstacle(self, shard: ShardMetadata, receiver: NodeId | None) -> str:
        """Returns what a membership change of the shard would have to wait for, as text for operators, or "" if it can
        proceed.

        It needs a live majority. The node that gets a replica, `receiver`, must be live, reachable and able to write.
        """
        if not has_majority(shard, self._conditions.live):
            return f"a majority of shard {shard.shard} to respond"
        if receiver is not None and receiver not in self._conditions.live:
            return f"node {self.metadata.short_name(receiver)} to respond"
        if receiver is not None and receiver in self._conditions.full:
            return f"node {self.metadata.short_name(receiver)} to have free space"
        if receiver is not None and receiver in self._conditions.stuck:
            return f"the disk of node {self.metadata.short_name(receiver)} to respond"
        return "" if receiver is None else self._conditions.blocked.get(shard.shard, {}).get(receiver, "")

    # --- One replica ----------------------------------------------------------------------------------------------------

    def _begin_replica_change(self, job: Job, spec: ReplicaChangeSpec) -> Job:
        """Begins the Raft membership change that a queued job asks for, such as moving a replica, unless it must wait.
        Returns the job as running, still queued, done or failed.

        The cluster may have changed while the job was queued, so everything is validated again.
        """
        shard, conditions, receiver = self.metadata.shards.get(spec.shard), self._conditions, spec.receiver
        if shard is None or isinstance(shard.change, ClosedShard):
            return job.with_end(JobState.CANCELLED, conditions.now_ms, f"a split has ended shard {spec.shard}")
        if shard.change is not None:
            return replace(job, note=f"job {shard.change.id} to finish with shard {shard.shard}")
        try:
            begun = begin_replica_change(self.metadata, spec, job.id)
        except (InvalidRequest, PreconditionFailed) as refusal:
            return job.with_end(JobState.FAILED, conditions.now_ms, refusal.message)
        if begun is self.metadata:
            return job.with_end(JobState.DONE, conditions.now_ms)
        if receiver is not None and receiver in conditions.gone:
            return job.with_end(
                JobState.FAILED, conditions.now_ms, f"node {begun.short_name(receiver)} is down, full or stuck"
            )
        if receiver is not None and (link := conditions.blocked.get(shard.shard, {}).get(receiver)):
            return job.with_end(JobState.FAILED, conditions.now_ms, f"it lacks {link}")
        if obstacle := self._obstacle(shard, receiver):
            return replace(job, note=obstacle)
        if receiver is not None:
            if not self._has_move_slot(spec.node):
                return replace(job, note=WAITS_FOR_MOVE_SLOT)
            self._count_move(spec.node)
            self._add_replica(shard.shard, receiver)
        elif not has_majority(shard, conditions.live, without=spec.node):
            return job.with_end(
                JobState.FAILED, conditions.now_ms, f"shard {shard.shard} would be left without a quorum"
            )
        self.metadata = begun
        return self._follow_replica_change(job, spec)

    def _follow_replica_change(self, job: Job, spec: ReplicaChangeSpec) -> Job:
        """Returns a running job that changes one replica, updated with what it is now waiting for. A replica that
        cannot be rebuilt on its own node is queued for another node instead.

        A successful job is not ended here: the shard's leader ends it together with the membership change.
        """
        if job.state is JobState.CANCELLING:
            return job
        shard = self.metadata.shards[spec.shard]
        if spec.action == "rebuild" and (
            why := self._conditions.give_up_reason(spec.shard, self.metadata.nodes[spec.node])
        ):
            if (other := self._choose_target(shard, spec.node, successor=None)) is not None:
                return self._rebuild_elsewhere(job, ReplicaChangeSpec(spec.shard, "add", other), why)
        obstacle = self._obstacle(shard, spec.receiver)
        return job.with_progress(
            self._conditions.now_ms, left=1, waits_for=obstacle or f"shard {spec.shard} to change its members"
        )

    def _rebuild_elsewhere(self, job: Job, spec: ReplicaChangeSpec, why: str) -> Job:
        """Cancels `job`, which rebuilds a replica on its own node, queues a new job for `spec`, and returns the
        cancelled job.

        The old voter has left already, so a cancel alone would leave the shard one voter short.
        """
        metadata, now_ms = cancel_job(self.metadata, job.id, self._conditions.now_ms, why), self._conditions.now_ms
        queued = Job(
            metadata.next_change, spec, spec.describe(metadata.short_name), job.origin, JobState.QUEUED, now_ms
        )
        self.metadata = replace(metadata.with_job(queued), next_change=queued.id + 1)
        return self.metadata.jobs[job.id]

    # --- Splits ---------------------------------------------------------------------------------------------------------

    def _begin_split(self, job: Job, spec: SplitSpec) -> Job:
        """Begins the split that a queued job asks for, unless it must wait, and returns the job as running, still
        queued or failed. A waiting split does not keep its shard from being healed.
        """
        metadata, now_ms = self.metadata, self._conditions.now_ms
        try:
            check_split(metadata, spec)
        except (InvalidRequest, PreconditionFailed) as refusal:
            return job.with_end(JobState.FAILED, now_ms, refusal.message)
        parent = metadata.shards[spec.shard]
        if obstacle := self._split_obstacle(parent):
            return replace(job, note=obstacle)
        blocked = self._conditions.blocked.get(spec.shard, {})
        eligible = [
            node for node in self._eligible_nodes if node not in blocked and self._budget.fits(spec.shard, node)
        ]
        placement = place_children(metadata, parent, eligible)
        if placement is None:
            return replace(
                job, note=f"active nodes on {len(parent.voters())} hosts, with space for a copy of the shard"
            )
        self.metadata = with_split_begun(metadata, spec, job.id, placement)
        for node in {node for nodes in placement for node in nodes}:
            self._budget.reserve(spec.shard, node)
        return job.with_progress(now_ms, left=PERCENT, waits_for="the two new shards to start")

    def _split_obstacle(self, parent: ShardMetadata) -> str:
        """Returns what the split of `parent` has to wait for, as text for operators, or "" if it can begin. The shard
        must have no other change, its nodes must be up, and none of them may take part in another split.
        """
        if parent.change is not None:
            return f"job {parent.change.id} to finish with shard {parent.shard}"
        for placed in parent.replicas:
            if obstacle := self._obstacle(parent, placed.node):
                return obstacle
            for number in self._shards_by_node[placed.node]:
                if isinstance(change := self.metadata.shards[number].change, (Split, NewShard)):
                    return f"job {change.id} to finish its split"
        return ""

    def _follow_split(self, job: Job, spec: SplitSpec) -> Job:
        """Asks the leader to abort a running split if one of its nodes has long been down, full or stuck, because the
        split would keep that node's shards from being healed. Returns the job, which the shard's leader will end.
        """
        gone = [
            placed.node
            for shard in self.metadata.shards_of_job(job)
            for placed in shard.replicas
            if placed.node in self._conditions.gone
        ]
        if not gone or job.state is JobState.CANCELLING:
            return job
        self.metadata = with_split_cancelled(self.metadata, self.metadata.shards[spec.shard])
        return replace(
            job, note=f"the attempt to end, because node {self.metadata.short_name(gone[0])} is down, full or stuck"
        )

    # --- Whole nodes ----------------------------------------------------------------------------------------------------

    def _drain(self, job: Job, spec: DrainSpec) -> Job:
        """Returns a drain job, which moves all leaderships off some nodes, with its progress updated. It is done once
        its nodes lead no shard.
        """
        conditions, nodes = self._conditions, still_drained(self.metadata, spec)
        if not nodes:
            return job.with_end(JobState.CANCELLED, conditions.now_ms, "its nodes were undrained, or leave the cluster")
        leading = tuple(node for node in nodes if conditions.leading.get((job.id, node)) != 0)
        if not leading:
            return job.with_end(JobState.DONE, conditions.now_ms)
        left = sum(conditions.leading.get((job.id, node), 1) for node in leading)
        return job.with_progress(
            conditions.now_ms,
            left=left,
            waits_for=f"{format_nodes(leading, self.metadata.short_name)} to transfer leaderships",
        )

    def _evacuate(self, job: Job, nodes: tuple[NodeId, ...], successor: NodeId | None) -> Job:
        """Advances a decommission or replacement, and returns the updated job.

        It begins moves of replicas off `nodes`, to `successor` if there is one. Once the nodes are empty it removes
        them from the cluster.
        """
        now_ms, listed = self._conditions.now_ms, self.metadata.nodes
        if job.state is not JobState.CANCELLING:
            # A node may have been removed by hand, and have joined again.
            nodes = tuple(node for node in nodes if node in listed and listed[node].state is NodeState.LEAVING)
        held = [number for node in nodes for number in self._shards_by_node[node]]
        left = len(held)
        if job.state is JobState.CANCELLING:
            job = replace(job, done=max(0, job.total - left))
            return job if self.metadata.shards_of_job(job) else job.with_end(JobState.CANCELLED, now_ms, job.note)
        if not held:
            for node in nodes:
                self.metadata = without_node(self.metadata, node)
            return job.with_end(JobState.DONE, now_ms)
        moving: list[ShardId] = []
        obstacle = ""
        for number in sorted(set(held)):
            if waits_for := self._move_off(job, self.metadata.shards[number], nodes, successor):
                obstacle = obstacle or waits_for
            else:
                moving.append(number)
        return job.with_progress(
            now_ms, left=left, waits_for=f"the replicas of {format_shards(moving)} to move" if moving else obstacle
        )

    def _move_off(self, job: Job, shard: ShardMetadata, nodes: tuple[NodeId, ...], successor: NodeId | None) -> str:
        """Begins to move one of the shard's replicas off `nodes`, which the job removes from the cluster, unless the
        job is moving one already. The replica goes to `successor` if possible.

        Returns "" if the move is under way, and otherwise what it waits for, as text for operators.
        """
        if isinstance(shard.change, ClosedShard):
            return f"shard {shard.shard}, which was split, to be removed"
        if shard.change is not None:
            if shard.change.id != job.id:
                return f"job {shard.change.id} to finish with shard {shard.shard}"
            return self._obstacle(shard, shard.receiving_node())
        # Move a dead replica first: that gives the shard one more live voter.
        source = min([r for r in shard.replicas if r.node in nodes], key=lambda r: r.node in self._conditions.live)
        if not self._has_move_slot(source.node):
            return WAITS_FOR_MOVE_SLOT
        spec = ReplicaChangeSpec(shard.shard, "remove", source.node)
        if source.membership == "voter":
            spec = ReplicaChangeSpec(
                shard.shard, "move", source.node, self._choose_target(shard, source.node, successor=successor)
            )
            if spec.target is None:
                blocked = self._conditions.blocked.get(shard.shard, {})
                if links := [
                    blocked[node]
                    for node in sorted(blocked)
                    if node in self._eligible_nodes and not shard.on_node(node)
                ]:
                    return links[0]
                return f"an active node with free space, on a host without a replica of shard {shard.shard}"
        if obstacle := self._obstacle(shard, spec.target):
            return obstacle
        self.metadata = begin_replica_change(self.metadata, spec, job.id)
        self._count_move(source.node)
        if spec.target is not None:
            self._add_replica(shard.shard, spec.target)
        return ""

    def _choose_target(self, shard: ShardMetadata, source: NodeId, *, successor: NodeId | None) -> NodeId | None:
        """Returns the node to which the shard's replica on `source` should move, or None if no node can take it.

        It is `successor` if that node may have the replica. Otherwise the placement rules choose among the nodes with
        enough space.
        """
        if successor is not None and successor in self.metadata.nodes and not shard.on_node(successor):
            if not receiver_refusal(self.metadata, shard, receiver=successor, source=source):
                return successor
        # While no disk or no host is left, this search fails for every replica of the leaving nodes. It must fail fast.
        staying = {self.metadata.nodes[r.node].host_key for r in shard.replicas if r.node != source}
        if self._emptiest_node is None or not self._budget.fits(shard.shard, self._emptiest_node):
            return None
        if self._eligible_hosts <= staying:
            return None
        blocked = self._conditions.blocked.get(shard.shard, {})
        able = [node for node in self._eligible_nodes if node != source and node not in blocked]
        replicas = {node: len(self._shards_by_node[node]) for node in able if self._budget.fits(shard.shard, node)}
        preferred = {node: count for node, count in replicas.items() if node not in self._conditions.last_resorts}
        beside = [r.node for r in shard.replicas if r.node != source]
        target = choose_node(self._localities, preferred, beside=beside)
        return target if target is not None else choose_node(self._localities, replicas, beside=beside)
