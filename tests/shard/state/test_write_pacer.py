"""Snapshots and backups under writes that would fill the sender's disk, on nodes in this process."""

from collections.abc import Callable
from random import Random

import pytest

from raftcache.errors import PreconditionFailed
from raftcache.model.ids import CATALOG_SHARD, ShardId
from raftcache.shard.raft_groups.log_latency import STUCK_NS
from raftcache.shard.replica.write_gates import PACE_TICKS
from raftcache.shard.rpc.messages import MakeBackupCopyRequest, ReadBackupCopyRequest
from raftcache.shard.state import snapshots, write_pacer
from raftcache.shard.state.backups import INTERRUPTED_NS
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Delete
from raftcache.storage.state.commit_stream import SnapshotReader
from tests.framework.fakes.state import LEAF_RECORDS, PagedExport
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, PendingRequest, administer
from tests.framework.nodes.replica_state import checkpoint

PIECES = 40
"""A transfer reads one piece in each tick."""
ROOM_BYTES = 1 << 20
CLIENTS = 16
OTHER_SHARD = ShardId(2)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PagedExport, "pieces", PIECES)
    monkeypatch.setattr(write_pacer, "PROGRESS_BYTES", 1)


class BusyCluster(InProcessCluster):
    """Three nodes whose clients overwrite random keys. Unpaced, that takes a tenth of `ROOM_BYTES` in each tick."""

    def __init__(self, shards: int = 1) -> None:
        super().__init__(3, shards=shards, memtable_bytes=8 << 10, disk_free_bytes_min=ROOM_BYTES // 8)
        self.leader = self.lead()
        self.lead(ShardId(shards))
        self.follower = next(node for node in self if node is not self.leader)
        self.written = 0
        self.shard = SHARD
        self._draw = Random(1)
        self._waiting: list[PendingRequest] = []
        self._measure: Callable[[], None] = lambda: None
        self.load(10)

    def leave_room(self, node: InProcessNode) -> None:
        """Gives the disk of `node` only `ROOM_BYTES` for the growth of its database and its log."""

        def used() -> int:
            return node.disk.size_of(node.replica().state.files.data_path) + node.engine.log.wal.stats.bytes

        size = used() + ROOM_BYTES + self.settings.storage.disk_free_bytes_min
        self._measure = lambda: setattr(node, "disk_free", size - used())
        self._measure()

    def room(self, node: InProcessNode) -> int:
        return node.disk_free - self.settings.storage.disk_free_bytes_min

    def load(self, ticks: int = 1) -> int:
        """Lets each client write once per tick, and returns the number of finished writes. None may fail."""
        before = self.written
        for _ in range(ticks):
            while len(self._waiting) < CLIENTS:
                if self.leader.engine.owner(slot_of(key := b"%d" % self._draw.randrange(150))) == self.shard:
                    self._waiting.append(self.put(self.leader, key, bytes(1000), run=False))
            self.run()
            self._measure()
            self.tick()
            assert all(each.result.succeeded for each in self._waiting if each.replies)
            self._waiting = [each for each in self._waiting if not each.replies]
            self.written += CLIENTS - len(self._waiting)
        return self.written - before

    def begin_backup(self) -> Callable[[], tuple[bytes, bool]]:
        """Begins a backup at the follower, and returns the function that reads its next piece."""
        backups = self.follower.engine.storage.backups
        while not (copy := backups.on_make(MakeBackupCopyRequest(7, SHARD, 0)).copy):
            self.run()
        return lambda: backups.on_read(ReadBackupCopyRequest(7, SHARD, copy, backups.sent_bytes))

    def begin_snapshot(self) -> None:
        """Makes the leader begin a snapshot for the follower, which waits in `held_snapshots`."""
        self.away(self.follower)
        self.load(2)
        self.leader.engine.storage.checkpointer.begin(self.leader.replica())
        self.tick(2)
        self.hold_snapshots = True
        self.follower.start()
        self.leave_room(self.leader)
        self.until(lambda: bool(self.held_snapshots), "a snapshot to be on its way")
        self.hold_snapshots = False

    def send_under_load(self) -> None:
        chunk = SnapshotReader.chunk
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SnapshotReader, "chunk", lambda reader: (self.load(), chunk(reader))[1])
            self.held_snapshots.pop()()


@pytest.fixture
def nodes() -> BusyCluster:
    return BusyCluster()


