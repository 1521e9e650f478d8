"""One lock, lease or campaign object that is used many times: each use has a claim of its own."""

import asyncio
import uuid
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager
from contextvars import copy_context
from threading import Barrier
from typing import Any

import pytest

from raftcache import AsyncClient, Client, InvalidRequest, LockHeld, LockLost, ops
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

LONG = 600
CALLERS = 3


@pytest.fixture
def name() -> str:
    """A lock name of this test's own, because the cluster is shared."""
    return uuid.uuid4().hex


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    """A blocking client."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found


@pytest.fixture
async def rc(cluster: Cluster) -> AsyncIterator[AsyncClient]:
    """An asyncio client."""
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found


def exclusive(client: Any, kind: str, name: str) -> Any:
    """A lock or a campaign, which admit one holder each."""
    options = {"ttl": LONG, "wait": TIMEOUT_SECONDS}
    return client.lock(name, **options) if kind == "lock" else client.election(name).campaign("me", **options)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "campaign"])
@pytest.mark.parametrize("decorated", [False, True])
def test_threads_that_share_an_object_take_turns(client: Client, name: str, kind: str, decorated: bool) -> None:
    """Each holder stays until all later callers have queued, and has a token of its own."""
    shared, tokens = exclusive(client, kind, name), []

    def work() -> None:
        tokens.append(client.lock_holder(name).token)
        while client.lock_holder(name).waiting < CALLERS - len(tokens):
            pass

    def block() -> None:
        with shared:
            work()

    job = shared(work) if decorated else block
    with ThreadPoolExecutor(CALLERS) as pool:
        list(pool.map(lambda _: job(), range(CALLERS)))
    job()
    assert (CALLERS + 1, None) == (len(set(tokens)), client.lock_holder(name))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "campaign"])
@pytest.mark.parametrize("decorated", [False, True])
async def test_tasks_that_share_an_object_take_turns(rc: AsyncClient, name: str, kind: str, decorated: bool) -> None:
    """Each holder stays until all later callers have queued, and has a token of its own."""
    shared, tokens = exclusive(rc, kind, name), []

    async def work() -> None:
        tokens.append((await rc.lock_holder(name)).token)
        while (await rc.lock_holder(name)).waiting < CALLERS - len(tokens):
            pass

    async def block() -> None:
        async with shared:
            await work()

    job = shared(work) if decorated else block
    async with asyncio.TaskGroup() as tasks:
        for _ in range(CALLERS):
            tasks.create_task(job(), name="job")
    await job()
    assert (CALLERS + 1, None) == (len(set(tokens)), await rc.lock_holder(name))


def test_a_coroutine_function_is_decorated_before_its_loop_runs(cluster: Cluster, name: str) -> None:
    """A coroutine function can be decorated at import time, before any event loop runs."""
    rc = AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS)
    holder = rc.lock(name, value="me")(rc.lock_holder)

    async def main() -> bytes:
        async with rc:
            return (await holder(name)).value

    assert b"me" == asyncio.run(main())


def test_blocks_that_end_out_of_order_revoke_their_own_leases(client: Client, name: str) -> None:
    """Two generators share one thread, and the older block ends first."""
    shared = client.lease(name, ttl=LONG)

    def block() -> Iterator[int]:
        with shared as lease:
            yield lease.id

    blocks = [block(), block()]
    leases = [next(each) for each in blocks]
    next(blocks[0], None)
    assert [False, True] == [client.lease_info(lease) is not None for lease in leases]
    next(blocks[1], None)


def test_exit_stacks_of_several_threads_revoke_their_own_leases(client: Client, name: str) -> None:
    """An `ExitStack` enters and leaves from different stack frames."""
    shared, all_inside = client.lease(name, ttl=LONG), Barrier(CALLERS, timeout=TIMEOUT_SECONDS)

    def block(_: int) -> object:
        with ExitStack() as stack:
            lease = stack.enter_context(shared)
            all_inside.wait()
        return client.lease_info(lease.id)

    with ThreadPoolExecutor(CALLERS) as pool:
        assert [None] * CALLERS == list(pool.map(block, range(CALLERS)))


async def test_a_holder_that_lost_its_lock_does_not_release_the_next(rc: AsyncClient, name: str) -> None:
    """Both are inside blocks of one object when the first leaves."""
    shared, first, second = rc.lock(name, ttl=LONG), AsyncExitStack(), AsyncExitStack()
    await rc.revoke_lease((await first.enter_async_context(shared)).id)
    async with asyncio.TaskGroup() as tasks:
        entering = tasks.create_task(second.enter_async_context(shared), name="second")
    await first.aclose()
    assert entering.result().token == (await rc.lock_holder(name)).token
    await second.aclose()
    assert await rc.lock_holder(name) is None


def test_a_pool_thread_may_wait_for_a_lock_that_it_took_for_another_request(client: Client, name: str) -> None:
    """Web frameworks run each step of a dependency in any thread, with a copy of the request's context."""
    first, second = ExitStack(), ExitStack()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(copy_context().run, first.enter_context, client.lock(name, ttl=LONG)).result()
        waiting = pool.submit(copy_context().run, second.enter_context, client.lock(name, ttl=LONG))
        while not (waiting.done() or client.lock_holder(name).waiting):
            pass
        first.close()
        with second:
            assert waiting.result().token == client.lock_holder(name).token


