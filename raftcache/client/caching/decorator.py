"""`@cached` and its wrappers for threads and asyncio. `key_maker` makes the keys, and `cached_call` talks to the
cluster.
"""

import functools
import inspect
import logging
import warnings
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Literal, ParamSpec, Protocol, TypeVar, cast

from raftcache.client.async_client import AsyncClient
from raftcache.client.async_driver import AsyncDriver
from raftcache.client.caching.cache_keys import CallKey
from raftcache.client.caching.cached_call import CachedCall, CacheHit, CachePolicy
from raftcache.client.caching.key_maker import KeyMaker
from raftcache.client.caching.result_codec import UNSTORABLE_ADVICE, ResultCodec
from raftcache.client.caching.return_annotation import ANNOTATION_ERRORS
from raftcache.client.flows.circuit_breaker import CircuitOpen
from raftcache.client.flows.retry import ClientCore
from raftcache.client.flows.steps import Flow
from raftcache.client.model.codecs import Codec
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.expiry import Duration, to_milliseconds
from raftcache.client.sync_client import Client
from raftcache.client.sync_driver import SyncDriver
from raftcache.errors import InvalidRequest, RaftCacheError

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

_LOG = logging.getLogger("raftcache.cached")

REFRESH_BACKOFF_NS = 1_000_000_000
"""How long background refreshes of a result pause after one has failed. Otherwise cache hits would flood a failing
database with refreshes.
"""
FAILURES_REMEMBERED_MAX = 4096
"""The most failed background refreshes that one function remembers in order to back off. They take about 2 MB."""
_ARGUMENT_MODIFIED = "the key or tags have changed since the call; perhaps an argument was modified"


@dataclass(slots=True)
class CacheInfo:
    """The statistics of one `@cached` function in this process. The function's `cache_info()` method returns them."""

    hits: int = 0
    """The number of calls that returned a cached result, including calls that waited for another caller to compute
    it.
    """
    misses: int = 0
    """The number of calls that had to run the function."""
    stale_hits: int = 0
    """The number of hits that returned a result older than its `ttl`."""
    refreshes: int = 0
    """The number of times that the function was started in the background to refresh a result."""
    refreshes_failed: int = 0
    """The number of background refreshes that failed with an error from the function, the codec or the cluster."""
    refreshes_dropped: int = 0
    """The number of background refreshes that were skipped because the client's queue was full or the client was
    closing.
    """


class CachedFunction(Protocol[P, T_co]):
    """A function decorated with `@cached`. Call it like the original function. It also has `invalidate` and
    `cache_info` methods.
    """

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T_co:
        """Returns the cached result for these arguments, or calls the original function and caches its result."""

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Invalidates the cached results for these and all equal arguments, so that the next call computes again.

        For an `async def` function, you must await this method. If the request fails, the method raises a
        `RaftCacheError` even with `fail_open=True`, and you must repeat the invalidation.
        """

    def cache_info(self) -> CacheInfo:
        """Returns the function's counts of hits, misses and refreshes in this process, without sending a request."""

    def __get__(self, instance: object, owner: type | None = None) -> "CachedFunction[..., T_co]":
        """Tells type checkers that a cached function can be used as a method, which binds `self` as any function
        does.
        """


