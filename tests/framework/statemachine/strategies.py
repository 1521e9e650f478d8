"""Hypothesis strategies for operations, commands and results; few keys and small numbers, so that they meet."""

from dataclasses import replace

from hypothesis import strategies as st

from raftcache.model.ids import Revision, Slot, UserId
from raftcache.statemachine.model.collection_records import ROOT_HEAD
from raftcache.statemachine.model.layout import RECORD_HEAD
from raftcache.statemachine.model.splices import splices_between
from raftcache.statemachine.operations import (
    AbortSplit,
    Append,
    CheckUnchanged,
    CloseSession,
    CloseShard,
    CollectGarbage,
    Command,
    CommitPart,
    CompareAndSwap,
    Comparison,
    Condition,
    ConditionKind,
    CountKeys,
    Delete,
    DeleteMany,
    DeleteOnlyCommit,
    DeleteOnlyOverdraftCommit,
    DeleteOnlyPart,
    Expire,
    Failure,
    FindLoaded,
    Get,
    GetLease,
    GetResult,
    GrantLease,
    ImportRecords,
    Increment,
    IncrementResult,
    KeepAlive,
    KeyEntry,
    LeaseScope,
    LoadKeys,
    LoadPages,
    Lock,
    ObserveLock,
    OpenSession,
    OpenShard,
    Operation,
    OptimisticCommit,
    OverdraftCommit,
    PickKey,
    Put,
    PutCollection,
    PutMany,
    PutManyResult,
    Renew,
    Requester,
    Result,
    RevokeLease,
    Scan,
    ScanResult,
    SessionResult,
    SessionStamp,
    SetCachedSlots,
    SetWriteLimit,
    TimeToLive,
    Touch,
    Transaction,
    TransactionResult,
    TtlKind,
    WriteResult,
)
from raftcache.statemachine.operations.internal.restore import Restore, SavedKey
from raftcache.statemachine.operations.internal.split import split_copy_checksum
from raftcache.statemachine.tables.namespaces import FIRST_ALLOCATION, NamespaceStats, NamespaceTotals
from tests.framework.properties import CHARACTERS

U64 = st.integers(0, 2**64 - 1)
I64 = st.integers(-(2**63), 2**63 - 1)
NAMESPACES = st.sampled_from([0, 0, 0, 1, 2**32 - 1])
RESERVED = st.sampled_from([0, 0, 0, 1, 2**64 - 1])
KEYS = st.binary(max_size=12)
VALUES = st.binary(max_size=40)
REVISIONS = U64.map(Revision)
SLOTS = st.integers(-1, 16383).map(Slot)
USERS = st.sampled_from([0, 1, 2**32 - 1]).map(UserId)
REQUESTERS = st.builds(Requester, USERS, st.sampled_from(LeaseScope))


def sent_by_someone(writes: st.SearchStrategy) -> st.SearchStrategy:
    """Returns a strategy for the given writes in which those with a lease have a random requester."""
    return st.builds(lambda write, by: replace(write, requester=by) if write.lease else write, writes, REQUESTERS)


CONDITIONS = st.builds(Condition, KEYS, st.sampled_from(ConditionKind), st.sampled_from(Comparison), U64, VALUES)
OWN_CONDITIONS = st.lists(CONDITIONS, max_size=3).map(tuple)

TTL_KINDS = st.just(TtlKind.FIXED) | st.sampled_from(TtlKind)

