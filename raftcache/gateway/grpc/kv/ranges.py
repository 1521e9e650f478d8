"""The `DeleteRange` and `RandomKey` methods, which query shards in several rounds.

A range delete is a series of calls, linked by a token. The first records the revision of each shard. Each later one
lists the next keys of one shard, and deletes those that existed at that revision. So a step may be repeated, on any
node and however late: it never removes a key that was created after the first call.

One log entry for a whole range would stall every replica for a time that grows with the range. And since the caller
holds the position, a failover has nothing to recover.

A range delete needs the rights to write and to read its whole range: its token holds key names, and even its first call,
which deletes nothing, tells whether a range is empty. A delete of all keys counts as a flush.

The token names each shard by its slots. The recorded revision holds for the children of a split too, because they
continue from their parent's last one. A call that meets a split begins again: its only write is its last round.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

from raftcache.errors import InvalidRequest, RaftCacheError, WrongShard
from raftcache.formats.struct_format import MalformedBytes
from raftcache.gateway.fanout import (
    Fanout,
    Rounds,
    draw_key_within,
    follow_split,
    owned_slots,
    require_same_namespace,
    result_as,
    shards_in,
    shards_of_namespace,
)
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.kv.page_tokens import DELETE_RANGE_TOKEN, DeleteRangeToken, decode_delete_range_token
from raftcache.gateway.grpc.server.handlers import ErrorStatus, GrpcCall
from raftcache.gateway.grpc.server.parsing import parse
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.gateway.routes import SlotRange
from raftcache.model.ids import Revision, ShardId
from raftcache.statemachine.operations import (
    DeleteMany,
    DeleteManyResult,
    Scan,
    ScanResult,
)
from raftcache.v1 import kv_pb2

STEP_KEYS_MAX: Final = 256
STEP_BYTES_MAX: Final = 1 << 20
"""The most bytes that one step of a range delete removes, which bounds the work of one log entry. Values count, because
each replica verifies a record before it removes it.
"""


def delete_range(gateway: Gateway, call: GrpcCall) -> Rounds[bytes]:
    """Runs one `DeleteRange` call, which is one step of the delete. The response's token leads to the next step.

    Raises: `InvalidRequest`, `PermissionDenied`, `Unavailable`, `OutdatedMap`.
    """
    request = parse(kv_pb2.DeleteRangeRequest.FromString, call.message)
    scan = _scan_of_step(gateway, call, request)
    name = gateway.routes.namespace_name(scan.namespace)
    gateway.authorizer.require_range(call.peer.login, call.method, name, scan.lo, scan.hi, reads=True, writes=True)
    # No text begins with the byte 0xff, so clients also use that as the end of all keys.
    is_flush = scan.lo <= b"\0" and (scan.hi is None or scan.hi >= b"\xff")
    if is_flush:
        gateway.authorizer.require_flush(call.peer.login, call.method, name)
    if request.token:
        return (yield from _delete_next_keys(gateway, scan, request.token))

    slots = {shard: owned_slots(gateway, shard) for shard in shards_of_namespace(gateway, scan.namespace)}
    replies = yield [(shard, replace(scan, limit=1, count_only=True)) for shard in slots]
    looks = {slots[shard]: result_as(ScanResult, reply) for shard, reply in zip(slots, replies, strict=True)}
    left = sorted((owned, look.revision) for owned, look in looks.items() if look.count or look.more)
    if is_flush and left:
        now_ms, login = gateway.clock.wall_ms(), call.peer.login
        gateway.report_removal("namespace_flushed", login, command="DeleteRange", namespace=name, began_ms=now_ms)
    return _encode_step(0, left, b"", namespace=scan.namespace)


def _scan_of_step(gateway: Gateway, call: GrpcCall, request: kv_pb2.DeleteRangeRequest) -> Scan:
    """Returns the scan that lists as many keys of the range as one step may delete. Raises: `InvalidRequest`."""
    if not request.lo and not request.hi:
        raise InvalidRequest(
            "the range has neither start nor end; to delete every key, start at one zero byte", metadata={"field": "lo"}
        )
    keys_max = min(request.limit or STEP_KEYS_MAX, STEP_KEYS_MAX, gateway.limits.scan_entries_max)
    bytes_max = min(STEP_BYTES_MAX, gateway.limits.scan_bytes_max)
    namespace = gateway.namespace_for(call.peer, call.method, request.namespace)
    scan = Scan(request.lo, request.hi or None, keys_max, bytes_max, namespace=namespace)
    scan.check(gateway.limits)
    return scan


def _delete_next_keys(gateway: Gateway, scan: Scan, encoded_token: bytes) -> Rounds[bytes]:
    """Runs a later step of a range delete: it lists keys from the token's position on, and deletes the old ones."""
    try:
        token = decode_delete_range_token(encoded_token)
    except MalformedBytes:
        raise InvalidRequest(
            "DeleteRange did not issue this token: start again without one", metadata={"field": "token"}
        ) from None
    require_same_namespace(of_token=token.namespace, current=scan.namespace)
    left, start_key = token.shards, token.start_key
    first_slots, as_of = left[0]
    # If the shard was split since the last step, its first child continues. The others begin at the start of the range.
    shards = shards_in(gateway, first_slots)
    shard, left[:1] = shards[0], [(owned_slots(gateway, each), as_of) for each in shards]
    replies = yield [(shard, replace(scan, start=start_key))]
    page, deleted = result_as(ScanResult, replies[0]), 0
    keys = [entry.key for entry in page.entries if entry.create_revision <= as_of]
    if keys:
        replies = yield [(shard, DeleteMany(keys, as_of, scan.namespace))]
        deleted = result_as(DeleteManyResult, replies[0]).count
    return _encode_step(deleted, left if page.more else left[1:], page.next_key, namespace=scan.namespace)


