"""The history of the console's charts, while nodes crash and restart."""

from random import Random
from unittest.mock import Mock

import pytest

from raftcache.clock import NS_PER_SECOND
from raftcache.gateway.traffic import OperationCounter
from raftcache.server.http.console.load import LoadRecorder, fetch_cluster_load
from raftcache.server.http.console.load_history import STORE_LOAD, WINDOW_NS, WINDOW_SECONDS, WINDOWS_MAX, TimedHistory
from raftcache.shard.request import Request
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.statemachine.operations import Get
from raftcache.telemetry.metrics import Metrics
from tests.framework.nodes.cluster import InProcessCluster, administer


class RecordingCluster:
    """Three nodes that record their load. In a window with load, node 1 serves 1 operation per second, node 2 serves 10
    and node 3 serves 100, so each digit of the sum belongs to one node.
    """

    def __init__(self) -> None:
        self.nodes = InProcessCluster()
        self.nodes.put(self.nodes.lead(), b"k")
        self.running: dict[int, tuple[LoadRecorder, Metrics]] = {}
        for number in (1, 2, 3):
            self._record(number)

    def _record(self, number: int) -> None:
        server, metrics = self.nodes[number].server, Metrics()
        self.running[number] = LoadRecorder(server, metrics, KeySampler(server, Random(1)), lambda: 0), metrics

    def kill(self, number: int) -> None:
        self.nodes[number].kill()
        del self.running[number]
        self.tick()

    def start(self, number: int) -> None:
        self.nodes[number].start()
        self._record(number)

    def tick(self) -> None:
        for recorder, _ in self.running.values():
            recorder.history.tick()
        self.nodes.run()

    def window(self, load: int) -> None:
        self.nodes.tick(WINDOW_SECONDS * NS_PER_SECOND // self.nodes.settings.raft.tick_ns)
        for number, (recorder, metrics) in self.running.items():
            requests = [Request(None, Get(b"k"), 0, 0)] * (load * WINDOW_SECONDS * 10 ** (number - 1))
            OperationCounter(Mock(**{"submit.return_value": None}), metrics).submit(requests, Mock())
            recorder.end_window()
        self.nodes.run()

    def charts(self, at: int) -> tuple[list[float], list[float]]:
        history = administer(self.nodes, fetch_cluster_load(self.nodes[at].server))["history"]
        return history["operations_per_second"], history["keys"]


def test_share_of_a_node_stays_in_its_windows_while_it_is_down_and_afterwards() -> None:
    """It counts exactly once, although two nodes have a copy, and also before the returning node has fetched one."""
    cluster = RecordingCluster()
    cluster.window(1)
    cluster.window(2)
    cluster.kill(3)
    assert [222, 111] == cluster.charts(at=1)[0]
    cluster.window(3)
    cluster.window(4)
    cluster.window(5)
    cluster.start(3)
    cluster.nodes.tick(10)
    assert [55, 44, 33, 222, 111] == cluster.charts(at=3)[0]
    cluster.tick()
    assert [55, 44, 33, 222, 111] == cluster.charts(at=3)[0]


def test_history_survives_a_rolling_restart_within_one_window() -> None:
    """No process that has recorded it is left, and the keys are still there too."""
    cluster = RecordingCluster()
    cluster.window(1)
    cluster.window(2)
    for number in (1, 2, 3):
        cluster.kill(number)
        cluster.start(number)
        cluster.tick()
    cluster.window(3)
    assert ([333, 222, 111], [1, 1, 1]) == cluster.charts(at=1)


def test_peer_that_has_restarted_unnoticed_gets_the_whole_history_again() -> None:
    """It rejects a single window, because that would leave it with a copy that only looks complete."""
    cluster = RecordingCluster()
    cluster.window(1)
    cluster.nodes[2].kill()
    cluster.start(2)
    cluster.window(2)
    cluster.window(3)
    cluster.kill(1)
    cluster.kill(3)
    assert [333, 222, 111] == cluster.charts(at=2)[0]


def test_peers_report_the_history_of_a_node_that_has_asked_for_it_but_not_got_it_yet() -> None:
    """Their responses are lost here, and would otherwise be on their way."""
    cluster = RecordingCluster()
    cluster.window(1)
    cluster.kill(3)
    cluster.start(3)
    cluster.nodes.tick(10)
    cluster.nodes.lose_answers = lambda call: call.kind == STORE_LOAD.number
    cluster.tick()
    assert [111] == cluster.charts(at=3)[0]


@pytest.mark.slow
def test_peers_stop_reporting_the_history_of_a_node_that_is_back() -> None:
    """Its next window shows that it has received their copy."""
    cluster = RecordingCluster()
    cluster.window(1)
    cluster.kill(3)
    cluster.start(3)
    cluster.window(2)
    cluster.window(3)
    assert [{}] * 3 == [recorder.history.absent() for recorder, _ in cluster.running.values()]


def test_history_is_bounded() -> None:
    """Old windows are dropped, and so is the series of a shard that has left the node."""
    history = TimedHistory({"gone": [1.0]}, 0)
    for window in range(1, WINDOWS_MAX + 2):
        history.merge(TimedHistory({"kept": [window]}, window * WINDOW_NS))
    assert {"kept": list(range(WINDOWS_MAX + 1, 1, -1))} == history.series
