"""The names of all events, spans and metrics.

Rules of this file:
- Names are part of the interface. Dashboards, alerts and scripts depend on them, so add names and avoid renaming.
- Names of events and spans are constant `snake_case`; what varies is a field.
- Metrics are named `raftcache_<subsystem>_<what>_<unit>[_total]`, in seconds and bytes.
- Few metrics have a `shard` label, because it makes a time series for every replica.

Tests check these tables: all events and exported metrics are listed here, and every listed one is used.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum


class EventLevel(IntEnum):
    """The severity of an event. The values are those of the standard library's `logging`."""

    DEBUG = 10
    INFO = 20
    WARNING = 30
    """Somebody should look when there is time: something was refused, dropped, repaired or slow."""
    ERROR = 40
    """Somebody should look now: a replica or the node is not serving."""


# --- Events -------------------------------------------------------------------------------------------------------

EVENTS: Mapping[str, tuple[EventLevel, str]] = {
    # The process.
    "node_started": (EventLevel.INFO, "All ports are open and the data directory is recovered."),
    "host_started": (EventLevel.INFO, "Each node of a host with several processes listens, or has failed to start."),
    "process_ended": (
        EventLevel.ERROR,
        "The process of a node has ended; its supervisor starts it again after a pause.",
    ),
    "node_draining": (EventLevel.INFO, "The node is stopping: it transfers its leaderships and refuses new requests."),
    "node_drained": (
        EventLevel.INFO,
        "The leader transfers have ended: the node `led` this many shards, and `left` were not taken over in time.",
    ),
    "node_stopped": (EventLevel.INFO, "The node stopped cleanly."),
    "node_fatal": (EventLevel.ERROR, "The process ends at once because going on could lose data."),
    "loop_stalled": (
        EventLevel.WARNING,
        "The event loop was blocked for longer than a tick. It waited for `major_faults` pages from the disk meanwhile.",
    ),
    "file_limit_low": (
        EventLevel.WARNING,
        "The limit of open `files` is too low for limits.connections_max; clients get `for_clients` of them.",
    ),
    "certificates_reloaded": (EventLevel.INFO, "Renewed certificates are in use for new connections."),
    "certificates_unusable": (
        EventLevel.WARNING,
        "Renewed certificates are unusable for this `reason`; the old ones stay in use.",
    ),
    "certificate_expires": (EventLevel.WARNING, "A certificate expires soon, or has expired; repeated daily."),
    "node_secret_unusable": (
        EventLevel.WARNING,
        "The admin token or the bootstrap token is unusable for this `reason`; nobody can sign in with it.",
    ),
    "disk_low": (EventLevel.WARNING, "Less free space than storage.disk_free_bytes_min: writes are refused."),
    "disk_recovered": (EventLevel.INFO, "There is enough free space again."),
    "memory_low": (EventLevel.WARNING, "The node is near its memory limit: writes are refused."),
    "memory_recovered": (EventLevel.INFO, "There is enough free memory again."),
    "disk_slow": (EventLevel.WARNING, "The disk is slow or hangs: the node transfers its leaderships."),
    "disk_latency_recovered": (EventLevel.INFO, "The disk is fast again."),
    "leader_preferred": (EventLevel.INFO, "The balancer chose another preferred leader for a shard."),
    "balancer_blocked": (
        EventLevel.WARNING,
        "The balancer cannot rebuild lost replicas; `reason` says what would help.",
    ),
    "state_full": (
        EventLevel.WARNING,
        "A shard's state nears storage.shard_bytes_max: it refuses writes, but not deletes.",
    ),
    "eviction_policy_substituted": (
        EventLevel.WARNING,
        "The requested `policy` needs feature level 2, so the namespace evicts by `ttl`. Set it again after `raftcache cluster upgrade`.",
    ),
    "eviction_sampling_started": (
        EventLevel.INFO,
        "A replica has too many `keys` in a namespace to order them within this node's memory, so it evicts by sampling.",
    ),
    "eviction_sampling_ended": (
        EventLevel.INFO,
        "The `keys` of a namespace fit into this node's memory for eviction again, so a replica rebuilds their exact order.",
    ),
    "space_limit_reached": (
        EventLevel.INFO,
        "A namespace with an eviction policy has filled its part of this node's `resource`, and evicts keys for new ones.",
    ),
    "state_space_recovered": (EventLevel.INFO, "The shard accepts writes again."),
    "metadata_lost": (
        EventLevel.WARNING,
        "The node's copy of the cluster metadata is damaged or gone; it refuses clients until the catalog confirms a new one.",
    ),
    "data_quarantined": (
        EventLevel.WARNING,
        "The data directory had lost votes or writes. Its files are quarantined, and it starts over as a new node.",
    ),
    "node_replacing": (
        EventLevel.WARNING,
        "An empty node has a member's name and address: it gets that member's replicas.",
    ),
    "address_taken": (
        EventLevel.WARNING,
        "A node that cannot replace a `member` responds at that member's `address`; `reason` says what it is.",
    ),
    "access_changed": (
        EventLevel.INFO,
        "Access control was switched on or off, or a user, role or token was changed. The audit log has the details.",
    ),
    "namespace_flushed": (
        EventLevel.INFO,
        "A `user` at the address `client` has deleted all keys of a `namespace`, no earlier than `restore_before`.",
    ),
    "namespace_dropped": (
        EventLevel.INFO,
        "A namespace was dropped. The fields are those of `namespace_flushed`. A reserved name has no `restore_before`.",
    ),
    "namespace_replaced": (
        EventLevel.INFO,
        "SWAPDB, a restore or a conversion gave a name to other keys. The fields are those of `namespace_flushed`.",
    ),
    "job_submitted": (EventLevel.INFO, "An operator, the balancer or the cluster has submitted a job."),
    "job_ended": (EventLevel.INFO, "A job is done, was cancelled or has failed."),
    "joined_cluster": (EventLevel.INFO, "The node became a member of a cluster; from now on its data belongs to it."),
    "left_cluster": (
        EventLevel.WARNING,
        "The node was removed from its cluster: it takes no more requests, and may be stopped.",
    ),
    # Replicas.
    "log_damaged": (
        EventLevel.WARNING,
        "A file of the log is damaged or missing. The node repairs it; check the disk.",
    ),
    "log_repaired": (EventLevel.INFO, "The damaged segments of the log have been removed."),
    "log_offered": (
        EventLevel.INFO,
        "A shard has no leader, and a replica without a state has a longer log. This replica fetches it, so that it can lead.",
    ),
    "log_incomplete": (
        EventLevel.WARNING,
        "A replica has lost entries to damage. Until it has them again it does not lead, and votes only for logs that have them.",
    ),
    "log_refilled": (EventLevel.INFO, "A replica has fetched the entries that it had lost to damage."),
    "log_regressed": (
        EventLevel.WARNING,
        "A replica of the shard lacks entries that it had acknowledged: its disk lost them, or is an old copy. It gets them again.",
    ),
    "replica_opened": (EventLevel.INFO, "A replica was recovered or created."),
    "replica_removed": (EventLevel.INFO, "A replica was removed from this node."),
    "replica_stopped": (EventLevel.ERROR, "A replica has stopped serving; `reason` says why."),
    "state_verifying": (EventLevel.INFO, "A large checkpoint is checked for damage before its replica may use it."),
    "state_verified": (EventLevel.INFO, "The verification of a large checkpoint after a start has found it intact."),
    "state_converted": (
        EventLevel.INFO,
        "A replica has stored its Merkle tree. From its next checkpoint on, it starts without reading its keys.",
    ),
    "node_crashed": (
        EventLevel.ERROR,
        "The previous process has crashed in native code, so all checkpoints are verified before they are used. `stack` "
        "says where it crashed.",
    ),
    "state_verification_failed": (EventLevel.WARNING, "A checkpoint could not be verified; that is tried again."),
    "state_compacted": (EventLevel.INFO, "A replica's mostly unused database file was replaced by a compact copy."),
    "state_compaction_failed": (
        EventLevel.WARNING,
        "A compact copy of a database could not be made; the old one stays.",
    ),
    "state_discarded": (EventLevel.WARNING, "An outdated or damaged state was deleted to make room for a snapshot."),
    "expiry_index_damaged": (
        EventLevel.WARNING,
        "A replica's expiry index is damaged, and is rebuilt from its keys. Until then, some expired keys keep their space.",
    ),
    "state_repacked": (
        EventLevel.INFO,
        "The disk is nearly full, so a replica has moved its records closer together to free the space of deleted keys.",
    ),
    "state_replayed": (
        EventLevel.WARNING,
        "A replica has no disk space for its recent changes, so it returns to its checkpoint and applies them in smaller steps.",
    ),
    "state_lost": (
        EventLevel.WARNING,
        "A replica's state was damaged or lost. It is rebuilt from checkpoint and log, or else from its leader's snapshot.",
    ),
    "replicas_agree": (EventLevel.DEBUG, "All members of a shard have the same state at the same index."),
    "replicas_differ": (
        EventLevel.ERROR,
        "Members of a shard have different states at the same index: the minority fetches the leader's; without a majority "
        "(`certain` is false) each verifies its own. `parts` says what differs.",
    ),
    "slots_differ": (
        EventLevel.WARNING,
        "Replicas differ in these `slots` (the first 64); `count` is their total number.",
    ),
    "leader_changed": (EventLevel.INFO, "A shard has a new leader, or none."),
    "leader_elected": (EventLevel.INFO, "This node has won a shard's election; `reason` says why there was one."),
    "leader_transfer_started": (
        EventLevel.INFO,
        "This node transfers a shard's leadership `to` another one, for this `reason`.",
    ),
    "leader_stepped_down": (EventLevel.WARNING, "This node has stopped leading a shard, and knows no successor."),
    "shard_time_resumed": (
        EventLevel.INFO,
        "All up-to-date voters of a shard were down: its time has advanced by wall clocks.",
    ),
    "membership_changed": (EventLevel.INFO, "A configuration of a group was committed."),
    "split_blocked": (EventLevel.WARNING, "A shard is too large or too hot, and `reason` says why it is not split."),
    "split_copy_started": (EventLevel.INFO, "A leader has begun to copy its shard into the two new shards of a split."),
    "split_closed": (EventLevel.INFO, "A split has closed a shard, whose writes had waited for `paused_ms` by then."),
    "split_opened": (
        EventLevel.INFO,
        "Both new shards of a split serve. Writes waited for `paused_ms`, which is missing if the leader changed meanwhile.",
    ),
    "split_aborted": (EventLevel.WARNING, "An attempt to split a shard was given up. The shard is unchanged."),
    "non_member_refused": (EventLevel.WARNING, "A message was for or from a replica that is not a member here."),
    "request_failed": (EventLevel.ERROR, "A bug: a request failed with INTERNAL. Please report it."),
    "replies_lost": (EventLevel.ERROR, "A bug: replies were lost, and their callers time out. Please report it."),
    "record_repaired": (
        EventLevel.INFO,
        "Damaged records were repaired in place, with `fetched_bytes` of intact copies.",
    ),
    "records_recomputed": (
        EventLevel.INFO,
        "A damaged replica has computed records from its log for another one. `reason` is set if that has failed.",
    ),
    "record_lost": (
        EventLevel.ERROR,
        "No reachable replica has an intact copy of a damaged record. Requests for it fail; other keys are served.",
    ),
    "damage_found": (
        EventLevel.WARNING,
        "A `file` does not hold what was written. The node repairs it; check the disk.",
    ),
    "scrub_finished": (
        EventLevel.DEBUG,
        "The scrub has read all of the node's files: `bytes` in `seconds`, with this many files `damaged`.",
    ),
    # Checkpoints and snapshots.
    "checkpoint_taken": (EventLevel.DEBUG, "A new checkpoint is durable; older log can be deleted."),
    "checkpoint_failed": (EventLevel.WARNING, "A checkpoint failed; the log is kept."),
    "backup_copy_taken": (EventLevel.INFO, "A shard's state was retained for a backup, as of `index`."),
    "backup_copy_failed": (
        EventLevel.WARNING,
        "Copying a shard for a backup failed; the backup tries another replica.",
    ),
    "snapshot_sent": (EventLevel.INFO, "A snapshot was sent to a follower; `ok` says whether it arrived."),
    "snapshot_resumed": (
        EventLevel.INFO,
        "An interrupted snapshot continues after the `offset` bytes that have arrived.",
    ),
    "snapshot_not_sent": (EventLevel.WARNING, "A snapshot did not arrive; the leader sends it again."),
    "snapshot_deferred": (EventLevel.DEBUG, "A snapshot waits because its sender or receiver is busy with others."),
    "snapshot_installed": (EventLevel.INFO, "A replica's state was replaced by its leader's snapshot."),
    "snapshot_refused": (EventLevel.WARNING, "An incoming snapshot was damaged or not expected."),
    "snapshot_unreadable": (EventLevel.WARNING, "A checkpoint could not be read to its end to be sent."),
    # The network.
    "peer_connected": (EventLevel.INFO, "A connection to another node is up, and its identity is verified."),
    "node_down": (
        EventLevel.ERROR,
        "The member `peer` has been unreachable from this node for five seconds, or its planned restart takes too long.",
    ),
    "node_up": (EventLevel.INFO, "The member `peer` is reachable again, after about this many `seconds`."),
    "peer_unreachable": (EventLevel.WARNING, "Another node cannot be reached; the node keeps trying."),
    "peer_displaced": (
        EventLevel.INFO,
        "Another node responds at a member's address, as it does when that member is replaced.",
    ),
    "peer_disconnected": (EventLevel.INFO, "A connection to another node ended."),
    "peer_message_too_large": (
        EventLevel.WARNING,
        "A Raft message exceeds the other node's size limit, and was dropped.",
    ),
    "peer_refused": (
        EventLevel.WARNING,
        "A peer has the wrong cluster, node id, incarnation or protocol version, or no valid `certificate`.",
    ),
    "client_refused": (
        EventLevel.WARNING,
        "A client's connection was refused for this `reason`: a bad or missing `certificate`, or too many connections.",
    ),
    "call_too_large": (
        EventLevel.WARNING,
        "A `command` of this `user` in this `namespace` has exceeded the limit that `reason` names.",
    ),
    "bad_request_from_node": (
        EventLevel.WARNING,
        "Another node sent a request that is malformed or cannot be served.",
    ),
    # From libraries.
    "library_log": (
        EventLevel.INFO,
        "A log message of a library; `message` has its text.",
    ),
    "unknown_event": (EventLevel.WARNING, "A bug: an event that is not in this table; `name` has its name."),
}
"""The level and the description of every event, by name."""


