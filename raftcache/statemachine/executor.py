"""Executes one command or read on the tables of a shard.

A command is first evaluated, and written only when nothing can refuse it any more. So a command whose result is a
`Failure` has changed nothing. The message of a failure may quote the state, but nothing that differs between nodes.
"""

from raftcache.config.settings import KEY_BYTES_CEILING, LimitsSection
from raftcache.errors import Fenced, InvalidRequest, LeaseExpired, Unavailable, WrongShard, WrongType
from raftcache.model.ids import Index, Slot, Term
from raftcache.statemachine.model.collection_records import wrong_type_error
from raftcache.statemachine.model.layout import FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.limits import CEILINGS, LOOKUP_KEY_BYTES_MAX, describe_key
from raftcache.statemachine.model.restore_revisions import session_number_min
from raftcache.statemachine.model.results import KeyEntry, ValueType
from raftcache.statemachine.model.slots import SHARD_WIDE, SLOT_COUNT, slot_in
from raftcache.statemachine.operations import (
    SYSTEM_NAMESPACE,
    CheckUnchanged,
    CloseSession,
    CloseSessionResult,
    Command,
    CommitPart,
    DeleteMany,
    Failure,
    Get,
    GetResult,
    InternalResult,
    KeyOperation,
    KeyspaceRead,
    LeaseOperation,
    LoadRecords,
    MaintenanceOperation,
    OpenSession,
    Operation,
    OptimisticCommit,
    Put,
    Restore,
    Result,
    Scan,
    SessionResult,
    SetCachedSlots,
    SetNamespaces,
    SetWriteLimit,
    SplitOperation,
    Transaction,
    WriteResult,
    value_bytes,
)
from raftcache.statemachine.scan import ASSEMBLED_BYTES_MAX, make_plain, scan, string_bytes
from raftcache.statemachine.tables import quotas
from raftcache.statemachine.tables.eviction import count_use
from raftcache.statemachine.tables.keys import NO_PAUSE, KeyTable
from raftcache.statemachine.tables.meta import ShardPhase, SlotOwnership
from raftcache.statemachine.tables.sessions import SessionTable
from raftcache.statemachine.tables.write_set import WriteSet


