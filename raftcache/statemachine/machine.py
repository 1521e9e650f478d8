"""The state machine of one shard: it applies the log and produces the same results and records on every replica.

`apply` takes the log's entries one by one. Each command is first evaluated against the state, and written only when
nothing can refuse it any more. A refused command changes nothing, and its result is a `Failure`. The shard's revision,
clock, owned slots, sessions and state hash all depend only on the log.

A small entry may cause much work, such as a thousand appends to a large value. So `apply` can pause between two
commands, while it removes the keys of a lease, or within a `DeleteKeys`, and `resume` continues. Pauses change no
result. During a pause, reads see the commands so far or wait (`mid_command`), and the state cannot be flushed.

Rules of this file:
- It is deterministic: it uses no clock, no randomness, and no order but that of the log and of keys. Failure messages
  may quote state, but nothing that differs between nodes, such as settings.
- There are three kinds of errors. An invalid *command* returns a `Failure`, and the log goes on. Invalid *bytes* in the
  log or the records raise `Corruption` or `UnsupportedVersion` and stop this replica, because skipping an entry would
  let replicas diverge silently. A *bug* raises whatever it raises. After an exception the records may hold half an
  entry, so the state machine refuses further calls, and its owner discards both.
- Writes wait in a memtable. The stored records are a consistent state only right after a flush, at `flushed`. Between
  flushes they mix old and new records, and only this process may use them.

An entry that cannot be decoded therefore stops every replica of the shard. A client cannot cause this, because the
leader encodes entries from checked operations. It means a bug, or a release that added a tag without a new version.
Stopping keeps the data intact until a release can read the entry.

Invariants: the record counts and hashes per slot match the records (`verify` checks this); `applied_index` rises by 1
with each entry; `revision` rises with each command that changes a key; `clock_ms` never decreases.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from xxhash import xxh3_64_digest, xxh32_intdigest

from raftcache.errors import (
    Corruption,
    Fenced,
    InvalidRequest,
    LeaseExpired,
    SessionWindow,
    Unavailable,
    WrongShard,
    WrongType,
)
from raftcache.ids import NO_USER, Index, Revision, ShardId, Slot, Term, UserId
from raftcache.statemachine.codec import MalformedBytes, PutRun, decode_batch, namespaces_epoch_of, time_of_day_of
from raftcache.statemachine.indexes.checksums import RecordChecksums
from raftcache.statemachine.indexes.expiry import ExpiryIndex
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES, wrong_type_error
from raftcache.statemachine.model.layout import (
    DATA_PREFIX_BYTES,
    FIRST_NAMED_NAMESPACE,
    TABLE_DATA,
    data_prefix,
    decode_record,
    slot_of_record,
    table_end,
)
from raftcache.statemachine.model.limits import (
    ASKED_KEY_BYTES_MAX,
    CEILINGS,
    KEY_BYTES_CEILING,
    KvLimits,
    all_fit,
    check_ranges,
    describe_key,
)
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.restore_revisions import session_number_min
from raftcache.statemachine.model.slots import SHARD_WIDE, SLOT_COUNT, slot_in, slots_in
from raftcache.statemachine.model.ttl import TTL_MS_MAX
from raftcache.statemachine.operations import (
    SYSTEM_NAMESPACE,
    CheckUnchanged,
    CloseSession,
    Command,
    DeleteKeys,
    DeleteMany,
    Failure,
    Get,
    GetResult,
    KeyEntry,
    KeyOperation,
    KeyspaceRead,
    LeaseOperation,
    MaintenanceOperation,
    OpenSession,
    Operation,
    OptimisticCommit,
    PickKey,
    Put,
    PutMany,
    PutManyResult,
    Requester,
    Restore,
    Result,
    Scan,
    SessionResult,
    SetCachedSlots,
    SetNamespaces,
    SplitOperation,
    Transaction,
    WriteResult,
    value_bytes,
)
from raftcache.statemachine.retries import digest_of_operation, is_compared, retry_refusal
from raftcache.statemachine.scan import scan
from raftcache.statemachine.tables.changes import ChangeList, ChangeSubscriber
from raftcache.statemachine.tables.keys import NO_PAUSE, RECORD_WORK_BYTES, KeyTable
from raftcache.statemachine.tables.meta import (
    STATE_KEY,
    AppliedState,
    SessionLimits,
    ShardPhase,
    ShardUsage,
    SlotOwnership,
    StoredConfiguration,
    count_usage,
    hash_metadata,
)
from raftcache.statemachine.tables.namespaces import ANY_EPOCH, NamespaceTable
from raftcache.statemachine.tables.sessions import SessionStamp, SessionTable, ShardSession, is_plain, shard_of_session
from raftcache.statemachine.tables.state_hash import StateHash
from raftcache.statemachine.tables.write_set import WriteSet

FINGERPRINTS_AT_ONCE = 4096
"""How many keys one call of `extend_fingerprints` handles.

A smaller state is fully fingerprinted before it serves anything.
"""
STORE_RECORDS = 24
STORE_BYTES = 256 << 10
"""The most bytes that one `store_some` writes.

