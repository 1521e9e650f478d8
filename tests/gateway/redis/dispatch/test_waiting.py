"""A deadline bounds waiting and not progress: outages, slow calls, and clients that give up."""

import pytest

from raftcache.config.settings import RedisSection
from raftcache.errors import OutcomeUnknown
from raftcache.gateway.redis.connection import LARGE_MULTI_COMMANDS
from raftcache.gateway.redis.rpcs import LEADER_CALL
from tests.framework.gateway.redis_servers import COUNT, RedisServers, SlowScripts, Wire, assert_nothing_is_held, script
from tests.framework.nodes.cluster import RecordedRpc
from tests.simulation.zoo import broken

SHORT = RedisSection(deadline_ms=500)


def let_pass(servers: RedisServers, *, seconds: float) -> None:
    for _ in range(int(seconds * 10)):
        servers.tick()


def lose_majority(servers: RedisServers) -> None:
    for node in servers.nodes:
        servers.nodes.isolate(node)


def leader_calls(servers: RedisServers) -> list[RecordedRpc]:
    """Returns a list that receives each leader call between nodes from now on."""
    calls: list[RecordedRpc] = []
    servers.nodes.hold_calls = lambda call: bool(call.kind == LEADER_CALL.number and calls.append(call))
    return calls


@pytest.mark.slow
def test_commands_outlive_a_minute_without_a_majority() -> None:
    """With default settings, each takes effect once at any node, whether it was sent before the leader was lost or not."""
    servers = RedisServers(settings=RedisSection())
    commands = ["INCR n", "HINCRBY h f 1", "GET none", "DBSIZE"]
    wires = [servers.connect(node) for node in servers.nodes for _ in range(2 * len(commands))]
    for wire in wires:
        wire.pipeline("SET n 0", "HSET h f 0")
    lose_majority(servers)
    for half in (0, 1):
        for wire, command in zip(wires[half::2], commands * 3, strict=True):
            wire.send(command)
        let_pass(servers, seconds=30)
    servers.nodes.heal()
    assert [] == [reply for wire in wires if isinstance(reply := wire.replies(1)[0], str)]
    assert [b"6", b"6"] == wires[0].pipeline("GET n", "HGET h f")
    assert_nothing_is_held(servers)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["INCR n", "HSET h f 1", "GET n", "DBSIZE"])
def test_at_the_deadline_the_connection_is_closed_without_a_reply(command: str) -> None:
    """The commands behind the overdue one never run.

    This checks the guarantee that an unknown outcome is never reported as a failure.
    """
    servers = RedisServers(settings=SHORT)
    wire = servers.connect(servers.nodes.lead())
    wire.pipeline("SET n 1", "HSET h f 0")
    lose_majority(servers)
    assert wire.times_out(command, "PING", "SET later 1")
    servers.nodes.heal()
    let_pass(servers, seconds=4)
    assert servers.connect().call("GET later") is None


@pytest.mark.slow
@pytest.mark.interpreted
def test_client_of_a_large_multi_hears_from_the_node_while_exec_runs() -> None:
    """redis-py would time out after 5 s of silence, and send the MULTI again."""
    servers, count = RedisServers(), 2 * LARGE_MULTI_COMMANDS + 100
    wire, scripts = servers.connect(), SlowScripts(servers)
    wire.send("MULTI", *["INCR n"] * count, script("return 7"), "EXEC")
    servers.until(lambda: bool(scripts.runs))
    for _ in range(40):
        before = len(wire.received)
        wire.connection.check_timeouts(0)
        assert b"+QUEUED\r\n" == wire.received[before:]
    scripts.finish()
    assert [b"OK", *[b"QUEUED"] * (count + 1), [*range(1, count + 1), 7]] == wire.replies(count + 3)


@pytest.mark.slow
def test_client_that_waits_for_each_reply_of_a_large_multi_gets_it_at_once() -> None:
    """It would never send the next command otherwise."""
    wire = RedisServers().connect()
    wire.pipeline("MULTI", *["INCR n"] * LARGE_MULTI_COMMANDS)
    assert [b"QUEUED", b"QUEUED", b"OK"] == [wire.call(each) for each in ("INCR n", "INCR n", "DISCARD")]


