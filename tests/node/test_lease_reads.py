"""A leader with a lease answers a gRPC Get immediately, and leaves every unusual one to the engine."""

import random
from functools import partial

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.node.lease_reads import READ_BYTES_MAX, get_by_lease
from raftcache.server.listeners import build_routes
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations import Put
from raftcache.telemetry.metrics import Metrics
from raftcache.v1 import kv_pb2, types_pb2
from tests.framework.gateway.memory_node import CollectingSink, call_of
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.cluster import administer
from tests.framework.nodes.replica_state import cold_pages


class Leader:
    """The key-value service of a leader that holds a lease, and has the key `k`."""

    def __init__(self) -> None:
        self.servers = RedisServers()
        nodes = self.nodes = self.servers.nodes
        node = self.node = nodes.lead()
        administer(nodes, node.administration.change_setting("read-leases", "on"))
        nodes.until(lambda: node.engine.metadata.settings.read_leases, "the leader to know the setting")
        nodes.put(node, b"k", b"v")
        nodes.tick(nodes.settings.raft.heartbeat_ticks)
        self.sampler, self._sink = KeySampler(node.server, random.Random(1)), CollectingSink()
        self.metrics = Metrics()
        gateway = Gateway(
            self.sampler,
            build_routes(node.server, ""),
            node.clock,
            LimitsSection(),
            GatewaySettings(),
            metrics=self.metrics,
            get_by_lease=partial(get_by_lease, node.server, self.sampler),
        )
        self._submit = KvService(gateway).attach(self._sink)

    def get(self, *keys: bytes, **fields: object) -> tuple[int, list[object]]:
        """Sends a Get for each key. Returns how many were answered immediately, and all responses."""
        answers = self._sink.answers
        answers.clear()
        requests = [kv_pb2.GetRequest(key=key, **fields).SerializeToString() for key in keys]
        self._submit([call_of("Get", request, token) for token, request in enumerate(requests)])
        at_once = len(answers)
        self.nodes.run()
        self.nodes.until(lambda: len(answers) == len(keys), "the responses")
        return at_once, [answers[token] for token in range(len(keys))]


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_the_responses_are_those_of_the_engine(leader: Leader) -> None:
    """The engine responds once the lease has ended."""
    at_once, responses = leader.get(b"k", b"none")
    leader.node.clock.advance_ns(leader.nodes.settings.raft.election_timeout_ns)
    assert (2, (0, responses)) == (at_once, leader.get(b"k", b"none"))


def test_each_get_counts_once(leader: Leader) -> None:
    """The hot keys, the namespace's hits and misses, the load of the replica and the node's metrics see it."""
    activity, replica = leader.node.server.env.activity.of(0), leader.node.replica()
    received = replica.requests_received
    assert 5 == leader.get(b"k", b"k", b"k", b"none", b"none")[0]
    assert {(0, b"k"): 3, (0, b"none"): 2} == leader.sampler.end_window()[1]
    assert (3, 2, 5) == (activity.hits, activity.misses, replica.requests_received - received)
    assert 5 == leader.metrics.grpc_operations


@pytest.mark.parametrize("kind", [TtlKind.FIXED, TtlKind.SLIDING], ids=lambda kind: kind.name)
def test_a_get_that_needs_a_log_entry_waits_for_it(leader: Leader, kind: TtlKind) -> None:
    """One key is due to expire, and the other to have its TTL renewed."""
    leader.nodes.ask(leader.node, Put(b"t", b"v", ttl_ms=40, ttl_kind=kind))
    index = leader.node.replica().raft.applied
    leader.node.clock.advance_ns(50_000_000 if kind is TtlKind.FIXED else 30_000_000)
    assert (1, True) == (leader.get(b"k", b"t")[0], leader.node.replica().raft.applied > index)


def test_a_stale_get_and_a_collection_are_left_to_the_engine(leader: Leader) -> None:
    """It reports the age of the one, and the type of the other."""
    leader.servers.connect().call("HSET h f v")
    assert 0 == leader.get(b"k", consistency=types_pb2.CONSISTENCY_STALE)[0]
    at_once, (response,) = leader.get(b"h", namespace="redis-0")
    assert (0, False) == (at_once, isinstance(response, bytes))


@pytest.mark.slow
def test_a_get_sees_a_swap_of_which_its_node_has_not_heard(leader: Leader) -> None:
    """The node looks up the old namespace, and its replica refuses that."""
    wire, registry = leader.servers.connect(), leader.node.engine.registry
    wire.pipeline("SET k old", "SELECT 1", "SET k new")
    old = registry.metadata
    assert 1 == leader.get(b"k", namespace="redis-0")[0]
    assert b"OK" == wire.call("SWAPDB 0 1")
    registry.metadata = old
    assert 0 == leader.get(b"k", namespace="redis-0")[0]


def test_large_values_are_left_to_the_budget_of_the_engine(leader: Leader) -> None:
    """Only the first ones are read immediately."""
    leader.nodes.put(leader.node, b"large", bytes(READ_BYTES_MAX // 2))
    assert 2 == leader.get(*[b"large"] * 9)[0]


@pytest.mark.slow
def test_a_cold_key_does_not_block_the_event_loop(leader: Leader) -> None:
    """The engine parks the read until its page is loaded."""
    with cold_pages(leader.nodes):
        at_once, (response,) = leader.get(b"k")
    assert (0, b"v") == (at_once, kv_pb2.GetResponse.FromString(response).entry.value)
