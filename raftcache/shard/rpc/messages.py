"""The RPCs that the parts of `shard` serve, with the types of their requests and responses.

They are declared here, and not beside their handlers, because most handlers are compiled (see `raftcache.formats.struct_format`).
The subsystem that serves one names its handler. Where an RPC's timeout follows the configured election timeout or a
client's deadline, the caller passes a deadline, and the declared timeout is only the default.
"""

from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

from raftcache.formats.struct_format import U8, U32, U64, Format, Packed, Unsigned, Unsigned32
from raftcache.model.ids import Index, NodeId, ReplicaId, Revision, ShardId, Slot, Term, UserId
from raftcache.raft.messages import EntryKind
from raftcache.shard.rpc.declaration import Rpc
from raftcache.statemachine.idempotency.records import TOKEN_BYTES, IdempotencyToken
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.namespaces import UNLIMITED, NamespaceTotals, QuotaAllocation
from raftcache.storage.state.manifest import Checkpoint
from raftcache.storage.state.record_repair import MissingRecords

# --- Routing ----------------------------------------------------------------------------------------------------------

FORWARD: Final = Rpc(1, bytes, bytes, timeout_ms=1000, request_bytes_max=None)
"""Forwards client requests to a node with a replica of their shard. `routing.forwarding` encodes the payloads."""


class ForwardedRequest(Packed, gc=False):
    """A `Request` on its way to another node."""

    operation: bytes
    slot: Annotated[Slot, Meta(ge=0, lt=SLOT_COUNT)] | None
    """The request's slot, or None if it concerns the whole shard (`SHARD_WIDE`)."""
    timeout_ms: U32
    stamp: tuple[U64, U64, U64, Unsigned32[UserId], U64] | None
    """The fields of the `SessionStamp`."""
    is_stale: bool
    ordered: bool
    pipelined: bool
    repeated: bool
    namespaces_epoch: U64
    traceparent: Annotated[str, Meta(max_length=55)]
    idempotency: Annotated[IdempotencyToken, Meta(min_length=TOKEN_BYTES, max_length=TOKEN_BYTES)] | None


class ForwardedReply(Packed, gc=False):
    """A `Reply` on its way back to the node that forwarded the request."""

    outcome: bytes
    index: Unsigned[Index]
    age_ms: U64


# Each has a version, a shard and a list. A `VersionedFormat` would copy their megabytes once more.
FORWARDED_REQUESTS: Final = Format(
    "a forwarded list of requests", tuple[U8, Unsigned32[ShardId], list[ForwardedRequest]]
)
FORWARDED_REPLIES: Final = Format("a list of replies", tuple[U8, Unsigned32[ShardId], list[ForwardedReply]])

FIND_LEADER: Final = Rpc(6, ShardId, NodeId | None, timeout_ms=1000)
"""Returns the node that leads a shard, or None if the receiver does not know. After an election timeout without a
response, the caller tries another node.
"""

# --- Raft groups ------------------------------------------------------------------------------------------------------

COALESCED_HEARTBEAT: Final = Rpc(68, bytes, bytes, timeout_ms=1000)
"""Replaces the heartbeats of quiesced groups. `raft_groups.coalesced_heartbeats` defines its payload."""


class LatencyReport(NamedTuple):
    """The write latency of a node's log, as it reports it to other nodes."""

    current_ns: int
    """The running mean of recent syncs, or the age of an unfinished sync if that is more."""
    worst_ns: int
    """The highest latency of the last 30 s."""
    steady_ns: int = 0
    """The duration of the fastest of the last few syncs, minus the CPU time that the process used during it."""
    measured: bool = False
    """Whether the log has been synced a few times since the node started. Until then, the latencies are too low."""


class PeerHealth(Struct, frozen=True):
    """A node's ability to lead and to store writes. The defaults are assumed of one that has not responded."""

    accepts_leadership: bool = False
    """Whether the node is willing to take over as leader, and the replica that the peer asked about is able to lead."""
    latency: LatencyReport = LatencyReport(0, 0)
    """How long the node's log takes to make a write durable."""
    accepts_writes: bool = True
    """Whether the node has enough free disk space and memory for writes."""
    accepts_deletes: bool = True
    """Whether the node has enough free space at least for deletes."""
    replaying: tuple[ReplicaId, ...] = ()
    """The node's replicas that are still applying their logs."""
    spare_bytes: int = UNLIMITED
    """The node's free disk space minus its reserve."""
    reusable_bytes: dict[ShardId, int] = {}
    """The free pages in the node's database of each shard, unless the disk has ample space."""
    blocked: dict[ReplicaId, int] = {}
    """The node's `SpaceGuard.blocked_replicas`."""
    snapshot_rooms: dict[ShardId, int] = {}
    """For each shard whose replica on the node has no state, the bytes that a snapshot may take without the reserve."""

    def room_bytes(self, shard: ShardId) -> int:
        """Returns the shard's room on the node, as `space_guard` defines it."""
        return self.spare_bytes + self.reusable_bytes.get(shard, 0)


