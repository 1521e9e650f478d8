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

The order is by slot, not by key, because a transaction has several keys but one slot. With 16,384 slots, unrelated keys
rarely wait for each other. A pinned namespace has one slot, so all its operations take effect in order, as in one
Redis.
"""

from collections import deque
from dataclasses import dataclass, field

from raftcache.ids import Slot
from raftcache.shard.request import Request


@dataclass(slots=True)
class _SlotQueue:
    """The requests of one stream on one slot: how many are in flight, and those that wait for them."""

    writes: bool
    """Whether the requests in flight are writes. If not, they are reads."""
    in_flight: int
    """The number of requests that were released to the node and have no reply yet. Invariant: it is at least 1."""
    unordered_write: Request | None
    """The only write in flight, if it is not marked `ordered` and the node may thus retry it. Otherwise None."""
    round: int
    """The number of `take_ready` calls made before `unordered_write` became ready. Once there was another, the node has
    that write, and it can no longer be marked `ordered`.
    """
    waiting: deque[Request] = field(default_factory=deque)
    """The requests that wait for those in flight, in order of arrival."""


class SlotSequencer:
    """Holds back the requests of one stream or batch as needed, so that those on the same slot take effect in their
    order of arrival.
    """

    __slots__ = ("_queues", "_ready", "_round")

    def __init__(self) -> None:
        self._queues: dict[Slot, _SlotQueue] = {}
        self._ready: list[Request] = []
        self._round = 0

    def admit(self, request: Request) -> None:
        """Accepts the next request. It becomes ready at once, unless it could overtake an earlier request on its
        slot.
        """
        writes = request.operation.writes()
        queue = self._queues.get(request.slot)
        if queue is None:
            self._queues[request.slot] = _SlotQueue(writes, 1, request if writes else None, self._round)
            self._ready.append(request)
            return
        unordered_submitted = queue.unordered_write is not None and queue.round != self._round
        if queue.waiting or queue.writes != writes or unordered_submitted:
            queue.waiting.append(request)
            return
        if writes:
            if queue.unordered_write is not None:
                # The node does not have it yet, so it can still be marked as ordered.
                queue.unordered_write.ordered = True
                queue.unordered_write = None
            request.ordered = True
        queue.in_flight += 1
        self._ready.append(request)

    def on_reply(self, slot: Slot) -> None:
        """Records that one request on `slot` has its reply. If it was the last in flight, the next waiting reads or
        writes become ready.
        """
        queue = self._queues[slot]
        queue.in_flight -= 1
        assert queue.in_flight >= 0, f"slot {slot} has {queue.in_flight} requests in flight"
        if queue.in_flight:
            return
        if not queue.waiting:
            del self._queues[slot]
            return
        first = queue.waiting.popleft()
        writes = first.operation.writes()
        queue.writes, queue.in_flight, queue.round = writes, 1, self._round
        queue.unordered_write = first if writes else None
        self._ready.append(first)
        while queue.waiting and queue.waiting[0].operation.writes() == writes:
            request = queue.waiting.popleft()
            if writes:
                first.ordered = request.ordered = True
                queue.unordered_write = None
            queue.in_flight += 1
            self._ready.append(request)

    def take_ready(self) -> list[Request]:
        """Removes and returns the requests that may be submitted to the node now, in order."""
        ready, self._ready = self._ready, []
        self._round += 1
        return ready

    def drop_waiting(self) -> None:
        """Drops all requests that were not taken for the node yet, because the stream has ended."""
        self._ready = []
        for queue in self._queues.values():
            queue.waiting.clear()
