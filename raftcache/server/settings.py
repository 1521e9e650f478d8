"""Derives the limits that follow from a node's memory and its configuration."""

from dataclasses import replace

from raftcache.config.ports import advertise_override
from raftcache.config.quantities import MIB
from raftcache.config.settings import REQUEST_BYTES_DEFAULT, Config, LimitsSection, RedisSection, StorageSection
from raftcache.config.validation import MEMTABLES_PER_MEMORY_MIN
from raftcache.net.addresses import parse_address
from raftcache.server.system.memory import memory_reserve
from raftcache.shard.settings import EngineSettings
from raftcache.shard.watch.hub import CURSOR_BYTES
from raftcache.storage.wal.wal import WalConfig
from raftcache.transport.local_node import PeerSettings


def fit_to_memory(config: Config, memory_bytes: int) -> Config:
    """Returns the configuration with its buffers shrunk to fit into `memory_bytes`. A node refuses writes while it is
    low on memory, so oversized buffers, once full, would block writes for ever.

    Only settings that were left at their default shrink, except for the memtable and the size of a value, a reply or a
    Redis call. A value takes up to 16 times its size while it is written, and that must fit into the reserve of memory.
    The limit on requests in flight allows for each taking about three times its size, and holds two replies or calls.
    If the operator has lowered it, the default size of a call follows.
    No setting goes below what `config.validation` requires. Whole MiB keep the limits of similar machines equal.
    """

    def fit(value: int, default: int, *, part: int, least: int = 0) -> int:
        return min(value, max(memory_bytes // part // MIB * MIB, least)) if value == default else value

    storage, limits = config.storage, config.limits
    defaults = LimitsSection()
    value = min(limits.value_bytes_max, memory_bytes // 64 // MIB * MIB)
    reply = fit(limits.batch_reply_bytes_max, defaults.batch_reply_bytes_max, part=32, least=value)
    transaction = fit(limits.transaction_bytes_max, REQUEST_BYTES_DEFAULT, part=64, least=value + MIB)
    batch = fit(limits.batch_bytes_max, REQUEST_BYTES_DEFAULT, part=64, least=max(transaction, value + MIB))
    in_flight = fit(limits.in_flight_bytes_max, defaults.in_flight_bytes_max, part=16)
    call = fit(limits.redis_call_bytes_max, defaults.redis_call_bytes_max, part=16)
    is_in_flight_set = limits.in_flight_bytes_max != defaults.in_flight_bytes_max
    if is_in_flight_set and limits.redis_call_bytes_max == defaults.redis_call_bytes_max:
        call = min(call, max(in_flight // 2, transaction))
    reply, call = min(reply, memory_bytes // 8), min(call, memory_bytes // 8)
    memtable_bytes = fit(storage.memtable_bytes, StorageSection().memtable_bytes, part=32)
    script = fit(config.redis.script_memory_bytes, RedisSection().script_memory_bytes, part=8, least=64 * MIB)
    return replace(
        config,
        redis=replace(config.redis, script_memory_bytes=script),
        storage=replace(
            storage,
            memtable_bytes=min(memtable_bytes, memory_bytes // MEMTABLES_PER_MEMORY_MIN),
            watch_history_bytes=fit(storage.watch_history_bytes, StorageSection().watch_history_bytes, part=32),
        ),
        limits=replace(
            limits,
            memory_bytes_max=memory_bytes,
            value_bytes_max=value,
            batch_reply_bytes_max=reply,
            redis_call_bytes_max=call,
            transaction_bytes_max=transaction,
            batch_bytes_max=batch,
            in_flight_bytes_max=max(in_flight, batch, 2 * reply, 2 * call, 2 * limits.scan_bytes_max),
        ),
    )


def wal_config(config: Config) -> WalConfig:
    """Returns the segment and cache sizes of the write-ahead log. `config` must come from `fit_to_memory`."""
    cache_bytes_max = min(WalConfig().cache_bytes_max, config.limits.memory_bytes_max // 16)
    return WalConfig(segment_bytes=config.storage.segment_bytes, cache_bytes_max=cache_bytes_max)


def merkle_cache_bytes(config: Config) -> int:
    """Returns the memory for cached nodes of Merkle trees. `config` must come from `fit_to_memory`.

    A miss costs a few microseconds, and no disk read while the page cache has the record. So this cache stays small.
    """
    return min(256 << 20, config.limits.memory_bytes_max // 16)


def engine_settings(config: Config) -> EngineSettings:
    """Returns the settings of the engine. `config` must come from `fit_to_memory`."""
    limits = config.limits
    return EngineSettings(
        config.raft,
        config.storage,
        limits,
        memory_reserve_bytes=memory_reserve(limits.memory_bytes_max),
        eviction_bytes_max=limits.memory_bytes_max // 6,
        backlog_bytes_max=limits.in_flight_bytes_max // 2,
        watch_cursors_max=min(EngineSettings().watch_cursors_max, limits.memory_bytes_max // 8 // CURSOR_BYTES),
    )


def peer_settings(config: Config) -> PeerSettings:
    """Returns the settings of the peer network: this node's address, and the limits on frames and snapshots."""
    # Unless another address is advertised, the bound one is, which has the real number in place of port 0.
    advertise = advertise_override(config.listen, "peer")
    return PeerSettings(
        listen=parse_address(config.listen.peer),
        advertise=parse_address(advertise) if advertise else None,
        raft=config.raft,
        limits=config.limits,
        node_names=config.tls.node_name_patterns,
    )
