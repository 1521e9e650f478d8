"""One connection to a Redis port: it reads commands, writes replies, accounts for their memory, and closes the socket.

Rules of this file:
- Clients resend the commands that a closed connection left without reply. So a connection that closes gracefully first
  replies to everything that it has received.
- Complete commands that have arrived are run even if the client has disconnected. The connection counts against the
  limits of its listener until the last of them has started. Those behind a blocking or stalled one are dropped instead.
- A blocked client's socket is always read, because its end may come behind any amount of further commands.
- Many clients send a whole pipeline before they read. While a client reads no replies, its commands are received but
  not started. `ClientLimiter` evicts the client if they take too much memory.
- While its user is short of memory, a connection needs a `Reservation` for much input or a large reply. Meanwhile the
  input waits in TCP.
- A node that was removed from its cluster starts no command, and closes the connection. An error reply would keep the
  client from reconnecting to a member. The Sentinel port does the same while the node cannot check logins.
- Clients send a MULTI again if its EXEC is silent for some seconds. So the last QUEUED replies to a large, pipelined
  MULTI are held back, and trickle out while the EXEC runs.
- An idle connection stays open, because pools keep theirs for hours. TCP keepalive detects clients that have vanished.
- While access control is on, a connection that has not signed in gets little time and memory. It is among
  `ClientLimiter.anonymous`, so it is closed first when connections or memory run out.
"""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftcache.auth.authorizer import TableState
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import RaftCacheError
from raftcache.flow_control.reservations import SMALL_CALL_BYTES, Reservation
from raftcache.flow_control.shares import Share
from raftcache.flow_control.time_budget import ANONYMOUS_BUDGET_NS, SharedBudget, TimeBudget
from raftcache.gateway.gateway import share_of
from raftcache.gateway.listener import KEEPALIVE_TIME_MS, KEEPALIVE_TIMEOUT_MS, ClientListener
from raftcache.gateway.redis.dispatch.client import PIPELINE_BYTES_MAX, RedisClient
from raftcache.gateway.redis.state.client_socket import ClientSocket
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.net.addresses import format_address, host_of
from raftcache.redis.protocol.parser import RespParser
from raftcache.redis.protocol.replies import QUEUED, CommandError, encode
from raftcache.redis.runtime.pacing import COMMANDS_PER_CLOCK_READ

