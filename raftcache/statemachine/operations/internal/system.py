"""The operations on a shard's client sessions, which `OperationExecutor` executes, and their base class."""

from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.model.ids import Slot
from raftcache.statemachine.model.limits import check_integer
from raftcache.statemachine.model.requester import ANONYMOUS, Requester
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations.operation import Operation


class SystemOperation(Operation):
    """The base class of shard-wide operations that touch no keys. They are accepted even when the disk is full."""

    __slots__ = ()

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        return SHARD_WIDE


class _SessionOperation(SystemOperation):
    """The base class of the operations that open and close a session of the user `requester`."""

    __slots__ = ()

    requester: Requester

    def needs_requester(self) -> bool:
        return True

    def set_requester(self, requester: Requester) -> None:
        self.requester = requester  # type: ignore[misc] # the subclasses have the slot


@dataclass(slots=True)
class OpenSession(_SessionOperation):
    """Opens a session that only `requester` can use. Its `SessionResult` has the id, which is never 0."""

    requester: Requester = ANONYMOUS


@dataclass(slots=True)
class CloseSession(_SessionOperation):
    """An operation that closes a client session and drops its cached replies, if the user `requester` owns it."""

    session: int
    requester: Requester = ANONYMOUS

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_integer("session", self.session, lo=1)
        return SHARD_WIDE
