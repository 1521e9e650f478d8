"""The short writes of different connections share a leader call, and no client is affected by the others in it."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.errors import MemoryShort, OutcomeUnknown, RaftCacheError, Unavailable
from raftcache.gateway.redis.dispatch.merging import COMBINED_MAX, DEBT_PER_RETURNED_WRITE
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.redis.runtime.leader_codec import decode_leader_call
from raftcache.shard.rpc.messages import FORWARD
from tests.framework.gateway.blocked_clients import assert_nothing_waits, at_once, block
from tests.framework.gateway.redis_servers import (
    COUNT,
    LONG_DEADLINE,
    RedisServers,
    SecuredServers,
    Wire,
    Words,
    assert_nothing_is_held,
    script,
)
from tests.framework.gateway.tracking import CachingWire
from tests.framework.nodes.cluster import SHARD, InProcessNode, RecordedRpc
from tests.framework.nodes.replica_state import make_cold

INCREMENTS = [f"HINCRBY {key} f {by}" for by, key in enumerate("abc", 1)]


def clients(servers: RedisServers, count: int, node: InProcessNode | None = None) -> list[Wire]:
    """Returns clients of one node, which has a session for their writes."""
    wires = [servers.connect(node) for _ in range(count)]
    wires[0].call("HDEL session f")
    return wires


def send(wires: Sequence[Wire], commands: Sequence[Words]) -> None:
    """Sends one command from each client, so that all arrive in one event-loop iteration. No time passes."""
    for wire, command in zip(wires, commands, strict=True):
        wire.send(command)
    wires[0].servers.nodes.run()


def replies(wires: Sequence[Wire]) -> list[object]:
    return [wire.replies(1)[0] for wire in wires]


def record_calls(servers: RedisServers) -> list[list[str]]:
    """Returns a list that receives, for each further leader call between nodes, the first argument of each command."""
    calls: list[list[str]] = []

    def record(call: RecordedRpc) -> bool:
        if call.kind == LEADER_CALL.number:
            calls.append([each[1].decode() for each in decode_leader_call(call.payload, 0).commands])
        return False

    servers.nodes.hold_calls = record
    return calls


def is_leader_call(call: RecordedRpc) -> bool:
    return call.kind == LEADER_CALL.number


def values(servers: RedisServers) -> list[object]:
    return servers.connect().pipeline(*[f"HGET {key} f" for key in "abc"])


@pytest.fixture
def servers() -> RedisServers:
    return RedisServers(kind="pinned")


# --- What shares a call -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("at_leader", [False, True])
def test_writes_that_arrive_together_take_one_sequence_number(servers: RedisServers, at_leader: bool) -> None:
    """Each client gets its own reply or error, and each command counts in the statistics."""
    node = next(each for each in servers.nodes if each.leads() == at_leader)
    wires, server = clients(servers, 4, node), servers.by_node[node]
    (session,) = [queue.session for key, queue in server.dispatcher._write_queues.items() if key[1] == "large"]
    sequence, sent = session.next_sequence, servers.nodes.lead().replica().requests_by_sender[node.node]
    send(wires, ["RPUSH a x y", "HINCRBY b f 7", "SADD a x", "LPOP a"])
    assert [2, 7, "WRONGTYPE", b"x"] == [each[:9] if isinstance(each, str) else each for each in replies(wires)]
    assert (sequence + 1, sequence + 1) == (session.next_sequence, session.first_unacked)
    assert (0, 0, {}) == (session.in_flight_bytes, session.added_writes, session.keys_in_flight)
    assert sent + 4 == servers.nodes.lead().replica().requests_by_sender[node.node]
    statistics = wires[0].call("INFO commandstats")
    assert all(b"cmdstat_%b:calls=1," % name in statistics for name in (b"rpush", b"hincrby", b"sadd", b"lpop"))
    assert_nothing_is_held(servers)


def test_no_write_waits_for_an_earlier_call(servers: RedisServers) -> None:
    """However many calls are in flight, the next one leaves immediately, and a large one is divided."""
    wires, nodes = clients(servers, 12 + COMBINED_MAX + 1), servers.nodes
    nodes.hold_calls = is_leader_call
    for count, (lo, hi) in enumerate([(0, 1), (1, 4), (4, 5), (5, 12)], 1):
        send(wires[lo:hi], [f"HSET h{number} f 1" for number in range(lo, hi)])
        assert count == len(nodes.held)
    send(wires[12:], ["HSET hot f 1"] * (COMBINED_MAX + 1))
    assert 6 == len(nodes.held)


@pytest.mark.slow
@pytest.mark.parametrize("together", [1, 10])
def test_reply_sizes_limit_the_writes_in_flight_and_not_the_calls(together: int) -> None:
    """The session has room for twenty replies like the last ones, however those have travelled or the next ones do."""
    servers = RedisServers(kind="pinned", limits=LimitsSection(session_reply_bytes_max=20_000))
    wires, nodes = clients(servers, 30), servers.nodes
    wires[0].call("RPUSH list" + f" {'x' * 1_000}" * 10)
    send(wires[:10], ["LPOP list"] * 10)
    nodes.hold_calls = is_leader_call
    for first in range(0, 30, together):
        send(wires[first : first + together], ["LPOP list"] * together)
    assert 20 == sum(len(decode_leader_call(call.payload, 0).commands) for call in nodes.held)


@pytest.mark.slow
def test_each_small_reply_of_a_call_lowers_the_expected_size() -> None:
    """After one large reply, few writes may be in flight. That must not last for more round trips if they share calls."""
    servers = RedisServers(kind="pinned")
    wires, nodes = clients(servers, 100), servers.nodes
    wires[0].call([b"RPUSH", b"list", bytes(200_000)])
    wires[0].call("LPOP list")
    nodes.hold_calls, round_trips = is_leader_call, 0
    send(wires, [f"HSET h{number} f 1" for number in range(100)])
    while nodes.held:
        held, nodes.held, round_trips = nodes.held, [], round_trips + 1
        for call in held:
            nodes.let_go(call)
        nodes.run()
    assert ([1] * 100, True) == (replies(wires), round_trips <= 6)


@pytest.mark.slow
def test_only_short_writes_of_one_database_and_protocol_share_a_call(servers: RedisServers) -> None:
    """Scripts, transactions, commands that may be slow or are large, and those of tracking clients go by themselves."""
    wires = clients(servers, 9)
    wires[2].call("HELLO 3")
    wires[3].pipeline("SELECT 1", "HDEL session f")
    wires[4].pipeline("MULTI", "HSET multi f 1")
    CachingWire(tracking := servers.connect())
    calls = record_calls(servers)
    tracking.send("HSET tracked f 1")
    commands = ["ZINCRBY a 1 m", "ZINCRBY b 1 m", "ZINCRBY resp3 1 m", "HSET database f 1", "EXEC"]
    send(wires, [*commands, script(COUNT, "n"), "LTRIM slow 0 1", "HSET large f " + "x" * 5000, "SMOVE two keys m"])
    assert [b"1", b"1", 1.0, 1, [1], 1, b"OK", 1, 0] == replies(wires)
    assert ([["a", "b"]], 9) == ([call for call in calls if len(call) > 1], len(calls))


@pytest.mark.slow
def test_only_writes_of_one_slot_share_a_call_in_a_sharded_database() -> None:
    """A call is atomic, and so cannot span slots."""
    servers = RedisServers(kind="sharded")
    wires, calls = clients(servers, 3), record_calls(servers)
    send(wires, ["SADD {t}a m", "SADD other m", "SADD {t}b m"])
    assert ([1, 1, 1], [["{t}a", "{t}b"], ["other"]]) == (replies(wires), calls)


@pytest.mark.slow
def test_users_share_no_call_and_a_lost_right_stops_only_its_own_write() -> None:
    """A write that is sent again singly has its own client's rights checked."""
    servers = SecuredServers(3, kind="pinned")
    wires = [servers.signed_in(user, "readwrite") for user in ("ada", "bob", "ada", "bob")]
    for wire in wires:
        wire.call("HDEL session f")
    calls = record_calls(servers)
    send(wires, [f"SADD {key} m" for key in "abcd"])
    assert ([1] * 4, [["a", "c"], ["b", "d"]]) == (replies(wires), sorted(calls))
    servers.nodes.hold_calls = is_leader_call
    send(wires, [f"SADD {key} n" for key in "abcd"])
    servers.auth.set_roles("ada", "readonly")
    servers.silent_ticks_max = 100
    for _ in range(12):
        servers.tick()
    servers.nodes.hold_calls = lambda call: False
    for call in servers.nodes.held:
        call.answer(Unavailable("not now"))
    assert ["NOPERM", "1", "NOPERM", "1"] == [str(each)[:6] for each in replies(wires)]


