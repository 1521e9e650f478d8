"""A receiver without room for two states gives up its own, but only if nothing depends on it."""

import errno
from contextlib import closing, suppress
from itertools import count

import pytest

from raftcache.errors import StorageFull, Unavailable
from raftcache.model.ids import Index, ShardId
from raftcache.raft.messages import InstallSnapshot, SnapshotMeta
from raftcache.shard.state.snapshots import IncomingSnapshot
from raftcache.statemachine.operations import Delete
from raftcache.storage.state.commit_stream import SnapshotReader
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, administer, change
from tests.framework.nodes.replica_state import KEY, damage_checkpoint, restart_verifying, restart_without_state, value

STATE_BYTES = 30_000


def filled(voters: int = 3, *, shards: int = 1, reserve_bytes: int = 0) -> InProcessCluster:
    """Returns a cluster that node 1 leads, in which each shard has a checkpoint of about `STATE_BYTES` everywhere."""
    nodes = InProcessCluster(voters, init=False, disk_free_bytes_min=reserve_bytes)
    nodes.init(shards, replicas=voters)
    for shard in range(shards + 1):
        nodes.make_leader(nodes[1], ShardId(shard))
    for number in range(10 * shards):
        nodes.put(nodes[1], b"key %d" % number, bytes(STATE_BYTES // 10))
    compact(nodes, *nodes)
    return nodes


def compact(nodes: InProcessCluster, *chosen: InProcessNode) -> None:
    nodes.tick(2)
    for node in chosen:
        for replica in node.engine.replicas.values():
            node.engine.storage.checkpointer.begin(replica)
            nodes.run()
    nodes.tick()


def limit_disk(node: InProcessNode, free_bytes: int = STATE_BYTES // 2) -> None:
    """Makes the node measure `free_bytes` now, and more or less as the files of its replicas change."""

    def used() -> int:
        return sum(node.disk.size_of(path) for path in node.disk.paths() if "/replicas/" in path)

    capacity = used() + free_bytes
    node.measure_disk_free = lambda: capacity - used()


def outdate(nodes: InProcessCluster, node: InProcessNode) -> None:
    """Crashes the node, and makes the leader compact entries that it lacks. Its disk has no room for a snapshot."""
    nodes.away(node)
    for key in (KEY, *[b"%d" % number for number in range(12)]):
        nodes.put(nodes[1], key, b"new")
    compact(nodes, nodes[1])
    limit_disk(node)


def discards(node: InProcessNode) -> int:
    return len(node.observer.of("state_discarded"))


@pytest.mark.slow
@pytest.mark.parametrize(("free_bytes", "expected"), [(STATE_BYTES // 2, 1), (3 * STATE_BYTES, 0)])
def test_outdated_state_is_discarded_only_for_lack_of_room(free_bytes: int, expected: int) -> None:
    """The follower catches up either way, and reports no damage."""
    nodes = filled()
    outdate(nodes, nodes[3])
    limit_disk(nodes[3], free_bytes)
    nodes[3].start()
    nodes.until(nodes.caught_up, "the snapshot")
    assert (expected, []) == (discards(nodes[3]), nodes[3].observer.of("damage_found"))


@pytest.mark.slow
def test_state_stays_if_the_snapshot_would_not_fit_in_its_place() -> None:
    """The node says how much space it lacks."""
    nodes = filled()
    outdate(nodes, nodes[3])
    nodes.put(nodes[1], b"large", bytes(3 * STATE_BYTES))
    compact(nodes, nodes[1])
    nodes[3].start()
    nodes.tick(40)
    assert nodes[3].replica().machine is not None
    assert "needs 1 MiB more" in nodes[3].engine.storage.snapshots.failures()[SHARD]


def test_outdated_follower_restores_the_quorum_while_the_third_node_is_down() -> None:
    """The dead node's disk has all that the follower gives up."""
    nodes = filled()
    outdate(nodes, nodes[3])
    nodes[2].crash()
    nodes[3].start()
    nodes.until(nodes.caught_up, "the snapshot")
    assert (1, b"new") == (discards(nodes[3]), value(nodes, nodes[3]))


@pytest.mark.slow
@pytest.mark.parametrize("deleted", [False, True])
def test_next_leader_takes_over_from_a_sender_that_dies(deleted: bool) -> None:
    """The follower votes, but acknowledges nothing without a state, even after a restart."""
    nodes = filled()
    outdate(nodes, nodes[3])
    nodes[3].start()
    nodes.until(lambda: bool(discards(nodes[3])) if deleted else nodes[3].replica().has_lost_state, "the discard")
    nodes.hold_snapshots = True
    nodes[1].crash()
    nodes[3].crash()
    nodes[3].start()
    nodes.until(nodes[2].leads, "an election")
    nodes.tick(15)
    assert not nodes[2].replica().raft.committed_in_own_term()
    nodes.hold_snapshots = False
    for start in nodes.held_snapshots:
        start()
    nodes.until(nodes.caught_up, "the snapshot")
    assert b"new" == value(nodes, nodes[3])


@pytest.mark.slow
def test_sender_that_turns_out_to_be_damaged_is_replaced() -> None:
    """The third voter's state repairs both."""
    nodes = filled()
    outdate(nodes, nodes[3])
    nodes[3].start()
    nodes.until(lambda: bool(discards(nodes[3])), "the discard")
    damage_checkpoint(nodes[1])
    nodes.until(nodes.caught_up, "both snapshots")
    assert nodes[1].observer.of("snapshot_installed")
    assert b"new" == value(nodes, nodes[3])


@pytest.mark.slow
def test_two_of_five_voters_discard_at_once_and_two_others_die() -> None:
    """The one remaining state has every write."""
    nodes = filled(5)
    nodes[4].crash()
    outdate(nodes, nodes[5])
    limit_disk(nodes[4])
    nodes[4].start()
    nodes[5].start()
    nodes.until(lambda: nodes[4].replica().has_lost_state and nodes[5].replica().has_lost_state, "both discards")
    nodes[1].crash()
    nodes[2].crash()
    nodes.until(nodes.caught_up, "both snapshots")
    assert b"new" == value(nodes, nodes[4])


@pytest.mark.slow
def test_leader_learns_the_commit_index_from_a_follower_without_a_state() -> None:
    """Otherwise it could take no checkpoint that is recent enough for the follower, whose acknowledgement it needs."""
    nodes = filled()
    nodes.put(nodes[1], KEY, b"old")
    compact(nodes, nodes[3])
    outdate(nodes, nodes[3])
    nodes[2].crash()
    for path in nodes[2].disk.paths():
        if "commit" in path:
            nodes[2].disk.unlink(path)
    nodes[3].start()
    nodes.until(lambda: bool(discards(nodes[3])), "the discard")
    nodes[1].crash()
    nodes[2].start()
    assert nodes[2].replica().raft.commit < nodes[3].replica().log.start_index
    assert b"new" == value(nodes, nodes.lead())


@pytest.mark.slow
def test_damaged_state_stays_until_two_other_voters_have_a_state() -> None:
    """The sender alone is not enough, because it may turn out to be damaged too."""
    nodes = filled()
    nodes[2].crash()
    limit_disk(nodes[3])
    restart_without_state(nodes[3])
    nodes.put(nodes[1], KEY, b"new")
    nodes.tick(40)
    assert (0, b"new") == (discards(nodes[3]), value(nodes, nodes[1]))
    nodes[2].start()
    nodes.until(nodes.caught_up, "the snapshot")
    assert 1 == discards(nodes[3])


@pytest.mark.slow
def test_outdated_state_stays_while_the_log_of_a_damaged_voter_continues_it() -> None:
    """Together the two are the only copy besides the leader's. It goes once the damaged voter is repaired."""
    nodes = filled()
    outdate(nodes, nodes[3])
    limit_disk(nodes[2], -10 * STATE_BYTES)
    restart_without_state(nodes[2])
    nodes[3].start()
    nodes.tick(40)
    assert nodes[3].replica().machine is not None
    limit_disk(nodes[2])
    nodes.until(nodes.caught_up, "both snapshots")
    assert (1, 1) == (discards(nodes[2]), discards(nodes[3]))


@pytest.mark.slow
def test_log_of_a_replica_without_a_state_makes_room_for_the_snapshot() -> None:
    """It has grown meanwhile. Its entries stay until two other voters have them in their checkpoints."""
    nodes = filled()
    node = nodes[3]
    restart_without_state(node)
    node.measure_disk_free = lambda: (
        5 * STATE_BYTES - node.replica().log.data_bytes - node.replica().state.files.file_bytes()
    )
    nodes.hold_snapshots = True
    for _ in range(35):
        nodes.put(nodes[1], KEY, bytes(STATE_BYTES // 10))
    compact(nodes, nodes[1])
    nodes.hold_snapshots = False
    for start in nodes.held_snapshots:
        start()
    start_index = node.replica().log.start_index
    nodes.tick(100)
    assert (True, 1, start_index) == (node.replica().has_lost_state, discards(node), node.replica().log.start_index)
    compact(nodes, nodes[2])
    nodes.until(nodes.caught_up, "the snapshot")
    assert bytes(STATE_BYTES // 10) == value(nodes, node)


RESERVE_BYTES = 2 * STATE_BYTES


def waiting_beside_a_dead_voter(*, spare_bytes: int, shards: int = 1) -> InProcessCluster:
    """Returns a cluster in which node 2 is down, and node 3 has no state of `SHARD`. It gets no snapshot yet, but has
    `spare_bytes` beyond one and its reserve. It could never drop what it logs from now on.
    """
    nodes = filled(shards=shards, reserve_bytes=RESERVE_BYTES)
    node, nodes.hold_snapshots = nodes[3], True
    restart_without_state(node)
    node.engine.lifecycle.discard_state(node.replica(), outdated=False)
    nodes.tick(20)
    nodes.away(nodes[2])
    limit_disk(node, nodes[1].replica().space.state_bytes + RESERVE_BYTES + spare_bytes)
    measure, logged = node.measure_disk_free, node.replica().log.data_bytes
    node.measure_disk_free = lambda: measure() + logged - node.replica().log.data_bytes
    nodes.tick(20)
    return nodes


@pytest.mark.slow
@pytest.mark.parametrize("after", ["nothing", "a restart", "a broken transfer"])
def test_writes_do_not_take_the_room_of_a_snapshot_that_the_majority_needs(after: str) -> None:
    """Deletes may use a part of the reserve, but must stop before the snapshot no longer fits."""
    nodes = waiting_beside_a_dead_voter(spare_bytes=STATE_BYTES // 2)
    node = nodes[3]
    if after == "a restart":
        measure, free = node.measure_disk_free, node.measure_disk_free()
        node.crash()
        node.measure_disk_free = lambda: free
        node.start()
        node.measure_disk_free = measure
        nodes.tick(5)
    elif after == "a broken transfer":
        receive_unfinished(nodes).abort()
    for _ in range(30):
        write = nodes.put(nodes[1], KEY, bytes(STATE_BYTES // 10))
        nodes.tick(2)
    assert isinstance(write.result, StorageFull)
    results = []
    for number in range(350):
        results.append(nodes.ask(nodes[1], Delete(b"%0200d" % number)).result)
        nodes.tick(int(number % 2 == 0))
    assert [False, True] == [isinstance(each, StorageFull) for each in (results[0], results[-1])]
    nodes.hold_snapshots = False
    for start in nodes.held_snapshots:
        start()
    nodes.until(lambda: node.replica().machine is not None, "the snapshot")


def receive_unfinished(nodes: InProcessCluster) -> IncomingSnapshot:
    """Lets node 3 receive all chunks of a snapshot, and returns the transfer before its end."""
    raft = nodes[3].replica().raft
    with closing(nodes[1].replica().state.state_copies.open_snapshot()) as reader:
        message = InstallSnapshot(raft.id, raft.leader, raft.term, reader.meta)
        incoming = nodes[3].engine.storage.snapshots.receive(nodes[1].node, SHARD, message, size=reader.size)
        while chunk := reader.chunk():
            incoming.add(chunk)
    return incoming


@pytest.mark.slow
def test_room_is_kept_only_for_the_missing_part_of_a_snapshot() -> None:
    """The chunks that have arrived are already missing from the free space."""
    nodes = waiting_beside_a_dead_voter(spare_bytes=STATE_BYTES // 2)
    receive_unfinished(nodes)
    nodes.tick(20)
    assert not isinstance(nodes.put(nodes[1], KEY, b"new").result, Exception)


@pytest.mark.slow
def test_snapshot_that_does_not_fit_stops_neither_deletes_nor_other_shards() -> None:
    """Only deletes can make the snapshot smaller."""
    nodes = waiting_beside_a_dead_voter(spare_bytes=100 * STATE_BYTES, shards=2)
    leader, other = nodes[1].replica(), nodes[1].replica(ShardId(2))
    for number in range(30):
        nodes.put(nodes[1], b"more %d" % number, bytes(STATE_BYTES // 10))
    compact(nodes, nodes[1])
    assert leader.space.state_bytes > RESERVE_BYTES
    nodes[3].measure_disk_free = lambda: RESERVE_BYTES + 1000
    nodes.tick(20)
    guard = nodes[1].engine.core.space_guard
    assert "no majority" in guard.growth_refusal(leader)
    assert ("", "") == (guard.delete_refusal(leader), guard.growth_refusal(other))


def offer(node: InProcessNode, shard: ShardId, *, ahead: int, size: int) -> object:
    """Offers the node a snapshot that ends `ahead` entries after its log, and returns the transfer."""
    raft = node.replica(shard).raft
    meta = SnapshotMeta(Index(raft.last_index + ahead), raft.term, raft.configuration)
    message = InstallSnapshot(raft.id, raft.leader, raft.term, meta)
    return node.engine.storage.snapshots.receive(node.nodes[1].node, shard, message, size=size)


@pytest.mark.slow
def test_lack_of_room_is_not_reported_once_the_transfer_has_begun() -> None:
    """The discard has ended it."""
    nodes = filled()
    outdate(nodes, nodes[3])
    nodes[3].start()
    nodes.until(lambda: bool(discards(nodes[3])), "the discard")
    offer(nodes[3], SHARD, ahead=1, size=STATE_BYTES)
    assert {} == nodes[3].engine.storage.snapshots.failures()


@pytest.mark.slow
@pytest.mark.parametrize("also", ["nothing", "is rebuilt", "compacts its log"])
def test_state_stays_if_the_follower_catches_up_while_it_asks(also: str) -> None:
    """It may have acknowledged the snapshot's last entry meanwhile."""
    nodes = filled()
    limit_disk(nodes[3])
    nodes.hold_calls = lambda call: True
    with pytest.raises(StorageFull):
        offer(nodes[3], SHARD, ahead=1, size=STATE_BYTES)
    assert 2 == len(nodes.held)
    if also == "is rebuilt":
        nodes[3].engine.lifecycle.rebuild(nodes[3].replica(), "a test")
        nodes.until(nodes.caught_up, "the rebuild")
    nodes.put(nodes[1], KEY)
    if also == "compacts its log":
        nodes.put(nodes[1], KEY)
        compact(nodes, nodes[3])
    for call in nodes.held:
        nodes.let_go(call)
    nodes.run()
    assert nodes[3].replica().machine is not None
    assert nodes[3].replica().state.database.is_open


@pytest.mark.slow
def test_snapshot_that_is_being_installed_is_not_discarded_for_a_later_one() -> None:
    """The responses about the later one arrive between the transfer and the installation."""
    nodes = filled()
    outdate(nodes, node := nodes[3])
    nodes.hold_snapshots = True
    node.start()
    nodes.until(lambda: bool(nodes.held_snapshots), "the offer")
    with pytest.raises(StorageFull):
        offer(node, SHARD, ahead=1_000, size=STATE_BYTES)
    limit_disk(node, 3 * STATE_BYTES)
    nodes.held_snapshots.pop()()
    while not node.replica().raft.log.restoring:
        assert node.scheduler.step()
    while nodes.mail:
        nodes.deliver_mail()
    nodes.tick(3)
    assert nodes.caught_up()


def test_state_stays_if_damage_may_have_removed_the_missing_entries() -> None:
    """Then their absence does not prove that the silent third voter has them."""
    nodes = filled()
    limit_disk(nodes[3])
    nodes[2].crash()
    raft = nodes[3].replica().raft
    raft.vote_floor = raft.term, Index(raft.last_index + 1)
    with pytest.raises(StorageFull):
        offer(nodes[3], SHARD, ahead=1, size=STATE_BYTES)
    nodes.run()
    assert nodes[3].replica().machine is not None


@pytest.mark.slow
def test_damaged_state_stays_if_its_log_cannot_continue_the_third_voters_state() -> None:
    """A state that is so far behind is no second copy."""
    nodes = filled()
    outdate(nodes, nodes[2])
    compact(nodes, nodes[3])
    limit_disk(nodes[2], -10 * STATE_BYTES)
    nodes[2].start()
    limit_disk(nodes[3])
    restart_without_state(nodes[3])
    nodes.tick(40)
    assert (0, True) == (discards(nodes[3]), SHARD in nodes[3].engine.storage.snapshots.failures())


def test_state_stays_if_the_log_of_a_voter_that_needs_a_snapshot_begins_right_after_it() -> None:
    """That voter's own database does not count, even if it is open."""
    nodes = filled()
    limit_disk(nodes[3])
    nodes.cut(nodes[1], nodes[3])
    nodes.put(nodes[1], KEY)
    nodes.heal()
    nodes[2].replica().raft.log.state_lost = True
    assert nodes[3].replica().raft.last_index == nodes[2].replica().log.start_index
    with pytest.raises(StorageFull):
        offer(nodes[3], SHARD, ahead=1, size=STATE_BYTES)
    nodes.run()
    assert nodes[3].replica().state.database.is_open


def test_voter_with_a_complete_log_acknowledges_entries_after_its_discard() -> None:
    """It is not outdated, so the shard still tolerates the loss of another node."""
    nodes = filled()
    limit_disk(nodes[3])
    nodes[3].replica().raft.log.state_lost = nodes.hold_snapshots = True
    with pytest.raises(StorageFull):
        offer(nodes[3], SHARD, ahead=0, size=STATE_BYTES)
    nodes.until(lambda: nodes[3].replica().machine is None, "the discard")
    nodes[2].crash()
    write = nodes.put(nodes[1], KEY)
    nodes.tick(3)
    assert write.result.succeeded


def leftovers(node: InProcessNode) -> list[str]:
    return [path for path in node.disk.paths() if "/snapshot-" in path]


@pytest.mark.parametrize(
    "free_bytes", [STATE_BYTES // 2, pytest.param(3 * STATE_BYTES, marks=pytest.mark.slow)], ids=["discarded", "kept"]
)
def test_receiver_whose_disk_fills_midway_frees_the_space_and_catches_up_later(free_bytes: int) -> None:
    """It reports the failure, and the sender releases its commit."""
    nodes = filled()
    outdate(nodes, node := nodes[3])
    limit_disk(node, free_bytes)
    node.start()
    node.disk.inject("pwrite", errno.ENOSPC, path_part="/snapshot-", skip=1)
    nodes.until(lambda: "/snapshot-" in node.engine.storage.snapshots.failures().get(SHARD, ""), "the full disk")
    assert [] == leftovers(node)
    nodes.until(nodes.caught_up, "the next snapshot")
    assert [] == nodes[1].replica().state.state_copies.streams
    assert (b"new", {}) == (value(nodes, node), node.engine.storage.snapshots.failures())


@pytest.mark.parametrize("chunks", [2, *(pytest.param(chunks, marks=pytest.mark.slow) for chunks in (0, 1, 3))])
def test_sender_survives_a_power_cut_after_every_chunk(chunks: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The receiver has discarded its state and the third node is down, so only the sender's own state can help."""
    nodes = filled()
    outdate(nodes, nodes[3])
    nodes[3].start()
    nodes.until(lambda: bool(discards(nodes[3])), "the discard")
    nodes.hold_snapshots = True
    nodes.until(lambda: bool(nodes.held_snapshots), "the next offer")
    sent, chunk = count(), SnapshotReader.chunk

    def chunk_under_load(reader: SnapshotReader) -> bytes:
        for _ in range(2):
            assert nodes.put(nodes[1], KEY, b"newest").result.succeeded
            nodes[1].engine.storage.flusher.flush(nodes[1].replica(), lambda: None)
            nodes.run()
        if next(sent) < chunks:
            return chunk(reader)
        nodes[1].crash()
        raise Unavailable("the connection is lost")

    with monkeypatch.context() as patch:
        patch.setattr(SnapshotReader, "chunk", chunk_under_load)
        nodes.held_snapshots.pop()()
    nodes.hold_snapshots = False
    nodes[2].crash()
    assert nodes[1].server is None
    nodes[1].start()
    assert b"newest" == value(nodes, nodes.lead())
    nodes.until(nodes.caught_up, "the snapshot")
    assert [] == leftovers(nodes[3])


@pytest.mark.slow
def test_two_transfers_do_not_count_on_the_same_space() -> None:
    """The second one waits, and keeps its state. A transfer ends if something else takes its space."""
    nodes = filled(shards=2)
    limit_disk(nodes[3], 3 * STATE_BYTES // 2)
    first = offer(nodes[3], SHARD, ahead=1, size=STATE_BYTES)
    with pytest.raises(StorageFull):
        offer(nodes[3], ShardId(2), ahead=1, size=STATE_BYTES)
    nodes.run()
    assert nodes[3].replica(ShardId(2)).machine is not None
    first.abort()
    second = offer(nodes[3], ShardId(2), ahead=1, size=STATE_BYTES)
    limit_disk(nodes[3], 0)
    with pytest.raises(StorageFull):
        second.add(b"\0")


@pytest.mark.slow
def test_several_outdated_shards_catch_up_on_one_disk() -> None:
    """None of their snapshots fits at first."""
    nodes = filled(shards=3)
    outdate(nodes, nodes[3])
    nodes[3].start()
    nodes.until(lambda: all(nodes.caught_up(ShardId(shard)) for shard in (1, 2, 3)), "all snapshots")
    assert discards(nodes[3])


class PowerCut(BaseException):
    """Ends the node at a disk operation. Nothing but the test catches it."""


@pytest.mark.slow
def test_learner_that_crashes_before_its_log_names_its_first_snapshot_gets_another() -> None:
    """It then has a database and an empty log, so its Raft core does not know that a state is lost."""
    nodes = filled()
    node = nodes.add()
    administer(nodes, nodes[1].administration.node_join(node.address))
    nodes.hold_snapshots = True
    change(nodes, nodes[1], "add", node)
    nodes.until(lambda: bool(nodes.held_snapshots), "the offer")

    def cut_power(operation: str, path: str) -> None:
        if "/log/" in path and node.observer.of("snapshot_installed"):
            raise PowerCut

    node.disk.before_step, nodes.hold_snapshots = cut_power, False
    nodes.held_snapshots.pop()()
    with pytest.raises(PowerCut):
        nodes.tick(30)
    node.disk.before_step = None
    limit_disk(node)
    restart_verifying(node)
    nodes.until(lambda: bool(discards(node)), "the discard")
    node.disk.clear_faults()
    nodes.until(nodes.caught_up, "the snapshot")


@pytest.mark.slow
def test_receiver_survives_a_power_cut_at_every_step() -> None:
    """It never takes its own discard for damage, and catches up."""
    for step in count():
        nodes = filled()
        outdate(nodes, node := nodes[3])
        node.start()
        node.disk.crash_at, node.disk.crash_error = node.disk.operations + step, PowerCut
        with suppress(PowerCut):
            nodes.until(nodes.caught_up, "the snapshot")
            break
        node.crash(power_cut=step % 2 == 0)
        node.start()
        nodes.until(nodes.caught_up, f"the snapshot after a power cut at step {step}")
        assert ([], b"new") == (node.observer.of("damage_found"), value(nodes, node))
    assert step > 20
