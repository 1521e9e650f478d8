"""The operations on a shard's own bookkeeping: its client sessions, and the slots that it owns.

`StateMachine` executes them.
"""

from dataclasses import dataclass
from struct import Struct
from typing import Final

from raftcache.errors import InvalidRequest
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import KvLimits, check_integer, check_ranges
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations.fields import STAMPED, FieldReader, FieldWriter
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, Operation

_SESSION = Struct(">Q")
_OWNERSHIP = Struct(">QH")
_RANGE = Struct(">HH")

RANGE_BYTES: Final = 8
"""The bytes that one slot range counts for in the size of a request."""


class SystemOperation(Operation):
    """The base class of shard-wide operations that touch no keys. They are accepted even when the disk is full."""

    __slots__ = ()

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        return SHARD_WIDE


@dataclass(slots=True)
class OpenSession(SystemOperation):
    """An operation that opens a client session in this shard.

    Result: a `SessionResult` with its id, which is never 0.
    """

    @staticmethod
    def decode(reader: FieldReader) -> "OpenSession":
        reader.allow(STAMPED)
        return OpenSession()


@dataclass(slots=True)
class CloseSession(SystemOperation):
    """An operation that closes a client session and drops its cached replies."""

    session: int

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        check_integer("session", self.session, lo=1)
        return SHARD_WIDE

    def encode(self, writer: FieldWriter) -> None:
        writer.write(body=(_SESSION.pack(self.session),))

    @staticmethod
    def decode(reader: FieldReader) -> "CloseSession":
        reader.allow(STAMPED)
        return CloseSession(*reader.unpack(_SESSION))


@dataclass(slots=True)
class SetOwnership(SystemOperation):
    """A command that sets the shard's slots to exactly these `[lo, hi)` ranges, as of the metadata `epoch`.

    Clients cannot send it.
    """

    ranges: tuple[tuple[Slot, Slot], ...]
    epoch: int

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        if not internal:
            raise InvalidRequest("SetOwnership is a command of the cluster itself; clients cannot send it")
        check_integer("epoch", self.epoch, lo=0)
        check_ranges(self.ranges)
        return SHARD_WIDE

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + RANGE_BYTES * len(self.ranges)

    def encode(self, writer: FieldWriter) -> None:
        ranges = [_RANGE.pack(lo, hi) for lo, hi in self.ranges]
        writer.write(body=(_OWNERSHIP.pack(self.epoch, len(ranges)), *ranges))

    @staticmethod
    def decode(reader: FieldReader) -> "SetOwnership":
        reader.allow(STAMPED)
        epoch, count = reader.unpack(_OWNERSHIP)
        ranges = [reader.unpack(_RANGE) for _ in range(count)]
        return SetOwnership(tuple([(Slot(lo), Slot(hi)) for lo, hi in ranges]), epoch)
