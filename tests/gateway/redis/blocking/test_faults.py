"""Blocked clients that hang up or lose their rights, and whose leader, node or database goes away."""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from raftcache.auth.authorizer import TableState
from raftcache.catalog.metadata import without_node
from raftcache.catalog.namespaces import NamespaceChange, NamespaceList
from raftcache.clock import NS_PER_MS
from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.gateway.redis.connection import READ_AHEAD_BYTES_MAX
from raftcache.statemachine.model.slots import pinned_slot
from tests.framework.auth import prefix_role
from tests.framework.gateway.blocked_clients import assert_nothing_waits, at_once, block, is_pop, pass_ticks
from tests.framework.gateway.redis_servers import BOTH_KINDS, RedisServers, SecuredServers, Wire
from tests.framework.nodes.cluster import join


def test_a_client_that_has_hung_up_never_pops() -> None:
    """That holds for the commands behind the blocked one, and if the client hangs up before it blocks."""
    servers = RedisServers(1)
    admin = servers.connect(servers.nodes[1])
    hang_ups: list[Callable[[Wire], object]] = [
        lambda wire: wire.connection.eof_received(),
        Wire.close,
        lambda wire: admin.call(f"CLIENT KILL ID {wire.connection.client.id}"),
    ]
    for hang_up in hang_ups:
        wire = block(servers.connect(servers.nodes[1]), "BLPOP q 0", "LPOP q", "BLPOP q 0")
        patient = block(servers.connect(servers.nodes[1]), "BLPOP q 0")
        hang_up(wire)
        admin.call("RPUSH q a b")
        assert ([b"q", b"a"], b"b", b"", True) == (at_once(patient), admin.call("LPOP q"), wire.received, wire.closed)
    admin.call("RPUSH q a")
    wire = servers.connect(servers.nodes[1])
    wire.send("SET k v", "BLPOP q 0", "LPOP q")
    wire.connection.eof_received()
    servers.until(lambda: wire.closed)
    assert (b"+OK\r\n", 1) == (wire.received, admin.call("LLEN q"))
    assert_nothing_waits(servers)


