"""When checkpoints are taken, how far they compact the log, and how snapshots are sent and received."""

import errno
import itertools
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError, StorageFull
from raftcache.model.ids import CATALOG_SHARD, Index, NodeId, ReplicaId, ShardId, Term
from raftcache.raft.messages import AppendEntriesReply, Configuration, InstallSnapshot, Message, SnapshotMeta
from raftcache.shard.cache.space_limits import SpaceLimiter
from raftcache.shard.state import checkpoint_space, checkpoints
from raftcache.shard.state.interrupted_snapshots import OutgoingSnapshot
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import WriteResult
from raftcache.storage.state.checkpoints import Checkpoints
from raftcache.storage.state.commit_stream import SnapshotReader
from raftcache.storage.state.database import StateDatabase
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.page_usage import PageUsage
from raftcache.storage.state.tasks import OnDone
from raftcache.storage.wal.wal import ReplicaWrite, WalConfig
from tests.framework.fakes.state import EngineProfile, PagedEngine, simulated_state_store
from tests.framework.nodes import cluster as nodes_module
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode
from tests.framework.nodes.replica_state import KEY, checkpoint, value
from tests.framework.settings import with_settings

Begun = list[OnDone]


@pytest.fixture
def begun(monkeypatch: pytest.MonkeyPatch) -> Begun:
    """The completion callbacks of the checkpoints that were begun; none completes by itself."""
    begun: Begun = []
    monkeypatch.setattr(Checkpoints, "begin", lambda self, done: begun.append(done))
    return begun


def others(nodes: InProcessCluster, node: InProcessNode) -> list[InProcessNode]:
    return [other for other in nodes if other is not node]


@pytest.mark.slow
def test_checkpoints_are_taken_by_log_bytes_and_let_go_of_the_log() -> None:
    """The log stays short, and the trailing part is kept for followers that were away for a moment."""
    nodes = InProcessCluster(3, log_bytes_per_checkpoint=2_000, trailing_log_bytes=500)
    leader = nodes.lead()
    for number in range(100):
        nodes.put(leader, b"k%d" % number, b"x" * 50)
        nodes.tick()
    for node in nodes:
        log = node.replica().log
        assert node.engine.storage.checkpointer.checkpoints >= 3
        assert log.last_index() - log.start_index < 80
        newest = log.snapshot()
        assert newest is not None
        assert log.start_index < newest.index, "some is kept below the checkpoint"


def test_log_past_its_limit_keeps_no_trailing_part() -> None:
    """A log beyond its size limit is compacted without keeping a tail for lagging followers."""
    nodes = InProcessCluster(1, log_bytes_per_checkpoint=1 << 30, log_bytes_max=1, trailing_log_bytes=1 << 30)
    node = nodes.lead()
    for number in range(10):
        nodes.put(node, b"k%d" % number, b"x" * 50)
        nodes.tick()
    nodes.tick(5)
    newest = node.replica().log.snapshot()
    assert newest is not None
    assert newest.index == node.replica().log.start_index


@pytest.mark.slow
def test_one_checkpoint_at_a_time(begun: Begun) -> None:
    """A node takes only one checkpoint at a time, however many shards are due."""
    nodes = InProcessCluster(1, shards=3, log_bytes_per_checkpoint=1)
    node = nodes.lead()
    for shard in (ShardId(2), ShardId(3)):
        nodes.lead(shard)
    for number in range(50):
        nodes.put(node, b"k%d" % number)
    nodes.tick(20)
    assert 1 == len(begun), "the others wait for the one that never ends here"


def two_due(**settings: int) -> tuple[InProcessCluster, InProcessNode]:
    """A node with two shards that have both more log than calls for a checkpoint."""
    nodes = InProcessCluster(1, shards=2, log_bytes_per_checkpoint=2_000, **settings)
    node = nodes.lead()
    nodes.lead(ShardId(2))
    while min(node.replica(shard).checkpoint_log_bytes for shard in (SHARD, ShardId(2))) < 2_000:
        for number in range(50):
            nodes.put(node, b"k%d" % number, b"x" * 50)
    return nodes, node


