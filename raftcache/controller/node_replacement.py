"""A node is replaced by another one, its *successor*, which gets all its replicas.

    an operator names a successor ──┐
                                    ├──► an op, `Replace` ──► one move per shard ──► the old node leaves the directory
    the catalog's leader finds one ─┘

Rules of this file:
- replicas move by ordinary changes (`membership`), so each shard needs its majority, and a successor inherits no vote;
- the cluster chooses a successor by itself only if it answers at the member's own address, under the member's name and in the
  cluster's realm. The member cannot be running there, and a clone elsewhere is never asked.
"""

from dataclasses import replace
from functools import partial
from itertools import cycle

from raftcache.catalog.changes.job_submit import find_op, unfit, with_cancel, with_op
from raftcache.catalog.jobs import Op, OpState, Origin, Replace
from raftcache.catalog.metadata import Directory, DirectoryNode, NodeState, spans, with_node
from raftcache.catalog.node_identity import Identified, decode_identified
from raftcache.errors import IdentityMismatch, InvalidRequest, PreconditionFailed, RaftCacheError
from raftcache.ids import CATALOG_SHARD, NodeId
from raftcache.net.addresses import parse_address
from raftcache.shard.env import OnReply, Surroundings
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.reconcile.replicated_document import SharedDocument, pack
from raftcache.shard.rpc.answers import unwrap
from raftcache.shard.rpc.kinds import KIND_IDENTIFY, KIND_JOIN
from raftcache.shard.settings import MS

STEP_EVERY_TICKS = 5
ASK_TIMEOUT_NS = 2_000 * MS

# --- In the directory ---------------------------------------------------------------------------------------------


def with_successors(
    directory: Directory, *, old: list[NodeId], new: list[Identified], origin: Origin, now_ms: int
) -> Directory:
    """Replaces a host, all or nothing. All of `new` join, however many they are. Raises: as `with_successor`.

    Asked again, it changes nothing: by then some of `old` may have left, and their names may stand for their successors.
    """
    if not old:
        raise InvalidRequest("name at least one node", metadata={"field": "nodes"})
    settled = {found.entry.node for found in new}
    for op, goal in replacements_by(directory, new):
        keyed = bool(origin.key) and f"{op.origin.key}/".startswith(f"{origin.key}/")
        if keyed or goal.node not in directory.nodes or find_op(directory, goal):
            settled.add(goal.node)
    leaving = {directory.short_name(node): node for node in old if node not in settled}
    # A node can take a name only from its own predecessor, so namesakes go first.
    namesakes = [found for found in new if found.entry.name in leaving]
    pairs = [(leaving.pop(found.entry.name), found) for found in namesakes]
    pairs += zip(leaving.values(), cycle([found for found in new if found not in namesakes] + namesakes))
    for _, found in pairs:
        _check_fresh(directory, found)
    for number, (node, found) in enumerate(pairs, 1):
        key = f"{origin.key}/{number}" if origin.key and number > 1 else origin.key
        directory = with_successor(directory, old=node, new=found, origin=replace(origin, key=key), now_ms=now_ms)
    if any(op.open for op, _ in replacements_by(directory, new)):
        for found in new:
            found.check_fits(directory)
            directory = with_node(directory, found.entry)
    return directory


def _check_fresh(directory: Directory, found: Identified) -> None:
    """Checks that the node offered as a replacement holds no replicas, unless it takes part in an unfinished
    replacement.

    Raises: `PreconditionFailed` otherwise, because its address was probably given by mistake.
    """
    node = found.entry.node
    held = [shard.shard for shard in directory.shards_on((node,))]
    if held and not any(node in (goal.node, goal.successor) for _, goal in _replacements(directory)):
        raise PreconditionFailed(
            f"the node at {found.address} is {directory.short_name(node)}, a working member with replicas of shards {spans(held)}: "
            "name an empty node. `raftcache node decommission` moves a node's replicas to the other members"
        )


def replacements_by(directory: Directory, new: list[Identified]) -> list[tuple[Op, Replace]]:
    """Open or ended, the oldest first."""
    successors = {found.entry.node for found in new}
    ops = [directory.ops[number] for number in sorted(directory.ops)]
    return [(op, op.goal) for op in ops if isinstance(op.goal, Replace) and op.goal.successor in successors]


def with_successor(directory: Directory, *, old: NodeId, new: Identified, origin: Origin, now_ms: int) -> Directory:
    """Files the replacement of `old`. Nodes that `old` was replacing get the same successor. Asked again, it changes nothing.

    Raises: `InvalidRequest` if `old` is no member; `PreconditionFailed` if `new` cannot take its place.
    """
    entry, goal = new.entry, Replace(old, new.entry.node)
    if entry.node == old:
        return directory
    if find_op(directory, goal, origin.key):
        return with_op(directory, goal, origin, now_ms)
    listed = directory.nodes.get(old)
    if listed is None:
        raise InvalidRequest(f"node {old} is not in the cluster; `raftcache node list` names its nodes")
    new.check_fits(directory)
    if listed.name == entry.name:
        directory = with_node(directory, replace(listed, name=f"{listed.name}.{old}"))
    if listed.peer_address == entry.peer_address:
        entry = entry.labelled(listed.labels | entry.labels)
    directory = with_node(directory, entry)
    for op, other in _replacements(directory):
        if other.node == old:
            first = directory.short_name(other.successor)
            raise PreconditionFailed(
                f"node {first} is replacing node {listed.name} already. If it is gone, too: `raftcache node replace {first} {new.address}`"
            )
        if other == Replace(entry.node, old):
            directory = with_cancel(directory, op.id, now_ms, f"node {entry.name} has returned")
    _check_successor(directory, goal)
    for op, other in _replacements(directory):
        if other.successor == old:
            passed_on = Replace(other.node, entry.node)
            directory = directory.with_op(replace(op, goal=passed_on, what=passed_on.describe(directory.short_name)))
    return with_op(directory, goal, origin, now_ms)


