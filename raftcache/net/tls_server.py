"""Accepts TLS connections, and tells both sides why a handshake failed.

The event loop's own server drops a failed handshake silently: nothing is logged, and the other side sees only a closed
connection. Here the node learns whose certificate it refused, and the other side gets OpenSSL's alert with the reason.

Rules of this file:
- The owner gets a connection when its handshake is complete. At most `handshakes_max` are in progress and `waiting_max`
  wait, so that half-open connections exhaust neither file descriptors nor memory.
- A handshake begins only when the first TLS record has arrived completely. Connections that send less cannot keep
  others out.
- Accepting never pauses for a limit, because in the kernel's queue every host would wait behind a flood.
- Remote hosts are treated fairly. The next handshake goes to the host with the fewest in progress, and the host with
  the most waiting connections loses one first. While connections wait, slow handshakes are cancelled.
- Among equals the newest connection goes first, so that nobody waits behind what a past flood has left.
- `context` may be replaced at any time. Later connections get the new certificates, and established ones stay.
- Established connections have no extra cost.
"""

import asyncio
import os
import select
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Self

from raftcache.flow_control.fair_queue import FairQueue
from raftcache.net.addresses import format_address, host_of
from raftcache.net.tls_alerts import NOT_TLS, AlertKeepingContext, AlertKeepingSslObject, alert_of

DEFER_ACCEPT_SECONDS = 10
"""About how long the kernel holds a silent new connection back (TCP_DEFER_ACCEPT), so that it delays no others."""
CONTENDED_HANDSHAKE_SECONDS = 1.0
"""How long a TLS handshake may take while other connections wait to start theirs. It normally takes one round trip (RFC
8446 §2) and a few ms of CPU time on each side.
"""
WAITING_MAX = 16
"""The default limit on accepted connections that wait for their handshake. Each holds one file descriptor."""
ACCEPTS_PER_ITERATION = 128
"""The most connections accepted in one event loop iteration. It far exceeds `HANDSHAKES_PER_ITERATION`, so that the
kernel's queue empties even if connections arrive faster than handshakes end.
"""
HANDSHAKES_PER_ITERATION = 8
"""The most handshakes begun in one event loop iteration. Each takes about a millisecond of CPU time."""
TIMEOUT_CHECK_SECONDS = 0.1
"""The interval between two checks for slow handshakes and connections, while connections are waiting."""
ALERT_LINGER_SECONDS = 1.0
"""How long the other side of a failed handshake has to read the TLS alert and close the connection."""
ACCEPT_RETRY_SECONDS = 1.0
"""The pause when the kernel lacks a descriptor or memory for a connection. asyncio's own server waits as long."""

OnRefused = Callable[[str, str, str], None]
"""A callback that gets a refused connection's remote address, a description of its certificate, and the reason."""

_CERTIFICATE = 11
"""The type number of the TLS handshake message `certificate` (RFC 8446 §4)."""
_HANDSHAKE_RECORD = 22
_RECORD_HEADER_BYTES = 5
_RECORD_BYTES_MAX = 1 << 14
"""The maximum payload of a TLS record. Its header has the type (1 byte), a version (2) and the length (2); see RFC 8446
§5.1.
"""


class _ServerSslObject(AlertKeepingSslObject):
    """Attaches the client's certificate to the error of a failed handshake, for the log."""

    certificate = b""

    def do_handshake(self) -> None:
        """Continues the handshake. Once it succeeds, the slow callback that captures the certificate is turned off."""
        try:
            super().do_handshake()
        except ssl.SSLError as error:
            error.certificate = self.certificate  # type: ignore[attr-defined] # see `TlsServer`
            raise
        # Without this each record would be shown to `_on_message`: 10 us a call.
        self.context = _ESTABLISHED


class ServerContext(AlertKeepingContext):
    """A server-side TLS context whose failed handshakes keep the client's certificate and the TLS alert."""

    sslobject_class = _ServerSslObject

    def __new__(cls) -> Self:
        made = super().__new__(cls, ssl.PROTOCOL_TLS_SERVER)
        # OpenSSL forgets a certificate that it refuses. Python's hook for debugging is the one place where it can be seen.
        made._msg_callback = _on_message  # type: ignore[attr-defined] # its documentation is its name
        return made


