"""Frees disk space in a data directory whose node cannot start, because the disk is completely full.

Every start returns each database to its checkpoint, and cuts off the pages that were appended since. But that happens
after the node has saved its new boot id and begun a log segment, which need some space themselves.
"""

from contextlib import closing, suppress

from raftcache.storage.data_directory import LOCK, REPLICAS
from raftcache.storage.fs.disk import Disk
from raftcache.storage.lmdb.pages import FORMAT, MetaPage
from raftcache.storage.state.manifest import read_manifest


def truncate_to_checkpoints(disk: Disk, path: str) -> int:
    """Cuts each database in the data directory `path` back to the size of its checkpoint, and returns the freed bytes.

    No write is lost, because the log has all entries after a checkpoint. It does nothing while a node runs on the
    directory, and skips files that it cannot read.
    """
    freed = 0
    with suppress(OSError), closing(disk.open(f"{path}/{LOCK}")) as lock:
        for name in disk.listdir(f"{path}/{REPLICAS}") if lock.lock() else ():
            with suppress(OSError):
                freed += _truncate(disk, f"{path}/{REPLICAS}/{name}")
    return freed


def _truncate(disk: Disk, directory: str) -> int:
    manifest, damaged = read_manifest(disk, directory)
    # After damage, `raftcache debug recover` may need every page.
    if manifest is None or damaged or manifest.refused or manifest.checkpoint.format != FORMAT:
        return 0
    needed = MetaPage(manifest.checkpoint.root).file_bytes
    with closing(disk.open(manifest.data_path(directory))) as file:
        surplus = max(0, file.size() - needed)
        if surplus:
            file.truncate(needed)
    return surplus
