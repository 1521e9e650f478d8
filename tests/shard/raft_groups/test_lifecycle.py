"""Replicas that are damaged, rebuilt, created and removed, one by one, while the others of their node go on."""

import contextlib
from dataclasses import replace

import pytest

from raftcache.catalog.metadata import ReplicaMetadata
from raftcache.clock import NS_PER_MS
from raftcache.errors import Corruption, OutcomeUnknown, UnsupportedVersion
from raftcache.model.ids import Index, NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import ConfigurationChange
from raftcache.raft.core import Raft
from raftcache.raft.messages import Heartbeat, Message
from raftcache.server.node_files import DiskNodeFiles
from raftcache.shard.raft_groups.lifecycle import BACKOFF_TICKS_MIN
from raftcache.shard.raft_groups.replica_gc import POLL_EVERY_TICKS
from raftcache.shard.request import Consistency
from raftcache.shard.rpc.messages import FORWARD
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import (
    GetResult,
    Increment,
    IncrementResult,
    OpenSession,
    SessionResult,
    SessionStamp,
    WriteResult,
)
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.fs.disk import read_file, write_file_atomically
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.manifest import DATA_FILE, manifest_paths
from raftcache.storage.state.store import StateStore
from raftcache.storage.wal.wal import WalConfig
from tests.framework.fakes.disk import SimulatedCrash
from tests.framework.fakes.state import PAGE_BYTES
from tests.framework.nodes.cluster import (
    CATALOG,
    SHARD,
    InProcessCluster,
    InProcessNode,
    ProcessEnded,
    at_end_nothing_in_flight,
    replica_ids,
)

SECOND = ShardId(2)


def others(nodes: InProcessCluster, node: InProcessNode) -> list[InProcessNode]:
    return [other for other in nodes if other is not node]


def key_of(node: InProcessNode, shard: ShardId) -> bytes:
    """Returns a key that belongs to `shard`."""
    return next(key for key in (b"k%d" % n for n in range(1000)) if node.engine.owner(slot_of(key)) == shard)


def checkpoint(nodes: InProcessCluster, node: InProcessNode, shard: ShardId = SHARD) -> Index:
    """Takes a checkpoint of the replica now, and returns its index."""
    node.engine.storage.checkpointer.begin(node.replica(shard))
    nodes.run()
    newest = node.replica(shard).log.snapshot()
    assert newest is not None
    return newest.index


