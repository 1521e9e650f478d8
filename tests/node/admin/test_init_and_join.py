"""Nodes become a cluster: once, whatever is interrupted, repeated, mistyped or asked for twice at the same time."""

import asyncio
import re
from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.clock import NS_PER_MS
from raftcache.errors import (
    DeadlineExpired,
    InvalidRequest,
    PreconditionFailed,
    RaftCacheError,
    StorageFull,
    Unavailable,
)
from raftcache.model.ids import ClusterId, NodeId
from raftcache.node.admin.bootstrap import INIT_SHARD_TIMEOUT_NS, INITS_AT_ONCE_MAX
from raftcache.node.node import Node
from raftcache.shard.request import Request
from raftcache.shard.routing.forwarding import encode_requests
from raftcache.shard.rpc.bootstrap import FETCH_INIT_PLAN, IDENTIFY_NODE, INIT_NODE, JOIN_CLUSTER
from raftcache.shard.rpc.messages import FORWARD
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Put, WriteResult
from raftcache.transport.network import ONE_SHOT_LINKS_MAX
from tests.framework.fakes.disk import SimulatedCrash
from tests.framework.nodes.cluster import (
    CATALOG,
    SHARD,
    InProcessCluster,
    InProcessNode,
    ProcessEnded,
    RecordedRpc,
    administer,
)


def blank(count: int = 3) -> InProcessCluster:
    return InProcessCluster(count, init=False)


def init(
    nodes: InProcessCluster, asked: InProcessNode, members: list[InProcessNode] | None = None, *, shards: int = 1
) -> ClusterId:
    assert asked.server is not None
    addresses = [node.address for node in members or list(nodes)]
    return administer(nodes, asked.administration.init(addresses, shards))


def call_rpc(host: Node, number: int, payload: bytes) -> None:
    """Sends the node a request to which it responds at once, and raises the error if that is the response."""
    responses: list[bytes | RaftCacheError] = []
    host.env.rpc.on_request(host.node, number, payload, responses.append)
    if isinstance(responses[0], RaftCacheError):
        raise responses[0]


def works(nodes: InProcessCluster) -> None:
    """Asserts that the nodes form one cluster whose members began with identical states."""
    clusters = {node.server.cluster for node in nodes if node.server is not None}
    assert 1 == len(clusters), clusters
    leader = nodes.lead()
    nodes.lead(CATALOG)
    assert isinstance(nodes.put(leader, b"k").result, WriteResult)
    nodes.until(lambda: nodes.caught_up() and nodes.caught_up(CATALOG), "all to be level")


def test_init_gives_every_shard_the_replica_count() -> None:
    """Five nodes with five replicas survive two failures, and a repeated `init` must name the same count."""
    nodes = blank(5)
    addresses = [node.address for node in nodes]
    administer(nodes, nodes[1].administration.init(addresses, 1, replicas=5))
    works(nodes)
    assert 2 == administer(nodes, nodes[1].administration.cluster()).failure_tolerance
    with pytest.raises(PreconditionFailed, match="with --replicas 5"):
        init(nodes, nodes[1])


def test_three_nodes_become_one_cluster() -> None:
    """One `init` call on one of three nodes gives all of them the same cluster id."""
    nodes = blank()
    cluster = init(nodes, nodes[2])
    assert {cluster} == {node.server.cluster for node in nodes if node.server is not None}
    works(nodes)


def test_node_that_is_asked_need_not_be_named() -> None:
    """The node that runs `init` becomes a member even if its address is not listed."""
    nodes = blank()
    init(nodes, nodes[1], [nodes[2], nodes[3]])
    works(nodes)
    assert {1, 2, 3} == set(nodes[1].engine.metadata.nodes)


@pytest.mark.slow
@pytest.mark.parametrize("asked", [1, 3])
def test_init_that_is_repeated_reports_what_it_finds(asked: int) -> None:
    """A repeated `init`, on the same node or another, returns the same cluster id."""
    nodes = blank()
    cluster = init(nodes, nodes[1])
    assert cluster == init(nodes, nodes[asked])
    works(nodes)


