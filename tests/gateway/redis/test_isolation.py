"""A user with one prefix can use the commands on whole databases and servers, and they show nothing of other users."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftcache.auth.roles import Access, ChannelGrant, Privilege, Role
from raftcache.gateway.redis.state.pubsub.subscriptions import BACKLOG_BYTES_MAX, PLAIN
from raftcache.gateway.redis.state.scan_cursors import MARKER, NODE_BITS, SERIAL_BITS
from raftcache.redis.protocol.patterns import GlobPattern
from raftcache.redis.runtime.pacing import run_at_once
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations.ranges.keyspace import PAGE_KEYS_MAX
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import SecuredServers, Wire, script

OWN = [b"a\xff", b"a\xff\xff1", b"m:{t}1", b"m:{t}2"]
FOREIGN = [b"a\xfe", b"b", b"m", b"m;", b"o:{t}1", b"w:{t}1"]


@pytest.fixture
def servers() -> SecuredServers:
    servers = SecuredServers(shards=2)
    roles = [prefix_role(b"m:"), prefix_role(b"a\xff"), prefix_role(b"w:", Access.WRITE)]
    servers.auth.add_user("ada", *roles)
    store(servers, OWN + FOREIGN)
    return servers


def store(servers: SecuredServers, keys: list[bytes]) -> None:
    wire = servers.signed_in("root")
    assert b"OK" == wire.call([b"MSET", *[part for key in keys for part in (key, b"1")]])
    wire.close()


def scan(wire: Wire, count: int) -> list[object]:
    """Returns all replies of a whole SCAN."""
    replies = [wire.call(f"SCAN 0 COUNT {count}")]
    while replies[-1][0] != b"0":
        replies.append(wire.call(f"SCAN {int(replies[-1][0])} COUNT {count}"))
    return replies


def test_commands_that_list_or_count_keys_cover_those_that_the_user_may_read(servers: SecuredServers) -> None:
    """One of the prefixes ends in 0xff, and one may only be written."""
    servers.by_node[servers.nodes[1]].services.topology.advertise("127.0.0.1:7404")
    wire, slot = servers.signed_in("ada", cluster_port=True), slot_of(b"t")
    assert (OWN, OWN, len(OWN)) == (sorted(wire.call("KEYS *")), sorted(wire.call("SCAN 0")[1]), wire.call("DBSIZE"))
    assert [[], [b"0", []], [b"m:{t}1"]] == wire.pipeline("KEYS o:*", "SCAN 0 MATCH w:*", "KEYS m*1")
    assert (2, OWN[2:]) == (
        wire.call(f"CLUSTER COUNTKEYSINSLOT {slot}"),
        sorted(wire.call(f"CLUSTER GETKEYSINSLOT {slot} 2")),
    )
    assert {*wire.pipeline(*["RANDOMKEY"] * 20)} <= {*OWN}
    assert [None, 0] == servers.signed_in("bob", prefix_role(b"none:")).pipeline("RANDOMKEY", "DBSIZE")


@pytest.mark.slow
def test_the_cursors_and_pages_of_a_scan_do_not_depend_on_the_keys_of_others(servers: SecuredServers) -> None:
    """Otherwise a user could test guesses of names."""
    many, wire = [b"m:{%d}%d" % (number % 7, number) for number in range(PAGE_KEYS_MAX)], servers.signed_in("ada")
    others = [b"o:{%d}%d" % (number % 11, number) for number in range(300)]
    store(servers, many)

    def observe() -> list[list[bytes]]:
        """A cursor is only a serial number, which each new position advances."""
        replies = scan(wire, 50)
        assert {MARKER} == {int(cursor) >> (SERIAL_BITS + NODE_BITS) for cursor, _ in replies[:-1]}
        return [keys for _, keys in replies]

    before = observe()
    store(servers, others)
    assert before == observe()
    assert sorted(OWN + many) == sorted(key for keys in before for key in keys)


def test_keyspace_events_are_filtered_by_key_and_database(servers: SecuredServers) -> None:
    """A right that is lost ends the events of its keys at once."""
    wire = servers.signed_in("bob", prefix_role(b"m:", namespace="redis-0"), prefix_role(b"b:"))
    root = servers.signed_in("root")
    root.call("CONFIG SET notify-keyspace-events AKE")
    wire.call("PSUBSCRIBE __key*")
    root.pipeline("SELECT 1", "SET m:{t}other 1", "SELECT 0", "SET o:{t}a 1", "SET m:{t}a 1")
    expected = [[b"__keyspace@0__:m:{t}a", b"set"], [b"__keyevent@0__:set", b"m:{t}a"]]
    assert expected == [message[2:] for message in wire.replies(2)]
    servers.auth.set_roles("bob", prefix_role(b"b:"))
    root.call("SET m:{t}a 2")
    root.call("SET b:{t}a 1")
    assert b"b:{t}a" == wire.replies(2)[1][3]


def deliver_event(wire: Wire, key: bytes) -> None:
    pubsub = wire.connection.client.services.pubsub
    run_at_once(pubsub.deliver(PLAIN, b"__keyspace@0__:" + key, b"set", ("redis-0", key), [0]))


def test_an_event_of_a_foreign_key_has_no_effect_on_a_subscriber(servers: SecuredServers) -> None:
    """Its memory, or the end of its connection, would tell whether the name matches its pattern."""
    wire = servers.signed_in("ada")
    for each in (wire, servers.signed_in("root")):
        each.call("PSUBSCRIBE __keyspace@0__:*secret")
    client, before = wire.connection.client, wire.connection.client.held_bytes
    servers.auth.add_user("bob")  # Messages now wait until the subscriber has looked up its rights again.
    deliver_event(wire, b"o:secret")
    assert before == client.held_bytes
    wire.get_write_buffer_size = lambda: BACKLOG_BYTES_MAX + 1
    deliver_event(wire, b"o:secret")
    assert not wire.closed
    deliver_event(wire, b"m:secret")
    assert wire.closed


@pytest.mark.interpreted
def test_no_work_for_a_subscriber_depends_on_a_foreign_name(
    servers: SecuredServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It could measure how long its patterns take to be found and matched."""
    wire, matches = servers.signed_in("ada"), Mock(return_value=False)
    refused = wire.pipeline("SUBSCRIBE __keyspace@0__:m", "PSUBSCRIBE __keyspace@0__:o*")
    assert ["NOPERM"] * 2 == [each[:6] for each in refused]
    wire.call("PSUBSCRIBE __keyspace@0__:m*")
    monkeypatch.setattr(GlobPattern, "matches", matches)
    for key in (b"m;foreign", b"m:own"):
        deliver_event(wire, key)
    matches.assert_called_once_with(b"__keyspace@0__:m:own")


