"""The wire format of Raft messages: the payload of a RAFT frame.

A frame carries one *section*, which holds messages of any number of shards from one node to another.

    version u8 | heartbeats u32 | heartbeat replies u32 | messages u32      (the head: how many of each)
    heartbeat records        fixed size, one per shard
    heartbeat reply records  fixed size, one per shard
    messages                 kind u8 | shard u32 | to u64 | from u64 | term u64 | fields of the kind

Rules of this file:
- integers are little-endian and of fixed width, so a record takes one `struct` call in each direction;
- encoding never copies an entry's `data`. It goes into the list of buffers by reference, and is copied once, when the
  frame is joined;
- the indexes of an AppendEntries's entries are not on the wire: they follow `previous_index` without a gap;
- decoding is strict. Anything but an exact section raises `ProtocolError`, and a newer version `UnsupportedVersion`. A
  count in the input never makes the decoder allocate more than the input's size justifies.
"""

import struct
from typing import Final, assert_never

from raftcache.errors import Corruption, ProtocolError, UnsupportedVersion
from raftcache.ids import Index, ShardId, Term
from raftcache.raft.configuration import decode_configuration, encode_configuration
from raftcache.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LogEntry,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
    SnapshotMeta,
    SnapshotRequest,
    TimeoutNow,
    VoteReply,
)

SECTION_VERSION = 1

Payload = bytes | memoryview
"""The bytes of a frame to decode. From a `memoryview`, the decoder copies only the data of entries, which outlives the
call.
"""

_HEAD: Final = struct.Struct("<BIII")
SECTION_HEAD_BYTES: Final = _HEAD.size

_HEARTBEAT: Final = struct.Struct("<IQQQQQB")
"""A heartbeat record: shard, to, from, term, commit, read position, flags (1: caught up, 2: needs a snapshot)."""
_HEARTBEAT_REPLY: Final = struct.Struct("<IQQQQB")
"""A heartbeat reply record: shard, to, from, term, read position, unverified-state flag."""
HEARTBEAT_BYTES: Final = _HEARTBEAT.size
HEARTBEAT_REPLY_BYTES: Final = _HEARTBEAT_REPLY.size

# The kinds are part of the wire format. Heartbeats and their replies have no kind: they have sections of their own.
_KIND_APPEND: Final = 1
_KIND_APPEND_REPLY: Final = 2
_KIND_REQUEST_VOTE: Final = 3
_KIND_VOTE_REPLY: Final = 4
_KIND_INSTALL_SNAPSHOT: Final = 5
_KIND_TIMEOUT_NOW: Final = 6
_KIND_READ_INDEX_REQUEST: Final = 7
_KIND_READ_INDEX_REPLY: Final = 8
_KIND_SNAPSHOT_REQUEST: Final = 9

_APPEND: Final = struct.Struct("<BIQQQQQQI")
"""The start of an AppendEntries: kind, shard, to, from, term, previous index, previous term, commit, number of entries."""
_ENTRY: Final = struct.Struct("<QBI")
"""The start of a log entry within an AppendEntries: term, entry kind, length of the data."""
_APPEND_REPLY: Final = struct.Struct("<BIQQQQBQQ")
"""An AppendEntriesReply: kind, shard, to, from, term, index, rejected, hint index, hint term."""
_REQUEST_VOTE: Final = struct.Struct("<BIQQQQQB")
"""A RequestVote: kind, shard, to, from, term, last index, last term, flags (1 = pre-vote, 2 = leader transfer)."""
_VOTE_REPLY: Final = struct.Struct("<BIQQQB")
"""A VoteReply: kind, shard, to, from, term, flags (1 = granted, 2 = pre-vote)."""
_INSTALL_SNAPSHOT: Final = struct.Struct("<BIQQQQQI")
"""The start of an InstallSnapshot: kind, shard, to, from, term, snapshot index, snapshot term, length of the
configuration.
"""
_TIMEOUT_NOW: Final = struct.Struct("<BIQQQ")
_READ_INDEX_REQUEST: Final = struct.Struct("<BIQQQQ")
"""A ReadIndexRequest: kind, shard, to, from, term, context."""
_READ_INDEX_REPLY: Final = struct.Struct("<BIQQQQQQ")
"""A ReadIndexReply: kind, shard, to, from, term, context, read index, the leader's time."""
_SNAPSHOT_REQUEST: Final = struct.Struct("<BIQQQQ")
"""A SnapshotRequest: kind, shard, to, from, term, lowest acceptable snapshot index."""

