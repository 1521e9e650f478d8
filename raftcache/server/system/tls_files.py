"""Which certificates a node's settings name: for the node, and for who checks its settings before it starts."""

from pathlib import Path

from raftcache.config.settings import TlsSection
from raftcache.net.tls import TlsFiles, load_client_port_tls, load_peer_tls


def client_files(tls: TlsSection) -> TlsFiles | None:
    """Those of the port for clients; None without TLS."""
    if not tls.client_cert:
        return None
    return TlsFiles(Path(tls.client_cert), Path(tls.client_key), Path(tls.client_ca) if tls.client_ca else None)


def peer_files(tls: TlsSection) -> TlsFiles | None:
    """Those of the port for other nodes; None without TLS."""
    if not tls.peer_cert:
        return None
    return TlsFiles(Path(tls.peer_cert), Path(tls.peer_key), Path(tls.peer_ca))


def check_tls_files(tls: TlsSection) -> None:
    """Reads them all. Raises: `ConfigError`."""
    if client := client_files(tls):
        load_client_port_tls(client).context()
    if peer := peer_files(tls):
        load_peer_tls(peer)
