"""Runs batches: many operations in one message, each with its own result. Both `Batch` and `Pipeline` use it.

Rules of this file:
- A refused operation gets its error as its result, and does not delay the others.
- The node gets one list of requests per event-loop iteration, from however many batches.
- Operations are parsed and checked in order, within the gateway's time budget. Parsing runs ahead of the results by
  only a part of `limits.in_flight_bytes_max`, because a parsed operation takes up to forty times its size on the wire.
- An operation can wait for seconds behind others on its slot. If rights change meanwhile, it is authorized again.
- Responses are bounded. A result beyond the bound is replaced by an error, never truncated.
- A batch is reported to its owner only when every operation has its result.
- The exception is a `Batch` call with an idempotency key. It fails as a whole at the first error that a retry may
  overcome, because a gRPC library retries only failed calls.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.catalog.namespaces import NamespaceList
from raftcache.errors import IdempotencyKeyReused, NamespaceNotFound, RaftCacheError
from raftcache.gateway.caller import Peer
from raftcache.gateway.gateway import Gateway, in_flight_limit_error, share_of
from raftcache.gateway.grpc.idempotency import IdempotentBatch
from raftcache.gateway.grpc.kv.convert import converter_of, decode, fill_result
from raftcache.gateway.grpc.kv.response_limit import SERIALISED_AT_ONCE_BYTES, encode_within_limit, result_too_large
from raftcache.gateway.grpc.kv.sequencer import SlotSequencer
from raftcache.gateway.grpc.server.parsing import LazyOperation, parse
from raftcache.gateway.grpc.server.status import TRANSIENT_REASONS, fill_detail, status_code
from raftcache.gateway.routes import LeaderHints
from raftcache.model.ids import Slot
from raftcache.shard.request import Reply, Request, failure_of
from raftcache.statemachine.operations import Operation, value_bytes
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME
from raftcache.v1 import kv_pb2

RUNNER_MEMORY_DIVISOR: Final = 4
"""A stream or batch stops parsing while its operations in flight hold a quarter of `limits.in_flight_bytes_max`."""


class Batch:
    """The state of one batch of operations in progress: its response so far, and how many results are missing."""

    __slots__ = (
        "begun_ns",
        "error",
        "idempotent",
        "is_read",
        "namespace",
        "operation_count",
        "remaining",
        "request_bytes",
        "response",
        "response_bytes_max",
        "serialised",
        "value_bytes",
    )

    def __init__(
        self,
        response: kv_pb2.BatchResponse | kv_pb2.PipelineResponse,
        operations: int,
        size: int,
        reply_bytes_max: int,
    ) -> None:
        self.response = response
        """The protobuf response, which is filled as results arrive. It is complete when `remaining` is 0."""
        self.serialised: dict[int, bytes] = {}
        """The results that are already serialised, by position. `response` has only placeholders for them."""
        self.operation_count = operations
        self.namespace = ""
        self.begun_ns = 0
        """The monotonic time at which a pipeline has read the batch."""
        self.remaining = 0
        """The number of operations that have no result yet."""
        self.request_bytes = size
        """The size of the batch's request message, in bytes."""
        self.value_bytes = 0
        """The total bytes of the values in the results so far."""
        self.response_bytes_max = reply_bytes_max
        """The size of the largest response that the caller accepts, in bytes."""
        self.is_read = True
        """Whether no operation so far may change anything."""
        self.idempotent: IdempotentBatch | None = None
        self.error: RaftCacheError | None = None
        """The error with which an `idempotent` batch has failed as a whole, or None."""

    def serialise_result(self, position: int, operation: Operation, reply: Reply, hints: LeaderHints) -> None:
        """Serialises one result as it arrives, which spreads a large response over several event-loop iterations."""
        alone = type(self.response)()
        fill_result(alone.results.add(), operation, reply, hints)
        self.serialised[position] = alone.SerializeToString()
        if alone.results[0].HasField("get"):
            self.response.results[position].get.SetInParent()  # `encode_within_limit` tells reads from writes by it.

    def encode(self) -> bytes:
        """Returns the complete response, with errors in place of the results beyond the caller's size limit."""
        return encode_within_limit(self.response, self.serialised, self.response_bytes_max)


