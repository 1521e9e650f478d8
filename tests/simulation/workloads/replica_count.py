"""Worlds with the balancer in which the operator keeps changing the replica count between three and five, often before
the last change has ended, and also moves replicas, drains nodes and decommissions one.

    at each change of the number of voters    a shard that survived the loss of any zone still does;
                                              no live voter is removed while a lost one stays
    in the end                                every shard has the replica count, if the hosts and zones allow it

The invariants of `jobs` hold too.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from raftcache.catalog.jobs import DecommissionSpec, DrainSpec, JobSpec, ReplicaChangeSpec, ReplicaCountSpec
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.model.ids import CATALOG_SHARD, NodeId, ReplicaId
from raftcache.shard.replica.replica import Replica
from tests.simulation.workloads.jobs import JobWorkload, newest_metadata

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode

RETIRING = NodeId(4)
"""The only node that the operator decommissions. Its zone has another host, so the cluster never loses a zone."""


class ReplicaCountWorkload(JobWorkload):
    """Changes the replica count under faults, and checks that no shard has less failure tolerance on the way than
    before and after.
    """

    def start(self) -> None:
        super().start()
        self._pause_ms = self.random.choice([500, 1_500, 4_000])
        self._nodes: dict[ReplicaId, NodeId] = {}
        """The node of every replica that the metadata has listed."""
        self.later(1_000, self._operate)
        self.world.checker.on_configured.append(self._check_zones)

    def _spec(self, metadata: ClusterMetadata) -> JobSpec:
        draw = self.random
        node = draw.choice(sorted(metadata.nodes))
        shard = metadata.shards[draw.choice(sorted(metadata.shards))]
        other_count = ReplicaCountSpec(3 if metadata.settings.replicas == 5 else 5)
        move = ReplicaChangeSpec(shard.shard, "move", draw.choice(shard.replicas).node, node)
        return draw.choices([other_count, move, DrainSpec((node,)), DecommissionSpec((RETIRING,))], [12, 4, 1, 1])[0]

    def _check_zones(self, leader: SimulatedNode, replica: Replica) -> None:
        """Checks a new configuration against the one before it, if it has another number of voters."""
        world = self.world
        self._nodes |= {held: node.node for node in world.nodes.values() for held in world.replicas_of(node)}
        if listed := leader.engine.metadata.shards.get(replica.shard):
            self._nodes |= {each.replica: each.node for each in listed.replicas}
        latest = world.checker.configurations(replica.replica_id)[-2:]
        before, after = latest[0].voters, latest[-1].voters
        if len(before) == len(after):
            return
        world.checker.count(f"voters: {len(before)} to {len(after)}")
        removed = [world.nodes[self._nodes[voter]] for voter in before if voter not in after]
        # A voter that will not return is removed first, whatever its zone.
        if any(node.lost_ns or node.node == RETIRING for node in removed):
            return
        if not self._fatal_zones(before) and (fatal := self._fatal_zones(after)):
            world.fail(
                "failure tolerance",
                f"shard {replica.shard} goes from {before} to {after}, which the loss of zone {fatal[0]} would stop",
            )

    def _fatal_zones(self, voters: tuple[ReplicaId, ...]) -> list[str]:
        """Returns the zones without which the other `voters` would be no majority."""
        zones = Counter(self.world.plan.site_of(self._nodes[voter]).zone for voter in voters)
        return [zone for zone, count in zones.items() if 2 * count >= len(voters)]

    def unfinished(self) -> list[str]:
        metadata = newest_metadata(self.world)
        hosts = Counter(zone for zone, _ in {(node.zone, node.host) for node in metadata.nodes.values()})
        places = sum(min(2, count) for count in hosts.values()) if len(hosts) >= 3 else hosts.total()
        allowed = {3, 5} if metadata.settings.replicas > places else {metadata.settings.replicas}
        return super().unfinished() + [
            f"shard {shard.shard} has {len(shard.voters())} voters, and the replica count is {metadata.settings.replicas}"
            for shard in metadata.shards.values()
            if (shard.ranges or shard.shard == CATALOG_SHARD) and len(shard.voters()) not in allowed
        ]
