"""TLS towards the nodes, from the files that `Tls` names, for either transport.

Files are read, and refused if they are unusable, before the first connection is made. Renewed files are read for the next connection:
programs outlive their certificates.
"""

import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Generic, TypeVar

from raftcache.client.model.options import Tls
from raftcache.errors import ConfigError
from raftcache.net.tls_alerts import AlertKeepingContext, describe_dial_error

T = TypeVar("T")


class ReloadableTls(Generic[T]):
    """An object made from the files of `Tls`, and made again when they change."""

    def __init__(self, tls: Tls, make: Callable[[Tls], T]) -> None:
        """Raises: `ConfigError`, as `make` does."""
        self._tls = tls
        self._make = make
        self._loaded_versions = self._file_versions()
        self.current = make(tls)

    def reload(self) -> bool:
        """Makes it again if the files have changed; returns whether it did. While they do not fit together, the old one stays: they are
        replaced one after the other."""
        seen = self._file_versions()
        if seen == self._loaded_versions:
            return False
        try:
            self.current = self._make(self._tls)
        except ConfigError:
            return False
        self._loaded_versions = seen
        return True

    def _file_versions(self) -> list[tuple[int, int, int] | None]:
        return [_file_version(path) for path in (self._tls.ca, self._tls.cert, self._tls.key) if path is not None]


def client_context(tls: Tls) -> ssl.SSLContext:
    """TLS 1.2 or newer, HTTP/2 by ALPN. Without authorities named, the system's.

    Raises: `ConfigError` for a file that cannot be read, or is not what it should be.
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
            raise ConfigError(f"{tls.ca!r} has no certificate of an authority in PEM form") from error
    if tls.cert is not None and tls.key is not None:
        try:
            context.load_cert_chain(Path(tls.cert).expanduser(), Path(tls.key).expanduser(), password="")
        except ssl.SSLError as error:
            raise ConfigError(
                f"{tls.cert!r} and {tls.key!r} are not a certificate and its own key, in PEM form"
            ) from error
    return context


def describe_connection_error(error: BaseException) -> str:
    """Why there is no connection; of certificates, whose it was."""
    return describe_dial_error(error, us="this client", them="the node")


def _file_version(path: str) -> tuple[int, int, int] | None:
    """What differs once a file was replaced or written anew."""
    try:
        found = Path(path).expanduser().stat()
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns


def _check_readable(path: str) -> None:
    try:
        with Path(path).expanduser().open("rb"):
            pass
    except OSError as error:
        raise ConfigError(f"cannot read {error.filename!r} for TLS: {error.strerror}") from error
