"""The Python client beside the ordinary one: calls of one process, on one key of one cluster, by tasks of a loop and by threads.

    raftcache      AsyncClient and Client, with sessions, on the client's own transport
    stubs          grpc.aio's and grpcio's channel with the generated stubs: no sessions, no retries, no routing

Both go to the leader, one after the other in each run, so that what is behind them is the same.
"""

import asyncio
import threading
import time
from array import array
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import grpc.aio

from benchmarks.measure.measurement import OURS, STUBS, Measurement
from benchmarks.measure.systems import Raftcache
from benchmarks.suite.throughput import ONE_KEY, VALUE, CheckedLoad, Plan
from raftcache import AsyncClient, Client
from raftcache.v1 import kv_pb2, kv_pb2_grpc

KINDS = (STUBS, OURS)
THREADS = (1, 64)
TIMEOUT_SECONDS = 30.0

Timed = tuple[float, "array[int]"]
"""The duration of a load in seconds, and the latency of each call in microseconds."""


def by_tasks(system: Raftcache, plan: Plan) -> None:
    """Measures puts and gets of each asyncio client, with several numbers of concurrent tasks."""
    for outstanding in plan.outstanding:
        for number in range(len(KINDS)):
            # The order rotates with the run, because the machine's state differs between the first and the last.
            name = KINDS[(number + plan.run) % len(KINDS)]
            asyncio.run(_by_tasks(system, plan, name, outstanding))


def by_threads(system: Raftcache, plan: Plan) -> None:
    """Measures puts and gets of each blocking client, with several numbers of threads."""
    for outstanding in THREADS:
        for number in range(len(KINDS)):
            name = KINDS[(number + plan.run) % len(KINDS)]
            with _blocking(system.leader(), name) as calls:
                for operation, call in calls.items():
                    _run_threads(call, outstanding, plan.warm_up_seconds)
                    with _measured(system, plan, f"{operation}, threads", name, outstanding) as take:
                        take(_run_threads(call, outstanding, plan.seconds))


async def _by_tasks(system: Raftcache, plan: Plan, name: str, outstanding: int) -> None:
    leader = system.leader()
    if name == STUBS:
        async with grpc.aio.insecure_channel(leader) as channel:
            stub: Any = kv_pb2_grpc.KvServiceStub(channel)
            calls: dict[str, Callable[[], Awaitable[Any]]] = {
                "put": lambda: stub.Put(kv_pb2.PutRequest(key=ONE_KEY, value=VALUE), timeout=TIMEOUT_SECONDS),
                "get": lambda: stub.Get(kv_pb2.GetRequest(key=ONE_KEY), timeout=TIMEOUT_SECONDS),
            }
            await _tasks_of(system, plan, name, calls, outstanding)
    else:
        async with AsyncClient(leader, timeout=TIMEOUT_SECONDS) as rc:
            await _tasks_of(
                system, plan, name, {"put": lambda: rc.put(ONE_KEY, VALUE), "get": lambda: rc.get(ONE_KEY)}, outstanding
            )


async def _tasks_of(
    system: Raftcache, plan: Plan, name: str, calls: dict[str, Callable[[], Awaitable[Any]]], outstanding: int
) -> None:
    for operation, call in calls.items():
        await _run_tasks(call, outstanding, plan.warm_up_seconds)
        with _measured(system, plan, f"{operation}, tasks", name, outstanding) as take:
            take(await _run_tasks(call, outstanding, plan.seconds))


async def _run_tasks(call: Callable[[], Awaitable[Any]], outstanding: int, seconds: float) -> Timed:
    taken_us = array("q")
    began = time.perf_counter_ns()
    end = began + int(seconds * 1e9)

    async def work() -> None:
        then = time.perf_counter_ns()
        while then < end:
            await call()
            now = time.perf_counter_ns()
            taken_us.append((now - then) // 1000)
            then = now

    async with asyncio.TaskGroup() as group:
        for number in range(outstanding):
            group.create_task(work(), name=f"caller-{number}")
    return (time.perf_counter_ns() - began) / 1e9, taken_us


def _run_threads(call: Callable[[], Any], outstanding: int, seconds: float) -> Timed:
    parts = [array("q") for _ in range(outstanding)]
    failed: list[BaseException] = []
    began = time.perf_counter_ns()
    end = began + int(seconds * 1e9)

    def work(taken_us: "array[int]") -> None:
        then = time.perf_counter_ns()
        try:
            while then < end:
                call()
                now = time.perf_counter_ns()
                taken_us.append((now - then) // 1000)
                then = now
        except BaseException as error:  # noqa: BLE001 # raised below, in the main thread
            failed.append(error)

    threads = [threading.Thread(target=work, args=(part,)) for part in parts]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failed:
        raise failed[0]
    return (time.perf_counter_ns() - began) / 1e9, sum(parts, array("q"))


@contextmanager
def _blocking(leader: str, name: str) -> Iterator[dict[str, Callable[[], Any]]]:
    if name == STUBS:
        with grpc.insecure_channel(leader) as channel:
            stub: Any = kv_pb2_grpc.KvServiceStub(channel)
            yield {
                "put": lambda: stub.Put(kv_pb2.PutRequest(key=ONE_KEY, value=VALUE), timeout=TIMEOUT_SECONDS),
                "get": lambda: stub.Get(kv_pb2.GetRequest(key=ONE_KEY), timeout=TIMEOUT_SECONDS),
            }
    else:
        with Client(leader, timeout=TIMEOUT_SECONDS) as rc:
            yield {"put": lambda: rc.put(ONE_KEY, VALUE), "get": lambda: rc.get(ONE_KEY)}


@contextmanager
def _measured(
    system: Raftcache, plan: Plan, load: str, name: str, outstanding: int
) -> Iterator[Callable[[Timed], None]]:
    """Yields a function that takes a load's timings, and afterwards checks and records the measurement."""
    measurement = Measurement(load, name, system.name, outstanding, plan.run)
    with CheckedLoad(system, measurement) as checked:
        spent = time.process_time()

        def take(timed: Timed) -> None:
            measurement.generator_cpu_seconds = time.process_time() - spent
            measurement.seconds, taken_us = timed
            measurement.operations = len(taken_us)
            measurement.take_latencies(array("q", sorted(taken_us)))
            checked.writes = measurement.operations if load.startswith("put") else 0
            if measurement.operations:
                us = measurement.generator_cpu_seconds * 1e6 / measurement.operations
                measurement.details["client_cpu_us"] = round(us, 1)

        yield take
    plan.record(measurement)
