"""gRPC's server reflection, on the contract of `handlers`: the answers are made by the grpcio-reflection package.

Its messages are of v1alpha. Those of v1 are the same on the wire, so both names are served, and tools that know only one of
them find what they look for.
"""

from collections.abc import Iterator
from typing import Final

from google.protobuf.message import DecodeError
from grpc_reflection.v1alpha import reflection, reflection_pb2

from raftcache.gateway.grpc.server.handlers import ErrorStatus, GrpcCall, StreamService, StreamSink
from raftcache.net.http2.grpc_wire import INVALID_ARGUMENT

SERVICES: Final = ("grpc.reflection.v1alpha.ServerReflection", "grpc.reflection.v1.ServerReflection")
_UNSENT_RESPONSES_MAX: Final = 16
"""Not taken by the transport; the largest, a file and all that it imports, has some 50 KiB."""


class ReflectionService:
    """Knows the services by name. Is the `StreamService` of both versions."""

    def __init__(self, services: tuple[str, ...]) -> None:
        self._servicer = reflection.ReflectionServicer((*services, SERVICES[0]))

    def stream_methods(self) -> dict[str, StreamService]:
        """The methods."""
        return {f"/{service}/ServerReflectionInfo": self for service in SERVICES}

    def open(self, call: GrpcCall, sink: StreamSink) -> "_ReflectionStream":
        """Begins a conversation."""
        return _ReflectionStream(self, sink)

    def respond(self, message: bytes) -> bytes:
        """The answer to one question. Raises: `DecodeError`."""
        request = reflection_pb2.ServerReflectionRequest.FromString(message)
        responses: Iterator[reflection_pb2.ServerReflectionResponse]
        responses = self._servicer.ServerReflectionInfo(iter([request]), None)
        encoded: bytes = next(responses).SerializeToString()
        return encoded


class _ReflectionStream:
    """One stream of questions and answers."""

    def __init__(self, service: ReflectionService, sink: StreamSink) -> None:
        self._service = service
        self._sink = sink
        self._unsent = 0

    @property
    def reading(self) -> bool:
        return self._unsent < _UNSENT_RESPONSES_MAX

    def receive(self, messages: list[bytes]) -> None:
        try:
            responses = [self._service.respond(message) for message in messages]
        except DecodeError:
            self._sink.finish(ErrorStatus(INVALID_ARGUMENT, "not a ServerReflectionRequest"))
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
        """Nothing is kept."""
