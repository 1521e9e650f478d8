"""The send queues of one peer connection, and the order in which they are written. Sans-IO.

There are three queues, each bounded:

- *urgent*: heartbeats, votes, acknowledgements, pings and `URGENT_RPCS`. They are written first. A heartbeat that waits
  behind tens of MiB of Appends (head-of-line blocking) causes needless elections.
- *RPC*: requests and responses, which must not be dropped silently. When the queue is full, they are refused.
- *bulk*: Appends, in order, because a follower rejects an AppendEntries that has overtaken another. When the queue is full,
  they are dropped, and Raft sends them again.

Rules of this file:
- `take(n)` returns about n bytes, joined once; the rest waits until the socket is writable again. The RPC and bulk
  queues alternate, so that neither starves the other;
- a large frame leaves in fragments. Only urgent messages pass between them;
- at most one heartbeat per shard and receiver is queued. A newer one replaces it, because its term, commit and read
  position are at least as high;
- bytes are counted when they are queued, so the limits hold without encoding twice.
"""

from collections import deque
from collections.abc import Iterator

from raftcache.model.ids import ReplicaId, ShardId
from raftcache.raft.messages import AppendEntries, Heartbeat, HeartbeatReply, Message
from raftcache.transport.codec import (
    SECTION_HEAD_BYTES,
    encode_append,
    encode_head,
    encode_message,
)
from raftcache.transport.frames import FRAME_BYTES_MAX, FrameType, FrameWriter

URGENT_BYTES_MAX = 1 << 20
"""The limit of queued votes, acknowledgements and read-index messages. At under 60 bytes each, that is 17,000 of them,
or 16 for each of 1,024 shards.
"""
BULK_BYTES_MAX = 32 << 20
"""The limit of queued Appends for one peer: the full windows (`raft.inflight_bytes_max`, 8 MiB) of four shards that
catch up at once.
"""
RPC_BYTES_MAX = 64 << 20
"""The limit of queued requests for one peer: three of the largest values, and small requests beside them."""
WHOLE_BYTES_MAX = 2 << 20
"""The largest frame that is not sent in fragments: 17 ms at 1 Gbit/s. A full AppendEntries of small writes fits."""
QUANTUM_BYTES = 256 << 10
"""The bytes that the RPC queue or the bulk queue may write before the other one is served: 2 ms at 1 Gbit/s."""
SECTION_BYTES_MAX = 96 << 10
"""Urgent messages and Appends share one frame up to this size. Beyond it they are sent separately, because urgent
messages would have to wait until the whole frame has arrived. The size holds the heartbeats *and* replies of 1,025
shards (about 50 KiB), and is below the smallest `limits.frame_bytes_max` (128 KiB).
"""


class RpcFrame:
    """One frame of an RPC request or response, from when it is queued until it is written."""

    __slots__ = ("buffers", "cancelled", "frame_type", "sent", "size")

    def __init__(self, frame_type: FrameType, buffers: list[bytes]) -> None:
        self.frame_type = frame_type
        self.buffers = buffers
        self.size = sum(map(len, buffers))
        self.sent = False
        """Whether the frame was written to the socket, so that the peer may have it. `Outbox.take` sets it."""
        self.cancelled = False
        """Whether the frame is to be skipped instead of written. It has no effect once the frame is sent."""


