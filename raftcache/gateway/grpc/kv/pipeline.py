"""The `Pipeline` method: a bidirectional stream of batches with a bounded window.

Rules of this file:
- The window bounds the work that was read and has no response yet: batches, operations, request bytes and response
  bytes. While any of them is full, the stream is not read. HTTP/2 flow control then slows the client down, whether it
  sends too fast or does not read its responses.
- A batch that is refused as a whole (too large, expired, not decodable) gets its error as a response, and the stream
  continues. Only a message that is not a `PipelineRequest` ends it, because it has no id to respond under.
- Each operation is authorized on its own. If the client is no longer signed in, the stream ends as when the server stops.
- When the server stops, every batch that was read gets its response, and then the stream ends as UNAVAILABLE. A batch
  without a response was never read, and had no effect.
"""

from collections import deque

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.gateway.caller import NO_DEADLINE
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.idempotency import refuse_idempotency_key
from raftcache.gateway.grpc.kv.batch import Batch, BatchRunner
from raftcache.gateway.grpc.kv.response_limit import response_bytes_max
from raftcache.gateway.grpc.server.handlers import GrpcCall, StreamSink
from raftcache.gateway.grpc.server.parsing import parse_batch
from raftcache.gateway.grpc.server.sign_in import RightsSubscription
from raftcache.gateway.grpc.server.status import error_status_of, fill_detail
from raftcache.net.http2.grpc_wire import STATUS_NAMES
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME
from raftcache.v1 import kv_pb2


