"""The entrance to the components that expire and evict keys, collect garbage, and keep the caches of clients right."""

from functools import partial

from raftcache.shard.cache.clock_sync import ClockSync
from raftcache.shard.cache.early_renewals import EarlyRenewals
from raftcache.shard.cache.eviction.evictor import Evictor
from raftcache.shard.cache.expiry import KeyExpirer
from raftcache.shard.cache.namespace_gc import NamespaceGc
from raftcache.shard.cache.namespace_usage import node_usage
from raftcache.shard.cache.page_gc import PageGc
from raftcache.shard.cache.read_gossip import ReadGossip
from raftcache.shard.cache.removal_pacer import RemovalPacer
from raftcache.shard.cache.space_limits import SpaceLimiter
from raftcache.shard.client_cache.delegations import CacheTotals
from raftcache.shard.client_cache.hub import ClientCacheHub
from raftcache.shard.client_cache.leader import CacheContext
from raftcache.shard.core import NodeCore
from raftcache.shard.rpc import messages as rpcs
from raftcache.shard.state.subsystem import StorageSubsystem
from raftcache.shard.timers import HOUSEKEEPING_TICKS


class CachingSubsystem:
    """Builds the components of this package and of `client_cache`, serves their RPCs, registers their timers and closes
    them.
    """

    def __init__(self, core: NodeCore, storage: StorageSubsystem) -> None:
        env, registry, ready_queue, lifecycle = core.env, core.registry, core.ready_queue, core.lifecycle
        guard, pending, proposals = core.space_guard, core.pending, core.internal_proposals
        self._env, self._registry = env, registry
        self.read_gossip = ReadGossip(env, registry)
        context = CacheContext(env, registry, ready_queue, pending, proposals, guard, CacheTotals())
        self.client_caches = ClientCacheHub(context, lifecycle, self.read_gossip.collect)
        core.leader_transfers.prepare = self.client_caches.prepare_transfer
        self.clock_sync = ClockSync(env, registry, ready_queue, self.client_caches)
        self.removal_pacer = pacer = RemovalPacer(env, registry, ready_queue)
        self.early_renewals = EarlyRenewals(env, registry, ready_queue, lifecycle, guard, pending)
        self.expiry = KeyExpirer(
            env, registry, ready_queue, guard, pending, proposals, pacer, lifecycle, storage.flusher
        )
        self.space_limiter = SpaceLimiter(
            env, registry, core.log.wal, storage.checkpointer, storage.compactor, storage.write_pacer
        )
        self.evictions = Evictor(core, self.client_caches, self.space_limiter)
        self.namespace_gc = NamespaceGc(env, registry, lifecycle, guard, proposals, pacer)
        self.page_gc = PageGc(env, registry, lifecycle, guard, proposals, pacer)

    def start(self) -> None:
        """Begins to serve the RPCs and to run the timers."""
        rpc, every = self._env.rpc, self._env.timers.every
        rpc.serve(rpcs.READ_CLOCKS, self.clock_sync.read_clocks)
        rpc.serve(rpcs.GOSSIP_READS, self.read_gossip.on_keys_read)
        rpc.serve_deferred(rpcs.EVICTION_ORDER, self.evictions.warmup.on_page_request)
        rpc.serve(rpcs.USE_SKETCH, self.evictions.warmup.on_sketch_request)
        rpc.serve(rpcs.SPACE_LIMITS, lambda _: self.space_limiter.own_report())
        rpc.serve(rpcs.SHORT_OF_SPACE, self.removal_pacer.on_notice)
        rpc.serve(rpcs.NAMESPACE_USAGE, partial(node_usage, self._env, self._registry))
        every(1, self.clock_sync.tick)  # Renewals and expiry need the shard time.
        every(1, self.client_caches.tick)
        every(1, self.early_renewals.tick)
        every(1, self.expiry.tick)  # It comes before eviction, so that expired keys go instead of live ones.
        every(1, self.read_gossip.tick)
        every(1, self.space_limiter.tick_if_outrun)  # Eviction needs the new limits at once.
        every(1, self.evictions.tick)
        every(HOUSEKEEPING_TICKS, self.space_limiter.tick)
        every(HOUSEKEEPING_TICKS, self.removal_pacer.check_space)
        every(HOUSEKEEPING_TICKS, self.clock_sync.forget_removed)
        every(HOUSEKEEPING_TICKS, self._forget_dropped_namespaces)
        every(1, self.namespace_gc.tick)
        every(1, self.page_gc.tick)

    def close(self) -> None:
        """Stops the search for victims."""
        self.evictions.close()

    def _forget_dropped_namespaces(self) -> None:
        """Frees this node's counters of hits, misses and removed keys for the namespaces that no longer exist."""
        self._env.activity.keep_only({each.number for each in self._registry.metadata.namespaces.by_name.values()})
