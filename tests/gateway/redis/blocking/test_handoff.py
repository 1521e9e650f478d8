"""A blocked client is served before the next command, in the commit of the write that wakes it."""

import random
import select
import socket
from contextlib import ExitStack

import pytest

from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.redis.waiters.messages import WOKEN_ATTEMPTS_MAX
from tests.framework.gateway.blocked_clients import assert_nothing_waits, at_once, block, is_pop, pass_ticks
from tests.framework.gateway.redis_comparison import SEEDS, Comparison
from tests.framework.gateway.redis_servers import RedisServers, SlowScripts, Wire, packed, script
from tests.framework.processes.cluster import wait_until


def read_group(group: str, consumer: str, count: int = 1) -> str:
    return f"XREADGROUP GROUP {group} {consumer} COUNT {count} BLOCK 0 STREAMS s >"


def ids_of(reply: object) -> list[bytes]:
    return [entry[0] for entry in reply[0][1]]


@pytest.mark.slow
def test_push_and_pop_are_one_commit() -> None:
    """So no node ever shows the element, also if it passes through several lists."""
    servers = RedisServers(kind="pinned")
    writer, machine = servers.connect(), servers.nodes.lead().replica().machine
    first, second = (block(servers.connect(), f"BLMOVE {lists} LEFT LEFT 0") for lists in ("a b", "b c"))
    before = machine.revision
    assert 1 == writer.call("RPUSH a x")
    assert (before + 1, b"x", b"x") == (machine.revision, at_once(first), at_once(second))
    assert [0, 0, 1] == writer.pipeline("LLEN a", "LLEN b", "LLEN c")
    assert_nothing_waits(servers)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (["INCR n", "RPUSH q a", "LPOP q", "INCR n"], [1, 1, None, 2]),
        (["LLEN q", "RPUSH q a b", "LRANGE q 0 -1"], [0, 2, [b"b"]]),
        (["RPUSH x a", "RENAME x q", "DEL q"], [1, b"OK", 0]),
        (["RPUSH q a", "MULTI", "INCR n", "LLEN q", "EXEC"], [1, b"OK", b"QUEUED", b"QUEUED", [1, 0]]),
        (["MULTI", "RPUSH q a", "LLEN q", "EXEC", "LLEN q"], [b"OK", b"QUEUED", b"QUEUED", [1, 1], 0]),
        pytest.param(["RPUSH q a", script("return redis.call('llen', 'q')")], [1, 0], marks=pytest.mark.slow),
    ],
)
def test_a_pipeline_does_not_overtake_a_blocked_client(commands: list[str], expected: list[object]) -> None:
    """Each command runs once, and a transaction stays whole."""
    servers = RedisServers(1, kind="pinned")
    waiter = block(servers.connect(servers.nodes[1]), "BLPOP q 0")
    assert expected == servers.connect(servers.nodes[1]).pipeline(*commands)
    assert [b"q", b"a"] == at_once(waiter)


@pytest.mark.slow
@pytest.mark.parametrize("changes_leader", [False, True])
@pytest.mark.parametrize("fault", ["lose_answers", "hold_calls"])
@pytest.mark.parametrize("word", [b"RPUSH", b"BLPOP"])
def test_a_cut_pipeline_in_doubt_applies_once(word: bytes, fault: str, changes_leader: bool) -> None:
    """The response to the pipeline or to the woken client is lost, or the request arrives after its retry."""
    servers = RedisServers(kind="pinned")
    nodes, writer, waiter = servers.nodes, servers.connect(), block(servers.connect(), "BLPOP q 0")
    setattr(nodes, fault, lambda call: call.kind == LEADER_CALL.number and word in call.payload)
    writer.send("INCR n", "RPUSH q a", "LLEN q", "INCR n", "LPUSH q b", "INCR n")
    nodes.run()
    assert nodes.held or any(call.is_lost for call in nodes.calls)
    setattr(nodes, fault, lambda call: False)
    if changes_leader:
        nodes.make_leader(next(node for node in nodes if not node.leads()))
    first, _, length, second, _, third = writer.replies(6)
    ((_, popped),) = waiter.replies(1)
    while nodes.held:
        nodes.let_go(nodes.held.pop())
    pass_ticks(servers, 2)
    count, left = writer.pipeline("GET n", "LRANGE q 0 -1")
    assert ([1, 2, 3, b"3"], [b"a", b"b"]) == ([first, second, third, count], sorted([popped, *left]))
    assert fault == "hold_calls" or (0, b"a") == (length, popped)
    assert_nothing_waits(servers)


