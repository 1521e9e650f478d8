"""Splits the byte stream between two nodes into checksummed frames. Sans-IO.

    crc32c u32 | magic u8 | version u8 | type u8 | flags u8 | length u32 | payload (length bytes)

The checksum covers everything after itself, so it also catches a damaged type or length.

Rules of this file:
- magic, version, type and length are checked as soon as the header has arrived, so that a wrong length cannot make the
  parser wait or allocate for bytes that never come. The checksum is checked before a payload is returned;
- after an error, parser and connection are unusable. There is no resynchronising with a damaged stream;
- every byte is copied a bounded number of times, however the stream is split. A payload is a view of the received
  bytes, and the caller copies the parts that it keeps (a second copy of a 1 MiB AppendEntries costs 1 ms in page faults).
"""

import struct
from enum import IntEnum
from typing import Final

from crc32c import crc32c

from raftcache.errors import ProtocolError, UnsupportedVersion

MAGIC: Final = 0xC5
FRAME_VERSION = 1

_HEADER: Final = struct.Struct("<IBBBBI")
_CHECKSUM: Final = struct.Struct("<I")
HEADER_BYTES: Final = _HEADER.size
_BLANK_HEADER: Final = bytes(HEADER_BYTES)

FRAME_BYTES_MAX = 128 << 20
"""The hard limit of a frame's payload, and the highest allowed value of `limits.frame_bytes_max`. A connection uses the
configured value, which also limits a frame that arrives in fragments.
"""

HELLO_FRAME_BYTES_MAX = 4096
"""The limit of a payload before the handshake. A HELLO has only some numbers and a host name of up to 255 bytes."""


class FrameType(IntEnum):
    """What a frame's payload means. The values are part of the wire format."""

    HELLO = 1
    HELLO_REPLY = 2
    REFUSE = 3
    RAFT = 4
    REQUEST = 5
    RESPONSE = 6
    SNAPSHOT_BEGIN = 7
    SNAPSHOT_CHUNK = 8
    SNAPSHOT_END = 9
    SNAPSHOT_RESULT = 10
    PING = 11
    PONG = 12
    GOODBYE = 13
    DURABLE = 14
    """The payload says how much of the sender's log, and which of its votes, have been synced to its disk."""
    FRAGMENT = 15
    """The payload is the next part of a large frame, and one byte: that frame's type after its last part, else 0."""


_TYPES: tuple[FrameType | None, ...] = (None, *FrameType)
assert all(frame_type is None or frame_type == number for number, frame_type in enumerate(_TYPES))


class FrameWriter:
    """Joins frames into one buffer, and copies each byte once. Call `add` for each, then `finish` once."""

    __slots__ = ("_buffers", "_frames", "size")

    def __init__(self) -> None:
        self._buffers: list[bytes] = []
        self._frames: list[tuple[int, FrameType, int]] = []
        """The offset of the header, the type and the payload size of each frame added so far."""
        self.size = 0
        """The size in bytes of all frames added so far, headers included."""

    def add(self, frame_type: FrameType, buffers: list[bytes], payload_bytes: int) -> None:
        """Adds a frame whose payload is `buffers`, together `payload_bytes` long."""
        assert payload_bytes <= FRAME_BYTES_MAX, (
            f"a {frame_type.name} frame of {payload_bytes} bytes, at most {FRAME_BYTES_MAX}"
        )
        self._frames.append((self.size, frame_type, payload_bytes))
        self._buffers.append(_BLANK_HEADER)
        self._buffers += buffers
        self.size += HEADER_BYTES + payload_bytes

    def finish(self) -> bytearray:
        """Returns the complete frames in one buffer, which must not be changed, because asyncio may keep it."""
        data = bytearray().join(self._buffers)
        assert len(data) == self.size, f"frames announced {self.size} bytes and have {len(data)}"
        view = memoryview(data)
        for offset, frame_type, payload_bytes in self._frames:
            _HEADER.pack_into(data, offset, 0, MAGIC, FRAME_VERSION, frame_type, 0, payload_bytes)
            _CHECKSUM.pack_into(data, offset, crc32c(view[offset + 4 : offset + HEADER_BYTES + payload_bytes]))
        return data


def encode_frame(frame_type: FrameType, payload: bytes) -> bytearray:
    """Returns one complete frame, with header and checksum, that carries `payload`."""
    writer = FrameWriter()
    writer.add(frame_type, [payload], len(payload))
    return writer.finish()


