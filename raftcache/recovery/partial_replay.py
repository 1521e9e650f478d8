"""Applies the log to a salvaged state that lacks some of its records, without ever computing a wrong value.

It continues where `verified_replay` has stopped. A command that reads a lost key may have another outcome than it had
on the replicas. From then on the shard's revision and its use of quotas may differ too, and with them every command
that depends on those. So only commands whose outcome is certain are executed. Every key that another command may have
written is deleted, and named as lost.

    certain       a put or delete without conditions; a write of one known key that depends only on its value and TTL
    uncertain     transactions, scripts, evictions, conditions on versions, revisions or fences, writes with a lease,
                  writes that a quota may have refused, and writes of a lost session, which may be retries

A key is *known* unless it is named as lost, had a lease, or is absent from a slot that lacks keys. A put without
conditions makes it known again, though its version starts from 1.

The records that a split copies into a new shard are certain. After the entry that closes a shard, no command counts.

A collection that lacks a page is deleted as a whole, and named as lost.

Caveat: a write that the shard refused only because its session had cached too many bytes of replies may be executed.
"""

from collections.abc import Iterable
from dataclasses import replace
from itertools import chain, islice

from msgspec import UNSET

from raftcache.config.settings import LimitsSection
from raftcache.errors import RaftCacheError, SessionExpired, SessionWindow
from raftcache.model.ids import Index, Term
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.recovery.collection_check import check_collections
from raftcache.recovery.salvage import SalvagedState, is_leased
from raftcache.recovery.verified_replay import apply_entry
from raftcache.statemachine.codec import PutRun, decode_batch, encode_batch, namespaces_epoch_of, time_of_day_of
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import PAGE_NAMESPACES
from raftcache.statemachine.model.layout import (
    DATA_PREFIX_BYTES,
    TABLE_DATA,
    data_prefix,
    decode_record,
    expiry_of,
    field_times_of,
    namespace_of,
    slot_of_record,
    table_end,
)
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX, stored_key
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import (
    Append,
    CloseSession,
    CloseShard,
    CollectGarbage,
    Command,
    CommitPart,
    CompareAndSwap,
    ConditionKind,
    Delete,
    Evict,
    Expire,
    Failure,
    ImportRecords,
    Increment,
    LeaseOperation,
    LoadKeys,
    LoadPages,
    Operation,
    OptimisticCommit,
    Purge,
    Put,
    PutMany,
    PutManyResult,
    Renew,
    Restore,
    Result,
    SplitOperation,
    Touch,
    TtlKind,
)
from raftcache.statemachine.operations.internal.system import SystemOperation
from raftcache.statemachine.stepped_commit import read_part
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.meta import AppliedState, ShardPhase, SlotOwnership, hash_metadata
from raftcache.storage.lmdb.records import LmdbRecords

UNSTORED_BYTES_MAX = 32 << 20
"""The most bytes of replayed writes that are held in memory before they are flushed."""

_NO_OPERATION = CloseSession(1)
"""An operation without any effect, because no session ever gets this id."""
_VALUE_CONDITIONS = (ConditionKind.ABSENT, ConditionKind.EXISTS, ConditionKind.VALUE)


def replay(records: LmdbRecords, state: SalvagedState, entries: Iterable[LogEntry], *, clock: LogEntry | None) -> None:
    """Applies those log `entries` that follow the salvaged state in `records`, and flushes the result.

    `state` describes the missing data. Keys that the replay must leave out are added to `state.loss`. If the state has
    lost its clock, the time is taken from `clock`, an optional earlier log entry.

    Raises: `Corruption` if an entry cannot be decoded; `UnsupportedVersion`; `StateLost`.
    """
    applied_index = AppliedState.load(records).applied_index
    entries = (entry for entry in entries if entry.index > applied_index)
    first = list(islice(entries, 1))
    applied_commands = 0 if state.exact and first else _take_entry_progress(records, state, has_entry=bool(first))
    ownership = SlotOwnership.load(records)
    closed = ownership if ownership.phase is ShardPhase.CLOSED else None
    if closed is not None and not state.exact:
        # A closed shard would refuse to delete the keys that are lost.
        replace(closed, phase=ShardPhase.OPEN).store(records)
    machine = StateMachine(records, LimitsSection())
    partial = None if state.exact else _PartialReplay(machine, state, closed)
    index = machine.applied_index
    if partial is not None and clock is not None and not state.has_metadata:
        partial.set_clock(clock.data, machine.applied_term)
    for entry in chain(first, entries):
        index = entry.index
        if partial is None or entry.kind is not EntryKind.COMMANDS:
            apply_entry(machine, entry)
        else:
            partial.apply(entry, applied_commands)
            applied_commands = 0
        if machine.write_back.unstored_bytes > UNSTORED_BYTES_MAX:
            machine.flush()
            records.flush()
    machine.flush()
    if partial is not None:
        partial.finish(records, index)


