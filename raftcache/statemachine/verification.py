"""Full verification of a flushed state: it recomputes all checksums, counts and hashes, and compares them with the
stored ones.

It runs at every start, so it reads each key's record once and decodes only its head. Its memory does not grow with the
number of keys. It finds a flipped bit in any record, and records that are missing, stale or surplus.

The scan does not stop at a damaged record, but reports it as a problem. Only errors of the store itself are raised.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.ids import Slot
from raftcache.statemachine.idempotency.records import segment_hash, without_bodies
from raftcache.statemachine.model.layout import (
    DATA_PREFIX_BYTES,
    TABLE_DATA,
    TABLE_EXPIRY,
    TABLE_HASHES,
    TABLE_IDEMPOTENCY,
    TABLE_META,
    TABLE_SESSIONS,
    namespace_of,
    slot_of_record,
    unseal,
    verify_record,
    without_value,
)
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.meta import META_KEYS, AppliedState, ShardUsage, SlotOwnership, StoredConfiguration
from raftcache.statemachine.tables.sessions import SessionTable
from raftcache.statemachine.tables.state_hash import StateHash
from raftcache.statemachine.tables.state_indexes import STEP_RECORDS, IndexStep
from raftcache.statemachine.tables.usage import NamespaceUsage, breakdown_of

PROBLEMS_MAX = 100
"""The most problems in one verification report. More would not help, because the first already causes a rebuild."""
PROBLEMS_SHOWN = 3
"""How many problems a verification error lists. The first few show the kind of damage."""
STEP_SEGMENTS = 16
"""The number of segments of idempotency keys that one step indexes. That takes about a millisecond."""

IndexRecords = Callable[[IndexStep], None]
"""A callback that receives the verified records of all keys in steps, and then their totals, as `StateIndexes.add` takes them."""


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


class _IndexSteps:
    """Passes records to `index` in steps of `size`."""

    def __init__(self, index: IndexRecords | None, size: int) -> None:
        self._index = index
        self._size = size
        self._step: list[tuple[bytes, bytes]] = []

    def add(self, key: bytes, record: bytes) -> None:
        self._step.append((key, record))
        if len(self._step) == self._size:
            self.flush()

    def flush(self) -> None:
        step, self._step = self._step, []
        if step and self._index is not None:
            self._index(step)


def require_intact(records: Records, index: IndexRecords | None = None) -> None:
    """Checks every record of a flushed state as `verify` does. Raises: `Corruption`, which lists the first problems."""
    problems = verify(records, index).problems
    if problems:
        rest = len(problems) - PROBLEMS_SHOWN
        raise Corruption("; ".join(problems[:PROBLEMS_SHOWN]) + (f"; and {rest} more" if rest > 0 else ""))


def verify(records: Records, index: IndexRecords | None = None) -> VerificationReport:
    """Checks every record of a flushed state. Damaged content is reported and never raised."""
    found = VerificationReport()
    actual = StateHash()
    usage: dict[int, NamespaceUsage] = {}
    prefix, used = b"", NamespaceUsage()
    revision_max = 0
    keys, segments = _IndexSteps(index, STEP_RECORDS), _IndexSteps(index, STEP_SEGMENTS)
    for key, record in records.scan(b"", None):
        try:
            if key.startswith(TABLE_DATA):
                revision_max = max(revision_max, verify_record(key, record))
                actual.touch(slot_of_record(key)).add(record)
                if not prefix or not key.startswith(prefix):
                    prefix, used = key[:DATA_PREFIX_BYTES], usage.setdefault(namespace_of(key), NamespaceUsage())
                used.add(key, record)
                if index is not None:
                    keys.add(key, without_value(record))
            elif key.startswith(TABLE_IDEMPOTENCY):
                unseal(key, record)
                found.idempotency_hash ^= segment_hash(record)
                segments.add(key, without_bodies(record))
            elif key[:1] in (TABLE_HASHES, TABLE_SESSIONS) or key in META_KEYS:
                unseal(key, record)
            elif not key.startswith(TABLE_EXPIRY):  # A replica repairs its expiry index by itself.
                found.add(f"the record under {key[:80]!r} belongs to no table ({TABLE_META!r} has fixed names)")
        except (Corruption, UnsupportedVersion) as error:
            found.add(error.message)
    keys.flush()
    segments.flush()
    if index is not None:
        index(breakdown_of(usage))
    found.record_count = actual.record_count()
    found.state_hash = actual.total()
    try:
        _compare(records, found, actual, usage, revision_max)
    except (Corruption, UnsupportedVersion) as error:
        # The remaining checks are impossible. The scan above may already have reported the same record.
        found.add(error.message)
    return found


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
