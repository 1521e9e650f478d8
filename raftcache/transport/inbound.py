"""The listening side of the peer network: connections that other nodes have dialed. They bring Raft messages, requests
and snapshots.

Rules of this file:
- before the handshake, nothing from the peer is trusted, and no frame larger than a HELLO is buffered;
- each peer has one inbound link. A newer one replaces the older one, whose other end is probably dead;
- until both ends belong to the same cluster, only bootstrap RPCs (such as init and join) are accepted;
- unsent responses are bounded. Beyond the limit a large response is dropped and its request gets an error. If small
  responses pile up too, this node stops reading from the peer.
"""

import asyncio
import socket
from collections.abc import Callable
from functools import partial

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import ConfigError, Overloaded, ProtocolError, RaftCacheError, Unavailable
from raftcache.model.ids import NodeId
from raftcache.net.addresses import format_address
from raftcache.net.tls import PeerTls
from raftcache.net.tls_server import TlsServer
from raftcache.transport.codec import decode_section
from raftcache.transport.connection import PeerConnection, PeerTraffic
from raftcache.transport.frames import FrameType
from raftcache.transport.handshake import (
    DURABLE,
    HELLO_REPLY,
    NEVER_SEEN,
    Address,
    ConnectionPurpose,
    Hello,
    HelloRefusal,
    HelloRefusalReason,
    HelloReply,
    PeerIdentity,
    decode_hello,
    encode_refusal,
    same_cluster,
)
from raftcache.transport.local_node import LocalNode
from raftcache.transport.outbound import PING
from raftcache.transport.outbox import Outbox
from raftcache.transport.requests import (
    RESPONSE_BYTES_MAX,
    RPC_HEADER_BYTES,
    URGENT_RPCS,
    ResponseStatus,
    decode_request,
    encode_error,
    encode_goodbye,
    encode_response,
)
from raftcache.transport.snapshots import IncomingSnapshots, SnapshotReceiver

RESPONSE_BYTES_WAITING_FACTOR = 4
"""The limit for unsent responses to one peer, as a multiple of `PeerSettings.rpc_bytes_max`. Beyond it large responses
are dropped, so that the connection, which also carries Raft messages, keeps working.
"""
SMALL_RESPONSE_BYTES = 16 << 10
"""A response up to this size is queued even beyond the limit for unsent responses, because it may report the outcome of
a write. The limit on requests in flight bounds the number of such responses.
"""
SILENCE_NS_MAX = 60 * NS_PER_SECOND
"""A link is closed unread after this long without a frame. Pings prevent that unless this node was paused. A forwarded
write in its socket would get a new deadline, although its idempotency key may have expired.
"""
LISTEN_BACKLOG = 128
TLS_HANDSHAKES_MAX = 16
"""The most TLS handshakes in progress at once on the peer port. Nodes are few, and seldom connect."""


