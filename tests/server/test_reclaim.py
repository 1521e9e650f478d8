"""A node that cannot start on a full disk cuts off the pages after its checkpoints, unless somebody may need them."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftcache.server.reclaim import truncate_to_checkpoints
from raftcache.storage.data_directory import LOCK
from raftcache.storage.fs.disk import OsDisk
from raftcache.storage.state.manifest import manifest_paths
from tests.framework.storage.state_driver import Home, Replica


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    (tmp_path / LOCK).touch()
    with closing(Home.lmdb(tmp_path)) as home:
        yield Replica(home).bootstrap()


def grow(replica: Replica) -> int:
    """Appends pages to the replica's file, and returns their size."""
    file = Path(replica.store.files.data_path)
    before = file.stat().st_size
    replica.put(b"later", bytes(200_000))
    replica.commit()
    assert file.stat().st_size > before
    return file.stat().st_size - before


def test_exactly_the_pages_after_the_checkpoint_are_freed(replica: Replica) -> None:
    """A second attempt reports that nothing is left to free."""
    file = Path(replica.store.files.data_path)
    size, grown = file.stat().st_size, grow(replica)
    replica.store.close()
    assert [grown, 0] == [truncate_to_checkpoints(OsDisk(), replica.home.root) for _ in range(2)]
    assert size == file.stat().st_size


def test_the_files_of_a_running_node_are_left_alone(replica: Replica) -> None:
    """A second process on the same directory would otherwise cut off live pages."""
    grow(replica)
    with closing(OsDisk().open(f"{replica.home.root}/{LOCK}")) as lock:
        assert lock.lock()
        assert 0 == truncate_to_checkpoints(OsDisk(), replica.home.root)


@pytest.mark.parametrize("damage", ["manifest", "state"])
def test_a_damaged_replica_keeps_all_pages(replica: Replica, damage: str) -> None:
    """An offline recovery may need them."""
    grow(replica)
    if damage == "state":
        replica.store.refuse("a test")
    else:
        Path(manifest_paths(replica.store.directory)[0]).write_bytes(b"damaged")
    replica.store.close()
    assert 0 == truncate_to_checkpoints(OsDisk(), replica.home.root)