@pytest.mark.slow
def test_tracking_clients_and_subscribers_hear_of_every_part(servers: RedisServers) -> None:
    """So does MONITOR. The invalidations are sent before the writers' replies, and the events keep their order."""
    wires, reader, subscriber, monitor = clients(servers, 3), CachingWire(servers.connect()), *clients(servers, 2)
    subscriber.pipeline("CONFIG SET notify-keyspace-events KA", "PSUBSCRIBE __keyspace*")
    reader.call("HGET a f", "HGET c f")
    monitor.call("MONITOR")
    calls = record_calls(servers)
    send(wires, INCREMENTS)
    assert ([1, 2, 3], [["a", "b", "c"]], [b"a", b"c"]) == (replies(wires), calls, reader.invalidated)
    assert [b"a", b"b", b"c"] == [message[2][-1:] for message in subscriber.replies(3)]
    assert 3 == len({line for line in monitor.replies(3) if b"HINCRBY" in line})


# --- Rejections -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_quota_refuses_only_the_write_that_exceeds_it() -> None:
    """The call is refused without effect, and its parts then go singly."""
    servers = RedisServers(kind="pinned", settings=replace(LONG_DEADLINE, database_bytes_max=2_000))
    wires = clients(servers, 3)
    wires[0].pipeline("HSET a f 1", "HSET c f 1")
    calls = record_calls(servers)
    send(wires, ["HINCRBY a f 1", "HSET b f " + "x" * 3000, "HINCRBY c f 1"])
    assert ["2", "OOM", "2"] == [str(each)[:3] for each in replies(wires)]
    assert [["a", "b", "c"], ["a"], ["b"], ["c"]] == calls


