"""Three real nodes with their Redis ports open, and the killing of their leaders.

Clients connect to the first node, which is never killed. A client whose own node dies decides by itself whether to send a write
again (docs/how-to/applications/redis-clients.md).
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import grpc

from raftcache.admin.v1 import admin_pb2
from tests.framework.gateway.redis_servers import DEFAULT_KIND
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.ports import free_port


@contextlib.contextmanager
def serving_redis(root: Path, settings: dict[str, object] | None = None) -> Iterator[Cluster]:
    """Runs a cluster of three nodes with their Redis ports open, in which each node leads one shard."""
    settings = {"redis.database_kind": DEFAULT_KIND} | (settings or {})
    with contextlib.closing(Cluster(root, shards=3, settings=settings)) as cluster:
        for node in cluster.nodes:
            node.settings |= {
                f"listen.{listener}": f"127.0.0.1:{free_port()}" for listener in ("redis", "redis_cluster")
            }
        cluster.start()
        cluster.wait_preferred_leaders()
        yield cluster


def port_of(cluster: Cluster, listener: str = "redis") -> int:
    return int(str(cluster.nodes[0].settings[f"listen.{listener}"]).rpartition(":")[2])


def kill_leader(cluster: Cluster, shard: int) -> Node:
    """Kills the node that leads `shard` with SIGKILL, and returns it. If the first node leads, it transfers the
    leadership first and survives.
    """
    first = victim = cluster.nodes[0]

    def led_by_another() -> bool:
        nonlocal victim
        with contextlib.suppress(grpc.RpcError, LookupError):
            victim = cluster.leader_of(shard)
            if victim is first:
                cluster.admin(first).TransferLeader(admin_pb2.TransferLeaderRequest(shard=shard), timeout=60)
        return victim is not first

    wait_until(led_by_another, f"another node than {first.name} to lead shard {shard}")
    assert victim.running, f"{victim.name} ended by itself:\n{victim.tail()}"
    victim.kill()
    return victim
