"""Real peer networks on loopback whose handlers record what arrives, and a peer that a test drives frame by frame."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.formats.feature_level import BASE
from raftcache.model.ids import ClusterId, Index, NodeId, ReplicaId, ShardId, Term
from raftcache.net.tls import PeerTls
from raftcache.raft.messages import AppendEntries, EntryKind, Heartbeat, LogEntry, Message
from raftcache.storage.boot_ids import BootHistory
from raftcache.transport.codec import decode_section
from raftcache.transport.frames import FrameParser, FrameType, encode_frame
from raftcache.transport.handshake import (
    DURABLE,
    HELLO_REPLY,
    NEVER_SEEN,
    PROTOCOL_VERSION_MAX,
    Address,
    BootPosition,
    ConnectionPurpose,
    Hello,
    HelloReply,
    PeerIdentity,
    decode_hello,
    encode_hello,
    same_cluster,
)
from raftcache.transport.local_node import LocalNode, PeerSettings, Respond, identity_of
from raftcache.transport.network import PeerNetwork
from raftcache.transport.snapshots import BeginSnapshot, SnapshotSink
from tests.framework.fakes.disk import SimulatedDisk

CLUSTER = ClusterId(7)
TIMEOUT_S = 20
"""The timeout of every wait. Only a failing test waits this long."""
ECHO_RPC = 1
IDENTIFY_RPC = 16
CLOCK = SystemClock()


def soon_ns(seconds: float = TIMEOUT_S) -> int:
    return CLOCK.monotonic_ns() + int(seconds * NS_PER_SECOND)


def heartbeat(commit: int = 1, to: int = 2) -> Heartbeat:
    return Heartbeat(ReplicaId(to), ReplicaId(1), Term(1), Index(commit))


def append(index: int, size: int, to: int = 2) -> AppendEntries:
    entry = LogEntry(Term(1), Index(index), EntryKind.COMMANDS, bytes(size))
    return AppendEntries(ReplicaId(to), ReplicaId(1), Term(1), Index(index - 1), Term(1), Index(0), [entry])


@dataclass
class Node:
    """A `PeerNetwork` and a record of everything that its handler received."""

    number: NodeId
    address: Address = ("127.0.0.1", 0)
    messages: list[tuple[NodeId, ShardId, Message]] = field(default_factory=list)
    requests: list[tuple[NodeId, int, bytes]] = field(default_factory=list)
    pending: list[Respond] = field(default_factory=list)
    """The `respond` callbacks of the requests that arrived while `responding` is False."""
    responding: bool = True
    events: list[tuple[str, NodeId]] = field(default_factory=list)
    reports: list[tuple[str, dict[str, object]]] = field(default_factory=list)
    early: set[Address] = field(default_factory=set)
    """The addresses for which `must_wait_for_original` returns True."""
    copies: list[str] = field(default_factory=list)
    disk: SimulatedDisk = field(default_factory=lambda: SimulatedDisk(random.Random(1)))
    """Holds the boot ids of the node's data directory."""
    boot_ids: BootHistory = field(init=False)
    last_seen: dict[NodeId, BootPosition] = field(default_factory=dict)
    durable: tuple[int, int] = (1, 1)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    network: PeerNetwork = field(init=False)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Waits for a condition that some callback of this node makes true."""
        async with asyncio.timeout(TIMEOUT_S):
            while not condition():
                self.changed.clear()
                await self.changed.wait()

    async def beat_until(self, to: int, condition: Callable[[], bool]) -> None:
        """Sends a heartbeat every few milliseconds, as a leader's ticks do, until the condition holds."""
        async with asyncio.timeout(TIMEOUT_S):
            while not condition():
                self.network.send(NodeId(to), ShardId(0), heartbeat(to=to))
                self.network.flush()
                await asyncio.sleep(0.005)

    def heard(self, event: str, node: int) -> int:
        return self.events.count((event, NodeId(node)))

    async def ask(self, node: int, payload: bytes, *, rpc_number: int = ECHO_RPC, seconds: float = TIMEOUT_S) -> bytes:
        """Sends one request, and returns its response or raises its error."""
        return await outcome(
            lambda done: self.network.request(NodeId(node), rpc_number, payload, done, soon_ns(seconds))
        )

    # --- PeerHandler, Report --------------------------------------------------------------------------------------------

    def on_messages(self, from_node: NodeId, messages: list[tuple[ShardId, Message]]) -> None:
        self.messages += [(from_node, shard, message) for shard, message in messages]
        self.changed.set()

    def on_request(self, from_node: NodeId, rpc_number: int, payload: bytes, respond: Respond) -> None:
        self.requests.append((from_node, rpc_number, payload))
        if self.responding:
            respond(b"answer to " + payload)
        else:
            self.pending.append(respond)
        self.changed.set()

    def on_connected(self, node: NodeId, address: Address) -> None:
        self._event("connected", node)

    def must_wait_for_original(self, node: NodeId, address: Address) -> bool:
        return address in self.early

    def on_address_learned(self, node: NodeId, address: Address) -> None:
        self._event("found", node)

    def on_disconnected(self, node: NodeId) -> None:
        self._event("disconnected", node)

    def on_dropped(self, node: NodeId) -> None:
        self._event("dropped", node)

    def on_durable_position(self, node: NodeId) -> None:
        self.changed.set()

    def on_housekeeping(self) -> None:
        pass

    def on_stale_copy(self, reason: str, by: NodeId, boot_id: int) -> None:
        self.copies.append(reason)
        self.changed.set()

    def _event(self, event: str, node: NodeId) -> None:
        self.events.append((event, node))
        self.changed.set()

    def report(self, name: str, **fields: object) -> None:
        self.reports.append((name, fields))
        self.changed.set()

    def reported(self, name: str) -> list[str]:
        return [str(fields.get("error")) for found, fields in self.reports if found == name]