def test_the_socket_of_a_blocked_client_is_read_behind_a_long_pipeline() -> None:
    """Otherwise the node would not see the client hang up."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    wire.pause_reading = lambda: pytest.fail("the node has stopped reading")
    block(wire, "BLPOP q 0", [b"ECHO", bytes(2 * READ_AHEAD_BYTES_MAX)])


@pytest.mark.slow
@pytest.mark.parametrize("hangs_up", [False, True])
def test_a_pop_that_is_lost_on_its_way_is_repeated_only_for_a_connected_client(hangs_up: bool) -> None:
    """The leader dies between the push and the pop that it wakes."""
    servers = RedisServers()
    nodes, waiter, writer = servers.nodes, block(servers.connect(), "BLPOP q 0"), servers.connect()
    nodes.hold_calls = is_pop
    writer.call("RPUSH q a b")
    nodes.hold_calls = lambda call: False
    nodes.lead().kill()
    if hangs_up:
        waiter.close()
    else:
        assert [[b"q", b"a"]] == waiter.replies(1)
    assert_nothing_waits(servers)
    assert [b"a", b"b"][not hangs_up :] == writer.call("LRANGE q 0 -1")


@pytest.mark.slow
def test_a_pop_in_doubt_outlasts_its_deadline_its_timeout_and_a_flush() -> None:
    """The pop has committed, but its response is lost, and then there is no leader for long. The client gets the element."""
    servers = RedisServers(settings=RedisSection(deadline_ms=1000))
    nodes, waiter, writer = servers.nodes, block(servers.connect(), "BLPOP q 0.5"), servers.connect()
    nodes.lose_answers = is_pop
    writer.call("RPUSH q a b")
    assert ([b"b"], b"OK") == (writer.call("LRANGE q 0 -1"), writer.call("FLUSHDB"))
    for node in nodes:
        nodes.isolate(node)
    pass_ticks(servers, 50)
    assert not waiter.received
    nodes.lose_answers = lambda call: False
    nodes.heal()
    assert [[b"q", b"a"]] == waiter.replies(1)
    assert_nothing_waits(servers)


@pytest.mark.slow
def test_a_refusal_that_comes_after_the_timeout_is_reported() -> None:
    """With nil instead, a client would take its queue for empty for ever."""
    servers = RedisServers(limits=LimitsSection(batch_reply_bytes_max=1000))
    nodes, wire = servers.nodes, servers.connect()
    wire.call([b"RPUSH", b"q", bytes(2000)])
    nodes.hold_calls = is_pop
    wire.received.clear()
    wire.send("BLPOP q 0.1")
    pass_ticks(servers, 7)
    nodes.hold_calls = lambda call: False
    nodes.let_go(nodes.held.pop())
    assert "batch_reply_bytes_max" in wire.replies(1)[0]


@pytest.mark.slow
def test_without_a_leader_a_client_keeps_waiting() -> None:
    """No client gets TRYAGAIN, whether it has blocked before the leader was lost or after. A client whose timeout has
    passed is disconnected after `redis.deadline_ms`.
    """
    servers = RedisServers(settings=RedisSection(deadline_ms=1000))
    nodes, writer = servers.nodes, servers.connect()
    writer.call("SET s 1")
    early, timed = block(servers.connect(), "BLPOP q 0"), block(servers.connect(), "BLPOP q 4")
    wires = [servers.connect() for _ in range(4)]
    begun_ns = nodes[1].clock.monotonic_ns()
    for node in nodes:
        nodes.isolate(node)
    pass_ticks(servers, 25)
    late, mistyped, reader = map(block, wires, ["BLPOP q 0", "BLPOP s 0", "XREAD BLOCK 0 STREAMS x $"])
    block(wires[3], "BLPOP q 0.1")
    servers.until(lambda: timed.closed and wires[3].closed)
    assert (b"", b"") == (timed.received, wires[3].received)
    assert 5000 <= (nodes[1].clock.monotonic_ns() - begun_ns) // NS_PER_MS <= 5200
    nodes.heal()
    assert "WRONGTYPE" in mistyped.replies(1)[0]
    writer.pipeline("RPUSH q a b", "XADD x 1 f v")
    assert [[b"q", b"a"], [b"q", b"b"], [[b"x", [[b"1-0", [b"f", b"v"]]]]]] == [
        each.replies(1)[0] for each in (early, late, reader)
    ]
    assert_nothing_waits(servers)


@pytest.mark.slow
def test_a_timeout_without_a_leader_does_not_call_a_full_key_empty() -> None:
    """That holds for each blocking command, and for one that CLIENT UNBLOCK ends before any leader has seen it."""
    servers = RedisServers()
    nodes, admin = servers.nodes, servers.connect()
    admin.pipeline("RPUSH q 1 2 3 4 5 6", "ZADD z 1 a 2 b 3 c", "XADD s 1 f v", "XGROUP CREATE s g 0")
    commands = ["BLPOP q 0.1", "BRPOP q 0.1", "BLMOVE q d LEFT LEFT 0.1", "BRPOPLPUSH q d 0.1", "BLMPOP 0.1 1 q LEFT"]
    commands += ["BZPOPMIN z 0.1", "BZPOPMAX z 0.1", "BZMPOP 0.1 1 z MIN", "XREAD BLOCK 100 STREAMS s 0"]
    commands += ["XREADGROUP GROUP g c BLOCK 100 STREAMS s >", "BLPOP q 0"]
    wires, empty = [servers.connect() for _ in commands], servers.connect()
    for node in nodes:
        nodes.isolate(node)
    pass_ticks(servers, 25)
    for wire, command in zip([empty, *wires], ["BLPOP none 0.1", *commands], strict=True):
        block(wire, command)
    assert 1 == admin.call(f"CLIENT UNBLOCK {wires[-1].connection.client.id}")
    pass_ticks(servers, 10)
    assert not any(wire.received for wire in [empty, *wires])
    nodes.heal()
    assert [None] == empty.replies(1)
    assert all(isinstance(wire.replies(1)[0], (list, bytes)) for wire in wires)
    assert_nothing_waits(servers)


@pytest.mark.slow
@pytest.mark.parametrize("is_at_leader", [False, True])
def test_a_client_that_is_cut_off_does_not_time_out_beside_a_committed_push(is_at_leader: bool) -> None:
    """Its leader has found the keys empty, but the other nodes then fill them before the timeout."""
    servers = RedisServers()
    nodes = servers.nodes
    cut_off = next(node for node in nodes if bool(node.leads()) == is_at_leader)
    writer = servers.connect(next(node for node in nodes if node is not cut_off))
    popper = block(servers.connect(cut_off), "BLPOP q 6")
    reader = block(servers.connect(cut_off), "XREAD BLOCK 6000 STREAMS s $")
    nodes.isolate(cut_off)
    writer.pipeline("RPUSH q a", "XADD s 1 f v")
    pass_ticks(servers, 70)
    nodes.heal()
    assert [[b"q", b"a"], [[b"s", [[b"1-0", [b"f", b"v"]]]]]] == popper.replies(1) + reader.replies(1)
    assert_nothing_waits(servers)


def test_a_nil_from_before_the_timeout_does_not_end_the_command() -> None:
    """The leader's response is slow, and the list is filled in time meanwhile."""
    servers = RedisServers()
    nodes, wire, writer, responses = servers.nodes, servers.connect(), servers.connect(), []
    wire.call("DEL q")
    nodes.hold_calls = is_pop
    wire.send("BLPOP q 0.2")
    servers.until(lambda: bool(nodes.held))
    (attempt,), nodes.hold_calls = nodes.held, lambda call: False
    deliver, attempt.on_reply = attempt.on_reply, responses.append
    nodes.let_go(attempt)
    servers.until(lambda: bool(responses))
    writer.call("RPUSH q a")
    pass_ticks(servers, 4)
    deliver(*responses)
    assert [[b"q", b"a"]] == wire.replies(1)