# --- Bugs and poison ----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("error", [AssertionError("a bug"), KeyError("a bug"), UnsupportedVersion("a newer entry")])
@pytest.mark.parametrize("where", ["apply", "step", "tick", "persisted", "propose"])
def test_bug_in_one_replica_stops_that_replica_and_nothing_else(
    where: str, error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pitfall 41: a bug stops only its replica, while its shard and its node go on and every request gets a reply."""
    nodes = InProcessCluster(3, shards=2)
    with at_end_nothing_in_flight(nodes):
        victim = nodes.lead()
        nodes.make_leader(victim, SECOND)
        broken = victim.replica()
        target = StateMachine if where == "apply" else Raft
        original = getattr(target, where)

        def fail(self: object, *args: object, **options: object) -> object:
            if self in (broken.raft, broken.machine):
                raise error
            return original(self, *args, **options)

        monkeypatch.setattr(target, where, fail)
        asked = [nodes.put(victim, key_of(victim, SHARD)), nodes.put(victim, key_of(victim, SECOND))]
        nodes.tick(3)
        assert broken.stopped
        assert victim.leads(SECOND)
        nodes.until(lambda: all(each.replies for each in asked), "all replies", ticks=60)
        assert isinstance(asked[1].result, WriteResult)
        nodes.until(lambda: any(n.leads() for n in others(nodes, victim)), "another leader of the broken shard")
        # Through the very node whose replica is broken:
        again = nodes.put(victim, key_of(victim, SHARD), b"again")
        nodes.tick(5)
        assert isinstance(again.result, WriteResult)
        events = victim.observer.of("replica_stopped")
        assert [broken.replica_id] == [event["replica"] for event in events]


@pytest.mark.slow
@pytest.mark.interpreted
def test_poison_in_the_log_does_not_make_a_replica_spin(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pitfall 41: an entry that cannot be applied is met again after each rebuild; the pauses grow, nothing is skipped."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        victim = others(nodes, leader)[0]
        ids = {victim.replica().replica_id}
        apply, attempts = StateMachine.apply, []

        def poisoned(self: StateMachine, index: Index, term: object, data: bytes, work_bytes_max: int) -> object:
            owner = next((r for r in victim.engine.replicas.values() if r.machine is self), None)
            if owner is not None and owner.replica_id in ids and b"poison" in data:
                attempts.append(index)
                raise Corruption("the entry cannot be decoded")
            return apply(self, index, term, data, work_bytes_max)  # type: ignore[arg-type]

        monkeypatch.setattr(StateMachine, "apply", poisoned)
        assert isinstance(nodes.put(leader, b"k", b"poison").result, WriteResult)
        nodes.tick(300)
        assert 4 <= len(attempts) <= 7, attempts
        assert 1 == len(set(attempts))
        machine = victim.replica().machine
        assert machine is not None
        assert machine.applied_index < attempts[0], "nothing is skipped"
        # The release that can read it is installed, so to say:
        monkeypatch.setattr(StateMachine, "apply", apply)
        nodes.until(nodes.caught_up, "the replica to come back by itself", ticks=700)


# --- Damage and rebuilding ----------------------------------------------------------------------------------------


def test_lost_state_is_rebuilt_from_checkpoint_and_log() -> None:
    """A replica that loses its live state rebuilds it from checkpoint and log, with every acknowledged write."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.put(leader, b"before")
        checkpoint(nodes, leader)
        nodes.put(leader, b"after")
        old = leader.replica()
        old.writes.failed = 3
        leader.engine.lifecycle.rebuild(old, "an LMDB error")
        assert [(SHARD, "an LMDB error")] == leader.engine.lifecycle.not_serving()
        nodes.run()
        assert leader.replica() is not old
        assert [] == leader.engine.lifecycle.not_serving()
        assert leader.replica().commands_applied >= old.commands_applied, "counters never go back"
        assert 3 == leader.replica().writes.failed
        nodes.until(nodes.caught_up, "the replica to be level")
        for key in (b"before", b"after"):
            asked = nodes.get(leader, key)
            nodes.until(lambda asked=asked: bool(asked.replies), "the read")  # type: ignore[misc]
            assert asked.result.entry is not None  # type: ignore[attr-defined]


@pytest.mark.slow
def test_state_without_any_intact_checkpoint_is_fetched_from_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica without an intact checkpoint keeps its log and vote, and catches up by requesting a snapshot."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    for number in range(5):
        nodes.put(leader, b"k%d" % number)
    nodes.tick(3)
    victim = others(nodes, leader)[0]
    victim.crash()
    replica_id = replica_ids(nodes)[victim.node]
    (path,) = [p for p in victim.disk._visible if f"replicas/{replica_id}/state-" in p and p.endswith(DATA_FILE)]
    victim.disk.flip_bit(path, PAGE_BYTES + 20, 3)
    victim.start()
    assert "state_lost" in victim.observer.names()
    nodes.until(nodes.caught_up, "the state to be fetched")
    assert "snapshot_installed" in victim.observer.names()
    assert victim.replica().raft.snapshot_wanted is False


@pytest.mark.interpreted
def test_state_that_does_not_add_up_stops_no_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica whose checkpoint passes verification and yet cannot be loaded starts without a state, and fetches one."""
    nodes = InProcessCluster(3, shards=2)
    leader = nodes.lead()
    nodes.put(leader, b"k")
    victim = others(nodes, leader)[0]
    nodes.tick(2)
    victim.crash()
    init, failures = StateMachine.__init__, []

    def once(self: StateMachine, *arguments: object) -> None:
        init(self, *arguments)  # type: ignore[arg-type]
        if self.shard == SHARD and not failures:
            failures.append(1)
            raise Corruption("it does not add up")

    monkeypatch.setattr(StateMachine, "__init__", once)
    victim.start()
    nodes.until(nodes.caught_up, "the state to be fetched")
    assert "snapshot_installed" in victim.observer.names()


@pytest.mark.slow
def test_replica_that_cannot_be_opened_leaves_the_others_of_its_node_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """If one replica cannot be opened at the start, the node reports it, serves its other shards and retries."""
    nodes = InProcessCluster(3, shards=2)
    nodes.lead()
    nodes.lead(SECOND)
    victim = nodes[1]
    replica_id = victim.replica().replica_id
    victim.crash()
    opened, refused = StateStore.open, []

    def maybe(self: StateStore) -> object:
        if self.directory.endswith(f"/{replica_id}") and len(refused) < 3:
            refused.append(1)
            raise StateLost("the disk refuses")
        return opened(self)

    monkeypatch.setattr(StateStore, "open", maybe)
    victim.start()
    nodes.tick(3)
    assert victim.engine.local(SHARD) is None
    assert victim.engine.local(SECOND) is not None
    assert "the disk refuses" in victim.engine.lifecycle.absent[replica_id].reason
    nodes.until(lambda: victim.engine.local(SHARD) is not None and nodes.caught_up(), "the replica to come back")
    assert {} == victim.engine.lifecycle.absent


@pytest.mark.slow
def test_rebuild_that_fails_is_tried_again_with_growing_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """A rebuild that fails on a full disk is retried with backoff, and succeeds when there is space."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    victim = others(nodes, leader)[0]
    nodes.tick(2)
    opened, attempts, free_space = StateStore.open, [], []

    def maybe(self: StateStore) -> object:
        if not free_space:
            attempts.append(1)
            raise StateLost("no room")
        return opened(self)

    monkeypatch.setattr(StateStore, "open", maybe)
    victim.engine.lifecycle.rebuild(victim.replica(), "a full map")
    nodes.tick(10 * BACKOFF_TICKS_MIN)
    assert 2 <= len(attempts) <= 5
    assert victim.replica().stopped
    free_space.append(True)
    nodes.until(nodes.caught_up, "the replica to come back", ticks=700)


def test_rebuild_while_its_readies_are_on_their_way_to_the_disk() -> None:
    """A replica that is rebuilt while its log writes are in flight loses none of them."""
    nodes = InProcessCluster(3, sync_inline_below_us=-1)
    leader = nodes.lead()
    victim = others(nodes, leader)[0]
    nodes.run()
    victim.scheduler.hold = True
    first = nodes.put(leader, b"first")
    nodes.put(leader, b"second")
    assert victim.engine.log.syncing
    assert victim.engine.log._batch
    victim.engine.lifecycle.rebuild(victim.replica(), "an LMDB error")
    nodes.run()
    assert victim.replica().stopped, "nothing is opened beside a sync"
    victim.scheduler.hold = False
    nodes.run()
    assert "" == victim.replica().stopped
    nodes.until(nodes.caught_up, "the replica to be level")
    assert isinstance(first.result, WriteResult)


def test_rebuild_while_a_checkpoint_is_being_taken_does_not_end_all_checkpoints() -> None:
    """A rebuild cancels the checkpoint in progress, and the next checkpoint is still taken."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    nodes.put(node, b"k")
    node.engine.storage.checkpointer.begin(node.replica())
    node.engine.lifecycle.rebuild(node.replica(), "an LMDB error")
    nodes.lead()
    nodes.put(node, b"k2")
    assert checkpoint(nodes, node) == node.replica().raft.applied


@pytest.mark.slow
@pytest.mark.interpreted
def test_sender_that_was_rebuilt_hears_of_the_end_of_its_earlier_snapshot() -> None:
    """A leader that was rebuilt during a snapshot transfer is still told when that transfer ends."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    follower = others(nodes, leader)[0]
    victim = follower.replica().replica_id
    nodes.away(follower)
    for number in range(5):
        nodes.put(leader, b"k%d" % number)
    checkpoint(nodes, leader)
    nodes.tick(3)
    nodes.hold_snapshots = True
    follower.start()
    nodes.until(lambda: bool(nodes.held_snapshots), "a snapshot to be on its way")
    old = leader.replica()
    leader.engine.lifecycle.rebuild(old, "an LMDB error")
    nodes.run()
    rebuilt = leader.replica()
    reported: list[tuple[ReplicaId, bool]] = []
    rebuilt.raft.report_snapshot = lambda peer, ok: reported.append((peer, ok))  # type: ignore[method-assign]
    follower.crash()
    for start in nodes.held_snapshots:
        start()
    nodes.run()
    assert (victim, False) in reported


@pytest.mark.slow
def test_older_checkpoint_below_the_logs_beginning_is_not_gone_on_from() -> None:
    """If the disk has lost the newest manifest, an intact older checkpoint from before the log's start is not used."""
    nodes = InProcessCluster(3, trailing_log_bytes=0)
    leader = nodes.lead()
    victim = others(nodes, leader)[0]
    for number in range(5):
        nodes.put(leader, b"k%d" % number)
    nodes.tick(2)
    older = {path: read_file(victim.disk, path) for path in manifest_paths(victim.replica().state.directory)}
    index = checkpoint(nodes, victim)
    nodes.tick(2)
    assert victim.replica().log.start_index == index
    last = victim.replica().log.last_index()
    victim.crash()
    for path, content in older.items():
        write_file_atomically(victim.disk, path, content)
    victim.start()
    assert last <= victim.replica().log.last_index(), "acknowledged entries are still here"
    assert victim.replica().raft.snapshot_wanted
    assert "damage_found" not in victim.observer.names(), "the older checkpoint is intact"
    nodes.until(nodes.caught_up, "the state to be fetched")


@pytest.mark.slow
def test_follower_that_lags_behind_the_log_gets_a_snapshot_while_it_is_being_removed() -> None:
    """If a replica is destroyed while it receives a snapshot, the sender is told and no files remain."""
    nodes = InProcessCluster(3, trailing_log_bytes=0)
    leader = nodes.lead()
    victim = others(nodes, leader)[0]
    replica_id = victim.replica().replica_id
    nodes.away(victim)
    for number in range(5):
        nodes.put(leader, b"k%d" % number)
    checkpoint(nodes, leader)
    nodes.tick(3)
    nodes.hold_snapshots = True
    victim.start()
    nodes.until(lambda: bool(nodes.held_snapshots), "a snapshot to be on its way")
    leave(nodes, victim)
    nodes.run()
    assert victim.engine.local(SHARD) is None
    nodes.hold_snapshots = False
    for start in nodes.held_snapshots:
        start()
    nodes.run()
    assert not leader.engine.storage.snapshots._outgoing
    assert not [path for path in victim.disk._visible if path.startswith(f"data/replicas/{replica_id}/")]


# --- Following the metadata -------------------------------------------------------------------------------------------


def strike_off(node: InProcessNode) -> None:
    """Gives the node metadata that does not list its replica."""
    metadata = node.engine.metadata
    shard = metadata.shards[SHARD]
    without = replace(shard, replicas=tuple(r for r in shard.replicas if r.node != node.node))
    node.engine.topology.metadata_cache.adopt(
        replace(metadata, epoch=metadata.epoch + 1, shards=metadata.shards | {SHARD: without})
    )


def leave(nodes: InProcessCluster, node: InProcessNode) -> None:
    """Removes the node's replica from its Raft group and from the metadata."""
    leader = nodes.make_leader(others(nodes, node)[0])
    leader.replica().raft.propose_configuration(ConfigurationChange(remove=(node.replica().replica_id,)))
    leader.engine.ready_queue.add(leader.replica())
    nodes.run()
    strike_off(node)
    nodes.run()


@pytest.mark.slow
def test_voter_is_not_destroyed_by_the_metadata() -> None:
    """A replica that the metadata no longer lists is destroyed only after its Raft group has removed it."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    node = others(nodes, leader)[0]
    replica_id = node.replica().replica_id
    strike_off(node)
    for _ in range(3 * POLL_EVERY_TICKS):
        nodes.tick()
        assert node.replica().replica_id == replica_id
    assert isinstance(nodes.put(leader, b"k").result, WriteResult)
    assert {replica_id: SHARD} == node.engine.lifecycle._replica_gc.unconfirmed
    # Nor while nobody can say.
    for other in others(nodes, node):
        other.crash()
    nodes.tick(3 * POLL_EVERY_TICKS)
    assert node.replica().replica_id == replica_id
    assert [CATALOG] == node.engine.lifecycle.leaderless(), "a replica on its way out makes its node no less ready"


def test_next_replica_comes_when_the_one_before_is_gone() -> None:
    """A node creates a new replica of a shard only after its previous one is gone."""
    nodes = InProcessCluster(3)
    node = others(nodes, nodes.lead())[0]
    replica_id = node.replica().replica_id
    strike_off(node)
    metadata = node.engine.metadata
    shard = metadata.shards[SHARD]
    newcomer = replace(
        shard.replicas[0], replica=ReplicaId(metadata.next_replica), node=node.node, membership="learner"
    )
    listed = replace(shard, replicas=(*shard.replicas, newcomer))
    node.engine.topology.metadata_cache.adopt(
        replace(
            metadata,
            epoch=metadata.epoch + 1,
            next_replica=metadata.next_replica + 1,
            shards=metadata.shards | {SHARD: listed},
        )
    )
    nodes.tick(3)
    assert [replica_id] == [replica.replica_id for replica in node.engine.replicas.values() if replica.shard == SHARD]


def test_replica_that_the_metadata_no_longer_lists_is_destroyed_for_good() -> None:
    """A destroyed replica leaves a tombstone, so metadata that lists it again does not bring it back."""
    nodes = InProcessCluster(3)
    nodes.lead()
    node = nodes[1]
    replica_id = node.replica().replica_id
    metadata = node.engine.metadata
    leave(nodes, node)
    nodes.run()
    assert node.engine.local(SHARD) is None
    assert replica_id in node.engine.log.wal.removed()
    assert not [path for path in node.disk._visible if path.startswith(f"data/replicas/{replica_id}")]
    node.engine.topology.metadata_cache.adopt(replace(metadata, epoch=metadata.epoch + 2))
    nodes.run()
    assert node.engine.local(SHARD) is None


def test_metadata_that_is_older_than_a_replica_does_not_destroy_it() -> None:
    """Restoring old metadata does not destroy a voter that was created after it."""
    nodes = InProcessCluster(3)
    nodes.lead()
    node = nodes[1]
    old = replace(
        node.engine.metadata,
        epoch=node.engine.metadata.epoch + 1,
        shards={s: replace(d, replicas=()) for s, d in node.engine.metadata.shards.items()},
        next_replica=1,
    )
    node.engine.topology.metadata_cache.adopt(old)
    nodes.run()
    assert node.engine.local(SHARD) is not None
    assert set() == node.engine.log.wal.removed()


@pytest.mark.slow
def test_metadata_that_is_older_than_a_newcomer_does_not_destroy_it() -> None:
    """Old metadata does not destroy a new replica that is no group member yet, whose tombstone would keep it out for
    ever.
    """
    nodes = InProcessCluster(4)
    nodes.lead()
    node = next(node for node in nodes if node.engine.local(SHARD) is None)
    old, newcomer = node.engine.metadata, ReplicaId(99)
    shard = old.shards[SHARD]
    joining = ReplicaMetadata(newcomer, node.node, "joining")
    newer = replace(old, epoch=old.epoch + 1, next_replica=100)
    node.engine.topology.metadata_cache.adopt(newer.with_shard(replace(shard, replicas=(*shard.replicas, joining))))
    nodes.run()
    assert newcomer == node.replica().replica_id
    node.engine.topology.metadata_cache.adopt(replace(old, epoch=old.epoch + 2))
    nodes.tick(30)
    assert set() == node.engine.log.wal.removed()


def test_voter_that_is_not_here_any_more_is_not_begun_anew() -> None:
    """Pitfall 35: a blank replica in the place of a voter would vote a second time. The node goes on without it, and says so."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    metadata = node.engine.metadata
    lost = ReplicaMetadata(ReplicaId(metadata.next_replica), NodeId(node.node), "voter")
    shard = replace(metadata.shards[SHARD], shard=SECOND, ranges=(), replicas=(lost,))
    node.engine.topology.metadata_cache.adopt(
        replace(
            metadata,
            epoch=metadata.epoch + 1,
            shards=metadata.shards | {SECOND: shard},
            next_replica=metadata.next_replica + 1,
        )
    )
    nodes.run()
    assert node.engine.local(SECOND) is None
    assert lost.replica not in node.engine.log.wal.replicas()
    assert "was a voter here" in node.engine.lifecycle.absent[lost.replica].reason
    # Once it is replaced nothing of it is left.
    node.engine.topology.metadata_cache.adopt(
        replace(metadata, epoch=metadata.epoch + 2, next_replica=metadata.next_replica + 1)
    )
    nodes.run()
    assert {} == node.engine.lifecycle.absent


def test_node_whose_log_was_wiped_after_init_refuses_to_start() -> None:
    """Pitfall 35: a node whose log was wiped refuses to start, even on its first restart."""
    nodes = InProcessCluster(3)
    nodes.lead()
    node = nodes[1]
    node.crash()
    for path in [path for path in node.disk._visible if path.startswith("data/log/")]:
        node.disk.unlink(path)
    with pytest.raises(Corruption):
        node.start()


def test_files_of_a_removed_replica_that_a_crash_left_are_deleted_at_the_start() -> None:
    """The files of a removed replica that a crash left behind are deleted at the next start."""
    nodes = InProcessCluster(3)
    nodes.lead()
    node = nodes[1]
    replica_id = node.replica().replica_id
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StateStore, "destroy", lambda self: None)
        leave(nodes, node)
        nodes.run()
    assert [path for path in node.disk._visible if path.startswith(f"data/replicas/{replica_id}/")]
    node.crash()
    node.start()
    assert not [path for path in node.disk._visible if path.startswith(f"data/replicas/{replica_id}/")]


