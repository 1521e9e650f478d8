"""The Sentinel port, and the connections of a node that is cut off. Node i advertises the ports 7000 + i and 8000 + i."""

from dataclasses import replace

import pytest

from raftcache.auth.authorizer import TableState
from raftcache.auth.roles import Role
from raftcache.catalog.metadata import NodeState
from raftcache.config.settings import RedisSection
from raftcache.gateway.listener import ClientListener
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers, Wire
from tests.framework.nodes.balanced_cluster import configure
from tests.framework.nodes.cluster import SHARD, InProcessNode

ASK = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster"
DEADLINE_SECONDS = 8
SETTINGS = RedisSection(deadline_ms=DEADLINE_SECONDS * 1000, sentinel_masters="mymaster, jobs")


def open_ports(servers: RedisServers, number: int, *, redis: str = "") -> None:
    server = servers.by_node[servers.nodes[number]]
    server.cut_off.check_periodically()
    server.sentinel.chooser.advertise(redis=redis or f"host:{7000 + number}", sentinel=f"host:{8000 + number}")


def sentinel(servers: RedisServers, number: int, host: str = "127.0.0.1") -> Wire:
    server = servers.by_node[servers.nodes[number]]
    return Wire(
        servers, server.connect_sentinel(ClientListener(server.env.limiter, server.connect_sentinel)), host=host
    )


def client(servers: RedisServers, number: int, host: str) -> Wire:
    server = servers.by_node[servers.nodes[number]]
    return Wire(servers, server.connect(ClientListener(server.env.limiter, server.connect)), host=host)


def named(servers: RedisServers, *numbers: int) -> list[int | None]:
    """Returns the number of the node that each of these nodes names as the master."""
    replies = [sentinel(servers, number).call(ASK) for number in numbers]
    return [reply and int(reply[1]) - 7000 for reply in replies]


def let_pass(servers: RedisServers, seconds: float) -> None:
    for _ in range(int(seconds * 1000 / servers.nodes.settings.raft.tick_ms)):
        servers.tick()


def kill(servers: RedisServers, node: InProcessNode) -> None:
    node.kill()
    servers.drop_timers(node)


@pytest.fixture
def servers() -> RedisServers:
    """Three nodes that name node 1."""
    servers = RedisServers(settings=SETTINGS)
    for number in (1, 2, 3):
        open_ports(servers, number)
    let_pass(servers, 1.2)
    return servers


@pytest.mark.slow
def test_every_way_to_ask_gives_the_same_master(servers: RedisServers) -> None:
    """Entries are flat arrays in RESP2 and maps in RESP3, and all configured names lead to one node."""
    wire = sentinel(servers, 2)
    entry = {b"name": b"jobs", b"ip": b"host", b"port": b"7001", b"flags": b"master"}
    entry |= {b"num-slaves": b"0", b"num-other-sentinels": b"2"}
    assert [1, 1, 1] == named(servers, 1, 2, 3)
    assert [part for pair in entry.items() for part in pair] == wire.call("SENTINEL MASTER jobs")
    assert b"sentinel" == wire.call("HELLO 3")[b"mode"]
    assert [entry | {b"name": b"mymaster"}, entry] == wire.call("SENTINEL MASTERS")
    assert [b"8001", b"8003"] == [each[b"port"] for each in wire.call("SENTINEL SENTINELS jobs")]
    assert [[], [b"sentinel", [b"mymaster", b"jobs"]]] == wire.pipeline("SENTINEL REPLICAS jobs", "ROLE")
    assert b"master1:name=jobs,status=ok,address=host:7001" in wire.call("INFO")
    assert [entry, b"OK"] == wire.pipeline("SENTINEL PRIMARY jobs", "SENTINEL CKQUORUM jobs")
    unknown = "ERR No such master with that name in redis.sentinel_masters"
    assert [None, unknown] == wire.pipeline(ASK + "2", "SENTINEL MASTER other")


def test_client_may_set_up_its_connection_as_on_the_redis_port(servers: RedisServers) -> None:
    """These are the first commands of rueidis, which Redis Sentinel accepts although it has no keys."""
    replies = sentinel(servers, 1).pipeline("HELLO 3", "CLIENT TRACKING ON OPTIN", "CLIENT NO-EVICT ON")
    assert [b"OK", b"OK"] == replies[1:]


def test_the_two_ports_share_neither_commands_nor_channels(servers: RedisServers) -> None:
    """Some libraries take any server that answers SENTINEL for a sentinel, and no user may forge an event."""
    wire, data = sentinel(servers, 1), servers.connect(servers.nodes[1])
    for error in (wire.call("GET a"), data.call("SENTINEL MASTERS")):
        assert error.startswith("ERR unknown command")
        assert "listen.redis_sentinel" in error
    wire.call("SUBSCRIBE +switch-master")
    assert 0 == data.call("PUBLISH +switch-master forged")
    assert [b"pong", b""] == wire.call("PING")


