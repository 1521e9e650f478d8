"""The base class of the writes that can give their key a TTL."""

from raftcache.config.settings import LimitsSection
from raftcache.model.ids import Slot
from raftcache.statemachine.model.results import KeyEntry
from raftcache.statemachine.model.ttl import Lifetime, TtlKind, check_ttl
from raftcache.statemachine.operations.operation import KeyOperation
from raftcache.statemachine.tables.write_set import WriteSet


class TimedWrite(KeyOperation):
    """The base class of single-key writes that carry a TTL. It validates the TTL along with the key."""

    __slots__ = ()

    ttl_ms: int
    ttl_kind: TtlKind

    def check_key(self, limits: LimitsSection, *, internal: bool) -> Slot:
        check_ttl(self.ttl_ms, self.ttl_kind)
        return KeyOperation.check_key(self, limits, internal=internal)

    def lifetime_if_new(self, state: WriteSet, entry: KeyEntry | None) -> Lifetime:
        """Returns the write's lifetime for a new key, whose `entry` is None. An existing key keeps its own."""
        return state.lifetime(self.ttl_ms, self.ttl_kind if entry is None else TtlKind.KEEP, entry)
