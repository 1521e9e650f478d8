"""Blocked clients on real sockets, while real nodes are killed and stopped."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import redis

from raftcache.gateway.redis.connection import READ_AHEAD_BYTES_MAX
from tests.framework.gateway.redis_servers import packed
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.ports import free_port


@pytest.mark.long
def test_workers_survive_their_leader_and_get_nil_from_a_stopping_node(tmp_path: Path) -> None:
    """A client that has hung up behind a long pipeline takes nothing, and the metric counts the others."""
    with closing(Cluster(tmp_path, shards=1, settings={"redis.deadline_ms": 120_000})) as cluster:
        ports = [free_port() for _ in cluster.nodes]
        for each, port in zip(cluster.nodes, ports, strict=True):
            each.settings["listen.redis"] = f"127.0.0.1:{port}"
        cluster.start()
        cluster.wait_preferred_leaders()
        leader = cluster.leader_of(1)
        node, port = next(pair for pair in zip(cluster.nodes, ports, strict=True) if pair[0] is not leader)

        def wait_for_blocked(count: int) -> None:
            wait_until(lambda: count == node.metric("raftcache_redis_blocked_clients"), f"{count} blocked clients")

        with redis.Redis("127.0.0.1", port, socket_timeout=None) as client, ThreadPoolExecutor() as pool:
            with socket.create_connection(("127.0.0.1", port)) as impatient:
                impatient.sendall(packed("BRPOP q 0", [b"ECHO", bytes(4 * READ_AHEAD_BYTES_MAX)], "RPOP q"))
                wait_for_blocked(1)
            wait_for_blocked(0)
            workers = []
            for count in (1, 2, 3):
                workers.append(pool.submit(client.brpop, ["q"], 600))
                wait_for_blocked(count)
            client.lpush("q", "a")
            leader.kill()
            client.lpush("q", "b")
            assert {(b"q", b"a"), (b"q", b"b")} == {each.result(120) for each in workers[:2]}
            assert 0 == node.stop()
            assert None is workers[2].result(120)
