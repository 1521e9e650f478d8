"""What a shard's leader proposes by itself for keys that it names: `Expire` removes them, `Renew` restores their sliding TTL.

The leader chooses by what it has applied, and the keys may change before its entry is. So every replica looks at each key again.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from struct import Struct
from typing import Final

from raftcache.errors import InvalidRequest
from raftcache.ids import Slot, Term
from raftcache.statemachine.model.key_column import encode_column, read_column
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE
from raftcache.statemachine.model.limits import KvLimits, check_key
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.model.ttl import lifetime_after_use
from raftcache.statemachine.operations.fields import EXTENDED, STAMPED, FieldReader, FieldWriter
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyAccess, Operation
from raftcache.statemachine.tables import leases
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import KeyTable

KEY_OVERHEAD_BYTES: Final = 48
"""Memory of each key, beside its bytes."""

_HEAD = Struct(">QH")
"""Term, count of keys. Their lengths follow, u16 each, then the keys."""


class MaintenanceOperation(Operation):
    """See the module. Without keys it only carries the shard's time into the log. Result: `WriteResult`."""

    __slots__ = ()

    term: Term
    """Of the leader that chose the keys. In an entry of another term the command does nothing (etcd #15247)."""
    keys: list[bytes]
    namespace: int

    def execute(self, table: KeyTable) -> None:
        """Do it. Nothing can refuse it."""
        raise NotImplementedError

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        if not internal:
            raise InvalidRequest(f"{type(self).__name__} is a command of the cluster itself; clients cannot send it")
        for key in self.keys:
            check_key(key, limits)
        return SHARD_WIDE

    def accesses(self) -> Sequence[KeyAccess]:
        return [KeyAccess(key, key + b"\0", reads=False, writes=True) for key in self.keys]

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + KEY_OVERHEAD_BYTES * len(self.keys) + sum(map(len, self.keys))

    def encode(self, writer: FieldWriter) -> None:
        keys = self.keys
        writer.write(body=(_HEAD.pack(self.term, len(keys)), encode_column(keys)), namespace=self.namespace)


def read_maintenance(reader: FieldReader) -> tuple[Term, list[bytes], int]:
    """The inverse of `MaintenanceOperation.encode`: term, keys and namespace. Raises: `MalformedBytes`, `struct.error`."""
    reader.allow(STAMPED | EXTENDED)
    term, count = reader.unpack(_HEAD)
    keys, reader.at = read_column(reader.data, reader.at, count)
    return term, keys, reader.namespace


@dataclass(slots=True)
class Expire(MaintenanceOperation):
    """Remove those of the keys that are expired, at one revision."""

    term: Term
    keys: list[bytes]
    namespace: int = DEFAULT_NAMESPACE

    def execute(self, table: KeyTable) -> None:
        keys = table.limit_by_record_bytes(self.keys, self.namespace)
        expired = [key for key in keys if table.is_expired(key, self.namespace)]
        if self.namespace == leases.LEASES:
            table.pending_work = leases.expire(table, expired)
        else:
            table.remove(expired, self.namespace, ChangeKind.EXPIRED)

    @staticmethod
    def decode(reader: FieldReader) -> "Expire":
        return Expire(*read_maintenance(reader))


@dataclass(slots=True)
class Renew(MaintenanceOperation):
    """Begin the sliding TTL anew, of those keys that have one and are not expired."""

    term: Term
    keys: list[bytes]
    namespace: int = DEFAULT_NAMESPACE

    def execute(self, table: KeyTable) -> None:
        for key in table.limit_by_record_bytes(self.keys, self.namespace):
            entry = table.get(key, self.namespace)
            if entry is not None and entry.sliding_ms:
                table.set_lifetime(key, self.namespace, lifetime_after_use(entry, table.clock_ms))

    @staticmethod
    def decode(reader: FieldReader) -> "Renew":
        return Renew(*read_maintenance(reader))