def _take_entry_progress(records: LmdbRecords, state: SalvagedState, *, has_entry: bool) -> int:
    """Removes the `EntryProgress` of a state that cannot continue its entry as a replica would. Returns how many
    commands of that entry the state includes.
    """
    applied = AppliedState.load(records)
    if (progress := applied.entry_progress) is UNSET:
        return 0
    replace(applied, entry_progress=UNSET).store(records)
    if progress.commit_step is not None and not has_entry:
        state.exact, state.ends_mid_command = False, True
    return progress.commands


class _PartialReplay:
    """A replay that applies each command as an entry of its own, so the state's index runs ahead of the log's."""

    def __init__(self, machine: StateMachine, state: SalvagedState, closed: SlotOwnership | None) -> None:
        self.closed = closed
        """The shard's final `SlotOwnership` once a split has closed the shard, and None until then. The state machine
        itself stays open, so that it can still delete lost keys.
        """
        self.lost: set[bytes] = set()
        """The stored keys that were deleted because a command with an uncertain outcome may have written them."""
        self._machine = machine
        self._state = state
        self._incomplete_slots = set(state.loss.slots)
        self._rewritten: set[bytes] = set()
        """The stored keys whose true value is known again, because a put without conditions has overwritten them."""
        self._lost_sessions: set[int] = set()
        self._skipped_stamps: set[tuple[int, int]] = set()
        """The session and sequence number of each command that was not executed. Its retries are uncertain too."""
        self._exhausted = {number for number, stats in machine.namespaces.stats.items() if stats.exhausted}
        """The namespaces in which a leader has found nothing left to evict. A write to one of them is uncertain,
        because the replicas may have refused it for lack of quota.
        """
        self._term = machine.applied_term
        self._proposed_ms, self._time_of_day, self._namespaces_epoch = 0, (0, 0), 0

    def set_clock(self, data: bytes, term: Term) -> None:
        """Advances the state machine's term to `term`, and its clocks to the times in the log entry `data`."""
        self._term, self._proposed_ms, self._time_of_day = term, decode_batch(data)[0], time_of_day_of(data)
        self._namespaces_epoch = namespaces_epoch_of(data)
        self._execute([])

    def apply(self, entry: LogEntry, applied_commands: int) -> None:
        """Replays the commands of `entry` after the first `applied_commands`, until a split closes the shard."""
        self.set_clock(entry.data, entry.term)
        parts = decode_batch(entry.data)[1][applied_commands:]
        commands = [each for part in parts for each in (part.commands() if isinstance(part, PutRun) else [part])]
        for position, command in enumerate(commands):
            if self.closed is not None:
                return
            if isinstance(command.operation, SplitOperation):
                self._apply_split(command.operation, entry.index, position)
            else:
                self._apply_command(command)

    def finish(self, records: LmdbRecords, index: Index) -> None:
        """Deletes the keys whose expiry or pages are lost, lists all lost keys, and stores the log's `index`."""
        machine, state = self._machine, self._state
        if not state.has_metadata and not machine.table.clock.latest_time_of_day_ms:
            # Without the wall-clock time, nobody can tell when a key with a TTL expires.
            stored = records.scan(TABLE_DATA, table_end(TABLE_DATA))
            self.lose(
                [_whole_key(key, record) for key, record in stored if expiry_of(record) or field_times_of(record)]
            )
            machine.flush()
        self.lose(check_collections(machine.table))
        machine.flush()
        state.loss.keys = sorted(key for key in self.lost if namespace_of(key) not in PAGE_NAMESPACES)
        if self.closed is not None:
            self.closed.store(records)
        replace(AppliedState.load(records), applied_index=index, metadata_hash=hash_metadata(records)).store(records)

    def _apply_split(self, operation: SplitOperation, index: Index, position: int) -> None:
        """Executes a command of a shard split, which is number `position` in the log entry `index`."""
        if isinstance(operation, CloseShard):
            ownership = replace(self._machine.ownership)
            operation.execute(ownership, self._machine.table, index, position)
            self.closed = ownership if ownership.phase is ShardPhase.CLOSED else None
        elif not isinstance(operation, ImportRecords):
            self._execute([Command(operation, SHARD_WIDE)])
        elif not self._state.has_metadata:
            pairs = list(zip(operation.record_keys, operation.records, strict=True))
            stored = [
                (key, record or self._machine.table.records.get(key))
                for key, record in pairs
                if key.startswith(TABLE_DATA)
            ]
            self.lose([_whole_key(key, record) for key, record in stored if record and not is_leased(key, record)])
        else:
            # The checkpoint's leases are deleted, so those that are copied after it would be incomplete.
            pairs = list(zip(operation.record_keys, operation.records, strict=True))
            leased = {key for key, record in pairs if record and is_leased(key, record)}
            self._state.leased_keys |= leased
            kept = [b"" if key in leased else record for key, record in pairs]
            self._execute([Command(replace(operation, records=kept), SHARD_WIDE)])

    def lose(self, keys: list[bytes]) -> None:
        """Deletes the stored `keys` from the state, and adds them to `lost`."""
        for key in keys:
            name = key[DATA_PREFIX_BYTES:]
            self._execute([Command(Delete(name, namespace=namespace_of(key)), slot_of_record(key))])
            self._rewritten.discard(key)
            self.lost.add(key)

    def _apply_command(self, command: Command) -> None:
        """Executes `command` if it is certain, and otherwise marks the keys that it may have written as lost."""
        operation, stamp = command.operation, command.stamp
        written = _written_keys(operation, self._machine.table)
        if isinstance(operation, Evict) and not operation.keys:
            self._exhausted.add(operation.namespace)
        if not (self._state.has_metadata and self._is_certain(operation, written) and self._is_trusted(command)):
            if command.idempotency is not None:
                self._state.has_all_idempotency_keys = False
            replies = operation.replies if isinstance(operation, OptimisticCommit) else []
            for each in [*filter(None, [stamp]), *(each for each, _ in replies)]:
                # The session must still see the stamp, because it acknowledges earlier sequence numbers.
                self._execute([Command(_NO_OPERATION, SHARD_WIDE, each)])
                self._skipped_stamps.add((each.session, each.sequence))
            self.lose(written)
            return
        revision = self._machine.revision
        (result,) = self._execute([command])
        if isinstance(result, Failure) or (isinstance(result, PutManyResult) and result.refused):
            self.lose(written)
        elif _is_plain_put(operation) and self._machine.revision > revision:
            self._rewritten.update(written)
            self.lost.difference_update(written)

    def _is_certain(self, operation: Operation, written: list[bytes]) -> bool:
        """Returns whether the outcome of `operation`, which may write the stored keys `written`, is certain."""
        if isinstance(operation, (SystemOperation, Expire, Renew, Purge, CollectGarbage, CommitPart)):
            return True
        if isinstance(operation, Delete) and not operation.conditions:
            return True
        namespaces = self._machine.namespaces
        for number in {namespace_of(key) for key in written} & namespaces.limited:
            # Whether the replicas have refused the write may depend on keys that are lost.
            if number not in namespaces.evicting or number in self._exhausted or number in namespaces.write_limits:
                return False
        return _is_plain_put(operation) or (_depends_only_on_its_key(operation) and self._is_known(written[0]))

    def _is_known(self, key: bytes) -> bool:
        """Returns whether the state is sure to agree with the replicas on the value or absence of the stored `key`."""
        if key in self._rewritten:
            return True
        name = key[DATA_PREFIX_BYTES:]
        if key in self.lost or key[:DATA_PREFIX_BYTES] + stored_key(name) in self._state.leased_keys:
            return False
        return slot_of_record(key) not in self._incomplete_slots or bool(
            self._machine.table.stored(name, namespace_of(key))
        )

    def _is_trusted(self, command: Command) -> bool:
        """Returns whether the state can tell if `command` is a retry. It cannot if its session or any idempotency key is
        lost, or if the replay has skipped a command with the same stamp.
        """
        if (stamp := command.stamp) is None:
            return command.idempotency is None or self._state.has_all_idempotency_keys
        return stamp.session not in self._lost_sessions and (stamp.session, stamp.sequence) not in self._skipped_stamps

    def _execute(self, commands: list[Command]) -> list[Result]:
        """Applies `commands` as one entry. A result of `SessionExpired` or `SessionWindow` marks a session as lost."""
        data = encode_batch(
            commands,
            proposed_ms=self._proposed_ms,
            time_of_day=self._time_of_day,
            namespaces_epoch=self._namespaces_epoch,
        )
        results = self._machine.apply(Index(self._machine.applied_index + 1), self._term, data)
        for command, result in zip(commands, results, strict=True):
            refused = isinstance(result, Failure) and result.reason in (SessionExpired.reason, SessionWindow.reason)
            if refused and command.stamp is not None:
                self._lost_sessions.add(command.stamp.session)
        return results


