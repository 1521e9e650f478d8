"""Names backups by their time, and deletes the old ones.

Rules of this file:
- A complete backup is deleted only after a newer one has been read back and verified.
- Only backups of the same cluster, with a name that was generated with the same prefix, are deleted. So a backup that
  an operator has named stays, and a new, empty cluster cannot displace the backups of the lost one.
"""

import re
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import pairwise
from typing import NamedTuple

from raftcache.model.ids import base_name
from raftcache.storage.backup.archive import ArchiveError, Backup, BackupArchive, read_manifests
from raftcache.storage.backup.keys import BackupKeyFile
from raftcache.storage.backup.manifest import BackupManifest
from raftcache.toolkit.output import plural
from raftcache.toolkit.reporter import Reporter

_HOUR_MS = 3_600_000
_FIRST_MONDAY_MS = 4 * 24 * _HOUR_MS
LOSS_KEPT_MS = 7 * 24 * _HOUR_MS
"""How long the backups around a mass deletion are kept, so that one which happens before a holiday can be undone."""


class RetentionPolicy(NamedTuple):
    """Which complete backups are kept: the newest `last`, and the newest one in each of so many hours, days and weeks.

    Periods are in UTC, and count only if they have a backup, so an outage deletes nothing. One backup may satisfy
    several rules. Until a rule has all its periods, it also keeps the oldest backup, as in borg and restic.
    """

    last: int = 0
    hourly: int = 0
    daily: int = 0
    weekly: int = 0

    def surplus(self, backups: list[Backup]) -> list[Backup]:
        """Returns those complete ones of `backups` that no rule keeps. Both lists begin with the newest."""
        complete = [each for each in backups if each.manifest.complete]
        kept = {each.archive.name for each in _around_largest_losses(complete)}
        for count, period_ms in zip(self, (1, _HOUR_MS, 24 * _HOUR_MS, 7 * 24 * _HOUR_MS), strict=True):
            newest: dict[int, str] = {}
            for archive, manifest in complete:
                newest.setdefault((manifest.started_ms - _FIRST_MONDAY_MS) // period_ms, archive.name)
            kept.update([*newest.values(), *(oldest.archive.name for oldest in complete[-1:])][:count])
        return [each for each in complete if each.archive.name not in kept]

    def bulk_deletion(self, backups: list[Backup]) -> str:
        """Returns a warning if several of `backups` are surplus, and not only because the newest has displaced them."""
        count, total = len(self.surplus(backups)), sum(each.manifest.complete for each in backups)
        is_bulk = count > sum(map(bool, self)) and self.surplus(backups[1:])
        return f"the --keep options delete {count} of {total} backups" if is_bulk else ""


def _around_largest_losses(backups: list[Backup]) -> list[Backup]:
    """Returns the last backup before each namespace's largest recent mass deletion, and the next one, which is its only
    evidence. Namespaces are not compared, because the routine flush of a large cache would hide the loss of a small one.
    """
    largest, pairs = Counter[str](), dict[str, tuple[Backup, Backup]]()
    for newer, older in pairwise(backups):
        if backups[0].manifest.started_ms - newer.manifest.started_ms < LOSS_KEPT_MS:
            for name, (before, after) in newer.manifest.losses_since(older.manifest).items():
                if base_name(name) == name and before - after > largest[name]:
                    largest[name], pairs[name] = before - after, (newer, older)
    return [each for pair in pairs.values() for each in pair]


DEFAULT_RETENTION = RetentionPolicy(last=7, daily=7)
"""However often backups are made, a mistake can be undone for six days."""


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

    def backups_of(self, cluster: int, reporter: Reporter) -> list[Backup]:
        """Returns all backups of a cluster, newest first. One with an unreadable manifest is reported and left out."""
        own_name = re.compile(rf"{re.escape(self.prefix)}\d{{8}}T\d{{6}}Z")
        archives = BackupArchive.all_in(self.location, self.key_file)
        found, errors = read_manifests([each for each in archives if own_name.fullmatch(each.name)])
        if errors:
            reporter.note(
                f"{errors[max(errors)]}; the --keep options ignore {plural(len(errors), 'unreadable backup')}"
            )
        return [each for each in found if each.manifest.cluster == cluster]

    def up_to(self, verified: BackupManifest, reporter: Reporter) -> list[Backup]:
        """Returns the backup `verified` and the older ones of its cluster, newest first."""
        backups = self.backups_of(verified.cluster, reporter)
        return [each for each in backups if each.manifest.started_ms <= verified.started_ms]


def delete_old(backups: list[Backup], policy: RetentionPolicy, reporter: Reporter, *, kept_min: int = 1) -> int:
    """Deletes the unfinished and the surplus `backups`, but leaves `kept_min` complete ones. Returns how many deletions
    the store has refused.
    """
    unfinished = [each for each in backups if not each.manifest.complete]
    oldest = policy.surplus(backups)[::-1][: max(0, len(backups) - len(unfinished) - kept_min)]
    return sum(not try_delete(each.archive, reporter) for each in unfinished + oldest)


def try_delete(archive: BackupArchive, reporter: Reporter) -> bool:
    """Deletes a backup, and returns whether the store has allowed that. It reports either outcome."""
    try:
        archive.delete()
    except ArchiveError as error:
        reporter.note(f"an old backup cannot be deleted: {error}")
        return False
    reporter.note(f"deleted {archive.url}")
    return True
