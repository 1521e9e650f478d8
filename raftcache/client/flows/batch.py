"""Sends a batch of operations, grouped by leader. Each operation has its own result, and is retried on its own.

    pending ── round: at most one operation for each key ──► one request for each endpoint ──► settled, or pending again

Rules of this file:
- operations on one key take effect in the order given: each is sent when the one before it has its outcome. A key that
  occurs five times in a batch costs five rounds;
- all other operations run in any order, and nothing is atomic;
- each write has its own session stamp and its own outcome. At the deadline some may be ambiguous, and others certainly
  without effect.
"""

from collections.abc import Sequence
from typing import Any

from raftcache.client.flows.failure import CallFailure, failure_from_detail
from raftcache.client.flows.retry import ClientCore, RetryDecision, RetryState, decide_retry
from raftcache.client.flows.sessions import ReservedSequence
from raftcache.client.flows.steps import ClientCall, Flow, ParallelCalls, Pause
from raftcache.client.flows.tracing import operation_name
from raftcache.client.flows.unary import allows_stale, make_attempt, refresh_shard_map, reserve_sequence, stamp
from raftcache.client.model.arguments import check_list
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.ops import BATCH, Operation, fill_operation
from raftcache.client.model.results import Outcome
from raftcache.errors import RaftCacheError
from raftcache.v1 import kv_pb2, types_pb2

CHUNK_OPERATIONS = 500
"""The maximum number of operations in one request of a batch: half of the default of `limits.batch_operations_max`."""
CHUNK_BYTES = 1 << 20
"""The maximum bytes of keys and values in one request of a batch.
A larger operation is sent alone.
"""


class _BatchItem:
    """One operation of a batch, with its position in the batch and its retry state."""

    __slots__ = ("index", "operation", "reserved", "settled", "shard", "unknown")

    def __init__(self, index: int, operation: Operation[Any]) -> None:
        self.index = index
        self.operation = operation
        self.shard = -1
        self.reserved: ReservedSequence | None = None
        self.unknown = False
        """Whether an earlier attempt of this write may have been applied."""
        self.settled = False
        """Whether the operation has its final result or error."""