_ENTRY_KINDS: Final = (EntryKind.COMMANDS, EntryKind.CONFIGURATION, EntryKind.EMPTY)
assert all(kind == number for number, kind in enumerate(_ENTRY_KINDS))
assert len(_ENTRY_KINDS) == len(EntryKind)


def encode_heartbeat(shard: ShardId, m: Heartbeat) -> bytes:
    """Returns the fixed-size wire encoding of a leader's heartbeat for `shard`, to be put into a RAFT frame."""
    flags = int(m.caught_up) | int(m.needs_snapshot) << 1
    return _HEARTBEAT.pack(shard, m.to, m.from_, m.term, m.commit, m.read_position, flags)


def encode_heartbeat_reply(shard: ShardId, m: HeartbeatReply) -> bytes:
    """Returns the fixed-size wire encoding of a follower's reply to a heartbeat of `shard`, to be put into a RAFT
    frame.
    """
    return _HEARTBEAT_REPLY.pack(shard, m.to, m.from_, m.term, m.read_position, m.state_unverified)


def encode_message(shard: ShardId, message: Message, out: list[bytes]) -> int:
    """Appends the encoding of a Raft message to `out`, as one or more buffers, and returns its size in bytes.
    Heartbeats and their replies have encoders of their own, and must not be passed.
    """
    # Attributes, not positional patterns: a pattern with nine fields takes longer than the packing.
    m = message
    match m:
        case AppendEntries():
            return _encode_append(shard, m, out)
        case AppendEntriesReply():
            record = _APPEND_REPLY.pack(
                _KIND_APPEND_REPLY, shard, m.to, m.from_, m.term, m.index, m.rejected, m.hint_index, m.hint_term
            )
        case ReadIndexRequest():
            record = _READ_INDEX_REQUEST.pack(_KIND_READ_INDEX_REQUEST, shard, m.to, m.from_, m.term, m.context)
        case ReadIndexReply():
            record = _READ_INDEX_REPLY.pack(
                _KIND_READ_INDEX_REPLY, shard, m.to, m.from_, m.term, m.context, m.index, m.time_ms
            )
        case RequestVote():
            flags = m.pre | m.transfer << 1
            record = _REQUEST_VOTE.pack(
                _KIND_REQUEST_VOTE, shard, m.to, m.from_, m.term, m.last_index, m.last_term, flags
            )
        case VoteReply():
            flags = m.granted | m.pre << 1
            record = _VOTE_REPLY.pack(_KIND_VOTE_REPLY, shard, m.to, m.from_, m.term, flags)
        case TimeoutNow():
            record = _TIMEOUT_NOW.pack(_KIND_TIMEOUT_NOW, shard, m.to, m.from_, m.term)
        case SnapshotRequest():
            record = _SNAPSHOT_REQUEST.pack(_KIND_SNAPSHOT_REQUEST, shard, m.to, m.from_, m.term, m.min_index)
        case InstallSnapshot():
            configuration = encode_configuration(m.meta.configuration)
            kind, size = _KIND_INSTALL_SNAPSHOT, len(configuration)
            record = _INSTALL_SNAPSHOT.pack(kind, shard, m.to, m.from_, m.term, m.meta.index, m.meta.term, size)
            record += configuration
        case Heartbeat() | HeartbeatReply():
            raise AssertionError(f"{type(m).__name__} of shard {shard} belongs into its own section")
        case _:
            assert_never(m)
    out.append(record)
    return len(record)


