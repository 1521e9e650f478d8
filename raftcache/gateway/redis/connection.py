"""One connection to a Redis port: it reads commands, writes replies, accounts for their memory, and closes the socket.

The problem
-----------
The Redis protocol has no flow control and no request ids. A client may send any number of commands without waiting, and
may not read any reply until it has sent them all. If its connection closes, it typically sends the unanswered commands
again. All connections share the node's memory, and share its event loop with Raft. So a connection must bound the time
and the memory that its client takes, without deadlocking a long pipeline or causing a command to run twice.

The design
----------
The transport's callbacks only record what has happened and request a *turn*. The `ConnectionScheduler` then calls
`RedisConnection.turn` for the connections that have asked, within one time budget per event-loop iteration. Whatever
else concerns a client, such as a finished command or a change of rights, also just requests a turn. Its stages are:

1. Start the commands that have arrived, as far as memory, time and the limits of a pipeline allow.
2. Collect the output: pub/sub messages, invalidations, and the replies that are ready.
3. Request another turn if work is left. Otherwise send the commands that were held to be merged into one request.
4. Write the output to the socket, in one call.
5. Apply backpressure: stop reading while much input waits, so that TCP slows the client down.
6. Report the connection's memory (`_ConnectionMemory`), and close the socket if it is finished.

There is one shortcut. The point reads of an idle client, such as GET, take the direct path (`dispatch.direct_reads`).
It accepts a little input straight from `data_received`, and writes its replies without a turn.

While a user is short of memory, its connections need a `Reservation` for much input or a large reply, and take turns.

Two kinds of signed-in client get no backpressure. A client that reads no replies may be sending a whole pipeline first,
and would wait for the node while the node waits for it. Its commands are therefore received but not started, and
`ClientLimiter` evicts it if they take too much memory. A blocked client is always read too, because its hang-up may
come behind any amount of input.

How a connection ends:
- A graceful close first replies to everything that has arrived, because the client would send the rest again.
- If the client disconnects, its complete commands still run, because some clients hang up right after sending. The
  connection counts against the listener's limits until the last has started. Commands behind a blocking or stalled one
  are dropped instead.
- A node that was removed from its cluster starts no command and closes the connection. The Sentinel port does the same
  while the node cannot check logins.
- While access control is on, a connection that has not signed in gets little time and memory. It is among
  `ClientLimiter.anonymous`, so it is closed first when connections or memory run out.

Rejected alternatives
---------------------
- Running all commands in `data_received` would let one deep pipeline stall the event loop, and would send each command to
  the node separately instead of in one batch per iteration.
- Disconnecting clients whenever memory is short fails applications that only need to wait. Their input now waits in TCP.
- Replying with errors on a removed node would keep clients from reconnecting to a member of the cluster.
- Closing idle connections would break pools, which keep theirs for hours. TCP keepalive detects vanished clients.
- Writing every reply as soon as it is ready fails for a large, pipelined MULTI: redis-py gives up after 5 s of silence,
  and sends the transaction again. So the last QUEUED replies are held back, and trickle out while the EXEC runs.

An example
----------
A client sends 1,000 short SETs to a pinned database in one write. `data_received` buffers it. The first turn starts
`TURN_COMMANDS_MAX` of them, or fewer if the time budget runs out. More input follows, so `SlotQueues` holds them, and
the connection requests another turn. The turn that exhausts the input releases all 1,000 as one request. When that has
been applied, `ClientState.complete` stores the replies and requests a turn, which writes them to the socket together.
"""

import socket
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftcache.auth.authorizer import TableState
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import RaftCacheError
from raftcache.flow_control.reservations import SMALL_CALL_BYTES, Reservation
from raftcache.flow_control.shares import Share
from raftcache.flow_control.time_budget import ANONYMOUS_BUDGET_NS, SharedBudget, TimeBudget
from raftcache.gateway.gateway import share_of
from raftcache.gateway.listener import KEEPALIVE_TIME_MS, KEEPALIVE_TIMEOUT_MS, ClientLimiter, ClientListener
from raftcache.gateway.redis.dispatch import ordering
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.direct_reads import DirectQueue, DirectReads
from raftcache.gateway.redis.dispatch.pipeline_limits import PIPELINE_BYTES_MAX, is_ready
from raftcache.gateway.redis.dispatch.starting import start_command
from raftcache.gateway.redis.state.client_socket import ClientSocket, ClosedSocket
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.net.addresses import format_address, host_of
from raftcache.net.leftover_input import TlsLeftover, read_leftover
from raftcache.redis.protocol.parser import RespParser
from raftcache.redis.protocol.replies import QUEUED, CommandError, encode
from raftcache.redis.runtime.pacing import COMMANDS_PER_CLOCK_READ

