"""Which backup a restore takes."""

import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from raftcache.auth.table import AuthTable
from raftcache.backup import namespace_restore
from raftcache.backup.namespace_restore import matches
from raftcache.backup.selection import BackupSelector
from raftcache.errors import Corruption
from raftcache.statemachine.operations import GrantLease, Put
from raftcache.storage.backup import archive
from raftcache.storage.backup.archive import BackupArchive
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.reporter import Reporter
from tests.framework.cli.shell import Run
from tests.framework.statemachine.shard import Shard


def save(location: Path, time_ms: int, *, keys: int = 1, cluster: int = 1, restored_from: int = 0) -> None:
    """Stores a backup whose name, id and start are `time_ms`. Its shard was copied 5 ms later."""
    (shard := Shard()).run(GrantLease(b"k", 1000), *[Put(b"%d" % number, b"") for number in range(keys)])
    manifest = BackupArchive(str(location), str(time_ms)).save_states(
        [shard.records], cluster=cluster, settings={}, auth=AuthTable(), now_ms=time_ms + 5
    )
    manifest = replace(manifest, id=time_ms, started_ms=time_ms, restored_from=restored_from)
    (location / str(time_ms) / "manifest.json").write_bytes(manifest.encode())


def chosen(location: Path, before_ms: int | None = None, *, cluster: int = 0, name: str | None = None) -> str:
    try:
        return (
            BackupSelector(str(location), name, None, Reporter(), before_ms)
            .select_for_restore(cluster, bool, strict=True)
            .name
        )
    except CliError as error:
        return error.message


def test_a_backup_is_before_a_time_only_if_all_its_shards_are(tmp_path: Path) -> None:
    """A backup that began before the mistake may have copied a shard after it."""
    for time_ms in (10, 20, 30):
        save(tmp_path, time_ms)
    assert ["10", "10", "20", "30"] == [chosen(tmp_path, before_ms) for before_ms in (21, 25, 26, None)]
    assert "no complete backup from before" in chosen(tmp_path, 15)


@pytest.mark.parametrize("left", [0, 4])
def test_a_backup_from_after_a_mass_deletion_must_be_asked_for(tmp_path: Path, left: int) -> None:
    """Clients go on writing after a flush, so the next backups need not be empty."""
    for time_ms, keys in {10: 10, 20: 9, 30: left, 40: left}.items():
        save(tmp_path, time_ms, keys=keys)
    assert f"default has {left} keys in the backup 40, but 9 in 20" in chosen(tmp_path)
    assert ("20", "40") == (chosen(tmp_path, 30), chosen(tmp_path, name="40"))
    assert "but 9 in 20" in chosen(tmp_path, 99)
    assert (
        "40"
        == BackupSelector(str(tmp_path), None, None, Reporter()).select_for_restore(0, "other".__eq__, strict=True).name
    )


def test_a_cluster_gets_its_own_backups(tmp_path: Path) -> None:
    """Another cluster's backup is not taken even if none of its own is early enough."""
    for time_ms, cluster in {10: 2, 20: 1, 30: 2}.items():
        save(tmp_path, time_ms, cluster=cluster)
    assert "20" == chosen(tmp_path, cluster=1)
    assert "no complete backup of this cluster" in chosen(tmp_path, 19, cluster=1)


def test_a_restored_cluster_succeeds_the_lost_one(tmp_path: Path) -> None:
    """It does not if the original is saved again afterwards, as beside a trial of the restore."""
    save(tmp_path, 10)
    save(tmp_path, 20, cluster=2, restored_from=10)
    assert "20" == chosen(tmp_path)
    save(tmp_path, 30)
    save(tmp_path, 40, cluster=2, restored_from=10)
    assert "several clusters" in chosen(tmp_path)


def test_a_backup_without_keys_is_listed_as_such_and_not_restored(run: Run, tmp_path: Path) -> None:
    """A lease is no key."""
    save(tmp_path, 10, keys=3)
    save(tmp_path, 20, keys=0)
    listed = json.loads(run("backup", "list", str(tmp_path), "-o", "json").stdout)["backups"]
    assert [{"default": "3"}, {"default": "0"}] == [each["namespace_keys"] for each in listed]
    assert "3  default 3" in run("backup", "list", str(tmp_path)).stdout
    refused = run("backup", "restore", str(tmp_path), "--endpoints=127.0.0.1:1")
    assert (ExitCode.NOT_FOUND, True) == (refused.exit_code, "but 3 in 10" in refused.stderr)


def test_a_missing_location_is_not_an_empty_one(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A folder in a bucket exists only once it has a file."""
    assert ExitCode.NOT_FOUND == run("backup", "list", str(tmp_path / "absent")).exit_code
    store = Mock(ls=Mock(side_effect=FileNotFoundError), exists="there".__eq__)
    monkeypatch.setattr(archive, "url_to_fs", lambda url, **_: (store, url.removeprefix("s3://")))
    assert "no backups" in run("backup", "list", "s3://there/cache").stderr
    assert "the bucket absent does not exist" in run("backup", "list", "s3://absent/cache").stderr


@pytest.mark.parametrize("time", ["2026-01-31T14:05", "14:05", "20", "yesterday", "2999-01-01T00:00Z", "99999d"])
def test_an_unclear_time_is_refused(run: Run, time: str) -> None:
    """A guessed time zone could select a backup from after the mistake."""
    assert ExitCode.USAGE == run("backup", "restore", "backups", "--before", time).exit_code


def test_wildcards_skip_what_restores_have_left() -> None:
    """Such a namespace can still be named."""
    names = ["redis-0", "redis-0.replaced-0123abcd", "redis-0.restoring-0123abcd", "redis-1.old", "other"]
    assert ["redis-0", "redis-1.old"] == [name for name in names if matches(["redis-*", "redis-1.old"], name)]


@pytest.mark.parametrize(("before", "is_refused"), [("20m", True), ("2020-01-01T00:00:00Z", False)])
def test_a_time_after_the_mistake_is_noticed(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: str, is_refused: bool
) -> None:
    """An age is a guess. An exact time gets only a warning, because a queue may have been longer once."""
    save(tmp_path, 10, keys=9)
    save(tmp_path, 20, keys=1)
    monkeypatch.setattr(namespace_restore, "AdminClient", MagicMock())
    monkeypatch.setattr(namespace_restore, "NamespaceRestorer", restorer := Mock(side_effect=KeyboardInterrupt))
    done = run("backup", "restore", str(tmp_path), "--namespace=default", "--before", before, "--endpoints=127.0.0.1:1")
    assert (True, is_refused) == ("but 9 in 10" in done.stderr, not restorer.called)


def test_a_damaged_backup_of_another_time_is_skipped(tmp_path: Path) -> None:
    """Retention never deletes it, so it would otherwise block every restore."""
    save(tmp_path, 1000)
    save(tmp_path, 9000)
    (damaged := tmp_path / "scheduled-1h-19700101T000005Z").mkdir()
    (damaged / "manifest.json").touch()
    assert ["1000", "9000"] == [chosen(tmp_path, 4000), chosen(tmp_path)]
    with pytest.raises(Corruption):
        chosen(tmp_path, 6000)
    damaged.rename(tmp_path / "undated")
    with pytest.raises(Corruption):
        chosen(tmp_path)