def _encode_append(shard: ShardId, m: AppendEntries, out: list[bytes]) -> int:
    """Appends the wire encoding of an AppendEntries message to `out`, without copying the entries' data, and returns
    its size in bytes.
    """
    entries = m.entries
    count = len(entries)
    if count:
        first, last = entries[0].index, entries[-1].index
        assert first == m.previous_index + 1, f"shard {shard}: append after {m.previous_index} starts at {first}"
        assert last == m.previous_index + count, f"shard {shard}: {count} entries from {first} end at {last}"
    out.append(
        _APPEND.pack(_KIND_APPEND, shard, m.to, m.from_, m.term, m.previous_index, m.previous_term, m.commit, count)
    )
    size = _APPEND.size + _ENTRY.size * count
    for entry in entries:
        data = entry.data
        out.append(_ENTRY.pack(entry.term, entry.kind, len(data)))
        out.append(data)
        size += len(data)
    return size


def encode_head(*, heartbeats: int, heartbeat_replies: int, messages: int) -> bytes:
    """Encodes the head of a section (the payload of a RAFT frame): how many heartbeats, heartbeat replies and other
    messages follow, in this order.
    """
    return _HEAD.pack(SECTION_VERSION, heartbeats, heartbeat_replies, messages)


def decode_section(payload: Payload) -> list[tuple[ShardId, Message]]:
    """Returns the Raft messages in the payload of a RAFT frame, each with its shard: first heartbeats, then heartbeat
    replies, then the others in the order of sending.

    Raises: `ProtocolError` if the payload is malformed; `UnsupportedVersion` if a newer release wrote it.
    """
    if payload and payload[0] > SECTION_VERSION:
        raise UnsupportedVersion(
            f"a peer sent Raft messages in format {payload[0]}; this release reads up to {SECTION_VERSION}: "
            "upgrade this node"
        )
    try:
        version, heartbeats, replies, count = _HEAD.unpack_from(payload)
        if version != SECTION_VERSION:
            raise ProtocolError(f"a section of Raft messages has version {version}")
        position = _HEAD.size
        messages: list[tuple[ShardId, Message]] = []
        if heartbeats:
            end = position + heartbeats * _HEARTBEAT.size
            _check_end(end, payload)
            for shard, to, from_, term, commit, read, flags in _HEARTBEAT.iter_unpack(payload[position:end]):
                if flags > 3:
                    raise ProtocolError(f"a heartbeat of shard {shard} has the flags {flags}")
                messages.append((shard, Heartbeat(to, from_, term, commit, read, bool(flags & 1), bool(flags & 2))))
            position = end
        if replies:
            end = position + replies * _HEARTBEAT_REPLY.size
            _check_end(end, payload)
            for shard, to, from_, term, read, unverified in _HEARTBEAT_REPLY.iter_unpack(payload[position:end]):
                messages.append((shard, HeartbeatReply(to, from_, term, read, _flags(unverified, 1) == 1)))
            position = end
        for _ in range(count):
            shard, message, position = _decode_message(payload, position)
            messages.append((shard, message))
    except (struct.error, IndexError) as error:
        raise ProtocolError(f"a section of Raft messages is cut or damaged: {error}") from None
    if position != len(payload):
        raise ProtocolError(f"a section of Raft messages ends at byte {position} of {len(payload)}")
    return messages


def _check_end(end: int, payload: Payload) -> None:
    """Raises `ProtocolError` if a record that ends at byte `end` does not fit into the received `payload`."""
    if end > len(payload):
        raise ProtocolError(f"a record ends at byte {end} of {len(payload)}")


def _flags(value: int, flags_max: int) -> int:
    """Validates the flag bits of a received Raft message, and returns them. Raises: `ProtocolError` if `value` exceeds
    `flags_max`, which means that an unknown flag is set.
    """
    if value > flags_max:
        raise ProtocolError(f"a message has the flags {value:#x}, of which only {flags_max:#x} are known")
    return value


def decode_message(payload: Payload, position: int) -> tuple[ShardId, Message, int]:
    """Decodes the Raft message that starts at byte `position`, and returns its shard, the message and the position
    after it. Heartbeats and their replies have another format.

    Raises: `ProtocolError` if it is malformed.
    """
    try:
        return _decode_message(payload, position)
    except (struct.error, IndexError) as error:
        raise ProtocolError(f"a Raft message is cut or damaged: {error}") from None