def _on_message(made: _ServerSslObject, direction: str, version: int, content: int, kind: int, data: bytes) -> None:
    """Saves the first certificate that the client presents. It is OpenSSL's callback for each handshake message."""
    del version, content
    if direction == "read" and kind == _CERTIFICATE:
        # RFC 8446 §4.4.2: type and length (4 bytes), a context with its length, the list's length (3), the first one's (3).
        at = 4 + 1 + data[4] + 3
        made.certificate = data[at + 3 : at + 3 + int.from_bytes(data[at : at + 3])]


_ESTABLISHED = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
# Python shows a client's certificate only where the context had asked for one.
_ESTABLISHED.verify_mode = ssl.CERT_REQUIRED


@dataclass(slots=True, eq=False)
class _PendingConnection:
    """An accepted TCP connection whose TLS handshake has not ended yet."""

    connection: socket.socket
    address: str
    host: str
    since: float
    """The event loop's time at which the connection was accepted or, later, its handshake began."""
    awaited_bytes: int = 0
    """How many bytes must have arrived before the handshake begins, or 0 once they have."""
    refused: bool = False
    """Whether the handshake has failed, and the peer is being told why."""


class _AfterHandshake(asyncio.Protocol):
    """Creates a connection's protocol once its handshake has succeeded. After a failed handshake the event loop tells
    the protocol nothing, so it could not free what it holds.
    """

    def __init__(self, make: Callable[[], asyncio.Protocol]) -> None:
        self._make = make

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        protocol = self._make()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


