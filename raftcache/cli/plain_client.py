"""A client for one command: its calls go over a plain socket, in the thread that waits for them.

The client's own transport has an event loop in a thread of its own, which serves programs that make many calls. To import asyncio alone
is a quarter of what a command costs.

Rules of this file:
- only what is usual is done here: a connection without TLS to a name with one address, at which a node answers, and one call after the
  other. Everything else is the client's own transport's, and so is what it says about it;
- a call is handed over only while no byte of it was sent.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from raftcache.client.failure import lost, overdue, refused
from raftcache.client.http2_calls import STREAM_WINDOW, Outcome, PendingCall, answer_of, request_shape
from raftcache.client.sync_client import Client
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.wire.grpc_reply import timeout_ms
from raftcache.wire.http2 import Http2Limits
from raftcache.wire.http2_client import ClientConnection
from raftcache.wire.http2_errors import CANCEL, NO_ERROR
from raftcache.wire.http2_stream import (
    ConnectionEnded,
    DataReceived,
    Event,
    HeadersReceived,
    StreamRefused,
    StreamReset,
    TrailersReceived,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from concurrent.futures import Future

    from raftcache.client.channels import Channels
    from raftcache.client.http2_connection import NodeConnection
    from raftcache.client.options import Options
    from raftcache.client.results import Entry
    from raftcache.client.steps import ClientCall
    from raftcache.client.sync_driver import SyncTransport
    from raftcache.client.thread_transport import ThreadTransport
    from raftcache.wire.http2_sending import RequestShape

T = TypeVar("T")

CONNECT_SECONDS: Final = 0.25
"""For a connection, and then for the first SETTINGS. Who takes longer is left to the other transport."""
READ_BYTES: Final = 1 << 18


class PlainClient(Client):
    """As `Client`, for one thread."""

    def _new_transport(self) -> SyncTransport:
        return PlainTransport(self._options)

    def scan_pages(self, prefix: bytes | None) -> Iterator[list[Entry]]:
        """`scan`, for a caller that must know when each entry was fetched."""
        from raftcache.client import calls

        driver = self._here()
        return map(driver.run, calls.scan(driver.core, prefix=prefix))


class PlainTransport:
    """The connections of one command. Is a `SyncTransport`."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._connections: dict[str, _Connection] = {}
        self._other: ThreadTransport | None = None
        """The client's own, once it was needed; from then on it makes all new connections."""

    def call(self, call: ClientCall) -> Any:
        """The answer's message, or a `CallFailure`."""
        connection = self._connections.pop(call.endpoint, None)
        if connection is None and self._other is None and self._options.tls is None:
            connection = _connected(call.endpoint)
        if connection is None:
            return self._others().call(call)
        if not connection.is_usable():
            connection.close()
            return self._others().call(call)
        self._connections[call.endpoint] = connection
        return answer_of(call, connection.outcome_of(call))

    def together(self, calls: list[ClientCall]) -> list[Any]:
        """As `call`, several at once."""
        return self._others().together(calls)

    def begin(self, work: Callable[[Channels], Coroutine[Any, Any, T]]) -> Future[T]:
        """Runs what uses streams."""
        return self._others().begin(work)

    def close(self) -> None:
        """Closes all connections."""
        while self._connections:
            self._connections.popitem()[1].close()
        if self._other is not None:
            self._other.close()

    def _others(self) -> ThreadTransport:
        if self._other is None:
            from raftcache.client.thread_transport import ThreadTransport

            self._other = ThreadTransport(self._options)
        return self._other


def _connected(endpoint: str) -> _Connection | None:
    """A connection on which a node has said hello; None where that is not as simple as usual."""
    host, _, port = endpoint.rpartition(":")
    try:
        # As bytes: for text Python imports the tables of international names.
        name = host.strip("[]").encode("ascii")
        (found,) = _addresses(name, int(port))
        connection = _Connection(endpoint, socket.create_connection((str(found[4][0]), int(port)), CONNECT_SECONDS))
    except (OSError, ValueError, OverflowError):
        return None
    if connection.hears_hello():
        return connection
    connection.close()
    return None


def _addresses(name: bytes, port: int) -> list[Any]:
    """What the name stands for; nothing where that takes long. A resolver that hangs does so for half a minute."""
    found: list[Any] = []

    def look_up() -> None:
        with suppress(OSError, ValueError, OverflowError):
            found.extend(socket.getaddrinfo(name, port, type=socket.SOCK_STREAM))

    lookup = threading.Thread(target=look_up, name="raftcache-resolve", daemon=True)
    lookup.start()
    lookup.join(CONNECT_SECONDS)
    return found


