"""One connection to a Redis port: it reads commands, writes replies, accounts for their memory, and closes the
socket.

Rules of this file:
- clients repeat what a closed connection left open. So a connection that is to end first answers all that it has received;
- complete commands that have arrived are run, even if the client has gone. Until the last has begun, the connection stays under the
  limits of its port;
- many clients send a whole pipeline before they read. While a client takes no replies its commands wait, but are still received.
  `ClientLimiter` evicts it when that takes too much memory;
- an idle connection stays: pools keep theirs for hours. TCP keepalive finds clients that have vanished.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.gateway.grpc.server.http2_connection import certificate_names
from raftcache.gateway.listener import KEEPALIVE_TIME_MS, KEEPALIVE_TIMEOUT_MS, ClientListener
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.protocol.parser import RespParser
from raftcache.gateway.redis.protocol.replies import CommandError, encode
from raftcache.net.addresses import format_address

if TYPE_CHECKING:
    from raftcache.gateway.redis.server import RedisServer

READ_AHEAD_BYTES_MAX: Final = 256 << 10
"""Received while earlier commands run; the rest waits in the socket."""
TURN_BYTES_MAX: Final = 256 << 10
TURN_COMMANDS_MAX: Final = 256
"""The maximum number of commands, empty ones included, that one connection parses in one event loop iteration."""
KEEPALIVE_PROBES: Final = 4
LAST_READS_MAX: Final = 128
"""Reads of `READ_AHEAD_BYTES_MAX` from a socket that has failed: 32 MiB, the largest receive buffer that Linux has by default."""
DRAIN_TIMEOUT_NS: Final = 3_000 * NS_PER_MS
"""When the node stops. A client that never pauses then gets the replies of what has begun, within the 5 s that fronts have."""
LINGER_NS: Final = 500 * NS_PER_MS
"""Silence after our last byte before the socket is closed. Closed with unread bytes, TCP would discard the last replies."""


class RedisConnection(asyncio.Protocol):
    """See the module. Is a `ServedConnection` and a `Peer`."""

    def __init__(self, front: RedisServer, port: ClientListener, number: int) -> None:
        self.address = ""
        self.local_address = ""
        """The address that the client has connected to."""
        self.descriptor = -1
        self.cluster = ""
        self.opened_ns: int = port.limiter.clock.monotonic_ns()
        self.active_ns = self.opened_ns
        self.held_bytes = 0
        self.identities: list[str] = []
        """The names in the verified client certificate."""
        self.lost = False
        """Whether the socket has ended and no further command will begin. No limit counts its replies then, so they are dropped."""
        self._orphaned_bytes = 0
        """What its commands still hold once it is lost. They count as `Gateway.in_flight`."""
        self._server = front
        self._listener = port
        self._transport: Any = None
        """uvloop's transports are no subclasses of asyncio's."""
        self._tls = False
        self._parser = RespParser()
        self._turn_requested = False
        self._reading = True
        self._writable = True
        self._draining_since_ns = 0
        """Since then it is to end at the client's next pause."""
        self._eof_received = False
        """The client sends no more."""
        self._quitting = False
        """It takes no further command."""
        self._closed_ns = 0
        self.client: RedisClient = RedisClient(front, self, number)

    @property
    def metadata(self) -> dict[str, str | bytes]:
        """Commands carry none."""
        return {}

    def is_open(self) -> bool:
        """Whether replies can still reach the client."""
        return self._transport is not None

    def unparsed_bytes(self) -> int:
        """Returns the bytes of memory that hold received input which has not been dispatched as commands yet."""
        return self._parser.held_bytes()

    def buffered_bytes(self) -> int:
        """Written, and not yet taken by the socket."""
        return int(self._transport.get_write_buffer_size()) if self.is_open() else 0

    # --- Called by the transport --------------------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        peer, tcp = transport.get_extra_info("peername"), transport.get_extra_info("socket")
        if isinstance(peer, tuple):  # a socket that is gone has none
            self.address = format_address(peer[:2])
        local, self.descriptor = transport.get_extra_info("sockname"), tcp.fileno()
        if isinstance(local, tuple):
            self.local_address = format_address(local[:2])
        if not self._listener.register(self, self.descriptor):
            self._server.stats.rejected_connections += 1
            transport.abort()
            return
        self._transport, self._tls = transport, transport.get_extra_info("ssl_object") is not None
        self.identities = certificate_names(transport.get_extra_info("peercert") or {})
        self._server.connected[self.client.id] = self.client
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_TIME_MS // 1000)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_TIMEOUT_MS // 1000 // KEEPALIVE_PROBES)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)

    def data_received(self, data: bytes) -> None:
        self._server.stats.input_bytes += len(data)
        if not self._quitting:
            self._parser.feed(data)
            self.request_turn()
        elif self._closed_ns:
            self.active_ns = self._listener.limiter.clock.monotonic_ns()

    def eof_received(self) -> bool:
        self._eof_received = True
        self.request_turn()
        # TLS knows no half-closed connection.
        return self.is_open() and not self._tls

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self.request_turn()

    def connection_lost(self, exc: Exception | None) -> None:
        transport, self._transport, self._writable = self._transport, None, True
        self._server.connected.pop(self.client.id, None)
        if transport is None or self._quitting:
            self._unregister()
        elif exc is not None and not self._tls:
            self._read_remaining_input(transport)
        self.request_turn()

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
        if not self.lost:
            self._parser, self._quitting, self.lost = RespParser(), True, True
            self._listener.unregister(self)

    # --- The turn -----------------------------------------------------------------------------------------------------

    def request_turn(self) -> None:
        """Asks for a call of `turn`."""
        if not self._turn_requested:
            self._turn_requested = True
            self._server.mark_ready(self)

    def turn(self, now_ns: int) -> None:
        """Begins the commands that can begin, and writes the replies that are due."""
        client, transport = self.client, self._transport
        gone = transport is None or transport.is_closing()
        starved = self._start_commands(now_ns)
        replies = client.take_replies(now_ns)
        self._turn_requested = False
        if client.has_reply():
            self.request_turn()
        if gone and starved:
            if transport is None:
                self._unregister()
            client.unsubscribe_all()
            self._server.gateway.in_flight.bytes += client.held_bytes - self._orphaned_bytes
            self._orphaned_bytes = client.held_bytes
            return
        if replies and not gone and not self._closed_ns:
            transport.write(replies)
            self._server.stats.output_bytes += len(replies)
        if not starved and self._writable and client.is_ready():
            self.request_turn()
        reading = starved or not self._writable or self._parser.waiting_bytes < READ_AHEAD_BYTES_MAX
        if reading != self._reading and not (self._eof_received or gone):
            self._reading = reading
            (transport.resume_reading if reading else transport.pause_reading)()
        self._report_memory()
        if starved and (self._eof_received or self._quitting or self._is_drained()) and client.is_idle():
            self._close(now_ns)

    def _is_drained(self) -> bool:
        """Not after WATCH: a client that reconnects by itself would go on without it."""
        return self._draining_since_ns != 0 and not (self._parser.held_bytes() or self.client.transaction.is_pending())

    def _start_commands(self, now_ns: int) -> bool:
        """Returns whether none is left."""
        parser, client = self._parser, self.client
        left_bytes_min = parser.waiting_bytes - TURN_BYTES_MAX
        for _ in range(TURN_COMMANDS_MAX):
            if self._quitting:
                return True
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
                client.start_command(arguments, now_ns)
            if self._server.budget.spent():
                break
        return False

    def _report_memory(self) -> None:
        held = self.buffered_bytes() + self._parser.held_bytes()
        held += self.client.held_bytes + self.client.transaction.held_bytes
        self._listener.limiter.charge(held - self.held_bytes)
        self.held_bytes = held

    # --- The end; see `ServedConnection` ------------------------------------------------------------------------------

    def quit(self) -> None:
        """Answers the commands that have begun, then ends."""
        self._quitting = True
        self.request_turn()

    def _quit_with(self, error: CommandError) -> None:
        self.client.push(encode(error, self.client.protocol))
        self.quit()

    def _close(self, now_ns: int) -> None:
        if not self._closed_ns:
            self._closed_ns = self.active_ns = now_ns
            self._quitting = True
        if self._eof_received or now_ns - self.active_ns > LINGER_NS or not self._transport.can_write_eof():
            self._transport.close()
        else:
            self._transport.write_eof()

    def refuse(self, error: RaftCacheError) -> None:
        self._server.stats.rejected_connections += 1
        # Clients know it by these exact words. The log names the limit.
        self._quit_with(CommandError("ERR max number of clients reached"))

    def check_timeouts(self, now_ns: int) -> None:
        if self._closed_ns and now_ns - self._closed_ns > KEEPALIVE_TIMEOUT_MS * NS_PER_MS:
            self.abort()
        elif self._listener.stopping and now_ns - self._draining_since_ns > DRAIN_TIMEOUT_NS:
            self.quit()
        elif self.held_bytes or self._closed_ns:
            # The transport does not say when its buffer has drained.
            self.request_turn()

    def close_gracefully(self, now_ns: int) -> None:
        self._draining_since_ns = self._draining_since_ns or now_ns
        self.request_turn()

    def evict(self) -> None:
        self._server.stats.evicted_clients += 1
        self._listener.limiter.on_refused(
            self.address, "", f"it holds {self.held_bytes} bytes of limits.in_flight_bytes_max"
        )
        self.abort()

    def abort(self) -> None:
        self._turn_requested = False  # A turn that raised has left it set.
        self._quitting = True
        if self._transport is not None:
            self._transport.abort()
        elif not self.lost:
            self._unregister()
            self.request_turn()
