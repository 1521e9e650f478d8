"""Names backups by their time, and deletes the old ones.

Rules of this file:
- A complete backup is deleted only after a newer one has been read back and verified.
- Only backups of the same cluster, with a name that was generated with the same prefix, are deleted. So a backup that
  an operator has named stays, and a new, empty cluster cannot displace the backups of the lost one.
"""

import re
from dataclasses import dataclass
from datetime import UTC, datetime

from raftcache.cli.toolkit.output import note
from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.storage.backup.archive import ArchiveError, ArchivePermissionError, BackupArchive
from raftcache.storage.backup.keys import BackupKeyFile
from raftcache.storage.backup.manifest import BackupManifest


@dataclass(slots=True, frozen=True)
class BackupSeries:
    """The backups in a directory or object store whose names consist of `prefix` and the time of their start.

    Its methods raise `ArchiveError` if the store fails.
    """

    location: str
    prefix: str = ""
    key_file: BackupKeyFile | None = None

    def archive_at(self, time_ms: int) -> BackupArchive:
        """Returns the archive for a new backup that begins at this time, in milliseconds since 1970."""
        started = datetime.fromtimestamp(time_ms // 1000, UTC)
        return BackupArchive(self.location, f"{self.prefix}{started:%Y%m%dT%H%M%SZ}", self.key_file)

    def backups_of(self, cluster: int) -> list[tuple[BackupArchive, BackupManifest]]:
        """Returns all backups of a cluster, newest first. One with an unreadable manifest is reported and left out."""
        found = []
        for archive in BackupArchive.all_in(self.location, self.key_file):
            if re.fullmatch(rf"{re.escape(self.prefix)}\d{{8}}T\d{{6}}Z", archive.name):
                try:
                    found.append((archive, archive.manifest()))
                except (Corruption, UnsupportedVersion, ArchivePermissionError) as error:
                    note(f"{error}; that backup is neither counted nor deleted")
        own = [(archive, manifest) for archive, manifest in found if manifest.cluster == cluster]
        return sorted(own, key=lambda backup: backup[1].started_ms, reverse=True)

    def surplus(self, verified: BackupManifest, *, keep: int) -> list[tuple[BackupArchive, BackupManifest]]:
        """Returns the backups to delete, among those older than `verified`. Only the newest `keep` complete backups
        stay, counting `verified` itself.
        """
        kept, found = 1, []
        for archive, manifest in self.backups_of(verified.cluster):
            if manifest.started_ms >= verified.started_ms:
                continue
            if manifest.complete and kept < keep:
                kept += 1
            else:
                found.append((archive, manifest))
        return found

    def delete_old(self, verified: BackupManifest, *, keep: int) -> bool:
        """Tries to delete each of the `surplus` backups, and returns whether all of them are gone."""
        deleted = [try_delete(archive) for archive, _ in self.surplus(verified, keep=keep)]
        return all(deleted)


def try_delete(archive: BackupArchive) -> bool:
    """Deletes a backup, and returns whether the store has allowed that. It reports either outcome on standard error."""
    try:
        archive.delete()
    except ArchiveError as error:
        note(f"an old backup cannot be deleted: {error}")
        return False
    note(f"deleted {archive.url}")
    return True
