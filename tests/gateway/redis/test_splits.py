"""redis-py's clients with their default settings but for the timeout, while every shard of a real cluster is split twice."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from pathlib import Path
from threading import Event

import pytest
import redis

from tests.framework.gateway.redis_servers import BOTH_KINDS, COUNT
from tests.framework.processes.cluster import Cluster, Node
from tests.framework.processes.operator import operate
from tests.framework.processes.ports import free_port

Client = redis.Redis | redis.RedisCluster
TAGS = ["{b}", "{c}", "{d}", "{a}"]
"""A hash tag in each quarter of the slots."""


class Workloads:
    """The work of one client. Each method runs until `stop` is set, checks every reply, and returns its rounds."""

    def __init__(self, name: str, client: Client, stop: Event) -> None:
        self.name, self.client, self.stop = name, client, stop

    def repeat(self, step: Callable[[str, int], None]) -> int:
        """Calls `step` with a key prefix in each quarter of the slots, and the number of the round from 1."""
        for number in count(1):
            for tag in TAGS:
                step(tag + self.name, number)
            if self.stop.wait(0.005):
                break
        return number

    def counters(self) -> int:
        def step(prefix: str, number: int) -> None:
            assert number == self.client.incr(f"{prefix}:counter")
            assert b"%d" % number == self.client.get(f"{prefix}:counter")

        return self.repeat(step)

    def scripts(self) -> int:
        def step(prefix: str, number: int) -> None:
            assert number == self.client.eval(COUNT, 1, f"{prefix}:script")
            transaction = self.client.pipeline(transaction=True).incr(f"{prefix}:multi").rpush(f"{prefix}:log", number)
            assert [number, number] == transaction.execute()

        return self.repeat(step)

    def queues(self) -> int:
        with ThreadPoolExecutor(1) as worker:

            def step(prefix: str, number: int) -> None:
                popped = worker.submit(self.client.blpop, [f"{prefix}:queue"], 0)
                self.stop.wait(0.005)  # Usually the worker is blocked by then.
                self.client.rpush(f"{prefix}:queue", number)
                assert b"%d" % number == popped.result()[1]

            return self.repeat(step)

    def functions(self) -> int:
        """Each round replaces the library, and the new code must run at once in every shard."""

        def step(prefix: str, number: int) -> None:
            if prefix.startswith(TAGS[0]):
                body = f"function(keys) return {{{number}, redis.call('hincrby', keys[1], 'calls', 1)}} end"
                source = f"#!lua name={self.name}\nredis.register_function('{self.name}', {body})"
                self.client.function_load(source, replace=True)
            assert [number, number] == self.client.fcall(self.name, 1, f"{prefix}:hash")
            assert [1] == self.client.hexpire(f"{prefix}:hash", 900, "calls")

        return self.repeat(step)

    def groups(self) -> int:
        with ThreadPoolExecutor(1) as worker:

            def step(prefix: str, number: int) -> None:
                stream = f"{prefix}:stream"
                if number == 1:
                    self.client.xgroup_create(stream, "workers", mkstream=True)
                read = worker.submit(self.client.xreadgroup, "workers", "worker", {stream: ">"}, block=0)
                self.stop.wait(0.005)
                entry = self.client.xadd(stream, {"number": number})
                assert entry in repr(read.result()).encode()
                assert 1 == self.client.xpending(stream, "workers")["pending"]
                assert 1 == self.client.xack(stream, "workers", entry)

            return self.repeat(step)

    def subscriptions(self) -> int:
        self.client.config_set("notify-keyspace-events", "KA")
        with self.client.pubsub() as subscriber:
            channels = [f"{tag}{self.name}:news" for tag in TAGS]
            channels += [f"__keyspace@0__:{tag}{self.name}:watched" for tag in TAGS]
            subscriber.subscribe(*channels)
            assert ["subscribe"] * len(channels) == [subscriber.get_message(timeout=60)["type"] for _ in channels]

            def step(prefix: str, number: int) -> None:
                self.client.publish(f"{prefix}:news", number)
                assert b"%d" % number == subscriber.get_message(timeout=60)["data"]
                self.client.set(f"{prefix}:watched", number)
                assert f"__keyspace@0__:{prefix}:watched".encode() == subscriber.get_message(timeout=60)["channel"]

            return self.repeat(step)


def port_of(node: Node, listener: str) -> int:
    return int(str(node.settings[f"listen.{listener}"]).rpartition(":")[2])


@pytest.mark.long
@BOTH_KINDS
def test_clients_see_no_error_and_exact_results(tmp_path: Path, kind: str) -> None:
    """The only errors that the nodes send are redirections, so the clients' own retries hide none."""
    settings = {"redis.database_kind": kind, "redis.deadline_ms": 120_000}
    with closing(Cluster(tmp_path, shards=1, settings=settings)) as cluster:
        for node in cluster.nodes:
            node.settings |= {f"listen.{each}": f"127.0.0.1:{free_port()}" for each in ("redis", "redis_cluster")}
        cluster.start()
        cluster.wait_preferred_leaders()
        first, stop = cluster.nodes[0], Event()
        with (
            redis.Redis("127.0.0.1", port_of(first, "redis"), socket_timeout=180) as standalone,
            redis.RedisCluster("127.0.0.1", port_of(first, "redis_cluster"), socket_timeout=180) as clustered,
            ThreadPoolExecutor(12) as pool,
        ):
            standalone.mset({f"idle{number}": number for number in range(1000)})
            clients = [Workloads("standalone", standalone, stop), Workloads("cluster", clustered, stop)]
            running = [
                pool.submit(work)
                for each in clients
                for work in (each.counters, each.scripts, each.functions, each.queues, each.groups, each.subscriptions)
            ]
            try:
                for _ in range(2):
                    for shard in [each for each in cluster.info().shards if each.ranges]:
                        middle = (shard.ranges[0].lo + shard.ranges[0].hi) // 2
                        operate(cluster, "shard", "split", str(shard.shard), "--at", str(middle), "--wait")
            finally:
                stop.set()
            rounds = [each.result() for each in running]
            assert min(rounds) > 1
            assert 4 == len([each for each in cluster.info().shards if each.ranges])
            assert 1000 + 2 * 7 * len(TAGS) == standalone.dbsize() == len(set(standalone.scan_iter(count=500)))
        for node in cluster.nodes:
            with redis.Redis("127.0.0.1", port_of(node, "redis"), socket_timeout=180) as client:
                # This leaves out unknown commands, such as the CLIENT MAINT_NOTIFICATIONS of redis-py's handshake.
                failed = {name: each["failed_calls"] for name, each in client.info("commandstats").items()}
                errors = client.info("errorstats")
                moved, aborted = [
                    errors.get(f"errorstat_{code}", {}).get("count", 0) for code in ("MOVED", "EXECABORT")
                ]
                assert moved + aborted == sum(failed.values()), (errors, failed)
                assert aborted <= moved  # As in Redis Cluster, a MOVED inside MULTI makes its EXEC fail.
