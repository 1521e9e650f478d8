"""A follower that nobody reads from applies its entries in batches, and any other applies them at once."""

from collections.abc import Callable
from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftcache.catalog.shard_change import Split
from raftcache.model.ids import CATALOG_SHARD
from raftcache.raft.log import DEFERRED_BYTES_MAX, DEFERRED_ENTRIES_MAX
from raftcache.shard.request import Consistency
from raftcache.shard.watch.watcher import WatchFilter
from raftcache.statemachine.codec import encode_batch
from raftcache.statemachine.operations import GetResult, ObserveLock, WriteResult
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode
from tests.simulation.zoo import broken

READERS: dict[str, Callable[[InProcessNode], object]] = {
    "read": lambda node: node.nodes.get(node, b"k"),
    "stale read": lambda node: node.nodes.get(node, b"k", consistency=Consistency.STALE),
    "lock waiter": lambda node: node.nodes.ask(node, ObserveLock(b"lock", wait_ms=1000)),
    "watcher": lambda node: node.engine.core.watches.open(WatchFilter(b"", None), Mock()),
}


@pytest.fixture
def follower() -> InProcessNode:
    """A follower of node 1 that has deferred entries."""
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1])
    nodes.tick(2)
    assert lags(nodes[2], 5)[-1] > 0
    return nodes[2]


def lag(node: InProcessNode) -> int:
    return node.replica().raft.commit - node.replica().raft.applied


def lags(follower: InProcessNode, writes: int, value_bytes: int = 0) -> list[int]:
    """Writes one entry at a time, and returns the follower's committed and unapplied entries after each."""
    found = []
    for number in range(writes):
        follower.nodes[1].replica().set_push_commits(False)  # As under load, only entries carry the commit index.
        assert isinstance(follower.nodes.put(follower.nodes[1], b"k", bytes(value_bytes + number)).result, WriteResult)
        found.append(lag(follower))
    return found


def test_batches_are_bounded_by_entries_and_bytes(follower: InProcessNode) -> None:
    """Small entries are applied 16 at a time, and large ones singly."""
    assert sorted([*range(DEFERRED_ENTRIES_MAX)] * 2) == sorted(lags(follower, 2 * DEFERRED_ENTRIES_MAX))
    assert [0, 0, 0] == lags(follower, 3, DEFERRED_BYTES_MAX)


@pytest.mark.parametrize("with_entry", [False, True])
def test_no_entry_waits_beyond_a_tick(follower: InProcessNode, with_entry: bool) -> None:
    """A tick applies the batch without a heartbeat, also if another entry arrives in the same turn."""
    nodes = follower.nodes
    if with_entry:
        nodes.put(nodes[1], b"k", run=False)
        nodes[1].engine.turn()
        nodes.deliver_mail()
    follower.engine.tick()
    follower.engine.turn()
    assert 0 == lag(follower)


@pytest.mark.parametrize(("reader", "value_bytes"), [("read", 4), ("stale read", 3)])
def test_first_read_sees_the_deferred_entries(follower: InProcessNode, reader: str, value_bytes: int) -> None:
    """A read needs no tick, and a stale one lacks only the entry whose commit the follower has not heard of."""
    result = READERS[reader](follower).result  # type: ignore[attr-defined]
    assert isinstance(result, GetResult)
    assert result.entry is not None
    assert (bytes(value_bytes), 0) == (result.entry.value, follower.engine.pending.read_counts.redirected)


@pytest.mark.slow
@pytest.mark.parametrize("reader", READERS)
def test_follower_with_a_reader_defers_nothing(follower: InProcessNode, reader: str) -> None:
    """Entries are applied at once for as long as a wait for a lock may last."""
    READERS[reader](follower)
    follower.nodes.tick(9)
    assert [0] * 5 == lags(follower, 5)


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("reader", READERS)
def test_build_that_ignores_readers_is_caught(follower: InProcessNode, reader: str) -> None:
    """The previous test fails for a follower that defers entries whoever waits."""
    with broken("readers_wait_for_a_batch"), pytest.raises(AssertionError):
        test_follower_with_a_reader_defers_nothing(follower, reader)


def test_changing_shard_defers_nothing(follower: InProcessNode) -> None:
    """While the metadata lists a split or a membership change, entries are applied at once."""
    registry = follower.engine.registry
    changing = replace(registry.metadata.shards[SHARD], change=Mock(Split))
    registry.metadata = replace(registry.metadata, shards={**registry.metadata.shards, SHARD: changing})
    assert [0] * 5 == lags(follower, 5)


def test_follower_with_deferred_entries_takes_over_without_a_tick(follower: InProcessNode) -> None:
    """A new leader applies what it has deferred, and serves a write at once."""
    nodes = follower.nodes
    nodes[1].engine.core.leader_transfers.transfer(nodes[1].replica(), follower.replica().replica_id)
    nodes.run()
    assert follower.leads()
    assert isinstance(nodes.put(follower, b"k").result, WriteResult)


def test_commit_without_a_new_entry_is_applied_at_once(follower: InProcessNode) -> None:
    """The writes have ended, so there is nothing to wait for."""
    leader = follower.nodes[1]
    leader.replica().set_push_commits(True)
    assert follower.nodes.put(leader, b"k").reply.index == follower.replica().raft.applied


def test_catalog_defers_nothing(follower: InProcessNode) -> None:
    """Every node reads the cluster metadata from its replica, without a request."""
    nodes = follower.nodes
    leader, raft = nodes.make_leader(nodes[1], CATALOG_SHARD), follower.replica(CATALOG_SHARD).raft
    nodes.tick(25)
    catalog = leader.replica(CATALOG_SHARD)
    for _ in range(5):
        catalog.set_push_commits(False)
        catalog.raft.propose(encode_batch([], proposed_ms=0))
        leader.engine.ready_queue.add(catalog)
        nodes.run()
        assert raft.last_index - 1 == raft.commit == raft.applied
