"""Batches and pipelines raise for their failed operations, and say whether anything may have been applied."""

import asyncio
import gc
import pickle
import uuid
import weakref
from concurrent.futures import Future, wait
from typing import Any

import pytest

from raftcache import (
    AmbiguousResult,
    AsyncClient,
    BatchFailed,
    BatchPartlyApplied,
    Client,
    ConditionFailed,
    PutResult,
    ops,
)
from raftcache.client.flows import calls
from raftcache.errors import OutcomeUnknown
from tests.framework.client.scripted_driver import Scripted, lost
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster


@pytest.fixture
def taken(client: Client) -> str:
    """A key that exists, so that a put with `if_absent` fails."""
    key = uuid.uuid4().hex
    client.put(key, b"first")
    return key


async def test_a_batch_raises_with_all_results(rc: Any, taken: str) -> None:
    """The operations after the failure run too, and the error does not claim that nothing was written."""
    with pytest.raises(BatchPartlyApplied, match=r"1 of 2 operations failed \(1 CONDITION_FAILED\)") as raised:
        await rc.batch(iter([ops.put(taken, b"", if_absent=True), ops.put(taken, b"second")]))
    assert raised.value.__cause__ is raised.value.results[0]
    assert raised.value.message.endswith("some writes may have been applied")
    error = pickle.loads(pickle.dumps(raised.value))
    assert [ConditionFailed, PutResult] == list(map(type, error.results))
    assert (False, True) == (error.definite, isinstance(error, AmbiguousResult))


async def test_a_batch_without_effect_is_definite(rc: Any, taken: str) -> None:
    """A successful read is no effect, and an option returns the error instead of raising it."""
    operations = [ops.get(taken), ops.put(taken, b"", if_absent=True)]
    with pytest.raises(BatchFailed, match="nothing was changed") as raised:
        await rc.batch(operations)
    assert (True, False) == (raised.value.definite, isinstance(raised.value, AmbiguousResult))
    assert isinstance((await rc.batch(operations, return_exceptions=True))[1], ConditionFailed)


def test_a_batch_with_an_unknown_outcome_is_not_definite() -> None:
    """No write is known to have succeeded, but one may have."""
    script = Scripted(lost(OutcomeUnknown("the connection broke")), sessions=False)
    with pytest.raises(BatchPartlyApplied):
        script.run(calls.batch(script.core, [ops.put("k", b"v")]))


@pytest.mark.parametrize("writes", [False, True])
def test_a_pipeline_raises_for_the_failures_that_nobody_has_seen(client: Client, taken: str, writes: bool) -> None:
    """Looking twice at one failure does not excuse another, and neither does a callback that ignores its future."""
    pipeline = client.pipeline()
    with pytest.raises(BatchFailed, match="1 of 3 operations failed") as raised, pipeline:
        seen = pipeline.put(taken, b"", if_absent=True)
        pipeline.put(taken, b"", if_absent=True).add_done_callback(lambda _: None)
        (pipeline.put(taken, b"second") if writes else pipeline.get(taken)).result()
        assert seen.exception(TIMEOUT_SECONDS) is seen.exception()
    assert (not writes, writes) == (raised.value.definite, isinstance(raised.value, AmbiguousResult))
    assert isinstance(raised.value.__cause__, ConditionFailed)
    with pipeline:
        pipeline.put(taken, b"", if_absent=True).add_done_callback(lambda future: future.exception())
        with pytest.raises(ConditionFailed):
            pipeline.put(taken, b"", if_absent=True).result()


def test_a_pipeline_does_not_keep_its_failed_futures(client: Client, taken: str) -> None:
    """Its memory does not grow with the number of failures."""
    futures = weakref.WeakSet[Future[PutResult]]()
    with pytest.raises(BatchFailed, match="100 of 101"), client.pipeline(window=10) as pipeline:
        for _ in range(100):
            futures.add(pipeline.put(taken, b"", if_absent=True))
        pipeline.get(taken).result()
        gc.collect()
        assert len(futures) <= 10


def test_the_exception_of_the_block_is_not_masked(client: Client, taken: str) -> None:
    """The unseen failures become a note of that exception."""
    with pytest.raises(ZeroDivisionError) as raised, client.pipeline() as pipeline:
        wait([pipeline.put(taken, b"", if_absent=True)])
        raise ZeroDivisionError
    assert "1 CONDITION_FAILED" in raised.value.__notes__[0]


async def test_an_asyncio_pipeline_raises_for_the_failures_that_nobody_has_seen(
    cluster: Cluster, taken: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Awaiting and gathering a future count as looking at it, but cancelling it does not. asyncio logs nothing."""
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        with pytest.raises(BatchFailed, match=r"2 of 5 .* nothing was changed"):
            async with rc.pipeline() as pipeline:
                futures = [await pipeline.put(taken, b"", if_absent=True) for _ in range(5)]
                futures[0].cancel()
                await asyncio.gather(futures[3], return_exceptions=True)
                for future in (futures[4], futures[2]):
                    with pytest.raises(ConditionFailed):
                        await future
        with pytest.raises(ZeroDivisionError):
            async with pipeline:
                await asyncio.wait([await pipeline.put(taken, b"", if_absent=True)])
                raise ZeroDivisionError
    futures.clear()
    gc.collect()
    assert [] == caplog.records
