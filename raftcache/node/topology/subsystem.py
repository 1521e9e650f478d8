"""The entrance to the components that spread the cluster metadata, change it, and make the shards match it."""

from collections.abc import Callable
from functools import partial

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.controller.balancer.load_reports import LOAD_REPORT, LoadReporter
from raftcache.controller.controller import Controller
from raftcache.controller.job_runner import COUNT_LED_SHARDS, count_led_shards
from raftcache.model.ids import CATALOG_SHARD
from raftcache.node.topology.job_progress import SNAPSHOT_PROGRESS, ProgressTracker
from raftcache.node.topology.namespace_sync import NamespaceSync
from raftcache.node.topology.restarts import ANNOUNCE_SHUTDOWN, RestartTracker
from raftcache.shard.cache.subsystem import CachingSubsystem
from raftcache.shard.core import NodeCore
from raftcache.shard.reconcile.metadata_cache import METADATA_DOCUMENT, MetadataCache
from raftcache.shard.reconcile.reconciler import Reconciler
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument
from raftcache.shard.rpc import messages as rpcs
from raftcache.shard.split.split_copy import SplitContext
from raftcache.shard.split.split_point import PERIOD_TICKS, SLOT_SAMPLES, SPLIT_POINTS, SplitPointFinder
from raftcache.shard.split.splitter import Splitter
from raftcache.shard.state.subsystem import StorageSubsystem
from raftcache.shard.timers import HOUSEKEEPING_TICKS


class TopologySubsystem:
    """Builds the components that follow the cluster metadata, serves their RPCs, registers their timers and closes them."""

    def __init__(
        self,
        core: NodeCore,
        storage: StorageSubsystem,
        caching: CachingSubsystem,
        save_metadata: Callable[[ClusterMetadata], bool],
    ) -> None:
        """`save_metadata` writes the node's copy of the metadata to disk, and returns whether that succeeded."""
        env, registry, ready_queue, lifecycle = core.env, core.registry, core.ready_queue, core.lifecycle
        router, proposals, transfers = core.router, core.internal_proposals, core.leader_transfers
        self._core = core
        self.metadata_cache = MetadataCache(env, registry, lifecycle, save_metadata)
        self.replicated_metadata = metadata = ReplicatedDocument(
            METADATA_DOCUMENT, self.metadata_cache, env, registry, router.submit
        )
        self.load_reporter = LoadReporter(
            env, registry, lifecycle, transfers, core.log.latency, core.space_guard, storage.snapshots
        )
        self.namespace_sync = NamespaceSync(env, registry, core.space_guard, proposals, metadata)
        self.metadata_cache.subscribers.append(self.namespace_sync.on_metadata)
        context = SplitContext(env, registry, ready_queue, lifecycle, router, proposals, caching.client_caches)
        self.splitter = Splitter(context, metadata.update)
        self.split_points = SplitPointFinder(env, registry)
        self.reconciler = Reconciler(env, registry, ready_queue, lifecycle, transfers, metadata, self.splitter)
        self.controller = Controller(env, registry, transfers, metadata, router.submit)
        self.progress = ProgressTracker(env, registry, storage.snapshots)
        self.restarts = RestartTracker(env, registry, lifecycle)

    def match_replicas(self) -> None:
        """Has replicas created and destroyed to match the metadata, once the stored ones are open."""
        catalog = self._core.registry.local(CATALOG_SHARD)
        if catalog is not None and catalog.machine is not None:
            # The catalog's metadata may be newer than the saved copy.
            self.replicated_metadata.on_applied(catalog)
        self._core.lifecycle.match_metadata_soon()

    def start(self) -> None:
        """Begins to serve the RPCs and to run the timers."""
        rpc, every = self._core.env.rpc, self._core.env.timers.every
        rpc.serve(rpcs.PULL_METADATA, self.replicated_metadata.changes_since)
        rpc.serve(rpcs.PUSH_METADATA, self.replicated_metadata.apply_changes)
        rpc.serve_deferred(rpcs.QUEUE_METADATA_CHANGE, self.replicated_metadata.on_queued_change)
        rpc.serve_deferred(rpcs.ADOPT_NAMESPACES, self.namespace_sync.on_request)
        rpc.serve(rpcs.SHARD_CLOSED, self.splitter.on_closed_notice)
        rpc.serve_deferred(SPLIT_POINTS, self.split_points.on_points_request)
        rpc.serve(SLOT_SAMPLES, self.split_points.on_samples_request)
        rpc.serve(LOAD_REPORT, lambda _: self.load_reporter.report())
        rpc.serve_deferred(ANNOUNCE_SHUTDOWN, self.restarts.on_announcement)
        rpc.serve(SNAPSHOT_PROGRESS, lambda _: self.progress.snapshots())
        rpc.serve(COUNT_LED_SHARDS, partial(count_led_shards, self._core.registry))
        every(HOUSEKEEPING_TICKS, self.metadata_cache.retry_save)
        every(HOUSEKEEPING_TICKS, self.progress.sample)
        every(1, self.restarts.tick)
        every(1, self.splitter.tick)
        every(PERIOD_TICKS, self.split_points.end_period)
        self.reconciler.start_timers()
        every(1, self.load_reporter.tick)
        every(1, self.controller.tick)
        every(1, self.namespace_sync.tick)
        every(1, self.replicated_metadata.tick)
        every(1, partial(self.metadata_cache.maybe_confirm, self.replicated_metadata))

    def close(self) -> None:
        """Stops the controller, if this node runs it."""
        self.controller.stop()
