"""TLS for the client port and the peer port: contexts built from files, and errors that name the file and the remedy.

Both ports use TLS 1.3. What a certificate proves:

- On the client port, it proves to the client that the node owns the name that was dialed. With mutual TLS it proves to
  the node that the client holds a certificate of the configured authority.
- On the peer port, it proves that the other side is a *node* of this deployment. The host name is not checked there,
  because addresses are only hints and the peer handshake compares cluster and node id. `certificate_names` says how a
  node's certificate is told from a client's of the same authority.

Rules of this file:
- A context is never changed once it is in use. A reload builds new contexts, which new connections use.
- Every error names the file, and the setting or command that fixes it.
- `cryptography` is imported inside the functions that need it, so a node without TLS starts 40 ms sooner.
"""

from __future__ import annotations

import ctypes
import os
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from raftcache.errors import ConfigError, Unauthenticated
from raftcache.formats.text import read_pem
from raftcache.net.certificate_names import CertificateUserRule, why_not_a_node
from raftcache.net.tls_alerts import AlertKeepingContext, describe_dial_error
from raftcache.net.tls_server import ServerContext, certificate_errors

if TYPE_CHECKING:
    from cryptography import x509


@dataclass(slots=True, frozen=True)
class TlsFiles:
    """The paths of one port's PEM files."""

    certificate: Path
    key: Path
    authority: Path | None
    """The file of trusted certificate authorities, or None if the other side needs no certificate."""

    @property
    def paths(self) -> tuple[Path, ...]:
        return tuple(path for path in (self.certificate, self.key, self.authority) if path is not None)


@dataclass(slots=True, frozen=True)
class PeerTls:
    """The TLS contexts for connections between nodes: one to accept and one to dial, both built from the same files."""

    accept: ssl.SSLContext
    dial: ssl.SSLContext
    expires: datetime
    """When this node's certificate expires."""


@dataclass(slots=True, frozen=True)
class ClientPortTls:
    """The contents of a client port's PEM files, and how the port treats the certificates of clients."""

    certificate_chain: bytes
    private_key: bytes = field(repr=False)
    client_authorities: bytes = b""
    """The PEM certificates of the authorities that sign client certificates. If it is empty, none are asked for."""
    client_auth: str = "required"
    """Whether a client's certificate is `required`, `optional` or `off`, if there are `client_authorities`. An optional
    certificate is verified like a required one if the client presents it.
    """
    user_rule: CertificateUserRule = CertificateUserRule()  # noqa: RUF009 - it is immutable
    """The rule by which a client's certificate names a user."""

    @property
    def asks_clients(self) -> bool:
        """Whether clients are asked for a certificate, be it required or optional."""
        return bool(self.client_authorities) and self.client_auth != "off"

    def certificate_names(self, connection: ssl.SSLObject) -> tuple[str, ...]:
        """Returns the sign-in names in the client certificate of an established TLS `connection`. The result is empty
        if the client presented no certificate, or a node's certificate.
        """
        return self.user_rule.names_of(connection.getpeercert(binary_form=True))

    def context(self, *protocols: str) -> ssl.SSLContext:
        """Builds a server-side TLS 1.3 context that offers `protocols` by ALPN, if any are given. Raises: `ConfigError`
        if OpenSSL refuses the certificates.
        """
        context = ServerContext()
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        if protocols:
            context.set_alpn_protocols(list(protocols))
        try:
            self._load_chain(context)
            if self.asks_clients:
                context.load_verify_locations(cadata=self.client_authorities.decode("ascii"))
                context.verify_mode = ssl.CERT_OPTIONAL if self.client_auth == "optional" else ssl.CERT_REQUIRED
        except (ssl.SSLError, UnicodeDecodeError) as error:
            raise ConfigError(f"OpenSSL rejected the certificates of the client port: {error}") from error
        return context

    def _load_chain(self, context: ssl.SSLContext) -> None:
        """Loads the key and the chain through an in-memory file, because Python's `ssl` reads them only from files."""
        # Pythons that are built for old C libraries, such as conda's, lack `os.memfd_create`.
        close_on_exec = 1
        file = ctypes.CDLL(None, use_errno=True).memfd_create(b"client-port-certificate", close_on_exec)
        if file < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        try:
            with os.fdopen(file, "wb", closefd=False) as writer:
                writer.write(self.private_key + b"\n" + self.certificate_chain)
            context.load_cert_chain(f"/proc/self/fd/{file}")
        finally:
            os.close(file)