@pytest.mark.slow
def test_the_held_back_replies_of_a_large_multi_are_written_once() -> None:
    """The next command gets its own reply."""
    wire = RedisServers().connect()
    wire.pipeline("MULTI", *["INCR n"] * 2 * LARGE_MULTI_COMMANDS, "EXEC")
    assert (b"PONG", []) == (wire.call("PING"), wire.unread)


@pytest.mark.slow
def test_no_message_is_published_behind_an_overdue_write() -> None:
    """The node itself is not cut off, so it could deliver the message."""
    servers = RedisServers(settings=SHORT)
    wire, subscriber = servers.connect(), servers.connect()
    subscriber.call("SUBSCRIBE news")
    servers.nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    assert wire.times_out("HSET h f 1", "PUBLISH news late")
    servers.until(wire.connection.client.is_idle)
    assert [] == subscriber._replies


def give_up_during_an_outage(servers: RedisServers, *commands: str) -> Wire:
    """Sends the commands when no leader is known, and returns their client after it has waited for five seconds."""
    wire = servers.connect()
    wire.pipeline("SET kept 1", "HSET h f 1")
    lose_majority(servers)
    let_pass(servers, seconds=3)
    wire.send(*commands)
    let_pass(servers, seconds=5)
    return wire


def assert_no_effect_after_the_outage(servers: RedisServers) -> None:
    servers.nodes.heal()
    let_pass(servers, seconds=4)
    assert [b"1", b"1"] == servers.connect().pipeline("GET kept", "HGET h f")


@pytest.mark.slow
@pytest.mark.parametrize("first", ["SET kept 2", "HSET h f 2", "GET kept", "DBSIZE", "FLUSHDB"])
def test_the_unsent_commands_of_a_client_that_gave_up_have_no_effect(first: str) -> None:
    """Nor have those that wait behind them, in the queue of their slot or unparsed."""
    servers = RedisServers()
    give_up_during_an_outage(servers, first, "DEL kept", "FLUSHDB", "HSET h f 3").close()
    let_pass(servers, seconds=2)
    assert_no_effect_after_the_outage(servers)
    assert_nothing_is_held(servers)


@pytest.mark.slow
@pytest.mark.interpreted
def test_commands_that_outlive_their_client_are_noticed() -> None:
    """This is the canary of the test above."""
    with broken("commands_outlive_their_client"), pytest.raises(AssertionError):
        test_the_unsent_commands_of_a_client_that_gave_up_have_no_effect("SET kept 2")


@pytest.mark.slow
def test_a_recent_command_is_dropped_with_the_old_one_before_it() -> None:
    """It has not waited for long itself when the outage ends."""
    servers = RedisServers()
    wire = give_up_during_an_outage(servers, "SET kept 2")
    wire.send("HSET h f 2")
    servers.nodes.run()
    wire.close()
    let_pass(servers, seconds=0.5)
    assert_no_effect_after_the_outage(servers)


@pytest.mark.slow
def test_a_hang_up_behind_unread_input_is_noticed() -> None:
    """The node has stopped reading the socket, so only the state of TCP shows it."""
    servers = RedisServers()
    wire = give_up_during_an_outage(servers, "DBSIZE")
    for _ in range(4):
        wire.send(f"SET kept {'x' * 100_000}")
    servers.nodes.run()
    wire.tcp_state = b"\x08"
    wire.connection.check_timeouts(wire.connection.client.env.gateway.clock.monotonic_ns())
    assert_no_effect_after_the_outage(servers)


@pytest.mark.slow
def test_the_queued_writes_of_clients_that_gave_up_are_freed_at_once() -> None:
    """They wait behind the writes of connected clients, which fill the window."""
    servers, value = RedisServers(), "x" * (1 << 20)
    wires, servers.silent_ticks_max = [servers.connect() for _ in range(6)], 100
    wires[0].call("SET k 1")
    servers.nodes.hold_calls = lambda call: len(call.payload) > len(value)
    for wire in wires:
        wire.send(f"SET k {value}")
    let_pass(servers, seconds=5)
    wires[-1].close()
    let_pass(servers, seconds=1)
    assert wires[-1].connection.client.is_idle()


