"""Sentinel on real processes. `make redis-failover` tries it with more libraries, TLS and passwords."""

import contextlib
from pathlib import Path

import pytest
import redis

from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.hosts import Hosts
from tests.framework.processes.ports import free_port


def port(node: Node, listener: str) -> int:
    return int(str(node.settings[f"listen.{listener}"]).rpartition(":")[2])


def named_by(node: Node) -> int | None:
    """Returns the port of the master that `node` names."""
    with redis.Redis("127.0.0.1", port(node, "redis_sentinel")) as sentinel:
        return sentinel.sentinel_masters().get("mymaster", {}).get("port")


@pytest.mark.slow
def test_a_node_tells_stopped_peers_from_silent_ones(tmp_path: Path) -> None:
    """Silent peers may go on without it, so it sends its clients away. Once they refuse connections, it serves again."""
    with contextlib.closing(Cluster(tmp_path, shards=1)) as cluster:
        for node in cluster.nodes:
            node.settings |= {f"listen.{each}": f"127.0.0.1:{free_port()}" for each in ("redis", "redis_sentinel")}
        cluster.start()
        wait_until(lambda: len({named_by(node) or node.name for node in cluster.nodes}) == 1, "agreement")
        master = next(node for node in cluster.nodes if port(node, "redis") == named_by(node))
        others = [node for node in cluster.nodes if node is not master]
        with redis.Redis("127.0.0.1", port(master, "redis"), retry=None, socket_timeout=None) as client:
            client.rpush("other", "job")
            for node in others:
                node.pause()
            # The next command has no deadline, so only the closing ends it.
            with pytest.raises(redis.ConnectionError):
                client.blpop(["queue"])
        assert named_by(master) is None
        for node in others:
            node.kill()
        wait_until(lambda: named_by(master) == port(master, "redis"), "the last node to name itself")


@pytest.mark.long
def test_a_host_with_several_nodes_is_one_master(tmp_path: Path) -> None:
    """Its nodes share the Sentinel port, and name the Redis port that they share."""
    with contextlib.closing(Hosts(tmp_path, processes=2, hosts=1, shards=1)) as cluster:
        (host,) = cluster.nodes
        host.settings["listen.redis_sentinel"] = f"127.0.0.1:{free_port()}"
        cluster.start()
        wait_until(lambda: {named_by(host) for _ in range(20)} == {port(host, "redis")}, "both nodes to name the host")
