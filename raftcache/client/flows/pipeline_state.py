"""A pipeline without its transport: what was enqueued, what is in flight, and what an answer or an end means for it.

    enqueue ──► queue ──► next_request ──► in flight ──► on_response ──► settled
                                               └───────── on_end ──────► settled: without effect, or ambiguous

Rules of this file:
- nothing is repeated: what was sent keeps its order because it is sent once. Operations on one key take effect in the order
  in which they were enqueued;
- the window bounds the operations that are enqueued and not answered; callers that find it full wait;
- operations that are enqueued while a request is being written leave together in the next one;
- a stream with an overdue answer counts as broken, and is ended by `pipelines`;
- this file settles no future: it returns what became of each operation, and `pipelines` tells the futures.
"""

from collections import deque
from dataclasses import replace
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from raftcache.client.flows.failure import CallFailure, failure_from_detail
from raftcache.client.model.errors import AmbiguousResult, ClientClosed, ConditionFailed
from raftcache.client.model.ops import Operation, fill_operation
from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import BatchTooLarge, RaftCacheError, Unavailable
from raftcache.v1 import kv_pb2

REQUEST_OPERATIONS_MAX = 250
"""Of one request: a sixteenth of the operations that the server reads ahead, and a quarter of its limit for one batch."""
REQUEST_BYTES_MAX = 1 << 20
"""... and of keys and values; a larger operation goes alone."""
GRACE_SECONDS = 1.0
"""How much later than its deadline an answer may come: the server refuses in time, and the answer has its way to go."""


class FutureLike(Protocol):
    """A `concurrent.futures.Future` or an `asyncio.Future`."""

    def set_result(self, result: Any, /) -> None: ...

    def set_exception(self, exception: BaseException, /) -> None: ...

    def done(self) -> bool: ...


F = TypeVar("F", bound=FutureLike)


class _Enqueued(NamedTuple, Generic[F]):
    """One operation and who waits for it."""

    operation: Operation[Any]
    future: F


class _SentRequest(NamedTuple, Generic[F]):
    """One request in flight."""

    items: list[_Enqueued[F]]
    expires_ns: int


class OperationOutcome(NamedTuple, Generic[F]):
    """What became of one operation."""

    future: F
    result: Any
    error: RaftCacheError | None

    def apply(self) -> None:
        """Tells the future, unless somebody cancelled it."""
        if self.future.done():
            return
        if self.error is None:
            self.future.set_result(self.result)
        else:
            self.future.set_exception(self.error)


class PipelineState(Generic[F]):
    """One pipeline. Not safe with threads: its user sees to that."""

    def __init__(self, endpoint: str, timeout: float, window: int, clock: Clock, namespace: str = "") -> None:
        self.endpoint = endpoint
        self._namespace = namespace
        self._timeout = timeout
        self.response_timeout = timeout + GRACE_SECONDS
        """Seconds from a request to the latest moment of its answer."""
        self._window = window
        self._clock = clock
        self._queue: deque[_Enqueued[F]] = deque()
        self._in_flight: dict[int, _SentRequest[F]] = {}
        """By request id, in the order of sending."""
        self._next_id = 1
        self._unfinished = 0
        """Operations enqueued whose callers do not know the outcome."""
        self.closing = False
        """No more will be enqueued."""
        self.broken: RaftCacheError | None = None
        """Why nothing more will be answered, once that is so."""
        self.failing = False
        """The latest operation has failed in a way that another node might avoid."""

    def can_enqueue(self) -> bool:
        """Whether an operation may be enqueued; also true where it will be refused."""
        return self._unfinished < self._window or self.broken is not None or self.closing

    def enqueue(self, operation: Operation[Any], future: F) -> None:
        """Takes an operation. Raises: `ClientClosed`, or why the stream is broken; definite."""
        if self.closing:
            raise ClientClosed("the pipeline is closed")
        if self.broken is not None:
            raise Unavailable(f"the pipeline to {self.endpoint} is broken; this was not sent: {self.broken.message}")
        self._queue.append(_Enqueued(operation, future))
        self._unfinished += 1

    def next_request(self) -> kv_pb2.PipelineRequest | None:
        """What to send next; None: nothing at the moment."""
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
        """Takes an answer."""
        sent = self._in_flight.pop(response.request_id, None)
        if sent is None:
            return []
        if response.HasField("error"):
            failure = failure_from_detail(response.error)
            return [self._outcome_of_failure(item, failure) for item in sent.items]
        if len(response.results) != len(sent.items):
            short = RaftCacheError(f"{self.endpoint} answered {len(response.results)} of {len(sent.items)} operations")
            return [
                self._outcome_of_failure(item, CallFailure(short, definite=False, retryable=False))
                for item in sent.items
            ]
        return [
            self._outcome_of_result(item, result) for item, result in zip(sent.items, response.results, strict=True)
        ]

    def on_end(self, failure: CallFailure | None) -> list[OperationOutcome[F]]:
        """The stream has ended; `failure` is its status, None if that is OK. A status with details of ours says that what was
        not answered had no effect; without them nobody knows."""
        if failure is None:
            failure = CallFailure(
                Unavailable(f"{self.endpoint} ended the pipeline before it answered everything"),
                definite=False,
                retryable=False,
            )
        elif isinstance(failure.error, BatchTooLarge) and len(self._in_flight) > 1:
            # One message was refused, nobody says which; those before it may have been carried out.
            failure = replace(failure, definite=False)
        if self.broken is None:
            self.broken = failure.error
        settled = [self._outcome_of_failure(item, failure) for sent in self._in_flight.values() for item in sent.items]
        never_sent = CallFailure(Unavailable(f"not sent: {failure.error.message}"), definite=True, retryable=True)
        settled += [self._outcome_of_failure(item, never_sent) for item in self._queue]
        self._in_flight.clear()
        self._queue.clear()
        return settled

    def on_delivered(self, settled: list[OperationOutcome[F]]) -> None:
        """The callers know: there is room for as many operations. Slow callbacks of futures therefore slow the pipeline down."""
        self._unfinished -= len(settled)

    def expires_in(self) -> float | None:
        """Seconds until the stream counts as broken, if no answer comes; None: nothing is awaited."""
        for sent in self._in_flight.values():
            return max(0.0, (sent.expires_ns - self._clock.monotonic_ns()) / NS_PER_SECOND)
        return None

    def finished(self) -> bool:
        """Whether everything was answered, and no more will come."""
        return (self.closing and not self._unfinished) or self.broken is not None

    def _outcome_of_result(self, item: _Enqueued[F], result: kv_pb2.OperationResult) -> OperationOutcome[F]:
        name = result.WhichOneof("result")
        if name != item.operation.kind.field:
            return self._outcome_of_failure(item, failure_from_detail(result.error))
        self.failing = False
        try:
            return OperationOutcome(item.future, item.operation.parse_result(getattr(result, name)), None)
        except (ConditionFailed, RaftCacheError) as error:
            return OperationOutcome(item.future, None, self._annotate(error))

    def _outcome_of_failure(self, item: _Enqueued[F], failure: CallFailure) -> OperationOutcome[F]:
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
