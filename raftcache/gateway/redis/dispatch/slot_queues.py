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
from raftcache.gateway.redis.dispatch.slot_request import Work
from raftcache.ids import Slot
from raftcache.shard.request import Consistency

if TYPE_CHECKING:
    from raftcache.gateway.redis.dispatch.dispatcher import Courier

IN_FLIGHT_MAX: Final = 128
"""Of one connection. Replies of 1 MiB each then take half of the default `limits.in_flight_bytes_max`."""


class _Merged(Work):
    """Successive works of one slot."""

    def __init__(self, parts: list[Work]) -> None:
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
            self.client.lanes.put_back(self.parts)
            return
        for part in self.parts:
            part.fail(error if part.writes else DeadlineExpired(error.message))


class Lanes:
    """See the module."""

    def __init__(self, courier: Courier) -> None:
        self._courier = courier
        self._busy: set[Slot] = set()
        """A work has its turn there. Those beyond `IN_FLIGHT_MAX` are in `_surplus`."""
        self._waiting: dict[Slot, deque[Work]] = {}
        self._surplus: deque[Work] = deque()

    def admit(self, work: Work) -> None:
        """Takes the connection's next work."""
        if work.slot in self._busy:
            # A job would go to the leader.
            work.alone = work.alone or (work.client.consistency is Consistency.STALE and not work.writes)
            self._waiting.setdefault(work.slot, deque()).append(work)
        else:
            self._start(work)

    def put_back(self, works: list[Work]) -> None:
        """These are next in their slot, one by one."""
        for work in reversed(works):
            work.alone = True
            self._waiting.setdefault(work.slot, deque()).appendleft(work)

    def give_up(self) -> None:
        """A work has met its deadline, so the surplus fails too. Else a command on many slots would take many deadlines."""
        for work in reversed(self._surplus):
            if work.late:
                break
            work.late = True

    def ended(self, slot: Slot) -> None:
        """A work of the slot has succeeded or failed."""
        if len(self._busy) > IN_FLIGHT_MAX:
            self._courier.send(self._surplus.popleft())
        self._busy.remove(slot)
        if self._waiting and slot in self._waiting:
            waiting = self._waiting[slot]
            parts = [waiting.popleft()]
            while waiting and not (parts[0].alone or waiting[0].alone):
                parts.append(waiting.popleft())
            if not waiting:
                del self._waiting[slot]
            self._start(parts[0] if len(parts) == 1 else _Merged(parts))

    def _start(self, work: Work) -> None:
        self._busy.add(work.slot)
        if len(self._busy) > IN_FLIGHT_MAX:
            self._surplus.append(work)
        else:
            self._courier.send(work)
