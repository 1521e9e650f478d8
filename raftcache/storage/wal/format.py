"""The binary format of the write-ahead log: segment headers, batches and records. Nothing here does I/O.

    segment file  = header (64 bytes) batch batch ... zeros
    batch         = crc32c | magic | length | previous crc | sequence | synced_upto | blank sectors | header crc | payload
    payload       = record record ... padding (1 to 8 bytes of 0xa5)

Rules of this file:
- Integers are unsigned and little-endian. A batch is written by one pwrite, and is valid as a whole or not at all.
- A batch's CRC covers the rest of the batch, the node id, the segment's number and the batch's offset. So a block that
  was written to the wrong place, or copied from elsewhere, is invalid.
- `previous crc` and `sequence` chain the batches, so a missing, stale or misordered batch is always noticed.
- A batch that a crash tore can be told from one that was written completely and damaged later (`is_damaged_batch`).
- The first batch of a segment has an `OpeningRecord`. It says where the previous segment ended and describes every
  replica's log, so recovery can start at any segment.
- Each record of entries names the term of the entry before it, and a `LogEndsRecord` repeats where all logs end. Both
  let `salvage.py` use what lies behind a damaged batch.

Any change needs a new `FORMAT_VERSION` and a feature level. The positions of magic, version and CRC in the segment
header never change.
"""

import struct
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, NewType

from crc32c import crc32c

from raftcache.errors import Corruption, RaftCacheError
from raftcache.model.ids import ClusterId, Index, NodeId, ReplicaId, ShardId, Term
from raftcache.raft.configuration import decode_configuration, encode_configuration
from raftcache.raft.log_repair import LogEnd
from raftcache.raft.messages import LogEntry, SnapshotMeta
from raftcache.raft.ready import data_bytes_of
from raftcache.storage.fs.file_header import check_format, check_owner

FORMAT_VERSION = 1

WalPosition = NewType("WalPosition", int)
"""A position in the WAL, which only increases: the segment's number, and in the low 32 bits the offset in it."""

NO_POSITION = WalPosition(0)
"""A WAL position that precedes all real ones, because segment numbers start at 1."""

OFFSET_BITS = 32


def position_of(segment: int, offset: int) -> WalPosition:
    """Returns the WAL position of an offset in a segment. Positions sort in the order of writing."""
    assert 0 <= offset < 1 << OFFSET_BITS, f"offset {offset} does not fit into {OFFSET_BITS} bits"
    return WalPosition(segment << OFFSET_BITS | offset)


def unpack_position(position: WalPosition) -> tuple[int, int]:
    """Splits a WAL position into its segment number and its offset in that file."""
    return position >> OFFSET_BITS, position & ((1 << OFFSET_BITS) - 1)


def describe_position(position: WalPosition) -> str:
    """Formats a WAL position as segment and offset, for error messages."""
    segment, offset = unpack_position(position)
    return f"segment {segment}, offset {offset}"


# --- The segment's header -------------------------------------------------------------------------------------------

SEGMENT_MAGIC = b"RAFTCWAL"
_SEGMENT_HEADER: Final = struct.Struct("<8sIIQQQ20x")  # magic, version, initial size, cluster, node, number
_CRC: Final = struct.Struct("<I")
SEGMENT_HEADER_BYTES: Final = _SEGMENT_HEADER.size + _CRC.size
assert SEGMENT_HEADER_BYTES == 64


def encode_segment_header(cluster: ClusterId, node: NodeId, number: int, size: int = 0) -> bytes:
    fields = _SEGMENT_HEADER.pack(SEGMENT_MAGIC, FORMAT_VERSION, size, cluster, node, number)
    return fields + _CRC.pack(crc32c(fields))


def owner_of_segment(header: bytes) -> tuple[ClusterId, NodeId] | None:
    """Returns the cluster id and node id in a WAL segment's header, or None if the header is damaged."""
    fields = header[: _SEGMENT_HEADER.size]
    if not fields.startswith(SEGMENT_MAGIC) or header[len(fields) :] != _CRC.pack(crc32c(fields)):
        return None
    _, _, _, cluster, node, _ = _SEGMENT_HEADER.unpack(fields)
    return ClusterId(cluster), NodeId(node)


def size_at_creation(header: bytes) -> int:
    """Returns the size in bytes that a segment file had when it was created, as its valid `header` records it."""
    return int(_SEGMENT_HEADER.unpack_from(header)[2])