def test_next_checkpoint_follows_without_a_pause() -> None:
    """A checkpoint that is due begins as soon as the running one has ended, because retained pages grow meanwhile."""
    nodes, node = two_due()
    nodes.tick()
    assert {SHARD, ShardId(2)} <= {event["shard"] for event in node.observer.of("checkpoint_taken")}


def overwrite(nodes: InProcessCluster, node: InProcessNode, count: int) -> None:
    """Overwrites `count` of 40 keys with 1,000 bytes each, and lets a tick pass after every fifth."""
    for number in range(count):
        assert isinstance(nodes.put(node, b"k%d" % (number % 40), b"%04d" % number * 250).result, WriteResult)
        if number % 5 == 0:
            nodes.tick()


@pytest.mark.slow
def test_retained_pages_make_a_checkpoint_due() -> None:
    """A checkpoint is taken when the previous one retains too many pages, however little log there is."""
    nodes = InProcessCluster(1, memtable_bytes=4_000, retained_bytes_min=50_000)
    node = nodes.lead()
    for _ in range(10):
        overwrite(nodes, node, 20)
        assert node.replica().state.pages.retained_bytes() < 100_000
    assert node.engine.storage.checkpointer.checkpoints >= 3


def test_large_state_may_retain_an_eighth_of_its_size(begun: Begun, monkeypatch: pytest.MonkeyPatch) -> None:
    """The larger a state is, the more pages its checkpoint may retain before the next one is due."""
    monkeypatch.setattr(PageUsage, "space", lambda self: (80_000_000, 0))
    nodes = InProcessCluster(1, retained_bytes_min=10_000)
    node = nodes.lead()
    nodes.put(node, KEY)
    for retained, taken in ((7_000_000, False), (10_000_000, True)):
        monkeypatch.setattr(PageUsage, "retained_bytes", lambda self, retained=retained: retained)
        nodes.tick()
        assert taken == bool(begun)


def test_checkpoint_is_due_sooner_on_a_nearly_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retained pages and unflushed writes never take more than a part of the free space, so a flush always fits."""
    monkeypatch.setattr(checkpoint_space, "ROUND_BYTES", 2_000)
    nodes = InProcessCluster(1, disk_free_bytes_min=8_000)
    node = nodes.lead()
    overwrite(nodes, node, 60)
    assert 0 == node.engine.storage.checkpointer.checkpoints
    node.disk_free = 300_000
    nodes.tick()
    assert 0 == node.replica().state.pages.retained_bytes() + node.replica().checkpoint_log_bytes


@pytest.mark.slow
@pytest.mark.parametrize("path_part", ["data.mdb", "checkpoint.json.tmp", "checkpoint.json.mirror.tmp"])
def test_disk_that_fills_while_pages_are_retained_loses_nothing(path_part: str) -> None:
    """A full disk is no damage: the only replica of a shard keeps its checkpoint, and has every write afterwards."""
    nodes = InProcessCluster(1, memtable_bytes=4_000)
    node = nodes.lead()
    overwrite(nodes, node, 40)
    checkpoint(nodes, node)
    before = node.replica().log.snapshot()
    overwrite(nodes, node, 40)
    nodes.put(node, KEY, b"last")
    node.disk.inject("pwrite", errno.ENOSPC, path_part=path_part)
    node.engine.storage.checkpointer.begin(node.replica())
    nodes.run()
    assert {"state_lost", "checkpoint_failed"} & set(node.observer.names())
    assert before == node.replica().log.snapshot()
    nodes.lead()
    overwrite(nodes, node, 80)
    assert "damage_found" not in node.observer.names()
    node.crash()
    node.start()
    assert b"last" == value(nodes, node)
    assert "damage_found" not in node.observer.names()


@pytest.mark.parametrize("path_part", ["data.mdb", "checkpoint.json.tmp"])
def test_failed_sync_of_a_checkpoint_ends_the_process(path_part: str) -> None:
    """After a failed sync of the database or the manifest the node exits, and its next start has every write."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    nodes.put(node, KEY, b"kept")
    node.disk.inject("fdatasync", errno.EIO, path_part=path_part)
    node.engine.storage.checkpointer.begin(node.replica())
    nodes.run()
    assert "could not be synced" in node.fatal_reason
    node.start()
    assert b"kept" == value(nodes, node)


