"""`PipelineStream`: a stream of batches with a bounded window.

Rules of this file:
- the window bounds what is read and not yet answered: batches, operations, bytes of requests, and bytes of answers. While
  any of them is full the stream is not read. HTTP/2 flow control then slows the client down, whether it sends too fast or
  does not read its answers;
- a batch that is refused as a whole (too large, expired, not decodable) gets its error as an answer; the stream lives on.
  Only a message that is no `PipelineRequest` at all ends it, because there is no id to answer it under;
- when the server stops, every batch that was read is answered, then the stream ends as UNAVAILABLE. A batch without an
  answer was never read, and had no effect.
"""

from collections import deque

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.kv.batch import Batch, BatchRunner
from raftcache.gateway.grpc.kv.response_limit import response_bytes_max
from raftcache.gateway.grpc.server.handlers import NO_DEADLINE, GrpcCall, StreamSink
from raftcache.gateway.grpc.server.parsing import parse_batch
from raftcache.gateway.grpc.server.status import error_status_of, fill_detail
from raftcache.v1 import kv_pb2


class PipelineStream:
    """One open stream; a `StreamHandler` to its front."""

    def __init__(self, gateway: Gateway, call: GrpcCall, sink: StreamSink) -> None:
        self._gateway = gateway
        self._sink = sink
        self._deadline_ns = call.deadline_ns
        self._reply_bytes_max = response_bytes_max(call.peer)
        self._runner = BatchRunner(gateway, call.peer, self._on_complete)
        self._batches = 0
        """Batches read whose answers the transport has not taken yet."""
        self._operations = 0
        """In flight: read and not answered."""
        self._bytes = 0
        """Of the requests in flight."""
        self._unsent_sizes: deque[int] = deque()
        """Bytes of each answer that the transport has not taken, in order."""
        self._unsent_bytes = 0
        self._running_batches = 0
        """Batches read and not answered."""
        self._final_error: RaftCacheError | None = None
        self._closing = False
        """No more will be read: the stream ends when all is answered."""
        self._finished = False
        self._was_reading = True
        try:
            gateway.check_cluster(call.peer.cluster)
        except RaftCacheError as error:
            self._final_error, self._closing = error, True
            self._maybe_finish()

    @property
    def reading(self) -> bool:
        """Whether the window has room."""
        settings = self._gateway.settings
        return (
            not self._closing
            and self._batches < settings.pipeline_batches_max
            and self._operations < settings.pipeline_operations_max
            and self._bytes < settings.pipeline_bytes_max
            and self._unsent_bytes + self._runner.unfinished_bytes < settings.pipeline_bytes_max
        )

    def receive(self, messages: list[bytes]) -> None:
        """Takes batches."""
        if self._finished or self._closing:
            # Read after the end: unanswered, and the stream's status says that what is unanswered had no effect.
            return
        now_ns = self._gateway.clock.monotonic_ns()
        done: list[Batch] = []
        try:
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
        """The client has sent its last batch."""
        self._closing = True
        self._maybe_finish()

    def sent(self, count: int) -> None:
        """The transport has taken answers."""
        self._batches -= count
        for _ in range(count):
            self._unsent_bytes -= self._unsent_sizes.popleft()
        assert self._batches >= self._running_batches, (
            f"{self._batches} batches in the window, {self._running_batches} unanswered"
        )
        self._maybe_resume()

    def drain(self) -> None:
        """The server is stopping."""
        if not self._closing:
            self._closing = True
            self._final_error = Unavailable(
                "this node is stopping; what was not answered was not read, and had no effect"
            )
            self._maybe_finish()

    def cancel(self) -> None:
        """The client is gone."""
        if not self._finished:
            self._finished = True
            self._closing = True
            self._runner.stop()

    def _start_batch(self, data: bytes, now_ns: int, done: list[Batch]) -> None:
        """Starts one batch, or puts it among `done` if nothing of it reaches the node."""
        operations_max = self._gateway.settings.batch_operations_max
        request, operations = parse_batch(kv_pb2.PipelineRequest.FromString, data, operations_max)
        response = kv_pb2.PipelineResponse(request_id=request.request_id)
        batch = Batch(response, len(operations), len(data), self._reply_bytes_max)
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
        if not batch.remaining:
            done.append(batch)

    def _deadline_of(self, timeout_ms: int, now_ns: int) -> int:
        own_ns = now_ns + timeout_ms * NS_PER_MS if timeout_ms else NO_DEADLINE
        return self._gateway.effective_deadline(min(own_ns, self._deadline_ns), now_ns)

    def _on_complete(self, batches: list[Batch]) -> None:
        if self._finished:
            return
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
        reading = self.reading
        if reading and not self._was_reading and not self._finished:
            self._sink.resume()
        self._was_reading = reading

    def _maybe_finish(self) -> None:
        if self._closing and not self._running_batches and not self._finished:
            self._finished = True
            self._sink.finish(None if self._final_error is None else error_status_of(self._final_error))
