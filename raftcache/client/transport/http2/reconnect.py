"""When a client connects to an endpoint again, and how long calls wait for that. Both HTTP/2 transports follow these rules.

- After a failed attempt, calls fail at once for `RECONNECT_SECONDS_MIN` or longer.
- A call that can go to another endpoint waits `FAILOVER_DELAY_SECONDS` for a connection, and not at all if the last attempt took longer.
  The attempt goes on without it. So endpoints are tried side by side, each a little later than the one before, as in RFC 8305.
"""

from typing import Final

from raftcache.clock import NS_PER_SECOND

CONNECT_SECONDS: Final = 2.0
"""For connection, TLS and the first SETTINGS; one lost packet of TCP costs a second."""
FAILOVER_DELAY_SECONDS: Final = 0.5
"""How long a call waits for a connection before it goes to another endpoint. RFC 8305 §8 gives TCP 250 ms; this includes TLS and the
first SETTINGS."""
RECONNECT_SECONDS_MIN: Final = 0.1
RECONNECT_SECONDS_MAX: Final = 1.0
"""A node that restarts is back in a second or two."""
UNRESPONSIVE: Final = f"no connection within {FAILOVER_DELAY_SECONDS:g} s"
"""The reason of calls that do not wait for an unresponsive endpoint."""


class DialHistory:
    """The outcome of the latest attempts to connect to one endpoint."""

    def __init__(self) -> None:
        self.failures = 0
        """Failed attempts in a row."""
        self.last_error = ""
        """Why the last attempt failed."""
        self.unresponsive = False
        """The last attempt took longer than `FAILOVER_DELAY_SECONDS`, or the last connection fell silent."""
        self._next_ns = 0

    def may_dial(self, now_ns: int) -> bool:
        """Whether the backoff after the last failure is over."""
        return not self.failures or now_ns >= self._next_ns

    def on_connected(self) -> None:
        """Records an attempt that succeeded."""
        self.failures, self.unresponsive = 0, False

    def on_failed(self, why: str, now_ns: int, *, timed_out: bool = False) -> None:
        """Records an attempt that failed, and starts the backoff."""
        self.failures += 1
        self.last_error = why
        self.unresponsive = self.unresponsive and timed_out
        seconds = min(RECONNECT_SECONDS_MIN * 2 ** min(self.failures - 1, 8), RECONNECT_SECONDS_MAX)
        self._next_ns = now_ns + int(seconds * NS_PER_SECOND)


def describe_dial_error(error: Exception, *, connected: bool) -> str:
    """Returns a message for an operator that says why an attempt to connect failed.

    `connected` says that the socket was connected, and the failure came before the node's first SETTINGS frame.
    """
    # Imported by the first failure: a command without TLS starts faster without them.
    import ssl

    from raftcache.client.transport.http2.tls import describe_connection_error

    why = "it does not answer" if isinstance(error, TimeoutError) else describe_connection_error(error)
    if "certificate" not in why and (connected or isinstance(error, ssl.SSLError)):
        why += " (is that the address for clients, and is TLS as it should be?)"
    return why
