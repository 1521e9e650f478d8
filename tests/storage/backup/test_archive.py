"""Backup archives: saved records are read back unchanged, and all damage is detected."""

import os
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem
from fsspec.implementations.memory import MemoryFileSystem

from raftcache.auth.table import AuthTable
from raftcache.errors import Corruption, PreconditionFailed, UnsupportedVersion
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.operations import Put
from raftcache.storage.backup import archive as backup_archive
from raftcache.storage.backup import manifest as backup_manifest
from raftcache.storage.backup import stream
from raftcache.storage.backup.archive import ArchiveError, BackupArchive
from raftcache.storage.backup.manifest import BackupManifest, BackupSource
from tests.framework.statemachine.shard import Shard

USERS = AuthTable().with_new_user("root", roles=("admin",), password_hash="<hash>").with_enabled(True)


@pytest.fixture
def shard(monkeypatch: pytest.MonkeyPatch) -> Shard:
    """A shard with enough keys for several blocks and parts."""
    monkeypatch.setattr(stream, "BLOCK_BYTES", 2_000)
    monkeypatch.setattr(backup_archive, "PART_BYTES", 1_000)
    shard = Shard()
    shard.run(*[Put(b"k%d" % number, b"v" * number) for number in range(200)])
    return shard


def saved(location: object, records: Records) -> BackupArchive:
    archive = BackupArchive(str(location), "one")
    archive.save_states([records], cluster=1, settings={}, auth=USERS, now_ms=0)
    return archive


def read(archive: BackupArchive) -> list[tuple[bytes, bytes]]:
    (shard,) = archive.manifest().shards.values()
    archive.read_auth(archive.manifest())
    return [pair for columns in archive.read_shard(shard) for pair in zip(*columns, strict=True)]


@pytest.mark.parametrize("protocol", ["", "memory:/"])
def test_records_come_back_from_compressed_parts(shard: Shard, tmp_path: Path, protocol: str) -> None:
    """A backup in several compressed parts is read back unchanged, from a directory and from another fsspec store."""
    saved(f"{protocol}{tmp_path}/a/b", shard.records)
    (archive,) = BackupArchive.all_in(f"{protocol}{tmp_path}/a/b")
    assert list(shard.records.scan(b"D", b"E")) == read(archive)
    assert [read(archive)] == list(map(read, BackupArchive.all_in(f"{archive.url}/")))
    parts = archive.manifest().parts
    assert len(parts) > 2
    assert USERS == archive.read_auth(archive.manifest())
    assert 2 * sum(part.stored_bytes for part in parts) < sum(part.plain_bytes for part in parts)


@pytest.mark.slow
def test_damage_to_any_file_is_found_and_named(shard: Shard, tmp_path: Path) -> None:
    """A flipped bit, a truncated file or a missing file raises `Corruption` with the file's name."""
    archive, rng = saved(tmp_path, shard.records), random.Random(1)
    for path in sorted((tmp_path / "one").iterdir()):
        whole = path.read_bytes()
        flips = [int.from_bytes(whole) ^ 1 << rng.randrange(8 * len(whole)) for _ in range(20)]
        for damaged in [*[flipped.to_bytes(len(whole)) for flipped in flips], whole[:-1], b"", None]:
            path.unlink() if damaged is None else path.write_bytes(damaged)
            with pytest.raises(Corruption, match=path.name):
                read(archive)
        path.write_bytes(whole)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["flipped", "missing", "stale"])
def test_a_damaged_state_gives_no_complete_backup(shard: Shard, tmp_path: Path, damage: str) -> None:
    """Saving a damaged state raises `Corruption` and leaves the backup incomplete."""
    key = DEFAULT_PREFIX + b"k9"
    stale = shard.records.get(key)
    shard.one(Put(b"k9", b"new"))
    records = shard.records
    if damage == "missing":
        records.delete(key)
    else:
        records.put(key, stale if damage == "stale" else records.get(key).replace(b"new", b"nev"))
    with pytest.raises(Corruption):
        saved(tmp_path, records)
    assert not BackupArchive(str(tmp_path), "one").manifest().complete


