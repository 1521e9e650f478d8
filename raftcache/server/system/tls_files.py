"""Loads the TLS files that a node's settings name, for the node itself and for `raftcache config check`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from raftcache.config.ports import OFF, tls_of
from raftcache.config.settings import PORTS, TlsSection
from raftcache.errors import ConfigError
from raftcache.net.certificate_names import CertificateUserRule
from raftcache.net.tls import ClientPortTls, PeerTls, TlsFiles, load_certificates, load_client_port_tls, load_peer_tls

if TYPE_CHECKING:
    from cryptography import x509


@dataclass(slots=True, frozen=True)
class NodeTls:
    """The loaded TLS configuration of all ports of a node."""

    ports: dict[str, ClientPortTls]
    """The configuration of each port for clients that has TLS, by its name in `[listen]`, including `admin`."""
    peer: PeerTls | None
    """The contexts for connections between nodes, or None if those have no TLS."""


def tls_files(tls: TlsSection) -> dict[str, TlsFiles]:
    """Returns the TLS files of each port that has TLS, by the port's name. The CA file is included only if the port
    asks for client certificates.
    """
    return {
        port: TlsFiles(Path(own.cert), Path(own.key), Path(own.ca) if own.ca and own.client_auth != OFF else None)
        for port in PORTS
        if (own := tls_of(tls, port)).cert
    }


def load_node_tls(tls: TlsSection) -> NodeTls:
    """Loads all TLS files. Raises: `ConfigError` if one is unusable, or the peer port would accept a client."""
    files = tls_files(tls)
    if not files:
        return NodeTls({}, None)
    for_clients = {port: each for port, each in files.items() if port != "peer"}
    loaded = {each: load_client_port_tls(each) for each in dict.fromkeys(for_clients.values())}
    for each in loaded.values():
        each.context()
    peer = load_peer_tls(files["peer"], node_names=tls.node_name_patterns) if "peer" in files else None
    own = [load_certificates(each.certificate, "certificate chain")[0] for each in files.values()]
    peer_authorities = _authorities_of(tls, "peer")
    if peer is not None and not tls.node_name_patterns:
        # A port counts even if it asks for no certificates: clients may hold them for other nodes or services.
        for port in for_clients:
            _refuse_shared_authority(_authorities_of(tls, port), peer_authorities)
    rule = _user_rule(tls, own=own, peer_authorities=peer_authorities)
    ports = {
        port: replace(loaded[each], client_auth=tls_of(tls, port).client_auth, user_rule=rule)
        for port, each in for_clients.items()
    }
    return NodeTls(ports, peer)


def _authorities_of(tls: TlsSection, port: str) -> list[x509.Certificate]:
    """Returns the authorities that `tls.ca` names for `port`. Raises: `ConfigError`."""
    path = tls_of(tls, port).ca
    return load_certificates(Path(path), "authorities") if path else []


def _user_rule(
    tls: TlsSection, *, own: list[x509.Certificate], peer_authorities: list[x509.Certificate]
) -> CertificateUserRule:
    """Returns the rule that maps a client certificate to a user. `own` are the certificates of this node's ports."""
    from cryptography.hazmat.primitives.serialization import Encoding

    authorities = [each.issuer for each in own] + [each.subject for each in peer_authorities]
    return CertificateUserRule(
        tls.user_field,
        frozenset(each.public_bytes(Encoding.DER) for each in own),
        frozenset(name.public_bytes() for name in authorities),
        tls.node_name_patterns,
    )


def _refuse_shared_authority(of_clients: list[x509.Certificate], of_peers: list[x509.Certificate]) -> None:
    """Raises `ConfigError` if the peer port trusts a CA that signs client certificates, directly or through an
    intermediate CA. A client could then act as a node. The CA of `raftcache certs` is exempt, because its client
    certificates never have the key usage serverAuth.
    """
    from raftcache.server.system.dev_ca import AUTHORITY_NAME

    trusted = {each.subject for each in of_peers}
    for authority in of_clients:
        name = authority.subject.rfc4514_string()
        if trusted & {authority.subject, authority.issuer} and name != f"CN={AUTHORITY_NAME}":
            raise ConfigError(
                f"tls.ca: the peer port shares the CA {name} with clients, so a client whose certificate is valid "
                "for servers too could act as a node, and read and change everything; set tls.node_names to the names in "
                'the certificates of the nodes, or write tls.ca = "peer=FILE" with an authority that signs only nodes',
                metadata={"path": "tls.ca"},
            )