class PipelineStream:
    """The `StreamHandler` of one `Pipeline` call. It runs the batches concurrently, and sends one response for each."""

    def __init__(self, gateway: Gateway, call: GrpcCall, sink: StreamSink) -> None:
        self._gateway = gateway
        self._call = call
        self._sink = sink
        self._deadline_ns = call.deadline_ns
        self._reply_bytes_max = response_bytes_max(call.peer)
        self._runner = BatchRunner(gateway, call.peer, self._on_complete)
        self._batches = 0
        """The number of batches that were read and whose responses the transport has not taken yet."""
        self._operations = 0
        """The number of operations in the batches that are still running."""
        self._bytes = 0
        """The request bytes of the batches that are still running."""
        self._unsent_sizes: deque[int] = deque()
        """The size of each response that the transport has not taken yet, in order."""
        self._unsent_bytes = 0
        self._running_batches = 0
        """The number of batches that were read and have no response yet."""
        self._final_error: RaftCacheError | None = None
        self._closing = False
        """Whether the stream has stopped reading. It ends once every running batch has its response."""
        self._finished = False
        self._was_reading = True
        self._subscription = RightsSubscription(gateway.authorizer, call.peer.login, self._check_sign_in)
        try:
            gateway.check_cluster(call.peer.cluster)
            refuse_idempotency_key(call, "a Batch call supports it")
        except RaftCacheError as error:
            self._close(error)

    def _check_sign_in(self) -> None:
        """Closes the stream if its client is no longer signed in, or this node's auth table is missing or may be stale."""
        try:
            self._gateway.authorizer.permissions(self._call.peer.login, self._call.method)
        except RaftCacheError as error:
            self._close(error)

    def _close(self, error: RaftCacheError) -> None:
        """Stops reading, and ends the stream with `error` once its running batches have their responses."""
        if not self._closing:
            self._final_error, self._closing = error, True
            self._maybe_finish()

    @property
    def reading(self) -> bool:
        """Whether the stream is open and its window has room."""
        settings = self._gateway.settings
        return (
            not self._closing
            and self._batches < settings.pipeline_batches_max
            and self._operations < settings.pipeline_operations_max
            and self._bytes < settings.pipeline_bytes_max
            and self._unsent_bytes + self._runner.unfinished_bytes < settings.pipeline_bytes_max
        )

    def receive(self, messages: list[bytes]) -> None:
        if self._finished or self._closing:
            # Messages after the end get no response. The stream's status tells the client that such batches had no
            # effect.
            return
        now_ns = self._gateway.clock.monotonic_ns()
        done: list[Batch] = []
        try:
            self._gateway.authorizer.permissions(self._call.peer.login, self._call.method)
            for data in messages:
                self._start_batch(data, now_ns, done)
        except RaftCacheError as error:
            self._final_error = error
            self._closing = True
        self._runner.flush()
        self._was_reading = self.reading
        if done:
            self._on_complete(done)
        else:
            self._maybe_finish()

    def half_close(self) -> None:
        """Ends the stream once all batches have their responses, because the client sends no more."""
        self._closing = True
        self._maybe_finish()

    def sent(self, count: int) -> None:
        """Notes that `count` responses were sent, and resumes reading if the window now has room."""
        self._batches -= count
        for _ in range(count):
            self._unsent_bytes -= self._unsent_sizes.popleft()
        assert self._batches >= self._running_batches, (
            f"{self._batches} batches in the window, {self._running_batches} running"
        )
        self._maybe_resume()

    def drain(self) -> None:
        self._close(
            Unavailable("this node is stopping; batches that received no response were not processed and had no effect")
        )

    def cancel(self) -> None:
        self._subscription.close()
        self._finished = self._closing = True
        self._runner.stop()

    def _start_batch(self, data: bytes, now_ns: int, done: list[Batch]) -> None:
        """Queues the operations of one `PipelineRequest`. A batch that is empty or refused as a whole goes to `done`."""
        operations_max = self._gateway.limits.batch_operations_max
        request, operations = parse_batch(kv_pb2.PipelineRequest.FromString, data, operations_max)
        response = kv_pb2.PipelineResponse(request_id=request.request_id)
        batch = Batch(response, len(operations), len(data), self._reply_bytes_max)
        batch.begun_ns = now_ns
        self._batches += 1
        self._running_batches += 1
        self._bytes += len(data)
        self._operations += len(operations)
        try:
            self._gateway.check_request_size("", data)
            self._gateway.check_batch_size(len(operations))
            self._runner.add(batch, operations, request.namespace, self._deadline_of(request.timeout_ms, now_ns))
        except RaftCacheError as error:
            fill_detail(response.error, error)
            self._gateway.report_error(self._call.peer.login, "Pipeline", request.namespace or DEFAULT_NAME, error)
        if not batch.remaining:
            done.append(batch)

    def _deadline_of(self, timeout_ms: int, now_ns: int) -> int:
        """Returns the deadline of a batch: the earlier of its `timeout_ms` and the stream's deadline, capped by
        `deadline_max_ms`. Raises: `DeadlineExpired`.
        """
        own_ns = now_ns + timeout_ms * NS_PER_MS if timeout_ms else NO_DEADLINE
        return self._gateway.effective_deadline(min(own_ns, self._deadline_ns), now_ns)

    def _record_metrics(self, batches: list[Batch]) -> None:
        """Records the status and the duration of each finished batch in the metrics, as a call of `Pipeline`."""
        metrics, now_ns = self._gateway.metrics, self._gateway.clock.monotonic_ns()
        if metrics is not None:
            for batch in batches:
                response = batch.response
                assert isinstance(response, kv_pb2.PipelineResponse), type(response)
                code = STATUS_NAMES[response.error.code] if response.HasField("error") else "OK"
                metrics.rpc("Pipeline", code, now_ns - batch.begun_ns)

    def _on_complete(self, batches: list[Batch]) -> None:
        """Sends the responses of finished batches, and takes their operations and request bytes out of the window."""
        if self._finished:
            return
        self._record_metrics(batches)
        for batch in batches:
            self._operations -= batch.operation_count
            self._bytes -= batch.request_bytes
        self._running_batches -= len(batches)
        assert self._running_batches >= 0 <= self._operations, (
            f"{self._running_batches} batches, {self._operations} operations"
        )
        responses = [batch.encode() for batch in batches]
        sizes = [len(response) for response in responses]
        self._unsent_sizes.extend(sizes)
        self._unsent_bytes += sum(sizes)
        self._sink.send(responses)
        self._maybe_finish()
        self._maybe_resume()

    def _maybe_resume(self) -> None:
        """Has the server read the stream again if the window was full and now has room."""
        reading = self.reading
        if reading and not self._was_reading and not self._finished:
            self._sink.resume()
        self._was_reading = reading

    def _maybe_finish(self) -> None:
        if self._closing and not self._running_batches and not self._finished:
            self._finished = True
            self._sink.finish(None if self._final_error is None else error_status_of(self._final_error))