def random_key(gateway: Gateway, call: GrpcCall) -> Rounds[bytes]:
    """Runs one `RandomKey` call. Its response has a random key of the namespace that the client may read, if there is one.

    Raises: `InvalidRequest`, `PermissionDenied`, `Unavailable`.
    """
    request = parse(kv_pb2.RandomKeyRequest.FromString, call.message)
    random = Random(gateway.clock.monotonic_ns())
    namespace = gateway.namespace_for(call.peer, call.method, request.namespace)
    readable = gateway.readable_keys(call.peer, call.method, namespace, b"", None)
    key = yield from draw_key_within(shards_of_namespace(gateway, namespace), namespace, readable, random)
    return (kv_pb2.RandomKeyResponse(key=key) if key else kv_pb2.RandomKeyResponse()).SerializeToString()


class RetryAfterSplit:
    """The `FanoutPolicy` of gRPC calls. If one of a call's shards has been split, the call restarts once this node's
    shard map shows the split. Any other error goes to the client, which has retries of its own.
    """

    def __init__(self, gateway: Gateway, deadline_ns: int, respond: Callable[[bytes | ErrorStatus], None]) -> None:
        self._gateway = gateway
        self._deadline_ns = deadline_ns
        self._respond = respond

    def next_deadline_ns(self) -> int:
        return self._deadline_ns

    def on_round_done(self, proceed: Callable[[], None]) -> None:
        proceed()

    def on_error(self, fanout: Fanout, error: RaftCacheError, shard: int) -> None:
        fanout.reset()
        if isinstance(error, WrongShard) and shard >= 0:
            follow_split(self._gateway, ShardId(shard), self._deadline_ns, partial(self._on_split_known, fanout))
        else:
            self._gateway.namespace_refresher.confirm(
                error, lambda checked: self._respond(error_status_of(checked, shard))
            )

    def _on_split_known(self, fanout: Fanout, error: RaftCacheError | None) -> None:
        """Begins the call again, unless the wait for the shard map has failed."""
        if error is None:
            fanout.attempt()
        else:
            self._respond(error_status_of(error))

    def on_result(self, result: object) -> None:
        assert isinstance(result, bytes), f"{type(result).__name__} is no serialised response"
        self._respond(result)


def _encode_step(deleted: int, shards: list[tuple[SlotRange, Revision]], start_key: bytes, *, namespace: int) -> bytes:
    """Returns the response to one step of a range delete, with a continuation token if `shards` are left."""
    response = kv_pb2.DeleteRangeResponse(deleted=deleted, shards_left=len(shards))
    if shards:
        response.next_token = DELETE_RANGE_TOKEN.encode(DeleteRangeToken(namespace, shards, start_key))
    return response.SerializeToString()