@pytest.mark.slow
@pytest.mark.parametrize("again", [1, 2, 3])
@pytest.mark.parametrize("told", [0, 1, 2])
def test_init_that_was_interrupted_is_finished_from_any_node(told: int, again: int) -> None:
    """If the node that runs `init` dies midway, `init` on any other node completes the same plan."""
    nodes = blank()
    counted: list[RecordedRpc] = []

    def die(call: RecordedRpc) -> bool:
        if call.kind != INIT_NODE.number:
            return False
        counted.append(call)
        return len(counted) > told

    nodes.hold_calls = die
    # Where both others are told, the last response is lost instead.
    nodes.lose_answers = lambda call: told == 2 and call.kind == INIT_NODE.number and len(counted) == 2
    with pytest.raises((AssertionError, RaftCacheError)):
        administer(nodes, nodes[1].administration.init([node.address for node in nodes], 1), ticks=40)
    nodes[1].crash()
    nodes.hold_calls = nodes.lose_answers = lambda call: False
    nodes[1].start()
    nodes.run()
    init(nodes, nodes[again])
    works(nodes)


@pytest.mark.slow
def test_crash_of_a_member_at_any_step_of_its_init_is_made_good_by_repeating_it() -> None:
    """A member that crashes at any disk operation of `init` ends with the same state as the others when `init` is
    repeated.
    """
    steps = 0
    for step in range(0, 400, 9):
        nodes = blank()
        victim = nodes[2]
        victim.disk.crash_at = victim.disk.operations + step
        try:
            administer(nodes, nodes[1].administration.init([n.address for n in nodes], 1), ticks=5)
        except (AssertionError, RaftCacheError, SimulatedCrash, ProcessEnded, OSError):
            steps += 1
        else:
            if victim.disk.crash_at is not None and victim.disk.operations < victim.disk.crash_at:
                break
        victim.crash(power_cut=bool(step % 2))
        victim.start()
        nodes.run()
        assert nodes[1].server is not None
        nodes[1].server.initializing_cluster = None
        init(nodes, nodes[1])
        works(nodes)
    assert steps > 5, "the init of a member was interrupted at many steps"


def test_member_whose_disk_was_full_is_told_again_in_the_same_process() -> None:
    """An `init` that failed on a member's full disk succeeds without a restart once there is space."""
    nodes = blank()
    victim = nodes[2]
    victim.disk.capacity_bytes = victim.disk.used_bytes() + 100_000
    with pytest.raises(RaftCacheError):
        init(nodes, nodes[1])
    assert victim.server is not None
    victim.disk.capacity_bytes = None
    init(nodes, nodes[1])
    works(nodes)


def test_member_that_is_down_is_named_and_nothing_is_lost() -> None:
    """`init` fails while a member is down, and succeeds when it is repeated after the member is back."""
    nodes = blank()
    nodes[3].crash()
    with pytest.raises(RaftCacheError):
        init(nodes, nodes[1])
    nodes[3].start()
    init(nodes, nodes[1])
    works(nodes)


@pytest.mark.slow
def test_member_on_another_port_by_now_is_told_there() -> None:
    """A repeated `init` reaches a member that has restarted on another port, without changing the plan."""
    nodes = blank()
    nodes.hold_calls = lambda call: call.kind == INIT_NODE.number and call.target == 3
    with pytest.raises((AssertionError, RaftCacheError)):
        administer(nodes, nodes[1].administration.init([n.address for n in nodes], 1), ticks=300)
    nodes[3].crash()
    nodes[3].port = 7333
    nodes[3].start()
    nodes.hold_calls = lambda call: False
    init(nodes, nodes[1])
    works(nodes)
    nodes.until(
        lambda: nodes[1].engine.metadata.nodes[NodeId(3)].peer_address == nodes[3].address, "its entry to be corrected"
    )


def test_two_nodes_of_one_name_are_refused() -> None:
    """`init` refuses two nodes with the same name."""
    nodes = blank()
    for node in (nodes[1], nodes[3]):
        assert node.server is not None
        node.server.entry = replace(node.server.entry, name="same")
    with pytest.raises(
        InvalidRequest, match=r"7001 and .*7003 are both named same: start this node with another --name"
    ):
        init(nodes, nodes[2])


def test_two_addresses_of_one_node_are_refused() -> None:
    """`init` refuses two addresses that lead to the same node."""
    nodes = blank()
    assert nodes[1].server is not None
    addresses = [nodes[1].address, nodes[2].address, nodes[2].address]
    with pytest.raises(InvalidRequest, match="the same node 2"):
        administer(nodes, nodes[1].administration.init(addresses, 1))
    assert nodes[1].server.cluster is None


