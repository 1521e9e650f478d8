"""`Get`: read one key."""

from dataclasses import dataclass

from raftcache.formats.struct_format import U32, Local
from raftcache.statemachine.model.collection_records import require_plain
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.results import GetResult
from raftcache.statemachine.model.ttl import TtlKind, needs_renewal
from raftcache.statemachine.operations.operation import KeyOperation
from raftcache.statemachine.tables.write_set import WriteSet


@dataclass(slots=True)
class Get(KeyOperation):
    """An operation that reads one key. Result: a `GetResult`, or a `Failure` if the key holds a collection."""

    key: bytes
    namespace: U32 = DEFAULT_NAMESPACE
    max_age_ms: int = 0
    """The staleness that a stale read accepts, in milliseconds; 0 accepts any.

    A replica that may be staler passes the read to the leader.
    """
    any_type: Local[bool] = False
    """Whether a collection gives a result instead of a `Failure`. It affects only a local read."""
    counts_as_use: Local[bool] = True
    """Whether the eviction policy learns of the read. It affects only a local read too."""

    @staticmethod
    def writes() -> bool:
        return False

    @staticmethod
    def grows() -> bool:
        return False

    def evaluate(self, state: WriteSet) -> GetResult:
        """Reads the key, and restarts its sliding TTL if that is due for renewal."""
        entry = state.get(self.key)
        require_plain(entry)
        if entry is not None and needs_renewal(entry):
            state.set_lifetime(self.key, state.lifetime(0, TtlKind.KEEP, entry))
            entry = state.get(self.key)
        return GetResult(state.revision, entry)
