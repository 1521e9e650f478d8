"""The thread that keeps a client's `Cache` stream to one node.

Writers wait for this thread. So it has a connection of its own, and reads, drops and acknowledges without handing
anything to another thread. `AsyncClient` uses it too, so that a blocked event loop delays no writer.
"""

import logging
import math
import os
import socket
import threading
from collections import deque
from contextlib import suppress
from typing import Final

from raftcache.client.flows.retry import ClientCore
from raftcache.client.local_cache.protocol import CacheProtocol
from raftcache.client.local_cache.store import CopyStore
from raftcache.client.model.ops import SERVICE
from raftcache.client.model.options import PING_AFTER_SECONDS
from raftcache.client.transport.blocking_connection import (
    BlockingConnection,
    open_connection,
    poll_sockets,
)
from raftcache.client.transport.reconnect import DialFailure
from raftcache.client.transport.stream_state import StreamState
from raftcache.client.transport.tls import ReloadableTls
from raftcache.errors import ConfigError, Overloaded, PermissionDenied, Unauthenticated
from raftcache.v1.cache_pb2 import CacheResponse

WANTED_MAX: Final = 8192
"""The most keys that wait to be fetched from one node. Beyond it, the oldest are skipped until their next miss."""
RETRY_SECONDS: Final = 1.0
"""How long the client waits before redialing a node that was unreachable or refused the stream."""
IDLE_SECONDS_MAX: Final = 15.0
"""The stream and its thread end when nothing was cached from the node for this long."""
CLOSE_SECONDS: Final = 0.5
"""How long a closing client may take to tell the nodes that it has dropped its cached keys."""

_REASONS: Final = {Overloaded.reason: "limit", Unauthenticated.reason: "denied", PermissionDenied.reason: "denied"}


class _PolledStream(StreamState):
    """A gRPC stream whose owner reads the socket itself, and so needs no notification of new messages."""

    __slots__ = ()

    def on_readable(self) -> None:
        """Does nothing, because the owner checks for messages after each read from the socket."""


