"""No accepted command takes a node to where it cannot checkpoint, and a full node recovers once its data fits."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

import pytest

from raftcache.errors import StorageFull, Unavailable
from raftcache.model.ids import ShardId
from raftcache.shard.raft_groups.peer_health import POLL_EVERY_TICKS
from raftcache.shard.raft_groups.space_guard import flush_bytes_max, flush_fits
from raftcache.shard.replica.replica import Replica
from raftcache.shard.request import Consistency, Request
from raftcache.shard.rpc.messages import MakeBackupCopyRequest, ReleaseBackupCopyRequest
from raftcache.shard.settings import MIB
from raftcache.shard.state.checkpoint_space import PAGE_BYTES_PER_WORK_BYTE, REPLAY_EVERY_TICKS, CheckpointSpace
from raftcache.shard.state.checkpoints import FULL_DISK_EVERY_TICKS
from raftcache.shard.state.commit_space import CommitSize
from raftcache.statemachine.codec import encode_operation
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import (
    Delete,
    DeleteOnlyCommit,
    DeleteOnlyPart,
    OptimisticCommit,
    Put,
    PutMany,
    Touch,
    WriteResult,
)
from tests.framework.fakes.background import DeferredBackground
from tests.framework.fakes.btree import TreeDatabase
from tests.framework.fakes.state import EngineProfile, simulated_state_store
from tests.framework.nodes import cluster
from tests.framework.nodes.cluster import (
    SETTINGS,
    SHARD,
    TIMEOUT_NS,
    InProcessCluster,
    InProcessNode,
    PendingRequest,
    paused,
)
from tests.framework.nodes.replica_state import checkpoint, machine_of
from tests.framework.settings import with_settings

RESERVE = MIB
KEYS = [b"{k}%04d" % number for number in range(1000)]
SCATTERED = KEYS[::2]
"""One key of each leaf. Changing them all copies twice as many pages as the reserve has."""
VALUE, SLOT, COMMIT_ID = bytes(1400), slot_of(b"k"), bytes(range(16))


@pytest.fixture(autouse=True)
def real_page_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    profile = EngineProfile(database=TreeDatabase)
    monkeypatch.setattr(cluster, "simulated_state_store", partial(simulated_state_store, profile=profile))


def filled(count: int = 1, *, free_bytes: int = RESERVE * 5 // 4, **limits: int) -> InProcessCluster:
    """Returns a cluster that stores `KEYS`, and has `free_bytes` left on each disk. Its first node leads."""
    sizes = {"disk_free_bytes_min": RESERVE, "segment_bytes": RESERVE // 8, "trailing_log_bytes": RESERVE // 16}
    settings = with_settings(SETTINGS, **sizes, **limits)
    nodes = InProcessCluster(count, settings=settings, segment_bytes=RESERVE // 8, init=False)
    nodes.init(1)
    nodes.make_leader(nodes[1])
    for node in nodes:
        node.engine.core.leader_transfers._declined_until = dict.fromkeys(nodes.nodes, 1 << 60)
    for at in range(0, len(KEYS), 50):
        nodes.ask(nodes[1], OptimisticCommit(SLOT, [], [Put(key, VALUE) for key in KEYS[at : at + 50]], []))
    nodes.tick(2)
    for node in nodes:
        checkpoint(nodes, node)
        node.disk_free = RESERVE + 1  # This makes it shorten its log.
    nodes.tick(20)
    for node in nodes:
        leave_free(node, free_bytes)
    nodes.tick(20)
    return nodes


def leave_free(node: InProcessNode, free_bytes: int) -> None:
    node.disk.capacity_bytes = node.disk.used_bytes() + free_bytes
    node.measure_disk_free = partial(node.disk.free_bytes, "")


def delete_at_once(nodes: InProcessCluster, keys: list[bytes] = SCATTERED) -> PendingRequest:
    """Deletes the keys in one commit with a part, as a large DEL does."""
    part = DeleteOnlyPart(SLOT, COMMIT_ID, 0, encode_operation(OptimisticCommit(SLOT, [], [*map(Delete, keys)], [])))
    request = Request(object(), part, SLOT, nodes[1].clock.monotonic_ns() + TIMEOUT_NS)
    nodes[1].server.submit([request], PendingRequest(request))
    return nodes.ask(nodes[1], DeleteOnlyCommit(SLOT, [], [], [], commit_id=COMMIT_ID, part_count=1))


@pytest.fixture
def allow_rounds() -> Iterator[Callable[[], None]]:
    """Until this is called, replicas apply each entry in one piece and never replay, so that a delete can fill a disk."""
    pause = CheckpointSpace.maybe_pause

    def between_entries(self: CheckpointSpace, replica: Replica, *, can_checkpoint: bool) -> bool:
        return pause(self, replica, can_checkpoint=can_checkpoint and not replica.machine.mid_entry)

    with ExitStack() as patches:
        patches.enter_context(patch.object(CheckpointSpace, "maybe_pause", between_entries))
        patches.enter_context(patch.object(CheckpointSpace, "_maybe_replay", lambda *_: None))
        yield patches.close


def is_writable(nodes: InProcessCluster) -> bool:
    asked = nodes.put(nodes.lead(), b"probe")
    return bool(asked.replies) and isinstance(asked.result, WriteResult)


def has_half_a_commit(node: InProcessNode) -> bool:
    """Returns whether the node's checkpoint includes some of the deletes of `SCATTERED`, but not all."""
    return len(SCATTERED) + 100 < node.replica().state.files.manifest.checkpoint.record_count < len(KEYS) - 100


