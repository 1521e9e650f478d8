"""Lets an optimistic transaction win against plain writes that keep changing its keys.

    a write with a `Latch` is proposed ─► writes to the keys wait ─► the next write with that `Latch` passes them, and ends it

Once the first is answered, all earlier writes are applied, so the keys stay as the transaction reads them.

Rules of this file:
- the first write takes its place in the queue, so transactions and plain writes take turns;
- clients' writes keep their order: those behind a waiting one wait too;
- a hold is only in the leader's memory, and has a deadline. Safety never rests on it.
"""

from raftcache.clock import Clock
from raftcache.ids import Slot
from raftcache.shard.request import Latch, Request
from raftcache.statemachine.operations import PutMany, Renew


class Latches:
    """See the module. One per replica."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.by_slot: dict[Slot, Latch] = {}

    def on_proposed(self, slot: Slot, latch: Latch) -> None:
        """Begins the hold, or ends it."""
        if self.by_slot.pop(slot, None) is not latch:
            self.by_slot[slot] = latch

    def may_overtake(self, request: Request) -> bool:
        """Whether the write goes before those that wait. A transaction's read may need a `Renew`."""
        if request.latch is not None:
            return self.by_slot.get(request.slot) is request.latch
        return type(request.operation) is Renew

    def blocks(self, request: Request) -> bool:
        """Whether the write must wait."""
        now_ns, operation = self._clock.monotonic_ns(), request.operation
        self.by_slot = {slot: latch for slot, latch in self.by_slot.items() if latch.deadline_ns > now_ns}
        if isinstance(operation, PutMany):
            return any(not latch.keys.isdisjoint(operation.keys) for latch in self.by_slot.values())
        return request.slot in self.by_slot and not self.may_overtake(request)
