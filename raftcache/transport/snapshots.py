"""Sends and receives snapshots. Each has a connection of its own, so that tens of GB never delay a heartbeat.

    sender   -> HELLO (for a snapshot)
    receiver -> HELLO_REPLY, or REFUSE
    sender   -> SNAPSHOT_BEGIN   a `SnapshotBegin`
    sender   -> SNAPSHOT_CHUNK*  bytes
    sender   -> SNAPSHOT_END     crc32c of all chunks u32
    receiver -> SNAPSHOT_RESULT  success u8, explanation        (a failure may come at any time)

Rules of this file:
- a snapshot is used whole or not at all. Each frame has a checksum, SNAPSHOT_END has one over all chunks, and the
  receiver's storage verifies what it wrote;
- if the connection breaks, the receiver aborts and the sender fails. The next transfer may then have only the rest
  of the snapshot, which `shard/state/snapshots.py` arranges;
- the sender reads one chunk ahead in a thread, waits while the socket is full, and keeps below a rate limit;
- the receiver stops reading while its disk is behind;
- there is one transfer per shard and receiving replica, and a few per node in each direction.
"""

import asyncio
import struct
from collections.abc import Callable
from typing import Protocol, TypeVar

from crc32c import crc32c

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import Overloaded, ProtocolError, RaftCacheError, Unavailable
from raftcache.formats.struct_format import U64, Format, Packed, Unsigned32
from raftcache.model.ids import NodeId, ReplicaId, ShardId
from raftcache.net.dial import dial, require_open
from raftcache.net.tls import check_peer_certificate, describe_peer_error
from raftcache.net.tls_alerts import sending_alert
from raftcache.raft.messages import InstallSnapshot
from raftcache.transport.codec import check_snapshot
from raftcache.transport.connection import (
    WRITE_BUFFER_HIGH_BYTES,
    WRITE_BUFFER_LOW_BYTES,
    PeerConnection,
    set_socket_options,
)
from raftcache.transport.frames import FrameParser, FrameType, encode_frame
from raftcache.transport.handshake import (
    HELLO_REPLY,
    Address,
    ConnectionPurpose,
    decode_refusal,
    encode_hello,
    same_cluster,
)
from raftcache.transport.local_node import LocalNode, PeerSettings
from raftcache.transport.local_users import check_of

_CHECKSUM = struct.Struct("<I")
READ_BYTES = 64 << 10
VERIFY_BYTES_PER_MS = 1000
"""The slowest verification that a sender waits for: 1 MB/s, which a busy host with a slow disk still reaches."""

T = TypeVar("T")


RateLimit = Callable[[], int]
"""A function that returns the bytes per second that one snapshot may send now, or 0 for no limit. It is called for each
chunk, and the node's own limit applies as well.
"""


class SnapshotSource(Protocol):
    """A snapshot that is read chunk by chunk for sending."""

    @property
    def size(self) -> int:
        """The bytes of this transfer."""

    @property
    def whole_size(self) -> int:
        """The bytes of the snapshot, including those that earlier transfers have delivered."""

    def chunk(self) -> bytes:
        """Returns the next bytes of the snapshot, or empty bytes at its end. It is called in a thread, never
        concurrently, and never after the transfer has ended.
        """
        ...


class SnapshotSink(Protocol):
    """The destination of a snapshot that is being received. All its methods are called on the event loop."""

    @property
    def whole_size(self) -> int:
        """The bytes of the snapshot, including those that earlier transfers have delivered."""

    def add(self, chunk: bytes) -> None:
        """Stores the next chunk. Raises: `RaftCacheError` if it cannot, which aborts the transfer."""
        ...

    def is_behind(self, resume: Callable[[], None]) -> bool:
        """Returns whether the transfer should pause for the disk. If so, `resume` is called when it may go on."""
        ...

    def finish(self, done: Callable[[bool], None]) -> None:
        """Verifies the complete snapshot, and calls `done`, now or later, with whether it is intact and stored."""
        ...

    def abort(self) -> None:
        """Ends the transfer before all its bytes have arrived. It is not called after `finish`."""
        ...


class BeginSnapshot(Protocol):
    """The function that the transport calls when a snapshot starts to arrive, to get the sink for its chunks."""

    def __call__(self, from_node: NodeId, shard: ShardId, message: InstallSnapshot, *, size: int) -> SnapshotSink:
        """Returns the sink for a snapshot, or refuses it with a `RaftCacheError`, whose text goes to the sender."""
        ...


