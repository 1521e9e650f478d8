"""The order of operations within one stream or batch: those on one slot take effect in the order in which they came.

    admit ──► ready (handed to the node)      another operation on the slot is in flight, and could be overtaken
         └──► waiting, by slot ──► ready      ... until that one is answered

Rules of this file:
- pure: requests in, requests out. The owner hands `take_ready()` to the node and reports each answer by `on_reply`;
- reads of one slot run side by side, and so do writes; a read waits for the writes before it, and a write for the reads
  before it. A linearizable read would else be free to see the state before a write that is still in flight;
- writes side by side are kept in order by the log, as long as the node does not try one of them again by itself:
  they carry `ordered`, which forbids it that. A write that is alone on its slot stays free to be tried again, which hides
  a change of leaders from the caller; writes that come while it is in flight wait for its answer.

By slot and not by key: a transaction has several keys but one slot, and 16,384 lanes make chance meetings rare.
"""

from collections import deque
from dataclasses import dataclass, field

from raftcache.ids import Slot
from raftcache.shard.request import Request


@dataclass(slots=True)
class _SlotQueue:
    """The requests of one slot."""

    writes: bool
    """What is in flight: writes, or reads."""
    in_flight: int
    """Handed out and not answered. Invariant: at least 1."""
    unordered_write: Request | None
    """The single write in flight, if it is not `ordered`."""
    round: int
    """The round of `take_ready` that `unordered_write` belongs to."""
    waiting: deque[Request] = field(default_factory=deque)
    """In their order."""


class SlotSequencer:
    """The lanes of one stream."""

    __slots__ = ("_queues", "_ready", "_round")

    def __init__(self) -> None:
        self._queues: dict[Slot, _SlotQueue] = {}
        self._ready: list[Request] = []
        self._round = 0

    def admit(self, request: Request) -> None:
        """Takes the stream's next request."""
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
                # Not handed out yet, so it is not too late to say that its order counts.
                queue.unordered_write.ordered = True
                queue.unordered_write = None
            request.ordered = True
        queue.in_flight += 1
        self._ready.append(request)

    def on_reply(self, slot: Slot) -> None:
        """One request of `slot` was answered; those that waited for it may become ready."""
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
        """What the node may have now, in order; empties the list."""
        ready, self._ready = self._ready, []
        self._round += 1
        return ready

    def drop_waiting(self) -> None:
        """Drops everything that was not handed out: the stream is over."""
        self._ready = []
        for queue in self._queues.values():
            queue.waiting.clear()