class Outbox:
    """The three send queues of one peer connection: urgent, RPC and bulk."""

    def __init__(self, *, bulk_bytes_max: int = BULK_BYTES_MAX, rpc_bytes_max: int = RPC_BYTES_MAX) -> None:
        self._heartbeats: dict[tuple[ShardId, ReplicaId], bytes] = {}
        self._heartbeat_replies: dict[tuple[ShardId, ReplicaId], bytes] = {}
        self._urgent: list[bytes] = []
        """The encoded Raft messages other than heartbeats and Appends, one buffer each."""
        self._urgent_bytes = 0
        self._control: list[tuple[FrameType, bytes]] = []
        """The queued PING, PONG, GOODBYE and DURABLE frames. Their senders queue only a few."""
        self._rpc_frames: deque[RpcFrame] = deque()
        self._urgent_rpc_frames: deque[RpcFrame] = deque()
        self.rpc_bytes_waiting = 0
        """The bytes of the queued requests and responses, including the urgent ones."""
        self._bulk: deque[tuple[int, list[bytes]]] = deque()
        """The size and the buffers of each queued AppendEntries."""
        self._bulk_bytes = 0
        self._large: Iterator[list[bytes]] | None = None
        """The remaining fragments of the large frame that is being sent."""
        self._bulk_bytes_max = bulk_bytes_max
        self._rpc_bytes_max = rpc_bytes_max
        self.frame_bytes_max = FRAME_BYTES_MAX
        """The largest frame payload that both ends accept, as the handshake found. Larger messages are refused."""
        self.messages_too_large = 0
        """The messages dropped for exceeding a frame. Raft would resend them for ever, so the link reports them, and then
        resets this count.
        """

    # --- In -----------------------------------------------------------------------------------------------------------

    def add_message(self, shard: ShardId, message: Message) -> bool:
        """Queues a Raft message. Returns False, and drops it, if its queue is full or it fits into no frame."""
        if type(message) is AppendEntries:
            return self._add_append(encode_append(shard, message))
        encoded = encode_message(shard, message)
        if type(message) is Heartbeat:
            self._heartbeats[shard, message.to] = encoded
        elif type(message) is HeartbeatReply:
            self._heartbeat_replies[shard, message.to] = encoded
        elif self._is_too_large(len(encoded)) or self._urgent_bytes + len(encoded) > URGENT_BYTES_MAX:
            return False
        else:
            self._urgent.append(encoded)
            self._urgent_bytes += len(encoded)
        return True

    def _add_append(self, buffers: list[bytes]) -> bool:
        """Queues an encoded AppendEntries, and returns whether there was room for it."""
        size = _size_of(buffers)
        # An AppendEntries larger than the limit is still accepted into an empty queue: a limit must not stop progress.
        if self._is_too_large(size) or (self._bulk and self._bulk_bytes + size > self._bulk_bytes_max):
            return False
        self._bulk.append((size, buffers))
        self._bulk_bytes += size
        return True

    def _is_too_large(self, size: int) -> bool:
        """Returns whether a message of `size` bytes fits into no frame, and counts it if so."""
        if SECTION_HEAD_BYTES + size <= self.frame_bytes_max:
            return False
        self.messages_too_large += 1
        return True

    def add_control(self, frame_type: FrameType, payload: bytes) -> None:
        """Queues a control frame, such as PING, ahead of all messages. A DURABLE frame replaces an older one."""
        if self._control and frame_type is FrameType.DURABLE:
            self._control = [each for each in self._control if each[0] is not frame_type]
        self._control.append((frame_type, payload))

    def add_rpc_frame(self, frame: RpcFrame, *, is_urgent: bool = False) -> bool:
        """Queues a frame of a request or response. Returns False, without queueing it, if the RPC queue is full."""
        assert frame.size <= self.frame_bytes_max, f"a call of {frame.size} bytes, at most {self.frame_bytes_max}"
        if self.rpc_bytes_waiting and self.rpc_bytes_waiting + frame.size > self._rpc_bytes_max:
            return False
        (self._urgent_rpc_frames if is_urgent and frame.size <= SECTION_BYTES_MAX else self._rpc_frames).append(frame)
        self.rpc_bytes_waiting += frame.size
        return True

    def clear_messages(self) -> int:
        """Drops all queued Raft messages, and returns how many there were."""
        dropped = len(self._heartbeats) + len(self._heartbeat_replies) + len(self._urgent) + len(self._bulk)
        self._heartbeats.clear()
        self._heartbeat_replies.clear()
        self._urgent.clear()
        self._bulk.clear()
        self._urgent_bytes = self._bulk_bytes = 0
        return dropped

    def clear(self) -> int:
        """Drops everything queued, and returns the number of Raft messages among it. The caller must fail the dropped
        requests itself.
        """
        self._control.clear()
        self._rpc_frames.clear()
        self._urgent_rpc_frames.clear()
        self.rpc_bytes_waiting, self._large = 0, None
        return self.clear_messages()

    # --- Out ----------------------------------------------------------------------------------------------------------

    def is_empty(self) -> bool:
        return not (
            self._heartbeats
            or self._bulk
            or self._urgent
            or self._rpc_frames
            or self._heartbeat_replies
            or self._control
            or self._urgent_rpc_frames
            or self._large is not None
        )

    @property
    def bytes_waiting(self) -> int:
        """The bytes of all queued Raft messages, requests and responses."""
        return _size_of(self._all_urgent()) + self.rpc_bytes_waiting + self._bulk_bytes

    def take(self, bytes_wanted: int) -> bytearray:
        """Removes and returns the bytes to write next: all urgent frames, then others up to about `bytes_wanted`."""
        writer = FrameWriter()
        for frame_type, payload in self._control:
            writer.add(frame_type, [payload], len(payload))
        self._control.clear()
        self._take_urgent(writer)
        while self._urgent_rpc_frames:
            self._take_rpc_frame(writer, self._urgent_rpc_frames.popleft())
        while writer.size < bytes_wanted and (self._rpc_frames or self._bulk or self._large is not None):
            if self._large is None:
                self._take_rpc_frames(writer, min(bytes_wanted, writer.size + QUANTUM_BYTES))
            elif fragment := next(self._large, None):
                writer.add(FrameType.FRAGMENT, fragment, _size_of(fragment))
            else:
                self._large = None
            if self._bulk and self._large is None:
                self._take_bulk(writer)
        return writer.finish()

    def _take_frame(self, writer: FrameWriter, frame_type: FrameType, buffers: list[bytes], size: int) -> None:
        """Moves a frame into `writer`, or begins to send it in fragments."""
        if size <= WHOLE_BYTES_MAX:
            writer.add(frame_type, buffers, size)
        else:
            self._large = _fragments(frame_type, buffers, size)

    def _take_urgent(self, writer: FrameWriter) -> None:
        """Moves all urgent messages into `writer`. If everything is small, the Appends share their frame."""
        urgent = self._all_urgent()
        self._heartbeats.clear()
        self._heartbeat_replies.clear()
        self._urgent, self._urgent_bytes = [], 0
        everything = SECTION_HEAD_BYTES + _size_of(urgent) + self._bulk_bytes
        if everything <= SECTION_BYTES_MAX:
            if count := len(urgent) + len(self._bulk):
                for _, buffers in self._bulk:
                    urgent += buffers
                _add_section(writer, urgent, count, everything)
                self._bulk.clear()
                self._bulk_bytes = 0
            return
        lo = 0
        while lo < len(urgent):
            hi, size = lo, SECTION_HEAD_BYTES
            while hi < len(urgent) and (hi == lo or size + len(urgent[hi]) <= SECTION_BYTES_MAX):
                size += len(urgent[hi])
                hi += 1
            _add_section(writer, urgent[lo:hi], hi - lo, size)
            lo = hi

    def _all_urgent(self) -> list[bytes]:
        if self._heartbeats or self._heartbeat_replies:
            return [*self._heartbeats.values(), *self._heartbeat_replies.values(), *self._urgent]
        return self._urgent

    def _take_rpc_frames(self, writer: FrameWriter, size_wanted: int) -> None:
        """Moves RPC frames into `writer` until it holds `size_wanted` bytes."""
        while self._rpc_frames and writer.size < size_wanted and self._large is None:
            self._take_rpc_frame(writer, self._rpc_frames.popleft())

    def _take_rpc_frame(self, writer: FrameWriter, frame: RpcFrame) -> None:
        self.rpc_bytes_waiting -= frame.size
        if not frame.cancelled:
            frame.sent = True
            self._take_frame(writer, frame.frame_type, frame.buffers, frame.size)

    def _take_bulk(self, writer: FrameWriter) -> None:
        """Moves Appends into `writer` as one frame: at least one, and more while they fit into `QUANTUM_BYTES`."""
        bulk = self._bulk
        messages: list[bytes] = []
        size, count = SECTION_HEAD_BYTES, 0
        size_max = min(QUANTUM_BYTES, self.frame_bytes_max)
        while bulk and (count == 0 or size + bulk[0][0] <= size_max):
            message_bytes, buffers = bulk.popleft()
            messages += buffers
            size += message_bytes
            count += 1
            self._bulk_bytes -= message_bytes
        self._take_frame(writer, FrameType.RAFT, [encode_head(count), *messages], size)


def _fragments(frame_type: FrameType, buffers: list[bytes], size: int) -> Iterator[list[bytes]]:
    """Yields the payload of each FRAGMENT of a frame whose `buffers` have `size` bytes."""
    for buffer in buffers:
        for at in range(0, len(buffer), QUANTUM_BYTES):
            part = buffer[at : at + QUANTUM_BYTES]
            size -= len(part)
            yield [part, bytes([0 if size else frame_type])]


def _add_section(writer: FrameWriter, buffers: list[bytes], count: int, size: int) -> None:
    """Adds a RAFT frame with the `count` messages in `buffers`. `size` is their bytes plus `SECTION_HEAD_BYTES`."""
    writer.add(FrameType.RAFT, [encode_head(count), *buffers], size)


def _size_of(buffers: list[bytes]) -> int:
    """Returns the bytes of all buffers. Compiled, the loop is faster than `sum`."""
    size = 0
    for buffer in buffers:
        size += len(buffer)
    return size
