"""The client's public interface: names, signatures, argument checks, what an import loads, and what repr shows."""

import ast
import asyncio
import inspect
import json
import math
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import pytest

import raftcache
from raftcache import AsyncClient, Client, ops, when
from raftcache.client.model.keys import encode_key, encode_value, range_bounds
from raftcache.client.model.options import Tls, parse_endpoints
from raftcache.client.pipelines import AsyncPipeline, Pipeline
from raftcache.errors import ConfigError, InvalidRequest
from raftcache.model.key_range import prefix_end
from raftcache.v1 import types_pb2

SYNC_OF_ASYNC = {
    "AsyncIterator[Entry]": "Iterator[Entry]",
    "AsyncPipeline": "Pipeline",
    "AsyncWatch": "Watch",
    "asyncio.Future": "Future",
    "AsyncElection": "Election",
}


def public_methods(cls: type) -> dict[str, Any]:
    special = ("__init__", "__repr__")
    return {
        name: member
        for name, member in inspect.getmembers(cls, callable)
        if not name.startswith("_") or name in special
    }


@pytest.mark.parametrize(("of_threads", "of_asyncio"), [(Client, AsyncClient), (Pipeline, AsyncPipeline)])
def test_both_clients_have_the_same_methods_with_the_same_signatures(of_threads: type, of_asyncio: type) -> None:
    """A program moves from one to the other by `await` alone."""
    one, other = public_methods(of_threads), public_methods(of_asyncio)
    assert sorted(one) == sorted(other)
    for name, method in one.items():
        signature, twin = inspect.signature(method), inspect.signature(other[name])
        if of_threads is not Pipeline or name != "__init__":
            assert signature.parameters == twin.parameters, name
        expected = str(twin.return_annotation)
        for its, ours in SYNC_OF_ASYNC.items():
            expected = expected.replace(its, ours)
        found = str(signature.return_annotation)
        assert found.rpartition(".")[2] == expected.rpartition(".")[2], name


def test_everything_but_what_begins_something_is_awaited() -> None:
    """All async methods are coroutines, except those like `scan` and `pipeline` that return an iterator or a context."""
    at_once = {name for name, method in public_methods(AsyncClient).items() if not inspect.iscoroutinefunction(method)}
    assert {
        "__init__",
        "__repr__",
        "cache_stats",
        "election",
        "from_env",
        "lease",
        "lock",
        "pipeline",
        "scan",
        "watch",
    } == at_once


CLIENT_ONLY = """
import sys

BLOCKED = {"lmdb", "crc32c", "structlog", "prometheus_client", "opentelemetry", "click", "rich", "uvloop", "cryptography",
           "grpc_health", "grpc_reflection"}

class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in BLOCKED:
            raise ImportError(f"{name} is not installed with the client alone")

sys.meta_path.insert(0, Blocker())
import raftcache
early = sorted({"grpc", "google.protobuf", "asyncio"} & set(sys.modules))
for name in raftcache.__all__:
    getattr(raftcache, name)
rc = raftcache.Client("127.0.0.1:1", timeout=0.2)
try:
    rc.get("k")
except raftcache.RaftCacheError as error:
    outcome = error.reason
import importlib.metadata, json, sysconfig, pathlib
stdlib = set(sys.stdlib_module_names) | set(sys.builtin_module_names)
tops = {name.partition(".")[0] for name in sys.modules} - stdlib
print(json.dumps({"early": early, "outcome": outcome, "tops": sorted(tops)}))
"""


@pytest.mark.slow
def test_the_client_works_with_grpcio_and_protobuf_alone() -> None:
    """The client needs no package beyond grpcio and protobuf, and importing `raftcache` alone loads nothing heavy."""
    run = subprocess.run(
        [sys.executable, "-W", "error", "-c", CLIENT_ONLY], capture_output=True, text=True, check=False, timeout=60
    )
    assert 0 == run.returncode, run.stderr
    found = json.loads(run.stdout)
    assert [] == found["early"]
    assert "DEADLINE_EXCEEDED" == found["outcome"]
    # `sitecustomize` is the machine's own: Debian's Python brings one.
    ours = {"raftcache", "grpc", "google", "typing_extensions", "__main__", "sitecustomize", "usercustomize"}
    foreign = [top for top in found["tops"] if top not in ours and not top.startswith("_")]
    assert [] == [top for top in foreign if not any(part in top.lower() for part in ("cython", "editable", "__mypyc"))]


