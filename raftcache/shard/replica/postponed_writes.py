"""Lets a leader's writes pass those that have to wait for a latch, or for their namespace's turn.

A *latch* lets an optimistic transaction win against plain writes that keep changing its keys:

    a write with a `Latch` is proposed ─► other writes to its slot wait ─► the next write with that latch releases it

Once the first write has its reply, all earlier writes are applied. So the keys stay as the transaction reads them.

A shard is *shared* while several namespaces write to it. Each may then have only `SHARE_BYTES` in the log that are not
applied yet, so a small write waits for at most one large write of each other namespace.

Rules of this file:
- the write that acquires a latch queues like any other, so transactions and plain writes alternate;
- an `ordered` write never passes another of its namespace;
- a latch exists only in the leader's memory, until its transaction ends. It helps progress; safety never depends on it.
"""

from collections import deque
from typing import Final

from raftcache.shard.request import NO_NAMESPACE, Latch, Request, written_namespace
from raftcache.shard.timers import Timers
from raftcache.statemachine.model.slots import is_pinned
from raftcache.statemachine.operations import PutMany

SHARE_BYTES: Final = 256 << 10
"""Enough for a thousand small writes. The write that reaches this limit may exceed it."""
SHARED_TICKS: Final = 300
"""For how long (30 s) a shard counts as shared after writes of two namespaces have followed each other."""


class _UnappliedWrites:
    """The proposed writes of one namespace that have no reply yet."""

    def __init__(self) -> None:
        self._writes: deque[Request] = deque()
        self._bytes = 0

    def add(self, write: Request) -> None:
        self._writes.append(write)
        self._bytes += write.cost_bytes

    def is_full(self) -> bool:
        while self._writes and (self._writes[0].replied or not self._writes[0].started):
            self._bytes -= self._writes.popleft().cost_bytes
        return self._bytes >= SHARE_BYTES


class PostponedWrites:
    """The writes that a leader has taken out of its queue, so that those behind them can be proposed."""

    def __init__(self, timers: Timers) -> None:
        self.writes: list[Request] = []
        """Oldest first."""
        self._timers = timers
        self._latches: dict[Latch, Request] = {}
        """The latches in force, each with the write that has acquired it."""
        self._unapplied: dict[int, _UnappliedWrites] = {}
        self._last_namespace = NO_NAMESPACE
        self._shared_until_tick = 0
        self._full: set[int] = set()
        """The namespaces with a write that waits for their share."""
        self._ordered: set[int] = set()
        """The namespaces with an `ordered` write that waits for a latch."""

    def on_queued(self, write: Request) -> None:
        namespace = write.written_namespace = written_namespace(write.operation)
        if namespace != self._last_namespace and namespace != NO_NAMESPACE:
            if self._last_namespace != NO_NAMESPACE:
                self._shared_until_tick = self._timers.now + SHARED_TICKS
            self._last_namespace = namespace

    def on_proposed(self, write: Request) -> None:
        latch, namespace = write.latch, write.written_namespace
        if latch is not None:
            latch.is_released = latch.is_released or latch in self._latches
            self._latches[latch] = write
        if self._timers.now >= self._shared_until_tick:
            if self._unapplied and not self._full:
                self._unapplied.clear()
        elif namespace != NO_NAMESPACE:
            share = self._unapplied.get(namespace)
            if share is None:
                share = self._unapplied[namespace] = _UnappliedWrites()
            share.add(write)

    def maybe_add(self, write: Request) -> bool:
        """Takes the first write of the queue if it has to wait, and returns whether it did."""
        namespace = write.written_namespace
        if not (self._latches or self._unapplied) or namespace == NO_NAMESPACE or write.latch in self._latches:
            return False
        share = self._unapplied.get(namespace)
        if share is not None and share.is_full():
            self._full.add(namespace)
        elif not (self._latches and self._is_latched(write)):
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
        """Returns whether a latch was released or a share has room, so that `take_all` must be called."""
        if self._latches and any(latch.is_released for latch in self._latches):
            return True
        return bool(self._full) and not all(self._unapplied[namespace].is_full() for namespace in self._full)

    def take_all(self) -> list[Request]:
        """Removes and returns the writes, which must go back to the front of the queue."""
        self._latches = {latch: first for latch, first in self._latches.items() if not latch.is_released}
        writes, self.writes, self._full, self._ordered = self.writes, [], set(), set()
        return writes

    def forget_proposals(self) -> None:
        """Empties the shares, because the proposals of an earlier term may never be applied."""
        self._unapplied = {namespace: _UnappliedWrites() for namespace in self._full}