def claimed_number(header: bytes) -> int:
    """Returns the segment number in a WAL segment's header without verifying it, or 0 if the header is too short."""
    return int(_SEGMENT_HEADER.unpack_from(header)[5]) if len(header) == SEGMENT_HEADER_BYTES else 0


def is_segment_header_valid(data: bytes, *, path: str, cluster: ClusterId, node: NodeId, number: int) -> bool:
    """Returns whether `data` is the intact header of the WAL segment `number`.

    Raises:
        UnsupportedVersion: a newer release wrote it.
        IdentityMismatch: it belongs to another node or cluster. A cluster id of 0 matches every cluster.
    """
    if len(data) < SEGMENT_HEADER_BYTES:
        return False
    fields = data[: _SEGMENT_HEADER.size]
    if crc32c(fields) != _CRC.unpack_from(data, _SEGMENT_HEADER.size)[0]:
        return False
    magic, version, _, found_cluster, found_node, found_number = _SEGMENT_HEADER.unpack(fields)
    if magic != SEGMENT_MAGIC:
        return False
    check_format(path, version, FORMAT_VERSION)
    check_owner(path, found_cluster, found_node, cluster=cluster, node=node)
    return bool(found_number == number)


# --- Batches --------------------------------------------------------------------------------------------------------

BATCH_MAGIC = 0x31424C57
BATCH_MAGIC_BYTES: Final = BATCH_MAGIC.to_bytes(4, "little")
_BATCH_HEADER: Final = struct.Struct("<IIIIQQII")
BATCH_HEADER_BYTES: Final = _BATCH_HEADER.size
assert BATCH_HEADER_BYTES == 40
_HEADER_FIELDS: Final = 8
"""The offset in a batch of the first field that the header CRC covers, after the batch CRC and the magic."""
_HEADER_CRC_OFFSET: Final = BATCH_HEADER_BYTES - _CRC.size
BATCH_ALIGNMENT = 8
"""Batches start at multiples of this many bytes, which makes the search for batches behind a damaged one cheap."""

SECTOR_BYTES: Final = 512
"""The smallest unit that a disk writes completely or not at all."""

_BLANK_SECTOR: Final = bytes(SECTOR_BYTES)
_HEADER_SPACE: Final = bytes(BATCH_HEADER_BYTES)
_END: Final = 0xA5
"""The padding byte of a batch. It is no record type, and differs in four bits from an unwritten byte (0x00 or 0xff)."""
_PADDING: Final = tuple(bytes([_END]) * count for count in range(BATCH_ALIGNMENT + 1))
_SEED: Final = struct.Struct("<QQ")
_OFFSET: Final = struct.Struct("<Q")


def segment_seed(node: NodeId, number: int) -> int:
    """Returns the initial CRC value for the batches of a segment, which ties them to this node and segment number."""
    return crc32c(_SEED.pack(node, number))


@dataclass(slots=True, frozen=True)
class WalBatchHeader:
    """The header of a WAL batch that was read with a valid checksum, and its location in the segment."""

    offset: int
    end: int
    """The offset at which the batch ends and the next one starts."""
    crc: int
    previous_crc: int
    sequence: int
    synced_upto: WalPosition
    """The WAL position up to which everything was synced when this batch was written."""


def claimed_size(header: bytes) -> int:
    """Returns a batch's bytes by its unverified `header`, or `BATCH_HEADER_BYTES` if that is truncated."""
    return BATCH_HEADER_BYTES + (int(_BATCH_HEADER.unpack(header)[2]) if len(header) == BATCH_HEADER_BYTES else 0)


def read_batch(content: bytes, offset: int, seed: int, base: int = 0) -> WalBatchHeader | None:
    """Returns the header of the valid WAL batch at `offset` of `content`, or None if there is none.

    `content` is the segment's data from the file offset `base` on, and `seed` is the segment's checksum seed.
    """
    if offset + BATCH_HEADER_BYTES > len(content):
        return None
    crc, magic, length, previous_crc, sequence, synced_upto, _, _ = _BATCH_HEADER.unpack_from(content, offset)
    end = offset + BATCH_HEADER_BYTES + length
    if magic != BATCH_MAGIC or end > len(content) or length % BATCH_ALIGNMENT:
        return None
    with memoryview(content) as view:
        if crc32c(view[offset + 4 : end], crc32c(_OFFSET.pack(base + offset), seed)) != crc:
            return None
    return WalBatchHeader(offset, end, crc, previous_crc, sequence, WalPosition(synced_upto))


