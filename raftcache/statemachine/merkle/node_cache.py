"""The cache of verified nodes, which all Merkle trees of a process share.

Nodes are cached under their digest. A changed node has another digest, so nothing ever has to be invalidated.

The cache has two generations. New and used nodes enter the younger one. When that holds half of the budget, the older
generation is dropped and the younger takes its place. This approximates LRU, and a hit costs one lookup in a dict.
"""

from typing import Final

from raftcache.statemachine.merkle.node import MerkleNode

DEFAULT_CACHE_BYTES: Final = 32 << 20
"""The default budget, which always holds the nodes of 1.4 million keys."""


class MerkleNodeCache:
    """Holds recently used nodes in at most `bytes_max` of memory. A cached node must not be changed."""

    def __init__(self, bytes_max: int = DEFAULT_CACHE_BYTES) -> None:
        self.bytes_max = bytes_max
        self._younger: dict[bytes, MerkleNode] = {}
        self._older: dict[bytes, MerkleNode] = {}
        self._younger_bytes = 0

    def get(self, digest: bytes) -> MerkleNode | None:
        node = self._younger.get(digest)
        if node is None:
            node = self._older.pop(digest, None)
            if node is not None:
                self.add(digest, node)
        return node

    def add(self, digest: bytes, node: MerkleNode) -> None:
        self._younger_bytes += node.memory_bytes
        self._younger[digest] = node
        if 2 * self._younger_bytes > self.bytes_max:
            self._older, self._younger, self._younger_bytes = self._younger, {}, 0

    def remove(self, digest: bytes) -> None:
        """Removes a node if it is cached, so that the caller may change it."""
        self._older.pop(digest, None)
        node = self._younger.pop(digest, None)
        if node is not None:
            self._younger_bytes -= node.memory_bytes