def test_the_stub_says_what_the_package_exports() -> None:
    """`__init__.pyi`, which type checkers read, lists the names that `__init__.py` imports lazily."""
    stub = ast.parse(Path(raftcache.__file__).with_suffix(".pyi").read_text())
    imported = {
        alias.asname or alias.name for node in stub.body if isinstance(node, ast.ImportFrom) for alias in node.names
    }
    assert set(raftcache.__all__) == imported | {"__version__"}
    for node in stub.body:
        if isinstance(node, ast.ImportFrom) and node.module != "raftcache.client.model":
            for alias in node.names:
                home = sys.modules.get(str(node.module)) or __import__(str(node.module), fromlist=["_"])
                assert getattr(raftcache, alias.name) is getattr(home, alias.name)
    assert set(raftcache.__all__) <= set(dir(raftcache))
    with pytest.raises(AttributeError, match="no attribute 'Cleint'"):
        raftcache.Cleint  # type: ignore[attr-defined] # noqa: B018


# --- Arguments ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("a:1,b:2", ("a:1", "b:2")),
        ("raftcache://a:1,b", ("a:1", "b:7400")),
        (["a", "b:2", "a"], ("a:7400", "b:2")),
        (" [::1]:9 , [::1] ", ("[::1]:9", "[::1]:7400")),
        (("raftcache://a:1",), ("a:1",)),
    ],
)
def test_endpoints_are_written_in_many_ways(given: Any, expected: tuple[str, ...]) -> None:
    """Endpoints may be a string, a URL or a list, with or without ports, and duplicates are dropped."""
    assert expected == parse_endpoints(given)


@pytest.mark.parametrize(
    "given", ["", [], "a:b", "a:0", "a:70000", "::1", ":7400", "raftcache://", None, 7400, b"a:1", [("a", 1)]]
)
def test_an_invalid_endpoint_is_refused_at_once(given: Any) -> None:
    """An invalid endpoint raises in the constructor, not at the first call."""
    with pytest.raises(ConfigError):
        Client(given)


def test_url_is_refused_with_what_to_write() -> None:
    """An HTTP URL is refused with a message that says what to write instead."""
    with pytest.raises(ConfigError, match="or have no scheme"):
        Client("http://127.0.0.1:7400")


@pytest.mark.parametrize(
    "options", [{"routing": "best"}, {"tls": "ca.pem"}, {"consistency": "eventual"}, {"timeout": 0}, {"timeout": -1.0}]
)
def test_invalid_settings_are_refused_at_once(options: dict[str, Any]) -> None:
    """An invalid setting raises in the constructor, with a message that names the valid ones."""
    for cls in (Client, AsyncClient):
        with pytest.raises(ConfigError):
            cls("a:1", **options)
    with pytest.raises(ConfigError), Client("a:1") as rc:
        rc.get("k", consistency="lease")  # type: ignore[arg-type]


def test_a_client_can_be_made_from_the_environment() -> None:
    """Endpoints, timeout and TLS can come from environment variables."""
    environ = {
        "RAFTCACHE_ENDPOINTS": "a:1,b:2",
        "RAFTCACHE_TIMEOUT": "1500ms",
        "RAFTCACHE_CA": "ca.pem",
        "RAFTCACHE_CERT": "me.pem",
        "RAFTCACHE_KEY": "me.key",
    }
    for cls in (Client, AsyncClient):
        options = cls.from_env(environ)._options
        assert (("a:1", "b:2"), 1.5, Tls("ca.pem", "me.pem", "me.key")) == (
            options.endpoints,
            options.timeout,
            options.tls,
        )
    bare = Client.from_env({"RAFTCACHE_ENDPOINTS": "a"})._options
    assert bare.tls is None
    for broken in (
        {},
        {"RAFTCACHE_ENDPOINTS": "a", "RAFTCACHE_TIMEOUT": "soon"},
        environ | {"RAFTCACHE_KEY": ""},
    ):
        with pytest.raises(ConfigError):
            Client.from_env(broken)