class FrameParser:
    """Splits a byte stream into frames. Call `receive(data)`, then `next_frame()` until it `needs_data`.

    Invariant: once drained, it buffers less than one frame (`payload_bytes_max` plus a header) plus one chunk from the
    socket.
    """

    def __init__(self, payload_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self.payload_bytes_max = payload_bytes_max
        """The largest payload that is accepted. A connection starts with `HELLO_FRAME_BYTES_MAX`, and raises it after
        the handshake.
        """
        self._data = b""
        """The buffer that is being parsed; the next frame starts at `_position`."""
        self._position = 0
        self._chunks: list[bytes] = []
        """The chunks received after `_data`. They are joined to it once they complete a header or a frame."""
        self._available = 0
        """The number of unparsed bytes in `_data` and `_chunks` together."""
        self._need = HEADER_BYTES
        """The number of unparsed bytes that the parser needs for its next step: a header, or the whole frame."""
        self._fragments = bytearray()
        """The beginning of a large frame. It grows with each fragment, so that no turn copies all of it."""

    def receive(self, data: bytes) -> None:
        """Buffers bytes from the socket, for `next_frame` to parse."""
        self._chunks.append(data)
        self._available += len(data)

    @property
    def needs_data(self) -> bool:
        """Whether more bytes must arrive before `next_frame` can return a frame."""
        return self._available < self._need

    def next_frame(self) -> tuple[FrameType, memoryview] | None:
        """Returns the type and payload of the next complete frame, or None if more bytes are needed.

        Raises: `ProtocolError` if the bytes are damaged or of another protocol; `UnsupportedVersion` if they are of a
        newer release. The caller must then close the connection, and discard what is buffered.
        """
        if self._available < self._need:
            return None
        if len(self._data) - self._position < self._need:
            self._join()
        data, position = self._data, self._position
        checksum, magic, version, number, flags, length = _HEADER.unpack_from(data, position)
        self._check_header(magic, version, number, flags, length)
        self._need = HEADER_BYTES + length
        if self._available < self._need:
            return None
        if len(data) - position < self._need:
            self._join()
            data, position = self._data, self._position
        end = position + self._need
        covered = memoryview(data)[position + 4 : end]
        computed = crc32c(covered)
        if computed != checksum:
            raise ProtocolError(f"a frame of {length} bytes has the checksum {computed:#010x}, not {checksum:#010x}")
        frame_type = _TYPES[number]
        assert frame_type is not None
        payload = covered[HEADER_BYTES - 4 :]
        self._available -= self._need
        self._need = HEADER_BYTES
        if end == len(data):
            self._data, self._position = b"", 0
        else:
            self._position = end
        return self._add_fragment(payload) if frame_type is FrameType.FRAGMENT else (frame_type, payload)

    def _add_fragment(self, payload: memoryview) -> tuple[FrameType, memoryview] | None:
        """Keeps a part of a large frame. Returns that frame if it is now complete."""
        size = len(self._fragments) + len(payload) - 1
        if len(payload) < 2 or payload[-1] >= FrameType.FRAGMENT or size > self.payload_bytes_max:
            raise ProtocolError(f"a fragment is malformed, or its frame exceeds {self.payload_bytes_max} bytes")
        self._fragments.extend(payload[:-1])
        frame_type = _TYPES[payload[-1]]
        if frame_type is None:
            return None
        whole, self._fragments = self._fragments, bytearray()
        return frame_type, memoryview(whole)

    def _join(self) -> None:
        """Joins the unparsed bytes and `_chunks` into one buffer."""
        # Linear in total: a join happens when a header or a frame has just become complete, so it copies at most
        # that frame and the one chunk that completed it.
        if self._position == len(self._data) and len(self._chunks) == 1:
            self._data = self._chunks[0]
        else:
            self._data = b"".join([memoryview(self._data)[self._position :], *self._chunks])
        self._position = 0
        self._chunks.clear()

    def _check_header(self, magic: int, version: int, number: int, flags: int, length: int) -> None:
        """Validates a header, in which `number` is the frame's type. Raises: the errors of `next_frame`."""
        if magic != MAGIC:
            raise ProtocolError(
                f"a frame begins with {magic:#04x}, not {MAGIC:#04x}: this is not a raftcache peer port, "
                "or one side speaks TLS and the other does not; use the port of `listen.peer`, which is 7401 by default"
            )
        if version > FRAME_VERSION:
            raise UnsupportedVersion(
                f"a peer sends frames of version {version}; this release reads up to {FRAME_VERSION}: upgrade this node"
            )
        if version != FRAME_VERSION or flags or not 0 < number < len(_TYPES):
            raise ProtocolError(f"a frame has version {version}, type {number}, flags {flags:#x}")
        if length > self.payload_bytes_max:
            raise ProtocolError(f"a frame announces {length} bytes; at most {self.payload_bytes_max} are allowed here")
