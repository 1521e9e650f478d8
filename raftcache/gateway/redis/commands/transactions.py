"""The transaction commands: MULTI, EXEC, DISCARD, WATCH and UNWATCH.

Rules of this file:
- A transaction that uses a pinned database is atomic, or is refused before it has any effect (see `multi_outline`).
- In sharded databases, EXEC is atomic in each slot, between two commands such as SELECT. After WATCH, at the cluster
  port, or with `redis.strict_multi`, it is refused if that divides it.
- As in Redis, a command that fails inside EXEC undoes nothing. A refusal that Redis does not have undoes all commands
  of its slot.
- An error that follows from the arguments alone is reported before any slot is written: when the command is queued, or
  at the start of EXEC.
- WATCH notes a version tag of each key, and EXEC compares it. For an absent key the tag is the shard's revision, and
  the leader searches the shard's history for the key from that revision on. If that cannot tell, EXEC aborts.
- After a WATCH that failed where Redis' would not, EXEC does nothing, because the client may not have waited for the
  error. If a retry may succeed, EXEC replies nil, as for a changed key. Otherwise it replies EXECABORT, so that the
  client does not retry for ever.
- EXEC checks the user's rights again, because a revocation, a SELECT or an AUTH may have come in between. As in Redis,
  a command that is no longer allowed gets NOPERM, and the others run.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.errors import BatchTooLarge, InvalidRequest, PermissionDenied, RaftCacheError, Unavailable
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.refill import DatabaseRefill, FlushingTransaction, check_size, why_no_refill
from raftcache.gateway.redis.dispatch import ordering
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.multi_slot import MultiSlotRequest
from raftcache.gateway.redis.dispatch.serving import serve
from raftcache.gateway.redis.dispatch.starting import on_rejected
from raftcache.gateway.redis.state.multi import MultiState, execabort_error
from raftcache.gateway.redis.state.multi_outline import Effect, effect_of
from raftcache.redis.protocol.replies import (
    CROSSSLOT,
    NULL_ARRAY,
    CommandError,
    EncodedReply,
    array,
    encode,
    error_text,
    refusal,
)
from raftcache.redis.runtime.command_table import (
    WHOLE_DATABASE,
    CommandCall,
    RedisCommand,
    RequiredRight,
    check_step_arguments,
)
from raftcache.redis.runtime.leader_call import AbsenceTag
from raftcache.redis.runtime.limits import RedisReplyLimit, command_memory
from raftcache.redis.runtime.pacing import DeferredReply, Steps, array_in_steps, clear_in_steps, run_at_once
from raftcache.redis.runtime.pausing import AT_ONCE_MAX
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEYS, NO_ARGUMENTS
from raftcache.statemachine.model.slots import slot_in

_OTHER_DATABASE: Final = "ERR the watched keys are in another database"
_RIGHTS_CHANGED: Final = (
    "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. "
    "This command is no longer allowed for the following reason: "
)


def watch_calls(keys: list[bytes], *, pinned: bool) -> list[CommandCall]:
    """Returns one internal WATCH per key, which fetches the key's version tag from the slot's leader."""
    return [CommandCall(_WATCH, [b"WATCH", key], [key], pinned) for key in keys]


def _with_current_revisions(client: RedisClient, watched: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Returns `watched` with each `AbsenceTag` advanced to the local replica's revision, if that replica's history shows
    that the keys have stayed absent. The leader's history may not reach back to the WATCH.
    """
    tags = {key: AbsenceTag.parse(tag) for key, tag in watched.items() if AbsenceTag.matches(tag)}
    namespaces, engine = {tag.namespace for tag in tags.values()}, client.env.node.engine
    if len(namespaces) != 1 or engine is None:
        return watched
    namespace = namespaces.pop()
    shard = client.env.gateway.routes.slot_owners()[slot_in(namespace, next(iter(tags)))]
    since = {key: tag.revision for key, tag in tags.items()}
    if (revision := engine.core.watches.histories.absent_through(shard, namespace, since)) is None:
        return watched
    for tag in tags.values():
        tag.revision = max(tag.revision, revision)
    return watched | {key: encode(tag.text(), 2) for key, tag in tags.items()}