GETS = st.builds(Get, KEYS, NAMESPACES, RESERVED) | st.builds(TimeToLive, KEYS, NAMESPACES)
PUTS = sent_by_someone(
    st.builds(Put, KEYS, VALUES, OWN_CONDITIONS, st.booleans(), RESERVED, RESERVED, NAMESPACES, TTL_KINDS)
)
MANY_PUTS = st.lists(st.tuples(KEYS, VALUES), min_size=1, max_size=5).map(
    lambda puts: PutMany([key for key, _ in puts], [value for _, value in puts])
)
DELETES = st.builds(Delete, KEYS, OWN_CONDITIONS, st.booleans(), NAMESPACES)
SWAPS = sent_by_someone(
    st.builds(CompareAndSwap, KEYS, st.none() | VALUES, VALUES, RESERVED, RESERVED, NAMESPACES, TTL_KINDS)
)
INCREMENTS = st.builds(Increment, KEYS, I64, I64, NAMESPACES, RESERVED, TTL_KINDS, st.just(-(2**63)) | I64)
APPENDS = st.builds(Append, KEYS, VALUES, RESERVED, TTL_KINDS, NAMESPACES, st.integers(0, 2**24))
TOUCHES = st.builds(Touch, KEYS, RESERVED, TTL_KINDS, st.booleans(), NAMESPACES)
MAINTENANCE = st.one_of(st.builds(kind, RESERVED, st.lists(KEYS, max_size=3), NAMESPACES) for kind in (Expire, Renew))
MAINTENANCE |= st.builds(CollectGarbage, RESERVED, st.lists(KEYS, max_size=3), st.integers(0, 65535))
MANY_DELETES = st.builds(DeleteMany, st.lists(KEYS, max_size=3), REVISIONS, NAMESPACES)
PICKS = (
    st.builds(PickKey, U64, NAMESPACES, st.binary(max_size=8), st.none() | st.binary(min_size=1, max_size=8))
    | st.builds(CountKeys, NAMESPACES)
    | st.builds(FindLoaded, NAMESPACES, U64, KEYS)
)
SCANS = st.builds(Scan, KEYS, st.none() | KEYS, U64, U64, st.booleans(), st.booleans(), NAMESPACES)
BRANCHES = st.lists(GETS | PUTS | DELETES | SWAPS | INCREMENTS | APPENDS | TOUCHES, max_size=4).map(tuple)
TRANSACTIONS = st.builds(Transaction, OWN_CONDITIONS, BRANCHES, BRANCHES, NAMESPACES)
LEASE_WRITES = (
    st.builds(GrantLease, KEYS, RESERVED, NAMESPACES, REQUESTERS)
    | st.builds(KeepAlive, U64, REQUESTERS)
    | st.builds(RevokeLease, U64, REQUESTERS)
    | st.builds(Lock, KEYS, RESERVED, VALUES, st.booleans(), NAMESPACES, REQUESTERS)
)
LEASE_READS = st.builds(GetLease, U64, REQUESTERS) | st.builds(
    ObserveLock, KEYS, RESERVED, namespace=NAMESPACES, requester=REQUESTERS
)
SYSTEM = st.builds(OpenSession, REQUESTERS) | st.builds(CloseSession, U64, REQUESTERS)
U32, U16 = st.integers(0, 2**32 - 1), st.integers(0, 65535)
COPIED = st.lists(st.tuples(KEYS, VALUES), max_size=3).map(
    lambda pairs: [[pair[at] for pair in pairs] for at in (0, 1)]
)
CHECKSUMS = st.none() | st.builds(split_copy_checksum, U64, st.integers(0, 2**128 - 1), U64)
STATS = st.builds(NamespaceStats, U64, U64, st.booleans(), U64, U64, U64)
TOTALS = st.builds(NamespaceTotals, U64, U64, STATS).map(lambda totals: [totals])
SYSTEM |= (
    st.builds(lambda at, copied, checksum: ImportRecords(at, 1, at, *copied, checksum), U64, COPIED, CHECKSUMS)
    | st.builds(CloseShard, U32, U16, U64)
    | st.builds(AbortSplit, U32)
    | st.builds(OpenShard, U32, st.tuples(U16, U16), st.tuples(U16, U16), U64, U64, st.just(FIRST_ALLOCATION), TOTALS)
)
SYSTEM |= st.builds(SetWriteLimit, U32, U32)
SYSTEM |= st.builds(SetCachedSlots, st.sampled_from([b"", b"short", b"\1" * 2048]), U32)
SAVED_KEYS = st.builds(SavedKey, KEYS, VALUES, U64, RESERVED, RESERVED)
SYSTEM |= st.builds(Restore, U64, st.lists(SAVED_KEYS, max_size=3), NAMESPACES)
SAVED_RECORDS = st.lists(
    VALUES | VALUES.map(lambda value: RECORD_HEAD.pack(1, 0, 1, 1, 1) + value + bytes(8)), max_size=2
)
LOADED_KEYS = st.lists(KEYS, max_size=2)
SYSTEM |= st.builds(LoadKeys, NAMESPACES, RESERVED, LOADED_KEYS, SAVED_RECORDS, I64)
SYSTEM |= st.builds(LoadPages, NAMESPACES, RESERVED, LOADED_KEYS, SAVED_RECORDS, LOADED_KEYS)
SEEN = st.lists(st.tuples(KEYS, st.binary(min_size=16, max_size=16)), max_size=3)
PAGE_NUMBERS = st.integers(0, 3) | U64
ROOTS = VALUES | st.builds(ROOT_HEAD.pack, st.integers(0, 6), RESERVED, st.just(bytes(16)), PAGE_NUMBERS)
IDS, COMMIT_SLOTS = st.just(bytes(16)), st.integers(0, 65535)
SPLICED = st.lists(st.tuples(IDS, PAGE_NUMBERS, VALUES | st.builds(splices_between, st.just(b""), VALUES)), max_size=3)
FREED = st.lists(PAGE_NUMBERS, max_size=3)
COLLECTION_PUTS = st.builds(PutCollection, KEYS, ROOTS, FREED, RESERVED, TTL_KINDS, NAMESPACES)
CHANGES = st.lists(PUTS | DELETES | TOUCHES | COLLECTION_PUTS, max_size=3)
STAMPS = st.builds(SessionStamp, U64, U64, U64, USERS)
REPLIES = st.lists(st.tuples(STAMPS, VALUES), max_size=3)
TRANSACTIONS |= st.one_of(
    st.builds(kind, COMMIT_SLOTS, SEEN, CHANGES, REPLIES, NAMESPACES, st.just(b""), SPLICED, IDS, st.integers(0, 1))
    for kind in (OptimisticCommit, DeleteOnlyCommit, OverdraftCommit, DeleteOnlyOverdraftCommit)
)
TRANSACTIONS |= st.one_of(st.builds(kind, COMMIT_SLOTS, IDS, U32, VALUES) for kind in (CommitPart, DeleteOnlyPart))

