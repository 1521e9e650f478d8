"""Every change of a tracked key invalidates it, and every gap invalidates all keys."""

import random
from dataclasses import replace

import pytest

from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.statemachine.operations import DeleteMany, Put, Touch
from tests.framework.gateway.redis_servers import BOTH_KINDS, COUNT, LONG_DEADLINE, RedisServers, opened, script
from tests.framework.gateway.split_servers import SplitServers
from tests.framework.gateway.tracking import CachingWire
from tests.framework.nodes.cluster import SHARD

CHANGES = [
    ("GET k", ["SET k 1"]),
    ("MGET k other", ["INCR k"]),
    ("STRLEN k", ["MULTI", "APPEND k 0", "EXEC"]),
    (script("return redis.call('get', KEYS[1])", "k", command="EVAL_RO"), [script(COUNT, "k")]),
    ("TTL k", ["EXPIRE k 900"]),
    ("TTL k", ["PERSIST k"]),
    ("EXISTS k", ["RENAME k {k}2"]),
    ("HGETALL k", ["HSET k a 1"]),
    ("HGET k a", ["EXPIRE k 900 NX"]),
    ("TYPE k", ["DEL k"]),
    ("LLEN k", ["RPUSH k a"]),
    ("LRANGE k 0 -1", ["BLPOP k 0"]),
    ("PFCOUNT k", ["PFADD k a"]),
]
"""Pairs of a read, and the commands that then change its key."""


@pytest.mark.slow
@pytest.mark.parametrize(("count", "kind"), [(3, "pinned"), pytest.param(4, "sharded", marks=pytest.mark.slow)])
def test_writes_through_other_nodes_invalidate_once(count: int, kind: str) -> None:
    """The reader's node is a follower or, of four nodes, the one without a replica."""
    servers = RedisServers(count, kind=kind)
    nodes, leader = servers.nodes, servers.nodes.lead()
    node = next(each for each in nodes if each.engine.local(SHARD) is None) if count == 4 else None
    reader, writer = CachingWire(servers.connect(node)), servers.connect(leader)
    for read, writes in CHANGES:
        reader.call(read)
        assert [] == reader.take(1), read
        writer.pipeline(*writes)
        assert [b"k"] == reader.take(), writes
    writer.call("SET k untracked")
    assert [] == reader.take()
    number = leader.engine.metadata.namespaces.by_name["redis-0"].number
    for operation in (Put(b"k", b"v"), Touch(b"k", 900_000), DeleteMany([b"k"], as_of=1 << 40)):
        reader.call("GET k")
        nodes.ask(leader, replace(operation, namespace=number), shard=None if hasattr(operation, "key") else SHARD)
        assert [b"k"] == reader.take(), operation


def test_a_write_through_the_same_node_invalidates_with_its_reply() -> None:
    """A pool of connections reads its own writes, also while the watch is behind."""
    servers = RedisServers(1)
    reader, writer = (CachingWire(servers.connect(servers.nodes[1])) for _ in range(2))
    for each in (reader, writer):
        each.call("GET k")
    reader.wire.connection.client.tracker._feeds["redis-0"]._busy = True
    writer.call("SET k 1")
    assert [[b"k"], [b"k"]] == [reader.take(0), writer.take(0)]
    writer.call("FLUSHALL")
    assert [[None], [None]] == [reader.take(0), writer.take(0)]


def test_an_invalidation_follows_the_reply_of_a_read_in_flight() -> None:
    """Otherwise the client would cache a reply whose key is no longer tracked. That holds for a redirection too."""
    servers = RedisServers()
    nodes, receiver = servers.nodes, CachingWire(servers.connect())
    direct = CachingWire(servers.connect())
    redirecting = CachingWire(servers.connect(), f"REDIRECT {receiver.call('CLIENT ID')}")
    servers.forward_all_reads()
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    for each in (direct, redirecting):
        each.wire.send("STRLEN k")
    servers.until(lambda: len(nodes.held) == 2)
    assert b"OK" == servers.connect(nodes.lead()).call("SET k 1")
    assert [[], []] == [direct.take(1), receiver.take(1)]
    for call in nodes.held:
        nodes.let_go(call)
    assert [[b"k"], [b"k"], []] == [direct.take(1), receiver.take(0), redirecting.take(0)]


