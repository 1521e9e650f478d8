"""The calls of operators, answered by any node of the cluster: init, join, status, upgrade, replicas, leadership.

Rules of this file:
- the node that gets the call asks the other nodes; the caller needs one endpoint;
- a change is checked twice: here against the cluster's present state, and again by a pure function where it is written
  (`membership.with_replica_change` inside the catalog's compare-and-swap);
- every call is idempotent: repeated after a lost answer, it reports what it finds.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from raftcache.errors import (
    InvalidRequest,
    OutcomeUnknown,
    PreconditionFailed,
    RaftCacheError,
    Unavailable,
)
from raftcache.feature_level import NEWEST
from raftcache.ids import NO_REPLICA, ClusterId, NodeId, ReplicaId, ShardId, Slot
from raftcache.kv.slots import slot_of
from raftcache.node.api import ClusterInfo, ShardInfo
from raftcache.node.cluster_changes import Change, ReplicaChange
from raftcache.node.directory import (
    Directory,
    DirectoryShard,
    with_feature_level,
    with_node,
    with_setting,
    without_node,
)
from raftcache.node.host import Host
from raftcache.node.kinds import (
    KIND_JOIN,
    KIND_REQUIRE_LEVEL,
    KIND_STATUS,
    KIND_TRANSFER,
)
from raftcache.node.membership import Tolerance, tolerance_of, with_replica_change
from raftcache.node.namespace_administration import NamespaceAdministrator
from raftcache.node.new_cluster import INIT_TIMEOUT_NS, NewCluster
from raftcache.node.questions import POLL_SECONDS, Questions, outcome_of
from raftcache.node.settings import MS
from raftcache.node.shared_document import pack
from raftcache.node.status import cluster_info, level_refusals, uneven_timeouts
from raftcache.raft.messages import Configuration

TRANSFER_TIMEOUT_NS = 3_000 * MS
"""A hand-over takes two round trips, and is given up by its leader after an election timeout."""


class Administrator:
    """Implements `node.api.Administration` over a `Host`."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._questions = Questions(host)
        self.namespaces = NamespaceAdministrator(host)

    async def init(self, peer_addresses: list[str], shards: int) -> ClusterId:
        """See `NewCluster.init`."""
        return await NewCluster(self._host, self._questions).init(peer_addresses, shards)

    # --- Looking ------------------------------------------------------------------------------------------------------

    async def cluster(self, *, patient: bool = False) -> ClusterInfo:
        """The whole cluster as its nodes report it now; waits at most `ASK_TIMEOUT_NS` for those that are down.

        `patient`: nodes that refuse connections are waited for as well; they may be starting.
        """
        question = self._questions.ask_patiently if patient else self._questions.ask
        directory = self._host.running().directory
        answers: dict[NodeId, dict[str, Any]] = {}

        async def ask(node: NodeId) -> None:
            try:
                answers[node] = await question(node, KIND_STATUS, {})
            except RaftCacheError:
                return

        async with asyncio.TaskGroup() as group:
            for node in directory.nodes:
                group.create_task(ask(node), name=f"status of {node}")
        return cluster_info(directory, answers)

    def locate(self, key: bytes) -> tuple[Slot, ShardId]:
        """The key's slot and the shard that owns it, by this node's directory."""
        slot = slot_of(key)
        return slot, self._host.running().owner(slot)

    # --- Nodes --------------------------------------------------------------------------------------------------------

    async def node_join(self, peer_address: str) -> NodeId:
        """Takes the node at `peer_address` into the cluster, so far without replicas; refreshes its addresses if it is in.

        Asked again after an interruption it goes on. Raises: `PreconditionFailed` where it belongs to another cluster.
        """
        engine = self._host.running()
        found = await self._questions.identify(peer_address)
        if found.cluster not in (None, engine.directory.cluster):
            raise PreconditionFailed(
                f"the node at {peer_address} belongs to cluster {found.cluster}, not to {engine.directory.cluster}: "
                "start it on an empty data directory"
            )

        def transform(directory: Directory) -> Directory:
            if found.feature_level < directory.feature_level:
                raise PreconditionFailed(
                    f"the cluster has feature level {directory.feature_level}, and the release of the node at {peer_address} knows "
                    f"up to {found.feature_level}: start a newer release on it"
                )
            return with_node(directory, found.entry)

        directory = await self._update(transform)
        await self._questions.ask_address(found.entry.peer_address, KIND_JOIN, pack(directory), INIT_TIMEOUT_NS)
        return found.entry.node

    async def node_remove(self, node: NodeId, *, dry_run: bool = False) -> str:
        """Forgets a node that holds no replicas. Raises: `PreconditionFailed` while it does, with the commands to move them."""
        engine = self._host.running()
        await self._update(lambda directory: directory)
        if node not in engine.directory.nodes:
            return f"node {node} is not in the cluster"
        name = engine.directory.nodes[node].name
        if dry_run:
            without_node(engine.directory, node)
            return f"node {name} ({node}) holds no replicas and would be removed"
        await self._update(lambda directory: without_node(directory, node))
        return f"node {name} ({node}) was removed"

    async def raise_feature_level(self, *, dry_run: bool = False) -> str:
        """See `feature_level`. Raises: `PreconditionFailed` with the nodes that hold it up."""
        present = (await self._update(lambda directory: directory)).feature_level
        if present >= NEWEST:
            return f"the cluster has feature level {present}: nothing to do"
        info = await self.cluster(patient=True)
        if refusals := level_refusals(info, NEWEST):
            raise PreconditionFailed(
                "\n  ".join(
                    [f"the feature level stays {present}, because not every node knows level {NEWEST}:", *refusals]
                )
            )
        if dry_run:
            return f"all nodes know feature level {NEWEST}; it would be raised from {present} (dry run: nothing was changed)"
        for node in info.nodes:
            try:
                await self._questions.ask_patiently(node.node, KIND_REQUIRE_LEVEL, {"level": NEWEST})
            except RaftCacheError as refusal:
                raise Unavailable(
                    f"the feature level stays {present}, because of node {node.name} ({node.node}): {refusal.message}"
                ) from refusal
        promised = {node.node for node in info.nodes}
        await self._update(lambda directory: with_feature_level(directory, NEWEST, promised=promised))
        return f"the cluster has feature level {NEWEST} now; no node can go back to an older release"

    async def change_setting(self, name: str, value: str) -> str:
        """See `ClusterSettings`. Raises: as `with_setting`; `PreconditionFailed` while nodes differ in what leases rely on."""
        if (name, value) == ("read-leases", "on") and (uneven := uneven_timeouts(await self.cluster())):
            raise PreconditionFailed(uneven[0])
        await self._update(lambda directory: with_setting(directory, name, value))
        return f"{name} is {value} in the whole cluster"

    async def _update(self, transform: Callable[[Directory], Directory]) -> Directory:
        return await outcome_of(partial(self._host.running().shared_directory.update, transform))

    # --- Replicas -----------------------------------------------------------------------------------------------------

    async def change_replicas(
        self,
        shard: ShardId,
        *,
        action: str,
        node: NodeId,
        target: NodeId | None = None,
        dry_run: bool = False,
    ) -> str:
        """Begins a change of a shard's replicas, which the shard's leader carries out; see `Administration`.

        `remove` of the replica that a change in progress adds cancels that change, for example because its node never starts.
        """
        unconfirmed: RaftCacheError | None = None
        try:
            # The copy here may be old.
            await self._update(lambda directory: directory)
        except RaftCacheError as error:
            # Nothing can be changed without the catalog. But if the shard refuses the change as well, its reason tells more.
            unconfirmed = error
        info = await self._with_leader(shard)
        directory = self._host.running().directory
        planned = with_replica_change(directory, shard, action=action, node=node, target=target)
        if planned is directory:
            if unconfirmed is not None:
                raise unconfirmed
            found = directory.shards[shard]
            if found.change is None:
                return f"shard {shard} has these replicas already: nothing to do"
            return f"shard {shard} has this change in progress: {_listed(info, shard).change}"
        change: Change | None = planned.shards[shard].change
        assert isinstance(change, ReplicaChange), f"shard {shard} was to get a change of replicas, and has {change}"
        listed = _listed(info, shard)
        if change.action != "cancel":
            _check_nodes(info, planned.shards[shard], change)
            _check_quorum(listed, change)
        tolerance = _tolerance(listed, change)
        summary = (
            f"shard {shard}: {change.describe()}; failure tolerance {tolerance.before} now, {tolerance.after} after"
        )
        if dry_run:
            return f"{summary} (dry run: nothing was changed)"
        await self._update(
            lambda directory: with_replica_change(directory, shard, action=action, node=node, target=target)
        )
        return summary

    async def _with_leader(self, shard: ShardId) -> ClusterInfo:
        """The cluster as soon as `shard` has a leader: an election or a hand-over ends by itself."""
        give_up_ns = self._host.clock.monotonic_ns() + TRANSFER_TIMEOUT_NS
        while True:
            info = await self.cluster()
            found = next((each for each in info.shards if each.shard == shard), None)
            if found is None or found.leader != NO_REPLICA or self._host.clock.monotonic_ns() >= give_up_ns:
                return info
            await asyncio.sleep(POLL_SECONDS)

    async def transfer_leader(self, shard: ShardId, target: NodeId | None) -> str:
        """Hands leadership over, to `target` or to the most up-to-date voter, and waits until somebody else leads."""
        engine = self._host.running()
        found = engine.directory.shards.get(shard)
        if found is None:
            raise InvalidRequest(f"there is no shard {shard}; `raftcache shard list` names them")
        listed = _listed(await self.cluster(), shard)
        if listed.leader == NO_REPLICA:
            raise Unavailable(f"shard {shard} has no leader to hand over")
        if target is not None and listed.leader_node == target:
            return f"node {engine.directory.name_of(target)} leads shard {shard} already"
        document = {"shard": shard, "target": str(target or 0)}
        answer = await self._questions.ask(listed.leader_node, KIND_TRANSFER, document)
        to = ReplicaId(answer["to"])
        give_up_ns = self._host.clock.monotonic_ns() + TRANSFER_TIMEOUT_NS
        while self._host.clock.monotonic_ns() < give_up_ns:
            await asyncio.sleep(POLL_SECONDS)
            now = _listed(await self.cluster(), shard)
            if now.leader == to:
                return f"node {engine.directory.name_of(now.leader_node)} leads shard {shard} now (term {now.term})"
        raise OutcomeUnknown(
            f"shard {shard}: replica {to} was told to take over and has not within {TRANSFER_TIMEOUT_NS // MS} ms"
        )


