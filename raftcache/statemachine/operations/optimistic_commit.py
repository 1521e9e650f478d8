"""`OptimisticCommit` commits a batch of transactions that a leader has computed from its keys, such as Redis scripts.
`CheckUnchanged` is the read that takes its place if the batch has changed nothing.

A commit differs from a `Transaction` in four ways:
- Its conflict check also notices a changed TTL, and can notice a new key in a pinned namespace.
- It carries the session stamp and the reply of each transaction, which the sessions cache. So a retry gets the reply of
  the attempt that succeeded.
- A conflict leaves the sequence numbers free. So all attempts of a transaction share one number, and at most one
  succeeds.
- It may have any size. What does not fit into its log entry is logged before it, in `CommitPart`s (`stepped_commit`).
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from struct import Struct
from typing import Annotated, Final

from msgspec import Meta

from raftcache.config.settings import LimitsSection
from raftcache.errors import BatchTooLarge, InvalidRequest
from raftcache.formats.feature_level import OVERDRAFTS
from raftcache.formats.struct_format import U32, Local
from raftcache.model.ids import Slot
from raftcache.statemachine.model.collection_records import PAGES, id_of_root, page_prefix, page_record_key
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.limits import check_lookup_key, check_namespace
from raftcache.statemachine.model.results import CheckUnchangedResult, CommitResult, InternalResult, KeyEntry
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_in
from raftcache.statemachine.operations.conditions import CONDITION_OVERHEAD_BYTES
from raftcache.statemachine.operations.keys.put_collection import PutCollection
from raftcache.statemachine.operations.operation import (
    KEY_OVERHEAD_BYTES,
    REQUEST_OVERHEAD_BYTES,
    KeyAccess,
    KeyOperation,
    Operation,
    ReadOperation,
)
from raftcache.statemachine.tables.keys import KeyTable, record_keys_of
from raftcache.statemachine.tables.pages import add_garbage
from raftcache.statemachine.tables.sessions import SessionStamp
from raftcache.statemachine.tables.write_set import WriteSet

_VERSION_TAG = Struct(">QQ")

VersionTag = Annotated[bytes, Meta(min_length=16, max_length=16)]
KeySetTag = Annotated[bytes, Meta(max_length=16)]
CollectionId = Annotated[bytes, Meta(min_length=16, max_length=16)]

PAGE_OVERHEAD_BYTES: Final = 40
"""The most bytes that a changed page takes in an encoded commit, beyond its splices."""


def version_tag_of(entry: KeyEntry | None) -> bytes:
    """Returns a 16-byte tag that changes when the key is written or gets another TTL, but not when a sliding TTL is
    renewed.

    `entry` is None for an absent key.

    An optimistic transaction compares these tags to detect a conflict, as Redis' WATCH does.
    """
    if entry is None:
        return _VERSION_TAG.pack(0, 0)
    return _VERSION_TAG.pack(entry.touch_revision or entry.mod_revision, entry.sliding_ms or entry.expiry_ms)


@dataclass(slots=True)
class OptimisticCommit(Operation):
    """An operation that applies `pages` and `changes` atomically, provided that no key in `seen` has changed since it
    was read.

    `seen` pairs each key with its `version_tag_of` at the time of the read.

    `replies` holds the `(session stamp, reply)` of each transaction in the commit. Nothing is applied unless every
    stamp is new to its session. If one is not, and it is the only transaction, the session supplies the result, such as
    the cached result for a retry. If there are several transactions, the result is a `Failure`, which sessions never
    cache, and the caller must commit them one by one.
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
    pages: list[tuple[CollectionId, int, bytes]] = field(default_factory=list)
    """The collection, the number and the splices (`model/splices.py`) of each new or changed page. The splices fit only
    the version of the collection that is in `seen`.
    """
    commit_id: CollectionId = bytes(16)
    part_count: U32 = 0
    """The number of `CommitPart`s with this `commit_id` that precede the commit. All of `seen` must precede all `pages`
    and `changes`, so that a conflict is never taken for invalid splices.
    """
    notes: list[bytes] = field(default_factory=list)
    """The `Change.note` for each of the first `changes`. A `Delete` of an absent key with a note is reported too."""

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        """All keys must lie in `slot`, and each may be changed only once and without conditions. No two replies may
        have the same session and sequence number.
        """
        # A change is no request of its own, so most of that overhead does not count.
        size = self.request_bytes() - (REQUEST_OVERHEAD_BYTES - KEY_OVERHEAD_BYTES) * len(self.changes)
        bytes_max = limits.transaction_bytes_max
        if size > bytes_max:
            what = f"the change of one key or element takes {size} bytes"
            raise BatchTooLarge.beyond("limits.transaction_bytes_max", what, limit=bytes_max, actual=size)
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
        return max(len(self.seen), len(self.pages) + sum([change.step_records() for change in self.changes]))

    def lookups(self, table: KeyTable) -> list[bytes]:
        found = record_keys_of([key for key, _ in self.seen], self.namespace)
        found += record_keys_of([self._page_key(collection, number) for collection, number, _ in self.pages], PAGES)
        for change in self.changes:
            found += change.lookups(table)
        return found

    def _page_key(self, collection_id: bytes, number: int) -> bytes:
        return page_record_key(page_prefix(self.slot, collection_id), number)

    def may_overdraw(self) -> bool:
        """Returns whether the commit may exceed its namespace's quota, by up to `NamespaceTable.overdraft`."""
        return False

    def collection_ids(self) -> set[bytes]:
        """Returns the ids of the collections that `changes` store."""
        return {id_of_root(change.root) for change in self.changes if isinstance(change, PutCollection)}

    def divide(self, records_max: int) -> Iterator["OptimisticCommit"]:
        """Yields commits that together check and change what this one does, without its parts and replies."""
        slot, namespace = self.slot, self.namespace
        for at in range(0, max(len(self.seen), len(self.key_set[:1])), records_max):
            yield OptimisticCommit(slot, self.seen[at : at + records_max], [], [], namespace, self.key_set)
        for at in range(0, len(self.pages), records_max):
            yield OptimisticCommit(slot, [], [], [], namespace, b"", self.pages[at : at + records_max])
        for at in range(0, len(self.changes), records_max):
            changes, notes = self.changes[at : at + records_max], self.notes[at : at + records_max]
            yield OptimisticCommit(slot, [], changes, [], namespace, notes=notes)

    def request_bytes(self) -> int:
        size = REQUEST_OVERHEAD_BYTES + _seen_bytes(self.seen)
        for change in self.changes:
            size += change.request_bytes()
        size += sum(map(len, self.notes))
        for _, _, splices in self.pages:
            size += PAGE_OVERHEAD_BYTES + len(splices)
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

        Raises: `BatchTooLarge` if the commit needs several steps, or another `InvalidRequest`. Nothing takes effect.
        """
        if self.part_count:
            raise BatchTooLarge("a commit with parts needs several steps")
        if self.key_set and not state.key_set_tag().startswith(self.key_set):
            return CommitResult(state.revision, False)
        for key, tag in self.seen:
            if version_tag_of(state.get(key)) != tag:
                return CommitResult(state.revision, False)
        for collection, number, splices in self.pages:
            state.splice_page(self._page_key(collection, number), splices)
        for change in self.changes:
            change.evaluate(state)
        if self.notes:
            state.annotate_all(dict(zip([change.key for change in self.changes], self.notes, strict=False)))
        return CommitResult(state.revision)


class DeleteOnlyCommit(OptimisticCommit):
    """An optimistic commit that writes no values, such as the release of a lock, and so does not grow the shard."""

    __slots__ = ()

    @staticmethod
    def grows() -> bool:
        return False


class OverdraftCommit(OptimisticCommit):
    """A commit of commands that a full Redis accepts, such as SMOVE. The leader decides whether it may exceed the quota
    (`NamespaceTable.has_overdraft`).
    """

    __slots__ = ()

    def feature_level(self) -> int:
        return OVERDRAFTS

    def may_overdraw(self) -> bool:
        return True


class DeleteOnlyOverdraftCommit(OverdraftCommit):
    """An `OverdraftCommit` that a full disk accepts too, like a `DeleteOnlyCommit`."""

    __slots__ = ()

    @staticmethod
    def grows() -> bool:
        return False


@dataclass(slots=True)
class CommitPart(Operation):
    """An operation that stores a part of a later commit, as page `number` of a collection that is garbage from the
    start. It changes no key. Result: an `InternalResult`.
    """

    slot: Slot
    commit_id: CollectionId
    """An id that no collection and no other commit has."""
    number: U32
    data: bytes
    """An encoded `OptimisticCommit`, of which `seen`, `key_set`, `pages`, `changes` and `notes` count."""

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        if not 0 <= self.slot < SLOT_COUNT:
            raise InvalidRequest(f"there is no slot {self.slot}")
        return self.slot

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.data)

    def execute(self, table: KeyTable) -> InternalResult:
        """Stores the part. Raises: `Corruption`, `UnsupportedVersion`."""
        prefix = page_prefix(self.slot, self.commit_id)
        table.put_record(page_record_key(prefix, self.number), PAGES, self.data)
        add_garbage(table, prefix, [(0, 1 << 32)])
        return InternalResult(table.revision)


class DeleteOnlyPart(CommitPart):
    """A part of a commit that writes no values. It is accepted on a full disk, because it soon frees more."""

    __slots__ = ()

    @staticmethod
    def grows() -> bool:
        return False


@dataclass(slots=True)
class CheckUnchanged(ReadOperation):
    """A read that tells whether every key in `seen` is unchanged. `seen` pairs each key with its `version_tag_of` at an
    earlier time, and all keys lie in the slot of the request.

    Without keys it only waits until the replica's state is fresh enough for a linearizable read.
    """

    seen: list[tuple[bytes, VersionTag]]
    namespace: U32 = DEFAULT_NAMESPACE
    next_keys: Local[list[bytes] | None] = None
    """The keys that the caller will read next, at least one for each read. They only feed the statistics of load and hot keys."""
    key_set: KeySetTag = b""
    """A tag that detects created or removed keys, like `OptimisticCommit.key_set`. b"" skips the check."""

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
