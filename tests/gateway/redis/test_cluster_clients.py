"""Real cluster clients, while the node that they were given is killed."""

import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import redis

from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.ports import free_port

pytestmark = pytest.mark.long

WITH_IOREDIS = Path(__file__).parents[3] / "examples/redis/express"
KEYS = [f"key{number}" for number in range(50)]


@pytest.fixture(params=["pinned", "sharded"])
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    settings = {"redis.deadline_ms": 120_000, "redis.database_kind": request.param}
    with closing(Cluster(tmp_path, shards=3, settings=settings)) as made:
        for node in made.nodes:
            node.settings["listen.redis_cluster"] = f"127.0.0.1:{free_port()}"
        made.start()
        made.wait_preferred_leaders()
        yield made


def port_of(node: Node) -> int:
    return int(str(node.settings["listen.redis_cluster"]).rpartition(":")[2])


def master_of_a_key(cluster: Cluster) -> Node:
    """Creates database 0, and returns a node that is the master of a part of it, or of all."""
    with redis.RedisCluster("127.0.0.1", port_of(cluster.nodes[0]), socket_timeout=None) as client:
        client.get(KEYS[0])
        client.nodes_manager.initialize()
        port = client.get_node_from_key(KEYS[0]).port
    return next(node for node in cluster.nodes if port_of(node) == port)


def test_redis_py_survives_the_loss_of_its_node(cluster: Cluster) -> None:
    """With its default retries no command fails, and the node gets its slots back when it returns."""
    victim = master_of_a_key(cluster)
    masters = 1 if victim.settings["redis.database_kind"] == "pinned" else 3
    with redis.RedisCluster("127.0.0.1", port_of(victim), socket_timeout=None) as client:

        def sees_all() -> bool:
            client.nodes_manager.initialize()
            parts = (client.get_primaries(), client.cluster_nodes(), client.cluster_shards(), list(client.scan_iter()))
            return [masters, 3, masters, len(KEYS)] == [len(part) for part in parts]

        client.mset_nonatomic(dict.fromkeys(KEYS, 0))
        wait_until(sees_all, "all masters")
        assert [1, b"1"] == client.pipeline(transaction=True).incr("t").getdel("t").execute()
        with client.pubsub() as subscriber:
            subscriber.ssubscribe("news")
            wait_until(lambda: subscriber.get_sharded_message() is not None, "the confirmation")
            client.spublish("news", "hello")
            wait_until(lambda: (subscriber.get_sharded_message() or {}).get("data") == b"hello", "the message")
        victim.kill()
        assert {1} == {client.incr(key) for key in KEYS}
        victim.start()
        cluster.wait_preferred_leaders()
        assert {2} == {client.incr(key) for key in KEYS}
        wait_until(sees_all, "all masters again")


IOREDIS = """
import { once } from "node:events";
import { Cluster } from "ioredis";

const [port, pid] = process.argv.slice(1).map(Number);
const [client, subscriber] = [0, 1].map(() => new Cluster([{ host: "127.0.0.1", port }]));
const count = async () => new Set(await Promise.all(Array.from({ length: 50 }, (_, n) => client.incr(`key${n}`))));
console.log(...(await count()));
await subscriber.subscribe("news");
process.kill(pid, "SIGSTOP");
const counting = count();
process.kill(pid, "SIGKILL");
console.log(...(await counting));
setInterval(() => client.publish("news", "hello"), 100);
console.log(...(await once(subscriber, "message")));
process.exit();
"""


@pytest.mark.skipif(not (WITH_IOREDIS / "node_modules").exists(), reason="NOT TESTED WITH IOREDIS: it is not installed")
def test_ioredis_survives_the_loss_of_its_node(cluster: Cluster) -> None:
    """With the defaults of ioredis, commands in flight get replies and a subscriber receives later messages."""
    victim = master_of_a_key(cluster)
    command = ["node", "--input-type=module", "-e", IOREDIS, str(port_of(victim)), str(victim.process.pid)]
    assert "1\n2\nnews hello\n" == subprocess.check_output(command, cwd=WITH_IOREDIS, text=True, timeout=120)
