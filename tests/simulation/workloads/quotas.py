"""Namespaces that do not evict. One after the other is created, filled in bursts that favour one shard, and dropped.

quota exceeded      more keys were acknowledged than the server allows; nobody deletes any
lent twice          the newest shares of the open shards add up to more than the limit
write after drop    a put succeeded in a shard that, or whose ancestor, had called the namespace dropped before
in the end          every shard has the metadata's namespaces, and no record of a dropped one
"""

from dataclasses import dataclass, field, replace
from functools import partial

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.errors import NamespaceNotFound, QuotaExceeded
from raftcache.model.ids import ShardId
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.operations import Put, WriteResult
from raftcache.statemachine.tables.namespaces import FIRST_ALLOCATION, QuotaAllocation
from tests.simulation.workloads.feature import Feature, Outcome

NAME = "quota"
KEYS_MAX = 24


@dataclass(slots=True)
class NamespaceHistory:
    """What the clients know about one namespace: its acknowledged puts, and the shards that have reported it
    dropped.
    """

    acknowledged: int = 0
    dropped_in: set[ShardId] = field(default_factory=set)


class QuotaWorkload(Feature):
    """Creates, fills and drops namespaces with a limit on keys, and checks that the limit holds across shards."""

    random_stream = "Quotas"

    def start(self) -> None:
        self._stories: dict[int, NamespaceHistory] = {}
        self._written = 0
        self._allocations: dict[ShardId, QuotaAllocation] = {}
        self.world.checker.on_applied.append(self._check_shares)
        self.later(100, self._replace)
        self.later(100, self._burst)

    def unfinished(self) -> list[str]:
        return [
            f"replica {replica.replica_id} has old namespaces, or their records"
            for node in self.world.reachable()
            if node.engine is not None
            for replica in node.engine.replicas.values()
            if (machine := replica.machine) is not None and machine.ranges and machine.is_open and not replica.stopped
            if machine.namespaces.dropped_with_keys()
            or machine.namespaces.allocation.epoch < node.engine.metadata.namespaces.epoch
        ]

    def _check_shares(self, machine: StateMachine) -> None:
        if machine.namespaces.allocation.stamp <= self._allocations.get(machine.shard, FIRST_ALLOCATION).stamp:
            return
        self._allocations[machine.shard] = machine.namespaces.allocation
        # The checker of splits may not have seen yet that this shard's parent is closed.
        closed = {*self.world.splits.closed, machine.ownership.parent}
        shares = [share for shard, each in self._allocations.items() if shard not in closed for share in each.shares]
        for number in self._stories:
            parts = [share.keys_max for share in shares if share.namespace.number == number]
            if sum(parts) > KEYS_MAX:
                self.world.fail("lent twice", f"the shares of {KEYS_MAX} keys are {parts}")

    def _replace(self) -> None:
        def changed(metadata: ClusterMetadata) -> ClusterMetadata:
            old = metadata.namespaces
            others = old.without(old.named(NAME)) if NAME in old.by_name else old
            new = others.with_new(NAME, NamespaceChange(keys_max=KEYS_MAX))
            return replace(metadata, namespaces=new)

        def done(outcome: object) -> None:
            if isinstance(outcome, ClusterMetadata) and NAME in outcome.namespaces.by_name:
                self._stories.setdefault(outcome.namespaces.named(NAME).number, NamespaceHistory())

        if engines := [node.engine for node in self.world.reachable() if node.engine is not None]:
            self.random.choice(engines).topology.replicated_metadata.update(changed, done)
        self.later(8_000 if self._stories else 500, self._replace)

    def _burst(self) -> None:
        if self._stories:
            number = max(self._stories) if self.random.random() < 0.8 else self.random.choice(list(self._stories))
            story, tag = self._stories[number], self.random.choice([number, self.random.randrange(100)])
            for _ in range(self.random.randint(1, 8)):
                self._written += 1
                put = Put(b"{%d}%d" % (tag, self._written), b"v", namespace=number)
                shards = self.world.shards_of(put.key)
                self.ask(put, partial(self._on_put, story, shards[-1], not story.dropped_in.isdisjoint(shards)))
        self.later(400, self._burst)

    def _on_put(self, story: NamespaceHistory, shard: ShardId, late: bool, outcome: Outcome) -> None:
        if isinstance(outcome, NamespaceNotFound):
            if shard not in self.world.splits.closed:  # Otherwise one of its children may have replied.
                story.dropped_in.add(shard)
            self.world.checker.count("puts to dropped namespaces")
        elif isinstance(outcome, QuotaExceeded):
            self.world.checker.count("puts beyond a quota")
        elif isinstance(outcome, WriteResult):
            story.acknowledged += 1
            if late:
                self.world.fail("write after drop", f"shard {shard} took it at revision {outcome.revision}")
            if story.acknowledged > KEYS_MAX:
                self.world.fail("quota exceeded", f"{story.acknowledged} keys of {KEYS_MAX}")
