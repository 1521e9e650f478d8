"""A snapshot is verified, and received at the pace of the disk."""

import errno
import threading
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from raftcache.errors import Corruption, RaftCacheError, Unavailable, UnsupportedVersion
from raftcache.model.ids import Index, Term
from raftcache.raft.messages import SnapshotMeta
from raftcache.storage.fs import mirrored
from raftcache.storage.state.incoming_snapshot import IncomingSnapshotFile
from raftcache.storage.state.snapshot_file import HEADER_LENGTH, SnapshotDraft, SnapshotFile
from raftcache.storage.state.state_copies import StateConfig, StateCopies
from tests.framework.fakes.state import EngineProfile, simulated_state_store
from tests.framework.storage.state_driver import (
    CONFIGURATION,
    FIRST,
    TIMEOUT_SECONDS,
    Home,
    Replica,
    SentSnapshot,
    blank,
    chunks_of,
    finished,
)

PART_BYTES = 1_500


@pytest.fixture
def home() -> Home:
    return Home.memory()


@pytest.fixture
def snapshot(home: Home) -> SentSnapshot:
    """A snapshot of the first state of replica 1."""
    return Replica(home).bootstrap().snapshot()


@pytest.mark.parametrize("damage", ["flipped", "cut", "too long", "other index"])
def test_snapshot_that_is_not_what_was_announced_is_refused(home: Home, snapshot: SentSnapshot, damage: str) -> None:
    """A snapshot that arrives damaged, short, long or under another name is deleted, and the state stays as it was."""
    receiver = Replica(home, 2).bootstrap()
    before = home.names(2)
    sound = b"".join(chunks_of(snapshot))
    flipped = sound[:-20] + bytes([sound[-20] ^ 1]) + sound[-19:]
    stream = {"flipped": flipped, "cut": sound[:-1], "too long": sound + b"x"}.get(damage, sound)
    meta = SnapshotMeta(Index(7), Term(1), CONFIGURATION) if damage == "other index" else FIRST

    incoming = receiver.store.state_copies.begin_incoming(meta, size=len(sound))
    if damage == "too long":
        with pytest.raises(Corruption):
            incoming.add(stream)
        incoming.abandon()
    else:
        incoming.add(stream)
        assert isinstance(home.loop.result_of(incoming.finish), Corruption)
    assert (FIRST, before) == (receiver.store.checkpoints.newest(), home.names(2))


def test_snapshot_of_a_foreign_format_is_refused_by_its_name(snapshot: SentSnapshot, tmp_path: Path) -> None:
    """A snapshot of another storage engine is refused without being opened, and the error names both formats."""
    result = blank(Home.lmdb(tmp_path)).receive(snapshot)

    assert isinstance(result, UnsupportedVersion)
    assert "'simulated pages', and not 'lmdb 0.9" in result.message


def test_snapshot_that_has_come_to_its_end_is_not_abandoned(home: Home, snapshot: SentSnapshot) -> None:
    """Abandoning a snapshot that is already being verified has no effect, and it accepts no more data."""
    stream = b"".join(chunks_of(snapshot))
    incoming = blank(home).store.state_copies.begin_incoming(FIRST, size=len(stream))
    incoming.add(stream)
    results: list[SnapshotFile | RaftCacheError] = []
    incoming.finish(results.append)
    incoming.abandon()
    with pytest.raises(Unavailable, match="not wanted"):
        incoming.add(b"x")
    home.loop.drain()
    assert FIRST == finished(results[0]).meta


def test_second_incoming_snapshot_replaces_the_first(home: Home, snapshot: SentSnapshot) -> None:
    """A second incoming snapshot replaces an unfinished first one, whose further chunks are refused."""
    receiver = blank(home)
    first = receiver.store.state_copies.begin_incoming(FIRST, size=1000)
    finished(receiver.receive(snapshot))

    with pytest.raises(Unavailable, match="not wanted"):
        first.add(b"x")
    assert ["snapshot-2"] == home.names(2)
    receiver.adopt(receiver.store.install(FIRST))
    receiver.verify()


