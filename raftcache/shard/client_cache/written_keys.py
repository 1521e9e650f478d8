"""Decides which cached copies an operation would make stale. Every write passes here before it enters the log.

An operation that this file does not know ends all copies of its shard, which is safe and slow. A test fails until it is
listed, and another compares the answers with what the state machine really changes.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.statemachine.model.slots import is_pinned
from raftcache.statemachine.operations import (
    AbortSplit,
    CloseSession,
    CollectGarbage,
    CommitPart,
    DeleteMany,
    DeleteOnlyPart,
    Evict,
    Expire,
    GrantLease,
    ImportRecords,
    KeepAlive,
    KeyOperation,
    LoadKeys,
    LoadPages,
    Lock,
    OpenSession,
    OpenShard,
    Operation,
    OptimisticCommit,
    Purge,
    PutMany,
    Renew,
    Restore,
    RevokeLease,
    SetCachedSlots,
    SetNamespaces,
    SetWriteLimit,
    Transaction,
)


@dataclass(slots=True)
class WrittenKeys:
    """The keys of one namespace that an operation may change, including those that it writes only conditionally."""

    namespace: int
    keys: list[bytes]


@dataclass(slots=True)
class WrittenNamespaces:
    """Says that an operation may change every key of its shard, except in the namespaces that are `kept`."""

    kept: dict[int, str]
    """Maps the number of each unaffected namespace to its name. Both must match, so a renamed namespace is affected."""
    only: int | None = None
    """The number of the only namespace that may change, if that is known."""

    def includes(self, number: int, name: str) -> bool:
        return self.only in (None, number) and self.kept.get(number) != name


_HARMLESS: Final[frozenset[type[Operation]]] = frozenset(
    [
        # These change no key of a client.
        *(OpenSession, CloseSession, SetCachedSlots, CollectGarbage, AbortSplit, GrantLease, KeepAlive, Lock),
        *(CommitPart, DeleteOnlyPart, SetWriteLimit, LoadPages),
        # A copy ends before its key expires, and a renewal only postpones the expiry.
        *(Expire, Renew),
        # There are no copies of leased keys, in dropped namespaces, or in a shard that has not opened.
        *(RevokeLease, Purge, ImportRecords, OpenShard),
    ]
)


def written_by(operation: Operation) -> WrittenKeys | WrittenNamespaces | None:
    """Returns the keys or namespaces whose copies the write `operation` could make stale, or None if there are none."""
    if isinstance(operation, KeyOperation):
        return WrittenKeys(operation.namespace, [operation.key])
    if isinstance(operation, (PutMany, DeleteMany, Evict)):
        return WrittenKeys(operation.namespace, operation.keys)
    if isinstance(operation, Transaction):
        branches = operation.then + operation.otherwise
        return WrittenKeys(operation.namespace, [each.key for each in branches if each.writes()])
    if isinstance(operation, OptimisticCommit) and operation.part_count:
        # Its keys are not at hand. There are no copies in pinned namespaces, where nearly all large commits are.
        return None if is_pinned(operation.namespace) else WrittenNamespaces({}, operation.namespace)
    if isinstance(operation, OptimisticCommit):
        return WrittenKeys(operation.namespace, [each.key for each in operation.changes if each.writes()])
    if isinstance(operation, LoadKeys):
        return WrittenKeys(operation.namespace, operation.whole_keys())
    if isinstance(operation, Restore):
        return WrittenKeys(operation.namespace, [saved.key for saved in operation.keys])
    if isinstance(operation, SetNamespaces):
        listed = [share.namespace for share in operation.allocation.shares]
        return WrittenNamespaces({each.number: each.name for each in listed if not each.suspended_epoch})
    return None if type(operation) in _HARMLESS else WrittenNamespaces({})