def test_a_key_is_invalidated_when_it_expires_and_not_when_it_is_removed() -> None:
    """The watch is held up here, as if the removal were behind. Single, pipelined and collection reads differ inside."""
    servers = RedisServers(1)
    reader = CachingWire(servers.connect(servers.nodes[1]))
    reader.call("SET a 1 PX 900", "SET b 1 PX 900", "SET c 1", "SADD d 1", "PEXPIRE d 900", "GET a", "SCARD d")
    reader.wire.connection.client.tracker._feeds["redis-0"]._busy = True
    reader.fetch(b"b")
    reader.fetch(b"c")
    assert [] == reader.take(6)
    assert [b"a", b"b", b"d"] == sorted(reader.take(5))


def test_eviction_and_expiry_are_broadcast() -> None:
    """No client has written these changes."""
    servers = RedisServers(1)
    writer = servers.connect(servers.nodes[1])
    writer.pipeline([b"SET", b"old", bytes(600_000)], "SET once 1 PX 500")
    reader = CachingWire(servers.connect(servers.nodes[1]), "BCAST PREFIX o")
    assert [b"once"] == reader.take(8)
    assert b"OK" == writer.call("CONFIG SET maxmemory 1mb maxmemory-policy allkeys-lru")
    writer.call([b"SET", b"new", bytes(600_000)])
    assert [b"old"] == reader.take(5)


@pytest.mark.slow
def test_a_flush_invalidates_all_keys_of_its_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The second flush is noticed although the node's cluster metadata never shows it."""
    servers = RedisServers()
    reader, bystander = CachingWire(servers.connect()), CachingWire(servers.connect())
    writer = servers.connect(servers.nodes.lead())
    bystander.call("SELECT 1", "GET k")
    reader.call("GET k")
    writer.call("FLUSHDB")
    assert [None] == reader.take(15)
    reader.call("GET k")
    writer.call("SET k 1")
    assert [b"k"] == reader.take()
    services = reader.wire.connection.client.services
    listed = services.databases.catalog.cached()
    monkeypatch.setattr(services.databases.catalog, "cached", lambda: listed)
    services.env.node.require_engine().core.watches._checking = True
    writer.call("FLUSHDB")
    assert None in reader.take(12)
    assert [] == bystander.take(0)


@pytest.mark.slow
def test_a_node_that_is_cut_off_invalidates_all_keys() -> None:
    """A client with BCAST may read through other nodes meanwhile, so it is told again until the gap has ended."""
    servers = RedisServers()
    node = next(each for each in servers.nodes if not each.leads())
    reader, broadcast = CachingWire(servers.connect(node)), CachingWire(servers.connect(node), "BCAST")
    reader.call("GET k")
    assert [[], []] == [reader.take(40), broadcast.take(0)]
    servers.nodes.isolate(node)
    assert [None] == reader.take(15)
    assert {None} == set(broadcast.take(0)) == set(broadcast.take(11))
    servers.nodes.heal()
    assert {None} == set(broadcast.take(40))
    reader.call("GET k")
    servers.connect(servers.nodes.lead()).call("SET k 1")
    assert [[b"k"], [b"k"]] == [reader.take(), broadcast.take(0)]


@pytest.mark.slow
def test_readonly_does_not_make_a_tracked_read_stale() -> None:
    """A node that is cut off serves only the client that does not track."""
    servers = RedisServers()
    leader, node = servers.nodes.lead(), next(each for each in servers.nodes if not each.leads())
    _, plain, tracking = opened(servers, leader, node, node)
    tracking.pipeline("READONLY STALE", "CLIENT TRACKING ON", "GET k")
    servers.nodes.isolate(node)
    servers.connect(leader).call("SET k new")
    tracking.send("GET k")
    assert [b"OK", None] == plain.pipeline("READONLY STALE", "GET k")
    servers.nodes.heal()
    assert [b"new"] == tracking.replies(1)