def test_a_client_keeps_its_cluster_in_another_process_and_on_another_loop() -> None:
    """In another process or event loop a client starts afresh, but keeps the cluster id that it learnt at first contact."""
    client = Client("a:1")
    client._driver.core.routes.cluster = "7"
    client._driver.process_id = -1  # as after a fork
    assert "7" == client._current_driver().core.routes.cluster
    client_of_loops = AsyncClient("a:1")

    async def cluster(learned: str = "") -> str:
        routes = client_of_loops._current_driver().core.routes
        routes.cluster = learned or routes.cluster
        return routes.cluster

    assert "7" == asyncio.run(cluster("7"))
    assert "7" == asyncio.run(cluster())


def test_nothing_secret_shows() -> None:
    """A repr shows a client's endpoints, but neither its key file nor an operation's value."""
    client = Client(["a:1", "b:2"], tls=Tls("ca.pem", "me.pem", "secret.key"))
    assert "<Client a:1,b:2, direct, tls>" == repr(client)
    assert "<AsyncClient a:1, gateway>" == repr(AsyncClient("a:1", routing="gateway"))
    assert "secret" not in repr(client._options)
    assert "v4lu3" not in repr(ops.put("k", b"v4lu3"))


ODD_SECONDS = ("5", math.inf, -math.inf, math.nan, 1e300, 10**400, timedelta(seconds=1), [5])


@pytest.mark.parametrize("timeout", ODD_SECONDS)
def test_an_odd_timeout_is_refused_at_once_wherever_it_is_given(timeout: Any) -> None:
    """An invalid timeout raises an error that names the argument, before any connection is tried."""
    for cls in (Client, AsyncClient):
        with pytest.raises(ConfigError, match="timeout"):
            cls("127.0.0.1:1", timeout=timeout)
    with Client("127.0.0.1:1") as rc:
        calls: list[Callable[[], object]] = [
            lambda: rc.get("k", timeout=timeout),
            lambda: rc.put("k", b"v", timeout=timeout),
            lambda: rc.txn([], [ops.get("k")], timeout=timeout),
            lambda: rc.batch([ops.get("k")], timeout=timeout),
            lambda: rc.scan(timeout=timeout),
            lambda: rc.count(timeout=timeout),
            lambda: rc.pipeline(timeout=timeout),
            lambda: rc.shard_map(timeout=timeout),
            lambda: rc.ping(timeout=timeout),
        ]
        for call in calls:
            with pytest.raises(InvalidRequest, match="timeout must be a number of seconds"):
                call()


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("limit", lambda rc: rc.scan(limit=-1)),
        ("limit", lambda rc: rc.scan(limit=2.5)),
        ("window", lambda rc: rc.pipeline(window=0)),
        ("window", lambda rc: rc.pipeline(window="9")),
        ("delta", lambda rc: rc.incr("k", "1")),
        ("delta", lambda rc: rc.incr("k", 1 << 63)),
        ("initial", lambda rc: rc.incr("k", initial=0.5)),
        ("if_version", lambda rc: rc.put("k", b"v", if_version=-1)),
        ("if_revision", lambda rc: rc.delete("k", if_revision="3")),
        ("version", lambda rc: when.version("k") == "3"),
        ("mod_revision", lambda rc: when.revision("k") > -1),
        ("conditions", lambda rc: rc.txn([True], [ops.get("k")])),
        ("then", lambda rc: rc.txn([], ["k"])),
        ("otherwise", lambda rc: rc.txn([], [], ops.get("k"))),
        ("operations", lambda rc: rc.batch([("get", "k")])),
        ("operations", lambda rc: rc.batch(ops.get("k"))),
    ],
)
def test_an_unusable_argument_is_refused_by_name(name: str, call: Callable[[Any], object]) -> None:
    """An unusable argument raises an error that names it, not an error of a library or a misleading response."""
    with Client("127.0.0.1:1") as rc, pytest.raises((InvalidRequest, TypeError), match=rf"^{name} must be a"):
        call(rc)


