"""Batches of the log: what was framed is read back, every record by its own length."""

from crc32c import crc32c

from raftcache.model.ids import Index, ReplicaId, ShardId, Term
from raftcache.raft.messages import SnapshotMeta
from raftcache.storage.wal.format import (
    CompactRecord,
    CreateRecord,
    ReleaseRecord,
    RemoveRecord,
    SnapshotRecord,
    WalBatchBuilder,
    WalPosition,
    decode_records,
    encode_segment_header,
    is_segment_header_valid,
    read_batch,
)
from tests.framework.storage.log_model import CLUSTER, NODE, THREE

R1 = ReplicaId(1)
SEED = 12345


def test_every_kind_of_record_may_be_followed_by_any_other() -> None:
    """A batch decodes correctly whatever the order of its record kinds."""
    meta = SnapshotMeta(Index(9), Term(3), THREE)
    records = [
        CreateRecord(R1, ShardId(4)),
        SnapshotRecord(R1, meta),
        CompactRecord(R1, Index(10), Term(3)),
        RemoveRecord(R1),
        ReleaseRecord(7),
    ]
    for shift in range(len(records)):
        builder = WalBatchBuilder()
        expected = records[shift:] + records[:shift]
        for record in expected:
            match record:
                case CreateRecord():
                    builder.create(record.replica, record.shard)
                case SnapshotRecord():
                    builder.snapshot(record.replica, record.meta)
                case CompactRecord():
                    builder.compact(record.replica, record.index, record.term)
                case RemoveRecord():
                    builder.remove(record.replica)
                case ReleaseRecord():
                    builder.release(record.first_segment)
        framed, _ = builder.frame(seed=SEED, offset=0, previous_crc=1, sequence=2, synced_upto=WalPosition(3))
        content = bytes(framed)
        batch = read_batch(content, 0, SEED)
        assert batch is not None
        assert expected == decode_records(content, batch, "test")


def test_a_header_of_another_kind_of_file_is_no_header_of_a_segment() -> None:
    """A header with a valid checksum but another magic number is not a segment header."""
    header = encode_segment_header(CLUSTER, NODE, 3)
    assert is_segment_header_valid(header, path="x", cluster=CLUSTER, node=NODE, number=3)
    fields = bytes([header[0] ^ 1]) + header[1:-4]
    foreign = fields + crc32c(fields).to_bytes(4, "little")
    assert not is_segment_header_valid(foreign, path="x", cluster=CLUSTER, node=NODE, number=3)
