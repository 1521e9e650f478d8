"""Pipelines on a real cluster: order, windows, and what an aborted one leaves behind."""

import asyncio
import threading
import uuid
from concurrent.futures import Future
from typing import Any

import pytest

from raftcache import ops, when
from raftcache.client import AmbiguousResult, AsyncClient, Client, ClientClosed, ConditionFailed
from raftcache.errors import RaftCacheError
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster, wait_until


@pytest.fixture
def name() -> str:
    """A prefix of this test's own: the cluster is shared."""
    return uuid.uuid4().hex[:12]


@pytest.mark.slow
def test_operations_on_a_key_take_effect_in_order(client: Client, name: str) -> None:
    """Operations on one key take effect in order, however many are in flight over all shards."""
    with client.pipeline(window=200) as pipeline:
        futures = [pipeline.incr(f"{name}{number % 20}") for number in range(2_000)]
        reads = [pipeline.get(f"{name}{number}") for number in range(20)]
    assert [number // 20 + 1 for number in range(2_000)] == [future.result() for future in futures]
    for read in reads:
        entry = read.result()
        assert entry is not None
        assert b"100" == entry.value, "a read sees the writes before it"


@pytest.mark.slow
async def test_operations_on_a_key_take_effect_in_order_with_asyncio(cluster: Cluster, name: str) -> None:
    """Operations on one key take effect in order in an asyncio pipeline."""
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        async with rc.pipeline(window=200) as pipeline:
            futures = [await pipeline.incr(f"{name}{number % 20}") for number in range(2_000)]
            read = await pipeline.get(f"{name}7")
        assert [number // 20 + 1 for number in range(2_000)] == [future.result() for future in futures]
        entry = await read
        assert entry is not None
        assert b"100" == entry.value


def test_every_operation_has_its_own_outcome(client: Client, name: str) -> None:
    """Each operation's future has the result that the client's method would return, or its error."""
    key = f"{{{name}}}"
    with client.pipeline() as pipeline:
        absent = pipeline.get(key)
        put = pipeline.put(key, b"1")
        refused = pipeline.put(key, b"2", if_absent=True)
        cas = pipeline.cas(key, b"1", b"3")
        txn = pipeline.txn([when.value(key) == b"3"], [ops.get(key)])
        deleted = pipeline.delete(key)
        assert pipeline.incr(f"{name}n", 5).result(TIMEOUT_SECONDS) == 5, "responses come while it is open"
        assert isinstance(refused.exception(), ConditionFailed)
    assert absent.result() is None
    assert put.result().revision > 0
    assert cas.result()
    assert txn.result()
    assert deleted.result()
    with pytest.raises(ClientClosed):
        pipeline.get(key)
    with pytest.raises(ClientClosed):
        client.pipeline().get(key)


async def test_every_operation_has_its_own_outcome_with_asyncio(cluster: Cluster, name: str) -> None:
    """Each operation of an asyncio pipeline has its own result or error."""
    key = f"{{{name}}}"
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        async with rc.pipeline() as pipeline:
            put = await pipeline.put(key, b"1")
            refused = await pipeline.put(key, b"2", if_absent=True)
            cas = await pipeline.cas(key, b"1", b"3")
            txn = await pipeline.txn([when.value(key) == b"3"], [ops.get(key)])
            deleted = await pipeline.delete(key)
            assert 5 == await (await pipeline.incr(f"{name}n", 5))
            with pytest.raises(ConditionFailed):
                await refused
        assert (await put).revision > 0
        assert all([await cas, await txn, await deleted])
        with pytest.raises(ClientClosed):
            await (await pipeline.get(key))


@pytest.mark.slow
def test_threads_share_a_pipeline(client: Client, name: str) -> None:
    """Threads share one pipeline, and block while its window is full."""
    with client.pipeline(window=10) as pipeline:
        threads = [threading.Thread(target=lambda: [pipeline.incr(name) for _ in range(100)]) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert 401 == client.incr(name)


def test_a_blocked_callback_delays_no_request(client: Client, name: str) -> None:
    """Requests in flight hold sequence numbers, for which a callback that uses the client may have to wait."""
    blocked, written, caller = threading.Event(), threading.Event(), threading.current_thread()

    def block(_: object) -> None:
        if threading.current_thread() is not caller:
            blocked.set()
            written.wait(2 * TIMEOUT_SECONDS)

    with client.pipeline() as pipeline:
        while not blocked.wait(0.01):
            pipeline.get(name).add_done_callback(block)
        pipeline.put(name, b"v")
        assert any(client.get(name) for _ in range(10_000))
        written.set()


def test_an_exception_leaves_without_waiting(client: Client, name: str) -> None:
    """An exception in the block propagates at once, and open operations end as ambiguous or as never sent."""
    with pytest.raises(ZeroDivisionError):
        with client.pipeline() as pipeline:
            futures = [pipeline.incr(name) for _ in range(50)]
            raise ZeroDivisionError
    for future in futures:
        assert isinstance(future.exception(TIMEOUT_SECONDS), AmbiguousResult | ClientClosed | None)


async def test_an_exception_leaves_without_waiting_with_asyncio(cluster: Cluster, name: str) -> None:
    """An exception in an asyncio pipeline's block propagates at once and is not wrapped in an exception group."""
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        with pytest.raises(ZeroDivisionError):
            async with rc.pipeline() as pipeline:
                futures = [await pipeline.incr(name) for _ in range(50)]
                raise ZeroDivisionError
        for future in futures:
            assert isinstance(future.exception(), AmbiguousResult | ClientClosed | None)


def test_a_client_closed_under_a_pipeline_leaves_it_ambiguous(cluster: Cluster, name: str) -> None:
    """Closing the client aborts its calls, so writes in flight end as ambiguous."""
    rc = Client(cluster.endpoints, timeout=TIMEOUT_SECONDS)
    with rc.pipeline() as pipeline:
        futures = [pipeline.incr(name) for _ in range(500)]
        rc.close()
        errors = [future.exception(TIMEOUT_SECONDS) for future in futures]
        assert {type(error) for error in errors} <= {AmbiguousResult, ClientClosed, type(None)}
        with pytest.raises(ClientClosed):
            while True:
                pipeline.incr(name).exception()


async def test_a_cancelled_body_ends_its_pipeline(cluster: Cluster, name: str) -> None:
    """Cancelling the block of a pipeline leaves no task behind."""

    async def work(rc: AsyncClient, begun: asyncio.Event) -> None:
        async with rc.pipeline() as pipeline:
            await (await pipeline.incr(name))
            begun.set()
            await asyncio.Event().wait()

    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        begun = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            task = group.create_task(work(rc, begun), name="work")
            await begun.wait()
            task.cancel()
        assert task.cancelled()
        assert [] == [one.get_name() for one in asyncio.all_tasks() if one.get_name().startswith("raftcache-pipeline")]


@pytest.mark.slow
async def test_requests_for_another_cluster_are_refused(
    cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Single requests and streams carry the cluster id, with both clients."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        rc.put(name, b"before")
        routes = rc._current_driver().core.routes
        own, routes.cluster = routes.cluster, "8"
        with pytest.raises(RaftCacheError):
            rc.put(name, b"after", timeout=0.5)
        routes.cluster = own
        assert b"before" == rc.get(name).value  # type: ignore[union-attr]
        meant: list[str] = []
        channels: Any = rc._current_driver().transport
        open_stream = channels.open_stream
        monkeypatch.setattr(
            channels, "open_stream", lambda at, path, which, _: meant.append(which) or open_stream(at, path, which)
        )
        with rc.watch(name):
            pass
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc_of_loop:
        found_of_loop = rc_of_loop._current_driver().transport
        open_async = found_of_loop.open_stream
        monkeypatch.setattr(
            found_of_loop,
            "open_stream",
            lambda at, method, which, _: meant.append(which) or open_async(at, method, which),
        )
        async with rc_of_loop.watch(name):
            pass
    assert [own, own] == meant


def test_an_open_pipeline_is_not_entered_again(client: Client, name: str) -> None:
    """The second block is refused, the first one goes on, and the object can be used again after it."""
    pipeline = client.pipeline()
    for count in (1, 2):
        with pipeline:
            with pytest.raises(RuntimeError, match="already open"):
                pipeline.__enter__()
            future = pipeline.incr(name)
        assert count == future.result(0)


async def test_an_open_pipeline_is_not_entered_again_with_asyncio(cluster: Cluster, name: str) -> None:
    """A second task is refused even while the first one is still connecting."""
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        pipeline = rc.pipeline()

        async def increment() -> int:
            async with pipeline:
                future = await pipeline.incr(name)
            return future.result()

        first, second = await asyncio.gather(increment(), increment(), return_exceptions=True)
        assert 1 == first
        assert "already open" in str(second)
        assert 2 == await increment()


@pytest.mark.slow
def test_callbacks_may_enqueue_into_a_full_window_and_after_the_end_of_the_block(client: Client, name: str) -> None:
    """Each increment enqueues the next, and the block waits for the last one."""
    futures: list[Future[int]] = []
    main = threading.current_thread()

    def follow_up(_: object = None) -> None:
        if threading.current_thread() is not main:
            wait_until(lambda: pipeline._state._is_closed, "the end of the block")
        if len(futures) < 50:
            futures.append(pipeline.incr(name))
            futures[-1].add_done_callback(follow_up)

    with client.pipeline(window=1) as pipeline:
        follow_up()
        assert len(futures) < 50, "no callback was left to the pipeline's thread"
    assert list(range(1, 51)) == [each.result(0) for each in futures]


def test_a_future_does_not_claim_to_be_cancelled(client: Client, name: str) -> None:
    """Its write takes effect in any case."""
    with client.pipeline() as pipeline:
        future = pipeline.incr(name)
        assert not future.cancel()
    assert 1 == future.result(0)