class _StartedOperation:
    """An accepted operation that awaits its result. It is the `token` of its request."""

    __slots__ = ("batch", "generation", "method", "operation", "position", "request_bytes", "result", "slot")

    def __init__(
        self,
        batch: Batch,
        position: int,
        result: kv_pb2.OperationResult,
        request: Request,
        method: str,
        generation: int,
    ) -> None:
        self.batch = batch
        self.position = position
        self.result = result
        self.operation: Operation = request.operation
        self.slot: Slot = request.slot
        self.request_bytes: int = request.operation.request_bytes()
        self.method = method
        """The gRPC method for this kind of operation, which the audit log shows if access is denied."""
        self.generation = generation
        """`Authorizer.generation` when the operation was authorized. If that has changed, the rights may have too."""


class _QueuedBatch:
    """A batch with the operations that still have to be parsed, checked and submitted."""

    __slots__ = ("batch", "deadline_ns", "operations", "refreshed")

    def __init__(self, batch: Batch, operations: list[LazyOperation], deadline_ns: int) -> None:
        self.batch = batch
        self.operations = deque(operations)
        self.deadline_ns = deadline_ns
        self.refreshed: NamespaceList | RaftCacheError | None = None
        """The outcome of a refresh of the namespaces that began after the batch arrived, or None if there was none."""


