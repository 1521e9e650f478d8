"""The standard gRPC server reflection service. The grpcio-reflection package builds the responses.

Its messages are those of v1alpha. They are the same on the wire in v1, so both service names are served, for tools that
know only one.
"""

from collections.abc import Iterator
from typing import Final

from google.protobuf.message import DecodeError
from grpc_reflection.v1alpha import reflection, reflection_pb2

from raftcache.auth.authorizer import Authorizer
from raftcache.errors import RaftCacheError
from raftcache.gateway.grpc.server.handlers import ErrorStatus, GrpcCall, StreamService, StreamSink
from raftcache.gateway.grpc.server.sign_in import RightsSubscription
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.net.http2.grpc_wire import INVALID_ARGUMENT

SERVICES: Final = ("grpc.reflection.v1alpha.ServerReflection", "grpc.reflection.v1.ServerReflection")
_UNSENT_RESPONSES_MAX: Final = 16
"""The number of unsent responses at which a reflection stream stops reading. The largest response, a file with all its
imports, has about 50 KiB.
"""


class ReflectionService:
    """The `StreamService` that describes the named services to tools such as grpcurl."""

    def __init__(self, services: tuple[str, ...], authorizer: Authorizer) -> None:
        self._authorizer = authorizer
        self._servicer = reflection.ReflectionServicer((*services, SERVICES[0]))

    def stream_methods(self) -> dict[str, StreamService]:
        return {f"/{service}/ServerReflectionInfo": self for service in SERVICES}

    def open(self, call: GrpcCall, sink: StreamSink) -> "_ReflectionStream":
        return _ReflectionStream(self, self._authorizer, call, sink)

    def respond(self, message: bytes) -> bytes:
        """Returns the response to one `ServerReflectionRequest`. Raises: `DecodeError` if that is malformed."""
        request = reflection_pb2.ServerReflectionRequest.FromString(message)
        responses: Iterator[reflection_pb2.ServerReflectionResponse]
        responses = self._servicer.ServerReflectionInfo(iter([request]), None)
        encoded: bytes = next(responses).SerializeToString()
        return encoded


class _ReflectionStream:
    """The `StreamHandler` of one reflection stream, which sends one response for each request."""

    def __init__(self, service: ReflectionService, authorizer: Authorizer, call: GrpcCall, sink: StreamSink) -> None:
        self._service = service
        self._sink = sink
        self._unsent = 0
        self._authorizer = authorizer
        self._call = call
        self._subscription = RightsSubscription(authorizer, call.peer.login, self._check_caller)

    def _check_caller(self) -> None:
        """Ends the reflection stream if its client is no longer signed in."""
        try:
            self._authorizer.permissions(self._call.peer.login, self._call.method)
        except RaftCacheError as error:
            self._sink.finish(error_status_of(error))

    @property
    def reading(self) -> bool:
        return self._unsent < _UNSENT_RESPONSES_MAX

    def receive(self, messages: list[bytes]) -> None:
        """Responds to each request. A malformed one ends the stream with INVALID_ARGUMENT."""
        try:
            responses = [self._service.respond(message) for message in messages]
        except DecodeError:
            self._sink.finish(ErrorStatus(INVALID_ARGUMENT, "the message is not a ServerReflectionRequest"))
            return
        self._unsent += len(responses)
        self._sink.send(responses)

    def half_close(self) -> None:
        self._sink.finish(None)

    def sent(self, count: int) -> None:
        was_reading, self._unsent = self.reading, self._unsent - count
        if not was_reading and self.reading:
            self._sink.resume()

    def drain(self) -> None:
        self._sink.finish(None)

    def cancel(self) -> None:
        self._subscription.close()