PEER_HEALTH: Final = Rpc(7, ReplicaId, PeerHealth, timeout_ms=2000)
"""Returns the health of the receiver, and whether the given replica can lead. `NO_REPLICA` asks about the node only."""


class TransferLeaderRequest(Struct):
    """An operator's request to move the leadership of a shard."""

    shard: ShardId
    target: NodeId | None
    """The node that is to lead, or None for the most up-to-date voter."""


TRANSFER_LEADER: Final = Rpc(5, TransferLeaderRequest, ReplicaId, timeout_ms=1500)
"""Makes the shard's leader start a leader transfer, and returns the replica that is to lead."""


class GroupMembers(Struct):
    """The members of a Raft group, as its leader sees them."""

    shard: ShardId
    members: list[ReplicaId]
    """The voters, outgoing voters and learners of the leader's newest configuration."""
    configuration_index: Index
    """The log index of that configuration."""
    commit: Index


GROUP_MEMBERS: Final = Rpc(15, list[ShardId], list[GroupMembers], timeout_ms=2000)
"""Returns the Raft group members of each given shard that the receiver leads."""

# --- Cluster metadata -------------------------------------------------------------------------------------------------


class DocumentChanges(Struct):
    """Brings a cached document to `epoch`, by patches or as a whole. With neither, it only announces that epoch."""

    epoch: U64
    patches: list[bytes] = []
    """Consecutive patches, of which the last leads to `epoch`."""
    whole: bytes = b""
    """The encoded document. It is sent only if `patches` is empty."""


class ChangeAuthor(Struct, frozen=True):
    """On whose behalf a document is changed. Authors take turns, and privileged ones go first."""

    name: str
    is_privileged: bool = False


class QueuedChange(Struct):
    """Asks for the admission of the sender's change with this `number`. Without an `author`, it reports its end."""

    number: U64
    author: ChangeAuthor | None = None


QUEUE_METADATA_CHANGE: Final = Rpc(57, QueuedChange, None, timeout_ms=2000)
"""Responds when the `ChangeQueue` of the catalog's leader has admitted a change of the cluster metadata."""

PULL_METADATA: Final = Rpc(2, int, DocumentChanges | None, timeout_ms=2000)
"""Returns the changes of the cluster metadata after the given epoch, or None if the receiver has nothing newer."""

PUSH_METADATA: Final = Rpc(3, DocumentChanges, int | None, timeout_ms=2000, request_bytes_max=None)
"""Delivers patches of the cluster metadata. A receiver too far behind to apply them responds with its epoch."""

# --- Expiry, eviction and namespaces ----------------------------------------------------------------------------------


class ClockReading(Struct):
    """A node's wall clock, and the shard time at one of its replicas.

    All fields but `wall_ms` are 0 if the replica is not on that node.
    """

    wall_ms: int
    estimate_ms: U64 = 0
    """The replica's estimate of the shard time."""
    log_term: Term = Term(0)
    """The term of the last entry that the replica has appended since it started."""
    leader_time_ms: U64 = 0
    """The replica's `ShardClock.leader_time_ms`, which is 0 if no leader has told it the time since it started."""


READ_CLOCKS: Final = Rpc(11, ReplicaId, ClockReading, timeout_ms=1000)
"""Returns the receiver's wall clock, and the shard time at the given replica."""


class KeysRead(Struct, array_like=True):
    """Tells `replica` which keys of a namespace were read at the sender, so that it can update its eviction order."""

    replica: ReplicaId
    namespace: int
    keys: list[bytes]


GOSSIP_READS: Final = Rpc(32, list[KeysRead], None, timeout_ms=1000)
"""Tells the receiver's replicas which keys were read on the sender."""


class EvictionOrderRequest(Struct):
    """A request for the next page of the eviction order that `replica` has for a namespace."""

    replica: ReplicaId
    namespace: int
    from_start: bool
    reader: ReplicaId
    """The replica that requests the order. The sending node alone would be ambiguous: after a split, two of its
    replicas may copy the same order.
    """


ScoredKey = tuple[bytes, U8]
"""A key, and the score that says how much an eviction policy wants to keep it."""