def _whole_key(record_key: bytes, record: bytes) -> bytes:
    """Returns the unshortened form of `record_key`, which its `record` holds."""
    return record_key[:DATA_PREFIX_BYTES] + decode_record(record_key, record).key


def _written_keys(operation: Operation, table: KeyTable) -> list[bytes]:
    """Returns the unshortened record keys that `operation` may change, except for leases, leased and expired keys."""
    if isinstance(operation, (SystemOperation, LeaseOperation, Expire, Renew, Purge, CollectGarbage, CommitPart)):
        return []
    prefix = data_prefix(getattr(operation, "namespace"))  # noqa: B009 - only the subclasses declare it
    if isinstance(operation, Evict):
        long_keys = [key for key in operation.keys if len(key) > PLAIN_KEY_BYTES_MAX]
        found = [table.get_by_stored_key(key, operation.namespace) for key in long_keys]
        plain = [key for key in operation.keys if len(key) <= PLAIN_KEY_BYTES_MAX]
        return [prefix + key for key in plain + [entry.key for entry in found if entry is not None]]
    if isinstance(operation, LoadKeys):
        return [prefix + key for key in operation.whole_keys()]
    if isinstance(operation, LoadPages):
        return []
    if isinstance(operation, Restore):
        return [prefix + saved.key for saved in operation.keys]
    if isinstance(operation, OptimisticCommit) and operation.part_count:
        return _written_by_parts(operation, table)
    writes = [access for access in operation.accesses() if access.writes and not access.is_lock]
    assert all(access.hi == access.lo + b"\0" for access in writes), f"{type(operation).__name__} writes a range"
    return [prefix + access.lo for access in writes]


