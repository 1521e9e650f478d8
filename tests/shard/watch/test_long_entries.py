"""Watchers while their shard applies one entry for several election timeouts."""

from collections.abc import Callable
from unittest.mock import patch

import pytest

from raftcache.shard.watch.history import CHUNK_BYTES
from raftcache.statemachine.operations import PutMany
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode
from tests.framework.nodes.watch_cluster import FOLLOWER, LEADER, OTHER, WITHOUT_REPLICA, cluster, watching

KEYS = [b"k%d" % number for number in range(2_000)]
TURNS_PER_TICK = 30


def is_applying(node: InProcessNode) -> bool:
    machine = node.replica().machine
    return machine is not None and machine.mid_entry


def slowed(node: InProcessNode) -> Callable[[], bool]:
    """Returns a replacement of the node's `scheduler.step` that lets time pass in the middle of an entry."""
    step, times = node.scheduler.step, []

    def slow_step() -> bool:
        if is_applying(node) and times.count(node.clock.monotonic_ns()) >= TURNS_PER_TICK:
            return False
        times.append(node.clock.monotonic_ns())
        return step()

    return slow_step


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> InProcessCluster:
    nodes = cluster(apply_bytes_per_turn=1, watch_history_bytes=2 * CHUNK_BYTES)
    for at in (LEADER, FOLLOWER, OTHER):
        monkeypatch.setattr(nodes[at].scheduler, "step", slowed(nodes[at]))
    return nodes


def begin_long_entry(nodes: InProcessCluster) -> None:
    nodes.ask(nodes[LEADER], PutMany(KEYS, [b""] * len(KEYS)), shard=SHARD)
    nodes.until(lambda: is_applying(nodes[FOLLOWER]), "the entry")


@pytest.mark.slow
@pytest.mark.parametrize("at", [LEADER, FOLLOWER, WITHOUT_REPLICA])
def test_a_watcher_of_other_keys_goes_on(nodes: InProcessCluster, at: int) -> None:
    """It does not end, although the entry's changes exceed the history."""
    stream = watching(nodes[at], key=b"quiet")
    begin_long_entry(nodes)
    nodes.tick(2 * nodes.settings.raft.election_timeout_ticks)
    assert is_applying(nodes[LEADER])
    nodes.until(lambda: not is_applying(nodes[LEADER]), "the end of the entry")
    nodes.put(nodes[LEADER], b"quiet")
    nodes.tick(3)
    assert ("", [b"quiet"]) == (stream.last.error.reason, stream.keys())


@pytest.mark.slow
def test_a_follower_that_is_cut_off_says_so(nodes: InProcessCluster) -> None:
    """Progress in the entry does not stand in for a leader."""
    stream = watching(nodes[FOLLOWER], key=b"quiet")
    begin_long_entry(nodes)
    nodes.isolate(nodes[FOLLOWER])
    nodes.tick(nodes.settings.raft.election_timeout_ticks + 2)
    assert is_applying(nodes[FOLLOWER])
    assert "no contact with a leader" in stream.last.error.message


def test_a_follower_that_makes_no_progress_lags(nodes: InProcessCluster) -> None:
    """Its history stops being current, as when its disk hangs."""
    begin_long_entry(nodes)
    nodes.tick(2)
    histories = nodes[FOLLOWER].engine.core.watches.histories
    assert histories.current(SHARD) is not None
    with patch.object(nodes[FOLLOWER].scheduler, "step", lambda: False):
        nodes.tick(nodes.settings.raft.election_timeout_ticks + 2)
        assert histories.current(SHARD) is None
