"""`Touch` sets or removes a key's TTL, and `TimeToLive` reads how much of it is left."""

from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.results import GetResult, KeyEntry, WriteResult
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations.keys.timed_write import TimedWrite
from raftcache.statemachine.operations.operation import KeyOperation
from raftcache.statemachine.tables.write_set import WriteSet


@dataclass(slots=True)
class Touch(TimedWrite):
    """An operation that replaces a key's TTL. Value, version and revisions stay, so conditions on them still hold.
    The shard's revision advances, unless the operation only renews a sliding TTL.

    Result: a `WriteResult`, which `succeeded` if the key exists. With `return_entry`, `previous` is the key before the
    change.
    """

    key: bytes
    ttl_ms: int = 0
    ttl_kind: TtlKind = TtlKind.FIXED
    return_entry: bool = False
    namespace: U32 = DEFAULT_NAMESPACE

    @staticmethod
    def grows() -> bool:
        # Setting a TTL is a way to free space in a full shard. It is rejected later than other writes, if it `lengthens`.
        return False

    def lengthens(self, entry: KeyEntry) -> bool:
        """Returns whether it would add a field to the record of `entry`. That takes few bytes, but can split a page."""
        if self.ttl_kind is TtlKind.SLIDING:
            return not entry.sliding_ms
        return bool(self.ttl_ms) and not entry.expiry_ms

    def reads(self) -> bool:
        return self.return_entry

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        if not (self.ttl_ms or self.ttl_kind):
            raise InvalidRequest("a touch needs the key's new TTL, or `no_ttl`", metadata={"field": "expiry"})
        return self.check_key(limits, internal=internal)

    def evaluate(self, state: WriteSet) -> WriteResult:
        entry = state.get(self.key)
        if entry is not None:
            state.set_lifetime(self.key, state.leased_lifetime(self.ttl_ms, self.ttl_kind, entry, entry.lease))
            if self.ttl_kind is not TtlKind.KEEP:
                state.touch(self.key)
        return WriteResult(state.revision, entry is not None, entry if self.return_entry else None)


@dataclass(slots=True)
class TimeToLive(KeyOperation):
    """Reads a key's TTL and metadata without its value. Unlike `Get`, it does not renew a sliding TTL."""

    key: bytes
    namespace: U32 = DEFAULT_NAMESPACE

    @staticmethod
    def writes() -> bool:
        return False

    @staticmethod
    def grows() -> bool:
        return False

    def evaluate(self, state: WriteSet) -> GetResult:
        entry = state.get(self.key)
        return GetResult(state.revision, None if entry is None else entry.without_value())
