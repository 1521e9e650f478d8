"""A database whose file is mostly unused is replaced by a compact copy, without a client noticing."""

import errno
from functools import partial

import pytest

from raftcache.errors import StorageFull
from raftcache.shard.state.checkpoints import FULL_DISK_EVERY_TICKS
from raftcache.statemachine.operations import Delete, WriteResult
from raftcache.storage.state.state_copies import StateConfig
from tests.framework.fakes.state import EngineProfile, simulated_state_store
from tests.framework.nodes import cluster
from tests.framework.nodes.cluster import SETTINGS, InProcessCluster, InProcessNode
from tests.framework.nodes.replica_state import KEY, checkpoint, value
from tests.framework.settings import with_settings


@pytest.fixture(autouse=True)
def small_waste(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the databases of in-process nodes ask for a compaction from 50 kB of unused pages on."""
    profile = EngineProfile(waste_bytes_min=50_000)
    monkeypatch.setattr(cluster, "simulated_state_store", partial(simulated_state_store, profile=profile))


def fill_and_empty(nodes: InProcessCluster, leader: InProcessNode) -> None:
    """Writes 100 kB and deletes them again, with a checkpoint of the leader after each."""
    for number in range(20):
        nodes.put(leader, b"k%d" % number, bytes(5_000))
    checkpoint(nodes, leader)
    for number in range(20):
        nodes.ask(leader, Delete(b"k%d" % number))
    checkpoint(nodes, leader)


def file_bytes(node: InProcessNode) -> int:
    """Returns the total size of the database files and snapshots of the node's replica."""
    directory = node.replica().state.directory
    paths = [path for path in node.disk._visible if path.startswith(f"{directory}/") and path.endswith("data.mdb")]
    return sum(node.disk.open(path).size() for path in paths)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_emptied_database_gives_its_disk_space_back(count: int) -> None:
    """The file shrinks, every write in between is kept, and a leader transfers its leadership first if it can."""
    nodes = InProcessCluster(count)
    node = nodes.lead()
    fill_and_empty(nodes, node)
    assert file_bytes(node) > 100_000
    nodes.until(lambda: bool(node.engine.storage.compactor.indexes_needed(node.replica())), "the copy")
    assert isinstance(nodes.put(node, KEY, b"after the copy").result, WriteResult)
    node.engine.storage.checkpointer.begin(node.replica())
    nodes.run()
    nodes.until(lambda: "state_compacted" in node.observer.names(), "the switch")
    assert ("leader_transfer_started" in node.observer.names()) == (count == 3)
    nodes.until(nodes.caught_up, "the replica to replay its log")
    assert file_bytes(node) < 20_000
    node.crash()
    node.start()
    assert b"after the copy" == value(nodes, node)
    assert not {"state_lost", "snapshot_installed"} & set(node.observer.names())


@pytest.mark.slow
@pytest.mark.interpreted
def test_log_is_kept_between_the_switch_and_the_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow sync delays the restart. The stopped replica still knows a checkpoint that is newer than the copy."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    fill_and_empty(nodes, node)
    nodes.until(lambda: bool(node.engine.storage.compactor.indexes_needed(node.replica())), "the copy")
    nodes.put(node, KEY, b"after the copy")
    node.engine.storage.checkpointer.begin(node.replica())
    nodes.run()
    monkeypatch.setattr(node.engine.lifecycle, "_reopen_soon", lambda replica: None)
    nodes.until(lambda: "state_compacted" in node.observer.names(), "the switch")
    monkeypatch.setattr(
        node.engine.storage.checkpointer.log_compactor, "oldest_segment_owner", lambda _: node.replica()
    )
    node.engine.storage.checkpointer.log_compactor._settings = with_settings(
        node.engine.core.env.settings, log_bytes_max=1
    )
    nodes.tick(20)
    monkeypatch.undo()
    node.crash()
    node.start()
    assert not node.replica().has_lost_state
    assert b"after the copy" == value(nodes, nodes.lead())


@pytest.mark.slow
def test_copy_is_dropped_when_the_log_after_it_must_go() -> None:
    """A replica never switches to a copy from which its log no longer continues."""
    nodes = InProcessCluster(3)
    node = nodes.lead()
    fill_and_empty(nodes, node)
    nodes.until(lambda: bool(node.engine.storage.compactor.indexes_needed(node.replica())), "the copy")
    nodes.put(node, KEY, b"after the copy")
    node.engine.storage.checkpointer.log_compactor._settings = with_settings(
        node.engine.core.env.settings, log_bytes_max=1
    )
    node.engine.storage.checkpointer.begin(node.replica())
    nodes.run()
    assert [] == node.engine.storage.compactor.indexes_needed(node.replica())
    assert not [path for path in node.disk._visible if "/snapshot-" in path]


def test_copy_that_fails_leaves_the_database_as_it_is() -> None:
    """A disk that is too full for the copy costs nothing but a warning."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    fill_and_empty(nodes, node)
    replica = node.replica()
    node.disk.inject("pwrite", errno.ENOSPC, path_part="snapshot-")
    nodes.until(lambda: "state_compaction_failed" in node.observer.names(), "the attempt")
    assert node.replica() is replica
    assert isinstance(nodes.put(node, KEY).result, WriteResult)
    assert not [path for path in node.disk._visible if "/snapshot-" in path]


def test_compaction_may_use_the_reserve_of_the_disk() -> None:
    """A disk on which no snapshot may be made any more still gets its space back."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    fill_and_empty(nodes, node)
    node.replica().state.state_copies._config = StateConfig(copy_bytes_per_second=0, free_bytes_min=1 << 20)
    node.disk.capacity_bytes = node.disk.used_bytes() + (1 << 19)
    nodes.until(lambda: "state_compacted" in node.observer.names(), "the switch")
    assert file_bytes(node) < 20_000


@pytest.mark.slow
@pytest.mark.parametrize(("free_bytes", "resumes"), [(60_000, True), (30_000, False)])
def test_deletes_make_room_for_writes_on_a_full_disk(free_bytes: int, resumes: bool) -> None:
    """Writes resume in the pages of deleted keys although the disk stays as full, unless the log has no space either."""
    nodes = InProcessCluster(1, settings=with_settings(SETTINGS, disk_free_bytes_min=320_000))
    node = nodes.lead()
    node.replica().state._live.profile = EngineProfile()  # type: ignore[attr-defined]
    for number in range(60):
        nodes.put(node, b"k%d" % number, bytes(5_000))
    checkpoint(nodes, node)
    node.disk_free = free_bytes
    nodes.tick(2 * FULL_DISK_EVERY_TICKS)
    assert isinstance(nodes.put(node, KEY).result, StorageFull)
    for number in range(56):
        nodes.ask(node, Delete(b"k%d" % number))
    nodes.tick(2 * FULL_DISK_EVERY_TICKS)
    assert isinstance(nodes.put(node, KEY).result, WriteResult if resumes else StorageFull)
    assert "state_compacted" not in node.observer.names()


def test_compaction_waits_for_a_stream() -> None:
    """The switch would end a backup, which has no other replica to turn to here."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    stream = node.replica().state.state_copies.open_snapshot()
    node.engine.storage.compactor.request(node.replica())
    nodes.tick(60)
    assert stream.is_open
    stream.close()
    nodes.until(lambda: "state_compacted" in node.observer.names(), "the switch")
