"""Namespaces on nodes in this process, from the gRPC request to the shards."""

from dataclasses import replace
from typing import Any

import pytest

from raftcache.catalog.namespaces import NAMESPACES_MAX, NamespaceChange, NamespaceList, initial_namespaces
from raftcache.config.settings import LimitsSection
from raftcache.controller.balancer import load_reports
from raftcache.controller.quota_allocator import QuotaAllocator
from raftcache.errors import InvalidRequest, NamespaceNotFound, PreconditionFailed, RaftCacheError
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.gateway.routes import MetadataRoutes
from raftcache.node.admin.model import NamespaceInfo
from raftcache.shard.request import ReplySink, Request
from raftcache.shard.rpc.messages import NAMESPACE_USAGE
from raftcache.statemachine.model.slots import PINNED, SLOT_COUNT, is_pinned, pinned_slot, slot_of
from raftcache.statemachine.operations import Put, PutMany
from raftcache.statemachine.tables.namespaces import Eviction
from raftcache.statemachine.verification import verify
from raftcache.v1 import kv_pb2, lease_pb2
from tests.framework.gateway.memory_node import CollectingSink, call_of
from tests.framework.network.grpc_errors import details_of
from tests.framework.nodes.cluster import CATALOG, InProcessCluster, administer

FULL = "QUOTA_EXCEEDED"


class Cluster:
    """Three shards with the namespace `ours`, and the gateway of the node that leads the tag `{t}`."""

    def __init__(self, nodes: InProcessCluster | None = None, **settings: Any) -> None:
        self.nodes = nodes or InProcessCluster(3, shards=3)
        self.hot = self.nodes.lead().engine.owner(slot_of(b"{t}"))
        self.node = self.nodes.lead(self.hot)
        self.requests: list[Request] = []
        registry, self._sink = self.node.engine.registry, CollectingSink()
        routes = MetadataRoutes(
            lambda: registry.metadata,
            lambda: registry.owners,
            registry.slot_owners,
            registry.known_leader,
            registry.node,
        )
        self._submit = KvService(Gateway(self, routes, self.node.clock, LimitsSection(), GatewaySettings())).attach(
            self._sink
        )
        assert self.admin("create", NamespaceChange(**settings)).partition(",")[0] == "namespace ours was created"

    def submit(self, requests: list[Request], sink: ReplySink) -> None:
        self.requests += requests
        self.node.engine.submit(requests, sink)

    def admin(self, method: str, *arguments: object) -> Any:
        return administer(self.nodes, getattr(self.node.administration.namespaces, method)("ours", *arguments))

    def info(self) -> NamespaceInfo:
        return self.admin("describe")[0]

    def keys(self) -> int:
        return sum(share.keys for share in self.info().shares)

    def call(self, method: str, **fields: object) -> Any:
        """The response, or the reason of the refusal."""
        token, messages = len(self._sink.answers), kv_pb2 if hasattr(kv_pb2, f"{method}Request") else lease_pb2
        self._submit([call_of(method, getattr(messages, f"{method}Request")(**fields).SerializeToString(), token)])
        self.nodes.run()
        self.nodes.until(lambda: token in self._sink.answers, "the answer")
        outcome = self._sink.answers[token]
        if isinstance(outcome, ErrorStatus):
            return details_of(outcome.details)[1]["ErrorInfo"].reason
        return getattr(messages, f"{method}Response").FromString(outcome)

    def fill(self, count: int, prefix: bytes = b"{t}", session: int = 0) -> list[str]:
        """A batch of puts; the reason of each, empty where it succeeded."""
        puts = [{"key": b"%s%d" % (prefix, number), "value": b"v"} for number in range(count)]
        for sequence, put in enumerate(puts if session else [], 1):
            put["stamp"] = {"session": session, "sequence": sequence, "first_unacked": 1}
        response = self.call("Batch", operations=[{"put": put} for put in puts], namespace="ours")
        return [result.error.reason for result in response.results]