class PeerListener:
    """The listening socket of the peer port, and all connections that it has accepted. A *link* is a peer's long-lived
    connection for its Raft messages and requests.
    """

    def __init__(
        self, local: LocalNode, snapshots: IncomingSnapshots, *, on_inbound_link: Callable[[NodeId], None]
    ) -> None:
        self.snapshots = snapshots
        self._local = local
        self._on_inbound_link = on_inbound_link
        self._accepted: dict[InboundConnection, None] = {}
        """The open connections, oldest first. The dict serves as an ordered set."""
        self._server: asyncio.Server | TlsServer | None = None
        self._stopped = False

    async def start(self) -> Address:
        """Starts listening, and returns the bound address. Port 0 selects a free port.

        Raises: `ConfigError` if the address cannot be resolved; `OSError` if it cannot be bound.
        """
        host, port = self._local.settings.listen
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        except OSError as error:
            raise ConfigError(
                f"the address to listen on, {format_address((host, port))}, cannot be resolved: {error}"
            ) from None
        family, _, _, _, address = found[0]
        dual_stack = family == socket.AF_INET6 and address[0] == "::" and socket.has_dualstack_ipv6()
        listening = socket.create_server(address[:2], family=family, backlog=LISTEN_BACKLOG, dualstack_ipv6=dual_stack)
        bound: tuple[str, int] = listening.getsockname()[:2]
        if self._local.tls is None:
            self._server = await loop.create_server(self._accept, sock=listening, backlog=LISTEN_BACKLOG)
        else:
            self._server = TlsServer(
                [listening],
                self._accept,
                self._local.tls.accept,
                handshakes_max=TLS_HANDSHAKES_MAX,
                handshake_seconds=self._local.settings.dial_timeout_ms / 1000,
                on_refused=self._on_tls_refused,
            )
        return bound[0], bound[1]

    def _accept(self) -> PeerConnection:
        return InboundConnection(self, self._local).connection

    def _on_tls_refused(self, address: str, certificate: str, reason: str) -> None:
        self._local.report("peer_refused", peer=0, address=address, certificate=certificate, error=reason)

    def reload_tls(self, tls: PeerTls) -> None:
        """Uses these certificates for new connections. Open connections are not affected."""
        assert isinstance(self._server, TlsServer), "a port without TLS has no certificates"
        self._local.tls = tls
        self._server.context = tls.accept

    def housekeep(self) -> None:
        """Checks the timeouts of all accepted connections. It is called every `housekeeping_ms`."""
        for accepted in list(self._accepted):
            accepted.housekeep()

    def drop_bootstrap_links(self) -> None:
        """Ends the links from before this node joined its cluster, so that the peers dial again as members."""
        for accepted in list(self._accepted):
            # The one-shot connection that told this node to join still waits for its response. It closes by itself.
            if accepted.bootstrap_only and accepted.purpose is not ConnectionPurpose.ONE_SHOT:
                accepted.say_goodbye()

    def stop(self) -> None:
        """Stops accepting connections, and begins a graceful shutdown of the open ones."""
        if self._server is not None:
            self._server.close()
        self._stopped = True
        for accepted in list(self._accepted):
            accepted.say_goodbye()

    @property
    def connections(self) -> list[PeerConnection]:
        """The open connections that peers have dialed."""
        return [accepted.connection for accepted in self._accepted]

    def response_bytes_waiting(self, node: NodeId) -> int:
        """Returns the bytes of responses that are queued for `node` and not yet written to its socket."""
        accepted = self._local.inbound_links.get(node)
        return accepted.connection.outbox.rpc_bytes_waiting if isinstance(accepted, InboundConnection) else 0

    # --- Called by the accepted connections ---------------------------------------------------------------------------

    def admit(self, accepted: "InboundConnection") -> bool:
        """Registers a new connection, and returns whether it may stay.

        At the connection limit, the oldest connection without a handshake is closed in its favor. Returns False if
        there is no such connection, or if the listener has stopped meanwhile.
        """
        if self._stopped:
            return False
        settings = self._local.settings
        if len(self._accepted) >= settings.accepted_max + min(len(self._local.inbound_links), settings.links_max):
            # Prefer the new connection, which may be a peer, to one that has not identified itself.
            silent = next((other for other in self._accepted if other.node is None), None)
            if silent is None:
                return False
            del self._accepted[silent]
            silent.connection.abort(Unavailable("a connection without a handshake was closed in favor of a new one"))
        self._accepted[accepted] = None
        return True

    def on_link_confirmed(self, accepted: "InboundConnection", theirs: PeerIdentity) -> None:
        """Registers a link whose handshake is complete, in place of the same peer's older one."""
        node = theirs.node
        self._local.record_peer(theirs)
        older = self._local.inbound_links.get(node)
        self._local.inbound_links[node] = accepted
        if isinstance(older, InboundConnection):
            older.connection.abort(Unavailable(f"node {node} opened a newer link"))
        self._on_inbound_link(node)
        self._local.handler.on_connected(node, theirs.address)

    def on_closed(self, accepted: "InboundConnection") -> None:
        self._accepted.pop(accepted, None)
        node = accepted.node
        if node is not None and self._local.inbound_links.get(node) is accepted:
            del self._local.inbound_links[node]


