"""A shard's state machine over records in memory, to which a test applies one entry after the other."""

from raftcache.config.settings import LimitsSection
from raftcache.errors import RaftCacheError
from raftcache.model.ids import Index, ShardId, Slot, Term, UserId
from raftcache.shard.replica.writes import join_run
from raftcache.statemachine.codec import PutRun, decode_batch, encode_batch
from raftcache.statemachine.idempotency.records import KEY_HASH_BYTES, REQUEST_HASH_BYTES, IdempotencyToken, make_token
from raftcache.statemachine.indexes.expiry_queues import NEVER, VOLATILE
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.limits import CEILINGS
from raftcache.statemachine.model.slots import SLOT_COUNT, serial_of, slot_in
from raftcache.statemachine.operations import (
    Command,
    Failure,
    Get,
    GetResult,
    KeyEntry,
    OpenSession,
    Operation,
    Result,
    Scan,
    ScanResult,
    SessionResult,
    SessionStamp,
    SetNamespaces,
)
from raftcache.statemachine.tables.changes import Change
from raftcache.statemachine.tables.meta import ShardPhase
from raftcache.statemachine.tables.namespaces import FIRST_ALLOCATION, QuotaAllocation, QuotaShare
from raftcache.statemachine.verification import verify
from tests.framework.fakes.records import MemoryRecords

ALL_SLOTS = ((Slot(0), Slot(SLOT_COUNT)),)
TERM = Term(1)


def with_runs(commands: list[Command]) -> list[Command | PutRun]:
    """Returns `commands` with the consecutive puts of a session merged, as a leader proposes them."""
    merged: list[Command | PutRun] = []
    for command in commands:
        if not (merged and command.stamp and join_run(merged, command.operation, command.stamp, None)):
            merged.append(command)
    return merged


