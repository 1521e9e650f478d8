"""A barrier calls back when a watcher has been sent all changes that were committed at its start."""

from unittest.mock import Mock

import pytest

from raftcache.shard.rpc.messages import FETCH_HISTORY, FORWARD
from raftcache.shard.watch.watcher import Watcher, WatchFilter
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode
from tests.framework.nodes.split_cluster import SplitCluster
from tests.framework.nodes.watch_cluster import LEADER, WITHOUT_REPLICA, cluster


def created_watcher(node: InProcessNode) -> tuple[Watcher, Mock]:
    """Returns a watcher of all keys that has started, and its sink."""
    # Compiled code checks the types of the results.
    sink = Mock(**{name: Mock(return_value=None) for name in ("created", "changed", "progressed", "ended")})
    sink.accepts_events.return_value = True
    watcher = node.engine.core.watches.open(WatchFilter(b"", None), sink)
    node.nodes.until(lambda: sink.created.called, "the watcher to start")
    return watcher, sink


def start_barrier(node: InProcessNode, watcher: Watcher) -> list[bool]:
    """Starts a barrier, and returns the list that gets its outcome."""
    outcomes: list[bool] = []
    node.engine.core.watches.start_barrier(watcher, outcomes.append)
    return outcomes


def let_go(nodes: InProcessCluster) -> None:
    """Sends the RPCs that are held back now, and runs the nodes without a tick."""
    held, nodes.held = nodes.held, []
    for call in held:
        nodes.let_go(call)
    nodes.run()


def test_a_barrier_passes_when_the_changes_have_arrived() -> None:
    """It waits for the delivery of a committed write, and then needs no tick."""
    nodes = cluster()
    node = nodes[WITHOUT_REPLICA]
    watcher, sink = created_watcher(node)
    nodes.hold_calls = lambda call: call.kind == FETCH_HISTORY.number
    nodes.put(nodes[LEADER], b"answers the fetch that is in flight")
    nodes.run()
    sink.changed.reset_mock()
    nodes.put(nodes[LEADER], b"k")
    outcomes = start_barrier(node, watcher)
    nodes.run()
    assert ([], False) == (outcomes, sink.changed.called)
    let_go(nodes)
    assert ([True], True) == (outcomes, sink.changed.called)


@pytest.mark.slow
def test_barriers_share_a_read_only_if_they_start_together() -> None:
    """A read that is in flight may miss a write that preceded a later barrier. If it hangs, it delays nobody else."""
    nodes = cluster()
    node = nodes[WITHOUT_REPLICA]
    watcher, _ = created_watcher(node)
    nodes.hold_calls = lambda call: call.kind == FORWARD.number and not nodes.held
    forwarded = node.engine.router.forwarded
    together = [start_barrier(node, watcher) for _ in range(2)]
    nodes.run()
    later = start_barrier(node, watcher)
    created_watcher(node)
    assert ([[], []], [True]) == (together, later)
    let_go(nodes)
    assert ([[True]] * 2, 3) == (together, node.engine.router.forwarded - forwarded)


@pytest.mark.slow
def test_a_barrier_waits_for_every_shard_of_its_watcher() -> None:
    """One of the two cursors is paused behind a write."""
    nodes = SplitCluster()
    nodes.split()
    node = nodes[1]
    watcher, sink = created_watcher(node)
    sink.accepts_events.return_value = False
    nodes.put(node, b"k")
    outcomes = start_barrier(node, watcher)
    nodes.tick(2)
    assert [] == outcomes
    sink.accepts_events.return_value = True
    node.engine.core.watches.resume(watcher)
    nodes.run()
    assert [True] == outcomes


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["end", "split"])
def test_a_barrier_breaks_when_its_cursor_is_gone(cause: str) -> None:
    """The cursor is paused behind a write, and would never reach the barrier's revision."""
    nodes = SplitCluster()
    node = nodes.lead()
    watcher, sink = created_watcher(node)
    sink.accepts_events.return_value = False
    nodes.put(node, b"k")
    outcomes = start_barrier(node, watcher)
    nodes.run()
    assert [] == outcomes
    if cause == "end":
        node.engine.core.watches.end(watcher)
    else:
        nodes.split()
    assert ([False], cause == "end") == (outcomes, watcher.ended)


@pytest.mark.slow
def test_a_barrier_breaks_when_its_read_fails() -> None:
    """The watcher goes on, and the feed keeps nothing of the barrier."""
    nodes = cluster()
    node = nodes[WITHOUT_REPLICA]
    watcher, _ = created_watcher(node)
    nodes.hold_calls = lambda call: call.kind == FORWARD.number
    outcomes = start_barrier(node, watcher)
    nodes.until(lambda: bool(outcomes), "the read to time out")
    assert ([False], False, []) == (outcomes, watcher.ended, node.engine.core.watches._feeds[SHARD].waits)
