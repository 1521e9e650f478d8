"""Watchers and waits for a lock while their shard is split."""

import pytest

from raftcache.catalog.metadata import with_setting
from raftcache.shard.routing.forwarding import decode_requests
from raftcache.shard.rpc.messages import FETCH_HISTORY, FORWARD, PULL_METADATA, PUSH_METADATA, SHARD_CLOSED
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Lock, ObserveLock, RevokeLease
from tests.framework.nodes.cluster import SHARD, InProcessNode, join
from tests.framework.nodes.split_cluster import HIGH_KEY, LOW_KEY, LOWER, UPPER, SplitCluster
from tests.framework.nodes.watch_cluster import resumed, watching
from tests.framework.nodes.watch_stream import Stream

FOLLOWER, LEADER, WITHOUT_REPLICA = 1, 2, 4
everywhere = pytest.mark.parametrize("at", [FOLLOWER, WITHOUT_REPLICA])


def set_setting(nodes: SplitCluster, name: str, value: str) -> None:
    nodes[1].engine.topology.replicated_metadata.update(
        lambda metadata: with_setting(metadata, name, value), lambda _: None
    )
    nodes.run()


def cluster(**settings: object) -> SplitCluster:
    """Returns a cluster whose fourth node gets no replica, not even by a split."""
    nodes = SplitCluster(**settings)
    set_setting(nodes, "balance", "off")
    join(nodes, nodes.add(), nodes[1])
    nodes.tick(3)
    return nodes


def write(nodes: SplitCluster, *values: bytes) -> None:
    """Puts each value under a key of each half of the slots."""
    for value in values:
        for key in (LOW_KEY, HIGH_KEY):
            nodes.put(nodes[LEADER], key, value)


def seen(stream: Stream) -> list[bytes]:
    """Returns the values of the stream's events, which must be the same for both keys, after checking for errors."""
    stream.node.nodes.tick(3)
    assert "" == stream.last.error.message
    low, high = ([each.entry.value for each in stream.events() if each.key == key] for key in (LOW_KEY, HIGH_KEY))
    assert low == high
    return low


def test_running_watchers_go_on() -> None:
    """Watchers of all keys and of one key get each event once across two splits, on every kind of node."""
    nodes = cluster()
    streams = [(watching(node), watching(node, key=HIGH_KEY)) for node in nodes]
    write(nodes, b"1")
    nodes.split()
    write(nodes, b"2")
    nodes.split(UPPER, slot_of(HIGH_KEY))
    write(nodes, b"3")
    set_setting(nodes, "split.retention", "1s")
    nodes.until(lambda: not any(node.engine.local(UPPER) for node in nodes), "the parents to be deleted")
    write(nodes, b"4")
    assert nodes[WITHOUT_REPLICA].engine.local(LOWER) is None
    for of_all, of_one in streams:
        assert [b"1", b"2", b"3", b"4"] == seen(of_all)
        assert [HIGH_KEY] * 4 == of_one.keys()
        of_all.handler.cancel()
        of_one.handler.cancel()
    assert [({}, 0)] * 4 == [
        (node.engine.core.watches._feeds, node.engine.core.watches.cursors.total) for node in nodes
    ]


@pytest.mark.slow
def test_position_is_valid_two_splits_later_until_the_parent_is_removed() -> None:
    """A watcher resumes from the histories of the grandparent and the parent. Once they are gone, it is `Compacted` only
    if it has missed a change of theirs.
    """
    nodes = cluster()
    write(nodes, b"0")
    oldest = watching(nodes[LEADER]).last.position
    write(nodes, b"1")
    nodes.split()
    write(nodes, b"2")
    newest = watching(nodes[LEADER]).last.position
    nodes.split(UPPER, slot_of(HIGH_KEY))
    write(nodes, b"3")
    for node in nodes:
        assert [b"1", b"2", b"3"] == seen(watching(node, position=oldest))
    set_setting(nodes, "split.retention", "1s")
    nodes.until(lambda: not any(node.engine.local(UPPER) for node in nodes), "the parents to be deleted")
    for node in (nodes[FOLLOWER], nodes[WITHOUT_REPLICA]):
        assert [b"3"] == seen(watching(node, position=newest))
        assert "COMPACTED" == watching(node, position=oldest).last.error.reason


@pytest.mark.slow
@everywhere
def test_slow_watcher_catches_up_from_the_parent(at: int) -> None:
    """A watcher that is paused during the split gets the rest of the parent's changes before those of the children."""
    nodes = cluster()
    stream, values = watching(nodes[at]), [b"%d" % number * 100_000 for number in range(4)]
    write(nodes, *values)
    assert all(watcher.paused for watcher in nodes[at].engine.core.watches.watchers)
    nodes.split()
    write(nodes, b"new")
    stream.read()
    assert [*values, b"new"] == seen(stream)


@pytest.mark.slow
def test_parent_that_does_not_respond_is_not_compacted() -> None:
    """A watcher that cannot reach the parent's history is told to resume, and then misses nothing."""
    nodes = cluster()
    position = watching(nodes[LEADER]).last.position
    write(nodes, b"1")
    nodes.split()
    nodes.hold_calls = lambda call: (
        call.kind == FETCH_HISTORY.number and FETCH_HISTORY.request.decode(call.payload).shard == SHARD
    )
    stream = watching(nodes[WITHOUT_REPLICA], position=position)
    nodes.until(lambda: stream.last.ended, "the end")
    assert "UNAVAILABLE" == stream.last.error.reason
    nodes.hold_calls = lambda call: False
    assert [b"1"] == seen(resumed(nodes[WITHOUT_REPLICA], stream))