@pytest.mark.slow
def test_the_turn_of_a_dead_node_s_client_passes_on() -> None:
    """The leader has woken it in vain."""
    servers = RedisServers()
    dead, living = (node for node in servers.nodes if not node.leads())
    block(servers.connect(dead), "BLPOP q 0")
    waiter = block(servers.connect(living), "BLPOP q 0")
    dead.kill()
    servers.connect(living).call("RPUSH q a")
    assert [[b"q", b"a"]] == waiter.replies(1)


@pytest.mark.slow
@BOTH_KINDS
def test_a_waiter_follows_its_database_through_a_flush(kind: str) -> None:
    """The database gets a new number, and if it is pinned, a new slot."""
    servers = RedisServers(kind=kind, shards=2)
    writer = servers.connect()
    writer.call("XADD s 5 f v")
    popper, reader = block(servers.connect(), "BLPOP q 0"), block(servers.connect(), "XREAD BLOCK 0 STREAMS s $")
    writer.pipeline("FLUSHDB", "RPUSH q a", "XADD s 6 f v")
    assert [[b"q", b"a"], [[b"s", [[b"6-0", [b"f", b"v"]]]]]] == popper.replies(1) + reader.replies(1)
    assert_nothing_waits(servers)


@pytest.mark.slow
def test_a_reader_of_a_stream_follows_its_database_to_another_shard() -> None:
    """The database is replaced, as by a conversion. The new shard's revision is below the one that the reader has seen."""
    servers = RedisServers(1, kind="pinned", shards=2)
    writer, server = servers.connect(servers.nodes[1]), servers.by_node[servers.nodes[1]]
    writer.pipeline(*[f"SET {number} v" for number in range(5)])
    reader = block(servers.connect(servers.nodes[1]), "XREAD BLOCK 0 STREAMS s $")
    routes = server.env.gateway.routes
    old, owners = routes.namespace("redis-0"), routes.slot_owners()
    slot = next(slot for slot, shard in enumerate(owners) if shard != owners[pinned_slot(old)])

    def move(listed: NamespaceList) -> NamespaceList:
        listed = listed.with_new("copy", NamespaceChange(pinned=True), [((slot, slot + 1),)])
        return listed.with_replaced("redis-0", replacement="copy", old_name="old")

    server.services.databases.catalog.update(move, lambda _: None)
    servers.until(lambda: routes.namespace("redis-0") != old)
    pass_ticks(servers, 3)
    writer.call("XADD s 1 f v")
    assert [[b"s", [[b"1-0", [b"f", b"v"]]]]] == at_once(reader)


def test_a_blocked_client_loses_its_rights() -> None:
    """It gets NOPERM at once. Other changes leave it blocked, and so does a copy of the rights that has expired."""
    servers = SecuredServers()
    root = servers.signed_in("root")
    ada, bob, eve = (
        block(servers.signed_in(name, prefix_role(b"m:")), "BLPOP m:q 0") for name in ("ada", "bob", "eve")
    )
    assert 0 == servers.signed_in("ada").call(f"CLIENT UNBLOCK {eve.connection.client.id}")
    servers.authorizer.set_table(servers.authorizer.table, TableState.EXPIRED)
    servers.tick()
    servers.authorizer.set_table(servers.authorizer.table)
    servers.auth.set_roles("ada", prefix_role(b"other:"))
    servers.auth.change(lambda table: table.without_user("bob"))
    assert ("NOPERM", "NOPERM", True) == (at_once(ada).split()[0], at_once(bob).split()[0], bob.closed)
    root.call("RPUSH m:q a")
    assert [b"m:q", b"a"] == at_once(eve)