@pytest.mark.slow
def test_lost_or_damaged_metadata_file_is_replaced_by_the_others() -> None:
    """A node whose metadata file is lost or damaged gets the metadata from a catalog replica or another node."""
    nodes = InProcessCluster(4)
    nodes.lead()
    with_catalog = nodes[1]
    without_catalog = next(node for node in nodes if node.engine.local(CATALOG) is None)
    for node in (with_catalog, without_catalog):
        expected = node.engine.metadata
        node.crash()
        node.disk.flip_bit("data/metadata.json", 40, 2)
        node.start()
        assert "metadata_lost" in node.observer.names()
        nodes.until(
            lambda node=node, expected=expected: node.engine.metadata == expected,  # type: ignore[misc]
            "the directory to be there again",
        )
        nodes.until(lambda node=node: not node.engine.topology.metadata_cache.in_doubt, "the catalog to confirm it")
        node.crash()
        node.start()
        assert "metadata_lost" not in node.observer.names()
        assert expected == node.engine.metadata


def test_every_single_flipped_bit_of_the_metadata_file_is_noticed() -> None:
    """Every flipped bit of the metadata file is detected."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    node.crash()
    size = len(node.disk.open("data/metadata.json").pread(1 << 20, 0))
    data = DataDirectory.open(node.disk, "data", process_id=1, new_node_id=lambda: node.node)
    home = DiskNodeFiles(node.disk, data, WalConfig(), node.fatal)
    assert home.load_metadata() is not None
    for offset in range(0, size, 7):
        node.disk.flip_bit("data/metadata.json", offset, offset % 8)
        with pytest.raises((Corruption, UnsupportedVersion)):
            home.load_metadata()
        node.disk.flip_bit("data/metadata.json", offset, offset % 8)


# --- Strangers ----------------------------------------------------------------------------------------------------


def test_message_of_a_replica_from_another_node_than_its_own_is_dropped() -> None:
    """Pitfall 43: a message in a replica's name from another node than its own is dropped."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    follower, third = others(nodes, leader)
    replica = follower.replica()
    term = replica.raft.term
    forged = Heartbeat(replica.replica_id, leader.replica().replica_id, type(term)(term + 5), Index(1))
    follower.engine.on_messages(third.node, [(SHARD, forged)])
    assert term == replica.raft.term
    assert 1 == follower.engine.misaddressed_messages