@pytest.mark.slow
def test_backup_from_a_follower_slows_the_leaders_writes(nodes: BusyCluster) -> None:
    """The backup is read to its end, writes go on all the time, and a good part of the room stays free."""
    nodes.leave_room(nodes.follower)
    read = nodes.begin_backup()
    written = [(read(), nodes.load())[1] for _ in range(PIECES)]

    assert all(any(written[lo : lo + 10]) for lo in range(0, PIECES, 10))
    assert nodes.room(nodes.follower) > ROOM_BYTES // 3
    assert "slowing writes" in str(nodes.follower.server.status())
    assert (b"", True) == read()


@pytest.mark.slow
def test_writes_are_not_slowed_on_a_disk_with_room(nodes: BusyCluster) -> None:
    """Every client finishes a write in every tick."""
    read = nodes.begin_backup()
    assert [CLIENTS] * 10 == [(read(), nodes.load())[1] for _ in range(10)]
    assert [] == nodes.follower.engine.storage.write_pacer.notices()


@pytest.mark.slow
def test_one_snapshot_is_enough_under_load(nodes: BusyCluster) -> None:
    """The follower catches up at the first attempt, and afterwards writes have their full speed."""
    nodes.begin_snapshot()
    nodes.send_under_load()
    assert nodes.room(nodes.leader) > ROOM_BYTES // 3
    nodes.tick(PACE_TICKS + 1)
    assert 2 * CLIENTS == nodes.load(2)
    nodes.until(nodes.caught_up, "the follower to be level")
    assert [True] == [event["ok"] for event in nodes.leader.observer.of("snapshot_sent")]


@pytest.mark.slow
def test_writes_to_other_shards_do_not_fill_the_log_that_a_snapshot_keeps() -> None:
    """All shards of a node share its log."""
    nodes = BusyCluster(shards=2)
    nodes.begin_snapshot()
    nodes.shard, before = OTHER_SHARD, nodes.written
    nodes.send_under_load()
    assert nodes.room(nodes.leader) > 2 * ROOM_BYTES // 3
    assert nodes.written > before + PIECES