def cached(
    client: Client | AsyncClient,
    *,
    ttl: Duration,
    key: str | Callable[..., str] | None = None,
    tags: Sequence[str] | Callable[..., Iterable[str]] = (),
    negative_ttl: Duration | None = None,
    stale_ttl: Duration | None = None,
    refresh: Literal["caller", "background"] = "caller",
    jitter: float = 0.1,
    codec: Codec | None = None,
    compute_timeout: Duration = 30.0,
    fail_open: bool = True,
) -> Callable[[Callable[P, T]], CachedFunction[P, T]]:
    """Returns a decorator that caches the results of a function in the cluster.

        @cached(rc, ttl=300)
        def user_name(user_id):
            return database.get(user_id)

    If several callers have a cache miss for the same key, normally only one of them runs the function, even if they are
    in different processes. The other callers wait for its result. Exceptions are not cached.

    The decorated function has two additional methods. `invalidate(...)` discards the result for the given arguments,
    and `cache_info()` returns statistics as a `CacheInfo`.

    Each duration is a number of seconds or a `timedelta`.

    - `client`: a `Client` for a `def` function, or an `AsyncClient` for an `async def` function.
    - `ttl`: how long a result is used before it is computed again.
    - `key`: the cache key, either as a template such as `"user:{user_id}"` or as a function that receives the call's
      arguments and returns a string. By default, the key consists of the function's module, name and arguments.
    - `tags`: a list of templates, or a function that receives the call's arguments and returns a list of strings.
      `client.invalidate_tag(tag)` invalidates all results with that tag.
    - `negative_ttl`: the TTL for a result of None. It defaults to `ttl`.
    - `stale_ttl`: how long after its TTL an old result may still be returned while a new one is being computed. By
      default, old results are not returned.
    - `refresh`: who recomputes a result that is past its TTL but within `stale_ttl`. With `"caller"`, the first caller
      that finds the old result runs the function and waits for it. With `"background"`, that caller gets the old
      result, and the client runs the function in a background thread or task, whose errors are logged but not raised.
      If you use `"background"` without `stale_ttl`, a hit in roughly the last 25% of the TTL starts the refresh.
    - `jitter`: the maximum fraction by which each TTL is randomly shortened, so that results computed together do not
      expire together. It must be at least 0 and less than 1.
    - `codec`: the `Codec` that converts results to bytes. The default supports the types of JSON, pydantic models,
      dataclasses, enums, tuples, `datetime`, `Decimal` and similar types.
    - `compute_timeout`: how long other callers wait for a running computation before one of them also runs the
      function. No caller waits for more than twice this time. If the computing process dies, another caller takes over
      within 5 seconds regardless of this setting.
    - `fail_open`: what happens if a request to the cluster fails. If True, the call logs a warning and runs the
      function without the cache. If False, the call raises the error. A failed invalidation raises its error with
      either setting. After a request has timed out, later calls do not wait for the cluster. They immediately run the
      function (if True) or raise `DeadlineExceeded` (if False). Every few seconds, one call checks whether the cluster
      has recovered.

    Arguments that are equal but distinguishable, such as `1` and `1.0`, are cached separately and invalidated together.
    All instances of a dataclass or model with its own `__eq__` are invalidated together and computed one at a time, so
    prefer a `key` for them. Subclasses of the supported argument types are rejected, except for named tuples.

    A field of a `key` template is percent-encoded. It must have a supported argument type, and cannot be a whole model
    or dataclass or have a format specification. The fields of `tags` are formatted as in an f-string. If a decorator
    below `cached` supplies an argument, let it set `__signature__`. Otherwise, each way of writing a call is cached
    separately, and `invalidate` needs the same values even for arguments that are not in the key.

    A client keeps up to 1,024 background refreshes pending, and drops the rest. Closing the client waits up to 5
    seconds for them. A refresh fails if the caller has modified the arguments that make up its key or tags.

    The decorator's keys begin with "{cached:" or "cached-tag:", after the client's `cache_prefix`. Evicting or deleting
    them only causes a miss. The default codec may restore a time zone from another library as a fixed offset.

    Raises: `TypeError` if the decorator cannot build a unique cache key, for example because the function is a lambda
    or an argument has an unsupported type. To fix this, pass `key`.

    A call also raises `TypeError` if encoding and then decoding its result does not produce the same value and types. A
    `Codec` with `trusted=True` skips this comparison. If the function's return annotation names a type that the default
    codec cannot store, a `RuntimeWarning` alerts you as soon as the function is decorated.
    """
    if not 0 <= jitter < 1:
        raise InvalidRequest(f"jitter must be at least 0 and below 1, not {jitter!r}", metadata={"field": "jitter"})
    if refresh not in ("caller", "background"):
        raise InvalidRequest(
            f'refresh must be "caller" or "background", not {refresh!r}', metadata={"field": "refresh"}
        )
    if not isinstance(codec, Codec | None):
        raise TypeError(f"codec must be a Codec such as `codecs.JSON`, not {codec!r}")
    new_policy = functools.partial(
        CachePolicy,
        ttl=to_milliseconds("ttl", ttl) / 1000,
        negative_ttl=to_milliseconds("negative_ttl", ttl if negative_ttl is None else negative_ttl) / 1000,
        stale_ttl=to_milliseconds("stale_ttl", stale_ttl) / 1000 if stale_ttl else 0.0,
        jitter=jitter,
        compute_timeout=to_milliseconds("compute_timeout", compute_timeout) / 1000,
        background=refresh == "background",
    )

    def decorate(function: Callable[P, T]) -> CachedFunction[P, T]:
        if inspect.iscoroutinefunction(function) != isinstance(client, AsyncClient):
            raise TypeError(f"{function!r}: use a Client to cache a `def` function, and an AsyncClient for `async def`")
        options = client._options
        key_space = (frozenset(options.endpoints), options.namespace, options.cache_prefix)
        keys = KeyMaker(function, key_space, key=key, tags=tags)
        policy = new_policy(codec=_result_codec(function, keys.signature.return_annotation, codec))
        cache = _FunctionCache(function, policy, keys, fail_open=fail_open)
        call, invalidate = cache.for_asyncio(client) if isinstance(client, AsyncClient) else cache.for_threads(client)
        # A real function, so that it works as a method and frameworks see whether to await it.
        wrapper: Any = functools.wraps(function)(call)
        # Older releases of FastAPI would look up the names in string annotations in this module.
        with suppress(*ANNOTATION_ERRORS):
            wrapper.__signature__ = inspect.signature(function, eval_str=True)
        wrapper.invalidate = invalidate
        wrapper.cache_info = cache.info
        return cast(CachedFunction[P, T], wrapper)

    return decorate