@pytest.mark.slow
def test_a_killed_master_is_replaced_at_once_and_for_good(servers: RedisServers) -> None:
    """No poll is awaited, subscribers are told once, and the node that returns adopts the others' master."""
    plain, pattern, gone = sentinel(servers, 2), sentinel(servers, 3), sentinel(servers, 3)
    plain.call("SUBSCRIBE +switch-master")
    pattern.call("PSUBSCRIBE *")
    assert [b"unsubscribe", b"+switch-master", 0] == gone.pipeline("SUBSCRIBE +switch-master", "UNSUBSCRIBE")[1]
    kill(servers, servers.nodes[1])
    assert [2, 2] == named(servers, 2, 3)
    servers.nodes[1].start()
    servers.attach(servers.nodes[1])
    open_ports(servers, 1)
    let_pass(servers, 2)
    assert [2, 2, 2] == named(servers, 1, 2, 3)
    events = [[b"+switch-master", name + b" host 7001 host 7002"] for name in (b"mymaster", b"jobs")]
    assert [[b"message", *each] for each in events] == plain.replies(2)
    assert [[b"pmessage", b"*", *each] for each in events] == pattern.replies(2)
    assert ([b"pong", b""], b"PONG") == (plain.call("PING"), gone.call("PING"))


@pytest.mark.slow
def test_a_stopping_master_is_named_no_longer(servers: RedisServers) -> None:
    """Its clients ask as soon as it closes their connections, which is before the next poll."""
    servers.nodes[1].engine.core.leader_transfers.drain()
    assert [2, 2, 2] == named(servers, 3, 2, 1)


@pytest.mark.slow
def test_a_drained_master_is_replaced(servers: RedisServers) -> None:
    """An operator drains a node before maintenance."""
    cache, node = servers.nodes[1].engine.topology.metadata_cache, servers.nodes[1].node
    metadata = servers.nodes[1].engine.metadata
    drained = {**metadata.nodes, node: replace(metadata.nodes[node], state=NodeState.DRAINED)}
    cache.adopt(replace(metadata, nodes=drained, epoch=metadata.epoch + 1))
    assert [2, 2, 2] == named(servers, 1, 2, 3)


@pytest.mark.slow
def test_one_broken_link_does_not_move_the_master(servers: RedisServers) -> None:
    """Only the node that misses the master names another, and only until the link is back."""
    servers.nodes.cut(servers.nodes[1], servers.nodes[3])
    let_pass(servers, 2)
    assert [1, 1, 2] == named(servers, 1, 2, 3)
    servers.nodes.heal()
    let_pass(servers, 2)
    assert [1, 1, 1] == named(servers, 1, 2, 3)


@pytest.mark.slow
def test_a_new_node_that_misses_the_master_names_none() -> None:
    """It would send its clients to another node than the others do."""
    servers = RedisServers(settings=SETTINGS)
    servers.nodes.cut(servers.nodes[1], servers.nodes[3])
    for number in (1, 2, 3):
        open_ports(servers, number)
        let_pass(servers, 1.2)
    assert [1, 1, None] == named(servers, 1, 2, 3)


@pytest.mark.slow
def test_nodes_that_share_a_redis_port_are_one_master() -> None:
    """The host's port still works when one of its processes dies."""
    servers = RedisServers(settings=SETTINGS)
    for number, port in ((1, 7001), (2, 7003), (3, 7001)):
        open_ports(servers, number, redis=f"host:{port}")
    let_pass(servers, 1.2)
    kill(servers, servers.nodes[1])
    assert [1, 1] == named(servers, 2, 3)


@pytest.mark.slow
def test_a_node_that_is_cut_off_first_closes_only_the_clients_of_sentinel(servers: RedisServers) -> None:
    """It names no master. A client with one address may have nowhere to go, and is closed only after the deadline."""
    sentinel(servers, 2, "10.0.0.1").call(ASK)
    moving, staying = client(servers, 1, "10.0.0.1"), client(servers, 1, "10.0.0.2")
    for wire in (moving, staying):
        wire.send("BLPOP queue 0")
    let_pass(servers, 0.2)
    servers.nodes.isolate(servers.nodes[1])
    servers.until(lambda: moving.closed)
    assert [None, 2, 2] == named(servers, 1, 2, 3)
    assert [] == sentinel(servers, 1).call("SENTINEL MASTERS")
    let_pass(servers, DEADLINE_SECONDS - 1)
    assert not staying.closed
    servers.until(lambda: staying.closed)
    servers.nodes.heal()
    let_pass(servers, 2)
    assert [2, 2, 2] == named(servers, 1, 2, 3)


@pytest.mark.slow
def test_each_outage_has_its_own_deadline(servers: RedisServers) -> None:
    """Two of them together are longer."""
    wire = client(servers, 1, "10.0.0.2")
    for _ in range(2):
        servers.nodes.isolate(servers.nodes[1])
        let_pass(servers, DEADLINE_SECONDS)
        servers.nodes.heal()
        let_pass(servers, 2)
    assert not wire.closed


