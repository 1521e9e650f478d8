"""One shard's keys as a backup holds them: compressed blocks that depend on no storage engine.

    stream      head block | record blocks ... | end block
    block       compressed bytes u32 | plain bytes u32 | records u32 | one Zstandard frame
    head        JSON: `BackupShardHeader`
    records     key lengths, u16 each | keys | record lengths, u32 each | records
    end         a block of no bytes

Rules of this file:
- records stay sealed (`statemachine/model/layout.py`). Writer and reader both verify each of them, and compare count and state hash with the shard's
  own. So damage is neither saved nor restored;
- the same state gives the same bytes, so a reader can resume at an offset;
- a block is handled by column, with loops in C: a Python statement per record costs as much as compressing it.
"""

import json
import struct
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from itertools import accumulate, pairwise
from operator import add, itemgetter
from typing import Any

import zstandard
from xxhash import xxh3_64_digest

from raftcache.errors import Corruption
from raftcache.statemachine.model.key_column import encode_column, read_column
from raftcache.statemachine.model.layout import HASH_BYTES, TABLE_DATA, table_end
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.meta import AppliedState, ShardUsage, SlotOwnership
from raftcache.statemachine.tables.namespaces import Eviction, Namespace, NamespaceTable
from raftcache.statemachine.tables.state_hash import HASH_MASK

BLOCK_BYTES = 256 << 10
"""A block ends with the record that fills it. This much stays in the CPU's cache."""
COMPRESSION_LEVEL = 1
"""The fastest of the regular levels: a backup takes its CPU time from a machine that serves clients."""

_BLOCK = struct.Struct(">III")
END = _BLOCK.pack(0, 0, 0)
_body_of, _seal_of = itemgetter(slice(-HASH_BYTES)), itemgetter(slice(-HASH_BYTES, None))

Columns = tuple[list[bytes], list[bytes]]
"""Record keys, and their records."""


@dataclass(slots=True, frozen=True, kw_only=True)
class BackupShardHeader:
    """Which state a stream holds."""

    shard: int
    ranges: list[list[int]]
    """Its slots `[lo, hi)`."""
    index: int
    revision: int
    records: int
    state_hash: int
    day_offset_ms: int
    """The time of day minus shard time."""
    namespaces_epoch: int
    namespaces: list[Namespace]

    @staticmethod
    def of(records: Records) -> "BackupShardHeader":
        """Of a flushed state. Raises: `Corruption`, `UnsupportedVersion`."""
        state, ownership, inventory = AppliedState.load(records), SlotOwnership.load(records), ShardUsage.load(records)
        namespaces = NamespaceTable({})
        namespaces.load(records)
        return BackupShardHeader(
            shard=ownership.shard,
            ranges=[list(pair) for pair in ownership.ranges],
            index=state.applied_index,
            revision=state.revision,
            records=state.record_count,
            state_hash=state.state_hash,
            day_offset_ms=inventory.time_of_day_ms - state.clock_ms if inventory.time_of_day_ms else 0,
            namespaces_epoch=namespaces.allocation.epoch,
            namespaces=[share.namespace for share in namespaces.allocation.shares],
        )

    @staticmethod
    def decode(fields: dict[str, Any]) -> "BackupShardHeader":
        """The inverse of `asdict`."""
        namespaces = [Namespace(**each | {"eviction": Eviction(each["eviction"])}) for each in fields["namespaces"]]
        return BackupShardHeader(**fields | {"namespaces": namespaces})


@dataclass(slots=True)
class BackupBlock:
    """One block, still compressed."""

    data: bytes
    """As it stands in the stream."""
    plain_bytes: int
    records: int

    def head(self) -> BackupShardHeader:
        """Of the first block. Raises: `Corruption`."""
        return BackupShardHeader.decode(json.loads(self._plain()))

    def columns(self) -> Columns:
        """Of a record block. Raises: `Corruption`."""
        plain = self._plain()
        try:
            keys, at = read_column(plain, 0, self.records)
            ends = accumulate(struct.unpack_from(f">{self.records}I", plain, at), initial=at + 4 * self.records)
        except struct.error as error:
            raise Corruption(f"a block is too short for its {self.records} records") from error
        return keys, [plain[lo:hi] for lo, hi in pairwise(ends)]

    def _plain(self) -> bytes:
        try:
            return zstandard.decompress(self.data[_BLOCK.size :])
        except zstandard.ZstdError as error:
            raise Corruption(f"a block cannot be decompressed: {error}") from error


def pack(records: Records) -> Iterator[bytes]:
    """The stream of a flushed state, block by block. Raises: `Corruption`, in place of the end block at the latest."""
    compress = zstandard.ZstdCompressor(COMPRESSION_LEVEL, write_checksum=True).compress

    def block(plain: bytes, count: int) -> bytes:
        frame = compress(plain)
        return _BLOCK.pack(len(frame), len(plain), count) + frame

    head = BackupShardHeader.of(records)
    yield block(json.dumps(asdict(head)).encode(), 0)
    for keys, values in verify_records(head, _columns_of(records)):
        lengths = struct.pack(f">{len(values)}I", *map(len, values))
        yield block(b"".join([encode_column(keys), lengths, *values]), len(keys))
    yield END


def _columns_of(records: Records) -> Iterator[Columns]:
    keys, values, size = [], [], 0
    for key, record in records.scan(TABLE_DATA, table_end(TABLE_DATA)):
        keys.append(key)
        values.append(record)
        size += len(record)
        if size >= BLOCK_BYTES:
            yield keys, values
            keys, values, size = [], [], 0
    if keys:
        yield keys, values


def verify_records(head: BackupShardHeader, columns: Iterable[Columns]) -> Iterator[Columns]:
    """Passes all records of a shard on. Raises: `Corruption` at a damaged record, and at the end if any is missing or stale."""
    count = total = 0
    for keys, records in columns:
        seals = b"".join(map(xxh3_64_digest, map(add, keys, map(_body_of, records)), map(len, keys)))
        if seals != b"".join(map(_seal_of, records)):
            raise Corruption(f"a record of shard {head.shard} fails its checksum")
        count += len(keys)
        total += sum(struct.unpack(f">{len(keys)}Q", seals))
        yield keys, records
    if (count, total & HASH_MASK) != (head.records, head.state_hash):
        raise Corruption(
            f"shard {head.shard} has {count} records with the hash {total & HASH_MASK:x}; at index {head.index} it had "
            f"{head.records} with {head.state_hash:x}"
        )


def blocks_of(pieces: Iterable[bytes]) -> Iterator[BackupBlock]:
    """The blocks in pieces of any size, up to the end block. Raises: `Corruption` if that does not come."""
    held = bytearray()
    for piece in pieces:
        held += piece
        while len(held) >= _BLOCK.size:
            compressed_bytes, plain_bytes, records = _BLOCK.unpack_from(held)
            size = _BLOCK.size + compressed_bytes
            if len(held) < size:
                break
            yield BackupBlock(bytes(held[:size]), plain_bytes, records)
            if not compressed_bytes:
                return
            del held[:size]
    raise Corruption("the stream of a shard ends early")