# --- Spans --------------------------------------------------------------------------------------------------------

SPAN_GATEWAY = "gateway"
"""The span of a request on the node that the client sent it to."""
SPAN_FORWARD = "forward"
"""The span from forwarding a request to another node until that node responds."""
SPAN_FORWARDED = "forwarded"
"""The span of a request on the node that it was forwarded to."""
SPAN_PROPOSE = "propose"
"""The span from passing a request to the shard's leader until its reply is known."""
SPAN_FSYNC = "fsync"
"""The span of the fdatasync that makes a write durable in the leader's log."""
SPAN_REPLICATE = "replicate"
"""The span from appending a log entry until it is committed."""
SPAN_APPLY = "apply"
"""The span of applying one log entry to the state machine."""

SPANS = {
    SPAN_GATEWAY: "SERVER",
    SPAN_FORWARD: "CLIENT",
    SPAN_FORWARDED: "SERVER",
    SPAN_PROPOSE: "INTERNAL",
    SPAN_FSYNC: "INTERNAL",
    SPAN_REPLICATE: "INTERNAL",
    SPAN_APPLY: "INTERNAL",
}
"""The OpenTelemetry span kind of each span that a node records, by the span's name."""


# --- Metrics ------------------------------------------------------------------------------------------------------

# Doubling from a quarter of a millisecond: an fdatasync on NVMe takes 0.3 ms, a stall of 8 s is an outage (etcd's start at
# 1 ms, too coarse here).
SECONDS_BUCKETS = tuple(0.00025 * 2**power for power in range(16))
# A batch is between one command and `raft.entry_commands_max` of several shards.
COUNT_BUCKETS = tuple(float(4**power) for power in range(9))


