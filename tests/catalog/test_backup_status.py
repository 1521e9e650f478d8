"""When a backup counts as overdue."""

from dataclasses import replace

import pytest

from raftcache.catalog.backup_status import BackupStatus
from raftcache.catalog.metadata import NodeMetadata, initial_metadata
from raftcache.catalog.patch import apply_patch, patch_between
from raftcache.errors import InvalidRequest
from raftcache.model.ids import ClusterId, NodeId
from tests.framework.nodes.metadata import cluster_info

HOUR = 3_600_000
NOW = 1000 * HOUR
DAILY = BackupStatus().with_interval(24 * HOUR, now_ms=NOW)
METADATA = initial_metadata(ClusterId(1), [NodeMetadata(NodeId(1), "a", "", "", "")], 1)


def test_a_schedule_that_never_succeeds_becomes_overdue() -> None:
    """The deadline counts from the first report of the interval, however often the scheduler restarts."""
    assert NOW + 12 * HOUR == DAILY.with_interval(24 * HOUR, now_ms=NOW + 11 * HOUR).deadline_ms


def test_the_deadline_counts_from_the_start_of_the_newest_backup() -> None:
    """An older backup that finishes later does not move the deadline back."""
    status = DAILY.with_success(age_ms=HOUR, now_ms=NOW + 3 * HOUR)
    assert NOW + 38 * HOUR == status.deadline_ms
    assert status == status.with_success(age_ms=5 * HOUR, now_ms=NOW + 4 * HOUR)


def test_a_frequent_backup_gets_ten_minutes_to_finish() -> None:
    """Half of a short interval would raise the alert during every rolling restart."""
    assert NOW + 600_000 == BackupStatus().with_interval(60_000, now_ms=NOW).deadline_ms


def test_a_clock_that_was_ahead_does_not_silence_the_alert() -> None:
    """The next good backup replaces times that lie in the future."""
    ahead = BackupStatus(9 * NOW, 24 * HOUR, 9 * NOW)
    assert NOW + 36 * HOUR == ahead.with_success(age_ms=0, now_ms=NOW).deadline_ms


@pytest.mark.parametrize("interval_ms", [999, 2**64 - 1])
def test_an_impossible_interval_is_refused(interval_ms: int) -> None:
    """An interval is between a second and a year."""
    with pytest.raises(InvalidRequest):
        DAILY.with_interval(interval_ms, now_ms=NOW)


@pytest.mark.parametrize(
    ("status", "hours", "expected"),
    [
        (DAILY, 11, []),
        (DAILY, 13, ["a backup is expected every 24h, but none has succeeded"]),
        (DAILY.with_interval(0, now_ms=NOW), 99, []),
        (
            replace(DAILY, last_success_ms=NOW),
            37,
            ["a backup is expected every 24h, but the last successful backup is 37.0 hours old"],
        ),
    ],
)
def test_status_reports_an_overdue_backup(status: BackupStatus, hours: int, expected: list[str]) -> None:
    """A node that has learned of the schedule from a patch gives the notice after the deadline, and only then."""
    metadata = apply_patch(METADATA, patch_between(METADATA, replace(METADATA, backup_status=status)), 2)
    findings = cluster_info(metadata, {}, NOW + hours * HOUR).findings
    assert expected == [finding.text for finding in findings if finding.code == "backup_overdue"]
