"""What a nemesis is given: the cluster, a seeded random source, and counters of what it did."""

from collections import Counter
from dataclasses import dataclass, field
from random import Random

from faults.clients import Recorder
from faults.system.cluster import Cluster
from faults.system.network import Network
from faults.system.processes import Node

DATABASE = 2
"""The Redis database of the workload `database`."""
NAMESPACE = f"redis-{DATABASE}"


@dataclass(slots=True)
class DatabaseUse:
    """What the clients of `DATABASE` and the nemeses that administer it tell each other."""

    is_read_only: bool = False
    """Whether writers must wait, as a conversion requires."""
    writes_in_flight: int = 0
    copy: str = f"{NAMESPACE}.converting"
    """The temporary namespace of the latest conversion. Before the first one, no namespace has this name."""
    guests: list[str] = field(default_factory=list)
    """The users who were given the right to read it. Only the last one still has it."""


@dataclass(slots=True)
class NemesisContext:
    """The cluster that the nemeses of one run act on, their random source, and their record of faults and problems."""

    cluster: Cluster
    random: Random
    """The random source of the nemeses. Clients and proxies have their own, so they do not change each other's
    draws.
    """
    recorder: Recorder = field(default_factory=Recorder)
    database: DatabaseUse = field(default_factory=DatabaseUse)
    counts: Counter[str] = field(default_factory=Counter)
    """Kills, partitions, power cuts, ...: what the report shows."""
    cut_off: list[dict[str, object]] = field(default_factory=list)
    """The reports of damage that nodes logged between the power cut of their disk and their death. They are
    expected.
    """
    damaged: set[str] = field(default_factory=set)
    """Nodes of which a file was damaged: they may refuse to start, or end when they find it."""
    problems: list[str] = field(default_factory=list)
    """What went wrong that no client could see: a node that does not come back, a change that never ends."""

    @property
    def network(self) -> Network:
        return self.cluster.network

    @property
    def nodes(self) -> list[Node]:
        return self.cluster.nodes

    @property
    def names(self) -> list[str]:
        return [node.name for node in self.nodes]

    @property
    def minority(self) -> int:
        """The most nodes that may fail while the rest goes on."""
        return (len(self.nodes) - 1) // 2

    def some(self, count: int) -> list[Node]:
        """Returns `count` random nodes, or all if there are fewer."""
        return self.random.sample(self.nodes, min(count, len(self.nodes)))

    async def leader(self) -> Node:
        """The leader of a shard at random; a node at random where there is none."""
        shard = self.random.choice(await self.cluster.serving_shards())
        return await self.cluster.leader(shard) or self.random.choice(self.nodes)

    def between(self, lo: float, hi: float) -> float:
        return self.random.uniform(lo, hi)
