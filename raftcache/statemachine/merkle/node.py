"""The nodes of the Merkle tree, and their format in the store.

A *leaf* covers a range of record keys, and has one *entry* for each record in that range, in no particular order:

    entry       3 bytes of the key's hash | the last 4 bytes of the record's checksum | 1 if the record is large, else 0

A leaf holds no keys, so it takes 8 bytes for a record however long its key is. An outdated record passes for the current
one once in 4 billion cases. One lookup of an absent key in 150,000 meets the hash of another key, and has to read the
keys of the whole leaf.

A *branch* has the first possible key, the number of records and the *digest* of each child. A node is stored as a sealed
record, and its digest is that record's checksum:

    record key  V | 255 - level u8 | the first possible key of the node        leaves have level 0
    leaf        version u8 | entries | checksum
    branch      version u8 | MessagePack array of the first keys, the counts and the digests | checksum

The leaves sort last, so that LMDB fills its pages when a whole tree is stored from left to right.
"""

from typing import Final

from xxhash import xxh3_64_digest

from raftcache.errors import Corruption
from raftcache.formats.struct_format import U64, VersionedFormat, newer_version_error
from raftcache.statemachine.model.layout import HASH_BYTES, PROBED_RECORD_BYTES, TABLE_TREE, damage_at, is_sealed, seal

KEY_HASH_BYTES: Final = 3
CHECKSUM_BYTES: Final = 4
ENTRY_BYTES: Final = KEY_HASH_BYTES + CHECKSUM_BYTES + 1
NODE_VERSION: Final = 1
NODE_MEMORY_BYTES: Final = 250
CHILD_MEMORY_BYTES: Final = 110
"""The memory of a cached node, and of each child of a branch, beyond the size of its record."""

_LEAF_HEAD: Final = bytes([NODE_VERSION])
_BRANCH: Final[VersionedFormat[tuple[list[bytes], list[int], list[bytes]]]] = VersionedFormat(
    "a branch of the Merkle tree", tuple[list[bytes], list[U64], list[bytes]], Corruption, version=NODE_VERSION
)
_digest: Final = xxh3_64_digest

assert ENTRY_BYTES == HASH_BYTES, "`has_keys` compares entries and whole hashes column by column"
assert KEY_HASH_BYTES == 3, "`find_key` compares the three bytes one by one"


class MerkleNode:
    """A leaf or a branch in memory."""

    def __init__(self) -> None:
        self.memory_bytes = 0
        """The memory that the node took when it was last loaded or stored."""

    def record_count(self) -> int:
        """Returns the number of records that the node covers."""
        raise NotImplementedError

    def encode(self) -> bytes:
        """Returns the node's record without its checksum."""
        raise NotImplementedError


class MerkleLeaf(MerkleNode):
    """A node that lists the records of a range of keys."""

    def __init__(self, entries: bytes) -> None:
        super().__init__()
        self.entries = entries

    def record_count(self) -> int:
        return len(self.entries) // ENTRY_BYTES

    def encode(self) -> bytes:
        return _LEAF_HEAD + self.entries


class MerkleBranch(MerkleNode):
    """A node that divides its range of keys among its children."""

    def __init__(self, level: int, starts: list[bytes], counts: list[int], children: list[MerkleNode | bytes]) -> None:
        super().__init__()
        self.level = level
        """1 if the children are leaves, and one more for each level above."""
        self.starts = starts
        """The first possible key of each child, ascending. A child's range ends where the next one begins."""
        self.counts = counts
        """The number of records that each child covers."""
        self.children = children
        """The digest of each child that is stored as it is. A *modified* child is held here as a node instead.

        Invariant: the parent of a modified node is modified too.
        """

    def record_count(self) -> int:
        return sum(self.counts)

    def encode(self) -> bytes:
        digests = [child for child in self.children if isinstance(child, bytes)]
        assert len(digests) == len(self.children), "a branch is stored after its children"
        return _BRANCH.encode((self.starts, self.counts, digests))


