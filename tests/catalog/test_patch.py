"""A change of the metadata is stored, sent and saved as a patch, and every node ends with the same metadata."""

import errno
from contextlib import suppress
from dataclasses import replace

import pytest

from raftcache.catalog.changes.membership import with_replica_change
from raftcache.catalog.metadata import (
    METADATA_KEY,
    ClusterMetadata,
    NodeMetadata,
    ShardMetadata,
    initial_metadata,
    with_node,
)
from raftcache.catalog.patch import apply_patch, patch_between
from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.formats.feature_level import NEWEST
from raftcache.model.ids import ClusterId, NodeId, ShardId
from raftcache.server.node_files import read_metadata
from raftcache.shard.reconcile import document_store, replicated_document
from raftcache.shard.rpc.messages import PULL_METADATA, PUSH_METADATA, DocumentChanges
from raftcache.statemachine.operations import SYSTEM_NAMESPACE, Scan, ScanResult
from tests.framework.fakes.disk import SimulatedCrash
from tests.framework.nodes.cluster import CATALOG, DATA, InProcessCluster, InProcessNode, RecordedRpc

SPREADING = (PULL_METADATA.number, PUSH_METADATA.number)


def entry(number: int) -> NodeMetadata:
    return NodeMetadata(NodeId(number), f"n{number}", "p:1", "c:1", "a:1")


def with_shards(metadata: ClusterMetadata, count: int) -> ClusterMetadata:
    """More shards, without replicas. Each call adds others, so a patch that is left out shows."""
    numbers = map(ShardId, range(len(metadata.shards), len(metadata.shards) + count))
    return replace(metadata, shards=metadata.shards | {shard: ShardMetadata(shard, (), ()) for shard in numbers})


def grow(node: InProcessNode, count: int = 1) -> ClusterMetadata:
    outcomes: list[object] = []
    node.engine.topology.replicated_metadata.update(lambda metadata: with_shards(metadata, count), outcomes.append)
    node.nodes.until(lambda: bool(outcomes), "the change")
    assert isinstance(outcomes[0], ClusterMetadata), outcomes
    return outcomes[0]


def stored(node: InProcessNode) -> dict[bytes, bytes]:
    result = node.nodes.ask(node, Scan(METADATA_KEY, namespace=SYSTEM_NAMESPACE), shard=CATALOG).result
    assert isinstance(result, ScanResult)
    return {each.key: each.value for each in result.entries}


def test_patch_of_large_metadata_is_small_and_exact() -> None:
    """A patch of metadata with 1,000 shards and 100 nodes is small and exact, and unchanged entries stay the same
    objects.
    """
    old = with_node(initial_metadata(ClusterId(7), [entry(n) for n in range(2, 102)], 1000), entry(200))
    new = with_replica_change(with_node(old, entry(1)), ShardId(5), action="add", node=NodeId(1))
    new = replace(new, nodes={node: each for node, each in new.nodes.items() if node != 200}, epoch=2)
    patch = patch_between(old, new)
    found = apply_patch(old, patch, 2)
    assert len(patch) < 1500
    assert new == found
    assert sorted(found.nodes) == list(found.nodes)
    assert old.shards[ShardId(6)] is found.shards[ShardId(6)]
    assert old == apply_patch(new, patch_between(new, old), 1)
    with pytest.raises(ValueError, match="of cluster 7"):
        apply_patch(replace(old, cluster=ClusterId(8)), patch, 2)


def test_patch_of_a_newer_release_is_refused() -> None:
    """A patch carries the cluster's feature level even if it does not change that level."""
    old = initial_metadata(ClusterId(7), [entry(1)], 1, feature_level=NEWEST + 1)
    with pytest.raises(UnsupportedVersion):
        apply_patch(old, patch_between(old, with_node(old, entry(2))), 2)


def test_metadata_that_found_the_disk_full_is_saved_later() -> None:
    """The node tries again by itself, without another change of the metadata."""
    node = InProcessCluster(1).lead(CATALOG)
    node.disk.inject("pwrite", errno.ENOSPC, path_part="metadata")
    last = grow(node)
    assert last != read_metadata(node.disk, DATA)
    node.nodes.until(lambda: last == read_metadata(node.disk, DATA), "the metadata to be saved", ticks=20)


@pytest.mark.slow
def test_change_moves_few_bytes() -> None:
    """A small change is read, written, pushed and saved without transferring the whole metadata."""
    nodes = InProcessCluster(4)  # of which the last has no replica of the catalog
    nodes.make_leader(nodes[1], CATALOG)
    assert len(grow(nodes[4], 400).encode()) > 20_000
    nodes.tick(2)
    sizes: list[int] = []

    def measure(call: RecordedRpc) -> bool:
        sizes.append(len(call.payload))
        return False

    nodes.hold_calls, nodes.answer_bytes_max = measure, 0
    grow(nodes[2])
    last = grow(nodes[4])
    nodes.tick(2)
    assert max(*sizes, nodes.answer_bytes_max) < 2000
    for node in nodes:
        assert last == node.engine.metadata == read_metadata(node.disk, DATA)
        assert b"2 " == node.disk.open(f"{DATA}/metadata.json").pread(2, 0)


