"""The channels of `transport="grpcio"`: one to each endpoint, replaced when it has fallen silent or the TLS files have
changed.

grpcio does not say whether a failed call was sent. The one exception is a failure to connect, which it reports with a
certain message. If that message changes, the outcome counts as unknown, which is safe (a test compares it with the
installed library).

Caveat: grpcio also reports UNKNOWN, INTERNAL or CANCELLED when a connection breaks in the middle of a call.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

import grpc

from raftcache.client.flows.failure import CallFailure, failure_from_status, never_sent
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.options import PING_AFTER_SECONDS, PING_TIMEOUT_SECONDS, Tls
from raftcache.client.transport.http2.tls import ReloadableTls, client_context
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.net.http2 import grpc_wire

DETAILS_TRAILER: Final = grpc_wire.DETAILS_TRAILER.decode()
NEVER_CONNECTED: Final = "failed to connect to all addresses"
"""The start of the message by which gRPC's core reports a call that found no connection, and so was never sent."""
SILENCE_NS: Final = int((PING_AFTER_SECONDS + PING_TIMEOUT_SECONDS) * NS_PER_SECOND)
"""A channel is replaced when its calls have timed out for this long. grpcio's own pings miss calls that are short and rare."""

OPTIONS: Final = (
    # As the other transport does (`connection_state`), but only while there are calls: one setting times all pings.
    ("grpc.keepalive_time_ms", int(PING_AFTER_SECONDS * 1000)),
    ("grpc.keepalive_timeout_ms", int(PING_TIMEOUT_SECONDS * 1000)),
    ("grpc.http2.ping_timeout_ms", int(PING_TIMEOUT_SECONDS * 1000)),
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # The client retries by itself, because gRPC's retries cannot tell definite from indefinite failures.
    ("grpc.enable_retries", 0),
    # The server's limits bound the responses. A bound here could only turn an applied write into an error.
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    # Keep connections private to this client: the global pool would give a forked child its parent's.
    ("grpc.use_local_subchannel_pool", 1),
    # `http_proxy` is meant for the web. The client connects to nodes directly.
    ("grpc.enable_http_proxy", 0),
)
"""The arguments with which every grpcio channel is created."""


@dataclass(slots=True, eq=False)
class _PooledChannel:
    """A grpcio channel in the pool, with its number of users and the time since which its calls time out."""

    channel: Any
    users: int = 0
    """The number of calls and streams that are using the channel."""
    timing_out_since_ns: int | None = None
    """The start time of the first call that timed out since the last response, or None if there was no such call."""


