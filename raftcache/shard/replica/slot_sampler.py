"""Samples the slots of the operations that one replica receives, so that a split can halve its shard's load.

Every request passes a replica's queues, whichever protocol it came by. A batch counts as its operations. The gaps
between samples vary, because a fixed one could fall in step with a client's loop. The shards of a node share no slots,
so all its samplers together hold little more than two numbers for each slot.

Caveat: scans and other operations on a whole shard count for no slot.
"""

from typing import Final

from raftcache.shard.request import Request
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.operations import CheckUnchanged, Operation, PutMany

MEAN_GAP: Final = 32
"""On average, one in this many operations is sampled."""
_MODULUS: Final = 65537
_MULTIPLIER: Final = 75
"""The multiplier of the Lehmer random number generator that draws the gaps between samples. It and `_MODULUS` are
small, so compiled code allocates no integer objects.
"""


class SlotSampler:
    """The number of sampled operations in each slot of one replica, in the current period and the one before."""

    def __init__(self, seed: int) -> None:
        self._state = 1 + seed % (_MODULUS - 1)
        self._until_sample = MEAN_GAP
        """A countdown of operations to the next sample. At 1, the next operation is sampled."""
        self._current: dict[int, int] = {}
        self._previous: dict[int, int] = {}

    def observe(self, requests: list[Request]) -> None:
        for request in requests:
            self.observe_operation(request.operation, request.slot)

    def observe_operation(self, operation: Operation, slot: int) -> None:
        """Counts an operation on `slot`. One that lists its keys counts for their slots instead."""
        self._until_sample -= operation.operation_count()
        while self._until_sample <= 0:
            if isinstance(operation, PutMany):
                slot = slot_in(operation.namespace, operation.keys[self._until_sample - 1])
            elif isinstance(operation, CheckUnchanged) and operation.next_keys:
                slot = slot_in(operation.namespace, operation.next_keys[self._until_sample - 1])
            if slot >= 0:
                self._current[slot] = self._current.get(slot, 0) + 1
            self._state = self._state * _MULTIPLIER % _MODULUS
            self._until_sample += 1 + self._state % (2 * MEAN_GAP - 1)

    def end_period(self) -> None:
        """Starts a new period, and forgets the samples from before the one that has just ended."""
        self._previous, self._current = self._current, {}

    def samples(self) -> dict[int, int]:
        """Returns the number of samples in the current and the previous period, for each slot that has any."""
        samples = dict(self._previous)
        for slot, count in self._current.items():
            samples[slot] = samples.get(slot, 0) + count
        return samples
