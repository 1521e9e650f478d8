"""The cluster port. Node i advertises the port 7000 + i."""

import pytest

from raftcache.config.settings import RedisSection
from raftcache.model.ids import ShardId
from raftcache.redis.protocol.replies import CROSSSLOT
from raftcache.statemachine.model.slots import pinned_slot
from tests.framework.gateway.redis_servers import RedisServers, Wire, opened


def ports(wire: Wire) -> list[list[int]]:
    """Returns the ports that CLUSTER SLOTS lists for each range of slots, the master's first."""
    return [[node[1] for node in row[2:]] for row in wire.call("CLUSTER SLOTS")]


def test_readonly_stale_names_the_cluster_port() -> None:
    """On the standalone port, all other forms of READONLY get the replies of Redis."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    assert "only on the cluster port" in wire.call("readonly stale")
    arity = "ERR wrong number of arguments for 'readonly' command"
    expected = ["ERR This instance has cluster support disabled", arity, arity]
    assert expected == wire.pipeline("READONLY", "READONLY x", "READONLY STALE x")


@pytest.mark.slow
def test_clients_are_sent_to_the_leader() -> None:
    """After READONLY a follower serves reads."""
    servers = RedisServers(kind="sharded")
    servers.nodes.make_leader(servers.nodes[1])
    leader, follower, _ = opened(servers, *servers.nodes)
    moved = "MOVED 15495 host:7000"
    assert [b"OK", CROSSSLOT] == leader.pipeline("SET a 1", "MGET a b")
    assert CROSSSLOT == leader.pipeline("MULTI", "GET a", "GET b", "EXEC")[-1]
    assert [moved, b"OK", moved] == follower.pipeline("GET a", "READONLY", "SET a 2")
    assert b"1" == follower.call("GET a")
    assert [b"OK", moved] == follower.pipeline("READWRITE", "GET a")
    assert 2 == follower.call("CLUSTER NODES").count(b"slave " + leader.call("CLUSTER MYID"))
    assert leader.call("CLUSTER MYID") == leader.call("CLUSTER MYSHARDID") == follower.call("CLUSTER MYSHARDID")
    assert "ERR This instance has cluster support disabled" == servers.connect().call("CLUSTER SLOTS")


@pytest.mark.slow
def test_a_pinned_database_is_one_shard_with_all_slots() -> None:
    """Every key is redirected to that shard's leader, wherever it goes, and keys of any slots go together."""
    servers = RedisServers(shards=3, kind="pinned")
    routes = servers.by_node[servers.nodes[1]].env.gateway.routes
    shard, wires = routes.slot_owners()[pinned_slot(routes.namespace("redis-0"))], opened(servers, *servers.nodes)
    for number, node in list(enumerate(servers.nodes))[:2]:
        servers.nodes.make_leader(node, shard)
        ((first, last, master, *replicas),) = wires[2].call("CLUSTER SLOTS")
        assert (0, 16383, 7000 + number, 2) == (first, last, master[1], len(replicas))
        assert [f"MOVED {slot} host:{7000 + number}" for slot in (15495, 3300)] == wires[2].pipeline(
            "GET a", "MGET b a"
        )
        assert 1 == len(wires[number].call("CLUSTER SHARDS"))
        assert [b"OK", 2, 1] == wires[number].pipeline("MSET a 1 b 1", "DBSIZE", "CLUSTER COUNTKEYSINSLOT 3300")


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_poll_costs_the_other_nodes_no_pass_over_all_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every node is polled by all others, so it responds without the routing table. An unchanged topology is kept."""
    servers = RedisServers(shards=3, kind="sharded")
    wire, *_ = opened(servers, *servers.nodes)
    before, topology = ports(wire), servers.by_node[servers.nodes[1]].services.topology
    members = topology.members
    for node in list(servers.nodes)[1:]:
        monkeypatch.setattr(servers.by_node[node].env.gateway.routes, "table", None)
    assert before == ports(wire)
    assert members is topology.members


@pytest.mark.slow
def test_a_master_is_never_listed_as_a_replica() -> None:
    """Clients would leave a node that is also a replica out when they ask all masters."""
    servers = RedisServers(shards=3, kind="sharded")
    for number, node in enumerate(servers.nodes):
        servers.nodes.make_leader(node, ShardId(number + 1))
    assert [[[7000], [7001], [7002]]] * 3 == [ports(wire) for wire in opened(servers, *servers.nodes)]


@pytest.mark.slow
def test_no_client_is_redirected_to_a_leader_that_is_cut_off() -> None:
    """The others serve its slots, and it sends its own clients away."""
    servers = RedisServers()
    servers.nodes.make_leader(servers.nodes[1])
    old, wire, _ = opened(servers, *servers.nodes)
    servers.nodes.isolate(servers.nodes[1])
    assert b"OK" == wire.call("SET a 1")
    assert [[7001, 7002]] == [sorted(row) for row in ports(wire)]
    servers.until(servers.by_node[servers.nodes[1]].services.topology.is_down)
    assert ["CLUSTERDOWN The cluster is down"] * 2 == old.pipeline("CLUSTER SLOTS", "GET a")


def test_a_node_stands_in_for_a_leader_without_the_port() -> None:
    """This happens while the cluster port is enabled node by node."""
    servers = RedisServers()
    (wire,) = opened(servers, next(node for node in servers.nodes if not node.leads()))
    assert [[7000]] == ports(wire)
    assert [b"OK", [b"a"], 1] == wire.pipeline("SET a 1", "KEYS *", "CLUSTER COUNTKEYSINSLOT 15495")
    assert [[b"a"], []] == wire.pipeline("CLUSTER GETKEYSINSLOT 15495 9", "CLUSTER GETKEYSINSLOT 15494 9")


def test_each_key_is_counted_by_one_node() -> None:
    """Cluster clients add up the DBSIZE of all masters."""
    servers = RedisServers(kind="sharded")
    servers.connect().call("SET a 1")
    assert [0, 0, 1] == sorted(wire.call("DBSIZE") for wire in opened(servers, *servers.nodes))


KEYS = [b"%d" % number for number in range(10)]


def with_keys_at_first_node() -> tuple[RedisServers, list[Wire]]:
    servers = RedisServers(kind="sharded", settings=RedisSection(deadline_ms=4_000))
    servers.nodes.make_leader(servers.nodes[1])
    servers.connect().pipeline(*[[b"SET", key, b"v"] for key in KEYS])
    return servers, opened(servers, *servers.nodes)


def move_slots_to_second_node(servers: RedisServers) -> None:
    servers.nodes.make_leader(servers.nodes[2])
    servers.until(lambda: not servers.by_node[servers.nodes[1]].services.topology.own_shards)


@pytest.mark.slow
def test_a_scan_keeps_the_slots_with_which_it_began() -> None:
    """The client has finished with their new master. A call may be repeated, but an unknown cursor is an error."""
    servers, (wire, *_) = with_keys_at_first_node()
    cursor, keys = wire.call("SCAN 0 COUNT 3")
    move_slots_to_second_node(servers)
    while cursor != b"0":
        _, (cursor, more) = wire.pipeline(*[[b"SCAN", cursor, b"COUNT", b"3"]] * 2)
        keys += more
    assert KEYS == sorted(keys)
    assert "invalid cursor" in wire.call("SCAN 12345")


@pytest.mark.slow
@pytest.mark.parametrize(("command", "nothing"), [("DBSIZE", 0), ("KEYS *", []), ("SCAN 0", [b"0", []])])
def test_a_client_that_knows_old_slots_is_told_so(command: str, nothing: object) -> None:
    """It would ask only the former master, and find no key."""
    servers, (wire, *_) = with_keys_at_first_node()
    move_slots_to_second_node(servers)
    assert str(wire.call(command)).startswith("CLUSTERDOWN")
    assert nothing == wire.call(command)


@pytest.mark.slow
def test_nodes_that_disagree_about_the_masters_count_no_keys() -> None:
    """A node that cannot reach the leader lists a stand-in, which does not know of that."""
    servers, (_, stand_in, confused) = with_keys_at_first_node()
    servers.nodes.cut(servers.nodes[1], servers.nodes[3])
    assert ports(confused)[0][0] != ports(stand_in)[0][0]
    assert stand_in.times_out("DBSIZE")
