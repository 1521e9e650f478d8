"""TLS handshakes that tell the other side why they fail.

When a handshake fails, OpenSSL writes an alert that says why, and event loops close the connection without sending it. These two keep it
and send it; an established connection costs what it would cost without them.
"""

import contextlib
import socket
import ssl
from collections.abc import Iterator

NOT_TLS = ("WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST")
"""OpenSSL's reasons for bytes of another protocol."""


class AlertKeepingSslObject(ssl.SSLObject):
    """The TLS side of one connection."""

    outgoing: ssl.MemoryBIO

    def do_handshake(self) -> None:
        """As ever; an error has the alert with it."""
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            error.alert = self.outgoing.read()  # type: ignore[attr-defined] # see `alert_of`
            raise


class AlertKeepingContext(ssl.SSLContext):
    """A context whose handshakes keep their alert."""

    sslobject_class = AlertKeepingSslObject

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        """Called by the event loop for each connection."""
        made = super().wrap_bio(incoming, outgoing, server_side, server_hostname, session)
        assert isinstance(made, AlertKeepingSslObject), made
        made.outgoing = outgoing
        return made


def alert_of(error: ssl.SSLError) -> bytes:
    """What the other side should read; empty if there is nothing."""
    alert: bytes = getattr(error, "alert", b"")
    return alert


@contextlib.contextmanager
def sending_alert(connected: socket.socket) -> Iterator[None]:
    """Around the handshake of a socket that was connected: the other side learns why it fails, if it does."""
    # A second descriptor: the event loop closes its own before anybody could use it.
    with connected.dup() as duplicate:
        try:
            yield
        except ssl.SSLError as error:
            with contextlib.suppress(OSError):
                duplicate.send(alert_of(error))
            raise


def describe_dial_error(error: BaseException, *, us: str, them: str) -> str:
    """Why a connection that was dialed could not be had, in words for an operator; of certificates, whose it was. Empty where the error has none."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{us} does not trust {them}'s certificate: {error.verify_message}"
    alert = (getattr(error, "reason", None) or "").lower().partition("_alert_")[2].replace("_", " ")
    if "certificate" in alert or alert == "unknown ca":
        return f"{them} refuses {us}'s certificate: {alert}"
    if getattr(error, "reason", None) in NOT_TLS:
        return f"{them} does not speak TLS on that port"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused: nobody listens there"
    if isinstance(error, socket.gaierror):
        return f"the name cannot be resolved: {error.strerror}"
    return str(error)
