"""Chooses one of the backups in a location. Where the choice would be a guess, the user must name the backup."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise

from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.output import format_timestamp, note, plural
from raftcache.clock import SystemClock
from raftcache.net.addresses import hide_passwords
from raftcache.storage.backup.archive import Backup, BackupArchive, BackupKeyMismatch
from raftcache.storage.backup.keys import BackupKeyFile

CLOCK_SKEW_MS_MAX = 300_000
"""How far a backup's start time may be ahead of the local clock. Beyond that, it is not trusted to be the newest."""


@dataclass(slots=True, frozen=True)
class BackupSelector:
    """Selects the backup `name` in `location`, or else the newest one.

    Its methods raise `CliError` if there is none or the choice would be a guess, and what `BackupArchive.manifest` raises.
    """

    location: str
    name: str | None
    key_file: BackupKeyFile | None
    before_ms: int | None = None
    """Only backups count that had copied all shards before this time, in milliseconds since 1970."""
    complete: bool = True
    """Whether complete backups count, or unfinished ones."""

    def select(self) -> BackupArchive:
        """Returns the selected backup."""
        return self._candidates(cluster=0)[0].archive

    def select_for_restore(self, cluster: int, is_wanted: Callable[[str], bool], *, strict: bool) -> BackupArchive:
        """Returns the backup from which to restore some namespaces into `cluster`, whose own backups are preferred.
        0 stands for a new or unknown cluster.

        If the user gave neither a name nor a time, the newest backup may be from after the mistake. So it is reported
        if it has lost most keys of a wanted namespace, and with `strict` refused.
        """
        newest, *older = self._candidates(cluster)
        if self.before_ms is None and (loss := _lost_keys(newest, older, is_wanted)):
            hint = "name a backup, or give --before the time of the mistake"
            if strict:
                raise CliError(f"{loss}; nothing was changed", code=ExitCode.PRECONDITION, hint=hint)
            note(f"{loss}; for an older state, {hint}")
        origin = " of ANOTHER cluster" if cluster not in (0, newest.manifest.cluster) else ""
        note(
            f"using the backup {newest.archive.name}{origin}, as of {format_timestamp(newest.manifest.started_ms, 'seconds')}"
        )
        return newest.archive

    def _candidates(self, cluster: int) -> list[Backup]:
        """Returns the backups that count, newest first. They are of one cluster, and there is at least one."""
        shown = hide_passwords(self.location)
        hint = f"`raftcache backup list {shown}` shows those that exist"
        if self.name is not None:
            if not (archive := BackupArchive(self.location, self.name, self.key_file)).exists():
                raise CliError(f"there is no backup {archive.url}", code=ExitCode.NOT_FOUND, hint=hint)
            return [Backup(archive, archive.manifest())]
        stored, mismatches = self._read_all()
        own = [each for each in stored if each.manifest.cluster == cluster]
        found = [each for each in own or stored if self._is_early(each.manifest.started_ms + each.manifest.window_ms)]
        self._pass_over(mismatches, newest_ms=found[0].manifest.started_ms if found else 0)
        if not found:
            what = f"{'complete' if self.complete else 'unfinished'} backup{' of this cluster' if own else ''}"
            when = "" if self.before_ms is None else f" from before {format_timestamp(self.before_ms)}"
            raise CliError(f"{shown} holds no {what}{when}", code=ExitCode.NOT_FOUND, hint=hint)
        if not _is_one_history(found):
            raise CliError(f"{shown} holds backups of several clusters: name one", code=ExitCode.USAGE, hint=hint)
        if len(found) > 1 and found[0].manifest.started_ms > SystemClock().wall_ms() + CLOCK_SKEW_MS_MAX:
            message = f"{found[0].archive.url} is dated in the future, so it may not be the newest backup: name one"
            raise CliError(message, code=ExitCode.USAGE, hint=hint)
        return [each for each in found if each.manifest.cluster == found[0].manifest.cluster]

    def _read_all(self) -> tuple[list[Backup], list[BackupKeyMismatch]]:
        """Returns the backups in the wanted state, newest first, and the errors of those that the key file cannot read."""
        found, mismatches = [], []
        for archive in BackupArchive.all_in(self.location, self.key_file):
            try:
                if (manifest := archive.manifest()).complete == self.complete:
                    found.append(Backup(archive, manifest))
            except BackupKeyMismatch as error:
                mismatches.append(error)
        return sorted(found, key=lambda each: each.manifest.started_ms, reverse=True), mismatches

    def _pass_over(self, mismatches: list[BackupKeyMismatch], *, newest_ms: int) -> None:
        """Raises the error of a backup that the key file cannot read, if it would be chosen by its start time. That time
        is not authenticated, but whoever can forge it can also delete the backup.

        Without a key file, an encrypted backup is never passed over: the user may have forgotten the key, and would get
        a plain backup that anybody may have written.
        """
        for mismatch in sorted(mismatches, key=lambda each: each.started_ms, reverse=True):
            if self.key_file is None or (mismatch.started_ms >= newest_ms and self._is_early(mismatch.started_ms)):
                raise mismatch
            note(f"{mismatch}; by the time that it claims, it is passed over")

    def _is_early(self, time_ms: int) -> bool:
        return self.before_ms is None or time_ms < self.before_ms


def _is_one_history(backups: list[Backup]) -> bool:
    """Returns whether the clusters of these backups, given newest first, succeeded each other by restores."""
    clusters = {each.manifest.id: each.manifest.cluster for each in backups}
    return all(
        older.cluster in (newer.cluster, clusters.get(newer.restored_from))
        for newer, older in pairwise(each.manifest for each in backups)
    )


def _lost_keys(newest: Backup, older: list[Backup], is_wanted: Callable[[str], bool]) -> str:
    """Returns a sentence about the last older backup with over twice the keys in a wanted namespace, or else ""."""
    if (counts := newest.manifest.key_counts()) is None:
        return ""
    for archive, manifest in older:
        for name, keys in (manifest.key_counts() or {}).items():
            if is_wanted(name) and keys > 2 * counts.get(name, 0):
                left = plural(counts.get(name, 0), "key")
                return f"{name} has {left} in the newest backup, {newest.archive.name}, but {keys:,} in {archive.name}"
    return ""
