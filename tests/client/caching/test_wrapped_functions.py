"""`@cached` above other decorators, which may change the arguments that the function receives."""

import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial, wraps
from itertools import count
from typing import Any

import pytest

from raftcache import Client, cached
from raftcache.client.caching.function_identity import identify
from raftcache.client.caching.key_maker import KeyMaker
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

HOUR = 3600
Function = Callable[..., Any]


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    """A client whose cached results are deleted afterwards."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found
        found.delete_range(prefix="{cached:")
        found.delete_range(prefix="cached-tag:")


def with_session(function: Function) -> Function:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(object(), *args, **kwargs)

    return wrapper


def with_session_after_self(function: Function) -> Function:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        args = (args[0], object(), *args[1:])
        return function(*args, **kwargs)

    return wrapper


def with_larger_pages(function: Function) -> Function:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        kwargs.setdefault("size", 50)
        return function(*args, **kwargs)

    return wrapper


def with_log_label(function: Function) -> Function:
    @wraps(function)
    def wrapper(_label: str, *args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def passing_on(function: Function) -> Function:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except OSError as error:
            raise RuntimeError(function.__name__) from error

    return wrapper


def orders(session: object, page: int = 1, size: int = 10) -> list[int]:
    return [page, size]


def method(self: object, session: object, page: int = 1, size: int = 10) -> list[int]:
    return [page, size]


def listing(page: int, size: int = 10, order: str = "") -> list[int]:
    return [page, size]


@pytest.mark.parametrize("key", [None, "{page}:{size}", lambda *args: f"{args[-2]}:{args[-1]}"])
@pytest.mark.parametrize(
    ("function", "first"),
    [
        (with_session(orders), ()),
        (passing_on(with_session(orders)), ()),
        (with_session_after_self(method), (None,)),
    ],
)
def test_a_supplied_argument_confuses_neither_calls_nor_invalidations(function: Any, first: Any, key: Any) -> None:
    """Calls with different results have different keys, and an invalidation finds every spelling of its call."""
    keys = KeyMaker(function, object(), key=key, tags=["page:{page}"])
    calls = [((*first, page, size), {}) for page in (1, 2, 10) for size in (1, 10)]
    calls += [((*first, page), options) for page in (1, 2, 10) for options in ({}, {"size": 1}, {"size": 10})]
    results: dict[object, list[int]] = {}
    for args, kwargs in calls:
        (call_key, tags), result = keys.key_and_tags(args, kwargs), function(*args, **kwargs)
        assert (result, True) == (results.setdefault(call_key, result), f"page:{result[0]}" in tags)
        for other_args, other_kwargs in calls:
            if function(*other_args, **other_kwargs) == result:
                assert call_key.name in keys.names_to_invalidate(other_args, other_kwargs)


@pytest.mark.parametrize(
    ("function", "first", "second"),
    [
        (with_larger_pages(listing), ((1,), {}), ((1,), {"size": 10})),
        (with_log_label(listing), (("label", 1), {}), (("label", 2), {})),
        (partial(with_session(method), None), ((1,), {}), ((2,), {})),
    ],
)
def test_other_wrappers_do_not_merge_calls(function: Any, first: Any, second: Any) -> None:
    """A wrapper may also replace a default, keep an argument for itself, or be hidden in a `partial`."""
    keys = KeyMaker(function, object(), key="{page}", tags=())
    assert keys.key_and_tags(*first) != keys.key_and_tags(*second)


def test_a_wrapper_that_is_understood_costs_no_hits() -> None:
    """That holds if it passes its arguments on, or declares its signature."""
    plain = KeyMaker(orders, object(), key="{page}", tags=["{page}"]).key_and_tags((None, 2), {})
    keys = KeyMaker(passing_on(orders), object(), key="{page}", tags=["{page}"])
    assert [plain] * 2 == [keys.key_and_tags(("a", 2), {}), keys.key_and_tags(("b",), {"page": 2})]
    declared = with_session(orders)
    declared.__signature__ = inspect.signature(partial(orders, None))
    assert plain == KeyMaker(declared, object(), key="{page}", tags=["{page}"]).key_and_tags((2,), {})


def test_each_page_is_cached_and_invalidated(client: Client) -> None:
    """Hits, invalidations and tags work in a cluster, although the first parameter is not what the caller passes."""
    runs = count()

    @cached(client, ttl=HOUR, key="orders:{page}:{size}", tags=["page:{page}"], fail_open=False)
    @with_session
    def load(session: object, page: int = 1, size: int = 10) -> list[int]:
        return [page, next(runs)]

    assert [[1, 0], [2, 1]] * 2 == [load(1), load(2), load(1), load(2)]
    client.invalidate_tag("page:2")
    assert [[1, 0], [2, 2]] == [load(1), load(2)]
    load.invalidate(2, 10)
    assert [2, 3] == load(2)


@dataclass
class Settings:
    tenant: str


def test_captured_settings_separate_the_results_of_processes() -> None:
    """A function, or its wrapper, may capture a dataclass that differs between processes."""

    def closure(settings: Settings) -> Function:
        def tenant() -> str:
            return settings.tenant

        return tenant

    def wrapped(settings: Settings) -> Function:
        return wraps(listing)(lambda *args: [settings.tenant, listing(*args)])

    for make in (closure, wrapped):
        first, same, other = (identify(make(Settings(tenant)), object()) for tenant in ("a", "a", "b"))
        assert (first, first.name, True) == (same, other.name, first != other)


def test_invalidate_allows_for_an_argument_that_is_supplied_from_outside(client: Client) -> None:
    """Neither a decorator above `@cached` nor a bound method passes its argument to `invalidate`."""
    runs = count()

    @with_session
    @cached(client, ttl=HOUR, key="orders:{page}")
    def orders(session: object, page: int = 1) -> int:
        return next(runs)

    class Shop:
        @cached(client, ttl=HOUR, key="products:{page}")
        def products(self, page: int = 1) -> int:
            return next(runs)

    functions: list[Any] = [orders, Shop().products]
    for function in functions:
        second, third = function(2), function(3)
        function.invalidate(2)
        assert (False, True) == (second == function(2), third == function(3))


def test_invalidate_needs_the_instance_that_is_part_of_the_key(client: Client) -> None:
    """Otherwise the page would be taken for the instance, and nothing would be invalidated."""

    @dataclass
    class Shop:
        @cached(client, ttl=HOUR)
        def products(self, page: int = 1) -> int:
            return page

    class Outlet(Shop):
        pass

    Shop.products.invalidate(Outlet(), 2)
    with pytest.raises(TypeError, match=r"Shop\.products\.invalidate\(instance"):
        Shop().products.invalidate(2)
