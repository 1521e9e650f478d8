"""The Redis server of a node that is removed from its cluster while it serves clients."""

from dataclasses import replace

import pytest

from raftcache.catalog.metadata import without_node
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.shard.watch.watcher import WatchEvents, WatchFilter
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.cluster import InProcessNode, administer, join
from tests.framework.nodes.watch_stream import Stream


@pytest.fixture
def servers() -> RedisServers:
    """One node with all replicas, and a second one without any."""
    servers = RedisServers(1)
    extra = servers.nodes.add()
    servers.attach(extra)
    join(servers.nodes, extra, servers.nodes[1])
    return servers


def hear_of_removal(node: InProcessNode) -> None:
    """Makes the node adopt cluster metadata without itself, as it may between any two of its callbacks."""
    directory = node.engine.metadata
    node.engine.topology.metadata_cache.adopt(replace(without_node(directory, node.node), epoch=directory.epoch + 1))


def test_a_keyspace_event_after_the_removal_ends_only_the_subscriber(servers: RedisServers) -> None:
    """The subscriber is disconnected, so that it goes to a node that has events for it."""
    member, extra = servers.nodes
    subscriber, writer = servers.connect(extra), servers.connect(member)
    writer.call("CONFIG SET notify-keyspace-events AKE")
    subscriber.call("PSUBSCRIBE __key*")
    writer.call("SET before v")
    subscriber.replies(2)
    hear_of_removal(extra)
    writer.call("SET after v")
    servers.until(lambda: subscriber.closed)


def test_a_removed_node_closes_connections_instead_of_failing_their_commands(servers: RedisServers) -> None:
    """Clients reconnect through their load balancer, whereas after an error reply they would stay with this node."""
    member, extra = servers.nodes
    old = servers.connect(extra)
    old.call("SET key before")
    hear_of_removal(extra)
    new = servers.connect(extra)
    for client in (old, new):
        client.send("SET key after")
    servers.until(lambda: old.closed and new.closed)
    assert b"before" == servers.connect(member).call("GET key")


def test_watchers_of_a_removed_node_are_told_to_go_elsewhere(servers: RedisServers) -> None:
    """The error may be retried, and comes with the position to resume from."""
    member, extra = servers.nodes
    stream = Stream(extra).watch(prefix=b"k")
    administer(servers.nodes, member.administration.node_remove(extra.node))
    servers.until(lambda: stream.last.ended)
    last = stream.last
    assert (Unavailable.reason, True, True) == (last.error.reason, "removed" in last.error.message, bool(last.position))


def test_a_change_of_namespaces_gets_a_response_after_the_removal(servers: RedisServers) -> None:
    """Otherwise the Redis server would wait for that response for ever, also after the node has joined again."""
    member, extra = servers.nodes
    servers.nodes.isolate(extra)
    administer(servers.nodes, member.administration.node_remove(extra.node))
    servers.nodes.heal()
    responses: list[RaftCacheError | None] = []
    servers.by_node[extra].services.databases.catalog.update(lambda listed: listed, responses.append)
    servers.until(lambda: bool(responses))
    assert extra.engine.registry.removed


class BrokenSink:
    """A `WatchSink` of which one method raises."""

    def __init__(self, broken: str) -> None:
        self.broken = broken
        self.calls: list[str] = []

    def _called(self, name: str) -> None:
        self.calls.append(name)
        if name == self.broken:
            raise Unavailable(f"{name} is broken")

    def accepts_events(self) -> bool:
        self._called("accepts_events")
        return True

    def created(self, position: str) -> None:
        self._called("created")

    def changed(self, events: WatchEvents, position: str) -> None:
        self._called("changed")

    def progressed(self, position: str) -> None:
        self._called("progressed")

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        self.position = position
        self._called("ended")


@pytest.mark.slow
@pytest.mark.parametrize("broken", ["accepts_events", "created", "changed", "progressed", "ended"])
def test_an_error_in_a_sink_ends_only_its_own_watcher(servers: RedisServers, broken: str) -> None:
    """It is reported as a bug, and the node and the other watchers go on."""
    nodes, sink = servers.nodes, BrokenSink(broken)
    watches, other = nodes[1].engine.core.watches, Stream(nodes[1]).watch(prefix=b"k")
    watcher = watches.open(WatchFilter(b"", None), sink, progress_ms=100)
    nodes.tick()
    nodes.put(nodes[1], b"k")
    nodes.tick(3)
    if broken == "ended":
        watches.end(watcher)
    assert (True, "ended") == (watcher.ended, sink.calls[-1])
    assert 1 == len(nodes[1].observer.of("replies_lost"))
    assert [b"k"] == [event.key for event in other.events()]
    assert not sink.position or broken == "ended", "a position would pass over what the sink has missed"
