"""`status` counts the machines that nodes really run on, and placement goes by labels alone."""

from dataclasses import replace

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.status_view import verdict_text
from raftcache.node.status import ProcessFindings
from tests.framework.nodes.cluster import InProcessCluster
from tests.framework.nodes.metadata import cluster_info


@pytest.mark.parametrize(
    ("kernels", "addresses", "labels", "tolerance", "exposed"),
    [
        ("abc", "h h h", "---", 1, ""),
        ("aaa", "a b c", "---", 0, ""),
        ("aaa", "a b c", "xyz", 0, ""),
        ("aab", "a b c", "---", 0, "the host of n1, n2"),
        ("abc", "a b c", "xx-", 0, "host x"),
        ("abb", "a b c", "xx-", 0, ""),
        ("---", "127.0.0.1 127.0.0.2 [::1]", "xyz", 0, ""),
        ("a-b", "a a c", "---", 0, "the host of n1, n2"),
        ("---", "[fd00::1] [fd00::2] [fd00::3]", "---", 1, ""),
    ],
)
def test_nodes_on_one_machine_fail_together(
    kernels: str, addresses: str, labels: str, tolerance: int, exposed: str
) -> None:
    """The kernel's id and the label tell, and the address does for a node of a release that reports no id."""
    nodes = InProcessCluster(3)
    nodes.tick(40)
    metadata, statuses, entries = nodes[1].engine.metadata, {}, {}
    for node, kernel, address, label in zip(nodes, kernels, addresses.split(), labels, strict=True):
        statuses[node.node] = node.server.status()
        statuses[node.node].findings = ProcessFindings(kernel=kernel.strip("-"))
        given = {"name": f"n{node.node}", "peer_address": f"{address}:740{node.node}", "host": label.strip("-")}
        entries[node.node] = replace(metadata.nodes[node.node], **given)
    info = cluster_info(replace(metadata, nodes=entries), statuses)
    assert (1, tolerance) == (info.failure_tolerance, info.host_failure_tolerance)
    notices = [each.text.partition(" would")[0] for each in info.findings if each.code == "spread_lost"]
    assert ([f"a failure of {exposed}"] if exposed else []) == notices


@pytest.mark.parametrize(
    ("nodes", "hosts", "ending"),
    [
        (1, 0, "but no host failure"),
        (2, 1, "but only 1 host failure"),
        (1, 1, "node failure"),
        (1, None, "node failure"),
    ],
)
def test_first_line_says_if_fewer_hosts_than_nodes_may_fail(nodes: int, hosts: int | None, ending: str) -> None:
    """It adds nothing if the numbers are equal, or if the node has not counted hosts."""
    cluster = admin_pb2.GetClusterResponse(healthy=True, failure_tolerance=nodes, host_failure_tolerance=hosts)
    assert " ".join(verdict_text(cluster).split()).endswith(ending)
