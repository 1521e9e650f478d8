"""A pipeline keeps its order across pinned databases, and each command belongs to the database in which it has started."""

from dataclasses import replace

import pytest

from raftcache.auth.roles import Privilege
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.clock import NS_PER_SECOND
from raftcache.config.settings import RedisSection
from raftcache.errors import Corruption
from raftcache.gateway.redis.dispatch.slot_queues import IN_FLIGHT_MAX
from raftcache.gateway.redis.rpcs import LEADER_CALL, PUBLISH
from raftcache.redis.execution.scheduler import TURN_BYTES_MAX
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import BOTH_KINDS, RedisServers, SecuredServers, Wire, Words, script

pytestmark = pytest.mark.slow

VALUE = bytes(100_000)


def create(servers: RedisServers, database: int, *, pinned: bool = True) -> None:
    """Creates a database in place of any that exists, and waits until all nodes know."""
    name, change = f"redis-{database}", NamespaceChange(pinned=pinned)
    servers.by_node[servers.nodes.lead()].services.databases.catalog.update(
        lambda old: (old.without(old.named(name)) if name in old.by_name else old).with_new(name, change),
        lambda _: None,
    )
    servers.until(lambda: all(each.services.databases.is_pinned(name) is pinned for each in servers.by_node.values()))


def two_databases(kind: str = "pinned", **options: object) -> RedisServers:
    servers = RedisServers(kind=kind, **options)
    create(servers, 1, pinned=kind == "pinned")
    return servers


def hold(servers: RedisServers, marker: bytes = b"") -> None:
    """Holds up the leader calls that contain `marker`."""
    servers.nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number and marker in call.payload


def let_go(servers: RedisServers) -> None:
    nodes = servers.nodes
    held, nodes.held, nodes.hold_calls = nodes.held, [], lambda call: False
    for call in held:
        nodes.let_go(call)


def in_each(servers: RedisServers, command: str) -> list[object]:
    """Returns the replies to `command` in databases 0 and 1."""
    return servers.connect().pipeline(command, "SELECT 1", command)[::2]


def alternating(unit: list[Words], count: int) -> list[Words]:
    return [command for number in range(count) for command in (f"SELECT {number % 2}", *unit)]


@pytest.mark.parametrize("kinds", [(True, True), (True, False), (False, True)])
@pytest.mark.parametrize("later", [["RPUSH l x"], ["LLEN l"], ["MULTI", "RPUSH l x", "EXEC"], ["MSET a 1 b 2"]])
def test_a_command_waits_for_the_earlier_write_to_another_database(kinds: tuple[bool, bool], later: list[str]) -> None:
    """One pinned database is enough. A read waits too, or it would return older data than the write has seen."""
    servers = RedisServers(kind="pinned" if kinds[0] else "sharded")
    create(servers, 1, pinned=kinds[1])
    wire = servers.connect()
    hold(servers, b"first")
    wire.send("RPUSH l first", "SELECT 1", *later)
    servers.tick()
    assert wire.connection.client.replies.pending[-1].reply is None
    assert [0, 0] == in_each(servers, "DBSIZE")
    let_go(servers)
    assert 1 == wire.replies(2 + len(later))[0]


def test_the_writes_between_two_selects_share_a_commit() -> None:
    """The first of them has waited for the other database."""
    servers = two_databases()
    wire, raft = servers.connect(), servers.nodes.lead().replica().raft
    wire.pipeline(*alternating(["INCR n"] * 10, 2))
    before = raft.last_index
    wire.pipeline(*alternating(["INCR n"] * 10, 4))
    assert (4, [b"30", b"30"]) == (raft.last_index - before, in_each(servers, "GET n"))


