"""What a front hands to the node and what it gets back: lists of requests, lists of replies, nothing per operation.

Rules of this file:
- plain data; a front never sees a replica, a log or a shard map's inside;
- `submit` is synchronous and cheap, and never raises for an operating error: every request gets exactly one reply,
  now or later, through the sink it was submitted with;
- times are monotonic nanoseconds of the node's clock.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Protocol

from raftcache.errors import RaftCacheError
from raftcache.ids import NO_REPLICA, Index, ReplicaId, ShardId, Slot
from raftcache.statemachine.operations import Operation, Result, SessionStamp
from raftcache.telemetry.tracing import Span


class Consistency(IntEnum):
    """How fresh a read must be."""

    LINEARIZABLE = 0
    """ReadIndex through the leader; the default."""
    STALE = 1
    """This node's own replica, if it has one (else the nearest one's), with applied index and age in the reply."""


@dataclass(slots=True, eq=False)
class ResponseBudget:
    """What may still be read for one answer to another node, shared by all requests of that answer."""

    bytes_left: int
    is_congested: Callable[[], bool]
    """Whether too many answers wait for that node to take them."""

    @property
    def has_space(self) -> bool:
        return self.bytes_left > 0 and not self.is_congested()


@dataclass(slots=True, eq=False)
class Latch:
    """Keys of one slot that other writes leave alone for a moment; see `latches`."""

    keys: set[bytes]
    deadline_ns: int


@dataclass(slots=True, eq=False)
class Request:
    """One operation on its way to a shard. The front fills it up to `span`, the node the rest."""

    token: Any
    """The front's own; returned untouched in the reply."""
    operation: Operation
    slot: Slot
    """-1 where the request names a `shard` instead (sessions, per-shard scans)."""
    deadline_ns: int
    """The request is answered by then, or a tick later. Its front may lower it to give the request up."""
    shard: ShardId | None = None
    stamp: SessionStamp | None = None
    """Of a `PutMany`: of its first put; the others have the numbers after it."""
    consistency: Consistency = Consistency.LINEARIZABLE
    local_only: bool = False
    """Served by a replica of this node or refused, but never sent on: it came from another node, or belongs to this one."""
    ordered: bool = False
    """Part of a stream whose order counts: the node does not try it again by itself, which could overtake."""
    response_budget: ResponseBudget | None = None
    """Of what came from another node: where none is left a read is not done, and is asked for again."""
    latch: Latch | None = None
    """Counts only for a write that is `local_only`."""
    traceparent: str = ""
    """The W3C trace context of the caller's span, or of the span at the node that forwarded it; empty if there is none."""
    span: Span | None = None
    """The request's span at this node, or None if it is not traced."""
    cost_bytes: int = 0
    """Bytes it holds in memory, roughly."""
    reply_cost_bytes: int = 0
    """Bytes that the reply to a write may hold."""
    retry_until_ns: int = 0
    """Until when the node looks for a leader by itself."""
    shard_time_ms: int = 0
    """Of a read that was held: the shard time at its first attempt. Later attempts go by it, so that they come to an end."""
    replica: ReplicaId = NO_REPLICA
    """The replica of this node at which it waits, if it does."""
    started: bool = False
    """It was proposed, read, or sent to another node. From then on a write may take effect."""
    replied: bool = False
    """Queues skip it."""


AGE_UNKNOWN_MS = 0xFFFF_FFFF
"""The age of a state that was not level with a leader since its node started. 50 days: whoever wants young answers refuses it."""


@dataclass(slots=True)
class Reply:
    """The answer to one request: a result, or an error that says whether it is definite."""

    token: Any
    result: Result | RaftCacheError
    shard: ShardId = ShardId(-1)
    index: Index = Index(0)
    """Of a write: its place in the log. Of a read: the last entry that was applied when it was done."""
    age_ms: int = 0
    """Of a stale read: the time since this replica last knew itself level with a leader, or `AGE_UNKNOWN_MS`."""
    steps: int = 0
    """Of a read that this node has done: how many steps of the entry after `index` were applied. Two reads have seen the same state only
    if they agree in `index` and in this."""


class ReplySink(Protocol):
    """Where replies go; called on the loop, with as many replies as one turn produced."""

    def deliver(self, replies: list[Reply]) -> None: ...


class CallbackSink:
    """A sink for one request: hands its reply to a function."""

    __slots__ = ("_callback",)

    def __init__(self, callback: Callable[[Reply], None]) -> None:
        self._callback = callback

    def deliver(self, replies: list[Reply]) -> None:
        """See `ReplySink`."""
        (reply,) = replies
        self._callback(reply)


class Submitter(Protocol):
    """The node as a front sees it."""

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None: ...
