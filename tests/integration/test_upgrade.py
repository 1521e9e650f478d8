"""Two releases in one cluster: upgraded node by node under load, and back.

The newer release is made up (`tests/framework/processes/releases.py`).
"""

import signal
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.client import Client
from raftcache.formats.feature_level import NEWEST
from raftcache.version import VERSION
from tests.framework.processes import releases
from tests.framework.processes.background_clients import PlainPuts, PutClient
from tests.framework.processes.checked_writers import lost
from tests.framework.processes.cluster import Cluster, Node, running, wait_until
from tests.framework.processes.operator import operate
from tests.framework.processes.releases import NEXT, NEXT_LEVEL

MODULES = {VERSION: "raftcache.cli", NEXT: releases.__name__}
"""The module that Python runs for each release."""
SMALL_LOG = {"storage.log_bytes_per_checkpoint": "64KiB", "storage.trailing_log_bytes": "16KiB"}
"""Checkpoints and snapshots come often enough for each release to read the other's."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes of this release."""
    with running(tmp_path, shards=2, settings=SMALL_LOG) as cluster:
        yield cluster


def versions(cluster: Cluster) -> set[str]:
    return {node.version for node in cluster.info().nodes}


def change_release(cluster: Cluster, node: Node, release: str, how: signal.Signals = signal.SIGTERM) -> None:
    """Ends the node, cleanly or not, and starts the other release on its data."""
    if how is signal.SIGTERM:
        assert 0 == node.stop(), node.tail()
    else:
        node.kill()
    node.module = MODULES[release]
    cluster.restart(node)
    wait_until(cluster.caught_up, f"{node.name} to catch up")


@pytest.mark.slow
def test_cluster_is_upgraded_node_by_node_and_back(cluster: Cluster) -> None:
    """Nothing acknowledged is lost, no write of a client that retries fails, and the feature level stays."""
    with PutClient(cluster) as client, PlainPuts(cluster) as plain:
        for release in (NEXT, VERSION):
            for node, how in zip(cluster.nodes, (signal.SIGTERM, signal.SIGKILL, signal.SIGTERM), strict=True):
                plain.avoid(node)
                change_release(cluster, node, release, how)
                plain.avoid(None)
                client.progress(20)
            assert ({release}, NEWEST) == (versions(cluster), cluster.info().feature_level)
    assert {} == client.errors
    assert [] == lost(cluster, client.acknowledged | plain.acknowledged)


@pytest.mark.long
def test_feature_level_is_raised_when_no_old_node_is_left(cluster: Cluster) -> None:
    """Refused while a node runs the older release; afterwards that release refuses to start on any node's data."""
    first, second, last = cluster.nodes
    request = admin_pb2.RaiseFeatureLevelRequest()
    with Client(cluster.endpoints, timeout=60) as client:
        client.put("before", b"kept")
    for node in (first, second):
        change_release(cluster, node, NEXT)
    with pytest.raises(grpc.RpcError, match=f"node {last.name} .* runs release {VERSION}: upgrade it"):
        cluster.admin(first).RaiseFeatureLevel(request, timeout=60)
    change_release(cluster, last, NEXT)
    cluster.admin(first).RaiseFeatureLevel(request, timeout=60)
    assert NEXT_LEVEL == cluster.info().feature_level
    last.stop()
    last.module = MODULES[VERSION]
    last.start(wait=False)
    wait_until(lambda: not last.running, "the older release to end")
    assert "start the newer release again" in last.tail()
    last.module = MODULES[NEXT]
    cluster.restart(last)
    with Client(last.address, routing="gateway", timeout=60) as client:
        assert b"kept" == client.get("before").value


@pytest.mark.long
def test_command_leads_through_an_upgrade_and_back(cluster: Cluster) -> None:
    """`raftcache cluster upgrade` raises the level only at the end of the way forward."""
    ways = (NEXT, ["--keep-level"], NEWEST), (VERSION, [], NEWEST), (NEXT, [], NEXT_LEVEL)
    with PutClient(cluster) as client:
        for release, options, level in ways:
            module = MODULES[release]
            operate(
                cluster,
                "cluster",
                "upgrade",
                "--to",
                release,
                *options,
                install=lambda node, m=module: setattr(node, "module", m),
            )
            assert ({release}, level) == (versions(cluster), cluster.info().feature_level)
    assert {} == client.errors
    assert [] == lost(cluster, client.acknowledged)
    assert f"upgrade to {NEXT}" in operate(cluster, "jobs", "list", "--ended")
