"""One connection to a Redis port: it reads commands, writes replies, accounts for their memory, and closes the
socket.

Rules of this file:
- clients repeat what a closed connection left open. So a connection that is to end first answers all that it has received;
- complete commands that have arrived are run, even if the client has gone. Until the last has begun, the connection stays under the
  limits of its port;
- many clients send a whole pipeline before they read. While a client takes no replies its commands wait, but are still received.
  `Clients` evicts it when that takes too much memory;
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
from raftcache.gateway.listener import KEEPALIVE_TIME_MS, KEEPALIVE_TIMEOUT_MS, ClientPort
from raftcache.gateway.redis.dispatch.client import Client
from raftcache.gateway.redis.protocol.parser import Parser
from raftcache.gateway.redis.protocol.replies import CommandError, encode
from raftcache.net.addresses import format_address

if TYPE_CHECKING:
    from raftcache.gateway.redis.server import RedisFront

READ_AHEAD_BYTES_MAX: Final = 256 << 10
"""Received while earlier commands run; the rest waits in the socket."""
TURN_BYTES_MAX: Final = 256 << 10
TURN_COMMANDS_MAX: Final = 256
"""The maximum number of commands, empty ones included, that one connection parses in one event loop iteration."""
KEEPALIVE_PROBES: Final = 4
LAST_READS_MAX: Final = 128
"""Reads of `READ_AHEAD_BYTES_MAX` from a socket that has failed: 32 MiB, the largest receive buffer that Linux has by default."""
PAUSE_AWAITED_NS: Final = 3_000 * NS_PER_MS
"""When the node stops. A client that never pauses then gets the replies of what has begun, within the 5 s that fronts have."""
LINGER_NS: Final = 500 * NS_PER_MS
"""Silence after our last byte before the socket is closed. Closed with unread bytes, TCP would discard the last replies."""


class RedisConnection(asyncio.Protocol):
    """See the module. Is a `ServedConnection` and a `Peer`."""

    def __init__(self, front: RedisFront, port: ClientPort, number: int) -> None:
        self.address = ""
        self.local_address = ""
        """The address that the client has connected to."""
        self.descriptor = -1
        self.cluster = ""
        self.born_ns: int = port.clients.clock.monotonic_ns()
        self.active_ns = self.born_ns
        self.held = 0
        self.identities: list[str] = []
        """The names in the verified client certificate."""
        self.lost = False
        """Whether the socket has ended and no further command will begin. No limit counts its replies then, so they are dropped."""
        self._left_bytes = 0
        """What its commands still hold once it is lost. They count as `Gateway.unfinished`."""
        self._front = front
        self._port = port
        self._transport: Any = None
        """uvloop's transports are no subclasses of asyncio's."""
        self._tls = False
        self._parser = Parser()
        self._touched = False
        self._reading = True
        self._writable = True
        self._leaving_ns = 0
        """Since then it is to end at the client's next pause."""
        self._hung_up = False
        """The client sends no more."""
        self._quitting = False
        """It takes no further command."""
        self._closed_ns = 0
        self.client: Client = Client(front, self, number)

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
        if not self._port.welcome(self, self.descriptor):
            self._front.stats.rejected_connections += 1
            transport.abort()
            return
        self._transport, self._tls = transport, transport.get_extra_info("ssl_object") is not None
        self.identities = certificate_names(transport.get_extra_info("peercert") or {})
        self._front.connected[self.client.id] = self.client
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_TIME_MS // 1000)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_TIMEOUT_MS // 1000 // KEEPALIVE_PROBES)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)

    def data_received(self, data: bytes) -> None:
        self._front.stats.input_bytes += len(data)
        if not self._quitting:
            self._parser.feed(data)
            self.touch()
        elif self._closed_ns:
            self.active_ns = self._port.clients.clock.monotonic_ns()

    def eof_received(self) -> bool:
        self._hung_up = True
        self.touch()
        # TLS knows no half-closed connection.
        return self.is_open() and not self._tls

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self.touch()

    def connection_lost(self, exc: Exception | None) -> None:
        transport, self._transport, self._writable = self._transport, None, True
        self._front.connected.pop(self.client.id, None)
        if transport is None or self._quitting:
            self._leave_port()
        elif exc is not None and not self._tls:
            self._read_rest(transport)
        self.touch()

    def _read_rest(self, transport: Any) -> None:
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

    def _leave_port(self) -> None:
        if not self.lost:
            self._parser, self._quitting, self.lost = Parser(), True, True
            self._port.farewell(self)

    # --- The turn -----------------------------------------------------------------------------------------------------

    def touch(self) -> None:
        """Asks for a call of `turn`."""
        if not self._touched:
            self._touched = True
            self._front.touch(self)

    def turn(self, now_ns: int) -> None:
        """Begins the commands that can begin, and writes the replies that are due."""
        client, transport = self.client, self._transport
        gone = transport is None or transport.is_closing()
        starved = self._take_commands(now_ns)
        replies = client.take_replies(now_ns)
        self._touched = False
        if client.has_reply():
            self.touch()
        if gone and starved:
            if transport is None:
                self._leave_port()
            client.let_go()
            self._front.gateway.unfinished.bytes += client.held_bytes - self._left_bytes
            self._left_bytes = client.held_bytes
            return
        if replies and not gone and not self._closed_ns:
            transport.write(replies)
            self._front.stats.output_bytes += len(replies)
        if not starved and self._writable and client.is_ready():
            self.touch()
        reading = starved or not self._writable or self._parser.waiting_bytes < READ_AHEAD_BYTES_MAX
        if reading != self._reading and not (self._hung_up or gone):
            self._reading = reading
            (transport.resume_reading if reading else transport.pause_reading)()
        self._charge()
        if starved and (self._hung_up or self._quitting or self._may_leave()) and client.is_idle():
            self._close(now_ns)

    def _may_leave(self) -> bool:
        """Not after WATCH: a client that reconnects by itself would go on without it."""
        return self._leaving_ns != 0 and not (self._parser.held_bytes() or self.client.transaction.is_pending())

    def _take_commands(self, now_ns: int) -> bool:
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
                client.take(arguments, now_ns)
            if self._front.budget.spent():
                break
        return False

    def _charge(self) -> None:
        held = self.buffered_bytes() + self._parser.held_bytes()
        held += self.client.held_bytes + self.client.transaction.held_bytes
        self._port.clients.charge(held - self.held)
        self.held = held

    # --- The end; see `ServedConnection` ------------------------------------------------------------------------------

    def quit(self) -> None:
        """Answers the commands that have begun, then ends."""
        self._quitting = True
        self.touch()

    def _quit_with(self, error: CommandError) -> None:
        self.client.push(encode(error, self.client.protocol))
        self.quit()

    def _close(self, now_ns: int) -> None:
        if not self._closed_ns:
            self._closed_ns = self.active_ns = now_ns
            self._quitting = True
        if self._hung_up or now_ns - self.active_ns > LINGER_NS or not self._transport.can_write_eof():
            self._transport.close()
        else:
            self._transport.write_eof()

    def refuse(self, error: RaftCacheError) -> None:
        self._front.stats.rejected_connections += 1
        # Clients know it by these exact words. The log names the limit.
        self._quit_with(CommandError("ERR max number of clients reached"))

    def look_after(self, now_ns: int) -> None:
        if self._closed_ns and now_ns - self._closed_ns > KEEPALIVE_TIMEOUT_MS * NS_PER_MS:
            self.abort()
        elif self._port.stopping and now_ns - self._leaving_ns > PAUSE_AWAITED_NS:
            self.quit()
        elif self.held or self._closed_ns:
            # The transport does not say when its buffer has drained.
            self.touch()

    def leave(self, now_ns: int) -> None:
        self._leaving_ns = self._leaving_ns or now_ns
        self.touch()

    def evict(self) -> None:
        self._front.stats.evicted_clients += 1
        self._port.clients.on_refused(self.address, "", f"it holds {self.held} bytes of limits.in_flight_bytes_max")
        self.abort()

    def abort(self) -> None:
        self._touched = False  # A turn that raised has left it set.
        self._quitting = True
        if self._transport is not None:
            self._transport.abort()
        elif not self.lost:
            self._leave_port()
            self.touch()
