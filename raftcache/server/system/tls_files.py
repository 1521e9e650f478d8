"""Loads the TLS files that a node's settings name, for the node itself and for `raftcache config check`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from raftcache.config.settings import TlsSection
from raftcache.errors import ConfigError
from raftcache.net.certificate_names import CertificateUserRule
from raftcache.net.tls import ClientPortTls, PeerTls, TlsFiles, load_certificates, load_client_port_tls, load_peer_tls

if TYPE_CHECKING:
    from cryptography import x509

_CERTIFICATE_OF_PORT = {"client": "client", "redis": "client", "redis_cluster": "client", "admin": "admin"}
"""For each port that clients use, the key of its files in the result of `tls_files`."""


@dataclass(slots=True, frozen=True)
class NodeTls:
    """The loaded TLS configuration of all ports of a node."""

    ports: dict[str, ClientPortTls]
    """The configuration of each port for clients that has TLS, by its name in `[listen]`, including `admin`."""
    peer: PeerTls | None
    """The contexts for connections between nodes, or None if those have no TLS."""


def tls_files(tls: TlsSection) -> dict[str, TlsFiles]:
    """Returns the certificate, key and authority files under the keys `client`, `admin` and `peer`, as far as those
    ports use TLS.
    """
    settings = {
        "client": (tls.client_cert, tls.client_key, tls.client_ca),
        "admin": (tls.admin_cert, tls.admin_key, tls.client_ca),
        "peer": (tls.peer_cert, tls.peer_key, tls.peer_ca),
    }
    return {
        port: TlsFiles(Path(certificate), Path(key), Path(authority) if authority else None)
        for port, (certificate, key, authority) in settings.items()
        if certificate
    }


def load_node_tls(tls: TlsSection) -> NodeTls:
    """Checks and loads all configured certificates and keys.

    Raises: `ConfigError` if a file is unusable, or if clients' certificates could open the peer port.
    """
    files = tls_files(tls)
    if not files:
        return NodeTls({}, None)
    loaded = {name: load_client_port_tls(each) for name, each in files.items() if name != "peer"}
    for each in loaded.values():
        each.context()
    peer = load_peer_tls(files["peer"], node_names=tls.node_name_patterns) if "peer" in files else None
    own = [load_certificates(each.certificate, "certificate chain")[0] for each in files.values()]
    peer_authorities = load_certificates(Path(tls.peer_ca), "authorities") if tls.peer_ca else []
    if tls.client_ca and not tls.node_name_patterns:
        _refuse_shared_authority(load_certificates(Path(tls.client_ca), "authorities"), peer_authorities)
    rule = _user_rule(tls, own=own, peer_authorities=peer_authorities)
    ports = {
        port: replace(loaded[name], client_auth=tls.client_auth_of(port), user_rule=rule)
        for port, name in _CERTIFICATE_OF_PORT.items()
        if name in loaded
    }
    return NodeTls(ports, peer)


def _user_rule(
    tls: TlsSection, *, own: list[x509.Certificate], peer_authorities: list[x509.Certificate]
) -> CertificateUserRule:
    """Returns the rule by which clients' certificates name users, on a node whose ports have the certificates `own`."""
    from cryptography.hazmat.primitives.serialization import Encoding

    authorities = [each.issuer for each in own] + [each.subject for each in peer_authorities]
    return CertificateUserRule(
        tls.user_field,
        frozenset(each.public_bytes(Encoding.DER) for each in own),
        frozenset(name.public_bytes() for name in authorities),
        tls.node_name_patterns,
    )


def _refuse_shared_authority(of_clients: list[x509.Certificate], of_peers: list[x509.Certificate]) -> None:
    """Raises `ConfigError` if the peer port trusts an authority that signs clients' certificates, directly or through
    an intermediate one. The authority of `raftcache certs` may be shared, because it never gives a client serverAuth.
    """
    from raftcache.server.system.dev_ca import AUTHORITY_NAME

    trusted = {each.subject for each in of_peers}
    for authority in of_clients:
        name = authority.subject.rfc4514_string()
        if trusted & {authority.subject, authority.issuer} and name != f"CN={AUTHORITY_NAME}":
            raise ConfigError(
                f"tls.peer_ca: it also trusts the clients' authority {name}, so a client whose certificate is valid for "
                "servers too could act as a node, and read and change everything; set tls.node_names to the names in "
                "the nodes' certificates, or give the nodes an authority of their own",
                metadata={"path": "tls.peer_ca"},
            )