class SnapshotBegin(Packed):
    """The payload of the SNAPSHOT_BEGIN frame, which announces a transfer of `size` bytes."""

    shard: Unsigned32[ShardId]
    message: InstallSnapshot
    size: U64

    def __post_init__(self) -> None:
        check_snapshot(self.message)


SNAPSHOT_BEGIN = Format("the beginning of a snapshot", SnapshotBegin, ProtocolError)


def _verify_ms(settings: PeerSettings, size: int) -> int:
    """Returns how long the receiver may take to verify a snapshot of `size` bytes."""
    return settings.snapshot_verify_ms + size // VERIFY_BYTES_PER_MS


# --- Receiving ----------------------------------------------------------------------------------------------------


class IncomingSnapshots:
    """The snapshots that this node is receiving: at most `count_max`, and one per replica."""

    def __init__(self, begin: BeginSnapshot, *, count_max: int) -> None:
        self._begin = begin
        self._count_max = count_max
        self._streams: dict[tuple[ShardId, ReplicaId], SnapshotReceiver] = {}

    @property
    def has_capacity(self) -> bool:
        """Whether this node may begin to receive one more snapshot."""
        return len(self._streams) < self._count_max

    def begin(self, stream: "SnapshotReceiver", shard: ShardId, message: InstallSnapshot, size: int) -> SnapshotSink:
        """Registers a new transfer, and returns the sink for its chunks. An older transfer to the same replica is
        aborted.

        Raises: `Overloaded` if too many snapshots are being received; another `RaftCacheError` if the node does not
        want this one.
        """
        key = shard, message.to
        older = self._streams.get(key)
        if older is not None:
            # The older sender has timed out or lost its leadership; otherwise there would be no newer snapshot.
            older.fail(f"a newer snapshot of shard {shard} for replica {message.to} began")
        if not self.has_capacity:
            raise Overloaded("this node is already receiving its maximum number of snapshots")
        sink = self._begin(stream.node, shard, message, size=size)
        self._streams[key] = stream
        return sink

    def remove(self, stream: "SnapshotReceiver") -> None:
        """Forgets a snapshot transfer that has ended, which frees its place for another."""
        self._streams = {key: other for key, other in self._streams.items() if other is not stream}


