"""Real nodes move from an older release to a newer one and back, one at a time, under gRPC and Redis load."""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import cycle
from pathlib import Path

import pytest
import redis

from raftcache.admin.v1 import admin_pb2
from tests.compatibility import next_release, sample_data
from tests.compatibility.baselines import Baseline
from tests.compatibility.older_release import INCOMPATIBILITY_EVENTS
from tests.framework.processes.background_clients import BackgroundClient, Counting, PutClient
from tests.framework.processes.checked_writers import lost
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.ports import free_port

pytestmark = pytest.mark.long

SMALL_LOG = {"storage.log_bytes_per_checkpoint": "64KiB", "storage.trailing_log_bytes": "0B"}
"""A node that was stopped then needs a snapshot, so each release reads those of the other."""
UNRESPONSIVE_SECONDS = 2.5
"""A leader keeps its log for a silent follower for two election timeouts, which is less than this."""

Install = Callable[[Node], None]


class RedisLoad(BackgroundClient):
    """One thread per node, which adds numbers to a list and to a hash in transactions."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(len(cluster.nodes), "redis")
        self._nodes = cluster.nodes
        self._added: list[set[int]] = [set() for _ in cluster.nodes]
        self.restarting: Node | None = None
        """The only node whose clients may get errors."""

    def turn(self, thread: int, number: int) -> None:
        node = self._nodes[thread]
        was_restarting = node is self.restarting
        try:
            with sample_data.redis_at(node) as client:
                client.pipeline().rpush(f"list{thread}", number).hset(f"hash{thread}", str(number), "v").execute()
            self._added[thread].add(number)
        except redis.RedisError as error:
            if not was_restarting and node is not self.restarting:
                self.errors[repr(error)] += 1

    def check(self, node: Node) -> int:
        """Asserts that each acknowledged transaction took effect once, whole and in order. Returns their number."""
        with sample_data.redis_at(node) as client:
            for thread, added in enumerate(self._added):
                listed = [int(each) for each in client.lrange(f"list{thread}", 0, -1)]
                assert sorted(added) == [each for each in listed if each in added] != []
                assert sorted(listed) == sorted(map(int, client.hkeys(f"hash{thread}")))
        return sum(map(len, self._added))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes with Redis ports, not started yet."""
    with closing(Cluster(tmp_path, shards=2, settings=SMALL_LOG | {"log.level": "debug"})) as cluster:
        for node in cluster.nodes:
            node.settings["listen.redis"] = f"127.0.0.1:{free_port()}"
        yield cluster
        _harmless_events(cluster)  # This names the cause if the test has only timed out.


def upgrade_and_go_back(cluster: Cluster, *, older: Install, newer: Install) -> None:
    """Changes the release of each node, and then changes it back. The second node is killed instead of stopped.

    At each step data of every kind is written while the node is down, and again when it leads. All nodes must read it alike.
    """
    for node in cluster.nodes:
        older(node)
    cluster.start()
    level, written = cluster.info().feature_level, dict[str, Baseline]()
    sample_data.run(cluster.nodes[0], "cluster set balance.leaders off")

    def write_samples(node: Node) -> None:
        name = f"step{len(written):02}"
        sample_data.write(cluster, node, name)
        written[name] = sample_data.read(node, name)

    steps = [(install, at) for install in (newer, older) for at in range(len(cluster.nodes))]
    with closing(Counting(cluster, threads=1)) as counters:
        with PutClient(cluster, timeout=60) as puts, counters, RedisLoad(cluster) as transactions:
            for install, at in steps:
                node = transactions.restarting = cluster.nodes[at]
                version = _version_of(cluster, node)
                if at == 1:
                    node.kill()
                else:
                    assert 0 == node.stop(), node.tail()
                _check_absence(cluster, node, planned=at != 1)
                unresponsive_at = time.monotonic() + UNRESPONSIVE_SECONDS
                while time.monotonic() < unresponsive_at:
                    puts.progress(50)
                write_samples(cluster.nodes[at - 1])
                install(node)
                cluster.restart(node)
                _lead_all_shards(cluster, node)
                assert version != _version_of(cluster, node)
                transactions.restarting = None
                write_samples(node)
                for reader in cluster.nodes:
                    _ask_for_reports(cluster, reader)
                    for name in list(written)[-2:]:
                        assert written[name] == sample_data.read(reader, name)
                for load in (puts, counters, transactions):
                    load.progress(50)
                _wait_for_comparison(cluster)
        assert {} == puts.errors + counters.errors + transactions.errors
        assert counters.counted == counters.stored()
    assert [] == lost(cluster, puts.acknowledged)
    checked = transactions.check(cluster.nodes[0])
    assert written == {name: sample_data.read(cluster.nodes[0], name) for name in written}
    assert level == cluster.info().feature_level
    assert all(node.events("snapshot_installed") for node in cluster.nodes)
    print(f"checked {len(puts.acknowledged)} puts, {counters.counted.total()} increments and {checked} transactions")


