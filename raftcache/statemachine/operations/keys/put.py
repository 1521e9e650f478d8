"""`Put`: write one key. `PutMany`: plain puts of many keys as one command."""

from collections.abc import Sequence
from dataclasses import dataclass
from struct import Struct, pack, unpack_from
from typing import Final

from raftcache.config.settings import KEY_BYTES_CEILING, VALUE_BYTES_CEILING, LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.formats import MalformedBytes
from raftcache.ids import Slot
from raftcache.statemachine.model.collection_records import require_plain
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.lease_records import check_lease
from raftcache.statemachine.model.limits import all_fit, check_key, check_namespace, check_value
from raftcache.statemachine.model.requester import ANONYMOUS, Requester
from raftcache.statemachine.model.results import WriteResult
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_in
from raftcache.statemachine.model.ttl import TTL_MS_MAX, TtlKind, check_ttl
from raftcache.statemachine.operations.conditions import (
    RETURN_PREVIOUS,
    ConditionalWrite,
    Conditions,
    all_hold,
    conditions_bytes,
    encode_conditions,
    read_conditions,
)
from raftcache.statemachine.operations.fields import (
    CONDITIONED,
    EXTENDED,
    KEY,
    LEASE,
    STAMPED,
    TTL,
    TTL_MS,
    VALUE,
    FieldReader,
    FieldWriter,
)
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyAccess, Operation
from raftcache.statemachine.tables.write_set import WriteSet

PUT_OVERHEAD_BYTES: Final = 128
"""The approximate memory of each put in a `PutMany`, beyond its key and value."""

NUMBERED: Final = 0x01
"""The flag of an encoded `PutMany` whose puts are separate commands, numbered consecutively from its session stamp."""

_COUNT = Struct(">I")


@dataclass(slots=True)
class Put(ConditionalWrite):
    """An operation that writes one key if all `conditions` on that key hold.

    Result: a `WriteResult`, which includes the replaced entry if `return_previous` is set.
    """

    key: bytes
    value: bytes
    conditions: Conditions = ()
    return_previous: bool = False
    ttl_ms: int = 0
    lease: int = 0
    namespace: int = DEFAULT_NAMESPACE
    ttl_kind: TtlKind = TtlKind.FIXED
    requester: Requester = ANONYMOUS
    """The user who has sent the write. It matters, and is encoded, only if there is a `lease`."""

    def is_plain(self) -> bool:
        """Returns whether this put can take the fast path: it has only a valid key, value and fixed TTL, and no other
        options.

        Only a missing or full namespace can refuse such a put.
        """
        if self.conditions or self.return_previous or self.lease or 0 < self.namespace < FIRST_NAMED_NAMESPACE:
            return False
        if self.ttl_kind is not TtlKind.FIXED or not 0 <= self.ttl_ms <= TTL_MS_MAX:
            return False
        return 0 < len(self.key) <= KEY_BYTES_CEILING and len(self.value) <= VALUE_BYTES_CEILING

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        """Validates the key, value, TTL, lease and conditions against `limits`, and returns the key's slot.

        Raises: `InvalidRequest`.
        """
        # The plain put first: it is most of what a gateway sees.
        if len(self.key) <= limits.key_bytes_max and len(self.value) <= limits.value_bytes_max and self.is_plain():
            return slot_in(self.namespace, self.key)
        slot = self.check_key(limits, internal=internal)
        check_value(self.value, limits)
        check_ttl(self.ttl_ms, self.ttl_kind)
        check_lease(self.lease, self.namespace, self.key)
        self.check_conditions(limits)
        return slot

    def request_bytes(self) -> int:
        """Returns the approximate memory of this request in bytes: its key, value and conditions, and a fixed
        overhead.
        """
        size = REQUEST_OVERHEAD_BYTES + len(self.key) + len(self.value)
        return size + conditions_bytes(self.conditions) if self.conditions else size

    def needs_requester(self) -> bool:
        """Returns whether the write attaches its key to a lease, which only some users may do."""
        return self.lease != 0

    def set_requester(self, requester: Requester) -> None:
        """Records who has sent the write, to be compared with the owner of its lease."""
        self.requester = requester

    def evaluate(self, state: WriteSet) -> WriteResult:
        """Writes the value to `state`, which buffers the writes of one command, and returns the result.

        If a condition does not hold, it returns a failed result with the key's current entry instead.
        """
        entry = state.get(self.key)
        if self.return_previous:
            require_plain(entry)
        if not all_hold(self.conditions, state):
            return WriteResult(state.revision, False, None, entry)
        state.require_lease(self.lease, self.requester)
        state.put(self.key, self.value, state.leased_lifetime(self.ttl_ms, self.ttl_kind, entry, self.lease))
        return WriteResult(state.revision, True, entry if self.return_previous else None)

    def encode(self, writer: FieldWriter) -> None:
        """Writes the key, value, conditions, TTL and lease to `writer`, for the Raft log or for another node."""
        writer.write(
            self.key,
            self.value,
            flags=RETURN_PREVIOUS if self.return_previous else 0,
            conditions=encode_conditions(self.conditions),
            namespace=self.namespace,
            ttl_ms=self.ttl_ms,
            ttl_kind=self.ttl_kind,
            lease=self.lease,
            requester=self.requester if self.lease else None,
        )

    @staticmethod
    def decode(reader: FieldReader) -> "Put":
        """Reads an encoded put of one key from `reader`. Raises: `MalformedBytes`, `struct.error`."""
        reader.allow(STAMPED | EXTENDED | TTL | LEASE | CONDITIONED | KEY | VALUE | RETURN_PREVIOUS)
        conditions = read_conditions(reader)
        requester = reader.requester() if reader.lease else ANONYMOUS
        key, value = reader.key_and_value()
        previous = bool(reader.present & RETURN_PREVIOUS)
        return Put(
            key,
            value,
            conditions,
            previous,
            reader.ttl_ms,
            reader.lease,
            reader.namespace,
            reader.ttl_kind(),
            requester,
        )


