"""Copies what can be trusted of a checkpoint into a new database, and says which keys are lost.

A state stores the number of keys and the sum of their checksums for each slot, and its manifest has the totals. These
sums show where keys are missing, and prove that a record from another place is the missing one:

    1. Copy the intact records that belong to the checkpoint's tree.
    2. If the sums show that some of them are outdated, delete all keys of the slots that do not add up.
    3. Search free pages, damaged pages and the other replicas' files for records that make a slot add up again, or
       that the checkpoint's Merkle tree lists.
    4. If records are still missing, apply the log entries that do not need them (`verified_replay`).
    5. Write new counts, hashes and metadata for what is there.

Rules of this file:
- A record from another place is used only if the sum or the Merkle tree proves it. So no deleted or overwritten value
  comes back.
- In a slot that does not add up, the absence of a key means nothing.

Caveat: in such a slot, a page that the disk has silently kept at an older version may go unnoticed beside the damage,
unless an intact Merkle tree covers it. `KeyLoss.unproven_keys` counts the keys for which that cannot be ruled out.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import combinations, islice
from operator import xor

from msgspec import UNSET

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import Corruption
from raftcache.model.ids import Revision, ShardId, Slot
from raftcache.raft.messages import LogEntry
from raftcache.recovery.split_lineage import infer_ownership
from raftcache.recovery.stopped_node import StateFile
from raftcache.recovery.verified_replay import replay_until_damage
from raftcache.shard.raft_groups.bootstrap import FIRST_INDEX
from raftcache.statemachine.idempotency.records import segment_hash
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.merkle.node import entry_of, find_entry
from raftcache.statemachine.merkle.node_cache import MerkleNodeCache
from raftcache.statemachine.merkle.tree import MerkleTree
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES
from raftcache.statemachine.model.layout import (
    TABLE_DATA,
    TABLE_EXPIRY,
    TABLE_HASHES,
    TABLE_IDEMPOTENCY,
    TABLE_META,
    TABLE_SESSIONS,
    TABLE_TREE,
    data_prefix,
    hash_of,
    lease_of,
    namespace_of,
    slot_of_record,
    table_end,
)
from raftcache.statemachine.model.lease_records import LEASES, LOCKS, MEMBERS
from raftcache.statemachine.model.limits import session_limits_of
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.tables.meta import (
    NAMESPACES_KEY,
    OWNERSHIP_KEY,
    SESSIONS_KEY,
    STATE_KEY,
    USAGE_KEY,
    AppliedState,
    SessionLimits,
    ShardUsage,
    SlotOwnership,
)
from raftcache.statemachine.tables.namespace_table import NamespaceTable
from raftcache.statemachine.tables.namespaces import QuotaShare
from raftcache.statemachine.tables.state_hash import HASH_MASK, PAGE_SLOTS, StateHash, page_key
from raftcache.storage.lmdb.damaged_file import DamagedFile, Record
from raftcache.storage.lmdb.records import LmdbRecords
from raftcache.storage.state.manifest import Checkpoint

COMMIT_EVERY_BYTES = 32 << 20
"""The most bytes of salvaged records that are held in memory before they are committed to the new database."""
COMBINATIONS_MAX = 20_000
"""Bounds the search for a slot's missing records, which tries combinations of candidates until their checksums add up
to the missing sum. This many tries take 10 ms, and the chance of a false match is 1 in 10^15.
"""
REPORT_EVERY_RECORDS = 100_000
"""How many records are read between two lines of progress. That takes a few seconds."""
UNLISTED_SLOTS = -1
"""A stand-in slot number for all slots whose stored key counts and checksum sums are lost. They are checked together
against the shard's totals.
"""

KeyGap = tuple[bytes, bytes | None]
"""The stored keys of the intact records around damage that may hide others. b"" and None mean no bound."""


@dataclass(slots=True)
class KeyLoss:
    """The keys that a salvaged state lacks, as far as they are known."""

    count: int = 0
    """The number of the checkpoint's keys that could not be saved. Later log entries may have written them again."""
    slots: list[int] = field(default_factory=list)
    """The slots that lack keys of the checkpoint, ascending."""
    gaps: list[KeyGap] = field(default_factory=list)
    """The key ranges in which the checkpoint's lost keys lie."""
    unproven_keys: int = 0
    """The number of salvaged keys in slots that have lost other keys. Each passes its own checksum, but may be
    outdated: the sum of checksums can confirm only a complete slot.
    """
    keys: list[bytes] = field(default_factory=list)
    """The stored keys that were left out because their latest value or their expiry cannot be known, ascending."""


