"""Orders the operations of one stream or batch: those on the same slot take effect in the order in which they arrived.

    admit ──► ready (for the node)            an operation on the slot is in flight, and could be overtaken
         └──► waiting, by slot ──► ready      ... until that one has its reply

Rules of this file:
- It is pure: requests go in and come out. The owner submits `take_ready()` to the node, and reports each reply by
  `on_reply`, including those of `take_refusals()`.
- Reads of one slot run concurrently, and so do writes. But a read waits for the writes before it, and a write for the
  reads before it. Otherwise a linearizable read could miss a write that is still in flight.
- Concurrent reads may overtake each other, as when one goes to the leader or waits for a log entry. A result that comes
  early, or is older than an accepted one, is discarded with all later ones, and those reads are sent again (Go-Back-N).
  An error is final. So is the result of a stale read, unless a redirect or a retry has made that read linearizable.
- The log keeps concurrent writes in order, unless the node retries one of them by itself. So they are marked `ordered`,
  which forbids that. A write that is alone on its slot may still be retried, which hides a change of leaders from the
  caller; writes that arrive meanwhile wait for its reply.
- Concurrent writes all go to one shard, so that none reaches a new shard while an earlier one waits at the shard that is
  being split. They also leave together, so that none reaches a new leader while an earlier one is at the old leader.
- Writes that a closed shard or a former leader refuses are sent again, in order. The first goes alone, because the node
  then keeps it until it knows where to go. If a later write may have taken effect, the refusal is final instead.
- A write in a session goes to the session's shard, and only its client can repeat it elsewhere. So it never runs
  concurrently with a write that has no session. The shard keeps the order of such repeats (`SessionStamp.after`).

The order is by slot, not by key, because a transaction has several keys but one slot. With 16,384 slots, unrelated keys
rarely wait for each other. A pinned namespace has one slot, so all its operations take effect in order, as in one
Redis.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftcache.errors import NotLeader, RaftCacheError, Unavailable, WrongShard
from raftcache.model.ids import ShardId, Slot
from raftcache.shard.request import STATE_VERSION_MIN, Consistency, Reply, Request, state_version

_READ: Final = 0
_WRITE: Final = 1
_SESSION_WRITE: Final = 2
_UNLIMITED: Final = 1 << 30


class _ConcurrentRequests:
    """Requests of one kind that run concurrently on one slot."""

    def __init__(self) -> None:
        self.requests: OrderedDict[object, Request] = OrderedDict()
        """The requests that may have to be repeated, by token, in order of arrival."""
        self.must_repeat = False
        """Whether any reply was not final."""

    def add(self, request: Request) -> None:
        """Adds the next request, and sets its `pipelined` or `ordered` flag."""
        raise NotImplementedError

    def accept(self, reply: Reply) -> bool:
        """Returns whether `reply` is final. Otherwise its request stays in `requests`."""
        raise NotImplementedError

    def take_overtaken(self) -> list[Reply]:
        """Returns the refusals that are final because a later write may have taken effect. All replies must be in."""
        return []


class _ConcurrentReads(_ConcurrentRequests):
    """Reads whose results count only if they arrive in order, and none is older than the one before."""

    def __init__(self) -> None:
        super().__init__()
        self._version = STATE_VERSION_MIN
        """The highest `state_version` of a final reply."""

    def add(self, request: Request) -> None:
        request.pipelined = bool(self.requests)
        self.requests[request.token] = request

    def accept(self, reply: Reply) -> bool:
        if not isinstance(reply.result, RaftCacheError):
            read, version = self.requests[reply.token], state_version(reply)
            is_older = version < self._version
            # Keeping an early result until it can be compared would take memory that no limit counts.
            is_early = next(iter(self.requests)) is not read.token
            if (is_older or is_early) and read.consistency is not Consistency.STALE:
                return False
            if not is_older:
                self._version = version
        del self.requests[reply.token]
        return True


class _ConcurrentWrites(_ConcurrentRequests):
    """Writes that are marked `ordered`. If `shard` is given, they all go there, and are repeated after its split. With
    `awaits_leader` they are also repeated after a change of its leader.
    """

    def __init__(self, shard: ShardId | None, *, awaits_leader: bool) -> None:
        super().__init__()
        self._shard = shard
        self._awaits_leader = awaits_leader
        self._positions: dict[object, int] = {}
        self._last_effect = -1
        """The position of the last write that the shard may have executed."""
        self._refusals: list[Reply] = []

    def add(self, request: Request) -> None:
        request.ordered = True
        if self._shard is not None:
            request.shard = self._shard
            self._positions[request.token] = len(self._positions)
            self.requests[request.token] = request

    def accept(self, reply: Reply) -> bool:
        if self._shard is None:
            return True
        result, position = reply.result, self._positions[reply.token]
        if not (isinstance(result, RaftCacheError) and result.definite and result.retryable):
            self._last_effect = max(self._last_effect, position)
        elif isinstance(result, WrongShard):
            return False  # A closed shard accepts none of the later writes either.
        elif self._awaits_leader and isinstance(result, (NotLeader, Unavailable)) and position > self._last_effect:
            self._refusals.append(reply)
            return False
        del self.requests[reply.token]
        return True

    def take_overtaken(self) -> list[Reply]:
        refusals, self._refusals = self._refusals, []
        return [each for each in refusals if self._positions[each.token] < self._last_effect]


@dataclass(slots=True)
class _SlotQueue:
    """The requests of one stream on one slot: how many are in flight, and those that wait for them."""

    kind: int
    """What the requests in flight are: `_READ`, `_WRITE` or `_SESSION_WRITE`."""
    in_flight: int
    """The number of requests that were released to the node and have no reply yet. Invariant: it is at least 1."""
    lone: Request | None
    """The request in flight, until another one joins it. A lone write is not marked `ordered`, so the node may retry it."""
    round: int
    """The sequencer's count of `take_ready` calls when `lone` became ready. If the count has grown since, the
    request is already submitted, and it is too late to mark it `ordered`.
    """
    waiting: deque[Request] = field(default_factory=deque)
    """The requests that wait for those in flight, in order of arrival."""
    concurrent: _ConcurrentRequests | None = None
    """The requests that run concurrently, or None while `lone` is set."""
    read_window: int = _UNLIMITED
    """The most reads in flight. It is halved when reads must be repeated once more, and each final reply adds one. That
    keeps the total work linear. A first repeat usually succeeds, because it finds its pages loaded and renews no TTL.
    """
    repeated_reads: int = 0
    """About how many repeated reads have no final reply yet. While there are any, a repeat shrinks `read_window`."""
    has_leader: bool = True
    """Whether a leader is assumed. If a lone request finds none, refusals are final until the next result."""


class SlotSequencer:
    """Keeps the requests of a stream or batch in order on each slot, by holding them back or repeating them.

    A request is *ready* once it may be submitted to the node. Concurrent writes are marked `ordered`, which forbids the
    node to retry them.
    """

    __slots__ = ("_queues", "_ready", "_refusals", "_round", "_slot_owners")

    def __init__(self, slot_owners: Callable[[], Sequence[ShardId]]) -> None:
        """`slot_owners` returns the shard that owns each slot, or -1."""
        self._slot_owners = slot_owners
        self._queues: dict[Slot, _SlotQueue] = {}
        self._ready: list[Request] = []
        self._refusals: list[Reply] = []
        self._round = 0

    def admit(self, request: Request) -> None:
        """Accepts the next request, whose token must be unique."""
        kind = _kind_of(request)
        queue = self._queues.get(request.slot)
        if queue is None:
            self._queues[request.slot] = _SlotQueue(kind, 1, request, self._round)
            self._ready.append(request)
            return
        if not queue.waiting and self._can_join(queue, kind):
            self._join(queue, request)
        else:
            queue.waiting.append(request)

    def on_reply(self, slot: Slot, reply: Reply) -> bool:
        """Records the reply to one request on `slot`. Once none is in flight, the next reads or writes become ready.

        Returns True if the reply is final. Otherwise the request will be sent again: it is a read whose result is
        out of order, or a write whose shard or leader has changed. The latter may come from `take_refusals` instead.
        """
        queue = self._queues[slot]
        queue.in_flight -= 1
        assert queue.in_flight >= 0, f"slot {slot} has {queue.in_flight} requests in flight"
        is_final = True
        if not isinstance(reply.result, RaftCacheError):
            queue.has_leader = True
        elif queue.concurrent is None:
            queue.has_leader = not isinstance(reply.result, (NotLeader, Unavailable))
        if queue.concurrent is None or queue.concurrent.accept(reply):
            queue.read_window += 1
            queue.repeated_reads = max(0, queue.repeated_reads - 1)
        else:
            queue.concurrent.must_repeat, is_final = True, False
        if not queue.in_flight:
            self._release_next(slot, queue)
        return is_final

    def _release_next(self, slot: Slot, queue: _SlotQueue) -> None:
        """Makes the next requests on an idle `slot` ready. Those that must be repeated go first."""
        concurrent, goes_alone = queue.concurrent, False
        if concurrent is not None and concurrent.must_repeat:
            if overtaken := concurrent.take_overtaken():
                queue.in_flight = len(overtaken)
                self._refusals += overtaken
                return
            queue.waiting.extendleft([_new_attempt(each) for each in reversed(concurrent.requests.values())])
            if queue.kind == _READ:
                if queue.repeated_reads:
                    queue.read_window = (len(concurrent.requests) + 1) // 2
                queue.repeated_reads = max(queue.repeated_reads, len(concurrent.requests))
            else:
                goes_alone = True
        if not queue.waiting:
            del self._queues[slot]
            return
        first = queue.waiting.popleft()
        queue.kind, queue.in_flight, queue.round = _kind_of(first), 1, self._round
        queue.lone, queue.concurrent = first, None
        self._ready.append(first)
        while queue.waiting and not goes_alone and self._can_join(queue, _kind_of(queue.waiting[0])):
            self._join(queue, queue.waiting.popleft())

    def _can_join(self, queue: _SlotQueue, kind: int) -> bool:
        """Returns whether a request of `kind` may run alongside the requests in flight on its slot."""
        if kind != queue.kind or (queue.concurrent is not None and queue.concurrent.must_repeat):
            return False
        if kind == _READ:
            return queue.in_flight < queue.read_window
        return queue.round == self._round or (kind == _SESSION_WRITE and queue.lone is None)

    def _join(self, queue: _SlotQueue, request: Request) -> None:
        """Lets `request` run alongside the requests in flight on its slot."""
        if queue.concurrent is None:
            assert queue.lone is not None
            if queue.kind == _READ:
                queue.concurrent = _ConcurrentReads()
            else:
                owner = self._slot_owners()[request.slot] if queue.kind == _WRITE else -1
                shard = ShardId(owner) if owner >= 0 else None
                # A batch with an idempotency key is repeated by its client.
                awaits_leader = queue.has_leader and request.idempotency is None
                queue.concurrent = _ConcurrentWrites(shard, awaits_leader=awaits_leader)
            queue.concurrent.add(queue.lone)
            queue.lone = None
        queue.concurrent.add(request)
        queue.in_flight += 1
        self._ready.append(request)

    def take_ready(self) -> list[Request]:
        """Removes and returns the requests that may be submitted to the node now, in order."""
        ready, self._ready = self._ready, []
        self._round += 1
        return ready

    def take_refusals(self) -> list[Reply]:
        """Removes and returns the refusals of writes that cannot be repeated after all."""
        refusals, self._refusals = self._refusals, []
        return refusals

    def drop_waiting(self) -> None:
        """Drops all requests that `take_ready` has not returned yet. It is called when the stream has ended."""
        self._ready = []
        for queue in self._queues.values():
            queue.waiting.clear()


def _kind_of(request: Request) -> int:
    if not request.operation.writes():
        return _READ
    return _WRITE if request.stamp is None else _SESSION_WRITE


def _new_attempt(request: Request) -> Request:
    """Returns the retry of a linearizable request without a session. It goes to the slot's current owner."""
    return Request(
        request.token,
        request.operation,
        request.slot,
        request.deadline_ns,
        repeated=not request.operation.writes(),
        namespaces_epoch=request.namespaces_epoch,
        idempotency=request.idempotency,
        traceparent=request.traceparent,
    )
