"""The state of one Redis client, and the queue that returns its replies in the order of its commands."""

from collections import deque
from collections.abc import Callable
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.flow_control.shares import Share
from raftcache.gateway.redis.state.access import ClientAccess, Origin
from raftcache.gateway.redis.state.client_socket import ClientSocket
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.multi import MultiState
from raftcache.gateway.redis.state.slow_log import shortened
from raftcache.redis.commands.arguments import namespace_of_database
from raftcache.redis.protocol.replies import is_error
from raftcache.redis.runtime.command_table import CommandCall
from raftcache.redis.runtime.limits import command_memory
from raftcache.shard.request import Consistency

HUNG_UP_WAIT_NS: Final[int] = 4 * NS_PER_SECOND
"""How long the commands of a client that has hung up may wait. Some clients hang up right after they have sent their
commands, which should outlast an election.
"""
WRITE_BYTES_MAX: Final = 1 << 20
"""Replies are joined into one write to the socket only up to this size, because joining copies them."""
RELEASED_AT_ONCE_MAX: Final = 4096
"""The most withheld pub/sub messages that are released in one event-loop iteration. Messages are withheld while the
client's rights are checked. Fewer than this can arrive in one iteration, so the backlog shrinks.
"""
WHOLE_COMMAND_BYTES_MAX: Final = 4096
"""The size of the largest command whose full arguments are kept for the slow log. For a larger command only a shortened
copy is kept, because no memory limit counts the arguments while the reply waits to be written.
"""


class PendingReply:
    """The reply to one command, from the start of the command until the reply is written."""

    def __init__(
        self, begun_ns: int, request_bytes: int, arguments: list[bytes], database: str, user_id: int, calls: Share
    ) -> None:
        self.method = "redis.unknown"
        """The command's name for metrics, such as `redis.get`. It is empty for a pushed message."""
        self.begun_ns = begun_ns
        self.request_bytes = request_bytes
        self.arguments = arguments if request_bytes <= WHOLE_COMMAND_BYTES_MAX else shortened(arguments)
        """The command's arguments, for the slow log and MONITOR."""
        self.database = database
        """The namespace of the database that was selected when the command started."""
        self.user_id = user_id
        """The user as whom the command was started."""
        self.calls = calls
        """That user's share of the calls in flight, in which a command counts while it runs and is not blocked."""
        self.silent = False
        """Whether the client has asked by CLIENT REPLY not to get this reply."""
        self.blocks = False
        """Whether the command blocks, like BLPOP, or waits to run exclusively. Pub/sub messages may overtake its reply."""
        self.is_cheap = False
        """Whether the command is so cheap that only its bytes count against the limits of a pipeline."""
        self.is_publish = False
        self.only_reads = False
        """Whether the command reads keys and has no effect, so that the messages of later scripts need not wait for it."""
        self.messages: list[bytes] | None = None
        """The pub/sub messages of the command's scripts while they wait for earlier commands, and otherwise None."""
        self.resume: Callable[[], None] | None = None
        """Continues the command when the earlier ones have finished, or is None if it does not wait for them."""
        self.reply: bytes | None = None
        """The encoded reply, or None while the command runs."""

    def shown_arguments(self) -> list[bytes]:
        """Returns the arguments as the slow log shows them. Those of a large command were shortened when it started."""
        return shortened(self.arguments) if self.request_bytes <= WHOLE_COMMAND_BYTES_MAX else self.arguments

    def is_sent(self, reply: bytes) -> bool:
        """Returns whether the client gets `reply`. As in Redis, CLIENT REPLY suppresses no pushed confirmation."""
        return not self.silent or (self.method.endswith("subscribe") and not is_error(reply))


