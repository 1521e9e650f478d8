"""A file that is loaded ahead tells a bad disk from a lack of memory."""

import errno
import os
from mmap import PAGESIZE
from pathlib import Path

import pytest

from raftcache.storage.fs.page_cache import CachedFile


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CachedFile:
    """A file of two pages that never count as cached."""
    (tmp_path / "file").write_bytes(bytes(2 * PAGESIZE))
    monkeypatch.setattr(CachedFile, "is_cached", lambda *_: False)
    return CachedFile(str(tmp_path / "file"), 4 * PAGESIZE)


def test_page_beyond_the_end_of_the_file_is_a_failure(file: CachedFile) -> None:
    """A page fault there would be a SIGBUS."""
    file.finish_read(0, 2 * PAGESIZE)
    assert "" == file.failure
    file.finish_read(PAGESIZE, 2 * PAGESIZE)
    assert f"ends before byte {2 * PAGESIZE}" in file.failure


@pytest.mark.parametrize(("code", "is_failure"), [(errno.EIO, True), (errno.ENOMEM, False)])
def test_only_a_bad_sector_fails_a_read_midway(
    file: CachedFile, monkeypatch: pytest.MonkeyPatch, code: int, is_failure: bool
) -> None:
    """The system returns the bytes before it without an error. A lack of memory must not cost an intact state."""

    def pread(descriptor: int, size: int, offset: int) -> bytes:
        if offset >= PAGESIZE:
            raise OSError(code, os.strerror(code))
        return bytes(PAGESIZE)

    monkeypatch.setattr(os, "pread", pread)
    file.finish_read(0, 2 * PAGESIZE)
    assert is_failure == bool(file.failure)
