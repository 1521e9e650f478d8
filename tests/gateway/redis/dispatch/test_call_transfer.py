"""Large calls travel to the leader in pieces, and long scripts by their hash. They run once whatever is lost."""

from dataclasses import replace

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.gateway.redis.dispatch import call_transfer
from raftcache.gateway.redis.rpcs import FETCH_COMMANDS, LEADER_CALL
from raftcache.redis.scripting.script_cache import sha1_hex
from tests.framework.gateway.redis_servers import COUNT, RedisServers, SecuredServers, assert_nothing_is_held, script
from tests.framework.nodes.cluster import RecordedRpc
from tests.simulation.zoo import broken

LONG = script(COUNT + " --" + "x" * call_transfer.SHORT_BYTES_MAX, "n")
NAME = sha1_hex(LONG[1]).decode()


def sources_sent(servers: RedisServers) -> list[int]:
    """Returns for each further leader call how often the leader has fetched its commands. None carries the source."""
    counts = []

    def count(call: RecordedRpc) -> bool:
        assert LONG[1] not in call.payload
        if call.kind == LEADER_CALL.number:
            counts.append(0)
        elif call.kind == FETCH_COMMANDS.number:
            counts[-1] += 1
        return False

    servers.nodes.hold_calls = count
    return counts


def evict(servers: RedisServers) -> None:
    servers.by_node[servers.nodes.lead()].dispatcher.transfer.scripts.flush(0)


@pytest.mark.slow
def test_each_leader_gets_a_source_once() -> None:
    """That holds for EVAL and EVALSHA, in a transaction and in a pipeline."""
    servers = RedisServers()
    wire, sent = servers.connect(), sources_sent(servers)
    assert [1, 2] == wire.pipeline("MULTI", LONG, f"EVALSHA {NAME} 1 n", "EXEC")[-1]
    assert ([3, 4], 1) == (wire.pipeline(f"EVALSHA {NAME} 1 n", LONG), sum(sent))
    servers.nodes.lead().crash()
    assert (5, 6, True) == (wire.call(LONG), wire.call(LONG), sum(sent) <= 2)


def test_a_leader_that_has_lost_a_source_gets_it_again() -> None:
    """The command before the script runs once."""
    servers = RedisServers()
    wire, sent = servers.connect(), sources_sent(servers)
    wire.call(LONG)
    evict(servers)
    assert [2, 3] == wire.pipeline("MULTI", "INCR n", LONG, "EXEC")[-1]
    assert (4, [1, 1, 0]) == (wire.call(LONG), sent)


@pytest.mark.interpreted
def test_a_script_that_fails_for_a_lost_source_is_caught() -> None:
    """The test above fails for a build whose leader takes a hash for an EVALSHA."""
    with broken("lost_script_fails_alone"), pytest.raises(AssertionError, match="NOSCRIPT"):
        test_a_leader_that_has_lost_a_source_gets_it_again()


def test_a_retry_that_lacks_its_source_counts_once() -> None:
    """The first attempt has committed, and its response was lost."""
    servers = RedisServers()
    wire, sent = servers.connect(), sources_sent(servers)
    servers.nodes.lose_answers = lambda call: call.kind == LEADER_CALL.number and len(sent) == 1
    wire.send(LONG)
    servers.nodes.run()
    evict(servers)
    assert ([1], [1, 1], b"1") == (wire.replies(1), sent.copy(), wire.call("GET n"))


@pytest.mark.slow
@pytest.mark.parametrize("at_leader", [False, True])
def test_a_queued_script_outlives_a_flush(at_leader: bool) -> None:
    """No node has its source in the cache at EXEC."""
    servers = RedisServers()
    wire = servers.connect(servers.nodes.lead() if at_leader else None)
    wire.pipeline(LONG, "MULTI", f"EVALSHA {NAME} 1 n")
    servers.connect().call("SCRIPT FLUSH")
    assert [2] == wire.call("EXEC")


