"""A database's share of the log counts what its commands expand to, and the time that they take."""

from dataclasses import replace

import pytest

from raftcache.statemachine.operations import Append
from tests.framework.eviction.cache import CACHE, Cache
from tests.framework.gateway.payloads import list_of_large_elements
from tests.framework.gateway.redis_servers import LIMITS, RedisServers, Wire, Words
from tests.framework.nodes.cluster import InProcessCluster
from tests.framework.nodes.replica_state import make_cold

LARGE = bytes(900_000)
BUSY_TICKS = 4
PAUSE_TICKS = 2 * BUSY_TICKS + 1


class Neighbours:
    """One node with a heavy client, whose database has a large string, and a quiet client of another database."""

    def __init__(self) -> None:
        limits = replace(LIMITS, transaction_bytes_max=2 << 20)
        self.servers = RedisServers(1, kind="pinned", limits=limits, sync_inline_below_us=-1)
        self.node = self.servers.nodes[1]
        self.heavy, self.sibling, self.quiet = (self.servers.connect(self.node) for _ in range(3))
        self.heavy.call("HSET h f 0")
        self.heavy.call([b"SET", b"large", LARGE])
        self.quiet.pipeline("SELECT 1", "SET n 0")

    def send_with_slow_log(self, command: Words) -> None:
        """Sends a command of the heavy client, whose first log entry takes `BUSY_TICKS` to sync."""
        self.node.scheduler.hold = True
        self.heavy.send(command)
        self.servers.nodes.run()
        self.servers.nodes.tick(BUSY_TICKS)
        self.node.scheduler.hold = False
        self.servers.nodes.run()

    def ticks_for(self, wire: Wire, *commands: Words) -> int:
        """Returns how many ticks pass until the commands, or else the one that was sent earlier, have succeeded."""
        timers = self.node.server.env.timers
        began = timers.now
        replies = wire.pipeline(*commands) if commands else wire.replies(1)
        assert not any(isinstance(reply, str) for reply in replies), replies
        return timers.now - began


@pytest.mark.parametrize("command", ["COPY large copy REPLACE", "APPEND large x"])
def test_a_small_command_with_a_large_effect_is_followed_by_a_pause(command: str) -> None:
    """The next one waits twice as long as the first has occupied the log, and the other database does not wait."""
    scene = Neighbours()
    scene.send_with_slow_log(command)
    assert 0 == scene.ticks_for(scene.heavy)
    scene.heavy.send(command)
    assert (0, PAUSE_TICKS) == (scene.ticks_for(scene.quiet, "INCR n"), scene.ticks_for(scene.heavy))


@pytest.mark.slow
def test_the_parts_of_a_compressed_payload_count() -> None:
    """The small writes of the same database pass the part that waits."""
    scene = Neighbours()
    scene.send_with_slow_log([b"RESTORE", b"list", b"0", list_of_large_elements(4, len(LARGE))])
    assert (0, PAUSE_TICKS) == (scene.ticks_for(scene.sibling, "INCR n"), scene.ticks_for(scene.heavy))


@pytest.mark.slow
def test_a_pause_keeps_the_order_of_writes() -> None:
    """A small write continues during the pause, but not if it is behind a large one."""
    scene = Neighbours()
    scene.send_with_slow_log([b"SET", b"large", LARGE])
    assert 0 == scene.ticks_for(scene.sibling, "INCR n")
    scene.heavy.send([b"SET", b"k", LARGE])
    scene.servers.nodes.run()
    assert PAUSE_TICKS == scene.ticks_for(scene.sibling, "SET k small")
    assert b"small" == scene.sibling.call("GET k")


@pytest.mark.slow
def test_there_is_no_pause_beside_an_idle_database() -> None:
    """The other database has not written for over a second."""
    scene = Neighbours()
    scene.heavy.call("INCR n")
    scene.servers.nodes.tick(12)
    scene.send_with_slow_log("APPEND large x")
    assert 0 == scene.ticks_for(scene.heavy) + scene.ticks_for(scene.heavy, "APPEND large x")


@pytest.mark.slow
def test_a_small_write_passes_many_expanding_ones() -> None:
    """By the size of their requests, all of them would fit into the share."""
    scene = Neighbours()
    scene.heavy.call("APPEND large x")
    scene.node.scheduler.hold = True
    heavy = [scene.servers.connect(scene.node) for _ in range(20)]
    for wire in [*heavy, scene.quiet]:
        wire.send("APPEND large x")
        scene.servers.nodes.run()
    scene.node.scheduler.hold = False
    while not scene.quiet.unread:
        assert scene.node.scheduler.step()
    assert sum(bool(wire.unread) for wire in heavy) <= 2
    assert [len(LARGE) + 21] == heavy[-1].replies(1)


def test_looking_for_cold_pages_is_not_an_expansion() -> None:
    """One step probes the pages of 64 commands and then completes only the first, which must not be charged for all."""
    nodes = InProcessCluster(1)
    node, _ = nodes[1], Cache(nodes, "none")
    make_cold(nodes)
    nodes.put(node, b"neighbour")
    for number in range(200):
        nodes.ask(node, Append(b"%d" % number, b"x", namespace=CACHE), run=False)
    shares, expanded = node.replica().writes._postponed._shares, set()
    while node.scheduler.step():
        expanded |= {share._expanded_bytes for share in shares.values()}
    assert {0} == expanded


def test_a_pause_ends_with_the_term() -> None:
    """The write that waits for it is due immediately, although the shares were emptied."""
    scene = Neighbours()
    scene.send_with_slow_log("APPEND large x")
    assert 0 == scene.ticks_for(scene.heavy)
    scene.heavy.send("APPEND large x")
    scene.servers.nodes.run()
    postponed = scene.node.replica().writes._postponed
    assert (1, False) == (len(postponed.writes), postponed.is_due())
    postponed.forget_proposals()
    assert postponed.is_due()