class OperationExecutor:
    """Checks an operation against the limits, the shard's slots and its namespaces, and executes it."""

    def __init__(self, keys: KeyTable, sessions: SessionTable, ownership: SlotOwnership, limits: LimitsSection) -> None:
        self.term = Term(0)
        """The term of the entry that is being applied."""
        self.is_open = False
        self._keys = keys
        self._sessions = sessions
        self._ownership = ownership
        self._limits = limits
        self._update_served_slots()

    def execute(self, command: Command, index: Index, position: int, namespaces_epoch: int) -> Result:
        """Checks and executes the command at `position` in the entry `index`. `namespaces_epoch` is the version of the
        namespace list with which the command was made.

        `EntryApplier` executes what may pause: a `PutMany`, and a commit that fails here with `BatchTooLarge`.
        """
        operation, keys = command.operation, self._keys
        # Most writes of a cache are plain puts.
        if type(operation) is Put and operation.is_plain():
            key = operation.key
            if slot_in(operation.namespace, key) != command.slot:
                # Accounted to the wrong slot, the record would fail every later verification.
                return _misrouted_failure(key, command.slot)
            names, values = [key], [operation.value]
            is_served = keys.namespaces.refusal(operation.namespace, namespaces_epoch) is None
            if is_served and quotas.has_quota_for_all(keys, names, values, operation.namespace):
                if not keys.owned[command.slot]:
                    return self._wrong_shard(command.slot)
                keys.put(names, values, operation.ttl_ms, operation.namespace, [command.slot], NO_PAUSE)
                return WriteResult(keys.revision)
        if failure := self._refusal(command):
            return failure
        try:
            if isinstance(operation, (KeyOperation, Transaction, OptimisticCommit)):
                return keys.namespaces.refusal(operation.namespace, namespaces_epoch) or self._evaluate(operation)
            if isinstance(operation, LeaseOperation):
                return keys.namespaces.refusal(operation.key_namespace(), namespaces_epoch) or operation.execute(keys)
        except (InvalidRequest, LeaseExpired, Fenced) as refusal:
            return Failure(refusal.reason, refusal.message)
        return self._execute_internal(operation, index, position, namespaces_epoch)

    def _execute_internal(self, operation: Operation, index: Index, position: int, namespaces_epoch: int) -> Result:
        """Executes a checked command that a node has made itself, in the background or as one step of a client's call."""
        keys = self._keys
        match operation:
            case DeleteMany() | LoadRecords() | Restore():
                return keys.namespaces.refusal(operation.namespace, namespaces_epoch) or operation.execute(keys)
            case CommitPart():
                return operation.execute(keys)
            case MaintenanceOperation():
                if operation.term == self.term:
                    operation.execute(keys)
                return InternalResult(keys.revision, operation.term == self.term)
            case OpenSession():
                keys.work_bytes += self._sessions.opening_work_bytes()
                session = self._sessions.open(
                    operation.requester.user, index, position, session_number_min(keys.revision)
                )
                return SessionResult(keys.revision, session)
            case CloseSession():
                closed = self._sessions.close(operation.session, operation.requester.user)
                return CloseSessionResult(keys.revision, closed)
            case SetNamespaces():
                return InternalResult(keys.revision, operation.execute(keys.namespaces))
            case SetWriteLimit():
                operation.execute(keys.namespaces)
                return InternalResult(keys.revision)
            case SetCachedSlots():
                self._ownership.cached_slots = operation.bitmap
                self._ownership.delegation_ms = operation.delegation_ms if operation.bitmap else 0
                return InternalResult(keys.revision)
            case SplitOperation():
                return self._execute_split(operation, index, position)
            case _:
                raise AssertionError(f"{type(operation).__name__} cannot be executed")

    def _refusal(self, command: Command) -> Failure | None:
        """Returns a `Failure` if the command is invalid, or the shard does not serve its slot."""
        operation = command.operation
        try:
            slot = operation.check(CEILINGS, internal=True)
        except InvalidRequest as error:
            return Failure(error.reason, error.message)
        if slot == SHARD_WIDE:
            is_served = self.is_open or isinstance(operation, (SplitOperation, CloseSession))
            return None if is_served else self._not_open_failure()
        if slot != command.slot:
            accesses = operation.accesses()
            return _misrouted_failure(accesses[0].lo, command.slot) if accesses else _KEYLESS_MISROUTED
        return None if self._keys.owned[slot] else self._wrong_shard(slot)

    def _evaluate(self, operation: KeyOperation | Transaction | OptimisticCommit) -> Result:
        """Evaluates an operation and applies its writes, or returns a `Failure` if they exceed the quota.

        Raises: `InvalidRequest`, `LeaseExpired` or `Fenced`, before anything is written.
        """
        state = WriteSet(self._keys, operation.namespace)
        result = operation.evaluate(state)
        may_overdraw = isinstance(operation, OptimisticCommit) and operation.may_overdraw()
        if refusal := quotas.over_quota(
            self._keys, state.writes, state.lifetimes, operation.namespace, state.collections, may_overdraw
        ):
            return refusal
        result.revision = state.revision_after
        state.commit()
        if type(operation) is Transaction:
            # It may return one value many times, and each copy has to be encoded.
            self._keys.work_bytes += value_bytes(result)
        return result

    def _execute_split(self, operation: SplitOperation, index: Index, position: int) -> Result:
        phase = self._ownership.phase
        result = operation.execute(self._ownership, self._keys, index, position)
        if self._ownership.phase is not phase:
            self._update_served_slots()
        return result

    def _update_served_slots(self) -> None:
        """Lets the shard serve its slots if its phase is open, and none otherwise."""
        self.is_open = self._ownership.phase is ShardPhase.OPEN
        self._keys.is_filling = self._ownership.phase is ShardPhase.FILLING
        self._keys.set_owned_slots(self._ownership.ranges if self.is_open else ())

    def read(self, operation: Operation, slot: Slot, namespaces_epoch: int) -> Result:
        """Checks and executes one read. Raises: `Corruption`, `UnsupportedVersion`."""
        if isinstance(operation, KeyOperation):
            key, namespace = operation.key, operation.namespace
            if namespace != SYSTEM_NAMESPACE:
                if slot_in(namespace, key) != slot:
                    return _misrouted_failure(key, slot)
                if not self._keys.owned[slot]:
                    return self._wrong_shard(slot)
            if len(key) > LOOKUP_KEY_BYTES_MAX or SYSTEM_NAMESPACE < namespace < FIRST_NAMED_NAMESPACE:
                return _failed_check(operation)
            if failure := self._keys.namespaces.refusal(namespace, namespaces_epoch):
                return failure
            if type(operation) is Get:
                return self._get(operation)
            assert not operation.writes(), f"{type(operation).__name__} is not a read"
            result = operation.evaluate(WriteSet(self._keys, namespace))
            result.revision = self._keys.revision
            return result
        return self._read_many(operation, slot, namespaces_epoch) if self.is_open else self._not_open_failure()

    def _get(self, operation: Get) -> Result:
        """Executes a checked `Get`. Unlike `Get.evaluate`, it needs no write set, and turns a bitmap into a plain value."""
        entry = self._keys.get(operation.key, operation.namespace)
        if entry is not None:
            if entry.root and not operation.any_type:
                if entry.value_type is ValueType.BITMAP:
                    make_plain(self._keys, entry, operation.namespace, with_value=True)
                if entry.root:
                    return _not_plain_failure(entry)
            if self._keys.indexes.eviction_policies and operation.counts_as_use:
                count_use(self._keys, entry, operation.namespace, in_log=False)
        return GetResult(self._keys.revision, entry)

    def _read_many(self, operation: Operation, slot: Slot, namespaces_epoch: int) -> Result:
        """Checks and executes a read of several keys, of a lease or of a lock, in an open shard."""
        if type(operation) is CheckUnchanged and not self._keys.owned[slot]:
            return self._wrong_shard(slot)
        if isinstance(operation, (CheckUnchanged, KeyspaceRead)):
            return self._keys.namespaces.refusal(operation.namespace, namespaces_epoch) or operation.read(self._keys)
        if isinstance(operation, LeaseOperation):
            assert not operation.writes(), f"{type(operation).__name__} is not a read"
            return self.execute(Command(operation, slot), Index(0), 0, namespaces_epoch)
        assert isinstance(operation, Scan), f"{type(operation).__name__} is not a read"
        if slot != SHARD_WIDE and not (0 <= slot < SLOT_COUNT and self._keys.owned[slot]):
            return self._wrong_shard(slot)
        bound_bytes = max(len(operation.lo), len(operation.hi or b""))
        if bound_bytes > KEY_BYTES_CEILING + 1 or SYSTEM_NAMESPACE < operation.namespace < FIRST_NAMED_NAMESPACE:
            return _failed_check(operation)
        refusal = self._keys.namespaces.refusal(operation.namespace, namespaces_epoch)
        return refusal or scan(self._keys, operation, self._limits)

    def _wrong_shard(self, slot: Slot) -> Failure:
        if not self.is_open:
            return self._not_open_failure()
        return Failure(
            WrongShard.reason, f"shard {self._ownership.shard} does not own slot {slot}; nothing was changed"
        )

    def _not_open_failure(self) -> Failure:
        """Returns the `Failure` for any request to a shard that a split is still filling, or has closed."""
        if self._ownership.phase is ShardPhase.FILLING:
            return Failure(
                Unavailable.reason, f"shard {self._ownership.shard} is new, and does not serve yet; nothing was changed"
            )
        first = self._ownership.split
        return Failure(
            WrongShard.reason,
            f"shard {self._ownership.shard} was split into shards {first} and {first + 1}; nothing was changed",
        )