class CacheConnection:
    """Fetches copies from one node and answers its recalls, in a thread that runs only while it is needed."""

    def __init__(self, core: ClientCore, endpoint: str, store: CopyStore, lock: threading.Lock) -> None:
        """Creates the connection to `endpoint` without dialing. `lock` guards the changes of `store`."""
        self._core = core
        self._endpoint = endpoint
        self._store = store
        self._lock = lock
        self._protocol = CacheProtocol(store, core.options.namespace)
        self._process_id = os.getpid()
        self._wanted: deque[tuple[bytes, int]] = deque(maxlen=WANTED_MAX)
        self._running = threading.Lock()
        """A lock that is held from the start of the thread to its end."""
        self._waker: socket.socket | None = None
        self._is_woken = False
        self._failure = ("", -math.inf)
        """The reason why the last stream failed, and the earliest time at which another may be opened."""
        self._failures = 0
        self._close_by = math.inf

    def fetch(self, key: bytes, shard: int) -> None:
        """Has the background thread fetch a copy of `key`, which lies in `shard`. It never waits for the network."""
        reason, retry_at = self._failure
        if (wait_seconds := retry_at - self._store.now()) > 0:
            self._store.note(key, reason, wait_seconds)
            return
        self._wanted.append((key, shard))
        if not self._running.acquire(blocking=False):
            self._wake()
            return
        try:
            threading.Thread(target=self._run, name="raftcache-cache", daemon=True).start()
        except RuntimeError:
            self._running.release()  # The system has no thread left, or the interpreter is shutting down.

    def begin_close(self) -> None:
        """Has the background thread drop all keys cached from the node, tell the node so, and end. It does not wait."""
        self._close_by = self._store.now() + CLOSE_SECONDS
        self._wake()

    def wait_closed(self) -> None:
        """Waits until the background thread has ended, or `CLOSE_SECONDS` have passed since `begin_close`."""
        if self._running.acquire(timeout=max(0.0, self._close_by - self._store.now())):
            self._running.release()

    def _wake(self) -> None:
        """Interrupts the background thread's wait for the network, unless such an interruption is pending already."""
        waker = self._waker
        if waker is not None and not self._is_woken:
            self._is_woken = True
            with suppress(OSError):
                waker.send(b"\0")

    # --- The background thread ----------------------------------------------------------------------------------------

    def _run(self) -> None:
        """Serves one stream after another, until the cache is idle or closed, or the node cannot be used."""
        try:
            woken, self._waker = socket.socketpair()
            with woken, self._waker:
                woken.setblocking(False)
                self._waker.setblocking(False)
                while self._serve_stream(woken):
                    pass
        except (OSError, ValueError, ConfigError):
            self._back_off("unreachable")
        finally:
            self._running.release()

    def _back_off(self, reason: str) -> None:
        """Stops fetching from the node for `RETRY_SECONDS`. The statistics list resulting misses under `reason`."""
        self._failures += 1
        self._failure = (reason, self._store.now() + RETRY_SECONDS)
        self._wanted.clear()

    def _serve_stream(self, woken: socket.socket) -> bool:
        """Connects to the node, runs one `Cache` stream until it ends, and drops the keys cached through it. Returns
        True if a working stream broke: the caller should then open another at once, to tell the node that the keys are
        dropped. `woken` becomes readable when another thread has work for this one.

        Raises: `OSError` if the node cannot be reached; `ConfigError` if credentials or certificates cannot be read.
        """
        core = self._core
        stream = _PolledStream(self._endpoint, f"{SERVICE}/Cache", core.routes.cluster, core.authorization.current())
        tls = None if core.options.tls is None else ReloadableTls(core.options.tls)
        connection = open_connection(self._endpoint, tls, core.clock, failed_before=self._failures)
        if isinstance(connection, DialFailure):
            raise ConnectionError(connection.message)
        try:
            connection.open(stream)
            with self._lock:
                stream.queue(self._protocol.hello(os.urandom(16)).SerializeToString())
            had_responses = self._exchange(connection, stream, woken)
        finally:
            connection.close("the client cache no longer uses this connection")
            # With gevent, this function goes on in a forked child, in which the lock may be held for ever.
            if self._process_id == os.getpid():
                with self._lock:
                    self._protocol.end_all("unreachable")
        if stream.failure is None or self._close_by < math.inf or self._process_id != os.getpid():
            return False
        if not had_responses:
            if stream.failure.reason == PermissionDenied.reason and self._failure[0] != "denied":
                logging.getLogger("raftcache.client").warning(
                    "reading without the cache: %s", stream.failure.error.message
                )
            self._back_off(_REASONS.get(stream.failure.reason, "unreachable"))
        return had_responses

    def _exchange(self, connection: BlockingConnection, stream: _PolledStream, woken: socket.socket) -> bool:
        """Sends and receives the messages of `stream` until it ends, and returns whether the node has sent any. It ends
        the stream itself when the cache is closed, or has been idle for long.
        """
        protocol, now, had_responses = self._protocol, self._store.now, False
        idle_at = now() + IDLE_SECONDS_MAX
        while now() < self._close_by and self._process_id == os.getpid():
            self._is_woken = False
            is_ending = self._close_by < math.inf or (now() >= idle_at and protocol.next_due() == math.inf)
            with self._lock:
                while (data := stream.take()) is not None:
                    had_responses = True
                    protocol.on_response(CacheResponse.FromString(data))
                if stream.done:
                    break
                if is_ending:
                    protocol.end_all("cold")
                for _ in range(0 if is_ending else len(self._wanted)):
                    protocol.fetch(*self._wanted.popleft())
                requests = protocol.take_requests()
            for request in requests:
                stream.queue(request.SerializeToString())
                idle_at = now() + IDLE_SECONDS_MAX
            if is_ending:
                stream.end()
            stream.extend_window()
            connection.write()
            self._wait(connection, woken, min(protocol.next_due(), self._close_by) - now())
        return had_responses

    def _wait(self, connection: BlockingConnection, woken: socket.socket, seconds: float) -> None:
        """Waits up to `seconds` for bytes from the node or for `woken`, and reads them. It pings a silent node."""
        if connection.closed:
            return
        writable = [connection.socket] if connection.unsent else []
        if woken.fileno() in poll_sockets([connection.socket, woken], writable, min(seconds, PING_AFTER_SECONDS)):
            with suppress(BlockingIOError):
                woken.recv(4096)
        if not connection.read():
            connection.check_silence(self._core.clock.monotonic_ns())