def test_a_retried_push_that_has_taken_effect_serves_nobody_again() -> None:
    """Its second run shows an element that will not be committed."""
    servers = RedisServers(kind="pinned")
    nodes, writer = servers.nodes, servers.connect()
    first, second = (block(servers.connect(), "BLPOP q 0") for _ in range(2))
    nodes.lose_answers = lambda call: b"RPUSH" in call.payload
    writer.send("RPUSH q a")
    assert [b"q", b"a"] == at_once(first)
    nodes.lose_answers, nodes.hold_calls = lambda call: False, is_pop
    assert ([1], [], b"") == (writer.replies(1), nodes.held, second.received)


@pytest.mark.slow
def test_other_clients_wait_for_the_handoff_but_pushes_do_not() -> None:
    """Pushes share their commit with the pops that they wake, and the oldest client gets the first element."""
    servers = RedisServers(kind="pinned")
    waiters = []
    for node in reversed(list(servers.nodes)):
        waiters.append(block(servers.connect(node), "BLPOP q 0"))
        servers.tick()
    machine = servers.nodes.lead().replica().machine
    before = machine.revision
    replies = servers.together(["RPUSH q 0"], ["LPOP q"], ["RPUSH q 1", "RPUSH q 2"], ["BLPOP q 0.1"])
    assert ([1, None, 3, None], before + 1) == (replies, machine.revision)
    assert [[b"q", b"%d" % at] for at in range(3)] == [at_once(each) for each in waiters]


def test_a_slow_node_delays_one_push() -> None:
    """The push commits without the attempt after a tick or two, and the next does not wait for that node."""
    servers = RedisServers(kind="pinned")
    nodes, writer = servers.nodes, servers.connect(servers.nodes.lead())
    waiters = [block(servers.connect(), "BLPOP q 0") for _ in range(2)]
    nodes.hold_calls = is_pop
    writer.send("RPUSH q a")
    nodes.run()
    assert not writer.received
    pass_ticks(servers, 2)
    assert 1 == at_once(writer)
    writer.received.clear()
    writer.send("RPUSH q b")
    assert 2 == at_once(writer)
    nodes.hold_calls = lambda call: False
    while nodes.held:
        nodes.let_go(nodes.held.pop(0))
    assert [[b"q", b"a"], [b"q", b"b"]] == [at_once(each) for each in waiters]


def test_a_batch_that_has_waited_in_vain_waits_for_no_second_node() -> None:
    """After its time is over, it moves an element to a list for which a client of another slow node waits."""
    servers = RedisServers(kind="pinned")
    nodes, leader = servers.nodes, servers.nodes.lead()
    writer, (first, second) = servers.connect(leader), [node for node in nodes if node is not leader]
    for node, command in (leader, "BLMOVE q next LEFT LEFT 0"), (first, "BLPOP q 0"), (second, "BLPOP next 0"):
        block(servers.connect(node), command)
    nodes.hold_calls = lambda call: is_pop(call) and call.origin is not leader
    writer.send("RPUSH q a b")
    nodes.run()
    pass_ticks(servers, 2)
    assert [2] == writer.unread


@pytest.mark.slow
def test_a_client_that_hangs_up_during_the_handoff_passes_its_turn_on() -> None:
    """The push does not wait for it, and the next client is served in the same commit."""
    servers = RedisServers(kind="pinned")
    writer = servers.connect(servers.nodes.lead())
    gone, second = (block(servers.connect(), "BLPOP q 0") for _ in range(2))
    writer.send("RPUSH q a", "LLEN q")
    gone.close()
    assert (1, 0, [b"q", b"a"]) == (at_once(writer), at_once(writer), at_once(second))
    assert_nothing_waits(servers)


