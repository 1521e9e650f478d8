"""Nodes in this process with one namespace that evicts, and a program that uses it as a cache."""

from raftcache.shard.request import Consistency
from raftcache.statemachine.model.layout import FIRST_NAMED_NAMESPACE
from raftcache.statemachine.operations import Get, GetResult, PutMany, SetNamespaces
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.namespaces import UNLIMITED, Eviction, Namespace, QuotaAllocation, QuotaShare
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, PendingRequest

CACHE = FIRST_NAMED_NAMESPACE
ROUNDS_PER_TICK = 20


def limits(policy: str, count: int = 1, *, keys_max: int = UNLIMITED, bytes_max: int = UNLIMITED) -> SetNamespaces:
    """Returns the operation that gives a shard the whole quota of the namespace `CACHE`. Only one with a higher `count`
    replaces it.
    """
    namespace = Namespace(CACHE, "cache", bytes_max, keys_max, Eviction[policy.upper()])
    shares = (QuotaShare(Namespace()), QuotaShare(namespace, bytes_max, keys_max))
    return SetNamespaces(QuotaAllocation((1 << 32, count), 1 << 32, CACHE + 1, shares))


def table_of(node: InProcessNode) -> KeyTable:
    machine = node.replica().machine
    assert machine is not None
    return machine.table


class Cache:
    """Uses one evicting namespace of an in-process cluster as a cache: reads keys, and writes those that miss."""

    def __init__(self, nodes: InProcessCluster, policy: str, **limit: int) -> None:
        self.nodes = nodes
        self.readers: list[InProcessNode] = []
        """The nodes that take the linearizable reads in turn. If there are none, the leader takes them all."""
        self._reads = 0
        self._settings = 0
        self.set(policy, **limit)
        nodes.tick(4)

    def set(self, policy: str, **limit: int) -> None:
        self._settings += 1
        self.nodes.ask(self.nodes.lead(), limits(policy, self._settings, **limit), shard=SHARD)

    @property
    def table(self) -> KeyTable:
        """The key table of the shard's leader."""
        return table_of(self.nodes.lead())

    def put(self, keys: list[bytes], value: bytes = b"v", *, ttl_ms: int = 0, run: bool = True) -> PendingRequest:
        puts = PutMany(keys, [value] * len(keys), ttl_ms, CACHE)
        return self.nodes.ask(self.nodes.lead(), puts, shard=SHARD, run=run)

    def read(self, keys: list[bytes], *, stale_at: InProcessNode | None = None) -> list[bool]:
        """Reads the keys, and returns for each whether it was a hit."""
        consistency = Consistency.STALE if stale_at else Consistency.LINEARIZABLE
        readers = [stale_at] if stale_at else self.readers or [self.nodes.lead()]
        asked = [
            self.nodes.ask(readers[number % len(readers)], Get(key, CACHE), consistency=consistency, run=False)
            for number, key in enumerate(keys, self._reads)
        ]
        self._reads += len(keys)
        self.nodes.run()
        results = [each.result for each in asked if isinstance(each.result, GetResult)]
        assert len(keys) == len(results), "reads were refused"
        return [result.entry is not None for result in results]

    def held(self, keys: list[bytes]) -> list[bytes]:
        """Returns those of the keys that are stored, without counting as an access to them."""
        table = self.table
        return [key for key in keys if table.stored(key, CACHE) is not None]

    def play(self, requests: list[bytes], at_once: int) -> int:
        """Reads each key, and writes it if it is missed. Requests for one key wait for the first. Returns the hits."""
        hits = 0
        for number, begin in enumerate(range(0, len(requests), at_once), 1):
            keys = requests[begin : begin + at_once]
            missed = [key for key, hit in zip(keys, self.read(keys), strict=True) if not hit]
            hits += len(keys) - len(missed)
            if missed:
                self.put(list(dict.fromkeys(missed)))
            if waiting := [key for position, key in enumerate(missed) if key in missed[:position]]:
                hits += sum(self.read(waiting))
            if number % ROUNDS_PER_TICK == 0:
                self.nodes.tick()
        return hits
