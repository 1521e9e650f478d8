"""A small namespace that evicts, while its policy and its limit change. `invariants` checks that replicas agree.

evicted value came back    a read found a value after one at a lower revision had missed it, or had found a newer one
rewritten victim           a key was evicted though it was written after the leader chose it
evicted without need       an entry evicted a key, and left the shard below its share although the disks had room
stale victim               a sample still names a key after its eviction, and so would hold up the other victims
in the end                 every shard is within its share or has nothing to evict, and every order is complete and has
                           exactly the evictable keys
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.model.ids import Index
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.indexes.eviction_policy import EvictionPolicy
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.footprint import footprint
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, data_prefix, expiry_of
from raftcache.statemachine.operations import Evict, Get, GetResult, Put, SetNamespaces, TtlKind
from raftcache.statemachine.tables.changes import ChangeKind, ChangeList
from raftcache.statemachine.tables.namespaces import Eviction
from tests.framework.statemachine.shard import commands_in
from tests.simulation.workloads.feature import Feature, Outcome

NAME = "evicting"
KEYS = 24
CLIENTS = 3
PERMANENT_KEYS = (b"k0", b"k1", b"k2")
"""These keys are usually written without a TTL."""
VALUE_BYTES = (1, 1, 1, 1, 30, 30, 300, 3000)
"""The sizes of values are skewed, so that an average describes none of them."""
TTL_MS = 1 << 36
"""A TTL so long that no key expires, however clocks jump."""


class EvictionWorkload(Feature):
    """Fills a small evicting namespace while its policy and limit change, and checks which keys are evicted."""

    random_stream = "Evicting"

    def start(self) -> None:
        self._number = 0
        self._followed: set[StateMachine] = set()
        self._reads: dict[bytes, set[tuple[int, int]]] = {}
        """For each key, the revisions at which it was read, each with the revision of the write that was found, or
        0.
        """
        self.later(100, self._configure)
        for _ in range(CLIENTS):
            self.later(500, self._use)

    def unfinished(self) -> list[str]:
        left = []
        for replica, machine in self._states():
            if self._number not in machine.namespaces.evicting or not machine.is_open:
                continue
            if machine.namespaces.is_over_share(self._number) and machine.namespaces.evictable(self._number).keys:
                left.append(f"replica {replica.replica_id} is beyond its share")
            policy = machine.table.indexes.eviction_policies.get(self._number)
            if policy is not None and policy.order is not None:
                if not policy.has_complete_order or sorted(policy.victims(KEYS)) != self._evictable(machine, policy):
                    left.append(f"replica {replica.replica_id} ranks other keys than it has")
        return left

    def _evictable(self, machine: StateMachine, policy: EvictionPolicy) -> list[bytes]:
        records = machine.table.records.scan(data_prefix(self._number), data_prefix(self._number + 1))
        return [key[DATA_PREFIX_BYTES:] for key, record in records if expiry_of(record) or not policy.is_volatile]

    def _states(self) -> Iterator[tuple[Replica, StateMachine]]:
        for node in self.world.nodes.values():
            for replica in node.engine.replicas.values() if node.engine is not None else ():
                if replica.machine is not None and not replica.stopped:
                    yield replica, replica.machine

    def _configure(self) -> None:
        policy = self.random.choice([each for each in Eviction if each is not Eviction.NONE])
        keys_max = self.random.randint(4, 16)
        self.random.random()  # The seeds that the tests name depend on this draw.

        def changed(metadata: ClusterMetadata) -> ClusterMetadata:
            change = NamespaceChange(keys_max=keys_max, eviction=policy, default_ttl_ms=TTL_MS)
            old = metadata.namespaces
            new = old.with_changed(NAME, change) if NAME in old.by_name else old.with_new(NAME, change)
            return replace(metadata, namespaces=new)

        def done(outcome: object) -> None:
            if isinstance(outcome, ClusterMetadata) and NAME in outcome.namespaces.by_name:
                self._number = outcome.namespaces.named(NAME).number

        if engines := [node.engine for node in self.world.reachable() if node.engine is not None]:
            self.random.choice(engines).topology.replicated_metadata.update(changed, done)
        self.later(4_000 if self._number else 500, self._configure)

    def _use(self) -> None:
        if not self._number:
            self.later(200, self._use)
            return
        for replica, machine in self._states():
            if machine not in self._followed:
                self._followed.add(machine)
                machine.subscribe(partial(self._on_changes, replica, machine))
        keys = [b"k%d" % number for number in self.random.sample(range(KEYS), 3)]
        for key in keys[1:]:
            kind = TtlKind.FOREVER if key in PERMANENT_KEYS and self.random.random() < 0.8 else TtlKind.FIXED
            put = Put(key, bytes(self.random.choice(VALUE_BYTES)), ttl_kind=kind, namespace=self._number)
            self.later(10, partial(self.ask, put, lambda outcome: None))
        self.ask(Get(keys[0], self._number), partial(self._on_read, keys[0]))

    def _on_read(self, key: bytes, outcome: Outcome) -> None:
        if isinstance(outcome, GetResult):
            written = outcome.entry.mod_revision if outcome.entry is not None else 0
            reads = self._reads.setdefault(key, set())
            if written and any(written <= at <= outcome.revision and found != written for at, found in reads):
                self.world.fail("evicted value came back", f"{key!r} of revision {written}, at {outcome.revision}")
            reads.add((outcome.revision, written))
        self.later(150, self._use)

    def _on_changes(self, replica: Replica, machine: StateMachine, index: Index, changes: ChangeList) -> None:
        evicted = [
            each.before() for each in changes if (each.kind, each.namespace) == (ChangeKind.EVICTED, self._number)
        ]
        if not evicted:
            return
        self.world.checker.count("evictions applied")
        policy = machine.table.indexes.eviction_policies.get(self._number)
        if policy is not None and policy.order is None:
            self.world.checker.count("evictions without an order")
            if stale := [each.key for each in evicted if each is not None and each.key in policy.sampled_victims]:
                self.world.fail("stale victim", f"replica {replica.replica_id} still lists {stale}")
        (entry,) = replica.raft.log.entries(index, Index(index + 1), 0)
        operations = [command.operation for command in commands_in(entry.data)]
        chosen_at = max(each.chosen_at for each in operations if isinstance(each, Evict))
        if any(victim is not None and victim.mod_revision > chosen_at for victim in evicted):
            self.world.fail("rewritten victim", f"of {evicted}, chosen at revision {chosen_at}")
        if SetNamespaces not in map(type, operations) and machine.namespaces.excess(self._number)[1] < 0:
            # A fault that fills a disk also limits the bytes. The workloads for small disks check that limit itself.
            bytes_max = min(each.space[0] for each in operations if isinstance(each, Evict))
            replaced = [each.before() for each in changes if each.namespace == self._number]
            freed = sum(footprint(len(each.key), len(each.value)) for each in replaced if each is not None)
            if machine.namespaces.usage(self._number).record_bytes + freed <= bytes_max:
                self.world.fail("evicted without need", f"shard {replica.shard} at index {index}")