@pytest.mark.parametrize("kind", ["lock", "campaign"])
def test_a_thread_does_not_wait_for_its_own_lock(client: Client, name: str, kind: str) -> None:
    """It is refused at once and keeps the lock, and other names stay available to it."""
    shared = exclusive(client, kind, name)
    with shared as outer, client.lock(name + "2"), client.lease(name):
        for again in (shared, client.lock(name, wait=TIMEOUT_SECONDS)):
            with pytest.raises(LockHeld, match="not reentrant") as refused, again:
                pytest.fail("two holders")
            assert outer.token == refused.value.holder.token == client.lock_holder(name).token


async def test_a_task_does_not_wait_for_its_own_lock(rc: AsyncClient, name: str) -> None:
    """A decorated coroutine function that calls itself is refused and does not deadlock."""

    @exclusive(rc, "lock", name)
    async def job() -> None:
        await job()

    with pytest.raises(LockHeld, match="not reentrant"):
        await job()
    assert await rc.lock_holder(name) is None


async def test_a_decorated_leader_learns_that_it_was_deposed(rc: AsyncClient, name: str) -> None:
    """A decorated function that has lost its leadership raises, because it cannot check `lost`."""
    clock = rc._current_driver().core.clock

    class Later:
        def monotonic_ns(self) -> int:
            return clock.monotonic_ns() + LONG * 10**9

    @exclusive(rc, "campaign", name)
    async def lead() -> None:
        rc._current_driver().core.clock = Later()

    with pytest.raises(LockLost):
        await lead()


def test_a_function_that_would_run_outside_the_lock_is_refused(client: Client, name: str) -> None:
    """The body of a generator or a coroutine runs after the call has returned."""

    def generator() -> Iterator[None]:
        yield

    async def async_generator() -> AsyncIterator[None]:
        yield

    for function in (generator, contextmanager(generator), async_generator, asyncio.sleep):
        with pytest.raises(TypeError, match=r"generator|AsyncClient"):
            client.lock(name)(function)
    for function in (async_generator, print):
        with pytest.raises(TypeError, match=r"generator|AsyncClient"):
            AsyncClient("127.0.0.1:1").lock(name)(function)
    with pytest.raises(TypeError, match="returns a coroutine"):
        client.lock(name)(lambda: asyncio.sleep(0))()


async def test_context_that_is_taken_for_its_lock_says_what_to_write() -> None:
    """The token and the id belong to what `with` gives, and the errors say so. No node is needed."""
    with Client("127.0.0.1:1") as blocking:
        async with AsyncClient("127.0.0.1:1") as other:
            for client in (blocking, other):
                context = client.lock("report")
                for attribute in ("guard", "token", "lost", "acquire", "release"):
                    with pytest.raises(AttributeError, match=r"with .* as held:"):
                        getattr(context, attribute)
                assert not hasattr(context, "__wrapped__")
                with pytest.raises(InvalidRequest, match=r"with .* as held:"):
                    ops.put("key", b"", lease=client.lease("key"))
