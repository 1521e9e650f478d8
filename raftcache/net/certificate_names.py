"""Reads from a verified certificate whom it stands for: a node, a user, or nobody.

No certificate is both a node's and a user's, even if one authority signs them all:

- The peer port may do everything, so it accepts only a certificate that names the extended key usage serverAuth, and
  that carries one of `tls.node_names` if those are set.
- A node's certificate never signs in as a user, whatever its name (etcd CVE-2018-16886).

`cryptography` is imported inside the functions, so a node without TLS starts sooner.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import TYPE_CHECKING

from raftcache.net.tls_server import certificate_errors

if TYPE_CHECKING:
    from cryptography import x509

CACHED_CERTIFICATES_MAX = 256
"""How many client certificates a node remembers the names of. grpcio presents the certificate anew with every call."""


@dataclass(slots=True, frozen=True)
class CertificateUserRule:
    """The rule that maps a client's certificate to the user names under which the client may sign in."""

    field: str = "common_name"
    """The field of the certificate that holds the names: `common_name`, `dns`, `uri` or `email`."""
    own_certificates: frozenset[bytes] = frozenset()
    """The certificates of this node's own ports, in DER form."""
    node_authorities: frozenset[bytes] = frozenset()
    """The distinguished names, in DER form, of the authorities that sign the certificates of nodes."""
    node_names: tuple[str, ...] = ()
    """The patterns of `tls.node_names`. A node's certificate must match one of them. If empty, any name matches."""

    def names_of(self, certificate: bytes | None) -> tuple[str, ...]:
        """Returns the names under which the verified `certificate` (DER) may sign in. There are none if it is missing
        or malformed, or if it is a node's.
        """
        return _user_names(self, certificate) if certificate else ()


@lru_cache(CACHED_CERTIFICATES_MAX)
def _user_names(rule: CertificateUserRule, der: bytes) -> tuple[str, ...]:
    """Computes and caches the result of `CertificateUserRule.names_of`."""
    from cryptography import x509

    try:
        certificate = x509.load_der_x509_certificate(der)
        # The peer port accepts any intermediate authority, so a node's name counts whoever has signed it.
        may_be_a_node = bool(rule.node_names) or certificate.issuer.public_bytes() in rule.node_authorities
        if der in rule.own_certificates or (may_be_a_node and not why_not_a_node(certificate, rule.node_names)):
            return ()
        return _names_in(certificate, rule.field)
    except certificate_errors():
        return ()


def why_not_a_node(certificate: x509.Certificate, node_names: Sequence[str]) -> str:
    """Returns a phrase that says why `certificate` is not a node's, or "" if it is one. Its signature is not checked.

    A node's certificate is valid for servers. If there are `node_names`, which are patterns with `*`, its common name
    or one of its DNS names or URIs must also match one of them. Raises: one of `certificate_errors` if it is malformed.
    """
    from cryptography import x509

    try:
        usages = list(certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    except x509.ExtensionNotFound:
        # RFC 5280 §4.2.1.12 allows such a certificate for any purpose, but `openssl x509 -req` makes clients' so.
        usages = []
    if x509.oid.ExtendedKeyUsageOID.SERVER_AUTH not in usages:
        return "a client's certificate (its extended key usage lacks serverAuth)"
    names = [name for field in ("common_name", "dns", "uri") for name in _names_in(certificate, field)]
    if node_names and not any(fnmatchcase(name, pattern) for name in names for pattern in node_names):
        return "a certificate that has none of the names in tls.node_names"
    return ""


def _names_in(certificate: x509.Certificate, field: str) -> tuple[str, ...]:
    """Returns the certificate's common names, or its subject alternative names of the kind `field`."""
    from cryptography import x509

    if field == "common_name":
        return tuple(str(each.value) for each in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME))
    kind = {"dns": x509.DNSName, "uri": x509.UniformResourceIdentifier, "email": x509.RFC822Name}[field]
    try:
        alternatives = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return tuple(str(each.value) for each in alternatives if isinstance(each, kind))
