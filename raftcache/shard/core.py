"""The parts of a node on which all its subsystems build: its replicas, their shared log, and the routing of requests."""

from collections.abc import Callable
from functools import partial

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata
from raftcache.shard.background import StepRunner
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.leader_transfer import LeaderTransfers
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.log_reserve import ReplicaReady
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.replica_gc import led_groups
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.shard.routing.router import Router
from raftcache.shard.rpc import messages as rpcs
from raftcache.shard.timers import HOUSEKEEPING_TICKS
from raftcache.shard.watch.hub import WatchHub
from raftcache.storage.wal.wal import Wal


class NodeCore:
    """Builds the components that serve requests, serves their RPCs, registers their timers and closes them."""

    def __init__(
        self,
        env: Env,
        wal: Wal,
        entry: NodeMetadata,
        metadata: ClusterMetadata,
        *,
        turn: Callable[[], None],
        on_persisted: Callable[[list[ReplicaReady]], None],
    ) -> None:
        """`turn` is scheduled whenever a replica has work, and `on_persisted` is called after each sync of the log."""
        self.env = env
        self.registry = registry = ReplicaRegistry(entry, metadata, env)
        self.ready_queue = ready_queue = ReadyQueue(env.scheduler, turn)
        self.pending = pending = PendingRequests(env, ready_queue.schedule_turn)
        self.log = log = LogWriter(env, wal, ready_queue, pending, persisted=on_persisted)
        self.space_guard = SpaceGuard(env, registry, log)
        self.router = Router(env, registry, ready_queue, log, self.space_guard, pending)
        self.internal_proposals = InternalProposals(env, registry, ready_queue, pending)
        self.lifecycle = ReplicaLifecycle(env, registry, ready_queue, log, pending)
        self.leader_transfers = LeaderTransfers(env, registry, ready_queue, log, self.space_guard)
        self.watches = WatchHub(env, registry, ready_queue, self.router.submit)
        self.background = StepRunner(env, registry, self.lifecycle)

    def start(self) -> None:
        """Begins to serve the RPCs and to run the timers."""
        rpc, every = self.env.rpc, self.env.timers.every
        rpc.serve_deferred(rpcs.FORWARD, self.router.on_forwarded)
        rpc.serve(rpcs.FIND_LEADER, self.registry.known_leader)
        rpc.serve(rpcs.PEER_HEALTH, self.leader_transfers.on_health_request)
        rpc.serve(rpcs.GROUP_MEMBERS, partial(led_groups, self.registry))
        rpc.serve_deferred(rpcs.FETCH_HISTORY, self.watches.fetcher.on_history_request)
        rpc.serve(rpcs.PUSH_COMMITS, self.watches.fetcher.on_push_request)
        every(1, self.env.prefetcher.tick)
        every(1, self.router.tick)
        every(1, self.space_guard.tick)
        every(1, self.log.tick)
        # From the first tick on: a stale copy of a data directory should be told so before it has voted.
        every(HOUSEKEEPING_TICKS, self._connect_to_peers, offset_ticks=1)
        every(HOUSEKEEPING_TICKS, self.space_guard.check_disk)
        every(HOUSEKEEPING_TICKS, self._report_log_regressions)
        every(HOUSEKEEPING_TICKS, self.log.housekeep)
        every(HOUSEKEEPING_TICKS, self.registry.forget_unlisted)
        every(HOUSEKEEPING_TICKS, self.watches.histories.drop_stale)
        self.lifecycle.start_timers()
        self.leader_transfers.start_timers()
        every(1, self.watches.tick)
        every(1, self.background.tick)  # Its steps run after the tick, and so see what the later timers have done.

    def stop(self) -> None:
        """Fails all waiting requests, and begins no further work. The files stay open for the last checkpoints."""
        # A sync may be in flight in its thread, and nothing may touch the log beside it.
        self.env.scheduler.wait()
        self.log.close()
        self.pending.close()
        self.background.close()
        self.lifecycle.verifications.close()

    def close(self) -> None:
        """Closes the databases and the log, after `stop`."""
        for replica in self.registry.replicas.values():
            replica.state.close()
        self.log.wal.close()

    def _connect_to_peers(self) -> None:
        self.env.network.connect_to(node for node in self.registry.metadata.nodes if node != self.registry.node)

    def _report_log_regressions(self) -> None:
        """Reports followers that have lost acknowledged entries, through a disk that ignores fsync or a stale copy of a
        data directory. Another such loss could cost a write.
        """
        for replica in self.registry.replicas.values():
            if replica.has_new_log_regressions():
                found = replica.raft.log_regressions
                self.env.observer.event("log_regressed", shard=replica.shard, leads=replica.is_leader, times=found)