class SnapshotReceiver:
    """The receiving end of one transfer. It checks the frames, feeds a `SnapshotSink`, and sends the result."""

    def __init__(self, owner: IncomingSnapshots, node: NodeId, connection: PeerConnection) -> None:
        self.node = node
        self._owner = owner
        self._connection = connection
        self._sink: SnapshotSink | None = None
        """The sink for the chunks, from SNAPSHOT_BEGIN until SNAPSHOT_END; otherwise None."""
        self._size = 0
        self._bytes_left = 0
        """The number of announced bytes that have not arrived yet."""
        self._checksum = 0
        self._verifying = False
        """Whether all bytes have arrived, and the sink is verifying them."""

    def on_frame(self, frame_type: FrameType, payload: bytes) -> None:
        """Handles a frame of the sender. Raises: `ProtocolError` if it is malformed or out of order."""
        if self._verifying:
            raise ProtocolError(f"node {self.node} sent a {frame_type.name} frame after the snapshot's end")
        match frame_type:
            case FrameType.SNAPSHOT_BEGIN:
                self._on_begin(payload)
            case FrameType.SNAPSHOT_CHUNK:
                self._on_chunk(payload)
            case _:
                self._on_end(payload)

    def _on_begin(self, payload: bytes) -> None:
        """Gets a sink from the node, or passes its refusal on. Raises: `ProtocolError` for a second snapshot."""
        if self._sink is not None:
            raise ProtocolError(f"node {self.node} began a second snapshot on one connection")
        begin = SNAPSHOT_BEGIN.decode(payload)
        shard, message, size = begin.shard, begin.message, begin.size
        try:
            self._sink = self._owner.begin(self, shard, message, size)
        except RaftCacheError as error:
            self.fail(error.message)
            return
        self._size, self._bytes_left = self._sink.whole_size, size

    def _require_sink(self) -> SnapshotSink:
        """Returns the sink that stores the arriving snapshot. Raises: `ProtocolError` if no transfer has begun."""
        if self._sink is None:
            raise ProtocolError(f"node {self.node} sent a part of a snapshot that has not begun")
        return self._sink

    def _on_chunk(self, chunk: bytes) -> None:
        """Stores a chunk, and pauses while the disk lags. Raises: `ProtocolError` beyond the announced size."""
        sink = self._require_sink()
        self._bytes_left -= len(chunk)
        if self._bytes_left < 0:
            raise ProtocolError(
                f"node {self.node} sent {-self._bytes_left} bytes more than the snapshot was said to have"
            )
        self._checksum = crc32c(chunk, self._checksum)
        try:
            sink.add(chunk)
            if sink.is_behind(self._connection.resume_reading):
                self._connection.pause_reading()
        except RaftCacheError as error:
            self.fail(error.message)

    def _on_end(self, payload: bytes) -> None:
        """Compares the checksum, and has the sink verify the snapshot. Raises: `ProtocolError` if bytes are missing."""
        sink = self._require_sink()
        if self._bytes_left or len(payload) != _CHECKSUM.size:
            raise ProtocolError(f"node {self.node} ended a snapshot {self._bytes_left} bytes before its end")
        announced = _CHECKSUM.unpack(payload)[0]
        if announced != self._checksum:
            self.fail(f"the snapshot's bytes have the checksum {self._checksum:#010x}, not {announced:#010x}")
            return
        self._verifying = True
        self._sink = None
        sink.finish(self._on_verified)

    def _on_verified(self, verified: bool) -> None:
        """Tells the sender whether the snapshot is intact and stored, and closes the connection."""
        self._owner.remove(self)
        explanation = b"" if verified else b"the receiver found the snapshot damaged, or could not keep it"
        self._connection.write_frame(FrameType.SNAPSHOT_RESULT, bytes([verified]) + explanation)
        self._connection.close()

    def fail(self, why: str) -> None:
        """Aborts the transfer, and tells the sender `why`."""
        self._connection.write_frame(FrameType.SNAPSHOT_RESULT, b"\0" + why.encode()[:1024])
        self._connection.close()
        self.abort()

    def abort(self) -> None:
        """Aborts and unregisters an incomplete transfer. A complete snapshot is still verified."""
        sink, self._sink = self._sink, None
        if not self._verifying:
            self._owner.remove(self)
        if sink is not None:
            sink.abort()

    def timeout_ms(self, settings: PeerSettings) -> int:
        """Returns how long the sender may be silent, which is longer while it waits for the verification."""
        return _verify_ms(settings, self._size) if self._verifying else settings.snapshot_stall_ms


# --- Sending ------------------------------------------------------------------------------------------------------


CONNECT_FAILURE_MEMORY_NS = 15_000_000_000
"""How long this node remembers that a peer did not answer a snapshot connection. A lasting failure is never forgotten,
because Raft retries the snapshot far more often than this.
"""


