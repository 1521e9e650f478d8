"""Checks a host's settings against its files before a node starts, so that a refusal does not wait for a recovery.
`raftcache serve`, `config check` and `doctor` share the checks. They change nothing on disk.
"""

from contextlib import suppress

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.config.settings import Config
from raftcache.errors import ConfigError, Corruption, RaftCacheError
from raftcache.server.node_files import read_metadata
from raftcache.server.system.node_secrets import read_bootstrap_token
from raftcache.server.system.process_count import joined_nodes, node_directories
from raftcache.storage.boot_ids import read_boot_history
from raftcache.storage.data_directory import read_identity
from raftcache.storage.fs.disk import OsDisk


def check_auth_settings(config: Config) -> None:
    """Checks that the settings in `[auth]` fit the host's data directory.

    Raises: `ConfigError` if a host without a cluster has an unusable bootstrap token, or if `auth.required` is set on a
    member of a cluster whose access control is off.
    """
    auth, data_dir = config.auth, config.node.data_dir
    # A member needs no bootstrap token, so the operator may have deleted the file.
    if auth.bootstrap_token_file and not joined_nodes(data_dir):
        read_bootstrap_token(auth.bootstrap_token_file)
    # Without readable metadata the node starts: it refuses anonymous clients in any case, and its peers have a copy.
    metadata = _newest_metadata(data_dir) if auth.required else None
    # A cluster that awaits a restore gets its users from the backup.
    if metadata is not None and not (metadata.auth.enabled or metadata.restoring):
        raise ConfigError(
            "auth.required: is set, but access control was disabled in the cluster when this node last ran. Start "
            "the node with its previous settings, run `raftcache auth enable` if access control is still disabled, "
            "and then change the settings (see `raftcache help tls`)",
            metadata={"path": "auth.required"},
        )


def check_data_formats(data_dir: str) -> None:
    """Raises `UnsupportedVersion` if this release cannot read the data directory of one of the host's nodes."""
    for path in node_directories(data_dir).values():
        with suppress(OSError, Corruption):  # The node itself deals with an empty or damaged directory.
            read_identity(OsDisk(), path)


def _newest_metadata(data_dir: str) -> ClusterMetadata | None:
    """Returns the newest readable metadata of the members on this host that are not about to start over, or None."""
    disk, directories, found = OsDisk(), node_directories(data_dir), []
    for number in joined_nodes(data_dir):
        with suppress(OSError, RaftCacheError):
            if not read_boot_history(disk, directories[number]).stale_reason:
                found.append(read_metadata(disk, directories[number]))
    return max(found, key=lambda metadata: metadata.epoch, default=None)
