"""`@cached` stores results with their types. Each `CachePolicy` here stands for the same function in another process."""

import inspect
import math
import sys
from collections import defaultdict, namedtuple
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag, StrEnum
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, Protocol, TypedDict, TypeVar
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
from raftcache.client.caching.cached_call import CachePolicy
from raftcache.client.caching.typed_codec import TypedCodec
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


class Named(Protocol):
    name: str


class Connection:
    pass


@dataclass
class Account:
    password: SecretStr


def process(annotation: Any) -> CachePolicy:
    """Returns the policy of a function with this return annotation, in a process that has not called it yet."""
    typed = TypedCodec(process, annotation)
    return CachePolicy(
        ttl=1, negative_ttl=1, stale_ttl=0, jitter=0, compute_timeout=1, codec=codecs.JSON, typed_codec=typed
    )


def transfer(value: Any, *, writer: CachePolicy, reader: CachePolicy) -> Any:
    """Returns what `reader` gets after `writer` has stored `value`, or "miss"."""
    stored = writer.encode(value)
    try:
        return reader.decode(stored.codec_name, stored.data) if stored.codec_name in reader.codec_names() else "miss"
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
        (Any, {(1, 2): {frozenset({3})}, 4: [timedelta.min, time(1, tzinfo=UTC)], None: {"tuple": []}}),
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


def test_a_subclass_of_a_standard_type_comes_back_as_its_base() -> None:
    """Database drivers return such subclasses, and create a new class of named tuples for each query."""
    rows = [namedtuple("Row", "a")(number) for number in range(2)]
    value = defaultdict(list, {type("DriverUUID", (UUID,), {})(int=1): rows})
    assert value == process(Any).encode(value).value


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
    assert [] == reader.typed_codec.problems()
    monkeypatch.setitem(globals(), "Later", Point)
    assert Point(1) == transfer(Point(1), writer=process(Point), reader=reader)


@pytest.mark.parametrize("declared", [True, False])
def test_a_result_of_another_version_of_a_class_is_a_miss(declared: bool) -> None:
    """That holds for a new field with a default and for a changed type, however deep they are nested."""

    def release(**fields: Any) -> tuple[CachePolicy, Any]:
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


@pytest.mark.parametrize(
    ("annotation", "value", "is_hit"),
    [
        (Mapping[str, Any], {"name": "Ada"}, True),
        (int, "an inaccurate annotation", True),
        (Color, Color.RED, True),
        (list[User], [], True),
        (User | Literal["gone"] | None, None, True),
        (User | Literal["gone"] | None, "gone", True),
        (User, {"name": "Ada"}, False),
        (list[User], [{"name": "Ada"}], False),
        (dict[int, str], {"1": "Ada"}, False),
        (Decimal, 1.5, False),
        ("OnlyForTypeCheckers", {"name": "Ada"}, True),
    ],
)
def test_plain_json_is_used_if_the_function_can_return_it(annotation: Any, value: Any, is_hit: bool) -> None:
    """JSON that contradicts the annotation may be from an earlier release, until the function itself returns such JSON."""
    reader = process(annotation)
    assert (value if is_hit else "miss") == transfer(value, writer=process(Any), reader=reader)
    assert "json" == reader.encode(value).codec_name
    assert value == transfer(value, writer=process(Any), reader=reader)


def test_a_result_that_cannot_be_stored_is_rejected() -> None:
    """The error names the type but not the value, which may be a secret."""
    cycle: list[Any] = []
    cycle.append((cycle,))
    never_equal = type("Text", (str,), {"__ne__": lambda *_: True})
    for value, reason in [
        (Box(Connection()), "Connection is not a supported type"),
        (Account(SecretStr("hunter2")), "SecretStr is a secret"),
        (type("Mapped", (Box,), {"__mapper__": None})(1), "database session"),
        ((never_equal("hunter2"),), "Text cannot be restored to an equal value"),
        ([make_dataclass("Twin", [])() for _ in range(2)], "two different classes"),
        (cycle, "recursion"),
    ]:
        with pytest.raises(TypeError, match=f"{reason}.*choose another codec") as raised:
            process(Any).encode(value)
        assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("data", [b"", b"{}", b'{"os.system":"id"}', b'{"Decimal":"x"}', b'{"UUID":1}', b"\xff"])
def test_malformed_data_is_a_miss(data: bytes) -> None:
    """`ValueError` is the one exception that a lookup treats as a miss."""
    with pytest.raises(ValueError):
        TypedCodec(process, Any).decode(data)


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
    """JSON keeps its bytes, and neither a release that returns dicts nor one that returns models gets the other's."""
    as_dict = {"name": "Ada"}
    old = cached(client, ttl=HOUR, key="typed", codec=codecs.JSON)(lambda: as_dict)

    @cached(client, ttl=HOUR, key="typed")
    def inaccurate() -> User:
        return as_dict

    @cached(client, ttl=HOUR, key="typed")
    def new() -> User:
        return User(name="Ada")

    old()
    stored = client.get("{cached:typed}").value
    assert [User(name="Ada")] * 2 + [as_dict] == [new(), new(), old()]
    assert ([as_dict] * 2, stored) == ([inaccurate(), inaccurate()], client.get("{cached:typed}").value)
    assert [1, 0, 1] == [function.cache_info().hits for function in (new, old, inaccurate)]
    new.invalidate()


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