async def outcome(ask: Callable[[Callable[[bytes | RaftCacheError], None]], None]) -> bytes:
    """Calls `ask` with a callback, and returns the bytes or raises the error that the callback gets."""
    future: asyncio.Future[bytes | RaftCacheError] = asyncio.get_running_loop().create_future()
    ask(future.set_result)
    async with asyncio.timeout(TIMEOUT_S):
        result = await future
    if isinstance(result, RaftCacheError):
        raise result
    return result


class ManualPeer:
    """One end of a peer connection that a test drives. It reads only on request, and can write any bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._parser = FrameParser()
        self.hello: Hello | None = None

    async def read_frame(self) -> tuple[FrameType, bytes] | None:
        """Returns the next frame, or None at the end of the stream."""
        async with asyncio.timeout(TIMEOUT_S):
            while (frame := self._parser.next_frame()) is None:
                try:
                    data = await self._reader.read(1 << 16)
                except ConnectionError:
                    return None
                if not data:
                    return None
                self._parser.receive(data)
        return frame[0], bytes(frame[1])

    async def read_messages(self) -> list[tuple[ShardId, Message]]:
        """Returns the messages of the next RAFT frame, and skips other frames."""
        while (frame := await self.read_frame()) is not None:
            if frame[0] is FrameType.RAFT:
                return decode_section(frame[1])
        raise AssertionError("the stream ended where Raft messages were expected")

    async def read_kind(self, kind: FrameType) -> bytes:
        while (frame := await self.read_frame()) is not None:
            if frame[0] is kind:
                return frame[1]
        raise AssertionError(f"the stream ended where a {kind.name} frame was expected")

    async def read_to_the_end(self) -> list[FrameType]:
        kinds = []
        while (frame := await self.read_frame()) is not None:
            kinds.append(frame[0])
        return kinds

    def write(self, kind: FrameType, payload: bytes) -> None:
        self._writer.write(encode_frame(kind, payload))

    def write_bytes(self, data: bytes) -> None:
        self._writer.write(data)

    def cut(self) -> None:
        self._writer.transport.abort()

    def finish(self) -> None:
        self._writer.close()

    async def accept(self, node: int, *, cluster: ClusterId = CLUSTER, frame_bytes_max: int = 8 << 20) -> None:
        """Reads the HELLO, and accepts it as the given node."""
        frame = await self.read_frame()
        assert frame is not None
        assert frame[0] is FrameType.HELLO
        self.hello = decode_hello(frame[1])
        identity = manual_identity(node, cluster=cluster, frame_bytes_max=frame_bytes_max)
        self.write(FrameType.HELLO_REPLY, HELLO_REPLY.encode(HelloReply(identity, PROTOCOL_VERSION_MAX)))
        if self.hello.purpose is ConnectionPurpose.LINK and same_cluster(identity, self.hello.identity):
            await self.read_frame()  # The dialer's DURABLE frame, unless it refuses this reply.


def manual_identity(
    node: int,
    *,
    cluster: ClusterId = CLUSTER,
    incarnation: int = 1,
    frame_bytes_max: int = 8 << 20,
    boot_position: BootPosition = NEVER_SEEN,
) -> PeerIdentity:
    return PeerIdentity(cluster, NodeId(node), incarnation, ("127.0.0.1", 9), frame_bytes_max, BASE, boot_position)


FAST = PeerSettings(
    backoff_min_ms=5, backoff_max_ms=20, housekeeping_ms=10, ping_interval_ms=20, idle_timeout_ms=10_000
)


def no_snapshots(*_: object, **__: object) -> SnapshotSink:
    """Refuses every snapshot. It is the default for nodes that should get none."""
    raise Unavailable("this node takes no snapshots")


class Rig:
    """Starts peer networks on loopback that know each other's addresses, and opens manual connections to them."""

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        self.book: dict[NodeId, Address] = {}
        self.nodes: list[Node] = []
        self.peers: list[ManualPeer] = []
        self.feature_level = BASE
        self._tasks = tasks

    async def node(
        self,
        number: int,
        settings: PeerSettings = FAST,
        *,
        cluster: ClusterId = CLUSTER,
        incarnation: int = 1,
        tls: PeerTls | None = None,
        begin_snapshot: BeginSnapshot = no_snapshots,
        disk: SimulatedDisk | None = None,
        durable: tuple[int, int] = (1, 1),
        realm: str = "",
    ) -> Node:
        """Starts a node. `disk` may be that of an earlier process, whose log and votes were durable up to `durable`."""
        node = Node(NodeId(number), disk=disk or SimulatedDisk(random.Random(number)), durable=durable)
        node.boot_ids = BootHistory(node.disk, ".")
        node.boot_ids.begin(*node.durable)
        local = LocalNode(
            identity_of(settings, cluster, node.number, incarnation, realm),
            settings,
            handler=node,
            clock=CLOCK,
            random=random.Random(number),
            incarnations={},
            last_seen=node.last_seen,
            realm=realm,
            tls=tls,
            report=node.report,
            bootstrap_rpcs=frozenset({IDENTIFY_RPC}),
        )
        node.network = PeerNetwork(local, address_of=self.book.get, begin_snapshot=begin_snapshot)
        node.address = self.book[node.number] = await node.network.start(self._tasks)
        node.network.enable_membership(node.boot_ids, lambda: node.durable, lambda: self.feature_level)
        self.nodes.append(node)
        return node

    async def connect(self, node: Node) -> ManualPeer:
        """Opens a connection to a node, without a handshake."""
        peer = ManualPeer(*await asyncio.open_connection(*node.address))
        self.peers.append(peer)
        return peer

    async def dial(
        self, node: Node, identity: PeerIdentity, *, purpose: ConnectionPurpose = ConnectionPurpose.LINK
    ) -> ManualPeer:
        """Connects to a node and says HELLO; the caller reads the reply."""
        peer = await self.connect(node)
        peer.write(FrameType.HELLO, encode_hello(Hello(identity, node.number, purpose)))
        if purpose is ConnectionPurpose.LINK and identity.cluster == CLUSTER:
            peer.write(FrameType.DURABLE, DURABLE.pack(*identity.boot_position[1:]))
        return peer

    async def pair(self, settings: PeerSettings = FAST) -> tuple[Node, Node]:
        """Starts two nodes, and returns them once the first is connected to the second."""
        one, two = await self.node(1, settings), await self.node(2, settings)
        one.network.send(two.number, ShardId(0), heartbeat())
        one.network.flush()
        await one.until(lambda: one.network.connected(two.number))
        await two.until(lambda: bool(two.messages))
        two.messages.clear()
        return one, two