@pytest.mark.parametrize("kind", ["one commit", pytest.param("many commands", marks=pytest.mark.slow)])
def test_an_entry_may_copy_more_pages_than_the_disk_has(kind: str) -> None:
    """It is applied in rounds that reuse each other's pages, and so leaves most of the reserve alone."""
    nodes = filled()
    node, before = nodes[1], machine_of(nodes[1]).applied_index
    if kind == "one commit":
        asked = [delete_at_once(nodes)]
    else:
        asked = [nodes.ask(node, Touch(key, 1 << 30), run=False) for key in SCATTERED]
        nodes.run()
    assert (before + 1, True) == (asked[-1].reply.index, all(each.result.succeeded for each in asked))
    checkpoint(nodes, node)
    assert node.disk.free_bytes("") > RESERVE // 2
    assert is_writable(nodes)
    assert not {"state_lost", "state_replayed"} & set(node.observer.names())


def test_idle_shards_have_a_share_of_the_reserve_too() -> None:
    """Keys may be deleted in one shard after the other, and each file keeps what it has taken."""
    nodes = InProcessCluster(1, shards=24, disk_free_bytes_min=16 * MIB, quiesce_after_ticks=2)
    engine, nodes[1].disk_free = nodes[1].engine, 16 * MIB
    nodes.tick(30)
    assert sum(engine.storage.checkpointer._space._measure(each)[1] for each in engine.replicas.values()) < 8 * MIB


@pytest.mark.slow
def test_a_verification_ends_before_its_retained_pages_fill_the_disk() -> None:
    """While it reads the live state, checkpoints release no pages."""
    nodes = filled()
    node, state, outcomes = nodes[1], nodes[1].replica().state, []
    machine_of(node).flush()
    with patch.object(state._tasks, "_background", DeferredBackground(node.scheduler.call_soon, lambda *_: None)):
        state.verification.begin_live(outcomes.append)
    assert delete_at_once(nodes).result.succeeded
    assert node.disk.free_bytes("") > RESERVE // 4
    assert [Unavailable] == [type(each) for each in outcomes]


@pytest.mark.slow
def test_a_restart_inside_a_commit_serves_no_half_of_it() -> None:
    """Even a stale read waits until the replica has completed the commit."""
    nodes = filled(3)
    node = nodes[3]
    with paused(node, lambda: has_half_a_commit(node)):
        delete_at_once(nodes)
        nodes.tick(2)
    node.crash()
    nodes.isolate(node)
    node.start()
    assert machine_of(node).mid_command
    read = nodes.get(node, SCATTERED[-1], consistency=Consistency.STALE)
    nodes.heal()
    nodes.until(lambda: bool(read.replies) and nodes.caught_up(), "the rest of the commit")
    assert read.result.entry is None
    assert 1 == len({machine_of(each).table_hashes() for each in nodes})


