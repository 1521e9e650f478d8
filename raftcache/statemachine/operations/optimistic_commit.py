"""`OptimisticCommit` commits a batch of transactions that a leader has computed from its keys, such as Redis scripts.
`CheckUnchanged` is the read that takes its place if the batch has changed nothing.

A commit differs from a `Transaction` in four ways:
- Its conflict check also notices a changed TTL, and can notice a new key in a pinned namespace.
- It carries the session stamp and the reply of each transaction, which the sessions cache. So a retry gets the reply of
  the attempt that succeeded.
- A conflict leaves the sequence numbers free. So all attempts of a transaction share one number, and at most one
  succeeds.
- Only its size in bytes is limited, not its number of operations.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from struct import Struct
from typing import Annotated

from msgspec import Meta

from raftcache.config.settings import LimitsSection
from raftcache.errors import BatchTooLarge, InvalidRequest
from raftcache.formats import U32, Local
from raftcache.ids import Slot
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.limits import check_lookup_key, check_namespace, limit_metadata
from raftcache.statemachine.model.results import CheckUnchangedResult, CommitResult, KeyEntry
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_in
from raftcache.statemachine.operations.conditions import CONDITION_OVERHEAD_BYTES
from raftcache.statemachine.operations.operation import (
    KEY_OVERHEAD_BYTES,
    REQUEST_OVERHEAD_BYTES,
    KeyAccess,
    KeyOperation,
    Operation,
)
from raftcache.statemachine.tables.keys import KeyTable, record_keys_of
from raftcache.statemachine.tables.sessions import SessionStamp
from raftcache.statemachine.tables.write_set import WriteSet

_VERSION_TAG = Struct(">QQ")

VersionTag = Annotated[bytes, Meta(min_length=16, max_length=16)]
KeySetTag = Annotated[bytes, Meta(max_length=16)]


def version_tag_of(entry: KeyEntry | None) -> bytes:
    """Returns a 16-byte tag that changes when the key is written or gets another TTL, but not when a sliding TTL is
    renewed.

    `entry` is None for an absent key.

    An optimistic transaction compares these tags to detect a conflict, as Redis' WATCH does.
    """
    if entry is None:
        return _VERSION_TAG.pack(0, 0)
    return _VERSION_TAG.pack(entry.mod_revision, entry.sliding_ms or entry.expiry_ms)


@dataclass(slots=True)
class OptimisticCommit(Operation):
    """An operation that applies `changes` at one revision, provided that no key in `seen` has changed since it was
    read.

    `seen` pairs each key with its `version_tag_of` at the time of the read.

    `replies` holds the `(session stamp, reply)` of each transaction in the commit. Nothing is applied unless every
    stamp is new to its session. If one is not, and it is the only transaction, the session supplies the result, such as
    the cached result for a retry. If there are several transactions, the result is a `Failure`, which sessions never
    cache, and the caller must commit them one by one.

    Result: a `CommitResult`.
    """

    slot: Slot
    seen: list[tuple[bytes, VersionTag]]
    changes: list[KeyOperation]
    replies: list[tuple[SessionStamp, bytes]]
    namespace: U32 = DEFAULT_NAMESPACE
    key_set: KeySetTag = b""
    """Makes the commit fail if keys were created or removed since its transactions listed or counted them. It is the
    namespace's tag at that time (`NamespaceTable.key_set_tag_of`), or a prefix of it. b"" skips the check.
    """

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        """All keys must lie in `slot`, and each may be changed only once and without conditions. No two replies may
        have the same session and sequence number.
        """
        # A change is no request of its own, so most of that overhead does not count.
        size = self.request_bytes() - (REQUEST_OVERHEAD_BYTES - KEY_OVERHEAD_BYTES) * len(self.changes)
        bytes_max = limits.transaction_bytes_max
        if size > bytes_max:
            raise BatchTooLarge(
                f"the transaction and its replies have {size} bytes; limits.transaction_bytes_max allows {bytes_max}: split it",
                metadata=limit_metadata("transaction_bytes_max", bytes_max, size),
            )
        check_namespace(self.namespace, internal=False)
        slots = [change.check(limits) for change in self.changes]
        for key, _ in self.seen:
            check_lookup_key(key)
            slots.append(slot_in(self.namespace, key))
        if not 0 <= self.slot < SLOT_COUNT or slots.count(self.slot) != len(slots):
            raise InvalidRequest(f"the keys of a commit must lie in its slot, {self.slot}")
        plain = {each.key for each in self.changes if each.namespace == self.namespace and not each.has_conditions()}
        if len(plain) != len(self.changes):
            raise InvalidRequest("a commit changes each key once, in its own namespace, without further conditions")
        if len(self.replies) > 1 and len({(s.session, s.sequence) for s, _ in self.replies}) != len(self.replies):
            raise InvalidRequest("a commit has two replies for one sequence number of a session")
        return self.slot

    def accesses(self) -> Sequence[KeyAccess]:
        accesses = _reads_of(self.seen, self.namespace)
        for change in self.changes:
            accesses += change.accesses()
        return accesses

    def step_records(self) -> int:
        return max(len(self.seen), sum([change.step_records() for change in self.changes]))

    def lookups(self, table: KeyTable) -> list[bytes]:
        found = record_keys_of([key for key, _ in self.seen], self.namespace)
        for change in self.changes:
            found += change.lookups(table)
        return found

    def request_bytes(self) -> int:
        size = REQUEST_OVERHEAD_BYTES + _seen_bytes(self.seen)
        for change in self.changes:
            size += change.request_bytes()
        for _, reply in self.replies:
            size += KEY_OVERHEAD_BYTES + len(reply)
        return size

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        """Estimates the bytes of values in the result. A commit of one transaction may be a retry and return its cached
        reply, so the estimate is the size of that transaction's reply. For any other commit it is 0.
        """
        return len(self.replies[0][1]) if len(self.replies) == 1 else 0

    def operation_count(self) -> int:
        """Returns the number of transactions in the commit, and at least 1. Each counts as one write in statistics."""
        return max(1, len(self.replies))

    def evaluate(self, state: WriteSet) -> CommitResult:
        """Buffers the changes in `state` if all keys that were read are unchanged, and returns whether that was so.

        Raises: `InvalidRequest`; then nothing takes effect.
        """
        if self.key_set and not state.key_set_tag().startswith(self.key_set):
            return CommitResult(state.revision, False)
        for key, tag in self.seen:
            if version_tag_of(state.get(key)) != tag:
                return CommitResult(state.revision, False)
        for change in self.changes:
            change.evaluate(state)
        return CommitResult(state.revision)


class DeleteOnlyCommit(OptimisticCommit):
    """An optimistic commit that writes no values, such as the release of a lock, and so does not grow the shard."""

    __slots__ = ()

    @staticmethod
    def grows() -> bool:
        return False


@dataclass(slots=True)
class CheckUnchanged(Operation):
    """A read that tells whether every key in `seen` is unchanged. `seen` pairs each key with its `version_tag_of` at an
    earlier time, and all keys lie in the slot of the request.

    Without keys it only waits until the replica's state is fresh enough for a linearizable read.

    Result: a `CheckUnchangedResult`.
    """

    seen: list[tuple[bytes, VersionTag]]
    namespace: U32 = DEFAULT_NAMESPACE
    next_keys: Local[list[bytes] | None] = None
    """One key of each read that the caller will do next. They only feed the statistics of load and hot keys."""
    key_set: KeySetTag = b""
    """A tag that detects created or removed keys, like `OptimisticCommit.key_set`. b"" skips the check."""

    @staticmethod
    def writes() -> bool:
        return False

    @staticmethod
    def grows() -> bool:
        return False

    def accesses(self) -> Sequence[KeyAccess]:
        return _reads_of(self.seen, self.namespace)

    def operation_count(self) -> int:
        return len(self.next_keys) if self.next_keys else 1

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + _seen_bytes(self.seen)

    def read(self, keys: KeyTable) -> CheckUnchangedResult:
        """Compares the version tags in `seen` with the current ones. Raises: `Corruption`, `UnsupportedVersion`."""
        unchanged = all(version_tag_of(keys.get(key, self.namespace)) == tag for key, tag in self.seen)
        if self.key_set and not keys.namespaces.key_set_tag_of(self.namespace).startswith(self.key_set):
            unchanged = False
        return CheckUnchangedResult(keys.revision, unchanged)


def _reads_of(seen: list[tuple[bytes, bytes]], namespace: int) -> list[KeyAccess]:
    """Returns a read access to each key in `seen`, which holds `(key, version tag)` pairs."""
    return [KeyAccess(key, key + b"\0", reads=True, writes=False, namespace=namespace) for key, _ in seen]


def _seen_bytes(seen: list[tuple[bytes, bytes]]) -> int:
    """Returns the approximate bytes of memory that the `(key, version tag)` pairs in `seen` take."""
    size = 0
    for key, _ in seen:
        size += CONDITION_OVERHEAD_BYTES + len(key)
    return size
