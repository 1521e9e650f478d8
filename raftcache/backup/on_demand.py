"""Makes a single backup, and deletes the ones that it displaces, for `raftcache backup save`."""

from contextlib import suppress

from raftcache.backup.retention import BackupSeries, RetentionPolicy, delete_old
from raftcache.backup.save import report_success, report_undeleted, save_backup
from raftcache.backup.schedule import NAME_PREFIX
from raftcache.backup.selection import BackupSelector
from raftcache.clock import SystemClock
from raftcache.errors import RaftCacheError
from raftcache.storage.backup.archive import ArchiveError, Backup, BackupArchive
from raftcache.storage.backup.manifest import BackupManifest
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.options import Target
from raftcache.toolkit.reporter import Reporter


def save_on_demand(
    series: BackupSeries,
    name: str | None,
    target: Target,
    reporter: Reporter,
    *,
    resume: bool,
    verify: bool,
    bytes_per_second: int | None,
) -> Backup:
    """Saves the cluster `target` in the location of `series`, and tells the cluster so. Without a `name`, a new backup
    is named by its time, and `resume` continues the newest unfinished one. The options are those of `save_backup`.

    Raises: `CliError`, `RaftCacheError`, `ArchiveError`.
    """
    if resume:
        archive = BackupSelector(series.location, name, series.key_file, reporter, complete=False).select()
    elif name:
        archive = BackupArchive(series.location, name, series.key_file)
    else:
        archive = series.archive_at(SystemClock().wall_ms())
    # The scheduler trusts its complete backups, including one that an operator has resumed.
    verify = verify or archive.name.startswith(NAME_PREFIX)
    try:
        manifest = save_backup(
            archive, target, reporter, resume=resume, verify=verify, bytes_per_second=bytes_per_second
        )
    except (CliError, RaftCacheError, ArchiveError, KeyboardInterrupt):
        with suppress(RaftCacheError, ArchiveError):
            if not archive.manifest().complete:
                command = f"raftcache backup save {archive.location} {archive.name} --resume"
                reporter.note(f"the backup is unfinished; `{command}` continues it")
        raise
    try:
        report_success(target, manifest)
    except (CliError, RaftCacheError) as error:
        reporter.note(f"the backup is complete, but the cluster's metrics will not show it: {error.message}")
    return Backup(archive, manifest)


def apply_retention(
    series: BackupSeries, verified: BackupManifest, policy: RetentionPolicy, target: Target, reporter: Reporter
) -> None:
    """Deletes the backups before `verified` that `policy` does not keep. It asks before it deletes several.

    Raises: `CliError` if the user declines, or the store refuses a deletion; `ArchiveError`.
    """
    backups = series.up_to(verified, reporter)
    if warning := policy.bulk_deletion(backups):
        reporter.confirm(f"the backup is complete, and {warning}")
    undeleted = delete_old(backups, policy, reporter)
    with suppress(CliError, RaftCacheError):  # The exit code tells of it too.
        report_undeleted(target, undeleted)
    if undeleted:
        raise CliError(
            "the backup is complete, but old backups could not be deleted",
            hint="check that you have permission to delete files in the backup location",
        )