_KEYLESS_MISROUTED = Failure(InvalidRequest.reason, "it was sent as of another slot: a defect of the sender")


def _not_plain_failure(entry: KeyEntry) -> Failure:
    """Returns the failure of a read that cannot return `entry` as a plain value. Its text is not the result of a log
    entry, so it may differ between releases.
    """
    if entry.value_type is ValueType.BITMAP and string_bytes(entry) > ASSEMBLED_BYTES_MAX:
        return Failure(
            WrongType.reason,
            f"the key {describe_key(entry.key)} holds a Redis bitmap of {string_bytes(entry)} bytes, which is too long "
            "for a get: read it in parts with GETRANGE from a Redis client",
        )
    return Failure(WrongType.reason, wrong_type_error(entry).message)


def _misrouted_failure(key: bytes, claimed: Slot) -> Failure:
    """Returns the `Failure` for a request whose `key` is not in the slot `claimed`. That is a bug of the sender."""
    return Failure(
        InvalidRequest.reason,
        f"the key {describe_key(key)} was sent as of slot {claimed}, in which it does not lie: a defect of the sender",
    )


def _failed_check(operation: Operation) -> Failure:
    """Returns the `Failure` for an operation that is already known to fail its own `check`."""
    try:
        operation.check(CEILINGS, internal=True)
    except InvalidRequest as refusal:
        return Failure(refusal.reason, refusal.message)
    raise AssertionError(f"{type(operation).__name__} was refused, and the check finds nothing")
