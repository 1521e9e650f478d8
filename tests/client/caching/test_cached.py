"""`@cached` against a real cluster. Time passes by shortening TTLs, and callers meet by calling from inside the function."""

import asyncio
import inspect
import math
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from functools import partial
from http import HTTPStatus
from threading import Event, get_ident
from typing import Any

import pytest

from raftcache import AsyncClient, Client, DeadlineExceeded, InvalidRequest, cached, codecs, ops
from raftcache.client.caching import cached_call, heartbeat
from raftcache.client.caching.cache_keys import custom_key
from raftcache.client.caching.result_codec import ResultCodec
from raftcache.client.flows.steps import Flow, Pause
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster
from tests.framework.processes.ports import free_port

HOUR = 3600
RESULT, CLAIM = "{cached:k}", "{cached:k}:claim"


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    """With nothing cached."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found
        found.delete_range(prefix="{cached:")
        found.delete_range(prefix="cached-tag:")


def call(client: Client, function: Callable[[], Any], **options: Any) -> Any:
    """One caller of the key `k`, who would compute it with `function`. Its new context makes it a stranger to outer calls."""

    def caller() -> Any:
        return function()

    return Context().run(cached(client, **{"ttl": HOUR, "key": "k", "fail_open": False, **options})(caller))


@pytest.mark.slow
def test_one_of_many_clients_computes(cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of many clients that share only the cluster, one computes the result while all others wait."""
    waiting, all_wait = set(), Event()

    def pause(seconds: float) -> Pause:
        waiting.add(get_ident())
        if len(waiting) == 5:
            all_wait.set()
        return Pause(seconds)

    def caller(_: int) -> Any:
        with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as own:
            return call(own, lambda: [all_wait.wait(TIMEOUT_SECONDS), own.incr("{cached:runs}")], tags=["t"])

    monkeypatch.setattr(cached_call, "Pause", pause)
    with ThreadPoolExecutor(6) as pool:
        assert [[True, 1]] * 6 == list(pool.map(caller, range(6)))


@pytest.mark.slow
@pytest.mark.parametrize("by_tag", [False, True])
def test_an_invalidation_discards_the_computation_in_progress(client: Client, by_tag: bool) -> None:
    """A result is not cached if its key was invalidated while the function was running."""
    row = ["old"]

    def change(value: str) -> None:
        row[0] = value
        if by_tag:
            client.invalidate_tag("row:7")
        else:
            load.invalidate(7)

    @cached(client, ttl=HOUR, stale_ttl=HOUR, key="row:{number}", tags=["row:{number}"])
    def load(number: int) -> str:
        value = row[0]
        if value == "old":
            change("new")
            call(client, lambda: "creates the tag again", tags=["row:7"])
        return value

    assert ["old", "new", "new"] == [load(7), load(7), load(8)]
    change("newest")
    assert ["newest", "new"] == [load(7), load(8)]


def test_others_take_the_stale_result_while_one_computes(client: Client) -> None:
    """While one caller recomputes, the others get the stale result without waiting or computing."""
    call(client, lambda: "old", stale_ttl=HOUR)
    assert "old" == call(client, lambda: "unused")
    client.touch(RESULT, HOUR - 1)
    assert "after old" == call(client, lambda: "after " + call(client, lambda: "unused"))
    assert "after old" == call(client, lambda: "unused")


@pytest.fixture
def _no_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "INTERVAL_SECONDS", HOUR)


@pytest.mark.usefixtures("_no_heartbeats")
def test_an_overdue_computation_is_taken_over(client: Client) -> None:
    """Another caller takes over an overdue computation, and the late result does not replace a newer one."""

    def slow() -> str:
        client.touch(CLAIM, cached_call.OVERDUE_SECONDS - 1)
        assert "second" == call(client, lambda: "second")
        return "first"

    assert ["first", "second"] == [call(client, slow), call(client, lambda: "unused")]


@pytest.mark.usefixtures("_no_heartbeats")
def test_a_function_that_is_always_overdue_is_cached(client: Client) -> None:
    """The first result counts, though another caller has taken over."""
    policy = cached_call.CachePolicy(
        ttl=HOUR, negative_ttl=HOUR, stale_ttl=0, jitter=0, compute_timeout=HOUR, codec=ResultCodec(call, Any, None)
    )

    def slow() -> str:
        client.touch(CLAIM, cached_call.OVERDUE_SECONDS - 1)
        other = cached_call.CachedCall(client._current_driver().core, policy, custom_key("k", {}), [])
        assert Context().run(client._current_driver().run, other.lookup()) is None
        return "first"

    assert ["first", "first"] == [call(client, slow), call(client, lambda: "unused")]


