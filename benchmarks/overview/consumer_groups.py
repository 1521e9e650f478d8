"""Measures consumer groups beside Valkey: against a reliable queue of lists, and with few and with many pending entries.

An operation is one job: a worker takes it from a filled queue, and acknowledges it with a second command. All workers
connect to a follower, or to Valkey's primary, to which they send no WAIT.
"""

import contextlib
import selectors
import socket
from collections.abc import Generator, Sequence
from functools import partial
from typing import Any

import hiredis

from benchmarks.measure.measurement import Measurement
from benchmarks.measure.systems import raftcache_cluster
from benchmarks.measure.valkey import REPLY_SECONDS, RedisEndpoint, valkey_servers
from benchmarks.overview.redis_collections import Command, measuring, parts, run_atomically
from benchmarks.overview.sampler import Contender, Sampler
from benchmarks.overview.workloads import (
    FEW_PENDING,
    FEW_PENDING_ENTRIES,
    LIST_QUEUE,
    MANY_PENDING,
    ON_VALKEY,
    PINNED,
    Workload,
)

JOBS_PER_SAMPLE = 10_000
GROUP = "workers"

Job = Generator[Command, Any, None]
"""Yields the commands of one job, and is sent their replies. The last reply must be 1."""


class ListQueue:
    """A list from which each worker moves a job to a list of its own by BLMOVE, and removes it there by LREM."""

    def __init__(self, endpoint: RedisEndpoint, key: str) -> None:
        self.endpoint, self.key = endpoint, key

    def fill(self, count: int, value_bytes: int) -> None:
        """Adds `count` jobs."""
        for part in parts(count):
            run_atomically(self.endpoint, [self._push(str(number).ljust(value_bytes)) for number in part])

    def _push(self, value: str) -> Command:
        return "LPUSH", self.key, value

    def job(self, worker: str) -> Job:
        """Takes and acknowledges one job."""
        value = yield "BLMOVE", self.key, f"{self.key}:{worker}", "RIGHT", "LEFT", 0
        yield "LREM", f"{self.key}:{worker}", 1, value


class StreamQueue(ListQueue):
    """A stream whose workers use XREADGROUP and XACK. Creating the object creates the key."""

    def __init__(self, endpoint: RedisEndpoint, key: str, *, pending: int, value_bytes: int) -> None:
        """Another consumer holds `pending` older entries, and never acknowledges them."""
        super().__init__(endpoint, key)
        run_atomically(endpoint, [("XGROUP", "CREATE", key, GROUP, 0, "MKSTREAM")])
        self.fill(pending, value_bytes)
        for part in parts(pending):
            run_atomically(endpoint, [("XREADGROUP", "GROUP", GROUP, "gone", "COUNT", len(part), "STREAMS", key, ">")])

    def _push(self, value: str) -> Command:
        return "XADD", self.key, "*", "job", value

    def job(self, worker: str) -> Job:
        reply = yield "XREADGROUP", "GROUP", GROUP, worker, "COUNT", 1, "BLOCK", 0, "STREAMS", self.key, ">"
        [(_, [(entry_id, _)])] = reply
        yield "XACK", self.key, GROUP, entry_id


class _Worker:
    """A connection that runs one job at a time. It uses hiredis directly, because redis-py would limit the rate."""

    def __init__(self, queue: ListQueue, name: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", queue.endpoint.port), REPLY_SECONDS)
        self._next_job, self._reader = partial(queue.job, name), hiredis.Reader()
        self._job = self._next_job()

    def begin_job(self) -> None:
        self._job = self._next_job()
        self.socket.sendall(hiredis.pack_command(next(self._job)))

    def receive(self) -> bool:
        """Reads from the socket, and returns whether the job has ended. Raises: `RuntimeError` if it has failed."""
        data = self.socket.recv(1 << 16)
        self._reader.feed(data)
        reply = self._reader.gets()
        if not data or isinstance(reply, hiredis.ReplyError):
            raise RuntimeError(f"a job has failed: {reply or 'the connection has ended'}")
        try:
            if reply is not False:
                self.socket.sendall(hiredis.pack_command(self._job.send(reply)))
        except StopIteration:
            if reply != 1:
                raise RuntimeError(f"a job was acknowledged with {reply}") from None
            return True
        return False


def _sample(queue: ListQueue, workload: Workload, count: int) -> Measurement:
    """Lets the workers finish the `count` jobs in `queue`. Raises: `RuntimeError`."""
    measurement = Measurement(workload.name, "hiredis", "", workload.clients, 0, count)
    with contextlib.ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        workers = [_Worker(queue, f"worker{number}") for number in range(workload.clients)]
        for worker in workers:
            selector.register(stack.enter_context(worker.socket), selectors.EVENT_READ, worker)
        with measuring(queue.endpoint, measurement):
            for worker in workers:
                worker.begin_job()
            finished = 0
            while finished < count:
                if not (ready := selector.select(REPLY_SECONDS)):
                    raise RuntimeError(f"{count - finished} jobs have not finished")
                for key, _ in ready:
                    if key.data.receive():
                        finished += 1
                        if finished + len(workers) <= count:
                            key.data.begin_job()
    return measurement


def measure(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Samples the queues of each workload on both systems in alternation."""
    with (
        raftcache_cluster(sampler.scratch / "groups", redis=PINNED) as ours,
        valkey_servers(sampler.scratch / "groups-valkey", replicas=2) as theirs,
    ):
        for workload in workloads:
            count, size, contenders = min(JOBS_PER_SAMPLE, workload.keys), workload.value_bytes, {}
            pending = {FEW_PENDING: min(FEW_PENDING_ENTRIES, workload.keys // 2), MANY_PENDING: workload.keys}
            for system in workload.systems:
                kind = system.removesuffix(ON_VALKEY)
                endpoint = ours.redis_endpoint() if kind == system else theirs
                if kind == LIST_QUEUE:
                    queue = ListQueue(endpoint, kind)
                else:
                    queue = StreamQueue(endpoint, kind, pending=pending.get(kind, 0), value_bytes=size)
                sample, fill = partial(_sample, queue, workload, count), partial(queue.fill, count, size)
                contenders[system] = Contender(endpoint.processes, sample, fill)
            sampler.compare(workload, contenders)
