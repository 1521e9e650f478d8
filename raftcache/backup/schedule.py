"""Makes one backup in each period of a schedule, for `raftcache backup schedule`.

    tell the cluster the interval ──► save ──► read back and verify ──► tell the cluster ──► delete old backups

Rules of this file:
- The scheduler has no state of its own. The stored backups say what is left to do, so it may be killed at any moment.
- A scheduled backup is marked as complete only after it has been verified.
- It never waits for a confirmation, because no backup would be made meanwhile.
- No failure of the cluster or the store ends it. It tries again, and the cluster raises the alert if that takes too long.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from raftcache.backup.interval import report_interval
from raftcache.backup.retention import BackupSeries, RetentionPolicy, delete_old, try_delete
from raftcache.backup.save import report_success, report_undeleted, save_backup
from raftcache.clock import SystemClock
from raftcache.config.quantities import format_duration
from raftcache.errors import RaftCacheError
from raftcache.storage.backup.archive import ArchiveError, Backup, BackupArchive
from raftcache.storage.backup.keys import BackupKeyFile
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.options import Target
from raftcache.toolkit.reporter import Reporter
from raftcache.toolkit.signals import sleep

NAME_PREFIX = "scheduled-"
RETRY_SECONDS_MIN = 2.0
RETRY_SECONDS_MAX = 300.0
"""The longest pause after a failed backup. The pause doubles up to this, because each attempt may copy all shards."""
CLOCK_CHECK_SECONDS = 30.0
"""The longest sleep between two looks at the wall clock, which may be set while the scheduler waits."""


@dataclass(slots=True, frozen=True, kw_only=True)
class BackupSchedule:
    """When backups are due, how many are kept, and how fast they are made."""

    interval_ms: int
    offset_ms: int
    """The schedule's origin in Unix milliseconds: backups are due at `offset_ms + n * interval_ms`."""
    retention: RetentionPolicy
    bytes_per_second: int | None
    """The rate limit of a backup: 0 for no limit, or None for the default, which depends on the number of nodes."""
    deletes_excess: bool = False
    """Whether the user has confirmed a `bulk_deletion`. If not, the scheduler keeps as many backups as it found."""

    def period_of(self, time_ms: int) -> range:
        """Returns the *period* that contains `time_ms`: from one scheduled backup to the next, in Unix milliseconds."""
        due_ms = time_ms - (time_ms - self.offset_ms) % self.interval_ms
        return range(due_ms, due_ms + self.interval_ms)


class BackupScheduler:
    """Backs up the cluster `target` into the directory or object store `location`, as often as `schedule` says."""

    def __init__(
        self,
        location: str,
        target: Target,
        schedule: BackupSchedule,
        reporter: Reporter,
        key_file: BackupKeyFile | None = None,
    ) -> None:
        # With the interval in the names, an hourly schedule cannot delete the backups of a daily one.
        self._series = BackupSeries(
            location, f"{NAME_PREFIX}{format_duration(schedule.interval_ms, unit='ms')}-", key_file
        )
        self._target = target
        self._schedule = schedule
        self._reporter = reporter
        self._clock = SystemClock()
        self._found: list[Backup] | None = None
        """The complete backups that the scheduler found at its start."""

    def run(self) -> Iterator[Backup]:
        """Makes the backups, and yields each one once it is verified. It sleeps in between, and never ends."""
        retry_seconds = RETRY_SECONDS_MIN
        while True:
            try:
                archive, manifest = self.back_up()
            except (CliError, RaftCacheError, ArchiveError) as error:
                self._reporter.note(f"the backup failed and will be retried in {retry_seconds:.0f} s: {error}")
                sleep(retry_seconds)
                retry_seconds = min(2 * retry_seconds, RETRY_SECONDS_MAX)
                continue
            yield Backup(archive, manifest)
            retry_seconds, period = RETRY_SECONDS_MIN, self._schedule.period_of(manifest.started_ms)
            while (now_ms := self._clock.wall_ms()) in period:
                sleep(min((period.stop - now_ms) / 1000, CLOCK_CHECK_SECONDS))

    def back_up(self) -> Backup:
        """Makes sure that the current period has a verified backup, and returns it. A new backup that is damaged is
        deleted, so the next call starts anew. Raises: `CliError`, `RaftCacheError`, `ArchiveError`.
        """
        rate = self._schedule.bytes_per_second
        report_interval(self._target, self._schedule.interval_ms)
        archive = self._choose_archive()
        if not (exists := archive.exists()) or not archive.manifest().complete:
            save_backup(archive, self._target, self._reporter, resume=exists, verify=True, bytes_per_second=rate)
        manifest = archive.manifest()
        report_success(self._target, manifest)
        policy, found, kept_min = self._schedule.retention, self._found or [], 1
        if (warning := policy.bulk_deletion(found)) and not self._schedule.deletes_excess:
            self._reporter.note(f"{warning}; {len(found)} are kept until you add --yes")
            kept_min = len(found)
        backups = self._series.up_to(manifest, self._reporter)
        report_undeleted(self._target, delete_old(backups, policy, self._reporter, kept_min=kept_min))
        return Backup(archive, manifest)

    def _choose_archive(self) -> BackupArchive:
        """Returns the backup that began in the schedule's current period, or else the archive for a new one. Earlier
        backups that were never finished are deleted first, because they may be what fills the store.
        """
        with AdminClient(self._target) as admin:
            cluster = admin.cluster().cluster
        now_ms = self._clock.wall_ms()
        backups = self._series.backups_of(cluster, self._reporter)
        if self._found is None:
            self._found = [each for each in backups if each.manifest.complete]
        for archive, manifest in backups:
            if manifest.started_ms in self._schedule.period_of(now_ms):
                return archive
            if not manifest.complete:
                try_delete(archive, self._reporter)
        archive = self._series.archive_at(now_ms)
        if archive.exists():
            raise CliError(f"{archive.url} belongs to another cluster: give each cluster a location of its own")
        return archive