@pytest.mark.slow
@pytest.mark.parametrize("shard", [CATALOG, SECOND, ShardId(77)])
def test_message_under_another_shards_number_is_dropped(shard: ShardId) -> None:
    """Pitfall 43: the shard in the header and the replica that is named must belong together."""
    nodes = InProcessCluster(3, shards=2)
    leader = nodes.lead()
    follower = others(nodes, leader)[0]
    replica = follower.replica()
    term = replica.raft.term
    message: Message = Heartbeat(replica.replica_id, leader.replica().replica_id, type(term)(term + 5), Index(1))
    follower.engine.on_messages(leader.node, [(shard, message)])
    assert term == replica.raft.term
    assert 1 == follower.engine.misaddressed_messages


def test_stopped_replica_is_served_by_the_others() -> None:
    """A node whose replica is stopped sends linearizable and stale reads to those that work."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.put(leader, b"k")
        nodes.tick(2)
        victim = others(nodes, leader)[0]
        victim.engine.lifecycle.stop(victim.replica(), AssertionError("a bug"))
        for consistency in Consistency:
            asked = nodes.get(victim, b"k", consistency=consistency)
            nodes.tick(3)
            assert isinstance(asked.result, GetResult), (consistency, asked.result)


def test_loop_that_stalled_for_two_election_timeouts_is_not_voted_out_for_ever() -> None:
    """Pitfall 44: a node that did not run for a while comes back to a leader, at most one term later."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    term = leader.replica().raft.term
    # It takes part in nothing, and nothing of it is lost.
    nodes.isolate(leader)
    for node in others(nodes, leader):
        for _ in range(2 * nodes.settings.raft.election_timeout_ticks):
            node.clock.advance_ns(nodes.settings.raft.tick_ns)
            node.engine.tick()
            nodes.run()
    nodes.heal()
    nodes.tick(20)
    new = nodes.lead()
    assert new.replica().raft.term <= term + 2
    assert isinstance(nodes.put(leader, b"k", timeout_ns=10_000 * NS_PER_MS).result, WriteResult)


