"""The queues in which writes wait for a sequence number of a session.

A session refuses writes that are too far ahead of its oldest unacknowledged one, or while it keeps
`limits.session_reply_bytes_max` of replies. So that nobody waits for the slow writes of another, each user has queues of
its own for each database and shard. There are three, each with its own session:

- `small` is for writes whose replies are always small, such as SET and INCR. Its session never fills.
- `bulk` is for such writes in deep pipelines, which take most of a session's sequence numbers.
- `large` is for all other writes. The larger their recent replies were, the fewer of them are in flight at once,
  down to one.

In each, writes leave in the order in which they started. The short writes that leave together share a leader call and its
sequence number (see `merging`).
"""

from bisect import insort
from collections import deque
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.gateway.redis.dispatch.merging import WriteCombiner
from raftcache.gateway.redis.dispatch.slot_request import GatewaySession, SenderContext, SlotRequest
from raftcache.model.ids import ShardId

SMALL_REPLY_BYTES_MAX: Final = 64
"""A write has a `small_reply` if it can never return more than this many bytes. Any integer fits."""
IN_FLIGHT_BYTES_MAX: Final = 4 << 20
"""A queue stops sending writes while it has this many bytes in flight, enough for several full log entries. Further
writes wait in the queue, where they can still be refused without having taken effect.
"""
LARGE_IN_FLIGHT_MAX: Final = 512
"""The most writes without a `small_reply` in flight. Each may be an RPC, and two nodes allow 1,024 between them."""


class WriteQueue:
    """The writes to one shard that wait for a sequence number from the gateway's session, which they need to be sent."""

    def __init__(self, context: SenderContext, shard: ShardId, limits: LimitsSection) -> None:
        self.shard = shard
        self.session: GatewaySession | None = None
        self.opening = False
        """Whether a request for a new session is in flight."""
        self.waiting: deque[SlotRequest] = deque()
        """The writes without a sequence number, oldest first."""
        self.combiner = WriteCombiner(context)
        self._limits = limits
        self._reply_bytes = 0
        """The size that the next reply is expected to have: the largest recent one."""

    def add(self, request: SlotRequest) -> None:
        """Queues a write in the order of deadlines, so that a retried write gets its old place."""
        if self.waiting and request.deadline_ns < self.waiting[-1].deadline_ns:
            insort(self.waiting, request, key=_deadline_ns)
        else:
            self.waiting.append(request)

    def pop_next(self, session: GatewaySession) -> SlotRequest | None:
        """Removes the oldest write, to be numbered. Returns None if none waits, or `session` has too much in flight."""
        unacknowledged, limits = session.next_sequence - session.first_unacked, self._limits
        if (
            not self.waiting
            or (unacknowledged and unacknowledged + self.waiting[0].sender.sequence_count() > limits.session_window)
            or (unacknowledged + session.added_writes) * self._reply_bytes >= limits.session_reply_bytes_max
            or session.in_flight_bytes >= IN_FLIGHT_BYTES_MAX
            or (unacknowledged >= LARGE_IN_FLIGHT_MAX and not self.waiting[0].delivery.small_reply)
        ):
            return None
        return self.waiting.popleft()

    def record_reply_size(self, size: int) -> None:
        """Updates the expected reply size. A larger `size` raises it at once; it decays over about 100 small replies."""
        self._reply_bytes = max(size, self._reply_bytes * 15 // 16)


def _deadline_ns(request: SlotRequest) -> int:
    return request.deadline_ns
