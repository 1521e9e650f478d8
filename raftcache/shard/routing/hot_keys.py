"""Finds the keys that clients use most, by sampling requests on their way from the gateways into the node.

The first operations of a window are all counted. After that the gaps between samples grow with the number of
operations, and each sample counts for its gap. So a quiet node is exact, and time and memory grow with the logarithm of
the load: a million operations take about 4,500 samples. The gaps are random, because a fixed one could fall in step
with a client's loop.

Caveats: a transaction counts for one of its keys. Scans, leases and locks count for no key. A long key is reported
as its stored key, which has the same beginning and slot, so that a sample takes little memory.
"""

from collections.abc import Sequence
from random import Random
from typing import Final

from raftcache.config.settings import KEY_BYTES_CEILING
from raftcache.shard.request import ReplySink, Request, Submitter
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.operations import KeyOperation, Operation, PutMany, Transaction
from raftcache.statemachine.operations.optimistic_commit import CheckUnchanged, OptimisticCommit

RESOLUTION: Final = 256
"""The precision of sampling: one sample stands for at most 1/256 of the operations so far in its sampling window."""
HOT_SHARE_MIN: Final = 0.01
"""A key is hot if it gets at least this share of a sampling window's operations. This share amounts to at least three
samples; smaller shares are noise.
"""

NamespacedKey = tuple[int, bytes]
"""A key together with the number of its namespace, as `(namespace, key)`."""


class KeySampler:
    """A `Submitter` that passes requests on to the node, and samples their keys to estimate which are used most."""

    def __init__(self, node: Submitter, random: Random) -> None:
        self._node = node
        self._random = random
        self._counts: dict[NamespacedKey, int] = {}
        self._operations = 0
        self._last_sample = 0
        """The last operation that was sampled, counted from 1 at the start of the current time window."""
        self._next_sample = 1
        """The number of the window's next operation to sample. Invariant: it exceeds `_operations` between calls."""

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None:
        for request in requests:
            self.observe(request.operation)
        self._node.submit(requests, sink)

    def observe(self, operation: Operation) -> None:
        """Counts an operation. A gateway calls this for the reads that it serves without a request."""
        self._operations += operation.operation_count()
        while self._next_sample <= self._operations:
            self._sample(operation)

    def end_window(self) -> tuple[int, dict[NamespacedKey, int]]:
        """Starts a new sampling window. Returns the number of operations in the old one, and the estimated number for
        each of its hot keys.
        """
        operations, counts = self._operations, self._counts
        self._operations, self._last_sample, self._next_sample, self._counts = 0, 0, 1, {}
        count_min = max(2, int(operations * HOT_SHARE_MIN))
        return operations, {key: count for key, count in counts.items() if count >= count_min}

    def _sample(self, operation: Operation) -> None:
        """Attributes all operations since the last sample to the key of `operation`, and schedules the next sample."""
        found = self._key_of(operation)
        if found is not None and len(found[1]) <= KEY_BYTES_CEILING:
            key = found[0], stored_key(found[1])
            self._counts[key] = self._counts.get(key, 0) + self._next_sample - self._last_sample
        self._last_sample = self._next_sample
        self._next_sample += 1 + int(self._random.random() * (self._next_sample // RESOLUTION))

    def _key_of(self, operation: Operation) -> NamespacedKey | None:
        """Returns the key that a sample of `operation` counts for, or None if the operation has no key."""
        if isinstance(operation, KeyOperation):
            return operation.namespace, operation.key
        if isinstance(operation, PutMany):
            return operation.namespace, operation.keys[self._next_sample - self._operations - 1]
        if isinstance(operation, CheckUnchanged) and operation.next_keys:
            return operation.namespace, operation.next_keys[self._next_sample - self._operations - 1]
        if isinstance(operation, (Transaction, OptimisticCommit, CheckUnchanged)) and (
            accesses := [access for access in operation.accesses() if not access.is_lock]
        ):
            return operation.namespace, self._random.choice(accesses).lo
        return None