def test_alternating_writes_to_sharded_databases_share_their_commits() -> None:
    """Each database takes two log entries, because its first write is sent at once."""
    servers = two_databases("sharded")
    wire, raft = servers.connect(), servers.nodes.lead().replica().raft
    wire.pipeline(*alternating(["INCR n"], 30))
    before = raft.last_index
    wire.pipeline(*alternating(["INCR n"], 30))
    assert raft.last_index - before <= 4
    assert [b"30", b"30"] == in_each(servers, "GET n")


def test_selects_do_not_shorten_a_deep_pipeline() -> None:
    """In a sharded database they are as cheap as the SETs between them."""
    servers = two_databases("sharded")
    leader = servers.nodes.lead()
    servers.connect(leader).send(*alternating(["SET k v"], 500))
    leader.run_alone()
    assert 500 == servers.by_node[leader].env.limiter.resources.calls.total


@BOTH_KINDS
def test_a_database_keeps_its_order_across_selects(kind: str) -> None:
    """Its first write is held up, and only a sharded database overtakes it. A failed SELECT changes nothing."""
    servers = two_databases(kind)
    wire = servers.connect()
    hold(servers, b"first")
    wire.send("RPUSH l first", "SELECT 1", "RPUSH l other", "SELECT 0", "SELECT 99", "RPUSH l second", "LLEN l")
    servers.tick()
    assert ([], [0, int(kind == "sharded")]) == (wire.unread, in_each(servers, "LLEN l"))
    let_go(servers)
    assert [1, b"OK", 1, b"OK", "ERR DB index is out of range", 2, 2] == wire.replies(7)
    assert [[b"first", b"second"], [b"other"]] == in_each(servers, "LRANGE l 0 9")


def test_strict_order_holds_between_databases() -> None:
    """The second write waits for the first."""
    servers = two_databases("sharded", settings=RedisSection(strict_order=True))
    hold(servers, b"first")
    servers.connect().send("RPUSH l first", "SELECT 1", "RPUSH l other")
    servers.tick()
    assert [0, 0] == in_each(servers, "LLEN l")


@pytest.mark.parametrize(
    ("command", "lengths"), [("SWAPDB 0 1", [0, 1]), ("FLUSHALL", [0, 0]), ("WATCH l", [1, 0]), ("PUBLISH c m", [1, 0])]
)
def test_some_commands_wait_for_the_writes_of_all_databases(command: str, lengths: list[int]) -> None:
    """The earlier write is held up in another database than the selected one."""
    servers = two_databases()
    wire = servers.connect()
    hold(servers)
    wire.send("RPUSH l x", "SELECT 1", command)
    servers.tick()
    assert [None, b"+OK\r\n", None] == [pending.reply for pending in wire.connection.client.replies.pending]
    let_go(servers)
    wire.replies(3)
    assert lengths == in_each(servers, "LLEN l")


def test_scripts_in_two_databases_publish_in_order() -> None:
    """The scripts of each database may share a leader call."""
    servers = two_databases()
    subscriber = servers.connect()
    subscriber.call("SUBSCRIBE c")
    scripts = [(f"SELECT {number % 2}", script(f"redis.call('publish', 'c', {number})")) for number in range(6)]
    servers.connect().pipeline(*[command for pair in scripts for command in pair])
    assert b"012345" == b"".join(message[2] for message in subscriber.replies(6))


@pytest.mark.parametrize(("command", "lengths"), [("FLUSHDB", [2, 1]), ("SWAPDB 0 1", [2, 1])])
def test_a_write_is_retried_in_its_own_database(command: str, lengths: list[int]) -> None:
    """Another client flushes or swaps that database while the write is on its way, and a later one waits behind it."""
    servers = two_databases()
    wire = servers.connect()
    hold(servers, b"first")
    wire.send("RPUSH l first", "SELECT 1", "RPUSH l other")
    servers.tick()
    wire.send("SELECT 0", "RPUSH l second", "SELECT 1")
    assert b"OK" == servers.connect().call(command)
    let_go(servers)
    wire.replies(6)
    assert lengths == in_each(servers, "LLEN l")


