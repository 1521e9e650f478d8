"""Makes blocking unary calls through the grpcio library. The admin commands use it; `Client` and `AsyncClient` do not.

Rules of this file:
- grpcio does not say whether a call that timed out was sent. So a new channel first carries a health check. If that gets
  no response, the call itself is never sent, and certainly has no effect.
- If grpcio fails to connect, the call goes to the client's own HTTP/2. That says which certificate or port is wrong,
  where grpcio says "Socket closed". It also supports Ed25519 and P-521 keys, which grpcio does not.
- So does a call whose TLS files include a pipe, because each channel would read it again.

Caveat: grpcio starts threads that do not survive `os.fork`. Starting a program with `subprocess` is safe.
"""

import os
import ssl
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import grpc

from raftcache.client.flows.failure import (
    CallFailure,
    attempt_timed_out,
    failure_from_status,
    never_sent,
    stream_refused,
)
from raftcache.client.flows.steps import ClientCall
from raftcache.client.model.options import ClientOptions, Tls, request_metadata
from raftcache.client.transport.http2 import reconnect
from raftcache.client.transport.http2.blocking_pool import IDLE_SECONDS_MAX
from raftcache.client.transport.http2.blocking_transport import BlockingTransport
from raftcache.client.transport.http2.exchange import parse_response
from raftcache.client.transport.http2.tls import client_context
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.formats.text import read_pem
from raftcache.net.http2 import grpc_wire

DETAILS_TRAILER: Final = grpc_wire.DETAILS_TRAILER.decode()
HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
NEVER_CONNECTED: Final = "failed to connect to all addresses"
STREAM_REFUSED: Final = "Received RST_STREAM with error code 7"
"""grpcio's error text for a call that the node refused without reading it. `NEVER_CONNECTED` is the text for a call
that could not connect. If grpcio changes these texts, the outcome of such a call counts as unknown, which is safe.
"""
CONNECT_SECONDS: Final = 1.5 * reconnect.CONNECT_SECONDS
FAILOVER_DELAY_SECONDS: Final = 1.5 * reconnect.FAILOVER_DELAY_SECONDS
"""How long a call waits for a connection before it tries another endpoint. This and `CONNECT_SECONDS` are longer than
in the module `reconnect`: connecting takes two or three round trips, and the health check here adds one.
"""

OPTIONS: Final = (
    # Despite its name, this is the timeout of an attempt to connect. That of the health check must end first.
    ("grpc.min_reconnect_backoff_ms", int(2 * CONNECT_SECONDS * 1000)),
    ("grpc.client_idle_timeout_ms", int(IDLE_SECONDS_MAX * 1000)),
    # Without a retry policy from DNS, grpcio repeats only calls that the node has certainly not begun.
    ("grpc.service_config_disable_resolution", 1),
    # The server's limits bound the responses. A bound here could only turn an applied change into an error.
    ("grpc.max_receive_message_length", -1),
    # A new channel must not inherit the dead connection or the backoff of another.
    ("grpc.use_local_subchannel_pool", 1),
    # `http_proxy` is meant for the web. Commands connect to nodes directly.
    ("grpc.enable_http_proxy", 0),
)
"""The arguments with which every channel is created."""