WARNING_LIFETIME_DIVISOR = 5
WARNING_PERIOD_MAX = timedelta(days=30)
"""Warnings about a certificate's expiry begin when a fifth of its lifetime is left, but at most this long before it
expires. Automatic renewal (cert-manager, ACME clients) happens when a third is left, and so never triggers them.
"""


@dataclass(slots=True, frozen=True)
class CertificateExpiry:
    """The validity period of one certificate, with its subject and the file that holds it."""

    path: Path
    subject: str
    not_before: datetime
    not_after: datetime

    def warning(self, now: datetime) -> str:
        """Returns a warning for the operator if the certificate has expired or will soon, and else an empty string."""
        left = self.not_after - now
        if left > min(WARNING_PERIOD_MAX, (self.not_after - self.not_before) / WARNING_LIFETIME_DIVISOR):
            return ""
        state = (
            f"expires in {left.days} days"
            if left.days > 0
            else "expires today"
            if left > timedelta()
            else "has expired"
        )
        return (
            f"the certificate of {self.subject} ({self.path}) {state}, at {self.not_after:%Y-%m-%d %H:%M} UTC: "
            "replace the file, and the node reloads it automatically"
        )


def first_to_expire(files: TlsFiles) -> CertificateExpiry:
    """Returns the certificate in `files` that expires first. Of the authorities, only the one that expires last is
    considered. Raises: `ConfigError` if a file cannot be read.
    """
    found = [(files.certificate, each) for each in load_certificates(files.certificate, "certificate chain")]
    if files.authority is not None:
        # An authority that is being replaced stays in the file until it expires. The certificates that it signed expire
        # earlier, and are checked themselves.
        last = max(load_certificates(files.authority, "authorities"), key=lambda each: each.not_valid_after_utc)
        # It goes first, so that it wins a tie: when an authority expires, so does everything that it signed.
        found.insert(0, (files.authority, last))
    path, first = min(found, key=lambda each: each[1].not_valid_after_utc)
    return CertificateExpiry(
        path, first.subject.rfc4514_string(), first.not_valid_before_utc, first.not_valid_after_utc
    )


def load_peer_tls(files: TlsFiles, *, node_names: Sequence[str] = (), now: datetime | None = None) -> PeerTls:
    """Checks the files and builds the contexts of the peer port. `node_names` are the patterns of `tls.node_names`.
    Raises: `ConfigError`.
    """
    certificate = check_files(files, now=now)
    try:
        problem = why_not_a_node(certificate, node_names) or _why_not_a_client(certificate)
    except certificate_errors() as error:
        raise ConfigError(f"{files.certificate} is malformed ({error}); have a new one issued") from None
    if problem:
        raise ConfigError(
            f"{files.certificate} is {problem}, which other nodes reject; a node needs a certificate for both servers "
            "and clients: create one with `raftcache certs node`"
        )
    accept = ServerContext()
    dial = AlertKeepingContext(ssl.PROTOCOL_TLS_CLIENT)
    dial.check_hostname = False  # addresses are hints: see above
    for context in (accept, dial):
        _configure(context, files)
    # Peers reconnect seldom; tickets would only be more bytes in the first flight, and a way around a replaced authority.
    accept.num_tickets = 0
    return PeerTls(accept, dial, certificate.not_valid_after_utc)


def _why_not_a_client(certificate: x509.Certificate) -> str:
    """Returns a phrase that says why a node cannot dial other nodes with its `certificate`, or "" if it can."""
    from cryptography import x509

    usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    if x509.oid.ExtendedKeyUsageOID.CLIENT_AUTH in usages:
        return ""
    return "a certificate for servers only (its extended key usage lacks clientAuth)"


def load_client_port_tls(files: TlsFiles, *, now: datetime | None = None) -> ClientPortTls:
    """Checks and reads the certificate files of the client port. Raises: `ConfigError`."""
    check_files(files, now=now)
    authorities = b"" if files.authority is None else read_pem(files.authority)
    return ClientPortTls(read_pem(files.certificate), read_pem(files.key), authorities)


def describe_peer_error(error: BaseException) -> str:
    """Returns an explanation, for an operator, of why a connection to another node failed or was lost."""
    return describe_dial_error(error, us="this node", them="the other node") or type(error).__name__


