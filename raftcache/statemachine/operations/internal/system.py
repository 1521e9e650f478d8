"""The operations on a shard's client sessions, which `StateMachine` executes, and their base class."""

from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import check_integer
from raftcache.statemachine.model.requester import ANONYMOUS, Requester
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations.operation import Operation


class SystemOperation(Operation):
    """The base class of shard-wide operations that touch no keys. They are accepted even when the disk is full."""

    __slots__ = ()

    @staticmethod
    def grows() -> bool:
        """Returns False: a shard's own bookkeeping adds no user data, so it is accepted even when the disk or the shard
        is full. Once the log's reserved space runs low, every write is refused.
        """
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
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


@dataclass(slots=True)
class CloseSession(_SessionOperation):
    """An operation that closes a client session and drops its cached replies, if the user `requester` owns it."""

    session: int
    requester: Requester = ANONYMOUS

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        """Validates the id of the session to close, and returns `SHARD_WIDE` (no single slot).

        Raises: `InvalidRequest`.
        """
        check_integer("session", self.session, lo=1)
        return SHARD_WIDE
