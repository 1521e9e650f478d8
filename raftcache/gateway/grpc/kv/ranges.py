"""The `DeleteRange` and `RandomKey` methods, which query shards in several rounds.

Each is a generator: it yields the operation for each shard, is sent their replies, and returns the serialised response.
`FanoutCall` runs it.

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
from random import Random
from struct import Struct
from typing import Final

from raftcache.errors import InvalidRequest, RaftCacheError, WrongShard
from raftcache.gateway.fanout import (
    OutdatedMap,
    Rounds,
    are_ascending,
    draw_key_within,
    follow_split,
    owned_slots,
    page_of,
    require_same_namespace,
    shards_in,
    shards_of_namespace,
)
from raftcache.gateway.gateway import Gateway, failure_of
from raftcache.gateway.grpc.server.handlers import ErrorStatus, GrpcCall
from raftcache.gateway.grpc.server.parsing import parse
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.gateway.routes import SlotRange
from raftcache.ids import Revision, ShardId
from raftcache.shard.request import Reply, Request
from raftcache.statemachine.model.long_keys import FOLDED_KEY_BYTES
from raftcache.statemachine.model.slots import SHARD_WIDE, SLOT_COUNT
from raftcache.statemachine.operations import (
    DeleteMany,
    IncrementResult,
    Operation,
    Scan,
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


def delete_range(gateway: Gateway, call: GrpcCall) -> Rounds:
    """Runs one call of `DeleteRange`, which a client repeats until a key range is deleted from all shards. It is a
    generator that yields operations per shard, is sent their replies, and returns the serialised response.

    The first call records each shard's revision, so that keys created later are spared. Each later call deletes the
    next keys of one shard.

    Raises: `InvalidRequest`, `PermissionDenied`, `Unavailable`, `OutdatedMap`.
    """
    request, limits = parse(kv_pb2.DeleteRangeRequest.FromString, call.message), gateway.kv_limits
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
        replies = yield dict.fromkeys(slots, replace(scan, limit=1, count_only=True))
        looks = {slots[shard]: page_of(reply) for shard, reply in replies.items()}
        left = sorted((owned, look.revision) for owned, look in looks.items() if look.count or look.more)
        return _encode_step(0, left, b"", namespace=namespace)

    left, start_key = _decode_token(request.token, namespace)
    first_slots, as_of = left[0]
    # If the shard was split since the last step, its first child continues. The others begin at the start of the range.
    shards = shards_in(gateway, first_slots)
    shard, left[:1] = shards[0], [(owned_slots(gateway, each), as_of) for each in shards]
    replies = yield {shard: replace(scan, start=start_key)}
    page, deleted = page_of(replies[shard]), 0
    keys = [entry.key for entry in page.entries if entry.create_revision <= as_of]
    if keys:
        replies = yield {shard: DeleteMany(keys, as_of, scan.namespace)}
        result = replies[shard].result
        assert isinstance(result, IncrementResult), f"a DeleteMany has the result {result}"
        deleted = result.value
    return _encode_step(deleted, left if page.more else left[1:], page.next_key, namespace=namespace)


def random_key(gateway: Gateway, call: GrpcCall) -> Rounds:
    """Runs one `RandomKey` call, as a generator for `FanoutCall`. Its response has a random key of the namespace that
    the client may read, if there is one.

    Raises: `InvalidRequest`, `PermissionDenied`, `Unavailable`.
    """
    request = parse(kv_pb2.RandomKeyRequest.FromString, call.message)
    random = Random(gateway.clock.monotonic_ns())
    namespace = gateway.namespace_for(call.peer, call.method, request.namespace)
    readable = gateway.readable_keys(call.peer, call.method, namespace, b"", None)
    key = yield from draw_key_within(shards_of_namespace(gateway, namespace), namespace, readable, random)
    return (kv_pb2.RandomKeyResponse(key=key) if key else kv_pb2.RandomKeyResponse()).SerializeToString()


class FanoutCall:
    """Drives a gRPC call that queries shards in several rounds. It submits the operations that a generator yields
    and sends back the replies, until the generator returns the response or a shard fails. If a shard has been split, it
    begins again with a new generator from `method`.
    """

    def __init__(
        self,
        gateway: Gateway,
        call: GrpcCall,
        method: Callable[[Gateway, GrpcCall], Rounds],
        deadline_ns: int,
        respond: Callable[[GrpcCall, bytes | ErrorStatus], None],
    ) -> None:
        self._gateway = gateway
        self._call = call
        self._method = method
        self._rounds = method(gateway, call)
        self._deadline_ns = deadline_ns
        self._namespaces_epoch = gateway.routes.namespaces_epoch()
        self._respond = respond
        self._request_count = 0
        self._replies: dict[ShardId, Reply] = {}

    def start(self) -> None:
        """Submits the first round of operations. Raises: the `RaftCacheError` with which the generator refuses the
        call.
        """
        try:
            operations = next(self._rounds)
        except OutdatedMap as outdated:
            follow_split(self._gateway, outdated.shard, self._deadline_ns, self._restart)
        else:
            self._submit_round(operations)

    def _restart(self, error: RaftCacheError | None) -> None:
        """Starts the call again after it has waited for this node's shard map to show a split. If waiting has failed
        with `error`, or the call cannot start, the client gets an error response.
        """
        if error is None:
            self._rounds = self._method(self._gateway, self._call)
            try:
                self.start()
            except RaftCacheError as refusal:
                error = refusal
        if error is not None:
            self._respond(self._call, error_status_of(error))

    def deliver(self, replies: list[Reply]) -> None:
        """Collects the shards' replies. Once all of a round have arrived, it starts the next round or responds."""
        self._replies.update({reply.token: reply for reply in replies})
        if len(self._replies) < self._request_count:
            return
        for shard, reply in self._replies.items():
            failure = failure_of(reply)
            if isinstance(failure, WrongShard):
                follow_split(self._gateway, shard, self._deadline_ns, self._restart)
                return
            if failure is not None:
                self._respond(self._call, error_status_of(failure, reply.shard))
                return
        try:
            operations = self._rounds.send(self._replies)
        except StopIteration as end:
            self._respond(self._call, end.value)
        else:
            self._submit_round(operations)

    def _submit_round(self, operations: dict[ShardId, Operation]) -> None:
        """Sends each shard its operation of the call's next round, and forgets the replies of the previous round. The
        new replies arrive in `deliver`.
        """
        self._request_count, self._replies = len(operations), {}
        traceparent = self._gateway.traceparent(self._call.peer)
        requests = [
            Request(
                shard,
                each,
                SHARD_WIDE,
                self._deadline_ns,
                shard,
                namespaces_epoch=self._namespaces_epoch,
                traceparent=traceparent,
            )
            for shard, each in operations.items()
        ]
        self._gateway.node.submit(requests, self)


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
