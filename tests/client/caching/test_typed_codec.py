"""`@cached` stores results with their types. Each `ResultCodec` here stands for the same function in another process."""

import inspect
import json
import math
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag, StrEnum
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from time import gmtime, struct_time
from typing import Annotated, Any, Generic, NamedTuple, NewType, Protocol, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    ImportString,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
)

from raftcache import AsyncClient, Client, cached, codecs
from raftcache.client.caching.result_codec import ResultCodec
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

HOUR = 3600
T = TypeVar("T")
Price = NewType("Price", Decimal)
AMBIGUOUS_TIME = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))


class Color(StrEnum):
    RED = "red"


class Size(Enum):
    SMALL = (1, 2)


class Access(Flag):
    READ = 1
    WRITE = 2


class User(BaseModel):
    name: str
    color: Color = Color.RED
    friends: list["User"] = []


class Admin(User):
    level: int = 1


class Order(BaseModel):
    """It has everything that pydantic's own JSON would change."""

    model_config = ConfigDict(extra="allow", frozen=True)
    order_id: int = Field(alias="orderId")
    cents: Annotated[int, AfterValidator(lambda euros: 100 * euros)]
    margin: int = Field(0, exclude=True)
    reference: str | UUID | Decimal = ""
    details: dict[str, Any] = {}
    _source: str = "default"

    @computed_field
    def label(self) -> str:
        return f"order {self.order_id}"


class Page(BaseModel, Generic[T]):
    items: list[T]


@dataclass
class Box(Generic[T]):
    item: T
    uses: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        self.uses += 1


@dataclass(frozen=True, slots=True)
class Point:
    x: float


class Row(NamedTuple):
    number: int
    day: "date"


class Event(TypedDict):
    at: datetime
    user: User


class Tags(list[str]):
    """Its constructor differs from that of its base, and its slot has the name of a method."""

    __slots__ = ("index",)

    def __init__(self, index: str, tags: list[str]) -> None:
        super().__init__(tags)
        self.index = index

    def __repr__(self) -> str:
        return f"Tags({self.index!r}, {list(self)})"


class Named(Protocol):
    name: str


class Connection:
    pass


@dataclass
class Account:
    password: SecretStr


def process(annotation: Any, codec: codecs.Codec | None = None) -> ResultCodec:
    """Returns the codec of a function with this return annotation, in a process that has not called it yet."""
    return ResultCodec(process, annotation, codec)


def transfer(value: Any, *, writer: ResultCodec, reader: ResultCodec) -> Any:
    """Returns what `reader` gets after `writer` has stored `value`, or "miss"."""
    stored = writer.encode(value)
    try:
        return reader.decode(stored.data) if writer.name == reader.name else "miss"
    except ValueError:
        return "miss"


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[User] | None, [User(name="Ada", friends=[User(name="Grace")])]),
        ("Sequence[User]", [User(name="Ada")]),
        (Page[User], Page[User](items=[User(name="Ada")])),
        (RootModel[list[date]], RootModel[list[date]]([date.max])),
        (Box[Point], Box[Point](Point(math.inf))),
        (Row, Row(1, date.min)),
        (Event, {"at": AMBIGUOUS_TIME, "user": User(name="Ada")}),
        (dict[str, Price], {"tea": Decimal("2.50"), "tuple": Decimal("-Infinity")}),
        (tuple[int, str, datetime], (2**70, "\ud83d\ude00", datetime.fromisoformat("2030-01-01T00:00:00.000001"))),
        (tuple[Size, Access], (Size.SMALL, Access.READ | Access.WRITE)),
        (list[str | UUID | bytes], [str(UUID(int=1)), UUID(int=1), b"\xff\x00"]),
        (tuple[HttpUrl, IPv4Address, PurePosixPath], (HttpUrl("http://a/"), IPv4Address(1), PurePosixPath("a"))),
        (Any, {(1, 2): {frozenset({3})}, 4: [timedelta.min, time(1, tzinfo=UTC)], None: {"!tuple": []}}),
        (dict[str, Color | None], {"color": Color.RED, "until": None}),
        (Any, [Counter("aab"), OrderedDict(b=1, a=2), defaultdict(list, a=[1]), deque([(1,)], 3), bytearray(b"a")]),
        (struct_time, gmtime(0)),
        (list[Tags], [Tags("admin", ["a"])]),
    ],
)
def test_a_result_comes_back_as_it_was(annotation: Any, value: Any) -> None:
    """Another process gets an equal result of the same types, without running the function first."""
    found = transfer(value, writer=process(annotation), reader=process(annotation))
    assert (value, repr(value)) == (found, repr(found))


