"""The wire format of RPC requests and responses, and the table of requests that wait for a response. Sans-IO.

    REQUEST   id u64 | RPC number u8 | payload          (`shard.rpc` defines the payloads)
    RESPONSE  id u64 | status u8 | payload
    GOODBYE   id of the last request that will get a response u64

Rules of this file:
- every request ends exactly once, with its response or with an error. An error of the transport is *definite* only if
  the request certainly had no effect: it was never written to the socket, or the peer says that it did not accept it.
  Every other one is `OutcomeUnknown`;
- callbacks are never called from inside `add`.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum

from raftcache.errors import (
    BatchTooLarge,
    DeadlineExpired,
    OutcomeUnknown,
    Overloaded,
    ProtocolError,
    RaftCacheError,
    ResponseDropped,
    Unavailable,
    UnsupportedVersion,
)
from raftcache.statemachine.model.result_codec import decode_outcome, encode_outcome
from raftcache.transport.codec import Payload
from raftcache.transport.frames import FrameType
from raftcache.transport.local_node import OnReply
from raftcache.transport.outbox import RpcFrame

_REQUEST = struct.Struct("<QB")
_RESPONSE = struct.Struct("<QB")
_GOODBYE = struct.Struct("<Q")
RPC_HEADER_BYTES = _REQUEST.size
URGENT_RPCS = frozenset(range(224, 240))
"""The numbers of the small RPCs that overtake all others, so that a lease or a poll outlasts a large value on a slow
link. They must be safe to repeat, because a GOODBYE may fail one that was served.
"""
RESPONSE_BYTES_MAX = 128 << 20
"""The limit for all frames of a response is twice the largest possible scan page (`limits.scan_bytes_max`)."""


class ResponseStatus(IntEnum):
    """What the receiver did with a request. The values are part of the wire format."""

    OK = 0
    """The request was served, and the payload is its response."""
    OVERLOADED = 1
    """The request was refused, because too many are in flight."""
    NOT_INITIALISED = 2
    """The request was refused, because the two nodes share no cluster and it is not a bootstrap RPC."""
    TOO_LARGE = 3
    """The request was served, but its response was dropped: it exceeds `RESPONSE_BYTES_MAX`, or too many responses are
    unsent.
    """
    PART = 4
    """The payload is the next part of a response that is larger than a frame. The last part has the final status."""
    ERROR = 5
    """The node responded with an error, and the payload is its reason, message and metadata."""


_STATUSES = list(ResponseStatus)
"""The statuses, indexed by value. A lookup is faster than `ResponseStatus(value)`, which runs interpreted code."""


def encode_request(request_id: int, rpc_number: int, payload: bytes) -> RpcFrame:
    """Returns a REQUEST frame. The response will carry the same `request_id`."""
    return RpcFrame(FrameType.REQUEST, [_REQUEST.pack(request_id, rpc_number), payload])


def decode_request(payload: Payload) -> tuple[int, int, bytes]:
    """Returns the id, the RPC number and the body of a request. Raises: `ProtocolError` if it is too short."""
    if len(payload) < _REQUEST.size:
        raise ProtocolError(f"a request of {len(payload)} bytes has no header")
    request_id, rpc_number = _REQUEST.unpack_from(payload)
    return request_id, rpc_number, bytes(payload[_REQUEST.size :])


def encode_response(request_id: int, status: ResponseStatus, payload: bytes) -> RpcFrame:
    return RpcFrame(FrameType.RESPONSE, [_RESPONSE.pack(request_id, status), payload])


def decode_response(payload: Payload) -> tuple[int, ResponseStatus, bytes]:
    """Returns the request id, the status and the body of a response. Raises: `ProtocolError` if it is malformed."""
    if len(payload) < _RESPONSE.size:
        raise ProtocolError(f"a response of {len(payload)} bytes has no header")
    request_id, number = _RESPONSE.unpack_from(payload)
    if number > ResponseStatus.ERROR:
        raise ProtocolError(f"a response has the unknown status {number}")
    return request_id, _STATUSES[number], bytes(payload[_RESPONSE.size :])


def encode_error(error: RaftCacheError) -> bytes:
    """Returns the body of a response with the status `ERROR`. Errors in forwarded replies have the same encoding."""
    return encode_outcome(error)


def decode_error(body: bytes) -> RaftCacheError:
    """Returns the error in a response with the status `ERROR`, or `OutcomeUnknown` if it cannot be read."""
    try:
        error = decode_outcome(body)
    except (ValueError, UnsupportedVersion) as malformed:
        return OutcomeUnknown(f"a node responded with an error that cannot be read: {malformed}")
    return error if isinstance(error, RaftCacheError) else OutcomeUnknown("a node responded with a malformed error")


def encode_goodbye(last_request_id: int) -> bytes:
    return _GOODBYE.pack(last_request_id)


def decode_goodbye(payload: Payload) -> int:
    """Returns the id of the last request that will get a response. Raises: `ProtocolError` for a wrong size."""
    if len(payload) != _GOODBYE.size:
        raise ProtocolError(f"a goodbye has {len(payload)} bytes, not {_GOODBYE.size}")
    last_request_id: int = _GOODBYE.unpack(payload)[0]
    return last_request_id


@dataclass(slots=True)
class _InFlightRequest:
    """A request that is queued or sent, and has no response yet."""

    frame: RpcFrame
    rpc_number: int
    on_reply: OnReply
    deadline_ns: int
    parts: bytearray | None = None
    """The parts of a large response that have arrived so far, or None if there are none."""


class InFlightRequests:
    """The requests to one peer that wait for a response. Their ids increase, and are never reused on a link."""

    def __init__(self, peer: str, *, count_max: int) -> None:
        self._peer = peer
        """The peer's name in error messages, such as `node 17` or `the node at 10.0.0.1:7401`."""
        self._count_max = count_max
        self._waiting: dict[int, _InFlightRequest] = {}
        self._last_id = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, rpc_number: int, payload: bytes, on_reply: OnReply, deadline_ns: int) -> RpcFrame:
        """Registers a request, and returns its frame to queue. Raises: `Overloaded` if too many are in flight."""
        if len(self._waiting) >= self._count_max:
            raise Overloaded(
                f"{len(self._waiting)} requests to {self._peer} are in flight, the most that are allowed",
                metadata={"limit": "requests_in_flight_max"},
            )
        self._last_id += 1
        frame = encode_request(self._last_id, rpc_number, payload)
        self._waiting[self._last_id] = _InFlightRequest(frame, rpc_number, on_reply, deadline_ns)
        return frame

    def forget_last(self) -> None:
        """Undoes the last `add` without calling its callback, because the send queue was full."""
        self._waiting.pop(self._last_id)

    def on_response(self, payload: Payload) -> None:
        """Handles a RESPONSE frame: calls the callback of its request with the response or an error. A response that
        arrives after the request's deadline is dropped.

        Raises: `ProtocolError` if the frame is malformed, or names a request that was never sent.
        """
        request_id, status, body = decode_response(payload)
        if request_id > self._last_id:
            raise ProtocolError(f"{self._peer} responded to request {request_id}; the last one was {self._last_id}")
        if status is ResponseStatus.PART:
            self._on_part(request_id, body)
            return
        waiting = self._waiting.pop(request_id, None)
        if waiting is None:
            return
        if waiting.parts is not None:
            body = b"".join([waiting.parts, body])
        match status:
            case ResponseStatus.OK:
                waiting.on_reply(body)
            case ResponseStatus.ERROR:
                waiting.on_reply(decode_error(body))
            case ResponseStatus.OVERLOADED:
                waiting.on_reply(Overloaded(f"{self._peer} has too many requests in flight"))
            case ResponseStatus.NOT_INITIALISED:
                waiting.on_reply(Unavailable(f"{self._peer} and this node are not in the same initialized cluster"))
            case ResponseStatus.TOO_LARGE:
                waiting.on_reply(
                    ResponseDropped(
                        f"{self._peer} served the request and dropped the response: it has more than {RESPONSE_BYTES_MAX} bytes, or "
                        "too many responses are unsent"
                    )
                )

    def _on_part(self, request_id: int, part: bytes) -> None:
        """Buffers one part of a response. Raises: `ProtocolError` if the parts exceed `RESPONSE_BYTES_MAX`."""
        waiting = self._waiting.get(request_id)
        if waiting is None:
            return
        if waiting.parts is None:
            waiting.parts = bytearray()
        waiting.parts += part
        if len(waiting.parts) > RESPONSE_BYTES_MAX:
            raise ProtocolError(
                f"{self._peer} responded to request {request_id} with more than {RESPONSE_BYTES_MAX} bytes"
            )

    def on_goodbye(self, last_request_id: int) -> None:
        """Fails the requests after `last_request_id` with `Unavailable`, because the peer will not serve them."""
        refused = [self._waiting.pop(n) for n in list(self._waiting) if n > last_request_id]
        for waiting in refused:
            waiting.frame.cancelled = True
            waiting.on_reply(Unavailable(f"{self._peer} is shutting down and did not accept the request"))

    def expire(self, now_ns: int) -> None:
        """Fails the overdue requests: with `OutcomeUnknown` if they were sent, and with `DeadlineExpired` if not."""
        if not self._waiting:
            return
        expired = [n for n, waiting in self._waiting.items() if waiting.deadline_ns <= now_ns]
        for number in expired:
            if self._waiting[number].frame.sent:
                self._waiting.pop(number).on_reply(OutcomeUnknown(f"no response from {self._peer} within the deadline"))
            else:
                why = f"the deadline passed before the request could be sent to {self._peer}"
                self._withdraw(number, DeadlineExpired(why))

    def _withdraw(self, number: int, error: RaftCacheError) -> None:
        """Fails the unsent request `number` with `error`, and keeps the outbox from sending it."""
        request = self._waiting.pop(number)
        request.frame.cancelled = True
        request.on_reply(error)

    def fail_unsent(self, why: str) -> None:
        """Fails the unsent requests, because the link is closing. The others may still get responses."""
        for number, request in list(self._waiting.items()):
            if not request.frame.sent:
                self._withdraw(number, Unavailable(f"the request to {self._peer} was not sent: {why}"))

    def fail_all(self, why: str, refusal: RaftCacheError | None = None) -> None:
        """Fails all requests, because the connection was lost or could not be made. Sent requests get `OutcomeUnknown`.
        Unsent ones get `refusal`, the peer's reason for rejecting the handshake, or else `Unavailable`.
        """
        waiting, self._waiting = self._waiting, {}
        for request in waiting.values():
            request.frame.cancelled = True
            if request.frame.sent:
                request.on_reply(OutcomeUnknown(f"the connection to {self._peer} ended before the response: {why}"))
            else:
                request.on_reply(refusal or Unavailable(f"{self._peer} is not reachable: {why}"))

    def fail_unsendable(self, *, frame_bytes_max: int, allowed_rpcs: frozenset[int] | None) -> None:
        """Fails the unsent requests that break the limits from the peer's handshake. A request must fit into
        `frame_bytes_max`, and its RPC must be in `allowed_rpcs`, unless that is None.
        """
        for number, request in list(self._waiting.items()):
            if request.frame.sent:
                continue
            if allowed_rpcs is not None and request.rpc_number not in allowed_rpcs:
                self._withdraw(
                    number, Unavailable(f"{self._peer} and this node are not in the same initialized cluster")
                )
            elif request.frame.size > frame_bytes_max:
                self._withdraw(number, request_too_large(self._peer, request.frame.size, frame_bytes_max))


def request_too_large(peer: str, size: int, frame_bytes_max: int) -> BatchTooLarge:
    """Returns the error for a request of `size` bytes that does not fit into one frame."""
    return BatchTooLarge(
        f"a request of {size} bytes to {peer} is larger than a frame of {frame_bytes_max} bytes",
        metadata={"limit": "limits.frame_bytes_max", "limit_value": str(frame_bytes_max)},
    )
