"""Two releases in one cluster: upgraded node by node under load, and back.

The older one is its wheel, as people installed it; Python imports from it without unpacking.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.client import Client
from raftcache.errors import UnsupportedVersion
from raftcache.feature_level import NEWEST
from raftcache.version import VERSION
from tests.support.clients import PlainPuts, PutClient
from tests.support.cluster import Cluster, Node, wait_until
from tests.support.load import lost
from tests.support.operator import operate
from tests.support.releases import wheel

LEVELS = {"0.1.0": 1, "0.2.0": 2}
SMALL_LOG = {"storage.log_bytes_per_checkpoint": "64KiB", "storage.trailing_log_bytes": "16KiB"}
"""Checkpoints and snapshots come often enough for each release to read the other's."""

OLD_CLIENT = """
import sys, raftcache
from raftcache import ops
assert raftcache.__file__.startswith(sys.argv[2]), raftcache.__file__
with raftcache.Client(sys.argv[1]) as rc:
    rc.put("old", b"client")
    rc.batch([ops.put(f"old:{n}", b"x") for n in range(50)])
    rc.txn([], then=[ops.put("{old}a", b"1"), ops.incr("{old}b")])
    print(rc.get("old").value.decode(), sum(1 for _ in rc.scan(prefix="old:")))
"""


@pytest.fixture
def cluster(tmp_path: Path, older: str) -> Iterator[Cluster]:
    """Three nodes of the older release."""
    cluster = Cluster(tmp_path, shards=2, settings=SMALL_LOG)
    for node in cluster.nodes:
        node.release = wheel(older)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.close()


def versions(cluster: Cluster) -> set[str]:
    return {node.version for node in cluster.info().nodes}


def change_release(cluster: Cluster, node: Node, release: Path | None, how: signal.Signals) -> None:
    """Ends the node, cleanly or not, and starts the other release on its data."""
    if how is signal.SIGTERM:
        assert 0 == node.stop(), node.tail()
    else:
        node.kill()
    node.release = release
    cluster.restart(node)
    wait_until(cluster.level, f"{node.name} to be level")


@pytest.mark.parametrize("older", [pytest.param("0.1.0", marks=pytest.mark.long), "0.2.0"])
def test_cluster_is_upgraded_node_by_node_and_back(cluster: Cluster, older: str) -> None:
    """Nothing acknowledged is lost, no write of a client that retries fails, and each release goes on with the other's files."""
    assert {older} == versions(cluster)
    with PutClient(cluster) as client, PlainPuts(cluster) as plain:
        for release, expected in ((None, VERSION), (wheel(older), older), (None, VERSION)):
            for node, how in zip(cluster.nodes, (signal.SIGTERM, signal.SIGKILL, signal.SIGTERM), strict=True):
                plain.avoid(node)
                change_release(cluster, node, release, how)
                plain.avoid(None)
                client.progress(20)
            assert {expected} == versions(cluster)
        assert LEVELS[older] == cluster.info().feature_level
    assert {} == client.errors
    assert [] == lost(cluster, client.acknowledged | plain.acknowledged)
    assert "client 50" == old_client(cluster, older)


@pytest.mark.parametrize("older", ["0.1.0"])
def test_feature_level_is_raised_when_no_old_node_is_left(cluster: Cluster, older: str) -> None:
    """Refused while a node runs the older release; afterwards that release refuses to start on any node's data."""
    first, second, last = cluster.nodes
    request = admin_pb2.RaiseFeatureLevelRequest()
    for node in (first, second):
        change_release(cluster, node, None, signal.SIGTERM)
    with Client(first.address, routing="gateway", timeout=60) as client:
        client.put("of 0.1", b"kept")
        with pytest.raises(UnsupportedVersion, match="raftcache upgrade"):
            client.touch("of 0.1", 3600)
    with pytest.raises(grpc.RpcError, match=f"node {last.name} .* runs release 0.1.0: upgrade it"):
        cluster.admin(first).RaiseFeatureLevel(request, timeout=10)
    change_release(cluster, last, None, signal.SIGTERM)
    cluster.admin(first).RaiseFeatureLevel(request, timeout=10)
    assert NEWEST == cluster.info().feature_level
    with Client(first.address, routing="gateway", timeout=60) as client:
        assert client.touch("of 0.1", 3600)
        assert 3000 < (client.ttl("of 0.1") or 0) <= 3600
    last.stop()
    last.release = wheel(older)
    last.start(wait=False)
    wait_until(lambda: not last.running, "the older release to end")
    assert "start the newer release again" in last.tail()
    last.release = None
    cluster.restart(last)
    wait_until(cluster.level, f"{last.name} to be level")


@pytest.mark.long
@pytest.mark.parametrize("older", LEVELS)
def test_command_leads_through_an_upgrade_and_back(cluster: Cluster, older: str) -> None:
    """It begins among nodes that know nothing of it, and raises the level only at the end of the way forward."""
    ways = (["--keep-level"], VERSION, LEVELS[older]), (["--to", older], older, LEVELS[older]), ([], VERSION, NEWEST)
    with PutClient(cluster) as client:
        for words, release, level in ways:
            package = wheel(older) if release == older else None
            operate(cluster, "upgrade", *words, install=lambda node, package=package: setattr(node, "release", package))
            assert ({release}, level) == (versions(cluster), cluster.info().feature_level or 1)
    assert {} == client.errors
    assert [] == lost(cluster, client.acknowledged)
    assert f"upgrade to {VERSION}" in operate(cluster, "ops", "history")


def old_client(cluster: Cluster, older: str) -> str:
    """What the older release's client says, used by the newer nodes."""
    done = subprocess.run(
        [sys.executable, "-P", "-c", OLD_CLIENT, cluster.endpoints, str(wheel(older))],
        env={**os.environ, "PYTHONPATH": str(wheel(older))},
        capture_output=True,
        text=True,
        check=False,
    )
    assert 0 == done.returncode, done.stderr
    return done.stdout.strip()