def test_a_power_cut_of_the_client_leaves_only_whole_files(
    shard: Shard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each file is synced before it gets its name, and that name is synced before the next file gets one."""
    synced_bytes: dict[Path, int] = {}
    unsynced_directories: set[Path] = set()

    def fsync(descriptor: int) -> None:
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        synced_bytes[path] = path.stat().st_size
        unsynced_directories.discard(path)

    def rename(draft: Path, path: Path) -> None:
        assert (draft.stat().st_size, set()) == (synced_bytes.pop(draft, 0), unsynced_directories)
        unsynced_directories.add(path.parent)
        named.add(draft.replace(path))

    named: set[Path] = set()
    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(Path, "rename", rename)
    saved(tmp_path, shard.records)
    assert set() == unsynced_directories
    assert set() < {path for path in tmp_path.rglob("*") if path.is_file()} <= named


def test_a_backup_is_never_overwritten(shard: Shard, tmp_path: Path) -> None:
    """Saving a backup under an existing name is refused."""
    saved(tmp_path, shard.records)
    with pytest.raises(PreconditionFailed):
        saved(tmp_path, shard.records)


def store(archive: BackupArchive, manifest: BackupManifest, shard: Shard) -> None:
    archive.save_shard(manifest, BackupSource(1, 1, 0), stream.blocks_of(stream.pack(shard.records)))


@pytest.mark.slow
def test_of_two_saves_of_one_backup_the_overtaken_one_stops(shard: Shard, tmp_path: Path) -> None:
    """When a second process resumes a save that is still running, the first one stops and the backup stays intact."""
    archive = BackupArchive(str(tmp_path), "one")
    store(archive, slow := archive.begin(cluster=1, settings={}, now_ms=0), shard)
    shard.one(Put(b"k0", b"new"))
    store(archive, resumed := archive.manifest(), shard)
    archive.finish(resumed, AuthTable())
    with pytest.raises(ArchiveError, match="another save"):
        archive.finish(slow, AuthTable())
    with pytest.raises(ArchiveError, match="another save"):
        store(archive, slow, shard)
    assert list(shard.records.scan(b"D", b"E")) == read(archive)


@pytest.mark.parametrize(
    ("slots", "complaint"),
    [([(0, 16_384), (0, 100)], "100 slots in more than one"), ([(100, 16_384)], "is missing 100")],
)
def test_a_backup_has_each_slot_exactly_once(tmp_path: Path, slots: list[tuple[int, int]], complaint: str) -> None:
    """A save of a running cluster cannot be finished with a slot that is missing, or that two shards have."""
    archive = BackupArchive(str(tmp_path), "one")
    manifest = archive.begin(cluster=1, settings={}, now_ms=0)
    for number, each in enumerate(slots, 1):
        store(archive, manifest, Shard(shard=number, ranges=(each,)))
    with pytest.raises(Corruption, match=complaint):
        archive.finish(manifest, AuthTable())


@pytest.mark.slow
@pytest.mark.parametrize("lose", [Path.unlink, lambda path: path.write_bytes(b"")])
def test_a_backup_that_has_lost_a_part_is_not_completed(
    shard: Shard, tmp_path: Path, lose: Callable[[Path], object]
) -> None:
    """A backup with a missing or emptied part cannot be finished."""
    archive = BackupArchive(str(tmp_path), "one")
    store(archive, manifest := archive.begin(cluster=1, settings={}, now_ms=0), shard)
    lose(tmp_path / "one" / manifest.parts[0].file)
    with pytest.raises(Corruption, match=manifest.parts[0].file):
        archive.finish(manifest, AuthTable())
    assert not archive.manifest().complete


def test_files_are_private_and_those_of_others_stay(shard: Shard, tmp_path: Path) -> None:
    """A backup's files have mode 0600, and other files in its directory are kept."""
    (tmp_path / "one").mkdir()
    (notes := tmp_path / "one" / "notes").touch(0o600)
    saved(tmp_path, shard.records)
    assert {0o600} == {path.stat().st_mode & 0o777 for path in (notes, *notes.parent.iterdir())}


def test_all_new_folders_are_private(shard: Shard, tmp_path: Path) -> None:
    """Every folder that a save creates has mode 0700."""
    saved(tmp_path / "a" / "b", shard.records)
    assert [0o700] * 3 == [path.stat().st_mode & 0o777 for path in tmp_path.rglob("*") if path.is_dir()]


def test_an_error_of_a_store_does_not_repeat_the_password_of_its_url(monkeypatch: pytest.MonkeyPatch) -> None:
    """The library of a store may quote the whole URL in its own message."""

    def refuse(url: str, **_: object) -> None:
        raise OSError(f"cannot connect to {url}")

    monkeypatch.setattr("raftcache.storage.backup.archive.url_to_fs", refuse)
    with pytest.raises(ArchiveError, match="host/backups") as refusal:
        BackupArchive("sftp://ada:hunter2@host/backups", "one")
    assert "hunter2" not in str(refusal.value)


def test_a_backup_that_is_stripped_of_its_users_is_damaged(shard: Shard, tmp_path: Path) -> None:
    """Even with a fitting checksum, a manifest without them does not pass for that of an open cluster."""
    archive = saved(tmp_path, shard.records)
    (tmp_path / "one" / "manifest.json").write_bytes(replace(archive.manifest(), auth=None).encode())
    with pytest.raises(Corruption, match="users and roles"):
        archive.manifest()


def test_a_newer_format_is_refused(shard: Shard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A backup of a newer format raises `UnsupportedVersion`, not `Corruption`."""
    archive = saved(tmp_path, shard.records)
    monkeypatch.setattr(backup_manifest, "FORMAT", 0)
    with pytest.raises(UnsupportedVersion):
        archive.manifest()


@pytest.mark.parametrize("location", ["nothing://bucket", "/dev/null/backups"])
def test_errors_of_stores_name_the_location(shard: Shard, location: str) -> None:
    """Any error of the store is raised as an `ArchiveError` that names the location."""
    with pytest.raises(ArchiveError, match=location):
        saved(location, shard.records)


def test_an_error_of_the_store_is_not_taken_for_a_deleted_backup(shard: Shard, tmp_path: Path) -> None:
    """Most stores inherit an `exists` that hides errors. A save must not remove what another one has finished."""
    archive = saved(f"memory:/{tmp_path}", shard.records)
    manifest, records = archive.manifest(), read(archive)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MemoryFileSystem, "exists", AbstractFileSystem.exists)
        patch.setattr(MemoryFileSystem, "info", Mock(side_effect=OSError("503")))
        with pytest.raises(ArchiveError):
            archive.finish(replace(manifest, complete=False), USERS)
    assert records == read(archive)


def test_a_deletion_goes_on_after_a_file_has_vanished(
    shard: Shard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A running save renames its drafts."""
    archive = saved(tmp_path, shard.records)
    listed = ["shard-0.part.draft", *os.listdir(tmp_path / "one")]
    monkeypatch.setattr(LocalFileSystem, "ls", Mock(return_value=listed))
    archive.delete()
    assert [] == os.listdir(tmp_path)