class _RunningExec:
    """One EXEC in progress.

    It runs in phases, which a subclass chooses. A phase first sends its commands on keys to their slots, and then runs its
    other commands on this node.
    """

    def __init__(self, client: RedisClient, transaction: MultiState, done: Callable[[object], None]) -> None:
        self._client = client
        self._pending = client.replies.newest_command()
        self._done = done
        self._calls = transaction.queued
        self._reply_limit = RedisReplyLimit(client.env.limits.batch_reply_bytes_max)
        self._watched = _with_current_revisions(client, transaction.watched) if transaction.watched else {}
        self._watches_pinned = transaction.watched_slot == WHOLE_DATABASE
        self._held_bytes = transaction.held_bytes
        self._replies = [b""] * len(self._calls)
        self._refused: set[int] = set()
        """The positions of the commands that the user may no longer run."""
        self._local_commands: deque[tuple[int, str]] = deque()
        """The position and database of the current phase's commands that run on this node and have not run yet."""
        self._is_exclusive = not transaction.can_pipeline()
        """Whether the client's later commands wait. Only then can the transaction use another database."""
        client.charge(self._held_bytes)

    def proceed(self, *, at_once: bool = False) -> None:
        """Continues the transaction until it must wait for a reply or has finished."""
        (run_at_once if at_once else self._client.env.pacer.start)(self._proceed())

    def _proceed(self) -> Steps:
        """Starts the next local command or the next phase, or builds the reply if nothing is left."""
        if self._local_commands:
            ordering.after_earlier(self._client, self._pending, self._serve_next)
        elif self._has_next_phase():
            yield from self._start_phase()
        elif len(self._replies) <= AT_ONCE_MAX:
            self._finish(EncodedReply(array(self._replies)))
        else:
            self._client.env.pacer.run(array_in_steps(self._replies), self._finish)
        return None

    def _has_next_phase(self) -> bool:
        raise NotImplementedError

    def _start_phase(self) -> Steps:
        """Fills `_local_commands`, and then continues with `_send` or `_proceed`."""
        raise NotImplementedError

    def _on_failed(self, positions: list[int], failure: RaftCacheError, replies: list[bytes]) -> None:
        """Handles the `failure` of the commands on keys at `positions`, or of some of them."""
        raise NotImplementedError

    def _runs_here(self, position: int) -> bool:
        """Returns False for a command in `_local_commands` that is there only to have its rights checked."""
        return True

    def _use(self, database: str) -> None:
        if self._is_exclusive:
            self._client.namespace = database

    def _serve_next(self) -> None:
        position, database = self._local_commands.popleft()
        self._use(database)
        if self._maybe_refuse(position, database) or not self._runs_here(position):
            self._client.env.loop.call_soon(self.proceed)
        else:
            serve(self._client, self._calls[position], partial(self._on_served, position))

    def _with_watches(self, calls: list[CommandCall]) -> list[CommandCall]:
        return watch_calls(list(self._watched), pinned=self._watches_pinned) + calls

    def _send(self, positions: list[int]) -> Steps:
        """Sends the commands at `positions` to the selected database, with the check of the watched keys."""
        calls = self._with_watches([self._calls[position] for position in positions])
        if calls:
            multi_slot = self._client.multi_slot(calls, partial(self._on_keys_done, positions), self._pending)
            yield from multi_slot.start(list(self._watched.values()))
        else:
            self._client.env.loop.call_soon(self.proceed)
        return None

    def _maybe_refuse(self, position: int, database: str) -> bool:
        """Stores an error for the command at `position` if the user may not run it now. Returns whether it did."""
        try:
            self._client.access.require_again(self._calls[position], database)
        except (PermissionDenied, Unavailable) as error:
            text = _RIGHTS_CHANGED + error.message if isinstance(error, PermissionDenied) else error_text(error)
            self._store_reply(position, encode(CommandError(text), 2), wrote=False)
            self._refused.add(position)
            return True
        return False

    def _on_keys_done(self, positions: list[int], multi_slot: MultiSlotRequest) -> None:
        if multi_slot.failure is None:
            self._on_replies(positions, multi_slot.replies)
        else:
            self._on_failed(positions, multi_slot.failure, multi_slot.replies)

    def _on_replies(self, positions: list[int], replies: list[bytes]) -> None:
        """Handles the `replies` of the WATCHes and of the commands at `positions`. EXEC ends if a watched key has changed."""
        versions = list(self._watched.values())
        self._watched = {}
        if replies[: len(versions)] != versions:
            self._abort(NULL_ARRAY)
        else:
            self._client.env.pacer.start(self._store_replies(positions, replies[len(versions) :]))

    def _abort(self, reply: object) -> None:
        """Ends a transaction that has had no effect, or whose outcome is unknown, with the single `reply`."""
        self._use(self._pending.database)
        self._finish(reply)

    def _store_replies(self, positions: list[int], replies: list[bytes]) -> Steps:
        """Stores the replies of the commands at `positions`, and then continues the transaction."""
        for position, reply in zip(positions, replies, strict=True):
            self._store_reply(position, reply)
            yield
        yield from self._proceed()
        return None

    def _on_served(self, position: int, reply: object) -> None:
        """Stores the reply of a command that ran on this node, and continues in the next event-loop iteration."""
        self._store_reply(position, encode(reply, self._client.protocol))
        # Continue later, because thousands of such commands in a row would overflow the stack.
        self._client.env.loop.call_soon(self.proceed)

    def _store_reply(self, position: int, reply: bytes, *, wrote: bool = True) -> None:
        """Stores the encoded reply of the queued command at `position`, or an error if the reply of EXEC would become
        too large. `wrote` is False if the command has not run.
        """
        if not self._client.connection.lost:
            reply = self._replies[position] = self._reply_limit.fit(
                reply, wrote=wrote and self._calls[position].command.writes
            )
            self._held_bytes += len(reply)
            self._client.charge(len(reply))

    def _finish(self, reply: object) -> None:
        """Sends the reply of EXEC, and frees the transaction's memory."""
        self._client.charge(-self._held_bytes)
        self._done(reply)
        _free_commands(self._client, self._calls)