READ_AHEAD_BYTES_MAX: Final = 256 << 10
"""The maximum bytes that a connection reads ahead while its earlier commands run. Further input waits in the socket."""
RECEIVING_BYTES: Final = 1 << 20
"""The memory that is reserved at a time for a command that is still arriving."""
TURN_BYTES_MAX: Final = 256 << 10
"""The maximum bytes of input that one connection parses in one event-loop iteration."""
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
"""A MULTI with this many commands is large. As many QUEUED replies are held back, which last for four minutes."""
KEEPALIVE_PROBES: Final = 4
TCP_ESTABLISHED: Final = b"\x01"
LAST_READS_MAX: Final = 128
"""The maximum number of reads that drain a failed socket. At `READ_AHEAD_BYTES_MAX` each they cover 32 MiB, the largest
receive buffer that Linux has by default.
"""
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
        self._orphaned_bytes = 0
        """The bytes that running commands still hold after a disconnect. They count in the share `_orphans`."""
        self._orphans: Share | None = None
        self._unsent_bytes = 0
        """The bytes in the transport's write buffer when the connection last reported its memory."""
        self._scheduler = scheduler
        self._env = scheduler.env
        self._listener = listener
        self._tls = False
        self._parser = RespParser(self._env.limiter.limits.redis_call_bytes_max)
        self._turn_requested = False
        self._reservation: Reservation = listener.limiter.new_reservation(self.user)
        self._has_replied = False
        """Whether a reply was written under the reservation."""
        self._is_stalled = False
        """Whether no input has arrived since a reservation was revoked."""
        self._transferred_bytes = 0
        self._held_back = 0
        """The number of QUEUED replies that are ready and not written yet."""
        self._reading = True
        self._writable = True
        self._draining_since_ns = 0
        """The time at which `close_gracefully` was first called, or 0."""
        self._eof_received = False
        """Whether the client has closed its sending side."""
        self._quitting = False
        """Whether the connection accepts no further command."""
        self._closed_ns = 0
        """The time at which the last reply was written and the closing of the socket began, or 0."""
        self._sign_in_deadline_ns = 0
        """The time at which the connection is closed unless its client has signed in, or 0 if it need not sign in."""
        self._unauthenticated_reply_bytes = 0
        """The bytes of replies written while the client is not signed in. `_require_sign_in` resets the count."""
        self.client: RedisClient = new_client(self)

    def unparsed_bytes(self) -> int:
        return self._parser.held_bytes()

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
        self._transport, self._tls = transport, transport.get_extra_info("ssl_object") is not None
        self.certificate_names = self._listener.certificate_names(transport)
        self.client.access.sign_out()
        self.client.services.connected[self.client.id] = self.client
        if not (self.client.access.signed_in or self._quitting):
            self._require_sign_in(self.opened_ns)
        elif self.certificate_names:
            self.request_turn()  # It counts the connection for the certificate's user.
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_TIME_MS // 1000)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_TIMEOUT_MS // 1000 // KEEPALIVE_PROBES)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)

    def data_received(self, data: bytes) -> None:
        """Buffers `data` for the next `turn`. A connection that is closing discards it."""
        self._env.stats.input_bytes += len(data)
        self._transferred_bytes += len(data)
        if not self._quitting:
            self._parser.feed(data)
            self.request_turn()
            self._is_stalled = False
            if self._parser.waiting_bytes >= UNAUTHENTICATED_READ_AHEAD_BYTES_MAX:
                # In a flood, its turn may be many iterations away.
                self._report_memory()
                if self._sign_in_deadline_ns or self._needs_reservation():
                    self._reading = False
                    self._transport.pause_reading()
        elif self._closed_ns:
            self.active_ns = self._listener.limiter.clock.monotonic_ns()

    def eof_received(self) -> bool:
        """Returns True to keep the socket open for the outstanding replies."""
        self._eof_received = True
        self._hang_up()
        self.request_turn()
        # TLS has no half-closed connections.
        return self.is_open() and not self._tls

    def pause_writing(self) -> None:
        """Stops starting the client's commands, because the socket's write buffer is full of unread replies."""
        self._writable = False

    def resume_writing(self) -> None:
        """Starts the client's commands again, because the socket's write buffer has space for replies."""
        self._writable = True
        self.request_turn()

    def connection_lost(self, exc: Exception | None) -> None:
        """Handles the closing of the socket. Commands that were already received still run before the connection is
        unregistered, unless it was quitting anyway.
        """
        self._hang_up()
        transport, self._transport, self._writable = self._transport, None, True
        self.client.services.connected.pop(self.client.id, None)
        if transport is None or self._quitting:
            self._unregister()
        elif exc is not None and not self._tls:
            self._read_remaining_input(transport)
        self.request_turn()

    def _hang_up(self) -> None:
        self.hung_up = True
        self.client.interrupt_blocking()

    def _read_remaining_input(self, transport: Any) -> None:
        """Feeds the parser the bytes that the kernel received before the socket failed. This works because the
        transport closes the socket only after `connection_lost`.
        """
        with suppress(OSError):
            tcp = transport.get_extra_info("socket")
            for _ in range(0 if tcp is None else LAST_READS_MAX):
                data = os.read(tcp.fileno(), READ_AHEAD_BYTES_MAX)
                if not data:
                    break
                self._parser.feed(data)

    def _unregister(self) -> None:
        """Drops the unparsed input, and removes the connection from its listener. A second call does nothing."""
        if not self.lost:
            self._parser, self._quitting, self.lost = (
                RespParser(self._env.limiter.limits.redis_call_bytes_max),
                True,
                True,
            )
            self._listener.unregister(self)
            self._reservation.release()
            self.client.access.abandon_sign_in()

    # --- The turn -----------------------------------------------------------------------------------------------------

    def request_turn(self) -> None:
        if not self._turn_requested:
            self._turn_requested = True
            if self._sign_in_deadline_ns:
                self._scheduler.add_anonymous(self)
            else:
                self._scheduler.add(self)

    def turn(self, now_ns: int) -> None:
        """Starts received commands, writes ready replies, applies flow control, and closes the socket when due."""
        client, transport = self.client, self._transport
        gone = transport is None or transport.is_closing()
        waits = self._needs_reservation() and not self._reserve(0, headroom=RECEIVING_BYTES)
        client.resume_waiting()
        starved = not waits and self._start_commands(now_ns)
        client.resume_waiting()
        releases = bool(client.withheld) and client.access.is_current()
        if releases:
            client.release_withheld()
        if client.tracking is not None and not gone:
            client.tracking.send_invalidations(now_ns)
            gone = transport.is_closing()
        replies = client.take_replies(now_ns)
        self._turn_requested = False
        # The commands that the next turn parses join the same request.
        has_more = not (starved or waits) and self._writable and client.is_ready()
        if not has_more:
            client.slot_queues.release(
                is_backed_up=client.replies.finished_bytes > PIPELINE_BYTES_MAX or not self._writable
            )
        if has_more or releases or client.replies.has_ready():
            self.request_turn()
        if gone and starved:
            client.stop_tracking()
            if transport is None:
                self._unregister()
            client.unsubscribe_all()
            self._orphans = self._orphans or share_of(self._env.gateway.in_flight, self.login)
            self._orphans.add(client.held_bytes - self._orphaned_bytes)
            self._orphaned_bytes = client.held_bytes
            return
        if self._held_back or len(client.transaction.queued) >= LARGE_MULTI_COMMANDS:
            replies = self._hold_back(replies, is_busy=not (starved and client.is_idle()))
        if replies and not gone and not self._closed_ns:
            self._write(replies)
        reading = starved or self._parser.waiting_bytes < READ_AHEAD_BYTES_MAX
        if self._reservation.size or self._reservation.wanted:
            self._has_replied = self._reservation.size > 0 and (self._has_replied or bool(replies))
            reading = self._keep_reservation() and starved and client.is_idle()
        reading = reading or not self._writable or client.blocking is not None
        if self._sign_in_deadline_ns:
            reading = starved or self._parser.waiting_bytes < UNAUTHENTICATED_READ_AHEAD_BYTES_MAX
            self._unauthenticated_reply_bytes += len(replies)
            if self._unauthenticated_reply_bytes > UNAUTHENTICATED_REPLY_BYTES_MAX:
                self._abort_unauthenticated("it keeps sending commands")
                return
        if reading != self._reading and not (self._eof_received or gone):
            self._reading = reading
            (transport.resume_reading if reading else transport.pause_reading)()
        self._report_memory()
        if starved and (self._eof_received or self._quitting or self._is_drained()) and client.is_idle():
            self._close(now_ns)

    def _hold_back(self, replies: bytes, *, is_busy: bool) -> bytes:
        """Returns what to write now of the replies that were held back and the new `replies`."""
        count = len(replies) // len(QUEUED)
        if is_busy and replies.count(QUEUED) * len(QUEUED) == len(replies):
            count += self._held_back
            self._held_back = min(count, LARGE_MULTI_COMMANDS)
            return QUEUED * (count - self._held_back)
        count, self._held_back = self._held_back, 0
        return QUEUED * count + replies

    def _write(self, replies: bytes) -> None:
        self._transport.write(replies)
        self._env.stats.output_bytes += len(replies)
        self._transferred_bytes += len(replies)

    def _is_drained(self) -> bool:
        """Returns whether a requested graceful close may happen now. It returns False while a WATCH is active, because
        a client that reconnects automatically would continue without the watch.
        """
        return self._draining_since_ns != 0 and not (self._parser.held_bytes() or self.client.transaction.is_pending())

    def _start_commands(self, now_ns: int) -> bool:
        """Starts as many commands as one event-loop iteration allows. Returns True if there is nothing more to start,
        because the input holds no complete command or the connection is quitting.
        """
        if self._scheduler.is_node_removed or self.client.has_given_up():
            self._quitting = True
        parser, client = self._parser, self.client
        if client.mode == "sentinel" and self._env.gateway.authorizer.state is not TableState.CURRENT:
            self._quitting = True
        client.note_namespaces_epoch(self._scheduler.namespaces_epoch)
        left_bytes_min = parser.waiting_bytes - TURN_BYTES_MAX
        for count in range(UNAUTHENTICATED_TURN_COMMANDS_MAX if self._sign_in_deadline_ns else TURN_COMMANDS_MAX):
            if self._quitting:
                return True
            if not client.access.is_current():
                if self._refresh_access(now_ns):
                    continue
                break
            if not (self._writable and client.is_ready()) or parser.waiting_bytes < left_bytes_min:
                break
            try:
                arguments = parser.next()
            except CommandError as error:
                self._quit_with(error)
                return True
            if arguments is None:
                return True
            if arguments:
                self.active_ns = now_ns
                if parser.has_input():
                    client.slot_queues.hold()
                is_cheap = client.start_command(arguments, now_ns).is_cheap and len(arguments) <= 3
                if is_cheap and (count + 1) % COMMANDS_PER_CLOCK_READ:
                    continue
            if self._scheduler.budget.spent():
                break
        return False

    def _refresh_access(self, now_ns: int) -> bool:
        """Checks the client's credentials again, and applies or lifts the limits for a client that has not signed in.
        Returns False if the connection must wait for the check of its password.
        """
        if not self.client.refresh_access():
            return False
        must_sign_in = self._parser.unauthenticated = not self.client.access.signed_in
        limiter = self._listener.limiter
        user = limiter.shares_of(self.login.permissions)
        if (user is not self.user or (self._sign_in_deadline_ns and not must_sign_in)) and limiter.assign(self, user):
            self._reservation.release()
            self._reservation = limiter.new_reservation(user)
            self._sign_in_deadline_ns = self._sign_in_deadline_ns if must_sign_in else 0
        if must_sign_in and not self._sign_in_deadline_ns:
            self._require_sign_in(now_ns)
        return True

    def _require_sign_in(self, now_ns: int) -> None:
        self._sign_in_deadline_ns, self._unauthenticated_reply_bytes = now_ns + SIGN_IN_TIMEOUT_NS, 0
        self._listener.limiter.anonymous.add(self, host_of(self.address))

    # --- Memory -------------------------------------------------------------------------------------------------------

    def is_throttled(self) -> bool:
        return not self._reservation.size and self._listener.limiter.is_short(self.user)

    def reserve_for_reply(self, size: int) -> bool:
        if self.lost or self._listener.limiter.try_charge(self, size):
            return True
        backlog = self.buffered_bytes() + (self.client.replies.finished_bytes if self.client.replies.has_ready() else 0)
        return backlog <= PIPELINE_BYTES_MAX and self._reserve(size)

    def _needs_reservation(self) -> bool:
        """Returns whether memory is short, and the connection has much input that only the node keeps from running."""
        return (
            self._parser.held_bytes() + self.client.transaction.held_bytes > SMALL_CALL_BYTES
            and (self._reservation.size > 0 or self._listener.limiter.is_short(self.user))
            and self._writable
            and self.client.blocking is None
            and not (self._is_stalled or self._quitting or self.hung_up or self._sign_in_deadline_ns)
        )

    def _reserve(self, size: int, *, headroom: int = 0) -> bool:
        """Returns whether the reservation covers what the connection holds and `size` more bytes. If it has to grow for
        that, it asks for `headroom` too.
        """
        # The input of a client that does not read is no call in progress, and must not hide in the overdraft.
        size += (self._parser.held_bytes() if self._writable else 0) + self.buffered_bytes()
        size += self.client.held_bytes + self.client.transaction.held_bytes
        return size <= self._reservation.size or self._reservation.grow(size + headroom, self.request_turn)

    def _keep_reservation(self) -> bool:
        """Passes the reservation on once its commands have ended and their replies have left. Returns whether it stays."""
        client = self.client
        is_done = self._has_replied and not client.transaction.open and self._parser.held_bytes() < RECEIVING_BYTES
        is_idle = client.is_idle() and self._writable
        if client.blocking is None and not (is_idle and (is_done or not self._needs_reservation())):
            return True
        self._reservation.release()
        self._has_replied = False
        self.request_turn()
        return False

    def _report_memory(self) -> None:
        """Reports the memory of this connection's buffers, commands and transaction to the `ClientLimiter`."""
        self._unsent_bytes = self.buffered_bytes()
        held = self._parser.held_bytes()
        if held > SMALL_CALL_BYTES and not (self._sign_in_deadline_ns or self.hung_up):
            # Backpressure begins only after one read. That counts a quarter, since the limit allows for the copies that
            # a running command needs.
            held -= min(held, READ_AHEAD_BYTES_MAX) * 3 // 4
        held += self._unsent_bytes + self.client.held_bytes + self.client.transaction.held_bytes
        limiter = self._listener.limiter
        if self._reservation.is_overdraft():
            held -= min(held, self._reservation.size, 2 * limiter.limits.in_flight_bytes_max)
        limiter.charge(self.user, held - self.held_bytes)
        self.held_bytes = held

    # --- The end; see `ServedConnection` ------------------------------------------------------------------------------

    def quit(self) -> None:
        self._quitting = True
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
            self._quitting = True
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
        if self._reservation.size:
            awaits_client = not self._writable or (self._reading and self.client.is_idle())
            transferred = self._transferred_bytes - self.buffered_bytes()
            self._is_stalled = self._reservation.maybe_revoke(now_ns, transferred, awaits_client=awaits_client)
            self.request_turn()
        if self._closed_ns and now_ns - self._closed_ns > KEEPALIVE_TIMEOUT_MS * NS_PER_MS:
            self.abort()
        elif self._sign_in_deadline_ns and now_ns > self._sign_in_deadline_ns:
            self._abort_unauthenticated(f"it has had {SIGN_IN_TIMEOUT_NS // NS_PER_SECOND} s")
        elif self._listener.stopping and now_ns - self._draining_since_ns > DRAIN_TIMEOUT_NS:
            self.quit()
        elif self._closed_ns or self._unsent_bytes or (self.held_bytes and self.client.blocking is None):
            # The transport does not say when its buffer has drained.
            self.request_turn()
            if not (self._reading or self.hung_up) and self.is_open():
                # Nor does it notice a hang-up behind input that it has not read.
                tcp = self._transport.get_extra_info("socket")
                if tcp is not None and tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != TCP_ESTABLISHED:
                    self._hang_up()

    def _abort_unauthenticated(self, reason: str) -> None:
        self._listener.limiter.on_refused(self.address, "", f"the Redis client has not signed in, and {reason}")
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
            self.address, "", f"the client holds {self.held_bytes} bytes of the memory for requests"
        )
        self.abort()

    def abort(self) -> None:
        self._turn_requested = False  # A turn that raised has left it set.
        self._quitting = True
        self._hang_up()
        if self._transport is not None:
            self._transport.abort()
        elif not self.lost:
            self._unregister()
            self.request_turn()


class ConnectionScheduler:
    """Calls `turn` of the connections that have work. They share a time budget, so that they do not stall the node."""

    def __init__(self, env: RedisEnv) -> None:
        self.env = env
        self.budget: TimeBudget = TimeBudget(env.gateway.clock, env.settings.turn_ns)
        """The time that all connections together may use in one event-loop iteration."""
        self.ready: list[RedisConnection] = []
        """The connections that wait for their turn, in the order in which they are served."""
        self.is_node_removed = False
        self.namespaces_epoch = 0
        """The epoch of the list of namespaces when this event-loop iteration began."""
        self._anonymous = SharedBudget(env.gateway.clock, env.loop.call_soon, ANONYMOUS_BUDGET_NS)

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
        return env.gateway.clock.monotonic_ns()

    def turn(self) -> None:
        """Serves the waiting connections until `budget` is spent. The rest are first in the next iteration."""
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
            self.env.limiter.on_bug(error)
            connection.abort()