def test_a_node_that_stops_answers_nil() -> None:
    """A connection that has only reached its maximum age stays blocked, and closes after its reply."""
    servers = RedisServers(1)
    stopped, aged = (block(servers.connect(servers.nodes[1]), "BLPOP q 60", *more) for more in (["BLPOP q 60"], []))
    stopped.connection._listener.stopping = True
    for wire in (stopped, aged):
        wire.connection.close_gracefully(1)
    servers.connect(servers.nodes[1]).call("RPUSH q a")
    assert [None, None, [b"q", b"a"]] == stopped.replies(2) + aged.replies(1)
    assert (True, True) == (stopped.closed, aged.closed)


def test_a_node_that_stops_does_not_call_a_full_list_empty() -> None:
    """A command that starts while the node is stopping still makes one attempt."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    wire.call("RPUSH full a")
    block(wire, "BLPOP q 60", "BLPOP full 60")
    wire.connection._listener.stopping = True
    wire.connection.close_gracefully(1)
    assert [None, [b"full", b"a"]] == wire.replies(2)


@pytest.mark.parametrize("before", [[], ["BLPOP q 60"]], ids=["waiting", "queued"])
@pytest.mark.parametrize("command", ["BLPOP q 0", "XREAD BLOCK 0 STREAMS q $"])
def test_a_node_that_stops_disconnects_clients_without_a_timeout(command: str, before: list[str]) -> None:
    """They expect no nil. The commands behind them are dropped, because their replies would be taken for that one."""
    servers = RedisServers(1)
    wire = block(servers.connect(servers.nodes[1]), *before, command, "SET later 1", "PING")
    wire.connection._listener.stopping = True
    wire.connection.close_gracefully(1)
    assert None is servers.connect(servers.nodes[1]).call("GET later")
    assert (True, b"*-1\r\n" * len(before)) == (wire.closed, bytes(wire.received))


@pytest.mark.slow
def test_a_node_without_replicas_serves_waiters_until_it_is_removed() -> None:
    """They then get TRYAGAIN, because no leader will ever wake them."""
    servers = RedisServers(1)
    extra = servers.nodes.add()
    servers.attach(extra)
    join(servers.nodes, extra, servers.nodes[1])
    first, second = (block(servers.connect(extra), "BLPOP q 0") for _ in range(2))
    servers.connect(servers.nodes[1]).call("RPUSH q a")
    assert [[b"q", b"a"]] == first.replies(1)
    metadata = extra.engine.metadata
    extra.engine.topology.metadata_cache.adopt(replace(without_node(metadata, extra.node), epoch=metadata.epoch + 1))
    assert second.replies(1)[0].startswith("TRYAGAIN")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_each_element_arrives_once_under_random_faults(seed: int) -> None:
    """Responses are lost, nodes are cut off and leaders change, while workers on all nodes pop with short timeouts."""
    servers, draw = RedisServers(), random.Random(seed)
    nodes, popped, pushed = servers.nodes, [], 0
    workers, writer = [servers.connect(node) for node in nodes for _ in range(2)], servers.connect()
    for step in range(300):
        is_calm = step >= 200
        nodes.lose_answers = lambda call, is_calm=is_calm: not is_calm and draw.random() < 0.05
        if step % 25 == 0:
            nodes.heal()
            if not is_calm and draw.random() < 0.7:
                nodes.isolate(draw.choice(list(nodes)))
        for worker in workers:
            if worker.connection.client.is_idle():
                popped += [reply for reply in worker.replies(bool(worker.received)) if reply is not None]
                worker.received.clear()
                worker.send(f"BLPOP q {0 if is_calm else draw.choice([0, 0.2, 1])}")
        if not is_calm and writer.connection.client.is_idle():
            writer.send(f"RPUSH q {pushed}")
            pushed += 1
        servers.tick()
    assert all(isinstance(reply, int) for reply in writer.replies(pushed))
    assert [[b"q", b"%d" % at] for at in range(pushed)] == sorted(popped, key=lambda reply: int(reply[1]))
