"""Loads the client's TLS files, which `Tls` names.

The files are read and checked before the first connection is made. Changed files are read again for the next
connection, because programs outlive their certificates.
"""

import ssl
from pathlib import Path

from raftcache.client.model.options import Tls
from raftcache.errors import ConfigError, RaftCacheError, Unauthenticated, Unavailable
from raftcache.formats.text import read_pem
from raftcache.net.tls_alerts import AlertKeepingContext, describe_dial_error, is_certificate_refused


class ReloadableTls:
    """Holds the SSL context of a client's certificate files, and rebuilds it when the files change."""

    def __init__(self, tls: Tls) -> None:
        """Loads the files. Raises: `ConfigError` if they cannot be used."""
        self._tls = tls
        self._loaded_versions = self._file_versions()
        self.current = client_context(tls)

    def reload(self) -> bool:
        """Rebuilds the SSL context if the certificate files have changed, and returns whether it did.

        It keeps the old context if the files cannot be loaded, as when the certificate has been replaced and its key
        not yet.
        """
        seen = self._file_versions()
        if seen == self._loaded_versions:
            return False
        try:
            self.current = client_context(self._tls)
        except ConfigError:
            return False
        self._loaded_versions = seen
        return True

    def _file_versions(self) -> list[tuple[int, int, int] | None]:
        """Returns the inode, size and modification time of each certificate file, to detect a change."""
        return [_file_version(path) for path in (self._tls.ca, self._tls.cert, self._tls.key) if path is not None]


def client_context(tls: Tls) -> ssl.SSLContext:
    """Returns an SSL context for TLS 1.2 or newer that negotiates HTTP/2 by ALPN. Without `tls.ca` it trusts the
    system's authorities.

    Raises: `ConfigError` if a file cannot be read or has the wrong content.
    """
    context = AlertKeepingContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["h2"])
    for path in (tls.ca, tls.cert, tls.key):
        if path is not None:
            _check_readable(path)
    if tls.ca is None:
        context.load_default_certs()
    else:
        try:
            context.load_verify_locations(Path(tls.ca).expanduser())
        except ssl.SSLError as error:
            raise ConfigError(f"{tls.ca!r} does not contain a CA certificate in PEM format") from error
    if tls.cert is not None and tls.key is not None:
        try:
            context.load_cert_chain(Path(tls.cert).expanduser(), Path(tls.key).expanduser(), password="")
        except ssl.SSLError as error:
            raise ConfigError(
                f"{tls.cert!r} and {tls.key!r} are not a certificate and its matching private key in PEM format"
            ) from error
    return context


def describe_connection_error(error: BaseException) -> str:
    """Returns why a connection to a node failed, and whose certificate was refused, if any."""
    return describe_dial_error(error, us="this client", them="the node")


def error_class_of(error: BaseException | None) -> type[RaftCacheError]:
    """Returns the error class for calls that were never sent because their connection has failed with `error`."""
    return Unauthenticated if error is not None and is_certificate_refused(error) else Unavailable


def _file_version(path: str) -> tuple[int, int, int] | None:
    """Returns the inode, size and modification time of a file, or None if it is missing."""
    try:
        found = Path(path).expanduser().stat()
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns


def _check_readable(path: str) -> None:
    """Raises a `ConfigError` that names the certificate or key file at `path` if it is unreadable, or not UTF-8.

    OpenSSL reads the file itself afterwards, because `ssl` takes keys only by path. It skips a byte order mark too.
    """
    file = Path(path).expanduser()
    try:
        if file.is_file():
            read_pem(file)
        else:
            file.open("rb").close()  # A pipe can be read only once.
    except OSError as error:
        raise ConfigError(f"cannot read {error.filename!r} for TLS: {error.strerror}") from error
