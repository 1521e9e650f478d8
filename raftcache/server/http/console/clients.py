"""The console's document of the connected clients and of the latest slow requests, over gRPC and the Redis protocol.

A node builds its report only when it is asked. Of a request it reports the first key, and never a value or any other
argument. Keys and the names that clients give themselves are private: `without_private` removes them for other users.
"""

from collections import Counter
from collections.abc import Callable
from itertools import islice

from msgspec import Struct, structs

from raftcache.auth.authorizer import NODE_ADMIN_NAME
from raftcache.clock import NS_PER_MS
from raftcache.gateway.grpc.server.http2_connection import GrpcConnection
from raftcache.gateway.listener import ServedConnection
from raftcache.gateway.redis.connection import RedisConnection
from raftcache.gateway.redis.server import RedisServer
from raftcache.model.ids import NO_USER, NODE_ADMIN
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import Node
from raftcache.redis.protocol.replies import CommandError
from raftcache.server.http.console.cluster import Document
from raftcache.server.http.console.text import printable
from raftcache.shard.rpc.declaration import Rpc

ROWS_MAX = 50
"""The most groups of clients, and the most slow requests, in a node's report and in the console."""
NAME_BYTES_MAX = 64
"""The most bytes that the console shows of the name that a Redis client has given itself."""


class ClientGroup(Struct, frozen=True):
    """The fields by which the console groups connections into rows."""

    host: str
    protocol: str
    user_id: int
    name: bytes


class SlowRequest(Struct):
    """A slow gRPC call or Redis command, as a node reports it to the console. `key` is empty if it is not known."""

    time_ms: int
    took_ms: float
    method: str
    key: bytes
    user_id: int
    address: str


class NodeClients(Struct):
    """One node's report of its clients to the console."""

    groups: list[tuple[ClientGroup, int]]
    """The largest groups of similar connections, each with its size."""
    slow: list[SlowRequest]
    users: dict[int, str]
    """The names of the users that the report mentions, by id."""


CONSOLE_CLIENTS = Rpc(122, None, NodeClients, timeout_ms=1500)
"""The RPC that returns the receiver's clients and slow requests for the web console."""


def report_clients(redis: RedisServer) -> NodeClients:
    """Returns the connections and the slow requests of the node that `redis` belongs to. Those of gRPC are included,
    because both servers share one `ClientLimiter`.
    """
    limiter = redis.env.limiter
    groups = Counter(_group_of(each) for port in limiter.listeners for each in port.connections).most_common(ROWS_MAX)
    slow = [
        SlowRequest(call.time_ms, call.took_ns / NS_PER_MS, call.method, call.key, call.user_id, call.address)
        for call in islice(limiter.slow_calls.entries, ROWS_MAX)
    ]
    for each in islice(redis.env.slow_log.entries, ROWS_MAX):
        key = _first_key(redis, each.arguments)
        slow.append(SlowRequest(each.time_ms, each.took_us / 1000, each.method, key, each.user_id, each.address))
    mentioned = {group.user_id for group, _ in groups} | {request.user_id for request in slow}
    users: dict[int, str] = {NODE_ADMIN: NODE_ADMIN_NAME}
    users |= {user.id: name for name, user in redis.env.gateway.authorizer.table.users.items() if user.id in mentioned}
    return NodeClients(groups, slow, users)


def _group_of(connection: ServedConnection) -> ClientGroup:
    """Returns the client's host, the protocol, the user and the name of an open connection."""
    assert isinstance(connection, GrpcConnection | RedisConnection), connection
    host, login = connection.address.rpartition(":")[0], connection.login
    user_id = NO_USER if login is None or login.permissions is None else login.permissions.user_id
    if isinstance(connection, GrpcConnection):
        return ClientGroup(host, "grpc", user_id, b"")
    name = connection.client.info.name or connection.client.info.library.get(b"lib-name", b"")
    return ClientGroup(host, "redis", user_id, name[:NAME_BYTES_MAX])


def _first_key(redis: RedisServer, arguments: list[bytes]) -> bytes:
    """Returns the first key of a Redis command in the slow log, or b"" if its shortened `arguments` show none."""
    try:
        return next(iter(redis.table.find(arguments).keys(arguments)), b"")
    except CommandError:
        return b""


async def fetch_clients(node: Node) -> Document:
    """Returns the document of /api/v1/clients, from all nodes that respond.

    The caller must filter it with `without_private` before showing it. Until then, the requests' keys and the clients'
    names are bytes, which JSON cannot encode.

    Raises: `Unavailable` if the node belongs to no cluster.
    """
    metadata = node.require_engine().metadata
    reports = await PeerClient(node).call_all(metadata.nodes, CONSOLE_CLIENTS, None)
    groups = sum((Counter(dict(report.groups)) for report in reports.values()), Counter[ClientGroup]())
    users = {user_id: name for report in reports.values() for user_id, name in report.users.items()}
    slow = [(node_id, request) for node_id, report in reports.items() for request in report.slow]
    return {
        "silent_nodes": sorted(metadata.display_name(each) for each in metadata.nodes.keys() - reports.keys()),
        "clients": [
            structs.asdict(group) | {"user": users.get(group.user_id), "connections": count}
            for group, count in groups.most_common(ROWS_MAX)
        ],
        "slow_requests": [
            structs.asdict(request) | {"user": users.get(request.user_id), "node": str(node_id)}
            for node_id, request in sorted(slow, key=lambda each: -each[1].time_ms)[:ROWS_MAX]
        ],
    }


def without_private(document: Document, may_see: Callable[[int], bool]) -> Document:
    """Returns the document of /api/v1/clients as one viewer may see it. Each key and client name is converted to text
    if `may_see(user_id)` is true for its row, and is otherwise replaced by None.
    """

    def shown(row: Document, private: str) -> Document:
        public = {name: value for name, value in row.items() if name != "user_id"}
        return public | {private: printable(row[private]) if not row[private] or may_see(row["user_id"]) else None}

    return document | {
        "clients": [shown(each, "name") for each in document["clients"]],
        "slow_requests": [shown(each, "key") for each in document["slow_requests"]],
    }