def test_a_write_creates_its_own_database_again() -> None:
    """The database is dropped while the write is on its way, and the client has selected another."""
    servers = two_databases()
    wire, leader = servers.connect(), servers.by_node[servers.nodes.lead()]
    hold(servers)
    wire.send("SELECT 1", "RPUSH l x", "SELECT 0")
    servers.tick()
    leader.services.databases.catalog.update(lambda old: old.without(old.named("redis-1")), lambda _: None)
    servers.nodes.tick(5)
    let_go(servers)
    assert ([b"OK", 1, b"OK"], [0, 1]) == (wire.replies(3), in_each(servers, "LLEN l"))


def test_a_command_waits_if_its_database_has_changed_its_kind() -> None:
    """It would enter another queue than the write before it. The client has used a sharded database in between."""
    servers = RedisServers(kind="pinned")
    create(servers, 1, pinned=False)
    wire = servers.connect()
    hold(servers, b"first")
    wire.send("RPUSH l first", "SELECT 1", "GET k")
    create(servers, 0, pinned=False)
    wire.send("SELECT 0", "RPUSH l second")
    servers.tick()
    let_go(servers)
    wire.replies(5)
    assert [b"first", b"second"] == wire.call("LRANGE l 0 9")


def test_nothing_more_is_sent_to_any_database_after_a_write_stays_in_doubt() -> None:
    """The write may still arrive, so the later ones would overtake it."""
    servers = two_databases()
    wire, subscriber = servers.connect(), servers.connect()
    subscriber.call("SUBSCRIBE c")
    hold(servers)
    wire.send("RPUSH l doubt", "SELECT 1", "RPUSH l unsent", "PUBLISH c m")
    servers.tick()
    next(call for call in servers.nodes.held if b"doubt" in call.payload).answer(Corruption("the response is damaged"))
    servers.nodes.run()
    let_go(servers)
    assert ["UNCERTAIN", "b'OK'", "TRYAGAIN"] == [str(reply).split()[0] for reply in wire.replies(3)]
    assert (True, [], [1, 0]) == (wire.closed, subscriber.unread, in_each(servers, "LLEN l"))


def secured() -> tuple[SecuredServers, Wire]:
    """Returns a cluster and a client that may run scripts, and use the keys `a:` in database 0 and `b:` in database 1."""
    servers = SecuredServers(3, kind="pinned")
    create(servers, 1)
    first = replace(prefix_role(b"a:", namespace="redis-0"), privileges=(Privilege.SCRIPTS,))
    return servers, servers.signed_in("ada", first, prefix_role(b"b:", namespace="redis-1"))


@pytest.mark.parametrize("in_multi", [False, True])
def test_a_script_has_the_rights_of_its_own_database(in_multi: bool) -> None:
    """It is sent after a script for the other database has been accepted."""
    _, wire = secured()
    probe = script("return {redis.acl_check_cmd('get', 'a:') and 1 or 0, redis.acl_check_cmd('get', 'b:') and 1 or 0}")
    if in_multi:
        first, *_, (_, second) = wire.pipeline(probe, "MULTI", "SELECT 1", probe, "EXEC")
    else:
        first, _, second = wire.pipeline(probe, "SELECT 1", probe)
    assert ([1, 0], [0, 1]) == (first, second)


@pytest.mark.parametrize(("kept", "reply"), [("redis-0", "2"), ("redis-1", "NOPERM")])
def test_a_waiting_write_is_checked_again_in_its_own_database(kept: str, reply: str) -> None:
    """Its user keeps the right to the key in only one of the databases."""
    servers, wire = secured()
    servers.silent_ticks_max = 100
    hold(servers)
    wire.send("RPUSH a:l sent")
    servers.tick()
    wire.send("RPUSH a:l waiting", "SELECT 1")
    servers.tick()
    servers.auth.set_roles("ada", prefix_role(b"a:", namespace=kept))
    clock = servers.nodes[1].clock
    later_ns = clock.monotonic_ns() + NS_PER_SECOND
    servers.until(lambda: clock.monotonic_ns() > later_ns)
    let_go(servers)
    assert reply == str(wire.replies(3)[1]).split()[0]


