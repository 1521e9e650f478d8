"""`SetCachedSlots` records in which slots clients may have cached copies of keys. A shard's leader proposes it."""

from dataclasses import dataclass
from struct import Struct

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.ids import Slot
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations.fields import STAMPED, FieldReader, FieldWriter
from raftcache.statemachine.operations.internal.system import SystemOperation
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES
from raftcache.statemachine.tables.meta import SLOT_BITMAP_BYTES

_HEAD = Struct(">IH")
"""The head of an encoded `SetCachedSlots`: the duration, and the length of the bitmap that follows."""


@dataclass(slots=True)
class SetCachedSlots(SystemOperation):
    """A command of the leader that replaces the shard's record of the slots whose keys clients may have in their
    caches. The next leader delays writes to those slots for `delegation_ms`. It takes no revision.

    Result: an `InternalResult`.
    """

    bitmap: bytes
    """One bit for each slot, or no bytes if no client has copies."""
    delegation_ms: int
    """The longest time for which a client uses its copies without hearing from the leader."""

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        """Checks the length of the bitmap of slots, and returns `SHARD_WIDE` (no single slot).

        Raises: `InvalidRequest`, also if the request is not `internal` to the cluster.
        """
        if not internal:
            raise InvalidRequest("SetCachedSlots is a command of the cluster itself; clients cannot send it")
        if len(self.bitmap) not in (0, SLOT_BITMAP_BYTES):
            raise InvalidRequest(f"a bitmap of slots has {SLOT_BITMAP_BYTES} bytes, not {len(self.bitmap)}")
        return SHARD_WIDE

    def request_bytes(self) -> int:
        """Returns the approximate memory of this request in bytes: its bitmap and a fixed overhead."""
        return REQUEST_OVERHEAD_BYTES + len(self.bitmap)

    def encode(self, writer: FieldWriter) -> None:
        """Writes the duration and the bitmap of slots to `writer`, for the Raft log."""
        writer.write(body=(_HEAD.pack(self.delegation_ms, len(self.bitmap)), self.bitmap))

    @staticmethod
    def decode(reader: FieldReader) -> "SetCachedSlots":
        """Reads an encoded command to record the cached slots from `reader`. Raises: `MalformedBytes`, `struct.error`."""
        reader.allow(STAMPED)
        delegation_ms, length = reader.unpack(_HEAD)
        return SetCachedSlots(reader.take(length), delegation_ms)
