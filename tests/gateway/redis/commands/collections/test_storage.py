"""What holds for every type of collection: its pages follow its key, and its commands are atomic and bounded."""

from dataclasses import replace

import pytest

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.errors import WrongType
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES
from raftcache.statemachine.model.limits import KvLimits
from raftcache.statemachine.operations import Get
from raftcache.statemachine.tables.pages import DELETED_AT_ONCE_MAX
from tests.framework.gateway.redis_comparison import TINY_PAGES, check_pages_of
from tests.framework.gateway.redis_servers import LIMITS, LONG_DEADLINE, RedisServers, Wire


def fill(wire: Wire, key: bytes, count: int, value: bytes = b"value") -> object:
    return wire.call([b"HSET", key, *(part for number in range(count) for part in (b"%d" % number, value))])


@pytest.fixture(scope="module")
def shared() -> RedisServers:
    return RedisServers(limits=TINY_PAGES)


@pytest.fixture
def servers(shared: RedisServers) -> RedisServers:
    assert b"OK" == shared.connect().call("FLUSHDB")
    shared.until(lambda: not any(node.replica().machine.keys_in(PAGES) for node in shared.nodes))
    return shared


@pytest.mark.parametrize("removal", ["DEL h", "SET h plain", "PEXPIRE h 1", "RENAME small h", "FLUSHDB"])
def test_the_pages_of_a_removed_collection_are_deleted_later(servers: RedisServers, removal: str) -> None:
    """However the key goes, the command itself deletes no page, and in the end no replica has one."""
    wire, machine = servers.connect(), servers.nodes.lead().replica().machine
    wire.call("HSET small f v")
    fill(wire, b"h", 3 * DELETED_AT_ONCE_MAX)
    pages = machine.keys_in(PAGES)
    assert pages > DELETED_AT_ONCE_MAX
    wire.call(removal)
    assert removal == "FLUSHDB" or pages == machine.keys_in(PAGES)
    servers.until(lambda: machine.keys_in(PAGES) < pages)
    assert 0 == check_pages_of(servers)


def test_a_renamed_collection_keeps_its_pages_and_ttl(servers: RedisServers) -> None:
    """RENAME, also there and back or with changes in one transaction, neither copies nor frees a page."""
    wire, machine = servers.connect(), servers.nodes.lead().replica().machine
    fill(wire, b"a", 100)
    pages = machine.keys_in(PAGES)
    wire.pipeline("EXPIRE a 1000", "RENAME a b")
    wire.pipeline("MULTI", "HSET b 1 other", "RENAME b c", "RENAME c a", "HSET b f v", "EXEC")
    assert (0, pages) == (machine.keys_in(GARBAGE), check_pages_of(servers))
    assert [100, b"other", -1] == wire.pipeline("HLEN a", "HGET a 1", "TTL b")
    assert 900 < wire.call("TTL a") <= 1000


def test_a_refused_call_leaves_nothing_for_the_others_of_its_batch(servers: RedisServers) -> None:
    """A script that is refused after it has changed a hash is undone, and the calls around it keep their changes."""
    fill(servers.connect(), b"h", 100)
    refused = b"for i = 0, 80 do redis.call('hdel', 'h', i) end redis.call('hset', 'h', 'x', 1) redis.call('dump', 'h')"
    replies = servers.together(["HSET h before 1"], [[b"EVAL", refused, b"0"]], ["HSET h after 1"])
    assert [1, "ERR", 1] == [replies[0], replies[1][:3], replies[2]]
    assert [102, 0] == servers.connect().pipeline("HLEN h", "HEXISTS h x")
    check_pages_of(servers)


def test_a_command_that_changes_nothing_does_not_disturb_a_watch(servers: RedisServers) -> None:
    """Only a real change of a collection aborts a transaction that watches its key."""
    watcher, other = servers.connect(), servers.connect()
    fill(other, b"h", 100)
    for command, expected in [("HDEL h none", [100]), ("HSETNX h 1 x", [100]), ("HSET h 1 x", None)]:
        watcher.call("WATCH h")
        other.call(command)
        assert expected == watcher.pipeline("MULTI", "HLEN h", "EXEC")[-1]