WRITES = (
    PUTS
    | MANY_PUTS
    | DELETES
    | MANY_DELETES
    | SWAPS
    | INCREMENTS
    | APPENDS
    | TOUCHES
    | TRANSACTIONS
    | SYSTEM
    | MAINTENANCE
    | LEASE_WRITES
)
OPERATIONS: st.SearchStrategy[Operation] = (
    WRITES | GETS | SCANS | PICKS | LEASE_READS | st.builds(CheckUnchanged, SEEN, NAMESPACES)
)
COMMANDS = st.builds(Command, WRITES, SLOTS, st.none() | STAMPS)

ENTRIES = st.builds(KeyEntry, KEYS, VALUES, U64, REVISIONS, REVISIONS, RESERVED, RESERVED)
MAYBE_ENTRY = st.none() | ENTRIES
SIMPLE_RESULTS = (
    st.builds(WriteResult, REVISIONS, st.booleans(), MAYBE_ENTRY, MAYBE_ENTRY, st.booleans())
    | st.builds(GetResult, REVISIONS, MAYBE_ENTRY)
    | st.builds(IncrementResult, REVISIONS, I64)
)
REFUSED = st.sets(st.integers(0, 20)).map(lambda found: tuple(sorted(found)))
RESULTS: st.SearchStrategy[Result] = (
    SIMPLE_RESULTS
    | st.builds(PutManyResult, REVISIONS, st.integers(21, 2**32 - 1), REFUSED)
    | st.builds(ScanResult, REVISIONS, st.lists(ENTRIES, max_size=3), U64, st.booleans(), KEYS)
    | st.builds(TransactionResult, REVISIONS, st.booleans(), st.lists(SIMPLE_RESULTS, max_size=3))
    | st.builds(SessionResult, REVISIONS, U64)
    | st.builds(Failure, st.text(CHARACTERS, max_size=20), st.text(CHARACTERS, max_size=40))
)


def damaged(data: bytes, draw: st.DataObject) -> bytes:
    """Returns `data` with one to three random changes: bytes are flipped, cut out, inserted or appended."""
    changed = bytearray(data)
    for _ in range(draw.draw(st.integers(1, 3))):
        at = draw.draw(st.integers(0, len(changed)))
        action = draw.draw(st.sampled_from(["flip", "cut", "insert", "extend"]))
        if action == "flip" and at < len(changed):
            changed[at] ^= draw.draw(st.integers(1, 255))
        elif action == "cut":
            del changed[at : at + draw.draw(st.integers(1, 8))]
        elif action == "insert":
            changed[at:at] = draw.draw(st.binary(min_size=1, max_size=4))
        else:
            changed += draw.draw(st.binary(min_size=1, max_size=4))
    return bytes(changed)
