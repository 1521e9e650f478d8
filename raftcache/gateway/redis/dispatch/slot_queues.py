"""Keeps the order of one connection's commands: within a slot of a database, they take effect in the order in which they
were sent.

Rules of this file:
- Each slot of each database has at most one request in flight. So no later command overtakes a retry, whatever happens
  to leaders, and no read sees older data than the read before it.
- The requests that have queued up meanwhile are merged and sent as one. If that is refused, its parts run in smaller
  groups and then one by one, so that each gets the reply that it would have got alone.
- A pinned database is one slot, `WHOLE_DATABASE`. The commands that arrive together are merged from the first one on,
  so that a pipeline takes one round trip.
- While a pinned database has requests here, no other database has any, because `starting.py` makes their commands wait.

Caveat: the slots of sharded databases run concurrently, as in a Redis Cluster. Other clients may see a pipeline's writes
to them in another order. `redis.strict_order` prevents that, at the cost of a round trip per command.
"""

from bisect import bisect_left
from collections import defaultdict, deque
from typing import Final

from raftcache.errors import DeadlineExpired, RaftCacheError, ScriptKilled
from raftcache.gateway.redis.dispatch.dispatcher import Dispatcher
from raftcache.gateway.redis.dispatch.merging import MergedRequest
from raftcache.gateway.redis.dispatch.senders import LEADER_CALL_SENDER, MergedPuts
from raftcache.gateway.redis.dispatch.slot_request import RequestOwner, SlotRequest
from raftcache.redis.runtime.command_table import WHOLE_DATABASE

IN_FLIGHT_MAX: Final = 128
"""The most commands, and slot requests, that a connection has in flight, except cheap ones (`CHEAP_BYTES_MAX`)."""
MERGED_BYTES_MAX: Final = 1 << 20
"""The most memory of the commands that are merged into one request."""


class _PipelineRequest(MergedRequest):
    """Consecutive requests of one client for one slot."""

    def __init__(self, queues: "SlotQueues", parts: list[SlotRequest]) -> None:
        writes = any(part.writes for part in parts)
        sender = MergedPuts(parts) if writes and parts[0].fast_path is not None else LEADER_CALL_SENDER
        super().__init__(queues, parts, sender, writes=writes)
        self.is_bulk = len(parts) > IN_FLIGHT_MAX

    def on_messages(self, messages: list[bytes], positions: list[int] | None) -> None:
        """Passes each part its messages. Without `positions` the first part gets all."""
        start = commands = 0
        for part in self._parts:
            commands += len(part.commands)
            end = bisect_left(positions, commands) if positions else len(messages)
            if start < end:
                part.on_messages(messages[start:end], None)
            start = end

    def succeed(self, replies: list[bytes]) -> None:
        """Passes each part its replies, and requeues those that the leader has left out."""
        count = self._pass_replies(replies)
        if count < len(self._parts):
            self.owner.requeue(self._parts[count:], IN_FLIGHT_MAX)

    def fail(self, error: RaftCacheError) -> None:
        """Passes `error` to each part, or requeues the parts after a refusal that had no effect. A killed script is
        not run again.
        """
        if isinstance(error, ScriptKilled):
            killed = [part for part in self._parts for _ in part.commands][int(error.metadata["position"])]
            self.owner.requeue([part for part in self._parts if part is not killed], IN_FLIGHT_MAX)
            killed.fail(error)
            return
        if error.definite and not isinstance(error, DeadlineExpired):
            self.owner.requeue(self._parts, IN_FLIGHT_MAX if self.is_bulk else 1)
            return
        for part in self._parts:
            part.fail(error if part.writes else DeadlineExpired(error.message))


class SlotQueues(RequestOwner):
    """The queues of one connection, which pass one request per database and slot at a time to the dispatcher. A queue is
    identified by the `SlotRequest.slot_queue_key` of its requests.
    """

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._busy: set[int] = set()
        """The queues that have a *current* request: one that is in flight, or waits in `_overflow`."""
        self._waiting: dict[int, deque[SlotRequest]] = defaultdict(deque)
        """The requests of each queue that have not been sent, oldest first. Invariant: each key is busy or held."""
        self._held: list[int] = []
        """The queues of pinned databases that have no current request, and wait for `release`."""
        self._overflow: deque[SlotRequest] = deque()
        """The requests that are first in their queues, but wait because `IN_FLIGHT_MAX` others are in flight."""
        self._is_backed_up = False
        self._holding = False
        """Whether requests for pinned databases are held back until `release`, so that they can be merged."""

    def hold(self) -> None:
        """Makes the next requests for pinned databases wait until `release` is called, so that they can be merged."""
        self._holding = True

    def release(self, *, is_backed_up: bool) -> None:
        """Sends the requests that have waited since `hold`, unless an earlier one has not finished. While the client's
        replies are backed up, it holds the requests instead if cheap commands have made the pipeline deeper than
        `IN_FLIGHT_MAX`, because their replies could take too much memory.
        """
        self._holding, self._is_backed_up = False, is_backed_up
        if self._held:
            held, self._held = self._held, []
            for key in held:
                self._start_waiting(key)

    def add(self, request: SlotRequest) -> None:
        """Sends the connection's next request, or queues it if an earlier request for its slot has not finished."""
        key = request.slot_queue_key()
        if key in self._busy or (self._held and key in self._waiting):
            self._waiting[key].append(request)
        elif self._holding and request.slot == WHOLE_DATABASE:
            self._waiting[key].append(request)
            self._held.append(key)
        else:
            self._start(key, request)

    def requeue(self, requests: list[SlotRequest], merged_max: int) -> None:
        for request in reversed(requests):
            request.merged_max, request.read_index = merged_max, None
            self._waiting[request.slot_queue_key()].appendleft(request)

    def on_finished(self, request: SlotRequest) -> None:
        if self._overflow and len(self._busy) - len(self._overflow) <= IN_FLIGHT_MAX:
            self._dispatcher.send(self._overflow.popleft())
        key = request.slot_queue_key()
        self._busy.remove(key)
        if self._waiting and key in self._waiting:
            self._start_waiting(key)

    def _start_waiting(self, key: int) -> None:
        """Sends the first requests that wait in a queue, merged as far as possible, unless they must be held."""
        waiting = self._waiting[key]
        if self._must_hold(waiting[0]):
            self._held.append(key)
            return
        parts = [waiting.popleft()]
        if waiting:
            size, merged_max = parts[0].memory(), parts[0].merged_max
            while waiting:
                size, merged_max = size + waiting[0].memory(), min(merged_max, waiting[0].merged_max)
                if size > MERGED_BYTES_MAX or len(parts) >= merged_max:
                    break
                parts.append(waiting.popleft())
        if not waiting:
            del self._waiting[key]
        self._start(key, parts[0] if len(parts) == 1 else _PipelineRequest(self, parts))

    def _must_hold(self, first: SlotRequest) -> bool:
        """Returns whether the queue that begins with `first` must wait for the next `release`."""
        # A write that has a sequence number would hold up all clients of its session.
        if first.slot != WHOLE_DATABASE or first.delivery.session is not None:
            return False
        replies = first.client.replies
        if self._holding:
            return True
        return self._is_backed_up and replies.cheap_count > 0 and len(replies.pending) > IN_FLIGHT_MAX

    def _start(self, key: int, request: SlotRequest) -> None:
        self._busy.add(key)
        if len(self._busy) - len(self._overflow) > IN_FLIGHT_MAX:
            if self._overflow or not request.is_cheap:
                self._overflow.append(request)
                return
            request.is_bulk = True
        self._dispatcher.send(request)
