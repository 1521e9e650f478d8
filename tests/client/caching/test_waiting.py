"""How the callers of a `@cached` function wait for each other: heartbeats between processes, and shared polls within one."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from raftcache import AsyncClient, Client, DeadlineExceeded, cached
from raftcache.client.caching import cached_call, heartbeat
from raftcache.client.caching.cached_call import OVERDUE_SECONDS
from raftcache.client.flows.steps import Flow, Pause, WaitFor
from raftcache.client.flows.unary import run_operation
from raftcache.errors import StorageFull
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

HOUR = 3600
CLAIM = "{cached:k}:claim"
OPTIONS: dict[str, Any] = {"ttl": HOUR, "key": "k", "compute_timeout": HOUR, "fail_open": False}


@pytest.fixture(autouse=True)
def _nothing_cached(client: Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(heartbeat, "POLL_SECONDS", 0.005)
    yield
    client.delete_range(prefix="{cached:")
    client.delete_range(prefix="cached-tag:")


@pytest.fixture
async def rc(cluster: Cluster) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The reads of results, the grants of leases and the waits for another caller's poll, as they begin."""
    names: list[str] = []

    def record(name: str) -> None:
        function = getattr(cached_call, name)
        monkeypatch.setattr(
            cached_call, name, lambda *args, **options: names.append(name) or function(*args, **options)
        )

    for name in ("get_many", "grant_lease", "WaitFor"):
        record(name)
    return names


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def seconds_until_overdue(client: Client) -> float:
    return (client.ttl(CLAIM) or 0) - OVERDUE_SECONDS


def returning(text: str) -> Callable[[], str]:
    """Returns a function that can share the results of others that are annotated to return a `str`."""

    def function() -> str:
        return text

    return function


def await_heartbeat(client: Client) -> None:
    assert client.touch(CLAIM, OVERDUE_SECONDS - 1)
    until(lambda: seconds_until_overdue(client) > 0)
    assert seconds_until_overdue(client) < 5


@contextmanager
def holder(cluster: Cluster, kind: str) -> Iterator[int]:
    """Lets another process compute during the block, and yields its id."""
    command = [sys.executable, "-m", "tests.framework.client.holder_main", cluster.endpoints, kind]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield int(process.stdout.readline())
    assert 0 == process.returncode


async def test_a_function_that_blocks_its_event_loop_keeps_its_claim(
    rc: AsyncClient, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Heartbeats keep the claim's lease and revision, and their thread ends after the computation."""
    monkeypatch.setattr(heartbeat, "INTERVAL_SECONDS", 0.01)

    @cached(rc, **OPTIONS)
    async def load() -> None:
        before = client.get(CLAIM)
        await_heartbeat(client)
        assert (before.lease, before.revision) == (client.get(CLAIM).lease, client.get(CLAIM).revision)

    await load()
    until(lambda: rc._driver.core not in heartbeat._THREADS)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["threads", "asyncio", "gevent"])
def test_a_blocked_child_process_keeps_its_claim(cluster: Cluster, client: Client, kind: str) -> None:
    """The child needs a new heartbeat thread, although its parent had one when it forked."""
    with holder(cluster, kind):
        await_heartbeat(client)
        await_heartbeat(client)
    assert "holder" == cached(client, **OPTIONS)(returning("unused"))()


@pytest.mark.long
def test_a_waiter_takes_over_from_a_killed_process(cluster: Cluster, client: Client) -> None:
    """It does not wait for the `compute_timeout` of an hour."""
    with holder(cluster, "threads") as process_id:
        await_heartbeat(client)
        os.kill(process_id, signal.SIGKILL)
        assert ["waiter"] * 2 == [cached(client, **OPTIONS)(each)() for each in (lambda: "waiter", lambda: "unused")]