def _decode_message(payload: Payload, position: int) -> tuple[ShardId, Message, int]:
    """Decodes the Raft message at byte `position` according to its first byte, and returns its shard, the message and
    the position after it. Low-level errors, such as `struct.error` for a truncated payload, are left to the caller.
    """
    kind = payload[position]
    message: Message
    if kind == _KIND_APPEND:
        return _decode_append(payload, position)
    if kind == _KIND_APPEND_REPLY:
        layout = _APPEND_REPLY
        _, shard, to, from_, term, index, flags, hint_index, hint_term = layout.unpack_from(payload, position)
        message = AppendEntriesReply(to, from_, term, index, _flags(flags, 1) == 1, hint_index, hint_term)
    elif kind == _KIND_READ_INDEX_REQUEST:
        layout = _READ_INDEX_REQUEST
        _, shard, to, from_, term, read = layout.unpack_from(payload, position)
        message = ReadIndexRequest(to, from_, term, read)
    elif kind == _KIND_READ_INDEX_REPLY:
        layout = _READ_INDEX_REPLY
        _, shard, to, from_, term, read, index, time_ms = layout.unpack_from(payload, position)
        message = ReadIndexReply(to, from_, term, read, index, time_ms)
    elif kind == _KIND_REQUEST_VOTE:
        layout = _REQUEST_VOTE
        _, shard, to, from_, term, index, last_term, flags = layout.unpack_from(payload, position)
        _flags(flags, 3)
        message = RequestVote(to, from_, term, index, last_term, flags & 1 == 1, flags & 2 == 2)
    elif kind == _KIND_VOTE_REPLY:
        layout = _VOTE_REPLY
        _, shard, to, from_, term, flags = layout.unpack_from(payload, position)
        _flags(flags, 3)
        message = VoteReply(to, from_, term, flags & 1 == 1, flags & 2 == 2)
    elif kind == _KIND_TIMEOUT_NOW:
        layout = _TIMEOUT_NOW
        _, shard, to, from_, term = layout.unpack_from(payload, position)
        message = TimeoutNow(to, from_, term)
    elif kind == _KIND_SNAPSHOT_REQUEST:
        layout = _SNAPSHOT_REQUEST
        _, shard, to, from_, term, index = layout.unpack_from(payload, position)
        message = SnapshotRequest(to, from_, term, index)
    elif kind == _KIND_INSTALL_SNAPSHOT:
        return _decode_install_snapshot(payload, position)
    else:
        raise ProtocolError(f"there is no Raft message of kind {kind}")
    return shard, message, position + layout.size


def _decode_append(payload: Payload, position: int) -> tuple[ShardId, AppendEntries, int]:
    """Decodes the AppendEntries message at byte `position` with its entries, and returns its shard, the message and the
    position after it.
    """
    _, shard, to, from_, term, previous_index, previous_term, commit, count = _APPEND.unpack_from(payload, position)
    position += _APPEND.size
    entries: list[LogEntry] = []
    size, length = _ENTRY.size, len(payload)
    index = previous_index
    for _ in range(count):
        entry_term, kind, data_bytes = _ENTRY.unpack_from(payload, position)
        start = position + size
        position = start + data_bytes
        if position > length:
            raise ProtocolError(f"an entry of {data_bytes} bytes ends at byte {position} of {length}")
        index += 1
        entries.append(LogEntry(entry_term, index, _ENTRY_KINDS[kind], bytes(payload[start:position])))
    return shard, AppendEntries(to, from_, term, previous_index, previous_term, commit, entries), position


def _decode_install_snapshot(payload: Payload, position: int) -> tuple[ShardId, InstallSnapshot, int]:
    """Decodes the InstallSnapshot message at byte `position`, which has only the snapshot's index, term and
    configuration. Returns its shard, the message and the position after it.
    """
    _, shard, to, from_, term, index, meta_term, size = _INSTALL_SNAPSHOT.unpack_from(payload, position)
    start = position + _INSTALL_SNAPSHOT.size
    end = start + size
    _check_end(end, payload)
    try:
        configuration = decode_configuration(bytes(payload[start:end]))
    except Corruption as error:
        raise ProtocolError(f"a snapshot's configuration is malformed: {error.message}") from None
    meta = SnapshotMeta(Index(index), Term(meta_term), configuration)
    return shard, InstallSnapshot(to, from_, term, meta), end
