"""Validates and starts the commands of one Redis client, with as little waiting as keeps their order.

The problem
-----------
Redis runs a client's commands one after the other, and programs rely on that: a GET sees the SET before it, and SELECT
changes the database of exactly the later commands. Here a write takes a round trip to a leader and a Raft commit. If
each command waited for the previous one, a pipeline would be no faster than single commands.

The design
----------
A command reserves its place in the `ReplyQueue` when it starts, so commands may finish in any order. `_start` finds and
validates the command, and `_begin` then chooses one of these ways, each with as little waiting as keeps the order:

- Inside MULTI, the command is only queued in the transaction.
- A command on keys becomes a `SlotRequest`, or a `MultiSlotRequest` if it has several keys. Such commands run
  concurrently, because `SlotQueues` keeps their order within each slot. So does a short transaction in a pinned
  database.
- SELECT waits for nothing, because each request keeps the database in which it has started (`Origin`). But the first
  command on keys in another database waits for the earlier commands, because nothing else orders two databases. Only
  sharded databases run concurrently, as their slots do.
- PUBLISH waits for the earlier commands, because a subscriber may read what they have written. No later command on
  keys waits for it. A script may publish too, so its messages wait in its place, as if they were a PUBLISH.
- Every other command, and every blocking one, runs *exclusively*: it waits for the replies of the earlier commands, and
  later commands wait for its reply. So it sees the effect of every earlier command, and may change the client's state,
  such as its user or protocol, without affecting a request in flight.

A command also holds up the later ones while it cannot be started yet, or only in steps. That happens if it has so many
arguments that validating them at once would stall the event loop, if CLIENT TRACKING does not watch its database yet, or
if this node does not know the database. The node creates a missing one, and must learn whether it is pinned, because
that decides how commands are divided and ordered.

`ordering.py` does the waiting for earlier commands, and `pipeline_limits.py` bounds the pipeline.

Rejected alternatives
---------------------
- Running one command at a time also keeps the order across the slots of a sharded database, but costs a round trip for
  each command. It is available as `redis.strict_order`.
- Running every EXEC, SELECT and PUBLISH exclusively is simpler, but a pipeline then needs a commit for each transaction,
  and for the writes between any two of the others. Replication tools and shared connections send such pipelines.

An example
----------
A client of a sharded database sends `SET a 1`, `GET b`, `FLUSHDB` and `GET a` together. The first two start in the same
turn, each as a request for its slot. FLUSHDB runs exclusively, so it waits, and `is_ready` keeps the last command in the
parser. `GET b` may finish first, but its reply stays in the queue behind that of the SET. When both have finished, the
connection's next turn calls `resume_waiting`, which runs FLUSHDB. `GET a` starts when that has its reply.
"""

from functools import partial
from typing import Final

from raftcache.errors import DeadlineExpired, RaftCacheError
from raftcache.gateway.redis.dispatch import ordering
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.dispatcher import RETRY_DELAY_SECONDS
from raftcache.gateway.redis.dispatch.multi_slot import MultiSlotRequest
from raftcache.gateway.redis.dispatch.pipeline_limits import check_load, is_cheap
from raftcache.gateway.redis.dispatch.senders import LEADER_CALL_SENDER, use_fast_path
from raftcache.gateway.redis.dispatch.serving import serve
from raftcache.gateway.redis.dispatch.slot_request import SlotRequest
from raftcache.gateway.redis.state.client_state import PendingReply
from raftcache.gateway.redis.state.multi import MultiState, execabort_error
from raftcache.gateway.redis.state.slow_log import redacted
from raftcache.gateway.redis.tracking.tracker import START_POLL_SECONDS
from raftcache.redis.protocol.replies import CROSSSLOT, QUEUED, CommandError, encode, keyword, refusal
from raftcache.redis.runtime.command_table import CommandCall, RedisCommand, RequiredRight, Wait, slots_of
from raftcache.redis.runtime.pacing import Steps, run_at_once
from raftcache.redis.runtime.pausing import AT_ONCE_MAX, UNPACED_ARGUMENTS_MAX, pausable_steps

SHORT_WRITE_BYTES_MAX: Final = 4096
"""The memory of the largest command that shares a leader call with those of other clients."""
VALIDATED_AT_ONCE_BYTES_MAX: Final = 1 << 20
"""A larger command is started in steps, because finding the slots of so many bytes of keys takes 4 ms."""


