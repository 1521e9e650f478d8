"""The `DeleteRange` and `RandomKey` methods, which query shards in several rounds.

A range delete is a series of calls, linked by a token. The first records the revision of each shard. Each later one
lists the next keys of one shard, and deletes those that existed at that revision. So a step may be repeated, on any
node and however late: it never removes a key that was created after the first call.

One log entry for a whole range would stall every replica for a time that grows with the range. And since the caller
holds the position, a failover has nothing to recover.

A range delete needs the rights to write and to read its whole range: its token holds key names, and even its first call,
which deletes nothing, tells whether a range is empty.

The token names each shard by its slots. The recorded revision holds for the children of a split too, because they
continue from their parent's last one. A call that meets a split begins again: its only write is its last round.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from struct import Struct
from typing import Final

from raftcache.errors import InvalidRequest, RaftCacheError, WrongShard
from raftcache.gateway.fanout import (
    Fanout,
    Rounds,
    are_ascending,
    draw_key_within,
    follow_split,
    owned_slots,
    require_same_namespace,
    result_as,
    shards_in,
    shards_of_namespace,
)
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.server.handlers import ErrorStatus, GrpcCall
from raftcache.gateway.grpc.server.parsing import parse
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.gateway.routes import SlotRange
from raftcache.ids import Revision, ShardId
from raftcache.statemachine.model.long_keys import FOLDED_KEY_BYTES
from raftcache.statemachine.model.slots import SLOT_COUNT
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

_TOKEN_HEAD = Struct(">BHI")
"""The start of a `DeleteRange` token: its version, the number of unfinished shards, and the namespace. The shards
follow, and then the next key of the first.
"""
_TOKEN_SHARD = Struct(">HHQ")
"""One unfinished shard in a `DeleteRange` token: its first slot, the end of its slots, and its revision when the range delete began."""
_TOKEN_VERSION: Final = 3


def delete_range(gateway: Gateway, call: GrpcCall) -> Rounds[bytes]:
    """Runs one call of `DeleteRange`, which a client repeats until a key range is deleted from all shards.

    The first call records each shard's revision, so that keys created later are spared. Each later call deletes the
    next keys of one shard.

    Raises: `InvalidRequest`, `PermissionDenied`, `Unavailable`, `OutdatedMap`.
    """
    request, limits = parse(kv_pb2.DeleteRangeRequest.FromString, call.message), gateway.limits
    if not request.lo and not request.hi:
        raise InvalidRequest(
            "the range has neither start nor end; to delete every key, start at one zero byte", metadata={"field": "lo"}
        )
    keys_max = min(request.limit or STEP_KEYS_MAX, STEP_KEYS_MAX, limits.scan_entries_max)
    bytes_max = min(STEP_BYTES_MAX, limits.scan_bytes_max)
    namespace = gateway.namespace_for(call.peer, call.method, request.namespace)
    scan = Scan(request.lo, request.hi or None, keys_max, bytes_max, namespace=namespace)
    scan.check(limits)
    name = gateway.namespace_name(namespace)
    gateway.authorizer.require_range(call.peer.login, call.method, name, scan.lo, scan.hi, reads=True, writes=True)

    if not request.token:
        slots = {shard: owned_slots(gateway, shard) for shard in shards_of_namespace(gateway, namespace)}
        replies = yield [(shard, replace(scan, limit=1, count_only=True)) for shard in slots]
        looks = {slots[shard]: result_as(ScanResult, reply) for shard, reply in zip(slots, replies, strict=True)}
        left = sorted((owned, look.revision) for owned, look in looks.items() if look.count or look.more)
        return _encode_step(0, left, b"", namespace=namespace)

    left, start_key = _decode_token(request.token, namespace)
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
    return _encode_step(deleted, left if page.more else left[1:], page.next_key, namespace=namespace)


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
    """The `FanoutPolicy` of a gRPC call: it begins again once this node's shard map shows the split that it has met.
    Any other error goes to the client, which has retries of its own.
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
            self._respond(error_status_of(error, shard))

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
    """Returns the serialised response to one step of a range delete, which has removed `deleted` keys. If `shards` are
    left, its continuation token lists their slots and revisions, and `start_key`, the key at which the first of them continues.
    """
    response = kv_pb2.DeleteRangeResponse(deleted=deleted, shards_left=len(shards))
    if shards:
        listed = [_TOKEN_SHARD.pack(*slots, revision) for slots, revision in shards]
        response.next_token = b"".join([_TOKEN_HEAD.pack(_TOKEN_VERSION, len(shards), namespace), *listed, start_key])
    return response.SerializeToString()


def _decode_token(token: bytes, namespace: int) -> tuple[list[tuple[SlotRange, Revision]], bytes]:
    """Parses the continuation token that a client passes from one `DeleteRange` call to the next. Returns the
    slots of the unfinished shards, each with its revision when the delete began, and the key at which the first continues.

    Raises: `InvalidRequest` if it is malformed; `NamespaceNotFound` if it is not of `namespace`.
    """
    if len(token) >= _TOKEN_HEAD.size:
        version, count, issued_for = _TOKEN_HEAD.unpack_from(token)
        end = _TOKEN_HEAD.size + count * _TOKEN_SHARD.size
        if version == _TOKEN_VERSION and 0 < count <= SLOT_COUNT and end <= len(token) <= end + FOLDED_KEY_BYTES:
            items = _TOKEN_SHARD.iter_unpack(token[_TOKEN_HEAD.size : end])
            shards = [((lo, hi), revision) for lo, hi, revision in items]
            if are_ascending([slots for slots, _ in shards]):
                require_same_namespace(of_token=issued_for, current=namespace)
                return shards, token[end:]
    raise InvalidRequest("DeleteRange did not issue this token: start again without one", metadata={"field": "token"})
