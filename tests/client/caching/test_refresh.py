"""`@cached(refresh="background")` and `cache_info()` against a real cluster. Time passes by shortening TTLs."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextvars import ContextVar
from typing import Any

import pytest

from benchmarks.features.background_refresh import replay
from raftcache import AsyncClient, CacheInfo, Client, cached
from raftcache.client import refresh_workers
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

HOUR = 3600
RESULT, CLAIM = "{cached:k}", "{cached:k}:claim"
REQUEST_ID = ContextVar("request_id", default="none")


async def until(condition: Callable[[], object]) -> None:
    """Waits until `condition` holds."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not condition():  # noqa: ASYNC110 - another thread changes it
            await asyncio.sleep(0.001)


class Program:
    """A cached function on either client, behind one interface. Its runs wait while `proceed` is not set."""

    def __init__(self, rc: Any, observer: Client) -> None:
        self.rc, self.observer = rc, observer
        self.compute: Callable[[], Any] = lambda: "old"
        self.runs: list[str] = []
        self.proceed = threading.Event()
        self.proceed.set()
        self.define()

    def define(self, **options: Any) -> None:
        """Decorates the function anew. The first element of its argument is its key."""

        def load(key: Any) -> Any:
            self.runs.append(key[0])
            assert self.proceed.wait(TIMEOUT_SECONDS)
            return self.compute()

        async def load_async(key: Any) -> Any:
            self.runs.append(key[0])
            await until(self.proceed.is_set)
            return self.compute()

        usual = {"ttl": HOUR, "stale_ttl": HOUR, "compute_timeout": HOUR, "key": "{key[0]}", "refresh": "background"}
        decorate = cached(self.rc, **usual | options, fail_open=False)
        self.load = decorate(load if isinstance(self.rc, Client) else load_async)

    async def run(self, function: Any, *args: Any) -> Any:
        return await (asyncio.to_thread(function, *args) if isinstance(self.rc, Client) else function(*args))

    async def call(self, key: Any = "k") -> Any:
        return await self.run(self.load, key)

    async def make_stale(self, keys: str = "k") -> None:
        """Caches a stale "old" for each letter. Later runs wait for `finish`, and return "new"."""
        for key in keys:
            await self.call(key)
            assert self.observer.touch(f"{{cached:{key}}}", HOUR - 1)
        self.runs.clear()
        self.proceed.clear()
        self.compute = lambda: "new"

    async def start_refresh(self, key: Any = "k") -> None:
        assert "old" == await self.call(key)
        await until(lambda: key[0] in self.runs)

    async def finish(self) -> None:
        self.proceed.set()
        assert await self.run(self.rc._driver.refreshes.drain, TIMEOUT_SECONDS)


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    """With nothing cached."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found
        found.delete_range(prefix="{cached:")
        found.delete_range(prefix="cached-tag:")


@pytest.fixture(params=[Client, AsyncClient])
async def program(
    request: Any, cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Program]:
    """Runs the test with each client, limited to one running and one queued refresh."""
    monkeypatch.setattr(refresh_workers, "REFRESHES_RUNNING_MAX", 1)
    monkeypatch.setattr(refresh_workers, "REFRESHES_PENDING_MAX", 2)
    monkeypatch.setattr(refresh_workers, "DRAIN_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(refresh_workers, "CANCEL_SECONDS", TIMEOUT_SECONDS)
    found = Program(request.param(cluster.endpoints, timeout=TIMEOUT_SECONDS), client)
    yield found
    found.proceed.set()
    await found.run(found.rc.close)


async def test_nobody_waits_for_a_stale_result(program: Program, client: Client) -> None:
    """All callers of two clients get the stale result while one run, in the first caller's context, replaces it."""
    await program.make_stale()
    program.compute = REQUEST_ID.get
    REQUEST_ID.set("first")
    await program.start_refresh()
    REQUEST_ID.set("second")
    other = Program(client, client)
    assert ["old", "old"] == [await program.call(), await other.call()]
    await other.finish()
    await program.finish()
    assert ("first", ["k"], []) == (await program.call(), program.runs, other.runs)
    assert CacheInfo(hits=3, misses=1, stale_hits=2, refreshes=1) == program.load.cache_info()


