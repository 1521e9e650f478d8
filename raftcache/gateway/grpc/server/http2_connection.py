"""One client connection of the HTTP/2 gRPC server. It turns received bytes into calls, and decides when to close.

    data_received ─► Http2ServerConnection.receive ─► events ─► calls ─► the server's call queue
    transport ◄── Http2Socket.flush ◄── sender.out ◄── responses

The problem
-----------
Every Get and Put passes through here, so a call must cost little. The connection also shares one event loop with all
other clients and with Raft's heartbeats, and its client is not trusted. The client may send faster than the node can
parse, never read its responses, or never sign in. Finally, connections are closed in normal operation, when the node
stops or they reach their maximum age, and no client should lose the response to a write because of that.

The design
----------
The connection is an asyncio protocol, whose callbacks drive a state machine without I/O (`raftcache.net.http2`). Each
new stream gets a call object (`http2_calls`). Calls append their frames to a buffer, and `Http2Socket.flush` writes
that after a whole read or a whole list of responses, so many calls share one system call.

- *Time.* Received bytes are parsed in slices, within a time budget that all connections share. When the budget is
  spent, the rest waits for a later iteration of the event loop. Nothing more is read in the meantime, so the backlog
  stays in the kernel and TCP slows the client down.
- *Back-pressure.* Nothing is read while the transport's write buffer is full, because more requests would only produce
  more responses that cannot leave.
- *Memory.* A stream may send `STREAM_WINDOW` bytes without asking, and a larger message needs a reservation first.
  Once more than `UNSENT_BYTES_MAX` of responses are unread, further ones are replaced by errors. Each flush reports the
  total to the `ClientLimiter`, which closes the largest connections of a user who holds too much.
- *Signing in.* A call is signed in by its headers, so a client without valid credentials is rejected before its request
  is buffered. If access control is on, a connection is *anonymous* until one of its calls has signed in. Anonymous
  connections have a separate and smaller time budget. Their open calls and write buffers count as memory too, and they
  are closed first when the node reaches a limit.
- *Timeouts.* The listener calls `check_timeouts` four times a second, so the deadline of a call needs no timer.

Rejected alternatives
---------------------
- *grpcio's server, with a coroutine for each call.* A Get takes 30 to 40 times as much CPU time through grpcio as
  through this server, and grpclib is no cheaper. It remains available as `grpcio_server`.
- *A library for HTTP/2 alone.* For the framing of one call, h2 needs about 90 times as much CPU time as this code, jh2
  65 times, and ngh2, which is an alpha release, three to four times.
- *A time budget for each connection.* An iteration would then take longer with every busy connection, and delay the
  heartbeats.
- *Pausing reads whenever responses are waiting.* If they wait for a flow-control window, only the client's
  WINDOW_UPDATE can release them, and it would never be read. So only a full write buffer counts as back-pressure.
- *Serving anonymous and signed-in connections alike, in order of arrival.* A flood without credentials could then use
  up the time, memory and connections that the real users need.
- *Closing the socket after the last response.* A client may still send a PING or a WINDOW_UPDATE. TCP then resets the
  connection, and discards the responses that the client has not read yet. So the server closes only its sending side.

An example
----------
The node stops while a client is writing.

1. One read brings two Puts, on streams 1 and 3. Each becomes a `UnaryCall`, and both go to the service in one list.
2. The listener calls `close_gracefully`, which sends a first GOAWAY and a PING. This GOAWAY only asks the client to open
   no more streams, because the server cannot know which ones are already on their way (RFC 9113 §6.8).
3. A third Put arrives on stream 5, which the client sent before it saw the GOAWAY. It is accepted.
4. The client acknowledges the PING, which proves that it has seen the GOAWAY. The server sends the final GOAWAY, which
   names stream 5 as the last. Without an acknowledgement, it would do that after `GOAWAY_TIMEOUT_NS`. It ignores later
   streams, and the client knows that it can safely repeat them on another node.
5. The Puts are committed. The flush that writes the last response also closes the sending side, unless the connection
   uses TLS, which cannot do that.
6. The client reads its responses and closes the connection. Until then its input is discarded. If it takes longer than
   `LINGER_NS` or the listener's grace period, the connection is aborted.
"""

import asyncio
import ssl
from functools import partial
from typing import Final, assert_never