def _check_absence(cluster: Cluster, absent: Node, *, planned: bool) -> None:
    """Waits until the nodes of this release tell the shutdown of a node of either release from its crash."""

    def is_told(node: Node) -> bool:
        info = cluster.admin(node).GetCluster(admin_pb2.GetClusterRequest(), timeout=60, wait_for_ready=True)
        return [planned] == [each.planned for each in info.findings if each.code == "node_down"]

    for node in cluster.nodes:
        if node is not absent and node.release is None:
            wait_until(partial(is_told, node), f"{node.name} to report the absence of {absent.name}")


def _version_of(cluster: Cluster, node: Node) -> str:
    return next(each.version for each in cluster.info().nodes if each.name == node.name)


def _lead_all_shards(cluster: Cluster, node: Node) -> None:
    wait_until(lambda: cluster.info().healthy, f"{node.name} to catch up", poll_seconds=0.2)
    cluster.wait_preferred_leaders(node=cluster.node_id(node))


def _harmless_events(cluster: Cluster) -> list[dict[str, object]]:
    """Returns the events of all nodes, and asserts that none shows an incompatibility."""
    events = [event for node in cluster.nodes if node.starts for event in node.history()]
    assert [] == [event for event in events if event.get("event") in INCOMPATIBILITY_EVENTS]
    return events


def _wait_for_comparison(cluster: Cluster) -> None:
    """Waits until the replicas of both shards have been compared once more, and asserts that they agree."""

    def agreements() -> Counter[object]:
        return Counter(event["shard"] for event in _harmless_events(cluster) if event.get("event") == "replicas_agree")

    before = agreements()
    wait_until(lambda: {1, 2} <= set(agreements() - before), "the replicas to be compared", poll_seconds=0.5)


def _ask_for_reports(cluster: Cluster, node: Node) -> None:
    """Has `node` collect the reports of all nodes, as it does for operators."""
    admin = cluster.admin(node)
    members = admin.GetCluster(admin_pb2.GetClusterRequest(), timeout=60, wait_for_ready=True).nodes
    assert all(member.alive for member in members)
    admin.GetLoad(admin_pb2.GetLoadRequest(), timeout=60)
    assert [] == sample_data.run(node, "events")["silent_nodes"]


def test_nodes_of_an_earlier_commit_are_upgraded_and_go_back(cluster: Cluster, older_tree: Path) -> None:
    """No acknowledged write is lost or repeated, and only the Redis clients of a restarting node get errors."""
    upgrade_and_go_back(
        cluster,
        older=lambda node: setattr(node, "release", older_tree),
        newer=lambda node: setattr(node, "release", None),
    )


@pytest.mark.parametrize("kind", ["pinned", "sharded"])
def test_a_scan_alternates_between_the_releases_and_outlasts_the_upgrade(
    cluster: Cluster, older_tree: Path, kind: str
) -> None:
    """Each call goes to another node, and the last ones come after the feature level is raised. No key is missed, but the
    scan starts over if the node that issued its cursor restarts.
    """
    for node in cluster.nodes:
        node.release, node.settings["redis.database_kind"] = older_tree, kind
    cluster.start()
    keys, found, cursor = [b"session:%040d" % number for number in range(5000)], list[bytes](), 0
    with sample_data.redis_at(cluster.nodes[0]) as client:
        client.mset(dict.fromkeys(keys, b"v"))

    def scan_until(count: int) -> None:
        nonlocal cursor
        for node in cycle(cluster.nodes):
            with sample_data.redis_at(node) as client:
                cursor, page = client.scan(cursor, count=50)
            found.extend(page)
            if not cursor or len(found) >= count:
                return

    for number, node in enumerate(cluster.nodes, 1):
        assert 0 == node.stop(), node.tail()
        node.release = None
        cluster.restart(node)
        _lead_all_shards(cluster, node)
        scan_until(1000 * number)
    cluster.admin(cluster.nodes[0]).RaiseFeatureLevel(admin_pb2.RaiseFeatureLevelRequest(), timeout=60)
    since_restarts = len(found)
    scan_until(2 * len(keys))
    assert (0, keys) == (cursor, sorted(set(found)))
    assert len(found[since_restarts:]) == len(set(found[since_restarts:]))


def test_this_release_can_be_the_older_side_of_an_upgrade(cluster: Cluster) -> None:
    """It works beside a release with more fields, RPCs and reports, and starts on the files that such a one leaves."""
    upgrade_and_go_back(
        cluster,
        older=lambda node: setattr(node, "module", "raftcache.cli"),
        newer=lambda node: setattr(node, "module", next_release.__name__),
    )
    events = sample_data.run(cluster.nodes[0], "events --limit 1000")["events"]
    assert "does not serve RPC 255" in str(events)
