"""Sessions under kill -9: every acknowledged increment counts exactly once."""

import asyncio
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from raftcache import ops
from raftcache.client import AmbiguousResult, AsyncClient, Client
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster, Node, wait_until

TOP = Path(__file__).parents[2]
WORKERS = 4


class Tally:
    """What one kind of client has counted, on a key of its own."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.done = 0
        """Acknowledged increments."""
        self.ambiguous = 0
        """Increments of which nobody knows."""
        self.stored = 0
        """What the cluster has in the end."""
        self._lock = threading.Lock()

    def add(self, count: int = 1) -> None:
        with self._lock:
            self.done += count

    def doubt(self) -> None:
        with self._lock:
            self.ambiguous += 1


class Storm:
    """Four kinds of clients that increment keys of one shard, while its leader is killed."""

    def __init__(self, cluster: Cluster) -> None:
        tag = uuid.uuid4().hex[:12]
        self.cluster = cluster
        self.threads, self.tasks, self.without_sessions, self.pipeline = (
            Tally(f"{{{tag}}}{kind}") for kind in ("threads", "tasks", "without", "pipeline")
        )
        self.tallies = (self.threads, self.tasks, self.without_sessions, self.pipeline)
        self.stopping = False
        self.futures: list[Future[int]] = []
        """Of the pipeline."""
        self.pipeline_is_full: Callable[[], bool] = lambda: False
        self._looks: list[int] = []

    def run(self) -> None:
        """Lets them work, kills the leader, and lets them work on."""
        endpoints = self.cluster.endpoints
        leader = self.leader()
        with (
            self.client(endpoints) as rc,
            self.client(endpoints, sessions=False) as bare,
            self.client(leader.address) as of_leader,
            ThreadPoolExecutor(2 * WORKERS + 2) as pool,
        ):
            running = [pool.submit(self.count_in_thread, rc) for _ in range(WORKERS)]
            running += [pool.submit(self.count_with_doubt, bare) for _ in range(WORKERS)]
            running += [pool.submit(asyncio.run, self.count_in_tasks())]
            running += [pool.submit(self.count_in_pipeline, of_leader)]
            try:
                self.wait_for_work()
                # A pipeline that ended by a mistake is not waited for: what it raised is raised below.
                ended = running[-1].done
                wait_until(lambda: ended() or any(one.done() for one in self.futures), "a response in the pipeline")
                # It stops responding, and dies with a full window of operations.
                leader.pause()
                wait_until(lambda: ended() or self.pipeline_stays_full(), "the pipeline to be full")
                leader.kill()
                self.wait_for_work()
            finally:
                self.stopping = True
            for one in running:
                one.result(TIMEOUT_SECONDS)
            for tally in self.tallies:
                tally.stored = rc.incr(tally.key, 0)

    def pipeline_stays_full(self) -> bool:
        """Whether ten looks in a row found it full of the same requests. At first, responses may still be on their way."""
        self._looks.append(len(self.futures) if self.pipeline_is_full() else 0)
        return len(self._looks) >= 10 and 0 < min(self._looks[-10:]) == max(self._looks[-10:])

    def client(self, endpoints: str, **options: Any) -> Client:
        return Client(endpoints, timeout=TIMEOUT_SECONDS, **options)

    def leader(self) -> Node:
        with self.client(self.cluster.endpoints) as rc:
            wait_until(lambda: bool(rc.shard_map().shard_of(self.threads.key).leader), "a leader")
            address = rc.shard_map().shard_of(self.threads.key).leader
            return next(node for node in self.cluster.nodes if node.address == address)

    def wait_for_work(self) -> None:
        """Until each has counted some more."""
        then = [tally.done for tally in self.tallies]
        pairs = list(zip(self.tallies, then, strict=True))
        wait_until(lambda: all(tally.done > before + 20 for tally, before in pairs), "more increments of each kind")

    def count_in_thread(self, rc: Client) -> None:
        while not self.stopping:
            rc.incr(self.threads.key)
            self.threads.add()

    def count_with_doubt(self, rc: Client) -> None:
        tally = self.without_sessions
        while not self.stopping:
            try:
                rc.incr(tally.key)
            except AmbiguousResult as error:
                assert not error.definite
                tally.doubt()
            else:
                tally.add()

    async def count_in_tasks(self) -> None:
        """Single increments and batches."""
        key = self.tasks.key

        async def work(rc: AsyncClient, *, batches: bool) -> None:
            while not self.stopping:
                if batches:
                    outcomes = await rc.batch([ops.incr(key), ops.incr(key + "x"), ops.incr(key)])
                    assert all(isinstance(outcome, int) for outcome in outcomes), outcomes
                    self.tasks.add(2)
                else:
                    await rc.incr(key)
                    self.tasks.add()

        rc = AsyncClient(self.cluster.endpoints, timeout=TIMEOUT_SECONDS)
        async with rc, asyncio.TaskGroup() as group:
            for number in range(WORKERS):
                group.create_task(work(rc, batches=number % 3 == 0), name=f"worker-{number}")

    def count_in_pipeline(self, rc: Client) -> None:
        with rc.pipeline(window=50) as pipeline:
            self.pipeline_is_full = lambda: pipeline._state._unfinished >= pipeline._state._window
            while not self.stopping:
                self.futures.append(pipeline.incr(self.pipeline.key))
                self.futures[-1].add_done_callback(lambda _: self.pipeline.add())


@pytest.fixture(scope="module")
def storm(cluster: Cluster) -> Storm:
    """After the storm: the leader was killed under load, and is back."""
    found = Storm(cluster)
    try:
        found.run()
    finally:
        cluster.restart(*(node for node in cluster.nodes if not node.running))
    return found


def test_increments_of_threads_count_once_when_the_leader_is_killed(storm: Storm) -> None:
    """Lost attempts are repeated under their stamps, and applied once."""
    assert (storm.threads.done, 0) == (storm.threads.stored, storm.threads.ambiguous)


def test_increments_of_tasks_count_once_when_the_leader_is_killed(storm: Storm) -> None:
    """Single and batched increments of asyncio tasks are applied once although the leader is killed."""
    assert (storm.tasks.done, 0) == (storm.tasks.stored, storm.tasks.ambiguous)


def test_without_sessions_unknown_outcomes_are_reported(storm: Storm) -> None:
    """The stored count is at least the acknowledged increments, and at most those plus the ambiguous ones."""
    tally = storm.without_sessions
    assert tally.done <= tally.stored <= tally.done + tally.ambiguous


def test_a_pipeline_whose_node_is_killed_goes_on_in_order(storm: Storm) -> None:
    """Each increment succeeds, and counts once."""
    assert list(range(1, storm.pipeline.stored + 1)) == [future.result(0) for future in storm.futures]


def test_the_same_client_works_on_with_the_node_that_came_back(storm: Storm) -> None:
    """A client reconnects to a restarted node, also if that is its only endpoint."""
    for node in storm.cluster.nodes:
        with storm.client(node.address, routing="gateway") as rc:
            assert storm.threads.stored == rc.incr(storm.threads.key, 0)


@pytest.fixture
def name() -> str:
    """A key of this test's own: the cluster is shared."""
    return uuid.uuid4().hex[:12]


@pytest.mark.slow
def test_a_program_may_fork(cluster: Cluster, name: str) -> None:
    """Both clients work in children and grandchildren of a process that used them before it forked."""
    program = [sys.executable, "-m", "tests.framework.client.fork_main", cluster.endpoints, name]
    run = subprocess.run(program, cwd=TOP, capture_output=True, text=True, check=False, timeout=TIMEOUT_SECONDS)
    assert 0 == run.returncode, run.stdout + run.stderr
    assert ["5", "10", "15", "20", "21", "22", "27", "28", "29", "30", "31"] == run.stdout.split()


@pytest.mark.slow
@pytest.mark.parametrize("program", ["counter.py", "pipeline_async.py"])
def test_the_examples_run(cluster: Cluster, program: str) -> None:
    """The example programs run without an error."""
    path = Path("examples") / "python" / program
    run = subprocess.run(
        [sys.executable, str(path), cluster.endpoints],
        cwd=TOP,
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT_SECONDS,
    )
    assert 0 == run.returncode, run.stdout + run.stderr
    assert run.stdout
