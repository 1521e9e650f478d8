"""A node stores its Merkle trees in the background, and from then on starts without reading its keys."""

from contextlib import closing
from functools import partial

import pytest

from raftcache.shard.state.flusher import Flusher
from raftcache.statemachine.indexes.expiry import BUFFERED_MAX
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.merkle import tree
from raftcache.statemachine.model.layout import DEFAULT_PREFIX, TABLE_DATA, TABLE_TREE, table_end
from raftcache.statemachine.operations import Delete, PutMany
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.verification import StateVerification
from tests.framework.fakes.state import PAGE_BYTES, EngineProfile, extents_of, read_leaf, simulated_state_store
from tests.framework.nodes import cluster
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode
from tests.framework.nodes.replica_state import KEY, checkpoint, machine_of, value
from tests.framework.nodes.unconverted import expiry_indexes_in_memory, trees_in_memory
from tests.simulation.zoo import broken

KEYS = [b"key%03d" % number for number in range(300)]


@pytest.fixture(autouse=True)
def large_states(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes every state count as too large to be verified on the event loop."""
    profile = EngineProfile(verifies_quickly=False)
    monkeypatch.setattr(cluster, "simulated_state_store", partial(simulated_state_store, profile=profile))


def filled(count: int = 1) -> InProcessCluster:
    """Returns a cluster whose nodes have `KEYS` and `KEY` in their checkpoints."""
    nodes = InProcessCluster(count)
    nodes.ask(nodes.lead(), PutMany([*KEYS, KEY], [*KEYS, b"v"]), shard=SHARD)
    nodes.tick(12)
    for node in nodes:
        checkpoint(nodes, node)
    return nodes


def unconverted() -> InProcessCluster:
    """Like `filled`, but the node has no stored tree. It begins to store one at its next tick."""
    with trees_in_memory():
        return filled()


def stored_nodes(node: InProcessNode) -> list[bytes]:
    return machine_of(node).table.records.stored.keys(TABLE_TREE, table_end(TABLE_TREE), 9999)


def restart(nodes: InProcessCluster, node: InProcessNode) -> bool:
    """Cuts the power of `node` and starts it. Returns whether it has read all keys before it opened the shard."""
    node.crash()
    node.start()
    nodes.until(lambda: node.replica().machine is not None, "the state")
    return SHARD in [event["shard"] for event in node.observer.of("state_verifying")]


def notices(node: InProcessNode) -> list[str]:
    assert node.server is not None
    return [text for text, code in node.server.status().findings.notices.items() if code == "recovering"]


def test_state_without_a_tree_is_converted() -> None:
    """Until then each start reads all keys. Afterwards an idle replica takes a checkpoint, so that its next is quick."""
    with trees_in_memory():
        nodes = filled()
        assert ([], True) == (stored_nodes(nodes[1]), restart(nodes, nodes[1]))
        nodes.lead()
    nodes.tick(30)
    assert {"shard": SHARD, "keys": len(KEYS) + 1} in nodes[1].observer.of("state_converted")
    assert not restart(nodes, nodes[1])
    assert b"v" == value(nodes, nodes[1])


def test_conversion_waits_for_disk_space() -> None:
    """It must not use the reserve, which deletes need. Operators see that it is unfinished."""
    nodes = unconverted()
    node, free = nodes[1], nodes[1].disk_free
    node.disk_free = node.settings.storage.disk_free_bytes_min
    nodes.tick(30)
    assert [] == stored_nodes(node)
    assert "it is storing the Merkle tree of 2 replicas: 0 % done" in notices(node)
    node.disk_free = free
    nodes.until(lambda: machine_of(node).table.records.tree.is_stored, "the conversion")


@pytest.mark.interpreted
def test_conversion_waits_while_the_flusher_is_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """Work on the indexes waits as applying does, or it could fill the memtables without limit."""
    nodes = unconverted()
    node = nodes[1]
    with monkeypatch.context() as patch:
        patch.setattr(Flusher, "is_behind", True)
        nodes.tick(3)
    assert [] == stored_nodes(node)
    nodes.until(lambda: machine_of(node).table.records.tree.is_stored, "the conversion")


@pytest.mark.interpreted
def test_checkpoint_in_the_middle_of_a_conversion_is_a_state_without_a_tree(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a power cut the replica verifies everything, and converts again without leaving the first nodes behind."""
    monkeypatch.setattr(tree, "CONVERTED_NODES", 1)
    nodes = unconverted()
    node = nodes[1]
    monkeypatch.setattr(node.engine.storage.index_maintainer, "_step", lambda *_: False)
    for _ in range(2):
        machine_of(node).table.records.tree.convert_some()
    nodes.ask(node, Delete(KEYS[0]))
    checkpoint(nodes, node)
    abandoned = stored_nodes(node)[1]
    assert restart(nodes, node)
    nodes.tick(30)
    assert abandoned not in stored_nodes(node)
    assert not restart(nodes, node)
    assert b"v" == value(nodes, node)


def test_verification_follows_the_start_and_shows_its_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica serves meanwhile, and the time that is left follows from the rate so far."""
    nodes = filled()
    node = nodes[1]
    with monkeypatch.context() as patch:
        held: list[tuple[StateVerification, object]] = []
        patch.setattr(StateVerification, "resume", lambda *call, **_: held.append(call))
        assert not restart(nodes, node)
        assert b"v" == value(nodes, node)
        nodes.until(lambda: bool(held), "the verification")
    held[0][0].resume(held[0][1])  # That of the catalog.
    with monkeypatch.context() as patch:
        patch.setattr(StateVerification, "resume", lambda *call, **_: held.append(call))
        nodes.tick(310)
        for _ in range(30):
            node.replica().state.verification.progress.record_count += 5
            nodes.tick(10)
    assert ["it is verifying the state of 1 replica in the background: 50 % done, about 31 s left"] == notices(node)
    held[1][0].resume(held[1][1])
    nodes.run()
    assert ([], SHARD) == (notices(node), node.observer.of("state_verified")[-1]["shard"])


def damage_record(node: InProcessNode) -> None:
    """Flips a bit in the value of `KEYS[5]` wherever the node's file has it."""
    path = node.replica().state.files.data_path
    content, at = node.disk.content(path), 0
    while (at := content.find(DEFAULT_PREFIX + KEYS[5], at) + 1) > 0:
        node.disk.flip_bit(path, content.index(KEYS[5], at + len(DEFAULT_PREFIX)), 0)


@pytest.mark.slow
@pytest.mark.parametrize("finder", ["client", "verification"])
def test_damage_in_an_unverified_state_is_repaired(finder: str) -> None:
    """A client that reads the key first gets the right value. The replica fetches that record, and keeps its state."""
    nodes = filled(3)
    node = next(each for each in nodes if not each.leads())
    damage_record(node)
    assert not restart(nodes, node)
    if finder == "client":
        nodes.until(nodes.caught_up, "the replica to catch up")
        assert "damage_found" not in node.observer.names()
        asked = nodes.get(node, KEYS[5])
        nodes.until(lambda: bool(asked.replies), "the read")
        assert KEYS[5] == asked.result.entry.value
    nodes.until(lambda: "record_repaired" in node.observer.names(), "the repair")
    assert not {"state_verifying", "state_lost"} & set(node.observer.names())
    assert KEYS[5] == nodes.get(node, KEYS[5]).result.entry.value


@pytest.mark.slow
@pytest.mark.interpreted
def test_broken_build_never_finds_the_damage() -> None:
    """The test above fails without the verification after a start."""
    with broken("start_without_verification"), pytest.raises(AssertionError, match="the repair"):
        test_damage_in_an_unverified_state_is_repaired("verification")


def test_damaged_page_in_an_unverified_state_costs_one_snapshot() -> None:
    """The replica verifies everything once it has found damage that it cannot repair, instead of restarting for ever."""
    nodes = filled(3)
    node = next(each for each in nodes if not each.leads())
    state = node.replica().state
    with closing(node.disk.open(state.files.data_path)) as file:
        leaves = extents_of(file, state.database.retained.root)[1:]
        extent = next(each for each in leaves if all(key.startswith(TABLE_DATA) for key in read_leaf(file, each)))
    node.disk.flip_bit(state.files.data_path, extent[0] * PAGE_BYTES + 1, 3)
    assert not restart(nodes, node)
    nodes.until(lambda: "snapshot_installed" in node.observer.names(), "the repair")
    assert 1 == len(node.observer.of("state_verifying"))


@pytest.mark.slow
@pytest.mark.interpreted
def test_broken_build_opens_the_damaged_state_again_and_again() -> None:
    """The test above fails without the verification after damage."""
    with broken("damaged_state_opened_again"), pytest.raises(AssertionError, match="the repair"):
        test_damaged_page_in_an_unverified_state_costs_one_snapshot()


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_failed_commit_causes_a_full_verification_unless_the_disk_is_full(is_disk_full: bool) -> None:
    """A full disk explains the failure, and recovering from it should not take as long as the data is large."""
    nodes = filled()
    node = nodes[1]
    node.observer.events.clear()
    with pytest.MonkeyPatch.context() as patch:
        if is_disk_full:
            patch.setattr(node, "disk_free", 0)
        node.engine.lifecycle.on_error(node.replica(), StateLost("the commit has failed"))
    assert b"v" == value(nodes, node)
    assert is_disk_full != ("state_verifying" in node.observer.names())


@pytest.mark.interpreted
def test_replay_that_fails_again_on_a_full_disk_causes_a_full_verification(monkeypatch: pytest.MonkeyPatch) -> None:
    """LMDB reports a damaged page like a failed commit. The replica never runs long enough to find it in the background."""
    nodes = filled()
    node = nodes[1]
    nodes.ask(node, Delete(KEYS[5]))

    def fail(*_: object) -> None:
        raise StateLost("LMDB get failed: MDB_CORRUPTED")

    monkeypatch.setattr(StateMachine, "apply", fail)
    node.disk_free = 0
    restart(nodes, node)
    nodes.until(lambda: "state_verifying" in node.observer.names(), "the verification", ticks=1000)


def test_conversion_that_ends_during_a_checkpoint_gets_another(monkeypatch: pytest.MonkeyPatch) -> None:
    """The running one has no tree. An idle replica would otherwise read all its keys at the next start."""
    nodes = unconverted()
    node, maintainer = nodes[1], nodes[1].engine.storage.index_maintainer
    with monkeypatch.context() as patch:
        patch.setattr(maintainer, "_step", lambda *_: False)
        node.engine.storage.checkpointer.begin(node.replica())
        maintainer._store_tree_nodes(node.replica(), machine_of(node))
    nodes.tick(30)
    assert not restart(nodes, node)


@pytest.mark.slow
@pytest.mark.interpreted
def test_status_says_that_an_expiry_index_waits_for_disk_space() -> None:
    """The notice goes away once there is room."""
    with expiry_indexes_in_memory():
        nodes = unconverted()
        node, free = nodes[1], nodes[1].disk_free
        for number in range(2 * BUFFERED_MAX // len(KEYS)):
            nodes.ask(node, PutMany([b"%d" % number + key for key in KEYS], KEYS, 3_600_000), shard=SHARD)
    node.disk_free = node.settings.storage.disk_free_bytes_min * 33 // 32
    nodes.tick(30)
    assert "it is waiting for disk space to build the expiry index of 1 replica: 0 % done" in notices(node)
    node.disk_free = free
    nodes.until(lambda: not notices(node), "the conversion")
