"""The fast path of `Batch`: a batch of simple puts becomes one request per shard, whatever its size.

    Batch of simple puts ── PutMany ──► shard 1          any other batch ──► BatchRunner
                         └─ PutMany ──► shard 2

Rules of this file:
- A *simple* put has a key and a value within the limits. Besides, it has at most a session stamp and a fixed TTL that
  all puts share. `try_put_batch` returns None for a batch with anything else, and the general path takes it.
- Stamped puts take this path if their sequence numbers are consecutive in a session of their shard, and no other node
  is known to lead it. Each keeps its own number. If they have no common result, each is retried alone, and the session
  applies none of them twice.
- Each put gets the result that it would have got as a single request. A put whose slot has moved is retried as a single
  request, which the node routes.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftcache.errors import (
    InvalidRequest,
    KeyLost,
    NamespaceNotFound,
    NotLeader,
    OutcomeUnknown,
    PutResultsDiffer,
    QuotaExceeded,
    RaftCacheError,
    RecallPending,
    SessionWindow,
    Unavailable,
    WrongShard,
    error_from_reason,
)
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.kv.convert import PUT
from raftcache.gateway.grpc.kv.fast_decode import PutColumns, fast_decode_put_batch, strip_namespace
from raftcache.gateway.grpc.kv.fast_encode import encode_put_results
from raftcache.gateway.grpc.kv.sequencer import SlotSequencer
from raftcache.gateway.grpc.server.handlers import GrpcCall
from raftcache.gateway.grpc.server.status import fill_detail, status_code
from raftcache.model.ids import ShardId, Slot
from raftcache.shard.request import Reply, Request, failure_of
from raftcache.statemachine.model.limits import all_fit
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_in, slots_in
from raftcache.statemachine.operations import Failure, Put, PutMany, PutManyResult, WriteResult
from raftcache.statemachine.tables.sessions import shard_of_session
from raftcache.v1 import kv_pb2


def try_put_batch(gateway: Gateway, call: GrpcCall, deadline_ns: int) -> PutBatch | None:
    """Returns a `PutBatch` if the call holds only simple, authorized puts, or None if it needs the general path."""
    message, name = strip_namespace(call.message)
    puts = fast_decode_put_batch(message, gateway.limits.batch_operations_max)
    if puts is None:
        return None
    keys, values = puts.keys, puts.values
    if not keys or not all_fit(keys, values, gateway.limits):
        return None
    try:
        permissions = gateway.authorizer.permissions(call.peer.login, PUT.method)
        namespace = gateway.routes.namespace(name)
    except RaftCacheError:
        return None
    owners = gateway.routes.slot_owners()
    slots = slots_in(namespace, keys)
    shards = [owners[slot] for slot in slots]
    if min(shards) < 0 or (puts.after and not _has_order_of_run(puts, slots)):
        return None
    # The general path refuses a forbidden put, and records that in the audit log.
    if permissions.needs_check(name):
        writable = permissions.in_namespace(gateway.routes.namespace_name(namespace)).writable
        if not all(writable.contains(key) for key in keys):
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


def _has_order_of_run(puts: PutColumns, slots: list[Slot]) -> bool:
    """Returns whether each predecessor is the batch's previous put on the same slot, as a `PutRun` implies."""
    latest: dict[Slot, int] = {}
    for position, slot in enumerate(slots):
        if position in puts.after and puts.after[position] != latest.get(slot):
            return False
        latest[slot] = puts.sequences[position]
    return True


def _can_share_stamp(gateway: Gateway, puts: PutColumns, shard: ShardId, positions: Sequence[int]) -> bool:
    """Returns whether the puts at `positions` can go to `shard` as one request that carries only the first put's stamp
    (its session and sequence number).

    They need consecutive sequence numbers in one session of `shard`. A session of a split's parent does not qualify,
    because only the parent knows which of that session's writes took effect.
    """
    sessions, sequences, first_unacked = puts.sessions, puts.sequences, puts.first_unacked
    if len(positions) < len(sessions):
        sessions = [sessions[at] for at in positions]
        sequences = [sequences[at] for at in positions]
        first_unacked = [first_unacked[at] for at in positions]
    count, sequence, first = len(positions), sequences[0], first_unacked[0]
    return (
        gateway.routes.leader_hint(shard) is None
        and shard_of_session(sessions[0]) == shard
        and 0 < first <= sequence < 1 << 62
        and sequences == list(range(sequence, sequence + count))
        and sessions.count(sessions[0]) == first_unacked.count(first) == count
    )