def test_foreign_channels_do_not_count_against_the_size_of_a_reply(servers: SecuredServers) -> None:
    """The error would tell that a foreign name matches the pattern."""
    servers.limits = replace(servers.limits, batch_reply_bytes_max=500)
    servers.attach(servers.nodes[1])
    servers.signed_in("root").call("SUBSCRIBE o:" + "x" * 500)
    assert "batch_reply_bytes_max" in servers.signed_in("root").call("PUBSUB CHANNELS o:*")
    assert [] == servers.signed_in("ada").call("PUBSUB CHANNELS o:*")


def test_pubsub_shows_only_the_channels_of_the_user(servers: SecuredServers) -> None:
    """The name of a keyspace channel is hidden too, because it holds the name of a key."""
    for command in (
        "SUBSCRIBE m:c",
        "SUBSCRIBE o:c",
        "SUBSCRIBE __keyspace@0__:o:a",
        "PSUBSCRIBE o:*",
        "SSUBSCRIBE o:s",
    ):
        servers.signed_in("root").call(command)
    asked = [
        "PUBSUB CHANNELS",
        "PUBSUB NUMSUB m:c o:c",
        "PUBSUB NUMPAT",
        "PUBSUB SHARDCHANNELS",
        "PUBSUB SHARDNUMSUB o:s",
    ]
    assert [[b"m:c"], [b"m:c", 1, b"o:c", 0], 0, [], [b"o:s", 0]] == servers.signed_in("ada").pipeline(*asked)
    all_channels = Role(channels=(ChannelGrant(Access.READ),))
    assert [b"m:c", b"o:c"] == sorted(servers.signed_in("bob", all_channels).call("PUBSUB CHANNELS"))


