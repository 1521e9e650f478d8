"""Chooses one of the backups in a location. Where the choice would be a guess, the user must name the backup."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise

from raftcache.clock import SystemClock
from raftcache.net.addresses import hide_passwords
from raftcache.storage.backup.archive import Backup, BackupArchive, BackupKeyMismatch, read_manifests
from raftcache.storage.backup.keys import BackupKeyFile
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import format_timestamp, plural
from raftcache.toolkit.reporter import Reporter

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
    reporter: Reporter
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

        Unless it is named, it may be from after the mistake. So it is reported if it has lost most keys of a wanted
        namespace, and with `strict` refused.
        """
        newest, *older = self._candidates(cluster)
        if loss := _describe_loss(newest, older, is_wanted):
            hint = "specify a backup after the location, or use --before with the time that `raftcache events` shows"
            if strict:
                raise CliError(f"{loss}; nothing was changed", code=ExitCode.PRECONDITION, hint=hint)
            self.reporter.note(f"{loss}; to restore the older backup, specify its name after the location")
        origin = " of ANOTHER cluster" if cluster not in (0, newest.manifest.cluster) else ""
        self.reporter.note(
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
        stored, errors = read_manifests(BackupArchive.all_in(self.location, self.key_file))
        stored = [each for each in stored if each.manifest.complete == self.complete]
        own = [each for each in stored if each.manifest.cluster == cluster]
        found = [each for each in own or stored if self._is_early(each.manifest.started_ms + each.manifest.window_ms)]
        self._skip_unreadable(errors, newest_ms=found[0].manifest.started_ms if found else 0)
        if not found:
            what = f"{'complete' if self.complete else 'unfinished'} backup{' of this cluster' if own else ''}"
            when = "" if self.before_ms is None else f" from before {format_timestamp(self.before_ms)}"
            raise CliError(f"{shown} holds no {what}{when}", code=ExitCode.NOT_FOUND, hint=hint)
        if not _is_one_history(found):
            raise CliError(
                f"{shown} holds backups of several clusters: specify a backup", code=ExitCode.USAGE, hint=hint
            )
        if len(found) > 1 and found[0].manifest.started_ms > SystemClock().wall_ms() + CLOCK_SKEW_MS_MAX:
            message = (
                f"{found[0].archive.url} is dated in the future, so it may not be the newest backup: specify a backup"
            )
            raise CliError(message, code=ExitCode.USAGE, hint=hint)
        return [each for each in found if each.manifest.cluster == found[0].manifest.cluster]

    def _skip_unreadable(self, errors: dict[str, Exception], *, newest_ms: int) -> None:
        """Raises the error of an unreadable backup, unless the time that it claims rules it out. That time is not
        authenticated, but whoever can forge it can also delete the backup.

        Without a key file, an encrypted backup is never skipped: the user may have forgotten the key, and would get a
        plain backup that anybody may have written.
        """
        for name, error in sorted(errors.items(), key=lambda each: _claimed_start_ms(*each) or 0, reverse=True):
            time_ms = _claimed_start_ms(name, error)
            lacks_key = self.key_file is None and isinstance(error, BackupKeyMismatch)
            if lacks_key or time_ms is None or (time_ms >= newest_ms and self._is_early(time_ms)):
                if newest_ms and not lacks_key:
                    self.reporter.note(
                        f"{name} may be the right backup but cannot be read; to use another, "
                        "specify it after the location"
                    )
                raise error
        if errors:
            self.reporter.note(
                f"skipped {plural(len(errors), 'unreadable backup')} from other times; "
                "`raftcache backup list` has details"
            )

    def _is_early(self, time_ms: int) -> bool:
        return self.before_ms is None or time_ms < self.before_ms


def _claimed_start_ms(name: str, error: Exception) -> int | None:
    """Returns the start of an unreadable backup by its envelope or its name, or None if neither tells it."""
    if isinstance(error, BackupKeyMismatch):
        return error.started_ms
    with suppress(ValueError):
        return int(datetime.strptime(name.rpartition("-")[2], "%Y%m%dT%H%M%S%z").timestamp()) * 1000
    return None


def _is_one_history(backups: list[Backup]) -> bool:
    """Returns whether the clusters of these backups, given newest first, succeeded each other by restores."""
    clusters = {each.manifest.id: each.manifest.cluster for each in backups}
    return all(
        older.cluster in (newer.cluster, clusters.get(newer.restored_from))
        for newer, older in pairwise(each.manifest for each in backups)
    )


def _describe_loss(newest: Backup, older: list[Backup], is_wanted: Callable[[str], bool]) -> str:
    """Returns a sentence about the last older backup with over twice the keys in a wanted namespace, or else ""."""
    for archive, manifest in older:
        for name, (before, after) in newest.manifest.losses_since(manifest).items():
            if is_wanted(name):
                return f"{name} has {plural(after, 'key')} in the backup {newest.archive.name}, but {before:,} in {archive.name}"
    return ""
