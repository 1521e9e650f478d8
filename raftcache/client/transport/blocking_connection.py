"""One connection to a node without an event loop: a non-blocking socket, and a `ConnectionState`.

Rules of this file:
- one thread at a time uses a connection, which `blocking_pool` ensures. Only `interrupt` may be called by any thread;
- a thread blocks only in `poll_sockets`. gevent replaces `poll`, so a greenlet does not block the others;
- a connection belongs to the process that made it. In a forked child it fails without touching the socket.
"""

from __future__ import annotations

import errno
import os
import select
import socket
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftcache.client.transport import reconnect
from raftcache.client.transport.connection_state import ConnectionState
from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.net.addresses import ATTEMPT_DELAY_SECONDS, interleave_families

if TYPE_CHECKING:
    import ssl

    from raftcache.client.transport.tls import ReloadableTls

READ_BYTES: Final = 64 << 10
"""The size of one read from the socket. It is more than a TLS record, so that OpenSSL buffers nothing that `poll`
cannot see.
"""


class BlockingConnection(ConnectionState):
    """One HTTP/2 connection. `on_silent(connection)` is called when the node does not acknowledge a PING in time."""

    def __init__(
        self,
        endpoint: str,
        connected: socket.socket,
        clock: Clock,
        on_silent: Callable[[BlockingConnection], None],
        *,
        tls: bool,
    ) -> None:
        super().__init__("https" if tls else "http", endpoint, clock)
        self.socket = connected
        self.closed = False
        self.polled = False
        """Whether a background thread is polling the socket. If so, `close` leaves it to that thread to close the
        descriptor. Otherwise the thread could poll a descriptor number that has been reused.
        """
        self.unsent: bytes | memoryview = b""
        """The outgoing bytes that the socket has not accepted yet."""
        self._report_silence = on_silent
        self._process_id = os.getpid()
        self._interrupted = ""
        self._would_block: tuple[type[OSError], ...] = (BlockingIOError,)
        if tls:
            import ssl

            self._would_block += (ssl.SSLWantReadError, ssl.SSLWantWriteError)

    def write(self) -> None:
        """Writes as much as the socket takes without blocking."""
        sender = self.http2.sender
        try:
            while self._is_usable() and (data := self.unsent or self.data_to_send()):
                self.unsent = data
                sent = self.socket.send(data)
                self.unsent = b"" if sent == len(data) else memoryview(data)[sent:]
                if not sent:  # gevent's TLS sockets do not raise when they would block
                    return
                if not (self.unsent or sender.out or sender.unsent):
                    return
        except self._would_block:
            pass
        except OSError as error:
            # The node's last responses, or its TLS alert, may have arrived before the reset.
            while self.read():
                pass
            self._fail(error)

    def read(self) -> bool:
        """Processes one non-blocking read. Returns whether bytes arrived and the connection is still open."""
        if not self._is_usable():
            self.close("the connection belongs to the parent process")
            return False
        try:
            data = self.socket.recv(READ_BYTES)
        except self._would_block:
            return False
        except OSError as error:
            self._fail(error)
            return False
        if not data:
            self.close("the connection was closed")
            return False
        self.receive(data)
        if self.ended:
            self.close(self.ended)
        return not self.closed

    def close(self, why: str, error_class: type[RaftCacheError] = Unavailable) -> None:
        """Closes the socket. Calls on the connection fail with the reason `why`. May be called again."""
        if not self.closed:
            self.interrupt(why)
            self.closed = True
            self.end(self._interrupted, error_class)
        if not self.polled:
            self.socket.close()

    def interrupt(self, why: str) -> None:
        """Shuts the socket down, so that the thread that uses the connection wakes up and closes it. Safe with threads."""
        self._interrupted = self._interrupted or why
        if self._is_usable():
            with suppress(OSError):
                # Not the method of a TLS socket: that would let a concurrent write go out unencrypted.
                socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    def _fail(self, error: OSError) -> None:
        from raftcache.client.transport.tls import describe_connection_error, error_class_of

        self.close(describe_connection_error(error) or "the connection was closed", error_class_of(error))

    def _is_usable(self) -> bool:
        """Returns whether the connection is open, and was not inherited through a fork."""
        return not self.closed and self._process_id == os.getpid()

    def _on_silent(self) -> None:
        self._report_silence(self)


def poll_sockets(readable: Sequence[socket.socket], writable: Sequence[socket.socket], seconds: float) -> list[int]:
    """Waits up to `seconds` for sockets to become ready or fail, and returns their file descriptors."""
    seconds = max(seconds, 0.0)
    if not hasattr(select, "poll"):  # Windows and eventlet have none
        ready = select.select(readable, writable, writable, seconds)
        return list({each.fileno() for sockets in ready for each in sockets})
    poll = select.poll()
    for each in readable:
        poll.register(each, select.POLLIN)
    for each in writable:
        poll.register(each, select.POLLOUT | (select.POLLIN if each in readable else 0))
    return [descriptor for descriptor, _ in poll.poll(seconds * 1000)]


# --- Connecting -------------------------------------------------------------------------------------------------------


