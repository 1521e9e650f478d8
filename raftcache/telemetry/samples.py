"""The values that a node reports at a Prometheus scrape, as plain numbers.

A callback from the composition root fills them in. Counters count from the start of the process and never decrease.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from raftcache.model.ids import ShardId


@dataclass(slots=True)
class ShardSample:
    """The metrics of one local replica at a scrape."""

    shard: int
    role: str
    """One of `leader`, `follower`, `candidate`, `pre-candidate`, `learner`, or `stopped` if it does not serve."""
    has_leader: bool
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    leader_changes: int = 0
    elections: int = 0
    proposals_applied: int = 0
    proposals_failed: int = 0
    proposals_pending: int = 0
    follower_lag_entries: int = 0
    records: int = 0
    state_bytes: int = 0
    full: bool = False
    """Whether the replica's state is near its size limit, `storage.shard_bytes_max`."""
    owns_slots: bool = True
    log_incomplete: bool = False
    verifying: bool = False
    """Whether the replica's checkpoint is being checked for damage, so that it cannot use its state yet."""
    state_lost: bool = False
    """Whether the replica's state is damaged, missing or wrong, so that it waits for a snapshot."""
    retained_bytes: int = 0
    """The bytes of old pages that the replica's database cannot reuse until its next checkpoint."""


@dataclass(slots=True)
class PeerSample:
    """The metrics of the connection to one other node at a scrape. `peer` is that node's id."""

    peer: str
    connected: bool
    round_trip_seconds: float = 0.0
    """The smoothed round-trip time; 0 if it was never measured."""
    send_failures: int = 0
    queue_bytes: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0


@dataclass(slots=True)
class NamespaceSample:
    """One node's share of a namespace's metrics. `bytes_max` and `keys_max` are its quota, or 0 for none."""

    used_bytes: int = 0
    keys: int = 0
    hits: int = 0
    misses: int = 0
    evictions: int = 0
    expirations: int = 0
    bytes_max: int = 0
    keys_max: int = 0
    space_limited: bool = False
    eviction_sampled: bool = False


@dataclass(slots=True)
class NodeSample:
    """All metrics that are read from a node at one scrape, including those of its replicas, peers and namespaces."""

    shards: Sequence[ShardSample] = field(default_factory=tuple)
    peers: Sequence[PeerSample] = field(default_factory=tuple)
    namespaces: Mapping[str, NamespaceSample] = field(default_factory=dict)
    disk_used_bytes: int = 0
    disk_free_bytes: int = 0
    memory_limit_bytes: int = 0
    memory_free_bytes: int = 0
    disk_lacking_bytes: int = 0
    disk_full: bool = False
    memory_full: bool = False
    eviction_stalls: int = 0
    disk_reads: int = 0
    disk_read_bytes: int = 0
    disk_read_wait_seconds: float = 0.0
    loop_major_faults: int = 0
    wal_bytes: int = 0
    memtable_bytes: int = 0
    in_flight_requests: int = 0
    in_flight_bytes: int = 0
    leases: int = 0
    replicas_quiesced: int = 0
    locks: int = 0
    lock_waits: int = 0
    connections: int = 0
    blocked_clients: int = 0
    cluster_shards: int = 0
    shards_without_quorum: list[ShardId] = field(default_factory=list)
    shards_under_replicated: list[ShardId] = field(default_factory=list)
    jobs_open: int = 0
    jobs_stalled: int = 0
    reads_served: Mapping[str, int] = field(default_factory=dict)
    """The number of reads that this node's replicas have served, by kind: "leader", "follower" or "stale"."""
    reads_redirected: int = 0
    forwarded: int = 0
    overloaded: int = 0
    idempotency_bytes: int = 0
    cache_clients: int = 0
    cache_copies: int = 0
    cache_slots: int = 0
    cache_recalls: int = 0
    cache_revocations: int = 0
    cache_refusals: Mapping[str, int] = field(default_factory=dict)
    """How often a caching client was refused a copy or a delegation, by reason."""
    watchers: int = 0
    watchers_too_slow: int = 0
    watchers_compacted: int = 0
    watch_history_bytes: int = 0
    backup_sent_bytes: int = 0
    backup_last_success_ms: int = 0
    backup_interval_ms: int = 0
    backup_unconfigured: bool = False
    backups_undeleted: int = 0
    backup_deadline_ms: int = 0
    log_lines_lost: int = 0
    auth_enabled: bool = False
    auth_table_age_seconds: float = 0.0
    """The time since the catalog last confirmed this node's copy of the users and roles."""
    audit_records: Mapping[str, int] = field(default_factory=dict)
    """The number of records of the audit log since the start, by their kind, such as `sign_in_failed`."""
    audit_lines_lost: int = 0
    certificate_expiries: Mapping[str, float] = field(default_factory=dict)
    """Maps each port to the earliest expiry of its certificates, in seconds since 1970."""