def is_damaged_batch(content: bytes, offset: int) -> bool:
    """Whether the invalid bytes at `offset` of a segment's content are a batch that reached the disk completely.

    Such a batch may have been synced and acknowledged, and was damaged afterwards. False means that the bytes may be the
    result of a crash. New segments read as zeros, so a crash leaves zeros in each sector that was not written. A write
    that was interrupted also lacks its end. So a batch is complete if it has its header, its last byte, and no more sectors of
    zeros than its header counts.

    Damage that turns a whole sector into zeros, or destroys the header or the end of the batch, looks exactly like a crash.
    """
    payload = offset + BATCH_HEADER_BYTES
    if payload >= len(content):
        return False
    _, magic, length, _, _, _, blank_sectors, header_crc = _BATCH_HEADER.unpack_from(content, offset)
    if _header_crc(content[offset:payload]) != header_crc:
        # The header is damaged if the magic before its fields and the kind of record behind them were both written.
        return bool(magic == BATCH_MAGIC) and _ENTRIES <= content[payload] <= _ENDS
    end = payload + length
    if end > len(content) or (content[end - 1] ^ _END).bit_count() > 1:
        return False
    # The first 8 bytes may be all that the batch has in its first sector.
    has_begun = any(content[offset : offset + _HEADER_FIELDS])
    return has_begun and _blank_sectors(content[offset:end], offset, end - offset) <= int(blank_sectors)


def _header_crc(batch: bytes | bytearray) -> int:
    """Returns the CRC32C of a batch header's fields, from the length through the number of blank sectors."""
    return crc32c(batch[_HEADER_FIELDS:_HEADER_CRC_OFFSET])


def _blank_sectors(batch: bytes | bytearray, offset: int, size: int) -> int:
    """Returns the number of whole sectors of zeros in the payload of a batch of `size` bytes at `offset` of its file."""
    first = BATCH_HEADER_BYTES + -(offset + BATCH_HEADER_BYTES) % SECTOR_BYTES
    first_bytes, count, sector = batch[first:size:SECTOR_BYTES], 0, -1
    while (sector := first_bytes.find(0, sector + 1)) >= 0:
        count += batch.startswith(_BLANK_SECTOR, first + sector * SECTOR_BYTES)
    return count


# --- Records --------------------------------------------------------------------------------------------------------

_ENTRIES, _MOVED, _SNAPSHOT, _COMPACT, _CREATE, _REMOVE, _OPENING, _RELEASE, _REMNANT, _ENDS = range(1, 11)

_ENTRIES_HEADER: Final = struct.Struct("<BQQIIQ")  # kind, replica, first index, count, bytes of data, previous term
_ENDS_HEADER: Final = struct.Struct("<BI")  # kind, replicas
_LOG_END: Final = struct.Struct("<QQQ")  # replica, term, index
_ENTRY: Final = struct.Struct("<QBI")  # term, kind, length
_SNAPSHOT_HEADER: Final = struct.Struct("<BQQQI")  # kind, replica, index, term, length of the configuration
_COMPACT_RECORD: Final = struct.Struct("<BQQQ")  # kind, replica, index, term
_CREATE_RECORD: Final = struct.Struct("<BQQ")  # kind, replica, shard
_REMOVE_RECORD: Final = struct.Struct("<BQ")  # kind, replica
_OPENING_HEADER: Final = struct.Struct("<BQQII")  # kind, previous end, first segment, replicas, removed replicas
_RELEASE_RECORD: Final = struct.Struct("<BQ")  # kind, first segment
_LOG_STATE: Final = struct.Struct(
    "<QQQQQQQI"
)  # replica, shard, start index, start term, last index, snapshot index and term, length
_REPLICA: Final = struct.Struct("<Q")

ENTRY_BYTES: Final = _ENTRY.size
"""The bytes that each entry takes in the WAL beyond its data."""
END_BYTES: Final = _LOG_END.size
"""The bytes that each replica takes in a `LogEndsRecord`."""


