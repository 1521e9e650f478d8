"""A subscriber that stays connected misses no message and no keyspace event, unless the PUBLISH has failed."""

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.errors import Unavailable
from raftcache.gateway.redis.rpcs import PUBLISH, REPORT_MISSED
from raftcache.gateway.redis.state.pubsub.missed_messages import CHANNEL_BYTES, CHANNELS_BYTES_MAX
from raftcache.gateway.redis.state.pubsub.subscriptions import PubSub
from raftcache.model.ids import CATALOG_SHARD
from raftcache.redis.protocol.packing import pack
from tests.framework.gateway.redis_servers import RedisServers, Wire, Words, script
from tests.framework.nodes.cluster import InProcessNode

IN_SCRIPT = script("redis.call('publish', 'c', 'm')")


def subscriber(servers: RedisServers, node: InProcessNode, command: str = "SUBSCRIBE c") -> Wire:
    wire = servers.connect(node)
    wire.call(command)
    return wire


def followers(servers: RedisServers) -> list[InProcessNode]:
    return [node for node in servers.nodes if not node.leads()]


def pubsub_of(servers: RedisServers, node: InProcessNode) -> PubSub:
    return servers.by_node[node].services.pubsub


def settle(servers: RedisServers, node: InProcessNode) -> None:
    """Waits until `node` has nothing left to report."""
    servers.until(lambda: not pubsub_of(servers, node)._missed._gaps)


@pytest.mark.parametrize(
    "commands",
    [
        ["PUBLISH c m"],
        *[
            pytest.param(each, marks=pytest.mark.slow)
            for each in ([IN_SCRIPT], ["MULTI", "SET k v", "PUBLISH c m", "EXEC"])
        ],
    ],
    ids=["client", "script", "transaction"],
)
def test_a_broken_link_disconnects_only_those_who_have_missed_a_message(commands: list[Words]) -> None:
    """The report takes the way through the third node."""
    servers = RedisServers()
    here, there = followers(servers)
    receivers = [subscriber(servers, there, command) for command in ("SUBSCRIBE c", "PSUBSCRIBE *")]
    others = [
        subscriber(servers, there, "SUBSCRIBE d"),
        subscriber(servers, there, "SSUBSCRIBE c"),
        subscriber(servers, here),
    ]
    servers.nodes.cut(here, there)
    assert "UNCERTAIN" not in str(servers.connect(here).pipeline(*commands))
    servers.until(lambda: all(each.closed for each in receivers))
    settle(servers, here)
    assert ([False] * 3, 1) == ([each.closed for each in others], len(others[2].unread))


@pytest.mark.slow
def test_a_late_report_spares_a_client_that_has_connected_since() -> None:
    """The report is repeated until it arrives."""
    servers = RedisServers()
    here, there = followers(servers)
    old = subscriber(servers, there)
    servers.nodes.cut(here, there)
    servers.nodes.hold_calls = lambda call: call.kind == REPORT_MISSED.number
    servers.connect(here).call("PUBLISH c m")
    for _ in range(30):
        servers.tick()
    new = subscriber(servers, there)
    servers.nodes.hold_calls = lambda call: False
    settle(servers, here)
    assert (True, False) == (old.closed, new.closed)


def test_a_repeated_report_includes_the_channels_missed_in_the_meantime() -> None:
    """A second message is lost while the first report is in flight, and that report then fails."""
    servers = RedisServers()
    nodes, (here, there) = servers.nodes, followers(servers)
    receivers = [subscriber(servers, there, f"SUBSCRIBE {channel}") for channel in "cd"]
    nodes.cut(here, there)
    nodes.hold_calls = lambda call: call.kind == REPORT_MISSED.number
    servers.connect(here).call("PUBLISH c m")
    servers.until(lambda: bool(nodes.held))
    servers.connect(here).call("PUBLISH d m")
    (report,), nodes.hold_calls = nodes.held, lambda call: False
    report.answer(Unavailable("the link is broken"))
    settle(servers, here)
    assert [True, True] == [each.closed for each in receivers]


@pytest.mark.slow
def test_reports_to_a_dead_node_end_with_its_lease() -> None:
    """The PUBLISH does not wait for them."""
    servers = RedisServers()
    here, there = followers(servers)
    subscriber(servers, there)
    there.crash()
    servers.drop_timers(there)
    assert (0, True) == (servers.connect(here).call("PUBLISH c m"), bool(pubsub_of(servers, here)._missed._gaps))
    settle(servers, here)


@pytest.mark.slow
def test_publish_fails_on_a_node_that_is_cut_off() -> None:
    """That node can neither deliver the message nor report its loss."""
    servers = RedisServers()
    here, there = followers(servers)
    subscriber(servers, there)
    servers.nodes.isolate(here)
    assert "UNCERTAIN" in str(servers.connect(here).call("PUBLISH c m"))


@pytest.mark.slow
def test_a_scripts_message_that_times_out_disconnects_its_subscribers() -> None:
    """A client's message does not, because the client gets an error."""
    servers = RedisServers()
    here, there = followers(servers)
    receiver, wire = subscriber(servers, there), servers.connect(here)
    servers.nodes.hold_calls = lambda call: call.kind == PUBLISH.number and call.target == there.node
    assert "UNCERTAIN" in str(wire.call("PUBLISH c m"))
    settle(servers, here)
    assert not receiver.closed
    wire.call(IN_SCRIPT)
    servers.until(lambda: receiver.closed)


@pytest.mark.parametrize("channels", [1, pytest.param(CHANNELS_BYTES_MAX // CHANNEL_BYTES, marks=pytest.mark.slow)])
def test_a_scripts_message_that_is_dropped_disconnects_its_subscribers(channels: int) -> None:
    """If too many channels are affected to remember them, that includes the subscribers of other channels."""
    servers = RedisServers(limits=LimitsSection(in_flight_bytes_max=4 << 20))
    here, there = followers(servers)
    receivers = [subscriber(servers, node, "SUBSCRIBE 0") for node in (here, there)]
    other = subscriber(servers, there, "SUBSCRIBE other")
    servers.nodes.hold_calls = lambda call: call.kind == PUBLISH.number
    pubsub_of(servers, here).publish_in_background(1, [pack([b"", b"large", bytes(1 << 20)])])
    pubsub_of(servers, here).publish_in_background(1, [pack([b"", b"%d" % each, b"m"]) for each in range(channels)])
    settle(servers, here)
    assert [True, True, channels > 1] == [each.closed for each in (*receivers, other)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pinned", "sharded"])
@pytest.mark.parametrize("flush", ["PING", "FLUSHDB", "FLUSHALL"])
def test_keyspace_events_cross_a_broken_link(flush: str, kind: str) -> None:
    """The subscriber's node lags behind its leader, even while the database is flushed, and then catches up."""
    servers = RedisServers(kind=kind)
    leader = servers.nodes.lead()
    there = next(node for node in followers(servers) if node is not servers.nodes.lead(CATALOG_SHARD))
    wire = servers.connect(leader)
    wire.call("CONFIG SET notify-keyspace-events E$")
    receiver = subscriber(servers, there, "SUBSCRIBE __keyevent@0__:set")
    servers.nodes.cut(leader, there)
    wire.pipeline("SET a v", flush, "SET b v")
    servers.nodes.heal()
    servers.until(lambda: receiver.closed or b"b" in [message[-1] for message in receiver.unread])
    assert ([b"a", b"b"], False) == (sorted(message[-1] for message in receiver.unread), receiver.closed)
