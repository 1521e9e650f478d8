"""The format of a checkpoint: a directory named `<index>-<term>` with a header and one state file.

    header.json    one line of JSON and a CRC32C, which an operator can read with `cat`
    state          a compacted LMDB file or a logical dump; the header's `format` says which

As a snapshot, a checkpoint is sent as one stream: the header's length (u32, little-endian), the header, and the state
file.

Rules of this file:
- Nothing here does I/O.
- A header of a newer version raises `UnsupportedVersion`, which names both versions.

The digest is a SHA-256 over the CRC32C of each MiB. Every start and shutdown digests whole files, and this runs at 18
GiB/s, against 0.6 for BLAKE2b and 1.3 for SHA-256. It finds every burst of up to 32 damaged bits, and misses random
damage to a block with probability 2^-32. The record checksums and the state hash are further checks behind it.

Caveat: the digest detects damage, not tampering. TLS authenticates the peers.
"""

import hashlib
import json
import re
import struct
import sys
from dataclasses import dataclass

import crc32c

from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.ids import Index, ReplicaId, Term
from raftcache.raft.messages import Configuration, SnapshotMeta

HEADER_VERSION = 1
HEADER_FILE = "header.json"
STATE_FILE = "state"

HEADER_BYTES_MAX = 64 << 10
"""The largest checkpoint header that is accepted from a peer.

A real one has about 400 bytes, plus 20 for each replica.
"""

LOGICAL_FORMAT = "logical 1"
"""The format name of a state file that is a logical dump, which every node can read whatever its storage engine."""

DIGEST_BLOCK_BYTES = 1 << 20
DIGEST_BYTES = 16

STREAM_LENGTH = struct.Struct("<I")
"""The length of the checkpoint header, which is the first field of a snapshot stream."""

_NAME = re.compile(r"([0-9]{1,20})-([0-9]{1,20})")


class BlockDigest:
    """Computes the digest of a file incrementally: a SHA-256 over the CRC32C of each MiB. The pieces may have any
    size.
    """

    def __init__(self) -> None:
        self.size = 0
        """The number of bytes digested so far."""
        self._crc = 0
        self._fold = hashlib.sha256()

    def update(self, data: bytes | memoryview) -> None:
        """Adds the next bytes of the file to the digest."""
        view = memoryview(data)
        while view:
            left = DIGEST_BLOCK_BYTES - self.size % DIGEST_BLOCK_BYTES
            piece = view[:left]
            self._crc = crc32c.crc32c(piece, self._crc)
            self.size += len(piece)
            if len(piece) == left:
                self._fold.update(self._crc.to_bytes(4, "little"))
                self._crc = 0
            view = view[left:]

    def digest(self) -> bytes:
        """Returns the 16-byte digest of the bytes so far. More bytes may be added afterwards."""
        fold = self._fold.copy()
        fold.update(self._crc.to_bytes(4, "little") + self.size.to_bytes(8, "little"))
        return fold.digest()[:DIGEST_BYTES]


@dataclass(slots=True, frozen=True)
class CheckpointHeader:
    """The description of a checkpoint (a snapshot of the replica's state on disk): its log position, Raft
    configuration, counts and digest.

    Each is verified against the state file.
    """

    format: str
    """The format of the state file: engine, page size and byte order, or `LOGICAL_FORMAT`.

    It is only compared for equality.
    """
    meta: SnapshotMeta
    record_count: int
    state_hash: int
    state_bytes: int
    """The size of the state file.

    It is checked before the file is mapped, because LMDB dies of SIGBUS on a truncated file.
    """
    digest: bytes

    def encode(self) -> bytes:
        """Returns the content of `header.json`, which describes a snapshot on disk: a line of JSON, then a line with
        its CRC32C in hex.
        """
        configuration = self.meta.configuration
        body = json.dumps(
            {
                "version": HEADER_VERSION,
                "format": self.format,
                "index": self.meta.index,
                "term": self.meta.term,
                "voters": configuration.voters,
                "voters_outgoing": configuration.voters_outgoing,
                "learners": configuration.learners,
                "learners_next": configuration.learners_next,
                "record_count": self.record_count,
                "state_hash": f"{self.state_hash:032x}",
                "state_bytes": self.state_bytes,
                "digest": self.digest.hex(),
            }
        ).encode()
        return body + b"\n" + f"{crc32c.crc32c(body):08x}".encode() + b"\n"


def decode_header(data: bytes, *, source: object) -> CheckpointHeader:
    """Parses and verifies the `header.json` that describes a checkpoint (a snapshot of the replica's state on disk).

    `source` is only used in errors.

    Raises: `Corruption`, `UnsupportedVersion`.
    """
    body, _, tail = data.partition(b"\n")
    if tail != f"{crc32c.crc32c(body):08x}\n".encode():
        raise Corruption(f"{source}: the checkpoint header fails its checksum; the checkpoint is not used")
    fields = json.loads(body)
    if fields["version"] > HEADER_VERSION:
        raise UnsupportedVersion(
            f"{source}: checkpoint header version {fields['version']}, this release reads up to {HEADER_VERSION}"
        )
    configuration = Configuration(
        voters=_replicas(fields["voters"]),
        voters_outgoing=_replicas(fields["voters_outgoing"]),
        learners=_replicas(fields["learners"]),
        learners_next=_replicas(fields["learners_next"]),
    )
    return CheckpointHeader(
        format=fields["format"],
        meta=SnapshotMeta(Index(fields["index"]), Term(fields["term"]), configuration),
        record_count=fields["record_count"],
        state_hash=int(fields["state_hash"], 16),
        state_bytes=fields["state_bytes"],
        digest=bytes.fromhex(fields["digest"]),
    )


def _replicas(numbers: list[int]) -> tuple[ReplicaId, ...]:
    """Converts a list of numbers from JSON into a tuple of replica ids."""
    return tuple(ReplicaId(number) for number in numbers)


def directory_name(meta: SnapshotMeta) -> str:
    """Returns the name of the directory that holds the snapshot `meta`, `<index>-<term>`.

    By Raft §5.3, index and term identify a unique state.
    """
    return f"{meta.index}-{meta.term}"


def parse_directory_name(name: str) -> tuple[Index, Term] | None:
    """Returns the index and term in the name of a snapshot's directory, `<index>-<term>`, or None for any other
    name.
    """
    match = _NAME.fullmatch(name)
    return (Index(int(match[1])), Term(int(match[2]))) if match else None


def lmdb_format(page_bytes: int) -> str:
    """Returns the checkpoint format name of LMDB 0.9 files with this page size, and with this host's byte order and
    word size.

    Nodes with the same format name can use each other's snapshot files without conversion.
    """
    return f"lmdb 0.9, page {page_bytes}, {sys.byteorder} endian, {struct.calcsize('P') * 8} bit"