def _written_by_parts(commit: OptimisticCommit, table: KeyTable) -> list[bytes]:
    """Returns `_written_keys` of a commit with parts. If one is lost, those are all keys of its namespace and slot."""
    prefix = data_prefix(commit.namespace)
    try:
        parts = [read_part(table, commit, number) for number in range(commit.part_count)]
    except RaftCacheError:
        stored = table.records.scan(prefix, data_prefix(commit.namespace + 1))
        return [_whole_key(key, record) for key, record in stored if slot_of_record(key) == commit.slot]
    return [prefix + change.key for part in [*parts, commit] for change in part.changes]


def _is_plain_put(operation: Operation) -> bool:
    """Returns whether `operation` gives its keys values and TTLs that do not depend on what was stored before."""
    if isinstance(operation, Put):
        return not operation.conditions and not operation.lease and operation.ttl_kind is not TtlKind.KEEP
    return isinstance(operation, PutMany)


def _depends_only_on_its_key(operation: Operation) -> bool:
    """Returns whether `operation` writes one key, and its outcome depends only on that key's value and TTL."""
    if isinstance(operation, (Put, CompareAndSwap)) and operation.lease:
        return False
    if isinstance(operation, (Put, Delete)):
        return all(condition.kind in _VALUE_CONDITIONS for condition in operation.conditions)
    return isinstance(operation, (CompareAndSwap, Increment, Append, Touch))