@dataclass(slots=True)
class PutMany(Operation):
    """Unconditional puts of many keys of one shard.

    They are applied in order, each at its own revision, as if sent alone.

    A batch thus needs only one request, one command and one result. It is encoded by column, which is faster: the count
    (u32), all key lengths (u32), all value lengths (u32), all keys, and all values.

    Result: a `PutManyResult`.
    """

    keys: list[bytes]
    values: list[bytes]
    """The value of each key in `keys`, in the same order."""
    ttl_ms: int = 0
    """The fixed TTL of every key, or 0 for the namespace's default."""
    namespace: int = DEFAULT_NAMESPACE

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        """Checks that there is at least one key and a value for each, validates them and the TTL, and returns
        `SHARD_WIDE` (no single slot).

        Raises: `InvalidRequest`.
        """
        keys, values = self.keys, self.values
        if not keys or len(keys) != len(values):
            raise InvalidRequest(
                f"the batch of puts has {len(keys)} keys and {len(values)} values; it needs at least one key, and one value for each"
            )
        # All at once; one by one only to find the one that is wrong.
        if not all_fit(keys, values, limits):
            for key in keys:
                check_key(key, limits)
            for value in values:
                check_value(value, limits)
        check_ttl(self.ttl_ms, TtlKind.FIXED)
        check_namespace(self.namespace, internal=False)
        return SHARD_WIDE

    def accesses(self) -> Sequence[KeyAccess]:
        """Returns one written key range for each key of the batch."""
        return [KeyAccess(key, key + b"\0", reads=False, writes=True, namespace=self.namespace) for key in self.keys]

    def request_bytes(self) -> int:
        """Returns the approximate memory of this request in bytes: all keys and values, and an overhead for each
        put.
        """
        size = sum(map(len, self.keys)) + sum(map(len, self.values))
        return REQUEST_OVERHEAD_BYTES + PUT_OVERHEAD_BYTES * len(self.keys) + size

    def write_count(self) -> int:
        """Returns the number of puts in the batch, each of which counts as one write in statistics."""
        return len(self.keys)

    def encode(self, writer: FieldWriter) -> None:
        """Writes all keys and values and their common TTL to `writer` as one operation, for the Raft log or for another
        node.
        """
        self.encode_with(writer, 0)

    def encode_with(self, writer: FieldWriter, flags: int) -> None:
        """Writes all keys and values and their common TTL to `writer`, with the given `flags`.

        The flag `NUMBERED` gives each put its own sequence number in the client's session.

        Raises: `ValueError` if the batch is empty or lacks values.
        """
        keys, values = self.keys, self.values
        count = len(keys)
        if not count or count != len(values):
            raise ValueError(f"many puts of {count} keys and {len(values)} values cannot be encoded")
        lengths = pack(f">{2 * count}I", *map(len, keys), *map(len, values))
        writer.write(
            flags=flags,
            body=(_COUNT.pack(count), lengths, *keys, *values),
            ttl_ms=self.ttl_ms,
            namespace=self.namespace,
        )

    @staticmethod
    def decode(reader: FieldReader) -> "PutMany":
        """Reads an encoded batch of puts from `reader`. Raises: `MalformedBytes`, `struct.error`."""
        reader.allow(EXTENDED | TTL_MS | (STAMPED | NUMBERED if reader.present & STAMPED else 0))
        (count,) = reader.unpack(_COUNT)
        if not count:
            raise MalformedBytes(f"many puts before {reader.at} are announced, and none follows")
        lengths: tuple[int, ...] = unpack_from(f">{2 * count}I", reader.data, reader.at)
        reader.at += 8 * count
        parts = [reader.take(size) for size in lengths]
        return PutMany(parts[:count], parts[count:], reader.ttl_ms, reader.namespace)