def test_a_model_is_copied_and_not_validated_again() -> None:
    """Aliases, validators and exclusions do not change a model, and it remembers which fields were set."""
    order = Order(orderId=1, cents=2, margin=3, details={"at": AMBIGUOUS_TIME}, gift=(4,))
    order._source = "database"
    found = transfer(order, writer=process(Order), reader=process(Order))
    assert (order, order.model_dump(exclude_unset=True)) == (found, found.model_dump(exclude_unset=True))


def test_nan_is_kept_inside_other_values() -> None:
    """NaN is unequal to itself, which is no reason to reject a result."""
    value = (Point(math.nan), Decimal("NaN"))
    assert repr(value) == repr(process(Any).encode(value).value)


def test_the_classes_of_database_drivers_are_restored() -> None:
    """They subclass standard types, and create a new class of named tuples for each query."""
    rows = [namedtuple("Row", "a")(number) for number in range(2)]
    value = {type("DriverUUID", (UUID,), {})(int=1): rows}
    assert repr(value) == repr(process(Any).encode(value).value)


def test_a_defaultdict_keeps_a_factory_that_is_a_lambda() -> None:
    """Another process knows the lambda once its function has returned it, and tells it from other lambdas."""

    def table(is_nested: bool) -> Any:
        return defaultdict((lambda: defaultdict(lambda: 7)) if is_nested else (lambda: 0))

    writer, reader = process(Any), process(Any)
    reader.encode(table(False))
    assert "miss" == transfer(table(True), writer=writer, reader=reader)
    reader.encode(table(True))
    assert 7 == transfer(table(True), writer=writer, reader=reader)["a"]["b"]


def test_a_subclass_of_datetime_keeps_the_class_of_its_zone() -> None:
    """pendulum's times work only with pendulum's zones."""
    zone = type("LibraryZone", (ZoneInfo,), {})("Europe/Berlin")
    value = type("LibraryTime", (datetime,), {})(2030, 10, 27, 2, 30, fold=1, tzinfo=zone)
    assert repr(value) == repr(process(Any).encode(value).value)


def test_a_chosen_codec_may_reorder_dicts_and_replace_time_zones() -> None:
    """Neither changes the value, even in the hour that autumn repeats."""
    ordering = codecs.Codec("sorted", lambda value: json.dumps(value, sort_keys=True).encode(), json.loads)
    assert {"a": 2, "b": 1} == process(Any, ordering).encode({"b": 1, "a": 2}).value
    text = codecs.Codec("iso", lambda at: at.isoformat().encode(), lambda data: datetime.fromisoformat(data.decode()))
    assert AMBIGUOUS_TIME.timestamp() == process(Any, text).encode(AMBIGUOUS_TIME).value.timestamp()


@pytest.mark.parametrize("annotation", [User, Any, "OnlyForTypeCheckers", "not an expression", dict[str, int]])
def test_an_undeclared_class_is_a_miss_until_the_function_has_returned_it(annotation: Any) -> None:
    """A stored result cannot make a process build a class that its function has nothing to do with."""
    admin, writer, reader = Admin(name="Ada"), process(annotation), process(annotation)
    assert "miss" == transfer(admin, writer=writer, reader=reader)
    reader.encode(Admin(name="Grace"))
    assert admin == transfer(admin, writer=writer, reader=reader)


def test_a_forward_reference_is_resolved_at_the_first_call(monkeypatch: pytest.MonkeyPatch) -> None:
    """The class may be defined further down in the module."""
    reader = process("Later")
    assert [] == reader.problems()
    monkeypatch.setitem(globals(), "Later", Point)
    assert Point(1) == transfer(Point(1), writer=process(Point), reader=reader)


@pytest.mark.parametrize("declared", [True, False])
def test_a_result_of_another_version_of_a_class_is_a_miss(declared: bool) -> None:
    """That holds for a new field with a default and for a changed type, however deep they are nested."""

    def release(**fields: Any) -> tuple[ResultCodec, Any]:
        inner = create_model("Inner", **fields)
        outer = make_dataclass("Outer", [("inner", inner)])
        policy, value = process(outer if declared else Any), outer(inner(a=1))
        policy.encode(value)
        return policy, value

    old, value = release(a=(int, ...))
    same, expected = release(a=(int, ...))
    assert expected == transfer(value, writer=old, reader=same)
    for new, _ in (release(a=(int, ...), b=(int, 0)), release(a=(Decimal, ...))):
        assert "miss" == transfer(value, writer=old, reader=new)


