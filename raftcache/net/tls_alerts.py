"""Makes a failed TLS handshake tell the other side why it failed.

When a handshake fails, OpenSSL writes an alert with the reason, but event loops close the connection without sending
it. The classes here keep the alert, so that it can be sent. They add no cost to an established connection.
"""

import contextlib
import socket
import ssl
from collections.abc import Iterator

NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST")
"""The reasons that OpenSSL reports when the other side speaks some other protocol than TLS."""


class AlertKeepingSslObject(ssl.SSLObject):
    """An `SSLObject` that attaches its unsent TLS alert to the error of a failed handshake. `alert_of` reads it."""

    incoming: ssl.MemoryBIO
    outgoing: ssl.MemoryBIO

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            error.alert = self.outgoing.read()  # type: ignore[attr-defined] # see `alert_of`
            raise


class AlertKeepingContext(ssl.SSLContext):
    """A TLS context whose connections keep the alert of a failed handshake."""

    sslobject_class = AlertKeepingSslObject

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        """Gives each new connection access to its buffers. OpenSSL writes an alert to the outgoing one."""
        made = super().wrap_bio(incoming, outgoing, server_side, server_hostname, session)
        assert isinstance(made, AlertKeepingSslObject), made
        made.incoming, made.outgoing = incoming, outgoing
        return made


def alert_of(error: ssl.SSLError) -> bytes:
    """Returns the alert of the handshake that failed with `error`, or empty bytes if there is none."""
    alert: bytes = getattr(error, "alert", b"")
    return alert


@contextlib.contextmanager
def sending_alert(connected: socket.socket) -> Iterator[None]:
    """Wraps a client's TLS handshake on `connected`. If the handshake fails, it sends the TLS alert and re-raises."""
    # A second descriptor: the event loop closes its own before anybody could use it.
    with connected.dup() as duplicate:
        try:
            yield
        except ssl.SSLError as error:
            with contextlib.suppress(OSError):
                duplicate.send(alert_of(error))
            raise


def is_certificate_refused(error: BaseException) -> bool:
    """Returns whether a connection has failed because one side does not accept the other's certificate."""
    alert = _alert_name(error)
    return isinstance(error, ssl.SSLCertVerificationError) or "certificate" in alert or alert == "unknown ca"


def _alert_name(error: BaseException) -> str:
    """Returns the TLS alert that OpenSSL reports in `error`, in words, or "" if there is none."""
    return (getattr(error, "reason", None) or "").lower().partition("_alert_")[2].replace("_", " ")


def describe_dial_error(error: BaseException, *, us: str, them: str) -> str:
    """Returns an explanation, for an operator, of why dialing or the TLS handshake failed. It is empty if the error has
    no text.

    `us` and `them` name the two sides, so that the text can say whose certificate was refused.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{us} does not trust {them}'s certificate: {error.verify_message}"
    if is_certificate_refused(error):
        return f"{them} rejects {us}'s certificate: {_alert_name(error)}"
    if getattr(error, "reason", None) in NOT_TLS:
        return f"{them} does not speak TLS on that port"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused: nothing is listening on that port"
    if isinstance(error, socket.gaierror):
        return f"the name cannot be resolved: {error.strerror}"
    return str(error)