class OutgoingSnapshots:
    """The snapshots that this node is sending, each in a task of its own."""

    def __init__(self, local: LocalNode, address_of: Callable[[NodeId], Address | None]) -> None:
        self._local = local
        self._address_of = address_of
        self._tasks: dict[tuple[ShardId, ReplicaId], asyncio.Task[None]] = {}
        self._connect_failed_ns: dict[NodeId, int] = {}
        """For each node whose last snapshot connection got no handshake reply, the time of that failure."""

    def connect_failed_recently(self, node: NodeId) -> bool:
        """Returns whether the last snapshot connection to `node` has recently failed without any handshake reply."""
        failed_ns = self._connect_failed_ns.get(node)
        return failed_ns is not None and self._local.clock.monotonic_ns() - failed_ns < CONNECT_FAILURE_MEMORY_NS

    def send(
        self,
        node: NodeId,
        shard: ShardId,
        message: InstallSnapshot,
        source: SnapshotSource,
        on_done: Callable[[bool], None],
        rate_limit: RateLimit | None,
    ) -> None:
        """Starts sending a snapshot, unless too many transfers are running. `on_done` is called once, later, on the
        event loop, with whether it succeeded. `source` is not used after that.
        """
        key = shard, message.to
        if key in self._tasks or len(self._tasks) >= self._local.settings.raft.snapshots_out_max:
            self._local.report("snapshot_deferred", peer=node, shard=shard, error="too many snapshots are being sent")
            asyncio.get_running_loop().call_soon(on_done, False)
            return
        task = self._local.tasks.create_task(
            self._run(node, shard, message, source, on_done, rate_limit), name=f"snapshot-{shard}-{message.to}"
        )
        self._tasks[key] = task

    def stop(self) -> None:
        """Cancels all running snapshot transfers."""
        for task in self._tasks.values():
            task.cancel()

    async def _run(
        self,
        node: NodeId,
        shard: ShardId,
        message: InstallSnapshot,
        source: SnapshotSource,
        on_done: Callable[[bool], None],
        rate_limit: RateLimit | None,
    ) -> None:
        """Sends one snapshot, reports a failure instead of raising it, and calls `on_done`."""
        verified = replied = False

        def on_handshake() -> None:
            nonlocal replied
            replied = True
            self._connect_failed_ns.pop(node, None)

        try:
            address = self._address_of(node)
            if address is None:
                raise Unavailable(f"no address of node {node} is known")
            await send_snapshot(self._local, node, address, shard, message, source, rate_limit, on_handshake)
            verified = True
        except TimeoutError:
            self._local.report("snapshot_not_sent", peer=node, shard=shard, error="the receiver timed out")
        except Overloaded as busy:
            self._local.report("snapshot_deferred", peer=node, shard=shard, error=busy.message)
        except (OSError, UnicodeError, RaftCacheError) as error:
            self._local.report("snapshot_not_sent", peer=node, shard=shard, error=describe_peer_error(error))
        finally:
            del self._tasks[shard, message.to]
            if not replied:
                self._connect_failed_ns[node] = self._local.clock.monotonic_ns()
            on_done(verified)


async def send_snapshot(
    local: LocalNode,
    node: NodeId,
    address: Address,
    shard: ShardId,
    message: InstallSnapshot,
    source: SnapshotSource,
    rate_limit: RateLimit | None = None,
    on_handshake: Callable[[], None] = lambda: None,
) -> None:
    """Sends one snapshot on a new connection, and waits until the receiver has verified it. Cancelling the call drops
    the connection.

    `on_handshake` is called when the receiver has replied to the HELLO, even with a refusal.

    Raises: `RaftCacheError` if the snapshot is refused or arrives damaged; `OSError`; `TimeoutError`. The receiver may
    have any part of the snapshot then.
    """
    settings = local.settings
    timeout_s = settings.dial_timeout_ms / 1000
    async with asyncio.timeout(timeout_s):
        tls = local.tls.dial if local.tls is not None else None
        connected = await dial(asyncio.get_running_loop(), *address)
        server_hostname = None if tls is None else address[0]
        with sending_alert(connected):
            reader, writer = await asyncio.open_connection(
                sock=connected, ssl=tls, server_hostname=server_hostname, limit=READ_BYTES
            )
    try:
        _configure_connection(writer, settings)
        frames = _FrameReader(reader)
        async with asyncio.timeout(timeout_s):
            _write(writer, FrameType.HELLO, encode_hello(local.hello(node, ConnectionPurpose.SNAPSHOT)))
            reply = await frames.next_frame()
            on_handshake()
            frame_bytes_max = _check_handshake_frame(local, node, *reply)
        if check := check_of(writer.transport, local.refuses_other_users):
            check.require_trusted()
        begin = SnapshotBegin(shard, message, source.size)
        _write(writer, FrameType.SNAPSHOT_BEGIN, SNAPSHOT_BEGIN.encode(begin))
        async with asyncio.TaskGroup() as group:
            # The receiver may refuse at any time. If either the sending or the waiting fails, both end.
            result = group.create_task(_await_result(frames), name=f"snapshot-result-{shard}")
            await _send_chunks(local, writer, source, frame_bytes_max, rate_limit)
            async with asyncio.timeout(_verify_ms(settings, source.whole_size) / 1000):
                await result
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from failures
    finally:
        writer.transport.abort()


def _configure_connection(writer: asyncio.StreamWriter, settings: PeerSettings) -> None:
    """Sets the socket options and buffer limits and, with TLS, checks the receiver's certificate."""
    require_open(writer)
    set_socket_options(writer.get_extra_info("socket"), settings.idle_timeout_ms)
    writer.transport.set_write_buffer_limits(high=WRITE_BUFFER_HIGH_BYTES, low=WRITE_BUFFER_LOW_BYTES)
    secured = writer.get_extra_info("ssl_object")
    if secured is not None:
        check_peer_certificate(secured.getpeercert(binary_form=True), settings.node_names)