def test_a_call_goes_to_the_new_leader_while_the_old_one_is_silent() -> None:
    """The connection to the old one does not break."""
    servers = RedisServers()
    wire, servers.silent_ticks_max = servers.connect(), 1000
    wire.call("HSET h f 0")
    nodes, old = servers.nodes, servers.nodes.lead()
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number and call.target == old.node
    wire.send("HINCRBY h f 1")
    servers.until(lambda: bool(nodes.held))
    nodes.make_leader(next(node for node in nodes if node is not old))
    assert [1] == wire.replies(1)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_running_call_is_sent_once_and_outlasts_its_deadline() -> None:
    """The leader responds to nothing for six times the deadline."""
    servers = RedisServers(settings=SHORT)
    wire, slow, calls = servers.connect(), SlowScripts(servers), leader_calls(servers)
    wire.send(script(COUNT, "n"))
    let_pass(servers, seconds=3)
    slow.finish()
    assert ([1], 1) == (wire.replies(1), len(calls))


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("source", [COUNT, "return 1"], ids=["logged", "runs again"])
def test_a_retry_joins_the_running_call(source: str) -> None:
    """The connection to the leader breaks after the call has outlasted its deadline. The retry outlasts its own."""
    servers = RedisServers(settings=SHORT)
    wire, slow, calls = servers.connect(), SlowScripts(servers), leader_calls(servers)
    wire.send(script(source, "n"))
    let_pass(servers, seconds=1)
    calls[0].answer(OutcomeUnknown("the connection has ended"))
    let_pass(servers, seconds=1)
    index = servers.nodes.lead().replica().raft.last_index
    slow.finish()
    assert ([1], 2, index + 1) == (wire.replies(1), len(calls), servers.nodes.lead().replica().raft.last_index)


@pytest.mark.interpreted
def test_a_joined_retry_is_answered_when_the_next_one_replaces_it() -> None:
    """Its RPC has no deadline, and its outcome is open."""
    servers, outcomes = RedisServers(1), []
    executor = servers.by_node[servers.nodes[1]]._executor
    SlowScripts(servers)
    servers.connect(servers.nodes[1]).send(script(COUNT, "n"))
    servers.until(lambda: bool(executor._stamped))
    (run,) = executor._stamped.values()
    for _ in range(2):
        executor.start(run.call, outcomes.append)
    assert [OutcomeUnknown] == [type(each) for each in outcomes]


def test_a_retry_does_not_take_the_response_of_a_late_first_attempt() -> None:
    """The second attempt has popped the element. The first arrives just before the third, and finds nothing."""
    servers = RedisServers()
    wire, nodes = servers.connect(), servers.nodes
    wire.call("RPUSH list a")
    nodes.hold_calls = nodes.lose_answers = lambda call: call.kind == LEADER_CALL.number
    wire.send("LPOP list")
    servers.until(lambda: len(nodes.held) == 2)
    nodes.let_go(nodes.held.pop())
    servers.until(lambda: len(nodes.held) == 2)
    nodes.hold_calls = nodes.lose_answers = lambda call: False
    for call in nodes.held:
        nodes.let_go(call)
    nodes.deliver_mail()
    assert [b"a"] == wire.replies(1)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_retry_that_takes_any_response_is_noticed() -> None:
    """This is the canary of the test above."""
    with broken("retry_takes_unlogged_response"), pytest.raises(AssertionError):
        test_a_retry_does_not_take_the_response_of_a_late_first_attempt()


@pytest.mark.slow
@pytest.mark.parametrize("advances", [True, False])
def test_a_commit_times_out_only_while_the_log_stands_still(advances: bool) -> None:
    """The commit stays unapplied for eight deadlines, while its replica applies something in each tick or not."""
    servers = RedisServers(1, settings=SHORT, sync_inline_below_us=-1)
    node = servers.nodes[1]
    wire, replica = servers.connect(node), node.replica()
    wire.call("HSET h f 0")
    node.scheduler.hold = True
    wire.send("HINCRBY h f 1")
    servers.nodes.run()
    for _ in range(40):
        replica._has_applied_in_tick = advances
        servers.tick()
    node.scheduler.hold = False
    servers.until(lambda: wire.closed or wire.received.endswith(b":1\r\n:1\r\n"))
    assert advances != wire.closed
