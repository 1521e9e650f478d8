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
- while the group has no leader, nothing is destroyed, and the group is asked again.
"""

import json
from collections.abc import Callable
from typing import Any

from raftcache.errors import RaftCacheError
from raftcache.ids import ReplicaId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.rpc.answers import unwrap
from raftcache.shard.rpc.kinds import KIND_STATUS
from raftcache.shard.settings import MS

POLL_EVERY_TICKS = 10
"""Ticks between two polls of the groups of unlisted replicas. The first poll is made at once, and settles most
cases.
"""
POLL_TIMEOUT_NS = 2_000 * MS


class ReplicaGc:
    """Asks the Raft groups of local replicas that the cluster metadata no longer lists whether they have removed them,
    so that their files may be deleted. `ReplicaLifecycle` owns it.
    """

    def __init__(self, env: Env, registry: ReplicaRegistry, on_left: Callable[[], None]) -> None:
        """`on_left` is called when a group has confirmed a removal. `collectable` then returns that replica."""
        self._network = env.network
        self._clock = env.clock
        self._registry = registry
        self._on_left = on_left
        self._timers = env.timers
        self.unconfirmed: dict[ReplicaId, ShardId] = {}
        """The local replicas that the cluster metadata does not list and whose removal no leader has confirmed yet,
        each with its shard.
        """
        self._left: set[ReplicaId] = set()

    def start_timers(self) -> None:
        """Starts to poll the groups once a second. Nothing is sent while no removal is unconfirmed."""
        self._timers.every(POLL_EVERY_TICKS, self._poll_groups)

    def collectable(self, unlisted: dict[ReplicaId, ShardId]) -> list[ReplicaId]:
        """Returns those of the `unlisted` replicas that are confirmed to have left their groups, and may be destroyed.
        It starts to poll the groups of the others.
        """
        gone = sorted(unlisted.keys() & self._left)
        staying = {replica: shard for replica, shard in unlisted.items() if replica not in self._left}
        news = staying.keys() - self.unconfirmed.keys()
        self.unconfirmed = staying
        if news:
            self._poll_groups()
        return gone

    def _poll_groups(self) -> None:
        """Requests the status of each shard with an unconfirmed removal from the other nodes that have a replica of
        it.
        """
        metadata = self._registry.metadata
        shards = sorted(set(self.unconfirmed.values()) & metadata.shards.keys())
        nodes = {placed.node for shard in shards for placed in metadata.shards[shard].replicas}
        payload = json.dumps({"shards": shards}).encode()
        deadline_ns = self._clock.monotonic_ns() + POLL_TIMEOUT_NS
        for node in sorted(nodes - {self._registry.node}):
            self._network.request(node, KIND_STATUS, payload, self._on_response, deadline_ns)

    def _on_response(self, response: bytes | RaftCacheError) -> None:
        if isinstance(response, RaftCacheError):
            return
        try:
            reports = unwrap(response)["replicas"]
        except (RaftCacheError, KeyError):
            return
        left = {
            replica
            for replica, shard in self.unconfirmed.items()
            for report in reports
            if report["shard"] == shard and self._has_left(replica, report)
        }
        if left:
            self._left |= left
            self._on_left()

    def _has_left(self, replica_id: ReplicaId, report: dict[str, Any]) -> bool:
        """Returns whether `report`, the status of another replica of the shard, comes from an up-to-date leader whose
        committed configuration lacks `replica_id`.
        """
        replica = self._registry.replicas.get(replica_id)
        known = replica.raft.commit if replica is not None else 0
        needed = max(known, report["configured"])
        members = {*report["voters"], *report["voters_outgoing"], *report["learners"]}
        return report["role"] == "leader" and report["commit"] >= needed and replica_id not in members
