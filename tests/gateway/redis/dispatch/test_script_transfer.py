"""Long scripts travel to the leader by their hash, and run once whatever the leader has cached."""

import pytest

from raftcache.gateway.redis.dispatch import script_transfer
from raftcache.gateway.redis.protocol.rpcs import LEADER_CALL
from raftcache.gateway.redis.state.script_cache import sha1_hex
from tests.framework.gateway.redis_servers import COUNT, RedisServers, SecuredServers, script
from tests.simulation.zoo import broken

LONG = script(COUNT + " --" + "x" * script_transfer.SHORT_BYTES_MAX, "n")
NAME = sha1_hex(LONG[1]).decode()


def sources_sent(servers: RedisServers) -> list[int]:
    """Returns how often each further leader call has carried the source."""
    counts = []
    servers.nodes.hold_calls = lambda call: (
        call.kind == LEADER_CALL.number and counts.append(call.payload.count(LONG[1]))
    )
    return counts


def evict(servers: RedisServers) -> None:
    servers.by_node[servers.nodes.lead()].dispatcher.scripts.cache.flush(0)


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
    assert (4, [1, 0, 1, 0]) == (wire.call(LONG), sent)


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
    assert ([1], [1, 0, 1], b"1") == (wire.replies(1), sent.copy(), wire.call("GET n"))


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


@pytest.mark.interpreted
def test_the_memory_of_sent_scripts_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A forgotten script is sent again."""
    monkeypatch.setattr(script_transfer, "SENT_MAX", 1)
    servers = RedisServers()
    wire, sent = servers.connect(), sources_sent(servers)
    other = script(COUNT + " " * 1000, "n")
    assert ([1, 2, 3], [1, 0, 1]) == ([wire.call(each) for each in (LONG, other, LONG)], sent)


def test_a_long_key_is_not_taken_for_a_script() -> None:
    """It would displace scripts from the leader's cache."""
    servers = RedisServers()
    wire, sent = servers.connect(), sources_sent(servers)
    assert ([1, 2], [1, 1]) == ([wire.call([b"RPUSH", LONG[1], b"x"]) for _ in range(2)], sent)