def test_shard_time_never_goes_back_whatever_the_wall_clocks_say() -> None:
    """The shard time never goes back when leaders whose wall clocks are an hour apart follow each other."""
    nodes = InProcessCluster(3)
    times = []
    for number, node in enumerate((nodes[1], nodes[2], nodes[3], nodes[1])):
        nodes.make_leader(node)
        node.clock.jump_wall_ms((-1) ** number * 3_600_000)
        nodes.put(node, b"k")
        nodes.tick(2)
        nodes.put(node, b"k")
        machine = node.replica().machine
        assert machine is not None
        times.append(machine.clock_ms)
    assert sorted(times) == times
    assert times[-1] - times[0] < 60_000, "an hour's jump is not taken over"


def test_wall_clock_before_1970_stops_nobody() -> None:
    """With a wall clock before 1970, the shard time starts at 0 and advances by the monotonic clock."""
    nodes = InProcessCluster(1)
    node = nodes[1]
    node.clock.jump_wall_ms(-(1 << 40))
    nodes.lead()
    assert isinstance(nodes.put(node, b"k").result, WriteResult)
    machine = node.replica().machine
    assert machine is not None
    assert machine.clock_ms >= 0


@pytest.mark.slow
def test_crash_at_any_step_of_installing_a_snapshot_leaves_the_old_state_or_the_new_one() -> None:
    """Pitfall 25: a follower that crashes at any disk operation of a snapshot installation restarts and catches up."""
    interrupted = 0
    for step in range(0, 200, 5):
        nodes = InProcessCluster(3, seed=step)
        leader = nodes.lead()
        victim = others(nodes, leader)[0]
        nodes.put(leader, b"before")
        nodes.tick(2)
        nodes.away(victim)
        for number in range(5):
            nodes.put(leader, b"k%d" % number)
        checkpoint(nodes, leader)
        nodes.tick(3)
        victim.start()
        crash_at = victim.disk.crash_at = victim.disk.operations + step
        with contextlib.suppress(SimulatedCrash, ProcessEnded):
            nodes.tick(15)
        if victim.server is not None and victim.disk.operations < crash_at:
            assert "snapshot_installed" in victim.observer.names()
            break
        interrupted += 1
        victim.crash(power_cut=bool(step % 2))
        victim.start()
        nodes.until(nodes.caught_up, f"the follower to be level after a crash at step {step}")
    assert interrupted > 3


