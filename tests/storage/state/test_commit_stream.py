"""The stream of an LMDB commit delivers exactly that commit or fails, and never endangers the checkpoint."""

from collections.abc import Iterator
from contextlib import closing
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftcache.errors import Corruption, Unavailable
from raftcache.storage.backup.stream import pack
from raftcache.storage.lmdb import export, export_commit
from raftcache.storage.lmdb.records import LmdbConfig
from raftcache.storage.state.commit_stream import BackupReader
from tests.framework.storage.state_driver import Home, Replica


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    with closing(Home.lmdb(tmp_path)) as home:
        replica = Replica(home, lmdb=LmdbConfig(map_bytes_min=1 << 20)).bootstrap()
        replica.put(b"key", b"value")
        replica.checkpoint()
        yield replica


@pytest.fixture
def pipes(monkeypatch: pytest.MonkeyPatch) -> list[BytesIO]:
    """The output of each export's child, which runs in this process. Its parent receives one byte at a time."""
    made: list[BytesIO] = []

    def start(module: str, path: str, root: str, offset: str, **options: int) -> SimpleNamespace:
        made.append(pipe := BytesIO())
        export_commit.export(path, bytes.fromhex(root), int(offset), pipe.write)
        pipe.seek(0)

        def read(bytes_max: int, *, timeout_ms: int) -> bytes:
            if not (byte := pipe.read(1)):
                raise ChildProcessError("the child process ended")
            return byte

        return SimpleNamespace(read=read, close=lambda: None)

    monkeypatch.setattr(export, "ChildProcess", start)
    return made


def read_from(reader: BackupReader, offset: int) -> bytes:
    stream = reader.read(offset)
    while not reader.is_complete:
        stream += reader.read(offset + len(stream))
    return stream


@pytest.mark.usefixtures("pipes")
def test_stream_is_whole_wherever_the_pipe_divides_it(replica: Replica) -> None:
    """It also reports its progress, without which it would count as stalled."""
    reader = replica.store.state_copies.open_backup()
    assert b"".join(pack(replica.records)) == read_from(reader, 0)
    assert reader.read_bytes > 0


@pytest.mark.usefixtures("pipes")
def test_backup_resumes_in_the_middle_of_the_last_response(replica: Replica) -> None:
    """A client that has stored only a part of it gets no byte twice."""
    reader = replica.store.state_copies.open_backup()
    while not reader.read(0):
        pass
    assert b"".join(pack(replica.records))[5:] == read_from(reader, 5)


def test_stream_whose_child_dies_is_neither_complete_nor_damaged(replica: Replica, pipes: list[BytesIO]) -> None:
    """That holds even if only the last byte of the verdict is missing."""
    reader = replica.store.state_copies.open_backup()
    reader.read(0)
    pipes[0].truncate(len(pipes[0].getvalue()) - 1)
    with pytest.raises(Unavailable, match="child process ended"):
        read_from(reader, 0)


@pytest.mark.usefixtures("pipes")
def test_released_commit_is_not_read_again(replica: Replica) -> None:
    """Its pages may have been reused, which would look like damage."""
    with closing(replica.store.state_copies.open_backup()) as reader:
        read_from(reader, 0)
    with pytest.raises(Unavailable):
        read_from(reader, 0)


def test_pages_that_are_reused_during_a_last_read_are_no_damage(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event loop may close a stream while a thread reads it. The intact replica must not be rebuilt for that."""
    reader = replica.store.state_copies.open_snapshot()

    def close_meanwhile(*arguments: object) -> None:
        reader.close("the disk is nearly full")
        raise Corruption("the page belongs to another commit")

    monkeypatch.setattr(export_commit, "export", close_meanwhile)
    with pytest.raises(Unavailable, match="nearly full"):
        reader.read_file()


def test_snapshot_that_is_closed_twice_leaves_the_checkpoint_retained(replica: Replica) -> None:
    """Both the write pacer and the end of the transfer close it."""
    reader = replica.store.state_copies.open_snapshot()
    reader.close()
    reader.close()
    for number in range(6):
        replica.put(b"key", b"%d" % number)
        replica.commit()
    assert (2, b"5") == (replica.reopen(), replica.get(b"key"))


def test_database_is_not_reopened_for_a_larger_map_while_it_is_read(replica: Replica) -> None:
    """Reopening would release the snapshot's commit."""
    expected, reader = replica.snapshot(), replica.store.state_copies.open_snapshot()
    replica.put(b"large", bytes(530_000))
    for number in range(6):
        replica.put(b"key", b"%d" % number)
        replica.commit()
        replica.store.checkpoint_now()
    assert expected.data == b"".join(iter(reader.chunk, b""))
    assert not replica.store.checkpoints.is_needed_for_growth(), (
        "each checkpoint for it would block the event loop in vain"
    )
    reader.close()
    assert replica.store.checkpoints.is_needed_for_growth()
