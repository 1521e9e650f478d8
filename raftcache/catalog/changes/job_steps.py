"""Decides the next step of every unfinished op (a recorded change of the cluster). It is a pure function of the cluster
metadata and a few facts about the nodes.

Rules of this file:
- nothing is remembered between two steps, so the catalog's next leader goes on where the last one stood;
- at most `ops.moves-max` replicas are filled at once. A change that waits for a dead, full or stuck node, or for a broken link, does
  not count: it would block healing;
- one replica may always move off a dead node, unless the limit is 0: the other moves may be stuck for a reason that is not seen here;
- single changes go first, because healing is made of them; then nodes that are down, then the others, the oldest op first;
- a change begins only if its shard has a live majority and its receiver is live. Voters only *move* off a leaving node, so no
  shard has fewer live voters afterwards;
- a receiver is judged by the shard's leader, which must fill it, and not only by the catalog's leader.
"""

from collections import defaultdict
from dataclasses import dataclass, field, replace
from typing import Final

from raftcache.catalog.changes.disk_space import DiskBudget, Space
from raftcache.catalog.changes.job_submit import drained, unfit, with_cancel, with_replicas
from raftcache.catalog.changes.membership import with_change_cancelled
from raftcache.catalog.jobs import OPERATOR, Decommission, Drain, Op, OpState, Origin, Replace, Replicas, names
from raftcache.catalog.metadata import Directory, DirectoryNode, DirectoryShard, NodeState, spans, without_node
from raftcache.catalog.placement import choose_node
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.ids import NodeId, ShardId

ITS_TURN: Final = "its turn (ops.moves-max)"


@dataclass(slots=True, frozen=True)
class Facts:
    """What the directory does not know."""

    now_ms: int
    live: set[NodeId]
    gone: set[NodeId] = field(default_factory=set)
    """Nodes that have been away, full or stuck for so long that moves to them are given up."""
    leading: dict[tuple[int, NodeId], int] = field(default_factory=dict)
    """By drain and node: how many shards the node leads, counted after it has heard of that drain."""
    full: set[NodeId] = field(default_factory=set)
    """Nodes that refuse writes for lack of disk or memory."""
    stuck: set[NodeId] = field(default_factory=set)
    """Nodes that answer while their disks do not."""
    last_resorts: set[NodeId] = field(default_factory=set)
    """The nodes that are nearly full, or on which a replica failed recently. They get a replica only if no other node
    can take it."""
    space: Space = field(default_factory=Space)
    """The free space of nodes and the sizes of shards. An op never chooses a node on which the replica would not
    fit."""
    blocked: dict[ShardId, dict[NodeId, str]] = field(default_factory=dict)
    """For each shard, the nodes to which its leader cannot copy a replica, each with the reason in words."""
    blocked_for_long: set[tuple[ShardId, NodeId]] = field(default_factory=set)
    """Shard and receiver of the changes that have been blocked for so long that they are given up."""

    def hopeless(self, shard: ShardId, receiver: DirectoryNode) -> str:
        """Returns the reason to give up copying a replica of `shard` to `receiver`, or "" if the copy should go on."""
        if receiver.node in self.gone:
            return f"node {receiver.name} is down, full or stuck"
        if (shard, receiver.node) in self.blocked_for_long:
            return f"it waited in vain for {self.blocked[shard][receiver.node]}"
        return ""


def advance(directory: Directory, facts: Facts) -> Directory:
    """Takes the next step of every op. Returns the same directory if all of them wait."""
    for shard in directory.shards.values():
        if isinstance(shard.change, ReplicaChange) and shard.change.action != "cancel":
            directory = _with_record(directory, shard, shard.change, facts.now_ms)
            directory = _without_hopeless(directory, shard, shard.change, facts)
    steps = Steps(directory, facts)
    for op in sorted(directory.open_ops(), key=lambda op: _rank(op, facts)):
        steps.take(op)
    return steps.directory


def _rank(op: Op, facts: Facts) -> int:
    """The lowest gets the free moves. The planner does not heal a leaving node: its op does."""
    if isinstance(op.goal, (Decommission, Replace)):
        return 2 if facts.live.issuperset(op.goal.nodes) else 1
    return 0


