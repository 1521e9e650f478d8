"""Turns the net effect of a batch into an `OptimisticCommit`, and cuts off as parts what does not fit its log entry."""

from collections.abc import Iterator
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.read_write_set import QuotaRule, ViewEntry
from raftcache.shard.state.commit_space import CommitSize
from raftcache.statemachine.codec import encode_operation
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations import (
    CommitPart,
    Delete,
    DeleteOnlyCommit,
    DeleteOnlyOverdraftCommit,
    DeleteOnlyPart,
    KeyOperation,
    Operation,
    OptimisticCommit,
    OverdraftCommit,
    Put,
    PutCollection,
    SessionStamp,
    Touch,
)
from raftcache.statemachine.operations.conditions import CONDITION_OVERHEAD_BYTES
from raftcache.statemachine.operations.operation import KEY_OVERHEAD_BYTES, REQUEST_OVERHEAD_BYTES
from raftcache.statemachine.operations.optimistic_commit import PAGE_OVERHEAD_BYTES, version_tag_of

WHOLE_COMMIT_BYTES_MAX: Final = 4 << 20
"""A commit of up to this size has no parts."""
PAGES_AT_ONCE: Final = 32
"""The most pages that are encoded without a pause, which takes about a millisecond."""
KEYS_AT_ONCE: Final = 4096
"""The most keys whose sizes are added up without a pause."""


