"""Finds out whether a replica that the directory no longer lists has left its group. Only then may its files be deleted.

The directory says what is wanted, not what is. A leader that acted on an old directory may have made a voter of a replica that
was taken off the list meanwhile. If that replica were destroyed, the group would count a voter that never answers. So the nodes
of the group are asked.

Rules of this file:
- a replica has left when its group's *leader* has committed a configuration without it. The leader must have committed at least
  as much as the replica knows to be committed: one that was replaced without noticing may never have heard of the replica;
- a replica that has left stays away: ids are never used twice, and no leader adds a replica that the newest directory does not
  list;
- while the group has no leader, it is asked again, and nothing is destroyed.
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
"""For questions after the first, which is asked at once and settles most cases."""
POLL_TIMEOUT_NS = 2_000 * MS


class ReplicaGc:
    """See the module. Belongs to `ReplicaLifecycle`; everything runs on the loop."""

    def __init__(self, env: Env, registry: ReplicaRegistry, on_left: Callable[[], None]) -> None:
        """`on_left` is called when replicas have left; `collectable` names them."""
        self._network = env.network
        self._clock = env.clock
        self._registry = registry
        self._on_left = on_left
        self._ticks = 0
        self.unconfirmed: dict[ReplicaId, ShardId] = {}
        """Replicas that the directory does not list, and that are still members as far as is known."""
        self._left: set[ReplicaId] = set()

    def tick(self) -> None:
        """Asks again about replicas of which no leader has told yet."""
        self._ticks += 1
        if self.unconfirmed and self._ticks % POLL_EVERY_TICKS == 0:
            self._poll_groups()

    def collectable(self, unlisted: dict[ReplicaId, ShardId]) -> list[ReplicaId]:
        """Those of the unlisted replicas that have left their groups. About the others the groups are asked."""
        gone = sorted(unlisted.keys() & self._left)
        staying = {replica: shard for replica, shard in unlisted.items() if replica not in self._left}
        news = staying.keys() - self.unconfirmed.keys()
        self.unconfirmed = staying
        if news:
            self._poll_groups()
        return gone

    def _poll_groups(self) -> None:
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
        replica = self._registry.replicas.get(replica_id)
        known = replica.raft.commit if replica is not None else 0
        needed = max(known, report["configured"])
        members = {*report["voters"], *report["voters_outgoing"], *report["learners"]}
        return report["role"] == "leader" and report["commit"] >= needed and replica_id not in members