class ReplyQueue:
    """The replies that a client has yet to get, in the order of its commands, and the pushed messages among them.

    Commands may finish in any order, but a reply leaves the queue only when all earlier ones have left.
    """

    def __init__(self) -> None:
        self.pending: list[PendingReply] = []
        self.finished_bytes = 0
        """The bytes of the replies of finished commands."""
        self.cheap_count = self.cheap_bytes = 0
        """The number and the `request_bytes` of the cheap commands in `pending`, which keeps their arguments."""
        self.running_count = 0
        """The number of started commands that have no reply yet."""
        self.exclusive: PendingReply | None = None
        """The pending reply of the command that runs exclusively, or waits to do so."""
        self.waiting_count = 0
        """How many `resume` callbacks and lists of `messages` wait in the pending replies."""
        self.are_off = False
        """Whether CLIENT REPLY OFF is in effect."""
        self._skips_next = False
        """Whether the last command was CLIENT REPLY SKIP, so that the next one gets no reply."""

    def set_mode(self, mode: bytes) -> None:
        """Applies CLIENT REPLY. The running command must be exclusive, and gets a reply only with `ON`."""
        assert self.exclusive is not None
        self.exclusive.silent = mode != b"ON"
        if mode == b"SKIP":
            self._skips_next = True
        else:
            self.are_off = mode == b"OFF"

    def silences_next(self) -> bool:
        """Returns whether the client has asked by CLIENT REPLY not to get the reply of its next command."""
        return self.are_off or self._skips_next

    def add(self, pending: PendingReply) -> None:
        """Reserves the next position for the reply of a command that starts."""
        pending.silent, self._skips_next = self.silences_next(), False
        self.pending.append(pending)
        self.running_count += 1

    def finish(self, pending: PendingReply, reply: bytes) -> None:
        """Stores the encoded `reply` of a command that was running."""
        pending.reply = reply
        self.finished_bytes += len(reply)
        self.running_count -= 1
        if pending is self.exclusive:
            self.exclusive = None

    def has_ready(self) -> bool:
        """Returns whether `take` has something to return."""
        return bool(self.pending) and self.pending[0].reply is not None

    def is_awaited_since(self, time_ns: int) -> bool:
        """Returns whether the client has been waiting for a reply since the monotonic time `time_ns` or earlier."""
        for pending in self.pending:
            if pending.method:
                return pending.begun_ns <= time_ns
        return False

    def is_running_since(self, time_ns: int) -> bool:
        """Returns whether a non-blocking command has been running since the monotonic time `time_ns` or earlier."""
        return any(each.reply is None and not each.blocks and each.begun_ns <= time_ns for each in self.pending)

    def newest_command(self) -> PendingReply:
        """Returns the pending reply of the command that was started last. Only pushed messages can follow it."""
        return next(each for each in reversed(self.pending) if each.method)

    def take(self) -> list[PendingReply]:
        """Removes and returns the next replies that are ready, as many as fit into one write to the socket."""
        count = size = 0
        for pending in self.pending:
            if pending.reply is None or (count and size + len(pending.reply) > WRITE_BYTES_MAX):
                break
            count += 1
            size += len(pending.reply)
            if pending.method:
                self.finished_bytes -= len(pending.reply)
            if pending.is_cheap:
                self.cheap_count -= 1
                self.cheap_bytes -= pending.request_bytes
        taken, self.pending = self.pending[:count], self.pending[count:]
        return taken


class ClientInfo:
    """The attributes of a client that CLIENT LIST and CLIENT INFO show, and that change nothing in how it is served."""

    def __init__(self) -> None:
        self.name: bytes = b""
        self.last_command = "NULL"
        self.flag_letters = ""
        """The letters for CLIENT NO-EVICT and NO-TOUCH, if they are on."""
        self.library: dict[bytes, bytes] = {}
        """The `lib-name` and `lib-ver` that CLIENT SETINFO has set."""


class BlockingCommand:
    """A running command such as BLPOP, as its client's connection and other commands see it. It is a base class and not
    a `Protocol`, because compiled code calls the methods of a class directly.
    """

    def __init__(self) -> None:
        self.deadline_ns = 0
        """The monotonic time of the timeout, or 0 if there is none."""
        self.is_waiting = False
        """Whether the client counts as blocked: its first attempt has found nothing, and it has no reply yet."""

    def end(self, reply: object) -> None:
        """Ends the command with `reply`, unless it has ended. If an attempt to pop an element is in flight, the command
        waits for it first. A popped element is sent instead of `reply`.
        """
        raise NotImplementedError

    def check_rights(self) -> None:
        """Ends the command with an error if the client has lost a right that it needs."""
        raise NotImplementedError


