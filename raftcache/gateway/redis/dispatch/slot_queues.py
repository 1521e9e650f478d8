"""The order of one connection's work: within a slot it takes effect in the order in which it came.

Rules of this file:
- a slot has one work in flight. So no retry is overtaken, whatever happens to leaders; nor does a read see less than the one before;
- what has queued up behind goes as one job: a pipeline on one key costs a log entry per `IN_FLIGHT_MAX` commands. If that job is
  refused, its parts run one by one, and each gets the reply that it would have got alone.

Caveat: different slots run side by side, as in a Redis Cluster. Others may see a pipeline's writes to them in another order.
`redis.strict_order` avoids that, at a round trip per command.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from raftcache.errors import DeadlineExpired, RaftCacheError
from raftcache.gateway.redis.dispatch.slot_request import SlotRequest
from raftcache.ids import Slot
from raftcache.shard.request import Consistency

if TYPE_CHECKING:
    from raftcache.gateway.redis.dispatch.dispatcher import Dispatcher

IN_FLIGHT_MAX: Final = 128
"""Of one connection. Replies of 1 MiB each then take half of the default `limits.in_flight_bytes_max`."""


class _MergedRequest(SlotRequest):
    """Successive works of one slot."""

    def __init__(self, parts: list[SlotRequest]) -> None:
        commands = [command for part in parts for command in part.commands]
        super().__init__(parts[0].client, parts[0].slot, commands, None, writes=any(part.writes for part in parts))
        self.merged = True
        self.parts = parts

    def succeed(self, replies: list[bytes]) -> None:
        at = 0
        for part in self.parts:
            part.succeed(replies[at : at + len(part.commands)])
            at += len(part.commands)

    def fail(self, error: RaftCacheError) -> None:
        if error.definite and not isinstance(error, DeadlineExpired):
            self.client.slot_queues.requeue_unmerged(self.parts)
            return
        for part in self.parts:
            part.fail(error if part.writes else DeadlineExpired(error.message))


class SlotQueues:
    """See the module."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._busy: set[Slot] = set()
        """A work has its turn there. Those beyond `IN_FLIGHT_MAX` are in `_overflow`."""
        self._waiting: dict[Slot, deque[SlotRequest]] = {}
        self._overflow: deque[SlotRequest] = deque()

    def add(self, request: SlotRequest) -> None:
        """Takes the connection's next work."""
        if request.slot in self._busy:
            # A job would go to the leader.
            request.unmergeable = request.unmergeable or (
                request.client.consistency is Consistency.STALE and not request.writes
            )
            self._waiting.setdefault(request.slot, deque()).append(request)
        else:
            self._start(request)

    def requeue_unmerged(self, requests: list[SlotRequest]) -> None:
        """These are next in their slot, one by one."""
        for request in reversed(requests):
            request.unmergeable = True
            self._waiting.setdefault(request.slot, deque()).appendleft(request)

    def time_out_overflow(self) -> None:
        """A work has met its deadline, so the surplus fails too. Else a command on many slots would take many deadlines."""
        for request in reversed(self._overflow):
            if request.timed_out:
                break
            request.timed_out = True

    def on_finished(self, slot: Slot) -> None:
        """A work of the slot has succeeded or failed."""
        if len(self._busy) > IN_FLIGHT_MAX:
            self._dispatcher.send(self._overflow.popleft())
        self._busy.remove(slot)
        if self._waiting and slot in self._waiting:
            waiting = self._waiting[slot]
            parts = [waiting.popleft()]
            while waiting and not (parts[0].unmergeable or waiting[0].unmergeable):
                parts.append(waiting.popleft())
            if not waiting:
                del self._waiting[slot]
            self._start(parts[0] if len(parts) == 1 else _MergedRequest(parts))

    def _start(self, request: SlotRequest) -> None:
        self._busy.add(request.slot)
        if len(self._busy) > IN_FLIGHT_MAX:
            self._overflow.append(request)
        else:
            self._dispatcher.send(request)