class PutBatch:
    """A batch of puts in progress. The caller submits `requests()`, and passes each reply to `on_reply`."""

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
        self._user = gateway.authorizer.permissions(call.peer.login, PUT.method).user_id
        self._namespace = namespace
        self._namespaces_epoch = gateway.routes.namespaces_epoch()
        self._gateway = gateway
        self._puts = puts
        self._by_shard = by_shard
        """The positions in the batch of each shard's puts."""
        self._deadline_ns = deadline_ns
        self._results: list[bytes] = [b""] * len(puts.keys)
        """The serialised result of each put, by position, as a field of the `BatchResponse`."""
        self._remaining = len(puts.keys)
        self._maybe_applied: set[int] = set()
        """The positions of the puts that are being retried although their first attempt may have been applied."""
        self._sequencer: SlotSequencer | None = None
        """Keeps the puts that are retried one by one in order per slot. It is None until there are any."""

    def requests(self) -> list[Request]:
        """Returns the initial requests for the node: one `PutMany` per shard."""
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
        """Returns the one request that sends `puts`, the batch's puts at `positions`, to `shard`."""
        stamp = self._puts.stamp(positions[0], self._user)
        # `local_only` keeps stamped puts on this node: they are forwarded one by one, each under its own stamp.
        return Request(
            PutBatchToken(self, positions),
            puts,
            SHARD_WIDE,
            self._deadline_ns,
            shard=shard,
            stamp=stamp,
            local_only=stamp is not None,
            namespaces_epoch=self._namespaces_epoch,
            traceparent=self._traceparent,
        )

    def on_reply(self, positions: Sequence[int], reply: Reply) -> list[Request]:
        """Handles the reply to the puts at `positions`. Returns the requests of those that must be retried singly."""
        if isinstance(positions, tuple):
            sequencer = self._sequencer
            assert sequencer is not None, f"the put at {positions} was retried without a sequencer"
            if sequencer.on_reply(slot_in(self._namespace, self._puts.keys[positions[0]]), reply):
                self._store_results(positions, reply)
            released: list[Request] = []
            for refusal in sequencer.take_refusals():
                released += self.on_reply(refusal.token.positions, refusal)
            return released + sequencer.take_ready()
        failure = failure_of(reply)
        if failure is not None and _needs_single_retries(failure, stamped=bool(self._puts.sessions)):
            if isinstance(failure, PutResultsDiffer):
                self._maybe_applied.update(positions)
            return self._single_requests(positions)
        return self._store_results(positions, reply)

    def _store_results(self, positions: Sequence[int], reply: Reply) -> list[Request]:
        """Stores the results of the puts at `positions`. Returns requests for refused puts that may succeed alone."""
        result, failure = reply.result, failure_of(reply)
        again: list[Request] = []
        if failure is not None and not self._maybe_applied.isdisjoint(positions):
            failure = _retry_error(failure)
        if failure is not None:
            found = [_error_result(failure, reply.shard)] * len(positions)
            self._gateway.count_batch_error(status_code(failure).name, len(positions))
        else:
            assert isinstance(result, (PutManyResult, WriteResult)), f"puts have the result {result}"
            if isinstance(result, PutManyResult) and result.refused:
                again = self._on_refused([positions[at] for at in result.refused], result.failure, reply.shard)
                refused = set(result.refused)
                positions = [position for at, position in enumerate(positions) if at not in refused]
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
        """Fails the puts at `positions` that `shard` has refused, or returns requests that retry them one by one."""
        if failure is None or failure.reason == Unavailable.reason:
            return self._single_requests(positions)
        error = error_from_reason(failure.reason, failure.message, definite=True)
        refusal = _error_result(error, shard)
        self._gateway.count_batch_error(status_code(error).name, len(positions))
        for position in positions:
            self._results[position] = refusal
        self._remaining -= len(positions)
        return []

    def _single_requests(self, positions: Sequence[int]) -> list[Request]:
        """Retries each put at `positions` as a request of its own, and returns the requests that may be submitted now.
        The others are queued, so that the puts of a slot stay in order.
        """
        sequencer = self._sequencer = self._sequencer or SlotSequencer(self._gateway.routes.slot_owners)
        for position in positions:
            sequencer.admit(self._single_request(position))
        return sequencer.take_ready()

    def _single_request(self, position: int) -> Request:
        """Returns the request that retries the put at `position` alone."""
        puts = self._puts
        key = puts.keys[position]
        return Request(
            PutBatchToken(self, (position,)),
            Put(key, puts.values[position], ttl_ms=puts.ttl_ms, namespace=self._namespace),
            slot_in(self._namespace, key),
            self._deadline_ns,
            stamp=puts.stamp(position, self._user),
            namespaces_epoch=self._namespaces_epoch,
            traceparent=self._traceparent,
        )

    def response(self) -> bytes | None:
        """Returns the serialised `BatchResponse`, or None while some put has no result."""
        return None if self._remaining else b"".join(self._results)


class PutBatchToken:
    """Links a request's reply to the puts at `positions` in `batch`. The type of `positions` marks a retry: it is a
    tuple only for a single put that is being retried.
    """

    def __init__(self, batch: PutBatch, positions: Sequence[int]) -> None:
        self.batch = batch
        self.positions = positions


def _error_result(failure: RaftCacheError, shard: ShardId) -> bytes:
    message = kv_pb2.BatchResponse()
    fill_detail(message.results.add().error, failure, shard)
    return message.SerializeToString()


def _needs_single_retries(failure: RaftCacheError, *, stamped: bool) -> bool:
    """Returns whether the gateway must retry the puts of a failed request one by one, to learn their results.

    `stamped` means that the puts belong to a session, so a retry cannot apply them twice. Such puts are not retried
    after `WrongShard`, because only the client can resend them to another shard.
    """
    if stamped:
        return isinstance(failure, (KeyLost, NotLeader, RecallPending, PutResultsDiffer))
    return isinstance(failure, (KeyLost, WrongShard))


def _retry_error(failure: RaftCacheError) -> RaftCacheError:
    """Returns the error to report for a put whose retry has failed with `failure`. The first attempt may have been
    applied, so that is usually `OutcomeUnknown`. `failure` is kept if it also leaves the outcome unknown, or proves
    that neither attempt took effect.
    """
    proofs = (InvalidRequest, SessionWindow, QuotaExceeded, NamespaceNotFound, WrongShard)
    if not failure.definite or isinstance(failure, proofs):
        return failure
    return OutcomeUnknown(f"the put may have been applied; its result could not be fetched: {failure.message}")
