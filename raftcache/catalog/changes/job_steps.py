"""Decides the next step of every open job. It is a pure function of the cluster metadata and the current conditions of
the nodes.

Rules of this file:
- nothing is remembered between two steps, so the catalog's next leader continues where the last one stopped;
- at most `jobs.moves-max` replicas are copied at once. A change that waits for a dead, full or stuck node, or for a
  broken link, does not count, because it would block healing;
- one replica may always move off a dead node, unless the limit is 0. The other moves may be stuck for a reason that is
  not visible here;
- jobs for single replicas go first, because healing consists of them. Then come jobs for nodes that are down, then the
  others, oldest first. A change of the replica count comes last;
- a change begins only if its shard has a live majority and its receiving node is live. Voters on a leaving node are
  moved, never just removed, so no shard has fewer live voters afterwards;
- a receiving node must be reachable from the shard's leader, which sends it the snapshot, and not only from the
  catalog's leader.
"""

from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from raftcache.catalog.changes.disk_space import DiskBudget, SpaceUsage
from raftcache.catalog.changes.job_submit import (
    begin_replica_change,
    busy_shards,
    cancel_job,
    receiver_refusal,
    replica_count_job,
    still_drained,
    submit_job,
)
from raftcache.catalog.changes.membership import with_change_cancelled
from raftcache.catalog.changes.replica_count import (
    choose_staying,
    planned_replicas,
    shards_to_resize,
    with_voters_added,
    with_voters_removed,
)
from raftcache.catalog.changes.split import (
    PERCENT,
    check_split,
    with_split_begun,
    with_split_cancelled,
    without_closed_shards,
)
from raftcache.catalog.changes.split_placement import in_slot_order, place_children
from raftcache.catalog.jobs import (
    OPERATOR,
    DecommissionSpec,
    DrainSpec,
    Job,
    JobOrigin,
    JobState,
    ReplaceSpec,
    ReplicaChangeSpec,
    ReplicaCountSpec,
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
from raftcache.catalog.placement import choose_more_nodes, choose_node
from raftcache.catalog.shard_change import ClosedShard, NewShard, ReplicaChange, ReplicaCountChange, Split
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import NodeId, ShardId

WAITS_FOR_MOVE_SLOT: Final = "its turn (jobs.moves-max)"
"""The note of a job that waits because the maximum number of replica moves is running."""
FAILED_CHOICES_MAX: Final = 64
"""One step of a replica count job stops after it has failed to resize this many shards. That bounds the step's CPU
time. Little is lost, because the job cannot end until those shards are resized anyway.
"""
TOO_FEW_REPLICAS: Final = JobOrigin("cluster", "shards have too few replicas")
"""The origin of the job that the cluster itself submits to bring shards up to the replica count."""


@dataclass(slots=True, frozen=True)
class NodeConditions:
    """What jobs must know beyond the cluster metadata: which nodes are up, full or unreachable at this moment."""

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
    """The free disk space of the nodes and the sizes of the shards. A job puts a replica only where it fits."""
    blocked: dict[ShardId, dict[NodeId, str]] = field(default_factory=dict)
    """For each shard, the nodes to which its leader cannot copy a replica, each with the reason in words."""
    blocked_for_long: set[tuple[ShardId, NodeId]] = field(default_factory=set)
    """The replica moves to give up because they have been `blocked` for too long, as `(shard, receiving node)`."""

    dead: set[NodeId] = field(default_factory=set)
    """The nodes that have been unreachable for `heal.after`, so that their replicas are to be rebuilt."""
    retention_over: set[ShardId] = field(default_factory=set)
    """The closed parents of splits whose retention period is over, so that they can be removed."""
    failing_voters: dict[ShardId, set[NodeId]] = field(default_factory=dict)
    """For each shard, the nodes whose voters its leader last reported as not in sync."""
    snapshot_failures: dict[ShardId, str] = field(default_factory=dict)
    """For each shard whose snapshots fail, a message that says on which node and why."""

    def voters_down(self, shard: ShardMetadata) -> set[NodeId]:
        """Returns the nodes of the shard's voters that are down, or that the shard's leader cannot rely on."""
        failing = self.failing_voters.get(shard.shard, set())
        return {node for node in shard.voter_nodes() if node not in self.live or node in failing}

    def give_up_reason(self, shard: ShardId, receiver: NodeMetadata) -> str:
        """Returns the reason to give up copying a replica of `shard` to `receiver`, or "" if the copy should go on."""
        if receiver.node in self.gone:
            return f"node {receiver.name} is down, full or stuck"
        if (shard, receiver.node) in self.blocked_for_long:
            return f"it timed out waiting for {self.blocked[shard][receiver.node]}"
        return ""


def advance_jobs(metadata: ClusterMetadata, conditions: NodeConditions) -> ClusterMetadata:
    """Returns the metadata with every open job advanced by one step, or `metadata` itself if all must wait."""
    metadata = without_closed_shards(metadata, conditions.retention_over)
    for shard in metadata.shards.values():
        if isinstance(shard.change, ReplicaChange) and shard.change.action != "cancel":
            metadata = _with_job_for_change(metadata, shard, shard.change, conditions.now_ms)
            metadata = _cancel_if_hopeless(metadata, shard, shard.change, conditions)
        elif isinstance(shard.change, ReplicaCountChange) and _is_hopeless(metadata, shard, shard.change, conditions):
            metadata = with_change_cancelled(metadata, shard)
    steps = JobStepper(metadata, conditions)
    for job in sorted(metadata.open_jobs(), key=lambda job: _priority(job, conditions)):
        steps.advance(job)
    steps.maybe_add_missing_voters()
    return steps.metadata


def _priority(job: Job, conditions: NodeConditions) -> int:
    """Returns the job's priority for beginning replica moves; the lowest number goes first.

    Removing a down node goes before removing a live one. It is urgent because, while that job is open, the balancer
    leaves the down node's replicas for the job to rebuild.
    """
    if isinstance(job.spec, ReplicaCountSpec):
        return 3
    if isinstance(job.spec, (DecommissionSpec, ReplaceSpec)):
        return 2 if conditions.live.issuperset(job.spec.nodes) else 1
    return 0


def _with_job_for_change(
    metadata: ClusterMetadata, shard: ShardMetadata, change: ReplicaChange, now_ms: int
) -> ClusterMetadata:
    """Adds a job for a change that the shard's leader began on its own, so that operators can see and cancel it."""
    ends = [placed.node for placed in (shard.replica(change.outgoing), shard.replica(change.incoming)) if placed]
    if not change.id or change.id in metadata.jobs or not ends:
        return metadata
    spec = ReplicaChangeSpec(shard.shard, change.action, ends[0], ends[1] if len(ends) > 1 else None)
    origin = JobOrigin("cluster", "found in progress")
    return metadata.with_job(Job(change.id, spec, spec.describe(metadata.short_name), origin, JobState.RUNNING, now_ms))


def _cancel_if_hopeless(
    metadata: ClusterMetadata, shard: ShardMetadata, change: ReplicaChange, conditions: NodeConditions
) -> ClusterMetadata:
    """Cancels `change` if the new replica's node is leaving or has long been unusable. Such a change would block the
    shard for ever. A job that empties a node, such as a decommission, then chooses another target.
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


def _is_hopeless(
    metadata: ClusterMetadata, shard: ShardMetadata, change: ReplicaCountChange, conditions: NodeConditions
) -> bool:
    """Returns whether `change` is stuck on an unusable node, so that its job should choose others."""
    if change.outgoing:
        staying = tuple(voter.node for voter in shard.voters() if voter.replica not in change.outgoing)
        return bool(_awaited_voters(shard, staying, conditions))
    receivers = [metadata.nodes[node] for node in shard.receiving_nodes()]
    return any(node.state is NodeState.LEAVING or conditions.give_up_reason(shard.shard, node) for node in receivers)


def _awaited_voters(
    shard: ShardMetadata, staying: tuple[NodeId, ...], conditions: NodeConditions
) -> tuple[NodeId, ...]:
    """Returns the nodes in `staying` that must come back up before the shard may remove its other voters. A shard must
    not remove a live voter while it keeps one that is down.
    """
    down = conditions.voters_down(shard)
    if set(shard.voter_nodes()).difference(staying) <= down:
        return ()
    return tuple(node for node in staying if node in down)


def has_majority(shard: ShardMetadata, live: set[NodeId], *, without: NodeId | None = None) -> bool:
    """Returns whether a majority of the shard's voters, not counting the one on `without`, is on `live` nodes."""
    voters = set(shard.voter_nodes()) - {without}
    return 2 * len(voters & live) > len(voters)


class JobStepper:
    """Advances open jobs by one step each. They share the limit on concurrent moves and the free disk space."""

    def __init__(self, metadata: ClusterMetadata, conditions: NodeConditions) -> None:
        self.metadata = metadata
        """The cluster metadata with the steps taken so far."""
        self._conditions = conditions
        self._moves_left = metadata.settings.jobs_moves_max
        self._healing_slot_free = self._moves_left > 0
        """Whether one replica may still move off a dead node beyond the limit on concurrent moves."""
        self._localities = metadata.localities()
        self._eligible_nodes = [
            node for node in conditions.live - conditions.full - conditions.stuck if metadata.is_active(node)
        ]
        """The nodes that may get replicas: they are live and active, and neither full nor stuck."""
        self._eligible_hosts = {metadata.nodes[node].host_key for node in self._eligible_nodes}
        self._budget = DiskBudget(metadata, conditions.space)
        self._emptiest_node = self._budget.emptiest(self._eligible_nodes)
        """The eligible node with the most disk space left, or None if no node is eligible."""
        self._shards_by_node: defaultdict[NodeId, list[ShardId]] = defaultdict(list)
        """The shards on each node. All jobs share it, because replacing a host makes one job per node."""
        for shard in metadata.shards.values():
            for placed in shard.replicas:
                self._shards_by_node[placed.node].append(shard.shard)
            change = shard.change
            for receiver in shard.receiving_nodes():
                if not self._obstacle(shard, receiver):
                    outgoing = shard.replica(change.outgoing) if isinstance(change, ReplicaChange) else None
                    self._count_move(receiver if outgoing is None else outgoing.node)

    def advance(self, job: Job) -> None:
        """Takes the job's next step, and stores the updated job in `self.metadata`."""
        stepped = self._step(job)
        self.metadata = self.metadata.with_job(stepped)

    def _step(self, job: Job) -> Job:
        """Takes the job's next step, and returns the updated job."""
        match spec := job.spec:
            case ReplicaChangeSpec() if job.state is JobState.QUEUED:
                return self._begin_replica_change(job, spec)
            case ReplicaChangeSpec():
                return self._follow_replica_change(job, spec)
            case SplitSpec():
                return self._begin_split(job, spec) if job.state is JobState.QUEUED else self._follow_split(job, spec)
            case ReplicaCountSpec():
                return self._resize_shards(job)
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
        """Counts a new replica of the shard towards the node's replicas and disk space."""
        self._shards_by_node[node].append(shard)
        self._budget.reserve(shard, node)
        self._emptiest_node = self._budget.emptiest(self._eligible_nodes)

    def _receivers(self, shard: ShardId) -> list[NodeId]:
        """Returns the eligible nodes that the shard's leader can reach, and that have space for a replica of it."""
        blocked = self._conditions.blocked.get(shard, {})
        return [node for node in self._eligible_nodes if node not in blocked and self._budget.fits(shard, node)]

    def _obstacle(self, shard: ShardMetadata, receiver: NodeId | None) -> str:
        """Returns what a membership change of the shard would have to wait for, as text for operators, or ""."""
        if not has_majority(shard, self._conditions.live):
            down = format_nodes(tuple(set(shard.voter_nodes()) - self._conditions.live), self.metadata.short_name)
            return f"a majority of shard {shard.shard} to respond (down: {down})"
        if receiver is None:
            return ""
        if receiver not in self._conditions.live:
            return f"node {self.metadata.short_name(receiver)} to respond"
        if receiver in self._conditions.full:
            return f"node {self.metadata.short_name(receiver)} to have free space"
        if receiver in self._conditions.stuck:
            return f"the disk of node {self.metadata.short_name(receiver)} to respond"
        return self._conditions.blocked.get(shard.shard, {}).get(receiver, "")

    def _change_obstacle(self, shard: ShardMetadata) -> str:
        """Returns what the shard's membership change in progress has to wait for, as text for operators, or ""."""
        obstacles = [self._obstacle(shard, receiver) for receiver in (None, *shard.receiving_nodes())]
        return next(filter(None, obstacles), "")

    def _with_cause(self, waits_for: str, shards: list[ShardId]) -> str:
        """Returns a job's note `waits_for`, followed by the reason why one of `shards` is held up, if known."""
        conditions, metadata = self._conditions, self.metadata
        for number in shards:
            if failure := conditions.snapshot_failures.get(number):
                return f"{waits_for}; {failure}"
        for number in shards:
            shard = metadata.shards[number]
            down = conditions.voters_down(shard)
            if 2 * len(down) >= len(shard.voters()) > 0:
                return (
                    f"{waits_for}; shard {number} is down or behind on {format_nodes(tuple(down), metadata.short_name)}"
                )
        return waits_for

    # --- One replica ----------------------------------------------------------------------------------------------------

    def _begin_replica_change(self, job: Job, spec: ReplicaChangeSpec) -> Job:
        """Begins a queued job's change unless it must wait. It is checked again, as the cluster may have changed."""
        now_ms = self._conditions.now_ms
        shard, conditions, receiver = self.metadata.shards.get(spec.shard), self._conditions, spec.receiver
        if shard is None or isinstance(shard.change, ClosedShard):
            return job.with_end(JobState.CANCELLED, now_ms, f"a split has ended shard {spec.shard}")
        if shard.change is not None:
            return replace(job, note=f"job {shard.change.id} to finish with shard {shard.shard}")
        try:
            begun = begin_replica_change(self.metadata, spec, job.id)
        except (InvalidRequest, PreconditionFailed) as refusal:
            return job.with_end(JobState.FAILED, now_ms, refusal.message)
        if begun is self.metadata:
            return job.with_end(JobState.DONE, now_ms)
        if receiver is not None and receiver in conditions.gone:
            return job.with_end(JobState.FAILED, now_ms, f"node {begun.short_name(receiver)} is down, full or stuck")
        if receiver is not None and (link := conditions.blocked.get(shard.shard, {}).get(receiver)):
            return job.with_end(JobState.FAILED, now_ms, f"it lacks {link}")
        if obstacle := self._obstacle(shard, receiver):
            return replace(job, note=obstacle)
        if receiver is not None:
            if not self._has_move_slot(spec.node):
                return replace(job, note=WAITS_FOR_MOVE_SLOT)
            self._count_move(spec.node)
            self._add_replica(shard.shard, receiver)
        elif not has_majority(shard, conditions.live, without=spec.node):
            return job.with_end(JobState.FAILED, now_ms, f"shard {shard.shard} would be left without a quorum")
        self.metadata = begun
        return self._follow_replica_change(job, spec)

    def _follow_replica_change(self, job: Job, spec: ReplicaChangeSpec) -> Job:
        """Updates a running job's note, and moves a stuck rebuild elsewhere. Only the shard's leader marks it done."""
        if job.state is JobState.CANCELLING:
            return job
        shard = self.metadata.shards[spec.shard]
        if spec.action == "rebuild":
            why = self._conditions.give_up_reason(spec.shard, self.metadata.nodes[spec.node])
            if why and (other := self._choose_target(shard, spec.node, successor=None)) is not None:
                return self._rebuild_elsewhere(job, ReplicaChangeSpec(spec.shard, "add", other), why)
        obstacle = self._obstacle(shard, spec.receiver)
        waits_for = obstacle or self._with_cause(f"shard {spec.shard} to change its members", [spec.shard])
        return job.with_progress(self._conditions.now_ms, left=1, waits_for=waits_for)

    def _rebuild_elsewhere(self, job: Job, spec: ReplicaChangeSpec, why: str) -> Job:
        """Cancels the in-place rebuild `job`, and queues a job for `spec`, which adds a replica on another node.
        Returns the cancelled job.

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
        """Begins a queued split, unless it must wait. A waiting split does not keep its shard from being healed."""
        metadata, now_ms = self.metadata, self._conditions.now_ms
        try:
            check_split(metadata, spec)
        except (InvalidRequest, PreconditionFailed) as refusal:
            return job.with_end(JobState.FAILED, now_ms, refusal.message)
        parent = metadata.shards[spec.shard]
        if obstacle := self._split_obstacle(parent):
            return replace(job, note=obstacle)
        eligible = self._receivers(spec.shard)
        preferred = [node for node in eligible if node not in self._conditions.last_resorts]
        placement = place_children(metadata, parent, preferred) or place_children(metadata, parent, eligible)
        if placement is None:
            return replace(
                job, note=f"active nodes on {len(parent.voters())} hosts, with space for a copy of the shard"
            )
        self.metadata = with_split_begun(metadata, spec, job.id, in_slot_order(metadata, placement, spec.at))
        for node in {node for nodes in placement for node in nodes}:
            self._budget.reserve(spec.shard, node)
        self._emptiest_node = self._budget.emptiest(self._eligible_nodes)
        for child in map(ShardId, range(metadata.next_shard, self.metadata.next_shard)):
            for placed in self.metadata.shards[child].replicas:
                self._shards_by_node[placed.node].append(child)
        return job.with_progress(now_ms, left=PERCENT, waits_for="the two new shards to start")

    def _split_obstacle(self, parent: ShardMetadata) -> str:
        """Returns what the split of `parent` has to wait for, as text for operators, or ""."""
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
        """Cancels a running split if it has lost a node. The split would otherwise block the healing of that node's
        shards. The job stays open until the parent's leader has finished or aborted the split.
        """
        conditions, nodes = self._conditions, self.metadata.nodes
        gone = [
            placed.node
            for shard in self.metadata.shards_of_job(job)
            for placed in shard.replicas
            if placed.node in conditions.gone
            or placed.node in conditions.dead
            or (placed.node not in conditions.live and nodes[placed.node].state is NodeState.LEAVING)
        ]
        if not gone or job.state is JobState.CANCELLING:
            return job
        self.metadata = with_split_cancelled(self.metadata, self.metadata.shards[spec.shard])
        return replace(
            job, note=f"the attempt to end, because node {self.metadata.short_name(gone[0])} is down, full or stuck"
        )

    # --- The replica count ----------------------------------------------------------------------------------------------

    def maybe_add_missing_voters(self) -> None:
        """Submits and begins a job that adds voters, if some shard is below the replica count and can grow now, for
        example because nodes have joined. Like healing, it does nothing while the setting `heal` is off.
        """
        before, spec = self.metadata, ReplicaCountSpec(self.metadata.settings.replicas)
        if not before.settings.heal or replica_count_job(before) is not None:
            return
        with suppress(PreconditionFailed):  # The queue may be full.
            self.metadata = submit_job(before, spec, TOO_FEW_REPLICAS, self._conditions.now_ms)
        if (job := replica_count_job(self.metadata)) is not None:
            self.advance(job)
            # A job that could only wait would hold up balancing.
            if not self.metadata.shards_of_job(job):
                self.metadata = before

    def _resize_shards(self, job: Job) -> Job:
        """Advances a job that brings all shards to the replica count, as far as the hosts and zones allow."""
        now_ms, count = self._conditions.now_ms, self.metadata.settings.replicas
        if job.state is JobState.CANCELLING:
            return job if self.metadata.shards_of_job(job) else job.with_end(JobState.CANCELLED, now_ms, job.note)
        pending = shards_to_resize(self.metadata, shrink=job.origin.by == OPERATOR.by)
        if not pending:
            short = self.metadata.voters_per_shard() < count
            return job.with_end(JobState.DONE, now_ms, f"too few hosts or zones for {count} replicas" if short else "")
        running = self.metadata.shards_of_job(job)
        changing = [shard.shard for shard in running if not self._change_obstacle(shard)]
        obstacle = next(filter(None, map(self._change_obstacle, running)), "")
        # A shard that shrinks copies nothing, but it may change its leader, so it takes a move slot too.
        self._moves_left -= sum(not self.metadata.shards[number].receiving_nodes() for number in changing)
        busy, failed = busy_shards(self.metadata), 0
        held = Counter(placed.node for shard in self.metadata.shards.values() for placed in planned_replicas(shard))
        for number, voters in pending.items():
            shard = self.metadata.shards[number]
            slots = max(1, min(voters - len(shard.replicas), self.metadata.settings.jobs_moves_max))
            if number in busy:
                obstacle = obstacle or f"another change of shard {number} to finish"
            elif self._moves_left < slots or failed == FAILED_CHOICES_MAX:
                obstacle = obstacle or WAITS_FOR_MOVE_SLOT
                break
            elif waits_for := self._obstacle(shard, None) or self._resize(job, shard, voters, held):
                obstacle, failed = obstacle or waits_for, failed + 1
            else:
                self._moves_left -= slots
                changing.append(number)
        waits_for = f"the members of {format_shards(changing)} to change" if changing else obstacle
        return job.with_progress(now_ms, left=len(pending), waits_for=self._with_cause(waits_for, changing))

    def _resize(self, job: Job, shard: ShardMetadata, voters: int, held: Counter[NodeId]) -> str:
        """Begins the membership change that takes the shard to `voters` voters, and updates `held`, the planned number
        of replicas on each node. Returns "" if it has begun, and otherwise what it waits for, as text for operators.
        """
        conditions, holders = self._conditions, [placed.node for placed in shard.replicas]
        if voters < len(holders):
            down, count = conditions.voters_down(shard), min(voters, len(shard.voters()))
            staying = choose_staying(self.metadata, shard, count, down=down, gone=conditions.gone, held=held)
            if awaited := _awaited_voters(shard, staying, conditions):
                return f"the replica of shard {shard.shard} on {format_nodes(awaited, self.metadata.short_name)} to respond"
            self.metadata = with_voters_removed(self.metadata, shard, staying, job.id)
            held.subtract(node for node in holders if node not in staying)
            return ""
        able = {node: held[node] for node in self._receivers(shard.shard)}
        preferred = {node: count for node, count in able.items() if node not in conditions.last_resorts}
        cluster = self.metadata.remaining_localities().values()
        choose = partial(choose_more_nodes, self._localities, beside=holders, voters=voters, cluster=cluster)
        receivers = choose(preferred) or choose(able)
        if not receivers:
            return f"enough live, active nodes with free space, in hosts and zones that suit shard {shard.shard}"
        self.metadata = with_voters_added(self.metadata, shard, receivers, job.id)
        held.update(receivers)
        for node in receivers:
            self._add_replica(shard.shard, node)
        return ""

    # --- Whole nodes ----------------------------------------------------------------------------------------------------

    def _drain(self, job: Job, spec: DrainSpec) -> Job:
        """Updates the progress of a drain, which is done once its nodes lead no shard."""
        conditions, nodes = self._conditions, still_drained(self.metadata, spec)
        if not nodes:
            return job.with_end(JobState.CANCELLED, conditions.now_ms, "its nodes were undrained, or leave the cluster")
        leading = tuple(node for node in nodes if conditions.leading.get((job.id, node)) != 0)
        if not leading:
            return job.with_end(JobState.DONE, conditions.now_ms)
        left = sum(conditions.leading.get((job.id, node), 1) for node in leading)
        waits_for = f"{format_nodes(leading, self.metadata.short_name)} to transfer leaderships"
        held = [number for node in leading for number in self._shards_by_node[node]]
        return job.with_progress(conditions.now_ms, left=left, waits_for=self._with_cause(waits_for, held))

    def _evacuate(self, job: Job, nodes: tuple[NodeId, ...], successor: NodeId | None) -> Job:
        """Moves replicas off `nodes`, to `successor` if there is one, and then removes the nodes from the cluster."""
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
        waits_for = f"the replicas of {format_shards(moving)} to move" if moving else obstacle
        return job.with_progress(now_ms, left=left, waits_for=self._with_cause(waits_for, moving))

    def _move_off(self, job: Job, shard: ShardMetadata, nodes: tuple[NodeId, ...], successor: NodeId | None) -> str:
        """Begins to move one of the shard's replicas off `nodes`, unless the job is moving one already. Returns "" if
        the move is under way, and otherwise what it waits for.
        """
        if isinstance(shard.change, ClosedShard):
            return f"shard {shard.shard}, which was split, to be removed"
        if shard.change is not None:
            if shard.change.id != job.id:
                return f"job {shard.change.id} to finish with shard {shard.shard}"
            return self._change_obstacle(shard)
        # Move a dead replica first: that gives the shard one more live voter.
        source = min([r for r in shard.replicas if r.node in nodes], key=lambda r: r.node in self._conditions.live)
        if not self._has_move_slot(source.node):
            return WAITS_FOR_MOVE_SLOT
        spec = ReplicaChangeSpec(shard.shard, "remove", source.node)
        if source.membership == "voter":
            target = self._choose_target(shard, source.node, successor=successor)
            if target is None:
                return self._awaited_target(shard)
            spec = ReplicaChangeSpec(shard.shard, "move", source.node, target)
        if obstacle := self._obstacle(shard, spec.target):
            return obstacle
        self.metadata = begin_replica_change(self.metadata, spec, job.id)
        self._count_move(source.node)
        if spec.target is not None:
            self._add_replica(shard.shard, spec.target)
        return ""

    def _awaited_target(self, shard: ShardMetadata) -> str:
        """Returns what a move waits for while no node can take a replica of the shard, as text for operators."""
        for node, link in sorted(self._conditions.blocked.get(shard.shard, {}).items()):
            if node in self._eligible_nodes and not shard.on_node(node):
                return link
        return f"an active node with free space, on a host without a replica of shard {shard.shard}"

    def _choose_target(self, shard: ShardMetadata, source: NodeId, *, successor: NodeId | None) -> NodeId | None:
        """Returns the node to move the replica on `source` to, preferably `successor`, or None if none can take it."""
        if successor is not None and successor in self.metadata.nodes and not shard.on_node(successor):
            if not receiver_refusal(self.metadata, shard, receiver=successor, source=source):
                return successor
        # While no disk or no host is left, this search fails for every replica of the leaving nodes. It must fail fast.
        staying = {self.metadata.nodes[r.node].host_key for r in shard.replicas if r.node != source}
        if self._emptiest_node is None or not self._budget.fits(shard.shard, self._emptiest_node):
            return None
        if self._eligible_hosts <= staying:
            return None
        replicas = {node: len(self._shards_by_node[node]) for node in self._receivers(shard.shard) if node != source}
        preferred = {node: count for node, count in replicas.items() if node not in self._conditions.last_resorts}
        beside = [r.node for r in shard.replicas if r.node != source]
        target = choose_node(self._localities, preferred, beside=beside)
        return target if target is not None else choose_node(self._localities, replicas, beside=beside)
