"""What a cluster knows about its backups: when the last good one was made, and when the next one is overdue.

Backups are made by a command outside the nodes, which reports to the cluster. The nodes then watch the deadline, so an
alert also fires if that command no longer runs.
"""

from dataclasses import dataclass, replace
from typing import Final

from raftcache.catalog.settings import MINUTE_MS, YEAR_MS
from raftcache.errors import InvalidRequest

INTERVAL_MS_MIN: Final = 1_000
"""The shortest time between two backups. Their names have a resolution of one second."""
GRACE_MS_MIN: Final = 10 * MINUTE_MS
"""The minimum grace period before a due backup counts as overdue. It covers a few attempts during a rolling restart."""


@dataclass(slots=True, frozen=True)
class BackupStatus:
    """The time of a cluster's last good backup, and how often it expects one. Times are in milliseconds since 1970."""

    last_success_ms: int = 0
    """When the last good backup began, or 0 if there was none. It holds every write that was acknowledged before."""
    interval_ms: int = 0
    """The expected time between two backups, or 0 if none are expected."""
    expected_since_ms: int = 0
    """When the cluster began to expect backups. The deadline counts from here until the first one succeeds. It is 0 until
    somebody sets an interval, or says that there is none.
    """
    undeleted: int = 0
    """The number of old backups that the store refused to delete at the last attempt."""
    restored_from: int = 0
    """The id of the backup from which this cluster was restored, or 0."""

    @property
    def deadline_ms(self) -> int:
        """The time after which the next backup is overdue, or 0 if none is expected. A backup that is due gets half an
        interval to finish, and at least ten minutes.
        """
        if not self.interval_ms:
            return 0
        due_ms = max(self.last_success_ms + self.interval_ms, self.expected_since_ms)
        return due_ms + max(self.interval_ms // 2, GRACE_MS_MIN)

    def with_success(self, *, age_ms: int, now_ms: int) -> "BackupStatus":
        """Returns the status after a successful backup that began `age_ms` before `now_ms`. `last_success_ms` never
        moves back, unless a wrong clock has put it in the future.
        """
        known_ms = self.last_success_ms if self.last_success_ms <= now_ms else 0
        success_ms = max(known_ms, now_ms - age_ms)
        return replace(self, last_success_ms=success_ms, expected_since_ms=min(self.expected_since_ms, now_ms))

    def with_interval(self, interval_ms: int, *, now_ms: int) -> "BackupStatus":
        """Returns the status in which a backup is expected every `interval_ms`, or never if that is 0. Setting the same
        interval again does not move the deadline, so a scheduler that keeps restarting cannot silence the alert.

        Raises: `InvalidRequest` unless the interval is 0, or between a second and a year.
        """
        if interval_ms and not INTERVAL_MS_MIN <= interval_ms <= YEAR_MS:
            raise InvalidRequest("the backup interval must be between 1s and 365d", metadata={"field": "interval_ms"})
        since_ms = self.expected_since_ms if self.interval_ms else now_ms
        return replace(self, interval_ms=interval_ms, expected_since_ms=since_ms)