def check_peer_certificate(certificate: bytes | None, node_names: Sequence[str]) -> None:
    """Checks that the other side's certificate (DER, already verified by OpenSSL) is a node's and not a client's.
    `node_names` are the patterns of `tls.node_names`.

    Raises: `Unauthenticated` if it is missing, malformed, not meant for servers, or matches none of the patterns.
    """
    from cryptography import x509

    if not certificate:
        raise Unauthenticated("the peer presented no certificate")
    try:
        problem = why_not_a_node(x509.load_der_x509_certificate(certificate), node_names)
    except certificate_errors() as error:
        raise Unauthenticated(f"the peer presented a malformed certificate: {error}") from None
    if problem:
        raise Unauthenticated(f"the peer presented {problem}; a node certificate is required")


def check_files(files: TlsFiles, *, now: datetime | None = None) -> x509.Certificate:
    """Checks a port's certificate files for the mistakes that would make handshakes fail, and returns the node's
    certificate.

    Raises: `ConfigError` for a missing or unreadable file, a key that belongs to another certificate, or a certificate
    that is expired or not yet valid.
    """
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

    now = now or datetime.now(UTC)
    chain = load_certificates(files.certificate, "certificate chain")
    certificate = chain[0]
    key_pem = _read(files.key, "private key")
    try:
        key = load_pem_private_key(key_pem, password=None)
    except TypeError:
        raise ConfigError(
            f"{files.key} is encrypted; use a key without a passphrase, and make it readable only by the node"
        ) from None
    except (ValueError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"{files.key} is not a private key in PEM form: {error}") from None
    ours, theirs = (
        public.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        for public in (key.public_key(), certificate.public_key())
    )
    if ours != theirs:
        raise ConfigError(f"{files.key} is not the key of {files.certificate}; set the pair that was issued together")
    _check_validity(certificate, files.certificate, now)
    if files.authority is not None:
        authorities = load_certificates(files.authority, "authorities")
        # One valid authority is enough: during a rotation the old or the next one is in the file as well.
        if not any(each.not_valid_before_utc <= now < each.not_valid_after_utc for each in authorities):
            _check_validity(authorities[0], files.authority, now)
    return certificate


def _check_validity(certificate: x509.Certificate, path: Path, now: datetime) -> None:
    """Raises `ConfigError` if the certificate from the file `path` has expired or is not yet valid at `now`."""
    name = certificate.subject.rfc4514_string()
    if now >= certificate.not_valid_after_utc:
        raise ConfigError(
            f"{path}: the certificate of {name} expired at {certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC; "
            "issue a new one (`raftcache certs node --force`); a running node reloads it automatically"
        )
    if now < certificate.not_valid_before_utc:
        raise ConfigError(
            f"{path}: the certificate of {name} is valid only from {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC; "
            f"it is {now:%Y-%m-%d %H:%M} here: check the clock"
        )


def load_certificates(path: Path, what: str) -> list[x509.Certificate]:
    """Returns the certificates in a PEM file. Raises: a `ConfigError` about `what` if none can be read."""
    from cryptography import x509

    try:
        return x509.load_pem_x509_certificates(_read(path, what))
    except certificate_errors() as error:
        raise ConfigError(f"{path} holds no certificate in PEM form ({what}): {error}") from None


def _read(path: Path, what: str) -> bytes:
    """Returns the contents of a PEM file. Raises: `ConfigError`, in which `what` describes the file."""
    try:
        return read_pem(path)
    except FileNotFoundError:
        raise ConfigError(
            f"{path} ({what}) does not exist; correct the setting, or create the file with `raftcache certs`"
        ) from None
    except OSError as error:
        raise ConfigError(f"{path} ({what}) cannot be read: {error.strerror}; check its owner and mode") from None


def _configure(context: ssl.SSLContext, files: TlsFiles) -> None:
    """Sets up a context of the peer port for mutual TLS 1.3. Raises: `ConfigError`."""
    assert files.authority is not None, "nodes show each other certificates"
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        context.load_cert_chain(files.certificate, files.key)
    except ssl.SSLError as error:
        raise ConfigError(f"OpenSSL rejected {files.certificate} and {files.key}: {error.reason}") from None
    try:
        context.load_verify_locations(files.authority)
    except ssl.SSLError as error:
        raise ConfigError(f"OpenSSL rejected {files.authority}: {error.reason}") from None
    context.verify_mode = ssl.CERT_REQUIRED