def test_a_refused_push_serves_nobody() -> None:
    """The woken client keeps waiting, and keeps its place."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    wire.call("CONFIG SET maxmemory 3000b")
    servers.until(lambda: bool(servers.nodes[1].replica().machine.namespaces.limited))
    first, second = (block(servers.connect(servers.nodes[1]), "BLPOP q 0") for _ in range(2))
    assert wire.call([b"RPUSH", b"q", b"a", b"b", bytes(5000)]).startswith("OOM")
    assert (b"", b"") == (first.received, second.received)
    assert 1 == wire.call("RPUSH q c")
    assert [b"q", b"c"] == at_once(first)


@pytest.mark.slow
@pytest.mark.parametrize("hands_off", [True, False])
def test_an_entry_wakes_one_consumer_of_each_group(hands_off: bool) -> None:
    """The oldest gets it, also from a new leader. Neither the entry nor its XACK wakes the others."""
    servers = RedisServers(kind="pinned")
    nodes, writer = servers.nodes, servers.connect()
    writer.pipeline("XGROUP CREATE s g 0 MKSTREAM", "XGROUP CREATE s h 0", "XADD s 1 f v", "XGROUP SETID s g $")
    writer.call("XREADGROUP GROUP h old STREAMS s >")
    g1, g2, g3, h1, h2 = (block(servers.connect(), read_group(group, f"c{at}", 2)) for at, group in enumerate("ggghh"))
    reader = block(servers.connect(), "XREAD BLOCK 0 STREAMS s 99")
    attempts: list[object] = []
    if not hands_off:
        nodes.make_leader(next(node for node in nodes if not node.leads()))
    writer.pipeline("MULTI", "XADD s 2 f v", "XADD s 3 f v", "XADD s 4 f v", "EXEC")
    replies = [each.replies(1)[0] for each in (g1, g2, h1, h2)]
    assert [[b"2-0", b"3-0"], [b"4-0"]] * 2 == [ids_of(each) for each in replies]
    pass_ticks(servers, 3)
    nodes.hold_calls = lambda call: b"BLOCK" in call.payload and bool(attempts.append(call))
    assert 3 == writer.call("XACK s g 2 3 4")
    assert ([], b"", b"") == (attempts, g3.received, reader.received)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "error"),
    [("XGROUP DESTROY s g", "NOGROUP"), ("DEL s", "NOGROUP"), ("FLUSHDB", "NOGROUP"), ("SET s v", "WRONGTYPE")],
)
def test_consumers_get_an_error_when_their_group_goes(command: str, error: str) -> None:
    """All of them do, as in Redis, so that they can create it again."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    wire.call("XGROUP CREATE s g 0 MKSTREAM")
    waiters = [block(servers.connect(servers.nodes[1]), read_group("g", name, 0)) for name in "ab"]
    wire.call(command)
    assert [error] * 2 == [each.replies(1)[0].split()[0] for each in waiters]
    assert_nothing_waits(servers)


BLOCKING = [
    *["BLPOP L 0", "BRPOP L L 0", "BLMOVE L L LEFT RIGHT 0", "BLMPOP 0 2 L L LEFT COUNT 2", "BZPOPMIN Z 0"],
    *["BZMPOP 0 1 Z MAX COUNT 2", "XREADGROUP GROUP G c COUNT 2 BLOCK 0 STREAMS s >", "XREAD BLOCK 0 STREAMS s $"],
]
PUSHES = ["RPUSH L V", "LPUSH L V V V", "ZADD Z 1 V 2 V", "XADD s 1-* f V", "LMOVE L L LEFT LEFT", "RENAME c L"]
OTHERS = ["LPOP L", "LRANGE L 0 -1", "DEL L", "ZCARD Z", "ZPOPMIN Z", "XREADGROUP GROUP G d STREAMS s >", "RPUSH c V"]


