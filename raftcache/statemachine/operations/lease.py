"""The operations on leases and locks. `tables/leases.py` has their rules.

`Lock` grants a lease that claims a lock. The claim is kept alive and released like any lease, and `ObserveLock` waits
for it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest, ValueTooLarge
from raftcache.formats.struct_format import U32, Local
from raftcache.model.ids import NO_USER, Slot
from raftcache.statemachine.indexes.leased_expiries import LeaseReadProgress
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, data_prefix
from raftcache.statemachine.model.lease_records import (
    LEASES,
    LOCK_CLAIMS_MAX,
    LOCK_VALUE_BYTES_MAX,
    LOCKS,
    LeasedKey,
    check_lease,
    decode_members,
    key_of,
    lock_key,
    slot_of_lease,
)
from raftcache.statemachine.model.limits import check_key, check_namespace
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.requester import ANONYMOUS, LeaseScope, Requester
from raftcache.statemachine.model.results import LeaseResult, LockResult, Result, RevokeLeaseResult
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.model.ttl import TTL_MS_MAX
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyAccess, Operation, lock_access
from raftcache.statemachine.tables import leases
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import KeyTable, record_keys_of
from raftcache.statemachine.tables.lease_terms import LEASE_TERMS, LeaseTerms


class LeaseOperation(Operation):
    """The base class of operations on the leases and locks of one slot."""

    __slots__ = ()

    requester: Requester
    """The user who has sent the operation. A lease that this user may not use counts as gone."""

    def needs_requester(self) -> bool:
        return True

    def set_requester(self, requester: Requester) -> None:
        self.requester = requester  # type: ignore[misc] # the subclasses have the slot

    def key_namespace(self) -> int:
        """Returns the namespace of the operation's key or lock, or that of the leases if it has neither. The
        operation runs only if that namespace exists.
        """
        return LEASES

    def execute(self, table: KeyTable) -> Result:
        """Executes the operation. Raises: `LeaseExpired`; then nothing has changed."""
        raise NotImplementedError


class _LeaseIdOperation(LeaseOperation):
    """An operation that names only a lease's id. `gateway/lease_access.py` checks the rights on that lease's keys."""

    __slots__ = ()

    lease: int

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        return slot_of_lease(self.lease)

    def lookups(self, table: KeyTable) -> list[bytes]:
        return record_keys_of([key_of(self.lease)], LEASES)


@dataclass(slots=True)
class GrantLease(LeaseOperation):
    """An operation that creates a lease with the TTL `ttl_ms` in the slot of `key`. Result: a `LeaseResult`."""

    key: bytes
    ttl_ms: int
    namespace: U32 = DEFAULT_NAMESPACE
    requester: Requester = ANONYMOUS

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_key(self.key, limits)
        check_namespace(self.namespace, internal=False)
        if not 0 < self.ttl_ms <= TTL_MS_MAX:
            raise InvalidRequest(
                f"the lease's TTL is {self.ttl_ms} ms; it must be between 1 ms and 100 years",
                metadata={"field": "ttl_ms"},
            )
        return slot_in(self.namespace, self.key)

    def accesses(self) -> Sequence[KeyAccess]:
        return (KeyAccess(self.key, self.key + b"\0", reads=False, writes=True, namespace=self.namespace),)

    def key_namespace(self) -> int:
        return self.namespace

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.key)

    def execute(self, table: KeyTable) -> Result:
        lease = leases.grant(table, LeaseTerms(self.ttl_ms, self.requester.user, self.namespace, self.key))
        return LeaseResult(table.revision, lease, self.ttl_ms, self.ttl_ms, [])


@dataclass(slots=True)
class KeepAlive(_LeaseIdOperation):
    """An operation that restarts the TTL of a lease, without advancing the revision. Result: a `LeaseResult`.

    If the lease has no owner, the requester becomes its owner.
    """

    lease: int
    requester: Requester = ANONYMOUS

    def execute(self, table: KeyTable) -> Result:
        """Raises: `LeaseExpired` if the lease is no longer alive."""
        terms = leases.require_usable(table, self.lease, self.requester)
        if terms.owner == NO_USER and self.requester.user != NO_USER:
            terms.owner = self.requester.user
            leases.restart(table, self.lease, terms)
        else:
            table.set_lifetime(key_of(self.lease), LEASES, leases.begin_lifetime(table, terms))
        return LeaseResult(table.revision, self.lease, terms.ttl_ms, terms.ttl_ms, [])


@dataclass(slots=True)
class RevokeLease(_LeaseIdOperation):
    """Ends a lease, its keys and its claim to a lock, all at one revision. Result: a `RevokeLeaseResult`."""

    lease: int
    requester: Requester = ANONYMOUS

    def lookups(self, table: KeyTable) -> list[bytes]:
        return leases.lease_record_keys(table, self.lease)

    def execute(self, table: KeyTable) -> Result:
        """Schedules the removal of the lease and its keys as `table.pending_work`, which the state machine runs next."""
        lived = leases.find(table, self.lease, self.requester) is not None
        if lived:
            table.next_revision()
            table.pending_work = leases.end_lease(table, self.lease, ChangeKind.DELETED)
        return RevokeLeaseResult(table.revision, lived)


@dataclass(slots=True)
class GetLease(_LeaseIdOperation):
    """Reads a lease's remaining time and its keys. Its `LeaseResult` has the id 0 if the lease is gone."""

    lease: int
    requester: Requester = ANONYMOUS
    progress: Local[LeaseReadProgress | None] = field(default=None, compare=False, repr=False)
    """What an attempt that has raised `NotCached` leaves to the next one."""

    @staticmethod
    def writes() -> bool:
        return False

    def execute(self, table: KeyTable) -> Result:
        found = leases.find(table, self.lease, self.requester)
        if found is None:
            return LeaseResult(table.revision, 0, 0, 0, [])
        terms, left_ms = found
        progress = self.progress = self.progress or LeaseReadProgress()
        members = _live_members(table, self.lease, progress)
        self.progress = None
        keys, namespaces = [member[1] for member in members], [member[0] for member in members]
        return LeaseResult(
            table.revision, self.lease, terms.ttl_ms, left_ms, keys, namespaces, LEASE_TERMS.encode(terms)
        )


