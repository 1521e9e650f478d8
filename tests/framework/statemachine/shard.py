"""A shard's machine over records in memory, fed one entry after the other: what most tests here drive."""

from raftcache.errors import RaftCacheError
from raftcache.ids import Index, ShardId, Slot, Term
from raftcache.statemachine.codec import PutRun, decode_batch, encode_batch
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.limits import CEILINGS, KvLimits
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of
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
from raftcache.statemachine.tables.namespaces import FIRST_ALLOCATION, QuotaAllocation, QuotaShare
from raftcache.statemachine.verification import verify
from tests.framework.fakes.records import MemoryRecords

ALL_SLOTS = ((Slot(0), Slot(SLOT_COUNT)),)
TERM = Term(1)


class Shard:
    """One machine and its records. Operations go in as commands of the slot they belong to."""

    def __init__(
        self,
        *,
        limits: KvLimits | None = None,
        ranges: tuple[tuple[Slot, Slot], ...] = ALL_SLOTS,
        records: MemoryRecords | None = None,
        shard: int = 7,
    ) -> None:
        self.limits = limits or KvLimits()
        self._records = MemoryRecords() if records is None else records
        StateMachine.create(
            self._records,
            shard=ShardId(shard),
            ranges=ranges,
            epoch=1,
            index=Index(1),
            term=TERM,
            configuration=b"members",
            limits=self.limits,
        )
        self.machine = StateMachine(self._records, self.limits)

    @property
    def records(self) -> MemoryRecords:
        """The stored records, which are the present state; what is done to them the machine meets when it reads."""
        if not self.machine._halted:
            self.machine.flush()
        return self._records

    def run(self, *operations: Operation, stamps: list[SessionStamp] | None = None, at_ms: int = 0) -> list[Result]:
        """Apply operations as one entry."""
        commands = []
        for position, operation in enumerate(operations):
            stamp = stamps[position] if stamps else None
            commands.append(Command(operation, slot_for(operation), stamp))
        return self.apply(encode_batch(commands, proposed_ms=at_ms))

    def one(self, operation: Operation, stamp: SessionStamp | None = None) -> Result:
        """Apply one operation as one entry."""
        (result,) = self.run(operation, stamps=None if stamp is None else [stamp])
        return result

    def apply(self, data: bytes) -> list[Result]:
        """Apply the next entry."""
        return self.machine.apply(Index(self.machine.applied_index + 1), TERM, data)

    def refused(self, operation: Operation, stamp: SessionStamp | None = None) -> Failure:
        """Apply one operation that must be refused and change nothing."""
        before = (self.machine.revision, self.machine.state_hash, self.machine.record_count)
        result = self.one(operation, stamp)
        assert isinstance(result, Failure), result
        assert before == (self.machine.revision, self.machine.state_hash, self.machine.record_count)
        return result

    def allot(self, *shares: QuotaShare) -> None:
        """From now on the shard has these namespaces, and the default one."""
        old = self.machine.namespaces.allocation
        listed = {share.namespace.number: share for share in (*FIRST_ALLOCATION.shares, *shares)}
        next_number = max(old.next_number, max(listed) + 1)
        self.one(SetNamespaces(QuotaAllocation((1, old.stamp[1] + 1), old.epoch, next_number, tuple(listed.values()))))

    def open(self) -> int:
        """Open a session."""
        result = self.one(OpenSession())
        assert isinstance(result, SessionResult)
        return result.session

    def get(self, key: bytes, namespace: int = 0) -> KeyEntry | None:
        """Read a key."""
        slot = slot_of(key) if namespace != 1 else Slot(-1)
        result = self.machine.read(Get(key, namespace), slot)
        assert isinstance(result, GetResult), result
        return result.entry

    def value(self, key: bytes) -> bytes | None:
        """Read a key's value."""
        entry = self.get(key)
        return None if entry is None else entry.value

    def scan(self, scan: Scan) -> ScanResult:
        """Read a page."""
        result = self.machine.read(scan, Slot(-1))
        assert isinstance(result, ScanResult), result
        return result

    def reload(self) -> None:
        """Flush, and take the state up again from the records."""
        self.machine.flush()
        self.machine = StateMachine(self.records, self.limits)

    def assert_verified(self) -> None:
        """Flush; the scrub must find nothing, and the machine's own totals."""
        self.machine.flush()
        found = verify(self.records)
        assert found.problems == []
        assert (self.machine.record_count, self.machine.state_hash) == (found.record_count, found.state_hash)


def summary(change: Change) -> tuple[bytes, int, int, bytes | None]:
    """Key, revision replaced, revision and value."""
    before, after = change.before(), change.after()
    return change.key, before.mod_revision if before else 0, change.revision, after.value if after else None


def commands_in(data: bytes) -> list[Command]:
    """The commands of a log entry, one by one."""
    commands: list[Command] = []
    for part in decode_batch(data)[1]:
        commands += part.commands() if isinstance(part, PutRun) else (part,)
    return commands


def slot_for(operation: Operation) -> Slot:
    """The slot a gateway would send a command with; -1 for one that it would refuse."""
    try:
        return operation.check(CEILINGS, internal=True)
    except RaftCacheError:
        return Slot(-1)