def _write(writer: asyncio.StreamWriter, frame_type: FrameType, payload: bytes) -> None:
    """Writes one frame to a snapshot connection, after checking that it is still open."""
    require_open(writer)
    writer.write(encode_frame(frame_type, payload))


class _FrameReader:
    """Reads the few frames that the receiver of a snapshot sends back."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader
        self._parser = FrameParser(READ_BYTES)

    async def next_frame(self) -> tuple[FrameType, bytes]:
        """Waits for the next frame, and returns its type and payload. Raises: `ProtocolError` if it is damaged;
        `Unavailable` if the connection was closed; `OSError`.
        """
        while (frame := self._parser.next_frame()) is None:
            data = await self._reader.read(READ_BYTES)
            if not data:
                raise Unavailable("the receiver closed the snapshot's connection")
            self._parser.receive(data)
        return frame[0], bytes(frame[1])


def _check_handshake_frame(local: LocalNode, node: NodeId, frame_type: FrameType, payload: bytes) -> int:
    """Checks the receiver's reply to the HELLO of a snapshot connection, and returns the largest frame payload that
    both ends accept.

    Raises: `RaftCacheError` if the receiver refused, or is not the expected node of this cluster.
    """
    if frame_type is FrameType.REFUSE:
        raise decode_refusal(payload).as_error()
    if frame_type is not FrameType.HELLO_REPLY:
        raise ProtocolError(f"node {node} replied to the handshake with a {frame_type.name} frame")
    reply = HELLO_REPLY.decode(payload)
    refused = local.check_hello_reply(reply, node)
    if refused is not None:
        raise refused
    if not same_cluster(local.identity, reply.identity):
        raise Unavailable(f"node {node} is in no cluster yet")
    return min(local.settings.limits.frame_bytes_max, reply.identity.frame_bytes_max)


async def _await_result(frames: _FrameReader) -> None:
    """Waits for the receiver's verdict. Raises: `Unavailable` for a refusal; `ProtocolError` for another frame."""
    frame_type, payload = await frames.next_frame()
    if frame_type is not FrameType.SNAPSHOT_RESULT or not payload:
        raise ProtocolError(f"a {frame_type.name} frame came where the result of a snapshot was expected")
    if payload[0] != 1:
        raise Unavailable(f"the receiver refused the snapshot: {payload[1:].decode(errors='replace')}")


async def _send_chunks(
    local: LocalNode,
    writer: asyncio.StreamWriter,
    source: SnapshotSource,
    frame_bytes_max: int,
    rate_limit: RateLimit | None,
) -> None:
    """Sends all chunks of `source` within the rate limits, then the SNAPSHOT_END frame with their checksum."""
    loop = asyncio.get_running_loop()
    settings, clock = local.settings, local.clock
    due_ns = clock.monotonic_ns()
    checksum = 0
    chunk = await _await_uninterrupted(loop.run_in_executor(None, source.chunk))
    while chunk:
        following = loop.run_in_executor(None, source.chunk)
        try:
            for lo in range(0, len(chunk), frame_bytes_max):
                _write(writer, FrameType.SNAPSHOT_CHUNK, chunk[lo : lo + frame_bytes_max])
            checksum = crc32c(chunk, checksum)
            async with asyncio.timeout(settings.snapshot_stall_ms / 1000):
                await writer.drain()
            limits = [
                rate for rate in (settings.raft.snapshot_bytes_per_second, rate_limit() if rate_limit else 0) if rate
            ]
            if limits:
                now_ns = clock.monotonic_ns()
                # Carry over at most one second of unused rate; otherwise a lowered limit would take effect late.
                due_ns = max(due_ns, now_ns - NS_PER_SECOND) + len(chunk) * NS_PER_SECOND // min(limits)
                if due_ns > now_ns:
                    await asyncio.sleep((due_ns - now_ns) / NS_PER_SECOND)
        finally:
            # Wait for the reading thread in any case, so that the source is not closed while it is in use.
            chunk = await _await_uninterrupted(following)
    _write(writer, FrameType.SNAPSHOT_END, _CHECKSUM.pack(checksum))


async def _await_uninterrupted(future: "asyncio.Future[T]") -> T:
    """Returns the result of `future`, and passes a cancellation on only when that has ended."""
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.wait([future])
        raise
