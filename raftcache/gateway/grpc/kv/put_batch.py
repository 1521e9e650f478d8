"""The fast path of `Batch`: a batch of plain puts becomes one request per shard, whatever its size.

    Batch of plain puts ── PutMany ──► shard 1          any other batch ──► batches.BatchRunner
                        └─ PutMany ──► shard 2

Rules of this file:
- a plain put has a key and a value within the limits, and nothing else but a session stamp and a fixed TTL that all share. `try_put_batch` returns None for
  a batch with anything else in it, and the general path takes it;
- stamped puts take this path if their shard is led here and their sequence numbers are consecutive. Each keeps its own number. If
  they have no common result, each is sent again by itself; the session applies none of them twice;
- each put gets the answer that it would have got as a single request. A put whose slot has moved is sent again as such a
  request, and the node routes it.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftcache.errors import (
    InvalidRequest,
    NamespaceNotFound,
    NotLeader,
    OutcomeUnknown,
    QuotaExceeded,
    RaftCacheError,
    SessionWindow,
    Unavailable,
    WrongShard,
    error_from_reason,
)
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.kv.convert import PUT, failure_of
from raftcache.gateway.grpc.kv.fast_decode import PutColumns, fast_decode_put_batch, split_namespace
from raftcache.gateway.grpc.kv.fast_encode import encode_put_results
from raftcache.gateway.grpc.kv.sequencer import SlotSequencer
from raftcache.gateway.grpc.server.handlers import GrpcCall
from raftcache.gateway.grpc.server.status import fill_detail
from raftcache.ids import ShardId
from raftcache.shard.replica.batch_results import RETRY_PUTS_SINGLY
from raftcache.shard.request import Reply, Request
from raftcache.statemachine.model.limits import all_fit
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.operations import Failure, Put, PutMany, PutManyResult, WriteResult
from raftcache.v1 import kv_pb2


def try_put_batch(gateway: Gateway, call: GrpcCall, deadline_ns: int) -> PutBatch | None:
    """The call as a batch of plain puts, if it is one."""
    message, name = split_namespace(call.message)
    puts = fast_decode_put_batch(message, gateway.settings.batch_operations_max)
    if puts is None:
        return None
    keys, values = puts.keys, puts.values
    if not keys or not all_fit(keys, values, gateway.kv_limits):
        return None
    owners = gateway.routes.slot_owners()
    shards = [owners[slot_of(key)] for key in keys]
    if min(shards) < 0:
        return None
    try:
        namespace = gateway.routes.namespace(name)
        gateway.authorize(call.peer, PUT.method, PutMany(keys, values, namespace=namespace))
    except RaftCacheError:
        return None
    by_shard: dict[ShardId, Sequence[int]] = {}
    if shards.count(shards[0]) == len(shards):
        by_shard[shards[0]] = range(len(shards))
    else:
        indexes: dict[ShardId, list[int]] = {}
        for position, shard in enumerate(shards):
            indexes.setdefault(shard, []).append(position)
        by_shard.update(indexes)
    if puts.sessions and (
        len(keys) == 1 or not all(_can_share_stamp(gateway, puts, *each) for each in by_shard.items())
    ):
        return None
    return PutBatch(gateway, call, puts, by_shard, deadline_ns, namespace=namespace)


def _can_share_stamp(gateway: Gateway, puts: PutColumns, shard: ShardId, positions: Sequence[int]) -> bool:
    """Whether this node leads the shard, and its puts have consecutive sequence numbers of one session."""
    sessions, sequences, first_unacked = puts.sessions, puts.sequences, puts.first_unacked
    if len(positions) < len(sessions):
        sessions = [sessions[at] for at in positions]
        sequences = [sequences[at] for at in positions]
        first_unacked = [first_unacked[at] for at in positions]
    count, sequence, first = len(positions), sequences[0], first_unacked[0]
    return (
        gateway.routes.leader_hint(shard) is None
        and 0 < first <= sequence < 1 << 62
        and sequences == list(range(sequence, sequence + count))
        and sessions.count(sessions[0]) == first_unacked.count(first) == count
    )


class PutBatch:
    """One such batch in flight. Whoever submits its requests hands their replies to `on_reply`."""

    def __init__(
        self,
        gateway: Gateway,
        call: GrpcCall,
        puts: PutColumns,
        by_shard: dict[ShardId, Sequence[int]],
        deadline_ns: int,
        *,
        namespace: int,
    ) -> None:
        self.call = call
        self._traceparent = gateway.traceparent(call.peer)
        self._namespace = namespace
        self._gateway = gateway
        self._puts = puts
        self._by_shard = by_shard
        """Positions of the puts of each shard."""
        self._deadline_ns = deadline_ns
        self._results: list[bytes] = [b""] * len(puts.keys)
        """By position: its field of the `BatchResponse`."""
        self._remaining = len(puts.keys)
        self._maybe_applied: set[int] = set()
        """Positions that are sent again, and may have been applied the first time."""

    def requests(self) -> list[Request]:
        """What the node is to be asked for first."""
        keys, values, ttl_ms = self._puts.keys, self._puts.values, self._puts.ttl_ms
        if len(self._by_shard) == 1:
            return [
                self._request(shard, positions, PutMany(keys, values, ttl_ms, self._namespace))
                for shard, positions in self._by_shard.items()
            ]
        return [
            self._request(
                shard,
                indexes,
                PutMany([keys[at] for at in indexes], [values[at] for at in indexes], ttl_ms, self._namespace),
            )
            for shard, indexes in self._by_shard.items()
        ]

    def _request(self, shard: ShardId, positions: Sequence[int], puts: PutMany) -> Request:
        stamp = self._puts.stamp(positions[0])
        # `local_only` keeps stamped puts on this node: they are forwarded one by one, each under its own stamp.
        return Request(
            PutBatchToken(self, positions),
            puts,
            SHARD_WIDE,
            self._deadline_ns,
            shard=shard,
            stamp=stamp,
            local_only=stamp is not None,
            traceparent=self._traceparent,
        )

    def on_reply(self, positions: Sequence[int], reply: Reply) -> list[Request]:
        """Notes the results of one request. Returns requests for the puts that must be sent again."""
        result = reply.result
        again: list[Request] = []
        failure = failure_of(reply)
        if (
            failure is not None
            and self._puts.sessions
            and not isinstance(positions, tuple)
            and _needs_single_retries(failure)
        ):
            if failure.metadata == RETRY_PUTS_SINGLY:
                self._maybe_applied.update(positions)
            return self._single_requests(positions)
        if failure is not None and not self._maybe_applied.isdisjoint(positions):
            failure = _retry_error(failure)
        if failure is not None:
            found = [_error_result(failure, reply.shard)] * len(positions)
        else:
            assert isinstance(result, (PutManyResult, WriteResult)), f"puts were answered by {result}"
            if isinstance(result, PutManyResult) and result.refused:
                again = self._on_refused([positions[place] for place in result.refused], result.failure, reply.shard)
                refused = set(result.refused)
                positions = [position for place, position in enumerate(positions) if place not in refused]
            revisions = range(result.revision - len(positions) + 1, result.revision + 1)
            found = encode_put_results(reply, revisions, self._gateway.routes.leader_hint(reply.shard))
        self._remaining -= len(positions)
        if len(positions) == len(self._results):
            self._results = found
        else:
            for position, one in zip(positions, found, strict=True):
                self._results[position] = one
        return again

    def _on_refused(self, positions: list[int], failure: Failure | None, shard: ShardId) -> list[Request]:
        """Notes a final refusal; without one, returns a request for each put."""
        if failure is None or failure.reason == Unavailable.reason:
            return self._single_requests(positions)
        refusal = _error_result(error_from_reason(failure.reason, failure.message), shard)
        for position in positions:
            self._results[position] = refusal
        self._remaining -= len(positions)
        return []

    def _single_requests(self, positions: Sequence[int]) -> list[Request]:
        """A request for each put, in order by slot: a retry could overtake. Writes that come together never wait."""
        order = SlotSequencer()
        for position in positions:
            order.admit(self._single_request(position))
        return order.take_ready()

    def _single_request(self, position: int) -> Request:
        puts = self._puts
        key = puts.keys[position]
        return Request(
            PutBatchToken(self, (position,)),
            Put(key, puts.values[position], ttl_ms=puts.ttl_ms, namespace=self._namespace),
            slot_of(key),
            self._deadline_ns,
            stamp=puts.stamp(position),
            traceparent=self._traceparent,
        )

    def response(self) -> bytes | None:
        """The serialised `BatchResponse`, once every put has its result."""
        return None if self._remaining else b"".join(self._results)


class PutBatchToken:
    """The token of a request: some puts of a batch, by position. A tuple of one stands for a put that is sent again by itself."""

    def __init__(self, batch: PutBatch, positions: Sequence[int]) -> None:
        self.batch = batch
        self.positions = positions


def _error_result(failure: RaftCacheError, shard: ShardId) -> bytes:
    message = kv_pb2.BatchResponse()
    fill_detail(message.results.add().error, failure, shard)
    data: bytes = message.SerializeToString()
    return data


def _needs_single_retries(failure: RaftCacheError) -> bool:
    """Whether the puts of a session must be sent again one by one to learn their results."""
    return isinstance(failure, (NotLeader, WrongShard)) or failure.metadata == RETRY_PUTS_SINGLY


def _retry_error(failure: RaftCacheError) -> RaftCacheError:
    """The error of a put whose first attempt is in the log: its outcome is unknown, unless the first attempt was refused alike."""
    if not failure.definite or isinstance(failure, (InvalidRequest, SessionWindow, QuotaExceeded, NamespaceNotFound)):
        return failure
    return OutcomeUnknown(f"the put may have been applied; its result could not be had: {failure.message}")
