"""Commands on keys while their shard is split: each takes effect once, and gets no error."""

import pytest

from tests.framework.gateway.redis_servers import BOTH_KINDS, COUNT, Wire, Words, script
from tests.framework.gateway.split_servers import SplitServers
from tests.framework.nodes.cluster import InProcessNode

MANY = [f"{{bar}}{number}" for number in range(20)]
WRITES: list[tuple[list[Words], object]] = [
    (["INCR native"], 1),
    ([script(COUNT, "script")], 1),
    (["MULTI", "INCR multi", "INCR multi", "EXEC"], [1, 2]),
    (["RPUSH list a"], 1),
    (["BLPOP queue 0"], [b"queue", b"first"]),
    ([f"DEL {' '.join(MANY)}"], len(MANY)),
    (["SET order 1", "SET order 2", "SET order 3", "INCR order"], 4),
    (["MSET foo 1 bar 2"], b"OK"),
    (["GETSET old new"], b"old"),
]
"""Pipelines that take each of the ways by which a write reaches its shard, each with its last reply."""


def prepare(servers: SplitServers, node: InProcessNode) -> list[Wire]:
    """Writes the keys that `WRITES` needs, which also opens the sessions, and returns a client for each pipeline."""
    servers.connect(node).pipeline("RPUSH queue first second", "SET old old", *[f"SET {key} 1" for key in MANY])
    return [servers.connect(node) for _ in WRITES]


def send_writes(wires: list[Wire]) -> None:
    for wire, (commands, _) in zip(wires, WRITES, strict=True):
        wire.send(*commands)
    wires[0].servers.nodes.run()


def assert_replies(wires: list[Wire]) -> None:
    last = [wire.replies(len(commands))[-1] for wire, (commands, _) in zip(wires, WRITES, strict=True)]
    assert [reply for _, reply in WRITES] == last


def assert_applied_once(wire: Wire) -> None:
    reads = ["MGET native script multi order foo bar old", "LRANGE list 0 -1", "LRANGE queue 0 -1", "EXISTS {bar}0"]
    assert [[b"1", b"1", b"2", b"4", b"1", b"2", b"new"], [b"a"], [b"second"], 0] == wire.pipeline(*reads)


@pytest.mark.slow
@BOTH_KINDS
def test_a_write_whose_reply_was_lost_gets_it_from_the_closed_shard(kind: str) -> None:
    """The retry of a script reads first, and the closed shard's refusal of that read must not count as a proof."""
    servers = SplitServers(kind=kind)
    wires = prepare(servers, servers.nodes[3])
    servers.nodes.lose_answers = lambda call: True
    send_writes(wires)
    servers.nodes.lose_answers = lambda call: False
    servers.split()
    assert_replies(wires)
    assert_applied_once(wires[0])


@pytest.mark.slow
@BOTH_KINDS
def test_a_write_that_never_arrived_is_repeated_in_the_new_shard(kind: str) -> None:
    """Its first attempt arrives in the end, and has no effect. The sessions of the closed shard are forgotten."""
    servers = SplitServers(kind=kind)
    wires = prepare(servers, servers.nodes[3])
    servers.nodes.hold_calls = lambda call: True
    send_writes(wires)
    servers.nodes.hold_calls = lambda call: False
    servers.split()
    assert_replies(wires)
    servers.release_held()
    assert_applied_once(wires[0])
    assert 1 not in [shard for shard, *_ in servers.by_node[servers.nodes[3]].dispatcher._write_queues]


@pytest.mark.slow
def test_writes_wait_for_the_new_shards_and_for_no_timer() -> None:
    """Writes that reach the closed shard, and those sent before its children are open, end as soon as they are."""
    servers = SplitServers(kind="sharded")
    wires, late = prepare(servers, servers.nodes[3]), servers.connect(servers.nodes[1])
    servers.nodes.hold_calls = lambda call: True
    send_writes(wires)
    early, servers.nodes.held, servers.nodes.hold_calls = servers.nodes.held, [], lambda call: False
    servers.close_shard()
    late.send("INCR {foo}late", "INCR {bar}late", "GET {foo}late", "LLEN {bar}none", "LLEN {foo}none")
    servers.nodes.held[:0] = early
    servers.release_held()
    assert all(wire.received for wire, (commands, _) in zip(wires, WRITES, strict=True) if "BLPOP" not in commands[0])
    assert b":1\r\n:1\r\n$1\r\n1\r\n:0\r\n:0\r\n" == late.received
    assert_replies(wires)
    assert_applied_once(wires[0])


@pytest.mark.slow
@pytest.mark.parametrize("removed", [False, True])
def test_a_node_whose_map_is_two_splits_old_serves_all_commands(removed: bool) -> None:
    """It has a session in the closed shard, which may have been removed since."""
    servers = SplitServers(5, kind="sharded")
    behind = servers.nodes[5]
    wires, reader = prepare(servers, behind), servers.connect(behind)
    servers.connect().call("MSET {foo}read 1 {bar}read 2")
    servers.nodes.isolate(behind)
    servers.split_twice()
    if removed:
        servers.remove_closed_shards()
    servers.nodes.heal()
    assert [1] == list(behind.engine.registry.owners)
    reader.send("MGET {foo}read {bar}read", "TYPE {foo}read")
    send_writes(wires)
    assert_replies(wires)
    assert [[b"1", b"2"], b"string"] == reader.replies(2)
    assert_applied_once(wires[0])


def test_a_write_in_doubt_is_uncertain_once_the_closed_shard_is_removed() -> None:
    """Nobody knows its outcome any more. A blocking pop, which has no deadline, must not be repeated for ever."""
    servers = SplitServers(kind="sharded")
    wires = prepare(servers, servers.nodes[3])
    servers.nodes.lose_answers = lambda call: True
    for wire, command in zip(wires, ["BLPOP queue 0", "INCR native"], strict=False):
        wire.send(command)
    servers.nodes.run()
    servers.nodes.lose_answers = lambda call: False
    servers.split()
    servers.remove_closed_shards()
    assert ["UNCERTAIN", "UNCERTAIN"] == [wire.replies(1)[0].split()[0] for wire in wires[:2]]
    assert [1, b"1"] == wires[0].pipeline("LLEN queue", "GET native")
