"""The frequent writes of the event loop do not make the kernel read the pages that they overwrite."""

import os
from contextlib import closing
from pathlib import Path

from raftcache.model.ids import Index, NodeId, ReplicaId, ShardId, Term
from raftcache.raft.messages import SnapshotMeta
from raftcache.storage.fs.disk import PAGE_BYTES, OsDisk
from raftcache.storage.peer_progress import PEER_PROGRESS, PeerProgressFile
from raftcache.storage.wal.wal import WalConfig
from tests.framework.resources import NotTested, disk_read_bytes, drop_unmapped_pages
from tests.framework.storage.log_model import THREE, entries, os_machine, write


def make_cold(path: Path) -> None:
    """Drops a file from the page cache. Raises: `NotTested` if its reads do not count as those of a disk."""
    drop_unmapped_pages(path)
    before = disk_read_bytes(os.getpid())
    path.read_bytes()
    if before == disk_read_bytes(os.getpid()):
        raise NotTested("the pages stay in memory")
    drop_unmapped_pages(path)


def test_appends_do_not_read_an_evicted_segment(tmp_path: Path) -> None:
    """Appending 200 pages reads less than a quarter of them."""
    replica = ReplicaId(1)
    with closing(os_machine(str(tmp_path), WalConfig(segment_bytes=1 << 20)).open()) as wal:
        wal.create(replica, ShardId(0), SnapshotMeta(Index(1), Term(1), THREE))
        for path in tmp_path.rglob("*.wal"):
            make_cold(path)
        before = disk_read_bytes(os.getpid())
        for index in range(2, 802):
            wal.write([write(replica, entries(index, index + 1, 1, 1000))])
        assert disk_read_bytes(os.getpid()) - before < 200_000


def test_the_progress_of_a_peer_is_written_without_a_read(tmp_path: Path) -> None:
    """The other peers' records stay, also on a later page."""
    expected = {NodeId(node): (77, 1, node) for node in range(1, 101)}
    reads = 0
    for node, progress in expected.items():
        with closing(PeerProgressFile(OsDisk(), str(tmp_path))) as file:
            if node % 10 == 0:
                make_cold(tmp_path / PEER_PROGRESS)
            before = disk_read_bytes(os.getpid())
            file.write(node, progress)
            reads += disk_read_bytes(os.getpid()) > before
    assert reads < 5  # The process may read something else meanwhile.
    with closing(PeerProgressFile(OsDisk(), str(tmp_path))) as file:
        assert expected == file.found


def test_the_progress_file_grows_by_whole_pages(tmp_path: Path) -> None:
    """This holds for a new file, and for one that an earlier release ended after its last record."""
    path = tmp_path / PEER_PROGRESS
    for saves in (1, 2):
        with closing(PeerProgressFile(OsDisk(), str(tmp_path))) as file:
            file.write(NodeId(1), (77, 1, saves))
        assert PAGE_BYTES == path.stat().st_size
        os.truncate(path, 64)
