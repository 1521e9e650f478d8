"""What a replica and its node do while the checkpoint is being verified after a start, and afterwards."""

import errno
from functools import partial

import pytest

from raftcache.errors import RaftCacheError
from raftcache.model.ids import ShardId
from raftcache.shard.env import Env
from raftcache.shard.request import Consistency
from raftcache.statemachine.operations import GetResult, WriteResult
from raftcache.storage.state.tasks import OnDone
from raftcache.storage.state.verification import StateVerification
from tests.framework.fakes.state import PAGE_BYTES, EngineProfile, simulated_state_store
from tests.framework.nodes import cluster
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode
from tests.framework.nodes.replica_state import KEY, checkpoint, value


class HeldVerifications:
    """Makes the checkpoints of nodes that start from now on need a background verification, which waits for `release`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.waiting: list[tuple[StateVerification, OnDone, int]] = []
        self._begin = StateVerification.begin
        profile = EngineProfile(verifies_quickly=False)
        monkeypatch.setattr(cluster, "simulated_state_store", partial(simulated_state_store, profile=profile))
        monkeypatch.setattr(StateVerification, "begin", lambda *arguments: self.waiting.append(arguments))

    def release(self, nodes: InProcessCluster) -> None:
        """Runs the waiting verifications, and those that were queued behind them."""
        while self.waiting:
            verification, on_done, cache_bytes = self.waiting.pop(0)
            if verification._database.is_open:
                on_done(None)  # A snapshot has overtaken it.
            else:
                self._begin(verification, on_done, cache_bytes)
            nodes.run()


def restarted_follower(
    monkeypatch: pytest.MonkeyPatch, *, damaged: bool = False
) -> tuple[InProcessCluster, InProcessNode, InProcessNode, HeldVerifications]:
    """Returns three nodes, their leader, a follower that has crashed and is verifying its checkpoint, and that check."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    follower = next(node for node in nodes if node is not leader)
    nodes.put(leader, KEY, b"old")
    nodes.tick(2)
    checkpoint(nodes, follower)
    path = follower.replica().state.files.data_path
    follower.crash()
    if damaged:
        for offset in range(PAGE_BYTES, follower.disk.open(path).size(), PAGE_BYTES):
            follower.disk.flip_bit(path, offset, 0)
    held = HeldVerifications(monkeypatch)
    follower.start()
    assert follower.replica().is_verifying
    return nodes, leader, follower, held


@pytest.mark.slow
def test_verifying_replica_acknowledges_and_forwards(monkeypatch: pytest.MonkeyPatch) -> None:
    """With the third node dead, writes commit through a verifying replica, which applies and serves nothing itself."""
    nodes, leader, follower, held = restarted_follower(monkeypatch)
    next(node for node in nodes if node not in (leader, follower)).crash()
    nodes.tick(30)
    assert isinstance(nodes.put(follower, KEY, b"new").result, WriteResult)
    for consistency in Consistency:
        asked = nodes.get(follower, KEY, consistency=consistency)
        nodes.tick(3)
        assert isinstance(asked.result, GetResult)
        assert asked.result.entry is not None
        assert b"new" == asked.result.entry.value
    assert follower.replica().machine is None
    assert SHARD in follower.engine.lifecycle.catching_up()
    held.release(nodes)
    nodes.until(nodes.caught_up, "the replica to replay its log")
    assert "state_verified" in follower.observer.names()
    assert not {"snapshot_installed", "state_lost"} & set(follower.observer.names())


def test_verifying_replica_votes_and_never_campaigns(monkeypatch: pytest.MonkeyPatch) -> None:
    """When the leader dies, the vote of a verifying replica elects the third one."""
    nodes, leader, follower, _ = restarted_follower(monkeypatch)
    nodes.tick(5)
    leader.crash()
    assert nodes.lead() is not follower
    assert 0 == follower.replica().election.campaigns
    assert b"old" == value(nodes, follower)


def test_damaged_checkpoint_is_replaced_after_its_verification(monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint that fails is never opened, and its file stays until a snapshot has taken its place.

    This checks the guarantee that corrupted data is never returned.
    """
    nodes, _, follower, held = restarted_follower(monkeypatch, damaged=True)
    path = follower.replica().state.files.data_path
    nodes.hold_snapshots = True
    held.release(nodes)
    nodes.until(lambda: bool(nodes.held_snapshots), "a snapshot to be on its way")
    assert [path] == [event["file"] for event in follower.observer.of("damage_found")]
    assert follower.replica().machine is None
    assert follower.disk.exists(path)
    nodes.held_snapshots.pop()()
    nodes.until(nodes.caught_up, "the snapshot to be installed")
    assert not follower.disk.exists(path)


def test_snapshot_that_overtakes_a_verification_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the leader has to send a snapshot during the verification, its late verdict does not restart the replica."""
    nodes, leader, follower, held = restarted_follower(monkeypatch)
    nodes.isolate(follower)
    nodes.tick(25)
    nodes.put(leader, KEY, b"new")
    checkpoint(nodes, leader)
    nodes.tick(3)
    nodes.heal()
    nodes.until(lambda: "snapshot_installed" in follower.observer.names(), "the snapshot")
    replica = follower.replica()
    held.release(nodes)
    assert follower.replica() is replica
    assert nodes.caught_up()


@pytest.mark.slow
def test_verification_that_cannot_run_is_no_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    """A verifier that fails for lack of memory is started again, and the state is used in the end."""
    nodes, _, follower, held = restarted_follower(monkeypatch)
    follower.disk.inject("open", errno.ENOMEM, path_part=follower.replica().state.files.data_path)
    held.release(nodes)
    assert "state_verification_failed" in follower.observer.names()
    nodes.until(lambda: bool(held.waiting), "the next attempt")
    held.release(nodes)
    nodes.until(nodes.caught_up, "the replica to replay its log")
    assert not {"snapshot_installed", "damage_found"} & set(follower.observer.names())


def test_shards_are_verified_one_after_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node with few cores runs one verification at a time, and its only replicas serve once they have passed."""
    nodes = InProcessCluster(1, shards=3)
    node = nodes.lead()
    nodes.lead(ShardId(2)), nodes.lead(ShardId(3))
    nodes.put(node, KEY, b"kept")
    node.crash()
    held = HeldVerifications(monkeypatch)
    node.start()
    nodes.tick(30)
    assert 1 == len(held.waiting)
    early = nodes.get(node, KEY)
    nodes.until(lambda: bool(early.replies), "the refusal")
    assert isinstance(early.result, RaftCacheError)
    held.release(nodes)
    assert b"kept" == value(nodes, node)


@pytest.mark.slow
@pytest.mark.parametrize(("free_mib", "workers"), [(100, 1), (300, 2), (4000, 4)])
def test_verifications_share_the_free_memory(monkeypatch: pytest.MonkeyPatch, free_mib: int, workers: int) -> None:
    """It limits how many run at once, and how much page cache they fill together."""
    node = InProcessCluster(1, shards=4).lead()
    node.crash()
    held, node.memory_free = HeldVerifications(monkeypatch), free_mib << 20
    monkeypatch.setattr(cluster, "Env", partial(Env, cores=16))
    node.start()
    assert workers == len(held.waiting)
    assert 0 < sum(cache_bytes for *_, cache_bytes in held.waiting) <= node.memory_free // 4