def _check_successor(directory: Directory, goal: Replace) -> None:
    successor = goal.successor
    predecessors = [other.node for _, other in _replacements(directory) if other.successor == successor]
    for shard in directory.shards_on(goal.nodes):
        if (shard.change is None and shard.on_node(successor)) or any(map(shard.on_node, predecessors)):
            raise PreconditionFailed(
                f"node {directory.name_of(successor)} has or gets a replica of shard {shard.shard} already: name an empty node"
            )
        if why := unfit(directory, shard, receiver=successor, source=goal.node):
            raise PreconditionFailed(why)


def _replacements(directory: Directory) -> list[tuple[Op, Replace]]:
    """Those that are wanted."""
    return [
        (op, op.goal)
        for op in directory.open_ops()
        if isinstance(op.goal, Replace) and op.state is not OpState.CANCELLING
    ]


def _is_expected(directory: Directory, successor: NodeId) -> bool:
    """Whether the node is to join as a successor. If its predecessor held nothing, the op has not waited for it."""
    if any(goal.successor == successor for _, goal in _replacements(directory)):
        return True
    chosen = any(isinstance(op.goal, Replace) and op.goal.successor == successor for op in directory.ops.values())
    return chosen and successor in directory.nodes and not directory.shards_on((successor,))


def being_refilled(directory: Directory, node: NodeId) -> bool:
    """Whether the node is replacing one that had its address. That one cannot be running, so its shards lack a voter."""
    return any(
        goal.successor == node
        and goal.node in directory.nodes
        and node in directory.nodes
        and directory.nodes[goal.node].peer_address == directory.nodes[node].peer_address
        for _, goal in _replacements(directory)
    )


def takes_the_place(directory: Directory, listed: DirectoryNode, found: Identified, realm: str) -> bool:
    """Whether the node that answered at a member's address succeeds that member without an operator's word."""
    entry = found.entry
    same_place = (entry.name, entry.peer_address, found.realm) == (listed.name, listed.peer_address, realm)
    # A node that is being replaced may return: its disk was not mounted for a while.
    return same_place and (
        entry.node not in directory.nodes or find_op(directory, Replace(entry.node, listed.node)) is not None
    )


# --- On the catalog's leader --------------------------------------------------------------------------------------


class Successions:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, surroundings: Surroundings, places: Places, directory: SharedDocument[Directory]) -> None:
        self._surroundings = surroundings
        self._network = surroundings.network
        self._places = places
        self._directory = directory
        self._ticks = 0
        self._reported: set[NodeId] = set()
        """The members at whose addresses another node answers, and for which that has been logged."""

    def tick(self) -> None:
        """Looks for successors."""
        self._ticks += 1
        catalog, directory = self._places.local(CATALOG_SHARD), self._places.directory
        if self._ticks % STEP_EVERY_TICKS or catalog is None or not catalog.leads:
            return
        self._reported = {
            node for node in self._reported if node in directory.nodes and self._network.stranger_at(node)
        }
        for node, listed in directory.nodes.items():
            if listed.state is not NodeState.LEAVING and self._network.stranger_at(node):
                self._ask(listed, KIND_IDENTIFY, b"{}", partial(self._on_identified, listed))

    def _on_identified(self, listed: DirectoryNode, answer: bytes | RaftCacheError) -> None:
        if isinstance(answer, IdentityMismatch):
            self._report_stranger(listed, answer.message)
        if isinstance(answer, RaftCacheError):
            return
        try:
            found = decode_identified(listed.peer_address, unwrap(answer))
        except (RaftCacheError, ValueError, KeyError, TypeError):
            return
        succeeds = takes_the_place(self._places.directory, listed, found, self._surroundings.realm)
        if not succeeds and found.entry.node != listed.node:
            self._report_stranger(listed, f"it is node {found.entry.name} ({found.entry.node})")

        def transform(directory: Directory) -> Directory:
            unchanged = directory.nodes.get(listed.node) == listed
            if unchanged and takes_the_place(directory, listed, found, self._surroundings.realm):
                origin = Origin("cluster", "another node answers at its address, under its name")
                now_ms = self._surroundings.clock.wall_ms()
                return with_successor(directory, old=listed.node, new=found, origin=origin, now_ms=now_ms)
            return directory

        self._directory.update(transform, partial(self._invite, found.entry))

    def _report_stranger(self, listed: DirectoryNode, reason: str) -> None:
        """Logs an `address_taken` event because another node answers at the address of the member `listed`.

        It logs only once while that lasts, and not at all if the member's entry has changed since the address was
        probed.
        """
        if listed.node not in self._reported and self._places.directory.nodes.get(listed.node) == listed:
            self._reported.add(listed.node)
            self._surroundings.observer.event(
                "address_taken", member=listed.name, address=listed.peer_address, reason=reason
            )

    def _invite(self, entry: DirectoryNode, outcome: Directory | RaftCacheError) -> None:
        """A successor that misses this stays a stranger, so it is asked and invited again."""
        if isinstance(outcome, Directory) and _is_expected(outcome, entry.node):
            self._surroundings.observer.event("node_replacing", successor=outcome.name_of(entry.node))
            self._ask(entry, KIND_JOIN, pack(outcome), lambda _: None)

    def _ask(self, entry: DirectoryNode, kind: int, payload: bytes, on_reply: OnReply) -> None:
        deadline_ns = self._surroundings.clock.monotonic_ns() + ASK_TIMEOUT_NS
        self._network.request_address(parse_address(entry.peer_address), kind, payload, on_reply, deadline_ns)