class _SingleKeyRequest(SlotRequest):
    """The request that carries one Redis command on one key to its shard. Its reply goes straight to the client."""

    def __init__(self, client: RedisClient, call: CommandCall, pending: PendingReply) -> None:
        command = call.command
        slot = call.slot_of(call.keys[0])
        origin, queues = client.origin(), client.slot_queues
        super().__init__(client, origin, queues, slot, [call.arguments], LEADER_CALL_SENDER, writes=command.writes)
        use_fast_path(self, command.fast_path)
        self.keys, self.is_cheap = call.keys, pending.is_cheap
        self._client = client
        self._pending = pending
        self._is_fast = command.is_fast

    def short_write_key(self) -> bytes | None:
        # What the leader reports for CLIENT TRACKING is about a whole call.
        if not self._is_fast or self.fast_path is not None or self._client.tracking is not None:
            return None
        return self.keys[0] if self.keys and self.delivery.size <= SHORT_WRITE_BYTES_MAX else None

    def pending_reply(self) -> PendingReply | None:
        return self._pending

    def succeed(self, replies: list[bytes]) -> None:
        self._client.complete(self._pending, replies[0])

    def fail(self, error: RaftCacheError) -> None:
        self._client.complete(self._pending, encode(error, self.client.protocol))


def start_command(client: RedisClient, arguments: list[bytes], now_ns: int) -> PendingReply:
    """Starts the client's next command. Its reply or error comes from `take_replies` later."""
    if client.tracking is not None:
        client.tracking.on_command(arguments[0])
    pending = client.add_pending(now_ns, arguments)
    _start(client, arguments, pending)
    return pending


def _start(client: RedisClient, arguments: list[bytes], pending: PendingReply) -> None:
    """Validates and starts a command whose reply goes to `pending`, or makes it wait for its database."""
    try:
        command = client.table.find(arguments)
        pending.method, client.info.last_command = command.method, command.name
        if command.needs is not RequiredRight.NOTHING:
            client.access.admit(command.method)
        needs_kind = command.on_keys or (client.transaction.open and command.needs is RequiredRight.FLUSH_DATABASE)
        if needs_kind and not client.database_kind.update(client, client.services):
            _wait_for_database(client, arguments, pending)
            return
        if client.tracking is not None and client.tracker.must_wait(client.tracking, command):
            client.replies.exclusive = pending
            client.env.loop.call_later(START_POLL_SECONDS, partial(_start_again, client, arguments, pending))
            return
        if client.replies.running_count > 1 and command.on_keys and client.database_kind.could_overtake():
            client.replies.exclusive = pending
            ordering.after_earlier(client, pending, partial(_start_again, client, arguments, pending))
            return
        if command.on_keys:
            client.database_kind.on_started()
        if len(arguments) > AT_ONCE_MAX or (
            len(arguments) > UNPACED_ARGUMENTS_MAX + 1 and pending.request_bytes > VALIDATED_AT_ONCE_BYTES_MAX
        ):
            client.replies.exclusive = pending
            paced = _begin_in_steps(client, command, arguments, pending)
            client.env.pacer.run(paced, partial(_on_begun, client, arguments[0], pending))
            return
        steps = _begin(client, _validate(client, command, arguments), pending)
        if steps is not None:
            run_at_once(steps)
    except (CommandError, RaftCacheError) as error:
        _on_begun(client, arguments[0], pending, error)


def _wait_for_database(client: RedisClient, arguments: list[bytes], pending: PendingReply) -> None:
    """Fetches or creates a command's database, and retries the command later. Raises: `DeadlineExpired`."""
    error = client.services.refresh_database(client, client.transaction.selected or client.namespace)
    if client.env.clock.monotonic_ns() >= pending.begun_ns + client.env.settings.deadline_ns:
        client.time_out(error.message)
    if client.has_given_up():
        raise DeadlineExpired(error.message)
    client.replies.exclusive = pending
    client.env.loop.call_later(RETRY_DELAY_SECONDS, partial(_start_again, client, arguments, pending))


def _start_again(client: RedisClient, arguments: list[bytes], pending: PendingReply) -> None:
    """Retries a command that had to wait for its database, for CLIENT TRACKING or for earlier commands."""
    client.replies.exclusive = None
    client.database_kind.look_up_again()
    client.slot_queues.hold()  # The commands behind it may join its request.
    _start(client, arguments, pending)
    client.connection.request_turn()


def _begin_in_steps(client: RedisClient, command: RedisCommand, arguments: list[bytes], pending: PendingReply) -> Steps:
    """Validates and starts a command with many arguments, and yields after each group of arguments."""
    call = yield from pausable_steps(partial(_validate, client, command, arguments))
    assert isinstance(call, CommandCall)
    steps = _begin(client, call, pending)
    if steps is not None:
        yield from steps
    return None


def _on_begun(client: RedisClient, name: bytes, pending: PendingReply, error: object) -> None:
    """Makes `error` the reply of the command `name`, if it is an exception."""
    if isinstance(error, (CommandError, RaftCacheError)):
        client.complete(pending, encode(on_rejected(client, name, error), client.protocol))


