"""The keys of `@cached`: different calls never share a result, and one function has one key in every process."""

import functools
import importlib
import io
import os
import struct
import subprocess
import sys
import uuid
from collections import OrderedDict, defaultdict, namedtuple
from collections.abc import Callable, Iterator
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from enum import Enum, IntFlag
from itertools import count
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, SecretStr, TypeAdapter

from raftcache import Client, cached
from raftcache.client.caching.cache_keys import canonical_text
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

HOUR = 3600


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    """A client of a cluster in which nothing is cached."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as found:
        yield found
        found.delete_range(prefix="{cached:")
        found.delete_range(prefix="cached-tag:")


def counter(client: Client, **options: Any) -> Any:
    """Returns a cached function of a name of its own, whose result is the number of earlier computations."""
    runs = count()

    def run(a: object, b: object = "", **more: object) -> int:
        return next(runs)

    run.__qualname__ = uuid.uuid4().hex
    return cached(client, ttl=HOUR, fail_open=False, **options)(run)


class Masked:
    def __repr__(self) -> str:
        return "**********"


class Zone(tzinfo):
    def utcoffset(self, _: object) -> timedelta:
        return timedelta(0)


class Shop:
    Size = Enum("Size", "SMALL", qualname="Shop.Size")


class Bakery:
    Size = Enum("Size", "SMALL", qualname="Bakery.Size")


Access = IntFlag("Access", "READ")
Point = namedtuple("Point", "x y")
Range = namedtuple("Range", "lo hi")
NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)

ALIKE = [
    *(1, True, 1.0, Decimal(1), Decimal("1.0"), "1", b"1", "b'1'", Path("1"), 0.0, -0.0, None, "None"),
    *([1, 2], (1, 2), Point(1, 2), Range(1, 2), {1, 2}, frozenset({1, 2}), {1: 2}, [(1, 2)]),
    *({"a": 1, "b": 2}, {"b": 2, "a": 1}, Shop.Size.SMALL, Bakery.Size.SMALL, Access.READ, Access(2), Access(4)),
    *(NOON, NOON.replace(fold=1), NOON.replace(tzinfo=ZoneInfo("UTC")), NOON.date(), "2020-01-01", "\ud800", "\ud801"),
]
"""Values that compare equal or print alike."""


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "k:{a}"])
def test_values_that_look_alike_get_their_own_results(client: Client, key: str | None) -> None:
    """Each of several similar-looking arguments is computed once, and is then a cache hit."""
    run = counter(client, key=key)
    assert list(range(len(ALIKE))) * 2 == [run(value) for value in ALIKE * 2]


@pytest.mark.parametrize("options", [{}, {"key": "{a}"}, {"key": "{a!r}"}, {"key": "k", "tags": ["{a}"]}])
def test_values_that_may_hide_state_are_refused(options: dict[str, Any]) -> None:
    """Masked values, addresses, subclasses and unknown time zones are refused before anything is sent, also inside a container."""
    subclasses = [type("Sub", (base,), {})() for base in (str, bytes, int, float, list, tuple, set, dict, Decimal)]
    others = [type("Sub", (date,), {})(2020, 1, 1), type("Sub", (Point,), {})(1, 2), OrderedDict(), defaultdict(list)]
    with Client("127.0.0.1:1", timeout=0.01) as client:
        run = counter(client, **options)
        for value in (Masked(), object(), print, lambda: 1, NOON.replace(tzinfo=Zone()), *subclasses, *others):
            for argument in (value, [value], {"nested": value}):
                with pytest.raises(TypeError, match="pass `key`"):
                    run(argument)


@pytest.mark.parametrize("ordered", [list, tuple, Point._make], ids=["list", "tuple", "namedtuple"])
def test_the_order_of_a_sequence_is_part_of_its_key(ordered: Callable[[list[int]], object]) -> None:
    """Sequences in different orders get different keys; only sets are sorted."""
    assert canonical_text(ordered([1, 2])) != canonical_text(ordered([2, 1]))


def test_a_time_zone_from_a_file_is_refused() -> None:
    """A time zone that was read from a file is refused, because it has no name and prints as its file object."""
    header = struct.pack(">4s16x6I", b"TZif", 0, 0, 0, 0, 1, 4)
    zone = ZoneInfo.from_file(io.BytesIO(header + struct.pack(">iBB4s", 0, 0, 0, b"UTC")))
    with pytest.raises(TypeError, match="time zone"):
        canonical_text(NOON.replace(tzinfo=zone))


@pytest.mark.slow
@pytest.mark.parametrize("separator", [":", "-", "%3A", ""])
def test_a_separator_in_a_field_causes_no_key_collision(client: Client, separator: str) -> None:
    """Different arguments get different keys even if their values contain the text that separates the fields."""
    run = counter(client, key=f"doc:{{a}}{separator}{{b}}")
    assert [0, 1] == [run(f"acme{separator}eu", "pay"), run("acme", f"eu{separator}pay")]


@pytest.mark.slow
def test_fields_are_escaped_in_keys_and_not_in_tags(client: Client) -> None:
    """Both calls stay cached, and the tag is what the caller's own f-string makes."""
    run = counter(client, key="doc:{a}:{b}", tags=["tenant:{a}"])
    assert [0, 1, 0, 1] == [run("a:b", "c"), run("a", "b:c"), run("a:b", "c"), run("a", "b:c")]
    assert client.get("{cached:doc:a%3Ab:c}") is not None
    client.invalidate_tag("tenant:a:b")
    assert [2, 1] == [run("a:b", "c"), run("a", "b:c")]


