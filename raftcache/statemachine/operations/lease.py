"""The operations on leases and locks. `tables/leases.py` has their rules.

`Lock` grants a lease that claims a lock. The claim is kept alive and released like any lease, and `ObserveLock` waits
for it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftcache.errors import InvalidRequest, ValueTooLarge
from raftcache.ids import Slot
from raftcache.statemachine.model.lease_records import (
    LEASES,
    LOCK_CLAIMS_MAX,
    LOCK_VALUE_BYTES_MAX,
    LeaseTerms,
    check_lease,
    decode_members,
    key_of,
    slot_of_lease,
)
from raftcache.statemachine.model.limits import KvLimits, check_key
from raftcache.statemachine.model.results import LeaseResult, LockResult, Result, WriteResult
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.model.ttl import TTL_MS_MAX, Lifetime
from raftcache.statemachine.operations.fields import (
    EXTENDED,
    KEY,
    LEASE,
    STAMPED,
    TTL_MS,
    VALUE,
    FieldReader,
    FieldWriter,
)
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyAccess, Operation
from raftcache.statemachine.tables import leases
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import KeyTable

_IF_FREE: Final = 0x01


class LeaseOperation(Operation):
    """The base class of operations on the leases and locks of one slot."""

    __slots__ = ()

    def execute(self, table: KeyTable) -> Result:
        """Executes the operation on the shard's keys, and returns its result.

        Raises: `LeaseExpired`; then nothing has changed.
        """
        raise NotImplementedError


class _LeaseIdOperation(LeaseOperation):
    """The base class of lease operations whose only argument is a lease id."""

    __slots__ = ()

    lease: int

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        return slot_of_lease(self.lease)

    def accesses(self) -> Sequence[KeyAccess]:
        # Any key of the slot may have the lease.
        return (KeyAccess(b"", None, not self.writes(), self.writes()),)

    def encode(self, writer: FieldWriter) -> None:
        writer.write(lease=self.lease)


@dataclass(slots=True)
class GrantLease(LeaseOperation):
    """An operation that creates a lease with the TTL `ttl_ms` in the slot of `key`. Result: a `LeaseResult`."""

    key: bytes
    ttl_ms: int

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        check_key(self.key, limits)
        if not 0 < self.ttl_ms <= TTL_MS_MAX:
            raise InvalidRequest(
                f"the lease's TTL is {self.ttl_ms} ms; it must lie between 1 ms and 100 years",
                metadata={"field": "ttl_ms"},
            )
        return slot_of(self.key)

    def accesses(self) -> Sequence[KeyAccess]:
        return (KeyAccess(self.key, self.key + b"\0", reads=False, writes=True),)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.key)

    def execute(self, table: KeyTable) -> Result:
        table.next_revision()
        lease = leases.grant(table, slot_of(self.key), LeaseTerms(self.ttl_ms))
        return LeaseResult(table.revision, lease, self.ttl_ms, self.ttl_ms, [])

    def encode(self, writer: FieldWriter) -> None:
        writer.write(self.key, ttl_ms=self.ttl_ms)

    @staticmethod
    def decode(reader: FieldReader) -> "GrantLease":
        _allow(reader, STAMPED | TTL_MS | KEY)
        return GrantLease(reader.key_and_value()[0], reader.ttl_ms)


@dataclass(slots=True)
class KeepAlive(_LeaseIdOperation):
    """An operation that restarts the TTL of a lease. It takes no revision. Result: a `LeaseResult`."""

    lease: int

    def execute(self, table: KeyTable) -> Result:
        terms, _ = leases.require_alive(table, self.lease)
        table.set_lifetime(key_of(self.lease), LEASES, Lifetime(table.clock_ms + terms.ttl_ms))
        return LeaseResult(table.revision, self.lease, terms.ttl_ms, terms.ttl_ms, [])

    @staticmethod
    def decode(reader: FieldReader) -> "KeepAlive":
        _allow(reader, STAMPED | LEASE)
        return KeepAlive(reader.lease)


@dataclass(slots=True)
class RevokeLease(_LeaseIdOperation):
    """An operation that ends a lease, deletes its keys and drops its lock claim, all at one revision.

    Result: a `WriteResult`, whose `deleted` says whether the lease was alive.
    """

    lease: int

    def execute(self, table: KeyTable) -> Result:
        lived = table.is_lease_alive(self.lease)
        if lived:
            table.next_revision()
            table.pending_work = table.end_lease(self.lease, ChangeKind.DELETED)
        return WriteResult(table.revision, deleted=lived)

    @staticmethod
    def decode(reader: FieldReader) -> "RevokeLease":
        _allow(reader, STAMPED | LEASE)
        return RevokeLease(reader.lease)


@dataclass(slots=True)
class GetLease(_LeaseIdOperation):
    """An operation that reads a lease's remaining time and its keys.

    Result: a `LeaseResult`, with id 0 if the lease is gone.
    """

    lease: int

    @staticmethod
    def writes() -> bool:
        return False

    def execute(self, table: KeyTable) -> Result:
        if not table.is_lease_alive(self.lease):
            return LeaseResult(table.revision, 0, 0, 0, [])
        terms, left_ms = leases.require_alive(table, self.lease)
        keys = [
            key
            for namespace, key in decode_members(table.lease_members(self.lease))
            if namespace in table.namespaces.shares and not _is_expired(table, key, namespace)
        ]
        return LeaseResult(table.revision, self.lease, terms.ttl_ms, left_ms, keys)

    @staticmethod
    def decode(reader: FieldReader) -> "GetLease":
        _allow(reader, LEASE)
        return GetLease(reader.lease)


@dataclass(slots=True)
class Lock(LeaseOperation):
    """An operation that queues for the lock `name` by granting a new lease, behind all earlier claims.

    With `if_free` it makes no claim if the lock is held. Result: a `LockResult`.
    """

    name: bytes
    ttl_ms: int
    value: bytes = b""
    if_free: bool = False

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        if len(self.value) > LOCK_VALUE_BYTES_MAX:
            raise ValueTooLarge(
                f"the value of a lock has at most {LOCK_VALUE_BYTES_MAX} bytes, and this one has {len(self.value)}",
                metadata={"limit": str(LOCK_VALUE_BYTES_MAX), "actual": str(len(self.value))},
            )
        return GrantLease(self.name, self.ttl_ms).check(limits)

    def accesses(self) -> Sequence[KeyAccess]:
        return (KeyAccess(self.name, self.name + b"\0", reads=True, writes=True),)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.name) + len(self.value)

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        return LOCK_VALUE_BYTES_MAX

    def execute(self, table: KeyTable) -> Result:
        full = len(table.lock_claims(self.name)) >= LOCK_CLAIMS_MAX
        if full or (self.if_free and leases.queue(table, self.name)):
            return _lock_result(table, self.name, 0)
        table.next_revision()
        lease = leases.grant(table, slot_of(self.name), LeaseTerms(self.ttl_ms, self.name, self.value))
        return _lock_result(table, self.name, lease)

    def encode(self, writer: FieldWriter) -> None:
        writer.write(self.name, self.value, flags=_IF_FREE if self.if_free else 0, ttl_ms=self.ttl_ms)

    @staticmethod
    def decode(reader: FieldReader) -> "Lock":
        _allow(reader, STAMPED | TTL_MS | KEY | VALUE | _IF_FREE)
        name, value = reader.key_and_value()
        return Lock(name, reader.ttl_ms, value, bool(reader.present & _IF_FREE))


@dataclass(slots=True)
class ObserveLock(LeaseOperation):
    """An operation that reads who holds a lock, and whether `lease` still claims it. Result: a `LockResult`.

    The node that receives the request delays it for up to `wait_ms`: while `lease` is queued, or, without a lease,
    while the holder has `known_token`. Those two fields are not encoded, so the leader responds at once.
    """

    name: bytes
    lease: int = 0
    wait_ms: int = 0
    known_token: int = 0
    """The fencing token of the holder that the caller already knows.

    Without a lease, the request waits for another holder.
    """

    @staticmethod
    def writes() -> bool:
        return False

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: KvLimits, *, internal: bool = False) -> Slot:
        check_key(self.name, limits)
        check_lease(self.lease, self.name)
        return slot_of(self.name)

    def accesses(self) -> Sequence[KeyAccess]:
        return (KeyAccess(self.name, self.name + b"\0", reads=True, writes=False),)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.name)

    def execute(self, table: KeyTable) -> Result:
        return _lock_result(table, self.name, self.lease)

    def encode(self, writer: FieldWriter) -> None:
        writer.write(self.name, lease=self.lease)

    @staticmethod
    def decode(reader: FieldReader) -> "ObserveLock":
        _allow(reader, LEASE | KEY)
        return ObserveLock(reader.key_and_value()[0], reader.lease)


def _is_expired(table: KeyTable, key: bytes, namespace: int) -> bool:
    """Returns whether a key of a living lease has run out of its own TTL.

    The key's record is read only while the expiry index is still being built, after a restart.
    """
    expiry_ms = table.expiries.leased.get((namespace, key))
    if expiry_ms is not None:
        return table.has_passed(expiry_ms)
    return not table.expiries.complete and table.is_expired(key, namespace)


def _lock_result(table: KeyTable, name: bytes, lease: int) -> LockResult:
    """Returns the state of the lock `name`, as the caller with the lease id `lease` (0 for none) sees it."""
    queue = leases.queue(table, name)
    if not queue:
        return LockResult(table.revision, 0, 0, 0, b"")
    claim = lease if lease in queue and table.is_lease_alive(lease) else 0
    return LockResult(table.revision, claim, queue[0], len(queue) - 1, leases.require_alive(table, queue[0])[0].value)


def _allow(reader: FieldReader, fields: int) -> None:
    """Raises `MalformedBytes` if an encoded lease operation has a namespace, or a field outside the bit mask
    `fields`.
    """
    reader.allow(fields if reader.namespace else fields | EXTENDED)
