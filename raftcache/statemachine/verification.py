"""Verifies a flushed state: it recomputes checksums, counts and hashes, and compares them with the stored ones.

`verify` reads each key's record once, and finds a flipped bit in any record, and records that are missing, outdated or
surplus. Its memory does not grow with the number of keys. `verify_without_keys` reads only what a state machine loads when
its Merkle tree is stored, and leaves the keys to that tree.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.model.ids import Slot
from raftcache.statemachine.idempotency.records import segment_hash, without_bodies
from raftcache.statemachine.merkle.bulk import LeafBuilder, LeafChecker
from raftcache.statemachine.model.layout import (
    DATA_PREFIX_BYTES,
    KEYS_END,
    TABLE_DATA,
    TABLE_EXPIRY,
    TABLE_HASHES,
    TABLE_IDEMPOTENCY,
    TABLE_META,
    TABLE_SESSIONS,
    TABLE_TREE,
    namespace_of,
    slot_of_record,
    table_end,
    unseal,
    verify_record,
)
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.meta import META_KEYS, AppliedState, ShardUsage, SlotOwnership, StoredConfiguration
from raftcache.statemachine.tables.sessions import SessionTable
from raftcache.statemachine.tables.state_hash import StateHash
from raftcache.statemachine.tables.state_indexes import VerifiedPart
from raftcache.statemachine.tables.usage import NamespaceUsage, breakdown_of

PROBLEMS_MAX = 100
"""The most problems in one verification report. More would not help, because the first already causes a rebuild."""
PROBLEMS_SHOWN = 3
"""How many problems a verification error lists. The first few show the kind of damage."""
PART_BYTES: Final = 4 << 20
RECORD_COST_BYTES: Final = 1 << 10
"""A verification reports its progress after `PART_BYTES` of records, where each counts for this much more than its size.
That is about every 20 ms.
"""
PART_SEGMENTS: Final = 16
"""The most segments of idempotency keys in one part. Indexing them takes about a millisecond."""

OnPart = Callable[[VerifiedPart], None]


@dataclass(slots=True)
class VerificationReport:
    """The problems found in a stored state, and its actual index, counts and hash (0 if unreadable)."""

    problems: list[str] = field(default_factory=list)
    """One message for each problem, at most `PROBLEMS_MAX`. An empty list means that the state is intact."""
    applied_index: int = 0
    record_count: int = 0
    state_hash: int = 0
    session_count: int = 0
    idempotency_hash: int = 0
    slots: list[Slot] = field(default_factory=list)
    """The slots whose actual count or hash differs from the stored one, ascending."""

    @property
    def ok(self) -> bool:
        """Whether the verification found no problem, so the stored state is intact."""
        return not self.problems

    def add(self, problem: str) -> None:
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(problem)


def require_intact(
    records: Records, on_part: OnPart | None = None, *, start: bytes = b"", builds_indexes: bool = False
) -> None:
    """Checks the records of a flushed state as `verify` does, but stops at the first damaged one.

    It passes each intact part to `on_part`. With `builds_indexes`, the parts have what `StateIndexes` needs. With a
    `start`, it checks the records from that key on, and no totals. Raises: `Corruption`.
    """
    scan = _StateScan(records, on_part, builds_indexes=builds_indexes)
    try:
        scan.begin_keys(start)
        for key, record in records.scan(start, None):
            scan.add(key, record)
        scan.end_keys()
        if not start:
            scan.compare_totals()
    except UnsupportedVersion as error:
        raise Corruption(error.message) from error
    if problems := scan.report.problems:
        rest = len(problems) - PROBLEMS_SHOWN
        raise Corruption("; ".join(problems[:PROBLEMS_SHOWN]) + (f"; and {rest} more" if rest > 0 else ""))
    scan.end_part(b"", is_last=True)


def verify_without_keys(records: Records, on_part: OnPart) -> None:
    """Checks the checksums of the records that a state machine loads, and passes them on for `StateIndexes`. The state
    machine compares their totals when it is loaded. Raises: `Corruption`, `UnsupportedVersion`.
    """
    scan = _StateScan(records, on_part, builds_indexes=True)
    for table in (TABLE_HASHES, TABLE_META, TABLE_SESSIONS, TABLE_IDEMPOTENCY):
        for key, record in records.scan(table, table_end(table)):
            scan.add(key, record)
    AppliedState.load(records).check_metadata(records)
    scan.end_part(b"", is_last=False)


def verify(records: Records) -> VerificationReport:
    """Checks every record of a flushed state. Damaged content is reported and never raised."""
    scan = _StateScan(records, None, builds_indexes=False)
    scan.attempt(lambda: scan.begin_keys(b""))
    for key, record in records.scan(b"", None):
        try:
            scan.add(key, record)
        except (Corruption, UnsupportedVersion) as error:
            scan.on_damage(error)
    scan.attempt(scan.end_keys)
    scan.attempt(scan.compare_totals)
    return scan.report


class _StateScan:
    """Checks records in key order, and adds up their totals. Its methods raise `Corruption` or `UnsupportedVersion`."""

    def __init__(self, records: Records, on_part: OnPart | None, *, builds_indexes: bool) -> None:
        self.report = VerificationReport()
        self._records = records
        self._on_part = on_part
        self._builds_indexes = builds_indexes
        self._checker: LeafChecker | None = None
        self._builder: LeafBuilder | None = None
        self._hashes = StateHash()
        self._usage: dict[int, NamespaceUsage] = {}
        self._prefix, self._used = KEYS_END, NamespaceUsage()
        """The prefix and the usage of the namespace that the last key was in."""
        self._revision_max = 0
        self._part_records = self._part_bytes = 0
        self._segments: list[tuple[bytes, bytes]] = []

    def attempt(self, check: Callable[[], None]) -> None:
        """Calls `check`, and reports the damage that it raises."""
        try:
            check()
        except (Corruption, UnsupportedVersion) as error:
            self.on_damage(error)

    def on_damage(self, error: Corruption | UnsupportedVersion) -> None:
        """Reports damage, and stops comparing with the Merkle tree, which would report its consequences again."""
        self.report.add(error.message)
        self._checker = None

    def begin_keys(self, start: bytes) -> None:
        """Prepares to compare the keys from `start` on with the stored Merkle tree, or else to build one."""
        root = AppliedState.load(self._records).tree_root
        if root and start < KEYS_END:
            self._checker = LeafChecker(self._records, root, start)
        elif not root and self._builds_indexes:
            self._builder = LeafBuilder()

    def add(self, key: bytes, record: bytes) -> None:
        if self._part_bytes >= PART_BYTES or len(self._segments) == PART_SEGMENTS:
            # A pass that continues from here would not check the earlier leaves.
            if key >= KEYS_END:
                self.end_keys()
            elif self._checker is not None:
                self._checker.end_leaves_before(key)
            self.end_part(key, is_last=False)
        self._part_bytes += RECORD_COST_BYTES + len(record)
        if key.startswith(TABLE_DATA):
            self._add_key(key, record)
        elif key.startswith(TABLE_IDEMPOTENCY):
            unseal(key, record)
            self.report.idempotency_hash ^= segment_hash(record)
            if self._builds_indexes:
                self._segments.append((key, without_bodies(record)))
        elif key[:1] in (TABLE_HASHES, TABLE_SESSIONS, TABLE_TREE) or key in META_KEYS:
            unseal(key, record)
        elif not key.startswith(TABLE_EXPIRY):  # A replica repairs its expiry index by itself.
            raise Corruption(f"the record under {key[:80]!r} belongs to no table ({TABLE_META!r} has fixed names)")

    def _add_key(self, key: bytes, record: bytes) -> None:
        self._revision_max = max(self._revision_max, verify_record(key, record))
        self._hashes.touch(slot_of_record(key)).add(record)
        if not key.startswith(self._prefix):
            self._prefix = key[:DATA_PREFIX_BYTES]
            self._used = self._usage.setdefault(namespace_of(key), NamespaceUsage())
        self._used.add(key, record)
        self._part_records += 1
        if self._checker is not None:
            self._checker.add(key, record)
        elif self._builder is not None:
            self._builder.add(key, record)

    def end_keys(self) -> None:
        """Checks that the Merkle tree lists no further key. Further calls do nothing."""
        checker, self._checker = self._checker, None
        if checker is not None:
            checker.finish()

    def end_part(self, next_key: bytes, *, is_last: bool) -> None:
        """Passes on what was found intact since the last call."""
        part = VerifiedPart(next_key, self._part_records, segments=self._segments)
        if self._builder is not None:
            if is_last:
                self._builder.finish()
                part.usage = breakdown_of(self._usage)
            part.leaves = self._builder.take_leaves()
        self._part_records, self._part_bytes, self._segments = 0, 0, []
        if self._on_part is not None:
            self._on_part(part)

    def compare_totals(self) -> None:
        """Reports each mismatch between the stored metadata and the totals of all records."""
        self.report.record_count, self.report.state_hash = self._hashes.record_count(), self._hashes.total()
        _compare(self._records, self.report, self._hashes, self._usage, self._revision_max)


def _compare(
    records: Records, found: VerificationReport, actual: StateHash, usage: dict[int, NamespaceUsage], revision_max: int
) -> None:
    """Adds to `found` each mismatch between the stored metadata and the values recomputed from the records."""
    state = AppliedState.load(records)
    found.applied_index = state.applied_index
    ownership = SlotOwnership.load(records)
    configuration = StoredConfiguration.load(records)
    if configuration.index > state.applied_index:
        found.add(f"the configuration of index {configuration.index} is past the applied index {state.applied_index}")
    stored = StateHash.load(records)
    # The others are empty on both sides.
    for slot in sorted({*stored.counts(), *actual.counts()}):
        if stored.of(Slot(slot)) != actual.of(Slot(slot)):
            found.slots.append(Slot(slot))
            found.add(
                f"slot {slot} has {actual.of(Slot(slot))[0]} records, and {stored.of(Slot(slot))[0]} were stored; "
                f"their hash is {actual.of(Slot(slot))[1]:032x}, and {stored.of(Slot(slot))[1]:032x} was stored"
            )
    if (state.record_count, state.state_hash) != (found.record_count, found.state_hash):
        found.add(
            f"the shard has {found.record_count} records and hash {found.state_hash:032x}; {state.record_count} and "
            f"{state.state_hash:032x} were stored"
        )
    stored_counts, counts = ShardUsage.load(records).counts, ShardUsage.of(0, usage).counts
    if stored_counts != counts:
        found.add(f"the namespaces hold (keys, bytes, keys with a TTL) {counts}, and {stored_counts} was stored")
    if state.tree_root and state.usage_breakdown != breakdown_of(usage):
        found.add(f"the namespaces' keys add up to {breakdown_of(usage)}, and {state.usage_breakdown} was stored")
    if revision_max > state.revision:
        found.add(f"a record has revision {revision_max}, and the shard's is {state.revision}")
    sessions = SessionTable.load(records, ownership.shard, state.session_number)
    found.session_count = len(sessions)
    if (state.session_count, state.session_hash) != (len(sessions), sessions.flushed_hash()):
        found.add(
            f"the shard has {len(sessions)} sessions, and {state.session_count} were stored, or their hash differs"
        )
    if state.idempotency_hash != found.idempotency_hash:
        found.add("a segment of idempotency keys is missing, surplus or outdated")
    state.check_metadata(records)
