"""Derives the settings and limits of each component of a node from the configuration."""

from dataclasses import replace

from raftcache.clock import NS_PER_MS
from raftcache.config.settings import Config, LimitsSection, StorageSection
from raftcache.config.validation import MEMTABLES_PER_MEMORY_MIN
from raftcache.gateway.gateway import GatewaySettings
from raftcache.gateway.listener import ClientLimits
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.net.addresses import parse_address
from raftcache.server.system.memory import memory_reserve
from raftcache.shard.settings import EngineSettings
from raftcache.shard.watch.hub import CURSOR_BYTES
from raftcache.statemachine.model.limits import KvLimits
from raftcache.storage.wal.wal import WalConfig
from raftcache.transport.local_node import PeerSettings


def fit_to_memory(config: Config, memory_bytes: int) -> Config:
    """Returns the configuration with its buffers shrunk to fit into `memory_bytes`. A node refuses writes when its free
    memory falls below a threshold, so full buffers must leave that much free, or it would refuse them for ever.

    Only values at their default shrink, and a memtable that could never fill; none goes below what `config.rules`
    requires. A request in flight takes about three times its size.
    """

    def fit(value: int, default: int, *, part: int, least: int = 0) -> int:
        return min(value, max(memory_bytes // part, least)) if value == default else value

    storage, limits = config.storage, config.limits
    reply = fit(
        limits.batch_reply_bytes_max, LimitsSection().batch_reply_bytes_max, part=32, least=limits.value_bytes_max
    )
    needed = max(limits.batch_bytes_max, 2 * reply, 2 * limits.scan_bytes_max)
    memtable_bytes = fit(storage.memtable_bytes, StorageSection().memtable_bytes, part=32)
    return replace(
        config,
        storage=replace(
            storage,
            memtable_bytes=min(memtable_bytes, memory_bytes // MEMTABLES_PER_MEMORY_MIN),
            watch_history_bytes=fit(storage.watch_history_bytes, StorageSection().watch_history_bytes, part=32),
        ),
        limits=replace(
            limits,
            memory_bytes_max=memory_bytes,
            batch_reply_bytes_max=reply,
            in_flight_bytes_max=fit(
                limits.in_flight_bytes_max, LimitsSection().in_flight_bytes_max, part=16, least=needed
            ),
        ),
    )


def wal_config(config: Config) -> WalConfig:
    """Returns the segment and cache sizes of the write-ahead log. `config` must come from `fit_to_memory`."""
    cache_bytes_max = min(WalConfig().cache_bytes_max, config.limits.memory_bytes_max // 16)
    return WalConfig(segment_bytes=config.storage.segment_bytes, cache_bytes_max=cache_bytes_max)


def engine_settings(config: Config) -> EngineSettings:
    """Returns the settings of the engine, which runs the node's replicas. `config` must come from `fit_to_memory`."""
    raft, storage, limits = config.raft, config.storage, config.limits
    return EngineSettings(
        tick_ns=raft.tick_ms * NS_PER_MS,
        election_timeout_ticks=raft.election_timeout_ticks,
        heartbeat_ticks=raft.heartbeat_ticks,
        quiesce_after_ticks=raft.quiesce_after_ticks,
        entry_bytes_max=raft.entry_bytes_max,
        entry_commands_max=raft.entry_commands_max,
        batches_in_flight_max=raft.batches_in_flight_max,
        in_flight_requests_max=limits.in_flight_requests_max,
        in_flight_bytes_max=limits.in_flight_bytes_max,
        process_memory_bytes=limits.memory_bytes_max,
        memory_reserve_bytes=memory_reserve(limits.memory_bytes_max),
        backlog_bytes_max=limits.in_flight_bytes_max // 2,
        frame_bytes_max=limits.frame_bytes_max,
        leader_timeout_ns=limits.leader_timeout_ms * NS_PER_MS,
        memtable_bytes=storage.memtable_bytes,
        watch_history_bytes=storage.watch_history_bytes,
        watch_cursors_max=min(EngineSettings().watch_cursors_max, limits.memory_bytes_max // 8 // CURSOR_BYTES),
        log_bytes_per_checkpoint=storage.log_bytes_per_checkpoint,
        trailing_log_bytes=storage.trailing_log_bytes,
        log_bytes_max=storage.log_bytes_max,
        scrub_bytes_per_second=storage.scrub_bytes_per_second,
        scrub_pass_ns=storage.scrub_pass_ms * NS_PER_MS,
        learner_lag_entries_max=raft.learner_lag_entries_max,
        snapshots_out_max=raft.snapshots_out_max,
        sync_inline_below_ns=storage.sync_inline_below_us * 1000,
        committed_bytes_per_ready=raft.committed_bytes_max_per_ready,
        append_bytes_max=raft.append_bytes_max,
        inflight_messages_max=raft.inflight_messages_max,
        inflight_bytes_max=raft.inflight_bytes_max,
        uncommitted_bytes_max=raft.uncommitted_bytes_max,
        reads_pending_max=raft.reads_pending_max,
        disk_free_bytes_min=storage.disk_free_bytes_min,
    )


def kv_limits(config: Config) -> KvLimits:
    """Returns the state machine's limits on keys, values, transactions, scans and sessions."""
    limits = config.limits
    return KvLimits(
        key_bytes_max=limits.key_bytes_max,
        value_bytes_max=limits.value_bytes_max,
        transaction_operations_max=limits.transaction_operations_max,
        transaction_bytes_max=limits.transaction_bytes_max,
        scan_entries_max=limits.scan_entries_max,
        scan_bytes_max=limits.scan_bytes_max,
        collection_page_bytes=limits.collection_page_bytes,
        session_window=limits.session_window,
        session_reply_bytes_max=limits.session_reply_bytes_max,
        session_reply_bytes_total_max=limits.session_reply_bytes_total_max,
        sessions_max=limits.sessions_max,
    )


def gateway_settings(config: Config) -> GatewaySettings:
    """Returns the limits on batches, their replies and the bytes in flight for the gateway, which routes client
    requests to the shards.
    """
    limits = config.limits
    return GatewaySettings(
        batch_operations_max=limits.batch_operations_max,
        batch_bytes_max=limits.batch_bytes_max,
        batch_reply_bytes_max=limits.batch_reply_bytes_max,
        in_flight_bytes_max=limits.in_flight_bytes_max,
        pinned_by_default=tuple(DATABASE_NAMESPACES) if config.redis.database_kind == "pinned" else (),
    )


def client_limits(config: Config, *, descriptors_max: int) -> ClientLimits:
    """Returns the limits on client connections, for all client ports together. Clients may use file descriptors below
    `descriptors_max`.
    """
    limits = config.limits
    return ClientLimits(
        in_flight_max=limits.in_flight_requests_max,
        connections_max=limits.connections_max,
        descriptors_max=descriptors_max,
        slow_call_us=config.redis.slowlog_threshold_us,
        held_bytes_max=limits.in_flight_bytes_max,
        connection_age_max_ms=config.grpc.connection_age_max_ms,
    )


def peer_settings(config: Config) -> PeerSettings:
    """Returns the settings of the peer network: this node's address, and the limits on frames and snapshots."""
    advertise = config.listen.advertise_peer
    return PeerSettings(
        listen=parse_address(config.listen.peer),
        advertise=parse_address(advertise) if advertise else None,
        frame_bytes_max=config.limits.frame_bytes_max,
        snapshots_out_max=config.raft.snapshots_out_max,
        snapshot_bytes_per_second_max=config.raft.snapshot_bytes_per_second,
        node_names=config.tls.node_name_patterns,
    )
