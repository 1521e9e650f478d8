"""One TCP connection between two nodes. It parses received bytes into frames for its owner, and writes the owner's
outbox.

This is the thin asyncio layer. The owner decides what frames mean: `outbound` for connections that this node dialed,
`inbound` for those that it accepted.

Rules of this file:
- at most `WRITE_BYTES` are written at a time, and nothing while asyncio has paused writing. So an urgent message finds
  only a short queue ahead of it, in this process and in the kernel (`TCP_NOTSENT_LOWAT`);
- a peer counts as dead after a number of silent housekeeping rounds, not of seconds. A stall of this node's event loop
  counts as one round, so it does not make healthy peers look dead;
- frames are handled within a time budget that all connections share. While frames wait for a later event-loop
  iteration, nothing more is read;
- the owner's `on_closed` is called exactly once, however the connection ends.
"""

import asyncio
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, cast

from raftcache.errors import ProtocolError, RaftCacheError, UnsupportedVersion
from raftcache.flow_control.time_budget import SharedBudget
from raftcache.net.tls import check_peer_certificate
from raftcache.transport.frames import HELLO_FRAME_BYTES_MAX, FrameParser, FrameType, encode_frame
from raftcache.transport.local_users import LocalUserCheck, check_of
from raftcache.transport.outbox import Outbox

WRITE_BYTES = 1 << 20
"""The most bytes that one write takes from the outbox: 8 ms at 1 Gbit/s, a twelfth of a tick."""
WRITE_BUFFER_HIGH_BYTES = 256 << 10
"""asyncio pauses writing when its buffer holds more than this: 2 ms at 1 Gbit/s."""
WRITE_BUFFER_LOW_BYTES = 64 << 10
KERNEL_UNSENT_BYTES = 256 << 10
"""The most unsent bytes that the kernel may buffer (`TCP_NOTSENT_LOWAT`). Without a limit, the send buffer grows to 4
MiB and more.
"""
KEEPALIVE_PROBES = 3


@dataclass(slots=True)
class PeerTraffic:
    """Counters of the traffic with one peer, summed over all its connections. They only grow."""

    bytes_sent: int = 0
    bytes_received: int = 0
    writes: int = 0
    messages_dropped: int = 0
    dial_failures: int = 0


class ConnectionOwner(Protocol):
    """The object that receives the events and frames of a `PeerConnection`, and decides what they mean."""

    def on_connected(self, connection: "PeerConnection") -> None:
        """Handles a newly opened TCP or TLS connection, before any frame has arrived on it."""

    def on_frame(self, connection: "PeerConnection", frame_type: FrameType, payload: memoryview) -> None:
        """Handles one received frame. `payload` is valid only during the call.

        Raises: `ProtocolError` or `UnsupportedVersion`, which close the connection.
        """
        ...

    def on_closed(self, connection: "PeerConnection", error: RaftCacheError | OSError | None) -> None:
        """Handles the end of the connection. `error` is None if it was closed in an orderly way."""
        ...


