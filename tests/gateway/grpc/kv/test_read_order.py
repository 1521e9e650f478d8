"""The reads of a pipeline see a slot's states in order, whichever replicas serve them and whatever they wait for."""

from unittest.mock import patch

import pytest

from raftcache.gateway.grpc.kv.sequencer import SlotSequencer
from raftcache.shard.request import Reply, Request
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Get, Put, TtlKind
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode
from tests.framework.nodes.replica_state import make_cold

KEY, OTHER = b"k", b"{k}other"


class Pipeline:
    """Sends gets of one slot through a sequencer, and collects their final replies."""

    def __init__(self, node: InProcessNode) -> None:
        self._node, self._sequencer = node, SlotSequencer(list)
        self.replies: list[Reply | None] = []

    def get(self, *keys: bytes) -> None:
        for key in keys:
            self._sequencer.admit(Request(len(self.replies), Get(key), slot_of(key), 1 << 60))
            self.replies.append(None)
        self.deliver([])

    def deliver(self, replies: list[Reply]) -> None:
        for reply in replies:
            if self._sequencer.on_reply(slot_of(KEY), reply):
                self.replies[reply.token] = reply
        if ready := self._sequencer.take_ready():
            self._node.server.submit(ready, self)

    def values(self) -> list[bytes]:
        return [reply.result.entry.value for reply in self.replies]


@pytest.fixture
def nodes() -> InProcessCluster:
    """A cluster that node 1 leads, in which both keys have the value "old"."""
    nodes = InProcessCluster()
    nodes.make_leader(nodes[1])
    for key in (KEY, OTHER):
        nodes.put(nodes[1], key, b"old")
    return nodes


@pytest.mark.slow
@pytest.mark.parametrize("waits_for", ["its page", "an entry"])
def test_a_forwarded_read_does_not_overtake_one_that_waits_at_the_follower(
    nodes: InProcessCluster, waits_for: str
) -> None:
    """The follower stops accepting reads between the two."""
    follower = nodes[2]
    pipeline = Pipeline(follower)
    make_cold(nodes)
    with follower.page_cache.hanging():
        if waits_for == "an entry":
            nodes.put(nodes[1], OTHER)
        pipeline.get(KEY)
        nodes.run()
        follower.forward_all_reads()
        pipeline.get(KEY)
        nodes.run()
        nodes.put(nodes[1], KEY, b"new")
        nodes.tick(3)
        follower.page_cache.pages_max = 0
    nodes.run()
    assert b"new" == pipeline.values()[1]


def test_a_read_at_the_follower_does_not_overtake_a_forwarded_one(nodes: InProcessCluster) -> None:
    """The follower begins to serve reads again while the first one is on its way."""
    follower, calls = nodes[2], []
    pipeline = Pipeline(follower)
    follower.forward_all_reads()
    with patch.object(nodes, "call", calls.append):
        pipeline.get(KEY)
        follower.replica().reads.rounds._backoff_until_ns = 0
        pipeline.get(KEY)
        nodes.run()
    nodes.put(nodes[1], KEY, b"new")
    for call in calls:
        nodes.call(call)
    nodes.run()
    assert [b"new", b"new"] == pipeline.values()


@pytest.mark.slow
@pytest.mark.parametrize("node", [1, 2], ids=["leader", "follower"])
@pytest.mark.parametrize(("kind", "ttl_ms"), [(TtlKind.FIXED, 40), (TtlKind.SLIDING, 60)])
def test_no_read_overtakes_one_that_needs_an_entry(
    nodes: InProcessCluster, node: int, kind: TtlKind, ttl_ms: int
) -> None:
    """The entry makes an expiry final, or renews a sliding TTL."""
    written = nodes.ask(nodes[1], Put(KEY, b"v", ttl_ms=ttl_ms, ttl_kind=kind)).replies[0]
    for each in nodes:
        each.clock.advance_ms(50)
    pipeline = Pipeline(nodes[node])
    pipeline.get(KEY, OTHER)
    nodes.until(lambda: all(pipeline.replies), "the reads")
    assert written.index < pipeline.replies[0].index <= pipeline.replies[1].index


@pytest.mark.parametrize("node", [1, 2], ids=["local", "forwarded"])
def test_a_repeated_read_renews_no_ttl_and_counts_no_hit(nodes: InProcessCluster, node: int) -> None:
    """The second key becomes due between the two attempts. Among many sliding keys, some always do."""
    for key, ttl_ms in ((KEY, 200), (OTHER, 600)):
        nodes.ask(nodes[1], Put(key, b"v", ttl_ms=ttl_ms, ttl_kind=TtlKind.SLIDING))
    nodes[2].forward_all_reads()
    nodes[1].clock.advance_ms(50)
    pipeline, replies = Pipeline(nodes[node]), []
    pipeline.get(KEY)
    pipeline.get(OTHER)
    with patch.object(pipeline, "deliver", replies.extend):
        nodes.run()
    nodes[1].clock.advance_ms(20)
    pipeline.deliver(replies)
    nodes.run()
    assert [200, 530] == [reply.result.entry.ttl_ms for reply in pipeline.replies]
    assert (2, 0) == nodes[1].server.env.activity.lookups()[0]