A small record takes 2 us, or 10 us if alone on its page; large ones take 1 us per KiB.
"""
STORE_PAGES = 6
"""The most pages of the state hash that one `store_some` writes. Each takes 40 us."""
STORE_SESSIONS = 16
"""The most sessions that one `store_some` writes. A session takes 10 us for every 50 cached replies."""
PUTS_AT_ONCE: Final = 64
"""The number of puts in one group. Apply checks the quota and prefetches the records once for each group."""
COMMAND_STEP_BYTES: Final = 4 << 20
"""The least work, in `KeyTable.work_bytes`, that a command does on removing the keys of leases before it may pause."""


@dataclass(slots=True, frozen=True)
class FlushedPosition:
    """The log index, term and Raft configuration as of which the state machine last wrote its complete state to the
    store.
    """

    index: Index
    term: Term
    configuration: bytes


class StateMachine:
    """The replicated state machine of one shard.

    It applies committed log entries to the shard's keys, leases and sessions, serves reads, and flushes its state to a
    `Records` store.
    """

    def __init__(self, records: Records, limits: KvLimits) -> None:
        """Loads a shard's state machine from the store `records`, which `create` or a finished flush must have written.

        `limits` only bound the size of read results, and never affect the state.

        Raises: `Corruption` if a record is damaged, missing or inconsistent; `UnsupportedVersion` if a newer release
        wrote it.
        """
        self._limits = limits
        state = AppliedState.load(records)
        if not state.complete:
            raise Corruption(
                f"the state at index {state.applied_index} was flushed without its hashes and sessions: it served a "
                f"running process only; discard it, and rebuild from checkpoint and log"
            )
        checksums = RecordChecksums(count=state.record_count, state_hash=state.state_hash, revision=state.revision)
        self._records = Memtable(records, checksums)
        self.applied_index = state.applied_index
        self.applied_term = state.applied_term
        inventory = ShardUsage.load(records)
        self.time_of_day_ms = inventory.time_of_day_ms
        """The latest that the wall-clock time can have been at `clock_ms`, in milliseconds since 1970.

        It is 0 until an entry has stated it.
        """
        self.ownership = SlotOwnership.load(records)
        """The shard's slots, its phase and the state of its splits. Only applied entries may change it."""
        self.shard = self.ownership.shard
        self.is_open = False
        """Whether the shard serves its slots. It refuses every read and write while a split fills it, and after a
        split has closed it.
        """
        self._configuration = StoredConfiguration.load(records)
        self._keys = KeyTable(self._records, StateHash.load(records), state.revision, inventory.usage)
        self._keys.clock_ms = state.clock_ms
        self._term = state.applied_term
        """The term of the entry that is being applied."""
        self.flushed: FlushedPosition | None = self._position()
        """The position of the stored records if they are a consistent state, or None while they mix old and new
        records.
        """
        self._flushing: tuple[FlushedPosition, AppliedState] | None = None
        """The flush in progress: the position that it will reach, and the state record that it writes last."""
        self._subscribers: list[ChangeSubscriber] = []
        self._sessions = SessionTable.load(records, self.shard, state.session_number)
        self._halted = False
        """Whether a step of apply is running. It stays true if the step raised, which blocks all further use."""
        self._namespaces_epoch = ANY_EPOCH
        """The epoch of the list of namespaces under which the commands of the current entry were made."""
        self._steps: Iterator[None] | None = None
        """The generator that applies the rest of a paused entry, or None between entries."""
        self.pauses = 0
        """How often the current entry has paused; 0 between entries.

        With `applied_index` it identifies the state that a read saw.
        """
        self.mid_command = False
        """Whether `apply` has paused inside a command that must appear atomic, and has applied only a part of it. No
        reply to a client may depend on the state until that has ended.
        """
        self._results: list[Result] = []
        """The results of the current step."""
        self._pause_at = NO_PAUSE
        """The value of `KeyTable.work_bytes` at which the current step ends."""
        self._follow_phase()
        found = (self.record_count, self.state_hash, len(self._sessions), self._sessions.flushed_hash())
        stored = (state.record_count, state.state_hash, state.session_count, state.session_hash)
        if found != stored:
            raise Corruption(
                f"the state at index {state.applied_index} does not add up: records, hash, sessions and their hash are "
                f"{found}, and {stored} were stored; this replica rebuilds from checkpoint and log, or from its peers"
            )
        self.extend_fingerprints()

    @staticmethod
    def create(
        records: Records,
        *,
        shard: ShardId,
        ranges: tuple[tuple[Slot, Slot], ...],
        index: Index,
        term: Term,
        configuration: bytes,
        limits: KvLimits | None = None,
        revision: Revision = Revision(0),
        clock_ms: int = 0,
        phase: ShardPhase = ShardPhase.OPEN,
    ) -> None:
        """Writes the initial state of a new shard into `records`.

        Equal arguments give equal records on every founding replica.

        `limits` fixes the shard's session limits for ever, so it must be equal on all replicas, or be left out. Key
        records that already exist are counted in, and `revision` is raised to their newest one.

        Raises: `InvalidRequest` for bad slot ranges, `Corruption` for a damaged record.
        """
        check_ranges(ranges)
        hashes = StateHash()
        for record_key, record in records.scan(TABLE_DATA, table_end(TABLE_DATA)):
            entry = decode_record(record_key, record)
            hashes.touch(slot_of_record(record_key)).add(record)
            revision = max(revision, entry.mod_revision)
        hashes.flush(records)
        SessionLimits.of(limits or KvLimits()).store(records)
        SlotOwnership(shard, ranges, phase).store(records)
        StoredConfiguration(index, term, configuration).store(records)
        ShardUsage(0, count_usage(records)).store(records)
        AppliedState(
            complete=True,
            applied_index=index,
            applied_term=term,
            revision=revision,
            clock_ms=clock_ms,
            record_count=hashes.record_count(),
            state_hash=hashes.total(),
            session_number=0,
            session_count=0,
            session_hash=0,
            metadata_hash=hash_metadata(records),
        ).store(records)

    # --- State --------------------------------------------------------------------------------------------------------

    @property
    def ranges(self) -> tuple[tuple[Slot, Slot], ...]:
        """The half-open ranges of slots that the shard has, or had until a split closed it."""
        return self.ownership.ranges

    @property
    def revision(self) -> Revision:
        """The shard's revision, which rises by 1 with each command that changes a key."""
        return self._keys.revision

    @property
    def clock_ms(self) -> int:
        """The shard's own clock in milliseconds, by which keys expire, as of the last applied entry.

        It advances only through the log, so all replicas agree on it.
        """
        return self._keys.clock_ms

    @property
    def expiring(self) -> int:
        """The number of keys with a TTL."""
        return self._keys.expiring

    @property
    def expiries(self) -> ExpiryIndex:
        """The index of the keys with a TTL, ordered by expiry."""
        return self._keys.expiries

    @property
    def namespaces(self) -> NamespaceTable:
        """The shard's namespaces, with their settings, quota shares, usage and statistics."""
        return self._keys.namespaces

    @property
    def table(self) -> KeyTable:
        """The shard's key table, for read-only use such as choosing keys to evict.

        Only applied entries may write to it.
        """
        return self._keys

    @property
    def record_count(self) -> int:
        """The number of stored keys and pages in all namespaces, including expired keys that are not removed yet."""
        return self._keys.hashes.record_count()

    @property
    def key_count(self) -> int:
        """The number of stored keys in all namespaces, including expired ones that are not removed yet. Unlike
        `record_count`, it leaves out the pages of collections and the lists of unused pages.
        """
        return self.record_count - self.keys_in(PAGES) - self.keys_in(GARBAGE)

    def keys_in(self, namespace: int) -> int:
        """Returns the number of stored keys in `namespace`, including expired keys that are not removed yet."""
        used = self._keys.usage.get(namespace)
        return 0 if used is None else used.keys

    @property
    def state_hash(self) -> int:
        """The 128-bit hash over all keys, which replicas compare.

        It sums over all used slots, so do not read it for every entry.
        """
        return self._keys.hashes.total()

    @property
    def session_count(self) -> int:
        """The number of open client sessions."""
        return len(self._sessions)

    def table_hashes(self) -> bytes:
        """Returns three 8-byte hashes of the state apart from its keys, for comparison between replicas.

        They cover a sample of the sessions, the namespaces, and the owned slots with the Raft configuration. Replicas
        of different releases compare them, so a change needs a new feature level.

        The keys are covered by `state_hash`.
        """
        tables = (
            self._sessions.sample(xxh32_intdigest(self.applied_index.to_bytes(8, "big"))),
            self.namespaces.allocation.encode() + ShardUsage(self.time_of_day_ms, self._keys.usage).encode(),
            self.ownership.encode() + self._keys.owned + self.configuration,
        )
        return b"".join([xxh3_64_digest(table) for table in tables])

    def sessions_to_close(self, *, opening: int, user: UserId = NO_USER) -> list[CloseSession]:
        """Returns the operations with which the leader should close client sessions to stay within the shard's limits
        on sessions and cached replies.

        Pass `opening` = n and the session's `user` before proposing the n-th new session of a batch, to make space for
        it. Pass 0 once per batch, to check the bytes of cached replies.
        """
        chosen = self._sessions.to_close(opening=opening, user=user)
        return [CloseSession(session.id, Requester(session.owner)) for session in chosen]

    @property
    def configuration(self) -> bytes:
        """The newest applied Raft configuration, encoded as in its log entry."""
        return self._configuration.data

    @property
    def configuration_index(self) -> Index:
        """The log index of the newest applied Raft configuration."""
        return self._configuration.index

    # --- Apply ---

    def apply(self, index: Index, term: Term, data: bytes, work_bytes_max: int = NO_PAUSE) -> list[Result]:
        """Applies one committed log entry of commands, and returns their results in order.

        A refused command's result is a `Failure`. The puts of a `PutRun` may share one `PutManyResult`.

        It pauses after `work_bytes_max` of work (about 1 ms per MiB), and returns the results so far. `mid_entry` then
        says that `resume` must be called.

        Raises: `Corruption` or `UnsupportedVersion` if the entry or a record cannot be read. The caller must then stop
        the replica, discard its unflushed writes, and send no response for the entry.
        """
        self._begin(index, term)
        try:
            proposed_ms, commands = decode_batch(data)
        except MalformedBytes as error:
            raise Corruption(
                f"the entry at index {index}, term {term} of shard {self.shard} cannot be decoded: {error}; this "
                f"replica stops. If its peers stop at the same entry, it is a defect of this release: do not remove "
                f"data, and report it"
            ) from error
        # Shard time never goes back, even if the leader's clock is behind.
        keys = self._keys
        passed_ms = max(0, proposed_ms - keys.clock_ms)
        keys.clock_ms += passed_ms
        keys.time_of_day_ms, latest_ms = time_of_day_of(data)
        if latest_ms or self.time_of_day_ms:
            self.time_of_day_ms = latest_ms or self.time_of_day_ms + passed_ms
        self._namespaces_epoch = namespaces_epoch_of(data)
        self._steps = self._apply_commands(commands, index, 0, self._results)
        return self._step(work_bytes_max)

    @property
    def mid_entry(self) -> bool:
        """Whether `apply` has paused inside the entry after `applied_index`, so that `resume` must be called."""
        return self._steps is not None

    def resume(self, work_bytes_max: int) -> list[Result]:
        """Continues to apply the entry in which `apply` has paused, and returns the results of the commands that this
        call completes.

        It pauses again after `work_bytes_max`.

        Raises: `Corruption` or `UnsupportedVersion`, after which the replica must stop.
        """
        assert not self._halted, f"the entry after {self.applied_index} is resumed after it has failed"
        self._halted = True
        self._keys.ahead_ms = 0
        return self._step(work_bytes_max)

    def _step(self, work_bytes_max: int) -> list[Result]:
        """Continues to apply the current log entry until it ends or has read and written about `work_bytes_max` of
        records, and returns the results of the finished commands.
        """
        assert self._steps is not None, f"no entry after {self.applied_index} has begun"
        self._pause_at = self._keys.work_bytes + work_bytes_max
        index = Index(self.applied_index + 1)
        for _ in self._steps:
            self.pauses += 1
            if self._keys.pending_work is not None:
                # The changes of one revision are reported together, and no result leaves before its changes.
                self._halted = False
                return []
            self._end_step(index)
            break
        else:
            self._steps, self.pauses = None, 0
            self._end(index, self._term)
        results = self._results.copy()
        self._results.clear()
        return results

    def _apply_commands(
        self, commands: Sequence[Command | PutRun], index: Index, position: int, results: list[Result]
    ) -> Iterator[None]:
        """Applies `commands` of the log entry `index`, and appends their results to `results`.

        `position` is the first command's position in the entry.

        It yields to let the event loop run whenever the current call of `apply` or `resume` has done enough work, but
        never after the last command has ended.
        """
        keys = self._keys
        for command in commands:
            if keys.work_bytes >= self._pause_at:
                yield
            keys.work_bytes += RECORD_WORK_BYTES
            if isinstance(command, PutRun):
                yield from self._apply_run(command, index, position, results)
                position += len(command.keys)
                continue
            operation, stamp = command.operation, command.stamp
            if type(operation) is DeleteKeys:
                yield from self._apply_deletes(command, operation, index, position, results)
            elif stamp is not None:
                results.append(self._execute_once(command, stamp, index, position))
            elif type(operation) is PutMany:
                yield from self._apply_puts(operation, results)
            elif isinstance(operation, OptimisticCommit) and operation.replies:
                results.append(self._commit_once(command, operation, index, position))
                position += len(operation.replies) - 1
            else:
                results.append(self._execute(command, index, position, self._namespaces_epoch))
            if keys.pending_work is not None:
                yield from self._finish_command(keys.pending_work)
                if type(result := results[-1]) is WriteResult:
                    result.revision = keys.revision  # Each lease that expires takes a revision.
            position += 1

    def _finish_command(self, rest: Iterator[None]) -> Iterator[None]:
        """Removes the keys of the leases that a command has ended, by running the generator `rest`.

        It yields whenever the current step of apply has done enough work.
        """
        keys = self._keys
        begun_bytes = keys.work_bytes
        for _ in rest:
            if keys.work_bytes >= max(self._pause_at, begun_bytes + COMMAND_STEP_BYTES):
                yield
                begun_bytes = keys.work_bytes
        keys.pending_work = None

    def _execute_once(self, command: Command, stamp: SessionStamp, index: Index, position: int) -> Result:
        """Executes a command of a client session at most once, and caches its result under the session id and sequence
        number in `stamp`.

        For a retry it returns the first attempt's cached result instead. `index` and `position` locate the command in
        the log.
        """
        admitted = self._admit(stamp, index, position)
        if not isinstance(admitted, ShardSession):
            self._keys.work_bytes += value_bytes(admitted)
            cached = self._sessions.cached_digest(stamp) if is_compared(stamp) else None
            return admitted if cached is None else retry_refusal(command.operation, cached) or admitted
        result = self._execute(command, index, position, self._namespaces_epoch)
        if self._is_final(result):
            digest = digest_of_operation(command.operation) if is_compared(stamp) and not is_plain(result) else b""
            self._sessions.cache_reply(admitted, stamp.sequence, result, digest)
        return result

    def _commit_once(self, command: Command, commit: OptimisticCommit, index: Index, position: int) -> Result:
        """Executes the `commit` of a batch of transactions if none of them has been executed before, and caches the
        reply of each under its session stamp.

        `index` and `position` locate the command in the log. Each stamp takes a position of its own from there on,
        because the positions keep the order of the sessions across a restart.
        """
        alone = len(commit.replies) == 1
        sessions: list[ShardSession] = []
        for stamp, _ in commit.replies:
            admitted = self._admit(stamp, index, position + len(sessions))
            self._keys.work_bytes += RECORD_WORK_BYTES
            if not isinstance(admitted, ShardSession):
                self._keys.work_bytes += value_bytes(admitted)
                return admitted if alone else _STAMP_NOT_NEW
            sessions.append(admitted)
        for at, session in enumerate(sessions):
            # A later stamp of the commit may have acknowledged an earlier one.
            if commit.replies[at][0].sequence < session.first_unacked:
                return _STAMP_NOT_NEW
        result = self._execute(command, index, position, self._namespaces_epoch)
        if type(result) is WriteResult and result.succeeded:
            for at, session in enumerate(sessions):
                stamp, reply = commit.replies[at]
                cached = WriteResult(result.revision, True, KeyEntry(b"", reply, 0, Revision(0), Revision(0)))
                self._sessions.cache_reply(session, stamp.sequence, cached)
        elif alone and type(result) is Failure and self._is_final(result):
            self._sessions.cache_reply(sessions[0], commit.replies[0][0].sequence, result)
        return result

    def _apply_deletes(
        self, command: Command, deletes: DeleteKeys, index: Index, position: int, results: list[Result]
    ) -> Iterator[None]:
        """Applies the operation `deletes` of `command` unless its session has seen it before, and appends the result to
        `results`. `index` and `position` locate the command in the log.

        It yields to let the event loop run whenever the current call of `apply` or `resume` has done enough work.
        """
        table, stamp, session = self._keys, command.stamp, None
        if stamp is not None:
            admitted = self._admit(stamp, index, position)
            if not isinstance(admitted, ShardSession):
                table.work_bytes += value_bytes(admitted)
                results.append(admitted)
                return
            session = admitted
        result = self._execute(command, index, position, self._namespaces_epoch)
        if not isinstance(result, Failure):
            existed: list[bool] = []
            self.mid_command, pauses = True, self.pauses
            for exists in deletes.delete_each(table):
                existed.append(exists)
                if table.work_bytes >= self._pause_at:
                    yield
            self.mid_command = False
            if self.pauses > pauses:
                self._pause_at = 0  # The reads that have waited get their turn before the next command.
            result = WriteResult(table.revision, True, KeyEntry(b"", bytes(existed), 0, Revision(0), Revision(0)))
        if stamp is not None and session is not None and self._is_final(result):
            self._sessions.cache_reply(session, stamp.sequence, result)
        results.append(result)

    def _apply_puts(self, puts: PutMany, results: list[Result]) -> Iterator[None]:
        """Applies each put of a `PutMany` as if it were sent alone, and appends their combined result to `results`.

        It yields to let the event loop run whenever the current call of `apply` or `resume` has done enough work.
        """
        table, keys, values, namespace = self._keys, puts.keys, puts.values, puts.namespace
        try:
            puts.check(CEILINGS, internal=True)
        except InvalidRequest as refusal:
            results.append(Failure(refusal.reason, refusal.message))
            return
        slots, owned = slots_in(namespace, keys), table.owned
        refused: list[int] = []
        failure = namespace_refusal = self.namespaces.refusal(namespace, self._namespaces_epoch)
        for lo in range(0, len(keys), PUTS_AT_ONCE):
            hi = min(lo + PUTS_AT_ONCE, len(keys))
            if (
                namespace_refusal is None
                and table.has_quota_for_all(keys[lo:hi], values[lo:hi], namespace)
                and all(owned[slot] for slot in slots[lo:hi])
            ):
                yield from self._put_all(puts, slots, lo, hi)
                continue
            for at in range(lo, hi):
                if at and table.work_bytes >= self._pause_at:
                    yield
                over_quota = namespace_refusal or table.over_quota({keys[at]: values[at]}, namespace)
                if over_quota is None and owned[slots[at]]:
                    yield from self._put_all(puts, slots, at, at + 1)
                else:
                    refused.append(at)
                    failure = failure or over_quota
        # A result has only one reason. `WrongShard` is safe for all: each refused put is retried and gets its own
        # reason.
        if not all(owned[slots[at]] for at in refused):
            failure = None
        results.append(PutManyResult(table.revision, len(keys), tuple(refused), failure))

    def _put_all(self, puts: PutMany | PutRun, slots: list[Slot], lo: int, hi: int) -> Iterator[None]:
        """Writes the puts at the positions `[lo, hi)` of the batch `puts`, which the caller has checked already.

        `slots` are the slots of the batch's keys.

        It yields to let the event loop run whenever the current call of `apply` or `resume` has done enough work. That
        may be after any put, because a small put may replace a large value, which has to be read and verified.
        """
        table = self._keys
        while lo < hi:
            if lo and table.work_bytes >= self._pause_at:
                yield
            end = min(lo + PUTS_AT_ONCE, hi)
            lo += table.put(
                puts.keys[lo:end], puts.values[lo:end], puts.ttl_ms, puts.namespace, slots[lo:end], self._pause_at
            )
            if table.pending_work is not None:
                yield from self._finish_command(table.pending_work)

    def _apply_run(self, run: PutRun, index: Index, position: int, results: list[Result]) -> Iterator[None]:
        """Applies a `PutRun` (consecutive puts of one session) in bulk if possible, and otherwise one by one.

        It yields whenever `apply` should pause to let the event loop run.

        The results are appended only after the last pause, because they may all belong to one request.
        """
        table, keys, count = self._keys, run.keys, len(run.keys)
        slots = slots_in(run.namespace, keys)
        session = self._admit_run(run, slots, index, position)
        if session is None:
            singles: list[Result] = []
            yield from self._apply_commands(run.commands(), index, position, singles)
            results.extend(singles)
            return
        revision = table.revision
        yield from self._put_all(run, slots, 0, count)
        self._sessions.cache_run_replies(session, run.stamp.sequence, revision, count)
        results.append(PutManyResult(table.revision, count))

    def _admit_run(self, run: PutRun, slots: list[Slot], index: Index, position: int) -> ShardSession | None:
        """Checks whether the puts of `run`, which are consecutive writes of one session, can be applied in bulk with
        the same effect as one by one.

        If so, it admits their sequence numbers in the session and returns the session. It returns None and changes
        nothing if any put might be refused or is a retry.
        """
        owned = self._keys.owned
        if (run.slots and slots != run.slots) or not all(owned[slot] for slot in slots):
            return None
        if not all_fit(run.keys, run.values, CEILINGS) or run.ttl_ms > TTL_MS_MAX:
            return None
        if self.namespaces.refusal(run.namespace, self._namespaces_epoch):
            return None
        if not self._keys.has_quota_for_all(run.keys, run.values, run.namespace):
            return None
        return self._sessions.admit_run(run.stamp, len(run.keys), index, position)

    def apply_empty(self, index: Index, term: Term) -> None:
        """Applies a log entry that has no commands, such as a new leader's first entry.

        Only the applied index and term advance.
        """
        self._begin(index, term)
        self._end(index, term)

    def apply_configuration(self, index: Index, term: Term, data: bytes) -> None:
        """Applies a Raft configuration entry by remembering `data`, so that snapshots of the state include it."""
        self._begin(index, term)
        self._configuration = StoredConfiguration(index, term, data)
        self._end(index, term)

    @property
    def changed_locks(self) -> dict[bytes, None]:
        """The `lock_key` of each lock whose holder or waiters have changed since the caller last cleared this dict, so
        that it can wake the requests that wait for them.
        """
        return self._keys.changed_locks

    def subscribe(self, subscriber: ChangeSubscriber) -> None:
        """Registers `subscriber`, such as a watch, to be called with the log index and the key changes of each entry
        that is applied from now on.

        An expensive entry may be reported in several calls. `changes.py` states the guarantees.
        """
        self._subscribers.append(subscriber)
        if self._keys.changes is None:
            self._keys.changes = ChangeList()

    # --- Storing ---

    @property
    def unstored_bytes(self) -> int:
        """The approximate memory in bytes of the records that wait in the memtable."""
        return self._records.bytes

    @property
    def unstored_removals(self) -> int:
        """The number of tombstones in the active memtable. Scans have to skip each of them."""
        return self._records.removed

    @property
    def removed_together(self) -> int:
        """The most keys that were deleted from one range of a few dozen adjacent keys since the write buffer last began
        to be stored.

        It tells an emptied range, whose tombstones slow scans down, from scattered deletions.
        """
        return self._keys.fingerprints.removed_together

    @property
    def storing(self) -> bool:
        """Whether buffered writes are being moved to the store, after `begin_storing` or `begin_flush`, so that
        `store_some` has work to do.
        """
        return bool(self._records.frozen) or self._flushing is not None

    def begin_storing(self) -> None:
        """Freezes the memtable, so that later calls of `store_some` write it to the store.

        This frees memory, but unlike `begin_flush` it does not produce a consistent stored state. `storing` must be
        false.
        """
        assert not self.storing, f"at index {self.applied_index} earlier records are not stored yet"
        self._mark_inconsistent()
        self._keys.hashes.delete_stored_pages(self._records.stored)
        self._records.freeze()

    def begin_flush(self) -> None:
        """Starts to store a consistent state at the current applied index: keys, hashes, sessions and metadata.

        Call `store_some` until `storing` is false; `flushed` is then this position. `storing` and `mid_entry` must be
        false before.
        """
        assert not self._halted, f"flush after an entry past {self.applied_index} was half applied"
        assert not self.mid_entry, f"flush in the middle of the entry after {self.applied_index}"
        assert not self.storing, f"at index {self.applied_index} earlier records are not stored yet"
        self._mark_inconsistent()
        records = self._records
        self._configuration.store(records)
        self.ownership.store(records)
        ShardUsage(self.time_of_day_ms, self._keys.usage).store(records)
        self.namespaces.store(records)
        records.freeze()
        self._keys.hashes.begin_flush()
        self._sessions.begin_flush(records.stored)
        state = AppliedState(
            complete=True,
            applied_index=self.applied_index,
            applied_term=self.applied_term,
            revision=self._keys.revision,
            clock_ms=self.clock_ms,
            record_count=self.record_count,
            state_hash=self.state_hash,
            session_number=self._sessions.last_number,
            session_count=len(self._sessions),
            session_hash=0,
            metadata_hash=hash_metadata(records),
        )
        self._flushing = self._position(), state

    def store_some(self, records_max: int = STORE_RECORDS, bytes_max: int = STORE_BYTES) -> int:
        """Writes the next few of the records that `begin_storing` or `begin_flush` has scheduled from memory to the
        store, for about 0.5 ms.

        The caller commits them. Returns the bytes of write buffer that this freed.
        """
        records = self._records
        if records.frozen:
            return records.write_back(records_max, bytes_max)
        if self._flushing is not None:
            stored = records.stored
            if self._keys.hashes.flush_some(stored, STORE_PAGES) and self._sessions.flush_some(STORE_SESSIONS):
                self.flushed, state = self._flushing
                self._flushing = None
                state.session_hash = self._sessions.flushed_hash()
                state.store(stored)
        return 0

    def flush(self) -> None:
        """Stores the whole current state as a consistent one, in a single blocking call.

        The caller then commits the store.
        """
        while self.storing:
            self.store_some()
        self.begin_flush()
        while self.storing:
            self.store_some()

    def _mark_inconsistent(self) -> None:
        """Marks the store as inconsistent before buffered writes begin to reach it, so that a half-written store can
        never be loaded. It does so by deleting the `AppliedState` record, which the end of a flush writes again.
        """
        self._records.stored.delete(STATE_KEY)
        self._keys.fingerprints.forget_removals()
        self.flushed = None

    def _position(self) -> FlushedPosition:
        """Returns the applied index and term and the current Raft configuration, which together describe a flush that
        begins now.
        """
        return FlushedPosition(self.applied_index, self.applied_term, self._configuration.data)

    # --- Detection of damage ------------------------------------------------------------------------------------------

    @property
    def checks_all_misses(self) -> bool:
        """Whether a hash of every stored key is in memory, so that each lookup miss is checked against a damaged store
        that hides keys.

        It is false after a load, until `extend_fingerprints` has caught up.
        """
        return self._keys.fingerprints.complete

    def extend_fingerprints(self) -> None:
        """Adds the next `FINGERPRINTS_AT_ONCE` stored keys to the fingerprints (16-bit key hashes in memory, which
        reveal keys that a damaged store hides).

        It takes about 1 ms.

        Raises: `Corruption` if the store has fewer or more keys than were written.
        """
        assert not self._halted, f"fingerprints after an entry past {self.applied_index} was half applied"
        self._keys.fingerprints.extend(FINGERPRINTS_AT_ONCE)
        if self._keys.fingerprints.complete and len(self._keys.fingerprints) != self.record_count:
            raise Corruption(
                f"the live state holds {len(self._keys.fingerprints)} keys, and {self.record_count} were written; this replica "
                "rebuilds from checkpoint and log, or from its peers"
            )

    @property
    def checks_all_versions(self) -> bool:
        """Whether every outdated record is detected. It is false after a load, until `extend_checksums` has caught up."""
        return self._records.checksums.complete

    def extend_checksums(self) -> None:
        """Notes the checksums of the next few loaded records in memory. Raises: `Corruption`, `UnsupportedVersion`."""
        records = self._records
        records.checksums.extend(records.stored, records.is_buffered)

    # --- Read ---

    @property
    def hid_early(self) -> bool:
        """Whether the last `read` treated a key as expired because of the caller's `now_ms`, although the clock in the
        applied log has not reached its expiry yet.
        """
        return self._keys.hid_early

    def read(self, operation: Operation, slot: Slot, now_ms: int = 0, namespaces_epoch: int = ANY_EPOCH) -> Result:
        """Executes a read on the applied state, and returns its result or a `Failure`.

        The caller must have made sure that the state is fresh enough. Keys that expire by the shard time `now_ms` count
        as absent. The read is refused if the shard does not own `slot`; a scan of the whole shard passes `SHARD_WIDE`.
        It is also refused if its namespace was renamed after `namespaces_epoch`. Scan pages are capped by this node's
        limits.

        Raises: `Corruption`, `UnsupportedVersion`.
        """
        assert not self._halted, f"read after an entry past {self.applied_index} was half applied"
        self._keys.ahead_ms, self._keys.hid_early = max(0, now_ms - self._keys.clock_ms), False
        if isinstance(operation, KeyOperation):
            key, namespace = operation.key, operation.namespace
            if namespace != SYSTEM_NAMESPACE:
                if slot_in(namespace, key) != slot:
                    return _misrouted_failure(key, slot)
                if not self._keys.owned[slot]:
                    return self._wrong_shard(slot)
            if len(key) > ASKED_KEY_BYTES_MAX or SYSTEM_NAMESPACE < namespace < FIRST_NAMED_NAMESPACE:
                return self._failed_check(operation)
            if failure := self._keys.namespaces.refusal(namespace, namespaces_epoch):
                return failure
            if type(operation) is Get:
                entry = self._keys.get(key, namespace)
                if entry is not None and entry.root and not operation.any_type:
                    return Failure(WrongType.reason, wrong_type_error(entry).message)
                if self._keys.eviction_policies and entry is not None:
                    self._keys.count_use(entry, namespace, in_log=False)
                return GetResult(self._keys.revision, entry)
            assert not operation.writes(), f"{type(operation).__name__} is not a read"
            result = operation.evaluate(WriteSet(self._keys, namespace))
            result.revision = self._keys.revision
            return result
        if not self.is_open:
            return self._not_open_failure()
        if type(operation) is CheckUnchanged:
            if not self._keys.owned[slot]:
                return self._wrong_shard(slot)
            return self.namespaces.refusal(operation.namespace, namespaces_epoch) or operation.read(self._keys)
        if isinstance(operation, (PickKey, KeyspaceRead)):
            return self.namespaces.refusal(operation.namespace, namespaces_epoch) or operation.read(self._keys)
        if isinstance(operation, LeaseOperation):
            assert not operation.writes(), f"{type(operation).__name__} is not a read"
            return self._execute(Command(operation, slot), self.applied_index, 0, namespaces_epoch)
        assert isinstance(operation, Scan), f"{type(operation).__name__} is not a read"
        if slot != SHARD_WIDE and not (0 <= slot < SLOT_COUNT and self._keys.owned[slot]):
            return self._wrong_shard(slot)
        if (
            max(len(operation.lo), len(operation.hi or b"")) > KEY_BYTES_CEILING + 1
            or SYSTEM_NAMESPACE < operation.namespace < FIRST_NAMED_NAMESPACE
        ):
            return self._failed_check(operation)
        return self.namespaces.refusal(operation.namespace, namespaces_epoch) or scan(
            self._keys, operation, self._limits
        )

    def first_keys(self, namespace: int, most: int) -> list[bytes]:
        """Returns the first `most` stored keys of `namespace`, including expired ones. Raises: `Corruption`."""
        found = self._keys.fingerprints.checked_keys(data_prefix(namespace), data_prefix(namespace + 1), most)
        return [record_key[DATA_PREFIX_BYTES:] for record_key in found]

    # --- Entries ---

    def _begin(self, index: Index, term: Term) -> None:
        """Starts to apply the log entry `index`, and asserts that it is the next one.

        Until the step ends the state machine counts as halted, so an exception in between blocks all further use.
        """
        assert not self._halted, f"entry {index} after one past {self.applied_index} was half applied"
        assert not self.mid_entry, f"entry {index} in the middle of the entry after {self.applied_index}"
        assert index == self.applied_index + 1, f"entry {index} after {self.applied_index}"
        assert term >= self.applied_term, f"entry {index} of term {term} after one of term {self.applied_term}"
        self._halted = True
        self._term = term
        self._keys.ahead_ms = 0

    def _end(self, index: Index, term: Term) -> None:
        """Finishes applying a log entry: it advances the applied index and term, and passes the entry's key changes to
        the subscribers.
        """
        self.applied_index = index
        self.applied_term = term
        self._end_step(index)

    def _end_step(self, index: Index) -> None:
        """Marks the state machine as usable again after it has applied the entry `index` or paused within it, and
        passes the key changes so far to the subscribers.
        """
        self._halted = False
        changes = self._keys.changes
        if changes is not None and changes.keys:
            self._keys.changes = ChangeList()
            for subscriber in self._subscribers:
                subscriber(index, changes)

    # --- Commands ---

    def _execute(self, command: Command, index: Index, position: int, namespaces_epoch: int) -> Result:
        """Checks and executes one command, and returns its result.

        A command that returns a `Failure` has changed nothing.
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
            if is_served and keys.has_quota_for_all(names, values, operation.namespace):
                if not keys.owned[command.slot]:
                    return self._wrong_shard(command.slot)
                keys.put(names, values, operation.ttl_ms, operation.namespace, [command.slot], NO_PAUSE)
                return WriteResult(keys.revision)
        try:
            slot = operation.check(CEILINGS, internal=True)
            if slot != SHARD_WIDE:
                if slot != command.slot:
                    accesses = operation.accesses()
                    return _misrouted_failure(accesses[0].lo, command.slot) if accesses else _KEYLESS_MISROUTED
                if not keys.owned[slot]:
                    return self._wrong_shard(slot)
            elif not (self.is_open or isinstance(operation, (SplitOperation, CloseSession))):
                return self._not_open_failure()
            if isinstance(operation, (KeyOperation, Transaction, OptimisticCommit)):
                return self.namespaces.refusal(operation.namespace, namespaces_epoch) or self._evaluate(operation)
            if isinstance(operation, LeaseOperation):
                return self.namespaces.refusal(operation.key_namespace(), namespaces_epoch) or operation.execute(keys)
        except (InvalidRequest, LeaseExpired, Fenced) as refusal:
            return Failure(refusal.reason, refusal.message)
        match operation:
            case PutMany():
                # All its puts share one sequence number, so it cannot pause. Leaders propose a `PutRun` instead.
                results: list[Result] = []
                for _ in self._apply_puts(operation, results):
                    pass
                return results[0]
            case DeleteKeys():
                # It is only checked here, because `_apply_deletes` must be able to pause between its keys.
                return self.namespaces.refusal(operation.namespace, namespaces_epoch) or WriteResult(keys.revision)
            case DeleteMany():
                return self.namespaces.refusal(operation.namespace, namespaces_epoch) or operation.execute(keys)
            case Restore():
                return self.namespaces.refusal(operation.namespace, namespaces_epoch) or operation.execute(keys)
            case MaintenanceOperation():
                if operation.term == self._term:
                    operation.execute(keys)
                return WriteResult(keys.revision, operation.term == self._term)
            case OpenSession():
                keys.work_bytes += self._sessions.opening_work_bytes()
                session = self._sessions.open(
                    operation.requester.user, index, position, session_number_min(keys.revision)
                )
                return SessionResult(keys.revision, session)
            case CloseSession():
                closed = self._sessions.close(operation.session, operation.requester.user)
                return WriteResult(keys.revision, deleted=closed)
            case SetNamespaces():
                return WriteResult(keys.revision, operation.execute(keys.namespaces))
            case SetCachedSlots():
                self.ownership.cached_slots = operation.bitmap
                self.ownership.delegation_ms = operation.delegation_ms if operation.bitmap else 0
                return WriteResult(keys.revision)
            case SplitOperation():
                return self._execute_split(operation, index, position)
            case _:
                raise AssertionError(f"{type(operation).__name__} cannot be executed")

    def _evaluate(self, operation: KeyOperation | Transaction | OptimisticCommit) -> Result:
        """Executes an operation with its writes buffered, and applies them if the namespace's quota allows it.

        Returns the operation's result, or a `Failure` if the namespace is full.

        Raises: `InvalidRequest`, `LeaseExpired` or `Fenced`, before anything is written.
        """
        state = WriteSet(self._keys, operation.namespace)
        result = operation.evaluate(state)
        if refusal := self._keys.over_quota(state.writes, operation.namespace, state.collections):
            return refusal
        result.revision = state.revision_after
        state.commit()
        if type(operation) is Transaction:
            # It may return one value many times, and each copy has to be encoded.
            self._keys.work_bytes += value_bytes(result)
        return result

    def _execute_split(self, operation: SplitOperation, index: Index, position: int) -> Result:
        """Executes a command of a shard split, which is number `position` in the log entry `index`."""
        phase = self.ownership.phase
        result = operation.execute(self.ownership, self._keys, index, position)
        if self.ownership.phase is not phase:
            self._follow_phase()
        return result

    def _follow_phase(self) -> None:
        """Lets the shard serve its slots if its phase is open, and none otherwise."""
        self.is_open = self.ownership.phase is ShardPhase.OPEN
        self._keys.is_filling = self.ownership.phase is ShardPhase.FILLING
        self._keys.set_owned_slots(self.ranges if self.is_open else ())

    # --- Refusals ---

    def _wrong_shard(self, slot: Slot) -> Failure:
        """Returns the `Failure` that tells the client that this shard does not own `slot`, and that nothing was
        changed.
        """
        if not self.is_open:
            return self._not_open_failure()
        return Failure(WrongShard.reason, f"shard {self.shard} does not own slot {slot}; nothing was changed")

    def _not_open_failure(self) -> Failure:
        """Returns the `Failure` for any request to a shard that a split is still filling, or has closed."""
        if self.ownership.phase is ShardPhase.FILLING:
            return Failure(
                Unavailable.reason, f"shard {self.shard} is new, and does not serve yet; nothing was changed"
            )
        first = self.ownership.split
        return Failure(
            WrongShard.reason, f"shard {self.shard} was split into shards {first} and {first + 1}; nothing was changed"
        )

    def _admit(self, stamp: SessionStamp, index: Index, position: int) -> ShardSession | Result:
        """Returns the session of the write with this `stamp` if the write is new, and otherwise the result to send.
        `index` and `position` locate the write in the log.
        """
        if not self.is_open and shard_of_session(stamp.session) > self.shard:
            # The session may be alive in a child of this shard, of which the sender's node has not heard yet.
            return Failure(Unavailable.reason, f"session {stamp.session} is of a newer shard; nothing was changed")
        return self._sessions.admit(stamp, index, position)

    def _is_final(self, result: Result) -> bool:
        """Returns whether the client's session keeps `result` as the reply to all other attempts of the write.

        It keeps `WrongShard` too, because another attempt may name another slot if its namespace has changed. A shard
        that is not open refuses every attempt anyway.
        """
        return type(result) is not Failure or (self.is_open and result.reason != Unavailable.reason)

    def _failed_check(self, operation: Operation) -> Failure:
        """Returns the `Failure` for an operation that is already known to fail its own `check`."""
        try:
            operation.check(CEILINGS, internal=True)
        except InvalidRequest as refusal:
            return Failure(refusal.reason, refusal.message)
        raise AssertionError(f"{type(operation).__name__} was refused, and the check finds nothing")


_STAMP_NOT_NEW = Failure(
    SessionWindow.reason, "a session has executed or refuses one transaction of the commit; nothing was changed"
)
_KEYLESS_MISROUTED = Failure(InvalidRequest.reason, "it was sent as of another slot: a defect of the sender")


def _misrouted_failure(key: bytes, claimed: Slot) -> Failure:
    """Returns the `Failure` for a request that was labelled with the slot `claimed`, although its `key` lies in
    another slot.

    That is a bug of the sender.
    """
    return Failure(
        InvalidRequest.reason,
        f"the key {describe_key(key)} was sent as of slot {claimed}, in which it does not lie: a defect of the sender",
    )