def _with_record(directory: Directory, shard: DirectoryShard, change: ReplicaChange, now_ms: int) -> Directory:
    """Returns the cluster metadata with an op for `change` added. An op is the record by which operators see and cancel
    a change.

    A repair that a shard's leader began by itself has no op at first. The metadata is returned unchanged if the change
    already has an op, has no id, or names no listed replica.
    """
    ends = [placed.node for placed in (shard.replica(change.outgoing), shard.replica(change.incoming)) if placed]
    if not change.id or change.id in directory.ops or not ends:
        return directory
    goal = Replicas(shard.shard, change.action, ends[0], ends[1] if len(ends) > 1 else None)
    origin = Origin("cluster", "found in progress")
    return directory.with_op(Op(change.id, goal, goal.describe(directory.short_name), origin, OpState.RUNNING, now_ms))


def _without_hopeless(directory: Directory, shard: DirectoryShard, change: ReplicaChange, facts: Facts) -> Directory:
    """Cancels a change that would block its shard for ever. An op of a whole node then chooses again."""
    coming = shard.replica(change.incoming)
    if coming is None or change.action == "rebuild":
        return directory
    receiver = directory.nodes[coming.node]
    leaves = receiver.state is NodeState.LEAVING
    why = f"node {receiver.name} is leaving" if leaves else facts.hopeless(shard.shard, receiver)
    op = directory.ops.get(change.id)
    # A repair waits: nothing else records that the shard lacks a voter.
    repairs = change.action != "move" and (op is None or op.origin.by != OPERATOR.by)
    if not why or (repairs and not leaves):
        return directory
    if op is None or not isinstance(op.goal, Replicas):
        return with_change_cancelled(directory, shard)
    return with_cancel(directory, op.id, facts.now_ms, why)


def has_majority(shard: DirectoryShard, live: set[NodeId], *, without: NodeId | None = None) -> bool:
    """Whether most of the shard's voters are on live nodes."""
    voters = {voter.node for voter in shard.voters() if voter.node != without}
    return 2 * len(voters & live) > len(voters)


