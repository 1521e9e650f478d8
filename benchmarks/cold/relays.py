"""TCP relays in front of the nodes' peer ports. They count what the nodes send each other, and can break a snapshot.

The nodes' own metrics would not do: they restart with a node, and a sender does not count its snapshots.
"""

import contextlib
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer

from benchmarks.cold.servers import LimitedCluster, Setup
from raftcache.model.ids import CATALOG_SHARD
from raftcache.transport.frames import FrameParser, FrameType
from raftcache.transport.snapshots import SNAPSHOT_BEGIN

CHUNK_BYTES = 1 << 18
OPENING_FRAMES = 2
"""A snapshot is announced in the second frame of its connection."""


@dataclass
class Stream:
    """One direction of one connection."""

    sent_bytes: int = 0
    snapshot_bytes: int = 0
    """The size of the snapshot transfer that it has announced, or 0 if it carries other messages."""


@dataclass
class Interruption:
    """An order to close the connection of the next snapshot of the data, once a fraction of it has passed."""

    fraction: float
    before_closing: Callable[[], object]
    broken: Stream | None = None
    """The stream that was closed."""


class PeerRelay(ThreadingTCPServer):
    """Forwards the connections of `port` to a node's peer port, until `stack` is closed."""

    daemon_threads = True

    def __init__(self, stack: contextlib.ExitStack, peer_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _PeerConnection)
        self.port, self.peer_port = self.server_address[1], peer_port
        self.streams: list[Stream] = []
        self.interruption: Interruption | None = None
        threading.Thread(target=self.serve_forever, args=(0.05,)).start()
        stack.callback(self.server_close)
        stack.callback(self.shutdown)

    def forward(self, *, source: socket.socket, target: socket.socket) -> None:
        """Copies one direction of a connection until it ends or is interrupted, and then ends both directions."""
        stream, parser, frames, is_data = Stream(), FrameParser(), 0, False
        self.streams.append(stream)
        with contextlib.suppress(OSError):
            while chunk := source.recv(CHUNK_BYTES):
                stream.sent_bytes += len(chunk)
                if frames < OPENING_FRAMES:
                    parser.receive(chunk)
                while frames < OPENING_FRAMES and (frame := parser.next_frame()) is not None:
                    frames += 1
                    if frame[0] is FrameType.SNAPSHOT_BEGIN:
                        begin = SNAPSHOT_BEGIN.decode(bytes(frame[1]))
                        stream.snapshot_bytes, is_data = begin.size, begin.shard != CATALOG_SHARD
                target.sendall(chunk)
                if is_data and self._interrupts(stream):
                    break
        for each in (source, target):
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _interrupts(self, stream: Stream) -> bool:
        order = self.interruption
        if order is None or stream.sent_bytes < order.fraction * stream.snapshot_bytes:
            return False
        self.interruption = None
        order.before_closing()
        order.broken = stream
        return True


class _PeerConnection(BaseRequestHandler):
    server: PeerRelay

    def handle(self) -> None:
        relay = self.server
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", relay.peer_port)) as node:
            for each in (node, self.request):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            back = threading.Thread(target=lambda: relay.forward(source=node, target=self.request), daemon=True)
            back.start()
            relay.forward(source=self.request, target=node)
            back.join()


class RelayedCluster(LimitedCluster):
    """Three nodes that reach each other only through their relays."""

    def __init__(self, stack: contextlib.ExitStack, root: Path, setup: Setup) -> None:
        self._stack = stack
        self.relays: dict[str, PeerRelay] = {}
        super().__init__(stack, root, setup, nodes=3)

    def start(self) -> None:
        for node in self.nodes:
            relay = self.relays[node.name] = PeerRelay(self._stack, node.peer_port)
            node.settings["listen.advertise"] = f"peer=127.0.0.1:{relay.port}"
        super().start()

    def sent_bytes(self) -> int:
        """Returns all bytes that any node has sent to any other, including heartbeats."""
        return sum(stream.sent_bytes for relay in self.relays.values() for stream in relay.streams)

    def snapshots(self) -> list[Stream]:
        """Returns all snapshot transfers that have begun."""
        return [stream for relay in self.relays.values() for stream in relay.streams if stream.snapshot_bytes]