def test_every_kind_of_request_stays_in_its_namespace() -> None:
    """Every kind of request affects only its own namespace, and hits and misses are counted there."""
    cluster = Cluster()
    call = cluster.call
    call("Put", key=b"k", value=b"default")
    call("Transaction", then=[{"put": {"key": b"k", "value": b"ours"}}], namespace="ours")
    gets = [{"get": {"key": b"k"}}, {"get": {"key": b"k", "namespace": "default"}}]
    results = call("Batch", operations=gets, namespace="ours").results
    assert [b"ours", b"default"] == [result.get.entry.value for result in results]
    assert [b"ours"] == [entry.value for entry in call("Scan", namespace="ours").entries]
    assert "INVALID_REQUEST" == call("Transaction", then=gets, namespace="ours")
    token = call("DeleteRange", lo=b"a", namespace="ours").next_token
    call("DeleteRange", lo=b"a", token=token, namespace="ours")
    assert (b"", b"k") == (call("RandomKey", namespace="ours").key, call("RandomKey").key)
    assert not call("Get", key=b"k", namespace="ours").HasField("entry")
    assert (1, 1) == (cluster.info().hits, cluster.info().misses)


def test_creating_a_namespace_again_says_that_it_exists() -> None:
    """Otherwise the response reads as if the namespace had been emptied."""
    assert "namespace ours already exists with these settings" == Cluster().admin("create", NamespaceChange())


def test_a_value_that_ends_like_a_namespace_names_none() -> None:
    """The fast decoder does not mistake the end of a value for a namespace field."""
    cluster = Cluster()
    value = b"v" + kv_pb2.PutRequest(namespace="ours").SerializeToString()
    cluster.call("Put", key=b"a", value=value)
    cluster.call("Batch", operations=[{"put": {"key": b"b", "value": value}}])
    assert [value] * 2 == [entry.value for entry in cluster.call("Scan").entries]


@pytest.mark.slow
@pytest.mark.parametrize("stamped", [False, True])
def test_a_batch_travels_as_one_request_and_is_refused_put_by_put(stamped: bool) -> None:
    """A batch of puts is forwarded as one `PutMany`, and only the puts beyond the shard's share are refused."""
    cluster = Cluster(keys_max=9)
    session = cluster.call("OpenSession", key=b"{t}").session if stamped else 0
    (share,) = [share.keys_max for share in cluster.info().shares if share.shard == cluster.hot]
    cluster.requests.clear()
    assert [""] * share + [FULL] * 2 == cluster.fill(share + 2, session=session)
    assert isinstance(cluster.requests[0].operation, PutMany)


