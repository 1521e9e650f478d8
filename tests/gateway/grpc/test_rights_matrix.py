"""Every gRPC method against every kind of right, through a real server. A new method fails here until it has a row.

The privileges of the admin methods have a matrix of their own, in `admin/`.
"""

from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.message import Message

from raftcache.auth.authorizer import TableState
from raftcache.auth.roles import Access, Role
from raftcache.gateway.grpc.admin.service import METHODS as ADMIN_METHODS
from raftcache.gateway.grpc.kv.convert import CONVERTERS, SERVICE
from raftcache.v1 import cache_pb2, kv_pb2, lease_pb2, shard_map_pb2, types_pb2, watch_pb2
from tests.framework.auth import AuthBench, prefix_role
from tests.framework.gateway.caller import get_item, put_item
from tests.framework.gateway.grpc_server import ServerHarness, serving
from tests.framework.network.grpc_errors import refusal_of

PREFIX, PREFIX_END = b"{t}m:", b"{t}m;"
OWN, FOREIGN = PREFIX + b"k", b"{t}x"
"""A key with the prefix that some users are limited to, and one without it in the same slot."""

USERS: dict[str, tuple[tuple[str | Role, ...], str]] = {
    "admin": (("admin",), "rwRWc"),
    "readwrite": (("readwrite",), "rwRWc"),
    "readonly": (("readonly",), "rR"),
    "operator": (("operator",), ""),
    "monitor": (("monitor",), ""),
    "backup": (("backup",), ""),
    "no-role": ((), ""),
    "namespace-admin": ((prefix_role(b"", Access.ADMIN, namespace="default"),), "rwRW"),
    "other-namespace": ((prefix_role(b"", Access.ADMIN, namespace="default2"),), ""),
    "write-only": ((prefix_role(b"", Access.WRITE),), "wW"),
    "prefix": ((prefix_role(PREFIX),), "rw"),
    "prefix-reader": ((prefix_role(PREFIX, Access.READ),), "r"),
    "prefix-writer": ((prefix_role(PREFIX, Access.WRITE),), "w"),
}
"""The roles of each user, and its rights in the default namespace: `r` and `w` for reading and writing the keys with
`PREFIX`, `R` and `W` for all others, and `c` for caching in the client.
"""

EXISTS = types_pb2.Condition(exists=True)
PUT_OWN, PUT_FOREIGN = put_item(OWN, b"1"), put_item(FOREIGN, b"1")
SWAP_OWN = kv_pb2.Operation(put=kv_pb2.PutRequest(key=OWN, value=b"1", return_previous=True))


def key_requests(key: bytes, r: str, w: str) -> list[tuple[Message, str]]:
    """Returns requests on `key`, each with the rights that it needs: `r` to read the key, and `w` to write it."""
    return [
        (kv_pb2.GetRequest(key=key), r),
        (kv_pb2.GetRequest(key=key, namespace="default"), r),
        (kv_pb2.TimeToLiveRequest(key=key), r),
        (kv_pb2.PutRequest(key=key, value=b"1"), w),
        (kv_pb2.PutRequest(key=key, value=b"1", return_previous=True), r + w),
        (kv_pb2.PutRequest(key=key, value=b"1", conditions=[EXISTS]), r + w),
        (kv_pb2.DeleteRequest(key=key), w),
        (kv_pb2.DeleteRequest(key=key, return_previous=True), r + w),
        (kv_pb2.DeleteRequest(key=key, conditions=[EXISTS]), r + w),
        (kv_pb2.CompareAndSwapRequest(key=key, value=b"1"), r + w),
        (kv_pb2.IncrementRequest(key=key), r + w),
        (kv_pb2.AppendRequest(key=key), r + w),
        (kv_pb2.TouchRequest(key=key, no_ttl=True), w),
        (kv_pb2.TouchRequest(key=key, no_ttl=True, return_previous=True), r + w),
        (kv_pb2.TransactionRequest(conditions=[types_pb2.Condition(key=key, exists=True)]), r),
        (lease_pb2.GrantLeaseRequest(key=key, ttl_ms=60_000), w),
        (lease_pb2.LockRequest(name=key, ttl_ms=60_000), r + w),
        (lease_pb2.ObserveLockRequest(name=key), r),
    ]


REQUESTS: list[tuple[Message, str]] = [
    *key_requests(OWN, "r", "w"),
    *key_requests(FOREIGN, "R", "W"),
    # Both branches count, whichever runs (etcd CVE-2026-33343, CVE-2026-44283).
    (kv_pb2.TransactionRequest(then=[PUT_OWN]), "w"),
    (kv_pb2.TransactionRequest(then=[SWAP_OWN]), "rw"),
    (kv_pb2.TransactionRequest(then=[PUT_OWN, get_item(FOREIGN)]), "wR"),
    (kv_pb2.TransactionRequest(then=[PUT_OWN], otherwise=[PUT_FOREIGN]), "wW"),
    (kv_pb2.TransactionRequest(then=[PUT_OWN], otherwise=[get_item(FOREIGN)]), "wR"),
    (kv_pb2.ScanRequest(), "r"),
    (kv_pb2.ScanRequest(lo=PREFIX_END, count_only=True), "R"),
    (kv_pb2.RandomKeyRequest(), "r"),
    (kv_pb2.DeleteRangeRequest(lo=PREFIX, hi=PREFIX_END), "rw"),
    (kv_pb2.DeleteRangeRequest(lo=PREFIX), "rwRW"),
    (watch_pb2.WatchRequest(create=watch_pb2.WatchCreate(prefix=PREFIX)), "r"),
    (watch_pb2.WatchRequest(create=watch_pb2.WatchCreate(key=FOREIGN)), "R"),
    (cache_pb2.CacheRequest(hello=cache_pb2.CacheHello(token=bytes(16))), "c"),
    (kv_pb2.BatchRequest(operations=[PUT_OWN, PUT_OWN]), "w"),
    (kv_pb2.BatchRequest(operations=[PUT_FOREIGN, PUT_FOREIGN]), "W"),
    # These name no key. The state machine checks who owns the lease or session.
    (lease_pb2.KeepAliveRequest(lease=1 << 40), ""),
    (lease_pb2.RevokeLeaseRequest(lease=1 << 40), ""),
    (lease_pb2.GetLeaseRequest(lease=1 << 40), ""),
    (kv_pb2.OpenSessionRequest(shard=1), ""),
    (kv_pb2.CloseSessionRequest(shard=1, session=1), ""),
    (shard_map_pb2.ShardMapRequest(), ""),
]
"""Requests of the key-value service, each with the rights that it needs besides a sign-in, in the letters of `USERS`."""

FIELDS = {converter.request: converter.field for converter in CONVERTERS if converter.field}
ITEMS = [(kv_pb2.Operation(**{FIELDS[type(each)]: each}), needs) for each, needs in REQUESTS if type(each) in FIELDS]  # type: ignore[arg-type]
BATCHES: list[Message] = [
    kv_pb2.BatchRequest(operations=[item for item, _ in ITEMS]),
    kv_pb2.PipelineRequest(operations=[item for item, _ in ITEMS]),
]
"""A batch and a pipeline's batch of all `REQUESTS` that they can hold."""

