"""`DeleteKeys` deletes a long list of keys from a pinned namespace atomically, however large their values are.

A transaction is applied in one step, and is therefore limited in its keys and in the bytes of their values. That is too
little for a cache that clears a prefix with one DEL. So the keys of this operation stay in one byte string until they are
applied, and the state machine may pause after each. No read is served during these pauses
(`StateMachine.mid_command`), so no client sees a part of the keys deleted.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from struct import Struct
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.errors import BatchTooLarge, InvalidRequest
from raftcache.formats import U32
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import check_namespace, limit_metadata
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.slots import is_pinned, pinned_slot
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE, REQUEST_OVERHEAD_BYTES, KeyAccess, Operation
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import KeyTable, record_keys_of

_LENGTH: Final = Struct(">I")
_LENGTH_BYTES: Final = 4


def pack_key(key: bytes) -> bytes:
    """Returns `key` as it stands in `DeleteKeys.packed_keys`: its length in four bytes, and then the key itself."""
    length: bytes = _LENGTH.pack(len(key))
    return length + key


@dataclass(slots=True)
class DeleteKeys(Operation):
    """An operation that deletes keys from a pinned namespace, all or none. Each deleted key takes its own revision.

    Result: a `DeleteKeysResult`.
    """

    packed_keys: bytes
    """The concatenation of `pack_key` of each key. A key may occur more than once."""
    namespace: U32

    def keys(self) -> Iterator[bytes]:
        """Yields the keys to delete, in order."""
        packed, end = self.packed_keys, 0
        while end + _LENGTH_BYTES <= len(packed):
            start = end + _LENGTH_BYTES
            end = start + _LENGTH.unpack_from(packed, end)[0]
            yield packed[start:end]

    def delete_each(self, table: KeyTable) -> Iterator[bool]:
        """Deletes the keys from `table` in order, and yields for each whether it has existed.

        Raises: `Corruption`, `UnsupportedVersion`.
        """
        for key in self.keys():
            exists = table.get(key, self.namespace) is not None
            if exists:
                table.remove([stored_key(key)], self.namespace, ChangeKind.DELETED)
            yield exists

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        """Validates only the namespace and the total size of the keys, so that it takes constant time."""
        size, bytes_max = self.request_bytes(), limits.transaction_bytes_max
        if size > bytes_max:
            raise BatchTooLarge(
                f"the keys to delete take {size} bytes; limits.transaction_bytes_max allows {bytes_max}: delete fewer at a time",
                metadata=limit_metadata("transaction_bytes_max", bytes_max, size),
            )
        check_namespace(self.namespace, internal=False)
        if not is_pinned(self.namespace):
            raise InvalidRequest("only a pinned namespace can delete the keys of several slots together")
        return pinned_slot(self.namespace)

    def accesses(self) -> Sequence[KeyAccess]:
        return [KeyAccess(key, key + b"\0", reads=False, writes=True, namespace=self.namespace) for key in self.keys()]

    def lookups(self, table: KeyTable) -> list[bytes]:
        return record_keys_of(list(islice(self.keys(), LOOKUPS_AT_ONCE)), self.namespace)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.packed_keys)

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        """Returns an upper bound for the size of the result, which has one byte for each key."""
        return len(self.packed_keys) // _LENGTH_BYTES
