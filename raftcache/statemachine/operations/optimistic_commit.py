"""`OptimisticCommit`: the commit of a transaction that a gateway has computed from reads, such as a Redis MULTI or
script.

It differs from a `Transaction` in four ways:
- Its conflict check also notices a changed TTL.
- A conflict leaves the session's sequence number free. So all attempts share one number, and at most one succeeds.
- It carries the gateway's reply, which the session caches. So a retry gets the reply of the attempt that succeeded.
- Only its size in bytes is limited, not its number of operations.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from struct import Struct

from raftcache.errors import BatchTooLarge, InvalidRequest
from raftcache.ids import Revision, Slot
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, MalformedBytes
from raftcache.statemachine.model.limits import KvLimits, check_key, check_namespace, limit_metadata
from raftcache.statemachine.model.results import KeyEntry, WriteResult
from raftcache.statemachine.model.slots import SHARD_WIDE, SLOT_COUNT, slot_of
from raftcache.statemachine.operations.conditions import CONDITION_OVERHEAD_BYTES
from raftcache.statemachine.operations.fields import EXTENDED, STAMPED, FieldReader, FieldWriter
from raftcache.statemachine.operations.operation import (
    REQUEST_OVERHEAD_BYTES,
    KeyAccess,
    KeyOperation,
    Operation,
    read_operation,
    write_operation,
)
from raftcache.statemachine.tables.write_set import WriteSet

_HEAD = Struct(">HIII")
"""The head of an encoded commit: slot, number of keys read, number of changes, and length of the reply."""
_KEY_BYTES = Struct(">H")
_VERSION_TAG = Struct(">QQ")


def version_tag_of(entry: KeyEntry | None) -> bytes:
    """Returns a 16-byte tag that changes when the key is written or gets another TTL, but not when a sliding TTL is
    renewed.

    `entry` is None for an absent key.

    An optimistic transaction compares these tags to detect a conflict, as Redis' WATCH does.
    """
    if entry is None:
        return _VERSION_TAG.pack(0, 0)
    return _VERSION_TAG.pack(entry.mod_revision, entry.sliding_ms or entry.expiry_ms)


@dataclass(slots=True)
class OptimisticCommit(Operation):
    """An operation that applies `changes` at one revision, provided that no key in `seen` has changed since it was
    read.

    `seen` pairs each key with its `version_tag_of` at the time of the read.

    Result: a `WriteResult`. If it `succeeded`, `previous.value` holds `reply`.
    """

    slot: Slot
    seen: list[tuple[bytes, bytes]]
    changes: list[KeyOperation]
    reply: bytes = b""
    namespace: int = DEFAULT_NAMESPACE

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        """Validates the commit's size and keys, and returns its slot.

        All keys must lie in that slot, and each may be changed only once and without conditions.

        Raises: `InvalidRequest`.
        """
        size, bytes_max = self.request_bytes(), limits.transaction_bytes_max
        if size > bytes_max:
            raise BatchTooLarge(
                f"the transaction and its replies have {size} bytes; limits.transaction_bytes_max allows {bytes_max}: split it",
                metadata=limit_metadata("transaction_bytes_max", bytes_max, size),
            )
        check_namespace(self.namespace, internal=False)
        slots = [change.check(limits) for change in self.changes]
        for key, _ in self.seen:
            check_key(key, limits)
            slots.append(slot_of(key))
        if not 0 <= self.slot < SLOT_COUNT or slots.count(self.slot) != len(slots):
            raise InvalidRequest(f"the keys of a commit must lie in its slot, {self.slot}")
        plain = {each.key for each in self.changes if each.namespace == self.namespace and not each.has_conditions()}
        if len(plain) != len(self.changes):
            raise InvalidRequest("a commit changes each key once, in its own namespace, without further conditions")
        return self.slot

    def accesses(self) -> Sequence[KeyAccess]:
        """Returns the key ranges of the keys that the transaction has read, followed by those of its changes."""
        accesses = [KeyAccess(key, key + b"\0", reads=True, writes=False) for key, _ in self.seen]
        for change in self.changes:
            accesses += change.accesses()
        return accesses

    def request_bytes(self) -> int:
        """Returns the approximate memory of this request in bytes: the keys that were read, the changes, and the
        prepared reply to the client.
        """
        size = sum([CONDITION_OVERHEAD_BYTES + len(key) for key, _ in self.seen])
        return REQUEST_OVERHEAD_BYTES + size + len(self.reply) + sum([each.request_bytes() for each in self.changes])

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        """Returns the bytes of values in the result, which are those of the prepared reply to the client that the
        commit carries.
        """
        return len(self.reply)

    def evaluate(self, state: WriteSet) -> WriteResult:
        """Buffers the changes in `state` if all keys that were read are unchanged, and returns whether that was so.

        Raises: `InvalidRequest`; then nothing takes effect.
        """
        if any(version_tag_of(state.get(key)) != tag for key, tag in self.seen):
            return WriteResult(state.revision, False)
        for change in self.changes:
            change.evaluate(state)
        return WriteResult(state.revision, True, KeyEntry(b"", self.reply, 0, Revision(0), Revision(0)))

    def encode(self, writer: FieldWriter) -> None:
        """Writes the slot, the prepared reply, the keys that were read with their version tags, and the changes to
        `writer`, for the Raft log or for another node.
        """
        body = [_HEAD.pack(self.slot, len(self.seen), len(self.changes), len(self.reply)), self.reply]
        body += [_KEY_BYTES.pack(len(key)) + key + tag for key, tag in self.seen]
        writer.write(body=body, namespace=self.namespace)
        inner = FieldWriter(writer.parts)
        for change in self.changes:
            write_operation(inner, change)

    @staticmethod
    def decode(reader: FieldReader) -> "OptimisticCommit":
        """Reads the encoded commit of an optimistic transaction, such as a Redis MULTI, from `reader`.

        Raises: `MalformedBytes`, `struct.error`.
        """
        reader.allow(STAMPED | EXTENDED)
        slot, seen_count, change_count, reply_bytes = reader.unpack(_HEAD)
        commit = OptimisticCommit(Slot(slot), [], [], reader.take(reply_bytes), reader.namespace)
        for _ in range(seen_count):
            key = reader.take(reader.unpack(_KEY_BYTES)[0])
            commit.seen.append((key, reader.take(_VERSION_TAG.size)))
        for _ in range(change_count):
            inner = FieldReader(reader.data, reader.at)
            change = read_operation(inner, KeyOperation)
            if inner.slot != SHARD_WIDE or inner.stamp is not None:
                raise MalformedBytes(f"operation before {inner.at}: slot or stamp of its own inside a commit")
            assert isinstance(change, KeyOperation), type(change)
            commit.changes.append(change)
            reader.at = inner.at
        return commit


class DeleteOnlyCommit(OptimisticCommit):
    """An optimistic commit that writes no values, such as the release of a lock.

    It is accepted even when the disk is full.
    """

    __slots__ = ()

    @staticmethod
    def grows() -> bool:
        """Returns False: this commit writes no values. So a full shard accepts it, and so does a full disk until the
        log's reserved space runs low.
        """
        return False

    @staticmethod
    def decode(reader: FieldReader) -> OptimisticCommit:
        """Reads the encoded commit of an optimistic transaction that writes no values from `reader`.

        Raises: `MalformedBytes`, `struct.error`.
        """
        commit = OptimisticCommit.decode(reader)
        return DeleteOnlyCommit(commit.slot, commit.seen, commit.changes, commit.reply, commit.namespace)