class BatchRun:
    """The state of one call of the client's `batch` or `get_many`."""

    def __init__(
        self, core: ClientCore, operations: Sequence[Operation[Any]], timeout: float | None, consistency: str | None
    ) -> None:
        operations = check_list("operations", operations, Operation, "raftcache.ops, as in [ops.get(key)],")
        self._core = core
        self._stale = allows_stale(core, consistency)
        self._retry = RetryState(core, timeout)
        self._outcomes: list[Outcome] = [None] * len(operations)
        self._retry_at_once = False
        """Whether all operations that failed in the last round can be retried on another node without backoff."""
        self._pending = [_BatchItem(index, operation) for index, operation in enumerate(operations)]

    def run(self) -> Flow[list[Outcome]]:
        """Runs the batch, and returns the result or error of each operation, in their order."""
        return self._run_in_span() if self._pending and self._core.tracer.is_active() else self._run_rounds()

    def _run_in_span(self) -> Flow[list[Outcome]]:
        """Runs the batch in an OpenTelemetry span, which fails if any operation does, and returns the outcomes."""
        span = self._core.tracer.start(operation_name([item.operation.kind.method for item in self._pending]))
        try:
            with span.as_current():
                outcomes = yield from self._run_rounds()
            for outcome in outcomes:
                span.record_outcome(outcome)
            return outcomes
        finally:
            span.end(self._retry.endpoint, operations=len(self._outcomes))

    def _run_rounds(self) -> Flow[list[Outcome]]:
        """Sends the pending operations in rounds until none is left, and returns the result or error of each."""
        try:
            while self._pending:
                candidates: list[_BatchItem] = []
                failure = yield from self._ensure_shard_map()
                if failure is None:
                    candidates = self._next_round()
                    failure = yield from self._reserve_sequences(candidates)
                if failure is not None:
                    self._retry_at_once = self._retry.record_failure(failure)
                    if not failure.retryable:
                        self._fail_pending(failure)
                        break
                ready = [item for item in candidates if self._is_ready(item)]
                if ready:
                    failure = (yield from self._send(ready)) or failure
                if self._core.closed:
                    closed = ClientClosed("the client was closed meanwhile")
                    self._fail_pending(CallFailure(closed, definite=True, retryable=False))
                elif failure is not None:
                    yield from self._back_off(failure)
        finally:
            for item in self._pending:
                self._release_sequence(item)
        return self._outcomes

    def _ensure_shard_map(self) -> Flow[CallFailure | None]:
        """Refreshes the shard map if the batch needs it and it is missing or outdated. Returns the failure, if any."""
        core = self._core
        needed = core.options.routing == "direct" or core.sessions is not None or not core.routes.cluster
        if needed and core.routes.needs_refresh:
            return (yield from refresh_shard_map(core, self._retry))
        return None

    def _next_round(self) -> list[_BatchItem]:
        """Returns the operations to send in the next round. One that shares a key with an earlier pending operation
        must wait, so that the operations on a key run in order.
        """
        candidates, keys = [], set[bytes]()
        shard_of = self._core.routes.shard_of
        for item in self._pending:
            operation = item.operation
            if keys.isdisjoint(operation.keys):
                item.shard = shard_of(operation.slot)
                candidates.append(item)
            keys.update(operation.keys)
        return candidates

    def _is_ready(self, item: _BatchItem) -> bool:
        """Returns whether the operation has its sequence number, or needs none."""
        return item.reserved is not None or self._core.sessions is None or not item.operation.kind.writes

    def _reserve_sequences(self, candidates: list[_BatchItem]) -> Flow[CallFailure | None]:
        """Reserves sequence numbers for as many writes among `candidates` as possible. Returns the last failure, if
        any. If there was no failure, at least one operation is ready to be sent.
        """
        sessions = self._core.sessions
        if sessions is None:
            return None
        failure: CallFailure | None = None
        ready = sum(self._is_ready(item) for item in candidates)
        unready = [item for item in candidates if not self._is_ready(item)]
        full: set[int] = set()
        for item in unready:
            if item.shard in full:
                continue
            if ready and item.shard >= 0 and not sessions.can_take(item.shard):
                # Send the others first: their responses may advance the session's window.
                full.add(item.shard)
                continue
            found = yield from reserve_sequence(self._core, self._retry, sessions, item.shard, item.operation.slot)
            if isinstance(found, ReservedSequence):
                item.reserved = found
                ready += 1
            else:
                failure = found
                full.add(item.shard)
        return failure

    def _send(self, items: list[_BatchItem]) -> Flow[CallFailure | None]:
        """Sends one round of operations, in parallel to their endpoints, and records the results. Returns the retryable
        failure with the longest requested delay, or None.
        """
        retry, calls = self._retry, list[ClientCall]()
        chunks = self._chunks(items)
        for endpoint, chunk in chunks:
            request = kv_pb2.BatchRequest(namespace=self._core.options.namespace)
            for item in chunk:
                self._fill(request.operations.add(), item)
            written = {item.shard for item in chunk if item.operation.kind.writes}
            calls.append(make_attempt(self._core, retry, endpoint, BATCH, request, written))
        retry.attempts += 1
        self._retry_at_once = True
        responses = (yield ParallelCalls(calls)) if len(calls) > 1 else [(yield calls[0])]
        worst: CallFailure | None = None
        for (endpoint, chunk), response in zip(chunks, responses, strict=True):
            retry.endpoint = endpoint
            for item, result in zip(chunk, _results_per_operation(response, len(chunk), endpoint), strict=True):
                retry.shard = item.shard
                failure = self._on_result(item, result)
                if failure is not None:
                    self._retry_at_once = retry.record_failure(failure) and self._retry_at_once
                    if worst is None or failure.retry_after > worst.retry_after:
                        worst = failure
        self._pending = [item for item in self._pending if not item.settled]
        return worst

    def _chunks(self, items: list[_BatchItem]) -> list[tuple[str, list[_BatchItem]]]:
        """Groups operations into (endpoint, operations) requests, each within `CHUNK_OPERATIONS` and `CHUNK_BYTES`."""
        routes, now_ns = self._core.routes, self._core.clock.monotonic_ns()
        endpoints: dict[int, str] = {}
        filling: dict[str, tuple[list[_BatchItem], int]] = {}
        chunks: list[tuple[str, list[_BatchItem]]] = []
        for item in items:
            endpoint = endpoints.get(item.shard)
            if endpoint is None:
                endpoint = endpoints[item.shard] = routes.endpoint_for(item.shard, stale=self._stale, now_ns=now_ns)
            chunk, size = filling.get(endpoint, ([], 0))
            size += item.operation.size
            if not chunk or len(chunk) >= CHUNK_OPERATIONS or size > CHUNK_BYTES:
                chunk, size = [], item.operation.size
                chunks.append((endpoint, chunk))
            chunk.append(item)
            filling[endpoint] = (chunk, size)
        return chunks

    def _fill(self, message: kv_pb2.Operation, item: _BatchItem) -> None:
        """Copies an operation into `message`, with a write's session and sequence number, or a read's consistency."""
        filled = fill_operation(message, item.operation)
        if item.reserved is not None:
            stamp(filled, item.reserved)
        elif self._stale and not item.operation.kind.writes:
            filled.consistency = types_pb2.CONSISTENCY_STALE

    def _on_result(self, item: _BatchItem, result: Any) -> CallFailure | None:
        """Records an operation's outcome from `result`, a protobuf result or `CallFailure`. If the operation must be
        retried, it returns the failure instead.
        """
        retry, operation = self._retry, item.operation
        if type(result) is not CallFailure:
            name = result.WhichOneof("result")
            if name == operation.kind.field:
                response = getattr(result, name)
                self._core.routes.learn_leader(response.header, retry.endpoint, stale=self._stale)
                try:
                    self._settle(item, operation.parse_result(response))
                except RaftCacheError as error:
                    self._settle(item, retry.annotate(error))
                return None
            result = failure_from_detail(result.error)
        failure: CallFailure = result
        self._core.authorization.on_failure(failure, retry.authorization)
        writes = operation.kind.writes
        decision = decide_retry(failure, writes=writes, stamped=item.reserved is not None, unknown=item.unknown)
        if decision is RetryDecision.AMBIGUOUS:
            retry.record_failure(failure)  # So that the next call avoids this endpoint.
            self._settle(item, retry.ambiguous_error(failure.error))
            return None
        if decision is RetryDecision.REFUSED:
            self._settle(item, retry.annotate(failure.error))
            return None
        item.unknown = decision is RetryDecision.RETRY and (item.unknown or (writes and not failure.definite))
        if decision is not RetryDecision.RETRY and item.reserved is not None:
            session = item.reserved.session
            self._release_sequence(item)
            if decision is RetryDecision.REOPEN_SESSION and self._core.sessions is not None:
                self._core.sessions.on_expired(session)
        return failure

    def _settle(self, item: _BatchItem, outcome: Outcome) -> None:
        """Records the final result or error of one operation of the batch, and releases its session sequence number."""
        assert not item.settled, f"operation {item.index} of a batch has two outcomes"
        self._outcomes[item.index] = outcome
        item.settled = True
        self._release_sequence(item)

    def _release_sequence(self, item: _BatchItem) -> None:
        reserved, item.reserved = item.reserved, None
        if reserved is not None:
            assert self._core.sessions is not None
            self._core.sessions.release(reserved)

    def _back_off(self, failure: CallFailure) -> Flow[None]:
        """Waits before the next round, or fails all pending operations if no retry is possible."""
        pause = self._retry.backoff(failure, at_once=self._retry_at_once)
        if pause is None:
            self._fail_pending(failure)
        elif pause:
            yield Pause(pause)

    def _fail_pending(self, failure: CallFailure) -> None:
        """Gives every pending operation its final error."""
        retry = self._retry
        for item in self._pending:
            retry.shard = item.shard
            if failure.retryable or item.unknown:
                self._settle(item, retry.final_error(failure, unknown=item.unknown))
            else:
                self._settle(item, retry.annotate(failure.error))
        self._pending = []


def _results_per_operation(response: Any, count: int, endpoint: str) -> Sequence[Any]:
    """Returns a protobuf result or a `CallFailure` for each of the `count` operations of a batch request."""
    if type(response) is CallFailure:
        return [response] * count
    results: Sequence[Any] = response.results
    if len(results) != count:
        short = RaftCacheError(f"{endpoint} returned results for {len(results)} of {count} operations")
        return [CallFailure(short, definite=False, retryable=False)] * count
    return results
