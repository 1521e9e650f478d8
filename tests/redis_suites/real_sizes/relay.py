"""A relay between a program and its server, which records what goes wrong between them."""

import re
import socket
import threading
import time
from collections import Counter
from contextlib import suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer

import hiredis

from benchmarks.heavy.connection import errors_in

CHUNK_BYTES = 1 << 18
ABANDONED_SECONDS = 1.0
"""A client that leaves after waiting this long for a reply has timed out. One that leaves earlier did not want it."""
BLOCKING = re.compile(rb"\r\n(B[LRZ]M?(POP|MOVE)\w*|XREAD\w*)\r\n", re.IGNORECASE)
"""Finds the commands for whose reply a client may wait as long as it likes."""
CLOSED = "the server has closed a connection"
ABANDONED = "the client has stopped waiting for a reply"


class Relay(ThreadingTCPServer):
    """Forwards the connections of `port` to a server on 127.0.0.1 while its `with` block runs."""

    request_queue_size = 1024

    def __init__(self, server_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _RelayedConnection)
        self.port, self.server_port = self.server_address[1], server_port
        self._errors: list[str] = []

    def __enter__(self) -> "Relay":
        threading.Thread(target=self.serve_forever, args=(0.05,)).start()
        return self

    def __exit__(self, *_: object) -> None:
        """Waits until all clients have closed their connections."""
        self.shutdown()
        self.server_close()

    def record(self, error: str) -> None:
        self._errors.append(error)

    def errors(self) -> Counter[str]:
        """Returns the error replies so far, also those inside other replies, and `CLOSED` and `ABANDONED`."""
        return Counter(self._errors.copy())


class _RelayedConnection(BaseRequestHandler):
    server: Relay

    def handle(self) -> None:
        self._waiting_since: float | None = None
        self._has_client_left = False
        with socket.create_connection(("127.0.0.1", self.server.server_port)) as upstream:
            for each in (upstream, self.request):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            replies = threading.Thread(target=self._forward_replies, args=(upstream,))
            replies.start()
            self._forward_requests(upstream)
            replies.join()

    def _forward_requests(self, upstream: socket.socket) -> None:
        with suppress(OSError):
            while chunk := self.request.recv(CHUNK_BYTES):
                self._waiting_since = None if BLOCKING.search(chunk, 0, 200) else time.monotonic()
                upstream.sendall(chunk)
        self._has_client_left = True
        if (since := self._waiting_since) and time.monotonic() - since > ABANDONED_SECONDS:
            self.server.record(ABANDONED)
        with suppress(OSError):
            upstream.shutdown(socket.SHUT_RDWR)

    def _forward_replies(self, upstream: socket.socket) -> None:
        reader = hiredis.Reader(notEnoughData=...)
        with suppress(OSError):
            while chunk := upstream.recv(CHUNK_BYTES):
                reader.feed(chunk)
                while (reply := reader.gets()) is not ...:
                    for error in errors_in(reply):
                        self.server.record(error)
                # Within a transaction the client still waits for the reply to EXEC.
                self._waiting_since = time.monotonic() if chunk.endswith(b"+QUEUED\r\n") else None
                try:
                    self.request.sendall(chunk)
                except OSError:
                    return
        if not self._has_client_left:
            self.server.record(CLOSED)
        with suppress(OSError):
            self.request.shutdown(socket.SHUT_RDWR)