class TlsServer:
    """Accepts connections on listening sockets and runs their TLS handshakes, with limits against floods."""

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        make: Callable[[], asyncio.Protocol],
        context: ssl.SSLContext,
        *,
        handshakes_max: int,
        handshake_seconds: float,
        on_refused: OnRefused,
        waiting_max: int = WAITING_MAX,
        descriptors_max: int = 1 << 30,
    ) -> None:
        """Starts accepting TLS connections on `sockets`. `make` creates each connection's asyncio protocol, and
        `on_refused` is called for failed handshakes. At most `handshakes_max` handshakes run at once. Each holds two
        file descriptors, and may take `handshake_seconds`.

        Up to `waiting_max` further connections wait. Only `WAITING_MAX` may wait while file descriptors are scarce,
        that is, while new ones are numbered `descriptors_max` or higher.
        """
        self.context = context
        self._sockets = sockets
        self._make = partial(_AfterHandshake, make)
        self._handshakes_max = handshakes_max
        self._handshake_seconds = handshake_seconds
        self._on_refused = on_refused
        self._waiting_max = waiting_max
        self._descriptors_max = descriptors_max
        self._loop = asyncio.get_running_loop()
        self._waiting: FairQueue[_PendingConnection] = FairQueue()
        """The connections whose handshake has not begun, by remote host."""
        self._ready: FairQueue[_PendingConnection] = FairQueue()
        """The waiting connections whose first TLS record has arrived, so that their handshake can begin."""
        self._handshakes: dict[asyncio.Task[None], _PendingConnection] = {}
        self._last_ended = 0.0
        """The event loop's time at which a handshake last ended."""
        self._begin_scheduled = self._check_scheduled = self._listening = self._closed = False
        for listening in sockets:
            listening.setblocking(False)
            if hasattr(socket, "TCP_DEFER_ACCEPT"):  # Linux; a TLS client always speaks first
                listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, DEFER_ACCEPT_SECONDS)
        self._listen()

    def close(self) -> None:
        """Stops accepting connections and cancels the handshakes in progress. Established connections stay open."""
        self._closed = True
        self._pause()
        for listening in self._sockets:
            listening.close()
        for pending in list(self._waiting):
            self._drop(pending)
        for task in self._handshakes:
            task.cancel()

    def _listen(self) -> None:
        """Resumes accepting connections, unless the server is closed."""
        if not (self._listening or self._closed):
            self._listening = True
            for listening in self._sockets:
                self._loop.add_reader(listening, self._accept, listening)

    def _pause(self) -> None:
        """Stops accepting connections, which then wait in the kernel's queue."""
        if self._listening:
            self._listening = False
            for listening in self._sockets:
                self._loop.remove_reader(listening)

    def _accept(self, listening: socket.socket) -> None:
        """Queues new connections for their handshake. It pauses if the system is out of descriptors or memory."""
        for _ in range(min(ACCEPTS_PER_ITERATION, self._waiting_max // 2)):
            try:
                arrived, address = listening.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                self._on_refused("", "", f"no connection can be accepted: {error.strerror}")
                self._pause()
                self._loop.call_later(ACCEPT_RETRY_SECONDS, self._listen)
                return
            arrived.setblocking(False)
            if len(self._waiting) >= (self._waiting_max if arrived.fileno() < self._descriptors_max else WAITING_MAX):
                self._drop(self._waiting.oldest_of_largest_group())
            remote = format_address(address[:2])
            pending = _PendingConnection(arrived, remote, host_of(remote), self._loop.time())
            self._waiting.add(pending, pending.host)
            self._peek(pending)

    def _peek(self, pending: _PendingConnection) -> None:
        """Marks a connection as ready once its first TLS record is complete, or drops it if the peer has hung up."""
        connection = pending.connection
        try:
            data = connection.recv(_RECORD_HEADER_BYTES + _RECORD_BYTES_MAX, socket.MSG_PEEK)
        except OSError:  # Nothing has arrived, or the connection was reset. The next check finds a reset.
            data = b""
        if len(data) < pending.awaited_bytes:
            # The kernel reports a socket with less than its low-water mark only if the other side has hung up.
            self._drop(pending)
            return
        needed = _first_record_bytes(data)
        pending.awaited_bytes = needed if len(data) < needed else 0
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, max(1, pending.awaited_bytes))
        if pending.awaited_bytes:
            self._loop.add_reader(connection.fileno(), self._peek, pending)
        else:
            self._loop.remove_reader(connection.fileno())
            self._ready.add(pending, pending.host)
        self._schedule_handshakes()

    def _drop(self, pending: _PendingConnection) -> None:
        """Closes a connection that waits for its handshake."""
        self._waiting.discard(pending)
        self._ready.discard(pending)
        self._loop.remove_reader(pending.connection.fileno())
        pending.connection.close()

    def _schedule_handshakes(self) -> None:
        if not self._begin_scheduled:
            self._begin_scheduled = True
            self._loop.call_soon(self._begin_handshakes)

    def _begin_handshakes(self) -> None:
        """Starts the handshakes of some waiting connections, or cancels slow ones if too many are running."""
        self._begin_scheduled = False
        if self._waiting and not self._check_scheduled:
            self._check_scheduled = True
            self._loop.call_later(TIMEOUT_CHECK_SECONDS, self._check_timeouts)
        for _ in range(min(HANDSHAKES_PER_ITERATION, len(self._ready))):
            counts = Counter(pending.host for pending in self._handshakes.values())
            host = min(reversed(self._ready.groups), key=counts.__getitem__)
            # The last quarter is kept for hosts with few handshakes, so that they need not wait for a cancellation.
            reserved = self._handshakes_max // 4
            if len(self._handshakes) >= self._handshakes_max - (0 if counts[host] < reserved else reserved):
                self._make_room(host, counts)
                return
            pending = next(reversed(self._ready.groups[host]))
            if _has_hung_up(pending.connection):
                self._drop(pending)
                continue
            self._ready.discard(pending)
            self._waiting.discard(pending)
            pending.since = self._loop.time()
            # No TaskGroup, because no coroutine could await it. The tasks are named, held here, and cancelled by
            # `close`.
            task = self._loop.create_task(self._handshake(pending), name="tls-handshake")
            self._handshakes[task] = pending
            task.add_done_callback(self._on_done)
        if self._ready:
            self._schedule_handshakes()

    def _make_room(self, host: str, counts: Counter[str]) -> None:
        """Cancels running handshakes to make room for a new one from `host`. `counts` maps each host to its number of
        running handshakes. It cancels:

        - all failed handshakes;
        - all slow handshakes of hosts that run more than `host`;
        - one slow handshake of a host that runs equally many, but only if no handshake has ended for a while. Otherwise
          each new connection of a busy client would cancel that client's previous handshake.
        """
        now = self._loop.time()
        for task, pending in self._handshakes.items():
            lead = counts[pending.host] - counts[host]
            since = pending.since if lead else max(pending.since, self._last_ended)
            if pending.refused or (lead >= 0 and now - since >= CONTENDED_HANDSHAKE_SECONDS):
                task.cancel()
                self._last_ended = now

    def _check_timeouts(self) -> None:
        """Drops the connections whose first TLS record is overdue, and starts or cancels handshakes as needed."""
        self._check_scheduled = False
        for pending in list(self._waiting):
            if pending.awaited_bytes and self._loop.time() - pending.since >= self._handshake_seconds:
                self._drop(pending)
        self._schedule_handshakes()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        """Gives the place of a finished handshake to a waiting connection."""
        del self._handshakes[task]
        self._last_ended = self._loop.time()
        self._schedule_handshakes()

    async def _handshake(self, pending: _PendingConnection) -> None:
        """Runs one handshake, and reports a failure to `on_refused` and to the other side."""
        # A second descriptor: the loop closes its own when the handshake fails, before the other side was told why.
        with pending.connection.dup() as duplicate:
            try:
                await self._loop.connect_accepted_socket(
                    self._make, pending.connection, ssl=self.context, ssl_handshake_timeout=self._handshake_seconds
                )
            except ssl.SSLEOFError:
                return
            except ssl.SSLError as error:
                pending.refused = True
                certificate = describe_certificate(getattr(error, "certificate", b""))
                self._on_refused(pending.address, certificate, describe_handshake_error(error))
                await self._send_alert(duplicate, alert_of(error))
            except OSError:
                return  # it hung up, or took too long

    async def _send_alert(self, duplicate: socket.socket, alert: bytes) -> None:
        """Sends the TLS alert of a failed handshake, and waits briefly for the other side to close the connection."""
        try:
            async with asyncio.timeout(ALERT_LINGER_SECONDS):
                await self._loop.sock_sendall(duplicate, alert)
                duplicate.shutdown(socket.SHUT_WR)
                # Drain the socket: closing it with unread bytes would discard the alert on its way (RFC 1122
                # §4.2.2.13).
                while await self._loop.sock_recv(duplicate, 64 << 10):
                    pass
        except OSError:  # TimeoutError is one
            return


def _has_hung_up(connection: socket.socket) -> bool:
    """Returns whether the other side has closed the connection, so that a handshake would waste CPU time."""
    poll = select.poll()
    poll.register(connection, getattr(select, "POLLRDHUP", 0))  # Linux
    return bool(poll.poll(0))


def _first_record_bytes(data: bytes) -> int:
    """Returns how many bytes must arrive before OpenSSL can respond to a connection that begins with `data`: the whole
    first record, or only its header if it is not a TLS handshake.
    """
    size = int.from_bytes(data[3:_RECORD_HEADER_BYTES])
    is_handshake = len(data) >= _RECORD_HEADER_BYTES and data[0] == _HANDSHAKE_RECORD and size <= _RECORD_BYTES_MAX
    return _RECORD_HEADER_BYTES + size if is_handshake else _RECORD_HEADER_BYTES


def describe_handshake_error(error: ssl.SSLError) -> str:
    """Returns a short explanation, for the log, of why an incoming TLS handshake failed."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    if error.reason in NOT_TLS:
        return "it does not speak TLS"
    reason = (error.reason or str(error)).replace("_", " ").lower()
    _, is_alert, theirs = reason.partition(" alert ")
    return f"it rejects this node's certificate or TLS settings: {theirs}" if is_alert else reason


def describe_certificate(certificate: bytes) -> str:
    """Returns the subject and expiry date of a DER certificate for the log, or "none" if `certificate` is empty."""
    from cryptography import x509

    if not certificate:
        return "none"
    try:
        read = x509.load_der_x509_certificate(certificate)
        return f"{read.subject.rfc4514_string()[:200]}, valid until {read.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    except certificate_errors() as error:
        return f"unreadable: {error}"


def certificate_errors() -> tuple[type[Exception], ...]:
    """Returns what `cryptography` raises for a malformed certificate, even for one that OpenSSL has verified."""
    from cryptography import x509

    return ValueError, TypeError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType


def take_over_sockets(bound: asyncio.Server, backlog: int) -> list[socket.socket]:
    """Closes `bound`, which must not be serving yet, and returns its sockets, listening with this `backlog`."""
    sockets = [socket.socket(fileno=os.dup(each.fileno())) for each in bound.sockets]
    bound.close()
    for listening in sockets:
        listening.listen(backlog)
    return sockets
