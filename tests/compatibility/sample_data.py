"""Writes data of every kind into a real cluster through its client ports, and reads all of it back."""

import json
import math
from hashlib import sha256
from typing import Any

from redis import Redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftcache import Client, ops, when
from raftcache.v1 import kv_pb2
from tests.compatibility.baselines import Baseline
from tests.framework.cli.shell import Shell
from tests.framework.processes.cluster import Cluster, Node

LASTING = 80 * 365 * 86400
"""A TTL in seconds that outlasts the fixtures."""
SIZES = {"small": 2, "paged": 140}
"""The elements of a collection that fits into its root, and of one that needs pages."""


def redis_at(node: Node, database: int = 0) -> Redis:
    """Returns a client of the node's Redis port that repeats no command."""
    return Redis.from_url(
        f"redis://{node.settings['listen.redis']}/{database}",
        protocol=2,
        retry=Retry(NoBackoff(), 0),
        socket_timeout=120,
    )


def run(node: Node, line: str) -> Any:
    """Runs a `raftcache` command at `node`, which must succeed, and returns its JSON."""
    options = ("--endpoints", node.address, "--timeout", "120s", "-o", "json")
    return json.loads(Shell(node.directory)(*line.split(), *options))


def write(cluster: Cluster, node: Node, name: str) -> None:
    """Writes keys, collections, a namespace, a user and a Lua library through `node`. Their names contain `name`."""
    run(node, f"namespace create {name} --max-keys 1000 --evict lru")
    run(node, f"auth role create {name} --read --write --namespace {name} --prefix p")
    run(node, f"auth user add {name} --role {name} --generate-password")
    with Client(node.address, namespace=name, routing="gateway", timeout=120) as client:
        _write_keys(client)
    stub = cluster.kv(node)
    puts = [kv_pb2.PutRequest(key=f"{name} {number}".encode(), value=b"v") for number in range(20)]
    stub.Put(puts[0], metadata=[("idempotency-key", name * 8)], timeout=120, wait_for_ready=True)
    stub.Batch(kv_pb2.BatchRequest(operations=[kv_pb2.Operation(put=put) for put in puts]), timeout=120)
    with redis_at(node) as redis:
        redis.function_load(f"#!lua name={name}\nredis.register_function('{name}', function() return 7 end)")
        redis.set(f"{name} string", "v", ex=LASTING)
        redis.pfadd(f"{name} visitors", "a", "b")
        for size, count in SIZES.items():
            _write_collections(redis, f"{name} {size}", [f"element {number}" for number in range(count)])


def _write_keys(client: Client) -> None:
    client.put(b"\0\xff", bytes(range(256)))
    client.put("long" * 200, b"")
    client.put("large", b"large" * 5000)
    client.put("lasting", b"1", ttl=LASTING)
    client.put("sliding", b"1", ttl=LASTING, sliding=True)
    client.cas("lasting", b"1", b"2", keep_ttl=True)
    client.incr("counter", 41)
    client.append("appended", b"a")
    client.touch("appended", LASTING)
    client.txn([when.absent("{t}a")], then=[ops.put("{t}a", b"1"), ops.incr("{t}b")])
    client.batch([ops.put(f"deleted {number}", b"") for number in range(4)])
    client.delete("deleted 0")
    client.delete_range(prefix="deleted")
    with client.lock("released", ttl=600) as lock:
        client.put("guarded", b"1", guard=lock.guard)


def _write_collections(redis: Redis, name: str, elements: list[str]) -> None:
    with redis.pipeline(transaction=False) as commands:
        commands.hset(f"{name} hash", mapping=dict.fromkeys(elements, "v"))
        commands.hset(f"{name} timed hash", mapping=dict.fromkeys(elements, "v"))
        commands.hexpire(f"{name} timed hash", LASTING, elements[0])
        commands.rpush(f"{name} list", *elements)
        commands.sadd(f"{name} set", *elements)
        commands.zadd(f"{name} ranks", {element: at / 2 - 1 for at, element in enumerate(elements)})
        for at, element in enumerate(elements):
            commands.xadd(f"{name} stream", {"field": element}, f"{at + 1}-1")
        commands.xgroup_create(f"{name} stream", "group", "0")
        commands.xreadgroup("group", "consumer", {f"{name} stream": ">"}, count=1)
        commands.execute()
    redis.lset(f"{name} list", 1, "changed")


def read(node: Node, name: str) -> Baseline:
    """Returns what `write` has stored under `name`, as clients of `node` see it."""
    found: Baseline = {}
    for namespace, prefix in ((name, ""), ("default", name)):
        with Client(node.address, namespace=namespace, routing="gateway", timeout=120) as client:
            entries = [(e.key, e.value, e.version, e.ttl < math.inf) for e in client.scan(prefix=prefix)]
        found[f"keys in {'its namespace' if namespace == name else namespace}"] = _summary(entries)
    with redis_at(node) as redis:
        redis.response_callbacks.clear()  # The digests must not depend on the release of redis-py.
        for key in sorted(redis.keys(f"{name} *")):
            found[key.decode().removeprefix(f"{name} ")] = _summary(_elements(redis, key)) | {"ttl": redis.ttl(key) > 0}
        found["function"] = {"result": redis.fcall(name, 0)}
    user, namespace = run(node, f"auth user show {name}"), run(node, f"namespace show {name}")
    found["user"] = {"roles": user["roles"]}
    found["namespace"] = {field: namespace[field] for field in ("keys_max", "eviction")}
    return {f"{name}: {what}": facts for what, facts in found.items()}


def _elements(redis: Redis, key: bytes) -> list[object]:
    """Returns the content of a Redis key. It also looks each element up, which uses the indexes of a collection."""
    match redis.type(key):
        case b"hash":
            fields = sorted(redis.hkeys(key))
            has_ttl = [ttl > 0 for ttl in redis.httl(key, *fields)]
            return list(zip(fields, redis.hmget(key, fields), has_ttl, strict=True))
        case b"set":
            members = sorted(redis.smembers(key))
            return list(zip(members, redis.smismember(key, members), strict=True))
        case b"zset":
            members = redis.zrange(key, 0, -1)
            return list(zip(members, redis.zmscore(key, members), strict=True))
        case b"list":
            return redis.lrange(key, 0, -1)
        case b"stream":
            return [*redis.xrange(key), redis.xpending(key, "group")]
    return [redis.get(key)]


def _summary(items: list[Any]) -> dict[str, object]:
    return {"count": len(items), "digest": sha256(repr(items).encode()).hexdigest()[:16]}