class _ShardedExec(_RunningExec):
    """An EXEC that uses only sharded databases. Most have one phase; only a command like SELECT starts another."""

    def __init__(self, client: RedisClient, transaction: MultiState, done: Callable[[object], None]) -> None:
        super().__init__(client, transaction, done)
        self._phase_ends = transaction.phase_ends
        self._atomic = not transaction.why_divided(with_watched=False)
        self._database = client.namespace
        self._selects = transaction.selects
        self._next = 0
        """The position of the first queued command of the next phase."""

    def _has_next_phase(self) -> bool:
        return bool(self._watched) or self._next < len(self._calls)

    def _start_phase(self) -> Steps:
        positions: list[int] = []
        while self._next < len(self._calls):
            position = self._next
            self._next += 1
            if self._calls[position].command.handler.serve is not None:
                self._local_commands.append((position, self._database))
            elif not self._maybe_refuse(position, self._database):
                positions.append(position)
            if position in self._phase_ends:
                self._database = self._selects.get(position, self._database)
                break
            yield
        yield from self._send(positions)
        return None

    def _on_failed(self, positions: list[int], failure: RaftCacheError, replies: list[bytes]) -> None:
        if self._atomic:
            self._abort(failure)
        else:
            self._on_replies(positions, replies)


class _AtomicExec(_RunningExec):
    """An EXEC that uses a pinned database. Its early commands, if it has any, are the first phase. The other phase has the
    commit and all remaining commands.
    """

    def __init__(self, client: RedisClient, transaction: MultiState, done: Callable[[object], None]) -> None:
        super().__init__(client, transaction, done)
        self._outline = outline = transaction.outline
        self._selects = transaction.selects
        self._database = transaction.namespace if transaction.watched else client.namespace
        """The database of the commit."""
        for name, _ in outline.databases:
            self._database = name
        self._last_database = transaction.selected or client.namespace
        self._has_commit = outline.needs_commit(has_watch=bool(transaction.watched))
        self._early_end = outline.early_end if self._has_commit and outline.changes_connection_early() else 0
        self._phases_left = 2 if self._early_end or (self._has_commit and outline.counts_keys) else 1
        self._flushes: list[int] = []
        """The indexes of the flushes among the commands of the commit."""

    def _has_next_phase(self) -> bool:
        return self._phases_left > 0

    def _is_in_commit(self, position: int, effect: Effect) -> bool:
        if effect is Effect.MESSAGE:
            # The messages of scripts are published first, so an earlier PUBLISH has to be one of them.
            return position < self._outline.last_script
        return self._has_commit and (effect is Effect.KEYS or effect is Effect.LISTING or effect is Effect.FLUSH)

    def _runs_here(self, position: int) -> bool:
        return not self._is_in_commit(position, effect_of(self._calls[position]))

    def _is_early(self, position: int, effect: Effect) -> bool:
        counts_early = effect is Effect.KEY_COUNTS and self._has_commit and position < self._outline.first_write
        return counts_early or position < self._early_end

    def _start_phase(self) -> Steps:
        self._phases_left -= 1
        is_early_phase, database = self._phases_left > 0, self._pending.database
        positions: list[int] = []
        for position, call in enumerate(self._calls):
            effect = effect_of(call)
            if not self._is_in_commit(position, effect):
                if self._is_early(position, effect) == is_early_phase:
                    self._local_commands.append((position, database))
            elif is_early_phase:
                if position < self._early_end:
                    self._local_commands.append((position, database))  # It is checked before a later AUTH.
            elif not (
                position in self._refused if position < self._early_end else self._maybe_refuse(position, database)
            ):
                if effect is Effect.FLUSH:
                    self._flushes.append(len(positions))
                call.pinned = True
                positions.append(position)
            if self._selects:
                database = self._selects.get(position, database)
            yield
        if is_early_phase or not (positions or self._watched):
            yield from self._proceed()
            return None
        self._use(self._database)
        if self._flushes:
            self._start_flush(positions)
        else:
            yield from self._send(positions)
        return None

    def _start_flush(self, positions: list[int]) -> None:
        """Starts a commit that flushes. A small database is flushed key by key within the commit."""
        client = self._client
        client.origin().user = client.access.permissions.user_id
        if any(self._flushes_all(positions[at]) for at in self._flushes):
            self._refill(positions, flushes_all=True)
        elif why_no_refill(client):
            self._on_size_checked(positions, False)
        else:
            check_size(client, partial(self._on_size_checked, positions))

    def _flushes_all(self, position: int) -> bool:
        return self._calls[position].command.needs is RequiredRight.FLUSH_ALL_DATABASES

    def _on_size_checked(self, positions: list[int], is_large: bool) -> None:
        if is_large:
            self._refill(positions, flushes_all=False)
        else:
            self._client.env.pacer.start(self._send(positions))

    def _refill(self, positions: list[int], *, flushes_all: bool) -> None:
        calls, first = [self._calls[position] for position in positions], self._flushes[0]
        for at in self._flushes:
            calls[at] = CommandCall(self._client.table.find([b"FLUSHDB"]), [b"FLUSHDB"], [], True)
        versions = list(self._watched.values())
        transaction = FlushingTransaction(self._with_watches(calls[:first]), calls[first + 1 :], versions, flushes_all)
        DatabaseRefill(self._client, transaction, partial(self._on_refilled, positions)).start()

    def _on_refilled(self, positions: list[int], outcome: object) -> None:
        if isinstance(outcome, list):
            self._on_replies(positions, outcome)
        elif isinstance(outcome, RaftCacheError):
            self._on_failed(positions, outcome, [])
        else:
            self._abort(outcome)

    def _on_replies(self, positions: list[int], replies: list[bytes]) -> None:
        if self._flushes and self._client.tracking is not None:
            # The client must not find a flushed key in its cache, nor keep one that it has read from a refill.
            self._client.tracking.invalidate_all()
        super()._on_replies(positions, replies)

    def _on_failed(self, positions: list[int], failure: RaftCacheError, replies: list[bytes]) -> None:
        if self._flushes and isinstance(failure, BatchTooLarge) and (reason := why_no_refill(self._client)):
            failure = BatchTooLarge(
                f"{failure.message}. Inside MULTI, FLUSHDB counts each key {reason}: send it before MULTI, or fill another "
                "database and use SWAPDB"
            )
        if not self._early_end:
            self._abort(failure)
            return
        # The early commands have changed the connection, so the client needs their replies.
        self._last_database = self._pending.database
        for position, name in self._selects.items():
            if position < self._early_end:
                self._last_database = name
        positions = positions + [position for position, _ in self._local_commands]
        self._local_commands.clear()
        self._client.env.pacer.start(self._store_replies(positions, [encode(failure, 2)] * len(positions)))

    def _finish(self, reply: object) -> None:
        if isinstance(reply, EncodedReply):
            self._use(self._last_database)
        super()._finish(reply)