@dataclass(slots=True)
class SalvagedState:
    """What a salvaged checkpoint lacks. This decides which commands of the log can be replayed on it."""

    loss: KeyLoss
    exact: bool = True
    """Whether nothing is missing, so that replaying the log has the same results as it had on the replicas."""
    has_metadata: bool = True
    """Whether the shard's clock, slots and namespaces are those of the checkpoint, and not substitutes."""
    has_all_idempotency_keys: bool = True
    """Whether the state has all idempotency keys that the replicas had, so that it recognizes the same retries."""
    leased_keys: set[bytes] = field(default_factory=set)
    """The stored keys that were left out because they had a lease. A restore never keeps leased keys."""
    ends_mid_command: bool = False
    """Whether the checkpoint has a part of a large commit, and no log has the entry that would complete it."""


def salvage(
    state: StateFile,
    others: Sequence[StateFile],
    records: LmdbRecords,
    shard: ShardId,
    metadata: ClusterMetadata,
    entries: Iterable[LogEntry],
    *,
    report: Callable[[str], None] = lambda _: None,
) -> SalvagedState:
    """Copies the intact records of the possibly damaged checkpoint `state` into the empty `records`, as a loadable
    state of `shard`. It leaves out records that are found to be outdated, and returns what is missing.

    `others` are further files of that shard, which are searched for missing keys. The cluster's `metadata` and the log
    `entries` after the checkpoint stand in for the shard's own metadata if that is lost. The copy may already include
    some of these entries. `report` gets lines of progress.

    Raises: `StateLost` if `records` cannot be written; `UnsupportedVersion`; `OSError`.
    """
    with ExitStack() as stack:
        files = [stack.enter_context(closing(DamagedFile(each.path, each.root))) for each in (state, *others)]
        salvaged = _CheckpointSalvage(state, records, report)
        salvaged.read_tree(files[0])
        salvaged.delete_outdated_slots()
        trees = [_records_of(file, each) for file, each in zip(files[1:], others, strict=True)]
        sources = [*trees, *(file.all_records for file in files)]
        if salvaged.deficits():
            salvaged.fill_slots(sources)
            if salvaged.has_outdated_records():  # Until now, the missing records have concealed that.
                salvaged.delete_outdated_slots()
                salvaged.fill_slots(sources)
        if salvaged.deficits():
            salvaged.advance(entries)
        return salvaged.finish(shard, metadata, entries)


def _records_of(file: DamagedFile, state: StateFile) -> Callable[[], Iterable[Record]]:
    """Returns a function that yields the intact records of the checkpoint `state`, whose open file is `file`."""
    return lambda: filter(None, file.walk(state.root))


