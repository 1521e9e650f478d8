"""Orders the operations of one stream or batch: those on the same slot take effect in the order in which they arrived.

    admit ──► ready (for the node)            an operation on the slot is in flight, and could be overtaken
         └──► waiting, by slot ──► ready      ... until that one has its reply

Rules of this file:
- It is pure: requests go in and come out. The owner submits `take_ready()` to the node, and reports each reply by
  `on_reply`.
- Reads of one slot run concurrently, and so do writes. But a read waits for the writes before it, and a write for the
  reads before it. Otherwise a linearizable read could miss a write that is still in flight.
- The log keeps concurrent writes in order, unless the node retries one of them by itself. So they are marked `ordered`,
  which forbids that. A write that is alone on its slot may still be retried, which hides a change of leaders from the
  caller; writes that arrive meanwhile wait for its reply.
- Concurrent writes all go to one shard, so that none reaches a new shard while an earlier one waits at the shard that is
  being split. Those that the closed shard refuses are sent again, in order. The first goes alone, because the node
  then keeps it until it knows the new shard.
- A write in a session goes to the session's shard, and only its client can repeat it elsewhere. So it never runs
  concurrently with a write that has no session.

The order is by slot, not by key, because a transaction has several keys but one slot. With 16,384 slots, unrelated keys
rarely wait for each other. A pinned namespace has one slot, so all its operations take effect in order, as in one
Redis.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftcache.errors import WrongShard
from raftcache.ids import ShardId, Slot
from raftcache.shard.request import Reply, Request

_READ: Final = 0
_WRITE: Final = 1
_SESSION_WRITE: Final = 2


class _BoundWrites:
    """Concurrent writes on one slot that all go to one fixed shard. If they were routed by slot, a split could let a
    later write overtake an earlier one.
    """

    __slots__ = ("is_refused", "requests", "shard")

    def __init__(self, shard: ShardId) -> None:
        self.shard = shard
        self.requests: dict[object, Request] = {}
        """The writes that are in flight or were refused with `WrongShard`, by token, in order of arrival."""
        self.is_refused = False
        """Whether the shard has refused one of the writes because a split has closed it."""


@dataclass(slots=True)
class _SlotQueue:
    """The requests of one stream on one slot: how many are in flight, and those that wait for them."""

    kind: int
    """What the requests in flight are: `_READ`, `_WRITE` or `_SESSION_WRITE`."""
    in_flight: int
    """The number of requests that were released to the node and have no reply yet. Invariant: it is at least 1."""
    unordered_write: Request | None
    """The write that is in flight alone and is not marked `ordered`, so that the node may retry it; or None."""
    round: int
    """The sequencer's count of `take_ready` calls when `unordered_write` became ready. If the count has grown since,
    the write is already submitted, and it is too late to mark it `ordered`.
    """
    waiting: deque[Request] = field(default_factory=deque)
    """The requests that wait for those in flight, in order of arrival."""
    bound: _BoundWrites | None = None
    """The writes in flight and their shard, if they are marked `ordered` and have no session. Otherwise None."""


class SlotSequencer:
    """Holds back each request of a stream or batch while it could overtake an earlier one on its slot.

    A request is *ready* once it may be submitted to the node. Concurrent writes are marked `ordered`, which forbids the
    node to retry them.
    """

    __slots__ = ("_queues", "_ready", "_round", "_slot_owners")

    def __init__(self, slot_owners: Callable[[], Sequence[ShardId]]) -> None:
        """`slot_owners` returns the shard that owns each slot, or -1."""
        self._slot_owners = slot_owners
        self._queues: dict[Slot, _SlotQueue] = {}
        self._ready: list[Request] = []
        self._round = 0

    def admit(self, request: Request) -> None:
        """Accepts the next request, whose token must be unique."""
        kind = _kind_of(request)
        queue = self._queues.get(request.slot)
        if queue is None:
            self._queues[request.slot] = _SlotQueue(kind, 1, None if kind == _READ else request, self._round)
            self._ready.append(request)
            return
        unordered_submitted = queue.unordered_write is not None and queue.round != self._round
        shard_is_closed = queue.bound is not None and queue.bound.is_refused
        if queue.waiting or queue.kind != kind or unordered_submitted or shard_is_closed:
            queue.waiting.append(request)
        else:
            self._join(queue, request)

    def on_reply(self, slot: Slot, reply: Reply) -> bool:
        """Records the reply to one request on `slot`. Once none is in flight, the next reads or writes become ready.

        Returns True if the reply is final. False means that a split has moved the slot, and the write will be retried.
        """
        queue = self._queues[slot]
        queue.in_flight -= 1
        assert queue.in_flight >= 0, f"slot {slot} has {queue.in_flight} requests in flight"
        bound, is_final = queue.bound, True
        if bound is not None:
            if isinstance(reply.result, WrongShard):
                bound.is_refused, is_final = True, False
            else:
                del bound.requests[reply.token]
        if not queue.in_flight:
            self._release_next(slot, queue)
        return is_final

    def _release_next(self, slot: Slot, queue: _SlotQueue) -> None:
        """Makes the next requests on an idle `slot` ready. Writes that a closed shard has refused go first."""
        refused = [] if queue.bound is None else [_new_attempt(each) for each in queue.bound.requests.values()]
        queue.waiting.extendleft(reversed(refused))
        if not queue.waiting:
            del self._queues[slot]
            return
        first = queue.waiting.popleft()
        queue.kind, queue.in_flight, queue.round, queue.bound = _kind_of(first), 1, self._round, None
        queue.unordered_write = None if queue.kind == _READ else first
        self._ready.append(first)
        while queue.waiting and not refused and _kind_of(queue.waiting[0]) == queue.kind:
            self._join(queue, queue.waiting.popleft())

    def _join(self, queue: _SlotQueue, request: Request) -> None:
        """Lets `request` run alongside the requests in flight on its slot. A read is marked `pipelined`, and all
        writes `ordered`.
        """
        if queue.kind == _READ:
            request.pipelined = True
        else:
            first = queue.unordered_write
            if first is not None:
                # The node does not have it yet, so it can still be marked as ordered.
                queue.unordered_write = None
                if queue.kind == _WRITE and (owner := self._slot_owners()[request.slot]) >= 0:
                    queue.bound = _BoundWrites(owner)
                _mark_ordered(first, queue.bound)
            _mark_ordered(request, queue.bound)
        queue.in_flight += 1
        self._ready.append(request)

    def take_ready(self) -> list[Request]:
        """Removes and returns the requests that may be submitted to the node now, in order."""
        ready, self._ready = self._ready, []
        self._round += 1
        return ready

    def drop_waiting(self) -> None:
        """Drops all requests that `take_ready` has not returned yet. It is called when the stream has ended."""
        self._ready = []
        for queue in self._queues.values():
            queue.waiting.clear()


def _kind_of(request: Request) -> int:
    """Returns whether the request is a `_READ`, a `_WRITE` without a session, or a `_SESSION_WRITE`."""
    if not request.operation.writes():
        return _READ
    return _WRITE if request.stamp is None else _SESSION_WRITE


def _mark_ordered(write: Request, bound: _BoundWrites | None) -> None:
    """Forbids the node to retry `write`. If `bound` is given, it also addresses the write to `bound.shard`."""
    write.ordered = True
    if bound is not None:
        write.shard = bound.shard
        bound.requests[write.token] = write


def _new_attempt(refused: Request) -> Request:
    """Returns the retry of a write that a closed shard has refused. The retry goes to the slot's current owner. The
    write must not belong to a session.
    """
    return Request(
        refused.token,
        refused.operation,
        refused.slot,
        refused.deadline_ns,
        namespaces_epoch=refused.namespaces_epoch,
        traceparent=refused.traceparent,
    )
