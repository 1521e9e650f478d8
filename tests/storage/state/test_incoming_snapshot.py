"""A snapshot is proven by its digest, and received at the pace of the disk."""

import threading
from dataclasses import replace
from pathlib import Path

import pytest

from raftcache.storage.state import incoming_snapshot
from raftcache.storage.state.checkpoints import CheckpointDraft
from raftcache.storage.state.store import CheckpointFailed, CheckpointResult
from tests.framework.processes.cluster import wait_until
from tests.framework.storage.state_driver import FIRST, TIMEOUT_SECONDS, UNPACED, Home, Replica, transfer, verified


def pair(home: Home, follow_bytes_min: int = 1) -> tuple[Replica, Replica]:
    """Returns a sending and a receiving replica."""
    receiver = Replica(home, 2)
    receiver.store = home.store(2, config=replace(UNPACED, follow_bytes_min=follow_bytes_min))
    assert receiver.store.open() is None
    return Replica(home, 1).bootstrap(), receiver


def test_snapshot_is_copied_while_it_arrives_and_may_be_cut(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot that is copied while it arrives can be interrupted, and a second one then replaces it."""
    home = Home.lmdb(tmp_path)
    sender, receiver = pair(home)
    sender.put_many({bytes([number]): bytes([number]) * 900_000 for number in range(4)})
    source = sender.store.open_checkpoint_for_read(verified(sender.checkpoint()).meta)
    monkeypatch.setattr(incoming_snapshot, "SYNC_EVERY_BYTES", 1000)
    sink = receiver.store.begin_incoming(sender.meta, size=source.size, digest=source.digest)
    sink.add(b"".join(iter(source.chunk, b""))[:-1])
    source.close()
    copy = Path(home.directory(2), "live-next/data.mdb")
    wait_until(lambda: copy.exists() and copy.stat().st_size == 3 << 20, "the whole blocks to be copied")
    assert receiver.store.newest() is None

    receiver.adopt(receiver.store.install(verified(transfer(sender.store, receiver.store, home.loop)).meta))
    receiver.verify()
    assert sender.machine.state_hash == receiver.machine.state_hash
    sender.store.discard_live()
    receiver.store.discard_live()


@pytest.mark.parametrize("follow_bytes_min", [0, 1])
def test_snapshot_that_the_receivers_disk_damages_is_refused(
    follow_bytes_min: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snapshot that arrives intact but is damaged by the receiver's disk is refused when it is read back."""
    home, seal = Home.lmdb(tmp_path), CheckpointDraft.seal
    sender, receiver = pair(home, follow_bytes_min)

    def damaging(draft: CheckpointDraft) -> None:
        draft.file.pwrite(b"rot", 5000)
        seal(draft)

    monkeypatch.setattr(CheckpointDraft, "seal", damaging)
    assert isinstance(transfer(sender.store, receiver.store, home.loop), CheckpointFailed)
    assert receiver.store.newest() is None
    sender.store.discard_live()


def test_sender_waits_for_a_slow_disk_and_the_loop_does_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """While the receiver's sync hangs, the sender is told to wait and `finish` does not block the event loop."""
    home, disk_responds = Home.lmdb(tmp_path), threading.Event()
    sender, receiver = pair(home)
    in_time: list[bool] = []
    monkeypatch.setattr(CheckpointDraft, "_sync", lambda *_: in_time.append(disk_responds.wait(TIMEOUT_SECONDS)))
    monkeypatch.setattr(incoming_snapshot, "SYNC_EVERY_BYTES", 1000)
    monkeypatch.setattr(incoming_snapshot, "UNSYNCED_BYTES_MAX", 2000)
    source = sender.store.open_checkpoint_for_read(FIRST)
    stream, resumed = b"".join(iter(source.chunk, b"")), threading.Event()
    source.close()

    sink = receiver.store.begin_incoming(FIRST, size=source.size, digest=source.digest)
    sink.add(stream[:4000])
    assert not sink.is_behind(resumed.set)
    sink.add(stream[4000:])
    assert sink.is_behind(resumed.set)
    results: list[CheckpointResult] = []
    sink.finish(results.append)
    disk_responds.set()
    home.loop.run_until(lambda: bool(results) and resumed.is_set())
    assert ({True}, FIRST) == (set(in_time), verified(results[0]).meta)
    sender.store.discard_live()
