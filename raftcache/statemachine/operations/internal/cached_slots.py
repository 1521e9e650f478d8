"""`SetCachedSlots` records in which slots clients may have cached copies of keys. A shard's leader proposes it."""

from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations.internal.system import SystemOperation
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, check_internal
from raftcache.statemachine.tables.meta import SLOT_BITMAP_BYTES


@dataclass(slots=True)
class SetCachedSlots(SystemOperation):
    """Records the slots in which clients may have copies, in place of the previous set. After a change of leader,
    writes to those slots wait for `delegation_ms`, until the old leader's delegations have expired. It takes no
    revision. Result: an `InternalResult`.
    """

    bitmap: bytes
    """One bit for each slot, or no bytes if no client has copies."""
    delegation_ms: U32
    """The longest time for which a client uses its copies without hearing from the leader."""

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_internal(self, internal=internal)
        if len(self.bitmap) not in (0, SLOT_BITMAP_BYTES):
            raise InvalidRequest(f"a bitmap of slots has {SLOT_BITMAP_BYTES} bytes, not {len(self.bitmap)}")
        return SHARD_WIDE

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.bitmap)