def test_nobody_waits_for_ever(client: Client) -> None:
    """A caller that has waited too long computes for itself, and stores nothing."""
    inner = call(client, lambda: [call(client, lambda: "own", compute_timeout=0.01), client.ttl(RESULT)])
    assert ["own", None] == inner


@pytest.mark.parametrize(("function", "error"), [(lambda: 1 / 0, ZeroDivisionError), (Event, TypeError)])
def test_a_function_that_raises_leaves_nothing(client: Client, function: Any, error: type[Exception]) -> None:
    """After an exception, or a result that the codec refuses, the next caller computes at once."""
    with pytest.raises(error):
        call(client, function)
    assert [None, None] == client.get_many([RESULT, CLAIM])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "result", "reason"),
    [
        (codecs.JSON, {42: "spam"}, "dict key of type int"),
        (codecs.JSON, [math.nan, {"1": 0, 1: 0}], "dict key of type int"),
        (codecs.JSON, {"rows": [(1, 2)]}, "tuple would be decoded as list"),
        (codecs.JSON, {"status": [HTTPStatus.OK]}, "HTTPStatus would be decoded as int"),
        (codecs.MSGPACK, {HTTPStatus.OK: 1}, "HTTPStatus would be decoded as int"),
        (codecs.MSGPACK, [Counter("a")], "Counter would be decoded as dict"),
        (codecs.MSGPACK, {(1, 2): 3}, "key"),
        (codecs.BYTES, "text", "str"),
        (codecs.Codec("rounding", lambda value: b"%.1f" % value, float), 0.25, "unequal float"),
    ],
)
def test_a_result_that_would_change_is_refused(client: Client, codec: codecs.Codec, result: Any, reason: str) -> None:
    """The error says what would change and what to do, and nothing is cached."""
    with pytest.raises(TypeError, match=f"{reason}.*choose another codec"):
        call(client, lambda: result, codec=codec, fail_open=True)
    assert [None, None] == client.get_many([RESULT, CLAIM])


def test_a_result_that_equals_no_copy_of_itself_is_cached(client: Client) -> None:
    """That holds for NaN, and for a pickled object without `__eq__`."""
    assert math.isnan(call(client, lambda: {"mean": [math.nan]})["mean"][0])
    assert object is type(call(client, lambda: [object()], codec=codecs.signed_pickle(bytes(32)))[0])


def test_a_background_refresh_stores_no_result_that_would_change(client: Client) -> None:
    """The old result stays."""
    call(client, lambda: "old")
    client.touch(RESULT, HOUR / 5)
    results = [{42: object()}]
    call(client, partial(results.pop, 0), refresh="background")
    assert client._driver.refreshes.drain(TIMEOUT_SECONDS)
    assert ([], "old") == (results, call(client, lambda: "unused"))


def test_none_is_cached_for_the_negative_ttl(client: Client) -> None:
    """A result of None is cached for the negative TTL, with any codec."""
    assert call(client, lambda: None, negative_ttl=600, codec=codecs.BYTES) is None
    assert call(client, lambda: b"unused", codec=codecs.BYTES) is None
    assert 0 < (client.ttl(RESULT) or 0) <= 600


@pytest.mark.slow
def test_jitter_spreads_expiry_below_the_ttl(client: Client) -> None:
    """Jitter only shortens the TTL, and a tag outlives the longest-lived result that has it."""
    call(client, lambda: 1, tags=["t"], ttl=1)
    for number in range(12):
        call(client, lambda: 1, key=f"j{number}", ttl=100 * HOUR, jitter=0.5, tags=lambda: ["t"])
    hours = sorted(entry.ttl / HOUR for entry in client.scan(prefix="{cached:j"))
    assert 49 < hours[0] < hours[-1] - 5 <= 95
    assert (client.ttl("cached-tag:t") or 0) > 100 * HOUR


@pytest.mark.slow
def test_keys_follow_the_arguments_however_they_are_written(client: Client) -> None:
    """Keys depend on the values and types of arguments, not on defaults or keywords, and may be long or contain braces."""
    runs = iter(range(100))

    @cached(client, ttl=HOUR, fail_open=False)
    def run(a: object, b: int = 2) -> int:
        return next(runs)

    assert [0, 0, 0, 1, 2] == [run(1), run(1, 2), run(b=2, a=1), run("1"), run(True)]
    assert [3, 3, 4, 5] == [run({1: 2, 3: {0, 8}}), run({1: 2, 3: {8, 0}}), run("}" * 999), run("}" * 998)]
    with pytest.raises(TypeError, match="pass `key`"):
        run(object())

    class Shop:
        @cached(client, ttl=HOUR, key=lambda self, item: item)
        def price(self, item: str) -> object:
            return [item, next(runs)]

    assert [["tea", 6]] * 2 == [Shop().price("tea"), Shop().price(item="tea")]