@dataclass(slots=True)
class EntriesRecord:
    """A WAL record that appends entries to a replica's log. Existing entries from `first_index` on are truncated first.

    If `moved` is set, the record is instead a copy of existing entries, written so that an old segment can be deleted.
    It truncates nothing.
    """

    replica: ReplicaId
    first_index: Index
    moved: bool
    terms: list[int]
    kinds: list[int]
    lengths: list[int]
    crcs: list[int]
    """The CRC32C of each entry's data."""
    offset: int
    """The offset of the first entry's data in the segment file. The other entries follow without gaps."""
    previous_term: Term
    """The term of the log entry just before this record's first entry."""
    remnant: bool = False
    """Whether this `moved` record holds *remnants*: intact entries that disk damage has cut off from the log."""


@dataclass(slots=True)
class SnapshotRecord:
    """A WAL record which says that a replica's log drops all entries and restarts after the snapshot `meta`."""

    replica: ReplicaId
    meta: SnapshotMeta


@dataclass(slots=True)
class CompactRecord:
    """A WAL record that drops a replica's entries up to and including `index`."""

    replica: ReplicaId
    index: Index
    term: Term


@dataclass(slots=True)
class CreateRecord:
    """A WAL record that creates the empty log of a new replica."""

    replica: ReplicaId
    shard: ShardId


@dataclass(slots=True)
class RemoveRecord:
    """A WAL record that removes a replica's log. It is also a tombstone: the replica's id is never used again."""

    replica: ReplicaId


@dataclass(slots=True, frozen=True)
class LogState:
    """One replica's log, as an `OpeningRecord` describes it. It has the entries `(start_index, last_index]`."""

    replica: ReplicaId
    shard: ShardId
    start_index: Index
    start_term: Term
    last_index: Index
    snapshot: SnapshotMeta | None
    """The last installed snapshot, after which the log restarted, or None. It need not be the newest checkpoint."""


@dataclass(slots=True)
class OpeningRecord:
    """The first record of each segment. It links to the previous segment, and describes all logs."""

    previous_end: WalPosition
    """The WAL position that this segment continues from, or 0 in the first segment ever.

    Later bytes of the previous segment are invalid.
    """
    first_segment: int
    """The number of the oldest segment that is still needed."""
    logs: list[LogState]
    removed: list[ReplicaId]


@dataclass(slots=True)
class ReleaseRecord:
    """Releases the segments below `first_segment`, which may be deleted once this record is known to be synced."""

    first_segment: int


@dataclass(slots=True)
class LogEndsRecord:
    """A WAL record with the last term and index of every replica's log, as they were *before* this record's batch."""

    encoded: bytes
    """The encoded log ends. They are decoded on demand to save memory: recovery holds all records at once, and only the
    salvage of a damaged WAL needs the log ends.
    """

    def decoded(self) -> dict[ReplicaId, LogEnd]:
        """Returns the term and index of the last log entry of each replica, by replica id."""
        return {each[0]: (each[1], each[2]) for each in _LOG_END.iter_unpack(self.encoded)}


WalRecord = (
    EntriesRecord
    | SnapshotRecord
    | CompactRecord
    | CreateRecord
    | RemoveRecord
    | OpeningRecord
    | ReleaseRecord
    | LogEndsRecord
)


def encode_end(replica: ReplicaId, end: LogEnd) -> bytes:
    """Encodes one replica's last term and index for a `LogEndsRecord`."""
    return _LOG_END.pack(replica, end[0], end[1])


