"""The state of a pipeline, without I/O: its queued operations, its requests in flight, and their outcomes.

    enqueue ──► queue ──► next_request ──► in flight ──► on_response ──► a result or an error
                                               └───────── on_end ──────► an error: without effect, or ambiguous

Rules of this file:
- nothing is retried, which keeps the order: operations on one key take effect in the order in which they were enqueued;
- the *window* limits the operations that are enqueued and have no outcome yet. Callers wait while it is full;
- operations that are enqueued while a request is being written are sent together in the next one;
- a stream with an overdue response counts as broken, and `pipelines` ends it;
- this file returns the outcome of each operation, and `pipelines` completes the futures.
"""

from collections import deque
from dataclasses import replace
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from raftcache.client.flows.failure import CallFailure, failure_from_detail
from raftcache.client.model.errors import AmbiguousResult, ClientClosed, ConditionFailed
from raftcache.client.model.ops import Operation, fill_operation
from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import BatchTooLarge, PermissionDenied, RaftCacheError, Unauthenticated, Unavailable
from raftcache.v1 import kv_pb2

REQUEST_OPERATIONS_MAX = 250
"""The maximum number of operations in one pipeline request: a sixteenth of what the server reads ahead, and a quarter
of its limit for one batch.
"""
REQUEST_BYTES_MAX = 1 << 20
"""The maximum bytes of keys and values in one pipeline request. A larger operation is sent alone."""
GRACE_SECONDS = 1.0
"""How long past a request's deadline a pipeline waits for the response. The server fails the request at the deadline,
and that response needs time to arrive.
"""


class FutureLike(Protocol):
    """The methods that `concurrent.futures.Future` and `asyncio.Future` have in common."""

    def set_result(self, result: Any, /) -> None:
        """Completes the future with the result of its operation."""

    def set_exception(self, exception: BaseException, /) -> None:
        """Completes the future with the error of its operation."""

    def done(self) -> bool:
        """Returns whether the future is completed or cancelled."""


F = TypeVar("F", bound=FutureLike)


class _Enqueued(NamedTuple, Generic[F]):
    """An operation in a pipeline, and the future that receives its result."""

    operation: Operation[Any]
    future: F


class _SentRequest(NamedTuple, Generic[F]):
    """A pipeline request in flight: its operations, and the monotonic time at which its response is overdue."""

    items: list[_Enqueued[F]]
    expires_ns: int


class OperationOutcome(NamedTuple, Generic[F]):
    """The result or error of one pipelined operation, with the future that is to receive it."""

    future: F
    result: Any
    error: RaftCacheError | None

    def apply(self) -> None:
        """Completes the future with the result or error, unless it was cancelled."""
        if self.future.done():
            return
        if self.error is None:
            self.future.set_result(self.result)
        else:
            self.future.set_exception(self.error)


