"""The wire format of Raft messages: the payload of a RAFT frame.

A frame carries one *section*, which holds messages of any number of shards from one node to another. It is a list of
pairs of shard and message. The pairs are encoded one by one, so that the send queues know their sizes.

Rules of this file:
- large entries go into the list of buffers by reference, and are copied once, when the frame is joined;
- the decoder also checks what the Raft core takes for granted: consecutive indexes, and valid configurations.
"""

import struct
from typing import Final

from msgspec import msgpack, structs

from raftcache.errors import ProtocolError
from raftcache.model.ids import ShardId
from raftcache.raft.configuration import find_defect
from raftcache.raft.messages import SECTION, AppendEntries, InstallSnapshot, Message
from raftcache.raft.ready import data_bytes_of

Payload = bytes | memoryview
"""The bytes of a frame to decode. Decoded messages keep no reference to this buffer."""

COPIED_BYTES_MAX: Final = 32 << 10
"""Up to this much entry data is copied into an AppendEntries, which is faster than keeping separate buffers."""

_VERSION: Final = bytes([SECTION.version])
_LENGTH: Final = struct.Struct(">BI")
"""The MessagePack header of a long value: its type (`_ARRAY` or `_BYTES`) and its length."""
_ARRAY: Final = 0xDD
_BYTES: Final = 0xC6
SECTION_HEAD_BYTES: Final = len(_VERSION) + _LENGTH.size

_encode: Final = msgpack.Encoder().encode


def encode_head(count: int) -> bytes:
    """Returns the bytes that precede `count` messages in the payload of a RAFT frame."""
    return _VERSION + _LENGTH.pack(_ARRAY, count)


def encode_message(shard: ShardId, message: Message) -> bytes:
    """Encodes a Raft message and its shard for the payload of a RAFT frame."""
    return _encode((shard, message))


def encode_append(shard: ShardId, message: AppendEntries) -> list[bytes]:
    """Encodes an AppendEntries and its shard for a RAFT frame, as several buffers to avoid copying large entries."""
    assert _is_consecutive(message), f"shard {shard}: the append after {message.previous_index} has a gap"
    entries = message.entries
    if data_bytes_of(entries) <= COPIED_BYTES_MAX:
        return [encode_message(shard, message)]
    # `entries` and `data` are the last fields of their classes. Each is encoded empty, and then given its true length.
    buffers = [_encode((shard, structs.replace(message, entries=[])))[:-1] + _LENGTH.pack(_ARRAY, len(entries))]
    for entry in entries:
        data = entry.data
        buffers.append(_encode(structs.replace(entry, data=b""))[:-2] + _LENGTH.pack(_BYTES, len(data)))
        buffers.append(data)
    return buffers


def decode_section(payload: Payload) -> list[tuple[ShardId, Message]]:
    """Returns a RAFT frame's messages with their shards. Raises: `ProtocolError`, `UnsupportedVersion`."""
    messages = SECTION.decode(payload)
    for shard, message in messages:
        if type(message) is AppendEntries:
            if not _is_consecutive(message):
                raise ProtocolError(f"shard {shard}: the append after {message.previous_index} has a gap")
        elif type(message) is InstallSnapshot:
            check_snapshot(message)
    return messages


def check_snapshot(message: InstallSnapshot) -> None:
    """Raises `ProtocolError` unless a received snapshot has a valid configuration."""
    if defect := find_defect(message.meta.configuration):
        raise ProtocolError(f"a snapshot's configuration is malformed: {defect}")


def _is_consecutive(message: AppendEntries) -> bool:
    index: int = message.previous_index
    for entry in message.entries:
        index += 1
        if entry.index != index:
            return False
    return True