@pytest.mark.parametrize(
    ("value", "ttl"), [("old", 100 * HOUR), pytest.param(None, 400 * HOUR, marks=pytest.mark.slow)]
)
async def test_without_a_stale_period_the_last_quarter_refreshes(
    program: Program, client: Client, value: Any, ttl: int
) -> None:
    """A hit refreshes in the last quarter of the shortest TTL that jitter allows, which for None is the negative one."""
    program.define(ttl=100 * HOUR, negative_ttl=400 * HOUR, stale_ttl=None, jitter=0.5)
    program.compute = lambda: value
    await program.call()
    for fraction, runs in ((0.13, 1), (0.12, 2)):
        client.touch(RESULT, fraction * ttl)
        assert value == await program.call()
        await program.finish()
        assert runs == len(program.runs)
    assert (client.ttl(RESULT) or 0) > 0.4 * ttl
    assert CacheInfo(hits=2, misses=1, refreshes=1) == program.load.cache_info()


@pytest.mark.slow
async def test_a_failed_refresh_keeps_the_old_result(
    program: Program, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Errors of the function and the codec are logged, and retried after a backoff. A thread survives `SystemExit`."""
    await program.make_stale()
    results = []
    for compute in (sys.exit if isinstance(program.rc, Client) else lambda: 1 / 0, object, lambda: "new"):
        program.compute = compute
        for backoff_ns in (0, 10**15):
            monkeypatch.setattr("raftcache.client.caching.decorator.REFRESH_BACKOFF_NS", backoff_ns)
            results.append(await program.call())
            await program.finish()
    assert ["old"] * 5 + ["new"] == results
    assert 2 == program.load.cache_info().refreshes_failed == caplog.text.count("the background refresh of")


@pytest.mark.parametrize("by_tag", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_an_invalidation_discards_running_and_queued_refreshes(program: Program, by_tag: bool) -> None:
    """After an invalidation, neither the stale result nor one from an earlier call's arguments is served."""
    program.define(tags=["{key[0]}"] if by_tag else [])
    await program.make_stale("kq")
    await program.start_refresh()
    await program.call("q")
    for key in "kq":
        await program.run(program.rc.invalidate_tag if by_tag else program.load.invalidate, key)
    await program.finish()
    assert ["k"] == program.runs
    program.compute = lambda: "newest"
    assert ["newest", "newest"] == [await program.call(key) for key in "kq"]


@pytest.mark.slow
async def test_the_queue_is_bounded_and_skips_what_others_have_refreshed(program: Program, client: Client) -> None:
    """One refresh runs and one waits, however often it is requested. The third is dropped, and its caller is served."""
    await program.make_stale("kqd")
    await program.start_refresh()
    assert ["old"] * 4 == [await program.call(key) for key in "kqqd"]
    assert "other" == cached(client, ttl=HOUR, key="{key[0]}")(lambda key: "other")("q")
    await program.finish()
    assert (["k"], 1) == (program.runs, program.load.cache_info().refreshes_dropped)


@pytest.mark.slow
async def test_a_modified_argument_stores_nothing(program: Program, client: Client) -> None:
    """A caller that reuses its list during the refresh does not put one key's result under another key."""
    await program.make_stale()
    before, argument = client.get(RESULT), ["k"]
    await program.start_refresh(argument)
    argument[0] = "x"
    await program.finish()
    assert [before, None, None] == client.get_many([RESULT, CLAIM, "{cached:x}"])
    assert 1 == program.load.cache_info().refreshes_failed


@pytest.mark.slow
async def test_close_waits_for_refreshes(program: Program, client: Client) -> None:
    """A short program still stores the results of its refreshes."""
    await program.make_stale()
    await program.start_refresh()
    async with asyncio.TaskGroup() as group:
        group.create_task(program.run(program.rc.close))
        await until(lambda: program.rc._driver.refreshes._closed)
        program.proceed.set()
    assert "new" == await Program(client, client).call()


@pytest.mark.slow
async def test_close_gives_up_on_a_refresh_that_hangs(
    program: Program, client: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Nothing starts, is stored or is logged after `close`, and a cancelled task releases its claim."""
    monkeypatch.setattr(refresh_workers, "DRAIN_SECONDS", 0)
    await program.make_stale("kq")
    before = client.get(RESULT)
    await program.start_refresh()
    await program.call("q")
    await program.run(program.rc.close)
    assert isinstance(program.rc, AsyncClient) == (client.get(CLAIM) is None)
    await program.finish()
    assert (["k"], before) == (program.runs, client.get(RESULT))
    assert "background refresh" not in caplog.text


def test_a_refresh_outlives_its_caller_and_ends_with_the_loop(cluster: Cluster, client: Client) -> None:
    """Cancelling the caller leaves its refresh running. The end of the loop cancels it, which releases its claim."""
    program = Program(AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS), client)

    async def main() -> None:
        await program.make_stale()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as scope:
                await program.call()
                scope.reschedule(0)
                await asyncio.Event().wait()
        await until(lambda: program.runs)
        assert client.get(CLAIM) is not None

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(main())
    assert client.get(CLAIM) is None


@pytest.mark.slow
def test_a_method_is_refreshed_and_may_call_itself(client: Client) -> None:
    """The refresh gets its caller's instance, an inner call of the same key computes at once, and instances share counts."""

    class Shop:
        def __init__(self, cost: int) -> None:
            self.cost = cost

        @cached(client, ttl=HOUR, refresh="background", key="k")
        def price(self) -> int:
            return self.cost and 1 + Shop(self.cost - 1).price()

    before = Shop.price.cache_info()
    Shop(0).price()
    client.touch(RESULT, HOUR / 5)
    assert 0 == Shop(2).price()
    assert client._driver.refreshes.drain(TIMEOUT_SECONDS)
    assert 2 == Shop(9).price()
    assert (CacheInfo(), CacheInfo(hits=2, misses=3, refreshes=1)) == (before, Shop(0).price.cache_info())


def test_a_thread_that_cannot_start_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process without spare threads does not fail the caller, and the next request starts the queued refresh."""

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    workers, ran = refresh_workers.RefreshThreads(), threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        workers.submit("k", ran.set)
    workers.submit("k", ran.set)
    assert ran.wait(TIMEOUT_SECONDS)
    workers.close()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["threads", "gevent"])
def test_refreshes_stay_with_the_parent_and_finish_at_exit(cluster: Cluster, client: Client, kind: str) -> None:
    """A forked child runs only its own refreshes, and both processes store their results without calling `close`."""
    command = [sys.executable, "-m", "tests.framework.client.refresh_main", cluster.endpoints, kind]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    assert (0, "parent running\nchild forked\nparent queued\n") == (done.returncode, done.stdout), done.stderr

    @cached(client, ttl=HOUR, key="{key}")
    def load(key: str) -> str:
        return "missing"

    assert ["new parent", "new parent", "new child"] == [load(key) for key in ("running", "queued", "forked")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("refresh", "stale_ttl", "expected"),
    [("caller", 0, (3, 3)), ("caller", 4, (3, 3)), ("background", 4, (1, 3)), ("background", 0, (1, 4))],
)
def test_the_benchmark_counts_waits_and_runs(client: Client, refresh: Any, stale_ttl: int, expected: Any) -> None:
    """Twelve calls of a key with a TTL of four calls give the counts that follow from the rules."""
    assert expected == replay(client, [(now, "k") for now in range(12)], ttl=4, stale_ttl=stale_ttl, refresh=refresh)
