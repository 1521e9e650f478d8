"""Lets a leader's writes pass those that have to wait for a latch, or for their namespace's turn.

A *latch* lets an optimistic transaction win against plain writes that keep changing its keys:

    a write with a `Latch` is proposed ─► other writes to its slot wait ─► the next write with that latch releases it

Once the first write has its reply, all earlier writes are applied. So the keys stay as the transaction reads them.

A shard is *shared* while several namespaces write to it. Each then has a `LogShare`, and its writes wait while that
is full or paused.

Rules of this file:
- the write that acquires a latch queues like any other, so transactions and plain writes alternate;
- an `ordered` write never passes another of its namespace;
- the small writes of a paused namespace continue, but pass no large write other than a part of a commit;
- a latch exists only in the leader's memory, until its transaction ends. It helps progress; safety never depends on it.
"""

from typing import Final

from raftcache.clock import Clock
from raftcache.shard.replica.log_share import LogShare
from raftcache.shard.request import NO_NAMESPACE, Latch, Request, written_namespace
from raftcache.shard.timers import Timers
from raftcache.statemachine.model.slots import is_pinned
from raftcache.statemachine.operations import CommitPart, PutMany

SHARED_TICKS: Final = 300
"""For how long (30 s) a shard counts as shared after writes of two namespaces have followed each other."""
CONTENDED_TICKS: Final = 10
"""A large write is followed by a pause only if another namespace has written during it, or in so many ticks before it."""


class PostponedWrites:
    """The writes that a leader has taken out of its queue, so that those behind them can be proposed."""

    def __init__(self, timers: Timers, clock: Clock, tick_ns: int) -> None:
        self.writes: list[Request] = []
        """Oldest first."""
        self._timers = timers
        self._clock = clock
        self._tick_ns = tick_ns
        self._latches: dict[Latch, Request] = {}
        """The latches in force, each with the write that has acquired it."""
        self._shares: dict[int, LogShare] = {}
        self._last_namespace = NO_NAMESPACE
        self._shared_until_tick = 0
        self._full: set[int] = set()
        """The namespaces with a write that waits for their share."""
        self._paused: dict[int, bool] = {}
        """The namespaces with a write that waits for the end of a pause, each with whether later writes wait behind it."""
        self._ordered: set[int] = set()
        """The namespaces with an `ordered` write that waits for a latch."""

    def on_queued(self, write: Request) -> None:
        if write.written_namespace == NO_NAMESPACE:
            write.written_namespace = written_namespace(write.operation)
        namespace = write.written_namespace
        if namespace != self._last_namespace and namespace != NO_NAMESPACE:
            if self._last_namespace != NO_NAMESPACE:
                self._shared_until_tick = self._timers.now + SHARED_TICKS
            self._last_namespace = namespace

    def on_proposed(self, write: Request, now_ns: int) -> None:
        latch, namespace = write.latch, write.written_namespace
        if latch is not None:
            latch.is_released = latch.is_released or latch in self._latches
            self._latches[latch] = write
        if self._timers.now >= self._shared_until_tick:
            if self._shares and not (self._full or self._paused):
                self._shares.clear()
        elif namespace != NO_NAMESPACE:
            share = self._shares.get(namespace)
            if share is None:
                share = self._shares[namespace] = LogShare()
            share.add(write, now_ns)

    def on_applied(self, writes: list[Request], work_bytes: int) -> None:
        """Charges the `writes` that one step of applying has completed, before they get their replies. A step ends
        after a costly write, so only the last can be large.
        """
        last = writes[-1]
        share = self._shares.get(last.written_namespace)
        if share is None:
            return
        is_mixed = any(each.written_namespace != last.written_namespace for each in writes)
        own_bytes = 0 if is_mixed else work_bytes // len(writes)
        busy_ns = share.on_applied(last, work_bytes=own_bytes, now_ns=self._clock.monotonic_ns())
        alone_ticks = self._timers.now - (self._shared_until_tick - SHARED_TICKS)
        if busy_ns and alone_ticks <= CONTENDED_TICKS + busy_ns // self._tick_ns:
            share.pause(busy_ns, now_tick=self._timers.now, tick_ns=self._tick_ns)

    def maybe_add(self, write: Request) -> bool:
        """Takes the first write of the queue if it has to wait, and returns whether it did."""
        namespace = write.written_namespace
        if not (self._latches or self._shares) or namespace == NO_NAMESPACE or write.latch in self._latches:
            return False
        share = self._shares.get(namespace)
        is_part = isinstance(write.operation, CommitPart)  # It changes no key, so neither order nor latches concern it.
        if share is not None and share.is_full():
            self._full.add(namespace)
        elif self._paused and self._paused.get(namespace):
            pass
        elif share is not None and self._timers.now < share.paused_until_tick and share.is_large(write):
            self._paused[namespace] = not is_part
        elif is_part or not (self._latches and self._is_latched(write)):
            return False
        elif write.ordered:
            self._ordered.add(namespace)
        self.writes.append(write)
        return True

    def _is_latched(self, write: Request) -> bool:
        operation, namespace = write.operation, write.written_namespace
        if write.ordered and namespace in self._ordered:
            return True
        for latch, first in self._latches.items():
            if first.written_namespace != namespace or latch.is_released:
                continue
            if latch.covers_slot and (write.slot == first.slot or is_pinned(namespace)):
                return True
            if isinstance(operation, PutMany):
                if not latch.keys.isdisjoint(operation.keys):
                    return True
            elif write.slot == first.slot and any(
                each.writes and each.lo in latch.keys for each in operation.accesses()
            ):
                return True
        return False

    def is_due(self) -> bool:
        """Returns whether a latch was released, a pause is over or a share has room, so that `take_all` must be called."""
        if self._latches and any(latch.is_released for latch in self._latches):
            return True
        if self._paused and any(self._timers.now >= self._shares[each].paused_until_tick for each in self._paused):
            return True
        return bool(self._full) and not all(self._shares[namespace].is_full() for namespace in self._full)

    def take_all(self) -> list[Request]:
        """Removes and returns the writes, which must go back to the front of the queue."""
        self._latches = {latch: first for latch, first in self._latches.items() if not latch.is_released}
        writes, self.writes, self._full, self._ordered = self.writes, [], set(), set()
        self._paused = {}
        return writes

    def forget_proposals(self) -> None:
        """Empties the shares, because the proposals of an earlier term may never be applied."""
        self._shares = {namespace: LogShare() for namespace in [*self._full, *self._paused]}
