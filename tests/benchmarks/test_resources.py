"""Slow disks, small disks, memory limits and dropped pages have the effects that tests and benchmarks rely on."""

import mmap
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.framework.processes.cluster import wait_until
from tests.framework.resources import disk_read_bytes, drop_pages, loop_faults, memory_limit, slow_disk, small_disk

pytestmark = pytest.mark.slow

PAGES = 64


def test_dropped_pages_are_read_from_the_disk(tmp_path: Path) -> None:
    """Each costs one fault and one read, and a read that hangs returns its data afterwards."""
    pid, path = os.getpid(), tmp_path / "disk" / "pages"
    with slow_disk(path.parent, 16 << 20) as disk:
        path.write_bytes(b"x" * PAGES * mmap.PAGESIZE)
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
            pages.madvise(mmap.MADV_RANDOM)
            assert b"x" * PAGES == pages[:: mmap.PAGESIZE]
            drop_pages(pid, path.name)
            faults, reads, read_bytes = loop_faults(pid), disk.reads, disk_read_bytes(pid)
            assert b"x" * PAGES == pages[:: mmap.PAGESIZE]
            assert loop_faults(pid) - faults > PAGES / 2
            assert disk.reads - reads > PAGES / 2
            assert disk_read_bytes(pid) - read_bytes > len(pages) / 2

            drop_pages(pid, path.name)
            with ThreadPoolExecutor() as threads, disk.hanging():
                read = threads.submit(path.read_bytes)
                wait_until(lambda: disk.hanging_reads > 0, "a read to hang")
                assert not read.done()
            assert pages[:] == read.result()
    assert [path.parent] == list(tmp_path.rglob("*"))


def test_small_disk_fills(tmp_path: Path) -> None:
    """Most of its size can be used."""
    with small_disk(tmp_path / "disk", 8 << 20) as directory:
        (directory / "fits").write_bytes(bytes(6 << 20))
        with pytest.raises(OSError, match="No space left"):
            (directory / "more").write_bytes(bytes(2 << 20))


def test_process_beyond_its_memory_limit_is_killed() -> None:
    """The kill is counted."""
    with memory_limit(32 << 20) as limit:
        statuses = [subprocess.call([*limit.prefix, sys.executable, "-c", f"b'x' * ({mib} << 20)"]) for mib in (1, 64)]
        assert ([0, -signal.SIGKILL], 1) == (statuses, limit.oom_kills())