def _result_codec(function: Callable[..., Any], annotation: Any, chosen: Codec | None) -> ResultCodec:
    """Returns the codec for `function`, and warns if its return annotation has a class that cannot be stored."""
    codec = ResultCodec(function, annotation, chosen)
    if problems := codec.problems():
        name = getattr(function, "__qualname__", function)
        message = f"cached cannot store the declared return type of {name} ({'; '.join(problems)}): {UNSTORABLE_ADVICE}"
        warnings.warn(message, RuntimeWarning, stacklevel=3)
    return codec


@dataclass(slots=True)
class _RefreshRequest:
    """A request to call a `@cached` function again in the background, because its cached result is old."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    identity: tuple[bytes, ...]
    """The cache key and tags that the arguments had during the call (`CachedCall.identity`)."""
    revision: int
    """The revision at which the old result was stored."""
    keys_at_start: tuple[CallKey, set[str]] | None = None
    """`_FunctionCache._stable_keys` at the start of the refresh."""


class _FunctionCache:
    """The settings and statistics of one function that `cached` has decorated. It builds the function's wrappers."""

    def __init__(self, function: Callable[..., Any], policy: CachePolicy, keys: KeyMaker, *, fail_open: bool) -> None:
        self._function = function
        self._name = f"{function.__module__}.{getattr(function, '__qualname__', type(function).__name__)}"
        self._policy = policy
        self._keys = keys
        self._fail_open = fail_open
        # The counters have no lock, which a forked child could inherit in the locked state.
        self._info = CacheInfo()
        self._failed_ns: dict[tuple[bytes, ...], int] = {}
        """Maps a result's `CachedCall.identity` to the monotonic time at which its background refresh last failed."""

    def info(self) -> CacheInfo:
        """Returns a copy of the function's counts of hits, misses and refreshes in this process."""
        return replace(self._info)

    def for_threads(self, client: Client) -> tuple[Callable[..., Any], Callable[..., Any]]:
        """Returns the caching wrapper of the function for a `Client`, and the wrapper's `invalidate` function."""

        def call(*args: Any, **kwargs: Any) -> Any:
            driver = client._current_driver()
            cached_call = self._new_call(driver.core, args, kwargs)
            try:
                hit = driver.run(self._with_fail_open(cached_call.lookup()))
                self._count(hit)
                if hit is not None:
                    if hit.needs_refresh and not self._is_backing_off(driver.core, cached_call):
                        request = _RefreshRequest(args, kwargs, cached_call.identity, hit.revision)
                        if not driver.refreshes.submit(
                            request.identity, lambda: self._refresh_in_thread(driver, request)
                        ):
                            self._info.refreshes_dropped += 1
                    return hit.value
                return driver.run(self._store_result(cached_call, self._function(*args, **kwargs)))
            finally:
                driver.run(cached_call.release())

        def invalidate(*args: Any, **kwargs: Any) -> None:
            driver = client._current_driver()
            driver.run(self._invalidate(driver.core, args, kwargs))

        return call, invalidate

    def for_asyncio(self, client: AsyncClient) -> tuple[Callable[..., Any], Callable[..., Any]]:
        """Returns the caching wrapper for an `AsyncClient`, and the wrapper's `invalidate` coroutine function."""

        async def call(*args: Any, **kwargs: Any) -> Any:
            driver = client._current_driver()
            cached_call = self._new_call(driver.core, args, kwargs)
            try:
                hit = await driver.run(self._with_fail_open(cached_call.lookup()))
                self._count(hit)
                if hit is not None:
                    if hit.needs_refresh and not self._is_backing_off(driver.core, cached_call):
                        request = _RefreshRequest(args, kwargs, cached_call.identity, hit.revision)
                        if not driver.refreshes.submit(
                            request.identity, lambda: self._refresh_in_task(driver, request)
                        ):
                            self._info.refreshes_dropped += 1
                    return hit.value
                return await driver.run(self._store_result(cached_call, await self._function(*args, **kwargs)))
            finally:
                await driver.run(cached_call.release())

        async def invalidate(*args: Any, **kwargs: Any) -> None:
            driver = client._current_driver()
            await driver.run(self._invalidate(driver.core, args, kwargs))

        return call, invalidate

    def _count(self, hit: CacheHit | None) -> None:
        """Adds one cache lookup to the function's statistics. `hit` is None for a miss."""
        if hit is None:
            self._info.misses += 1
        else:
            self._info.hits += 1
            self._info.stale_hits += not hit.fresh

    def _refresh_in_thread(self, driver: SyncDriver, request: _RefreshRequest) -> None:
        """Replaces an old cached result with a fresh one, unless another caller has claimed that refresh. It logs
        errors and never raises.
        """
        try:
            cached_call = self._repeat_call(driver.core, request)
            try:
                if driver.run(cached_call.claim_refresh(request.revision)):
                    self._info.refreshes += 1
                    result = self._function(*request.args, **request.kwargs)
                    driver.run(self._store_refreshed(request, cached_call, result))
            finally:
                driver.run(cached_call.release())
        except BaseException as error:  # noqa: BLE001 - the thread must also survive `SystemExit` and `gevent.Timeout`
            self._on_refresh_failed(driver.core, request, error)

    async def _refresh_in_task(self, driver: AsyncDriver, request: _RefreshRequest) -> None:
        """Replaces an old cached result with a fresh one, unless another caller has claimed that refresh. It logs
        errors. Cancellation releases the claim, so the next caller need not wait.
        """
        try:
            cached_call = self._repeat_call(driver.core, request)
            try:
                if await driver.run(cached_call.claim_refresh(request.revision)):
                    self._info.refreshes += 1
                    result = await self._function(*request.args, **request.kwargs)
                    await driver.run(self._store_refreshed(request, cached_call, result))
            finally:
                await driver.run(cached_call.release())
        except Exception as error:  # noqa: BLE001 - no caller is left to receive it
            self._on_refresh_failed(driver.core, request, error)

    def _repeat_call(self, core: ClientCore, request: _RefreshRequest) -> CachedCall:
        """Rebuilds a `CachedCall` from the original call's arguments, for a background refresh.

        Raises: `RuntimeError` if the arguments now give a different cache key or different tags.
        """
        request.keys_at_start = self._stable_keys(request)
        cached_call = self._new_call(core, request.args, request.kwargs)
        if cached_call.identity != request.identity:
            raise RuntimeError(_ARGUMENT_MODIFIED)
        return cached_call

    def _stable_keys(self, request: _RefreshRequest) -> tuple[CallKey, set[str]]:
        """Returns the key and tags of the request, without the cached properties that the function itself may fill."""
        key, tags = self._keys.key_and_tags(request.args, request.kwargs, cached_properties=False)
        return key, set(tags)

    def _store_refreshed(self, request: _RefreshRequest, cached_call: CachedCall, result: Any) -> Flow[None]:
        """Stores the result of a background refresh.

        Raises: `RuntimeError` if the arguments were modified meanwhile, so that the result may belong to another key.
        """
        if self._stable_keys(request) != request.keys_at_start:
            raise RuntimeError(_ARGUMENT_MODIFIED)
        yield from cached_call.store(self._policy.codec.encode(result))

    def _is_backing_off(self, core: ClientCore, cached_call: CachedCall) -> bool:
        """Returns whether a background refresh of this call's result has failed too recently to start another."""
        failed_ns = self._failed_ns.get(cached_call.identity)
        return failed_ns is not None and core.clock.monotonic_ns() < failed_ns + REFRESH_BACKOFF_NS

    def _on_refresh_failed(self, core: ClientCore, request: _RefreshRequest, error: BaseException) -> None:
        """Counts and logs a failed background refresh, and delays the next one of that result."""
        if len(self._failed_ns) >= FAILURES_REMEMBERED_MAX:
            self._failed_ns = {}
        self._failed_ns[request.identity] = core.clock.monotonic_ns()
        self._info.refreshes_failed += 1
        if not isinstance(error, CircuitOpen | ClientClosed):
            _LOG.warning("the background refresh of %s failed: %r", self._name, error, exc_info=error)

    def _new_call(self, core: ClientCore, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CachedCall:
        """Returns a `CachedCall` with the key and tags that follow from these arguments."""
        return CachedCall(core, self._policy, *self._keys.key_and_tags(args, kwargs))

    def _invalidate(self, core: ClientCore, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Flow[None]:
        for name in self._keys.names_to_invalidate(args, kwargs):
            yield from CachedCall(core, self._policy, CallKey(name, ""), []).invalidate()

    def _store_result(self, cached_call: CachedCall, result: Any) -> Flow[Any]:
        """Stores `result` and returns it encoded and decoded again, so that a miss gives the same value as a hit."""
        encoded = self._policy.codec.encode(result)
        yield from self._with_fail_open(cached_call.store(encoded))
        return encoded.value

    def _with_fail_open(self, flow: Flow[T]) -> Flow[T | None]:
        """Runs `flow`. With `fail_open`, a failure of the cluster is only logged, and the result is None."""
        try:
            return (yield from flow)
        except RaftCacheError as error:
            if not self._fail_open:
                raise
            # The timeout that opened the circuit was logged. A line for every call would flood the log.
            if not isinstance(error, CircuitOpen):
                _LOG.warning("%s is running without its cache: %s", self._name, error)
            return None
