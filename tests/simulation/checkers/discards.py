"""Checks that no promise depends on a state which a replica deletes to make room for a snapshot.

    discarded state     no manifest that could survive a power cut still offers the deleted state for use
    state on a quorum   the newest committed entry is durable on a quorum of voters that have deleted no intact state
    last copies         a voter with that entry deletes a damaged state only if two other replicas have a database

It judges by the files that are deleted, and not by what the product reports.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcache.model.ids import Index, ReplicaId, ShardId
from raftcache.raft.messages import Configuration
from raftcache.raft.quorum import majority_of
from raftcache.shard.replica.replica import Replica
from raftcache.storage.state.manifest import DATA_FILE, GENERATION_PREFIX

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World


class DiscardChecker:
    """Watches the deletions of databases and the commits of one world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._newest: dict[ShardId, tuple[Index, int, Configuration]] = {}
        """The index and term of each shard's newest committed entry, and the members that have committed it."""
        self._discarded: dict[ShardId, dict[ReplicaId, SimulatedNode]] = {}
        """The replicas that have ever deleted an intact state."""

    def on_commit(self, leader: Replica) -> None:
        """Checks the quorum of an entry that `leader` has just committed."""
        self._newest[leader.shard] = leader.raft.commit, leader.raft.term, leader.raft.configuration
        self._check_quorum(leader.shard)

    def before_unlink(self, node: SimulatedNode, path: str) -> None:
        """Checks the deletion of the file at `path`, if it is the database that a replica's manifest names."""
        for replica in node.engine.replicas.values() if node.engine is not None and not node.impostor else ():
            if replica.state.checkpoints.newest() is not None and replica.state.files.data_path == path:
                self._on_discard(node, replica, path)

    def _on_discard(self, node: SimulatedNode, replica: Replica, path: str) -> None:
        world, shard, key = self._world, replica.shard, replica.replica_id
        if node.disk.damaged or node.checkpoints.is_refused(path):
            world.checker.count("damaged states discarded")
            self._discarded.get(shard, {}).pop(key, None)
            self._check_other_copies(node, replica)
            return
        world.checker.count("intact states discarded")
        if not all(
            each.outdated or each.refused for each in node.checkpoints._surviving_manifests(replica.state.directory)
        ):
            world.fail("discarded state", f"node {node.node} deletes {path}, which a manifest may still offer")
        self._discarded.setdefault(shard, {})[key] = node
        self._check_quorum(shard, without=key)

    def _check_other_copies(self, node: SimulatedNode, replica: Replica) -> None:
        world, shard = self._world, replica.shard
        if shard in self._discarded or shard not in self._newest or world.plan.budget:
            return  # Another replica may have lost its database since it was asked.
        copies = sum(
            _has_database(other, each)
            for other in world.nodes.values()
            for each in world.checker.last_known_logs(shard)
            if other is not node
        )
        if copies < 2 and world.checker._survives(replica.replica_id, *self._newest[shard][:2]):
            world.fail("last copies", f"node {node.node} deletes one of the last two databases of shard {shard}")

    def _check_quorum(self, shard: ShardId, *, without: int = 0) -> None:
        world = self._world
        gone = [
            key
            for key, node in self._discarded.get(shard, {}).items()
            if key == without or not _has_database(node, key)
        ]
        if not gone or shard not in self._newest or world.splits.is_gone(shard):
            return
        index, term, members = self._newest[shard]
        for half in (members.voters, members.voters_outgoing):
            durable = {voter for voter in half if world.checker._survives(voter, index, term)}
            if len(durable.difference(gone)) < majority_of(len(half)) <= len(durable):
                world.fail("state on a quorum", f"entry {index} of shard {shard} needs {gone}, which have no state")


def _has_database(node: SimulatedNode, replica: ReplicaId) -> bool:
    return any(f"/{replica}/{GENERATION_PREFIX}" in path and path.endswith(DATA_FILE) for path in node.disk.paths())