EVICTION_ORDER: Final = Rpc(33, EvictionOrderRequest, list[ScoredKey], timeout_ms=1000)
"""Returns the next keys of an eviction order, victims first. The list is empty at the end, or if there is no order."""


class SketchRequest(Struct):
    """A request for the chunks from `position` on of the `UseSketch` that `replica` has for a namespace."""

    replica: ReplicaId
    namespace: int
    position: U32


class SketchPage(Struct):
    """Consecutive results of `UseSketch.export`, and the `size` of the whole sketch."""

    size: U32
    chunks: list[bytes]


USE_SKETCH: Final = Rpc(38, SketchRequest, SketchPage | None, timeout_ms=1000)
"""Returns a page of a replica's sketch, or None if the replica has none or is still copying it."""


class EncodedReplicaUsage(Struct, array_like=True):
    """The size, quota and counters of each namespace at one replica, in a compact form for `read_reports`."""

    shard: ShardId
    applied_index: int
    allocation: QuotaAllocation
    counters: list[tuple[NamespaceTotals, U64, U64]]
    """For each namespace in `allocation`, its totals, and the bytes and keys of quota that a write has lacked."""


class NamespaceUsageReport(Struct, array_like=True):
    """One node's statistics of all namespaces."""

    replicas: list[EncodedReplicaUsage]
    lookups: dict[int, tuple[int, int]]
    """The hits and the misses that the node has counted since it started, by namespace number."""


NAMESPACE_USAGE: Final = Rpc(141, bool, NamespaceUsageReport, timeout_ms=1500)
"""Returns the receiver's statistics of all namespaces. A request of True limits them to the shards that it leads."""


class SpaceReport(Struct):
    """How much of each namespace with an eviction policy fits on one node; see `cache.space_limits`."""

    used_bytes: U64
    """What the records of all namespaces take on its disk."""
    bytes_max: dict[tuple[ShardId, int], U64] = {}
    """The limits by shard and namespace number. Those that are far off are left out."""
    keys_max: dict[tuple[ShardId, int], U64] = {}
    """Unused. It keeps the message as release 0.6 writes it."""
    reached: dict[int, list[str]] = {}
    """The resources whose limit a namespace has reached, by its number."""
    protected: dict[tuple[ShardId, int], tuple[U64, U64]] = {}
    """The `(bytes, keys)` within each limit that could not be evicted at the time of the report."""
    sampled: list[int] = []
    """The numbers of the namespaces that lack the memory for an eviction order at some replica on the node."""


SPACE_LIMITS: Final = Rpc(151, None, SpaceReport | None, timeout_ms=1000)
"""Returns the receiver's space limits, or None if it has not computed them since it started."""

SHORT_OF_SPACE: Final = Rpc(157, NodeId, None, timeout_ms=1000)
"""Says that the given node is short of disk space or memory; see `cache.removal_pacer`."""


class SuspendedPart(Struct):
    """One shard's report on its part of a suspended namespace."""

    namespace: int
    changes: int
    """The number of changes to the namespace's keys in this shard, not counting expiries."""
    locked_for_ms: int
    """How long the namespace's locks may still be held, or 0 if none is held."""
    retryable_for_ms: int
    """How long its writes with idempotency keys may still be retried, or 0."""
    revision: int
    """The shard's revision. It is an upper bound of the namespace's fencing tokens in this shard."""


AdoptingShards = dict[ShardId, list[SuspendedPart]]

ADOPT_NAMESPACES: Final = Rpc(110, tuple[int, bool], AdoptingShards | None, timeout_ms=1000)
"""Makes the receiver fetch the namespace list of the given epoch from the sender, and propose it to the shards that it
leads. Returns the shards whose replicas on the receiver have applied the list, or None if the receiver has not fetched
it yet. The request is `(epoch, whether only leaders count)`.
"""

# --- Watches ----------------------------------------------------------------------------------------------------------


HISTORY_PAGE: Final = Format(
    "a page of changes",
    list[tuple[ChangeKind, U32, bytes, Unsigned[Revision], bytes | None, bytes | None, bytes | None, str]],
)
"""The format of a page of watch history: one tuple of fields for each `Change`. An encoded page is sent in pieces."""


class HistoryRequest(Struct):
    """Asks for a page of a shard's changes after the revision `after`, or for a piece of a large one."""

    shard: ShardId
    ranges: tuple[tuple[int, int], ...]
    """The slots whose changes are wanted. A caller that watches a child of `shard` asks only for the child's."""
    after: U64
    through: U64
    """The page's last revision, copied from the response with its first piece; 0 when requesting the first piece."""
    offset: U64
    """The number of bytes of the page that the caller already has."""


