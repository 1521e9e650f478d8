"""The log is kept for an absent voter while that is cheaper than a snapshot, and while there is room."""

import pytest

from raftcache.errors import StorageFull
from raftcache.model.ids import CATALOG_SHARD, Index, NodeId, ShardId
from raftcache.raft.messages import AppendEntries, AppendEntriesReply, Message
from raftcache.statemachine.operations import WriteResult
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, Network

VALUE_BYTES = 2_000
KEYS = 100
RESERVE_BYTES = 1 << 20


def write(nodes: InProcessCluster, count: int, *, keys: int = 3) -> None:
    leader = nodes.lead()
    for number in range(count):
        assert isinstance(nodes.put(leader, b"%d" % (number % keys), bytes(VALUE_BYTES)).result, WriteResult)
        nodes.tick()


def with_absent_voter(**settings: int) -> tuple[InProcessCluster, Index]:
    """Returns a cluster that node 1 leads, with a shard of `KEYS` values, and where the log of the dead node 3 ends."""
    sizes = {"log_bytes_per_checkpoint": 8_000, "trailing_log_bytes": 2_000, "disk_free_bytes_min": RESERVE_BYTES}
    nodes = InProcessCluster(3, segment_bytes=16 << 10, **sizes | settings)
    nodes.make_leader(nodes[1])
    write(nodes, KEYS, keys=KEYS)
    last_index = nodes[3].replica().log.last_index()
    nodes.away(nodes[3])
    return nodes, last_index


def snapshots_to_catch_up(nodes: InProcessCluster) -> int:
    nodes[3].start()
    nodes.until(nodes.caught_up, "the absent voter")
    return [fields["shard"] for fields in nodes[3].observer.of("snapshot_installed")].count(SHARD)


def log_bytes(node: InProcessNode) -> int:
    return node.replica().log.data_bytes


def test_short_absence_needs_no_snapshot_and_the_log_shrinks_afterwards() -> None:
    """The voter misses ten checkpoints, and all replicas release those entries once it has them."""
    nodes, _ = with_absent_voter()
    write(nodes, KEYS // 2)
    assert min(log_bytes(nodes[1]), log_bytes(nodes[2])) > KEYS // 2 * VALUE_BYTES
    assert 0 == snapshots_to_catch_up(nodes)
    nodes.tick(12)
    assert max(map(log_bytes, nodes)) < 10 * VALUE_BYTES


def test_log_shrinks_although_the_voter_was_polled_while_it_caught_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """The voter reports an entry that it has not acknowledged yet, and no later write causes a checkpoint."""
    nodes, last_index = with_absent_voter()
    write(nodes, KEYS // 2)
    send = Network.send

    def stall(network: Network, node: NodeId, shard: ShardId, message: Message) -> None:
        if isinstance(message, AppendEntries):
            message.entries = [each for each in message.entries if each.index <= last_index + 1]
        if not (isinstance(message, AppendEntriesReply) and not message.rejected):
            send(network, node, shard, message)

    with monkeypatch.context() as patch:
        patch.setattr(Network, "send", stall)
        nodes[3].start()
        nodes.tick(24)
    assert last_index + 1 == nodes[3].replica().log.last_index()
    nodes.until(nodes.caught_up, "the absent voter")
    nodes.tick(12)
    assert max(map(log_bytes, nodes)) < 10 * VALUE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_follower_that_becomes_the_leader_has_kept_the_log(restarts: bool) -> None:
    """That holds even if it was restarted meanwhile, and has never heard from the absent voter."""
    nodes, _ = with_absent_voter()
    write(nodes, KEYS // 4)
    if restarts:
        nodes[2].crash()
        nodes[2].start()
    write(nodes, KEYS // 4)
    nodes[1].crash()
    nodes[3].start()
    nodes.until(lambda: nodes[2].leads() and nodes.caught_up(), "the new leader")
    assert [] == nodes[3].observer.of("snapshot_installed")


@pytest.mark.slow
def test_log_that_outgrows_the_shard_is_given_up_for_good() -> None:
    """A snapshot is cheaper then, so later entries are not kept either."""
    nodes, _ = with_absent_voter()
    write(nodes, nodes[1].replica().space.state_bytes // VALUE_BYTES + 5)
    for _ in range(4):
        write(nodes, 10)
        assert max(log_bytes(nodes[1]), log_bytes(nodes[2])) < 10 * VALUE_BYTES
    assert 1 == snapshots_to_catch_up(nodes)


@pytest.mark.parametrize("shortage", ["disk", pytest.param("memory", marks=pytest.mark.slow)])
def test_log_is_released_at_the_next_tick_when_room_runs_short(shortage: str) -> None:
    """That happens without a further checkpoint, and while the disk still has twice its reserve."""
    nodes, last_index = with_absent_voter()
    write(nodes, KEYS // 2)
    assert nodes[2].replica().log.start_index <= last_index
    if shortage == "disk":
        nodes[2].disk_free = 2 * RESERVE_BYTES + nodes[2].engine.log.wal.log_bytes - 1
    else:
        nodes[2].memory_free = 1_000
    nodes.tick(2)
    assert log_bytes(nodes[2]) < 10 * VALUE_BYTES
    assert nodes[1].replica().log.start_index <= last_index


def test_log_is_released_when_a_snapshot_does_not_fit() -> None:
    """The snapshot may be one of another shard, which then gets the space."""
    nodes, last_index = with_absent_voter()
    write(nodes, KEYS // 4)
    assert nodes[2].replica().log.start_index <= last_index
    nodes[2].engine.storage.snapshots._note_failure(CATALOG_SHARD, "receive", StorageFull("the snapshot does not fit"))
    nodes.tick(2)
    assert nodes[2].replica().log.start_index > last_index


@pytest.mark.slow
def test_disk_that_fills_while_the_log_is_kept_rejects_no_write() -> None:
    """The writes would take all free space long before they add up to the shard's size."""
    nodes, _ = with_absent_voter(disk_free_bytes_min=32 << 10)
    for node in (nodes[1], nodes[2]):

        def used(node: InProcessNode = node) -> int:
            return sum(map(node.disk.size_of, node.disk.paths()))

        capacity = used() + KEYS * VALUE_BYTES * 3 // 4
        node.measure_disk_free = lambda capacity=capacity, used=used: capacity - used()  # type: ignore[misc]
    write(nodes, KEYS)
    assert [] == nodes[1].observer.of("disk_low") + nodes[2].observer.of("disk_low")
    assert 1 == snapshots_to_catch_up(nodes)


@pytest.mark.slow
def test_log_is_kept_up_to_eight_times_its_limit() -> None:
    """Beyond that it is given up, although it is still smaller than the shard."""
    nodes, last_index = with_absent_voter(log_bytes_max=20 << 10)
    write(nodes, 20)
    assert nodes[1].replica().log.start_index <= last_index
    write(nodes, 60)
    assert nodes[1].replica().log.start_index > last_index
