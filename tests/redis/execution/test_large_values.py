"""Values, elements and messages of exactly 16 MiB work with default settings on real nodes that have 2 GiB."""

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path

import pytest
from click.testing import CliRunner
from redis import Redis, ResponseError

from raftcache import Cache, Client, ValueTooLarge, ops
from raftcache.cli import main
from tests.framework.processes.cluster import Cluster, running, wait_until
from tests.framework.processes.redis_ports import serving_redis

pytestmark = [pytest.mark.slow, pytest.mark.long]

LARGE = random.Random(0).randbytes(16 << 20)
OTHER = LARGE[::-1]
SETTINGS = {"limits.memory_bytes_max": "2GiB", "redis.deadline_ms": 120_000, "redis.database_kind": "pinned"}
"""The deadline allows for a crowded machine."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with serving_redis(tmp_path_factory.mktemp("large"), SETTINGS) as started:
        yield started


@pytest.fixture
def redis(cluster: Cluster) -> Iterator[list[Redis]]:
    """A client of each node, of which two follow."""
    clients = [Redis.from_url(f"redis://{node.settings['listen.redis']}", socket_timeout=120) for node in cluster.nodes]
    clients[0].flushall()
    # The large replies of an earlier test may have ended a session. A crowded machine repeats a large write, whose outcome
    # would then be unknown.
    for each in clients:
        each.getdel("absent")
    yield clients
    for each in clients:
        each.close()


def cli(cluster: Cluster, *words: object) -> bytes:
    done = CliRunner().invoke(main, [*map(str, words), "--endpoints", cluster.endpoints, "--timeout", "120s"])
    assert 0 == done.exit_code, (done.stderr, done.exception)
    return done.stdout_bytes


def test_strings_and_elements_pass_through_every_node(redis: list[Redis]) -> None:
    """Three clients write them at once. Each gets them back as the replies of writes, which sessions keep."""
    with ThreadPoolExecutor() as pool:
        assert all(pool.map(lambda each: each.set(id(each), LARGE) and each.rpush("list", OTHER), redis))
    for each in redis:
        assert [True, True] == [LARGE == each.getdel(id(each)), OTHER == each.lpop("list")]
    with pytest.raises(ResponseError, match=r"limits\.value_bytes_max"):
        redis[0].set("k", LARGE + b"x")


def test_scripts_and_pipelines_return_them(redis: list[Redis]) -> None:
    """The replies of the pipeline together exceed the node's memory for requests."""
    assert len(LARGE) == redis[0].eval("redis.call('set', 'k', ARGV[1]) return #redis.call('get', 'k')", 0, LARGE)
    pipeline = redis[1].pipeline(transaction=False)
    for _ in range(12):
        pipeline.get("k")
    assert [True] * 12 == [LARGE == each for each in pipeline.execute()]


def test_subscribers_get_messages_and_keyspace_events(redis: list[Redis]) -> None:
    """An overwrite takes twice the watch history."""
    redis[0].config_set("notify-keyspace-events", "KA")
    with redis[1].pubsub(ignore_subscribe_messages=True) as subscriber:
        subscriber.subscribe("channel", "__keyspace@0__:k")
        wait_until(lambda: redis[0].pubsub_numsub("channel")[0][1] == 1, "the subscription")
        messages = subscriber.listen()
        for value in LARGE, OTHER:
            redis[0].set("k", value)
            assert b"set" == next(messages)["data"]
            assert (1, True) == (redis[2].publish("channel", value), value == next(messages)["data"])


def test_the_python_client_writes_reads_scans_and_watches_them(cluster: Cluster) -> None:
    """The client cache passes them by."""
    with Client(cluster.endpoints, timeout=120, cache=Cache(max_bytes=64 << 20)) as client:
        with client.watch(prefix="large", previous=True) as watch:
            events = iter(watch)
            for value in LARGE, OTHER:
                client.put("large1", value)
                (event,) = islice(events, 1)
                assert [True, True] == [value == event.entry.value, value == client.get("large1").value]
            assert hash(LARGE) == hash(event.previous.value)
        assert not isinstance(client.batch([ops.put("large2", LARGE), ops.put("large3", b"v")])[0], Exception)
        assert [hash(OTHER), hash(LARGE), hash(b"v")] == [hash(each.value) for each in client.scan(prefix="large")]
        with pytest.raises(ValueTooLarge):
            client.put("large4", LARGE + b"x")
        client.batch([ops.delete(f"large{number}") for number in range(4)])


def test_they_survive_a_split_a_backup_and_an_export(cluster: Cluster, redis: list[Redis], tmp_path: Path) -> None:
    """The backup is restored into a new cluster, from which the keys return by an export."""
    redis[0].set("string", LARGE)
    redis[0].hset("hash", "field", OTHER)
    redis[0].setrange("bitmap", len(LARGE) - 50_000, LARGE[:50_000])
    for shard in cluster.info().shards[1:]:
        cli(cluster, "shard", "split", shard.shard, "--wait")
    cli(cluster, "backup", "save", tmp_path / "backups")
    with running(tmp_path / "new", nodes=1, shards=1, settings=SETTINGS) as new:
        cli(new, "backup", "restore", tmp_path / "backups")
        (tmp_path / "keys").write_bytes(cli(new, "export", "--namespace", "redis-0"))
    redis[0].flushall()
    cli(cluster, "import", tmp_path / "keys", "--namespace", "redis-0")
    assert [True, True] == [LARGE == redis[1].get("string"), OTHER == redis[2].hget("hash", "field")]
    assert hash(LARGE[:50_000].rjust(len(LARGE), b"\0")) == hash(redis[0].get("bitmap"))
