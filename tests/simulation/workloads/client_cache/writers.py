"""Writes keys rarely enough that clients get copies of them, and waits long enough for a client that does not respond.

The `REGISTERS` get only puts, which are recorded for the linearizability check. The `VARIED_KEYS` are changed in every
other way, both in the default namespace and in one that evicts, and that is dropped and created again.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.clock import NS_PER_MS
from raftcache.errors import RecallPending
from raftcache.model.ids import Revision, ShardId
from raftcache.shard.client_cache.recall_gate import RETRY_EXPECTED_NS
from raftcache.shard.request import Request
from raftcache.statemachine.model.limits import CEILINGS
from raftcache.statemachine.model.results import LeaseResult
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import (
    Condition,
    ConditionKind,
    Delete,
    DeleteMany,
    Get,
    GrantLease,
    OpenSession,
    Operation,
    Put,
    PutMany,
    Requester,
    SessionResult,
    SessionStamp,
    Touch,
    Transaction,
    TtlKind,
)
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME, Eviction
from tests.simulation.checkers.history import Event
from tests.simulation.faults.plan import CACHE_SCENARIOS
from tests.simulation.workloads.clients import ask_and_record
from tests.simulation.workloads.counters import USER, SingleReplySink
from tests.simulation.workloads.feature import Feature, Outcome
from tests.simulation.world.nodes import SimulatedNode

NAMESPACE = "cached"
REGISTERS = [b"register%d" % number for number in range(4)]
VARIED_KEYS = [b"{varied%d}%d" % (slot, number) for slot in range(6) for number in range(2)]
"""Pairs of keys that share a slot."""
WRITER = -3
"""The client number under which the operations on the registers are recorded in the history."""
TIMEOUT_NS = 7_000 * NS_PER_MS
"""The timeout of a write. It is more than twice the longest delegation, so that a wait that is too long shows."""


@dataclass(slots=True)
class _SessionWrite:
    """A write with a session of its own, which one node gets again for as long as it responds with `RecallPending`."""

    node: SimulatedNode
    shard: ShardId
    operation: Operation
    session: int = 0
    sequence: int = 0
    term: int = 0
    """The term in which the node led at the last refusal, or 0."""
    refused_ns: int = 0
    first_tick: int = 0
    """The node's tick at the first of the refusals that have followed each other closely in that term."""