from raftcache.auth.login import Login
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import Overloaded, RaftCacheError
from raftcache.gateway.grpc.server.handlers import ErrorStatus, stopping_error
from raftcache.gateway.grpc.server.http2_calls import (
    AwaitedCall,
    CallTarget,
    Http2Call,
    MethodRoute,
    ParkedCall,
    RefusedCall,
    StreamCall,
    UnaryCall,
)
from raftcache.gateway.grpc.server.http2_socket import Http2Env, Http2Socket
from raftcache.gateway.grpc.server.sign_in import LoginCache
from raftcache.gateway.listener import KEEPALIVE_TIME_MS, KEEPALIVE_TIMEOUT_MS, ClientListener, UserShares
from raftcache.net.addresses import format_address, host_of
from raftcache.net.http2 import grpc_wire
from raftcache.net.http2.errors import ENHANCE_YOUR_CALM
from raftcache.net.http2.stream import (
    ConnectionEnded,
    DataReceived,
    GoawayReceived,
    HeadersReceived,
    Http2Event,
    Http2Stream,
    PingAcknowledged,
    StreamRefused,
    StreamReset,
    TrailersReceived,
)

SLICE_BYTES: Final = 32 << 10
"""The bytes that are parsed between two checks of the time budget: a thousand small calls, or eight compressed messages
of the largest size."""
ANONYMOUS_SLICE_BYTES: Final = 1 << 10
"""Replaces `SLICE_BYTES` until a connection has signed in. It is enough for the headers of such a call."""
WRITE_BUFFER_BYTES: Final = 256 << 10
"""The transport signals back-pressure at this size, which is a few milliseconds of a gigabit link."""
HOUSEKEEPING_NS: Final = 1 * NS_PER_SECOND
"""The interval between two checks of a connection's keepalive, preface and shutdown timeouts."""
PREFACE_TIMEOUT_NS: Final = 10 * NS_PER_SECOND
"""The time within which a new client must send the HTTP/2 preface and its first SETTINGS."""
GOAWAY_TIMEOUT_NS: Final = 1 * NS_PER_SECOND
"""How long a client may take to acknowledge the first GOAWAY before the final one is sent, or to close the connection
after a GOAWAY with an error.
"""
LINGER_NS: Final = 30 * NS_PER_SECOND
"""How long a client may take to read its last responses on a connection that is closing."""
SILENCE_NS_MAX: Final = 120 * NS_PER_SECOND
"""A connection is closed unread after this long without input. Keepalive prevents that unless the node was paused. Its
socket may then hold a write that the client has repeated elsewhere, and whose idempotency key has expired since.
"""
LOGINS_MAX: Final = 32
"""How many different credentials are remembered per connection. A proxy may send the calls of many users over one."""
SIGN_IN_TIMEOUT_NS: Final = 10 * NS_PER_SECOND
"""How long a connection may stay open without signing in. It is then closed gracefully, and a gRPC client reconnects
for its next call. A connection that watches the node's health is exempt.
"""
ANONYMOUS_STREAMS_MAX: Final = 16
"""How many health watches one connection may have open without signing in. A load balancer needs one."""
_UNKNOWN_ROUTE: Final = MethodRoute("unknown")
_KEEPALIVE_PING: Final = b"alive?  "
_GOAWAY_PING: Final = b"goaway  "
_NOT_REDIS: Final = (
    b"-ERR this is raftcache's gRPC port; Redis clients connect to listen.redis (raftcache dev --redis opens it)\r\n"
)


