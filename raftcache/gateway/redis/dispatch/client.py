"""The state of one Redis client: it dispatches the client's commands and returns their replies in order.

Commands on keys run side by side, as far as `lanes` allows. Every other command runs alone: it waits for the replies before it, and
the commands behind it wait for its reply. So it may change the client's state, and it sees the effect of all that came before.

A command with many arguments is begun in steps, and the commands behind it wait for its reply too.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from raftcache.errors import Overloaded, RaftCacheError
from raftcache.gateway.authorization import ALLOW_ALL
from raftcache.gateway.grpc.server.handlers import BUG
from raftcache.gateway.redis.commands.databases import name_of
from raftcache.gateway.redis.commands.transactions import Transaction, on_rejected
from raftcache.gateway.redis.dispatch.multi_slot import Call, Spread, check_split, slots_of
from raftcache.gateway.redis.dispatch.slot_queues import IN_FLIGHT_MAX, Lanes
from raftcache.gateway.redis.dispatch.slot_request import Work, bytes_of
from raftcache.gateway.redis.execution.command_table import Later, Table
from raftcache.gateway.redis.execution.limits import check_reply_bytes
from raftcache.gateway.redis.execution.pacing import AT_ONCE_MAX, Steps, run_at_once
from raftcache.gateway.redis.protocol.replies import CROSSSLOT, CommandError, Encoded, array, encode, is_error, refusal
from raftcache.shard.request import Consistency
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Access

if TYPE_CHECKING:
    from raftcache.gateway.redis.connection import RedisConnection
    from raftcache.gateway.redis.server import RedisFront

AHEAD_BYTES_MAX: Final = 4 << 20
"""A client that holds more begins no command beside those in flight. A full batch of the gRPC front."""
WRITE_BYTES_MAX: Final = 1 << 20
"""Replies are joined into one write to the socket only up to this size, because joining copies them."""


class Answer:
    """A place in the order of replies."""

    def __init__(self, begun_ns: int, request_bytes: int) -> None:
        self.method = "redis.unknown"
        """Empty for what no command asked for."""
        self.begun_ns = begun_ns
        self.request_bytes = request_bytes
        self.reply: bytes | None = None


class _Single(Work):
    """A command on one key."""

    def __init__(self, client: Client, call: Call, answer: Answer) -> None:
        command = call.command
        super().__init__(client, slot_of(call.keys[0]), [call.arguments], command.shortcut, writes=command.writes)
        self.answer = answer

    def succeed(self, replies: list[bytes]) -> None:
        self.client.settle(self.answer, replies[0])

    def fail(self, error: RaftCacheError) -> None:
        self.client.settle(self.answer, encode(error, self.client.protocol))


class Client:
    """See the module."""

    def __init__(self, front: RedisFront, connection: RedisConnection, number: int) -> None:
        self.front: RedisFront = front
        self.connection = connection
        self.id = number
        self.lanes = Lanes(front.courier)

        # By its port.
        self.mode = "standalone"
        self.table: Table = front.table
        self.strict: bool = front.settings.strict_multi
        self.gates: list[Callable[[Client, Call], None]] = []
        """Each sees a command before it is queued or run, and may raise `CommandError`."""

        # By its commands.
        self.protocol: int = 2
        self.name: bytes = b""
        self.last_command = "NULL"
        self.library: dict[bytes, bytes] = {}
        self.database = 0
        self.namespace: str = name_of(0)
        """The name of that database's namespace."""
        self.consistency = Consistency.LINEARIZABLE
        self.transaction = Transaction()
        self.subscriptions: dict[bytes, dict[bytes, None]] = {}
        """Names by kind; `Channels` keeps them. Invariant: no kind is empty."""
        self.subscriptions_bytes = 0
        """Their part of `held_bytes`."""

        self.held_bytes = 0
        """Of commands in flight, and of replies that wait for earlier ones."""
        self._answers: list[Answer] = []
        self._unsettled = 0
        self._crowd: int = 0 if front.settings.strict_order else front.clients.limits.in_flight_max // 2
        """With so many calls in flight at the node it runs one command at a time: pipelines slow down, and are not refused."""
        self._crowd_bytes: int = front.clients.limits.held_bytes_max // 4
        """It does the same while all connections together hold so many bytes: pipelines slow down, and are not disconnected."""
        self._alone: Answer | None = None
        """Of the command that runs alone, or is `_parked` until it can."""
        self._parked: Call | None = None

    def reset(self) -> None:
        """Makes it like a new client."""
        self.protocol, self.name, self.database, self.namespace = 2, b"", 0, name_of(0)
        self.consistency, self.transaction = Consistency.LINEARIZABLE, Transaction()
        self.let_go()

    def let_go(self) -> None:
        """Ends what others keep for it."""
        self.front.channels.forget(self)

    def only_listens(self) -> bool:
        """Whether it is a subscriber in RESP2, which cannot tell replies from messages."""
        return self.protocol == 2 and bool(self.subscriptions)

    # --- Commands -----------------------------------------------------------------------------------------------------

    def is_ready(self) -> bool:
        """Whether it takes another command now."""
        clients = self.front.clients
        if self._unsettled and (
            clients.in_flight >= self._crowd or clients.held >= self._crowd_bytes or self.held_bytes > AHEAD_BYTES_MAX
        ):
            return False
        return self._alone is None and len(self._answers) < IN_FLIGHT_MAX

    def is_idle(self) -> bool:
        """Whether all replies have been taken."""
        return not self._answers

    def has_reply(self) -> bool:
        """Returns whether `take_replies` has something to return."""
        return bool(self._answers) and self._answers[0].reply is not None

    def take(self, arguments: list[bytes], now_ns: int) -> None:
        """Begins the next command."""
        answer = self._expect(now_ns, bytes_of(arguments))
        if len(arguments) > AT_ONCE_MAX:
            self._alone = answer
            self.front.pacer.run(self._begin_in_steps(arguments, answer), partial(self._on_begun, arguments[0], answer))
            return
        try:
            steps = self._begin(self._checked(arguments, answer), answer)
            if steps is not None:
                run_at_once(steps)
        except (CommandError, RaftCacheError) as error:
            self._on_begun(arguments[0], answer, error)

    def _begin_in_steps(self, arguments: list[bytes], answer: Answer) -> Steps:
        command = self.table.find(arguments)
        if command.paced:
            call = Call(command, arguments, [])
            for at in range(1, len(arguments), AT_ONCE_MAX):
                part = self._checked([arguments[0], *arguments[at : at + AT_ONCE_MAX]], answer)
                call.keys += part.keys
                for gate in self.gates:
                    # The gate has seen the part alone. It must also see it together with the first part.
                    gate(self, Call(command, arguments, call.keys[:1] + part.keys[:1]))
                yield
        else:
            call = self._checked(arguments, answer)
            yield
        steps = self._begin(call, answer)
        if steps is not None:
            yield from steps
        return None

    def _on_begun(self, name: bytes, answer: Answer, error: object) -> None:
        if isinstance(error, (CommandError, RaftCacheError)):
            self.settle(answer, encode(on_rejected(self, name, error), self.protocol))

    def _begin(self, call: Call, answer: Answer) -> Steps | None:
        """Starts a validated command, or queues it inside MULTI. Returns a generator that the caller must run to finish
        starting it, or None if nothing is left to do.
        """
        command = call.command
        if self.transaction.open and command.in_multi != "now":
            return self._queue(call, answer)
        if command.serve is not None:
            self._alone, self._parked = answer, call
            self._maybe_unpark()
        elif len(call.keys) == 1 and (command.shortcut is not None or command.split is None):
            self.lanes.admit(_Single(self, call, answer))
        else:
            return self._spread(call, answer)
        return None

    def _queue(self, call: Call, answer: Answer) -> Steps:
        yield from self.transaction.queue(call)
        self.settle(answer, b"+QUEUED\r\n")
        return None

    def _spread(self, call: Call, answer: Answer) -> Steps:
        if call.command.writes:
            yield from check_split(call, self.front.gateway.kv_limits)
        yield from Spread(self, [call], partial(self._on_spread, answer)).start()
        return None

    def _checked(self, arguments: list[bytes], answer: Answer) -> Call:
        gateway, clients = self.front.gateway, self.front.clients
        command = self.table.find(arguments)
        answer.method, self.last_command = command.method, command.name
        if command.rewrite is not None:
            arguments = command.rewrite(self, arguments)
            command = self.table.find(arguments)
        call = Call(command, arguments, command.checked_keys(arguments, gateway.kv_limits))
        if len(call.keys) > 1 and command.split is None and len(slots_of([call])) > 1:
            raise refusal(CROSSSLOT)
        if gateway.authorizer is not ALLOW_ALL:
            accesses = [Access(key, key + b"\0", True, command.writes) for key in call.keys]
            gateway.authorizer.authorize(self.connection, command.method, accesses)
        for gate in self.gates:
            gate(self, call)
        # Never MULTI or EXEC: the commands between them would run singly, or stay queued.
        if command.serve is None and clients.in_flight > clients.limits.in_flight_max:
            raise clients.overloaded()
        if command.serve is None and gateway.unfinished.bytes > gateway.settings.unfinished_bytes_max:
            raise Overloaded("unfinished requests hold limits.in_flight_bytes_max")
        return call

    def _on_spread(self, answer: Answer, spread: Spread) -> None:
        self.settle(answer, spread.replies[0])

    def _maybe_unpark(self) -> None:
        call, answer = self._parked, self._alone
        if call is not None and answer is not None and self._unsettled == 1:
            self._parked = None
            self.serve(call, partial(self._settle_value, answer))

    def serve(self, call: Call, done: Callable[[object], None]) -> None:
        """Runs a command that is not on keys. `done` gets its reply, now or later."""
        assert call.command.serve is not None, f"{call.command.name} is a command on keys"
        try:
            reply = call.command.serve(self, call.arguments)
            if isinstance(reply, Later):
                # Never in this turn: such commands are costly, and a pipeline of them would stall the event loop.
                reply.start(partial(self._answer_soon, done))
                return
        except (CommandError, RaftCacheError) as refused:
            reply = refused
        except Exception as error:  # noqa: BLE001 - the supervisor of commands: a bug leaves no client waiting
            self.front.clients.on_bug(error)
            reply = RaftCacheError(BUG)
        self._answer(done, reply)

    def _answer_soon(self, done: Callable[[object], None], reply: object) -> None:
        self.front.loop.call_soon(partial(self._answer, done, reply))

    def _answer(self, done: Callable[[object], None], reply: object) -> None:
        if isinstance(reply, list) and len(reply) > AT_ONCE_MAX:
            self.front.pacer.run(self._encode_in_steps(reply), done)
        else:
            done(reply)

    def _encode_in_steps(self, reply: list[object]) -> Steps:
        parts, size = [], 0
        for each in reply:
            parts.append(encode(each, self.protocol))
            size += len(parts[-1])
            check_reply_bytes(size, self.front.gateway.settings.batch_reply_bytes_max)
            yield
        return Encoded(array(parts))

    # --- Replies ------------------------------------------------------------------------------------------------------

    def _expect(self, now_ns: int, request_bytes: int) -> Answer:
        answer = Answer(now_ns, request_bytes)
        self._answers.append(answer)
        self._unsettled += 1
        self.front.clients.in_flight += 1
        self.held_bytes += request_bytes
        return answer

    def _settle_value(self, answer: Answer, reply: object) -> None:
        self.settle(answer, encode(reply, self.protocol))

    def settle(self, answer: Answer, reply: bytes) -> None:
        """A command has its reply."""
        assert answer.reply is None, f"{answer.method} is answered twice"
        if self.connection.lost and not is_error(reply):
            reply = b""
        answer.reply = reply
        self._unsettled -= 1
        self.front.clients.in_flight -= 1
        self.hold(len(reply) - answer.request_bytes)
        if answer is self._alone:
            self._alone = None
        elif self._parked is not None:
            self._maybe_unpark()

    def push(self, data: bytes) -> None:
        """Sends bytes that no command asked for, behind the replies of the commands so far."""
        answer = self._expect(0, 0)
        answer.method = ""
        self.settle(answer, data)

    def hold(self, size: int) -> None:
        """So many bytes more are kept for it, or fewer."""
        self.held_bytes += size
        self.connection.touch()

    def take_replies(self, now_ns: int) -> bytes:
        """Removes the next replies that are ready, and returns them in order as one byte string. `has_reply` says
        whether more are ready.
        """
        answers = self._answers
        replies: list[bytes] = []
        size = 0
        for answer in answers:
            if answer.reply is None or (replies and size + len(answer.reply) > WRITE_BYTES_MAX):
                break
            replies.append(answer.reply)
            size += len(answer.reply)
        if not replies:
            return b""
        self._answers = answers[len(replies) :]
        self._count(answers, replies, now_ns)
        data = b"".join(replies)
        self.held_bytes -= len(data)
        return data

    def _count(self, answers: list[Answer], replies: list[bytes], now_ns: int) -> None:
        """Records answered commands in the metrics and in INFO's counters. Successful commands with the name and start
        time of the first are recorded together.
        """
        on_ended, stats = self.front.clients.on_ended, self.front.stats
        first, alike = answers[0], 0
        for at, reply in enumerate(replies):
            answer = answers[at]
            if not answer.method:
                continue
            if is_error(reply):
                on_ended(answer.method, _code(reply), now_ns - answer.begun_ns)
                stats.count_calls(answer.method, 1, begun_ns=answer.begun_ns, now_ns=now_ns)
                stats.count_error(answer.method, reply)
            elif answer.method == first.method and answer.begun_ns == first.begun_ns:
                alike += 1
            else:
                on_ended(answer.method, "OK", now_ns - answer.begun_ns)
                stats.count_calls(answer.method, 1, begun_ns=answer.begun_ns, now_ns=now_ns)
        if alike:
            on_ended(first.method, "OK", now_ns - first.begun_ns, alike)
            stats.count_calls(first.method, alike, begun_ns=first.begun_ns, now_ns=now_ns)


def _code(error: bytes) -> str:
    """gRPC's name for it: the fronts share their metrics."""
    codes = {b"-UNCERTAIN": "UNKNOWN", b"-TRYAGAIN": "UNAVAILABLE", b"-OOM": "RESOURCE_EXHAUSTED"}
    return codes.get(error.partition(b" ")[0], "INVALID_ARGUMENT")