class CacheWriters(Feature):
    """Changes the keys that the caching clients read most."""

    random_stream = "Cache writers"

    def start(self) -> None:
        self._written = 0
        self._scenario = CACHE_SCENARIOS[self.world.plan.cache_scenario]
        self._pause_ms_max = self.random.choice([150, 400])
        for begin in (self._use_register, self._write, self._replace_namespace):
            self.later(500, begin)

    def _is_idle(self) -> bool:
        """Returns whether the writers pause now, which they do for three seconds of four if writes come in bursts."""
        return self._scenario.is_bursty and self.world.now_ns // (1_000 * NS_PER_MS) % 4 != 1

    def _value(self) -> bytes:
        self._written += 1
        return b"%d.%d" % (WRITER, self._written)

    def _use_register(self) -> None:
        if not self._is_idle() and (nodes := self.world.reachable()):
            key, value = self.random.choice(REGISTERS), self.random.choice([None, self._value()])
            event = Event(WRITER, "put" if value else "get", key, value, self.world.now_ns)
            operation = Put(key, value) if value else Get(key)
            ask_and_record(self.world, event, operation, self.random.choice(nodes), lambda ok: None)
        self.later(2 * self._pause_ms_max, self._use_register)

    def _replace_namespace(self) -> None:
        change = NamespaceChange(keys_max=self.random.choice([4, 6, 100]), eviction=Eviction.LRU)
        is_recreated = self.random.random() < 0.7

        def changed(metadata: ClusterMetadata) -> ClusterMetadata:
            old = metadata.namespaces
            others = old.without(old.named(NAMESPACE)) if NAMESPACE in old.by_name else old
            new = others.with_new(NAMESPACE, change) if is_recreated or others is old else others
            return replace(metadata, namespaces=new)

        if nodes := [node for node in self.world.reachable() if node.engine is not None]:
            node = self.random.choice(nodes)
            self.world.after(
                0, partial(node.engine.topology.replicated_metadata.update, changed, lambda _: None), node=node
            )
        exists = any(NAMESPACE in names for names in self.world.caches.namespaces.values())
        self.later(self._scenario.drop_ms_max if exists else 1_000, self._replace_namespace)

    def _write(self) -> None:
        self.later(self._pause_ms_max, self._write)
        world, draw = self.world, self.random
        key = draw.choice(VARIED_KEYS)
        shard = world.shard_of(key)
        namespace = world.caches.namespaces.get(shard, {}).get(draw.choice([DEFAULT_NAME, NAMESPACE]))
        nodes = [node for node, _ in world.leaders_of(shard)] if draw.random() < 0.7 else world.reachable()
        if namespace is None or not nodes or self._is_idle():
            return
        node, operation = draw.choice(nodes), self._draw_operation(key, namespace)
        if isinstance(operation, GrantLease):
            self._send(node, shard, operation, partial(self._on_lease, Put(key, self._value(), namespace=namespace)))
        elif draw.random() < 0.3:
            write = _SessionWrite(node, shard, operation)
            self._send(node, shard, OpenSession(Requester(USER)), partial(self._on_session_reply, write))
        else:
            self._send(node, shard, operation, lambda outcome: None)

    def _draw_operation(self, key: bytes, namespace: int) -> Operation:
        draw, shard_of = self.random, self.world.shard_of
        put = Put(key, self._value(), namespace=namespace)
        neighbour = replace(put, key=VARIED_KEYS[VARIED_KEYS.index(key) ^ 1])
        keys = sorted({key, *[each for each in draw.sample(VARIED_KEYS, 2) if shard_of(each) == shard_of(key)]})
        is_absent = Condition(key, ConditionKind.ABSENT)
        writes = {
            "put": put,
            "short TTL": replace(put, ttl_ms=draw.randint(1, 1_500)),
            "TTL": replace(put, ttl_ms=draw.randint(2_000, 4_000)),
            "long TTL": replace(put, ttl_ms=20_000),
            "sliding TTL": replace(put, ttl_ms=draw.choice([3_000, 15_000]), ttl_kind=TtlKind.SLIDING),
            "delete": Delete(key, namespace=namespace),
            "touch": Touch(key, draw.choice([50, 3_000]), namespace=namespace),
            "transaction": Transaction((is_absent,), then=(put,), otherwise=(neighbour,), namespace=namespace),
            "put many": PutMany(keys, [put.value] * len(keys), namespace=namespace),
            "delete many": DeleteMany(keys, Revision(1 << 60), namespace),
            "lease": GrantLease(key, draw.choice([1_500, 3_000]), namespace=namespace),
        }
        return writes[draw.choice(self._scenario.writes or list(writes))]

    def _on_lease(self, put: Put, outcome: Outcome) -> None:
        if isinstance(outcome, LeaseResult):
            self.later(10, partial(self.ask, replace(put, lease=outcome.lease), lambda outcome: None))

    def _on_session_reply(self, write: _SessionWrite, outcome: Outcome) -> None:
        if isinstance(outcome, SessionResult):
            write.session = outcome.session
        elif isinstance(outcome, RecallPending):
            self._on_refused(write)
        else:
            return
        write.sequence += 1
        stamp = SessionStamp(write.session, write.sequence, write.sequence, USER)
        done = partial(self._on_session_reply, write)
        self.later(100, partial(self._send, write.node, write.shard, write.operation, done, stamp))

    def _on_refused(self, write: _SessionWrite) -> None:
        """Checks that the attempts of a write together wait no longer than one write may."""
        world, tick = self.world, self.world.caches.ticks[write.node]
        world.checker.count("cache: writes retried")
        term = next((replica.raft.term for node, replica in world.leaders_of(write.shard) if node is write.node), 0)
        now_ns = write.node.clock.monotonic_ns()
        if not term or term != write.term or now_ns - write.refused_ns > RETRY_EXPECTED_NS // 2:
            write.first_tick = tick
        write.term, write.refused_ns = term, now_ns
        world.caches.check_wait(write.operation, tick - write.first_tick)

    def _send(
        self,
        node: SimulatedNode,
        shard: ShardId,
        operation: Operation,
        done: Callable[[Outcome], None],
        stamp: SessionStamp | None = None,
    ) -> None:
        """Sends `operation` to `node` if that runs, and calls `done` if a reply comes."""
        if node.engine is not None:
            slot, deadline_ns = operation.check(CEILINGS), node.clock.monotonic_ns() + TIMEOUT_NS
            request = Request(None, operation, slot, deadline_ns, shard if slot == SHARD_WIDE else None, stamp=stamp)
            self.world.submit(node, request, SingleReplySink(node, node.generation, done))
