"""Scores the load of each node as one number. Balancing by count and by size in turn would move shards back and forth.

A shard weighs 1 plus its measure, which is bytes or requests per second, in units of a quarter of the average shard's
measure.
"""

from collections import defaultdict
from typing import Final

from raftcache.model.ids import NodeId, ShardId

UNITS_PER_AVERAGE: Final = 4
"""The points that a shard of average size or request rate adds to a node's score, besides the one point that every
shard adds. With large or busy shards, size or rate thus makes up four fifths of a score.
"""
MARGIN: Final = 1.25
"""A shard moves only if two nodes' scores differ by more than this many times the shard's contribution to a score. At a
factor of 1, the move would only swap the two scores.
"""


class LoadScore:
    """The shards on each node, and its score. The planner has one instance for replicas, and one for leaders."""

    def __init__(self, measures: dict[ShardId, int], *, small: int, noise: float) -> None:
        """`measures` has each shard's size or request rate. One point stands for a size or rate of at least `small`, so
        tiny shards count about equally. `noise` is the fraction by which a node's total varies by chance.
        """
        self._measures = measures
        self._unit = max(small, sum(measures.values()) // max(1, UNITS_PER_AVERAGE * len(measures)))
        self._noise = noise
        self._shards: defaultdict[NodeId, set[ShardId]] = defaultdict(set)
        self._sums: defaultdict[NodeId, int] = defaultdict(int)

    def add(self, shard: ShardId, node: NodeId) -> None:
        self._shards[node].add(shard)
        self._sums[node] += self._measures[shard]

    def move(self, shard: ShardId, source: NodeId, target: NodeId) -> None:
        """Counts the shard towards the score of `target` instead of `source`."""
        self._shards[source].remove(shard)
        self._sums[source] -= self._measures[shard]
        self.add(shard, target)

    def score(self, node: NodeId) -> float:
        """Returns the node's score: the number of its shards plus their weighted sizes or request rates."""
        return len(self._shards[node]) + self._sums[node] / self._unit

    def totals(self, node: NodeId) -> tuple[int, int]:
        """Returns the number of the node's shards, and the sum of their sizes or request rates."""
        return len(self._shards[node]), self._sums[node]

    def shards_on(self, node: NodeId) -> list[ShardId]:
        """Returns the node's shards, the largest or busiest first."""
        return [shard for _, shard in sorted([(-self._measures[shard], shard) for shard in self._shards[node]])]

    def ascending(self, nodes: set[NodeId]) -> list[NodeId]:
        return [node for _, node in sorted([(self.score(node), node) for node in nodes])]

    def move_improves(self, shard: ShardId, source: NodeId, target: NodeId) -> bool:
        """Returns whether moving `shard` improves the balance by more than noise could undo."""
        noise = self._noise * self._sums[source] / self._unit
        return self.score(source) - self.score(target) > MARGIN * self._weight(shard) + noise

    def move_lasts(self, shard: ShardId, source: NodeId, target: NodeId) -> bool:
        """Returns whether moving `shard` back afterwards would not improve the balance, even with noise."""
        return self.score(source) - self.score(target) >= (2 - MARGIN) * self._weight(shard)

    def _weight(self, shard: ShardId) -> float:
        """Returns what `shard` adds to the score of its node."""
        return 1 + self._measures[shard] / self._unit
