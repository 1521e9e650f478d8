"""The RPCs that a running node serves, fed with requests that no correct node sends."""

import re
from pathlib import Path

import pytest
from msgspec import msgpack

from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.model.ids import NodeId
from raftcache.node.status import NODE_STATUS
from raftcache.shard.raft_groups.replica_gc import led_groups
from raftcache.shard.rpc import messages
from raftcache.shard.rpc.bootstrap import INIT_NODE, JOIN_CLUSTER
from raftcache.shard.rpc.declaration import BOOTSTRAP_RPCS, Rpc
from tests.framework.nodes.cluster import SHARD, InProcessCluster

RPCS = {name: rpc for name, rpc in vars(messages).items() if isinstance(rpc, Rpc)}


def test_every_rpc_is_served_and_survives_garbage() -> None:
    """Each request gets one outcome, and bytes that are no MessagePack are refused by every typed RPC."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    assert node.server is not None
    for name, rpc in RPCS.items():
        for payload in (b"\xc1", *map(msgpack.encode, (None, -1, 2**64 - 1, "x", [], [[]], [-1], {}, {"shard": 1}))):
            outcomes: list[bytes | RaftCacheError] = []
            node.server.env.rpc.on_request(NodeId(9), rpc.number, payload, outcomes.append)
            nodes.run()
            if rpc is messages.ADOPT_NAMESPACES:
                nodes.tick()  # It waits that long for a list that the node lacks.
            assert 1 == len(outcomes), name
            assert "does not serve" not in str(outcomes[0]), name
            if payload == b"\xc1" and rpc not in (messages.FORWARD, messages.COALESCED_HEARTBEAT):
                assert isinstance(outcomes[0], InvalidRequest), name
    assert "" == node.fatal_reason


@pytest.mark.slow
@pytest.mark.parametrize("is_leader", [True, False])
def test_only_a_leader_reports_the_members_of_its_group(is_leader: bool) -> None:
    """Only a leader reports its group's members, because a follower's may be outdated and replicas are deleted on this
    report.
    """
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    node = leader if is_leader else next(other for other in nodes if other is not leader)
    voters = sorted(leader.replica().raft.configuration.voters)
    assert ([voters] if is_leader else []) == [group.members for group in led_groups(node.engine.registry, [SHARD])]


def test_a_shard_that_is_named_many_times_is_reported_once() -> None:
    """A request of a megabyte must not make the node build a million reports."""
    node = InProcessCluster(1).lead()
    assert [SHARD] == [group.shard for group in led_groups(node.engine.registry, [SHARD] * 3)]


def test_a_status_that_names_a_file_in_another_encoding_arrives() -> None:
    """A node whose status cannot be sent would count as down. Python gives such a file name with surrogates."""
    node = InProcessCluster(1).lead()
    status = node.server.status()
    status.log_damage, status.findings.notices = "/caf\udce9/log", {"/caf\udce9/é": "quarantined_data"}
    received = NODE_STATUS.response.decode(NODE_STATUS.response.encode(status))
    assert "/caf\\udce9/log" == received.log_damage
    assert {"/caf\\udce9/é": "quarantined_data"} == received.findings.notices
    assert status.replicas == received.replicas


@pytest.mark.parametrize(("rpc", "epoch"), [(INIT_NODE, b""), (JOIN_CLUSTER, bytes(8))])
def test_endlessly_nested_metadata_is_refused(rpc: Rpc[bytes, None], epoch: bytes) -> None:
    """A node of no cluster may send these two RPCs, so they must not raise whatever they carry."""
    node = InProcessCluster(1).lead()
    outcomes: list[bytes | RaftCacheError] = []
    node.server.env.rpc.on_request(NodeId(9), rpc.number, epoch + b'{"x":' + b"[" * 100_000, outcomes.append)
    assert [True] == [isinstance(outcome, RaftCacheError) for outcome in outcomes]


@pytest.mark.slow
def test_only_the_rpcs_of_init_and_join_are_open_to_nodes_of_no_cluster() -> None:
    """The number of an RPC decides that, so no other module may take one from that range."""
    open_modules = {
        path.name
        for path in (Path(__file__).parents[3] / "raftcache").rglob("*.py")
        for number in re.findall(r"Rpc\(\s*(\d+)", path.read_text())
        if int(number) in BOOTSTRAP_RPCS
    }
    assert {"bootstrap.py"} == open_modules