@pytest.mark.slow
def test_the_order_of_keywords_separates_results_but_not_invalidations(client: Client) -> None:
    """A function can see the order of its `**kwargs`, and a caller who invalidates need not know it."""
    run = counter(client)
    first, second = functools.partial(run, 0, x=1, y=2), functools.partial(run, 0, y=2, x=1)
    assert [0, 1, 0, 1] == [first(), second(), first(), second()]
    run.invalidate(0, x=1, y=2)
    assert [2, 3, 2, 3] == [first(), second(), first(), second()]
    run.invalidate(0, x=1, y=2)
    assert [4, 5] == [second(), first()]


def test_keys_that_lose_a_part_of_an_argument_are_refused(client: Client) -> None:
    """A format rounds or cuts, and an address is used again by another object."""
    with pytest.raises(TypeError, match="remove the format"):
        counter(client, key="{a:.1f}")
    for text in (repr, lambda value: str(id(value))):
        with pytest.raises(TypeError, match="memory address of `a`"):
            counter(client, key=lambda a, _, text=text: text(a))(object())


def test_a_second_closure_of_one_name_is_refused_unless_it_is_the_same(client: Client) -> None:
    """Equal mutable objects may differ later, and equal numbers may have different types."""
    rows: list[str] = []

    def make(factor: object, table: list[str]) -> Any:
        @cached(client, ttl=HOUR)
        def load() -> object:
            return [factor, table, load.__name__]

        return load

    assert [[1000, [], "load"]] * 2 == [make(1000, rows)(), make(int("1000"), rows)()]
    for other in ((2000, rows), (1000.0, rows), (1000, [])):
        with pytest.raises(TypeError, match="also named"):
            make(*other)


def test_a_captured_lazy_proxy_is_not_evaluated(client: Client) -> None:
    """A web framework's proxy for the current user raises when it is used outside a request."""

    class Proxy:
        @property
        def __class__(self) -> type:
            raise RuntimeError("outside a request")

    user = Proxy()

    @cached(client, ttl=HOUR)
    def is_known() -> bool:
        return user is not None

    assert is_known()


def test_a_set_is_refused_as_a_field_of_a_tag(client: Client) -> None:
    """Its order differs between processes, so `invalidate_tag` would miss it."""
    run = counter(client, tags=["{a}"])
    for value in ({"x", "y"}, [{"x", "y"}], {"in": ({"x", "y"},)}):
        with pytest.raises(TypeError, match="contains a set"):
            run(value)


def test_other_functions_of_one_name_are_refused(cluster: Cluster, client: Client) -> None:
    """A wrapper or a second `def` has the name of the first function, which matters only within one namespace."""

    def price() -> int:
        return 1

    first, doubled = price, functools.wraps(price)(lambda: 2)

    def price() -> int:
        return 3

    cached(client, ttl=HOUR)(first)
    for other in (doubled, price):
        with pytest.raises(TypeError, match="also named"):
            cached(client, ttl=HOUR)(other)
    with Client(cluster.endpoints, namespace="other") as elsewhere:
        cached(elsewhere, ttl=HOUR)(price)


def test_methods_that_are_bound_to_an_object_are_refused(client: Client) -> None:
    """The methods of all dicts have one name, and a wrapper hides that a method is bound."""
    for function in ({}.get, functools.wraps(Masked().__repr__)(lambda: 1)):
        with pytest.raises(TypeError, match="pass `key`"):
            cached(client, ttl=HOUR)(function)