def node_key(level: int, start: bytes) -> bytes:
    """Returns the record key of the node at `level` whose range begins at `start`."""
    return TABLE_TREE + bytes([255 - level]) + start


def encode_node(key: bytes, node: MerkleNode) -> bytes:
    """Returns the record of `node`, for the record key `key`. Its last `HASH_BYTES` are the node's digest."""
    record = seal(key, node.encode())
    node.memory_bytes = _memory_bytes(node, record)
    return record


def decode_node(level: int, key: bytes, record: bytes | None, digest: bytes) -> MerkleNode:
    """Verifies and decodes what the store has under the record key `key`.

    Raises: `Corruption` unless it is the node with this `digest`; `UnsupportedVersion`.
    """
    if record is None or not record.endswith(digest) or not is_sealed(key, record):
        error = damage_at(key, f"the node {key[:80]!r} of the Merkle tree is missing, damaged or an outdated version")
        error.metadata |= {"node_key": key.hex(), "digest": digest.hex()}
        raise error
    body = record[:-HASH_BYTES]
    node: MerkleNode
    if level:
        starts, counts, digests = _BRANCH.decode(body)
        node = MerkleBranch(level, starts, counts, [*digests])
    elif body[0] == NODE_VERSION:
        node = MerkleLeaf(body[1:])
    else:
        raise newer_version_error("a leaf of the Merkle tree", found=body[0], known=NODE_VERSION)
    node.memory_bytes = _memory_bytes(node, record)
    return node


def _memory_bytes(node: MerkleNode, record: bytes) -> int:
    children = len(node.children) if isinstance(node, MerkleBranch) else 0
    return NODE_MEMORY_BYTES + len(record) + CHILD_MEMORY_BYTES * children


# --- Entries ----------------------------------------------------------------------------------------------------------


def key_hash_of(key: bytes) -> bytes:
    """Returns the bytes with which the entry of this record key begins."""
    return _digest(key)[:KEY_HASH_BYTES]


def entry_of(key: bytes, record: bytes) -> bytes:
    return key_hash_of(key) + record[-CHECKSUM_BYTES:] + (b"\1" if len(record) >= PROBED_RECORD_BYTES else b"\0")


def find_entry(entries: bytes, beginning: bytes, offset: int = 0) -> int:
    """Returns the offset of the first entry from `offset` on that starts with `beginning`, or -1."""
    at = entries.find(beginning, offset)
    while at > 0 and at % ENTRY_BYTES:
        at = entries.find(beginning, at + 1)
    return at


def find_key(entries: bytes, key: bytes) -> int:
    """Returns `find_entry(entries, key_hash_of(key))`. Compiled, this loop takes a third of the time of `bytes.find`."""
    digest = _digest(key)
    first = digest[0]
    for at in range(0, len(entries), ENTRY_BYTES):
        if entries[at] == first and entries[at + 1] == digest[1] and entries[at + 2] == digest[2]:
            return at
    return -1


def has_checksum_at(entries: bytes, offset: int, record: bytes) -> bool:
    """Returns whether the entry at `offset` has the checksum of `record`. It is faster than comparing two slices."""
    at, end = offset + KEY_HASH_BYTES, len(record) - CHECKSUM_BYTES
    return end >= 0 and all(entries[at + index] == record[end + index] for index in range(CHECKSUM_BYTES))


def is_large_at(entries: bytes, offset: int) -> bool:
    """Returns whether the entry at `offset` stands for a record of at least `PROBED_RECORD_BYTES`."""
    return entries[offset + ENTRY_BYTES - 1] != 0


def has_keys(entries: bytes, keys: list[bytes]) -> bool:
    """Returns whether `entries` are those of exactly these `keys`. It compares the sums of each byte of their hashes."""
    hashes = b"".join(map(_digest, keys))
    return len(hashes) == len(entries) and all(
        sum(hashes[column::ENTRY_BYTES]) == sum(entries[column::ENTRY_BYTES]) for column in range(KEY_HASH_BYTES)
    )