def test_each_user_sends_its_own_source() -> None:
    """The leader caches a source only for the user who has sent it."""
    servers = SecuredServers(3)
    ada, bob, sent = servers.signed_in("ada", "admin"), servers.signed_in("bob", "admin"), sources_sent(servers)
    ada.call(LONG)
    at_leader = servers.connect(servers.nodes.lead())
    assert [0] == at_leader.pipeline([b"AUTH", servers.auth.tokens["bob"]], f"SCRIPT EXISTS {NAME}")[-1]
    assert (2, 3, [1, 1, 0]) == (bob.call(LONG), ada.call(LONG), sent)


def test_a_long_key_is_not_taken_for_a_script() -> None:
    """It would displace scripts from the leader's cache."""
    servers = RedisServers()
    assert 1 == servers.connect().call([b"RPUSH", LONG[1], b"x"])
    assert [0] == servers.connect(servers.nodes.lead()).call(f"SCRIPT EXISTS {NAME}")


@pytest.mark.slow
@pytest.mark.parametrize("at_leader", [False, True])
def test_a_transaction_pays_for_a_source_once(at_leader: bool) -> None:
    """The sources of all its EVALSHAs together would be ten times the limit. The cache loses it after each piece."""
    servers = RedisServers(limits=LimitsSection(redis_call_bytes_max=30_000, step_records=4))
    wire = servers.connect(servers.nodes.lead() if at_leader else None)
    name = wire.call([b"SCRIPT", b"LOAD", LONG[1] + b" " * 10_000]).decode()
    if not at_leader:
        evict(servers)
        servers.nodes.hold_calls = lambda call: call.kind == FETCH_COMMANDS.number and bool(evict(servers))
    assert list(range(1, 31)) == wire.pipeline("MULTI", *[f"EVALSHA {name} 1 n"] * 30, "EXEC")[-1]


@pytest.mark.slow
@pytest.mark.parametrize("lost", range(1, 4))
def test_a_large_call_whose_piece_is_lost_runs_once(lost: int) -> None:
    """Its commands arrive whole and in order, although the pieces end in the middle of them."""
    servers, fetches = RedisServers(limits=LimitsSection(step_records=1)), []
    wire, elements = servers.connect(), [b"%d" % number for number in range(30)]

    def is_lost(call: RecordedRpc) -> bool:
        fetches.extend([call] * (call.kind == FETCH_COMMANDS.number))
        return call.kind == FETCH_COMMANDS.number and len(fetches) == lost

    servers.nodes.lose_answers = is_lost
    pushes = [[b"RPUSH", b"list", *elements[:20]], [b"RPUSH", b"list", *elements[20:]]]
    assert [20, 30] == wire.pipeline("MULTI", *pushes, "EXEC")[-1]
    assert (elements, True) == (wire.call("LRANGE list 0 -1"), len(fetches) > lost + 2)
    assert_nothing_is_held(servers)


def test_a_piece_that_is_asked_for_twice_is_not_skipped() -> None:
    """The leader misses the response to the first request."""
    servers = RedisServers(limits=LimitsSection(step_records=1))
    wire, elements = servers.connect(), [b"%d" % number for number in range(30)]
    transfer = next(each for node, each in servers.by_node.items() if not node.leads()).dispatcher.transfer
    servers.nodes.hold_calls = lambda call: call.kind == FETCH_COMMANDS.number
    wire.send([b"RPUSH", b"list", *elements])
    servers.until(lambda: bool(servers.nodes.held))
    transfer._next_piece((*transfer._outgoing, 0))
    servers.nodes.hold_calls = lambda call: False
    servers.nodes.let_go(servers.nodes.held.pop())
    assert ([30], elements) == (wire.replies(1), wire.call("LRANGE list 0 -1"))


def test_a_leader_fetches_no_more_than_its_own_limit() -> None:
    """The client's node has a higher limit. The call itself would read and change almost nothing."""
    servers = RedisServers(limits=LimitsSection(step_records=4))
    wire, leader = servers.connect(), servers.by_node[servers.nodes.lead()].env
    leader.limits = replace(servers.limits, redis_call_bytes_max=20_000)
    assert 1 == wire.call([b"SADD", b"set", *[bytes(952)] * 19])
    assert "limits.redis_call_bytes_max allows 20000" in wire.call([b"SADD", b"other", *[bytes(952)] * 40])
    assert 0 == wire.call("EXISTS other")