class _CheckpointSalvage:
    """An unfinished copy of a checkpoint. A slot *adds up* if its records match the stored count and sum."""

    def __init__(self, state: StateFile, records: LmdbRecords, report: Callable[[str], None]) -> None:
        self._root, self._checkpoint = state.root, state.checkpoint
        self._records = records
        self._report = report
        self._uncommitted_bytes = 0
        self._gaps: list[KeyGap] = []
        self._lacks_namespaces = False
        """Whether the record that lists the shard's namespaces may be lost to damage. A missing record does not prove
        that, because some intact states have none.
        """
        self._found = StateHash()
        """The number of copied keys in each slot, and the sum of their checksums."""
        self._expected: dict[int, tuple[int, int]] = {}
        """The key count and checksum sum that the checkpoint has stored for each slot, and for `UNLISTED_SLOTS`."""

    def read_tree(self, file: DamagedFile) -> None:
        """Copies the intact records that belong to the checkpoint in `file`, and notes where others may be missing."""
        last, missing = b"", False
        for count, record in enumerate(file.walk(self._root), 1):
            if count % REPORT_EVERY_RECORDS == 0 and count < self._checkpoint.record_count:
                self._report(f"{100 * count // self._checkpoint.record_count}% of its records are read")
            if record is not None:
                if missing:
                    self._gaps.append((last, record[0]))
                last = record[0]
                self._add(*record)
            missing = record is None
        if missing:
            self._gaps.append((last, None))
        self._lacks_namespaces, missing = self._is_missing(NAMESPACES_KEY), True
        for record in file.unreached_records(self._root) if self._gaps else ():
            if record is not None and self._is_missing(record[0]):
                self._add(*record)
                if record[0] == NAMESPACES_KEY or (not missing and last < NAMESPACES_KEY < record[0]):
                    self._lacks_namespaces = False
            last, missing = (last, True) if record is None else (record[0], False)
        self._read_sums()

    def _read_sums(self) -> None:
        """Loads each slot's expected key count and checksum sum, or only the manifest's totals if they disagree."""
        stored, checkpoint = StateHash.load(self._records), self._checkpoint
        lost_pages = {page for page in range(SLOT_COUNT // PAGE_SLOTS) if self._is_missing(page_key(page))}
        totals = checkpoint.record_count, int(checkpoint.state_hash, 16)
        rest = _difference(totals, (stored.record_count(), stored.total()))
        if rest != (0, 0) and not (lost_pages and _is_possible(rest)):
            self._expected = {UNLISTED_SLOTS: totals}  # Some of the stored sums are outdated.
            return
        listed = [slot for slot in range(SLOT_COUNT) if slot // PAGE_SLOTS not in lost_pages]
        self._expected = {slot: stored.of(Slot(slot)) for slot in listed} | {UNLISTED_SLOTS: rest}

    def deficits(self) -> dict[int, tuple[int, int]]:
        """Returns the (key count, checksum sum) that the copied records lack, for each slot that does not add up."""
        lacking = dict(self._expected)
        for slot in self._found.counts():
            lacking[self._group(slot)] = _difference(lacking[self._group(slot)], self._found.of(Slot(slot)))
        return {group: deficit for group, deficit in lacking.items() if deficit != (0, 0)}

    def has_outdated_records(self) -> bool:
        """Returns whether a slot does not add up, and either records lost to damage cannot explain that, or the Merkle
        tree does not list one of its records.
        """
        if not (deficits := self.deficits()):
            return False
        if not (self._key_gaps() and all(map(_is_possible, deficits.values()))):
            return True
        tree, copied = self._merkle_tree(), self._records.scan(TABLE_DATA, table_end(TABLE_DATA))
        suspects = (record for record in copied if self._group(slot_of_record(record[0])) in deficits)
        return tree is not None and any(_is_listed(tree, *record) is False for record in suspects)

    def delete_outdated_slots(self) -> None:
        """Deletes all keys of each slot that does not add up, if the copy `has_outdated_records`."""
        if not self.has_outdated_records():
            return
        deficits = self.deficits()
        # The deleted keys may lie anywhere, so one gap replaces all those among the keys.
        among_keys = self._key_gaps()
        before = among_keys[-1][1] if among_keys else b""
        self._gaps[: len(among_keys)] = [(b"", None if before is None else max(before, table_end(TABLE_DATA)))]
        self._delete_where(lambda key, _: self._group(slot_of_record(key)) in deficits)

    def fill_slots(self, sources: list[Callable[[], Iterable[Record]]]) -> None:
        """Recovers missing records from `sources`. A record is accepted if the Merkle tree lists it. Otherwise a set of
        records must complete a slot's key count and checksum sum exactly. Each source is read up to twice.
        """
        deficits, tree = self.deficits(), self._merkle_tree()

        def candidates(source: Callable[[], Iterable[Record]]) -> Iterator[tuple[int, bytes, bytes]]:
            for key, value in source():
                group = self._group(slot_of_record(key))
                if key.startswith(TABLE_DATA) and group in deficits and self._records.get(key) is None:
                    yield group, key, value

        offers: dict[int, list[set[int]]] = defaultdict(lambda: [set() for _ in sources])
        for number, source in enumerate(sources):
            self._report(f"searching for the missing keys, pass {number + 1} of {len(sources)}")
            for group, key, value in candidates(source):
                if tree is not None and _is_listed(tree, key, value):
                    self._add(key, value)  # Even outside the gaps, because an outdated page may lack it.
                elif self._is_missing(key):
                    offers[group][number].add(hash_of(value))
        deficits, proven = self.deficits(), set[int]()
        for group in offers.keys() & deficits.keys():
            pools = offers[group]
            choices = (_subset_with_sum(pool, *deficits[group]) for pool in (*pools, set().union(*pools)))
            proven |= next(filter(None, choices), set())
        for source in sources if proven else ():
            for _, key, value in candidates(source):
                if hash_of(value) in proven:
                    self._add(key, value)

    def _merkle_tree(self) -> MerkleTree | None:
        """Returns the copy of the checkpoint's Merkle tree, or None if it has none or its root is lost."""
        if root := bytes.fromhex(self._checkpoint.tree_root):
            with suppress(Corruption):
                return MerkleTree.open(self._records, MerkleNodeCache(), root)
        return None

    def advance(self, entries: Iterable[LogEntry]) -> None:
        """Applies the first of the log `entries`, as far as they need no lost record. It reads none of them unless the
        copy has the checkpoint's metadata and Merkle tree.
        """
        if self._applied_state() is None or self._merkle_tree() is None:
            return
        self._report("applying the log")
        if not (changed := replay_until_damage(self._records, entries)):
            return
        for key, value in changed.items():
            if (old := self._records.get(key)) is not None:
                self._remove(key, old)
            if value is not None:
                self._add(key, value)
        self._checkpoint = Checkpoint.of(self._records, format=self._checkpoint.format, root=self._checkpoint.root)
        self._read_sums()

    def finish(self, shard: ShardId, metadata: ClusterMetadata, entries: Iterable[LogEntry]) -> SalvagedState:
        """Completes the copy as a state of `shard`, and returns what is missing. The arguments are as for `salvage`."""
        records, loss = self._records, self._key_loss()
        stored = self._applied_state()
        has_sessions = stored is not None and self._has_sessions(stored)
        # A shard's first state follows from the cluster's metadata.
        is_first = self._checkpoint.index == FIRST_INDEX and shard in metadata.shards
        has_results = is_first or (stored is not None and stored.idempotency_hash == self._idempotency_hash())
        is_exact = not loss.slots and has_results and (has_sessions or is_first)
        result = SalvagedState(loss, is_exact, stored is not None or is_first, has_all_idempotency_keys=has_results)
        if not has_sessions:
            self._delete_where(lambda *_: True, TABLE_SESSIONS)
        if not has_results:
            self._delete_where(lambda *_: True, TABLE_IDEMPOTENCY)
        if not result.exact:
            result.leased_keys = self._delete_leases()
        if stored is None:
            self._delete_where(lambda *_: True, TABLE_META)
            infer_ownership(shard, metadata, entries, self._found.counts(), is_first=is_first).store(records)
            _store_substitutes(records, metadata, is_first=is_first)
            self._recount(shard, Revision(0))
            return result
        pages = ShardUsage.load(records).page_records()
        self._recount(shard, stored.revision)
        # The lost records that were pages of collections are not keys.
        loss.count = max(0, loss.count - (pages - ShardUsage.load(records).page_records()))
        _store_applied_state(records, stored, has_sessions=has_sessions, has_results=has_results)
        return result

    def _key_loss(self) -> KeyLoss:
        """Returns what the slots that do not add up are lacking. Its count includes pages of collections."""
        deficits = self.deficits()
        slots = [slot for slot in range(SLOT_COUNT) if self._group(slot) in deficits]
        unproven = sum(self._found.of(Slot(slot))[0] for slot in slots) - self._pages_in(set(slots))
        return KeyLoss(sum(count for count, _ in deficits.values()), slots, self._key_gaps() if slots else [], unproven)

    def _recount(self, shard: ShardId, revision: Revision) -> None:
        """Writes a new state of `shard` whose counts and hashes match the copied records. It keeps the copy's slots,
        session limits and wall-clock time.
        """
        records, checkpoint = self._records, self._checkpoint
        ownership, limits, usage = SlotOwnership.load(records), SessionLimits.load(records), ShardUsage.load(records)
        for table in (TABLE_HASHES, TABLE_EXPIRY, TABLE_TREE):  # They are built again from the keys.
            self._delete_where(lambda *_: True, table)
        StateMachine.create(
            records,
            shard=shard,
            ranges=ownership.ranges,
            index=checkpoint.index,
            term=checkpoint.term,
            configuration=checkpoint.configuration,
            revision=revision,
        )
        ownership.store(records)
        limits.store(records)
        ShardUsage(usage.time_of_day_ms, ShardUsage.load(records).counts).store(records)

    def _pages_in(self, slots: set[int]) -> int:
        """Returns how many of the copied records in `slots` are pages of collections, or lists of unused pages."""
        pages = self._records.scan(data_prefix(PAGES), data_prefix(GARBAGE + 1)) if slots else ()
        return sum(slot_of_record(key) in slots for key, _ in pages)

    def _applied_state(self) -> AppliedState | None:
        """Returns the checkpoint's record of its position, clock and totals, or None if any metadata record is lost."""
        records = self._records
        if any(records.get(key) is None for key in (STATE_KEY, USAGE_KEY, OWNERSHIP_KEY, SESSIONS_KEY)):
            return None
        state = AppliedState.load(records)
        checkpoint = self._checkpoint
        # Checkpoints inside one entry have the same index.
        is_current = (state.applied_index, state.state_hash) == (checkpoint.index, int(checkpoint.state_hash, 16))
        return state if is_current and not self._lacks_namespaces else None

    def _has_sessions(self, state: AppliedState) -> bool:
        """Returns whether the copy has exactly the client sessions that the checkpoint's `state` has counted."""
        hashes = [hash_of(value) for _, value in self._records.scan(TABLE_SESSIONS, table_end(TABLE_SESSIONS))]
        return (len(hashes), sum(hashes) & HASH_MASK) == (state.session_count, state.session_hash)

    def _idempotency_hash(self) -> int:
        segments = self._records.scan(TABLE_IDEMPOTENCY, table_end(TABLE_IDEMPOTENCY))
        return reduce(xor, (segment_hash(record) for _, record in segments), 0)

    def _delete_leases(self) -> set[bytes]:
        """Deletes all leases, locks and leased keys, because they may be inconsistent. Returns their stored keys."""
        leased: set[bytes] = set()

        def matches(key: bytes, value: bytes) -> bool:
            if is_leased(key, value):
                leased.add(key)
            return key in leased

        self._delete_where(matches)
        return leased

    def _group(self, slot: int) -> int:
        """Returns `slot` if its own totals are in `_expected`, and otherwise `UNLISTED_SLOTS`."""
        return slot if slot in self._expected else UNLISTED_SLOTS

    def _key_gaps(self) -> list[KeyGap]:
        """Returns the ranges of possibly missing records that could hold users' keys, and not only metadata."""
        return [gap for gap in self._gaps if gap[0] < table_end(TABLE_DATA)]

    def _is_missing(self, key: bytes) -> bool:
        """Returns whether a record under `key` may be lost: the key lies in a damaged range, and the copy lacks it."""
        at = bisect_left(self._gaps, key, key=lambda gap: gap[0]) - 1
        before = self._gaps[at][1] if at >= 0 else b""
        return (before is None or key < before) and self._records.get(key) is None

    def _add(self, key: bytes, value: bytes) -> None:
        """Writes an intact record to the copy, and counts a data record towards its slot's sums."""
        self._records.put(key, value)
        if key.startswith(TABLE_DATA):
            self._found.touch(slot_of_record(key)).add(value)
        self._uncommitted_bytes += len(key) + len(value)
        if self._uncommitted_bytes > COMMIT_EVERY_BYTES:
            self._records.flush()
            self._uncommitted_bytes = 0

    def _remove(self, key: bytes, value: bytes) -> None:
        """Undoes `_add`."""
        self._records.delete(key)
        if key.startswith(TABLE_DATA):
            self._found.touch(slot_of_record(key)).subtract(value)

    def _delete_where(self, matches: Callable[[bytes, bytes], bool], table: bytes = TABLE_DATA) -> None:
        """Deletes the copied records of `table` for whose key and value `matches` returns true."""
        records, after = self._records, table
        while keys := records.keys(after, table_end(table), 1024):
            for key in keys:
                value = records.get(key) or b""
                if matches(key, value):
                    self._remove(key, value)
            records.flush()
            after = keys[-1] + b"\0"


def is_leased(key: bytes, record: bytes) -> bool:
    """Returns whether the `record` under the stored `key` is part of a lease or lock, or is a key that has a lease."""
    return key.startswith(TABLE_DATA) and (namespace_of(key) in (LEASES, MEMBERS, LOCKS) or bool(lease_of(record)))


def _is_listed(tree: MerkleTree, key: bytes, record: bytes) -> bool | None:
    """Returns whether the intact `record` is the current one of `key`, or None if that part of `tree` is damaged."""
    try:
        return find_entry(tree.entries_for(key), entry_of(key, record)) >= 0
    except Corruption:
        return None


def _store_applied_state(records: LmdbRecords, state: AppliedState, *, has_sessions: bool, has_results: bool) -> None:
    """Stores the checkpoint's applied `state`, after changing its totals to those that were recounted in `records`.
    `has_sessions` and `has_results` say whether the client sessions and the idempotency keys were kept.
    """
    counted = AppliedState.load(records)
    if not has_sessions:
        state = replace(state, session_count=0, session_hash_bytes=counted.session_hash_bytes)
    if not has_results:
        state.idempotency_hash = 0
    # Loading the copy builds these again from its records.
    state.expiry_index = state.tree_root = state.usage_breakdown = UNSET
    replace(state, record_count=counted.record_count, state_hash_bytes=counted.state_hash_bytes).store(records)


def _store_substitutes(records: LmdbRecords, metadata: ClusterMetadata, *, is_first: bool) -> None:
    """Rebuilds a shard's lost session limits and namespaces from the cluster's `metadata`, and writes them to
    `records`. The wall-clock time is stored as unknown.

    `is_first` means the initial state of a new shard, which has no namespaces yet.
    """
    namespaces = metadata.namespaces
    SessionLimits.of(session_limits_of(metadata.session_limits)).store(records)
    ShardUsage(0, {}).store(records)
    if not is_first:
        table, shares = NamespaceTable({}), tuple(map(QuotaShare, namespaces.by_name.values()))
        table.adopt(namespaces.allocation((0, 0), shares))
        table.store(records)


def _difference(whole: tuple[int, int], part: tuple[int, int]) -> tuple[int, int]:
    """Returns `whole` minus `part`. Each is (record count, sum of checksums)."""
    return whole[0] - part[0], (whole[1] - part[1]) & HASH_MASK


def _is_possible(deficit: tuple[int, int]) -> bool:
    """Returns whether missing records could explain `deficit`: their number, and the sum of their 64-bit checksums."""
    return 0 <= deficit[1] < deficit[0] << 64


def _subset_with_sum(checksums: set[int], count: int, total: int) -> set[int]:
    """Returns `count` of the `checksums` with the sum `total`, or none if `COMBINATIONS_MAX` attempts fail."""
    surplus, ordered = len(checksums) - count, sorted(checksums)
    if surplus < 0:
        return set()
    size, wanted = (surplus, sum(ordered) - total) if surplus < count else (count, total)
    for chosen in islice(combinations(ordered, size), COMBINATIONS_MAX):
        if sum(chosen) == wanted:
            return checksums - set(chosen) if surplus < count else set(chosen)
    return set()
