"""Writes what a recovery has rescued as a backup, which can be restored into a new cluster."""

from raftcache.auth.table import AuthTable
from raftcache.catalog.libraries import SAVED_LIBRARIES
from raftcache.catalog.settings import settings_as_text
from raftcache.clock import SystemClock
from raftcache.recovery.unsafe_recovery import RecoveredShard, UnsafeRecovery
from raftcache.storage.backup.archive import BackupArchive
from raftcache.storage.backup.keys import BackupKeyFile


def save_rescued(
    recovery: UnsafeRecovery,
    findings: list[RecoveredShard],
    auth: AuthTable,
    location: str,
    key_file: BackupKeyFile | None,
) -> str:
    """Writes the recovered shards and the users `auth` as a backup into `location`, and returns the backup's name."""
    libraries = SAVED_LIBRARIES.encode(list(recovery.metadata.libraries.values())).decode()
    now_ms, settings = SystemClock().wall_ms(), settings_as_text(recovery.metadata.settings)
    archive = BackupArchive(location, f"recovered-{now_ms}", key_file)
    states = recovery.rebuild_states(findings)
    archive.save_states(
        states, cluster=recovery.cluster, settings=settings, auth=auth, now_ms=now_ms, libraries=libraries
    )
    return archive.name