class PeerConnection(asyncio.Protocol):
    """Passes received frames to its owner, and writes those in `outbox` as fast as the socket takes them."""

    def __init__(
        self,
        owner: ConnectionOwner,
        outbox: Outbox,
        traffic: PeerTraffic,
        budget: SharedBudget,
        *,
        idle_timeout_ms: int,
        node_names: tuple[str, ...],
        refuses_other_users: Callable[[], bool],
    ) -> None:
        self.outbox = outbox
        self.traffic = traffic
        self.parser = FrameParser(HELLO_FRAME_BYTES_MAX)
        self.established = False
        """Whether the handshake is done. Until then the outbox is not written; only `write_frame` sends anything."""
        self.ended = False
        """Whether the connection is closed or closing. Nothing more is then read or written."""
        self.closed = asyncio.Event()
        """An event that is set once the socket is closed and the owner's `on_closed` has run."""
        self.silent_rounds = 0
        """The housekeeping rounds since the peer's last byte. The owner increments it, and this class resets it."""
        self._owner: ConnectionOwner | None = owner
        """None once the socket is closed, so that an owner which refers to this connection is freed with it."""
        self._budget = budget
        self._deferred = False
        """Whether received frames wait for a later event-loop iteration. Reading pauses meanwhile."""
        self._idle_timeout_ms = idle_timeout_ms
        self._node_names = node_names
        self._refuses_other_users = refuses_other_users
        self.user_check: LocalUserCheck | None = None
        """The check of who owns the other end, or None under TLS."""
        self._transport: asyncio.Transport | None = None
        self.paused = False
        """Whether asyncio has paused writing, because its buffer is full."""
        self.reading_paused = False
        """Whether the owner has paused reading."""
        self._continuing = False
        """Whether a call of `_continue`, which writes more of the outbox, is scheduled."""
        self._error: RaftCacheError | OSError | None = None

    # --- Called by asyncio ----------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Configures the socket and tells the owner, unless the peer's TLS certificate is refused."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_HIGH_BYTES, low=WRITE_BUFFER_LOW_BYTES)
        set_socket_options(transport.get_extra_info("socket"), self._idle_timeout_ms)
        secured = transport.get_extra_info("ssl_object")
        if secured is not None:
            try:
                check_peer_certificate(secured.getpeercert(binary_form=True), self._node_names)
            except RaftCacheError as error:
                self.abort(error)
                return
        assert self._owner is not None
        self.user_check = check_of(transport, self._refuses_other_users)
        self._owner.on_connected(self)

    def data_received(self, data: bytes) -> None:
        if self.ended:
            return
        self.silent_rounds = 0
        self.traffic.bytes_received += len(data)
        self.parser.receive(data)
        if not self._deferred:
            self._handle_frames()

    def _handle_frames(self) -> None:
        """Passes complete frames to the owner. If the time budget is spent, it pauses reading and defers the rest."""
        parser = self.parser
        try:
            while not (self.ended or parser.needs_data):
                if self._budget.spent() and self._transport is not None:
                    self._deferred = True
                    self._transport.pause_reading()
                    self._budget.defer(self._handle_deferred)
                    return
                frame = parser.next_frame()
                if frame is not None and self._owner is not None:
                    # The sender of a refusal has closed its socket, which then has no owner.
                    if self.user_check is not None and frame[0] is not FrameType.REFUSE:
                        self.user_check.require_trusted()
                    self._owner.on_frame(self, *frame)
        except (ProtocolError, UnsupportedVersion) as error:
            self.abort(error)

    def _handle_deferred(self) -> None:
        """Handles the deferred frames, and resumes reading unless something else has paused it."""
        self._deferred, self.silent_rounds = False, 0
        self._handle_frames()
        if self._transport is not None and not (self.ended or self._deferred or self.reading_paused):
            self._transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended = True
        if self._error is None and isinstance(exc, OSError):
            self._error = exc
        self._transport = None
        owner, error = self._owner, self._error
        self._owner = self._error = None  # The error's traceback may refer to this connection too.
        if owner is not None:
            owner.on_closed(self, error)
        self.closed.set()

    def pause_writing(self) -> None:
        self.paused = True

    def resume_writing(self) -> None:
        self.paused = False
        self.write_pending()

    # --- Called by the owner ----------------------------------------------------------------------------------------------

    def establish(self, payload_bytes_max: int) -> None:
        """Ends the handshake: frames of up to `payload_bytes_max` are now accepted, and the outbox may be written."""
        self.established = True
        self.parser.payload_bytes_max = payload_bytes_max

    def write_frame(self, frame_type: FrameType, payload: bytes) -> None:
        """Writes one frame, bypassing the outbox. It is only for the handshake and the last frame before closing."""
        if self._transport is not None and not self.ended:
            self._write(encode_frame(frame_type, payload))

    def write_pending(self) -> None:
        """Writes about `WRITE_BYTES` of the queued frames to the socket, unless writing is paused or the handshake is
        not done. The rest is written in later event-loop iterations, without another call.
        """
        outbox = self.outbox
        if not self._writable() or outbox.is_empty():
            return
        data = outbox.take(WRITE_BYTES)
        if data:
            self._write(data)
        # The kernel took everything, so asyncio will not call `resume_writing`. Continue after other work on the event
        # loop.
        if self._writable() and not outbox.is_empty() and not self._continuing:
            self._continuing = True
            asyncio.get_running_loop().call_soon(self._continue)

    def _writable(self) -> bool:
        return self.established and not self.paused and not self.ended

    def _continue(self) -> None:
        """Writes more of what the previous event-loop iteration has left in the outbox."""
        self._continuing = False
        self.write_pending()

    def _write(self, data: bytearray) -> None:
        assert self._transport is not None
        self.traffic.writes += 1
        self.traffic.bytes_sent += len(data)
        self._transport.write(data)

    def pause_reading(self) -> None:
        """Stops reading from the socket, so that TCP slows the peer down. It is used when the peer does not read our
        responses, or sends a snapshot faster than the disk takes it.
        """
        if not self.reading_paused and self._transport is not None and not self.ended:
            self.reading_paused = True
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self.reading_paused and self._transport is not None and not self.ended:
            self.reading_paused = False
            if not self._deferred:
                self._transport.resume_reading()

    def close(self) -> None:
        """Closes the connection once the written bytes are sent. If that takes too long, the owner must call `abort`."""
        if not self.ended and self._transport is not None:
            self.ended = True
            self._transport.close()

    def abort(self, error: RaftCacheError | OSError | None) -> None:
        """Closes the connection at once, so written bytes may be lost. The owner's `on_closed` gets `error`."""
        self.ended = True
        if self._error is None:
            self._error = error
        if self._transport is not None:
            self._transport.abort()


def set_socket_options(sock: socket.socket | None, idle_timeout_ms: int) -> None:
    """Configures a TCP socket for peer traffic: disables Nagle's algorithm, limits the unsent data in the kernel, and
    makes the kernel notice a dead peer after about `idle_timeout_ms`.
    """
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    probe_s = max(1, idle_timeout_ms // 1000 // KEEPALIVE_PROBES)
    for name, value in (
        ("TCP_KEEPIDLE", probe_s),
        ("TCP_KEEPINTVL", probe_s),
        ("TCP_KEEPCNT", KEEPALIVE_PROBES),
        # RFC 5482: how long sent data may stay unacknowledged. Without it a cut cable shows after 15 minutes.
        ("TCP_USER_TIMEOUT", idle_timeout_ms),
        ("TCP_NOTSENT_LOWAT", KERNEL_UNSENT_BYTES),
    ):
        option = getattr(socket, name, None)  # Linux has all of them, other systems some
        if option is not None:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