class HistoryPiece(Struct, tag=True):
    """One piece of an encoded page of changes. `through` is the page's last revision, and `page_bytes` its size."""

    through: U64
    age_ns: U64
    """How long ago the serving replica was last known to have all committed writes."""
    page_bytes: U64
    data: bytes


class HistoryCompacted(Struct, tag=True):
    """The response of a replica that no longer keeps the requested changes."""

    newest_revision: U64


class HistoryInParent(Struct, tag=True):
    """The response of a child that was asked for changes from before its split. They are in the history of `parent`."""

    parent: ShardId
    newest_revision: U64


HistoryResponse = HistoryPiece | HistoryCompacted | HistoryInParent | None
FETCH_HISTORY: Final = Rpc(12, HistoryRequest, HistoryResponse, timeout_ms=1000)
"""Returns a shard's recent changes for watchers, or None if the receiver has no replica that is caught up."""

PUSH_COMMITS: Final = Rpc(13, ShardId, None, timeout_ms=1000)
"""Asks a leader to announce each commit at once for a while, so that a follower's watchers see changes promptly."""

# --- Consistency check ------------------------------------------------------------------------------------------------


class StateSummaryRequest(Struct):
    """A leader's request for the `StateSummary` of a replica at the log index `index`."""

    shard: ShardId
    replica: ReplicaId
    index: Index
    matched_at: Index
    """The last index at which this leader found the replica's state equal to the majority's; 0 if never."""


class StateSummary(Struct, frozen=True):
    """Counts and hashes of a replica's state at one log index. The event `replicas_differ` names these fields."""

    index: Index
    revision: int
    clock: int
    record_count: int
    session_count: int
    records: bytes
    """The hash of all records, which include leases, locks and expiry times."""
    sessions: bytes
    namespaces: bytes
    ownership: bytes


STATE_SUMMARY: Final = Rpc(8, StateSummaryRequest, StateSummary | None, timeout_ms=4000)
"""Returns a summary of a replica's state once the replica has applied the given index, or None if its state is
unavailable.

The timeout is shorter than the interval at which summaries are compared, so two comparisons never overlap.
"""


class DivergenceVerdict(Struct):
    """A leader's finding that a replica's state at `index` differs from that of other replicas."""

    shard: ShardId
    replica: ReplicaId
    index: Index
    certain: bool
    """Whether a majority agrees on another state. Otherwise it is unknown which replica is right."""


REPORT_DIVERGENCE: Final = Rpc(9, DivergenceVerdict, None, timeout_ms=4000)
"""Tells a replica that its state differs, so that it verifies or rebuilds it."""


class SlotHashesRequest(Struct):
    """A request for the per-slot hashes that a replica of `shard` saved at the consistency check of `index`."""

    shard: ShardId
    index: Index


SlotHashes = Annotated[list[int], Meta(min_length=SLOT_COUNT, max_length=SLOT_COUNT)]
"""The low 32 bits of the hash of each slot, by slot number."""

SLOT_HASHES: Final = Rpc(39, SlotHashesRequest, SlotHashes | None, timeout_ms=4000)
"""Returns a replica's per-slot hashes from a consistency check, or None if it no longer has them."""

# --- Log repair -------------------------------------------------------------------------------------------------------

SpanFields = tuple[Term, Index, Index, Term]
"""Consecutive log entries of one term, as `(term, first index, last index, term of the preceding entry)`."""


class LogSpansRequest(Struct):
    """Asks the replica `to` which spans of log entries it holds."""

    shard: ShardId
    to: ReplicaId
    sender: ReplicaId
    log_end: tuple[Term, Index]
    """The term and index of the sender's last entry."""
    commit: Index
    """The sender's commit index. The sender needs only entries after it."""
    log_incomplete: bool
    """Whether the sender's own log has lost entries. Otherwise it only helps to repair another's."""


class LogSpans(Struct):
    """The spans of log entries that a replica holds."""

    spans: list[SpanFields]
    leader_log_end: tuple[Term, Index] | None = None
    """The replica's current term and last index if it is the leader; otherwise None."""


LOG_SPANS: Final = Rpc(34, LogSpansRequest, LogSpans, timeout_ms=2000)
"""Returns which entries a replica holds in its log, including those that come after a damaged part."""


class LogEntriesRequest(Struct):
    """A request for the log entries of `span` that the replica `to` holds."""

    shard: ShardId
    to: ReplicaId
    span: SpanFields