def _listed(info: ClusterInfo, shard: ShardId) -> ShardInfo:
    found = next((each for each in info.shards if each.shard == shard), None)
    if found is None:
        raise Unavailable(f"shard {shard} is not in the directory of epoch {info.epoch}; ask again")
    return found


def _check_nodes(info: ClusterInfo, shard: DirectoryShard, change: ReplicaChange) -> None:
    """Raises: `PreconditionFailed` where the node of the new replica does not answer: the change would wait for it, and block others."""
    placed = shard.replica(change.incoming)
    node = next((each for each in info.nodes if placed is not None and each.node == placed.node), None)
    if node is not None and not node.alive:
        raise PreconditionFailed(
            f"node {node.name} ({node.node}) does not answer at {node.peer_address}: start it before it gets a replica"
        )


def _tolerance(listed: ShardInfo, change: ReplicaChange) -> Tolerance:
    voters = tuple(sorted(r.replica for r in listed.replicas if r.votes))
    live = {r.replica for r in listed.replicas if r.role != "unknown"}
    return tolerance_of(Configuration(voters=voters), change, live)


def _check_quorum(listed: ShardInfo, change: ReplicaChange) -> None:
    """Raises: `PreconditionFailed`, with the failure tolerance before and after, where the change would risk the quorum."""
    tolerance = _tolerance(listed, change)
    before, after = tolerance.before, tolerance.after
    if before < 0:
        raise PreconditionFailed(
            f"shard {listed.shard} has no quorum now (failure tolerance {before}): no change can be committed. "
            "Bring its nodes back first"
        )
    if listed.leader == NO_REPLICA:
        raise Unavailable(f"shard {listed.shard} has no leader at the moment: try again when it has one")
    if after < 0:
        raise PreconditionFailed(
            f"shard {listed.shard}: {change.describe()} would leave it without a quorum: "
            f"failure tolerance {before} now, {after} after. Add a replica or bring a node back first"
        )
    if after < min(before, 1) and change.incoming == NO_REPLICA:
        raise PreconditionFailed(
            f"shard {listed.shard}: {change.describe()} would put its quorum at risk: failure tolerance {before} "
            f"now, {after} after, so the next failure would stop it. Use `move`, or add a replica first"
        )
