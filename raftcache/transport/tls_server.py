"""TLS for connections that come in: their handshakes, and what both sides are told when one fails.

The event loop's own server drops a failed handshake without a word: the log has nothing, and the other side sees a closed
connection. Here the node learns whose certificate it refused, and the other side gets OpenSSL's alert, which says why.

Rules of this file:
- the owner gets a connection when its handshake is done. At most `handshakes_max` are in progress, so that half-open connections
  use up neither files nor memory. Further ones wait in the kernel's queue; while they wait, slow handshakes are cut off;
- `context` may be replaced at any time: later connections see the new certificates, established ones stay;
- established connections have no extra cost.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Self

from raftcache.addresses import format_address
from raftcache.handshakes import NOT_TLS, Handshake, TellingContext, alert_of

SILENT_SECONDS = 10
"""Who connects and says nothing stays in the kernel for about so long, beside the queue of those who speak."""
CROWDED_SECONDS = 1.0
"""For a handshake while others wait for its place. It takes one round trip (RFC 8446 §2), and a few ms of CPU time on each side."""
FAREWELL_SECONDS = 1.0
"""For the other side to read why it was refused, and to hang up."""
ACCEPT_RETRY_SECONDS = 1.0
"""Until the next try when the kernel has no file or memory for another connection (asyncio's own server waits as long)."""

OnRefused = Callable[[str, str, str], None]
"""A handshake failed: the other side's address, whose certificate it showed (or that it showed none), and the reason."""

_CERTIFICATE = 11
"""RFC 8446 §4: the handshake message `certificate`."""


class _Handshake(Handshake):
    """The accepting side, which remembers whom it refuses."""

    certificate = b""

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except ssl.SSLError as error:
            error.certificate = self.certificate  # type: ignore[attr-defined] # see `TlsServer`
            raise
        # Without this each record would be shown to `_on_message`: 10 us a call.
        self.context = _ESTABLISHED


class ServerContext(TellingContext):
    """A server's context, whose handshakes keep the other side's certificate if they fail."""

    sslobject_class = _Handshake

    def __new__(cls) -> Self:
        made = super().__new__(cls, ssl.PROTOCOL_TLS_SERVER)
        # OpenSSL forgets a certificate that it refuses. Python's hook for debugging is the one place where it can be seen.
        made._msg_callback = _on_message  # type: ignore[attr-defined] # its documentation is its name
        return made


def _on_message(made: _Handshake, direction: str, version: int, content: int, kind: int, data: bytes) -> None:
    del version, content
    if direction == "read" and kind == _CERTIFICATE:
        # RFC 8446 §4.4.2: type and length (4 bytes), a context with its length, the list's length (3), the first one's (3).
        at = 4 + 1 + data[4] + 3
        made.certificate = data[at + 3 : at + 3 + int.from_bytes(data[at : at + 3])]


_ESTABLISHED = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
# Python shows a client's certificate only where the context had asked for one.
_ESTABLISHED.verify_mode = ssl.CERT_REQUIRED


class TlsServer:
    """Accepts connections on sockets that listen; `make` makes the protocol of each whose handshake is done."""

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        make: Callable[[], asyncio.Protocol],
        context: ssl.SSLContext,
        *,
        handshakes_max: int,
        handshake_seconds: float,
        on_refused: OnRefused,
    ) -> None:
        """A handshake in progress holds two files."""
        self.context = context
        self._sockets = sockets
        self._make = make
        self._handshakes_max = handshakes_max
        self._handshake_seconds = handshake_seconds
        self._on_refused = on_refused
        self._loop = asyncio.get_running_loop()
        self._handshakes: dict[asyncio.Task[None], float] = {}
        """Those in progress, and when each began."""
        self._making_room = False
        self._closed = False
        for listening in sockets:
            listening.setblocking(False)
            if hasattr(socket, "TCP_DEFER_ACCEPT"):  # Linux; a TLS client always speaks first
                listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, SILENT_SECONDS)
        self._listen()

    def close(self) -> None:
        """Takes no more connections and cuts the handshakes in progress; established connections stay."""
        self._closed = True
        self._pause()
        for listening in self._sockets:
            listening.close()
        for task in self._handshakes:
            task.cancel()

    def _listen(self) -> None:
        if not self._closed:
            for listening in self._sockets:
                self._loop.add_reader(listening, self._accept, listening)

    def _pause(self) -> None:
        for listening in self._sockets:
            self._loop.remove_reader(listening)

    def _accept(self, listening: socket.socket) -> None:
        while len(self._handshakes) < self._handshakes_max:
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
            # No TaskGroup: a server has nobody who would wait for it. The tasks are named, held here, and end with `close`.
            task = self._loop.create_task(self._shake_hands(arrived, address), name="tls-handshake")
            self._handshakes[task] = self._loop.time()
            task.add_done_callback(self._on_done)
        self._pause()
        if not self._making_room:
            self._making_room = True
            self._loop.call_later(CROWDED_SECONDS, self._make_room)

    def _make_room(self) -> None:
        self._making_room = len(self._handshakes) >= self._handshakes_max and not self._closed
        if self._making_room:
            latest = self._loop.time() - CROWDED_SECONDS
            for task, began in self._handshakes.items():
                if began <= latest:
                    task.cancel()
            self._loop.call_later(CROWDED_SECONDS, self._make_room)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if len(self._handshakes) == self._handshakes_max:
            self._listen()
        del self._handshakes[task]

    async def _shake_hands(self, arrived: socket.socket, address: tuple[str, int]) -> None:
        # A second descriptor: the loop closes its own when the handshake fails, before the other side was told why.
        with arrived.dup() as door:
            try:
                await self._loop.connect_accepted_socket(
                    self._make, arrived, ssl=self.context, ssl_handshake_timeout=self._handshake_seconds
                )
            except ssl.SSLEOFError:
                return
            except ssl.SSLError as error:
                certificate = described(getattr(error, "certificate", b""))
                self._on_refused(format_address(address[:2]), certificate, reason_of(error))
                await self._say_why(door, alert_of(error))
            except OSError:
                return  # it hung up, or took too long

    async def _say_why(self, door: socket.socket, alert: bytes) -> None:
        try:
            async with asyncio.timeout(FAREWELL_SECONDS):
                await self._loop.sock_sendall(door, alert)
                door.shutdown(socket.SHUT_WR)
                # What it has sent is read and dropped: with bytes left unread, closing discards our alert on its way (RFC 1122 §4.2.2.13).
                while await self._loop.sock_recv(door, 64 << 10):
                    pass
        except OSError:  # TimeoutError is one
            return


def reason_of(error: ssl.SSLError) -> str:
    """Why a handshake failed, as seen from here: in OpenSSL's words where they say it."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    if error.reason in NOT_TLS:
        return "it does not speak TLS"
    reason = (error.reason or str(error)).replace("_", " ").lower()
    _, is_alert, theirs = reason.partition(" alert ")
    return f"it refuses this node's certificate or TLS: {theirs}" if is_alert else reason


def described(certificate: bytes) -> str:
    """Whose certificate it is, and until when, for a line of the log."""
    from cryptography import x509

    if not certificate:
        return "none"
    try:
        read = x509.load_der_x509_certificate(certificate)
        return f"{read.subject.rfc4514_string()[:200]}, valid until {read.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    except certificate_errors() as error:
        return f"unreadable: {error}"


def certificate_errors() -> tuple[type[Exception], ...]:
    """What `cryptography` raises for a malformed certificate. It is stricter than OpenSSL, so a verified one may be malformed."""
    from cryptography import x509

    return ValueError, TypeError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType
