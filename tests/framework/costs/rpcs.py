"""The largest and most repetitive requests that the limits allow, for every RPC and every path of the admin port.

Each RPC has an entry in `EXAMPLES`, from which loads are generated: many calls at once, each field in turn at its largest, and
its repeated fields at their longest.
An RPC whose cost depends on the stored data, or that combines operations, also has a function in `SPECIAL`.
"""

import os
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import grpc
from google.protobuf.descriptor import FieldDescriptor, MethodDescriptor
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.config.settings import Config
from raftcache.gateway.grpc.admin import service as admin_service
from raftcache.gateway.grpc.server.parsing import FIELDS_MAX
from raftcache.net.http2.grpc_wire import REPLY_BYTES_FIELD
from raftcache.server.http.server import CONNECTIONS_MAX, HEAD_BYTES_MAX
from raftcache.server.settings import fit_to_memory
from raftcache.statemachine.loading import BATCH_RECORDS_MAX
from raftcache.statemachine.model.layout import RECORD_HEAD
from raftcache.statemachine.model.lease_records import LEASE_KEYS_MAX, LOCK_VALUE_BYTES_MAX
from raftcache.statemachine.model.limits import COMMAND_VALUE_BYTES_CEILING
from raftcache.statemachine.tables.changes import DATA_BYTES_MAX
from raftcache.v1 import cache_pb2, kv_pb2, watch_pb2
from tests.framework.costs.measuring import MEMORY_BYTES, VALUE_BYTES
from tests.framework.processes.cluster import Node

LIMITS = replace(fit_to_memory(Config(), MEMORY_BYTES).limits, value_bytes_max=VALUE_BYTES)
TIMEOUT_SECONDS = 120
ANY_REPLY = ((REPLY_BYTES_FIELD.decode(), str(1 << 30)),)
"""Call metadata that allows responses of any size."""
LARGE_VALUE = bytes(LIMITS.value_bytes_max - 8192)
"""A value of almost the largest size, so that appends to it still succeed."""
LARGE = b"{large}0"
"""The first of the keys that have `LARGE_VALUE`."""
SMALL_KEYS = 2 * LIMITS.scan_entries_max
TRANSACTION_KEYS = COMMAND_VALUE_BYTES_CEILING // LIMITS.value_bytes_max
"""The number of large values that fit into one transaction."""

METHODS: dict[str, MethodDescriptor] = {
    f"{service.name}/{method.name}": method
    for file in (kv_pb2, admin_pb2, auth_pb2, health_pb2, reflection_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
"""Every RPC, by names such as `KvService/Get`."""


@dataclass(frozen=True)
class Sizes:
    """The sizes of the loads. The defaults are the node's limits."""

    calls: int = 1_000
    """The number of concurrent calls on one connection, and of costly operations in one batch."""
    message_bytes: int = LIMITS.batch_bytes_max - 1024
    large_keys: int = LEASE_KEYS_MAX
    depth: int = 2
    """How many levels of nested messages have their fields enlarged."""
    watchers: int = 13_000
    """The number of watchers of all keys on one stream."""


@dataclass(frozen=True)
class Load:
    """Requests that are sent together."""

    name: str
    send: Callable[[], Counter[str]]
    """Sends the requests, waits for the responses, and returns their counts by status."""
    expected: str = "OK"
    """At least one response must have this status, or the load did not reach the code that it aims at. Empty: any
    status.
    """


class Caller:
    """Calls the RPCs of one node, with serialised messages."""

    def __init__(self, node: Node, sizes: Sizes) -> None:
        self.node = node
        self.sizes = sizes
        self.large_keys = [b"{large}%d" % number for number in range(sizes.large_keys)]
        options = [("grpc.max_receive_message_length", -1), ("grpc.max_metadata_size", 1 << 20)]
        self.channel = grpc.insecure_channel(node.address, [*options, ("grpc.max_reconnect_backoff_ms", 200)])

    def fill(self) -> None:
        """Writes the large and the small keys that the loads work on."""
        for key in self.large_keys:
            self.call("KvService/Put", key=key, value=LARGE_VALUE)
        for first in range(0, SMALL_KEYS, 512):
            puts = [{"put": {"key": b"small%d" % number, "value": b"v"}} for number in range(first, first + 512)]
            self.call("KvService/Batch", operations=puts)

    def call(self, method: str, /, **fields: Any) -> Any:
        """Makes one unary call, and returns its response."""
        response = self.channel.unary_unary(path_of(method))(
            encoded(method, **fields), timeout=TIMEOUT_SECONDS, wait_for_ready=True
        )
        return GetMessageClass(METHODS[method].output_type).FromString(response)

    def stream(self, method: str, messages: Iterable[bytes], *, gzip: bool = False) -> Any:
        """Begins a call of any kind, which the result's `cancel` ends. The result iterates over the responses."""
        compression = grpc.Compression.Gzip if gzip else None
        begin = self.channel.stream_stream(path_of(method))
        return begin(
            iter(messages), timeout=TIMEOUT_SECONDS, compression=compression, metadata=ANY_REPLY, wait_for_ready=True
        )

    def at_once(self, method: str, messages: Sequence[bytes], *, gzip: bool = False) -> Counter[str]:
        """Sends all messages without waiting for an answer: as one call each, or on one stream. Counts the answers by status."""
        descriptor = METHODS[method]
        if descriptor.client_streaming:
            return read(self.stream(method, messages, gzip=gzip), len(messages))
        if descriptor.server_streaming:
            begin = self.channel.unary_stream(path_of(method))
            return sum(
                [read(call, 1) for call in [begin(each, timeout=TIMEOUT_SECONDS) for each in messages]], Counter()
            )
        begin = self.channel.unary_unary(path_of(method), response_deserializer=len).future
        compression = grpc.Compression.Gzip if gzip else None
        calls = [begin(each, timeout=TIMEOUT_SECONDS, compression=compression, metadata=ANY_REPLY) for each in messages]
        return Counter(call.code().name for call in calls)

    def load(
        self, name: str, method: str, messages: Sequence[bytes], expected: str = "OK", *, gzip: bool = False
    ) -> Load:
        """Returns the load that sends these messages at once."""
        return Load(f"{method}: {name}", partial(self.at_once, method, messages, gzip=gzip), expected)

    def repeated(self, name: str, method: str, expected: str = "OK", /, **fields: Any) -> Load:
        """Returns the load that sends one request as often at once as a connection may."""
        return self.load(name, method, [encoded(method, **fields)] * self.sizes.calls, expected)


def path_of(method: str) -> str:
    """Returns the path of an RPC in HTTP/2."""
    return f"/{METHODS[method].containing_service.full_name}/{METHODS[method].name}"


def encoded(method: str, /, **fields: Any) -> bytes:
    """Returns a serialised request of the RPC."""
    data: bytes = GetMessageClass(METHODS[method].input_type)(**fields).SerializeToString()
    return data


def read(call: Any, count: int) -> Counter[str]:
    """Reads up to `count` responses of a stream, cancels it, and returns the counts by status."""
    statuses: Counter[str] = Counter()
    try:
        for _ in zip(range(count), call, strict=False):
            statuses["OK"] += 1
    except grpc.RpcError as error:
        statuses[error.code().name] += 1
    call.cancel()
    return statuses


# --- Loads that are generated from the descriptors --------------------------------------------------------------------

_GRANTS = {"keys": [{"access": "read", "namespace": "*", "prefix": b"%d:" % number} for number in range(256)]}
_COPY = {"of": {"backup": 1, "shard": 1}}
EXAMPLES: dict[str, dict[str, Any]] = {
    "KvService/Get": {"key": LARGE},
    "KvService/Put": {"key": b"k", "value": b"v"},
    "KvService/Delete": {"key": LARGE, "conditions": [{"exists": False}] * LIMITS.transaction_operations_max},
    "KvService/CompareAndSwap": {"key": LARGE, "expected": b"other"},
    "KvService/Increment": {"key": LARGE},
    "KvService/Append": {"key": LARGE, "value": b"x"},
    "KvService/Touch": {"key": LARGE, "no_ttl": True, "return_previous": True},
    "KvService/TimeToLive": {"key": LARGE},
    "KvService/Scan": {"lo": b"{large}", "limit": 1},
    "KvService/DeleteRange": {"lo": b"{large}"},
    "KvService/RandomKey": {},
    "KvService/Transaction": {"then": [{"get": {"key": LARGE}}]},
    "KvService/GrantLease": {"key": b"k", "ttl_ms": 1},
    "KvService/KeepAlive": {"lease": 1},
    "KvService/RevokeLease": {"lease": 1},
    "KvService/GetLease": {"lease": 1},
    "KvService/Lock": {"name": b"lock", "ttl_ms": 600_000, "value": bytes(LOCK_VALUE_BYTES_MAX)},
    "KvService/ObserveLock": {"name": b"free lock", "wait_ms": 100},
    "KvService/OpenSession": {"shard": 1},
    "KvService/CloseSession": {"shard": 1, "session": 1},
    "KvService/Batch": {"operations": [{"get": {"key": LARGE}}]},
    "KvService/Pipeline": {"operations": [{"get": {"key": LARGE}}]},
    "KvService/Watch": {"create": {"key": b"k"}},
    "KvService/Cache": {"hello": {"token": bytes(16)}},
    "KvService/ShardMap": {},
    "AdminService/GetCluster": {},
    "AdminService/ListEvents": {},
    "AdminService/GetLoad": {},
    "AdminService/ExamineNode": {"metrics": True},
    "AdminService/Init": {"peer_addresses": ["127.0.0.1:1"]},
    "AdminService/JoinNode": {"peer_address": "no port"},
    "AdminService/ReplaceNode": {"nodes": [1], "dry_run": True},
    "AdminService/RemoveNode": {"node": 1, "dry_run": True},
    "AdminService/SplitShard": {"shard": 1, "dry_run": True},
    "AdminService/ChangeReplicas": {"shard": 1, "action": "REPLICA_ACTION_ADD", "node": 1, "dry_run": True},
    "AdminService/ChangeNodes": {"action": "NODE_ACTION_DRAIN", "nodes": [1], "dry_run": True},
    "AdminService/ListJobs": {"ended": True},
    "AdminService/GetJob": {"name": "1", "steps": True},
    "AdminService/CancelJob": {"id": 1, "dry_run": True},
    "AdminService/TransferLeader": {"shard": 1},
    "AdminService/RecordRollingRestart": {},
    "AdminService/RaiseFeatureLevel": {"dry_run": True},
    "AdminService/ChangeSetting": {"name": "read-leases", "value": "off"},
    "AdminService/LocateKey": {"key": b"k"},
    "AdminService/CreateNamespace": {"name": "costs"},
    "AdminService/ChangeNamespace": {"name": "costs", "settings": {"keys_max": 10}},
    "AdminService/DropNamespace": {"name": "absent"},
    "AdminService/ReplaceNamespace": {"name": "absent", "replacement": "new", "old_name": "old"},
    "AdminService/RunRedisCommands": {
        "commands": [
            {"arguments": [b"SADD", b"set%d" % key, *[b"%d" % each for each in range(95)]]} for key in range(512)
        ]
    },
    "AdminService/ListChangedKeys": {"namespaces": ["default"]},
    "AdminService/ListNamespaces": {},
    "AdminService/CopyShard": _COPY,
    "AdminService/ReadCopy": _COPY,
    "AdminService/ReleaseCopy": _COPY,
    "AdminService/CopyAuthTable": {},
    "AdminService/ReportBackup": {"age_ms": 2**64 - 1},
    "AdminService/BeginRestore": {"backup": 1},
    "AdminService/LoadRecords": {
        "namespace_number": 16,
        "keys": [b"%d" % key for key in range(BATCH_RECORDS_MAX)],
        "records": [RECORD_HEAD.pack(1, 0, 1, 1, 1) + bytes(8)] * BATCH_RECORDS_MAX,
    },
    "AdminService/FinishRestore": {"backup": 1},
    "AdminService/ReportRestoreProgress": {"backup": 1, "percent": 2**32 - 1},
    "AuthService/WhoAmI": {},
    "AuthService/GetAuthStatus": {},
    "AuthService/EnableAuth": {},
    "AuthService/DisableAuth": {},
    "AuthService/AddUser": {"name": "costs", "roles": ["readonly"]},
    "AuthService/ChangeUser": {"name": "costs", "grant_roles": ["monitor"]},
    "AuthService/ChangePassword": {"user": "costs", "action": "PASSWORD_ACTION_REMOVE_OLD"},
    "AuthService/DeleteUser": {"name": "absent"},
    "AuthService/DeleteLibraries": {"user": "costs", "names": ["absent"]},
    "AuthService/ListUsers": {},
    "AuthService/CreateRole": {"name": "costs", "rights": _GRANTS},
    "AuthService/ChangeRole": {"name": "costs", "revoke": _GRANTS},
    "AuthService/DeleteRole": {"name": "absent"},
    "AuthService/ListRoles": {},
    "AuthService/CreateToken": {"user": "costs", "secret": b"rct_" + b"0" * 12 + b"_" + b"0" * 64},
    "AuthService/RevokeToken": {"id": "1" * 12},
    "AuthService/ListTokens": {},
    "Health/Check": {},
    "Health/List": {},
    "Health/Watch": {},
    "ServerReflection/ServerReflectionInfo": {"file_containing_symbol": "raftcache.v1.KvService"},
}
"""A request of each RPC, as costly as a small request of it can be. Some are refused, because a cluster of one node has no use for them."""


def loads_of(caller: Caller, method: str) -> Iterator[Load]:
    """Yields all loads of an RPC. What a load needs is written before it is yielded, so each must be sent before the next is asked for."""
    example = encoded(method, **EXAMPLES[method])
    yield caller.load("many at once", method, [example] * caller.sizes.calls, expected="")
    # The small sizes pass the limits on the fields and bytes of a request, and so reach what lies behind them.
    sizes = (
        admin_service.REQUEST_BYTES_MAX - 1024 if method.startswith(("Admin", "Auth")) else 2 * FIELDS_MAX - 1024,
        caller.sizes.message_bytes,
    )

    def send_largest() -> Counter[str]:
        fields = (
            field
            for size in sizes
            for field in _largest_fields(METHODS[method].input_type, size, depth=caller.sizes.depth)
        )
        return sum([caller.at_once(method, [example + field]) for field in fields], Counter())

    if next(_largest_fields(METHODS[method].input_type, 1, depth=2), None):
        yield Load(f"{method}: each field at its largest", send_largest, expected="")
    if any(field.is_repeated for field in METHODS[method].input_type.fields if field.name in EXAMPLES[method]):
        # Messages one behind the other are one message, with the elements of all their repeated fields.
        longest = example * (caller.sizes.message_bytes // len(example))
        yield caller.load("the example's elements again and again", method, [longest], expected="")
    if method in SPECIAL:
        yield from SPECIAL[method](caller)


def _largest_fields(message: Any, size: int, *, depth: int) -> Iterator[bytes]:
    """Yields each field of a message type, encoded in about `size` bytes. A number has its largest value instead."""
    for field in message.fields:
        if field.message_type is not None:
            if field.is_repeated:
                yield _delimited(field, b"") * (size // len(_delimited(field, b"")))
            for inner in _largest_fields(field.message_type, size, depth=depth - 1) if depth else ():
                yield _delimited(field, inner)
        elif field.type in (FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_STRING):
            yield _delimited(field, b"a" * size)
            if field.is_repeated:
                yield _delimited(field, b"a") * (size // 3)
        elif field.is_repeated:
            yield _delimited(field, b"\1" * size)
        elif field.type != FieldDescriptor.TYPE_BOOL and size < 1 << 16:
            yield _varint(field.number << 3) + _varint((1 << 64) - 1)


def _delimited(field: FieldDescriptor, content: bytes) -> bytes:
    return _varint(field.number << 3 | 2) + _varint(len(content)) + content


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _varint(number >> 7)


# --- Loads that depend on the stored data, or combine operations ------------------------------------------------------


def _put(caller: Caller) -> Iterator[Load]:
    method, calls = "KvService/Put", caller.sizes.calls
    largest = encoded(method, key=b"k", value=bytes(LIMITS.value_bytes_max))
    yield caller.load("largest values", method, [largest] * (calls // 10))
    yield caller.load("largest values, compressed", method, [largest] * (calls // 2), gzip=True)
    conditions = [{"comparison": "COMPARISON_NOT_EQUAL", "value": b""}] * LIMITS.transaction_operations_max
    yield caller.repeated(
        "most conditions on a large value", method, key=LARGE, conditions=[*conditions[1:], {"exists": False}]
    )


def _scan(caller: Caller) -> Iterator[Load]:
    for name, fields in (
        ("full pages of small keys", {"lo": b"small", "hi": b"smalm"}),
        ("full pages of large values", {"lo": b"{large}", "bytes_max": 1 << 40}),
        ("keys of large values", {"lo": b"{large}", "keys_only": True}),
        ("count of large values", {"lo": b"{large}", "count_only": True}),
    ):
        yield caller.load(name, "KvService/Scan", [encoded("KvService/Scan", **fields)] * (caller.sizes.calls // 10))


def _delete_range(caller: Caller) -> Iterator[Load]:
    method = "KvService/DeleteRange"
    caller.call("KvService/Batch", operations=[{"put": {"key": b"{gone}%d" % number}} for number in range(1_000)])
    token = caller.call(method, lo=b"{gone}", hi=b"{gone~").next_token
    yield caller.repeated("one step again and again", method, lo=b"{gone}", hi=b"{gone~", token=token)


def _transaction(caller: Caller) -> Iterator[Load]:
    method, most = "KvService/Transaction", LIMITS.transaction_operations_max
    appends = [{"append": {"key": key, "value": b"x"}} for key in caller.large_keys]
    for name, then, expected in (
        ("reads of one large value", [{"get": {"key": LARGE}}] * TRANSACTION_KEYS, "OK"),
        ("too many reads of one large value", [{"get": {"key": LARGE}}] * most, "INVALID_ARGUMENT"),
        ("reads of many large values", [{"get": {"key": key}} for key in caller.large_keys[:TRANSACTION_KEYS]], "OK"),
        ("appends to many large values", appends[: TRANSACTION_KEYS // 2], "OK"),
        ("appends to too many large values", appends[:most], "INVALID_ARGUMENT"),
    ):
        yield caller.load(name, method, [encoded(method, then=then)], expected)


def _lease_of_large_values(caller: Caller, keys: int) -> int:
    lease: int = caller.call("KvService/GrantLease", key=b"{leased}", ttl_ms=600_000).lease
    for number in range(keys):
        caller.call("KvService/Put", key=b"{leased}%d" % number, value=LARGE_VALUE, lease=lease, ttl_ms=600_000)
    return lease


def _revoke_lease(caller: Caller) -> Iterator[Load]:
    lease = _lease_of_large_values(caller, caller.sizes.large_keys)
    yield caller.load("a lease of large values", "KvService/GetLease", [encoded("KvService/GetLease", lease=lease)] * 3)
    yield caller.repeated("a lease of large values", "KvService/RevokeLease", lease=lease)


def _batches(method: str, caller: Caller) -> Iterator[Load]:
    sizes, most = caller.sizes, LIMITS.transaction_operations_max
    for name, operations in (
        ("appends to one large value", [{"append": {"key": LARGE, "value": b"x"}}] * sizes.calls),
        ("reads of one large value", [{"get": {"key": LARGE}}] * sizes.calls),
        ("refused swaps of one large value", [{"compare_and_swap": {"key": LARGE}}] * sizes.calls),
        (
            "transactions that read a large value often",
            [{"transaction": {"then": [{"get": {"key": LARGE}}] * TRANSACTION_KEYS}}] * sizes.calls,
        ),
    ):
        yield caller.load(name, method, [encoded(method, operations=operations)])
    gets = [{"get": {"key": b"k"}}] * most
    longest = {"transaction": {"conditions": [{"key": b"k", "exists": True}] * most, "then": gets, "otherwise": gets}}
    count = min(LIMITS.batch_operations_max, sizes.message_bytes // len(encoded(method, operations=[longest])))
    yield caller.load("longest transactions", method, [encoded(method, operations=[longest] * count)])
    tiny = encoded(method, operations=[{"put": {"key": b"k"}}])
    flood = [tiny * (sizes.message_bytes // len(tiny))] * (sizes.calls // 10)
    yield caller.load("too many tiny puts, compressed", method, flood, expected="", gzip=True)
    full = encoded(
        method, operations=[{"increment": {"key": b"n%d" % number}} for number in range(LIMITS.batch_operations_max)]
    )
    yield caller.load("full batches", method, [full] * (sizes.calls // 20))
    overwrites = [{"put": {"key": key, "value": b"v"}} for key in caller.large_keys]
    yield caller.load("small puts over large values", method, [encoded(method, operations=overwrites)])
    for key in caller.large_keys:
        caller.call("KvService/Put", key=key, value=LARGE_VALUE)


def _watch(caller: Caller) -> Iterator[Load]:
    method, sizes = "KvService/Watch", caller.sizes

    def watch(streams: int, watchers: int, writes: list[dict[str, Any]]) -> Counter[str]:
        """Creates watchers of all keys, makes the writes, and reads a response for each watcher or until its stream ends."""
        creates = [encoded(method, watch_id=number, create={"previous": True}) for number in range(watchers)]
        calls = [caller.stream(method, creates) for _ in range(streams)]
        for call in calls:
            for _ in range(watchers):
                assert watch_pb2.WatchResponse.FromString(next(call)).created
        caller.call("KvService/Batch", operations=writes)
        return sum([read(call, watchers) for call in calls], Counter())

    puts = [{"put": {"key": b"small%d" % number, "value": b"v"}} for number in range(LIMITS.batch_operations_max)]
    appends = [{"append": {"key": LARGE, "value": b"x"}}] * 10
    yield Load(f"{method}: most watchers on one stream", partial(watch, 1, sizes.watchers, puts[:1]))
    yield Load(f"{method}: many watchers of many events", partial(watch, 10, sizes.calls // 10, puts))
    yield Load(f"{method}: many streams of large events", partial(watch, sizes.calls // 5, 1, appends), expected="")

    def watch_revoke(lease: int) -> Counter[str]:
        call = caller.stream(method, [encoded(method, create={"previous": True})])
        assert watch_pb2.WatchResponse.FromString(next(call)).created
        caller.call("KvService/RevokeLease", lease=lease)
        return read(call, leased // 2)

    # The largest revision whose previous values a node keeps. Two events go into each fragment.
    leased = min(sizes.large_keys, DATA_BYTES_MAX // LIMITS.value_bytes_max - 12)
    yield Load(f"{method}: the largest revision", partial(watch_revoke, _lease_of_large_values(caller, leased)))


def _cache(caller: Caller) -> Iterator[Load]:
    method, keys = "KvService/Cache", [b"{cached}%0440d" % number for number in range(512)]

    def fetch_and_write(streams: int, fetched: list[bytes]) -> Counter[str]:
        """Fetches the keys on each stream, acknowledges nothing, and writes `keys` when each has had a response."""
        done, shard = threading.Event(), caller.call("KvService/TimeToLive", key=fetched[0]).header.shard

        def requests() -> Iterator[bytes]:
            yield encoded(method, hello={"token": os.urandom(16)})
            yield encoded(method, delegation=1, shard=shard, fetch=fetched)
            done.wait(TIMEOUT_SECONDS)

        calls = [caller.stream(method, requests()) for _ in range(streams)]
        notices = Counter(cache_pb2.CacheResponse.FromString(next(call)).WhichOneof("notice") for call in calls)
        caller.call("KvService/Batch", operations=[{"put": {"key": key, "value": b"v"}} for key in keys])
        done.set()
        for call in calls:
            call.cancel()
        return notices

    streams = caller.sizes.calls // 5
    yield Load(f"{method}: a write of many copies", partial(fetch_and_write, streams, keys), expected="copy")
    yield Load(f"{method}: large values", partial(fetch_and_write, streams, caller.large_keys[:512]), expected="copy")


def _of_this_node(method: str, fields: Callable[[int], dict[str, Any]], caller: Caller) -> Iterator[Load]:
    node = caller.call("AdminService/GetCluster").nodes[0].node
    yield caller.repeated("many for this node", method, **fields(node))


SPECIAL: dict[str, Callable[[Caller], Iterator[Load]]] = {
    "KvService/Put": _put,
    "KvService/Scan": _scan,
    "KvService/DeleteRange": _delete_range,
    "KvService/Transaction": _transaction,
    "KvService/RevokeLease": _revoke_lease,
    "KvService/Batch": partial(_batches, "KvService/Batch"),
    "KvService/Pipeline": partial(_batches, "KvService/Pipeline"),
    "KvService/Watch": _watch,
    "KvService/Cache": _cache,
    "AdminService/ExamineNode": partial(
        _of_this_node, "AdminService/ExamineNode", lambda node: {"node": node, "metrics": True}
    ),
}


def replay(caller: Caller) -> Load:
    """Writes small log entries that are costly to apply, and returns the load that kills the node and lets it replay them."""
    for _ in range(caller.sizes.calls // 25):
        caller.call("KvService/Batch", operations=[{"append": {"key": LARGE, "value": b"x"}}] * 25)

    def restart() -> Counter[str]:
        caller.node.kill()
        caller.node.start()
        caller.call("KvService/TimeToLive", key=LARGE)
        return Counter(["OK"])

    return Load("replay of appends to a large value, after kill -9", restart)


# --- The admin port ---------------------------------------------------------------------------------------------------

ADMIN_PATHS = (
    "/",
    "/api/v1/clients",
    "/api/v1/cluster",
    "/api/v1/events",
    "/api/v1/load",
    "/api/v1/jobs",
    "/api/v1/key",
    "/api/v1/keys",
    "/api/v1/login",
    "/api/v1/logout",
    "/api/v1/namespaces",
    "/api/v1/session",
    "/console.css",
    "/console.js",
    "/elements.js",
    "/icon.svg",
    "/keys.js",
    "/livez",
    "/metrics",
    "/readyz",
    "/version",
    "/views.js",
)


def admin_loads(caller: Caller, path: str) -> Iterator[Load]:
    """Yields pipelined requests for a path of the admin port: tiny ones on one connection, and the largest on all connections."""

    def send(head: bytes, count: int) -> Counter[str]:
        with socket.create_connection(("127.0.0.1", caller.node.admin_port), timeout=TIMEOUT_SECONDS) as connection:
            # The answers to so many requests fit into the socket's buffers, so nothing needs to be read meanwhile.
            connection.sendall(head * count)
            connection.shutdown(socket.SHUT_WR)
            with connection.makefile("rb") as answers:
                statuses = [line.split()[1].decode() for line in answers if line.startswith(b"HTTP/1.1 ")]
        return Counter("OK" if status in ("200", "204") else status for status in statuses)

    def send_on_all(head: bytes) -> Counter[str]:
        with ThreadPoolExecutor(CONNECTIONS_MAX) as threads:
            return sum(
                threads.map(send, [head] * CONNECTIONS_MAX, [1 + caller.sizes.calls // 250] * CONNECTIONS_MAX),
                Counter(),
            )

    if path in ("/api/v1/key", "/api/v1/keys"):
        # The largest value, with every byte that must be escaped.
        caller.call("KvService/Put", key=b"browsed", value=bytes(range(256)) * (len(LARGE_VALUE) // 256))
        path += f"?{'id' if path.endswith('key') else 'prefix'}={b'browsed'.hex()}"
    method = "POST" if path.endswith(("/login", "/logout")) else "HEAD"
    token = (caller.node.data / "admin.token").read_text().strip()
    start = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nX-Requested-With: test\r\nAuthorization: Bearer {token}\r\n".encode()
    yield Load(f"{method} {path}: pipelined", partial(send, start + b"\r\n", caller.sizes.calls))
    # aiohttp takes 128 headers. Cookies fill the rest.
    headers = b"a:\r\n" * 120 + b"Cookie: " + b"a=; " * ((HEAD_BYTES_MAX - len(start) - 500) // 4) + b"\r\n"
    yield Load(f"{method} {path}: most headers, on all connections", partial(send_on_all, start + headers + b"\r\n"))