def test_numbers_of_other_libraries_are_numbers() -> None:
    """Any object that Python accepts as an integer works as a number, and any iterable works as a list."""

    class Three:
        def __index__(self) -> int:
            return 3

    assert 3 == ops.incr("k", cast(int, Three())).message.delta
    assert 2 == len(ops.txn([], cast(Any, (ops.get(key) for key in ("{k}1", "{k}2")))).message.then)


def test_keys_may_be_text_and_values_may_not() -> None:
    """A key may be text, which is encoded as UTF-8, but a value must be bytes."""
    assert "schlüssel".encode() == encode_key("schlüssel") == encode_key(bytearray("schlüssel".encode()))  # type: ignore[arg-type]
    assert b"\0\xff" == encode_value(memoryview(b"\0\xff"))  # type: ignore[arg-type]
    for bad in (5, None):
        with pytest.raises(TypeError, match="a key must be str or bytes"):
            encode_key(bad)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"value\.encode\(\)"):
        encode_value("text")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="a value must be bytes, not int"):
        ops.put("k", 5)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest):
        encode_key("")


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff\xff", None), (b"", None), (b"a\xfe", b"a\xff")]
)
def test_a_prefix_ends_where_its_keys_end(prefix: bytes, end: bytes | None) -> None:
    """The end of a prefix's range is right, also if its last byte is 0xff."""
    assert end == prefix_end(prefix)
    assert (prefix, end or b"") == range_bounds(prefix, None, None)


def test_a_range_is_given_in_one_way() -> None:
    """A range is either a prefix or two bounds, each of which may be open."""
    assert (b"a", b"") == range_bounds(None, "a", None)
    assert (b"", b"z") == range_bounds(None, None, b"z")
    with pytest.raises(TypeError):
        range_bounds("p", "a", None)


def test_conditions_are_written_as_comparisons() -> None:
    """Each form of comparison becomes the right protobuf condition."""
    written = [
        when.exists("k"),
        when.absent("k"),
        when.version("k") == 3,
        when.version("k") != 3,
        when.revision("k") > 4,
        when.create_revision("k") < 5,
        when.value("k") == b"v",
        when.value("k") > b"",
    ]
    sent = ops.txn(written, [ops.put("k", b"v")]).message.conditions
    one = types_pb2.Condition
    assert [
        one(key=b"k", comparison=types_pb2.COMPARISON_EQUAL, exists=True),
        one(key=b"k", comparison=types_pb2.COMPARISON_EQUAL, exists=False),
        one(key=b"k", comparison=types_pb2.COMPARISON_EQUAL, version=3),
        one(key=b"k", comparison=types_pb2.COMPARISON_NOT_EQUAL, version=3),
        one(key=b"k", comparison=types_pb2.COMPARISON_GREATER, mod_revision=4),
        one(key=b"k", comparison=types_pb2.COMPARISON_LESS, create_revision=5),
        one(key=b"k", comparison=types_pb2.COMPARISON_EQUAL, value=b"v"),
        one(key=b"k", comparison=types_pb2.COMPARISON_GREATER, value=b""),
    ] == list(sent)


def test_results_are_frozen_and_small() -> None:
    """Results are immutable and compact, because programs pass them around and keep them."""
    for name in ("Entry", "PutResult", "DeleteResult", "CasResult", "TxnResult", "ShardMap", "Pong"):
        cls = getattr(raftcache, name)
        assert cls.__dataclass_params__.frozen, name
        assert "__slots__" in vars(cls), name