class GrpcConnection(asyncio.Protocol):
    """One client's HTTP/2 connection. It turns received bytes into gRPC calls, and writes their responses."""

    def __init__(self, env: Http2Env, routes: dict[str, MethodRoute], listener: ClientListener) -> None:
        self._env = env
        self._routes = routes
        self._listener = listener
        self.opened_ns = env.clients.clock.monotonic_ns()
        self.socket = Http2Socket(env, self.opened_ns)
        self.address = "?"
        self.login: Login | None = None
        """The credentials of the latest call on this connection, or None before the first."""
        self._logins = LoginCache(env.gate.authorizer, LOGINS_MAX)
        self._parked: dict[Login, dict[ParkedCall, None]] = {}
        """For each login whose password is being checked, the calls that wait for the result, oldest first."""
        self._limit_error: RaftCacheError | None = None
        """The error that all calls get if this connection exceeds the connection limit, or None. Such a connection
        stays open for a moment: if it closed at once, gRPC clients would assume a restart and reconnect without
        backoff.
        """
        self._certificate_names: tuple[str, ...] = ()
        """The names under which the client's verified certificate may sign in."""
        self._received_any = False
        """Whether the client has sent anything. The server's SETTINGS wait for that, so that a Redis client on the
        wrong port gets a readable error.
        """
        self._checked_ns = 0
        self._moved = 0, 0
        """The bytes in the buffers at the last check of timeouts, and when that number last changed."""
        self._ping_sent_ns = 0
        self._idle_at_goaway = False
        """Whether no call was open when the node sent GOAWAY."""
        self._goaway_ns = 0
        """When the server sent its first GOAWAY, or 0 if it has not."""
        self._ended_ns = 0
        """When the connection was ended because the client broke the protocol or a limit, or 0."""

    # --- The socket's memory account, which the `ClientLimiter` reads and changes -------------------------------------

    @property
    def user(self) -> UserShares:
        return self.socket.user

    @user.setter
    def user(self, user: UserShares) -> None:
        self.socket.user = user

    @property
    def held_bytes(self) -> int:
        return self.socket.held_bytes

    @held_bytes.setter
    def held_bytes(self, held_bytes: int) -> None:
        self.socket.held_bytes = held_bytes

    # --- The transport ------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Registers the connection, or aborts it if the listener refuses it or TLS has not negotiated HTTP/2."""
        assert isinstance(transport, asyncio.Transport) or hasattr(transport, "write"), transport
        self.socket.transport = transport  # type: ignore[assignment] # uvloop's transports are no subclass of asyncio's
        peer = transport.get_extra_info("peername")
        if isinstance(peer, tuple):  # a socket that is gone has none
            self.address = format_address(peer[:2])
        tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        # RFC 9113 §3.3: with TLS, both sides have agreed on h2.
        agreed = tls is None or tls.selected_alpn_protocol() == "h2"
        if not agreed or not self._listener.register(self, transport.get_extra_info("socket").fileno()):
            self.socket.transport = None
            transport.abort()  # type: ignore[attr-defined]
            return
        transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)  # type: ignore[attr-defined]
        self._certificate_names = self._listener.certificate_names(transport)
        clients, login = self._env.clients, self._login_of(b"")
        self.socket.anonymous = not self._env.gate.authorizer.is_signed_in(login)
        if self._limit_error is None:
            clients.anonymous.add(self, host_of(self.address))
            if not self.socket.anonymous:
                clients.assign(self, clients.shares_of(login.permissions))

    def data_received(self, data: bytes) -> None:
        """Parses HTTP/2. A Redis client on this port gets a Redis error that explains its mistake."""
        if self._ended_ns:
            return
        before_ns, self.socket.now_ns = self.socket.now_ns, self._env.clients.clock.monotonic_ns()
        if self.socket.now_ns - before_ns > SILENCE_NS_MAX:
            self._ended_ns = self.socket.now_ns
            self.abort()
            return
        if self.socket.half_closed_ns:
            return
        if not self._received_any and self.socket.transport is not None and data.startswith((b"*", b"PING")):
            self.socket.transport.write(_NOT_REDIS)
            self._ended_ns = self.socket.now_ns
            self.socket.half_close(self.socket.transport)
            return
        self._received_any = True
        self._ping_sent_ns = 0
        if self.socket.unparsed:
            # A transport with TLS may hand on what it had decrypted before it was paused.
            self.socket.unparsed += data
            self.socket.flush()
        else:
            self._parse(data)

    def _parse(self, data: bytes) -> None:
        """Parses `data` in slices. If the time budget is spent, it pauses reading and defers the rest."""
        at = 0
        while at < len(data):
            budget = self.socket.budget()
            if budget.spent() and self.socket.transport is not None:
                self.socket.unparsed = data[at:]
                self.socket.transport.pause_reading()
                budget.defer(self._parse_deferred, host_of(self.address) if self.socket.anonymous else "")
                break
            end = at + (ANONYMOUS_SLICE_BYTES if self.socket.anonymous else SLICE_BYTES)
            piece = memoryview(data)[at:end] if at else data[:end]
            self._on_events(self.socket.http2.receive(piece, self.socket.now_ns))
            at = end
        self.socket.flush()

    def _parse_deferred(self) -> None:
        data, self.socket.unparsed = self.socket.unparsed, b""
        is_open = self.socket.transport is not None and not (self._ended_ns or self.socket.half_closed_ns)
        self._parse(data if is_open else b"")
        self._resume_reading()

    def _resume_reading(self) -> None:
        if self.socket.transport is not None and self.socket.http2.sender.writable and not self.socket.unparsed:
            self.socket.transport.resume_reading()

    def pause_writing(self) -> None:
        """Stops sending and reading, because the write buffer is full. An anonymous connection is aborted."""
        if self.socket.anonymous:
            asyncio.get_running_loop().call_soon(self.abort)
        self.socket.http2.sender.set_writable(False)
        if self.socket.transport is not None:
            self.socket.transport.pause_reading()

    def resume_writing(self) -> None:
        self.socket.http2.sender.set_writable(True)
        self._resume_reading()
        self.socket.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self.socket.transport, self.socket.unparsed = None, b""
        self._on_events(self.socket.http2.end(0, ""))
        for stream in list(self.socket.reservations):
            self.socket.release_reservation(stream)
        self._listener.unregister(self)

    # --- Events -------------------------------------------------------------------------------------------------------

    def _on_events(self, events: list[Http2Event]) -> None:
        """Passes HTTP/2 events to their calls, and advances a shutdown of the connection."""
        for event in events:
            match event:
                case HeadersReceived():
                    self._on_headers(event)
                case DataReceived():
                    call = event.stream.call
                    if call is not None and not event.stream.local_ended:
                        call.on_data(event.data, event.ended)
                case StreamReset():
                    if event.stream.call is not None:
                        event.stream.call.on_reset()
                case PingAcknowledged():
                    if event.data == _GOAWAY_PING:
                        self._accept_no_more()
                case ConnectionEnded():
                    self.socket.accepting = False
                    self._ended_ns = self.socket.now_ns
                case TrailersReceived() | StreamRefused() | GoawayReceived():
                    raise AssertionError(f"{type(event).__name__} is for clients")
                case _:
                    assert_never(event)

    def _on_headers(self, event: HeadersReceived) -> None:
        """Starts the call of a new stream, or makes it wait if the client's password must be checked first."""
        headers, stream = event.headers, event.stream
        if stream.local_ended:
            return  # a later frame of the same read has reset it
        target: CallTarget | None = headers.parsed
        if target is None or not self._env.gate.authorizer.is_reusable(target.login):
            head = grpc_wire.parse_request_head(headers)
            route = self._routes.get(head.method, _UNKNOWN_ROUTE)
            target = CallTarget(head, route, self._login_of(head.authorization))
            headers.parsed = target
        login = target.login
        self.login = login
        if target.head.http_status != b"200":
            self.socket.http2.sender.send_headers(stream, ((b":status", target.head.http_status),), end=True)
        elif (self._env.gate.authorizer.is_ready(login) and not (self._parked and login in self._parked)) or (
            target.route.is_open or self._limit_error is not None
        ):
            self._start_call(stream, target, self.socket.now_ns, event.data, event.ended)
        else:
            self._park(event, target)

    def _start_call(self, stream: Http2Stream, target: CallTarget, started_ns: int, data: bytes, ended: bool) -> None:
        """Creates the call for a stream, and passes it the request bytes that have arrived so far."""
        error_status = self._refusal(target)
        call: Http2Call
        if error_status is not None:
            call = RefusedCall(self.socket, stream, target, error_status)
        elif target.route.service is not None:
            call = UnaryCall(self.socket, stream, target, started_ns)
        elif target.route.awaited is not None:
            call = AwaitedCall(self.socket, stream, target, started_ns)
        else:
            call = StreamCall(self.socket, stream, target, started_ns)
        stream.call = call
        if isinstance(call, StreamCall):
            call.open()
        if data or ended or error_status is not None:
            call.on_data(data, ended)

    def _refusal(self, target: CallTarget) -> ErrorStatus | None:
        """Returns the status with which a new call is refused before its request is read, or None to accept it."""
        env, head, route, login = self._env, target.head, target.route, target.login
        signed_in = env.gate.authorizer.is_signed_in(login)
        user = env.clients.shares_of(login.permissions)
        is_new = self.socket.anonymous or (self.socket.user is env.clients.nobody and user is not self.socket.user)
        if signed_in and is_new and self._limit_error is None and env.clients.assign(self, user):
            self.socket.anonymous = False
        if head.error is not None:
            return head.error
        if self._limit_error is not None:
            return env.gate.limit_status(login, self._limit_error)
        if route is _UNKNOWN_ROUTE:
            return ErrorStatus(grpc_wire.UNIMPLEMENTED, f"there is no method {head.method[:128]}")
        if not signed_in and not route.is_open:
            return env.gate.refusal(login, head.method)
        if route.stream_service is None:
            return None
        if not signed_in and self.socket.anonymous_streams >= ANONYMOUS_STREAMS_MAX:
            message = f"an unauthenticated connection may have at most {ANONYMOUS_STREAMS_MAX} open streams"
            return env.handlers.error_status(Overloaded(message))
        if signed_in and (overloaded := env.clients.call_refusal(user)) is not None:
            return env.handlers.error_status(overloaded)
        return env.handlers.error_status(stopping_error()) if self._listener.stopping else None

    # --- Signing in ---------------------------------------------------------------------------------------------------

    def _login_of(self, authorization: bytes) -> Login:
        return self._logins.login_of(self.address, authorization, self._certificate_names)

    def _park(self, event: HeadersReceived, target: CallTarget) -> None:
        """Makes a new call wait, behind earlier ones with the same credentials, until its password is checked."""
        is_first = target.login not in self._parked
        waiting = self._parked.setdefault(target.login, {})
        event.stream.call = parked = ParkedCall(self.socket, event.stream, target, waiting)
        waiting[parked] = None
        parked.on_data(event.data, event.ended)
        if is_first:
            self._env.gate.authorizer.when_ready(target.login, partial(self._unpark, target.login))

    def _unpark(self, login: Login) -> None:
        """Starts or refuses the calls that have waited for the password check of `login`, in order."""
        for parked in list(self._parked.pop(login)):
            parked.end()
            self._start_call(parked.stream, parked.target, parked.started_ns, bytes(parked.data), parked.ended)
        self.socket.schedule_flush()

    # --- Memory -------------------------------------------------------------------------------------------------------

    def _revoke_stalled_reservation(self, now_ns: int) -> None:
        """Revokes an overcommitted reservation if its client is too slow. If the whole connection stands still, it is evicted,
        because each of its waiting calls would hold the others up again.
        """
        buffered = self.socket.buffered_bytes + self.socket.http2.sender.unsent
        if self._moved[0] != buffered:
            self._moved = buffered, now_ns
        for stream, reservation in [each for each in self.socket.reservations.items() if each[1].is_overcommitted()]:
            call: Http2Call | None = stream.call
            if call is None:  # It has ended, and its response is on its way.
                transferred = reservation.size - sum([len(chunk) for chunk in stream.queue or ()])
            else:
                transferred = 0 if call.reader is None else call.reader.buffered
            if reservation.maybe_revoke(now_ns, transferred, awaits_client=call is None or not call.submitted):
                self.socket.schedule_flush()
                if now_ns - self._moved[1] > NS_PER_SECOND // 2:
                    self.evict()

    # --- Housekeeping -------------------------------------------------------------------------------------------------

    def refuse(self, error: RaftCacheError) -> None:
        """Fails all calls with `error`, and closes the connection after about a second."""
        self._limit_error = error

    def check_timeouts(self, now_ns: int) -> None:
        """Ends the calls whose deadline has passed, and once a second enforces the connection's own timeouts."""
        if self.socket.http2.streams:
            self._expire(now_ns)
            self._revoke_stalled_reservation(now_ns)
        elif self._ignores_goaway(now_ns):
            self._accept_no_more()
            self.socket.flush()
            self.abort()
        if now_ns - self._checked_ns < HOUSEKEEPING_NS or self.socket.transport is None:
            return
        self._checked_ns = now_ns
        self._check_connection_timeouts(now_ns)
        if self._goaway_ns and now_ns - self._goaway_ns > GOAWAY_TIMEOUT_NS:
            self._accept_no_more()
            self.socket.flush()

    def _check_connection_timeouts(self, now_ns: int) -> None:
        """Enforces the timeout of the phase that the connection is in: closing, refused, starting or established."""
        if self._ended_ns:
            if now_ns - self._ended_ns > GOAWAY_TIMEOUT_NS:
                self.abort()
        elif self.socket.half_closed_ns:
            if now_ns - self.socket.half_closed_ns > LINGER_NS:
                self.abort()
        elif self._limit_error is not None and now_ns - self.opened_ns > GOAWAY_TIMEOUT_NS:
            self._end("too many connections" if self.socket.anonymous else self._limit_error.message)
        elif not self.socket.http2.settings_received and now_ns - self.opened_ns > PREFACE_TIMEOUT_NS:
            self.abort()
        elif self._has_failed_to_sign_in(now_ns):
            self.close_gracefully(now_ns)
        else:
            self._keep_alive(now_ns)

    def _keep_alive(self, now_ns: int) -> None:
        """Pings a client that has been silent for long, and aborts the connection if the client stays silent."""
        if self._ping_sent_ns:
            if now_ns - self._ping_sent_ns > KEEPALIVE_TIMEOUT_MS * NS_PER_MS:
                self.abort()
        elif now_ns - self.socket.now_ns > KEEPALIVE_TIME_MS * NS_PER_MS:
            self._ping_sent_ns = now_ns
            self.socket.http2.ping(_KEEPALIVE_PING)
            self.socket.flush()

    def _has_failed_to_sign_in(self, now_ns: int) -> bool:
        """Returns whether the connection is still anonymous after `SIGN_IN_TIMEOUT_NS`, and has no health watch."""
        return (
            self.socket.anonymous
            and self._env.gate.authorizer.enabled
            and not (self.socket.anonymous_streams or self._goaway_ns)
            and now_ns - self.opened_ns > SIGN_IN_TIMEOUT_NS
        )

    def _ignores_goaway(self, now_ns: int) -> bool:
        """Returns whether the client was idle when the node sent GOAWAY, has not reacted for `GOAWAY_TIMEOUT_NS`, and has
        nothing left to receive.

        A blocking client does not read the idle connections in its pool, so it never sees the GOAWAY. A node that is
        stopping must not wait for such a client.
        """
        return (
            self._idle_at_goaway
            and self.socket.now_ns <= self._goaway_ns < now_ns - GOAWAY_TIMEOUT_NS
            and self.socket.transport is not None
            and not self.socket.transport.get_write_buffer_size()
        )

    def _expire(self, now_ns: int) -> None:
        late = [call for call in self.calls() if call.expires_ns <= now_ns]
        for call in late:
            call.expire()
        if late:
            self.socket.flush()

    def close_gracefully(self, now_ns: int) -> None:
        """Starts a graceful shutdown with GOAWAY (RFC 9113 §6.8): the client opens no new calls, and running ones
        complete. Streaming calls are told to end only if the whole listener is stopping.
        """
        if self._listener.stopping:
            for call in self.calls():
                if isinstance(call, StreamCall):
                    call.drain()
        if not self._goaway_ns:
            self._goaway_ns, self._idle_at_goaway = now_ns, not self.socket.http2.streams
            self.socket.http2.send_first_goaway()
            self.socket.http2.ping(_GOAWAY_PING)
            self.socket.flush()

    def _accept_no_more(self) -> None:
        """Sends the final GOAWAY, after which new streams are ignored."""
        if self.socket.accepting:
            self.socket.accepting = False
            self.socket.http2.send_final_goaway()

    def evict(self) -> None:
        self._end("this connection uses too much of the server's memory")
        if self.socket.anonymous:
            self.abort()  # Its write buffer was counted too.

    def _end(self, why: str) -> None:
        """Ends the connection and all its calls with a GOAWAY of ENHANCE_YOUR_CALM, which gives `why` as the reason."""
        self.socket.unparsed = b""
        self._on_events(self.socket.http2.end(ENHANCE_YOUR_CALM, why))
        self.socket.flush()

    def abort(self) -> None:
        if self.socket.transport is not None:
            self.socket.transport.abort()

    def calls(self) -> list[Http2Call]:
        """Returns the calls on this connection that have not ended."""
        return [stream.call for stream in self.socket.http2.streams.values() if stream.call is not None]
