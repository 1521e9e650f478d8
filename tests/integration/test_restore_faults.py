"""Restores and conversions on real nodes: the largest and oddest values, and processes that are killed meanwhile."""

import hashlib
import random
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from redis import Redis

from raftcache import Client, ops
from raftcache.admin.v1 import admin_pb2
from raftcache.backup import loader
from raftcache.cli import main
from raftcache.statemachine.model.slots import slot_of
from raftcache.toolkit.admin_client import AdminClient
from tests.framework.processes.cluster import Cluster, running, wait_until
from tests.framework.processes.ports import free_port

pytestmark = pytest.mark.slow

VALUES = {b"key %05d" % number: b"%0500d" % number for number in range(6000)}
EXPIRY_MS = 4_000_000_000_000
LARGE_NODE = {"limits.memory_bytes_max": "2GiB", "redis.deadline_ms": 120_000, "redis.database_kind": "pinned"}


def command(cluster: Cluster, *words: object) -> str:
    done = CliRunner().invoke(main, [*map(str, words), "--endpoints", cluster.endpoints, "--timeout", "120s"])
    assert 0 == done.exit_code, f"{done.output}{done.exception!r}"
    return done.output


def fill(cluster: Cluster) -> None:
    """Creates the sharded namespace `shop` with `VALUES`."""
    command(cluster, "namespace", "create", "shop")
    with Client(cluster.endpoints, namespace="shop", timeout=120) as client:
        client.batch([ops.put(key, value) for key, value in VALUES.items()])


def values_in(cluster: Cluster, namespace: str) -> dict[bytes, bytes]:
    with Client(cluster.endpoints, namespace=namespace, timeout=120) as client:
        return {entry.key: entry.value for entry in client.scan()}


def do_once_before(
    monkeypatch: pytest.MonkeyPatch, is_due: Callable[[Any], bool], action: Callable[[Any], None]
) -> list[Any]:
    """Calls `action` with the first admin request that `is_due`, before it is sent. The result then holds that request."""
    call, seen = AdminClient.call_with_retries, []

    def call_after_action(admin: AdminClient, request: Any) -> Any:
        if is_due(request):
            seen.append(request)
            if seen[0] is request and len(seen) == 1:
                action(request)
        return call(admin, request)

    monkeypatch.setattr(AdminClient, "call_with_retries", call_after_action)
    return seen


def is_later_load(request: Any) -> bool:
    return isinstance(request, admin_pb2.LoadRecordsRequest) and any(key > b"key 03000" for key in request.keys[:1])


def shard_of(cluster: Cluster, key: bytes) -> int:
    return next(each.shard for each in cluster.info().shards for of in each.ranges if of.lo <= slot_of(key) < of.hi)


