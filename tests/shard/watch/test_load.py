"""Watchers on a busy node, and watchers that try to keep it busy."""

import pytest

from raftcache.shard.request import Request
from raftcache.shard.watch import hub
from raftcache.shard.watch.watcher import WatchFilter
from raftcache.statemachine.model.slots import SHARD_WIDE, SLOT_COUNT
from raftcache.statemachine.model.watch_position import WatchPosition
from raftcache.statemachine.operations import PutMany
from raftcache.v1.watch_pb2 import WatchCreate
from tests.framework.nodes.cluster import SHARD, TIMEOUT_NS, InProcessCluster, InProcessNode, PendingRequest
from tests.framework.nodes.watch_cluster import LEADER, WITHOUT_REPLICA, cluster, put_many, resumed, watching


def submit_puts(node: InProcessNode, count: int) -> None:
    puts = PutMany([b"k%d" % number for number in range(count)], [b""] * count)
    request = Request(None, puts, SHARD_WIDE, node.clock.monotonic_ns() + TIMEOUT_NS, shard=SHARD)
    node.engine.submit([request], PendingRequest(request))


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_watcher_keeps_up_with_batches_of_other_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """A watcher does not fall behind while large batches of other keys are applied."""
    monkeypatch.setattr(hub, "COST_PER_TURN", 256)
    nodes = InProcessCluster(1, watch_history_bytes=2 << 20)
    node = nodes.lead()
    stream = watching(node, key=b"quiet")
    for _ in range(8):
        revision = node.replica().machine.revision
        submit_puts(node, 3000)
        while node.replica().machine.revision == revision:
            assert node.scheduler.step()
    nodes.put(node, b"quiet")
    assert ("", [b"quiet"]) == (stream.last.error.reason, stream.keys())


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_batch_reaches_another_node_in_one_round_trip(monkeypatch: pytest.MonkeyPatch) -> None:
    """The changes of a whole batch reach watchers on another node in one round trip."""
    nodes = cluster()
    stream = watching(nodes[WITHOUT_REPLICA])
    exchange = nodes[WITHOUT_REPLICA].engine.core.watches.fetcher
    asked, ask = set(), exchange._request_piece
    monkeypatch.setattr(exchange, "_request_piece", lambda fetch: asked.add(fetch.after) or ask(fetch))
    submit_puts(nodes[LEADER], 1500)
    assert (1500, {1500}) == (len(stream.keys()), asked)


@pytest.mark.slow
@pytest.mark.interpreted
def test_many_ranges_are_compared_over_several_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Matching many watched ranges against many changes is spread over several event-loop iterations."""
    node = InProcessCluster(1).lead()
    stream = watching(node, key=b"quiet")
    for number in range(1, 200):
        stream.watch(number, lo=b"x%d" % number)
    compared = []
    monkeypatch.setattr(WatchFilter, "matches", lambda *_: compared.append(1))
    submit_puts(node, 300)
    while node.scheduler.step():
        assert len(compared) < 10_000
        compared.clear()


def test_a_position_of_thousands_of_spans_is_refused() -> None:
    """A watch position with thousands of slot ranges is refused with INVALID_REQUEST."""
    position = WatchPosition(77, [(slot, slot + 1, 0) for slot in range(SLOT_COUNT)]).encode()
    assert "INVALID_REQUEST" == watching(InProcessCluster(1).lead(), position=position).last.error.reason


def test_watchers_that_are_cancelled_at_once_leave_nothing() -> None:
    """Watchers that are cancelled before they are confirmed leave nothing in the shard's feed."""
    node = InProcessCluster(1).lead()
    stream = watching(node)
    for _ in range(10):
        stream.ask(1, create=WatchCreate())
        stream.ask(1, cancel=True)
    assert not node.engine.core.watches._feeds[SHARD].unconfirmed


@pytest.mark.slow
@pytest.mark.parametrize("at", [LEADER, WITHOUT_REPLICA])
def test_a_watcher_that_fell_behind_is_compacted_once(at: int) -> None:
    """The position in a COMPACTED error is the shard's newest, so resuming there succeeds."""
    nodes = cluster(watch_history_bytes=200_000)
    stream = watching(nodes[at])
    put_many(nodes, 20, 50_000)
    assert "COMPACTED" == stream.last.error.reason
    assert put_many(nodes, 1, 1) == resumed(nodes[at], stream).keys()