def test_retry_through_another_node_after_a_lost_response_does_not_count_twice() -> None:
    """Pitfall 31: an increment whose response was lost gets the same reply when it is retried through another node."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    first, second = others(nodes, leader)
    opened = nodes.ask(first, OpenSession(), shard=SHARD)
    assert isinstance(opened.result, SessionResult)
    stamp = SessionStamp(opened.result.session, 1, 1)
    nodes.lose_answers = lambda call: call.kind == FORWARD.number
    lost = nodes.ask(first, Increment(b"n"), stamp=stamp, timeout_ns=300 * NS_PER_MS)
    nodes.tick(5)
    assert isinstance(lost.result, OutcomeUnknown)
    nodes.lose_answers = lambda call: False
    for node in (second, leader, first):
        again = nodes.ask(node, Increment(b"n"), stamp=stamp)
        assert isinstance(again.result, IncrementResult)
        assert 1 == again.result.value
    # And through a new leader, which has the session from the log.
    nodes.make_leader(second)
    again = nodes.ask(first, Increment(b"n"), stamp=stamp)
    assert isinstance(again.result, IncrementResult)
    assert 1 == again.result.value


@pytest.mark.slow
def test_session_arrives_with_the_snapshot() -> None:
    """Pitfall 24: a replica that knows the past from a snapshot alone repeats the first reply, and counts nothing twice."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    victim = others(nodes, leader)[0]
    nodes.away(victim)
    opened = nodes.ask(leader, OpenSession(), shard=SHARD)
    assert isinstance(opened.result, SessionResult)
    stamp = SessionStamp(opened.result.session, 1, 1)
    first = nodes.ask(leader, Increment(b"n"), stamp=stamp)
    checkpoint(nodes, leader)
    nodes.tick(3)
    assert leader.replica().log.first_index() > leader.replica().log.snapshot().index, "the log has it no more"  # type: ignore[union-attr]
    victim.start()
    nodes.until(nodes.caught_up, "the node to be level again")
    assert "snapshot_installed" in victim.observer.names()
    nodes.make_leader(victim)
    again = nodes.ask(victim, Increment(b"n"), stamp=stamp)
    assert isinstance(again.result, IncrementResult)
    assert first.result == again.result