def _free_commands(client: RedisClient, queued: list[CommandCall]) -> None:
    """Frees the commands of a finished transaction, over several event-loop iterations if it is long."""
    if len(queued) > AT_ONCE_MAX:
        client.env.pacer.start(clear_in_steps(queued))


def _multi(client: RedisClient) -> object:
    """Runs MULTI, after which the client's commands are queued until EXEC. Raises: `CommandError` if it is nested."""
    if client.transaction.open:
        raise CommandError("ERR MULTI calls can not be nested")
    client.transaction.open = True
    return "OK"


def _exec(client: RedisClient) -> object:
    """Runs EXEC. Raises: `CommandError` without MULTI, or if the transaction is discarded."""
    transaction = client.transaction
    if not transaction.open:
        raise CommandError("ERR EXEC without MULTI")
    client.transaction = MultiState()
    reply: object = None
    try:
        reply = _exec_or_abort(client, transaction)
    finally:
        if not isinstance(reply, DeferredReply):
            _free_commands(client, transaction.queued)
    return reply


def _exec_or_abort(client: RedisClient, transaction: MultiState) -> object:
    """Returns a `DeferredReply` that runs `transaction`. If an earlier WATCH failed with a temporary error, it returns
    nil instead, as if a watched key had changed.

    Raises: `CommandError` if the transaction is discarded, for example because a queued command was rejected, or it
    must be atomic and spans several slots.
    """
    if transaction.refused:
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    failure = transaction.watch_failure
    if isinstance(failure, (InvalidRequest, PermissionDenied)):
        raise execabort_error(failure, "a rejected WATCH: ")
    if failure is not None:
        return NULL_ARRAY
    try:
        watch = CommandCall(_WATCH, [], list(transaction.watched))
        client.access.require(watch, transaction.namespace if transaction.watched else client.namespace)
    except PermissionDenied as denied:
        raise execabort_error(denied) from None
    is_sharded = _is_sharded(client, transaction)
    if is_sharded:
        _check_sharded(client, transaction)
    else:
        _check_atomic(client, transaction)
    return DeferredReply(partial(_start_exec, client, transaction, is_sharded))