@pytest.mark.interpreted
def test_errors_are_reported_for_their_own_database(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the selected database has an eviction policy, so the error of the other suggests one."""
    servers = two_databases()
    wire, reported = servers.connect(), []
    wire.pipeline("CONFIG SET maxmemory 1000b", "SELECT 1", "CONFIG SET maxmemory-policy allkeys-lru", "SELECT 0")
    servers.nodes.tick(10)
    expected = wire.call([b"SET", b"k", VALUE])
    gateway = type(wire.connection.client.env.gateway)
    monkeypatch.setattr(gateway, "report_error", lambda _, login, method, name, reply: reported.append(name))
    assert expected.startswith("OOM")
    assert ([expected, b"OK"], ["redis-0"]) == (wire.pipeline([b"SET", b"k", VALUE], "SELECT 1"), reported)


def test_a_write_invalidates_the_key_of_its_own_database(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client must not find the old value in its cache after its own write, even if the feed of changes is late."""
    servers = two_databases()
    wire = servers.connect()
    wire.pipeline("HELLO 3", "CLIENT TRACKING ON", "GET k")
    keys = []
    monkeypatch.setattr(wire.connection.client.tracker, "_invalidate_early", lambda key, writer: keys.append(key))
    wire.pipeline("SET k v", "SELECT 1")
    assert [("redis-0", b"k")] == keys


def test_the_ttl_of_a_tracked_read_belongs_to_its_own_database(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the client would keep the key in its cache until the key is removed."""
    servers = two_databases()
    wire, keys = servers.connect(), []
    wire.pipeline("HELLO 3", "CLIENT TRACKING ON", "SET k v EX 100", "GET other")
    monkeypatch.setattr(wire.connection.client.tracker.table, "set_expiry", lambda key, **_: keys.append(key))
    wire.pipeline("GET k", "SELECT 1")
    assert [("redis-0", b"k")] == keys


def with_large_values(databases: int, *, nodes: int = 3) -> RedisServers:
    servers = RedisServers(nodes, kind="pinned")
    for database in range(databases):
        servers.connect(servers.nodes[1]).pipeline(f"SELECT {database}", [b"SET", b"k", VALUE])
    return servers


def test_reads_of_many_databases_pause_while_their_client_does_not_read() -> None:
    """Each database has fewer reads than `IN_FLIGHT_MAX`, but their replies would take 60 MB together."""
    servers = with_large_values(6, nodes=1)
    node = servers.nodes[1]
    wire, stats = servers.connect(node), servers.by_node[node].env.stats
    wire.send(*[command for database in range(6) for command in (f"SELECT {database}", *["GET k"] * 100)])
    while not stats.hits:
        node.scheduler.step()
    wire.connection.pause_writing()
    servers.tick()
    # A request in flight is served for one more turn, and two are sent before the node notices the backlog.
    assert stats.hits <= (6 + 2) * (TURN_BYTES_MAX // len(VALUE) + 1)
    wire.connection.resume_writing()
    assert 600 == wire.replies(606).count(VALUE)


def test_reads_pause_behind_a_slow_publish() -> None:
    """The client's next reply is from their database, but does not depend on them."""
    servers = with_large_values(1)
    leader, wire = servers.nodes.lead(), servers.connect()
    servers.connect(leader).call("SUBSCRIBE c")
    servers.nodes.hold_calls = lambda call: call.kind == PUBLISH.number
    wire.send("PUBLISH c m", *["GET k"] * 600)
    servers.tick()
    assert 0 < wire.connection.client.env.stats.hits <= IN_FLIGHT_MAX