class _Call(PendingCall):
    """One call, and what became of it."""

    __slots__ = ("outcome",)

    def __init__(self, call: ClientCall) -> None:
        super().__init__(call)
        self.outcome: Outcome | None = None

    def settle(self, outcome: Outcome) -> None:
        self.outcome = outcome


class _Connection:
    """What a call expects of a `NodeConnection`, with one call at a time."""

    def __init__(self, endpoint: str, connected: socket.socket) -> None:
        self._endpoint = endpoint
        self._socket = connected
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._clock = SystemClock()
        limits = Http2Limits(stream_window=STREAM_WINDOW, connection_window=16 * STREAM_WINDOW)
        self.http2 = ClientConnection(limits, self._clock.monotonic_ns())

    def hears_hello(self) -> bool:
        """Whether a node is at the other end."""
        until_ns = self._clock.monotonic_ns() + int(CONNECT_SECONDS * NS_PER_SECOND)
        with suppress(OSError):
            while not self.http2.settled:
                self._exchange(until_ns)
            return True
        return False

    def is_usable(self) -> bool:
        """Whether a call may be sent: the node may have said goodbye since the last one."""
        try:
            self._socket.setblocking(False)
            while data := self._socket.recv(READ_BYTES):
                self.http2.receive(data, self._clock.monotonic_ns())
        except BlockingIOError:
            return self.http2.room > 0
        except OSError:
            pass  # it is closed
        return False

    def outcome_of(self, call: ClientCall) -> Outcome:
        """Sends a call, and waits for its answer."""
        started = _Call(call)
        until_ns = self._clock.monotonic_ns() + int(call.seconds * NS_PER_SECOND)
        started.stream = stream = self.http2.open()
        started.connection = cast("NodeConnection", self)  # all that a call needs of one
        stream.call = started
        started.send(started.connection, stream)
        try:
            while started.outcome is None:
                self._exchange(until_ns)
        except TimeoutError:
            self.abandon(started)
            self.close()  # a frame may have left in part
            return overdue(call.endpoint, sent=True)
        except OSError as error:
            self.close()
            return lost(call.endpoint, str(error))
        return started.outcome

    def _exchange(self, until_ns: int) -> None:
        """Writes what there is, and reads what comes next. Raises: `OSError`, of which `TimeoutError` is one."""
        while data := self.http2.sender.data_to_send():
            self._socket.settimeout(self._seconds_to(until_ns))
            self._socket.sendall(data)
        self._socket.settimeout(self._seconds_to(until_ns))
        data = self._socket.recv(READ_BYTES)
        if not data:
            raise ConnectionError("the connection was closed")
        for event in self.http2.receive(data, self._clock.monotonic_ns()):
            self._on_event(event)

    def _on_event(self, event: Event) -> None:
        match event:
            case HeadersReceived(stream) if stream.call is not None:
                stream.call.on_head(event)
            case DataReceived(stream) if stream.call is not None:
                stream.call.on_data(event.data, event.ended)
            case TrailersReceived(stream) if stream.call is not None:
                stream.call.on_trailers(event.trailers)
            case StreamRefused(stream) if stream.call is not None:
                stream.call.settle(refused(self._endpoint))
            case StreamReset(stream) if stream.call is not None:
                stream.call.settle(lost(self._endpoint, f"the stream was reset, error {event.code} of HTTP/2"))
            case ConnectionEnded():
                raise ConnectionError(f"the other end broke HTTP/2: {event.reason}")
            case _:
                pass  # what it means for new calls is in `http2.room`

    def _seconds_to(self, until_ns: int) -> float:
        seconds = (until_ns - self._clock.monotonic_ns()) / NS_PER_SECOND
        if seconds <= 0:
            raise TimeoutError
        return seconds

    def close(self) -> None:
        """Says goodbye."""
        with suppress(OSError):
            self.http2.end(NO_ERROR, "")
            self._socket.setblocking(False)
            self._socket.send(self.http2.sender.data_to_send())
        self._socket.close()

    # --- What its calls use -------------------------------------------------------------------------------------------

    def shape(self, path: str, seconds: float | None, cluster: str) -> RequestShape:
        """The head of a request."""
        return request_shape("http", self._endpoint, path, None if seconds is None else timeout_ms(seconds), cluster)

    def forget(self, call: PendingCall) -> None:
        """The call's stream is over."""
        call.over = True
        assert call.stream is not None, "it was sent on this connection"
        call.stream.call = None

    def abandon(self, call: PendingCall) -> None:
        """Nobody waits for the call any more."""
        self.forget(call)
        assert call.stream is not None, "it was sent on this connection"
        self.http2.reset(call.stream, CANCEL)
