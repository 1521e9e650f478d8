"""Starts the controller's parts when this node becomes the catalog's leader, and stops them when its term ends.

The parts are built anew for each term. So none of them tests who leads, and none carries state from an earlier term.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.clock import NS_PER_MS
from raftcache.controller.balancer.balancer import Balancer, ReceiverInfo
from raftcache.controller.job_runner import JobRunner
from raftcache.controller.node_replacement import NodeReplacement
from raftcache.controller.quota_allocator import QuotaAllocator
from raftcache.model.ids import CATALOG_SHARD, NO_REPLICA, NodeId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.leader_transfer import LeaderTransfers
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument
from raftcache.shard.request import ReplySink, Request


@dataclass(slots=True)
class ControllerParts:
    """The components that make up the controller during one term of the catalog."""

    term: int
    job_runner: JobRunner
    node_replacement: NodeReplacement
    quota_allocator: QuotaAllocator
    balancer: Balancer | None = None
    """The balancer, or None while healing, balancing and automatic splits are off and no job is open."""


class Controller:
    """Runs the job runner, the balancer and the other parts while this node leads the catalog."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        leader_transfers: LeaderTransfers,
        metadata: ReplicatedDocument[ClusterMetadata],
        submit: Callable[[Sequence[Request], ReplySink], None],
    ) -> None:
        self.parts: ControllerParts | None = None
        """The parts of the current term, or None while this node does not lead the catalog."""
        self._env = env
        self._registry = registry
        self._leader_transfers = leader_transfers
        self._metadata = metadata
        self._submit = submit
        self._last_metadata = registry.metadata
        """The cluster metadata at the last tick. A new leader of the catalog logs only the job events after this
        version, because earlier leaders have logged the rest.
        """
        self._away_ms: dict[NodeId, int] = {}
        """How long each node has been disconnected from this node. Followers of the catalog track this too, so that a
        new leader need not wait for `heal.after` all over again.
        """

    def tick(self) -> None:
        """Starts or stops the parts if the catalog's leader has changed, and ticks those that run."""
        parts = self._follow_term()
        self._last_metadata = self._registry.metadata
        self._count_absences()
        if parts is not None:
            parts.job_runner.tick(parts.balancer.receivers if parts.balancer else ReceiverInfo())
            parts.node_replacement.tick()
            parts.quota_allocator.tick()
            self._tick_balancer(parts)

    def notices(self) -> list[str]:
        """Returns messages for `raftcache status` about necessary changes that the balancer cannot make."""
        return self.parts.balancer.notices if self.parts and self.parts.balancer else []

    def split_notices(self) -> list[str]:
        """Returns messages for `raftcache status` about shards that are too large or too hot, and cannot be split."""
        return self.parts.balancer.splits.notices if self.parts and self.parts.balancer else []

    def stalled_jobs(self) -> list[int]:
        """Returns the ids of the open jobs that have made no progress for a long time. It works on every node."""
        now_ms = self._env.clock.wall_ms()
        return [job.id for job in self._registry.metadata.jobs.values() if job.is_stalled(now_ms)]

    def stop(self) -> None:
        """Stops the controller's parts. Unfinished rounds of balancing or quota allocation then have no effect."""
        parts, self.parts = self.parts, None
        if parts is not None:
            parts.quota_allocator.stop()
            if parts.balancer is not None:
                parts.balancer.stop()

    def _follow_term(self) -> ControllerParts | None:
        """Returns the parts, which each term builds anew, or None if this node does not lead the catalog."""
        env, registry = self._env, self._registry
        catalog = registry.local(CATALOG_SHARD)
        term = catalog.raft.term if catalog is not None and catalog.is_leader else None
        if self.parts is not None and self.parts.term != term:
            self.stop()
        if self.parts is None and term is not None:
            self.parts = ControllerParts(
                term,
                JobRunner(env, registry, self._leader_transfers, self._metadata, self._last_metadata),
                NodeReplacement(env, registry, self._metadata),
                QuotaAllocator(env, registry, self._submit, term),
            )
        return self.parts

    def _tick_balancer(self, parts: ControllerParts) -> None:
        """Ticks the balancer, which exists only while a setting or an open job needs it."""
        metadata = self._registry.metadata
        settings = metadata.settings
        # Open jobs need the load reports even if healing and balancing are off.
        if settings.heal or settings.balance or settings.balance_leaders or settings.split or metadata.open_jobs():
            parts.balancer = parts.balancer or Balancer(self._env, self._registry, self._metadata, self._away_ms)
            parts.balancer.tick()
        elif parts.balancer is not None:
            parts.balancer.stop()
            parts.balancer = None

    def _count_absences(self) -> None:
        """Adds a tick to `_away_ms`, unless the catalog has no known leader: this node may then be the one cut off."""
        catalog = self._registry.local(CATALOG_SHARD)
        if catalog is None:
            self._away_ms = {}
            return
        passed_ms = self._env.settings.raft.tick_ns // NS_PER_MS if catalog.raft.leader != NO_REPLICA else 0
        self._away_ms = {
            node: self._away_ms.get(node, 0) + passed_ms
            for node in self._registry.metadata.nodes
            if node != self._registry.node and not self._env.network.connected(node)
        }