def _validate(client: RedisClient, command: RedisCommand, arguments: list[bytes]) -> CommandCall:
    """Checks a command's arguments, the user's rights and the load. Raises: `CommandError`, `RaftCacheError`."""
    gateway, on_accepted = client.env.gateway, command.handler.on_accepted
    if command.handler.rewrite is not None:
        arguments = command.parser.call(command.handler.rewrite, arguments, client)
        command = client.table.find(arguments)
    call = CommandCall(command, arguments, command.checked_keys(arguments, gateway.limits), client.database_kind.pinned)
    client.access.require(call, client.transaction.selected or client.namespace)
    if len(call.keys) > 1 and command.multi_slot is None and len(slots_of([call])) > 1:
        raise refusal(CROSSSLOT)
    for command_filter in client.filters:
        command_filter(client, call)
    # Only commands on keys are refused. If MULTI or EXEC were, the commands between them would run singly or stay
    # queued.
    if command.handler.serve is None:
        check_load(client)
    if on_accepted is not None:
        command.parser.call(on_accepted, arguments, client)
    return call


def _begin(client: RedisClient, call: CommandCall, pending: PendingReply) -> Steps | None:
    """Starts a validated command, or queues it inside MULTI. The caller must run the returned steps, if any."""
    command = call.command
    if client.services.monitors.recordings and "admin" not in command.flags:
        _show_to_monitors(client, command.method, pending.arguments)
    # The bookkeeping of CLIENT TRACKING relies on few commands in flight, none of which is held back.
    if client.tracking is None and is_cheap(call):
        pending.is_cheap = True
        client.replies.cheap_count += 1
        client.replies.cheap_bytes += pending.request_bytes
    if client.transaction.open and command.handler.in_multi != "now":
        return _queue(client, call, pending)
    wait = None if command.waits is None else command.parser.call(command.waits, call.arguments)
    if command.handler.serve is not None or wait is not None:
        _run_here_in_order(client, call, wait, pending)
        return None
    pending.only_reads = not command.writes and command.needs is not RequiredRight.EVAL
    if len(call.keys) == 1 and (command.fast_path is not None or command.multi_slot is None):
        client.before_send(call, 1)
        client.slot_queues.add(_SingleKeyRequest(client, call, pending))
        return None
    return client.multi_slot([call], partial(_on_multi_slot_done, client, pending), pending).start(is_alone=True)


def _show_to_monitors(client: RedisClient, method: str, arguments: list[bytes]) -> None:
    shown = redacted(method, arguments)
    client.services.monitors.record(client.transaction.selected or client.namespace, client.connection.address, shown)


def _queue(client: RedisClient, call: CommandCall, pending: PendingReply) -> Steps:
    yield from client.transaction.queue(call, client.namespace, client.env.limits.redis_call_bytes_max)
    client.complete(pending, QUEUED)
    return None


def _run_here_in_order(client: RedisClient, call: CommandCall, wait: Wait | None, pending: PendingReply) -> None:
    """Orders a command that has `serve`, or that blocks, among the client's other commands, and runs it when due."""
    if call.command.handler.pipelined and client.transaction.can_pipeline():
        # SELECT, MULTI, or the EXEC of a short transaction, whose commands the slot's queue keeps in order.
        _run_here(client, call, wait, pending)
        return
    if call.command.needs is RequiredRight.PUBLISH:
        pending.is_publish = True
    else:
        client.replies.exclusive, pending.blocks = pending, True
    ordering.after_earlier(client, pending, partial(_run_here, client, call, wait, pending))


def _run_here(client: RedisClient, call: CommandCall, wait: Wait | None, pending: PendingReply) -> None:
    """Starts a command that has `serve`, or that blocks."""
    if wait is None:
        pending.blocks = False
        serve(client, call, partial(_complete_with_value, client, pending))
    else:
        client.start_blocking(client, call, wait, pending)


def _complete_with_value(client: RedisClient, pending: PendingReply, reply: object) -> None:
    client.complete(pending, encode(reply, client.protocol))


def _on_multi_slot_done(client: RedisClient, pending: PendingReply, multi_slot: MultiSlotRequest) -> None:
    client.complete(pending, multi_slot.replies[0])


def on_rejected(client: RedisClient, name: bytes, error: CommandError | RaftCacheError) -> object:
    """Notes in the client's transaction that the command `name` was rejected before it was queued or run, so that a
    later EXEC runs nothing. Returns the error to reply with, which is EXECABORT if the command was EXEC itself.
    """
    transaction, name = client.transaction, keyword(name)
    if name == b"EXEC":
        client.transaction = MultiState()
        return execabort_error(error)
    if transaction.open:
        transaction.refused = True
    elif name == b"WATCH" and isinstance(error, RaftCacheError):
        transaction.watch_failure = error
    return error