@pytest.mark.slow
def test_cold_page_holds_up_only_the_write_that_needs_it(servers: RedisServers) -> None:
    """The other client has its reply while the disk hangs."""
    wires, leader = clients(servers, 2), servers.nodes.lead()
    wires[0].pipeline("HSET cold f 1", "HSET warm f 1")
    make_cold(servers.nodes)
    wires[1].call("HINCRBY warm f 1")
    with leader.page_cache.hanging():
        send(wires, ["HINCRBY cold f 1", "HINCRBY warm f 1"])
        assert [[], [3]] == [wire.unread for wire in wires]
    assert [2, 3] == replies(wires)


@pytest.mark.slow
@pytest.mark.parametrize(("command", "replied"), [("SPOP big 3000", 3_000), ("LPOP list", 20_000)])
def test_slow_command_or_large_reply_ends_the_sharing(servers: RedisServers, command: str, replied: int) -> None:
    """The others neither wait for it in the same call, nor lose their cached replies because of its size."""
    wires = clients(servers, 2)
    wires[0].pipeline("SADD big " + " ".join(map(str, range(3_000))), "RPUSH list " + "x" * 20_000)
    calls = record_calls(servers)
    send(wires, ["HINCRBY a f 1", command])
    first, second = replies(wires)
    assert (1, replied, [2, 1, 1]) == (first, len(second), [len(call) for call in calls])