@asynccontextmanager
async def rig() -> AsyncIterator[Rig]:
    """Yields a `Rig`, and closes all its nodes and connections at the end."""
    async with asyncio.TaskGroup() as tasks:
        made = Rig(tasks)
        try:
            yield made
        finally:
            for peer in made.peers:
                peer.cut()
            for node in made.nodes:
                await node.network.aclose(timeout_ms=200)
            await settle()


async def settle() -> None:
    """Lets the event loop run the callbacks that are due already."""
    for _ in range(5):
        await asyncio.sleep(0)


async def until_blocked(node: Node) -> None:
    """Lets the event loop run until the socket to the node's first peer accepts no more bytes."""
    status = node.network.status()[0]
    sent = -1
    async with asyncio.timeout(60):
        while sent != status.traffic.bytes_sent or node.network.status()[0].queued_bytes == 0:
            sent = status.traffic.bytes_sent
            for _ in range(50):
                await asyncio.sleep(0)


@asynccontextmanager
async def listen_manually(play: Callable[[ManualPeer], Awaitable[None]]) -> AsyncIterator[Address]:
    """Yields the address of a listener that calls `play` for each connection. Its receive buffers are small."""
    peers: list[ManualPeer] = []
    failures: list[BaseException] = []

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = ManualPeer(reader, writer)
        peers.append(peer)
        try:
            await play(peer)
        except (AssertionError, TimeoutError) as failure:
            failures.append(failure)
            peer.cut()

    with socket.create_server(("127.0.0.1", 0)) as sock:
        # The kernel's buffer must be small compared with the data that the tests queue.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        server = await asyncio.start_server(connected, sock=sock, limit=1 << 16)
        try:
            yield sock.getsockname()[:2]
        finally:
            server.close()
            await settle()  # a connection that the kernel has taken already still becomes a peer
            for peer in peers:
                peer.cut()
            await settle()
    assert not failures, failures
