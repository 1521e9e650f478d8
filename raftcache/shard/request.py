"""The interface between a gateway and its node: lists of `Request` go in, and lists of `Reply` come out.

Rules of this file:
- it holds plain data. A gateway never sees a replica, its log or its state machine, and an import contract checks that.
  It asks the engine only about the cluster, such as who leads a shard.
  What must read a replica directly, such as a Redis transaction, runs in `raftcache.redis`;
- `submit` is synchronous and cheap, and never raises for an operating error. Every request gets exactly one reply, now
  or later, through the sink that it was submitted with;
- times are nanoseconds of the node's monotonic clock.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final, Protocol

from raftcache.errors import RaftCacheError, ResponseFull, error_from_reason
from raftcache.flow_control.shares import Share
from raftcache.model.ids import NO_REPLICA, Index, ReplicaId, ShardId, Slot
from raftcache.statemachine.idempotency.records import IdempotencyToken
from raftcache.statemachine.model.lease_records import LOCK_VALUE_BYTES_MAX
from raftcache.statemachine.operations import (
    DeleteMany,
    Failure,
    GetResult,
    KeyOperation,
    LoadRecords,
    Operation,
    OptimisticCommit,
    PutMany,
    Result,
    SessionStamp,
    Transaction,
)
from raftcache.statemachine.tables.namespaces import ANY_EPOCH
from raftcache.telemetry.tracing import Span

NO_NAMESPACE: Final = -1
SHARE_BYTES: Final = 256 << 10
"""The bytes of unapplied writes that one namespace may have in a shard's log while others write too (`log_share`). That is
enough for a thousand small writes. The write that reaches this limit may exceed it.
"""


class Consistency(IntEnum):
    """How fresh the data returned by a read must be."""

    LINEARIZABLE = 0
    """The read sees every write that was acknowledged before it began. This is the default. This node's replica serves
    it by read index if it can, and otherwise the leader does.
    """
    STALE = 1
    """Any replica serves the read from what it has applied: this node's if it has one, else another node's. The reply
    gives the replica's applied index and how far behind it may be.
    """


@dataclass(slots=True, eq=False)
class ResponseBudget:
    """Limits the total bytes read for a batch of requests that another node has forwarded in one message."""

    bytes_left: int
    is_congested: Callable[[], bool]
    """Returns whether too many bytes of earlier responses still wait to be sent to the forwarding node."""

    @property
    def has_space(self) -> bool:
        """Whether another read may be done for this response."""
        return self.bytes_left > 0 and not self.is_congested()


_UNCONFIRMED: Final = Index(1 << 60)
"""An index that no replica reaches, so that nothing can be read at a `ReadIndex` before it is confirmed."""


@dataclass(slots=True)
class ReadIndex:
    """The state at which a group of reads may run on this node's replica of `shard`. The `Router` creates it."""

    shard: ShardId
    machine: Any
    """The replica's state machine when the reads began. They must not see a rebuilt one, which may be older than what
    earlier reads of their connection have seen.
    """
    namespaces_epoch: int
    allows_stale: bool
    index: Index = _UNCONFIRMED
    """Any state from this applied index on is fresh enough. Before `confirm`, no state is."""
    shard_time_ms: int = 0
    """The leader's shard time, or 0 if it has sent none."""

    def confirm(self, index: Index, shard_time_ms: int) -> None:
        self.index, self.shard_time_ms = index, shard_time_ms


@dataclass(slots=True, eq=False)
class Latch:
    """Holds back other writes to a slot, so that an optimistic transaction can commit (see `postponed_writes`)."""

    keys: set[bytes]
    covers_slot: bool = True
    """If False, only the writes of `keys` are held back."""
    is_released: bool = False
    """Whether its second write was proposed, or its transaction has ended otherwise."""