@pytest.mark.parametrize(
    "address", ["", "host", "host:", ":7401", "host:0", "host:65536", "host:-1", "::1", "::1:7401"]
)
def test_address_that_is_none_is_refused(address: str) -> None:
    """`init` refuses a malformed address, and quotes it."""
    nodes = blank(1)
    assert nodes[1].server is not None
    with pytest.raises(InvalidRequest, match=f"^the address {re.escape(repr(address))} "):
        administer(nodes, nodes[1].administration.init([address], 1))


@pytest.mark.parametrize("where", ["nowhere", "elsewhere"])
def test_node_that_tells_others_a_wrong_address_is_refused(where: str) -> None:
    """`init` refuses a node whose advertised address leads nowhere or to another node."""
    nodes = blank()
    host = nodes[3].server
    assert host is not None
    wrong = "127.0.0.1:9" if where == "nowhere" else nodes[2].address
    host.entry = NodeMetadata(host.node, "n3", wrong, wrong, wrong)
    with pytest.raises(InvalidRequest, match=r"listen\.advertise"):
        init(nodes, nodes[1])
    assert nodes[1].server is not None
    assert nodes[1].server.cluster is None


def test_node_of_another_cluster_is_refused() -> None:
    """`init` refuses a node that belongs to another cluster, and changes no node."""
    nodes = blank(4)
    init(nodes, nodes[4], [nodes[4]])
    with pytest.raises(PreconditionFailed, match="belongs to cluster"):
        init(nodes, nodes[1], [nodes[1], nodes[2], nodes[4]])
    assert nodes[1].server is not None
    assert nodes[1].server.cluster is None
    init(nodes, nodes[1], [nodes[1], nodes[2], nodes[3]])
    assert nodes[4].server is not None
    assert nodes[4].server.cluster != nodes[1].server.cluster


@pytest.mark.interpreted
def test_init_with_a_node_of_level_1_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other members would refuse that node, so none of them becomes a member."""
    nodes = blank()
    old = nodes[3].server
    assert old is not None
    identity = replace(old.identity(), feature_level=1)
    monkeypatch.setattr(old, "identity", lambda: identity)
    with pytest.raises(PreconditionFailed, match="supports levels up to 1: start a newer release"):
        init(nodes, nodes[1])
    assert {None} == {node.server.cluster for node in nodes if node.server is not None}


def test_init_of_part_of_a_cluster_is_refused() -> None:
    """A repeated `init` with fewer or more nodes than the first is refused."""
    nodes = blank(4)
    init(nodes, nodes[1], [nodes[1], nodes[2], nodes[3]])
    for members in ([nodes[1]], [nodes[1], nodes[2]], list(nodes)):
        with pytest.raises(PreconditionFailed, match="already"):
            init(nodes, nodes[1], members)


def test_init_is_repeated_with_as_many_shards_or_refused() -> None:
    """A repeated `init` is refused unless it asks for the same number of shards."""
    nodes = blank()
    init(nodes, nodes[1], shards=2)
    with pytest.raises(PreconditionFailed, match="2 shards"):
        init(nodes, nodes[1], shards=3)
    assert init(nodes, nodes[2], shards=2)


@pytest.mark.slow
def test_plan_that_nobody_was_told_can_be_made_anew() -> None:
    """If the first `init` failed before any node got the plan, the second may choose other members and shards."""
    nodes = blank(4)
    nodes.hold_calls = lambda call: call.kind == INIT_NODE.number
    with pytest.raises((AssertionError, RaftCacheError)):
        administer(nodes, nodes[1].administration.init([n.address for n in nodes], 1), ticks=300)
    nodes.hold_calls = lambda call: False
    nodes.held.clear()
    init(nodes, nodes[1], [nodes[1], nodes[2], nodes[3]], shards=2)
    assert {1, 2, 3} == set(nodes[1].engine.metadata.nodes)
    assert 3 == len(nodes[1].engine.metadata.shards)


def test_init_calls_only_some_nodes_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """`init` stays within the connections that a node may open by address, however many nodes it is given."""
    assert INITS_AT_ONCE_MAX < ONE_SHOT_LINKS_MAX
    monkeypatch.setattr("raftcache.node.admin.bootstrap.INITS_AT_ONCE_MAX", 2)
    nodes = blank(5)
    in_flight: list[int] = []

    def observe(_: RecordedRpc) -> bool:
        in_flight.append(sum(call.kind == INIT_NODE.number and not call.over for call in nodes.calls))
        return False

    nodes.hold_calls = observe
    init(nodes, nodes[1])
    assert 2 == max(in_flight)
    works(nodes)


def test_init_waits_for_a_member_that_is_still_at_it() -> None:
    """A second `init` waits for a member that is still working on the first, with a timeout that grows with the
    shards.
    """
    nodes = blank(3)
    asked: list[RecordedRpc] = []

    def observe(call: RecordedRpc) -> bool:
        if call.kind == INIT_NODE.number and call.target == 2:
            asked.append(call)
            nodes[2].server._init_running = len(asked) < 3  # type: ignore[union-attr]
        return False

    nodes.hold_calls = observe
    began_ns = nodes[1].clock.monotonic_ns()
    init(nodes, nodes[1])
    assert 3 == len(asked)
    assert asked[0].deadline_ns - began_ns >= 2 * INIT_SHARD_TIMEOUT_NS + INIT_NODE.timeout_ms * NS_PER_MS
    works(nodes)


@pytest.mark.slow
def test_two_inits_at_once_do_not_tear_the_nodes_apart() -> None:
    """Of two concurrent `init` calls at most one succeeds, and repeating them ends with one cluster."""
    for seed in range(5):
        nodes = InProcessCluster(3, init=False, seed=seed)
        addresses = [node.address for node in nodes]

        async def both(nodes: InProcessCluster = nodes, addresses: list[str] = addresses) -> list[object]:
            calls = [nodes[n].administration.init(addresses, 1) for n in (1, 2)]
            return await asyncio.gather(*calls, return_exceptions=True)

        outcomes = administer(nodes, both())
        assert all(isinstance(outcome, (int, RaftCacheError)) for outcome in outcomes), outcomes
        for attempt in (1, 2):
            try:
                init(nodes, nodes[attempt])
            except RaftCacheError:
                continue
        works(nodes)


def test_member_that_makes_a_cluster_itself_joins_no_other() -> None:
    """A node that is running `init` refuses another node's `init` and `join`."""
    nodes = blank(2)
    host = nodes[1].server
    assert host is not None
    host.initializing_cluster = ClusterId(5)
    other = initial_metadata(ClusterId(6), [host.entry], 1)
    with pytest.raises(Unavailable):
        call_rpc(host, INIT_NODE.number, other.encode())
    with pytest.raises(Unavailable):
        call_rpc(host, JOIN_CLUSTER.number, (1).to_bytes(8, "little") + other.encode())
    assert host.cluster is None