READ_AHEAD_BYTES_MAX: Final = 256 << 10
"""The maximum bytes that a connection reads ahead while its earlier commands run. Further input waits in the socket."""
RECEIVING_BYTES: Final = 1 << 20
"""The memory that is reserved at a time for a command that is still arriving."""
TURN_INPUT_BYTES_MAX: Final = 256 << 10
"""The maximum bytes of input that one connection parses in one event-loop iteration."""
DIRECT_INPUT_BYTES_MAX: Final = 4096
"""Up to this much input is parsed inside `data_received`, if it may be for the direct path. That is about a hundred GETs,
whose memory need not be reported while they wait.
"""
TURN_COMMANDS_MAX: Final = 256
"""The maximum number of commands, empty ones included, that one connection parses in one event-loop iteration."""
SIGN_IN_TIMEOUT_NS: Final[int] = 10 * NS_PER_SECOND
"""How long a connection may stay open without signing in. Client libraries sign in as soon as they connect."""
UNAUTHENTICATED_REPLY_BYTES_MAX: Final = 64 << 10
"""The most bytes of replies that a connection gets before it signs in, which is about 2,000 errors. So a client that
never reads fills no buffer of the node or its kernel.
"""
UNAUTHENTICATED_READ_AHEAD_BYTES_MAX: Final = 16 << 10
"""A connection that has not signed in stops reading its socket while it buffers this many bytes of input."""
UNAUTHENTICATED_TURN_COMMANDS_MAX: Final = 16
"""The most commands that a connection parses in one event-loop iteration before it signs in."""
LARGE_MULTI_COMMANDS: Final = 1024
"""From this number of queued commands on, up to as many QUEUED replies are held back. `check_timeouts` writes four of
them per second, so the client keeps hearing from the node during an EXEC of up to four minutes.
"""
KEEPALIVE_PROBES: Final = 4
TCP_ESTABLISHED: Final = b"\x01"
DRAIN_TIMEOUT_NS: Final = 3_000 * NS_PER_MS
"""How long a stopping node keeps serving a client that sends commands without a pause. After that, it only finishes the
commands that have started. This is below the 5 s after which the listener aborts its connections.
"""
LINGER_NS: Final = 500 * NS_PER_MS
"""How long the client must be silent after the last reply before the socket is closed. If it were closed with unread
input, TCP would discard the last replies.
"""


