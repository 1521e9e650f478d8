"""Calls RPCs on other nodes, and serves the RPCs that they call.

Rules of this file:
- every call ends exactly once, with a response of the declared type or with a `RaftCacheError`. If the error is
  `definite`, the request had no effect. Nothing is retried here;
- an error travels as an error: the transport encodes it, and the caller gets the same class, message and metadata;
- nothing that a peer sends can crash this node:

      the RPC has no handler (yet)                           Unavailable
      the request is malformed or too large                  InvalidRequest, and an event
      the handler fails on what the request contains         OutcomeUnknown, and an event
      the response is malformed                              OutcomeUnknown, and an event
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, Protocol

from raftcache.clock import NS_PER_MS, Clock
from raftcache.errors import InvalidRequest, OutcomeUnknown, RaftCacheError, Unavailable
from raftcache.model.ids import NodeId
from raftcache.shard.observer import Observer
from raftcache.shard.rpc.declaration import RequestT, ResponseT, Rpc

OnResponse = Callable[[ResponseT | RaftCacheError], None]
"""A callback that takes the outcome of one RPC, a response or an error. It is called once."""

_RawHandler = Callable[[NodeId, bytes, OnResponse[bytes]], None]

_BAD_CONTENT: Final = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError, struct.error)
"""The exceptions that a handler raises when a well-typed request holds nonsense, such as bytes that it cannot parse."""


class RpcNetwork(Protocol):
    """The part of the peer network that carries encoded requests and their responses."""

    def request(
        self, node: NodeId, rpc_number: int, payload: bytes, on_reply: OnResponse[bytes], deadline_ns: int, /
    ) -> None:
        """Sends the encoded request of an RPC to `node`. `on_reply` is called once, later, with the encoded response or
        an error. `deadline_ns` is a time of the monotonic clock.
        """

    def request_address(
        self,
        address: tuple[str, int],
        rpc_number: int,
        payload: bytes,
        on_reply: OnResponse[bytes],
        deadline_ns: int,
        /,
    ) -> None:
        """Like `request`, but to whichever node listens at `address`, for when its id is not known yet."""


def ignore_response(response: object) -> None:
    """Does nothing. It is the callback for an RPC whose outcome does not matter."""


class RpcEndpoint:
    """One node's end of all RPCs: it sends typed requests to other nodes, and passes theirs to registered handlers."""

    def __init__(self, node: NodeId, network: RpcNetwork, clock: Clock, observer: Observer) -> None:
        self._node = node
        self._network = network
        self._clock = clock
        self._observer = observer
        self._handlers: dict[int, _RawHandler] = {}
        self._direct_handlers: dict[int, Callable[[NodeId, Any, OnResponse[Any]], None]] = {}

    # --- Calling ------------------------------------------------------------------------------------------------------

    def call(
        self,
        node: NodeId,
        rpc: Rpc[RequestT, ResponseT],
        request: RequestT,
        on_response: OnResponse[ResponseT],
        deadline_ns: int | None = None,
    ) -> None:
        """Sends a request to `node`, and calls `on_response` once with its response or an error.

        A request to this node itself goes straight to the handler, so `on_response` may run before this returns.
        `deadline_ns` is a time of the monotonic clock, and replaces the RPC's timeout.
        """
        if node == self._node and rpc.number in self._direct_handlers:
            try:
                self._direct_handlers[rpc.number](node, request, on_response)
            except RaftCacheError as error:
                on_response(error)
            return
        self.call_encoded(node, rpc, rpc.request.encode(request), on_response, deadline_ns)

    def call_encoded(
        self,
        node: NodeId,
        rpc: Rpc[RequestT, ResponseT],
        payload: bytes,
        on_response: OnResponse[ResponseT],
        deadline_ns: int | None = None,
    ) -> None:
        """Like `call`, for a request that the caller has encoded once for several nodes."""
        on_reply = partial(self._on_reply, node, rpc, on_response)
        if node == self._node:
            self.on_request(node, rpc.number, payload, on_reply)
        else:
            self._network.request(node, rpc.number, payload, on_reply, self._deadline(rpc, deadline_ns))

    def call_address(
        self,
        address: tuple[str, int],
        rpc: Rpc[RequestT, ResponseT],
        request: RequestT,
        on_response: OnResponse[ResponseT],
        deadline_ns: int | None = None,
    ) -> None:
        """Like `call`, but to whichever node listens at `address`. `on_response` never runs before this returns."""
        payload, on_reply = rpc.request.encode(request), partial(self._on_reply, NodeId(0), rpc, on_response)
        self._network.request_address(address, rpc.number, payload, on_reply, self._deadline(rpc, deadline_ns))

    def call_all(
        self,
        nodes: Iterable[NodeId],
        rpc: Rpc[RequestT, ResponseT],
        request: RequestT,
        on_done: Callable[[dict[NodeId, ResponseT | RaftCacheError]], None],
    ) -> None:
        """Like `call`, for each of `nodes`. `on_done` is called once, with every node's response or error."""
        targets = sorted(set(nodes))
        outcomes: dict[NodeId, ResponseT | RaftCacheError] = {}

        def on_response(node: NodeId, outcome: ResponseT | RaftCacheError) -> None:
            outcomes[node] = outcome
            if len(outcomes) == len(targets):
                on_done(outcomes)

        for node in targets:
            self.call(node, rpc, request, partial(on_response, node))
        if not targets:
            on_done(outcomes)

    def _deadline(self, rpc: Rpc[RequestT, ResponseT], deadline_ns: int | None) -> int:
        """Returns `deadline_ns` if the caller gave one, and otherwise the end of the RPC's default timeout."""
        return self._clock.monotonic_ns() + rpc.timeout_ms * NS_PER_MS if deadline_ns is None else deadline_ns

    def _on_reply(
        self,
        node: NodeId,
        rpc: Rpc[RequestT, ResponseT],
        on_response: OnResponse[ResponseT],
        reply: bytes | RaftCacheError,
    ) -> None:
        """Decodes what the network returned for a request to `node`, and passes it to the caller's callback."""
        outcome: ResponseT | RaftCacheError
        try:
            outcome = reply if isinstance(reply, RaftCacheError) else rpc.response.decode(reply)
        except ValueError as error:
            outcome = self._report(node, OutcomeUnknown(f"the response to RPC {rpc.number} cannot be read: {error}"))
        on_response(outcome)

    # --- Serving ------------------------------------------------------------------------------------------------------

    def serve(self, rpc: Rpc[RequestT, ResponseT], handler: Callable[[RequestT], ResponseT]) -> None:
        """Registers the function that returns the response to `rpc`. A `RaftCacheError` that it raises goes to the caller.

        Raises: `ValueError` if the RPC already has a handler.
        """

        def on_request(from_node: NodeId, payload: bytes, respond: OnResponse[bytes]) -> None:
            reply: bytes | RaftCacheError
            try:
                reply = rpc.response.encode(handler(self._decode_request(from_node, rpc, payload)))
            except (RaftCacheError, *_BAD_CONTENT) as error:
                reply = self._error_for_caller(from_node, rpc.number, error)
            respond(reply)

        self._register(rpc.number, on_request)

    def serve_deferred(
        self, rpc: Rpc[RequestT, ResponseT], handler: Callable[[NodeId, RequestT, OnResponse[ResponseT]], None]
    ) -> None:
        """Registers a handler of `rpc` that may respond later, or that needs the caller's node id.

        It is called as `handler(from_node, request, respond)`. It must either raise a `RaftCacheError`, or call
        `respond` with the response or an error. Only the first outcome reaches the caller.

        Raises: `ValueError` if the RPC already has a handler.
        """

        def on_request(from_node: NodeId, payload: bytes, respond: OnResponse[bytes]) -> None:
            responded = False

            def respond_once(outcome: ResponseT | RaftCacheError) -> None:
                nonlocal responded
                if not responded:
                    reply = outcome if isinstance(outcome, RaftCacheError) else rpc.response.encode(outcome)
                    responded = True
                    respond(reply)

            try:
                handler(from_node, self._decode_request(from_node, rpc, payload), respond_once)
            except (RaftCacheError, *_BAD_CONTENT) as error:
                if responded and isinstance(error, RaftCacheError):
                    self._report(from_node, error)  # The caller has its response, and will not learn of it.
                respond_once(self._error_for_caller(from_node, rpc.number, error))

        self._register(rpc.number, on_request)

    def serve_direct(
        self, rpc: Rpc[RequestT, ResponseT], handler: Callable[[NodeId, RequestT, OnResponse[ResponseT]], None]
    ) -> None:
        """Like `serve_deferred`, but calls from this node reach `handler` without being encoded. Nothing then
        drops a second response, so the handler must respond exactly once.
        """
        self.serve_deferred(rpc, handler)
        self._direct_handlers[rpc.number] = handler

    def on_request(self, from_node: NodeId, rpc_number: int, payload: bytes, respond: OnResponse[bytes]) -> None:
        """Serves an encoded request from the network. `respond` is called once, with the encoded response or an error."""
        handler = self._handlers.get(rpc_number)
        if handler is None:
            why = "it is starting, belongs to no cluster, or runs an older release"
            respond(Unavailable(f"node {self._node} does not serve RPC {rpc_number}: {why}"))
        else:
            handler(from_node, payload, respond)

    def _register(self, rpc_number: int, handler: _RawHandler) -> None:
        """Registers the handler for an RPC's encoded requests. Raises: `ValueError` if it has one already."""
        if rpc_number in self._handlers:
            raise ValueError(f"RPC {rpc_number} already has a handler")
        self._handlers[rpc_number] = handler

    def _decode_request(self, from_node: NodeId, rpc: Rpc[RequestT, ResponseT], payload: bytes) -> RequestT:
        """Returns the request in `payload`. Raises: `InvalidRequest` if it is malformed or too large."""
        try:
            return rpc.request.decode(payload)
        except ValueError as error:
            refusal = InvalidRequest(f"the request of RPC {rpc.number} cannot be read: {error}")
            raise self._report(from_node, refusal) from error

    def _error_for_caller(self, from_node: NodeId, rpc_number: int, raised: Exception) -> RaftCacheError:
        """Returns the error to send for a handler's exception. An unexpected exception becomes `OutcomeUnknown`."""
        if isinstance(raised, RaftCacheError):
            return raised
        return self._report(from_node, OutcomeUnknown(f"node {self._node} failed on RPC {rpc_number}: {raised!r}"))

    def _report(self, peer: NodeId, error: RaftCacheError) -> RaftCacheError:
        self._observer.event("bad_request_from_node", from_node=peer, error=error.message)
        return error