class MetricKind(IntEnum):
    """The Prometheus type of a metric. A `SCRAPED_` metric is read from the node at each scrape, and costs nothing in
    between.
    """

    COUNTER = 1
    HISTOGRAM = 2
    SCRAPED_GAUGE = 3
    SCRAPED_COUNTER = 4


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of one Prometheus metric: its name, type, help text, label names and histogram buckets."""

    name: str
    kind: MetricKind
    help: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()


def _duration_histogram(name: str, help_: str, *labels: str) -> Metric:
    """Returns the definition of a Prometheus histogram whose buckets are durations in seconds."""
    return Metric(name, MetricKind.HISTOGRAM, help_, labels, SECONDS_BUCKETS)


def _count_histogram(name: str, help_: str, *labels: str) -> Metric:
    """Returns the definition of a Prometheus histogram whose buckets are counts, such as the entries in a batch."""
    return Metric(name, MetricKind.HISTOGRAM, help_, labels, COUNT_BUCKETS)


def _counter(name: str, help_: str, *labels: str) -> Metric:
    """Returns the definition of a Prometheus counter that is incremented as things happen."""
    return Metric(name, MetricKind.COUNTER, help_, labels)


def _gauge(name: str, help_: str, *labels: str) -> Metric:
    """Returns the definition of a Prometheus gauge whose value is read from the node at each scrape."""
    return Metric(name, MetricKind.SCRAPED_GAUGE, help_, labels)


def _scraped_counter(name: str, help_: str, *labels: str) -> Metric:
    """Returns the definition of a Prometheus counter whose value is read from the node at each scrape."""
    return Metric(name, MetricKind.SCRAPED_COUNTER, help_, labels)


BUILD_INFO = _gauge("raftcache_build_info", "Always 1; the labels say what is running.", "version", "python", "build")
EVENTS_TOTAL = _counter("raftcache_events_total", "Events by name, logged or not.", "event")

# Per shard. Precedent: etcd_server_has_leader, etcd_server_proposals_*, Consul's "trails leader by".
RAFT_HAS_LEADER = _gauge("raftcache_raft_has_leader", "1 while this replica knows a leader of its shard.", "shard")
RAFT_IS_LEADER = _gauge("raftcache_raft_is_leader", "1 while this replica leads its shard.", "shard")
RAFT_TERM = _gauge("raftcache_raft_term", "Raft term.", "shard")
RAFT_COMMIT_INDEX = _gauge("raftcache_raft_commit_index", "Last index known to be committed.", "shard")
RAFT_APPLIED_INDEX = _gauge("raftcache_raft_applied_index", "Last index applied to the state machine.", "shard")
RAFT_LAST_INDEX = _gauge("raftcache_raft_last_index", "Last index of this replica's log.", "shard")
RAFT_LEADER_CHANGES = _scraped_counter(
    "raftcache_raft_leader_changes_total", "Changes of leader that this replica saw.", "shard"
)
RAFT_ELECTIONS = _scraped_counter("raftcache_raft_elections_total", "Elections that this replica started.", "shard")
RAFT_PROPOSALS_APPLIED = _scraped_counter("raftcache_raft_proposals_applied_total", "Commands applied.", "shard")
RAFT_PROPOSALS_FAILED = _scraped_counter(
    "raftcache_raft_proposals_failed_total", "Commands proposed here whose outcome was an error or unknown.", "shard"
)
RAFT_PROPOSALS_PENDING = _gauge(
    "raftcache_raft_proposals_pending", "Commands proposed here whose outcome is not known yet.", "shard"
)
RAFT_FOLLOWER_LAG = _gauge(
    "raftcache_raft_follower_lag_entries", "On a leader: how far the slowest voter's log is behind.", "shard"
)
STATE_RECORDS = _gauge("raftcache_state_records", "Keys in this replica's state.", "shard")
STATE_BYTES = _gauge(
    "raftcache_state_bytes", "Bytes of this replica's used pages on disk, without the newest writes.", "shard"
)
IDEMPOTENCY_BYTES = _gauge(
    "raftcache_idempotency_bytes",
    "Bytes of idempotency keys in this node's fullest shard. One user may take half of limits.idempotency_bytes_max.",
)

# Namespaces.
NAMESPACE_BYTES = _gauge(
    "raftcache_namespace_bytes", "Bytes that a namespace uses in the shards that this node leads.", "namespace"
)
NAMESPACE_KEYS = _gauge(
    "raftcache_namespace_keys", "Keys of a namespace in the shards that this node leads.", "namespace"
)
NAMESPACE_QUOTA_BYTES = _gauge(
    "raftcache_namespace_quota_bytes",
    "A namespace's limit of bytes in the whole cluster; 0 if it has none.",
    "namespace",
)
NAMESPACE_QUOTA_KEYS = _gauge(
    "raftcache_namespace_quota_keys", "A namespace's limit of keys in the whole cluster; 0 if it has none.", "namespace"
)
NAMESPACE_SPACE_LIMITED = _gauge(
    "raftcache_namespace_space_limited",
    "1 if a namespace evicts for lack of this node's disk, memory or storage.shard_bytes_max.",
    "namespace",
)
NAMESPACE_EVICTION_SAMPLED = _gauge(
    "raftcache_namespace_eviction_sampled",
    "1 if a replica on this node lacks the memory to order a namespace's keys, and evicts by sampling.",
    "namespace",
)
NAMESPACE_HITS = _scraped_counter(
    "raftcache_namespace_hits_total", "Reads that found their key. One node counts each.", "namespace"
)
NAMESPACE_MISSES = _scraped_counter(
    "raftcache_namespace_misses_total", "Reads that found no key. One node counts each.", "namespace"
)
NAMESPACE_EVICTIONS = _scraped_counter(
    "raftcache_namespace_evictions_total", "Keys that this node has evicted as a leader.", "namespace"
)
NAMESPACE_EXPIRATIONS = _scraped_counter(
    "raftcache_namespace_expirations_total", "Expired keys that this node has removed as a leader.", "namespace"
)

# The node.
NODE_REPLICAS = _gauge("raftcache_node_replicas", "This node's replicas of shards that serve slots, by role.", "role")
NODE_LEADERS = _gauge("raftcache_node_leaders", "Shards that serve slots and that this node leads.")
NODE_LEADERLESS = _gauge(
    "raftcache_node_shards_without_leader", "Replicas on this node that know no leader, the catalog's included."
)
SHARDS_WITHOUT_QUORUM = _gauge(
    "raftcache_cluster_shards_without_quorum",
    "Shards of the whole cluster for which this node cannot reach a majority of the voters, by kind: data or catalog.",
    "kind",
)
SHARDS_UNDER_REPLICATED = _gauge(
    "raftcache_cluster_shards_under_replicated",
    "Shards of the whole cluster of which this node can reach fewer voters than the setting `replicas` asks for. "
    "A shard's leader also leaves out the voters that cannot keep up.",
    "kind",
)
NODE_STOPPED = _gauge(
    "raftcache_node_replicas_stopped", "Replicas on this node that stopped serving because of an error."
)
NODE_LOG_INCOMPLETE = _gauge(
    "raftcache_node_replicas_log_incomplete", "Replicas on this node that have lost log entries to damage."
)
NODE_VERIFYING = _gauge(
    "raftcache_node_replicas_verifying", "Replicas on this node whose checkpoint is checked before they may use it."
)
NODE_STATE_LOST = _gauge(
    "raftcache_node_replicas_state_lost", "Replicas on this node that have lost their state and wait for a snapshot."
)
NODE_RETAINED_BYTES = _gauge(
    "raftcache_node_retained_bytes", "Bytes of old pages that the replicas cannot reuse until their next checkpoints."
)
NODE_FULL = _gauge(
    "raftcache_node_replicas_full", "Replicas whose state nears storage.shard_bytes_max; their leaders refuse writes."
)
NODE_DISK_USED = _gauge(
    "raftcache_node_disk_used_bytes", "Disk space of the log and the replicas, with their free pages."
)
NODE_DISK_FREE = _gauge("raftcache_node_disk_free_bytes", "Free space on the disk of the data directory.")
NODE_MEMORY_LIMIT = _gauge(
    "raftcache_node_memory_limit_bytes", "The node's memory limit: the smallest of setting, cgroup and machine."
)
NODE_MEMORY_FREE = _gauge(
    "raftcache_node_memory_free_bytes", "Memory left below the node's limit. The page cache counts as free."
)
NODE_DISK_LACKING = _gauge(
    "raftcache_node_disk_lacking_bytes", "How much more disk space should be free for splits and compactions, or 0."
)
NODE_DISK_FULL = _gauge("raftcache_node_disk_full", "1 while the node refuses writes for lack of disk space.")
NODE_MEMORY_FULL = _gauge("raftcache_node_memory_full", "1 while the node refuses writes for lack of memory.")
LOG_LINES_LOST = _scraped_counter("raftcache_log_lines_lost_total", "Log lines dropped because nobody read them.")
AUTH_ENABLED = _gauge("raftcache_auth_enabled", "1 while clients must sign in at this node.")
AUTH_TABLE_AGE = _gauge(
    "raftcache_auth_table_age_seconds",
    "Time since the catalog last confirmed this node's users and roles. Beyond auth.grace_ms it refuses clients.",
)
AUDIT_RECORDS = _scraped_counter(
    "raftcache_audit_records_total", "Sign-ins, failed sign-ins, refusals and changes, written or not.", "event"
)
AUDIT_LINES_LOST = _scraped_counter("raftcache_audit_lines_lost_total", "Audit lines that could not be written.")
CERTIFICATE_EXPIRY = _gauge(
    "raftcache_certificate_expiry_timestamp_seconds",
    "When the first certificate of a port expires, authorities included; in seconds since 1970.",
    "port",
)
EVICTION_STALLS = _scraped_counter(
    "raftcache_eviction_stalls_total", "Times that a shard's writes had to wait for eviction."
)
DISK_READS = _scraped_counter(
    "raftcache_disk_reads_total", "Reads of pages that were not cached, for which work was parked."
)
DISK_READ_BYTES = _scraped_counter(
    "raftcache_disk_read_bytes_total", "Bytes of the pages that were read for parked work."
)
DISK_READ_WAIT = _scraped_counter(
    "raftcache_disk_read_wait_seconds_total", "Time in which some work was parked for a read of the disk."
)
LOOP_MAJOR_FAULTS = _scraped_counter(
    "raftcache_eventloop_major_faults_total", "Times that the event loop itself waited for a page from the disk."
)
NODE_WAL_BYTES = _gauge("raftcache_wal_bytes", "Size of the log on disk, all shards together.")
NODE_MEMTABLE_BYTES = _gauge("raftcache_memtable_bytes", "Memory of the recent writes that are not in LMDB yet.")

# The write path; pushed, once per batch.
WAL_FSYNC_SECONDS = _duration_histogram("raftcache_wal_fsync_duration_seconds", "Duration of one fdatasync of the log.")
WAL_FSYNC_ENTRIES = _count_histogram("raftcache_wal_fsync_entries", "Log entries made durable by one fdatasync.")
WAL_FSYNC_COMMANDS = _count_histogram(
    "raftcache_wal_fsync_commands",
    "Commands of this node's leaders in one fdatasync. Those of its followers do not count.",
)
WAL_WRITE_BYTES = _counter("raftcache_wal_write_bytes_total", "Bytes written to the log.")
RAFT_COMMIT_SECONDS = _duration_histogram(
    "raftcache_raft_commit_duration_seconds",
    "Time from an entry's proposal to its commit; sampled one entry per shard at a time.",
)
READ_INDEX_SECONDS = _duration_histogram(
    "raftcache_raft_read_index_duration_seconds",
    "Time until a batch of reads has its read index, at a leader or a follower; sampled one batch per shard at a time.",
)
APPLY_SECONDS = _duration_histogram(
    "raftcache_raft_apply_duration_seconds", "Time to apply the entries committed in one event-loop iteration."
)
LMDB_COMMIT_SECONDS = _duration_histogram(
    "raftcache_lmdb_commit_duration_seconds", "Duration of one flush of a live state (an LMDB commit)."
)

# Counted from events, whose fields say more.
CHECKPOINTS = _counter("raftcache_checkpoints_total", "Checkpoints, by outcome: ok or failed.", "outcome")
SNAPSHOTS_SENT = _counter(
    "raftcache_snapshots_sent_total", "Snapshots to followers, by outcome: ok or failed.", "outcome"
)
SNAPSHOTS_RECEIVED = _counter(
    "raftcache_snapshots_received_total", "Snapshots from leaders, by outcome: ok or refused.", "outcome"
)

# Between nodes. `peer` is the other node's id.
PEER_ROUND_TRIP = _gauge(
    "raftcache_peer_round_trip_seconds", "Round trip to the other node, smoothed over the latest ones.", "peer"
)
PEER_CONNECTED = _gauge("raftcache_peer_connected", "1 while the other node is connected.", "peer")
PEER_SEND_FAILURES = _scraped_counter(
    "raftcache_peer_send_failures_total", "Messages dropped: no connection or full queue.", "peer"
)
PEER_QUEUE_BYTES = _gauge("raftcache_peer_send_queue_bytes", "Bytes waiting to be sent to the other node.", "peer")
PEER_SENT_BYTES = _scraped_counter("raftcache_peer_sent_bytes_total", "Bytes sent to the other node.", "peer")
PEER_RECEIVED_BYTES = _scraped_counter(
    "raftcache_peer_received_bytes_total", "Bytes received from the other node.", "peer"
)

# Clients.
RPC_HANDLED = _counter(
    "raftcache_rpc_handled_total",
    "Unary calls, batches of pipelines and Redis commands, by method and gRPC code; CANCELLED includes broken connections.",
    "method",
    "code",
)
RPC_SECONDS = _duration_histogram("raftcache_rpc_duration_seconds", "Duration of a call on the node.", "method")
RPC_INFLIGHT = _gauge("raftcache_rpc_inflight", "Operations accepted and not yet completed.")
RPC_INFLIGHT_BYTES = _gauge("raftcache_rpc_inflight_bytes", "Bytes of operations accepted and not yet completed.")
KEY_METHODS = ("Get", "Put", "Delete", "CompareAndSwap", "Increment", "Append", "Touch", "TimeToLive")
"""The gRPC methods that work on one key."""
TIMED_METHODS = (*KEY_METHODS, "Transaction", "Batch", "Pipeline", "Scan", "DeleteRange", "RandomKey")
"""The gRPC methods that are included in the cache's latency figures, along with all Redis commands. Locks and admin
calls are left out, because they wait by design.
"""
OPERATIONS = _counter(
    "raftcache_operations_total",
    "gRPC operations, also in batches, and Redis commands of this node's clients.",
    "protocol",
)
BATCH_ERRORS = _counter(
    "raftcache_batch_errors_total", "Operations that failed inside a gRPC batch or pipeline, by gRPC code.", "code"
)
CLIENT_CONNECTIONS = _gauge(
    "raftcache_client_connections", "Open connections of gRPC and Redis clients; without those of grpc.server = grpcio."
)
REDIS_BLOCKED_CLIENTS = _gauge("raftcache_redis_blocked_clients", "Redis clients that wait in a command such as BLPOP.")
RPC_FORWARDED = _scraped_counter(
    "raftcache_rpc_forwarded_total", "Operations forwarded to the node that leads their shard."
)
READS_SERVED = _scraped_counter(
    "raftcache_reads_served_total",
    "Reads that this node's replicas have served: linearizable ones as `leader` or `follower`, and `stale` ones.",
    "kind",
)
READS_REDIRECTED = _scraped_counter(
    "raftcache_reads_redirected_total",
    "Reads that a replica on this node accepted and then passed to the leader, because it lagged or a TTL was due.",
)
RPC_REFUSED = _scraped_counter("raftcache_rpc_overloaded_total", "Operations refused because a limit was reached.")

# Leases and locks.
LEASES = _gauge("raftcache_leases_granted", "Leases in the shards that this node leads, claims to locks included.")
REPLICAS_QUIESCED = _gauge(
    "raftcache_replicas_quiesced", "Replicas on this node that are quiesced because their shard is idle."
)
LOCKS = _gauge("raftcache_locks_held", "Locks that are held in the shards that this node leads.")
LOCK_WAITS = _gauge("raftcache_lock_waits", "Requests on this node that wait for a lock.")

# Jobs.
JOBS_OPEN = _gauge("raftcache_jobs_open", "Jobs that are queued or running, as this node knows them.")
JOBS_STALLED = _gauge("raftcache_jobs_stalled", "Open jobs that have made no progress for 10 minutes.")

# Splits.
SHARDS = _gauge("raftcache_cluster_shards", "Shards of the whole cluster that serve slots, as this node knows them.")
SPLITS = _counter(
    "raftcache_splits_total", "Attempts to split a shard that this node led, by outcome: ok or aborted.", "outcome"
)
SPLIT_PAUSE_SECONDS = _duration_histogram(
    "raftcache_split_pause_duration_seconds", "Time for which a split held back writes until its new shards served."
)

# The client cache.
CACHE_CLIENTS = _gauge("raftcache_client_cache_clients", "Clients that cache keys of the shards that this node leads.")
CACHE_COPIES = _gauge("raftcache_client_cache_copies", "Copies of keys that this node's leaders have given to clients.")
CACHE_SLOTS = _gauge(
    "raftcache_client_cache_slots", "Slots whose writes would wait for caching clients if this node's leaders failed."
)
CACHE_RECALLS = _scraped_counter("raftcache_client_cache_recalls_total", "Copies that clients were asked to drop.")
CACHE_REVOCATIONS = _scraped_counter(
    "raftcache_client_cache_revocations_total", "Delegations that ran out while their client had copies."
)
CACHE_REFUSALS = _scraped_counter(
    "raftcache_client_cache_refusals_total", "Copies and delegations that were refused or ended.", "reason"
)
CACHE_RECALL_SECONDS = _duration_histogram(
    "raftcache_client_cache_recall_wait_seconds",
    "Time for which a write, or the retried writes of one slot, waited for a recall.",
)
CACHE_GRACE_SECONDS = _duration_histogram(
    "raftcache_client_cache_grace_wait_seconds",
    "Time for which a write, or the retried writes of one slot, waited for the caching clients of an earlier leader.",
)

# Watch.
WATCHERS = _gauge("raftcache_watchers_open", "Watchers that this node serves.")
WATCHERS_TOO_SLOW = _scraped_counter(
    "raftcache_watchers_too_slow_total", "Watchers ended because they read nothing for 10 s."
)
WATCHERS_COMPACTED = _scraped_counter(
    "raftcache_watchers_compacted_total", "Watchers ended because their history was gone."
)
WATCH_HISTORY_BYTES = _gauge(
    "raftcache_watch_history_bytes", "Memory of the recent changes that are kept for watchers."
)
BACKUP_SENT_BYTES = _scraped_counter(
    "raftcache_backup_sent_bytes_total", "Compressed bytes that backups have read from this node."
)
BACKUP_LAST_SUCCESS = _gauge(
    "raftcache_backup_last_success_timestamp_seconds",
    "When the cluster's last good backup began, in seconds since 1970; 0 if there was none.",
)
BACKUP_INTERVAL = _gauge(
    "raftcache_backup_interval_seconds", "The expected time between two backups; 0 if none are expected."
)
BACKUP_UNCONFIGURED = _gauge(
    "raftcache_backup_unconfigured", "1 until a scheduler has signed in, or `raftcache backup expect` has run."
)
BACKUPS_UNDELETED = _gauge("raftcache_backups_undeleted", "Old backups that the store has refused to delete.")
BACKUP_DEADLINE = _gauge(
    "raftcache_backup_deadline_timestamp_seconds",
    "When the next backup is overdue, in seconds since 1970; 0 if none is expected.",
)

# Event-loop lag causes nearly all missed heartbeats of a Python server.
# 5 ms is what the benchmark allows under load; a bucket ends there, so that it can be told from the metric.
LOOP_LAG = Metric(
    "raftcache_eventloop_lag_seconds",
    MetricKind.HISTOGRAM,
    "How late the event loop runs timers.",
    buckets=tuple(sorted((*SECONDS_BUCKETS, 0.005))),
)

METRICS: tuple[Metric, ...] = tuple(value for value in list(globals().values()) if isinstance(value, Metric))