class ChannelPool:
    """The grpcio channels of one client, at most one current channel per endpoint and library. The pool is thread-safe.

    It returns channels to its caller for closing, because closing a channel of grpc.aio must be awaited.
    """

    def __init__(self, tls: Tls | None) -> None:
        self._tls = tls
        self._files: ReloadableTls[grpc.ChannelCredentials] | None = None
        self._clock = SystemClock()
        self._lock = threading.RLock()
        self._entries: dict[tuple[str, Any], _PooledChannel] = {}
        """The current channels, by endpoint and library (`grpc` or `grpc.aio`)."""
        self._retired: list[_PooledChannel] = []
        """Replaced channels that are not closed yet."""
        self.closed = False

    def reserve(self, endpoint: str, library: Any = grpc) -> ChannelReservation:
        """Returns a context manager that reserves the channel to `endpoint` for one call or stream. The channel is
        created on first use.

        Raises: `ConfigError` if the TLS files cannot be loaded; `ClientClosed`.
        """
        with self._lock:
            if self.closed:
                raise ClientClosed("the client is closed")
            entry = self._entries.get((endpoint, library))
            if entry is None:
                entry = self._entries[endpoint, library] = _PooledChannel(self._new_channel(endpoint, library))
            entry.users += 1
        return ChannelReservation(self, entry, endpoint, self._clock.monotonic_ns())

    def take_retired(self) -> list[Any]:
        """Removes and returns the replaced channels that no call uses any more. The caller must close them."""
        if not self._retired:
            return []
        with self._lock:
            unused = [entry.channel for entry in self._retired if not entry.users]
            self._retired = [entry for entry in self._retired if entry.users]
        return unused

    def close(self) -> list[Any]:
        """Refuses further use, and returns all channels. The caller closes them."""
        with self._lock:
            self.closed = True
            entries, self._retired, self._entries = [*self._retired, *self._entries.values()], [], {}
        return [entry.channel for entry in entries]

    def release(self, entry: _PooledChannel, failure: CallFailure | None, began_ns: int) -> None:
        """Ends a use of a channel that began at `began_ns`. `failure` is None if the call succeeded.

        If the failure shows that the channel is dead, this channel and all idle ones are replaced. If the endpoint is
        unreachable and the TLS files have changed, all channels are replaced.
        """
        with self._lock:
            entry.users -= 1
            if failure is None or not (failure.timed_out or failure.unreachable):
                entry.timing_out_since_ns = None
            elif failure.unreachable and self._files is not None and self._files.reload():
                self._retire(list(self._entries))  # Channels keep their credentials for life.
            elif self._is_dead(entry, failure, began_ns):
                # A firewall that dropped one connection has dropped the idle ones as well.
                self._retire([key for key, each in self._entries.items() if each is entry or not each.users])

    def _is_dead(self, entry: _PooledChannel, failure: CallFailure, began_ns: int) -> bool:
        """Returns whether a failed call shows that its channel must be replaced: the connection broke, or calls have
        timed out for `SILENCE_NS`.
        """
        if entry not in self._entries.values():
            return False
        if not failure.timed_out:
            return not failure.definite
        if entry.timing_out_since_ns is None:
            entry.timing_out_since_ns = began_ns
        return self._clock.monotonic_ns() - entry.timing_out_since_ns >= SILENCE_NS

    def _retire(self, keys: list[tuple[str, Any]]) -> None:
        """Takes the channels with these keys out of use. They are closed once their calls have ended."""
        self._retired += [self._entries.pop(key) for key in keys]

    def _new_channel(self, endpoint: str, library: Any) -> Any:
        """Creates a grpcio channel to `endpoint`, with TLS if the client is configured for it. `library` is the module
        `grpc` or `grpc.aio`.
        """
        if self._tls is None:
            return library.insecure_channel(endpoint, OPTIONS)
        if self._files is None:
            self._files = ReloadableTls(self._tls, load_credentials)
        return library.secure_channel(endpoint, self._files.current, OPTIONS)


class ChannelReservation:
    """A context manager that reserves a grpcio channel for one call or stream, and reports the outcome to the pool on
    exit.
    """

    __slots__ = ("_began_ns", "_endpoint", "_entry", "_failure", "_pool", "channel")

    def __init__(self, pool: ChannelPool, entry: _PooledChannel, endpoint: str, began_ns: int) -> None:
        self.channel = entry.channel
        self._pool = pool
        self._entry = entry
        self._endpoint = endpoint
        self._began_ns = began_ns
        self._failure: CallFailure | None = None

    def failed(self, call: Any) -> CallFailure:
        """Translates the status of a failed grpcio call into a `CallFailure`, keeps that for the pool, and returns
        it.
        """
        self._failure = failure_from_call(self._endpoint, call)
        return self._failure

    def __enter__(self) -> Self:
        """Returns the reservation itself, whose `channel` the block may use."""
        return self

    def __exit__(self, *_: object) -> None:
        """Gives the channel back to its pool, and reports whether the call failed, so that the pool can replace a dead
        channel.
        """
        self._pool.release(self._entry, self._failure, self._began_ns)


def load_credentials(tls: Tls) -> grpc.ChannelCredentials:
    """Reads the TLS files and returns grpcio's credentials. Raises: `ConfigError` if the files cannot be used."""
    client_context(tls)  # gRPC would go on with files that it cannot use, and fail at every connection
    ca, cert, key = (Path(path).expanduser().read_bytes() if path else None for path in (tls.ca, tls.cert, tls.key))
    return grpc.ssl_channel_credentials(root_certificates=ca, private_key=key, certificate_chain=cert)


def failure_from_call(endpoint: str, call: Any) -> CallFailure:
    """Converts the status of a failed grpcio call to a `CallFailure`. `call` is the call object or the `RpcError` that
    it raised.
    """
    code, message, trailers = call.code(), call.details() or "", call.trailing_metadata()
    if code is grpc.StatusCode.UNAVAILABLE and message.startswith(NEVER_CONNECTED):
        return never_sent(endpoint, message)
    details = next((value for key, value in trailers or () if key == DETAILS_TRAILER), b"")
    return failure_from_status(endpoint, code.value[0], message, details if isinstance(details, bytes) else b"")
