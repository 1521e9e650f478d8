"""Checks that a running node's queues, caches and log stay within their configured limits."""

from __future__ import annotations

from raftcache.node.engine import Engine
from raftcache.raft.log import RECENT_BYTES_MAX
from raftcache.shard.raft_groups.log_writer import READIES_HELD_MAX

SLACK_BYTES = 64 << 10
"""By how much a byte limit may be exceeded, because it is checked before the last entry is added. It is more than the
largest entry here.
"""
SEGMENTS_SPARE = 256
"""The number of segments that a log may have beyond what its shards need. Unneeded segments are deleted once a second,
and clients write less than this in a few seconds. A log that is never collected soon exceeds it.
"""


def over_limits(engine: Engine) -> list[str]:
    """Returns a message for each queue, cache or log of the engine that exceeds its limit."""
    settings, wal, found = engine.core.env.settings, engine.log.wal._config, []

    def hold(what: str, value: int, limit: int) -> None:
        if value > limit:
            found.append(f"{what}: {value}, at most {limit}")

    hold("requests in flight", len(engine.pending), settings.limits.in_flight_requests_max)
    if len(engine.log._batch) > READIES_HELD_MAX:
        # A `Ready` that must be synced is never dropped, so those may exceed the limit. They are counted apart.
        promises = sum(not ready.must_sync for _, ready in engine.log._batch)
        hold("promises held", promises, READIES_HELD_MAX)
        hold("readies held that must be synced", len(engine.log._batch) - promises, READIES_HELD_MAX)
    hold("recent entries of all logs", engine.log.wal.cache.bytes_held, wal.cache_bytes_max)
    # Allow four times the bytes that trigger a checkpoint: as much again may arrive while one is written, and twice
    # that in the pause after it.
    held = len(engine.replicas) * 4 * (settings.storage.log_bytes_per_checkpoint + settings.storage.trailing_log_bytes)
    hold("log", engine.log.wal.log_bytes, held + wal.retained_bytes_max + SEGMENTS_SPARE * wal.segment_bytes)
    transfers = len(engine.storage.snapshots._outgoing)
    hold("snapshots on their way out", transfers, settings.raft.snapshots_out_max)
    for replica in engine.replicas.values():
        raft, name = replica.raft, f"replica {replica.replica_id}, "
        # Raft takes one entry of any size while nothing else is uncommitted, or that entry could never be proposed.
        if len(raft._uncommitted) > 1:
            hold(name + "uncommitted bytes", raft.uncommitted_bytes, settings.raft.uncommitted_bytes_max + SLACK_BYTES)
        hold(name + "recent entries", raft.log._recent_bytes, RECENT_BYTES_MAX + SLACK_BYTES)
        hold(name + "reads", len(raft._reads) + len(raft._forwarded), settings.raft.reads_pending_max)
        for peer, progress in raft.progress.items():
            hold(f"{name}in flight to {peer}", len(progress.inflights), settings.raft.inflight_messages_max)
    return found
