"""Snapshots and backup streams of real LMDB files, which a child process reads."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from raftcache.errors import Corruption, Unavailable
from raftcache.storage.backup.stream import END, encode_unflushed, pack
from raftcache.storage.fs.background import POLL_MS
from raftcache.storage.lmdb.export_commit import DAMAGED, DATA, FRAME, export
from raftcache.storage.lmdb.pages import CommitReader
from raftcache.storage.state import commit_stream
from raftcache.storage.state.commit_stream import BackupReader
from tests.framework.processes.cluster import wait_until
from tests.framework.resources import drop_pages, slow_disk
from tests.framework.storage.state_driver import Home, Replica, blank

pytestmark = pytest.mark.slow

VALUES = {b"%d" % number: Random(number).randbytes(30_000 if number % 20 == 0 else 500) for number in range(1000)}


def filled(home: Home, count: int = len(VALUES)) -> Replica:
    replica = Replica(home).bootstrap()
    replica.put_many(dict(list(VALUES.items())[:count]))
    replica.checkpoint()
    return replica


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    with closing(Home.lmdb(tmp_path)) as home:
        yield home


def rest_of(reader: BackupReader, offset: int) -> bytes:
    stream = bytearray()
    wait_until(lambda: stream.extend(reader.read(offset + len(stream))) or stream.endswith(END), "the stream")
    return bytes(stream)


def test_large_snapshot_is_installed(home: Home) -> None:
    """The receiver has all small and large values, in a file without free pages."""
    receiver = blank(home)
    receiver.install(filled(home).snapshot())
    assert (VALUES, 0) == ({key: receiver.get(key) for key in VALUES}, receiver.store.pages.reusable_bytes())


def test_backup_is_read_from_any_offset_whatever_is_written_meanwhile(home: Home) -> None:
    """A repeated read gets its bytes at once, and an earlier offset after another pass."""
    replica = filled(home)
    expected, reader = b"".join(pack(replica.records)), replica.store.state_copies.open_backup()
    for number in range(3):
        replica.put_many(dict.fromkeys(VALUES, bytes(900 + number)))
        replica.checkpoint()
    first = bytearray()
    wait_until(lambda: first.extend(reader.read(0)) or bool(first), "the first bytes")
    assert first == reader.read(0)
    assert expected == first + rest_of(reader, len(first))
    assert expected[700_000:] == rest_of(reader, 700_000)


def test_backup_of_a_half_written_memtable_equals_that_of_the_flushed_state(home: Home) -> None:
    """The child process gets the rest of the memtable from its parent."""
    replica = filled(home)
    replica.put_many(dict.fromkeys(list(VALUES)[::3], b"frozen"))
    replica.machine.write_back.begin_storing()
    replica.machine.write_back.store_some()
    replica.store.database.flush()
    replica.put_many(dict.fromkeys([*list(VALUES)[::5], b"new"], b"active"))
    reader = replica.store.state_copies.open_backup(encode_unflushed(*replica.machine.prepare_flush()))
    replica.checkpoint()
    expected = b"".join(pack(replica.records))
    assert (expected, expected[100:]) == (rest_of(reader, 0), rest_of(reader, 100))


def test_compressible_values_are_read_in_small_steps(home: Home) -> None:
    """A client's rate limit counts plain bytes. After a large step it would pause so long that it seems stalled."""
    replica = Replica(home).bootstrap()
    replica.put_many({b"%d" % number: bytes(100_000) for number in range(60)})
    replica.checkpoint()
    reader = replica.store.state_copies.open_backup()
    first = reader.read(0)
    reader._export._child._process.wait()
    before = reader.read_bytes
    first += reader.read(len(first))
    assert reader.read_bytes - before < 2 << 20
    assert b"".join(pack(replica.records)) == first + rest_of(reader, len(first))


def test_the_reader_of_a_damaged_copy_is_told_why(home: Home) -> None:
    """Neither a snapshot nor a backup stream reaches its end."""
    replica = filled(home)
    with Path(replica.store.files.data_path).open("r+b") as file:
        os.pwrite(file.fileno(), b"rot", file.read().index(VALUES[b"999"]))
    with pytest.raises(Corruption, match="checksum"):
        rest_of(replica.store.state_copies.open_backup(), 0)
    with pytest.raises(Corruption, match="checksum"):
        replica.snapshot()


def test_damaged_page_is_reported_before_the_announced_size_is_reached(home: Home) -> None:
    """Otherwise the receiver would end the transfer, and the sender would never learn of its damage."""
    replica, draw, found = filled(home, 25), Random(1), 0
    path, retained = Path(replica.store.files.data_path), replica.store.database.retained
    size, intact = retained.copy_bytes(), path.read_bytes()
    replica.store.close()
    for _ in range(150):
        damaged, frames, sent = bytearray(intact), bytearray(), bytearray()
        damaged[draw.randrange(0, len(intact), 4096) + draw.randrange(24)] ^= 1 << draw.randrange(8)
        path.write_bytes(damaged)
        export(str(path), retained.root, None, frames.extend)
        while (frame := FRAME.unpack_from(frames))[0] == DATA:
            sent += frames[FRAME.size : FRAME.size + frame[1]]
            del frames[: FRAME.size + frame[1]]
        found += frame[0] == DAMAGED
        assert len(sent) < size if frame[0] == DAMAGED else len(sent) == size
        if frame[0] != DAMAGED:
            path.write_bytes(sent)
            with closing(CommitReader(str(path), None)) as reader:
                list(reader.scan(b"", None))
    assert found > 50


def test_disk_that_hangs_blocks_no_caller(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stream is closed while its read hangs, and one that nobody closes fails."""
    with slow_disk(tmp_path / "disk", 32 << 20) as disk, closing(Home.lmdb(tmp_path / "disk")) as home:
        store = filled(home).store
        closed, stuck = store.state_copies.open_snapshot(), store.state_copies.open_snapshot()
        drop_pages(os.getpid())
        with ThreadPoolExecutor() as threads, disk.hanging():
            read = threads.submit(closed.read_file)
            wait_until(lambda: disk.hanging_reads > 0, "a read to hang")
            closed.close()
            assert isinstance(read.exception(), Unavailable)
            monkeypatch.setattr(commit_stream, "STUCK_MS", POLL_MS)
            with pytest.raises(Unavailable, match="stuck"):
                stuck.read_file()