class PipelineState(Generic[F]):
    """The queued operations and the in-flight requests of one pipeline. It is not thread-safe."""

    def __init__(self, endpoint: str, timeout: float, window: int, clock: Clock, namespace: str = "") -> None:
        self.endpoint = endpoint
        self._namespace = namespace
        self._timeout = timeout
        self.response_timeout = timeout + GRACE_SECONDS
        """The seconds after which a request's response is overdue, so that the stream counts as broken."""
        self._window = window
        self._clock = clock
        self._queue: deque[_Enqueued[F]] = deque()
        self._in_flight: dict[int, _SentRequest[F]] = {}
        """The requests that await a response, by request id, in the order of sending."""
        self._next_id = 1
        self._unfinished = 0
        """The number of enqueued operations whose futures are not completed yet."""
        self.closing = False
        """Whether the pipeline is being closed, and accepts no more operations."""
        self.broken: RaftCacheError | None = None
        """The error that ended the pipeline's stream, or None while the stream works."""
        self.failing = False
        """Whether the latest operation has failed in a way that another node might avoid."""

    def can_enqueue(self) -> bool:
        """Returns whether `enqueue` may be called without waiting. Either the window has room, or the pipeline has
        ended and `enqueue` will raise.
        """
        return self._unfinished < self._window or self.broken is not None or self.closing

    def enqueue(self, operation: Operation[Any], future: F) -> None:
        """Queues an operation, whose outcome will go to `future`. Raises: `ClientClosed`; `Unavailable` if the
        stream is broken; `Unauthenticated` or `PermissionDenied` if that broke it. The operation is then not sent.
        """
        if self.closing:
            raise ClientClosed("the pipeline is closed")
        if self.broken is not None:
            raise _not_sent(f"the pipeline to {self.endpoint} is broken; this was not sent", self.broken)
        self._queue.append(_Enqueued(operation, future))
        self._unfinished += 1

    def next_request(self) -> kv_pb2.PipelineRequest | None:
        """Returns the next request, which now counts as in flight, or None if there is nothing to send."""
        queue = self._queue
        if not queue or self.broken is not None:
            return None
        request = kv_pb2.PipelineRequest(
            request_id=self._next_id, timeout_ms=max(1, int(self._timeout * 1000)), namespace=self._namespace
        )
        items: list[_Enqueued[F]] = []
        size = 0
        while queue and len(items) < REQUEST_OPERATIONS_MAX:
            size += queue[0].operation.size
            if items and size > REQUEST_BYTES_MAX:
                break
            item = queue.popleft()
            fill_operation(request.operations.add(), item.operation)
            items.append(item)
        expires_ns = self._clock.monotonic_ns() + int(self.response_timeout * NS_PER_SECOND)
        self._in_flight[self._next_id] = _SentRequest(items, expires_ns)
        self._next_id += 1
        return request

    def on_response(self, response: kv_pb2.PipelineResponse) -> list[OperationOutcome[F]]:
        """Matches a response with its request, and returns the outcome of each of its operations."""
        sent = self._in_flight.pop(response.request_id, None)
        if sent is None:
            return []
        if response.HasField("error"):
            failure = failure_from_detail(response.error)
            return [self._outcome_of_failure(item, failure) for item in sent.items]
        if len(response.results) != len(sent.items):
            short = RaftCacheError(
                f"{self.endpoint} returned results for {len(response.results)} of {len(sent.items)} operations"
            )
            return [
                self._outcome_of_failure(item, CallFailure(short, definite=False, retryable=False))
                for item in sent.items
            ]
        return [
            self._outcome_of_result(item, result) for item, result in zip(sent.items, response.results, strict=True)
        ]

    def on_end(self, failure: CallFailure | None) -> list[OperationOutcome[F]]:
        """Marks the pipeline as broken because its gRPC stream has ended, and returns an error for each unfinished
        operation.

        `failure` is the stream's status, or None if that is OK. Writes in flight get `AmbiguousResult`, unless the
        failure proves that they had no effect.
        """
        if failure is None:
            failure = CallFailure(
                Unavailable(f"{self.endpoint} ended the pipeline before it had sent all responses"),
                definite=False,
                retryable=False,
            )
        elif isinstance(failure.error, BatchTooLarge) and len(self._in_flight) > 1:
            # The status does not say which message was refused. Those before it may have been executed.
            failure = replace(failure, definite=False)
        elif isinstance(failure.error, Unauthenticated | PermissionDenied) and not failure.unreachable:
            # Access may have been revoked after the node had accepted the requests in flight.
            failure = replace(failure, definite=False)
        if self.broken is None:
            self.broken = failure.error
        settled = [self._outcome_of_failure(item, failure) for sent in self._in_flight.values() for item in sent.items]
        never_sent = CallFailure(_not_sent("not sent", failure.error), definite=True, retryable=True)
        settled += [self._outcome_of_failure(item, never_sent) for item in self._queue]
        self._in_flight.clear()
        self._queue.clear()
        return settled

    def on_delivered(self, settled: list[OperationOutcome[F]]) -> None:
        """Stops counting the finished operations `settled` against the window. It is called only after their futures
        are completed, so that slow callbacks slow down the pipeline.
        """
        self._unfinished -= len(settled)

    def expires_in(self) -> float | None:
        """Returns the seconds until the oldest request's response is overdue, or None if no request is in flight."""
        for sent in self._in_flight.values():
            return max(0.0, (sent.expires_ns - self._clock.monotonic_ns()) / NS_PER_SECOND)
        return None

    def finished(self) -> bool:
        """Returns whether the pipeline is broken, or is closing and has completed all its operations."""
        return (self.closing and not self._unfinished) or self.broken is not None

    def _outcome_of_result(self, item: _Enqueued[F], result: kv_pb2.OperationResult) -> OperationOutcome[F]:
        """Converts the protobuf result of one operation to its outcome."""
        name = result.WhichOneof("result")
        if name != item.operation.kind.field:
            return self._outcome_of_failure(item, failure_from_detail(result.error))
        self.failing = False
        try:
            return OperationOutcome(item.future, item.operation.parse_result(getattr(result, name)), None)
        except (ConditionFailed, RaftCacheError) as error:
            return OperationOutcome(item.future, None, self._annotate(error))

    def _outcome_of_failure(self, item: _Enqueued[F], failure: CallFailure) -> OperationOutcome[F]:
        """Returns the outcome of a failed operation. A write that may have been applied gets `AmbiguousResult`."""
        error, self.failing = failure.error, failure.retryable
        if item.operation.kind.writes and not failure.definite:
            error = AmbiguousResult(f"the write may have been applied: {error.message}", metadata=dict(error.metadata))
            error.shard = failure.error.shard
            error.__cause__ = failure.error
        return OperationOutcome(item.future, None, self._annotate(error))

    def _annotate(self, error: RaftCacheError) -> RaftCacheError:
        error.node = self.endpoint
        error.attempts = 1
        return error


def _not_sent(message: str, cause: RaftCacheError) -> RaftCacheError:
    """Returns the error for an operation that was not sent because `cause` ended its pipeline. The error is normally
    `Unavailable`. `Unauthenticated` and `PermissionDenied` keep their type, because a new pipeline would fail in the
    same way.
    """
    kind = type(cause) if isinstance(cause, Unauthenticated | PermissionDenied) else Unavailable
    return kind(f"{message}: {cause.message}")
