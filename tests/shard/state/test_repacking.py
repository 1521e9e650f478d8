"""A nearly full node frees the half-empty pages that scattered deletes leave. These tests run on real LMDB."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from raftcache.errors import StorageFull
from raftcache.shard.rpc.messages import MakeBackupCopyRequest, ReleaseBackupCopyRequest
from raftcache.shard.settings import MIB
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Delete, OptimisticCommit, Put
from tests.framework.fakes.background import InlineBackground
from tests.framework.nodes import cluster
from tests.framework.nodes.cluster import SETTINGS, SHARD, InProcessCluster, InProcessNode
from tests.framework.nodes.replica_state import checkpoint
from tests.framework.settings import with_settings
from tests.framework.storage.crashing_state import lmdb_on_simulated_disk

RESERVE = MIB // 2
KEYS = [b"{k}%04d" % number for number in range(400)]
VALUE, SLOT = bytes(1400), slot_of(b"k")


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[InProcessNode]:
    """A single node with ample disk space, whose leaves are half empty and whose file has few free pages."""
    create = lmdb_on_simulated_disk(tmp_path)
    monkeypatch.setattr(
        cluster, "simulated_state_store", lambda path, disk, post, **_: create(path, disk, post, InlineBackground(post))
    )
    nodes = InProcessCluster(1, settings=with_settings(SETTINGS, disk_free_bytes_min=RESERVE))
    node = nodes.lead()
    for at in range(0, len(KEYS), 40):
        keys = KEYS[at : at + 40]
        for changes in [Put(key, VALUE) for key in keys], [*map(Delete, keys[::2])]:
            assert nodes.ask(node, OptimisticCommit(SLOT, [], changes, [])).result.succeeded
            checkpoint(nodes, node)
    yield node
    node.engine.close()


def leave_no_room(node: InProcessNode) -> None:
    node.disk_free = RESERVE * 15 // 16 - node.replica().state.pages.unused_bytes()
    node.engine.core.space_guard.check_disk()


def test_repacking_makes_a_full_node_writable(node: InProcessNode) -> None:
    """It reuses its own pages along the way, so the file hardly grows."""
    nodes, state = node.nodes, node.replica().state
    allocated = state.pages.allocated_bytes()
    leave_no_room(node)
    assert isinstance(nodes.put(node, b"probe").result, StorageFull)
    nodes.until(lambda: "state_repacked" in node.observer.names(), "the repacking")
    assert nodes.put(node, b"probe").result.succeeded
    assert state.pages.allocated_bytes() - allocated < RESERVE // 8
    assert {VALUE} == {nodes.get(node, key).result.entry.value for key in KEYS[1::2]}


@pytest.mark.slow
def test_repacking_waits_for_a_backup(node: InProcessNode) -> None:
    """The backup would retain every page that repacking replaces."""
    node.engine.storage.backups.on_make(MakeBackupCopyRequest(1, SHARD, 0))
    node.nodes.until(lambda: "backup_copy_taken" in node.observer.names(), "the copy")
    before = node.replica().state.pages.space()[0]
    leave_no_room(node)
    node.nodes.tick(20)
    assert node.replica().state.pages.space()[0] >= before
    node.engine.storage.backups.on_release(ReleaseBackupCopyRequest(1, SHARD))
    node.nodes.until(lambda: "state_repacked" in node.observer.names(), "the repacking")


def test_a_backup_ends_the_pass_that_is_under_way(node: InProcessNode) -> None:
    """The pass would otherwise fill the disk with pages that the backup retains."""
    state = node.replica().state
    with patch.object(state.database, "repack", side_effect=lambda lo, _, **__: lo) as repack:
        leave_no_room(node)
        node.nodes.until(lambda: repack.called, "the first step")
        node.engine.storage.backups.on_make(MakeBackupCopyRequest(1, SHARD, 0))
        node.nodes.until(lambda: bool(state.state_copies.streams), "the copy")
        repack.reset_mock()
        node.nodes.tick(2)
    assert 0 == repack.call_count


def test_a_pass_that_frees_nothing_is_not_repeated(node: InProcessNode) -> None:
    """Otherwise a full node would spend a third of its time on it."""
    with patch.object(node.replica().state.database, "repack", side_effect=lambda _, hi, **__: hi) as repack:
        leave_no_room(node)
        node.nodes.tick(30)
    assert 1 == repack.call_count