class CommitBuilder:
    """Builds the operations that commit `view`, with at most one change for each key. It uses up the view's collections."""

    def __init__(self, view: BatchView, limits: LimitsSection) -> None:
        self._view = view
        self._limits = limits
        self._commit = OptimisticCommit(view.slot, [], [], [], view.namespace, view.key_set)
        """What has been added since the last part. `_records` and `_size` measure it."""
        self._records = 0
        self._size = REQUEST_OVERHEAD_BYTES
        self._parts_size = CommitSize()

    def operations(self, replies: list[tuple[SessionStamp, bytes]]) -> Iterator[Operation | None]:
        """Yields each `CommitPart`, and last the commit with `replies`. It yields None where the caller may pause.

        Raises: `BatchTooLarge` if one key, one page or the replies do not fit into a log entry; `StorageFull` if the
        commit does not fit on the disks.
        """
        view = self._view
        # If the values do not fit on the disk, already the first part must be rejected.
        for count, key in enumerate(view.keys.written, 1):
            self._count_pending(key, view.keys.changed[key])
            if not count % KEYS_AT_ONCE:
                yield None
        for key, entry in view.keys.stored.items():
            if self._needs_part(CONDITION_OVERHEAD_BYTES + len(key)):
                yield self._take_part()
            self._commit.seen.append((key, version_tag_of(entry)))
        for key, item in view.keys.changed.items():
            if item is not None and item.collection is not None and key in view.keys.written:
                for page in item.collection.encode_pages():
                    if self._needs_part(PAGE_OVERHEAD_BYTES + len(page[2])):
                        yield self._take_part()
                    self._commit.pages.append(page)
                    if not self._records % PAGES_AT_ONCE:
                        yield None
            change, note = self._change_of(key, item, only_expires=not replies), bytes(view.keys.events.get(key, b""))
            if self._needs_part(change.request_bytes() + len(note)):
                yield self._take_part()
            self._commit.changes.append(change)
            self._commit.notes.append(note)
        for key in view.keys.keys_to_renew():
            if self._needs_part(REQUEST_OVERHEAD_BYTES + len(key)):
                yield self._take_part()
            self._commit.changes.append(Touch(key, 0, TtlKind.KEEP, namespace=view.namespace))
            self._commit.notes.append(b"")
        if self._records and self._size + _size_of(replies) > self._limits.transaction_bytes_max:
            yield self._take_part()
        yield self._last_operation(replies)

    def _count_pending(self, key: bytes, item: ViewEntry | None) -> None:
        """Counts a plain value that a later part will add to the disk."""
        if item is not None and item.collection is None:
            self._view.keys.grows = True
            self._parts_size.pending_bytes += len(key) + len(item.value)

    def _change_of(self, key: bytes, item: ViewEntry | None, *, only_expires: bool) -> KeyOperation:
        """Returns the operation that gives `key` the state `item`. The pages of a collection must be encoded.
        `only_expires` says that no call has a stamp, and so none can have changed anything else.
        """
        view = self._view
        if item is None:
            return Delete(key, namespace=view.namespace)
        expiry, stored = item.expiry, view.keys.stored.get(key)
        if expiry.left_ms and stored is not None and not stored.expiry_ms:
            self._parts_size.new_ttls += 1
            view.keys.grows = view.keys.grows or view.reader.refuses_new_ttls()
        if key not in view.keys.written:
            return Touch(key, expiry.ttl_ms, expiry.kind, namespace=view.namespace)
        if item.collection is None:
            return Put(key, item.value, ttl_ms=expiry.ttl_ms, ttl_kind=expiry.kind, namespace=view.namespace)
        encoded = item.collection.encode_root()
        view.keys.grows = view.keys.grows or encoded.footprint > item.collection.stored_footprint
        return PutCollection(key, encoded.root, encoded.freed, expiry.ttl_ms, expiry.kind, view.namespace, only_expires)

    def _needs_part(self, size: int) -> bool:
        """Counts the next record, of `size` bytes, and returns whether a part must be cut off before it. A commit that
        fits into one entry gets no parts, because they take a round trip each.
        """
        limits = self._limits
        bytes_max = min(WHOLE_COMMIT_BYTES_MAX, limits.transaction_bytes_max)
        if self._commit.part_count:
            bytes_max = min(bytes_max, limits.step_bytes)
        is_full = self._records >= limits.step_records or (self._records > 0 and self._size + size > bytes_max)
        if is_full:
            self._records, self._size = 0, REQUEST_OVERHEAD_BYTES
        self._records += 1
        self._size += size
        return is_full

    def _take_part(self) -> CommitPart:
        view, part = self._view, self._commit
        number, part.part_count = part.part_count, 0
        commit_id = part.commit_id if number else view.reader.new_collection_id()
        self._commit = OptimisticCommit(view.slot, [], [], [], view.namespace, b"", [], commit_id, number + 1)
        part.check(self._limits)
        data = encode_operation(part)
        self._parts_size.encoded_bytes += len(data)
        self._parts_size.pending_bytes = max(0, self._parts_size.pending_bytes - len(data))
        view.reader.reserve_space(commit_id, self._parts_size, grows=view.keys.grows)
        return (CommitPart if view.keys.grows else DeleteOnlyPart)(view.slot, commit_id, number, data)

    def _commit_class(self) -> type[OptimisticCommit]:
        """Returns the kind of commit, which says whether a full disk and a full quota accept it."""
        view, rule = self._view, self._view.keys.quota_rule
        if rule is not QuotaRule.ADDS and view.reader.has_overdraft(
            view.namespace, 100 if rule is QuotaRule.DRAINS else 50
        ):
            return OverdraftCommit if view.keys.grows else DeleteOnlyOverdraftCommit
        return OptimisticCommit if view.keys.grows else DeleteOnlyCommit

    def _last_operation(self, replies: list[tuple[SessionStamp, bytes]]) -> OptimisticCommit:
        commit, kind = self._commit, self._commit_class()
        if kind is not OptimisticCommit:
            commit = kind(
                commit.slot,
                commit.seen,
                commit.changes,
                replies,
                commit.namespace,
                commit.key_set,
                commit.pages,
                commit.commit_id,
                commit.part_count,
                commit.notes,
            )
        commit.replies = replies
        commit.check(self._limits)
        return commit


def _size_of(replies: list[tuple[SessionStamp, bytes]]) -> int:
    return sum([KEY_OVERHEAD_BYTES + len(reply) for _, reply in replies])