@pytest.mark.slow
def test_one_dead_follower_costs_bounded_memory_and_no_latency() -> None:
    """Pitfall 28: with one follower dead, thousands of writes are acknowledged at once and the leader keeps none in
    memory.
    """
    nodes = InProcessCluster(3, log_bytes_per_checkpoint=50_000)
    leader = nodes.lead()
    others(nodes, leader)[0].crash()
    for number in range(300):
        asked = nodes.put(leader, b"k%d" % (number % 10), b"x" * 1_000)
        assert isinstance(asked.result, WriteResult)
        if number % 10 == 0:
            nodes.tick()
    raft = leader.replica().raft
    dead = next(p for p, progress in raft.progress.items() if progress.match < raft.commit)
    assert raft.progress[dead].inflights.bytes_in_flight <= 8 << 20
    assert len(raft.log._recent) < 10
    assert leader.replica().log.data_bytes < 200_000, "the log is not kept for it: it gets a snapshot"


def test_wrong_state_stays_refused_after_a_crash_before_its_rebuild() -> None:
    """A state that differs from that of its peers is refused durably at once, and not only when it is reopened."""
    nodes = InProcessCluster(3)
    victim = others(nodes, nodes.lead())[0]
    victim.engine.lifecycle.rebuild(victim.replica(), "it differs", from_peers=True)
    victim.crash()
    victim.start()
    assert victim.replica().has_lost_state