HEALTH = {f"/grpc.health.v1.Health/{name}" for name in ("Check", "List", "Watch")}
REFLECTION = {f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo" for version in ("v1", "v1alpha")}


def method_of(request: Message) -> str:
    return f"/{SERVICE}/{type(request).__name__.removesuffix('Request')}"


def served_methods(bench: ServerHarness) -> set[str]:
    return {*bench.handlers.unary, *bench.handlers.awaited, *bench.handlers.streams}


async def send(bench: ServerHarness, method: str, message: bytes, token: bytes) -> bytes | str:
    """Calls a method of any type with one message, and returns the first response or the reason of the error."""
    metadata = [("authorization", "Bearer " + token.decode())] if token else []
    call: Any = bench.channel.unary_stream(method)(message, metadata=metadata)
    try:
        response: bytes = await call.read()
    except grpc.aio.AioRpcError as error:
        return refusal_of(error).reason
    finally:
        call.cancel()
    return response


async def reasons_of(bench: ServerHarness, request: Message, token: bytes) -> list[str]:
    """Sends `request`, and returns the reason of the error, or "", for each operation in it."""
    response = await send(bench, method_of(request), request.SerializeToString(), token)
    if isinstance(response, str):
        return [response]
    if isinstance(request, watch_pb2.WatchRequest):
        return [watch_pb2.WatchResponse.FromString(response).error.reason]
    if isinstance(request, (kv_pb2.BatchRequest, kv_pb2.PipelineRequest)):
        kind = kv_pb2.BatchResponse if isinstance(request, kv_pb2.BatchRequest) else kv_pb2.PipelineResponse
        return [result.error.reason for result in kind.FromString(response).results]
    return [""]


def expected_reason(request: Message, needs: str, rights: str) -> str:
    """Returns the reason of the error that a user with `rights` must get for `request`, or "" for success."""
    if not set(needs) <= set(rights):
        return "PERMISSION_DENIED"
    # The lease does not exist, and the node keeps no history to watch and gives out no copies.
    errors = {"KeepAliveRequest": "LEASE_EXPIRED", "WatchRequest": "UNAVAILABLE", "CacheRequest": "UNAVAILABLE"}
    return errors.get(type(request).__name__, "")


@pytest.fixture
def kind() -> str:
    return "http2"


@pytest.fixture
def auth() -> AuthBench:
    return AuthBench()


@pytest.fixture
async def bench(kind: str, auth: AuthBench) -> AsyncIterator[ServerHarness]:
    bench = await serving(kind, auth=auth)
    yield bench
    await bench.stop(0)
    assert [] == bench.bugs


async def test_every_method_is_in_a_matrix(bench: ServerHarness) -> None:
    """The methods that are served, those that their services declare, and those of the matrices are the same."""
    served = served_methods(bench)
    # Reflection v1 is served with the messages of v1alpha, and has no descriptor here.
    names = {method.split("/")[1] for method in served - REFLECTION}
    services = [descriptor_pool.Default().FindServiceByName(name) for name in names]
    assert served == {f"/{each.full_name}/{method.name}" for each in services for method in each.methods} | REFLECTION
    admin = {f"/{method.containing_service.full_name}/{method.name}" for method in ADMIN_METHODS}
    assert (
        served
        == {method_of(each) for each in [*BATCHES, *[each for each, _ in REQUESTS]]} | admin | HEALTH | REFLECTION
    )
    assert {field.name for field in kv_pb2.Operation.DESCRIPTOR.fields} == {
        item.WhichOneof("operation") for item, _ in ITEMS
    }


@pytest.mark.parametrize("kind", ["http2", "grpcio"])
async def test_only_health_is_served_without_signing_in(bench: ServerHarness, auth: AuthBench) -> None:
    """Without credentials or with a wrong token, every other method is UNAUTHENTICATED (etcd CVE-2026-33413)."""
    for token in (b"", auth.tokens["root"][:-1]):
        for method in served_methods(bench):
            response = await send(bench, method, b"", token)
            assert isinstance(response, bytes) if method in HEALTH else "UNAUTHENTICATED" == response, method
    assert ([], []) == (bench.node.submitted, bench.administration.asked)


@pytest.mark.slow
@pytest.mark.parametrize("user", USERS)
async def test_each_request_needs_exactly_its_rights(bench: ServerHarness, auth: AuthBench, user: str) -> None:
    """A request succeeds if the user has all its rights, and otherwise reaches no shard; the same holds in batches."""
    roles, rights = USERS[user]
    token = auth.add_user(user, *roles).secret
    for request, needs in REQUESTS:
        bench.node.submitted.clear()
        expected = expected_reason(request, needs, rights)
        assert {expected} == set(await reasons_of(bench, request, token)), f"{method_of(request)} {request}"
        assert expected != "PERMISSION_DENIED" or not bench.node.submitted
    for batch in BATCHES:
        bench.node.submitted.clear()
        reasons = [expected_reason(item, needs, rights) for item, needs in ITEMS]
        assert reasons == await reasons_of(bench, batch, token)
        assert reasons.count("") == len(bench.node.requests)
    for method in REFLECTION:
        assert isinstance(await send(bench, method, b"", token), bytes)


@pytest.mark.slow
@pytest.mark.parametrize("state", [TableState.EXPIRED, TableState.MISSING])
async def test_a_node_without_a_current_table_serves_no_data(
    bench: ServerHarness, auth: AuthBench, state: TableState
) -> None:
    """Even the administrator's requests are UNAVAILABLE, so that clients try another node."""
    auth.authorizer.set_table(auth.authorizer.table, state)
    for request in [*BATCHES, *[request for request, _ in REQUESTS]]:
        assert {"UNAVAILABLE"} == set(await reasons_of(bench, request, auth.tokens["root"])), method_of(request)
    assert [] == bench.node.submitted
