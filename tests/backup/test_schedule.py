"""The schedule and the retention of backups, with real archives, a made-up clock and no cluster."""

import builtins
import errno
import os
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from fsspec.implementations.local import LocalFileSystem
from fsspec.implementations.memory import MemoryFileSystem

from raftcache.auth.table import AuthTable
from raftcache.backup import schedule
from raftcache.backup.retention import DEFAULT_RETENTION, BackupSeries, RetentionPolicy, delete_old
from raftcache.backup.save import finish_verified
from raftcache.backup.schedule import BackupSchedule, BackupScheduler
from raftcache.errors import Corruption, Unavailable
from raftcache.statemachine.operations import Put
from raftcache.storage.backup import archive as archive_module
from raftcache.storage.backup.archive import ArchiveError, Backup, BackupArchive
from raftcache.storage.backup.manifest import BackupManifest, BackupSource
from raftcache.storage.backup.stream import blocks_of, pack
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.reporter import Reporter
from raftcache.toolkit.target import Target
from tests.framework.cli.shell import Run
from tests.framework.statemachine.shard import Shard

HOUR = 3_600_000


class ScheduledCluster:
    """A scheduler that keeps two backups, due daily at 03:00, of a pretended cluster. It starts at noon on 1970-01-01."""

    def __init__(self, location: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.location, self.cluster, self.now_ms = location, 1, 12 * HOUR
        self.reported_hours: list[int] = []
        self.undeleted: list[int] = []
        self.during_save: Callable[[BackupArchive], None] = lambda _: None
        for name, replacement in {
            "AdminClient": lambda _: nullcontext(SimpleNamespace(cluster=lambda: self)),
            "SystemClock": lambda: SimpleNamespace(wall_ms=lambda: self.now_ms),
            "sleep": self.sleep,
            "save_backup": self.save,
            "report_undeleted": lambda _, count: self.undeleted.append(count),
            "report_interval": lambda *_: None,
            "report_success": lambda _, manifest: self.reported_hours.append(manifest.started_ms // HOUR),
        }.items():
            monkeypatch.setattr(schedule, name, replacement)
        plan = BackupSchedule(
            interval_ms=24 * HOUR, offset_ms=3 * HOUR, retention=RetentionPolicy(2), bytes_per_second=0
        )
        self.scheduler = BackupScheduler(str(location), Target((), "the test", timeout=1.0), plan, Reporter())

    def sleep(self, seconds: float) -> None:
        self.now_ms += round(seconds * 1000)

    def save(
        self, archive: BackupArchive, *_: object, resume: bool = False, verify: bool = False, **__: object
    ) -> None:
        manifest = (
            archive.manifest() if resume else archive.begin(cluster=self.cluster, settings={}, now_ms=self.now_ms)
        )
        (shard := Shard()).run(Put(b"k", b"v"))
        archive.save_shard(manifest, BackupSource(0, 0, self.now_ms), blocks_of(pack(shard.records)))
        self.during_save(archive)
        if verify:
            finish_verified(archive, manifest, AuthTable(), Reporter())
        else:
            archive.finish(manifest, AuthTable())

    def run(self, backups: int) -> None:
        list(islice(self.scheduler.run(), backups))

    def stored(self) -> list[str]:
        return sorted(path.name.removeprefix("scheduled-24h-197001") for path in self.location.iterdir())


@pytest.fixture
def nightly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScheduledCluster:
    """A scheduler that has not run yet."""
    return ScheduledCluster(tmp_path / "backups", monkeypatch)


def test_it_saves_at_once_and_then_on_time(nightly: ScheduledCluster) -> None:
    """The first backup catches up, the others begin at 03:00, and the newest two stay."""
    nightly.run(4)
    assert [12, 27, 51, 75] == nightly.reported_hours
    assert ["03T030000Z", "04T030000Z"] == nightly.stored()


def test_restarts_do_not_displace_older_backups(nightly: ScheduledCluster) -> None:
    """A scheduler that finds the due backup reports it again, and saves no other."""
    nightly.run(2)
    nightly.sleep(7200)
    nightly.run(1)
    assert [12, 27, 27] == nightly.reported_hours
    assert ["01T120000Z", "02T030000Z"] == nightly.stored()


def test_days_of_failures_delete_no_good_backup(nightly: ScheduledCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The scheduler resumes until it succeeds. Meanwhile the store has both good backups and one unfinished one."""
    monkeypatch.setattr(schedule, "RETRY_SECONDS_MIN", 8 * 3600)
    monkeypatch.setattr(schedule, "RETRY_SECONDS_MAX", 8 * 3600)
    nightly.run(2)
    good = nightly.stored()

    def fail(_: BackupArchive) -> None:
        assert good == nightly.stored()[:-1]
        if nightly.now_ms < 80 * HOUR:
            raise Unavailable("no leader") if nightly.now_ms % (16 * HOUR) < 8 * HOUR else ArchiveError("full")

    nightly.during_save = fail
    nightly.run(2)
    assert ["02T030000Z", "04T030000Z"] == nightly.stored()


def test_a_damaged_backup_is_not_reported_and_displaces_none(nightly: ScheduledCluster) -> None:
    """A store that returns other bytes than it was given costs only the new backup."""
    nightly.run(2)
    good = nightly.stored()

    def damage(archive: BackupArchive) -> None:
        (part,) = Path(archive.url).glob("*.part")
        part.write_bytes(part.read_bytes()[::-1])

    nightly.during_save = damage
    nightly.sleep(24 * 3600)
    with pytest.raises(Corruption):
        nightly.scheduler.back_up()
    assert (good, [12, 27]) == (nightly.stored(), nightly.reported_hours)


def test_an_unverified_backup_displaces_none(nightly: ScheduledCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The scheduler is stopped while it reads a backup back, and is started again a day later."""
    nightly.run(2)
    nightly.sleep(24 * 3600)
    with monkeypatch.context() as patch:
        patch.setattr(BackupArchive, "read_shard", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            nightly.scheduler.back_up()
    nightly.sleep(24 * 3600)
    nightly.run(1)
    assert ["02T030000Z", "04T030000Z"] == nightly.stored()


def test_a_restart_does_not_delete_the_only_backup(nightly: ScheduledCluster) -> None:
    """A file that the store does not show for a while must not cost the other files."""
    archive, manifest = nightly.scheduler.back_up()
    next(Path(archive.url).glob("auth-*")).unlink()
    nightly.run(1)
    assert manifest == archive.manifest()


@pytest.mark.slow
def test_only_its_own_backups_are_deleted(nightly: ScheduledCluster) -> None:
    """Backups that were saved by hand, those of an earlier cluster or another schedule, and unreadable ones stay."""
    nightly.run(2)
    (nightly.location / "scheduled-24h-19700101T120000Z" / "manifest.json").write_text("damaged")
    nightly.cluster = 2
    nightly.save(BackupArchive(str(nightly.location), "scheduled-24h-19700102T030000Z-by-hand"))
    nightly.save(BackupSeries(str(nightly.location)).archive_at(nightly.now_ms))
    hourly = BackupSchedule(interval_ms=HOUR, offset_ms=0, retention=RetentionPolicy(1), bytes_per_second=0)
    nightly.sleep(1)
    BackupScheduler(str(nightly.location), Target((), "the test", timeout=1.0), hourly, Reporter()).back_up()
    others = nightly.stored()
    nightly.run(4)
    assert sorted([*others, "04T030000Z", "05T030000Z"]) == nightly.stored()


def test_an_unfinished_backup_does_not_count_as_kept(nightly: ScheduledCluster) -> None:
    """What an interrupted `save --keep` has left is deleted, and the good backup before it stays."""
    series = BackupSeries(str(nightly.location))
    old, unfinished, new = (series.archive_at(hours * HOUR) for hours in (12, 13, 14))
    nightly.save(old)
    unfinished.begin(cluster=nightly.cluster, settings={}, now_ms=13 * HOUR)
    nightly.sleep(7200)
    nightly.save(new)
    assert 0 == delete_old(series.up_to(new.manifest(), Reporter()), RetentionPolicy(2), Reporter())
    assert [old.name, new.name] == nightly.stored()


def test_another_clusters_backup_is_not_reported_as_its_own(nightly: ScheduledCluster) -> None:
    """Two clusters with the same location and schedule choose the same name."""
    nightly.scheduler.back_up()
    nightly.cluster = 2
    with pytest.raises(CliError, match="another cluster"):
        nightly.scheduler.back_up()
    assert [12] == nightly.reported_hours


def test_a_backup_from_the_future_stops_none(nightly: ScheduledCluster) -> None:
    """After the clock was ahead once, backups are made and kept as usual."""
    nightly.now_ms += 20 * 24 * HOUR
    nightly.run(1)
    nightly.now_ms = 12 * HOUR
    nightly.run(3)
    assert ["02T030000Z", "03T030000Z", "21T120000Z"] == nightly.stored()


def test_a_store_that_refuses_deletions_still_gets_backups(
    nightly: ScheduledCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old backups are deleted once the store allows it again."""
    with monkeypatch.context() as patch:
        patch.setattr(LocalFileSystem, "rm_file", Mock(side_effect=PermissionError))
        for _ in range(4):
            nightly.scheduler.back_up()
            nightly.sleep(24 * 3600)
    nightly.run(1)
    assert [0, 0, 1, 2, 0] == nightly.undeleted
    assert [12, 36, 60, 84, 108] == nightly.reported_hours
    assert ["04T120000Z", "05T120000Z"] == nightly.stored()


def test_a_half_deleted_backup_is_not_complete(nightly: ScheduledCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """An interrupted deletion leaves an unfinished backup, and the next one spares files that are not a backup's."""
    archive, _ = nightly.scheduler.back_up()
    Path(archive.url, "notes.txt").touch()
    with monkeypatch.context() as patch:
        patch.setattr(LocalFileSystem, "rm_file", None)
        with pytest.raises(ArchiveError):
            archive.delete()
    assert not archive.manifest().complete
    archive.delete()
    assert ["notes.txt"] == [path.name for path in Path(archive.url).iterdir()]


@pytest.mark.parametrize(
    "words",
    ["schedule b --every 400d", "schedule b --at 25:00", "schedule b --keep 0", "save b name --keep 2", "expect daily"],
)
def test_a_bad_schedule_is_a_usage_error(run: Run, words: str) -> None:
    """The command ends before it looks for a cluster."""
    assert ExitCode.USAGE == run("backup", *words.split()).exit_code


def test_a_backup_from_the_future_is_not_taken_for_the_newest(nightly: ScheduledCluster, run: Run) -> None:
    """After a clock was wrong once, a command asks for a name instead of choosing that old backup for years."""
    nightly.now_ms = 200 * 365 * 24 * HOUR
    nightly.run(1)
    assert 0 == run("backup", "verify", str(nightly.location)).exit_code
    nightly.now_ms = 12 * HOUR
    nightly.run(1)
    refused = run("backup", "verify", str(nightly.location))
    assert ExitCode.USAGE == refused.exit_code
    assert "dated in the future" in refused.stderr


def test_a_backup_of_another_user_is_not_passed_over(
    nightly: ScheduledCluster, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older backup is not taken for the newest. The schedule goes on, and a volume's lost+found is no backup."""
    nightly.run(2)
    location, (older, newest) = str(nightly.location), sorted(nightly.location.iterdir())
    (nightly.location / "lost+found").mkdir()

    def denying(function: Callable[..., object]) -> Callable[..., object]:
        def call(path: object, *arguments: object, **options: object) -> object:
            if Path(str(path)).parent.name in (newest.name, "lost+found"):
                raise PermissionError(errno.EACCES, "Permission denied")
            return function(path, *arguments, **options)

        return call

    # File modes would not stop a test that runs as root.
    monkeypatch.setattr(os, "stat", denying(os.stat))
    monkeypatch.setattr(builtins, "open", denying(open))
    rows = run("backup", "list", location).stdout.splitlines()[1:]
    assert ["complete", "unreadable"] == [row.split()[1] for row in rows]
    for name in ([], [newest.name]):
        assert "Permission denied" in run("backup", "verify", location, *name).stderr
    assert ExitCode.OK == run("backup", "verify", location, older.name).exit_code
    nightly.now_ms += 24 * HOUR
    assert nightly.scheduler.back_up()[1].complete


@pytest.mark.slow
@pytest.mark.parametrize(("options", "expected"), [([], 4), (["--yes"], 1)])
def test_a_lower_keep_needs_yes(
    nightly: ScheduledCluster, run: Run, monkeypatch: pytest.MonkeyPatch, options: list[str], expected: int
) -> None:
    """Without it the scheduler still saves, and neither new backups nor restarts change the number that it keeps."""
    monkeypatch.setattr(schedule, "sleep", Mock(side_effect=KeyboardInterrupt))
    command = ("backup", "schedule", str(nightly.location), "--endpoints=127.0.0.1:1")
    for _ in range(4):
        run(*command)
        nightly.sleep(24 * 3600)
    told = [run(*command, "--keep=1", *options).stderr for _ in range(2)]
    assert (expected, "05T120000Z") == (len(nightly.stored()), nightly.stored()[-1])
    assert (not options) == ("3 of 4 backups" in told[1])


def hours_kept(
    policy: RetentionPolicy, hours: list[int], keys: Callable[[int], dict[str, int]] = lambda _: {}
) -> list[int]:
    """Applies `policy` after each backup, none of which may need a confirmation. Hour 96 begins a Monday."""
    stored: list[Backup] = []
    for hour in hours:
        manifest = SimpleNamespace(complete=True, started_ms=hour * HOUR, key_counts=partial(keys, hour))
        manifest.losses_since = partial(BackupManifest.losses_since, manifest)
        stored.insert(0, Backup(SimpleNamespace(name=hour), manifest))
        assert not policy.bulk_deletion(stored)
        surplus = policy.surplus(stored)
        stored = [each for each in stored if each not in surplus]
    return [each.archive.name for each in stored]


@pytest.mark.parametrize(
    ("policy", "hours", "expected"),
    [
        (RetentionPolicy(hourly=3, daily=3, weekly=3), [*range(510)], [509, 508, 507, 503, 479, 431, 263]),
        (RetentionPolicy(daily=3), [1, 2, 30, 5000], [5000, 30, 2]),
        (RetentionPolicy(last=2, weekly=2), [94, 95, 96, 97, 98], [98, 97, 95]),
        (DEFAULT_RETENTION, [*range(20)], [*range(19, 12, -1), 0]),
        (DEFAULT_RETENTION, [*range(180)], [*range(179, 172, -1), 167, 143, 119, 95, 71, 47]),
    ],
)
def test_the_last_backup_of_each_period_is_kept(policy: RetentionPolicy, hours: list[int], expected: list[int]) -> None:
    """Frequent backups displace no daily one, and periods without a backup do not count."""
    assert expected == hours_kept(policy, hours)


@pytest.mark.parametrize("period", ["hourly", "daily", "weekly"])
def test_each_keep_option_reaches_the_policy(run: Run, monkeypatch: pytest.MonkeyPatch, period: str) -> None:
    """With one of them, the default does not apply."""
    monkeypatch.setattr(schedule, "BackupScheduler", scheduler := Mock(side_effect=KeyboardInterrupt))
    run("backup", "schedule", "backups", f"--keep-{period}=3", "--endpoints=127.0.0.1:1")
    assert RetentionPolicy(**{period: 3}) == scheduler.call_args.args[2].retention


def test_only_complete_backups_count_towards_the_minimum(nightly: ScheduledCluster) -> None:
    """That minimum protects the backups whose deletion the operator has not confirmed."""
    series = BackupSeries(str(nightly.location))
    old, unfinished, new = (series.archive_at(hours * HOUR) for hours in (12, 13, 14))
    nightly.save(old)
    unfinished.begin(cluster=nightly.cluster, settings={}, now_ms=13 * HOUR)
    nightly.sleep(7200)
    nightly.save(new)
    delete_old(series.up_to(new.manifest(), Reporter()), RetentionPolicy(1), Reporter(), kept_min=2)
    assert [True, False, True] == [each.exists() for each in (old, unfinished, new)]


def test_the_last_backup_before_a_flush_is_kept_for_a_week() -> None:
    """The cache fills again, a small queue keeps running empty, and the keys that a restore has replaced are dropped."""

    def keys(hour: int) -> dict[str, int]:
        return {"cache": 0 if hour == 5 else 100, "queue": hour % 2 * 9, "a.replaced-0123abcd": 999 * (hour < 50)}

    assert [172, 171, 5, 4] == hours_kept(RetentionPolicy(2), [*range(173)], keys)
    assert 4 not in hours_kept(RetentionPolicy(2), [*range(174)], keys)


def test_the_flush_of_a_large_cache_does_not_hide_a_smaller_loss() -> None:
    """The cache is flushed every ten hours, which keeps only one pair of backups."""

    def keys(hour: int) -> dict[str, int]:
        return {"cache": 9000 * bool(hour % 10), "orders": 50 * (hour < 5)}

    assert [35, 30, 29, 5, 4] == hours_kept(RetentionPolicy(1), [*range(36)], keys)


def test_a_save_whose_backup_is_deleted_says_so_and_leaves_nothing(tmp_path: Path) -> None:
    """A newer save with --keep deletes the unfinished backups."""
    archive, shard = BackupArchive(str(tmp_path), "slow"), Shard()
    shard.run(Put(b"k", b"v"))
    manifest = archive.begin(cluster=1, settings={}, now_ms=0)
    archive.delete()
    with pytest.raises(ArchiveError, match="deleted in the meantime"):
        archive.save_shard(manifest, BackupSource(1, 1, 0), blocks_of(pack(shard.records)))
    assert [] == list(tmp_path.iterdir())


def test_a_short_outage_of_the_store_does_not_end_a_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A long one does, and a denied permission does at once."""
    archive, shard = BackupArchive(f"memory://{tmp_path}", "one"), Shard()
    shard.run(Put(b"k", b"v"))
    manifest = archive.save_states([shard.records], cluster=1, settings={}, auth=AuthTable(), now_ms=0)
    replies = [OSError("503")] * 2 + [AuthTable().encode()] + [OSError("503")] * 3 + [PermissionError("403")]
    monkeypatch.setattr(archive_module, "RETRY_SECONDS", (0, 0))
    monkeypatch.setattr(MemoryFileSystem, "cat_file", Mock(side_effect=replies))
    assert AuthTable() == archive.read_auth(manifest)
    for status in ("503", "403"):
        with pytest.raises(ArchiveError, match=f": {status}"):
            archive.read_auth(manifest)