class GrpcioTransport:
    """One thread's grpcio channels, one to each endpoint. A channel whose call got no response is replaced, and the new
    one reads the TLS files again.
    """

    def __init__(self, options: ClientOptions) -> None:
        # Names must resolve as they do for other programs. grpcio's own resolver knows only DNS and /etc/hosts.
        os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
        self._tls = options.tls
        self._clock = SystemClock()
        self._channels: dict[str, grpc.Channel] = {}
        self._fallback = BlockingTransport(options)
        self._fallback_endpoints: set[str] = set()

    def call(self, call: ClientCall) -> Any:
        """Sends a call, and returns the response message or a `CallFailure`.

        Raises: `ConfigError` if the TLS files cannot be used.
        """
        began_ns = self._clock.monotonic_ns()
        if call.timeout > 0 and call.endpoint not in self._channels and call.endpoint not in self._fallback_endpoints:
            wait = min(call.timeout, FAILOVER_DELAY_SECONDS if call.can_fail_over else CONNECT_SECONDS)
            if (failure := self._connect(call.endpoint, wait)) and failure.timed_out:
                return never_sent(call.endpoint, f"it does not respond within {wait:.2g} s")
        seconds = call.timeout - (self._clock.monotonic_ns() - began_ns) / NS_PER_SECOND
        if seconds <= 0:
            return attempt_timed_out(call.endpoint, sent=False)
        if call.endpoint not in self._channels:
            return self._call_fallback(replace(call, timeout=seconds))
        request, metadata = call.message.SerializeToString(), request_metadata(call.cluster, call.authorization)
        method: Any = self._channels[call.endpoint].unary_unary(call.method.path)
        try:
            return parse_response(call, method(request, timeout=seconds, metadata=metadata))
        except grpc.RpcError as error:
            return self._on_error(call.endpoint, error)

    def close(self) -> None:
        self._fallback.close()
        while self._channels:
            self._channels.popitem()[1].close()

    def _connect(self, endpoint: str, seconds: float) -> CallFailure | None:
        """Opens a channel to `endpoint`, sends a health check, and returns the check's failure, if any. The channel is
        kept if the node responds, even with an error.
        """
        if (channel := _new_channel(endpoint, self._tls)) is None:
            return None
        self._channels[endpoint] = channel
        check: Any = channel.unary_unary(HEALTH_CHECK)
        try:
            check(b"", timeout=seconds)
        except grpc.RpcError as error:
            return self._on_error(endpoint, error)
        return None

    def _call_fallback(self, call: ClientCall) -> Any:
        """Uses the client's own HTTP/2 for this call and for later ones, until one fails to reach the endpoint."""
        result = self._fallback.call(call)
        if isinstance(result, CallFailure) and (result.timed_out or result.unreachable):
            self._fallback_endpoints.discard(call.endpoint)
        else:
            self._fallback_endpoints.add(call.endpoint)
        return result

    def _on_error(self, endpoint: str, error: grpc.RpcError) -> CallFailure:
        """Returns the failure of a call, and closes its channel if the node did not respond."""
        failure = failure_from_call(endpoint, error)
        if failure.timed_out or failure.unreachable:
            self._channels.pop(endpoint).close()
            if STREAM_REFUSED in (error.details() or ""):
                return stream_refused(endpoint)
        return failure


def failure_from_call(endpoint: str, call: Any) -> CallFailure:
    """Converts the status of a failed grpcio call to a `CallFailure`. `call` is the call object or its `RpcError`."""
    code, message, trailers = call.code(), call.details() or "", call.trailing_metadata()
    if code is grpc.StatusCode.UNAVAILABLE and message.startswith(NEVER_CONNECTED):
        return never_sent(endpoint, message)
    details = next((value for key, value in trailers or () if key == DETAILS_TRAILER), b"")
    return failure_from_status(endpoint, code.value[0], message, details if isinstance(details, bytes) else b"")


def _new_channel(endpoint: str, tls: Tls | None) -> grpc.Channel | None:
    """Returns a channel that has not connected yet, or None if a TLS file is not a regular file or was just emptied.

    Raises: `ConfigError` if the TLS files cannot be used.
    """
    # Without a scheme, grpcio would take a host named `unix` for one.
    target = f"dns:///{quote(endpoint, safe=':[]')}"
    if tls is None:
        return grpc.insecure_channel(target, OPTIONS)
    paths = [Path(path).expanduser() if path else None for path in (tls.ca, tls.cert, tls.key)]
    if not all(os.path.isfile(path) for path in paths if path):
        return None
    context = client_context(tls)  # grpcio would accept files that it cannot use, and fail at every connection.
    ca, cert, key = (read_pem(path) if path else None for path in paths)
    if b"" in (ca, cert, key):
        return None  # grpcio aborts the process if it gets an empty key.
    if ca is None:
        # Trust the system's authorities. If it lists none, invalid text keeps grpcio from using a list of its own.
        ca = "".join(map(ssl.DER_cert_to_PEM_cert, context.get_ca_certs(binary_form=True))).encode() or b"none"
    credentials = grpc.ssl_channel_credentials(ca, key, cert)
    return grpc.secure_channel(target, credentials, OPTIONS)