def test_a_module_may_be_reloaded(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its edited function replaces the old one, and does not take the old results."""
    text = "def price():\n    return {}\n"
    (tmp_path / "reloaded_prices.py").write_text(text.format(1))
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("reloaded_prices")
    assert 1 == cached(client, ttl=HOUR)(module.price)()
    (tmp_path / "reloaded_prices.py").write_text(text.format(22))
    assert 22 == cached(client, ttl=HOUR)(importlib.reload(module).price)()
    del sys.modules["reloaded_prices"]


def test_functions_without_a_file_take_only_their_own_results(client: Client) -> None:
    """Two notebooks, or two runs of one cell, define the same name in `__main__`."""
    results = []
    for number in (1, 2):
        scope = {"__name__": "__main__", "runs": count(10 * number)}
        exec("def price(): return next(runs)", scope)
        price = cached(client, ttl=HOUR)(scope["price"])
        results += [price(), price()]
    assert [10, 10, 20, 20] == results


PROGRAM = """
import enum, multiprocessing, os, sys, raftcache

rc = raftcache.Client(os.environ["ENDPOINTS"], timeout=60)
Size = enum.Enum("Size", "SMALL")

def make(tenant):
    @raftcache.cached(rc, ttl=600, fail_open=False)
    def price(size, extras):
        return f"PROGRAM {tenant} {rc.incr('{cached:runs}')}"
    return price

price = make(os.environ["TENANT"])

def main():
    if "invalidate" in sys.argv:
        price.invalidate(Size.SMALL, set("abcdef"))
    else:
        print(price(Size.SMALL, set("abcdef")))

if __name__ == "__main__":
    if "spawn" in sys.argv:
        multiprocessing.get_context("spawn").Process(target=main).start()
    else:
        main()
"""


@pytest.fixture
def python(cluster: Cluster, client: Client, tmp_path: Path) -> Callable[..., str]:
    """Installs two programs, `first` and `second`, that each have a `shop/prices.py`. Returns what runs Python in one of them."""
    for program in ("first", "second"):
        (tmp_path / program / "shop").mkdir(parents=True)
        (tmp_path / program / "shop" / "__init__.py").touch()
        (tmp_path / program / "shop" / "prices.py").write_text(PROGRAM.replace("PROGRAM", program))

    def run(program: str, *words: str, tenant: str = "acme") -> str:
        environment = os.environ | {"ENDPOINTS": cluster.endpoints, "TENANT": tenant, "PYTHONHASHSEED": "random"}
        return subprocess.check_output(
            [sys.executable, *words], cwd=tmp_path / program, env=environment, text=True
        ).strip()

    return run


@pytest.mark.long
def test_a_function_has_one_key_however_it_is_started(python: Callable[..., str], tmp_path: Path) -> None:
    """The key is the same as a script, through a link, with -m, in a spawned worker, and imported under two names."""
    (tmp_path / "link").symlink_to(tmp_path / "first" / "shop" / "prices.py")
    starts = [
        ["shop/prices.py"],
        ["../link"],
        ["-m", "shop.prices"],
        ["shop/prices.py", "spawn"],
        ["-c", "import shop.prices; shop.prices.main()"],
        ["-c", "import sys; sys.path.append('shop'); import prices; prices.main()"],
    ]
    assert ["first acme 1"] * len(starts) == [python("first", *words) for words in starts]


@pytest.mark.slow
def test_other_programs_and_closures_get_their_own_results(python: Callable[..., str]) -> None:
    """Their names are equal, so an invalidation by a later release of a program still reaches the earlier one."""
    assert "first acme 1" == python("first", "shop/prices.py")
    assert "second acme 2" == python("second", "shop/prices.py")
    assert "second other 3" == python("second", "shop/prices.py", tenant="other")
    assert "first acme 1" == python("first", "shop/prices.py")
    python("first", "shop/prices.py", "invalidate")
    assert "second other 4" == python("second", "shop/prices.py", tenant="other")


@pytest.mark.skipif(sys.version_info < (3, 14), reason="earlier Pythons evaluate annotations at once")
def test_annotations_are_not_evaluated(client: Client) -> None:
    """They may name a class that only type checkers import."""

    @cached(client, ttl=HOUR, fail_open=False)
    def double(number: Undefined) -> int:  # noqa: F821 - that is the point
        return 2 * number

    assert 4 == double(2)


class Query(BaseModel):
    text: Any = ""
    _user: str = ""


def test_a_model_argument_is_identified_by_all_its_state() -> None:
    """Private attributes and unset fields count, values stay out of the key, and unknown state is still rejected."""
    private, holder = Query(), make_dataclass("Holder", ["item"], slots=True)
    private._user = "ada"
    values = [Query(), private, Query(text=""), Query(text="hidden"), [Query(text=Query())], holder(1), holder(True)]
    texts = {canonical_text(value, models=True) for value in values}
    assert (len(values), False) == (len(texts), "hidden" in "".join(texts))
    assert canonical_text(Query(text="hidden"), models=True) in texts
    for value in (Query(text=SecretStr("a")), holder(object())):
        with pytest.raises(TypeError, match="pass `key`"):
            canonical_text(value, models=True)


def test_the_default_key_takes_what_fastapi_has_parsed(client: Client) -> None:
    """Equal models share a result, and so do equal times with an offset, whoever has parsed them."""
    run, text = counter(client), "2030-01-01T00:00:00+02:00"
    parsed, built = Query(text=TypeAdapter(datetime).validate_python(text)), Query(text=datetime.fromisoformat(text))
    assert [0, 0, 1] == [run(parsed), run(built), run(Query())]


def test_the_error_names_the_argument_that_cannot_be_part_of_the_key(client: Client) -> None:
    """A route has many arguments, and the type at fault may be nested in one of them."""

    @cached(client, ttl=60)
    def route(page: int, query: Query) -> None: ...

    with pytest.raises(TypeError, match=r"in the argument `query` of .*route.*SecretStr"):
        route(1, Query(text=SecretStr("a")))
