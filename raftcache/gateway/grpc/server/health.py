"""The standard gRPC health service, `grpc.health.v1.Health`."""

from collections.abc import Iterable
from typing import Final

from google.protobuf.message import DecodeError
from grpc_health.v1 import health_pb2

from raftcache.gateway.grpc.server.handlers import AwaitedMethod, ErrorStatus, GrpcCall, StreamService, StreamSink
from raftcache.net.http2.grpc_wire import INVALID_ARGUMENT, NOT_FOUND

SERVICE: Final = "grpc.health.v1.Health"
REQUEST_BYTES_MAX: Final = 512
"""A health request must be small, because its service name is echoed in errors, and kept for each `Watch`."""
LIVENESS: Final = "liveness"
READINESS: Final = "readiness"
"""The service name for the node's readiness. Clients may also ask for `LIVENESS`, "" or a gRPC service."""
_NOT_A_REQUEST: Final = ErrorStatus(INVALID_ARGUMENT, "the message is not a HealthCheckRequest")

_Status = health_pb2.HealthCheckResponse


class HealthService:
    """Keeps a serving status for each service name, and notifies its watchers. It is the `StreamService` of `Watch`."""

    def __init__(self, services: Iterable[str]) -> None:
        """`LIVENESS` starts as SERVING. `services`, the whole server ("") and `READINESS` start as NOT_SERVING."""
        self._services = ("", *services)
        self._statuses: dict[str, int] = {LIVENESS: _Status.SERVING}
        self._watchers: dict[_HealthWatch, None] = {}
        self.set(serving=False, ready=False)

    def awaited_methods(self) -> dict[str, AwaitedMethod]:
        """Returns the health service's unary methods, `Check` and `List`, by full name."""
        return {f"/{SERVICE}/Check": self._check, f"/{SERVICE}/List": self._list}

    def stream_methods(self) -> dict[str, StreamService]:
        return {f"/{SERVICE}/Watch": self}

    def set(self, *, serving: bool, ready: bool) -> None:
        """Sets the status of all gRPC services (`serving`) and of `READINESS` (`ready`)."""
        self._statuses |= dict.fromkeys(self._services, _status_of(serving)) | {READINESS: _status_of(ready)}
        self._notify_watchers()

    def shut_down(self) -> None:
        """Sets every health status, including "liveness", to NOT_SERVING, and notifies the watching clients."""
        self._statuses = dict.fromkeys(self._statuses, _Status.NOT_SERVING)
        self._notify_watchers()

    def _notify_watchers(self) -> None:
        for watcher in list(self._watchers):
            watcher.send_status()

    def status(self, name: str) -> int | None:
        """Returns the protobuf `ServingStatus` of the service `name`, or None if the name is unknown."""
        return self._statuses.get(name)

    async def _check(self, call: GrpcCall) -> bytes | ErrorStatus:
        """Returns a service's status, NOT_FOUND for an unknown name, or INVALID_ARGUMENT for a malformed request."""
        name = _service_name_of(call.message)
        if name is None:
            return _NOT_A_REQUEST
        status = self._statuses.get(name)
        if status is None:
            return ErrorStatus(NOT_FOUND, f"there is no service {name!r} here")
        return _encode_status(status)

    async def _list(self, call: GrpcCall) -> bytes | ErrorStatus:
        response = health_pb2.HealthListResponse()
        for name, status in self._statuses.items():
            response.statuses[name].status = status
        encoded: bytes = response.SerializeToString()
        return encoded

    def open(self, call: GrpcCall, sink: StreamSink) -> "_HealthWatch":
        watcher = _HealthWatch(self, sink)
        self._watchers[watcher] = None
        return watcher

    def forget(self, watcher: "_HealthWatch") -> None:
        """Unregisters a health `Watch` stream that has ended."""
        self._watchers.pop(watcher, None)


class _HealthWatch:
    """One health `Watch` stream. At most one status is in flight, so a slow client skips to the latest."""

    def __init__(self, health: HealthService, sink: StreamSink) -> None:
        self._health = health
        self._sink = sink
        self._name: str | None = None
        self._last_sent: int | None = None
        self._sending = False
        """Whether a status was sent that the transport has not taken yet."""

    @property
    def reading(self) -> bool:
        """Whether the client's only request, which names the service, is still to come."""
        return self._name is None

    def receive(self, messages: list[bytes]) -> None:
        """Sends the status of the named service. A malformed request ends the stream."""
        name = _service_name_of(messages[0])
        if name is None:
            self._sink.finish(_NOT_A_REQUEST)
            return
        self._name = name
        self.send_status()

    def send_status(self) -> None:
        """Sends the health status if it has changed, unless the previous one is still being sent."""
        if self._name is None or self._sending:
            return
        status = self._health.status(self._name)
        # An unknown name is no error here: it may become known.
        number = _Status.SERVICE_UNKNOWN if status is None else status
        if number != self._last_sent:
            self._last_sent = number
            self._sending = True
            self._sink.send([_encode_status(number)])

    def half_close(self) -> None:
        """Handles the end of the client's input. The watch goes on, or fails if the client has not named a service."""
        if self._name is None:
            self._sink.finish(_NOT_A_REQUEST)

    def sent(self, count: int) -> None:
        self._sending = False
        self.send_status()

    def drain(self) -> None:
        self._sink.finish(None)

    def cancel(self) -> None:
        self._health.forget(self)


def _status_of(serving: bool) -> int:
    return int(_Status.SERVING if serving else _Status.NOT_SERVING)


def _service_name_of(message: bytes) -> str | None:
    """Returns the service name in a `HealthCheckRequest`, or None if the message is malformed or too large."""
    if len(message) > REQUEST_BYTES_MAX:
        return None
    try:
        name: str = health_pb2.HealthCheckRequest.FromString(message).service
    except DecodeError:
        return None
    return name


def _encode_status(status: int) -> bytes:
    encoded: bytes = health_pb2.HealthCheckResponse(status=status).SerializeToString()
    return encoded
