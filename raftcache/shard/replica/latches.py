"""Latches let an optimistic transaction win against plain writes that keep changing its keys.

    a write with a `Latch` is proposed ─► other writes to the slot wait ─► the next write with that latch overtakes
                                                                           them, and releases it

Once the first write has its reply, all earlier writes are applied. So the keys stay as the transaction reads them.

Rules of this file:
- the write that acquires a latch queues like any other, so transactions and plain writes alternate;
- clients' writes keep their order: those behind a blocked one wait too;
- a latch exists only in the leader's memory, until its transaction ends. It helps progress; safety never depends on it.
"""

from raftcache.ids import Slot
from raftcache.shard.replica.write_gates import WriteGate
from raftcache.shard.request import Latch, Request
from raftcache.statemachine.model.slots import is_pinned, pinned_slot
from raftcache.statemachine.operations import CommitPart, PutMany, Renew


class Latches(WriteGate):
    """The latches in force at one leader. Each holds back other writes to a slot until a transaction has committed."""

    def __init__(self) -> None:
        self.by_slot: dict[Slot, Latch] = {}

    def on_proposed(self, slot: Slot, latch: Latch) -> None:
        """Acquires or releases `latch` when a write that carries it is proposed. The transaction's first write acquires
        the latch, and its second write releases it.
        """
        if self.by_slot.pop(slot, None) is not latch:
            self.by_slot[slot] = latch

    def may_overtake(self, request: Request) -> bool:
        """Returns whether `request` may overtake the writes that a latch blocks: if its transaction holds the latch, or
        it changes no value. The transaction may need the parts of its commit, and the renewal of sliding TTLs.
        """
        if request.latch is not None:
            return self.by_slot.get(request.slot) is request.latch
        return isinstance(request.operation, (Renew, CommitPart))

    def is_in_force(self) -> bool:
        self.by_slot = {slot: latch for slot, latch in self.by_slot.items() if not latch.is_released}
        return bool(self.by_slot)

    def blocks(self, request: Request) -> bool:
        operation = request.operation
        if isinstance(operation, PutMany):
            if is_pinned(operation.namespace):
                return pinned_slot(operation.namespace) in self.by_slot
            return any(not latch.keys.isdisjoint(operation.keys) for latch in self.by_slot.values())
        return request.slot in self.by_slot and not self.may_overtake(request)
