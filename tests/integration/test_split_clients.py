"""Both Python clients and a generated stub work on real nodes while every shard is split twice."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import grpc
import pytest

from raftcache import cached, ops
from raftcache.admin.v1 import admin_pb2
from raftcache.client import AsyncClient, Client
from raftcache.v1 import kv_pb2, kv_pb2_grpc, types_pb2
from tests.framework.network.grpc_errors import details_of
from tests.framework.processes.cluster import Cluster, running, wait_until

pytestmark = pytest.mark.slow

TIMEOUT_SECONDS = 60
NAMES = [str(number) for number in range(12)]
STEADY_KEYS = [b"steady:%03d" % number for number in range(200)]
COMPUTATIONS = count()


def next_computation() -> int:
    """Returns how often it has been called before."""
    return next(COMPUTATIONS)


class Workloads:
    """Clients that check every result, in rounds, until `stop` is set. Any error ends a client and fails the test."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.stop = threading.Event()
        self.rounds: dict[str, int] = {}
        """The rounds that each client has begun."""
        self.restamped = 0
        """How often the generated stub has had to open a new session."""

    def goes_on(self, name: str) -> int:
        """Returns the number of the client's next round, counted from 1, or 0 if it is to stop."""
        self.rounds[name] = self.rounds.get(name, 0) + 1
        return 0 if self.stop.wait(0.002) else self.rounds[name]

    def threads(self) -> None:
        """Unary calls, batches and a cached function of the blocking client, while it holds a lease and a lock."""
        with Client(self.cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
            compute = cached(rc, ttl=600, tags=["all"])(next_computation)
            with rc.lease("{leased}", ttl=60) as lease, rc.lock("held", ttl=60) as lock:
                rc.put("{leased}key", b"v", lease=lease)
                while number := self.goes_on("threads"):
                    assert number == rc.incr("unary")
                    assert [number] * len(NAMES) == rc.batch([ops.incr(f"batch:{name}") for name in NAMES])
                    puts = rc.batch([ops.put(f"put:{name}", b"%d" % number) for name in NAMES])
                    assert not any(isinstance(outcome, Exception) for outcome in puts), puts
                    assert {number} == {entry and entry.version for entry in rc.get_many(f"put:{n}" for n in NAMES)}
                    rc.put("guarded", b"v", guard=lock.guard)
                    assert 0 == compute()
                assert 60 == rc.keep_alive(lease.id)
            assert (None, None) == (rc.get("{leased}key"), rc.lock_holder("held"))

    def pipeline(self) -> None:
        """A pipeline that always has increments of the same keys in flight."""
        with Client(self.cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc, rc.pipeline(window=64) as pipeline:
            futures = []
            while self.goes_on("pipeline"):
                futures += [pipeline.incr(f"pipeline:{name}") for name in NAMES[:4] * 2]
            assert [position // 4 + 1 for position in range(len(futures))] == [each.result() for each in futures]

    async def tasks(self) -> None:
        """Concurrent increments, a pipeline, a lock and a range delete of the asyncio client."""
        async with AsyncClient(self.cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc, rc.pipeline() as pipeline:
            token = 0
            while number := self.goes_on("tasks"):
                piped = [await pipeline.incr("piped") for _ in range(4)]
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(rc.incr(f"task:{name}"), name=name) for name in NAMES]
                assert {number} == {task.result() for task in tasks}
                assert list(range(4 * number - 3, 4 * number + 1)) == [await each for each in piped]
                async with rc.lock("taken", ttl=60) as lock:
                    assert token < lock.token
                    token = lock.token
                assert len(NAMES) == await rc.count(prefix="task:")
                await rc.batch([ops.put(f"doomed:{name}", b"") for name in NAMES])
                assert len(NAMES) == await rc.delete_range(prefix="doomed:")

    def stub(self) -> None:
        """A generated stub without sessions at each node in turn, and one session that it keeps as the documents say."""
        stubs = [self.cluster.kv(node) for node in self.cluster.nodes]
        stamp = self.new_stamp(stubs[0])
        while number := self.goes_on("stub"):
            kv = stubs[number % len(stubs)]
            increment = kv_pb2.IncrementRequest(key=b"stub", delta=1)
            batch = kv_pb2.BatchRequest(operations=[kv_pb2.Operation(increment=increment)] * 2)
            assert 3 * number - 2 == kv.Increment(increment, timeout=TIMEOUT_SECONDS).value
            results = kv.Batch(batch, timeout=TIMEOUT_SECONDS).results
            assert [3 * number - 1, 3 * number] == [result.increment.value for result in results], results
            assert STEADY_KEYS == self.scan_steady_keys(stubs)
            assert number == self.increment_in_session(kv, stamp)

    def increment_in_session(self, kv: kv_pb2_grpc.KvServiceStub, stamp: types_pb2.SessionStamp) -> int:
        """Increments a key with the next number of `stamp`, which moves to a new session after WRONG_SHARD."""
        while True:
            stamp.sequence = stamp.first_unacked = stamp.sequence + 1
            try:
                request = kv_pb2.IncrementRequest(key=b"stamped", delta=1, stamp=stamp)
                return kv.Increment(request, timeout=TIMEOUT_SECONDS).value
            except grpc.RpcError as error:
                status = dict(error.trailing_metadata())["grpc-status-details-bin"]
                if details_of(status)[1]["ErrorInfo"].reason != "WRONG_SHARD":
                    raise
            self.restamped += 1
            stamp.CopyFrom(self.new_stamp(kv))

    @staticmethod
    def new_stamp(kv: kv_pb2_grpc.KvServiceStub) -> types_pb2.SessionStamp:
        opened = kv.OpenSession(kv_pb2.OpenSessionRequest(key=b"stamped"), timeout=TIMEOUT_SECONDS)
        return types_pb2.SessionStamp(session=opened.session)

    @staticmethod
    def scan_steady_keys(stubs: list[kv_pb2_grpc.KvServiceStub]) -> list[bytes]:
        """Lists the keys that never change, and takes each page from the next node."""
        request, keys = kv_pb2.ScanRequest(lo=b"steady:", hi=b"steady;", limit=50), []
        for page_number in count():
            page = stubs[page_number % len(stubs)].Scan(request, timeout=TIMEOUT_SECONDS)
            keys += [entry.key for entry in page.entries]
            request.page_token = page.next_page_token
            if not request.page_token:
                break
        return keys


def test_clients_get_exact_results_and_no_error_while_shards_are_split_twice(tmp_path: Path) -> None:
    """One shard becomes four under load. A client that was idle meanwhile then writes with a map two splits old."""
    with running(tmp_path, shards=1) as cluster, Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as idle:
        admin, loads = cluster.admin(cluster.nodes[0]), Workloads(cluster)
        idle.batch([ops.put(key, b"") for key in STEADY_KEYS])
        with ThreadPoolExecutor(4) as pool:
            clients = [pool.submit(each) for each in (loads.threads, loads.pipeline, loads.stub)]
            clients.append(pool.submit(asyncio.run, loads.tasks()))

            def wait_for_rounds() -> None:
                before = dict(loads.rounds)

                def advanced() -> bool:
                    rounds = [number - before.get(name, 0) for name, number in dict(loads.rounds).items()]
                    return any(each.done() for each in clients) or (len(rounds) == len(clients) and min(rounds) > 1)

                wait_until(advanced, "a whole round of each client", seconds=TIMEOUT_SECONDS)

            def split(shard: int, at: int) -> None:
                job = admin.SplitShard(admin_pb2.SplitShardRequest(shard=shard, at=at), timeout=TIMEOUT_SECONDS).job
                wait_until(lambda: is_done(job), f"the split of shard {shard}", seconds=TIMEOUT_SECONDS)

            def is_done(job: int) -> bool:
                request = admin_pb2.GetJobRequest(name=str(job))
                return admin.GetJob(request, timeout=TIMEOUT_SECONDS).job.state == "done"

            try:
                for shard, at in ((1, 8192), (2, 4096), (3, 12288)):
                    wait_for_rounds()
                    split(shard, at)
                wait_for_rounds()
            finally:
                loads.stop.set()
            for client in clients:
                client.result()
        assert 2 == loads.restamped
        assert [1] * len(NAMES) == idle.batch([ops.incr(f"idle:{name}") for name in NAMES])
        assert [4, 5, 6, 7] == [each.shard for each in idle.shard_map().shards]
