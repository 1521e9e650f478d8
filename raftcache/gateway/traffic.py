"""Records what gRPC clients do, for the metrics and the console: the number of their operations, and their slow calls.

The Redis server has its own counterparts, because INFO and SLOWLOG prescribe their form.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftcache.auth.login import Login
from raftcache.clock import Clock
from raftcache.shard.request import ReplySink, Request, Submitter
from raftcache.telemetry.metrics import Metrics
from raftcache.telemetry.names import KEY_METHODS, TIMED_METHODS

SLOW_CALLS_MAX: Final = 128
"""The number of slow gRPC calls that a node remembers. It is the default length of Redis' slow log."""


class OperationCounter:
    """A `Submitter` that passes the requests of gRPC clients on to the node, and counts their operations in the metrics."""

    def __init__(self, node: Submitter, metrics: Metrics) -> None:
        self._node = node
        self._metrics = metrics

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None:
        for request in requests:
            self._metrics.grpc_operations += request.operation.operation_count()
        self._node.submit(requests, sink)


@dataclass(slots=True)
class SlowCall:
    """A gRPC call whose client has waited long for its response."""

    time_ms: int
    """When the call ended, in milliseconds since 1970."""
    took_ns: int
    method: str
    key: bytes
    """The key of a call on one key, or empty if it is not known."""
    user_id: int
    address: str


class SlowCalls:
    """The latest gRPC calls on keys that took at least `threshold_ns` at this node."""

    def __init__(self, clock: Clock, threshold_ns: int) -> None:
        self.threshold_ns = threshold_ns
        self.entries: deque[SlowCall] = deque(maxlen=SLOW_CALLS_MAX)
        """The slow calls, newest first."""
        self._clock = clock

    def maybe_add(self, method: str, took_ns: int, login: Login, message: bytes) -> None:
        """Records a finished call of `method`, such as `Get`, if it was slow. Only calls on keys by signed-in clients
        count. `message` is the serialised request, or empty if the request is no longer available.
        """
        if took_ns >= self.threshold_ns and method in TIMED_METHODS and login.permissions is not None:
            key = _leading_key(message) if method in KEY_METHODS else b""
            call = SlowCall(self._clock.wall_ms(), took_ns, method, key, login.permissions.user_id, login.address)
            self.entries.appendleft(call)


def _leading_key(message: bytes) -> bytes:
    """Returns the key (field 1) of a serialised request, or b"" unless the key comes first and is under 128 bytes.

    Parsing the whole request would cost too much: it may have megabytes, and slow calls are recorded just when the node
    is busiest.
    """
    return message[2 : 2 + message[1]] if len(message) > 2 and message[0] == 0x0A and message[1] < 0x80 else b""