class ClientState:
    """The state of one Redis connection. The subclass `RedisClient` adds what lies above this package."""

    def __init__(self, env: RedisEnv, connection: ClientSocket, number: int) -> None:
        self.env: RedisEnv = env
        self.connection = connection
        self.access: ClientAccess = ClientAccess(env, connection)
        self.id = number
        self.mode = "standalone"
        """The kind of port to which the client is connected: `standalone`, `cluster` or `sentinel`."""
        self.protocol: int = 2
        self.info = ClientInfo()
        self.namespace: str = namespace_of_database(0)
        """The name of the namespace that stores the selected database."""
        self.reads_at_replicas = False
        """Whether the client has sent READONLY, so that a follower does not redirect its reads."""
        self.consistency = Consistency.LINEARIZABLE
        self.writer = ""
        """The `Seal.writer` with which the client's writes pass a seal, or ""."""
        self.transaction = MultiState()
        self.blocking: BlockingCommand | None = None
        """The blocking command that is running, or None."""
        self.subscriptions: dict[bytes, dict[bytes, None]] = {}
        """The subscribed channels and patterns, by kind of subscription. `PubSub` changes it. Invariant: no kind maps
        to an empty dictionary.
        """
        self.subscriptions_bytes = 0
        """The part of `held_bytes` that the subscriptions take."""
        self.withheld: deque[tuple[str, bytes, bytes]] = deque()
        """The pub/sub messages that wait until the client's rights are known, as arguments of `push_message`."""

        self.held_bytes = 0
        """The bytes of the client's running commands, its unwritten replies and its subscriptions."""
        self.replies = ReplyQueue()
        self._has_given_up = False

    def detach(self, closed: ClientSocket) -> None:
        """Replaces the connection by `closed`, once it has ended and no command runs. The client keeps no rights."""
        self.connection, self.access = closed, ClientAccess(self.env, closed)

    def origin(self) -> Origin:
        """Returns the origin of requests for the selected database."""
        return self.access.origin_in(self.namespace)

    def is_resp2_subscriber(self) -> bool:
        """Returns whether the client has subscriptions and speaks RESP2. It then cannot tell replies from messages, and
        may send only a few commands.
        """
        return self.protocol == 2 and bool(self.subscriptions)

    def is_blocked(self) -> bool:
        """Returns whether the client waits for a key in a command such as BLPOP."""
        return self.blocking is not None and self.blocking.is_waiting

    def is_idle(self) -> bool:
        """Returns whether no command is running and every reply has been taken by `take_replies`."""
        return not self.replies.pending

    def has_given_up(self) -> bool:
        """Returns whether the client's unsent commands must be dropped: one has timed out or stays in doubt, or the
        client has hung up and one has waited for `HUNG_UP_WAIT_NS`. That is final, so that no command runs without
        those before it.
        """
        if self.connection.hung_up and not self._has_given_up:
            self._has_given_up = self.replies.is_awaited_since(self.env.clock.monotonic_ns() - HUNG_UP_WAIT_NS)
        return self._has_given_up

    def give_up(self) -> None:
        """Drops the client's unsent commands, and closes the connection after the replies."""
        self._has_given_up = True
        self.connection.quit()

    def time_out(self, reason: str) -> None:
        """Closes the connection without a reply, because a command has waited for `redis.deadline_ms`."""
        if not self._has_given_up:
            self._has_given_up = True
            self.env.limiter.on_refused(self.connection.address, "", f"a command exceeded redis.deadline_ms: {reason}")
            self.connection.abort()

    def before_send(self, call: CommandCall, key_count: int) -> None:
        """Tells CLIENT TRACKING, if it is on, that a command on keys is about to be sent to its shard. The command may
        be one part of a larger one, such as an MGET. `key_count` is the number of keys in all parts.
        """
        raise NotImplementedError

    def check_rights_again(self, commands: list[list[bytes]], database: str) -> None:
        """Raises `PermissionDenied` if the client has lost the right to run any of these admitted commands in `database`."""
        raise NotImplementedError

    def add_pending(self, now_ns: int, arguments: list[bytes]) -> PendingReply:
        """Reserves the next position in the order of replies, and counts the command as in flight."""
        request_bytes, calls = command_memory(arguments), self.connection.user.calls
        pending = PendingReply(now_ns, request_bytes, arguments, self.namespace, self.access.permissions.user_id, calls)
        self.replies.add(pending)
        calls.add(1)
        self.held_bytes += request_bytes
        return pending

    def complete(self, pending: PendingReply, reply: bytes) -> None:
        """Stores the encoded `reply` of a finished command. It is written once all earlier commands have theirs."""
        assert pending.reply is None, f"{pending.method} has two replies"
        if is_error(reply):
            self.env.gateway.report_error(self.connection.login, pending.method, pending.database, reply)
        elif self.connection.lost:
            reply = b""
        self.replies.finish(pending, reply)
        pending.calls.add(-1)
        self.charge(len(reply) - pending.request_bytes)

    def push(self, data: bytes) -> None:
        """Sends encoded data that no command asked for, such as a pub/sub message. The data is queued after the replies
        of all started commands, but does not wait for a blocking command.
        """
        pending, queue = PendingReply(0, 0, [], "", 0, self.connection.user.calls), self.replies.pending
        pending.method = ""
        pending.reply = reply = b"" if self.connection.lost else data
        if queue and queue[-1].blocks and queue[-1].reply is None:
            queue.insert(len(queue) - 1, pending)
        else:
            queue.append(pending)
        self.charge(len(reply))

    def push_message(self, namespace: str, name: bytes, data: bytes) -> None:
        """Sends the encoded pub/sub message `data`, which `ClientAccess.may_receive(namespace, name)` has allowed.

        If the client's rights may have changed, the message waits in `withheld` to be checked again.
        """
        self.env.gateway.authorizer.check_hold()
        if self.withheld or not self.access.is_current():
            self.withheld.append((namespace, name, data))
            self.charge(len(data))
        else:
            self.push(data)

    def release_withheld(self) -> bool:
        """Sends the next few of `withheld`, as far as the client's rights allow. Returns False if it has done nothing,
        because no message waits or the rights are not known yet.
        """
        count = min(len(self.withheld), RELEASED_AT_ONCE_MAX) if self.withheld and self.access.is_current() else 0
        for _ in range(count):
            namespace, name, data = self.withheld.popleft()
            self.charge(-len(data))
            if self.access.may_receive(namespace, name):
                self.push(data)
        return count > 0

    def charge(self, size: int) -> None:
        """Adds `size` bytes, which may be negative, to the memory that is counted for this client."""
        self.held_bytes += size
        self.connection.request_turn()

    def take_replies(self, now_ns: int) -> bytes:
        """Removes the next replies that are ready, and returns them joined. If they are large, some are left."""
        if not self.replies.has_ready():
            return b""
        taken = self.replies.take()
        self._record_metrics(taken, now_ns)
        sent: list[bytes] = []
        for pending in taken:
            reply = pending.reply
            assert reply is not None, f"{pending.method} has no reply yet"
            self.held_bytes -= len(reply)
            if pending.is_sent(reply):
                sent.append(reply)
        return b"".join(sent)

    def _record_metrics(self, taken: list[PendingReply], now_ns: int) -> None:
        """Records finished commands in the metrics, INFO's counters and the slow log. Those that are like the first
        are counted together, because a pipeline often repeats one command.
        """
        first, alike = taken[0], 0
        slow_until_ns = now_ns - self.env.slow_log.threshold_ns
        for pending in taken:
            if not pending.method:
                continue
            if pending.begun_ns <= slow_until_ns and self.access.signed_in:
                self.log_slow(pending.method, pending.shown_arguments(), now_ns - pending.begun_ns, pending.user_id)
            if pending.reply is not None and is_error(pending.reply):
                self.count_calls(pending.method, _grpc_code(pending.reply), 1, begun_ns=pending.begun_ns, now_ns=now_ns)
                self.env.stats.count_error(pending.method, pending.reply)
            elif pending.method == first.method and pending.begun_ns == first.begun_ns:
                alike += 1
            else:
                self.count_calls(pending.method, "OK", 1, begun_ns=pending.begun_ns, now_ns=now_ns)
        if alike:
            self.count_calls(first.method, "OK", alike, begun_ns=first.begun_ns, now_ns=now_ns)

    def count_calls(self, method: str, code: str, count: int, *, begun_ns: int, now_ns: int) -> None:
        """Counts `count` finished commands in the metrics and for INFO. `code` is the name of a gRPC status."""
        self.env.limiter.on_ended(method, code, now_ns - begun_ns, count)
        self.env.stats.count_calls(method, count, begun_ns=begun_ns, now_ns=now_ns)

    def log_slow(self, method: str, shown: list[bytes], took_ns: int, user_id: int) -> None:
        """Adds a command to the slow log. `shown` are its shortened arguments."""
        self.env.slow_log.add(method, shown, took_ns, user_id, self.connection.address, self.info.name)


def _grpc_code(error: bytes) -> str:
    """Returns the gRPC status name for an encoded Redis error. The Redis and gRPC servers share their metrics."""
    codes = {
        b"-UNCERTAIN": "UNKNOWN",
        b"-TRYAGAIN": "UNAVAILABLE",
        b"-CORRUPTION": "DATA_LOSS",
        b"-OOM": "RESOURCE_EXHAUSTED",
        b"-NOAUTH": "UNAUTHENTICATED",
        b"-WRONGPASS": "UNAUTHENTICATED",
        b"-NOPERM": "PERMISSION_DENIED",
    }
    return codes.get(error.partition(b" ")[0], "INVALID_ARGUMENT")
