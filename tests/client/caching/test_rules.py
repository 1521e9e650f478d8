"""The two rules of `@cached`, on random values: a hit has the call's value and types, and `invalidate` removes the results
of all equal arguments, which nevertheless have results of their own. A test's id shows its seed.
"""

import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag, StrEnum
from functools import cached_property
from itertools import count
from pathlib import Path, PurePath, PureWindowsPath
from random import Random
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from raftcache import Client, cached, codecs
from raftcache.client.caching.key_maker import KeyMaker
from raftcache.client.caching.result_codec import ResultCodec

HOUR = 3600
SEEDS = range(3)
BERLIN = ZoneInfo("Europe/Berlin")
REPEATED = datetime(2026, 10, 25, 1, 30, tzinfo=UTC)
"""The second time that Berlin's clocks show 2:30 on that day."""

Role = StrEnum("Role", {"ADMIN": "admin"})
Level = IntEnum("Level", {"LOW": 1})
Access = IntFlag("Access", "READ WRITE")
Ratio = Enum("Ratio", {"HALF": 0.5}, type=float)


class Pair(NamedTuple):
    left: Any
    right: Any


@dataclass(frozen=True)
class Account:
    owner: Any
    trace: int = field(default=0, compare=False)

    @cached_property
    def label(self) -> str:
        return "label"


class Query(BaseModel):
    term: Any
    limit: int = 10

    @cached_property
    def label(self) -> str:
        return "label"


@dataclass
class Entity:
    number: int
    name: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity) and self.number == other.number

    __hash__ = None


class LibraryZone(tzinfo):
    """Berlin's time zone, as another library would implement it."""

    def utcoffset(self, at: datetime) -> timedelta | None:
        return at.replace(tzinfo=BERLIN).utcoffset()


SUBCLASSES = {
    base: type(f"Own{base.__name__}", (base,), {})
    for base in (str, int, float, bytes, Decimal, list, tuple, set, frozenset, dict, OrderedDict, Counter, deque)
}
OwnTime = type("OwnTime", (datetime,), {})
LEAVES = [
    *(None, True, 1, 1.0, -0.0, math.nan, math.inf, 2**70, "", "!", '{"!', "\ud800", b"\xff", UUID(int=1), Path("a")),
    *(Decimal("1.0"), Decimal("NaN"), Role.ADMIN, Level.LOW, Access(3), Access(8), Ratio.HALF, date.max, timedelta.min),
    *(REPEATED, REPEATED.astimezone(BERLIN), REPEATED.astimezone(timezone(timedelta(hours=1), "CET")), time(1, fold=1)),
    *(datetime(2026, 10, 25, 2, 45, fold=fold, tzinfo=LibraryZone()) for fold in (0, 1)),
    *(SUBCLASSES[base](1) for base in (str, int, float, bytes, Decimal)),
    OwnTime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN),
]


def random_result(random: Random, depth: int) -> Any:
    if depth == 0 or random.random() < 0.2:
        return random.choice(LEAVES)
    items = [random_result(random, depth - 1) for _ in range(random.randrange(3))]
    keys = random.sample(random.choice([LEAVES, ["a", "b", "!tuple"]]), len(items))
    pairs = dict(zip(keys, items, strict=True))
    contents = {list: items, tuple: items, deque: items, set: keys, frozenset: keys}
    base = random.choice([*contents, dict, OrderedDict, Counter])
    subclassed = SUBCLASSES[base](contents.get(base, pairs))
    subclassed.note = random.choice(LEAVES)
    records = [Account(items), Query(term=pairs), Pair(items, None), defaultdict(set, pairs)]
    return random.choice([items, pairs, base(contents.get(base, pairs)), subclassed, random.choice(records)])


