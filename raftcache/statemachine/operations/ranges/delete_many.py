"""`DeleteMany`: one shard's part of a range delete. A gateway scans the range, and then deletes the keys that it
found.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from struct import Struct

from raftcache.ids import Revision, Slot
from raftcache.statemachine.model.key_column import encode_column, read_column
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, DEFAULT_NAMESPACE, data_prefix
from raftcache.statemachine.model.limits import KvLimits, check_key, check_namespace
from raftcache.statemachine.model.results import IncrementResult, ScanResult
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.operations.fields import EXTENDED, STAMPED, FieldReader, FieldWriter
from raftcache.statemachine.operations.internal.expiry import KEY_OVERHEAD_BYTES
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyAccess, Operation
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import KeyTable

_HEAD = Struct(">QH")
"""The head of an encoded `DeleteMany`: its revision and the number of keys. The key lengths and the keys follow."""
_DRAW = Struct(">Q")


@dataclass(slots=True)
class DeleteMany(Operation):
    """An operation that deletes, at one revision, those of `keys` that already existed at the revision `as_of`.

    Keys created later stay, so a retry deletes nothing new.

    Result: an `IncrementResult` with the number of deleted keys.
    """

    keys: list[bytes]
    as_of: Revision
    namespace: int = DEFAULT_NAMESPACE

    def execute(self, table: KeyTable) -> IncrementResult:
        """Deletes the keys from `table`, and returns their number. It skips keys in slots that the shard does not
        own.
        """
        found = [table.get(key, self.namespace) for key in dict.fromkeys(self.keys) if table.owned[slot_of(key)]]
        keys = [entry.key for entry in found if entry is not None and entry.create_revision <= self.as_of]
        table.remove(keys, self.namespace, ChangeKind.DELETED)
        return IncrementResult(table.revision, len(keys))

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        for key in self.keys:
            check_key(key, limits)
        check_namespace(self.namespace, internal=internal)
        return SHARD_WIDE

    def accesses(self) -> Sequence[KeyAccess]:
        return [KeyAccess(key, key + b"\0", reads=False, writes=True) for key in self.keys]

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + KEY_OVERHEAD_BYTES * len(self.keys) + sum(map(len, self.keys))

    def write_count(self) -> int:
        return len(self.keys)

    def encode(self, writer: FieldWriter) -> None:
        keys = self.keys
        writer.write(body=(_HEAD.pack(self.as_of, len(keys)), encode_column(keys)), namespace=self.namespace)

    @staticmethod
    def decode(reader: FieldReader) -> "DeleteMany":
        reader.allow(STAMPED | EXTENDED)
        as_of, count = reader.unpack(_HEAD)
        keys, reader.at = read_column(reader.data, reader.at, count)
        return DeleteMany(keys, as_of, reader.namespace)


@dataclass(slots=True)
class PickKey(Operation):
    """A read that picks a random stored key of a namespace, using the 64 random bits in `draw`.

    The key may be expired, so the caller should only start a scan from it.

    Result: a `ScanResult` without entries, whose `next_key` is the key and whose `count` is the number of stored keys.
    """

    draw: int
    namespace: int = DEFAULT_NAMESPACE

    def read(self, table: KeyTable) -> ScanResult:
        """Picks the random key from `table`. Raises: `Corruption`."""
        used = table.usage.get(self.namespace)
        if used is None:
            return ScanResult(table.revision)
        key = table.fingerprints.pick_random(data_prefix(self.namespace), data_prefix(self.namespace + 1), self.draw)
        return ScanResult(table.revision, [], used.keys, True, key[DATA_PREFIX_BYTES:])

    @staticmethod
    def writes() -> bool:
        return False

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        check_namespace(self.namespace, internal=internal)
        return SHARD_WIDE

    def accesses(self) -> Sequence[KeyAccess]:
        return (KeyAccess(b"", None, reads=True, writes=False),)

    def encode(self, writer: FieldWriter) -> None:
        writer.write(body=(_DRAW.pack(self.draw),), namespace=self.namespace)

    @staticmethod
    def decode(reader: FieldReader) -> "PickKey":
        reader.allow(EXTENDED)
        return PickKey(reader.unpack(_DRAW)[0], reader.namespace)
