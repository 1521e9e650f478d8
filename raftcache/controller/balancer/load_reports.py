"""What each node reports to the balancer about its load, disk space and health.

Counters only grow, and the balancer computes the rates. So a lost response loses nothing, and a report wakes no
quiesced Raft group.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from raftcache.clock import NS_PER_MS
from raftcache.model.ids import NodeId, ReplicaId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.leader_transfer import LeaderTransfers
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.log_latency import STUCK_NS, LogLatency
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.state.snapshots import SnapshotTransfers

STOPPED_EVERY_TICKS = 10
"""How often the node looks for stopped replicas. That is a pass over all its replicas, once a second."""
USAGE_EVERY_TICKS = 300
"""Ticks (30 s) over which the CPU use is averaged, so that a burst has little effect."""


class ShardLoad(NamedTuple):
    """A leader's report to the balancer on its shard."""

    shard: ShardId
    term: int
    state_bytes: int
    requests: int
    """The number of requests that the leader's replica has received so far."""
    live_voters: list[NodeId]
    """The nodes whose voters are in sync, with the leader's own node first."""
    sent: int = 0
    """The number of client requests that have reached this leader so far, from any node including its own."""
    sent_by_voters: tuple[int, ...] = ()
    """The part of `sent` from each of `live_voters`."""


@dataclass(slots=True, frozen=True)
class LoadReport:
    """One node's report to the balancer."""

    at_ms: int
    """The time of the report, by the node's monotonic clock."""
    lost_ms: int
    """The total delay of ticks while the process used no CPU, because it was throttled, swapped out or blocked."""
    spare_bytes: int
    """The node's free disk space minus 2 * `storage.disk_free_bytes_min`. It may be negative."""
    accepts_work: bool
    """Whether the node may get replicas and leaderships: it accepts writes, its disk does not hang, and it is not
    shutting down.
    """
    slow_disk: bool
    led_shards: list[ShardLoad]
    free_bytes: int = 0
    """The bytes that the node can store before it refuses writes, or 0 if it refuses them now."""
    unreachable: list[NodeId] = field(default_factory=list)
    """The cluster's nodes to which this node is not connected, or cannot open a new connection."""
    stopped_ms: dict[ReplicaId, int] = field(default_factory=dict)
    """For each replica of the node that has stopped or cannot be opened, how long it has been in that state."""
    cpu_percent: int = 0
    """The CPU time that the process has used lately, in per cent of one core."""
    snapshot_failures: dict[ShardId, str] = field(default_factory=dict)
    """A message for each shard whose snapshot the node cannot make or receive."""
    own_reads: dict[ShardId, int] = field(default_factory=dict)
    """`PendingReads.from_own_clients` of each replica that has any."""


LOAD_REPORT = Rpc(60, None, LoadReport, timeout_ms=2000)


class LoadReporter:
    """Measures this node's event-loop lag and stopped replicas, and builds its load reports."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        lifecycle: ReplicaLifecycle,
        leader_transfers: LeaderTransfers,
        latency: LogLatency,
        space: SpaceGuard,
        snapshots: SnapshotTransfers,
    ) -> None:
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._leader_transfers = leader_transfers
        self._latency = latency
        self._space = space
        self._snapshots = snapshots
        self._idle_ns = self._lost_ns = 0
        self._stopped_ms: dict[ReplicaId, int] = {}
        self.cpu_percent = 0
        """The CPU time that the process used in the last `USAGE_EVERY_TICKS`, in per cent of one core."""
        self._measured_ns, self._cpu_ns = env.clock.monotonic_ns(), env.cpu_ns()

    def tick(self) -> None:
        """Updates the measurements. Delay from the process's own CPU use does not count as event-loop lag: moving a
        busy leader would only move that load to another node.
        """
        env = self._env
        idle_ns = env.clock.monotonic_ns() - env.cpu_ns()
        if self._idle_ns:
            self._lost_ns += max(0, idle_ns - self._idle_ns - env.settings.raft.tick_ns)
        self._idle_ns = idle_ns
        if env.timers.is_due(STOPPED_EVERY_TICKS):
            passed_ms = STOPPED_EVERY_TICKS * env.settings.raft.tick_ns // NS_PER_MS
            stopped = [replica.replica_id for replica in self._registry.replicas.values() if replica.stopped]
            self._stopped_ms = {
                replica: self._stopped_ms[replica] + passed_ms if replica in self._stopped_ms else 0
                for replica in [*stopped, *self._lifecycle.absent]
            }
        if env.timers.is_due(USAGE_EVERY_TICKS):
            self._measure_usage()

    def _measure_usage(self) -> None:
        """Sets `cpu_percent` to the average since the last call."""
        now_ns, cpu_ns = self._env.clock.monotonic_ns(), self._env.cpu_ns()
        passed_ns = max(1, now_ns - self._measured_ns)
        self.cpu_percent = 100 * (cpu_ns - self._cpu_ns) // passed_ns
        self._measured_ns, self._cpu_ns = now_ns, cpu_ns

    def report(self) -> LoadReport:
        env, registry, network = self._env, self._registry, self._env.network
        others = [node for node in registry.metadata.nodes if node != registry.node]
        return LoadReport(
            at_ms=env.clock.monotonic_ns() // NS_PER_MS,
            lost_ms=self._lost_ns // NS_PER_MS,
            spare_bytes=env.disk_free() - 2 * env.settings.storage.disk_free_bytes_min,
            accepts_work=self._leader_transfers.accepts_leadership and self._latency.current_ns() < STUCK_NS,
            slow_disk=self._latency.is_slow(),
            led_shards=[self._shard_load(replica) for replica in registry.replicas.values() if replica.is_leader],
            free_bytes=self._space.free_bytes(),
            unreachable=[node for node in others if not network.connected(node) or network.drops_connections(node)],
            stopped_ms=self._stopped_ms,
            cpu_percent=self.cpu_percent,
            snapshot_failures=self._snapshots.failures(),
            own_reads={
                each.shard: count for each in registry.replicas.values() if (count := each.reads.from_own_clients)
            },
        )

    def _shard_load(self, replica: Replica) -> ShardLoad:
        raft, live_voters = replica.raft, [self._registry.node]
        for peer in raft.configuration.voters:
            node = self._registry.node_of(peer)
            if node is not None and raft.is_transfer_candidate(peer):
                live_voters.append(node)
        size, requests, senders = replica.space.state_bytes, replica.requests_received, replica.requests_by_sender
        by_voters = tuple([senders.get(node, 0) for node in live_voters])
        return ShardLoad(replica.shard, raft.term, size, requests, live_voters, sum(senders.values()), by_voters)