def test_restart_in_the_midst_of_an_init_begins_again_from_nothing() -> None:
    """A node that restarts before its cluster id is durable forgets the interrupted `init`."""
    nodes = blank()
    entries = [node.server.entry for node in nodes if node.server is not None]
    plan = initial_metadata(ClusterId(5), entries, 1)
    host = nodes[1].server
    assert host is not None
    steps = host.init_steps(plan)
    next(steps)
    nodes[1].crash(power_cut=False)
    nodes[1].start()
    assert nodes[1].server is not None
    assert nodes[1].server.cluster is None
    init(nodes, nodes[2])
    works(nodes)


# --- Joining ------------------------------------------------------------------------------------------------------


def member_and_stranger() -> tuple[InProcessCluster, InProcessNode, InProcessNode]:
    nodes = InProcessCluster(3)
    nodes.lead(CATALOG)
    return nodes, nodes[1], nodes.add()


@pytest.mark.slow
def test_join_that_was_interrupted_is_finished_by_repeating_it() -> None:
    """Repeating `join` completes it for a node that is in the metadata but never got its invitation."""
    nodes, member, newcomer = member_and_stranger()
    nodes.hold_calls = lambda call: call.kind == JOIN_CLUSTER.number
    assert member.server is not None
    assert newcomer.server is not None
    with pytest.raises((AssertionError, RaftCacheError)):
        administer(nodes, member.administration.node_join(newcomer.address), ticks=40)
    assert newcomer.node in member.engine.metadata.nodes
    assert newcomer.server.cluster is None
    nodes.hold_calls = lambda call: False
    newcomer.crash()
    newcomer.start()
    for _ in range(2):
        assert newcomer.node == administer(nodes, member.administration.node_join(newcomer.address)).node
    nodes.tick(5)
    assert member.engine.metadata == newcomer.engine.metadata


