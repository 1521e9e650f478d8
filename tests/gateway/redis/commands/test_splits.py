"""Commands on whole databases, WATCH, subscriptions and the cluster port, while a shard is split."""

import pytest

from raftcache.catalog.jobs import JobState
from raftcache.controller.quota_allocator import QuotaAllocator
from raftcache.node.topology.namespace_sync import NamespaceSync
from raftcache.statemachine.model.slots import pinned_slot
from tests.framework.gateway.blocked_clients import pass_ticks
from tests.framework.gateway.redis_servers import BOTH_KINDS, Wire, opened, script
from tests.framework.gateway.split_servers import SplitServers
from tests.framework.nodes.cluster import SHARD
from tests.framework.nodes.split_cluster import LOWER, MIDDLE, UPPER

KEYS = sorted(b"key%d" % number for number in range(40))


def filled(kind: str) -> tuple[SplitServers, Wire]:
    """Returns servers whose database 0 has `KEYS`, and a client of the third node."""
    servers = SplitServers(kind=kind)
    wire = servers.connect(servers.nodes[3])
    wire.pipeline(*[[b"SET", key, b"v"] for key in KEYS])
    return servers, wire


def slot_of_database(servers: SplitServers, database: int) -> int:
    """Returns the slot in which a pinned database is stored."""
    return pinned_slot(servers.nodes[1].engine.metadata.namespaces.named(f"redis-{database}").number)


@pytest.mark.slow
@BOTH_KINDS
def test_listings_that_meet_a_closed_shard_go_to_its_children(kind: str) -> None:
    """KEYS, DBSIZE, RANDOMKEY, INFO and a SCAN whose cursor is from before the split miss and repeat no key."""
    servers, wire = filled(kind)
    cursor, scanned = wire.call("SCAN 0 COUNT 5")
    commands = ["KEYS *", "DBSIZE", "RANDOMKEY", "INFO keyspace", [b"SCAN", cursor, b"COUNT", b"100"]]
    wires = [servers.connect(servers.nodes[3]) for _ in commands]
    servers.nodes[3].forward_all_reads()
    servers.nodes.hold_calls = lambda call: True
    for each, command in zip(wires, commands, strict=True):
        each.send(command)
    servers.nodes.run()
    servers.nodes.hold_calls = lambda call: False
    servers.split()
    servers.release_held()
    keys, count, drawn, info, (cursor, rest) = [each.replies(1)[0] for each in wires]
    assert (KEYS, len(KEYS), b"0", KEYS) == (sorted(keys), count, cursor, sorted(scanned + rest))
    assert drawn in KEYS
    assert b"db0:keys=40," in info