LOG_ENTRIES: Final = Rpc(35, LogEntriesRequest, list[tuple[Term, EntryKind, bytes]], timeout_ms=2000)
"""Returns the term, kind and data of a page of entries from the start of the span; empty if they are gone."""


class LogOffer(Struct):
    """Tells the replica `to` where the log of `sender` ends, so that `to` can fetch the entries that it lacks. A
    replica sends it when it has lost its state machine and its group has no leader.
    """

    shard: ShardId
    to: ReplicaId
    sender: ReplicaId
    log_end: tuple[Term, Index]
    """The term and index of the sender's last entry. Only a candidate at least as up to date gets the sender's vote."""


OFFER_LOG: Final = Rpc(36, LogOffer, None, timeout_ms=2000)
"""A replica that has lost its state machine offers its log to an intact replica. The receiver fetches the entries that
it lacks, so that it can be elected.
"""


class StoredData(Struct):
    """What a replica has of its shard: perhaps a usable state, and the log entries in `(start_index, last_index]`."""

    has_state: bool
    start_index: Index
    last_index: Index
    checkpoint_index: Index = Index(0)
    """The last entry that the checkpoint of a usable state includes."""


STORED_DATA: Final = Rpc(37, ShardId, StoredData | None, timeout_ms=2000)
"""Returns None if the node has no replica of the shard. A replica asks before it discards its own state, and before it
compacts its log.
"""

RECEIVED_BYTES: Final = Rpc(40, tuple[ReplicaId, Checkpoint], int, timeout_ms=2000)
"""Returns how many bytes of a checkpoint's file a replica has from an interrupted snapshot."""


class FetchRecordsRequest(Struct):
    """A request for intact copies of records that a replica has lost."""

    shard: ShardId
    index: Index
    """The last log entry that the replica's state includes."""
    checkpoint_index: Index
    missing: MissingRecords


class FetchedRecords(Struct):
    """The requested records that a replica has, by their record key."""

    copies: dict[bytes, bytes]
    is_superseded: bool
    """Whether the replica has no copies, and its checkpoint shows that one of the records has been overwritten or
    deleted. Only a checkpoint at or after the requested index counts.
    """
    is_behind: bool = False
    """Whether the replica is still on its way to the requested checkpoint, so that it may have the records later."""


FETCH_RECORDS: Final = Rpc(41, FetchRecordsRequest, FetchedRecords, timeout_ms=1500)

# --- Backups ----------------------------------------------------------------------------------------------------------


class MakeBackupCopyRequest(Struct):
    """A request to copy a shard's state for a backup. The state must include all entries up to `index_min`."""

    backup: int
    shard: ShardId
    index_min: int


class BackupCopyStatus(Struct):
    """A node's response to a `MakeBackupCopyRequest`."""

    copy: int
    """The copy's id, or 0 while it is not made yet."""
    age_ms: int
    """How long ago the copy was taken."""


MAKE_BACKUP_COPY: Final = Rpc(44, MakeBackupCopyRequest, BackupCopyStatus, timeout_ms=1500)
"""Starts a copy of a shard's state for a backup, and returns its status. The caller repeats it until the copy is made."""


class ReadBackupCopyRequest(Struct):
    """A request for the bytes at `offset` in a shard's backup copy. `copy` is the id of the backup copy."""

    backup: int
    shard: ShardId
    copy: int
    offset: U64


READ_BACKUP_COPY: Final = Rpc(45, ReadBackupCopyRequest, tuple[bytes, bool], timeout_ms=10_000)
"""Returns the next bytes of a backup's copy of a shard, and whether writes are slowed for that backup."""


class ReleaseBackupCopyRequest(Struct):
    """A request to free a shard's backup copy."""

    backup: int
    shard: ShardId


RELEASE_BACKUP_COPY: Final = Rpc(46, ReleaseBackupCopyRequest, None, timeout_ms=1500)
"""Frees a backup's copy of a shard."""

LIMIT_WRITES: Final = Rpc(47, tuple[NodeId, dict[ShardId, int]], None, timeout_ms=500, request_bytes_max=None)
"""Names the caller, and the bytes of writes that it allows each shard's leader until its next call (`WritePacer`)."""

# --- Splits -----------------------------------------------------------------------------------------------------------


class ShardClosedNotice(Struct):
    """Announces that a split has closed `shard`. Its slots now belong to `first_child` and `first_child + 1`."""

    shard: ShardId
    first_child: ShardId


SHARD_CLOSED: Final = Rpc(100, ShardClosedNotice, None, timeout_ms=1000)
"""Tells a node to route the slots of a closed shard to its children, before the catalog has recorded the split."""