def observed(value: Any) -> Any:
    """Returns all that a caller can rely on in a result, in a form that `==` compares exactly."""
    if isinstance(value, Enum):
        return type(value), repr(value)
    if isinstance(value, dict):
        content: Any = [observed(pair) for pair in value.items()], getattr(value, "default_factory", None)
    elif isinstance(value, list | tuple | deque):
        content = [observed(item) for item in value]
    elif isinstance(value, set | frozenset):
        content = sorted((observed(item) for item in value), key=repr)
    elif isinstance(value, datetime) and (isinstance(value.tzinfo, LibraryZone) or value.tzname().startswith("UTC+")):
        content = value.isoformat(), value.fold
    else:
        content = None if isinstance(value, Account | Query) else repr(value)
    return type(value), content, [(name, observed(item)) for name, item in getattr(value, "__dict__", {}).items()]


def test_keys_that_would_become_equal_are_rejected() -> None:
    """Otherwise the dict would lose an entry."""
    value = {REPEATED: 1, datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=LibraryZone()): 2}
    with pytest.raises(TypeError, match="would become equal"):
        ResultCodec(len, Any, None).encode(value)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_hit_has_the_value_and_types_of_the_call(seed: int) -> None:
    """The default codec restores every result, also in another process. A chosen codec restores or rejects it."""
    random, writer, reader = Random(seed), ResultCodec(len, Any, None), ResultCodec(len, Any, None)
    chosen = [ResultCodec(len, Any, codec) for codec in (codecs.JSON, codecs.MSGPACK)]
    for _ in range(60):
        value = random_result(random, 3)
        assert observed(value) == observed(reader.encode(value).value)
        assert observed(value) == observed(reader.decode(writer.encode(value).data))
        for codec in chosen:
            try:
                copy = codec.encode(value).value
            except TypeError:
                continue
            assert observed(value) == observed(copy)


def with_label(value: Any) -> Any:
    assert value.label
    return value


EQUALS = [
    [1, 1.0, True, Decimal(1), Decimal("1.00"), 1 + 0j, Level.LOW, Access.READ],
    [0, 0.0, -0.0, False, Decimal("-0E+9999")],
    [0.5, Decimal("0.50"), Ratio.HALF],
    [Decimal("0.1"), Decimal("0.10")],
    [0.1, Decimal.from_float(0.1)],
    [Decimal("0." + "1" * 40), Decimal("0." + "1" * 40 + "0")],
    [Decimal("0." + "1" * 41)],
    [Decimal("1E+999999999"), Decimal("10E+999999998")],
    [10**22, 1e22, Decimal("1E+22")],
    [math.inf, Decimal("Infinity")],
    ["admin", Role.ADMIN],
    [None],
    [REPEATED, REPEATED.astimezone(BERLIN), REPEATED.astimezone(timezone(timedelta(hours=-5)))],
    [datetime.min.replace(tzinfo=timezone(timedelta(hours=1)))],
    [REPEATED.replace(tzinfo=None), REPEATED.replace(tzinfo=None, fold=1)],
    [time(12, tzinfo=UTC), time(13, tzinfo=timezone(timedelta(hours=1)))],
    [Path("a"), PurePath("a")],
    [PureWindowsPath("b"), PureWindowsPath("B")],
]
"""Each list has values that are equal, but that a function can tell apart."""


def random_argument(shape: Random, spelling: Random, depth: int, *, models: bool) -> Any:
    """Returns a value whose equality depends only on `shape`, and all of whose other details depend on `spelling`."""
    if depth == 0 or shape.random() < 0.2:
        return spelling.choice(shape.choice(EQUALS))
    left, right = (random_argument(shape, spelling, depth - 1, models=models) for _ in range(2))
    keys = [spelling.choice(equals) for equals in shape.sample(EQUALS, 2)]
    forms: list[list[Any]] = [
        [[left, right]],
        [(left, right), Pair(left, right)],
        [set(keys), frozenset(reversed(keys))],
        [{keys[0]: left, keys[1]: right}, {keys[1]: right, keys[0]: left}],
    ]
    if models:
        forms.append([Account(left), Account(left, trace=1), with_label(Account(left))])
        forms.append([Query(term=left), Query(term=left, limit=10), with_label(Query(term=left))])
    return spelling.choice(shape.choice(forms))