@pytest.mark.parametrize("seed", SEEDS)
def test_blocked_clients_are_served_as_in_redis(redis: socket.socket, seed: int) -> None:
    """After each random pipeline, the same clients have got the same replies."""
    draw, comparison, values = random.Random(seed), Comparison(redis), iter(range(10**6))
    servers, choices = comparison.wire.servers, {"L": "ab", "Z": "yz", "G": "gh"}

    def command(forms: list[str]) -> str:
        words = draw.choice(forms).split()
        return " ".join(str(next(values)) if each == "V" else draw.choice(choices.get(each, [each])) for each in words)

    def blocked_in_redis() -> int:
        redis.sendall(packed("INFO clients"))
        return int(redis.recv(1 << 16).partition(b"blocked_clients:")[2].split()[0])

    comparison.check("XGROUP CREATE s g 0 MKSTREAM", "XGROUP CREATE s h 0")
    with ExitStack() as sockets:
        waiting: dict[socket.socket, Wire] = {}
        for _ in range(60 if seed < 2 else 300):
            if draw.random() < 0.55:
                theirs = sockets.enter_context(socket.create_connection(redis.getpeername()))
                ours, sent = waiting.setdefault(theirs, servers.connect(servers.nodes[1])), [command(BLOCKING)]
                theirs.sendall(packed(*sent))
                ours.send(*sent)
            else:
                sent = [command(PUSHES), *(command(OTHERS) for _ in range(draw.randrange(3)))]
                comparison.check(*sent)
            servers.nodes.run()
            wait_until(lambda: len(select.select(waiting, [], [], 0)[0]) + blocked_in_redis() == len(waiting), "Redis")
            for theirs in select.select(waiting, [], [], 0)[0]:
                assert theirs.recv(1 << 16) == waiting.pop(theirs).received, sent
            assert [] == [each.received for each in waiting.values() if each.received], sent


@pytest.mark.slow
@pytest.mark.interpreted
def test_clients_behind_a_slow_script_do_not_delay_those_of_another_database() -> None:
    """Their attempts reach the limit of their node for the shard, and wait at the leader."""
    servers = RedisServers(kind="pinned")
    pusher, runner, other_pusher = (servers.connect(servers.nodes.lead()) for _ in range(3))
    other = servers.connect()
    for wire in (other, other_pusher):
        wire.pipeline("SELECT 1", "SET k v")
        wire.received.clear()
    for wire in [other, *(servers.connect() for _ in range(WOKEN_ATTEMPTS_MAX))]:
        block(wire, "BLPOP q 0")
    SlowScripts(servers)
    pusher.send("RPUSH q" + " x" * WOKEN_ATTEMPTS_MAX)
    runner.send(script("return 1", "k"))
    servers.nodes.run()
    other_pusher.send("RPUSH q job")
    assert (1, [b"q", b"job"]) == (at_once(other_pusher), at_once(other))


@pytest.mark.parametrize("reader", ["XREAD BLOCK 0 STREAMS s $", "XREADGROUP GROUP g c BLOCK 0 STREAMS s >"])
@pytest.mark.parametrize("removal", ["XTRIM s MAXLEN 0", "XDEL s 1", "DEL s", "SET s v", "XADD s MAXLEN 1 2 f v"])
def test_a_blocked_reader_gets_an_entry_that_the_next_command_removes(reader: str, removal: str) -> None:
    """As in Redis, it is served between the commands of a pipeline, but not inside a transaction."""
    servers = RedisServers(1)
    writer = servers.connect(servers.nodes[1])
    writer.call("XGROUP CREATE s g $ MKSTREAM")
    waiter = block(servers.connect(servers.nodes[1]), reader)
    writer.pipeline("MULTI", "XADD s 0-1 f v", "XTRIM s MAXLEN 0", "EXEC", "XADD s MAXLEN 0 0-2 f v")
    assert not waiter.received
    writer.pipeline("XADD s 1 f v", removal)
    assert [[b"s", [[b"1-0", [b"f", b"v"]]]]] == at_once(waiter)
    assert_nothing_waits(servers)
