"""Finds out whether a replica that the cluster metadata no longer lists has really left its Raft group. Only then may
its files be deleted.

The metadata says what is wanted, not what is. A leader that acted on old metadata may have made a voter of a replica
that was unlisted meanwhile. If that replica were destroyed, the group would count a voter that never responds. So the
group's nodes are asked.

Rules of this file:
- a replica has left when its group's *leader* has committed a configuration without it. The leader must have committed
  at least as much as the replica knows to be committed, because a deposed leader may never have heard of it;
- a replica that has left never returns: ids are not reused, and no leader adds a replica that the newest metadata does
  not list;
- a shard that the metadata no longer lists at all was ended by a split, and has no leader to ask. Its replicas have left;
- while the group has no leader, nothing is destroyed, and the group is asked again.
"""

from collections.abc import Callable

from raftcache.errors import RaftCacheError
from raftcache.model.ids import ReplicaId, ShardId
from raftcache.raft.configuration import members_of
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.rpc.messages import GROUP_MEMBERS, GroupMembers

POLL_EVERY_TICKS = 10
"""Ticks between two polls that ask a Raft group whether it has removed a replica. The first poll is sent at once, and
is usually enough.
"""


class ReplicaGc:
    """Asks Raft groups whether they have removed the local replicas that the cluster metadata no longer lists."""

    def __init__(self, env: Env, registry: ReplicaRegistry, on_left: Callable[[], None]) -> None:
        """`on_left` is called when a group has confirmed a removal; `collectable` then returns that replica."""
        self._rpc = env.rpc
        self._registry = registry
        self._on_left = on_left
        self._timers = env.timers
        self.unconfirmed: dict[ReplicaId, ShardId] = {}
        """The shard of each unlisted local replica, until its leader confirms the removal."""
        self._left: set[ReplicaId] = set()

    def start_timers(self) -> None:
        """Starts to ask the groups of unlisted replicas, once a second, whether they have removed them."""
        self._timers.every(POLL_EVERY_TICKS, self._poll_groups)

    def collectable(self, unlisted: dict[ReplicaId, ShardId]) -> list[ReplicaId]:
        """Returns the `unlisted` replicas that have left their groups, and starts to poll the groups of the others."""
        self._left |= {replica for replica, shard in unlisted.items() if self._registry.is_gone(shard)}
        gone = sorted(unlisted.keys() & self._left)
        staying = {replica: shard for replica, shard in unlisted.items() if replica not in self._left}
        news = staying.keys() - self.unconfirmed.keys()
        self.unconfirmed = staying
        if news:
            self._poll_groups()
        return gone

    def on_destroyed(self, replica_id: ReplicaId) -> None:
        """Forgets a replica that has left its group, now that its files are deleted."""
        self._left.discard(replica_id)

    def _poll_groups(self) -> None:
        """Asks the group of each unlisted replica for its current members, unless it has confirmed the removal."""
        metadata = self._registry.metadata
        shards = sorted(set(self.unconfirmed.values()) & metadata.shards.keys())
        nodes = {placed.node for shard in shards for placed in metadata.shards[shard].replicas}
        for node in sorted(nodes - {self._registry.node}):
            self._rpc.call(node, GROUP_MEMBERS, shards, self._on_response)

    def _on_response(self, response: list[GroupMembers] | RaftCacheError) -> None:
        """Records which local replicas have left the reported groups, and calls `on_left` if any has."""
        if isinstance(response, RaftCacheError):
            return
        left = {
            replica
            for replica, shard in self.unconfirmed.items()
            for group in response
            if group.shard == shard and self._has_left(replica, group)
        }
        if left:
            self._left |= left
            self._on_left()

    def _has_left(self, replica_id: ReplicaId, group: GroupMembers) -> bool:
        """Returns whether the leader's report `group` shows a committed configuration without the replica. A report
        with a lower commit index than the replica's is out of date, and does not count.
        """
        replica = self._registry.replicas.get(replica_id)
        known = replica.raft.commit if replica is not None else 0
        return group.commit >= max(known, group.configuration_index) and replica_id not in group.members


def led_groups(registry: ReplicaRegistry, shards: list[ShardId]) -> list[GroupMembers]:
    """Returns the Raft group members of each shard in `shards` that this node leads. It serves the RPC `GROUP_MEMBERS`."""
    groups = []
    for shard in sorted(set(shards)):
        replica = registry.local(shard)
        if replica is not None and replica.is_leader:
            raft = replica.raft
            members = sorted(members_of(raft.configuration))
            groups.append(GroupMembers(shard, members, raft.configuration_index, raft.commit))
    return groups