def distinguishable(value: Any) -> str:
    """Returns a text that shows all details of an argument."""
    if isinstance(value, Account | Query):
        return distinguishable([type(value), vars(value), getattr(value, "model_fields_set", None)])
    if isinstance(value, dict | list | tuple | set | frozenset):
        texts = [distinguishable(item) for item in (value.items() if isinstance(value, dict) else value)]
        return f"{type(value)}{sorted(texts) if isinstance(value, set | frozenset) else texts}"
    return repr(value)


@pytest.mark.parametrize("key", [None, "k:{a}:{b!r}"])
@pytest.mark.parametrize("seed", SEEDS)
def test_equal_arguments_are_invalidated_together_but_cached_separately(seed: int, key: str | None) -> None:
    """Calls have one name if their arguments are equal, and one result only if nothing tells them apart."""

    def function(a: object, b: object = 1.0) -> None: ...

    keys, spelling = KeyMaker(function, object(), key=key, tags=()), Random(seed)
    details: dict[object, str] = {}
    for _ in range(30):
        shape, names = spelling.random(), set()
        for _ in range(3):
            a, b = random_argument(Random(shape), spelling, 2, models=key is None), spelling.choice([1, 1.0, True])
            calls = [((a, b), {}, b), ((a,), {"b": b}, b), ((), {"b": b, "a": a}, b), ((a,), {}, 1.0)]
            args, kwargs, b = spelling.choice(calls)
            call_key, _ = keys.key_and_tags(args, kwargs)
            names |= {call_key.name, *keys.names_to_invalidate(args, kwargs)}
            assert distinguishable([a, b]) == details.setdefault(call_key, distinguishable([a, b]))
        assert 1 == len(names), a
    if key is None:
        assert len(EQUALS) == len({keys.key_and_tags((equals[0],), {})[0].name for equals in EQUALS})


@pytest.mark.parametrize(
    "make",
    [lambda: [1, 1.0, True], lambda: [Account(1), Account(1, trace=1)], lambda: [Entity(1, "old"), Entity(1, "new")]],
    ids=["numbers", "uncompared field", "own __eq__"],
)
def test_an_invalidation_removes_the_results_of_equal_arguments(client: Client, make: Callable[[], list[Any]]) -> None:
    """Each argument has a result of its own in the cluster, and invalidating the last removes them all."""
    runs, values = count(), make()

    def run(_: object) -> int:
        return next(runs)

    run.__qualname__ = f"run_{type(values[0]).__name__}"
    run = cached(client, ttl=HOUR, fail_open=False)(run)
    assert list(range(len(values))) * 2 == [run(value) for value in values * 2]
    run.invalidate(values[-1])
    assert list(range(len(values), 2 * len(values))) == [run(value) for value in values]


def test_a_function_may_fill_a_cached_property_of_its_argument(client: Client) -> None:
    """That stops neither a background refresh nor an invalidation, even if the property's value cannot be in a key."""
    runs = count()

    @cached(client, ttl=HOUR, refresh="background", fail_open=False)
    def connect(account: Account) -> int:
        vars(account)["label"] = object()
        return next(runs)

    account = Account(1)
    assert 0 == connect(account)
    [entry] = [entry for entry in client.scan(prefix="{cached:") if b".connect(" in entry.key]
    client.touch(entry.key, HOUR / 10)
    assert 0 == connect(Account(1))
    assert client._driver.refreshes.drain(HOUR)
    assert 1 == connect(Account(1))
    connect.invalidate(account)
    assert 2 == connect(Account(1))


def test_the_names_of_common_arguments_do_not_change() -> None:
    """Processes with different releases of the client invalidate each other's results only under the same name."""
    keys = KeyMaker(with_label, object(), key=None, tags=())
    argument = [1, "é", None, 0.5, b"a", (date(2030, 1, 2),), {"b": {2, 1}, "a": UUID(int=0)}]
    expected = (
        r"list(1,'\xe9',None,0.5,b'a',tuple(datetime.date(2030, 1, 2)),"
        "dict('a':UUID('00000000-0000-0000-0000-000000000000'),'b':set(1,2)))"
    )
    assert [f"{__name__}.with_label({expected})"] == keys.names_to_invalidate((argument,), {})
