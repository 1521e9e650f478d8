"""How much each node carries, as one number: levelling by count and by size in turn would move shards back and forth.

A shard weighs 1, plus its measure (bytes, or requests per second) in units of a quarter of the average shard's.
"""

from collections import defaultdict
from typing import Final

from raftcache.ids import NodeId, ShardId

UNITS_PER_AVERAGE: Final = 4
"""Where shards are large or busy, that makes four fifths of a node's weight, and their number the rest."""
MARGIN: Final = 1.25
"""Two nodes differ by this many times a shard's weight before it moves. At 1 the move would only exchange their roles."""


class LoadScore:
    """See the module."""

    def __init__(self, measures: dict[ShardId, int], *, small: int, noise: float) -> None:
        """`small`: the least unit. `noise`: the share by which a node's measure varies without a reason."""
        self._measures = measures
        self._unit = max(small, sum(measures.values()) // max(1, UNITS_PER_AVERAGE * len(measures)))
        self._noise = noise
        self._shards: defaultdict[NodeId, set[ShardId]] = defaultdict(set)
        self._sums: defaultdict[NodeId, int] = defaultdict(int)

    def add(self, shard: ShardId, node: NodeId) -> None:
        self._shards[node].add(shard)
        self._sums[node] += self._measures[shard]

    def move(self, shard: ShardId, source: NodeId, target: NodeId) -> None:
        self._shards[source].remove(shard)
        self._sums[source] -= self._measures[shard]
        self.add(shard, target)

    def score(self, node: NodeId) -> float:
        """The weight of the node's shards."""
        return len(self._shards[node]) + self._sums[node] / self._unit

    def totals(self, node: NodeId) -> tuple[int, int]:
        """The number of the node's shards, and the sum of their measures."""
        return len(self._shards[node]), self._sums[node]

    def shards_on(self, node: NodeId) -> list[ShardId]:
        """The node's shards, the heaviest first."""
        return [shard for _, shard in sorted([(-self._measures[shard], shard) for shard in self._shards[node]])]

    def ascending(self, nodes: set[NodeId]) -> list[NodeId]:
        """The lightest first."""
        return [node for _, node in sorted([(self.score(node), node) for node in nodes])]

    def move_improves(self, shard: ShardId, source: NodeId, target: NodeId) -> bool:
        """Whether moving the shard levels the two nodes by more than noise could undo."""
        weight = 1 + self._measures[shard] / self._unit
        return self.score(source) - self.score(target) > MARGIN * weight + self._noise * self._sums[source] / self._unit