class RedisConnection(ClientSocket):
    """One connection to a Redis port. It parses commands for its `RedisClient`, and writes the replies."""

    def __init__(
        self,
        scheduler: "ConnectionScheduler",
        listener: ClientListener,
        new_client: Callable[[ClientSocket], RedisClient],
    ) -> None:
        super().__init__(listener.limiter.clock.monotonic_ns(), listener.limiter.nobody)
        self._scheduler = scheduler
        self._env = scheduler.env
        self._listener = listener
        self._tls: TlsLeftover | None = None
        self._parser = RespParser(self._env.limiter.limits.redis_call_bytes_max)
        self._turn_requested = False
        self._held_back = 0
        """The number of QUEUED replies that are ready and not written yet."""
        self._reading = True
        """Whether the transport reads from the socket."""
        self._draining_since_ns = 0
        """The time at which `close_gracefully` was first called, or 0."""
        self._eof_received = False
        """Whether the client has closed its sending side."""
        self._closed_ns = 0
        """The time at which the last reply was written and the closing of the socket began, or 0."""
        self._unauthenticated_reply_bytes = 0
        """The bytes of replies written while the client is not signed in. `_require_sign_in` resets the count."""
        self.client: RedisClient = new_client(self)
        self._direct = DirectQueue(scheduler.direct_reads, self.client)
        self._memory = _ConnectionMemory(self.client, listener.limiter)

    def unparsed_bytes(self) -> int:
        return self._parser.held_bytes()

    def is_throttled(self) -> bool:
        return not self._memory.reservation.size and self._listener.limiter.is_short(self.user)

    def reserve_for_reply(self, size: int) -> bool:
        return self.lost or self.try_charge(size) or self._memory.reserve_for_reply(size)

    def try_charge(self, size: int) -> bool:
        return self._listener.limiter.try_charge(self, size)

    def can_reply(self) -> bool:
        return self.writable and not (self.quitting or self.sign_in_deadline_ns) and self._is_connected()

    def write_directly(self, replies: bytes) -> None:
        self._write(replies)
        has_memory_to_report = self.held_bytes > 0 or self.buffered_bytes() > 0
        if has_memory_to_report or self._parser.has_input() or self.hung_up or self._draining_since_ns:
            self.request_turn()

    # --- Called by the transport --------------------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        """Registers the connection and turns on TCP keepalive, or aborts it if the listener refuses it."""
        peer, tcp = transport.get_extra_info("peername"), transport.get_extra_info("socket")
        if isinstance(peer, tuple):  # a socket that is gone has none
            self.address = format_address(peer[:2])
        local, self.descriptor = transport.get_extra_info("sockname"), tcp.fileno()
        if isinstance(local, tuple):
            self.local_address = format_address(local[:2])
        if not self._listener.register(self, self.descriptor):
            self._env.stats.rejected_connections += 1
            transport.abort()
            return
        secured = transport.get_extra_info("ssl_object")
        self._transport, self._tls = transport, None if secured is None else TlsLeftover(secured)
        self.certificate_names = self._listener.certificate_names(transport)
        self.client.access.sign_out()
        self.client.services.connected[self.client.id] = self.client
        if not (self.client.access.signed_in or self.quitting):
            self._require_sign_in(self.opened_ns)
        elif self.certificate_names:
            self.request_turn()  # It counts the connection for the certificate's user.
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_TIME_MS // 1000)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_TIMEOUT_MS // 1000 // KEEPALIVE_PROBES)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)

    def data_received(self, data: bytes) -> None:
        """Buffers `data` for the next `turn`, unless the direct path takes it. A connection that is closing discards it."""
        self._env.stats.input_bytes += len(data)
        self._memory.transferred_bytes += len(data)
        if not self.quitting:
            has_backlog = self._turn_requested or self._parser.held_bytes() > 0
            if self._tls is not None and (
                has_backlog or len(data) > DIRECT_INPUT_BYTES_MAX or not self.client.is_idle()
            ):
                self._tls.hold_socket(self.descriptor, descriptors_max=self._listener.limiter.descriptors_max)
            self._parser.feed(data)
            self._memory.is_stalled = False
            if not has_backlog and len(data) <= DIRECT_INPUT_BYTES_MAX and self._read_directly(len(data)):
                return
            self.request_turn()
            if self._parser.waiting_bytes >= UNAUTHENTICATED_READ_AHEAD_BYTES_MAX:
                # In a flood, its turn may be many iterations away.
                self._memory.report()
                if self.sign_in_deadline_ns or self._memory.needs_reservation():
                    self._reading = False
                    self._transport.pause_reading()
        elif self._closed_ns:
            self.active_ns = self._listener.limiter.clock.monotonic_ns()

    def _read_directly(self, size: int) -> bool:
        """Offers `size` bytes of input to the direct path, without a turn. Returns whether that has taken all of them."""
        if not self._scheduler.direct_reads.admit_input(size):
            return False
        return self._direct.take_input(self._parser, self._env.clock.monotonic_ns()) and not self._parser.held_bytes()

    def eof_received(self) -> bool:
        """Returns True to keep the socket open for the outstanding replies."""
        self._eof_received = True
        self._hang_up()
        self.request_turn()
        # TLS has no half-closed connections.
        return self.is_open() and self._tls is None

    def pause_writing(self) -> None:
        """Stops starting the client's commands, because the socket's write buffer is full of unread replies."""
        self.writable = False

    def resume_writing(self) -> None:
        """Starts the client's commands again, because the socket's write buffer has space for replies."""
        self.writable = True
        self.request_turn()

    def connection_lost(self, exc: Exception | None) -> None:
        """Handles the closing of the socket. Commands that were already received still run before the connection is
        unregistered, unless it was quitting anyway.
        """
        self._hang_up()
        transport, self._transport, self.writable = self._transport, None, True
        self.client.services.connected.pop(self.client.id, None)
        if transport is None or self.quitting:
            self._unregister()
        else:
            self._read_remaining_input(transport, has_failed=exc is not None)
        if self._tls is not None:
            self._tls.release_socket()
        self.request_turn()

    def _hang_up(self) -> None:
        self.hung_up = True
        self.client.interrupt_blocking()

    def _read_remaining_input(self, transport: Any, *, has_failed: bool) -> None:
        """Feeds the parser the bytes that have arrived, and that the transport has not delivered."""
        if self._tls is not None:
            for data in self._tls.read():
                self._parser.feed(data)
        elif has_failed and (tcp := transport.get_extra_info("socket")) is not None:
            # Without TLS, the transport closes the socket only after `connection_lost`.
            for data in read_leftover(tcp.fileno()):
                self._parser.feed(data)

    def _unregister(self) -> None:
        """Drops the unparsed input, and removes the connection from its listener. A second call does nothing."""
        if not self.lost:
            self._direct.hand_back(self._parser)
            self._parser = RespParser(self._env.limiter.limits.redis_call_bytes_max)
            self.quitting = self.lost = True
            self._listener.unregister(self)
            self._memory.reservation.release()
            self.client.access.abandon_sign_in()

    # --- The turn -----------------------------------------------------------------------------------------------------

    def request_turn(self) -> None:
        if not self._turn_requested:
            self._turn_requested = True
            if self.sign_in_deadline_ns:
                self._scheduler.add_anonymous(self)
            else:
                self._scheduler.add(self)

    def turn(self, now_ns: int) -> None:
        """Does the connection's work for one event-loop iteration, in the stages that the module describes."""
        client, is_connected = self.client, self._is_connected()

        # 1. Start commands. Older ones that have waited for their predecessors go first.
        has_memory = self._memory.reserve_for_input()
        ordering.resume_waiting(client, client.services)
        needs_input = has_memory and self._start_commands(now_ns)
        ordering.resume_waiting(client, client.services)

        # 2. Collect the output.
        has_released = client.release_withheld()
        if is_connected and client.tracking is not None:
            client.tracking.send_invalidations(now_ns)
            is_connected = self._is_connected()  # A receiver that is too far behind has been aborted.
        replies = client.take_replies(now_ns)

        # 3. Decide whether there is another turn.
        self._plan_next_turn(has_commands=has_memory and not needs_input, has_messages=has_released)
        if needs_input and not is_connected:
            self._end_disconnected()
            return

        # 4. Write the output.
        replies = self._hold_back(replies, needs_input=needs_input)
        if replies and is_connected and not self._closed_ns:
            self._write(replies)

        # 5. Limit the input.
        if not self.writable:
            self._direct.forget_arrival()
        self._apply_backpressure(needs_input=needs_input, has_replied=bool(replies))
        if self.sign_in_deadline_ns:
            self._unauthenticated_reply_bytes += len(replies)
            if self._unauthenticated_reply_bytes > UNAUTHENTICATED_REPLY_BYTES_MAX:
                self._abort_unauthenticated("it keeps sending commands")
                return

        # 6. Account for the memory, and close the socket when that is due.
        self._memory.report()
        if needs_input and self._is_finished():
            self._close(now_ns)

    def _is_connected(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    def _start_commands(self, now_ns: int) -> bool:
        """Starts as many commands as one event-loop iteration allows. Returns True if there is nothing more to start,
        because the input holds no complete command or the connection is quitting. `turn` calls that `needs_input`.
        """
        parser, client = self._parser, self.client
        self.quitting = self._must_quit()
        if self._direct.take_input(parser, now_ns):
            return self._direct.needs_input
        client.database_kind.note_namespaces_epoch(self._scheduler.namespaces_epoch)
        left_bytes_min = parser.waiting_bytes - TURN_INPUT_BYTES_MAX
        for count in range(UNAUTHENTICATED_TURN_COMMANDS_MAX if self.sign_in_deadline_ns else TURN_COMMANDS_MAX):
            if self.quitting:
                return True
            if not client.access.is_current():
                if self._refresh_access(now_ns):
                    continue
                break
            if not self._accepts_command() or parser.waiting_bytes < left_bytes_min:
                break
            try:
                arguments = parser.next()
            except CommandError as error:
                self._quit_with(error)
                return True
            if arguments is None:
                return True
            is_quick = bool(arguments) and self._start_command(arguments, now_ns)
            if not (is_quick and (count + 1) % COMMANDS_PER_CLOCK_READ) and self._scheduler.budget.spent():
                break
        return False

    def _must_quit(self) -> bool:
        """Returns whether the connection may start no further command."""
        if self._scheduler.is_node_removed or self.client.has_given_up() or self.quitting:
            return True
        return self.client.mode == "sentinel" and self._env.gateway.authorizer.state is not TableState.CURRENT

    def _accepts_command(self) -> bool:
        return self.writable and (is_ready(self.client) if self._direct.is_empty() else self._direct.has_room())

    def _start_command(self, arguments: list[bytes], now_ns: int) -> bool:
        """Starts one command, and returns whether that was so quick that the time budget need not be checked."""
        self.active_ns = now_ns
        if self._parser.has_input():
            self.client.slot_queues.hold()
        arrived_ns = self._direct.pop_arrival_ns(now_ns)
        return start_command(self.client, arguments, arrived_ns).is_cheap and len(arguments) <= 3

    def _plan_next_turn(self, *, has_commands: bool, has_messages: bool) -> None:
        """Requests another turn if this one may have left commands to start, messages to release or replies to write.
        Unless more commands follow, which would join the same request, it sends those that were held for merging.
        """
        replies = self.client.replies
        self._turn_requested = False
        starts_more = has_commands and self._accepts_command()
        if not starts_more:
            is_backed_up = replies.finished_bytes > PIPELINE_BYTES_MAX or not self.writable
            self.client.slot_queues.release(is_backed_up=is_backed_up)
        if starts_more or has_messages or replies.has_ready():
            self.request_turn()

    def _end_disconnected(self) -> None:
        """Ends the connection of a client that has disconnected, now that its last command has started. It is called
        again whenever one of those commands finishes, which updates the count of their memory.
        """
        self.client.stop_tracking()
        if self._transport is None:
            self._unregister()
        self.client.unsubscribe_all()
        self._memory.report_after_disconnect()
        if self.lost and self.client.is_idle():
            self.client.detach(ClosedSocket(self))

    def _hold_back(self, replies: bytes, *, needs_input: bool) -> bytes:
        """Returns what to write now. During a large MULTI, it keeps the last QUEUED replies for `check_timeouts`."""
        if not self._held_back and len(self.client.transaction.queued) < LARGE_MULTI_COMMANDS:
            return replies
        is_client_waiting = needs_input and self.client.is_idle()
        if not is_client_waiting and replies.count(QUEUED) * len(QUEUED) == len(replies):
            count = self._held_back + len(replies) // len(QUEUED)
            self._held_back = min(count, LARGE_MULTI_COMMANDS)
            return QUEUED * (count - self._held_back)
        count, self._held_back = self._held_back, 0
        return QUEUED * count + replies

    def _write(self, replies: bytes) -> None:
        self._transport.write(replies)
        self._env.stats.output_bytes += len(replies)
        self._memory.transferred_bytes += len(replies)

    def _apply_backpressure(self, *, needs_input: bool, has_replied: bool) -> None:
        """Pauses or resumes reading from the socket. While it is paused, TCP makes the client wait."""
        reading = needs_input or self._parser.waiting_bytes < READ_AHEAD_BYTES_MAX
        if self._memory.reservation.size or self._memory.reservation.wanted:
            reading = self._memory.keep_reservation(has_replied=has_replied) and needs_input and self.client.is_idle()
        if self.sign_in_deadline_ns:
            reading = needs_input or self._parser.waiting_bytes < UNAUTHENTICATED_READ_AHEAD_BYTES_MAX
        elif not self.writable or self.client.blocking is not None:
            reading = True  # The module's docstring says why these two clients must always be read.
        if reading != self._reading and not self._eof_received and self._is_connected():
            self._reading = reading
            (self._transport.resume_reading if reading else self._transport.pause_reading)()

    def _is_finished(self) -> bool:
        """Returns whether a connection that has nothing to start is to be closed now. A graceful close waits for the end
        of a transaction, because a client that reconnects automatically would continue without its WATCH.
        """
        if not self._direct.is_empty():
            return False
        if self._eof_received or self.quitting:
            return self.client.is_idle()
        if not self._draining_since_ns or self._parser.held_bytes():
            return False
        return self.client.is_idle() and not self.client.transaction.is_pending()

    # --- Signing in ---------------------------------------------------------------------------------------------------

    def _refresh_access(self, now_ns: int) -> bool:
        """Checks the client's credentials again, and applies or lifts the limits for a client that has not signed in.
        Returns False if the connection must wait for the check of its password.
        """
        if not self.client.refresh_access():
            return False
        must_sign_in = self._parser.unauthenticated = not self.client.access.signed_in
        limiter = self._listener.limiter
        user = limiter.shares_of(self.login.permissions)
        if (user is not self.user or (self.sign_in_deadline_ns and not must_sign_in)) and limiter.assign(self, user):
            self._memory.reservation.release()
            self._memory.reservation = limiter.new_reservation(user)
            self.sign_in_deadline_ns = self.sign_in_deadline_ns if must_sign_in else 0
        if must_sign_in and not self.sign_in_deadline_ns:
            self._require_sign_in(now_ns)
        return True

    def _require_sign_in(self, now_ns: int) -> None:
        self.sign_in_deadline_ns, self._unauthenticated_reply_bytes = now_ns + SIGN_IN_TIMEOUT_NS, 0
        self._listener.limiter.anonymous.add(self, host_of(self.address))

    # --- The end; see `ServedConnection` ------------------------------------------------------------------------------

    def quit(self) -> None:
        self.quitting = True
        self.request_turn()

    def _quit_with(self, error: CommandError) -> None:
        """Sends `error` after the replies of the commands that have started, and then closes the connection."""
        reply = encode(error, self.client.protocol)
        self._env.gateway.report_error(self.login, "redis.unknown", self.client.namespace, reply)
        self.client.push(reply)
        self.quit()

    def _close(self, now_ns: int) -> None:
        """Closes the sending side, and the whole socket after the client's EOF or `LINGER_NS` of silence."""
        if not self._closed_ns:
            self._closed_ns = self.active_ns = now_ns
            self.quitting = True
            # Nothing more is written while the socket lingers, so other clients must already see this one as gone.
            self.client.services.connected.pop(self.client.id, None)
            self.client.unsubscribe_all()
        if self._eof_received or now_ns - self.active_ns > LINGER_NS or not self._transport.can_write_eof():
            self._transport.close()
        else:
            self._transport.write_eof()

    def refuse(self, error: RaftCacheError) -> None:
        """Sends Redis' error for too many clients, and closes the connection."""
        self._env.stats.rejected_connections += 1
        # Clients recognise this error by its exact words. The log names the limit.
        self._quit_with(CommandError("ERR max number of clients reached"))

    def check_timeouts(self, now_ns: int) -> None:
        """Writes one held-back reply, and enforces the timeouts of a reservation, closing, signing in and draining."""
        if self._held_back and self.is_open():
            self._held_back -= 1
            self._write(QUEUED)
        if self._tls is not None and (
            self.client.is_blocked() or (self.client.is_idle() and not self.unparsed_bytes())
        ):
            self._tls.release_socket()
        self._memory.check_progress(now_ns, is_reading=self._reading)
        if self._closed_ns and now_ns - self._closed_ns > KEEPALIVE_TIMEOUT_MS * NS_PER_MS:
            self.abort()
        elif self.sign_in_deadline_ns and now_ns > self.sign_in_deadline_ns:
            self._abort_unauthenticated(f"the time limit of {SIGN_IN_TIMEOUT_NS // NS_PER_SECOND} s has passed")
        elif self._listener.stopping and now_ns - self._draining_since_ns > DRAIN_TIMEOUT_NS:
            self.quit()
        elif self._closed_ns or self._memory.unsent_bytes or (self.held_bytes and self.client.blocking is None):
            # The transport does not say when its buffer has drained.
            self.request_turn()
            self._probe_for_hang_up()

    def _probe_for_hang_up(self) -> None:
        """Asks the kernel whether the client has hung up. A transport cannot see that behind unread input."""
        if not (self._reading or self.hung_up) and self.is_open():
            tcp = self._transport.get_extra_info("socket")
            if tcp is not None and tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != TCP_ESTABLISHED:
                self._hang_up()

    def _abort_unauthenticated(self, reason: str) -> None:
        self._listener.limiter.on_refused(self.address, "", f"the Redis client has not authenticated, and {reason}")
        self.abort()

    def close_gracefully(self, now_ns: int) -> None:
        """Closes the connection as soon as the client is idle and outside a transaction. If the node is stopping, a
        blocking command such as BLPOP is interrupted.
        """
        if self._listener.stopping:
            self.stopping = True
            self.client.interrupt_blocking()
        self._draining_since_ns = self._draining_since_ns or now_ns
        self.request_turn()

    def evict(self) -> None:
        """Logs that the client holds too much memory, and closes the connection at once."""
        self._env.stats.evicted_clients += 1
        self._listener.limiter.on_refused(
            self.address, "", f"the client uses {self.held_bytes} bytes of the memory for requests"
        )
        self.abort()

    def abort(self) -> None:
        self._turn_requested = False  # A turn that raised has left it set.
        self.quitting = True
        self._hang_up()
        if self._transport is not None:
            self._transport.abort()
        elif not self.lost:
            self._unregister()
            self.request_turn()


class _ConnectionMemory:
    """Accounts for the memory of one connection, and reserves more for it while its user is short of memory."""

    def __init__(self, client: RedisClient, limiter: ClientLimiter) -> None:
        self.reservation: Reservation = limiter.new_reservation(client.connection.user)
        self.transferred_bytes = 0
        """The bytes received and written so far. They show whether the client makes progress under its reservation."""
        self.is_stalled = False
        """Whether no input has arrived since a reservation was revoked."""
        self.unsent_bytes = 0
        """The bytes in the transport's write buffer at the last `report`."""
        self._client = client
        self._limiter = limiter
        self._has_replied = False
        """Whether a reply was written under the reservation."""
        self._orphaned_bytes = 0
        """The bytes that running commands still hold after a disconnect. They count in the share `_orphans`."""
        self._orphans: Share | None = None

    def needs_reservation(self) -> bool:
        """Returns whether memory is short, and the connection has much input that only the node keeps from running."""
        connection = self._client.connection
        return (
            connection.unparsed_bytes() + self._client.transaction.held_bytes > SMALL_CALL_BYTES
            and (self.reservation.size > 0 or self._limiter.is_short(connection.user))
            and connection.writable
            and self._client.blocking is None
            and not (self.is_stalled or connection.quitting or connection.hung_up or connection.sign_in_deadline_ns)
        )

    def reserve_for_input(self) -> bool:
        """Returns whether there is memory to parse the input. If not, the connection gets a turn when there is."""
        return not self.needs_reservation() or self._reserve(0, headroom=RECEIVING_BYTES)

    def reserve_for_reply(self, size: int) -> bool:
        """Like `reserve_for_input`, for a reply of `size` bytes. A client that is behind with reading gets nothing."""
        replies = self._client.replies
        backlog = self._client.connection.buffered_bytes() + (replies.finished_bytes if replies.has_ready() else 0)
        return backlog <= PIPELINE_BYTES_MAX and self._reserve(size)

    def _reserve(self, size: int, *, headroom: int = 0) -> bool:
        """Returns whether the reservation covers what the connection holds and `size` more bytes. If it has to grow for
        that, it asks for `headroom` too.
        """
        connection = self._client.connection
        # The input of a client that does not read is no call in progress, and must not be overcommitted.
        size += (connection.unparsed_bytes() if connection.writable else 0) + connection.buffered_bytes()
        size += self._client.held_bytes + self._client.transaction.held_bytes
        return size <= self.reservation.size or self.reservation.grow(size + headroom, connection.request_turn)

    def keep_reservation(self, *, has_replied: bool) -> bool:
        """Passes the reservation on once its commands have ended and their replies have left. Returns whether it stays.
        `has_replied` says whether this turn has written a reply.
        """
        client, connection = self._client, self._client.connection
        self._has_replied = self.reservation.size > 0 and (self._has_replied or has_replied)
        is_done = self._has_replied and not client.transaction.open and connection.unparsed_bytes() < RECEIVING_BYTES
        is_idle = client.is_idle() and connection.writable
        if client.blocking is None and not (is_idle and (is_done or not self.needs_reservation())):
            return True
        self.reservation.release()
        self._has_replied = False
        connection.request_turn()
        return False

    def check_progress(self, now_ns: int, *, is_reading: bool) -> None:
        """Revokes the reservation if others wait for memory while the client neither sends nor reads."""
        if self.reservation.size:
            awaits_client = not self._client.connection.writable or (is_reading and self._client.is_idle())
            transferred = self.transferred_bytes - self._client.connection.buffered_bytes()
            self.is_stalled = self.reservation.maybe_revoke(now_ns, transferred, awaits_client=awaits_client)
            self._client.connection.request_turn()

    def report(self) -> None:
        """Reports the memory of the connection's buffers, commands and transaction to the `ClientLimiter`."""
        connection = self._client.connection
        self.unsent_bytes, held = connection.buffered_bytes(), connection.unparsed_bytes()
        if held > SMALL_CALL_BYTES and not (connection.sign_in_deadline_ns or connection.hung_up):
            # Backpressure begins only after one read. That counts a quarter, since the limit allows for the copies that
            # a running command needs.
            held -= min(held, READ_AHEAD_BYTES_MAX) * 3 // 4
        held += self.unsent_bytes + self._client.held_bytes + self._client.transaction.held_bytes
        if self.reservation.is_overcommitted():
            held -= min(held, self.reservation.size, 2 * self._limiter.limits.in_flight_bytes_max)
        self._limiter.charge(connection.user, held - connection.held_bytes)
        connection.held_bytes = held

    def report_after_disconnect(self) -> None:
        """Counts the commands that still run among the user's requests in flight, because the `ClientLimiter` forgets a
        connection when it is unregistered.
        """
        self._orphans = self._orphans or share_of(self._client.env.in_flight, self._client.connection.login)
        self._orphans.add(self._client.held_bytes - self._orphaned_bytes)
        self._orphaned_bytes = self._client.held_bytes


class ConnectionScheduler:
    """Calls `turn` of the connections that have work. They share a time budget, so that they do not stall the node."""

    def __init__(self, env: RedisEnv, direct_reads: DirectReads) -> None:
        self.env = env
        self.direct_reads = direct_reads
        self.budget: TimeBudget = TimeBudget(env.clock, env.settings.turn_ns)
        """The time that all connections together may use in one event-loop iteration."""
        self.ready: list[RedisConnection] = []
        """The connections that wait for their turn, in the order in which they are served."""
        self.is_node_removed = False
        self.namespaces_epoch = 0
        """The epoch of the list of namespaces when this event-loop iteration began."""
        self._anonymous = SharedBudget(env.clock, env.loop.call_soon, ANONYMOUS_BUDGET_NS)

    def add(self, connection: RedisConnection) -> None:
        """Schedules a call of `connection.turn`."""
        self.ready.append(connection)
        self.env.schedule()

    def add_anonymous(self, connection: RedisConnection) -> None:
        """Schedules a call of `connection.turn` for a client that has not signed in. Such clients share a separate time
        budget, and are served round-robin by IP address.
        """
        self._anonymous.defer(partial(self._serve_anonymous, connection), host_of(connection.address))

    def _serve_anonymous(self, connection: RedisConnection) -> None:
        self._serve(connection, self._begin_iteration())

    def _begin_iteration(self) -> int:
        """Prepares what the connections share, and returns the monotonic time."""
        env = self.env
        self.is_node_removed, self.namespaces_epoch = env.node.is_removed(), env.gateway.routes.namespaces_epoch()
        self.budget.restart()
        return env.clock.monotonic_ns()

    def has_work(self) -> bool:
        """Returns whether `turn` has left something for the next iteration."""
        return bool(self.ready) or bool(self.direct_reads.ready)

    def turn(self) -> None:
        """Serves the waiting connections until `budget` is spent. The rest are first in the next iteration."""
        self.direct_reads.turn()
        if not self.ready:
            return
        now_ns = self._begin_iteration()
        ready, self.ready = self.ready, []
        for position, connection in enumerate(ready):
            if position and self.budget.spent():
                self.ready = ready[position:] + self.ready
                break
            self._serve(connection, now_ns)

    def _serve(self, connection: RedisConnection, now_ns: int) -> None:
        """Gives `connection` its turn, and aborts it if that raises."""
        self.env.gateway.authorizer.check_hold()
        try:
            connection.turn(now_ns)
        except Exception as error:  # noqa: BLE001 - the supervisor of connections: a bug ends only its own
            self.env.on_bug(error)
            connection.abort()