@pytest.mark.slow
def test_a_snapshot_from_inside_a_commit_is_completed_by_its_receiver() -> None:
    """The leader gets more space halfway through, so that its checkpoint stays there."""
    nodes = filled(3)
    with paused(nodes[1], lambda: has_half_a_commit(nodes[1])):
        delete_at_once(nodes)
    for node in nodes:
        leave_free(node, 1 << 30)
    nodes.tick(2)
    nodes[3].replica().state.refuse("a test")
    nodes[3].crash()
    nodes[3].start()
    nodes.until(lambda: "snapshot_installed" in nodes[3].observer.names() and nodes.caught_up(), "the snapshot")
    assert (True, len(SCATTERED)) == (has_half_a_commit(nodes[3]), machine_of(nodes[3]).key_count)


@pytest.mark.parametrize("is_starved", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_backup_includes_no_half_of_a_commit(is_starved: bool) -> None:
    """It uses neither the flush of a checkpoint inside the entry, nor the memtable if there is no space to flush."""
    nodes = filled()
    node = nodes[1]
    with paused(node, lambda: has_half_a_commit(node) and node.replica().space.awaits_checkpoint):
        asked = delete_at_once(nodes)
    assert machine_of(node).mid_command
    if is_starved:
        leave_free(node, RESERVE // 9)
    node.engine.storage.backups.on_make(MakeBackupCopyRequest(1, SHARD, 0))
    nodes.until(lambda: bool(asked.replies and node.observer.of("backup_copy_taken")), "the copy")
    assert node.observer.of("backup_copy_taken")[0]["index"] >= asked.reply.index


@pytest.mark.slow
def test_a_replica_does_not_go_back_to_its_checkpoint_during_a_backup(allow_rounds: Callable[[], None]) -> None:
    """The restart would destroy the backup's copy."""
    nodes = filled()
    node = nodes[1]
    delete_at_once(nodes)
    nodes.tick(REPLAY_EVERY_TICKS)
    node.engine.storage.backups.on_make(MakeBackupCopyRequest(1, SHARD, 0))
    allow_rounds()
    nodes.tick(REPLAY_EVERY_TICKS)
    assert not node.observer.of("state_replayed")
    node.engine.storage.backups.on_release(ReleaseBackupCopyRequest(1, SHARD))
    nodes.until(lambda: bool(node.observer.of("state_replayed")), "the replay")


@pytest.mark.slow
def test_a_replica_whose_data_would_not_fit_keeps_serving(allow_rounds: Callable[[], None]) -> None:
    """Going back to its checkpoint would interrupt its reads, and the disk would still be full."""
    nodes = filled()
    node = nodes[1]
    nodes.ask(node, OptimisticCommit(SLOT, [], [Touch(key, 1 << 30) for key in SCATTERED], []), run=False)
    leave_free(node, RESERVE // 2)
    nodes.run()
    nodes.tick(REPLAY_EVERY_TICKS)
    allow_rounds()
    nodes.tick(REPLAY_EVERY_TICKS)
    assert (False, []) == (is_writable(nodes), node.observer.of("state_replayed"))


@pytest.mark.slow
def test_a_node_that_one_entry_has_filled_recovers_by_a_replay(allow_rounds: Callable[[], None]) -> None:
    """That is the state in which 0.5.0 may have left it. Until then it serves reads, and can be stopped and started."""
    nodes = filled()
    node = nodes[1]
    assert delete_at_once(nodes).result.succeeded
    nodes.tick(2 * REPLAY_EVERY_TICKS)
    free = node.disk.free_bytes("")
    assert (False, True) == (is_writable(nodes), free < RESERVE // 8)
    node.engine.close()
    assert node.disk.free_bytes("") > free * 3 // 4, "a clean shutdown takes only the catalog's checkpoint"
    node.kill()
    node.start()
    assert len(KEYS) == machine_of(node).key_count
    nodes.tick(REPLAY_EVERY_TICKS)
    assert (False, None) == (is_writable(nodes), nodes.get(node, SCATTERED[-1]).result.entry)
    allow_rounds()
    nodes.until(lambda: is_writable(nodes), "writes")
    assert (1, len(SCATTERED) + 1) == (len(node.observer.of("state_replayed")), machine_of(node).key_count)


@pytest.mark.slow
def test_no_checkpoint_keeps_copied_pages_that_have_only_just_fit(allow_rounds: Callable[[], None]) -> None:
    """The file could never shrink again, and would leave the log no space."""
    nodes = filled(free_bytes=1720 << 10)
    node = nodes[1]
    delete_at_once(nodes)
    nodes.tick(REPLAY_EVERY_TICKS)
    assert (False, True) == (is_writable(nodes), flush_fits(node.server.env, node.replica()))
    node.stop()
    node.start()
    nodes.tick(REPLAY_EVERY_TICKS)
    allow_rounds()
    nodes.until(lambda: is_writable(nodes), "writes")
    assert node.disk.free_bytes("") > RESERVE


@pytest.mark.slow
def test_deletes_free_a_disk_that_another_program_has_filled() -> None:
    """The last eighth of the reserve is enough for the checkpoints, and for the copy that shrinks the file."""
    nodes = filled(free_bytes=RESERVE // 9)
    assert not is_writable(nodes)
    for key in KEYS:
        nodes.ask(nodes[1], Delete(key), run=False)
    nodes.until(lambda: is_writable(nodes), "writes")
    assert nodes[1].disk.free_bytes("") > RESERVE


@pytest.mark.slow
def test_a_full_follower_gets_a_snapshot_once_the_data_fits() -> None:
    """Its log has no room for the write that comes before the deletes."""
    nodes = filled(3, free_bytes=1 << 30)
    full = nodes[3]
    leave_free(full, RESERVE // 9)
    nodes.tick(20)
    assert is_writable(nodes)
    nodes.tick(150)
    assert nodes[1].replica().log.start_index <= full.replica().log.last_index(), "it may yet get more space"
    delete_at_once(nodes, KEYS[100:])
    nodes.until(lambda: nodes.caught_up() and not full.engine.core.space_guard.write_refusal, "a snapshot", 400)


@pytest.mark.slow
def test_a_full_follower_does_not_fill_its_leaders_disk_with_log() -> None:
    """The writes add no data, but their entries are several times as large as the leader's free space."""
    nodes = filled(3, free_bytes=2 * RESERVE)
    leave_free(nodes[3], 0)
    for _ in range(150):
        assert isinstance(nodes.put(nodes[1], b"hot", bytes(20_000)).result, WriteResult)
        nodes.tick()


@pytest.mark.slow
def test_a_fast_writer_leaves_the_reserve_of_smaller_followers() -> None:
    """It writes twice their reserve between two of the usual polls."""
    nodes = filled(3)
    leave_free(nodes[1], 1 << 30)
    nodes.until(lambda: nodes[1].server.env.timers.is_due(POLL_EVERY_TICKS), "a poll")
    for number in range(20):
        asked = nodes.put(nodes[1], b"new %d" % number, bytes(RESERVE // 5))
        nodes.tick()
    assert isinstance(asked.result, StorageFull)
    assert all(node.disk.free_bytes("") > RESERVE // 4 for node in nodes)


@pytest.mark.slow
def test_a_large_commit_needs_room_on_a_majority() -> None:
    """Commits that are logged at the same time share the room, and a voter that is down has none."""
    nodes = filled(3, free_bytes=10 * RESERVE)
    leader = nodes[1]
    leave_free(nodes[3], 2 * RESERVE)
    nodes.tick(20)
    reserve = partial(leader.engine.storage.commit_space.reserve, leader.replica(), size=CommitSize(3 * RESERVE))
    leader.server.env.open_commits[b"first"] = 0
    reserve(b"first", grows=True)
    reserve(b"first", grows=True)
    with pytest.raises(StorageFull, match="smaller commands"):
        reserve(b"second", grows=True)
    leader.server.env.open_commits.clear()
    nodes.away(nodes[2])
    with pytest.raises(StorageFull):
        reserve(b"second", grows=True)
    reserve(b"second", grows=False)


@pytest.mark.parametrize("full", [1, 2], ids=["leader", "follower"])
def test_a_shard_cannot_use_the_free_pages_of_another(full: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those pages keep the node open for writes, but this shard's data would go into the disk's reserve."""
    nodes = InProcessCluster(2, shards=2)
    leader, node = nodes.make_leader(nodes[1]), nodes[full]
    reserve = node.settings.storage.disk_free_bytes_min
    monkeypatch.setattr(node.replica(ShardId(2)).state.pages, "reusable_bytes", lambda **_: reserve)
    node.disk_free = reserve // 3
    nodes.tick(20)
    results = [nodes.put(leader, key).result for key in (b"b", b"a")]  # These are keys of shards 1 and 2.
    assert [StorageFull, WriteResult] == [*map(type, results)]


@pytest.mark.slow
def test_pages_that_only_the_checkpoint_retains_count_as_room() -> None:
    """Otherwise a nearly full node would reject writes before each checkpoint, although its data has not grown."""
    nodes = filled(free_bytes=10 * RESERVE)
    node, guard = nodes[1], nodes[1].engine.core.space_guard
    room = guard.room_bytes(SHARD)
    nodes.ask(node, OptimisticCommit(SLOT, [], [Touch(key, 1 << 30) for key in SCATTERED[:100]], []))
    node.engine.storage.flusher.flush(node.replica(), lambda: None)
    nodes.run()
    guard.check_disk()
    assert max(0, room - guard.room_bytes(SHARD)) < node.replica().state.pages.retained_bytes() // 2


def test_a_delete_of_some_thousand_keys_needs_no_room() -> None:
    """It has parts, but they take no more of the log than ordinary deletes do."""
    nodes = InProcessCluster(1)
    leader, nodes[1].disk_free = nodes.lead(), 0
    reserve = partial(leader.engine.storage.commit_space.reserve, leader.replica(), COMMIT_ID, grows=False)
    reserve(CommitSize(200_000))
    with pytest.raises(StorageFull):
        reserve(CommitSize(8 * MIB))


def test_a_leadership_does_not_circle_between_nearly_full_disks() -> None:
    """A new leader waits before it hands over to a node that has hardly more space."""
    nodes = InProcessCluster(3)
    leader = nodes.make_leader(nodes[1])
    for node in nodes:
        node.disk_free = node.settings.storage.disk_free_bytes_min + 1
    nodes.tick(2 * POLL_EVERY_TICKS)
    leader.disk_free -= 2
    nodes.tick(30)
    assert leader.replica().is_leader
    nodes.tick(150)
    assert is_writable(nodes)


def test_a_voter_that_needs_a_snapshot_does_not_make_up_for_a_full_one() -> None:
    """Every write would be stored on the full disk, until that had no room even for deletes."""
    nodes = InProcessCluster(3, trailing_log_bytes=0)
    leader = nodes.make_leader(nodes[1])
    nodes.away(nodes[2])
    for _ in range(30):
        nodes.put(leader, b"k", VALUE)
        nodes.tick()
    checkpoint(nodes, leader)
    nodes.hold_snapshots = True
    nodes[2].start()
    nodes.until(lambda: bool(nodes.held_snapshots), "a snapshot to be on its way")
    nodes[3].disk_free = nodes[3].settings.storage.disk_free_bytes_min - 1
    nodes.tick(3 * POLL_EVERY_TICKS)
    assert (False, nodes[3].engine.core.space_guard.room_bytes(SHARD)) == (
        is_writable(nodes),
        leader.engine.core.leader_transfers.health_monitor.room_bytes(leader.replica()),
    )
    nodes.held_snapshots.pop()()
    nodes.tick(3 * POLL_EVERY_TICKS)
    assert is_writable(nodes)


def test_an_allowance_leaves_room_for_the_memtables_of_other_shards() -> None:
    """All of them are flushed to the same disk."""
    nodes = InProcessCluster(1, shards=2)
    node, space = nodes.lead(ShardId(2)), nodes[1].engine.storage.checkpointer._space
    node.disk_free = node.settings.storage.disk_free_bytes_min + 100 * MIB
    before = space._measure(node.replica())[1]
    nodes.put(node, b"a", bytes(100_000))  # This is a key of shard 2.
    assert space._measure(node.replica(ShardId(2)))[0] >= 200_000
    assert space._measure(node.replica())[1] <= before - 100_000


@pytest.mark.slow
@pytest.mark.parametrize("free_bytes", [RESERVE * 9 // 10, RESERVE // 5])
def test_a_backup_ends_before_a_delete_fills_the_disk_with_its_pages(free_bytes: int) -> None:
    """The file would keep its size, and leave the log no space. The whole delete is applied between two ticks."""
    nodes = filled(free_bytes=free_bytes)
    nodes[1].engine.storage.backups.on_make(MakeBackupCopyRequest(1, SHARD, 0))
    nodes.tick(3)
    assert nodes[1].replica().state.state_copies.streams
    for key in KEYS[100:]:
        nodes.ask(nodes[1], Delete(key), run=False)
    nodes.run()
    assert not nodes[1].replica().state.state_copies.streams
    nodes.until(lambda: is_writable(nodes), "writes", 300)


@pytest.mark.slow
def test_a_dead_follower_causes_no_checkpoints() -> None:
    """Its last report said that its disk was full, but no snapshot can help it now."""
    nodes = filled(3, free_bytes=1 << 30)
    leave_free(nodes[3], RESERVE // 9)
    nodes.until(lambda: is_writable(nodes) and bool(nodes[1].replica().space.blocked_followers), "the report")
    nodes.away(nodes[3])
    nodes.tick(2 * POLL_EVERY_TICKS)
    assert not nodes[1].replica().space.blocked_followers


@pytest.mark.slow
def test_a_full_follower_logs_no_more_than_it_can_apply() -> None:
    """Its checkpoints are slow, so it applies the entries long after it has logged them. The others have space."""
    nodes = filled(3, free_bytes=1 << 30, inflight_bytes_max=RESERVE // 4, append_bytes_max=RESERVE // 16)
    full = nodes[3]
    leave_free(full, 2 * RESERVE)
    delayed: list[Callable[[], None]] = []
    background = DeferredBackground(full.scheduler.call_soon, lambda _, work: delayed.append(work))
    with patch.object(full.replica().state._tasks, "_background", background):
        for number in range(100):
            nodes.put(nodes[1], b"new %d" % number, bytes(RESERVE // 50))
            nodes.tick()
    assert full.replica().raft.applied + 10 < full.replica().log.last_index()
    for work in delayed:
        work()
    nodes.tick(2 * FULL_DISK_EVERY_TICKS)
    assert full.disk.free_bytes("") > RESERVE // 16
    assert full.replica().log.last_index() == full.replica().log.snapshot().index
    leave_free(full, 8 * RESERVE)
    nodes.until(nodes.caught_up, "the remaining entries")


@pytest.mark.slow
@pytest.mark.parametrize("segments", [1.1, 1.6, 1.9])
def test_the_log_gives_back_the_space_that_writes_need(segments: float) -> None:
    """A restart takes a new segment, and so do further writes. That leaves less than an eighth of the reserve."""
    nodes = filled()
    for key in KEYS[:600]:
        nodes.ask(nodes[1], Delete(key), run=False)
    nodes.tick(2 * FULL_DISK_EVERY_TICKS)
    for _ in range(3):
        nodes[1].stop()
        leave_free(nodes[1], int(segments * RESERVE / 8))
        nodes[1].start()
        nodes.until(nodes[1].leads, "an election")
        nodes.tick(30)
        for _ in range(10):
            nodes.until(
                lambda: isinstance(nodes.put(nodes[1], b"hot", bytes(20_000)).result, WriteResult), "writes", 200
            )


@pytest.mark.parametrize("key_bytes", [4, 480])
def test_work_bounds_the_pages_that_it_takes(key_bytes: int) -> None:
    """Otherwise a replica would pass its allowance before it reaches its next flush point."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    replica, table = node.replica(), machine_of(node).table
    work_bytes = table.work_bytes
    nodes.ask(node, PutMany([b"{t}%0*d" % (key_bytes, number) for number in range(200)], [b""] * 200), shard=SHARD)
    replica.space.state_bytes = 1 << 40  # In a large database, each record has pages of its own.
    assert 200 <= machine_of(node).write_back.unstored_records
    assert flush_bytes_max(replica) <= PAGE_BYTES_PER_WORK_BYTE * (table.work_bytes - work_bytes)