def test_join_at_a_silent_port_asks_for_a_peer_address() -> None:
    """`join` at a port that sends no handshake, such as the admin port, advises to check that it is a peer address."""
    nodes, member, newcomer = member_and_stranger()

    def expire(call: RecordedRpc) -> bool:
        call.answer(DeadlineExpired("the request never left"))
        return True

    nodes.hold_calls = lambda call: call.kind == IDENTIFY_NODE.number and expire(call)
    with pytest.raises(Unavailable, match="check that it is a peer address"):
        administer(nodes, member.administration.node_join(newcomer.address))


def test_join_of_a_node_of_another_cluster_is_refused() -> None:
    """`join` refuses a node that belongs to another cluster."""
    nodes, member, newcomer = member_and_stranger()
    init(nodes, newcomer, [newcomer])
    assert member.server is not None
    with pytest.raises(PreconditionFailed, match="belongs to cluster"):
        administer(nodes, member.administration.node_join(newcomer.address))
    assert newcomer.node not in member.engine.metadata.nodes


def test_joined_node_serves_clients_before_it_has_a_replica() -> None:
    """A node that has just joined forwards client requests although it holds no replica."""
    nodes, member, newcomer = member_and_stranger()
    nodes.lead()
    assert member.server is not None
    administer(nodes, member.administration.node_join(newcomer.address))
    asked = nodes.put(newcomer, b"k")
    nodes.tick(2)
    assert isinstance(asked.result, WriteResult)


def test_metadata_that_does_not_name_the_node_makes_it_no_member() -> None:
    """A node refuses an invitation whose metadata does not list it."""
    _nodes, member, newcomer = member_and_stranger()
    assert newcomer.server is not None
    payload = (7).to_bytes(8, "little") + member.engine.metadata.encode()
    with pytest.raises(InvalidRequest):
        call_rpc(newcomer.server, JOIN_CLUSTER.number, payload)
    assert newcomer.server.cluster is None


def test_a_join_on_a_full_disk_closes_its_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Invitations are repeated, so each would leak the log's descriptors and disk space."""
    _nodes, member, newcomer = member_and_stranger()
    assert newcomer.server is not None
    metadata, files = member.engine.metadata, Mock(save_metadata=lambda _: False)
    entry = replace(metadata.nodes[member.node], node=newcomer.node, name="new")
    metadata = replace(metadata, nodes=metadata.nodes | {entry.node: entry})
    monkeypatch.setattr(newcomer.server, "_files", files)
    with pytest.raises(StorageFull):
        call_rpc(newcomer.server, JOIN_CLUSTER.number, (7).to_bytes(8, "little") + metadata.encode())
    files.open_wal.return_value.close.assert_called_once()


def test_node_that_is_starting_refuses_forwarded_requests_definitely() -> None:
    """A node whose replicas are not open yet refuses forwarded requests definitely."""
    nodes = blank(1)
    request = Request("t", Put(b"k", b""), slot_of(b"k"), 10**12)
    responses: list[bytes] = []
    assert nodes[1].server is not None
    nodes[1].server.env.rpc.on_request(
        NodeId(2), FORWARD.number, encode_requests(SHARD, [request], 0), responses.append
    )
    assert [Unavailable] == [type(response) for response in responses]


# --- What goes between nodes --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", [*range(9), IDENTIFY_NODE.number, INIT_NODE.number, JOIN_CLUSTER.number, FETCH_INIT_PLAN.number, 99]
)
@pytest.mark.parametrize("payload", [b"", b"{", b"[]", b"\xff" * 20, b"1"])
@pytest.mark.parametrize("joined", [True, False])
def test_garbage_for_every_rpc_gets_one_response_and_ends_nothing(kind: int, payload: bytes, joined: bool) -> None:
    """A garbage request for any RPC gets exactly one response, and does not stop or change the node."""
    nodes = InProcessCluster(1, init=joined)
    node = nodes[1]
    assert node.server is not None
    responses: list[bytes] = []
    node.server.env.rpc.on_request(NodeId(9), kind, payload, responses.append)
    nodes.run()
    assert 1 == len(responses)
    assert "" == node.fatal_reason
    assert node.server.cluster == (77 if joined else None)


def test_metadata_round_trips() -> None:
    """A running cluster's metadata decodes to what was encoded, including its epoch."""
    nodes = InProcessCluster(3, shards=3)
    metadata = nodes[1].engine.metadata
    assert metadata == ClusterMetadata.decode(metadata.encode(), metadata.epoch)
