"""The transaction commands: MULTI, EXEC, DISCARD, WATCH and UNWATCH.

Rules of this file:
- EXEC is atomic in each slot, and a pinned database has only one. After WATCH, at the cluster port, or with
  `redis.strict_multi`, it is atomic as a whole or refused.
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

from raftcache.errors import InvalidRequest, PermissionDenied, Unavailable
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.dispatch.client import RedisClient, on_rejected
from raftcache.gateway.redis.dispatch.multi_slot import MultiSlotRequest
from raftcache.gateway.redis.state.multi import MultiState, execabort_error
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
    if (revision := engine.watches.histories.absent_through(shard, namespace, since)) is None:
        return watched
    for tag in tags.values():
        tag.revision = max(tag.revision, revision)
    return watched | {key: encode(tag.text(), 2) for key, tag in tags.items()}


class _RunningExec:
    """One EXEC in progress.

    It runs in phases. A phase first sends its commands on keys to their slots, and then runs its other commands on this
    node. Most transactions have one phase; only a command like SELECT starts another.
    """

    def __init__(self, client: RedisClient, transaction: MultiState, done: Callable[[object], None]) -> None:
        self._client = client
        self._pending = client.replies.newest_command()
        self._done = done
        self._calls = transaction.queued
        self._phase_ends = transaction.phase_ends
        self._atomic = not transaction.why_not_atomic(with_watched=False)
        self._reply_limit = RedisReplyLimit(client.env.limits.batch_reply_bytes_max)
        self._watched = _with_current_revisions(client, transaction.watched) if transaction.watched else {}
        self._lists_at_leader = transaction.has_key_commands or bool(transaction.watched)
        """Whether the commands that list keys (KEYS, SCAN, DBSIZE) run at the leader, atomically with the transaction's
        commands on keys. It applies only to pinned databases. If False, they run as they do outside MULTI, where they
        can handle more keys.
        """
        self._watches_pinned = transaction.watched_slot == WHOLE_DATABASE
        self._held_bytes = transaction.held_bytes
        self._replies = [b""] * len(self._calls)
        self._next = 0
        """The index of the first queued command of the next phase."""
        self._local_commands: deque[int] = deque()
        """The indexes of the current phase's commands that run on this node and have not run yet."""
        client.charge(self._held_bytes)

    def proceed(self, *, at_once: bool = False) -> None:
        """Continues the transaction until it must wait for a reply or has finished."""
        (run_at_once if at_once else self._client.env.pacer.start)(self._proceed())

    def _proceed(self) -> Steps:
        """Starts the next local command or the next phase, or builds the reply if nothing is left."""
        while self._local_commands or self._watched or self._next < len(self._calls):
            if self._local_commands:
                position = self._local_commands.popleft()
                serve = partial(self._client.serve, self._calls[position], partial(self._on_served, position))
                self._client.after_earlier(self._pending, serve)
                return None
            positions: list[int] = []
            yield from self._next_phase(positions)
            calls = watch_calls(list(self._watched), pinned=self._watches_pinned)
            calls += [self._calls[position] for position in positions]
            if calls:
                multi_slot = self._client.multi_slot(calls, partial(self._on_keys_done, positions), self._pending)
                yield from multi_slot.start(list(self._watched.values()))
                return None
        if len(self._replies) <= AT_ONCE_MAX:
            self._finish(EncodedReply(array(self._replies)))
        else:
            self._client.env.pacer.run(array_in_steps(self._replies), self._finish)
        return None

    def _next_phase(self, positions: list[int]) -> Steps:
        """Divides the next phase's commands between `positions`, for those on keys, and `_local_commands`."""
        while self._next < len(self._calls):
            call = self._calls[self._next]
            if not self._maybe_refuse(self._next):
                if call.command.handler.serve is None or (
                    self._lists_at_leader and call.pinned and call.command.lists_keys
                ):
                    positions.append(self._next)
                else:
                    self._local_commands.append(self._next)
            self._next += 1
            if self._next - 1 in self._phase_ends:
                break
            yield
        return None

    def _maybe_refuse(self, position: int) -> bool:
        """Stores an error for the command at `position` if the user may not run it now. Returns whether it did."""
        client = self._client
        try:
            client.access.require_again(self._calls[position], client.namespace)
        except (PermissionDenied, Unavailable) as error:
            text = _RIGHTS_CHANGED + error.message if isinstance(error, PermissionDenied) else error_text(error)
            self._store_reply(position, encode(CommandError(text), 2), wrote=False)
            return True
        return False

    def _on_keys_done(self, positions: list[int], multi_slot: MultiSlotRequest) -> None:
        """Handles a phase's replies. EXEC ends if a watched key has changed or an atomic transaction has failed."""
        versions, replies = list(self._watched.values()), multi_slot.replies
        self._watched = {}
        if multi_slot.failure is not None and self._atomic:
            self._finish(multi_slot.failure)
        elif replies[: len(versions)] != versions:
            self._finish(NULL_ARRAY)
        else:
            self._client.env.pacer.start(self._store_replies(positions, replies[len(versions) :]))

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
    if transaction.watched and transaction.namespace != client.namespace:
        raise CommandError(_OTHER_DATABASE)
    try:
        client.access.require(CommandCall(_WATCH, [], list(transaction.watched)), client.namespace)
    except PermissionDenied as denied:
        raise execabort_error(denied) from None
    if transaction.watched or client.mode == "cluster" or client.env.settings.strict_multi:
        if reason := transaction.why_not_atomic(with_watched=True):
            raise CommandError(reason)
    return DeferredReply(
        lambda done: _RunningExec(client, transaction, done).proceed(at_once=transaction.can_pipeline())
    )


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
    calls = watch_calls(keys, pinned=client.pinned)
    slot = calls[0].slot_of(keys[0])
    if transaction.watched and transaction.watched_slot != slot:
        return on_rejected(client, b"WATCH", refusal(CROSSSLOT))
    try:
        count = len(transaction.watched) + len(set(keys).difference(transaction.watched))
        check_step_arguments("the WATCH commands of a client", count, client.env.limits)
    except CommandError as error:
        return on_rejected(client, b"WATCH", error)
    transaction.namespace, transaction.watched_slot = client.namespace, slot

    def note(done: Callable[[object], None], multi_slot: MultiSlotRequest) -> None:
        if multi_slot.failure is None:
            transaction.held_bytes += 3 * command_memory(keys)  # This includes the version tags and their dictionary.
            for key, version in zip(keys, multi_slot.replies, strict=True):
                transaction.watched.setdefault(key, version)
        else:
            transaction.watch_failure = multi_slot.failure
        done(multi_slot.failure or "OK")

    return DeferredReply(lambda done: client.env.pacer.start(client.multi_slot(calls, partial(note, done)).start()))


def _key_version(view: SlotView, keys: list[bytes]) -> object:
    """Runs WATCH of one key at the leader. Returns the key's version tag, which changes with every write."""
    return view.watch_version(keys[0])


_SLOW: Final = "noscript loading stale"
_FLAGS: Final = f"{_SLOW} fast"
_WATCH: Final[RedisCommand] = gateway_command("watch", _FLAGS, KEYS, _watch, run=_key_version, in_multi="now")

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command("multi", _FLAGS, NO_ARGUMENTS, _multi, RequiredRight.USER, in_multi="now", pipelined=True),
    gateway_command("exec", _SLOW, NO_ARGUMENTS, _exec, RequiredRight.USER, in_multi="now", pipelined=True),
    gateway_command("discard", _FLAGS, NO_ARGUMENTS, _discard, RequiredRight.USER, in_multi="now"),
    gateway_command("unwatch", _FLAGS, NO_ARGUMENTS, _unwatch, RequiredRight.USER),
    _WATCH,
]
