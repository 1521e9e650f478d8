"""The interface between a gRPC server, which knows the wire protocol, and the services, which know what calls mean.

    bytes from a socket ─► server ─ GrpcCall ─► service ─► node
                           server ◄─ bytes | ErrorStatus ─┘

Rules of this file:
- It has only plain data and protocols: no protobuf types, no grpcio, no HTTP/2 state.
- Calls and responses travel in lists, a few per event-loop iteration. Only the `GrpcCall` is created per call.
- A service gets a call only if its client has signed in, unless the method is in `Handlers.open_methods`. It never
  waits for a password check, but it must ask the authorizer for the client's rights.
- Every call gets exactly one response. The server drops it if the caller has gone.
- Everything runs on the event loop's thread. `submit`, `receive`, `deliver` and `send` are synchronous and short.
- Times are monotonic nanoseconds of the node's clock.

There are three types of method. *Unary* methods are the hot path, and get their calls in lists. *Awaited* methods are
unary too, but rare and slow (an operator's call), and each runs in its own task. *Streams* are driven from both sides,
with the flow control that `StreamHandler` describes.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from raftcache.auth.authorizer import Authorizer
from raftcache.auth.login import Login
from raftcache.errors import Overloaded, RaftCacheError, Unavailable
from raftcache.gateway.caller import Peer
from raftcache.gateway.listener import ClientLimiter, UserShares
from raftcache.net.http2.grpc_wire import ErrorStatus as ErrorStatus  # part of the contract: handlers make them

STREAMS_MAX: Final = 1_000
"""The most concurrent calls of a connection; others wait in the client. etcd has no limit, grpc-java 100 to 1,000."""


def stopping_error() -> Unavailable:
    """Returns the error for a stream that is refused or ended because the node is stopping."""
    return Unavailable("this node is stopping")


@dataclass(slots=True, eq=False)
class GrpcCall:
    """One gRPC call, as a server passes it to a service."""

    method: str
    """The full method name, such as `/raftcache.v1.KvService/Get`."""
    message: bytes
    """The serialised request. It is empty for a streaming call."""
    deadline_ns: int
    """The call's deadline by the node's monotonic clock, or `NO_DEADLINE` if the client set none."""
    peer: Peer
    token: Any
    """The server's own object for this call, by which it routes the response. Services do not use it."""
    idempotency_key: bytes | None = None
    """The metadata `idempotency-key`, unchecked, or None."""
    is_retry: bool = False
    """Whether an earlier attempt with its idempotency key may have taken effect, so that no error is definite."""
    is_read: bool = False
    """Whether the service has found that the call changes nothing. The server may then drop a large response for which
    it has no memory, and submit the call again later.
    """
    user: UserShares | None = None
    """The user for whom the request's bytes count until its service has responded."""

    def admit(self, limiter: ClientLimiter, user: UserShares) -> Overloaded | None:
        """Counts this unary call and its bytes as in flight, or returns the error that refuses it."""
        overloaded = limiter.call_refusal(user, size=len(self.message))
        if overloaded is None:
            self.user = user
            user.calls.add(1)
            user.requests.add(len(self.message))
        return overloaded

    def release(self) -> None:
        """Stops counting the request's bytes, because no service holds it. A second call does nothing."""
        if self.user is not None:
            self.user.requests.add(-len(self.message))
            self.user = None


CallResponse = tuple[GrpcCall, bytes | ErrorStatus]
"""A unary gRPC call with its outcome: the serialised response, or an error status."""


class CallSink(Protocol):
    """The receiver of the responses to unary gRPC calls. Each gRPC server implements it."""

    def deliver(self, responses: list[CallResponse]) -> None:
        """Sends each response to the client that made the call. It never raises."""
        ...


class UnaryService(Protocol):
    """A gRPC service whose unary methods take their calls in lists. One list may mix several methods."""

    def attach(self, sink: CallSink) -> Callable[[list[GrpcCall]], None]:
        """Attaches a gRPC server to this service. Returns the function to which the server submits lists of calls. Each
        server attaches once, before its first call.

        The returned function never raises for a client's mistake. Each call gets its response through `sink`, possibly
        before the function returns.
        """
        ...


class StreamSink(Protocol):
    """The server's end of one streaming gRPC call, through which the handler sends messages and ends the stream."""

    def send(self, messages: list[bytes]) -> None:
        """Queues serialised messages. `StreamHandler.sent` reports each once the transport has taken it."""
        ...

    def finish(self, error_status: ErrorStatus | None) -> None:
        """Ends the stream after all queued messages, with OK for None. It is called at most once, and last."""
        ...

    def resume(self) -> None:
        """Tells the server that the handler accepts messages again, after `StreamHandler.reading` was false."""
        ...


class StreamHandler(Protocol):
    """The service's end of one streaming gRPC call, to which the server passes the client's messages.

    Back-pressure: the server calls `receive` only while `reading` is true, and otherwise waits for `StreamSink.resume`.
    A response counts as unsent until `sent` reports it. The handler stops reading while too many are unsent, which
    stalls a client that ignores its responses. A server may read ahead by at most one message.
    """

    @property
    def reading(self) -> bool:
        """Whether the handler accepts more messages from the client now."""
        ...

    def receive(self, messages: list[bytes]) -> None:
        """Handles serialised messages from the client, in the order in which they were sent."""
        ...

    def half_close(self) -> None:
        """Reports that the client sends no more. The handler completes its work, and then ends the stream."""
        ...

    def sent(self, count: int) -> None:
        """Reports that the transport has taken `count` more of the messages that the handler sent."""
        ...

    def drain(self) -> None:
        """Reports that the server is stopping. The handler responds to what it has read, and ends the stream."""
        ...

    def cancel(self) -> None:
        """Reports that the stream has ended, after which the handler sends nothing. It may be called repeatedly."""
        ...


class StreamService(Protocol):
    """The implementation of a streaming gRPC method, which creates one `StreamHandler` per call."""

    def open(self, call: GrpcCall, sink: StreamSink) -> StreamHandler:
        """Starts the handler of a new stream. It may finish the stream before it returns."""
        ...


AwaitedMethod = Callable[[GrpcCall], Awaitable[bytes | ErrorStatus]]
"""A rare or slow unary gRPC method. It returns the serialised response, and raises nothing but `CancelledError`."""


@dataclass(frozen=True, slots=True)
class Handlers:
    """All gRPC methods that a server offers, by full name. No name is in two of the mappings."""

    error_status: Callable[[RaftCacheError], ErrorStatus]
    """The function that converts an error of the server itself, such as a limit or a shutdown, to a gRPC status."""
    too_large: Callable[[Login, str, int], RaftCacheError]
    """`too_large(login, method, size)` returns the error for an unread request of at least `size` bytes."""
    authorizer: Authorizer
    open_methods: frozenset[str] = frozenset()
    """The awaited or streaming methods that need no sign-in. Their requests must be small."""
    unary: Mapping[str, UnaryService] = field(default_factory=dict)
    awaited: Mapping[str, AwaitedMethod] = field(default_factory=dict)
    streams: Mapping[str, StreamService] = field(default_factory=dict)

    def attach(self, sink: CallSink) -> dict[int, Callable[[list[GrpcCall]], None]]:
        """Attaches `sink` to every unary service, and returns their submit functions by the `id` of the service."""
        return {
            id(service): service.attach(sink) for service in {id(each): each for each in self.unary.values()}.values()
        }