@pytest.mark.slow
def test_trimmed_history_of_the_parent_is_compacted() -> None:
    """A watcher is told if the closed shard no longer has its next changes, and does not skip them."""
    nodes = SplitCluster()
    position = watching(nodes[LEADER]).last.position
    write(nodes, b"1")
    nodes.split()
    for node in nodes:
        node.engine.core.watches.histories.running(SHARD).drop_oldest()
    assert "COMPACTED" == watching(nodes[FOLLOWER], position=position).last.error.reason


@pytest.mark.slow
def test_split_does_not_start_a_watcher_that_waits_for_another_shard() -> None:
    """A new watcher gets no event before it has the revisions of all shards, and then gets each once."""
    nodes = cluster()
    nodes.split()
    node, position = nodes[WITHOUT_REPLICA], watching(nodes[LEADER]).last.position
    nodes.hold_calls = lambda call: (
        call.origin is node and call.kind == FORWARD.number and decode_requests(call.payload, 0)[0] == LOWER
    )
    job = nodes.begin_split(UPPER, 12_000)
    nodes.until(
        lambda: any(UPPER in each.engine.topology.splitter.split_copies for each in nodes), "the split to begin"
    )
    stream = Stream(node).watch(position=position)
    nodes.end_of(job)
    write(nodes, b"1")
    assert [] == stream.read()
    nodes.hold_calls = lambda call: False
    for call in nodes.held:
        nodes.let_go(call)
    assert [b"1"] == seen(stream)


def split_unnoticed(nodes: SplitCluster, node: InProcessNode) -> None:
    """Splits the shard while `node` hears neither of the closing nor of the metadata that records it."""
    news = (SHARD_CLOSED.number, PUSH_METADATA.number, PULL_METADATA.number)
    nodes.hold_calls = lambda call: call.kind in news and node.node in (call.origin.node, call.target)
    job = nodes.begin_split()
    nodes.until(lambda: not nodes.job(job).is_open, "the split")
    assert [SHARD] == list(node.engine.registry.owners)


@pytest.mark.slow
def test_watcher_starts_on_a_node_that_has_not_heard_of_the_split() -> None:
    """A new watcher waits for the news of the split, also with a position from the children."""
    nodes = cluster()
    split_unnoticed(nodes, nodes[WITHOUT_REPLICA])
    write(nodes, b"1")
    nodes.put(nodes[LEADER], HIGH_KEY, b"gives the children different revisions")
    position = watching(nodes[LEADER]).last.position
    write(nodes, b"2")
    from_now, from_position = Stream(nodes[WITHOUT_REPLICA]).watch(), Stream(nodes[WITHOUT_REPLICA])
    from_position.watch(position=position)
    nodes.tick(2)
    assert [] == from_now.read() + from_position.read()
    nodes.hold_calls = lambda call: False
    for call in nodes.held:
        nodes.let_go(call)
    nodes.until(lambda: bool(from_now.read()), "the start")
    write(nodes, b"3")
    assert ([b"3"], [b"2", b"3"]) == (seen(from_now), seen(from_position))


@pytest.mark.slow
def test_closed_parent_does_not_pass_for_a_quiet_shard() -> None:
    """Watchers on a node that never hears of the split end with their position, and do not silently miss events."""
    nodes = cluster()
    running = watching(nodes[WITHOUT_REPLICA])
    split_unnoticed(nodes, nodes[WITHOUT_REPLICA])
    starting = Stream(nodes[WITHOUT_REPLICA]).watch()
    write(nodes, b"1")
    nodes.until(lambda: running.last.ended and bool(starting.read()), "the end", ticks=30)
    assert ["UNAVAILABLE"] * 2 == [running.last.error.reason, starting.last.error.reason]
    assert [b"1"] == seen(resumed(nodes[LEADER], running))


@pytest.mark.slow
def test_splits_add_only_so_many_cursors() -> None:
    """Splits may take the node to twice its limit on cursors. Beyond that, watchers are sent to another node."""
    nodes = SplitCluster(watch_cursors_max=1)
    stream = watching(nodes[1])
    nodes.split()
    assert not stream.last.ended
    nodes.split(UPPER, 12_000)
    assert "OVERLOADED" == stream.last.error.reason


@pytest.mark.slow
def test_waits_for_a_lock_end_with_the_parent() -> None:
    """A wait for a lock is answered when its shard closes, so that the next one sees the release in the child."""
    nodes = SplitCluster()
    first, second = (nodes.ask(nodes[1], Lock(HIGH_KEY, 60_000)).result.claim for _ in range(2))
    nodes.begin_split()
    nodes.until(lambda: SHARD in nodes[LEADER].engine.topology.splitter.split_copies, "the split to begin")
    nodes.until(lambda: all(each.voters() for each in nodes[LEADER].engine.metadata.shards.values()), "the children")
    wait = nodes.ask(nodes[3], ObserveLock(HIGH_KEY, second, 60_000))
    nodes.until(lambda: nodes[3].engine.owner(0) == LOWER, "the closing", ticks=3)
    assert (UPPER, first) == (wait.reply.shard, wait.result.holder)
    wait = nodes.ask(nodes[3], ObserveLock(HIGH_KEY, second, 60_000))
    nodes.ask(nodes[1], RevokeLease(first))
    assert second == wait.result.holder
