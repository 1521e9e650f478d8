"""gRPC calls and the admin calls on namespaces that meet the last steps of a split in a running cluster."""

from collections.abc import Callable
from typing import Any

import pytest

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.clock import NS_PER_SECOND
from raftcache.config.settings import LimitsSection
from raftcache.controller.quota_allocator import QuotaAllocator
from raftcache.errors import Unavailable
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.model.ids import ShardId
from raftcache.node.admin.namespaces import NamespaceAdmin
from raftcache.server.listeners import build_routes
from raftcache.shard.routing.forwarding import decode_requests
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.shard.rpc.messages import FORWARD, NAMESPACE_USAGE, SHARD_CLOSED
from raftcache.statemachine.operations import ImportRecords, OpenShard, Operation, Put, PutMany, SetNamespaces
from raftcache.v1 import kv_pb2
from tests.framework.gateway.caller import put_item
from tests.framework.gateway.memory_node import CollectingSink, MemoryNode, call_of
from tests.framework.gateway.pipeline_client import Client
from tests.framework.nodes.cluster import CATALOG, SHARD, InProcessNode, RecordedRpc, administer, join
from tests.framework.nodes.split_cluster import HIGH_KEY, LOW_KEY, LOWER, UPPER, SplitCluster

KEYS = [b"k%02d" % number for number in range(20)]


def gateway_of(node: InProcessNode) -> Gateway:
    assert node.server is not None
    return Gateway(node.server, build_routes(node.server, ""), node.clock, LimitsSection(), GatewaySettings())


def carries(call: RecordedRpc, selects: Callable[[Operation], bool]) -> bool:
    """Returns whether the RPC forwards an operation that `selects` chooses."""
    return call.kind == FORWARD.number and any(selects(each.operation) for each in decode_requests(call.payload, 0)[1])


def is_last_copy(call: RecordedRpc) -> bool:
    return carries(call, lambda operation: isinstance(operation, ImportRecords) and operation.checksum is not None)


def is_open(call: RecordedRpc) -> bool:
    return carries(call, lambda operation: isinstance(operation, OpenShard))


def continue_until(nodes: SplitCluster, is_held: Callable[[RecordedRpc], bool]) -> None:
    """Sends the RPCs that are held back, and from now on holds back those that `is_held` chooses."""
    held, nodes.held, nodes.hold_calls = nodes.held, [], is_held
    for call in held:
        nodes.let_go(call)
    nodes.run()


def at_last_step(nodes: SplitCluster) -> int:
    """Begins a split, and stops it where the parent holds back all writes. Returns the id of its job."""
    job = nodes.begin_split()
    nodes.hold_calls = is_last_copy
    nodes.until(lambda: bool(nodes.held), "the last step of the split")
    return job


@pytest.mark.parametrize("notice_is_lost", [False, True])
def test_calls_at_every_node_get_exact_results(notice_is_lost: bool) -> None:
    """Pipelines, batches of puts and counts succeed in order at each step, also at a node that hears of the split late."""
    nodes = SplitCluster()
    join(nodes, nodes.add(), nodes[1])
    nodes.ask(nodes[2], PutMany(KEYS, KEYS), shard=SHARD)
    pipelines, sink = [Client(MemoryNode(shards=1), gateway=gateway_of(node)) for node in nodes], CollectingSink()

    def send(step: int) -> None:
        for node, pipeline in zip(nodes, pipelines, strict=True):
            increment = kv_pb2.Operation(increment=kv_pb2.IncrementRequest(key=b"n%d" % node.node, delta=1))
            pipeline.request(step, *[increment] * 3)
            puts = kv_pb2.BatchRequest(
                operations=[put_item(b"p%d.%d" % (node.node, step), b"%d" % n) for n in range(3)]
            )
            count = kv_pb2.ScanRequest(lo=b"k", hi=b"l", count_only=True)
            calls = [("Batch", puts), ("Scan", count)]
            KvService(gateway_of(node)).attach(sink)(
                [call_of(name, request.SerializeToString(), (name, node.node, step)) for name, request in calls]
            )

    at_last_step(nodes)
    send(1)
    continue_until(nodes, lambda call: is_open(call) or call.kind == SHARD_CLOSED.number)
    send(2)
    if notice_is_lost:
        nodes.held = [call for call in nodes.held if is_open(call)]
    continue_until(nodes, lambda call: False)
    send(3)
    nodes.until(lambda: len(sink.answers) == 24 and all(len(each.received) == 3 for each in pipelines), "all responses")
    for pipeline in pipelines:
        responses = sorted(pipeline.received, key=lambda response: response.request_id)
        assert list(range(1, 10)) == [result.increment.value for each in responses for result in each.results]
    answers: dict[Any, Any] = sink.answers
    for (name, number, step), answer in answers.items():
        if name == "Scan":
            assert len(KEYS) == kv_pb2.ScanResponse.FromString(answer).count
        else:
            assert all(result.put.succeeded for result in kv_pb2.BatchResponse.FromString(answer).results)
            assert b"2" == nodes.value(b"p%d.%d" % (number, step))


def admin_of(nodes: SplitCluster) -> NamespaceAdmin:
    assert nodes[1].server is not None
    return NamespaceAdmin(nodes[1].server)


