"""The commands, the console and the metrics agree on the number of shards and on their sizes."""

import json
from typing import Any
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry

from raftcache.server.http.console.cluster import fetch_cluster
from raftcache.server.metric_samples import sample_node
from raftcache.telemetry.metrics import NodeCollector
from raftcache.toolkit.output import format_bytes
from tests.framework.cli.in_process_admin import serve_admin_calls
from tests.framework.cli.shell import Run
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, administer


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch, run: Run) -> InProcessCluster:
    """A cluster of three nodes and two shards, which the command line calls."""
    servers = RedisServers(3, shards=2)
    serve_admin_calls(servers, monkeypatch)
    return servers.nodes


def document(run: Run, command: str) -> Any:
    return json.loads(run(*command.split(), "-o", "json").stdout)


def metric(node: InProcessNode, name: str, **labels: str) -> float:
    """Returns the sum of the node's series that have this name and these labels."""
    registry, sample = CollectorRegistry(), sample_node(node.server, Mock(status=list), 0)
    registry.register(NodeCollector(lambda: sample, version="", build="", shard_metrics_max=0))
    series = [each for family in registry.collect() for each in family.samples]
    return sum(each.value for each in series if each.name == name and labels.items() <= each.labels.items())


def counts(nodes: InProcessCluster, run: Run) -> dict[str, float]:
    """Returns the number of shards, by the place that shows it."""
    status, console = document(run, "status"), administer(nodes, fetch_cluster(nodes[1].server))
    return {
        "status": len(status["shards"]),
        "rows of status": sum(
            line.lstrip()[:1].isdigit() for line in run("status").stdout.partition("SLOTS")[2].splitlines()
        ),
        "REPLICAS": status["nodes"][0]["replicas"],
        "LEADS": sum(each["leaders"] for each in status["nodes"]),
        "shard list": len(document(run, "shard list")["shards"]),
        "console": len(console["shards"]),
        "console's leaders": sum(each["leaders"] for each in console["nodes"]),
        "metric": metric(nodes[1], "raftcache_cluster_shards"),
        "metric of replicas": metric(nodes[1], "raftcache_node_replicas"),
        "metric of leaders": sum(metric(node, "raftcache_node_leaders") for node in nodes),
    }


def test_shards_are_counted_alike_during_and_after_a_split(nodes: InProcessCluster, run: Run) -> None:
    """Neither the catalog, nor the filling children, nor the closed parent count."""
    run("shard", "split", "1")
    nodes.until(lambda: 5 == len(nodes[1].engine.replicas), "the children")
    during = counts(nodes, run)
    assert dict.fromkeys(during, 2) == during
    assert 2 == run("shard", "list", "--all").stdout.count("  filling  ")
    nodes.until(lambda: not any(node.engine.metadata.open_jobs() for node in nodes), "the split")
    assert dict.fromkeys(during, 3) == counts(nodes, run)
    assert 1 == run("shard", "list", "--all").stdout.count("  closed  ")
    nodes[3].kill()
    name = "raftcache_cluster_shards_under_replicated"
    assert [3, 1] == [metric(nodes[1], name, kind=kind) for kind in ("data", "catalog")]


def test_the_size_of_a_shard_follows_each_write(nodes: InProcessCluster, run: Run) -> None:
    """It does not wait for the writes to reach the database, and equals the size of the namespaces."""
    for size in (50_000, 10):
        nodes.put(nodes[1], b"bar", bytes(size))
        nodes.tick()
        used = sum(int(each["used_bytes"]) for each in document(run, "namespace list")["namespaces"])
        assert size < used < size + 8192
        assert format_bytes(used) in run("shard", "list").stdout.split()
        assert [used, 0] == [each["used_bytes"] for each in administer(nodes, fetch_cluster(nodes[1].server))["shards"]]