@pytest.mark.slow
def test_the_last_running_node_keeps_its_clients(servers: RedisServers) -> None:
    """The others' hosts refuse connections, so there is no majority to move to. That holds until the deadline."""
    for number in (1, 2):
        kill(servers, servers.nodes[number])
    assert [3] == named(servers, 3)
    wire = client(servers, 3, "127.0.0.1")
    let_pass(servers, DEADLINE_SECONDS)
    assert ([3], False) == (named(servers, 3), wire.closed)
    servers.until(lambda: wire.closed and named(servers, 3) == [None])


def test_a_client_cannot_hold_much_memory_in_subscriptions(servers: RedisServers) -> None:
    """Their number and their length are limited."""
    wire = sentinel(servers, 1)
    for names in ("x" * 65, " ".join(map(str, range(33)))):
        assert wire.call(f"PSUBSCRIBE {names}").startswith("ERR this port allows")


def test_discovery_needs_a_login_but_no_right() -> None:
    """A node that cannot check logins closes the connection, so that the client asks the next one, and is no master."""
    servers = SecuredServers()
    open_ports(servers, 1)
    servers.auth.add_user("nobody", Role())
    wire, sign_in = sentinel(servers, 1), [b"AUTH", servers.auth.tokens["nobody"]]
    assert wire.call(ASK).startswith("NOAUTH")
    assert [b"OK", [b"host", b"7001"]] == wire.pipeline(sign_in, ASK)
    assert [b"subscribe", b"+switch-master", 1] == wire.call("SUBSCRIBE +switch-master")
    servers.authorizer.set_table(servers.authorizer.table, TableState.EXPIRED)
    late = sentinel(servers, 1)
    late.send(sign_in)
    servers.until(lambda: late.closed and not servers.by_node[servers.nodes[1]].sentinel.chooser.master)


def with_leases(count: int = 3, *, leases: str = "on") -> RedisServers:
    """Returns nodes whose Sentinel ports are still closed. Node 2 should lead the databases."""
    servers = RedisServers(count, settings=SETTINGS, kind="pinned")
    configure(servers.nodes, f"read-leases {leases}")
    let_pass(servers, 0.5)
    assert servers.nodes[2].node == servers.nodes[1].engine.metadata.shards[SHARD].replicas[0].node
    return servers


@pytest.mark.slow
@pytest.mark.parametrize(("leases", "master"), [("on", 2), ("off", 1)])
def test_first_master_is_the_leader_if_it_has_a_lease(leases: str, master: int) -> None:
    """Without leases, the lowest address wins."""
    servers = with_leases(leases=leases)
    for number in (1, 2, 3):
        open_ports(servers, number)
    let_pass(servers, 1.2)
    assert [master] * 3 == named(servers, 1, 2, 3)


@pytest.mark.slow
def test_master_does_not_follow_the_leader(servers: RedisServers) -> None:
    """Switching leases on disconnects nobody. The balancer brings the leader to the master's clients instead."""
    nodes, events, wire = servers.nodes, sentinel(servers, 3), client(servers, 1, "app")
    events.call("SUBSCRIBE +switch-master")
    nodes.make_leader(nodes[2])
    configure(nodes, "read-leases on", "balance.after 1s")
    servers.until(lambda: wire.call("GET k") is None and nodes[1].leads(SHARD))
    let_pass(servers, 1.2)
    assert ([1, 1, 1], []) == (named(servers, 1, 2, 3), events.unread)


@pytest.mark.slow
def test_next_master_has_a_replica_to_which_the_leader_can_move() -> None:
    """When the master dies with the leader, all nodes name the same successor before the election, and keep it."""
    servers = with_leases(4)
    voters = servers.nodes[1].engine.metadata.shards[SHARD].voter_nodes()
    (spare,) = [number for number in (1, 2, 3, 4) if servers.nodes[number].node not in voters]
    for number in (1, 2, 3, 4):
        open_ports(servers, number, redis="a-host:7000" if number == spare else "")
    let_pass(servers, 1.2)
    assert [2, 2, 2, 2] == named(servers, 1, 2, 3, 4)
    kill(servers, servers.nodes[2])
    expected = [min({1, 3, 4} - {spare})] * 3
    assert expected == named(servers, 1, 3, 4)
    let_pass(servers, 5)
    assert expected == named(servers, 1, 3, 4)


@pytest.mark.slow
def test_shared_address_is_the_master_if_one_of_its_nodes_leads() -> None:
    """The nodes of one host have one Redis port."""
    servers = with_leases()
    for number in (1, 2, 3):
        open_ports(servers, number, redis="" if number == 1 else "host:7003")
    let_pass(servers, 1.2)
    assert [3, 3, 3] == named(servers, 1, 2, 3)