class InboundConnection:
    """Handles the handshake and the frames of one connection that a peer has dialed."""

    def __init__(self, listener: PeerListener, local: LocalNode) -> None:
        settings = local.settings
        self.node: NodeId | None = None
        """The node at the other end, or None before the handshake."""
        self.bootstrap_only = False
        """Whether the two nodes do not share a cluster yet, so that only bootstrap RPCs are accepted."""
        self.boot_id = 0
        self.received_bytes_at_conflict = -1
        self._unconfirmed: PeerIdentity | None = None
        """The peer's identity, only while the handshake of a link waits for its last frame (see `_on_confirmation`)."""
        self._listener = listener
        self._local = local
        self.purpose = ConnectionPurpose.LINK
        self._response_bytes_max = settings.rpc_bytes_max * RESPONSE_BYTES_WAITING_FACTOR
        small = settings.requests_in_flight_max * (SMALL_RESPONSE_BYTES + RPC_HEADER_BYTES)
        outbox = Outbox(bulk_bytes_max=0, rpc_bytes_max=self._response_bytes_max + small)
        self._snapshot: SnapshotReceiver | None = None
        self._last_request_id = 0
        self._requests_in_flight = 0
        """The number of requests that were received and have no response yet."""
        self._dirty = False
        self._leaving = False
        """Whether this node has sent GOODBYE, and so ignores further requests."""
        self._handshake_rounds = 0
        """How many `housekeep` calls have found the handshake incomplete. Bytes that trickle in do not reset it."""
        self._bytes_sent = 0
        """The bytes sent as of the last housekeeping round. If more were sent since, the peer is still reading, however
        slowly.
        """
        self._last_frame_ns = local.clock.monotonic_ns()
        self.connection = local.new_connection(self, outbox, PeerTraffic())

    # --- Called by the connection -----------------------------------------------------------------------------------------

    def on_connected(self, connection: PeerConnection) -> None:
        """Registers the newly accepted connection with the listener, or aborts it if there are too many."""
        if not self._listener.admit(self):
            connection.abort(Overloaded("too many connections from other nodes"))

    def on_frame(self, connection: PeerConnection, frame_type: FrameType, payload: memoryview) -> None:
        """Dispatches a frame. Raises: `ProtocolError` if it does not belong on this connection."""
        node = self.node
        if node is None:
            self._on_hello(connection, frame_type, bytes(payload))
            return
        if self._unconfirmed is not None:
            self._on_confirmation(self._unconfirmed, frame_type, bytes(payload))
            return
        before_ns, self._last_frame_ns = self._last_frame_ns, self._local.clock.monotonic_ns()
        if self._last_frame_ns - before_ns > SILENCE_NS_MAX and self.purpose is ConnectionPurpose.LINK:
            connection.abort(Unavailable(f"this node was paused, so the frames of node {node} are outdated"))
            return
        match frame_type:
            case FrameType.RAFT:
                if self.bootstrap_only or self.purpose is not ConnectionPurpose.LINK:
                    raise ProtocolError(f"node {node} sent Raft messages on a connection that is not for them")
                self._local.handler.on_messages(node, decode_section(payload))
            case FrameType.REQUEST:
                self._on_request(node, payload)
            case FrameType.PING:
                if len(payload) != PING.size:
                    raise ProtocolError(f"node {node} sent a ping of {len(payload)} bytes")
                connection.outbox.add_control(FrameType.PONG, bytes(payload))
                connection.write_pending()
            case FrameType.SNAPSHOT_BEGIN | FrameType.SNAPSHOT_CHUNK | FrameType.SNAPSHOT_END:
                if self._snapshot is None:
                    raise ProtocolError(
                        f"node {node} sent a {frame_type.name} frame on a connection that is not for snapshots"
                    )
                self._snapshot.on_frame(frame_type, bytes(payload))
            case FrameType.DURABLE:
                self._on_durable(node, payload)
            case FrameType.GOODBYE:
                connection.close()
            case _:
                raise ProtocolError(f"node {node} sent a {frame_type.name} frame on a connection that it dialed")

    def on_closed(self, connection: PeerConnection, error: RaftCacheError | OSError | None) -> None:
        """Unregisters the closed connection.

        A restarted peer breaks off the handshake when it learns from it that its data directory is a stale copy. So
        such a close is recorded as a refusal for that reason.
        """
        if self._snapshot is not None:
            self._snapshot.abort()
        if error is not None and not isinstance(error, OSError | Unavailable | Overloaded):
            self._local.report("peer_refused", peer=self.node or 0, error=str(error))
        theirs = self._unconfirmed
        if theirs is not None and self._local.last_seen.get(theirs.node, NEVER_SEEN)[0] not in (0, self.boot_id):
            self._local.record_refusal(
                theirs.node,
                f"node {self.node} aborted the handshake because it runs on an old copy of its data directory; see "
                "its log for what to do",
            )
        self._listener.on_closed(self)

    # --- The handshake ------------------------------------------------------------------------------------------------

    def _on_hello(self, connection: PeerConnection, frame_type: FrameType, payload: bytes) -> None:
        """Answers the first frame with HELLO_REPLY or REFUSE. Raises: `ProtocolError` unless it is a valid HELLO."""
        if frame_type is not FrameType.HELLO:
            raise ProtocolError(f"a connection began with a {frame_type.name} frame")
        local = self._local
        hello = decode_hello(payload)
        theirs = hello.identity
        verdict = self._check_hello(hello)
        if isinstance(verdict, HelloRefusal):
            if verdict.reason is not HelloRefusalReason.BUSY or hello.purpose is ConnectionPurpose.SNAPSHOT:
                harmless = verdict.reason in (HelloRefusalReason.TARGET, HelloRefusalReason.BUSY)
                local.record_refusal(theirs.node, verdict.explanation, harmless=harmless)
            connection.write_frame(FrameType.REFUSE, encode_refusal(verdict))
            connection.close()
            return
        self.node = theirs.node
        self.purpose, self.boot_id = hello.purpose, theirs.boot_position[0]
        connection.outbox.frame_bytes_max = min(theirs.frame_bytes_max, local.settings.limits.frame_bytes_max)
        connection.traffic = local.traffic_of(theirs.node)
        connection.write_frame(FrameType.HELLO_REPLY, HELLO_REPLY.encode(verdict))
        connection.establish(local.settings.limits.frame_bytes_max)
        self.bootstrap_only = not same_cluster(local.identity, theirs)
        if self.bootstrap_only:
            return
        if hello.purpose is ConnectionPurpose.SNAPSHOT:
            self._snapshot = SnapshotReceiver(self._listener.snapshots, theirs.node, connection)
        elif hello.purpose is ConnectionPurpose.LINK:
            self._unconfirmed = theirs

    def _check_hello(self, hello: Hello) -> HelloReply | HelloRefusal:
        """Returns the reply or the refusal for `hello`, after the checks that depend on the connection's purpose."""
        verdict = self._local.check_hello(hello)
        if isinstance(verdict, HelloRefusal):
            return verdict
        if hello.purpose is ConnectionPurpose.LINK:
            return self._local.check_duplicate_node(hello.identity) or verdict
        if hello.purpose is ConnectionPurpose.SNAPSHOT and not self._listener.snapshots.has_capacity:
            why = f"node {self._local.identity.node} is already receiving its maximum number of snapshots"
            return HelloRefusal(HelloRefusalReason.BUSY, why)
        return verdict

    def _on_confirmation(self, theirs: PeerIdentity, frame_type: FrameType, payload: bytes) -> None:
        """Handles the last frame of the handshake, by which the peer confirms that it is no stale copy."""
        if frame_type is not FrameType.DURABLE:
            raise ProtocolError(f"node {theirs.node} sent a {frame_type.name} frame before the end of the handshake")
        self._unconfirmed = None
        self._listener.on_link_confirmed(self, theirs)
        self._on_durable(theirs.node, payload)

    def _on_durable(self, node: NodeId, payload: bytes | memoryview) -> None:
        """Records the peer's durable disk position, so that a stale copy of its data directory can be refused."""
        if len(payload) != DURABLE.size:
            raise ProtocolError(f"node {node} sent a DURABLE frame of {len(payload)} bytes")
        log, votes = DURABLE.unpack(payload)
        self._local.record_position(node, (self.boot_id, log, votes))
        if node in self._local.last_seen:
            self._local.handler.on_durable_position(node)

    # --- Requests -----------------------------------------------------------------------------------------------------

    def _on_request(self, node: NodeId, payload: memoryview) -> None:
        """Passes a request to the handler, unless the peer is not in this cluster or has too many in flight."""
        request_id, rpc_number, body = decode_request(payload)
        is_urgent = rpc_number in URGENT_RPCS
        if request_id <= self._last_request_id and not is_urgent:
            raise ProtocolError(f"node {node} sent request {request_id} after {self._last_request_id}")
        if self._leaving:
            return  # Our GOODBYE has told the peer that this request will not be served.
        if not is_urgent:
            self._last_request_id = request_id
        self._requests_in_flight += 1
        if self.bootstrap_only and rpc_number not in self._local.bootstrap_rpcs:
            self._respond(request_id, ResponseStatus.NOT_INITIALISED, b"")
        elif self._requests_in_flight > self._local.settings.requests_in_flight_max:
            self._respond(request_id, ResponseStatus.OVERLOADED, b"")
        else:
            self._local.handler.on_request(node, rpc_number, body, partial(self._on_served, request_id, is_urgent))

    def _on_served(self, request_id: int, is_urgent: bool, outcome: bytes | RaftCacheError) -> None:
        if isinstance(outcome, RaftCacheError):
            self._respond(request_id, ResponseStatus.ERROR, encode_error(outcome))
        else:
            self._respond(request_id, ResponseStatus.OK, outcome, is_urgent=is_urgent)

    def _respond(self, request_id: int, status: ResponseStatus, payload: bytes, *, is_urgent: bool = False) -> None:
        """Queues a response in as many frames as it needs, or `TOO_LARGE` if it exceeds the limits."""
        if self.connection.ended:
            return
        self._requests_in_flight -= 1
        assert self._requests_in_flight >= 0, f"request {request_id} of node {self.node} got two responses"
        outbox = self.connection.outbox
        waiting = outbox.rpc_bytes_waiting
        congested = (
            waiting > 0 and waiting + len(payload) > self._response_bytes_max and len(payload) > SMALL_RESPONSE_BYTES
        )
        if congested or len(payload) > min(RESPONSE_BYTES_MAX, self._response_bytes_max):
            status, payload = ResponseStatus.TOO_LARGE, b""
        part_bytes = outbox.frame_bytes_max - RPC_HEADER_BYTES
        last = max(0, len(payload) - 1) // part_bytes * part_bytes
        parts = [
            encode_response(request_id, ResponseStatus.PART, payload[at : at + part_bytes])
            for at in range(0, last, part_bytes)
        ]
        for frame in (*parts, encode_response(request_id, status, payload[last:] if last else payload)):
            if not outbox.add_rpc_frame(frame, is_urgent=is_urgent and not parts):
                self.connection.abort(Overloaded(f"node {self.node} is not reading the responses to its requests"))
                return
        if outbox.rpc_bytes_waiting > self._response_bytes_max:
            self.connection.pause_reading()
        if not self._dirty:
            self._dirty = True
            self._local.flush_queue.dirty.append(self)
            self._local.flush_queue.flush_soon()

    @property
    def silent_ms(self) -> int:
        """The time since the peer last sent a byte, in steps of `housekeeping_ms`."""
        return self.connection.silent_rounds * self._local.settings.housekeeping_ms

    def flush(self) -> None:
        """Writes as much of the queued responses as the socket accepts."""
        self._dirty = False
        self.connection.write_pending()

    # --- Housekeeping -------------------------------------------------------------------------------------------------

    def say_goodbye(self) -> None:
        """Begins a graceful shutdown: requests received so far still get their responses, and later ones are ignored.
        The connection is closed at once if its handshake is incomplete or it carries a snapshot.
        """
        if self.node is None or self._snapshot is not None:
            self.connection.close()
            return
        self._leaving = True
        self.connection.outbox.add_control(FrameType.GOODBYE, encode_goodbye(self._last_request_id))
        self.connection.write_pending()

    def housekeep(self) -> None:
        """Enforces the timeouts, and resumes reading once the unsent responses are down to half of their limit."""
        settings, connection = self._local.settings, self.connection
        if self.node is None:
            self._handshake_rounds += 1
            if self._handshake_rounds * settings.housekeeping_ms >= settings.dial_timeout_ms:
                connection.abort(Unavailable("a connection did not complete its handshake in time"))
            return
        connection.silent_rounds += 1
        if connection.reading_paused and self._snapshot is None:
            # While reading is paused, silence means nothing. The peer counts as alive if it reads our responses.
            if connection.outbox.rpc_bytes_waiting <= self._response_bytes_max // 2:
                connection.resume_reading()
            if connection.traffic.bytes_sent != self._bytes_sent:
                self._bytes_sent = connection.traffic.bytes_sent
                connection.silent_rounds = 0
        if self._snapshot is not None and not connection.ended:
            timeout_ms = self._snapshot.timeout_ms(settings)
        else:
            timeout_ms = settings.idle_timeout_ms
        if self.silent_ms >= timeout_ms:
            connection.abort(Unavailable(f"node {self.node} was silent for {self.silent_ms} ms"))