@dataclass(slots=True, eq=False)
class Request:
    """One operation on its way to a shard. The submitter sets the fields `token` to `span`, and the node the rest."""

    token: Any
    """Any value by which the submitter recognizes the request. The reply carries it back unchanged."""
    operation: Operation
    slot: Slot
    """The slot of the operation's keys, or -1 if the request names a `shard` instead (sessions, scans of one shard)."""
    deadline_ns: int
    """The request gets its reply at most one tick after this time. The submitter may lower it to cancel the request."""
    shard: ShardId | None = None
    """The shard that must serve the request, or None to route it by `slot`."""
    stamp: SessionStamp | None = None
    """The session and sequence number of a write, or None. For a `PutMany` it is the stamp of the first put, and the
    other puts have the numbers that follow.
    """
    consistency: Consistency = Consistency.LINEARIZABLE
    local_only: bool = False
    """If true, the request is never forwarded: a replica of this node serves it, or it is refused. This is set for
    requests that another node forwarded, and for this node's internal requests.
    """
    ordered: bool = False
    """Whether the request belongs to a stream whose order matters. The node then never retries it, because a later
    request could overtake the retry.
    """
    pipelined: bool = False
    """Whether this is a read whose client has earlier reads of its slot in flight. It then stays behind those that
    wait for the disk. It may still overtake others, so the submitter must check the order (`state_version`).
    """
    repeated: bool = False
    """Whether this is a read that was served before, but out of order. It counts no hit or miss, and renews no sliding
    TTL: its first attempt did both, and waiting for a renewal would put it out of order again.
    """
    response_budget: ResponseBudget | None = None
    """The byte budget of the response, if another node forwarded the request. Once it is spent, further reads are
    skipped, and the forwarding node sends them again.
    """
    latch: Latch | None = None
    """The latch that this write acquires or releases. It is honoured only if the request is `local_only`."""
    precondition: Callable[[list[Operation]], bool] | None = None
    """The leader calls it just before it proposes this `local_only` write, with all earlier writes that are not fully
    applied. If it returns False, the write gets `Contended`.
    """
    stall_timeout_ns: int = 0
    """If not 0, a proposed write's deadline stays this far ahead while its replica keeps applying entries, and the write
    fails as soon as that replica stops leading.
    """
    namespaces_epoch: int = ANY_EPOCH
    """The epoch of the namespace list in which the operation's namespace was looked up. It defaults to the node's epoch
    at submission. A write that waits between lookup and submission must set it, because the list may change meanwhile.
    """
    idempotency: IdempotencyToken | None = None
    """The idempotency key of a write that has no `stamp`, or None. It does not affect routing."""
    traceparent: str = ""
    """The W3C trace context of the caller's span, or of the forwarding node's. It is empty if there is none."""
    span: Span | None = None
    """The request's span at this node, or None if it is not traced."""
    cost_bytes: int = 0
    """The approximate bytes of memory that the request occupies. They count against `limits.in_flight_bytes_max`."""
    shares: tuple[Share, Share] | None = None
    """The shares of the request's namespace in which it counts while it waits: of requests, and of bytes."""
    reply_cost_bytes: int = 0
    """The bytes that the reply to this write is expected to have at most; 0 for a read."""
    written_namespace: int = NO_NAMESPACE
    """The leader sets it when it queues a write. The submitter does so for a `CommitPart`, which names no namespace."""
    retry_until_ns: int = 0
    """Until this time the node looks for a leader and retries by itself. Afterwards the caller gets the error."""
    shard_time_ms: int = 0
    """The shard time at which a read checks keys for expiry, or 0 if it is not chosen yet.

    A follower uses the time that the leader sent with the read index. A leader chooses the time when it first makes the
    read wait for a log entry. With a newer time at each attempt, the read might have to wait again and again.

    For a proposed `KeepAlive`, it is the time of its log entry.
    """
    replica: ReplicaId = NO_REPLICA
    """The replica on this node in whose queues the request waits, or `NO_REPLICA`."""
    started: bool = False
    """Whether the request was proposed, read or forwarded to another node. From then on a write may take effect even if
    it fails here.
    """
    replied: bool = False
    """Whether the request has got its one reply. Queues that still hold it skip it."""

    def returns_values(self) -> bool:
        """Returns whether the result of this submitted write may be large, because it holds stored values."""
        return self.reply_cost_bytes > LOCK_VALUE_BYTES_MAX


def written_namespace(operation: Operation) -> int:
    """Returns the namespace in which a client's write or a load changes keys, or `NO_NAMESPACE` for any other operation."""
    if isinstance(operation, (KeyOperation, PutMany, OptimisticCommit, Transaction, DeleteMany, LoadRecords)):
        return operation.namespace
    return NO_NAMESPACE


AGE_UNKNOWN_MS = 0xFFFF_FFFF
"""The age of a replica that has not caught up since its node started. It equals 50 days, so any limit rejects it."""


@dataclass(slots=True)
class Reply:
    """The outcome of one request: a result, or an error that says whether the request definitely had no effect."""

    token: Any
    """The `token` of the request that this reply belongs to."""
    result: Result | RaftCacheError
    shard: ShardId = ShardId(-1)
    index: Index = Index(0)
    """For a write, the index of its log entry. For a read, the last index that was applied when it was served."""
    age_ms: int = 0
    """For a stale read, the time since its replica last knew that it was caught up, or `AGE_UNKNOWN_MS`."""


def failure_of(reply: Reply) -> RaftCacheError | None:
    """Returns the error that a reply carries, or None if its operation succeeded."""
    result = reply.result
    if isinstance(result, RaftCacheError):
        return result
    if isinstance(result, Failure):
        return error_from_reason(result.reason, result.message, definite=True)
    return None


class ReplySink(Protocol):
    """Receives the replies to submitted requests."""

    def deliver(self, replies: list[Reply]) -> None:
        """Takes all replies for this sink that one turn has produced. It is called on the event loop."""


class CallbackSink:
    """A `ReplySink` for a single request, which passes the reply to a callback."""

    __slots__ = ("_callback",)

    def __init__(self, callback: Callable[[Reply], None]) -> None:
        self._callback = callback

    def deliver(self, replies: list[Reply]) -> None:
        (reply,) = replies
        self._callback(reply)


class Submitter(Protocol):
    """Accepts requests for any shard. This is all that a gateway sees of its node."""

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None:
        """Starts the requests and returns at once. Each gets exactly one reply through `sink`, also if it fails."""


STATE_VERSION_MIN: Final = (0, 0, 0)


def state_version(reply: Reply) -> tuple[int, int, int]:
    """Returns the version of the state that a successful `Get` or `TimeToLive` has seen. A slot's versions only rise.

    The children of a split have higher ids than their parent. The index counts because an entry can make a key expire
    without a new revision, and the revision because reads are also served between the commands of one entry.
    """
    result = reply.result
    assert isinstance(result, GetResult), f"{type(result).__name__} is not the result of a read"
    return reply.shard, reply.index, result.revision


def response_full_error() -> ResponseFull:
    """Returns the error for a forwarded read that is skipped because the response has no space for its result."""
    return ResponseFull("the replies did not fit into one message between nodes")