def open_connection(
    endpoint: str,
    files: ReloadableTls | None,
    clock: Clock,
    on_silent: Callable[[BlockingConnection], None] = lambda _: None,
    *,
    failed_before: int = 0,
    seconds: float | None = None,
) -> BlockingConnection | reconnect.DialFailure:
    """Connects to the node at `endpoint`, and returns an HTTP/2 connection that is ready for calls. `on_silent` is called
    if it later misses a PING. `failed_before` is the number of earlier attempts that have failed.

    A failure is returned, at the latest after `seconds`, which default to `CONNECT_SECONDS`.
    """
    seconds_left, connection, tls = _countdown(clock, seconds or reconnect.CONNECT_SECONDS), None, None
    candidates = 1
    try:
        if files is not None:
            files.reload()
            tls = files.current
        host, addresses = _resolve(endpoint, failed_before=failed_before)
        connected = _first_to_connect(deque(addresses), seconds_left)
        candidates = len(addresses)
        connected = _prepare_socket(connected, host, tls, seconds_left)
        connection = BlockingConnection(endpoint, connected, clock, on_silent, tls=tls is not None)
        _await_settings(connection, seconds_left)
    except (OSError, ValueError, OverflowError) as error:
        failure = reconnect.explain_dial_error(error, connection)
        if connection is not None:
            connection.close(failure.message)
        return replace(failure, addresses=candidates)
    if not connection.http2.streams_available:
        why = "the node closed the connection immediately"
        connection.close(why)
        return reconnect.DialFailure(why, addresses=candidates)
    return connection


def _resolve(endpoint: str, *, failed_before: int) -> tuple[str, list[tuple[int, object]]]:
    """Returns the host of `endpoint`, and its `(address family, address)` pairs in the order in which to try them.
    `failed_before` counts the failed attempts, so that each retry begins with another of the host's addresses.

    Raises: `OSError` if the name is unknown; `ValueError` or `OverflowError` if `endpoint` is malformed.
    """
    host, _, port = endpoint.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    # For a name that is given as text, Python imports the tables of international names.
    addresses = deque(
        interleave_families(
            socket.getaddrinfo(host.encode() if host.isascii() else host, int(port), type=socket.SOCK_STREAM)
        )
    )
    addresses.rotate(-failed_before)
    return host, [(each[0], each[4]) for each in addresses]


def _prepare_socket(
    connected: socket.socket, host: str, tls: ssl.SSLContext | None, seconds_left: Callable[[], float]
) -> socket.socket:
    """Returns a non-blocking socket for HTTP/2, after the TLS handshake if `tls` is given.

    Raises: `OSError` if that fails or times out, after closing the socket.
    """
    try:
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            connected.settimeout(seconds_left())
            connected = tls.wrap_socket(connected, server_hostname=host)
            connected.setblocking(False)
            # RFC 9113 §3.3: with TLS, both sides have agreed on h2.
            if connected.selected_alpn_protocol() != "h2":
                raise ConnectionError("the other end does not speak HTTP/2 over TLS")
    except BaseException:
        connected.close()
        raise
    return connected


def _await_settings(connection: BlockingConnection, seconds_left: Callable[[], float]) -> None:
    """Sends the HTTP/2 preface and waits for the node's SETTINGS. Raises: `OSError` on a disconnect or timeout."""
    connection.write()
    while not (connection.http2.settings_received or connection.closed):
        poll_sockets([connection.socket], (), seconds_left())
        connection.read()
    if connection.closed:
        raise ConnectionError(connection.ended)


def _countdown(clock: Clock, timeout: float) -> Callable[[], float]:
    """Returns a function that gives the seconds left of `timeout`, or raises `TimeoutError` once none are left."""
    until_ns = clock.monotonic_ns() + int(timeout * NS_PER_SECOND)

    def seconds_left() -> float:
        seconds = (until_ns - clock.monotonic_ns()) / NS_PER_SECOND
        if seconds <= 0:
            raise TimeoutError
        return seconds

    return seconds_left


def _first_to_connect(waiting: deque[tuple[int, object]], seconds_left: Callable[[], float]) -> socket.socket:
    """Returns a socket that is connected to whichever address accepts first (RFC 8305).

    `waiting` holds `(address family, address)` pairs, and is consumed. Raises: `OSError` if all fail or the time is up.
    """
    running: dict[int, socket.socket] = {}
    errors: list[OSError] = []
    try:
        while waiting or running:
            if waiting:
                try:
                    started = _start_connecting(*waiting.popleft())
                except OSError as error:
                    errors.append(error)
                    continue
                running[started.fileno()] = started
            seconds = min(seconds_left(), ATTEMPT_DELAY_SECONDS) if waiting else seconds_left()
            for descriptor in poll_sockets((), list(running.values()), seconds):
                done = running.pop(descriptor)
                code = done.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if not code:
                    return done
                done.close()
                errors.append(OSError(code, os.strerror(code)))
    finally:
        for loser in running.values():
            loser.close()
    raise errors[0] if len({error.errno for error in errors}) == 1 else OSError("; ".join(map(str, errors)))


def _start_connecting(family: int, address: object) -> socket.socket:
    """Returns a non-blocking socket that is connecting to `address`. Raises: `OSError` if that fails at once."""
    started = socket.socket(family, socket.SOCK_STREAM)
    started.setblocking(False)
    code = started.connect_ex(address)  # type: ignore[arg-type] # as `getaddrinfo` gave it
    if code not in (0, errno.EINPROGRESS, errno.EWOULDBLOCK):
        started.close()
        raise OSError(code, os.strerror(code))
    return started
