"""The operations on a shard's own bookkeeping: its client sessions, and the slots that it owns.

`StateMachine` executes them.
"""

from dataclasses import dataclass
from struct import Struct
from typing import Final

from raftcache.errors import InvalidRequest
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import KvLimits, check_integer, check_ranges
from raftcache.statemachine.model.requester import ANONYMOUS, Requester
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
        """Returns False: a shard's own bookkeeping adds no user data, so it is accepted even when the disk or the shard
        is full. Once the log's reserved space runs low, every write is refused.
        """
        return False

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        """Returns `SHARD_WIDE` (no single slot), because the operation touches no key.

        Subclasses with arguments override it to validate them.
        """
        return SHARD_WIDE


class _SessionOperation(SystemOperation):
    """The base class of the operations that open and close a session of the user `requester`."""

    __slots__ = ()

    requester: Requester

    def needs_requester(self) -> bool:
        """Returns True, because every session belongs to a user."""
        return True

    def set_requester(self, requester: Requester) -> None:
        """Records who has sent the operation, and so whose session it opens or closes."""
        self.requester = requester  # type: ignore[misc] # the subclasses have the slot


@dataclass(slots=True)
class OpenSession(_SessionOperation):
    """An operation that opens a client session in this shard, which only the user `requester` can use.

    Result: a `SessionResult` with its id, which is never 0.
    """

    requester: Requester = ANONYMOUS

    def encode(self, writer: FieldWriter) -> None:
        """Writes the new session's owner to `writer`, for the Raft log or for another node."""
        writer.write(requester=self.requester)

    @staticmethod
    def decode(reader: FieldReader) -> "OpenSession":
        """Reads an encoded request to open a client session. Raises: `MalformedBytes`, `struct.error`."""
        reader.allow(STAMPED)
        return OpenSession(reader.requester())


@dataclass(slots=True)
class CloseSession(_SessionOperation):
    """An operation that closes a client session and drops its cached replies, if the user `requester` owns it."""

    session: int
    requester: Requester = ANONYMOUS

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        """Validates the id of the session to close, and returns `SHARD_WIDE` (no single slot).

        Raises: `InvalidRequest`.
        """
        check_integer("session", self.session, lo=1)
        return SHARD_WIDE

    def encode(self, writer: FieldWriter) -> None:
        """Writes the session's id and the requester to `writer`, for the Raft log or for another node."""
        writer.write(body=(_SESSION.pack(self.session),), requester=self.requester)

    @staticmethod
    def decode(reader: FieldReader) -> "CloseSession":
        """Reads an encoded request to close a client session from `reader`.

        Raises: `MalformedBytes`, `struct.error`.
        """
        reader.allow(STAMPED)
        requester = reader.requester()
        return CloseSession(reader.unpack(_SESSION)[0], requester)


@dataclass(slots=True)
class SetOwnership(SystemOperation):
    """A command that sets the shard's slots to exactly these `[lo, hi)` ranges, as of the metadata `epoch`.

    Clients cannot send it.
    """

    ranges: tuple[tuple[Slot, Slot], ...]
    epoch: int

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        """Validates the shard's new slot ranges and their epoch, and returns `SHARD_WIDE` (no single slot).

        Raises: `InvalidRequest`, also if the request is not `internal` to the cluster.
        """
        if not internal:
            raise InvalidRequest("SetOwnership is a command of the cluster itself; clients cannot send it")
        check_integer("epoch", self.epoch, lo=0)
        check_ranges(self.ranges)
        return SHARD_WIDE

    def request_bytes(self) -> int:
        """Returns the approximate memory of this request in bytes, which grows with the number of slot ranges."""
        return REQUEST_OVERHEAD_BYTES + RANGE_BYTES * len(self.ranges)

    def encode(self, writer: FieldWriter) -> None:
        """Writes the shard's new slot ranges and their epoch to `writer`, for the Raft log or for another node."""
        ranges = [_RANGE.pack(lo, hi) for lo, hi in self.ranges]
        writer.write(body=(_OWNERSHIP.pack(self.epoch, len(ranges)), *ranges))

    @staticmethod
    def decode(reader: FieldReader) -> "SetOwnership":
        """Reads an encoded command to set a shard's slot ranges from `reader`.

        Raises: `MalformedBytes`, `struct.error`.
        """
        reader.allow(STAMPED)
        epoch, count = reader.unpack(_OWNERSHIP)
        ranges = [reader.unpack(_RANGE) for _ in range(count)]
        return SetOwnership(tuple([(Slot(lo), Slot(hi)) for lo, hi in ranges]), epoch)