def test_a_read_is_served_and_invalidated_while_changes_cannot_be_followed() -> None:
    """The node has no cursor left for a watcher."""
    servers = RedisServers(1, watch_cursors_max=0)
    reader = CachingWire(servers.connect(servers.nodes[1]))
    reader.fetch(b"k")
    assert ([b"k"], {}) == (reader.take(8), reader.copies)


@pytest.mark.slow
@BOTH_KINDS
def test_copies_survive_a_leader_transfer_and_a_split(kind: str) -> None:
    """Neither is a gap, and later changes still arrive."""
    servers = SplitServers(kind=kind)
    reader = CachingWire(servers.connect(servers.nodes[3]))
    reader.call("MGET foo bar")
    servers.nodes.make_leader(servers.nodes[1])
    servers.split()
    assert [] == reader.take(12)
    servers.connect(servers.nodes[1]).call("MSET foo 1 bar 2")
    assert [b"bar", b"foo"] == sorted(reader.take())


def stale_copies(seed: int, *, tracks: bool = True) -> list[bytes]:
    """Runs rounds of random reads, writes and partitions, and returns the keys of the copies that stay stale after one."""
    rng, keys, stale = random.Random(seed), [b"k%d" % number for number in range(12)], []
    settings = replace(LONG_DEADLINE, turn_us=rng.choice([0, LONG_DEADLINE.turn_us]), tracking_bytes_max=6000)
    servers = RedisServers(4, shards=2, kind=("sharded", "pinned")[seed % 2], settings=settings)
    nodes = list(servers.nodes)
    readers = [CachingWire(servers.connect(node), options) for node in nodes for options in ("", "BCAST")]
    writers = [servers.connect(node) for node in nodes]
    if not tracks:
        readers[0].call("CLIENT TRACKING OFF")
    for _ in range(4):
        for step in range(60):
            key = rng.choice(keys).decode()
            for reader in rng.sample(readers, 3):
                reader.fetch(rng.choice([key.encode(), rng.choice(keys)]))
            forms = [f"SET {key} {step}", f"SETRANGE {key} 1 {step}", f"DEL {key}", f"PEXPIRE {key} 200", "FLUSHDB"]
            rng.choice(writers).send(*rng.choices(forms, [40, 20, 10, 10, 1]))
            if rng.random() < 0.02:
                servers.nodes.isolate(rng.choice(nodes))
            rng.choice([servers.tick, servers.nodes.run, servers.nodes.deliver_mail])()
        servers.nodes.heal()
        servers.until(lambda: all(each.connection.client.is_idle() for each in writers + [r.wire for r in readers]))
        readers[0].take(25)
        values = dict(zip(keys, servers.connect().call([b"MGET", *keys]), strict=True))
        stale += [key for reader in readers for key, copy in reader.copies.items() if copy != values[key]]
    return stale


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=pytest.mark.long if n else pytest.mark.slow) for n in range(30)]
)
def test_no_copy_stays_stale_after_random_writes_and_partitions(seed: int) -> None:
    """Reads race with writes, flushes and elections, and the table is too small for all keys."""
    assert [] == stale_copies(seed)


@pytest.mark.long
def test_the_copies_of_a_client_without_tracking_stay_stale() -> None:
    """The canary of the test above."""
    assert stale_copies(0, tracks=False)


def test_a_large_write_invalidates_only_its_own_keys() -> None:
    """The writer is told with the reply, and its other keys stay tracked."""
    servers = RedisServers(1)
    writer = CachingWire(servers.connect(servers.nodes[1]))
    writer.call("MGET other {k}299")
    writer.wire.connection.client.tracker._feeds["redis-0"]._busy = True
    writer.call("MSET" + "".join(f" {{k}}{number} 1" for number in range(300)))
    assert [b"{k}299"] == writer.take(0)
    writer.call("SET other 1")
    assert [b"other"] == writer.take(0)
