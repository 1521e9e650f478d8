"""The TLS files that a node's settings name, for the node itself and for `raftcache config check`."""

from pathlib import Path

from raftcache.config.settings import TlsSection
from raftcache.net.tls import TlsFiles, load_client_port_tls, load_peer_tls


def client_files(tls: TlsSection) -> TlsFiles | None:
    """Returns the certificate, key and authority files of the client ports, or None if they use no TLS."""
    if not tls.client_cert:
        return None
    return TlsFiles(Path(tls.client_cert), Path(tls.client_key), Path(tls.client_ca) if tls.client_ca else None)


def peer_files(tls: TlsSection) -> TlsFiles | None:
    """Returns the certificate, key and authority files of the peer port, or None if it uses no TLS."""
    if not tls.peer_cert:
        return None
    return TlsFiles(Path(tls.peer_cert), Path(tls.peer_key), Path(tls.peer_ca))


def check_tls_files(tls: TlsSection) -> None:
    """Checks that all configured certificates and keys can be loaded. Raises: `ConfigError`."""
    if client := client_files(tls):
        load_client_port_tls(client).context()
    if peer := peer_files(tls):
        load_peer_tls(peer)