def with_namespace() -> tuple[SplitCluster, int]:
    """Returns a cluster with the namespace `n`, which has a key in each half of the slots, and the namespace's number."""
    nodes = SplitCluster()
    administer(nodes, admin_of(nodes).create("n", NamespaceChange(keys_max=10)))
    number = nodes[1].engine.metadata.namespaces.named("n").number
    for key in (LOW_KEY, HIGH_KEY):
        nodes.ask(nodes[2], Put(key, b"v", namespace=number))
    return nodes, number


def open_children_at_poll(nodes: SplitCluster, poll: int) -> None:
    """Lets the parent close, and keeps a child from opening until the admin call asks for the usage the `poll`-th time."""
    polls = 0

    def is_held(call: RecordedRpc) -> bool:
        nonlocal polls
        polls += call.kind == NAMESPACE_USAGE.number and call.target == nodes[2].node
        if polls >= poll:
            for held in nodes.held:
                nodes.let_go(held)
            nodes.held = []
        return polls < poll and is_open(call)

    continue_until(nodes, is_held)
    assert nodes.held


@pytest.mark.slow
def test_statistics_wait_for_the_children_and_need_no_catalog() -> None:
    """Each key is counted once, and no shard is missing, although the cluster metadata still lists the parent."""
    nodes, _ = with_namespace()
    at_last_step(nodes)
    for node in nodes:
        node.engine.lifecycle.stop(node.replica(CATALOG), RuntimeError("stopped by the test"))
    open_children_at_poll(nodes, 2)
    (info,) = administer(nodes, admin_of(nodes).describe("n"))
    assert ([], [(LOWER, 1, 5), (UPPER, 1, 5)]) == (
        info.silent_shards,
        [(share.shard, share.keys, share.keys_max) for share in info.shares],
    )


@pytest.mark.slow
def test_drop_returns_when_both_children_know_it() -> None:
    """A namespace that the closed parent still had is served by neither child once the admin call has returned."""
    nodes, number = with_namespace()
    at_last_step(nodes)
    open_children_at_poll(nodes, 6)
    assert "namespace n was dropped" == administer(nodes, admin_of(nodes).drop("n"))
    assert [True, False, False] == [number in nodes.machine(each).namespaces.shares for each in (SHARD, LOWER, UPPER)]


@pytest.mark.slow
@pytest.mark.interpreted
def test_drop_waits_for_a_shard_that_learns_of_it_late(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a backup that begins after the drop would bring the namespace back."""
    nodes = SplitCluster()
    administer(nodes, admin_of(nodes).create("n", NamespaceChange()))
    number = nodes[1].engine.metadata.namespaces.named("n").number
    propose, clock = InternalProposals.propose, nodes[1].clock
    until_ns = clock.monotonic_ns() + NS_PER_SECOND

    def propose_late(self: InternalProposals, shard: ShardId, operation: Operation, done: Callable[..., None]) -> None:
        is_drop = isinstance(operation, SetNamespaces) and len(operation.allocation.shares) == 1
        if is_drop and clock.monotonic_ns() < until_ns:
            done(Unavailable("the shard is busy"))
        else:
            propose(self, shard, operation, done)

    monkeypatch.setattr(InternalProposals, "propose", propose_late)
    monkeypatch.setattr(QuotaAllocator, "tick", lambda _: None)
    assert "namespace n was dropped" == administer(nodes, admin_of(nodes).drop("n"))
    assert number not in nodes.machine(SHARD).namespaces.shares


@pytest.mark.slow
def test_quota_moves_between_the_children_within_the_limit() -> None:
    """After a split one child can borrow the other's unused share, and the two never have more than the limit."""
    nodes, number = with_namespace()
    nodes.split()

    def fills_the_namespace() -> bool:
        held = nodes.machine(LOWER).keys_in(number)
        nodes.ask(nodes[2], Put(b"{%b}%d" % (LOW_KEY, held), b"v", namespace=number))
        assert sum(nodes.machine(child).namespaces.shares[number].keys_max for child in (LOWER, UPPER)) <= 10
        return held == 9

    nodes.until(fills_the_namespace, "the lower child to hold all but one key")


def test_pipelined_writes_follow_a_leader_that_moves() -> None:
    """Three writes are on their way to the old leader when three more are sent. All succeed, in order."""
    nodes = SplitCluster()
    nodes.make_leader(nodes[1])
    pipeline = Client(MemoryNode(shards=1), gateway=gateway_of(nodes[2]))
    increments = [kv_pb2.Operation(increment=kv_pb2.IncrementRequest(key=b"n", delta=1))] * 3
    nodes.hold_calls = lambda call: call.kind == FORWARD.number
    pipeline.request(1, *increments)
    nodes.make_leader(nodes[2])
    pipeline.request(2, *increments)
    assert nodes.held
    continue_until(nodes, lambda call: False)
    nodes.until(lambda: len(pipeline.received) == 2, "both responses")
    responses = sorted(pipeline.received, key=lambda response: response.request_id)
    assert list(range(1, 7)) == [result.increment.value for each in responses for result in each.results]