@pytest.mark.interpreted
def test_bug_in_one_command_fails_no_other(servers: RedisServers, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only its client learns that the outcome is unknown."""
    wires, leader = clients(servers, 2), servers.by_node[servers.nodes.lead()]
    monkeypatch.setattr(leader.env, "on_bug", lambda error: None)
    monkeypatch.setattr(leader.table.commands[b"SADD"], "run", lambda *_: 1 / 0)
    send(wires, ["HINCRBY a f 1", "SADD b m"])
    assert ["1", "UNCERTAIN"] == [str(each)[:9] for each in replies(wires)]


@pytest.mark.interpreted
def test_lack_of_memory_ends_the_sharing(servers: RedisServers, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other clients do not wait for the memory that one command needs."""
    wires, command = clients(servers, 2), servers.by_node[servers.nodes.lead()].table.commands[b"SADD"]

    def fail_once(*_: object) -> None:
        monkeypatch.undo()
        raise MemoryShort("the user has no memory left")

    monkeypatch.setattr(command, "run", fail_once)
    calls = record_calls(servers)
    send(wires, ["HINCRBY a f 1", "SADD b m"])
    assert ([1, 1], [["a", "b"], ["a"], ["b"]]) == (replies(wires), calls)


@pytest.mark.slow
@pytest.mark.parametrize("is_own_node", [True, False])
def test_key_in_flight_holds_up_only_its_own_writers(is_own_node: bool) -> None:
    """The node sets a key apart that it has sent itself. Otherwise the leader rejects the call without waiting."""
    servers = RedisServers(4, kind="pinned")
    nodes, leader = servers.nodes, servers.nodes.lead()
    (gateway,) = [node for node in nodes if node.engine.local(SHARD) is None]
    wires, (earlier,) = clients(servers, 4, gateway), clients(servers, 1, gateway if is_own_node else leader)
    for follower in {*nodes} - {leader, gateway}:
        nodes.cut(leader, follower)
    send([earlier], ["HINCRBY hot f 1"])
    calls, batches = record_calls(servers), servers.by_node[leader]._executor._scheduler.queues
    send(wires, [f"HINCRBY {key} f 1" for key in ("a", "hot", "b", "hot")])
    singly = [["a", "hot", "b", "hot"], ["a"], ["hot"], ["b"], ["hot"]]
    assert ([["a", "b"], ["hot", "hot"]] if is_own_node else singly) == calls
    committing = [key for queue in batches.values() for batch in queue.batches for key in batch.overlap.keys]
    assert [b"a", b"b", b"hot"] == sorted(committing)
    nodes.heal()
    assert [1, 1, 2, 1, 3] == replies([earlier, *wires])


@pytest.mark.slow
def test_combining_pauses_while_calls_keep_being_rejected(servers: RedisServers) -> None:
    """It resumes when enough writes have gone singly, so that only one in a hundred is sent twice."""
    wires, calls = clients(servers, COMBINED_MAX), record_calls(servers)

    def is_combined(last: str) -> bool:
        del calls[:]
        send(wires, ["SREM absent m"] * (COMBINED_MAX - 1) + [last])
        replies(wires)
        return len(calls[0]) > 1

    wires[0].call("RPUSH list" + f" {'x' * 20_000}" * 4)
    assert [True, True, True, False] == [is_combined("LPOP list") for _ in range(4)]
    rounds = next(count for count in range(1_000) if is_combined("SREM absent m"))
    assert DEBT_PER_RETURNED_WRITE - 10 < rounds <= DEBT_PER_RETURNED_WRITE


# --- Blocked clients --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_later_part_does_not_overtake_a_blocked_client(servers: RedisServers) -> None:
    """The push is committed with the blocked client's pop. The parts that the leader has left out go singly."""
    wires, waiter = clients(servers, 4), block(servers.connect(), "BLPOP q 0")
    calls = record_calls(servers)
    send(wires, ["HINCRBY a f 1", "RPUSH q x", "LPOP q", "HINCRBY b f 1"])
    assert ([1, 1, None, 1], [b"q", b"x"]) == (replies(wires), at_once(waiter))
    assert [["a", "q", "q", "b"], ["q"], ["q"], ["b"]] == calls
    assert_nothing_waits(servers)


@pytest.mark.slow
def test_push_of_a_rejected_call_still_reaches_the_blocked_client(servers: RedisServers) -> None:
    """The client that was woken in vain gets the element when the push comes again."""
    wires, waiter = clients(servers, 2), block(servers.connect(), "BLPOP q 0")
    wires[0].call("RPUSH list " + "x" * 20_000)
    send(wires, ["RPUSH q x", "LPOP list"])
    assert ([1, b"x" * 20_000], [b"q", b"x"]) == (replies(wires), at_once(waiter))


# --- Calls in doubt ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("changes_leader", [False, True])
@pytest.mark.parametrize("fault", ["lose_answers", "hold_calls"])
def test_call_in_doubt_applies_once(servers: RedisServers, fault: str, changes_leader: bool) -> None:
    """Its response is lost, or it arrives after its retry. A later command of a client waits for it."""
    wires, nodes = clients(servers, 3), servers.nodes
    setattr(nodes, fault, is_leader_call)
    send(wires, INCREMENTS)
    assert 1 == len(nodes.held or [call for call in nodes.calls if call.is_lost])
    setattr(nodes, fault, lambda call: False)
    wires[2].send("HGET c f")
    if changes_leader:
        nodes.make_leader(next(node for node in nodes if not node.leads()))
    assert [1, 2, 3, b"3"] == replies([*wires, wires[2]])
    for call in nodes.held:
        nodes.let_go(call)
    servers.tick()
    assert [b"1", b"2", b"3"] == values(servers)
    assert_nothing_is_held(servers)


@pytest.mark.slow
def test_retry_is_not_rejected_for_a_large_reply(servers: RedisServers) -> None:
    """Its parts cannot go singly, because the first attempt may still arrive."""
    wires, nodes = clients(servers, 2), servers.nodes
    wires[0].call("RPUSH list " + "x" * 20_000)
    nodes.hold_calls = is_leader_call
    send(wires, ["HINCRBY a f 1", "LPOP list"])
    nodes.hold_calls = lambda call: False
    assert [1, b"x" * 20_000] == replies(wires)


@pytest.mark.slow
@pytest.mark.parametrize("is_in_doubt", [False, True])
def test_first_client_may_hang_up_and_give_up(servers: RedisServers, is_in_doubt: bool) -> None:
    """The others get their replies. Its own command is dropped, unless the call is in doubt."""
    wires, nodes = clients(servers, 3), servers.nodes
    nodes.hold_calls, servers.silent_ticks_max = is_leader_call, 100
    send(wires, INCREMENTS)
    wires[0].close()
    for _ in range(50):
        servers.tick()
    assert wires[0].connection.client.has_given_up()
    nodes.hold_calls = lambda call: False
    nodes.held[0].answer(OutcomeUnknown("lost") if is_in_doubt else Unavailable("not now"))
    assert [2, 3] == replies(wires[1:])
    assert [b"1" if is_in_doubt else None, b"2", b"3"] == values(servers)
    assert_nothing_is_held(servers)


@pytest.mark.slow
def test_write_does_not_get_the_deadline_of_an_older_one() -> None:
    """Both wait for their node's session, and so leave together, but in different calls."""
    servers = RedisServers(kind="pinned")
    wires, nodes = [servers.connect(), servers.connect()], servers.nodes
    nodes.hold_calls = lambda call: call.kind == FORWARD.number
    send(wires[:1], INCREMENTS[:1])
    servers.tick()
    send(wires[1:], INCREMENTS[1:2])
    calls = record_calls(servers)
    nodes.let_go(nodes.held.pop())
    assert ([1, 2], [["a"], ["b"]]) == (replies(wires), calls)


@pytest.mark.slow
def test_all_clients_of_an_overdue_call_are_disconnected() -> None:
    """None gets a reply, and none of their later commands runs."""
    servers = RedisServers(kind="pinned", settings=RedisSection(deadline_ms=500))
    wires, nodes = clients(servers, 3), servers.nodes
    nodes.hold_calls = is_leader_call
    send(wires, INCREMENTS)
    wires[2].send("SET later 1")
    servers.until(lambda: all(wire.closed for wire in wires))
    assert ([[], [], []], None) == ([wire.unread for wire in wires], servers.connect().call("GET later"))


@pytest.mark.slow
def test_all_clients_of_a_call_that_stays_in_doubt_drop_their_later_commands(servers: RedisServers) -> None:
    """Those could otherwise take effect before the call."""
    wires, nodes = clients(servers, 3), servers.nodes
    nodes.hold_calls = is_leader_call
    send(wires, INCREMENTS)
    wires[2].send("SET later 1")
    nodes.run()
    nodes.held[0].answer(RaftCacheError("an internal error"))
    assert ["UNCERTAIN"] * 3 == [each[:9] for each in replies(wires)]
    assert servers.connect().call("GET later") is None