def test_database_is_synced_between_checkpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unsynced pages stay few however rare checkpoints are, so that no single sync can stall the log."""
    monkeypatch.setattr(checkpoints, "SYNC_EVERY_BYTES", 30_000)
    nodes = InProcessCluster(1, memtable_bytes=4_000)
    node = nodes.lead()
    overwrite(nodes, node, 100)
    nodes.tick()
    assert node.replica().state.pages.unsynced_bytes() < 30_000 < node.replica().state.pages.retained_bytes()
    node.disk.inject("fdatasync", errno.EIO, path_part="data.mdb")
    for number in range(40):
        nodes.put(node, b"k%d" % number, bytes(1_000))
    nodes.tick()
    assert "could not be synced" in node.fatal_reason


def test_idle_database_gets_the_checkpoint_that_lets_it_close(monkeypatch: pytest.MonkeyPatch) -> None:
    """A database that waits for a checkpoint so that it can be closed gets one, however little it has retained."""
    profile = EngineProfile(closes_when_idle=True)
    monkeypatch.setattr(nodes_module, "simulated_state_store", partial(simulated_state_store, profile=profile))
    nodes = InProcessCluster(1, memtable_bytes=1)
    node = nodes.lead()
    nodes.put(node, KEY)
    assert node.replica().state.checkpoints.is_wanted_for_closing()
    nodes.tick(2)
    assert not node.replica().state.checkpoints.is_wanted_for_closing()


@pytest.mark.parametrize("request_name", ["is_wanted_for_closing", "is_needed_for_growth"])
def test_database_that_is_being_read_asks_for_no_checkpoint(request_name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A database cannot be closed or reopened while it is read, so checkpoints for that would follow without end."""
    nodes = InProcessCluster(1)
    replica = nodes.lead().replica()
    assert replica.machine is not None
    replica.machine.flush()
    monkeypatch.setattr(PagedEngine, "wants_to_close", lambda self: True)
    monkeypatch.setattr(PagedEngine, "needs_to_grow", lambda self: True)
    asks = getattr(replica.state.checkpoints, request_name)

    replica.state.verification.begin_live(lambda error: None)
    assert not asks()
    nodes.run()
    assert asks()


