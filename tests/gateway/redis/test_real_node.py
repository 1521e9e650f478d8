"""A real client at the port of a real node."""

from pathlib import Path

import pytest
import redis

from tests.framework.processes.cluster import running
from tests.framework.processes.ports import free_port


def test_redis_py_works_with_its_defaults(tmp_path: Path) -> None:
    """The handshake and pipeline of redis-py work, and it can parse INFO and COMMAND."""
    port = free_port()
    settings = {"listen.redis": f"127.0.0.1:{port}", "redis.deadline_ms": 120_000}
    with running(tmp_path, nodes=1, shards=2, settings=settings) as cluster:
        with redis.Redis("127.0.0.1", port, socket_timeout=None) as client:
            assert [True, True, 3] == client.pipeline().mset({"a": 1, "b": 2}).expire("a", 900).incr("b").execute()
            assert [b"1", b"3"] == client.mget("a", "b")
            assert "standalone" == client.info()["redis_mode"]
            assert 2 == client.command()["get"]["arity"]
            assert client.client_id() == client.client_info()["id"]
            assert 0 == cluster.nodes[0].stop()


@pytest.mark.long
def test_a_real_node_runs_scripts(tmp_path: Path) -> None:
    """The lock of redis-py works, and so do script messages that are larger than a socket buffer."""
    port, value = free_port(), bytes(range(256)) * 4000
    settings = {"listen.redis": f"127.0.0.1:{port}", "redis.deadline_ms": 120_000}
    with running(tmp_path, nodes=1, settings=settings) as cluster:
        with redis.Redis("127.0.0.1", port, socket_timeout=None) as client:
            with client.lock("lock", timeout=9000) as lock:
                assert lock.extend(10)
            assert value == client.eval("redis.call('set', 'k', ARGV[1]) return redis.call('get', 'k')", 1, "k", value)
            assert 0 == cluster.nodes[0].stop()
