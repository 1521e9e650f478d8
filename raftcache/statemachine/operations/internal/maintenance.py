"""The base class of the commands with which a shard's leader expires, renews, evicts or purges keys."""

from collections.abc import Sequence

from raftcache.config.settings import LimitsSection
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot, Term
from raftcache.statemachine.model.layout import data_prefix
from raftcache.statemachine.model.limits import check_key
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations.operation import (
    KEY_OVERHEAD_BYTES,
    REQUEST_OVERHEAD_BYTES,
    KeyAccess,
    Operation,
    check_internal,
)
from raftcache.statemachine.tables.keys import KeyTable


class MaintenanceOperation(Operation):
    """The base class of commands in which a shard's leader names keys to expire, renew, evict or purge.

    The keys may change before the command is applied, so every replica checks each key again. A command without keys
    only advances the shard time.

    Result: an `InternalResult`. It reports failure if the log entry's term differs from `term`.
    """

    __slots__ = ()

    term: Term
    """The term of the leader that chose the keys. In an entry of another term, nothing is done (etcd #15247)."""
    keys: list[bytes]
    """The stored keys, which for long keys differ from the keys that clients use (`model/long_keys.py`)."""
    namespace: U32

    def execute(self, table: KeyTable) -> None:
        """Applies the command to those of its keys that still qualify. It cannot be refused."""
        raise NotImplementedError

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_internal(self, internal=internal)
        for key in self.keys:
            check_key(key, limits)
        return SHARD_WIDE

    def accesses(self) -> Sequence[KeyAccess]:
        return [KeyAccess(key, key + b"\0", reads=False, writes=True, namespace=self.namespace) for key in self.keys]

    def step_records(self) -> int:
        return len(self.keys)

    def lookups(self, table: KeyTable) -> list[bytes]:
        return [data_prefix(self.namespace) + key for key in self.keys]

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + KEY_OVERHEAD_BYTES * len(self.keys) + sum(map(len, self.keys))