@pytest.mark.parametrize("codec", [None, codecs.JSON])
def test_a_result_of_another_annotation_is_a_miss(codec: codecs.Codec | None) -> None:
    """That holds for every codec and for plain JSON, even if the value would fit the new annotation."""
    users = [TypedDict("User", {"name": str}), TypedDict("User", {"first": str}), TypedDict("User", {"name": int})]
    users.append(TypedDict("User", {"name": str}, total=False))
    annotations = [Any, int, float, int | None, Annotated[int, "cents"], Annotated[int, "euros"], list[int], *users]
    hits = [
        (old, new)
        for old in annotations
        for new in annotations
        if 1 == transfer(1, writer=process(old, codec), reader=process(new, codec))
    ]
    assert [(each, each) for each in annotations] == hits


def test_a_member_of_a_renumbered_enum_is_a_miss() -> None:
    """Its stored value would now stand for another member."""
    old, new = Enum("Level", {"LOW": 1, "HIGH": 2}), Enum("Level", {"LOW": 2, "HIGH": 1})
    assert old.LOW is transfer(old.LOW, writer=process(old), reader=process(old))
    assert "miss" == transfer(old.LOW, writer=process(old), reader=process(new))


def test_a_result_that_cannot_be_stored_is_rejected() -> None:
    """The error names the type but not the value, which may be a secret."""
    cycle: list[Any] = []
    cycle.append((cycle,))
    for value, reason in [
        (Box(Connection()), "Connection is not a supported type"),
        (Account(SecretStr("hunter2")), "SecretStr is a secret"),
        (type("Mapped", (Box,), {"__mapper__": None})(1), "database session"),
        (re.compile("hunter2", re.IGNORECASE), "unequal Pattern"),
        (defaultdict(lambda: cycle), "must not capture variables"),
        ([make_dataclass("Twin", [])() for _ in range(2)], "two different classes"),
        (cycle, "recursion"),
    ]:
        with pytest.raises(TypeError, match=f"{reason}.*choose another codec") as raised:
            process(Any).encode(value)
        assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("data", [b"", b"{", b'{"!os.system":"id"}', b'{"!Decimal":"x"}', b'{"!UUID":1}', b"\xff"])
def test_malformed_data_is_a_miss(data: bytes) -> None:
    """`ValueError` is the one exception that a lookup treats as a miss."""
    with pytest.raises(ValueError):
        process(Any).decode(data)


def test_pydantic_is_optional(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the types that pydantic converts need it, and their error says so."""
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert Box(date.min) == process(Box[date]).encode(Box(date.min)).value
    with pytest.raises(TypeError, match="installing pydantic"):
        process(Any).encode(Connection())


def test_an_annotation_that_cannot_be_stored_warns_at_the_decorator(client: Client) -> None:
    """The warning points to the user's code. Abstract types and an explicit codec give none."""

    def decorate(annotation: Any, **options: Any) -> None:
        def load() -> None: ...

        load.__annotations__["return"] = annotation
        cached(client, ttl=1, key="k", **options)(load)

    for annotation in (list[Connection], "Account | None", Iterator[int], ImportString):
        with pytest.warns(RuntimeWarning, match="declared return type of .*load") as warnings:
            decorate(annotation)
        assert [__file__] == [warning.filename for warning in warnings]
        decorate(annotation, codec=codecs.JSON)
    for annotation in (None, object, Named, Sequence[T], Order, Event, "Unknown", 5):
        decorate(annotation)


def test_the_wrapper_has_evaluated_annotations(client: Client) -> None:
    """A framework that reads the signature cannot resolve strings in the wrapper's module."""

    @cached(client, ttl=1, key="k")
    def route(user: "User") -> "list[Point]": ...

    signature = inspect.signature(route)
    assert (User, list[Point]) == (signature.parameters["user"].annotation, signature.return_annotation)


def test_releases_share_a_key_in_a_cluster(client: Client) -> None:
    """Each release keeps its own result without displacing the other's, and an invalidation removes both."""

    @cached(client, ttl=HOUR, key="typed")
    def old() -> int:
        return 1990

    @cached(client, ttl=HOUR, key="typed")
    def new() -> float:
        return 19.9

    for _ in range(2):
        assert [1990, 19.9] * 2 == [old(), new(), old(), new()]
        new.invalidate()
    assert [(2, 2)] * 2 == [(each.cache_info().hits, each.cache_info().misses) for each in (old, new)]


@pytest.mark.slow
async def test_a_coroutine_method_is_refreshed_in_the_background(cluster: Cluster) -> None:
    """A background refresh stores typed results too."""
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        points = [Point(2), Point(1)]

        class Map:
            @cached(rc, ttl=HOUR, key="point", refresh="background")
            async def center(self) -> "Point":
                return points.pop()

        assert Point(1) == await Map().center()
        await rc.touch("{cached:point}", HOUR / 10)
        while await Map().center() != Point(2):
            assert 0 == Map.center.cache_info().refreshes_failed
        await Map.center.invalidate(Map())