@dataclass(slots=True)
class Lock(LeaseOperation):
    """An operation that acquires the lock `name` of `namespace`, or queues for it.

    It grants a new lease, which holds the lock once all earlier leases in the queue have ended.

    With `if_free` it does not queue if the lock is held. Result: a `LockResult`.
    """

    name: bytes
    ttl_ms: int
    value: bytes = b""
    if_free: bool = False
    namespace: U32 = DEFAULT_NAMESPACE
    requester: Requester = ANONYMOUS

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        if len(self.value) > LOCK_VALUE_BYTES_MAX:
            raise ValueTooLarge(
                f"the value of a lock may have at most {LOCK_VALUE_BYTES_MAX} bytes, but this one has "
                f"{len(self.value)}",
                metadata={"limit": str(LOCK_VALUE_BYTES_MAX), "actual": str(len(self.value))},
            )
        return GrantLease(self.name, self.ttl_ms, self.namespace).check(limits)

    def accesses(self) -> Sequence[KeyAccess]:
        return (lock_access(self.name, self.namespace, writes=True),)

    def key_namespace(self) -> int:
        return self.namespace

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.name) + len(self.value)

    def lookups(self, table: KeyTable) -> list[bytes]:
        return record_keys_of([lock_key(self.namespace, self.name)], LOCKS)

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        return LOCK_VALUE_BYTES_MAX

    def execute(self, table: KeyTable) -> Result:
        """Creates a lease and queues it for the lock. It only reports the lock's state if the queue is full, or if
        `if_free` is set and the lock is held.
        """
        lock = lock_key(self.namespace, self.name)
        if len(leases.lock_claims(table, lock)) >= LOCK_CLAIMS_MAX or (self.if_free and leases.queue(table, lock)):
            return _lock_result(table, lock, 0)
        terms = LeaseTerms(self.ttl_ms, self.requester.user, self.namespace, self.name, True, self.value)
        return _lock_result(table, lock, leases.grant(table, terms))


@dataclass(slots=True)
class ObserveLock(LeaseOperation):
    """An operation that reads who holds a lock, and whether `lease` still holds it or waits for it.

    Result: a `LockResult`.

    It is a long poll of up to `wait_ms`. With a `lease`, the request waits while that lease is queued. Without one, it
    waits while the holder has the fencing token `known_token`. The node that receives the request does the waiting.
    `wait_ms` and `known_token` are not sent to the leader, which responds at once.
    """

    name: bytes
    lease: int = 0
    wait_ms: Local[int] = 0
    known_token: Local[int] = 0
    """The fencing token of the holder that the caller already knows."""
    namespace: U32 = DEFAULT_NAMESPACE
    requester: Requester = ANONYMOUS

    @staticmethod
    def writes() -> bool:
        return False

    @staticmethod
    def grows() -> bool:
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_key(self.name, limits)
        check_namespace(self.namespace, internal=False)
        check_lease(self.lease, self.namespace, self.name)
        return slot_in(self.namespace, self.name)

    def accesses(self) -> Sequence[KeyAccess]:
        return (lock_access(self.name, self.namespace, writes=False),)

    def key_namespace(self) -> int:
        return self.namespace

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.name)

    def execute(self, table: KeyTable) -> Result:
        # A claim without an owner is found too, so that its holder goes on waiting when access control is switched on.
        requester = Requester(self.requester.user, max(self.requester.scope, LeaseScope.UNOWNED))
        usable = self.lease != 0 and leases.find(table, self.lease, requester) is not None
        return _lock_result(table, lock_key(self.namespace, self.name), self.lease if usable else 0)


def _live_members(table: KeyTable, lease: int, progress: LeaseReadProgress) -> list[LeasedKey]:
    """Returns the keys of a live lease, without those whose namespace is gone or whose own TTL has passed."""
    namespaces = table.namespaces
    members = [each for each in decode_members(table.lease_members(lease)) if each[0] in namespaces.shares]
    may_expire = {
        data_prefix(namespace) + stored_key(key): (namespace, key)
        for namespace, key in members
        if namespaces.usage(namespace).expiring > namespaces.usage(namespace).volatile.keys
    }
    expiries_ms, read_bytes = table.indexes.leased_expiries.read(list(may_expire), progress)
    table.work_bytes += read_bytes
    expired = {may_expire[key] for key, at_ms in expiries_ms.items() if at_ms and table.clock.has_passed(at_ms)}
    return [each for each in members if each not in expired]


def _lock_result(table: KeyTable, lock: bytes, lease: int) -> LockResult:
    """Returns the state of `lock`, a `lock_key`, for a caller with the live `lease`, or with 0 for none."""
    queue = leases.queue(table, lock)
    holder = table.get(key_of(queue[0]), LEASES) if queue else None
    if holder is None:
        return LockResult(table.revision, 0, 0, 0, b"")
    claim = lease if lease in queue else 0
    return LockResult(table.revision, claim, queue[0], len(queue) - 1, LEASE_TERMS.decode(holder.value).value)