class Shard:
    """One state machine and its records in memory. Its methods wrap operations in log entries and apply them."""

    def __init__(
        self,
        *,
        limits: LimitsSection | None = None,
        ranges: tuple[tuple[Slot, Slot], ...] = ALL_SLOTS,
        records: MemoryRecords | None = None,
        shard: int = 7,
        phase: ShardPhase = ShardPhase.OPEN,
    ) -> None:
        self.limits = limits or LimitsSection()
        self._records = MemoryRecords() if records is None else records
        StateMachine.create(
            self._records,
            shard=ShardId(shard),
            ranges=ranges,
            phase=phase,
            index=Index(1),
            term=TERM,
            configuration=b"members",
            limits=self.limits,
        )
        self.machine = StateMachine(self._records, self.limits)

    @property
    def records(self) -> MemoryRecords:
        """The stored records, after a flush. The state machine sees changes to them when it next reads them."""
        if not self.machine._halted:
            self.machine.flush()
        return self._records

    def run(self, *operations: Operation, stamps: list[SessionStamp] | None = None, at_ms: int = 0) -> list[Result]:
        """Applies the operations as one entry, and returns their results."""
        commands = []
        for position, operation in enumerate(operations):
            stamp = stamps[position] if stamps else None
            commands.append(Command(operation, slot_for(operation), stamp))
        return self.apply(encode_batch(with_runs(commands), proposed_ms=at_ms))

    def one(self, operation: Operation, stamp: SessionStamp | None = None) -> Result:
        """Applies one operation as one entry, and returns its result."""
        (result,) = self.run(operation, stamps=None if stamp is None else [stamp])
        return result

    def apply(self, data: bytes) -> list[Result]:
        """Applies encoded commands as the next entry, and returns their results."""
        return self.machine.apply(Index(self.machine.applied_index + 1), TERM, data)

    def refused(self, operation: Operation, stamp: SessionStamp | None = None) -> Failure:
        """Applies one operation, asserts that it fails and changes nothing, and returns the failure."""
        before = (self.machine.revision, self.machine.state_hash, self.machine.record_count)
        result = self.one(operation, stamp)
        assert isinstance(result, Failure), result
        assert before == (self.machine.revision, self.machine.state_hash, self.machine.record_count)
        return result

    def allocate(self, *shares: QuotaShare) -> None:
        """Gives the shard the namespaces of these quota shares, in addition to the default one."""
        old = self.machine.namespaces.allocation
        listed = {share.namespace.number: share for share in (*FIRST_ALLOCATION.shares, *shares)}
        next_number = max(old.next_number, max(map(serial_of, listed)) + 1)
        self.one(SetNamespaces(QuotaAllocation((1, old.stamp[1] + 1), old.epoch, next_number, tuple(listed.values()))))

    def open(self) -> int:
        """Opens a session, and returns its id."""
        result = self.one(OpenSession())
        assert isinstance(result, SessionResult)
        return result.session

    def get(self, key: bytes, namespace: int = 0) -> KeyEntry | None:
        """Returns a key's entry, or None."""
        slot = slot_in(namespace, key) if namespace != 1 else Slot(-1)
        result = self.machine.read(Get(key, namespace), slot)
        assert isinstance(result, GetResult), result
        return result.entry

    def value(self, key: bytes) -> bytes | None:
        """Returns a key's value, or None."""
        entry = self.get(key)
        return None if entry is None else entry.value

    def scan(self, scan: Scan) -> ScanResult:
        """Returns one page of a scan."""
        result = self.machine.read(scan, Slot(-1))
        assert isinstance(result, ScanResult), result
        return result

    def reload(self) -> None:
        """Flushes, and replaces the state machine with one that is loaded from the records and has indexed them."""
        self.machine.flush()
        self.machine = StateMachine(self.records, self.limits)
        self.maintain()

    def maintain(self, *, has_room: bool = True) -> dict[int, str]:
        """Does the background work on the expiry index until it waits for a tick. Returns the damage that was found."""
        work, damage = self.machine.expiry_maintenance, {}
        for _ in range(10_000):
            damage |= work.begin_rebuilds(has_room=has_room)
            if not work.step(self.machine.clock_ms, has_room=has_room):
                if not any(each.damage for each in self.machine.expiries.namespaces.values()):
                    return damage
        raise AssertionError("the work on the expiry index does not end")

    def expiring(self, through_ms: int = NEVER, most: int = 1 << 20, namespace: int = 0) -> list[bytes]:
        """Returns the first stored keys without a lease that the expiry index finds due by `through_ms`."""
        for _ in range(10_000):
            keys, is_finished = self.machine.expiries.soonest(namespace, VOLATILE, through_ms, most)
            if is_finished:
                return keys
        raise AssertionError("the search does not end")

    def assert_verified(self) -> None:
        """Flushes, and asserts that the records are intact and agree with the state machine's record count and hash."""
        self.machine.flush()
        found = verify(self.records)
        assert found.problems == []
        assert (self.machine.record_count, self.machine.state_hash) == (found.record_count, found.state_hash)


def token(key: int, *, user: int = 0, request: int = 0, previous: int = 0, **limits: int) -> IdempotencyToken:
    """Returns an idempotency token whose hashes are these numbers. A `previous` of 0 means none."""
    hashes = key.to_bytes(KEY_HASH_BYTES), request.to_bytes(REQUEST_HASH_BYTES)
    return make_token(UserId(user), *hashes, LimitsSection(**limits), previous.to_bytes(KEY_HASH_BYTES))


def summary(change: Change) -> tuple[bytes, int, int, bytes | None]:
    """Returns a change's key, the revision that it replaces, its own revision, and the new value."""
    before, after = change.before(), change.after()
    return change.key, before.mod_revision if before else 0, change.revision, after.value if after else None


def commands_in(data: bytes) -> list[Command]:
    """Returns the commands of a log entry, with runs of puts expanded."""
    commands: list[Command] = []
    for part in decode_batch(data)[1]:
        commands += part.commands() if isinstance(part, PutRun) else (part,)
    return commands


def slot_for(operation: Operation) -> Slot:
    """Returns the slot with which a gateway would send the operation, or -1 if it would refuse it."""
    try:
        return operation.check(CEILINGS, internal=True)
    except RaftCacheError:
        return Slot(-1)