def _start_exec(client: RedisClient, transaction: MultiState, is_sharded: bool, done: Callable[[object], None]) -> None:
    running = _ShardedExec(client, transaction, done) if is_sharded else _AtomicExec(client, transaction, done)
    running.proceed(at_once=transaction.can_pipeline())


def _is_sharded(client: RedisClient, transaction: MultiState) -> bool:
    """Returns whether `transaction` uses only sharded databases. Without keys, the selected database decides."""
    kinds = [pinned for _, pinned in transaction.outline.databases]
    if transaction.watched:
        kinds.append(transaction.watched_slot == WHOLE_DATABASE)
    if kinds:
        return not any(kinds)
    return client.services.databases.is_pinned(client.namespace) is False


def _check_sharded(client: RedisClient, transaction: MultiState) -> None:
    """Raises `CommandError` if a transaction in sharded databases must be atomic as a whole, and would not be."""
    if transaction.watched and transaction.namespace != client.namespace:
        raise CommandError(_OTHER_DATABASE)
    if transaction.watched or client.mode == "cluster" or client.env.settings.strict_multi:
        if reason := transaction.why_divided(with_watched=True):
            raise CommandError(reason)


def _check_atomic(client: RedisClient, transaction: MultiState) -> None:
    """Raises `CommandError` unless a transaction that uses a pinned database can be atomic."""
    outline, has_watch = transaction.outline, bool(transaction.watched)
    reason = outline.why_not_atomic(has_watch=has_watch, checks_rights=client.env.gateway.authorizer.enabled)
    watched = transaction.namespace, transaction.watched_slot == WHOLE_DATABASE
    if not reason and has_watch and outline.databases and watched not in outline.databases:
        reason = "the watched keys are in another database. Keep them in the database that the transaction uses"
    if not reason and outline.flushes_all and outline.needs_commit(has_watch=has_watch):
        if circumstance := why_no_refill(client):
            reason = f"FLUSHALL cannot take effect together with other commands {circumstance}. Use FLUSHDB instead"
    if reason:
        raise CommandError(f"EXECABORT Transaction discarded because it cannot be atomic: {reason}.")


