"""`DeleteMany`: one shard's part of a range delete.

A gateway scans the range, and then deletes the keys that it found.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Revision, Slot
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.limits import check_lookup_key, check_namespace
from raftcache.statemachine.model.results import DeleteManyResult
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_in
from raftcache.statemachine.operations.operation import KEY_OVERHEAD_BYTES, REQUEST_OVERHEAD_BYTES, KeyAccess, Operation
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import KeyTable


@dataclass(slots=True)
class DeleteMany(Operation):
    """An operation that deletes, at one revision, those of `keys` that already existed at the revision `as_of`.

    Keys created later stay, so a retry deletes nothing new.

    Result: a `DeleteManyResult`.
    """

    keys: list[bytes]
    as_of: Revision
    namespace: U32 = DEFAULT_NAMESPACE

    def execute(self, table: KeyTable) -> DeleteManyResult:
        """Deletes the keys, but skips those in slots that the shard does not own."""
        owned = [key for key in dict.fromkeys(self.keys) if table.owned[slot_in(self.namespace, key)]]
        found = [table.get(key, self.namespace) for key in owned]
        keys = [entry.key for entry in found if entry is not None and entry.create_revision <= self.as_of]
        if keys:
            table.next_revision()
        for key in keys:
            table.discard(key, self.namespace, ChangeKind.DELETED)
        return DeleteManyResult(table.revision, len(keys))

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        for key in self.keys:
            check_lookup_key(key)
        check_namespace(self.namespace, internal=internal)
        return SHARD_WIDE

    def accesses(self) -> Sequence[KeyAccess]:
        return [KeyAccess(key, key + b"\0", reads=False, writes=True, namespace=self.namespace) for key in self.keys]

    def step_records(self) -> int:
        return len(self.keys)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + KEY_OVERHEAD_BYTES * len(self.keys) + sum(map(len, self.keys))

    def operation_count(self) -> int:
        return len(self.keys)
