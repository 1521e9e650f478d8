"""Applies the commands of a log entry in order, each at most once, in steps of bounded work.

Most commands cannot stop halfway. So while the store is cold, the records of the next commands are requested first, and the
step ends until their pages are loaded.

A pause between two commands, or between two writing steps of a large commit, is *resumable*: an `EntryProgress` is enough
to continue from it, so the state may be stored there. All other pauses keep part of their position in a generator.
"""

from collections.abc import Generator, Iterator, Sequence
from functools import partial
from typing import Final

from raftcache.errors import BatchTooLarge, InvalidRequest, NamespaceChanged, NotCached, SessionWindow, Unavailable
from raftcache.model.ids import Index, ShardId, Slot
from raftcache.statemachine.codec import PutRun
from raftcache.statemachine.executor import OperationExecutor
from raftcache.statemachine.idempotency.records import IdempotencyToken
from raftcache.statemachine.model.layout import SYSTEM_NAMESPACE
from raftcache.statemachine.model.limits import CEILINGS, all_fit
from raftcache.statemachine.model.result_codec import encode_cached_result, encode_revisions
from raftcache.statemachine.model.results import is_plain
from raftcache.statemachine.model.slots import SLOT_COUNT, slots_in
from raftcache.statemachine.model.ttl import TTL_MS_MAX
from raftcache.statemachine.operations import (
    Command,
    CommitResult,
    Failure,
    InternalResult,
    KeyOperation,
    LeaseOperation,
    Operation,
    OptimisticCommit,
    PutMany,
    PutManyResult,
    Result,
    Transaction,
    value_bytes,
)
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE
from raftcache.statemachine.retries import digest_of_operation, is_compared, retry_refusal
from raftcache.statemachine.stepped_commit import CommitStep, SteppedCommit
from raftcache.statemachine.tables import leases, quotas
from raftcache.statemachine.tables.keys import NO_PAUSE, RECORD_WORK_BYTES, KeyTable, record_keys_of
from raftcache.statemachine.tables.meta import EntryProgress
from raftcache.statemachine.tables.namespaces import ANY_EPOCH
from raftcache.statemachine.tables.sessions import SessionStamp, SessionTable, ShardSession, shard_of_session
from raftcache.statemachine.tables.write_readiness import request_write

PUTS_AT_ONCE: Final = 64
"""Consecutive puts are applied in groups of this size, with one quota check and one `warm_cpu_cache` per group."""
COMMAND_STEP_BYTES: Final = 4 << 20
"""A command that ends leases, and so removes their keys, does at least this much work before it may pause, and so does
a round of probes. The unit is that of `KeyTable.work_bytes`.
"""
PROBE_WORK_BYTES: Final = 16 << 10
"""The cost, in `KeyTable.work_bytes`, of finding out whether the pages of one record are cached."""
_STAMP_NOT_NEW = Failure(
    SessionWindow.reason,
    "a transaction of the commit was already executed, or was rejected by its session; nothing was changed",
)