@pytest.mark.slow
def test_stalled_backup_client_neither_holds_writes_nor_fills_the_disk(nodes: BusyCluster) -> None:
    """After a few seconds writes have their full speed, and the backup loses its copy."""
    nodes.leave_room(nodes.follower)
    read = nodes.begin_backup()
    nodes.load(write_pacer.STALL_TICKS + PACE_TICKS + 1)
    assert 4 * CLIENTS == nodes.load(4)
    with pytest.raises(PreconditionFailed, match="not read for a while"):
        read()
    nodes.follower.clock.advance_ms(INTERRUPTED_NS // 1_000_000)
    assert [] == nodes.follower.engine.storage.write_pacer.notices() + nodes.follower.engine.storage.backups.notices()
    assert "disk_low" not in nodes.follower.observer.names()


@pytest.mark.slow
def test_stalled_receiver_neither_holds_writes_nor_fills_the_disk(nodes: BusyCluster) -> None:
    """The commit is released before the transfer times out, and the next snapshot arrives."""
    nodes.begin_snapshot()
    nodes.load(write_pacer.STALL_TICKS + PACE_TICKS + 1)
    assert 6 * CLIENTS == nodes.load(6)
    assert [] == nodes.leader.replica().state.state_copies.streams
    assert "disk_low" not in nodes.leader.observer.names()
    nodes.held_snapshots.pop()()
    nodes.until(nodes.caught_up, "the follower to be level")


@pytest.mark.slow
def test_limit_ends_with_the_node_that_has_set_it(nodes: BusyCluster) -> None:
    """A sender that dies while it holds all writes back does so no longer."""
    nodes.leader.engine.storage.write_pacer.on_limit((nodes.follower.node, {SHARD: 0}))
    assert 0 == nodes.load(PACE_TICKS - 1)
    assert nodes.load(3) >= 2 * CLIENTS


def test_limit_of_one_node_does_not_lift_that_of_another(nodes: BusyCluster) -> None:
    """The sender with the least room decides."""
    nodes.leader.engine.storage.write_pacer.on_limit((nodes.follower.node, {SHARD: 0}))
    nodes.leader.engine.storage.write_pacer.on_limit((nodes.leader.node, {SHARD: ROOM_BYTES}))
    assert 0 == nodes.load()


@pytest.mark.slow
def test_catalog_is_never_limited(nodes: BusyCluster) -> None:
    """An operator must be able to change a cluster whose writes wait for a snapshot."""
    nodes.begin_snapshot()
    administer(nodes, nodes.leader.administration.change_setting("jobs.bytes-per-second", "1MiB"))
    nodes.load(2)
    limited = {replica.shard for node in nodes for _, replica in node.engine.storage.write_pacer._gates}
    assert (True, False) == (SHARD in limited, CATALOG_SHARD in limited)


@pytest.mark.slow
def test_rate_limit_of_a_move_gives_way_to_slowed_writes(nodes: BusyCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """At a low rate the snapshot would count as stalled, and never arrive."""
    administer(nodes, nodes.leader.administration.change_setting("jobs.bytes-per-second", "1MiB"))
    nodes.begin_snapshot()
    listed = nodes.leader.engine.metadata.shards[SHARD]
    monkeypatch.setattr(type(listed), "receiving_nodes", lambda _: [nodes.follower.node])
    assert nodes.paces[-1]() > 0
    nodes.load(20)
    assert 0 == nodes.paces[-1]()


@pytest.mark.slow
@pytest.mark.interpreted
def test_sender_keeps_its_leadership_unless_it_is_stuck(nodes: BusyCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Sending slows a disk, so each leader would hand over in turn, and no snapshot would ever arrive."""
    monkeypatch.setattr(snapshots, "COSTLY_BYTES", 0)
    nodes.begin_snapshot()
    nodes.leader.replica().state.state_copies.streams[0].read_file()
    latency = nodes.leader.engine.log.latency
    monkeypatch.setattr(type(latency), "is_slow", lambda each: each is latency)
    monkeypatch.setattr(type(latency), "current_ns", lambda each: STUCK_NS - 1 if each is latency else 0)
    nodes.tick(20)
    assert nodes.leader.leads()
    monkeypatch.setattr(type(latency), "current_ns", lambda each: STUCK_NS if each is latency else 0)
    nodes.tick(20)
    assert not nodes.leader.leads()


@pytest.mark.slow
def test_full_sender_keeps_a_snapshot_whose_pages_were_replaced_before_it_began(nodes: BusyCluster) -> None:
    """The checkpoint retains those pages anyway, and a full node takes no newer one."""
    nodes.leader.engine.storage.checkpointer.begin(replica := nodes.leader.replica())
    nodes.load(4)
    assert replica.state.pages.retained_bytes() > 0
    nodes.leader.disk_free = 0
    nodes.leader.engine.storage.write_pacer.add_snapshot(replica, reader := replica.state.state_copies.open_snapshot())
    nodes.tick(2)
    assert reader.error is None


@pytest.mark.slow
def test_follower_that_stores_no_writes_slows_none(nodes: BusyCluster) -> None:
    """The two other voters go on while a backup is read from a full disk."""
    read = nodes.begin_backup()
    nodes.follower.disk_free = 0
    nodes.tick(2)
    assert [CLIENTS] * 5 == [(read(), nodes.load())[1] for _ in range(5)]


@pytest.mark.slow
def test_deleted_values_take_no_allowance(nodes: BusyCluster) -> None:
    """Their pages stay where they are, so writes need not make up for them."""
    for number in range(2 * LEAF_RECORDS + 1):  # Nothing else that is written shares the leaf of the large value.
        nodes.put(
            nodes.leader, b"key %02d" % number, bytes(ROOM_BYTES * 3 // 4 if number == LEAF_RECORDS else 1), run=False
        )
    nodes.tick(3)
    checkpoint(nodes, nodes.follower)
    read = nodes.begin_backup()
    nodes.leave_room(nodes.follower)
    nodes.tick()
    nodes.ask(nodes.leader, Delete(b"key %02d" % LEAF_RECORDS))
    nodes.tick()
    checkpoint(nodes, nodes.follower)
    nodes.tick(2)
    assert not read()[1]


@pytest.mark.slow
def test_write_above_the_limit_uses_up_the_next_ones(nodes: BusyCluster) -> None:
    """Otherwise one write would pass in every tick, however large it is."""
    limit = nodes.follower.node, {SHARD: 300}
    assert 2 <= sum((nodes.leader.engine.storage.write_pacer.on_limit(limit), nodes.load())[1] for _ in range(12)) <= 4