def test_keyspace_events_name_the_commands(servers: RedisServers) -> None:
    """A write of a collection publishes the events of its commands, under the flag of its type."""
    listener, wire = servers.connect(), servers.connect()
    wire.call("CONFIG SET notify-keyspace-events Khg")
    listener.call("SUBSCRIBE __keyspace@0__:h")
    wire.call("HSET h f 1")
    wire.pipeline("MULTI", "HINCRBY h f 1", "HSET h g 1", "EXEC")
    wire.call("HDEL h f g")
    assert [b"hset", b"hincrby", b"hset", b"del"] == [message[2] for message in listener.replies(4)]
    listener.close()


def test_other_clients_cannot_read_a_collection_as_a_value(servers: RedisServers) -> None:
    """A native get is refused, and reveals nothing of the stored root."""
    fill(servers.connect(), b"h", 1)
    leader = servers.nodes.lead()
    namespace = servers.by_node[leader].services.databases.existing()[0].number
    assert WrongType.reason == servers.nodes.ask(leader, Get(b"h", namespace)).result.reason


@pytest.mark.parametrize("write", ["HSET h 1 new 199 new", "SET h plain"])
def test_a_long_read_sees_one_version(write: str) -> None:
    """An HGETALL that pauses after every page runs again when its hash changes, and ends although the writes go on."""
    servers = RedisServers(1, limits=TINY_PAGES, settings=replace(LONG_DEADLINE, turn_ns=0))
    node = servers.nodes[1]
    reader, writer = servers.connect(node), servers.connect(node)
    fill(writer, b"h", 200, b"old")
    reader.received.clear()
    reader.send("HVALS h")
    for step in range(100_000):
        if reader.received:
            break
        if step % 40 == 39:
            writer.send(write.replace("new", str(step)))
        if not node.scheduler.step():
            servers.tick()
    (reply,) = reader.replies(1)
    if write.startswith("SET"):
        assert reply.startswith("WRONGTYPE")
    else:
        changed = [value for value in reply if value != b"old"]
        assert (200, 2, 1) == (len(reply), len(changed), len(set(changed)))


def test_a_full_quota_refuses_growth_and_allows_removal() -> None:
    """Pages count for the quota, a refused HSET adds no field, and deleting the key frees its quota at once."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    assert 300 == fill(wire, b"h", 300, bytes(100))
    used = wire.call("MEMORY USAGE h")
    assert 300 * 100 < used < 300 * 250
    catalog = servers.by_node[servers.nodes[1]].services.databases.catalog
    catalog.update(lambda listed: listed.with_changed("redis-0", NamespaceChange(used + 100)), lambda _: None)
    servers.until(lambda: bool(servers.nodes[1].replica().machine.namespaces.limited))
    assert fill(wire, b"h", 310, bytes(100)).startswith("OOM")
    assert [300, 1, 1] == wire.pipeline("HLEN h", "HDEL h 7", "DEL h")
    assert 290 == fill(wire, b"again", 290, bytes(100))


def test_limits_refuse_a_command_whole() -> None:
    """An element beyond the value limit, or more bytes than one commit holds, get an error and change nothing."""
    limits = KvLimits(value_bytes_max=10_000, transaction_bytes_max=50_000)
    servers = RedisServers(1, limits=(limits, LIMITS[1]))
    wire = servers.connect(servers.nodes[1])
    for key in range(7):
        assert 1 == wire.call([b"HSET", b"h", b"%d" % key, bytes(10_000)])
    assert "limits.value_bytes_max" in wire.call([b"HSET", b"h", b"small", b"1", b"large", bytes(10_001)])
    assert "limits.transaction_bytes_max" in wire.call("COPY h copy")
    assert [7, 0] == wire.pipeline("HLEN h", "EXISTS copy")
    check_pages_of(servers)
