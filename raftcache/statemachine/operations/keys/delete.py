"""`Delete`: remove one key."""

from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.model.collection_records import require_plain
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.results import WriteResult
from raftcache.statemachine.operations.conditions import ConditionalWrite, Conditions, all_hold, conditions_bytes
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES
from raftcache.statemachine.tables.write_set import WriteSet


@dataclass(slots=True)
class Delete(ConditionalWrite):
    """Deletes one key if all `conditions` hold. For an absent key it succeeds, and takes no revision."""

    key: bytes
    conditions: Conditions = ()
    return_previous: bool = False
    namespace: U32 = DEFAULT_NAMESPACE

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        self.check_conditions(limits)
        return self.check_key(limits, internal=internal)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.key) + conditions_bytes(self.conditions)

    def evaluate(self, state: WriteSet) -> WriteResult:
        entry = state.get(self.key)
        if self.return_previous:
            require_plain(entry)
        if not all_hold(self.conditions, state):
            return WriteResult(state.revision, False, None, entry)
        if entry is None:
            return WriteResult(state.revision)
        state.put(self.key, None)
        return WriteResult(state.revision, True, entry if self.return_previous else None, None, True)