@pytest.mark.slow
@pytest.mark.parametrize("restarted", [False, True])
def test_idle_shards_do_not_hold_the_log_of_a_busy_one(restarted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Idle shards are compacted when their few entries retain the oldest segment of a busy shard's log."""
    small = {"batch_bytes_max": 4 << 10, "cache_bytes_max": 64 << 10, "retained_bytes_max": 4 << 10}
    monkeypatch.setattr(nodes_module, "WalConfig", lambda segment_bytes: WalConfig(segment_bytes=8 << 10, **small))
    limits = {"log_bytes_per_checkpoint": 8 << 10, "trailing_log_bytes": 4 << 10, "log_bytes_max": 64 << 10}
    nodes = InProcessCluster(1, shards=8, disk_free_bytes_min=0, **limits)
    node = nodes.lead()
    keys: dict[ShardId | None, bytes] = {}
    for number in range(200):
        key = b"k%d" % number
        keys.setdefault(node.engine.owner(slot_of(key)), key)
    assert 8 == len(keys)
    for shard, key in keys.items():
        assert shard is not None
        nodes.lead(shard)
        for _ in range(4 if restarted else 18):
            nodes.put(node, key, bytes(512))
        nodes.tick(10)
    if restarted:
        node.stop()
        node.start()
        nodes.run()
        for shard in keys:
            assert shard is not None
            nodes.lead(shard)
    for number in range(600):
        nodes.put(node, keys[SHARD], bytes(512))
        nodes.tick()
        assert number < 100 or node.engine.log.wal.log_bytes <= 96 << 10, f"after {number} puts to one shard"


def test_a_compaction_that_waits_makes_way_for_the_next() -> None:
    """Of the compactions that wait for one replica, only the newest is kept."""
    nodes = InProcessCluster(1)
    commit = nodes.lead().engine.log
    for index in range(1, 100):
        commit.write_later(ReplicaWrite(ReplicaId(1), compact_to=Index(index)))
    assert [99] == [write.compact_to for write in commit._compactions.values()]


@pytest.mark.slow
@pytest.mark.interpreted
def test_one_replica_that_lets_go_is_enough(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the replica that retains the oldest segment drops its tail for lagging followers, and the others keep
    theirs.
    """
    monkeypatch.setattr(nodes_module, "WalConfig", lambda segment_bytes: WalConfig(segment_bytes=8 << 10))
    monkeypatch.setattr(SpaceLimiter, "tick", lambda self: None)  # It would restore the limit of the log.
    nodes = InProcessCluster(1, shards=4, trailing_log_bytes=2 << 10, log_bytes_max=1 << 20, disk_free_bytes_min=0)
    node = nodes.lead()
    keys: dict[ShardId | None, bytes] = {}
    for number in range(200):
        keys.setdefault(node.engine.owner(slot_of(b"k%d" % number)), b"k%d" % number)
    for number in range(4):
        nodes.lead(ShardId(number + 1))
    engine, wal = node.engine, node.engine.log.wal
    settings = engine.core.env.settings

    def checkpoint_all(*shards: ShardId) -> None:
        for shard in shards:
            engine.storage.checkpointer.begin(node.replica(shard))
            nodes.run()

    # Nothing is held to begin with.
    checkpoint_all(CATALOG_SHARD, *(ShardId(number + 1) for number in range(4)))
    engine.storage.checkpointer.log_compactor.log_bytes_max = 1
    nodes.tick(20)
    engine.storage.checkpointer.log_compactor.log_bytes_max = settings.storage.log_bytes_max
    # Then one shard holds all that another writes, and two have only just been written to.
    nodes.put(node, keys[SHARD], bytes(100))
    for _ in range(200):
        nodes.put(node, keys[ShardId(2)], bytes(512))
    late = (ShardId(3), ShardId(4))
    for shard in late:
        nodes.put(node, keys[shard], bytes(100))
    checkpoint_all(SHARD, ShardId(2), *late)
    kept = [node.replica(shard).log.start_index for shard in late]
    engine.storage.checkpointer.log_compactor.log_bytes_max = wal.log_bytes - 1
    with monkeypatch.context() as patch:
        patch.setattr(engine.log.wal, "delete_unneeded_segments", lambda: None)
        nodes.tick(10)
        assert wal.bytes_needed() < wal.log_bytes, "one let go, and nothing is collected yet"
    assert kept == [node.replica(shard).log.start_index for shard in late]
    nodes.tick(10)
    assert wal.log_bytes <= engine.storage.checkpointer.log_compactor.log_bytes_max // 2


@pytest.mark.slow
def test_what_was_written_before_a_crash_counts() -> None:
    """Log written before a crash counts towards the next checkpoint, because another crash would replay it again."""
    nodes = InProcessCluster(1, log_bytes_per_checkpoint=20_000)
    node = nodes.lead()
    for _ in range(6):
        for number in range(60):
            nodes.put(node, b"k%d" % number, b"x" * 50)
        nodes.tick(3)
        assert node.replica().log.data_bytes <= 20_000
        node.crash()
        node.start()
        nodes.run()
        nodes.lead()
    assert node.replica().log.start_index > 1


def test_clean_stop_leaves_nothing_to_replay() -> None:
    """A clean stop takes a last checkpoint, even while another one is running."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    nodes.put(node, KEY, b"kept")
    replica = node.replica()
    assert replica.machine is not None
    replica.machine.flush()
    replica.state.checkpoints.begin(lambda error: None)
    applied = replica.raft.applied
    node.stop()
    node.start()
    assert applied == node.replica().raft.applied
    assert b"kept" == value(nodes, node)


@pytest.mark.slow
def test_replicas_of_a_group_take_their_checkpoints_one_after_the_other() -> None:
    """A group's replicas take their checkpoints an eighth of the log apart, so a majority's disks stay free for the
    log.
    """
    nodes = InProcessCluster(3, log_bytes_per_checkpoint=8_000)
    leader = nodes.lead()
    first: list[int] = []
    for number in range(400):
        nodes.put(leader, b"k%d" % number, b"x" * 50)
        nodes.tick()
        done = sum(node.engine.storage.checkpointer.checkpoints > 0 for node in nodes)
        assert len(first) <= done <= len(first) + 1, "two nodes began theirs together"
        if done > len(first):
            first.append(number)
        if done == 3:
            break
    assert 3 == len(first)
    assert min(later - earlier for earlier, later in itertools.pairwise(first)) >= 5


def test_no_sync_holds_the_loop_up_while_a_checkpoint_is_written(begun: Begun) -> None:
    """While a checkpoint is written, log syncs run in a thread and not on the event loop."""
    nodes = InProcessCluster(1, log_bytes_per_checkpoint=500)
    node = nodes.lead()
    node.scheduler.hold = True
    nodes.put(node, b"k")
    assert not node.scheduler.blocking, "a fast disk is synced on the loop"
    node.scheduler.hold = False
    for _ in range(20):
        nodes.put(node, b"k")
        nodes.tick()
    assert 1 == len(begun), "it has begun, and has not ended"
    node.scheduler.hold = True
    nodes.put(node, b"k")
    assert 1 == len(node.scheduler.blocking)
    node.scheduler.hold = False
    nodes.run()
    (done,) = begun
    done(StorageFull("no room"))
    node.scheduler.hold = True
    nodes.put(node, b"k")
    assert not node.scheduler.blocking


@pytest.mark.slow
def test_damaged_checkpoint_is_never_sent() -> None:
    """A leader whose checkpoint is damaged finds that out when it copies it, and fetches a state instead of sending it."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    follower = others(nodes, leader)[0]
    nodes.away(follower)
    overwrite(nodes, leader, 10)
    checkpoint(nodes, leader)
    nodes.tick(3)
    path = leader.replica().state.files.data_path
    for offset in range(512, leader.disk.open(path).size(), 512):
        leader.disk.flip_bit(path, offset, 1)
    follower.start()
    nodes.until(lambda: "snapshot_installed" in leader.observer.names() and nodes.caught_up(), "all to be level")
    assert 0 == leader.engine.storage.snapshots.sent
    assert [path] == [event["file"] for event in leader.observer.of("damage_found")]


@pytest.mark.slow
def test_failed_transfers_leave_nothing_behind() -> None:
    """Transfers that fail again and again write no file, and retain no commit afterwards."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    follower = others(nodes, leader)[0]
    nodes.away(follower)
    overwrite(nodes, leader, 10)
    checkpoint(nodes, leader)
    nodes.tick(3)

    def copies() -> set[str]:
        return {path for node in nodes for path in node.disk._visible if "/snapshot-" in path and "data.mdb" in path}

    nodes.no_new_connections.add((leader.node, follower.node))
    follower.start()
    nodes.until(lambda: len(leader.observer.of("snapshot_sent")) >= 3, "three attempts")
    assert set() == copies()
    follower.crash()
    nodes.tick(30)
    assert 1 == leader.replica().state._live.reference_count()
    nodes.no_new_connections.clear()
    follower.start()
    nodes.until(nodes.caught_up, "the follower to be level")
    assert set() == copies()


def test_flush_that_fails_before_a_checkpoint_rebuilds_that_replica_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flush that fails before a checkpoint rebuilds only that replica, and other replicas still take checkpoints."""
    nodes = InProcessCluster(1, shards=2)
    node = nodes.lead()
    nodes.lead(ShardId(2))
    nodes.put(node, b"k")
    replica, flush = node.replica(), StateDatabase.flush

    def fail(self: StateDatabase) -> None:
        if self is replica.state.database:
            raise StateLost("a full map")
        flush(self)

    monkeypatch.setattr(StateDatabase, "flush", fail)
    node.engine.storage.checkpointer.begin(replica)
    nodes.run()
    assert node.replica() is not replica
    second = node.replica(ShardId(2))
    node.engine.storage.checkpointer.begin(second)
    nodes.run()
    newest = second.log.snapshot()
    assert newest is not None
    assert newest.index == second.raft.applied


def test_snapshot_of_what_is_known_or_of_an_old_leader_is_refused() -> None:
    """A snapshot that is outdated, from an old term, or for another replica or shard is refused before its bytes are
    sent.
    """
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    nodes.put(leader, b"k")
    nodes.tick(2)
    follower = others(nodes, leader)[0]
    replica = follower.replica()
    voters = Configuration(voters=replica.raft.configuration.voters)
    sender = leader.replica().replica_id

    def offer(*, index: int, term: int, to: int | None = None, shard: ShardId = SHARD) -> None:
        meta = SnapshotMeta(Index(index), Term(1), voters)
        message = InstallSnapshot(type(sender)(to or replica.replica_id), sender, Term(term), meta)
        follower.engine.storage.snapshots.receive(leader.node, shard, message, size=10)

    for refused in (
        {"index": 1, "term": replica.raft.term},
        {"index": 999, "term": replica.raft.term - 1},
        {"index": 999, "term": replica.raft.term, "to": 77},
        {"index": 999, "term": replica.raft.term, "shard": CATALOG_SHARD},
    ):
        with pytest.raises(RaftCacheError):
            offer(**refused)  # type: ignore[arg-type]
    offer(index=999, term=replica.raft.term)


def test_snapshot_that_is_damaged_on_its_way_is_not_installed_and_comes_again() -> None:
    """A snapshot that is damaged in transit is not installed, and the next attempt succeeds."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    victim = others(nodes, leader)[0]
    nodes.away(victim)
    for number in range(5):
        nodes.put(leader, b"k%d" % number)
    leader.engine.storage.checkpointer.begin(leader.replica())
    nodes.run()
    nodes.tick(3)
    nodes.hold_snapshots = True
    victim.start()
    nodes.until(lambda: bool(nodes.held_snapshots), "a snapshot to be on its way")
    chunk = SnapshotReader.chunk
    with pytest.MonkeyPatch.context() as patch:

        def flipped(self: SnapshotReader) -> bytes:
            data = bytearray(chunk(self))
            if len(data) > 40:
                data[-20] ^= 4
            return bytes(data)

        patch.setattr(SnapshotReader, "chunk", flipped)
        for start in nodes.held_snapshots:
            start()
        nodes.run()
    assert "snapshot_installed" not in victim.observer.names()
    nodes.hold_snapshots = False
    nodes.until(nodes.caught_up, "the next snapshot")
    assert "snapshot_installed" in victim.observer.names()


@pytest.mark.slow
def test_snapshots_on_their_way_are_bounded_and_nobody_is_forgotten() -> None:
    """At most two leave a node at once; the third follower is served when one has arrived."""
    nodes = InProcessCluster(3, shards=3, snapshots_out_max=1)
    leader = nodes[1]
    for shard in (ShardId(1), ShardId(2), ShardId(3)):
        nodes.make_leader(leader, shard)
    victim = nodes[2]
    nodes.away(victim)
    for shard in (ShardId(1), ShardId(2), ShardId(3)):
        for number in range(200):
            nodes.put(leader, b"%d" % number, timeout_ns=10_000 * NS_PER_MS, run=False)
        nodes.run()
        leader.engine.storage.checkpointer.begin(leader.replica(shard))
        nodes.run()
    nodes.tick(3)
    nodes.hold_snapshots = True
    victim.start()
    nodes.tick(20)
    assert 1 == len(leader.engine.storage.snapshots._outgoing)
    nodes.hold_snapshots = False
    for start in nodes.held_snapshots:
        start()
    nodes.until(lambda: all(nodes.caught_up(ShardId(s)) for s in (1, 2, 3)), "all to be level", ticks=400)


@pytest.mark.slow
def test_log_after_a_snapshot_on_its_way_is_kept() -> None:
    """The leader keeps the log after a snapshot in transit, so that its receiver does not need another one."""
    nodes = InProcessCluster(3, trailing_log_bytes=0)
    leader = nodes.lead()
    follower = others(nodes, leader)[0]

    def write_and_checkpoint() -> None:
        for number in range(20):
            nodes.put(leader, b"k%d" % number, bytes(100))
        leader.engine.storage.checkpointer.begin(leader.replica())
        nodes.run()
        nodes.tick()

    nodes.away(follower)
    write_and_checkpoint()
    nodes.hold_snapshots = True
    follower.start()
    nodes.until(lambda: bool(nodes.held_snapshots), "a snapshot to be on its way")
    sent = leader.replica().log.snapshot()
    assert sent is not None
    for _ in range(3):
        write_and_checkpoint()
    assert leader.replica().log.start_index == sent.index
    nodes.hold_snapshots = False
    for start in nodes.held_snapshots:
        start()
    nodes.until(lambda: nodes.caught_up(SHARD), "the follower to be level")
    assert 1 == leader.engine.storage.snapshots.sent
    write_and_checkpoint()
    assert leader.replica().log.start_index > sent.index


@pytest.mark.slow
def test_replica_that_needs_a_snapshot_catches_up_while_clients_write() -> None:
    """A replica catches up by snapshot although more is written meanwhile than the log normally keeps."""
    limits = {"log_bytes_per_checkpoint": 16 << 10, "trailing_log_bytes": 4 << 10, "log_bytes_max": 96 << 10}
    nodes = InProcessCluster(3, segment_bytes=16 << 10, **limits)
    leader = nodes.lead()
    follower = others(nodes, leader)[0]

    def write(count: int) -> None:
        for number in range(count):
            nodes.put(leader, b"k%d" % (number % 10), bytes(3_000))
            nodes.tick()

    nodes.away(follower)
    write(60)
    nodes.hold_snapshots = True
    follower.start()
    nodes.until(lambda: bool(nodes.held_snapshots), "a snapshot to be on its way")
    taken = leader.engine.storage.checkpointer.checkpoints
    write(60)
    assert leader.engine.log.wal.log_bytes > limits["log_bytes_max"]
    assert leader.engine.storage.checkpointer.checkpoints - taken < 20, "a checkpoint frees nothing now"
    nodes.hold_snapshots = False
    for start in nodes.held_snapshots:
        start()
    write(10)
    nodes.until(nodes.caught_up, "the follower to be level")
    assert 1 == [fields["shard"] for fields in follower.observer.of("snapshot_installed")].count(SHARD)
    write(10)
    assert leader.engine.log.wal.bytes_needed() <= limits["log_bytes_max"]


def test_log_is_not_kept_for_followers_without_end() -> None:
    """The log is not kept for a follower beyond eight times its limit, on a nearly full disk, or if the follower is
    gone.
    """
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    follower = others(nodes, leader)[0]
    replica, engine = leader.replica(), leader.engine
    for number in range(5):
        nodes.put(leader, b"k%d" % number)
    nodes.tick(5)
    last = replica.raft.last_index
    progress = replica.raft.progress[follower.replica().replica_id]
    progress.match = Index(2)
    needed = engine.storage.checkpointer.log_compactor._needed_after
    assert needed(replica) == 2
    progress.pending_snapshot = Index(4)
    assert needed(replica) == 4, "the snapshot on its way brings what is before it"
    sent = engine.storage.snapshots._outgoing
    sent[follower.replica().replica_id] = OutgoingSnapshot(replica, SimpleNamespace(meta=SimpleNamespace(index=3)))
    assert needed(replica) == 3, "nor does one that was asked for because a state was lost, and not the log"
    sent.clear()
    progress.pending_snapshot = Index(0)
    settings = engine.core.env.settings
    engine.storage.checkpointer.log_compactor._settings = with_settings(
        settings, log_bytes_max=engine.log.wal.log_bytes // 8 - 1
    )
    assert needed(replica) == last
    engine.storage.checkpointer.log_compactor._settings = with_settings(
        settings, log_bytes_max=engine.log.wal.log_bytes // 8 + 1
    )
    assert needed(replica) == 2
    engine.storage.checkpointer.log_compactor.log_bytes_max = engine.log.wal.log_bytes // 8 + 1
    leader.disk_free = 2 * settings.storage.disk_free_bytes_min - 1
    assert needed(replica) == last
    engine.storage.checkpointer.log_compactor._settings, leader.disk_free = settings, 1 << 40
    nodes.away(follower)
    assert needed(replica) == last


def test_snapshot_of_an_earlier_leader_is_not_wasted() -> None:
    """A snapshot is installed although the leadership changed while it was in transit."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    follower, third = others(nodes, leader)
    nodes.away(follower)
    for number in range(20):
        nodes.put(leader, b"k%d" % number)
    nodes.tick(3)
    for node in (leader, third):
        node.engine.storage.checkpointer.begin(node.replica())
        nodes.run()
    nodes.hold_snapshots = True
    follower.start()
    nodes.until(lambda: bool(nodes.held_snapshots), "a snapshot to be on its way")
    chunk, changed = SnapshotReader.chunk, False

    def slow(self: SnapshotReader) -> bytes:
        nonlocal changed
        if not changed:
            changed = True
            nodes.make_leader(third)
            nodes.tick(3)
        return chunk(self)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SnapshotReader, "chunk", slow)
        nodes.held_snapshots.pop(0)()
    nodes.until(nodes.caught_up, "the follower to be level")
    assert 1 == follower.observer.names().count("snapshot_installed")
    assert third.leads()


def test_snapshot_whose_acknowledgement_was_lost_is_not_offered_for_ever() -> None:
    """If a snapshot's acknowledgement is lost, the refusal of the next offer tells the leader how far the follower
    is.
    """
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    follower = others(nodes, leader)[0]
    nodes.away(follower)
    for number in range(5):
        nodes.put(leader, b"k%d" % number)
    leader.engine.storage.checkpointer.begin(leader.replica())
    nodes.run()
    nodes.tick(3)
    follower.start()
    send = follower.network.send

    def acknowledgements_are_lost(node: NodeId, shard: ShardId, message: Message) -> None:
        if not isinstance(message, AppendEntriesReply) or message.rejected:
            send(node, shard, message)

    transfer = leader.network.send_snapshot

    def outcome_is_lost(*args: Any) -> None:
        transfer(*args[:-1], lambda ok: args[-1](False))

    follower.network.send = acknowledgements_are_lost  # type: ignore[method-assign]
    leader.network.send_snapshot = outcome_is_lost  # type: ignore[method-assign]
    nodes.until(lambda: "snapshot_installed" in follower.observer.names(), "the snapshot to be installed")
    follower.network.send = send  # type: ignore[method-assign]
    leader.network.send_snapshot = transfer  # type: ignore[method-assign]
    nodes.until(
        lambda: leader.replica().raft.progress[follower.replica().replica_id].match == leader.replica().raft.last_index,
        "the leader to know",
    )
    assert 1 == follower.observer.names().count("snapshot_installed")


def test_failed_checkpoint_is_tried_again_after_a_pause(begun: Begun) -> None:
    """The pause counts from the failure, however long the node has been running."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    nodes.tick(checkpoints.RETRY_TICKS)
    node.engine.storage.checkpointer.request(node.replica())
    nodes.put(node, KEY)
    nodes.until(lambda: bool(begun), "the first attempt")
    begun.pop()(StorageFull("no room"))
    nodes.tick(checkpoints.RETRY_TICKS - 1)
    assert [] == begun
    nodes.tick(2)
    assert 1 == len(begun)


@pytest.mark.parametrize(("anew", "expected"), [(False, 1), (True, 2)])
def test_running_checkpoint_serves_a_request_unless_that_needs_the_present_state(anew: bool, expected: int) -> None:
    """A caller that asks at each tick until it has space causes no second checkpoint, and cancels no other request."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    checkpointer = node.engine.storage.checkpointer
    checkpointer.begin(node.replica())
    checkpointer.request(node.replica(), anew=anew)
    checkpointer.request(node.replica())
    nodes.tick(15)
    assert expected == checkpointer.checkpoints


def test_checkpoint_that_joins_an_earlier_flush_is_repeated_for_a_request() -> None:
    """That flush has frozen the state before the request was made."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    checkpointer = node.engine.storage.checkpointer
    node.engine.storage.flusher.flush(node.replica(), lambda: None)
    checkpointer.request(node.replica(), anew=True)
    checkpointer.begin(node.replica())
    nodes.tick(15)
    assert 2 == checkpointer.checkpoints


def test_request_makes_one_checkpoint() -> None:
    """A request for a checkpoint is forgotten once that is durable."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    node.engine.storage.checkpointer.request(node.replica())
    nodes.tick(5)
    assert 1 == node.engine.storage.checkpointer.checkpoints
