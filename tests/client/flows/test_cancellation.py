"""The asyncio client cleans up under AnyIO, which cancels a task again at every `await`, as in a FastAPI request."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from itertools import count
from typing import Any

import anyio
import pytest

from raftcache import AsyncClient, cached
from raftcache.client import async_driver
from raftcache.client.flows.steps import ClientCall
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

HOUR = 3600


@pytest.fixture
async def rc(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    """A client whose cancelled tasks wait for their cleanup, however slow the machine is."""
    monkeypatch.setattr(async_driver, "LINGER_SECONDS", TIMEOUT_SECONDS)
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["request", "response"])
@pytest.mark.parametrize("kind", ["lock", "lease", "cached"])
async def test_no_lease_is_left_wherever_a_task_is_cancelled(
    rc: AsyncClient, monkeypatch: pytest.MonkeyPatch, kind: str, moment: str
) -> None:
    """The task is cancelled in its first call, then in its second, and so on. Locks and claims end with their leases."""
    transport, leases = rc._current_driver().transport, set[int]()
    send = transport.call

    async def reach(point: str) -> None:
        if point == moment and next(countdown) == 0:
            scope.cancel()
            await asyncio.sleep(0)

    async def call(step: ClientCall) -> Any:
        await reach("request")
        response = await send(step)
        leases.add(getattr(response, "lease", 0))
        await reach("response")
        return response

    for number in count():
        name, countdown = uuid.uuid4().hex, count(number, -1)
        hold = cached(rc, ttl=HOUR, key=name, tags=[name]) if kind == "cached" else getattr(rc, kind)(name, ttl=HOUR)
        with monkeypatch.context() as patch, anyio.CancelScope() as scope:
            patch.setattr(transport, "call", call)
            await hold(reach)(moment)
        if not scope.cancel_called:
            break
        assert scope.cancelled_caught
    assert {None} == {await rc.lease_info(lease) for lease in leases - {0}}


async def test_a_lock_that_is_granted_after_its_task_has_left_is_released(
    rc: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slow response delays the cancellation only for a while."""
    monkeypatch.setattr(async_driver, "LINGER_SECONDS", 0)
    transport, name, has_left = rc._current_driver().transport, uuid.uuid4().hex, asyncio.Event()
    send = transport.call

    async def call(step: ClientCall) -> Any:
        response = await send(step)
        if getattr(response, "token", 0):
            scope.cancel()
            await has_left.wait()
        return response

    monkeypatch.setattr(transport, "call", call)
    with anyio.CancelScope() as scope:
        async with rc.lock(name, ttl=HOUR):
            pytest.fail("it was cancelled")
    has_left.set()
    async with rc.lock(name, wait=TIMEOUT_SECONDS) as lock:
        assert lock.token


async def test_a_cancelled_task_closes_all_that_it_has_opened(rc: AsyncClient, cluster: Cluster) -> None:
    """Its lock is released before the connections close, and no task is left."""
    name, tasks = uuid.uuid4().hex, asyncio.all_tasks()
    own = AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS)
    with anyio.CancelScope() as scope:
        async with own, own.lock(name, ttl=HOUR), own.watch(name) as watch, own.pipeline():
            scope.cancel()
            await watch.get()
    assert (True, tasks) == (own._current_driver().transport._closed, asyncio.all_tasks())
    assert await rc.lock_holder(name) is None


async def test_a_cancelled_task_sleeps_while_it_waits_for_its_cleanup(monkeypatch: pytest.MonkeyPatch) -> None:
    """AnyIO would otherwise cancel it again in every iteration of the event loop, which takes a whole core."""
    monkeypatch.setattr(async_driver, "LINGER_SECONDS", TIMEOUT_SECONDS)
    caller = asyncio.current_task()
    assert caller is not None

    async def count_cancellations() -> int:
        for _ in range(100):
            await asyncio.sleep(0)
        return caller.cancelling()

    async with asyncio.TaskGroup() as tasks:
        cleanup = tasks.create_task(count_cancellations())
        with anyio.CancelScope() as scope:
            scope.cancel()
            await async_driver._await_shielded(cleanup)
        assert (1, True) == (cleanup.result(), scope.cancelled_caught)