@pytest.mark.slow
@BOTH_KINDS
def test_a_split_waits_for_an_earlier_flush(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise one child could serve a pinned database's old slot while the other serves its new one."""
    servers, wire = filled(kind)
    monkeypatch.setattr(QuotaAllocator, "_send", lambda *_: None)
    monkeypatch.setattr(NamespaceSync, "_update_leaders", lambda *_: None)
    wire.received.clear()
    wire.send("FLUSHDB")
    servers.nodes.run()
    job = servers.nodes.begin_split()
    pass_ticks(servers, 30)
    assert (b"", True) == (wire.received, servers.nodes.machine(SHARD).is_open)
    monkeypatch.undo()
    assert ([b"OK"], JobState.DONE) == (wire.replies(1), servers.nodes.end_of(job).state)
    assert [0, None] == wire.pipeline("DBSIZE", "GET key1")


def test_a_flush_during_a_split_keeps_a_pinned_database_in_its_child() -> None:
    """So one log entry both ends the old number and begins the new one."""
    servers, wire = filled("pinned")
    servers.nodes.begin_split()
    servers.until(lambda: LOWER in servers.nodes[1].engine.metadata.shards)
    is_lower = slot_of_database(servers, 0) < MIDDLE
    for _ in range(3):
        assert b"OK" == wire.call("FLUSHDB")
        assert is_lower == (slot_of_database(servers, 0) < MIDDLE)
    assert servers.nodes.machine(SHARD).is_open


@pytest.mark.slow
def test_two_pinned_databases_move_whole_and_can_be_separated() -> None:
    """Each keeps its keys, the pages of its collections, and its atomic scripts."""
    servers, first = filled("pinned")
    second, items = servers.connect(), [b"%d" % number + bytes(100) for number in range(300)]
    second.pipeline("SELECT 1", [b"RPUSH", b"list", *items])
    slots = [slot_of_database(servers, database) for database in (0, 1)]
    servers.nodes.split(SHARD, max(slots))
    assert [1, len(KEYS)] == sorted(servers.nodes.machine(child).key_count for child in (LOWER, UPPER))
    assert KEYS == sorted(first.call(script("return redis.call('keys', '*')")))
    assert [301, 300] == second.pipeline("RPUSH list last", [b"RPUSH", b"new", *items])
    assert [[*items, b"last"], items] == second.pipeline("LRANGE list 0 -1", "LRANGE new 0 -1")


@pytest.mark.slow
def test_watch_aborts_across_a_split_only_if_its_key_has_changed() -> None:
    """That includes an absent key that was created and deleted in the closed shard, or in a child."""
    servers, other = filled("sharded")
    watched = ["key1", "key2", "absent", "before", "after"]
    wires = [servers.connect() for _ in watched]
    for wire, key in zip(wires, watched, strict=True):
        wire.call(f"WATCH {key}")
    for command in ("SET key2 new", "SET before 1", "DEL before"):
        other.call(command)
    servers.split()
    for command in ("SET after 1", "DEL after"):
        other.call(command)
    replies = [wire.pipeline("MULTI", f"SET {key} 1", "EXEC")[-1] for wire, key in zip(wires, watched, strict=True)]
    assert [[b"OK"], None, [b"OK"], None, None] == replies


@pytest.mark.slow
def test_subscribers_get_each_message_and_keyspace_event_once() -> None:
    """No subscription ends with the shard."""
    servers, wire = filled("sharded")
    events, messages = servers.connect(), servers.connect()
    wire.call("CONFIG SET notify-keyspace-events AKE")
    events.call("SUBSCRIBE __keyevent@0__:set")
    messages.call("SSUBSCRIBE news")
    wire.pipeline("SET foo 1", "SPUBLISH news 1")
    servers.split()
    for command in ("SET bar 2", "SPUBLISH news 2"):
        wire.call(command)
    assert [b"foo", b"bar"] == [message[2] for message in events.replies(2)]
    assert [b"1", b"2"] == [message[2] for message in messages.replies(2)]
    assert [[b"pong", b""]] * 2 == [each.call("PING") for each in (events, messages)]


@pytest.mark.slow
def test_the_cluster_port_follows_a_split_at_once() -> None:
    """Each key is counted by one node, and clients are sent to the children's leaders."""
    servers, _ = filled("sharded")
    nodes = list(servers.nodes)
    wires = opened(servers, *nodes)
    servers.split()
    for wire in wires:
        wire.send("CLUSTER SLOTS", "DBSIZE")
    assert len(KEYS) == sum(wire.replies(2)[1] for wire in wires)
    lower, upper = [nodes.index(servers.nodes.lead(child)) for child in (LOWER, UPPER)]
    rows = [(first, last, master[1]) for first, last, master, *_ in wires[0].call("CLUSTER SLOTS")]
    assert [(0, 8191, 7000 + lower), (8192, 16383, 7000 + upper)] == rows
    assert [None, f"MOVED 12182 host:{7000 + upper}"] == wires[lower].pipeline("GET bar", "GET foo")


@pytest.mark.slow
def test_a_former_master_still_lists_a_pinned_database() -> None:
    """A cluster client asks only the master that it knows, and a split may give the database to another."""
    servers, _ = filled("pinned")
    wires = opened(servers, *servers.nodes)
    servers.split()
    assert [KEYS] * 3 == [sorted(wire.call("KEYS *")) for wire in wires]
