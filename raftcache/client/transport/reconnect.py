"""Decides when a client connects to an endpoint again, and how long calls wait for that. Both HTTP/2 transports follow
these rules.

- After a failed attempt to connect, calls fail at once for `RECONNECT_SECONDS_MIN` or longer.
- A call that can go to another endpoint waits `FAILOVER_DELAY_SECONDS` for a connection, and not at all if the last
  attempt took longer. The attempt goes on without it. So endpoints are tried side by side, each a little later than the
  one before, as in RFC 8305.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.client.flows.failure import CallFailure, never_sent
from raftcache.client.transport.connection_state import ConnectionState
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import RaftCacheError, Unauthenticated, Unavailable

CONNECT_SECONDS: Final = 2.0
"""The timeout for TCP, TLS and the node's first SETTINGS together. One lost TCP packet costs a second."""
FAILOVER_DELAY_SECONDS: Final = 0.5
"""How long a call waits for a connection before it goes to another endpoint. RFC 8305 §8 gives TCP 250 ms; this includes TLS and the
first SETTINGS."""
RECONNECT_SECONDS_MIN: Final = 0.1
RECONNECT_SECONDS_MAX: Final = 1.0
"""The longest backoff between two attempts to connect. A node that restarts is back in a second or two."""


@dataclass(frozen=True, slots=True)
class DialFailure:
    """The reason why an attempt to connect has failed, and the error class for the calls that were waiting."""

    message: str
    error_class: type[RaftCacheError] = Unavailable
    timed_out: bool = False
    addresses: int = 1
    """How many addresses the host has, if the one that accepted the connection has failed the handshake; else 1."""

    def call_failure(self, endpoint: str) -> CallFailure:
        """Returns the failure of one call that has waited for the connection."""
        return never_sent(endpoint, self.message, self.error_class)


UNRESPONSIVE: Final = DialFailure(f"no connection within {FAILOVER_DELAY_SECONDS:g} s")
"""The error for a call that stops waiting for a slow connection attempt, in order to try another endpoint."""


class DialHistory:
    """The outcome of the latest attempts to connect to one endpoint, and the backoff that follows from it."""

    def __init__(self) -> None:
        self.failures = 0
        """The number of consecutive failed attempts to connect."""
        self.last_error = DialFailure("")
        """The reason why the last attempt to connect failed."""
        self.unresponsive = False
        """Whether the last dial took over `FAILOVER_DELAY_SECONDS`, or the last connection missed a PING."""
        self._next_ns = 0

    def may_dial(self, now_ns: int) -> bool:
        """Returns whether the backoff after the last failed attempt to connect is over."""
        return not self.failures or now_ns >= self._next_ns

    def on_connected(self) -> None:
        """Records a successful attempt to connect, which resets the backoff."""
        self.failures, self.unresponsive = 0, False

    def on_failed(self, why: DialFailure, now_ns: int) -> None:
        """Records a failed attempt to connect, and starts the backoff."""
        self.failures += 1
        self.last_error = why
        self.unresponsive = self.unresponsive and why.timed_out
        seconds = min(RECONNECT_SECONDS_MIN * 2 ** min(self.failures - 1, 8), RECONNECT_SECONDS_MAX)
        self._next_ns = now_ns + int(seconds * NS_PER_SECOND)


def explain_dial_error(error: Exception, connection: ConnectionState | None) -> DialFailure:
    """Returns why an attempt to connect has failed with `error`.

    `connection` is None if the socket never connected. Otherwise the attempt failed while it waited for the node's
    first SETTINGS frame.
    """
    # Imported late: a command without TLS starts faster without them.
    import ssl

    from raftcache.client.transport.tls import describe_connection_error, error_class_of

    why = "it does not respond" if isinstance(error, TimeoutError) else describe_connection_error(error)
    error_class = error_class_of(error) if connection is None else connection.error_class
    if error_class is not Unauthenticated and (connection is not None or isinstance(error, ssl.SSLError)):
        why += " (is that the client port, and do the TLS settings match?)"
    return DialFailure(why, error_class, timed_out=isinstance(error, TimeoutError))