@pytest.mark.slow
@pytest.mark.parametrize("missed", [2, 4, 5, 6, 9])
@pytest.mark.parametrize("way", ["catalog", "push", "question"])
def test_node_that_missed_changes_catches_up(missed: int, way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that missed changes catches up by patches, or by the whole document if the catalog no longer keeps
    them.
    """
    monkeypatch.setattr(document_store, "PATCHES_KEPT", 4)
    monkeypatch.setattr(replicated_document, "RECENT_PATCHES_MAX", 4)
    nodes = InProcessCluster(4)
    leader = nodes.make_leader(nodes[1], CATALOG)
    nodes.hold_calls = lambda call: call.kind in SPREADING
    for _ in range(missed):
        grow(leader)
    nodes.tick()
    assert 1 == nodes[4].engine.metadata.epoch
    allowed = {"push": PUSH_METADATA.number, "question": PULL_METADATA.number}.get(way)
    nodes.hold_calls = lambda call: call.kind in SPREADING and call.kind != allowed
    last = grow(nodes[4] if way == "catalog" else leader)
    nodes.until(lambda: all(last == node.engine.metadata for node in nodes), "equal directories")
    assert 2 + missed + 1 == len(last.shards)
    assert 2 + min(4, missed + 1) == len(stored(leader))


def test_node_with_a_damaged_patch_file_reads_the_catalog() -> None:
    """A node that cannot use its file builds the metadata from the catalog's base document and patches."""
    nodes = InProcessCluster(1)
    node = nodes.lead(CATALOG)
    grow(node, 400)
    grow(node)
    last = grow(node)
    assert b"" == stored(node)[METADATA_KEY]
    node.stop()
    node.disk.flip_bit(f"{DATA}/metadata.patch", 40, 2)
    with pytest.raises(Corruption, match=r"metadata\.patch"):
        read_metadata(node.disk, DATA)
    node.start()
    assert last == node.engine.metadata
    nodes.until(lambda: not node.engine.topology.metadata_cache.in_doubt, "the catalog to confirm the metadata")
    assert last == read_metadata(node.disk, DATA)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 400], ids=["patch", "whole"])
def test_power_cut_leaves_the_old_copy_or_the_new_one(count: int) -> None:
    """A power cut at any step of saving the metadata leaves the old version or the new one."""
    steps, saved = 0, False
    while not saved:
        steps += 1
        node = InProcessCluster(1)[1]
        assert node.server is not None
        files = node.server._files
        base = replace(with_shards(node.engine.metadata, 400), epoch=2)
        old = replace(base, next_replica=50, epoch=3)
        new = replace(with_shards(old, count), next_replica=60, epoch=4)
        files.save_metadata(base)
        files.save_metadata(old)
        node.disk.crash_at = node.disk.operations + steps
        with suppress(SimulatedCrash):
            saved = files.save_metadata(new)
        node.crash()
        assert read_metadata(node.disk, DATA) in ([new] if saved else [old, new])
    assert steps > 3


def test_patches_from_before_a_whole_document_are_not_passed_on() -> None:
    """A node that received a whole document does not pass on its older patches, which would apply to the wrong
    epoch.
    """
    nodes = InProcessCluster(5)
    relay, asking = nodes[4].engine.topology.replicated_metadata, nodes[5].engine.topology.replicated_metadata
    nodes.lead(CATALOG)
    nodes.hold_calls = lambda call: call.kind in SPREADING
    second = grow(nodes[4])
    asking.apply_changes(DocumentChanges(second.epoch, whole=second.encode()))
    third = grow(nodes[1])
    whole = DocumentChanges(third.epoch, whole=third.encode())
    relay.apply_changes(whole)
    assert whole == relay.changes_since(second.epoch)
    last = grow(nodes[4])
    changes = relay.changes_since(second.epoch)
    assert changes is not None
    asking.apply_changes(changes)
    assert last == nodes[5].engine.metadata


def test_a_field_of_a_later_release_is_ignored_in_a_patch() -> None:
    """The catalog keeps the patch, so a node that failed on it would fail again at each start."""
    old = ClusterMetadata(ClusterId(1), 1)
    new = replace(old, epoch=2, next_shard=9)
    patch = b'{"later":[],"auth":{"later":[]},' + patch_between(old, new)[1:-1] + b',"later":1}'
    assert new == apply_patch(old, patch, 2)
