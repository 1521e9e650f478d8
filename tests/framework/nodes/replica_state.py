"""Reads the state of one replica in an in-process cluster, and takes and damages its checkpoints."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial

import pytest

from raftcache.statemachine.indexes.memtable import PAGES_PER_CHECK
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, data_prefix
from raftcache.statemachine.operations import GetResult
from raftcache.storage.fs.prefetch import PROBES_MAX
from raftcache.storage.state.manifest import read_manifest
from tests.framework.fakes.state import PAGE_BYTES, EngineProfile, PagedEngine, extents_of, simulated_state_store
from tests.framework.nodes import cluster
from tests.framework.nodes.cluster import TIMEOUT_NS, InProcessCluster, InProcessNode

KEY = b"k"


def machine_of(node: InProcessNode) -> StateMachine:
    machine = node.replica().machine
    assert machine is not None
    return machine


def checkpoint(nodes: InProcessCluster, node: InProcessNode) -> None:
    taken = node.engine.storage.checkpointer.checkpoints
    node.engine.storage.checkpointer.begin(node.replica())
    nodes.until(lambda: node.engine.storage.checkpointer.checkpoints > taken, "a checkpoint")


def value(nodes: InProcessCluster, node: InProcessNode) -> bytes:
    asked = nodes.get(node, KEY, timeout_ns=4 * TIMEOUT_NS)
    nodes.until(lambda: bool(asked.replies), "the read")
    assert isinstance(asked.result, GetResult), asked.result
    assert asked.result.entry is not None
    return asked.result.entry.value


def damage_checkpoint(node: InProcessNode) -> str:
    """Damages the structure of a page that the running node's checkpoint uses, on the disk, so that it cannot be
    repaired in place. Returns the path of its file.
    """
    state = node.replica().state
    manifest, _ = read_manifest(node.disk, state.directory)
    assert manifest is not None
    with closing(node.disk.open(state.files.data_path)) as file:
        first_page = extents_of(file, manifest.checkpoint.root)[1][0]
    node.disk.flip_bit(state.files.data_path, first_page * PAGE_BYTES + 1, 3)
    return state.files.data_path


def damage_record(
    node: InProcessNode,
    key: bytes,
    *,
    at: int = 30,
    in_key: bool = False,
    mask: int = 1,
    namespace: int = DEFAULT_NAMESPACE,
) -> None:
    """Flips the `mask` in byte `at` of the stored record of `key`, or of its key, for readers and on the disk."""
    state = node.replica().state
    assert isinstance(state._live, PagedEngine)
    flipped = state._live.flip_bit(data_prefix(namespace) + key, at, in_key=in_key, mask=mask)
    assert flipped is not None, f"{key!r} is not stored"
    content = bytearray(node.disk.content(state.files.data_path))
    content[flipped[0] : flipped[0] + len(flipped[1])] = flipped[1]
    node.disk.damage(state.files.data_path, bytes(content))


def restart_without_state(node: InProcessNode) -> None:
    """Crashes the node, and starts it with a damaged checkpoint."""
    damage_checkpoint(node)
    node.crash()
    node.start()
    assert node.replica().has_lost_state


def restart_verifying(node: InProcessNode) -> None:
    """Crashes the node, and starts it so that the verification of its state lasts until `node.disk.clear_faults()`."""
    path = node.replica().state.files.data_path
    node.crash()
    node.disk.inject("pread", errno.EMFILE, path_part=path, times=1 << 30)
    slow_store = partial(simulated_state_store, profile=EngineProfile(verifies_quickly=False))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "simulated_state_store", slow_store)
        node.start()
    assert node.replica().is_verifying


def make_cold(nodes: InProcessCluster, *, known: bool = True) -> None:
    """Moves all records of all nodes out of memory. With `known`, the nodes have had misses already, and so probe."""
    nodes.tick(11)  # Followers apply all, and the prefetchers forget what they have loaded.
    for node in nodes:
        for replica in node.engine.replicas.values():
            node.engine.storage.flusher.flush(replica, lambda: None)
            nodes.run()
            replica.machine.table.records._unchecked_pages = PAGES_PER_CHECK
        node.page_cache.drop()
        if known:
            node.page_cache.prefetcher.probes.count_probe(PROBES_MAX)


@contextmanager
def cold_pages(nodes: InProcessCluster, *, known: bool = True, faults_max: int = 0) -> Iterator[None]:
    """Calls `make_cold`, and asserts that the block loads pages, and that no event loop waits for more than `faults_max`."""
    make_cold(nodes, known=known)
    before = [(node.page_cache, node.page_cache.faults, node.page_cache.prefetcher.reads) for node in nodes]
    yield
    nodes.tick(3)
    assert any(cache.prefetcher.reads > reads for cache, _, reads in before), "no page was cold"
    faults = [cache.faults - faults for cache, faults, _ in before]
    assert max(faults) <= faults_max, faults