def _discard(client: RedisClient) -> object:
    """Runs DISCARD, which drops the client's queued commands and watched keys. Raises: `CommandError` without MULTI."""
    if not client.transaction.open:
        raise CommandError("ERR DISCARD without MULTI")
    _free_commands(client, client.transaction.queued)
    return _unwatch(client)


def _unwatch(client: RedisClient) -> object:
    """Runs UNWATCH, which forgets the client's watched keys by resetting its transaction state. Returns OK."""
    client.transaction = MultiState()
    return "OK"


def _watch(client: RedisClient, keys: list[bytes]) -> object:
    """Runs WATCH on the client's node, which fetches the keys' version tags and notes them for EXEC."""
    transaction = client.transaction
    if transaction.open:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    if transaction.watched and transaction.namespace != client.namespace:
        return on_rejected(client, b"WATCH", refusal(_OTHER_DATABASE))
    calls = watch_calls(keys, pinned=client.database_kind.pinned)
    slot = calls[0].slot_of(keys[0])
    if transaction.watched and transaction.watched_slot != slot:
        return on_rejected(client, b"WATCH", refusal(CROSSSLOT))
    try:
        count = len(transaction.watched) + len(set(keys).difference(transaction.watched))
        check_step_arguments("the WATCH commands of a client", count, client.env.limits)
    except CommandError as error:
        return on_rejected(client, b"WATCH", error)
    transaction.namespace, transaction.watched_slot = client.namespace, slot
    note = partial(_note_versions, transaction, keys)
    return DeferredReply(lambda done: client.env.pacer.start(client.multi_slot(calls, partial(note, done)).start()))


def _note_versions(
    transaction: MultiState, keys: list[bytes], done: Callable[[object], None], multi_slot: MultiSlotRequest
) -> None:
    if multi_slot.failure is None:
        transaction.held_bytes += 3 * command_memory(keys)  # This includes the version tags and their dictionary.
        for key, version in zip(keys, multi_slot.replies, strict=True):
            transaction.watched.setdefault(key, version)
    else:
        transaction.watch_failure = multi_slot.failure
    done(multi_slot.failure or "OK")


def _end_trial(view: SlotView) -> object:
    """Runs DISCARD at the leader, where it ends a trial run (`END_OF_TRIAL`) and drops the call's writes."""
    keys = view.keys
    keys.changed, keys.written, keys.events, keys.grows, view.filled_keys = {}, {}, {}, False, []
    return "OK"


def _key_version(view: SlotView, keys: list[bytes]) -> object:
    """Runs WATCH of one key at the leader. Returns the key's version tag, which changes with every write."""
    return view.watch_version(keys[0])


_SLOW: Final = "noscript loading stale"
_FLAGS: Final = f"{_SLOW} fast"
_WATCH: Final[RedisCommand] = gateway_command("watch", _FLAGS, KEYS, _watch, run=_key_version, in_multi="now")

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command("multi", _FLAGS, NO_ARGUMENTS, _multi, RequiredRight.USER, in_multi="now", pipelined=True),
    gateway_command("exec", _SLOW, NO_ARGUMENTS, _exec, RequiredRight.USER, in_multi="now", pipelined=True),
    gateway_command("discard", _FLAGS, NO_ARGUMENTS, _discard, RequiredRight.USER, run=_end_trial, in_multi="now"),
    gateway_command("unwatch", _FLAGS, NO_ARGUMENTS, _unwatch, RequiredRight.USER),
    _WATCH,
]