@pytest.mark.slow
def test_puts_of_one_key_keep_their_order_while_their_shard_learns_the_namespace(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Puts that are retried because their shard does not know the namespace yet keep their order."""
    cluster, large = Cluster(), bytes(600_000)
    puts = [{"key": b"{t}k", "value": large}, {"key": b"{t}other", "value": large}, {"key": b"{t}k", "value": b"last"}]
    with monkeypatch.context() as patch:
        patch.setattr(QuotaAllocator, "_begin_round", lambda self: None)
        administer(cluster.nodes, cluster.node.administration.namespaces.create("late", NamespaceChange()))
    for _ in range(2):
        if puts:
            results = cluster.call("Batch", operations=[{"put": put} for put in puts], namespace="late").results
            assert all(result.put.succeeded or (result.error.definite and result.error.retryable) for result in results)
            revisions = [result.put.header.revision for result in results if result.put.succeeded]
            assert sorted(revisions) == revisions
            puts = [put for put, result in zip(puts, results, strict=True) if not result.put.succeeded]
            cluster.nodes.tick(10)
    assert [] == puts
    assert b"last" == cluster.call("Get", key=b"{t}k", namespace="late").entry.value[:5]


@pytest.mark.slow
def test_a_full_shard_borrows_up_to_the_limit_and_no_further() -> None:
    """A full shard borrows quota up to the namespace's limit, also across a catalog failover, and a delete frees it for
    any shard.
    """
    cluster = Cluster(keys_max=60)
    for node in list(cluster.nodes) * 5:
        assert cluster.fill(70).count("") <= 60
        cluster.nodes.make_leader(node, CATALOG)
        cluster.nodes.tick(10)
    assert 60 == cluster.keys()
    assert [FULL] == cluster.fill(1, b"{b}")
    cluster.call("Delete", key=b"{t}0", namespace="ours")
    cluster.nodes.until(lambda: [""] == cluster.fill(1, b"{b}"), "another shard to get the room")
    assert [0, 1, 59] == sorted(share.keys for share in cluster.info().shares)


@pytest.mark.slow
def test_a_write_larger_than_any_share_gets_space() -> None:
    """A write that exceeds its shard's share is refused at first, and succeeds on a later retry."""
    cluster = Cluster(bytes_max=100_000)
    assert FULL == cluster.call("Put", key=b"k", value=bytes(80_000), namespace="ours")
    cluster.nodes.tick(40)
    assert cluster.call("Put", key=b"k", value=bytes(80_000), namespace="ours").succeeded


@pytest.mark.slow
@pytest.mark.parametrize("eviction", [Eviction.NONE, Eviction.LRU, Eviction.S3FIFO])
@pytest.mark.parametrize("limit", [{"keys_max": 3}, {"bytes_max": 70_000}])
def test_a_limit_of_three_keys_holds_three_in_any_of_eight_shards(eviction: Eviction, limit: dict[str, int]) -> None:
    """With a limit of three keys and eight shards, any three shards can each store a key by the second attempt."""
    cluster = Cluster(InProcessCluster(1, shards=8), eviction=eviction, **limit)
    by_shard = {cluster.node.engine.owner(slot_of(b"%d" % number)): b"%d" % number for number in range(99)}
    for count, place in enumerate((3, 4, 6), 1):
        for _ in range(2):
            cluster.call("Put", key=sorted(by_shard.items())[place][1], value=bytes(20_000), namespace="ours")
            cluster.nodes.tick(12)
        assert count == cluster.keys()


@pytest.mark.slow
def test_keys_that_cannot_be_evicted_keep_their_space() -> None:
    """Quota that a shard borrowed for keys that cannot be evicted is not taken back by other shards."""
    cluster = Cluster(InProcessCluster(1, shards=3), keys_max=60, eviction=Eviction.TTL)
    for number in range(160):
        cluster.fill(1, b"{t}%d" % number if number < 80 else b"%d" % number)
        cluster.nodes.tick(2)
    assert 55 <= cluster.keys() <= 60 + 3


@pytest.mark.slow
@pytest.mark.parametrize("policy", [Eviction.TTL, Eviction.VOLATILE_LRU, Eviction.VOLATILE_S3FIFO])
def test_a_limit_below_keys_without_a_ttl_promises_no_eviction(policy: Eviction) -> None:
    """A volatile policy cannot evict them, so the message says that writes are rejected."""
    cluster = Cluster()
    cluster.fill(1)
    said = cluster.admin("change", NamespaceChange(bytes_max=1, eviction=policy))
    assert ("with 1 key of" in said, "only keys with a TTL, and rejects writes" in said) == (True, True), said


@pytest.mark.slow
def test_a_limit_below_what_is_stored_loses_nothing_until_it_evicts() -> None:
    """Lowering a limit below the usage warns and refuses new keys, and removes none until eviction is switched on."""
    cluster = Cluster()
    cluster.fill(100)
    assert "over its limit, and rejects" in cluster.admin("change", NamespaceChange(keys_max=50))
    assert [""] * 100 + [FULL] == cluster.fill(101)
    assert {FULL} == set(cluster.fill(10, b"anywhere"))
    cluster.admin("change", NamespaceChange(eviction=Eviction.LRU))
    cluster.nodes.tick(30)
    assert 45 <= cluster.keys() <= 50
    assert 100 == cluster.keys() + cluster.info().evictions


@pytest.mark.slow
def test_expiry_clears_a_full_namespace() -> None:
    """Expiry frees the quota of a full namespace, and each expiration is counted once, not once per replica."""
    cluster = Cluster(keys_max=9, default_ttl_ms=500)
    taken = cluster.fill(10).count("")
    cluster.nodes.until(lambda: not cluster.keys(), "the keys to expire")
    assert 0 < taken == cluster.info().expirations
    assert [""] == cluster.fill(1, b"{t}new")


@pytest.mark.slow
def test_a_namespace_is_dropped_while_it_is_used() -> None:
    """A dropped namespace is purged, also by the next leader, and late writes reach neither it nor a new one of its
    name.
    """
    cluster = Cluster()
    nodes, number = cluster.nodes, cluster.info().namespace.number
    lease = cluster.call("GrantLease", key=b"{t}", ttl_ms=3000).lease
    assert cluster.call("Put", key=b"{t}", lease=lease, namespace="ours").succeeded
    for prefix in (b"{t}a", b"{t}b"):
        cluster.fill(1000, prefix)
    cluster.node.engine.caching.namespace_gc._next_removal = lambda *_: None
    cluster.admin("drop")
    assert cluster.node.replica(cluster.hot).machine.namespaces.dropped_with_keys()
    nodes.make_leader(next(node for node in nodes if node is not cluster.node), cluster.hot)
    assert ["NAMESPACE_NOT_FOUND"] == cluster.fill(1)
    cluster.admin("create", NamespaceChange())
    assert isinstance(nodes.ask(cluster.node, Put(b"{t}", b"late", namespace=number)).result, NamespaceNotFound)
    assert 0 == cluster.keys()
    nodes.until(lambda: not any(node.replica(cluster.hot).machine.record_count for node in nodes), "all records to go")


def test_large_values_are_purged_a_megabyte_at_a_time() -> None:
    """A dropped namespace's large values are purged in separate entries, because each replica verifies them on its
    event loop.
    """
    cluster = Cluster(InProcessCluster(1))
    for key in (b"a", b"b", b"c"):
        cluster.call("Put", key=key, value=bytes(600_000), namespace="ours")
    table = cluster.node.replica(cluster.hot).machine.table
    revision = table.revision
    cluster.admin("drop")
    cluster.nodes.tick(2)
    assert ([], revision + 3) == (table.namespaces.dropped_with_keys(), table.revision)


@pytest.mark.slow
def test_a_silent_shard_holds_up_no_other() -> None:
    """A shard that sends no usage report delays no other, takes its share itself, and is not polled when there are no
    limits.
    """
    cluster = Cluster(keys_max=30)
    nodes = cluster.nodes
    nodes.make_leader(cluster.node, CATALOG)
    nodes.lose_answers = lambda call: call.kind == NAMESPACE_USAGE.number
    assert "namespace ours was changed" == cluster.admin("change", NamespaceChange(keys_max=0))
    nodes.lose_answers = lambda call: False
    assert all(share.keys_max > 30 for share in cluster.info().shares)
    nodes.tick(30)
    nodes.hold_calls = lambda call: call.kind == NAMESPACE_USAGE.number
    nodes.tick(20)
    assert [] == nodes.held


@pytest.mark.parametrize(
    ("name", "settings", "error"),
    [
        *[(name, {}, InvalidRequest) for name in ("", "Upper", "-a", "a b", "ä", "a\n", "a" * 65)],
        ("a", {"default_ttl_ms": 1 << 63}, InvalidRequest),
        ("default", {"keys_max": 1}, PreconditionFailed),
    ],
)
def test_what_cannot_be_a_namespace_is_refused(
    name: str, settings: dict[str, Any], error: type[RaftCacheError]
) -> None:
    """A namespace with a bad or taken name, or a TTL out of range is refused."""
    with pytest.raises(error):
        initial_namespaces().with_new(name, NamespaceChange(**settings))


def test_the_list_is_bounded_and_keeps_the_default_namespace() -> None:
    """There are at most `NAMESPACES_MAX` namespaces, repeated creation still succeeds, and `default` cannot be
    dropped.
    """
    listed = initial_namespaces()
    for number in range(1, NAMESPACES_MAX):
        listed = listed.with_new(f"n{number}", NamespaceChange())
    assert listed is listed.with_new("n1", NamespaceChange())
    with pytest.raises(PreconditionFailed, match="at most"):
        listed.with_new("more", NamespaceChange())
    with pytest.raises(InvalidRequest, match="cannot be dropped"):
        listed.without(listed.named("default"))


def test_no_share_moves_while_an_allocation_may_still_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    """No share is moved while an allocation is in flight, because its quota could be given out twice."""
    cluster = Cluster(InProcessCluster(1, shards=3), keys_max=60)
    cluster.nodes.tick(4)
    allocator, cold = cluster.node.engine.topology.controller.parts.quota_allocator, cluster.hot % 3 + 1
    monkeypatch.setattr(allocator, "_submit", lambda requests, sink: None)
    allocation = cluster.node.replica(cold).machine.namespaces.allocation
    allocator._send(cold, replace(allocation, stamp=(allocation.stamp[0], allocation.stamp[1] + 1)))
    monkeypatch.undo()
    taken = cluster.fill(30)
    cluster.nodes.tick(12)
    assert taken == cluster.fill(30)


# --- Pinned namespaces ------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_pinned_namespace_has_its_keys_and_its_whole_quota_in_one_shard() -> None:
    """Every kind of request on keys of any hash slots reaches that shard alone, and a drop frees the keys there."""
    cluster = Cluster(pinned=True, keys_max=30)
    call, number = cluster.call, cluster.info().namespace.number
    shard = cluster.node.engine.owner(pinned_slot(number))
    session = call("OpenSession", key=b"any", namespace="ours").session
    cluster.requests.clear()
    assert [""] * 20 == cluster.fill(20, b"k", session)
    assert [""] * 10 + [FULL] == cluster.fill(11, b"l")
    lease = call("GrantLease", key=b"k0", ttl_ms=600_000, namespace="ours").lease
    puts = [{"put": {"key": b"k%d" % each, "value": b"new", "lease": lease}} for each in range(5)]
    conditions = [{"key": b"l1", "exists": True}]
    assert call("Transaction", conditions=conditions, then=puts, namespace="ours").succeeded
    assert b"new" == call("Get", key=b"k3", namespace="ours").entry.value
    assert 30 == call("Scan", namespace="ours").count
    assert call("RandomKey", namespace="ours").key
    token = call("DeleteRange", lo=b"l", namespace="ours").next_token
    assert 10 == call("DeleteRange", lo=b"l", token=token, namespace="ours").deleted
    assert {shard} == {each.shard or cluster.node.engine.owner(each.slot) for each in cluster.requests}
    assert "CROSS_SLOT" == call("Put", key=b"k0", lease=lease)
    call("RevokeLease", lease=lease)
    assert [(shard, 15, 30)] == [(each.shard, each.keys, each.keys_max) for each in cluster.info().shares]
    machine = cluster.nodes.lead(shard).replica(shard).machine
    assert machine is not None
    machine.flush()
    assert [] == verify(machine.table.records).problems
    cluster.admin("drop")
    cluster.nodes.until(lambda: not machine.namespaces.usage(number).keys, "the keys are removed")


def test_pinned_namespaces_spread_over_the_shards_and_stay_there_when_flushed() -> None:
    """Each new one goes to a shard with the fewest, and no number is given twice."""
    shards, listed = [((0, 10),), ((10, 9000),), ((9000, SLOT_COUNT),)], initial_namespaces()

    def places() -> list[int]:
        slots = [pinned_slot(listed.named(f"n{each}").number) for each in range(6)]
        return [(slot >= 10) + (slot >= 9000) for slot in slots]

    for each in range(6):
        listed = listed.with_new(f"n{each}", NamespaceChange(pinned=True), shards)
    listed = listed.with_new("sharded", NamespaceChange(), shards)
    before, numbers = places(), [each.number for each in listed.by_name.values()][1:]
    assert [0, 1, 2] == sorted(before[:3]) == sorted(before[3:])
    listed = listed.with_flushed(numbers, shards)
    flushed = [each.number for each in listed.by_name.values()][1:]
    assert (before, [True] * 6 + [False]) == (places(), list(map(is_pinned, flushed)))
    assert 14 == len({number % PINNED for number in numbers + flushed} & set(range(listed.next_number)))


def test_the_kind_of_a_namespace_is_fixed_and_numbers_do_not_overflow() -> None:
    """Asking for the other kind is refused, and so is a namespace whose number would not fit into its records."""
    listed = initial_namespaces().with_new("ours", NamespaceChange(pinned=True))
    assert listed is listed.with_new("ours", NamespaceChange()).with_changed("ours", NamespaceChange(pinned=True))
    for change in (listed.with_new, listed.with_changed):
        with pytest.raises(PreconditionFailed, match="is pinned"):
            change("ours", NamespaceChange(pinned=False))
    last = NamespaceList(1, PINNED - 2, listed.by_name).with_new("last", NamespaceChange(pinned=True))
    with pytest.raises(PreconditionFailed, match="used up"):
        last.with_new("more", NamespaceChange())


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("shards", [1, 3])
def test_status_says_which_limit_a_pinned_namespace_nears(shards: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Disk, memory and CPU each give a notice, but a node that is busy with other namespaces does not."""
    monkeypatch.setattr(load_reports, "USAGE_EVERY_TICKS", 4)
    monkeypatch.setattr("raftcache.node.topology.subsystem.PERIOD_TICKS", 4)
    cluster = Cluster(InProcessCluster(3, shards=shards), pinned=True)
    nodes, (share,) = cluster.nodes, cluster.info().shares
    leader = nodes.lead(share.shard)

    def near(*, load: str | None = None) -> list[str]:
        for _ in range(8):
            if load is not None:
                cluster.call("Batch", operations=[{"put": {"key": b"%d" % each}} for each in range(30)], namespace=load)
            nodes.tick()
        found = administer(nodes, leader.administration.cluster()).findings
        return [each.text.split(" the ")[1].split()[0] for each in found if each.code == "pinned_near_limit"]

    plenty, settings = leader.disk_free, leader.settings
    leader.memory_free = 2 * settings.memory_reserve_bytes
    assert [] == near(), "the namespace is empty"
    cluster.call("Put", key=b"large", value=bytes(200_000), namespace="ours")
    assert ["memory"] == near()
    leader.memory_free, leader.disk_free = plenty, settings.storage.disk_free_bytes_min + 50_000
    assert ["disk"] == near()
    cluster.admin("change", NamespaceChange(eviction=Eviction.LRU))
    assert [] == near(), "a cache does not outgrow its disk"
    leader.disk_free = plenty
    assert [] == near(load="ours")
    leader = nodes.lead(share.shard)
    leader.busy = True
    assert [] == near(load="")
    assert ["CPU"] == near(load="ours")
    administer(nodes, leader.administration.namespaces.create("unused", NamespaceChange(pinned=True)))
    assert ["CPU"] == near(load="ours")
    assert "unused" not in str(administer(nodes, leader.administration.cluster()).findings)