def test_a_claim_that_could_not_be_released_is_soon_overdue(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its heartbeats end although its process lives on."""

    def fail(*_: object, **__: object) -> None:
        raise DeadlineExceeded("the cluster is down")

    monkeypatch.setattr(cached_call, "revoke_lease", fail)
    with pytest.raises(ZeroDivisionError):
        cached(client, **OPTIONS)(lambda: 1 / 0)()
    assert -OVERDUE_SECONDS < seconds_until_overdue(client) < 5
    until(lambda: client._driver.core not in heartbeat._THREADS)


@pytest.mark.parametrize("cause", ["timeout", "close"])
def test_the_heartbeats_of_a_function_that_hangs_end(cluster: Cluster, cause: str) -> None:
    """They end at `compute_timeout`, or when the client is closed."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as own:

        @cached(own, ttl=HOUR, key="k", compute_timeout=3.02 if cause == "timeout" else HOUR)
        def hang() -> None:
            if cause == "close":
                own.close()
            until(lambda: own._driver.core not in heartbeat._THREADS)

        hang()


def test_takeovers_do_not_make_all_waiters_compute(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A function that holds the GIL misses its heartbeats in every process, so its claim is taken over repeatedly."""
    takeovers = [2 * HOUR] * 4

    def take_over(_: float) -> Pause:
        client.put(CLAIM, b"token", ttl=takeovers.pop() if takeovers else OVERDUE_SECONDS - 1)
        return Pause(0)

    take_over(0)
    monkeypatch.setattr(cached_call, "Pause", take_over)
    assert [] == cached(client, **OPTIONS)(lambda: takeovers)()


async def test_tasks_share_a_miss(rc: AsyncClient, calls: list[str]) -> None:
    """The waiters neither write nor read the result again, and each gets its own copy."""

    @cached(rc, **OPTIONS)
    async def load() -> list[int]:
        await asyncio.to_thread(until, lambda: calls.count("WaitFor") >= 48)
        assert 1 == calls.count("grant_lease")
        calls.clear()
        return [1]

    results = await asyncio.gather(*[load() for _ in range(50)])
    assert ([[1]] * 50, 50) == (results, len({id(each) for each in results}))
    assert calls.count("get_many") < 48


def test_threads_share_a_miss(client: Client, calls: list[str]) -> None:
    """They wait for a claim without heartbeats, as 0.5.0 writes it, and only one of them takes it over."""
    client.put(CLAIM, b"token", ttl=HOUR + OVERDUE_SECONDS)
    load = cached(client, **OPTIONS)(lambda: calls.count("grant_lease"))
    with ThreadPoolExecutor(6) as pool:
        results = [pool.submit(load) for _ in range(6)]
        try:
            until(lambda: calls.count("WaitFor") == 5)
        finally:
            client.touch(CLAIM, OVERDUE_SECONDS - 1)
    assert ([1] * 6, 1) == ([each.result() for each in results], load.cache_info().misses)


async def test_a_read_from_before_an_invalidation_is_not_shared_with_a_later_call(
    rc: AsyncClient, client: Client, calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The response to a poll is delayed until its result is invalidated and a second caller follows the poll."""
    get_many, has_read, deliver = cached_call.get_many, asyncio.Event(), asyncio.Event()

    def store_old_result(_: float) -> Pause:
        client.delete(CLAIM)
        cached(client, **OPTIONS)(returning("old"))()
        return Pause(0)

    def delay_hits(*args: Any, **options: Any) -> Flow[Any]:
        entries = yield from get_many(*args, **options)
        if entries[0] is not None:
            has_read.set()
            yield WaitFor(deliver, TIMEOUT_SECONDS)
        return entries

    @cached(rc, **OPTIONS)
    async def load() -> str:
        return "new"

    client.put(CLAIM, b"token")
    monkeypatch.setattr(cached_call, "Pause", store_old_result)
    monkeypatch.setattr(cached_call, "get_many", delay_hits)
    early = asyncio.create_task(load())
    await has_read.wait()
    await load.invalidate()
    late = asyncio.create_task(load())
    await asyncio.to_thread(until, lambda: "WaitFor" in calls)
    deliver.set()
    assert ["old", "new"] == [await early, await late]


@pytest.mark.parametrize("ending", ["cancelled", "rejected", "raises"])
async def test_no_waiter_is_stuck_behind_a_caller_that_fails(
    rc: AsyncClient, calls: list[str], monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    """Another task continues a cancelled poll, and waiters do not take turns to meet an error of the cluster or function."""

    def reject(*_: object, **__: object) -> None:
        calls.append("grant_lease")
        raise StorageFull("the disk is full")

    @cached(rc, **OPTIONS)
    async def load() -> float:
        return 1 / (ending != "raises")

    await rc.put(CLAIM, b"token")
    tasks = [asyncio.create_task(load())]
    await asyncio.to_thread(until, lambda: calls.count("get_many") > 1)
    tasks += [asyncio.create_task(load()) for _ in range(9)]
    await asyncio.to_thread(until, lambda: calls.count("WaitFor") == 9)
    if ending == "cancelled":
        tasks.pop(0).cancel()
    elif ending == "rejected":
        monkeypatch.setattr(cached_call, "grant_lease", reject)
    await rc.delete(CLAIM)
    expected = {"cancelled": float, "rejected": StorageFull, "raises": ZeroDivisionError}[ending]
    assert {expected: len(tasks)} == Counter(map(type, await asyncio.gather(*tasks, return_exceptions=True)))
    assert calls.count("grant_lease") <= 3
    assert {} == cached_call._POLLS


def test_a_heartbeat_does_not_renew_the_claim_of_another_caller(client: Client) -> None:
    """After an invalidation, the next holder's death must be noticed although the first computation continues."""
    driver = client._driver

    @cached(client, **OPTIONS)
    def load() -> float:
        (own,) = heartbeat._active_heartbeats(driver.core)
        client.put(CLAIM, b"token", ttl=OVERDUE_SECONDS - 1)
        driver.run(run_operation(driver.core, own.operation, TIMEOUT_SECONDS))
        return seconds_until_overdue(client)

    assert load() < 0


def test_the_loser_of_a_takeover_sends_no_heartbeats(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has the same token as the winner, so it would keep the claim alive after the winner's death."""
    grant_lease, heartbeats = cached_call.grant_lease, []

    def lose_race(*args: Any, **options: Any) -> Flow[int]:
        client.put(CLAIM, b"token", ttl=HOUR + OVERDUE_SECONDS)
        return grant_lease(*args, **options)

    def end_wait(_: float) -> Pause:
        heartbeats.append(heartbeat._active_heartbeats(client._driver.core))
        client.delete(CLAIM)
        return Pause(0)

    client.put(CLAIM, b"token", ttl=OVERDUE_SECONDS - 1)
    monkeypatch.setattr(cached_call, "grant_lease", lose_race)
    monkeypatch.setattr(cached_call, "Pause", end_wait)
    cached(client, **OPTIONS)(lambda: 1)()
    assert [[]] == heartbeats


async def test_calls_that_differ_only_in_their_variant_share_no_poll(
    rc: AsyncClient, client: Client, calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The arguments 1 and "1" give the same key, but one caller must not get the other's result."""
    options, paused, proceed = OPTIONS | {"key": "{number}"}, [], asyncio.Event()

    def wait(_: float) -> WaitFor:
        paused.append(True)
        return WaitFor(proceed, TIMEOUT_SECONDS)

    @cached(rc, **options)
    async def load(number: int | str) -> str:
        return repr(number)

    client.put("{cached:1}:claim", b"token")
    monkeypatch.setattr(cached_call, "Pause", wait)
    tasks = []
    for number in (1, "1"):
        tasks.append(asyncio.create_task(load(number)))
        await asyncio.to_thread(until, lambda: len(paused) + calls.count("WaitFor") == len(tasks))
    client.delete("{cached:1}:claim")
    cached(client, **options)(lambda number: f"{number!r}")(1)
    proceed.set()
    assert ["1", "'1'"] == await asyncio.gather(*tasks)
