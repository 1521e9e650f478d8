"""gRPC's health service (grpc.health.v1), on the contract of `handlers`."""

from collections.abc import Iterable
from typing import Final

from google.protobuf.message import DecodeError
from grpc_health.v1 import health_pb2

from raftcache.gateway.grpc.server.handlers import AwaitedMethod, ErrorStatus, GrpcCall, StreamService, StreamSink
from raftcache.net.http2.grpc_wire import INVALID_ARGUMENT, NOT_FOUND

SERVICE: Final = "grpc.health.v1.Health"
REQUEST_BYTES_MAX: Final = 512
"""The maximum size of a health request. It holds a service name, which a refusal repeats and a watcher keeps in
memory."""
LIVENESS: Final = "liveness"
READINESS: Final = "readiness"
"""Names that can be asked for, beside "" and the services' own."""
_NOT_A_REQUEST: Final = ErrorStatus(INVALID_ARGUMENT, "not a HealthCheckRequest")

_Status = health_pb2.HealthCheckResponse


class HealthService:
    """Statuses by name, and who watches them. Is the `StreamService` of Watch."""

    def __init__(self, services: Iterable[str]) -> None:
        """Liveness serves from the beginning, all others when `set` says so."""
        self._services = ("", *services)
        self._statuses: dict[str, int] = {LIVENESS: _Status.SERVING}
        self._watchers: list[_HealthWatch] = []
        self.set(serving=False, ready=False)

    def awaited_methods(self) -> dict[str, AwaitedMethod]:
        """The methods that answer once."""
        return {f"/{SERVICE}/Check": self._check, f"/{SERVICE}/List": self._list}

    def stream_methods(self) -> dict[str, StreamService]:
        """The others."""
        return {f"/{SERVICE}/Watch": self}

    def set(self, *, serving: bool, ready: bool) -> None:
        """Sets the status of the services, and of readiness; tells who watches them."""
        self._statuses |= dict.fromkeys(self._services, _status_of(serving)) | {READINESS: _status_of(ready)}
        self._notify_watchers()

    def shut_down(self) -> None:
        """Nothing serves any more, liveness included."""
        self._statuses = dict.fromkeys(self._statuses, _Status.NOT_SERVING)
        self._notify_watchers()

    def _notify_watchers(self) -> None:
        for watcher in list(self._watchers):
            watcher.send_status()

    def status(self, name: str) -> int | None:
        """None for a name that nobody has set."""
        return self._statuses.get(name)

    async def _check(self, call: GrpcCall) -> bytes | ErrorStatus:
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
        """Begins a Watch."""
        watcher = _HealthWatch(self, sink)
        self._watchers.append(watcher)
        return watcher

    def forget(self, watcher: "_HealthWatch") -> None:
        """A Watch has ended."""
        if watcher in self._watchers:
            self._watchers.remove(watcher)


class _HealthWatch:
    """One Watch; a `StreamHandler`. It has at most one status under way: who reads slowly gets the latest."""

    def __init__(self, health: HealthService, sink: StreamSink) -> None:
        self._health = health
        self._sink = sink
        self._name: str | None = None
        self._last_sent: int | None = None
        self._sending = False
        """A status is on its way."""

    @property
    def reading(self) -> bool:
        return self._name is None

    def receive(self, messages: list[bytes]) -> None:
        name = _service_name_of(messages[0])
        if name is None:
            self._sink.finish(_NOT_A_REQUEST)
            return
        self._name = name
        self.send_status()

    def send_status(self) -> None:
        """Sends the status, if it is news and there is room."""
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