def test_snapshot_that_the_receivers_disk_damages_is_refused(
    home: Home, snapshot: SentSnapshot, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snapshot that arrives intact but is damaged by the receiver's disk is refused when it is read back."""
    seal = SnapshotDraft.seal

    def damaging(draft: SnapshotDraft) -> None:
        draft._file.pwrite(b"rot", 600)
        seal(draft)

    monkeypatch.setattr(SnapshotDraft, "seal", damaging)
    assert isinstance(blank(home).receive(snapshot), Corruption)
    assert [] == home.names(2)


def test_sender_waits_for_a_slow_disk_and_the_loop_does_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """While the receiver's sync hangs, the sender is told to wait and `finish` does not block the event loop."""
    home, disk_responds = Home.lmdb(tmp_path), threading.Event()
    sender = Replica(home).bootstrap()
    snapshot = sender.snapshot()
    in_time: list[bool] = []
    monkeypatch.setattr(SnapshotDraft, "sync", lambda *_: in_time.append(disk_responds.wait(TIMEOUT_SECONDS)))
    stream, resumed = b"".join(chunks_of(snapshot)), threading.Event()

    receiver = home.store(2, config=StateConfig(sync_every_bytes=1000))
    receiver.open()
    sink = receiver.state_copies.begin_incoming(FIRST, size=len(stream))
    sink.add(stream[:4000])
    assert not sink.is_behind(resumed.set)
    sink.add(stream[4000:])
    assert sink.is_behind(resumed.set)
    results: list[SnapshotFile | RaftCacheError] = []
    sink.finish(results.append)
    disk_responds.set()
    home.loop.run_until(lambda: bool(results) and resumed.is_set())
    assert ({True}, FIRST) == (set(in_time), finished(results[0]).meta)
    sender.store.close()


def split_header(snapshot: SentSnapshot) -> tuple[bytes, bytes]:
    """Returns the header of a snapshot, and its file."""
    end = HEADER_LENGTH.size + HEADER_LENGTH.unpack_from(snapshot.data)[0]
    return snapshot.data[:end], snapshot.data[end:]


def receive_part(home: Home, snapshot: SentSnapshot) -> tuple[StateCopies, IncomingSnapshotFile]:
    """Gives replica 2 the first `PART_BYTES` of the file, which it syncs."""
    profile = EngineProfile(sync_every_bytes=PART_BYTES)
    receiver = simulated_state_store(home.directory(2), disk=home.disk, post=home.loop.post, profile=profile)
    receiver.open()
    header, file = split_header(snapshot)
    incoming = receiver.state_copies.begin_incoming(snapshot.meta, size=len(snapshot.data))
    incoming.add(header + file[:PART_BYTES])
    home.loop.drain()
    return receiver.state_copies, incoming


def test_transfer_that_would_leave_a_gap_does_not_resume(home: Home, snapshot: SentSnapshot) -> None:
    """It may begin at any byte up to the end of the received part."""
    copies, incoming = receive_part(home, snapshot)
    incoming.suspend()
    offsets = [0, 1, PART_BYTES, PART_BYTES + 1]
    assert [False, True, True, False] == [copies.resumes(FIRST, size=len(snapshot.data) - each) for each in offsets]


def test_rest_of_another_snapshot_at_the_same_index_is_refused(home: Home, snapshot: SentSnapshot) -> None:
    """The received part is deleted, and nobody is told of damage."""
    copies, incoming = receive_part(home, snapshot)
    incoming.suspend()
    other = mirrored.seal(msgspec.structs.replace(copies.partial.checkpoint, root=b"another commit"))
    resumed = copies.begin_incoming(FIRST, size=len(snapshot.data) - PART_BYTES)
    with pytest.raises(Unavailable, match="another snapshot"):
        resumed.add(HEADER_LENGTH.pack(len(other)) + other)
    home.loop.drain()
    assert (None, []) == (copies.partial, home.names(2))


def test_part_whose_sync_has_failed_is_not_kept(home: Home, snapshot: SentSnapshot) -> None:
    """A later sync would succeed, although those bytes may never reach the disk."""
    home.disk.inject("fdatasync", errno.EIO, path_part="/snapshot-1/data")
    copies, incoming = receive_part(home, snapshot)
    incoming.suspend()
    home.loop.drain()
    assert (None, []) == (copies.partial, home.names(2))


def test_sender_resumes_in_the_middle_of_a_chunk(home: Home) -> None:
    """The receiver's syncs need not end where the sender's chunks do."""
    with closing(Replica(home).bootstrap().store.state_copies.open_snapshot()) as reader:
        header, file = reader.chunk(), b"".join(iter(reader.chunk, b""))
        assert reader.seek(7)
        assert header + file[7:] == b"".join(iter(reader.chunk, b""))
