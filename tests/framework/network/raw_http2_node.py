"""A fake node on this project's HTTP/2 server connection. A test decides how it treats each request, including what no
correct node does.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from raftcache.net.http2.connection import Http2Limits
from raftcache.net.http2.grpc_wire import OK_RESPONSE, frame_message
from raftcache.net.http2.hpack import Fields
from raftcache.net.http2.server import Http2ServerConnection
from raftcache.net.http2.stream import DataReceived, HeadersReceived, Http2Event, Http2Stream, StreamReset

OK_BODY = b"answer"
TIMEOUT_SECONDS = 30.0


class Peer(asyncio.Protocol):
    """The fake node's end of one client connection."""

    def __init__(self, node: "WireNode") -> None:
        self.node = node
        self.http2 = Http2ServerConnection(node.limits, 0)
        self.transport: asyncio.Transport | None = None
        self.reads: list[int] = []
        """For each read from the socket, the number of requests that it completed."""
        self.resets: list[int] = []
        self.events: list[Http2Event] = []
        self.open_max = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.node.peers.append(self)
        if self.node.hello is not None:
            transport.write(self.node.hello)
        else:
            self.flush()

    def data_received(self, data: bytes) -> None:
        if self.node.hello is not None:
            return
        count = 0
        for event in self.http2.receive(data, 0):
            self.events.append(event)
            self.open_max = max(self.open_max, len(self.http2.streams))
            if isinstance(event, StreamReset):
                self.resets.append(event.code)
            elif isinstance(event, HeadersReceived | DataReceived):
                count += event.ended
                if isinstance(event, HeadersReceived):
                    self.node.heads.append(event.headers.fields)
                    self.node.timeouts_ns.append(event.stream.timeout_ns)
                self.node.on_event(self, event)
        self.reads.append(count)
        self.flush()

    def answer(self, stream: Http2Stream, body: bytes = OK_BODY) -> None:
        self.http2.sender.respond(stream, OK_RESPONSE, frame_message(body))

    def raw(self, data: bytes) -> None:
        """Queues arbitrary bytes for sending."""
        self.http2.sender.out.append(data)

    def flush(self) -> None:
        assert self.transport is not None
        if not self.transport.is_closing():
            while data := self.http2.sender.data_to_send():
                self.transport.write(data)

    def hang_up(self) -> None:
        assert self.transport is not None
        self.flush()
        self.transport.close()


On = Callable[[Peer, HeadersReceived | DataReceived], None]


class WireNode:
    """A fake HTTP/2 node that calls `on_event` for the headers and for each piece of data of a request."""

    def __init__(self, on_event: On, limits: Http2Limits, hello: bytes | None) -> None:
        self.on_event = on_event
        self.limits = limits
        self.hello = hello
        """The bytes to send instead of speaking HTTP/2, or None for a normal connection."""
        self.peers: list[Peer] = []
        self.heads: list[Fields] = []
        self.timeouts_ns: list[int] = []
        """The `grpc-timeout` of each request, for which `heads` has only a placeholder."""
        self.endpoint = ""


def when_complete(do: Callable[[Peer, Http2Stream], None]) -> On:
    """Returns an event handler that calls `do` when a request has arrived completely."""

    def on_event(peer: Peer, event: HeadersReceived | DataReceived) -> None:
        if event.ended:
            do(peer, event.stream)

    return on_event


async def until(condition: Callable[[], object]) -> None:
    """Waits until `condition()` is true. This event loop or another thread may make it so."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not condition():  # noqa: ASYNC110 # conditions are about whatever objects
            await asyncio.sleep(0.001)


answering = when_complete(lambda peer, stream: peer.answer(stream))
silent = when_complete(lambda peer, stream: None)


@asynccontextmanager
async def wire_node(
    on_event: On = answering,
    *,
    limits: Http2Limits | None = None,
    hello: bytes | None = None,
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[WireNode]:
    """Runs a `WireNode` on a free loopback port."""
    node = WireNode(on_event, limits or Http2Limits(), hello)
    server = await asyncio.get_running_loop().create_server(lambda: Peer(node), "127.0.0.1", 0, ssl=tls)
    node.endpoint = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server:
        yield node
        for peer in node.peers:
            assert peer.transport is not None
            peer.transport.abort()
        await asyncio.sleep(0)
