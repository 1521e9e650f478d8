"""A plain backup whose author has recomputed the checksums cannot lead a reader out of its folder, or fill its memory."""

import json
import os
import struct
import tracemalloc
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
import zstandard

from raftcache.auth.table import AuthTable
from raftcache.errors import Corruption
from raftcache.statemachine.collections.tree import ITEM_BYTES_MAX
from raftcache.statemachine.model.layout import RECORD_KEY_BYTES_MAX
from raftcache.statemachine.operations import Put
from raftcache.storage.backup.archive import FILE_BYTES_MAX, BackupArchive
from raftcache.storage.backup.manifest import FORMAT
from raftcache.storage.backup.stream import BLOCK_BYTES, BLOCK_BYTES_MAX, END
from tests.framework.statemachine.shard import Shard

Edit = Callable[[Any], object]


@pytest.fixture
def archive(tmp_path: Path) -> BackupArchive:
    (shard := Shard(shard=1)).run(Put(b"k", b""))
    archive = BackupArchive(str(tmp_path), "one")
    archive.save_states([shard.records], cluster=1, settings={}, auth=AuthTable(), now_ms=0)
    return archive


def read(archive: BackupArchive) -> list[bytes]:
    archive.read_auth(manifest := archive.manifest())
    return [record for _, records in archive.read_shard(manifest.shards[1]) for record in records]


def edit_manifest(archive: BackupArchive, edit: Edit, version: int = FORMAT) -> None:
    path = Path(archive.url, "manifest.json")
    fields = json.loads(path.read_bytes()) | {"format": version}
    del fields["sha256"]
    edit(fields)
    path.write_text(json.dumps(fields | {"sha256": sha256(json.dumps(fields).encode()).hexdigest()}))


def first_part(fields: Any) -> Any:
    return fields["shards"]["1"]["parts"][0]


@pytest.mark.parametrize("version", [1, 3, FORMAT])
@pytest.mark.parametrize("entry_of", [first_part, lambda fields: fields["auth"]])
@pytest.mark.parametrize("path", ["../outside", "shard-1/../../outside"])
def test_manifest_cannot_name_a_path(archive: BackupArchive, entry_of: Any, path: str, version: int) -> None:
    """The file outside is refused although it has the right content, also in the formats of older releases."""

    def move(fields: Any) -> None:
        Path(archive.url, entry_of(fields)["file"]).rename(Path(archive.url, path))
        entry_of(fields)["file"] = path

    Path(archive.url, "shard-1").mkdir()
    edit_manifest(archive, move, version)
    with pytest.raises(Corruption, match="malformed"):
        read(archive)


@pytest.mark.parametrize(
    ("edit", "complaint"),
    [
        (lambda fields: fields["shards"]["1"]["head"].update(ranges=[[0, 10**12]]), "slots that do not exist"),
        (lambda fields: fields["shards"]["1"]["head"].update(ranges=[[0]]), "slots that do not exist"),
        (lambda fields: fields["shards"]["1"]["parts"].append(first_part(fields)), "a part twice"),
        (lambda fields: first_part(fields).update(plain_bytes=1), "more than the manifest says"),
        (lambda fields: fields.update(started_ms=10**18), "malformed"),
        (lambda fields: fields.pop("format"), "no format"),
    ],
)
def test_impossible_manifest_is_damage(archive: BackupArchive, edit: Edit, complaint: str) -> None:
    """Any other exception would end a scheduler, which reads all manifests of its location."""
    edit_manifest(archive, edit)
    with pytest.raises(Corruption, match=complaint):
        read(archive)


@pytest.mark.parametrize(
    ("actual", "declared", "in_frame", "records"),
    [(64 << 20, 64 << 20, True, 1), (64 << 20, 9, True, 1), (64 << 20, 9, False, 1), (6 << 20, 6 << 20, True, 1 << 20)],
)
def test_small_part_takes_little_memory(
    archive: BackupArchive, actual: int, declared: int, in_frame: bool, records: int
) -> None:
    """A block that is too large, or lies about its size, is refused before it is unpacked."""
    frame = zstandard.ZstdCompressor(1, write_content_size=in_frame).compress(bytes(actual))
    data = struct.pack(">III", len(frame), declared, records) + frame + END
    Path(archive.url, archive.manifest().parts[0].file).write_bytes(data)
    edit_manifest(
        archive, lambda fields: first_part(fields).update(sha256=sha256(data).hexdigest(), plain_bytes=actual)
    )
    tracemalloc.start()
    try:
        with pytest.raises(Corruption, match="a block"):
            read(archive)
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


def test_largest_real_block_is_within_the_limit(archive: BackupArchive) -> None:
    """That block has the smallest records under the longest keys, and then a page with the largest element."""
    (smallest,) = read(archive)
    keys_bytes = (BLOCK_BYTES // len(smallest) + 1) * (RECORD_KEY_BYTES_MAX + struct.calcsize(">HI"))
    assert keys_bytes + BLOCK_BYTES + ITEM_BYTES_MAX + (1 << 20) < BLOCK_BYTES_MAX


@pytest.mark.parametrize("kind", ["huge", "device"])
def test_only_regular_files_of_a_possible_size_are_read(archive: BackupArchive, kind: str) -> None:
    """A sparse file or a link to a device takes no space, and could fill the memory."""
    part = Path(archive.url, archive.manifest().parts[0].file)
    if kind == "huge":
        os.truncate(part, FILE_BYTES_MAX + 1)
    else:
        part.unlink()
        part.symlink_to(os.devnull)
    with pytest.raises(Corruption, match="not a regular file of at most"):
        read(archive)


def test_link_in_a_backup_overwrites_no_other_file(archive: BackupArchive, tmp_path: Path) -> None:
    """Retention rewrites the manifest of a backup that it deletes."""
    (other := tmp_path / "other").write_text("kept")
    Path(archive.url, "manifest.json.draft").symlink_to(other)
    with pytest.raises(OSError, match="symbolic links"):
        archive.delete()
    assert "kept" == other.read_text()


def test_the_manifest_bounds_the_sum_of_the_blocks(archive: BackupArchive) -> None:
    """Each block alone is within the size that it states."""
    edit_manifest(archive, lambda fields: first_part(fields).update(plain_bytes=first_part(fields)["plain_bytes"] - 1))
    with pytest.raises(Corruption, match="more than the manifest says"):
        read(archive)
