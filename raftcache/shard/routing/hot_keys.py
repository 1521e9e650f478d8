"""Finds the keys that clients use most, by sampling requests on their way from the fronts into the node.

The first operations of a window are all counted. Then the gaps between samples grow with the number of operations, and each sample
counts for its gap. So a quiet node is exact, and time and memory grow with the logarithm of the load: about 4,500 samples for a million
operations. Gaps are random: a fixed one would fall in step with a client's loop.

Caveats: a transaction counts for one of its keys. Scans, leases and locks count for no key.
"""

from collections.abc import Sequence
from random import Random
from typing import Final

from raftcache.shard.request import ReplySink, Request, Submitter
from raftcache.statemachine.operations import KeyOperation, Operation, PutMany, Transaction
from raftcache.statemachine.operations.optimistic_commit import OptimisticCommit

RESOLUTION: Final = 256
"""One sample counts for at most 1/256 of the operations before it."""
HOT_SHARE_MIN: Final = 0.01
"""Takes three samples at least. Smaller shares are noise."""

NamespacedKey = tuple[int, bytes]
"""The number of a namespace, and a key in it."""


class KeySampler:
    """See the module. Is a `Submitter`."""

    def __init__(self, node: Submitter, random: Random) -> None:
        self._node = node
        self._random = random
        self._counts: dict[NamespacedKey, int] = {}
        self._operations = 0
        self._last_sample = 0
        """The number of the latest operation that was sampled, from 1."""
        self._next_sample = 1
        """The number of the next one. Invariant: above `_operations` between calls."""

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None:
        """See `shard.request.Submitter`."""
        for request in requests:
            self._operations += request.operation.write_count()
            while self._next_sample <= self._operations:
                self._sample(request.operation)
        self._node.submit(requests, sink)

    def end_window(self) -> tuple[int, dict[NamespacedKey, int]]:
        """The number of operations since the last call, and the estimated numbers for its hot keys."""
        operations, counts = self._operations, self._counts
        self._operations, self._last_sample, self._next_sample, self._counts = 0, 0, 1, {}
        count_min = max(2, int(operations * HOT_SHARE_MIN))
        return operations, {key: count for key, count in counts.items() if count >= count_min}

    def _sample(self, operation: Operation) -> None:
        key = self._key_of(operation)
        if key is not None:
            self._counts[key] = self._counts.get(key, 0) + self._next_sample - self._last_sample
        self._last_sample = self._next_sample
        self._next_sample += 1 + int(self._random.random() * (self._next_sample // RESOLUTION))

    def _key_of(self, operation: Operation) -> NamespacedKey | None:
        if isinstance(operation, KeyOperation):
            return operation.namespace, operation.key
        if isinstance(operation, PutMany):
            return operation.namespace, operation.keys[self._next_sample - self._operations - 1]
        if isinstance(operation, (Transaction, OptimisticCommit)) and (accesses := operation.accesses()):
            return operation.namespace, self._random.choice(accesses).lo
        return None