class EntryApplier:
    """Applies the commands of log entries. A retried write gets the reply that its session has cached. A *stamp* is a
    write's session id and sequence number.

    The generator methods append to `results`, and yield when the work done reaches `pause_at`. In all methods, `index`
    is the entry's index, and `position` the command's position in it.
    """

    def __init__(self, shard: ShardId, keys: KeyTable, sessions: SessionTable, executor: OperationExecutor) -> None:
        self.namespaces_epoch = ANY_EPOCH
        """The epoch of the namespace list in which the namespaces of the current entry's commands were looked up."""
        self.pause_at = NO_PAUSE
        """The value of `KeyTable.work_bytes` at which the current step ends."""
        self.resumable_pause_at = NO_PAUSE
        """The value of `KeyTable.work_bytes` from which the step also ends wherever the pause would be resumable."""
        self.progress: EntryProgress | None = None
        """How much of the entry is applied during a resumable pause, and None at all other times."""
        self.mid_command = False
        """Whether a command that must appear atomic is partly applied."""
        self.waits_for_pages = False
        """Whether the last step has ended because it has requested pages."""
        self.probes = 0
        """How often it has checked whether the pages of a record are cached."""
        self._cached: set[bytes] = set()
        """The record keys whose pages were found cached for the current entry."""
        self._shard = shard
        self._keys = keys
        self._sessions = sessions
        self._executor = executor

    def restore(self, progress: EntryProgress) -> None:
        """Returns to the resumable pause at which a state was stored. The next `apply` continues from it."""
        self.progress, self.mid_command = progress, progress.commit_step is not None

    def apply(
        self,
        commands: Sequence[Command | PutRun],
        index: Index,
        position: int,
        results: list[Result],
        *,
        is_entry: bool = True,
    ) -> Iterator[None]:
        """Applies `commands`, of which the first is at `position`. It never yields after the last one has ended.
        `is_entry` is False if they are only the puts of one `PutRun`.
        """
        keys, loaded, first = self._keys, 0, 0
        commit_step: CommitStep | None = None
        if (restored := self.progress) is not None:
            first, commit_step, self.progress = restored.commands, restored.commit_step, None
            position += sum([_positions_of(each) for each in commands[:first]])
        for at in range(first, len(commands)):
            command = commands[at]
            if is_entry and at > first and keys.work_bytes >= min(self.pause_at, self.resumable_pause_at):
                yield from self._pause_resumably(EntryProgress(at))
            elif keys.work_bytes >= self.pause_at:
                yield
            if at >= loaded and self._may_be_cold(command):
                loaded = yield from self._load_commands(commands, at)
            keys.work_bytes += RECORD_WORK_BYTES
            if isinstance(command, PutRun):
                yield from self._apply_run(command, index, position, results)
            elif isinstance(command.operation, PutMany):
                yield from self._apply_puts_once(command.operation, command.stamp, index, position, results)
            elif command.stamp is not None:
                results.append(self._execute_once(command, command.stamp, index, position))
            elif command.idempotency is not None:
                results.append(self._execute_idempotent(command, command.idempotency, index, position))
            elif isinstance(command.operation, OptimisticCommit):
                yield from self._commit_once(command, index, position, results, at, commit_step)
                commit_step = None
            else:
                results.append(self._executor.execute(command, index, position, self.namespaces_epoch))
            if keys.has_pending_work():
                yield from self._finish_command()
                if type(result := results[-1]) is InternalResult:
                    result.revision = keys.revision  # Each lease that expires takes a revision.
            position += _positions_of(command)
        self._cached.clear()

    def _pause_resumably(self, progress: EntryProgress) -> Iterator[None]:
        self.progress = progress
        yield
        self.progress = None

    def _finish_command(self) -> Iterator[None]:
        """Runs the remaining work of a command that has ended leases: the removal of their keys."""
        keys = self._keys
        begun_bytes = keys.work_bytes
        rest = keys.pending_work
        for _ in leases.end_overwritten(keys) if rest is None else rest:
            if keys.work_bytes >= max(self.pause_at, begun_bytes + COMMAND_STEP_BYTES):
                yield
                begun_bytes = keys.work_bytes
        keys.pending_work = None

    # --- Pages that are not cached ---

    def lookups(self, command: Command | PutRun) -> list[bytes] | None:
        """Returns `Operation.lookups` of `command`, or None if they depend on pages that it has now requested."""
        if isinstance(command, PutRun):
            first = record_keys_of(command.keys[:LOOKUPS_AT_ONCE], command.namespace)
            return first + self._keys.idempotency.lookups(command.tokens)
        try:
            command.operation.check(CEILINGS, internal=True)
            found: list[bytes] = self._keys.records.read_cached(partial(command.operation.lookups, self._keys))
        except InvalidRequest:
            return []
        except NotCached:
            return None
        return found if command.idempotency is None else found + self._keys.idempotency.lookups([command.idempotency])

    def _may_be_cold(self, command: Command | PutRun) -> bool:
        """Returns whether the records of `command` must be loaded first, provided that the caller allows pauses.

        That is so while the store is cold. It is also so if the command reads many records in one step, and a sample of
        them is not cached. It may be the first to miss, as when a cache has filled and evicts its oldest keys.
        """
        if self.pause_at >= NO_PAUSE:
            return False
        if self._keys.records.is_cold():
            return True
        if isinstance(command, PutRun) or command.operation.step_records() <= LOOKUPS_AT_ONCE:
            return False
        found = self.lookups(command)
        return found is None or not all(self._keys.records.request(key) for key in found[:: LOOKUPS_AT_ONCE // 2])

    def _load_commands(self, commands: Sequence[Command | PutRun], at: int) -> Generator[None, None, int]:
        """Loads the records of some commands from position `at` on, and returns the position after the last."""
        record_keys: list[bytes] = []
        first = at
        while at < len(commands) and len(record_keys) < LOOKUPS_AT_ONCE and self.pause_at < NO_PAUSE:
            found = self.lookups(commands[at])
            if found is None:
                yield from self._wait_for_pages()
            else:
                record_keys += found
                at += 1
        removes = any(isinstance(each, Command) and not each.operation.grows() for each in commands[first:at])
        yield from self._load(record_keys, removes=removes)
        return at

    def _load(self, record_keys: list[bytes], *, removes: bool = False) -> Iterator[None]:
        """Yields until the pages of each of these records have been in the cache, unless the caller wants no pause."""
        table, cached = self._keys, self._cached
        for lo in range(0, len(record_keys), 2 * LOOKUPS_AT_ONCE):
            if lo and table.work_bytes >= self.pause_at:
                yield
            missing = [key for key in dict.fromkeys(record_keys[lo : lo + 2 * LOOKUPS_AT_ONCE]) if key not in cached]
            cached.update(missing)
            while missing and self.pause_at < NO_PAUSE:
                probed, missing = missing, []
                for key in probed:
                    if table.work_bytes >= self.pause_at + COMMAND_STEP_BYTES:
                        yield from self._wait_for_pages()
                    table.work_bytes += PROBE_WORK_BYTES
                    self.probes += 1
                    if not request_write(table, key, removes=removes):
                        missing.append(key)
                if missing:
                    yield from self._wait_for_pages()

    def _wait_for_pages(self) -> Iterator[None]:
        self.waits_for_pages = True
        yield
        self.waits_for_pages = False

    # --- Sessions and idempotency keys ---

    def _execute_idempotent(self, command: Command, token: IdempotencyToken, index: Index, position: int) -> Result:
        """Executes a command unless the shard knows its idempotency key.

        Unlike a stamp, a key stays the same when its write moves on to another shard or namespace. So the refusals that
        send it there are not stored.
        """
        keys = self._keys
        is_owner = 0 <= command.slot < SLOT_COUNT and bool(keys.owned[command.slot])
        result = keys.idempotency.admit(token, keys.clock.time_ms) if is_owner else None
        keys.work_bytes += keys.idempotency.take_read_bytes()
        if result is None:
            result = self._executor.execute(command, index, position, self.namespaces_epoch)
            has_moved = isinstance(result, Failure) and result.reason == NamespaceChanged.reason
            if is_owner and not has_moved and self._is_final(result):
                self._store_results([token], [encode_cached_result(result)], _namespace_of(command.operation))
        return result

    def _store_results(self, tokens: list[IdempotencyToken], results: list[bytes], namespace: int) -> None:
        """Stores encoded results for retries, and records in their namespace until when those may come."""
        expiry_ms = self._keys.idempotency.store_results(tokens, results, self._keys.clock.time_ms)
        if (stats := self._keys.namespaces.stats.get(namespace)) is not None:
            stats.retryable_until_ms = max(stats.retryable_until_ms, expiry_ms)

    def _execute_once(self, command: Command, stamp: SessionStamp, index: Index, position: int) -> Result:
        """Executes a command unless its session has seen `stamp` before."""
        admitted = self._admit(stamp, index, position)
        if not isinstance(admitted, ShardSession):
            return self._reply_to_retry(command.operation, stamp, admitted)
        # A shard that is not open refuses every write, and its own reason tells the client where to go.
        refusal = self._sessions.order_refusal(admitted, stamp) if stamp.after and self._executor.is_open else None
        if refusal is not None and refusal.reason == SessionWindow.reason:
            return refusal
        result = refusal or self._executor.execute(command, index, position, self.namespaces_epoch)
        self._cache_reply(admitted, command.operation, stamp, result)
        return result

    def _commit_once(
        self, command: Command, index: Index, position: int, results: list[Result], at: int, step: CommitStep | None
    ) -> Iterator[None]:
        """Executes a commit unless one of its transactions was executed before, and caches each transaction's reply.
        `at` is the number of commands before it, and `step` is where it continues if it is partly written already.
        """
        commit = command.operation
        assert isinstance(commit, OptimisticCommit), f"{type(commit).__name__} is no commit"
        sessions: list[ShardSession] = []
        result = self._admit_commit(commit, index, position, sessions)
        if result is not None:
            assert step is None, f"a partly written commit of entry {index} is no longer admitted"
            results.append(result)
            return
        self._keys.written_collections = commit.collection_ids()
        if step is None:
            result = self._executor.execute(command, index, position, self.namespaces_epoch)
        if result is None or (type(result) is Failure and result.reason == BatchTooLarge.reason):
            stepped = SteppedCommit(self._keys, commit, step)
            yield from self._apply_in_steps(stepped, at)
            result = stepped.result
            # A flush may have stored the sessions in the meantime. Admitting them again marks them as changed.
            self._admit_commit(commit, index, position, [])
        self._keys.written_collections.clear()
        if type(result) is CommitResult and result.succeeded:
            for number, session in enumerate(sessions):
                stamp, reply = commit.replies[number]
                self._sessions.cache_reply(session, stamp.sequence, CommitResult(result.revision, True, reply))
        elif len(sessions) == 1 and type(result) is Failure and self._is_final(result):
            self._sessions.cache_reply(sessions[0], commit.replies[0][0].sequence, result)
        results.append(result)

    def _admit_commit(
        self, commit: OptimisticCommit, index: Index, position: int, sessions: list[ShardSession]
    ) -> Result | None:
        """Appends the session of each transaction to `sessions`, or returns the result to send instead of executing.

        The transactions get consecutive positions, starting at `position`. These must differ, because a restart
        restores the order of the sessions from the position of their last use.
        """
        for stamp, _ in commit.replies:
            admitted = self._admit(stamp, index, position + len(sessions))
            self._keys.work_bytes += RECORD_WORK_BYTES
            if not isinstance(admitted, ShardSession):
                self._keys.work_bytes += value_bytes(admitted)
                return admitted if len(commit.replies) == 1 else _STAMP_NOT_NEW
            sessions.append(admitted)
        for at, session in enumerate(sessions):
            # A later stamp of the commit may have acknowledged an earlier one.
            if commit.replies[at][0].sequence < session.first_unacked:
                return _STAMP_NOT_NEW
        return None

    def _admit(self, stamp: SessionStamp, index: Index, position: int) -> ShardSession | Result:
        """Returns the session of `stamp` if its write is to be applied, or else its cached reply or a failure."""
        if not self._executor.is_open and shard_of_session(stamp.session) > self._shard:
            # The session may be alive in a child of this shard, of which the sender's node has not heard yet.
            return Failure(Unavailable.reason, f"session {stamp.session} belongs to a newer shard; nothing was changed")
        return self._sessions.admit(stamp, index, position)

    def _reply_to_retry(self, operation: Operation, stamp: SessionStamp, cached: Result) -> Result:
        """Returns the `cached` result, or a `Failure` if a different operation with the same stamp produced it."""
        self._keys.work_bytes += value_bytes(cached)
        digest = self._sessions.cached_digest(stamp) if is_compared(stamp) else None
        return cached if digest is None else retry_refusal(operation, digest) or cached

    def _cache_reply(self, session: ShardSession, operation: Operation, stamp: SessionStamp, result: Result) -> None:
        """Caches `result` for the retries of `operation`, unless it is a failure that a retry may overcome."""
        if self._is_final(result):
            digest = digest_of_operation(operation) if is_compared(stamp) and not is_plain(result) else b""
            self._sessions.cache_reply(session, stamp.sequence, result, digest)

    def _is_final(self, result: Result) -> bool:
        """Returns whether `result` is the write's final outcome, which the session caches as the reply to all other
        attempts.

        In an open shard even `WrongShard` is final. Otherwise another attempt could still succeed, because it may name
        a different slot after its namespace has changed. A shard that is not open caches no failure, because it refuses
        every attempt anyway.
        """
        return type(result) is not Failure or (self._executor.is_open and result.reason != Unavailable.reason)

    # --- Commands that pause between their keys ---

    def _apply_in_steps(self, commit: SteppedCommit, at: int) -> Iterator[None]:
        keys = self._keys
        for record_keys in commit.steps():
            self.mid_command = commit.is_writing
            if keys.has_pending_work():
                yield from self._finish_command()
            if commit.is_writing and keys.work_bytes >= min(self.pause_at, self.resumable_pause_at):
                yield from self._pause_resumably(EntryProgress(at, commit.next_step))
            elif keys.work_bytes >= self.pause_at:
                yield
            if record_keys and keys.records.is_cold():
                self._cached.clear()  # A large commit may need more pages than the cache holds.
                yield from self._load(record_keys, removes=True)
        self.mid_command = False
        if self.pause_at < NO_PAUSE:
            self.pause_at = 0  # The reads that have waited get their turn before the next command.

    def _apply_puts_once(
        self, puts: PutMany, stamp: SessionStamp | None, index: Index, position: int, results: list[Result]
    ) -> Iterator[None]:
        """Applies `puts` unless their session has seen `stamp` before."""
        # Even a shard that is not open refuses each put by itself, because they may belong to several requests.
        if stamp is None:
            yield from self._apply_puts(puts, results)
        elif isinstance(admitted := self._admit(stamp, index, position), ShardSession):
            yield from self._apply_puts(puts, results)
            self._cache_reply(admitted, puts, stamp, results[-1])
        else:
            results.append(self._reply_to_retry(puts, stamp, admitted))

    def _apply_puts(self, puts: PutMany, results: list[Result]) -> Iterator[None]:
        """Applies each put of a `PutMany` as if it were sent alone, and appends their combined result to `results`."""
        table, keys, values, namespace = self._keys, puts.keys, puts.values, puts.namespace
        try:
            puts.check(CEILINGS, internal=True)
        except InvalidRequest as refusal:
            results.append(Failure(refusal.reason, refusal.message))
            return
        slots, owned = slots_in(namespace, keys), table.owned
        refused: list[int] = []
        failure = namespace_refusal = self._keys.namespaces.refusal(namespace, self.namespaces_epoch)
        for lo in range(0, len(keys), PUTS_AT_ONCE):
            hi = min(lo + PUTS_AT_ONCE, len(keys))
            if table.records.is_cold():
                yield from self._load(record_keys_of(keys[lo:hi], namespace))
            if (
                namespace_refusal is None
                and quotas.has_quota_for_all(table, keys[lo:hi], values[lo:hi], namespace)
                and all(owned[slot] for slot in slots[lo:hi])
            ):
                yield from self._put_all(puts, slots, lo, hi)
                continue
            for at in range(lo, hi):
                if at and table.work_bytes >= self.pause_at:
                    yield
                lifetimes = {keys[at]: table.fixed_lifetime(puts.ttl_ms, namespace)}
                over_quota = namespace_refusal or quotas.over_quota(table, {keys[at]: values[at]}, lifetimes, namespace)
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
        """Writes the puts `[lo, hi)`, which the caller has checked. `slots` are those of all keys in `puts`.

        It may yield after any put, because a small put may replace a large value, which has to be read and verified.
        """
        table = self._keys
        while lo < hi:
            if lo and table.work_bytes >= self.pause_at:
                yield
            end = min(lo - lo % PUTS_AT_ONCE + PUTS_AT_ONCE, hi)
            if table.records.is_cold():
                yield from self._load(record_keys_of(puts.keys[lo:end], puts.namespace))
            lo += table.put(
                puts.keys[lo:end], puts.values[lo:end], puts.ttl_ms, puts.namespace, slots[lo:end], self.pause_at
            )
            if table.has_pending_work():
                yield from self._finish_command()

    def _apply_run(self, run: PutRun, index: Index, position: int, results: list[Result]) -> Iterator[None]:
        """Applies the puts of `run` in bulk if possible, and otherwise one at a time.

        Their results are appended together, after the last yield. The puts may all belong to one request, whose reply
        needs all of them.
        """
        table, keys, count = self._keys, run.keys, len(run.keys)
        slots = slots_in(run.namespace, keys)
        stamp, has_new_tokens = run.stamp, False
        session: ShardSession | None = None
        if self._accepts_all(run, slots):
            if stamp is None:
                has_new_tokens = table.idempotency.admit_run(run.tokens, table.clock.time_ms)
            else:
                session = self._sessions.admit_run(stamp, count, index, position)
        if session is None and not has_new_tokens:
            singles: list[Result] = []
            commands = run.commands()
            # Predecessors could hide the namespace's refusal behind another reason.
            if table.namespaces.refusal(run.namespace, self.namespaces_epoch) is None:
                _set_predecessors(commands)
            yield from self.apply(commands, index, position, singles, is_entry=False)
            results.extend(singles)
            return
        revision = table.revision
        yield from self._put_all(run, slots, 0, count)
        if session is not None and stamp is not None:
            self._sessions.cache_run_replies(session, stamp.sequence, revision, count)
        else:
            self._store_results(run.tokens, encode_revisions(revision + 1, count), run.namespace)
        table.work_bytes += table.idempotency.take_read_bytes()
        results.append(PutManyResult(table.revision, count))

    def _accepts_all(self, run: PutRun, slots: list[Slot]) -> bool:
        """Returns whether the shard would accept each put of `run` if it is no retry."""
        owned = self._keys.owned
        if not all(owned[slot] for slot in slots):
            return False
        if not all_fit(run.keys, run.values, CEILINGS) or run.ttl_ms > TTL_MS_MAX:
            return False
        if self._keys.namespaces.refusal(run.namespace, self.namespaces_epoch):
            return False
        return quotas.has_quota_for_all(self._keys, run.keys, run.values, run.namespace)


def _positions_of(command: Command | PutRun) -> int:
    """Returns how many positions a command takes in its entry: one for each put of a run or transaction of a commit."""
    if isinstance(command, PutRun):
        return len(command.keys)
    operation = command.operation
    if isinstance(operation, OptimisticCommit) and command.stamp is None and command.idempotency is None:
        return operation.operation_count()
    return 1


def _set_predecessors(puts: list[Command]) -> None:
    """Makes each put of a session's run follow the one before it on its slot."""
    latest: dict[Slot, int] = {}
    for put in puts:
        if (stamp := put.stamp) is not None:
            stamp.after = latest.get(put.slot, stamp.after)
            latest[put.slot] = stamp.sequence


def _namespace_of(operation: Operation) -> int:
    """Returns the namespace that a client's write names, or an internal one if it names none."""
    if isinstance(operation, (KeyOperation, Transaction)):
        return operation.namespace
    return operation.key_namespace() if isinstance(operation, LeaseOperation) else SYSTEM_NAMESPACE