def test_info_and_client_list_show_others_only_with_the_privilege_monitor(servers: SecuredServers) -> None:
    """Everybody gets the fields that client libraries check when they connect."""
    wire, monitor = servers.signed_in("ada"), servers.signed_in("watcher", "monitor")
    servers.signed_in("ada")
    own, whole = wire.call("INFO ALL").decode(), monitor.call("INFO ALL").decode()
    needed = ["redis_version:", "loading:0", "role:master", "cluster_enabled:0", "maxmemory_policy:", "used_memory:0"]
    assert [] == [field for field in [*needed, "connected_clients:2"] if field not in own]
    hidden = ["db0:keys=10", "cmdstat_mset", "keyspace_hits", "used_cpu_sys", "used_memory_rss", "connected_clients:3"]
    assert [(False, True)] * len(hidden) == [(field in own, field in whole) for field in hidden]
    assert b"db0:keys=10" in servers.signed_in("reader", "readonly").call("INFO keyspace")
    listed = (
        wire.call("CLIENT LIST"),
        wire.call(f"CLIENT LIST ID {monitor.call('CLIENT ID')}"),
        monitor.call("CLIENT LIST"),
    )
    assert [(2, 2), (0, 0), (4, 2)] == [(each.count(b"\n"), each.count(b" user=ada ")) for each in listed]


def test_a_database_is_created_only_for_a_user_with_a_right_in_it(servers: SecuredServers) -> None:
    """SELECT, INFO and scripts without keys create none, and the creation is audited."""
    wire = servers.signed_in("bob", prefix_role(b"m:", namespace="redis-1"), Role(privileges=(Privilege.SCRIPTS,)))
    databases = servers.by_node[servers.nodes[1]].services.databases
    wire.pipeline("SELECT 2", "GET m:a", "DBSIZE", "INFO", "CONFIG GET *", "WATCH m:a", script("return 1"), "FLUSHDB")
    # INFO does this when another database is flushed while it counts.
    wire.connection.client.services.refresh_database(wire.connection.client, wire.connection.client.namespace)
    assert [b"OK", None] == wire.pipeline("SELECT 1", "GET m:a")
    assert [0, 1] == list(databases.existing())
    assert ("bob", "redis.create_database", "ok") == servers.audited("change")[-1]


def test_a_script_does_not_get_the_rights_of_a_later_one_in_another_database(servers: SecuredServers) -> None:
    """The later one is checked when it is queued, which must not happen before the first has been sent."""
    roles = prefix_role(b"m:"), prefix_role(b"", namespace="redis-1"), Role(privileges=(Privilege.SCRIPTS,))
    wire, steal = servers.signed_in("bob", *roles), script("return redis.call('get', 'o:{t}secret')", "m:{t}")
    servers.signed_in("root").pipeline("SET o:{t}secret 1", "SELECT 1", "SET o:{t}secret 2")
    denied, *_, executed = wire.pipeline(steal, "MULTI", "SELECT 1", steal, "EXEC")
    assert (str, [b"OK", b"2"]) == (type(denied), executed)


def test_changes_of_the_cluster_and_refusals_are_audited(servers: SecuredServers) -> None:
    """Writes of keys are not."""
    servers.auth.audit_lines.clear()
    servers.signed_in("root").pipeline("SET a 1", "FLUSHDB", "FLUSHALL", "CONFIG SET notify-keyspace-events Ex")
    servers.signed_in("ada").pipeline("FLUSHDB", "GET o:secret")
    assert [("root", f"redis.{name}", "ok") for name in ("flushdb", "flushall", "config|set")] == servers.audited(
        "change"
    )
    assert [("ada", f"redis.{name}", "PERMISSION_DENIED") for name in ("flushdb", "get")] == servers.audited("refusal")
    assert "o:secret" not in "".join(servers.auth.audit_lines)