class BatchRunner:
    """Runs the operations of one `Batch` call or `Pipeline` stream, in order per slot."""

    def __init__(self, gateway: Gateway, peer: Peer, on_complete: Callable[[list[Batch]], None]) -> None:
        self._gateway = gateway
        self._peer = peer
        self._on_complete = on_complete
        self._requests_share = share_of(gateway.batch_requests, peer.login)
        self._values_share = share_of(gateway.in_flight, peer.login)
        self._sequencer = SlotSequencer(gateway.routes.slot_owners)
        self._stopped = False
        self._queued: deque[_QueuedBatch] = deque()
        self._deferred = False
        """Whether this runner waits for the gateway's time budget, a password check or a refresh of the namespaces."""
        self._request_bytes = 0
        """The bytes of this runner's operations that were checked and have no result yet."""
        self._refusals: list[Reply] = []
        """The errors, delivered in a later iteration, of waiting operations that were overtaken or lost their permission."""
        self.unfinished_bytes = 0
        """The bytes of the values that this runner holds in the responses of incomplete batches."""

    def add(self, batch: Batch, operations: list[LazyOperation], namespace: str, deadline_ns: int) -> None:
        """Queues the operations of a batch, which `flush` then starts. Every operation will get a result.

        Raises: `Overloaded` if unfinished batches hold too much memory. Nothing is queued then.
        """
        requests, bytes_max = self._requests_share, self._gateway.limits.in_flight_bytes_max
        if requests.held and not requests.allows(batch.request_bytes, bytes_max):
            raise in_flight_limit_error("batch", bytes_max)
        if operations:
            batch.remaining, batch.namespace = len(operations), namespace
            requests.add(batch.request_bytes)
            self._queued.append(_QueuedBatch(batch, operations, deadline_ns))

    def flush(self) -> None:
        """Starts the queued operations. A batch whose operations are all refused is reported as complete."""
        self._advance([])

    def _resume(self) -> None:
        """Continues in a later event-loop iteration, after the time budget ran out or operations were refused."""
        self._deferred = False
        refusals, self._refusals = self._refusals, []
        self.deliver(refusals)

    def _advance(self, complete: list[Batch]) -> None:
        """Runs `_start_operations`, which waits for a password check if access control was switched on meanwhile."""
        authorizer, has_work = self._gateway.authorizer, bool(self._queued) or self._request_bytes > 0
        if has_work and not self._deferred and not authorizer.is_ready(self._peer.login):
            self._deferred = True
            authorizer.when_ready(self._peer.login, self._on_password_checked)
        self._start_operations(complete)

    def _on_password_checked(self) -> None:
        self._deferred = False
        self._start_operations([])

    def _start_operations(self, complete: list[Batch]) -> None:
        """Starts queued operations within the time and memory budgets, and reports the batches that are `complete`."""
        gateway = self._gateway
        share_bytes = gateway.limits.in_flight_bytes_max // RUNNER_MEMORY_DIVISOR
        while self._queued and self._request_bytes <= share_bytes and not self._deferred:
            if gateway.budget.spent():
                self._deferred = True
                gateway.budget.defer(self._resume)
            else:
                self._start_next_operation(self._queued[0], complete)
        if not self._deferred or gateway.authorizer.is_ready(self._peer.login):
            self._submit_ready()
        if complete:
            self._on_complete(complete)

    def _submit_ready(self) -> None:
        """Submits the operations that no longer wait for earlier ones on their slot, if the client may still run them."""
        gateway = self._gateway
        ready = [request for request in self._sequencer.take_ready() if self._authorize_again(request)]
        self._refusals += self._sequencer.take_refusals()
        if self._refusals and not self._deferred:
            self._deferred = True
            gateway.budget.defer(self._resume)
        if ready:
            gateway.node.submit(ready, self)

    def _authorize_again(self, request: Request) -> bool:
        """Returns whether the client may still run `request`. If not, it adds the error to `_refusals`."""
        started: _StartedOperation = request.token
        if started.generation != self._gateway.authorizer.generation:
            try:
                self._gateway.admit(self._peer, started.method, request.operation, request.stamp)
            except RaftCacheError as error:
                self._refusals.append(Reply(started, error))
                return False
        return True

    def _start_next_operation(self, queued: _QueuedBatch, complete: list[Batch]) -> None:
        """Parses and checks a batch's next operation, and passes it to the sequencer or stores its error."""
        gateway, batch, item = self._gateway, queued.batch, queued.operations[0]
        requests, bytes_max = self._requests_share, gateway.limits.in_flight_bytes_max
        position = batch.operation_count - len(queued.operations)
        try:
            if not requests.allows(0, 2 * bytes_max):
                raise in_flight_limit_error("operation", bytes_max)
            converter, message = converter_of(
                parse(kv_pb2.Operation.FromString, item) if isinstance(item, bytes) else item
            )
            decoded = decode(gateway, self._peer, converter, message, batch.namespace)
            request = gateway.build_request(self._peer, converter.method, decoded, queued.deadline_ns)
            if batch.idempotent is not None:
                batch.idempotent.add(request, position)
        except NamespaceNotFound as missing:
            refreshed = queued.refreshed
            if refreshed is None:
                # The operation stays at the head of the queue, so that later ones cannot overtake it.
                self._deferred = True
                gateway.namespace_refresher.refresh(partial(self._on_refreshed, len(self._queued)))
            else:
                self._reject_next(queued, refreshed if isinstance(refreshed, RaftCacheError) else missing, complete)
            return
        except RaftCacheError as error:
            self._reject_next(queued, error, complete)
            return
        result = self._take_next(queued)
        started = _StartedOperation(batch, position, result, request, converter.method, gateway.authorizer.generation)
        self._request_bytes += started.request_bytes
        requests.add(started.request_bytes)
        batch.is_read = batch.is_read and not request.operation.may_change()
        request.token = started
        self._sequencer.admit(request)

    def _take_next(self, queued: _QueuedBatch) -> kv_pb2.OperationResult:
        """Removes the batch's next operation from the queue, and returns the message for its result."""
        queued.operations.popleft()
        if not queued.operations:
            self._queued.popleft()
            self._requests_share.add(-queued.batch.request_bytes)
        return queued.batch.response.results.add()

    def _reject_next(self, queued: _QueuedBatch, error: RaftCacheError, complete: list[Batch]) -> None:
        result = self._take_next(queued)
        if not self._maybe_fail_batch(queued.batch, error):
            self._fail(queued.batch, result, error)
            self._count_result(queued.batch, complete)

    def _on_refreshed(self, count: int, outcome: NamespaceList | RaftCacheError) -> None:
        """Continues after a refresh, which is recent enough for the first `count` queued batches."""
        for queued in list(self._queued)[:count]:
            queued.refreshed = outcome
        self._resume()

    def deliver(self, replies: list[Reply]) -> None:
        """Stores the node's replies as results, starts further operations, and reports the complete batches."""
        if self._stopped:
            return
        complete: list[Batch] = []
        on_reply, hints = self._sequencer.on_reply, self._gateway.routes.leader_hint
        setting_max = self._gateway.limits.batch_reply_bytes_max
        unfinished, unfinished_max = self._values_share, self._gateway.limits.in_flight_bytes_max
        for reply in replies:
            started: _StartedOperation = reply.token
            if not on_reply(started.slot, reply):
                continue
            batch, result, operation = started.batch, started.result, started.operation
            self._request_bytes -= started.request_bytes
            self._requests_share.add(-started.request_bytes)
            size = 0 if isinstance(reply.result, RaftCacheError) else value_bytes(reply.result)
            if (failure := failure_of(reply)) is not None:
                if self._maybe_fail_batch(batch, failure):
                    return
                self._fail(batch, result, failure, reply.shard)
            elif size and batch.value_bytes + size > min(setting_max, batch.response_bytes_max):
                by_setting = batch.value_bytes + size > setting_max
                too_large = result_too_large(
                    reads=not operation.writes(),
                    bytes_max=setting_max if by_setting else batch.response_bytes_max,
                    setting="limits.batch_reply_bytes_max" if by_setting else "",
                )
                self._fail(batch, result, too_large, reply.shard)
            elif size and not unfinished.allows(size, unfinished_max) and not operation.writes():
                self._fail(batch, result, in_flight_limit_error("key", unfinished_max), reply.shard)
            elif size and not unfinished.allows(size, 2 * unfinished_max):
                # A write cannot simply be repeated to get its result, so it has twice the limit.
                dropped = result_too_large(reads=False, bytes_max=unfinished_max, setting="limits.in_flight_bytes_max")
                self._fail(batch, result, dropped, reply.shard)
            else:
                batch.value_bytes += size
                unfinished.add(size)
                self.unfinished_bytes += size
                if size and batch.value_bytes > SERIALISED_AT_ONCE_BYTES:
                    batch.serialise_result(started.position, operation, reply, hints)
                else:
                    fill_result(result, operation, reply, hints)
            self._count_result(batch, complete)
        self._advance(complete)

    def _maybe_fail_batch(self, batch: Batch, error: RaftCacheError) -> bool:
        """Ends an `idempotent` batch if a retry may overcome `error` or its key is in use, and returns whether it did."""
        is_reused = isinstance(error, IdempotencyKeyReused)
        if batch.idempotent is None or not (error.reason in TRANSIENT_REASONS or is_reused):
            return False
        batch.error = error
        on_complete = self._on_complete  # `stop` drops it.
        self.stop()
        on_complete([batch])
        return True

    def _fail(self, batch: Batch, result: kv_pb2.OperationResult, error: RaftCacheError, shard: int = -1) -> None:
        """Makes `error` the result of one operation, and counts it in the metrics. A negative `shard` means none."""
        fill_detail(result.error, error, shard)
        if batch.idempotent is not None and batch.idempotent.call.is_retry:
            result.error.definite = False
        self._gateway.report_error(self._peer.login, "Batch", batch.namespace or DEFAULT_NAME, error)
        self._gateway.count_batch_error(status_code(error).name)

    def _count_result(self, batch: Batch, complete: list[Batch]) -> None:
        """Counts one more result of `batch`, and appends the batch to `complete` after the last."""
        batch.remaining -= 1
        if not batch.remaining:
            self._values_share.add(-batch.value_bytes)
            self.unfinished_bytes -= batch.value_bytes
            complete.append(batch)

    def stop(self) -> None:
        """Abandons all batches because the caller is gone. It drops unsubmitted operations, and ignores later replies."""
        self._stopped = True
        self._on_complete = lambda batches: None  # Its owner refers to this runner, and must be freed.
        self._values_share.add(-self.unfinished_bytes)
        self._requests_share.add(-self._request_bytes - sum([each.batch.request_bytes for each in self._queued]))
        self.unfinished_bytes = self._request_bytes = 0
        self._queued.clear()
        self._sequencer.drop_waiting()