@pytest.mark.parametrize("fault", ["failover", "split"])
def test_a_restore_survives_a_failover_and_a_split(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    """Halfway through, the shard that gets the next key loses its leader, or is split."""
    with running(tmp_path, shards=2) as cluster:
        fill(cluster)
        command(cluster, "backup", "save", tmp_path / "backups")

        def disturb(request: Any) -> None:
            shard = shard_of(cluster, request.keys[0])
            if fault == "failover":
                cluster.leader_of(shard).kill()
            else:
                cluster.admin(cluster.nodes[0]).SplitShard(admin_pb2.SplitShardRequest(shard=shard), timeout=60)
                wait_until(lambda: shard_of(cluster, request.keys[0]) != shard, "the split")

        disturbed = do_once_before(monkeypatch, is_later_load, disturb)
        command(cluster, "backup", "restore", tmp_path / "backups", "--namespace=shop", "--into=copy")
        assert disturbed
        assert VALUES == values_in(cluster, "copy")


@pytest.mark.parametrize("fault", ["failover", "split"])
def test_a_conversion_survives_the_loss_of_its_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """The node from which it reads a shard is killed, or the shard is split before it is copied."""
    with running(tmp_path, shards=2) as cluster:
        fill(cluster)
        names = {each.node: each.name for each in cluster.info().nodes}

        def is_due(request: Any) -> bool:
            if fault == "split":
                return isinstance(request, admin_pb2.CopyShardRequest)
            return isinstance(request, admin_pb2.ReadCopyRequest) and request.offset > 0

        def disturb(request: Any) -> None:
            if fault == "failover":
                return next(node for node in cluster.nodes if node.name == names[request.of.node]).kill()
            shard = request.of.shard
            cluster.admin(cluster.nodes[0]).SplitShard(admin_pb2.SplitShardRequest(shard=shard), timeout=60)
            wait_until(
                lambda: not any(each.shard == shard and each.ranges for each in cluster.info().shards), "the split"
            )

        disturbed = do_once_before(monkeypatch, is_due, disturb)
        done = CliRunner().invoke(main, ["namespace", "convert", "shop", "--pinned", "--endpoints", cluster.endpoints])
        assert (0, True) == (done.exit_code, bool(disturbed)), done.output
        assert VALUES == values_in(cluster, "shop")


def test_a_restore_resumes_after_the_command_and_all_nodes_are_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second run sends fewer keys than the backup has, and leaves no temporary namespace."""
    with running(tmp_path, shards=1) as cluster:
        fill(cluster)
        command(cluster, "backup", "save", tmp_path / "backups")
        words = ["backup", "restore", str(tmp_path / "backups"), "--namespace=shop", "--into=copy"]

        def loaded_keys() -> int:
            listed = cluster.admin(cluster.nodes[0]).ListNamespaces(admin_pb2.ListNamespacesRequest(), timeout=60)
            return sum(each.keys for each in listed.namespaces if each.name.startswith("copy.restoring-"))

        slowly = [sys.executable, "-m", "raftcache.cli", *words, "--rate=300kB", "--endpoints", cluster.endpoints]
        with subprocess.Popen(slowly, stderr=subprocess.DEVNULL) as process:
            try:
                wait_until(lambda: loaded_keys() > len(VALUES) // 4, "a quarter of the keys")
            finally:
                process.kill()
        for node in cluster.nodes:
            node.kill()
        cluster.restart(*cluster.nodes)
        sent = do_once_before(monkeypatch, lambda each: isinstance(each, loader.LoadRequest), lambda _: None)
        said = command(cluster, *words)
        assert re.search(r"continuing an interrupted restore.* with 6,000 keys; 0 had expired", said, re.DOTALL), said
        assert sum(len(request.records) for request in sent) < len(VALUES) * 0.9
        assert (VALUES, 0) == (values_in(cluster, "copy"), loaded_keys())


def write_extreme_values(redis: Redis) -> dict[bytes, list[tuple[object, ...]]]:
    """Writes the largest value of each shape, and those that release 0.5.0 could not restore into a namespace. Returns
    the commands that read each key.
    """
    large, long_key = random.Random(0).randbytes(16 << 20), b"k" * (64 << 10)
    fields = [b"field %d" % number for number in range(500)]
    consumers = [b"%065000d" % number for number in range(400)]
    writes: list[tuple[object, ...]] = [
        ("SET", long_key, large, "PXAT", EXPIRY_MS),
        ("SET", "latest", "v", "PXAT", 2**63 - 1),
        ("HSET", "hash value", "f", large),
        ("HSET", "hash field", large, "v"),
        ("HSET", "field with a TTL", large[: 11 << 20], "v"),
        ("HPEXPIREAT", "field with a TTL", 2**46 - 1, "FIELDS", 1, large[: 11 << 20]),
        ("HSET", long_key[1:], *(word for field in fields for word in (field, "v"))),
        *(("HPEXPIREAT", long_key[1:], EXPIRY_MS + at, "FIELDS", 1, each) for at, each in enumerate(fields)),
        ("RPUSH", "list", "first", large, "last"),
        ("SADD", "set", large, "small"),
        ("ZADD", "zset", "inf", large, "-inf", "small"),
        ("XADD", "entry", "1-1", "f", large[:-100]),
        ("XADD", "wide entry", "1-1", *range(200_000)),
        ("XGROUP", "CREATE", "consumers", "g", 0, "MKSTREAM"),
        *(("XGROUP", "CREATECONSUMER", "consumers", "g", name) for name in consumers),
        ("XADD", "pending", "9-0", "f", "v"),
        ("XGROUP", "CREATE", "pending", "g", 0),
        ("XREADGROUP", "GROUP", "g", "c", "STREAMS", "pending", ">"),
        ("XTRIM", "pending", "MAXLEN", 0),
        ("XSETID", "pending", "5-0"),
        ("SETRANGE", "bitmap", (512 << 20) - (1 << 20), large[: 1 << 20]),
        ("PFADD", "hyperloglog", *range(5000)),
        ("GEOADD", "places", 13.4, 52.5, "Berlin"),
    ]
    for each in writes:
        redis.execute_command(*each)
    return {
        long_key: [("GET",)],
        b"latest": [("GET",)],
        b"hash value": [("HGETALL",)],
        b"hash field": [("HGETALL",)],
        b"field with a TTL": [("HGETALL",), ("HPEXPIRETIME", "FIELDS", 1, large[: 11 << 20])],
        long_key[1:]: [("HGETALL",), ("HPEXPIRETIME", "FIELDS", len(fields), *fields)],
        b"list": [("LRANGE", 0, -1)],
        b"set": [("SISMEMBER", large), ("SCARD",)],
        b"zset": [("ZRANGE", 0, -1, "WITHSCORES")],
        b"entry": [("XRANGE", "-", "+")],
        b"wide entry": [("XRANGE", "-", "+")],
        b"consumers": [("XLEN",)],
        b"pending": [("XPENDING", "g")],
        b"bitmap": [("STRLEN",), ("GETRANGE", -(2 << 20), -1)],
        b"hyperloglog": [("PFCOUNT",)],
        b"places": [("GEOHASH", "Berlin")],
    }


def digests(redis: Redis, reads: dict[bytes, list[tuple[object, ...]]]) -> list[str]:
    """Returns a digest of the reply to each read. A failed assertion then prints no huge value."""
    replies = [redis.execute_command(name, key, *rest) for key, each in reads.items() for name, *rest in each]
    assert 0 <= redis.pexpiretime(next(iter(reads))) - EXPIRY_MS < 5000, "a restore may add some milliseconds"
    replies += [redis.dbsize(), [each["name"] for each in redis.xinfo_consumers("consumers", "g")]]
    return [hashlib.sha256(repr(reply).encode()).hexdigest()[:12] for reply in replies]


@pytest.mark.long
def test_whatever_a_node_can_store_comes_back(tmp_path: Path) -> None:
    """That holds for the restore of a namespace, for a conversion, and for the restore of a cluster."""
    port, backups = free_port(), tmp_path / "backups"
    settings = LARGE_NODE | {"listen.redis": f"127.0.0.1:{port}"}
    with (
        running(tmp_path / "old", nodes=1, shards=2, settings=settings) as old,
        Redis(port=port, socket_timeout=120) as redis,
    ):
        reads = write_extreme_values(redis)
        expected = digests(redis, reads)
        command(old, "backup", "save", backups, "--rate=0")
        redis.flushall()
        command(old, "backup", "restore", backups, "--namespace=redis-0", "--yes")
        assert expected == digests(redis, reads)
        command(old, "namespace", "convert", "redis-0", "--sharded")
        assert expected == digests(redis, reads)
    with (
        running(tmp_path / "new", nodes=1, shards=3, settings=settings) as new,
        Redis(port=port, socket_timeout=120) as redis,
    ):
        command(new, "backup", "restore", backups)
        assert expected == digests(redis, reads)