@pytest.mark.slow
def test_a_result_that_cannot_be_read_is_computed_again(client: Client) -> None:
    """A cached value with foreign bytes, another codec or another secret counts as a miss."""
    client.put(RESULT, b"junk")
    each = [codecs.JSON, codecs.MSGPACK, codecs.signed_pickle(b"a" * 32), codecs.signed_pickle(b"b" * 32)]
    runs = iter(range(100))
    assert [0, 1, 2, 3] == [call(client, lambda: next(runs), codec=codec) for codec in each]


@pytest.mark.slow
def test_the_function_runs_where_the_cache_fails(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    """If the cache fails, the function runs with a warning unless told to raise; an invalidation always reports failure."""
    size = (16 << 20) + 1
    assert size == len(call(client, lambda: bytes(size), codec=codecs.BYTES, fail_open=True))
    assert "value_bytes_max" in caplog.text
    assert client.get(CLAIM) is None
    with Client(f"127.0.0.1:{free_port()}", timeout=0.05) as lost:
        function = cached(lost, ttl=1, key="k")(lambda: 1)
        assert 1 == function()
        with pytest.raises(DeadlineExceeded):
            function.invalidate()
        with pytest.raises(DeadlineExceeded):
            call(lost, lambda: 1)


def test_mistakes_are_refused_where_the_function_is_defined(client: Client) -> None:
    """A wrong argument of the decorator is refused at once, with the name of the parameter."""
    wrong: dict[str, Any] = {"ttl": 0, "negative_ttl": -1, "stale_ttl": -1, "jitter": 1, "tags": "one", "key": None}
    for name, value in {**wrong, "refresh": "later"}.items():
        with pytest.raises((InvalidRequest, TypeError), match=name):
            cached(client, **{"ttl": 1, "key": "k", name: value})(lambda: 1)
    with pytest.raises(TypeError, match="AsyncClient"):
        cached(client, ttl=1)(asyncio.sleep)


@pytest.mark.slow
async def test_a_waiter_takes_over_from_a_cancelled_coroutine(cluster: Cluster, client: Client) -> None:
    """When the computing task is cancelled, one of the waiting tasks computes for all."""
    runs, begun = iter(range(100)), asyncio.Event()
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc, asyncio.TaskGroup() as group:

        @cached(rc, ttl=HOUR, compute_timeout=HOUR)
        async def load() -> int:
            if not begun.is_set():
                begun.set()
                await asyncio.Event().wait()
            return next(runs)

        first = group.create_task(load())
        await begun.wait()
        others = [group.create_task(load()) for _ in range(5)]
        first.cancel()
        assert [0] * 5 == [await task for task in others]
        await load.invalidate()
        assert 1 == await load()
        assert inspect.iscoroutinefunction(load)


def after_requests(monkeypatch: pytest.MonkeyPatch, then: Callable[[str], object]) -> None:
    """Calls `then` with the kind of each single request, before its caller has the response."""
    run_operation = cached_call.run_operation

    def run(core: Any, operation: Any, *others: Any, **options: Any) -> Flow[Any]:
        result = yield from run_operation(core, operation, *others, **options)
        then(type(operation.message).__name__)
        return result

    monkeypatch.setattr(cached_call, "run_operation", run)


def test_a_caller_that_is_cancelled_while_it_claims_holds_up_nobody(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller that is cancelled after the cluster has stored its claim does not delay other callers."""

    def cancel(_: str) -> None:
        if client.get(CLAIM):
            raise asyncio.CancelledError

    after_requests(monkeypatch, cancel)
    with pytest.raises(asyncio.CancelledError):
        call(client, lambda: 1)
    assert client.get(CLAIM) is None


def test_an_invalidation_only_deletes(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """An invalidation only deletes, so it works on a full shard, and it deletes the claim before the result."""
    client.put(CLAIM, b"token")
    seen = []
    after_requests(monkeypatch, lambda kind: seen.append((kind, client.get(CLAIM))))
    cached(client, ttl=1, key="k")(lambda: 1).invalidate()
    assert [("DeleteRequest", None)] * 2 == seen


def test_callers_do_not_queue_up_for_a_result_that_is_never_stored(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Callers do not wait one after another for a result that is never stored, such as one that is too large."""
    tokens = [b"a", b"b", b"c"]

    def pass_on(_: float) -> Pause:
        client.put(CLAIM, tokens.pop(), ttl=2 * HOUR)
        return Pause(0)

    pass_on(0)
    monkeypatch.setattr(cached_call, "Pause", pass_on)
    assert ("own", []) == (call(client, lambda: "own"), tokens)


def test_no_key_mistakes_one_object_for_another(client: Client) -> None:
    """Two objects never share a key, although addresses are reused and their methods have one name."""
    for options in ({"key": "{user}"}, {"key": "k", "tags": ["{user!r}"]}):
        with pytest.raises(TypeError, match="an identifying field"):
            cached(client, ttl=1, **options)(lambda user: 1)(object())
    for function in (Event().is_set, partial(abs, -1)):
        with pytest.raises(TypeError, match="pass `key`"):
            cached(client, ttl=1)(function)
    assert 1 == cached(client, ttl=1, key="k")(partial(abs, -1))()


@pytest.mark.parametrize(
    ("mistake", "hint"),
    [
        (lambda rc: cached(rc, ttl=1, codec="json"), "codecs.JSON"),
        (lambda rc: cached(rc, ttl=1, key="{id}")(lambda user: 1)(7), r"parameters \(user\)"),
        (lambda rc: cached(rc, ttl=1, key="{}")(lambda user: 1)(7), r"parameters \(user\)"),
        (lambda rc: rc.put("k", b"", guard=7), "lock.guard"),
        (lambda rc: rc.watch("k", position=7), "watch.position"),
    ],
)
def test_a_mistaken_argument_gets_a_hint(mistake: Any, hint: str) -> None:
    """The error says what to give instead, before anything is sent."""
    with Client("127.0.0.1:1") as rc, pytest.raises(TypeError, match=hint):
        mistake(rc)


@pytest.mark.slow
@pytest.mark.parametrize("divisor", [0, 1])
def test_an_invalidated_computation_leaves_the_next_claim_alone(client: Client, divisor: int) -> None:
    """An invalidated computation leaves the next caller's claim alone, whether it fails or succeeds."""

    def overtaken() -> float:
        client.put(CLAIM, b"of the next caller")
        return 1 / divisor

    with suppress(ZeroDivisionError):
        call(client, overtaken)
    assert (None, b"of the next caller") == (client.get(RESULT), client.get(CLAIM).value)


@pytest.mark.slow
def test_a_full_s3fifo_namespace_evicts_nothing_that_a_computation_needs(cluster: Cluster) -> None:
    """The claim and a new tag outlast the keys that are written after them, and afterwards no lease is left."""
    words = ["namespace", "create", "full", "--max-keys=400", "--evict=s3fifo", f"--endpoints={cluster.endpoints}"]
    subprocess.check_output([sys.executable, "-m", "raftcache.cli", *words, "--timeout=60s"])
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS, namespace="full") as rc:
        popular, leases = [f"popular:{number}" for number in range(400)], []
        for _ in range(3):
            rc.batch([ops.put(key, b"") for key in popular])

        def slow() -> str:
            # Each of these lies in the shard of the claim or of the tag, and is as rarely used.
            rivals = ["{cached:k}rival", "{cached-tag:t}rival"]
            rc.batch([ops.put(key, b"") for key in rivals])
            while any(rc.count(prefix=key) for key in rivals):
                rc.batch([ops.put(uuid.uuid4().hex, b"") for _ in range(40)])
            leases.extend(entry.lease for entry in rc.scan(prefix="{cached:k}:"))
            leases.extend(entry.lease for entry in rc.scan(prefix="cached-tag:"))
            return "computed"

        assert ["computed"] * 2 == [call(rc, slow, tags=["t"]), call(rc, lambda: "again", tags=["t"])]
        assert ([None, None], 0) == ([rc.lease_info(lease) for lease in leases], rc.get("cached-tag:t").lease)


def test_a_function_that_calls_itself_does_not_wait(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A function that reaches itself through another cached function does not wait, and the outer call stores the result."""
    monkeypatch.setattr(cached_call, "Pause", lambda _: pytest.fail("it waits for itself"))
    attempts = iter(range(100))

    @cached(client, ttl=HOUR, key="k")
    def fetch() -> int:
        return next(attempts) or retry()

    retry = cached(client, ttl=HOUR, key="retry")(fetch)
    assert [1, 1, 1] == [fetch(), fetch(), retry()]


async def test_a_task_that_a_computation_starts_does_not_wait_for_it(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task that outlives the computation uses the cache like any other."""
    monkeypatch.setattr(cached_call, "Pause", lambda _: pytest.fail("it waits for itself"))
    attempts, stored, later = iter(range(100)), asyncio.Event(), []
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc, asyncio.TaskGroup() as group:

        async def fetch_later() -> int:
            await stored.wait()
            return await fetch()

        @cached(rc, ttl=HOUR, key="k")
        async def fetch() -> int:
            if attempt := next(attempts):
                return attempt
            later.append(group.create_task(fetch_later()))
            return await group.create_task(fetch())

        assert 1 == await fetch()
        stored.set()
        assert 1 == await later[0]
