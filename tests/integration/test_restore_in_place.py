"""`raftcache backup restore --namespace` over namespaces that clients are using."""

import itertools
import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis
from click.testing import CliRunner
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftcache import Cache, Client, Fenced, ops
from raftcache.cli import main
from raftcache.clock import SystemClock
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.output import format_timestamp
from tests.framework.processes.cluster import Cluster, running, wait_until
from tests.framework.processes.redis_ports import port_of, serving_redis

pytestmark = pytest.mark.slow


def command(cluster: Cluster, *words: object, code: int = ExitCode.OK) -> str:
    variables = {"RAFTCACHE_TIMEOUT": "60s", "RAFTCACHE_ENDPOINTS": cluster.endpoints}
    done = CliRunner().invoke(main, list(map(str, words)), env=variables)
    assert code == done.exit_code, f"{done.output}{done.exception!r}"
    return done.stderr if code else done.stdout


def connect(cluster: Cluster, database: int) -> redis.Redis:
    return redis.Redis(port=port_of(cluster), db=database, retry=Retry(NoBackoff(), 0), socket_timeout=100)


@contextmanager
def counting(increment: Callable[[], int]) -> Iterator[list[int]]:
    """Calls `increment` in a thread from before the block until after it, and yields the list of its results."""
    results, stop = [increment()], threading.Event()

    def count() -> None:
        while not stop.wait(0.002):
            results.append(increment())

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(count)
        try:
            yield results
        finally:
            stop.set()
        future.result()
    results.append(increment())


def test_a_flushall_is_undone_under_clients_that_notice_no_error(tmp_path: Path) -> None:
    """Each counter jumps once, to its saved value, and its last value before that is kept in the replaced namespace."""
    backups = tmp_path / "backups"
    with (
        ThreadPoolExecutor(1) as pool,
        serving_redis(tmp_path) as cluster,
        Client(cluster.endpoints, timeout=60) as client,
        connect(cluster, 0) as cache,
        connect(cluster, 1) as queue,
    ):
        cache.set("n", 10**6)
        queue.rpush("jobs", "saved")
        client.incr("n", 10**6)
        command(cluster, "backup", "save", backups, "good")
        before = format_timestamp(SystemClock().wall_ms())
        cache.flushall()
        client.delete("n")
        command(cluster, "backup", "save", backups, "empty")
        restore = ("backup", "restore", backups, "--namespace=redis-*", "--namespace=default")
        job = pool.submit(queue.blpop, ["jobs"], 90)
        with counting(lambda: cache.incr("n")) as of_redis, counting(lambda: client.incr("n")) as of_grpc:
            assert "but 1 in good" in command(cluster, *restore, "--yes", code=ExitCode.PRECONDITION)
            assert "has no keys" in command(cluster, *restore, "empty", "--yes", code=ExitCode.NOT_FOUND)
            assert "add --yes" in command(cluster, *restore, "--before", before, code=ExitCode.PRECONDITION)
            done = json.loads(command(cluster, *restore, "--before", before, "--yes", "-o", "json"))
        assert (b"jobs", b"saved") == tuple(job.result())
        replaced = {each["namespace"]: each["replaced_namespace"] for each in done["namespaces"]}
        for name, counts in (("redis-0", of_redis), ("default", of_grpc)):
            last = int(command(cluster, "get", "n", "--namespace", replaced[name]))
            assert [(last, 10**6 + 1)] == [pair for pair in itertools.pairwise(counts) if pair[1] != pair[0] + 1]
        assert "redis-1." not in command(cluster, "namespace", "list")


def test_a_restored_default_namespace_has_every_feature(tmp_path: Path) -> None:
    """It has another number, and its first number is dropped. Nothing may still assume that one."""
    with (
        running(tmp_path, nodes=1, shards=2) as cluster,
        Client(cluster.endpoints, timeout=60) as client,
        Client(cluster.endpoints, timeout=60, cache=Cache(max_bytes=1 << 20)) as caching,
    ):
        client.put("saved", b"1")
        command(cluster, "backup", "save", tmp_path / "first")
        client.delete("saved")
        wait_until(lambda: caching.get("saved") is None and caching.cache_stats().hits > 0, "a cached absence")
        command(cluster, "backup", "restore", tmp_path / "first", "--namespace=default")
        assert "replaced" not in command(cluster, "namespace", "list")
        assert b"1" == caching.get("saved").value
        hits = caching.cache_stats().hits
        wait_until(lambda: caching.get("saved") and caching.cache_stats().hits > hits, "a cached value")
        with client.watch(prefix="k") as watch, client.lock("lock") as lock, client.lease("l", ttl=60) as lease:
            client.put("k", b"", guard=lock.guard, ttl=0.05)
            assert [b"k", b"k"] == [event.key for event in itertools.islice(watch, 2)]
            client.put("l", b"", lease=lease)
        client.batch([ops.put("a", b""), ops.put("b", b"")])
        client.batch([ops.incr("c"), ops.delete("b")])
        command(cluster, "shard", "split", 1)
        cluster.nodes[0].kill()
        cluster.nodes[0].start()
        assert [b"a", b"c", b"saved"] == [entry.key for entry in client.scan()]
        command(cluster, "backup", "save", tmp_path / "second")
        command(cluster, "del", "--all", "--yes")
        command(cluster, "backup", "restore", tmp_path / "second")
        assert [b"a", b"c", b"saved"] == [entry.key for entry in client.scan()]


@pytest.mark.parametrize("options", [["--pinned"], []], ids=["pinned", "sharded"])
def test_a_holder_from_before_a_restore_or_a_drop_is_fenced(tmp_path: Path, options: list[str]) -> None:
    """No slot has seen a newer token by then. The next holder's token passes."""
    create = ("namespace", "create", "jobs", *options)
    restore = ("backup", "restore", tmp_path / "store", "--namespace=jobs", "--yes")
    with running(tmp_path, nodes=1, shards=2) as cluster:
        command(cluster, *create)
        with Client(cluster.endpoints, namespace="jobs", timeout=60) as client:
            client.put("k", b"saved")
            command(cluster, "backup", "save", tmp_path / "store")
            for commands in ([restore], [("namespace", "drop", "jobs", "--yes"), create], [restore]):
                with client.lock("lock") as lock:
                    guard = lock.guard
                    client.put("k", b"current", guard=guard)
                for words in commands:
                    command(cluster, *words)
                with pytest.raises(Fenced):
                    client.put("k", b"late", guard=guard)