class WalBatchBuilder:
    """Builds one WAL batch from records. The entries' data is not copied until `frame` joins the pieces."""

    __slots__ = ("_pieces", "size")

    def __init__(self) -> None:
        self._pieces: list[bytes] = [_HEADER_SPACE]
        self.size = BATCH_HEADER_BYTES
        """The bytes of the batch so far, including its header but no padding."""

    def entries(
        self,
        replica: ReplicaId,
        entries: Sequence[LogEntry],
        *,
        previous_term: Term,
        moved: bool = False,
        remnant: bool = False,
    ) -> int:
        """Adds an `EntriesRecord`, and returns the offset of the first entry's data within the batch."""
        data_bytes = data_bytes_of(entries)
        kind = _REMNANT if remnant else _MOVED if moved else _ENTRIES
        self._add(_ENTRIES_HEADER.pack(kind, replica, entries[0].index, len(entries), data_bytes, previous_term))
        for entry in entries:
            self._add(_ENTRY.pack(entry.term, entry.kind, len(entry.data)))
        for entry in entries:
            self._add(entry.data)
        return self.size - data_bytes

    def snapshot(self, replica: ReplicaId, meta: SnapshotMeta) -> None:
        """Adds a record that restarts the replica's log after the snapshot `meta`."""
        configuration = encode_configuration(meta.configuration)
        self._add(_SNAPSHOT_HEADER.pack(_SNAPSHOT, replica, meta.index, meta.term, len(configuration)))
        self._add(configuration)

    def compact(self, replica: ReplicaId, index: Index, term: Term) -> None:
        """Adds a record that drops the replica's entries up to and including `index`."""
        self._add(_COMPACT_RECORD.pack(_COMPACT, replica, index, term))

    def create(self, replica: ReplicaId, shard: ShardId) -> None:
        """Adds a record that creates the empty log of a new replica."""
        self._add(_CREATE_RECORD.pack(_CREATE, replica, shard))

    def remove(self, replica: ReplicaId) -> None:
        """Adds a record that removes the replica's log for good."""
        self._add(_REMOVE_RECORD.pack(_REMOVE, replica))

    def release(self, first_segment: int) -> None:
        """Adds a record that lets the segments below `first_segment` be deleted."""
        self._add(_RELEASE_RECORD.pack(_RELEASE, first_segment))

    def ends(self, encoded: Collection[bytes]) -> None:
        """Adds a record with the last term and index of every log. Each item of `encoded` comes from `encode_end`."""
        self._add(_ENDS_HEADER.pack(_ENDS, len(encoded)) + b"".join(encoded))

    def opening(self, opening: OpeningRecord) -> None:
        """Adds the first record of a segment, which describes all logs."""
        logs, removed = opening.logs, opening.removed
        self._add(_OPENING_HEADER.pack(_OPENING, opening.previous_end, opening.first_segment, len(logs), len(removed)))
        for log in logs:
            index, term, configuration = 0, 0, b""
            if log.snapshot is not None:
                index, term = log.snapshot.index, log.snapshot.term
                configuration = encode_configuration(log.snapshot.configuration)
            fixed = (log.replica, log.shard, log.start_index, log.start_term, log.last_index, index, term)
            self._add(_LOG_STATE.pack(*fixed, len(configuration)))
            self._add(configuration)
        for replica in removed:
            self._add(_REPLICA.pack(replica))

    def _add(self, piece: bytes) -> None:
        self._pieces.append(piece)
        self.size += len(piece)

    def padded_size(self) -> int:
        """Returns the bytes that the batch takes in the WAL, including its header and padding."""
        return (self.size // BATCH_ALIGNMENT + 1) * BATCH_ALIGNMENT

    def frame(
        self, *, seed: int, offset: int, previous_crc: int, sequence: int, synced_upto: WalPosition, zeros: int = 0
    ) -> tuple[bytearray, int]:
        """Returns the finished batch, followed by `zeros` zero bytes, and its CRC. It is valid only at `offset`
        of the segment with this `seed`.
        """
        length = self.padded_size()
        self._pieces.append(_PADDING[length - self.size] + bytes(zeros))
        framed = bytearray().join(self._pieces)
        assert len(framed) == length + zeros, f"batch of {len(framed) - zeros} bytes, {length} were announced"
        payload_bytes, blank_sectors = length - BATCH_HEADER_BYTES, _blank_sectors(framed, offset, length)
        _BATCH_HEADER.pack_into(
            framed, 0, 0, BATCH_MAGIC, payload_bytes, previous_crc, sequence, synced_upto, blank_sectors, 0
        )
        _CRC.pack_into(framed, _HEADER_CRC_OFFSET, _header_crc(framed))
        crc = crc32c(memoryview(framed)[4:length], crc32c(_OFFSET.pack(offset), seed))
        _CRC.pack_into(framed, 0, crc)
        return framed, crc


def decode_records(content: bytes, batch: WalBatchHeader, path: str) -> list[WalRecord]:
    """Decodes a valid `batch` in the `content` of the segment at `path`. Raises: `Corruption` for a bad record."""
    records: list[WalRecord] = []
    at = batch.offset + BATCH_HEADER_BYTES
    try:
        while at < batch.end and content[at] != _END:
            record, at = _decode_record(content, at)
            records.append(record)
        if at > batch.end:
            raise ValueError(f"a record ends at {at}, its batch at {batch.end}")
    except (struct.error, IndexError, ValueError, RaftCacheError) as error:
        raise Corruption(
            f"{path}, offset {at}: the batch has a valid checksum but a malformed record ({error}); "
            "a defect of the release that wrote it",
            metadata={"file": path, "offset": str(at)},
        ) from error
    return records


def _decode_record(content: bytes, at: int) -> tuple[WalRecord, int]:
    """Returns the record at offset `at`, and the offset of its end. Raises: `ValueError` if its kind is unknown."""
    kind = content[at]
    match kind:
        case 1 | 2 | 9:
            return _decode_entries(content, at)
        case 3:
            _, replica, index, term, length = _SNAPSHOT_HEADER.unpack_from(content, at)
            at += _SNAPSHOT_HEADER.size
            meta = SnapshotMeta(Index(index), Term(term), decode_configuration(content[at : at + length]))
            return SnapshotRecord(ReplicaId(replica), meta), at + length
        case 4:
            _, replica, index, term = _COMPACT_RECORD.unpack_from(content, at)
            return CompactRecord(ReplicaId(replica), Index(index), Term(term)), at + _COMPACT_RECORD.size
        case 5:
            _, replica, shard = _CREATE_RECORD.unpack_from(content, at)
            return CreateRecord(ReplicaId(replica), ShardId(shard)), at + _CREATE_RECORD.size
        case 6:
            _, replica = _REMOVE_RECORD.unpack_from(content, at)
            return RemoveRecord(ReplicaId(replica)), at + _REMOVE_RECORD.size
        case 7:
            return _decode_opening(content, at)
        case 8:
            _, first_segment = _RELEASE_RECORD.unpack_from(content, at)
            return ReleaseRecord(first_segment), at + _RELEASE_RECORD.size
        case 10:
            start = at + _ENDS_HEADER.size
            end = start + _ENDS_HEADER.unpack_from(content, at)[1] * END_BYTES
            return LogEndsRecord(content[start:end]), end
        case _:
            raise ValueError(f"record kind {kind} is unknown")


def _decode_entries(content: bytes, at: int) -> tuple[EntriesRecord, int]:
    """Returns the `EntriesRecord` at offset `at`, and the offset of its end."""
    kind, replica, first_index, count, data_bytes, previous_term = _ENTRIES_HEADER.unpack_from(content, at)
    heads_at = at + _ENTRIES_HEADER.size
    data_at = heads_at + count * _ENTRY.size
    heads = list(_ENTRY.iter_unpack(content[heads_at:data_at]))
    lengths = [head[2] for head in heads]
    if sum(lengths) != data_bytes or len(heads) != count or not count:
        raise ValueError(f"{count} entries of {sum(lengths)} bytes, announced as {data_bytes} bytes")
    crcs = []
    start = data_at
    for length in lengths:
        crcs.append(crc32c(content[start : start + length]))
        start += length
    entries = EntriesRecord(
        replica=ReplicaId(replica),
        first_index=Index(first_index),
        moved=kind != _ENTRIES,
        terms=[head[0] for head in heads],
        kinds=[head[1] for head in heads],
        lengths=lengths,
        crcs=crcs,
        offset=data_at,
        previous_term=Term(previous_term),
        remnant=kind == _REMNANT,
    )
    return entries, start


def _decode_opening(content: bytes, at: int) -> tuple[OpeningRecord, int]:
    """Returns the `OpeningRecord` at offset `at`, and the offset of its end."""
    _, previous_end, first_segment, logs, removed = _OPENING_HEADER.unpack_from(content, at)
    at += _OPENING_HEADER.size
    opening = OpeningRecord(WalPosition(previous_end), first_segment, [], [])
    for _ in range(logs):
        replica, shard, start_index, start_term, last_index, index, term, length = _LOG_STATE.unpack_from(content, at)
        at += _LOG_STATE.size
        snapshot = None
        if index:
            snapshot = SnapshotMeta(Index(index), Term(term), decode_configuration(content[at : at + length]))
        at += length
        opening.logs.append(
            LogState(
                ReplicaId(replica), ShardId(shard), Index(start_index), Term(start_term), Index(last_index), snapshot
            )
        )
    for _ in range(removed):
        opening.removed.append(ReplicaId(_REPLICA.unpack_from(content, at)[0]))
        at += _REPLICA.size
    return opening, at