class Steps:
    """One round of steps. They share the limit, and each sees the `directory` that the last one left."""

    def __init__(self, directory: Directory, facts: Facts) -> None:
        self.directory = directory
        self._facts = facts
        self._moves_left = directory.settings.ops_moves_max
        self._healing_slot_free = self._moves_left > 0
        self._sites = {node.node: node.site for node in directory.nodes.values()}
        self._takers = [node for node in facts.live - facts.full - facts.stuck if directory.is_active(node)]
        self._budget = DiskBudget(directory, facts.space)
        self._held: defaultdict[NodeId, list[ShardId]] = defaultdict(list)
        """Found in one pass for all ops: a host that is replaced has an op per node."""
        for shard in directory.shards.values():
            for placed in shard.replicas:
                self._held[placed.node].append(shard.shard)
            change, receiver = shard.change, shard.receiver()
            if isinstance(change, ReplicaChange) and receiver is not None and not self._obstacle(shard, receiver):
                outgoing = shard.replica(change.outgoing)
                self._count_move(receiver if outgoing is None else outgoing.node)

    def take(self, op: Op) -> None:
        """Takes the op's next step, and records what became of it."""
        stepped = self._step(op)
        self.directory = self.directory.with_op(stepped)

    def _step(self, op: Op) -> Op:
        match goal := op.goal:
            case Replicas():
                return self._begin(op, goal) if op.state is OpState.QUEUED else self._follow(op, goal)
            case Drain():
                return self._drain(op, goal)
            case Decommission():
                return self._empty(op, goal.nodes, None)
            case Replace():
                return self._empty(op, goal.nodes, goal.successor)
            case _:
                # A command drives it.
                return op

    def _has_turn(self, source: NodeId) -> bool:
        return self._moves_left > 0 or (self._healing_slot_free and source not in self._facts.live)

    def _count_move(self, source: NodeId) -> None:
        self._moves_left -= 1
        if source not in self._facts.live:
            self._healing_slot_free = False

    def _add_replica(self, shard: ShardId, node: NodeId) -> None:
        self._held[node].append(shard)
        self._budget.reserve(shard, node)

    def _obstacle(self, shard: DirectoryShard, receiver: NodeId | None) -> str:
        """The nodes that a change of the shard would wait for, in words."""
        if not has_majority(shard, self._facts.live):
            return f"a majority of shard {shard.shard} to answer"
        if receiver is not None and receiver not in self._facts.live:
            return f"node {self.directory.short_name(receiver)} to answer"
        if receiver is not None and receiver in self._facts.full:
            return f"node {self.directory.short_name(receiver)} to have room"
        if receiver is not None and receiver in self._facts.stuck:
            return f"the disk of node {self.directory.short_name(receiver)} to answer"
        return "" if receiver is None else self._facts.blocked.get(shard.shard, {}).get(receiver, "")

    # --- One replica ----------------------------------------------------------------------------------------------------

    def _begin(self, op: Op, goal: Replicas) -> Op:
        """The cluster may have changed while the op was queued, so everything is checked again."""
        shard, facts, receiver = self.directory.shards[goal.shard], self._facts, goal.receiver
        if shard.change is not None:
            return replace(op, note=f"op {shard.change.id} to finish with shard {shard.shard}")
        try:
            begun = with_replicas(self.directory, goal, op.id)
        except (InvalidRequest, PreconditionFailed) as refusal:
            return op.ended(OpState.FAILED, facts.now_ms, refusal.message)
        if begun is self.directory:
            return op.ended(OpState.DONE, facts.now_ms)
        if receiver is not None and receiver in facts.gone:
            return op.ended(OpState.FAILED, facts.now_ms, f"node {begun.short_name(receiver)} is down, full or stuck")
        if receiver is not None and (link := facts.blocked.get(shard.shard, {}).get(receiver)):
            return op.ended(OpState.FAILED, facts.now_ms, f"it lacks {link}")
        if obstacle := self._obstacle(shard, receiver):
            return replace(op, note=obstacle)
        if receiver is not None:
            if not self._has_turn(goal.node):
                return replace(op, note=ITS_TURN)
            self._count_move(goal.node)
            self._add_replica(shard.shard, receiver)
        elif not has_majority(shard, facts.live, without=goal.node):
            return op.ended(OpState.FAILED, facts.now_ms, f"shard {shard.shard} would be left without a quorum")
        self.directory = begun
        return self._follow(op, goal)

    def _follow(self, op: Op, goal: Replicas) -> Op:
        """The shard's leader ends the op, together with the change (`membership.with_members`)."""
        if op.state is OpState.CANCELLING:
            return op
        shard = self.directory.shards[goal.shard]
        if goal.action == "rebuild" and (why := self._facts.hopeless(goal.shard, self.directory.nodes[goal.node])):
            if (other := self._target(shard, goal.node, heir=None)) is not None:
                return self._rebuild_elsewhere(op, Replicas(goal.shard, "add", other), why)
        obstacle = self._obstacle(shard, goal.receiver)
        return op.running(self._facts.now_ms, left=1, waits_for=obstacle or f"shard {goal.shard} to change its members")

    def _rebuild_elsewhere(self, op: Op, goal: Replicas, why: str) -> Op:
        """Cancels `op`, which rebuilds a replica on its own node, queues a new op for `goal`, and returns the cancelled
        op.

        The old voter has already left, so cancelling alone would leave the shard one voter short.
        """
        directory, now_ms = with_cancel(self.directory, op.id, self._facts.now_ms, why), self._facts.now_ms
        queued = Op(directory.next_change, goal, goal.describe(directory.short_name), op.origin, OpState.QUEUED, now_ms)
        self.directory = replace(directory.with_op(queued), next_change=queued.id + 1)
        return self.directory.ops[op.id]

    # --- Whole nodes ----------------------------------------------------------------------------------------------------

    def _drain(self, op: Op, goal: Drain) -> Op:
        facts, nodes = self._facts, drained(self.directory, goal)
        if not nodes:
            return op.ended(OpState.CANCELLED, facts.now_ms, "its nodes were undrained, or leave the cluster")
        leading = tuple(node for node in nodes if facts.leading.get((op.id, node)) != 0)
        if not leading:
            return op.ended(OpState.DONE, facts.now_ms)
        left = sum(facts.leading.get((op.id, node), 1) for node in leading)
        return op.running(
            facts.now_ms, left=left, waits_for=f"{names(leading, self.directory.short_name)} to hand leaderships over"
        )

    def _empty(self, op: Op, nodes: tuple[NodeId, ...], successor: NodeId | None) -> Op:
        now_ms, listed = self._facts.now_ms, self.directory.nodes
        if op.state is not OpState.CANCELLING:
            # A node may have been removed by hand, and have joined again.
            nodes = tuple(node for node in nodes if node in listed and listed[node].state is NodeState.LEAVING)
        held = [number for node in nodes for number in self._held[node]]
        left = len(held)
        if op.state is OpState.CANCELLING:
            op = replace(op, done=max(0, op.total - left))
            return op if self.directory.shards_of(op) else op.ended(OpState.CANCELLED, now_ms, op.note)
        if not held:
            for node in nodes:
                self.directory = without_node(self.directory, node)
            return op.ended(OpState.DONE, now_ms)
        moving: list[ShardId] = []
        obstacle = ""
        for number in sorted(set(held)):
            if waits_for := self._move_off(op, self.directory.shards[number], nodes, successor):
                obstacle = obstacle or waits_for
            else:
                moving.append(number)
        return op.running(now_ms, left=left, waits_for=f"shards {spans(moving)} to move" if moving else obstacle)

    def _move_off(self, op: Op, shard: DirectoryShard, nodes: tuple[NodeId, ...], successor: NodeId | None) -> str:
        """Sees to it that one replica of the shard is on its way off `nodes`; else returns what that waits for."""
        if shard.change is not None:
            if shard.change.id != op.id:
                return f"op {shard.change.id} to finish with shard {shard.shard}"
            return self._obstacle(shard, shard.receiver())
        # A dead replica goes first: its move gives the shard a live voter more.
        source = min([r for r in shard.replicas if r.node in nodes], key=lambda r: r.node in self._facts.live)
        if not self._has_turn(source.node):
            return ITS_TURN
        goal = Replicas(shard.shard, "remove", source.node)
        if source.membership == "voter":
            goal = Replicas(shard.shard, "move", source.node, self._target(shard, source.node, heir=successor))
            if goal.target is None:
                blocked = self._facts.blocked.get(shard.shard, {})
                if links := [
                    blocked[node] for node in sorted(self._takers) if node in blocked and not shard.on_node(node)
                ]:
                    return links[0]
                return f"an active node with room, on a host without a replica of shard {shard.shard}"
        if obstacle := self._obstacle(shard, goal.target):
            return obstacle
        self.directory = with_replicas(self.directory, goal, op.id)
        self._count_move(source.node)
        if goal.target is not None:
            self._add_replica(shard.shard, goal.target)
        return ""

    def _target(self, shard: DirectoryShard, source: NodeId, *, heir: NodeId | None) -> NodeId | None:
        """For the replica on `source`: the successor if there is one that may have it, else where `placement` says."""
        if heir is not None and heir in self.directory.nodes and not shard.on_node(heir):
            if not unfit(self.directory, shard, receiver=heir, source=source):
                return heir
        blocked = self._facts.blocked.get(shard.shard, {})
        able = [node for node in self._takers if node != source and node not in blocked]
        replicas = {node: len(self._held[node]) for node in able if self._budget.fits(shard.shard, node)}
        preferred = {node: count for node, count in replicas.items() if node not in self._facts.last_resorts}
        beside = [r.node for r in shard.replicas if r.node != source]
        target = choose_node(self._sites, preferred, beside=beside)
        return target if target is not None else choose_node(self._sites, replicas, beside=beside)
