"""`Restore` raises a shard's revision and writes keys of a backup. Clients cannot send it.

Every restore of a cluster ends with a `Restore` that has no keys; `load.py` has the operations that bring them. One with
keys occurs only in a log of release 0.5, which must still be applied as it was then.

The roots and the pages of collections may arrive in any order, and repeatedly. That is safe because leaders delete no
page until the restore is over.
"""

from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Revision, Slot
from raftcache.statemachine.model.collection_records import (
    GARBAGE,
    PAGE_NAMESPACES,
    check_root,
    garbage_of_root,
    shift_field_times,
)
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.lease_records import FENCE_TOKEN_BYTES, FENCES
from raftcache.statemachine.model.limits import check_integer, check_key, check_namespace, check_value
from raftcache.statemachine.model.restore_revisions import LOADING_REVISIONS, RESTORED_MAX
from raftcache.statemachine.model.results import InternalResult
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_in
from raftcache.statemachine.model.ttl import FOREVER, Lifetime, TtlKind, check_ttl
from raftcache.statemachine.operations.operation import (
    KEY_OVERHEAD_BYTES,
    REQUEST_OVERHEAD_BYTES,
    Operation,
    check_internal,
)
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import KeyTable, record_keys_of


@dataclass(slots=True)
class SavedKey:
    """A key from a backup, with the properties that survive a restore: value, version and TTL."""

    key: bytes
    value: bytes
    version: int = 1
    expire_at_ms: int = 0
    """The wall-clock time at which the key expires, in milliseconds since 1970, or 0 if it has no TTL."""
    sliding_ms: int = 0
    is_root: bool = False
    """Whether `value` is a collection's root, with `FieldTimes` by the wall clock. Its pages are separate keys."""

    def has_expired(self, time_of_day_ms: int) -> bool:
        """Returns whether the key has expired by this wall-clock time, in milliseconds since 1970."""
        return 0 < self.expire_at_ms <= time_of_day_ms


@dataclass(slots=True)
class Restore(Operation):
    """A command that loads keys from a backup, ignoring quotas.

    It first raises the shard's revision to `revision`, and then writes the unexpired keys at one revision.

    Result: an `InternalResult`. It fails once the shard's revision has reached `revision + LOADING_REVISIONS`. A
    restore ends by raising the shard's revision to that value, so a delayed duplicate cannot undo later writes of
    clients.
    """

    revision: int
    keys: list[SavedKey]
    namespace: U32 = DEFAULT_NAMESPACE

    def execute(self, table: KeyTable) -> InternalResult:
        """Writes the keys. The result fails if the restore is over, or if the shard does not own a key's slot."""
        owned = all(table.owned[slot_in(self.namespace, saved.key)] for saved in self.keys)
        if not owned or table.revision >= self.revision + LOADING_REVISIONS:
            return InternalResult(table.revision, succeeded=False)
        if table.revision < self.revision:
            table.revision = table.compacted_revision = Revision(self.revision)
        relevant = [saved for saved in self.keys if saved.is_root or not saved.has_expired(table.clock.time_of_day_ms)]
        if relevant:
            table.next_revision()
        shift_ms = table.clock.time_ms - table.clock.time_of_day_ms
        for saved in relevant:
            if saved.has_expired(table.clock.time_of_day_ms):
                self._drop_collection(table, saved)
                continue
            if saved.is_root:
                self._keep_pages(table, saved)
            lifetime = Lifetime(saved.expire_at_ms + shift_ms, saved.sliding_ms) if saved.expire_at_ms else FOREVER
            # A fence loses the number of its namespace, which is another one in the restored cluster.
            value = saved.value[:FENCE_TOKEN_BYTES] if self.namespace == FENCES else saved.value
            if saved.is_root:
                value = shift_field_times(value, shift_ms)
            table.put_record(saved.key, self.namespace, value, lifetime, saved.version, is_root=saved.is_root)
        return InternalResult(table.revision)

    def _drop_collection(self, table: KeyTable, saved: SavedKey) -> None:
        """Marks the pages of an expired collection as garbage, and removes its key if an earlier attempt wrote it."""
        if table.stored(saved.key, self.namespace) is not None:
            table.discard(saved.key, self.namespace, ChangeKind.EXPIRED)
        table.release_pages(slot_in(self.namespace, saved.key), saved.value)

    def _keep_pages(self, table: KeyTable, saved: SavedKey) -> None:
        """Keeps the pages of the restored collection `saved` from being freed, by deleting any garbage record that
        lists them. Such a record exists if an earlier attempt wrote the key, and the key then expired in shard time but
        not yet by the wall clock.
        """
        key, _ = garbage_of_root(slot_in(self.namespace, saved.key), saved.value)
        if table.stored(key, GARBAGE) is not None:
            table.discard(key, GARBAGE, ChangeKind.DELETED)

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_internal(self, internal=internal)
        if not 0 < self.revision <= RESTORED_MAX + LOADING_REVISIONS:
            raise InvalidRequest(f"no restore begins at revision {self.revision}")
        if self.namespace != FENCES and self.namespace not in PAGE_NAMESPACES:
            check_namespace(self.namespace, internal=False)
        for saved in self.keys:
            if saved.is_root:
                check_root(saved.value)
            # A page may hold several values of the largest size. Only the size of the request limits it.
            if self.namespace not in PAGE_NAMESPACES:
                check_key(saved.key, limits)
                check_value(b"" if saved.is_root else saved.value, limits)
            check_integer("version", saved.version, lo=1)
            check_integer("expire_at_ms", saved.expire_at_ms, lo=0)
            check_ttl(saved.sliding_ms, TtlKind.FIXED)
        return SHARD_WIDE

    def step_records(self) -> int:
        return len(self.keys)

    def lookups(self, table: KeyTable) -> list[bytes]:
        return record_keys_of([saved.key for saved in self.keys], self.namespace)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + sum(
            [KEY_OVERHEAD_BYTES + len(saved.key) + len(saved.value) for saved in self.keys]
        )

    def operation_count(self) -> int:
        return len(self.keys)
